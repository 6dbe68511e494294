//! Campaigns, double barriers and claims whose callers pass no session.

use std::time::Duration;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::locks::TTL;
use super::roles::{HOSTS, Host, builder};
use quorate::internals::{ClientHost, SHARED_SESSION_IDLE_TIME, sample};
use quorate::{ErrorKind, KeyRange, LeaseId, Result, Store};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// REC-79, REC-102
#[test]
fn after_an_outage_candidates_participants_and_claims_continue() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        scenario.wait(store.queue("taken").enqueue("")).unwrap();
        let job = scenario.wait(store.queue("taken").claim()).unwrap();
        let leadership = scenario.wait(store.election("e").campaign("old")).unwrap();
        let candidate = scenario.start(store.election("e").campaign("new"));
        let participant = scenario.start(store.double_barrier("d", 2).enter());
        let claim = scenario.start(store.queue("empty").claim());
        scenario.run(SECOND);

        host.cut_off(&scenario);
        scenario.run(TTL + SECOND);
        let during = scenario.start(store.election("during").campaign(""));
        scenario.run(TTL * 2);
        assert!(leadership.is_lost() && job.is_lost(), "{host:?}");
        scenario.cluster.heal();
        scenario.run(TTL * 2);

        for slot in [candidate, during] {
            assert!(!slot.lock().take().unwrap().unwrap().is_lost(), "{host:?}");
        }
        assert!(participant.lock().is_none() && claim.lock().is_none(), "{host:?}");
        let _last = scenario.wait(store.double_barrier("d", 2).enter()).unwrap();
        scenario.wait(store.queue("empty").enqueue("")).unwrap();
        scenario.run(SECOND);
        assert!(!participant.lock().take().unwrap().unwrap().is_lost(), "{host:?}");
        assert!(!claim.lock().take().unwrap().unwrap().is_lost(), "{host:?}");
        let again = scenario.wait(store.queue("taken").claim()).unwrap();
        assert!(again.token() > job.token() && !again.is_lost(), "{host:?}");
        assert!(leadership.is_lost() && job.is_lost(), "{host:?}");
    }
}

#[test]
fn the_timeout_of_a_wait_says_whether_there_is_a_quorum() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        for is_cut_off in [false, true] {
            let claim = scenario.start(store.queue("empty").claim().timeout(TTL));
            let participant = scenario.start(store.double_barrier("d", 2).enter().timeout(TTL));
            scenario.run(SECOND);
            if is_cut_off {
                host.cut_off(&scenario);
            }
            scenario.run(TTL);
            let claim_error = claim.lock().take().unwrap().unwrap_err();
            let participant_error = participant.lock().take().unwrap().unwrap_err();
            for error in [claim_error, participant_error] {
                let names_outage = error.to_string().contains("no contact with a quorum");
                assert_eq!(names_outage, is_cut_off, "{host:?}: {error}");
            }
        }
    }
}

/// A TTL with which a session outlasts the outages of these tests.
const LONG_TTL: Duration = Duration::from_secs(100);

/// Begins an outage before each step of a call in turn, and checks the result after the outage.
fn interrupt_each_step<T: Send + 'static, F>(
    call: impl Fn(&Scenario, Store) -> F,
    check: impl Fn(T),
) where
    F: Future<Output = Result<T>> + Unpin + Send + 'static,
{
    'hosts: for host in HOSTS {
        for steps in 1..30 {
            let scenario = Scenario::of(builder(7));
            let store = host.store(&scenario);
            let mut call = call(&scenario, store.clone());
            for _ in 0..steps {
                if poll_once(&mut call).is_ready() {
                    assert!(steps > 2, "{host:?}: the call has ended before its write");
                    continue 'hosts;
                }
                scenario.run(MS * 100);
            }
            host.cut_off(&scenario);
            let slot = scenario.start(call);
            scenario.run(SECOND * 12);
            scenario.cluster.heal();
            let has_ended = scenario.cluster.run_until(TTL * 3, |_| slot.lock().is_some());
            assert!(has_ended.unwrap(), "{host:?}, {steps} steps");
            let result = slot.lock().take().unwrap();
            check(result.unwrap_or_else(|error| panic!("{host:?}, {steps} steps: {error}")));
        }
        panic!("{host:?}: the call does not end without an outage");
    }
}

