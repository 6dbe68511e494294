//! The machines of a simulation, and the members that run on them.
//!
//! A machine keeps its name and its position. Its disk, its addresses and its member can change.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::events::{ProcessEvent, SimEvent};
use crate::check::voters::is_quorum;
use crate::checker::{has_final_role, is_open};
use crate::node::{RunningProcess, SEED_NAME, SimNode};
use quorate::client::ClientServer;
use quorate::internals::{
    Backend, BootId, ConsensusRole, Core, EnvelopeAddress, Incarnation, client_server,
};
use quorate::members::MemberState;
use quorate::{ClusterId, Config, Error, ErrorKind, Format, NodeId, RaftRole, Result};

/// The maximum number of machines, including those whose members have left.
pub(crate) const MAX_MACHINES: usize = 32;

/// The ids of the first machines. The numbers are arbitrary, but election timeouts are derived from
/// ids, so changing them changes the output of the golden scripts.
const FIRST_IDS: [u64; 7] = [
    0x0c3c_c6bf_f089_45b1,
    0x30ba_501f_2ffc_8b95,
    0xd2d8_5a67_8e62_0fb5,
    0x9851_14d5_1438_1160,
    0xd965_53c7_ed1a_316b,
    0x25e6_969a_8a4c_2170,
    0xab1b_0424_ece4_dcbe,
];

/// The delay before a simulated supervisor restarts a process that has exited.
const RESTART_DELAY: Range<Duration> = Duration::from_millis(20)..Duration::from_secs(1);

/// The delay between an input and the event loop iteration that processes it.
const ITERATION_DELAY: Range<Duration> = Duration::ZERO..Duration::from_micros(10);

/// Changes the configuration of a new machine.
pub(crate) type Configure = Box<dyn Fn(Config) -> Config + Send>;

/// All machines. Dereferences to a slice, in which the index of a machine is its position.
pub struct Machines {
    nodes: Vec<SimNode>,
    /// The function that the test applies to the configuration of every new machine.
    pub(crate) configure: Configure,
    /// Whether the first machines have a backup, from which the cluster starts.
    pub(crate) has_backup: bool,
    /// The members whose data the test has destroyed.
    pub(crate) lost: BTreeSet<NodeId>,
}

impl Machines {
    pub(super) fn new(configure: Configure) -> Self {
        Self { nodes: Vec::new(), configure, has_backup: false, lost: BTreeSet::new() }
    }

    /// Adds a machine with an empty disk, and returns its position.
    pub(crate) fn add(
        &mut self,
        cx: &mut Context,
        config: Config,
        address: String,
    ) -> Result<usize> {
        let position = self.nodes.len();
        if position == MAX_MACHINES {
            let text = format!("too many machines: {} (limit {MAX_MACHINES})", position + 1);
            return Err(Error::new(ErrorKind::Invalid, text));
        }

        let derived = (position as u64).wrapping_mul(FIRST_IDS[0]);
        let id = NodeId::new(FIRST_IDS.get(position).copied().unwrap_or(derived));
        let node = SimNode::new(id, config, address);
        let address = EnvelopeAddress {
            format: Format::FIRST,
            cluster: ClusterId::default(),
            node: node.id,
            incarnation: Incarnation::default(),
            boot: BootId::default(),
            max_message_bytes: node.settings.max_message_bytes,
        };
        cx.trace.add_member(node.name.clone(), address);
        cx.coverage.add_member(node.id);
        self.nodes.push(node);
        Ok(position)
    }

    /// Returns the configuration of a new replica, which uses [`SEED_NAME`] as its seed.
    pub(crate) fn new_config(&self, name: &str, address: &str) -> Result<Config> {
        let mut config = Config::new(name, format!("/{name}")).seeds([SEED_NAME]);
        if address != name {
            config = config.address(address);
        }
        let config = (self.configure)(config);
        config.validate()?;
        Ok(config)
    }

    /// Records the cluster id and the member id of a node that has just opened or become a new
    /// member.
    pub(super) fn update_ids(&mut self, cx: &mut Context, position: usize) {
        let node = &mut self.nodes[position];
        let Some(address) = node.core().map(|core| *core.address()) else { return };
        node.member = address.node;
        cx.trace.set_address(position, address);
    }

    /// Returns the server that accepts the clients of a running member, creating it if necessary.
    pub(crate) fn client_server(&mut self, position: usize) -> Option<ClientServer> {
        let running = self.running_mut(position)?;
        let backend = Arc::clone(&running.backend) as Arc<dyn Backend>;
        Some(running.server.get_or_insert_with(|| client_server(&backend)).clone())
    }

