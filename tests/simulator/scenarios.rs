//! Scenarios with sessions, locks, leaderships, queues and large requests.
//!
//! The scripts in `tests/scripts/cluster` contain the scenarios that concern only the members,
//! and `scenarios/members.rs` contains the scenarios in which the members change.

mod assignments;
mod bad_jobs;
mod blocking_calls;
mod bursts;
mod bystanders;
mod clients;
mod controllers;
mod crashes;
mod dropped_calls;
mod failover;
mod floods;
mod full_disks;
mod groups;
mod hot_keys;
mod idle_clients;
mod job_clock;
mod jobs;
mod large_requests;
mod links;
mod listed_ranges;
mod locks;
mod loops;
mod members;
mod message_sizes;
mod mixed_timeouts;
mod nested_guards;
mod nested_loops;
mod opened_sessions;
mod outages;
mod periodic_loss;
mod recovery;
mod releases;
mod retries;
mod roles;
mod schedules;
mod shards;
mod sickness;
mod slow_locks;
mod stops;
mod transfers;
mod workers;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use quorate::internals::repetitions;
use quorate::lock::LockGuard;
use quorate::members::MemberState;
use quorate::watch::WatchEnd;
use quorate::{Config, KeyRange, Op, Result, Revision, Session, Store};
use quorate_sim::{Builder, Cluster, Faults, Profile, Seed};

const TTL: Duration = Duration::from_secs(3);

/// A cluster of three members with a leader.
struct Scenario {
    cluster: Cluster,
    leader: String,
    others: [String; 2],
}

impl Scenario {
    fn new() -> Self {
        Self::of(Builder::new(Seed::new(7)))
    }

    fn of(cluster: Builder) -> Self {
        let cluster = cluster.build().unwrap();
        let leader = cluster.wait_for_leader().unwrap();
        cluster.run_for(Duration::from_secs(1)).unwrap();
        let mut others = cluster.names();
        others.retain(|name| *name != leader);
        Self { cluster, leader, others: others.try_into().unwrap() }
    }

    fn store(&self, name: &str) -> Store {
        self.cluster.store(name).unwrap()
    }

    fn session(&self, name: &str) -> Session {
        self.wait(self.store(name).session(TTL)).unwrap()
    }

    fn wait<F>(&self, future: F) -> F::Output
    where
        F: IntoFuture<IntoFuture: Send + 'static, Output: Send> + Send + 'static,
    {
        self.cluster.block_on(async move { future.await }).unwrap()
    }

    fn run(&self, duration: Duration) {
        self.cluster.run_for(duration).unwrap();
    }

    fn lock(&self, name: &str, session: &Session) -> LockGuard {
        self.wait(self.store(name).lock("l").acquire().session(session)).unwrap()
    }

    /// Makes a call in the background. Returns a slot that receives the result of the call.
    fn start<F>(&self, call: F) -> Arc<Mutex<Option<F::Output>>>
    where
        F: IntoFuture<IntoFuture: Send + 'static, Output: Send + 'static> + Send + 'static,
    {
        let slot = Arc::new(Mutex::new(None));
        let filled = Arc::clone(&slot);
        self.cluster.spawn(async move {
            let result = call.await;
            *filled.lock() = Some(result);
        });
        self.run(Duration::from_millis(100));
        slot
    }

    /// Requests the lock while another session holds it. Returns a slot for the result.
    fn waiter(&self, name: &str, session: &Session) -> Arc<Mutex<Option<Result<LockGuard>>>> {
        let slot = self.start(self.store(name).lock("l").acquire().session(session));
        assert!(slot.lock().is_none(), "the request did not wait for the lock");
        slot
    }
}

/// REC-8: Compaction and garbage collection remove the lock's release event before the waiter reads
/// it.
#[test]
fn a_waiter_acquires_a_lock_whose_release_was_compacted() {
    let without_pins = |config: Config| config.max_pinned_revisions(0);
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(without_pins));
    let [one, other] = &scenario.others;
    let own_session = scenario.session(one);
    let other_session = scenario.session(other);
    let guard = scenario.lock(one, &own_session);
    let store = scenario.store(other);
    let mut acquire = store.lock("l").acquire().session(&other_session);
    // The request makes progress only when it is polled here.
    let mut poll_once = || {
        let polled = Pin::new(&mut acquire).poll(&mut Context::from_waker(Waker::noop()));
        scenario.run(Duration::from_millis(100));
        polled
    };
    assert!((0..5).all(|_| poll_once().is_pending()), "the request did not wait for the lock");

    let mut watcher =
        store.watch(KeyRange::prefix(b"\xffquorate/lock/l/".to_vec())).start().unwrap();
    assert!(scenario.wait(guard.release()).unwrap());
    let now = scenario.wait(store.put("x", "1")).unwrap().header.revision;
    scenario.wait(store.compact(now).physical()).unwrap();
    let end = scenario.wait(async move { watcher.next().await });
    assert!(matches!(end, Some(Err(WatchEnd::Compacted(_)))), "the release is readable: {end:?}");

    let acquired = (0..5).find_map(|_| match poll_once() {
        Poll::Ready(acquired) => Some(acquired),
        Poll::Pending => None,
    });
    assert!(!acquired.expect("the lock is free").unwrap().is_lost());
}

