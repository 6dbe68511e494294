//! The machines of a simulation, and the members that run on them.
//!
//! A machine keeps its name and its position. Its disk, its addresses and its member can change.

use std::sync::Arc;

use super::World;
use super::process::{InterruptedIo, PowerFailure};
use crate::checker::{is_active, is_quorum};
use crate::disk::MemoryDisk;
use crate::node::{ProcessState, SimNode};
use quorate::internals::{EnvelopeAddress, ErrorInternals, RaftRole, Replica, Settings};
use quorate::members::{Invitation, MemberState};
use quorate::{Config, Error, NodeId, Result};

/// The maximum number of machines, including those whose members have left.
pub(crate) const MAX_MACHINES: usize = 32;

/// Changes the configuration of a new machine.
pub(crate) type Configure = Box<dyn Fn(Config) -> Config + Send>;

impl World {
    /// Adds a machine with an empty disk, and returns its position.
    pub(crate) fn add_machine(&mut self, config: Config, address: String) -> Result<usize> {
        let position = self.nodes.len();
        if position == MAX_MACHINES {
            let text = format!("too many machines: {} (limit {MAX_MACHINES})", position + 1);
            return Err(Error::invalid(text));
        }
        let node = SimNode::new(config, address)?;
        let (cluster, incarnation) = Default::default();
        let max_message_bytes = Settings::new(&node.config).max_message_bytes;
        let address = EnvelopeAddress { cluster, node: node.id, incarnation, max_message_bytes };
        self.trace.add_name(node.name.clone(), address);
        self.coverage.add_member(node.id);
        self.nodes.push(node);
        Ok(position)
    }

    /// Starts an invited member on an empty disk, on the machine with its name or on a new machine.
    pub(crate) fn join(&mut self, invitation: Invitation) -> Result<()> {
        let (name, address) = (invitation.name().to_owned(), invitation.address().to_owned());
        let id = invitation.id();
        let config =
            (self.configure)(Config::new(&name, format!("/{name}")).invitation(invitation));
        config.validate()?;
        let Some(position) = self.nodes.iter().position(|node| node.name == name) else {
            return self.add_machine(config, address).map(|position| self.start_if_down(position));
        };
        self.replace_disk(position, MemoryDisk::new());
        if let Some(node) = self.nodes.get_mut(position) {
            node.config = config.vfs(Arc::new(node.disk.clone()));
            (node.member, node.addresses) = (id, vec![address]);
        }
        self.start_if_down(position);
        Ok(())
    }

    /// Kills the process of a machine, and gives it another disk. The process stays down.
    pub(crate) fn replace_disk(&mut self, position: usize, disk: MemoryDisk) {
        if self.nodes.get(position).and_then(SimNode::running).is_some() {
            self.stop(position, InterruptedIo::Nothing, PowerFailure::None);
        }
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.next_generation();
        node.config = node.config.clone().vfs(Arc::new(disk.clone()));
        (node.disk, node.state, node.is_damaged) = (disk, ProcessState::Down, false);
        self.lost.insert(node.member);
        self.notify_replaced(position);
    }

    /// Records the id of the member that runs on a machine. Returns whether the id has changed.
    pub(crate) fn update_member_id(&mut self, position: usize) -> bool {
        let Some(node) = self.nodes.get_mut(position) else { return false };
        let id = node.replica().map_or(node.member, |replica| replica.address().node);
        std::mem::replace(&mut node.member, id) != id
    }

    /// Returns the running member that has applied the most entries.
    pub(crate) fn newest(&self) -> Option<&Replica> {
        newest(&self.nodes)
    }

    /// Returns the machine that has the data of a member and can run it.
    pub(crate) fn machine_of(&self, id: NodeId) -> Option<&SimNode> {
        // A founder whose disk is replaced before the cluster is founded has lost nothing.
        let is_active = |node: &SimNode| node.replica().is_some_and(is_active);
        let has_data = |node: &&SimNode| !self.lost.contains(&id) || is_active(node);
        self.nodes.iter().filter(|node| node.member == id && node.can_run()).find(has_data)
    }

    /// Returns whether the voters that can run with their data are a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    /// Like [`has_quorum`](Self::has_quorum), but counts only the machines that `counts` selects.
    pub(crate) fn has_quorum_of(&self, counts: impl Fn(&SimNode) -> bool) -> bool {
        let Some(conf) = self.newest().map(|replica| replica.machine().conf()) else {
            return false;
        };
        is_quorum(conf, |id| self.machine_of(id).is_some_and(&counts))
    }

    /// Returns whether any process is down and can be restarted.
    pub(crate) fn is_any_down(&self) -> bool {
        self.nodes.iter().any(|node| matches!(node.state, ProcessState::Down))
    }

    /// Returns whether the cluster is stable.
    ///
    /// In a stable cluster, all members that can open are up and have applied the same entries, one
    /// member leads, and no change of the members is pending. If no quorum is possible, the members
    /// only need to be up and not paused or stalled.
    pub(crate) fn is_settled(&self) -> bool {
        if self.is_any_down() || !self.is_unblocked() {
            return false;
        }
        let Some(newest) = self.newest().map(Replica::machine) else { return true };
        let up: Vec<_> = running_members(&self.nodes).map(|(_, it)| it.status()).collect();
        let has_leader = up.iter().any(|it| it.role == RaftRole::Leader);
        let is_same = up.iter().all(|it| {
            let applied = newest.applied().0;
            (it.applied, it.last_index, &it.state) == (applied, applied, &MemberState::Active)
        });
        has_leader && is_same && newest.members().pending().is_none() || !self.has_quorum()
    }
}

fn newest(nodes: &[SimNode]) -> Option<&Replica> {
    nodes.iter().filter_map(SimNode::replica).max_by_key(|replica| replica.machine().applied().0)
}

/// Returns the running nodes with the ids of their machines, except those of removed members.
pub(crate) fn running_members(nodes: &[SimNode]) -> impl Iterator<Item = (NodeId, &Replica)> {
    let members = newest(nodes).map(|replica| replica.machine().members());
    let is_member = move |node: &&SimNode| !members.is_some_and(|it| it.is_removed(node.member));
    nodes.iter().filter(is_member).filter_map(|node| Some((node.id, node.replica()?)))
}
