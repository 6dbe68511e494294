//! Locks on the sessions that their node or client keeps, through outages and under overload.

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::roles::{HOSTS, Host, builder};
use quorate::internals::{SHARED_SESSION_IDLE_TIME, sample};
use quorate::lock::{Acquire, LockGuard};
use quorate::{Access, Config, ErrorKind, KeyRange, LeaseId, Op, Store, WriteOutcome};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The default TTL of a shared session.
pub(super) const TTL: Duration = Duration::from_secs(10);

/// The three types with one holder at a time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Lock,
    Writer,
    Permit,
}

impl Kind {
    pub(super) fn acquire(self, store: &Store, name: &str) -> Acquire {
        match self {
            Self::Lock => store.lock(name).acquire(),
            Self::Writer => store.rw_lock(name).write(),
            Self::Permit => store.semaphore(name, 1).acquire(),
        }
    }

    fn try_acquire(self, store: &Store, name: &str) -> Acquire<Option<LockGuard>> {
        match self {
            Self::Lock => store.lock(name).try_acquire(),
            Self::Writer => store.rw_lock(name).try_write(),
            Self::Permit => store.semaphore(name, 1).try_acquire(),
        }
    }
}

/// Runs `check` for each kind on each host. Its last argument is a handle of another member.
pub(super) fn for_each_case(check: impl Fn(&Scenario, Host, Kind, Store, Store)) {
    let kinds = [Kind::Lock, Kind::Writer, Kind::Permit];
    let cases = HOSTS.into_iter().flat_map(|host| kinds.map(|kind| (host, kind)));
    // The sample has each host and each kind once.
    for (host, kind) in sample(kinds.len() + 1, cases) {
        let scenario = Scenario::of(builder(7));
        let other = scenario.store(&scenario.others[1]);
        check(&scenario, host, kind, host.store(&scenario), other);
    }
}

impl Scenario {
    pub(super) fn leases(&self) -> usize {
        self.run(MS * 100);
        self.wait(self.store(&self.others[1]).leases()).unwrap().leases.len()
    }

    /// Returns the leases of the entries of all wait queues.
    pub(super) fn entries(&self) -> Vec<LeaseId> {
        let reserved = KeyRange::prefix(b"\xffquorate/".to_vec());
        let kvs = self.wait(self.store(&self.others[1]).range(reserved)).unwrap().kvs;
        kvs.iter().map(|kv| kv.lease().unwrap_or_default()).collect()
    }

    fn revision(&self) -> quorate::Revision {
        self.wait(self.store(&self.others[1]).get("k")).unwrap().header.revision
    }
}

/// REC-78, REC-79
#[test]
fn after_an_outage_a_guard_stays_lost_and_waiters_and_new_callers_succeed() {
    for_each_case(|scenario, host, kind, store, _| {
        let guard = scenario.wait(kind.acquire(&store, "l")).unwrap();
        let waiter = scenario.start(kind.acquire(&store, "l"));
        host.cut_off(scenario);
        scenario.run(TTL + SECOND);
        let during = scenario.start(kind.acquire(&store, "during"));
        scenario.run(TTL * 2);
        assert!(guard.is_lost() && waiter.lock().is_none(), "{host:?} {kind:?}");

        scenario.cluster.heal();
        scenario.run(TTL * 2);
        for slot in [waiter, during] {
            assert!(!slot.lock().take().unwrap().unwrap().is_lost(), "{host:?} {kind:?}");
        }
        assert!(guard.is_lost());
        assert!(!scenario.wait(kind.acquire(&store, "after")).unwrap().is_lost());
    });
}

