//! Reads on any thread, concurrent with the writer.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use smallvec::SmallVec;

use super::index::{IndexReplaced, KeyIndex, WalkRange};
use super::leaf::{LEAF_SLOTS, Leaf};
use super::live_count::LiveCount;
use super::pins::RevisionPin;
use super::query::{Order, Query, RangePage};
use super::tree::Visitor;
use super::view::{MvccView, ReadError};
use super::{KeyValue, Record};
use crate::error::Result;
use crate::ids::Revision;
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

    /// Returns the total size of the newest records of all live keys, in bytes.
    pub fn live_bytes(&self) -> usize {
        self.index.sizes.live()
    }

    /// Returns the total size of the live keys and the readable history, in bytes.
    pub fn readable_bytes(&self) -> usize {
        self.index.sizes.readable()
    }

    /// Returns a key if it is live, and the revision that was read.
    ///
    /// Reads the newest revision if `at` is `None` or 0.
    pub fn get(&self, key: &[u8], at: Option<Revision>) -> Result<(Revision, Option<KeyValue>)> {
        let (revision, record) = self.index.read(at, |at| Ok(self.index.get(key, at)))?;
        Ok((revision, record.map(KeyValue::new)))
    }

    /// Runs a range query.
    pub fn query(&self, query: &Query) -> Result<RangePage> {
        Ok(self.index.read(query.at, |at| run_query(&self.index, query, at))?.1)
    }

    /// Runs several reads on the newest state.
    ///
    /// Calls `run` again if a compaction or a replacement of the content interferes.
    pub fn view<T>(&self, run: impl Fn(&MvccView<'_>) -> Result<T, ReadError>) -> Result<T> {
        let read = |at| {
            let compacted = self.index.compacted();
            let found = match run(&MvccView::new(&self.index, at, compacted)) {
                Ok(found) => Ok(found),
                Err(ReadError::Unreadable(error)) => Err(error),
                Err(ReadError::Replaced) => return Err(IndexReplaced),
            };
            // A read of an older revision may have missed records that were discarded meanwhile.
            if self.index.compacted() == compacted { Ok(found) } else { Err(IndexReplaced) }
        };
        self.index.read(None, read)?.1
    }

    /// Pins `at`, or the newest revision, for a read that takes several calls.
    pub fn pin(&self, at: Option<Revision>) -> Result<RevisionPin> {
        RevisionPin::new(&self.index, at)
    }

    /// Returns the revision that was read and the number of live keys in `range`.
    #[cfg(any(test, feature = "internals"))]
    pub fn count(&self, range: &KeyRange, at: Option<Revision>) -> Result<(Revision, u64)> {
        self.index.read(at, |at| count_keys(&self.index, range, at))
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
        self.read(|index, at| {
            let mut collector = KeyCollector::new(at, max_keys, Order::Ascending);
            collector.counts_all = false;
            index.walk(&WalkRange::after(range, after), at, &mut collector)?;
            Ok(collector.kvs)
        })
    }
}

/// Runs a query at a readable revision.
pub(super) fn run_query(
    index: &KeyIndex,
    query: &Query,
    at: Revision,
) -> Result<RangePage, IndexReplaced> {
    if query.count_only {
        let count = count_keys(index, &query.range, at)?;
        return Ok(RangePage { revision: at, kvs: Vec::new(), more: false, count });
    }
    if query.is_index_order() {
        let limit = if query.limit == 0 { usize::MAX } else { query.limit };
        let mut collector = KeyCollector::new(at, limit, query.order);
        index.walk(&WalkRange::ordered(&query.range, query.order), at, &mut collector)?;
        let KeyCollector { kvs, count, .. } = collector;
        let more = count > u64::try_from(kvs.len()).unwrap_or(u64::MAX);
        return Ok(query.hide_values(RangePage { revision: at, kvs, more, count }));
    }
    let (mut kvs, mut count) = (Vec::new(), 0);
    index.walk(&WalkRange::new(&query.range), at, &mut |leaf: &Leaf, slots| {
        let live = leaf.live_records(slots, at).inspect(|_| add_keys(&mut count, 1));
        kvs.extend(live.cloned().map(KeyValue::new).filter(|kv| query.matches_filters(kv)));
        ControlFlow::Continue(())
    })?;
    Ok(query.build_page(at, kvs, count))
}

fn count_keys(index: &KeyIndex, range: &KeyRange, at: Revision) -> Result<u64, IndexReplaced> {
    let mut collector = KeyCollector::new(at, 0, Order::Ascending);
    index.walk(&WalkRange::new(range), at, &mut collector)?;
    Ok(collector.count)
}

/// Collects the first keys of a walk at one revision. Keys beyond the limit are only counted.
struct KeyCollector {
    at: Revision,
    /// The number of keys still to collect.
    remaining: usize,
    order: Order,
    kvs: Vec<KeyValue>,
    count: u64,
    /// Whether to count the keys beyond the limit. If not, the walk ends at the limit.
    counts_all: bool,
}

impl KeyCollector {
    fn new(at: Revision, limit: usize, order: Order) -> Self {
        let kvs = Vec::with_capacity(if limit == usize::MAX { 0 } else { limit.min(1024) });
        Self { at, remaining: limit, order, kvs, count: 0, counts_all: true }
    }
}

impl Visitor for KeyCollector {
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()> {
        let live = leaf.live_records(slots.clone(), self.at);
        let mut records = SmallVec::<[&Record; LEAF_SLOTS]>::new();
        match self.order {
            _ if self.remaining == 0 => {}
            Order::Ascending => records.extend(live.take(self.remaining)),
            Order::Descending => records.extend(live.rev().take(self.remaining)),
        }
        // A slice has a known length, so `extend` builds each `KeyValue` in place. With `live`, it
        // copies each one from the stack, which takes longer than the clone.
        self.kvs.extend(records.iter().map(|&record| KeyValue::new(record.clone())));
        let taken = records.len();
        self.remaining = self.remaining.saturating_sub(taken);
        add_keys(
            &mut self.count,
            if self.remaining > 0 { taken } else { leaf.count_live(slots, self.at) },
        );
        if self.remaining > 0 || self.counts_all {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    fn visit_node(&mut self, count: &LiveCount) -> bool {
        let live = count.live_at(self.at).filter(|_| self.remaining == 0);
        live.map(|live| add_keys(&mut self.count, live)).is_some()
    }
}

fn add_keys(count: &mut u64, keys: usize) {
    *count = count.saturating_add(u64::try_from(keys).unwrap_or(u64::MAX));
}
