//! A view of the store at one revision, for several reads.

use std::ops::ControlFlow;

use super::index::leaf::Leaf;
use super::index::{IndexReplaced, KeyIndex, WalkRange};
use super::query::{Query, RangePage, resolve_revision};
use super::scan::RangeScan;
use super::{KeyValue, Record};
use crate::base::ids::Revision;
use crate::error::{Error, Result};
use crate::mvcc::KeyRange;

/// The state of the store at one revision. Concurrent writes do not change it.
pub struct MvccView<'a> {
    pub(super) index: &'a KeyIndex,
    at: Revision,
    compacted: Option<Revision>,
}

/// The reason why a read of a view failed.
#[derive(Debug)]
pub enum ReadError {
    /// The content of the store was replaced, so the caller must start again with a new view. This
    /// never happens during a write transaction.
    Replaced,
    /// The requested revision cannot be read.
    Unreadable(Error),
}

impl From<IndexReplaced> for ReadError {
    fn from(IndexReplaced: IndexReplaced) -> Self {
        Self::Replaced
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Replaced => {
                Self::corrupt("the index was replaced during a write transaction")
            }
            ReadError::Unreadable(error) => error,
        }
    }
}

impl<'a> MvccView<'a> {
    pub(super) fn new(index: &'a KeyIndex, at: Revision, compacted: Option<Revision>) -> Self {
        Self { index, at, compacted }
    }

    /// Returns the revision of this view.
    pub fn revision(&self) -> Revision {
        self.at
    }

    /// Converts the requested revision `at` into the revision to read.
    ///
    /// `None` and revision 0 request the revision of this view.
    pub fn resolve_revision(&self, at: Option<Revision>) -> Result<Revision> {
        resolve_revision(at, self.compacted, self.at)
    }

    /// Returns the key if it is live.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.index.get(key, self.at).map(KeyValue::new)
    }

    /// Runs a query on this state or on an older one.
    pub fn query(&self, query: &Query) -> Result<RangePage, ReadError> {
        let at = self.resolve_revision(query.at).map_err(ReadError::Unreadable)?;
        Ok(RangeScan::run(self.index, query, at)?)
    }

    /// Calls `visit` with each live key in `range` that follows `after`, until `visit` breaks.
    pub fn for_each_live(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&Record) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        if let (Some(key), None) = (range.single(), after) {
            if let Some(record) = self.index.get(key, self.at) {
                // No other key follows, so it does not matter whether `visit` breaks.
                let _ = visit(&record);
            }
            return Ok(());
        }
        let span = WalkRange::new(range).after(after);
        self.index.walk(&span, self.at, &mut |leaf: &Leaf, slots| {
            leaf.live_records(slots, self.at).try_for_each(&mut visit)
        })?;
        Ok(())
    }
}
