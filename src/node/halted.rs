//! The future that waits for the end of a node.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::opaque::OpaqueShared;
use crate::api::block_on;
use crate::base::waker_set::WakerSlot;
use crate::error::Error;

/// A future that returns why a node has stopped. Created by [`Node::halted`](crate::Node::halted).
///
/// It does not keep the node open, and it can be polled again after completion.
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// let halted = node.halted();
/// std::thread::spawn(move || eprintln!("the store has stopped: {}", halted.wait()));
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Halted {
    shared: OpaqueShared,
    waker: WakerSlot,
}

impl Halted {
    pub(super) fn new(shared: &OpaqueShared) -> Self {
        Self { shared: shared.clone(), waker: WakerSlot::new(&shared.end_wakers) }
    }

    /// Blocks the thread until the node stops.
    ///
    /// Do not use this on a thread of an async runtime: await the future there.
    pub fn wait(self) -> Error {
        let shared = Arc::clone(&self.shared);
        self.block(None).unwrap_or_else(|| shared.shutdown_error())
    }

    /// Like [`wait`](Self::wait), but returns `None` if the node still runs after `timeout`.
    pub fn wait_timeout(self, timeout: Duration) -> Option<Error> {
        self.block(Some(timeout))
    }

    fn block(mut self, timeout: Option<Duration>) -> Option<Error> {
        let shared = Arc::clone(&self.shared);
        block_on(&*shared, timeout, |context| Pin::new(&mut self).poll(context))
    }
}

impl Future for Halted {
    type Output = Error;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Error> {
        // Register the waker before checking `has_ended`. The node sets that flag first and then
        // wakes the tasks, so this order cannot miss a wake-up.
        self.waker.set(context.waker());
        if self.shared.has_ended() {
            Poll::Ready(self.shared.shutdown_error())
        } else {
            Poll::Pending
        }
    }
}

impl fmt::Debug for Halted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Halted").field("name", &self.shared.name).finish_non_exhaustive()
    }
}
