use std::time::Duration;

use proptest::prelude::*;

use bytes::BytesMut;

use super::*;
use crate::base::codec::{ByteReader, decode_all};
use crate::base::codec::{Encode, Malformed};
use crate::base::format::{Format, FormatRange};
use crate::error::ErrorKind;
use crate::mvcc::ReservedKeys;
use crate::mvcc::tests::fixtures::{assert_fixture, assert_fixture_of, encoded};
use crate::mvcc::{KeyRange, Order, Query, RangeSet, RevisionBounds, SortBy};
use crate::state_machine::Restriction;
use crate::state_machine::queue::{
    ClaimRef, JobAck, JobChange, KeyCondition, KeyTerms, NewJob, RetryPolicy, SlotOffer,
    WorkerRecord,
};
use crate::state_machine::reserved::ReservedKind;
use crate::state_machine::txn::{CompareCondition, CompareOperator, CompareTarget, MAX_ITEMS};
use crate::state_machine::txn::{ListedRange, OpCommand};
use crate::state_machine::{Announcement, Candidacy, ClientStamp, InviteCommand, StopStage};
use crate::state_machine::{Attempt, QueuedKeys};
use crate::state_machine::{ChosenOrigin, KeyIdentity};
use crate::testing::effort::proptest_cases;

fn origin() -> Origin {
    Origin {
        node: NodeId::new(0x0102_0304_0506_0708),
        incarnation: Incarnation::new(0xfedc),
        boot: BootId::new(3),
        sequence: 9,
        watermark: 7,
    }
}

fn payload(command: &Command) -> Bytes {
    restricted(command, &Restriction::default())
}

fn restricted(command: &Command, restriction: &Restriction) -> Bytes {
    let mut payload = command.encode();
    restriction.append_to(&mut payload);
    set_origin(&mut payload, &origin());
    payload.freeze()
}

fn put(key: &'static [u8], value: &'static [u8], lease: u64, prev: bool) -> Command {
    let key = Bytes::from_static(key);
    let value = Bytes::from_static(value);
    Command::Put(PutCommand { lease: LeaseId::new(lease), prev, ..PutCommand::new(key, value) })
}

fn compare(operator: CompareOperator, target: CompareTarget) -> CompareCondition {
    CompareCondition { range: KeyRange::from("a".."c"), operator, target }
}

fn txn_samples() -> Vec<Command> {
    let key = || Bytes::from_static(b"k");
    let lease = LeaseId::new(9);
    let keep_value =
        PutCommand { ignore_value: true, lease, ..PutCommand::new(key(), Bytes::new()) };
    let keep_both =
        PutCommand { ignore_value: true, ignore_lease: true, prev: true, ..keep_value.clone() };
    let keep_both = PutCommand { lease: LeaseId::new(0), ..keep_both };
    let bounds = |min, max| RevisionBounds { min: Revision::new(min), max: Revision::new(max) };
    let sorts = [SortBy::Key, SortBy::Version, SortBy::CreateRevision, SortBy::ModRevision];
    let query = |sort| Query {
        at: Some(Revision::new(7)),
        limit: 3,
        sort,
        order: Order::Descending,
        mod_revision: bounds(2, 3),
        create_revision: bounds(4, 5),
        keys_only: true,
        count_only: true,
        ..Query::new(KeyRange::prefix("a/"))
    };
    let inner =
        TxnCommand { failure: vec![OpCommand::Put(keep_both.clone())], ..TxnCommand::default() };
    let revision = Revision::new(6);
    let txn = TxnCommand {
        compares: vec![
            compare(CompareOperator::Equal, CompareTarget::Version(0)),
            compare(CompareOperator::NotEqual, CompareTarget::CreateRevision(revision)),
            compare(CompareOperator::Greater, CompareTarget::ModRevision(revision)),
            compare(CompareOperator::Less, CompareTarget::Lease(lease)),
            compare(CompareOperator::Equal, CompareTarget::Value(Bytes::new())),
            compare(CompareOperator::Less, CompareTarget::Value(key())),
            compare(CompareOperator::Equal, CompareTarget::Attribute(None)),
            compare(CompareOperator::Equal, CompareTarget::Attribute(Some(key()))),
        ],
        success: vec![
            OpCommand::Put(PutCommand::new(key(), key())),
            OpCommand::Delete(DeleteCommand { range: KeyRange::all(), prev: true }),
            OpCommand::Txn(inner),
        ],
        failure: sorts.into_iter().map(query).map(OpCommand::Range).collect(),
    };
    let reads = vec![
        OpCommand::Range(Query::new(KeyRange::key("a"))),
        OpCommand::Range(Query { sort: SortBy::Value, ..Query::new(KeyRange::all()) }),
    ];
    vec![
        Command::Put(keep_value),
        Command::Put(keep_both),
        Command::Txn(TxnCommand::default()),
        Command::Txn(txn),
        Command::Txn(TxnCommand { success: reads, ..TxnCommand::default() }),
    ]
}

