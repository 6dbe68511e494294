//! Waiting for changes of wait queues.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::{WaitQueueEntry, is_entry_of_any_wait_queue};
use crate::api::watch::{Watch, Watcher};
use crate::error::Result;
use crate::ids::Revision;
use crate::managed_lease::WakerSlot;
use crate::mvcc::{Event, KeyRange};

/// A future that completes when an entry should check its wait queue again.
///
/// It does not detect the end of the session, because everything that waits runs in
/// [`SessionRef::run`](crate::coordination::SessionRef::run).
pub(in crate::coordination) struct WaitQueueChanged {
    entry: Arc<WaitQueueEntry>,
    /// Woken when the entry is removed.
    removal_waker: WakerSlot,
    /// Only changes after this revision count.
    revision: Revision,
    /// Each watcher with the predicate that selects the relevant events.
    watchers: Vec<(Watcher, EventPredicate)>,
}

type EventPredicate = Box<dyn Fn(&Event) -> bool + Send + Sync>;

impl WaitQueueChanged {
    /// Waits until the key of `entry` changes after `revision`.
    pub(super) fn new(entry: &Arc<WaitQueueEntry>, revision: Revision) -> Result<Self> {
        let (removal_waker, watchers) = (WakerSlot::new(&entry.removal_wakers), Vec::new());
        let changed = Self { entry: Arc::clone(entry), removal_waker, revision, watchers };
        let own_key = entry.store.watch(entry.key.clone());
        let entry = Arc::clone(entry);
        changed.or_event(own_key, move |event| !entry.matches(event.kv()))
    }

    /// Also completes when the key in `blocker` is no longer a wait queue entry.
    ///
    /// A key that was overwritten without its lease may stay forever, but no longer blocks.
    pub(in crate::coordination) fn or_left(self, blocker: KeyRange) -> Result<Self> {
        let watch = self.entry.store.watch(blocker);
        self.or_event(watch, |event| !is_entry_of_any_wait_queue(event.kv()))
    }

    /// Also completes after an event of `watch` that satisfies `is_relevant`.
    pub(in crate::coordination) fn or_event(
        mut self,
        watch: Watch,
        is_relevant: impl Fn(&Event) -> bool + Send + Sync + 'static,
    ) -> Result<Self> {
        let watcher = watch.from_revision(self.revision.next()).start()?;
        self.watchers.push((watcher, Box::new(is_relevant)));
        Ok(self)
    }
}

impl Future for WaitQueueChanged {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { entry, removal_waker, watchers, .. } = self.get_mut();
        // Set the waker first. Otherwise the entry could be lost unnoticed after the check.
        removal_waker.set(context.waker());
        if entry.is_removed() {
            return Poll::Ready(Ok(()));
        }
        for (watcher, is_relevant) in watchers {
            let event = watcher.poll_event(context, &**is_relevant);
            if event.is_ready() {
                return event;
            }
        }
        Poll::Pending
    }
}
