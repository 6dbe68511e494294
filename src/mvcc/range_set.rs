//! [`RangeSet`], a set of keys that consists of ranges.

use bytes::Bytes;

use super::keys::{KeyRange, MIN_KEY, key_after};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};

/// A set of keys: the union of some ranges. The default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeSet {
    /// The set's intervals, in ascending order. No interval is empty, and no two intervals overlap
    /// or touch. So equal sets have equal intervals, and the set covers a range only if one
    /// interval does.
    intervals: Vec<KeyInterval>,
}

impl RangeSet {
    /// Adds the keys of a range. An interval with an empty start begins at the smallest key.
    pub fn insert(&mut self, range: &KeyRange) {
        let mut new = KeyInterval::new(range);
        if new.is_empty() {
            return;
        }
        let first = self.intervals.partition_point(|interval| interval.is_apart_before(&new));
        let after = self.intervals.partition_point(|interval| !new.is_apart_before(interval));
        for merged in self.intervals.drain(first..after) {
            if merged.end_order() > new.end_order() {
                new.end = merged.end;
            }
            new.start = new.start.min(merged.start);
        }
        self.intervals.insert(first, new);
    }

    pub fn of(range: &KeyRange) -> Self {
        let mut set = Self::default();
        set.insert(range);
        set
    }

    /// Returns the ranges in order.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        let range = |interval: &KeyInterval| {
            KeyRange::from_etcd(&interval.start, interval.end.as_deref().unwrap_or(MIN_KEY))
        };
        self.intervals.iter().map(range)
    }

    /// Returns the set with `prefix` before each key.
    pub fn add_prefix(&self, prefix: &Bytes) -> Self {
        let mut set = Self::default();
        for range in self.ranges() {
            set.insert(&range.add_prefix(prefix));
        }
        set
    }

    /// Returns the keys that are in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        let mut left = self.intervals.as_slice();
        let mut right = other.intervals.as_slice();
        let mut intervals = Vec::new();
        while let ([a, after_a @ ..], [b, after_b @ ..]) = (left, right) {
            let start = (&a.start).max(&b.start).clone();
            let end = if a.end_order() <= b.end_order() {
                left = after_a;
                a.end.clone()
            } else {
                right = after_b;
                b.end.clone()
            };
            let overlap = KeyInterval { start, end };
            if !overlap.is_empty() {
                intervals.push(overlap);
            }
        }
        Self { intervals }
    }

    pub fn is_all(&self) -> bool {
        matches!(&self.intervals[..], [KeyInterval { start, end: None }] if start == MIN_KEY)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.find(key).is_some()
    }

    /// Returns whether the set contains all keys of `range`.
    ///
    /// An empty range is covered only if the set contains the range's start key.
    pub fn covers(&self, range: &KeyRange) -> bool {
        if let Some(key) = range.single() {
            return self.contains(key.max(MIN_KEY));
        }
        let wanted = KeyInterval::new(range);
        self.find(&wanted.start).is_some_and(|found| found.end_order() >= wanted.end_order())
    }

    /// Returns whether the set contains every key that `first_from` yields.
    ///
    /// `first_from` returns the first key that is not below its argument. This makes at most one
    /// search per key and one per range, and adds the number of searches to `lookups`.
    pub fn contains_all<'k>(
        &self,
        first_from: impl Fn(&[u8]) -> Option<&'k [u8]>,
        lookups: &mut usize,
    ) -> bool {
        let mut next = first_from(&[]);
        while let Some(key) = next {
            *lookups += 1;
            let Some(found) = self.find(key) else { return false };
            next = found.end.as_deref().and_then(&first_from);
        }
        true
    }

    fn find(&self, key: &[u8]) -> Option<&KeyInterval> {
        let after = self.intervals.partition_point(|interval| interval.start.as_ref() <= key);
        self.intervals[..after]
            .last()
            .filter(|interval| interval.end.as_deref().is_none_or(|end| key < end))
    }
}

impl Encode for RangeSet {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.intervals.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let intervals: Vec<KeyInterval> = Encode::decode_from(reader, what)?;
        let is_valid =
            intervals.iter().all(|interval| !interval.start.is_empty() && !interval.is_empty())
                && intervals.is_sorted_by(KeyInterval::is_apart_before);
        if is_valid { Ok(Self { intervals }) } else { Err(Malformed { what }) }
    }
}

/// The keys from `start`, inclusive, to `end`, exclusive. An `end` of `None` means no end.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyInterval {
    /// The interval's first key. It is never the empty byte string.
    start: Bytes,
    end: Option<Bytes>,
}

impl_encode!(struct KeyInterval { start, end });

impl KeyInterval {
    fn new(range: &KeyRange) -> Self {
        let (start, end) = range.to_wire();
        let end = match range.single() {
            Some(key) => Some(key_after(key)),
            None => range.end().is_some().then_some(end),
        };
        Self { start: start.max(Bytes::from_static(MIN_KEY)), end }
    }

    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns whether `other` comes later, and neither overlaps nor touches this interval.
    fn is_apart_before(&self, other: &Self) -> bool {
        self.end.as_ref().is_some_and(|end| *end < other.start)
    }

    /// Returns a value that orders intervals by their end. Unbounded intervals sort last.
    fn end_order(&self) -> (bool, Option<&Bytes>) {
        (self.end.is_none(), self.end.as_ref())
    }
}

#[cfg(test)]
mod tests;
