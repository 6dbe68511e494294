//! Scenarios with true, false and late evidence that a process is gone.

use std::time::Duration;

use super::Scenario;
use crate::{Builder, Cluster, Seed};
use quorate::internals::repetitions;
use quorate::{Access, Config, Session, Store};

const ELECTION: Duration = Duration::from_secs(1);
const LONG_TTL: Duration = Duration::from_secs(60);

fn default_timers(config: Config) -> Config {
    config.heartbeat_interval(ELECTION / 10).election_timeout(ELECTION)
}

fn with_default_timers(seed: u64) -> Builder {
    Builder::new(Seed::new(seed)).config(default_timers)
}

fn term(cluster: &Cluster, name: &str) -> u64 {
    cluster.store(name).unwrap().header().unwrap().term.get()
}

/// Returns how long a put takes.
fn time_of_put(cluster: &Cluster, store: &Store) -> Duration {
    let begun = cluster.clock().now();
    store.put("k", "").wait().unwrap();
    cluster.clock().now().saturating_sub(begun)
}

impl Scenario {
    fn with_default_timers() -> Self {
        Self::replayed(with_default_timers(7))
    }

    /// Opens a session that ends on a crash, and waits until a client has sent a few pings.
    fn tied_session(&self, store: &Store) -> Session {
        let session = self.wait(store.session(LONG_TTL).end_on_crash()).unwrap();
        self.run(ELECTION);
        session
    }

    fn exists(&self, session: &Session, member: &str) -> bool {
        self.wait(self.store(member).time_to_live(session.lease())).unwrap().remaining.is_some()
    }
}

/// LIN-16. In each cluster, another survivor lacks the last entry, or none does.
#[test]
fn one_election_replaces_a_crashed_leader_in_a_tenth_of_the_timeout() {
    let sizes = [3, 5].into_iter().flat_map(|size| (0..size).map(move |behind| (size, behind)));
    for ((size, behind), seed) in sizes.flat_map(|it| (0..repetitions(4)).map(move |n| (it, n))) {
        let cluster = with_default_timers(seed).members(size).build().unwrap();
        let leader = cluster.wait_for_leader().unwrap();
        cluster.run_for(ELECTION).unwrap();
        let before = term(&cluster, &leader);
        let mut others = cluster.names();
        others.retain(|name| *name != leader);
        others.get(behind).into_iter().for_each(|name| cluster.cut(&leader, name).unwrap());
        time_of_put(&cluster, &cluster.store(&leader).unwrap());
        cluster.heal();
        cluster.crash(&leader).unwrap();
        let time = time_of_put(&cluster, &cluster.store(&others[0]).unwrap());
        assert!(time < ELECTION / 10, "{time:?} with {size} members and seed {seed}");
        assert_eq!(term(&cluster, &others[0]), before + 1);
    }
}

/// LIN-16
#[test]
fn a_voter_that_has_vanished_delays_the_election_by_a_tick() {
    let cluster = with_default_timers(7).members(5).build().unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    let mut others = cluster.names();
    others.retain(|name| *name != leader);
    cluster.run_for(ELECTION).unwrap();
    cluster.cut_power(&others[0]).unwrap();
    cluster.crash(&leader).unwrap();
    assert!(time_of_put(&cluster, &cluster.store(&others[1]).unwrap()) < ELECTION / 8);
}

/// LIN-16
#[test]
fn a_client_of_the_crashed_leader_writes_again_at_once() {
    let it = Scenario::with_default_timers();
    let store = it.client("worker", &it.leader);
    it.cluster.crash(&it.leader).unwrap();
    assert!(time_of_put(&it.cluster, &store) < ELECTION / 10);
}

/// LIN-16, LSE-30. The witness hears nothing that could void its evidence.
#[test]
fn one_false_witness_deposes_no_leader_and_ends_no_session() {
    let it = Scenario::with_default_timers();
    let [witness, other] = &it.others;
    let sessions = [&it.leader, other].map(|name| it.tied_session(&it.store(name)));
    let before = term(&it.cluster, &it.leader);
    for _ in 0..20 {
        it.cluster.heal();
        it.cluster.report_gone(&it.leader, witness, Duration::ZERO).unwrap();
        it.cluster.report_gone(other, witness, Duration::ZERO).unwrap();
        it.cluster.cut(&it.leader, witness).unwrap();
        it.run(ELECTION / 4);
    }
    assert_eq!(term(&it.cluster, other), before);
    assert!(sessions.iter().all(|session| it.exists(session, other)));
}

