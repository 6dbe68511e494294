//! Finds the intact records after a segment's last corrupt sector, so that they can be salvaged.
//!
//! A sector does not say where its records begin, so the search tries each possible offset. Each
//! record's checksum continues from the previous record's checksum, so a wrong offset fails at the
//! second record. However, a stored value can contain bytes that look like a chain of records. A
//! chain is therefore accepted only if it includes the first record of the last batch. The sectors
//! store that record's offset, and its checksum depends on the segment's seed.

use std::ops::Range;
use std::path::Path;

use bytes::{Bytes, BytesMut};

use super::super::io_context;
use super::super::sector::{self, CONTENT_BYTES, SECTOR_BYTES, Sector, SectorStatus};
use super::super::stopped::is_corruption;
use super::record::{self, ALIGN_BYTES, WalRecord};
use super::segment::{self, RECORDS_OFFSET, SegmentHeader};
use crate::base::entry::LogPosition;
use crate::base::vfs::{OpenMode, Vfs, VfsFile};
use crate::error::Result;

/// The number of bytes per read. It is small, because all sectors of a failed read count as lost.
const WINDOW_BYTES: usize = 4096;

/// The start of a corrupt segment's tail, which is the part where the records are intact again.
#[derive(Clone, Copy, Debug)]
pub(in crate::storage) struct IntactTail {
    /// The log position of the entry or log start record that precedes the tail.
    pub(super) floor: LogPosition,
    /// The checksum of the record that precedes the tail.
    pub(super) chain: u32,
    /// The number of content bytes in the segment before the tail.
    pub(super) content_position: u64,
}

/// Returns the intact tail of a corrupt segment. Returns `None` if no synced sector is corrupt, or
/// if no entry follows the corruption.
///
/// The search holds the sectors after the corruption in memory.
pub(in crate::storage) fn find_intact_tail(
    vfs: &dyn Vfs,
    dir: &Path,
    sequence: u64,
) -> Result<Option<IntactTail>> {
    let path = dir.join(segment::file_name(sequence));
    let found =
        vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path)).and_then(|file| {
            let header = SegmentHeader::read(&*file, &path)?;
            search_segment(&*file, &path, &header)
        });
    found.or_else(|error| if is_corruption(&error) { Ok(None) } else { Err(error) })
}

fn search_segment(
    file: &dyn VfsFile,
    path: &Path,
    header: &SegmentHeader,
) -> Result<Option<IntactTail>> {
    let mut synced_end = RECORDS_OFFSET;
    visit_sectors(file, path, header, |_, sector| {
        synced_end = synced_end.max(sector.map_or(0, sector::synced_end));
    })?;

    // Collect the content that follows the last corrupt sector. An invalid sector counts as corrupt
    // only if it lies before `synced_end`; a later one just marks the end of the records. `start`
    // stays 0 if there is no corruption.
    let mut content = BytesMut::new();
    let mut start = 0;
    let mut has_ended = false;
    visit_sectors(file, path, header, |offset, sector| match sector {
        Some(sector) if !has_ended => content.extend_from_slice(sector::content(sector)),
        None if offset < sector::start_of(synced_end) => {
            content.clear();
            start = content_position(offset + SECTOR_BYTES as u64);
        }
        _ => has_ended = true,
    })?;
    let synced = content_position(synced_end);
    Ok(if start > 0 { search_content(&content.freeze(), start, synced) } else { None })
}

/// Calls `visit` for each sector in the segment's record area, with the sector's offset and bytes.
/// The bytes are `None` if the sector is invalid.
fn visit_sectors(
    file: &dyn VfsFile,
    path: &Path,
    header: &SegmentHeader,
    mut visit: impl FnMut(u64, Option<&Sector>),
) -> Result<()> {
    let size = file.size().map_err(io_context("measure", path))?;
    for start in (RECORDS_OFFSET..size).step_by(WINDOW_BYTES) {
        let mut window = [0; WINDOW_BYTES];
        match file.read_at(start, &mut window).map_err(io_context("read", path)) {
            Err(error) if !is_corruption(&error) => return Err(error),
            _ => {}
        }
        for (sector, offset) in window.as_chunks().0.iter().zip((start..).step_by(SECTOR_BYTES)) {
            let status = sector::status(sector, header.sector_owner(), offset);
            visit(offset, (status == SectorStatus::Valid).then_some(sector));
        }
    }
    Ok(())
}

