//! A segment file of the log: its header, its creation, and the records written to it.
//!
//! ```text
//!      0  header    magic, version, owner, sequence, last entry before, chain seed, length
//!    512  zeros
//!   4096  sectors with records: log start and hard state (repeated), then new records
//! ```
//!
//! A [`Segment`] is open for writing, and a [`ClosedSegment`] has no open file. Some operating
//! systems cannot rename an open file, so a segment is closed before its file gets another name.
//!
//! A sync is fastest if it overwrites existing blocks, because the file system then writes no
//! metadata. A segment therefore reuses a spare file, or writes zeros ahead of its records.
//! `fallocate` is no substitute, because the first write to a reserved block still changes
//! metadata: the test disk manages 4,200 syncs a second into reserved space, and 8,000 over written
//! blocks. Filling a whole new segment with zeros would delay every open.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{BufMut, BytesMut};

use super::super::file_header::{self, Magic};
use super::super::sector::{self, SECTOR_BYTES, Sector, SectorOwner, SectorWriter};
use super::super::{Identity, corrupt_error, io_context, io_error, parse_hex};
use super::{WalConfig, WalState, record};
use crate::base::codec::{ByteReader, Malformed, checksum};
use crate::base::entry::{Entry, LogPosition};
use crate::base::format::Format;
use crate::base::ids::{COUNTER_LIMIT, ClusterId, Incarnation, Index, NodeId, Term};
use crate::base::vfs::{OpenMode, Vfs, VfsFile};
use crate::error::{Error, ErrorKind, Result};

/// The offset of the first record. The header is in an earlier page, so syncs do not rewrite it.
pub(super) const RECORDS_OFFSET: u64 = 4096;
pub(in crate::storage) const MAGIC: Magic = *b"QUORWAL\n";

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    format: Format,
    /// The owner of the log, with the boot count at which the segment was created.
    pub(super) owner: Identity,
    /// The number of the segment. Consecutive segments have consecutive numbers.
    pub(super) sequence: u64,
    /// The index and term of the last log entry when the segment was created. The segment's first
    /// entry either follows that entry, or replaces an entry at the same or a lower index.
    pub(super) last_before: LogPosition,
    /// The checksum of the previous segment's last record, not counting its seal; 0 if there is no
    /// previous segment.
    pub(super) previous_chain: u32,
    /// The checksum of the fields above. It changes whenever the file is reused for a new segment.
    /// It serves as the start value of the records' checksum chain, and as the tag in each sector.
    pub(super) seed: u32,
    /// The id of the file, which survives reuse. It is the `seed` of the first segment that the
    /// file held.
    pub(super) file_id: u32,
    /// The minimum length of the file. If the file is shorter, it has lost durable data.
    pub(super) synced_length: u64,
}

impl SegmentHeader {
    /// Returns this header with `seed` and `file_id` filled in. If the segment reuses a file,
    /// `reused` is that file's id.
    fn with_seed(self, reused: Option<u32>) -> Self {
        let seed = checksum(0, &self.encode_identity());
        Self { seed, file_id: reused.unwrap_or(seed), ..self }
    }

    /// Encodes the fields that identify the segment.
    fn encode_identity(&self) -> BytesMut {
        let mut out = file_header::encode(MAGIC, self.format);
        out.put_u32_le(self.previous_chain);
        out.put_u64_le(self.owner.cluster.get());
        out.put_u64_le(self.owner.node.get());
        out.put_u64_le(self.owner.incarnation.get());
        out.put_u64_le(self.owner.boot);
        out.put_u64_le(self.sequence);
        out.put_u64_le(self.last_before.index.get());
        out.put_u64_le(self.last_before.term.get());
        out
    }

    fn encode(&self) -> Sector {
        let mut out = self.encode_identity();
        out.put_u32_le(self.seed);
        out.put_u32_le(self.file_id);
        out.put_u64_le(self.synced_length);
        sector::encode(&out, 0, SectorOwner::default(), 0)
    }

