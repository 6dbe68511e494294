//! A waker for tests that counts how often it is woken.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A waker that only counts its wake-ups.
#[derive(Debug)]
pub(crate) struct WakeSignal(AtomicUsize);

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl WakeSignal {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(AtomicUsize::new(0)))
    }

    /// Returns the number of wake-ups since the last call.
    pub(crate) fn take_count(&self) -> usize {
        self.0.swap(0, Ordering::SeqCst)
    }

    pub(crate) fn waker(self: &Arc<Self>) -> Waker {
        Waker::from(Arc::clone(self))
    }

    /// Polls a future with this waker and returns its output if it is ready.
    pub(crate) fn poll<F: Future + Unpin>(self: &Arc<Self>, future: &mut F) -> Option<F::Output> {
        match Pin::new(future).poll(&mut Context::from_waker(&self.waker())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }
}
