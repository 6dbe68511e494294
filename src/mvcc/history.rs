//! The history: all records in revision order. Snapshots, hashes and lagging watchers read it.

mod block;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

use self::block::HistoryBlock;
use super::index::prefetch::Batch;
use super::record::{Position, Record, RecordPages};
use crate::base::ids::Revision;

/// The number of records in a full block.
///
/// Pinning the history copies one reference per block, plus the records of the tail (the unfinished
/// last block). The tail has at most this many records.
const BLOCK_RECORDS: usize = 1024;

/// Each time a block has lost this many records, it is merged with a neighbor if possible.
const MERGE_CHECK_INTERVAL: usize = BLOCK_RECORDS / 8;

/// The maximum number of records that one call of [`MvccHistory::repack`] copies.
///
/// Copying a record takes one to three microseconds, and writes wait for the whole call. This many
/// records usually fill several memory pages.
pub(super) const REPACK_RECORDS: usize = 64;

/// The maximum number of unused bytes that removed records may leave in the tail (the unfinished
/// last block). At this limit, the tail becomes a regular block even though it is not full.
///
/// The tail is never repacked. Without this limit, each record that remains in the tail after
/// frequent compactions could keep a whole page in memory.
const MAX_TAIL_GAP_BYTES: usize = 256 << 10;

/// A position after all records.
const END: Position = (Revision::new(u64::MAX), 0);

/// The result of [`MvccHistory::remove`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordRemoval {
    /// Whether a block was copied, which takes much longer than the removal itself.
    pub(super) copied: bool,
    /// The id of the block if this removal has made it sparse: its records use at most half of
    /// their pages. The caller must then queue it for [`MvccHistory::repack`].
    pub(super) sparse_block: Option<Position>,
}

/// The result of [`MvccHistory::repack`].
#[derive(Debug, Default)]
pub(super) struct RepackStep {
    /// The copied records. The caller must replace each original by its copy in the index.
    pub(super) moved: Vec<MovedRecord>,
    /// The position to continue at, or `None` at the end of the block.
    pub(super) next: Option<Position>,
}

/// A record that was copied to another page.
#[derive(Debug)]
pub(super) struct MovedRecord {
    pub(super) original: Record,
    pub(super) copy: Record,
}

/// The result of [`MvccHistory::find_fragmented`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FragmentationScan {
    /// The number of blocks examined.
    pub(super) examined: usize,
    /// The id of the last examined block, if it is fragmented.
    pub(super) found: Option<Position>,
    /// The position to continue at, or `None` if there was no block to examine.
    pub(super) next: Option<Position>,
}

/// All records, in ascending order of position. The blocks come first. The tail follows them and
/// receives new records.
#[derive(Default)]
pub(super) struct MvccHistory {
    /// The blocks by id. A block's id is the position of its first record when the block was
    /// created. The id stays the same when that record is removed.
    ///
    /// Pinned histories share blocks. GC copies a shared block before it changes it.
    blocks: BTreeMap<Position, Arc<HistoryBlock>>,
    tail: HistoryBlock,
    len: usize,
}

impl MvccHistory {
    /// Adds the newest record. Its position must be after all others.
    pub(super) fn push(&mut self, record: Record) {
        let position = record.position();
        if !self.tail.reaches(position) {
            self.seal_tail();
        }
        // Compare only with the last block. `self.tail.push` checks the order within the tail.
        debug_assert!(
            self.blocks
                .last_key_value()
                .is_none_or(|(_, last)| last.last_position() < Some(position)),
            "the positions ascend from block to block"
        );
        self.len += 1;
        self.tail.push(position, record);
        if self.tail.totals().records >= BLOCK_RECORDS {
            self.seal_tail();
        }
    }

