//! The index: all keys in order, shared by one writer and any number of readers.
//!
//! The *tree* (`tree.rs`) finds the leaf of a key. Its lock is taken exclusively only when a leaf
//! is split or merged, or when the whole content is replaced. Each *leaf* has its own lock. Apart
//! from splits, merges and replacements, a reader waits for the writer only while the writer
//! changes a key in the same leaf.
//!
//! No thread holds two tree locks at once, and a leaf lock is held only under a tree lock. Only the
//! writer holds several leaf locks at once, and then all of them are read locks (`prefetch.rs`). So
//! these locks cannot deadlock, and a thread that holds the tree lock exclusively has exclusive
//! access to every leaf.
//!
//! Reads run on the callers' threads while the event loop writes. With one lock around one map,
//! every read would wait for a busy writer. Two levels of ordinary locks are enough, because a read
//! fixes its revision first and ignores later versions: a range read that moves from leaf to leaf
//! still returns one state. A concurrent map such as `scc::TreeIndex` would slow down range reads,
//! and a persistent map would slow down writes.

pub(super) mod fence_keys;
pub(super) mod leaf;
pub(super) mod live_count;
mod older_versions;
pub(super) mod prefetch;
pub(super) mod tree;

use std::borrow::Cow;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockUpgradableReadGuard as Upgradable};

use self::leaf::{KeyVersions, Leaf};
use self::live_count::LiveCount;
use self::prefetch::{PREFETCH_KEYS, leaves_of};
use self::tree::{KeyTree, SPARSE_SLOTS, Visitor, Walk, WalkStop};
use super::history::{MovedRecord, MvccHistory};
use super::pins::RevisionPins;
use super::query::Order;
use super::record::{Position, Record};
use super::sizes::RecordSizes;
use super::value_files::ValueFiles;
use crate::base::ids::Revision;
use crate::error::{Error, Result};
use crate::mvcc::{KeyRange, KeyValue};

/// The keys of the store with all their versions, and the revisions that can be read.
#[derive(Default)]
pub(super) struct KeyIndex {
    pub(super) tree: RwLock<KeyTree>,
    /// The newest readable revision. Raised only after all records up to it are in the tree.
    published: AtomicU64,
    /// The compacted revision plus one, or 0 if the store was never compacted. The writer updates
    /// it before it discards records. It never exceeds `published` plus one.
    compacted: AtomicU64,
    /// The revisions that long reads protect from garbage collection.
    pub(super) pins: RevisionPins,
    /// The same records as in the tree, by revision. While a thread holds the read lock, no record
    /// is removed and the content is not replaced. The history is then consistent with `published`,
    /// and with the revisions that `pins` reports as available.
    pub(super) history: RwLock<MvccHistory>,
    /// The sizes of the records in `history`.
    pub(super) sizes: RecordSizes,
    /// The files that hold the evicted values of `history`. The writer sets them before it evicts.
    pub(super) files: RwLock<Option<Arc<dyn ValueFiles>>>,
    /// Whether the tree may contain stubs (records whose value is only on disk). The writer sets it
    /// before it adds the first stub, and never clears it.
    has_stubs: AtomicBool,
    /// The number of records, keys and leaves that queries for the changes of ranges have examined.
    #[cfg(test)]
    examined: std::sync::atomic::AtomicUsize,
}

/// The error that a walk over the leaves returns if the whole tree was replaced meanwhile.
#[derive(Debug)]
pub(super) struct IndexReplaced;

/// The range, starting point and direction of a walk over the leaves, see [`KeyIndex::walk`].
pub(super) struct WalkRange<'a> {
    range: &'a KeyRange,
    /// If set, the walk starts after this key. "After" refers to the direction in `order`.
    after: Option<&'a [u8]>,
    /// The order in which the keys are visited.
    order: Order,
}

impl<'a> WalkRange<'a> {
    pub(super) fn new(range: &'a KeyRange) -> Self {
        Self::ordered(range, Order::Ascending)
    }

    pub(super) fn ordered(range: &'a KeyRange, order: Order) -> Self {
        Self { range, after: None, order }
    }

    /// Skips the keys up to and including `key`, in the order of the walk.
    pub(super) fn after(self, key: Option<&'a [u8]>) -> Self {
        Self { after: key, ..self }
    }
}

/// The result of [`KeyIndex::update`].
pub(super) struct KeyUpdate {
    /// The new version of the key.
    pub(super) record: Record,
    /// The previous version, if the key was live.
    pub(super) before: Option<Record>,
}

