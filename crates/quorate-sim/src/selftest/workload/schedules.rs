//! Random tasks that use schedules: runners, whose wall clocks differ and jump, and an operator.
//!
//! Each runner uses a random member or client for a while, and is then dropped at any step. The
//! operator pauses, resumes, triggers, resets and changes the schedules, and cancels and retries
//! their jobs. A worker finishes, fails and rejects the jobs.

use std::time::{Duration, UNIX_EPOCH};

use super::endpoints::Endpoints;
use super::waker::with_timeout;
use crate::check::schedules::{QUEUE, SCOPE, SimSchedule, millis};
use crate::failure::Failure;
use crate::rng::SimRng;
use crate::selftest::holder_checks::HolderChecks;
use quorate::internals::runner_clock;
use quorate::queue::JobState;
use quorate::schedule::{MissedRuns, Schedule};
use quorate::{ErrorKind, Result, Store};

/// The wall-clock time at the start of a run, as a duration since the Unix epoch.
const START: Duration = Duration::from_secs(1_800_000_000);

/// The greatest error of a wall clock.
const MAX_SKEW: Duration = Duration::from_secs(300);

/// The timeout of the calls of the operator.
const TIMEOUT: Duration = Duration::from_secs(2);

/// An upper bound on a runner's own delays: holding back, sleeping, and pausing after a failure.
const MAX_RUNNER_DELAY: Duration = Duration::from_secs(7);

/// What the tasks that use schedules share.
#[derive(Clone)]
pub(crate) struct ScheduleWorkload {
    endpoints: Endpoints,
    checks: HolderChecks,
}

impl ScheduleWorkload {
    pub(crate) fn new(endpoints: &Endpoints, checks: &HolderChecks) -> Self {
        Self { endpoints: endpoints.clone(), checks: checks.clone() }
    }

    /// Starts the runners, the worker and the operator, which end at the time `until`. In half of
    /// the runs, starts nothing.
    pub(crate) fn start(&self, until: Duration) {
        let cluster = &self.endpoints.cluster;
        let mut rng = SimRng::for_component(cluster.seed(), "schedules");
        if rng.chance(500_000) {
            return;
        }
        let schedules = (0..=rng.below(3)).map(|number| draw_schedule(&mut rng, number)).collect();
        self.checks.record(|records| records.schedules.schedules = schedules);
        // Use a small clock skew in most runs, because a runner whose clock is far ahead handles
        // all due times before the other runners see them.
        let skew = *rng.pick(&[MAX_SKEW / 10_000, MAX_SKEW / 200, MAX_SKEW]).expect("not empty");
        for _ in 0..2 + rng.below(3) {
            cluster.spawn(self.clone().run(rng.fork(), skew, until));
        }
        cluster.spawn(self.clone().work(rng.fork(), until));
        cluster.spawn(self.clone().operate(rng, skew, until));
    }

    async fn run(self, mut rng: SimRng, skew: Duration, until: Duration) {
        let clock = self.endpoints.cluster.clock();
        while clock.now() < until {
            let life = rng.duration(until / 20, until / 2).min(until - clock.now());
            if let Some(endpoint) = self.endpoints.draw(&mut rng) {
                let jump_at = clock.now() + rng.duration(Duration::ZERO, life);
                let starts = [(); 2].map(|()| draw_start(&mut rng, skew));
                let clock = clock.clone();
                let store = endpoint.store.scoped(SCOPE);
                let time = move || starts[usize::from(clock.now() >= jump_at)] + clock.now();
                self.run_once(&store, time, life).await;
            }
            clock.sleep(rng.duration(Duration::from_millis(1), until / 10)).await;
        }
    }

