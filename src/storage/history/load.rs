//! Restores a store from its history files.
//!
//! A file consists of groups, and each group stores its records twice: whole in *blocks*, and
//! without values as *stubs*. Loading reads the stubs of all groups, but the blocks of only the
//! newest groups, as far as their values fit into memory. If a group's stubs are corrupt, its
//! blocks are used instead, and vice versa.

use std::sync::Arc;

use super::super::{corrupt_error, io_context};
use super::HistoryFiles;
use super::directory::{FileClaim, HistoryDir};
use super::file::{BlockStart, HistoryFile};
use super::format::{GroupSpan, HistoryFileEntry, block_length, frame_items, intact_frame};
use super::list::ListedHistory;
use crate::base::vfs::VfsFile;
use crate::error::{Error, Result};
use crate::mvcc::{Mvcc, Position, PositionCursor, Record, RecordPages};

/// The reason why a store was not restored.
#[derive(Debug)]
pub enum LoadError {
    /// The records are readable, but do not result in the state of the snapshot.
    Mismatch(Error),
    /// Any other cause, such as a corrupt file.
    Failed(Error),
}

impl From<LoadError> for Error {
    fn from((LoadError::Mismatch(error) | LoadError::Failed(error)): LoadError) -> Self {
        error
    }
}

/// Restores the store of a snapshot, with at most `budget` bytes of values in memory.
///
/// Some listed records may be garbage, and the files may lack those. `is_kept` is called with
/// ascending positions, and may return `false` to skip further garbage records. The hash of the
/// live keys is checked, which proves that no live key is missing.
pub(super) fn load(
    dir: &Arc<HistoryDir>,
    listed: &ListedHistory,
    is_kept: &mut dyn FnMut(Position) -> bool,
    budget: u64,
) -> Result<Mvcc, LoadError> {
    let mvcc = load_records(dir, listed, is_kept, budget)?;
    if mvcc.live_hash() != listed.records.live_hash {
        let dir = dir.dir.display();
        let text = format!("the history files in {dir} do not match the snapshot");
        return Err(LoadError::Mismatch(Error::corrupt(text)));
    }
    Ok(mvcc)
}

/// Fails if the listed records from `start` on contradict each other, whatever precedes them.
pub(super) fn check_from(
    dir: &Arc<HistoryDir>,
    listed: ListedHistory,
    start: Position,
) -> Result<()> {
    // Up to the compacted revision, the first record of a key can be any version.
    let listed = ListedHistory { compacted: Some(listed.revision), ..listed };
    load_records(dir, &listed, &mut |position| position >= start, 0)?;
    Ok(())
}

fn load_records(
    dir: &Arc<HistoryDir>,
    listed: &ListedHistory,
    is_kept: &mut dyn FnMut(Position) -> bool,
    budget: u64,
) -> Result<Mvcc, LoadError> {
    let list = &listed.records;
    let mut loader = HistoryLoader {
        dir,
        entries: listed.files.iter(),
        complete: Vec::new(),
        current: None,
        records: RecordSink {
            listed: list.positions.iter(),
            is_kept,
            surplus_bytes: list.value_bytes.saturating_sub(budget),
            pages: RecordPages::default(),
            loaded: Vec::new(),
        },
    };
    let groups = std::iter::from_fn(|| loader.next_group().transpose());
    let mut is_readable = true;
    let records = groups.flat_map(|group| {
        is_readable &= group.is_ok();
        let (records, error) = match group {
            Ok(records) => (records, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        records.into_iter().map(Ok).chain(error.map(Err))
    });

    let ListedHistory { revision, compacted, .. } = *listed;
    let restored = Mvcc::restore_with_garbage(list.collected, compacted, revision, records);
    let mut mvcc =
        restored.map_err(if is_readable { LoadError::Mismatch } else { LoadError::Failed })?;
    mvcc.set_files(Arc::new(HistoryFiles::new(dir, loader.complete, revision)));
    Ok(mvcc)
}

struct HistoryLoader<'a> {
    dir: &'a Arc<HistoryDir>,
    entries: std::slice::Iter<'a, HistoryFileEntry>,
    complete: Vec<Arc<HistoryFile>>,
    current: Option<FileLoader>,
    records: RecordSink<'a>,
}

/// Decodes the records that the snapshot lists.
struct RecordSink<'a> {
    listed: PositionCursor,
    is_kept: &'a mut dyn FnMut(Position) -> bool,
    /// The number of value bytes that must still be left on disk. Once this reaches 0, all
    /// remaining values fit into the memory budget and are loaded.
    surplus_bytes: u64,
    pages: RecordPages,
    loaded: Vec<Record>,
}

/// A file whose groups are being read.
struct FileLoader {
    claim: Arc<FileClaim>,
    file: Arc<dyn VfsFile>,
    file_bytes: u64,
    entry: HistoryFileEntry,
    spans: std::vec::IntoIter<GroupSpan>,
    index: Vec<BlockStart>,
    /// The offset and the error of each block or frame of stubs that could not be read.
    corruption: Vec<(u64, Error)>,
}

impl HistoryLoader<'_> {
    /// Returns the records of the next group, or `None` after the last file.
    fn next_group(&mut self) -> Result<Option<Vec<Record>>> {
        loop {
            if let Some(file) = &mut self.current
                && let Some(span) = file.spans.next()
            {
                file.load_group(&span, &mut self.records)?;
                return Ok(Some(std::mem::take(&mut self.records.loaded)));
            }
            if let Some(file) = self.current.take() {
                self.complete.push(file.finish());
            }
            let Some(entry) = self.entries.next() else { return Ok(None) };
            self.current = Some(FileLoader::open(self.dir.claim(entry.id), entry.clone())?);
        }
    }
}

