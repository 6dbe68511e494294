//! The content of a cache, and how it is kept up to date.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::mem;
use std::ops::Bound;
use std::task::{Poll, Waker};

use super::callbacks::{CacheCallback, CacheChange, CacheNotification, CallbackQueue};
use crate::api::call::yield_now;
use crate::api::watch::{Listing, WatchEnd, Watcher};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{Event, EventKind, KeyRange, KeyValue, STEP_KEYS};

/// The part of a cache that its lock protects.
pub(super) struct CacheState {
    watcher: Watcher,
    kvs: BTreeSet<CacheEntry>,
    /// The store revision that `kvs` reflects.
    revision: Revision,
    /// The revision of the last change. When `replace` finds a change by reading the whole range
    /// again, the real revision is unknown, so this is the revision of that read.
    last_change: Revision,
    /// The last time at which the cache had applied all events of its watcher.
    pub(super) watched_at: Instant,
    /// Whether the cache is waiting for a new listing because its watcher ended after `watched_at`.
    pub(super) is_relisting: bool,
    pub(super) callback_queue: CallbackQueue,
}

/// A key-value pair that compares by its key alone. A set of these works like a map, without a
/// second copy of each key.
struct CacheEntry(KeyValue);

pub(super) type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Returns the bounds of `range`, or `None` if the range is empty.
pub(super) fn key_bounds(range: &KeyRange) -> Option<KeyBounds<'_>> {
    let start = range.start();
    if range.single().is_some() {
        return Some((Bound::Included(start), Bound::Included(start)));
    }
    match range.end() {
        Some(end) => (start < end).then_some((Bound::Included(start), Bound::Excluded(end))),
        None => Some((Bound::Included(start), Bound::Unbounded)),
    }
}

/// Returns whether reading the range again can restore a cache whose watcher stopped with `end`.
///
/// If the members have refused this client, the read succeeds once they accept the client again.
fn can_relist(end: &WatchEnd) -> bool {
    match end {
        WatchEnd::Compacted(_) => true,
        WatchEnd::Failed(error) => error.is_refused(),
        _ => false,
    }
}

impl CacheState {
    /// Creates the state from the keys in `listing`. Yields to other tasks every `STEP_KEYS` keys.
    pub(super) async fn new(listing: Listing, now: Instant) -> Self {
        let Listing { header, kvs: listed, watcher } = listing;
        let mut kvs = BTreeSet::new();
        for kv in listed {
            kvs.insert(CacheEntry(kv));
            if kvs.len().is_multiple_of(STEP_KEYS) {
                yield_now().await;
            }
        }
        Self {
            watcher,
            kvs,
            revision: header.revision,
            last_change: header.revision,
            watched_at: now,
            is_relisting: false,
            callback_queue: CallbackQueue::default(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn last_change(&self) -> Revision {
        self.last_change
    }

    pub(super) fn len(&self) -> usize {
        self.kvs.len()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.kvs.get(key).map(|entry| &entry.0)
    }

    pub(super) fn range(&self, bounds: KeyBounds<'_>) -> Vec<KeyValue> {
        self.kvs.range::<[u8], _>(bounds).map(|entry| entry.0.clone()).collect()
    }

    /// Adds a callback, which first receives the current keys and then the later changes.
    pub(super) fn add_callback(&mut self, callback: CacheCallback) {
        let kvs = self.kvs.iter().map(|entry| entry.0.clone()).collect();
        self.callback_queue.push(CacheNotification::NewCallback(callback, kvs));
    }

    /// Makes the watcher report its current revision, even if the range has not changed.
    pub(super) fn request_progress(&mut self) {
        self.watcher.request_progress();
    }

    /// Applies all available changes. `waker` is woken when there are more.
    pub(super) fn read_watcher(&mut self, waker: &Waker, now: Instant) -> Result<()> {
        loop {
            match self.watcher.pull_matched(Some(waker)) {
                Ok(Some(batch)) => {
                    for event in batch {
                        self.apply(&event);
                    }
                }
                Ok(None) => {
                    self.watched_at = now;
                    self.is_relisting = false;
                    break;
                }
                Err(end) if !can_relist(&end) => return Err(end.into()),
                Err(_) => match self.watcher.poll_relist(Some(waker))? {
                    Poll::Ready((revision, current)) => self.replace(revision, current),
                    Poll::Pending => {
                        self.is_relisting = true;
                        break;
                    }
                },
            }
        }

        let last = self.watcher.next_revision().get().checked_sub(1);
        self.revision = Revision::new(last.expect("the watcher starts after the listing"));
        Ok(())
    }

    fn apply(&mut self, event: &Event) {
        let revision = event.revision();
        match event.kind() {
            // Copy the record. A shared record would keep its whole page in memory, including the
            // records of other keys.
            EventKind::Put => self.put(event.kv().detached(), revision),
            EventKind::Delete => {
                if let Some(CacheEntry(prev)) = self.kvs.take(event.key()) {
                    self.record_change(CacheChange::Delete { prev, revision }, revision);
                }
            }
        }
    }

    fn put(&mut self, kv: KeyValue, revision: Revision) {
        let prev = self.kvs.replace(CacheEntry(kv.clone())).map(|entry| entry.0);
        self.record_change(CacheChange::Put { kv, prev }, revision);
    }

    fn record_change(&mut self, change: CacheChange, revision: Revision) {
        self.last_change = revision;
        if self.callback_queue.has_callbacks() {
            self.callback_queue.push(CacheNotification::Change(change));
        }
    }

    /// Replaces the content, after a compaction has removed changes that the cache had not read.
    ///
    /// Reports the differences as changes. The keys of `current` must be in ascending order.
    fn replace(&mut self, revision: Revision, current: Vec<KeyValue>) {
        let mut previous = mem::take(&mut self.kvs).into_iter().peekable();
        let record_deletion = |state: &mut Self, CacheEntry(prev): CacheEntry| {
            state.record_change(CacheChange::Delete { prev, revision }, revision);
        };
        for kv in current {
            while let Some(entry) = previous.next_if(|entry| entry.0.key() < kv.key()) {
                record_deletion(self, entry);
            }
            match previous.next_if(|entry| entry.0.key() == kv.key()) {
                Some(unchanged) if unchanged.0.mod_revision() == kv.mod_revision() => {
                    self.kvs.insert(CacheEntry(kv));
                }
                prev => {
                    self.kvs.insert(CacheEntry(kv.clone()));
                    let prev = prev.map(|entry| entry.0);
                    self.record_change(CacheChange::Put { kv, prev }, revision);
                }
            }
        }
        for entry in previous {
            record_deletion(self, entry);
        }
    }
}

impl Borrow<[u8]> for CacheEntry {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}

impl Ord for CacheEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for CacheEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for CacheEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for CacheEntry {}
