//! The in-memory log that the `raft` crate reads.
//!
//! ```text
//!            base            entries
//!   ... 40 | 41 (term 3) |  42  43  44  45
//!            only its term   ^ first_index  ^ last_index (may not be durable yet)
//! ```
//!
//! The log contains every entry after `base`, durable or not: the crate requires that the entries
//! of a `Ready` are readable at once (R1). `ready.rs` tracks which of them are durable. The
//! crate panics on all errors except the documented ones. Therefore this code does no I/O and
//! returns no other errors (R15).
//!
//! # Blocks
//!
//! ```text
//!   blocks    [41 .. 1023]  [1024 .. 2047]  [2048 .. 2100]      split at multiples of 1,024
//! ```
//!
//! After a snapshot, half a million entries may be removed at once. Freeing one entry takes a third
//! of a microsecond, so freeing all of them in the event loop would block every caller for 150 ms.
//! Blocks of entries can be split off cheaply, and freed on another thread. Appending never moves
//! entries.
//!
//! The data of small entries is copied into pages that many entries share, for two reasons:
//!
//! - The data of a leader's own entry is a separate allocation. If another thread freed a million
//!   of them at once, the allocator would merge thousands of pieces at its next call, and delay the
//!   event loop by a millisecond or two.
//! - The data of a follower's entry is a slice of a received envelope, and would keep all of it in
//!   memory.
//!
//! The original data is freed soon after it is copied, so the next write can reuse its memory.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use raft::eraftpb;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::conf;
use crate::base::entry::{ConfState, Entry, EntryKind, EntryPages, HardState, SnapshotMetadata};
use crate::base::ids::{Index, NodeId, Term};
use crate::error::{Error, ErrorKind};

/// The approximate size of an entry in a message, without its data.
const ENTRY_OVERHEAD_BYTES: u64 = 24;

/// The log and the newest snapshot, as the `raft` crate reads them.
pub(super) struct LogView {
    /// The hard state at boot. The `raft` crate reads it only once, in `RawNode::new`.
    boot_hard_state: HardState,
    /// The configuration at boot. The `raft` crate reads it only once.
    boot_conf: ConfState,
    /// The index before the first entry.
    base_index: u64,
    /// The term at `base_index`. The `raft` crate needs it to compare logs.
    base_term: u64,
    /// The entries from `base_index + 1` on. Their terms never decrease. Sums of indexes cannot
    /// overflow, because all indexes from outside are checked against a limit (`check.rs`).
    entries: EntryBlocks,
    /// The newest durable snapshot, which can be offered to followers.
    saved_snapshot: Option<SnapshotMetadata>,
    /// Whether a follower needs another snapshot. A `Cell`, because `snapshot` takes `&self`.
    snapshot_request: Cell<SnapshotRequestState>,
}

/// The state of the request for a newer snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SnapshotRequestState {
    NotNeeded,
    /// A follower needs a newer snapshot, and `take_snapshot_request` has not reported that yet.
    Needed,
    /// The request was reported. It is not reported again until another snapshot is saved.
    Reported,
}

impl LogView {
    /// Creates a log. `entries` must be contiguous from `metadata.index + 1`.
    pub(super) fn new(
        metadata: SnapshotMetadata,
        hard_state: HardState,
        entries: Vec<Entry>,
    ) -> Self {
        Self {
            boot_hard_state: hard_state,
            boot_conf: metadata.conf,
            base_index: metadata.index.get(),
            base_term: metadata.term.get(),
            entries: entries.into_iter().collect(),
            saved_snapshot: None,
            snapshot_request: Cell::new(SnapshotRequestState::NotNeeded),
        }
    }

    pub(super) fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub(super) fn last(&self) -> u64 {
        self.entries.last().map_or(self.base_index, |entry| entry.index.get())
    }

