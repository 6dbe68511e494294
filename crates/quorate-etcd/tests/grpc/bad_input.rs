//! Clients that send invalid messages, or do not read.

use axum::http::uri::PathAndQuery;
use bytes::Bytes;
use prost::Message;
use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::etcdserverpb::request_op::Request::{RequestPut, RequestTxn};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::harness::{SETTINGS, TestMember, assert_fails, bytes, put, range, txn, watch};

/// Calls any path with any message.
async fn call(
    member: &TestMember,
    path: &'static str,
    message: impl Message + 'static,
) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(member.channel.clone());
    client.ready().await.unwrap();
    let path = PathAndQuery::from_static(path);
    let codec = ProstCodec::<_, ()>::default();
    client.unary(Request::new(message), path, codec).await?;
    Ok(())
}

#[tokio::test]
async fn unknown_calls_are_unimplemented() {
    let member = TestMember::single().await;
    for path in ["/etcdserverpb.Maintenance/Downgrade", "/other/Call"] {
        let text = format!("quorate-etcd does not support {path}");
        assert_fails(call(&member, path, ()).await, Code::Unimplemented, &text);
    }
}

#[tokio::test]
async fn malformed_and_oversized_messages_are_refused() {
    let member = TestMember::single().await;
    // `Bytes` is encoded as field 1, where these requests have a message and a number.
    for path in ["/etcdserverpb.KV/Txn", "/etcdserverpb.KV/Compact", "/etcdserverpb.Watch/Watch"] {
        let status = call(&member, path, Bytes::from_static(&[0xff; 20])).await.unwrap_err();
        assert_eq!(status.code(), Code::Internal, "{status:?}");
    }
    let limit = SETTINGS.max_request_bytes + 512 * 1024;
    let oversized = put("k", &"v".repeat(limit));
    let text = format!("grpc: received message larger than max ({} vs. {limit})", limit + 7);
    assert_fails(member.kv().put(oversized).await, Code::ResourceExhausted, &text);
    assert_eq!(member.put("k", "v").await, 2);
}

/// TXN-7.
#[tokio::test]
async fn unknown_values_of_enumerations_are_refused() {
    let member = TestMember::single().await;
    let mut kv = member.kv();
    let invalid = Code::InvalidArgument;
    for (sort_target, sort_order) in [(9, 0), (0, -1)] {
        let read = kv.range(pb::RangeRequest { sort_target, sort_order, ..range("k", "") }).await;
        assert_fails(read, invalid, "etcdserver: invalid sort option");
    }
    for (result, target, text) in [(9, 0, "compare result: 9"), (0, -1, "compare target: -1")] {
        let compare =
            vec![pb::Compare { result, target, key: bytes("k"), ..pb::Compare::default() }];
        let response = kv.txn(pb::TxnRequest { compare, ..txn([]) }).await;
        assert_fails(response, invalid, &format!("unknown {text}"));
    }
    let empty = pb::TxnRequest { failure: vec![pb::RequestOp { request: None }], ..txn([]) };
    assert_fails(kv.txn(empty).await, invalid, "etcdserver: key not found");
    let alarm =
        member.maintenance().alarm(pb::AlarmRequest { action: 9, member_id: 0, alarm: 0 }).await;
    assert_fails(alarm, invalid, "unknown alarm action: 9");
}

#[tokio::test]
async fn nesting_is_limited() {
    let member = TestMember::single().await;
    let nested = |depth| {
        (0..depth).fold(txn([RequestPut(put("k", ""))]), |inner, _| txn([RequestTxn(inner)]))
    };
    member.kv().txn(nested(15)).await.unwrap();
    let text = "etcdserver: too many operations in txn request";
    assert_fails(member.kv().txn(nested(16)).await, Code::InvalidArgument, text);
    let status = member.kv().txn(nested(100)).await.unwrap_err();
    assert!(status.message().contains("recursion limit"), "{status:?}");
}

/// WAT-11, WAT-12, WAT-29: the events of a client that does not read are not queued anywhere.
#[tokio::test]
async fn a_slow_reader_costs_only_a_cursor() {
    let member = TestMember::single_with(|config| config.max_pinned_revisions(0)).await;
    let mut stream = member.watch_stream().await;
    stream.create(watch("k", "")).await;
    let value = "v".repeat(60_000);
    let mut last = 0;
    for _ in 0..100 {
        last = member.put("k", &value).await;
    }
    member.compact(last).await.unwrap();
    let mut expected = 2;
    let end = loop {
        let response = stream.next().await;
        if response.canceled {
            break response;
        }
        for event in response.events {
            assert_eq!(event.kv.unwrap().mod_revision, expected);
            expected += 1;
        }
        assert!(expected < 50, "the stream has queued {expected} events");
    };
    assert_eq!(end.compact_revision, last);
}

#[tokio::test]
async fn unread_snapshots_are_limited() {
    let member = TestMember::single().await;
    for key in 0..50 {
        member.put(&key.to_string(), &"v".repeat(60_000)).await;
    }
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(member.maintenance().snapshot(pb::SnapshotRequest {}).await.unwrap());
    }
    let refused = member.maintenance().snapshot(pb::SnapshotRequest {}).await;
    assert_fails(refused, Code::ResourceExhausted, "etcdserver: too many requests");
    member.put("k", "v").await;
}
