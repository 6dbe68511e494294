//! Snapshots: when this member takes one, and the transfer to followers that need one.
//!
//! A follower needs a snapshot if it lacks log entries that the leader has discarded. The `raft`
//! crate requests the snapshot, and then sends the follower nothing else until it learns the
//! result. Every transfer must therefore report a result, even if it fails. The snapshot file,
//! which is small, is sent in chunks. The follower then fetches the records that it lacks:
//!
//! ```text
//! leader (outgoing.rs)                     follower (incoming.rs)
//!   offer(transfer, file)           ─────►  stage(file): how much of it is stored already?
//!                                   ◄─────  ack(stored = 0, or more after an interrupted transfer)
//!   chunk(0) chunk(1) .. window     ─────►  stored, in order
//!   chunk(n)                        ─────►  complete: verify, and find the missing records
//!                                   ◄─────  fetch(positions)                      (records.rs)
//!   records                         ─────►  complete: decode, pass a message to Raft
//!                                   ◄─────  ack(done)
//!   report_snapshot(sent)
//! ```
//!
//! The receiver tells its consensus about the snapshot only when all of it is stored and verified.
//! After a lost envelope, the sender repeats its offer, and continues at the offset that the
//! receiver reports.
//!
//! Each snapshot file repeats all leases, attributes, dedup windows and record positions. To limit
//! that cost, [`Snapshots::take_if_due`] waits until the log is as large as the last file. Unlike a
//! higher `snapshot_count`, this works for files of any size. Incremental files would be smaller,
//! but a restart would need a whole chain of them, and corruption of one file would break all later
//! files.

mod catch_ups;
mod handler;
mod incoming;
mod outgoing;
mod records;

use std::sync::Arc;
use std::time::Duration;

use self::catch_ups::CatchUps;
pub use self::handler::SnapshotHandler;
use self::incoming::IncomingTransfer;
#[cfg(any(test, feature = "internals"))]
pub use self::incoming::MAX_PENDING_CHUNKS;
#[cfg(any(test, feature = "internals"))]
pub use self::outgoing::MAX_PENDING_READS;
pub use self::outgoing::OutgoingTransfer;
#[cfg(any(test, feature = "internals"))]
pub use self::records::MAX_READS_PER_MEMBER;
use super::disk::{DiskSpace, DiskState};
use crate::base::ids::{BootId, Index, NodeId, Revision};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::{VecMap, VecSet};
use crate::cluster::consensus::{Consensus, Message};
use crate::cluster::io::{Output, SnapshotFile};
use crate::cluster::replication::context::Context;
use crate::mvcc::{Mvcc, ValueFiles};
use crate::state_machine::StateMachine;

/// The number of bytes of freed records that the history files may hold without causing a cleanup
/// snapshot.
const MIN_FREED_BYTES: u64 = 1 << 20;

/// The maximum size of the values that no snapshot has saved yet. The actual limit is the larger of
/// this constant and eight times `snapshot_log_bytes`. Writes are refused if the unsaved values
/// exceed that limit and the values in memory also exceed `value_memory_bytes`.
const MAX_UNSAVED_BYTES: u64 = 256 << 20;

/// The number of chunks that a sender may send without an acknowledgement.
const WINDOW_CHUNKS: u64 = 4;