fn queue_samples() -> Vec<Command> {
    let queue = ReservedKind::Queue.directory(b"q").unwrap();
    let id = Bytes::from_static(b"id");
    let lease = LeaseId::new(7);
    let tag = u64::MAX;
    let policy = RetryPolicy::default();
    let claim = || ClaimRef { id: id.clone(), token: Revision::new(9), lease };
    let job = NewJob {
        start_time: None,
        id: id.clone(),
        value: "value".into(),
        metadata_bytes: 1,
        priority: i16::MIN,
        delay: 1,
        id_window: 2,
        max_len: Some(3),
        ordering: None,
        outcome_ttl: Some(4),
    };
    let keyed = |condition| {
        let terms = KeyTerms { key: "key".into(), coalesces: true, condition };
        JobChange::Enqueue(NewJob { ordering: Some(Box::new(terms)), ..NewJob::default() })
    };
    let changes = [
        JobChange::Enqueue(NewJob::default()),
        JobChange::Enqueue(job),
        keyed(KeyCondition::Any),
        keyed(KeyCondition::Unclaimed),
        keyed(KeyCondition::Free),
        JobChange::Ack { claim: claim(), result: "result".into() },
        JobChange::Fail { claim: claim(), reason: "reason".into(), is_permanent: true },
        JobChange::Extend { claim: claim(), time_limit: 4 },
        JobChange::Release { claim: claim(), delay: 5 },
        JobChange::Unclaim { lease, tag },
        JobChange::Cancel { id: id.clone() },
        JobChange::Retry { id: id.clone() },
        JobChange::Clear,
        JobChange::ClearOutcomes { receipts: vec![id.clone()] },
        JobChange::SetPaused(true),
        JobChange::Register {
            lease,
            worker: WorkerRecord { member: NodeId::new(2), concurrency: 3 },
        },
    ];
    let changes = changes.map(|change| Command::Job(JobCommand { queue: queue.clone(), change }));
    let acks = vec![JobAck { id, token: Revision::new(9) }];
    let batch = ClaimCommand {
        queue,
        lease,
        tag,
        time_limit: 6,
        policy,
        acks,
        max_jobs: 2,
        max_bytes: Some(300),
        is_standing: false,
        offer: None,
    };
    // The length of this directory takes two bytes.
    let queue = ReservedKind::Queue.directory(&[b'q'; 130]).unwrap();
    let standing = ClaimCommand { queue, acks: Vec::new(), is_standing: true, ..batch.clone() };
    [&changes[..], &[batch, standing].map(Command::Claim)].concat()
}

