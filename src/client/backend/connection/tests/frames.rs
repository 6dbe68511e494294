//! Samples of all frames of a link. Fields of the same type have different values.

use std::time::Duration;

use crate::base::format::{Format, FormatRange};
use crate::base::ids::{ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};
use crate::client::frame::{
    ClientFrame, LinkIdentity, MemberFrame, MemberMessage, RelayedWrite, decode_lookup,
    encode_lookup,
};
use crate::client::stream::whole_frame;
use crate::error::{Error, ErrorKind};
use crate::mvcc::tests::fixtures::{assert_fixture, assert_fixture_of, decoded, encoded};
use crate::mvcc::{
    EventFilter, KeyRange, KeyValue, RangePage, RangeSet, Record, RecordFields, RecordPages,
};
use crate::requests::{
    ChunkPage, ChunkQuery, Freshness, HashResult, KeyHash, Limits, Request, Response, read, wait,
};
use crate::requests::{LeaseInfo, LeaseState};
use crate::state_machine::lease::{LeaseFilter, LeasePage, LeaseTerms};
use crate::state_machine::queue::HandedJobs;
use crate::state_machine::queue::{ClaimResponse, ClaimedJob, JobEffect, JobResponse, JobState};
use crate::state_machine::txn::{OpCommandResponse, TxnCommand, TxnCommandResponse};
use crate::state_machine::{CommandResponse, KeyIdentity, LeaseKeys, MemberRejection, Rejection};
use crate::state_machine::{EntryRole, Turn, TurnQuery};
use crate::transport::Lane;

const REVISION: Revision = Revision::new(300);
const EARLIER: Revision = Revision::new(20);
const LEASE: LeaseId = LeaseId::new(21);
const MEMBER: NodeId = NodeId::new(22);
const INDEX: Index = Index::new(23);
const CLUSTER: ClusterId = ClusterId::new(24);
const TIMEOUT: Duration = Duration::from_secs(25);

fn kv() -> KeyValue {
    let fields = RecordFields {
        key: b"key",
        value: b"value",
        position: (Revision::new(30), 2),
        create: EARLIER,
        version: 6,
        lease: LEASE,
    };
    KeyValue::new(Record::build(&mut RecordPages::default(), &fields))
}

fn lookups() -> Vec<Request> {
    let range = || KeyRange::from("a".."c");
    let mut keys = RangeSet::default();
    keys.insert(&range());
    let filter = LeaseFilter { scope: "a/".into(), owner: Some("app".into()), keys: Some(keys) };
    let freshness =
        Freshness { serializable: true, at_least: EARLIER, max_staleness: Some(TIMEOUT) };
    let query = ChunkQuery {
        range: range(),
        at: Some(REVISION),
        after: Some("b".into()),
        max_keys: 1,
        max_bytes: 2,
        keys_only: true,
    };
    let key = KeyIdentity { key: "key".into(), create_revision: EARLIER, lease: LEASE };
    let turn = |token, role| TurnQuery { key: "key".into(), token, role };
    vec![
        read::Lease { lease: LEASE, filter, with_keys: true }.into(),
        read::Leases { filter: LeaseFilter::default(), after: LEASE }.into(),
        read::Attributes { range: range() }.into(),
        read::Keys { txn: TxnCommand::default(), freshness }.into(),
        read::Chunk { query, freshness }.into(),
        read::Hash { at: Some(REVISION) }.into(),
        read::MemberNames.into(),
        wait::Progress { revision: REVISION }.into(),
        wait::KeyGone { key }.into(),
        wait::Job { queue: "queue".into(), lease: LeaseId::default() }.into(),
        read::Clock.into(),
        read::ClientNames { keys: vec!["key".into()] }.into(),
        read::CurrentTurn { query: turn(None, EntryRole::Waiter) }.into(),
        wait::NextTurn { query: turn(Some(EARLIER), EntryRole::Candidate(1)) }.into(),
        wait::NextTurn { query: turn(Some(EARLIER), EntryRole::Leader(2)) }.into(),
        wait::ClaimEnd { lease: LEASE, filter: LeaseFilter::default(), after: REVISION }.into(),
    ]
}

#[test]
fn the_wait_for_the_turn_of_a_call_keeps_its_encoding() {
    let wait = wait::KeyTurn { client: "a".into(), call: 6 };
    assert_eq!(encode_lookup(&wait.into()).unwrap(), [17, 1, b'a', 6][..]);
}

