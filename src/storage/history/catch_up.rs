//! Collects the records of a snapshot from another member, except those that this member has.
//!
//! This member has all records up to its own revision, unless it has freed them. A record that it
//! has freed is garbage in every later state too. So it needs only the listed records after its
//! revision. The list tells which of the older ones are gone, even if it never saw their deletion.

use std::sync::Arc;

use super::directory::HistoryDir;
use super::file::HistoryFile;

use super::list::RecordList;
use super::writer::HistoryWriter;
use super::{HistoryFiles, SnapshotHeader, load, save};
use crate::codec::byte_strings;
use crate::error::{Error, Result};
use crate::mvcc::{
    Mvcc, PinnedHistory, Position, PositionCursor, PositionList, Record, RecordPages,
};

/// The records that a follower has for the snapshot that it receives.
///
/// After an interruption, it can continue with the same snapshot or any later one.
pub struct CatchUp {
    dir: Arc<HistoryDir>,
    header: SnapshotHeader,
    list: RecordList,
    /// The listed positions from `next` on.
    wanted: PositionCursor,
    /// The files and the writer have all records before this position.
    next: Position,
    files: Vec<Arc<HistoryFile>>,
    writer: HistoryWriter,
    pages: RecordPages,
}

impl CatchUp {
    /// Continues `earlier` if it has more than this member's own history `base`, or starts anew.
    pub(super) fn start(
        dir: &Arc<HistoryDir>,
        (header, list): (SnapshotHeader, RecordList),
        earlier: Option<Self>,
        base: Option<&PinnedHistory>,
    ) -> Result<Self> {
        let base = base.filter(|base| base.revision() <= header.revision);
        let base_end = base.map_or(Position::default(), |base| (base.revision().next(), 0));
        let earlier = earlier.filter(|earlier| {
            earlier.header.metadata.index <= header.metadata.index && earlier.next >= base_end
        });
        let (files, writer, next) = match (earlier, base) {
            (Some(Self { files, writer, next, .. }), _) => (files, writer, next),
            (None, Some(base)) => {
                let saved = base.files().map(|files| HistoryFiles::of(&**files).files.clone());
                let files = [saved.unwrap_or_default(), save::append(dir, base, &|| Ok(()))?];
                (files.concat(), HistoryWriter::new(dir), base_end)
            }
            (None, None) => (Vec::new(), HistoryWriter::new(dir), base_end),
        };
        let mut wanted = list.positions.iter();
        wanted.seek(next);
        let (dir, pages) = (Arc::clone(dir), RecordPages::default());
        Ok(Self { dir, header, list, wanted, next, files, writer, pages })
    }

    /// Returns the first `max` positions that are missing. Empty if the snapshot is complete.
    pub fn wanted(&self, max: usize) -> PositionList {
        self.wanted.clone().take(max).collect()
    }

    /// Stores the next records, as [`encode_records`](super::encode_records) has encoded them.
    ///
    /// # Errors
    ///
    /// - `is_invalid` if the sender lacks a record, or has sent another one. The records before it
    ///   are stored.
    /// - `is_io` if the disk fails. The catch-up must then be dropped.
    pub fn add(&mut self, records: &[u8]) -> Result<()> {
        for item in byte_strings(records) {
            let record = Record::from_stored(&mut self.pages, item).ok();
            let wanted = self.wanted.clone().next();
            let Some(record) = record.filter(|record| Some(record.position()) == wanted) else {
                let (main, sub) = wanted.unwrap_or(self.next);
                return Err(Error::invalid(format!("the sender lacks the record ({main},{sub})")));
            };
            self.writer.push(&record)?;
            self.wanted.next();
            self.next = record.next_position();
        }
        Ok(())
    }

    /// Restores the store of the complete snapshot, with up to `budget` bytes of values in memory.
    pub fn finish(self, budget: u64) -> Result<Mvcc> {
        let files = [self.files, self.writer.finish()?].concat();
        self.dir.sync()?;
        let entries = files.iter().map(|file| file.entry.clone()).collect();
        load::load(&self.dir, &self.header, entries, &self.list, budget)
    }
}
