//! Futures that make progress while the task of their owner is blocked.

use std::sync::{Arc, Weak};

use async_task::{Runnable, Task};

use crate::api::Store;
use crate::requests::Backend;

/// A future that the thread of a node or a client polls.
///
/// Dropping this value cancels the future. A future that waits is dropped immediately. If a poll is
/// queued or running, the thread of the backend drops the future.
///
/// The future must never block, and must do little work in each poll. It must own no value of the
/// application, because `async_task` aborts the process if the destructor of a future panics.
#[must_use = "the task ends when it is dropped"]
pub(crate) struct BackgroundTask {
    /// The backend that runs the polls. This field is dropped first, so that the cancellation of
    /// the task finds no backend, and does not wake its thread only to drop the future.
    _backend: Arc<Weak<dyn Backend>>,
    _task: Task<()>,
}

impl BackgroundTask {
    /// Starts `future`. Its first poll runs on the calling thread.
    pub(crate) fn spawn(store: &Store, future: impl Future<Output = ()> + Send + 'static) -> Self {
        // The reference is weak, because the backend stores the wakers of the task.
        let backend = Arc::new(Arc::downgrade(store.backend()));
        let until_dropped = Arc::downgrade(&backend);
        let (runnable, task) = async_task::spawn(future, move |runnable: Runnable| {
            if let Some(backend) = until_dropped.upgrade().and_then(|backend| backend.upgrade()) {
                backend.defer(Box::new(move || {
                    runnable.run();
                }));
            }
        });
        runnable.run();
        Self { _backend: backend, _task: task }
    }
}
