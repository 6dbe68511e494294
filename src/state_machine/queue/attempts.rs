//! The attempts that have just ended, for the log and the metrics of the leader.
//!
//! Only the state machine sees every attempt, because a worker that has died reports nothing. The
//! list is local to a member, and affects no command.

use std::sync::Arc;
use std::time::Duration;

use super::record::{JobKey, JobRecord};

/// Collects attempts. The event loop takes them in each iteration, which bounds their number.
#[derive(Debug, Default)]
pub struct AttemptLog {
    /// Whether the attempts that the next entries end are collected.
    pub is_enabled: bool,
    pub ended: Vec<EndedAttempt>,
}

#[derive(Debug)]
pub struct EndedAttempt {
    /// The directory of the queue.
    pub queue: Arc<[u8]>,
    pub result: AttemptResult,
    /// How long the claim has lasted.
    pub duration: Duration,
}

#[derive(Debug)]
pub enum AttemptResult {
    Done,
    /// The job will be retried.
    Failed,
    Dead {
        id: Box<[u8]>,
        reason: Box<[u8]>,
    },
    Released,
    Cancelled,
}

impl AttemptLog {
    /// Notes the end of the claim that has this record.
    pub(super) fn record(
        &mut self,
        now: u64,
        job: JobKey<'_>,
        claim: &JobRecord,
        result: AttemptResult,
    ) {
        if self.is_enabled {
            let duration = Duration::from_millis(now.saturating_sub(claim.since));
            // The attempts of a batch share one copy of the directory.
            let same = self.ended.last().filter(|last| *last.queue == *job.queue);
            let queue = same.map_or_else(|| job.queue.into(), |last| Arc::clone(&last.queue));
            self.ended.push(EndedAttempt { queue, result, duration });
        }
    }
}
