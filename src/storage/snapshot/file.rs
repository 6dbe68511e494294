//! The snapshot file: its format, a writer, and a reader that checks everything.
//!
//! ```text
//!   prologue  magic 8 │ format 4 │ header length 4 │ header crc 4 │ prologue crc 4
//!   header    cluster 8 │ metadata (index, term, configuration) │ revision 8 │ compacted 8
//!   section   kind 1 │ zeros 3 │ length 4 │ crc 4 │ bytes …          any number of times
//!   trailer   255 │ zeros 3 │ 16 │ crc 4 │ sections 8 │ hash 8
//! ```
//!
//! The crc of a section covers its kind, length and bytes. It continues from the crc of the
//! previous section, or from that of the header for the first section. A lost, repeated or swapped
//! section is therefore detected. The hash is the 64-bit XXH3 of everything before the trailer.

use std::hash::Hasher;
use std::path::{Path, PathBuf};

use bytes::{BufMut, Bytes, BytesMut};
use twox_hash::XxHash3_64;

use super::super::file_header::{self, Magic};
use super::super::{corrupt_error, io_context};
use crate::base::codec::{
    ByteReader, Encode, FixedWidthWriter, Malformed, checksum, decode_all, impl_encode, put_len,
};
use crate::base::entry::{Section, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{ClusterId, Revision};
use crate::base::vfs::VfsFile;
use crate::error::{Error, Result};

const MAGIC: Magic = *b"QUORSNP\n";
const PROLOGUE_BYTES: usize = 24;
const SECTION_HEADER_BYTES: usize = 12;
const TRAILER_BODY_BYTES: usize = 16;
const TRAILER_BYTES: usize = SECTION_HEADER_BYTES + TRAILER_BODY_BYTES;
const KIND_TRAILER: u8 = 255;
/// The number of bytes that the writer writes between two syncs of the snapshot file. Regular syncs
/// limit the unsynced data, which can delay a sync of the log on the same disk.
const SYNC_BYTES: u64 = 2 << 20;

/// The approximate number of bytes per read and write.
const BUFFER_BYTES: usize = 256 << 10;
/// The maximum length of a section and of the header. This limit bounds what a reader allocates.
pub const MAX_SECTION_BYTES: usize = 64 << 20;

/// The header of a snapshot: the cluster and the position that the state belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    pub format: Format,
    pub cluster: ClusterId,
    pub metadata: SnapshotMetadata,
    pub revision: Revision,
    /// The compacted revision, or 0 if there is none. A store can also be compacted at 0, so a
    /// reader takes the value from the state, and only compares it with this one.
    pub compacted: Revision,
}

// The format is in the prologue.
impl_encode!(struct SnapshotHeader { cluster, metadata, revision, compacted; skip format });

/// The size and the hash of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDigest {
    pub file_bytes: u64,
    pub hash: u64,
}

/// Writes a snapshot into an empty file and syncs it. Memory use does not depend on the size.
pub(super) fn write(
    file: &dyn VfsFile,
    path: &Path,
    header: &SnapshotHeader,
    sections: impl Iterator<Item = Result<Section>>,
) -> Result<SnapshotDigest> {
    let mut written = 0_u64;
    let mut synced = 0_u64;
    let digest = encode(header, sections, |bytes| {
        file.write_at(written, bytes).map_err(io_context("write", path))?;
        written += bytes.len() as u64;
        if written - synced >= SYNC_BYTES {
            file.sync().map_err(io_context("sync", path))?;
            synced = written;
        }
        Ok(())
    })?;
    file.sync().map_err(io_context("sync", path))?;
    Ok(digest)
}

