//! The pending requests of a link, as futures that the link polls itself.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::waker_set::WakerSet;
use crate::client::frame::MemberMessage;
use crate::mvcc::watch::NotifierQueue;

/// A set of futures. Each produces one message for the client.
///
/// The memory of a link is bounded only if a cancelled request is freed immediately. `async_task`
/// and an abortable future in a `FuturesUnordered` keep it until the link reaches its queued poll,
/// and a client can cancel requests faster than that.
#[derive(Default)]
pub(super) struct LinkTasks {
    tasks: BTreeMap<u64, LinkTask>,
    /// The ids of the tasks that were woken.
    ready: Arc<NotifierQueue>,
    /// The total size of the tasks' requests.
    bytes: usize,
}

struct LinkTask {
    future: Pin<Box<dyn Future<Output = MemberMessage> + Send>>,
    waker: Arc<LinkTaskWaker>,
    bytes: usize,
}

struct LinkTaskWaker {
    id: u64,
    is_queued: AtomicBool,
    ready: Arc<NotifierQueue>,
}

impl Wake for LinkTaskWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::SeqCst) {
            let link_waker = self.ready.push(self.id);
            if let Some(waker) = link_waker {
                waker.wake();
            }
        }
    }
}

impl LinkTasks {
    /// Adds a task for a request of `bytes` bytes. It replaces a task with the same id.
    pub(super) fn spawn(
        &mut self,
        id: u64,
        bytes: usize,
        future: impl Future<Output = MemberMessage> + Send + 'static,
    ) {
        self.cancel(id);
        let waker = Arc::new(LinkTaskWaker {
            id,
            is_queued: AtomicBool::new(true),
            ready: Arc::clone(&self.ready),
        });
        self.tasks.insert(id, LinkTask { future: Box::pin(future), waker, bytes });
        self.bytes += bytes;
        // Do not wake the link: `spawn` is called only while the link is being polled.
        let _ = self.ready.push(id);
    }

    pub(super) fn cancel(&mut self, id: u64) {
        if let Some(task) = self.tasks.remove(&id) {
            self.bytes -= task.bytes;
        }
    }

    /// Polls the next task that was woken, and returns its message if it is complete.
    pub(super) fn poll_next(&mut self) -> Option<MemberMessage> {
        let id = self.ready.next(None)?;
        let task = self.tasks.get_mut(&id)?;
        task.waker.is_queued.store(false, Ordering::SeqCst);
        let waker = Waker::from(Arc::clone(&task.waker));
        let Poll::Ready(message) = task.future.as_mut().poll(&mut Context::from_waker(&waker))
        else {
            return None;
        };
        self.cancel(id);
        Some(message)
    }

    pub(super) fn ready(&self) -> &NotifierQueue {
        &self.ready
    }

    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Lets a link run only one long read (a scan) at a time, because each scan collects its result in
/// memory.
///
/// The semaphore of `async_lock` can starve a waiter, and its mutex reads the real clock. Both call
/// wakers under a lock, which [`WakerSet`] must not.
#[derive(Default)]
pub(super) struct ScanLock {
    is_taken: AtomicBool,
    waiting: Arc<WakerSet>,
}

/// Releases the `ScanLock` when it is dropped.
struct ScanGuard<'a>(&'a ScanLock);

impl ScanLock {
    /// Waits until no other scan of the link runs, and then runs `scan`.
    pub(super) async fn run<R>(&self, scan: impl Future<Output = R>) -> R {
        let try_take = || !self.is_taken.swap(true, Ordering::SeqCst);
        self.waiting.wait_until(try_take).await;
        let _guard = ScanGuard(self);
        scan.await
    }
}

impl Drop for ScanGuard<'_> {
    fn drop(&mut self) {
        self.0.is_taken.store(false, Ordering::SeqCst);
        WakerSet::wake(&self.0.waiting);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::api::call::yield_now;

    #[test]
    fn scans_run_in_the_order_of_their_arrival() {
        let lock = Arc::new(ScanLock::default());
        let mut tasks = LinkTasks::default();
        for id in 1..=5 {
            let lock = Arc::clone(&lock);
            tasks.spawn(id, 0, async move {
                lock.run(yield_now()).await;
                MemberMessage::Reply { id, response: crate::requests::Response::Done }
            });
        }
        let ids = (0..100).filter_map(|_| match tasks.poll_next() {
            Some(MemberMessage::Reply { id, .. }) => Some(id),
            _ => None,
        });
        assert_eq!(Vec::from_iter(ids), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_cancelled_task_frees_its_request_although_its_poll_is_queued() {
        let request = Arc::new(());
        let mut tasks = LinkTasks::default();
        for _ in 0..2 {
            let request = Arc::clone(&request);
            tasks.spawn(7, 100, async move {
                let _request = request;
                pending().await
            });
        }
        assert_eq!((Arc::strong_count(&request), tasks.bytes()), (2, 100));
        tasks.cancel(7);
        assert_eq!((Arc::strong_count(&request), tasks.bytes()), (1, 0));
    }
}
