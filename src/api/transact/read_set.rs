//! What an attempt has read, and the conditions under which all of that is still current.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::api::Scope;
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::mvcc::{KeyRange, RESERVED_MARKER, RangeSet, ReservedKeys};
use crate::state_machine::txn::{CompareCondition, CompareOperator, CompareTarget, ListedRange};

/// The keys and ranges that an attempt has read. All keys include the prefix of their scope.
pub(super) struct ReadSet {
    /// Format 1 has no condition that sees a deletion in a range, so there each listed key counts.
    format: Format,
    /// The keys that have a condition of their own, each with its modification revision, or with 0
    /// if the key did not exist.
    keys: BTreeMap<Bytes, Revision>,
    /// The keys that the reads of ranges have found, with their modification revisions.
    listed: BTreeMap<Bytes, Revision>,
    /// The union of the ranges that were read without their reserved keys.
    data_ranges: RangeSet,
    /// The union of the other ranges.
    whole_ranges: RangeSet,
}

impl ReadSet {
    pub(super) fn new(format: Format) -> Self {
        Self {
            format,
            keys: BTreeMap::new(),
            listed: BTreeMap::new(),
            data_ranges: RangeSet::default(),
            whole_ranges: RangeSet::default(),
        }
    }

    pub(super) fn add_key(&mut self, key: Bytes, mod_revision: Revision) {
        self.keys.insert(key, mod_revision);
    }

    /// Records that a read through `scope` has found exactly the keys `found` in `range`.
    pub(super) fn add_range(
        &mut self,
        scope: &Scope,
        range: &KeyRange,
        reserved: ReservedKeys,
        found: impl Iterator<Item = (Bytes, Revision)>,
    ) {
        if self.listed.is_empty() {
            // Sorted keys build a new map much faster than they extend one.
            self.listed = found.collect();
        } else {
            self.listed.extend(found);
        }
        if reserved == ReservedKeys::Included {
            return self.whole_ranges.insert(range);
        }
        let gap = KeyRange::prefix(scope.add_prefix(RESERVED_MARKER.into()));
        if self.format >= Format::SECOND || !range.contains(gap.start()) {
            return self.data_ranges.insert(range);
        }
        // The conditions of format 1 cannot skip reserved keys, so leave out those of the scope.
        let (gap_start, gap_end) = gap.to_wire();
        self.data_ranges.insert(&range.before(gap_start));
        if range.contains(&gap_end) {
            self.data_ranges.insert(&range.starting_at(gap_end));
        }
    }

    /// Returns the modification revision of a key that a read has covered. 0 if it did not exist.
    pub(super) fn mod_revision(&self, key: &[u8]) -> Option<Revision> {
        let is_covered = || {
            self.whole_ranges.contains(key)
                || (self.data_ranges.contains(key) && !ReservedKeys::Skipped.skips(key))
        };
        let found = self.keys.get(key).or_else(|| self.listed.get(key)).copied();
        found.or_else(|| is_covered().then(Revision::default))
    }

    /// Returns the conditions for reads at `revision`.
    ///
    /// Calls queue only for keys with their own conditions. So a listed key has one if it is
    /// `written`, and all have one if that makes at most `max_conditions`.
    pub(super) fn into_conditions<'k>(
        mut self,
        revision: Revision,
        written: impl Iterator<Item = &'k Bytes>,
        max_conditions: usize,
    ) -> Vec<CompareCondition> {
        let mut conditions = Vec::new();
        let ranges = [
            (&self.data_ranges, ReservedKeys::Skipped),
            (&self.whole_ranges, ReservedKeys::Included),
        ];
        for (ranges, reserved) in ranges {
            let condition = |range| self.range_condition(range, reserved, revision);
            conditions.extend(ranges.ranges().map(condition));
        }
        let all = conditions.len() + self.keys.len() + self.listed.len();
        if self.format >= Format::SECOND && all > max_conditions {
            self.keys.extend(written.filter_map(|key| self.listed.remove_entry(key)));
        } else {
            self.keys.append(&mut self.listed);
        }
        conditions.extend(self.keys.into_iter().map(|(key, mod_revision)| CompareCondition {
            range: KeyRange::key(key),
            operator: CompareOperator::Equal,
            target: CompareTarget::ModRevision(mod_revision),
        }));
        conditions
    }

    fn range_condition(
        &self,
        range: KeyRange,
        reserved: ReservedKeys,
        revision: Revision,
    ) -> CompareCondition {
        if self.format < Format::SECOND {
            let target = CompareTarget::ModRevision(revision.next());
            return CompareCondition { range, operator: CompareOperator::Less, target };
        }
        let bounds =
            (Bound::Included(range.start()), range.end().map_or(Bound::Unbounded, Bound::Excluded));
        let found = self.listed.range::<[u8], _>(bounds);
        let keys = found.filter(|(key, _)| !reserved.skips(key)).count() as u64;
        let target = CompareTarget::Listing(ListedRange { revision, keys, reserved });
        CompareCondition { range, operator: CompareOperator::Equal, target }
    }
}