/// REC-79
#[test]
fn a_waiter_enters_again_after_a_revocation_but_not_after_a_deletion() {
    for_each_case(|scenario, host, kind, store, other| {
        let holder = scenario.wait(kind.acquire(&other, "l")).unwrap();
        let own_lease = scenario.entries()[0];
        let waiter_lease = || scenario.entries().into_iter().find(|lease| *lease != own_lease);
        let waiter = scenario.start(kind.acquire(&store, "l"));
        let revoked = waiter_lease().unwrap();
        scenario.wait(other.revoke(revoked)).unwrap();
        scenario.run(MS * 300);
        assert!(waiter.lock().is_none(), "{host:?} {kind:?}");

        let renewed = waiter_lease().unwrap();
        let keys = scenario.wait(other.time_to_live(renewed).keys()).unwrap().keys;
        scenario.wait(other.delete(keys[0].clone())).unwrap();
        scenario.run(MS * 300);
        assert_eq!(waiter.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Lost);

        // A client does not know yet that this session is revoked too.
        drop(holder);
        scenario.wait(other.revoke(renewed)).unwrap();
        assert!(!scenario.wait(kind.acquire(&store, "l")).unwrap().is_lost());
    });
}

/// REC-78
#[test]
fn callers_share_a_session_if_their_scope_access_and_options_are_equal() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let requests = (0..50).map(|number| store.lock(format!("{number}")).acquire());
        let mut guards = scenario.wait(join_all(requests.collect()));
        let inner = guards[0].store().with_share("other").rw_lock("inner").read().ttl(TTL);
        guards.push(scenario.wait(inner).unwrap());
        assert_eq!(scenario.leases(), 1, "{host:?}");

        let restricted = || store.restricted(Access::none().lock("a").lock("b"));
        let others = [
            ["a", "b"].map(|name| store.scoped("s/").lock(name).acquire()),
            ["a", "b"].map(|name| restricted().lock(name).acquire()),
            ["c", "d"].map(|name| store.lock(name).acquire().ttl(TTL * 2)),
            ["e", "f"].map(|name| store.lock(name).acquire().end_on_crash()),
        ];
        for (requests, leases) in others.into_iter().zip(2..) {
            guards.extend(requests.map(|request| scenario.wait(request).unwrap()));
            assert_eq!(scenario.leases(), leases, "{host:?}");
        }
    }
}

/// Polls the requests together, so that all of them find no session.
async fn join_all(mut requests: Vec<Acquire>) -> Vec<LockGuard> {
    std::future::poll_fn(|context| {
        for request in &mut requests {
            assert!(Pin::new(request).poll(context).is_pending());
        }
        Poll::Ready(())
    })
    .await;
    let mut guards = Vec::new();
    for request in requests {
        guards.push(request.await.unwrap());
    }
    guards
}

/// REC-78: The pauses between the uses cover the moment at which the session closes.
#[test]
fn a_shared_session_closes_when_it_is_idle_and_then_nothing_is_written() {
    for host in sample(2, HOSTS) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        scenario.run(TTL * 3);
        assert!(!guard.is_lost(), "{host:?}");
        drop(guard);
        for millis in (65_950..66_050).step_by(10).chain([3000]) {
            scenario.run(MS * millis);
            let guard = scenario.wait(store.lock("l").acquire().timeout(SECOND)).unwrap();
            scenario.wait(guard.release().then(Op::put("k", ""))).unwrap();
        }
        scenario.run(SECOND * 60);
        assert_eq!(scenario.leases(), 1, "{host:?}");
        scenario.run(TTL * 3 / 4);
        assert_eq!(scenario.leases(), 0, "{host:?}");

        let applied = || {
            let index =
                |node: &mut quorate_sim::node::SimNode| Some(node.core()?.machine().applied());
            scenario.cluster.with_machine(&scenario.leader, index).unwrap()
        };
        scenario.run(TTL * 2);
        let before = applied();
        scenario.run(TTL * 3);
        assert_eq!(applied(), before, "{host:?}");
    }
}

