//! The encoding and the limits of probes and answers.

use super::*;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::Index;
use crate::base::members::{MAX_ADDRESS_BYTES, MAX_NAME_BYTES, MAX_SECRETS, ViewMember};
use crate::mvcc::tests::fixtures::assert_fixture;

fn contact(name: &str, address: &str) -> Contact {
    Contact { name: name.to_owned(), address: address.to_owned() }
}

fn open(bytes: impl Into<Bytes>) -> Result<SearchMessage> {
    SearchMessage::open(&contact("b", "host:2"), &bytes.into())
}

/// Returns the largest valid probe.
fn largest_probe() -> Probe {
    let cluster = ClusterId::new(u64::MAX);
    let id = NodeId::new(u64::MAX);
    let incarnation = Incarnation::new(u64::MAX);
    let sender = NodeReport {
        never_votes: true,
        token: "t".repeat(MAX_NAME_BYTES),
        is_empty: true,
        is_healing: true,
        cluster,
        is_open: true,
        leader: Some("l".repeat(MAX_ADDRESS_BYTES)),
        member: Some(MemberIdentity { node: id, incarnation, boot: BootId::new(u64::MAX) }),
    };
    let join = Some(JoinRequest {
        formats: FormatRange::SUPPORTED,
        cluster,
        id,
        incarnation,
        is_displaced: true,
        old_data: OldData::Unusable { silent_nanos: 7 },
    });
    let target = "s".repeat(MAX_ADDRESS_BYTES);
    let expected_name = Some("n".repeat(MAX_NAME_BYTES));
    Probe { nonce: u64::MAX, target, expected_name, sender, join }
}

/// Returns the largest valid answer that accepts a node.
fn largest_acceptance() -> Answer {
    let member = |number: usize| ViewMember {
        id: NodeId::new(u64::MAX - number as u64),
        name: "n".repeat(MAX_NAME_BYTES),
        address: "a".repeat(MAX_ADDRESS_BYTES),
        incarnation: Some(Incarnation::new(u64::MAX)),
        is_voter: true,
        has_predecessor: false,
    };
    let view = ClusterView {
        version: Index::new(u64::MAX),
        secrets: vec![u64::MAX; MAX_SECRETS],
        members: (0..MAX_LISTED_MEMBERS).rev().map(member).collect(),
    };
    let Probe { nonce, target, sender, .. } = largest_probe();
    let acknowledged = Some(AcknowledgedEntry {
        member: NodeId::new(u64::MAX),
        index: Index::new(u64::MAX),
        term: Term::new(u64::MAX),
    });
    Answer { nonce, target, sender, view: Some(view), acknowledged, ..Answer::default() }
}

fn largest_refusal() -> Answer {
    let proofs = vec![u64::MAX; MAX_SECRETS];
    Answer {
        view: None,
        refusal: Some("r".repeat(MAX_REASON_BYTES)),
        proofs,
        ..largest_acceptance()
    }
}

fn small_messages() -> [SearchMessage; 3] {
    let member = ViewMember { id: NodeId::new(1), name: "a".into(), ..ViewMember::default() };
    let view =
        Some(ClusterView { version: Index::new(2), secrets: vec![3], members: vec![member] });
    [
        SearchMessage::Probe(Probe::default()),
        SearchMessage::Probe(Probe { join: largest_probe().join, ..Probe::default() }),
        SearchMessage::Answer(Answer { view, refusal: Some("no".into()), ..Answer::default() }),
    ]
}

#[test]
fn the_smallest_and_the_largest_messages_fit_and_open_unchanged() {
    let largest = [
        SearchMessage::Probe(largest_probe()),
        SearchMessage::Answer(largest_acceptance()),
        SearchMessage::Answer(largest_refusal()),
    ];
    for message in small_messages().into_iter().chain(largest) {
        let sealed = message.seal();
        assert!(sealed.len() <= 64 << 10, "{} bytes", sealed.len());
        assert_eq!(open(sealed).unwrap(), message);
    }
}

