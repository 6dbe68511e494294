//! Shows the internal state of a member to the checkers of the simulator.

use super::RaftReplica;
use super::ServingState;
use super::client_responses::MAX_CLIENT_RESPONSES_BYTES;
use super::context::CoreCounters;
use super::peers::{MAX_INCOMPLETE_MESSAGES, MAX_LARGE_MESSAGE_BYTES, MAX_STRANGERS};
pub use super::reads::MAX_OVERLAPPING_READS;
use super::reads::ReadWaiter;
pub use super::repair::RepairCounts;
use super::retention::TIME_SAMPLES;
use super::snapshots::{MAX_PENDING_CHUNKS, MAX_PENDING_READS, MAX_READS_PER_MEMBER};
use crate::base::entry::{ConfState, Entry, LogPosition};
use crate::base::ids::{BootId, Incarnation, Index, NodeId, Term};
use crate::base::members::ClusterView;
use crate::cluster::consensus::LogInspection;
use crate::requests::MAX_PENDING_DELETIONS;
use crate::requests::leases::pending_deletions::MAX_PROPOSED;
use crate::requests::leases::renewals::MAX_MANAGED_LEASES;
use crate::state_machine::{MAX_CLIENT_WINDOW, MAX_ORIGINS, MAX_WINDOW};

/// A view of a member's internal state at one moment.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaView<'a> {
    pub incarnation: Incarnation,
    pub log: LogInspection<'a>,
    /// The last entry that the state machine has applied.
    pub applied: LogPosition,
    /// The configuration as of `applied`.
    pub conf: &'a ConfState,
}

impl<'a> ReplicaView<'a> {
    pub fn of(
        ServingState { cx, machine, .. }: &'a ServingState,
        replica: &'a RaftReplica,
    ) -> Self {
        let (index, term) = machine.applied();
        Self {
            incarnation: cx.identity.incarnation,
            log: replica.consensus.inspect_log(),
            applied: LogPosition { index, term },
            conf: machine.conf(),
        }
    }

    /// Returns the position of the last log entry in memory, or `log.base` if there is none.
    pub fn last(&self) -> LogPosition {
        let last = self.log.entries.last();
        last.map_or(self.log.base, Entry::position)
    }

    /// Returns the term at an index, if the log in memory contains it.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.log.base.index {
            return Some(self.log.base.term);
        }
        self.log.entries.get(index.get()).map(|entry| entry.term)
    }
}

/// The current size and the limit of one collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundedSize {
    /// A description for failure messages.
    pub name: &'static str,
    pub value: u64,
    /// The limit, from the settings or a constant.
    pub limit: u64,
}

impl BoundedSize {
    pub fn new(name: &'static str, value: usize, limit: usize) -> Self {
        Self { name, value: value as u64, limit: limit as u64 }
    }
}

/// The values that determine how much of the log stays in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedLog {
    /// The index before the first entry in memory.
    pub base: Index,
    /// The index of the newest snapshot.
    pub snapshot_index: Index,
    /// The number of outgoing snapshot transfers. Each transfer keeps the entries after its
    /// snapshot in memory.
    pub outgoing_transfers: usize,
    /// Whether a snapshot is being written or received, or the last snapshot failed recently. No
    /// new snapshot starts while this is true.
    pub is_snapshot_in_progress: bool,
    /// The maximum number of log entries that precede a snapshot and are still retained.
    pub max_catchup_entries: u64,
    /// With a budget, a leader may instead keep this many bytes of such entries for other members.
    pub max_catchup_bytes: Option<u64>,
    /// Bytes of log entries since the last snapshot was started.
    pub log_bytes: u64,
    /// The value of `log_bytes` at which the next snapshot is due.
    pub snapshot_log_bytes: u64,
}

/// Reads the internal state of a node.
#[derive(Clone, Copy)]
pub struct CoreInspector<'a> {
    pub(crate) serving: &'a ServingState,
    pub(crate) replica: Option<&'a RaftReplica>,
}

