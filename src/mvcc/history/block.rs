//! A block of the history: consecutive records, with their positions and their total sizes.
//!
//! The records of a block are spread over many pages, and reading one misses the processor's cache.
//! So a search reads only the array of positions. A snapshot reads only that array and the totals.

use std::cmp::Ordering;
use std::hint::black_box;
use std::ops::Range;

use crate::base::ids::Revision;
use crate::mvcc::record::{Position, Record};

/// The ratio of slots to records at which a block drops its empty slots (holes).
const MAX_SLOTS_PER_RECORD: usize = 4;

/// A search estimates the slot of a position, and then first looks within this many slots of it.
const NEAR_SLOTS: usize = 32;

/// Consecutive records of the history. See the module documentation.
#[derive(Clone, Default)]
pub(in crate::mvcc) struct HistoryBlock {
    /// The main revision to which `positions` are relative.
    base: u64,
    /// The position of each slot, in ascending order. The high 32 bits are the main revision minus
    /// `base`, and the low 32 bits are the sub-revision.
    positions: Vec<u64>,
    /// A copy of the last item of `positions`. A search uses it to estimate a position's slot.
    last: u64,
    /// The records. A removed record leaves a hole (`None`), so that the others do not move.
    slots: Vec<Option<Record>>,
    totals: BlockTotals,
    /// The number of bytes in shared pages that belong to removed records. Repacking resets it.
    pub(super) gaps: usize,
    /// Whether the block waits to be repacked.
    pub(super) is_queued: bool,
}

/// Sums over the records of a block.
#[derive(Clone, Copy, Default)]
pub(super) struct BlockTotals {
    pub(super) records: usize,
    /// The sum of `size()` over all records. The next two fields likewise sum the [`Record`]
    /// methods of the same names.
    pub(super) size: u64,
    pub(super) large_value_bytes: u64,
    pub(super) page_bytes: usize,
}

impl BlockTotals {
    fn add(&mut self, record: &Record) {
        self.records += 1;
        self.size += record.size() as u64;
        self.large_value_bytes += record.large_value_bytes() as u64;
        self.page_bytes += record.page_bytes();
    }

    fn subtract(&mut self, record: &Record) {
        self.records -= 1;
        self.size -= record.size() as u64;
        self.large_value_bytes -= record.large_value_bytes() as u64;
        self.page_bytes -= record.page_bytes();
    }
}

impl HistoryBlock {
    pub(super) fn with_capacity(records: usize) -> Self {
        let positions = Vec::with_capacity(records);
        let slots = Vec::with_capacity(records);
        Self { positions, slots, ..Self::default() }
    }

    pub(super) fn totals(&self) -> BlockTotals {
        self.totals
    }

    pub(super) fn slots(&self) -> &[Option<Record>] {
        &self.slots
    }

    /// Returns the position stored for `slot`, even if the slot's record was removed.
    pub(super) fn position(&self, slot: usize) -> Option<Position> {
        self.positions.get(slot).map(|packed| self.unpack(*packed))
    }

    pub(super) fn last_position(&self) -> Option<Position> {
        (!self.positions.is_empty()).then(|| self.unpack(self.last))
    }

