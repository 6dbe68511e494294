//! The loops that write: leaders, holders of a lock, workers, runners and members of a group.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::try_join;

use super::NAME;
use super::duty::BrokenWork;
use super::instance::HostedLoop;
use super::traffic::{FAILING_JOB, FILLING_JOB, LONG_JOB};
use super::witness::WorkGuard;
use crate::check::shards::SHARDS_NAME;
use quorate::Result;
use quorate::lock::LockGuard;
use quorate::queue::Job;
use quorate::role::{OnFailure, RoleHandle};
use quorate::schedule::Schedule;
use quorate::shards::Shard;

/// The longest pause between two writes of a leader or of the holder of the lock.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(600);

/// The timeout for progress in runs with broken work. Healthy work meets it without faults.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest duration of an ordinary job.
const MAX_JOB_DURATION: Duration = Duration::from_millis(200);

/// The time limit of a job. Half of the long jobs exceed it.
const JOB_TIME_LIMIT: Duration = Duration::from_secs(2);

/// The length of the reason with which a job fails that fills the quota.
const LONG_REASON_BYTES: usize = 4 << 10;

/// The number of shards whose work writes. More writers would overload a member for ever.
const WRITING_SHARDS: usize = 3;

const SCHEDULE_INTERVAL: Duration = Duration::from_secs(2);

/// The wall-clock time at the start of a run, as a duration since the Unix epoch.
const START: Duration = Duration::from_secs(1_800_000_000);

impl HostedLoop {
    pub(super) async fn lead(self) -> Result<()> {
        let plan = self.workload().plan;
        let turns = TurnTaker { hosted: self.clone(), handle: Arc::default() };
        let handle = Arc::clone(&turns.handle);
        let election = self.store.election(NAME).priority(self.instance.is_preferred().into());
        let election = election.preempt_delay(plan.preempt_delay);
        let lead = election
            .lead(self.instance.name(), async move |leadership| turns.take_turn(&leadership).await);
        handle.get_or_init(|| lead.handle());
        let lead =
            if plan.has_broken_work { lead.progress_timeout(PROGRESS_TIMEOUT) } else { lead };
        lead.ttl(plan.ttl).grace(plan.grace).until(self.stopped()).await
    }

    pub(super) async fn hold(self) -> Result<()> {
        let plan = self.workload().plan;
        let turns = TurnTaker { hosted: self.clone(), handle: Arc::default() };
        let handle = Arc::clone(&turns.handle);
        let lock = self.store.lock(NAME);
        let hold = lock.hold(async move |guard| turns.take_turn(&guard).await);
        let hold = hold.on_failure(OnFailure::Retry);
        handle.get_or_init(|| hold.handle());
        let hold =
            if plan.has_broken_work { hold.progress_timeout(PROGRESS_TIMEOUT) } else { hold };
        hold.ttl(plan.ttl).grace(plan.grace).until(self.stopped()).await?;
        Ok(())
    }

    pub(super) async fn work(self) -> Result<()> {
        let plan = self.workload().plan;
        let hosted = self.clone();
        let worker = self.store.queue(NAME).work(async move |job| hosted.complete_job(&job).await);
        let worker = worker.concurrency(1 + self.instance.number % 2).time_limit(JOB_TIME_LIMIT);
        let worker = worker.max_attempts(2).backoff(MAX_JOB_DURATION, JOB_TIME_LIMIT);
        worker.ttl(plan.ttl).grace(plan.grace).until(self.stopped()).await
    }

    async fn complete_job(&self, job: &Job) -> Result<(), String> {
        self.until_stopping(WorkGuard::Job(job), self.do_job(job)).await?;
        // The worker acknowledges the other jobs, but their work cannot see whether that succeeds.
        if self.workload().fork_rng().chance(500_000) {
            job.ack().await.map_err(|error| error.to_string())?;
            self.instance.record.lock().token = job.token();
        }
        Ok(())
    }

