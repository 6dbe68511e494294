//! Tests that a simulated cluster logs each change of state exactly once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use quorate::Access;
use quorate::election::Leadership;
use quorate::internals::{NEXT_RELEASE, with_formats, with_rise_minute};
use quorate::schedule::Schedule;
use quorate_sim::{Builder, Cluster, Seed};

/// The output of a subscriber.
#[derive(Clone, Default)]
struct EventLog(Arc<Mutex<Vec<u8>>>);

impl io::Write for EventLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a scenario with a new cluster, and returns the events that an operator sees by default.
fn events_of(builder: Builder, scenario: impl FnOnce(&Cluster)) -> Vec<String> {
    let log = EventLog::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .finish();
    tracing::subscriber::with_default(subscriber, || scenario(&builder.build().unwrap()));
    let text = String::from_utf8(log.0.lock().clone()).unwrap();
    text.lines().map(|line| line.trim().to_owned()).collect()
}

/// Asserts that the events contain exactly these messages, each the given number of times.
#[track_caller]
fn assert_counts(events: &[String], expected: &[(&str, usize)]) {
    for (message, count) in expected {
        let found = events.iter().filter(|event| event.contains(message)).count();
        assert_eq!(found, *count, "{message}: {events:#?}");
    }
    let total: usize = expected.iter().map(|(_, count)| count).sum();
    assert_eq!(events.len(), total, "{events:#?}");
}

/// Waits for a leader, runs the cluster for five seconds, and returns the leader and a follower.
fn leader_and_follower(cluster: &Cluster) -> (String, String) {
    let leader = cluster.wait_for_leader().unwrap();
    cluster.run_for(Duration::from_secs(5)).unwrap();
    let follower = cluster.names().into_iter().find(|name| *name != leader).unwrap();
    (leader, follower)
}

fn put(cluster: &Cluster, member: &str, count: usize, value_bytes: usize) {
    let store = cluster.store(member).unwrap();
    let puts = async move {
        for number in 0..count {
            store.put(format!("k{number}"), vec![b'x'; value_bytes]).await.unwrap();
        }
    };
    cluster.block_on(puts).unwrap();
}

#[test]
fn a_healthy_cluster_reports_its_members_and_its_leader() {
    let events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let leader = cluster.wait_for_leader().unwrap();
        put(cluster, &leader, 100, 10);
        cluster.run_for(Duration::from_secs(60)).unwrap();
    });
    let expected = [("INFO opened the member", 3), ("INFO the cluster has a Raft leader", 3)];
    assert_counts(&events, &expected);
    assert!(events[0].contains("member=\"a\"") && events[0].contains("revision=1"), "{events:?}");
}

#[test]
fn a_lost_member_is_reported_once_and_receives_a_snapshot() {
    let builder = Builder::new(Seed::new(1))
        .config(|config| config.snapshot_count(50).snapshot_catchup_entries(0));
    let events = events_of(builder, |cluster| {
        let (leader, other) = leader_and_follower(cluster);
        cluster.isolate(&other).unwrap();
        put(cluster, &leader, 60, 100);
        cluster.run_for(Duration::from_secs(60)).unwrap();
        cluster.heal();
        cluster.run_for(Duration::from_secs(10)).unwrap();
    });
    let expected = [
        ("INFO opened the member", 3),
        // Each member reports the leader once, and the isolated member does so again when it
        // reconnects.
        ("INFO the cluster has a Raft leader", 4),
        ("INFO saved a snapshot", 2),
        ("INFO a member no longer responds to the Raft leader", 1),
        ("WARN the cluster has no Raft leader, so writes have to wait", 1),
        ("WARN this node cannot serve requests", 1),
        ("INFO a member responds to the Raft leader again", 1),
        ("INFO sent a snapshot to another member", 1),
        ("INFO installed a snapshot from the Raft leader", 1),
    ];
    assert_counts(&events, &expected);
}

#[test]
fn a_state_check_does_not_report_a_member_that_was_replaced() {
    let events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let (_, other) = leader_and_follower(cluster);
        cluster.wipe(&other).unwrap();
        cluster.start(&other).unwrap();
        cluster.run_for(Duration::from_secs(60)).unwrap();
    });
    assert!(events.iter().any(|event| event.contains("healed")), "{events:#?}");
    assert!(!events.iter().any(|event| event.contains("a state check")), "{events:#?}");
}

#[test]
fn each_member_reports_the_rise_of_the_format_once() {
    let minute = Duration::from_millis(100);
    let configure = move |config| with_rise_minute(with_formats(config, NEXT_RELEASE), minute);
    let builder = Builder::new(Seed::new(1)).config(configure);
    let events = events_of(builder, |cluster| cluster.run_for(Duration::from_secs(20)).unwrap());
    let expected = [
        ("INFO opened the member", 3),
        ("INFO the cluster has a Raft leader", 3),
        ("INFO the cluster format will rise", 3),
        ("INFO the cluster format has risen", 3),
        ("INFO saved a snapshot", 3),
    ];
    assert_counts(&events, &expected);
}

