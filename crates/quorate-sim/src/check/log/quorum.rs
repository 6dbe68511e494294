//! Checks that commits and elections rest on the disks of a quorum, also of a joint configuration.

use super::{CheckResult, Disk, LogChecker};
use crate::check::ballot::Ballot;
use crate::seen::is_quorum;
use quorate::NodeId;
use quorate::internals::{ConfState, ReplicaView};

impl LogChecker {
    /// Checks that the newest committed entry is on the disks of a quorum.
    pub(super) fn is_on_quorum(&self, node: NodeId, look: &ReplicaView<'_>) -> CheckResult {
        let commit = look.log.commit;
        let Some(term) = look.term(commit) else {
            return Err(format!("member {node} commits entry {commit}, but does not have it"));
        };
        // The founders agree on the first entry without a leader. `members.rs` checks it.
        if commit == self.founding_index()
            || self.has_quorum(node, look, &|_, it| it.log.holds((commit, term)))
        {
            return Ok(());
        }
        let disks = self.describe(look.conf, |disk| {
            let (last, last_term) = disk.log.last();
            format!("{last} of term {last_term}")
        });
        Err(format!(
            "member {node} considers entry {commit} of term {term} committed, but no quorum of the \
             voters has it on disk: {disks}"
        ))
    }

    /// Checks that `node`, which has become leader, has the synced votes of a quorum.
    pub(super) fn has_votes(&self, node: NodeId, look: &ReplicaView<'_>) -> CheckResult {
        let term = look.log.term;
        let own = self.members.get(&node).map_or(node, |member| member.id);
        let voted = Ballot { term, vote: own };
        // A single voter needs no other votes, so it leads before its own vote is synced. It sends
        // no message as leader before the sync (R4).
        let alone = look.conf.voters == [own] && look.conf.voters_outgoing.is_empty();
        let granted = |id: NodeId, disk: &Disk| {
            disk.kept == voted || disk.kept.term > term || (alone && id == own)
        };
        if self.has_quorum(node, look, &granted) {
            return Ok(());
        }
        let disks = self.describe(look.conf, |disk| disk.kept.to_string());
        Err(format!("member {node} leads term {term} without the votes of a quorum: {disks}"))
    }

    /// Returns whether `yes` holds for the disks of a quorum. If the configuration changed during
    /// this iteration, the previous one may count too.
    fn has_quorum(
        &self,
        node: NodeId,
        look: &ReplicaView<'_>,
        yes: &dyn Fn(NodeId, &Disk) -> bool,
    ) -> bool {
        let counts = |id| self.disk_of(id).is_some_and(|disk| yes(id, disk));
        let before = self.members.get(&node).map(|member| &member.conf);
        std::iter::once(look.conf).chain(before).any(|conf| is_quorum(conf, counts))
    }

    fn describe(&self, conf: &ConfState, say: impl Fn(&Disk) -> String) -> String {
        let voters = conf.voters.iter().chain(&conf.voters_outgoing);
        let each = voters.map(|id| {
            let what = self.disk_of(*id).map_or_else(|| "nothing".into(), &say);
            format!("member {id} has {what}")
        });
        each.collect::<Vec<_>>().join(", ")
    }

    /// Returns the disk of a member. A disk that was replaced counts as it was at that time.
    fn disk_of(&self, id: NodeId) -> Option<&Disk> {
        let current = self.members.values().find(|member| member.id == id);
        self.replaced.get(&id).or(current.map(|member| &member.disk))
    }
}
