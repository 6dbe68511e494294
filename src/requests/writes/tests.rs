use super::*;
use crate::base::ids::{NodeId, Revision};
use crate::error::{ErrorKind, WriteOutcome};
use crate::requests::tests::{AgentTestContext, context};
use crate::state_machine::{Command, decode_command};
use crate::testing::values::at;

fn command() -> EncodedCommand {
    EncodedCommand::new(&Command::Compact { revision: Revision::new(1) })
}

/// Returns pending writes of callers. The first expires after 100 ms, and each other 1 ms later.
fn pending_writes(count: u64) -> (PendingWrites, AgentTestContext) {
    let mut writes = PendingWrites::new();
    let mut cx = context();
    for id in 0..count {
        let owner = WriteOwner::Caller(RequestId(id));
        writes.push(&mut cx, owner, command(), at(100 + id)).unwrap();
    }
    (writes, cx)
}

fn next_sequences(writes: &mut PendingWrites, cx: &mut AgentTestContext) -> Vec<u64> {
    let batch = writes.next_batch(cx, usize::MAX, |_, _| true);
    batch.into_iter().map(|payload| decode_command(payload).unwrap().0.sequence).collect()
}

fn apply(writes: &mut PendingWrites, cx: &AgentTestContext, sequence: u64) -> bool {
    writes.on_applied(cx.now, sequence, CommandResponse::Announced).is_some()
}

#[test]
fn sends_each_write_once_to_each_leader() {
    let (mut writes, mut cx) = pending_writes(3);
    assert_eq!(next_sequences(&mut writes, &mut cx), [1, 2, 3]);
    assert_eq!(next_sequences(&mut writes, &mut cx), [0; 0]);
    assert!(apply(&mut writes, &cx, 2));
    cx.route = 5;
    writes.rewind();
    assert_eq!(next_sequences(&mut writes, &mut cx), [1, 3]);
}

#[test]
fn a_rejected_batch_is_sent_again_and_counts_as_unsent() {
    let (mut writes, mut cx) = pending_writes(3);
    assert_eq!(writes.next_batch(&mut cx, 1, |_, _| true).len(), 1);
    writes.next_batch(&mut cx, usize::MAX, |_, _| true);
    writes.on_batch_rejected();
    cx.now = at(1000);
    let expired = writes.expire(&mut cx);
    let is_unknown = |(_, response): &(WriteOwner, Response)| match response {
        Response::Failed(error) => error.outcome() == WriteOutcome::Unknown,
        other => panic!("{other:?}"),
    };
    let unknown: Vec<bool> = expired.iter().map(is_unknown).collect();
    assert_eq!(unknown, [true, false, false], "INV-6: only the first write was sent to a log");
}

/// INV-6. A write that is sent again can be in one batch with new ones.
#[test]
fn a_rejected_batch_does_not_affect_the_sent_writes_between_its_own() {
    for resent in 0..3 {
        let (mut writes, mut cx) = pending_writes(3);
        writes.next_batch(&mut cx, usize::MAX, |_, _| true);
        writes.on_applied(cx.now, resent + 1, CommandResponse::Postponed);
        writes.resume_postponed(false);
        writes.push(&mut cx, WriteOwner::Caller(RequestId(3)), command(), at(100)).unwrap();
        assert_eq!(next_sequences(&mut writes, &mut cx), [resent + 1, 4]);
        writes.on_batch_rejected();
        let attempts = writes.window.iter().flatten().map(|pending| pending.attempts);
        assert_eq!(Vec::from_iter(attempts), [1, 1, 1, 0]);
        assert_eq!(next_sequences(&mut writes, &mut cx), [resent + 1, 4]);
    }
}

/// Lets time pass, and returns the writes that are sent again.
fn repeated_after(
    writes: &mut PendingWrites,
    cx: &mut AgentTestContext,
    elapsed: Duration,
) -> Vec<u64> {
    cx.now = cx.now.after(elapsed);
    writes.expire_attempts(cx);
    next_sequences(writes, cx)
}

fn log(writes: &mut PendingWrites, cx: &AgentTestContext, sequence: u64) {
    let origin = header_origin(&writes.get(sequence).unwrap().payload).unwrap();
    writes.on_logged(cx.now, &origin);
}

/// LIN-40
#[test]
fn lost_forwards_are_sent_again_once_a_loss_probe_has_arrived() {
    let (mut writes, mut cx) = pending_writes(4);
    next_sequences(&mut writes, &mut cx);
    let half = cx.agent_settings().retry_interval / 2;
    for expected in [&[][..], &[4], &[], &[3]] {
        assert_eq!(repeated_after(&mut writes, &mut cx, half), expected);
    }
    log(&mut writes, &cx, 3);
    assert_eq!(repeated_after(&mut writes, &mut cx, half), [1, 2]);
}

