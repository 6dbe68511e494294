//! Waiting for changes of wait queues.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::WaitQueueEntry;
use crate::api::watch::{Watch, Watcher};
use crate::api::{Event, FenceChanged};
use crate::base::ids::Revision;
use crate::error::Result;

/// A future that completes when an entry should check its wait queue again.
///
/// It does not detect the end of the session: see [`FenceChanged`].
pub(in crate::coordination) struct WaitQueueChanged {
    own_key: FenceChanged,
    /// Only changes after this revision count.
    revision: Revision,
    watchers: Vec<FilteredWatcher>,
}

/// A watcher, with the predicate that selects its relevant events.
struct FilteredWatcher {
    watcher: Watcher,
    is_relevant: Box<dyn Fn(&Event) -> bool + Send + Sync>,
}

impl WaitQueueChanged {
    /// Creates a future that completes when the key of `entry` changes after `revision`.
    pub(in crate::coordination) fn new(entry: &WaitQueueEntry, revision: Revision) -> Result<Self> {
        let own_key = entry.changed_after(revision)?;
        Ok(Self { own_key, revision, watchers: Vec::new() })
    }

    /// Makes the future also complete when `watch` delivers an event that satisfies `is_relevant`.
    pub(in crate::coordination) fn or_event(
        mut self,
        watch: Watch,
        is_relevant: impl Fn(&Event) -> bool + Send + Sync + 'static,
    ) -> Result<Self> {
        let watcher = watch.from_revision(self.revision.next()).start()?;
        self.watchers.push(FilteredWatcher { watcher, is_relevant: Box::new(is_relevant) });
        Ok(self)
    }
}

impl Future for WaitQueueChanged {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { own_key, watchers, .. } = self.get_mut();
        if let ready @ Poll::Ready(_) = Pin::new(own_key).poll(context) {
            return ready;
        }
        for FilteredWatcher { watcher, is_relevant } in watchers {
            let event = watcher.poll_event(context, &**is_relevant);
            if event.is_ready() {
                return event;
            }
        }
        Poll::Pending
    }
}
