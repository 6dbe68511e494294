//! Scenarios in which the retry of a job prefers another worker.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use quorate::Store;
use quorate::queue::Job;
use quorate_sim::{Builder, Faults, Seed};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// The number of the worker, and the time, of each attempt.
type AttemptLog = Arc<Mutex<Vec<(usize, Duration)>>>;

#[derive(Clone, Copy, Debug)]
enum Work {
    Succeeds,
    Fails,
    /// Only the first attempt of each job fails.
    FailsOnce,
    /// The work lasts until its time limit.
    Hangs,
    /// The work succeeds after this time.
    Takes(Duration),
    /// The work fails until the clock shows this time.
    FailsUntil(Duration),
}

/// The settings that the workers of a scenario share.
#[derive(Clone, Copy, Debug)]
struct Options {
    slots: usize,
    backoff: Duration,
    max_attempts: u32,
}

const OPTIONS: Options = Options { slots: 1, backoff: SECOND, max_attempts: 3 };

/// Where a worker runs. The number is that of a member, and the Raft leader has 0.
#[derive(Clone, Copy, Debug)]
enum Host {
    Member(usize),
    ClientOf(usize),
}

struct Workers {
    scenario: Scenario,
    options: Options,
    log: AttemptLog,
    count: usize,
}

impl Workers {
    fn new(options: Options) -> Self {
        let faults = Faults::none().delay(MILLISECOND..MILLISECOND * 2);
        let scenario = Scenario::of(Builder::new(Seed::new(7)).faults(faults));
        Self { scenario, options, log: AttemptLog::default(), count: 0 }
    }

    fn store(&self, host: Host) -> Store {
        let Scenario { leader, others, .. } = &self.scenario;
        let members = [leader, &others[0], &others[1]];
        match host {
            Host::Member(number) => self.scenario.store(members[number]),
            Host::ClientOf(number) => {
                self.scenario.client(&format!("worker{}", self.count), members[number])
            }
        }
    }

    /// Starts `count` workers in one process.
    fn add(&mut self, host: Host, count: usize, work: Work) {
        let queue = self.store(host).queue("q");
        for number in self.count..self.count + count {
            let log = Arc::clone(&self.log);
            let clock = self.scenario.cluster.clock();
            let worker = queue.work(move |job: Job| {
                log.lock().push((number, clock.now()));
                let now = clock.now();
                let span = if let Work::Takes(span) = work { span } else { MILLISECOND * 5 };
                let sleep = clock.sleep(span);
                async move {
                    match work {
                        Work::Succeeds | Work::Takes(_) => sleep.await,
                        Work::FailsUntil(repair) if now >= repair => sleep.await,
                        Work::FailsOnce if job.attempt() > 1 => sleep.await,
                        Work::Fails | Work::FailsOnce | Work::FailsUntil(_) => {
                            return Err("the mount is missing");
                        }
                        Work::Hangs => pending().await,
                    }
                    Ok(())
                }
            });
            let Options { slots, backoff, max_attempts } = self.options;
            let worker = worker.concurrency(slots).max_attempts(max_attempts).ttl(HOUR);
            let worker = worker.backoff(backoff, backoff);
            let hangs = matches!(work, Work::Hangs);
            self.scenario.start(if hangs { worker.time_limit(SECOND / 10) } else { worker });
        }
        self.count += count;
    }

    /// Enqueues `jobs` through the Raft leader, with `pause` after each one.
    fn enqueue(&self, jobs: usize, pause: Duration) {
        let queue = self.store(Host::Member(0)).queue("q");
        for _ in 0..jobs {
            let enqueue = queue.enqueue("");
            self.scenario.cluster.spawn(async move { assert!(enqueue.await.is_ok()) });
            self.scenario.run(pause);
        }
    }

    /// Waits until all jobs have ended, and returns the number of dead letters.
    fn dead_letters(&self) -> u64 {
        self.scenario.run(SECOND * 3);
        let counts = self.scenario.wait(self.store(Host::Member(0)).queue("q").counts()).unwrap();
        assert_eq!(counts.ready + counts.delayed + counts.claimed, 0, "{counts:?}");
        counts.dead
    }

    /// Returns the times between consecutive attempts.
    fn pauses(&self) -> Vec<Duration> {
        self.log.lock().windows(2).map(|pair| pair[1].1 - pair[0].1).collect()
    }
}

