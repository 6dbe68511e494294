//! Checks each configuration change when a leader proposes it, and again when it is applied.

use super::{CheckOutcome, MembersChecker};
use crate::check::voters::is_voter;
use quorate::NodeId;
use quorate::internals::{
    ConfState, ConsensusRole, Core, Entry, EntryKind, LogPosition, MemberChange,
};

impl MembersChecker {
    /// Checks that a leader is a voter, and checks the changes that it appended after `last`.
    pub(super) fn check_leader(&self, core: &Core, last: LogPosition) -> CheckOutcome {
        let Some(view) = core.inspect() else { return Ok(()) };
        let id = core.address().node;
        if view.log.role != ConsensusRole::Leader {
            return Ok(());
        }
        if !is_voter(view.conf, id) && !is_voter(&core.inspector().active_conf(), id) {
            return Err(format!("invariant 8: member {id} leads, but is not a voter"));
        }
        let is_change =
            |entry: &&Entry| entry.kind == EntryKind::ConfChange && entry.term == view.log.term;
        let mut new = view.log.entries.iter_from(last.index.next().get()).filter(is_change);
        new.try_for_each(|entry| self.check_proposal(core, entry))
    }

    fn check_proposal(&self, core: &Core, entry: &Entry) -> CheckOutcome {
        let view = core.inspect().expect("a leader is a member");
        let id = core.address().node;
        let index = entry.index;
        let mut open = view.log.entries.iter_from(view.log.commit.next().get());
        if open.any(|other| other.kind == EntryKind::ConfChange && other.index < index) {
            return Err(format!("invariant 1: change {index} follows an uncommitted change"));
        }
        if entry.data.is_empty() {
            // An empty change leaves the joint configuration. Any leader may propose it.
            return Ok(());
        }
        if view.term(view.log.commit) != Some(view.log.term) {
            return Err(format!("invariant 1: change {index} precedes the first commit of a term"));
        }

        let Some(pending) = core.machine().members().pending() else {
            return Err(format!("invariant 1: change {index} has no request"));
        };
        let voters = pending.voters(view.conf);
        // In an exchange, the leader hands over to a new voter when the joint configuration ends.
        let is_exchanged =
            pending.change.demoted().contains(&id) && !pending.change.promoted().is_empty();
        if !voters.contains(&id) && !is_exchanged {
            return Err(format!("invariant 8: member {id} proposes to leave while it leads"));
        }

        let has_request = |id: &&NodeId| self.synced.get(*id) >= Some(&pending.requested_at);
        if let Some(new) =
            voters.iter().find(|voter| !is_voter(view.conf, **voter) && !has_request(voter))
        {
            return Err(format!("invariant 2: change {index} promotes {new}, which lacks entries"));
        }
        if voters.iter().filter(has_request).count() <= voters.len() / 2 {
            return Err(format!(
                "invariant 4: no quorum of {voters:?} has the request of change {index}"
            ));
        }
        Ok(())
    }

    /// Checks that the current configuration may change to `new`.
    pub(super) fn check_transition(&self, new: &ConfState) -> CheckOutcome {
        let old = &self.conf;
        if old.voters.is_empty() {
            return Ok(());
        }
        let fail = |message: &str| Err(format!("{message}: {old:?} becomes {new:?}"));
        let added: Vec<_> = new.voters.iter().filter(|id| !old.voters.contains(id)).collect();
        let dropped = old.voters.iter().filter(|id| !new.voters.contains(id)).count();
        let is_valid = match (old.voters_outgoing.is_empty(), new.voters_outgoing.is_empty()) {
            (true, true) => added.len() + dropped <= 1,
            (true, false) => new.voters_outgoing == old.voters,
            (false, true) => new.voters == old.voters,
            (false, false) => false,
        };
        if !is_valid {
            return fail(
                "invariant 3: the old and the new configuration may have disjoint quorums",
            );
        }

        let change = self.members.pending().map(|pending| &pending.change);
        if matches!(change, Some(MemberChange::Evict { .. }))
            && (dropped > 0 || !self.has_autopilot)
        {
            return fail("invariant 15: the leader removes a silent member that must stay");
        }
        if change.is_some_and(|change| !self.is_allowed_count(change, new.voters.len())) {
            return fail("invariant 18: the autopilot chooses a wrong number of voters");
        }

        for id in added {
            if !old.learners.contains(id) {
                return fail("invariant 2: a new voter was not a learner");
            }
            // A replacement must not vote together with its predecessor, unless the predecessor is
            // the only voter. That voter must stay until it has transferred its leadership to the
            // replacement.
            let replaced = self.members.get(*id).and_then(|member| member.replaces);
            if replaced.is_some_and(|predecessor| {
                new.voters.contains(&predecessor) && old.voters != [predecessor]
            }) {
                return fail("invariant 3: a replacement votes together with the old member");
            }
        }
        Ok(())
    }

    /// Returns whether invariant 18 allows `change` to set the number of voters to `new`.
    fn is_allowed_count(&self, change: &MemberChange, new: usize) -> bool {
        let MemberChange::MoveVotes { promoted, .. } = change else { return true };
        let old = self.conf.voters.len();
        let target = self.members.target_voters();
        let replaces =
            |id: &NodeId| self.members.get(*id).is_some_and(|member| member.replaces.is_some());
        // When a sole voter is replaced, the cluster briefly has two voters: the old and the new
        // one.
        let is_sole_exchange =
            promoted.iter().any(replaces) && old.min(new) == 1 && old.max(new) == 2;
        let grows = (old..target).contains(&new) && new % 2 == 1;
        let is_by_autopilot = self.has_autopilot && self.members.is_open();
        !is_by_autopilot || [old, target].contains(&new) || grows || is_sole_exchange
    }
}
