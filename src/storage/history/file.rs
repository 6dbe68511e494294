//! One history file: where its blocks are, how they are read, and which of them are damaged.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::super::corrupt_error;
use super::directory::FileClaim;
use super::format::{BLOCK_BYTES, GroupSpan, HistoryFileEntry, frame_items, intact_frame};
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::mvcc::{Position, Record};
use crate::storage::vfs::VfsFile;

/// Blocks are read with one call if at most this many other bytes are between them.
const MAX_GAP_BYTES: u64 = 8 << 10;

/// One call reads no further block after this many bytes.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The first position of a block and its offset, in 16 bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockStart {
    main: Revision,
    sub: u32,
    offset: u32,
}

impl BlockStart {
    /// Returns `None` if no file is as large as `offset`.
    pub(super) fn new((main, sub): Position, offset: u64) -> Option<Self> {
        Some(Self { main, sub, offset: u32::try_from(offset).ok()? })
    }

    fn position(self) -> Position {
        (self.main, self.sub)
    }
}

/// A complete history file.
pub(super) struct HistoryFile {
    pub(super) claim: Arc<FileClaim>,
    pub(super) entry: HistoryFileEntry,
    groups: Vec<GroupSpan>,
    blocks: Vec<BlockStart>,
    /// The offsets of the blocks and stubs that could not be read.
    damaged: Mutex<BTreeSet<u64>>,
}

/// Receives the number of a requested position, its record, and whether its block is intact.
pub(super) type RecordVisitor<'a> = dyn FnMut(usize, &[u8], bool) -> ControlFlow<()> + 'a;

impl HistoryFile {
    pub(super) fn new(
        claim: Arc<FileClaim>,
        entry: HistoryFileEntry,
        mut blocks: Vec<BlockStart>,
    ) -> Self {
        blocks.shrink_to_fit();
        Self { claim, groups: entry.spans(), entry, blocks, damaged: Mutex::default() }
    }

    /// Returns the block that has a position, if any has it.
    fn block_of(&self, position: Position) -> Option<usize> {
        self.blocks.partition_point(|block| block.position() <= position).checked_sub(1)
    }

    /// Returns the offsets of a block.
    fn span(&self, block: usize) -> Range<u64> {
        let start = u64::from(self.blocks[block].offset);
        let group = self.groups.partition_point(|group| group.blocks.end <= start);
        let end = self.groups[group].blocks.end;
        start..self.blocks.get(block + 1).map_or(end, |next| end.min(next.offset.into()))
    }

    fn positions(&self, block: usize) -> Range<Position> {
        let end = self.blocks.get(block + 1).map_or(self.entry.end, |next| next.position());
        self.blocks[block].position()..end
    }

    /// Returns the whole record for a stub, if the file is open and needs no device for it.
    pub(super) fn try_read(&self, stub: &Record) -> Option<Record> {
        let span = self.span(self.block_of(stub.position())?);
        let mut block = SmallVec::<[u8; 2 * BLOCK_BYTES]>::from_elem(0, span_len(&span));
        let read = self.claim.open_handle()?.try_read_at(span.start, &mut block).ok()?;
        frame_items(&block[..read]).find_map(|item| stub.with_value(item))
    }

    /// Visits the records at `positions`, which ascend. Skips those that the file does not have.
    ///
    /// Records each damage, and continues after it. Returns the first error.
    pub(super) fn read(
        &self,
        handle: Result<Arc<dyn VfsFile>>,
        positions: &[Position],
        visit: &mut RecordVisitor<'_>,
    ) -> Result<()> {
        let file = handle.inspect_err(|error| self.note_blocks(0..self.blocks.len(), error))?;
        let blocks: Vec<_> = positions.iter().map(|position| self.block_of(*position)).collect();
        let (mut window, mut result) = (ReadWindow::default(), Ok(()));
        let mut next = 0;
        for same in blocks.chunk_by(|a, b| a == b) {
            let first = next;
            next += same.len();
            let Some(block) = same[0] else { continue };
            let span = self.span(block);
            let bytes = window.get(self, &*file, &span, || self.read_end(&span, &blocks[next..]));
            let checked = bytes.as_deref().map_err(Error::duplicate);
            let checked = checked.and_then(|bytes| self.check_block(bytes, block));
            let is_intact = checked.is_ok();
            result = result.and(checked);
            for item in frame_items(bytes.unwrap_or_default()) {
                let position = Record::encoded_position(item);
                let found = position.and_then(|it| positions[first..next].binary_search(&it).ok());
                if found.is_some_and(|at| visit(first + at, item, is_intact).is_break()) {
                    return result;
                }
            }
        }
        result
    }

