//! Checks that work with a valid guard is dropped only after the signal and the grace period.

use super::instance::HostedLoop;
use crate::check::lock::HOLDER_SCOPE;
use crate::selftest::workload::waker::unless;
use quorate::internals::Instant;
use quorate::lock::LockGuard;
use quorate::queue::Job;

/// What entitles a piece of work to run.
#[derive(Clone, Copy)]
pub(super) enum WorkGuard<'a> {
    Key(&'a LockGuard),
    Job(&'a Job),
}

impl HostedLoop {
    /// Runs `work` until its guard is stopping, and then takes a random time to finish.
    pub(super) async fn until_stopping<E: Send>(
        &self,
        guard: WorkGuard<'_>,
        work: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let workload = self.workload();
        let mut witness = StopWitness { hosted: self, guard, stage: WorkStage::Running };
        let stopping = match guard {
            WorkGuard::Key(guard) => guard.stopping(),
            WorkGuard::Job(job) => job.stopping(),
        };
        let result = unless(stopping, work).await;
        if result.is_none() {
            witness.enter(WorkStage::Stopping(workload.cluster().local_time(self.process)));
            // A fifth of the work exceeds the grace period.
            workload.sleep_up_to(workload.plan.grace * 5 / 4).await;
        }
        witness.enter(WorkStage::Returned);
        result.unwrap_or(Ok(()))
    }
}

/// A part of the future of the work, which fails the run if it is dropped too early.
struct StopWitness<'a> {
    hosted: &'a HostedLoop,
    guard: WorkGuard<'a>,
    stage: WorkStage,
}

#[derive(Clone, Copy)]
enum WorkStage {
    Running,
    /// The work saw the signal at this time on the clock of its process.
    Stopping(Instant),
    Returned,
}

impl StopWitness<'_> {
    fn enter(&mut self, stage: WorkStage) {
        self.stage = stage;
    }

    /// Returns whether the guard is valid, both for its process and in the reference model.
    fn is_valid(&self) -> bool {
        let replay = &self.hosted.workload().endpoints.replay;
        match self.guard {
            WorkGuard::Key(guard) if !guard.is_lost() => {
                let key = [HOLDER_SCOPE.as_bytes(), guard.key()].concat();
                let model = &replay.lock().model;
                model.get(&key, model.revision()).is_some_and(|kv| kv.create == guard.token())
            }
            WorkGuard::Job(job) if !job.is_lost() => replay.lock().is_claim_valid(job.token()),
            WorkGuard::Key(_) | WorkGuard::Job(_) => false,
        }
    }
}

impl Drop for StopWitness<'_> {
    fn drop(&mut self) {
        let HostedLoop { instance, process, .. } = self.hosted;
        let cluster = instance.workload.cluster();
        let grace = instance.workload.plan.grace;
        let problem = match self.stage {
            WorkStage::Running => "without the signal",
            WorkStage::Stopping(since) if cluster.local_time(*process).since(since) < grace => {
                "within the grace period"
            }
            WorkStage::Stopping(_) | WorkStage::Returned => return,
        };
        if cluster.is_serving(*process) && self.is_valid() {
            cluster.fail(format!("work dropped: {instance} drops valid work {problem}"));
        }
    }
}
