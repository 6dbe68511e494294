//! Collects the numbers for the metrics of queues.
//!
//! A recorder cannot be told to forget a series. So the first queues that a node sees keep their
//! series until it is closed, and all later queues share one set of series.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use bytes::Bytes;

use crate::base::duration_histogram::DurationHistogram;
use crate::cluster::lifecycle::Core;
use crate::state_machine::queue::{AttemptResult, JobAttempt, QueueCounts};

/// The number of queues that have series of their own.
pub const MAX_NAMED_QUEUES: usize = 100;

#[derive(Default)]
pub(super) struct QueueSampler {
    named: BTreeMap<Bytes, AttemptCounts>,
    others: AttemptCounts,
}

impl QueueSampler {
    pub(super) fn record(&mut self, attempt: &JobAttempt) {
        self.admit(&attempt.queue);
        let counts = self.named.get_mut(&*attempt.queue).unwrap_or(&mut self.others);
        counts.durations.record(attempt.duration);
        match attempt.result {
            AttemptResult::Done => counts.done += 1,
            AttemptResult::Failed => counts.failed += 1,
            AttemptResult::Dead { .. } => counts.dead += 1,
            AttemptResult::Released => counts.released += 1,
            AttemptResult::Cancelled => counts.cancelled += 1,
        }
    }

    pub(super) fn take(&mut self, core: &Core) -> QueueSamples {
        let jobs = core.machine().jobs();
        for directory in jobs.directories().take(MAX_NAMED_QUEUES) {
            self.admit(directory);
        }
        let now = core.estimate_clock();
        let view = core.machine().mvcc().view();
        let mut named = Vec::with_capacity(self.named.len());
        for (directory, attempts) in &mut self.named {
            let oldest = jobs.oldest_ready(now, directory, &view);
            named.push(QueueSample {
                directory: directory.clone(),
                counts: jobs.counts(directory),
                is_paused: jobs.is_paused(directory),
                oldest_ready: oldest.map_or(Duration::ZERO, |(_, age)| age),
                attempts: take(attempts),
            });
        }
        QueueSamples { named, totals: jobs.totals(), other_attempts: take(&mut self.others) }
    }

    /// Gives a queue its own series, if there is room.
    fn admit(&mut self, queue: &[u8]) {
        if self.named.len() < MAX_NAMED_QUEUES && !self.named.contains_key(queue) {
            self.named.insert(Bytes::copy_from_slice(queue), AttemptCounts::default());
        }
    }
}

pub struct QueueSamples {
    pub named: Vec<QueueSample>,
    /// The counts of all queues, including the named ones.
    pub totals: QueueCounts,
    pub other_attempts: AttemptCounts,
}

pub struct QueueSample {
    pub directory: Bytes,
    pub counts: QueueCounts,
    pub is_paused: bool,
    pub oldest_ready: Duration,
    pub attempts: AttemptCounts,
}

/// The attempts that have ended since the last sample.
#[derive(Default)]
pub struct AttemptCounts {
    pub done: u64,
    pub failed: u64,
    pub dead: u64,
    pub released: u64,
    pub cancelled: u64,
    pub durations: DurationHistogram,
}
