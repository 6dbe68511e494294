//! Physical events from which the autopilot must recover without any membership calls.

use std::time::Duration;

use super::disks::{is_idle, may_lose_disk};
use super::repair::needs_empty_disk;
use super::{MAX_MEMBERS, Operator};
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::world::World;
use quorate::internals::with_name;
use quorate::members::MemberList;

/// The machine that runs a duplicate replica, which has the name of an existing member.
const TWIN_MACHINE: &str = "twin";

impl Operator {
    /// Causes one random physical event.
    pub(super) async fn cause_event(&mut self) -> Option<()> {
        let names = self.cluster.names();
        match self.rng.below(20) {
            0 | 1 if names.len() < MAX_MEMBERS => {
                let list = self.list().await?;
                self.add_machine(&list)
            }
            0..=2 => self.switch_off().await,
            3 | 4 => self.leave().await,
            5 | 6 => self.wipe().await,
            7 => {
                let member = self.pick_when(may_lose_disk).await?;
                self.move_away(&member.name)?;
                self.restart_empty(&member.name)
            }
            8 => {
                let name = self.rng.pick(&names)?;
                self.cluster.record_rare_path(RarePath::MemberMoved);
                self.move_away(name)
            }
            9 => {
                self.cluster.record_rare_path(RarePath::AllMoved);
                names.iter().try_for_each(|name| self.move_away(name))
            }
            10 => self.swap_addresses(&names),
            11 => self.restore().await,
            12 => self.duplicate_name().await,
            13 => self.update_in_turn().await,
            14..=17 => self.deploy().await,
            _ if names.len() < MAX_MEMBERS => self.start_removed(),
            _ => None,
        }
    }

    pub(super) fn add_machine(&self, list: &MemberList) -> Option<()> {
        let (name, address) = self.unused_machine(list)?;
        self.set_activity(&format!("starts the new replica {name}"));
        self.cluster.join(&name, &address).ok()
    }

    pub(super) fn restart_empty(&self, name: &str) -> Option<()> {
        self.set_activity(&format!("starts {name} with an empty disk"));
        self.cluster.wipe(name).and_then(|()| self.cluster.start(name)).ok()
    }

    /// Switches a machine off without notifying the cluster.
    async fn switch_off(&mut self) -> Option<()> {
        let member = self.pick_when(may_lose_disk).await?;
        self.set_activity(&format!("switches {} off", member.name));
        self.cluster.switch_off(&member.name).ok()?;
        let list = self.repair().await?;
        let is_removed = list.get(member.id).is_none();
        if is_removed {
            self.cluster.record_rare_path(RarePath::SilentMemberRemoved);
        }
        Some(())
    }

    /// Makes a member leave the cluster.
    ///
    /// The member stops even if its removal fails, so the operator picks only a member that the
    /// quorum does not need.
    async fn leave(&mut self) -> Option<()> {
        if self.plan.has_holders {
            return None;
        }
        let member = self.pick_when(may_lose_disk).await?;
        self.set_activity(&format!("lets {} leave", member.name));
        self.cluster.clone().leave(&member.name, self.plan.election * 4).await.ok()?;
        self.cluster.record_rare_path(RarePath::MemberLeft);
        Some(())
    }

    fn move_away(&mut self, name: &str) -> Option<()> {
        let address = self.new_address(name);
        self.restart_at(name, &address)
    }

    fn restart_at(&self, name: &str, address: &str) -> Option<()> {
        self.set_activity(&format!("moves {name} to {address}"));
        self.cluster.move_to(name, address).and_then(|()| self.cluster.start(name)).ok()
    }

    fn swap_addresses(&mut self, names: &[String]) -> Option<()> {
        let one = self.rng.pick(names)?;
        let other = self.rng.pick(names)?;
        if one == other {
            return None;
        }
        let address = |name| self.cluster.with_machine(name, |node| node.addresses[0].clone()).ok();
        let first = address(one)?;
        let second = address(other)?;
        self.cluster.record_rare_path(RarePath::AddressesSwapped);
        self.restart_at(one, &second).and_then(|()| self.restart_at(other, &first))
    }