    /// Decodes the rest of a header, after the caller has read its `format`.
    fn decode(format: Format, mut reader: ByteReader) -> Result<Self, Malformed> {
        let previous_chain = reader.u32("previous chain")?;
        let owner = Identity {
            cluster: ClusterId::new(reader.u64("cluster")?),
            node: NodeId::new(reader.u64("node")?),
            incarnation: Incarnation::new(reader.u64("incarnation")?),
            boot: reader.u64("boot")?,
        };
        Ok(Self {
            format,
            owner,
            sequence: reader.u64("sequence")?,
            last_before: LogPosition {
                index: Index::new(reader.u64("index")?),
                term: Term::new(reader.u64("term")?),
            },
            previous_chain,
            seed: reader.u32("chain seed")?,
            file_id: reader.u32("file")?,
            synced_length: reader.u64("length")?,
        })
    }

    pub(super) fn read(file: &dyn VfsFile, path: &Path) -> Result<Self> {
        let (format, reader) = file_header::read(file, path, MAGIC)?;
        Self::decode(format, reader).map_err(|error| corrupt_error(path, 0, error))
    }

    /// Reads the header of a segment, and checks its owner and its sequence.
    pub(super) fn read_checked(
        file: &dyn VfsFile,
        path: &Path,
        sequence: u64,
        owner: &Identity,
    ) -> Result<Self> {
        let header = Self::read(file, path)?;
        let found = header.owner;
        if (found.cluster, found.node, found.incarnation)
            != (owner.cluster, owner.node, owner.incarnation)
        {
            let other = if found.cluster != owner.cluster {
                "another cluster"
            } else if found.node != owner.node {
                "another member of this cluster"
            } else {
                "another data directory of this member"
            };
            let text =
                format!("{} belongs to {other}: correct wal_dir or data_dir", path.display());
            return Err(Error::new(ErrorKind::Foreign, text));
        }
        if header.sequence != sequence {
            let cause = format!("the file contains segment {:016x}", header.sequence);
            return Err(corrupt_error(path, 0, cause));
        }
        if sequence >= COUNTER_LIMIT {
            return Err(corrupt_error(path, 0, "no log has this many segments"));
        }
        Ok(header)
    }

    /// Fails if the file is shorter than its last synced length.
    pub(super) fn check_length(&self, file: &dyn VfsFile, path: &Path) -> Result<()> {
        let size = file.size().map_err(io_context("measure", path))?;
        let expected = self.synced_length;
        if size < expected {
            let cause = format!("truncated file: {size} bytes (expected at least {expected})");
            return Err(corrupt_error(path, size, cause));
        }
        Ok(())
    }

    /// Returns the file id and the tag that each record sector of this segment must carry.
    pub(super) fn sector_owner(&self) -> SectorOwner {
        SectorOwner { file: self.file_id, tag: self.seed }
    }
}

/// Returns the file name of a segment, such as `0000000000000001.wal`.
pub(super) fn file_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

/// Returns the sequence in the name of a segment file, or `None` for any other name.
pub(in crate::storage) fn parse_name(name: &str) -> Option<u64> {
    parse_hex(name.strip_suffix(".wal")?)
}

/// A released segment file that a new segment can reuse.
#[derive(Clone, Debug)]
pub(super) struct SpareFile {
    pub(super) path: PathBuf,
    /// The id of the file, which does not change when the file is reused.
    pub(super) file_id: u32,
}

impl SpareFile {
    /// Reads the id of a spare file from an earlier boot.
    ///
    /// If the header is corrupt, the id is lost. In that case, this function removes the file and
    /// returns `None`, because the old sectors would look corrupt if the file were reused with a
    /// new id.
    pub(super) fn read(vfs: &dyn Vfs, path: PathBuf) -> Result<Option<Self>> {
        let file = vfs.open(&path, OpenMode::Read).map_err(io_context("open", &path))?;
        let header = SegmentHeader::read(&*file, &path);
        drop(file);
        match header {
            Ok(header) => Ok(Some(Self { path, file_id: header.file_id })),
            Err(error) if error.kind() == ErrorKind::Io => Err(error),
            Err(_) => {
                vfs.remove(&path).map_err(io_context("remove", &path))?;
                Ok(None)
            }
        }
    }
}

