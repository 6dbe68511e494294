//! Reads the changes of a range from the index, by merging the versions of its keys.
//!
//! A merge begins with the first requested version of each key, and fetches further versions only
//! when it reaches them. A query that ends early therefore wastes little, however long the
//! histories of the keys are. The merge holds no lock between its fetches.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use super::CHUNK_RECORDS;
use crate::base::ids::Revision;
use crate::mvcc::index::leaf::Leaf;
use crate::mvcc::index::{KeyIndex, WalkRange};
use crate::mvcc::{KeyRange, MvccReader, Position, Record};

/// The number of versions in the first fetch for a key. Each further fetch doubles it.
const FIRST_FETCH_RECORDS: usize = 4;

/// The records of a range, in the order of the history.
pub(super) struct VersionMerge<'a> {
    reader: &'a MvccReader,
    /// The revision that was published when the merge began. The merge ignores later records.
    published: Revision,
    keys: Vec<MergedKey>,
    /// The position of each key's next version, with the key's index in `keys`.
    order: BinaryHeap<Reverse<(Position, usize)>>,
}

/// The versions of one key that a merge has not returned yet.
struct MergedKey {
    /// The next version. It is `Some` exactly while the key is in `order`.
    next: Option<Record>,
    /// The fetched versions after `next`.
    fetched: std::vec::IntoIter<Record>,
    /// The number of versions to fetch after `fetched`, or `None` if the key has no more.
    fetch_records: Option<usize>,
}

impl<'a> VersionMerge<'a> {
    /// Begins a merge at `from`.
    ///
    /// Returns `None` if the index has more than about `max_keys` keys in the range, or if a
    /// snapshot or garbage collection has interfered. The caller then reads the history.
    pub(super) fn begin(
        reader: &'a MvccReader,
        range: &KeyRange,
        from: Position,
        max_keys: usize,
    ) -> Option<Self> {
        let index = &*reader.index;
        // Count the keys first. That takes one step for each leaf, so giving up is cheap.
        if !walk_within(index, range, from.0, max_keys, |_, _| {}) {
            return None;
        }

        let published = reader.revision();
        let mut keys = Vec::new();
        let mut order = Vec::new();
        let is_complete = walk_within(index, range, from.0, max_keys, |leaf, slots| {
            #[cfg(test)]
            index.count_examined(slots.len());
            for key in leaf.changed_since(slots, from.0) {
                let first = key.versions(from).next();
                let Some(first) = first.filter(|first| first.main() <= published) else { continue };
                order.push(Reverse((first.position(), keys.len())));
                keys.push(MergedKey {
                    next: Some(first.clone()),
                    fetched: Vec::new().into_iter(),
                    fetch_records: (!first.ptr_eq(key.newest())).then_some(FIRST_FETCH_RECORDS),
                });
            }
        });
        let is_valid = is_complete && reader.is_available(from.0);
        is_valid.then(|| Self { reader, published, keys, order: order.into() })
    }

    /// Returns the next record, or `None` after the last one.
    ///
    /// Fails with the compacted revision if later records may no longer be available.
    pub(super) fn pop(&mut self) -> Result<Option<Record>, Revision> {
        let Some(Reverse((_, nth))) = self.order.pop() else { return Ok(None) };
        let key = &mut self.keys[nth];
        let record = key.next.take().expect("a key in the order has a next version");
        if key.fetched.as_slice().is_empty()
            && let Some(max) = key.fetch_records
        {
            let from = record.next_position();
            let versions = self.reader.index.versions(record.key(), from, self.published, max);
            self.reader.check_available(from.0)?;
            #[cfg(test)]
            self.reader.index.count_examined(versions.len());
            key.fetch_records = (versions.len() == max).then_some(CHUNK_RECORDS.min(max * 2));
            key.fetched = versions.into_iter();
        }
        key.next = key.fetched.next();
        if let Some(next) = &key.next {
            self.order.push(Reverse((next.position(), nth)));
        }
        Ok(Some(record))
    }

    /// Returns the position after all records of the merge.
    pub(super) fn end(&self) -> Position {
        (self.published.next(), 0)
    }
}

/// Visits the leaves of `range` that can have changes at or after `from`, up to `max_keys` keys.
///
/// Returns whether it has visited all of them.
fn walk_within(
    index: &KeyIndex,
    range: &KeyRange,
    from: Revision,
    max_keys: usize,
    mut visit: impl FnMut(&Leaf, Range<usize>),
) -> bool {
    // The walk skips a node only if it has had no live key since `before`, and so no change.
    let before = Revision::new(from.get().saturating_sub(1));
    let mut keys = 0;
    let mut visit_leaf = |leaf: &Leaf, slots: Range<usize>| {
        #[cfg(test)]
        index.count_examined(1);
        // An empty leaf takes time too.
        keys += slots.len().max(1);
        if keys > max_keys {
            return ControlFlow::Break(());
        }
        visit(leaf, slots);
        ControlFlow::Continue(())
    };
    let walked = index.walk(&WalkRange::new(range), before, &mut visit_leaf);
    walked.is_ok() && keys <= max_keys
}
