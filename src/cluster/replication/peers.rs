//! The other members, as this member knows them, and the envelopes to them.
//!
//! Members can have different values of `max_message_bytes`. Each envelope therefore contains the
//! size of the largest envelope that its sender accepts. A message that is too large for its sender
//! or its receiver is cut into pieces, and each piece has its own envelope:
//!
//! ```text
//! sender                                                 receiver
//!   append, 2 MiB ──► piece 0 of 33, piece 1 of 33 .. ──► all pieces ──► append, 2 MiB
//! ```
//!
//! Pieces are not acknowledged. If one is lost, the whole message counts as lost, and its sender
//! repeats it like any other message. The receiver keeps the pieces of the first attempt, and
//! needs only the missing ones.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use twox_hash::XxHash3_64;

use super::disk::DiskReport;
use super::liveness::Liveness;
use crate::base::ids::{BootId, Incarnation, Index, NodeId, Term};
use crate::base::members::{ClusterView, ViewMember};
use crate::base::time::Instant;
use crate::base::vec_map::VecMap;
use crate::cluster::envelope::{
    Envelope, EnvelopeAddress, EnvelopeBody, HEADER_BYTES, MessagePiece,
};
use crate::cluster::io::Output;
use crate::config::{MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES};
use crate::state_machine::{Member, Membership};
use crate::transport::Peer;

/// The maximum number of strangers in the peer list. A stranger is a node that is not a member, as
/// far as this member knows.
pub const MAX_STRANGERS: usize = 8;

/// For how many ticks this member distrusts the envelopes of a node that was just added to the peer
/// list.
///
/// The transport may have accepted such envelopes before it knew the node, so their sender may be
/// forged. One tick is not enough, because the first tick can occur in the same iteration that adds
/// the node.
const UNVERIFIED_TICKS: u8 = 2;

/// The size of the largest message that any member sends, in bytes, with space for its headers.
pub const MAX_LARGE_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + (4 << 10);

/// The maximum number of incomplete messages from one member.
pub const MAX_INCOMPLETE_MESSAGES: usize = 1_024;

/// A member, or a stranger that receives a reply (`members/strangers.rs`).
#[derive(Debug, Default)]
pub struct PeerInfo {
    pub name: String,
    pub address: String,
    /// The random id of the member's data directory. `None` until the member is bound to a
    /// directory.
    pub incarnation: Option<Incarnation>,
    /// The last boot that the member has announced, according to the state of this member.
    announced_boot: BootId,
    /// The boot of the last hello that this member has accepted.
    pub greeted_boot: Option<BootId>,
    /// When this member may next ask the member to introduce an unknown boot.
    pub next_greeting_at: Instant,
    /// The last boot that has asked for the member's route while the member was running.
    pub rival_boot: BootId,
    /// Whether the member never votes and has announced its close. The cluster does not miss it.
    pub has_closed: bool,
    /// Whether the member [has closed](Self::has_closed) and is silent. The transport then does not
    /// know the member, and so does not try to connect to it.
    is_dormant: bool,
    /// For a stranger, the time at which this member forgets it again.
    forget_at: Option<Instant>,
    /// See [`UNVERIFIED_TICKS`].
    unverified_ticks: u8,
    pub detour: Option<Detour>,
    /// When a message last began or ended a detour.
    pub route_changed_at: Option<Instant>,
    pub last_hello: Option<LastHello>,
    pub liveness: Liveness,
    /// The index and term of the last committed entry that the member is known to have
    /// acknowledged.
    pub acknowledged: (Index, Term),
    /// The size of the largest envelope that the member accepts, in bytes. The member states this
    /// limit in each envelope.
    max_envelope_bytes: usize,
    /// The member's large messages that have arrived only in part.
    pub incoming: IncomingMessages,
    /// See [`Peers::take_bulk_arrival`].
    has_bulk_arrival: bool,
    /// The last report of a full disk that the member has sent to this leader.
    pub disk_report: Option<DiskReport>,
}