    /// Turns the tail into a block. Returns the id of the block, or `None` if the tail is empty.
    fn seal_tail(&mut self) -> Option<Position> {
        let mut block =
            std::mem::replace(&mut self.tail, HistoryBlock::with_capacity(BLOCK_RECORDS));
        block.close_holes();
        let block_id = block.position(0)?;
        self.blocks.insert(block_id, Arc::new(block));
        Some(block_id)
    }

    /// Returns the number of records.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns up to `max` records from position `first` to revision `last`, all from one block.
    ///
    /// The chunk is empty only if there are no such records. It does not borrow the history, and it
    /// stays the same when records are removed later.
    pub(super) fn chunk(&self, first: Position, last: Revision, max: usize) -> HistoryChunk {
        // Returns the range of `block`'s slots that forms the chunk, or `None` if `block` has no
        // record at or after `first`.
        let span = |block: &HistoryBlock| {
            let begin = block.slot_from(first);
            let begin = begin + block.slots()[begin..].iter().position(Option::is_some)?;
            Some(begin..block.slot_from((last.next(), 0)).clamp(begin, begin + max))
        };
        match self.blocks_from(first).find_map(|block| Some((block, span(block)?))) {
            Some((block, span)) => HistoryChunk::Block(Arc::clone(block), span),
            None => {
                HistoryChunk::Tail(self.tail.slots()[span(&self.tail).unwrap_or(0..0)].to_vec())
            }
        }
    }

    /// Returns whether a range has at least `count` records. Removed records may still count.
    pub(super) fn has_at_least(&self, range: &Range<Position>, count: usize) -> bool {
        let mut found = 0;
        for block in self.blocks_from(range.start).map(Arc::as_ref).chain([&self.tail]) {
            found += block.slots_in(range).len();
            if found >= count || block.last_position() >= Some(range.end) {
                break;
            }
        }
        found >= count
    }

    /// Returns the records from position `first` on.
    pub(super) fn iter_from(&self, first: Position) -> impl Iterator<Item = &Record> {
        let blocks = self.blocks_from(first).map(Arc::as_ref).chain([&self.tail]);
        blocks.flat_map(move |block| block.iter_from(first))
    }

    fn blocks_from(&self, first: Position) -> impl Iterator<Item = &Arc<HistoryBlock>> {
        self.blocks.range(self.block_of(first).unwrap_or(first)..).map(|(_, block)| block)
    }

    /// Returns the id of the block that covers the position, or `None` if the tail does.
    fn block_of(&self, position: Position) -> Option<Position> {
        if self.is_in_tail(position) {
            return None;
        }
        self.blocks.range(..=position).next_back().map(|(id, _)| *id)
    }

    fn is_in_tail(&self, position: Position) -> bool {
        self.tail.position(0).is_some_and(|first| first <= position)
    }

    /// Loads `records` and their slots into the processor's cache, to speed up their removal.
    pub(super) fn prefetch(&self, records: &[Record]) {
        for record in records {
            black_box(record.as_bytes().first().copied());
        }
        let block_of = |position| Some((self.blocks.range(..=position).next_back()?.1, position));
        let blocks: Batch<_> = records.iter().map(Record::position).filter_map(block_of).collect();
        blocks.iter().for_each(|(block, position)| block.prefetch(*position));
    }

    /// Removes a record, which must be in the history.
    pub(super) fn remove(&mut self, record: &Record) -> RecordRemoval {
        self.len -= 1;
        let position = record.position();
        if self.is_in_tail(position) {
            self.tail.remove(position, record);
            let has_gaps = self.tail.gaps >= MAX_TAIL_GAP_BYTES;
            self.tail.is_queued = has_gaps;
            let sparse_block = if has_gaps { self.seal_tail() } else { None };
            return RecordRemoval { copied: false, sparse_block };
        }

        let found = self.blocks.range_mut(..=position).next_back();
        let (&block_id, block) = found.expect("the history has the records of the index");
        let is_shared = Arc::strong_count(block) > 1;
        let block = Arc::make_mut(block);
        block.remove(position, record);

        let remaining = block.totals().records;
        let is_sparse = remaining > 0 && block.has_gaps(2);
        if remaining.is_multiple_of(MERGE_CHECK_INTERVAL) && !is_sparse {
            let copied = self.merge_with_neighbor(block_id);
            return RecordRemoval { copied: is_shared || copied, sparse_block: None };
        }
        if is_sparse && !block.is_queued {
            block.is_queued = true;
            return RecordRemoval { copied: is_shared, sparse_block: Some(block_id) };
        }
        RecordRemoval { copied: is_shared, sparse_block: None }
    }

