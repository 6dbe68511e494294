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
//! Each snapshot file repeats all leases, attributes, dedup windows and positions of records.
//! [`Snapshots::take_if_due`] limits that cost by the size of the log, which suits a file of any
//! size, unlike a higher `snapshot_count`. Files with only the changes would be smaller, but a
//! start would need a chain of them, and damage to one file would break all later ones.

mod handler;
mod incoming;
mod outgoing;
mod records;

use std::sync::Arc;
use std::time::Duration;

pub use self::handler::SnapshotHandler;
use self::incoming::IncomingTransfer;
#[cfg(any(test, feature = "internals"))]
pub use self::incoming::MAX_PENDING_CHUNKS;
#[cfg(any(test, feature = "internals"))]
pub use self::outgoing::MAX_PENDING_READS;
use self::outgoing::OutgoingTransfer;
#[cfg(any(test, feature = "internals"))]
pub use self::records::MAX_READS_PER_MEMBER;
use super::disk::DiskSpace;
use crate::base::ids::{BootId, Index, NodeId, Revision};
use crate::base::time::Instant;
use crate::base::vec_map::{VecMap, VecSet};
use crate::cluster::consensus::Consensus;
use crate::cluster::io::{Output, SnapshotFile};
use crate::cluster::replication::context::Context;
use crate::mvcc::{Mvcc, ValueFiles};
use crate::state_machine::StateMachine;

/// Up to this many bytes of freed records in the history files never cause a snapshot.
const MIN_FREED_BYTES: u64 = 1 << 20;

/// Writes are refused if values of this size wait for a snapshot and exceed the memory for values.
/// The limit is at least eight times `snapshot_log_bytes`.
const MAX_UNSAVED_BYTES: u64 = 256 << 20;

/// The maximum delay before a failed snapshot is retried, in election timeouts.
const MAX_RETRY_DELAY: u32 = 64;

/// The number of chunks that a sender may send without an acknowledgement.
const WINDOW_CHUNKS: u64 = 4;

/// The snapshots of this member and their transfers. See the module documentation.
#[derive(Debug)]
pub struct Snapshots {
    /// The newest durable snapshot.
    pub saved: Option<SnapshotFile>,
    /// Set while a snapshot is being written.
    writing: Option<SnapshotInProgress>,
    /// [`Mvcc::written_value_bytes`] as of `saved`.
    saved_value_bytes: u64,
    /// When the last snapshot was started.
    started_at: Instant,
    /// [`Mvcc::collected`] when the last snapshot was started.
    collected: Option<Revision>,
    /// Values of a damaged file are in memory, and no snapshot has been started since.
    pub is_repair_unsaved: bool,
    /// A snapshot would free much disk space, or replace a damaged one.
    is_cleanup_due: bool,
    /// A follower needs a newer snapshot than `saved`.
    pub is_requested: bool,
    /// Bytes of log entries applied since the last snapshot was started.
    pub log_bytes: u64,
    /// The earliest time of the next snapshot, after one could not be stored.
    pub retry_at: Instant,
    /// The delay between the last failed snapshot and the next one.
    retry_delay: Duration,
    /// The free space of the disk just before the last or the next attempt to store a snapshot.
    free_bytes: u64,
    /// Why the last snapshot could not be stored. The next stored snapshot clears it.
    pub failure: Option<String>,
    /// The number of the last outgoing transfer.
    last_transfer: u64,
    /// The number of the last request for the records of an incoming snapshot.
    last_request: u64,
    /// The requests of other members whose records are being read, by member and request number.
    pub reading: VecSet<(NodeId, u64)>,
    pub outgoing: VecMap<NodeId, OutgoingTransfer>,
    pub incoming: Option<IncomingTransfer>,
    /// The results of outgoing transfers that consensus does not know yet.
    pub results: Vec<TransferResult>,
}

/// How the transfer of a snapshot to a member has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferResult {
    pub to: NodeId,
    pub is_sent: bool,
}

/// What the snapshot that is being written covers.
#[derive(Clone, Copy, Debug)]
struct SnapshotInProgress {
    /// The bytes of log entries since the previous snapshot.
    log_bytes: u64,
    /// [`Mvcc::written_value_bytes`] at its start.
    value_bytes: u64,
    saves_repair: bool,
}