    async fn do_job(&self, job: &Job) -> Result<(), String> {
        let workload = self.workload();
        let is_kind = |kind: &str| job.value().starts_with(kind.as_bytes());
        if is_kind(FILLING_JOB) {
            return Err("e".repeat(LONG_REASON_BYTES));
        }
        let longest = if is_kind(LONG_JOB) { JOB_TIME_LIMIT * 2 } else { MAX_JOB_DURATION };
        workload.sleep_up_to(longest).await;
        if is_kind(FAILING_JOB) {
            return Err(workload.plan.pad("the job fails"));
        }
        Ok(())
    }

    /// Runs a schedule in a scope of its own, so that no other runner can hide a stalled one.
    pub(super) async fn run_schedules(self) -> Result<()> {
        let clock = self.workload().cluster().clock();
        let store = self.store.scoped(runner_scope(self.instance.number));
        let job = store.queue(NAME).enqueue(self.instance.name());
        let schedule = Schedule::every(NAME, SCHEDULE_INTERVAL, job).allow_overlap();
        let schedules = store.schedules().with_clock(move || UNIX_EPOCH + START + clock.now());
        schedules.run([schedule]).until(self.stopped()).await
    }

    pub(super) async fn run_shards(self) -> Result<()> {
        let plan = self.workload().plan;
        let hosted = self.clone();
        let shards = self.store.shards(SHARDS_NAME, plan.shards);
        let worker = shards.run(&self.instance.name(), async move |shard| {
            hosted.until_stopping(WorkGuard::Key(&shard), hosted.serve_shard(&shard)).await
        });
        worker.ttl(plan.ttl).grace(plan.grace).until(self.stopped()).await
    }

    async fn serve_shard(&self, shard: &Shard) -> Result<()> {
        if shard.index() < WRITING_SHARDS && !self.workload().is_filled() {
            shard.store().put(format!("served/{}", shard.index()), self.instance.name()).await?;
        }
        self.instance.record.lock().shards.insert(shard.index(), shard.token());
        pending().await
    }

    pub(super) async fn join_group(self) -> Result<()> {
        let name = self.instance.name();
        let join = self.store.group(NAME).join(&name, name.clone());
        join.ttl(self.workload().plan.ttl).until(self.stopped()).await
    }
}

/// Returns the scope of the runner of schedules with this number.
pub(super) fn runner_scope(number: usize) -> String {
    format!("runner{number}/")
}

/// The work of a leader or of the holder of the lock: it writes for a while, and then resigns.
#[derive(Clone)]
struct TurnTaker {
    hosted: HostedLoop,
    /// The handle of the loop, which exists only after the work was passed to the loop.
    handle: Arc<OnceLock<RoleHandle>>,
}

impl TurnTaker {
    async fn take_turn(&self, guard: &LockGuard) -> Result<()> {
        let workload = self.hosted.workload();
        if workload.plan.has_broken_work && !workload.time_left().is_zero() {
            // Half of the turns are healthy.
            let drawn = workload.fork_rng().position(BrokenWork::ALL.len() * 2);
            if let Some(work) = BrokenWork::ALL.get(drawn) {
                return work.run().await;
            }
        }
        let turn = self.hosted.until_stopping(WorkGuard::Key(guard), self.write_and_resign(guard));
        if !workload.plan.has_nested_loops {
            return turn.await;
        }
        // An error of the last write must not drop the turn, which its witness would report.
        let nested = self.hosted.run_nested_loops(guard).map(|_| Ok(()));
        try_join(turn, nested).await.map(drop)
    }

    async fn write_and_resign(&self, guard: &LockGuard) -> Result<()> {
        let instance = &self.hosted.instance;
        let workload = self.hosted.workload();
        for _ in 0..2 {
            let written = guard.store().put(instance.name(), instance.name()).await;
            // A full store may reject the write, so the turn alone counts as progress then.
            if written.is_ok() || workload.is_filled() {
                instance.record.lock().token = guard.token();
            }
            guard.report_progress();
            workload.sleep_up_to(MAX_WRITE_PAUSE).await;
            written?;
        }
        self.handle.get().expect("the handle is set before the loop runs").resign();
        pending().await
    }
}