/// An address that receives the messages for a member for a while, instead of the recorded address.
#[derive(Debug)]
pub struct Detour {
    pub address: String,
    pub until: Instant,
}

/// The last hello from the newest boot of a member.
#[derive(Clone, Copy, Debug)]
pub struct LastHello {
    pub received_at: Instant,
    pub boot_count: u32,
}

impl PeerInfo {
    /// Returns whether the log or an accepted hello has introduced this boot of the member.
    pub fn accepts(&self, boot: BootId) -> bool {
        boot == self.announced_boot || self.greeted_boot == Some(boot)
    }

    pub fn is_at(&self, name: &str, address: &str) -> bool {
        self.address == address && self.name == name
    }

    /// Returns whether a message has changed the route within the last `span`.
    pub fn has_new_route(&self, now: Instant, span: Duration) -> bool {
        self.route_changed_at.is_some_and(|at| now.since(at) < span)
    }

    /// Returns the address to which the messages for this node go.
    pub fn route(&self) -> &str {
        self.detour.as_ref().map_or(&self.address, |detour| &detour.address)
    }
}

/// The nodes that this member knows, itself included.
#[derive(Debug)]
pub struct Peers {
    pub address: EnvelopeAddress,
    /// All members listed in the local state machine or in `view`, and some strangers (nodes that
    /// are not members).
    pub by_id: VecMap<NodeId, PeerInfo>,
    /// The newest view that this member has seen. The view may be newer than the local state
    /// machine.
    pub view: ClusterView,
    pub trial: Option<TrialRoute>,
    /// How often this member has tried a new address of another member (see `trial`). See
    /// [`Hello::round`](crate::cluster::members::Hello::round).
    pub trial_count: u64,
    /// The peer list that was last passed to the transport, or `None` before the first list.
    published: Option<PublishedPeers>,
    /// The number of messages that were cut into pieces.
    cut_count: u64,
}

/// A member's new address, which this leader is testing for reachability.
#[derive(Debug)]
pub struct TrialRoute {
    pub member: NodeId,
    pub address: String,
}

/// The peer list that was last passed to the transport.
#[derive(Debug, Default, PartialEq)]
struct PublishedPeers {
    /// This member's id when the list was passed.
    own_id: NodeId,
    others: Vec<Peer>,
}

impl Peers {
    pub fn new(address: EnvelopeAddress, view: ClusterView) -> Self {
        Self {
            address,
            by_id: VecMap::new(),
            view,
            trial: None,
            trial_count: 0,
            published: None,
            cut_count: 0,
        }
    }

    /// Creates the peer list for a node that becomes a new member while its transport is running.
    pub fn of_new_member(address: EnvelopeAddress, view: ClusterView) -> Self {
        // The default `own_id` is 0, which no member has. So the next `publish` always sees a
        // change, and passes the list to the transport.
        Self { published: Some(PublishedPeers::default()), ..Self::new(address, view) }
    }

    /// Updates `by_id` from the state machine's `members`, and from `self.view` if that is newer.
    pub fn update(&mut self, members: &Membership) {
        let own = members.view();
        if own.version >= self.view.version && !own.members.is_empty() {
            self.view = own.clone();
        }
        let view = &self.view;
        self.by_id.retain(|id, peer| {
            peer.forget_at.is_some() || own.get(*id).or(view.get(*id)).is_some()
        });
        // Keep the members that are in the state machine but not in the newer view. An election may
        // still need them.
        let only_own = own.members.iter().filter(|member| view.get(member.id).is_none());
        for member in only_own.chain(&view.members) {
            // The transport receives its first peer list before it delivers any envelope, so the
            // members in that list count as verified at once.
            let unverified_ticks = if self.published.is_some() { UNVERIFIED_TICKS } else { 0 };
            let new = || PeerInfo { unverified_ticks, ..PeerInfo::default() };
            let peer = self.by_id.get_or_insert_with(member.id, new);
            if peer.forget_at.is_some() && !peer.is_at(&member.name, &member.address) {
                *peer = new();
            }
            if peer.address != member.address {
                peer.detour = None;
                peer.route_changed_at = None;
            }
            peer.name.clone_from(&member.name);
            peer.address.clone_from(&member.address);
            peer.incarnation = member.incarnation;
            peer.forget_at = None;
            // After a healing, the state of the former member remains until a snapshot arrives.
            // That state can be from another history.
            let known = members.get(self.address.node).and(members.get(member.id));
            peer.announced_boot = known.map_or_default(|member| member.boot);
            peer.has_closed = known.is_some_and(Member::has_closed);
        }
    }