/// Searches `content` for a chain of records. One record of the chain must begin at `synced`.
///
/// `content` begins at content position `start` of the segment. The returned tail begins after the
/// chain's first entry or log start record.
fn search_content(content: &Bytes, start: u64, synced: u64) -> Option<IntactTail> {
    let mut candidate = 0;
    while candidate < content.len() {
        let mut next = candidate + ALIGN_BYTES;
        let mut tail = None;
        let mut is_genuine = false;
        for (span, record, chain) in records_after(content, candidate) {
            is_genuine |= start + span.start as u64 == synced;
            let content_position = start + span.end as u64;
            let after =
                position(&record).map(|floor| IntactTail { floor, chain, content_position });
            next = span.end;
            tail = tail.or(after);
        }
        if is_genuine {
            return tail;
        }
        candidate = next;
    }
    None
}

/// Returns the chain of records after the record at `first`, each with its span and its checksum.
fn records_after(
    content: &Bytes,
    first: usize,
) -> impl Iterator<Item = (Range<usize>, WalRecord, u32)> {
    let mut previous =
        record::peek(&content[first..]).map(|(length, chain)| (first + length, chain));
    std::iter::from_fn(move || {
        let (start, chain) = previous?;
        let span = start..start + record::peek(&content[start..])?.0;
        let (record, chain) = record::decode(content.slice(span.clone()), chain).ok()??;
        previous = Some((span.end, chain));
        Some((span, record, chain))
    })
}

/// Returns the log position of an entry or a log start.
fn position(record: &WalRecord) -> Option<LogPosition> {
    match record {
        WalRecord::Entry(entry) => Some(entry.position()),
        WalRecord::LogStart(start) => Some(start.metadata.position()),
        WalRecord::HardState(_) | WalRecord::Seal => None,
    }
}

/// Converts an offset in the file to the number of content bytes before it.
fn content_position(offset: u64) -> u64 {
    let offset = offset - RECORDS_OFFSET;
    let sector = SECTOR_BYTES as u64;
    offset / sector * CONTENT_BYTES as u64 + offset % sector
}

#[cfg(test)]
mod tests {
    use super::super::super::sector::{SectorOwner, SectorWriter};
    use super::*;
    use crate::base::entry::{Entry, EntryKind};
    use crate::base::ids::{Index, Term};

    /// Returns a chain of entries from `first` on, and the position of each of them.
    fn chain(seed: u32, first: u64, values: &[&[u8]]) -> (Bytes, Vec<u64>) {
        let mut out = SectorWriter::new(RECORDS_OFFSET, SectorOwner::default(), &[]);
        let mut chain = seed;
        let mut positions = Vec::new();
        for (value, index) in values.iter().zip(first..) {
            positions.push(content_position(out.position()));
            let entry = Entry {
                index: Index::new(index),
                term: Term::new(1),
                kind: EntryKind::Normal,
                data: value.to_vec().into(),
            };
            chain = record::put_entry(&mut out, chain, &entry);
        }
        let sectors = out.finish().1.as_chunks().0.iter();
        (sectors.flat_map(sector::content).copied().collect(), positions)
    }

    #[test]
    fn records_in_a_value_are_never_the_tail() {
        // The header of a record has 28 bytes, so four more align the false records.
        let forged = [&[0; 4][..], &chain(1, 100, &[b"a", b"b", b"c"]).0].concat();
        let (content, positions) = chain(2, 1, &[&forged[..]; 5]);
        let floors = positions.iter().map(|corrupt| {
            let start = corrupt + ALIGN_BYTES as u64;
            let rest = content.slice(usize::try_from(start).unwrap()..);
            search_content(&rest, start, positions[4]).map(|tail| tail.floor.index.get())
        });
        assert_eq!(floors.collect::<Vec<_>>(), [Some(3), Some(4), Some(5), None, None]);
    }
}
