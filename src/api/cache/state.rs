//! The content of a cache, and how it is kept up to date.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Bound;
use std::task::Waker;

use super::callbacks::{CacheCallback, CacheChange, CallbackQueue};
use crate::api::call::yield_now;
use crate::api::watch::{Pull, PullResult, RangeContents, RangeUpdate, Reflector, UnreadableKey};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{Event, EventKind, KeyRange, KeyValue, STEP_KEYS};

/// The part of a cache that its lock protects.
pub(super) struct CacheState {
    reflector: Reflector,
    kvs: BTreeSet<CacheEntry>,
    /// The keys whose current values cannot be read, with the errors. For such a key, `kvs` keeps
    /// the last version that the callbacks have received, if there is one.
    unreadable: BTreeMap<Vec<u8>, Error>,
    /// The store revision that `kvs` reflects.
    revision: Revision,
    /// The revision of the last change. When `replace` finds a change by reading the whole range
    /// again, the real revision is unknown, so this is the revision of that read.
    last_change: Revision,
    /// The last time at which the cache was [current](Self::is_current).
    pub(super) current_at: Instant,
    /// A revision that the cache must reach before it is current again.
    goal: Revision,
    /// Whether a client has stopped applying changes in the background since the last call.
    pub(super) is_unfollowed: bool,
    pub(super) callback_queue: CallbackQueue,
    #[cfg(feature = "serde")]
    pub(super) feeds: slab::Slab<super::feed::FeedState>,
}

/// A key-value pair that compares by its key alone. A set of these works like a map, without a
/// second copy of each key.
#[derive(Clone)]
pub(in crate::api) struct CacheEntry(pub(in crate::api) KeyValue);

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

