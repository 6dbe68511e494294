//! Fetches the records of another member's snapshot, except the records that this member already
//! has.
//!
//! This member has all records up to its own revision, except those that it has freed. A freed
//! record is garbage in every later state too, so the member only needs the records after its
//! revision. The snapshot's record list also shows which older records are gone, even if this
//! member never saw their deletion.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::directory::HistoryDir;
use super::file::HistoryFile;
use super::list::ListedHistory;
use super::writer::HistoryWriter;
use super::{HistoryFiles, LoadError, SnapshotHeader, load, save};
use crate::base::codec::byte_strings;
use crate::error::{Error, Result};
use crate::mvcc::{
    Mvcc, PinnedHistory, Position, PositionCursor, PositionList, ReadPattern, Record, RecordPages,
};

/// A follower's progress in collecting the records of a snapshot that it is receiving.
///
/// After an interruption, it can continue with the same snapshot or any later one.
pub struct CatchUp {
    /// The total size of the records in the sender's files. This is an upper bound on the space
    /// that this member needs.
    pub sender_bytes: u64,
    /// The total size of the records in this member's files when the catch-up began, or `None` if
    /// the member had no state.
    own_bytes: Option<u64>,
    dir: Arc<HistoryDir>,
    header: SnapshotHeader,
    listed: ListedHistory,
    /// The positions that are still missing: those in `listed` from `next` on.
    wanted: PositionCursor,
    /// The position at which the catch-up continues. All earlier records are in `files` or
    /// `writer`.
    next: Position,
    /// The positions of the records that this member had when the catch-up began. Its files can
    /// contain more records, which must not be loaded. An example is an old version whose tombstone
    /// was freed before it was ever saved.
    own_positions: PositionList,
    /// The position after the last record that this member had when the catch-up began.
    own_end: Position,
    /// Whether some records were stored for another snapshot. Its sender may have freed garbage
    /// that this snapshot lists, so the versions of a key can have a gap.
    is_resumed: bool,
    /// The records whose values the sender has lost.
    lost: Vec<Position>,
    files: Vec<Arc<HistoryFile>>,
    writer: HistoryWriter,
    pages: RecordPages,
}

impl CatchUp {
    /// Continues the interrupted catch-up `earlier`, or starts from this member's history `base`.
    ///
    /// `earlier` is continued only if it has progressed at least to the end of `base`, and its
    /// snapshot is not newer than the snapshot in `header`.
    pub(super) fn start(
        dir: &Arc<HistoryDir>,
        header: SnapshotHeader,
        listed: ListedHistory,
        earlier: Option<Self>,
        base: Option<&PinnedHistory>,
    ) -> Result<Self> {
        let base = base.filter(|base| base.revision() <= header.revision);
        let base_end = base.map_or(Position::default(), |base| (base.revision().next(), 0));
        let earlier = earlier.filter(|earlier| {
            earlier.header.metadata.index <= header.metadata.index && earlier.next >= base_end
        });
        let sender_bytes =
            listed.files.iter().map(|entry| entry.record_bytes).fold(0, u64::saturating_add);
        let mut wanted = listed.records.positions.iter();
        if let Some(earlier) = earlier {
            wanted.seek(earlier.next);
            return Ok(Self { sender_bytes, header, listed, wanted, is_resumed: true, ..earlier });
        }
        wanted.seek(base_end);
        let saved =
            base.and_then(PinnedHistory::files).map(|files| &HistoryFiles::of(&**files).files);
        let appended = match base {
            Some(base) => Some(save::append_listed(dir, base, listed.records.positions.iter())?),
            None => None,
        };
        Ok(Self {
            sender_bytes,
            own_bytes: base.and_then(PinnedHistory::files).map(|files| files.record_bytes()),
            dir: Arc::clone(dir),
            header,
            listed,
            wanted,
            next: base_end,
            own_positions: base.map_or_default(PinnedHistory::positions),
            own_end: base_end,
            is_resumed: false,
            lost: Vec::new(),
            files: saved.into_iter().chain(&appended).flatten().cloned().collect(),
            writer: HistoryWriter::new(dir),
            pages: RecordPages::default(),
        })
    }

    /// Returns whether the sender's state is larger than this member's. Returns `false` if this
    /// member has no state.
    pub fn enlarges_state(&self) -> bool {
        self.own_bytes.is_some_and(|own| self.sender_bytes > own)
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
    /// - `Io` if the disk fails. The catch-up must then be dropped.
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
            if record.is_stub() {
                self.lost.push(record.position());
            }
            self.next = record.next_position();
        }
        Ok(())
    }

    /// Restores the store from the complete snapshot.
    ///
    /// Loads up to `budget` bytes of values into memory.
    ///
    /// `replaced` is this member's history, even if the catch-up does not reuse its records. The
    /// result is [`LoadError::Mismatch`] only if that history contradicts the snapshot.
    pub fn finish(self, replaced: Option<&PinnedHistory>, budget: u64) -> Result<Mvcc, LoadError> {
        let files = [self.files, self.writer.finish().map_err(LoadError::Failed)?].concat();
        self.dir.sync().map_err(LoadError::Failed)?;
        let entries = files.iter().map(|file| file.entry.clone()).collect();
        let listed = ListedHistory { files: entries, ..self.listed };
        let mut own = self.own_positions.iter();
        let own_end = self.own_end;
        let is_kept = &mut |position| position >= own_end || own.seek(position);
        let mvcc = match load::load(&self.dir, &listed, is_kept, budget) {
            Err(error) if self.is_resumed || self.own_positions.is_empty() => {
                return Err(LoadError::Failed(error.into()));
            }
            Err(LoadError::Mismatch(error)) => {
                // A fault within the received records says nothing about those of this member.
                load::check_from(&self.dir, listed, own_end).map_err(LoadError::Failed)?;
                return Err(LoadError::Mismatch(error));
            }
            loaded => loaded?,
        };
        if let Some(reason) = replaced.and_then(|own| mvcc.find_contradiction(own, own_end)) {
            return Err(LoadError::Mismatch(Error::corrupt(reason)));
        }

        // Try to read the values that the sender had lost. The read fails on purpose: it records
        // those values as corrupt, so that this member asks the other members for them.
        let files = mvcc.files().expect("it was loaded");
        let ignore = &mut |_, _: &_, _| ControlFlow::Continue(());
        let _ = HistoryFiles::of(&*files).read_records(&self.lost, ReadPattern::Sequential, ignore);
        Ok(mvcc)
    }
}
