use std::time::Duration;

use super::*;
use crate::base::entry::{ConfState, SnapshotMetadata};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, Revision};
use crate::base::members::{ClusterView, ViewMember};
use crate::cluster::consensus::{LeaderResponse, PossibleCommits};
use crate::cluster::members::{EchoReport, Fitness, HelloReply, Verdict};
use crate::error::ErrorKind;
use crate::mvcc::tests::fixtures::{assert_fixture, assert_fixture_of, decoded};

const FROM: NodeId = NodeId::new(7);

fn address(cluster: u64, node: u64) -> EnvelopeAddress {
    let incarnation = Incarnation::new(node + 100);
    let cluster = ClusterId::new(cluster);
    let node = NodeId::new(node);
    EnvelopeAddress {
        format: Format::FIRST,
        cluster,
        node,
        incarnation,
        boot: BootId::new(1),
        max_message_bytes: 1 << 20,
    }
}

fn to() -> EnvelopeAddress {
    address(1, 8)
}

fn sealed(body: &EnvelopeBody) -> Bytes {
    body.seal(&address(1, 7), to().node, to().incarnation, BootId::new(2))
}

fn bodies() -> Vec<EnvelopeBody> {
    let writes = vec![Bytes::from_static(b"one"), Bytes::new()];
    let bytes = Bytes::from_static(b"a piece");
    let acks = [TransferStage::Receiving, TransferStage::Done, TransferStage::Rejected]
        .map(|stage| EnvelopeBody::ChunkAck { transfer: 3, stored_bytes: 4, stage });
    let conf = ConfState { voters: vec![NodeId::new(7), NodeId::new(8)], ..ConfState::default() };
    let metadata = SnapshotMetadata { index: Index::new(9), term: Term::new(2), conf };
    let file = SnapshotFile { format: Format::FIRST, metadata, file_bytes: 100, hash: 4 };
    let others = [
        EnvelopeBody::SnapshotOffer { transfer: 1, term: Term::new(3), file },
        EnvelopeBody::Forward(writes),
        EnvelopeBody::ReadIndex { request: 5 },
        EnvelopeBody::ReadIndexResponse { request: 5, index: Index::new(6) },
        EnvelopeBody::Chunk { transfer: 1, offset: 2, bytes },
        EnvelopeBody::DiskFull { allows_cleanup: true },
        EnvelopeBody::Crash(CrashReport {
            member: NodeId::new(3),
            boot: BootId::new(4),
            last_entry: Some((Term::new(2), Index::new(9))),
        }),
        EnvelopeBody::Links(LinkReport {
            heard: vec![NodeId::new(2)],
            unheard: vec![NodeId::new(3)],
            received: Index::new(4),
            is_busy: true,
            has_overdue_write: false,
        }),
        EnvelopeBody::Hash {
            report: HashReport { index: Index::new(9), term: Term::new(2), hash: 5 },
            wants_reply: true,
        },
    ];
    others.into_iter().chain(acks).chain(bodies_with_parts()).chain(hellos()).collect()
}

fn second_format_bodies() -> [EnvelopeBody; 2] {
    let fitness = Fitness {
        write_time: Some(Duration::from_nanos(6)),
        unreached: (7, 8),
        has_weak_link: true,
    };
    let on_trial = vec![NodeId::new(9)];
    let echo = Echo {
        sequence: 1,
        sent_at: 2,
        returned: Some(3),
        round_trip: Duration::from_nanos(4),
        report: EchoReport { sync_time: Duration::from_nanos(5), fitness, on_trial },
        padding: Bytes::from_static(&[0; 3]),
    };
    [EnvelopeBody::WallTime { time: 1 << 40 }, EnvelopeBody::Echo(Box::new(echo))]
}

fn all_bodies() -> Vec<EnvelopeBody> {
    bodies().into_iter().chain(quorum_messages()).chain(second_format_bodies()).collect()
}

fn quorum_messages() -> [EnvelopeBody; 4] {
    let term = Term::new(2);
    let durable = Index::new(9);
    let notices = [(NodeId::new(8), Index::new(7))].into_iter().collect();
    let commits = PossibleCommits { commit: Index::new(6), notices };
    let voters = ConfState { voters: vec![NodeId::new(7), NodeId::new(8)], ..ConfState::default() };
    let from_leader = Some(Box::new(LeaderResponse { commits, voters }));
    [
        QuorumMessage::CommitNotice { term, index: durable },
        QuorumMessage::ReadRequest { term, round: 5 },
        QuorumMessage::ReadResponse { round: 5, durable, from_leader: None },
        QuorumMessage::ReadResponse { round: 5, durable, from_leader },
    ]
    .map(EnvelopeBody::Quorum)
}

fn bodies_with_parts() -> [EnvelopeBody; 4] {
    let positions = [(2, 0), (3, 0), (5, 0), (5, 1), (9, 2)];
    let positions = positions.into_iter().map(|(main, sub)| (Revision::new(main), sub)).collect();
    let bytes = Bytes::from_static(b"end");
    let piece =
        MessagePiece { kind: 2, total_bytes: 1027, piece_bytes: 1024, hash: 5, number: 1, bytes };
    [
        EnvelopeBody::FetchRecords { request: 5, positions },
        EnvelopeBody::Records {
            request: 5,
            records: FetchedRecords { items: Bytes::from_static(b"records"), is_final: true },
        },
        EnvelopeBody::Piece(piece),
        EnvelopeBody::Progress(progress_report()),
    ]
}

