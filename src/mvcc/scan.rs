//! Range reads in steps.
//!
//! A [`RangeScan`] is the progress of one query. Each step has a *budget*: the number of keys that
//! it may examine. Deleted keys that the index still holds count too. The scan then remembers the
//! last key, and the next step continues after it.
//!
//! A query that sorts by any field but the key uses a heap, so that sorting can be split into steps
//! too. If the query has a limit, the heap holds at most that many keys.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use smallvec::SmallVec;

use super::index::leaf::{LEAF_SLOTS, Leaf, key_head};
use super::index::live_count::LiveCount;
use super::index::tree::Visitor;
use super::index::{IndexReplaced, KeyIndex, WalkRange};
use super::query::{Order, Query, RangePage, SortBy};
use super::{KeyValue, NeedsValues, Record, ReservedKeys, VALUE_BATCH_BYTES};
use crate::base::ids::Revision;

/// Adding a key to the heap, or taking one out, costs as much as examining this many keys.
const HEAP_COST: usize = 8;

/// In a sort by value, this many value bytes use as much budget as examining one key.
const SORTED_BYTES_PER_KEY: usize = 64;

/// The state that a scan reads: a revision, plus the first few changes of the next revision.
///
/// `changes` is the number of these changes. It is 0, unless a transaction reads after it has
/// written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadPoint {
    pub(super) revision: Revision,
    pub(super) changes: u32,
}

impl From<Revision> for ReadPoint {
    fn from(revision: Revision) -> Self {
        Self { revision, changes: 0 }
    }
}

/// The progress of a query. The default value is a query that has not started.
#[derive(Default)]
pub struct RangeScan {
    /// The last key examined. The next step continues the walk over the index after this key.
    last_key: Option<Vec<u8>>,
    is_walk_complete: bool,
    /// The number of live keys so far, without the skipped ones.
    count: usize,
    /// The number of keys that have passed the filters so far. The scan may stop counting them at
    /// one more than the query's limit.
    matches: usize,
    /// The result so far. A sort fills it from the last key to the first.
    kvs: Vec<KeyValue>,
    /// The keys that a sort by value has not added to `heap` yet. Comparing large values takes too
    /// long to do it during the walk, which locks the index.
    unsorted: Vec<SortedKey>,
    /// In a sort by value, the keys that wait for their values from disk. Their `rank` is not yet
    /// valid.
    stubs: Vec<SortedKey>,
    /// The best candidates so far: the first keys in sort order, up to the query's limit. The
    /// heap's top is the last of them. When the heap is full, a key that sorts earlier replaces the
    /// top.
    heap: BinaryHeap<SortedKey>,
}

impl RangeScan {
    /// Continues the query until it is complete or `budget` is 0. Returns the result if complete.
    ///
    /// A step can exceed its budget by the keys of one leaf. It ends early if values are
    /// [missing](NeedsValues::missing).
    pub(super) fn step(
        &mut self,
        index: &KeyIndex,
        query: &Query,
        at: ReadPoint,
        budget: &mut usize,
    ) -> Result<Option<RangePage>, IndexReplaced> {
        let limit = query.max_keys();
        while !self.is_complete() {
            if *budget == 0 || (self.unsorted.is_empty() && !self.stubs.is_empty()) {
                return Ok(None);
            }
            if let Some(key) = self.unsorted.pop() {
                *budget = budget.saturating_sub(key.cost());
                self.add_to_heap(key, limit);
            } else if !self.is_walk_complete {
                self.walk(index, query, at, budget)?;
            } else if let Some(key) = self.heap.pop() {
                *budget = budget.saturating_sub(key.cost());
                self.kvs.push(query.hide_value(key.kv));
            }
        }

        let Self { count, matches, mut kvs, .. } = std::mem::take(self);
        if query.sorts_by() != SortBy::Key {
            kvs.reverse();
        }
        let matches = if query.has_filters() { matches } else { count };
        let more = matches > limit && !query.count_only;
        let revision = if at.changes == 0 { at.revision } else { at.revision.next() };
        Ok(Some(RangePage { revision, kvs, more, count: count as u64 }))
    }

    fn is_complete(&self) -> bool {
        let Self { unsorted, stubs, heap, .. } = self;
        self.is_walk_complete && unsorted.is_empty() && stubs.is_empty() && heap.is_empty()
    }

    /// Runs a whole query in one step. Panics if it must sort by a value that is only on disk.
    pub(super) fn run(
        index: &KeyIndex,
        query: &Query,
        at: Revision,
    ) -> Result<RangePage, IndexReplaced> {
        let mut scan = Self::default();
        loop {
            let mut budget = usize::MAX;
            if let Some(page) = scan.step(index, query, at.into(), &mut budget)? {
                return Ok(page);
            }
            assert!(scan.stubs.is_empty(), "a sort by value runs in steps");
        }
    }

