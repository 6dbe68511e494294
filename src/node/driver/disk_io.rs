//! The disk I/O of a node: the log, and all slow work with snapshots.
//!
//! [`LogStorage`] writes batches of the replica's log output. [`SnapshotWorker`] writes snapshots
//! of the state while the node continues to run, reads the chunks that are sent to slow followers,
//! and stores, verifies and decodes the snapshots that a leader sends. Two threads can use them at
//! the same time.

use std::sync::Arc;

use super::directory::{create_member, first_state};
use crate::entry::{Entry, HardState};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::Index;
use crate::replication::io::{Input, LogWrite, Output, SnapshotFile};
use crate::replication::members::{MemberInput, MemberPlan};
use crate::state_machine::{StateMachine, StateSnapshot};
use crate::storage::{
    DirLock, IncomingSnapshot, LockedDirs, LogRoom, SnapshotFileId, SnapshotHeader, SnapshotInfo,
    SnapshotStore, Wal, WalStats, unless_exhausted,
};
use crate::sync::Mutex;

/// The maximum number of queued snapshot jobs. The replica normally stays far below it.
pub const MAX_SNAPSHOT_JOBS: usize = 1024;

/// A snapshot that is being received: the snapshot worker fills it, the log storage installs it.
type Staging = Arc<Mutex<Option<IncomingSnapshot>>>;

/// The log. `None` while the node has no usable data.
///
/// The snapshot worker replaces it when it creates a member, and only while no write is pending.
type SharedWal = Arc<Mutex<Option<Wal>>>;

/// The write-ahead log, and the snapshots that can replace it. Keeps the data directory locked.
pub struct LogStorage {
    wal: SharedWal,
    /// As of the last use of the log, so that a query never waits for the snapshot worker.
    stats: WalStats,
    snapshots: SnapshotStore,
    staging: Staging,
    _lock: Arc<DirLock>,
}

/// Creates the two parts of the disk I/O of the member `name`, which share the snapshots.
pub(super) fn disk_io(
    wal: Option<Wal>,
    dirs: LockedDirs,
    name: &str,
) -> (LogStorage, SnapshotWorker) {
    let log = LogStorage {
        stats: wal.as_ref().map(Wal::stats).unwrap_or_default(),
        wal: Arc::new(Mutex::new(wal)),
        snapshots: dirs.snapshots.clone(),
        staging: Staging::default(),
        _lock: Arc::clone(&dirs.lock),
    };
    let worker = SnapshotWorker {
        wal: Arc::clone(&log.wal),
        snapshots: dirs.snapshots.clone(),
        staging: Arc::clone(&log.staging),
        dirs,
        name: name.to_owned(),
    };
    (log, worker)
}

impl LogStorage {
    /// Writes a batch in order and makes it durable with one sync.
    ///
    /// If the disk is full or no file descriptor is free, this writes nothing and returns
    /// [`LogRoom::None`]. The caller must then pass the same batch again later. After an error,
    /// nothing more may be written.
    pub fn write(&mut self, batch: &[LogWrite]) -> Result<LogRoom> {
        let mut wal = self.wal.lock();
        let wal = wal.as_mut().expect("only a member writes to its log");
        let room = self.prepare(wal, batch)?;
        if room == LogRoom::None {
            return Ok(room);
        }
        for persist in batch {
            if let Some(metadata) = &persist.install_snapshot {
                self.staging.lock().take();
                wal.install(metadata)?;
            }
            wal.append(&persist.entries, persist.hard_state.as_ref())?;
        }
        wal.sync()?;
        self.stats = wal.stats();
        Ok(room)
    }

    /// Makes the last hard state of a closing node durable, unless the log already contains it.
    pub fn write_hard_state(&mut self, state: &HardState) -> Result<()> {
        let mut wal = self.wal.lock();
        let wal = wal.as_mut().expect("only a member has a hard state");
        wal.append(&[], Some(state))?;
        wal.sync()
    }

    fn prepare(&self, wal: &mut Wal, batch: &[LogWrite]) -> Result<LogRoom> {
        if batch.iter().any(|write| write.install_snapshot.is_some()) {
            let mut staging = self.staging.lock();
            let Some(stage) = staging.as_mut() else {
                return Err(Error::corrupt("the staged snapshot to install is missing"));
            };
            if unless_exhausted(self.snapshots.adopt(stage))?.is_none() {
                return Ok(LogRoom::None);
            }
        }
        wal.prepare(batch.iter().map(max_bytes).sum())
    }