/// A segment whose file is not open. Also stores where the segment's records end.
#[derive(Clone, Debug)]
pub(super) struct ClosedSegment {
    pub(super) path: PathBuf,
    pub(super) header: SegmentHeader,
    /// The offset after the last record.
    pub(super) end: u64,
    /// The content of the partly filled last sector, up to `end`.
    pub(super) partial: Vec<u8>,
    /// The checksum of the last record.
    pub(super) chain: u32,
    /// The highest index of all entries in the segment, including replaced entries.
    pub(super) highest: Index,
}

impl ClosedSegment {
    /// Creates a segment in `spare` or in a new file.
    ///
    /// The file gets its final name only after the beginning of the segment is durable, and
    /// replaces an existing file with that name. A file with a segment name is therefore always
    /// readable. The caller must make the name durable.
    ///
    /// If `needs_reserve` is set, the call fails unless the disk has room for the reserve (see
    /// `ALLOCATION_STEP_BYTES`). A failed call leaves the log unchanged, and can be repeated.
    pub(super) fn create(
        config: &WalConfig,
        state: &WalState,
        sequence: u64,
        previous_chain: u32,
        spare: Option<&SpareFile>,
        needs_reserve: bool,
    ) -> Result<Self> {
        let vfs = &*config.vfs;
        let path = config.dir.join(file_name(sequence));
        let (temp, mode) = match spare {
            Some(spare) => (spare.path.clone(), OpenMode::Write),
            None => (path.with_extension("tmp"), OpenMode::Create),
        };
        let header = SegmentHeader {
            format: config.format.get(),
            owner: config.owner,
            sequence,
            last_before: state.last,
            previous_chain,
            seed: 0,
            file_id: 0,
            synced_length: 0,
        };

        let empty = Self::empty(temp.clone(), header.with_seed(spare.map(|spare| spare.file_id)));
        let file = vfs.open(&temp, mode).map_err(io_context("create", &temp))?;
        let created = Segment::new(file, &empty, config.segment_bytes)
            .and_then(|segment| segment.begin(state, needs_reserve))
            .and_then(|created| {
                vfs.rename(&temp, &path).map_err(io_context("rename", &temp))?;
                Ok(Self { path, ..created })
            });
        if created.is_err() && spare.is_none() {
            // Ignore a failure: the next open of the log removes the temporary file.
            let _ = vfs.remove(&temp);
        }
        created
    }

    fn empty(path: PathBuf, header: SegmentHeader) -> Self {
        Self {
            path,
            header,
            end: RECORDS_OFFSET,
            partial: Vec::new(),
            chain: header.seed,
            highest: Index::default(),
        }
    }

    /// Opens the segment, to add records after its last one.
    pub(super) fn open(&self, config: &WalConfig) -> Result<Segment> {
        let file = config.vfs.open(&self.path, OpenMode::Write);
        Segment::new(file.map_err(io_context("open", &self.path))?, self, config.segment_bytes)
    }
}

/// A segment that is open for writing.
pub(super) struct Segment {
    path: PathBuf,
    file: Box<dyn VfsFile>,
    /// The header, as it was last written to the file.
    header: SegmentHeader,
    /// The records that are not synced yet.
    writer: SectorWriter,
    chain: u32,
    /// The length of the file. Syncs of data before this offset are fast, because the blocks exist
    /// already. For data after it, the file system must also allocate blocks and store a new
    /// length, and can fail because the disk is full.
    allocated_end: u64,
    /// The value of `allocated_end` at the last sync.
    synced_allocated_end: u64,
    /// The largest file length that `allocate` has tried to reach, including the reserve. It never
    /// decreases, so that a smaller next batch cannot make a full disk appear to have room again.
    reserve_end: u64,
    /// The size of the reserve, which is the zeroed space kept free after the records. The file
    /// length grows in multiples of this size.
    step_bytes: u64,
    /// See [`ClosedSegment::highest`].
    highest: Index,
}

/// The file is extended with zeros in steps of this size, or of the segment size if it is smaller.
///
/// One step of unused space, the *reserve*, is always kept after the records. A full disk is
/// therefore noticed while the log can still store small entries, such as lease renewals.
///
/// A sync that extends the file must also write the metadata of the file system. With steps of
/// this size, few syncs do so, and larger steps make the others no faster.
const ALLOCATION_STEP_BYTES: u64 = 1 << 20;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