/// REC-79
#[test]
fn a_participant_waits_through_an_outage_at_any_step() {
    for timeout in [None, Some(LONG_TTL)] {
        let enter = |_: &Scenario, store: Store| {
            let enter = store.double_barrier("d", 1).enter().ttl(LONG_TTL);
            if let Some(timeout) = timeout { enter.timeout(timeout) } else { enter }
        };
        interrupt_each_step(enter, |guard| assert!(!guard.is_lost()));
    }
}

/// REC-79, JOB-7
#[test]
fn a_claim_waits_through_an_outage_at_any_step() {
    let claim = |scenario: &Scenario, store: Store| {
        scenario.wait(store.queue("q").enqueue("")).unwrap();
        store.queue("q").claim().ttl(LONG_TTL)
    };
    interrupt_each_step(claim, |job| assert!(job.attempt() == 1 && !job.is_lost()));
}

/// REC-38: The first deletion times out after 7 s, so its retry follows the second call.
#[test]
fn a_participant_that_enters_again_never_has_two_entries() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let session = scenario.wait(store.session(LONG_TTL)).unwrap();
        let enter = || store.double_barrier("d", 2).enter().session(&session);
        let first = scenario.start(enter().timeout(SECOND));
        scenario.run(MS * 500);
        host.cut_off(&scenario);
        scenario.run(SECOND * 6);
        assert_eq!(first.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Timeout);
        let second = scenario.start(enter().timeout(LONG_TTL));
        scenario.run(SECOND * 3);
        scenario.cluster.heal();
        scenario.run(TTL * 2);
        assert!(second.lock().is_none(), "{host:?}");

        let _last = scenario.wait(enter()).unwrap();
        scenario.run(SECOND);
        let entered_at = second.lock().take().unwrap().unwrap().token();
        let entries = store.range(KeyRange::prefix(b"\xffquorate/".to_vec())).at(entered_at);
        assert_eq!(scenario.wait(entries).unwrap().count, 1, "{host:?}");
    }
}

/// REC-102: No member has a quorum, so the old lease outlasts the outage.
#[test]
fn a_participant_revokes_its_lost_session() {
    let outage = |scenario: &Scenario| {
        Host::Client.cut_off(scenario);
        scenario.run(TTL + SECOND);
        scenario.cluster.heal();
        scenario.cluster.wait_for_leader().unwrap();
    };
    // After this loss, the lease is far from its expiry.
    let clock_jump = |scenario: &Scenario| {
        let world = &mut *scenario.cluster.shared.world.lock();
        let position = world.clients.running()[0];
        let client = world.clients.get_mut(position).unwrap();
        client.clock.jump(world.cx.now, TTL);
        client.host.wake();
    };
    assert_participant_revokes_after(outage);
    assert_participant_revokes_after(clock_jump);
}

fn assert_participant_revokes_after(lose_session: impl Fn(&Scenario)) {
    let scenario = Scenario::of(builder(7));
    let store = Host::Client.store(&scenario);
    let participant = scenario.start(store.double_barrier("d", 2).enter());
    scenario.run(SECOND);
    let lost = scenario.entries()[0];
    lose_session(&scenario);

    let has_entered = (0..200).any(|_| {
        scenario.run(MS * 100);
        scenario.entries().iter().any(|lease| *lease != lost)
    });
    assert!(has_entered && participant.lock().is_none());
    scenario.run(MS * 100);
    assert!(!scenario.lease_ids().contains(&lost));
}

/// REC-79, REC-102
#[test]
fn waiters_continue_after_the_revocation_of_their_sessions() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let other = scenario.store(&scenario.others[1]);
        let leadership = scenario.wait(other.election("e").campaign("")).unwrap();
        let candidate = scenario.start(store.election("e").campaign(""));
        let participant = scenario.start(store.double_barrier("d", 2).enter());
        let claim = scenario.start(store.queue("q").claim());
        scenario.run(SECOND);

        let mut revoked = scenario.lease_ids();
        revoked.retain(|lease| *lease != leadership.session().lease());
        assert_eq!(revoked.len(), 3, "{host:?}");
        for lease in revoked {
            scenario.wait(other.revoke(lease)).unwrap();
        }
        scenario.run(SECOND);

        drop(leadership);
        let _last = scenario.wait(other.double_barrier("d", 2).enter()).unwrap();
        scenario.wait(other.queue("q").enqueue("")).unwrap();
        scenario.run(SECOND);
        assert!(!candidate.lock().take().unwrap().unwrap().is_lost(), "{host:?}");
        assert!(!participant.lock().take().unwrap().unwrap().is_lost(), "{host:?}");
        assert_eq!(claim.lock().take().unwrap().unwrap().attempt(), 1, "{host:?}");
    }
}

