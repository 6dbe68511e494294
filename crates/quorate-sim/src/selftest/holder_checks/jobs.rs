//! Passes the observations of producers and consumers to the checker of jobs.

use std::sync::Arc;
use std::time::Duration;

use super::{Guard, HolderChecks, LeaseHolder, ProcessId};
use crate::check::jobs::{DeliveredJob, JobCalls};
use crate::check::lock::{HoldMode, QueueName};
use crate::check::replay::Replay;

/// A reliable clock drifts by less than `1 / DRIFT_DIVISOR` of the elapsed time.
const DRIFT_DIVISOR: u32 = 1_000;

impl HolderChecks {
    /// Calls `check` with the recorded job calls and the replayed log. Fails the run if `check`
    /// returns an error.
    pub(crate) fn check_jobs<T: Default>(
        &self,
        check: impl FnOnce(&mut JobCalls, &Replay) -> Result<T, String>,
    ) -> T {
        let checked = check(&mut self.records.lock().jobs, &self.replay.lock());
        checked.unwrap_or_else(|message| {
            self.cluster.fail(message);
            T::default()
        })
    }

    /// Returns the earliest simulation time at which the cluster may consider `span` to have
    /// elapsed, counted from now. Allows for clock drift.
    pub(crate) fn earliest_end(&self, span: Duration) -> Duration {
        if self.leases.lock().has_unreliable_clocks() {
            return Duration::ZERO;
        }
        self.cluster.clock().now() + (span - span / DRIFT_DIVISOR)
    }

    /// Checks a job that a consumer has received.
    ///
    /// Also records the job's guard, to check that no two consumers rely on the same job at once.
    pub(crate) fn check_delivered(
        &self,
        job: &DeliveredJob,
        process: ProcessId,
        guard: Option<&Arc<dyn Guard>>,
    ) {
        let now = self.cluster.clock().now();
        let claim = self
            .check_jobs(|calls, replay| calls.check_delivered(&replay.jobs, job, now).map(Some));
        let (Some((lease, first_token)), Some(guard)) = (claim, guard) else { return };

        // The checker may not know this lease yet, because a worker opens its own sessions.
        self.record_hidden_lease(lease);
        let name = QueueName::of(&job.name.queue, '#', first_token);
        self.add_guard(&name, HoldMode::Exclusive, LeaseHolder { process, lease }, guard);
    }

    /// Runs the checks of jobs that need the complete log.
    pub(super) fn check_end_of_jobs(&self) {
        if !self.cluster.shared.world.lock().machines.may_fail_reads() {
            self.check_jobs(|_, replay| JobCalls::check_no_value_lost(&replay.jobs));
        }
        let paths = self.check_jobs(|calls, replay| calls.check_end(&replay.jobs, &replay.model));
        for path in paths {
            self.cluster.record_rare_path(path);
        }
    }
}
