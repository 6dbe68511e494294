//! Checks how a cluster is founded, and how its members change.
//!
//! A violation names one of these invariants:
//!
//! 1. The leader proposes one change at a time, after it has committed an entry of its own term.
//! 2. A new member is a learner. It becomes a voter only after it has caught up.
//! 3. A replacement is one joint change, so the quorum never grows because of an absent member.
//!    Only a joint change affects several voters, and no change stays unfinished.
//! 4. The voters that have acknowledged the request are a quorum of the new voters too.
//! 5. No id is used twice: every state after a removal contains the removed id.
//! 6. The version of the member list is the log index of its last change, also after a snapshot is
//!    installed.
//! 7. A member halts as removed only after its removal is complete.
//! 8. The leader transfers its leadership before it is removed or demoted. If that member is
//!    elected again after the proposal, it steps down when it applies the change.
//! 9. A member's address changes only after the member has run there with its data directory. No
//!    two members share an address, unless one replaces the other.
//! 10. A cluster is founded once, by all founders. Until then, each founder reports which founders
//!     are missing.
//! 11. A member that has lost its data never takes part with its old id again. A member with intact
//!     data never reports its data as lost.
//! 12. A node that is not a member receives only a rejection without details (`world/stranger.rs`).

mod changes;

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, is_active};
use quorate::internals::{
    ClusterView, Command, ConfState, Entry, EntryKind, LogPosition, LogWrite, Membership, Replica,
    decode_command,
};
use quorate::members::MemberState;
use quorate::{Error, Incarnation, Index, NodeId};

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
    /// The removed members, each with an index at which the member was no longer listed.
    removed: BTreeMap<NodeId, Index>,
    machines: BTreeMap<NodeId, ObservedNode>,
    /// The highest index that each member has ever had on its disk.
    synced: BTreeMap<NodeId, Index>,
    /// For each data directory that was in use: its member, and all addresses the member ran at.
    directories: BTreeMap<Incarnation, (NodeId, Vec<String>)>,
    /// The members whose data the simulation has destroyed.
    lost: BTreeSet<NodeId>,
}

/// The node on a machine after its last event-loop iteration.
#[derive(Debug, Default)]
struct ObservedNode {
    id: NodeId,
    /// The version of the member list and the number of installed snapshots at the last check.
    checked: Option<(Index, u64)>,
    last: LogPosition,
    /// Whether the disk was replaced, and the node has not taken part in the cluster since.
    has_new_disk: bool,
}

impl MembersChecker {
    fn observe(&mut self, node: NodeId, replica: &Replica) -> CheckOutcome {
        self.record_new_entries(replica)?;
        let (id, members) = (replica.address().node, replica.machine().members());
        let observed = self.machines.entry(node).or_default();
        observed.id = id;
        if replica.inspector().has_lost_data() && !observed.has_new_disk {
            return Err(format!("invariant 11: member {id} has its data, but reports it as lost"));
        }
        if (observed.has_new_disk || self.lost.contains(&id)) && is_active(replica) {
            if self.lost.contains(&id) {
                return Err(format!("invariant 11: member {id} takes part without its data"));
            }
            observed.has_new_disk = false;
        }
        let current = Some((members.version(), replica.inspector().counters().installed_snapshots));
        let is_new = std::mem::replace(&mut observed.checked, current) != current;
        let last = std::mem::replace(&mut observed.last, replica.inspect().last());
        if is_new && members.is_founded() {
            self.check_member_list(replica)?;
        }
        self.check_leader(replica, last)
    }

    /// Records and checks the entries that this member commits or applies before any other.
    fn record_new_entries(&mut self, replica: &Replica) -> CheckOutcome {
        let (view, members) = (replica.inspect(), replica.machine().members());
        let new = view.log.entries.iter_from(self.committed.next().get());
        for entry in new.take_while(|entry| entry.index <= view.log.commit) {
            self.committed = entry.index;
            self.membership_entries.extend(concerns_members(entry).then_some(entry.index));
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
            if members.is_founded() && !self.members.is_founded() {
                self.check_founders(members)?;
            }
            let missing = self.members.iter().filter(|member| members.get(member.id).is_none());
            self.removed.extend(missing.map(|member| (member.id, self.applied)));
            self.members.clone_from(members);
        }
        Ok(())
    }

