//! The services Maintenance, Auth and Health.

use std::io::{Cursor, ErrorKind};
use std::time::Duration;

use futures_util::TryStreamExt;
use quorate_etcd::database::DatabaseReader;
use quorate_etcd::grpc::{self, snapshot};
use quorate_etcd::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_etcd::proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use quorate_etcd::proto::etcdserverpb::{self as pb, AlarmType, auth_client::AuthClient};
use quorate_etcd::proto::health::health_check_response::ServingStatus;
use quorate_etcd::proto::health::{HealthCheckRequest, health_client::HealthClient};
use quorate_etcd::proto::v3lockpb::LockRequest;
use tonic::Code;

use super::harness::{PATIENCE, TestMember, assert_fails, bytes, delete, next, put, txn};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Makes a request for the alarm NOSPACE, and returns the members in the response.
async fn alarm(member: &TestMember, action: AlarmAction, member_id: u64) -> Vec<u64> {
    let request =
        pb::AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
    let response = member.maintenance().alarm(request).await;
    response.unwrap().into_inner().alarms.iter().map(|alarm| alarm.member_id).collect()
}

/// HSH-9
#[tokio::test]
async fn two_members_with_different_states_report_the_alarm_corrupt() {
    const INTERVAL: Duration = Duration::from_millis(300);
    let a = TestMember::single_with(|config| {
        config.election_timeout(INTERVAL).state_check_interval(INTERVAL)
    })
    .await;
    a.node.members().invite("m1", "http://b:1").await.unwrap();
    let b = a.start_invited(|config| config).await;
    b.node.store().get("key").await.unwrap();
    let list = async || b.maintenance().alarm(pb::AlarmRequest::default()).await.unwrap();
    assert_eq!(list().await.into_inner().alarms, []);
    quorate::internals::corrupt_state(&b.node, b"key", b"wrong");
    let mut polls = tokio::time::interval(Duration::from_millis(20));
    let raised = async {
        while !b.node.status().checks.divergence_alarm {
            polls.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, raised).await.unwrap();
    let member_id = b.node.id().get();
    let corrupt = AlarmType::Corrupt.into();
    assert_eq!(list().await.into_inner().alarms, [pb::AlarmMember { member_id, alarm: corrupt }]);
    assert!(alarm(&b, AlarmAction::Get, 0).await.is_empty(), "it is not NOSPACE");
    let status = b.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.errors.contains(&format!("memberID:{member_id} alarm:CORRUPT ")), "{status:?}");
    b.put("other", "1").await;
}

/// ALM-3, ALM-7.
#[tokio::test]
async fn the_alarm_rejects_new_data_until_it_is_disarmed() {
    let member = TestMember::single_with(|config| config.quota_bytes(100_000)).await;
    let id = member.node.id().get();
    let mut kv = member.kv();
    let value = "v".repeat(60_000);
    member.grant(1, 600).await.unwrap();
    member.put("a", &value).await;
    assert_fails(kv.put(put("b", &value)).await, Code::ResourceExhausted, NO_SPACE);
    assert_eq!(alarm(&member, AlarmAction::Get, 0).await, [id]);
    assert_eq!(grpc::alarms(&member.node).await.unwrap(), [member.node.id()]);
    let status = member.maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.errors, [format!("memberID:{id} alarm:NOSPACE ")]);

    kv.txn(txn([RequestDeleteRange(delete("a", ""))])).await.unwrap();
    member.compact(3).await.unwrap();
    assert_fails(kv.put(put("b", "")).await, Code::ResourceExhausted, NO_SPACE);
    assert_fails(kv.txn(txn([RequestPut(put("b", ""))])).await, Code::ResourceExhausted, NO_SPACE);
    assert_fails(member.grant(2, 600).await, Code::ResourceExhausted, NO_SPACE);
    let lock = member.lock().lock(LockRequest { name: bytes("job"), lease: 1 }).await;
    assert_fails(lock, Code::Unknown, NO_SPACE);

    assert_eq!(alarm(&member, AlarmAction::Deactivate, id).await, [id]);
    assert!(alarm(&member, AlarmAction::Deactivate, id).await.is_empty());
    assert_eq!(member.put("b", "").await, 4);
    assert_eq!(alarm(&member, AlarmAction::Activate, 7).await, [7]);
    assert_fails(kv.put(put("b", "")).await, Code::ResourceExhausted, NO_SPACE);
}