/// The snapshots of this member and their transfers. See the module documentation.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// The newest durable snapshot.
    pub saved: Option<SnapshotFile>,
    /// Set while a snapshot is being written.
    writing: Option<SnapshotInProgress>,
    /// The value of [`Mvcc::written_value_bytes`] when the snapshot `saved` was taken.
    saved_value_bytes: u64,
    /// When the last snapshot was started.
    started_at: Instant,
    /// The value of [`Mvcc::collected`] when the last snapshot was started.
    collected: Option<Revision>,
    /// Whether a repair needs a snapshot that has not started yet. The snapshot saves the restored
    /// values, and replaces the corrupt files.
    pub is_repair_unsaved: bool,
    /// Whether a snapshot is due because it would free much disk space, or replace a corrupt file.
    is_cleanup_due: bool,
    /// Whether a follower needs a newer snapshot than `saved`.
    pub is_requested: bool,
    /// Bytes of log entries applied since the last snapshot was started.
    pub log_bytes: u64,
    /// When snapshots may be attempted again, after a snapshot could not be stored.
    pub retry_at: Instant,
    /// Whether the snapshot that failed last was a received one. Only then do offers wait for
    /// `retry_at`: the leader's snapshot may fit on a disk on which this member's own never will.
    has_receiving_failed: bool,
    /// Whether the last offer of a snapshot had to wait for `retry_at`.
    has_ignored_offer: bool,
    /// The delay between the last failed snapshot and the next one.
    retry_delay: Duration,
    /// The free disk space just before the latest (or imminent) attempt to store a snapshot. After
    /// a failure, `retry_if_room` compares it with the current free space.
    free_bytes: u64,
    /// Why the last snapshot could not be stored. The next stored snapshot clears it.
    pub failure: Option<String>,
    /// The id of the last outgoing transfer.
    last_transfer: u64,
    /// The id of the last `FetchRecords` request that this member sent for an incoming snapshot.
    last_request: u64,
    /// The `FetchRecords` requests that this member is serving from its disk, as pairs of sender
    /// and request id.
    pub reading: VecSet<(NodeId, u64)>,
    pub outgoing: VecMap<NodeId, OutgoingTransfer>,
    pub catch_ups: CatchUps,
    pub incoming: Option<IncomingTransfer>,
    /// The results of outgoing transfers that have not been reported to consensus yet.
    pub results: Vec<TransferResult>,
}

/// How the transfer of a snapshot to a member has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferResult {
    pub to: NodeId,
    pub is_sent: bool,
}

/// A snapshot for which the writes of callers wait (`node/driver/member_gate.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaggingSnapshot {
    /// Identifies the snapshot, so that the write queue notices when the next one begins.
    started_at: Instant,
    /// The size of the small writes that need not wait for it.
    pub reserve_bytes: u64,
}

/// Facts about the snapshot that is being written, recorded when it started.
#[derive(Clone, Copy, Debug)]
struct SnapshotInProgress {
    /// The bytes of log entries since the previous snapshot.
    log_bytes: u64,
    /// The value of [`Mvcc::written_value_bytes`] when this snapshot started.
    value_bytes: u64,
    saves_repair: bool,
}

impl Snapshots {
    /// Creates the state without a snapshot. `boot` makes transfer ids unique across restarts.
    pub fn new(boot: BootId) -> Self {
        Self {
            last_transfer: u64::from(boot.count) << 40,
            last_request: u64::from(boot.count) << 31,
            ..Self::default()
        }
    }

    /// Returns the index of the newest snapshot. Without one, this is the start of the log.
    pub fn index(&self) -> Index {
        self.saved.as_ref().map_or(Index::new(1), |saved| saved.metadata.index)
    }

    /// Returns whether `machine`'s history files belong to this member rather than to the member's
    /// predecessor.
    pub fn has_own_files(&self, cx: &Context, machine: &StateMachine) -> bool {
        self.saved.is_some() && cx.owns(machine)
    }

    /// Returns whether no snapshot can be taken now.
    pub fn is_busy(&self, cx: &Context) -> bool {
        self.writing.is_some() || self.incoming.is_some() || cx.now < self.retry_at
    }

