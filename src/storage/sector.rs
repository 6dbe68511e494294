//! The 512-byte sector, which a disk writes completely or not at all.
//!
//! ```text
//!   0                                       496          504   508   512
//!   ├── 496 bytes of content, zero-padded ──┼ synced end ┼ tag ┼ crc ┤
//! ```
//!
//! The checksum covers the bytes before it in the same sector, so each sector can be checked on its
//! own. It also covers the id of the file and the offset of the sector. If a disk writes a sector
//! to the wrong place, the checksum is therefore wrong there. A file can be reused by a later
//! segment of the log, so the tag identifies the segment that the sector was written for. If a
//! sector is not valid, its status shows the cause:
//!
//! | status | cause | conclusion |
//! |---|---|---|
//! | zeroed, or stale (intact, with another tag) | the write never reached the disk | torn write |
//! | corrupt (wrong checksum) | the stored bytes have changed or belong elsewhere | corruption |
//!
//! A checksum per record could not distinguish a torn write from corruption. If recovery mistook
//! corruption for a torn write, it would drop acknowledged entries. If it mistook a torn write for
//! corruption, the log would not open after a power failure.
//!
//! The *synced end* is the offset up to which the file was durable when the sector was written. If
//! data before that offset is missing now, the disk has lost it, which is corruption and not a torn
//! write.
//!
//! Small batches rewrite the last sector again and again. If the disk loses that sector, it also
//! loses the synced end stored there. Each batch therefore ends with an extra, empty sector that
//! repeats the synced end.
//!
//! If a disk loses the whole end of the log without an error, no sector remains to prove the loss.
//! That looks like a torn write.

use crate::base::codec::checksum;

pub const SECTOR_BYTES: usize = 512;
/// The number of content bytes in a sector. A multiple of 8, so that records stay aligned.
pub const CONTENT_BYTES: usize = SECTOR_BYTES - FOOTER_BYTES;
const FOOTER_BYTES: usize = 16;

pub type Sector = [u8; SECTOR_BYTES];

/// Identifies the file and the log segment to which a sector belongs. Both ids are 0 for a
/// segment's header sector, and for files that are not log segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SectorOwner {
    /// Identifies the file. It does not change when the file is reused.
    pub file: u32,
    /// Identifies the segment.
    pub tag: u32,
}

impl SectorOwner {
    /// Computes the checksum of the sector at `offset`. `covered` is the whole sector except its
    /// checksum field.
    ///
    /// Each sector of a file has a different start value, so equal bytes at another offset have a
    /// different checksum.
    fn checksum(self, offset: u64, covered: &[u8]) -> u32 {
        let [a, b, c, d, ..] = (offset / SECTOR_BYTES as u64).to_le_bytes();
        checksum(self.file ^ u32::from_le_bytes([a, b, c, d]), covered)
    }
}

/// The status of a sector that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectorStatus {
    /// Intact, with the expected tag.
    Valid,
    /// Intact, but written for an earlier segment in the same file.
    Stale,
    /// All zeros: never written.
    Zeroed,
    /// The checksum is wrong: the bytes have changed, or were written for another place.
    Corrupt,
}

/// Encodes `content`, at most [`CONTENT_BYTES`] bytes, as the sector for the file offset `offset`.
pub fn encode(content: &[u8], synced_end: u64, owner: SectorOwner, offset: u64) -> Sector {
    let mut writer = SectorWriter { synced_end, ..SectorWriter::new(offset, owner, &[]) };
    assert!(content.len() <= CONTENT_BYTES, "the content fits into one sector");
    writer.put(content);
    let (_, bytes) = writer.finish();
    *bytes.first_chunk().expect("the writer pads a sector")
}

/// Returns the status of the sector at `offset`.
pub fn status(sector: &Sector, owner: SectorOwner, offset: u64) -> SectorStatus {
    let (covered, stored) = sector.split_at(SECTOR_BYTES - 4);
    if owner.checksum(offset, covered).to_le_bytes() != stored {
        let blank = sector.iter().all(|&byte| byte == 0);
        return if blank { SectorStatus::Zeroed } else { SectorStatus::Corrupt };
    }
    let has_tag = covered.ends_with(&owner.tag.to_le_bytes());
    if has_tag { SectorStatus::Valid } else { SectorStatus::Stale }
}

/// Returns the offset of the start of the sector that contains `offset`.
pub fn start_of(offset: u64) -> u64 {
    offset - offset % SECTOR_BYTES as u64
}

