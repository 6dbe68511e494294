//! Checks all sectors of a log, including sectors that recovery never reads.

use std::path::Path;

use super::super::sector::{self, SECTOR_BYTES, SectorStatus};
use super::super::stopped::CorruptionSink;
use super::super::{Identity, corrupt_error, io_context};
use super::segment::{self, SegmentHeader};
use crate::base::vfs::{OpenMode, Vfs};
use crate::error::Result;

/// The number of bytes per read.
const WINDOW_BYTES: usize = 1 << 20;

/// Returns the owner in the header of a segment, if the header is intact.
pub(in crate::storage) fn find_owner(vfs: &dyn Vfs, dir: &Path, sequence: u64) -> Option<Identity> {
    let path = dir.join(segment::file_name(sequence));
    let file = vfs.open(&path, OpenMode::Read).ok()?;
    SegmentHeader::read(&*file, &path).ok().map(|header| header.owner)
}

/// Reports corrupt sectors in a segment. Of consecutive corrupt sectors, it reports only the first.
///
/// A torn write is not reported, because it leaves no corrupt sector.
pub(in crate::storage) fn verify_sectors(
    vfs: &dyn Vfs,
    dir: &Path,
    sequence: u64,
    sink: &mut CorruptionSink<'_>,
) -> Result<()> {
    let path = dir.join(segment::file_name(sequence));
    let opened =
        vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path)).and_then(|file| {
            let owner = SegmentHeader::read(&*file, &path)?.sector_owner();
            Ok((owner, file.size().map_err(io_context("measure", &path))?, file))
        });
    let (owner, size, file) = match opened {
        Ok(opened) => opened,
        Err(error) => return sink.report(&path, error),
    };
    let mut window = vec![0; WINDOW_BYTES];
    let mut follows_corruption = false;
    for start in (SECTOR_BYTES as u64..size).step_by(WINDOW_BYTES) {
        let read = sink.read(&*file, &path, start, &mut window)?.unwrap_or(0);
        let sectors = window[..read].as_chunks::<SECTOR_BYTES>().0;
        for (sector, offset) in sectors.iter().zip((start..).step_by(SECTOR_BYTES)) {
            let is_corrupt = sector::status(sector, owner, offset) == SectorStatus::Corrupt;
            if is_corrupt && !follows_corruption {
                sink.report(&path, corrupt_error(&path, offset, "checksum mismatch in a sector"))?;
            }
            follows_corruption = is_corrupt;
        }
    }
    Ok(())
}
