//! Reads the records of one segment, and determines why they end.
//!
//! ```text
//!                      synced end: the highest that any sector of this segment contains
//!   ├ records … ────────────┼──────────────── … ┤
//!     must be intact          the last batch, acknowledged or not:
//!                             complete records are kept, the rest is truncated
//! ```
//!
//! At the first incomplete record, the sectors show the cause:
//!
//! - *Torn write*: the write did not reach the disk completely, so the batch was never
//!   acknowledged. A sector is zeroed, or *stale* (it has the content of an earlier segment), or
//!   valid sectors come from different writes. Recovery truncates the log there. If any later
//!   sector proves that this offset was durable, the log is corrupt instead.
//! - *Corruption*: a sector is corrupt, because written bytes have changed or were copied from
//!   another place. Recovery fails, and truncates nothing.

use std::path::Path;

use bytes::{Buf, BytesMut};

use super::super::sector::{self, CONTENT_BYTES, SECTOR_BYTES, SectorStatus};
use super::super::{TruncatedTail, corrupt_error, io_context};
use super::record::{self, RECORD_HEADER_BYTES, WalRecord};
use super::segment::{ClosedSegment, RECORDS_OFFSET, SegmentHeader, rewrite_last_sector};
use super::tail::IntactTail;
use crate::base::ids::Index;
use crate::base::vfs::{OpenMode, Vfs, VfsFile};
use crate::error::Result;

/// The number of bytes per read.
const WINDOW_BYTES: usize = 256 << 10;

/// The reason why no further complete record can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    /// A valid sector has zeros where the next record would begin. Either the log ends here, or a
    /// later write of that sector was lost.
    Zeros,
    /// A record's checksum is wrong although its sectors are valid. This means that the sectors
    /// come from different writes.
    BrokenChain,
    /// A sector is not valid.
    InvalidSector(SectorStatus),
    /// The file ends.
    EndOfFile,
}

impl StopReason {
    fn description(self) -> &'static str {
        match self {
            Self::Zeros => "the records end",
            Self::BrokenChain => "a record does not continue the previous one",
            Self::InvalidSector(SectorStatus::Corrupt) => "checksum mismatch in a sector",
            Self::InvalidSector(SectorStatus::Stale) => "a sector has old content",
            Self::InvalidSector(_) => "a sector was never written",
            Self::EndOfFile => "the file ends",
        }
    }
}

/// Why and where the records of a segment end.
#[derive(Clone, Copy)]
struct ScanStop {
    reason: StopReason,
    /// The offset of the sector at which reading stopped.
    sector: u64,
}

/// A segment that was read completely.
#[derive(Debug)]
pub(super) struct ScannedSegment {
    pub(super) segment: ClosedSegment,
    /// The number of records, including the seal.
    pub(super) records: u64,
    pub(super) is_sealed: bool,
    /// The checksum of the last record before the seal. The next segment's header repeats this
    /// checksum.
    pub(super) chain_before_seal: u32,
    /// Where the log was truncated, if the last batch was only partly written (torn).
    pub(super) truncated: Option<TruncatedTail>,
    /// The bytes of the final record sectors, which are not known to be durable because no later
    /// sector confirms them.
    ///
    /// These sectors contain at most one batch, and may be only in the page cache. In the last
    /// sector, zeros replace everything after the records. Otherwise, the beginning of a torn
    /// record could remain there, and a later write could make that record valid.
    unconfirmed: Vec<u8>,
}

impl ScannedSegment {
    /// Makes the recovered records durable by writing them again.
    ///
    /// After a failed sync, the operating system may still return the written data to readers,
    /// although it no longer tries to write that data to the disk. A new sync then succeeds without
    /// effect, and the next power failure loses the data. Only writing the data again helps. This
    /// method writes the last batch again, and the last sector of the file, so that its length is
    /// durable too. All other data was durable before the last batch was written.
    ///
    /// A crash during this call is harmless: each sector then contains either the recovered bytes
    /// or the bytes that were durable before the call. The next recovery handles this like any torn
    /// batch.
    pub(super) fn make_durable(&self, vfs: &dyn Vfs) -> Result<()> {
        let path = &self.segment.path;
        let file = vfs.open(path, OpenMode::Write).map_err(io_context("open", path))?;
        rewrite_last_sector(&*file, path)?;
        let upto = self.segment.end.next_multiple_of(SECTOR_BYTES as u64);
        let from =
            upto.checked_sub(self.unconfirmed.len() as u64).expect("these sectors are in the file");
        file.write_at(from, &self.unconfirmed).map_err(io_context("write", path))?;
        file.sync().map_err(io_context("sync", path))
    }
}

