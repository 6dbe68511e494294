//! The Cluster service, and calls that depend on the leader.

use std::time::Duration;

use futures_util::stream;
use quorate::Config;
use quorate::members::MemberRole;
use quorate_etcd::grpc;
use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::etcdserverpb::request_op::Request::RequestRange;
use quorate_etcd::proto::v3electionpb::LeaderRequest;
use tonic::{Code, Status};

use super::harness::{
    PATIENCE, TestMember, assert_fails, bytes, next, put, range, txn, watch, with_leader,
};

const NO_LEADER: &str = "etcdserver: no leader";
const TIMED_OUT: &str = "etcdserver: request timed out";

async fn add(member: &TestMember, urls: &[&str]) -> Result<pb::Member, Status> {
    let peer_urls = urls.iter().map(ToString::to_string).collect();
    let request = pb::MemberAddRequest { peer_urls, is_learner: false };
    Ok(member.cluster().member_add(request).await?.into_inner().member.unwrap())
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    assert_fails(result, Code::FailedPrecondition, &format!("etcdserver: {text}"));
}

/// MEM-1, MEM-5 to MEM-7, MEM-13, MEM-16.
#[tokio::test]
async fn changes_of_the_members_have_the_errors_of_etcd() {
    let member = TestMember::single().await;
    let own = member.node.id().get();
    let mut cluster = member.cluster();
    let urls = ["http://a:2".to_owned(), "https://a:3".to_owned()];
    let attributes = member.node.store().attributes();
    attributes.put("client-urls/1", "http://former:1").await.unwrap();
    grpc::publish_client_urls(&member.node, &urls).await.unwrap();
    assert_eq!(attributes.list("client-urls/").await.unwrap().len(), 1);
    for bad in [
        &[][..],
        &["b:1"],
        &["http://b"],
        &["http://b:1/c"],
        &["http://b:1,http://c:1"],
        &["http://b:1 http://c:1"],
        &["http://b:1;c:1"],
        &["unix://b:1;unix://c:1"],
    ] {
        let text = "etcdserver: given member URLs are invalid";
        assert_fails(add(&member, bad).await, Code::InvalidArgument, text);
    }
    let added = add(&member, &["http://c:1", "http://[::1]:1"]).await.unwrap();
    assert_eq!((&*added.name, added.peer_urls.join(" ")), ("", "http://[::1]:1 http://c:1".into()));
    assert_refused(add(&member, &["http://c:1"]).await, "Peer URLs already exists");
    let update = pb::MemberUpdateRequest { id: own, peer_urls: vec!["http://c:1".into()] };
    assert_refused(cluster.member_update(update).await, "Peer URLs already exists");
    let other = add(&member, &["http://d:1"]).await.unwrap();
    assert_refused(add(&member, &["http://e:1"]).await, "too many learner members in cluster");

    let promoted = cluster.member_promote(pb::MemberPromoteRequest { id: own }).await;
    assert_refused(promoted, "can only promote a learner member");
    let promoted = cluster.member_promote(pb::MemberPromoteRequest { id: added.id }).await;
    assert_refused(promoted, "can only promote a learner member which is in sync with leader");
    let moved =
        member.maintenance().move_leader(pb::MoveLeaderRequest { target_id: added.id }).await;
    assert_refused(moved, "bad leader transferee");
    let removed = cluster.member_remove(pb::MemberRemoveRequest { id: own }).await;
    assert_refused(removed, "re-configuration failed due to not enough started members");

    for (id, left) in [(added.id, 2), (other.id, 1)] {
        let removed = cluster.member_remove(pb::MemberRemoveRequest { id }).await.unwrap();
        assert_eq!(removed.into_inner().members.len(), left);
        let again = cluster.member_remove(pb::MemberRemoveRequest { id }).await;
        assert_fails(again, Code::NotFound, "etcdserver: member not found");
    }
    let list = cluster.member_list(pb::MemberListRequest { linearizable: true }).await.unwrap();
    let [listed] = &list.into_inner().members[..] else { panic!() };
    assert_eq!(
        (&*listed.name, &listed.client_urls[..], listed.is_learner),
        ("m0", &urls[..], false)
    );
}