impl CacheState {
    /// Creates the state from the first listing. Yields to other tasks every `STEP_KEYS` keys.
    pub(super) async fn new(reflector: Reflector, contents: RangeContents, now: Instant) -> Self {
        let RangeContents { revision, kvs: listed, unreadable } = contents;
        let mut kvs = BTreeSet::new();
        for kv in listed {
            kvs.insert(CacheEntry(kv));
            if kvs.len().is_multiple_of(STEP_KEYS) {
                yield_now().await;
            }
        }
        Self {
            reflector,
            kvs,
            unreadable: errors_by_key(unreadable),
            revision,
            last_change: revision,
            current_at: now,
            goal: revision,
            is_unfollowed: false,
            callback_queue: CallbackQueue::default(),
            #[cfg(feature = "serde")]
            feeds: slab::Slab::new(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn last_change(&self) -> Revision {
        self.last_change
    }

    /// Returns whether the cache waits for a new listing, because its watcher has ended.
    pub(super) fn is_relisting(&self) -> bool {
        !self.reflector.is_watching()
    }

    /// Returns whether the cache has all changes, except those that are just arriving.
    pub(super) fn is_current(&self) -> bool {
        !self.is_relisting() && !self.is_unfollowed && self.revision >= self.goal
    }

    /// Records that the cache is stale until it has reached `revision`.
    pub(super) fn set_goal(&mut self, revision: Revision) {
        self.goal = revision;
    }

    /// Returns whether only a newer revision of the store can change the content.
    pub(super) fn is_complete(&self) -> bool {
        !self.is_relisting() && self.unreadable.is_empty()
    }

    /// Fails if the content may be wrong, because the state of the member had diverged.
    pub(super) fn check_not_diverged(&self) -> Result<()> {
        match self.reflector.failure() {
            Some(error) if error.kind() == ErrorKind::Unavailable => Err(error.clone()),
            _ => Ok(()),
        }
    }

    pub(super) fn len(&self) -> usize {
        let never_read = self.unreadable.keys().filter(|key| !self.kvs.contains(key.as_slice()));
        self.kvs.len() + never_read.count()
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        if let Some(error) = self.unreadable.get(key) {
            return Err(error.clone());
        }
        Ok(self.kvs.get(key).map(|entry| entry.0.clone()))
    }

    pub(super) fn range(&self, bounds: KeyBounds<'_>) -> Result<Vec<KeyValue>> {
        if let Some((_, error)) = self.unreadable.range::<[u8], _>(bounds).next() {
            return Err(error.clone());
        }
        Ok(self.kvs.range::<[u8], _>(bounds).map(|entry| entry.0.clone()).collect())
    }

    /// Returns the last readable version of each key, in ascending order.
    pub(super) fn kvs(&self) -> impl Iterator<Item = &KeyValue> {
        self.kvs.iter().map(|entry| &entry.0)
    }

    #[cfg(feature = "serde")]
    pub(super) fn unreadable_keys(&self) -> Vec<(Vec<u8>, Error)> {
        self.unreadable.clone().into_iter().collect()
    }

    /// Adds a callback, which first receives the current keys and then the later changes.
    pub(super) fn add_callback(&mut self, callback: CacheCallback) {
        let kvs = self.kvs().cloned().collect();
        self.callback_queue.push_callback(callback, kvs);
    }

    /// Makes the watcher report its current revision, even if the range has not changed.
    pub(super) fn request_progress(&mut self) {
        self.reflector.request_progress();
    }

    /// Applies all available changes. `waker` is woken when there are more.
    pub(super) fn read_watcher(&mut self, waker: &Waker, now: Instant) -> Result<()> {
        loop {
            match self.reflector.try_pull(Some(waker)) {
                PullResult::Item(RangeUpdate::Changed(batch)) => {
                    for event in batch {
                        self.apply(&event);
                    }
                }
                PullResult::Item(RangeUpdate::Listed(contents)) => self.replace(contents),
                PullResult::Yield => {}
                PullResult::Pending => break,
                PullResult::End(end) => return Err(end.into()),
            }
        }

        let last = self.reflector.next_revision().get().checked_sub(1);
        self.revision = Revision::new(last.expect("the watcher starts after the listing"));
        if self.is_current() {
            self.current_at = now;
        }
        Ok(())
    }

    fn apply(&mut self, event: &Event) {
        let revision = event.revision();
        let previous_error = self.unreadable.remove(event.key());
        if previous_error.is_some() {
            self.last_change = revision;
        }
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
        #[cfg(feature = "serde")]
        for (_, feed) in &mut self.feeds {
            feed.push(change.clone());
        }
        if self.callback_queue.has_callbacks() {
            self.callback_queue.push_change(change);
        }
    }

    /// Replaces the content with a new listing, and reports the differences as changes.
    fn replace(&mut self, RangeContents { revision, kvs: current, unreadable }: RangeContents) {
        let unreadable = errors_by_key(unreadable);
        if !unreadable.keys().eq(self.unreadable.keys()) {
            self.last_change = revision;
        }
        self.unreadable = unreadable;

        let mut previous = mem::take(&mut self.kvs).into_iter().peekable();
        for kv in current {
            while let Some(entry) = previous.next_if(|entry| entry.0.key() < kv.key()) {
                self.on_unlisted(entry, revision);
            }
            match previous.next_if(|entry| entry.0.key() == kv.key()) {
                Some(unchanged) if unchanged.0 == kv => {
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
            self.on_unlisted(entry, revision);
        }
    }

    /// Handles an old entry for which the listing at `revision` has no value.
    fn on_unlisted(&mut self, entry: CacheEntry, revision: Revision) {
        if self.unreadable.contains_key(entry.0.key()) {
            self.kvs.insert(entry);
        } else {
            self.record_change(CacheChange::Delete { prev: entry.0, revision }, revision);
        }
    }
}

fn errors_by_key(unreadable: Vec<UnreadableKey>) -> BTreeMap<Vec<u8>, Error> {
    unreadable.into_iter().map(|key| (key.kv.key().to_vec(), key.error)).collect()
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