    /// Returns whether the log of this member proves that `boot` is from an old copy of the member
    /// `id`.
    pub fn is_old_copy(&self, id: NodeId, boot: BootId) -> bool {
        self.by_id.get(&id).is_some_and(|peer| boot.contradicts(peer.announced_boot))
    }

    /// Returns whether `envelope` may come from a restart that this member has missed.
    pub fn is_unknown_boot(&self, envelope: &Envelope) -> bool {
        let Envelope { from, from_boot, .. } = *envelope;
        let is_unknown = self.by_id.get(&from).is_some_and(|peer| !peer.accepts(from_boot));
        is_unknown && self.is_member(from) && !self.is_old_copy(from, from_boot)
    }

    /// Lets a dormant member return. Its hellos count once the transport has listed it again.
    pub fn wake(&mut self, id: NodeId) {
        if let Some(peer) = self.by_id.get_mut(&id).filter(|peer| peer.is_dormant) {
            peer.liveness.set_absence(Duration::ZERO);
        }
    }

    /// Adopts the view of another member if it is newer. [`update`](Self::update) must follow.
    pub fn adopt(&mut self, view: &ClusterView) {
        if view.version > self.view.version {
            let known = std::mem::replace(&mut self.view, view.clone());
            if view.secrets.is_empty() {
                self.view.secrets = known.secrets;
            }
        }
    }

    /// Returns whether `offered`, a view from a non-member, contains this cluster's newest known
    /// secret.
    ///
    /// Such a view is a later view of this cluster.
    pub fn is_genuine_offer(&self, offered: &ClusterView) -> bool {
        self.view.secrets.last().is_some_and(|secret| offered.secrets.contains(secret))
    }

    /// Returns the view for a hello to `to`, without the secrets if that node has left.
    pub fn view_for(&self, to: NodeId) -> ClusterView {
        let mut view = self.view.clone();
        let peer = self.by_id.get(&to);
        let is_receiver = |member: &ViewMember| {
            member.id == to || peer.is_some_and(|peer| peer.is_at(&member.name, &member.address))
        };
        if !view.members.iter().any(is_receiver) {
            view.secrets.clear();
        }
        view
    }

    /// Adds a stranger to the peer list until `forget_at`, unless the list has too many strangers.
    pub fn add_stranger(&mut self, Peer { id, name, address }: Peer, forget_at: Instant) {
        let count = self.by_id.values().filter(|peer| peer.forget_at.is_some()).count();
        let forget_at = Some(forget_at);
        let unverified_ticks = UNVERIFIED_TICKS;
        match self.by_id.get_mut(&id) {
            Some(known) if known.is_at(&name, &address) => known.forget_at = forget_at,
            None if count >= MAX_STRANGERS => {}
            _ => {
                let new = PeerInfo { forget_at, unverified_ticks, ..PeerInfo::default() };
                self.by_id.insert(id, PeerInfo { name, address, ..new });
            }
        }
    }

