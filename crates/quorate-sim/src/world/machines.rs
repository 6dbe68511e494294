//! The machines of a simulation, and the members that run on them.
//!
//! A machine keeps its name and its position. Its disk, its addresses and its member can change.

use super::World;
use super::process::{InterruptedIo, PowerFailure};
use crate::checker::{has_final_role, is_open};
use crate::disk::MemoryDisk;
use crate::node::{ProcessState, SEED_NAME, SimNode};
use quorate::internals::{Core, EnvelopeAddress, ErrorInternals, RaftRole};
use quorate::members::MemberState;
use quorate::{Config, Error, Format, NodeId, Result};

/// The maximum number of machines, including those whose members have left.
pub(crate) const MAX_MACHINES: usize = 32;

/// The ids of the first machines. Election timeouts derive from ids, so the golden scripts depend
/// on these arbitrary numbers.
const FIRST_IDS: [u64; 7] = [
    0x0c3c_c6bf_f089_45b1,
    0x30ba_501f_2ffc_8b95,
    0xd2d8_5a67_8e62_0fb5,
    0x9851_14d5_1438_1160,
    0xd965_53c7_ed1a_316b,
    0x25e6_969a_8a4c_2170,
    0xab1b_0424_ece4_dcbe,
];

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
        let derived = (position as u64).wrapping_mul(FIRST_IDS[0]);
        let id = NodeId::new(FIRST_IDS.get(position).copied().unwrap_or(derived));
        let node = SimNode::new(id, config, address);
        let (cluster, incarnation) = Default::default();
        let max_message_bytes = node.settings.max_message_bytes;
        let address = EnvelopeAddress {
            format: Format::FIRST,
            cluster,
            node: node.id,
            incarnation,
            max_message_bytes,
        };
        self.trace.add_name(node.name.clone(), address);
        self.coverage.add_member(node.id);
        self.nodes.push(node);
        Ok(position)
    }

    /// Returns the configuration of a new replica, which uses [`SEED_NAME`] as its seed.
    pub(crate) fn new_config(&self, name: &str, address: &str) -> Result<Config> {
        let config = Config::new(name, format!("/{name}")).seeds([SEED_NAME]);
        let config =
            (self.configure)(if address == name { config } else { config.address(address) });
        config.validate().map(|()| config)
    }

    /// Starts a replica with an empty disk on the machine `name`, adding that machine if necessary.
    pub(crate) fn join(&mut self, name: &str, address: &str) -> Result<()> {
        let config = self.new_config(name, address)?;
        let Some(position) = self.nodes.iter().position(|node| node.name == name) else {
            let position = self.add_machine(config, address.to_owned())?;
            self.start_if_down(position);
            return Ok(());
        };
        self.replace_disk(position, MemoryDisk::new());
        self.nodes[position].set_config(config);
        self.nodes[position].addresses = vec![address.to_owned()];
        self.start_if_down(position);
        Ok(())
    }

    /// Kills the process of a machine, and takes the machine out of use. The disk is kept.
    pub(crate) fn switch_off(&mut self, position: usize) {
        self.stop(position, InterruptedIo::Nothing, PowerFailure::None);
        self.nodes[position].state = ProcessState::Retired(MemberState::Removed);
    }

    /// Kills the process of a machine, and replaces the machine's disk. The process stays down.
    pub(crate) fn replace_disk(&mut self, position: usize, disk: MemoryDisk) {
        if self.nodes.get(position).and_then(SimNode::running).is_some() {
            self.stop(position, InterruptedIo::Nothing, PowerFailure::None);
        }
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.next_generation();
        node.disk = disk;
        node.state = ProcessState::Down;
        node.is_damaged = false;
        node.set_config(node.config.clone());
        self.lost.insert(node.member);
        self.notify_replaced(position);
    }

    /// Records the ids of a node that has opened, or has become a new member.
    pub(super) fn update_ids(&mut self, position: usize) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        let Some(address) = node.core().map(|core| *core.address()) else { return };
        node.member = address.node;
        self.trace.set_address(position, address);
    }

    /// Returns the running member that has applied the most entries.
    ///
    /// Members of an open cluster take precedence over all others.
    pub(crate) fn newest(&self) -> Option<&Core> {
        newest(&self.nodes)
    }

    /// Returns the machine that has the data of a member and can run it.
    pub(crate) fn machine_of(&self, id: NodeId) -> Option<&SimNode> {
        self.nodes
            .iter()
            .find(|node| node.member == id && node.can_run() && !self.lost.contains(&id))
    }

    /// Returns whether the voters that still have their data and are able to run form a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    /// Works like [`has_quorum`](Self::has_quorum), but only for machines that `filter` selects.
    pub(crate) fn has_quorum_of(&self, filter: impl Fn(&SimNode) -> bool) -> bool {
        let Some(conf) = self.newest().map(|core| core.machine().conf()) else {
            return false;
        };
        conf.is_quorum(|id| self.machine_of(id).is_some_and(&filter))
    }

    /// Returns whether any process is down and can be restarted.
    pub(crate) fn is_any_down(&self) -> bool {
        self.nodes.iter().any(|node| matches!(node.state, ProcessState::Down))
    }

    /// Returns whether the cluster is stable.
    ///
    /// In a stable cluster, all nodes that can open are up, have their final roles and have applied
    /// the same entries. The cluster also has a leader and no pending membership change. If no
    /// quorum is possible, the members only need to be up and not paused or stalled.
    pub(crate) fn is_settled(&self) -> bool {
        if self.is_any_down() || !self.is_unblocked() {
            return false;
        }
        let Some(newest) = self.newest().map(Core::machine) else { return true };
        let up = || running_members(&self.nodes).map(|(_, it)| it);
        let applied = newest.applied().0;
        let is_current = |core: &Core| {
            let status = core.status();
            (status.last_index, status.state) == (applied, MemberState::Active)
        };
        let is_stable = up().all(|it| it.machine().applied().0 == applied && has_final_role(it))
            && up().all(is_current)
            && up().any(|core| core.status().role == RaftRole::Leader)
            && newest.members().pending().is_none();
        is_stable || !self.has_quorum()
    }
}

fn newest(nodes: &[SimNode]) -> Option<&Core> {
    let replicas = nodes.iter().filter_map(SimNode::core);
    replicas.max_by_key(|core| (is_open(core), core.machine().applied().0))
}

/// Returns the machine id and replica of each running node that was not permanently removed.
pub(crate) fn running_members(nodes: &[SimNode]) -> impl Iterator<Item = (NodeId, &Core)> {
    let members = newest(nodes).map(|core| core.machine().members());
    let is_member = move |node: &&SimNode| {
        members.is_none_or(|it| !it.is_removed(node.member) || it.may_return(node.member))
    };
    nodes.iter().filter(is_member).filter_map(|node| Some((node.id, node.core()?)))
}