    /// Appends the entries of a `Ready`. They replace all entries from the first new index on.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), Error> {
        let Some(first) = entries.first() else { return Ok(()) };
        let first = first.index.get();
        if first <= self.base_index || first > self.last() + 1 {
            return Err(Error::new(
                ErrorKind::Halted,
                format!(
                    "entry {first} does not continue the log, which contains entries {} to {}",
                    self.first(),
                    self.last()
                ),
            ));
        }
        debug_assert!(
            entries.iter().zip(first..).all(|(entry, index)| entry.index.get() == index),
            "the entries from {first} on are not contiguous"
        );
        self.entries.truncate(first);
        for entry in entries {
            self.entries.push(entry);
        }
        Ok(())
    }

    /// Replaces the whole log by a snapshot. Returns the old entries, which may take long to free.
    pub(super) fn install(&mut self, metadata: &SnapshotMetadata) -> EntryBlocks {
        self.base_index = metadata.index.get();
        self.base_term = metadata.term.get();
        std::mem::take(&mut self.entries)
    }

    /// Removes and returns the entries up to and including `upto`. Remembers the last removed
    /// entry's term.
    ///
    /// All of these entries must have been delivered as committed (R10).
    pub(super) fn compact(&mut self, upto: u64) -> EntryBlocks {
        let upto = upto.min(self.last());
        if upto <= self.base_index {
            return EntryBlocks::default();
        }
        self.base_term = self.term_of(upto).expect("the log has no gaps");
        self.base_index = upto;
        self.entries.take_before(upto + 1)
    }

    /// Returns the index up to which one step can free the oldest entries. The index is at most
    /// `upto`.
    ///
    /// A step frees up to [`BLOCK_ENTRIES`] entries and up to `max_bytes`, but at least one entry.
    /// Returns `None` if a step is not worthwhile yet: the entries up to `upto` fit into one block,
    /// and the whole log is not larger than `max_bytes`.
    pub(super) fn first_part(&self, upto: u64, max_bytes: u64) -> Option<u64> {
        let base = self.base_index;
        let end = base + BLOCK_ENTRIES;
        if upto <= base || (upto <= end && self.entries.bytes <= max_bytes) {
            return None;
        }

        let mut bytes = 0_u64;
        let mut count = 0_u64;
        for entry in self.entries.iter_from(base + 1) {
            bytes += entry.log_bytes();
            if bytes > max_bytes || entry.index.get() > end.min(upto) {
                break;
            }
            count += 1;
        }
        Some(base + count.max(1))
    }

    /// Returns the index of the last entry before the newest `bytes` bytes of the log. Returns
    /// `base_index` if the whole log fits into `bytes`.
    pub(super) fn last_before_newest(&self, bytes: u64) -> u64 {
        let mut left = bytes;
        for block in self.entries.blocks.iter().rev() {
            if block.bytes <= left {
                left -= block.bytes;
                continue;
            }
            for entry in block.entries.iter().rev() {
                if entry.log_bytes() > left {
                    return entry.index.get();
                }
                left -= entry.log_bytes();
            }
        }
        self.base_index
    }

    /// Returns the size of the entries in a range, as far as they are in memory.
    #[cfg(any(test, feature = "internals"))]
    pub(super) fn bytes_in(&self, indexes: std::ops::Range<u64>) -> u64 {
        let entries = self.entries.iter_from(indexes.start);
        entries.take_while(|entry| entry.index.get() < indexes.end).map(Entry::log_bytes).sum()
    }

    /// Returns the position before the first entry, and the entries.
    #[cfg(any(test, feature = "internals"))]
    pub(super) fn base_and_entries(&self) -> ((Index, Term), &EntryBlocks) {
        ((Index::new(self.base_index), Term::new(self.base_term)), &self.entries)
    }

    /// Returns the term at `index`, or `None` if the index is not in the log.
    fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        self.entries.get(index).map(|entry| entry.term.get())
    }

    /// Registers a durable snapshot that can be offered to followers.
    pub(super) fn set_saved_snapshot(&mut self, metadata: SnapshotMetadata) {
        if self.saved_snapshot.as_ref().is_none_or(|old| old.index <= metadata.index) {
            self.saved_snapshot = Some(metadata);
        }
        self.snapshot_request.set(SnapshotRequestState::NotNeeded);
    }

    /// Returns whether a newer snapshot is needed. Returns true only once for each request.
    pub(super) fn take_snapshot_request(&mut self) -> bool {
        let is_needed = self.snapshot_request.get() == SnapshotRequestState::Needed;
        if is_needed {
            self.snapshot_request.set(SnapshotRequestState::Reported);
        }
        is_needed
    }

    /// Clears the request for a snapshot after a role change. A new leader repeats it if needed.
    pub(super) fn clear_snapshot_request(&mut self) {
        self.snapshot_request.set(SnapshotRequestState::NotNeeded);
    }

    /// Returns whether a snapshot lets the member `to` continue with the entries of this log.
    ///
    /// The snapshot's configuration must include `to`: otherwise `to` ignores the snapshot, and the
    /// leader would send it again forever.
    fn is_usable(&self, metadata: &SnapshotMetadata, request_index: u64, to: NodeId) -> bool {
        metadata.index.get() >= self.base_index.max(request_index).max(1)
            && metadata.conf.contains(to)
    }
}