/// LSE-30, LSE-11
#[test]
fn a_crash_ends_only_the_sessions_that_have_chosen_that() {
    for is_leader in [false, true] {
        let it = Scenario::with_default_timers();
        let [follower, survivor] = &it.others;
        let member = if is_leader { &it.leader } else { follower };
        let plain = it.wait(it.store(member).session(LONG_TTL)).unwrap();
        let [tied, other] = [member, survivor].map(|name| it.tied_session(&it.store(name)));
        it.cluster.crash(member).unwrap();
        it.run(ELECTION / 10);
        assert!(!it.exists(&tied, survivor));
        assert!(it.exists(&plain, survivor) && it.exists(&other, survivor));
    }
}

/// LSE-30
#[test]
fn a_restart_ends_the_sessions_of_the_previous_boot_and_late_evidence_ends_no_others() {
    let it = Scenario::with_default_timers();
    let [member, other] = &it.others;
    let old = it.tied_session(&it.store(member));
    for witness in [&it.leader, other] {
        it.cluster.report_gone(member, witness, ELECTION * 5).unwrap();
    }
    it.cluster.cut_power(member).unwrap();
    it.run(ELECTION);
    assert!(it.exists(&old, other));
    it.cluster.start(member).unwrap();
    it.run(ELECTION);
    assert!(!it.exists(&old, other));

    let new = it.tied_session(&it.store(member));
    it.cluster.pause(member, ELECTION * 4).unwrap();
    it.run(ELECTION * 4);
    assert!(it.exists(&new, other));
}

/// LSE-31. The client is paused, so that it does not return.
#[test]
fn a_closed_connection_ends_the_session_of_a_client_after_the_grace() {
    let it = Scenario::with_default_timers();
    let store = it.client("worker", &it.others[0]);
    let plain = it.wait(store.session(LONG_TTL)).unwrap();
    let tied = it.tied_session(&store);
    let of_other = it.tied_session(&it.wait(it.cluster.connect("other", Access::all())).unwrap());
    it.cluster.reset_connection("worker").unwrap();
    it.cluster.pause_client("worker", ELECTION * 2).unwrap();
    it.run(ELECTION * 3 / 10);
    assert!(it.exists(&tied, &it.leader));
    it.run(ELECTION / 10);
    assert!(!it.exists(&tied, &it.leader));
    assert!(it.exists(&plain, &it.leader) && it.exists(&of_other, &it.leader));
}

/// LSE-31. The next regular renewal would be after a third of the TTL.
#[test]
fn a_client_that_returns_too_late_learns_at_once_that_its_session_has_ended() {
    for is_leader in [false, true] {
        let it = Scenario::with_default_timers();
        let store = it.client("worker", if is_leader { &it.leader } else { &it.others[0] });
        let plain = it.wait(store.session(LONG_TTL)).unwrap();
        let tied = it.tied_session(&store);
        it.cluster.reset_connection("worker").unwrap();
        it.cluster.pause_client("worker", ELECTION).unwrap();
        it.run(ELECTION * 3 / 2);
        assert!(tied.is_lost() && !plain.is_lost());
    }
}

/// LSE-31
#[test]
fn a_client_that_stalls_before_its_crash_loses_its_session_after_the_grace() {
    let it = Scenario::with_default_timers();
    let session = it.tied_session(&it.client("worker", &it.others[0]));
    it.cluster.pause_client("worker", ELECTION * 10).unwrap();
    it.run(ELECTION * 3);
    it.cluster.reset_connection("worker").unwrap();
    it.run(ELECTION / 2);
    assert!(!it.exists(&session, &it.leader));
}