#[test]
fn a_probe_beyond_the_limits_is_rejected() {
    let changes: [fn(&mut Probe); 7] = [
        |probe| probe.expected_name.as_mut().unwrap().push('x'),
        |probe| probe.target.push('x'),
        |probe| probe.sender.token.push('x'),
        |probe| probe.sender.leader.as_mut().unwrap().push('x'),
        |probe| probe.sender.cluster = ClusterId::default(),
        |probe| probe.join.as_mut().unwrap().id = NodeId::default(),
        |probe| probe.join.as_mut().unwrap().incarnation = Incarnation::default(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut probe = largest_probe();
        change(&mut probe);
        let error = open(SearchMessage::Probe(probe).seal()).err();
        assert!(error.is_some_and(|error| error.is_invalid()), "change {number}");
    }
}

#[test]
fn an_answer_beyond_the_limits_is_rejected() {
    fn members(answer: &mut Answer) -> &mut Vec<ViewMember> {
        &mut answer.view.as_mut().unwrap().members
    }
    let changes: [fn(&mut Answer); 10] = [
        |answer| answer.target.push('x'),
        |answer| answer.sender.token.push('x'),
        |answer| answer.view.as_mut().unwrap().secrets.push(1),
        |answer| {
            members(answer).insert(0, ViewMember { id: NodeId::new(1), ..ViewMember::default() });
        },
        |answer| members(answer).swap(0, 1),
        |answer| members(answer)[0].id = NodeId::default(),
        |answer| members(answer)[0].name.push('x'),
        |answer| members(answer)[0].address.push('x'),
        |answer| {
            answer.view = None;
            answer.refusal = Some("r".repeat(MAX_REASON_BYTES + 1));
        },
        // Each part is valid, but the message has more than 64 KiB.
        |answer| answer.refusal = largest_refusal().refusal,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut answer = largest_acceptance();
        change(&mut answer);
        let error = open(SearchMessage::Answer(answer).seal()).err();
        assert!(error.is_some_and(|error| error.is_invalid()), "change {number}");
    }
}

#[test]
fn a_sender_needs_a_name_and_an_address_within_the_limits() {
    let sealed = SearchMessage::Probe(Probe::default()).seal();
    let name = "n".repeat(MAX_NAME_BYTES);
    let address = "a".repeat(MAX_ADDRESS_BYTES);
    SearchMessage::open(&contact(&name, &address), &sealed).unwrap();
    let name = format!("{name}n");
    let address = format!("{address}a");
    for (name, address) in [("", "a"), ("n", ""), (&name, "a"), ("n", &address)] {
        assert!(SearchMessage::open(&contact(name, address), &sealed).unwrap_err().is_invalid());
    }
}

#[test]
fn a_truncated_or_corrupt_message_is_rejected() {
    for message in small_messages() {
        let bytes = message.seal();
        for len in 0..bytes.len() {
            let error = open(bytes.slice(..len)).unwrap_err();
            assert!(if len < HEADER_BYTES { error.is_invalid() } else { error.is_corrupt() });
        }
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);

            let error = open(changed).unwrap_err();
            assert!(error.is_corrupt(), "{bit}");
        }
    }
}

/// A valid header may precede an invalid body, from a faulty node or an attacker.
#[test]
fn an_invalid_body_is_rejected() {
    let with_header =
        |body: &[u8]| [&[MAGIC], &checksum(MAGIC.into(), body).to_le_bytes()[..], body].concat();
    for message in small_messages() {
        let body = message.seal().slice(HEADER_BYTES..);
        open(with_header(&body)).unwrap();
        let others = [[&body[..], &[0]].concat(), [&[3], &body[1..]].concat()];
        for body in (0..body.len()).map(|len| body[..len].to_vec()).chain(others) {
            assert!(open(with_header(&body)).unwrap_err().is_invalid(), "{body:?}");
        }
    }
}

#[test]
fn probes_and_answers_match_their_fixture() {
    let cluster = ClusterId::new(2);
    let id = NodeId::new(3);
    let incarnation = Incarnation::new(4);
    let report = |is_empty, is_healing| NodeReport {
        never_votes: true,
        token: "token".into(),
        is_empty,
        is_healing,
        cluster,
        is_open: false,
        leader: Some("leader:1".into()),
        member: Some(MemberIdentity { node: id, incarnation, boot: BootId::new(5) }),
    };
    let formats = FormatRange::new(Format::FIRST, Format::FIRST.next()).unwrap();
    let probe = Probe {
        nonce: 6,
        target: "seed:1".into(),
        expected_name: Some("name".into()),
        sender: report(true, false),
        join: Some(JoinRequest {
            cluster,
            id,
            incarnation,
            formats,
            is_displaced: true,
            old_data: OldData::Copy,
        }),
    };
    let member = ViewMember { id, name: "a".into(), ..ViewMember::default() };
    let answer = Answer {
        is_copy: true,
        nonce: 6,
        target: "seed:1".into(),
        sender: report(false, true),
        view: Some(ClusterView { version: Index::new(7), secrets: vec![8], members: vec![member] }),
        refusal: Some("no".into()),
        proofs: vec![removal_proof(8, id, false), removal_proof(8, id, true)],
        acknowledged: Some(AcknowledgedEntry {
            member: id,
            index: Index::new(9),
            term: Term::new(2),
        }),
    };
    let messages = [SearchMessage::Probe(probe), SearchMessage::Answer(answer)];
    assert_fixture("search-messages", messages.iter().map(SearchMessage::seal));
}

/// Members of different releases check each other's proofs. The values are from Python's `hashlib`.
#[test]
fn proofs_are_prefixes_of_sha_256() {
    assert_eq!(removal_proof(7, NodeId::new(9), true), 0x1a7f_6e20_7b78_8a29);
    assert_eq!(outdated_proof(7, NodeId::new(9), BootId::new(2)), 0x2fb1_aaf1_ebbc_4d75);
}