/// REC-8
#[test]
fn a_waiter_acquires_a_lock_whose_release_was_in_a_snapshot() {
    let short_log = |config: Config| config.snapshot_count(3).snapshot_catchup_entries(0);
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(short_log));
    let [one, other] = &scenario.others;
    let own_session = scenario.session(one);
    let other_session = scenario.session(other);
    let guard = scenario.lock(one, &own_session);
    let acquired =
        scenario.start(scenario.store(other).lock("l").acquire().session(&other_session));

    scenario.cluster.isolate(other).unwrap();
    assert!(scenario.wait(guard.release()).unwrap());
    for _ in 0..20 {
        scenario.wait(scenario.store(one).put("k", vec![0; 1_000])).unwrap();
    }
    assert!(acquired.lock().is_none());
    scenario.cluster.heal();
    scenario.run(Duration::from_secs(2));
    assert!(acquired.lock().take().expect("the lock is free").is_ok());
}

/// REC-21
#[test]
fn a_failed_resignation_can_be_retried() {
    let scenario = Scenario::new();
    let [one, other] = &scenario.others;
    let own_session = scenario.session(one);
    let other_session = scenario.session(other);
    let lead = scenario
        .wait(scenario.store(one).election("e").campaign("one").session(&own_session))
        .unwrap();
    let elected = scenario
        .start(scenario.store(other).election("e").campaign("other").session(&other_session));

    scenario.cluster.isolate(one).unwrap();
    let failed = scenario.wait(lead.resign().timeout(Duration::from_millis(500)));
    assert!(failed.is_err() && elected.lock().is_none());

    scenario.cluster.heal();
    scenario.run(Duration::from_secs(1));
    assert!(scenario.wait(lead.resign()).is_ok() && lead.is_lost());
    scenario.run(Duration::from_millis(500));
    let leads = elected.lock().take().unwrap().unwrap();
    assert!(leads.token() > lead.token() && !leads.is_lost());
}

/// REC-8
#[test]
fn a_thousand_waiters_acquire_in_order() {
    let scenario = Scenario::new();
    let session = scenario.session(&scenario.leader);
    let order: Arc<Mutex<Vec<Revision>>> = Arc::default();
    for _ in 0..1_000 {
        let acquire = scenario.store(&scenario.leader).lock("l").acquire().session(&session);
        let order = order.clone();
        scenario.cluster.spawn(async move {
            let guard = acquire.await.unwrap();
            order.lock().push(guard.token());
            assert!(guard.release().await.unwrap());
        });
    }

    let done = scenario.cluster.run_until(Duration::from_secs(60), |cluster| cluster.tasks() == 0);
    assert!(done.unwrap(), "only {} waiters acquired the lock", order.lock().len());
    assert!(order.lock().is_sorted_by(|one, next| one < next) && order.lock().len() == 1_000);
}

/// LSE-15: A follower renews a new lease before it has applied the leader's grant.
#[test]
fn a_member_renews_a_lease_that_another_just_granted() {
    let scenario = Scenario::new();
    let follower = &scenario.others[0];
    scenario.cluster.isolate(follower).unwrap();
    let granted = scenario.wait(scenario.store(&scenario.leader).grant(TTL)).unwrap();
    scenario.cluster.heal();
    let renewed = scenario.wait(scenario.store(follower).keep_alive(granted.id)).unwrap();
    assert_eq!(renewed.ttl, granted.ttl);
}

/// LSE-12: A deletion takes several times the TTL of a session. Meanwhile, reads, renewals and the
/// leadership continue, and other writes wait.
#[test]
fn sessions_outlive_a_long_deletion() {
    const SHORTEST: Duration = Duration::from_millis(1500);
    let slow = Faults::none().delay(Duration::from_millis(5)..Duration::from_millis(10));
    let scenario = Scenario::of(Builder::new(Seed::new(7)).faults(slow).max_changes(1));
    let [one, other] = scenario.others.clone();
    let sessions = [&scenario.leader, &one, &other]
        .map(|name| scenario.wait(scenario.store(name).session(SHORTEST)).unwrap());
    let guard = scenario.lock(&one, &sessions[1]);
    for part in 0..16 {
        let puts = (0..125).map(|key| Op::put(format!("a/{part}/{key}"), "1"));
        let txn = scenario.store(&one).txn().then(puts.collect::<Vec<_>>());
        scenario.wait(txn.timeout(Duration::from_secs(60))).unwrap();
    }

    let begun = scenario.cluster.clock().now();
    let delete = scenario.store(&one).delete(KeyRange::prefix("a/"));
    let deleted = scenario.start(delete.timeout(Duration::from_secs(60)));
    let put = scenario.store(&other).put("b", "1").timeout(Duration::from_secs(60));
    let written = scenario.start(put);

    while deleted.lock().is_none() {
        let polled = scenario.cluster.clock().now();
        let read = scenario.wait(scenario.store(&other).range(KeyRange::prefix("a/"))).unwrap();
        assert!([2000, 0].contains(&read.count) || deleted.lock().is_some(), "{}", read.count);
        let took = scenario.cluster.clock().now() - polled;
        assert!(took < Duration::from_millis(100), "a read took {took:?}");
        assert_eq!(scenario.cluster.leader().as_ref(), Some(&scenario.leader));
        assert!(written.lock().is_none() || deleted.lock().is_some(), "a write did not wait");
    }

    let took = scenario.cluster.clock().now() - begun;
    assert!(took > SHORTEST * 3, "{took:?}");
    assert!(sessions.iter().all(|session| !session.is_lost()) && !guard.is_lost());
    scenario.run(Duration::from_millis(100));
    let deleted = deleted.lock().take().unwrap().unwrap();
    let written = written.lock().take().unwrap().unwrap();
    assert_eq!(deleted.deleted, 2000);
    assert_eq!(written.header.revision, deleted.header.revision.next());
    scenario.cluster.settle().unwrap();
}

