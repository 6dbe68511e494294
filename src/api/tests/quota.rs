//! The quota, as a handle sees it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use crate::api::Store;
use crate::api::tests::fake::stepping::poll_once;
use crate::api::tests::fake::{FakeMode, FakeNode, fake_node};
use crate::base::ids::LeaseId;
use crate::error::{Error, ErrorKind, Result, WriteOutcome};
use crate::{KeyRange, Op, Session};

const TTL: Duration = Duration::from_secs(10);
const LEASE: LeaseId = LeaseId::new(7);
/// The memory that a put of `key` and `value` needs.
const COST: u64 = 256 + 3 + 5;

/// Creates a node with a lease, a session, and so much data that an eighth of it exceeds `COST`.
fn node() -> (Arc<FakeNode>, Store, Session) {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    store.grant(TTL).id(LEASE).wait().unwrap();
    for number in 0..20 {
        store.put(format!("a{number}"), vec![0; 100]).wait().unwrap();
    }
    let session = store.session(TTL).wait().unwrap();
    node.take_log();
    (node, store, session)
}

/// Checks that `write` needs `cost` bytes, and that the memory use must stay below the quota.
#[track_caller]
fn assert_cost<T: Debug>(node: &FakeNode, cost: u64, write: impl Fn() -> Result<T>) {
    node.set_quota(node.live_bytes() + cost);
    assert_eq!(write().unwrap_err().kind(), ErrorKind::NoSpace);
    node.set_quota(node.live_bytes() + cost + 1);
    write().unwrap();
}

#[track_caller]
fn assert_no_space(errors: &[Option<Error>]) {
    let is_rejected = |error: &Option<Error>| {
        error.as_ref().is_some_and(|error| error.kind() == ErrorKind::NoSpace)
    };
    assert!(errors.iter().all(is_rejected), "{errors:?}");
}

/// ALM-2
#[test]
fn a_write_must_fit_below_the_quota() {
    let (node, store, _session) = node();
    let bytes = node.live_bytes();
    node.set_quota(bytes + COST);
    let error = store.put("key", "value").wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "ERR-11: {error}");
    let text = format!(
        "no space for {COST} more bytes: the live data has {bytes} bytes (quota_bytes is {}); \
         delete keys",
        bytes + COST
    );
    assert_eq!(error.to_string(), text);
    assert_eq!(node.take_log(), [""; 0], "ALM-3: no request was sent");
    assert_cost(&node, COST, || store.put("key", "value").wait());
    // The value is unchanged, but the history contains it again.
    node.include_history_in_quota();
    store.compact(node.revision()).wait().unwrap();
    assert_cost(&node, COST, || store.put("key", "").ignore_value().wait());
}

/// ALM-1: A program that only locks and unlocks, or overwrites its keys, never fills the store.
#[test]
fn history_does_not_count() {
    let (node, store, session) = node();
    store.put("key", "value").wait().unwrap();
    let live = node.live_bytes();
    node.set_quota(live + 2 * COST);
    for _ in 0..100 {
        store.put("key", "value").wait().unwrap();
        let guard = store.lock("l").acquire().session(&session).wait().unwrap();
        guard.release().wait().unwrap();
    }
    assert_eq!(node.live_bytes(), live);
}