/// REC-80
#[test]
fn what_a_direct_call_returns_keeps_its_session_open() {
    type Kept = Box<dyn Send>;
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let session = || scenario.wait(store.session(TTL)).unwrap();
        scenario.wait(store.queue("q").enqueue("")).unwrap();
        let calls: [&dyn Fn() -> Kept; 4] = [
            &|| Box::new(scenario.wait(store.lock("l").acquire().session(&{ session() })).unwrap()),
            &|| {
                let campaign = store.election("e").campaign("").session(&session());
                Box::new(scenario.wait(campaign).unwrap())
            },
            &|| {
                Box::new(
                    scenario
                        .wait(store.double_barrier("d", 1).enter().session(&session()))
                        .unwrap(),
                )
            },
            &|| Box::new(scenario.wait(store.queue("q").claim().session(&session())).unwrap()),
        ];
        for (number, call) in calls.into_iter().enumerate() {
            let kept = call();
            scenario.run(TTL * 2);
            assert_eq!(scenario.leases(), 1, "{host:?} {number}");
            drop(kept);
            assert_eq!(scenario.leases(), 0, "{host:?} {number}");
        }

        // A fenced handle and a lost guard keep nothing open, and a release is not overtaken.
        let acquire = || scenario.wait(store.lock("l").acquire().session(&session())).unwrap();
        let guard = acquire();
        let _fenced = guard.store().clone();
        assert!(scenario.wait(guard.release()).unwrap());
        scenario.wait(acquire().release().then(Op::put("k", ""))).unwrap();
        let lost = acquire();
        scenario.wait(store.delete(lost.key().clone())).unwrap();
        scenario.wait(lost.lost());
        assert_eq!(scenario.leases(), 0, "{host:?}");
    }
}

/// REC-83
#[test]
fn a_timeout_says_whether_the_lock_was_busy() {
    for_each_case(|scenario, host, kind, store, other| {
        let _guard = scenario.wait(kind.acquire(&other, "l")).unwrap();
        let time_out = |name, timeout| {
            let error = scenario.wait(kind.acquire(&store, name).timeout(timeout)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Timeout, "{host:?} {kind:?}: {error}");
            error
        };
        assert!(time_out("l", SECOND).is_contended(), "{host:?} {kind:?}");
        scenario.run(SECOND);
        let revision = scenario.revision();
        let error = time_out("free", Duration::ZERO);
        assert!(!error.is_contended() && error.to_string().contains("try_acquire"), "{error}");
        let attempt = kind.try_acquire(&store, "free").timeout(Duration::ZERO);
        assert!(scenario.wait(attempt).unwrap_err().to_string().contains("remove the timeout"));
        assert_eq!(scenario.revision(), revision);

        let queued = scenario.start(kind.acquire(&store, "l").timeout(SECOND * 5));
        host.cut_off(scenario);
        for name in ["l", "free", "l"] {
            assert!(!time_out(name, SECOND * 2).is_contended(), "{host:?} {kind:?} {name}");
        }
        let error = queued.lock().take().unwrap().unwrap_err();
        assert!(!error.is_contended() && error.to_string().contains("quorum"), "{error}");
    });
}

/// REC-84: The lock becomes free before the timeout, or after it.
#[test]
fn a_request_that_is_not_polled_leaves_its_queue_at_its_timeout() {
    for_each_case(|scenario, host, kind, store, other| {
        for (polls, is_freed_early) in (1..5).flat_map(|polls| [(polls, false), (polls, true)]) {
            let mut holder = Some(scenario.wait(kind.acquire(&other, "l")).unwrap());
            let mut request = kind.acquire(&store, "l").timeout(SECOND);
            for _ in 0..polls {
                assert!(poll_once(&mut request).is_pending());
                scenario.run(MS * 100);
            }
            holder.take_if(|_| is_freed_early);
            scenario.run(SECOND);
            let held = usize::from(holder.is_some());
            assert_eq!(scenario.entries().len(), held, "{host:?} {kind:?} {polls}");
            drop(holder);
            scenario.run(MS * 100);
            let Poll::Ready(Err(error)) = poll_once(&mut request) else { panic!("no timeout") };
            assert_eq!(error.kind(), ErrorKind::Timeout);
            assert!(!(is_freed_early && error.to_string().contains("held by")), "{error}");
        }
    });
}