    /// Returns the positions of the records.
    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        let used = self.positions.iter().zip(&self.slots).filter(|(_, slot)| slot.is_some());
        used.map(|(packed, _)| self.unpack(*packed))
    }

    fn unpack(&self, packed: u64) -> Position {
        let sub = u32::try_from(packed & u64::from(u32::MAX)).expect("the mask has 32 bits");
        (Revision::new(self.base + (packed >> 32)), sub)
    }

    /// Converts a position to the packed form that `positions` uses.
    ///
    /// Returns `None` if the main revision is before `base`, or too far after `base` for 32 bits.
    fn pack(&self, (main, sub): Position) -> Option<u64> {
        let distance = u32::try_from(main.get().checked_sub(self.base)?).ok()?;
        Some(u64::from(distance) << 32 | u64::from(sub))
    }

    /// Returns whether `position` is near enough to `base` to be stored in this block.
    pub(super) fn reaches(&self, position: Position) -> bool {
        self.slots.is_empty() || self.pack(position).is_some()
    }

    /// Returns the slot that a position would have if the revisions were evenly spread.
    ///
    /// The estimate is exact for a new block with one record in each revision.
    fn estimate_slot(&self, packed: u64) -> usize {
        let distance = packed.min(self.last) >> 32;
        let span = (self.last >> 32).max(1);
        let slot = distance * self.slots.len().saturating_sub(1) as u64 / span;
        usize::try_from(slot).expect("the estimate is less than the number of slots")
    }

    /// Loads the estimated slot of a position into the processor's cache (`index/prefetch.rs`).
    pub(super) fn prefetch(&self, position: Position) {
        let slot = self.estimate_slot(self.pack(position).unwrap_or(0));
        black_box((self.positions.get(slot).copied(), self.slots.get(slot).map(Option::is_some)));
    }

    /// Returns the first slot at or after a position.
    pub(super) fn slot_from(&self, first: Position) -> usize {
        let Some(first) = self.pack(first) else {
            return if first.0.get() < self.base { 0 } else { self.slots.len() };
        };
        let estimate = self.estimate_slot(first);
        let len = self.positions.len();
        let is_before = |packed: &u64| *packed < first;
        let span = match self.positions.get(estimate).map(|found| found.cmp(&first)) {
            None | Some(Ordering::Equal) => return estimate,
            Some(Ordering::Less) => match self.positions.get(estimate + NEAR_SLOTS) {
                Some(near) if !is_before(near) => estimate..estimate + NEAR_SLOTS,
                _ => estimate..len,
            },
            Some(Ordering::Greater) => match estimate.saturating_sub(NEAR_SLOTS) {
                near if is_before(&self.positions[near]) => near..estimate,
                _ => 0..estimate,
            },
        };
        span.start + self.positions[span].partition_point(is_before)
    }

    /// Returns the records from a position on.
    pub(super) fn iter_from(&self, first: Position) -> impl DoubleEndedIterator<Item = &Record> {
        self.slots[self.slot_from(first)..].iter().flatten()
    }

    pub(super) fn slots_in(&self, range: &Range<Position>) -> &[Option<Record>] {
        self.slots.get(self.slot_from(range.start)..self.slot_from(range.end)).unwrap_or_default()
    }

    /// Returns the total size of the records in a range.
    pub(super) fn size_in(&self, range: &Range<Position>) -> u64 {
        match self.slots_in(range) {
            slots if slots.len() == self.slots.len() => self.totals.size,
            slots => slots.iter().flatten().map(|record| record.size() as u64).sum(),
        }
    }

    /// Adds a record after all others. The block must [reach](Self::reaches) its position.
    pub(super) fn push(&mut self, position: Position, record: Record) {
        debug_assert!(self.last_position() < Some(position), "the positions ascend");
        if self.slots.is_empty() {
            self.base = position.0.get();
        }
        self.push_position(position);
        self.totals.add(&record);
        self.slots.push(Some(record));
    }

    fn push_position(&mut self, position: Position) {
        self.last = self.pack(position).expect("the block reaches the position");
        self.positions.push(self.last);
    }

    /// Appends the records of `next`. `reaches` must be true for all of their positions.
    pub(super) fn append(&mut self, next: Self) {
        let room = next.totals.records;
        self.close_holes();
        self.slots.reserve_exact(room);
        self.positions.reserve_exact(room);
        next.positions().for_each(|position| self.push_position(position));
        self.slots.extend(next.slots.into_iter().filter(Option::is_some));
        self.totals.records += next.totals.records;
        self.totals.size += next.totals.size;
        self.totals.large_value_bytes += next.totals.large_value_bytes;
        self.totals.page_bytes += next.totals.page_bytes;
        self.gaps += next.gaps;
    }

    /// Removes a record, which must be in the block.
    pub(super) fn remove(&mut self, position: Position, record: &Record) {
        let slot = self.slot_from(position);
        let removed = self.slots.get_mut(slot).and_then(Option::take);
        assert!(
            removed.is_some_and(|removed| removed.ptr_eq(record)),
            "the tree and the history agree"
        );
        self.totals.subtract(record);
        self.gaps += record.page_bytes();
        if self.totals.records * MAX_SLOTS_PER_RECORD <= self.slots.len() {
            self.close_holes();
        }
    }

    /// Removes the records from a position on.
    pub(super) fn truncate(&mut self, first: Position) {
        let len = self.slot_from(first);
        self.positions.truncate(len);
        self.last = self.positions.last().copied().unwrap_or(0);
        for record in self.slots.drain(len..).flatten() {
            self.totals.subtract(&record);
        }
    }

    pub(super) fn close_holes(&mut self) {
        let mut slots = self.slots.iter();
        self.positions.retain(|_| slots.next().is_some_and(Option::is_some));
        self.slots.retain(Option::is_some);
        self.last = self.positions.last().copied().unwrap_or(0);
        self.positions.shrink_to_fit();
        self.slots.shrink_to_fit();
    }

    /// Replaces the record in a slot by a copy, and returns the old record.
    ///
    /// `new` is the same record, except that either of the two may be a stub without the value.
    pub(super) fn replace(&mut self, slot: usize, new: Record) -> Record {
        let record = self.slots[slot].as_mut().expect("the slot is not a hole");
        self.totals.page_bytes = self.totals.page_bytes + new.page_bytes() - record.page_bytes();
        std::mem::replace(record, new)
    }

    /// Returns whether removed records waste at least `1 / divisor` of the block's page memory.
    pub(super) fn has_gaps(&self, divisor: usize) -> bool {
        self.gaps > 0 && self.gaps * divisor >= self.totals.page_bytes + self.gaps
    }
}
