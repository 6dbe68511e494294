//! Callbacks for responses that no caller waits for.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::api::Store;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicUsize, Ordering};
use crate::base::sync::oneshot::{Receiver, RecvError};
use crate::error::Result;
use crate::requests::{Submission, SubmitMode, wait};

/// Runs `task` on the thread of the backend after `span`. Drops it if the backend ends first.
pub(crate) fn run_after(store: &Store, span: Duration, task: impl FnOnce() + Send + 'static) {
    let (submission, receiver) = Submission::new(wait::Pause, span);
    if store.backend().submit(submission, SubmitMode::Deferred).is_ok() {
        on_response(store, receiver, move |expired| {
            if matches!(expired, Ok(Ok(_))) {
                task();
            }
        });
    }
}

/// Calls `callback` with the response when it arrives, without blocking the caller.
///
/// The callback receives `RecvError` if the backend has ended without a response.
pub(crate) fn on_response<T, F>(store: &Store, receiver: Receiver<Result<T>>, callback: F)
where
    T: Send + 'static,
    F: FnOnce(Result<Result<T>, RecvError>) + Send + 'static,
{
    let backend = Arc::clone(store.backend());
    let callback = move |result| backend.defer(Box::new(move || callback(result)));
    let pending = Mutex::new(Some(PendingCallback { receiver, callback }));
    Arc::new(ResponseCallback { wakes: AtomicUsize::new(0), pending }).wake();
}

/// A waker that polls a receiver whenever it is woken, and passes the response to a callback.
struct ResponseCallback<T, F> {
    /// The number of `wake` calls since polling began. The call that raises it from 0 polls the
    /// receiver, and polls again if more calls arrived meanwhile. So only one thread polls at a
    /// time, and `wake` may be called during a poll.
    wakes: AtomicUsize,
    /// `None` after the response has arrived.
    pending: Mutex<Option<PendingCallback<T, F>>>,
}

struct PendingCallback<T, F> {
    receiver: Receiver<Result<T>>,
    callback: F,
}

impl<T, F> Wake for ResponseCallback<T, F>
where
    T: Send + 'static,
    F: FnOnce(Result<Result<T>, RecvError>) + Send + 'static,
{
    fn wake(self: Arc<Self>) {
        if self.wakes.fetch_add(1, Ordering::SeqCst) > 0 {
            return;
        }
        loop {
            let wakes = self.wakes.load(Ordering::SeqCst);
            let waker = Waker::from(Arc::clone(&self));
            let mut pending = self.pending.lock();
            let Some(PendingCallback { receiver, .. }) = pending.as_mut() else { return };
            if let Poll::Ready(result) = Pin::new(receiver).poll(&mut Context::from_waker(&waker)) {
                let completed = pending.take();
                drop(pending);
                if let Some(PendingCallback { callback, .. }) = completed {
                    callback(result);
                }
                return;
            }
            drop(pending);

            let unchanged =
                self.wakes.compare_exchange(wakes, 0, Ordering::SeqCst, Ordering::SeqCst);
            if unchanged.is_ok() {
                return;
            }
        }
    }
}
