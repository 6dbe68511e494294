//! The multi-version key-value store: keys, their versions and the history of all changes.
//!
//! The watchers (`watch/`) are part of this module: they are cursors into that history.
//!
//! # Revisions
//!
//! The store is an ordered map from keys to values that keeps old versions until a compaction
//! discards them. One counter covers the whole store, the *revision*. Every write transaction that
//! changes something takes the next revision, the *main revision* of its changes. Inside the
//! transaction, the changes are numbered from 0 by their *sub-revision*. Both together,
//! `(main,sub)`, are the *position* of a change. Replicas agree on revisions because they apply the
//! same commands in the same order, and the counter depends on nothing else: no clock, no
//! randomness, no thread scheduling.
//!
//! Each change writes a *record* with the key, its value, its create revision (when the key was
//! created) and its version (the number of puts since then). Records never change, so the state at
//! a given revision never changes either:
//!
//! ```text
//!   call                          revision   record (main,sub)
//!   put a=1                           2      (2,0) a=1 create 2 version 1
//!   put a=2                           3      (3,0) a=2 create 2 version 2
//!   put b=x, put c=y, delete a        4      (4,0) b=x   (4,1) c=y   (4,2) a deleted
//!   delete zz (does not exist)        4      none: nothing changed
//!   put a=3                           5      (5,0) a=3 create 5 version 1
//!
//!   revision    1      2      3      4      5
//!   a           .      1 ──── 2      †      3      † is a tombstone: it ends a generation
//!   b           .      .      .      x ──── x
//!   c           .      .      .      y ──── y
//! ```
//!
//! Each column shows the state at one revision: for each key, the last record at or before that
//! revision, or nothing if that record is a tombstone. A key is *live* at the revisions where it
//! has a value. A put after a tombstone starts a new *generation* of the key: it has a new create
//! revision, and its versions count from 1 again.
//!
//! # Index and history
//!
//! ```text
//!   index, by key (index/)                        history, by revision (history.rs)
//!
//!   fence keys   ""          "d"                   block    (2,0) (3,0) (4,0) ..   1,024 records
//!   live keys    3            8                    block    ..                     1,024 records
//!                |            |                    tail     (5,0)
//!   leaves    [a b c]      [d .. k]
//!              |
//!              +- newest (5,0), older (2,0) (3,0) (4,2)
//! ```
//!
//! The index and the history refer to the same records in memory (`record.rs`). The index serves
//! reads. It stores the number of live keys below each node, so a count does not visit every key.
//! The history serves watchers, state snapshots and hashes. *Pinning* the history creates a copy
//! that later writes do not change. The copy shares the blocks, so it is cheap, and any thread can
//! read it without blocking the writer.
//!
//! # One writer, many readers
//!
//! [`Mvcc`] belongs to one thread at a time. A [`MvccReader`] can be cloned to any thread. It reads
//! at a *published* revision: it sees only records at or before that revision, and everything that
//! the writer adds meanwhile has a later one. A read that visits many leaves, one after the other,
//! therefore returns one consistent snapshot while the writer continues. Three events could break
//! this, and each is handled:
//!
//! - A *compaction* discards records that the read still needs. The writer raises the compacted
//!   revision before it discards anything, and every read checks that revision again at its end. If
//!   the revision that was read is compacted by then, the read fails. A read of the newest state
//!   starts again instead. A read that spans several calls *pins* its revision first, which keeps
//!   the records (`pins.rs`).
//! - A *split or merge* moves keys between leaves. A read continues at a key, not at a leaf, so it
//!   neither misses nor repeats keys.
//! - A *replacement* (a snapshot from the leader) exchanges the whole content. It raises the epoch
//!   of the tree, and a read that sees two epochs starts again.
//!
//! # Compaction
//!
//! A compaction at revision R discards what no read at R or later can see. For each key, it keeps
//! the last record at or before R, and all records after R. If that last record is a tombstone, it
//! is discarded too, unless it is exactly at R: a watcher that starts at R must still receive the
//! deletion. In the example, a compaction at 4 leaves b, c, `(4,2) a deleted` and `(5,0)`.
//!
//! The compacted revision changes at once, and reads before it fail from then on. Garbage
//! collection (GC) frees the records later, in steps of a few hundred microseconds, between writes
//! (`compact.rs`). The progress of GC is local to each member: it affects no read, no state
//! snapshot and no hash.
//!
//! Only keys that changed since the previous compaction can have records to discard, and the
//! history lists these keys. The cost of GC is therefore proportional to the number of changes, not
//! to the number of keys.
//!
//! # Values on disk
//!
//! A snapshot saves the records in history files. When the values in memory exceed their budget,
//! the store drops the oldest saved values from memory (`evict.rs`), and their records become
//! *stubs*. Keys and metadata always stay, so only a read that returns or compares such a value
//! needs a file (`value_files.rs`).
//!
//! # Watchers
//!
//! A watcher reads the changes of its range through a [`MvccReader`] (`changes.rs`), like any other
//! reader. `watch/` keeps the position of each watcher, notifies it of new changes, and reports
//! which revisions GC must keep for it. The rest of this module does not use `watch/`.
//!
//! # Invariants
//!
//! - The index and the history hold the same records. Positions ascend, per key and over the whole
//!   history.
//! - Every record at or before the published revision is in the index before that revision is
//!   published.
//! - compacted ≤ published ≤ revision, and none of the three ever decreases.
//! - Let G be the revision up to which GC is complete. At or before G, each key has at most one
//!   record, which is a tombstone only if it is exactly at G. In a backup, G is the compacted
//!   revision. A restore rejects records that violate this.
//!
//! # Limitations
//!
//! - All readers update the same memory word, the reader count of the tree's lock. On dozens of
//!   cores, this limits the throughput of reads.
//! - There is no lease table here: a record only stores the id of its lease.
//! - A range read that sorts by anything but the key examines all keys of the range, regardless of
//!   its limit.

