use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_executor::block_on;

use crate::api::tests::fake::{
    FakeMode, FakeNode, FakeResponse, MAX_REQUEST_BYTES, MEMBER, fake_node,
};
use crate::api::{Header, Store, transfer_leader};
use crate::base::ids::{ClusterId, LeaseId, NodeId, Term};
use crate::base::sync::wake_signal::WakeSignal;
use crate::error::{Error, ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;
use crate::state_machine::{COMMAND_HEADER_BYTES, CommandResponse, Rejection};
use crate::testing::values::rev;

fn poll<T>(future: &mut (impl Future<Output = T> + Unpin)) -> Poll<T> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Polls a future that must be ready, and returns its result.
fn ready<T>(future: &mut (impl Future<Output = T> + Unpin)) -> T {
    let Poll::Ready(result) = poll(future) else { panic!("the future is not ready") };
    result
}

/// Creates a node with `a` put at revision 2, `b` at 3, and `a` again at 4.
fn filled() -> (Arc<FakeNode>, Store) {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3")] {
        store.put(key, value).wait().unwrap();
    }
    node.take_log();
    (node, store)
}

fn values(kvs: &[crate::KeyValue]) -> Vec<&[u8]> {
    kvs.iter().map(crate::KeyValue::value).collect()
}

#[test]
fn futures_and_handles_can_move_to_other_threads() {
    fn movable<T: Send + Unpin + 'static>(_: &T) {}
    fn shared<T: Send + Sync + Clone + 'static>(_: &T) {}
    let (_, store) = fake_node(FakeMode::Hold);
    shared(&store);
    movable(&store.put("a", "1"));
    movable(&store.get("a"));
    movable(&store.range(..));
    movable(&store.delete("a"));
    movable(&store.compact(rev(1)));
    movable(&store.hash());
    movable(&transfer_leader(&store, MEMBER));
}

/// SEL-7
#[test]
fn a_put_returns_a_header_with_its_revision() {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    let first = store.put("a", "1").prev_value().wait().unwrap();
    let header =
        Header { cluster: ClusterId::new(9), member: MEMBER, term: Term::new(3), revision: rev(2) };
    assert_eq!(first.header, header);
    assert_eq!(first.prev_kv, None, "KV-33: there was none");
    assert_eq!(node.take_log(), ["write, 5s, Blocking", "log I/O, done: false"]);
    let second = store.put("a", "2").prev_value().wait().unwrap();
    assert_eq!(second.prev_kv.unwrap().value(), b"1", "KV-33");
    let third = store.put("a", "2").wait().unwrap();
    assert_eq!((third.header.revision, third.prev_kv), (rev(4), None), "KV-30, KV-33");
}

#[test]
fn every_call_can_be_awaited() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    block_on(async {
        assert_eq!(store.put("a", "1").await.unwrap().header.revision, rev(2));
        assert_eq!(store.get("a").await.unwrap().kv.unwrap().value(), b"1");
        assert_eq!(store.range(..).await.unwrap().count, 1);
        assert_eq!(store.delete("a").await.unwrap().deleted, 1);
        assert_eq!(store.compact(rev(3)).await.unwrap().header.revision, rev(3));
        transfer_leader(&store, NodeId::new(8)).await.unwrap();
    });
    let requests = ["write", "read", "read", "write", "write", "transfer to 8"];
    assert_eq!(node.take_log(), requests.map(|what| format!("{what}, 5s, Async")));
}

#[test]
fn every_call_can_block() {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    store.put("a", "1").wait().unwrap();
    assert_eq!(store.get("a").wait().unwrap().kv.unwrap().value(), b"1");
    assert_eq!(store.range(..).wait().unwrap().count, 1);
    assert_eq!(store.delete("a").wait().unwrap().deleted, 1);
    assert_eq!(store.compact(rev(3)).wait().unwrap().header.revision, rev(3));
    transfer_leader(&store, NodeId::new(8)).wait().unwrap();
    let requests = ["write", "read", "read", "write", "write", "transfer to 8"];
    let log =
        requests.map(|what| [format!("{what}, 5s, Blocking"), "log I/O, done: false".to_owned()]);
    assert_eq!(node.take_log(), log.concat());
}

#[test]
fn a_blocking_call_gets_a_response_that_was_sent_on_submission() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    store.put("a", "1").wait().unwrap();
    assert_eq!(node.take_log(), ["write, 5s, Blocking", "log I/O, done: true"]);
}