/// Reads the records of a segment in order.
pub(super) struct SegmentScanner<'a> {
    file: &'a dyn VfsFile,
    path: &'a Path,
    header: SegmentHeader,
    window: Vec<u8>,
    /// The file offset of the next sector to read.
    next_sector: u64,
    /// The sector content that has been read, but not yet returned as records. An entry's data is a
    /// slice of this buffer, not a copy.
    stream: BytesMut,
    /// The position of the next record, as the number of content bytes since the first record.
    content_position: u64,
    records: u64,
    chain: u32,
    /// The value of `chain` before the last record.
    previous_chain: u32,
    /// Why and where the records ended, or `None` while more may follow. Once this is set, the
    /// remaining sectors are read only to update `synced_end` and `last_valid_sector`.
    stop: Option<ScanStop>,
    highest: Index,
    is_sealed: bool,
    /// The offset up to which the segment is known to be durable. Each sector stores such an
    /// offset, and this is the highest among the valid sectors read so far.
    synced_end: u64,
    last_valid_sector: u64,
    /// The sectors from `unconfirmed_from` on. See [`ScannedSegment::unconfirmed`].
    unconfirmed: Vec<u8>,
    unconfirmed_from: u64,
}

impl<'a> SegmentScanner<'a> {
    pub(super) fn new(file: &'a dyn VfsFile, path: &'a Path, header: SegmentHeader) -> Self {
        Self {
            file,
            path,
            header,
            window: Vec::new(),
            next_sector: RECORDS_OFFSET,
            stream: BytesMut::new(),
            content_position: 0,
            records: 0,
            chain: header.seed,
            previous_chain: header.seed,
            stop: None,
            highest: Index::default(),
            is_sealed: false,
            synced_end: RECORDS_OFFSET,
            last_valid_sector: RECORDS_OFFSET,
            unconfirmed: Vec::new(),
            unconfirmed_from: RECORDS_OFFSET,
        }
    }

    /// Skips to `tail`, the intact end of a corrupt segment, and sets the record count to
    /// `records`.
    pub(super) fn skip_to(&mut self, tail: &IntactTail, records: u64) -> Result<()> {
        self.content_position = tail.content_position;
        self.chain = tail.chain;
        self.records = records;
        let sector = sector::start_of(self.offset());
        self.next_sector = sector;
        self.synced_end = sector;
        self.unconfirmed_from = sector;
        let skipped = usize::try_from(self.offset() - sector).expect("an offset within a sector");
        if self.fill(skipped)? {
            self.stream.advance(skipped);
        }
        Ok(())
    }

    /// Returns the next record and its offset, or `None` after the last complete record.
    pub(super) fn next(&mut self) -> Result<Option<(u64, WalRecord)>> {
        let offset = self.offset();
        if self.is_sealed || !self.fill(RECORD_HEADER_BYTES)? {
            return Ok(None);
        }
        let Some(length) = record::record_bytes(&self.stream) else {
            self.stop =
                Some(ScanStop { reason: StopReason::Zeros, sector: sector::start_of(offset) });
            return Ok(None);
        };
        if !self.fill(length)? {
            return Ok(None);
        }
        let decoded = record::decode(self.stream.split_to(length).freeze(), self.chain);
        let decoded = decoded.map_err(|error| corrupt_error(self.path, offset, error))?;
        let Some((record, chain)) = decoded else {
            self.stop = Some(ScanStop {
                reason: StopReason::BrokenChain,
                sector: sector::start_of(offset),
            });
            return Ok(None);
        };

        self.content_position += length as u64;
        self.previous_chain = std::mem::replace(&mut self.chain, chain);
        self.records += 1;
        match &record {
            WalRecord::Entry(entry) => self.highest = self.highest.max(entry.index),
            WalRecord::Seal => self.is_sealed = true,
            WalRecord::HardState(_) | WalRecord::LogStart(_) => {}
        }
        Ok(Some((offset, record)))
    }