    /// Checks the member list of a node that has opened, installed a snapshot or applied a change.
    fn check_member_list(&mut self, replica: &Replica) -> CheckOutcome {
        let machine = replica.machine();
        let (members, conf, applied) = (machine.members(), machine.conf(), machine.applied().0);
        for (&id, _) in self.removed.iter().filter(|(_, at)| **at <= applied) {
            let is_back = members.get(id).is_some() || conf.contains(id);
            if is_back || !members.is_removed(id) {
                return Err(format!(
                    "invariant 5: the state at {applied} has forgotten the removal of member {id}"
                ));
            }
        }
        if let Some(member) = members.iter().find(|it| it.learner == conf.is_voter(it.id)) {
            return Err(format!(
                "invariant 3: the member list has {member:?}, but Raft's configuration is {conf:?}"
            ));
        }
        let (version, view) = (members.version(), members.view());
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
            let rule = if first.founders == view.founders { 6 } else { 10 };
            return Err(format!(
                "invariant {rule}: two member lists have the same version: {first:?} and {view:?}"
            ));
        }
        Ok(())
    }

    fn check_addresses(&self, members: &Membership) -> CheckOutcome {
        for member in members.iter() {
            let (id, address) = (member.id, &member.address);
            let shares = |other: &&quorate::internals::Member| {
                let is_pair = other.replaces == Some(id) || member.replaces == Some(other.id);
                // A member that has left the configuration stays listed until its change ends.
                let is_in_conf = |id| self.conf.contains(id);
                let are_in_conf = is_in_conf(id) && is_in_conf(other.id);
                other.id != id && other.address == *address && !is_pair && are_in_conf
            };
            if let Some(other) = members.iter().find(shares) {
                return Err(format!("invariant 9: members {id} and {} share {address}", other.id));
            }
            let has_moved = self.members.get(id).is_some_and(|old| old.address != *address);
            // An invited member can respond before it is bound to its directory.
            let has_run = self.directories.iter().any(|(incarnation, (owner, addresses))| {
                let is_own = member.incarnation.map_or(*owner == id, |bound| bound == *incarnation);
                is_own && addresses.contains(address)
            });
            if has_moved && !has_run {
                return Err(format!("invariant 9: member {id} has never run at {address}"));
            }
        }
        Ok(())
    }

    fn check_founders(&self, members: &Membership) -> CheckOutcome {
        for founder in self.members.iter() {
            let bound = members.get(founder.id).and_then(|member| member.incarnation);
            let owner = bound.and_then(|it| self.directories.get(&it)).map(|(id, _)| *id);
            if owner != Some(founder.id) {
                let name = &founder.name;
                return Err(format!("invariant 10: the cluster is founded without {name}"));
            }
        }
        Ok(())
    }

    /// Checks that a founder reports that it waits for every founder that has never run.
    fn check_waiting(&self, replica: &Replica) -> CheckOutcome {
        let MemberState::Founding { waiting_for } = replica.status().state else { return Ok(()) };
        let has_run = |id| self.directories.values().any(|(owner, _)| *owner == id);
        let mut absent = replica.machine().members().iter().filter(|it| !has_run(it.id));
        match absent.find(|founder| !waiting_for.contains(&founder.name)) {
            Some(founder) => {
                Err(format!("invariant 10: the founder does not wait for {}", founder.name))
            }
            None => Ok(()),
        }
    }

    fn record_running(&mut self, replica: &Replica, addresses: &[String]) {
        let own = replica.address();
        let (_, known) = self.directories.entry(own.incarnation).or_insert((own.node, Vec::new()));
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

fn concerns_members(entry: &Entry) -> bool {
    entry.kind == EntryKind::ConfChange
        || decode_command(entry.data.clone()).is_ok_and(|(_, command)| {
            matches!(
                command,
                Command::Found(_)
                    | Command::Announce { .. }
                    | Command::ChangeMembers(_)
                    | Command::FinishChange { .. }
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
            MemberEvent::Opened { node, replica } => {
                self.machines.entry(node).or_default().checked = None;
                self.record_synced(replica.address().node, replica.inspect().last().index);
                self.observe(node, replica)
            }
            MemberEvent::Iterated { node, replica } => {
                self.record_running(replica, clocks.addresses(node));
                if replica.is_founding() {
                    self.check_waiting(replica)?;
                }
                self.observe(node, replica)
            }
            MemberEvent::Durable { node, batch } => {
                let id = self.machines.entry(node).or_default().id;
                self.record_synced(id, batch.iter().map(last_index).max().unwrap_or_default());
                Ok(())
            }
            MemberEvent::Ended { .. } => Ok(()),
        }
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        let observed = self.machines.entry(node).or_default();
        observed.has_new_disk = true;
        if self.members.get(observed.id).is_some_and(|member| member.incarnation.is_some()) {
            self.lost.insert(observed.id);
        }
    }

    fn on_retired(&mut self, node: NodeId, error: &Error) -> CheckOutcome {
        let ObservedNode { id, has_new_disk, last, .. } = *self.machines.entry(node).or_default();
        if error.is_removed() && !self.removed.contains_key(&id) {
            return Err(format!("invariant 7: member {id} is not removed, but halts: {error}"));
        }
        // No member can tell a wiped directory from that of a member that was removed before it
        // received anything, once a successor has its name.
        let is_empty = has_new_disk || (self.removed.contains_key(&id) && last.index.get() == 0);
        if error.is_data_lost() && !is_empty {
            return Err(format!("invariant 11: member {id} has its data, but halts: {error}"));
        }
        Ok(())
    }

    fn end(&mut self, _: &[(NodeId, &Replica)]) -> CheckOutcome {
        if self.conf.voters_outgoing.is_empty() && self.members.pending().is_none() {
            return Ok(());
        }
        Err(format!("invariant 3: a change of the members never ends: {:?}", self.conf))
    }
}
