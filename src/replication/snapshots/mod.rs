//! Snapshots: when this member takes one, and the transfer to followers that need one.
//!
//! A follower needs a snapshot if it lacks log entries that the leader has discarded. The `raft`
//! crate requests the snapshot, and then sends the follower nothing else until it learns the
//! result. Every transfer must therefore report a result, even if it fails. The file is sent in
//! chunks, in ordinary envelopes:
//!
//! ```text
//! leader (outgoing.rs)                     follower (incoming.rs)
//!   offer(transfer, file)           ─────►  stage(file): how much of it is stored already?
//!                                   ◄─────  ack(stored = 0, or more after an interrupted transfer)
//!   chunk(0) chunk(1) .. window     ─────►  stored, in order
//!   chunk(n)                        ─────►  complete: verify, decode, pass a message to Raft
//!                                   ◄─────  ack(done)
//!   report_snapshot(sent)
//! ```
//!
//! The receiver tells its consensus about the snapshot only when the file is complete and verified.
//! After a lost envelope, the sender repeats its offer, and continues at the offset that the
//! receiver reports.

mod incoming;
mod outgoing;

use std::collections::BTreeMap;
use std::time::Duration;

use self::incoming::IncomingTransfer;
#[cfg(any(test, feature = "internals"))]
pub use self::incoming::MAX_PENDING_CHUNKS;
#[cfg(any(test, feature = "internals"))]
pub use self::outgoing::MAX_PENDING_READS;
use self::outgoing::OutgoingTransfer;
use super::consensus::Consensus;
use super::context::Context;
use super::io::{Output, SnapshotFile};
use crate::ids::{BootId, Index, NodeId};
use crate::state_machine::StateMachine;
use crate::time::Instant;

/// Logs below this size, in bytes, are compared only with the last snapshot.
///
/// Larger logs are also compared with the current state (see [`Snapshots::take_if_due`]).
const SHORT_LOG_BYTES: u64 = 1 << 20;

/// The maximum delay before a failed snapshot is retried, in election timeouts.
const MAX_RETRY_DELAY: u32 = 64;

/// The number of chunks that a sender may send without an acknowledgement.
const WINDOW_CHUNKS: u64 = 4;

/// The snapshots of this member and their transfers. See the module documentation.
#[derive(Debug)]
pub struct Snapshots {
    /// The newest durable snapshot.
    pub saved: Option<SnapshotFile>,
    /// Set while a snapshot is being written: the bytes of log entries since the previous snapshot.
    writing: Option<u64>,
    /// A follower needs a newer snapshot than `saved`.
    pub is_requested: bool,
    /// Bytes of log entries applied since the last snapshot was started.
    pub log_bytes: u64,
    /// The earliest time of the next snapshot, after one could not be stored.
    retry_at: Instant,
    /// The delay between the last failed snapshot and the next one.
    retry_delay: Duration,
    /// The number of the last outgoing transfer.
    last_transfer: u64,
    pub outgoing: BTreeMap<NodeId, OutgoingTransfer>,
    pub incoming: Option<IncomingTransfer>,
    /// The results of outgoing transfers that consensus does not know yet: whether the snapshot was
    /// sent to the member.
    pub results: Vec<(NodeId, bool)>,
}

impl Snapshots {
    /// `boot` makes transfer numbers unique.
    pub fn new(boot: BootId) -> Self {
        Self {
            saved: None,
            writing: None,
            is_requested: false,
            log_bytes: 0,
            retry_at: Instant::default(),
            retry_delay: Duration::ZERO,
            last_transfer: u64::from(boot.count) << 40,
            outgoing: BTreeMap::new(),
            incoming: None,
            results: Vec::new(),
        }
    }

    /// Returns the index of the newest snapshot. Without one, this is the start of the log.
    pub fn index(&self) -> Index {
        self.saved.as_ref().map_or(Index::new(1), |saved| saved.metadata.index)
    }

    /// Returns whether no snapshot can be taken now.
    pub fn is_busy(&self, cx: &Context) -> bool {
        self.writing.is_some() || self.incoming.is_some() || cx.now < self.retry_at
    }

    /// Takes a snapshot if the log since the last one is long, or if a follower needs one.
    ///
    /// After `snapshot_count` entries, a snapshot is due only if the log is also at least as large
    /// as the last snapshot or the current state. A snapshot contains the whole state, so with a
    /// limit on the count alone, a large state would be written again and again. With this rule,
    /// snapshots at most double the bytes that are written, and the log at most doubles the bytes
    /// that are read when the member opens.
    pub fn take_if_due(&mut self, cx: &mut Context, machine: &StateMachine) {
        // A member that has no state yet is at index 0.
        let entries = machine.applied().0.get().saturating_sub(self.index().get());
        let is_long = || {
            let last_snapshot_bytes = self.saved.as_ref().map_or(0, |saved| saved.file_bytes);
            // After a compaction, the state may be much smaller than the last snapshot.
            let state_bytes = || machine.mvcc().stats().bytes as u64;
            self.log_bytes >= last_snapshot_bytes
                || (self.log_bytes >= SHORT_LOG_BYTES && self.log_bytes >= state_bytes())
        };
        // Without new entries, take a snapshot only if a follower needs it: the last one may be
        // damaged.
        let is_due = self.is_requested
            || (entries > 0 && self.log_bytes >= cx.settings.snapshot_log_bytes)
            || (entries > 0 && entries >= cx.settings.snapshot_count && is_long());
        if is_due && !self.is_busy(cx) {
            self.writing = Some(std::mem::take(&mut self.log_bytes));
            cx.push(Output::TakeSnapshot(machine.snapshot()));
        }
    }

    /// Handles a snapshot of this member that is durable now.
    pub fn on_taken(&mut self, cx: &mut Context, consensus: &mut Consensus, file: SnapshotFile) {
        let log_bytes = self.writing.take().expect("a snapshot was being written");
        self.is_requested = false;
        let (index, bytes) = (file.metadata.index, file.file_bytes);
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
    }

    /// Handles a snapshot that could not be stored: one of this member, or the received one with
    /// the hash `received`.
    pub fn on_failed(&mut self, cx: &Context, received: Option<u64>, reason: String) {
        cx.report(move |cluster, member| {
            tracing::warn!(%cluster, member, reason, "cannot write a snapshot: retrying later");
        });
        match received {
            // The sender offers the snapshot again.
            Some(hash) => drop(self.incoming.take_if(|incoming| incoming.file.hash == hash)),
            None => self.log_bytes += self.writing.take().expect("a snapshot was being written"),
        }
        let election = cx.settings.election;
        self.retry_delay = (self.retry_delay * 2).clamp(election, election * MAX_RETRY_DELAY);
        self.retry_at = cx.now.after(self.retry_delay);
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
