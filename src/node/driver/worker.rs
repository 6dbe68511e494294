//! The jobs of the snapshot thread: all slow work with snapshots and history files.

use std::sync::Arc;

use super::directory::{create_member, first_state};
use super::disk_io::{
    AMPLE_MARGINS, SharedWal, Staging, snapshot_file, snapshot_head, snapshot_sections,
};
use super::restore::read_snapshot;
use crate::base::escaped::Escaped;
use crate::base::ids::NodeId;
use crate::cluster::envelope::{FetchedRecords, MAX_FETCHED_RECORDS};
use crate::cluster::io::{Input, Output, RecordsRead, ReplicaInput, SnapshotFile, SnapshotInput};
use crate::cluster::members::{MemberInput, MemberPlan, OldFiles};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::PinnedHistory;
use crate::state_machine::StateSnapshot;
use crate::storage::{
    CatchUp, IncomingSnapshot, LoadError, LockedDirs, RecordList, SnapshotFileId, SnapshotStore,
    encode_records,
};

/// The minimum of `max_old_bytes`. Freeing less than this is not worth removing a snapshot early.
const MIN_OLD_BYTES: u64 = 1 << 20;

/// Runs the jobs of the snapshot thread. It owns the state of the snapshot that is being received.
pub struct SnapshotWorker {
    snapshots: SnapshotStore,
    staging: Staging,
    wal: SharedWal,
    dirs: Arc<LockedDirs>,
    name: String,
    /// The number of bytes that values may take in memory.
    value_budget: u64,
    has_memory_budget: bool,
    /// The maximum size of the history files that only older snapshots need.
    max_old_bytes: u64,
    /// The disk space to keep free, in addition to the space that the next snapshot needs.
    margin_bytes: u64,
    /// The records collected so far for the snapshot that is being received. After an interrupted
    /// transfer they are kept, so that the next transfer can reuse them.
    catch_up: Option<CatchUp>,
    /// The history of this member, which the snapshot that is being received must continue.
    replaced: Option<Box<PinnedHistory>>,
    /// The member whose divergence the disk has failed to record.
    unrecorded_divergence: Option<NodeId>,
    /// The size of the snapshot that is being received, as far as it is known.
    received_bytes: u64,
    /// Whether the restore of the last received snapshot failed. This member's own records may then
    /// be unreadable, so the next transfer does not reuse them. A failure for lack of resources
    /// (`is_exhausted`) does not count.
    distrusts_own_records: bool,
}

impl SnapshotWorker {
    pub(super) fn new(
        wal: SharedWal,
        staging: Staging,
        dirs: Arc<LockedDirs>,
        config: &Config,
    ) -> Self {
        // Each snapshot appends about `snapshot_log_bytes` to the history files, and may rewrite
        // the same amount again. Hence the factor 2.
        let max_old_bytes =
            config.effective_snapshot_log_bytes().saturating_mul(2 * config.max_snapshots as u64);
        let worker = Self {
            snapshots: dirs.snapshots.clone(),
            staging,
            wal,
            dirs,
            name: config.name.clone(),
            value_budget: config.effective_value_memory_bytes(),
            has_memory_budget: config.buffer_budget().is_set(),
            max_old_bytes: max_old_bytes.max(MIN_OLD_BYTES),
            margin_bytes: config.disk_margin_bytes(),
            catch_up: None,
            replaced: None,
            unrecorded_divergence: None,
            received_bytes: 0,
            distrusts_own_records: false,
        };
        // Remove unused files only if the log is open. Otherwise the member cannot use its data,
        // and its files must stay untouched.
        if worker.wal.lock().is_some() {
            worker.snapshots.remove_unused(u64::MAX);
        }
        worker
    }