#[test]
fn the_frames_of_a_client_match_their_fixture() {
    let formats = FormatRange::new(Format::FIRST, Format::FIRST.next()).unwrap();
    let write = RelayedWrite {
        origin: INDEX,
        sequence: 2,
        watermark: 1,
        timeout: TIMEOUT,
        is_physical: true,
        command: "command".into(),
    };
    let watch = |no_puts, no_deletes| ClientFrame::Watch {
        id: 1,
        range: KeyRange::prefix("a/"),
        from: REVISION,
        filter: EventFilter { no_puts, no_deletes, no_reserved: no_puts },
        include_prev: false,
    };
    let lookup = |lookup| ClientFrame::Lookup { id: 1, timeout: TIMEOUT, lookup };
    let mut frames = vec![
        ClientFrame::Hello {
            formats,
            cluster: CLUSTER,
            seen: REVISION,
            link: LinkIdentity::default(),
            token: "token".to_owned(),
        },
        ClientFrame::Ping { number: 1 },
        ClientFrame::OpenOrigin,
        ClientFrame::Goodbye,
        ClientFrame::Write(write.clone()),
        watch(true, false),
        watch(false, true),
        ClientFrame::Pull { id: 1 },
        ClientFrame::Cancel { id: 1 },
        lookup(None),
        ClientFrame::Administer { formats },
    ];
    let mut lookups = Vec::from_iter(lookups().iter().map(encode_lookup));
    // The fixture also has the wait with tag 13, which only unsupported clients send.
    let retired = bytes::Bytes::from_static(b"\x0d\x05claim");
    assert!(decode_lookup(&retired).is_err());
    lookups.insert(12, Some(retired));
    frames.extend(lookups.into_iter().map(lookup));
    let encode = |frame: &ClientFrame| {
        assert_eq!(ClientFrame::decode(frame.encode()).as_ref(), Ok(frame));
        let is_write = matches!(frame, ClientFrame::Write(_) | ClientFrame::TryWrite(_));
        whole_frame(if is_write { Lane::Urgent } else { Lane::Bulk }, &frame.encode())
    };
    assert_fixture("client-frames", frames.iter().map(encode));

    let origin = crate::state_machine::ChosenOrigin { client: 7, since: INDEX };
    let frames = [ClientFrame::OpenChosenOrigin(origin), ClientFrame::TryWrite(write)];
    assert_fixture_of(Format::SECOND, "client-frames", frames.iter().map(encode));
}

fn errors() -> Vec<Error> {
    let kinds = [
        ErrorKind::Invalid,
        ErrorKind::TooLarge,
        ErrorKind::Config,
        ErrorKind::Compacted(EARLIER),
        ErrorKind::FutureRevision(REVISION),
        ErrorKind::LeaseNotFound,
        ErrorKind::LeaseExists,
        ErrorKind::KeyNotFound,
        ErrorKind::DuplicateKey,
        ErrorKind::Conflict,
        ErrorKind::Lost,
        ErrorKind::PermissionDenied,
        ErrorKind::NoSpace,
        ErrorKind::Overloaded,
        ErrorKind::Timeout,
        ErrorKind::Unavailable,
        ErrorKind::MemberNotFound,
        ErrorKind::MemberExists,
        ErrorKind::ClusterExists,
        ErrorKind::NoQuorum,
        ErrorKind::Removed,
        ErrorKind::DataLost,
        ErrorKind::Closed,
        ErrorKind::Halted,
        ErrorKind::Locked,
        ErrorKind::Foreign,
        ErrorKind::UnsupportedFormat,
        ErrorKind::Corrupt,
        ErrorKind::Undecodable,
        ErrorKind::Io,
        ErrorKind::Refused,
    ];
    let unknown = Error::new(ErrorKind::Timeout, "text").with_unknown_outcome();
    kinds.into_iter().map(|kind| Error::new(kind, "text")).chain([unknown]).collect()
}

