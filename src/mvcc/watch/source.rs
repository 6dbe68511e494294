//! The interface through which handles watch keys, on a node or on a client.

use std::sync::Arc;
use std::task::Waker;

use super::{
    CursorOutput, Notifier, NotifierQueue, ValueLoader, WatchCanceller, WatchProgress, WatchSpec,
};
use crate::base::ids::Revision;

/// The part of a backend that creates its watchers.
pub trait WatchSource {
    fn watch(&self, spec: &WatchSpec, notifier: Notifier) -> crate::Result<Box<dyn EventCursor>>;

    /// Sets how the watchers of a node request values that are on disk. Only the first call counts.
    fn set_loader(&self, _create: &dyn Fn() -> ValueLoader) {}

    /// Returns the newest known revision. On a node, a watcher that is polled after this call sees
    /// all changes up to that revision. The caller must not hold any lock that a waker could take.
    fn catch_up(&self) -> Revision;

    /// Returns the revision that a watch set reports as progress, which is at least `goal`.
    fn progress_revision(&self, _goal: Revision) -> Revision {
        self.catch_up()
    }

    /// Returns whether some watcher may have failed, even if `catch_up` returns no new revision.
    fn is_interrupted(&self) -> bool {
        false
    }

    fn has_leader(&self) -> bool;

    /// Returns whether all watchers have ended, because the backend has shut down.
    fn is_shut_down(&self) -> bool;

    /// Creates the notifier queue of a watch set. Returns its ID and the queue.
    fn add_queue(&self) -> (u64, Arc<NotifierQueue>);

    /// Removes the queue of a consumer that was dropped.
    fn remove_queue(&self, id: u64);
}

/// The position of one watcher in the events of its range.
pub trait EventCursor: Send + Sync {
    /// Returns the range and the options of the watcher, without its first revision.
    fn spec(&self) -> WatchSpec;

    /// Returns the revision that was current when the watcher was created.
    fn created_revision(&self) -> Revision;

    /// Returns the first revision that is not delivered completely.
    ///
    /// All earlier events were delivered. With fragments, some events of this revision may have
    /// been delivered too.
    fn next_revision(&self) -> Revision;

    /// Skips all events before `revision`, because the caller knows them already.
    fn skip_to(&mut self, revision: Revision);

    /// Requests one progress notification. The watcher sends it once there are no more events to
    /// deliver.
    fn request_progress(&mut self);

    /// Returns a handle that ends the watcher from any thread.
    fn canceller(&self) -> WatchCanceller;

    /// Notifies the shared queue of the watcher, as if there were something to read.
    fn notify(&self);

    /// Makes the watcher idle if it has delivered everything up to `matched`, or else notifies it.
    ///
    /// `matched` comes from [`WatchSource::catch_up`]. A watcher that waits for a future revision
    /// becomes idle too.
    fn idle_or_notify(&mut self, matched: Revision) -> WatchProgress;

    /// Makes the watcher idle if it has nothing left to deliver, or else queues it again.
    ///
    /// Must be called after each delivery of a watcher that shares its queue with other watchers.
    /// Otherwise the watcher is not notified of later changes.
    fn requeue(&mut self);

    /// Returns the next output. If it is `Pending`, `waker` is woken when there may be more.
    ///
    /// A call without a waker does not replace the waker of a waiting task.
    fn poll(&mut self, waker: Option<&Waker>) -> CursorOutput;

    /// Like [`poll`](Self::poll) without a waker. On a node, a page ends once it has `max_bytes`.
    fn poll_page(&mut self, _max_bytes: usize) -> CursorOutput {
        self.poll(None)
    }

    /// Returns the sub-revision at which the watcher continues reading.
    ///
    /// The main revision is the last batch's `upto` plus one. Call this only for a watcher that
    /// [sends pages](WatchSpec::sends_pages).
    fn next_index(&self) -> u32;
}
