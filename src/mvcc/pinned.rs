//! A pinned history: a frozen copy of the history, used to make state snapshots and hashes.
//!
//! The copy is the same on all members that have applied the same entries, regardless of each
//! member's progress in garbage collection (GC). To achieve this, it leaves out the records that a
//! complete GC would have freed. The reading thread finds these records in one pass over the copy.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::history::PinnedRecords;
use super::value_files::{ReadPattern, VALUE_BATCH_BYTES, ValueFiles, check_whole};
use super::{Mvcc, Position, PositionList, Record};
use crate::base::ids::Revision;
use crate::error::{Error, Result};

/// The maximum number of records whose values are read together.
const BATCH_RECORDS: usize = 1024;

/// The history at one moment. See the module documentation.
#[derive(Clone)]
pub struct PinnedHistory {
    /// All records that existed when the history was pinned. They include garbage: records that are
    /// compacted, but not yet freed.
    records: PinnedRecords,
    revision: Revision,
    compacted: Option<Revision>,
    /// The revision up to which `records` contains no garbage.
    collected: Option<Revision>,
    live_hash: u64,
    /// The files with the values of the stubs in `records`.
    files: Option<Arc<dyn ValueFiles>>,
    /// The indexes of the garbage in `records`. Computed on first use.
    garbage: OnceLock<BitSet>,
}

impl PinnedHistory {
    pub(super) fn new(mvcc: &Mvcc) -> Self {
        Self {
            records: mvcc.index.history.read().pin(mvcc.revision),
            revision: mvcc.revision,
            compacted: mvcc.compacted(),
            collected: mvcc.collected(),
            live_hash: mvcc.live_hash(),
            files: mvcc.files(),
            garbage: OnceLock::new(),
        }
    }

    /// Returns [`Mvcc::collected`] as it was when the history was pinned.
    pub fn collected(&self) -> Option<Revision> {
        self.collected
    }

    /// Returns [`Mvcc::live_hash`] as it was when the history was pinned.
    pub fn live_hash(&self) -> u64 {
        self.live_hash
    }

    /// Returns the files that have the values of the stubs.
    pub fn files(&self) -> Option<&Arc<dyn ValueFiles>> {
        self.files.as_ref()
    }

    /// Returns the records in a range of positions, including garbage.
    pub fn records_in(&self, range: Range<Position>) -> impl Iterator<Item = &Record> {
        self.records.iter_in(range)
    }

    /// Returns the records in `range`. The result does not keep the whole history in memory.
    pub fn part(&self, range: Range<Position>) -> HistoryPart {
        HistoryPart { records: self.records.part(&range), range, files: self.files.clone() }
    }

    /// Returns the total [size](Record::size) of the records in a range, including garbage.
    pub fn size_in(&self, range: &Range<Position>) -> u64 {
        self.records.size_in(range)
    }

    /// Returns the positions of all records, including garbage. Reads no record.
    pub fn positions(&self) -> PositionList {
        self.records.positions().collect()
    }

    /// Returns the total size of the values that are large enough to be evicted.
    pub fn large_value_bytes(&self) -> u64 {
        self.records.large_value_bytes()
    }

    /// Returns `records` with their values. The records must come from this history, in ascending
    /// order of position.
    ///
    /// The iterator blocks while it reads the values of stubs from disk.
    pub fn whole<'a>(
        &'a self,
        records: impl Iterator<Item = &'a Record>,
    ) -> impl Iterator<Item = Result<Record>> {
        whole(self.files.as_deref(), records)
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

    /// Returns the records in order of position, without garbage. The first call may scan all
    /// records.
    ///
    /// The result has all records after the compacted revision, and the older records that the
    /// compaction keeps.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        let garbage = self.garbage();
        let records = self.records.iter().zip(0..);
        records.filter(|(_, index)| !garbage.contains(*index)).map(|(record, _)| record)
    }

    fn garbage(&self) -> &BitSet {
        self.garbage.get_or_init(|| {
            let mut garbage = BitSet::default();
            let indexes = (0..self.records.len()).rev();
            for (index, is_garbage) in indexes.zip(self.find_garbage()) {
                if is_garbage {
                    garbage.insert(index);
                }
            }
            garbage
        })
    }

    /// Returns all records in order of position, including garbage.
    pub fn all_records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Yields, for each record, whether it is garbage. The newest record comes first. Yields
    /// nothing if GC was complete when the history was pinned.
    ///
    /// Only records at or before the compacted revision can be garbage. Of these, each key keeps
    /// only its newest record. That record is garbage too if it is a tombstone before the compacted
    /// revision.
    pub(super) fn find_garbage(&self) -> impl Iterator<Item = bool> {
        let uncollected = self.compacted.filter(|_| self.collected != self.compacted);
        let mut seen_keys = BTreeSet::new();
        self.records.iter().rev().map_while(move |record| {
            let compacted = uncollected?;
            if record.main() > compacted {
                return Some(false);
            }
            let is_newest = seen_keys.insert(record.key());
            Some(!is_newest || (record.is_tombstone() && record.main() < compacted))
        })
    }
}

/// The records of a [`PinnedHistory`] in a range of positions, including garbage.
pub struct HistoryPart {
    records: PinnedRecords,
    range: Range<Position>,
    files: Option<Arc<dyn ValueFiles>>,
}

impl HistoryPart {
    /// Returns the records with their values. The iterator blocks while it reads values from disk.
    pub fn whole(&self) -> impl Iterator<Item = Result<Record>> {
        whole(self.files.as_deref(), self.records.iter_in(self.range.clone()))
    }
}

/// Returns `records` with their values. Reads the values from `files`, one batch at a time.
fn whole<'a>(
    files: Option<&dyn ValueFiles>,
    mut records: impl Iterator<Item = &'a Record>,
) -> impl Iterator<Item = Result<Record>> {
    let mut batch = Vec::new().into_iter();
    std::iter::from_fn(move || {
        if batch.len() == 0 {
            match read_batch(files, &mut records) {
                Ok(next) => batch = next.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        batch.next().map(Ok)
    })
}

/// Takes the next batch from `records`, and replaces its stubs by whole records.
fn read_batch<'a>(
    files: Option<&dyn ValueFiles>,
    records: impl Iterator<Item = &'a Record>,
) -> Result<Vec<Record>> {
    let mut batch = Vec::new();
    let mut missing_bytes = 0;
    for record in records.take(BATCH_RECORDS) {
        batch.push(record.clone());
        missing_bytes += if record.is_stub() { record.value_len() } else { 0 };
        if missing_bytes >= VALUE_BATCH_BYTES {
            break;
        }
    }
    if missing_bytes == 0 {
        return Ok(batch);
    }

    let read = match files {
        Some(files) => files.read(&mut batch, ReadPattern::Sequential),
        None => Err(Error::corrupt("the store has no history files")),
    };
    if let Err(cause) = read {
        check_whole(&batch, cause)?;
    }
    Ok(batch)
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
