//! Requests that are dropped, time out or fail while an item is being taken.

use bytes::Bytes;

use super::*;
use crate::api::tests::fake::FakeNode;
use crate::backend::{Backend, Request, Submission};
use crate::ids::{BootId, Incarnation, NodeId};
use crate::managed_lease::{MAX_PENDING_DELETIONS, PendingDeletion};
use crate::state_machine::txn::PutCommand;
use crate::state_machine::{Command, Origin, decode_command, set_origin};

#[test]
fn a_claim_of_a_dropped_request_is_released() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    let session = open_session(&store);
    // The claim is applied, but the caller does not receive the response.
    node.set_mode(FakeMode::Hold);
    let mut claim = queue.claim(&session);
    assert!(poll_once(&mut claim).is_none());
    drop(claim);
    let requests = node.take_held();
    assert_eq!(requests.len(), 1, "no deletion before the claim is known to exist");
    node.hold(requests);
    node.respond();
    assert_eq!(all_keys(&store).len(), 2);
    node.respond();
    assert_eq!(all_keys(&store).len(), 1);
    // The claim is also released if its session has ended without revoking the lease, and if the
    // queue handle was dropped.
    let mut claim = queue.claim(&session);
    assert!(poll_once(&mut claim).is_none());
    session.orphan();
    assert!(poll_once(&mut claim).unwrap().unwrap_err().is_lost());
    drop((claim, queue));
    node.respond();
    assert_eq!(all_keys(&store).len(), 2);
    node.respond();
    assert_eq!(all_keys(&store).len(), 1);
}

/// REC-40: The node deletes a claim with an unknown outcome once the claim can no longer be
/// created.
#[test]
fn the_node_deletes_a_claim_with_an_unknown_outcome() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    let session = open_session(&store);
    // The claim is applied, but its response reports an unknown outcome. In the second iteration,
    // the caller drops the request before the response arrives.
    for is_abandoned in [false, true] {
        node.set_mode(FakeMode::Hold);
        let mut claim = queue.claim(&session);
        assert!(poll_once(&mut claim).is_none());
        node.set_response(FakeResponse::UnknownOutcome);
        let waits = (!is_abandoned).then_some(claim);
        node.take_log();
        node.respond();
        assert!(waits.is_none_or(|mut it| poll_once(&mut it).unwrap().unwrap_err().is_unknown()));
        node.set_response(FakeResponse::Normal);
        node.set_mode(FakeMode::RespondAtOnce);
        assert!(node.take_log().iter().all(|line| !line.starts_with("write")));
        assert_eq!(all_keys(&store).len(), 2);
        let deletions = node.take_keys_to_delete();
        assert!(deletions.len() == 1 && !deletions[0].key_exists, "{deletions:?}");
        node.apply_write(&deletions[0].command);
        assert_eq!(all_keys(&store).len(), 1);
    }
}

/// Runs an attempt with an unknown outcome. Returns its command and the deletion that it scheduled.
fn claim_with_unknown_outcome(
    node: &FakeNode,
    queue: &Queue,
    session: &Session,
) -> (Command, PendingDeletion) {
    node.set_mode(FakeMode::Hold);
    let mut claim = queue.claim(session);
    assert!(poll_once(&mut claim).is_none());
    let mut requests = node.take_held();
    let Some(Submission { request: Request::Write(mut payload), response, .. }) = requests.pop()
    else {
        panic!("{requests:?}")
    };
    let (member, incarnation) = (NodeId::new(7), Incarnation::new(1));
    set_origin(
        &mut payload,
        &Origin { node: member, incarnation, boot: BootId::new(1), sequence: 1, watermark: 0 },
    );
    drop(response);
    assert!(poll_once(&mut claim).unwrap().unwrap_err().is_unknown());
    node.set_mode(FakeMode::RespondAtOnce);
    let mut deletions = node.take_keys_to_delete();
    assert!(deletions.len() == 1 && !deletions[0].key_exists, "{deletions:?}");
    (decode_command(payload.freeze()).unwrap().1, deletions.remove(0))
}

