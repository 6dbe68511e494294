//! The status of a replica.

use super::Replica;
use super::consensus::{ConsensusStatus, RaftRole};
use super::inbound::DroppedEnvelopes;
use super::repair::RepairCounts;
use crate::format::Format;
use crate::ids::{Index, NodeId, Revision, Term};
use crate::membership::MemberState;
use crate::state_machine::Member;

/// The status of a replica at one moment.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub format: Format,
    pub role: RaftRole,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// How many leaders this member has seen since it was opened.
    pub leader_changes: u64,
    pub commit: Index,
    pub applied: Index,
    pub first_index: Index,
    pub last_index: Index,
    pub revision: Revision,
    pub compacted: Option<Revision>,
    /// The revision up to which this member has garbage-collected the compacted history.
    pub collected: Option<Revision>,
    pub snapshot_index: Index,
    pub snapshot_bytes: u64,
    pub history_file_bytes: u64,
    pub value_bytes: u64,
    pub repairs: RepairCounts,
    /// The number of writes whose outcome is not known yet.
    pub pending_writes: usize,
    pub failed_writes: u64,
    pub dropped: DroppedEnvelopes,
    /// Whether the disk has no room for new entries.
    pub is_disk_full: bool,
    pub state: MemberState,
    pub obstacle: Option<String>,
    pub healings: u64,
    pub divergence_alarm: bool,
    pub checked_index: Index,
    pub incomplete_checks: u64,
    /// See [`Status::is_ready`](crate::Status::is_ready).
    pub is_ready: bool,
}

impl ReplicaStatus {
    pub(super) fn of(replica: &Replica) -> Self {
        let ConsensusStatus { role, term, leader, commit, first_index, last_index, .. } =
            replica.consensus.status();
        let (applied, _) = replica.machine.applied();
        let reader = replica.machine.reader();
        let own = replica.machine.members().get(replica.cx.identity.node);
        Self {
            format: replica.cx.format,
            role,
            term,
            leader,
            leader_changes: replica.leader_history.changes,
            commit,
            applied,
            first_index,
            last_index,
            revision: reader.revision(),
            compacted: reader.compacted(),
            collected: replica.machine.mvcc().collected(),
            snapshot_index: replica.snapshots.index(),
            snapshot_bytes: replica.snapshots.saved.as_ref().map_or(0, |saved| saved.file_bytes),
            history_file_bytes: replica
                .machine
                .mvcc()
                .files()
                .map_or(0, |files| files.file_bytes()),
            value_bytes: replica.machine.mvcc().value_bytes(),
            repairs: replica.repair.counts,
            pending_writes: replica.writes.len(),
            failed_writes: replica.writes.failed,
            dropped: replica.dropped,
            is_disk_full: replica.disk.is_full(),
            state: replica.member_state(),
            obstacle: replica.obstacle(),
            healings: replica.admission.healings,
            divergence_alarm: replica.checks.has_alarm(),
            checked_index: replica.checks.passed,
            incomplete_checks: replica.checks.incomplete,
            is_ready: replica.admission.is_admitted()
                && replica.cx.is_open
                && leader.is_some()
                && own.is_some_and(Member::has_final_role),
        }
    }
}
