//! Callbacks for responses that no caller waits for.

use std::sync::Arc;
use std::time::Duration;

use async_task::Runnable;

use crate::api::Store;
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
    let forward = async move {
        let result = receiver.await;
        backend.defer(Box::new(move || callback(result)));
    };
    // The thread that sends the response polls the task, because a poll only queues the callback.
    let (runnable, task) = async_task::spawn(forward, |runnable: Runnable| {
        runnable.run();
    });
    task.detach();
    runnable.run();
}
