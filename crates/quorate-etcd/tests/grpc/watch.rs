//! The Watch service.

use quorate_etcd::proto::etcdserverpb::request_op::Request::RequestPut;
use quorate_etcd::proto::etcdserverpb::watch_create_request::FilterType;
use quorate_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use quorate_etcd::proto::etcdserverpb::{self as pb, WatchCreateRequest};
use quorate_etcd::proto::mvccpb::event::EventType;
use tonic::Code;

use super::harness::{PATIENCE, TestMember, assert_fails, delete, next, put, txn, watch};

/// WAT-1, WAT-3, WAT-8, WAT-13, WAT-16, WAT-19, WAT-20.
#[tokio::test]
async fn a_watcher_delivers_events_until_it_is_cancelled() {
    let member = TestMember::single().await;
    member.put("b", "old").await;
    let mut stream = member.watch_stream().await;
    let created = stream.create(WatchCreateRequest { prev_kv: true, ..watch("", "\0") }).await;
    assert_eq!((created.watch_id, created.header.unwrap().revision), (0, 2));
    let filters = vec![FilterType::Noput.into(), 77];
    stream.create(WatchCreateRequest { filters, ..watch("a", "") }).await;

    member.kv().txn(txn([RequestPut(put("b", "new")), RequestPut(put("a", "1"))])).await.unwrap();
    let response = stream.next().await;
    assert_eq!((response.watch_id, response.header.unwrap().revision), (0, 3));
    let [modified, added] = &response.events[..] else { panic!("{response:?}") };
    assert_eq!(modified.prev_kv.as_ref().unwrap().value, "old");
    assert_eq!((added.r#type(), &added.prev_kv), (EventType::Put, &None));

    for watch_id in [9, 0] {
        stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }
    let cancelled = stream.next().await;
    assert_eq!((cancelled.watch_id, cancelled.canceled, cancelled.compact_revision), (0, true, 0));

    // The watchers continue after the last request.
    drop(stream.requests);
    member.kv().delete_range(delete("a", "z")).await.unwrap();
    let response = next(&mut stream.responses).await.unwrap().unwrap();
    let [deleted] = &response.events[..] else { panic!("{response:?}") };
    assert_eq!((response.watch_id, deleted.r#type()), (1, EventType::Delete));
    assert_eq!(deleted.kv.as_ref().unwrap().mod_revision, 4);

    member.node.close(PATIENCE).await.unwrap();
    let end = next(&mut stream.responses).await.unwrap();
    assert_fails(end, Code::Unavailable, "etcdserver: server stopped");
}

/// WAT-4 to WAT-6.
#[tokio::test]
async fn a_refused_watcher_does_not_end_its_stream() {
    let member = TestMember::single().await;
    let mut stream = member.watch_stream().await;
    let with_id = |watch_id| WatchCreateRequest { watch_id, ..watch("k", "") };
    assert_eq!(stream.create(with_id(1)).await.watch_id, 1);
    for (request, reason) in [
        (with_id(1), "mvcc: duplicate watch ID provided on the WatchStream"),
        (watch("b", "a"), "mvcc: watcher range is empty"),
        (
            WatchCreateRequest { start_revision: -1, ..with_id(0) },
            "etcdserver: mvcc: required revision has been compacted",
        ),
    ] {
        let response = stream.create(request).await;
        assert_eq!((response.watch_id, response.canceled), (-1, true));
        assert_eq!(response.cancel_reason, reason);
    }
    stream.requests.send(pb::WatchRequest { request_union: None }).unwrap();
    assert_eq!(stream.create(with_id(0)).await.watch_id, 0);
    assert_eq!(stream.create(with_id(0)).await.watch_id, 2);
}

/// WAT-10, WAT-11, WAT-23 to WAT-27.
#[tokio::test]
async fn progress_follows_the_history_and_a_compaction_ends_a_watcher() {
    let member = TestMember::single().await;
    for key in ["k", "k", "other"] {
        member.put(key, "").await;
    }
    member.compact(3).await.unwrap();
    let from = |start_revision| WatchCreateRequest { start_revision, ..watch("k", "") };
    let mut stream = member.watch_stream().await;
    assert!(!stream.create(from(2)).await.canceled);
    let ended = stream.next().await;
    assert_eq!((ended.watch_id, ended.canceled, ended.compact_revision), (0, true, 3));

    stream.send(RequestUnion::CreateRequest(from(3)));
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    assert!(stream.next().await.created);
    assert_eq!(stream.next().await.events.len(), 1);
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 4));

    let id = stream.create(WatchCreateRequest { progress_notify: true, ..from(0) }).await.watch_id;
    let periodic = stream.next().await;
    assert_eq!((periodic.watch_id, periodic.header.unwrap().revision), (id, 4));
    assert!(periodic.events.is_empty() && !periodic.canceled);
}

/// WAT-21.
#[tokio::test]
async fn the_fragments_of_a_response_are_consecutive() {
    let member = TestMember::single().await;
    for key in ["a", "b", "c"] {
        member.put(key, &"v".repeat(40_000)).await;
    }
    let mut stream = member.watch_stream().await;
    for fragment in [true, true, false] {
        stream.create(WatchCreateRequest { fragment, prev_kv: true, ..watch("a", "z") }).await;
    }
    member.kv().delete_range(delete("a", "z")).await.unwrap();
    for _ in 0..3 {
        let mut responses = vec![stream.next().await];
        while responses.last().unwrap().fragment {
            responses.push(stream.next().await);
        }
        let id = responses[0].watch_id;
        let sizes: Vec<_> =
            responses.iter().map(|response| (response.watch_id, response.events.len())).collect();
        assert_eq!(sizes, if id == 2 { vec![(id, 3)] } else { vec![(id, 1); 3] });
    }
}

/// KV-20: unlike the calls of the library, those of etcd's API skip no key.
#[tokio::test]
async fn a_client_sees_the_reserved_keys() {
    let member = TestMember::single().await;
    let mut stream = member.watch_stream().await;
    stream.create(watch("", "\0")).await;
    let _guard = member.node.store().lock("l").acquire().await.unwrap();
    assert_eq!(stream.next().await.events.len(), 1);

    let all = || super::harness::range("\0", "\0");
    assert_eq!(member.range(all()).await.kvs.len(), 1);
    let read = txn([pb::request_op::Request::RequestRange(all())]);
    let response = member.kv().txn(read).await.unwrap().into_inner().responses.remove(0).response;
    assert!(
        matches!(response, Some(pb::response_op::Response::ResponseRange(page)) if page.count == 1)
    );
}