    /// Takes a snapshot if the log since the last one is long, or if a follower needs one.
    ///
    /// After `snapshot_count` entries, a snapshot is due only if the log is also at least as large
    /// as the last snapshot file. That file can be large, because it lists all leases and the
    /// position of each record. With only the entry count as a limit, it would be rewritten too
    /// often.
    pub fn take_if_due(&mut self, cx: &mut Context, machine: &StateMachine) {
        // Saturate, because a member without a state has applied index 0, while `self.index()` is
        // 1.
        let entries = machine.applied().0.get().saturating_sub(self.index().get());
        let is_long = self.log_bytes >= self.saved.as_ref().map_or(0, |saved| saved.file_bytes);
        // Also consider the unsaved values. A put that keeps the key's existing value has a short
        // log entry, but still writes the whole value.
        let new_bytes = self.log_bytes.max(self.unsaved_value_bytes(machine.mvcc()));
        // After a format upgrade, take a snapshot in the new format. It makes the previous release
        // refuse the data directory, and lets the next release accept it.
        let has_risen = self.saved.as_ref().is_some_and(|saved| saved.format < machine.format());
        // Without new entries, a repair or cleanup snapshot would get the same file name as the
        // last snapshot. So postpone it while a follower may be receiving that file.
        let is_upkeep_due = (self.is_repair_unsaved || self.is_cleanup_due)
            && (entries > 0 || self.outgoing.is_empty());
        // `is_requested` counts even without new entries, because a follower may have rejected the
        // last snapshot as corrupt.
        let is_due = self.is_requested
            || has_risen
            || is_upkeep_due
            || (entries > 0 && new_bytes >= cx.settings.snapshot_log_bytes)
            || (entries > 0 && entries >= cx.settings.snapshot_count && is_long);

        if is_due && !self.is_busy(cx) {
            self.writing = Some(SnapshotInProgress {
                log_bytes: std::mem::take(&mut self.log_bytes),
                value_bytes: machine.mvcc().written_value_bytes(),
                saves_repair: std::mem::take(&mut self.is_repair_unsaved),
            });
            self.started_at = cx.now;
            self.is_cleanup_due = false;
            self.collected = machine.mvcc().collected();
            cx.push(Output::TakeSnapshot(Box::new(machine.snapshot())));
        }
    }

    /// Sets `is_cleanup_due` if the history files need a rewrite. Runs once per tick.
    pub fn check_freed(&mut self, cx: &Context, mvcc: &Mvcc) {
        let needs_rewrite = |files: Arc<dyn ValueFiles>| {
            let is_mostly_freed =
                files.record_bytes() > 2 * mvcc.stats().bytes as u64 + MIN_FREED_BYTES;
            // If a file is corrupt and GC has advanced, the corrupt values may no longer be needed.
            // A snapshot would then drop that file.
            let may_be_needless = mvcc.collected() != self.collected && files.is_corrupt();
            files.is_rewrite_overdue()
                || ((is_mostly_freed || may_be_needless) && mvcc.is_gc_complete())
        };
        self.is_cleanup_due = !self.is_busy(cx)
            && cx.now.since(self.started_at) >= cx.settings.give_up_timeout()
            && mvcc.files().is_some_and(needs_rewrite);
    }

    /// Estimates the disk space that is still needed to save all applied entries in snapshots.
    pub fn next_bytes(&self, mvcc: &Mvcc) -> u64 {
        let log_bytes = self.log_bytes + self.writing.map_or(0, |writing| writing.log_bytes);
        // A history file stores each key twice, so the result below adds a quarter to `records`.
        let records = log_bytes.max(self.unsaved_value_bytes(mvcc));
        // Allow room for rewriting a history file, because only a rewrite frees the space of
        // deleted data.
        let rewrite = mvcc.files().map_or(0, |files| files.largest_file_bytes() / 2);
        records + records / 4 + rewrite + self.saved.as_ref().map_or(0, |saved| saved.file_bytes)
    }

    /// Sets `is_cleanup_due` if the disk is short of space and a snapshot would free some.
    pub fn check_space(&mut self, cx: &Context, mvcc: &Mvcc, disk: &DiskState) {
        let space = disk.space;
        if space == DiskSpace::Ample || self.is_busy(cx) {
            return;
        }
        let age = cx.now.since(self.started_at);
        let margin = cx.settings.disk_margin_bytes;
        let kept = mvcc.stats().bytes as u64;
        let files = mvcc.files();
        let has_freed = files
            .is_some_and(|files| files.record_bytes() > kept + kept / 7 + margin / 16)
            && mvcc.is_gc_complete();
        // While space is low, take another snapshot after a pause, because it can free more. The
        // last snapshot may have lacked room to rewrite a file, may have ended in the middle of a
        // log segment, or may have kept an older snapshot for a transfer.
        let pause = match self.log_bytes {
            bytes if bytes >= margin / 32 => cx.settings.election,
            0 if !has_freed => timeouts::IDLE_CLEANUP.of(cx.settings.election),
            _ => cx.settings.give_up_timeout(),
        };
        // Until a snapshot is complete, new data takes space in both the log and the history files.
        // A member whose space is low still takes the entries of the others.
        let has_spare_margin = space == DiskSpace::Tight && disk.spare_margins(cx) != Some(0);
        let max_unsaved = if has_spare_margin { margin / 4 } else { margin / 8 };
        self.is_cleanup_due |= self.log_bytes.max(self.unsaved_value_bytes(mvcc)) >= max_unsaved
            || (has_freed && mvcc.collected() != self.collected && age >= cx.settings.election)
            || (space >= DiskSpace::Low && age >= pause);
    }