/// DUR-23, DUR-37
#[tokio::test]
async fn the_alarm_of_a_full_disk_ends_by_itself_after_a_compaction() {
    let member = TestMember::single_with(|config| {
        let disk = quorate::internals::disk::MemoryDisk::new();
        disk.set_capacity(Some(3 << 20));
        config.vfs(std::sync::Arc::new(disk)).segment_bytes(64 << 10).retain_all(true)
    })
    .await;
    let id = member.node.id().get();
    let mut kv = member.kv();
    let value = "v".repeat(20_000);
    let mut polls = tokio::time::interval(Duration::from_millis(20));
    let scenario = async {
        let mut revision = 0;
        while alarm(&member, AlarmAction::Get, 0).await != [id] {
            match kv.put(put("key", &value)).await {
                Ok(response) => revision = response.into_inner().header.unwrap().revision,
                Err(error) => assert_eq!(error.message(), NO_SPACE),
            }
        }
        member.compact(revision).await.unwrap();
        while !alarm(&member, AlarmAction::Get, 0).await.is_empty() {
            polls.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, scenario).await.unwrap();
    member.put("key", &value).await;
}

/// MNT-1, HSH-1, HSH-2.
#[tokio::test]
async fn status_and_hashes_describe_the_member() {
    let member = TestMember::single().await;
    let mut client = member.maintenance();
    member.put("k", "v").await;
    let status = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((&*status.version, status.leader), (grpc::VERSION, member.node.id().get()));
    assert!(status.db_size > 0 && status.errors.is_empty() && !status.is_learner, "{status:?}");

    let old = client.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
    assert_eq!((old.compact_revision, old.hash_revision), (-1, 2));
    let defragmented = client.defragment(pb::DefragmentRequest {}).await.unwrap();
    assert_eq!(defragmented.into_inner().header, None);
    member.put("k", "w").await;
    let same = client.hash_kv(pb::HashKvRequest { revision: 2 }).await.unwrap().into_inner();
    assert_eq!(same.hash, old.hash);
    assert_ne!(client.hash(pb::HashRequest {}).await.unwrap().into_inner().hash, old.hash);
    let future = client.hash_kv(pb::HashKvRequest { revision: 9 }).await;
    assert_eq!(future.unwrap_err().code(), Code::OutOfRange);
}

/// SNP-2.
#[tokio::test]
async fn a_snapshot_is_a_database_of_etcd_with_a_digest() {
    let member = TestMember::single().await;
    for key in ["a", "b", "c"] {
        member.put(key, &"v".repeat(50_000)).await;
    }
    let stream = member.maintenance().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    member.put("later", "").await;
    let messages: Vec<_> = stream.try_collect().await.unwrap();
    let file: Vec<u8> = messages.iter().flat_map(|message| message.blob.to_vec()).collect();
    let mut remaining = file.len() as u64;
    for message in &messages {
        remaining -= message.blob.len() as u64;
        assert_eq!(message.remaining_bytes, remaining);
    }
    snapshot::check_digest(&file[..], file.len() as u64).unwrap();
    assert_eq!(DatabaseReader::open(Cursor::new(&file)).unwrap().versions().unwrap().count(), 3);

    let mut corrupt = file.clone();
    corrupt[1000] ^= 1;
    for (bad, text) in [(&corrupt[..], "does not match"), (&file[1..], "incomplete")] {
        let error = snapshot::check_digest(bad, bad.len() as u64).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[tokio::test]
async fn authentication_is_disabled() {
    let member = TestMember::single().await;
    let mut auth = AuthClient::new(member.channel.clone());
    assert!(!auth.auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner().enabled);
    let token = auth.authenticate(pb::AuthenticateRequest::default()).await;
    assert_fails(token, Code::FailedPrecondition, "etcdserver: authentication is not enabled");
}

#[tokio::test]
async fn a_member_is_healthy_until_it_closes() {
    let member = TestMember::single().await;
    let mut health = HealthClient::new(member.channel.clone());
    let all = HealthCheckRequest::default;
    assert_eq!(health.check(all()).await.unwrap().into_inner().status(), ServingStatus::Serving);
    let unknown = health.check(HealthCheckRequest { service: "other".into() }).await;
    assert_fails(unknown, Code::NotFound, "unknown service");
    let mut changes = health.watch(all()).await.unwrap().into_inner();
    assert_eq!(next(&mut changes).await.unwrap().unwrap().status(), ServingStatus::Serving);
    member.node.close(PATIENCE).await.unwrap();
    assert_eq!(next(&mut changes).await.unwrap().unwrap().status(), ServingStatus::NotServing);
    assert_eq!(health.check(all()).await.unwrap().into_inner().status(), ServingStatus::NotServing);
}