    /// Releases the log segments up to the index `release`, and prepares the next write.
    ///
    /// This is never urgent: call it when no write is waiting.
    pub fn housekeep(&mut self, release: Option<Index>) -> Result<LogRoom> {
        let mut wal = self.wal.lock();
        let Some(wal) = wal.as_mut() else { return Ok(LogRoom::Enough) };
        // The index can be from the log of a former member.
        if let Some(upto) = release.min(self.snapshots.oldest_index()) {
            wal.release(upto)?;
        }
        let room = wal.prepare(0)?;
        self.stats = wal.stats();
        Ok(room)
    }

    pub fn stats(&self) -> WalStats {
        self.stats
    }
}

/// Returns an upper limit for the bytes that a write adds to the log.
fn max_bytes(write: &LogWrite) -> u64 {
    /// More than the header and the padding of a record.
    const RECORD_OVERHEAD: u64 = 64;
    /// More than the hard state, the metadata of a snapshot and the empty sector after a batch.
    const WRITE_OVERHEAD: u64 = 4096;
    let entry_bytes = |entry: &Entry| entry.data.len() as u64 + RECORD_OVERHEAD;
    let content = WRITE_OVERHEAD + write.entries.iter().map(entry_bytes).sum::<u64>();
    // Each sector has 496 bytes of content and a footer of 16 bytes: one byte for 31 bytes of
    // content.
    content + content / 31
}

/// The snapshots of a node, and the one that it is receiving.
pub struct SnapshotWorker {
    snapshots: SnapshotStore,
    staging: Staging,
    wal: SharedWal,
    dirs: LockedDirs,
    name: String,
}

impl SnapshotWorker {
    /// Runs one job and returns the report for the replica, if the job has one.
    ///
    /// If `should_stop` returns true while a snapshot is written, the job stops after the current
    /// section. If the disk fails, the report says so, and the replica tries again later, because
    /// the log is not affected. After an error, the node must halt: `job` is not a snapshot job, or
    /// the files of a new member are incomplete.
    pub fn run_job(&self, job: Output, should_stop: impl Fn() -> bool) -> Result<Option<Input>> {
        match job {
            Output::TakeSnapshot(snapshot) => {
                let sections = snapshot.sections().map(|section| {
                    if should_stop() {
                        return Err(Error::new(ErrorKind::Closed, "the node is closing"));
                    }
                    Ok(section)
                });
                Ok(match self.snapshots.write(&snapshot_head(&snapshot), sections) {
                    Ok(info) => Some(self.snapshot_taken(info)),
                    Err(error) if error.is_closed() => None,
                    Err(error) => Some(snapshot_failed(&error, None)),
                })
            }
            Output::ReadChunk { to, transfer, index, offset, len } => {
                Ok(Some(match self.snapshots.read_at(index, offset, len as usize) {
                    Ok(bytes) => Input::ChunkRead { to, transfer, offset, bytes },
                    Err(error) => {
                        // After this report, the leader sends a newer snapshot.
                        tracing::debug!(%error, "a snapshot was deleted while it was being sent");
                        Input::ChunkLost { to, transfer }
                    }
                }))
            }
            Output::Stage(file) => Ok(Some(self.stage(file))),
            Output::StageChunk { hash, offset, bytes } => {
                Ok(self.stage_chunk(hash, offset, &bytes))
            }
            Output::StageFinish { hash } => Ok(Some(self.finish_stage(hash))),
            Output::Unstage { hash } => {
                let mut slot = self.staging.lock();
                drop(slot.take_if(|stage| stage.id().hash == hash));
                Ok(None)
            }
            Output::MarkOutdated(id) => {
                // Without the mark, the other members must recognize the old copy again.
                if let Err(error) = self.dirs.mark_outdated(id) {
                    tracing::debug!(%error, "cannot mark the data directory as an old copy");
                }
                Ok(Some(MemberInput::MarkedOutdated.into()))
            }
            Output::ForgetHealing => {
                // The next boot tries again.
                if let Err(error) = self.dirs.set_healed(false) {
                    tracing::debug!(%error, "cannot remove the mark of the last healing");
                }
                Ok(None)
            }
            Output::CreateMember(plan) => self.create_member(&plan).map(Some),
            Output::DropState(machine) => {
                drop(machine);
                Ok(None)
            }
            other => Err(Error::new(ErrorKind::Halted, format!("not a snapshot job: {other:?}"))),
        }
    }

