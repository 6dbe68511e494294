mod other_keys;

use futures_executor::block_on;
use std::time::Duration;

use crate::api::Session;
use crate::api::tests::fake::stepping::{
    all_keys, notify_and_poll, open_session, reserved, responding_node,
};
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse, fake_node};
use crate::coordination::{Acquire, BarrierGuard, DoubleBarrier};
use crate::error::{ErrorKind, WriteOutcome};

/// REC-37
#[test]
fn a_release_lets_all_waiting_callers_pass() {
    let (node, store) = responding_node();
    let barrier = store.barrier("b");
    block_on(barrier.pass()).unwrap();
    assert!(block_on(barrier.set()).unwrap());
    assert!(!block_on(barrier.set()).unwrap(), "REC-43: it is already held");
    // A barrier with a longer name is independent.
    block_on(store.barrier("b2").set()).unwrap();
    let mut waiting = [(); 3].map(|()| barrier.pass());
    assert!(waiting.iter_mut().all(|call| notify_and_poll(&node, call).is_none()));
    assert!(block_on(barrier.release()).unwrap());
    for call in &mut waiting {
        notify_and_poll(&node, call).unwrap().unwrap();
    }
    assert!(!block_on(barrier.release()).unwrap());
    let mut other = store.barrier("b2").pass().timeout(Duration::from_secs(1));
    assert!(notify_and_poll(&node, &mut other).is_none());
    node.advance_clock(Duration::from_secs(1));
    assert_eq!(notify_and_poll(&node, &mut other).unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    assert!(block_on(store.barrier("").set()).unwrap_err().is_invalid());
}

/// REC-37
#[test]
fn callers_pass_even_if_the_barrier_is_held_again() {
    let (node, store) = responding_node();
    let barrier = store.scoped("s/").barrier("b");
    block_on(barrier.set()).unwrap();
    let mut waiting = barrier.pass();
    assert!(notify_and_poll(&node, &mut waiting).is_none());
    block_on(barrier.release()).unwrap();
    block_on(barrier.set()).unwrap();
    notify_and_poll(&node, &mut waiting).unwrap().unwrap();

    // Callers also pass if the release is compacted before they read it.
    let mut waiting = barrier.pass();
    assert!(notify_and_poll(&node, &mut waiting).is_none());
    block_on(barrier.release()).unwrap();
    block_on(barrier.set()).unwrap();
    block_on(store.compact(node.revision())).unwrap();
    node.collect_garbage(0);
    notify_and_poll(&node, &mut waiting).unwrap().unwrap();
    assert_eq!(all_keys(&store), ["s/#barrier/b/held"], "HLP-1");
}

/// REC-37
#[test]
fn a_barrier_is_released_with_its_session() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    assert!(block_on(store.barrier("b").set_with(&session)).unwrap());
    let mut waiting = store.barrier("b").pass();
    assert!(notify_and_poll(&node, &mut waiting).is_none());
    block_on(session.close()).unwrap();
    notify_and_poll(&node, &mut waiting).unwrap().unwrap();
}

/// REC-37
#[test]
fn setting_a_barrier_checks_its_session() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let barrier = store.barrier("b");
    node.take_log();
    let held = barrier.set_with(&session).timeout(Duration::from_secs(1));
    assert!(block_on(held).unwrap());
    assert_eq!(node.take_log(), ["write, 1s, Async"], "the write has the timeout of the call");
    let (_other, elsewhere) = fake_node(FakeMode::RespondAtOnce);
    let foreign = open_session(&elsewhere);
    assert!(block_on(barrier.set_with(&foreign)).unwrap_err().is_invalid());
    assert!(block_on(store.queue("q").claim().session(&foreign)).unwrap_err().is_invalid());
    block_on(barrier.release()).unwrap();

    // Requests with a lost session fail: the cluster rejects the lease of `revoked`, and this
    // member detects that `session` has expired.
    let revoked = open_session(&store);
    store.revoke(revoked.lease()).wait().unwrap();
    node.advance_clock(Duration::from_secs(5));
    for session in [&revoked, &session] {
        let error = barrier.set_with(session).wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
        node.advance_clock(Duration::from_secs(5));
    }
    assert!(all_keys(&store).is_empty());

    let late = open_session(&store);
    // After an unknown outcome, the barrier may be held. A retry cannot tell which call set it.
    node.set_response(FakeResponse::UnknownOutcome);
    assert_eq!(block_on(barrier.set_with(&late)).unwrap_err().outcome(), WriteOutcome::Unknown);
    node.set_response(FakeResponse::Normal);
    assert!(!block_on(barrier.set()).unwrap());
}

