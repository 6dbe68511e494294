//! A hostile node that the transport authenticates, but that is not a member.
//!
//! The stranger knows at least as much as a member that was just removed: all ids, incarnations and
//! boots, and all secrets except the newest one. It resends the envelopes of members with one of
//! its own ids as the sender. It also sends hellos with every kind of verdict, and with views that
//! list it as a member. Members must reject these envelopes, and must send no information about the
//! cluster to the stranger's address.
//!
//! With the autopilot, every authenticated node may join. The stranger therefore sends probes and
//! answers only to nodes that have the autopilot disabled. These messages must also have no effect.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::context::Context;
use super::delivery::DeliveryHandler;
use super::machines::Machines;
use crate::checker::is_open;
use crate::network::named_ends;
use crate::node::SimNode;
use crate::rng::SimRng;
use quorate::internals::{
    AcknowledgedEntry, Answer, BootId, ClusterView, Contact, Core, Envelope, EnvelopeAddress,
    EnvelopeBody, Hello, HelloReply, Incarnation, JoinRequest, MemberIdentity, NEXT_RELEASE,
    NodeReport, OldData, Probe, SearchMessage, TRIAL_FORMAT, Verdict, ViewMember, checksum,
};
use quorate::{Index, NodeId, Term};

/// The name and the address of the stranger. Its certificate is valid only for these.
pub(crate) const STRANGER_NAME: &str = "stranger";

/// The chance, in parts per million, that an envelope triggers an attack in a run with a stranger.
pub(crate) const ATTACK_RATE: u32 = 50_000;

/// The default cluster token, which is not a secret.
const TOKEN: &str = "quorate";

/// Forges envelopes. See the module documentation.
#[derive(Debug)]
pub struct Stranger {
    pub(crate) rng: SimRng,
    /// The chance, in parts per million, that an envelope triggers an attack on its sender and its
    /// receiver.
    rate: u32,
    /// The number of forged envelopes that the transport has delivered, by their kind.
    pub delivered: BTreeMap<u8, u64>,
    /// The numbers of forged probes and of forged answers.
    pub searches: [u64; 2],
}

impl Stranger {
    pub fn new(rng: SimRng, rate: u32) -> Self {
        Self { rng, rate, delivered: BTreeMap::new(), searches: [0; 2] }
    }

    /// Sometimes attacks the sender and the receiver of an envelope.
    pub(super) fn attack(
        &mut self,
        cx: &mut Context,
        machines: &mut Machines,
        from: usize,
        to: usize,
        envelope: &Bytes,
    ) {
        if !self.rng.chance(self.rate) {
            return;
        }
        for position in [from, to] {
            if let Some(victim) = machines[position].core()
                && let Some(newest) = machines.newest()
                && let Some((id, hello)) = self.forge_hello(victim, newest)
            {
                self.send(cx, machines, id, position, hello);
            }
        }

        // Do not copy hellos: they contain the secrets, which the stranger must not learn.
        let is_hello = envelope.get(1) == Some(&EnvelopeBody::Hello(Box::default()).kind());
        if !is_hello {
            // Send two copies, with the forged sender ids 1 and 4. The receiver may already know id
            // 1 from the stranger's hellos. It cannot know id 4, which those hellos never use.
            for id in [1, 4].map(NodeId::new) {
                if let Some(copy) = with_sender(envelope, id) {
                    self.send(cx, machines, id, to, copy);
                }
            }
        }

        for position in [from, to] {
            if !machines[position].settings.autopilot
                && let Some(newest) = machines.newest()
                && let Some((contact, probe)) = self.forge_probe(newest)
            {
                DeliveryHandler { cx, machines }.deliver_search(contact, position, Box::new(probe));
            }
        }
    }

    /// Answers a message of the machine `from`, if the message is a probe.
    pub(super) fn answer_probe(
        &mut self,
        cx: &mut Context,
        machines: &mut Machines,
        from: usize,
        message: &SearchMessage,
    ) {
        let SearchMessage::Probe(probe) = message else { return };
        if !machines[from].settings.autopilot
            && let Some(victim) = machines[from].core()
            && let Some(newest) = machines.newest()
            && let Some((contact, answer)) = self.forge_answer(probe, victim, newest)
        {
            DeliveryHandler { cx, machines }.deliver_search(contact, from, Box::new(answer));
        }
    }

    /// Sends a forged envelope, and counts it if the receiver's transport accepts it.
    fn send(
        &mut self,
        cx: &mut Context,
        machines: &mut Machines,
        id: NodeId,
        to: usize,
        envelope: Bytes,
    ) {
        let kind = envelope.get(1).copied().unwrap_or_default();
        let mut deliveries = DeliveryHandler { cx, machines };
        if deliveries.deliver_from_stranger(id, to, envelope) {
            *self.delivered.entry(kind).or_default() += 1;
        }
    }

