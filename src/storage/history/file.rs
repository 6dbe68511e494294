//! One history file: where its blocks are, how they are read, and which of them are corrupt.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::super::{corrupt_error, file_header};
use super::directory::FileClaim;
use super::format::{
    BLOCK_BYTES, FILE_HEADER_BYTES, GroupSpan, HistoryFileEntry, MAGIC, frame_items, intact_frame,
};
use crate::base::codec::ByteReader;
use crate::base::ids::Revision;
use crate::base::vfs::VfsFile;
use crate::error::{Error, Result};
use crate::mvcc::{FileCorruption, Position, Record, combine_reads};

/// Two blocks are fetched with a single read if at most this many bytes are between them.
const MAX_GAP_BYTES: u64 = 8 << 10;

/// Once a read has grown to this size, no further block is added to it.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The first position of a block and its offset, in 16 bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockStart {
    main: Revision,
    sub: u32,
    offset: u32,
}

impl BlockStart {
    /// Returns `None` if `offset` does not fit into 32 bits. No valid file has such an offset.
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
    corruption: Mutex<KnownCorruption>,
}

#[derive(Default)]
struct KnownCorruption {
    /// The offsets of the blocks and stubs that could not be read, each with the number of its
    /// latest failure.
    offsets: BTreeMap<u64, u64>,
    /// The number of failures so far.
    failures: u64,
    /// The indexes of the blocks that failed to be read since the last `take_corruption`.
    unreported: BTreeSet<usize>,
    /// The message of the first newly found corruption since the last `take_corruption`.
    new: Option<String>,
}

impl KnownCorruption {
    fn add(&mut self, offset: u64, error: &Error) {
        if self.mark(offset) {
            self.new.get_or_insert_with(|| error.to_string());
        }
    }

    /// Marks an offset as corrupt. Returns whether the mark is new.
    fn mark(&mut self, offset: u64) -> bool {
        self.failures += 1;
        self.offsets.insert(offset, self.failures).is_none()
    }

    /// Removes the mark of an offset that a read has found intact. Returns whether it has done so.
    ///
    /// `failures` is the count from before that read. A later failure has seen newer bytes, so its
    /// mark stays. Otherwise the restored value would be evicted again.
    fn clear(&mut self, offset: u64, failures: u64) -> bool {
        let is_older = self.offsets.get(&offset).is_some_and(|failure| *failure <= failures);
        if is_older {
            self.offsets.remove(&offset);
        }
        is_older
    }
}

/// A callback for each record that is read. Its arguments are the record's index in the requested
/// `positions`, its encoded bytes, and whether its block is intact.
pub(super) type RecordVisitor<'a> = dyn FnMut(usize, &[u8], bool) -> ControlFlow<()> + 'a;

impl HistoryFile {
    pub(super) fn new(
        claim: Arc<FileClaim>,
        entry: HistoryFileEntry,
        mut blocks: Vec<BlockStart>,
    ) -> Self {
        blocks.shrink_to_fit();
        Self { claim, groups: entry.spans(), entry, blocks, corruption: Mutex::default() }
    }

    /// Returns the only block that can contain `position`, or `None` if it precedes all blocks.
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

    /// Reads the record with the value for `stub`, but only if the file is already open and the
    /// block is in the page cache.
    pub(super) fn try_read(&self, stub: &Record) -> Option<Record> {
        let span = self.span(self.block_of(stub.position())?);
        let mut block: SmallVec<u8, { 2 * BLOCK_BYTES }> = SmallVec::from_elem(0, span_len(&span));
        let read = self.claim.open_handle()?.try_read_at(span.start, &mut block).ok()?;
        frame_items(&block[..read]).find_map(|item| stub.with_value(item))
    }

