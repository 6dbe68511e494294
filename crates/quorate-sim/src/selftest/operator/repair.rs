//! Finishes all membership changes, until every member runs with its data and no other node runs.

use super::Operator;
use crate::node::{ProcessState, SimNode};
use crate::world::World;
use quorate::NodeId;
use quorate::members::{MemberInfo, MemberList, MemberRole, MemberState, PromotionDelay};

/// The operator's next step toward finishing the membership changes.
enum Repair {
    /// The operator only has to wait for the described event.
    Await(String),
    /// This member has lost its data, and no node is about to take its place.
    Replace(MemberInfo),
    /// This member was added to replace a voter, but has been demoted. The operator must call
    /// `promote` to complete the replacement.
    Promote(NodeId),
    /// The node on this machine was removed but cannot learn of its removal, so the operator stops
    /// it.
    SwitchOff(usize),
    /// The node on this machine refuses to heal a second time, so the operator wipes its disk.
    Wipe(String),
    /// The operator adds a machine, because the autopilot needs a replacement for a dead voter.
    AddMachine,
}

impl Operator {
    /// Finishes all incomplete membership changes, and returns the resulting member list.
    pub(super) async fn repair(&mut self) -> Option<MemberList> {
        loop {
            let list = self.list().await?;
            let find = if self.plan.has_autopilot { next_physical_repair } else { next_repair };
            let next = find(&self.world(), &list);
            match next {
                None => return Some(list),
                Some(Repair::Await(event)) => self.set_activity(&format!("waits until {event}")),
                Some(Repair::Replace(lost)) => {
                    let (name, address) = match self.unused_machine(&list) {
                        Some(spare) if self.rng.chance(500_000) => spare,
                        _ => (lost.name, lost.address),
                    };
                    self.replace(lost.id, &name, &address).await;
                }
                Some(Repair::Promote(id)) => {
                    self.set_activity(&format!("promotes the replacement {id}"));
                    self.call_with_retries(None, |members| members.promote(id)).await;
                }
                Some(Repair::SwitchOff(position)) => self.world().stopper().switch_off(position),
                Some(Repair::Wipe(name)) => self.restart_empty(&name)?,
                Some(Repair::AddMachine) => self.add_machine(&list)?,
            }
            self.pause().await?;
        }
    }
}

/// Returns the next step in a cluster without the autopilot, or `None` if no change is incomplete.
fn next_repair(world: &World, list: &MemberList) -> Option<Repair> {
    let is_running = |member: &MemberInfo| world.machines.machine_of(member.id).is_some();
    let is_coming = |member: &MemberInfo| {
        let is_there = |node: &SimNode| node.name == member.name && claims(node, &member.address);
        is_running(member) || world.machines.iter().any(|node| node.can_run() && is_there(node))
    };
    let is_being_replaced = |old: &MemberInfo| {
        list.members.iter().any(|new| new.replaces == Some(old.id) && is_coming(new))
    };
    let is_lost = |member: &&MemberInfo| {
        member.role != MemberRole::Invited && !is_coming(member) && !is_being_replaced(member)
    };
    if let Some(lost) = list.members.iter().find(is_lost) {
        return Some(Repair::Replace(lost.clone()));
    }

    let is_demoted = |member: &&MemberInfo| {
        member.replaces.is_some() && member.promotion_delay == Some(PromotionDelay::Manual)
    };
    if let Some(demoted) = list.members.iter().find(is_demoted) {
        return Some(Repair::Promote(demoted.id));
    }

    for member in &list.members {
        let event = match member.promotion_delay {
            Some(PromotionDelay::NotStarted) => "uses its invitation, or that expires",
            _ if !is_running(member) => "is replaced",
            Some(PromotionDelay::Manual) => continue,
            Some(_) => "catches up",
            None if member.replaces.is_some() => "has replaced the last voter",
            None => continue,
        };
        return Some(Repair::Await(format!("{} {event}", member.name)));
    }

    let mut running = world.machines.iter().enumerate().filter(|(_, node)| node.can_run());
    let (position, removed) = running.find(|(_, node)| list.get(node.member).is_none())?;
    let has_data = !world.machines.lost.contains(&removed.member);
    Some(if has_data && (removed.running().is_none() || knows_a_member(world, list, removed)) {
        Repair::Await(format!("the removed member {} halts", removed.name))
    } else {
        Repair::SwitchOff(position)
    })
}

/// Returns the next step in a cluster with the autopilot. The goal is that the members are exactly
/// the machines in use.
fn next_physical_repair(world: &World, list: &MemberList) -> Option<Repair> {
    if let Some(node) = world.machines.iter().find(|node| needs_empty_disk(node)) {
        return Some(Repair::Wipe(node.name.clone()));
    }

    let mut in_use = world.machines.iter().filter(|node| node.can_run());
    let dead = list.members.iter().find(|member| world.machines.machine_of(member.id).is_none());
    let has_machine = |dead: &MemberInfo| in_use.clone().any(|node| node.name == dead.name);
    if dead.is_some_and(|dead| !has_machine(dead)) && in_use.clone().count() < list.target_voters {
        return Some(Repair::AddMachine);
    }

    let has_role = |node: &SimNode| {
        let member = list.get(node.member).filter(|_| !world.machines.lost.contains(&node.member));
        member.is_some_and(|member| member.has_final_role && node.has_address(&member.address))
    };
    let voters = list.members.iter().filter(|member| member.role == MemberRole::Voter).count();
    if list.members.len() >= list.target_voters && voters != list.target_voters {
        return Some(Repair::Await(format!("{} members vote", list.target_voters)));
    }
    match (in_use.find(|node| !has_role(node)), dead) {
        (Some(node), _) => Some(Repair::Await(format!("{} has its role and address", node.name))),
        (None, dead) => dead.map(|dead| Repair::Await(format!("{} is removed", dead.name))),
    }
}

/// Returns whether a node has refused to heal.
pub(super) fn needs_empty_disk(node: &SimNode) -> bool {
    matches!(node.state, ProcessState::Refused | ProcessState::Retired(MemberState::DataLost))
}

/// Returns whether a node is searching for its cluster from `address`, or may do so once it opens.
pub(super) fn claims(node: &SimNode, address: &str) -> bool {
    match node.core() {
        Some(core) => !core.inspector().is_member() && core.own_address() == address,
        None => node.settings.address.as_ref().unwrap_or(&node.name) == address,
    }
}

/// Returns whether `node` is a running member that knows the id and the address of at least one
/// member in `list`.
fn knows_a_member(world: &World, list: &MemberList, node: &SimNode) -> bool {
    let running = node.running().filter(|process| process.driver.core.inspector().is_member());
    let peers = running.into_iter().flat_map(|running| &running.queues.peers);
    peers.filter(|(id, _)| list.get(**id).is_some()).any(|(id, address)| {
        world.machines.machine_of(*id).is_some_and(|peer| peer.has_address(address))
    })
}