/// MEM-11.
#[tokio::test]
async fn an_added_member_is_reported_as_requested_but_has_no_vote_yet() {
    let member = TestMember::single().await;
    for (url, is_learner) in [("http://b:1", false), ("http://c:1", true)] {
        let request = pb::MemberAddRequest { peer_urls: vec![url.into()], is_learner };
        let response = member.cluster().member_add(request).await.unwrap().into_inner();
        let added = response.member.unwrap();
        assert_eq!(added.is_learner, is_learner);
        assert!(response.members.contains(&added));

        let list = member.cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        let learner = pb::Member { is_learner: true, ..added };
        assert!(list.unwrap().into_inner().members.contains(&learner));
        member.put("quorum", "").await;
    }
}

/// MEM-9, MEM-22, MEM-24, MEM-25.
#[tokio::test]
async fn a_learner_moves_is_promoted_leads_and_the_bootstrap_node_leaves() {
    // The test assumes that only its calls change the leader.
    let a = TestMember::single_with(|config| config.election_timeout(Duration::from_secs(3))).await;
    let peer_urls = vec!["http://b:1".to_owned()];
    a.cluster().member_add(pb::MemberAddRequest { peer_urls, is_learner: true }).await.unwrap();
    let b = a.start_invited(|config| config).await;
    b.node.wait_ready(PATIENCE).await.unwrap();
    let id = b.node.id();
    let mut changes = a.node.members().watch();
    loop {
        let list = tokio::time::timeout(PATIENCE, changes.next()).await.unwrap().unwrap().unwrap();
        if list.get(id).unwrap().role != MemberRole::Invited {
            break;
        }
    }
    assert!(b.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner().is_learner);

    let id = id.get();
    let peer_urls = vec!["http://b:2".to_owned()];
    a.cluster().member_update(pb::MemberUpdateRequest { id, peer_urls }).await.unwrap();
    // The address of an updated member contains its former URLs too.
    let list = a.node.members().list().await.unwrap();
    a.local.network().add_address("http://b:1", &list.get(b.node.id()).unwrap().address);
    // The learner may not have the entry with its new address yet.
    let deadline = tokio::time::Instant::now() + PATIENCE;
    let promoted = loop {
        match a.cluster().member_promote(pb::MemberPromoteRequest { id }).await {
            Err(error) if error.message().contains("in sync with leader") => {
                assert!(tokio::time::Instant::now() < deadline, "{error}");
            }
            result => break result.unwrap(),
        }
    };
    let promoted =
        promoted.into_inner().members.into_iter().find(|member| member.id == id).unwrap();
    assert_eq!((&*promoted.peer_urls[0], promoted.is_learner), ("http://b:2", false));

    let bootstrap_node = a.node.id().get();
    let early = b.maintenance().move_leader(pb::MoveLeaderRequest { target_id: id }).await;
    assert_refused(early, "not leader");
    let stay =
        a.maintenance().move_leader(pb::MoveLeaderRequest { target_id: bootstrap_node }).await;
    assert_eq!(stay.unwrap().into_inner().header, None);
    a.maintenance().move_leader(pb::MoveLeaderRequest { target_id: id }).await.unwrap();
    assert_eq!(a.node.status().raft.leader, Some(b.node.id()));
    let left =
        a.cluster().member_remove(pb::MemberRemoveRequest { id: bootstrap_node }).await.unwrap();
    assert_eq!(left.into_inner().members, [promoted]);
    b.put("k", "v").await;
}

/// Isolating one of two members leaves both without a leader after this timeout.
fn with_short_elections(config: Config) -> Config {
    config.election_timeout(Duration::from_millis(300))
}

