//! Checks how the members of a cluster change.
//!
//! A violation names one of these invariants:
//!
//! 1. The leader proposes one change at a time, after it has committed an entry of its own term.
//! 2. A new member is a learner. It becomes a voter only after it has caught up.
//! 3. Replacing a member is a single joint change, so an absent member never increases the quorum
//!    size. Only a joint change affects several voters, and every change eventually completes.
//! 4. The leader proposes a change only after a quorum of the new voters has stored the request.
//! 5. No id is used twice: every state after a removal records the id as removed.
//! 6. The version of the member list is the log index of its last change, even after a snapshot is
//!    installed.
//! 7. A member halts as removed only after its removal is complete.
//! 8. The leader transfers its leadership before it is removed or demoted. If that member is
//!    elected again after the proposal, or if only a new voter can succeed it, it steps down when
//!    it applies the end of the change.
//! 9. A member's address changes only after the member has run there with its data directory.
//! 10. A node bootstraps a cluster only if `bootstrap` is called, or if `bootstrap_if_all_empty` is
//!     set and all seeds have answered that they are empty. The cluster opens with a majority of
//!     its target number of voters, and applies no write until then. After it has opened, no member
//!     leaves it for another cluster (`lifecycle.rs`).
//! 11. A member that has lost its data never takes part with its old id again. A member with intact
//!     data neither heals nor reports its data as lost, unless it was removed (`lifecycle.rs`).
//! 12. A node that is not a member receives only a rejection without details (`world/stranger.rs`).
//! 13. A node accepts envelopes only from its own cluster, and its view contains only nodes that
//!     this cluster has listed.
//! 14. A node sets its files aside only after a committed entry has given it a new id. The node
//!     never deletes its old state, and a directory with data never counts as empty
//!     (`lifecycle.rs`).
//! 15. Only the autopilot removes an unresponsive member, and only one that does not vote.
//! 16. A ready member counts toward the quorum, unless it is a standby or meant to stay a learner.
//!     So stopping a member while all others are ready keeps the quorum
//!     (`selftest/operator/autopilot.rs`).
//! 17. If a quorum keeps its disks, every replica eventually becomes a voter or a standby
//!     (`selftest/run.rs`).
//! 18. In an open cluster, the autopilot moves the number of voters only toward its target, and to
//!     no even number below it. A member that is closing or set never to vote gets no vote.
//! 19. Without faults, members that close leave no vote behind if standbys can take them
//!     (`selftest/operator/deployments.rs`).
//! 20. A node that is not ready has an obstacle.

mod changes;

use std::collections::{BTreeMap, BTreeSet};

use crate::check::voters::is_voter;
use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, is_active};
use quorate::internals::{
    ClusterView, Command, ConfState, Core, Entry, EntryKind, Incarnation, LogPosition, LogWrite,
    Membership, decode_command,
};
use quorate::{Error, Index, NodeId};

/// Checks the lists of members and their changes. See the module documentation.
#[derive(Debug, Default)]
pub struct MembersChecker {
    /// The highest index that any member has applied. `members` and `conf` are as of this index.
    applied: Index,
    members: Membership,
    conf: ConfState,
    /// The highest committed index.
    committed: Index,
    /// The indexes of the committed entries that concern the member list.
    membership_entries: BTreeSet<Index>,
    /// Every member list that was seen, by its version.
    views: BTreeMap<Index, ClusterView>,
    /// Maps each removed member to a log index at which it was no longer in the member list.
    removed: BTreeMap<NodeId, Index>,
    machines: BTreeMap<NodeId, ObservedNode>,
    /// The highest index that each member has ever had on its disk.
    synced: BTreeMap<NodeId, Index>,
    /// For each data directory that was in use, all addresses at which its member ran.
    directories: BTreeMap<Incarnation, Vec<String>>,
    /// The members whose data the simulation has destroyed.
    lost: BTreeSet<NodeId>,
    /// Whether any node of the cluster has ever had the autopilot enabled.
    has_autopilot: bool,
}

/// The state of a machine's node after its last event-loop iteration.
#[derive(Debug, Default)]
struct ObservedNode {
    id: NodeId,
    /// The version of the member list and the number of installed snapshots at the last check.
    checked: Option<(Index, u64)>,
    /// The last entry in the node's log at the last check.
    last: LogPosition,
    /// The version of the node's view at the last check.
    believed: Option<Index>,
    iterations: u64,
}

