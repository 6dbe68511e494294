use std::sync::Arc;
use std::time::Duration;

use futures_executor::block_on;

use crate::api::tests::fake::stepping::poll_once;
use crate::api::tests::fake::{
    FakeMode, FakeNode, FakeResponse, MIN_SESSION_TTL, MIN_TTL, fake_node,
};
use crate::api::{Session, Store};
use crate::base::ids::LeaseId;
use crate::base::sync::wake_signal::WakeSignal;
use crate::error::{ErrorKind, WriteOutcome};
use crate::requests::Scheduler;
use crate::testing::values::secs;

fn id(id: u64) -> LeaseId {
    LeaseId::new(id)
}

fn node() -> (Arc<FakeNode>, Store) {
    fake_node(FakeMode::RespondOnLogIo)
}

/// LSE-27
#[test]
fn a_session_has_a_longer_minimum_ttl() {
    let (_, store) = node();
    for (ttl, effective) in [
        (Duration::ZERO, MIN_SESSION_TTL),
        (MIN_TTL, MIN_SESSION_TTL),
        (MIN_SESSION_TTL, MIN_SESSION_TTL),
        (secs(5), secs(5)),
    ] {
        assert_eq!(store.session(ttl).wait().unwrap().ttl(), effective);
    }
    let lease = store.grant(MIN_TTL).wait().unwrap().id;
    assert_eq!(store.session(secs(10)).lease(lease).wait().unwrap().ttl(), MIN_TTL);
}

/// HLP-21: Without the check of the scope, the lock would fail with `Lost`, and its caller would
/// open new sessions forever.
#[test]
fn a_session_holds_locks_in_its_scope_only() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let inside = store.scoped("a/");
    let session = open(&inside);
    let adopted = store.session(secs(10)).lease(session.lease()).wait().unwrap();
    for session in [&session, &adopted] {
        let error = store.lock("l").acquire().session(session).wait().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains("scope"), "{error}");
        drop(inside.scoped("b/").lock("l").acquire().session(session).wait().unwrap());
    }
}

fn open(store: &Store) -> Session {
    store.session(secs(10)).wait().unwrap()
}

/// REC-2
#[test]
fn a_session_ends_for_good_at_its_deadline() {
    let (node, store) = node();
    let session = open(&store);
    let zero = node.clock_start;
    assert_eq!(
        session.valid_until() - zero,
        Duration::from_millis(9989),
        "a margin for the clocks"
    );
    node.advance_clock(Duration::from_millis(9988));
    assert!(!session.is_lost());
    assert_eq!(session.remaining(), Duration::from_millis(1));
    node.advance_clock(Duration::from_millis(1));
    assert!(session.is_lost());
    assert_eq!(session.remaining(), Duration::ZERO);
    let managed_lease = &node.managed_leases()[0];
    assert!(
        !managed_lease.extend(node.now(), node.now().after(secs(10))),
        "a renewal does not restore it"
    );
    assert!(session.is_lost());
    session.lost().wait();
}

/// REC-2
#[test]
fn the_end_of_a_session_wakes_waiting_tasks() {
    let (node, store) = node();
    let session = open(&store);
    let signals = [(); 2].map(|()| WakeSignal::new());
    let mut waiting = session.lost();
    let mut dropped = session.lost();
    assert!(signals[0].poll(&mut waiting).is_none() && signals[1].poll(&mut dropped).is_none());
    assert!(signals[0].poll(&mut waiting).is_none(), "polled again");
    drop(dropped);
    assert!(!session.lost().wait_timeout(Duration::ZERO));
    let managed_lease = &node.managed_leases()[0];
    managed_lease.end(node.now());
    managed_lease.wakers.wake();
    assert_eq!(signals.each_ref().map(|signal| signal.take_count()), [1, 0]);
    assert!(signals[0].poll(&mut waiting).is_some());
    assert!(session.lost().wait_timeout(Duration::ZERO));
}

/// REC-2: The session ends before its TTL has passed.
#[test]
fn a_session_that_is_over_has_no_deadline_in_the_future() {
    let (node, store) = node();
    let session = open(&store);
    node.advance_clock(secs(1));
    node.managed_leases()[0].end(node.now());
    assert!(session.is_lost());
    assert_eq!(session.valid_until(), node.clock_start + secs(1));
    node.advance_clock(secs(1));
    assert_eq!(session.valid_until(), node.clock_start + secs(1));
}

/// REC-3
#[test]
fn the_node_revokes_if_the_session_could_not() {
    let (node, store) = node();
    let dropped = open(&store);
    let orphan = open(&store);
    let lease = dropped.lease();
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    drop(dropped);
    orphan.orphan();
    assert_eq!(node.take_leases_to_revoke(), [lease]);
}

