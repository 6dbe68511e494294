//! Scenarios with clients that are not members.

use std::time::Duration;

use super::{Scenario, TTL};
use quorate::internals::Settings;
use quorate::queue::JobState;
use quorate::watch::WatchUpdate;
use quorate::{Access, Config, ErrorKind, KeyRange, LeaseId, Op, Revision, Store, WriteOutcome};
use quorate_sim::selftest::watch_checks::WatchChecks;
use quorate_sim::selftest::workload::hostile::stop_reading;
use quorate_sim::selftest::workload::jobs::QUEUES;
use quorate_sim::{Builder, Cluster, Seed};

const LOCK_KEYS: &[u8] = b"\xffquorate/lock/l/";
const SECOND: Duration = Duration::from_secs(1);

/// Connects a client, and resets its connection until it reaches `member`.
pub(super) fn connect_to(cluster: &Cluster, name: &str, member: &str) -> Store {
    let store = cluster.block_on(cluster.connect(name, Access::all())).unwrap().unwrap();
    while cluster.member_of(name).as_deref() != Some(member) {
        cluster.reset_connection(name).unwrap();
        cluster.block_on(store.get("k")).unwrap().unwrap();
    }
    store
}

impl Scenario {
    /// Creates a cluster whose log is replayed, so that the stamps of clients are checked.
    pub(super) fn replayed(builder: Builder) -> Self {
        let cluster = builder.build().unwrap();
        WatchChecks::new(&cluster, u64::MAX);
        let leader = cluster.wait_for_leader().unwrap();
        cluster.run_for(SECOND).unwrap();
        let others: Vec<_> = cluster.names().into_iter().filter(|name| *name != leader).collect();
        Self { cluster, leader, others: others.try_into().unwrap() }
    }

    fn for_clients() -> Self {
        Self::replayed(Builder::new(Seed::new(7)))
    }

    /// Returns a client that is connected to `member`, and has an origin.
    pub(super) fn client(&self, name: &str, member: &str) -> Store {
        let store = connect_to(&self.cluster, name, member);
        self.wait(store.put(name.to_owned(), "connected")).unwrap();
        self.run(Duration::from_millis(10));
        store
    }

    /// Makes a write on a client, and resets the connection as soon as its member has applied it.
    ///
    /// The client repeats the write after `meanwhile` has run. Checks that it is applied once.
    fn lose_response<F>(&self, client: &str, write: F, meanwhile: impl FnOnce()) -> F::Output
    where
        F: IntoFuture<IntoFuture: Send + 'static, Output: Send + 'static> + Send + 'static,
    {
        let member = self.store(&self.cluster.member_of(client).unwrap());
        let before = revision(&member);
        let (sender, receiver) = std::sync::mpsc::channel();
        self.cluster.spawn(async move {
            let result = write.await;
            sender.send(result).unwrap();
        });

        assert!(self.cluster.run_until(SECOND, |_| revision(&member) > before).unwrap());
        self.cluster.reset_connection(client).unwrap();
        self.cluster.pause_client(client, SECOND / 2).unwrap();
        meanwhile();

        self.run(SECOND / 10);
        let applied = revision(&member);
        assert!(receiver.try_recv().is_err(), "the response has arrived");
        self.run(SECOND * 2);
        assert_eq!(revision(&member), applied, "the write was applied again");
        receiver.try_recv().unwrap()
    }

    fn count(&self, prefix: impl quorate::IntoBytes) -> usize {
        self.wait(self.store(&self.leader).range(KeyRange::prefix(prefix))).unwrap().kvs.len()
    }

    pub(super) fn applied_entries(&self) -> u64 {
        self.cluster.shared.world.lock().machines.newest().unwrap().machine().applied().0.get()
    }
}

fn revision(store: &Store) -> Revision {
    store.header().unwrap().revision
}

