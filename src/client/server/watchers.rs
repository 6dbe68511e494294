//! The member's side of a link's watchers.
//!
//! A watcher buffers no events. It reads one page of events each time the client requests (*pulls*)
//! one.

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
    /// The total size of the watchers, which counts towards the link's limit.
    bytes: usize,
}

struct LinkWatcher {
    cursor: Box<dyn EventCursor>,
    /// Whether the client waits for a page.
    is_pulled: bool,
    bytes: usize,
}

impl LinkWatchers {
    /// Starts a watcher and requests its first page. Replaces any existing watcher with the same
    /// id.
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
            // Queue the watcher for a poll, because notifications were ignored while no page was
            // requested.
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
    pub(super) fn poll_next(&mut self, page_bytes: usize) -> Option<MemberMessage> {
        let id = self.ready.next(None)?;
        let watcher = self.watchers.get_mut(&id).filter(|watcher| watcher.is_pulled)?;
        let error = match watcher.cursor.poll_page(page_bytes) {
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
            CursorOutput::Failed(error) => error,
            CursorOutput::NoLeader | CursorOutput::Cancelled | CursorOutput::ShutDown => {
                Error::closed()
            }
        };
        self.cancel(id);
        Some(MemberMessage::Reply { id, response: Response::Failed(error) })
    }

    /// Returns whether every watcher with a requested page is idle. A watcher is idle if it has no
    /// events to deliver up to revision `matched`.
    ///
    /// `matched` is the result of `WatchSource::catch_up`.
    ///
    /// Stops at the first watcher that lags, and notifies it.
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
