//! Scenarios with the rule that chooses the worker of a job, and with what the rule costs.

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use quorate::internals::sample;
use quorate::queue::Job;
use quorate::{Config, FormatRange, Op, Store};
use quorate_sim::{Builder, Faults, Seed};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// The round trip and the sync of a slow cluster.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const SYNC: Duration = Duration::from_millis(30);

/// The time of a commit in a slow cluster, with the latencies that the simulator adds.
const ONE_COMMIT: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(65);

/// The value and the start time of each attempt of a worker.
type Starts = Arc<Mutex<Vec<(String, Duration)>>>;

impl Scenario {
    fn slow_down(&self, round_trip: Duration, sync: Duration) {
        let delay = round_trip / 2;
        self.cluster.inject_faults(Faults::none().delay(delay..delay + Duration::from_nanos(1)));
        for member in self.cluster.names() {
            self.cluster.with_machine(&member, |node| node.disk_delay = sync).unwrap();
        }
    }

    /// Starts a worker. The value of a job is "bad", or the duration of its work in milliseconds.
    fn start_worker(&self, store: &Store, slots: usize, max_attempts: u32) -> Starts {
        let starts = Starts::default();
        let recorded = Arc::clone(&starts);
        let clock = self.cluster.clock();
        let worker = store.queue("q").work(move |job: Job| {
            let value = job.value_str().unwrap().to_owned();
            let work = value.parse().map(|millis| clock.sleep(Duration::from_millis(millis)));
            recorded.lock().push((value, clock.now()));
            async move {
                work?.await;
                Ok::<_, std::num::ParseIntError>(())
            }
        });
        self.start(worker.concurrency(slots).max_attempts(max_attempts).ttl(HOUR));
        starts
    }

    /// Enqueues a job in the background, and then runs for `pause`.
    fn submit(&self, member: &str, value: &'static str, pause: Duration) {
        let enqueue = self.store(member).queue("q").enqueue(value);
        self.cluster.spawn(async move { assert!(enqueue.await.is_ok()) });
        self.run(pause);
    }

    fn submit_backlog(&self, jobs: usize, ordering_key: Option<&'static str>) {
        let store = self.store(&self.leader);
        let enqueue = |_| {
            let request = store.queue("q").enqueue("0");
            Op::from(match ordering_key {
                Some(key) => request.ordering_key(key),
                None => request,
            })
        };
        for _ in 0..jobs / 100 {
            self.wait(store.txn().then(Vec::from_iter((0..100).map(enqueue)))).unwrap();
        }
    }
}

fn counts(workers: &[Starts]) -> Vec<usize> {
    workers.iter().map(|starts| starts.lock().len()).collect()
}

/// JOB-26: With one attempt, the workers are only woken, and claim the jobs themselves.
#[test]
fn equal_workers_get_equal_shares_of_the_jobs_of_one_member() {
    for (pause, max_attempts) in [(MILLISECOND * 50, 3), (Duration::ZERO, 3), (MILLISECOND * 50, 1)]
    {
        for producer in ["a", "b", "c"] {
            let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
            let start = |member| scenario.start_worker(&scenario.store(member), 16, max_attempts);
            let workers = ["a", "b", "c"].map(start);
            for _ in 0..12 {
                scenario.submit(producer, "1000", pause);
            }
            scenario.run(SECOND / 4);
            assert_eq!(counts(&workers), [4; 3], "{pause:?}, {max_attempts}, through {producer}");
        }
    }
}

/// JOB-26
#[test]
fn a_worker_gets_jobs_in_proportion_to_its_slots() {
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
    let stores = [scenario.store("a"), scenario.client("worker", "b")];
    let workers = [0, 1].map(|at| scenario.start_worker(&stores[at], [4, 12][at], 3));
    for _ in 0..8 {
        scenario.submit("a", "1000", MILLISECOND * 20);
    }
    assert_eq!(counts(&workers), [2, 6]);
}

