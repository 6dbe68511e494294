//! Loads the index entries of several keys into the processor's cache, before the keys change.
//!
//! The lookup of a key follows about six pointers, and each of them can be a cache miss. The
//! processor can wait for several loads at once if they do not depend on each other. Each loop
//! below therefore follows one pointer for all keys, before the next loop follows the next pointer.
//! Taking a lock makes the processor wait for its pending loads, so the leaves are locked once, in
//! a loop of their own.

use std::hint::black_box;

use parking_lot::RwLock;
use smallvec::SmallVec;

use super::leaf::{KeyVersions, Leaf};
use super::tree::KeyTree;
use crate::mvcc::record::Record;

/// The number of keys to prefetch together. Their data fits into the fastest cache.
pub const PREFETCH_KEYS: usize = 16;

/// The size of a cache line on common processors.
pub(super) const CACHE_LINE_BYTES: usize = 64;

/// The number of cache lines of a record to prefetch. The processor streams the rest automatically.
const RECORD_LINES: usize = 6;

pub(in crate::mvcc) type Batch<T> = SmallVec<T, PREFETCH_KEYS>;

impl Record {
    pub(in crate::mvcc) fn prefetch(&self) {
        let bytes = self.as_bytes();
        for line in (0..RECORD_LINES).map(|line| line * CACHE_LINE_BYTES) {
            black_box(bytes.get(line.min(bytes.len() - 1)).copied());
        }
    }
}

/// Prefetches what a put reads: the newest record of each key, and its list of versions.
pub(in crate::mvcc) fn prefetch_newest<'k>(tree: &KeyTree, keys: impl Iterator<Item = &'k [u8]>) {
    let keys: Batch<_> = keys.collect();
    if keys.len() > 1 {
        find_leaves(tree, &keys, |slots| slots.iter().for_each(|slot| slot.newest().prefetch()));
    }
}

/// Returns the leaf of each record, and prefetches the older versions of its key.
pub(super) fn leaves_of<'t, 'r>(
    tree: &'t KeyTree,
    records: impl Iterator<Item = &'r Record>,
) -> Batch<&'t RwLock<Leaf>> {
    find_leaves(tree, &records.map(Record::key).collect::<Batch<_>>(), |_| ())
}

/// Returns the leaf of each key. Also prefetches the keys' slots and passes them to `visit`.
///
/// This function locks several leaves at once, so only the writer may call it. The call cannot
/// block, because no other thread locks a leaf exclusively.
fn find_leaves<'t>(
    tree: &'t KeyTree,
    keys: &[&[u8]],
    visit: impl FnOnce(&[KeyVersions<'_>]),
) -> Batch<&'t RwLock<Leaf>> {
    let leaves: Batch<_> = keys.iter().map(|key| tree.leaf_of(key)).collect();
    // Load the lock of each leaf into the cache, without taking it.
    for leaf in &leaves {
        black_box(leaf.is_locked());
    }
    let locked: Batch<_> = leaves.iter().map(|leaf| leaf.read()).collect();
    locked.iter().for_each(|leaf| leaf.prefetch_heads());

    let slots = locked.iter().zip(keys).filter_map(|(leaf, key)| leaf.likely_slot(key));
    let slots: Batch<_> = slots.collect();
    visit(&slots);

    let older: Batch<_> = slots.iter().filter_map(|slot| slot.older()).collect();
    for older in &older {
        black_box(older.len());
    }
    leaves
}
