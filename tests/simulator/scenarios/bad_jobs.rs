//! Scenarios with healthy workers, on which a share of the attempts fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use quorate::internals::{sample, with_rise_minute};
use quorate::queue::Job;
use quorate::{Config, FormatRange, Op};
use quorate_sim::{Builder, Seed};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// What the workers of a scenario have in common.
#[derive(Clone, Copy, Debug)]
struct Workload {
    /// The duration of each attempt, also of one that fails.
    span: Duration,
    failing_percent: u8,
    max_attempts: u32,
}

/// The start times of the attempts, by the id of the job.
type StartsByJob = Arc<Mutex<BTreeMap<String, Vec<Duration>>>>;

impl Workload {
    /// Starts a worker for each number of slots, on the members in turn.
    fn start(self, scenario: &Scenario, slots: &[usize]) -> StartsByJob {
        let starts = StartsByJob::default();
        let rng = Arc::new(Mutex::new(fastrand::Rng::with_seed(1)));
        for (slots, member) in slots.iter().zip(["a", "b", "c"].into_iter().cycle()) {
            let starts = Arc::clone(&starts);
            let rng = Arc::clone(&rng);
            let clock = scenario.cluster.clock();
            let worker = scenario.store(member).queue("q").work(move |job: Job| {
                starts.lock().entry(job.id().to_owned()).or_default().push(clock.now());
                let fails = rng.lock().u8(..100) < self.failing_percent;
                let work = clock.sleep(self.span);
                async move {
                    work.await;
                    if fails { Err("a bad job") } else { Ok(()) }
                }
            });
            scenario.start(worker.concurrency(*slots).max_attempts(self.max_attempts).ttl(HOUR));
        }
        starts
    }
}

/// Enqueues jobs at a steady rate.
fn produce(scenario: &Scenario, per_second: u32, seconds: u32) {
    let queue = scenario.store("a").queue("q");
    for _ in 0..per_second * seconds {
        let enqueue = queue.enqueue("");
        scenario.cluster.spawn(async move { assert!(enqueue.await.is_ok()) });
        scenario.run(SECOND / per_second);
    }
}

/// JOB-34: The small worker is always busy, and is preferred for each retry of the large one.
#[test]
fn a_last_attempt_does_not_wait_for_a_small_worker() {
    let cases: [(&[usize], u32, u8); 6] = [
        (&[32, 1], 16, 20),
        (&[32, 1], 16, 50),
        (&[32, 2], 16, 20),
        (&[32, 1, 1], 16, 35),
        (&[8, 1], 4, 50),
        (&[64, 4], 32, 20),
    ];
    for (slots, per_second, failing_percent) in sample(6, cases) {
        let scenario = Scenario::new();
        let workload = Workload { span: SECOND, failing_percent, max_attempts: 2 };
        let starts = workload.start(&scenario, slots);
        produce(&scenario, per_second, 40);
        scenario.run(SECOND * 130);

        let starts = starts.lock();
        let retried = starts.values().filter(|times| times.len() == 2);
        // Each wait includes a backoff of up to a second.
        let mut waits = Vec::from_iter(retried.map(|times| times[1] - times[0] - workload.span));
        waits.sort_unstable();
        let [median, longest] = [waits.len() / 2, waits.len() - 1].map(|at| waits[at]);
        assert!(
            median < SECOND * 3 && longest < SECOND * 6,
            "{median:?}, up to {longest:?}: {slots:?} slots, {workload:?}"
        );
        assert_eq!(scenario.wait(scenario.store("a").queue("q").counts()).unwrap().ready, 0);
    }
}

/// JOB-36
#[test]
fn bad_jobs_with_one_attempt_do_not_idle_the_workers() {
    let cases = [(1, 250, 50), (1, 250, 20), (1, 250, 60), (1, 1000, 50), (4, 1000, 50)];
    for (slots, millis, failing_percent) in sample(5, cases) {
        let scenario = Scenario::new();
        let workload = Workload { span: MILLISECOND * millis, failing_percent, max_attempts: 1 };
        let possible = 6 * slots * 60_000 / millis as usize;
        let store = scenario.store("a");
        for _ in 0..=possible / 100 {
            let jobs = (0..100).map(|_| Op::from(store.queue("q").enqueue("")));
            scenario.wait(store.txn().then(Vec::from_iter(jobs))).unwrap();
        }
        let starts = workload.start(&scenario, &[slots; 6]);
        let before = starts.lock().len();
        scenario.run(SECOND * 60);
        let percent = (starts.lock().len() - before) * 100 / possible;
        assert!(percent >= 90, "{percent} % of the possible runs: {slots} slots, {workload:?}");
    }
}

/// JOB-34, BST-26: The checkers compare each entry with the model, and the states of the members.
#[test]
fn the_waiting_last_attempts_run_when_the_format_rises() {
    let held = |config: Config| with_rise_minute(config.max_format(2), MILLISECOND);
    let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(held));
    let cluster = &scenario.cluster;
    let workload = Workload { span: SECOND, failing_percent: 20, max_attempts: 2 };
    let upgrade = |name: &str| {
        let position = cluster.position(name).unwrap();
        cluster.shared.world.lock().stopper().install(position, FormatRange::SUPPORTED, u8::MAX);
        cluster.start(name).unwrap();
    };
    for name in ["a", "b"] {
        upgrade(name);
        scenario.run(SECOND * 3);
    }
    workload.start(&scenario, &[32, 1]);
    let ready = || scenario.wait(scenario.store("a").queue("q").counts()).unwrap().ready;
    produce(&scenario, 16, 12);
    assert!(ready() > 15, "{} retries wait", ready());
    upgrade("c");
    produce(&scenario, 16, 6);
    assert!(ready() < 8, "{} retries wait", ready());
}
