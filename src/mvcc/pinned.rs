//! The history at one moment, from which state snapshots and hashes are made.
//!
//! It is the same on all members that have applied the same entries, regardless of how far garbage
//! collection (GC) has come on each of them. For this, it leaves out the records that a complete GC
//! would have freed. The thread that reads the history finds these records in one pass over it.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::OnceLock;

use super::Record;
use super::history::PinnedRecords;
use crate::ids::Revision;

/// The history at one moment. See the module documentation.
#[derive(Clone)]
pub struct PinnedHistory {
    /// All records at that moment, including garbage.
    records: PinnedRecords,
    revision: Revision,
    compacted: Option<Revision>,
    /// Whether `records` is known to contain no garbage.
    is_clean: bool,
    /// The indexes of the garbage in `records`. Computed on first use.
    garbage: OnceLock<BitSet>,
}

impl PinnedHistory {
    /// Creates a pinned history. `is_clean` means that `records` contains no garbage.
    pub(super) fn new(
        records: PinnedRecords,
        revision: Revision,
        compacted: Option<Revision>,
        is_clean: bool,
    ) -> Self {
        Self { records, revision, compacted, is_clean, garbage: OnceLock::new() }
    }

    /// Returns the newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the oldest readable revision, or `None` if the store was never compacted.
    pub fn compacted(&self) -> Option<Revision> {
        self.compacted
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn len(&self) -> usize {
        self.records().count()
    }

    /// Returns the records by position, without garbage. The first call can scan all records.
    ///
    /// These are all records after the compacted revision, and the older ones that the compaction
    /// keeps.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        let garbage = self.garbage();
        let records = self.records.iter().zip(0..);
        records.filter(|(_, index)| !garbage.contains(*index)).map(|(record, _)| record)
    }

    fn garbage(&self) -> &BitSet {
        self.garbage.get_or_init(|| {
            let mut garbage = BitSet::default();
            let indexes = (0..self.records.len()).rev().zip(self.find_garbage());
            indexes.filter(|(_, is_garbage)| *is_garbage).for_each(|(at, _)| garbage.insert(at));
            garbage
        })
    }

    /// Returns all records by position, including garbage.
    pub(super) fn all_records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Returns whether each record is garbage, from the newest on. Empty if there is no garbage.
    ///
    /// At or before the compacted revision, only the newest record of each key is kept, unless it
    /// is a tombstone before that revision.
    pub(super) fn find_garbage(&self) -> impl Iterator<Item = bool> {
        let at = self.compacted.filter(|_| !self.is_clean);
        let mut seen = BTreeSet::new();
        self.records.iter().rev().map_while(move |record| {
            let at = at?;
            let is_discarded = || record.is_tombstone() && record.main() < at;
            Some(record.main() <= at && (!seen.insert(record.key()) || is_discarded()))
        })
    }
}

impl fmt::Debug for PinnedHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, compacted, .. } = self;
        let mut out = f.debug_struct("PinnedHistory");
        out.field("revision", revision).field("compacted", compacted).finish_non_exhaustive()
    }
}

/// A set of indexes, with one bit for each.
#[derive(Clone, Default)]
struct BitSet {
    words: Vec<u64>,
}

impl BitSet {
    fn insert(&mut self, index: usize) {
        let word = index / 64;
        if self.words.len() <= word {
            self.words.resize(word + 1, 0);
        }
        self.words[word] |= 1 << (index % 64);
    }

    fn contains(&self, index: usize) -> bool {
        self.words.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }
}
