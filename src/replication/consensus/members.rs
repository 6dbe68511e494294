//! What consensus offers to found a cluster, to change its members and to rejoin it.

use bytes::Bytes;
use raft::eraftpb;

use super::{Consensus, ConsensusInit, ProposeError, conf};
use crate::entry::{ConfStep, HardState, SnapshotMetadata};
use crate::error::Error;
use crate::ids::{Index, NodeId, Term};

impl Consensus {
    /// Appends the first entry of a new cluster, which is committed without a leader.
    ///
    /// All founders must append the same data, and pass no other input before.
    pub fn append_first_entry(&mut self, data: Bytes) {
        let log = &mut self.raw_node.raft.raft_log;
        let (index, term) = (log.last_index() + 1, log.last_term());
        log.append(&[eraftpb::Entry { index, term, data, ..Default::default() }]);
        self.commit_first_entry();
    }

    /// Commits the first entry of a new cluster, if a crash has lost the record of its commit.
    pub fn commit_first_entry(&mut self) {
        let log = &mut self.raw_node.raft.raft_log;
        log.commit_to(log.first_index().min(log.last_index()));
    }

    /// Proposes a configuration change. The leader must remain a voter.
    pub fn propose_conf_change(&mut self, steps: &[ConfStep]) -> Result<(), ProposeError> {
        self.check_proposal()?;
        let raft = &self.raw_node.raft;
        // While a change is pending, the `raft` crate would append an empty entry and return `Ok`.
        if raft.has_pending_conf() {
            return Err(ProposeError::ChangePending);
        }
        let change = conf::change_to_raft(steps);
        let next = conf::dry_run(raft.prs(), &change);
        if !next.is_ok_and(|next| next.voters.contains(&NodeId::new(self.id))) {
            return Err(ProposeError::InvalidChange);
        }
        self.raw_node.propose_conf_change(Vec::new(), change).map_err(|_| ProposeError::Full)
    }

    /// Ends the leadership or the campaign of this member, and forgets the leader.
    pub fn step_down(&mut self) {
        let raft = &mut self.raw_node.raft;
        raft.become_follower(raft.term, raft::INVALID_ID);
    }

    /// Starts again as the new member `id`, with an empty log (R12).
    ///
    /// Returns false, and changes nothing, while log writes are pending: their tickets would be
    /// mistaken for those of the new member.
    pub fn restart_as(&mut self, id: NodeId, seed: u64) -> Result<bool, Error> {
        if !self.durability.is_idle() || self.raw_node.has_ready() || !self.effects.is_empty() {
            return Ok(false);
        }
        // The terms in the log on disk must not decrease.
        let hard_state = HardState { commit: Index::default(), ..self.hard_state };
        *self = Self::new(ConsensusInit { id, seed, hard_state, ..self.settings.clone() })?;
        Ok(true)
    }

    /// Returns the last committed entry that a member has acknowledged to this leader.
    ///
    /// The term is 0 if the log in memory no longer contains the entry.
    pub fn acknowledged(&self, id: NodeId) -> (Index, Term) {
        let raft = &self.raw_node.raft;
        let matched = raft.prs().get(id.get()).map_or(0, |peer| peer.matched);
        let index = matched.min(raft.raft_log.committed);
        (Index::new(index), Term::new(raft.raft_log.term(index).unwrap_or(0)))
    }

    /// Returns whether the log can contain a committed entry. If not, it ends before that entry.
    pub fn reaches(&self, index: Index, term: Term) -> bool {
        let log = &self.raw_node.raft.raft_log;
        log.last_index() >= index.get() && log.last_term() >= term.get()
    }

    /// Returns the index of the last entry, durable or not.
    pub fn last_index(&self) -> Index {
        Index::new(self.raw_node.raft.raft_log.last_index())
    }
}

impl ConsensusInit {
    /// Returns the same settings without a log.
    pub(super) fn without_log(&self) -> Self {
        let (metadata, applied) = (SnapshotMetadata::default(), Index::default());
        Self { metadata, applied, entries: Vec::new(), ..*self }
    }
}