/// REC-11
#[test]
fn a_try_waits_for_the_releases_of_its_own_process() {
    for_each_case(|scenario, host, kind, store, other| {
        let own = store.clone();
        scenario.wait(async move {
            for round in 0..20 {
                let guard = kind.try_acquire(&own, "l").await.unwrap();
                let guard = guard.unwrap_or_else(|| panic!("{host:?} {kind:?} {round}"));
                match round % 3 {
                    0 => drop(guard),
                    1 => assert!(poll_once(&mut guard.release()).is_pending()),
                    _ => {
                        guard.release().await.unwrap();
                        assert!(poll_once(&mut kind.acquire(&own, "l")).is_pending());
                    }
                }
            }
        });

        // The release fails, because the host is cut off. Its repetition arrives.
        let guard = scenario.wait(kind.acquire(&store, "l")).unwrap();
        host.cut_off(scenario);
        let release = guard.release().timeout(Duration::from_nanos(1));
        let own = store.clone();
        let cluster = scenario.cluster.clone();
        let attempt = async move {
            release.await.unwrap_err();
            cluster.heal();
            kind.try_acquire(&own, "l").await
        };
        assert!(scenario.wait(attempt).unwrap().is_some(), "{host:?} {kind:?}");

        // A refusal writes nothing, not even a grant.
        let _guard = scenario.wait(kind.acquire(&other, "l")).unwrap();
        scenario.run(SHARED_SESSION_IDLE_TIME + TTL);
        let revision = scenario.revision();
        assert!(scenario.wait(kind.try_acquire(&store, "l")).unwrap().is_none());
        assert_eq!((scenario.revision(), scenario.leases()), (revision, 1), "{host:?} {kind:?}");
    });
}

/// REC-11
#[test]
fn a_try_without_a_quorum_fails() {
    for_each_case(|scenario, host, kind, store, other| {
        let _holder = scenario.wait(kind.acquire(&other, "held")).unwrap();
        drop(scenario.wait(kind.acquire(&store, "warm")).unwrap());
        scenario.run(MS * 100);
        host.cut_off(scenario);
        // The second TTL has no session yet.
        let attempts = [("free", TTL), ("free", TTL * 2), ("held", TTL)]
            .map(|(name, ttl)| scenario.start(kind.try_acquire(&store, name).ttl(ttl)));
        scenario.run(TTL * 3);
        for attempt in attempts {
            let error = attempt.lock().take().unwrap().unwrap_err();
            assert!(error.is_transient() && !error.is_contended(), "{host:?} {kind:?}: {error}");
            assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{host:?} {kind:?}: {error}");
        }
    });
}

/// REC-79: The member of the waiter learns of the turn, but its renewals do not arrive.
#[test]
fn no_guard_arrives_while_its_session_is_about_to_expire() {
    for kind in [Kind::Lock, Kind::Writer, Kind::Permit] {
        let scenario = Scenario::of(builder(7));
        let [follower, other] = &scenario.others;
        let holder = scenario.wait(kind.acquire(&scenario.store(other), "l")).unwrap();
        let waiter = scenario.start(kind.acquire(&scenario.store(follower), "l"));
        scenario.run(SECOND * 2);
        for to in [&scenario.leader, other] {
            scenario.cluster.cut(follower, to).unwrap();
        }
        scenario.run(SECOND * 7);
        let token = holder.token();
        scenario.wait(holder.release()).unwrap();
        scenario.run(MS * 200);
        let known = scenario.store(follower).header().unwrap().revision;
        assert!(known == scenario.revision() && waiter.lock().is_none(), "{kind:?}");

        scenario.cluster.heal();
        scenario.run(SECOND * 2);
        let guard = waiter.lock().take().unwrap().unwrap();
        assert!(!guard.is_lost() && guard.token() == token.next(), "{kind:?}");
    }
}

/// REC-79: The request never gets a session, and has no timeout.
#[test]
fn a_request_that_is_opening_its_session_fails_with_its_fence() {
    for_each_case(|scenario, host, kind, store, _| {
        let outer = scenario.wait(kind.acquire(&store, "outer")).unwrap();
        host.cut_off(scenario);
        let inner = scenario.start(kind.acquire(outer.store(), "inner").ttl(TTL * 2));
        scenario.run(TTL + SECOND);
        assert_eq!(inner.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Lost);
    });
}