/// LSE-31
#[test]
fn a_client_keeps_its_session_if_it_returns_or_its_member_fails() {
    let faults: [fn(&Cluster, &str) -> quorate::Result<()>; 5] = [
        |cluster, _| cluster.reset_connection("worker"),
        |cluster, _| cluster.hold_connection("worker", ELECTION * 3),
        |cluster, member| cluster.crash(member).and(cluster.pause_client("worker", ELECTION)),
        |cluster, member| cluster.isolate(member),
        |cluster, _| cluster.names().iter().try_for_each(|name| cluster.pause(name, ELECTION * 3)),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for is_leader in [false, true] {
            let it = Scenario::with_default_timers();
            let member = if is_leader { &it.leader } else { &it.others[0] };
            let session = it.tied_session(&it.client("worker", member));
            fault(&it.cluster, member).unwrap();
            it.run(ELECTION * 5);
            it.cluster.heal();
            it.run(ELECTION * 3);
            assert!(it.exists(&session, &it.others[1]), "fault {number}, leader: {is_leader}");
        }
    }
}

/// LSE-31
#[test]
fn a_reset_ends_no_session_while_another_member_is_silent() {
    for silent in 0..2 {
        let it = Scenario::with_default_timers();
        let session = it.tied_session(&it.client("worker", &it.leader));
        it.cluster.pause(&it.others[silent], ELECTION * 5).unwrap();
        it.cluster.reset_connection("worker").unwrap();
        it.run(ELECTION);
        assert!(it.exists(&session, &it.leader));
    }
}

/// LSE-31. The callers on the member have all the pending requests that it accepts.
#[test]
fn an_overloaded_member_records_the_return_of_a_client() {
    let config = |it: Config| default_timers(it).max_pending_requests(64);
    let it = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
    let session = it.tied_session(&it.client("worker", &it.leader));
    it.cluster.reset_connection("worker").unwrap();
    it.cluster.pause_client("worker", ELECTION / 20).unwrap();
    it.run(ELECTION / 40);
    it.cluster.names().iter().for_each(|name| it.cluster.stall_disk(name, ELECTION / 10).unwrap());
    for put in (0..100).map(|_| it.store(&it.leader).put("k", "")) {
        it.cluster.spawn(async { drop(put.await) });
    }
    it.run(ELECTION);
    assert!(it.exists(&session, &it.leader));
}

/// LSE-31. The client leaves its paused member, and is paused itself when that member continues.
#[test]
fn a_member_that_was_silent_reports_no_crash() {
    let cluster = with_default_timers(7).members(1).build().unwrap();
    let store = cluster.connect("worker", Access::all()).wait().unwrap();
    let session = store.session(LONG_TTL).end_on_crash().wait().unwrap();
    cluster.run_for(ELECTION).unwrap();
    cluster.pause("a", ELECTION * 5).unwrap();
    cluster.run_for(ELECTION * 2).unwrap();
    cluster.reset_connection("worker").unwrap();
    cluster.pause_client("worker", ELECTION * 5).unwrap();
    cluster.run_for(ELECTION * 6).unwrap();
    assert!(store.time_to_live(session.lease()).wait().unwrap().remaining.is_some());
}

/// LSE-32
#[test]
fn a_session_that_ends_on_a_crash_promises_no_time_and_cannot_be_adopted() {
    let it = Scenario::with_default_timers();
    for store in [it.store(&it.leader), it.client("worker", &it.leader)] {
        let tied = it.tied_session(&store);
        let plain = it.wait(store.session(LONG_TTL)).unwrap();
        let guard = it.wait(store.lock("l").acquire(&tied)).unwrap();
        let before = guard.valid_until();
        it.run(ELECTION);
        assert!(guard.valid_until() < plain.valid_until().checked_sub(LONG_TTL / 2).unwrap());
        assert!(before < tied.valid_until() && tied.remaining().is_zero() && !guard.is_lost());

        let adopt = |session: &Session| store.session(LONG_TTL).lease(session.lease());
        assert!(it.wait(adopt(&tied)).unwrap_err().is_invalid());
        assert!(it.wait(adopt(&plain).end_on_crash()).unwrap_err().is_invalid());
        it.run(ELECTION);
        assert!(it.exists(&tied, &it.leader));
    }
}