/// Returns commands of each kind, with default values and with other values.
fn samples() -> Vec<Command> {
    let delete = |range, prev| Command::Delete(DeleteCommand { range, prev });
    let lease = LeaseId::new;
    let scope = || Bytes::from_static(b"a/");
    let grant = |id| (lease(id), Index::new(id));
    let client = || LeaseProcess::Client { name: "app".into(), id: 5 };
    let member = LeaseProcess::of_member(NodeId::new(2), BootId::new(6));
    let others = vec![
        put(b"key", b"value", 0, false),
        put(b"\0", b"", u64::MAX, true),
        delete(KeyRange::key("a"), false),
        delete(KeyRange::prefix("a/"), true),
        delete(KeyRange::all(), false),
        delete(KeyRange::from("b".."a"), false),
        Command::Compact { revision: Revision::new(1 << 40) },
        Command::Grant { lease: lease(0), ttl: 1, scope: Bytes::new(), process: None },
        Command::Grant {
            lease: lease(u64::MAX),
            ttl: MAX_TTL_MS,
            scope: scope(),
            process: Some(5),
        },
        Command::Revoke { lease: lease(0), granted_at: Index::default(), scope: Bytes::new() },
        Command::Revoke { lease: lease(7), granted_at: Index::new(u64::MAX), scope: scope() },
        Command::Renew { leases: Vec::new(), scope: Bytes::new() },
        Command::Renew { leases: [1, 0, u64::MAX, 1].map(grant).to_vec(), scope: scope() },
        Command::Tick { advance: 0 },
        Command::Tick { advance: u64::MAX },
        Command::Continue,
        Command::CheckState,
        Command::Padding { bytes: scope() },
        Command::OpenOrigin { name: scope() },
        Command::ProcessGone { process: client(), link: 2, grace: u64::MAX },
        Command::ProcessGone { process: member, link: 0, grace: 0 },
        Command::ProcessConnected { process: client(), link: 3 },
        Command::SetAttributes([].into()),
        Command::SetAttributes([(scope(), Some(scope())), ("other".into(), None)].into()),
    ];
    let extended = |ttl, if_absent| {
        let put = PutCommand::new("a/key".into(), "value".into());
        Command::ExtendedPut(Box::new(ExtendedPutCommand { ttl, scope: scope(), if_absent, put }))
    };
    let extended = vec![extended(0, true), extended(128, false), extended(MAX_TTL_MS, true)];
    [others, txn_samples(), queue_samples(), member_samples(), extended].concat()
}

fn member_samples() -> Vec<Command> {
    let id = NodeId::new(u64::MAX);
    let incarnation = Incarnation::new(1 << 63);
    let index = Index::new(9);
    let text = || "text".to_owned();
    let invite = InviteCommand {
        name: text(),
        address: text(),
        replaces: Some(id),
        stays_learner: true,
        joining: Some((id, incarnation)),
    };
    let changes = [
        MemberChange::Invite(invite),
        MemberChange::Bind { id, incarnation, name: text() },
        MemberChange::Promote { id },
        MemberChange::MoveVotes { version: index, promoted: vec![id], demoted: Vec::new() },
        MemberChange::MarkStandby { id },
        MemberChange::Demote { id },
        MemberChange::Remove { id },
        MemberChange::Expire { id, invited_at: index },
        MemberChange::Move { id, address: text() },
        MemberChange::CheckStop { id },
        MemberChange::Evict { id },
        MemberChange::Leave { id },
        MemberChange::SetVoters { count: 32 },
        MemberChange::SwapAddress { id, old: text(), new: "new".to_owned() },
    ];
    let refusal = Some(Box::new(MemberRejection::NoQuorum(vec![text()])));
    let others = [
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::new(Format::FIRST, Format::FIRST.next()).unwrap(),
            address: None,
            version: text(),
            candidacy: Candidacy {
                zone: Some(text()),
                never_votes: true,
                stop_stage: StopStage::Running,
                priority: 0,
            },
        })),
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::default(),
            address: Some(text()),
            version: String::new(),
            ..Announcement::default()
        })),
        Command::RaiseFormat { format: Format::FIRST.next() },
        Command::FinishChange { requested_at: index, refusal: None, secret: 5 },
        Command::FinishChange { requested_at: index, refusal, secret: 0 },
    ];
    changes.into_iter().map(Box::new).map(Command::ChangeMembers).chain(others).collect()
}

