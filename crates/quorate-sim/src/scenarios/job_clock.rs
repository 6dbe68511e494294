//! The clock of jobs across restarts, outages and idle periods.

use std::time::Duration;

use super::Scenario;
use crate::{Builder, Cluster, Seed};
use quorate::queue::{EnqueueStatus, JobInfo, JobState};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

fn enqueue(cluster: &Cluster, delay: Duration) {
    let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
    cluster.block_on(store.queue("q").enqueue("").id("job").delay(delay)).unwrap().unwrap();
}

fn read_job(cluster: &Cluster) -> JobInfo {
    let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
    cluster.block_on(store.queue("q").info("job")).unwrap().unwrap().unwrap()
}

fn close(cluster: &Cluster, name: &str) {
    cluster.block_on(cluster.clone().close(name.to_owned(), SECOND * 10)).unwrap().unwrap();
}

/// LSE-18
#[test]
fn an_orderly_restart_of_all_members_loses_no_time_that_had_passed() {
    for (members, seed) in [(1, 1), (3, 1), (3, 2), (3, 3)] {
        let cluster = Builder::new(Seed::new(seed)).members(members).build().unwrap();
        enqueue(&cluster, HOUR);
        let names = cluster.names();
        for _ in 0..4 {
            cluster.run_for(SECOND * 7).unwrap();
            let before = read_job(&cluster).age;
            for name in &names {
                close(&cluster, name);
            }
            for name in &names {
                cluster.start(name).unwrap();
            }
            let after = read_job(&cluster).age;
            assert!(before <= after && after <= cluster.clock().now(), "{before:?}, {after:?}");
        }
    }
}

/// LSE-18
#[test]
fn a_rolling_restart_loses_no_time() {
    let Scenario { cluster, leader, others } = Scenario::new();
    enqueue(&cluster, HOUR);
    let enqueued_at = cluster.clock().now();
    close(&cluster, &others[0]);
    cluster.run_for(SECOND * 5).unwrap();
    cluster.start(&others[0]).unwrap();
    cluster.run_for(SECOND * 2).unwrap();
    cluster.block_on(cluster.transfer_leader(&leader, &others[0]).unwrap()).unwrap().unwrap();
    let age = read_job(&cluster).age;
    assert!((cluster.clock().now() - enqueued_at).abs_diff(age) < SECOND / 5, "{age:?}");
}

/// JOB-16
#[test]
fn the_age_of_a_job_rises_without_any_session() {
    let Scenario { cluster, leader, .. } = Scenario::new();
    let count_entries = |span| {
        let applied = || {
            cluster.with_machine(&leader, |node| node.core().unwrap().machine().applied().0.get())
        };
        let before = applied().unwrap();
        cluster.run_for(span).unwrap();
        applied().unwrap() - before
    };
    enqueue(&cluster, Duration::ZERO);
    assert!(count_entries(SECOND * 100) <= 12);
    assert!(read_job(&cluster).age.abs_diff(SECOND * 100) < SECOND);

    cluster.block_on(cluster.store(&leader).unwrap().queue("q").clear()).unwrap().unwrap();
    assert!(count_entries(SECOND * 100) <= 2, "a cluster without jobs has no ticks");
}

/// JOB-16
#[test]
fn an_outage_counts_up_to_twenty_election_timeouts() {
    let Scenario { cluster, .. } = Scenario::new();
    enqueue(&cluster, SECOND * 30);
    for name in cluster.names() {
        cluster.isolate(&name).unwrap();
    }
    cluster.run_for(SECOND * 100).unwrap();
    cluster.heal();
    let job = read_job(&cluster);
    assert!(job.state == JobState::Delayed && job.age.abs_diff(SECOND * 20) < SECOND, "{job:?}");
}

/// JOB-28
#[test]
fn id_windows_and_outcomes_that_end_in_turn_share_entries() {
    let Scenario { cluster, leader, .. } = Scenario::new();
    let store = cluster.store(&leader).unwrap();
    let queue = store.queue("q");
    let session = store.session(HOUR).wait().unwrap();
    let run = |id: String, window| {
        let enqueue = queue.enqueue("").id(id).id_window(window).keep_outcome(window + SECOND);
        assert_eq!(enqueue.wait().unwrap().status, EnqueueStatus::Added);
        queue.claim().session(&session).wait().unwrap().ack().wait().unwrap();
    };
    let applied =
        || cluster.with_machine(&leader, |node| node.core().unwrap().machine().applied().0.get());
    let started = cluster.clock().now();
    for id in 0..300 {
        run(id.to_string(), SECOND * 30);
    }
    let span = cluster.clock().now() - started;
    let before = applied().unwrap();
    cluster.run_for(SECOND * 33).unwrap();
    let entries = applied().unwrap() - before;
    assert!(entries <= span.as_secs() + 7, "{entries} entries for the jobs of {span:?}");
    assert!(queue.info("299").wait().unwrap().is_none());

    // A delay ends on time although an id window has ended just before it.
    run("again".to_owned(), SECOND);
    store.queue("other").enqueue("").id("delayed").delay(SECOND * 11 / 10).wait().unwrap();
    cluster.run_for(SECOND * 12 / 10).unwrap();
    let delayed = store.queue("other").info("delayed").wait().unwrap().unwrap();
    assert_eq!(delayed.state, JobState::Ready);

    // An enqueue does not have to wait for the shared entry.
    for _ in 0..2 {
        run("again".to_owned(), SECOND / 10);
        cluster.run_for(SECOND / 5).unwrap();
    }
}