fn step_bytes(segment_bytes: u64) -> u64 {
    segment_bytes.clamp(1, ALLOCATION_STEP_BYTES).next_multiple_of(SECTOR_BYTES as u64)
}

/// Returns the disk space that a small write can make the log take. The worst case is a new
/// segment, which has one step for its first records and one for its reserve.
pub fn log_growth_bytes(segment_bytes: u64) -> u64 {
    2 * step_bytes(segment_bytes)
}

/// Whether the log has room for new records, and for the reserve of free space after them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogRoom {
    /// The records fit, and the reserve after them is complete.
    #[default]
    Enough,
    /// The records fit, but the disk has no room for the whole reserve after them.
    Reserve,
    /// The records do not fit. They can be written when the disk has room again.
    None,
}

impl Segment {
    fn new(file: Box<dyn VfsFile>, closed: &ClosedSegment, segment_bytes: u64) -> Result<Self> {
        let size = file.size().map_err(io_context("measure", &closed.path))?;
        Ok(Self {
            path: closed.path.clone(),
            file,
            header: closed.header,
            writer: SectorWriter::new(closed.end, closed.header.sector_owner(), &closed.partial),
            chain: closed.chain,
            allocated_end: size,
            synced_allocated_end: size,
            reserve_end: 0,
            step_bytes: step_bytes(segment_bytes),
            highest: closed.highest,
        })
    }

    /// Writes the header, the log start and the hard state, makes them durable and closes the file.
    fn begin(mut self, state: &WalState, needs_reserve: bool) -> Result<ClosedSegment> {
        if self.allocated_end > 0 {
            // An earlier process may have extended this file without a successful sync. Rewrite the
            // last sector, so that the next sync makes the file's length durable.
            rewrite_last_sector(&*self.file, &self.path)?;
        }
        self.put(|out, chain| record::put_log_start(out, chain, &state.log_start));
        self.put(|out, chain| record::put_hard_state(out, chain, &state.hard_state));
        if self.allocate(0)? != LogRoom::Enough && needs_reserve {
            return Err(io_error("extend", &self.path, io::ErrorKind::StorageFull.into()));
        }
        // The header may already record the new length, although that length is not durable yet.
        // One sync makes both durable, and the file gets its segment name only afterwards.
        self.synced_allocated_end = self.allocated_end.max(self.position());
        self.sync()?;
        Ok(self.close())
    }

    /// Ends the segment with a durable seal record, and closes the file.
    pub(super) fn seal(mut self, last: LogPosition) -> Result<ClosedSegment> {
        self.put(|out, chain| record::put_seal(out, chain, last));
        self.sync()?;
        Ok(self.close())
    }

    /// Closes the file. Everything must be synced.
    fn close(self) -> ClosedSegment {
        assert_eq!(self.position(), self.synced_end(), "a closed segment is durable");
        ClosedSegment {
            end: self.writer.position(),
            partial: self.writer.partial().to_vec(),
            path: self.path,
            header: self.header,
            chain: self.chain,
            highest: self.highest,
        }
    }

    /// Returns the next segment's sequence number, and the checksum from which that segment
    /// continues.
    pub(super) fn next(&self) -> (u64, u32) {
        (self.header.sequence + 1, self.chain)
    }

    /// Returns the offset of the next record.
    pub(super) fn position(&self) -> u64 {
        self.writer.position()
    }

    /// Returns the offset after the last durable record.
    pub(super) fn synced_end(&self) -> u64 {
        self.writer.synced_end()
    }

    /// Returns whether the file that now has this segment's path ends with other records.
    pub(super) fn differs_from_path(&self, vfs: &dyn Vfs) -> io::Result<bool> {
        let sector_bytes = SECTOR_BYTES as u64;
        let offset = (self.synced_end() - 1) / sector_bytes * sector_bytes;
        let last_sector = |file: &dyn VfsFile| {
            let mut sector = [0; SECTOR_BYTES];
            file.read_at(offset, &mut sector).map(|_| sector)
        };
        Ok(last_sector(&*vfs.open(&self.path, OpenMode::Read)?)? != last_sector(&*self.file)?)
    }