    // ---- scheduling

    /// Schedules an event for the current generation of a machine's process.
    pub(crate) fn schedule_at(
        &self,
        cx: &mut Context,
        position: usize,
        at: u64,
        event: ProcessEvent,
    ) {
        let generation = self.nodes[position].generation;
        cx.queue.push(at, SimEvent::Process { position, generation, event });
    }

    /// Works like [`schedule_at`](Self::schedule_at), but takes a delay instead of a time.
    pub(crate) fn schedule(
        &self,
        cx: &mut Context,
        position: usize,
        delay: Duration,
        event: ProcessEvent,
    ) {
        let at = cx.after(delay);
        self.schedule_at(cx, position, at, event);
    }

    /// Starts the process of a member after `delay`, if the process is down then.
    pub(crate) fn open_after(&self, cx: &mut Context, position: usize, delay: Duration) {
        self.schedule(cx, position, delay, ProcessEvent::Open);
    }

    /// Restarts a process after a random delay, as a supervisor does. Does nothing if a script
    /// controls the simulation.
    pub(super) fn open_later(&self, cx: &mut Context, position: usize) {
        if !cx.is_manual {
            let delay = cx.draw_latency(RESTART_DELAY);
            self.open_after(cx, position, delay);
        }
    }

    pub fn start_if_down(&self, cx: &mut Context, position: usize) {
        if self.nodes[position].is_down() {
            self.open_after(cx, position, Duration::ZERO);
        }
    }

    /// Schedules an event loop iteration after a short delay, during which more inputs may arrive.
    pub(super) fn schedule_iteration(&mut self, cx: &mut Context, position: usize) {
        let delay = cx.draw_latency(ITERATION_DELAY);
        let at = cx.after(delay);
        self.schedule_iteration_at(cx, position, at);
    }