#[test]
fn a_call_with_its_own_timeout_runs_no_log_io() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    let second = Duration::from_secs(1);
    store.put("a", "1").timeout(second).wait().unwrap();
    store.get("a").timeout(second).wait().unwrap();
    assert_eq!(node.take_log(), ["write, 1s, Async", "read, 1s, Async"]);
    // No thread of this node responds, and its clock has already passed the deadline.
    node.set_mode(FakeMode::Hold);
    let error = store.put("a", "1").timeout(second).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::Unknown, "{error:?}");
}

/// KV-16
#[test]
fn a_serializable_read_sends_no_request() {
    let (node, store) = filled();
    node.set_mode(FakeMode::Reject(ErrorKind::Unavailable));
    assert_eq!(store.get("a").serializable().wait().unwrap().kv.unwrap().value(), b"3");
    let mut range = store.range(..).serializable();
    assert_eq!(values(&ready(&mut range).unwrap().kvs), [b"3", b"2"]);
    assert_eq!(node.take_log(), [""; 0]);
    assert_eq!(
        store.get("a").wait().unwrap_err().kind(),
        ErrorKind::Unavailable,
        "a linearizable read fails"
    );
}

/// LIN-1
#[test]
fn the_only_voter_reads_without_a_request() {
    let (node, store) = filled();
    node.set_leads_alone(true);
    assert!(store.get("b").wait().unwrap().kv.is_some());
    assert_eq!(ready(&mut store.range(..).count_only()).unwrap().count, 2);
    assert_eq!(node.take_log(), [""; 0]);
}

/// LIN-1
#[test]
fn a_read_sees_what_was_written_before_its_round_ended() {
    let (node, store) = filled();
    node.set_mode(FakeMode::Hold);
    let mut get = store.get("a");
    assert!(poll(&mut get).is_pending());
    node.set_mode(FakeMode::RespondAtOnce);
    store.put("a", "newer").wait().unwrap();
    assert!(poll(&mut get).is_pending());
    node.respond();
    let response = ready(&mut get).unwrap();
    assert_eq!(response.kv.unwrap().value(), b"newer");
    assert_eq!(response.header.revision, rev(5));
}

/// SEL-7, INV-3: the read returns the state at the requested revision, which is in its header.
#[test]
fn a_read_has_its_own_revision_and_the_current_one() {
    let (_, store) = filled();
    let newest = store.get("a").wait().unwrap();
    assert_eq!((newest.header.revision, newest.kv.unwrap().mod_revision()), (rev(4), rev(4)));
    let old = store.get("a").at(rev(2)).wait().unwrap();
    assert_eq!(old.header.revision, rev(2));
    assert_eq!((old.current_revision, old.kv.unwrap().value()), (rev(4), b"1".as_slice()));
    let none = store.get("b").at(rev(2)).wait().unwrap();
    assert_eq!((none.current_revision, none.kv), (rev(4), None));
    let range = store.range(..).at(rev(3)).wait().unwrap();
    assert_eq!((range.current_revision, values(&range.kvs)), (rev(4), vec![b"1".as_slice(), b"2"]));
    let count = store.range(..).at(rev(2)).count_only().wait().unwrap();
    assert_eq!((count.current_revision, count.count), (rev(4), 1));
}

