//! The operator finishes all changes: every member runs with its data, and no other node runs.

use super::Operator;
use crate::node::{ProcessState, SimNode};
use crate::world::World;
use crate::world::process::{InterruptedIo, PowerFailure};
use quorate::members::{MemberInfo, MemberList, MemberRole, MemberState, PromotionDelay};

/// The next step that the operator takes to finish the changes of the members.
enum Repair {
    /// The operator waits for this event, which needs no action.
    Await(String),
    /// This member has lost its data.
    Replace(MemberInfo),
    /// The node on this machine cannot learn that it was removed, so the operator stops it.
    SwitchOff(usize),
}

impl Operator {
    /// Returns the list of the members when no change is left to finish.
    pub(super) async fn repair(&mut self) -> Option<MemberList> {
        loop {
            let list = self.list().await?;
            let next = next_repair(&self.world(), &list);
            match next {
                None => return Some(list),
                Some(Repair::Await(event)) => self.set_activity(&format!("waits until {event}")),
                Some(Repair::Replace(lost)) => {
                    let spare = self.unused_machine(&list).filter(|_| self.rng.chance(500_000));
                    let (name, address) = spare.unwrap_or((lost.name, lost.address));
                    self.replace(lost.id, &name, &address).await;
                }
                Some(Repair::SwitchOff(position)) => {
                    let mut world = self.world();
                    world.stop(position, InterruptedIo::Nothing, PowerFailure::None);
                    world.nodes.get_mut(position)?.state =
                        ProcessState::Retired(MemberState::Removed);
                }
            }
            self.pause().await?;
        }
    }
}

fn next_repair(world: &World, list: &MemberList) -> Option<Repair> {
    let is_running = |member: &MemberInfo| world.machine_of(member.id).is_some();
    let is_being_replaced = |old: &MemberInfo| {
        list.members.iter().any(|new| new.replaces == Some(old.id) && is_running(new))
    };
    let is_lost = |it: &&MemberInfo| {
        it.role != MemberRole::Invited && !is_running(it) && !is_being_replaced(it)
    };
    if let Some(lost) = list.members.iter().find(is_lost) {
        return Some(Repair::Replace(lost.clone()));
    }
    for member in &list.members {
        let event = match member.promotion_delay {
            Some(PromotionDelay::Manual) => continue,
            Some(PromotionDelay::NotStarted) => "uses its invitation, or that expires",
            Some(_) => "catches up",
            None if member.replaces.is_some() => "has replaced the last voter",
            None => continue,
        };
        return Some(Repair::Await(format!("{} {event}", member.name)));
    }
    let mut running = world.nodes.iter().enumerate().filter(|(_, node)| node.can_run());
    let (position, removed) = running.find(|(_, node)| list.get(node.member).is_none())?;
    let has_data = !world.lost.contains(&removed.member);
    Some(if has_data && (removed.running().is_none() || knows_a_member(world, list, removed)) {
        Repair::Await(format!("the removed member {} halts", removed.name))
    } else {
        Repair::SwitchOff(position)
    })
}

/// Returns whether a running node knows the id and the address of a current member.
pub(super) fn knows_a_member(world: &World, list: &MemberList, node: &SimNode) -> bool {
    let peers = node.running().into_iter().flat_map(|running| &running.queues.peers);
    peers.filter(|(id, _)| list.get(**id).is_some()).any(|(id, address)| {
        world.machine_of(*id).is_some_and(|it| it.addresses.iter().any(|own| **own == **address))
    })
}
