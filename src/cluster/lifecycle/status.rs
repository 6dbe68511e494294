//! Builds the status of a node from the parts of its core, one group at a time.

use std::time::Duration;

use super::Core;
use super::obstacle::{obstacle, pending_step};
use crate::base::entry::Entry;
use crate::base::ids::Index;
use crate::base::status::{
    CheckStatus, DiskStatus, RaftRole, RaftStatus, Status, StoreStatus, TrafficStatus,
};
use crate::cluster::consensus::{ConsensusRole, RoleInfo};
use crate::cluster::members::{ReportedMembers, describe_rise};
use crate::cluster::replication::ServingState;

impl Core {
    /// Returns the status of this node, as far as the core knows it.
    ///
    /// The core knows nothing of threads, log files and the mailbox. The fields about them are zero
    /// or empty here, and the node fills them in (`node/status.rs`).
    pub fn status(&self) -> Status {
        let ServingState { cx, machine, .. } = &self.serving;
        let raft = self.raft_status();
        let view = self.view();
        let members = ReportedMembers::new(&self.serving, self.stage.replica());
        let own = machine.members().get(cx.identity.node);
        let stall = members.list().stall_obstacle(cx.identity.node);
        let is_stalled = stall.is_some();
        Status {
            name: self.name().to_owned(),
            id: self.address().node,
            cluster: self.address().cluster,
            state: view.member_state(),
            obstacle: obstacle(&view).or(stall).or_else(|| pending_step(&view, &members)),
            healings: self.healing.count,
            format: cx.format,
            format_rise: describe_rise(cx, machine),
            is_ready: self.stage.is_admitted()
                && cx.is_open
                && raft.leader.is_some()
                && !is_stalled
                && own.is_some_and(|own| members.has_final_role(own)),
            halted: None,
            raft,
            store: self.store_status(),
            disk: self.disk_status(),
            checks: self.check_status(),
            traffic: self.traffic_status(),
        }
    }

    /// Returns whether this member refuses data for which the disks of a quorum have room.
    pub fn is_in_full_minority(&self) -> bool {
        ReportedMembers::new(&self.serving, self.stage.replica()).is_in_full_minority()
    }

    /// Returns the Raft role. Unlike the status, it tells a pre-candidate from a candidate.
    #[cfg(any(test, feature = "internals"))]
    pub fn role(&self) -> ConsensusRole {
        self.role_info().role
    }

    fn role_info(&self) -> RoleInfo {
        self.stage.replica().map_or(self.serving.cx.role, |replica| replica.consensus.role())
    }

    /// Returns the status of the leadership and the log. If the node has no replica, the log is
    /// reported as empty and as ending at `applied`.
    pub fn raft_status(&self) -> RaftStatus {
        let RoleInfo { role, term, leader } = self.role_info();
        let (applied, _) = self.serving.machine.applied();
        let log = self.stage.replica().map(|replica| replica.consensus.status());
        RaftStatus {
            role: match role {
                ConsensusRole::Leader => RaftRole::Leader,
                ConsensusRole::Follower => RaftRole::Follower,
                ConsensusRole::Candidate | ConsensusRole::PreCandidate => RaftRole::Candidate,
            },
            leader,
            leader_changes: self.serving.leader_history.changes,
            term,
            commit: log.as_ref().map_or(applied, |log| log.commit),
            applied,
            first_index: log.as_ref().map_or(applied.next(), |log| log.first_index),
            last_index: log.as_ref().map_or(applied, |log| log.last_index),
        }
    }

    /// Returns the entries of the log that this member has not applied, committed or not.
    pub fn unapplied_entries(&self) -> Vec<Entry> {
        let (applied, _) = self.serving.machine.applied();
        self.stage.replica().map_or_default(|replica| replica.consensus.entries_after(applied))
    }

    fn store_status(&self) -> StoreStatus {
        let machine = &self.serving.machine;
        let reader = machine.reader();
        let stats = machine.mvcc().stats();
        let allowance = machine.mvcc().allowance();
        StoreStatus {
            revision: reader.revision(),
            compacted: reader.compacted(),
            collected: machine.mvcc().collected(),
            keys: stats.keys as u64,
            versions: stats.versions as u64,
            data_bytes: (stats.bytes as u64).saturating_add_signed(allowance),
            live_bytes: (stats.live_bytes as u64).saturating_add_signed(allowance),
            value_bytes: machine.mvcc().value_bytes(),
            leases: machine.leases().iter().len() as u64,
            // The node fills in the other fields.
            longest_gc_step: Duration::ZERO,
            quota_bytes: 0,
            is_at_quota: false,
            watchers: 0,
        }
    }

    fn disk_status(&self) -> DiskStatus {
        let ServingState { cx, machine, disk, .. } = &self.serving;
        let saved = self.stage.replica().and_then(|replica| replica.snapshots.saved.as_ref());
        DiskStatus {
            is_full: disk.is_full(),
            snapshot_index: saved.map_or(Index::new(1), |saved| saved.metadata.index),
            snapshot_bytes: saved.map_or(0, |saved| saved.file_bytes),
            history_file_bytes: machine.mvcc().files().map_or(0, |files| files.file_bytes()),
            corruptions: cx.counters.repairs.corruptions,
            restored_values: cx.counters.repairs.restored_values,
            // The node fills in the other fields.
            segments: 0,
            log_bytes: 0,
            syncs: 0,
            snapshots: 0,
        }
    }

    fn check_status(&self) -> CheckStatus {
        let checks = self.stage.replica().map(|replica| &replica.checks);
        CheckStatus {
            divergence_alarm: self.serving.is_diverged()
                || checks.is_some_and(|checks| checks.has_alarm),
            checked_index: checks.map_or_default(|checks| checks.passed),
            incomplete: self.serving.cx.counters.incomplete_checks,
        }
    }

    fn traffic_status(&self) -> TrafficStatus {
        let ServingState { cx, writes, .. } = &self.serving;
        let dropped = cx.counters.dropped;
        TrafficStatus {
            pending_writes: writes.len() as u64,
            failed_writes: writes.failed,
            dropped_envelopes: dropped.malformed + dropped.invalid,
            dropped_identities: dropped.identity,
            // The node fills in this field.
            dropped_overload: 0,
        }
    }
}