    /// Counts a tick, forgets expired strangers and detours, and finds the dormant members.
    ///
    /// Returns whether any route has changed.
    pub fn update_routes(&mut self, now: Instant, election: Duration) -> bool {
        let mut has_changed = false;
        self.by_id.retain(|_, peer| {
            peer.unverified_ticks = peer.unverified_ticks.saturating_sub(1);
            let is_dormant = peer.has_closed && peer.liveness.absence() >= election;
            if is_dormant || peer.is_dormant {
                peer.unverified_ticks = UNVERIFIED_TICKS;
            }
            has_changed |= is_dormant != peer.is_dormant;
            peer.is_dormant = is_dormant;

            let is_forgotten = peer.forget_at.is_some_and(|at| at <= now);
            let expired_detour = peer.detour.take_if(|detour| detour.until <= now);
            has_changed |= is_forgotten || expired_detour.is_some();
            !is_forgotten
        });
        has_changed
    }

    /// Passes the list of the other nodes to the transport, if it has changed.
    pub fn publish(&mut self, out: &mut VecDeque<Output>) {
        let others =
            self.by_id.iter().filter(|(_, peer)| !peer.is_dormant && !self.leads_back(peer));
        let others = others.map(|(id, peer)| {
            let trial = self.trial.as_ref().filter(|trial| trial.member == *id);
            Peer::new(*id, &peer.name, trial.map_or(peer.route(), |trial| &trial.address))
        });
        let current = PublishedPeers { own_id: self.address.node, others: others.collect() };
        if self.published.as_ref() != Some(&current) {
            out.push_back(Output::Members(current.others.clone()));
            self.published = Some(current);
        }
    }

    /// Returns whether `peer` has this member's name and address.
    ///
    /// Then `peer` is this member or its predecessor.
    fn leads_back(&self, peer: &PeerInfo) -> bool {
        self.by_id.get(&self.address.node).is_some_and(|own| own.is_at(&peer.name, &peer.address))
    }

    /// Returns whether the transport has checked that envelopes with the sender `id` come from that
    /// node.
    pub fn is_verified(&self, id: NodeId) -> bool {
        self.by_id.get(&id).is_some_and(|peer| peer.unverified_ticks == 0 && !self.leads_back(peer))
    }

    pub fn is_dormant(&self, id: NodeId) -> bool {
        self.by_id.get(&id).is_some_and(|peer| peer.is_dormant)
    }

    pub fn has_member_at(&self, name: &str, address: &str) -> bool {
        self.by_id.values().any(|peer| peer.forget_at.is_none() && peer.is_at(name, address))
    }

    pub fn is_member(&self, id: NodeId) -> bool {
        self.by_id.get(&id).is_some_and(|peer| peer.forget_at.is_none())
    }

    /// Returns a member's name, or its address if it has no name. Returns "" if the member has
    /// left.
    pub fn name(&self, id: NodeId) -> String {
        let Some(peer) = self.by_id.get(&id) else { return String::new() };
        if peer.name.is_empty() { peer.address.clone() } else { peer.name.clone() }
    }

    /// Returns the ids of the other members.
    pub fn others(&self) -> Vec<NodeId> {
        let others = self.by_id.keys().filter(|id| **id != self.address.node);
        others.copied().filter(|id| self.is_member(*id)).collect()
    }

    /// Returns whether a known member sent `envelope`, with the expected incarnations and boots.
    ///
    /// An incarnation is the random id of a data directory. A member with an unexpected incarnation
    /// has lost its disk, and could vote twice in one term.
    ///
    /// A running copy of the whole cluster has the same incarnations, but has announced other
    /// boots. Its log has other entries at the same indexes and terms, which Raft cannot detect.
    pub fn check_sender(&mut self, envelope: &Envelope, now: Instant) -> bool {
        let is_verified = self.is_verified(envelope.from);
        let Some(peer) = self.by_id.get_mut(&envelope.from) else { return false };
        if !is_verified
            || peer.incarnation != Some(envelope.from_incarnation)
            || envelope.to_incarnation != self.address.incarnation
            || !peer.accepts(envelope.from_boot)
            || envelope.from_boot.contradicts(peer.announced_boot)
            || self.address.boot.contradicts(envelope.to_boot)
        {
            return false;
        }
        peer.max_envelope_bytes = envelope.max_message_bytes;
        if envelope.is_sign_of_life() {
            peer.liveness.on_envelope(now);
        }
        true
    }

