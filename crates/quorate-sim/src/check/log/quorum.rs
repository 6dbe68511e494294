//! Checks that committed entries and the votes for a leader are synced on the disks of a quorum.

use super::{CheckOutcome, LogChecker, SyncedDisk};
use crate::check::vote::TermAndVote;
use crate::check::voters::is_quorum;
use quorate::NodeId;
use quorate::internals::{ConfState, LogPosition, ReplicaView};

impl LogChecker {
    /// Checks that the newest committed entry is on the disks of a quorum.
    pub(super) fn check_commit_quorum(&self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        let commit = view.log.commit;
        let Some(term) = view.term(commit) else {
            return Err(format!("member {node} commits entry {commit}, but does not have it"));
        };
        let entry = LogPosition { index: commit, term };
        if self.has_quorum(node, view, &|_, disk| disk.log.contains(entry)) {
            return Ok(());
        }
        let disks = self.describe_disks(view.conf, |disk| {
            let LogPosition { index: last, term: last_term } = disk.log.last();
            format!("{last} of term {last_term}")
        });
        Err(format!(
            "member {node} considers entry {commit} of term {term} committed, but no quorum of the \
             voters has it on disk: {disks}"
        ))
    }

    /// Checks that `node`, which has become leader, has the synced votes of a quorum.
    pub(super) fn check_vote_quorum(&self, node: NodeId, view: &ReplicaView<'_>) -> CheckOutcome {
        let term = view.log.term;
        let own = self.members.get(&node).map_or(node, |member| member.id);
        let voted = TermAndVote { term, vote: own };
        // A single voter needs no other votes, so it leads before its own vote is synced. It sends
        // no message as leader before the sync (R4).
        let ConfState { voters, voters_outgoing, .. } = view.conf;
        let alone = *voters == [own] && voters_outgoing.iter().all(|id| *id == own);
        let granted = |id: NodeId, disk: &SyncedDisk| {
            disk.stored_vote == voted || disk.stored_vote.term > term || (alone && id == own)
        };
        if self.has_quorum(node, view, &granted) {
            return Ok(());
        }
        let disks = self.describe_disks(view.conf, |disk| disk.stored_vote.to_string());
        Err(format!("member {node} leads term {term} without the votes of a quorum: {disks}"))
    }

    /// Returns whether `predicate` holds for the disks of a quorum. If the configuration changed
    /// during this iteration, a quorum of the previous configuration is enough too.
    fn has_quorum(
        &self,
        node: NodeId,
        view: &ReplicaView<'_>,
        predicate: &dyn Fn(NodeId, &SyncedDisk) -> bool,
    ) -> bool {
        let counts = |id| self.disks_of(id).any(|disk| predicate(id, disk));
        let before = self.members.get(&node).map(|member| &member.conf);
        std::iter::once(view.conf).chain(before).any(|conf| is_quorum(conf, counts))
    }

    fn describe_disks(
        &self,
        conf: &ConfState,
        describe_disk: impl Fn(&SyncedDisk) -> String,
    ) -> String {
        let voters = conf.voters.iter().chain(&conf.voters_outgoing);
        let each = voters.map(|id| {
            let message =
                self.disks_of(*id).next().map_or_else(|| "nothing".into(), &describe_disk);
            format!("member {id} has {message}")
        });
        each.collect::<Vec<_>>().join(", ")
    }

    /// Returns the current disk of a member, followed by its disks that were replaced.
    fn disks_of(&self, id: NodeId) -> impl Iterator<Item = &SyncedDisk> {
        let current = self.members.values().filter(move |member| member.id == id);
        current.map(|member| &member.disk).chain(self.replaced.get(&id).into_iter().flatten())
    }
}
