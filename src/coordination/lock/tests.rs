use std::time::Duration;

use futures_executor::block_on;

use crate::api::Session;
use crate::api::tests::fake::stepping::{
    notify_and_poll, open_session, poll_once, reserved, responding_node,
};
use crate::api::tests::fake::{FakeMode, FakeResponse};
use crate::api::{Compare, Op, Store};
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::wake_signal::WakeSignal;
use crate::base::time::Instant;
use crate::coordination::{Leadership, LockGuard};
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;
use crate::requests::Scheduler;
use crate::testing::values::secs;

mod cancelled;
mod fenced;

fn acquired(store: &Store, session: &Session) -> LockGuard {
    store.lock("l").acquire().session(session).wait().unwrap()
}

fn keys(store: &Store) -> Vec<String> {
    let kvs =
        store.range(KeyRange::prefix(reserved("#lock/l/"))).serializable().wait().unwrap().kvs;
    kvs.iter().map(|kv| String::from_utf8_lossy(kv.key()).into_owned()).collect()
}

/// REC-5
#[test]
fn the_key_is_in_a_directory_and_has_the_lease_in_its_name() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let guard = acquired(&store, &session);
    let kv = store.get(guard.key().clone()).wait().unwrap().kv.unwrap();
    assert!(kv.key().starts_with(&reserved(&format!("#lock/l/{:x}-7-", session.lease().get()))));
    assert_eq!((kv.lease_or_zero(), kv.value()), (session.lease(), &b""[..]));
    assert_eq!((kv.create_revision(), kv.version()), (guard.token(), 1), "REC-6");
    assert!(store.lock("").acquire().session(&session).wait().unwrap_err().is_invalid());
}

/// REC-8
#[test]
fn each_entry_waits_for_the_one_before_it() {
    let (node, store) = responding_node();
    let sessions = [(); 3].map(|()| open_session(&store));
    let first = acquired(&store, &sessions[0]);
    let [mut second, mut third] =
        [1, 2].map(|index| store.lock("l").acquire().session(&sessions[index]));
    let signal = WakeSignal::new();
    assert!(poll_once(&mut second).is_none() && signal.poll(&mut third).is_none());
    node.take_log();
    drop(first);
    assert_eq!(node.take_log(), ["write, 5s, Async"]);
    node.notify_watchers(Instant::default());
    assert_eq!(signal.take_count(), 0, "the third is not woken");
    let second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    assert!(node.take_log().is_empty(), "the turn is determined without a request");
    let token = second.token();
    assert!(block_on(second.release()).unwrap());
    node.notify_watchers(Instant::default());
    assert_eq!(signal.take_count(), 1);
    assert!(notify_and_poll(&node, &mut third).unwrap().unwrap().token() > token);
}

/// REC-7
#[test]
fn an_entry_that_leaves_from_the_middle_unblocks_no_other() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let first = acquired(&store, &session);
    let [mut second, mut third] = [(); 2].map(|()| store.lock("l").acquire().session(&session));
    assert!(poll_once(&mut second).is_none() && poll_once(&mut third).is_none(), "REC-13");
    drop(second);
    node.notify_watchers(Instant::default());
    assert!(poll_once(&mut third).is_none(), "it reads the queue again, and waits for the first");
    drop(first);
    let _guard = notify_and_poll(&node, &mut third).unwrap().unwrap();
}