    /// Adds a piece from a member. Returns the kind and the body of the message once it is
    /// complete. Discards the member's oldest incomplete messages if they exceed `max_bytes`.
    pub fn add_piece(
        &mut self,
        from: NodeId,
        piece: MessagePiece,
        now: Instant,
        max_bytes: usize,
    ) -> Option<(u8, Bytes)> {
        let peer = self.by_id.get_mut(&from)?;
        let is_full_size = piece.bytes.len() == piece.piece_bytes as usize;
        let bytes_before = peer.incoming.bytes();
        let message = peer.incoming.add(piece, now, max_bytes);
        // A link that loses all other pieces can still pass the short last one, again and again.
        peer.has_bulk_arrival |= is_full_size || peer.incoming.bytes() != bytes_before;
        message
    }

    /// Records that a forwarded write or a part of a snapshot has arrived from a member.
    pub fn note_bulk_arrival(&mut self, from: NodeId) {
        if let Some(peer) = self.by_id.get_mut(&from) {
            peer.has_bulk_arrival = true;
        }
    }

    /// Returns whether a piece, or another bulk message that shows progress, has arrived since the
    /// last call.
    pub fn take_bulk_arrival(&mut self, from: NodeId) -> bool {
        self.by_id.get_mut(&from).is_some_and(|peer| std::mem::take(&mut peer.has_bulk_arrival))
    }

    /// Discards each incomplete message that has received no new piece for `timeout`.
    pub fn expire_pieces(&mut self, now: Instant, timeout: Duration) {
        for peer in self.by_id.values_mut() {
            peer.incoming.expire(now, timeout);
        }
    }

    /// Returns the size of the largest envelope that both this member and `to` accept, in bytes.
    pub fn max_envelope_bytes(&self, to: NodeId) -> usize {
        let accepted = self.by_id.get(&to).map_or(0, |peer| peer.max_envelope_bytes);
        accepted.max(MIN_MESSAGE_BYTES).min(self.address.max_message_bytes)
    }

    /// Sends a message, in pieces if it is too large for one envelope.
    pub fn send(&mut self, to: NodeId, body: &EnvelopeBody, out: &mut VecDeque<Output>) {
        if self.is_dormant(to) {
            return;
        }
        let peer = self.by_id.get(&to);
        let boot = peer.map_or_default(|peer| peer.announced_boot);
        let incarnation = peer.and_then(|peer| peer.incarnation);
        if incarnation.is_none() && !matches!(body, EnvelopeBody::Hello(_)) {
            // An invited member accepts only hellos until it is bound to its data directory.
            return;
        }
        let incarnation = incarnation.unwrap_or_default();
        let lane = body.lane();
        let max_bytes = self.max_envelope_bytes(to);
        let envelope = body.seal(&self.address, to, incarnation, boot);
        if envelope.len() <= max_bytes {
            out.push_back(Output::Send { to, lane, envelope });
            return;
        }
        let key = body.large_message_key();
        let encoded = envelope.slice(HEADER_BYTES..);
        for piece in cut(body.kind(), key, &encoded, max_bytes, self.cut_count) {
            let envelope = EnvelopeBody::Piece(piece).seal(&self.address, to, incarnation, boot);
            out.push_back(Output::Send { to, lane, envelope });
        }
        self.cut_count = self.cut_count.wrapping_add(1);
    }

    /// Forgets what only a leader can know about the other members.
    pub fn clear_reports(&mut self) {
        for peer in self.by_id.values_mut() {
            peer.liveness.forget_answers();
            peer.disk_report = None;
        }
    }
}