impl MembersChecker {
    fn observe(&mut self, node: NodeId, core: &Core) -> CheckOutcome {
        self.record_new_entries(core)?;
        let id = core.address().node;
        let members = core.machine().members();
        let observed = self.machines.entry(node).or_default();
        observed.id = id;
        if self.lost.contains(&id) && is_active(core) {
            return Err(format!("invariant 11: member {id} takes part without its data"));
        }

        let view = core.inspector().known_view();
        let has_new_view = observed.believed.replace(view.version) != Some(view.version);
        let current = Some((members.version(), core.inspector().counters().installed_snapshots));
        let is_new = std::mem::replace(&mut observed.checked, current) != current;
        let last = core.inspect().map_or_default(|view| view.last());
        let previous_last = std::mem::replace(&mut observed.last, last);
        observed.iterations += 1;

        // Check the status only every few iterations, because building it in every iteration is too
        // slow on a busy member.
        let status_interval = if core.has_leader() { 16 } else { 4 };
        if is_new || observed.iterations.is_multiple_of(status_interval) {
            check_obstacle(core)?;
        }
        if is_new && !members.is_empty() {
            self.check_member_list(core)?;
            check_readiness(core)?;
        }
        if has_new_view {
            self.check_view(view)?;
        }
        self.check_leader(core, previous_last)
    }

    /// Records and checks the entries that this member is the first to commit or apply.
    fn record_new_entries(&mut self, core: &Core) -> CheckOutcome {
        let Some(view) = core.inspect() else { return Ok(()) };
        let members = core.machine().members();
        if self.members.is_empty() {
            // No entry creates the first member list: it is part of the initial state.
            self.membership_entries.insert(members.version());
        }
        let new = view.log.entries.iter_from(self.committed.next().get());
        for entry in new.take_while(|entry| entry.index <= view.log.commit) {
            self.committed = entry.index;
            if concerns_members(entry) {
                self.membership_entries.insert(entry.index);
            }
        }

        if view.applied.index <= self.applied {
            return Ok(());
        }
        self.applied = view.applied.index;
        if *view.conf != self.conf {
            self.check_transition(view.conf)?;
            self.conf.clone_from(view.conf);
        }
        if *members != self.members {
            self.check_addresses(members)?;
            check_candidates(members)?;
            let missing = self.members.iter().filter(|member| members.get(member.id).is_none());
            self.removed.extend(missing.map(|member| (member.id, self.applied)));
            self.members.clone_from(members);
        }
        Ok(())
    }

    /// Checks the member list of a node that has opened, installed a snapshot or applied a change.
    fn check_member_list(&mut self, core: &Core) -> CheckOutcome {
        let machine = core.machine();
        let members = machine.members();
        let conf = machine.conf();
        let applied = machine.applied().0;
        for (&id, _) in self.removed.iter().filter(|(_, at)| **at <= applied) {
            let is_back = members.get(id).is_some() || conf.contains(id);
            if is_back || !members.is_removed(id) {
                return Err(format!(
                    "invariant 5: the state at {applied} has forgotten the removal of member {id}"
                ));
            }
        }
        if let Some(member) =
            members.iter().find(|member| member.learner == is_voter(conf, member.id))
        {
            return Err(format!(
                "invariant 3: the member list has {member:?}, but Raft's configuration is {conf:?}"
            ));
        }

        let version = members.version();
        let view = members.view();
        let newest = self.views.range(..=applied).next_back().map(|(version, _)| *version);
        if version > applied
            || !self.membership_entries.contains(&version)
            || newest > Some(version)
        {
            return Err(format!(
                "invariant 6: the list at {applied} has version {version}, which is not the index \
                 of its last change"
            ));
        }
        let first = self.views.entry(version).or_insert_with(|| view.clone());
        if *first != view {
            return Err(format!(
                "invariant 6: two member lists have the same version: {first:?} and {view:?}"
            ));
        }
        Ok(())
    }

    fn check_addresses(&self, members: &Membership) -> CheckOutcome {
        for member in members.iter() {
            let id = member.id;
            let address = &member.address;
            let has_moved = self.members.get(id).is_some_and(|old| old.address != *address);
            let known = member.incarnation.and_then(|bound| self.directories.get(&bound));
            if has_moved && !known.is_some_and(|addresses| addresses.contains(address)) {
                return Err(format!("invariant 9: member {id} has never run at {address}"));
            }
        }
        Ok(())
    }

    /// Checks that a node's view contains only current or former members of the cluster.
    fn check_view(&self, view: &ClusterView) -> CheckOutcome {
        let is_listed = |id| self.members.get(id).is_some() || self.removed.contains_key(&id);
        match view.members.iter().find(|member| !is_listed(member.id)) {
            Some(member) => Err(format!("invariant 13: the cluster has never had {member:?}")),
            None => Ok(()),
        }
    }

