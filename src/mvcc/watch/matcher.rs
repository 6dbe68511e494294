//! Finds the watched ranges that contain a key.
//!
//! Most watched ranges are single keys, so these have a map of their own, with one lookup for each
//! changed key. All other ranges are in an interval tree.

mod interval_tree;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::interval_tree::IntervalTree;
use crate::mvcc::KeyRange;

/// A map from watched ranges to values, with a search for all ranges that contain a key.
///
/// A range has one entry, however many watchers it has. No key matches an empty range.
pub(super) struct Matcher<T> {
    /// The values of ranges that are a single key.
    keys: BTreeMap<Bytes, T>,
    /// The values of all other ranges, including intervals that contain only one key.
    ranges: IntervalTree<T>,
}

impl<T> Default for Matcher<T> {
    fn default() -> Self {
        Self { keys: BTreeMap::new(), ranges: IntervalTree::default() }
    }
}

impl<T> Matcher<T> {
    /// Returns the value of exactly this range, or inserts one that `make` creates.
    ///
    /// Does not copy the bytes of `range`.
    pub(super) fn entry(&mut self, range: &KeyRange, make: impl FnOnce() -> T) -> &T {
        match range.single() {
            Some(_) => self.keys.entry(range.to_wire().0).or_insert_with(make),
            None => self.ranges.entry(range, make),
        }
    }

    /// Removes the entry of exactly this range and returns its value.
    pub(super) fn remove(&mut self, range: &KeyRange) -> Option<T> {
        match range.single() {
            Some(key) => self.keys.remove(key),
            None => self.ranges.remove(range),
        }
    }

    /// Returns the value of exactly this range.
    #[cfg(test)]
    pub(super) fn get(&self, range: &KeyRange) -> Option<&T> {
        match range.single() {
            Some(key) => self.keys.get(key),
            None => self.ranges.get(range),
        }
    }

    /// Calls `visit` with the value of every range that contains the key.
    ///
    /// The single-key range comes first. The other ranges follow, ordered by start and then by end.
    pub(super) fn for_each_match<'a>(&'a self, key: &[u8], visit: &mut impl FnMut(&'a T)) {
        if let Some(value) = self.keys.get(key) {
            visit(value);
        }
        self.ranges.for_each_match(key, visit);
    }

    /// Returns the values of single keys in order, followed by the values of other ranges in order.
    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.keys.values().chain(self.ranges.values())
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of ranges.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.keys.len() + self.ranges.len()
    }
}

#[cfg(test)]
mod tests;