/// JOB-34
#[test]
fn a_good_job_never_waits_for_a_bad_one_while_a_slot_is_free() {
    for bad_jobs in [3, 200] {
        let scenario = Scenario::new();
        scenario.start_worker(&scenario.store("a"), 1, 3);
        scenario.submit("a", "3600000", SECOND);
        let starts = scenario.start_worker(&scenario.store("b"), 8, 3);
        for _ in 0..bad_jobs {
            scenario.submit("a", "bad", Duration::ZERO);
        }
        scenario.run(SECOND * 8);
        for _ in 0..10 {
            starts.lock().clear();
            let enqueued_at = scenario.cluster.clock().now();
            scenario.submit("a", "0", Duration::ZERO);
            let has_started = |_: &_| starts.lock().iter().any(|(value, _)| value == "0");
            scenario.cluster.run_until(SECOND * 200, has_started).unwrap();
            let waited = scenario.cluster.clock().now() - enqueued_at;
            assert!(waited < MILLISECOND * 20, "{waited:?} after {bad_jobs} bad jobs");
            scenario.run(SECOND);
        }
    }
}

/// JOB-24
#[test]
fn the_jobs_of_one_ordering_key_take_one_commit_each() {
    for (slots, max_attempts) in [(1, 3), (16, 3), (16, 1)] {
        let scenario = Scenario::new();
        scenario.submit_backlog(200, Some("k"));
        scenario.slow_down(ROUND_TRIP, SYNC);
        let starts =
            scenario.start_worker(&scenario.store(&scenario.others[0]), slots, max_attempts);
        assert!(scenario.cluster.run_until(SECOND * 60, |_| starts.lock().len() == 200).unwrap());
        let starts = starts.lock();
        let each = (starts[199].1 - starts[0].1) / 199;
        assert!(ONE_COMMIT.contains(&each), "{each:?}");
    }
}

/// JOB-25
#[test]
fn an_idle_worker_on_another_member_starts_with_the_commit_of_the_enqueue() {
    for is_through_leader in [false, true] {
        let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
        let [member, follower] = &scenario.others;
        let starts = scenario.start_worker(&scenario.store(member), 4, 3);
        scenario.slow_down(ROUND_TRIP, SYNC);
        for round in 0..3 {
            let enqueued_at = scenario.cluster.clock().now();
            let producer = if is_through_leader { &scenario.leader } else { follower };
            scenario.submit(producer, "5000", SECOND);
            let waited = starts.lock()[round].1 - enqueued_at;
            assert!(waited < ONE_COMMIT.end, "{waited:?}");
        }
    }
}

/// JOB-9
#[test]
fn idle_workers_cause_no_writes() {
    let scenario = Scenario::new();
    for store in [scenario.store("a"), scenario.client("worker", "b")] {
        scenario.start_worker(&store, 4, 3);
    }
    scenario.submit("a", "0", SECOND);
    let revision = || scenario.store("a").header().unwrap().revision;
    let before = (revision(), scenario.applied_entries());
    scenario.run(SECOND * 30);
    assert_eq!(revision(), before.0);
    // The lease clock ticks every 10 s.
    assert!(scenario.applied_entries() - before.1 <= 4);
}

/// JOB-33
#[test]
fn a_caller_of_claim_gets_jobs_beside_an_idle_worker() {
    for client in [None, Some("caller")] {
        let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
        let starts = scenario.start_worker(&scenario.store("a"), 16, 3);
        let store = client.map_or_else(|| scenario.store("b"), |name| scenario.client(name, "b"));
        scenario.start(async move {
            while let Ok(job) = store.queue("q").claim().await {
                job.ack().await.unwrap();
            }
        });
        for _ in 0..20 {
            scenario.submit("a", "0", SECOND / 4);
        }
        assert_eq!(starts.lock().len(), 10, "{client:?}");
        assert!(scenario.wait(scenario.store("a").queue("q").counts()).unwrap().is_empty());
    }
}

