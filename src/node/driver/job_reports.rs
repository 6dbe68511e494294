//! Logs the jobs that die, counts the attempts, and looks for queues that no worker serves.

use std::time::Duration;

use crate::base::application_code::log_event;
use crate::base::log_limit::{LOG_PAUSE, LogLimit};
use crate::base::time::Instant;
use crate::cluster::lifecycle::Core;
use crate::state_machine::queue::{AttemptResult, JobAttempt};
use crate::state_machine::reserved::ReservedKey;

/// The time between two steps of the search for queues without claims.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Alarms and events show at most this much of the scope and the name of a queue or a schedule.
const MAX_SHOWN_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct JobReports {
    next_search: Instant,
    next_summary: Instant,
    death_log: LogLimit,
    #[cfg(feature = "metrics")]
    pub(super) sampler: super::queue_samples::QueueSampler,
}

impl JobReports {
    pub(super) fn on_attempt(&mut self, now: Instant, core: &Core, attempt: JobAttempt) {
        #[cfg(feature = "metrics")]
        self.sampler.record(&attempt);
        self.log_if_dead(now, core, attempt);
    }

    pub(super) fn end_iteration(&mut self, now: Instant, core: &mut Core) {
        if now >= self.next_search {
            self.next_search = now.after(SEARCH_INTERVAL);
            let clock = core.estimate_clock();
            core.jobs_mut().find_unclaimed(clock);
        }
        if now >= self.next_summary {
            self.next_summary = now.after(LOG_PAUSE);
            self.log_hidden(core);
        }
    }

    fn log_hidden(&self, core: &Core) {
        let Some(hidden) = self.death_log.take_hidden() else { return };
        let cluster = core.address().cluster;
        let member = core.name().to_owned();
        log_event(move || tracing::warn!(%cluster, member, hidden, "further jobs are dead"));
    }

    fn log_if_dead(&self, now: Instant, core: &Core, attempt: JobAttempt) {
        let JobAttempt { queue, result, duration } = attempt;
        let AttemptResult::Dead { id, reason } = result else { return };
        let Some(hidden) = self.death_log.admit(now) else { return };
        let cluster = core.address().cluster;
        let member = core.name().to_owned();
        log_event(move || {
            let queue = shown_name(&queue);
            let job = &*String::from_utf8_lossy(&id);
            let error = &*String::from_utf8_lossy(&reason);
            tracing::warn!(
                %cluster, member, queue, job, error, ?duration, hidden, "a job is dead"
            );
        });
    }
}

/// Returns the scope and the name of a queue, a schedule, a lock or an election.
pub fn shown_name(directory: &[u8]) -> String {
    let parsed = ReservedKey::parse(directory);
    let name = parsed.map_or_else(|| directory.to_vec(), |key| [key.scope, &key.name].concat());
    String::from_utf8_lossy(&name[..name.len().min(MAX_SHOWN_BYTES)]).into_owned()
}
