//! A hostile node that the transport authenticates, but that is not a member.
//!
//! The stranger knows as much as a member that was just removed, and more: all ids, incarnations
//! and boots, and all secrets except the newest one. It copies the envelopes of members under its
//! own ids, and sends hellos with every verdict and with views that list itself. Members must
//! reject these envelopes, and must send no information about the cluster to the stranger's
//! address.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::World;
use crate::network::named_ends;
use crate::node::SimNode;
use crate::rng::SimRng;
use quorate::internals::{
    BootId, ClusterView, Envelope, EnvelopeAddress, EnvelopeBody, Hello, HelloReply, Replica,
    Verdict, ViewMember, checksum,
};
use quorate::{Incarnation, Index, NodeId, Term};

/// The name and the address of the stranger. Its certificate is valid only for these.
pub(crate) const STRANGER_NAME: &str = "stranger";

/// How many envelopes in a million cause an attack in a run with a stranger.
pub(crate) const ATTACK_RATE: u32 = 50_000;

/// Forges envelopes. See the module documentation.
#[derive(Debug)]
pub(crate) struct Stranger {
    pub(crate) rng: SimRng,
    /// How many envelopes in a million cause an attack on their sender and their receiver.
    rate: u32,
    /// The number of forged envelopes that the transport has delivered, by their kind.
    pub(crate) delivered: BTreeMap<u8, u64>,
}

impl Stranger {
    pub(crate) fn new(rng: SimRng, rate: u32) -> Self {
        Self { rng, rate, delivered: BTreeMap::new() }
    }

    /// Forges a hello for `victim`, and returns the sender's id and the hello. `newest` provides
    /// the current member list.
    fn forge_hello(&mut self, victim: &Replica, newest: &Replica) -> Option<(NodeId, Bytes)> {
        let (own, known, rng) = (*victim.address(), victim.inspector().known_view(), &mut self.rng);
        // A sole founder has no secret yet, so it cannot recognize a forged hello.
        if known.members.len() == 1 && known.secrets.is_empty() {
            return None;
        }
        let current = newest.inspector().known_view();
        let imitated = rng.pick(&current.members)?;
        let (node, incarnation) = match rng.below(4) {
            0 => (imitated.id, imitated.incarnation.unwrap_or_default()),
            number => (NodeId::new(number), Incarnation::new(number - 1)),
        };
        let (name, address) = (STRANGER_NAME.to_owned(), STRANGER_NAME.to_owned());
        let stranger_entry =
            ViewMember { id: node, name, address, incarnation: Some(incarnation), is_voter: true };
        let claimed = if rng.chance(300_000) { imitated } else { &stranger_entry };
        let hello = Hello {
            name: claimed.name.clone(),
            address: claimed.address.clone(),
            claims_address: rng.chance(500_000),
            boot: BootId::new(rng.number()),
            round: 0,
            has_state: rng.chance(800_000),
            has_lost_data: rng.chance(200_000),
            wants_rejoin: rng.chance(500_000),
            wants_reply: rng.chance(500_000),
            view: forged_view(rng, known, stranger_entry.clone()),
            reply: Some(HelloReply {
                boot: victim.inspector().boot(),
                round: 0,
                verdict: draw_verdict(rng, known),
            }),
        };
        let from = EnvelopeAddress { node, incarnation, ..own };
        Some((node, EnvelopeBody::Hello(Box::new(hello)).seal(&from, own.node, own.incarnation)))
    }
}

/// Returns a view that claims to be newer than `known`, without its newest secret.
fn forged_view(rng: &mut SimRng, known: &ClusterView, stranger_entry: ViewMember) -> ClusterView {
    let mut view = ClusterView { version: Index::new(u64::MAX), ..known.clone() };
    if view.secrets.pop().is_none() || rng.chance(200_000) {
        view.founders = (0..rng.below(2)).map(Incarnation::new).collect();
    }
    view.members.retain(|member| member.id != stranger_entry.id && rng.chance(700_000));
    view.members.push(stranger_entry);
    view.members.sort_by_key(|member| member.id);
    view
}

