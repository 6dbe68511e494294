//! Probes and their answers: the only messages that go to an address instead of a member.
//!
//! ```text
//!   c ── probe: I am empty ──────────────────────────────────────► seed (a follower)
//!   c ◄─ answer: cluster 7 is open, its leader is at 10.0.0.2 ──── seed
//!   c ── probe: let me join cluster 7 ───────────────────────────► leader
//!   c ◄─ answer: you are member 9, and this is the view ────────── leader
//! ```
//!
//! The transport verifies either the name or the address of each sender. An answer goes to the
//! address that the sender claims, so a node that is not reachable there never learns of a cluster.
//! The answer repeats the probe's nonce, so only a node that received the probe at an address can
//! answer for that address.

use bytes::{BufMut, Bytes, BytesMut};
use hmac_sha256::Hash as Sha256;

use crate::base::codec::{ByteReader, Encode, checksum, decode_all, impl_encode};
use crate::base::format::FormatRange;
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, NodeId, Term};
use crate::base::members::{ClusterView, MAX_LISTED_MEMBERS, MAX_SECRETS, fits};
use crate::cluster::replication::MemberIdentity;
use crate::config::{MIN_MESSAGE_BYTES, tokens_match};
use crate::error::{Error, Result};

/// The first byte of each search message, in all formats. A checksum of the rest follows.
const MAGIC: u8 = 1;
const HEADER_BYTES: usize = 5;

/// The maximum total number of list items in one search message.
const MAX_LIST_ITEMS: usize = 2 * MAX_LISTED_MEMBERS;

/// The maximum length of the reason for a refusal, in bytes.
pub const MAX_REASON_BYTES: usize = 12 << 10;

/// The name and the address that a node claims. The transport has verified one of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Contact {
    pub name: String,
    pub address: String,
}

/// What the transport reports about a search.
#[derive(Debug)]
pub enum SearchInput {
    Message(Contact, Box<SearchMessage>),
    /// The transport has resolved `address` to `nodes` nodes.
    Resolved {
        address: String,
        nodes: usize,
    },
    /// The connection to `address` was rejected, by this node's transport or by the remote one.
    Rejected {
        address: String,
        reason: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchMessage {
    Probe(Probe),
    Answer(Answer),
}

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    pub token: String,
    /// Whether the node has no data of any cluster, not even corrupt data.
    pub is_empty: bool,
    /// Whether the node has data that it cannot use.
    pub is_healing: bool,
    /// The cluster to which the node's data belongs, or 0 if the node knows none.
    pub cluster: ClusterId,
    pub is_open: bool,
    /// The address of the node's leader, if the node is in contact with a leader.
    pub leader: Option<String>,
    /// The node's identity, if it is a member. Answers contain this only if the autopilot is
    /// enabled.
    pub member: Option<MemberIdentity>,
    /// Whether the node is configured never to vote. Such a node does not count when a new cluster
    /// forms.
    pub never_votes: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    pub nonce: u64,
    /// The address that the probe was sent to. It can lead to many nodes.
    pub target: String,
    /// The name of the member that the sender expects at `target`. Set only if the sender took the
    /// address from its member list, not from its seeds.
    pub expected_name: Option<String>,
    pub sender: NodeReport,
    pub join: Option<JoinRequest>,
}

/// Asks the leader of `cluster` to add a member, whose directory the sender will then create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub cluster: ClusterId,
    /// The member id that the sender proposes for itself. It gets a different id if this one is in
    /// use, or if an invitation has reserved an id for it.
    pub id: NodeId,
    pub incarnation: Incarnation,
    /// The formats that the sender's program supports.
    pub formats: FormatRange,
    /// Whether the sender has lost its place in the cluster, and not its data. If a member has the
    /// sender's name, that member is then the sender's replacement, and not its predecessor.
    pub is_displaced: bool,
    pub old_data: OldData,
}

/// What a node that asks to join has of the member with its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldData {
    None,
    /// Data that the node cannot use. The node has sent no envelope for `silent_nanos`. If the
    /// member has responded within that time, it is another process, and the data is a copy.
    Unusable {
        silent_nanos: u64,
    },
    /// A copy, as a leader has told the node.
    Copy,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The nonce of the probe.
    pub nonce: u64,
    /// The target of the probe.
    pub target: String,
    pub sender: NodeReport,
    /// The cluster's members. The join request was accepted if one of them has the requested
    /// incarnation.
    pub view: Option<ClusterView>,
    /// Why the leader does not accept the join now.
    pub refusal: Option<String>,
    /// Whether the node that asks to join has a copy of the data of a member that runs elsewhere.
    pub is_copy: bool,
    /// Proves that the member that sent the probe must end. Empty if that member may keep running.
    ///
    /// Contains a [`removal_proof`] or an [`outdated_proof`] for each secret of the cluster.
    pub proofs: Vec<u64>,
    /// Present if a member has sent the probe. It counts only with a `view` that has the secret.
    pub acknowledged: Option<AcknowledgedEntry>,
}