/// ALM-1: With `retain_all`, the history counts until a client compacts it.
#[test]
fn history_counts_if_all_of_it_is_retained() {
    let (node, store, _session) = node();
    node.include_history_in_quota();
    node.set_quota(2 * node.live_bytes());
    let put = || store.put("key", "value").wait();
    let error = (0..100).find_map(|_| put().err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    assert!(error.to_string().ends_with("delete keys, then compact"), "{error}");
    // The compaction suffices: the quota does not wait for garbage collection.
    store.compact(node.revision()).wait().unwrap();
    put().unwrap();
}

/// ALM-2
#[test]
fn the_more_expensive_branch_counts() {
    let (node, store, _session) = node();
    let put = || Op::put("key", "value");
    let nested = || Op::txn().then(Op::get("a")).or_else((put(), Op::delete("a")));
    let two = || store.txn().then(put()).or_else((nested(), Op::put("k", ""))).wait();
    assert_cost(&node, COST + 257, two);
}

/// ALM-4
#[test]
fn an_accepted_write_is_applied() {
    let (node, store, _session) = node();
    node.set_quota(node.live_bytes() + COST + 1);
    node.set_mode(FakeMode::Hold);
    let mut accepted = [store.put("key", "value"), store.put("yek", "value")];
    assert!(accepted.iter_mut().all(|put| poll_once(put).is_none()), "each put alone fits");
    node.respond();
    assert!(accepted.iter_mut().all(|put| poll_once(put).unwrap().is_ok()));
    assert_eq!(store.put("new", "value").wait().unwrap_err().kind(), ErrorKind::NoSpace);
}

/// ALM-7
#[test]
fn a_full_store_rejects_only_data() {
    let (node, store, session) = node();
    node.set_quota(node.live_bytes());
    let rejected = [
        store.put("b", "").wait().err(),
        store.txn().then(Op::put("b", "")).wait().err(),
        store.txn().or_else((Op::put("b", "").lease(LEASE), Op::put("c", ""))).wait().err(),
        store.transact(async |tx| tx.put("b", "")).wait().err(),
        store.queue("q").enqueue("").wait().err(),
        store.put("b", "").lease(LEASE).wait().err(),
    ];
    assert_no_space(&rejected);
    assert!(!node.take_log().iter().any(|line| line.starts_with("write")), "ALM-3");

    store.get("a1").wait().unwrap();
    store.txn().then((Op::get("a1"), Op::delete("x"))).wait().unwrap();
    // A client can still acquire a lock, which it may need to free memory.
    let guard = store.lock("l").acquire().session(&session).wait().unwrap();
    guard.store().txn().then(Op::delete("a1")).wait().unwrap();
    store.compact(store.delete("a2").wait().unwrap().header.revision).wait().unwrap();
    guard.release().wait().unwrap();
}

/// ALM-8
#[test]
fn a_full_store_accepts_a_write_that_frees_space() {
    let (node, store, session) = node();
    for id in 0..60 {
        store.queue("q").enqueue(vec![0; 100]).id(id.to_string()).wait().unwrap();
    }
    node.set_quota(node.live_bytes());
    let job = store.queue("q").claim().session(&session).wait().unwrap();
    job.ack().then(Op::put("done", "ok")).wait().unwrap();
    let exchange = |old, bytes| store.txn().then((Op::delete(old), Op::put("b0", vec![0; bytes])));
    node.set_quota(node.live_bytes());
    assert_no_space(&[exchange("a0", 101).wait().err(), exchange("none", 0).wait().err()]);
    let twice = (Op::delete("a0"), Op::delete("a0"), Op::put("b0", vec![0; 101]));
    assert_no_space(&[store.txn().then(twice).wait().err()]);
    let skipped = (Op::delete(KeyRange::from("z"..)), Op::put("b0", ""));
    assert_no_space(&[store.txn().then(skipped).wait().err()]);
    exchange("a0", 100).wait().unwrap();
    store.put("a1", "shorter").wait().unwrap();

    // Concurrent writes can count the same deletion, so they must leave the reserve.
    node.set_quota(node.live_bytes() / 17 * 16);
    assert_no_space(&[store.put("a2", "").wait().err()]);
    node.set_quota(1);
    let job = store.queue("q").claim().session(&session).wait().unwrap();
    job.fail("x".repeat(129)).wait().unwrap();
    let failed = store.queue("q").info(job.id()).wait().unwrap().unwrap();
    assert_eq!(failed.last_error, Some("x".repeat(128)));
    store.queue("q").claim().session(&session).wait().unwrap().ack().wait().unwrap();
}

/// REC-86: Otherwise each lock and its release could add a key to a full store.
#[test]
fn the_key_that_a_release_deletes_makes_no_room_for_its_writes() {
    let (node, store, _) = node();
    // With this much data, the reserve for writes that free space has room for the put.
    for number in 0..100 {
        store.put(format!("b{number}"), vec![0; 100]).wait().unwrap();
    }
    node.set_quota(node.live_bytes());
    let release = || store.lock("l").acquire().wait().unwrap().release();
    assert_no_space(&[release().then(Op::put("key", "")).wait().err()]);
    release().then(Op::put("a0", "smaller")).wait().unwrap();
}

/// LSE-25
#[test]
fn an_eighth_above_the_quota_no_lock_is_acquired_but_leases_are_granted() {
    let (node, store, session) = node();
    let guard = store.lock("l").acquire().session(&session).wait().unwrap();
    node.set_quota(node.live_bytes() / 9 * 8);
    store.grant(TTL).wait().unwrap();
    drop(store.session(TTL).wait().unwrap());
    let rejected = [
        store.lock("m").try_acquire().session(&session).wait().err(),
        store.put("b", "").lease(LEASE).wait().err(),
    ];
    assert_no_space(&rejected);
    store.keep_alive(LEASE).wait().unwrap();
    guard.release().wait().unwrap();
    session.close().wait().unwrap();
    store.revoke(LEASE).wait().unwrap();
}
