//! Hellos: the only messages that nodes exchange before they trust each other.
//!
//! A node sends hellos to all members until its boot is announced, and while it hears nothing from
//! a leader. The leader sends them to silent members. A healthy cluster therefore sends none.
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
//! A member accepts other envelopes only from a boot that the log has announced, or whose hello it
//! has accepted. So the checks of a hello keep a copy of the cluster out.
//!
//! This file describes hellos between members. `strangers.rs` describes hellos from other nodes.

use super::admission::{Admission, ReplicaEnd};
use super::changes::ChangeCoordinator;
use super::health::note_acknowledged;
use super::strangers::{reject_stranger, verify_sender};
use super::upgrade::learn_format;
use crate::base::codec::{checksum, impl_encode};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, Incarnation, Index, NodeId, Term};
use crate::base::members::{ClusterView, fits};
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::{Envelope, EnvelopeBody};
use crate::cluster::replication::{Context, MemberIdentity, RaftReplica, ServingState};
use crate::config::ANY_TOKEN;
use crate::state_machine::StateMachine;

/// The introduction of a node. The envelope contains its id and its incarnation.
///
/// A hello that rejects a stranger (a non-member) contains only a name, an address and a reply, and
/// its envelope has the incarnation 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    pub name: String,
    pub address: String,
    /// Whether the sender asks to be reached at `address`. True if `address` is from the sender's
    /// configuration, and the log has not recorded the sender's current boot yet.
    pub claims_address: bool,
    pub boot: BootId,
    /// A number that the reply repeats. When the leader tests a member's new address, it uses this
    /// number to ignore replies to earlier hellos.
    pub round: u64,
    /// Whether the sender has any replicated state yet.
    pub has_state: bool,
    /// The hash of the sender's `cluster_token`, or 0 if that matches every token.
    pub token_hash: u32,
    /// The format of the sender's replicated state.
    pub format: Format,
    /// The formats that the program of the sender supports.
    pub formats: FormatRange,
    pub wants_reply: bool,
    pub view: ClusterView,
    pub reply: Option<HelloReply>,
}

impl_encode!(struct Hello {
    name, address, claims_address, boot, round, has_state, token_hash, format, formats,
    wants_reply, view, reply
});

impl Hello {
    pub fn is_valid(&self) -> bool {
        fits(&self.name, &self.address) && self.view.is_valid()
    }
}

/// The reply to a hello. `boot` and `round` are copied from that hello.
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
    /// The node is the member that it claims to be, provided that its log contains the entry
    /// `acknowledged`. The real member has acknowledged that entry earlier, so only an old copy of
    /// its data directory can lack the entry.
    Welcome { acknowledged: (Index, Term), is_from_leader: bool },
    /// The node runs on an old copy of the data directory: the cluster has recorded a boot of this
    /// member that the node does not know.
    Outdated,
    Removed {
        /// Whether the replica may join as a new member without an operator.
        may_return: bool,
    },
}

impl Verdict {
    /// Returns whether this is a rejection. Only rejections may go to strangers: they reveal
    /// nothing.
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

/// Sends hellos, and handles the hellos of other nodes.
pub struct HelloHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    consensus: &'a mut Consensus,
    admission: &'a mut Admission,
    changes: &'a mut ChangeCoordinator,
}

