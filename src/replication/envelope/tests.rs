use super::*;
use crate::entry::{ConfState, SnapshotMetadata};

const FROM: NodeId = NodeId::new(7);

fn address(cluster: u64, node: u64) -> EnvelopeAddress {
    let incarnation = Incarnation::new(node + 100);
    let (cluster, node) = (ClusterId::new(cluster), NodeId::new(node));
    EnvelopeAddress {
        format: crate::Format::FIRST,
        cluster,
        node,
        incarnation,
        max_message_bytes: 1 << 20,
    }
}

fn to() -> EnvelopeAddress {
    address(1, 8)
}

fn sealed(body: &EnvelopeBody) -> Bytes {
    body.seal(&address(1, 7), to().node, to().incarnation)
}

fn bodies() -> Vec<EnvelopeBody> {
    let writes = vec![Bytes::from_static(b"one"), Bytes::new()];
    let bytes = Bytes::from_static(b"a piece");
    let acks = [TransferStage::Receiving, TransferStage::Done, TransferStage::Rejected]
        .map(|stage| EnvelopeBody::ChunkAck { transfer: 3, stored_bytes: 4, stage });
    let conf = ConfState { voters: vec![NodeId::new(7), NodeId::new(8)], ..ConfState::default() };
    let metadata = SnapshotMetadata { index: Index::new(9), term: Term::new(2), conf };
    let file = SnapshotFile { format: crate::Format::FIRST, metadata, file_bytes: 100, hash: 4 };
    let others = [
        EnvelopeBody::SnapshotOffer { transfer: 1, term: Term::new(3), file },
        EnvelopeBody::Forward(writes),
        EnvelopeBody::ReadIndex { request: 5 },
        EnvelopeBody::ReadIndexResponse { request: 5, index: Index::new(6) },
        EnvelopeBody::Chunk { transfer: 1, offset: 2, bytes },
        EnvelopeBody::DiskFull,
        EnvelopeBody::Hash {
            report: HashReport { index: Index::new(9), term: Term::new(2), hash: 5 },
            wants_reply: true,
        },
    ];
    others.into_iter().chain(acks).collect()
}

#[test]
fn a_sealed_envelope_opens_unchanged() {
    for body in bodies() {
        let mut opened = Envelope::open(&to(), FROM, sealed(&body)).unwrap();
        assert_eq!(opened.from, FROM);
        assert_eq!(opened.from_incarnation, Incarnation::new(107));
        assert_eq!(opened.to_incarnation, to().incarnation);
        assert_eq!(opened.max_message_bytes, 1 << 20);
        assert_eq!(format!("{:?}", opened.take_body().unwrap()), format!("{body:?}"));
    }
}

/// MEM-4: an envelope for another cluster or receiver, or from another sender, is rejected.
#[test]
fn an_envelope_for_another_node_is_rejected() {
    let bytes = sealed(&EnvelopeBody::ReadIndex { request: 5 });
    let open = |to, from| Envelope::open(&to, NodeId::new(from), bytes.clone());
    assert!(open(address(1, 8), 7).is_ok());
    let foreign = open(address(2, 8), 7).unwrap_err();
    assert!(foreign.is_foreign(), "{foreign}");
    assert_eq!(foreign.to_string(), "envelope rejected: it is from cluster 1, this node is in 2");
    let rejected = [(address(1, 9), 7, "another receiver"), (address(1, 8), 9, "another sender")];
    for (to, from, what) in rejected {
        let error = open(to, from).unwrap_err();
        assert!(error.is_invalid(), "{what}: {error}");
    }
    let own = EnvelopeBody::ReadIndex { request: 5 }.seal(&to(), to().node, to().incarnation);
    assert!(Envelope::open(&to(), to().node, own).unwrap_err().is_invalid(), "from this node");
}

#[test]
fn a_truncated_or_damaged_envelope_is_rejected() {
    for body in bodies() {
        let bytes = sealed(&body);
        for len in 0..bytes.len() {
            let error = Envelope::open(&to(), FROM, bytes.slice(..len)).unwrap_err();
            assert!(error.is_corrupt() || error.is_invalid(), "{len} bytes of {body:?}: {error}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut changed = BytesMut::from(&*bytes);
            changed[bit / 8] ^= 1 << (bit % 8);
            let error = Envelope::open(&to(), FROM, changed.freeze()).unwrap_err();
            let newer = error.is_unsupported_format() && bit < 8;
            assert!(error.is_corrupt() || newer, "bit {bit} of {body:?}: {error}");
        }
    }
}

/// A valid header may precede an invalid body, from a faulty member or an attacker.
#[test]
fn an_invalid_body_is_rejected() {
    for kind in 0..=u8::MAX {
        for body in [b"".as_slice(), &[0xff; 7], &[0xff; 64]] {
            let opened = Envelope::open(&to(), FROM, sealed(&bodies()[0])).unwrap();
            let mut envelope = opened.with_body(kind, Bytes::from(body));
            let is_valid = kind == EnvelopeBody::DiskFull.kind() && body.is_empty();
            assert_eq!(envelope.take_body().is_ok(), is_valid, "kind {kind}: {body:?}");
        }
    }
}
