//! The services KV and Lease.

use futures_util::stream::{self, TryStreamExt};
use quorate_etcd::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_etcd::proto::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestRange, RequestTxn,
};
use quorate_etcd::proto::etcdserverpb::{self as pb, response_op::Response};
use tonic::Code;

use super::harness::{SETTINGS, TestMember, assert_fails, bytes, delete, put, range, txn};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const NO_LEASE: &str = "etcdserver: requested lease not found";

/// KV-2, KV-4 to KV-11, KV-33, KV-50, SEL-7.
#[tokio::test]
async fn ranges_have_the_options_of_etcd() {
    let member = TestMember::single().await;
    for (key, value) in [("b", "3"), ("a", "2"), ("c", "1")] {
        member.put(key, value).await;
    }
    let update = member.kv().put(pb::PutRequest { prev_kv: true, ..put("b", "4") }).await.unwrap();
    assert_eq!(update.into_inner().prev_kv.unwrap().value, "3");

    let all = || range("a", "\0");
    let by_create = SortTarget::Create.into();
    let descend = SortOrder::Descend.into();
    for (request, expected) in [
        (all(), "a2b4c1"),
        (pb::RangeRequest { limit: 2, serializable: true, ..all() }, "a2b4 more"),
        (pb::RangeRequest { revision: 4, ..all() }, "a2b3c1"),
        (pb::RangeRequest { sort_target: by_create, ..all() }, "b4a2c1"),
        (pb::RangeRequest { sort_order: descend, keys_only: true, ..all() }, "cba"),
        (pb::RangeRequest { min_mod_revision: 4, ..all() }, "b4c1"),
        (pb::RangeRequest { max_mod_revision: 4, ..all() }, "a2c1"),
        (pb::RangeRequest { min_create_revision: 3, max_create_revision: 3, ..all() }, "a2"),
        (pb::RangeRequest { count_only: true, ..all() }, ""),
        (pb::RangeRequest { limit: -1, revision: -1, min_mod_revision: -1, ..all() }, "a2b4c1"),
        (pb::RangeRequest { max_create_revision: -1, ..all() }, ""),
    ] {
        let response = member.range(request.clone()).await;
        let kvs = response.kvs.iter().flat_map(|kv| [&kv.key[..], &kv.value].concat());
        let found = String::from_utf8(kvs.collect()).unwrap();
        let more = if response.more { " more" } else { "" };
        assert_eq!(format!("{found}{more}"), expected, "{request:?}");
        let header = response.header.unwrap();
        assert_eq!((response.count, header.revision), (3, 5));
        assert_eq!(header.member_id, member.node.id().get());
    }

    let deleted = member.kv().delete_range(delete("b", "d")).await.unwrap().into_inner();
    let kv = &deleted.prev_kvs[0];
    assert_eq!((deleted.deleted, kv.create_revision, kv.mod_revision, kv.version), (2, 2, 5, 2));
}

#[tokio::test]
async fn errors_have_the_codes_and_texts_of_etcd() {
    let member = TestMember::single().await;
    let mut kv = member.kv();
    let large = "v".repeat(SETTINGS.max_request_bytes);
    for (request, text) in [
        (put("", "v"), "key is not provided"),
        (pb::PutRequest { ignore_value: true, ..put("k", "") }, "key not found"),
        (pb::PutRequest { ignore_value: true, ..put("k", "v") }, "value is provided"),
        (pb::PutRequest { ignore_lease: true, lease: 1, ..put("k", "v") }, "lease is provided"),
        (put("k", &large), "request is too large"),
    ] {
        let text = format!("etcdserver: {text}");
        assert_fails(kv.put(request.clone()).await, Code::InvalidArgument, &text);
        assert_fails(kv.txn(txn([RequestPut(request)])).await, Code::InvalidArgument, &text);
    }
    let twice = txn([RequestPut(put("k", "")), RequestDeleteRange(delete("a", "z"))]);
    let text = "etcdserver: duplicate key given in txn request";
    assert_fails(kv.txn(twice).await, Code::InvalidArgument, text);
    let leased = pb::PutRequest { lease: 7, ..put("k", "v") };
    assert_fails(kv.put(leased).await, Code::NotFound, NO_LEASE);

    assert_eq!(member.put("k", &"v".repeat(SETTINGS.max_request_bytes - 16)).await, 2);
    member.compact(2).await.unwrap();
    for (revision, text) in [(1, COMPACTED), (3, FUTURE)] {
        let read = pb::RangeRequest { revision, ..range("k", "") };
        assert_fails(kv.range(read).await, Code::OutOfRange, text);
        assert_fails(member.compact(revision).await, Code::OutOfRange, text);
    }
    assert_fails(member.compact(-1).await, Code::OutOfRange, COMPACTED);
}