    /// Copies some records of a block into `pages`, starting at position `from`.
    ///
    /// The purpose is to free the old pages: a page is freed once it has no records left.
    pub(super) fn repack(
        &mut self,
        block_id: Position,
        from: Position,
        pages: &mut RecordPages,
    ) -> RepackStep {
        let Some(block) = self.blocks.get_mut(&block_id) else { return RepackStep::default() };
        let block = Arc::make_mut(block);
        let mut slot = block.slot_from(from);
        let mut moved = Vec::with_capacity(REPACK_RECORDS);
        if slot == 0 {
            // Each block gets its own pages. A page that two blocks share would stay in memory
            // until the records of both are gone.
            *pages = RecordPages::default();
        }

        pages.expect_copies_of(block.iter_from(from));
        block.iter_from(from).take(REPACK_RECORDS).for_each(Record::prefetch);
        while moved.len() < REPACK_RECORDS
            && let Some(found) = block.slots().get(slot)
        {
            if let Some(record) = found {
                let copy = pages.copy(record);
                let original = block.replace(slot, copy.clone());
                moved.push(MovedRecord { original, copy });
            }
            slot += 1;
        }

        let next =
            block.iter_from(block.position(slot).unwrap_or(END)).next().map(Record::position);
        if next.is_none() {
            block.gaps = 0;
            block.is_queued = false;
            block.close_holes();
        }
        RepackStep { moved, next }
    }

    /// Replaces up to `max` consecutive records in `range` by the results of `copy`.
    ///
    /// Stops at the end of a block, and when `copy` returns `None`. Returns the position after the
    /// last replaced record, or `None` if no record was replaced.
    pub(super) fn replace(
        &mut self,
        range: Range<Position>,
        mut max: usize,
        mut copy: impl FnMut(&Record) -> Option<Record>,
    ) -> Option<Position> {
        let first = self.iter_from(range.start).next()?.position();
        let block = self.block_of(first).and_then(|id| self.blocks.get_mut(&id));
        let block = block.map_or(&mut self.tail, Arc::make_mut);
        let mut next = None;
        for slot in block.slot_from(first)..block.slot_from(range.end) {
            let Some(record) = &block.slots()[slot] else { continue };
            if max == 0 {
                break;
            }
            let Some(new) = copy(record) else { break };
            next = Some(new.next_position());
            max -= 1;
            block.replace(slot, new);
        }
        next
    }

    /// Searches up to `max_blocks` blocks, starting at position `from`, for a fragmented one.
    ///
    /// A block is fragmented if removed records have left at least an eighth of its pages unused.
    pub(super) fn find_fragmented(&self, from: Position, max_blocks: usize) -> FragmentationScan {
        let mut scan = FragmentationScan::default();
        for (block_id, block) in self.blocks.range(from..).take(max_blocks) {
            scan.examined += 1;
            scan.next = Some((block_id.0, block_id.1 + 1));
            if block.has_gaps(8) {
                scan.found = Some(*block_id);
                break;
            }
        }
        scan
    }