mod changes;
mod compact;
mod contradiction;
mod evict;
mod hash;
mod history;
mod index;
mod key_value;
mod keys;
mod long_read;
mod pinned;
mod pins;
mod positions;
mod query;
mod range_set;
mod read;
mod record;
mod reserved_keys;
mod restore;
mod scan;
mod sizes;
mod sort;
#[cfg(test)]
pub mod tests;
mod value_files;
mod view;
pub mod watch;
mod write;

use std::sync::Arc;

use self::compact::GcProgress;
use self::evict::Eviction;
use self::index::KeyIndex;
use self::sizes::SupersededSizes;

pub use self::changes::{ChangesPage, ChangesQuery, Event, EventFilter, EventKind};
pub use self::compact::GcLimits;
pub use self::index::prefetch::PREFETCH_KEYS;
pub use self::key_value::KeyValue;
pub(crate) use self::key_value::decode_text;
pub(crate) use self::keys::key_after;
pub use self::keys::{IntoBytes, KeyRange};
pub use self::long_read::{DeferredRange, LongRead, NeedsValues, ReadInSteps, STEP_KEYS};
pub use self::pinned::{HistoryPart, PinnedHistory};
pub use self::pins::RevisionPin;
pub use self::positions::{PositionCursor, PositionList};
pub use self::query::{Order, Query, RangePage, RevisionBounds, SortBy};
pub use self::range_set::RangeSet;
pub use self::read::MvccReader;
pub use self::record::{MAX_PINNED_JOB_BYTES, Position, Record, RecordFields, RecordPages};
pub use self::reserved_keys::{
    ERROR_PART, QUEUE_KIND, RESERVED_MARKER, RESULT_PART, ReservedKeys, VALUE_PART,
    reserved_prefix_len,
};
pub use self::scan::RangeScan;
pub use self::value_files::{
    FileCorruption, KeyValues, MissingValues, ReadPattern, VALUE_BATCH_BYTES, ValueFiles,
    combine_reads,
};
pub use self::view::{MvccView, ReadError};
use self::write::SuspendedTxn;
pub use self::write::WriteTxn;

use crate::base::ids::Revision;

/// The revision of a new, empty store.
const INITIAL_REVISION: Revision = Revision::new(1);

/// The greatest valid revision. The index stores revisions in 63 bits.
const MAX_REVISION: Revision = Revision::new(u64::MAX >> 1);

