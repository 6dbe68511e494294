//! Checks history files in one sequential pass, without an index of their records.

use std::path::Path;

use bytes::Bytes;

use super::super::stopped::CorruptionSink;
use super::super::{corrupt_error, file_header, io_context};
use super::file::span_len;
use super::format::{
    FILE_HEADER_BYTES, GroupSpan, HistoryFileEntry, MAGIC, block_length, frame_items, intact_frame,
};
use super::{HistoryStore, list};
use crate::base::codec::ByteReader;
use crate::base::entry::Section;
use crate::base::ids::Revision;
use crate::base::vec_map::VecMap;
use crate::error::Result;
use crate::mvcc::{Record, RecordPages};

/// The history files that the snapshots list, by id. A file cannot be checked without its entry,
/// because only the snapshot stores the file's checksum salt and group sizes.
#[derive(Default)]
pub(in crate::storage) struct ListedFiles(VecMap<u64, HistoryFileEntry>);

impl ListedFiles {
    /// Adds the history files that a snapshot lists in its first `sections`.
    pub(in crate::storage) fn add(
        &mut self,
        sections: &mut dyn Iterator<Item = Result<Section>>,
    ) -> Result<()> {
        self.0.extend(list::read_entries(sections)?.into_iter().map(|entry| (entry.id, entry)));
        Ok(())
    }

    pub(in crate::storage) fn contains(&self, id: u64) -> bool {
        self.0.contains_key(&id)
    }

    /// Checks every byte of the listed files, reading one group of blocks at a time.
    pub(in crate::storage) fn verify(
        &self,
        history: &HistoryStore,
        sink: &mut CorruptionSink<'_>,
    ) -> Result<()> {
        let mut buffer = Vec::new();
        for entry in self.0.values() {
            let checked = verify_file(history, entry, &mut buffer, sink);
            if let Err(error) = checked {
                sink.report(&history.dir.path(entry.id), error)?;
            }
        }
        Ok(())
    }
}

fn verify_file(
    history: &HistoryStore,
    entry: &HistoryFileEntry,
    buffer: &mut Vec<u8>,
    sink: &mut CorruptionSink<'_>,
) -> Result<()> {
    let claim = history.dir.claim(entry.id);
    let file = claim.open()?;
    let path = &*claim.path;
    let size = file.size().map_err(io_context("measure", path))?;
    // Report an unknown format as corruption too. The header has no checksum, so an unknown format
    // cannot be told apart from a corrupt header.
    let header = claim.read(&*file, &(0..FILE_HEADER_BYTES));
    let header = header
        .and_then(|bytes| file_header::check(&mut ByteReader::new(bytes.into()), MAGIC, path));
    if header.is_err() {
        sink.report(path, corrupt_error(path, 0, "changed header"))?;
    }

    let mut end = FILE_HEADER_BYTES;
    for span in entry.spans() {
        end = span.stubs.end;
        // This check also keeps a forged snapshot from causing a huge allocation.
        if end > size {
            return Err(corrupt_error(path, size, "truncated file"));
        }
        buffer.resize(span_len(&(span.blocks.start..end)), 0);
        if sink.read(&*file, path, span.blocks.start, buffer)?.is_some() {
            verify_group(path, entry.salt, &span, buffer, sink)?;
        }
    }
    if end < size { Err(corrupt_error(path, end, "data after the last group")) } else { Ok(()) }
}

fn verify_group(
    path: &Path,
    salt: u64,
    span: &GroupSpan,
    group: &[u8],
    sink: &mut CorruptionSink<'_>,
) -> Result<()> {
    let (blocks, rest) = group.split_at(span_len(&span.blocks));
    let (padding, stubs) = rest.split_at(span_len(&(span.blocks.end..span.stubs.start)));
    let frame =
        intact_frame(stubs, salt, span.stubs.start).filter(|frame| frame.len() == stubs.len());
    let mut items = frame_items(frame.unwrap_or_default()).peekable();
    let mut at = 0;
    while at < blocks.len() {
        let offset = span.blocks.start + at as u64;
        let block = intact_frame(&blocks[at..], salt, offset);
        let listed_len = items.next().and_then(block_length).map(|len| len as usize);
        let block_stubs = std::iter::from_fn(|| items.next_if(|item| block_length(item).is_none()));
        let (cause, keys) = match block {
            Some(block) => {
                // The block is intact, so skip its stubs.
                block_stubs.for_each(drop);
                let lost = frame_items(block).filter(|item| Record::is_encoded_stub(item));
                ("the member that sent this block had lost a value", keys_of(lost))
            }
            None => ("checksum mismatch in a block", keys_of(block_stubs)),
        };
        if block.is_none() || !keys.is_empty() {
            sink.report_keys(path, corrupt_error(path, offset, cause), keys)?;
        }
        // Find the next block from this block's length, or else from the length listed in the
        // stubs. Stop if both are corrupt.
        let Some(len) = block.map(<[u8]>::len).or(listed_len) else { break };
        at = at.saturating_add(len);
    }

    if let Some(at) = padding.iter().position(|byte| *byte != 0) {
        sink.report(path, corrupt_error(path, span.blocks.end + at as u64, "changed padding"))?;
    }
    if frame.is_none() {
        sink.report(path, corrupt_error(path, span.stubs.start, "checksum mismatch in the stubs"))?;
    }
    Ok(())
}

fn keys_of<'a>(items: impl Iterator<Item = &'a [u8]>) -> Vec<(Bytes, Revision)> {
    let mut pages = RecordPages::default();
    let records = items.filter_map(|item| Record::from_stored(&mut pages, item).ok());
    records.map(|record| (Bytes::copy_from_slice(record.key()), record.main())).collect()
}
