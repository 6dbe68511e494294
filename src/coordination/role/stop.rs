//! Two ways to end running work: a signal that asks it to stop, and dropping its future.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::waker_set::{WakerSet, WakerSlot};

/// A flag that asks work to stop. All clones share the flag, and it is never reset.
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

/// Runs `steps`. If `event` completes first, drops `steps` and returns the event's output as `Err`.
pub(in crate::coordination) async fn run_unless<T, U>(
    event: impl Future<Output = U>,
    steps: impl Future<Output = T>,
) -> Result<T, U> {
    let mut event = pin!(event);
    let mut steps = pin!(steps);
    poll_fn(|context| {
        // Poll `event` first, so that `steps` never runs after the event has happened. The event
        // can be the loss of a lock, for example.
        if let Poll::Ready(output) = event.as_mut().poll(context) {
            return Poll::Ready(Err(output));
        }
        steps.as_mut().poll(context).map(Ok)
    })
    .await
}