/// KV-2, ERR-9, ERR-10.
#[test]
fn revision_0_is_the_newest_and_others_must_be_readable() {
    let (_, store) = filled();
    assert_eq!(store.get("a").at(rev(0)).wait().unwrap().kv.unwrap().value(), b"3");
    store.compact(rev(3)).wait().unwrap();
    for serializable in [false, true] {
        let get = |at| {
            let get = store.get("a").at(rev(at));
            if serializable { get.serializable().wait() } else { get.wait() }
        };
        assert!(matches!(get(5).unwrap_err().kind(), ErrorKind::FutureRevision(_)), "KV-17");
        assert_eq!(get(2).unwrap_err().kind(), ErrorKind::Compacted(rev(3)));
        assert_eq!(get(3).unwrap().kv.unwrap().value(), b"1");
        assert_eq!(get(4).unwrap().kv.unwrap().value(), b"3");
    }
    assert!(store.range(..).at(rev(2)).wait().unwrap_err().is_compacted());
    assert!(matches!(
        store.range(..).at(rev(9)).count_only().wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
}

/// KV-50
#[test]
fn a_delete_takes_a_key_or_a_range() {
    let (node, store) = filled();
    let one = store.delete("a").wait().unwrap();
    assert_eq!((one.header.revision, one.deleted, one.prev_kvs.len()), (rev(5), 1, 0));
    let none = store.delete("a").wait().unwrap();
    assert_eq!((none.header.revision, none.deleted), (rev(5), 0), "KV-52, KV-53");
    store.put("a", "4").wait().unwrap();
    let both = store.delete(KeyRange::all()).prev_values().wait().unwrap();
    assert_eq!((both.header.revision, both.deleted), (rev(7), 2), "KV-51");
    assert_eq!(values(&both.prev_kvs), [b"4", b"2"]);
    assert_eq!(node.revision(), rev(7));
}

/// SEL-4, SEL-9: an empty key is reported before an excessive size.
#[test]
fn an_empty_key_is_rejected_before_the_submission() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    let long = vec![0; 2 * MAX_REQUEST_BYTES];
    let errors = [
        store.put("", long).wait().unwrap_err(),
        store.get("").wait().unwrap_err(),
        store.get("").serializable().wait().unwrap_err(),
        store.range("").wait().unwrap_err(),
        store.range("".."b").serializable().wait().unwrap_err(),
        store.delete("").wait().unwrap_err(),
        ready(&mut store.put("", "")).unwrap_err(),
    ];
    for error in errors {
        assert!(
            error.is_invalid()
                && error.kind() != ErrorKind::TooLarge
                && error.outcome() == WriteOutcome::NotApplied,
            "{error}"
        );
        assert_eq!(error.to_string(), "the key is empty: a key has at least one byte");
    }
    assert_eq!(node.take_log(), [""; 0]);
}

/// SEL-10
#[test]
fn a_large_request_is_rejected_before_the_submission() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    let fits = (0..MAX_REQUEST_BYTES)
        .rev()
        .find(|&bytes| store.put("k", vec![0; bytes]).wait().is_ok())
        .unwrap();
    assert!(
        fits < MAX_REQUEST_BYTES - COMMAND_HEADER_BYTES,
        "the limit applies to the encoded command"
    );
    assert!(fits > MAX_REQUEST_BYTES - COMMAND_HEADER_BYTES - 16);
    node.take_log();
    // SEL-9: the size is checked before the quota, because free space would not help.
    node.set_quota(0);
    let error = store.put("k", vec![0; fits + 1]).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied);
    let message = "request too large: 513 bytes when encoded (max_request_bytes is 512)";
    assert_eq!(error.to_string(), message);
    let error = store.delete(vec![b'k'; MAX_REQUEST_BYTES]).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    assert_eq!(node.take_log(), [""; 0]);
}

/// Returns the errors of all writes, async and blocking, on a node that `set` has prepared.
fn write_errors(set: impl Fn(&FakeNode)) -> Vec<Error> {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    set(&node);
    let mut errors = vec![
        store.put("a", "1").wait().unwrap_err(),
        store.delete("a").wait().unwrap_err(),
        store.compact(rev(1)).wait().unwrap_err(),
    ];
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    set(&node);
    errors.push(block_on(store.put("a", "1")).unwrap_err());
    errors.push(block_on(store.delete("a")).unwrap_err());
    errors.push(block_on(store.compact(rev(1))).unwrap_err());
    errors
}

