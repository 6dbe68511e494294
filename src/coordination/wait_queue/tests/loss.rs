//! How waiting tasks learn that an entry is lost or that it is their turn.

use crate::api::tests::fake::stepping::{
    notify_and_poll, open_session, poll_once, reserved, responding_node,
};
use crate::api::tests::fake::{FakeMode, FakeResponse};
use crate::base::sync::wake_signal::WakeSignal;
use crate::error::ErrorKind;
use crate::state_machine::Command;

use super::*;

/// REC-21: A resignation wakes the waiting tasks when it is requested, even if it never completes.
#[test]
fn a_resignation_wakes_the_tasks_that_wait_for_the_loss() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let leadership = store.election("e").campaign("me").session(&session).wait().unwrap();
    let signals = [(); 3].map(|()| WakeSignal::new());
    let mut outranked = leadership.outranked();
    assert!(signals[2].poll(&mut outranked).is_none());
    let mut waits = [(); 2].map(|()| leadership.lost());
    for (signal, lost) in signals.iter().zip(&mut waits) {
        assert!(signal.poll(lost).is_none());
    }
    let [mut lost, given_up] = waits;
    drop(given_up);
    node.set_mode(FakeMode::Hold);
    let mut resign = leadership.resign();
    assert!(poll_once(&mut resign).is_none());
    assert_eq!(signals.map(|signal| signal.take_count()), [1, 0, 1]);
    assert!(poll_once(&mut lost).is_some() && poll_once(&mut outranked).is_some());
}

/// REC-14: Other entries ignore a key that was overwritten without its lease, so its holder must be
/// notified at once.
#[test]
fn a_key_that_loses_its_lease_is_lost() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let guard = store.lock("l").acquire().session(&session).wait().unwrap();
    let mut second = store.lock("l").acquire().session(&session);
    assert!(notify_and_poll(&node, &mut second).is_none());
    let mut lost = guard.lost();
    assert!(notify_and_poll(&node, &mut lost).is_none());
    let of_second =
        store.range(KeyRange::prefix(reserved("#lock/l/"))).wait().unwrap().kvs[1].clone();
    let again = store.put(of_second.key().to_vec(), "again").lease(session.lease());
    again.wait().unwrap();
    assert!(
        notify_and_poll(&node, &mut second).is_none(),
        "with its lease the entry keeps its position"
    );
    store.put(of_second.key().to_vec(), "").wait().unwrap();
    assert_eq!(notify_and_poll(&node, &mut second).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    let mut third = store.lock("l").acquire().session(&session);
    assert!(notify_and_poll(&node, &mut third).is_none());
    store.put(guard.key().clone(), "").wait().unwrap();
    assert!(notify_and_poll(&node, &mut lost).is_some());
    // The key may stay forever, so others must not wait for it.
    drop(notify_and_poll(&node, &mut third).unwrap().unwrap());
}

/// REC-20: One `Tick` command ends only a limited number of expired leases. A write with an expired
/// lease fails even if no tick has ended that lease yet.
#[test]
fn a_proclamation_with_a_lease_that_is_due_fails() {
    let (node, store) = responding_node();
    for _ in 0..1100 {
        store.grant(Duration::from_secs(9)).wait().unwrap();
    }
    let session = open_session(&store);
    let leadership = store.election("e").campaign("me").session(&session).wait().unwrap();
    // The TTL of new leases starts at the first tick of a term.
    node.apply_write(&Command::Tick { advance: 0 });
    node.apply_write(&Command::Tick { advance: 10_001 });
    assert!(!leadership.is_lost(), "as far as this member knows");
    let error = leadership.proclaim("you").wait().unwrap_err();
    assert!(error.kind() == ErrorKind::Lost && leadership.is_lost(), "{error}");
}

/// REC-17: A waiting candidate moves to the end of the queue when one with a higher priority
/// enters. If the outcome of the move is unknown, the waiting candidate enters the queue again.
#[test]
fn a_candidate_enters_again_after_an_unknown_outcome() {
    let (node, store) = responding_node();
    let sessions = [(); 3].map(|()| open_session(&store));
    let first = store.election("e").campaign("one").session(&sessions[0]).wait().unwrap();
    let mut second = store.election("e").campaign("two").session(&sessions[1]);
    assert!(notify_and_poll(&node, &mut second).is_none());
    let mut third = store
        .election("e")
        .priority(5)
        .preempt_delay(Duration::ZERO)
        .campaign("three")
        .session(&sessions[2]);
    assert!(notify_and_poll(&node, &mut third).is_none());
    node.set_mode(FakeMode::Hold);
    assert!(notify_and_poll(&node, &mut second).is_none(), "it moves to the end of the queue");
    // The write takes effect, but the response reports an unknown outcome.
    node.set_response(FakeResponse::UnknownOutcome);
    node.respond();
    node.set_response(FakeResponse::Normal);
    assert!(notify_and_poll(&node, &mut second).is_none(), "it creates a new entry");
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    node.respond();
    node.set_response(FakeResponse::Normal);
    node.set_mode(FakeMode::RespondAtOnce);
    assert!(notify_and_poll(&node, &mut second).is_none(), "it creates another one");
    for deletion in node.take_keys_to_delete() {
        node.apply_write(&deletion.command);
    }
    drop(first);
    drop(notify_and_poll(&node, &mut third).unwrap().unwrap());
    let leadership = notify_and_poll(&node, &mut second).unwrap().unwrap();
    assert_eq!(store.election("e").leader().wait().unwrap().unwrap().token, leadership.token());
    let left = store.range(KeyRange::prefix(reserved("#election/e/"))).wait().unwrap().count;
    assert_eq!(left, 1, "no key of an earlier entry");
}