/// Cuts an encoded message into pieces that fit into envelopes of `max_envelope_bytes`.
///
/// A hash identifies the pieces of one message. It excludes the first piece, because the start of a
/// message, such as its commit index, can change when the message is repeated. All attempts thus
/// have the same hash, and the receiver can combine their pieces. `key` seeds the hash, to tell
/// apart distinct messages that differ only in their first piece.
fn cut(
    kind: u8,
    key: u64,
    body: &Bytes,
    max_envelope_bytes: usize,
    attempt: u64,
) -> Vec<MessagePiece> {
    let piece_bytes = MessagePiece::max_bytes(max_envelope_bytes);
    let rest = &body[piece_bytes..];
    let hash = XxHash3_64::oneshot_with_seed(key, rest);
    let mut pieces: Vec<_> = (0..)
        .zip(body.chunks(piece_bytes))
        .map(|(number, bytes)| MessagePiece {
            kind,
            total_bytes: u32::try_from(body.len()).expect("the settings limit a message"),
            piece_bytes: u32::try_from(piece_bytes).expect("a piece is smaller than its message"),
            hash,
            number,
            bytes: body.slice_ref(bytes),
        })
        .collect();
    // Start each attempt at a different piece. A send queue that is too short drops the last
    // pieces, so rotating the order lets every piece arrive eventually. Multiples of the golden
    // ratio spread the starting points evenly.
    let fraction = attempt.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let start = (fraction * pieces.len() as u64) >> 32;
    pieces.rotate_left(usize::try_from(start).expect("the start is the number of a piece"));
    pieces
}

/// A message of which some pieces have arrived.
#[derive(Debug)]
pub struct IncomingMessage {
    pieces: BTreeMap<u32, MessagePiece>,
    /// When the newest piece arrived.
    last_heard: Instant,
}

impl IncomingMessage {
    fn bytes(&self) -> usize {
        self.pieces.values().map(|piece| piece.bytes.len()).sum()
    }
}

/// The incomplete messages from one member, ordered by the arrival of their latest piece.
///
/// Members send messages without waiting for responses, so several can be incomplete. Their total
/// size is at most [`MAX_LARGE_MESSAGE_BYTES`].
#[derive(Debug, Default)]
pub struct IncomingMessages(pub VecDeque<IncomingMessage>);

impl IncomingMessages {
    fn add(&mut self, piece: MessagePiece, now: Instant, max_bytes: usize) -> Option<(u8, Bytes)> {
        let is_same = |message: &IncomingMessage| {
            message.pieces.values().next().is_some_and(|first| first.is_of_same_message(&piece))
        };
        let known = self.0.iter().position(is_same).and_then(|at| self.0.remove(at));
        let mut message =
            known.unwrap_or_else(|| IncomingMessage { pieces: BTreeMap::new(), last_heard: now });
        let kind = piece.kind;
        let count = piece.count();
        let total_bytes = piece.total_bytes;
        message.last_heard = now;
        message.pieces.insert(piece.number, piece);
        if message.pieces.len() == count {
            let mut body = BytesMut::with_capacity(message.bytes());
            for piece in message.pieces.values() {
                body.put_slice(&piece.bytes);
            }
            assert_eq!(body.len(), total_bytes as usize, "decoding checks the size of each piece");
            return Some((kind, body.freeze()));
        }
        self.0.push_back(message);
        self.discard_oldest(max_bytes.min(MAX_LARGE_MESSAGE_BYTES));
        None
    }

    /// Enforces the limits. The newest message stays, so that one of any size can arrive.
    fn discard_oldest(&mut self, max_bytes: usize) {
        while self.0.len() > MAX_INCOMPLETE_MESSAGES
            || (self.0.len() > 1 && self.bytes() > max_bytes)
        {
            self.0.pop_front();
        }
    }

    fn expire(&mut self, now: Instant, timeout: Duration) {
        self.0.retain(|message| now.since(message.last_heard) < timeout);
    }

    pub fn bytes(&self) -> usize {
        self.0.iter().map(IncomingMessage::bytes).sum()
    }
}

#[cfg(test)]
mod tests;