/// Returns the content of a sector.
pub fn content(sector: &Sector) -> &[u8] {
    &sector[..CONTENT_BYTES]
}

/// Returns the offset up to which the file was durable when this sector was written.
pub fn synced_end(sector: &Sector) -> u64 {
    u64::from_le_bytes(*sector[CONTENT_BYTES..].first_chunk().expect("a sector has a footer"))
}

/// A write buffer that splits a stream of bytes into sectors with footers.
///
/// It copies each byte once, and is reused for all batches.
///
/// ```text
///   base                                    position
///    ├─ sector ─┼─ sector ─┼─ partial sector ──┼──┼─ empty sector ─┤
/// ```
#[derive(Debug)]
pub struct SectorWriter {
    /// The file offset of the buffer, a multiple of the sector size.
    base: u64,
    owner: SectorOwner,
    /// Everything before this file offset is durable.
    synced_end: u64,
    /// Complete sectors with footers, then the content of the partial sector. That content is
    /// always shorter than [`CONTENT_BYTES`], because a full sector gets its footer at once.
    buf: Vec<u8>,
    /// The length of `buf` before `finish` padded it.
    unpadded_len: usize,
}

/// The largest buffer capacity that is kept after a batch.
const MAX_RETAINED_BYTES: usize = 4 << 20;

impl SectorWriter {
    /// Creates a writer that continues at `position`, up to which the file is durable.
    ///
    /// `partial` is the content between the start of the sector and `position`.
    pub fn new(position: u64, owner: SectorOwner, partial: &[u8]) -> Self {
        let base = start_of(position);
        let buf = partial.to_vec();
        Self { base, owner, synced_end: position, buf, unpadded_len: 0 }
    }

    /// Returns the file offset of the next byte.
    pub fn position(&self) -> u64 {
        self.base + self.buf.len() as u64
    }

    /// Returns the file offset up to which everything is durable.
    pub fn synced_end(&self) -> u64 {
        self.synced_end
    }

    /// Returns the content of the partial sector. Everything must be synced.
    pub fn partial(&self) -> &[u8] {
        &self.buf
    }

    pub fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let free_bytes = CONTENT_BYTES - self.buf.len() % SECTOR_BYTES;
            let (fitting, rest) = bytes.split_at(free_bytes.min(bytes.len()));
            self.buf.extend_from_slice(fitting);
            bytes = rest;
            if self.buf.len() % SECTOR_BYTES == CONTENT_BYTES {
                self.put_footer();
            }
        }
    }

    /// Pads the batch, appends an empty sector, and returns the file offset and the bytes to write.
    ///
    /// The caller must call `mark_synced` after these bytes are durable.
    pub fn finish(&mut self) -> (u64, &[u8]) {
        self.unpadded_len = self.buf.len();
        if !self.unpadded_len.is_multiple_of(SECTOR_BYTES) {
            self.pad_sector();
        }
        self.pad_sector();
        (self.base, &self.buf)
    }

    /// Marks the written bytes as durable, and drops the complete sectors from the buffer.
    ///
    /// The partial sector stays, because the next batch writes it again.
    pub fn mark_synced(&mut self) {
        self.synced_end = self.base + self.unpadded_len as u64;
        let complete_bytes = self.unpadded_len - self.unpadded_len % SECTOR_BYTES;
        self.buf.truncate(self.unpadded_len);
        self.buf.drain(..complete_bytes);
        self.base += complete_bytes as u64;
        if self.buf.capacity() > MAX_RETAINED_BYTES {
            self.buf.shrink_to(MAX_RETAINED_BYTES);
        }
    }

    fn pad_sector(&mut self) {
        let used_bytes = self.buf.len() % SECTOR_BYTES;
        let full = self.buf.len() - used_bytes + CONTENT_BYTES;
        self.buf.resize(full, 0);
        self.put_footer();
    }

    fn put_footer(&mut self) {
        let start = self.buf.len() - CONTENT_BYTES;
        assert!(start.is_multiple_of(SECTOR_BYTES), "a footer ends its sector");
        self.buf.extend_from_slice(&self.synced_end.to_le_bytes());
        self.buf.extend_from_slice(&self.owner.tag.to_le_bytes());
        let offset = self.base + start as u64;
        let crc = self.owner.checksum(offset, &self.buf[start..]);
        self.buf.extend_from_slice(&crc.to_le_bytes());
    }
}

#[cfg(test)]
mod tests;