    /// Continues the walk over the range until it is complete or `budget` is 0.
    fn walk(
        &mut self,
        index: &KeyIndex,
        query: &Query,
        at: ReadPoint,
        budget: &mut usize,
    ) -> Result<(), IndexReplaced> {
        let order = if query.sorts_by() == SortBy::Key { query.order } else { Order::Ascending };
        let wanted = match query.limit {
            _ if query.count_only => 0,
            limit if limit == 0 || query.sorts_by() != SortBy::Key => usize::MAX,
            limit => limit,
        };
        let after = self.last_key.take();
        if after.is_none() && wanted < usize::MAX {
            self.kvs.reserve(wanted.min(1024));
        }

        let span = WalkRange::ordered(&query.range, order).after(after.as_deref());
        let reserved = query.reserved_keys();
        let mut visitor = ScanVisitor { scan: self, query, reserved, at, order, wanted, budget };
        index.walk(&span, at.revision, &mut visitor)?;
        self.is_walk_complete = self.last_key.is_none();
        Ok(())
    }

    fn add_to_heap(&mut self, key: SortedKey, limit: usize) {
        if self.heap.len() < limit {
            self.heap.push(key);
        } else if let Some(mut last) = self.heap.peek_mut().filter(|last| key < **last) {
            *last = key;
        }
    }
}

impl NeedsValues for RangeScan {
    fn missing(&self) -> Vec<KeyValue> {
        let mut batch = Vec::new();
        // The next step needs no values while it has other keys to add to the heap.
        if !self.unsorted.is_empty() {
            return batch;
        }
        let mut bytes = 0;
        for key in &self.stubs {
            if bytes >= VALUE_BATCH_BYTES {
                break;
            }
            bytes += key.kv.value_len();
            batch.push(key.kv.clone());
        }
        batch
    }

    fn provide(&mut self, whole: Vec<KeyValue>) {
        for (key, kv) in self.stubs.drain(..whole.len()).zip(whole) {
            let head = key_head(kv.value(), 0);
            let rank = if key.value_order == Some(Order::Descending) { !head } else { head };
            self.unsorted.push(SortedKey { rank, kv, ..key });
        }
    }
}

/// Collects and counts the keys of a walk, until the budget is used up.
struct ScanVisitor<'a> {
    scan: &'a mut RangeScan,
    query: &'a Query,
    reserved: ReservedKeys,
    at: ReadPoint,
    order: Order,
    /// The number of keys to collect in the whole scan.
    wanted: usize,
    budget: &'a mut usize,
}

impl ScanVisitor<'_> {
    /// Returns how many more matches the scan needs. A match is a key that passes the filters.
    ///
    /// Once this is 0, the scan only counts the remaining keys, and does not examine them.
    fn needed_matches(&self) -> usize {
        // The result reports whether the limit has cut off keys. The total count ignores the
        // filters, so a filtered scan must look for one extra match to find that out.
        let extra = usize::from(self.query.has_filters() && !self.query.count_only);
        self.wanted.saturating_add(extra).saturating_sub(self.scan.matches)
    }

    fn collect(&mut self, leaf: &Leaf, slots: Range<usize>) {
        let query = self.query;
        let needed = self.needed_matches();
        let live = leaf.selected_records(slots, self.at, self.reserved);
        let mut records = SmallVec::<&Record, LEAF_SLOTS>::new();
        match self.order {
            Order::Ascending => records.extend(live),
            Order::Descending => records.extend(live.rev()),
        }

        let scan = &mut *self.scan;
        scan.count += records.len();
        if query.has_filters() {
            records.retain(|record| query.matches_filters(record));
        }
        records.truncate(needed);
        let first = scan.matches;
        scan.matches += records.len();
        records.truncate(self.wanted.saturating_sub(first));

        // Going through `records` is faster than using the leaf's iterator directly. A slice has a
        // known length, so `extend` builds each `KeyValue` in place instead of copying it from the
        // stack.
        let kvs = records.iter().map(|&record| KeyValue::new(record.clone()));
        match query.sorts_by() {
            SortBy::Key if query.keys_only => scan.kvs.extend(kvs.map(KeyValue::without_value)),
            SortBy::Key => scan.kvs.extend(kvs),
            _ => {
                for key in kvs.zip(first..).map(|(kv, nth)| SortedKey::new(kv, nth, query)) {
                    if key.lacks_value() {
                        scan.stubs.push(key);
                    } else if query.sort == SortBy::Value {
                        scan.unsorted.push(key);
                    } else {
                        *self.budget = self.budget.saturating_sub(key.cost());
                        scan.add_to_heap(key, query.max_keys());
                    }
                }
            }
        }
    }
}

