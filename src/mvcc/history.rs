//! All records by revision, for state snapshots, hashes and watchers that catch up.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::record::{Position, Record, RecordPages};
use crate::ids::Revision;

/// The number of records in a full block.
///
/// Pinning the history copies one reference per full block, and up to this many other records.
const BLOCK_RECORDS: usize = 1024;

/// A block is checked for a merge with a neighbor whenever it has lost this many records.
const MERGE_CHECK_INTERVAL: usize = BLOCK_RECORDS / 8;

/// The maximum number of records that one call of [`MvccHistory::repack`] copies.
///
/// Copying a record takes one to three microseconds, and writes wait for the whole call. This many
/// records usually fill several memory pages.
pub(super) const REPACK_RECORDS: usize = 64;

/// The tail becomes a block before it is full if its removed records took this many bytes.
///
/// Only blocks are repacked. With frequent compactions, each record that remains in the tail could
/// otherwise keep a whole page in memory.
const MAX_TAIL_GAP_BYTES: usize = 256 << 10;

/// A block of consecutive records.
///
/// Pinned histories share blocks. Garbage collection copies a shared block before it changes it.
#[derive(Clone)]
pub(super) struct HistoryBlock {
    /// Ascending by position.
    records: Vec<Record>,
    usage: PageUsage,
}

/// How much of the shared pages the records of a block use, in bytes.
#[derive(Clone, Copy, Default)]
struct PageUsage {
    used: usize,
    /// The space of the records that were removed since the block was last packed.
    gaps: usize,
}

impl PageUsage {
    fn remove(&mut self, record: &Record) {
        self.used = self.used.checked_sub(record.page_bytes()).expect("the record was counted");
        self.gaps += record.page_bytes();
    }

    /// Returns whether there are gaps, and they take at least `1 / divisor` of the space.
    fn has_gaps(self, divisor: usize) -> bool {
        self.gaps > 0 && self.gaps * divisor >= self.used + self.gaps
    }
}

/// The result of [`MvccHistory::remove`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordRemoval {
    /// Whether a block was copied, which takes about ten times as long as the removal itself.
    pub(super) copied: bool,
    /// The id of the block if it needs [`MvccHistory::repack`], because its records use at most
    /// half of their pages.
    pub(super) sparse_block: Option<Position>,
}

/// The result of [`MvccHistory::repack`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RepackStep {
    /// The number of records examined.
    pub(super) examined: usize,
    /// The position to continue at, or `None` at the end of the block.
    pub(super) next: Option<Position>,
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

/// All records, ascending by position: blocks, then the tail, which receives new records.
#[derive(Default)]
pub(super) struct MvccHistory {
    /// The blocks by id. The id of a block is the position of its original first record. It
    /// stays the same when that record is removed.
    blocks: BTreeMap<Position, Arc<HistoryBlock>>,
    tail: Vec<Record>,
    tail_usage: PageUsage,
    len: usize,
}

impl MvccHistory {
    /// Adds the newest record. Its position must be after all others.
    pub(super) fn push(&mut self, record: Record) {
        debug_assert!(
            self.tail.last().is_none_or(|last| last.position() < record.position()),
            "the positions of the history ascend"
        );
        self.len += 1;
        self.tail_usage.used += record.page_bytes();
        self.tail.push(record);
        if self.tail.len() >= BLOCK_RECORDS {
            self.seal_tail();
        }
    }

    /// Turns the tail into a block. Returns the id of the block, or `None` if the tail is empty.
    fn seal_tail(&mut self) -> Option<Position> {
        let usage = std::mem::take(&mut self.tail_usage);
        let block_id = self.tail.first()?.position();
        let mut records = std::mem::replace(&mut self.tail, Vec::with_capacity(BLOCK_RECORDS));
        records.shrink_to_fit();
        self.blocks.insert(block_id, Arc::new(HistoryBlock { records, usage }));
        Some(block_id)
    }

    /// Returns the number of records.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns up to `max` records from position `first` on, all from the same block.
    ///
    /// The chunk is empty only if there are no such records. It does not borrow the history, and it
    /// stays the same when records are removed later.
    pub(super) fn chunk(&self, first: Position, max: usize) -> HistoryChunk {
        let block_id = self.block_of(first).unwrap_or(first);
        let index_of_first =
            |records: &[Record]| records.partition_point(|it| it.position() < first);
        for block in self.blocks.range(block_id..).map(|(_, block)| block) {
            let begin = index_of_first(&block.records);
            let end = (begin + max).min(block.records.len());
            if begin < end {
                return HistoryChunk::Block(Arc::clone(block), begin..end);
            }
        }
        let tail = &self.tail[index_of_first(&self.tail)..];
        HistoryChunk::Tail(tail.iter().take(max).cloned().collect())
    }

