//! The operator empties disks and restores old copies of them, but leaves a quorum intact.

use super::Operator;
use super::repair::knows_a_member;
use crate::checker::is_active;
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::world::World;
use crate::world::machines::running_members;
use quorate::InitialState;
use quorate::internals::{RaftRole, Replica};
use quorate::members::MemberInfo;

/// How often the operator checks the condition of a step before it gives up.
const MAX_CONDITION_CHECKS: usize = 20;

impl Operator {
    /// Starts a member with an empty disk, and waits until it has halted or rejoined.
    pub(super) async fn wipe(&mut self) -> Option<()> {
        let member = self.pick_when(may_lose_disk).await?;
        // A sole founder with an empty disk would found a second cluster with `InitialState::New`.
        let is_existing = self.founders == 1 || self.rng.chance(250_000);
        let rejoin = is_existing || self.rng.chance(400_000);
        let state = if is_existing { InitialState::Existing } else { InitialState::New };
        self.set_activity(&format!("wipes {} (rejoin: {rejoin}, {state:?})", member.name));
        self.cluster.wipe(&member.name).ok()?;
        self.cluster.configure(&member.name, |config| config.initial_state(state)).ok()?;
        self.cluster.record_rare_path(RarePath::DiskWiped);
        self.start_without_data(&member, rejoin)?;
        self.await_recovery(&member, rejoin).await
    }

    /// Starts a member with an old copy of its disk, and waits until it has halted or rejoined.
    ///
    /// The other members detect the old copy from state that is only in their memory, so crashes
    /// are suspended until the copy is detected.
    pub(super) async fn restore(&mut self) -> Option<()> {
        let member =
            self.pick_when(|world, it| may_lose_disk(world, it) && has_stored_members(world, it));
        let member = member.await?;
        let copy = self.cluster.copy_disk(&member.name).ok()?;
        let (last, version) = {
            let world = self.world();
            let replica = world.machine_of(member.id)?.replica()?;
            (replica.inspect().last().index, replica.machine().members().version())
        };
        self.set_activity(&format!("copies the disk of {}", member.name));
        if self.rng.chance(500_000) {
            self.restart(&member.name);
        }
        self.call_with_retries(None, |members| members.may_stop(member.id)).await;
        let is_recognized = |world: &World, node: &SimNode| {
            let knows = |(machine, other): (_, &Replica)| {
                (machine == node.id || other.inspector().acknowledged_by(member.id) > last)
                    && other.machine().members().version() == version
            };
            may_lose_disk(world, node) && running_members(&world.nodes).all(knows)
        };
        self.wait_for(&member, is_recognized).await?;
        let rejoin = self.rng.chance(600_000);
        self.set_activity(&format!("restores the disk of {} (rejoin: {rejoin})", member.name));
        self.cluster.restore_disk(&member.name, &copy).ok()?;
        self.cluster.record_rare_path(RarePath::DiskRestored);
        self.start_without_data(&member, rejoin)?;
        self.world().suspends_crashes = true;
        self.world().nodes.iter().for_each(|node| node.disk.clear_faults());
        let is_waiting = |node: &mut SimNode| node.can_run() && node.member == member.id;
        while self.cluster.with_machine(&member.name, is_waiting).ok()?
            && self.pause().await.is_some()
        {}
        self.world().suspends_crashes = false;
        self.await_recovery(&member, rejoin).await
    }

    fn start_without_data(&self, member: &MemberInfo, rejoin: bool) -> Option<()> {
        let MemberInfo { name, address, .. } = member;
        self.cluster.configure(name, |config| config.rejoin(rejoin)).ok()?;
        if address != name {
            self.cluster.configure(name, |config| config.address(address)).ok()?;
        }
        self.cluster.start(name).ok()
    }

    /// Waits until a member without its data has halted or rejoined. Returns early if the member
    /// knows the address of no current member.
    async fn await_recovery(&mut self, member: &MemberInfo, rejoin: bool) -> Option<()> {
        let position = self.cluster.position(&member.name).ok()?;
        loop {
            self.pause().await?;
            let list = self.list().await?;
            let mut world = self.world();
            let is_listed = list.named(&member.name).is_some();
            if rejoin && is_listed && world.nodes.get(position)?.is_retired() {
                world.fail(format!("{} halts instead of rejoining", member.name));
            }
            let node = world.nodes.get(position).filter(|node| node.can_run())?;
            let is_done = |it: &Replica| is_active(it) || !knows_a_member(&world, &list, node);
            if node.replica().is_some_and(is_done) {
                return Some(());
            }
        }
    }

    /// Finishes all changes, and returns a random member as soon as it meets a condition.
    pub(super) async fn pick_when(
        &mut self,
        condition: impl Fn(&World, &SimNode) -> bool,
    ) -> Option<MemberInfo> {
        let list = self.repair().await?;
        let member = self.rng.pick(&list.members)?;
        let is_current = |it: &Replica| it.machine().members().version() == list.version;
        let holds = |world: &World, node: &SimNode| {
            world.newest().is_some_and(is_current) && condition(world, node)
        };
        self.wait_for(member, holds).await.map(|()| member.clone())
    }

    /// Waits for some time until a member meets a condition while no change is in progress.
    async fn wait_for(
        &mut self,
        member: &MemberInfo,
        condition: impl Fn(&World, &SimNode) -> bool,
    ) -> Option<()> {
        let holds = |world: &World| {
            is_idle(world) && world.machine_of(member.id).is_some_and(|it| condition(world, it))
        };
        for _ in 0..MAX_CONDITION_CHECKS {
            if holds(&self.world()) {
                return Some(());
            }
            self.pause().await?;
        }
        None
    }
}

/// Returns whether all members run, and no change of the members is in the log of the leader.
fn is_idle(world: &World) -> bool {
    let replicas = || world.nodes.iter().filter_map(SimNode::replica);
    let term = replicas().map(Replica::term).max();
    let is_idle_leader = |replica: &Replica| {
        let status = replica.status();
        (status.role, Some(status.term), status.applied)
            == (RaftRole::Leader, term, status.last_index)
            && replica.machine().members().pending().is_none()
    };
    !world.is_any_down() && replicas().any(is_idle_leader)
}

/// Returns whether the disk of `node` is intact, and the other intact disks form a quorum.
fn may_lose_disk(world: &World, node: &SimNode) -> bool {
    !node.is_damaged && world.has_quorum_of(|other| other.id != node.id && !other.is_damaged)
}

/// Returns whether a member would open with the newest member list, even after a power loss.
pub(super) fn has_stored_members(world: &World, node: &SimNode) -> bool {
    let (Some(running), Some(newest)) = (node.running(), world.newest()) else { return false };
    let stored = running.driver.replica.inspect().log.written_hard_state.commit;
    running.writing.is_none()
        && running.queues.writes.is_empty()
        && stored >= newest.machine().members().version()
}
