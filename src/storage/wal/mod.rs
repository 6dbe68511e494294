//! The write-ahead log: the entries and votes that a member must not lose.
//!
//! # Overview
//!
//! A log is a sequence of segment files. `append` puts records into one buffer. `sync` adds the
//! buffer to the end of the current segment, and syncs the file once. Only then may the caller
//! acknowledge the records.
//!
//! ```text
//!   append(5, 6) ─┐
//!   append(7) ────┼─► buffer ── sync: one write, one fdatasync ──► 5 6 7, hard state
//!   hard state ───┘             each new sector states: synced up to entry 4
//!
//!   append(8, 9) ───► buffer ── sync: one write, one fdatasync ──► 8 9
//!                               each new sector states: synced up to entry 7
//! ```
//!
//! # Recovery
//!
//! The checksum of each record continues the checksum of the previous one. These checksums form the
//! *chain*. After a crash, each sector of the last batch may or may not be on the disk. Recovery
//! reads records until one is incomplete or does not continue the chain. The sectors then show why
//! the records end there (see [`super::sector`]):
//!
//! - The batch is *torn*: some of its sectors were never written. It was never acknowledged, so
//!   recovery truncates the log there.
//! - The log is *corrupt*: a sector has changed, or is lost although a later sector proves that it
//!   was durable. Recovery fails.
//!
//! Recovered records may be only in the page cache of the operating system. If an earlier sync
//! failed, a new sync makes them durable only if they are written again. Before it uses the log, a
//! node therefore writes the last batch's records again at every open, unless a sector proves that
//! they are durable.
//!
//! # Rotation
//!
//! When a segment is full, the log *rotates*: it creates the next segment, and then ends the full
//! one with a *seal* record. If the next segment cannot be created, because the disk is full or no
//! file descriptor is free, the full segment grows until that is possible.
//!
//! Some operating systems cannot rename an open file, so the new segment is closed for its rename.
//! If no file descriptor is free to open it again, the log accepts no records until a retry works.
//!
//! `release` turns old segments into spare files, which later segments overwrite from the start.
//! Syncs of a reused file are faster, because its blocks exist already and the file system has no
//! metadata to write. Old records in a reused file cannot be mistaken for new ones, because each
//! segment has its own start value for the chain and its own tag in the sectors.
//!
//! Every open also begins a new segment, so that new records are never mixed with the remains of a
//! torn batch.
//!
//! # Invariants
//!
//! - A segment begins with copies of the log start and the hard state. They are durable before the
//!   segment gets its final name, so recovery can begin with any segment after older ones are
//!   released.
//! - All other records are added only after the previous segment has a durable seal. A segment is
//!   sealed only after the next one has a durable name. Recovery therefore notices if a file is
//!   missing.
//! - A batch never spans two segments. It is durable before the next batch is written.
//! - After a failed call, nothing more is written. Every later call fails with the first error.
//!
//! # Full disks
//!
//! A write to the log must not fail because the disk is full. Therefore `prepare` extends the
//! segment with zeros before a batch is written, and keeps a reserve of free space after the batch.
//! `prepare` also returns how much room there is, so that the node stops accepting entries before
//! it needs the reserve.
//!
//! # Scope
//!
//! The log has no thread: it runs on the thread that calls [`Wal`]. It has no cache either:
//! `cluster/replication/` keeps the entries that it needs in memory.

mod record;
mod recover;
mod scan;
mod segment;
mod tail;
mod terms;
mod verify;

use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::{Identity, io_context, unless_exhausted};
use crate::base::entry::{Entry, HardState, LogPosition, SnapshotMetadata};
use crate::base::ids::Index;
use crate::base::vfs::{OpenMode, Vfs, free_bytes};
use crate::error::{Error, ErrorKind, Result};
pub(super) use record::LogStart;
pub(super) use recover::{RecoveredLog, UnreadLog, list, recover, recover_prefix};
use segment::{ClosedSegment, Segment, SpareFile};
pub use segment::{LogRoom, log_growth_bytes};
pub(super) use segment::{MAGIC, parse_name};
pub(super) use tail::find_intact_tail;
pub(super) use verify::{find_owner, verify_sectors};