    /// Returns the records from position `first` on.
    pub(super) fn iter_from(&self, first: Position) -> impl Iterator<Item = &Record> {
        let block_id = self.block_of(first).unwrap_or(first);
        let blocks = self.blocks.range(block_id..).map(|(_, block)| block.records.as_slice());
        blocks.chain(std::iter::once(self.tail.as_slice())).flat_map(move |records| {
            let before = records.partition_point(|record| record.position() < first);
            &records[before..]
        })
    }

    /// Returns the id of the block that covers the position, or `None` if the tail does.
    fn block_of(&self, position: Position) -> Option<Position> {
        if self.tail.first().is_some_and(|first| first.position() <= position) {
            return None;
        }
        self.blocks.range(..=position).next_back().map(|(id, _)| *id)
    }

    /// Removes a record, which must be in the history. The cost depends on the size of its block.
    pub(super) fn remove(&mut self, record: &Record) -> RecordRemoval {
        self.len -= 1;
        let Some(block_id) = self.block_of(record.position()) else {
            remove_record(&mut self.tail, &mut self.tail_usage, record);
            let has_gaps = self.tail_usage.gaps >= MAX_TAIL_GAP_BYTES;
            let sparse_block = has_gaps.then(|| self.seal_tail()).flatten();
            return RecordRemoval { copied: false, sparse_block };
        };
        let block = self.blocks.get_mut(&block_id).expect("the id is that of a block");
        let is_shared = Arc::get_mut(block).is_none();
        let block = Arc::make_mut(block);
        remove_record(&mut block.records, &mut block.usage, record);
        let remaining = block.records.len();
        if remaining * 2 <= block.records.capacity() {
            block.records.shrink_to_fit();
        }
        let is_sparse = remaining > 0 && block.usage.has_gaps(2);
        if remaining.is_multiple_of(MERGE_CHECK_INTERVAL) && !is_sparse {
            let copied = self.merge_with_neighbor(block_id, remaining);
            return RecordRemoval { copied: is_shared || copied, sparse_block: None };
        }
        RecordRemoval { copied: is_shared, sparse_block: is_sparse.then_some(block_id) }
    }

    /// Copies some records of a block into `pages`, starting at position `from`.
    ///
    /// This frees the pages of the old records when no other records are left in them. `relocate`
    /// receives an old record and its copy. It must replace the old record in the index, and return
    /// false if the index does not contain it. The history then keeps the old record.
    pub(super) fn repack(
        &mut self,
        block_id: Position,
        from: Position,
        pages: &mut RecordPages,
        relocate: impl Fn(&Record, Record) -> bool,
    ) -> RepackStep {
        let Some(block) = self.blocks.get_mut(&block_id) else { return RepackStep::default() };
        let block = Arc::make_mut(block);
        let begin = block.records.partition_point(|record| record.position() < from);
        let end = (begin + REPACK_RECORDS).min(block.records.len());
        if begin == 0 {
            // Records of several blocks would keep each other's page in memory.
            *pages = RecordPages::default();
        }
        pages.expect_copies_of(&block.records[begin..]);
        let records = &mut block.records[begin..end];
        for record in &mut *records {
            let copy = pages.copy(record);
            if relocate(record, copy.clone()) {
                *record = copy;
            }
        }
        let examined = records.len();
        let next = block.records.get(end).map(Record::position);
        if next.is_none() {
            block.usage.gaps = 0;
        }
        RepackStep { examined, next }
    }

    /// Replaces up to `max` consecutive records in `range` by the results of `copy`.
    ///
    /// Stops at the end of a block, and when `copy` returns `None`. Returns the position after the
    /// last replaced record, or `None` if no record was replaced.
    pub(super) fn replace(
        &mut self,
        range: Range<Position>,
        max: usize,
        mut copy: impl FnMut(&Record) -> Option<Record>,
    ) -> Option<Position> {
        let first = self.iter_from(range.start).next()?.position();
        let (records, usage) = match self.block_of(first).and_then(|id| self.blocks.get_mut(&id)) {
            Some(block) => {
                let HistoryBlock { records, usage } = Arc::make_mut(block);
                (records, usage)
            }
            None => (&mut self.tail, &mut self.tail_usage),
        };
        let (begin, mut next) = (records.partition_point(|it| it.position() < first), None);
        for record in records[begin..].iter_mut().take(max) {
            let Some(new) = (record.position() < range.end).then(|| copy(record)).flatten() else {
                break;
            };
            usage.used = usage.used + new.page_bytes() - record.page_bytes();
            next = Some(new.next_position());
            *record = new;
        }
        next
    }