/// REC-38
#[test]
fn all_enter_together_and_leave_together() {
    let (node, store) = responding_node();
    let barrier = store.scoped("s/").double_barrier("d", 3);
    let session = open_session(&store);
    for _ in 0..2 {
        let mut entering = [(); 3].map(|()| barrier.enter().session(&session));
        assert!(notify_and_poll(&node, &mut entering[0]).is_none());
        assert!(notify_and_poll(&node, &mut entering[1]).is_none());
        let third = notify_and_poll(&node, &mut entering[2]).unwrap().unwrap();
        // A fourth participant is rejected, and leaves no key.
        let full = block_on(barrier.enter().session(&session)).unwrap_err();
        assert_eq!(full.kind(), ErrorKind::Conflict, "REC-43: {full}");
        let first = notify_and_poll(&node, &mut entering[0]).unwrap().unwrap();
        let second = notify_and_poll(&node, &mut entering[1]).unwrap().unwrap();
        assert!(!first.is_lost());
        let mut leaving = [second, first].map(BarrierGuard::leave);
        assert!(leaving.iter_mut().all(|call| notify_and_poll(&node, call).is_none()));
        // No participant enters while another one is still in the barrier.
        assert_eq!(
            block_on(barrier.enter().session(&session)).unwrap_err().kind(),
            ErrorKind::Conflict
        );
        assert_eq!(all_keys(&store).len(), 2);
        assert!(block_on(third.leave()).unwrap());
        for call in &mut leaving {
            assert!(notify_and_poll(&node, call).unwrap().unwrap());
        }
        assert!(all_keys(&store).is_empty(), "HLP-1: {:?}", all_keys(&store));
    }
}

/// REC-38
#[test]
fn a_surplus_participant_is_rejected_before_the_barrier_opens() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let mut first = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut first).is_none());
    // The second participant has entered, but has not opened the barrier yet.
    node.set_mode(FakeMode::Hold);
    let mut second = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut second).is_none());
    node.respond();
    let mut third = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut third).is_none());
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(
        notify_and_poll(&node, &mut third).unwrap().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    let second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    let first = notify_and_poll(&node, &mut first).unwrap().unwrap();
    assert_eq!(all_keys(&store).len(), 3);
    let mut leaving = first.leave();
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    drop(second);
    notify_and_poll(&node, &mut leaving).unwrap().unwrap();
}

/// Starts three participants: one waits, and the others have entered but not read the state yet.
fn enter_three(
    node: &FakeNode,
    barrier: &DoubleBarrier,
    session: &Session,
) -> [Acquire<BarrierGuard>; 3] {
    let mut first = barrier.enter().session(session);
    assert!(notify_and_poll(node, &mut first).is_none());
    node.set_mode(FakeMode::Hold);
    let mut second = barrier.enter().session(session);
    let mut third = barrier.enter().session(session);
    assert!(
        notify_and_poll(node, &mut second).is_none() && notify_and_poll(node, &mut third).is_none()
    );
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    [first, second, third]
}

/// REC-38: The third participant reads the state after another one has left. It is rejected
/// nevertheless, because the barrier was full when it entered.
#[test]
fn a_surplus_participant_stays_rejected() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let [mut first, mut second, mut third] = enter_three(&node, &barrier, &session);
    let second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    drop(notify_and_poll(&node, &mut first).unwrap().unwrap());
    let error = notify_and_poll(&node, &mut third).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "the two others have entered: {error}");
    drop(second);
}

/// REC-38: The first participant leaves while the second one is opening the barrier.
#[test]
fn no_participant_continues_alone() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let mut first = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut first).is_none());
    node.set_mode(FakeMode::Hold);
    let mut second = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut second).is_none());
    node.respond();
    assert!(notify_and_poll(&node, &mut second).is_none());
    let opening = node.take_held();
    assert_eq!(opening.len(), 1);
    node.set_mode(FakeMode::RespondAtOnce);
    drop(first);
    node.hold(opening);
    node.respond();
    assert!(notify_and_poll(&node, &mut second).is_none(), "it would be the only participant");
    assert_eq!(all_keys(&store).len(), 1);
    let third = block_on(barrier.enter().session(&session)).unwrap();
    drop((third, notify_and_poll(&node, &mut second).unwrap().unwrap()));
}

/// REC-38: The events that a participant watches for are compacted before it reads them. It then
/// detects the change by reading the state.
#[test]
fn waiting_participants_detect_changes_despite_compactions() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let compact = || {
        block_on(store.put("k", "v")).unwrap();
        block_on(store.compact(node.revision())).unwrap();
        node.collect_garbage(0);
    };
    let mut first = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut first).is_none());
    compact();
    // Nothing has changed, so the participant continues to wait.
    assert!(notify_and_poll(&node, &mut first).is_none());
    let second = block_on(barrier.enter().session(&session)).unwrap();
    compact();
    let first = notify_and_poll(&node, &mut first).unwrap().unwrap();
    let mut leaving = first.leave();
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    compact();
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    drop(second);
    compact();
    assert!(notify_and_poll(&node, &mut leaving).unwrap().unwrap());
    assert_eq!(all_keys(&store), ["k", "#double-barrier/d/ready"]);
}

