//! The status of a replica.

use super::Replica;
use super::consensus::{self, RaftRole};
use super::disk::is_peer_full;
use crate::entry::HardState;
use crate::ids::{Index, NodeId, Revision, Term};
use crate::membership::MemberState;
#[cfg(feature = "metrics")]
use crate::replication::duration_histogram::DurationHistogram;
use crate::state_machine::Member;
use crate::time::Instant;

/// The numbers of dropped envelopes, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedEnvelopes {
    /// The sender is not a member, or the incarnation (the random id of the data directory) of the
    /// sender or the receiver is not the expected one.
    pub identity: u64,
    /// The body cannot be decoded, or this sender may not send it.
    pub malformed: u64,
    /// Consensus rejected the Raft message.
    pub invalid: u64,
}

/// The status of a replica at one moment.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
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
    /// The number of writes whose outcome is not known yet.
    pub pending_writes: usize,
    pub failed_writes: u64,
    pub dropped: DroppedEnvelopes,
    /// Whether the disk has no room for new entries.
    pub is_disk_full: bool,
    pub state: MemberState,
    /// See [`Status::is_ready`](crate::Status::is_ready).
    pub is_ready: bool,
}

impl Replica {
    pub fn status(&self) -> ReplicaStatus {
        let consensus::RaftStatus { role, term, leader, commit, first_index, last_index, .. } =
            self.consensus.status();
        let (applied, _) = self.machine.applied();
        let reader = self.machine.reader();
        let own = self.machine.members().get(self.cx.identity.node);
        ReplicaStatus {
            role,
            term,
            leader,
            leader_changes: self.leader_history.changes,
            commit,
            applied,
            first_index,
            last_index,
            revision: reader.revision(),
            compacted: reader.compacted(),
            collected: self.machine.mvcc().collected(),
            snapshot_index: self.snapshots.index(),
            snapshot_bytes: self.snapshots.saved.as_ref().map_or(0, |saved| saved.file_bytes),
            pending_writes: self.writes.len(),
            failed_writes: self.writes.failed,
            dropped: self.dropped,
            is_disk_full: self.disk.is_full,
            state: self.member_state(),
            is_ready: self.admission.is_admitted()
                && leader.is_some()
                && own.is_some_and(Member::has_final_role),
        }
    }

    /// Returns the term and the vote, with the last applied entry as the commit index.
    ///
    /// A closing node writes this to disk, so that it shows the same state when it opens again. The
    /// commit index of consensus would be wrong here: up to that index, the log on disk may still
    /// contain old entries that a new leader has replaced.
    pub fn final_hard_state(&self) -> HardState {
        HardState { commit: self.machine.applied().0, ..self.consensus.hard_state() }
    }

    /// Returns how long callers waited for the writes that were applied since the last call.
    #[cfg(feature = "metrics")]
    pub fn take_write_durations(&mut self) -> DurationHistogram {
        std::mem::take(&mut self.writes.durations)
    }

    /// Returns the term for response headers.
    pub fn term(&self) -> Term {
        self.cx.role.term
    }

    /// Returns whether the local state is known to contain every acknowledged write.
    ///
    /// True if this member leads, has committed an entry in its term and is the only voter: no
    /// other member can then have committed a write that is missing here. A learner can acknowledge
    /// a write before this member has applied it.
    pub fn leads_alone(&self) -> bool {
        self.consensus.leads_alone() && (self.machine.members().len() == 1 || !self.has_unapplied())
    }

    /// Returns how recent the published state is: it has every write acknowledged before this time.
    ///
    /// Zero if no such time is known. The writes may have been acknowledged by any member.
    pub fn current_as_of(&self) -> Instant {
        self.reads.current_as_of
    }

    /// Returns the best member to transfer the leadership to: the most up-to-date active voter, if
    /// possible one whose disk is not full.
    ///
    /// `None` if this member does not lead.
    pub fn successor(&self) -> Option<NodeId> {
        let voters = &self.machine.conf().voters;
        let peers = self.consensus.status().peers.into_iter();
        peers
            .filter(|peer| peer.is_active && voters.contains(&peer.id))
            .max_by_key(|peer| (!is_peer_full(&self.cx, peer.id), peer.matched))
            .map(|peer| peer.id)
    }
}