impl FileLoader {
    fn open(claim: Arc<FileClaim>, entry: HistoryFileEntry) -> Result<Self> {
        let file = claim.open()?;
        let file_bytes = file.size().map_err(io_context("measure", &claim.path))?;
        let spans = entry.spans().into_iter();
        Ok(Self {
            claim,
            file,
            file_bytes,
            entry,
            spans,
            index: Vec::new(),
            corruption: Vec::new(),
        })
    }

    fn load_group(&mut self, span: &GroupSpan, sink: &mut RecordSink<'_>) -> Result<()> {
        // This check also keeps a forged snapshot from causing a huge allocation.
        let stubs = if span.stubs.end <= self.file_bytes {
            self.claim.read_frame(&*self.file, self.entry.salt, &span.stubs)
        } else {
            Err(corrupt_error(&self.claim.path, self.file_bytes, "truncated file"))
        };
        match stubs {
            Ok(stubs) => self.load_stubs(span, &stubs, sink),
            Err(error) if span.blocks.end > self.file_bytes => Err(error),
            Err(error) => {
                self.load_blocks(span, sink).map_err(|cause| error.clone().because(cause))?;
                self.corruption.push((span.stubs.start, error));
                Ok(())
            }
        }
    }

    /// Loads a group from its stubs. If the values fit into memory, also reads them from the
    /// group's intact blocks.
    fn load_stubs(
        &mut self,
        span: &GroupSpan,
        stubs: &[u8],
        sink: &mut RecordSink<'_>,
    ) -> Result<()> {
        let needs_values =
            sink.surplus_bytes == 0 && frame_items(stubs).any(Record::is_encoded_stub);
        // Ignore a failed read here. The values then stay on disk, and a later read of a value
        // finds the corrupt block.
        let blocks =
            if needs_values { self.claim.read(&*self.file, &span.blocks).ok() } else { None };

        let mut items = frame_items(stubs).peekable();
        let mut offset = span.blocks.start;
        while let Some(item) = items.next() {
            let end = block_length(item).map(|len| offset + u64::from(len));
            let end = end.filter(|end| (offset + 1..=span.blocks.end).contains(end));
            let end = end.ok_or_else(|| self.malformed(offset, "invalid length of a block"))?;
            self.add_block(items.peek().copied(), offset)?;
            let stubs = std::iter::from_fn(|| items.next_if(|item| block_length(item).is_none()));
            let mut block = None;
            if let Some(blocks) = &blocks {
                block = intact_frame(&blocks[offset_in(span, offset)..], self.entry.salt, offset);
                if block.is_none() {
                    let error = self.malformed(offset, "checksum mismatch in a block");
                    self.corruption.push((offset, error));
                }
            }
            let added = match block {
                Some(block) => {
                    // The block has the whole records, so skip their stubs.
                    stubs.for_each(drop);
                    sink.add_all(frame_items(block))
                }
                None => sink.add_all(stubs),
            };
            added.map_err(|cause| self.malformed(offset, cause))?;
            offset = end;
        }
        Ok(())
    }

    /// Loads a group from its blocks alone, which must all be intact. This loads all of the group's
    /// values; any that exceed the memory budget are evicted later.
    fn load_blocks(&mut self, span: &GroupSpan, sink: &mut RecordSink<'_>) -> Result<()> {
        let blocks = self.claim.read(&*self.file, &span.blocks)?;
        let mut offset = span.blocks.start;
        while offset < span.blocks.end {
            let block = intact_frame(&blocks[offset_in(span, offset)..], self.entry.salt, offset);
            let block =
                block.ok_or_else(|| self.malformed(offset, "checksum mismatch in a block"))?;
            self.add_block(frame_items(block).next(), offset)?;
            sink.add_all(frame_items(block)).map_err(|cause| self.malformed(offset, cause))?;
            offset += block.len() as u64;
        }
        Ok(())
    }

    fn add_block(&mut self, first: Option<&[u8]>, offset: u64) -> Result<()> {
        let position: Option<Position> = first.and_then(Record::encoded_position);
        let block = position.and_then(|position| BlockStart::new(position, offset));
        self.index.push(block.ok_or_else(|| self.malformed(offset, "a block has no record"))?);
        Ok(())
    }

    fn malformed(&self, offset: u64, cause: &str) -> Error {
        corrupt_error(&self.claim.path, offset, cause)
    }

    fn finish(self) -> Arc<HistoryFile> {
        let file = HistoryFile::new(self.claim, self.entry, self.index);
        for (offset, error) in &self.corruption {
            file.note(*offset, error);
        }
        Arc::new(file)
    }
}

/// Converts a file offset to an offset from the start of the group's blocks.
fn offset_in(span: &GroupSpan, offset: u64) -> usize {
    super::file::span_len(&(span.blocks.start..offset))
}

impl RecordSink<'_> {
    fn add_all<'a>(&mut self, items: impl Iterator<Item = &'a [u8]>) -> Result<(), &'static str> {
        for item in items {
            let position = Record::encoded_position(item).ok_or("a record has no header")?;
            if !(self.listed.seek(position) && (self.is_kept)(position)) {
                continue;
            }
            let record = Record::from_stored(&mut self.pages, item)?;
            if record.is_stub() {
                self.surplus_bytes = self.surplus_bytes.saturating_sub(record.value_len() as u64);
            }
            self.loaded.push(record);
        }
        Ok(())
    }
}