/// TXN-2, TXN-3.
#[tokio::test]
async fn conditions_compare_signed_numbers() {
    use CompareResult::{Equal, Greater, Less, NotEqual};

    let member = TestMember::single().await;
    member.grant(-5, 60).await.unwrap();
    member.put("k", "old").await;
    member.kv().put(pb::PutRequest { lease: -5, ..put("k", "m") }).await.unwrap();
    for (target, operand, true_for) in [
        (CompareTarget::Version, TargetUnion::Version(2), &[Equal][..]),
        (CompareTarget::Version, TargetUnion::Version(-1), &[Greater, NotEqual]),
        (CompareTarget::Create, TargetUnion::CreateRevision(3), &[Less, NotEqual]),
        (CompareTarget::Mod, TargetUnion::ModRevision(3), &[Equal]),
        (CompareTarget::Mod, TargetUnion::Version(3), &[Greater, NotEqual]),
        (CompareTarget::Value, TargetUnion::Value(bytes("a")), &[Greater, NotEqual]),
    ] {
        for result in [Equal, Greater, Less, NotEqual] {
            let holds = holds(&member, target, result, operand.clone()).await;
            assert_eq!(holds, true_for.contains(&result), "{target:?} {result:?} {operand:?}");
        }
    }
    assert!(holds(&member, CompareTarget::Lease, Equal, TargetUnion::Lease(-5)).await);
    assert!(!holds(&member, CompareTarget::Lease, Equal, TargetUnion::Lease(5)).await);
}

async fn holds(
    member: &TestMember,
    target: CompareTarget,
    result: CompareResult,
    operand: TargetUnion,
) -> bool {
    let compare = vec![pb::Compare {
        result: result.into(),
        target: target.into(),
        key: bytes("k"),
        range_end: bytes(""),
        target_union: Some(operand),
    }];
    member.kv().txn(pb::TxnRequest { compare, ..txn([]) }).await.unwrap().into_inner().succeeded
}

/// TXN-5, TXN-6, TXN-11, TXN-19.
#[tokio::test]
async fn transactions_nest_and_share_their_limit() {
    let member = TestMember::single().await;
    let exists = pb::Compare {
        key: bytes("k"),
        result: CompareResult::Greater.into(),
        ..pb::Compare::default()
    };
    let failure = txn([RequestRange(range("k", ""))]).success;
    let nested = pb::TxnRequest { compare: vec![exists], success: Vec::new(), failure };
    let request = txn([RequestPut(put("k", "v")), RequestTxn(nested)]);
    let response = member.kv().txn(request).await.unwrap().into_inner();
    assert_eq!((response.succeeded, response.header.unwrap().revision), (true, 2));
    let Some(Response::ResponseTxn(nested)) = &response.responses[1].response else { panic!() };
    let Some(Response::ResponseRange(read)) = &nested.responses[0].response else { panic!() };
    assert_eq!((nested.succeeded, &read.kvs[0].value), (false, &bytes("v")));

    let puts = |count| txn((0..count).map(|key: usize| RequestPut(put(&key.to_string(), ""))));
    member.kv().txn(puts(SETTINGS.max_txn_ops)).await.unwrap();
    for request in [puts(SETTINGS.max_txn_ops + 1), txn([RequestTxn(puts(SETTINGS.max_txn_ops))])] {
        let text = "etcdserver: too many operations in txn request";
        assert_fails(member.kv().txn(request).await, Code::InvalidArgument, text);
    }
}

