//! The disk I/O of a node: the log, and all slow work with snapshots.
//!
//! [`LogStorage`] writes batches of the core's log output. [`SnapshotWorker`] writes snapshots
//! of the state while the node continues to run, reads the chunks that are sent to slow followers,
//! and stores, verifies and decodes the snapshots that a leader sends. Two threads can use them at
//! the same time.

use std::sync::Arc;

use super::SnapshotWorker;
use crate::base::entry::{Entry, HardState, Section};
use crate::base::ids::Index;
use crate::base::sync::Mutex;
use crate::cluster::io::{DiskInput, Input, LogWrite, SnapshotFile};
use crate::cluster::members::MemberInput;
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::ValueFiles;
use crate::state_machine::StateSnapshot;
use crate::storage::{
    IncomingSnapshot, LockedDirs, LogRoom, RecordList, SnapshotHeader, SnapshotInfo, SnapshotStore,
    Wal, WalStats, unless_exhausted,
};

/// The maximum number of queued snapshot jobs. The core normally stays far below it.
pub const MAX_SNAPSHOT_JOBS: usize = 1024;

/// The amount of free space that counts as ample, in multiples of the disk margin (the space that a
/// member tries to keep free). With less free space, the member keeps no spare log segments and no
/// older snapshots.
pub(super) const AMPLE_MARGINS: u64 = 4;

/// How often the free space is measured: this many times for every `margin_bytes` written to the
/// log.
const MEASUREMENTS_PER_MARGIN: u64 = 64;

/// The slot for a snapshot that is being received from the leader. `SnapshotWorker` writes the
/// snapshot, and `LogStorage` installs it.
pub(super) type Staging = Arc<Mutex<Option<IncomingSnapshot>>>;

/// The log. `None` while the node has no usable data.
///
/// The snapshot worker replaces the log when it creates a member. No log write is pending then.
pub(super) type SharedWal = Arc<Mutex<Option<Wal>>>;

/// The write-ahead log, and the snapshots that can replace it. Keeps the data directory locked.
pub struct LogStorage {
    wal: SharedWal,
    /// A copy of the log's statistics, updated after each use, so that reading them needs no lock.
    stats: WalStats,
    snapshots: SnapshotStore,
    staging: Staging,
    margin_bytes: u64,
    /// The bytes written to the log since the free space was measured. `u64::MAX` forces a new
    /// measurement.
    unmeasured_bytes: u64,
    /// The free space at the last measurement.
    free_bytes: u64,
    /// The free space that was last reported to the core.
    reported_bytes: u64,
    /// Whether the core still has to learn that the directory is lost.
    has_unreported_loss: bool,
    /// Whether the core still has to learn that the lost directory has returned.
    has_unreported_return: bool,
    dirs: Arc<LockedDirs>,
}

/// Creates a member's `LogStorage` and `SnapshotWorker`, which share one snapshot store.
pub(super) fn disk_io(
    wal: Option<Wal>,
    dirs: LockedDirs,
    config: &Config,
) -> (LogStorage, SnapshotWorker) {
    let dirs = Arc::new(dirs);
    let log = LogStorage {
        stats: wal.as_ref().map_or_default(Wal::stats),
        wal: Arc::new(Mutex::new(wal)),
        snapshots: dirs.snapshots.clone(),
        staging: Staging::default(),
        margin_bytes: config.disk_margin_bytes(),
        unmeasured_bytes: u64::MAX,
        free_bytes: u64::MAX,
        reported_bytes: u64::MAX,
        has_unreported_loss: false,
        has_unreported_return: false,
        dirs: Arc::clone(&dirs),
    };
    let worker = SnapshotWorker::new(Arc::clone(&log.wal), Arc::clone(&log.staging), dirs, config);
    (log, worker)
}