    fn schedule_iteration_at(&mut self, cx: &mut Context, position: usize, at: u64) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        if node.iteration_at.is_none_or(|scheduled| at < scheduled) {
            node.iteration_at = Some(at);
            self.schedule_at(cx, position, at, ProcessEvent::Iteration);
        }
    }

    /// Handles [`ProcessEvent::Iteration`], and returns whether the event loop must run now.
    ///
    /// Returns false if this event is outdated, because an earlier iteration was scheduled in its
    /// place. If the process is paused, postpones the iteration until the pause ends.
    pub(super) fn take_due_iteration(&mut self, cx: &mut Context, position: usize) -> bool {
        let node = &mut self.nodes[position];
        if node.iteration_at != Some(cx.now) {
            return false;
        }
        node.iteration_at = None;
        let paused_until = node.paused_until;
        if cx.now < paused_until {
            self.schedule_iteration_at(cx, position, paused_until);
            return false;
        }
        true
    }

    /// Schedules an event loop iteration for the time `at`. A later call replaces this time.
    pub(super) fn set_alarm(&mut self, cx: &mut Context, position: usize, at: u64) {
        let node = &mut self.nodes[position];
        node.wake_at = at;
        if node.alarm.is_none_or(|scheduled| at < scheduled) {
            node.alarm = Some(at);
            self.schedule_at(cx, position, at, ProcessEvent::Alarm);
        }
    }

    /// Wakes a member, or sets the alarm again if the member's timer has moved to a later time.
    pub(super) fn on_alarm(&mut self, cx: &mut Context, position: usize) {
        let now = cx.now;
        let node = &mut self.nodes[position];
        if node.alarm != Some(now) {
            return;
        }
        node.alarm = None;
        let wake_at = node.wake_at;
        if now < wake_at {
            self.set_alarm(cx, position, wake_at);
        } else {
            self.schedule_iteration_at(cx, position, now);
        }
    }

    // ---- single machines

    pub fn running(&self, position: usize) -> Option<&RunningProcess> {
        self.nodes.get(position)?.running()
    }

    pub(super) fn running_mut(&mut self, position: usize) -> Option<&mut RunningProcess> {
        self.nodes.get_mut(position)?.running_mut()
    }

    pub fn name(&self, position: usize) -> String {
        self.nodes.get(position).map_or("?", |node| &node.name).to_owned()
    }

    pub(crate) fn is_current_generation(&self, position: usize, generation: u64) -> bool {
        self.nodes.get(position).is_some_and(|node| node.generation == generation)
    }

    /// Returns the machine that has the data of a member and can run it.
    pub(crate) fn machine_of(&self, id: NodeId) -> Option<&SimNode> {
        self.originals()
            .find(|node| node.member == id && node.can_run() && !self.lost.contains(&id))
    }

    /// Returns the position of the machine with this address. If several machines have the address,
    /// prefers a running machine.
    pub(super) fn position_at(&self, address: &str) -> Option<usize> {
        let machines = self.iter().enumerate().filter(|(_, node)| node.has_address(address));
        machines.min_by_key(|(_, node)| node.running().is_none()).map(|(position, _)| position)
    }

    // ---- the whole cluster

    /// Returns the machines that do not belong to a copy of the cluster.
    pub(crate) fn originals(&self) -> impl Iterator<Item = &SimNode> {
        self.iter().filter(|node| !node.is_copy)
    }

    /// Returns the Raft leader with the highest term. Prefers the leader of an open cluster.
    pub(crate) fn newest_leader(&self) -> Option<&SimNode> {
        let leaders = self.originals().filter_map(|node| {
            let core = node.core()?;
            let raft = core.status().raft;
            let rank = (is_open(core), raft.term, &node.name);
            (raft.role == RaftRole::Leader).then_some((rank, node))
        });
        leaders.max_by_key(|(rank, _)| *rank).map(|(_, node)| node)
    }

    /// Returns the positions of the original machines that are not retired.
    pub(crate) fn positions_in_use(&self) -> Vec<usize> {
        let is_in_use = |node: &SimNode| !node.is_retired() && !node.is_copy;
        (0..self.nodes.len()).filter(|position| is_in_use(&self.nodes[*position])).collect()
    }

    /// Returns the running member that has applied the most entries.
    ///
    /// Members of an open cluster take precedence over all others.
    pub fn newest(&self) -> Option<&Core> {
        let cores = self.originals().filter_map(SimNode::core);
        cores.max_by_key(|core| (is_open(core), core.machine().applied().0))
    }

    /// Returns the machine id and the core of each running node that was not permanently removed.
    pub(crate) fn running_members(&self) -> impl Iterator<Item = (NodeId, &Core)> {
        let members = self.newest().map(|core| core.machine().members());
        let is_member = move |node: &&SimNode| {
            members.is_none_or(|list| !list.is_removed(node.member) || list.may_return(node.member))
        };
        self.originals().filter(is_member).filter_map(|node| Some((node.id, node.core()?)))
    }

    /// Returns whether the voters that still have their data and are able to run form a quorum.
    pub(crate) fn has_quorum(&self) -> bool {
        self.has_quorum_of(|_| true)
    }

    /// Works like [`has_quorum`](Self::has_quorum), but counts only the machines that `filter`
    /// selects.
    pub(crate) fn has_quorum_of(&self, filter: impl Fn(&SimNode) -> bool) -> bool {
        let Some(newest) = self.newest() else { return false };
        is_quorum(newest.machine().conf(), |id| self.machine_of(id).is_some_and(&filter))
    }

    /// Returns whether any process is down and can be restarted.
    pub(crate) fn is_any_down(&self) -> bool {
        self.iter().any(SimNode::is_down)
    }

    #[cfg(feature = "selftest")]
    pub(crate) fn has_full_disk(&self) -> bool {
        self.iter().filter_map(SimNode::running).any(|running| running.is_disk_full)
    }

    /// Returns whether any machine has had a fault that explains why a value cannot be read.
    pub(crate) fn may_fail_reads(&self) -> bool {
        self.iter().any(|node| node.may_fail_reads)
    }

    /// Returns whether the running members have converged, or cannot because they have no quorum.
    ///
    /// Converged members have their final roles and have applied the same entries. Their cluster
    /// also has a leader and no pending membership change.
    pub(super) fn have_converged(&self) -> bool {
        let Some(newest) = self.newest().map(Core::machine) else { return true };
        let applied = newest.applied().0;
        let cores = || self.running_members().map(|(_, core)| core);
        let is_current = |core: &Core| {
            let status = core.status();
            status.raft.last_index == applied && status.state == MemberState::Active
        };
        let is_stable = cores()
            .all(|core| core.machine().applied().0 == applied && has_final_role(core))
            && cores().all(is_current)
            && cores().any(|core| core.role() == ConsensusRole::Leader)
            && newest.members().pending().is_none();
        is_stable || !self.has_quorum()
    }
}

impl Deref for Machines {
    type Target = [SimNode];

    fn deref(&self) -> &[SimNode] {
        &self.nodes
    }
}

impl DerefMut for Machines {
    fn deref_mut(&mut self) -> &mut [SimNode] {
        &mut self.nodes
    }
}