/// LSE-2 to LSE-6, LSE-20, LSE-21.
#[tokio::test]
async fn leases_have_whole_seconds() {
    let member = TestMember::single().await;
    let mut leases = member.lease();
    member.grant(7, 600).await.unwrap();
    let listed = leases.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner();
    assert_eq!(listed.leases, [pb::LeaseStatus { id: 7 }]);
    for ttl in [1, 0, -5] {
        let granted = member.grant(0, ttl).await.unwrap();
        assert_eq!((granted.ttl, granted.id > 0), (2, true));
    }
    let text = "etcdserver: lease already exists";
    assert_fails(member.grant(7, 60).await, Code::FailedPrecondition, text);
    assert_eq!(member.grant(8, 9_000_000_000).await.unwrap().ttl, 9_000_000_000);
    let text = "etcdserver: too large lease TTL";
    assert_fails(member.grant(9, 9_000_000_001).await, Code::OutOfRange, text);

    member.kv().put(pb::PutRequest { lease: 7, ..put("k", "v") }).await.unwrap();
    let query = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let alive = leases.lease_time_to_live(query).await.unwrap().into_inner();
    assert!((500..=600).contains(&alive.ttl), "{alive:?}");
    assert_eq!((alive.granted_ttl, alive.keys), (600, vec![bytes("k")]));

    leases.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    assert_eq!(member.range(range("k", "")).await.count, 0);
    let gone = leases.lease_time_to_live(query).await.unwrap().into_inner();
    assert_eq!((gone.id, gone.ttl, gone.granted_ttl), (7, -1, 0));
    let again = leases.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await;
    assert_fails(again, Code::NotFound, NO_LEASE);
}

/// LSE-12, LSE-13.
#[tokio::test]
async fn renewals_of_a_stream_share_log_entries_and_keep_their_order() {
    let member = TestMember::single().await;
    member.grant(1, 600).await.unwrap();
    let before = member.node.status().raft.applied.get();
    let ids = || (0..1000).map(|number| if number % 3 == 0 { number + 2 } else { 1 });
    let requests = stream::iter(ids().map(|id| pb::LeaseKeepAliveRequest { id }));
    let responses = member.lease().lease_keep_alive(requests).await.unwrap().into_inner();
    let ttls: Vec<_> =
        responses.map_ok(|renewal| (renewal.id, renewal.ttl)).try_collect().await.unwrap();
    assert_eq!(ttls, ids().map(|id| (id, if id == 1 { 600 } else { 0 })).collect::<Vec<_>>());
    let entries = member.node.status().raft.applied.get() - before;
    assert!(entries < 600, "{entries} log entries");
}

/// TXN-9: the check of the alarm nests the transaction, which must not make its branches conflict.
#[tokio::test]
async fn both_branches_may_write_the_same_key() {
    let member = TestMember::single().await;
    let write = RequestPut(put("k", "v"));
    let remove = RequestDeleteRange(delete("a", "z"));
    for (then, or_else) in [(&write, &write), (&write, &remove), (&remove, &write)] {
        let failure = txn([or_else.clone()]).success;
        member.kv().txn(pb::TxnRequest { failure, ..txn([then.clone()]) }).await.unwrap();
    }
}

/// SEL-3, CMP-1, LSE-6, LSE-13, LSE-20.
#[tokio::test]
async fn zero_and_an_empty_range_select_nothing() {
    let member = TestMember::single().await;
    for value in ["old", "new"] {
        member.put("k", value).await;
    }
    assert_eq!(member.range(range("z", "a")).await.count, 0);
    assert_eq!(member.kv().delete_range(delete("k", "k")).await.unwrap().into_inner().deleted, 0);
    member.compact(0).await.unwrap();
    let old = member.range(pb::RangeRequest { revision: 2, ..range("k", "") }).await;
    assert_eq!(old.kvs[0].value, "old");

    let mut leases = member.lease();
    let revoked = leases.lease_revoke(pb::LeaseRevokeRequest { id: 0 }).await;
    assert_fails(revoked, Code::NotFound, NO_LEASE);
    let query = pb::LeaseTimeToLiveRequest { id: 0, keys: true };
    let unknown = leases.lease_time_to_live(query).await.unwrap().into_inner();
    assert_eq!((unknown.ttl, unknown.keys.len()), (-1, 0));
    let requests = stream::iter([pb::LeaseKeepAliveRequest { id: 0 }]);
    let mut responses = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 0);
}