#[test]
fn a_slow_disk_is_reported_once() {
    let events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let (leader, other) = leader_and_follower(cluster);
        cluster.stall_disk(&other, Duration::from_secs(20)).unwrap();
        put(cluster, &leader, 10, 10);
        cluster.run_for(Duration::from_secs(60)).unwrap();
    });
    let expected = [
        ("INFO opened the member", 3),
        ("INFO the cluster has a Raft leader", 3),
        ("WARN the disk is too slow: a log write has not completed", 1),
        ("INFO the disk has completed the slow log write", 1),
    ];
    assert_counts(&events, &expected);
}

#[test]
fn an_election_reports_a_repeated_error_once() {
    let events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let leader = cluster.wait_for_leader().unwrap();
        let store = cluster.store(&leader).unwrap();
        let lead = async move {
            let failures = AtomicU32::new(3);
            let work = async |_: Leadership| {
                if failures.load(Ordering::Relaxed) > 0 {
                    failures.fetch_sub(1, Ordering::Relaxed);
                    store.put("k", "v").timeout(Duration::ZERO).await?;
                }
                Ok::<_, quorate::Error>(())
            };
            store.election("cron").lead("a", work).await.unwrap();
            failures.load(Ordering::Relaxed)
        };
        assert_eq!(cluster.block_on(lead).unwrap(), 0);
    });
    let expected = [
        ("INFO opened the member", 3),
        ("INFO the cluster has a Raft leader", 3),
        ("WARN a loop continues after an error", 1),
        ("INFO gained a role name=\"election cron\" token=", 4),
        ("reason=\"the work has failed: ", 3),
        ("reason=\"the work has returned\"", 1),
    ];
    assert_counts(&events, &expected);
}

/// REC-75
#[test]
fn each_end_of_a_role_has_its_reason_and_dropped_or_stalled_work_is_a_warning() {
    let seconds = Duration::from_secs;
    let mut events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let stuck = async |_: Leadership| pending::<quorate::Result<()>>().await;
        let after = |count| cluster.clock().sleep(seconds(count));
        let stalls = store.election("stalls").lead("", stuck).progress_timeout(seconds(1));
        cluster.block_on(stalls.grace(Duration::ZERO).until(after(11))).unwrap().unwrap();
        let fails = store.election("fails").lead("", async |leader| {
            leader.stopping().await;
            leader.store().put("", "").await.map(drop)
        });
        cluster.block_on(fails.until(after(1))).unwrap().unwrap();

        store.queue("q").enqueue("").wait().unwrap();
        let worker = store.queue("q").work(async |_| pending::<quorate::Result<()>>().await);
        cluster.block_on(worker.until(after(1))).unwrap().unwrap();
        let shards = store.shards("s", 2).run("w", async |_| pending::<Result<(), String>>().await);
        cluster.block_on(shards.until(after(1))).unwrap().unwrap();
    });
    events.retain(|event| event.contains(" name=") && !event.contains("gained a role"));
    let expected = [
        ("WARN work has stalled: its session will expire name=\"election stalls\"", 1),
        ("WARN a loop continues after an error name=election stalls", 1),
        ("reason=\"the session has ended", 1),
        ("WARN work has failed while it was stopping name=\"election fails\"", 1),
        ("reason=\"the work has failed: ", 1),
        ("WARN dropping work that has not stopped", 3),
        ("reason=\"the loop was stopped\"", 3),
    ];
    assert_counts(&events, &expected);
}

#[test]
fn a_quota_is_reported_before_it_is_reached() {
    let builder = Builder::new(Seed::new(1)).config(|config| config.quota_bytes(4 << 20));
    let events = events_of(builder, |cluster| {
        let leader = cluster.wait_for_leader().unwrap();
        put(cluster, &leader, 33, 100_000);
        cluster.run_for(Duration::from_secs(5)).unwrap();
        let store = cluster.store(&leader).unwrap();
        cluster.block_on(async move { store.delete(..).await.unwrap() }).unwrap();
        cluster.run_for(Duration::from_secs(5)).unwrap();
    });
    let expected = [
        ("INFO opened the member", 3),
        ("INFO the cluster has a Raft leader", 3),
        ("WARN the store is nearly full", 3),
        ("INFO the store has space again", 3),
    ];
    assert_counts(&events, &expected);
}