/// Methods for readers.
impl KeyIndex {
    pub(super) fn published(&self) -> Revision {
        Revision::new(self.published.load(Ordering::Acquire))
    }

    pub(super) fn has_stubs(&self) -> bool {
        self.has_stubs.load(Ordering::Acquire)
    }

    pub(super) fn compacted(&self) -> Option<Revision> {
        self.compacted.load(Ordering::Acquire).checked_sub(1).map(Revision::new)
    }

    /// Converts the requested revision `at` into the revision to read.
    ///
    /// `None` and revision 0 request the newest published revision. Fails if `at` is compacted or
    /// is not published yet.
    pub(super) fn resolve_revision(&self, at: Option<Revision>) -> Result<Revision> {
        let Some(at) = at.filter(|at| at.get() > 0) else { return Ok(self.published()) };
        // Load the compacted revision before the published one, so that `published` cannot be lower
        // than `compacted`.
        if let Some(compacted) = self.compacted().filter(|compacted| at < *compacted) {
            return Err(Error::compacted(at, compacted));
        }
        let published = self.published();
        if at > published {
            return Err(Error::future_revision(at, published));
        }
        Ok(at)
    }

    /// Calls `read` with the revision to read, and checks afterwards that it is still readable.
    ///
    /// A compaction raises the compacted revision before it discards anything. So if `read` has
    /// missed a record, the check sees the new compacted revision, and the call fails. If `at`
    /// requests the newest state, the call retries instead. It retries at most once per compaction
    /// or replacement of the tree, so the loop ends.
    pub(super) fn read<T>(
        &self,
        at: Option<Revision>,
        read: impl Fn(Revision) -> Result<T, IndexReplaced>,
    ) -> Result<(Revision, T)> {
        loop {
            let revision = self.resolve_revision(at)?;
            let found = read(revision);
            let readable = self.compacted().is_none_or(|compacted| compacted <= revision);
            if readable && let Ok(found) = found {
                return Ok((revision, found));
            }
        }
    }

    pub(super) fn get(&self, key: &[u8], at: Revision) -> Option<Record> {
        let tree = self.tree.read();
        tree.leaf_of(key).read().get(key, at).cloned()
    }

    /// Returns up to `max` versions of `key`, from position `first` to revision `last`.
    pub(super) fn versions(
        &self,
        key: &[u8],
        first: Position,
        last: Revision,
        max: usize,
    ) -> Vec<Record> {
        let tree = self.tree.read();
        let leaf = tree.leaf_of(key).read();
        let slot = leaf.find(key).ok().map(|at| leaf.slot(at));
        let versions = slot.into_iter().flat_map(|slot| slot.versions(first));
        versions.take_while(|record| record.main() <= last).take(max).cloned().collect()
    }

    /// Visits the leaves of `span` in order. May skip those without live keys from `at` on.
    ///
    /// The walk releases the tree lock from time to time, always at a fence key (the lower bound of
    /// a leaf). It then looks up which leaf now covers that key, and continues there. Splits and
    /// merges in between therefore neither hide a key nor show one twice.
    pub(super) fn walk(
        &self,
        span: &WalkRange<'_>,
        at: Revision,
        visitor: &mut impl Visitor,
    ) -> Result<(), IndexReplaced> {
        // The smallest key after a given one is the same key with a zero byte appended.
        let successor = |key: &[u8]| [key, &[0]].concat();
        let mut end = span.range.end().map(Cow::Borrowed);
        if let Some(key) = span.range.single() {
            end = Some(successor(key).into());
        }
        let mut start = Cow::Borrowed(span.range.start());
        match (span.after, span.order) {
            (Some(key), Order::Ascending) => start = start.max(successor(key).into()),
            (Some(key), Order::Descending) if span.range.contains(key) => end = Some(key.into()),
            _ => {}
        }

        let mut first_epoch = None;
        while end.as_ref().is_none_or(|end| start.as_ref() < end.as_ref()) {
            let tree = self.tree.read();
            let expected_epoch = *first_epoch.get_or_insert(tree.epoch);
            if tree.epoch != expected_epoch {
                return Err(IndexReplaced);
            }
            match tree.visit(&mut Walk::new(&start, end.as_deref(), span.order, at, visitor)) {
                ControlFlow::Break(WalkStop::Pause(fence)) => match span.order {
                    Order::Ascending => start = Vec::from(fence).into(),
                    Order::Descending => end = Some(Vec::from(fence).into()),
                },
                ControlFlow::Break(WalkStop::Done) | ControlFlow::Continue(()) => break,
            }
        }
        Ok(())
    }

