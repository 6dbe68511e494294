//! Members that start, lose their peers or stop, as probes and clients see them.

use futures_util::stream;
use quorate_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use quorate_etcd::proto::health::health_check_response::ServingStatus;
use quorate_etcd::proto::health::{HealthCheckRequest, health_client::HealthClient};
use quorate_etcd::proto::v3lockpb::{LockRequest, lock_client::LockClient};
use quorate_tcp::internals::ProcessSignal;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::harness::{
    MemberAddresses, READY, assert_contains, connect, http_get, initial_cluster, is_skipped, keys,
    list_members, own_and_leader, put, range, start_cluster, wait_until,
};
use super::scenarios::{join_scenarios, spawn, spawn_long};

#[test]
fn members_start_lose_their_peers_and_stop() {
    join_scenarios([
        spawn(a_follower_completes_its_writes_at_sigterm),
        spawn(a_leader_completes_its_writes_at_sigint),
        spawn(a_member_that_stops_withdraws_its_waiting_clients),
        spawn_long(a_rolling_update_without_volumes_keeps_the_quorum),
        spawn_long(clients_skip_a_member_that_has_lost_its_peers_or_starts_without_them),
    ]);
}

async fn health(channel: &Channel) -> ServingStatus {
    let response = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await;
    response.unwrap().into_inner().status()
}

async fn try_put(channel: Channel, key: String) -> Result<(), Status> {
    let request = pb::PutRequest { key: key.into(), ..pb::PutRequest::default() };
    KvClient::new(channel).put(request).await?;
    Ok(())
}

/// Checks that clients and probes skip a member that is alive.
pub async fn assert_skipped(member: &MemberAddresses) {
    let channel = connect(&member.client);
    assert!(is_skipped(&try_put(channel.clone(), "refused".to_owned()).await));
    assert!(is_skipped(&range(&channel, 0).await));
    let grant = pb::LeaseGrantRequest { ttl: 60, id: 0 };
    assert!(is_skipped(&LeaseClient::new(channel.clone()).lease_grant(grant).await));
    assert_eq!(health(&channel).await, ServingStatus::NotServing);
    assert_contains(&http_get(&member.client, "/readyz"), &["503"]);
    assert_contains(&http_get(&member.client, "/health"), &["503", "RAFT NO LEADER"]);
    assert_contains(&http_get(&member.client, "/metrics"), &["\netcd_server_has_leader 0\n"]);
    assert_contains(&http_get(&member.client, "/livez"), &["200 OK"]);
}

async fn assert_lease_calls_find_no_leader(channel: &Channel) {
    let mut leases = LeaseClient::new(channel.clone());
    let renewals = stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]);
    let renewal = leases.lease_keep_alive(renewals).await.unwrap_err();
    let query = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
    for status in [renewal, leases.lease_time_to_live(query).await.unwrap_err()] {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    }
}

/// The update waits for each member with a different kind of probe.
async fn a_rolling_update_without_volumes_keeps_the_quorum() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    put(&connect(&members[0].client), "a", 0).await;
    for (member, probe) in members.iter().zip(["/readyz", "/health", "gRPC"]) {
        cluster.stop_with(member.name, ProcessSignal::Terminate);
        member.wipe(cluster.root());
        let program = member.start_in(&mut cluster, &initial_cluster(&members));
        program.wait_for("listening for clients");
        let channel = connect(&member.client);
        wait_until(async || match probe {
            "gRPC" => health(&channel).await == ServingStatus::Serving,
            path => http_get(&member.client, path).contains("200 OK"),
        })
        .await;
        // Another member answers at once, so a probe that passes too early is detected.
        let other = members.iter().find(|other| other.name != member.name).unwrap();
        let list = list_members(&connect(&other.client)).await;
        let learners = Vec::from_iter(list.iter().map(|listed| listed.is_learner));
        assert_eq!(learners, [false; 3], "{probe}");
        program.wait_for(READY);
        assert_eq!(keys(&channel).await, ["a"]);
    }
}

async fn clients_skip_a_member_that_has_lost_its_peers_or_starts_without_them() {
    let ([a, b], mut cluster) = start_cluster(["a", "b"], "");
    let channel = connect(&a.client);
    put(&channel, "a", 0).await;
    let read = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };

    cluster.kill("b");
    wait_until(async || is_skipped(&range(&channel, 0).await)).await;
    assert_skipped(&a).await;
    assert_lease_calls_find_no_leader(&channel).await;
    let mut kv = KvClient::new(channel);
    assert_eq!(kv.range(read.clone()).await.unwrap().into_inner().count, 1);
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(read.clone())) };
    kv.txn(pb::TxnRequest { success: vec![op], ..Default::default() }).await.unwrap();

    cluster.kill("a");
    let mut first = a.start(cluster.root(), "");
    first.wait_for("listening for clients");
    let channel = connect(&a.client);
    assert_skipped(&a).await;
    assert!(is_skipped(&KvClient::new(channel.clone()).range(read).await));

    let mut health = HealthClient::new(channel.clone());
    let mut changes = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(changes.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    let _second = b.start(cluster.root(), "");
    assert_eq!(changes.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    first.wait_for(READY);
    assert_eq!(keys(&channel).await, ["a"]);
}

/// The other member is suspended, so the writes are pending when the signal arrives.
async fn stop_with_pending_writes(stops_leader: bool, signal: ProcessSignal) {
    let (members, mut cluster) = start_cluster(["a", "b"], "--election-timeout 2500");
    let (own, leader) = own_and_leader(&connect(&members[0].client)).await;
    let index = usize::from((own == leader) != stops_leader);
    let member = &members[index];
    let mut stopped = cluster.take(member.name);
    let other = cluster.take(members[1 - index].name);
    let channel = connect(&member.client);
    put(&channel, "a", 0).await;

    other.signal(ProcessSignal::Suspend);
    let puts =
        Vec::from_iter((0..8).map(|n| tokio::spawn(try_put(channel.clone(), n.to_string()))));
    let is_pending = |line: &str| line.starts_with("etcd_server_proposals_pending 8");
    wait_until(async || http_get(&member.client, "/metrics").lines().any(is_pending)).await;
    stopped.signal(signal);
    stopped.wait_for("waiting for the calls in progress");
    assert!(std::net::TcpStream::connect(&member.client).is_err());
    other.signal(ProcessSignal::Resume);
    for put in puts {
        put.await.unwrap().unwrap();
    }
    stopped.succeeds();
}

async fn a_follower_completes_its_writes_at_sigterm() {
    stop_with_pending_writes(false, ProcessSignal::Terminate).await;
}

async fn a_leader_completes_its_writes_at_sigint() {
    stop_with_pending_writes(true, ProcessSignal::Interrupt).await;
}

async fn a_member_that_stops_withdraws_its_waiting_clients() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let staying = connect(&members[0].client);
    let stopping = connect(&members[2].client);
    let lock = async |channel: Channel| {
        let grant = pb::LeaseGrantRequest { ttl: 3600, id: 0 };
        let lease = LeaseClient::new(channel.clone()).lease_grant(grant).await?.into_inner().id;
        LockClient::new(channel).lock(LockRequest { name: "stock".into(), lease }).await
    };
    let held = lock(staying.clone()).await.unwrap().into_inner().key;
    let waiter = tokio::spawn(lock(stopping));
    wait_until(async || keys(&staying).await.len() == 2).await;
    cluster.stop_with("c", ProcessSignal::Terminate);
    assert_eq!(waiter.await.unwrap().unwrap_err().code(), Code::Unavailable);
    assert_eq!(keys(&staying).await, [held]);
}