/// ERR-12, ERR-32, ERR-33.
#[test]
fn a_failed_write_reports_whether_it_may_have_been_applied() {
    type Case = (FakeResponse, fn(&Error) -> bool, bool);
    let cases: [Case; 4] = [
        (FakeResponse::Fail(ErrorKind::Timeout), |error| error.kind() == ErrorKind::Timeout, false),
        (FakeResponse::Dropped, |error| error.kind() == ErrorKind::Closed, true),
        (
            FakeResponse::Command(CommandResponse::Superseded),
            |error| error.kind() == ErrorKind::Unavailable,
            true,
        ),
        (FakeResponse::Command(CommandResponse::Announced), Error::is_corrupt, true),
    ];
    for (response, has_kind, is_unknown) in cases {
        for error in write_errors(|node| node.set_response(response.clone())) {
            assert!(
                has_kind(&error) && (error.outcome() == WriteOutcome::Unknown) == is_unknown,
                "{response:?}: {error}"
            );
        }
    }
    for error in write_errors(|node| node.set_mode(FakeMode::Reject(ErrorKind::Overloaded))) {
        assert_eq!(error.kind(), ErrorKind::Overloaded, "{error}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    }
}

/// ERR-9, ERR-10, ERR-13.
#[test]
fn a_write_rejected_by_the_state_machine_is_not_applied() {
    let rejected = |rejection| FakeResponse::Command(CommandResponse::Rejected(rejection));
    let lease = Rejection::LeaseNotFound(LeaseId::new(5));
    for error in write_errors(|node| node.set_response(rejected(lease.clone()))) {
        assert_eq!(error.kind(), ErrorKind::LeaseNotFound);
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "KV-31: {error}");
    }
    let compacted = Rejection::Compacted { requested: rev(1), compacted: rev(4) };
    for error in write_errors(|node| node.set_response(rejected(compacted.clone()))) {
        assert_eq!(error.kind(), ErrorKind::Compacted(rev(4)));
        assert_ne!(error.outcome(), WriteOutcome::Unknown, "{error}");
    }
    let (_, store) = filled();
    assert!(
        matches!(store.compact(rev(5)).wait().unwrap_err().kind(), ErrorKind::FutureRevision(_)),
        "CMP-1"
    );
    store.compact(rev(4)).wait().unwrap();
    assert!(store.compact(rev(4)).wait().unwrap_err().is_compacted(), "CMP-1");
}

/// CMP-9
#[test]
fn a_physical_compaction_waits_for_the_gc() {
    let (node, store) = filled();
    store.compact(rev(2)).wait().unwrap();
    store.compact(rev(3)).physical().wait().unwrap();
    let logical = ["write, 5s, Blocking", "log I/O, done: false"];
    let physical = ["physical compaction, 5s, Blocking", "log I/O, done: false"];
    assert_eq!(node.take_log(), [logical, physical].concat());
}

/// HSH-2
#[test]
fn a_hash_covers_the_data_of_this_member() {
    let (_, store) = filled();
    let hash = store.hash().wait().unwrap();
    assert_eq!((hash.revision, hash.header.revision, hash.compacted), (rev(4), rev(4), None));
    let older = store.hash().at(rev(3)).wait().unwrap();
    assert_eq!((older.revision, older.header.revision), (rev(3), rev(4)));
    assert_ne!(older.hash, hash.hash);
    assert!(matches!(
        store.hash().at(rev(5)).wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
    store.compact(rev(4)).wait().unwrap();
    assert!(store.hash().at(rev(3)).wait().unwrap_err().is_compacted());
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    node.set_response(FakeResponse::Dropped);
    assert_eq!(store.hash().wait().unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn a_read_without_a_response_has_no_unknown_outcome() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    node.set_response(FakeResponse::Dropped);
    let transfer = || transfer_leader(&store, MEMBER);
    for error in [
        store.get("a").wait().unwrap_err(),
        store.range(..).wait().unwrap_err(),
        transfer().wait().unwrap_err(),
        block_on(store.get("a")).unwrap_err(),
        block_on(store.range(..)).unwrap_err(),
        block_on(transfer()).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    }
    node.set_response(FakeResponse::Fail(ErrorKind::Unavailable));
    assert_eq!(store.range(..).wait().unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn a_future_that_was_not_polled_submits_nothing() {
    let (node, store) = fake_node(FakeMode::Hold);
    drop(store.put("a", "1"));
    assert_eq!(node.take_log(), [""; 0]);
}

#[test]
fn a_submitted_write_is_applied_if_its_future_is_dropped() {
    let (node, store) = fake_node(FakeMode::Hold);
    let mut put = store.put("a", "1");
    assert!(poll(&mut put).is_pending());
    drop(put);
    node.respond();
    assert_eq!(node.revision(), rev(2), "the submitted write was applied");
    let mut get = store.get("a");
    assert!(poll(&mut get).is_pending());
    drop(get);
    node.respond();
}

#[test]
fn a_future_submits_its_request_once() {
    let (node, store) = fake_node(FakeMode::Hold);
    let mut put = store.put("a", "1");
    assert!(poll(&mut put).is_pending());
    assert!(poll(&mut put).is_pending());
    node.respond();
    assert_eq!(ready(&mut put).unwrap().header.revision, rev(2));
    assert_eq!(node.take_log(), ["write, 5s, Async"]);
}

#[test]
fn polling_after_completion_is_an_error() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    let mut put = store.put("a", "1");
    ready(&mut put).unwrap();
    let error = ready(&mut put).unwrap_err();
    assert!(
        error.is_invalid() && error.outcome() == WriteOutcome::Unknown,
        "the write was applied: {error}"
    );
    assert!(put.wait().unwrap_err().is_invalid());
    let mut get = store.get("a").serializable();
    ready(&mut get).unwrap();
    let error = ready(&mut get).unwrap_err();
    assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied);
    let mut rejected = store.put("", "");
    ready(&mut rejected).unwrap_err();
    assert!(ready(&mut rejected).unwrap_err().is_invalid());
    assert_eq!(node.take_log(), ["write, 5s, Async"]);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "one thread waits while another one responds")]
fn a_polled_future_can_block() {
    let (node, store) = fake_node(FakeMode::Hold);
    let mut put = store.put("a", "1");
    assert!(poll(&mut put).is_pending());
    node.respond();
    assert_eq!(put.wait().unwrap().header.revision, rev(2));
    // The response can also arrive while the thread is parked.
    let mut put = store.put("a", "2");
    assert!(poll(&mut put).is_pending());
    std::thread::scope(|scope| {
        let waiter = scope.spawn(move || put.wait());
        node.respond();
        assert_eq!(waiter.join().unwrap().unwrap().header.revision, rev(3));
    });
}

#[test]
fn keys_and_values_can_have_several_types() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    store.put("a", String::from("1")).wait().unwrap();
    store.put(vec![b'b'], b"2".as_slice()).wait().unwrap();
    store.put(Bytes::from_static(b"c"), vec![]).wait().unwrap();
    assert_eq!(store.get(String::from("c")).wait().unwrap().kv.unwrap().value(), b"", "SEL-13");
    for one in [KeyRange::from("a"), String::from("a").into(), vec![b'a'].into()] {
        assert_eq!(store.range(one).wait().unwrap().count, 1);
    }
}

#[test]
fn debug_output_contains_the_member_and_the_state() {
    let (_, store) = fake_node(FakeMode::Hold);
    let debug = "Store { cluster: ClusterId(9), member: NodeId(7), .. }";
    assert_eq!(format!("{store:?}"), debug);
    let mut get = store.get("a");
    assert!(format!("{get:?}").contains("state: new"));
    assert!(poll(&mut get).is_pending());
    assert!(format!("{get:?}").contains("state: waiting"));
}

#[test]
fn a_future_batches_its_request_if_the_node_is_busy() {
    let (node, store) = fake_node(FakeMode::Hold);
    let mut first = store.put("a", "1");
    assert!(poll(&mut first).is_pending());
    let mut second = store.put("a", "2");
    let mut third = store.put("a", "3");
    assert!(poll(&mut second).is_pending());
    assert!(poll(&mut third).is_pending());
    assert_eq!(node.take_log(), ["write, 5s, Async", "write, 5s, Batched", "write, 5s, Batched"]);
    // The first future that is polled again runs the event loop for all of them, once.
    assert!(poll(&mut second).is_pending());
    assert!(poll(&mut second).is_pending());
    assert_eq!(node.take_log(), ["event loop"]);
    node.respond();
    assert_eq!(ready(&mut third).unwrap().header.revision, rev(4));
    assert_eq!(node.take_log(), [""; 0], "the response is already there");
    assert!(poll(&mut first).is_ready());
}

#[test]
fn a_batched_future_runs_the_event_loop_when_dropped() {
    let (node, store) = fake_node(FakeMode::Hold);
    let mut first = store.put("a", "1");
    assert!(poll(&mut first).is_pending());
    let signal = WakeSignal::new();
    let mut second = store.put("a", "2");
    assert!(signal.poll(&mut second).is_none());
    assert_eq!(signal.take_count(), 1);
    drop(second);
    assert_eq!(node.take_log(), ["write, 5s, Async", "write, 5s, Batched", "event loop"]);
    drop(first);
    assert_eq!(node.take_log(), [""; 0], "the event loop ran when `first` was submitted");
}
