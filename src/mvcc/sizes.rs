//! Size accounting for records, divided into live keys, readable history and garbage.
//!
//! ```text
//!   all records   = live keys + readable history + garbage
//!   live keys       the newest record of each live key
//!   history         superseded records that reads at or after the compacted revision can see
//!   garbage         compacted records that are not freed yet
//! ```

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::record::Record;
use crate::base::ids::Revision;

/// The total sizes of the records in bytes, including evicted values. Any thread can read them.
///
/// Only the writer changes them, so it can use a load and a store instead of an atomic addition.
#[derive(Debug, Default)]
pub(super) struct RecordSizes {
    all: AtomicUsize,
    live: AtomicUsize,
    /// The size of the live keys and the history, without garbage.
    readable: AtomicUsize,
    /// The size of the values that are in memory and can be evicted.
    values: AtomicUsize,
    /// The size of the values that can be evicted, or are evicted already.
    large_values: AtomicUsize,
    /// See [`Mvcc::set_allowance`](super::Mvcc::set_allowance). No other field includes it.
    allowance: AtomicUsize,
}

impl RecordSizes {
    /// Returns the size of all records, including garbage.
    pub(super) fn all(&self) -> usize {
        self.all.load(Ordering::Relaxed)
    }

    /// Returns the size of the newest records of all live keys.
    pub(super) fn live(&self) -> usize {
        self.live.load(Ordering::Relaxed)
    }

    /// Returns the size of all records except garbage.
    pub(super) fn readable(&self) -> usize {
        self.readable.load(Ordering::Relaxed).min(self.all())
    }

    /// Returns the size of the values that an eviction can remove from memory.
    pub(super) fn values(&self) -> usize {
        self.values.load(Ordering::Relaxed)
    }

    /// Returns the size of all records without the values that need not be in memory.
    pub(super) fn pinned(&self) -> usize {
        self.all().saturating_sub(self.large_values.load(Ordering::Relaxed))
    }

    /// Adds `added` bytes to the size of the evictable values, and subtracts `removed` bytes.
    pub(super) fn change_values(&self, added: usize, removed: usize) {
        let values = (self.values() + added).checked_sub(removed);
        self.values.store(values.expect("the value was counted"), Ordering::Relaxed);
    }

    pub(super) fn allowance(&self) -> isize {
        self.allowance.load(Ordering::Relaxed).cast_signed()
    }

    pub(super) fn set_allowance(&self, bytes: isize) {
        self.allowance.store(bytes.cast_unsigned(), Ordering::Relaxed);
    }

    /// Counts a new record.
    pub(super) fn add(&self, record: &Record) {
        let large = record.large_value_bytes();
        increase(&self.large_values, large);
        self.change_values(if record.is_stub() { 0 } else { large }, 0);
        let bytes = record.size();
        increase(&self.all, bytes);
        increase(&self.readable, bytes);
        if !record.is_tombstone() {
            increase(&self.live, bytes);
        }
    }

    /// Moves an overwritten or deleted record's size from the live keys to the history.
    pub(super) fn supersede(&self, record: &Record) {
        decrease(&self.live, record.size());
    }

    /// Counts a record as freed. It must be garbage.
    pub(super) fn remove(&self, record: &Record) {
        let large = record.large_value_bytes();
        decrease(&self.large_values, large);
        self.change_values(0, if record.is_stub() { 0 } else { large });
        decrease(&self.all, record.size());
    }

    /// Sets the size of the readable history after a compaction. All older history is garbage.
    pub(super) fn set_history(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.readable.store(self.live().saturating_add(bytes), Ordering::Relaxed);
    }

    /// Sets the size of the garbage to 0. Call this when GC is complete.
    pub(super) fn mark_clean(&self) {
        self.readable.store(self.all(), Ordering::Relaxed);
    }

    /// Swaps all sizes with `other`, when two stores swap their contents.
    pub(super) fn swap(&self, other: &Self) {
        let Self { all, live, readable, values, large_values, allowance } = self;
        exchange(all, &other.all);
        exchange(live, &other.live);
        exchange(readable, &other.readable);
        exchange(values, &other.values);
        exchange(large_values, &other.large_values);
        exchange(allowance, &other.allowance);
    }
}

fn increase(size: &AtomicUsize, bytes: usize) {
    size.store(size.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
}

fn exchange(ours: &AtomicUsize, theirs: &AtomicUsize) {
    let their_size = theirs.swap(ours.load(Ordering::Relaxed), Ordering::Relaxed);
    ours.store(their_size, Ordering::Relaxed);
}

fn decrease(size: &AtomicUsize, bytes: usize) {
    let left = size.load(Ordering::Relaxed).checked_sub(bytes);
    size.store(left.expect("the record was counted"), Ordering::Relaxed);
}

/// The resolution of [`SupersededSizes`]: about one sample for each 1/128 of the history's size.
const SAMPLES: u64 = 128;

/// The total size of superseded (overwritten or deleted) records, by superseding revision.
///
/// A compaction at a revision discards the records that were superseded up to that revision. This
/// type estimates how much history a given compaction keeps, and where to compact to keep a given
/// size. The error is less than 1%. It needs a few hundred samples, whatever the size of the
/// history.
#[derive(Debug)]
pub(super) struct SupersededSizes {
    /// The total size of all records ever overwritten or deleted, tombstones included.
    total: u64,
    /// The newest revision that superseded a record.
    newest: Revision,
    /// The value of `total` after some of the revisions, oldest first. Never empty.
    samples: VecDeque<SizeSample>,
}

/// The total size of the records that were superseded up to and including a revision.
#[derive(Debug, Default)]
struct SizeSample {
    revision: Revision,
    total: u64,
}

impl SupersededSizes {
    pub(super) fn new() -> Self {
        let samples = VecDeque::from([SizeSample::default()]);
        Self { total: 0, newest: Revision::default(), samples }
    }

    /// Counts a record of `bytes` bytes that was superseded at `revision`. Later calls must not
    /// pass a lower revision.
    pub(super) fn add(&mut self, revision: Revision, bytes: usize) {
        assert!(revision >= self.newest, "records are superseded in the order of the revisions");
        if revision > self.newest {
            let first = self.samples[0].total;
            let last = self.samples[self.samples.len() - 1].total;
            if self.total - last > (self.total - first) / SAMPLES {
                self.samples.push_back(SizeSample { revision: self.newest, total: self.total });
            }
            self.newest = revision;
        }
        self.total += bytes as u64;
    }

    /// Returns the size of the records that were superseded after `revision`.
    pub(super) fn after(&self, revision: Revision) -> u64 {
        if revision >= self.newest {
            return 0;
        }
        let next = self.samples.partition_point(|sample| sample.revision <= revision);
        let sample = next.checked_sub(1).and_then(|last| self.samples.get(last));
        self.total - sample.map_or(0, |sample| sample.total)
    }

    /// Returns the oldest revision at which a compaction would keep at most `bytes` of history.
    pub(super) fn oldest_within(&self, bytes: u64) -> Revision {
        let is_larger = |sample: &SizeSample| self.total - sample.total > bytes;
        let first = self.samples.partition_point(is_larger);
        self.samples.get(first).map_or(self.newest, |sample| sample.revision)
    }

    /// Discards the samples that are needed only for revisions before `revision`.
    pub(super) fn forget_before(&mut self, revision: Revision) {
        while self.samples.get(1).is_some_and(|sample| sample.revision <= revision) {
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
