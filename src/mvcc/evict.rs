//! Eviction: drops the oldest values from memory when the values exceed their memory budget.
//!
//! ```text
//!                      next            revision of the files
//!   records ─────────────┼──────────────────────┼──────────────►  by position
//!      stubs, and small  │ whole, and saved     │ whole, and only in the log
//!      whole records     │                      │
//! ```
//!
//! Eviction copies the records to new pages. A record with a large value becomes a *stub*, which
//! has only the value's length and CRC. Like garbage collection, eviction runs in steps, and its
//! progress is local to each member.

use std::ops::Range;
use std::sync::Arc;

use super::{Mvcc, Position, Record, RecordPages, ValueFiles};

/// The maximum number of records that are copied while the history is locked.
const STEP_RECORDS: usize = 64;

/// The approximate memory that a record takes beyond its [size](Record::size) in a large index.
const INDEX_BYTES_PER_RECORD: usize = 90;

/// The progress of eviction.
#[derive(Default)]
pub(super) struct Eviction {
    /// The position at which eviction continues. Earlier records are already evicted, except those
    /// in `reloaded` and `held`.
    pub(super) next: Position,
    /// The positions before `next` where [`Mvcc::reload`] has replaced a stub by its whole record.
    reloaded: Vec<Position>,
    /// The positions of values whose copy on disk is corrupt. These values stay in memory until
    /// the store gets new history files.
    held: Vec<Position>,
    /// The memory pages into which eviction copies records.
    pages: RecordPages,
}

impl Mvcc {
    /// Returns the history files of the newest snapshot, if there is one.
    pub fn files(&self) -> Option<Arc<dyn ValueFiles>> {
        self.index.files.read().clone()
    }

    /// Sets the history files. Call this after a snapshot of this store has become durable.
    pub fn set_files(&mut self, files: Arc<dyn ValueFiles>) {
        // The lock is released before the old files are closed.
        let old = self.index.files.write().replace(files);
        drop(old);
        self.eviction.reloaded.append(&mut self.eviction.held);
    }

    /// Returns whether some values may not be in memory.
    pub fn may_have_stubs(&self) -> bool {
        self.index.has_stubs()
    }

    /// Returns the size of the values that are in memory and are large enough to be evicted.
    pub fn value_bytes(&self) -> u64 {
        self.index.sizes.values() as u64
    }

    /// Estimates the memory that no eviction can free: that of the keys, the small values and the
    /// index.
    pub fn key_memory_bytes(&self) -> u64 {
        (self.index.sizes.pinned() + self.index.history.read().len() * INDEX_BYTES_PER_RECORD)
            as u64
    }

    /// Returns the total size of all evictable values that were ever written. It never decreases.
    pub fn written_value_bytes(&self) -> u64 {
        self.written_value_bytes
    }

    /// Evicts values until at most `budget` bytes of them remain in memory.
    ///
    /// Evicts only values that are saved in history files, and examines up to `work` records.
    ///
    /// Returns whether more can be evicted now.
    pub fn evict(&mut self, budget: u64, mut work: usize) -> bool {
        if self.value_bytes() <= budget {
            return false;
        }
        let Some(end) = self.files().map(|files| (files.revision().next(), 0)) else {
            return false;
        };

        while self.value_bytes() > budget {
            if work == 0 {
                return true;
            }
            if let Some((main, sub)) = self.eviction.reloaded.pop() {
                self.evict_range((main, sub)..(main, sub + 1), 1, budget);
                work -= 1;
                continue;
            }
            let count = work.min(STEP_RECORDS);
            let Some(next) = self.evict_range(self.eviction.next..end, count, budget) else {
                break;
            };
            self.eviction.next = next;
            work -= count;
        }
        false
    }

    /// Evicts up to `max` records in `range`, and stops when the values fit into `budget`.
    ///
    /// Returns the position after the last processed record, or `None` if no record was processed.
    fn evict_range(&mut self, range: Range<Position>, max: usize, budget: u64) -> Option<Position> {
        let index = &self.index;
        let files = self.files()?;
        let Eviction { pages, held, .. } = &mut self.eviction;
        index.expect_stubs();
        index.history.write().replace(range, max, |old| {
            if index.sizes.values() as u64 <= budget {
                return None;
            }
            if old.evictable_bytes() > 0 && files.is_corrupt_at(old.position()) {
                held.push(old.position());
                return Some(old.clone());
            }
            let copy = pages.copy_as_stub(old);
            Some(index.replace(old, copy))
        })
    }

    /// Returns up to `max` records in a range of positions.
    pub fn records_in(&self, range: &Range<Position>, max: usize) -> Vec<Record> {
        let history = self.index.history.read();
        let records =
            history.iter_from(range.start).take_while(|record| record.position() < range.end);
        records.take(max).cloned().collect()
    }

    /// Puts an evicted value back into memory. Returns whether a stub was replaced.
    ///
    /// `bytes` is the encoded record, with its value. The call does nothing if `bytes` matches no
    /// stub in this store.
    pub fn reload(&mut self, bytes: &[u8]) -> bool {
        let Some((main, sub)) = Record::encoded_position(bytes) else { return false };
        let index = &self.index;
        let range = (main, sub)..(main, sub.saturating_add(1));
        let reload = |old: &Record| Some(index.replace(old, old.with_value(bytes)?));
        let after_replaced = index.history.write().replace(range, 1, reload);
        if after_replaced.is_none() {
            return false;
        }
        // Eviction only moves forward. If it has already passed this record, list the record in
        // `reloaded`, so that its value can be evicted again.
        if (main, sub) < self.eviction.next {
            self.eviction.reloaded.push((main, sub));
        }
        true
    }
}
