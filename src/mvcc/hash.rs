//! A hash for comparing the data of two members.

use super::query::resolve_revision;
use super::{PinnedHistory, Record};
use crate::base::codec::checksum;
use crate::base::ids::Revision;
use crate::error::Result;

/// The cost of deciding whether one record is garbage. A step's budget counts examined keys.
const SEARCH_COST: usize = 8;

/// Hashing this many bytes uses as much of a step's budget as examining one key.
const HASHED_BYTES_PER_KEY: usize = 256;

/// The hash of a member's data, with the revisions that it covers.
///
/// Members with equal `revision` and `compacted` must have an equal `value`. If `compacted`
/// differs, the values cannot be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataHash {
    pub value: u32,
    pub revision: Revision,
    pub compacted: Option<Revision>,
}

impl PinnedHistory {
    /// Starts to hash all records at or before `at`. `None` or 0 stands for the newest revision.
    ///
    /// Records that the compaction discards are left out, whether they are garbage collected or
    /// not. A tombstone exactly at the compacted revision is left out too, as in etcd. The hash
    /// covers the [digests](Record::digest) of the records, so it reads no file, and cannot be
    /// compared with an etcd hash.
    pub fn start_hash(&self, at: Option<Revision>) -> Result<HashProgress<'_>> {
        let compacted = self.compacted();
        let revision = resolve_revision(at, compacted, self.revision())?;
        Ok(HashProgress {
            hash: DataHash { value: 0, revision, compacted },
            search: Box::new(self.find_garbage().fuse()),
            garbage: Vec::new(),
            records: Box::new(self.all_records()),
        })
    }

    /// Computes the same hash as [`start_hash`](Self::start_hash), but in a single call.
    #[cfg(any(test, feature = "internals"))]
    pub fn hash(&self, at: Option<Revision>) -> Result<DataHash> {
        let mut progress = self.start_hash(at)?;
        loop {
            if let Some(hash) = progress.step(usize::MAX) {
                return Ok(hash);
            }
        }
    }
}

/// A hash that is computed in steps.
///
/// The first steps find out which records are garbage, and the later steps hash the other records.
pub struct HashProgress<'a> {
    hash: DataHash,
    /// Yields whether each record is garbage, from the newest record to the oldest.
    search: Box<dyn Iterator<Item = bool> + Send + 'a>,
    /// The results of `search` so far. `search` and `records` run in opposite directions, so after
    /// `search` has ended, `pop` returns the result for the next record in `records`.
    garbage: Vec<bool>,
    /// The records that are not hashed yet, from the oldest to the newest.
    records: Box<dyn Iterator<Item = &'a Record> + Send + 'a>,
}

impl HashProgress<'_> {
    /// Hashes more records, doing about as much work as examining `budget` keys. Returns the hash
    /// when it is complete.
    pub fn step(&mut self, mut budget: usize) -> Option<DataHash> {
        let DataHash { revision, compacted, .. } = self.hash;
        while budget > 0 {
            if let Some(is_garbage) = self.search.next() {
                self.garbage.push(is_garbage);
                budget = budget.saturating_sub(SEARCH_COST);
                continue;
            }

            let Some(record) = self.records.next().filter(|record| record.main() <= revision)
            else {
                return Some(self.hash);
            };
            let is_garbage = self.garbage.pop() == Some(true);
            let is_left_out =
                is_garbage || (record.is_tombstone() && Some(record.main()) == compacted);
            if !is_left_out {
                self.hash.value = checksum(self.hash.value, &record.digest().to_le_bytes());
            }
            budget = budget.saturating_sub(1 + record.as_bytes().len() / HASHED_BYTES_PER_KEY);
        }
        None
    }
}