/// WAT-33.
#[tokio::test]
async fn each_stream_that_requires_a_leader_ends_without_one() {
    let [member, _other] = TestMember::bootstrap(with_short_elections).await;
    let mut empty = member.watch_stream_with(true).await.unwrap().responses;
    let renewals = member.lease().lease_keep_alive(with_leader(stream::pending())).await;
    let observer = member.election().observe(with_leader(LeaderRequest { name: bytes("e") })).await;
    let mut renewals = renewals.unwrap().into_inner();
    let mut observer = observer.unwrap().into_inner();

    member.isolate();
    assert_fails(next(&mut empty).await.unwrap(), Code::Unavailable, NO_LEADER);
    assert_fails(next(&mut renewals).await.unwrap(), Code::Unavailable, NO_LEADER);
    assert_fails(next(&mut observer).await.unwrap(), Code::Unavailable, NO_LEADER);
}

/// WAT-33: the stream must stay open, because its end would end all watchers of the client.
#[tokio::test]
async fn a_watcher_can_join_a_stream_during_an_election() {
    let [member, _other] = TestMember::bootstrap(with_short_elections).await;
    let mut stream = member.watch_stream_with(true).await.unwrap();
    member.isolate();
    while member.node.status().raft.leader.is_some() {
        let read = member.node.store().get("k").timeout(Duration::from_millis(20));
        read.await.expect_err("an isolated member has no quorum");
    }
    assert!(!stream.create(watch("k", "")).await.canceled);
}

/// KV-16, TXN-16, LIN-8, WAT-33.
#[tokio::test]
async fn without_a_leader_only_local_calls_succeed() {
    let [member, _other] = TestMember::bootstrap(|config| {
        with_short_elections(config).request_timeout(Duration::from_millis(700))
    })
    .await;
    let mut stream = member.watch_stream_with(true).await.unwrap();
    stream.create(watch("k", "")).await;

    member.isolate();
    assert_fails(next(&mut stream.responses).await.unwrap(), Code::Unavailable, NO_LEADER);
    assert_fails(member.watch_stream_with(true).await.map(drop), Code::Unavailable, NO_LEADER);
    let mut kv = member.kv();
    let local = pb::RangeRequest { serializable: true, ..range("k", "") };
    assert_fails(kv.range(with_leader(local.clone())).await, Code::Unavailable, NO_LEADER);
    kv.range(local.clone()).await.unwrap();
    kv.txn(txn([RequestRange(local.clone())])).await.unwrap();
    let status = member.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.leader, status.errors), (0, vec![NO_LEADER.to_owned()]));

    let mut other = member.kv();
    let mixed = txn([local, range("k", "")].map(RequestRange));
    let (read, write) = tokio::join!(kv.txn(mixed), other.put(put("k", "v")));
    assert_fails(read, Code::Unavailable, TIMED_OUT);
    assert_fails(write, Code::Unavailable, TIMED_OUT);
}

/// As in etcd, these calls time out while the member knows a leader, and report the lack of one
/// afterwards. They do so without the metadata `hasleader`.
#[tokio::test]
async fn without_a_quorum_calls_about_a_lease_end_with_no_leader() {
    let [member, _other] =
        TestMember::bootstrap(|config| config.request_timeout(Duration::from_millis(300))).await;
    let renew = async || {
        let requests = stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]);
        let mut responses = member.lease().lease_keep_alive(requests).await?.into_inner();
        next(&mut responses).await.unwrap().map(drop)
    };
    let query = async || {
        let request = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
        member.lease().lease_time_to_live(request).await.map(drop)
    };
    let knows_leader = || member.node.status().raft.leader.is_some();

    member.isolate();
    while knows_leader() {
        let results = <[_; 2]>::from(tokio::join!(renew(), query()));
        // If the member has lost its leader during the calls, both errors are right.
        if knows_leader() {
            for result in results {
                assert_fails(result, Code::Unavailable, TIMED_OUT);
            }
        }
    }
    assert_fails(renew().await, Code::Unavailable, NO_LEADER);
    assert_fails(query().await, Code::Unavailable, NO_LEADER);
}