/// The last committed entry that a member is known to have acknowledged.
///
/// Only an old copy of the member's directory lacks it. The reply to a hello names the entry too,
/// but that reply can go to the real member instead, if both are running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcknowledgedEntry {
    pub member: NodeId,
    pub index: Index,
    pub term: Term,
}

impl_encode!(enum SearchMessage { 1: Probe(probe), 2: Answer(answer) });
impl_encode!(struct NodeReport {
    token, is_empty, is_healing, cluster, is_open, leader, member, never_votes
});
impl_encode!(struct Probe { nonce, target, expected_name, sender, join });
impl_encode!(struct JoinRequest { cluster, id, incarnation, formats, is_displaced, old_data });
impl_encode!(enum OldData { 0: None, 1: Unusable { silent_nanos }, 2: Copy });
impl_encode!(struct Answer { nonce, target, sender, view, refusal, is_copy, proofs, acknowledged });
impl_encode!(struct AcknowledgedEntry { member, index, term });

impl SearchMessage {
    pub fn seal(&self) -> Bytes {
        let mut body = BytesMut::new();
        self.encode_to(&mut body);
        let mut out = BytesMut::with_capacity(HEADER_BYTES + body.len());
        out.put_u8(MAGIC);
        out.put_u32_le(checksum(MAGIC.into(), &body));
        out.put_slice(&body);
        out.freeze()
    }

    /// Checks and decodes a message from outside.
    pub fn open(from: &Contact, bytes: &Bytes) -> Result<Self> {
        let invalid = |why: &str| Error::invalid(format!("search message rejected: {why}"));
        if from.name.is_empty() || from.address.is_empty() || !fits(&from.name, &from.address) {
            return Err(invalid("the name or the address of its sender is empty or too long"));
        }
        let header = bytes.first_chunk::<HEADER_BYTES>();
        let Some([magic, sum @ ..]) = header.filter(|_| bytes.len() <= MIN_MESSAGE_BYTES) else {
            let size = bytes.len();
            return Err(invalid(&format!(
                "{size} bytes (limit {HEADER_BYTES} to {MIN_MESSAGE_BYTES})"
            )));
        };
        let body = bytes.slice(HEADER_BYTES..);
        if *magic != MAGIC || *sum != checksum(MAGIC.into(), &body).to_le_bytes() {
            return Err(Error::corrupt("the search message is corrupt: invalid checksum"));
        }
        let decoded = decode_all(ByteReader::with_limits(body, MAX_LIST_ITEMS, 0), "search");
        decoded.ok().filter(Self::is_valid).ok_or_else(|| invalid("it is malformed"))
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Probe(Probe { target, expected_name, sender, join, .. }) => {
                let is_complete =
                    |join: JoinRequest| join.id.get() != 0 && join.incarnation.get() != 0;
                fits(expected_name.as_deref().unwrap_or_default(), target)
                    && sender.is_valid()
                    && join.is_none_or(is_complete)
            }
            Self::Answer(Answer { target, sender, view, refusal, proofs, .. }) => {
                fits("", target)
                    && sender.is_valid()
                    && proofs.len() <= MAX_SECRETS
                    && view.as_ref().is_none_or(ClusterView::is_valid)
                    && refusal.as_ref().is_none_or(|reason| reason.len() <= MAX_REASON_BYTES)
            }
        }
    }
}

/// Returns the proof that the member `id` was removed.
///
/// Only a node that knows `secret` can compute or check the proof. The proof is valid only for
/// `id`.
pub fn removal_proof(secret: u64, id: NodeId, may_return: bool) -> u64 {
    hash(&[secret, id.get(), may_return.into()], "removed")
}

/// Returns the proof that member `id` has booted again after `boot`, according to the log.
///
/// See [`removal_proof`].
pub fn outdated_proof(secret: u64, id: NodeId, boot: BootId) -> u64 {
    hash(&[secret, id.get(), boot.get()], "outdated")
}

/// Returns the first eight bytes of the SHA-256 of `numbers` and `text`, but never 0.
pub(super) fn hash(numbers: &[u64], text: &str) -> u64 {
    let mut hasher = Sha256::new();
    for number in numbers {
        hasher.update(number.to_le_bytes());
    }
    hasher.update(text.as_bytes());
    let hash = hasher.finalize();
    u64::from_le_bytes(*hash.first_chunk().expect("the hash has 32 bytes")).max(1)
}

impl NodeReport {
    /// Returns whether the sender has data and knows which cluster that data belongs to.
    pub fn knows_cluster(&self) -> bool {
        !self.is_empty && self.cluster.get() != 0
    }

    /// Returns whether the sender may be in the same cluster as a node that has `token`.
    pub fn accepts(&self, token: &str) -> bool {
        tokens_match(&self.token, token)
    }

    fn is_valid(&self) -> bool {
        fits(&self.token, self.leader.as_deref().unwrap_or_default())
            && (self.leader.is_none() || self.cluster.get() != 0)
    }
}

#[cfg(test)]
mod tests;