impl LogStorage {
    /// Writes a batch in order and makes it durable with one sync.
    ///
    /// If the disk is full or no file descriptor is free, this writes nothing and returns
    /// [`LogRoom::None`]. The caller must then pass the same batch again later. After an error,
    /// nothing more may be written.
    pub fn write(&mut self, batch: &[LogWrite]) -> Result<LogRoom> {
        let shared_wal = Arc::clone(&self.wal);
        let mut wal = shared_wal.lock();
        let wal = wal.as_mut().expect("only a member writes to its log");
        let room = self.prepare(wal, batch)?;
        if room == LogRoom::None {
            return Ok(room);
        }
        for persist in batch {
            if let Some(metadata) = &persist.install_snapshot {
                drop(self.staging.lock().take());
                wal.install(metadata)?;
            }
            wal.append(&persist.entries, persist.hard_state.as_ref())?;
        }
        wal.sync()?;
        self.stats = wal.stats();
        Ok(room)
    }

    /// Makes the last hard state durable when the node closes, unless the log already contains that
    /// state.
    pub fn write_hard_state(&mut self, state: &HardState) -> Result<()> {
        let mut wal = self.wal.lock();
        let wal = wal.as_mut().expect("only a member has a hard state");
        wal.append(&[], Some(state))?;
        wal.sync()
    }

    /// Makes room in the log for `batch`.
    ///
    /// If `batch` installs a received snapshot, this first adds that snapshot to the snapshot
    /// store.
    fn prepare(&mut self, wal: &mut Wal, batch: &[LogWrite]) -> Result<LogRoom> {
        if batch.iter().any(|write| write.install_snapshot.is_some()) {
            let mut staging = self.staging.lock();
            let Some(stage) = staging.as_mut() else {
                return Err(Error::corrupt("the staged snapshot to install is missing"));
            };
            if unless_exhausted(self.snapshots.adopt(stage))?.is_none() {
                return Ok(LogRoom::None);
            }
        }
        let bytes = batch.iter().map(max_bytes).sum();
        self.make_room(wal, bytes)
    }

    /// Prepares the log for `bytes` more bytes, and measures the free space if that is due.
    fn make_room(&mut self, wal: &mut Wal, bytes: u64) -> Result<LogRoom> {
        if wal.is_rotation_due() {
            self.detach_if_lost(wal);
        }
        let room = self.watch_for_loss(wal, |wal| wal.prepare(bytes))?;
        self.unmeasured_bytes = self.unmeasured_bytes.saturating_add(bytes);
        if self.unmeasured_bytes >= self.margin_bytes / MEASUREMENTS_PER_MARGIN {
            self.measure_space(wal);
        }
        if room != LogRoom::Enough {
            // The log is short of room. Force a measurement at the next call, so that the core gets
            // an up-to-date free space when it learns that the log has room again.
            self.unmeasured_bytes = u64::MAX;
        }
        Ok(room)
    }

    fn measure_space(&mut self, wal: &mut Wal) {
        let of_log = wal.measure_space(AMPLE_MARGINS * self.margin_bytes);
        self.free_bytes = of_log.min(self.snapshots.history().free_bytes());
        self.unmeasured_bytes = 0;
    }

    /// Checks whether the data directory is lost or has returned. Returns true while it is lost.
    pub fn check_directory(&mut self) -> bool {
        let shared_wal = Arc::clone(&self.wal);
        let mut wal = shared_wal.lock();
        self.dirs.check_unmerged();
        let Some(wal) = wal.as_mut() else { return false };
        if wal.is_detached() {
            self.has_unreported_return = self.dirs.has_returned(wal);
            return !self.has_unreported_return;
        }
        self.detach_if_lost(wal);
        wal.is_detached()
    }

    /// Calls `act`, and records the loss of the directory if that call detaches the log.
    fn watch_for_loss<T>(&mut self, wal: &mut Wal, act: impl FnOnce(&mut Wal) -> T) -> T {
        let was_detached = wal.is_detached();
        let result = act(wal);
        self.has_unreported_loss |= wal.is_detached() && !was_detached;
        result
    }