/// JOB-25
#[test]
fn workers_run_in_format_1_and_share_the_jobs_after_the_rise() {
    let builder = Builder::new(Seed::new(1)).config(super::job_clock::in_format_1);
    let scenario = Scenario::replayed(builder);
    let workers = ["one", "two", "three"]
        .map(|name| scenario.start_worker(&scenario.client(name, "a"), 16, 3));
    scenario.submit("a", "0", SECOND);
    assert_eq!(counts(&workers).iter().sum::<usize>(), 1);

    let cluster = &scenario.cluster;
    for name in &cluster.names() {
        let position = cluster.position(name).unwrap();
        cluster.shared.world.lock().stopper().install(position, FormatRange::SUPPORTED, u8::MAX);
        cluster.start(name).unwrap();
        scenario.run(SECOND * 5);
    }
    // A wait from before the rise can reserve the first job.
    scenario.submit("a", "0", SECOND);
    for starts in &workers {
        starts.lock().clear();
    }
    for _ in 0..12 {
        scenario.submit("a", "1000", Duration::ZERO);
    }
    scenario.run(SECOND / 2);
    assert_eq!(counts(&workers), [4; 3]);
}

/// Runs `jobs` through `workers` on the members, the first on a follower. Without `callers`, the
/// jobs are a backlog. Returns the jobs in a second, and the log entries for each job.
#[expect(clippy::cast_precision_loss, reason = "the counts are small")]
fn measure(callers: usize, workers: usize, slots: usize, jobs: usize) -> (f64, f64) {
    let scenario = Scenario::new();
    let members = [&scenario.others[0], &scenario.others[1], &scenario.leader];
    let queue = scenario.store(members[0]).queue("q");
    scenario.wait(queue.pause()).unwrap();
    let start = |member: &&String| scenario.start_worker(&scenario.store(member), slots, 3);
    let workers = Vec::from_iter(members[..workers].iter().map(start));
    scenario.submit_backlog(if callers == 0 { jobs } else { 0 }, None);
    scenario.slow_down(MILLISECOND * 2, MILLISECOND * 2);
    scenario.wait(queue.resume()).unwrap();

    let began_at = scenario.cluster.clock().now();
    let before = scenario.applied_entries();
    let sent = Arc::new(AtomicUsize::new(0));
    for _ in 0..callers {
        let queue = queue.clone();
        let sent = Arc::clone(&sent);
        scenario.cluster.spawn(async move {
            while sent.fetch_add(1, Ordering::Relaxed) < jobs {
                queue.enqueue("0").await.unwrap();
            }
        });
    }
    let is_done = |_: &_| counts(&workers).iter().sum::<usize>() == jobs;
    assert!(scenario.cluster.run_until(SECOND * 60, is_done).unwrap());
    let elapsed = scenario.cluster.clock().now() - began_at;
    scenario.run(SECOND / 10);
    let entries = scenario.applied_entries() - before;
    (jobs as f64 / elapsed.as_secs_f64(), entries as f64 / jobs as f64)
}

/// JOB-24: A commit takes about 4 ms, and a slot should run one job in that time.
#[test]
fn the_rates_of_jobs_are_limited_only_by_the_commits() {
    for (callers, workers, slots, least_rate, most_entries) in sample(
        6,
        [
            (0, 1, 1, 230.0, 2.05),
            (0, 1, 256, 58_000.0, 0.02),
            (0, 3, 1, 600.0, 2.05),
            (0, 3, 16, 9_500.0, 0.15),
            (0, 3, 256, 140_000.0, 0.02),
            (1, 1, 1, 230.0, 3.05),
            (1, 1, 256, 230.0, 3.05),
            (1, 3, 16, 180.0, 4.0),
            (64, 1, 1, 230.0, 3.05),
            (64, 1, 256, 14_500.0, 1.05),
            (64, 3, 16, 9_500.0, 1.15),
            (64, 3, 256, 10_000.0, 1.15),
        ],
    ) {
        let jobs = if callers == 1 || slots == 1 { 300 } else { 4_000 };
        let (rate, entries) = measure(callers, workers, slots, jobs);
        assert!(
            rate >= least_rate && entries <= most_entries,
            "{callers} callers, {workers} x {slots} slots: {rate:.0} jobs/s, {entries:.2} entries"
        );
    }
}

