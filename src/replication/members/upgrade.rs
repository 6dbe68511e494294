//! Upgrades: how the cluster format rises, and what becomes of a program that does not support it.
//!
//! ```text
//!   log   announce a: 1 to 2 ── announce b: 1 to 2 ── announce c: 1 to 2 ── raise to 2 ── …
//!         └───────────── format 1: the previous release can start ─────────┘└─ format 2
//! ```
//!
//! A member can restart with the previous release while the raise is under way. If its announcement
//! comes first in the log, the raise has no effect. Otherwise that member halts, and needs the new
//! release. The leader makes this rare: it waits while a member is silent, or has just restarted.

use super::super::Replica;
use super::hello::Hello;
use crate::ids::NodeId;
use crate::state_machine::{Command, Member};

/// The number of election timeouts for which a hello from an unannounced boot delays the raise.
///
/// The hello can be from a copy of the directory that never announces itself.
const RESTART_TIMEOUTS: u32 = 3;

impl Replica {
    /// Requests the next format if all members agree to it. Runs once per tick on the leader.
    pub(super) fn raise_format_if_due(&mut self) {
        let (members, format) = (self.machine.members(), self.machine.format().next());
        let is_running = |member: &Member| {
            member.id == self.cx.identity.node
                || (self.is_responding(member.id)
                    && !self.has_later_boot(member.id, member.boot.count))
        };
        if members.agree_to(format)
            && self.cx.is_open
            && self.admission.is_announced()
            && members.iter().filter(|member| member.incarnation.is_some()).all(is_running)
        {
            self.request_once(&Command::RaiseFormat { format });
        }
    }

    /// Returns whether a member has recently sent a hello from a boot after the one with `count`.
    fn has_later_boot(&self, id: NodeId, count: u32) -> bool {
        let hello = self.cx.peers.by_id.get(&id).and_then(|peer| peer.last_hello);
        hello.is_some_and(|(at, boot)| {
            boot > count && self.cx.now.since(at) < self.cx.settings.election * RESTART_TIMEOUTS
        })
    }

    /// Writes and sends the format of the state from now on.
    pub(super) fn adopt_format(&mut self) {
        let format = self.machine.format().max(self.cx.settings.formats.oldest());
        let has_risen = format > std::mem::replace(&mut self.cx.format, format);
        self.cx.peers.address.format = self.cx.peers.address.format.max(format);
        if has_risen && self.admission.is_admitted() {
            self.cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, %format, "the cluster format has risen");
            });
        }
    }

    /// Learns the format from the hello of a member, whose state may be newer than the own one.
    ///
    /// A member that hears its leader believes no other member.
    pub(super) fn learn_format(&mut self, from: NodeId, hello: &Hello) {
        if !self.has_later_boot(from, hello.boot.count)
            && let Some(peer) = self.cx.peers.by_id.get_mut(&from)
        {
            peer.last_hello = Some((self.cx.now, hello.boot.count));
        }
        let Hello { format, formats, has_state, .. } = *hello;
        let is_trusted = !self.has_contact() || self.cx.role.leader == Some(from);
        if !has_state || !is_trusted || format <= self.cx.peers.address.format {
            return;
        }
        let subject = format!("the cluster, in which {:?} supports {formats},", hello.name);
        match self.cx.settings.formats.check(format, subject) {
            Ok(()) => self.cx.peers.address.format = format,
            Err(error) => self.halt(self.member_state(), error),
        }
    }
}
