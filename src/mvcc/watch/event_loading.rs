//! Loads evicted values for watch events. The watcher waits until the node has read the values.
//!
//! The watcher does not advance meanwhile, so garbage collection keeps its history as usual.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use super::group::WatcherSlot;
use super::{ChangesQuery, WatchHub};
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{ChangesPage, Event, KeyValue, KeyValues, MissingValues, Position};

/// Asks the node for values, and returns the future of its response.
pub type ValueLoader = Box<dyn Fn(MissingValues) -> LoadingValues + Send + Sync>;

type LoadingValues = Pin<Box<dyn Future<Output = Result<Vec<KeyValue>>> + Send>>;

/// The pages of events that wait for values from disk, by watcher ID.
///
/// A page is not a field of its watcher, because few watchers ever wait for values.
pub(super) type LoadingPages = BTreeMap<u64, LoadingPage>;

/// Events that were read from the position `from`, and the pending request for their values.
pub(super) struct LoadingPage {
    from: Position,
    page: ChangesPage,
    values: LoadingValues,
}

/// The reason why `read_page` returned no events.
pub(super) enum NoPage {
    /// Values are being read from disk. The watcher is notified when they arrive.
    Loading,
    /// The read must be repeated.
    Again,
    Compacted(Revision),
    Failed(Error),
}

impl WatchHub {
    /// Reads the next changes of a watcher, with all values.
    ///
    /// `is_loading` must be true if the previous call for this watcher returned
    /// [`NoPage::Loading`].
    pub(super) fn read_page(
        &self,
        slot: &Arc<WatcherSlot>,
        query: &ChangesQuery<'_>,
        is_loading: bool,
        consumer: Option<&Waker>,
    ) -> Result<ChangesPage, NoPage> {
        let loading = if is_loading { self.loading.lock().remove(&slot.id) } else { None };
        let mut loading = match loading.filter(|loading| loading.from == query.from) {
            Some(loading) => loading,
            None => {
                let mut page = self.reader.changes(query).map_err(NoPage::Compacted)?;
                let Some(missing) = self.fill_cached(&mut page.events)? else { return Ok(page) };
                let load = self.loader.get().expect("a handle has started the watcher");
                LoadingPage { from: query.from, page, values: load(missing) }
            }
        };

        if let Some(consumer) = consumer {
            slot.set_waker(consumer);
        }
        let waker = Waker::from(Arc::clone(slot));
        match loading.values.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(Ok(whole)) => {
                loading.page.events.replace_stubs(whole);
                Ok(loading.page)
            }
            Poll::Ready(Err(error)) if error.kind() == ErrorKind::Timeout => Err(NoPage::Again),
            Poll::Ready(Err(error)) => Err(NoPage::Failed(error)),
            Poll::Pending => {
                self.loading.lock().insert(slot.id, loading);
                Err(NoPage::Loading)
            }
        }
    }

    /// Fills in the values of `events` that are in the page cache, and returns the keys that still
    /// lack their values.
    fn fill_cached(&self, events: &mut Vec<Event>) -> Result<Option<MissingValues>, NoPage> {
        if !self.reader.may_have_stubs() {
            return Ok(None);
        }
        // Find the oldest revision that the events need. An event with a previous value also needs
        // the revision before its own.
        let oldest = |event: &Event| event.revision().get() - u64::from(event.prev().is_some());
        let oldest = Revision::new(events.iter().map(oldest).min().unwrap_or(0));
        self.reader.fill_cached(oldest, events).map_err(|_| NoPage::Again)
    }
}

impl Wake for WatcherSlot {
    fn wake(self: Arc<Self>) {
        self.notify_and_wake();
    }
}
