//! How many bytes a consumer claims with one command.
//!
//! The time limit of a job and the timeout of the request both run while a batch is on its way. So
//! a batch must be small enough for its link. Like the window of TCP, the limit begins small.

use std::time::Duration;

use crate::state_machine::queue::MAX_BATCH_BYTES;

const MIN_BYTES: usize = 16 << 10;

/// The time that a batch may take, unless the time limit of its jobs is short.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(1);

/// A batch takes only this fraction of the time limit, because several batches share the link.
const TRANSFERS_PER_TIME_LIMIT: u32 = 8;

pub(super) struct BatchLimit {
    bytes: usize,
    transfer_time: Duration,
}

impl BatchLimit {
    pub(super) fn new(time_limit: Option<Duration>) -> Self {
        let share = time_limit.unwrap_or(Duration::MAX) / TRANSFERS_PER_TIME_LIMIT;
        Self { bytes: MIN_BYTES, transfer_time: share.min(MAX_TRANSFER_TIME) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adapts the limit to a batch with `bytes` of jobs, whose command has taken `elapsed`.
    pub(super) fn on_batch(&mut self, bytes: usize, elapsed: Duration) {
        if bytes == 0 {
            return;
        }
        let possible = bytes as u128 * self.transfer_time.as_micros() / elapsed.as_micros().max(1);
        // A link can pass a short burst much faster than a large batch, so grow only in steps.
        let most = self.bytes.max(2 * bytes).min(MAX_BATCH_BYTES);
        // The time of a small batch is mostly latency, so only a late batch shows a slow link.
        let least = if elapsed > self.transfer_time { MIN_BYTES } else { self.bytes };
        self.bytes = usize::try_from(possible).unwrap_or(most).clamp(least, most);
    }

    pub(super) fn on_failure(&mut self) {
        self.bytes = MIN_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// JOB-24
    #[test]
    fn the_limit_grows_in_steps_and_shrinks_only_after_a_late_batch() {
        let fast = Duration::from_millis(10);
        let mut limit = BatchLimit::new(None);
        for kib in [32, 64, 128, 256, 512, 1_024, 1_024] {
            limit.on_batch(limit.bytes(), fast);
            assert_eq!(limit.bytes(), kib << 10);
        }
        limit.on_batch(100, fast);
        assert_eq!(limit.bytes(), MAX_BATCH_BYTES);
        limit.on_batch(400_000, MAX_TRANSFER_TIME * 4);
        assert_eq!(limit.bytes(), 100_000);
        limit.on_failure();
        assert_eq!(limit.bytes(), MIN_BYTES);
    }
}