#[test]
fn another_member_returns_the_whole_response_to_a_write() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", "a");
    let put = scenario.lose_response("worker", store.put("worker", "new").prev_value(), || ());
    assert_eq!(put.unwrap().prev_kv.unwrap().value(), b"connected");

    let txn = store.txn().then((Op::put("k", "1"), Op::range(KeyRange::key("worker"))));
    let txn = scenario.lose_response("worker", txn, || ()).unwrap();
    assert!(format!("{txn:?}").contains("new"), "the read is missing: {txn:?}");

    scenario.wait(store.queue("jobs").enqueue("first")).unwrap();
    scenario.wait(store.queue("jobs").enqueue("second")).unwrap();
    let session = scenario.wait(store.session(TTL * 10)).unwrap();
    let job =
        scenario.lose_response("worker", store.queue("jobs").claim().session(&session), || ());
    assert_eq!(job.unwrap().value(), b"first");
}

/// The next member knows the write only from a snapshot, which has no previous values.
#[test]
fn a_lost_response_is_an_error_and_not_a_missing_key() {
    let config = |config: Config| config.snapshot_count(3).snapshot_catchup_entries(0);
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
    let store = scenario.client("worker", "a");
    let put = scenario.lose_response("worker", store.put("worker", "new").prev_value(), || {
        for _ in 0..10 {
            scenario.wait(scenario.store("a").put("k", "1")).unwrap();
        }
        scenario.run(SECOND / 20);
        scenario.cluster.crash("b").unwrap();
        scenario.cluster.start("b").unwrap();
    });
    assert_eq!(put.unwrap_err().outcome(), WriteOutcome::Unknown);
}

#[test]
fn a_repeat_with_an_evicted_origin_is_not_applied() {
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).max_origins(2));
    let store = scenario.client("worker", "a");
    let evict = || drop([scenario.client("one", "a"), scenario.client("other", "a")]);
    let put = scenario.lose_response("worker", store.put("k", "1"), evict);
    assert_eq!(put.unwrap_err().outcome(), WriteOutcome::Unknown);
    scenario.wait(store.put("k", "2")).unwrap();

    // A write that no other member has seen is sent again with a new origin.
    evict();
    scenario.wait(store.put("k", "3")).unwrap();
    assert_eq!(scenario.wait(store.get("k")).unwrap().kv.unwrap().version(), 3);
}

#[test]
fn the_refusal_of_a_repeat_has_an_unknown_outcome() {
    let config = |config: Config| {
        if Settings::new(&config).name == "a" { config } else { config.max_request_bytes(4 << 10) }
    };
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
    let store = scenario.client("worker", "a");
    let put = scenario.lose_response("worker", store.put("k", vec![0; 8 << 10]), || ());
    assert_eq!(put.unwrap_err().outcome(), WriteOutcome::Unknown);
}

#[test]
fn a_session_outlives_a_member_that_fails_in_any_way() {
    let faults: [fn(&Scenario, &str) -> quorate::Result<()>; 4] = [
        |scenario, member| scenario.cluster.isolate(member),
        |scenario, member| scenario.cluster.stall_disk(member, SECOND * 60),
        |scenario, member| scenario.cluster.pause(member, SECOND * 60),
        |scenario, member| scenario.cluster.cut_power(member),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for is_leader in [false, true] {
            let scenario = Scenario::for_clients();
            let member = if is_leader { &scenario.leader } else { &scenario.others[0] };
            let store = scenario.client("worker", member);
            let session = scenario.wait(store.session(Duration::ZERO)).unwrap();
            let guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
            // The fault begins just before a renewal.
            scenario.run(session.ttl() / 3 - SECOND / 5);
            fault(&scenario, member).unwrap();
            scenario.run(session.ttl() * 2);
            assert!(!guard.is_lost(), "fault {number}, at the leader: {is_leader}");
            scenario.wait(guard.store().txn().then(Op::put("k", "1"))).unwrap();
        }
    }
}