    /// Visits the records at `positions`, which must be in ascending order. Skips the positions
    /// that are not in the file.
    ///
    /// If a block is corrupt, this records the corruption, continues, and fails at the end.
    pub(super) fn read(
        &self,
        handle: Result<Arc<dyn VfsFile>>,
        positions: &[Position],
        visit: &mut RecordVisitor<'_>,
    ) -> Result<()> {
        let file = handle.inspect_err(|error| self.note_blocks(0..self.blocks.len(), error))?;
        let blocks: Vec<_> = positions.iter().map(|position| self.block_of(*position)).collect();
        let mut window = ReadWindow::default();
        let mut result = Ok(());
        let mut next = 0;
        for in_block in blocks.chunk_by(|a, b| a == b) {
            let first = next;
            next += in_block.len();
            let Some(block) = in_block[0] else { continue };
            let span = self.span(block);
            let bytes = window.get(self, &*file, &span, || self.read_end(&span, &blocks[next..]));
            let checked = bytes.as_deref().map_err(Error::clone);
            let checked = checked.and_then(|bytes| self.check_block(bytes, block));
            let is_intact = checked.is_ok();
            result = combine_reads(result, checked);
            for item in frame_items(bytes.unwrap_or_default()) {
                let position = Record::encoded_position(item);
                let found = position
                    .and_then(|position| positions[first..next].binary_search(&position).ok());
                let Some(at) = found else { continue };
                if visit(first + at, item, is_intact).is_break() {
                    return result;
                }
            }
        }
        result
    }

    /// Returns the end offset for a read that begins with `span`. The read is extended over the
    /// `later` blocks while they are close together.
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

