//! Polls a future or stream only after it has called its waker.
//!
//! A missing wake-up would otherwise stay hidden if the task wakes for another reason.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;

use crate::clock::Clock;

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

/// Waits for `future` for up to `limit`. The output is `None` if the limit expires first.
///
/// The future is polled only after it has called its waker.
pub fn with_timeout<F: Future>(
    clock: &Clock,
    limit: Duration,
    future: F,
) -> impl Future<Output = Option<F::Output>> + use<F> {
    let race = select(Box::pin(when_woken(future)), clock.sleep(limit));
    async move {
        match race.await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

/// Runs `future`, and polls it only after it has called its waker.
///
/// A `Sleep` schedules an event at each poll, so this also keeps a sleep in a busy task cheap.
pub(super) async fn when_woken<F: Future>(future: F) -> F::Output {
    let tracker = WakeTracker::new();
    let mut future = Box::pin(future);
    poll_fn(|context| tracker.poll_if_woken(context, |context| future.as_mut().poll(context))).await
}

/// Runs `future`. If `event` completes first, drops `future` and returns `None`.
pub(super) async fn unless<F: Future>(event: impl Future, future: F) -> Option<F::Output> {
    match select(Box::pin(when_woken(event)), Box::pin(when_woken(future))).await {
        Either::Left(_) => None,
        Either::Right((output, _)) => Some(output),
    }
}
