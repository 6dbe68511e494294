//! The rules of start times (`JOB-37`).

use super::{JobName, QueueChanges, ReferenceJobs};
use quorate::Revision;
use quorate::queue::JobState;

impl ReferenceJobs {
    /// Ends the waits for the start times up to `wall_time`, in their order, as far as the state
    /// machine has `handled` them. Returns the first job that is still due.
    pub fn pass_start_times(
        &mut self,
        wall_time: u64,
        handled: &QueueChanges,
        at: Revision,
    ) -> Option<JobName> {
        let mut due = self.find(|_, job| job.start.is_some_and(|start| start.time <= wall_time));
        due.sort_by_key(|name| {
            let job = &self.jobs[name];
            (job.start.map(|start| start.time), job.positions.at_start)
        });
        for name in due {
            if !handled.jobs.contains(&name) {
                return Some(name);
            }
            let job = self.edit(&name);
            let until = job.start.take().map(|start| start.backoff_until).filter(|end| *end > 0);
            job.until = until;
            if job.state == JobState::Delayed {
                self.wait(&name, until, at);
            }
            self.allow_early_run(&name);
        }
        None
    }
}