    /// Forges a hello for `victim`, and returns the sender's id and the hello. `newest` provides
    /// the current member list.
    fn forge_hello(&mut self, victim: &Core, newest: &Core) -> Option<(NodeId, Bytes)> {
        let own = *victim.address();
        let known = victim.inspector().known_view();
        let rng = &mut self.rng;
        let current = newest.inspector().known_view();
        let imitated = rng.pick(&current.members)?;
        let (node, incarnation) = match rng.below(4) {
            0 => (imitated.id, imitated.incarnation.unwrap_or_default()),
            number => (NodeId::new(number), Incarnation::new(number - 1)),
        };
        let stranger_entry = view_entry(node, incarnation);
        let claimed = if rng.chance(300_000) { imitated } else { &stranger_entry };
        let hello = Hello {
            token_hash: 0,
            format: newest.format(),
            formats: NEXT_RELEASE,
            name: claimed.name.clone(),
            address: claimed.address.clone(),
            claims_address: rng.chance(500_000),
            boot: BootId::new(rng.number()),
            round: 0,
            has_state: rng.chance(800_000),
            wants_reply: rng.chance(500_000),
            view: forged_view(rng, known, stranger_entry.clone()),
            reply: Some(HelloReply {
                boot: victim.inspector().boot(),
                round: 0,
                verdict: draw_verdict(rng),
            }),
        };
        let from = EnvelopeAddress { node, incarnation, ..own };
        Some((
            node,
            EnvelopeBody::Hello(Box::new(hello)).seal(
                &from,
                own.node,
                own.incarnation,
                BootId::default(),
            ),
        ))
    }

    /// Forges the report in which a member describes itself. The forgery is delivered because the
    /// transport verifies only the sender's address.
    fn forge_report(&mut self, newest: &Core) -> Option<(Contact, NodeReport)> {
        let members = newest.machine().members();
        let rng = &mut self.rng;
        let imitated = members.iter().nth(rng.position(members.iter().len().max(1)))?;
        let name = if imitated.name.is_empty() || rng.chance(300_000) {
            STRANGER_NAME
        } else {
            &imitated.name
        };
        let report = NodeReport {
            never_votes: false,
            token: TOKEN.to_owned(),
            is_empty: rng.chance(500_000),
            is_healing: rng.chance(200_000),
            cluster: newest.address().cluster,
            is_open: true,
            leader: Some(STRANGER_NAME.to_owned()),
            member: imitated.incarnation.map(|incarnation| MemberIdentity {
                node: imitated.id,
                incarnation,
                boot: imitated.boot,
            }),
        };
        Some((Contact { name: name.to_owned(), address: STRANGER_NAME.to_owned() }, report))
    }

    /// Forges a probe that usually asks to join, either as a new member or under an existing id.
    fn forge_probe(&mut self, newest: &Core) -> Option<(Contact, SearchMessage)> {
        let (contact, sender) = self.forge_report(newest)?;
        let (id, incarnation) = match sender.member.filter(|_| self.rng.chance(300_000)) {
            Some(member) => (member.node, member.incarnation),
            None => (NodeId::new(1), Incarnation::new(1)),
        };
        let join = JoinRequest {
            formats: NEXT_RELEASE,
            cluster: sender.cluster,
            id,
            incarnation,
            is_displaced: false,
            old_data: OldData::None,
        };
        let join = self.rng.chance(700_000).then_some(join);
        self.searches[0] += 1;
        // An empty name matches every receiver.
        let expected_name = self.rng.chance(300_000).then(String::new);
        let probe = Probe { expected_name, sender, join, ..Probe::default() };
        Some((contact, SearchMessage::Probe(probe)))
    }

    /// Forges an answer to `victim`'s probe. The answer contains a view in which `victim`'s request
    /// to join was accepted.
    ///
    /// The answer has the correct nonce only if `victim` is a member of an open cluster. This
    /// models a former member that still runs at its old address and receives probes there. Other
    /// nodes have to trust their seeds, but the stranger is not a seed, so it must guess their
    /// nonces.
    fn forge_answer(
        &mut self,
        probe: &Probe,
        victim: &Core,
        newest: &Core,
    ) -> Option<(Contact, SearchMessage)> {
        let (contact, sender) = self.forge_report(newest)?;
        let knows_nonce = is_open(victim) && victim.inspector().is_member();
        let incarnation = probe.join.map_or(Incarnation::new(1), |join| join.incarnation);
        let entry = view_entry(NodeId::new(1), incarnation);
        let answer = Answer {
            is_copy: true,
            nonce: if knows_nonce { probe.nonce } else { self.rng.number() },
            target: probe.target.clone(),
            sender,
            view: Some(forged_view(&mut self.rng, victim.inspector().known_view(), entry)),
            refusal: None,
            proofs: vec![self.rng.number()],
            acknowledged: probe.sender.member.map(|member| AcknowledgedEntry {
                member: member.node,
                index: Index::new(u64::MAX),
                term: Term::new(u64::MAX),
            }),
        };
        self.searches[1] += 1;
        Some((contact, SearchMessage::Answer(answer)))
    }
}