/// REC-9
#[test]
fn a_waiter_fails_when_its_entry_is_lost() {
    let (node, store) = responding_node();
    let sessions = [(); 3].map(|()| open_session(&store));
    let _first = acquired(&store, &sessions[0]);
    let [mut second, mut third] =
        [1, 2].map(|index| store.lock("l").acquire().session(&sessions[index]));
    assert!(poll_once(&mut second).is_none() && poll_once(&mut third).is_none());
    // Another client revokes the lease of the second waiter.
    store.revoke(sessions[1].lease()).wait().unwrap();
    assert_eq!(notify_and_poll(&node, &mut second).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    // The session of the third waiter expires.
    node.advance_clock(secs(10));
    assert_eq!(notify_and_poll(&node, &mut third).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    node.take_log();
    let late = store.lock("l").acquire().session(&sessions[2]).wait().unwrap_err();
    assert!(
        late.kind() == ErrorKind::Lost && node.take_log().is_empty(),
        "there is no request: {late}"
    );
}

/// REC-9: The key may outlive its session, so only the end of the session can wake the waiter.
#[test]
fn the_end_of_a_session_wakes_its_waiters() {
    let (node, store) = responding_node();
    let sessions = [open_session(&store), open_session(&store)];
    let _first = acquired(&store, &sessions[0]);
    let mut second = store.lock("l").acquire().session(&sessions[1]);
    let signal = WakeSignal::new();
    assert!(signal.poll(&mut second).is_none());
    let managed_lease = &node.managed_leases()[1];
    managed_lease.end(node.now());
    managed_lease.wakers.wake();
    assert_eq!(signal.take_count(), 1);
    let Some(Err(error)) = poll_once(&mut second) else { panic!("it still waits") };
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
}

/// REC-9
#[test]
fn no_entry_is_created_without_a_lease() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    store.revoke(session.lease()).wait().unwrap();
    assert_eq!(
        store.lock("l").acquire().session(&session).wait().unwrap_err().kind(),
        ErrorKind::Lost
    );
}

/// REC-12: The node retries the deletion of the key until it is applied. Until then, the lock is
/// held.
#[test]
fn the_node_repeats_a_failed_release() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    for way in ["refused", "dropped, refused", "dropped, failed", "dropped when pending, failed"] {
        let guard = acquired(&store, &session);
        let mut lost = guard.lost();
        assert!(poll_once(&mut lost).is_none());
        node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
        match way {
            "refused" => {
                assert_eq!(guard.release().wait().unwrap_err().kind(), ErrorKind::Overloaded);
            }
            "dropped, refused" => drop(guard),
            _ => {
                node.set_mode(FakeMode::Hold);
                let mut release = guard.release();
                if way == "dropped when pending, failed" {
                    assert!(poll_once(&mut release).is_none());
                }
                drop(release);
                node.set_response(FakeResponse::Fail(ErrorKind::Overloaded));
                // The immediate repetition of a pending request fails too.
                node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
                node.respond();
            }
        }
        node.set_mode(FakeMode::RespondAtOnce);
        node.set_response(FakeResponse::Normal);
        let deletions = node.take_keys_to_delete();
        assert!(
            deletions.len() == 1 && deletions[0].key_exists && keys(&store).len() == 1,
            "{way}: {deletions:?}"
        );
        node.apply_write(&deletions[0].command);
        assert!(keys(&store).is_empty(), "{way}");
        notify_and_poll(&node, &mut lost).unwrap();
    }
}

/// REC-11
#[test]
fn a_failed_try_creates_no_entry() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let guard = store.lock("l").try_acquire().session(&sessions[0]).wait().unwrap().unwrap();
    node.take_log();
    assert!(store.lock("l").try_acquire().session(&sessions[1]).wait().unwrap().is_none());
    let log = node.take_log();
    assert!(!log.iter().any(|line| line.starts_with("write")), "{log:?}");
    assert_eq!(keys(&store).len(), 1);
    drop(guard);
    assert!(block_on(store.lock("l").try_acquire().session(&sessions[1])).unwrap().is_some());
}

/// REC-11: Another client enters the queue between the read and the write of `try_acquire`.
#[test]
fn a_try_that_is_too_late_deletes_its_entry() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    node.set_mode(FakeMode::Hold);
    let mut trying = store.lock("l").try_acquire().session(&sessions[1]);
    assert!(poll_once(&mut trying).is_none());
    node.respond();
    assert!(poll_once(&mut trying).is_none(), "its write is pending");
    let requests = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    let guard = acquired(&store, &sessions[0]);
    node.set_mode(FakeMode::Hold);
    node.hold(requests);
    node.respond();
    assert!(poll_once(&mut trying).is_none(), "it asks for its turn");
    node.respond();
    // The attempt ends even if its entry cannot be deleted now. The node deletes it later.
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    assert!(notify_and_poll(&node, &mut trying).unwrap().unwrap().is_none());
    node.set_mode(FakeMode::RespondAtOnce);
    for deletion in node.take_keys_to_delete() {
        node.apply_write(&deletion.command);
    }
    assert_eq!(keys(&store), [String::from_utf8_lossy(guard.key()).into_owned()]);
}