    /// Merges a block with a neighbor if the records of both fit into one block.
    ///
    /// Removes the block if it is empty. Returns whether a block was copied.
    pub(super) fn merge_with_neighbor(&mut self, block_id: Position) -> bool {
        let Some(own) = self.blocks.get_key_value(&block_id) else { return false };
        let (_, block) = own;
        if block.totals().records == 0 {
            self.blocks.remove(&block_id);
            return false;
        }

        let before = self.blocks.range(..block_id).next_back().map(|before| (before, own));
        let after = self.blocks.range(block_id..).nth(1).map(|after| (own, after));
        let pair = before.into_iter().chain(after).find(|((_, left), (_, right))| {
            left.totals().records + right.totals().records <= BLOCK_RECORDS
                // Do not merge if `right` is queued for repacking. The merged block keeps the id of
                // `left`, so the queued id would no longer match a block.
                && !right.is_queued
                && right.last_position().is_some_and(|last| left.reaches(last))
        });
        let Some(((&left, _), (&right, _))) = pair else { return false };

        let right = self.blocks.remove(&right).expect("the id is that of a block");
        let left = self.blocks.get_mut(&left).expect("the id is that of a block");
        Arc::make_mut(left).append(Arc::unwrap_or_clone(right));
        true
    }

    #[cfg(test)]
    pub(super) fn count_sparse_blocks(&self) -> usize {
        self.blocks.values().filter(|block| block.has_gaps(2)).count()
    }

    /// Returns the records up to revision `upto`, as a copy that later changes do not affect.
    pub(super) fn pin(&self, upto: Revision) -> PinnedRecords {
        let end = (upto.next(), 0);
        let mut blocks: Vec<_> =
            self.blocks.range(..end).map(|(_, block)| Arc::clone(block)).collect();
        if self.is_in_tail((upto, u32::MAX)) {
            blocks.push(Arc::new(self.tail.clone()));
        }
        // Cut off the records after `upto`. Only the last block can contain any.
        if let Some(last) = blocks.last_mut().filter(|last| last.last_position() >= Some(end)) {
            Arc::make_mut(last).truncate(end);
        }
        blocks.pop_if(|last| last.slots().is_empty());
        PinnedRecords(blocks)
    }
}

/// Consecutive records of the history.
pub(super) enum HistoryChunk {
    Block(Arc<HistoryBlock>, Range<usize>),
    Tail(Vec<Option<Record>>),
}

impl HistoryChunk {
    pub(super) fn records(&self) -> impl DoubleEndedIterator<Item = &Record> {
        let slots = match self {
            Self::Block(block, span) => &block.slots()[span.clone()],
            Self::Tail(slots) => slots,
        };
        slots.iter().flatten()
    }
}

/// The records of the history at one moment.
#[derive(Clone)]
pub(super) struct PinnedRecords(Vec<Arc<HistoryBlock>>);

impl PinnedRecords {
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|block| block.totals().records).sum()
    }

    pub(super) fn large_value_bytes(&self) -> u64 {
        self.0.iter().map(|block| block.totals().large_value_bytes).sum()
    }

    /// Returns the total size of the records in a range.
    pub(super) fn size_in(&self, range: &Range<Position>) -> u64 {
        self.blocks_in(range).map(|block| block.size_in(range)).sum()
    }

    /// Returns the blocks that can have records in a range.
    pub(super) fn part(&self, range: &Range<Position>) -> Self {
        Self(self.blocks_in(range).cloned().collect())
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        self.0.iter().flat_map(|block| block.positions())
    }

    /// Returns the records in a range.
    pub(super) fn iter_in(&self, range: Range<Position>) -> impl Iterator<Item = &Record> {
        self.blocks_in(&range).flat_map(move |block| block.slots_in(&range).iter().flatten())
    }

    fn blocks_in(&self, range: &Range<Position>) -> std::slice::Iter<'_, Arc<HistoryBlock>> {
        let is_before = |block: &Arc<HistoryBlock>| block.last_position() < Some(range.start);
        let later = &self.0[self.0.partition_point(is_before)..];
        later[..later.partition_point(|block| block.position(0) < Some(range.end))].iter()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.0.iter().flat_map(|block| block.slots().iter().flatten())
    }
}

#[cfg(test)]
mod tests;