/// The writer's side of the store. There is only one writer. Other threads read the store through a
/// [`MvccReader`].
pub struct Mvcc {
    index: Arc<KeyIndex>,
    /// The newest revision written, published or not. It decreases only when a transaction is
    /// suspended: the transaction's revision is then excluded until the transaction continues.
    revision: Revision,
    /// The suspended write transaction, if there is one. It must end before another one can begin.
    suspended: Option<SuspendedTxn>,
    /// The number of live keys.
    live_keys: usize,
    /// The wrapping sum of the [digests](Record::digest) of the newest records of all live keys.
    live_hash: u64,
    /// The sizes of the records that were overwritten or deleted, by revision.
    superseded: SupersededSizes,
    /// The number of records written since [`take_written`](Self::take_written) was called.
    written: usize,
    /// The progress of garbage collection.
    gc: GcProgress,
    eviction: Eviction,
    /// The total size of the evictable values that were written so far.
    written_value_bytes: u64,
    /// The memory pages in which new records are allocated.
    pages: RecordPages,
    /// The memory pages into which garbage collection copies the records that it repacks.
    packed_pages: RecordPages,
}

/// The size of the store, including the values that are only on disk.
///
/// Compacted records count until they are garbage collected, so the numbers can differ between
/// members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MvccStats {
    /// The number of live keys.
    pub keys: usize,
    /// The number of records, tombstones included.
    pub versions: usize,
    /// The total size of the records in bytes, without the index.
    pub bytes: usize,
    /// The part of `bytes` that belongs to the newest records of live keys.
    pub live_bytes: usize,
}

impl Mvcc {
    /// Creates an empty store at revision 1 that was never compacted.
    pub fn new() -> Self {
        let index = Arc::new(KeyIndex::default());
        index.publish(INITIAL_REVISION);
        Self {
            index,
            revision: INITIAL_REVISION,
            suspended: None,
            live_keys: 0,
            live_hash: 0,
            superseded: SupersededSizes::new(),
            written: 0,
            gc: GcProgress::default(),
            eviction: Eviction::default(),
            written_value_bytes: 0,
            pages: RecordPages::default(),
            packed_pages: RecordPages::default(),
        }
    }

    /// Returns a reader of the published state. It also sees what is published later.
    pub fn reader(&self) -> MvccReader {
        MvccReader::new(Arc::clone(&self.index))
    }

