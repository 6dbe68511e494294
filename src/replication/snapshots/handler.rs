//! Passes the reports of the disk about snapshots to the components that they concern.

use crate::error::Result;
use crate::replication::Replica;
use crate::replication::inbound::ReplicaMessage;
use crate::replication::io::{Input, Output};

/// Entries of this size may wait for values before the member takes no more.
const MAX_WAITING_BYTES: u64 = 64 << 20;

impl Replica {
    pub(in crate::replication) fn handle_snapshot_input(&mut self, input: Input) -> Result<()> {
        let Self { cx, snapshots, machine, .. } = self;
        match input {
            Input::SnapshotFailed { received, reason } => {
                snapshots.on_failed(cx, received, reason);
                // A follower waits for this snapshot, and another leader may be able to write it.
                if received.is_none() && snapshots.is_requested {
                    self.leadership_handler().hand_over();
                }
            }
            Input::SnapshotTaken { file, files, oldest_retained } => {
                machine.set_files(files);
                snapshots.on_taken(cx, &mut self.consensus, file);
                cx.push(Output::ReleaseLog(oldest_retained));
                cx.push(Output::RemoveUnused);
            }
            Input::ChunkRead { to, transfer, offset, bytes } => {
                snapshots.on_chunk_read(cx, to, transfer, offset, bytes);
            }
            Input::ChunkLost { to, transfer } => snapshots.on_chunk_lost(cx, to, transfer),
            Input::RecordsRead { to, request, records } => {
                snapshots.on_records_read(cx, to, request, records);
            }
            Input::Staged { hash, stored_bytes } => {
                snapshots.on_staged(cx, machine, hash, stored_bytes);
            }
            Input::RecordsWanted { hash, positions } => {
                snapshots.on_records_wanted(cx, hash, positions);
            }
            Input::StageReady { hash, file, machine } => {
                if let Some((from, message)) = snapshots.on_stage_ready(hash, file, *machine)
                    && self.admission.is_admitted()
                    && let Some(ReplicaMessage::EntriesLost) =
                        self.envelope_handler().step(from, message)?
                {
                    self.on_outdated();
                }
            }
            Input::StageFailed { hash, reason } => snapshots.on_stage_failed(cx, hash, reason),
            other => unreachable!("not a report about a snapshot: {other:?}"),
        }
        Ok(())
    }

    /// Scrubs, repairs and shrinks the history files, and limits the backlog. Runs once per tick.
    pub(in crate::replication) fn tend_files(&mut self) {
        self.collect_damage();
        self.advance_repair();
        let is_own = self.snapshots.saved.is_some() && self.has_own_state();
        let Self { cx, snapshots, values, repair, disk, .. } = self;
        let mvcc = self.machine.mvcc();
        values.resume(repair.ended());
        if is_own {
            repair.scrub_if_due(cx, mvcc);
            snapshots.check_freed(cx, mvcc);
        }
        let is_apply_overdue = values.entry.is_some_and(|(_, since)| {
            cx.now.since(since) >= cx.settings.election
                || self.apply_queue.exceeds(MAX_WAITING_BYTES)
        });
        disk.set_backlog(cx, is_own && snapshots.is_overdue(cx, mvcc), is_apply_overdue);
        self.consensus.set_disk_overdue(disk.is_overdue());
        self.check_space();
    }

    /// Keeps room on the disk for the next snapshot. Runs once per tick, and after a measurement.
    pub(in crate::replication) fn check_space(&mut self) {
        let is_own = self.snapshots.saved.is_some() && self.has_own_state();
        let Self { cx, snapshots, disk, machine, .. } = self;
        let (mvcc, was_full) = (machine.mvcc(), disk.is_full());
        disk.set_needed(cx, if is_own { snapshots.next_bytes(mvcc) } else { 0 }, snapshots.index());
        if is_own {
            snapshots.check_space(cx, mvcc, disk.space);
        }
        if disk.is_full() != was_full {
            self.report_disk();
        }
    }
}
