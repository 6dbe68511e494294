//! Loads what the index has for several keys into the processor's cache, before they are changed.
//!
//! The lookup of a key follows about six pointers, and waits for the memory at each. The processor
//! can wait for several loads at once if they do not depend on each other. Each loop below
//! therefore takes one step for all keys. A lock would end this overlap, so the leaves are locked
//! once, in a loop of their own.

use std::hint::black_box;

use smallvec::SmallVec;

use super::index::KeyIndex;
use super::leaf::KeyVersions;

/// The number of keys to prefetch together. Their data fits into the fastest cache.
pub const PREFETCH_KEYS: usize = 16;

/// The size of a cache line on common processors.
pub(super) const CACHE_LINE_BYTES: usize = 64;

/// The number of cache lines of a record to prefetch. The processor streams the rest by itself.
const RECORD_LINES: usize = 6;

type Batch<T> = SmallVec<[T; PREFETCH_KEYS]>;

impl KeyIndex {
    /// Prefetches what a put reads: the newest record of each key, and its list of versions.
    pub(super) fn prefetch_newest<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.prefetch(keys, |slots| {
            let records: Batch<_> = slots.iter().map(|slot| slot.newest().as_bytes()).collect();
            for line in (0..RECORD_LINES).map(|line| line * CACHE_LINE_BYTES) {
                for bytes in &records {
                    black_box(bytes.get(line.min(bytes.len() - 1)).copied());
                }
            }
        });
    }

    /// Prefetches the list of the versions of each key, but no record.
    pub(super) fn prefetch_versions<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.prefetch(keys, |_| ());
    }

    /// Loads the leaves and the slots of some keys into the cache, and then visits the slots.
    ///
    /// Only the writer may call this, because it locks several leaves at once. It cannot block,
    /// since no other thread locks a leaf exclusively.
    fn prefetch<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        visit: impl FnOnce(&[KeyVersions<'_>]),
    ) {
        let keys: Batch<_> = keys.collect();
        if keys.len() < 2 {
            return;
        }
        let tree = self.tree.read();
        let leaves: Batch<_> = keys.iter().map(|key| tree.leaf_of(key)).collect();
        for leaf in &leaves {
            black_box(leaf.is_locked());
        }
        let leaves: Batch<_> = leaves.iter().map(|leaf| leaf.read()).collect();
        leaves.iter().for_each(|leaf| leaf.prefetch_heads());
        let slots = leaves.iter().zip(&keys).filter_map(|(leaf, key)| leaf.likely_slot(key));
        let slots: Batch<_> = slots.collect();
        visit(&slots);
        let older: Batch<_> = slots.iter().filter_map(|slot| slot.older()).collect();
        for older in &older {
            black_box(older.len());
        }
    }
}