    /// Returns whether callers would fill a small disk before a snapshot frees space.
    ///
    /// The limits exceed those of [`check_space`](Self::check_space), so a snapshot is running, or
    /// starts with the next tick.
    fn would_fill_disk(&self, cx: &Context, disk: &DiskState) -> bool {
        let max_unsaved = match disk.spare_margins(cx) {
            Some(0) => cx.settings.disk_margin_bytes / 7,
            Some(1) => cx.settings.disk_margin_bytes / 3,
            _ => return false,
        };
        match self.writing {
            Some(writing) => writing.log_bytes + self.log_bytes > max_unsaved,
            None => self.saved.is_some() && !self.is_busy(cx) && self.log_bytes > max_unsaved,
        }
    }

    /// Returns whether a snapshot runs, and the unsaved values exceed their limit.
    fn is_memory_full(&self, cx: &Context, mvcc: &Mvcc) -> bool {
        self.writing.is_some() && self.unsaved_value_bytes(mvcc) > cx.settings.throttle_bytes
    }

    /// Returns whether the entries in `append` must wait for the running snapshot.
    ///
    /// The leader sends a backlog at the speed of the link, which can be much faster than the disk.
    /// A small backlog does not wait, because the renewals of this member would wait with it. The
    /// pause is limited, because the quorum may need this member.
    pub fn pauses_catch_up(&self, cx: &Context, mvcc: &Mvcc, append: &Message) -> bool {
        let is_recent = cx.now.since(self.started_at) < cx.settings.election;
        let is_large = || append.backlog_bytes() > cx.settings.throttle_bytes;
        self.is_memory_full(cx, mvcc) && is_recent && is_large()
    }

    /// Returns whether a snapshot has yet to replace the files that were repaired.
    pub fn is_saving_repair(&self) -> bool {
        self.is_repair_unsaved || self.writing.is_some_and(|writing| writing.saves_repair)
    }

    /// Returns whether so many values are unsaved that the member must refuse new data.
    pub fn is_overdue(&self, cx: &Context, mvcc: &Mvcc) -> bool {
        let limit = MAX_UNSAVED_BYTES.max(cx.settings.snapshot_log_bytes.saturating_mul(8));
        self.unsaved_value_bytes(mvcc) > limit
            && mvcc.value_bytes() > cx.settings.value_memory_bytes
    }

    /// Returns the snapshot for which writes wait, if callers write faster than the snapshots free
    /// a small disk or the memory. A value can leave the memory only after a snapshot has saved it.
    pub fn lagging(&self, cx: &Context, mvcc: &Mvcc, disk: &DiskState) -> Option<LaggingSnapshot> {
        if let Some(started_at) = disk.data_writes_wait_since() {
            // The snapshot that frees the space can be that of another member.
            return Some(LaggingSnapshot { started_at, reserve_bytes: 0 });
        }
        let throttle_bytes = cx.settings.throttle_bytes;
        let reserve_bytes = if self.would_fill_disk(cx, disk) {
            (cx.settings.disk_margin_bytes / 32).min(throttle_bytes / 4)
        } else if self.is_memory_full(cx, mvcc) {
            throttle_bytes / 4
        } else {
            return None;
        };
        Some(LaggingSnapshot { started_at: self.started_at, reserve_bytes })
    }

    fn unsaved_value_bytes(&self, mvcc: &Mvcc) -> u64 {
        // Saturate, because the two counts can belong to different states: after this node becomes
        // a new member, the old member's state stays in memory until a snapshot replaces it.
        mvcc.written_value_bytes().saturating_sub(self.saved_value_bytes)
    }

