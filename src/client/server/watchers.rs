//! The watchers of a link. Each reads one page when its client pulls, and keeps no events.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::api::{Store, Watch};
use crate::base::ids::Revision;
use crate::client::frame::MemberMessage;
use crate::error::{Error, Result};
use crate::mvcc::watch::{
    CursorOutput, EventCursor, Notifier, NotifierQueue, WatchProgress, WatchSpec,
};
use crate::requests::Response;

#[derive(Default)]
pub(super) struct LinkWatchers {
    watchers: BTreeMap<u64, LinkWatcher>,
    /// The ids of the watchers that may have a page.
    ready: Arc<NotifierQueue>,
    /// What all watchers count towards the limit of the link.
    bytes: usize,
}

struct LinkWatcher {
    cursor: Box<dyn EventCursor>,
    /// Whether the client waits for a page.
    is_pulled: bool,
    bytes: usize,
}

impl LinkWatchers {
    /// Starts a watcher and requests its first page. It replaces a watcher with the same id.
    pub(super) fn start(
        &mut self,
        store: &Store,
        id: u64,
        spec: WatchSpec,
        bytes: usize,
    ) -> Result<()> {
        self.cancel(id);
        let watch = Watch::from_spec(store, WatchSpec { sends_pages: true, ..spec });
        let cursor = watch.open_cursor(Notifier::Shared(Arc::clone(&self.ready), id))?;
        self.watchers.insert(id, LinkWatcher { cursor, is_pulled: false, bytes });
        self.bytes += bytes;
        self.pull(id);
        Ok(())
    }

    pub(super) fn pull(&mut self, id: u64) {
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|watcher| !watcher.is_pulled) {
            watcher.is_pulled = true;
            // A notification may have been skipped while the watcher was not pulled.
            if let Some(waker) = self.ready.push(id) {
                waker.wake();
            }
        }
    }

    pub(super) fn cancel(&mut self, id: u64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.bytes -= watcher.bytes;
        }
    }

    /// Polls the next watcher that was notified, and returns its message if it has one.
    pub(super) fn poll_next(&mut self) -> Option<MemberMessage> {
        let id = self.ready.next(None)?;
        let watcher = self.watchers.get_mut(&id).filter(|watcher| watcher.is_pulled)?;
        let error = match watcher.cursor.poll(None) {
            CursorOutput::Events { events, upto, .. } => {
                watcher.is_pulled = false;
                return Some(MemberMessage::Page {
                    id,
                    events,
                    next: (upto.next(), watcher.cursor.next_index()),
                });
            }
            CursorOutput::Pending | CursorOutput::Progress(_) => return None,
            CursorOutput::Yield => {
                watcher.cursor.notify();
                return None;
            }
            CursorOutput::Compacted(compacted) => {
                Error::compacted(watcher.cursor.next_revision(), compacted)
            }
            CursorOutput::Failed(error) => error.duplicate(),
            CursorOutput::NoLeader | CursorOutput::Cancelled | CursorOutput::ShutDown => {
                Error::closed()
            }
        };
        self.cancel(id);
        Some(MemberMessage::Reply { id, response: Response::Failed(error) })
    }

    /// Returns whether no pulled watcher has an event up to `matched`, the result of a catch-up.
    ///
    /// Stops at the first watcher that is behind, and notifies it.
    pub(super) fn are_idle(&mut self, matched: Revision) -> bool {
        let mut pulled = self.watchers.values_mut().filter(|watcher| watcher.is_pulled);
        pulled.all(|watcher| watcher.cursor.idle_or_notify(matched) != WatchProgress::Behind)
    }

    pub(super) fn ready(&self) -> &NotifierQueue {
        &self.ready
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
