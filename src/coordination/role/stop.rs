//! Asking work to stop, and dropping it.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::waker_set::{WakerSet, WakerSlot};

/// A request to stop, which its clones share. It is never withdrawn.
#[derive(Clone, Debug, Default)]
pub(in crate::coordination) struct StopSignal {
    is_raised: Arc<AtomicBool>,
    wakers: Arc<WakerSet>,
}

impl StopSignal {
    /// Requests the stop. The caller must hold no lock: see [`WakerSet::wake`].
    pub(in crate::coordination) fn raise(&self) {
        self.is_raised.store(true, Ordering::SeqCst);
        self.wakers.wake();
    }

    pub(in crate::coordination) fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::SeqCst)
    }

    /// Waits until the stop is requested.
    pub(in crate::coordination) async fn raised(&self) {
        let mut waker = WakerSlot::new(&self.wakers);
        poll_fn(|context| {
            // Set the waker first. Otherwise the signal could be raised unnoticed after the check.
            waker.set(context.waker());
            if self.is_raised() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Runs `steps`. If `event` completes first, drops them and returns its output as the error.
pub(in crate::coordination) async fn run_unless<T, U>(
    event: impl Future<Output = U>,
    steps: impl Future<Output = T>,
) -> Result<T, U> {
    let mut event = pin!(event);
    let mut steps = pin!(steps);
    poll_fn(|context| {
        // Check before polling the steps, which must not continue after a known loss.
        if let Poll::Ready(output) = event.as_mut().poll(context) {
            return Poll::Ready(Err(output));
        }
        steps.as_mut().poll(context).map(Ok)
    })
    .await
}