/// REC-40: Each attempt has its own claim ID, and never deletes the claim of another attempt, even
/// if both have the same session.
#[test]
fn an_attempt_deletes_only_its_own_claim() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    let (session, other) = (open_session(&store), open_session(&store));
    // Two attempts for the same item have unknown outcomes. Each deletion affects only its own
    // claim.
    let attempts = [(); 2].map(|()| claim_with_unknown_outcome(&node, &queue, &session));
    assert_ne!(attempts[0].1, attempts[1].1);
    for (command, deletion) in &attempts {
        node.apply_write(command);
        assert_eq!(all_keys(&store).len(), 2, "a late copy of the claim is applied");
        attempts.iter().filter(|it| it.1 != *deletion).for_each(|(_, deletion)| {
            node.apply_write(&deletion.command);
        });
        assert_eq!(all_keys(&store).len(), 2);
        node.apply_write(&deletion.command);
        assert_eq!(all_keys(&store).len(), 1);
    }
    // The deletions do not affect a successful claim of the same item with the same session.
    let claimed = block_on(queue.claim(&session)).unwrap();
    for (command, deletion) in &attempts {
        node.apply_write(command);
        node.apply_write(&deletion.command);
        assert!(!claimed.is_lost());
    }
    block_on(claimed.release()).unwrap();
    // A deletion does not affect a claim with the same ID but another lease.
    let claim_id = Bytes::from(format!("7-{:x}", node.lease_releases().unique_number(0) + 1));
    let (_, deletion) = claim_with_unknown_outcome(&node, &queue, &session);
    let claim = Bytes::from(all_keys(&store)[0].replace("q/", "q/~"));
    node.apply_write(&Command::Put(PutCommand {
        lease: other.lease(),
        ..PutCommand::new(claim, claim_id.clone())
    }));
    assert!(
        format!("{deletion:?}").contains(&format!("{claim_id:?}")),
        "{claim_id:?}, {deletion:?}"
    );
    node.apply_write(&deletion.command);
    assert_eq!(all_keys(&store).len(), 2, "the claim of the other session remains");
}

/// A lease can outlast its process. If a new claim had the ID of an old one, a late deletion would
/// release the wrong item.
#[test]
fn a_restarted_member_uses_new_claim_ids() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    let revisions = [(); 100].map(|()| enqueue(&queue, "a"));
    // The node has returned fewer numbers than there are revisions, as after a restart.
    let (_, deletion) = claim_with_unknown_outcome(&node, &queue, &open_session(&store));
    let number = node.lease_releases().unique_number(0) - 1;
    assert!(format!("{deletion:?}").contains(&format!("7-{number:x}")), "{deletion:?}");
    assert!(number >= revisions[99].get(), "{number}");
}

/// REC-40: The request claims the first item that exists when it is applied. The deletion must find
/// it.
#[test]
fn an_attempt_releases_whichever_item_it_claimed() {
    let (node, store) = responding_node();
    let (queue, scoped) = (store.queue("s/q"), store.scoped("s/").queue("q"));
    for value in ["a", "b"] {
        enqueue(&queue, value);
    }
    let session = open_session(&store);
    let (command, deletion) = claim_with_unknown_outcome(&node, &scoped, &session);
    assert_eq!(try_value(&queue).as_deref(), Some("a"));
    node.apply_write(&command);
    assert_eq!(try_value(&queue), None, "the second item is claimed");
    node.apply_write(&deletion.command);
    assert_eq!(try_value(&queue).as_deref(), Some("b"));
}