/// The maximum number of released segment files that are kept for reuse.
pub(super) const MAX_SPARES: usize = 2;

/// The size at which a segment counts as full while the disk is low on space.
const LOW_SPACE_SEGMENT_BYTES: u64 = 4 << 20;

/// The log start, the hard state and the last entry of a log.
#[derive(Clone, Debug)]
struct WalState {
    log_start: Arc<LogStart>,
    hard_state: HardState,
    /// The index and term of the last entry, or of the log start if there is no entry.
    last: LogPosition,
}

/// The location, owner and segment size of a log.
pub(super) struct WalConfig {
    pub(super) format: super::DirFormat,
    pub(super) vfs: Arc<dyn Vfs>,
    pub(super) dir: PathBuf,
    /// The size at which a segment is full.
    pub(super) segment_bytes: u64,
    pub(super) owner: Identity,
}

/// The size of the log, and counters since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// The number of segments, including the current one but not the spare files.
    pub segments: u64,
    /// The size of all segments in bytes, up to the last durable record of each.
    pub bytes: u64,
    /// The number of batches that were made durable.
    pub syncs: u64,
    /// The number of segments that became full.
    pub rotations: u64,
    /// The number of rotations in which the new segment reused a spare file.
    pub reused_files: u64,
}

/// The write-ahead log, open for writing. There must be only one `Wal` for a directory.
pub struct Wal {
    config: WalConfig,
    /// All earlier segments, oldest first. They are durable and end with a seal record.
    sealed: VecDeque<ClosedSegment>,
    current: Segment,
    /// The next segment, if a rotation has created it but not yet switched to it. While this is
    /// `Some`, only a detached log writes records.
    next: Option<ClosedSegment>,
    /// Whether a file was created, renamed or removed, and the directory is not synced yet.
    has_unsynced_names: bool,
    /// Released segment files to reuse; at most [`MAX_SPARES`].
    spares: Vec<SpareFile>,
    /// The state as of the last sync. A new segment begins with a copy of it.
    synced: WalState,
    /// The state that includes the records that are not synced yet.
    pending: WalState,
    /// Whether the disk has little space. The log then has short segments, and no spare files.
    is_low_on_space: bool,
    /// See [`detach`](Self::detach).
    is_detached: bool,
    syncs: u64,
    rotations: u64,
    reused_files: u64,
    /// The first error. After it, all calls fail.
    failed: Option<String>,
}

impl Wal {
    /// Creates a log in an empty directory.
    pub(super) fn create(
        config: WalConfig,
        log_start: LogStart,
        hard_state: HardState,
    ) -> Result<Self> {
        let last = log_start.metadata.position();
        let state = WalState { log_start: Arc::new(log_start), hard_state, last };
        let first = ClosedSegment::create(&config, &state, 1, 0, None, false)?;
        sync_dir(&config)?;
        let current = first.open(&config)?;
        Ok(Self::new(config, VecDeque::new(), current, state))
    }

    /// Continues a recovered log in a new segment.
    ///
    /// The recovered log must already be durable. `spares` are released segment files to reuse.
    pub(super) fn resume(
        config: WalConfig,
        recovered: &mut RecoveredLog,
        spares: Vec<PathBuf>,
    ) -> Result<Self> {
        let state = WalState {
            log_start: Arc::new(recovered.log_start.clone()),
            hard_state: recovered.hard_state,
            last: recovered.terms.last(),
        };
        let mut spare_files = Vec::new();
        for path in spares {
            spare_files.extend(SpareFile::read(&*config.vfs, path)?);
        }

        let sequence = recovered.next_sequence;
        let chain = recovered.previous_chain;
        let spare = spare_files.pop();
        let next = ClosedSegment::create(&config, &state, sequence, chain, spare.as_ref(), false)?;
        sync_dir(&config)?;

        let mut sealed = VecDeque::from(std::mem::take(&mut recovered.sealed));
        if let Some(last) = recovered.last_segment.take() {
            sealed.push_back(if last.is_sealed {
                last.segment
            } else {
                last.segment.open(&config)?.seal(state.last)?
            });
        }
        let current = next.open(&config)?;
        let mut wal = Self::new(config, sealed, current, state);
        wal.spares = spare_files;
        Ok(wal)
    }