/// REC-12
#[test]
fn release_returns_whether_the_lock_was_held() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    assert!(acquired(&store, &session).release().wait().unwrap());
    let guard = acquired(&store, &session);
    store.delete(guard.key().clone()).wait().unwrap();
    assert!(!guard.release().wait().unwrap(), "another client has deleted the key");

    // After a timeout, the release continues in the background.
    let guard = acquired(&store, &session);
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    assert_eq!(guard.release().wait().unwrap_err().kind(), ErrorKind::Timeout);
    let log = node.take_log();
    assert_eq!(log.iter().filter(|line| line.starts_with("write")).count(), 8, "{log:?}");
    node.set_response(FakeResponse::Normal);
    for deletion in node.take_keys_to_delete() {
        node.apply_write(&deletion.command);
    }
    // The request is dropped before it is polled, or after it has completed.
    for is_polled in [false, true] {
        let guard = store.lock("m").acquire().session(&session).wait().unwrap();
        let mut release = guard.release();
        assert!(!is_polled || poll_once(&mut release).is_some());
        drop(release);
        assert_eq!(store.range(KeyRange::prefix(reserved("#lock/m/"))).wait().unwrap().count, 0);
    }
}

/// REC-14
#[test]
fn a_transaction_commits_only_while_the_lock_is_held() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let guard = acquired(&store, &sessions[0]);
    let put = |guard: &LockGuard, value: &'static str| {
        guard.store().txn().then((Op::put("k", value), Op::get("k"))).wait()
    };
    let done = put(&guard, "1").unwrap();
    let written = done.put(0).unwrap();
    let read = done.get(1).unwrap();
    assert_eq!(
        (done.header.revision, written.header.revision),
        (Revision::new(3), Revision::new(3))
    );
    assert_eq!(read.kv.as_ref().unwrap().value(), b"1");

    // If a condition of the caller does not hold, the lock is not lost.
    let other =
        guard.store().txn().when(Compare::absent("k")).then(Op::delete("k")).or_else(Op::get("k"));
    assert!(block_on(other).unwrap().get(0).unwrap().kv.is_some());
    assert!(!guard.is_lost());

    // The key is deleted while the transaction is pending.
    node.set_mode(FakeMode::Hold);
    let mut late = guard.store().txn().then(Op::put("k", "2"));
    assert!(poll_once(&mut late).is_none());
    let requests = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    store.delete(guard.key().clone()).wait().unwrap();
    node.hold(requests);
    node.respond();
    let error = notify_and_poll(&node, &mut late).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert!(guard.is_lost());
    node.take_log();
    assert_eq!(put(&guard, "3").unwrap_err().kind(), ErrorKind::Lost);
    assert!(node.take_log().is_empty(), "no request after the loss is known");
    assert_eq!(store.get("k").wait().unwrap().kv.unwrap().value(), b"1");
}

/// REC-21: After a failed request, the next one must not report that the key was already gone.
#[test]
fn a_failed_request_to_leave_can_be_repeated() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let leadership = store.election("e").campaign("").session(&session).wait().unwrap();
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    assert_eq!(leadership.resign().wait().unwrap_err().kind(), ErrorKind::Overloaded);
    node.set_mode(FakeMode::RespondAtOnce);
    assert!(leadership.resign().wait().unwrap(), "the key existed until now");
    assert!(!leadership.resign().wait().unwrap());
}

/// REC-14: Another client deletes the key and creates it again. The guard does not own the new key.
#[test]
fn a_key_that_was_created_again_is_not_held() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let guard = acquired(&store, &session);
    let mut lost = guard.lost();
    assert!(poll_once(&mut lost).is_none());
    store.delete(guard.key().clone()).wait().unwrap();
    store.put(guard.key().clone(), "").wait().unwrap();
    assert!(guard.is_lost());
    notify_and_poll(&node, &mut lost).unwrap();
    assert_eq!(
        guard.store().txn().then(Op::put("k", "1")).wait().unwrap_err().kind(),
        ErrorKind::Lost
    );
    assert!(!guard.release().wait().unwrap());
    assert_eq!(keys(&store).len(), 1, "the release does not delete the new key");
}

