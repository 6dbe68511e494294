//! Polls a future or stream only after it has called its waker.
//!
//! A missing wake-up would otherwise stay hidden if the task wakes for another reason.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Clock, Sleep};

/// A waker that records that it was called, and then wakes the task.
#[derive(Debug)]
pub(super) struct WakeTracker {
    is_woken: AtomicBool,
    task: Mutex<Option<Waker>>,
}

impl Wake for WakeTracker {
    fn wake(self: Arc<Self>) {
        self.mark_woken();
        if let Some(task) = self.task.lock().take() {
            task.wake();
        }
    }
}

impl WakeTracker {
    /// Creates a tracker in the woken state, so that the first poll is not skipped.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { is_woken: AtomicBool::new(true), task: Mutex::new(None) })
    }

    pub(super) fn mark_woken(&self) {
        self.is_woken.store(true, Ordering::Relaxed);
    }

    /// Calls `poll`, but only if this tracker was woken since the last poll.
    pub(super) fn poll_if_woken<T>(
        self: &Arc<Self>,
        context: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        *self.task.lock() = Some(context.waker().clone());
        if !self.is_woken.swap(false, Ordering::Relaxed) {
            return Poll::Pending;
        }
        poll(&mut Context::from_waker(&Waker::from(Arc::clone(self))))
    }
}

/// A future with a time limit. It is polled only after it has called its waker.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    waker: Arc<WakeTracker>,
    sleep: Sleep,
}

/// Waits for `future` for up to `limit`. The output is `None` if the limit expires first.
pub(crate) fn with_timeout<F: Future>(clock: &Clock, limit: Duration, future: F) -> Timeout<F> {
    Timeout { future: Box::pin(future), waker: WakeTracker::new(), sleep: clock.sleep(limit) }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let polled =
            this.waker.poll_if_woken(context, |context| this.future.as_mut().poll(context));
        match polled {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => Pin::new(&mut this.sleep).poll(context).map(|()| None),
        }
    }
}

/// Runs `future`, and polls it only after it has called its waker.
///
/// A [`Sleep`] schedules an event at each poll, so this also keeps a sleep in a busy task cheap.
pub(super) async fn when_woken<F: Future>(future: F) -> F::Output {
    let tracker = WakeTracker::new();
    let mut future = Box::pin(future);
    poll_fn(|context| tracker.poll_if_woken(context, |context| future.as_mut().poll(context))).await
}

/// Runs `future`. If `event` completes first, drops `future` and returns `None`.
pub(super) async fn unless<F: Future>(event: impl Future, future: F) -> Option<F::Output> {
    let mut event = Box::pin(when_woken(event));
    let mut future = Box::pin(when_woken(future));
    poll_fn(|context| match event.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => future.as_mut().poll(context).map(Some),
    })
    .await
}
