//! Loads what the index has for several keys into the processor's cache, before they are changed.
//!
//! The lookup of a key follows about six pointers, and waits for the memory at each. The processor
//! can wait for several loads at once if they do not depend on each other. Each loop below
//! therefore takes one step for all keys. A lock would end this overlap, so the leaves are locked
//! once, in a loop of their own.

use std::hint::black_box;

use smallvec::SmallVec;

use super::index::KeyIndex;
use super::record::Record;

/// The number of keys to prefetch together. Their data fits into the fastest cache.
pub const PREFETCH_KEYS: usize = 16;

/// The size of a cache line on common processors.
pub(super) const CACHE_LINE_BYTES: usize = 64;

type Batch<T> = SmallVec<[T; PREFETCH_KEYS]>;

impl KeyIndex {
    /// Prefetches the newest version of each key, and up to `oldest` of its oldest versions.
    ///
    /// Only the writer may call this, because it locks several leaves at once. It cannot block,
    /// since no other thread locks a leaf exclusively.
    pub(super) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, oldest: usize) {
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
        slots.iter().for_each(|slot| prefetch_record(slot.newest()));
        let older: Batch<_> = slots.iter().filter_map(|slot| slot.older()).collect();
        for older in &older {
            black_box(older.len());
        }
        for older in &older {
            older.iter_from(0).take(oldest).for_each(prefetch_record);
        }
    }
}

/// Prefetches the header of a record and the start of its key, which may be in the next line.
fn prefetch_record(record: &Record) {
    let bytes = record.as_bytes();
    black_box((bytes.first().copied(), bytes.get(CACHE_LINE_BYTES - 1).copied()));
}
