//! Passes the results of snapshot jobs from the disk to the responsible components.

use super::Snapshots;
use crate::base::ids::NodeId;
use crate::cluster::consensus::{Consensus, Message};
use crate::cluster::io::{Output, SnapshotInput};
use crate::cluster::members::{Admission, ReplicaEnd, Standings};
use crate::cluster::replication::RaftReplica;
use crate::cluster::replication::apply::ApplyQueue;
use crate::cluster::replication::disk::{DiskSpace, DiskState};
use crate::cluster::replication::leadership::resign;
use crate::cluster::replication::value_reads::ValueReads;
use crate::cluster::replication::{Context, ServingState};
use crate::state_machine::StateMachine;

/// The limit on the size of the unapplied entries while the next committed entry waits for values
/// from the disk. Above this limit, the member accepts no new entries.
const MAX_WAITING_BYTES: u64 = 64 << 20;

/// Drives the taking and transfer of snapshots, and keeps disk space free for the next snapshot.
pub struct SnapshotHandler<'a> {
    cx: &'a mut Context,
    machine: &'a mut StateMachine,
    disk: &'a mut DiskState,
    values: &'a ValueReads,
    consensus: &'a mut Consensus,
    snapshots: &'a mut Snapshots,
    apply_queue: &'a ApplyQueue,
    admission: &'a mut Admission,
    standings: &'a Standings,
}

impl<'a> SnapshotHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, values, .. } = serving;
        let RaftReplica { consensus, snapshots, apply_queue, admission, health, .. } = replica;
        let standings = &health.standings;
        Self { cx, machine, disk, values, consensus, snapshots, apply_queue, admission, standings }
    }

    /// Handles the result of a snapshot job.
    ///
    /// If a received snapshot is now complete, returns its sender and the Raft message that
    /// installs it.
    pub fn on_report(&mut self, report: SnapshotInput) -> Option<(NodeId, Message)> {
        let Self { cx, snapshots, machine, .. } = self;
        match report {
            SnapshotInput::Failed { received, reason } => {
                snapshots.on_failed(cx, received, reason);
                // If a follower is waiting for the snapshot that this leader failed to write, hand
                // over the leadership. Another leader may be able to write a snapshot.
                if received.is_none() && snapshots.is_requested {
                    resign(cx, machine, self.consensus, self.standings);
                }
            }
            SnapshotInput::Taken { file, files, oldest_retained } => {
                machine.set_files(files);
                snapshots.on_taken(cx, self.consensus, *file);
                cx.push(Output::ReleaseLog(oldest_retained));
                cx.push(Output::RemoveUnused);
            }
            SnapshotInput::ChunkRead { to, transfer, offset, bytes } => {
                snapshots.on_chunk_read(cx, to, transfer, offset, bytes);
            }
            SnapshotInput::ChunkLost { to, transfer } => snapshots.on_chunk_lost(cx, to, transfer),
            SnapshotInput::RecordsRead { to, request, records } => {
                snapshots.on_records_read(cx, to, request, records);
            }
            SnapshotInput::Staged { hash, stored_bytes } => {
                snapshots.on_staged(cx, machine, hash, stored_bytes);
            }
            SnapshotInput::RecordsWanted { hash, positions } => {
                snapshots.on_records_wanted(cx, hash, positions);
            }
            SnapshotInput::StageReady { hash, file, machine } => {
                return snapshots.on_stage_ready(hash, *file, *machine);
            }
            SnapshotInput::Contradicted { reason } => {
                cx.report(move |cluster, member| {
                    tracing::error!(
                        %cluster, member, reason,
                        "the records of this member contradict a snapshot: it stops serving"
                    );
                });
                self.admission.end(ReplicaEnd::Diverged);
            }
            SnapshotInput::StageFailed { hash, reason } => {
                snapshots.on_stage_failed(cx, hash, reason);
            }
        }
        None
    }

    /// Checks whether the history files need a rewrite, and whether the disk lags. Runs each tick.
    pub fn tick(&mut self) {
        let has_own_files = self.snapshots.has_own_files(self.cx, self.machine);
        let Self { cx, snapshots, values, disk, .. } = self;
        let mvcc = self.machine.mvcc();
        if has_own_files {
            snapshots.check_freed(cx, mvcc);
        }
        let max_waiting = MAX_WAITING_BYTES.min(cx.settings.buffers.buffer_bytes() as u64);
        let is_apply_overdue = values.entry.is_some_and(|entry| {
            cx.now.since(entry.since) >= cx.settings.election
                || self.apply_queue.exceeds(max_waiting)
        });
        disk.set_backlog(cx, has_own_files && snapshots.is_overdue(cx, mvcc), is_apply_overdue);
        snapshots.catch_ups.forget_finished(cx, self.consensus, snapshots.index());
        self.consensus.set_disk_overdue(disk.is_overdue());
        self.check_space();
    }

    /// Compares the free disk space with what the next snapshot needs, and reacts if space is
    /// short.
    ///
    /// Runs once per tick, and after each measurement of the free space.
    pub fn check_space(&mut self) {
        let has_own_files = self.snapshots.has_own_files(self.cx, self.machine);
        let Self { cx, snapshots, disk, machine, .. } = self;
        let mvcc = machine.mvcc();
        let was_full = disk.is_full();
        disk.set_needed(cx, if has_own_files { snapshots.next_bytes(mvcc) } else { 0 });
        // The log measures the free space only as it grows. A member that waits for a snapshot
        // writes no log, so a failed snapshot may be its only sign that the disk has filled up.
        if disk.space > DiskSpace::Ample || snapshots.failure.is_some() {
            disk.measure_if_due(cx, snapshots.index());
        }
        if let Some(free_bytes) = disk.free_bytes {
            snapshots.retry_if_room(cx, free_bytes);
        }
        if has_own_files {
            snapshots.check_space(cx, mvcc, disk);
        }
        if disk.is_full() != was_full {
            self.report_disk();
        }
    }

    /// Reports full disks. Transfers the leadership if this leader is short of disk space and a
    /// majority of the voters has more room.
    pub fn report_disk(&mut self) {
        if self.disk.report(self.cx, &self.machine.conf().voters) {
            resign(self.cx, self.machine, self.consensus, self.standings);
        }
    }
}
