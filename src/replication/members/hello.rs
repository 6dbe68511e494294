//! Hellos: the only messages that nodes exchange before they trust each other.
//!
//! A node sends hellos to all members while it is not admitted, and while it hears nothing from a
//! leader. The leader sends them to silent members. A healthy cluster therefore sends none.
//!
//! ```text
//!   c ── hello: boot 8, at 10.0.0.9, my view ─────────────────────────────► a
//!   c ◄─ hello: my view; reply to boot 8: welcome, you acknowledged 4,711 ── a
//! ```
//!
//! Each side adopts the other's view if it is newer, so a member that has missed changes finds the
//! current leader. The reply goes to the address that the hello names. A member that has moved is
//! therefore admitted only if it is reachable there.
//!
//! All this holds between members. `strangers.rs` describes the hellos of other nodes.

use super::super::Replica;
use super::super::envelope::{Envelope, EnvelopeBody};
use crate::codec::impl_encode;
use crate::format::{Format, FormatRange};
use crate::ids::{BootId, Incarnation, Index, NodeId, Term};
use crate::membership::{ClusterView, fits};

/// For how many election timeouts after a hello its address is used instead of the recorded one.
const DETOUR_TIMEOUTS: u32 = 3;

/// The introduction of a node. The envelope contains its id and its incarnation.
///
/// The rejection of a stranger has the incarnation 0, and only a name, an address and a reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    pub name: String,
    pub address: String,
    /// Whether `address` is from its configuration, and its boot is not announced yet.
    pub claims_address: bool,
    pub boot: BootId,
    /// A number that the reply repeats. It proves that the reply is not older than the number.
    pub round: u64,
    /// Whether it has a state of the cluster.
    pub has_state: bool,
    /// The format of that state, and those that its program supports.
    pub format: Format,
    pub formats: FormatRange,
    pub wants_reply: bool,
    pub view: ClusterView,
    pub reply: Option<HelloReply>,
}

impl_encode!(struct Hello {
    name, address, claims_address, boot, round, has_state, format, formats, wants_reply, view, reply
});

impl Hello {
    pub fn is_valid(&self) -> bool {
        fits(&self.name, &self.address) && self.view.is_valid()
    }
}

/// The reply to the hello of this boot and round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloReply {
    pub boot: BootId,
    pub round: u64,
    pub verdict: Verdict,
}

impl_encode!(struct HelloReply { boot, round, verdict });

/// What a member knows about the node that has introduced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The member cannot tell yet.
    Unknown,
    /// The node is the member, if its log contains the entry that the member has acknowledged.
    Welcome { acknowledged: (Index, Term), is_from_leader: bool },
    /// The data directory has been opened more often than the node knows.
    Outdated,
    Removed {
        /// Whether the replica may join as a new member without an operator.
        may_return: bool,
    },
}

impl Verdict {
    /// Returns whether the verdict may go to a stranger, because it reveals nothing.
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Outdated | Self::Removed { .. })
    }
}

impl_encode!(enum Verdict {
    1: Unknown,
    2: Welcome { acknowledged, is_from_leader },
    3: Outdated,
    4: Removed { may_return },
});

impl Replica {
    pub(super) fn send_due_hellos(&mut self) {
        let settings = &self.cx.settings;
        // A member that has left the configuration learns from a reply when it may stop.
        let is_leaving = !self.machine.conf().contains(self.cx.identity.node);
        let is_urgent = is_leaving || !self.admission.is_admitted();
        let interval = if is_urgent { settings.retry_interval() } else { settings.election };
        if self.cx.now.since(self.admission.last_hello_at) < interval || !self.admission.is_member()
        {
            return;
        }
        if is_urgent || !self.has_contact() {
            return self.greet_all();
        }
        for id in self.cx.peers.others() {
            if self.cx.peers.is_lost(id) {
                self.admission.last_hello_at = self.cx.now;
                self.greet(id);
            }
        }
    }

    pub(super) fn greet_all(&mut self) {
        self.admission.last_hello_at = self.cx.now;
        self.cx.peers.others().into_iter().for_each(|id| self.greet(id));
    }

    pub(super) fn greet(&mut self, to: NodeId) {
        self.send_hello(to, true, None);
    }

    fn send_hello(&mut self, to: NodeId, wants_reply: bool, reply: Option<HelloReply>) {
        let (settings, admission) = (&self.cx.settings, &self.admission);
        let claimed = settings.address.as_ref().filter(|_| !admission.is_announced());
        // The address of another member may lead to the one on trial. Its reply must not count.
        let is_beside_trial = self.cx.peers.trial.as_ref().is_some_and(|(tried, _)| *tried != to);
        let hello = Hello {
            name: settings.name.clone(),
            address: self.own_address().to_owned(),
            claims_address: claimed.is_some(),
            boot: self.cx.identity.boot,
            round: if is_beside_trial { 0 } else { admission.round },
            has_state: self.has_state(),
            format: self.cx.format,
            formats: settings.formats,
            wants_reply,
            view: self.cx.peers.view_for(to),
            reply,
        };
        self.cx.send(to, &EnvelopeBody::Hello(Box::new(hello)));
    }