    /// Runs the schedules for the time `life`, or until the process of `store` ends.
    async fn run_once(
        &self,
        store: &Store,
        time: impl Fn() -> Duration + Clone + Send + Sync + 'static,
        life: Duration,
    ) {
        let cluster = &self.endpoints.cluster;
        let checks = self.checks.clone();
        // The checker needs the times on which the runner acts, which differ after a jump.
        let wall_time = time.clone();
        let trusted_time = runner_clock(store, move || millis(wall_time()));
        let schedules = store.schedules().with_clock(move || {
            let newest = checks.newest();
            let trusted = trusted_time();
            checks.record(|records| records.schedules.record_reading(newest, trusted));
            UNIX_EPOCH + time()
        });
        let runner =
            schedules.run(self.schedules().iter().map(|schedule| define(schedule, store, None)));
        match with_timeout(&cluster.clock(), life, runner).await {
            Some(Err(error)) if matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted) => {}
            Some(result) => cluster.fail(format!("SCH-10: a runner has ended: {result:?}")),
            None => {}
        }
    }

    /// Runs a worker from time to time. Its jobs often last longer than their interval.
    async fn work(self, mut rng: SimRng, until: Duration) {
        let clock = self.endpoints.cluster.clock();
        while clock.now() < until {
            let life = rng.duration(until / 20, until / 3).min(until - clock.now());
            if let Some(endpoint) = self.endpoints.draw(&mut rng) {
                let span = rng.duration(Duration::ZERO, Duration::from_secs(1));
                let job_clock = clock.clone();
                let worker = endpoint.store.scoped(SCOPE).queue(QUEUE).work(async move |job| {
                    job_clock.sleep(span).await;
                    match job.token().get() % 3 {
                        0 => job.fail("failed").await,
                        1 => job.reject("rejected").await,
                        _ => Ok(()),
                    }
                });
                let worker = worker.concurrency(3).backoff(span, span).ttl(Duration::ZERO);
                // The worker ends early if its process does, and the next one replaces it.
                let _ = with_timeout(&clock, life, worker).await;
            }
            clock.sleep(rng.duration(Duration::from_millis(1), until / 5)).await;
        }
    }

    async fn operate(self, mut rng: SimRng, skew: Duration, until: Duration) {
        let clock = self.endpoints.cluster.clock();
        let all = self.schedules();
        while clock.now() < until {
            clock.sleep(rng.duration(Duration::from_millis(1), until / 30)).await;
            let Some(endpoint) = self.endpoints.draw(&mut rng) else { continue };
            let store = endpoint.store.scoped(SCOPE);
            let time = draw_start(&mut rng, skew) + clock.now();
            let schedule = rng.pick(&all).expect("the run has a schedule");
            let call = self.call(draw_call(&mut rng), &store, schedule, time);
            // Ignore the result. Any call can fail, and the checker verifies its effect in the log.
            let _ = with_timeout(&clock, TIMEOUT, call).await;
        }
    }

    async fn call(
        &self,
        call: ScheduleCall,
        store: &Store,
        schedule: &SimSchedule,
        time: Duration,
    ) -> Result<()> {
        let name = &schedule.name;
        let recorded = (schedule.name.clone(), millis(time));
        let schedules = store.schedules().with_clock(move || UNIX_EPOCH + time);
        match call {
            ScheduleCall::Pause => schedules.pause(name).await,
            ScheduleCall::Resume => {
                self.checks.record(|records| records.schedules.resumptions.insert(recorded));
                schedules.resume(name).await
            }
            ScheduleCall::Reset => {
                self.checks.record(|records| records.schedules.resets.insert(recorded));
                schedules.reset(name).await
            }
            ScheduleCall::Trigger => schedules.trigger(name).await.map(drop),
            ScheduleCall::Declare { max_len } => {
                schedules.declare(define(schedule, store, max_len)).await.map(drop)
            }
            ScheduleCall::RetryJobs => {
                let jobs = store.queue(QUEUE);
                for job in jobs.list(JobState::Dead).await? {
                    jobs.retry(job.id).await?;
                }
                Ok(())
            }
            ScheduleCall::CancelJob => {
                match schedules.get(name).await?.and_then(|info| info.last_job) {
                    Some(id) => store.queue(QUEUE).cancel(id).await.map(drop),
                    None => Ok(()),
                }
            }
        }
    }

    /// Checks that every schedule runs again after the faults, wherever they have left its cursor.
    pub(crate) fn check_progress(&self) -> Result<(), Failure> {
        let cluster = &self.endpoints.cluster;
        let all = self.schedules();
        let mut rng = SimRng::for_component(cluster.seed(), "schedules after the faults");
        if all.is_empty() {
            return Ok(());
        }
        let endpoint = (0..100).find_map(|_| self.endpoints.draw(&mut rng));
        let Some(endpoint) = endpoint else { return Ok(()) };

        let workload = self.clone();
        let store = endpoint.store.scoped(SCOPE);
        let result = cluster.block_on(async move {
            for schedule in &all {
                let declare = ScheduleCall::Declare { max_len: None };
                for call in [declare, ScheduleCall::Resume, ScheduleCall::Reset] {
                    workload.call(call, &store, schedule, START).await?;
                }
            }
            store.queue(QUEUE).clear().await?;

            let cursors = || workload.cursors();
            let before = cursors();
            let time = START + MAX_SKEW;
            workload.run_once(&store, move || time, MAX_RUNNER_DELAY).await;
            let after = cursors();
            Result::<_>::Ok(before.iter().zip(&after).any(|(old, new)| new <= old).then_some(after))
        })?;
        if !matches!(result, Ok(None)) {
            cluster.fail(format!("SCH-10: a schedule does not run after the faults: {result:?}"));
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    fn cursors(&self) -> Vec<Option<u64>> {
        self.checks.check(|records, model| {
            let all = records.schedules.schedules.iter();
            Ok(all.map(|schedule| schedule.current(model).map(|version| version.cursor)).collect())
        })
    }

    fn schedules(&self) -> Vec<SimSchedule> {
        self.checks.record(|records| records.schedules.schedules.clone())
    }
}

/// A call of the operator.
#[derive(Clone, Copy)]
enum ScheduleCall {
    Pause,
    Resume,
    Reset,
    Trigger,
    Declare { max_len: Option<u64> },
    RetryJobs,
    CancelJob,
}

fn draw_call(rng: &mut SimRng) -> ScheduleCall {
    match rng.below(12) {
        0 => ScheduleCall::Pause,
        1..=3 => ScheduleCall::Resume,
        4 => ScheduleCall::Reset,
        5 => ScheduleCall::Trigger,
        6 => ScheduleCall::Declare { max_len: Some(rng.below(20)) },
        7..=9 => ScheduleCall::RetryJobs,
        _ => ScheduleCall::CancelJob,
    }
}

fn draw_schedule(rng: &mut SimRng, number: u64) -> SimSchedule {
    let policies = [MissedRuns::Latest, MissedRuns::UpTo(1), MissedRuns::UpTo(4), MissedRuns::Skip];
    SimSchedule {
        name: format!("n{number}"),
        interval: if rng.chance(200_000) { 100_000 } else { 100 + rng.below(900) },
        missed_runs: *rng.pick(&policies).expect("not empty"),
        allows_overlap: rng.chance(500_000),
    }
}

/// Draws the time that a wall clock would have shown at the beginning of the run.
fn draw_start(rng: &mut SimRng, skew: Duration) -> Duration {
    rng.duration(START - skew, START + skew)
}

fn define(schedule: &SimSchedule, store: &Store, max_len: Option<u64>) -> Schedule {
    let job = store.queue(QUEUE).enqueue("scheduled").max_len(max_len.unwrap_or(u64::MAX));
    let defined = Schedule::every(&schedule.name, Duration::from_millis(schedule.interval), job);
    let defined = defined.missed_runs(schedule.missed_runs);
    if schedule.allows_overlap { defined.allow_overlap() } else { defined }
}
