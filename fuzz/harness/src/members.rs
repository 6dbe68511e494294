//! The members of the clusters in the cases, and the header of their envelopes.

use bytes::{BufMut, Bytes, BytesMut};

use quorate::internals::{
    BootId, ConfState, EnvelopeAddress, Genesis, HEADER_BYTES, Incarnation, MIN_MESSAGE_BYTES,
    Member, SnapshotMetadata, checksum,
};
use quorate::{ClusterId, Format, FormatRange, Index, NodeId, Term};

/// The members that vote.
pub(super) const VOTERS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
/// A member that does not vote.
const LEARNER: NodeId = NodeId::new(4);
pub(super) const CLUSTER: ClusterId = ClusterId::new(7);

pub(super) fn incarnation(node: NodeId) -> Incarnation {
    Incarnation::new(100 + node.get())
}

pub(super) fn address(node: NodeId) -> EnvelopeAddress {
    let cluster = CLUSTER;
    let incarnation = incarnation(node);
    EnvelopeAddress {
        format: Format::FIRST,
        cluster,
        node,
        incarnation,
        boot: BootId::new(1),
        max_message_bytes: MIN_MESSAGE_BYTES,
    }
}

/// Returns the initial state of every member.
pub(super) fn genesis() -> Genesis {
    let member = |id: NodeId| Member {
        id,
        name: format!("n{id}"),
        address: format!("host:{id}"),
        learner: id == LEARNER,
        ..Member::default()
    };
    let voters = VOTERS.to_vec();
    let learners = vec![LEARNER];
    let conf = ConfState { voters, learners, ..ConfState::default() };
    let metadata = SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf };
    let members = VOTERS.into_iter().chain([LEARNER]).map(member).collect();
    Genesis {
        format: FormatRange::SUPPORTED.newest(),
        cluster: CLUSTER,
        members,
        metadata,
        target_voters: VOTERS.len(),
        secret: 1,
    }
}

/// Creates an envelope with any kind, sender, receiver and body.
pub(super) fn frame(
    kind: u8,
    from: &EnvelopeAddress,
    to: NodeId,
    to_incarnation: Incarnation,
    body: &[u8],
) -> Bytes {
    let mut covered = BytesMut::new();
    covered.put_u64_le(from.cluster.get());
    covered.put_u64_le(from.node.get());
    covered.put_u64_le(to.get());
    covered.put_u64_le(from.incarnation.get());
    covered.put_u64_le(to_incarnation.get());
    covered.put_u64_le(from.boot.get());
    covered.put_u64_le(BootId::default().get());
    covered.put_slice(body);
    let mut out = BytesMut::new();
    out.put_slice(&[1, kind, 0, 0]);
    out.put_u32_le(checksum(u32::from_le_bytes([1, kind, 0, 0]), &covered));
    out.put_slice(&covered);
    out.freeze()
}

/// Returns the kind and the body of an envelope.
pub(super) fn parts(envelope: &Bytes) -> (u8, Bytes) {
    (envelope[1], envelope.slice(HEADER_BYTES..))
}