/// Passes the bytes of a snapshot file to `sink`, in order, in parts of a limited size.
pub fn encode(
    header: &SnapshotHeader,
    sections: impl Iterator<Item = Result<Section>>,
    sink: impl FnMut(&[u8]) -> Result<()>,
) -> Result<SnapshotDigest> {
    let mut out =
        SnapshotWriter { sink, buf: BytesMut::new(), written: 0, hash: XxHash3_64::new() };
    let mut crc = put_header(&mut out.buf, header);
    let mut count: u64 = 0;
    for section in sections {
        let section = section?;
        if section.bytes.len() > MAX_SECTION_BYTES || section.kind == KIND_TRAILER {
            let text = format!("section of kind {}: {} bytes", section.kind, section.bytes.len());
            return Err(Error::invalid(format!("invalid {text} (limit {MAX_SECTION_BYTES})")));
        }
        crc = put_section(&mut out.buf, crc, section.kind, &section.bytes);
        count += 1;
        if out.buf.len() >= BUFFER_BYTES {
            out.flush()?;
        }
    }
    out.flush()?;

    let hash = out.hash.finish();
    let mut body = BytesMut::new();
    body.put_u64_le(count);
    body.put_u64_le(hash);
    put_section(&mut out.buf, crc, KIND_TRAILER, &body);
    out.flush()?;
    Ok(SnapshotDigest { file_bytes: out.written, hash })
}

struct SnapshotWriter<S> {
    sink: S,
    buf: BytesMut,
    written: u64,
    hash: XxHash3_64,
}

impl<S: FnMut(&[u8]) -> Result<()>> SnapshotWriter<S> {
    fn flush(&mut self) -> Result<()> {
        self.hash.write(&self.buf);
        (self.sink)(&self.buf)?;
        self.written += self.buf.len() as u64;
        self.buf.clear();
        Ok(())
    }
}

/// Writes the prologue and the header. Returns the crc that the first section continues from.
fn put_header(out: &mut BytesMut, header: &SnapshotHeader) -> u32 {
    let mut body = BytesMut::new();
    header.encode_to(&mut FixedWidthWriter(&mut body));
    let crc = checksum(0, &body);
    let mut prologue = file_header::encode(MAGIC, header.format);
    put_len(&mut prologue, body.len());
    prologue.put_u32_le(crc);
    out.put_slice(&prologue);
    out.put_u32_le(checksum(0, &prologue));
    out.put_slice(&body);
    crc
}

fn put_section(out: &mut BytesMut, crc: u32, kind: u8, bytes: &[u8]) -> u32 {
    let length = u32::try_from(bytes.len()).expect("a section has at most MAX_SECTION_BYTES");
    let [a, b, c, d] = length.to_le_bytes();
    let header = [kind, 0, 0, 0, a, b, c, d];
    let crc = checksum(checksum(crc, &header), bytes);
    out.put_slice(&header);
    out.put_u32_le(crc);
    out.put_slice(bytes);
    crc
}

/// An iterator over the sections of a snapshot. It checks everything that it reads.
///
/// Each section is checked before it is returned. At the end, the iterator checks the number of
/// sections and the hash. It also checks that nothing follows the trailer.
pub struct SnapshotReader {
    file: Box<dyn VfsFile>,
    path: PathBuf,
    size: u64,
    /// The offset of the next read from the file.
    next: u64,
    /// Bytes that were read from the file but are not decoded yet. They end at the offset `next`.
    buf: BytesMut,
    crc: u32,
    count: u64,
    hash: XxHash3_64,
    /// The size and hash, after the trailer was read.
    digest: Option<SnapshotDigest>,
    /// Whether an error was returned. The iterator then ends.
    failed: bool,
    /// The number of sections with a wrong checksum. Only `find_corruption` continues reading after
    /// such a section.
    corrupt_sections: u64,
}

/// Returns whether a file is not a snapshot at all, judging by its first bytes `start`.
///
/// If the magic consists of zeros or has only a few wrong bytes, the file counts as a corrupt
/// snapshot instead.
pub fn is_other_kind(start: &[u8]) -> bool {
    let differing = start.iter().zip(MAGIC).filter(|(found, magic)| *found != magic).count();
    differing > MAGIC.len().min(start.len()) / 2 && start.iter().any(|byte| *byte != 0)
}

