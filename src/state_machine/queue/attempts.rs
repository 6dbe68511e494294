//! The attempts that have just ended, for the log and the metrics of the leader.
//!
//! Only the state machine sees every attempt, because a worker that has died reports nothing.

use crate::state_machine::Effect;
use std::time::Duration;

use bytes::Bytes;

use super::index::JobIndex;
use super::record::{JobKey, JobRecord};

#[derive(Clone, Debug)]
pub struct JobAttempt {
    /// The directory of the queue.
    pub queue: Bytes,
    pub result: AttemptResult,
    /// How long the claim has lasted.
    pub duration: Duration,
}

#[derive(Clone, Debug)]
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

impl JobIndex {
    /// Notes the end of the claim that has this record.
    pub(super) fn note_attempt(
        &mut self,
        now: u64,
        job: JobKey<'_>,
        claim: &JobRecord,
        result: AttemptResult,
    ) {
        if self.is_reporting {
            let duration = Duration::from_millis(now.saturating_sub(claim.since));
            let queue = self.shared_directory(job.queue);
            self.effects.push(|| Effect::JobAttemptEnded(JobAttempt { queue, result, duration }));
        }
    }
}