impl Snapshots {
    /// Creates the state without a snapshot. `boot` makes the numbers of transfers unique.
    pub fn new(boot: BootId) -> Self {
        Self {
            saved: None,
            writing: None,
            saved_value_bytes: 0,
            started_at: Instant::default(),
            collected: None,
            is_repair_unsaved: false,
            is_cleanup_due: false,
            is_requested: false,
            log_bytes: 0,
            retry_at: Instant::default(),
            retry_delay: Duration::ZERO,
            free_bytes: 0,
            failure: None,
            last_transfer: u64::from(boot.count) << 40,
            last_request: u64::from(boot.count) << 31,
            reading: VecSet::new(),
            outgoing: VecMap::new(),
            incoming: None,
            results: Vec::new(),
        }
    }

    /// Returns the index of the newest snapshot. Without one, this is the start of the log.
    pub fn index(&self) -> Index {
        self.saved.as_ref().map_or(Index::new(1), |saved| saved.metadata.index)
    }

    /// Returns whether the history files of a state belong to this member, and not to a former one.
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
    /// as the last snapshot file. That file has all leases and the position of each record, so with
    /// a limit on the count alone, a large file would be written again and again.
    pub fn take_if_due(&mut self, cx: &mut Context, machine: &StateMachine) {
        // A member that has no state yet is at index 0.
        let entries = machine.applied().0.get().saturating_sub(self.index().get());
        let is_long = self.log_bytes >= self.saved.as_ref().map_or(0, |saved| saved.file_bytes);
        // A put that keeps its value has a short entry.
        let new_bytes = self.log_bytes.max(self.unsaved_value_bytes(machine.mvcc()));
        // After a raise of the format, the directory needs a snapshot in the new format: the
        // previous release must refuse the directory, and the next release must accept it.
        let has_risen = self.saved.as_ref().is_some_and(|saved| saved.format < machine.format());
        // Without new entries, the new snapshot has the file name of the last snapshot. So wait
        // while a follower may be receiving that file.
        let is_upkeep_due = (self.is_repair_unsaved || self.is_cleanup_due)
            && (entries > 0 || self.outgoing.is_empty());
        // Without new entries, a follower can need a snapshot because the last one is damaged.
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

    /// Notes whether files must be rewritten, also without new entries. Runs once per tick.
    pub fn check_freed(&mut self, cx: &Context, mvcc: &Mvcc) {
        let needs_rewrite = |files: Arc<dyn ValueFiles>| {
            let is_mostly_freed =
                files.record_bytes() > 2 * mvcc.stats().bytes as u64 + MIN_FREED_BYTES;
            // GC may have freed the lost values. A snapshot then drops their file.
            let may_be_needless = mvcc.collected() != self.collected && files.is_damaged();
            files.is_rewrite_overdue()
                || ((is_mostly_freed || may_be_needless) && mvcc.is_gc_complete())
        };
        self.is_cleanup_due = !self.is_busy(cx)
            && cx.now.since(self.started_at) >= cx.settings.stall_timeout()
            && mvcc.files().is_some_and(needs_rewrite);
    }

    /// Returns about how much space the snapshots of the applied entries still need.
    pub fn next_bytes(&self, mvcc: &Mvcc) -> u64 {
        let log_bytes = self.log_bytes + self.writing.map_or(0, |writing| writing.log_bytes);
        // A history file has each key twice, so the result adds a quarter to the records.
        let records = log_bytes.max(self.unsaved_value_bytes(mvcc));
        // Data that is deleted frees space only after its file is rewritten.
        let rewrite = mvcc.files().map_or(0, |files| files.largest_file_bytes() / 2);
        records + records / 4 + rewrite + self.saved.as_ref().map_or(0, |saved| saved.file_bytes)
    }

    /// Notes whether a snapshot would free space on a disk that has little.
    pub fn check_space(&mut self, cx: &Context, mvcc: &Mvcc, space: DiskSpace) {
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
        // The last snapshot may have lacked room for a rewrite, or have ended within a segment. It
        // may also have kept an older snapshot for a transfer. So another snapshot after a pause
        // can free more.
        let pause = match self.log_bytes {
            bytes if bytes >= margin / 32 => cx.settings.election,
            0 if !has_freed => cx.settings.stall_timeout() * 6,
            _ => cx.settings.stall_timeout(),
        };
        self.is_cleanup_due |= self.log_bytes.max(self.unsaved_value_bytes(mvcc)) >= margin / 4
            || (has_freed && mvcc.collected() != self.collected && age >= cx.settings.election)
            || (space >= DiskSpace::Low && age >= pause);
    }

    /// Returns whether a snapshot has yet to replace the files that were repaired.
    pub fn is_saving_repair(&self) -> bool {
        self.is_repair_unsaved || self.writing.is_some_and(|writing| writing.saves_repair)
    }

    /// Returns whether so many values wait for a snapshot that the member must take no more.
    pub fn is_overdue(&self, cx: &Context, mvcc: &Mvcc) -> bool {
        let limit = MAX_UNSAVED_BYTES.max(cx.settings.snapshot_log_bytes.saturating_mul(8));
        self.unsaved_value_bytes(mvcc) > limit
            && mvcc.value_bytes() > cx.settings.value_memory_bytes
    }

    fn unsaved_value_bytes(&self, mvcc: &Mvcc) -> u64 {
        // The state of a former member stays in memory until a snapshot replaces it.
        mvcc.written_value_bytes().saturating_sub(self.saved_value_bytes)
    }

    /// Handles a snapshot of this member that is durable now.
    pub fn on_taken(&mut self, cx: &mut Context, consensus: &mut Consensus, file: SnapshotFile) {
        let SnapshotInProgress { log_bytes, value_bytes, .. } =
            self.writing.take().expect("a snapshot was being written");
        self.saved_value_bytes = value_bytes;
        self.is_requested = false;
        let index = file.metadata.index;
        let bytes = file.file_bytes;
        // A newer snapshot may have been installed meanwhile.
        let entries = index.get().saturating_sub(self.index().get());
        cx.report(move |cluster, member| {
            tracing::info!(%cluster, member, %index, bytes, "saved a snapshot");
        });
        self.set_saved(consensus, file);

        // Keep some entries before the snapshot for members that lag slightly. Entries of average
        // size take at most a quarter of `snapshot_log_bytes`.
        let bytes_per_entry = (log_bytes / entries.max(1)).max(1);
        let max_entries = cx.settings.snapshot_log_bytes / 4 / bytes_per_entry;
        let kept = cx.settings.snapshot_catchup_entries.min(max_entries);
        let upto = Index::new(index.get().saturating_sub(kept));
        // The receiver of a snapshot needs the entries after it next.
        let sent = self.outgoing.values().map(|outgoing| outgoing.file.metadata.index).min();
        consensus.compact(sent.map_or(upto, |lowest| upto.min(lowest)));
    }

    pub fn set_saved(&mut self, consensus: &mut Consensus, file: SnapshotFile) {
        consensus.snapshot_saved(file.metadata.clone());
        self.saved = Some(file);
        self.retry_delay = Duration::ZERO;
        self.failure = None;
    }

    /// Handles a snapshot that could not be stored: one of this member, or the received one with
    /// the hash `received`.
    pub fn on_failed(&mut self, cx: &Context, received: Option<u64>, reason: String) {
        self.failure = Some(reason.clone());
        cx.report(move |cluster, member| {
            tracing::warn!(%cluster, member, reason, "cannot write a snapshot: retrying later");
        });
        match received {
            // The sender offers the snapshot again.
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
        self.retry_delay = (self.retry_delay * 2).clamp(election, election * MAX_RETRY_DELAY);
        self.retry_at = cx.now.after(self.retry_delay);
    }

    /// Ends the delay after a failure if the disk has more room now. Runs at least once per tick.
    ///
    /// A failed attempt frees its own files, so only room beyond the free space before the attempt
    /// counts.
    pub fn retry_if_room(&mut self, cx: &Context, free_bytes: u64) {
        if self.writing.is_some() || self.incoming.is_some() {
            return;
        }
        if free_bytes.saturating_sub(self.free_bytes) > cx.settings.disk_margin_bytes / 4 {
            self.retry_at = self.retry_at.min(cx.now);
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