/// Each format with workers, and the number of failures after which it slows a worker.
const SLOWED_AFTER: [(u8, usize); 2] = [(2, 3), (3, 10)];

fn in_format(format: u8) -> Scenario {
    Scenario::replayed(Builder::new(Seed::new(7)).config(move |config| config.max_format(format)))
}

/// JOB-36: In 20 s, a broken worker is slowed, and has trials after 1, 2, 4 and 8 s.
#[test]
fn a_broken_worker_gets_few_jobs() {
    let cases = [("20", 2), ("8000", 2), ("8000", 1)];
    for ((format, streak), (millis, max_attempts)) in
        SLOWED_AFTER.into_iter().flat_map(|limit| cases.map(|case| (limit, case)))
    {
        let scenario = in_format(format);
        let failures = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&failures);
        let broken = scenario.store("a").queue("q").work(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            ready(Err::<(), _>("the mount is missing"))
        });
        scenario.start(broken.concurrency(16).max_attempts(max_attempts).ttl(HOUR));
        let start = |member| scenario.start_worker(&scenario.store(member), 16, max_attempts);
        let healthy = ["b", "c"].map(start);
        for _ in 0..40 {
            scenario.submit("a", millis, SECOND / 2);
        }
        scenario.run(SECOND * 2);
        let failures = failures.load(Ordering::Relaxed);
        assert!(
            (streak + 1..=streak + 4).contains(&failures),
            "{failures} of {millis} ms, {max_attempts} attempts, format {format}"
        );
        let killed = if max_attempts == 1 { failures } else { 0 };
        assert_eq!(counts(&healthy).iter().sum::<usize>(), 40 - killed);
    }
}

/// JOB-36
#[test]
fn a_broken_worker_does_not_kill_a_backlog() {
    for (format, streak) in SLOWED_AFTER {
        let scenario = in_format(format);
        let healthy = scenario.start_worker(&scenario.store("b"), 2, 1);
        let broken = scenario.store("a").queue("q").work(|_| ready(Err::<(), _>("no mount")));
        scenario.start(broken.max_attempts(1).ttl(HOUR));
        for _ in 0..40 {
            scenario.submit("a", "1000", MILLISECOND * 10);
        }
        scenario.run(SECOND * 20);
        let killed = 40 - healthy.lock().len();
        assert!(killed <= streak + 4, "{killed} jobs in format {format}");
    }
}

/// JOB-36
#[test]
fn a_slowed_worker_gets_its_share_again_after_a_trial() {
    for (format, streak) in SLOWED_AFTER {
        let scenario = in_format(format);
        let failing = scenario.start_worker(&scenario.store("a"), 16, 1);
        for _ in 0..streak {
            scenario.submit("a", "bad", MILLISECOND * 10);
        }
        let workers = [failing, scenario.start_worker(&scenario.store("b"), 16, 1)];
        scenario.submit("a", "3600000", SECOND);
        assert_eq!(counts(&workers), [streak, 1]);
        scenario.submit("a", "0", SECOND / 10);
        for _ in 0..5 {
            scenario.submit("a", "3600000", MILLISECOND * 50);
        }
        assert_eq!(counts(&workers), [streak + 1 + 3, 3]);
    }
}

