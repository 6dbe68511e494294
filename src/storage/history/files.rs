//! The history files of one snapshot, as readers and other members use them.

use std::any::Any;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::directory::HistoryDir;
use super::file::{HistoryFile, RecordVisitor};
use crate::base::codec::put_bytes;
use crate::base::ids::Revision;
use crate::error::{Error, Result};
use crate::mvcc::{
    FileCorruption, MvccReader, Position, ReadPattern, Record, ValueFiles, combine_reads,
};

/// The history files of one snapshot.
pub struct HistoryFiles {
    pub(super) dir: Arc<HistoryDir>,
    /// The files, sorted by position. Each file covers the positions from the previous file's `end`
    /// up to its own `end`.
    pub(super) files: Vec<Arc<HistoryFile>>,
    pub(super) revision: Revision,
    /// Whether an attempt to rewrite a corrupt file has failed, although a rewrite was possible.
    pub(super) is_rewrite_overdue: bool,
    /// The corruption that a scrub found in the snapshot file itself. It is kept here until
    /// `take_corruption` reports it.
    pub(super) snapshot_corruption: Mutex<Option<String>>,
}

impl HistoryFiles {
    pub(super) fn new(
        dir: &Arc<HistoryDir>,
        files: Vec<Arc<HistoryFile>>,
        revision: Revision,
    ) -> Self {
        Self {
            dir: Arc::clone(dir),
            files,
            revision,
            is_rewrite_overdue: false,
            snapshot_corruption: Mutex::default(),
        }
    }

    /// Downcasts the trait object through which the store uses these files.
    pub fn of(files: &dyn ValueFiles) -> &Self {
        (files as &dyn Any).downcast_ref().expect("a node has only history files")
    }

    /// Returns each file with the range of positions that it covers.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (&Arc<HistoryFile>, Range<Position>)> {
        let ends = self.files.iter().map(|file| file.entry.end);
        let starts = std::iter::once(Position::default()).chain(ends);
        self.files.iter().zip(starts).map(|(file, start)| (file, start..file.entry.end))
    }

    fn file_of(&self, position: Position) -> Option<&Arc<HistoryFile>> {
        self.files.get(self.files.partition_point(|file| file.entry.end <= position))
    }

    /// Like [`HistoryFile::read`], in all files.
    pub(super) fn read_records(
        &self,
        positions: &[Position],
        pattern: ReadPattern,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<()> {
        let mut first = 0;
        let mut result = Ok(());
        let mut flow = ControlFlow::Continue(());
        while flow.is_continue()
            && let Some(file) = positions.get(first).and_then(|position| self.file_of(*position))
        {
            let end = positions.partition_point(|position| *position < file.entry.end);
            let handle = match pattern {
                ReadPattern::Random => file.claim.open_sealed(),
                ReadPattern::Sequential => file.claim.open(),
            };
            let read = file.read(handle, &positions[first..end], &mut |at, record, is_intact| {
                flow = visit(first + at, record, is_intact);
                flow
            });
            first = end;
            result = combine_reads(result, read);
        }
        result
    }

    /// Checks one group of one file. Consecutive steps check all groups in turn.
    ///
    /// Returns whether it was the first group.
    pub(super) fn scrub(&self, step: u64) -> bool {
        let step = step % self.scrub_steps().max(1);
        let mut groups = self
            .files
            .iter()
            .flat_map(|file| (0..file.entry.groups.len()).map(move |group| (file, group)));
        if let Some((file, group)) = groups.nth(usize::try_from(step).unwrap_or(usize::MAX)) {
            file.scrub(group);
        }
        step == 0
    }
}