/// Returns a report of seven members, each with another reason why it is not promoted.
fn progress_report() -> ProgressReport {
    let member = |number| [number, 20, 21, 1, 22, 1, 23, 1, number, 24, 1, 0, 1, 26];
    let members = (1..=7_u8).flat_map(member);
    decoded(std::iter::once(7).chain(members).chain([25, 1]).collect())
}

/// Returns one hello for each verdict. Each flag is set in a different hello.
fn hellos() -> Vec<EnvelopeBody> {
    let member = ViewMember {
        id: NodeId::new(7),
        name: "a".into(),
        address: "a:1".into(),
        incarnation: Some(Incarnation::new(107)),
        is_voter: true,
        has_predecessor: false,
    };
    let view = ClusterView { version: Index::new(2), secrets: vec![3], members: vec![member] };
    let verdicts = [
        Verdict::Unknown,
        Verdict::Welcome { acknowledged: (Index::new(9), Term::new(2)), is_from_leader: true },
        Verdict::Outdated,
        Verdict::Removed { may_return: true },
    ];
    let hello = |(number, verdict): (usize, Verdict)| Hello {
        name: "a".into(),
        address: "a:2".into(),
        claims_address: number == 0,
        boot: BootId::new(0x4_0000_0005),
        round: 6,
        has_state: number == 1,
        format: Format::FIRST.next(),
        formats: FormatRange::new(Format::FIRST, Format::new(3).unwrap()).unwrap(),
        token_hash: u32::try_from(number).unwrap(),
        wants_reply: number == 2,
        view: view.clone(),
        reply: Some(HelloReply { boot: BootId::new(10), round: 11, verdict }),
    };
    verdicts.into_iter().enumerate().map(hello).map(Box::new).map(EnvelopeBody::Hello).collect()
}

#[test]
fn the_envelopes_for_priorities_have_a_fixed_encoding() {
    let fitness = [5_u64, 2].map(u64::to_le_bytes).concat();
    let raft_message = |kind| [&[kind][..], &3_u64.to_le_bytes()].concat();
    let samples =
        [(18, fitness, "stable for 5ns"), (19, raft_message(9), "campaign request (term 3)")];
    for (kind, bytes, text) in samples {
        let body = EnvelopeBody::decode(kind, bytes.clone().into()).unwrap();
        assert_eq!(body.to_string(), text);
        assert_eq!(sealed(&body)[HEADER_BYTES..], bytes);
    }
    let heartbeat = Bytes::from([raft_message(3), vec![0; 12]].concat());
    EnvelopeBody::decode(KIND_RAFT, heartbeat.clone()).unwrap();
    EnvelopeBody::decode(KIND_EXPLICIT_TRANSFER, heartbeat).unwrap_err();
}

/// Raft messages are left out here. Their fixture is in the tests of `consensus/`.
#[test]
fn envelopes_of_all_kinds_match_their_fixture() {
    assert_fixture("envelopes", bodies().iter().map(sealed));
    assert_fixture("quorum-messages", quorum_messages().iter().map(sealed));
    assert_fixture_of(Format::SECOND, "envelopes", second_format_bodies().iter().map(sealed));
    let bodies = all_bodies();
    let tested_elsewhere = [KIND_RAFT, KIND_STABILITY, KIND_EXPLICIT_TRANSFER];
    for kind in (0..=u8::MAX).filter(|kind| !tested_elsewhere.contains(kind)) {
        let error = EnvelopeBody::decode(kind, Bytes::new()).err();
        let is_unknown = error == Some(Malformed { what: "envelope kind" });
        assert!(is_unknown || bodies.iter().any(|body| body.kind() == kind), "no sample of {kind}");
    }
    // The report is decoded from bytes, so only its text shows which field has which value.
    let report = format!("{:?}", progress_report());
    let reasons = [
        "NotStarted",
        "Manual",
        "Unreachable",
        "CatchingUp",
        "Stabilizing",
        "NotNeeded",
        "NeverVotes",
    ];
    let fields =
        |reason| format!("lag: Some(22), silence: Some(23), promotion_delay: Some({reason})");
    assert!(reasons.map(|reason| report.find(&fields(reason)).unwrap()).is_sorted(), "{report}");
}

#[test]
fn a_sealed_envelope_opens_unchanged() {
    for body in all_bodies() {
        let mut opened = Envelope::open(&to(), FROM, sealed(&body)).unwrap();
        assert_eq!(opened.from, FROM);
        assert_eq!(opened.from_incarnation, Incarnation::new(107));
        assert_eq!(opened.to_incarnation, to().incarnation);
        assert_eq!([opened.from_boot, opened.to_boot], [1, 2].map(BootId::new));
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
    assert_eq!(foreign.kind(), ErrorKind::Foreign, "{foreign}");
    assert_eq!(foreign.to_string(), "envelope rejected: it is from cluster 1, this node is in 2");
    let rejected = [(address(1, 9), 7, "another receiver"), (address(1, 8), 9, "another sender")];
    for (to, from, what) in rejected {
        let error = open(to, from).unwrap_err();
        assert!(error.is_invalid(), "{what}: {error}");
    }
    let own = EnvelopeBody::ReadIndex { request: 5 }.seal(
        &to(),
        to().node,
        to().incarnation,
        BootId::default(),
    );
    assert!(Envelope::open(&to(), to().node, own).unwrap_err().is_invalid(), "from this node");
}

#[test]
fn a_truncated_or_corrupt_envelope_is_rejected() {
    for body in all_bodies() {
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
            let is_valid = kind == EnvelopeBody::DiskFull { allows_cleanup: true }.kind()
                && matches!(body[..], [0 | 1]);
            assert_eq!(envelope.take_body().is_ok(), is_valid, "kind {kind}: {body:?}");
        }
    }
}
