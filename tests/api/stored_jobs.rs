//! Jobs in backups, after a restore, and with their values on disk.

use std::time::Duration;

use futures_executor::block_on;
use quorate::backup::BackupReader;
use quorate::queue::{EnqueueStatus, Job, JobState, Queue};
use quorate::{Backup, Session};

use super::cluster::{ClusterChecks, TIMEOUT, open_restored};
use super::jobs::result_of;
use super::jobs::take;
use super::values_on_disk::{evict, on_disk};
use super::via::{Via, test_both};

test_both! {
    a_restore_keeps_the_jobs_in_all_states_with_their_delays,
    a_large_value_on_disk_is_claimed,
    long_ordering_keys_errors_and_results_survive_evictions_and_restarts,
}

const HOUR: Duration = Duration::from_secs(3600);

/// Adds six jobs, whose ids and values name their states. Returns the claimed one.
pub(crate) fn add_job_in_each_state(queue: &Queue, session: &Session) -> Job {
    let enqueue = |id: &str| queue.enqueue(id).id(id).id_window(2 * HOUR);
    let claim = |id| {
        enqueue(id).wait().unwrap();
        queue.claim().session(session).time_limit(3 * HOUR).wait().unwrap()
    };
    claim("done").ack().wait().unwrap();
    claim("dead").reject("the reason").wait().unwrap();
    let claimed = claim("claimed");
    enqueue("delayed").delay(HOUR).ordering_key("key").wait().unwrap();
    let blocked = enqueue("blocked").ordering_key("key").metadata("name", "text");
    blocked.keep_outcome(HOUR).wait().unwrap();
    enqueue("ready").priority(7).wait().unwrap();
    claimed
}

/// Checks the jobs of [`add_job_in_each_state`].
pub(crate) fn assert_job_in_each_state(queue: &Queue) {
    for (id, state, hours) in [
        ("done", JobState::Done, Some(2)),
        ("dead", JobState::Dead, None),
        ("claimed", JobState::Claimed, Some(3)),
        ("delayed", JobState::Delayed, Some(1)),
        ("blocked", JobState::Blocked, None),
        ("ready", JobState::Ready, None),
    ] {
        let job = queue.info(id).wait().unwrap().unwrap();
        // The time of the test is less than five minutes.
        let remaining = job.remaining.map(|remaining| remaining.as_secs().div_ceil(300));
        assert_eq!((job.state, remaining), (state, hours.map(|hours| hours * 12)), "{job:?}");
        assert_eq!(job.last_error.as_deref(), (id == "dead").then_some("the reason"));
        assert_eq!(job.priority, if id == "ready" { 7 } else { 0 });
        let value = queue.value(id).wait().unwrap();
        assert_eq!(value.as_deref(), (id != "done").then_some(id.as_bytes()));
    }
}

fn a_restore_keeps_the_jobs_in_all_states_with_their_delays(via: Via) {
    let (old, store) = via.open_single();
    let session = store.session(HOUR).wait().unwrap();
    let _claimed = add_job_in_each_state(&store.queue("jobs"), &session);
    // A restore that resets the clock would lengthen the next delay by the time until here.
    let soon = store.queue("soon");
    soon.enqueue("first").delay(Duration::from_millis(500)).wait().unwrap();
    block_on(take(&soon)).unwrap();
    soon.enqueue("second").id("second").delay(Duration::from_secs(1)).wait().unwrap();
    let backup = old.path("backup");
    let copy = old.path("copy");
    old.at(0).backup(&backup).wait().unwrap();
    let reader = BackupReader::open(&backup).unwrap();
    Backup::write(&copy, reader.head(), reader.versions()).unwrap();

    for file in [backup, copy] {
        let new = open_restored(1, &file);
        let store = via.store(&new, 0);
        let jobs = store.queue("jobs");
        let soon = store.queue("soon");
        let remaining = soon.info("second").wait().unwrap().unwrap().remaining;
        assert!(remaining <= Some(Duration::from_secs(1)), "{remaining:?} in {file:?}");
        assert_job_in_each_state(&jobs);
        assert!(matches!(
            jobs.enqueue("again").id("done").wait().unwrap().status,
            EnqueueStatus::Duplicate(_)
        ));
        assert_eq!(block_on(take(&soon)).unwrap(), b"second");

        store.revoke(session.lease()).timeout(TIMEOUT).wait().unwrap();
        assert!(jobs.retry("dead").wait().unwrap());
        for id in ["claimed", "dead", "ready"] {
            assert_eq!(block_on(take(&jobs)).unwrap(), id.as_bytes());
        }
        assert_eq!(jobs.counts().wait().unwrap().len(), 2);

        let blocked = jobs.enqueue("again").id("blocked").wait().unwrap();
        assert!(jobs.cancel("delayed").wait().unwrap());
        assert_eq!(block_on(take(&jobs)).unwrap(), b"blocked");
        assert_eq!(result_of(jobs.outcome(&blocked).wait().unwrap()), "");
    }
}

/// DUR-25
fn a_large_value_on_disk_is_claimed(via: Via) {
    let (cluster, stores) = via.open_with(3, |_, config| on_disk(config));
    let large: Vec<u8> = (0..=u8::MAX).cycle().take(500_000).collect();
    stores[0].queue("jobs").enqueue(large.clone()).wait().unwrap();
    for store in &stores {
        evict(&cluster, &[0, 1, 2]);
        let session = store.session(HOUR).wait().unwrap();
        let job = store.queue("jobs").claim().session(&session).timeout(TIMEOUT).wait().unwrap();
        assert!(job.value() == large);
        job.release().wait().unwrap();
    }
    assert!(block_on(take(&stores[1].queue("jobs"))).unwrap() == large);
    cluster.assert_equal_hashes();
}

/// JOB-1, JOB-18, JOB-19
fn long_ordering_keys_errors_and_results_survive_evictions_and_restarts(via: Via) {
    let (cluster, stores) = via.open_with(3, |_, config| on_disk(config));
    let jobs = stores[0].queue("jobs");
    let long = "x".repeat(256);
    let request = |value: &str| jobs.enqueue(value.repeat(99)).ordering_key(long.clone());
    let session = stores[0].session(HOUR).wait().unwrap();
    let claim =
        || jobs.claim().session(&session).backoff(HOUR, HOUR).timeout(TIMEOUT).wait().unwrap();
    let kept = request("a").keep_outcome(HOUR).wait().unwrap();
    request("b").coalesce().wait().unwrap();
    claim().ack_with(long.clone()).wait().unwrap();
    claim().fail(&long).wait().unwrap();

    evict(&cluster, &[0, 1, 2]);
    cluster.restart(2).wait().unwrap();
    let last = request("c").coalesce().wait().unwrap();
    let restarted = via.store(&cluster, 2).queue("jobs");
    let info = restarted.info(&last.id).timeout(TIMEOUT).wait().unwrap().unwrap();
    assert_eq!((info.state, info.last_error), (JobState::Delayed, Some(long.clone())));
    assert_eq!(result_of(restarted.outcome(&kept).wait().unwrap()), long);
    cluster.assert_equal_hashes();
}
