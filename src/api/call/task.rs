//! Futures that make progress while the task of their owner is blocked.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use futures_util::FutureExt;

use crate::api::Store;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicUsize, Ordering};
use crate::requests::Backend;

type TaskFuture = Mutex<Pin<Box<dyn Future<Output = ()> + Send>>>;

/// A future that the thread of a node or a client polls. Dropping this value drops the future.
///
/// The future must never block, and must do little work in each poll.
#[must_use = "the task ends when it is dropped"]
pub(crate) struct BackgroundTask {
    _future: Arc<TaskFuture>,
}

impl BackgroundTask {
    /// Starts `future`. Its first poll runs on the calling thread.
    pub(crate) fn spawn(store: &Store, future: impl Future<Output = ()> + Send + 'static) -> Self {
        let future: Arc<TaskFuture> = Arc::new(Mutex::new(Box::pin(future.fuse())));
        let waker = TaskWaker {
            backend: Arc::downgrade(store.backend()),
            future: Arc::downgrade(&future),
            wakes: AtomicUsize::new(1),
        };
        Arc::new(waker).poll();
        Self { _future: future }
    }
}

/// The waker of a task. Its references are weak, because the future and the backend both store it.
struct TaskWaker {
    backend: Weak<dyn Backend>,
    future: Weak<TaskFuture>,
    /// The number of wake-ups that no completed poll has covered. While it is above 0, exactly one
    /// poll is queued or running.
    wakes: AtomicUsize,
}

impl TaskWaker {
    fn poll(self: Arc<Self>) {
        let Some(future) = self.future.upgrade() else { return };
        let covered = self.wakes.load(Ordering::SeqCst);
        let waker = Waker::from(Arc::clone(&self));
        // The future has no output, and it is fused, so a poll after its end does nothing.
        let _ = future.lock().as_mut().poll(&mut Context::from_waker(&waker));

        let wakes = self.wakes.fetch_sub(covered, Ordering::SeqCst);
        if wakes > covered {
            self.queue_poll();
        }
    }

    fn queue_poll(self: Arc<Self>) {
        if let Some(backend) = self.backend.upgrade() {
            backend.defer(Box::new(move || self.poll()));
        }
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let earlier_wakes = self.wakes.fetch_add(1, Ordering::SeqCst);
        if earlier_wakes == 0 {
            self.queue_poll();
        }
    }
}
