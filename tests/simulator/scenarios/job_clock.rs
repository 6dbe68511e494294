//! The clock of jobs across restarts, outages and idle periods.

use std::time::{Duration, UNIX_EPOCH};

use super::Scenario;
use quorate::internals::starting_at;
use quorate::queue::{Enqueue, EnqueueStatus, JobInfo, JobState};
use quorate::{Access, FormatRange};
use quorate_sim::{Builder, Cluster, Seed};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

fn enqueue(cluster: &Cluster, delay: Duration) {
    let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
    cluster.block_on(store.queue("q").enqueue("").id("job").delay(delay)).unwrap().unwrap();
}

/// Gives a job a start time `span` from now.
fn start_in(cluster: &Cluster, request: Enqueue, span: Duration) -> Enqueue {
    let now = UNIX_EPOCH + cluster.clock().now();
    starting_at(request, now + span, now)
}

fn state_of(cluster: &Cluster, id: &str) -> JobState {
    let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
    cluster.block_on(store.queue("q").info(id)).unwrap().unwrap().unwrap().state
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

/// JOB-37
#[test]
fn an_outage_postpones_a_delay_but_no_start_time() {
    for members in [1, 3] {
        let cluster = Builder::new(Seed::new(1)).members(members).build().unwrap();
        let queue = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap().queue("q");
        let began_at = cluster.clock().now();
        for (id, seconds) in [("overdue", 25), ("later", 45)] {
            start_in(&cluster, queue.enqueue("").id(id), SECOND * seconds).wait().unwrap();
        }
        enqueue(&cluster, SECOND * 25);
        cluster.run_for(SECOND * 2).unwrap();
        for name in cluster.names() {
            cluster.crash(&name).unwrap();
        }
        cluster.run_for(SECOND * 30).unwrap();
        for name in cluster.names() {
            cluster.start(&name).unwrap();
        }
        cluster.wait_for_leader().unwrap();
        cluster.run_for(SECOND / 2).unwrap();
        assert_eq!(state_of(&cluster, "overdue"), JobState::Ready);

        cluster.run_for(began_at + SECOND * 449 / 10 - cluster.clock().now()).unwrap();
        assert_eq!(state_of(&cluster, "later"), JobState::Delayed);
        cluster.run_for(SECOND / 2).unwrap();
        assert_eq!(state_of(&cluster, "later"), JobState::Ready);
        assert_eq!(state_of(&cluster, "job"), JobState::Delayed);
    }
}

/// JOB-37
#[test]
fn one_wrong_clock_starts_no_job_early() {
    for position in 0..3 {
        let Scenario { cluster, leader, .. } = Scenario::new();
        let queue = cluster.store(&leader).unwrap().queue("q");
        start_in(&cluster, queue.enqueue("").id("job"), SECOND * 10).wait().unwrap();
        cluster.shared.world.lock().machines[position].clock.wall_lead = HOUR;
        cluster.run_for(SECOND * 9).unwrap();
        assert_eq!(state_of(&cluster, "job"), JobState::Delayed);
        cluster.run_for(SECOND * 11 / 10).unwrap();
        assert_eq!(state_of(&cluster, "job"), JobState::Ready);
    }
}

/// JOB-37: whatever the state of the job that it replaces.
#[test]
fn a_coalescing_job_never_runs_before_its_start_time() {
    for older in ["ready", "delayed", "timed", "failed", "released", "fails later"] {
        let Scenario { cluster, leader, .. } = Scenario::new();
        let store = cluster.store(&leader).unwrap();
        let queue = store.queue("q");
        let session = store.session(HOUR).wait().unwrap();
        let job = |value| queue.enqueue(value).ordering_key("k").coalesce();
        let first = match older {
            "delayed" => job("a").delay(SECOND * 2),
            "timed" => start_in(&cluster, job("a"), SECOND * 2),
            _ => job("a"),
        };
        first.wait().unwrap();
        let claim = || queue.claim().session(&session).wait().unwrap();
        let claimed = matches!(older, "released" | "fails later").then(claim);
        if older == "failed" {
            claim().fail("no").wait().unwrap();
        }

        let id = start_in(&cluster, job("b"), SECOND * 60).wait().unwrap().id;
        match claimed {
            Some(claimed) if older == "released" => claimed.release().wait().map(drop).unwrap(),
            Some(claimed) => claimed.fail("no").wait().map(drop).unwrap(),
            None => {}
        }
        cluster.run_for(SECOND * 59).unwrap();
        assert_eq!(state_of(&cluster, &id), JobState::Delayed, "after a job that is {older}");
        cluster.run_for(SECOND * 11 / 10).unwrap();
        assert_eq!(claim().value(), b"b");
    }
}

/// JOB-37
#[test]
fn a_replaced_start_time_holds_up_no_later_job() {
    let Scenario { cluster, leader, .. } = Scenario::new();
    let store = cluster.store(&leader).unwrap();
    let queue = store.queue("q");
    let session = store.session(HOUR).wait().unwrap();
    let job = |value| queue.enqueue(value).ordering_key("k").coalesce();
    job("a").wait().unwrap();
    queue.claim().session(&session).wait().unwrap().fail("no").wait().unwrap();
    start_in(&cluster, job("b"), HOUR).wait().unwrap();
    let id = job("c").wait().unwrap().id;
    assert_eq!(state_of(&cluster, &id), JobState::Delayed, "the backoff continues");
    cluster.run_for(SECOND * 11 / 10).unwrap();
    assert_eq!(state_of(&cluster, &id), JobState::Ready);
}

/// Holds the format at 1. Without the limit, the hour before its rise takes 60 ms.
pub(super) fn in_format_1(config: quorate::Config) -> quorate::Config {
    quorate::internals::with_rise_minute(config.max_format(1), Duration::from_millis(1))
}

/// JOB-37, BST-28
#[test]
fn a_start_time_is_a_delay_until_the_format_rises() {
    let cluster = Builder::new(Seed::new(1)).config(in_format_1).build().unwrap();
    cluster.wait_for_leader().unwrap();
    let client = cluster.block_on(cluster.connect("producer", Access::all())).unwrap().unwrap();
    let state_after_coalescing = |key: &str| {
        let queue = client.queue("q");
        let job = |span| start_in(&cluster, queue.enqueue("").ordering_key(key).coalesce(), span);
        client.txn().then(job(SECOND * 2)).wait().unwrap();
        let id = job(HOUR).wait().unwrap().id;
        assert_eq!(state_of(&cluster, &id), JobState::Delayed);
        cluster.run_for(SECOND * 3).unwrap();
        state_of(&cluster, &id)
    };
    assert_eq!(state_after_coalescing("before"), JobState::Ready);

    // The last restart raises the format, while the client is connected to another member.
    for name in cluster.names() {
        let position = cluster.position(&name).unwrap();
        cluster.shared.world.lock().stopper().install(position, FormatRange::SUPPORTED, u8::MAX);
        cluster.start(&name).unwrap();
        cluster.run_for(SECOND * 5).unwrap();
    }
    assert_eq!(state_after_coalescing("after"), JobState::Delayed);
}

/// JOB-37
#[test]
fn a_replica_that_has_not_joined_yet_keeps_the_start_time() {
    let Scenario { cluster, leader, .. } = Scenario::new();
    let job = |member: &str, span| {
        let request = cluster.store(member).unwrap().queue("q").enqueue("");
        start_in(&cluster, request.ordering_key("k").coalesce(), span)
    };
    job(&leader, SECOND * 20).wait().unwrap();
    cluster.join("d", "d").unwrap();
    assert!(cluster.run_until(SECOND, |cluster| cluster.is_up("d").unwrap()).unwrap());
    let id = job("d", HOUR).wait().unwrap().id;
    cluster.run_for(SECOND * 21).unwrap();
    assert_eq!(state_of(&cluster, &id), JobState::Delayed);
}