fn rejections() -> Vec<Rejection> {
    let name = || "name".to_owned();
    let address = || "address".to_owned();
    let of_members = [
        MemberRejection::NotFound(MEMBER),
        MemberRejection::NameInUse { id: MEMBER, name: name() },
        MemberRejection::AddressInUse { name: name(), address: address() },
        MemberRejection::LastVoter(name()),
        MemberRejection::TooManyMembers(1),
        MemberRejection::TooManyJoining(vec![name()]),
        MemberRejection::NoQuorum(vec![name()]),
        MemberRejection::NotCaughtUp(name()),
        MemberRejection::NoResponse { name: name(), address: address() },
        MemberRejection::TimedOut,
        MemberRejection::Indispensable(name()),
    ];
    let others = [
        Rejection::LeaseNotFound(LEASE),
        Rejection::LeaseExists(LEASE),
        Rejection::KeyNotFound,
        Rejection::Compacted { requested: EARLIER, compacted: REVISION },
        Rejection::FutureRevision { requested: REVISION, current: EARLIER },
        Rejection::NotMember(MEMBER),
        Rejection::IncarnationMismatch { node: MEMBER, bound: Incarnation::new(1) },
        Rejection::WindowFull(MEMBER),
        Rejection::BootRepeated(MEMBER),
        Rejection::AttributesFull(1),
        Rejection::TooManyCompared,
        Rejection::AttributeChanged,
        Rejection::FenceLost(Revision::new(3)),
        Rejection::LeaseDenied(LEASE),
        Rejection::OriginUnknown,
        Rejection::ClientWindowFull,
        Rejection::OwnerFull(1),
        Rejection::ClaimSpent,
    ];
    of_members.into_iter().map(Box::new).map(Rejection::Members).chain(others).collect()
}

fn txn_response() -> TxnCommandResponse {
    let revision = REVISION;
    let page = RangePage { revision: EARLIER, kvs: vec![kv()], more: true, count: 2 };
    let nested = TxnCommandResponse { revision, succeeded: false, responses: Vec::new() };
    let responses = vec![
        OpCommandResponse::Range { revision, page },
        OpCommandResponse::Put { revision, prev: Some(kv()) },
        OpCommandResponse::Deleted { revision, count: 2, prev: vec![kv()] },
        OpCommandResponse::Txn(nested),
    ];
    TxnCommandResponse { revision, succeeded: true, responses }
}

fn command_responses() -> Vec<CommandResponse> {
    let revision = REVISION;
    let terms = LeaseTerms { ttl: 1, granted_at: INDEX, scope: "a/".into(), is_tied: false };
    let mut responses = vec![
        CommandResponse::Empty,
        CommandResponse::Put { revision, prev: Some(kv()) },
        CommandResponse::Deleted { revision, count: 2, prev: vec![kv()] },
        CommandResponse::Txn(txn_response()),
        CommandResponse::Claimed(Box::new(ClaimResponse {
            acks: vec![true, false],
            jobs: vec![ClaimedJob {
                token: revision,
                value: kv(),
                metadata_bytes: 3,
                ordering_key: Some("key".into()),
                priority: -1,
                attempts: 2,
            }],
            ready: 4,
        })),
        CommandResponse::Job(JobResponse { revision, position: 1, effect: JobEffect::Changed }),
        CommandResponse::Job(JobResponse {
            revision,
            position: 0,
            effect: JobEffect::Duplicate { state: JobState::Dead, kept_since: Some(revision) },
        }),
        CommandResponse::Compacted { revision },
        CommandResponse::Announced,
        CommandResponse::AttributeSet { existed: true },
        CommandResponse::MemberChanged(MEMBER),
        CommandResponse::Granted { lease: LEASE, ttl: 1, granted_at: INDEX },
        CommandResponse::Revoked { lease: LEASE, revision },
        CommandResponse::Renewed(vec![Some(terms), None]),
        CommandResponse::Ticked { expired: vec![LEASE] },
        CommandResponse::Unfinished,
        CommandResponse::Postponed,
        CommandResponse::Superseded,
        CommandResponse::Repeated(Box::new(CommandResponse::Announced)),
        CommandResponse::OriginOpened(INDEX),
        CommandResponse::ExtendedPut {
            revision,
            prev: Some(kv()),
            written: true,
            granted: Some(LEASE),
        },
    ];
    responses.extend(rejections().into_iter().map(CommandResponse::Rejected));
    responses
}