/// Opens a snapshot and reads its header.
pub(super) fn open(
    file: Box<dyn VfsFile>,
    path: &Path,
) -> Result<(SnapshotHeader, SnapshotReader)> {
    let size = file.size().map_err(io_context("measure", path))?;
    let mut sections = SnapshotReader {
        file,
        path: path.to_path_buf(),
        size,
        next: 0,
        buf: BytesMut::new(),
        crc: 0,
        count: 0,
        hash: XxHash3_64::new(),
        digest: None,
        failed: false,
        corrupt_sections: 0,
    };

    let prologue = sections.read(PROLOGUE_BYTES)?;
    let (covered, stored) = prologue.split_at(PROLOGUE_BYTES - 4);
    if stored != checksum(0, covered).to_le_bytes() {
        return Err(corrupt_error(path, 0, "checksum mismatch in the header"));
    }
    let mut reader = ByteReader::new(prologue.clone());
    let format = file_header::check(&mut reader, MAGIC, path)?;
    let length = reader.u32("header length").map_err(|error| corrupt_error(path, 0, error))?;
    let length = length as usize;
    if length > MAX_SECTION_BYTES {
        return Err(corrupt_error(path, 0, format!("the header has {length} bytes")));
    }

    let body = sections.read(length)?;
    sections.crc = checksum(0, &body);
    if reader.u32("header checksum") != Ok(sections.crc) {
        return Err(corrupt_error(path, PROLOGUE_BYTES as u64, "checksum mismatch in the header"));
    }
    sections.hash.write(&prologue);
    sections.hash.write(&body);
    let header = decode_all(ByteReader::fixed_width(body), "snapshot header")
        .map_err(|error| corrupt_error(path, PROLOGUE_BYTES as u64, error))?;
    Ok((SnapshotHeader { format, ..header }, sections))
}

/// Returns the kind and length of a section.
fn decode_section_header(header: [u8; SECTION_HEADER_BYTES]) -> Result<(u8, usize), Malformed> {
    let [kind, zeros @ .., a, b, c, d, _, _, _, _] = header;
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    if zeros != [0; 3] || length > MAX_SECTION_BYTES {
        return Err(Malformed { what: "section length" });
    }
    Ok((kind, length))
}

impl SnapshotReader {
    /// Checks all remaining sections, and returns the size and hash of the file.
    pub fn verify(mut self) -> Result<SnapshotDigest> {
        for section in self.by_ref() {
            section?;
        }
        self.digest.ok_or_else(|| corrupt_error(&self.path, self.next, "the trailer is missing"))
    }