/// Encodes the records at `positions` for another member, each as a length-prefixed item.
///
/// The result always has the first item, and then as many items as fit into `max_bytes`. A record
/// is taken from the files if possible, or else from memory, where it may be a stub. An item is
/// empty if this member lacks the record.
///
/// Also returns whether this answer is final for the missing values. Returns `None` if the
/// process has too many open files.
pub fn encode_records(
    files: Option<&dyn ValueFiles>,
    reader: &MvccReader,
    positions: &[Position],
    max_bytes: usize,
) -> Option<(Bytes, bool)> {
    let mut is_final = positions.last().is_none_or(|(main, _)| *main <= reader.revision());
    let mut out = BytesMut::new();
    let mut next = 0;
    // `next` is the index of the first entry of `positions` that is not encoded yet. `add(end,
    // found)` first encodes the records for `positions[next..end]` from memory. It then encodes
    // `found`, which is the record for `positions[end]` as read from a file.
    let mut add = |end: usize, found: Option<&[u8]>| {
        let mut push = |bytes: &[u8]| {
            if !out.is_empty() && out.len() + size_of::<u32>() + bytes.len() > max_bytes {
                return ControlFlow::Break(());
            }
            put_bytes(&mut out, bytes);
            ControlFlow::Continue(())
        };
        let skipped = positions.get(next..end).unwrap_or_default();
        // Mark all positions as done for now. If `push` returns early because the output is full,
        // later calls of `add` then encode nothing from memory.
        next = positions.len();
        for position in skipped {
            push(reader.record_at(*position).as_ref().map_or(&[], Record::as_bytes))?;
        }
        if let Some(found) = found {
            push(found)?;
        }
        next = end + 1;
        ControlFlow::Continue(())
    };
    if let Some(files) = files.map(HistoryFiles::of) {
        let read =
            files.read_records(positions, ReadPattern::Sequential, &mut |at, record, is_intact| {
                if is_intact { add(at, Some(record)) } else { ControlFlow::Continue(()) }
            });
        // Give up only if resources are exhausted. The files have already recorded any other error
        // as corruption.
        match read {
            Err(error) if error.is_exhausted() => return None,
            Err(error) => is_final &= error.is_corrupt(),
            Ok(()) => {}
        }
    }
    // Add the remaining records from memory, as far as they fit.
    let _ = add(positions.len(), None);
    Some((out.freeze(), is_final))
}

impl ValueFiles for HistoryFiles {
    fn revision(&self) -> Revision {
        self.revision
    }

    fn record_bytes(&self) -> u64 {
        self.files
            .iter()
            .filter(|file| !file.is_corrupt())
            .map(|file| file.entry.record_bytes)
            .sum()
    }

    fn largest_file_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.entry.record_bytes).max().unwrap_or(0)
    }

    fn file_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.file_bytes()).sum()
    }

    fn scrub_steps(&self) -> u64 {
        self.files.iter().map(|file| file.entry.groups.len() as u64).sum()
    }

    fn try_read(&self, stub: &Record) -> Option<Record> {
        self.file_of(stub.position())?.try_read(stub)
    }

    fn read(&self, records: &mut [Record], pattern: ReadPattern) -> Result<()> {
        let mut stubs: Vec<&mut Record> =
            records.iter_mut().filter(|record| record.is_stub()).collect();
        let positions: Vec<Position> = stubs.iter().map(|stub| stub.position()).collect();
        // Accept records from corrupt blocks too: `with_value` checks each value against the CRC in
        // its stub.
        let result = self.read_records(&positions, pattern, &mut |at, record, _| {
            if let Some(whole) = stubs[at].with_value(record) {
                *stubs[at] = whole;
            }
            ControlFlow::Continue(())
        });
        if stubs.iter().all(|record| !record.is_stub()) {
            return Ok(());
        }
        result?;
        Err(Error::corrupt(format!("no history file in {} has the record", self.dir.dir.display())))
    }

    fn take_corruption(&self) -> FileCorruption {
        let mut corruption =
            FileCorruption { ranges: Vec::new(), new: self.snapshot_corruption.lock().take() };
        for file in &self.files {
            file.take_corruption(&mut corruption);
        }
        corruption
    }

    fn is_corrupt(&self) -> bool {
        self.files.iter().any(|file| file.is_corrupt())
    }

    fn is_corrupt_at(&self, position: Position) -> bool {
        self.file_of(position).is_some_and(|file| file.is_corrupt_at(position))
    }

    fn is_rewrite_overdue(&self) -> bool {
        self.is_rewrite_overdue
    }
}

impl fmt::Debug for HistoryFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u64> = self.files.iter().map(|file| file.entry.id).collect();
        f.debug_struct("HistoryFiles").field("ids", &ids).field("revision", &self.revision).finish()
    }
}