    /// Runs a second replica with the name of a member for a while.
    ///
    /// If the original member becomes silent, the duplicate replaces it. The operator therefore
    /// stops the duplicate only when the other members have a quorum without it.
    async fn duplicate_name(&mut self) -> Option<()> {
        let has_spare = |world: &World, node: &SimNode| {
            may_lose_disk(world, node)
                && world
                    .machines
                    .newest()
                    .is_some_and(|core| core.machine().members().target_voters() >= 3)
        };
        let member = self.pick_when(has_spare).await?;
        self.set_activity(&format!("starts a twin of {}", member.name));
        self.cluster.join(TWIN_MACHINE, TWIN_MACHINE).ok()?;
        let rename = |config| with_name(config, member.name.clone()).address(TWIN_MACHINE);
        self.cluster.configure(TWIN_MACHINE, rename).ok()?;
        self.cluster.record_rare_path(RarePath::NameDuplicated);
        self.cluster.clock().sleep(self.rng.duration(Duration::ZERO, self.plan.election * 4)).await;

        let position = self.cluster.position(TWIN_MACHINE).ok()?;
        let may_stop = |world: &World| {
            let twin = world.machines[position].id;
            is_idle(world)
                && world.machines.has_quorum_of(|node| node.id != twin && !node.is_corrupt)
        };
        // If a member's disk is corrupt, wipe it. The member would never find corruption in a file
        // that it does not read.
        let corrupt = |world: &World| {
            let has_spare = is_idle(world) && world.machines.has_quorum_of(|node| !node.is_corrupt);
            let is_other = |node: &SimNode| node.name != TWIN_MACHINE && node.can_run();
            let node =
                world.machines.iter().find(|node| has_spare && node.is_corrupt && is_other(node));
            node.map(|node| node.name.clone())
        };
        // If too many voters have corrupt disks, none can be wiped until the standbys vote too.
        let needed_voters = |world: &World| {
            let members = world.machines.newest()?.machine().members();
            let is_stuck = is_idle(world) && !world.machines.has_quorum_of(|node| !node.is_corrupt);
            let count = members.iter().len();
            (is_stuck && members.target_voters() < count).then_some(count)
        };
        while !may_stop(&self.world()) {
            let count = needed_voters(&self.world());
            if let Some(count) = count {
                self.call_with_retries(None, |members| members.set_voters(count)).await?;
            }
            let name = corrupt(&self.world());
            if let Some(name) = name {
                self.restart_empty(&name)?;
            }
            if self.wipe_halted().await.is_none() {
                break;
            }
        }
        self.cluster.wipe(TWIN_MACHINE).and_then(|()| self.cluster.switch_off(TWIN_MACHINE)).ok()
    }

    /// Restarts the machines one at a time, each with an empty disk. Between restarts, waits only
    /// until the nodes report that they are ready.
    async fn update_in_turn(&mut self) -> Option<()> {
        let list = self.repair().await?;
        if list.target_voters < 3 || list.members.len() < 3 {
            return None;
        }
        let is_ready = |node: &SimNode| node.core().is_some_and(|core| core.status().is_ready);
        for name in self.cluster.names() {
            self.set_activity(&format!("waits until all are ready, to update {name}"));
            while !self.world().machines.iter().filter(|node| !node.is_retired()).all(is_ready) {
                self.wipe_halted().await?;
            }

            let mut world = self.world();
            // Stop the update if a disk is corrupt. Readiness is then misleading, because a node
            // reports that it is ready until it reads the corrupt data.
            let has_corruption =
                world.machines.iter().any(|node| node.is_corrupt && node.can_run());
            if !world.faults.is_enabled || has_corruption {
                return None;
            }
            if !world.machines.has_quorum_of(|other| other.name != name) {
                world.cx.fail(format!("invariant 16: all are ready, but the quorum needs {name}"));
            }
            drop(world);

            self.cluster.record_rare_path(RarePath::RollingUpdate);
            self.restart_empty(&name)?;
        }
        Some(())
    }

    /// Wipes and restarts a node that has refused to heal, if there is one, and waits a moment.
    pub(super) async fn wipe_halted(&mut self) -> Option<()> {
        let halted = self
            .world()
            .machines
            .iter()
            .find(|node| needs_empty_disk(node))
            .map(|node| node.name.clone());
        if let Some(name) = halted {
            self.restart_empty(&name)?;
        }
        self.pause().await
    }

    /// Sets the number of voters to the current number of members.
    ///
    /// This makes every member a voter, so the autopilot does not remove the members that the final
    /// checks stop for a long time.
    pub(super) async fn keep_all_voters(&mut self) -> Option<()> {
        let count = self.cluster.names().len();
        self.set_activity(&format!("sets the number of voters to {count}"));
        self.call_with_retries(None, |members| members.set_voters(count)).await?;
        self.repair().await?;
        Some(())
    }
}