/// REC-85
#[test]
fn a_request_that_would_wait_for_its_own_guard_is_invalid() {
    let scenario = Scenario::of(builder(7));
    for host in HOSTS {
        let store = host.store(&scenario).scoped(format!("{host:?}/"));
        let acquire = |request: Acquire| scenario.wait(request.timeout(SECOND));
        let is_invalid = |request| acquire(request).is_err_and(|error| error.is_invalid());
        for kind in [Kind::Lock, Kind::Writer, Kind::Permit] {
            let outer = acquire(kind.acquire(&store, "l")).unwrap();
            let inner = acquire(kind.acquire(outer.store(), "other")).unwrap();
            assert!(is_invalid(kind.acquire(outer.store(), "l")), "{host:?} {kind:?}");
            assert!(is_invalid(kind.acquire(inner.store(), "l")), "{host:?} {kind:?}");
            assert!(scenario.wait(kind.try_acquire(inner.store(), "l")).unwrap().is_none());
            drop(acquire(kind.acquire(&outer.store().scoped("s/"), "l")).unwrap());
        }

        let reader = acquire(store.rw_lock("rw").read()).unwrap();
        drop(acquire(reader.store().rw_lock("rw").read()).unwrap());
        drop(acquire(reader.store().lock("rw").acquire()).unwrap());
        assert!(is_invalid(reader.store().rw_lock("rw").write()));

        let first = acquire(store.semaphore("s", 2).acquire()).unwrap();
        let second = acquire(first.store().semaphore("s", 2).acquire()).unwrap();
        assert!(is_invalid(second.store().semaphore("s", 2).acquire()));
        // This wait can end, because the second permit can be released.
        assert!(acquire(first.store().semaphore("s", 2).acquire()).unwrap_err().is_contended());
    }
}

/// REC-9
#[test]
fn waiters_keep_their_places_if_their_new_member_is_overloaded() {
    const WAITERS: usize = 200;
    let scenario =
        Scenario::of(builder(7).config(|config: Config| config.max_pending_requests(16)));
    let client = Host::Client.store(&scenario);
    let guard = scenario.wait(scenario.store(&scenario.leader).lock("l").acquire()).unwrap();
    let waiters = Vec::from_iter((0..WAITERS).map(|_| {
        let request = client.lock("l").acquire();
        scenario.start(async move { request.await.map(|guard| guard.token()) })
    }));
    let revision = scenario.revision();

    // Local writes wait for the disks, and so keep every mailbox full while the client reconnects.
    for name in &scenario.cluster.names() {
        scenario.cluster.stall_disk(name, SECOND).unwrap();
        for put in (0..32).map(|_| scenario.store(name).put("k", "")) {
            scenario.cluster.spawn(async move { drop(put.await) });
        }
    }
    scenario.run(MS);
    scenario.cluster.reset_connection("app").unwrap();
    scenario.run(SECOND * 3);
    assert!(waiters.iter().all(|waiter| waiter.lock().is_none()));

    drop(guard);
    scenario.run(TTL);
    let tokens = waiters.iter().map(|waiter| waiter.lock().take().unwrap().unwrap());
    let tokens = Vec::from_iter(tokens);
    assert!(tokens.is_sorted() && tokens[WAITERS - 1] <= revision);
}

/// REC-17
#[test]
fn a_leader_does_not_give_way_to_a_dead_candidate() {
    let scenario = Scenario::of(builder(7));
    let [dead, preferred] = &scenario.others;
    let start = |name: &str, priority| {
        let election = scenario.store(name).election("e").priority(priority);
        let lead = election.preempt_delay(SECOND * 3).lead("", async |leader| {
            leader.stopping().await;
            Ok::<_, quorate::Error>(())
        });
        let handle = lead.handle();
        scenario.start(lead);
        handle
    };
    let handles = [start(&scenario.leader, 0), start(dead, 0), start(preferred, 5)];
    scenario.run(SECOND * 2);
    scenario.cluster.crash(dead).unwrap();

    let mut vacant = Duration::ZERO;
    for _ in 0..150 {
        scenario.run(MS * 100);
        if !handles.iter().any(|handle| handle.status().is_held) {
            vacant += MS * 100;
        }
    }
    assert!(vacant <= MS * 100 && handles[2].status().is_held, "vacant for {vacant:?}");
}