fn restriction_samples() -> [Restriction; 5] {
    let none = Restriction::default;
    let fence = KeyIdentity {
        key: "l/7".into(),
        create_revision: Revision::new(3),
        lease: LeaseId::new(7),
    };
    let mut keys = RangeSet::default();
    keys.insert(&KeyRange::key("a"));
    keys.insert(&KeyRange::from("c"..));
    let attributes = vec![("a".into(), None), (Bytes::new(), Some("b".into()))];
    let stamp = |name: &'static str, watermark| {
        let name = name.into();
        let origin = Index::new(5);
        Some(ClientStamp {
            name,
            owns_all_leases: true,
            origin,
            sequence: 8,
            watermark,
            address: "host:1".into(),
        })
    };
    [
        Restriction { lease_keys: Some(RangeSet::default()), ..none() },
        Restriction { attributes: attributes.clone(), ..none() },
        // An invalid stamp must not halt the members.
        Restriction { client: stamp("", u64::MAX), ..none() },
        Restriction { attributes, lease_keys: Some(keys), client: stamp("app", 7), ..none() },
        Restriction { fences: vec![fence], ..none() },
    ]
}

#[test]
fn restrictions_round_trip() {
    for command in samples() {
        for restriction in restriction_samples() {
            let payload = restricted(&command, &restriction);
            let is_valid =
                restriction.client.is_none() || command.properties().sender == AllowedSender::Any;
            let expected = is_valid.then(|| (command.clone(), restriction));
            assert_eq!(decode_request(payload.slice(COMMAND_HEADER_BYTES..)).ok(), expected);
            let proposal = expected.map(|(command, restriction)| (origin(), command, restriction));
            assert_eq!(decode_proposal(payload).ok(), proposal);
        }
    }
    let mut empty = BytesMut::from(payload(&Command::Continue));
    Restriction::default().encode_to(&mut empty);
    decode_proposal(empty.freeze()).unwrap_err();
}

#[test]
fn only_a_transaction_can_name_its_call() {
    let attempt =
        Some(Attempt { call: 6, duration: Duration::from_nanos(7), keys: QueuedKeys::All });
    let restriction = Restriction { attempt, ..Restriction::default() };
    for command in samples() {
        let payload = restricted(&command, &restriction);
        assert!(payload.ends_with(&[0, 0, 0, 0, 6, 7, 3]));
        let is_valid = matches!(command, Command::Txn(_));
        let expected = is_valid.then(|| (origin(), command, restriction.clone()));
        assert_eq!(decode_proposal(payload).ok(), expected);
    }
}

#[test]
fn only_the_restriction_of_a_request_has_a_limit() {
    let attributes = vec![(Bytes::new(), None); MAX_ITEMS + 1];
    let payload =
        restricted(&put(b"k", b"", 0, false), &Restriction { attributes, ..Default::default() });
    decode_request(payload.slice(COMMAND_HEADER_BYTES..)).unwrap_err();
    decode_proposal(payload).unwrap();
}

#[test]
fn a_command_shows_whether_it_uses_leases() {
    let uses =
        |commands: Vec<Command>| commands.iter().map(Command::uses_leases).collect::<Vec<_>>();
    assert_eq!(uses(queue_samples()).iter().position(|uses| *uses), Some(15), "only the claim");
    assert_eq!(uses(txn_samples()), [true, false, false, false, false]);
    let Command::Put(leased) = put(b"k", b"", 7, false) else { unreachable!() };
    let in_failure = |op| TxnCommand { failure: vec![op], ..TxnCommand::default() };
    assert!(
        Command::Txn(in_failure(OpCommand::Txn(in_failure(OpCommand::Put(leased))))).uses_leases()
    );
}

#[test]
fn commands_round_trip() {
    for command in samples() {
        assert_eq!(decode_command(payload(&command)), Ok((origin(), command)));
    }
}

#[test]
fn commands_match_their_fixture() {
    let restrictions = restriction_samples()
        .map(|restriction| restricted(&put(b"k", b"", 0, false), &restriction));
    assert_fixture("commands", samples().iter().map(payload).chain(restrictions));
}