    /// Returns whether the file at the path has the last synced records and its full length.
    pub(super) fn is_whole_at_path(&self, vfs: &dyn Vfs) -> io::Result<bool> {
        let size = vfs.open(&self.path, OpenMode::Read)?.size()?;
        Ok(size >= self.header.synced_length && !self.differs_from_path(vfs)?)
    }

    /// Adds an entry. Entries with lower indexes may follow it, and replace it.
    pub(super) fn put_entry(&mut self, entry: &Entry) {
        self.put(|out, chain| record::put_entry(out, chain, entry));
        self.highest = self.highest.max(entry.index);
    }

    /// Adds a record. The closure `put` receives the previous record's checksum, writes the record,
    /// and returns the new record's checksum.
    pub(super) fn put(&mut self, put: impl FnOnce(&mut SectorWriter, u32) -> u32) {
        self.chain = put(&mut self.writer, self.chain);
    }

    /// Makes all added records durable, with one sync.
    ///
    /// The sync writes only one contiguous range if possible, because each additional range costs a
    /// disk request. The header is therefore rewritten only when the file has grown: once the new
    /// length is durable, the next sync records it in the header.
    pub(super) fn sync(&mut self) -> Result<()> {
        let (offset, bytes) = self.writer.finish();
        let reached = offset + bytes.len() as u64;
        self.file.write_at(offset, bytes).map_err(io_context("write", &self.path))?;
        self.allocated_end = self.allocated_end.max(reached);
        if self.header.synced_length < self.synced_allocated_end {
            self.header.synced_length = self.synced_allocated_end;
            self.file
                .write_at(0, &self.header.encode())
                .map_err(io_context("write", &self.path))?;
        }
        self.file.sync().map_err(io_context("sync", &self.path))?;
        self.writer.mark_synced();
        self.synced_allocated_end = self.allocated_end;
        Ok(())
    }

    /// Extends the file with zeros, if necessary, so that `bytes` more bytes and the reserve fit.
    ///
    /// If the disk is full, this returns the remaining room instead of an error.
    pub(super) fn allocate(&mut self, bytes: u64) -> Result<LogRoom> {
        let records_end = self.writer.position() + bytes;
        let reserve_end = self.reserve_end.max(records_end + self.step_bytes);
        self.reserve_end = reserve_end;
        if self.allocated_end < reserve_end {
            let until = reserve_end.next_multiple_of(self.step_bytes);
            match self.extend(until).map_err(io_context("extend", &self.path)) {
                Err(error) if !error.is_exhausted() => return Err(error),
                _ => {}
            }
        }
        Ok(match self.allocated_end {
            end if end >= reserve_end => LogRoom::Enough,
            end if end >= records_end => LogRoom::Reserve,
            _ => LogRoom::None,
        })
    }

    fn extend(&mut self, until: u64) -> io::Result<()> {
        while self.allocated_end < until {
            let len = usize::try_from(until - self.allocated_end).unwrap_or(usize::MAX);
            let zeros = ZEROS.get(..len).unwrap_or(&ZEROS);
            self.file.write_at(self.allocated_end, zeros)?;
            self.allocated_end += zeros.len() as u64;
        }
        Ok(())
    }
}

/// Rewrites the last sector of a file, so that the next sync makes the file length durable.
///
/// If the file ends in the middle of a sector, zeros replace that partial sector. Recovery read no
/// record from it, and its bytes would look like corruption once the file is extended.
pub(super) fn rewrite_last_sector(file: &dyn VfsFile, path: &Path) -> Result<()> {
    let size = file.size().map_err(io_context("measure", path))?;
    let last = sector::start_of(size.saturating_sub(1));
    let mut bytes = [0; SECTOR_BYTES];
    let read = file.read_at(last, &mut bytes).map_err(io_context("read", path))?;
    if read < SECTOR_BYTES {
        bytes.fill(0);
    }
    file.write_at(last, &bytes[..read]).map_err(io_context("write", path))
}

#[cfg(test)]
mod tests;