    fn record_running(&mut self, core: &Core, addresses: &[String]) {
        let known = self.directories.entry(core.address().incarnation).or_default();
        for address in addresses {
            if !known.contains(address) {
                known.push(address.clone());
            }
        }
    }

    fn record_synced(&mut self, id: NodeId, index: Index) {
        let synced = self.synced.entry(id).or_default();
        *synced = index.max(*synced);
    }
}

/// Checks that a node reports itself as ready only if it counts toward the quorum. Skips standbys,
/// permanent learners and nodes that are not in their own member list.
fn check_readiness(core: &Core) -> CheckOutcome {
    let id = core.address().node;
    let machine = core.machine();
    let Some(own) = machine.members().get(id).filter(|own| !own.stays_learner && !own.is_standby)
    else {
        return Ok(());
    };
    let conf = machine.conf();
    let counts = conf.voters.contains(&id) && own.replaces.is_none_or(|old| !is_voter(conf, old));
    // An outgoing voter may be ready too: it is listed as a voter until the joint configuration
    // ends.
    if !counts && !conf.voters_outgoing.contains(&id) && core.status().is_ready {
        return Err(format!("invariant 16: member {id} is ready in {conf:?}"));
    }
    Ok(())
}

/// Checks that the pending change promotes only learners that may vote.
///
/// Skips the check if the member list has changed since the request.
fn check_candidates(members: &Membership) -> CheckOutcome {
    let fresh = members.pending().filter(|pending| pending.requested_at > members.version());
    let promoted = fresh.into_iter().flat_map(|pending| pending.change.promoted());
    let mut chosen = promoted.filter_map(|id| members.get(*id));
    match chosen.find(|member| member.candidacy.never_votes || member.candidacy.is_closing()) {
        Some(member) => Err(format!("invariant 18: the leader gives a vote to {member:?}")),
        None => Ok(()),
    }
}

fn check_obstacle(core: &Core) -> CheckOutcome {
    let status = core.status();
    if !status.is_ready && status.obstacle.is_none() {
        return Err(format!("invariant 20: a node is not ready, but has no obstacle: {status:?}"));
    }
    Ok(())
}

fn concerns_members(entry: &Entry) -> bool {
    entry.kind == EntryKind::ConfChange
        || decode_command(entry.data.clone()).is_ok_and(|(_, command)| {
            matches!(
                command,
                Command::Announce(_) | Command::ChangeMembers(_) | Command::FinishChange { .. }
            )
        })
}

/// Returns the last index on the disk after a write, or 0 if the write does not change the log.
fn last_index(write: &LogWrite) -> Index {
    let snapshot = write.install_snapshot.as_ref().map(|metadata| metadata.index);
    write.entries.last().map(|entry| entry.index).or(snapshot).unwrap_or_default()
}

impl Checker for MembersChecker {
    fn name(&self) -> &'static str {
        "members"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome {
        match *event {
            MemberEvent::Opened { node, core } => {
                self.has_autopilot |= clocks.nodes.iter().any(|machine| machine.settings.autopilot);
                self.machines.entry(node).or_default().checked = None;
                self.record_synced(core.address().node, core.status().raft.last_index);
                self.observe(node, core)
            }
            MemberEvent::Created { node, .. } => {
                self.has_autopilot |= clocks.nodes.iter().any(|machine| machine.settings.autopilot);
                self.machines.remove(&node);
                Ok(())
            }
            MemberEvent::Iterated { node, core } => {
                self.record_running(core, clocks.addresses(node));
                self.observe(node, core)
            }
            MemberEvent::Durable { node, batch } => {
                let id = self.machines.entry(node).or_default().id;
                self.record_synced(id, batch.iter().map(last_index).max().unwrap_or_default());
                Ok(())
            }
            MemberEvent::Creating { .. } | MemberEvent::Ended { .. } => Ok(()),
        }
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        if let Some(observed) = self.machines.get(&node) {
            self.lost.insert(observed.id);
        }
    }

    fn on_retired(&mut self, node: NodeId, error: &Error) -> CheckOutcome {
        let id = self.machines.entry(node).or_default().id;
        if error.is_removed() && !self.removed.contains_key(&id) {
            return Err(format!("invariant 7: member {id} is not removed, but halts: {error}"));
        }
        Ok(())
    }

    fn end(&mut self, _: &[(NodeId, &Core)]) -> CheckOutcome {
        if self.conf.voters_outgoing.is_empty() && self.members.pending().is_none() {
            return Ok(());
        }
        Err(format!("invariant 3: a change of the members never ends: {:?}", self.conf))
    }
}
