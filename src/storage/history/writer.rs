//! Writes records into new history files.

use std::sync::Arc;

use super::super::{file_header, io_context};
use super::directory::{FileClaim, HistoryDir};
use super::file::{BlockStart, HistoryFile};
use super::format::{
    BLOCK_BYTES, FILE_BYTES, FILE_HEADER_BYTES, GROUP_BYTES, GroupSpan, HistoryFileEntry, MAGIC,
    begin_frame, seal_frame,
};
use crate::base::codec::put_len;
use crate::base::vfs::VfsFile;
use crate::error::Result;
use crate::mvcc::{Position, Record};

/// The number of groups (about 1 MiB each) that the writer writes between two syncs. Regular syncs
/// limit the amount of unsynced data, which can delay a sync of the log on the same disk.
const SYNC_GROUPS: usize = 2;

/// Writes records in ascending order into as many files as they need.
///
/// After an error, the writer must be dropped. Dropping it removes its files and frees their disk
/// space.
pub(super) struct HistoryWriter {
    dir: Arc<HistoryDir>,
    complete: Vec<Arc<HistoryFile>>,
    open: Option<UnfinishedFile>,
    /// The two buffers of the group that is being built: `blocks` holds the whole records, and
    /// `stubs` the same records without their values.
    blocks: Vec<u8>,
    stubs: Vec<u8>,
    /// The block that is being filled at the end of `blocks`, if any.
    block: Option<UnfinishedBlock>,
}

/// The offsets of the placeholders that `end_block` fills in when a block is complete.
#[derive(Clone, Copy)]
struct UnfinishedBlock {
    /// The offset of the block in `blocks`.
    start: usize,
    /// The offset of the block's length in `stubs`.
    length_at: usize,
}

struct UnfinishedFile {
    claim: Arc<FileClaim>,
    file: Box<dyn VfsFile>,
    entry: HistoryFileEntry,
    index: Vec<BlockStart>,
    /// The offset of the next group.
    offset: u64,
}

impl HistoryWriter {
    pub(super) fn new(dir: &Arc<HistoryDir>) -> Self {
        Self {
            dir: Arc::clone(dir),
            complete: Vec::new(),
            open: None,
            blocks: Vec::new(),
            stubs: Vec::new(),
            block: None,
        }
    }

    /// Adds a record. If `record` is a stub, its value is lost and the stub is stored instead.
    /// Returns whether the call completed a group and wrote it to the file.
    pub(super) fn push(&mut self, record: &Record) -> Result<bool> {
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open.insert(UnfinishedFile::create(&self.dir, record)?),
        };
        let UnfinishedBlock { start, .. } = *self.block.get_or_insert_with(|| {
            let start = self.blocks.len();
            let block = BlockStart::new(record.position(), open.offset + start as u64);
            open.index.push(block.expect("a file is far smaller than 4 GiB"));
            begin_frame(&mut self.blocks);
            if self.stubs.is_empty() {
                begin_frame(&mut self.stubs);
            }
            // Reserve an item in `stubs` for the block's length. `end_block` fills in the value.
            put_len(&mut self.stubs, size_of::<u32>());
            put_len(&mut self.stubs, 0);
            UnfinishedBlock { start, length_at: self.stubs.len() - size_of::<u32>() }
        });

        put_len(&mut self.blocks, record.as_bytes().len());
        self.blocks.extend_from_slice(record.as_bytes());
        record.put_as_stub(&mut self.stubs);
        open.entry.end = record.next_position();
        open.entry.record_bytes += record.size() as u64;

        if self.blocks.len() - start < BLOCK_BYTES {
            return Ok(false);
        }
        self.end_block();
        if self.blocks.len() < GROUP_BYTES {
            return Ok(false);
        }
        self.write_group(false)?;
        Ok(true)
    }

    /// Finishes all files and returns them. Their content is durable, but their names are not yet.
    pub(super) fn finish(mut self) -> Result<Vec<Arc<HistoryFile>>> {
        self.end_block();
        self.write_group(true)?;
        Ok(std::mem::take(&mut self.complete))
    }

    fn end_block(&mut self) {
        let Some(UnfinishedBlock { start, length_at }) = self.block.take() else { return };
        let Some(open) = &self.open else { return };
        seal_frame(&mut self.blocks[start..], open.entry.salt, open.offset + start as u64);
        put_len(&mut &mut self.stubs[length_at..], self.blocks.len() - start);
    }

    fn write_group(&mut self, is_last: bool) -> Result<()> {
        let Some(open) = &mut self.open else { return Ok(()) };
        let path = &open.claim.path;
        if !self.blocks.is_empty() {
            let len = |part: &[u8]| u32::try_from(part.len()).expect("a group has a few MiB");
            let sizes = (len(&self.blocks), len(&self.stubs));
            let GroupSpan { blocks, stubs } = GroupSpan::new(open.offset, sizes);
            seal_frame(&mut self.stubs, open.entry.salt, stubs.start);
            self.blocks.extend((blocks.end..stubs.start).map(|_| 0));
            self.blocks.append(&mut self.stubs);
            open.file.write_at(open.offset, &self.blocks).map_err(io_context("write", path))?;
            self.blocks.clear();
            open.entry.groups.push(sizes);
            open.offset = stubs.end;
        }

        let is_complete = is_last || open.offset >= FILE_BYTES;
        if is_complete || open.entry.groups.len().is_multiple_of(SYNC_GROUPS) {
            open.file.sync().map_err(io_context("sync", path))?;
        }
        if let Some(UnfinishedFile { claim, entry, index, .. }) = self.open.take_if(|_| is_complete)
        {
            self.complete.push(Arc::new(HistoryFile::new(claim, entry, index)));
        }
        Ok(())
    }
}

impl Drop for HistoryWriter {
    fn drop(&mut self) {
        // Close the unfinished file before removing it.
        let unfinished = self.open.take().map(|open| open.claim);
        if let Some(claim) = &unfinished {
            claim.remove_unlisted();
        }
        for file in &self.complete {
            file.claim.remove_unlisted();
        }
    }
}

impl UnfinishedFile {
    fn create(dir: &Arc<HistoryDir>, first: &Record) -> Result<Self> {
        let (claim, file) = dir.create()?;
        let header = file_header::encode(MAGIC, dir.format.get());
        file.write_at(0, &header).map_err(io_context("write", &claim.path))?;
        let salt = claim.id.wrapping_add(first.digest());
        let entry = HistoryFileEntry {
            id: claim.id,
            salt,
            end: Position::default(),
            record_bytes: 0,
            groups: Vec::new(),
        };
        Ok(Self { claim, file, entry, index: Vec::new(), offset: FILE_HEADER_BYTES })
    }
}