    /// Returns a view of the newest state, published or not.
    pub fn view(&self) -> MvccView<'_> {
        MvccView::new(&self.index, self.revision, self.compacted())
    }

    /// Returns the number of live keys in `range`, including a suspended transaction's changes.
    ///
    /// This takes logarithmic time. Each tree node stores its number of live keys in the newest
    /// state, so the query adds up these numbers instead of visiting the keys.
    pub fn count_newest(&self, range: &KeyRange) -> usize {
        let view = MvccView::new(&self.index, self.revision.next(), self.compacted());
        let page = view.query(&Query { count_only: true, ..Query::new(range.clone()) });
        page.map_or(0, |page| usize::try_from(page.count).unwrap_or(usize::MAX))
    }

    /// Begins a write transaction, or continues the one that was suspended.
    pub fn begin(&mut self) -> WriteTxn<'_> {
        WriteTxn::new(self)
    }

    /// Speeds up the next writes of these keys. Pass about [`PREFETCH_KEYS`] at a time.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        index::prefetch::prefetch_newest(&self.index.tree.read(), keys);
    }

    /// Returns the newest revision written, published or not.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the oldest readable revision, or `None` if the store was never compacted.
    pub fn compacted(&self) -> Option<Revision> {
        self.index.compacted()
    }

    /// Makes everything written so far readable.
    pub fn publish(&mut self) {
        debug_assert!(
            self.index.published() <= self.revision,
            "the published revision never decreases"
        );
        debug_assert!(self.compacted() <= Some(self.revision), "the newest revision is readable");
        self.index.publish(self.revision);
    }

    /// Returns the size of the store.
    pub fn stats(&self) -> MvccStats {
        let versions = self.index.history.read().len();
        let keys = self.suspended.map_or(self.live_keys, |txn| txn.live_keys_before);
        let sizes = &self.index.sizes;
        MvccStats { keys, versions, bytes: sizes.all(), live_bytes: sizes.live() }
    }

    /// Updates the sizes and the hash for `records`, which revision `at` overwrites or deletes.
    ///
    /// A deletion also passes its own tombstone, which counts as history from the start.
    fn supersede<'r>(&mut self, at: Revision, records: impl IntoIterator<Item = &'r Record>) {
        for record in records {
            self.superseded.add(at, record.size());
            if !record.is_tombstone() {
                self.index.sizes.supersede(record);
                self.live_hash = self.live_hash.wrapping_sub(record.digest());
            }
        }
    }

    /// Adds a new record to the history. The index must contain the record already.
    fn push(&mut self, record: Record) {
        self.written += 1;
        self.written_value_bytes += record.evictable_bytes() as u64;
        if !record.is_tombstone() {
            self.live_hash = self.live_hash.wrapping_add(record.digest());
        }
        self.index.push_to_history(record);
    }

    /// Returns the number of records written since [`take_written`](Self::take_written) was called.
    pub fn written(&self) -> usize {
        self.written
    }

    /// Returns the number of records written since the last call.
    pub fn take_written(&mut self) -> usize {
        std::mem::take(&mut self.written)
    }

    /// Returns a hash of the live keys at the newest revision, with their values and metadata.
    ///
    /// It does not depend on compactions, on garbage collection, or on which values are in memory.
    pub fn live_hash(&self) -> u64 {
        self.suspended.map_or(self.live_hash, |txn| txn.live_hash_before)
    }

    /// Sets the space that is promised to future writes. It counts as live data for the quota.
    /// It is negative if more of the live data is exempt from the quota.
    pub fn set_allowance(&mut self, bytes: isize) {
        self.index.sizes.set_allowance(bytes);
    }

    pub fn allowance(&self) -> i64 {
        self.index.sizes.allowance() as i64
    }

    /// Returns the size of the newest records of all live keys and of the allowance, in bytes.
    pub fn live_bytes(&self) -> u64 {
        (self.index.sizes.live() as u64).saturating_add_signed(self.allowance())
    }

    /// Returns the total size in bytes of the records that are kept only for reads of past
    /// revisions.
    ///
    /// Compacted records do not count, because no new read can see them.
    pub fn history_bytes(&self) -> u64 {
        let sizes = &self.index.sizes;
        sizes.readable().checked_sub(sizes.live()).expect("live keys are readable") as u64
    }

    /// Returns the size of the compacted records that are not garbage collected yet, in bytes.
    pub fn garbage_bytes(&self) -> u64 {
        let sizes = &self.index.sizes;
        (sizes.all() - sizes.readable()) as u64
    }

    /// Returns the oldest revision that can stay readable if `history_bytes` is limited to `bytes`.
    pub fn oldest_within(&self, bytes: u64) -> Revision {
        self.superseded.oldest_within(bytes)
    }

    /// Returns the oldest revision that can stay in memory if garbage is limited to `bytes`.
    pub fn oldest_within_garbage(&self, bytes: u64) -> Revision {
        let readable = self.superseded.after(self.compacted().unwrap_or_default());
        self.oldest_within(readable.saturating_add(bytes))
    }

    /// Calls `visit` with each live key that `is_wanted` selects, in no particular order.
    pub fn for_each_live(
        &self,
        is_wanted: impl Fn(&Record) -> bool,
        mut visit: impl FnMut(KeyValue),
    ) {
        // Scanning the history is faster than scanning the index, because records with consecutive
        // positions are next to each other in memory.
        let history = self.index.history.read();
        for record in history.iter_from(Position::default()).filter(|record| is_wanted(record)) {
            let is_newest =
                self.index.newest(record.key()).is_some_and(|newest| newest.ptr_eq(record));
            if is_newest && !record.is_tombstone() {
                visit(KeyValue::new(record.clone()));
            }
        }
    }

    /// Pins the current history, for a state snapshot or a hash.
    ///
    /// The pinned history can be read on any thread while writes continue. It does not contain the
    /// changes of a suspended transaction.
    pub fn pin_history(&self) -> PinnedHistory {
        PinnedHistory::new(self)
    }

    /// Replaces the content of this store with that of `other`, atomically for all readers.
    ///
    /// Every read sees either the old or the new content. Returns the old content: freeing it takes
    /// a while, so the caller can do that on another thread.
    pub fn replace(&mut self, other: Self) -> Self {
        // Existing readers share `self.index`, so that `Arc` must stay in `self`. First exchange
        // the contents of the two indexes. Then swap the `Arc`s, so that the final swap of the
        // whole structs puts each `Arc` back.
        let mut old = other;
        self.index.swap(&old.index);
        std::mem::swap(&mut self.index, &mut old.index);
        std::mem::swap(self, &mut old);
        old
    }
}

impl Default for Mvcc {
    fn default() -> Self {
        Self::new()
    }
}