/// SEL-25. Each new connection is delayed, like a handshake on a machine that is overloaded.
#[test]
fn a_client_connects_although_each_handshake_is_slow() {
    for (delay, timeout) in [(SECOND * 3, SECOND * 10), (SECOND * 7, SECOND * 20)] {
        let scenario = Scenario::for_clients();
        let cluster = &scenario.cluster;
        let connect = cluster.connect("worker", Access::all()).timeout(timeout);
        let (sender, receiver) = std::sync::mpsc::channel();
        cluster.spawn(async move { sender.send(connect.await).unwrap() });
        let mut delayed = None;
        while cluster.run_until(timeout, |_| cluster.member_of("worker") != delayed).unwrap() {
            delayed = cluster.member_of("worker");
            if delayed.is_some() {
                cluster.hold_connection("worker", delay).unwrap();
            }
        }
        let store = receiver.try_recv().unwrap().unwrap();

        // The next failover has the short limits again.
        cluster.reset_connection("worker").unwrap();
        let has_moved = |_: &_| ![&None, &delayed].contains(&&cluster.member_of("worker"));
        assert!(cluster.run_until(SECOND, has_moved).unwrap());
        cluster.hold_connection("worker", SECOND * 60).unwrap();
        scenario.wait(store.get("k").timeout(SECOND * 3)).unwrap();

        // A client that has been connected gets through slow handshakes too.
        cluster.reset_connection("worker").unwrap();
        let mut delayed = None;
        let mut links = 0;
        while cluster.run_until(timeout, |_| cluster.member_of("worker") != delayed).unwrap() {
            delayed = cluster.member_of("worker");
            if delayed.is_some() {
                cluster.hold_connection("worker", delay).unwrap();
                links += 1;
            }
            assert!(links <= 10, "no handshake of {delay:?} completes");
        }
        scenario.wait(store.get("k")).unwrap();
    }
}

/// REC-1
#[test]
fn a_session_is_valid_although_its_grant_has_taken_longer_than_its_ttl() {
    for is_client in [false, true] {
        let scenario = Scenario::for_clients();
        let store = if is_client { scenario.client("worker", "a") } else { scenario.store("a") };
        for name in ["b", "c"] {
            scenario.cluster.isolate(name).unwrap();
        }
        let opened = scenario.start(store.session(Duration::ZERO).timeout(SECOND * 60));
        scenario.run(SECOND * 15);
        scenario.cluster.heal();
        scenario.run(SECOND * 15);
        let session = opened.lock().take().unwrap().unwrap();
        assert!(!session.is_lost(), "on a client: {is_client}");
    }
}

/// WAT-23
#[test]
fn the_progress_of_a_set_covers_a_watcher_that_was_added_after_the_request() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", "a");
    let mut set = store.watch_set();
    set.add(store.watch("first")).unwrap();
    set.request_progress();
    scenario.wait(store.put("other", "1")).unwrap();
    let later = set.add(store.watch("later")).unwrap();
    let created = set.created_revision(later).unwrap();
    let update = scenario.wait(async move { set.next().await }).unwrap();
    assert!(matches!(update, Ok(WatchUpdate::Progress(at)) if at >= created), "{update:?}");
}

/// WAT-1, WAT-39
#[test]
fn a_watcher_starts_after_the_revision_that_its_client_has_seen() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", &scenario.leader);
    let member = scenario.store(&scenario.leader);
    let put = || scenario.wait(member.put("k", "v")).unwrap().header.revision;
    let earlier = put();
    let lagging = store.watch("k").start().unwrap();
    scenario.wait(store.get("other")).unwrap();
    let current = store.watch("k").start().unwrap();
    let later = put();
    for (mut watcher, first) in [(lagging, earlier), (current, later)] {
        assert_eq!(watcher.created_revision().next(), first);
        let batch = scenario.wait(async move { watcher.next().await }).unwrap().unwrap();
        assert_eq!(batch.events()[0].revision(), first);
    }
}

/// The next member lags and does not know the holder, so it would wrongly grant the lock.
#[test]
fn a_member_that_lags_does_not_serve_a_client() {
    let scenario = Scenario::for_clients();
    let next = |name: &str| ["b", "c", "a"][usize::from(name.as_bytes()[0] - b'a')];
    let store = scenario.client("worker", &scenario.leader);
    let session = scenario.wait(store.session(TTL)).unwrap();
    scenario.cluster.isolate(next(&scenario.leader)).unwrap();
    let holder = scenario.session(&scenario.leader);
    let _guard = scenario.lock(&scenario.leader, &holder);
    let written = scenario.wait(store.put("k", "1")).unwrap().header.revision;
    scenario.cluster.reset_connection("worker").unwrap();
    let read = scenario.wait(store.get("k").serializable()).unwrap();
    assert!(read.header.revision >= written && read.kv.is_some());
    assert!(scenario.wait(store.lock("l").try_acquire().session(&session)).unwrap().is_none());
}