/// JOB-34
#[test]
fn a_broken_worker_kills_no_job_beside_healthy_ones() {
    use Host::{ClientOf, Member};
    let mut deaths = Vec::new();
    for (broken, count, healthy) in [
        (Member(0), 1, [Member(1), Member(2)]),
        (Member(1), 1, [Member(0), Member(2)]),
        (Member(0), 1, [Member(0), Member(0)]),
        (Member(0), 4, [Member(1), ClientOf(2)]),
        (ClientOf(0), 1, [ClientOf(1), ClientOf(2)]),
        (ClientOf(0), 4, [ClientOf(0), Member(1)]),
    ] {
        for (slots, backoff, pause) in [
            (1, SECOND, MILLISECOND * 50),
            (1, SECOND, Duration::ZERO),
            (8, SECOND, MILLISECOND * 10),
            (1, MILLISECOND * 20, Duration::ZERO),
            (8, Duration::ZERO, MILLISECOND * 50),
        ] {
            let options = Options { slots, backoff, ..OPTIONS };
            let mut workers = Workers::new(options);
            workers.add(broken, count, Work::Fails);
            for host in healthy {
                workers.add(host, 1, Work::Succeeds);
            }
            workers.enqueue(30, pause);
            let dead = workers.dead_letters();
            if dead > 0 {
                deaths.push(format!("{dead}: {count} on {broken:?}, {options:?}, {pause:?}"));
            }
        }
    }
    assert!(deaths.is_empty(), "{deaths:#?}");
}

/// JOB-34
#[test]
fn a_job_that_has_passed_its_time_limit_prefers_another_worker() {
    let mut workers = Workers::new(Options { max_attempts: 2, ..OPTIONS });
    workers.add(Host::Member(0), 1, Work::Hangs);
    workers.add(Host::ClientOf(1), 1, Work::Succeeds);
    workers.enqueue(10, SECOND / 4);
    assert_eq!(workers.dead_letters(), 0);
    assert!(workers.log.lock().iter().any(|(worker, _)| *worker == 0));
}

/// JOB-34
#[test]
fn a_job_that_always_fails_visits_the_workers_in_turn_and_on_time() {
    for members in 1..=3 {
        let mut workers = Workers::new(Options { slots: 4, backoff: SECOND / 5, max_attempts: 9 });
        for member in 0..members {
            workers.add(Host::Member(member), 1, Work::Fails);
        }
        workers.enqueue(1, Duration::ZERO);
        assert_eq!(workers.dead_letters(), 1);
        let order = Vec::from_iter(workers.log.lock().iter().map(|(worker, _)| *worker));
        assert!((0..members).all(|worker| order[..members].contains(&worker)), "{order:?}");
        assert_eq!(order[members..], order[..9 - members]);
        let pauses = workers.pauses();
        assert!(pauses.iter().all(|pause| *pause < SECOND / 4), "{pauses:?}");
    }
}

/// JOB-34
#[test]
fn a_preferred_worker_that_is_gone_delays_one_retry() {
    let mut workers = Workers::new(Options { slots: 4, backoff: SECOND / 10, max_attempts: 9 });
    workers.add(Host::Member(0), 1, Work::Fails);
    workers.add(Host::ClientOf(1), 1, Work::Succeeds);
    workers.scenario.cluster.crash_client("worker1").unwrap();
    workers.scenario.run(SECOND * 3);
    workers.enqueue(1, Duration::ZERO);
    assert_eq!(workers.dead_letters(), 1);
    let pauses = workers.pauses();
    assert!(pauses[0] < SECOND * 3 / 2, "{pauses:?}");
    assert!(pauses[1..].iter().all(|pause| *pause < SECOND / 5), "{pauses:?}");
}

/// JOB-34: The retries alternate between the workers, so a preference would cut each batch short.
#[test]
fn a_backlog_of_retries_is_claimed_in_batches() {
    const JOBS: usize = 900;
    let mut workers = Workers::new(Options { slots: 32, ..OPTIONS });
    for member in 0..3 {
        workers.add(Host::Member(member), 1, Work::FailsOnce);
    }
    workers.enqueue(JOBS, Duration::ZERO);
    let Workers { scenario, log, .. } = &workers;
    assert!(scenario.cluster.run_until(SECOND, |_| log.lock().len() == JOBS).unwrap());
    let queue = workers.store(Host::Member(0)).queue("q");
    scenario.wait(queue.pause()).unwrap();
    scenario.run(SECOND * 2);
    scenario.wait(queue.resume()).unwrap();
    let is_drained = scenario.cluster.run_until(SECOND / 3, |_| log.lock().len() == JOBS * 2);
    assert!(is_drained.unwrap(), "{} attempts", log.lock().len());
}

