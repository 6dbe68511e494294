//! An index of the schedules, for the alarms about them.
//!
//! A schedule can be in any scope, and its record can be on disk only, so the status of a node
//! cannot search for the records. The index is local to a member, and affects no command. Each
//! entry is a part of a live record, so the quota bounds its size.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::reserved_keys::{SCHEDULE_KIND, strip_kind};
use super::{Mvcc, ReadPattern, Record};
use crate::base::schedule::{ScheduleOutline, is_ahead};

/// The number of records that are read from the disk together. Each has up to about 64 KiB.
const BATCH_RECORDS: usize = 64;

#[derive(Default)]
pub(super) struct ScheduleIndex {
    /// The outline is `None` if this release cannot read the record.
    by_key: BTreeMap<Bytes, Option<ScheduleOutline>>,
    /// The cursors.
    by_time: BTreeSet<(u64, Bytes)>,
    /// The records that were restored without their values.
    stubs: Vec<Record>,
}

impl ScheduleIndex {
    /// Notes the newest record of a key, if the key belongs to a schedule.
    pub(super) fn update(&mut self, record: &Record) {
        let key = record.key();
        // The other keys of this kind, such as the markers of deletions, do not end with "/".
        if !strip_kind(key, SCHEDULE_KIND).is_some_and(|name| name.ends_with(b"/")) {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        if let Some(Some(outline)) = self.by_key.remove(&key) {
            self.by_time.remove(&(outline.cursor, key.clone()));
        }
        if record.is_stub() {
            self.stubs.push(record.clone());
        } else if !record.is_tombstone() {
            let outline = ScheduleOutline::parse(record.value());
            self.by_time.extend(outline.as_ref().map(|outline| (outline.cursor, key.clone())));
            self.by_key.insert(key, outline);
        }
    }
}

impl Mvcc {
    /// Reads the schedules that a restore has left on disk. Call this before the first write.
    pub fn load_schedules(&mut self) {
        let Some(files) = self.files() else { return };
        let mut stubs = std::mem::take(&mut self.schedule_index.stubs);
        stubs.sort_by_key(Record::position);
        for batch in stubs.chunks(BATCH_RECORDS) {
            let mut records = batch.to_vec();
            // A corrupt record must not keep the member from opening. Corruption has its own alarm.
            let _ = files.read(&mut records, ReadPattern::Sequential);
            for record in records.iter().filter(|record| !record.is_stub()) {
                self.schedule_index.update(record);
            }
        }
    }

    /// Returns the schedules from the key `start` on. An unreadable record has no outline.
    pub(crate) fn schedules_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, Option<&'a ScheduleOutline>)> + use<'a> {
        let later = self.schedule_index.by_key.range::<[u8], _>((Included(start), Unbounded));
        later.map(|(key, outline)| (key, outline.as_ref()))
    }

    /// Returns the keys of the schedules whose cursors are ahead of `now`, the furthest first.
    pub fn schedules_ahead(&self, now: u64) -> impl Iterator<Item = &Bytes> {
        let latest = self.schedule_index.by_time.iter().rev();
        latest.take_while(move |(cursor, _)| is_ahead(*cursor, now)).map(|(_, key)| key)
    }
}
