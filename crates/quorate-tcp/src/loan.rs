//! Lets the node's thread write to an idle connection, which saves the time to wake its task.
//!
//! The task of a connection *lends* its output while it waits for the next envelope.

use std::fmt;

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::sync::Notify;

use crate::frames::write_frame;

/// The size of the largest envelope that the node's thread writes itself. The node processes
/// nothing while it copies and encrypts. Such a frame fits into the buffer of an [`Output`].
const MAX_DIRECT_BYTES: usize = 4 << 10;

/// The sending direction of a connection.
pub(crate) type Output = BufWriter<Box<dyn AsyncWrite + Send + Unpin>>;

/// The place where the task of a connection leaves its output.
#[derive(Default)]
pub(crate) struct Loan {
    state: Mutex<LoanState>,
    /// Notified when a direct write has left bytes in the buffer of the output.
    needs_flush: Notify,
}

#[derive(Default)]
enum LoanState {
    /// The task has the output, or there is no connection.
    #[default]
    None,
    /// All earlier envelopes are written.
    Idle(Output),
    /// The task has yet to write an earlier envelope. Later ones are enqueued, to keep the order.
    Busy(Output),
}

impl LoanState {
    fn take(&mut self) -> Option<Output> {
        match std::mem::take(self) {
            Self::None => None,
            Self::Idle(output) | Self::Busy(output) => Some(output),
        }
    }

    fn set_busy(&mut self) {
        *self = self.take().map_or(Self::None, Self::Busy);
    }
}

impl Loan {
    /// Writes `envelope` without blocking, or else calls `enqueue`. Returns true in the first case.
    pub(crate) fn write_or(&self, envelope: Bytes, enqueue: impl FnOnce(Bytes)) -> bool {
        let mut state = self.state.lock();
        match &mut *state {
            LoanState::Idle(output) if envelope.len() <= MAX_DIRECT_BYTES => {
                let write = async {
                    write_frame(output, &envelope).await?;
                    output.flush().await
                };
                // The frame is in the buffer in any case. The task repeats a flush that must wait
                // or has failed, and so learns of the error.
                if !matches!(write.now_or_never(), Some(Ok(()))) {
                    state.set_busy();
                    self.needs_flush.notify_one();
                }
                true
            }
            _ => {
                state.set_busy();
                // The lock keeps `lend` from seeing the queue as empty before this.
                enqueue(envelope);
                false
            }
        }
    }

    /// Lends the flushed `output`. `is_queue_empty` runs while no envelope is being enqueued.
    pub(crate) fn lend(&self, output: Output, is_queue_empty: impl FnOnce() -> bool) -> Lent<'_> {
        let mut state = self.state.lock();
        *state = if is_queue_empty() { LoanState::Idle(output) } else { LoanState::Busy(output) };
        Lent(self)
    }
}

impl fmt::Debug for Loan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loan").finish_non_exhaustive()
    }
}

/// A loan in progress. Dropping it drops the output, so that the connection ends with its task.
pub(crate) struct Lent<'a>(&'a Loan);

impl Lent<'_> {
    /// Waits until the output needs a flush.
    pub(crate) async fn needs_flush(&self) {
        self.0.needs_flush.notified().await;
    }

    pub(crate) fn take_back(self) -> Output {
        self.0.state.lock().take().expect("only this value ends the loan")
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        self.0.state.lock().take();
    }
}
