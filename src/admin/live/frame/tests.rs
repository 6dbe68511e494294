//! Samples of all frames. Two fields of one type differ in a sample, so that their order counts.

use std::time::Duration;

use super::*;
use crate::admin::live::{
    ContenderSummary, GroupMemberSummary, GroupSummary, LockSummary, MemberSummary, QueueSummary,
    ScheduleSummary, ShardsSummary, WorkerSummary,
};
use crate::admin::stopped::{
    ContenderKind, HoldTime, LockEntry, PrefixUsage, StateStatus, StoredKey, StoredMember,
};
use crate::base::alarm::{Alarm, AlarmKind};
use crate::base::codec::{ByteReader, Encode, decode_all};
use crate::base::format::Format;
use crate::base::ids::{ClusterId, Index, LeaseId, Term};
use crate::base::members::{MemberRole, MemberState};
use crate::coordination::Contender;
use crate::mvcc::KeyRange;
use crate::mvcc::tests::fixtures::{assert_fixture, assert_fixture_of, encoded};
use crate::state_machine::BackupVersion;

const REVISION: Revision = Revision::new(300);
const EARLIER: Revision = Revision::new(20);
const LEASE: LeaseId = LeaseId::new(21);
const MEMBER: NodeId = NodeId::new(22);
const INDEX: Index = Index::new(23);
const CLUSTER: ClusterId = ClusterId::new(24);
const AGE: Duration = Duration::from_secs(25);
const HELD: HoldTime = HoldTime { duration: AGE, is_lower_bound: true };

/// Compares the samples with their fixtures, and checks that each variant of `T` has a sample.
///
/// `added` are the variants that the first release lacks, and `later` those that the second lacks.
#[track_caller]
fn assert_complete_fixture<T: Encode>(name: &str, samples: &[T], added: &[T], later: &[T]) {
    let decode = |bytes: Bytes| decode_all::<T>(ByteReader::new(bytes), "frame");
    let frames = Vec::from_iter(samples.iter().chain(added).chain(later).map(encoded));
    for frame in &frames {
        assert_eq!(encoded(&decode(frame.clone()).unwrap()), frame);
    }
    let unknown_variant = decode(Bytes::from_static(&[u8::MAX])).err();
    for tag in 0..u8::MAX {
        let is_unknown = decode(vec![tag].into()).err() == unknown_variant;
        assert!(is_unknown || frames.iter().any(|frame| frame[0] == tag), "no sample of {tag}");
    }
    assert_fixture(name, &frames[..samples.len()]);
    assert_fixture_of(Format::SECOND, name, &frames[samples.len()..][..added.len()]);
    assert_fixture_of(Format::SECOND, &format!("{name}-later"), later.iter().map(encoded));
}

#[test]
fn the_requests_of_an_administrator_match_their_fixture() {
    let range = || KeyRange::from("a".."c");
    let requests = [
        AdminRequest::Summary,
        AdminRequest::Overview,
        AdminRequest::Query(StateQuery::Keys(range(), Some(REVISION))),
        AdminRequest::Query(StateQuery::Get("key".into(), None)),
        AdminRequest::Query(StateQuery::History("key".into())),
        AdminRequest::Query(StateQuery::Locks),
        AdminRequest::Query(StateQuery::Usage(range(), 2)),
        AdminRequest::Backup,
        AdminRequest::Bootstrap { upload_bytes: Some(1), above_revision: REVISION },
        AdminRequest::RemoveMember(MEMBER),
        AdminRequest::SetVoters(5),
        AdminRequest::TransferLeader(MEMBER),
        AdminRequest::Salvage,
        AdminRequest::Clients,
    ];
    let added = [
        AdminRequest::DashboardUrl,
        AdminRequest::List(OverviewList::Queues),
        AdminRequest::List(OverviewList::Schedules),
        AdminRequest::List(OverviewList::Groups),
        AdminRequest::List(OverviewList::Shards),
    ];
    assert_complete_fixture(
        "administrator-requests",
        &requests,
        &added,
        &[
            AdminRequest::ClientsWithVersions,
            AdminRequest::FormatRise,
            AdminRequest::RaiseFormat(Format::SECOND),
        ],
    );
}

#[test]
fn the_replies_to_an_administrator_match_their_fixture() {
    let backup = Backup {
        cluster: CLUSTER,
        applied: INDEX,
        revision: REVISION,
        compacted: Some(EARLIER),
        keys: 1,
        file_bytes: 2,
        hash: 3,
    };
    let mut replies = vec![
        AdminReply::Done,
        AdminReply::Failed(Error::invalid("text")),
        AdminReply::Ready,
        AdminReply::Data("data".into()),
        AdminReply::Overview(Box::new(overview())),
        AdminReply::Salvaged { backup, is_history_lost: true },
        AdminReply::Clients(vec![client()]),
    ];
    replies.extend(rows().into_iter().map(Box::new).map(AdminReply::Row));
    replies.extend(summaries().into_iter().map(Box::new).map(AdminReply::Summary));
    let version =
        ClientVersion { name: "name".into(), application_version: "1.2.3".into(), count: 4 };
    let added = [AdminReply::DashboardUrl("url".into()), AdminReply::ClientVersions(vec![version])];
    let connection = ConnectionVersion {
        address: Some("address".into()),
        application_version: Some("1.2.3".into()),
    };
    let rise =
        FormatRise { format: Format::SECOND, remaining: Some(AGE), members: vec!["a".into()] };
    let later = [
        AdminReply::ClientsWithVersions {
            clients: vec![client()],
            versions: vec![vec![connection]],
        },
        AdminReply::FormatRise(Some(rise)),
    ];
    assert_complete_fixture("administrator-replies", &replies, &added, &later);
}