/// REC-14
#[test]
fn a_guard_is_valid_as_long_as_its_session() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let guard = acquired(&store, &session);
    assert_eq!(guard.valid_until(), session.valid_until());
    let mut lost = guard.lost();
    assert!(poll_once(&mut lost).is_none());
    node.advance_clock(secs(10));
    assert!(guard.is_lost());
    assert_eq!(guard.valid_until(), session.valid_until(), "it has passed");
    notify_and_poll(&node, &mut lost).unwrap();

    let session = open_session(&store);
    let guard = store.lock("m").acquire().session(&session).wait().unwrap();
    session.close().wait().unwrap();
    let now = node.system_time(node.now());
    assert!(guard.is_lost() && guard.valid_until() <= now, "closed before its deadline");
    guard.lost().wait();
    assert!(guard.lost().wait_timeout(Duration::ZERO));
}

#[test]
fn errors_name_the_lock_and_the_cause() {
    let (_, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let guard = acquired(&store, &sessions[0]);
    let acquire = |session| {
        let acquire = store.lock("l").acquire().session(session);
        acquire.timeout(secs(1)).wait().unwrap_err().to_string()
    };
    assert!(acquire(&sessions[0]).contains("this session already holds \"l\""));
    let lease = sessions[0].lease();
    let token = guard.token();
    let held = format!("\"l\" is held by member \"a\" (lease {lease}, token {token})");
    assert!(acquire(&sessions[1]).ends_with(&format!("{held}; waiting callers: 1")));
    sessions[0].clone().orphan();
    let error = guard.store().txn().then(Op::put("k", "v")).wait().unwrap_err().to_string();
    assert!(error.starts_with("\"l\" is no longer held, because its session has ended"), "{error}");
}

/// REC-15
#[test]
fn names_that_begin_alike_do_not_interfere() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let acquire = |store: &Store, name: &'static str| {
        store.lock(name).acquire().session(&session).timeout(secs(1)).wait().unwrap()
    };
    let _test = acquire(&store, "test");
    let _testa = acquire(&store, "testa");
    let _below = acquire(&store, "test/a");
    let _scoped = acquire(&store.scoped("test/"), "x");
    assert!(store.lock("test/a").try_acquire().session(&session).wait().unwrap().is_none());
    let lock = store.rw_lock("test");
    let _reader = lock.read().session(&session).timeout(secs(1)).wait().unwrap();
    assert!(lock.try_write().session(&session).wait().unwrap().is_none());
    assert!(store.semaphore("a", 3).try_acquire().session(&session).wait().unwrap().is_some());
}

/// REC-7: With etcd's layout, applications may store data in the directory of a lock.
#[test]
fn data_in_the_directory_blocks_no_entry() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    for _ in 0..2 {
        let lock = store.lock("l").etcd_layout();
        let guard = lock.acquire().session(&session).timeout(secs(1)).wait().unwrap();
        let data = ["l/shoes", "l/41", "l/2024-10-15", "l/read/5", "l/"];
        for key in data {
            guard.store().txn().then(Op::put(key, "41")).wait().unwrap();
        }
        assert!(guard.release().wait().unwrap());
        assert!(lock.try_acquire().session(&session).wait().unwrap().is_some());
        for lock in [store.rw_lock("l"), store.rw_lock("l/read")] {
            drop(lock.write().session(&session).timeout(secs(1)).wait().unwrap());
            assert!(lock.try_write().session(&session).wait().unwrap().is_some());
        }
        let semaphore = store.semaphore("l", 3);
        assert!(semaphore.acquire().session(&session).timeout(secs(1)).wait().is_ok());
    }
}

/// REC-8: The directory contains many keys that are not entries, both older and newer than the
/// entries. So the first page of a read contains no entry.
#[test]
fn the_previous_entry_is_found_among_many_other_keys() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let fill = |part: &str| {
        for at in 0..40 {
            store.put(reserved(&format!("#lock/l/{part}/{at}")), "").wait().unwrap();
        }
    };
    fill("older");
    let first = acquired(&store, &sessions[0]);
    fill("newer");
    let mut second = store.lock("l").acquire().session(&sessions[1]);
    assert!(poll_once(&mut second).is_none());
    assert!(store.lock("l").try_acquire().session(&sessions[1]).wait().unwrap().is_none());
    drop(first);
    let _second = notify_and_poll(&node, &mut second).unwrap().unwrap();
}