/// REC-3: The lease was revoked and its id granted again. This member may not know that yet.
#[test]
fn the_end_of_a_session_keeps_a_new_lease_with_the_same_id() {
    let (node, store) = node();
    let grant_again = |session: &Session| {
        let lease = session.lease();
        store.revoke(lease).wait().unwrap();
        store.grant(secs(9)).id(lease).wait().unwrap();
        lease
    };
    let closed = open(&store);
    let dropped = open(&store);
    let leases = [grant_again(&closed), grant_again(&dropped)];
    closed.close().wait().unwrap();
    node.set_mode(FakeMode::RespondAtOnce);
    drop(dropped);
    let left = store.leases().wait().unwrap().leases;
    assert!(leases.iter().all(|lease| left.contains(lease)), "{left:?}");
}

/// REC-4: if the request for a session is dropped while it is pending, the session is closed as
/// soon as it opens.
#[test]
fn a_session_whose_request_was_dropped_is_closed() {
    let (node, store) = node();
    let mut opening = store.session(secs(10));
    node.set_mode(FakeMode::Hold);
    assert!(poll_once(&mut opening).is_none());
    drop(opening);
    node.respond();
    let managed_leases = node.managed_leases();
    assert!(
        managed_leases.len() == 1 && managed_leases[0].has_ended(node.now()),
        "it is not renewed"
    );
    assert_eq!(node.take_leases_to_revoke(), [managed_leases[0].lease()]);
}

/// REC-1
#[test]
fn a_session_may_adopt_a_lease() {
    let (node, store) = node();
    let lease = store.grant(secs(30)).wait().unwrap().id;
    let session = store.session(Duration::ZERO).lease(lease).wait().unwrap();
    assert_eq!((session.lease(), session.ttl()), (lease, secs(30)), "as it was granted");
    let refused = store.session(secs(10)).lease(id(0x63)).wait().unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::LeaseNotFound);
    let log = node.take_log();
    assert!(log.iter().any(|line| line.starts_with("adopt 63")), "{log:?}");
}

/// REC-3
#[test]
fn closing_revokes_the_lease_if_it_exists() {
    let (node, store) = node();
    let session = open(&store);
    store.put("a", "1").lease(session.lease()).wait().unwrap();
    session.close().wait().unwrap();
    assert_eq!(store.range(..).serializable().wait().unwrap().count, 0);
    assert!(node.managed_leases()[0].has_ended(node.now()), "it is not renewed");

    let session = open(&store);
    store.revoke(session.lease()).wait().unwrap();
    session.close().wait().unwrap();

    // A lost session must not revoke its lease: another client may already use the same lease id.
    let session = open(&store);
    node.advance_clock(secs(10));
    node.take_log();
    session.close().wait().unwrap();
    assert!(node.take_log().is_empty());
}

/// REC-3
#[test]
fn dropping_revokes_in_the_background_and_orphaning_does_not() {
    let (node, store) = node();
    let session = open(&store);
    node.take_log();
    drop(session);
    let log = node.take_log();
    assert!(log.len() == 1 && log[0].starts_with("write") && log[0].ends_with("Async"), "{log:?}");
    node.respond();
    assert!(store.leases().wait().unwrap().leases.is_empty());

    let session = open(&store);
    node.take_log();
    session.orphan();
    assert!(node.take_log().is_empty());
    assert!(node.managed_leases()[1].has_ended(node.now()));
    assert_eq!(store.leases().wait().unwrap().leases.len(), 1, "it is left to expire");

    // The request to close the session is dropped.
    let session = open(&store);
    node.take_log();
    drop(session.close());
    assert_eq!(node.take_log().len(), 1);
}

#[test]
fn a_failed_request_for_a_session_returns_the_reason() {
    let (node, store) = node();
    node.set_response(FakeResponse::Fail(ErrorKind::Overloaded));
    assert_eq!(store.session(secs(10)).wait().unwrap_err().kind(), ErrorKind::Overloaded);
    node.set_response(FakeResponse::Dropped);
    let error = store.session(secs(10)).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::Unknown, "{error}");
}

/// REC-5
#[test]
fn sessions_with_the_same_lease_use_different_keys() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let opener = store.session(secs(60)).wait().unwrap();
    let adopter = store.session(secs(60)).lease(opener.lease()).wait().unwrap();
    let guard = block_on(store.lock("a").acquire().session(&opener)).unwrap();
    let other = block_on(store.lock("b").acquire().session(&adopter)).unwrap();
    let name = |key: &[u8]| key.split(|byte| *byte == b'/').next_back().map(<[u8]>::to_vec);
    assert_ne!(name(guard.key()), name(other.key()), "the names differ even between queues");
}

/// REC-3
#[test]
fn the_node_revokes_after_a_rejected_close() {
    let (node, store) = node();
    let session = store.session(secs(10)).wait().unwrap();
    let lease = session.lease();
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    assert_eq!(session.close().wait().unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(node.take_leases_to_revoke(), [lease]);
}
