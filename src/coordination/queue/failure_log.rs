//! The log of the failed attempts of a worker.

use bytes::Bytes;

use crate::api::Store;
use crate::api::retry::pause;
use crate::base::application_code::contain_panic;
use crate::base::escaped::Escaped;
use crate::base::log_limit::{LOG_PAUSE, LogLimit};
use crate::base::time::Instant;

/// Logs one failure a minute, and counts the others. It outlives the sessions of its worker.
///
/// It also logs during a drop, which must not panic.
pub(super) struct FailureLog {
    /// The name of the queue.
    pub(super) queue: Bytes,
    limit: LogLimit,
}

impl FailureLog {
    pub(super) fn new(queue: Bytes) -> Self {
        Self { queue, limit: LogLimit::default() }
    }

    pub(super) fn record(&self, now: Instant, job: &str, attempt: u32, error: &str) {
        let Some(hidden) = self.limit.admit(now) else { return };
        let queue = self.queue.escape_ascii();
        contain_panic("a tracing subscriber", || {
            tracing::warn!(
                queue = %Escaped(&queue), job, attempt, error, hidden, "a job has failed"
            );
        });
    }

    /// Logs the number of hidden failures once a minute, until the store ends.
    pub(super) async fn summarize(&self, store: &Store) {
        while pause(store, LOG_PAUSE).await.is_ok() {
            self.log_hidden();
        }
    }

    fn log_hidden(&self) {
        let Some(hidden) = self.limit.take_hidden() else { return };
        let queue = self.queue.escape_ascii();
        contain_panic("a tracing subscriber", || {
            tracing::warn!(queue = %Escaped(&queue), hidden, "further jobs have failed");
        });
    }
}

impl Drop for FailureLog {
    fn drop(&mut self) {
        self.log_hidden();
    }
}