/// REC-40, REC-10: the number of pending deletions is limited, so that they do not exhaust the
/// memory.
#[test]
fn too_many_pending_deletions_reject_new_claims() {
    let (node, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    enqueue(&queue, "a");
    for number in 0..MAX_PENDING_DELETIONS as u64 {
        let command = Command::Compact { revision: Revision::new(number) };
        node.managed_leases()[0]
            .releases
            .delete_later(PendingDeletion { command, key_exists: true });
    }
    assert!(block_on(queue.claim(&session)).unwrap_err().is_overloaded());
    assert!(block_on(queue.try_claim(&session)).unwrap_err().is_overloaded());
    assert!(block_on(store.lock("l").acquire(&session)).unwrap_err().is_overloaded());
    assert_eq!(all_keys(&store).len(), 1);
    assert_eq!(try_value(&queue).as_deref(), Some("a"), "a dequeue needs no deletion");
}

/// A request that is pending at the timeout may have taken effect, also if the call is blocking.
#[test]
fn a_timeout_during_an_attempt_has_an_unknown_outcome() {
    let (node, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    let second = Duration::from_secs(1);
    let none = queue.dequeue().wait_timeout(second).unwrap_err();
    assert!(none.is_timeout() && !none.is_unknown(), "there was no item to request");
    for value in ["a", "b"] {
        enqueue(&queue, value);
    }
    node.set_mode(FakeMode::Hold);
    let mut dequeue = queue.dequeue().timeout(second);
    assert!(poll_once(&mut dequeue).is_none());
    node.advance_clock(second);
    let late = poll_once(&mut dequeue).unwrap().unwrap_err();
    assert!(late.is_timeout() && late.is_unknown(), "{late}");
    let late = queue.claim(&session).wait_timeout(second).unwrap_err();
    assert!(late.is_timeout() && late.is_unknown(), "{late}");
    node.respond();
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(all_keys(&store).len(), 1, "one item is dequeued, and none is claimed");
    assert_eq!(try_value(&queue).as_deref(), Some("a"), "the next consumer receives it");
    assert_eq!(try_value(&queue).as_deref(), Some("b"));
}

/// A consumer that resumes the attempt of another one does not receive the error of that attempt.
#[test]
fn the_error_of_an_abandoned_attempt_is_not_reported() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    for now_or_wait in [false, true] {
        node.set_mode(FakeMode::Hold);
        let mut gone = queue.dequeue();
        assert!(poll_once(&mut gone).is_none());
        drop(gone);
        node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
        node.respond();
        node.set_response(FakeResponse::Normal);
        node.set_mode(FakeMode::RespondAtOnce);
        let next = if now_or_wait { try_next(&queue) } else { block_on(queue.dequeue()).ok() };
        assert_eq!(&next.unwrap().value[..], b"a");
        enqueue(&queue, "a");
    }
}

/// A node that shuts down sends no response, and must not leave other consumers waiting.
#[test]
fn an_abandoned_attempt_without_a_response_does_not_block_other_consumers() {
    let (node, store) = responding_node();
    let queue = store.queue("q");
    enqueue(&queue, "a");
    node.set_mode(FakeMode::Hold);
    let mut gone = queue.dequeue();
    assert!(poll_once(&mut gone).is_none());
    drop(gone);
    let mut next = queue.try_dequeue();
    assert!(poll_once(&mut next).is_none());
    drop(node.take_held());
    node.set_mode(FakeMode::RespondAtOnce);
    assert!(poll_once(&mut next).unwrap().unwrap_err().is_closed());
    assert_eq!(try_value(&queue).as_deref(), Some("a"));
}

#[test]
fn a_claim_whose_key_was_deleted_is_not_valid() {
    let (node, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    enqueue(&queue, "a");
    let claimed = block_on(queue.claim(&session)).unwrap();
    let now = node.clock_start;
    assert!(claimed.valid_until() > now && !claimed.is_lost());
    block_on(store.delete(all_keys(&store)[1].clone())).unwrap();
    assert!(claimed.valid_until() <= now && claimed.is_lost());
}

/// REC-40: If the release of a dropped claim is rejected or fails, the node retries it.
#[test]
fn a_failed_release_is_repeated() {
    let (node, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    enqueue(&queue, "a");
    let claim = || block_on(queue.claim(&session)).unwrap();
    let free = || {
        assert_eq!(all_keys(&store).len(), 2);
        let deletions = node.take_keys_to_delete();
        assert!(deletions.len() == 1 && deletions[0].key_exists, "{deletions:?}");
        node.apply_write(&deletions[0].command);
        assert_eq!(all_keys(&store).len(), 1);
    };
    // The mailbox is full.
    let claimed = claim();
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    drop(claimed);
    node.set_mode(FakeMode::RespondAtOnce);
    free();
    // The window of proposals is full, or the write times out.
    for kind in [ErrorKind::Overloaded, ErrorKind::Timeout] {
        let claimed = claim();
        node.set_response(FakeResponse::Fail(kind));
        node.take_log();
        drop(claimed);
        assert_eq!(node.take_log(), ["write, 5s, Async"], "with the usual timeout");
        node.set_response(FakeResponse::Normal);
        free();
    }
    // A caller that waits for the release receives the error, and the node retries the release.
    let claimed = claim();
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    assert!(block_on(claimed.release()).unwrap_err().is_timeout());
    node.set_response(FakeResponse::Normal);
    free();
    // The node also retries the release of a claim whose request was dropped.
    node.set_mode(FakeMode::Hold);
    let mut abandoned = queue.claim(&session);
    assert!(poll_once(&mut abandoned).is_none());
    drop(abandoned);
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    free();
    // A release that succeeds leaves no pending deletion.
    drop(claim());
    assert!(all_keys(&store).len() == 1 && node.take_keys_to_delete().is_empty());
}

/// REC-40: A claim cannot resume an abandoned dequeue, and does not block a dequeue that can.
#[test]
fn the_next_dequeue_resumes_an_abandoned_one_despite_earlier_claims() {
    let (node, store) = responding_node();
    let (queue, session) = (store.queue("q"), open_session(&store));
    enqueue(&queue, "a");
    node.set_mode(FakeMode::Hold);
    let mut first = queue.dequeue();
    assert!(poll_once(&mut first).is_none());
    let mut claims = queue.claim(&session);
    let mut second = queue.dequeue();
    assert!(poll_once(&mut claims).is_none() && poll_once(&mut second).is_none());
    drop(first);
    node.respond();
    assert!(poll_once(&mut claims).is_none());
    assert_eq!(poll_once(&mut second).unwrap().unwrap().value, "a");
}
