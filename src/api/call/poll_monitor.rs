//! Records when a loop is woken and when it is polled, for the alarm about a loop that cannot run.

use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use crate::api::Store;
use crate::base::poll_records::PollRecord;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::requests::Backend;

/// Records when a loop is woken and polled, and forwards each wake-up to its task.
pub(crate) struct PollMonitor {
    /// The reference is weak, because the backend stores the wakers of the loop.
    backend: Weak<dyn Backend>,
    record: Arc<PollRecord>,
    /// The waker of the latest poll.
    task: Mutex<Waker>,
}

impl PollMonitor {
    /// Monitors a loop until [`end`](Self::end). `name` and `directory` lack the prefix of `store`.
    pub(crate) fn new(
        store: &Store,
        kind: &'static str,
        name: &[u8],
        directory: &[u8],
    ) -> Arc<Self> {
        let backend = store.backend();
        let prefix = store.scope().prefix();
        let polls = &backend.roles().polls;
        Arc::new(Self {
            backend: Arc::downgrade(backend),
            record: polls.add(kind, &[prefix, name].concat(), &[prefix, directory].concat()),
            task: Mutex::new(Waker::noop().clone()),
        })
    }

    /// Calls `poll`, which polls the loop, with a waker that records each wake-up.
    pub(crate) fn poll<T>(
        self: &Arc<Self>,
        context: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> T,
    ) -> T {
        self.set_task(context.waker());
        self.record.on_poll_began();
        let waker = Waker::from(Arc::clone(self));
        let polled = poll(&mut Context::from_waker(&waker));
        self.record.on_poll_ended(|| self.now());
        polled
    }

    /// Removes the record of a loop that has ended, and drops the waker of its task.
    pub(crate) fn end(&self) {
        if let Some(backend) = self.backend.upgrade() {
            backend.roles().polls.remove(&self.record);
        }
        self.set_task(Waker::noop());
    }

    fn set_task(&self, task: &Waker) {
        let task = task.clone();
        let previous = std::mem::replace(&mut *self.task.lock(), task);
        // Dropping a waker can run code of the application, so the lock is released first.
        drop(previous);
    }

    /// Returns the time of the backend. Without a backend, there are no alarms, so any time works.
    fn now(&self) -> Instant {
        self.backend.upgrade().map_or_else(Instant::default, |backend| backend.now())
    }
}

impl Wake for PollMonitor {
    fn wake(self: Arc<Self>) {
        // Record first. Otherwise the poll could come before the record, which would then stay.
        self.record.on_woken(|| self.now());
        let task = self.task.lock().clone();
        task.wake();
    }
}