fn second_format_samples() -> [Command; 7] {
    let job = NewJob { delay: 300, start_time: Some(1 << 40), ..NewJob::default() };
    let queue = ReservedKind::Queue.directory(b"q").unwrap();
    let returns_after = Some(Revision::new(9));
    let offer = Some(SlotOffer { slots: 300, capacity: 2, accepts_hand_over: true, returns_after });
    let lease = LeaseId::new(7);
    let claim = ClaimCommand { queue: queue.clone(), lease, offer, ..ClaimCommand::default() };
    let reserve = JobCommand { queue: queue.clone(), change: JobChange::ReserveNext };
    let enqueue = JobCommand { queue, change: JobChange::Enqueue(job) };
    let listings = [ReservedKeys::Included, ReservedKeys::Skipped].map(|reserved| {
        let listed = ListedRange { revision: Revision::new(9), keys: 300, reserved };
        compare(CompareOperator::Equal, CompareTarget::Listing(listed))
    });
    let in_failure = |op| TxnCommand { failure: vec![op], ..TxnCommand::default() };
    let txn = in_failure(OpCommand::Txn(in_failure(OpCommand::Job(enqueue.clone()))));
    [
        Command::Job(enqueue),
        Command::Txn(txn),
        Command::WallTime { time: 1 << 40 },
        Command::Claim(claim),
        Command::Job(reserve),
        Command::OpenChosenOrigin {
            name: "client".into(),
            origin: ChosenOrigin { client: u64::MAX, since: Index::new(9) },
        },
        Command::Txn(TxnCommand { compares: listings.into(), ..TxnCommand::default() }),
    ]
}

#[test]
fn the_commands_of_format_2_match_their_fixture() {
    assert_fixture_of(Format::SECOND, "commands", second_format_samples().iter().map(payload));
}

/// BST-26
#[test]
fn a_command_of_format_2_is_invalid_in_format_1_unless_it_is_downgraded() {
    let decode_in_format_1 = |command: &Command| {
        let mut payload = command.encode();
        set_header(&mut payload, Format::FIRST, &origin());
        decode_command(payload.freeze())
    };
    for command in second_format_samples() {
        assert_eq!(decode_command(payload(&command)), Ok((origin(), command.clone())));
        assert_eq!(decode_in_format_1(&command), Err(Malformed { what: "command format" }));
        // The leader and the link of a client choose these commands only in format 2.
        if !matches!(command, Command::WallTime { .. } | Command::OpenChosenOrigin { .. }) {
            let downgraded = downgrade(&payload(&command), Format::FIRST);
            assert_eq!(header_format(&downgraded), Some(Format::FIRST));
            assert_eq!(decode_command(downgraded).unwrap().1.properties().format, Format::FIRST);
        }
    }
}

/// MEM-59. The fixtures show that a candidacy without a priority has only its other fields.
#[test]
fn a_priority_precedes_the_other_fields_of_a_candidacy() {
    let decode = |bytes| decode_all::<Candidacy>(ByteReader::new(Bytes::from_static(bytes)), "");
    let candidacy = Candidacy { zone: Some("x".into()), priority: 200, ..Candidacy::default() };
    let bytes = &[2, 200, 1, 1, b'x', 0, 0];
    assert_eq!(encoded(&candidacy)[..], *bytes);
    assert_eq!(decode(bytes), Ok(candidacy));
    assert_eq!(decode(&[0, 0, 0]), Ok(Candidacy::default()));
    decode(&[2, 0, 0, 0, 0]).unwrap_err();
    decode(&[2, 1, 2, 1, 0, 0, 0]).unwrap_err();
}

/// LSE-3
#[test]
fn an_invalid_ttl_is_rejected() {
    for ttl in [0, MAX_TTL_MS + 1, u64::MAX] {
        let grant =
            Command::Grant { lease: LeaseId::new(1), ttl, scope: Bytes::new(), process: None };
        assert_eq!(
            decode_command(payload(&grant)),
            Err(Malformed { what: "content of a command" })
        );
    }
    let grant = (LeaseId::new(1), Index::new(0));
    let renew = |count| Command::Renew { leases: vec![grant; count], scope: Bytes::new() };
    decode_command(payload(&renew(MAX_RENEWALS))).unwrap();
    let refused = Malformed { what: "content of a command" };
    assert_eq!(decode_command(payload(&renew(MAX_RENEWALS + 1))), Err(refused));
}

