//! An index of the schedules, for the alarms about them.
//!
//! A schedule can be in any scope, and its record can be on disk only, so the status of a node
//! cannot search for the records. The index is local to a member, and affects no command. Each
//! entry is a part of a live record, so the quota bounds its size.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::reserved::ReservedKind;
use crate::base::schedule::{ScheduleOutline, is_ahead};
use crate::mvcc::{Mvcc, ReadPattern, Record};

/// The number of records that are read from the disk together. Each has up to about 64 KiB.
const BATCH_RECORDS: usize = 64;

#[derive(Default)]
pub(crate) struct ScheduleIndex {
    /// The outline is `None` if this release cannot read the record.
    pub(crate) by_key: BTreeMap<Bytes, Option<ScheduleOutline>>,
    /// The cursors.
    by_time: BTreeSet<(u64, Bytes)>,
}

impl ScheduleIndex {
    /// Returns whether `key` holds the record of a schedule.
    pub(super) fn tracks(key: &[u8]) -> bool {
        // The other keys of this kind, such as the markers of deletions, do not end with "/".
        key.ends_with(b"/") && ReservedKind::Schedule.split(key).is_some()
    }

    /// Adds the live schedules of a restored store. Blocks to read those that are only on disk.
    pub(super) fn restore(&mut self, mvcc: &Mvcc, mut records: Vec<Record>) {
        records.sort_by_key(Record::position);
        for mut batch in records.chunks(BATCH_RECORDS).map(<[Record]>::to_vec) {
            if let Some(files) = mvcc.files() {
                // Corruption has its own alarm, and must not keep the member from opening.
                let _ = files.read(&mut batch, ReadPattern::Sequential);
            }
            for record in batch.iter().filter(|record| !record.is_stub()) {
                self.update(record.key(), Some(record.value()));
            }
        }
    }

    /// Notes the new value of a key, or its deletion, if the key belongs to a schedule.
    pub(super) fn update(&mut self, key: &[u8], value: Option<&[u8]>) {
        if !Self::tracks(key) {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        if let Some(Some(outline)) = self.by_key.remove(&key) {
            self.by_time.remove(&(outline.cursor, key.clone()));
        }
        if let Some(outline) = value.map(ScheduleOutline::parse) {
            self.by_time.extend(outline.as_ref().map(|outline| (outline.cursor, key.clone())));
            self.by_key.insert(key, outline);
        }
    }

    /// Returns the keys of the schedules whose cursors are ahead of `now`, the furthest first.
    pub(crate) fn ahead(&self, now: u64) -> impl Iterator<Item = &Bytes> {
        let latest = self.by_time.iter().rev();
        latest.take_while(move |(cursor, _)| is_ahead(*cursor, now)).map(|(_, key)| key)
    }
}