    /// Checks all remaining sections, and reports the first error of each corrupt place.
    ///
    /// The check continues after a wrong checksum, unless the next section cannot be found.
    pub fn find_corruption(mut self, report: &mut dyn FnMut(Error) -> Result<()>) -> Result<()> {
        let mut follows_corruption = false;
        loop {
            let corrupt_sections = self.corrupt_sections;
            match self.read_section() {
                Ok(None) => return Ok(()),
                Ok(Some(_)) => follows_corruption = false,
                Err(error) => {
                    if !follows_corruption {
                        report(error)?;
                    }
                    follows_corruption = true;
                    // Stop unless the error was a wrong checksum. After any other error, the start
                    // of the next section is unknown.
                    if self.corrupt_sections == corrupt_sections {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn read_section(&mut self) -> Result<Option<Section>> {
        let offset = self.offset();
        // Copy the header: the read buffer can be reused only if no slice of it is still alive.
        let mut header = [0; SECTION_HEADER_BYTES];
        header.copy_from_slice(&self.read(SECTION_HEADER_BYTES)?);
        let (covered, stored) = header.split_at(SECTION_HEADER_BYTES - 4);
        let (kind, length) = decode_section_header(header)
            .map_err(|error| corrupt_error(&self.path, offset, error))?;
        let bytes = self.read(length)?;
        let crc = checksum(checksum(self.crc, covered), &bytes);
        if stored != crc.to_le_bytes() {
            // Continue from the stored checksum, so that `find_corruption` can check the next
            // section.
            self.crc = u32::from_le_bytes(*header.last_chunk().expect("a header has a checksum"));
            self.corrupt_sections += 1;
            return Err(corrupt_error(&self.path, offset, "checksum mismatch in a section"));
        }
        self.crc = crc;
        if kind == KIND_TRAILER {
            self.read_trailer(offset, bytes)?;
            return Ok(None);
        }
        self.count += 1;
        self.hash.write(&header);
        self.hash.write(&bytes);
        Ok(Some(Section { kind, bytes }))
    }

    fn read_trailer(&mut self, offset: u64, body: Bytes) -> Result<()> {
        let mut reader = ByteReader::new(body);
        let malformed = |error: Malformed| corrupt_error(&self.path, offset, error);
        let count = reader.u64("section count").map_err(malformed)?;
        let hash = reader.u64("hash").map_err(malformed)?;
        reader.expect_end("trailer").map_err(malformed)?;
        if self.corrupt_sections == 0 && (count != self.count || hash != self.hash.finish()) {
            return Err(corrupt_error(&self.path, offset, "hash or section count mismatch"));
        }
        if self.offset() != self.size {
            return Err(corrupt_error(
                &self.path,
                self.offset(),
                "unexpected data after the trailer",
            ));
        }
        self.digest = Some(SnapshotDigest { file_bytes: self.size, hash });
        Ok(())
    }

    /// Returns the file offset of the next byte to decode.
    fn offset(&self) -> u64 {
        self.next - self.buf.len() as u64
    }

    fn read(&mut self, len: usize) -> Result<Bytes> {
        let left = self.size - self.offset();
        if len as u64 > left {
            return Err(corrupt_error(&self.path, self.size, "truncated file"));
        }
        if self.buf.len() < len {
            let buffered = self.buf.len();
            let unread = usize::try_from(self.size - self.next).unwrap_or(usize::MAX);
            self.buf.resize(buffered + (len - buffered).max(BUFFER_BYTES).min(unread), 0);
            let space = &mut self.buf[buffered..];
            let read =
                self.file.read_at(self.next, space).map_err(io_context("read", &self.path))?;
            self.next += read as u64;
            self.buf.truncate(buffered + read);
            if self.buf.len() < len {
                return Err(corrupt_error(&self.path, self.next, "truncated file"));
            }
        }
        Ok(self.buf.split_to(len).freeze())
    }
}

impl Iterator for SnapshotReader {
    type Item = Result<Section>;

    fn next(&mut self) -> Option<Result<Section>> {
        if self.failed || self.digest.is_some() {
            return None;
        }
        let section = self.read_section();
        self.failed = section.is_err();
        section.transpose()
    }
}

/// Returns the size and the hash in the trailer, without checking the content.
///
/// This is enough to list a snapshot. The content is checked when the snapshot is read.
pub(super) fn read_trailer(file: &dyn VfsFile, path: &Path) -> Result<SnapshotDigest> {
    let size = file.size().map_err(io_context("measure", path))?;
    let offset = size.saturating_sub(TRAILER_BYTES as u64);
    let mut bytes = [0; TRAILER_BYTES];
    let read = file.read_at(offset, &mut bytes).map_err(io_context("read", path))?;
    match bytes.last_chunk() {
        Some(hash) if read == bytes.len() => {
            Ok(SnapshotDigest { file_bytes: size, hash: u64::from_le_bytes(*hash) })
        }
        _ => Err(corrupt_error(path, offset, "truncated file")),
    }
}