impl<'a> CoreInspector<'a> {
    /// Returns the last committed entry that member `id` is known to have acknowledged.
    pub fn acknowledged_by(&self, id: NodeId) -> Index {
        self.serving.cx.peers.by_id.get(&id).map_or_default(|peer| peer.acknowledged.0)
    }

    /// Returns the newest view (list of members) that this member has accepted.
    pub fn known_view(&self) -> &'a ClusterView {
        &self.serving.cx.peers.view
    }

    pub fn boot(&self) -> BootId {
        self.serving.cx.identity.boot
    }

    /// Returns whether the node runs a replica, and so acts as the member in its data directory.
    pub fn is_member(&self) -> bool {
        self.replica.is_some()
    }

    pub fn has_divergence_alarm(&self) -> bool {
        self.serving.is_diverged() || self.replica.is_some_and(|replica| replica.checks.has_alarm)
    }

    pub fn counters(&self) -> CoreCounters {
        self.serving.cx.counters
    }

    /// Returns whether the next committed entry waits for values from the disk.
    pub fn is_entry_waiting(&self) -> bool {
        self.serving.values.entry.is_some()
    }

    /// Returns the size of the entries in memory that the newest snapshot covers.
    pub fn catch_up_bytes(&self) -> u64 {
        let Some(RaftReplica { consensus, snapshots, .. }) = self.replica else { return 0 };
        let entries = consensus.inspect_log().entries.iter();
        entries.take_while(|entry| entry.index <= snapshots.index()).map(Entry::log_bytes).sum()
    }

    /// Returns the number of writes whose outcome is not known yet.
    pub fn pending_writes(&self) -> usize {
        self.serving.writes.len()
    }

    /// Returns whether this leader has a reason to ignore a higher priority for long.
    pub fn may_delay_priorities(&self) -> bool {
        let ServingState { cx, machine, .. } = self.serving;
        self.replica.is_some_and(|own| own.health.may_delay_priorities(cx, machine.members()))
    }

    /// Returns the configuration that consensus uses. The state machine may still lag.
    pub fn active_conf(&self) -> ConfState {
        self.replica.map_or_default(|replica| replica.consensus.active_conf())
    }

    /// Returns the last log index that was reported as durable on this member.
    pub fn persisted_index(&self) -> Index {
        self.replica.map_or_default(|replica| replica.consensus.status().persisted)
    }

    /// Returns the number of ticks until this member may vote for another leader.
    pub fn ticks_until_vote(&self) -> usize {
        self.replica.map_or(0, |replica| replica.consensus.ticks_until_vote())
    }

    pub fn retained_log(&self) -> Option<RetainedLog> {
        let cx = &self.serving.cx;
        let RaftReplica { consensus, snapshots, .. } = self.replica?;
        Some(RetainedLog {
            base: consensus.inspect_log().base.index,
            snapshot_index: snapshots.index(),
            outgoing_transfers: snapshots.outgoing.len(),
            // Snapshots pause until `retry_at` after a failure. Allow one more tick, because the
            // member notices the end of the pause only at a tick.
            is_snapshot_in_progress: snapshots.is_busy(cx)
                || cx.now < snapshots.retry_at.after(cx.settings.tick),
            max_catchup_entries: cx.settings.snapshot_catchup_entries,
            max_catchup_bytes: cx.settings.buffers.catch_up_bytes(true),
            log_bytes: snapshots.log_bytes,
            snapshot_log_bytes: cx.settings.snapshot_log_bytes,
        })
    }

    pub(crate) fn sizes(&self, out: &mut Vec<BoundedSize>) {
        let ServingState { cx, machine, writes, reads, leases, .. } = self.serving;
        let (origins, max_client_responses) = machine.client_stats();
        let members = cx.peers.others().len() + 1;
        let (windows, max_responses) = machine.dedup_stats();
        let peer_reads = |waiters: &[ReadWaiter]| {
            waiters.iter().filter(|waiter| matches!(waiter, ReadWaiter::Peer { .. })).count()
        };
        let round = reads.rounds.iter().map(|round| peer_reads(&round.waiters)).max().unwrap_or(0);
        let idle = reads.confirmed.values().filter(|reads| reads.waiters.is_empty()).count();
        let (released, deletions) = leases.holders.sizes();
        let sizes = [
            ("pending writes", writes.len(), MAX_WINDOW),
            ("members waiting for a read round", peer_reads(&reads.waiting), members),
            ("members in a running read round", round, members),
            ("confirmed indexes without waiting reads", idle, 0),
            ("time samples", self.serving.retention.time_samples.len(), TIME_SAMPLES as usize + 2),
            ("managed leases", leases.managed.len(), MAX_MANAGED_LEASES),
            // A managed lease is reported as released at most twice.
            ("released leases", released, MAX_MANAGED_LEASES * 2),
            ("pending deletions", deletions, MAX_PENDING_DELETIONS + MAX_WINDOW),
            ("known deletions", leases.deletions.known.len(), deletions),
            ("proposed deletions", leases.deletions.proposed(), MAX_PROPOSED),
            ("dedup windows", windows, machine.members().len()),
            ("stored responses of one member", max_responses, MAX_WINDOW),
            ("known nodes", cx.peers.by_id.len(), MAX_STRANGERS + members),
            ("client origins", origins, MAX_ORIGINS),
            ("stored responses of one client", max_client_responses, MAX_CLIENT_WINDOW),
        ];
        out.extend(sizes.map(|(name, value, limit)| BoundedSize::new(name, value, limit)));
        for peer in cx.peers.by_id.values() {
            let count = peer.incoming.0.len();
            let bytes = peer.incoming.bytes();
            out.push(BoundedSize::new("incomplete messages", count, MAX_INCOMPLETE_MESSAGES));
            let budget = if count > 1 { cx.settings.buffers.buffer_bytes() } else { usize::MAX };
            let limit = MAX_LARGE_MESSAGE_BYTES.min(budget);
            out.push(BoundedSize::new("bytes of incomplete messages", bytes, limit));
        }
        self.serving.values.sizes(out);
        if let Some(replica) = self.replica {
            self.replica_sizes(replica, out);
        }
    }

    fn replica_sizes(self, replica: &RaftReplica, out: &mut Vec<BoundedSize>) {
        let RaftReplica { consensus, snapshots, proposals, effects, apply_queue, .. } = replica;
        let cx = &self.serving.cx;
        let response_bytes = replica.client_responses.bytes();
        let members = cx.peers.others().len() + 1;
        // These queues must be empty at the end of each iteration.
        let unprocessed =
            proposals.forwarded.payloads.len() + effects.len() + snapshots.results.len();
        let max_reads = MAX_READS_PER_MEMBER * (MAX_STRANGERS + members);
        let sizes = [
            ("outgoing snapshot transfers", snapshots.outgoing.len(), members),
            // An iteration starts no further entry after `max_changes` changes, but its last entry
            // can make up to `max_changes` more. The limit is doubled again because each change can
            // be a job's state transition. The last transition can change eight keys instead of
            // two.
            ("changes in one iteration", apply_queue.work_done, cx.settings.max_changes * 4 + 6),
            ("unprocessed effects", unprocessed, 0),
            ("reads for other members", snapshots.reading.len(), max_reads),
            ("bytes of responses to clients", response_bytes, MAX_CLIENT_RESPONSES_BYTES),
        ];
        out.extend(sizes.map(|(name, value, limit)| BoundedSize::new(name, value, limit)));
        for outgoing in snapshots.outgoing.values() {
            let reads = outgoing.pending_reads as usize;
            out.push(BoundedSize::new("chunks being read", reads, MAX_PENDING_READS as usize));
            let name = "unacknowledged bytes of a snapshot";
            let value = outgoing.unacked_bytes();
            // At most four chunks are unacknowledged, and each takes at most a quarter of an
            // envelope.
            let limit = cx.settings.max_message_bytes as u64;
            out.push(BoundedSize { name, value, limit });
        }
        let chunks = snapshots.incoming.as_ref().map_or(0, |incoming| incoming.pending_chunks);
        let name = "snapshot chunks not stored yet";
        out.push(BoundedSize { name, value: chunks, limit: MAX_PENDING_CHUNKS });
        consensus.sizes(out);
    }
}