#[test]
fn a_session_does_not_renew_a_later_lease_with_its_id() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", "a");
    let member = scenario.store("b");
    let lease = scenario.wait(member.grant(TTL * 3).id(LeaseId::new(7))).unwrap().id;
    let session = scenario.wait(store.session(TTL).lease(lease)).unwrap();
    scenario.wait(member.revoke(lease)).unwrap();
    scenario.wait(member.grant(TTL * 3).id(lease)).unwrap();
    scenario.run(TTL + SECOND);
    assert!(session.is_lost());
}

#[test]
fn the_entry_of_a_dropped_call_is_deleted_although_it_arrives_late() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", "a");
    let session = scenario.wait(store.session(TTL * 10)).unwrap();
    scenario.cluster.hold_connection("worker", SECOND * 4).unwrap();
    let acquire = store.lock("l").acquire().session(&session).timeout(SECOND / 2);
    assert_eq!(scenario.wait(acquire).unwrap_err().kind(), ErrorKind::Timeout);
    scenario.run(SECOND * 6);
    assert_eq!((scenario.count(LOCK_KEYS), session.is_lost()), (0, false));
}

#[test]
fn a_dead_client_loses_its_locks_and_claims() {
    let scenario = Scenario::for_clients();
    let store = scenario.client("worker", "a");
    let session = scenario.wait(store.session(TTL)).unwrap();
    let guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
    scenario.wait(store.queue("jobs").enqueue("job").id("job")).unwrap();
    let _claim = scenario.wait(store.queue("jobs").claim().session(&session)).unwrap();
    scenario.cluster.crash_client("worker").unwrap();
    scenario.run(session.ttl() - SECOND);
    assert!(guard.is_lost() && scenario.count(LOCK_KEYS) == 1, "a broken link revokes nothing");
    scenario.run(SECOND * 2);
    assert_eq!(scenario.count(LOCK_KEYS), 0);
    let job = scenario.wait(scenario.store("a").queue("jobs").info("job")).unwrap().unwrap();
    assert!(job.state != JobState::Claimed && job.failures == 1, "{job:?}");
}

/// JOB-9
#[test]
fn a_job_causes_one_claim_however_many_clients_wait() {
    let scenario = Scenario::for_clients();
    let clients = (0..8).map(|number| scenario.client(&format!("worker{number}"), "a"));
    let waiting = clients.map(|client| {
        let session = scenario.wait(client.session(TTL * 10)).unwrap();
        (scenario.start(client.queue("jobs").claim().session(&session)), session)
    });
    let waiting: Vec<_> = waiting.collect();
    for jobs in 1..=3 {
        let before = scenario.applied_entries();
        scenario.wait(scenario.store("b").queue("jobs").enqueue("job")).unwrap();
        // Run only briefly, because the clients soon spread over the members.
        scenario.run(SECOND / 20);
        assert_eq!(
            scenario.applied_entries() - before,
            4,
            "an enqueue and a claim, with their ticks"
        );
        assert_eq!(waiting.iter().filter(|(slot, _)| slot.lock().is_some()).count(), jobs);
    }
}

/// JOB-9
#[test]
fn a_client_that_never_reads_does_not_keep_a_job_from_others() {
    let scenario = Scenario::for_clients();
    let cluster = scenario.cluster.clone();
    let non_reader = scenario.start(async move { stop_reading(&cluster, "a", &QUEUES[..1]).await });
    let store = scenario.client("worker", "a");
    let session = scenario.wait(store.session(TTL)).unwrap();
    let job = scenario.start(QUEUES[0].open(&store).claim().session(&session));
    scenario.wait(QUEUES[0].open(&scenario.store("b")).enqueue("job")).unwrap();
    scenario.run(SECOND);
    assert!(job.lock().take().unwrap().is_ok() && non_reader.lock().is_none());
    scenario.cluster.settle().unwrap();
}