/// JOB-33
#[test]
fn a_reservation_holds_up_a_burst_only_until_its_claim() {
    for max_attempts in [3, 1] {
        let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
        let starts = scenario.start_worker(&scenario.store("a"), 16, max_attempts);
        let store = scenario.store("b");
        let queue = store.queue("q");
        let claimed = scenario.start(queue.claim());
        // A new worker makes the member reserve the next job.
        let other = scenario.start_worker(&scenario.store("c"), 16, max_attempts);
        let burst = Vec::from_iter((0..12).map(|_| Op::from(queue.enqueue("1000"))));
        scenario.wait(store.txn().then(burst)).unwrap();
        scenario.run(MILLISECOND * 20);
        assert!(claimed.lock().is_some());
        assert_eq!(counts(&[starts, other]).iter().sum::<usize>(), 11, "{max_attempts}");
    }
}

/// JOB-34
#[test]
fn a_job_reaches_the_one_worker_that_can_decode_it() {
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
    for name in ["one", "two", "three"] {
        let queue = scenario.client(name, "a").queue("q");
        let worker = queue.work(|_| ready(Err::<(), _>("unknown field")));
        scenario.start(worker.concurrency(16).max_attempts(4).ttl(HOUR));
    }
    let starts = scenario.start_worker(&scenario.store("b"), 1, 4);
    for _ in 0..10 {
        scenario.submit("a", "3000", Duration::ZERO);
    }
    scenario.run(SECOND * 40);
    assert_eq!(starts.lock().len(), 10);
}

/// JOB-8: The work continues after its ack.
#[test]
fn a_slot_gets_no_job_while_its_work_outlives_its_claim() {
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)));
    let clock = scenario.cluster.clock();
    let queue = scenario.store("a").queue("q");
    let worker = queue.work(move |job: Job| {
        let work = clock.sleep(SECOND);
        async move {
            job.ack().await?;
            work.await;
            Ok::<_, quorate::Error>(())
        }
    });
    scenario.start(worker.ttl(HOUR));
    for _ in 0..2 {
        scenario.submit("b", "0", SECOND / 10);
    }
    let before = scenario.applied_entries();
    scenario.run(SECOND / 2);
    assert_eq!(scenario.applied_entries(), before);
    assert_eq!(scenario.wait(queue.counts()).unwrap().ready, 1);
    scenario.run(SECOND / 2);
    assert!(scenario.wait(queue.counts()).unwrap().is_empty());
}

/// JOB-32
#[test]
fn a_job_whose_value_is_on_disk_reaches_a_worker_without_an_attempt() {
    let config = |config: Config| config.value_memory_bytes(0).snapshot_count(10);
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
    let stores = [scenario.store("a"), scenario.client("worker", "b")];
    let workers = stores.map(|store| scenario.start_worker(&store, 2, 3));
    let queue = scenario.store("c").queue("q");
    scenario.wait(queue.pause()).unwrap();
    for _ in 0..30 {
        scenario.wait(queue.enqueue("0".repeat(1000))).unwrap();
    }
    scenario.run(SECOND * 2);
    scenario.wait(queue.resume()).unwrap();
    scenario.run(SECOND / 3);
    assert_eq!(counts(&workers).iter().sum::<usize>(), 30);
    assert!(scenario.wait(queue.counts()).unwrap().is_empty());
}

/// JOB-32
#[test]
fn handed_jobs_whose_values_are_on_disk_are_fetched_in_batches() {
    let config = |config: Config| config.value_memory_bytes(0).snapshot_count(10);
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(config));
    let store = scenario.store("a");
    let starts = scenario.start_worker(&store, 500, 3);
    let job = |_| Op::from(store.queue("q").enqueue(format!("{:0100}", 60_000)).delay(SECOND * 3));
    for _ in 0..25 {
        scenario.wait(store.txn().then(Vec::from_iter((0..20).map(job)))).unwrap();
    }
    for _ in 0..20 {
        scenario.wait(store.put("k", "")).unwrap();
    }
    let before = scenario.applied_entries();
    scenario.run(SECOND * 4);
    let entries = scenario.applied_entries() - before;
    assert!(starts.lock().len() == 500 && entries < 100, "{entries} entries");
}