    fn create_member(&self, plan: &MemberPlan) -> Result<Input> {
        let state = match first_state(self.snapshots.vfs(), plan) {
            Ok(state) => state,
            Err(error) => return Ok(MemberInput::Created(Err(error)).into()),
        };
        let mut wal = self.wal.lock();
        drop((wal.take(), self.staging.lock().take()));
        let (new, created) = create_member(&self.dirs, &self.name, plan, state.as_ref())?;
        *wal = Some(new);
        Ok(MemberInput::Created(Ok(Box::new(created))).into())
    }

    fn snapshot_taken(&self, info: SnapshotInfo) -> Input {
        let oldest_retained = self.snapshots.oldest_index().unwrap_or_default();
        Input::SnapshotTaken { file: snapshot_file(info), oldest_retained }
    }

    fn stage(&self, file: SnapshotFile) -> Input {
        let SnapshotFile { metadata, file_bytes, hash } = file;
        let key = SnapshotFileId { index: metadata.index, term: metadata.term, file_bytes, hash };
        let mut slot = self.staging.lock();
        // Drop the previous transfer first, so that a new transfer of the same file can resume
        // where it stopped.
        drop(slot.take());
        match self.snapshots.receive(key) {
            Ok(stage) => {
                let stored_bytes = stage.received_bytes();
                *slot = Some(stage);
                Input::Staged { hash, stored_bytes }
            }
            Err(error) => snapshot_failed(&error, Some(hash)),
        }
    }

    fn stage_chunk(&self, hash: u64, offset: u64, bytes: &[u8]) -> Option<Input> {
        let mut slot = self.staging.lock();
        let stage = slot.as_mut().filter(|stage| stage.id().hash == hash)?;
        // A chunk that would leave a gap belongs to an earlier transfer. It is ignored, and the
        // report states how many bytes are stored.
        if offset <= stage.received_bytes()
            && let Err(error) = stage.write(offset, bytes)
        {
            // Remove the incomplete file, because the log may need its space on the disk.
            slot.take().into_iter().for_each(IncomingSnapshot::discard);
            return Some(snapshot_failed(&error, Some(hash)));
        }
        Some(Input::Staged { hash, stored_bytes: stage.received_bytes() })
    }

    fn finish_stage(&self, hash: u64) -> Input {
        let mut slot = self.staging.lock();
        let restored = match slot.as_mut().filter(|stage| stage.id().hash == hash) {
            Some(stage) => stage
                .finish()
                .and_then(|(head, sections)| StateMachine::restore(sections, &head.metadata))
                .map(Box::new),
            None => Err(Error::corrupt("the staged snapshot is missing")),
        };
        match restored {
            Ok(machine) => Input::StageReady { hash, machine },
            Err(error) if error.is_io() => {
                // After a failed sync, the file must not be used again.
                slot.take().into_iter().for_each(IncomingSnapshot::discard);
                snapshot_failed(&error, Some(hash))
            }
            Err(error) => {
                *slot = None;
                Input::StageFailed { hash, reason: error.to_string() }
            }
        }
    }
}

/// Returns the error for a full job queue, which means that the snapshot thread is stuck.
pub fn stuck_worker_error() -> Error {
    let text = format!("the snapshot thread is stuck: {MAX_SNAPSHOT_JOBS} jobs are queued");
    Error::new(ErrorKind::Halted, text)
}

/// Returns the report that a snapshot could not be written.
///
/// `received` is the hash of the snapshot if another member sent it.
fn snapshot_failed(error: &Error, received: Option<u64>) -> Input {
    Input::SnapshotFailed { received, reason: error.to_string() }
}

/// Returns the header of the snapshot file for a state snapshot.
pub fn snapshot_head(snapshot: &StateSnapshot) -> SnapshotHeader {
    SnapshotHeader {
        cluster: snapshot.cluster(),
        metadata: snapshot.metadata().clone(),
        revision: snapshot.revision(),
        compacted: snapshot.compacted(),
    }
}

/// Returns the description of a stored snapshot in the form that the replica uses.
pub(super) fn snapshot_file(info: SnapshotInfo) -> SnapshotFile {
    SnapshotFile { metadata: info.metadata, file_bytes: info.file_bytes, hash: info.hash }
}