fn view_entry(id: NodeId, incarnation: Incarnation) -> ViewMember {
    ViewMember {
        id,
        name: STRANGER_NAME.to_owned(),
        address: STRANGER_NAME.to_owned(),
        incarnation: Some(incarnation),
        is_voter: true,
        has_predecessor: false,
    }
}

/// Returns a forged view that claims to be newer than `known`, but lacks `known`'s newest secret.
fn forged_view(rng: &mut SimRng, known: &ClusterView, stranger_entry: ViewMember) -> ClusterView {
    let mut view = ClusterView { version: Index::new(u64::MAX), ..known.clone() };
    view.secrets.pop();
    view.members.retain(|member| member.id != stranger_entry.id && rng.chance(700_000));
    view.members.push(stranger_entry);
    view.members.sort_by_key(|member| member.id);
    view
}

fn draw_verdict(rng: &mut SimRng) -> Verdict {
    let welcome = |index| Verdict::Welcome {
        acknowledged: (Index::new(index), Term::default()),
        is_from_leader: true,
    };
    match rng.below(5) {
        0 => Verdict::Outdated,
        1 => Verdict::Removed { may_return: true },
        2 => Verdict::Removed { may_return: false },
        3 => welcome(u64::MAX),
        _ => welcome(0),
    }
}

/// Returns a copy of the envelope with another sender and a recomputed checksum.
fn with_sender(envelope: &Bytes, sender: NodeId) -> Option<Bytes> {
    let mut copy = BytesMut::from(&envelope[..]);
    copy.get_mut(16..24)?.copy_from_slice(&sender.get().to_le_bytes());
    let sum = checksum(u32::from_le_bytes(*copy.first_chunk()?), copy.get(8..)?);
    let sum = if copy[0] == TRIAL_FORMAT.get() { !sum } else { sum };
    copy.get_mut(4..8)?.copy_from_slice(&sum.to_le_bytes());
    Some(copy.freeze())
}

impl DeliveryHandler<'_> {
    /// Delivers an envelope from the stranger, unless the transport maps `id` to another address.
    ///
    /// Returns whether the transport has accepted the envelope.
    pub fn deliver_from_stranger(&mut self, id: NodeId, to: usize, envelope: Bytes) -> bool {
        let Some(running) = self.machines.running(to) else { return false };
        // A transport accepts no connection before it has the list of peers.
        let peers = &running.queues.peers;
        let is_accepted =
            !peers.is_empty() && peers.get(&id).is_none_or(|address| **address == *STRANGER_NAME);
        if is_accepted {
            self.deliver(id, to, envelope);
        }
        is_accepted
    }
}

/// Checks that `message`, which is sent to the stranger, is an answer that reveals nothing about
/// any member.
pub(super) fn check_search_disclosure(cx: &mut Context, sender: &SimNode, message: &SearchMessage) {
    let is_bare = |answer: &Answer| {
        answer.view.is_none() && answer.sender.member.is_none() && answer.acknowledged.is_none()
    };
    if !sender.settings.autopilot
        && !matches!(message, SearchMessage::Answer(answer) if is_bare(answer))
    {
        cx.fail(format!("{}: invariant 12: a stranger receives {message:?}", sender.name));
    }
}

/// Checks that an envelope sent to the stranger is only a hello, and reveals no incarnation, boot
/// id or view.
pub(super) fn check_disclosure(cx: &mut Context, sender: &SimNode, envelope: Bytes) {
    let Some(address) = sender.core().map(Core::address) else { return };
    let [from, node] = named_ends(&envelope);
    let opened = Envelope::open(&EnvelopeAddress { node, ..*address }, from, envelope);
    let Ok(mut opened) = opened else { return };

    let body = opened.take_body();
    let is_bare =
        |hello: &Hello| hello.boot == BootId::default() && hello.view == ClusterView::default();
    if opened.from_incarnation != Incarnation::default()
        || !matches!(&body, Ok(EnvelopeBody::Hello(hello)) if is_bare(hello))
    {
        cx.fail(format!("{}: invariant 12: a stranger receives {body:?}", sender.name));
    }
}
