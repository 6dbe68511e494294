//! A set of tasks that are woken together.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};

use crate::base::application_code::contain_panics;
use crate::base::sync::Mutex;

/// The tasks that wait for one event. Each is woken at most once.
///
/// An `event_listener::Event` calls its wakers under its lock. A waker of the application may panic
/// or poll its task immediately, so this set calls each one without a lock and contains its panic.
#[derive(Debug, Default)]
pub struct WakerSet {
    state: Mutex<WakerSetState>,
}

#[derive(Debug, Default)]
struct WakerSetState {
    wakers: BTreeMap<u64, Waker>,
    /// The last `number` assigned to a [`WakerSlot`]. These numbers are the keys of `wakers`.
    last: u64,
}

impl WakerSet {
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.state.lock().wakers.is_empty()
    }

    /// Wakes all tasks. The caller must hold no lock: a task may run immediately, on this thread.
    pub fn wake(&self) {
        let wakers = std::mem::take(&mut self.state.lock().wakers);
        contain_panics("a waker", wakers.into_values(), |waker: Waker| waker.wake());
    }

    /// Waits until `is_met` returns true. The code that makes it true must wake this set.
    pub async fn wait_until(self: &Arc<Self>, is_met: impl Fn() -> bool) {
        self.wait_for(|| is_met().then_some(())).await;
    }

    /// Like [`wait_until`](Self::wait_until), but waits until `check` returns a value.
    pub async fn wait_for<T>(self: &Arc<Self>, check: impl Fn() -> Option<T>) -> T {
        let mut waker = WakerSlot::new(self);
        poll_fn(|context| {
            // Set the waker first. Otherwise the change could happen unnoticed after the check.
            waker.set(context.waker());
            check().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Allows the set to be used as a single waker, which wakes all of its tasks.
impl Wake for WakerSet {
    fn wake(self: Arc<Self>) {
        Self::wake(&self);
    }
}

/// The place of one task in a [`WakerSet`]. Dropping it removes the task.
#[derive(Debug)]
pub struct WakerSlot {
    set: Arc<WakerSet>,
    number: u64,
}

impl WakerSlot {
    pub fn new(set: &Arc<WakerSet>) -> Self {
        let mut state = set.state.lock();
        state.last += 1;
        Self { set: Arc::clone(set), number: state.last }
    }

    /// Sets the waker that the next [`WakerSet::wake`] calls.
    pub fn set(&mut self, waker: &Waker) {
        let waker = waker.clone();
        let mut state = self.set.state.lock();
        let previous = state.wakers.insert(self.number, waker);
        // Release the lock first, because the old waker's `Drop` code may take locks.
        drop(state);
        drop(previous);
    }
}

impl Drop for WakerSlot {
    fn drop(&mut self) {
        let mut state = self.set.state.lock();
        let waker = state.wakers.remove(&self.number);
        // Release the lock first, because the waker's `Drop` code may take locks.
        drop(state);
        drop(waker);
    }
}