/// REC-86
#[test]
fn the_writes_of_a_release_commit_with_it_or_not_at_all() {
    for_each_case(|scenario, host, kind, store, other| {
        let guard = scenario.wait(kind.acquire(&store, "l")).unwrap();
        let next = scenario.start(kind.acquire(&other, "l"));
        let before = scenario.revision();
        let release = guard.release().then(Op::put("k", "1")).then(Op::get("k"));
        let done = scenario.wait(release).unwrap();
        assert_eq!((done.header.revision, done.responses.len()), (before.next(), 2));
        assert_eq!(done.get(1).unwrap().kv.as_ref().unwrap().value(), b"1");
        scenario.run(MS * 100);
        drop(next.lock().take().unwrap().unwrap());

        let fails = |handle: &Store, ops: Vec<Op>, is_taken: bool| {
            let guard = scenario.wait(kind.acquire(handle, "l")).unwrap();
            if is_taken {
                scenario.wait(other.delete(guard.key().clone())).unwrap();
            }
            let error = scenario.wait(guard.release().then(ops)).unwrap_err();
            assert!(scenario.wait(kind.try_acquire(&store, "l")).unwrap().is_some(), "{error}");
            let value = scenario.wait(other.get("k")).unwrap().kv.unwrap();
            assert_eq!(value.value(), b"1", "{host:?} {kind:?}");
            error.kind()
        };
        let put = || Op::put("k", "2");
        assert_eq!(fails(&store, vec![put()], true), ErrorKind::Lost);
        assert_eq!(fails(&store, vec![put(), put()], false), ErrorKind::DuplicateKey);
        let leased = put().lease(LeaseId::new(1));
        assert_eq!(fails(&store, vec![leased], false), ErrorKind::LeaseNotFound);
        let only_locks = store.restricted(Access::none().lock("l").rw_lock("l").semaphore("l"));
        assert_eq!(fails(&only_locks, vec![put()], false), ErrorKind::PermissionDenied);
    });
}

/// REC-6: The members restart, so none of them has the response to the write that enters the queue.
#[test]
fn a_client_acquires_a_lock_although_no_member_has_the_response_to_its_write() {
    let scenario = Scenario::of(builder(7).config(|config: Config| config.snapshot_count(2)));
    let client = scenario.client("app", &scenario.others[0]);
    let ttl = TTL * 10;
    let _warm = scenario.wait(client.lock("warm").acquire().ttl(ttl)).unwrap();
    let member = scenario.store(&scenario.others[0]);
    let revision = || member.header().unwrap().revision;
    let before = revision();
    let (sender, receiver) = std::sync::mpsc::channel();
    let request = client.lock("l").acquire().ttl(ttl);
    scenario.cluster.spawn(async move { sender.send(request.await).unwrap() });
    assert!(scenario.cluster.run_until(SECOND, |_| revision() > before).unwrap());
    scenario.cluster.reset_connection("app").unwrap();
    scenario.cluster.pause_client("app", SECOND * 4).unwrap();

    for _ in 0..10 {
        scenario.wait(member.put("k", "")).unwrap();
    }
    scenario.run(MS * 300);
    for name in scenario.cluster.names() {
        scenario.cluster.crash(&name).unwrap();
        scenario.cluster.start(&name).unwrap();
    }
    scenario.run(TTL);
    let guard = receiver.try_recv().unwrap().unwrap();
    assert!(guard.token() > before.next(), "a member had the response");
    assert_eq!(scenario.entries().len(), 2);
}