    /// Runs one job and returns the report for the core, if the job has one.
    ///
    /// If `should_stop` returns true while a snapshot is being written, the job stops after the
    /// current megabyte. A disk failure is normally returned as a report, not as `Err`: the log is
    /// not affected, so the core can retry later. An `Err` means that `job` is not a snapshot job,
    /// or that a new member's files are incomplete. The node must then halt.
    pub fn run_job(
        &mut self,
        job: Output,
        should_stop: impl Fn() -> bool,
    ) -> Result<Option<Input>> {
        match job {
            Output::TakeSnapshot(snapshot) => Ok(self.take_snapshot(*snapshot, &should_stop)),
            Output::ReadChunk { to, transfer, index, offset, len } => {
                Ok(Some(match self.snapshots.read_at(index, offset, len as usize) {
                    Ok(bytes) => SnapshotInput::ChunkRead { to, transfer, offset, bytes }.into(),
                    Err(error) => {
                        // After this report, the leader sends a newer snapshot.
                        tracing::debug!(
                            error = %Escaped(&error),
                            "a snapshot was deleted while it was being sent"
                        );
                        SnapshotInput::ChunkLost { to, transfer }.into()
                    }
                }))
            }
            Output::Stage(file) => Ok(Some(self.stage(*file))),
            Output::StageChunk { hash, offset, bytes } => {
                Ok(self.stage_chunk(hash, offset, &bytes))
            }
            Output::StageFinish { hash, base } => Ok(Some(self.stage_list(hash, base))),
            Output::StageRecords { hash, records } => Ok(Some(self.stage_records(hash, &records))),
            Output::ReadRecords(read) => Ok(Some(read_records(*read))),
            Output::ReadValues(read) => Ok(Some(read.run())),
            Output::Scrub { files, step } => {
                self.snapshots.scrub(&*files, step);
                drop(files);
                // A history file cannot be removed while it is being read, even if no snapshot
                // lists it any more. Remove such leftover files now.
                self.snapshots.remove_unused(u64::MAX);
                Ok(Some(Input::Replica(ReplicaInput::Scrubbed)))
            }
            Output::RemoveUnused => {
                self.remove_old(false);
                Ok(None)
            }
            Output::Unstage { hash } => {
                let mut slot = self.staging.lock();
                drop(slot.take_if(|stage| stage.id().hash == hash));
                Ok(None)
            }
            Output::MarkOutdated(id) => {
                // A failure is tolerable: after a restart, the other members must then detect again
                // that this directory is an old copy.
                if let Err(error) = self.dirs.mark_outdated(id) {
                    tracing::debug!(
                        error = %Escaped(&error), "cannot mark the data directory as an old copy"
                    );
                }
                Ok(Some(MemberInput::Marked.into()))
            }
            Output::MarkCopy => {
                // A failure is tolerable: after a restart, the leader tells this node again if the
                // original still runs.
                if let Err(error) = self.dirs.mark_copy() {
                    tracing::debug!(
                        error = %Escaped(&error), "cannot mark the data directory as a copy"
                    );
                }
                Ok(None)
            }
            Output::MarkDiverged(id) => {
                // A failure is tolerable: after a restart, a state check must then detect the
                // divergence again.
                if let Err(error) = self.dirs.mark_diverged(id) {
                    tracing::debug!(
                        error = %Escaped(&error), "cannot mark the data directory as diverged"
                    );
                    self.unrecorded_divergence = Some(id);
                }
                Ok(Some(MemberInput::Marked.into()))
            }
            Output::MarkForked(id) => {
                // A failure is tolerable: after a restart, the log or the snapshot of the leader
                // shows the difference again.
                if let Err(error) = self.dirs.mark_forked(id) {
                    tracing::debug!(
                        error = %Escaped(&error), "cannot mark the data directory as forked"
                    );
                }
                Ok(Some(MemberInput::Marked.into()))
            }
            Output::ForgetHealing => {
                // If this fails, the next boot tries again.
                if let Err(error) = self.dirs.set_healed(false) {
                    tracing::debug!(
                        error = %Escaped(&error), "cannot remove the mark of the last healing"
                    );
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

    /// Returns the ids of the history files that the snapshots list.
    ///
    /// Returns `None` while records are being received from the leader, because no snapshot lists
    /// their files yet.
    #[cfg(any(test, feature = "internals"))]
    pub fn listed_files(&self) -> Option<Vec<u64>> {
        let listed = self.snapshots.listed_files().ok().filter(|_| self.catch_up.is_none())?;
        Some(listed.iter().flat_map(crate::base::vec_map::VecMap::keys).copied().collect())
    }

    fn create_member(&mut self, plan: &MemberPlan) -> Result<Input> {
        let state = match first_state(self.snapshots.vfs(), plan) {
            Ok(state) => state,
            Err(error) => return Ok(MemberInput::Created(Err(error)).into()),
        };
        let mut wal = self.wal.lock();
        // Close the files of the former member.
        if wal.take().is_some_and(|old| old.is_detached()) {
            self.dirs.create_and_lock()?;
        }
        *self.staging.lock() = None;
        self.catch_up = None;
        self.replaced = None;

        if let OldFiles::SetAside { cluster, .. } = plan.old_files
            && self.dirs.would_replace_unmerged(cluster)?
        {
            let reason = format!("only one set of old files is kept{}", self.set_aside_advice());
            return Ok(MemberInput::NoRoom(reason).into());
        }
        // Without the mark, the old files would not count as unmerged.
        if let Some(id) = self.unrecorded_divergence
            && let Err(error) = self.dirs.mark_diverged(id)
        {
            return Ok(MemberInput::NoRoom(format!("{error}{}", self.set_aside_advice())).into());
        }
        self.unrecorded_divergence = None;

        // A failed creation may be retried only while the new member's files are incomplete. Once
        // they are complete, a retry would set them aside as old files. That would overwrite the
        // former member's files, which were set aside earlier.
        let may_repeat = || match self.dirs.identity() {
            Ok(found) => {
                found.is_none_or(|found| found.owner.incarnation != plan.identity.incarnation)
            }
            Err(error) => error.is_corrupt(),
        };
        match create_member(&self.dirs, &self.name, plan, state.as_ref(), self.value_budget) {
            Ok((new, created)) => {
                *wal = Some(new);
                Ok(MemberInput::Created(Ok(Box::new(created))).into())
            }
            Err(error) if error.is_disk_full() && state.is_none() && may_repeat() => {
                Ok(MemberInput::NoRoom(format!("{error}{}", self.set_aside_advice())).into())
            }
            Err(error) => Err(error),
        }
    }

    fn take_snapshot(
        &mut self,
        snapshot: StateSnapshot,
        should_stop: &dyn Fn() -> bool,
    ) -> Option<Input> {
        // Discard the records of any interrupted snapshot transfer. The member is taking its own
        // snapshot, so it has caught up without them.
        self.catch_up = None;
        self.replaced = None;
        self.dirs.format().raise(snapshot.format());
        let pause = || if should_stop() { Err(Error::closed()) } else { Ok(()) };
        let header = snapshot_head(&snapshot);
        let head = snapshot.head_sections();
        let list = RecordList::new(snapshot.history());
        let saved = self.snapshots.history().save(snapshot.into_history(), &pause);
        let saved = saved.and_then(|files| {
            let info = self.snapshots.write(&header, list.sections(&files).chain(head))?;
            Ok((info, files))
        });
        self.remove_old(saved.as_ref().is_err_and(Error::is_disk_full));
        match saved {
            Ok((info, files)) => Some(
                SnapshotInput::Taken {
                    file: Box::new(snapshot_file(info)),
                    files: Arc::new(files),
                    oldest_retained: self.snapshots.oldest_index().unwrap_or_default(),
                }
                .into(),
            ),
            Err(error) if error.kind() == ErrorKind::Closed => None,
            Err(error) => {
                Some(SnapshotInput::Failed { received: None, reason: error.to_string() }.into())
            }
        }
    }

    /// Removes the unused files, and the older snapshots if they take too much of the disk.
    fn remove_old(&self, is_disk_full: bool) {
        if is_disk_full || self.snapshots.history().free_bytes() < AMPLE_MARGINS * self.margin_bytes
        {
            self.snapshots.prune_older();
        }
        self.snapshots.remove_unused(self.max_old_bytes);
    }

    /// Starts or resumes receiving a snapshot file, and reports how many bytes are already stored.
    fn stage(&mut self, file: SnapshotFile) -> Input {
        let SnapshotFile { metadata, file_bytes, hash, .. } = file;
        self.received_bytes = self.received_bytes.max(file_bytes);
        let key = SnapshotFileId { index: metadata.index, term: metadata.term, file_bytes, hash };
        let mut slot = self.staging.lock();
        // Drop the previous transfer first, so that a new transfer of the same file can resume
        // where it stopped.
        drop(slot.take());
        match self.snapshots.receive(key) {
            Ok(stage) => {
                let stored_bytes = stage.received_bytes();
                *slot = Some(stage);
                SnapshotInput::Staged { hash, stored_bytes }.into()
            }
            Err(error) => self.receive_failed(&error, hash),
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
            if let Some(stage) = slot.take() {
                stage.discard();
            }
            return Some(self.receive_failed(&error, hash));
        }
        Some(SnapshotInput::Staged { hash, stored_bytes: stage.received_bytes() }.into())
    }

    /// Verifies the received file, and starts to collect the records that it lists.
    fn stage_list(&mut self, hash: u64, base: Option<Box<PinnedHistory>>) -> Input {
        self.replaced = base;
        self.continue_stage(hash, |worker, stage| {
            let (header, mut sections) = stage.finish()?;
            let (listed, _) = read_snapshot(&header, &mut sections)?;
            let earlier = worker.catch_up.take();
            let base = worker.replaced.as_deref().filter(|_| !worker.distrusts_own_records);
            worker.snapshots.history().catch_up(header, listed, earlier, base)
        })
    }

    fn stage_records(&mut self, hash: u64, records: &[u8]) -> Input {
        self.continue_stage(hash, |worker, _| {
            let mut catch_up = worker.catch_up.take().ok_or_else(stage_missing)?;
            // Keep half of the margin free, so that the member can still receive a smaller state
            // after keys were deleted.
            let needed = records.len() as u64 + worker.margin_bytes / 2;
            if catch_up.enlarges_state() && worker.snapshots.history().free_bytes() < needed {
                return Err(Error::full_disk("the disk is nearly full"));
            }
            match catch_up.add(records) {
                Err(error) if error.is_invalid() => {
                    // Keep the records received so far. The transfer of the leader's next snapshot
                    // can reuse them, and will ask only for records that the leader still has.
                    worker.catch_up = Some(catch_up);
                    Err(error)
                }
                Err(error) => Err(error),
                Ok(()) => Ok(catch_up),
            }
        })
    }

    /// Runs `step`, then asks for the records that are still missing or decodes the complete
    /// snapshot.
    fn continue_stage(
        &mut self,
        hash: u64,
        step: impl FnOnce(&mut Self, &mut IncomingSnapshot) -> Result<CatchUp>,
    ) -> Input {
        let staging = Arc::clone(&self.staging);
        let mut slot = staging.lock();
        let stage = slot.as_mut().filter(|stage| stage.id().hash == hash).ok_or_else(stage_missing);
        let report = stage.and_then(|stage| {
            let catch_up = step(self, stage)?;
            self.received_bytes = catch_up.sender_bytes.saturating_add(stage.id().file_bytes);
            let positions = catch_up.wanted(MAX_FETCHED_RECORDS);
            if positions.is_empty() {
                return self.decode(stage, catch_up);
            }
            self.catch_up = Some(catch_up);
            Ok(SnapshotInput::RecordsWanted { hash, positions }.into())
        });
        report.unwrap_or_else(|error| {
            // Discard the received file on any error. The error may be a failed sync, after which
            // the file must not be used again.
            if let Some(stage) = slot.take() {
                stage.discard();
            }
            self.replaced = None;
            self.snapshots.remove_unused(u64::MAX);
            if error.kind() == ErrorKind::Io || error.is_disk_full() {
                return self.receive_failed(&error, hash);
            }
            SnapshotInput::StageFailed { hash, reason: error.to_string() }.into()
        })
    }

    /// Builds the report that a received snapshot could not be stored.
    ///
    /// If the disk is full, the report also tells the operator how to make room.
    fn receive_failed(&self, error: &Error, hash: u64) -> Input {
        let mut reason = error.to_string();
        if error.is_disk_full() {
            let needed = self.received_bytes;
            let advice = self.set_aside_advice();
            reason += &format!(": the snapshot needs about {needed} bytes on this disk{advice}");
        }
        SnapshotInput::Failed { received: Some(hash), reason }.into()
    }

    /// Returns advice to delete a former member's files, for an error message. Returns "" if there
    /// are no such files.
    ///
    /// These files may be the last good copy of the data, so only an operator may delete them.
    fn set_aside_advice(&self) -> String {
        let (files, bytes) = self.dirs.set_aside_files();
        if files.is_empty() {
            return String::new();
        }
        if self.dirs.unmerged.is_set() {
            return format!(
                "; the files of a former member take {bytes} bytes, and may have writes that the \
                 cluster lacks: move {} to another disk",
                files.join(" and ")
            );
        }
        format!(
            "; the files of a former member take {bytes} bytes: if the cluster has all its data, \
             delete {}",
            files.join(" and ")
        )
    }

    /// Restores the received state.
    ///
    /// The received file lists the sender's history files. This function therefore replaces the
    /// file with a snapshot that lists this member's own history files.
    fn decode(&mut self, stage: &mut IncomingSnapshot, catch_up: CatchUp) -> Result<Input> {
        let replaced = self.replaced.take();
        // The old state is still in memory, and the backlog of entries follows. So a member with a
        // budget loads no values, unless all of them fit.
        let is_tight = self.has_memory_budget && catch_up.sender_bytes > self.value_budget;
        let value_budget = if is_tight { 0 } else { self.value_budget };
        let loaded = match catch_up.finish(replaced.as_deref(), value_budget) {
            Err(LoadError::Mismatch(error)) => {
                return Ok(SnapshotInput::Contradicted { reason: error.to_string() }.into());
            }
            loaded => loaded.map_err(Error::from),
        };
        let restored = loaded.and_then(|mvcc| {
            let (header, mut sections) = stage.open_sections()?;
            let (_, head) = read_snapshot(&header, &mut sections)?;
            head.restore(mvcc)
        });
        self.distrusts_own_records = restored.as_ref().is_err_and(|error| !error.is_exhausted());
        let machine = Box::new(restored?);
        let files = machine.mvcc().files().expect("the store was restored from files");
        let info = stage.replace(snapshot_sections(&*files, &machine.snapshot()))?;
        Ok(SnapshotInput::StageReady {
            hash: stage.id().hash,
            file: Box::new(snapshot_file(info)),
            machine,
        }
        .into())
    }
}

fn read_records(read: RecordsRead) -> Input {
    let RecordsRead { to, request, positions, files, reader, max_bytes } = read;
    let positions: Vec<_> = positions.iter().collect();
    let records = encode_records(files.as_deref(), &reader, &positions, max_bytes);
    let records = records.map(|(items, is_final)| FetchedRecords { items, is_final });
    SnapshotInput::RecordsRead { to, request, records }.into()
}

fn stage_missing() -> Error {
    Error::corrupt("the staged snapshot is missing")
}
