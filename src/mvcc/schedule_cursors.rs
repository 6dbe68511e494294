//! An index of the cursors of the schedules, for the alarm about a cursor in the future.
//!
//! A schedule can be in any scope, and its record can be on disk only, so the status of a node
//! cannot search for such cursors. The index is local to a member, and affects no command. Each
//! entry belongs to a live key, so the quota bounds its size.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::reserved_keys::{SCHEDULE_KIND, strip_kind};
use super::{Mvcc, ReadPattern, Record};
use crate::base::schedule_cursor::{cursor_of, is_ahead};

/// The number of records that are read from the disk together. Each has up to about 64 KiB.
const BATCH_RECORDS: usize = 64;

#[derive(Default)]
pub(super) struct ScheduleCursors {
    by_key: BTreeMap<Bytes, u64>,
    by_time: BTreeSet<(u64, Bytes)>,
    /// The records that were restored without their values.
    stubs: Vec<Record>,
}

impl ScheduleCursors {
    /// Notes the newest record of a key, if the key belongs to a schedule.
    pub(super) fn update(&mut self, record: &Record) {
        let key = record.key();
        if strip_kind(key, SCHEDULE_KIND).is_none() {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        if let Some(cursor) = self.by_key.remove(&key) {
            self.by_time.remove(&(cursor, key.clone()));
        }
        if record.is_stub() {
            self.stubs.push(record.clone());
        } else if !record.is_tombstone()
            && let Some(cursor) = cursor_of(record.value())
        {
            self.by_key.insert(key.clone(), cursor);
            self.by_time.insert((cursor, key));
        }
    }
}

impl Mvcc {
    /// Reads the cursors that a restore has left on disk. Call this before the first write.
    pub fn load_schedule_cursors(&mut self) {
        let Some(files) = self.files() else { return };
        let mut stubs = std::mem::take(&mut self.schedule_cursors.stubs);
        stubs.sort_by_key(Record::position);
        for batch in stubs.chunks(BATCH_RECORDS) {
            let mut records = batch.to_vec();
            // A corrupt record must not keep the member from opening. Corruption has its own alarm.
            let _ = files.read(&mut records, ReadPattern::Sequential);
            for record in records.iter().filter(|record| !record.is_stub()) {
                self.schedule_cursors.update(record);
            }
        }
    }

    /// Returns the keys of the schedules whose cursors are ahead of `now`, the furthest first.
    pub fn schedules_ahead(&self, now: u64) -> impl Iterator<Item = &Bytes> {
        let latest = self.schedule_cursors.by_time.iter().rev();
        latest.take_while(move |(cursor, _)| is_ahead(*cursor, now)).map(|(_, key)| key)
    }
}