    /// Returns how far one call reads that begins with `span`, if the blocks `later` are needed.
    fn read_end(&self, span: &Range<u64>, later: &[Option<usize>]) -> u64 {
        let mut end = span.end;
        for next in later.iter().flatten().map(|block| self.span(*block)) {
            if next.start > end + MAX_GAP_BYTES || end - span.start >= MAX_READ_BYTES {
                break;
            }
            end = next.end;
        }
        end
    }

    /// Fails, and records the damage, unless the block is intact and has all of its values.
    fn check_block(&self, bytes: &[u8], block: usize) -> Result<()> {
        let offset = u64::from(self.blocks[block].offset);
        let cause = match intact_frame(bytes, self.entry.id, offset) {
            None => "checksum mismatch in a block",
            Some(frame) if frame_items(frame).any(Record::is_encoded_stub) => {
                "the member that sent this block had lost a value"
            }
            Some(_) => return Ok(()),
        };
        let error = corrupt_error(&self.claim.path, offset, cause);
        self.note_blocks(block..block + 1, &error);
        Err(error)
    }

    /// Checks the blocks and the stubs of a group, and records each damage.
    pub(super) fn scrub(&self, group: usize) {
        let GroupSpan { blocks, stubs } = &self.groups[group];
        let first_at = |offset| self.blocks.partition_point(|it| u64::from(it.offset) < offset);
        let file = match self.claim.open() {
            Ok(file) => file,
            Err(error) => return self.note_blocks(0..self.blocks.len(), &error),
        };
        let mut window = ReadWindow::default();
        for block in first_at(blocks.start)..first_at(blocks.end) {
            let span = self.span(block);
            let bytes = window.get(self, &*file, &span, || blocks.end);
            if bytes.and_then(|bytes| self.check_block(bytes, block)).is_ok() {
                // The last failure was temporary.
                self.damaged.lock().remove(&span.start);
            }
        }
        if let Err(error) = self.claim.read_frame(&*file, stubs) {
            self.note(stubs.start, &error);
        }
    }

    /// Records that the blocks or the stubs at `offset` are damaged.
    pub(super) fn note(&self, offset: u64, error: &Error) {
        match self.blocks.binary_search_by_key(&offset, |block| block.offset.into()) {
            Ok(block) => self.note_blocks(block..block + 1, error),
            Err(_) if error.is_exhausted() => {}
            Err(_) => self.claim.report(None, self.damaged.lock().insert(offset).then_some(error)),
        }
    }

    fn note_blocks(&self, blocks: Range<usize>, error: &Error) {
        // A lack of file descriptors says nothing about the file.
        if error.is_exhausted() || blocks.is_empty() {
            return;
        }
        let positions = self.positions(blocks.start).start..self.positions(blocks.end - 1).end;
        let mut damaged = self.damaged.lock();
        let known = damaged.len();
        damaged.extend(self.blocks[blocks].iter().map(|block| u64::from(block.offset)));
        let is_new = damaged.len() > known;
        drop(damaged);
        self.claim.report(Some(positions), is_new.then_some(error));
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damaged.lock().is_empty()
    }

    /// Returns the positions in the blocks that are known to be damaged.
    pub(super) fn damaged_positions(&self) -> Vec<Range<Position>> {
        let damaged = self.damaged.lock();
        let block_at = |at: &u64| self.blocks.binary_search_by_key(at, |it| it.offset.into()).ok();
        damaged.iter().filter_map(block_at).map(|block| self.positions(block)).collect()
    }
}

pub(super) fn span_len(span: &Range<u64>) -> usize {
    usize::try_from(span.end - span.start).expect("the parts of a file have 32-bit lengths")
}

/// The bytes of the last read, which can contain several blocks.
#[derive(Default)]
struct ReadWindow {
    offset: u64,
    bytes: Vec<u8>,
}

impl ReadWindow {
    /// Returns the bytes of a block. If they are not read yet, this reads on up to `end`.
    fn get(
        &mut self,
        history: &HistoryFile,
        file: &dyn VfsFile,
        span: &Range<u64>,
        end: impl FnOnce() -> u64,
    ) -> Result<&[u8]> {
        if span.start < self.offset || span.end > self.offset + self.bytes.len() as u64 {
            (self.offset, self.bytes) = (span.start, Vec::new());
            // A bad sector fails the whole call, but may belong to another block.
            let read = history.claim.read(file, &(span.start..end()));
            let read = read.or_else(|_| history.claim.read(file, span));
            self.bytes = read.inspect_err(|error| history.note(span.start, error))?;
        }
        Ok(&self.bytes[span_len(&(self.offset..span.start))..][..span_len(span)])
    }
}
