//! The methods of [`Consensus`] that change the members, or check what a member has in its log.

use raft::StateRole;

use super::{Consensus, ProposeError, conf};
use crate::base::entry::{ConfState, ConfStep};
use crate::base::ids::{Index, NodeId, Term};

impl Consensus {
    /// Proposes a configuration change. The leader must vote in the resulting configuration.
    ///
    /// A joint change may demote the leader, which then hands over when the change ends.
    pub fn propose_conf_change(&mut self, steps: &[ConfStep]) -> Result<(), ProposeError> {
        self.check_proposal()?;
        let raft = &self.raw_node.raft;
        // Reject the change here if another one is pending. The `raft` crate would append an empty
        // entry and return `Ok`.
        if raft.has_pending_conf() {
            return Err(ProposeError::ChangePending);
        }
        let change = conf::change_to_raft(steps);
        let next = conf::dry_run(raft.prs(), &change);
        let id = NodeId::new(self.id);
        if !next.is_ok_and(|next| next.voters.contains(&id) || next.learners_next.contains(&id)) {
            return Err(ProposeError::InvalidChange);
        }
        self.raw_node.propose_conf_change(Vec::new(), change).map_err(|_| ProposeError::Full)
    }

    /// Asks the voter of `next` with the longest log to campaign now.
    ///
    /// A leader calls this before it loses its vote. An ordinary transfer is not possible then,
    /// because it would wait for an acknowledgement that may arrive after the leadership has ended.
    pub(super) fn appoint_successor(&mut self, next: &ConfState) {
        let raft = &mut self.raw_node.raft;
        let matched = |id: &&NodeId| raft.prs().get(id.get()).map(|peer| peer.matched);
        if let Some(successor) = next.voters.iter().max_by_key(matched) {
            raft.send_timeout_now(successor.get());
        }
    }

    /// Ends the leadership or the campaign of this member, and forgets the leader.
    pub fn step_down(&mut self) {
        let raft = &mut self.raw_node.raft;
        raft.become_follower(raft.term, raft::INVALID_ID);
    }

    /// Returns the term and the index of the last entry, if this member can campaign now.
    pub fn candidacy(&self) -> Option<(Term, Index)> {
        let raft = &self.raw_node.raft;
        let can_campaign = raft.promotable() && self.may_campaign();
        can_campaign.then(|| (Term::new(raft.raft_log.last_term()), self.last_index()))
    }

    /// Asks for pre-votes now, unless this member knows a leader or waits for votes.
    pub fn campaign_if_leaderless(&mut self) {
        let raft = &self.raw_node.raft;
        let is_idle = raft.leader_id == raft::INVALID_ID && raft.state != StateRole::Candidate;
        if is_idle && self.candidacy().is_some() {
            // Ignoring an error is safe, because this member then campaigns when its election
            // timeout expires.
            let _ = self.raw_node.campaign();
        }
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

    /// Returns whether the log is recent enough to contain the committed entry (`index`, `term`).
    ///
    /// If not, the last entry of the log has a lower index or a lower term.
    pub fn reaches(&self, index: Index, term: Term) -> bool {
        let log = &self.raw_node.raft.raft_log;
        log.last_index() >= index.get() && log.last_term() >= term.get()
    }

    /// Returns whether this member has any of the cluster's data, or is installing a snapshot of
    /// it.
    pub fn has_state(&self) -> bool {
        self.last_index().get() > 0
    }

    /// Returns the index of the last entry if that is from the current term, and otherwise 0.
    pub fn last_index_in_term(&self) -> Index {
        let raft = &self.raw_node.raft;
        if raft.raft_log.last_term() == raft.term { self.last_index() } else { Index::default() }
    }

    /// Returns the index of the last entry, durable or not.
    pub fn last_index(&self) -> Index {
        Index::new(self.raw_node.raft.raft_log.last_index())
    }
}