    pub(in crate::replication) fn on_hello(&mut self, envelope: &Envelope, mut hello: Hello) {
        if !self.admission.is_member() {
            return;
        }
        let (from, incarnation) = (envelope.from, envelope.from_incarnation);
        let reply = hello.reply.take();
        let is_reply = reply.is_some();
        let own = (self.cx.identity.node, self.cx.identity.boot);
        let reply = reply.filter(|reply| (envelope.to, reply.boot) == own);
        let is_verified = self.verify_sender(from, &hello, reply.is_some());
        let reply = reply.filter(|_| is_verified);
        if incarnation == Incarnation::default() {
            let rejection = reply.filter(|reply| reply.verdict.is_rejection());
            rejection.into_iter().for_each(|it| self.on_reply(from, &it));
            return;
        }
        let is_genuine = is_verified || self.is_genuine_offer(&hello.view);
        let bound = self.cx.peers.by_id.get(&from).and_then(|peer| peer.incarnation);
        if bound.is_some_and(|bound| bound != incarnation) {
            // A directory is bound to its id before it is created, so the sender is no member.
            self.dropped.identity += 1;
            return;
        }
        if is_genuine && self.is_overtaken_by(&hello) {
            self.on_outdated();
        } else if is_genuine {
            self.learn_from(from, &hello);
            // A stranger must not halt this node.
            if is_verified {
                self.learn_format(from, &hello);
            }
            if let Some(reply) = reply.filter(|_| self.admission.is_member()) {
                self.on_reply(from, &reply);
            }
        }
        if hello.wants_reply && self.admission.is_member() {
            // Ask back at once, so that two nodes that start together need no second interval.
            let asks_back = !is_reply && !self.admission.is_admitted();
            self.reply(from, &hello, is_verified, asks_back);
        }
    }

    fn reply(&mut self, from: NodeId, hello: &Hello, is_verified: bool, asks_back: bool) {
        let verdict = self.verdict(from, hello);
        let Hello { boot, round, .. } = *hello;
        if !is_verified {
            // If the view of the stranger has made it a member, its next hello is verified.
            if verdict.is_rejection() && !self.cx.peers.is_member(from) {
                self.reject_stranger(from, hello, HelloReply { boot, round, verdict });
            }
            return;
        }
        // The rejection must reach a node at another address, but a stray node must not divert the
        // messages of a running member.
        if verdict == Verdict::Outdated && !self.is_responding(from) {
            self.set_detour(from, Some(&hello.address));
        }
        self.send_hello(from, asks_back, Some(HelloReply { boot, round, verdict }));
    }

    /// Returns whether this member leads alone, but its cluster has grown without it.
    ///
    /// The only voter has decided on every id. It needs no confirmation when it starts, so only an
    /// unknown id reveals that its directory is a copy from before the cluster grew.
    fn is_overtaken_by(&self, hello: &Hello) -> bool {
        let members = self.machine.members();
        let is_unknown = |id| members.get(id).is_none() && !members.is_removed(id);
        hello.has_state
            && self.consensus.leads_alone()
            && self.machine.applied().0 == self.consensus.status().commit
            && hello.view.members.iter().any(|member| is_unknown(member.id))
    }

    /// Adopts the view of a hello if it is newer, and the address that it claims.
    fn learn_from(&mut self, from: NodeId, hello: &Hello) {
        // A member that hears its leader learns of all changes from it. Another member may have
        // adopted the view of a removed one.
        if self.cx.role.leader == Some(from) || !self.has_contact() {
            self.cx.peers.adopt(&hello.view);
        }
        self.on_members_changed();
        let announced = self.machine.members().get(from).map(|it| it.boot).unwrap_or_default();
        if !hello.boot.contradicts(announced) {
            let is_moving = hello.claims_address && hello.boot != announced;
            self.set_detour(from, is_moving.then_some(&hello.address));
        }
    }

    /// Sends the messages for a member to another address for a while, or to its own again.
    ///
    /// A member that moves repeats its hellos until the log has its address. If it stops before,
    /// the detour expires.
    pub(super) fn set_detour(&mut self, id: NodeId, address: Option<&String>) {
        let until = self.cx.now.after(self.cx.settings.election * DETOUR_TIMEOUTS);
        if self.cx.peers.is_member(id)
            && let Some(peer) = self.cx.peers.by_id.get_mut(&id)
        {
            peer.detour = address.filter(|it| **it != peer.address).map(|it| (until, it.clone()));
            self.cx.publish_peers();
        }
    }

    fn verdict(&mut self, id: NodeId, hello: &Hello) -> Verdict {
        let members = self.machine.members();
        if members.is_removed(id) {
            return Verdict::Removed { may_return: members.may_return(id) };
        }
        let is_outdated = members.get(id).is_some_and(|it| hello.boot.contradicts(it.boot));
        self.note_acknowledged();
        match self.cx.peers.by_id.get(&id).filter(|peer| peer.incarnation.is_some()) {
            None => Verdict::Unknown,
            Some(_) if is_outdated => Verdict::Outdated,
            Some(peer) => Verdict::Welcome {
                acknowledged: peer.acknowledged,
                is_from_leader: self.cx.is_leader(),
            },
        }
    }
}
