//! Reads on any thread, concurrent with the writer.

use std::fmt;
use std::sync::Arc;

use super::KeyValue;
use super::index::{KeyIndex, WalkRange};
use super::pins::RevisionPin;
use super::query::{Query, RangePage};
use super::scan::RangeScan;
use crate::base::ids::Revision;
use crate::error::Result;
use crate::mvcc::KeyRange;

/// Reads the store at published revisions. It is cheap to clone and can move to any thread.
///
/// A read first chooses its revision and then sees exactly the records at or before it, regardless
/// of concurrent writes. It waits for the writer only while the writer changes a key in the same
/// leaf.
#[derive(Clone)]
pub struct MvccReader {
    pub(super) index: Arc<KeyIndex>,
}

impl MvccReader {
    pub(super) fn new(index: Arc<KeyIndex>) -> Self {
        Self { index }
    }

    /// Returns the newest readable revision.
    pub fn revision(&self) -> Revision {
        self.index.published()
    }

    /// Returns the oldest readable revision, or `None` if the store was never compacted.
    pub fn compacted(&self) -> Option<Revision> {
        self.index.compacted()
    }

    /// Returns the size of the newest records of all live keys and of the allowance, in bytes.
    pub fn live_bytes(&self) -> usize {
        self.index.sizes.live().saturating_add_signed(self.index.sizes.allowance())
    }

    /// Returns [`live_bytes`](Self::live_bytes) plus the size of the readable history.
    pub fn readable_bytes(&self) -> usize {
        self.index.sizes.readable().saturating_add_signed(self.index.sizes.allowance())
    }

    /// Returns a key if it is live, and the revision that was read.
    ///
    /// Reads the newest revision if `at` is `None` or 0.
    pub fn get(&self, key: &[u8], at: Option<Revision>) -> Result<(Revision, Option<KeyValue>)> {
        let (revision, record) = self.index.read(at, |at| Ok(self.index.get(key, at)))?;
        Ok((revision, record.map(KeyValue::new)))
    }

    /// Runs a range query in one call. [`LongRead`](super::LongRead) runs it in steps.
    pub fn query(&self, query: &Query) -> Result<RangePage> {
        let (_, page) = self.index.read(query.at, |at| RangeScan::run(&self.index, query, at))?;
        Ok(page)
    }

    /// Pins `at`, or the newest revision, for a read that takes several calls.
    pub fn pin(&self, at: Option<Revision>) -> Result<RevisionPin> {
        RevisionPin::new(&self.index, at)
    }

    /// Returns the revision that was read and the number of live keys in `range`.
    #[cfg(any(test, feature = "internals"))]
    pub fn count(&self, range: &KeyRange, at: Option<Revision>) -> Result<(Revision, u64)> {
        let page = self.query(&Query { at, count_only: true, ..Query::new(range.clone()) })?;
        Ok((page.revision, page.count))
    }
}

impl fmt::Debug for MvccReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MvccReader").field("revision", &self.revision()).finish_non_exhaustive()
    }
}

/// Reads a long range in chunks, all at the same revision.
impl RevisionPin {
    /// Returns up to `max_keys` keys of `range` after the key `after`, in order.
    ///
    /// The cost of a chunk does not depend on the size of the values, because they are not copied.
    pub fn chunk(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        max_keys: usize,
    ) -> Result<Vec<KeyValue>> {
        let span = WalkRange::new(range).after(after);
        let records = self.read(|index, at| index.live_records(&span, at, max_keys))?;
        Ok(records.into_iter().map(KeyValue::new).collect())
    }

    /// Returns the first reserved key of `range` after the key `after`, in any scope.
    ///
    /// The cost is logarithmic in the number of keys. It also grows with the keys that were created
    /// or deleted after the pinned revision.
    pub fn first_reserved(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
    ) -> Result<Option<KeyValue>> {
        let span = WalkRange::new(range).after(after);
        Ok(self.read(|index, at| index.first_reserved(&span, at))?.map(KeyValue::new))
    }
}
