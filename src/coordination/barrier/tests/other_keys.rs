//! Double barriers with other keys under the same prefix, and races for the ready key.

use super::*;
use crate::error::ErrorKind;
use crate::requests::PendingDeletion;

/// REC-38
#[test]
fn other_keys_in_the_directory_are_no_participants() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let barrier = store.double_barrier("d", 2);
    let other = store.double_barrier("d/waiters", 1);
    drop(block_on(other.enter().session(&session)).unwrap());
    for _ in 0..2 {
        let mut first = barrier.enter().session(&session);
        assert!(notify_and_poll(&node, &mut first).is_none(), "one participant of two");
        // Add other keys, with and without a lease.
        store.put(reserved("#double-barrier/d/waiters/note"), "").wait().unwrap();
        store
            .put(reserved("#double-barrier/d/waiters/owned"), "")
            .lease(session.lease())
            .wait()
            .unwrap();
        let second = block_on(barrier.enter().session(&session)).unwrap();
        let first = notify_and_poll(&node, &mut first).unwrap().unwrap();
        let mut leaving = [first, second].map(BarrierGuard::leave);
        assert!(notify_and_poll(&node, &mut leaving[0]).is_none());
        leaving.reverse();
        for call in &mut leaving {
            assert!(notify_and_poll(&node, call).unwrap().unwrap());
        }
    }
    let left = ["d%2Fwaiters/ready", "d/waiters/note", "d/waiters/owned"]
        .map(|key| format!("#double-barrier/{key}"));
    assert_eq!(all_keys(&store), left, "the ready key of the barrier itself is deleted");
}

/// REC-38: A participant enters while the last participant of the previous round deletes the ready
/// key.
#[test]
fn a_late_deletion_keeps_the_ready_key_of_the_next_round() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 1);
    let session = open_session(&store);
    let first = block_on(barrier.enter().session(&session)).unwrap();
    let mut leaving = first.leave();
    node.set_mode(FakeMode::Hold);
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    node.respond();
    // The last participant is about to delete the ready key.
    assert!(notify_and_poll(&node, &mut leaving).is_none());
    let late = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    let second = block_on(barrier.enter().session(&session)).unwrap();
    node.hold(late);
    node.respond();
    assert!(notify_and_poll(&node, &mut leaving).unwrap().unwrap());
    assert_eq!(all_keys(&store).len(), 2, "the entry and the new ready key");
    drop(second);
}

/// REC-43: The error states the reason for the rejection, even if the entry could not be deleted in
/// time.
#[test]
fn a_rejected_participant_receives_the_reason() {
    let (node, store) = responding_node();
    let barrier = store.double_barrier("d", 2);
    let session = open_session(&store);
    let [first, second, mut third] = enter_three(&node, &barrier, &session);
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    let error = notify_and_poll(&node, &mut third).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    let deletions: Vec<PendingDeletion> = node.take_keys_to_delete();
    assert_eq!(deletions.len(), 1, "the node deletes the entry later");
    node.set_mode(FakeMode::RespondAtOnce);
    drop((first, second));
}
