//! The calls of the library work with the lowest and the highest settings that a node accepts.

use std::time::Duration;

use quorate::queue::JobState;
use quorate::schedule::Schedule;
use quorate::{Config, Op, Store};

use super::cluster::{ClusterChecks, TIMEOUT};
use super::via::{Via, test_both};

test_both! {
    calls_work_with_the_smallest_transactions,
    calls_work_with_the_smallest_requests,
    calls_work_with_the_fewest_pending_requests,
    calls_work_with_the_least_history_and_memory,
    calls_work_with_the_highest_settings,
}

const TTL: Duration = Duration::from_secs(600);

/// Enough for several snapshots and compactions with the lowest settings.
const DEAD_JOBS: usize = 40;

/// Gives a setting the lowest value that passes the validation.
fn lowest(config: &Config, set: fn(Config, usize) -> Config) -> Config {
    let mut candidates = (0..1 << 20).map(|value| set(config.clone(), value));
    candidates.find(|config| config.validate().is_ok()).unwrap()
}

/// CFG-16
fn calls_work_with_the_smallest_transactions(via: Via) {
    make_calls(via, |_, config| lowest(&config, Config::max_txn_ops));
}

/// CFG-17, JOB-14
fn calls_work_with_the_smallest_requests(via: Via) {
    make_calls(via, |_, config| {
        lowest(&lowest(&config, Config::max_request_bytes), Config::max_pending_bytes)
    });
}

/// SEL-11
fn calls_work_with_the_fewest_pending_requests(via: Via) {
    make_calls(via, |_, config| lowest(&config, Config::max_pending_requests));
}

fn calls_work_with_the_least_history_and_memory(via: Via) {
    make_calls(via, |_, config| {
        config
            .retain_revisions(1)
            .retain_bytes(64 << 10)
            .max_pinned_revisions(0)
            .max_watch_history_bytes(0)
            .memory_bytes(8 << 20)
            .value_memory_bytes(0)
            .snapshot_log_bytes(1 << 10)
            .snapshot_catchup_entries(0)
            .max_snapshots(1)
            .segment_bytes(64 << 10)
            .scrub_interval(Duration::from_millis(1))
    });
}

fn calls_work_with_the_highest_settings(via: Via) {
    make_calls(via, |_, config| {
        config
            .request_timeout(Duration::MAX)
            .slow_call_threshold(Duration::MAX)
            .remove_after(Duration::MAX)
            .promotion_delay(Duration::MAX)
            .invitation_ttl(Duration::MAX)
            .state_check_interval(Duration::MAX)
            .scrub_interval(Duration::MAX)
            .retain_time(Duration::MAX)
            .retain_revisions(u64::MAX)
            .retain_bytes(u64::MAX)
            .quota_bytes(u64::MAX)
            .memory_bytes(u64::MAX)
            .value_memory_bytes(u64::MAX)
            .snapshot_count(u64::MAX)
            .snapshot_log_bytes(u64::MAX)
            .max_pinned_revisions(u64::MAX)
            .max_watch_history_bytes(u64::MAX)
            .max_snapshots(100)
            .max_txn_ops(10_000)
            .max_request_bytes(64 << 20)
            .max_message_bytes(64 << 20)
            .max_pending_requests(65_536)
            .max_pending_bytes(1 << 31)
    });
}

/// Makes the calls for which the library builds transactions, or several requests.
fn make_calls(via: Via, change: fn(usize, Config) -> Config) {
    let (cluster, mut stores) = via.open_with(1, change);
    let store = stores.remove(0);
    use_queue(&store);
    use_schedule(&store);
    use_wait_queues(&store);
    assert!(store.shards("s", 4).owner(0).wait().unwrap().is_none());
    assert!(store.shards("s", 4).reset().wait().unwrap());
    let revision = store.put("key", "value").wait().unwrap().header.revision;
    store.cache(..).wait().unwrap().wait_for(revision).timeout(TIMEOUT).wait().unwrap();
    cluster.at(0).backup(cluster.path("backup")).wait().unwrap();
}

fn use_queue(store: &Store) {
    let session = store.session(TTL).wait().unwrap();
    let queue = store.queue("q");
    let added = queue.enqueue("").id("first").keep_outcome(TTL).wait().unwrap();
    assert_eq!(queue.counts().wait().unwrap().ready, 1);
    assert!(queue.info("first").wait().unwrap().is_some());
    queue.claim().session(&session).wait().unwrap().ack_with("result").wait().unwrap();
    queue.outcome(&added).timeout(TIMEOUT).wait().unwrap();
    queue.clear_outcomes().wait().unwrap();
    for _ in 0..DEAD_JOBS {
        queue.enqueue("").wait().unwrap();
        queue.claim().session(&session).wait().unwrap().reject("x".repeat(2000)).wait().unwrap();
    }
    assert_eq!(queue.list(JobState::Dead).wait().unwrap().len(), DEAD_JOBS);
}

fn use_schedule(store: &Store) {
    let schedules = store.schedules();
    let job = store.queue("scheduled").enqueue("");
    schedules.declare(Schedule::every("tick", TTL, job)).wait().unwrap();
    assert!(schedules.trigger("tick").wait().unwrap().is_some());
    assert!(schedules.delete("tick").wait().unwrap());
}

fn use_wait_queues(store: &Store) {
    let session = store.session(TTL).wait().unwrap();
    let guard = store.rw_lock("rw").write().wait().unwrap();
    assert!(store.rw_lock("rw").try_read().wait().unwrap().is_none());
    assert_eq!(store.rw_lock("rw").contenders().wait().unwrap().holders.len(), 1);
    guard.release().then(Op::put("released", "")).wait().unwrap();
    store.lock("l").acquire_with_lease(session.lease()).wait().unwrap();
    let leadership = store.election("e").campaign("old").session(&session).wait().unwrap();
    leadership.proclaim("new").wait().unwrap();
    store.double_barrier("d", 1).enter().session(&session).wait().unwrap().leave().wait().unwrap();
}
