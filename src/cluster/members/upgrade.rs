//! Upgrades: how the cluster format rises, and what becomes of a program that does not support it.
//!
//! ```text
//!   log   announce a: 1 to 2 ── announce b: 1 to 2 ── an hour ── raise to 2 ── …
//!         └─────── format 1: the previous release can start ───────┘└─ format 2
//! ```
//!
//! `served_time.rs` counts the hour. A caller can skip it, and propose the raise itself.
//!
//! A member can restart with the previous release while the leader is raising the format. If the
//! member's announcement comes before the raise in the log, the raise has no effect. Otherwise the
//! member halts, and needs the new release. To make this rare, the leader postpones the raise while
//! any member is silent or has just restarted.

use super::hello::Hello;
use super::served_time::RISE_MINUTES;
use crate::base::ids::NodeId;
use crate::base::time::timeouts;
use crate::cluster::replication::context::Context;
use crate::cluster::replication::peers::LastHello;
use crate::error::Result;
use crate::state_machine::{Command, Member, StateMachine};

/// Returns the command that raises the format, if all members have served and are running.
pub(super) fn due_raise(cx: &Context, machine: &StateMachine) -> Option<Command> {
    let members = machine.members();
    let format = machine.format().next();
    let runs_known_boot = |member: &Member| {
        member.id == cx.identity.node
            || (cx.is_heard_directly(member.id)
                && !has_later_boot(cx, member.id, member.boot.count))
    };
    let mut bound = members.iter().filter(|member| member.incarnation.is_some());
    let is_due = members.agree_to(format)
        && cx.is_open
        && cx.is_announced
        && bound.all(|member| member.served_minutes() >= RISE_MINUTES && runs_known_boot(member));
    is_due.then_some(Command::RaiseFormat { format })
}

/// Returns whether a member has recently sent a hello from a boot whose count exceeds `count`.
fn has_later_boot(cx: &Context, id: NodeId, count: u32) -> bool {
    let hello = cx.peers.by_id.get(&id).and_then(|peer| peer.last_hello);
    hello.is_some_and(|LastHello { received_at: at, boot_count: boot }| {
        boot > count && cx.now.since(at) < timeouts::RESTART.of(cx.settings.election)
    })
}

/// Learns the cluster format from a member's hello. That member may be ahead of this node.
///
/// While this node is in contact with a leader, it accepts the format only from that leader. Fails
/// if this program does not support the format.
pub(super) fn learn_format(cx: &mut Context, from: NodeId, hello: &Hello) -> Result<()> {
    if !has_later_boot(cx, from, hello.boot.count)
        && let Some(peer) = cx.peers.by_id.get_mut(&from)
    {
        peer.last_hello = Some(LastHello { received_at: cx.now, boot_count: hello.boot.count });
    }
    let Hello { format, formats, has_state, .. } = *hello;
    let is_trusted = !cx.has_contact() || cx.role.leader == Some(from);
    if !has_state || !is_trusted || format <= cx.peers.address.format {
        return Ok(());
    }
    let subject = format!("the cluster, in which {:?} supports {formats},", hello.name);
    cx.settings.formats.check(format, subject)?;
    cx.peers.address.format = format;
    Ok(())
}