fn rows() -> Vec<StateRow> {
    let key = StoredKey {
        key: "key".into(),
        create_revision: EARLIER,
        mod_revision: REVISION,
        version: 1,
        lease: LEASE,
        value_bytes: 2,
    };
    let version = BackupVersion {
        key: "key".into(),
        value: "value".into(),
        create_revision: EARLIER,
        mod_revision: REVISION,
        sub_revision: 1,
        version: 2,
        lease: LEASE,
    };
    let usage =
        PrefixUsage { prefix: "a/".into(), keys: 1, versions: 2, live_bytes: 3, history_bytes: 4 };
    let mut rows = vec![
        StateRow::Key(key),
        StateRow::Version(version),
        StateRow::Lost(Error::invalid("text")),
        StateRow::Usage(usage),
    ];
    let kinds = [
        ContenderKind::Lock,
        ContenderKind::Reader,
        ContenderKind::Writer,
        ContenderKind::Semaphore(3),
        ContenderKind::Election,
        ContenderKind::Barrier,
    ];
    rows.extend(kinds.map(lock_entry).map(StateRow::Lock));
    rows
}

fn lock_entry(kind: ContenderKind) -> LockEntry {
    let contender = Contender {
        member: Some(MEMBER),
        member_name: Some("member".into()),
        client: Some("client".into()),
        lease: LEASE,
        token: REVISION,
        key: "key".into(),
        value: "value".into(),
    };
    LockEntry {
        name: "name".into(),
        kind,
        is_holder: true,
        contender,
        address: Some("address".into()),
        held: Some(HELD),
    }
}

fn summaries() -> [NodeSummary; 8] {
    let states = [
        MemberState::Searching,
        MemberState::Bootstrapping,
        MemberState::Starting,
        MemberState::Joining,
        MemberState::Active,
        MemberState::Healing,
        MemberState::DataLost,
        MemberState::Removed,
    ];
    states.map(summary)
}

fn summary(state: MemberState) -> NodeSummary {
    let stored_member = StoredMember {
        id: MEMBER,
        name: "name".into(),
        address: "address".into(),
        is_voter: true,
        version: "version".into(),
        application_version: None,
    };
    let store = StateStatus {
        format: Format::FIRST,
        applied: INDEX,
        revision: REVISION,
        compacted: Some(EARLIER),
        keys: 2,
        leases: 3,
        live_bytes: 4,
        history_bytes: 5,
        members: vec![stored_member],
    };
    let member = |role| MemberSummary {
        id: MEMBER,
        name: "name".into(),
        address: "address".into(),
        role,
        is_raft_leader: true,
        zone: Some("zone".into()),
        voter_priority: 2,
        application_version: None,
        lag: Some(3),
        obstacle: Some("obstacle".into()),
    };
    let roles = [MemberRole::Invited, MemberRole::Learner, MemberRole::Standby, MemberRole::Voter];
    NodeSummary {
        name: "name".into(),
        id: MEMBER,
        cluster: CLUSTER,
        state,
        is_ready: state == MemberState::Active,
        term: Term::new(6),
        data_age: Some(AGE),
        is_stalled: state == MemberState::Healing,
        store,
        quota_bytes: 7,
        target_voters: 3,
        members: roles.map(member).into(),
        client_versions: Vec::new(),
        alarms: vec![Alarm::new(AlarmKind::Quota, "problem", "remedy")],
        may_read_all: true,
    }
}

fn overview() -> Overview {
    let schedule = ScheduleSummary {
        name: "name".into(),
        timing: "timing".into(),
        queue: "queue".into(),
        is_paused: true,
        next_due_ms: Some(2),
        runs: 3,
        skipped: 4,
    };
    let shards =
        ShardsSummary { name: "name".into(), count: 2, workers: [("a".into(), vec![1])].into() };
    Overview {
        node: summary(MemberState::Active),
        locks: vec![lock()],
        queues: vec![queue()],
        schedules: vec![schedule],
        groups: vec![group()],
        shards: vec![shards],
        clients: vec![client()],
        omitted: vec!["omitted".into()],
    }
}

fn lock() -> LockSummary {
    let contender = |token, held| ContenderSummary {
        member: Some("member".into()),
        client: Some("client".into()),
        lease: LEASE,
        token,
        address: Some("address".into()),
        held,
        backlog: 0,
    };
    LockSummary {
        name: "name".into(),
        kind: "lock".into(),
        holders: vec![contender(EARLIER, Some(HELD))],
        waiters: vec![contender(REVISION, None)],
    }
}

fn queue() -> QueueSummary {
    let worker = WorkerSummary {
        member: Some("member".into()),
        client: Some("client".into()),
        address: Some("address".into()),
        lease: LEASE,
        concurrency: 2,
    };
    QueueSummary {
        scope: "scope".into(),
        name: "name".into(),
        is_paused: true,
        blocked: 2,
        ordering_keys: 3,
        delayed: 4,
        retrying: 5,
        ready: 6,
        claimed: 7,
        dead: 8,
        oldest: Some(("job".into(), AGE)),
        worker_count: 9,
        workers: vec![worker],
    }
}

fn group() -> GroupSummary {
    let member = GroupMemberSummary {
        name: "name".into(),
        value: "value".into(),
        value_bytes: 5,
        member: Some("member".into()),
        client: Some("client".into()),
        address: Some("address".into()),
        lease: LEASE,
    };
    GroupSummary { name: "group".into(), member_count: 2, members: vec![member] }
}

fn client() -> ClientSummary {
    ClientSummary {
        name: "name".into(),
        connections: 2,
        addresses: vec!["address".into()],
        versions: Vec::new(),
    }
}