/// REC-102
#[test]
fn a_private_session_has_the_options_of_its_request_and_ends_with_its_guard() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let resigned = scenario.wait(store.election("a").campaign("").ttl(TTL * 2)).unwrap();
        let dropped = scenario.wait(store.election("b").campaign("").end_on_crash()).unwrap();
        let [left, deleted] =
            ["c", "d"].map(|name| scenario.wait(store.double_barrier(name, 1).enter()).unwrap());
        scenario.run(TTL * 2);
        assert_eq!(scenario.leases(), 4, "{host:?}");
        assert_eq!(resigned.session().ttl(), TTL * 2, "{host:?}");
        assert!(!dropped.is_lost() && dropped.session().remaining().is_zero(), "{host:?}");

        assert!(scenario.wait(resigned.resign()).unwrap());
        assert_eq!(scenario.leases(), 3, "{host:?}");
        drop(dropped);
        assert_eq!(scenario.leases(), 2, "{host:?}");
        assert!(scenario.wait(left.leave()).unwrap());
        assert_eq!(scenario.leases(), 1, "{host:?}");
        scenario.wait(store.delete(deleted.key().clone())).unwrap();
        scenario.wait(deleted.lost());
        assert_eq!(scenario.leases(), 0, "{host:?}");
    }
}

/// REC-18, REC-102
#[test]
fn a_request_that_fails_or_is_dropped_leaves_no_private_session_and_no_key() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let election = store.election("e");
        let barrier = store.double_barrier("d", 2);
        let leadership = scenario.wait(election.campaign("")).unwrap();
        let only_leader = [leadership.session().lease()];
        let assert_clean = || {
            scenario.run(TTL / 2);
            assert_eq!(scenario.lease_ids(), only_leader, "{host:?}");
            assert_eq!(scenario.entries(), only_leader, "{host:?}");
        };

        for polls in 1..5 {
            let mut campaign = election.campaign("");
            let mut enter = barrier.enter();
            for _ in 0..polls {
                scenario.run(MS * 100);
                assert!(poll_once(&mut campaign).is_pending());
                assert!(poll_once(&mut enter).is_pending());
            }
            drop((campaign, enter));
            assert_clean();
        }

        assert!(scenario.wait(election.campaign("").timeout(SECOND)).unwrap_err().is_contended());
        let first = scenario.start(barrier.enter().timeout(SECOND * 2));
        scenario.run(SECOND);
        assert!(scenario.wait(store.double_barrier("d", 3).enter()).unwrap_err().is_invalid());
        assert_clean();
        assert_eq!(first.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    }
}

/// REC-78
#[test]
fn claims_share_a_session_that_closes_when_it_is_idle() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let queue = store.queue("q");
        assert!(scenario.wait(queue.try_claim()).unwrap().is_none());
        assert!(scenario.wait(queue.claim().max_attempts(0)).unwrap_err().is_invalid());
        assert_eq!(scenario.leases(), 0, "{host:?}");

        for _ in 0..4 {
            scenario.wait(queue.enqueue("")).unwrap();
        }
        let mut jobs = vec![scenario.wait(queue.claim()).unwrap()];
        jobs.push(scenario.wait(queue.try_claim()).unwrap().unwrap());
        assert_eq!(scenario.leases(), 1, "{host:?}");
        jobs.push(scenario.wait(queue.claim().ttl(TTL / 10 * 9)).unwrap());
        jobs.push(scenario.wait(queue.claim().end_on_crash()).unwrap());
        scenario.run(TTL * 2);
        assert_eq!(scenario.leases(), 3, "{host:?}");

        for job in jobs {
            scenario.wait(job.ack()).unwrap();
        }
        let error = scenario.wait(queue.claim().timeout(SECOND)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{host:?}");
        scenario.run(SHARED_SESSION_IDLE_TIME + TTL);
        assert_eq!(scenario.leases(), 0, "{host:?}");
    }
}

impl Scenario {
    fn lease_ids(&self) -> Vec<LeaseId> {
        self.wait(self.store(&self.others[1]).leases()).unwrap().leases
    }
}