    /// Checks that the block is intact and has all of its values. Otherwise records the corruption
    /// and fails.
    fn check_block(&self, bytes: &[u8], block: usize) -> Result<()> {
        let offset = u64::from(self.blocks[block].offset);
        let cause = match intact_frame(bytes, self.entry.salt, offset) {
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

    /// Checks the blocks and the stubs of a group on the device, and records each corruption.
    pub(super) fn scrub(&self, group: usize) {
        let GroupSpan { blocks, stubs } = &self.groups[group];
        let first_at =
            |offset| self.blocks.partition_point(|block| u64::from(block.offset) < offset);
        let failures = self.corruption.lock().failures;
        let file = match self.claim.open_direct() {
            Ok(file) => file,
            Err(error) => {
                self.note_blocks(0..self.blocks.len(), &error);
                return;
            }
        };

        let mut window = ReadWindow::default();
        for block in first_at(blocks.start)..first_at(blocks.end) {
            let span = self.span(block);
            let bytes = window.get(self, &*file, &span, || blocks.end);
            if bytes.and_then(|bytes| self.check_block(bytes, block)).is_ok() {
                // The block is intact, so any earlier read failure was temporary. Clear its
                // corruption mark.
                self.corruption.lock().clear(span.start, failures);
                continue;
            }
            let failures = self.corruption.lock().failures;
            if self.is_intact_in_cache(block) {
                // The block is corrupt on the device, but intact in the page cache, so no value is
                // lost yet. Mark the group's stubs as corrupt instead of the block. The file then
                // still counts as corrupt, so the next snapshot rewrites it, and reads this block
                // from the cache.
                let mut corruption = self.corruption.lock();
                if corruption.clear(span.start, failures) {
                    corruption.unreported.remove(&block);
                    corruption.mark(stubs.start);
                }
            }
        }

        // Also check the header and the padding. Reads do not need them, but a change there
        // suggests a failing disk.
        let is_header = |bytes: &[u8]| {
            let mut reader = ByteReader::new(Bytes::copy_from_slice(bytes));
            file_header::check(&mut reader, MAGIC, &self.claim.path).is_ok()
        };
        let is_padding = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        let checks = [
            self.claim.read_frame(&*file, self.entry.salt, stubs).map(drop),
            self.check_constant(&*file, &(0..FILE_HEADER_BYTES), is_header),
            self.check_constant(&*file, &(blocks.end..stubs.start), is_padding),
        ];
        if let Some(error) = checks.into_iter().find_map(Result::err) {
            self.note(stubs.start, &error);
        }
    }

    fn is_intact_in_cache(&self, block: usize) -> bool {
        let bytes = self.claim.open().and_then(|file| self.claim.read(&*file, &self.span(block)));
        bytes.and_then(|bytes| self.check_block(&bytes, block)).is_ok()
    }

    /// Checks a part of the file that has no checksum, because its content is always the same.
    fn check_constant(
        &self,
        file: &dyn VfsFile,
        span: &Range<u64>,
        is_intact: impl Fn(&[u8]) -> bool,
    ) -> Result<()> {
        let is_intact = is_intact(&self.claim.read(file, span)?);
        let error = || corrupt_error(&self.claim.path, span.start, "changed header or padding");
        if is_intact { Ok(()) } else { Err(error()) }
    }

    /// Records that the blocks or the stubs at `offset` are corrupt.
    pub(super) fn note(&self, offset: u64, error: &Error) {
        match self.blocks.binary_search_by_key(&offset, |block| block.offset.into()) {
            Ok(block) => self.note_blocks(block..block + 1, error),
            Err(_) if error.is_exhausted() => {}
            Err(_) => self.corruption.lock().add(offset, error),
        }
    }

    fn note_blocks(&self, blocks: Range<usize>, error: &Error) {
        // Running out of file descriptors does not mean that the file is corrupt.
        if error.is_exhausted() {
            return;
        }
        let mut corruption = self.corruption.lock();
        for block in &self.blocks[blocks.clone()] {
            corruption.add(block.offset.into(), error);
        }
        corruption.unreported.extend(blocks);
    }

    /// Adds to `report` the corruption that was found since the last call.
    pub(super) fn take_corruption(&self, report: &mut FileCorruption) {
        let mut corruption = self.corruption.lock();
        report.new = report.new.take().or(corruption.new.take());
        for block in std::mem::take(&mut corruption.unreported) {
            let positions = self.positions(block);
            match report.ranges.last_mut().filter(|last| last.end == positions.start) {
                Some(last) => last.end = positions.end,
                None => report.ranges.push(positions),
            }
        }
    }

    /// Returns whether the block that contains `position` is known to be corrupt.
    pub(super) fn is_corrupt_at(&self, position: Position) -> bool {
        let corruption = self.corruption.lock();
        let offset = |block: usize| self.blocks[block].offset.into();
        !corruption.offsets.is_empty()
            && self
                .block_of(position)
                .is_some_and(|block| corruption.offsets.contains_key(&offset(block)))
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.groups.last().map_or(FILE_HEADER_BYTES, |group| group.stubs.end)
    }

    pub(super) fn is_corrupt(&self) -> bool {
        !self.corruption.lock().offsets.is_empty()
    }

    /// Returns the positions in the blocks that are known to be corrupt.
    pub(super) fn corrupt_positions(&self) -> Vec<Range<Position>> {
        let corruption = self.corruption.lock();
        let block_at =
            |at: &u64| self.blocks.binary_search_by_key(at, |block| block.offset.into()).ok();
        corruption.offsets.keys().filter_map(block_at).map(|block| self.positions(block)).collect()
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
    /// Returns the bytes of the block at `span`. If the window does not hold them, it is refilled
    /// from `span.start` up to the offset `end()`.
    fn get(
        &mut self,
        history: &HistoryFile,
        file: &dyn VfsFile,
        span: &Range<u64>,
        end: impl FnOnce() -> u64,
    ) -> Result<&[u8]> {
        if span.start < self.offset || span.end > self.offset + self.bytes.len() as u64 {
            self.offset = span.start;
            self.bytes = Vec::new();
            // One bad sector fails the whole read, even if it belongs to another block. So if the
            // large read fails, retry with only this block.
            let read = history.claim.read(file, &(span.start..end()));
            let read = read.or_else(|_| history.claim.read(file, span));
            self.bytes = read.inspect_err(|error| history.note(span.start, error))?;
        }
        Ok(&self.bytes[span_len(&(self.offset..span.start))..][..span_len(span)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// DUR-28
    #[test]
    fn a_scrub_clears_only_the_marks_that_are_older_than_its_read() {
        let mut corruption = KnownCorruption::default();
        corruption.mark(1);
        corruption.mark(2);
        let before_read = corruption.failures;
        corruption.mark(2);
        corruption.mark(3);
        assert_eq!(
            [1, 2, 3].map(|offset| corruption.clear(offset, before_read)),
            [true, false, false]
        );
        assert!(corruption.offsets.keys().eq(&[2, 3]));
    }
}