/// REC-14: A put that rewrites the key without its lease takes the lock away, because other entries
/// then ignore the key.
#[test]
fn a_key_without_its_lease_holds_nothing() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let first = acquired(&store, &sessions[0]);
    node.set_mode(FakeMode::Hold);
    let mut late = first.store().txn().then(Op::put("k", "1"));
    assert!(poll_once(&mut late).is_none());
    let requests = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    store.put(first.key().clone(), "").wait().unwrap();
    node.hold(requests);
    node.respond();
    assert_eq!(notify_and_poll(&node, &mut late).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    let second = store.lock("l").acquire().session(&sessions[1]).timeout(secs(1)).wait().unwrap();
    assert!(first.is_lost() && !second.is_lost());
    assert!(!first.release().wait().unwrap(), "the key belongs to its last writer");
}

/// HLP-1
#[test]
fn a_scoped_lock_is_within_its_prefix() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let scoped = store.scoped("t/");
    let guard = scoped.lock("l").acquire().session(&session).wait().unwrap();
    assert!(guard.key().starts_with(&reserved("#lock/l/")));
    assert_eq!(store.range(KeyRange::prefix(reserved("t/#lock/l/"))).wait().unwrap().count, 1);
    guard.store().txn().then(Op::put("k", "1")).wait().unwrap();
    assert!(store.get("t/k").wait().unwrap().kv.is_some());
    let _other = acquired(&store, &session);
}

/// REC-6: Another client creates an entry whose key has the format of etcd clients.
#[test]
fn etcd_clients_wait_in_the_same_queue() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let theirs = store.grant(secs(10)).wait().unwrap().id;
    let key = format!("l/{:x}", theirs.get());
    store.put(key.clone(), "").lease(theirs).wait().unwrap();
    let mut ours = store.lock("l").etcd_layout().acquire().session(&session);
    assert!(poll_once(&mut ours).is_none());
    store.delete(key).wait().unwrap();
    let _guard = notify_and_poll(&node, &mut ours).unwrap().unwrap();
}

#[test]
fn a_waiter_reads_the_queue_again_after_a_compaction() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let first = acquired(&store, &session);
    let mut second = store.lock("l").acquire().session(&session);
    assert!(poll_once(&mut second).is_none());
    drop(first);
    let now = store.put("x", "1").wait().unwrap().header.revision;
    store.compact(now).wait().unwrap();
    node.collect_garbage(0);
    let _guard = notify_and_poll(&node, &mut second).unwrap().unwrap();
}

#[test]
fn a_session_of_another_node_is_refused() {
    let (_, store) = responding_node();
    let (_, other) = responding_node();
    let error = store.lock("l").acquire().session(&open_session(&other)).wait().unwrap_err();
    assert!(error.is_invalid(), "{error}");
}

#[test]
fn an_adopted_lease_with_old_keys_finds_a_free_name() {
    let (_, store) = responding_node();
    let lease = store.grant(secs(10)).id(LeaseId::new(5)).wait().unwrap().id;
    store.put(reserved("#lock/l/5-7-3"), "").lease(lease).wait().unwrap();
    let session = store.session(secs(1)).lease(lease).wait().unwrap();
    store.delete(reserved("#lock/l/5-7-3")).wait().unwrap();
    for name in ["5-7-4", "5-7-5", "5-7-6"] {
        store.put(reserved(&format!("#lock/l/{name}")), "").lease(lease).wait().unwrap();
    }
    let waits = store.lock("l").acquire().session(&session).timeout(secs(1)).wait();
    assert_eq!(waits.unwrap_err().kind(), ErrorKind::Timeout, "it waits after those entries");
}

#[test]
fn calls_and_guards_can_move_to_other_threads() {
    fn shared<T: Send + Sync + 'static>(_: &T) {}
    fn movable<T: Send + Unpin + 'static>(_: &T) {}
    fn sendable<T: Send>(_: T) {}
    let (_, store) = responding_node();
    let session = open_session(&store);
    shared(&session);
    movable(&store.session(secs(1)));
    movable(&session.lost());
    let lock = store.lock("l");
    let election = store.election("e");
    shared(&(lock.clone(), election.clone()));
    movable(&lock.acquire().session(&session));
    let guard = acquired(&store, &session);
    shared(&guard);
    movable(&guard.store().txn().then(Op::put("a", "1")));
    let lead = election.campaign("x").session(&session).wait().unwrap();
    shared(&lead);
    movable(&election.observe().wait().unwrap());
    assert!(format!("{lock:?} {election:?} {guard:?} {lead:?}").contains("is_lost: false"));
    sendable(election.lead("x", async |lead: Leadership| lead.proclaim("y").await.map(drop)));
}