/// JOB-34: The job gets the id of a newer one, during its attempt or during its backoff.
#[test]
fn a_coalescing_job_that_is_replaced_still_prefers_another_worker() {
    for delay in [SECOND / 20, SECOND / 4] {
        let mut workers = Workers::new(Options { max_attempts: 2, ..OPTIONS });
        workers.add(Host::Member(0), 1, Work::Hangs);
        let queue = workers.store(Host::Member(0)).queue("q");
        for pause in [delay, Duration::ZERO] {
            workers.scenario.wait(queue.enqueue("").ordering_key("k").coalesce()).unwrap();
            workers.scenario.run(pause);
        }
        workers.add(Host::ClientOf(1), 1, Work::Succeeds);
        assert_eq!(workers.dead_letters(), 0, "{delay:?}");
    }
}

/// JOB-36: Fresh jobs are ready before the retries, at a distance that only a large claim reaches.
#[test]
fn a_failing_worker_beside_a_busy_one_neither_spins_nor_keeps_jobs_waiting() {
    let mut workers = Workers::new(Options { max_attempts: 20, ..OPTIONS });
    workers.add(Host::Member(1), 1, Work::Takes(HOUR));
    workers.enqueue(1, SECOND);
    workers.options.slots = 8;
    let repair = workers.scenario.cluster.clock().now() + SECOND * 4;
    workers.add(Host::Member(0), 1, Work::FailsUntil(repair));
    workers.enqueue(3, MILLISECOND * 10);
    let queue = workers.store(Host::Member(0)).queue("q");
    workers.scenario.wait(queue.pause()).unwrap();
    workers.scenario.run(SECOND * 2);
    for _ in 0..5 {
        workers.scenario.wait(queue.enqueue("").priority(-1)).unwrap();
    }
    let before = workers.scenario.applied_entries();
    workers.scenario.wait(queue.resume()).unwrap();
    workers.scenario.run(SECOND * 5);
    let entries = workers.scenario.applied_entries() - before;
    assert!(entries < 50, "{entries} log entries");
    let counts = workers.scenario.wait(queue.counts()).unwrap();
    assert_eq!((counts.ready, counts.delayed, counts.claimed), (0, 0, 1));
}

/// JOB-36: The slow worker alone would need 100 s.
#[test]
fn a_repaired_worker_returns_to_a_backlog_of_its_retries() {
    let mut workers = Workers::new(OPTIONS);
    workers.add(Host::Member(1), 1, Work::Takes(SECOND / 2));
    workers.options.slots = 32;
    let repair = workers.scenario.cluster.clock().now() + SECOND / 2;
    workers.add(Host::Member(0), 1, Work::FailsUntil(repair));
    workers.enqueue(200, Duration::ZERO);
    workers.scenario.run(SECOND * 2);
    assert_eq!(workers.dead_letters(), 0);
}

/// JOB-36
#[test]
fn the_trials_of_a_broken_worker_kill_no_job() {
    for (jobs, slots, span) in [(40, 1, SECOND / 4), (30, 1, SECOND * 3 / 2), (30, 4, SECOND * 5)] {
        for max_attempts in [2, 3] {
            let mut workers = Workers::new(Options { slots, max_attempts, ..OPTIONS });
            workers.add(Host::Member(0), 1, Work::Fails);
            workers.add(Host::Member(1), 1, Work::Takes(span));
            workers.add(Host::ClientOf(2), 1, Work::Takes(span));
            workers.enqueue(jobs, Duration::ZERO);
            workers.scenario.run(SECOND * 25);
            assert_eq!(workers.dead_letters(), 0, "{span:?}, {max_attempts} attempts");
        }
    }
}

/// JOB-36
#[test]
fn a_last_attempt_waits_a_minute_for_a_worker_that_stays_busy() {
    let mut workers = Workers::new(Options { max_attempts: 4, ..OPTIONS });
    workers.add(Host::Member(1), 1, Work::Takes(HOUR));
    workers.enqueue(1, SECOND);
    workers.add(Host::Member(0), 1, Work::Fails);
    workers.enqueue(1, SECOND * 70);
    let pauses = workers.pauses();
    assert_eq!(pauses.len(), 4);
    assert!((SECOND * 60..SECOND * 64).contains(&pauses[3]), "{pauses:?}");
}