impl Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = &self.boot_hard_state;
        let hard_state = eraftpb::HardState {
            term: hard_state.term.get(),
            vote: hard_state.vote.get(),
            commit: hard_state.commit.get(),
            ..Default::default()
        };
        Ok(RaftState { hard_state, conf_state: conf::to_raft(&self.boot_conf) })
    }

    /// Clones the entries. That is cheap, because their data is reference-counted.
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let mut remaining_bytes = max_size.into().unwrap_or(u64::MAX);
        let count = high.saturating_sub(low).min(BLOCK_ENTRIES);
        let mut out = Vec::with_capacity(usize::try_from(count).expect("a block is small"));
        for entry in self.entries.iter_from(low).take_while(|entry| entry.index.get() < high) {
            let bytes = ENTRY_OVERHEAD_BYTES + entry.data.len() as u64;
            // Return at least one entry. Otherwise the `raft` crate would repeat the call forever.
            if bytes > remaining_bytes && !out.is_empty() {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            out.push(to_raft(entry));
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.base_index => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the saved snapshot if `to` can use it, and otherwise requests a new snapshot.
    /// Repeated calls make only one request.
    ///
    /// The `raft` crate calls this for every heartbeat response and proposal while a follower needs
    /// a snapshot, so it must be cheap.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        if let Some(metadata) = &self.saved_snapshot
            && self.is_usable(metadata, request_index, NodeId::new(to))
        {
            return Ok(snapshot_to_raft(metadata));
        }
        if self.snapshot_request.get() == SnapshotRequestState::NotNeeded {
            self.snapshot_request.set(SnapshotRequestState::Needed);
        }
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

/// Converts snapshot metadata. `data` stays empty: the content is sent separately.
pub(super) fn snapshot_to_raft(metadata: &SnapshotMetadata) -> eraftpb::Snapshot {
    let mut raft_metadata = eraftpb::SnapshotMetadata {
        index: metadata.index.get(),
        term: metadata.term.get(),
        ..Default::default()
    };
    raft_metadata.set_conf_state(conf::to_raft(&metadata.conf));
    let mut snapshot = eraftpb::Snapshot::default();
    snapshot.set_metadata(raft_metadata);
    snapshot
}

/// Converts the metadata of a snapshot of the `raft` crate.
pub(super) fn snapshot_from_raft(snapshot: &eraftpb::Snapshot) -> SnapshotMetadata {
    let metadata = snapshot.get_metadata();
    SnapshotMetadata {
        index: Index::new(metadata.index),
        term: Term::new(metadata.term),
        conf: conf::from_raft(metadata.get_conf_state()),
    }
}

/// Converts an entry to the `raft` crate's entry type.
pub(super) fn to_raft(entry: &Entry) -> eraftpb::Entry {
    eraftpb::Entry {
        entry_type: match entry.kind {
            EntryKind::Normal => eraftpb::EntryType::EntryNormal,
            EntryKind::ConfChange => eraftpb::EntryType::EntryConfChangeV2,
        },
        term: entry.term.get(),
        index: entry.index.get(),
        data: entry.data.clone(),
        ..Default::default()
    }
}

/// Converts an entry of the `raft` crate.
///
/// Every configuration change is a `ConfChangeV2`: the older `ConfChange` type is never proposed,
/// and messages that contain it are rejected.
pub(super) fn from_raft(entry: eraftpb::Entry) -> Entry {
    Entry {
        index: Index::new(entry.index),
        term: Term::new(entry.term),
        kind: match entry.entry_type {
            eraftpb::EntryType::EntryNormal => EntryKind::Normal,
            _ => EntryKind::ConfChange,
        },
        data: entry.data,
    }
}

/// The number of entries in a full block.
const BLOCK_ENTRIES: u64 = 1_024;

/// A contiguous sequence of log entries, in ascending order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryBlocks {
    /// Non-empty blocks. A block contains all entries with the same `index / BLOCK_ENTRIES`.
    blocks: VecDeque<EntryBlock>,
    /// The sum of the sizes of the blocks.
    bytes: u64,
    pages: EntryPages,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct EntryBlock {
    entries: Vec<Entry>,
    /// The sum of [`Entry::log_bytes`].
    bytes: u64,
}

impl EntryBlock {
    /// Removes and returns the entries from position `at` on.
    fn split_off(&mut self, at: usize) -> Self {
        let entries = self.entries.split_off(at);
        let bytes = entries.iter().map(Entry::log_bytes).sum();
        self.bytes = self.bytes.checked_sub(bytes).expect("a block counts all its entries");
        Self { entries, bytes }
    }
}

impl EntryBlocks {
    fn first(&self) -> Option<&Entry> {
        self.blocks.front().and_then(|block| block.entries.first())
    }

    pub fn last(&self) -> Option<&Entry> {
        self.blocks.back().and_then(|block| block.entries.last())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.iter_from(index).next().filter(|entry| entry.index.get() == index)
    }

    /// Iterates over the entries from `index` on.
    pub fn iter_from(&self, index: u64) -> impl DoubleEndedIterator<Item = &Entry> {
        let first = self.first().map_or(0, |entry| entry.index.get());
        let skipped = (index / BLOCK_ENTRIES).saturating_sub(first / BLOCK_ENTRIES);
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX).min(self.blocks.len());
        let blocks = self.blocks.range(skipped..).map(|block| block.entries.as_slice());
        blocks.flat_map(move |block| &block[count_before(block, index)..])
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.iter_from(0)
    }

    /// Appends an entry, with a copy of its data.
    pub(super) fn push(&mut self, entry: &Entry) {
        let data = self.pages.copy(&entry.data);
        let data = data.map_or_else(|| Bytes::copy_from_slice(&entry.data), BytesMut::freeze);
        let entry = Entry { data, ..*entry };
        let block_number = |entry: &Entry| entry.index.get() / BLOCK_ENTRIES;
        let fits_last_block =
            self.last().is_some_and(|last| block_number(last) == block_number(&entry));
        let bytes = entry.log_bytes();
        self.bytes += bytes;
        match self.blocks.back_mut().filter(|_| fits_last_block) {
            Some(block) => {
                block.entries.push(entry);
                block.bytes += bytes;
            }
            None => self.blocks.push_back(EntryBlock { entries: vec![entry], bytes }),
        }
    }

    /// Removes all entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        while let Some(block) = self.blocks.back_mut() {
            let keep = count_before(&block.entries, index);
            let removed = block.split_off(keep);
            self.subtract_bytes(removed.bytes);
            if keep > 0 {
                return;
            }
            self.blocks.pop_back();
        }
    }

    /// Frees one block. Returns false if there was none.
    pub fn free_block(&mut self) -> bool {
        let Some(block) = self.blocks.pop_front() else { return false };
        self.subtract_bytes(block.bytes);
        true
    }

    /// Removes and returns the entries before `index`. Whole blocks are handed over as they are,
    /// and at most one block is split.
    pub(super) fn take_before(&mut self, index: u64) -> Self {
        let mut blocks = VecDeque::new();
        while let Some(block) = self.blocks.front_mut() {
            let count = count_before(&block.entries, index);
            if count < block.entries.len() {
                if count > 0 {
                    let kept = block.split_off(count);
                    blocks.push_back(std::mem::replace(block, kept));
                }
                break;
            }
            blocks.extend(self.blocks.pop_front());
        }
        let bytes = blocks.iter().map(|block| block.bytes).sum();
        self.subtract_bytes(bytes);
        Self { blocks, bytes, pages: EntryPages::default() }
    }

    fn subtract_bytes(&mut self, bytes: u64) {
        self.bytes = self.bytes.checked_sub(bytes).expect("the log counts all its blocks");
    }
}

impl FromIterator<Entry> for EntryBlocks {
    fn from_iter<T: IntoIterator<Item = Entry>>(entries: T) -> Self {
        let mut blocks = Self::default();
        for entry in entries {
            blocks.push(&entry);
        }
        blocks
    }
}

/// Returns the number of entries in `block` whose index is lower than `index`.
fn count_before(block: &[Entry], index: u64) -> usize {
    let first = block.first().expect("no block is empty").index.get();
    usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX).min(block.len())
}

#[cfg(test)]
mod tests;
