//! Feeds: the changes of a cache that an index or a controller has not taken yet.
//!
//! A callback receives changes when some task runs the cache. The consumer of a feed takes them
//! when it needs them, on its own thread. So an index is current in each look-up, and a controller
//! takes a key only when it has room for another call.

use std::mem;
use std::ops::Bound;
use std::task::Waker;

use super::differences::Differences;
use super::{Cache, CacheChange};
use crate::base::waker_set::WakerSlot;
use crate::error::{Error, Result};
use crate::mvcc::KeyValue;

/// The size of the skipped versions that a feed keeps.
const MAX_SKIPPED_BYTES: usize = 4 << 20;

/// The memory of a skipped version in addition to its key and its value.
const SKIPPED_OVERHEAD_BYTES: usize = 64;

/// The changes of a cache for one consumer, merged by key. It begins with a put for each key.
pub(crate) struct ChangeFeed {
    cache: Cache,
    /// The position of the feed in `CacheState::feeds`.
    slot: usize,
    waker: WakerSlot,
}

/// Which of the versions that the merging skips a feed keeps for its consumer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeptVersions {
    None,
    /// Those of keys that were created and deleted again, without their values.
    VanishedKeys,
    All,
}

/// The part of a feed that the lock of its cache protects.
pub(super) struct FeedState {
    differences: Differences,
    /// The key that was taken last. The next one follows it, so that busy keys starve no other.
    last_key: Vec<u8>,
    /// The versions that the merging has skipped, although readers of the cache may have seen them.
    skipped: Vec<KeyValue>,
    /// The size of all versions that were skipped since the last call of `take_skipped`.
    skipped_bytes: usize,
    kept: KeptVersions,
}

impl FeedState {
    pub(super) fn push(&mut self, change: CacheChange) {
        let Some(skipped) = self.differences.push(change) else { return };
        let skipped = match self.kept {
            KeptVersions::All => skipped,
            KeptVersions::VanishedKeys if !self.differences.by_key.contains_key(skipped.key()) => {
                skipped.without_value().detached()
            }
            KeptVersions::VanishedKeys | KeptVersions::None => return,
        };
        let bytes = skipped.key().len() + skipped.value().len() + SKIPPED_OVERHEAD_BYTES;
        self.skipped_bytes = self.skipped_bytes.saturating_add(bytes);
        if self.skipped_bytes <= MAX_SKIPPED_BYTES {
            self.skipped.push(skipped);
        }
    }

    fn pop(&mut self) -> Option<CacheChange> {
        let changes = &mut self.differences.by_key;
        let later = (Bound::Excluded(&self.last_key), Bound::Unbounded);
        let next = changes.extract_if(later, |_, _| true).next();
        let (key, change) = next.or_else(|| changes.pop_first())?;
        self.last_key = key;
        Some(change)
    }
}

impl ChangeFeed {
    pub(crate) fn new(cache: &Cache, kept: KeptVersions) -> Result<Self> {
        let slot = cache.update(|state| {
            let put = |kv: &KeyValue| (kv.key().to_vec(), repetition(kv));
            let differences = Differences { by_key: state.kvs().map(put).collect() };
            state.feeds.insert(FeedState {
                differences,
                last_key: Vec::new(),
                skipped: Vec::new(),
                skipped_bytes: 0,
                kept,
            })
        })?;
        Ok(Self { cache: cache.clone(), slot, waker: WakerSlot::new(&cache.shared.wakers) })
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Updates the cache. `waker` is woken when it can change again.
    pub(crate) fn follow(&mut self, waker: &Waker) -> Result<()> {
        self.waker.set(waker);
        self.cache.update(|_| ())
    }

    /// Takes up to `limit` changes, without an update of the cache. This wakes no task.
    pub(crate) fn take(&self, limit: usize) -> Vec<CacheChange> {
        let mut state = self.cache.shared.state.lock();
        std::iter::from_fn(|| state.feeds[self.slot].pop()).take(limit).collect()
    }

    /// Takes all changes, like [`take`](Self::take). Also returns the keys that cannot be read.
    pub(crate) fn take_all(&self) -> (impl Iterator<Item = CacheChange>, Vec<(Vec<u8>, Error)>) {
        let mut state = self.cache.shared.state.lock();
        (state.feeds[self.slot].differences.take_all(), state.unreadable_keys())
    }

    /// Takes the skipped versions that the feed has kept. Also returns whether it has kept all.
    pub(crate) fn take_skipped(&self) -> (Vec<KeyValue>, bool) {
        let mut state = self.cache.shared.state.lock();
        let feed = &mut state.feeds[self.slot];
        (mem::take(&mut feed.skipped), mem::take(&mut feed.skipped_bytes) <= MAX_SKIPPED_BYTES)
    }

    /// Returns the current version of a key. The next change of that key starts from this version.
    pub(crate) fn take_key(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.cache.read_current(|state| {
            let kv = state.get(key)?;
            state.feeds[self.slot].differences.by_key.remove(key);
            Ok(kv)
        })
    }

    /// Adds a put for each key that has no change.
    pub(crate) fn repeat_all(&self) {
        let mut state = self.cache.shared.state.lock();
        let mut differences = mem::take(&mut state.feeds[self.slot].differences);
        for kv in state.kvs() {
            differences.by_key.entry(kv.key().to_vec()).or_insert_with(|| repetition(kv));
        }
        state.feeds[self.slot].differences = differences;
    }
}

impl Drop for ChangeFeed {
    fn drop(&mut self) {
        // Free the changes after the lock is released, because they can be many.
        let state = self.cache.shared.state.lock().feeds.remove(self.slot);
        drop(state);
    }
}

/// Returns a put that changes nothing. Unlike a creation, it does not cancel out with a deletion.
fn repetition(kv: &KeyValue) -> CacheChange {
    CacheChange::Put { kv: kv.clone(), prev: Some(kv.clone()) }
}