impl<'a> HelloHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, .. } = serving;
        let RaftReplica { consensus, admission, changes, .. } = replica;
        Self { cx, machine, consensus, admission, changes }
    }

    pub fn tick(&mut self) {
        let settings = &self.cx.settings;
        // A member that is no longer in the Raft configuration sends hellos often, because a reply
        // tells it when it may stop.
        let is_leaving = !self.machine.conf().contains(self.cx.identity.node);
        let is_urgent = is_leaving || !self.admission.is_admitted() || !self.cx.is_announced;
        let interval = if is_urgent { settings.retry_interval() } else { settings.election };
        if self.cx.now.since(self.admission.last_hello_at) < interval {
            return;
        }
        if is_urgent || !self.cx.has_contact() {
            self.greet_all();
            return;
        }
        for id in self.cx.peers.others() {
            if self.cx.has_stopped_answering(id) {
                self.admission.last_hello_at = self.cx.now;
                greet(self.cx, self.consensus, id);
            }
        }
    }

    pub fn greet_all(&mut self) {
        self.admission.last_hello_at = self.cx.now;
        for id in self.cx.peers.others() {
            greet(self.cx, self.consensus, id);
        }
    }

    /// Greets a member whose envelopes have an unknown boot, so that its reply introduces the boot.
    pub fn ask_for_hello(&mut self, id: NodeId) {
        let Some(peer) = self.cx.peers.by_id.get_mut(&id) else { return };
        if self.cx.now >= peer.next_greeting_at {
            peer.next_greeting_at = self.cx.now.after(self.cx.settings.retry_interval());
            greet(self.cx, self.consensus, id);
        }
    }

    /// Handles a hello, and replies if the sender asks for a reply. Adopts only the information for
    /// which the sender can be trusted.
    pub fn on_hello(&mut self, envelope: &Envelope, mut hello: Hello) {
        let own_token = token_hash(&self.cx.settings.token);
        if hello.token_hash != own_token && hello.token_hash != 0 && own_token != 0 {
            self.cx.counters.dropped.identity += 1;
            return;
        }
        let from = envelope.from;
        let incarnation = envelope.from_incarnation;
        let reply = hello.reply.take();
        let is_reply = reply.is_some();
        let MemberIdentity { node, boot, .. } = self.cx.identity;
        let reply = reply.filter(|reply| (envelope.to, reply.boot) == (node, boot));
        let is_verified =
            verify_sender(self.cx, self.machine.members(), from, &hello, reply.is_some());
        let reply = reply.filter(|_| is_verified);

        // A hello without an incarnation comes from a member that rejects this node as a stranger.
        // Only its reply is used.
        if incarnation == Incarnation::default() {
            if let Some(reply) = reply
                && reply.verdict.is_rejection()
            {
                self.on_reply(from, &hello, &reply);
            }
            return;
        }

        let is_genuine = is_verified || self.cx.peers.is_genuine_offer(&hello.view);
        let bound = self.cx.peers.by_id.get(&from).and_then(|peer| peer.incarnation);
        if bound.is_some_and(|bound| bound != incarnation) {
            // Drop the hello: the id `from` is bound to another data directory. An id is bound
            // before its directory is created, so the sender cannot be that member.
            self.cx.counters.dropped.identity += 1;
            return;
        }

        if is_genuine && self.is_overtaken_by(&hello) {
            self.admission.end(ReplicaEnd::Outdated);
        } else if is_genuine && !self.cx.peers.is_old_copy(from, hello.boot) {
            // A sender for which this node is an old copy may be part of a copy of the cluster. Its
            // view would then lead this node away from the members that can confirm it.
            if envelope.to != node || !boot.contradicts(envelope.to_boot) {
                self.learn_from(from, &hello);
            }
            // Learn the format only from a verified sender. An unsupported format halts this node,
            // and a stranger must not be able to cause that.
            if is_verified && let Err(error) = learn_format(self.cx, from, &hello) {
                self.admission.end(ReplicaEnd::Unsupported(error));
            } else if let Some(reply) = reply {
                self.on_reply(from, &hello, &reply);
            }
        }

        if hello.wants_reply && !self.admission.has_ended() {
            // If this node is not admitted yet, request a reply in return. Two nodes that start
            // together then need not wait for the next periodic hello.
            let asks_back = !is_reply && !self.admission.is_admitted();
            self.reply(from, &hello, is_verified, asks_back);
        }
    }

    fn on_reply(&mut self, from: NodeId, hello: &Hello, reply: &HelloReply) {
        self.changes.on_reply(from, reply.round);
        self.admission.on_verdict(self.cx, self.consensus, from, &hello.address, &reply.verdict);
    }

    fn reply(&mut self, from: NodeId, hello: &Hello, is_verified: bool, asks_back: bool) {
        let verdict = self.verdict(from, hello);
        let Hello { boot, round, .. } = *hello;
        if !is_verified {
            // Do not reject a sender that has just become a member through the view in its hello.
            // Its next hello is verified.
            if verdict.is_rejection() && !self.cx.peers.is_member(from) {
                let reply = HelloReply { boot, round, verdict };
                reject_stranger(self.cx, self.machine.members(), from, hello, reply);
            }
            return;
        }
        // The outdated node may run at another address than the recorded one, so send the verdict
        // to the address in its hello. Do not do so while the real member responds, because the
        // detour would divert that member's messages.
        if verdict == Verdict::Outdated && !self.cx.is_heard_here_or_by_leader(from) {
            self.cx.set_detour(from, Some(&hello.address));
        }
        let reply = Some(HelloReply { boot, round, verdict });
        send_hello(self.cx, self.consensus, from, asks_back, reply);
    }

    /// Returns whether this member is the only voter, but `hello` shows that the cluster has grown.
    ///
    /// A sole voter has committed every member id itself, so it must know them all. An unknown id
    /// means that its data directory is a copy from before the cluster grew. Nothing else would
    /// reveal this, because a sole voter starts without confirmation from other members.
    fn is_overtaken_by(&self, hello: &Hello) -> bool {
        let members = self.machine.members();
        let is_unknown = |id| members.get(id).is_none() && !members.is_removed(id);
        hello.has_state
            && self.consensus.leads_alone()
            && self.machine.applied().0 == self.consensus.status().commit
            && hello.view.members.iter().any(|member| is_unknown(member.id))
    }

    /// Adopts the hello's view if that view is newer. Routes messages for the sender to the address
    /// that the hello claims.
    fn learn_from(&mut self, from: NodeId, hello: &Hello) {
        let is_route_in_use = self.cx.is_heard_here_or_by_leader(from);
        if let Some(peer) = self.cx.peers.by_id.get_mut(&from)
            && is_route_in_use
            && !peer.accepts(hello.boot)
            && peer.route() != hello.address
        {
            // Either the member has just moved, or the sender is a copy. A new entry decides that:
            // if the member still runs, it acknowledges the entry, and the copy is then outdated.
            let is_new = std::mem::replace(&mut peer.rival_boot, hello.boot) != hello.boot;
            self.admission.wants_entry |= is_new && self.cx.is_leader();
            return;
        }

        // While this member is in contact with its leader, accept views only from the leader.
        // Another member may have adopted the view of a removed member.
        if self.cx.role.leader == Some(from) || !self.cx.has_contact() {
            self.cx.peers.adopt(&hello.view);
        }
        self.cx.update_peers(self.machine.members());
        let announced = self.machine.members().get(from).map_or_default(|member| member.boot);
        let is_moving = hello.claims_address && hello.boot != announced;
        let Some(peer) = self.cx.peers.by_id.get_mut(&from) else { return };
        peer.greeted_boot = Some(hello.boot);
        self.cx.set_detour(from, is_moving.then_some(&hello.address));
    }

    fn verdict(&mut self, id: NodeId, hello: &Hello) -> Verdict {
        let members = self.machine.members();
        if members.is_removed(id) {
            return Verdict::Removed { may_return: members.may_return(id) };
        }
        let is_outdated = members.get(id).is_some_and(|member| hello.boot.contradicts(member.boot));
        note_acknowledged(self.cx, self.consensus);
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

/// Returns the value of [`Hello::token_hash`] for a token.
pub(super) fn token_hash(token: &str) -> u32 {
    if token == ANY_TOKEN { 0 } else { checksum(0, token.as_bytes()).max(1) }
}

/// Sends a hello that asks for a reply.
pub(super) fn greet(cx: &mut Context, consensus: &Consensus, to: NodeId) {
    send_hello(cx, consensus, to, true, None);
}

fn send_hello(
    cx: &mut Context,
    consensus: &Consensus,
    to: NodeId,
    wants_reply: bool,
    reply: Option<HelloReply>,
) {
    let settings = &cx.settings;
    let claimed = settings.address.as_ref().filter(|_| !cx.is_announced);
    // While a member's new address is being tested, send round 0 to all other members. The address
    // of another member may also lead to the tested member. A reply that arrives by that route must
    // not count for the test.
    let is_beside_trial = cx.peers.trial.as_ref().is_some_and(|trial| trial.member != to);
    let hello = Hello {
        name: settings.name.clone(),
        address: cx.own_address().to_owned(),
        claims_address: claimed.is_some(),
        boot: cx.identity.boot,
        round: if is_beside_trial { 0 } else { cx.peers.trial_count },
        has_state: consensus.has_state(),
        token_hash: token_hash(&settings.token),
        format: cx.format,
        formats: settings.formats,
        wants_reply,
        view: cx.peers.view_for(to),
        reply,
    };
    cx.send(to, &EnvelopeBody::Hello(Box::new(hello)));
}