impl Visitor for ScanVisitor<'_> {
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()> {
        if self.needed_matches() > 0 {
            self.collect(leaf, slots.clone());
        } else {
            self.scan.count += leaf.count_live(slots.clone(), self.at, self.reserved);
        }
        *self.budget = self.budget.saturating_sub(slots.len());
        let last = if self.order == Order::Ascending { slots.max() } else { slots.min() };
        match last.map(|last| leaf.slot(last)) {
            Some(last) if *self.budget == 0 => {
                self.scan.last_key = Some(last.key().to_vec());
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn visit_node(&mut self, count: &LiveCount) -> bool {
        let Some(live) = count.live_at(self.at.revision, self.reserved) else { return false };
        // A node with only skipped keys has no match either, so a large queue costs no time.
        if live > 0 && self.needed_matches() > 0 {
            return false;
        }
        self.scan.count += live;
        true
    }
}

/// A key that is being sorted. `Ord` gives the query's order, and breaks ties by ascending key.
struct SortedKey {
    /// The number to sort by: the query's sort field, or the value's first eight bytes in a sort by
    /// value. Its bits are inverted in a descending sort.
    rank: u64,
    /// The sort direction if the query sorts by value, otherwise `None`.
    value_order: Option<Order>,
    /// The key's index among the matches, in ascending key order. It breaks ties.
    nth: usize,
    kv: KeyValue,
}

impl SortedKey {
    fn new(kv: KeyValue, nth: usize, query: &Query) -> Self {
        let rank = match query.sort {
            SortBy::Key => nth as u64,
            SortBy::Version => kv.version(),
            SortBy::CreateRevision => kv.create_revision().get(),
            SortBy::ModRevision => kv.mod_revision().get(),
            SortBy::Value if kv.lacks_value() => 0,
            SortBy::Value => key_head(kv.value(), 0),
        };
        let rank = if query.order == Order::Descending { !rank } else { rank };
        Self { rank, value_order: (query.sort == SortBy::Value).then_some(query.order), nth, kv }
    }

    fn lacks_value(&self) -> bool {
        self.value_order.is_some() && self.kv.lacks_value()
    }

    fn cost(&self) -> usize {
        HEAP_COST + self.value_order.map_or(0, |_| self.kv.value().len() / SORTED_BYTES_PER_KEY)
    }
}

impl Ord for SortedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_value = || match self.value_order {
            None => Ordering::Equal,
            Some(Order::Ascending) => self.kv.value().cmp(other.kv.value()),
            Some(Order::Descending) => other.kv.value().cmp(self.kv.value()),
        };
        self.rank.cmp(&other.rank).then_with(by_value).then(self.nth.cmp(&other.nth))
    }
}

impl PartialOrd for SortedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortedKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SortedKey {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::LeaseId;
    use crate::mvcc::{KeyRange, Mvcc};

    /// KV-5, KV-20
    #[test]
    fn a_scan_examines_neither_the_keys_that_it_counts_nor_those_that_it_skips() {
        const KEYS: u32 = 5_000;
        let mut mvcc = Mvcc::new();
        for number in 0..KEYS {
            let name = number.to_be_bytes();
            let job = [&b"a/\xffquorate/queue/q/"[..], &name].concat();
            let data = [&b"b/"[..], &name].concat();
            let lock = [&data[..], b"/\xffquorate/lock/l/1"].concat();
            for key in [job, data, lock] {
                mvcc.begin().put(&key, b"", LeaseId::new(0));
            }
        }
        let all = Query::of_data(KeyRange::all());
        for query in [Query { count_only: true, ..all.clone() }, Query { limit: 1, ..all }] {
            let at = mvcc.revision().into();
            let step = RangeScan::default().step(&mvcc.index, &query, at, &mut (3 * LEAF_SLOTS));
            assert_eq!(step.unwrap().expect("the budget suffices").count, u64::from(KEYS));
        }
    }

    #[test]
    fn a_sort_keeps_only_the_best_keys_between_its_steps() {
        let mut mvcc = Mvcc::new();
        for key in 0..1_000_u32 {
            mvcc.begin().put(&key.to_be_bytes(), b"", LeaseId::new(0));
        }
        let query = Query { limit: 2, sort: SortBy::CreateRevision, ..Query::new(KeyRange::all()) };
        let mut scan = RangeScan::default();
        let at = mvcc.revision().into();
        while scan.step(&mvcc.index, &query, at, &mut 300).ok().unwrap().is_none() {
            assert!(scan.unsorted.len() + scan.heap.len() <= 2);
        }
    }
}
