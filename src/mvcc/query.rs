//! The options of a range read.
//!
//! They always apply in the same order: select the range, filter, sort, limit, hide values. The
//! limit therefore applies to the keys that pass the filters, in the requested order. The count
//! covers all selected keys. Skipped reserved keys are not selected.

use super::{KeyValue, Record, ReservedKeys};
use crate::base::codec::impl_encode;
use crate::base::ids::Revision;
use crate::error::{Error, Result};
use crate::mvcc::KeyRange;

/// The field by which a range read sorts its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SortBy {
    /// The key, bytewise.
    #[default]
    Key,
    /// The version: the number of puts since the key was created.
    Version,
    /// The revision of the put that created the key.
    CreateRevision,
    /// The revision of the last put.
    ModRevision,
    /// The value, bytewise. This also works if the read returns only keys.
    Value,
}

/// The direction of a sort.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Order {
    /// The smallest comes first.
    #[default]
    Ascending,
    /// The greatest comes first.
    Descending,
}

/// A range of revisions that includes both bounds. 0 means that there is no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionBounds {
    pub min: Revision,
    pub max: Revision,
}

impl RevisionBounds {
    fn contains(self, revision: Revision) -> bool {
        revision >= self.min && (self.max.get() == 0 || revision <= self.max)
    }
}

/// A range read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    pub range: KeyRange,
    /// The revision to read, or `None` for the newest.
    pub at: Option<Revision>,
    /// The maximum number of keys to return, or 0 for no limit.
    pub limit: usize,
    pub sort: SortBy,
    pub order: Order,
    pub mod_revision: RevisionBounds,
    pub create_revision: RevisionBounds,
    pub keys_only: bool,
    /// Whether to return only the count. Takes precedence over `keys_only`.
    pub count_only: bool,
    /// Whether the query asks to skip reserved keys. [`Self::reserved_keys`] has the decision.
    pub skips_reserved: bool,
}

/// The result of a range read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangePage {
    /// The revision that was read.
    pub revision: Revision,
    /// In the requested order, by default ascending by key.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit has cut off some keys.
    pub more: bool,
    /// The number of selected live keys, regardless of the limit and the filters.
    pub count: u64,
}

impl_encode!(struct RangePage { revision, kvs, more, count });

impl Query {
    /// Returns a query for all keys of `range`, including the reserved keys.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            at: None,
            limit: 0,
            sort: SortBy::Key,
            order: Order::Ascending,
            mod_revision: RevisionBounds::default(),
            create_revision: RevisionBounds::default(),
            keys_only: false,
            count_only: false,
            skips_reserved: false,
        }
    }

    /// Returns a query for the data of the application in `range`, as the public API reads it.
    pub fn of_data(range: KeyRange) -> Self {
        Self { skips_reserved: true, ..Self::new(range) }
    }

    /// Returns whether the query selects the reserved keys of its range.
    pub fn reserved_keys(&self) -> ReservedKeys {
        ReservedKeys::of_request(&self.range, self.skips_reserved)
    }

    /// Fails if the query is invalid, for example because the key is empty.
    pub fn check(&self) -> Result<()> {
        self.range.check()
    }

    /// Returns the maximum number of keys in the result.
    pub(super) fn max_keys(&self) -> usize {
        if self.limit == 0 { usize::MAX } else { self.limit }
    }

    /// Returns the field that a scan must sort by. A single key needs no sort.
    pub(super) fn sorts_by(&self) -> SortBy {
        if self.range.single().is_some() { SortBy::Key } else { self.sort }
    }

    pub(super) fn has_filters(&self) -> bool {
        let none = RevisionBounds::default();
        self.mod_revision != none || self.create_revision != none
    }

    /// Returns whether `record` passes the `mod_revision` and `create_revision` filters.
    pub(super) fn matches_filters(&self, record: &Record) -> bool {
        self.mod_revision.contains(record.main())
            && self.create_revision.contains(record.create_revision())
    }

    /// Hides the value if only keys were requested.
    pub(super) fn hide_value(&self, kv: KeyValue) -> KeyValue {
        if self.keys_only { kv.without_value() } else { kv }
    }
}

/// Converts the requested revision `at` into the revision to read.
///
/// `None` and revision 0 request the newest revision, `current`. Fails if `at` is after `current`,
/// or before `compacted`, the oldest readable revision.
pub fn resolve_revision(
    at: Option<Revision>,
    compacted: Option<Revision>,
    current: Revision,
) -> Result<Revision> {
    let at = at.filter(|at| at.get() > 0).unwrap_or(current);
    if let Some(compacted) = compacted.filter(|compacted| at < *compacted) {
        return Err(Error::compacted(at, compacted));
    }
    if at > current { Err(Error::future_revision(at, current)) } else { Ok(at) }
}