/// JOB-29
#[test]
fn a_worker_and_the_leader_count_each_failure_that_they_do_not_log() {
    let events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let jobs = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap().queue("q");
        for seconds in [0, 0, 0, 0, 100, 130, 170, 170, 170] {
            jobs.enqueue("").delay(Duration::from_secs(seconds)).wait().unwrap();
        }
        let worker = jobs.work(async |job| {
            job.reject("rejected").await.unwrap();
            Err("the same attempt")
        });
        cluster.spawn(async move { worker.await.unwrap() });
        cluster.run_for(Duration::from_secs(200)).unwrap();
    });
    for [single, summary] in [
        ["a job has failed", "further jobs have failed"],
        ["a job is dead", "further jobs are dead"],
    ] {
        let with =
            |text| Vec::from_iter(events.iter().filter(|event| event.contains(text)).cloned());
        assert_counts(&with(single), &[("hidden=0", 2), ("hidden=1", 1)]);
        assert_counts(&with(summary), &[("hidden=3", 1), ("hidden=2", 1)]);
    }
}

#[test]
fn a_runner_warns_when_it_changes_a_schedule_or_brings_it_back() {
    let mut events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let schedules = store.schedules().with_clock(|| std::time::UNIX_EPOCH);
        let every = |seconds| {
            Schedule::every("s", Duration::from_secs(seconds), store.queue("q").enqueue("secret"))
        };
        let run = |seconds| {
            let stop = cluster.clock().sleep(Duration::from_secs(2));
            cluster.block_on(schedules.run([every(seconds)]).until(stop)).unwrap().unwrap();
        };
        schedules.declare(every(60)).wait().unwrap();
        run(60);
        run(90);
        schedules.delete("s").wait().unwrap();
        run(90);
    });
    events.retain(|event| event.contains("WARN a runner has changed a schedule"));
    assert_counts(&events, &[("schedule=s old=every 60s", 1), ("schedule=s old=none", 1)]);
    for event in events {
        assert!(event.contains("new=every 90s") && !event.contains("secret"), "{event}");
    }
}

/// SCH-17
#[test]
fn each_member_logs_once_that_a_schedule_makes_no_jobs_and_that_it_continues() {
    let mut events = events_of(Builder::new(Seed::new(1)), |cluster| {
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        let clock = cluster.clock();
        let schedules = store.schedules().with_clock(move || std::time::UNIX_EPOCH + clock.now());
        let jobs = store.queue("q");
        let runner =
            schedules.run([Schedule::every("s", Duration::from_secs(1), jobs.enqueue(""))]);
        cluster.spawn(async move { runner.await.unwrap() });
        let hanging = cluster.block_on(jobs.claim()).unwrap().unwrap();
        cluster.run_for(Duration::from_secs(130)).unwrap();
        hanging.ack().wait().unwrap();
        cluster.run_for(Duration::from_secs(5)).unwrap();
    });
    events.retain(|event| event.contains("schedule"));
    let expected = [("WARN a schedule makes no jobs", 3), ("INFO a schedule is not stalled", 3)];
    assert_counts(&events, &expected);
}

/// REC-88: The first grant of each request is older than its TTL when the cluster begins.
#[test]
fn a_session_is_reported_as_lost_only_if_its_caller_has_received_it() {
    let ttl = Duration::from_secs(10);
    let events = events_of(Builder::new(Seed::new(1)).unbootstrapped(), |cluster| {
        cluster.run_for(Duration::from_secs(1)).unwrap();
        for name in cluster.names() {
            let open = cluster.store(&name).unwrap().session(ttl).timeout(Duration::MAX);
            cluster.spawn(async move { open.await.unwrap().lost().await });
        }
        cluster.run_for(Duration::from_secs(15)).unwrap();
        cluster.block_on(cluster.bootstrap("a").unwrap()).unwrap().unwrap();
        let (_, follower) = leader_and_follower(cluster);
        cluster.isolate(&follower).unwrap();
        cluster.run_for(ttl).unwrap();
    });
    let losses = events.iter().filter(|event| event.contains("a session was lost"));
    assert_eq!(losses.count(), 1, "{events:#?}");
}

/// WAT-42
#[test]
fn a_cache_warns_once_each_time_that_its_callbacks_lag_too_far() {
    // Each change keeps two values alive, so five changes reach the limit.
    for (is_client, puts, warnings) in [(false, 4, 0), (false, 8, 2), (true, 8, 2)] {
        let mut events = events_of(Builder::new(Seed::new(1)).members(1), |cluster| {
            let leader = cluster.wait_for_leader().unwrap();
            let store = if is_client {
                cluster.block_on(cluster.connect("app", Access::all())).unwrap().unwrap()
            } else {
                cluster.store(&leader).unwrap()
            };
            let cache = cluster.block_on(store.cache("k0")).unwrap().unwrap();
            let _subscription = cache.on_change(|_, _| {}).unwrap();
            for _ in 0..2 {
                for _ in 0..puts {
                    put(cluster, &leader, 1, 500_000);
                    cluster.run_for(Duration::from_millis(100)).unwrap();
                    cache.get("k0").unwrap();
                }
                cluster.block_on(cache.wait_for(cache.revision().unwrap())).unwrap().unwrap();
            }
        });
        events.retain(|event| event.starts_with("WARN"));
        let warning = "the callbacks of a cache lag: merging their changes range=\"k0\"";
        assert_counts(&events, &[(warning, warnings)]);
    }
}