#[test]
fn an_encoded_command_has_the_properties_of_its_command() {
    let Command::Job(job) = queue_samples().remove(0) else { panic!("not a job") };
    let nest = |op| TxnCommand { failure: vec![op], ..TxnCommand::default() };
    let nested = Command::Txn(nest(OpCommand::Txn(nest(OpCommand::Job(job)))));
    for command in samples().into_iter().chain([nested.clone()]) {
        let begins = command == nested
            || matches!(&command, Command::ExtendedPut(put) if put.ttl > 0)
            || matches!(
                command,
                Command::Grant { .. }
                    | Command::Renew { .. }
                    | Command::Job(_)
                    | Command::Claim(_)
                    | Command::ProcessGone { .. }
            );
        let encoded = EncodedCommand::new(&command);
        assert_eq!(encoded.properties.reads_clock(), begins, "{command:?}");
        let source = if let Command::Claim(claim) = &command { Some(&claim.queue) } else { None };
        assert_eq!(encoded.workload.claimed_queue(), source, "{command:?}");
        let renews = matches!(command, Command::Renew { .. });
        assert_eq!(encoded.properties.purpose == CommandPurpose::Renewal, renews, "{command:?}");
        assert_eq!(encoded.decode(), Ok((command, Restriction::default())));
    }
}

#[test]
fn an_encoded_put_shows_its_key_unless_it_is_long_or_truncated() {
    for command in samples() {
        let key = if let Command::Put(put) = &command { Some(&put.key[..]) } else { None };
        let key = key.filter(|key| key.len() < 128);
        assert_eq!(put_key_hint(&payload(&command)), key, "{command:?}");
        let has_value =
            key.is_some() && matches!(&command, Command::Put(put) if !put.value.is_empty());
        assert_eq!(is_put_with_value(&payload(&command)), has_value, "{command:?}");
    }
    let longest = payload(&put(&[b'k'; 127], b"", 0, false));
    assert_eq!(put_key_hint(&longest), Some(&[b'k'; 127][..]));
    for len in 0..COMMAND_HEADER_BYTES + 2 + 127 {
        assert_eq!(put_key_hint(&longest[..len]), None);
    }
    assert_eq!(put_key_hint(&payload(&put(&[b'k'; 128], b"v", 0, false))), None);
}

/// An operation can take four bytes in the log and hundreds in memory.
#[test]
fn too_many_operations_are_rejected() {
    let empty = |count| TxnCommand {
        success: vec![OpCommand::Txn(TxnCommand::default()); count],
        ..TxnCommand::default()
    };
    let most = empty(MAX_ITEMS);
    most.check(MAX_ITEMS, 0).unwrap();
    let command = Command::Txn(most);
    assert_eq!(decode_command(payload(&command)), Ok((origin(), command)));
    let more = empty(MAX_ITEMS + 1);
    assert_eq!(more.check(MAX_ITEMS + 1, 0).unwrap_err().kind(), ErrorKind::TooLarge);
    let refused = Malformed { what: "operations of a transaction" };
    assert_eq!(decode_command(payload(&Command::Txn(more))), Err(refused));
    // Nested operations count too.
    let half = TxnCommand { failure: empty(MAX_ITEMS / 2).success, ..empty(MAX_ITEMS / 2) };
    let nested = TxnCommand { success: vec![OpCommand::Txn(half)], ..TxnCommand::default() };
    assert_eq!(decode_command(payload(&Command::Txn(nested))), Err(refused));
}