fn responses() -> Vec<Response> {
    let revision = REVISION;
    let info = Some(LeaseInfo { granted_ttl: TIMEOUT, remaining_ttl: TIMEOUT / 2 });
    let keys = LeaseKeys::Listed(vec!["key".into()]);
    let leases = LeasePage { leases: vec![(1, LEASE)], last: Some(LEASE), examined: 2 };
    let compacted = Some(Revision::new(2));
    let mut responses = vec![
        Response::Done,
        Response::Lease(LeaseState { revision, info, keys }),
        Response::Leases((revision, leases)),
        Response::Attributes(vec![("key".into(), "value".into())]),
        Response::Keys(txn_response()),
        Response::Chunk(ChunkPage { revision, kvs: vec![kv().without_value()], more: true }),
        Response::Hash(HashResult::Done(KeyHash {
            current: revision,
            value: 1,
            revision: EARLIER,
            compacted,
        })),
        Response::MemberNames([(MEMBER, "name".to_owned())].into_iter().collect()),
        Response::Clock(7),
        Response::ClientNames(vec![(LEASE, "name".to_owned())]),
        Response::Turn(Turn::Waiting),
        Response::Turn(Turn::Granted),
        Response::Turn(Turn::Outranked),
        Response::Turn(Turn::Gone),
        Response::Turn(Turn::OtherPermits(3)),
    ];
    responses.extend(errors().into_iter().map(Response::Failed));
    responses.extend(command_responses().into_iter().map(Response::Applied));
    responses
}

#[test]
fn the_frames_of_a_member_match_their_fixture() {
    let limits = Limits {
        max_request_bytes: 1,
        max_txn_ops: 2,
        request_timeout: Duration::from_secs(3),
        election_timeout: Duration::from_secs(4),
        min_ttl: Duration::from_secs(5),
        min_session_ttl: Duration::from_secs(6),
        slow_call_threshold: Duration::from_secs(7),
        ..Limits::default()
    };
    let tombstone = Record::tombstone(&mut RecordPages::default(), b"key", (REVISION, 1));
    let events: Vec<crate::mvcc::Event> = vec![
        decoded(encoded(&(kv(), None::<KeyValue>))),
        decoded(encoded(&(KeyValue::new(tombstone), Some(kv())))),
    ];
    let shared =
        MemberMessage::SharedPage { ids: vec![1, 4], events: events.clone(), next: (REVISION, 2) };
    let mut messages = vec![
        MemberMessage::Welcome {
            format: Format::FIRST,
            cluster: CLUSTER,
            member: MEMBER,
            limits,
            clients: 7,
            shortcuts: crate::client::frame::WelcomeShortcuts::default(),
        },
        MemberMessage::Refused(Error::new(ErrorKind::UnsupportedFormat, "text")),
        MemberMessage::Pong {
            number: 2,
            is_current: false,
            has_leader: true,
            watched: EARLIER,
            clients: 7,
        },
        MemberMessage::Origin(Response::Done),
        MemberMessage::Written { sequence: 2, response: Response::Done },
        MemberMessage::Page { id: 1, events, next: (REVISION, 2) },
    ];
    let replies = responses().into_iter().map(|response| MemberMessage::Reply { id: 1, response });
    messages.extend(replies);
    let encode = |message: MemberMessage| {
        let frame = MemberFrame { term: Term::new(3), revision: REVISION, message }.encode();
        assert_eq!(MemberFrame::decode(frame.clone()).unwrap().encode(), frame);
        whole_frame(Lane::Bulk, &frame)
    };
    assert_fixture("member-frames", messages.into_iter().map(encode));
    let risen = MemberMessage::FormatRisen(Format::SECOND);
    let handed =
        HandedJobs { revision: REVISION, capacity: 300, jobs: Vec::new(), has_unread: true };
    let handed = MemberMessage::Reply { id: 1, response: Response::Handed(Box::new(handed)) };
    let outdated = MemberMessage::Reply { id: 1, response: Response::Outdated(vec!["a".into()]) };
    assert_fixture_of(Format::SECOND, "member-frames", [risen, handed, outdated].map(encode));
    assert_fixture_of(Format::SECOND.next(), "member-frames", [encode(shared)]);
    let wait = wait::HandOver { queue: "queue".into(), lease: LEASE, after: REVISION }.into();
    let version = crate::config::parse_version_setting("1.2.3").unwrap();
    let outdated = read::Outdated { version, names_clients: true, caller: None }.into();
    assert_fixture_of(Format::SECOND, "lookups", [wait, outdated].iter().filter_map(encode_lookup));
}