    /// Returns whether the segment has a record with the checksum `chain`, and another after it.
    pub(super) fn continues_after(mut self, chain: u32) -> Result<bool> {
        while self.next()?.is_some() {
            if self.previous_chain == chain {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks the file length, and why the records ended. Call this after `next` returns `None`.
    pub(super) fn finish(mut self) -> Result<ScannedSegment> {
        self.header.check_length(self.file, self.path)?;
        let end = self.offset();
        let truncated = if self.is_sealed { None } else { self.find_truncation(end)? };
        let partial = self.truncate_unconfirmed(end);
        let segment = ClosedSegment {
            path: self.path.to_path_buf(),
            header: self.header,
            end,
            partial,
            chain: self.chain,
            highest: self.highest,
        };
        Ok(ScannedSegment {
            segment,
            records: self.records,
            is_sealed: self.is_sealed,
            chain_before_seal: if self.is_sealed { self.previous_chain } else { self.chain },
            truncated,
            unconfirmed: self.unconfirmed,
        })
    }

    /// Cuts `unconfirmed` at the file offset `end`: zeroes the rest of that sector, and drops all
    /// later sectors. Returns the last sector's content up to `end`.
    fn truncate_unconfirmed(&mut self, end: u64) -> Vec<u8> {
        let last = sector::start_of(end);
        // Saturate, because a forged sector can claim that more was synced than the records cover.
        // `unconfirmed_from` can then be greater than `last`.
        let complete_bytes = usize::try_from(last.saturating_sub(self.unconfirmed_from))
            .expect("these sectors are in memory");
        let used_bytes = usize::try_from(end - last).expect("an offset within a sector");
        let partial = self.unconfirmed.get(complete_bytes..).and_then(<[u8]>::first_chunk).copied();
        self.unconfirmed.truncate(complete_bytes);
        let Some(partial) = partial.filter(|_| used_bytes > 0) else { return Vec::new() };
        let content = &partial[..used_bytes];
        let synced_end = sector::synced_end(&partial);
        let owner = self.header.sector_owner();
        self.unconfirmed.extend(sector::encode(content, synced_end, owner, last));
        content.to_vec()
    }

    /// Decides why the records end at `end`, and fails if the cause is corruption.
    ///
    /// Returns the place of a torn batch, or `None` if the log simply ends there.
    fn find_truncation(&mut self, end: u64) -> Result<Option<TruncatedTail>> {
        let end_of_file = ScanStop { reason: StopReason::EndOfFile, sector: end };
        let ScanStop { reason: stop, sector } = self.stop.unwrap_or(end_of_file);
        // Read the rest of the file, because any later sector may prove that data after `end` was
        // durable.
        while self.read_window()? {}
        let synced_end = self.synced_end;
        if end < synced_end {
            let why = stop.description();
            let cause = format!("{why}, but everything before byte {synced_end} was synced");
            return Err(corrupt_error(self.path, sector.max(end), cause));
        }
        if stop == StopReason::InvalidSector(SectorStatus::Corrupt) {
            return Err(corrupt_error(self.path, sector, stop.description()));
        }

        let has_partial_record =
            stop == StopReason::BrokenChain || self.stream.iter().any(|&byte| byte != 0);
        // One empty sector after `end` does not indicate a torn batch, because every batch ends
        // with such a sector.
        if !has_partial_record
            && self.last_valid_sector <= end.next_multiple_of(SECTOR_BYTES as u64)
        {
            return Ok(None);
        }
        Ok(Some(TruncatedTail {
            path: self.path.to_path_buf(),
            offset: end,
            cause: stop.description(),
        }))
    }

    /// Returns the file offset of the next record.
    fn offset(&self) -> u64 {
        let content = CONTENT_BYTES as u64;
        let sectors = self.content_position / content * SECTOR_BYTES as u64;
        RECORDS_OFFSET + sectors + self.content_position % content
    }

    /// Reads until `want` bytes are available. Returns `false` if the file has fewer.
    fn fill(&mut self, want: usize) -> Result<bool> {
        while self.stream.len() < want {
            if self.stop.is_some() {
                return Ok(false);
            }
            if !self.read_window()? {
                self.stop =
                    Some(ScanStop { reason: StopReason::EndOfFile, sector: self.next_sector });
            }
        }
        Ok(true)
    }

    /// Reads the next part of the file. Returns `false` if no complete sector is left.
    fn read_window(&mut self) -> Result<bool> {
        self.window.resize(WINDOW_BYTES, 0);
        let read = self
            .file
            .read_at(self.next_sector, &mut self.window)
            .map_err(io_context("read", self.path))?;
        let (sectors, _) = self.window[..read].as_chunks::<SECTOR_BYTES>();
        let is_end = sectors.is_empty();
        if self.stop.is_none() {
            self.stream.reserve(read);
        }

        let mut valid_bytes = 0;
        for sector in sectors {
            let offset = self.next_sector;
            self.next_sector = offset + SECTOR_BYTES as u64;
            let status = sector::status(sector, self.header.sector_owner(), offset);
            if status == SectorStatus::Valid {
                self.synced_end = self.synced_end.max(sector::synced_end(sector));
                self.last_valid_sector = offset;
            }
            if self.stop.is_some() {
                continue;
            }
            if status == SectorStatus::Valid {
                valid_bytes += SECTOR_BYTES;
                self.stream.extend_from_slice(sector::content(sector));
            } else {
                self.stop =
                    Some(ScanStop { reason: StopReason::InvalidSector(status), sector: offset });
            }
        }
        self.add_unconfirmed(valid_bytes);
        Ok(!is_end)
    }

    /// Appends the first `len` bytes of `window` to `unconfirmed`, and drops the sectors that
    /// `synced_end` now proves durable.
    fn add_unconfirmed(&mut self, len: usize) {
        let durable = sector::start_of(self.synced_end) - self.unconfirmed_from;
        let durable = usize::try_from(durable).unwrap_or(usize::MAX);
        let durable_old = durable.min(self.unconfirmed.len());
        self.unconfirmed.drain(..durable_old);
        let durable_new = (durable - durable_old).min(len);
        self.unconfirmed.extend_from_slice(&self.window[durable_new..len]);
        self.unconfirmed_from += (durable_old + durable_new) as u64;
    }
}
