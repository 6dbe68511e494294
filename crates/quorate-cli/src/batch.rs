//! Runs independent calls together, so that they share round trips and syncs.

use futures_executor::block_on;
use futures_util::future::join_all;

/// The most calls that a command runs together. A busy member slows them down with backpressure.
pub(crate) const BATCH_CALLS: usize = 256;

/// Starts the calls in their order, and waits for all of them, even if some fail.
pub(crate) fn run_together<F: Future>(calls: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    block_on(join_all(calls))
}