/// Every valid transaction must be decodable.
#[test]
fn the_nesting_depth_is_limited() {
    let nest = |txn| TxnCommand { success: vec![OpCommand::Txn(txn)], ..TxnCommand::default() };
    let mut deepest = TxnCommand::default();
    for _ in 0..MAX_DEPTH {
        deepest = nest(deepest);
    }
    deepest.check(100, 0).unwrap();
    let command = Command::Txn(deepest.clone());
    assert_eq!(decode_command(payload(&command)), Ok((origin(), command)));
    let deeper = nest(deepest);
    assert_eq!(deeper.check(100, 0).unwrap_err().kind(), ErrorKind::TooLarge);
    let refused = Malformed { what: "nesting depth of a transaction" };
    assert_eq!(decode_command(payload(&Command::Txn(deeper))), Err(refused));
}

#[test]
fn keys_and_values_are_not_copied() {
    let payload = payload(&put(b"key", b"value", 0, false));
    let (_, command) = decode_command(payload.clone()).unwrap();
    let Command::Put(PutCommand { key, value, .. }) = command else { panic!("{command:?}") };
    let inside = payload.as_ptr_range();
    assert!(inside.contains(&key.as_ptr()) && inside.contains(&value.as_ptr()));
}

/// SEL-4
#[test]
fn an_empty_key_is_rejected() {
    let delete = Command::Delete(DeleteCommand { range: KeyRange::key(""), prev: false });
    for command in [put(b"", b"value", 0, false), delete] {
        decode_command(payload(&command)).unwrap_err();
    }
}

#[test]
fn members_beyond_the_limits_are_rejected() {
    let id = NodeId::new(1);
    let address = "a".repeat(1_025);
    for command in [
        Command::Announce(Box::new(Announcement {
            formats: FormatRange::default(),
            address: Some(address.clone()),
            version: String::new(),
            ..Announcement::default()
        })),
        Command::ChangeMembers(Box::new(MemberChange::Move { id, address: address.clone() })),
        Command::ChangeMembers(Box::new(MemberChange::SwapAddress {
            id,
            old: String::new(),
            new: address,
        })),
        Command::ChangeMembers(Box::new(MemberChange::SetVoters { count: 0 })),
        Command::ChangeMembers(Box::new(MemberChange::SetVoters { count: 33 })),
    ] {
        decode_command(payload(&command)).unwrap_err();
    }
}

#[test]
fn an_invalid_header_is_rejected() {
    let good = payload(&put(b"key", b"value", 0, false));
    let changed = |at: usize, byte: u8| {
        let mut bytes = good.to_vec();
        bytes[at] = byte;
        decode_command(bytes.into())
    };
    assert_eq!(changed(0, 0), Err(Malformed { what: "command format" }), "no header");
    assert_eq!(changed(0, 99), Err(Malformed { what: "command format" }), "newer");
    assert_eq!(changed(33, 10), Err(Malformed { what: "command origin" }), "watermark 10");
    let mut no_node = good.to_vec();
    no_node[1..9].fill(0);
    assert_eq!(decode_command(no_node.into()), Err(Malformed { what: "command origin" }));
    for cut in 0..good.len() {
        decode_command(good.slice(..cut)).unwrap_err();
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// Every payload is rejected, or is exactly what encoding its command returns.
    #[test]
    fn each_command_has_one_encoding(
        bytes in proptest::collection::vec(any::<u8>(), 0..100),
        change: (prop::sample::Index, u8),
        which: prop::sample::Index,
        kind in 0_u8..8,
    ) {
        let mut framed = BytesMut::zeroed(COMMAND_HEADER_BYTES);
        set_origin(&mut framed, &origin());
        framed.extend_from_slice(&bytes);
        let restriction = restriction_samples().get(usize::from(kind)).cloned().unwrap_or_default();
        let mut changed = restricted(which.get(&samples()), &restriction).to_vec();
        let at = change.0.index(changed.len());
        changed[at] = change.1;
        for payload in [Bytes::from(bytes), framed.freeze(), changed.into()] {
            if let Ok((origin, command, restriction)) = decode_proposal(payload.clone()) {
                let mut again = command.encode();
                restriction.append_to(&mut again);
                // The header has the format of the cluster, which can be newer than the command.
                let format = header_format(&payload).unwrap();
                set_header(&mut again, format, &origin);
                prop_assert_eq!(again, payload);
            }
        }
    }
}