    fn detach_if_lost(&mut self, wal: &mut Wal) {
        if !wal.is_detached() {
            self.dirs.detach_if_lost(wal);
            self.has_unreported_loss = wal.is_detached();
        }
    }

    /// Returns the next input that tells the core about the directory or the free space.
    pub fn take_report(&mut self) -> Option<Input> {
        if std::mem::take(&mut self.has_unreported_loss) {
            return Some(Input::Disk(DiskInput::DirectoryLost));
        }
        if std::mem::take(&mut self.has_unreported_return) {
            return Some(MemberInput::DirectoryReturned.into());
        }
        let reported = std::mem::replace(&mut self.reported_bytes, self.free_bytes);
        (reported != self.free_bytes).then_some(Input::Disk(DiskInput::FreeBytes(self.free_bytes)))
    }

    /// Releases the log segments up to the index `release`, and prepares the next write.
    ///
    /// If `release` is set, this also measures the free space. The work is never urgent, so call
    /// this only when no write is waiting.
    pub fn housekeep(&mut self, release: Option<Index>) -> Result<LogRoom> {
        let shared_wal = Arc::clone(&self.wal);
        let mut wal = shared_wal.lock();
        let Some(wal) = wal.as_mut() else { return Ok(LogRoom::Enough) };
        // Never release more than the oldest snapshot covers. `release` can still refer to the
        // former member's log if the node has just healed (replaced its data with a new member's).
        if let Some(upto) = release.min(self.snapshots.oldest_index()) {
            self.detach_if_lost(wal);
            self.watch_for_loss(wal, |wal| wal.release(upto))?;
        }
        if release.is_some() {
            self.measure_space(wal);
        }
        let room = self.make_room(wal, 0)?;
        self.stats = wal.stats();
        Ok(room)
    }

    pub fn stats(&self) -> WalStats {
        self.stats
    }
}

/// Returns an upper limit for the bytes that a write adds to the log.
fn max_bytes(write: &LogWrite) -> u64 {
    /// An upper bound for the header and the padding of one record.
    const RECORD_OVERHEAD: u64 = 64;
    /// An upper bound for the fixed part of a write: the hard state, the snapshot metadata, and the
    /// empty sector after a batch.
    const WRITE_OVERHEAD: u64 = 4096;
    let entry_bytes = |entry: &Entry| entry.data.len() as u64 + RECORD_OVERHEAD;
    let content = WRITE_OVERHEAD + write.entries.iter().map(entry_bytes).sum::<u64>();
    // Add the sector footers. Each sector has 496 bytes of content and a 16-byte footer, which is
    // one extra byte for every 31 bytes of content.
    content + content / 31
}

/// Returns the error for a full job queue, which means that the snapshot thread is stuck.
pub fn stuck_worker_error() -> Error {
    let text = format!("the snapshot thread is stuck: {MAX_SNAPSHOT_JOBS} jobs are queued");
    Error::new(ErrorKind::Halted, text)
}

/// Returns the header of the snapshot file for a state snapshot.
pub fn snapshot_head(snapshot: &StateSnapshot) -> SnapshotHeader {
    SnapshotHeader {
        format: snapshot.format(),
        cluster: snapshot.cluster(),
        metadata: snapshot.metadata().clone(),
        revision: snapshot.revision(),
        compacted: snapshot.compacted().unwrap_or_default(),
    }
}

/// Returns the sections of the snapshot file for a state whose records are all in `files`.
pub fn snapshot_sections(
    files: &dyn ValueFiles,
    snapshot: &StateSnapshot,
) -> impl Iterator<Item = Result<Section>> + use<> {
    RecordList::new(snapshot.history()).sections(files).chain(snapshot.head_sections())
}

/// Returns the description of a stored snapshot in the form that the core uses.
pub(super) fn snapshot_file(info: SnapshotInfo) -> SnapshotFile {
    let SnapshotInfo { format, metadata, file_bytes, hash } = info;
    SnapshotFile { format, metadata, file_bytes, hash }
}
