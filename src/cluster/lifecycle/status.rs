//! The status of the core of a node.

use super::Core;
use super::obstacle::{obstacle, pending_step};
use crate::base::format::Format;
use crate::base::ids::{Index, NodeId, Revision, Term};
use crate::base::members::MemberState;
use crate::cluster::consensus::{RaftRole, RoleInfo};
use crate::cluster::members::ReportedMembers;
use crate::cluster::replication::{CoreCounters, ServingState};

/// The status of a node at one moment.
#[derive(Clone, Debug)]
pub struct CoreStatus {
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
    /// The number of writes whose outcome is not known yet.
    pub pending_writes: usize,
    pub failed_writes: u64,
    pub counters: CoreCounters,
    /// Whether the disk has no room for new entries.
    pub is_disk_full: bool,
    pub state: MemberState,
    pub obstacle: Option<String>,
    pub healings: u64,
    pub divergence_alarm: bool,
    pub checked_index: Index,
    /// See [`Status::is_ready`](crate::Status::is_ready).
    pub is_ready: bool,
}

impl CoreStatus {
    pub(super) fn of(core: &Core) -> Self {
        let ServingState { cx, machine, writes, .. } = &core.node;
        let replica = core.stage.replica();
        let (applied, _) = machine.applied();
        let log = replica.map(|replica| replica.consensus.status());
        let RoleInfo { role, term, leader } = replica.map_or(cx.role, |it| it.consensus.role());
        let saved = replica.and_then(|replica| replica.snapshots.saved.as_ref());
        let reader = machine.reader();
        let own = machine.members().get(cx.identity.node);
        let view = core.view();
        let members = ReportedMembers::new(&core.node, replica);
        Self {
            format: cx.format,
            role,
            term,
            leader,
            leader_changes: core.node.leader_history.changes,
            commit: log.as_ref().map_or(applied, |log| log.commit),
            applied,
            first_index: log.as_ref().map_or(applied.next(), |log| log.first_index),
            last_index: log.as_ref().map_or(applied, |log| log.last_index),
            revision: reader.revision(),
            compacted: reader.compacted(),
            collected: machine.mvcc().collected(),
            snapshot_index: saved.map_or(Index::new(1), |saved| saved.metadata.index),
            snapshot_bytes: saved.map_or(0, |saved| saved.file_bytes),
            history_file_bytes: machine.mvcc().files().map_or(0, |files| files.file_bytes()),
            value_bytes: machine.mvcc().value_bytes(),
            pending_writes: writes.len(),
            failed_writes: writes.failed,
            counters: cx.counters,
            is_disk_full: core.node.disk.is_full(),
            state: view.member_state(),
            obstacle: obstacle(&view).or_else(|| pending_step(&view, &members)),
            healings: core.healing.count,
            divergence_alarm: core.node.is_diverged()
                || replica.is_some_and(|replica| replica.checks.has_alarm),
            checked_index: replica.map(|replica| replica.checks.passed).unwrap_or_default(),
            is_ready: core.stage.is_admitted()
                && cx.is_open
                && leader.is_some()
                && own.is_some_and(|own| members.has_final_role(own)),
        }
    }
}
