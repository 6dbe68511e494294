//! What consensus offers to change the members, and to continue as a new member.

use super::{Consensus, ConsensusInit, ProposeError, conf};
use crate::entry::{ConfStep, HardState, SnapshotMetadata};
use crate::error::Error;
use crate::ids::{Index, NodeId, Term};

impl Consensus {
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

    /// Returns whether no write to the log is pending.
    pub fn is_idle(&self) -> bool {
        self.durability.is_idle() && !self.raw_node.has_ready() && self.effects.is_empty()
    }

    /// Starts again as the new member `id`, with an empty log after `metadata` (R12).
    ///
    /// Consensus must be idle: the tickets of old writes would be mistaken for those of new ones.
    pub fn restart_as(
        &mut self,
        id: NodeId,
        seed: u64,
        metadata: SnapshotMetadata,
    ) -> Result<(), Error> {
        assert!(self.durability.is_idle(), "the previous member has no pending write");
        let (hard_state, applied) = (HardState::after(&metadata), metadata.index);
        let settings = self.settings.clone();
        *self = Self::new(ConsensusInit { id, seed, hard_state, metadata, applied, ..settings })?;
        Ok(())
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