fn draw_verdict(rng: &mut SimRng, known: &ClusterView) -> Verdict {
    let welcome = |index| Verdict::Welcome {
        acknowledged: (Index::new(index), Term::default()),
        is_from_leader: true,
    };
    match rng.below(9) {
        0 => Verdict::Founding(vec![Incarnation::new(1); known.members.len()]),
        1 => Verdict::OtherDirectory,
        2 => Verdict::Outdated,
        3 => Verdict::Removed,
        4 => Verdict::Rejoin(NodeId::new(1)),
        5 => Verdict::NameInUse,
        6 => Verdict::OtherCluster,
        7 => welcome(u64::MAX),
        _ => welcome(0),
    }
}

/// Returns a copy of the envelope with another sender and a recomputed checksum.
fn with_sender(envelope: &Bytes, sender: NodeId) -> Option<Bytes> {
    let mut copy = BytesMut::from(&envelope[..]);
    copy.get_mut(16..24)?.copy_from_slice(&sender.get().to_le_bytes());
    let sum = checksum(u32::from_le_bytes(*copy.first_chunk()?), copy.get(8..)?);
    copy.get_mut(4..8)?.copy_from_slice(&sum.to_le_bytes());
    Some(copy.freeze())
}

impl World {
    /// Lets the stranger, if there is one, attack the sender and the receiver of an envelope.
    pub(crate) fn attack(&mut self, from: usize, to: usize, envelope: &Bytes) {
        let Some(mut stranger) = self.stranger.take() else { return };
        if stranger.rng.chance(stranger.rate) {
            // The stranger cannot read a hello, which contains the secrets.
            let is_hello = envelope.get(1) == Some(&EnvelopeBody::Hello(Box::default()).kind());
            // The stranger's hellos also use id 1, so the receiver may already know that id.
            let ids = [1, 4].map(NodeId::new).into_iter().filter(|_| !is_hello);
            let copies = ids.map(|id| Some((to, (id, with_sender(envelope, id)?))));
            let hellos = [from, to].map(|position| {
                let victim = self.nodes.get(position).and_then(SimNode::replica)?;
                Some((position, stranger.forge_hello(victim, self.newest()?)?))
            });
            for (position, (id, forged)) in hellos.into_iter().chain(copies).flatten() {
                let kind = forged.get(1).copied().unwrap_or_default();
                if self.deliver_from_stranger(id, position, forged) {
                    *stranger.delivered.entry(kind).or_default() += 1;
                }
            }
        }
        self.stranger = Some(stranger);
    }

    /// Delivers an envelope of the stranger, unless the transport knows its id at another address.
    pub(crate) fn deliver_from_stranger(&mut self, id: NodeId, to: usize, envelope: Bytes) -> bool {
        let Some(running) = self.nodes.get(to).and_then(SimNode::running) else { return false };
        // A transport accepts no connection before it has the list of peers.
        let peers = &running.queues.peers;
        let is_accepted =
            !peers.is_empty() && peers.get(&id).is_none_or(|at| **at == *STRANGER_NAME);
        if is_accepted {
            self.deliver(id, to, envelope);
        }
        is_accepted
    }

    /// Checks that an envelope to the stranger is a hello without an incarnation, a boot or a view.
    pub(crate) fn check_disclosure(&mut self, from: usize, envelope: Bytes) {
        let Some(sender) = self.nodes.get(from).and_then(SimNode::replica).map(Replica::address)
        else {
            return;
        };
        let [from_id, node] = named_ends(&envelope);
        let opened = Envelope::open(&EnvelopeAddress { node, ..*sender }, from_id, envelope);
        let Ok(mut opened) = opened else { return };
        let body = opened.take_body();
        let is_bare =
            |it: &Hello| it.boot == BootId::default() && it.view == ClusterView::default();
        if opened.from_incarnation != Incarnation::default()
            || !matches!(&body, Ok(EnvelopeBody::Hello(hello)) if is_bare(hello))
        {
            self.fail(format!("{}: invariant 12: a stranger receives {body:?}", self.name(from)));
        }
    }
}
