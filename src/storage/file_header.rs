//! The magic and the format, with which every file of a member begins.

use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use super::sector::{self, SECTOR_BYTES, SectorOwner, SectorStatus};
use super::{corrupt_error, io_context};
use crate::base::codec::ByteReader;
use crate::base::format::Format;
use crate::base::vfs::VfsFile;
use crate::error::Result;

pub(super) type Magic = [u8; 8];

/// The format in which a member writes new files: the format of its newest snapshot.
///
/// Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct DirFormat(Arc<Mutex<Format>>);

impl DirFormat {
    pub fn get(&self) -> Format {
        *self.0.lock()
    }

    /// Sets the format of a new member.
    pub fn reset(&self, format: Format) {
        *self.0.lock() = format;
    }

    /// Raises the format to `format`. A newer current format is kept.
    pub fn raise(&self, format: Format) {
        let mut current = self.0.lock();
        *current = format.max(*current);
    }
}

/// Returns the first bytes of a file header: the magic and the format. The caller appends the rest
/// of the header.
pub(super) fn encode(magic: Magic, format: Format) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_slice(&magic);
    out.put_u32_le(format.get().into());
    out
}

/// Checks the magic, and returns the format. The caller must have verified the checksum.
pub(super) fn check(reader: &mut ByteReader, magic: Magic, path: &Path) -> Result<Format> {
    let malformed = |error| corrupt_error(path, 0, error);
    if reader.take(magic.len(), "magic").map_err(malformed)? != magic.as_slice() {
        return Err(corrupt_error(path, 0, "the file has another type"));
    }
    Format::readable(reader.u32("format").map_err(malformed)?, path.display())
}

/// Checks the first sector of a file. Returns the file's format, and a reader for the content that
/// follows the format.
pub(super) fn read(file: &dyn VfsFile, path: &Path, magic: Magic) -> Result<(Format, ByteReader)> {
    let mut first = [0; SECTOR_BYTES];
    let read = file.read_at(0, &mut first).map_err(io_context("read", path))?;
    if read < SECTOR_BYTES {
        return Err(corrupt_error(path, read as u64, "truncated file"));
    }
    if sector::status(&first, SectorOwner::default(), 0) != SectorStatus::Valid {
        return Err(corrupt_error(path, 0, "checksum mismatch in the header"));
    }
    let mut reader = ByteReader::new(Bytes::copy_from_slice(sector::content(&first)));
    Ok((check(&mut reader, magic, path)?, reader))
}