/// LIN-40
#[test]
fn forwards_that_arrive_slowly_are_not_sent_again() {
    let (mut writes, mut cx) = pending_writes(9);
    next_sequences(&mut writes, &mut cx);
    let half = cx.agent_settings().retry_interval / 2;
    for sequence in 1..=9 {
        assert_eq!(repeated_after(&mut writes, &mut cx, half), [0; 0]);
        log(&mut writes, &cx, sequence);
    }
    assert_eq!(repeated_after(&mut writes, &mut cx, half * 100), [0; 0]);
    writes.on_snapshot_installed(|_| None);
    assert_eq!(repeated_after(&mut writes, &mut cx, half).len(), 9, "the log is gone");
}

#[test]
fn one_pending_write_limits_the_writes_after_it() {
    let (mut writes, mut cx) = pending_writes(MAX_WINDOW as u64);
    for sequence in 2..=MAX_WINDOW as u64 {
        apply(&mut writes, &cx, sequence);
    }
    assert!(!writes.push_internal(&mut cx, WriteOwner::Internal, command()));
    apply(&mut writes, &cx, 1);
    assert!(writes.push_internal(&mut cx, WriteOwner::Internal, command()));
}

#[test]
fn every_write_ends_after_the_maximum_wait() {
    let (mut writes, mut cx) = pending_writes(0);
    let far_deadline = at(0).after(Duration::MAX);
    writes.push(&mut cx, WriteOwner::Caller(RequestId(1)), command(), far_deadline).unwrap();
    writes.push(&mut cx, WriteOwner::Internal, command(), at(9)).unwrap();
    writes.next_batch(&mut cx, usize::MAX, |_, _| true);
    cx.now = at(9);
    assert!(cx.start_expiry());
    assert_eq!(writes.expire(&mut cx).len(), 1);
    let pending = (writes.oldest_sequence(), writes.next_sequence());
    assert_eq!(pending, (1, 3), "the first write is pending");
    assert_eq!(cx.deadlines.earliest(), at(0).after(MAX_WAIT));
    cx.now = cx.deadlines.earliest();
    let expired = writes.expire(&mut cx);
    let [(WriteOwner::Caller(RequestId(1)), Response::Failed(error))] = &expired[..] else {
        panic!("{expired:?}")
    };
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::Unknown, "{error}");
    assert_eq!((writes.oldest_sequence(), writes.next_sequence()), (3, 3));
}

/// INV-6. An attempt that a member has refused counts only if its outcome is unknown.
#[test]
fn a_refusal_is_unknown_after_an_attempt_that_may_be_applied() {
    for is_unknown in [false, true] {
        let (mut writes, mut cx) = pending_writes(1);
        next_sequences(&mut writes, &mut cx);
        writes.retry(1, is_unknown);
        assert_eq!(next_sequences(&mut writes, &mut cx), [1]);
        let refused = writes.on_refused(1, Error::invalid("refused"));
        let Some((_, Response::Failed(error))) = refused else { panic!("{refused:?}") };
        assert_eq!((error.outcome() == WriteOutcome::Unknown, writes.len()), (is_unknown, 0));
    }
}

/// BST-22, INV-6. The dedup window of the new member does not know the writes of the old one.
#[test]
fn a_new_member_sends_only_the_writes_of_callers_that_were_never_sent() {
    let (mut writes, mut cx) = pending_writes(3);
    assert!(writes.push_internal(&mut cx, WriteOwner::Announcement, command()));
    writes.push(&mut cx, WriteOwner::Caller(RequestId(4)), command(), at(100)).unwrap();
    // The first write is sent, and the log rejects the second one.
    writes.next_batch(&mut cx, 1, |_, _| true);
    writes.next_batch(&mut cx, 1, |_, _| true);
    writes.on_batch_rejected();
    cx.node = NodeId::new(5);

    let failed = writes.restamp(&cx);
    let [
        (WriteOwner::Caller(RequestId(0)), Response::Failed(sent)),
        (WriteOwner::Announcement, Response::Failed(internal)),
    ] = &failed[..]
    else {
        panic!("{failed:?}")
    };
    assert_eq!(sent.kind(), ErrorKind::Unavailable, "{sent}");
    assert_eq!(sent.outcome(), WriteOutcome::Unknown, "{sent}");
    assert_ne!(internal.outcome(), WriteOutcome::Unknown, "{internal}");
    let batch = writes.next_batch(&mut cx, usize::MAX, |_, _| true);
    let batch: Vec<_> = batch.into_iter().map(|payload| decode_command(payload).unwrap()).collect();
    let compact = Command::Compact { revision: Revision::new(1) };
    assert_eq!(batch, [2, 3, 5].map(|sequence| (cx.origin(sequence, 2), compact.clone())));
    assert!(apply(&mut writes, &cx, 2));
}

#[test]
fn a_write_that_may_not_be_sent_waits_until_a_rewind() {
    let (mut writes, mut cx) = pending_writes(3);
    assert_eq!(writes.next_batch(&mut cx, usize::MAX, |position, _| position > 0).len(), 2);
    assert_eq!(next_sequences(&mut writes, &mut cx), [0; 0]);
    writes.rewind();
    assert_eq!(next_sequences(&mut writes, &mut cx), [1]);
}
