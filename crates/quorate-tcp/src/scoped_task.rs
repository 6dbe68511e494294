//! Tasks that end when their handle is dropped.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::ReentrantMutex;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

/// A task on a runtime. Dropping it drops its future at once, with all sockets in it.
///
/// `AbortHandle::abort` alone only asks the runtime to drop the future. The runtime may be busy or
/// already shut down, and then a closed node would keep its port.
pub(crate) struct ScopedTask {
    future: SharedFuture,
    abort: AbortHandle,
}

/// The slot for a task's future. It is empty during a poll, and after the task has ended.
///
/// The lock is held during a poll, so [`ScopedTask::drop`] waits until the poll ends. The lock is
/// reentrant because a task can drop itself: it calls the node, which may call the transport.
type SharedFuture = Arc<ReentrantMutex<Cell<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>>>;

impl ScopedTask {
    pub(crate) fn spawn(
        runtime: &Handle,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let future: SharedFuture = Arc::new(ReentrantMutex::new(Cell::new(Some(Box::pin(future)))));
        let polled = Arc::clone(&future);
        let task = runtime.spawn(poll_fn(move |context| {
            let slot = polled.lock();
            let Some(mut future) = slot.take() else { return Poll::Ready(()) };
            let result = future.as_mut().poll(context);
            if result.is_pending() {
                slot.set(Some(future));
            }
            result
        }));
        Self { future, abort: task.abort_handle() }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.abort.is_finished()
    }
}

impl Drop for ScopedTask {
    fn drop(&mut self) {
        // Also abort the task. If this thread is inside the task's own poll, the slot is empty, and
        // the abort makes the runtime drop the future after that poll.
        self.abort.abort();
        let future = self.future.lock().take();
        drop(future);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap()
    }

    #[test]
    fn a_dropped_task_releases_its_resources_although_the_runtime_is_busy() {
        let runtime = runtime();
        let (resource, released) = channel::<()>();
        let (started, has_started) = channel();
        let task = ScopedTask::spawn(runtime.handle(), async move {
            let _resource = resource;
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        });
        has_started.recv_timeout(TIMEOUT).unwrap();
        let (unblock, blocked) = channel::<()>();
        let (started, has_started) = channel();
        runtime.spawn(async move {
            started.send(()).unwrap();
            blocked.recv().unwrap();
        });
        has_started.recv_timeout(TIMEOUT).unwrap();
        drop(task);
        assert!(
            released
                .try_recv()
                .is_err_and(|error| error == std::sync::mpsc::TryRecvError::Disconnected)
        );
        unblock.send(()).unwrap();
    }

    #[test]
    fn a_task_can_drop_itself() {
        let runtime = runtime();
        let own_handle = Arc::new(Mutex::new(None::<ScopedTask>));
        let handle = Arc::clone(&own_handle);
        let (resource, released) = channel::<()>();
        let mut locked = own_handle.lock();
        *locked = Some(ScopedTask::spawn(runtime.handle(), async move {
            let _resource = resource;
            let itself = handle.lock().take();
            drop(itself);
            std::future::pending::<()>().await;
        }));
        drop(locked);
        let released = released.recv_timeout(TIMEOUT);
        assert_eq!(released, Err(std::sync::mpsc::RecvTimeoutError::Disconnected));
    }
}
