//! The operator empties disks and restores old copies of them, but leaves a quorum intact.

use super::Operator;
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::world::World;
use quorate::internals::{ConsensusRole, Core};
use quorate::members::MemberInfo;

/// The number of times that the operator checks the precondition of a step before it gives up.
const MAX_CONDITION_CHECKS: usize = 20;

impl Operator {
    /// Wipes a member's disk, then either restarts the member or leaves it off to be replaced.
    pub(super) async fn wipe(&mut self) -> Option<()> {
        let member = self.pick_when(may_lose_disk).await?;
        self.set_activity(&format!("wipes {}", member.name));
        self.cluster.wipe(&member.name).ok()?;
        self.cluster.record_rare_path(RarePath::DiskWiped);
        if self.rng.chance(300_000) {
            self.cluster.switch_off(&member.name).ok()
        } else {
            self.start_without_data(&member)
        }
    }

    /// Starts a member with an old copy of its disk, and waits until it has halted or healed.
    ///
    /// Crashes are suspended until the other members have detected the old copy, because they need
    /// state for this that is only in their memory.
    pub(super) async fn restore(&mut self) -> Option<()> {
        let member = self
            .pick_when(|world, node| may_lose_disk(world, node) && has_stored_members(world, node));
        let member = member.await?;
        let copy = self.cluster.copy_disk(&member.name).ok()?;
        let (last, version) = {
            let world = self.world();
            let core = world.machines.machine_of(member.id)?.core()?;
            (core.inspect()?.last().index, core.machine().members().version())
        };
        self.set_activity(&format!("copies the disk of {}", member.name));
        if self.rng.chance(500_000) {
            self.restart(&member.name);
        }
        self.call_with_retries(None, |members| members.may_stop(member.id)).await;

        // Wait until all other members know that the member had more entries than the copy has.
        let is_recognized = |world: &World, node: &SimNode| {
            let knows = |(machine, other): (_, &Core)| {
                (machine == node.id || other.inspector().acknowledged_by(member.id) > last)
                    && other.machine().members().version() == version
            };
            may_lose_disk(world, node) && world.machines.running_members().all(knows)
        };
        self.wait_for(&member, is_recognized).await?;

        self.set_activity(&format!("restores the disk of {}", member.name));
        self.cluster.restore_disk(&member.name, &copy).ok()?;
        self.cluster.record_rare_path(RarePath::DiskRestored);
        self.start_without_data(&member)?;

        self.world().faults.suspends_crashes = true;
        for node in self.world().machines.iter() {
            node.disk.clear_faults();
        }
        let is_waiting = |node: &mut SimNode| node.can_run() && node.member == member.id;
        while self.cluster.with_machine(&member.name, is_waiting).ok()? {
            if self.pause().await.is_none() {
                break;
            }
        }
        self.world().faults.suspends_crashes = false;
        Some(())
    }

    /// Starts `member`'s machine, configured with the address that the cluster has for `member`.
    ///
    /// The address must come from the configuration because a new directory does not contain it.
    fn start_without_data(&self, member: &MemberInfo) -> Option<()> {
        let MemberInfo { name, address, .. } = member;
        self.cluster.configure(name, |config| config.address(address)).ok()?;
        self.cluster.start(name).ok()
    }

    /// Finishes all membership changes, picks a random member, and returns it once it meets
    /// `condition`.
    pub(super) async fn pick_when(
        &mut self,
        condition: impl Fn(&World, &SimNode) -> bool,
    ) -> Option<MemberInfo> {
        let list = self.repair().await?;
        let member = self.rng.pick(&list.members)?;
        let is_current = |core: &Core| core.machine().members().version() == list.version;
        let holds = |world: &World, node: &SimNode| {
            world.machines.newest().is_some_and(is_current) && condition(world, node)
        };
        self.wait_for(member, holds).await?;
        Some(member.clone())
    }

    /// Waits until `member` meets `condition` while no membership change is in progress. Returns
    /// `None` if that takes too long.
    async fn wait_for(
        &mut self,
        member: &MemberInfo,
        condition: impl Fn(&World, &SimNode) -> bool,
    ) -> Option<()> {
        let holds = |world: &World| {
            is_idle(world)
                && world.machines.machine_of(member.id).is_some_and(|node| condition(world, node))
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

/// Returns whether no member is down and the leader has no unapplied entry or pending change.
pub(super) fn is_idle(world: &World) -> bool {
    let replicas = || world.machines.iter().filter_map(SimNode::core);
    let term = replicas().map(Core::term).max();
    let is_idle_leader = |core: &Core| {
        let status = core.status();
        core.role() == ConsensusRole::Leader
            && Some(status.raft.term) == term
            && status.raft.applied == status.raft.last_index
            && core.machine().members().pending().is_none()
    };
    !world.machines.is_any_down() && replicas().any(is_idle_leader)
}

/// Returns whether the disk of `node` is intact, and the other intact disks form a quorum.
pub(super) fn may_lose_disk(world: &World, node: &SimNode) -> bool {
    !node.is_corrupt
        && world.machines.has_quorum_of(|other| other.id != node.id && !other.is_corrupt)
}

/// Returns whether a member would open with the newest member list, even after a power loss.
pub(super) fn has_stored_members(world: &World, node: &SimNode) -> bool {
    let (Some(running), Some(newest)) = (node.running(), world.machines.newest()) else {
        return false;
    };
    let stored = running.driver.core.inspect().map(|view| view.log.written_hard_state.commit);
    running.writing.is_none()
        && running.queues.writes.is_empty()
        && stored >= Some(newest.machine().members().version())
}