    /// Merges a block with a neighbor if the records of both fit into one block.
    pub(super) fn merge_small_block(&mut self, block_id: Position) {
        if let Some(len) = self.blocks.get(&block_id).map(|block| block.records.len()) {
            self.merge_with_neighbor(block_id, len);
        }
    }

    /// Searches up to `max_blocks` blocks, starting at position `from`, for a fragmented one.
    ///
    /// A block is fragmented if removed records have left at least an eighth of its pages unused.
    pub(super) fn find_fragmented(&self, from: Position, max_blocks: usize) -> FragmentationScan {
        let mut scan = FragmentationScan::default();
        for (block_id, block) in self.blocks.range(from..).take(max_blocks) {
            scan.examined += 1;
            scan.next = Some((block_id.0, block_id.1 + 1));
            if block.usage.has_gaps(8) {
                scan.found = Some(*block_id);
                break;
            }
        }
        scan
    }

    /// Merges a block of `len` records with a neighbor if the records of both fit into one block.
    ///
    /// Removes the block if it is empty. Returns whether a block was copied.
    fn merge_with_neighbor(&mut self, block_id: Position, len: usize) -> bool {
        if len == 0 {
            self.blocks.remove(&block_id);
            return false;
        }
        let fits = |other: &HistoryBlock| other.records.len() + len <= BLOCK_RECORDS;
        let before = self.blocks.range(..block_id).next_back().filter(|(_, block)| fits(block));
        let pair = before.map(|(before, _)| (*before, block_id)).or_else(|| {
            let (after, _) =
                self.blocks.range(block_id..).nth(1).filter(|(_, block)| fits(block))?;
            Some((block_id, *after))
        });
        let Some((left, right)) = pair else { return false };
        let right = self.blocks.remove(&right).expect("the id is that of a block");
        let left = self.blocks.get_mut(&left).expect("the id is that of a block");
        let (left, right) = (Arc::make_mut(left), Arc::unwrap_or_clone(right));
        left.records.extend(right.records);
        left.usage.used += right.usage.used;
        left.usage.gaps += right.usage.gaps;
        true
    }

    /// Returns the records at or before a revision. Later changes do not affect them.
    pub(super) fn pin(&self, upto: Revision) -> PinnedRecords {
        let before_end = |records: &[Record]| {
            let end = records.partition_point(|record| record.main() <= upto);
            records[..end].to_vec()
        };
        let blocks = self.blocks.range(..=(upto, u32::MAX)).map(|(_, block)| block);
        let mut blocks: Vec<_> = blocks.cloned().collect();
        let ends_later =
            |block: &mut Arc<HistoryBlock>| block.records.last().is_some_and(|it| it.main() > upto);
        // Only the last of these blocks can also contain records after `upto`.
        let tail = match blocks.pop_if(ends_later) {
            Some(block) => before_end(&block.records),
            None => before_end(&self.tail),
        };
        PinnedRecords { blocks, tail }
    }
}

/// Consecutive records of the history.
pub(super) enum HistoryChunk {
    Block(Arc<HistoryBlock>, Range<usize>),
    Tail(Vec<Record>),
}

impl HistoryChunk {
    pub(super) fn records(&self) -> &[Record] {
        match self {
            Self::Block(block, span) => &block.records[span.clone()],
            Self::Tail(records) => records,
        }
    }
}

/// Removes a record from a list.
///
/// Compares pointers, so that the other records are not fetched from memory.
fn remove_record(records: &mut Vec<Record>, usage: &mut PageUsage, record: &Record) {
    let index = records.iter().position(|other| other.ptr_eq(record));
    usage.remove(&records.remove(index.expect("the history has the records of the index")));
}

/// The records of the history at one moment.
#[derive(Clone)]
pub(super) struct PinnedRecords {
    blocks: Vec<Arc<HistoryBlock>>,
    tail: Vec<Record>,
}

impl PinnedRecords {
    pub(super) fn len(&self) -> usize {
        let in_blocks: usize = self.blocks.iter().map(|block| block.records.len()).sum();
        in_blocks + self.tail.len()
    }

    /// Returns the records from position `first` on.
    pub(super) fn iter_from(&self, first: Position) -> impl Iterator<Item = &Record> {
        let is_before = move |record: &Record| record.position() < first;
        let skipped = self.blocks.partition_point(|it| it.records.last().is_some_and(is_before));
        let blocks = self.blocks[skipped..].iter().flat_map(|block| &block.records);
        blocks.chain(&self.tail).skip_while(move |record| is_before(record))
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.blocks.iter().flat_map(|block| &block.records).chain(&self.tail)
    }
}

#[cfg(test)]
mod tests;