#[tokio::test]
async fn a_streamed_range_is_the_range_of_one_revision() {
    let member = TestMember::single().await;
    let store = member.node.store();
    // More than a page of keys, and more than a message of bytes.
    let puts = (0..4_200).map(|key| store.put(format!("{key:04}"), vec![0; 100]).into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    let all = range("0", "z");
    let limits = [0, 1, 4_096, 4_097, 4_200].map(|limit| pb::RangeRequest { limit, ..all.clone() });
    let others = [
        pb::RangeRequest { count_only: true, limit: 1, ..all.clone() },
        pb::RangeRequest { keys_only: true, revision: 4_150, ..all.clone() },
        range("0007", ""),
        range("x", "y"),
    ];
    for request in limits.into_iter().chain(others) {
        let expected = member.range(request.clone()).await;
        let mut messages = member.kv().range_stream(request).await.unwrap().into_inner();
        member.put("4199", "later").await;
        let mut joined = pb::RangeResponse::default();
        while let Some(message) = messages.message().await.unwrap() {
            assert_eq!((joined.header, joined.more, joined.count), (None, false, 0));
            let mut part = message.range_response.unwrap();
            assert!(part.kvs.len() < 4_096);
            joined.kvs.append(&mut part.kvs);
            joined = pb::RangeResponse { kvs: joined.kvs, ..part };
        }
        assert!(joined == expected, "{} keys instead of {}", joined.kvs.len(), expected.kvs.len());
    }
    let sorted = member.kv().range_stream(pb::RangeRequest { sort_order: 2, ..all.clone() }).await;
    assert_eq!(sorted.unwrap_err().code(), Code::Unimplemented);
    let future = member.kv().range_stream(pb::RangeRequest { revision: 9_999, ..all }).await;
    assert_eq!(future.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
async fn a_streamed_range_with_a_sort_target_and_no_order_equals_the_range() {
    let member = TestMember::single().await;
    let store = member.node.store();
    // More than a page of keys, written against their order.
    let puts = (0..4_200)
        .map(|nth| store.put(format!("{:04}", 4_200 - nth), nth.to_string()).into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    member.put("0007", "again").await;
    for target in [SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value] {
        let sorted = pb::RangeRequest { sort_target: target.into(), ..range("0", "z") };
        for limit in [0, 10] {
            let request = pb::RangeRequest { limit, ..sorted.clone() };
            let range_response = Some(member.range(request.clone()).await);
            let stream = member.kv().range_stream(request).await.unwrap().into_inner();
            let messages: Vec<_> = stream.try_collect().await.unwrap();
            assert!(messages == [pb::RangeStreamResponse { range_response }], "{target:?} {limit}");
        }
        for refused in [
            pb::RangeRequest { sort_order: SortOrder::Ascend.into(), ..sorted.clone() },
            pb::RangeRequest { min_mod_revision: 2, ..sorted },
        ] {
            let error = member.kv().range_stream(refused).await.unwrap_err();
            assert_eq!(error.code(), Code::Unimplemented);
        }
    }
}

#[tokio::test]
async fn a_compaction_ends_a_streamed_range_that_is_behind() {
    let member = TestMember::single().await;
    let store = member.node.store();
    let puts = (0..4_200).map(|key| store.put(format!("{key:04}"), vec![0; 1_000]).into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    let messages = member.kv().range_stream(range("0", "z")).await.unwrap().into_inner();
    member.compact(member.put("z", "").await).await.unwrap();
    let all: Result<Vec<_>, _> = futures_util::TryStreamExt::try_collect(messages).await;
    assert_eq!(all.err().map(|status| status.code()), Some(Code::OutOfRange));
}