    fn new(
        config: WalConfig,
        sealed: VecDeque<ClosedSegment>,
        current: Segment,
        state: WalState,
    ) -> Self {
        Self {
            config,
            sealed,
            current,
            next: None,
            has_unsynced_names: false,
            spares: Vec::new(),
            pending: state.clone(),
            synced: state,
            is_low_on_space: false,
            is_detached: false,
            syncs: 0,
            rotations: 0,
            reused_files: 0,
            failed: None,
        }
    }

    /// Appends entries, and then the hard state if it has changed. They are durable after `sync`.
    ///
    /// Call [`prepare`](Self::prepare) before each batch.
    ///
    /// The first new entry either follows the last entry of the log, or replaces an existing entry
    /// and all entries after it.
    pub fn append(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<()> {
        self.run_unless_failed(|wal| {
            wal.check_prepared()?;
            wal.check_entries(entries)?;
            for entry in entries {
                wal.current.put_entry(entry);
                wal.pending.last = entry.position();
            }
            if let Some(state) = hard_state.filter(|state| **state != wal.pending.hard_state) {
                wal.current.put(|out, chain| record::put_hard_state(out, chain, state));
                wal.pending.hard_state = *state;
            }
            Ok(())
        })
    }

    /// Replaces the whole log with a received snapshot, which must already be durable.
    pub fn install(&mut self, metadata: &SnapshotMetadata) -> Result<()> {
        self.run_unless_failed(|wal| {
            wal.check_prepared()?;
            if metadata.index <= wal.pending.log_start.metadata.index {
                let new = metadata.index;
                let old = wal.pending.log_start.metadata.index;
                return Err(misuse_error(format!("log start {new} is not after {old}")));
            }
            let log_start = LogStart { metadata: metadata.clone(), is_genesis: false };
            wal.current.put(|out, chain| record::put_log_start(out, chain, &log_start));
            wal.pending.last = metadata.position();
            wal.pending.log_start = Arc::new(log_start);
            Ok(())
        })
    }

    /// Makes all appended records durable. Callers may acknowledge them only after this returns.
    pub fn sync(&mut self) -> Result<()> {
        self.run_unless_failed(|wal| {
            if wal.is_synced() {
                return Ok(());
            }
            wal.current.sync()?;
            assert!(wal.is_synced(), "a sync covers all appended records");
            wal.synced = wal.pending.clone();
            wal.syncs += 1;
            Ok(())
        })
    }

    /// Rotates the log if the segment is full, and makes room for `bytes` bytes of records.
    ///
    /// If this returns [`LogRoom::None`], the caller must not write. It must call this again later.
    pub fn prepare(&mut self, bytes: u64) -> Result<LogRoom> {
        self.run_unless_failed(|wal| {
            let is_ready = wal.use_directory(Self::rotate_if_full)?;
            if is_ready == Some(false) {
                return Ok(LogRoom::None);
            }
            let mut room = wal.current.allocate(bytes)?;
            // The spare files only make the log faster, so remove them if the disk is short of
            // space.
            while (room != LogRoom::Enough || wal.is_low_on_space)
                && let Some(spare) = wal.spares.pop()
            {
                match wal.config.vfs.remove(&spare.path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed.map_err(io_context("remove", &spare.path))?,
                }
                wal.has_unsynced_names = true;
                room = wal.current.allocate(bytes)?;
            }
            Ok(room)
        })
    }

    /// Releases the oldest segments that contain only entries up to `upto`.
    ///
    /// A durable snapshot must cover these entries. The current segment is never released. If the
    /// disk is full or no file descriptor is free, this call stops early, and the next call
    /// releases the rest.
    pub fn release(&mut self, upto: Index) -> Result<()> {
        self.run_unless_failed(|wal| wal.use_directory(|wal| wal.release_sealed(upto)))?;
        Ok(())
    }

    fn release_sealed(&mut self, upto: Index) -> Result<()> {
        // `sync_names` makes each removal durable before the next one. Otherwise, a crash could
        // leave a gap between the segments.
        while self.sync_names()? {
            let oldest = self.sealed.front().filter(|oldest| oldest.highest <= upto);
            let Some(oldest) = oldest.cloned() else { break };
            if unless_exhausted(self.recycle(&oldest))?.is_none() {
                break;
            }
            self.sealed.pop_front();
        }
        Ok(())
    }

    /// Calls `act`, which uses paths in the directory. Returns `None` if the log is detached.
    ///
    /// A missing file detaches the log, because a deletion of the directory can begin with any
    /// file, and at any time after a check.
    fn use_directory<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        if self.is_detached {
            return Ok(None);
        }
        match act(self) {
            Err(error) if is_missing(&error) => {
                self.detach();
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Returns the disk's free space in bytes. If it is below `ample_bytes`, the log saves space:
    /// it uses short segments and keeps no spare files.
    pub fn measure_space(&mut self, ample_bytes: u64) -> u64 {
        let free = free_bytes(&*self.config.vfs, &self.config.dir);
        self.is_low_on_space = free < ample_bytes;
        free
    }

    pub(super) fn owner(&self) -> Identity {
        self.config.owner
    }

    /// Returns whether the path of the current segment leads to no file, or to a file that lacks
    /// the last synced records.
    pub(super) fn is_replaced(&self) -> bool {
        let result = self.current.differs_from_path(&*self.config.vfs);
        result.unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Stops using the directory, whose path may now lead to the files of another node.
    ///
    /// The log still accepts records, which are not durable. The writes that have begun can then
    /// end, and the node need not halt.
    pub(super) fn detach(&mut self) {
        self.is_detached = true;
        self.spares.clear();
    }

    /// Returns whether each segment exists at its path, and contains all of its synced records.
    pub(super) fn is_complete(&self) -> bool {
        let vfs = &*self.config.vfs;
        let is_whole = |segment: &ClosedSegment| {
            let size = vfs.open(&segment.path, OpenMode::Read).and_then(|file| file.size());
            size.is_ok_and(|size| size >= segment.end.max(segment.header.synced_length))
        };
        self.sealed.iter().all(is_whole) && self.current.is_whole_at_path(vfs).unwrap_or(false)
    }

    pub fn is_detached(&self) -> bool {
        self.is_detached
    }

    /// Returns whether the next [`prepare`](Self::prepare) creates a segment.
    pub fn is_rotation_due(&self) -> bool {
        let max_bytes = if self.is_low_on_space { LOW_SPACE_SEGMENT_BYTES } else { u64::MAX };
        let is_full = self.current.position() >= max_bytes.min(self.config.segment_bytes);
        is_full && self.is_synced() && !self.is_detached
    }

    /// Returns the size and the counters of the log.
    pub fn stats(&self) -> WalStats {
        let sealed: u64 = self.sealed.iter().map(|segment| segment.end).sum();
        WalStats {
            segments: self.sealed.len() as u64 + 1,
            bytes: sealed + self.current.synced_end(),
            syncs: self.syncs,
            rotations: self.rotations,
            reused_files: self.reused_files,
        }
    }

    /// Turns a released segment into a spare file, or removes it.
    fn recycle(&mut self, released: &ClosedSegment) -> Result<()> {
        let vfs = &*self.config.vfs;
        let path = &released.path;
        if self.spares.len() < MAX_SPARES && !self.is_low_on_space {
            let spare = path.with_extension("spare");
            vfs.rename(path, &spare).map_err(io_context("rename", path))?;
            self.spares.push(SpareFile { path: spare, file_id: released.header.file_id });
        } else {
            vfs.remove(path).map_err(io_context("remove", path))?;
        }
        self.has_unsynced_names = true;
        Ok(())
    }

    /// Makes all changed file names durable.
    ///
    /// Returns `false` if the disk is full or no file descriptor is free. The caller must then try
    /// again before it relies on the names.
    fn sync_names(&mut self) -> Result<bool> {
        if self.has_unsynced_names {
            self.has_unsynced_names = unless_exhausted(sync_dir(&self.config))?.is_none();
        }
        Ok(!self.has_unsynced_names)
    }

    /// Switches to a new segment if the current segment is full and all its records are durable.
    ///
    /// Returns `false` if the rotation is not complete. No record can be written in that case. If
    /// there is no room for the next segment, the log continues in the current one.
    fn rotate_if_full(&mut self) -> Result<bool> {
        if self.next.is_none() {
            if !self.is_rotation_due() {
                return Ok(true);
            }
            let (sequence, chain) = self.current.next();
            let spare = self.spares.last();
            let created =
                ClosedSegment::create(&self.config, &self.synced, sequence, chain, spare, true);
            // A spare file has no records that the log needs, so the next call does without it.
            if spare.is_some() && created.as_ref().is_err_and(is_missing) {
                self.spares.pop();
                return Ok(true);
            }
            let Some(created) = unless_exhausted(created)? else { return Ok(true) };
            let reused_spare = self.spares.pop();
            self.reused_files += u64::from(reused_spare.is_some());
            self.next = Some(created);
            self.has_unsynced_names = true;
        }

        if !self.sync_names()? {
            return Ok(false);
        }
        if let Some(next) = &self.next {
            let Some(opened) = unless_exhausted(next.open(&self.config))? else { return Ok(false) };
            self.next = None;
            self.rotations += 1;
            let full = std::mem::replace(&mut self.current, opened);
            self.sealed.push_back(full.seal(self.synced.last)?);
        }
        Ok(true)
    }

    /// Returns whether all appended records are durable.
    fn is_synced(&self) -> bool {
        self.current.position() == self.current.synced_end()
    }

    /// Fails if a rotation is still incomplete, which means that the caller ignored a
    /// [`LogRoom::None`] from `prepare`.
    fn check_prepared(&self) -> Result<()> {
        match self.next.as_ref().filter(|_| !self.is_detached) {
            Some(next) => Err(misuse_error(format!("{} is not ready", next.path.display()))),
            None => Ok(()),
        }
    }

    fn check_entries(&self, entries: &[Entry]) -> Result<()> {
        let mut last = self.pending.last;
        let floor = self.pending.log_start.metadata.index;
        for entry in entries {
            if entry.index > last.index.next() || entry.index <= floor {
                let index = entry.index;
                let last = last.index;
                return Err(misuse_error(format!(
                    "entry {index} follows neither the log start {floor} nor the last entry {last}"
                )));
            }
            last = entry.position();
        }
        Ok(())
    }

    /// Calls `act` unless an earlier call has failed. Remembers the first error.
    fn run_unless_failed<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if let Some(cause) = &self.failed {
            let text = format!("the log has stopped after an earlier error: {cause}");
            return Err(Error::new(ErrorKind::Halted, text));
        }
        let result = act(self);
        if let Err(error) = &result {
            self.failed = Some(error.to_string());
        }
        result
    }
}

fn is_missing(error: &Error) -> bool {
    error.io_error().is_some_and(|cause| cause.kind() == io::ErrorKind::NotFound)
}

fn sync_dir(config: &WalConfig) -> Result<()> {
    config.vfs.sync_dir(&config.dir).map_err(io_context("sync", &config.dir))
}

/// Returns the error for an invalid call. The node must stop after this error.
fn misuse_error(what: impl Display) -> Error {
    Error::new(ErrorKind::Halted, format!("invalid write to the log: {what}"))
}