    /// Returns the records of the first `max` keys in `span` that are live at `at`.
    pub(super) fn live_records(
        &self,
        span: &WalkRange<'_>,
        at: Revision,
        max: usize,
    ) -> Result<Vec<Record>, IndexReplaced> {
        let mut found = Vec::new();
        self.walk(span, at, &mut |leaf: &Leaf, slots: Range<usize>| {
            let left = max - found.len();
            found.extend(leaf.live_records(slots, at).take(left).cloned());
            if found.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(found)
    }

    /// Returns the record of the first reserved key in `span` that is live at `at`.
    pub(super) fn first_reserved(
        &self,
        span: &WalkRange<'_>,
        at: Revision,
    ) -> Result<Option<Record>, IndexReplaced> {
        let mut search = ReservedSearch { at, found: None, leaves: 0 };
        self.walk(span, at, &mut search)?;
        #[cfg(test)]
        self.count_examined(search.leaves);
        Ok(search.found)
    }
}

/// Finds a reserved key. It skips the nodes that have only other keys.
struct ReservedSearch {
    at: Revision,
    found: Option<Record>,
    /// The number of leaves that the search has read.
    leaves: usize,
}

impl Visitor for ReservedSearch {
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()> {
        self.leaves += 1;
        self.found = leaf.first_reserved(slots, self.at).cloned();
        if self.found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn visit_node(&mut self, count: &LiveCount) -> bool {
        count.lacks_reserved_at(self.at)
    }
}

impl KeyIndex {
    /// Creates an index with restored content. `sizes` are the sizes of the records in `history`.
    pub(super) fn restored(tree: KeyTree, history: MvccHistory, sizes: RecordSizes) -> Self {
        let tree = RwLock::new(tree);
        let history = RwLock::new(history);
        Self { tree, history, sizes, ..Self::default() }
    }
}

/// Methods for the writer. No other thread changes the index, so the writer's reads stay valid.
impl KeyIndex {
    /// Adds a version of `key`: the record that `build` returns.
    ///
    /// `build` receives the previous version if the key is live.
    pub(super) fn update(
        &self,
        key: &[u8],
        build: impl FnOnce(Option<&Record>) -> Record,
    ) -> KeyUpdate {
        let tree = self.tree.read();
        let mut needs_split = false;
        let update = tree.update_leaf(key, |leaf| {
            // Take an upgradable lock, so that readers can use the leaf while `build` runs.
            let leaf = leaf.upgradable_read();
            let found = leaf.find(key);
            let slot = found.ok().map(|at| leaf.slot(at));
            let before = slot.and_then(KeyVersions::newest_live).cloned();
            let record = build(before.as_ref());
            if found.is_err() && leaf.is_full() {
                needs_split = true;
                return (KeyUpdate { record, before }, None);
            }
            let change = Upgradable::upgrade(leaf).put(found, record.clone());
            (KeyUpdate { record, before }, change)
        });
        drop(tree);

        if needs_split {
            let mut tree = self.tree.write();
            tree.split(key);
            tree.update_leaf(key, |leaf| {
                let mut leaf = leaf.write();
                let found = leaf.find(key);
                ((), leaf.put(found, update.record.clone()))
            });
        }
        update
    }

    /// Deletes `key`, if it is live and `build` returns a tombstone for its newest version.
    ///
    /// Returns that version and the tombstone.
    pub(super) fn delete(
        &self,
        key: &[u8],
        build: impl FnOnce(&KeyValue) -> Option<Record>,
    ) -> Option<(KeyValue, Record)> {
        self.tree.read().update_leaf(key, |leaf| {
            let mut leaf = leaf.write();
            let found = leaf.find(key);
            let live = found.ok().and_then(|at| leaf.slot(at).newest_live());
            let Some(before) = live.cloned().map(KeyValue::new) else { return (None, None) };
            let Some(tombstone) = build(&before) else { return (None, None) };
            let change = leaf.put(found, tombstone.clone());
            (Some((before, tombstone)), change)
        })
    }

    /// Returns the newest version of `key`, which can be a tombstone.
    pub(super) fn newest(&self, key: &[u8]) -> Option<Record> {
        let tree = self.tree.read();
        let leaf = tree.leaf_of(key).read();
        Some(leaf.slot(leaf.find(key).ok()?).newest().clone())
    }

    /// Adds an existing record. Returns the previous version if the key was live.
    #[cfg(test)]
    pub(super) fn insert(&self, record: &Record) -> Option<Record> {
        self.update(record.key(), |_| record.clone()).before
    }

    /// Adds a new record to the history.
    pub(super) fn push_to_history(&self, record: Record) {
        self.sizes.add(&record);
        self.history.write().push(record);
    }

    /// Makes all records up to `revision` readable.
    pub(super) fn publish(&self, revision: Revision) {
        self.published.store(revision.get(), Ordering::Release);
    }

    /// Sets the compacted revision. From now on, reads before it fail.
    pub(super) fn set_compacted(&self, revision: Option<Revision>) {
        let stored = revision.map_or(0, |revision| revision.get() + 1);
        self.compacted.store(stored, Ordering::Release);
    }

    /// Removes the versions that `records` supersede, for a compaction at `at`.
    ///
    /// All of `records` must be at or before `at`. A tombstone in `records` is itself removed if it
    /// is before `at`. Appends every removed version to `dropped`.
    ///
    /// Reads before `at` must already fail when this is called.
    pub(super) fn compact(&self, records: &[&Record], at: Revision, dropped: &mut Vec<Record>) {
        let tree = self.tree.read();
        let mut sparse = Vec::new();
        for (record, leaf) in records.iter().zip(leaves_of(&tree, records.iter().copied())) {
            let key = record.key();
            let is_discarded = record.is_tombstone() && record.main() < at;
            let mut leaf = leaf.write();
            let before = leaf.len();
            leaf.compact(record, is_discarded, dropped);
            // Try to merge a sparse leaf with a neighbor. The neighbors may have no room at first,
            // so try again after every fourth removed key.
            if leaf.len() < before && leaf.len() <= SPARSE_SLOTS && leaf.len().is_multiple_of(4) {
                sparse.push(key);
            }
        }
        drop(tree);
        for key in sparse {
            self.tree.write().merge_sparse(key);
        }
    }

    /// Replaces each original record in the tree by its copy.
    pub(super) fn relocate(&self, moved: &[MovedRecord]) {
        let tree = self.tree.read();
        for batch in moved.chunks(PREFETCH_KEYS) {
            let leaves = leaves_of(&tree, batch.iter().map(|moved| &moved.original));
            for (MovedRecord { original, copy }, leaf) in batch.iter().zip(leaves) {
                leaf.write().relocate(original, copy.clone());
            }
        }
    }

    /// Replaces `old` in the tree by its copy `new`, and returns `new`. The copy can be a stub.
    pub(super) fn replace(&self, old: &Record, new: Record) -> Record {
        self.tree.read().leaf_of(old.key()).write().relocate(old, new.clone());
        self.sizes.change_values(new.evictable_bytes(), old.evictable_bytes());
        new
    }

    /// Tells readers that the tree may contain stubs (records without their value) from now on.
    pub(super) fn expect_stubs(&self) {
        self.has_stubs.store(true, Ordering::Release);
    }

    /// Exchanges the contents of two indexes. Readers see either the old or the new content.
    pub(super) fn swap(&self, other: &Self) {
        let mut history = std::mem::take(&mut *other.history.write());
        let mut own_history = self.history.write();
        std::mem::swap(&mut *own_history, &mut history);
        if other.has_stubs() {
            self.expect_stubs();
        }

        // Swap the trees while `files` is locked. Then a reader that gets the new files also sees
        // the new GC bound (`pins.rs`), and a reader that has seen the new tree never gets the old
        // files.
        let mut files = self.files.write();
        self.swap_trees(other);
        std::mem::swap(&mut *files, &mut *other.files.write());
        drop(files);

        self.sizes.swap(&other.sizes);
        drop(own_history);
        *other.history.write() = history;
    }

    /// Exchanges the trees, with their published revisions, compacted revisions and GC bounds.
    fn swap_trees(&self, other: &Self) {
        let mut tree = std::mem::take(&mut *other.tree.write());
        let published = other.published();
        let compacted = other.compacted();
        let mut own_tree = self.tree.write();
        tree.epoch = own_tree.epoch + 1;
        std::mem::swap(&mut *own_tree, &mut tree);
        // Swap the revisions and GC bounds while the tree is locked, so that a reader of the new
        // tree also sees their new values.
        other.publish(self.published());
        other.set_compacted(self.compacted());
        self.pins.swap_gc_bounds(&other.pins);
        self.publish(published);
        self.set_compacted(compacted);
        drop(own_tree);
        *other.tree.write() = tree;
    }
}

#[cfg(test)]
impl KeyIndex {
    pub(super) fn count_examined(&self, count: usize) {
        self.examined.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn take_examined(&self) -> usize {
        self.examined.swap(0, Ordering::Relaxed)
    }

    /// Asserts the invariants of the tree. Returns the number of leaves.
    pub(super) fn verify(&self) -> usize {
        self.tree.read().verify()
    }
}