/// REC-38: If the revision at which a participant entered is compacted, only the current entries
/// count.
#[test]
fn after_a_compaction_the_current_entries_decide() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let [mut first, mut second, mut third] = enter_three(&node, &barrier, &session);
    block_on(store.compact(node.revision())).unwrap();
    node.collect_garbage(0);
    // The entries of the two other participants still exist, so only the third one is rejected.
    assert_eq!(
        notify_and_poll(&node, &mut third).unwrap().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    let second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    let first = notify_and_poll(&node, &mut first).unwrap().unwrap();
    assert!(!first.is_lost() && !second.is_lost());
}

/// REC-38: A participant that will be rejected has an entry for a short time, but does not count.
#[test]
fn a_rejected_participant_does_not_count() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let [first, second, mut third] = enter_three(&node, &barrier, &session);
    drop((first, second));
    let mut fourth = barrier.enter().session(&session);
    assert!(notify_and_poll(&node, &mut fourth).is_none(), "the third does not count");
    assert_eq!(
        notify_and_poll(&node, &mut third).unwrap().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    let fifth = block_on(barrier.enter().session(&session)).unwrap();
    drop((fifth, notify_and_poll(&node, &mut fourth).unwrap().unwrap()));
    assert_eq!(all_keys(&store), ["#double-barrier/d/ready"]);
}

/// REC-38
#[test]
fn a_different_count_is_rejected() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let mut first = store.double_barrier("d", 2).enter().session(&session);
    assert!(notify_and_poll(&node, &mut first).is_none());
    let large = block_on(store.double_barrier("d", 7).enter().session(&session)).unwrap_err();
    assert_eq!(large.kind(), ErrorKind::TooLarge, "{large}");
    for count in [0, 1, 3] {
        let error =
            block_on(store.double_barrier("d", count).enter().session(&session)).unwrap_err();
        assert!(error.is_invalid(), "{error}");
    }
    drop(first);
    assert!(all_keys(&store).is_empty());
    drop(block_on(store.double_barrier("d", 1).enter().session(&session)).unwrap());
}

/// REC-38: The deletion of the first entry is rejected, and the node has not retried it yet.
#[test]
fn a_participant_does_not_count_its_abandoned_entry() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let enter =
        |name, count| store.scoped("s/").double_barrier(name, count).enter().session(&session);
    let mut first = enter("d", 2);
    assert!(notify_and_poll(&node, &mut first).is_none());
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    drop(first);
    node.set_mode(FakeMode::RespondAtOnce);
    assert!(notify_and_poll(&node, &mut enter("d", 2)).is_none(), "it has continued alone");
    assert!(notify_and_poll(&node, &mut enter("other", 1)).unwrap().is_ok());
}

/// REC-10
#[test]
fn a_failure_to_open_the_barrier_has_a_known_outcome() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    node.set_mode(FakeMode::Hold);
    let mut enter = store.double_barrier("d", 1).enter().session(&session);
    assert!(notify_and_poll(&node, &mut enter).is_none());
    node.respond();
    assert!(notify_and_poll(&node, &mut enter).is_none());
    node.set_response(FakeResponse::UnknownOutcome);
    node.respond();
    let error = notify_and_poll(&node, &mut enter).unwrap().unwrap_err();
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
}

/// REC-39
#[test]
fn participants_do_not_wait_for_a_dead_one() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let mine = open_session(&store);
    let other = open_session(&store);
    // A participant that dies before the barrier opens does not count.
    let mut dead = barrier.enter().session(&other);
    assert!(notify_and_poll(&node, &mut dead).is_none());
    block_on(other.close()).unwrap();
    assert_eq!(notify_and_poll(&node, &mut dead).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    let mut first = barrier.enter().session(&mine);
    assert!(notify_and_poll(&node, &mut first).is_none());

    // If a participant dies after the barrier has opened, the others do not wait for it to leave.
    let other = open_session(&store);
    let second = block_on(barrier.enter().session(&other)).unwrap();
    let mut leaving = notify_and_poll(&node, &mut first).unwrap().unwrap().leave();
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    block_on(other.close()).unwrap();
    assert!(second.is_lost() && notify_and_poll(&node, &mut leaving).unwrap().unwrap());
    assert!(!block_on(second.leave()).unwrap());

    // If all participants die, the remaining ready key does not prevent others from entering.
    let one = open_session(&store);
    let two = open_session(&store);
    let mut first = barrier.enter().session(&one);
    assert!(notify_and_poll(&node, &mut first).is_none());
    let second = block_on(barrier.enter().session(&two)).unwrap();
    let first = notify_and_poll(&node, &mut first).unwrap().unwrap();
    block_on(one.close()).unwrap();
    block_on(two.close()).unwrap();
    drop((first, second));
    assert_eq!(all_keys(&store), ["#double-barrier/d/ready"]);
    let mut again = barrier.enter().session(&mine);
    assert!(notify_and_poll(&node, &mut again).is_none());
    assert_eq!(all_keys(&store).len(), 1);
}