const LONG_TTL: Duration = Duration::from_secs(60);

/// Acquires a lock and waits until just before the first renewal, due after a third of the TTL.
fn hold_until_renewal_is_due(scenario: &Scenario) -> (Session, LockGuard) {
    let [one, _] = &scenario.others;
    let own_session = scenario.wait(scenario.store(one).session(LONG_TTL)).unwrap();
    let guard = scenario.lock(one, &own_session);
    scenario.run(LONG_TTL / 3 - Duration::from_secs(1));
    (own_session, guard)
}

/// Returns whether another session acquires the lock soon after the holder's lease expires.
///
/// Panics if the other session acquires the lock too early.
fn passes_to_next_holder(scenario: &Scenario, guard: &LockGuard) -> bool {
    let [_, other] = &scenario.others;
    let session = scenario.session(other);
    let waiter = scenario.waiter(other, &session);
    scenario.run(LONG_TTL / 2);
    assert!(waiter.lock().is_none(), "the lease has not expired yet");
    // The lease may expire late, by up to ten election timeouts (the interval between two ticks of
    // the lease clock) plus the duration of an election.
    scenario.run(LONG_TTL / 6 + Duration::from_secs(12));
    let next = waiter.lock().take();
    next.is_some_and(|next| next.unwrap().token() > guard.token())
}

/// LSE-18
#[test]
fn a_lock_survives_a_full_restart_until_its_lease_expires() {
    let scenario = Scenario::new();
    let (own_session, guard) = hold_until_renewal_is_due(&scenario);
    for name in scenario.cluster.names() {
        scenario.cluster.cut_power(&name).unwrap();
    }
    assert!(guard.is_lost() && own_session.is_lost(), "the process of the holder has ended");
    for name in scenario.cluster.names() {
        scenario.cluster.start(&name).unwrap();
    }
    scenario.cluster.wait_for_leader().unwrap();
    assert!(passes_to_next_holder(&scenario, &guard));
}

/// `SNP-14`: after a restore, a lease has the time that it had left when the backup was taken.
#[test]
fn a_lock_survives_a_restore_until_its_lease_expires() {
    let old = Scenario::new();
    let (_own_session, guard) = hold_until_renewal_is_due(&old);
    let backup = old.cluster.backup(&old.leader).unwrap();
    let new = Scenario::of(Builder::new(Seed::new(8)).backup(backup));
    assert!(passes_to_next_holder(&new, &guard));
    new.cluster.settle().unwrap();
}

/// `SNP-9`, `SNP-13`: members that start from a backup keep its data and all later writes, even if
/// they crash, are cut off or lose power during the start or afterwards.
#[test]
fn a_cluster_starts_from_a_backup_despite_faults() {
    let old = Cluster::new(Seed::new(7)).unwrap();
    old.store("a").unwrap().put("before", "1").wait().unwrap();
    let backup = old.backup("a").unwrap();
    for seed in (0..repetitions(16)).map(Seed::new) {
        for profile in [Profile::Crash, Profile::Network] {
            let cluster = Builder::new(seed).backup(backup.clone()).faults(profile.faults(seed));
            let cluster = cluster.unbootstrapped().build().unwrap();
            let inside = cluster.clone();
            cluster.spawn(async move {
                while !inside.state("a").is_ok_and(|state| state == MemberState::Active) {
                    if let Ok(call) = inside.bootstrap("a") {
                        let _ = call.await;
                    }
                    inside.clock().sleep(Duration::from_secs(1)).await;
                }
            });

            cluster.run_for(Duration::from_secs(20)).unwrap();
            cluster.end_faults();
            assert!(
                cluster.run_until(Duration::from_secs(60), |cluster| cluster.tasks() == 0).unwrap()
            );
            cluster.settle().unwrap();
            cluster.store("b").unwrap().put("after", "1").wait().unwrap();
            cluster.settle().unwrap();
            for name in cluster.names() {
                let read = cluster.store(&name).unwrap().range(..).serializable().wait().unwrap();
                assert_eq!(read.count, 2, "{seed}, {profile:?}, {name}");
            }
        }
    }
}
