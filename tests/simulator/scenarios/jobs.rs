//! Scenarios with job queues. The log is replayed, so the reference model checks every entry.

use std::future::pending;
use std::time::Duration;

use super::Scenario;
use super::dropped_calls::{CLEANUP, poll_once};
use quorate::queue::{JobState, Queue};
use quorate::{KeyRange, Result, Session};
use quorate_sim::{Builder, Seed};

const VALUES: [&str; 3] = ["a", "b", "c"];

impl Scenario {
    /// Creates a cluster whose queue contains [`VALUES`]. Returns a follower's queue and session.
    fn with_jobs() -> (Self, Queue, Session) {
        let scenario = Self::replayed(Builder::new(Seed::new(7)));
        let queue = scenario.store(&scenario.others[0]).queue("q");
        for value in VALUES {
            scenario.wait(queue.enqueue(value)).unwrap();
        }
        let session = scenario.session(&scenario.others[0]);
        (scenario, queue, session)
    }

    /// Checks that another member receives [`VALUES`] in order, each in its first attempt.
    fn assert_untouched(&self, context: &str) {
        let queue = self.store(&self.others[1]).queue("q");
        let session = self.session(&self.others[1]);
        for value in VALUES {
            let job = self
                .wait(queue.try_claim().session(&session))
                .unwrap()
                .expect("a job is not ready");
            assert_eq!((job.value(), job.attempt()), (value.as_bytes(), 1), "{context}");
            self.wait(job.ack()).unwrap();
        }
    }
}

/// JOB-7
#[test]
fn the_job_of_a_dropped_claim_returns_to_its_position() {
    for dropped_after in [Duration::ZERO, CLEANUP] {
        let (scenario, queue, session) = Scenario::with_jobs();
        let before = queue.store().header().unwrap().revision;
        let mut claim = queue.claim().session(&session);
        assert!(poll_once(&mut claim).is_pending());
        scenario.run(dropped_after);
        drop(claim);
        scenario.run(CLEANUP);
        let after = queue.store().header().unwrap().revision;
        assert_eq!(after, before.next().next(), "the job is claimed and released");
        scenario.assert_untouched(&format!("dropped after {dropped_after:?}"));
    }
}

/// JOB-7: The loop behaves like a `select!` that races a new claim against a short timer.
#[test]
fn a_loop_that_drops_each_pending_claim_loses_no_job() {
    let (scenario, queue, session) = Scenario::with_jobs();
    for _ in 0..200 {
        let mut claim = queue.claim().session(&session);
        assert!(poll_once(&mut claim).is_pending());
        scenario.run(Duration::from_millis(1));
    }
    scenario.run(CLEANUP);
    scenario.assert_untouched("after the loop");
}

/// JOB-8
#[test]
fn a_worker_that_stops_costs_no_attempt() {
    let (scenario, queue, _) = Scenario::with_jobs();
    let worker = queue.work(|_| pending::<Result<()>>()).concurrency(2).grace(CLEANUP / 2);
    let handle = worker.handle();
    let stopped = scenario.start(worker);
    assert_eq!(scenario.wait(queue.counts()).unwrap().claimed, 2);
    handle.stop();
    scenario.run(CLEANUP);
    stopped.lock().take().expect("the worker runs on").unwrap();
    scenario.assert_untouched("after the stop");
}

/// JOB-2: the urgent job precedes the claim in the log, even if the consumer has not seen it.
#[test]
fn a_claim_returns_an_urgent_job_enqueued_concurrently() {
    for steps in 0..10 {
        let scenario = Scenario::new();
        let queue = scenario.store(&scenario.leader).queue("q");
        let session = scenario.session(&scenario.leader);
        scenario.wait(queue.enqueue("late").priority(9)).unwrap();
        let urgent = queue.enqueue("urgent").priority(1);
        scenario.cluster.spawn(async move { assert!(urgent.await.is_ok()) });
        for _ in 0..steps {
            assert!(scenario.cluster.shared.step());
        }
        let job = scenario.wait(queue.try_claim().session(&session)).unwrap().unwrap();
        assert_eq!(job.value(), b"urgent", "after {steps} steps");
    }
}

/// JOB-12: A member cannot decode such a deletion, so it would halt if one reached the log.
#[test]
fn the_deletion_of_one_key_of_a_job_is_refused() {
    let (scenario, queue, _) = Scenario::with_jobs();
    let store = queue.store();
    for kv in scenario.wait(store.range(..).include_reserved()).unwrap().kvs {
        let refused = scenario.wait(store.delete(KeyRange::key(kv.key())));
        assert!(refused.unwrap_err().is_invalid());
    }
    scenario.assert_untouched("after the deletions");
}

/// JOB-13: after a restore, a job waits for the rest of its delay, although there is no lease.
#[test]
fn a_delay_continues_after_a_restore() {
    const DELAY: Duration = Duration::from_secs(60);
    let old = Scenario::new();
    old.wait(old.store(&old.leader).queue("q").enqueue("a").id("a").delay(DELAY)).unwrap();
    old.run(DELAY / 2 + CLEANUP);
    let backup = old.cluster.backup(&old.leader).unwrap();
    let new = Scenario::replayed(Builder::new(Seed::new(8)).backup(backup));
    let state = || new.wait(new.store(&new.leader).queue("q").info("a")).unwrap().unwrap().state;
    new.run(DELAY / 3);
    assert_eq!(state(), JobState::Delayed);
    new.run(DELAY / 3);
    assert_eq!(state(), JobState::Ready);
    new.cluster.settle().unwrap();
}

/// WAT-10
#[test]
fn a_watcher_from_the_compacted_revision_receives_the_last_change_of_each_key() {
    let scenario = Scenario::new();
    let store = scenario.store(&scenario.leader);
    let enqueue = |value| store.queue("q").enqueue(value).ordering_key("k").coalesce();
    let revision = scenario.wait(store.txn().then(VALUES.map(enqueue))).unwrap().header.revision;
    let events = || {
        let mut watcher =
            store.watch(..).include_reserved().from_revision(revision).start().unwrap();
        watcher.try_next().unwrap().unwrap().events().to_vec()
    };
    let all = events();
    let mut last_changes = all.clone();
    last_changes.retain(|event| all.iter().rfind(|last| last.key() == event.key()) == Some(event));
    assert!(last_changes.len() < all.len());

    scenario.wait(store.compact(revision).physical()).unwrap();
    assert_eq!(events(), last_changes);
}