    /// Handles the report that this member's snapshot in progress has become durable.
    pub fn on_taken(&mut self, cx: &mut Context, consensus: &mut Consensus, file: SnapshotFile) {
        let SnapshotInProgress { log_bytes, value_bytes, .. } =
            self.writing.take().expect("a snapshot was being written");
        self.saved_value_bytes = value_bytes;
        self.is_requested = false;
        let index = file.metadata.index;
        let bytes = file.file_bytes;
        // Saturate, because a newer snapshot may have been installed while this one was being
        // written.
        let entries = index.get().saturating_sub(self.index().get());
        cx.report(move |cluster, member| {
            tracing::info!(%cluster, member, %index, bytes, "saved a snapshot");
        });
        self.set_saved(consensus, file);

        // Keep some entries from before the snapshot for members that lag slightly. Limit their
        // number so that, at the average entry size, they take at most a quarter of
        // `snapshot_log_bytes`.
        let bytes_per_entry = (log_bytes / entries.max(1)).max(1);
        let max_entries = cx.settings.snapshot_log_bytes / 4 / bytes_per_entry;
        let kept = cx.settings.snapshot_catchup_entries.min(max_entries);
        let upto = Index::new(index.get().saturating_sub(kept));
        let needed = self.catch_ups.entries_needed_after(cx, consensus, &self.outgoing);
        consensus.discard(needed.map_or(upto, |needed| upto.min(needed)));
    }

    pub fn set_saved(&mut self, consensus: &mut Consensus, file: SnapshotFile) {
        consensus.snapshot_saved(file.metadata.clone());
        self.saved = Some(file);
        self.retry_at = Instant::default();
        self.retry_delay = Duration::ZERO;
        self.failure = None;
    }

    /// Handles the failure to store a snapshot, and delays the next attempt.
    ///
    /// `received` is the hash of the incoming snapshot that failed, or `None` if this member's own
    /// snapshot failed.
    pub fn on_failed(&mut self, cx: &Context, received: Option<u64>, reason: String) {
        self.failure = Some(reason.clone());
        self.has_receiving_failed = received.is_some();
        cx.report(move |cluster, member| {
            tracing::warn!(%cluster, member, reason, "cannot write a snapshot: retrying later");
        });
        match received {
            // Drop the transfer. The sender will offer the snapshot again.
            Some(hash) => {
                self.incoming.take_if(|incoming| incoming.file.hash == hash);
            }
            None => {
                let failed = self.writing.take().expect("a snapshot was being written");
                self.log_bytes += failed.log_bytes;
                self.is_repair_unsaved |= failed.saves_repair;
            }
        }
        let election = cx.settings.election;
        self.retry_delay =
            (self.retry_delay * 2).clamp(election, timeouts::MAX_SNAPSHOT_RETRY.of(election));
        self.retry_at = cx.now.after(self.retry_delay);
    }

    /// Ends the delay after a failure if the disk has more room now. Runs at least once per tick.
    ///
    /// The comparison is with the free space before the failed attempt. The attempt deletes its own
    /// partial files, and that freed space must not count as new room.
    pub fn retry_if_room(&mut self, cx: &Context, free_bytes: u64) {
        if self.writing.is_some() || self.incoming.is_some() {
            return;
        }
        if free_bytes.saturating_sub(self.free_bytes) > cx.settings.disk_margin_bytes / 4 {
            self.retry_at = self.retry_at.min(cx.now);
            // If the disk fills up again during the attempt, a return to this much free space does
            // not count as more room. A long delay would then not end early, so start a short one.
            self.retry_delay = Duration::ZERO;
        }
        if self.retry_at <= cx.now.after(cx.settings.heartbeat) {
            self.free_bytes = free_bytes;
        }
    }
}

/// Returns the size of a snapshot chunk: a quarter of the largest envelope.
///
/// The chunks are this small so that they do not delay other envelopes for long.
fn chunk_bytes(max_envelope_bytes: usize) -> u32 {
    u32::try_from(max_envelope_bytes / 4).expect("the settings limit an envelope")
}

#[cfg(test)]
mod tests;
