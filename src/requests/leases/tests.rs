//! Tests of managed leases, of batched renewals and of pending deletions.

use std::collections::BTreeSet;

use super::*;
use crate::base::ids::Revision;
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;
use crate::requests::PendingDeletion;
use crate::requests::leases::holders::MAX_PENDING_DELETION_BYTES;
use crate::requests::leases::pending_deletions::MAX_PROPOSED;
use crate::requests::leases::renewals::MAX_COARSE_LEASES;
use crate::requests::tests::{AgentTestContext, context};
use crate::requests::{MAX_PENDING_DELETIONS, ManagedLeaseId};
use crate::state_machine::EncodedCommand;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, TxnCommand,
};
use crate::testing::values::at;

fn new_leases() -> LeaseAgent {
    LeaseAgent::new(Duration::from_millis(100))
}

// ---- managed leases and renewals

fn terms() -> LeaseTerms {
    LeaseTerms { ttl: 9_000, granted_at: Index::new(3), scope: Bytes::new(), is_tied: false }
}

fn manage(leases: &mut LeaseAgent, now: Instant) -> Arc<ManagedLease> {
    leases.managed.add(LeaseId::new(7), terms(), now, Duration::ZERO, &leases.holders)
}

/// LSE-26
#[test]
fn managed_leases_are_limited_and_a_release_frees_a_slot() {
    let mut leases = new_leases();
    let mut cx = context();
    let mut writes = PendingWrites::new();
    while leases.managed.reserve_slot() {}
    assert_eq!(leases.managed.len(), MAX_MANAGED_LEASES);
    leases.managed.free_slot();
    let holder = manage(&mut leases, at(1));
    assert!(!leases.managed.reserve_slot());
    holder.release(at(1));
    leases.process_releases();
    assert!(leases.managed.reserve_slot(), "the slot is free before the next renewal");
    assert_eq!((leases.managed.next_due(), writes.len()), (None, 0));
    let holder = manage(&mut leases, at(1));
    holder.end(at(1));
    holder.revoke_later();
    leases.maintain(&mut cx, &mut writes);
    assert_eq!(writes.len(), 1, "the lease is revoked");
}

/// LSE-39
#[test]
fn no_ttl_is_renewed_late_or_much_more_often() {
    for ttl in (300..40_000).step_by(30) {
        let LeaseAgent { mut managed, holders, .. } = new_leases();
        let terms = LeaseTerms { ttl, ..terms() };
        let id = managed.add(LeaseId::new(7), terms, at(ttl), Duration::ZERO, &holders).id();
        let [_, second, third] = [(); 3].map(|()| {
            let due = managed.next_due().unwrap();
            managed.on_renewed(id.lease, id.number, due, due);
            due
        });
        let longest = Duration::from_millis(ttl / 3);
        let max_loss = (longest / 8).max(Duration::from_millis(100));
        let interval = third.since(second);
        assert!(interval <= longest && longest <= interval + max_loss, "{ttl}: {interval:?}");
    }
}

/// LSE-39
#[test]
fn an_agent_with_very_many_leases_spreads_their_renewals() {
    let mut leases = new_leases();
    for _ in 0..=MAX_COARSE_LEASES {
        manage(&mut leases, at(1_750));
    }
    assert_eq!(leases.managed.next_due(), Some(at(4_000)));
    manage(&mut leases, at(750));
    assert_eq!(leases.managed.next_due(), Some(at(3_700)));
}

/// Queues keep-alives. The request of lease `n` has the id `n`, and expires after `n` × 10 ms.
fn keep_alive(leases: &mut LeaseAgent, cx: &mut AgentTestContext, ids: &[u64]) {
    for id in ids {
        leases.keep_alive(cx, RequestId(*id), LeaseId::new(*id), at(id * 10));
    }
}

/// LSE-12
#[test]
fn waiting_renewals_form_one_write() {
    let mut leases = new_leases();
    let mut cx = context();
    let mut writes = PendingWrites::new();
    keep_alive(&mut leases, &mut cx, &[7, 9, 7]);
    leases.maintain(&mut cx, &mut writes);
    assert_eq!(writes.len(), 1);
    keep_alive(&mut leases, &mut cx, &[4]);
    leases.maintain(&mut cx, &mut writes);
    assert_eq!(writes.len(), 2);
    let renewed = vec![Some(terms()), None, Some(terms())];
    let response = Response::Applied(CommandResponse::Renewed(renewed));
    leases.complete_renewals(&mut cx, vec![1, 2, 3], &response);
    assert_eq!(cx.take_responded(), [7, 9, 7]);
    leases.complete_renewals(&mut cx, vec![1, 2, 3], &response);
    assert_eq!(cx.take_responded(), [0; 0], "a renewal gets one response");
}

#[test]
fn a_renewal_expires_in_every_state_and_the_others_keep_their_positions() {
    let mut leases = new_leases();
    let mut cx = context();
    let mut writes = PendingWrites::new();
    keep_alive(&mut leases, &mut cx, &[1, 2]);
    leases.maintain(&mut cx, &mut writes);
    keep_alive(&mut leases, &mut cx, &[1]);
    cx.now = at(9);
    assert!(!cx.start_expiry());
    cx.now = at(10);
    assert!(cx.start_expiry());
    leases.expire(&mut cx);
    let unknown = cx.responses.drain(..).map(|(_, response)| match response {
        Response::Failed(error) => error.outcome() == WriteOutcome::Unknown,
        other => panic!("{other:?}"),
    });
    assert_eq!(unknown.collect::<Vec<_>>(), [true, false], "the second one was not sent");
    assert_eq!(cx.deadlines.earliest(), at(20));
    let ttls = vec![None, Some(terms())];
    leases.complete_renewals(
        &mut cx,
        vec![1, 2],
        &Response::Applied(CommandResponse::Renewed(ttls)),
    );
    let Some((RequestId(2), response)) = cx.responses.pop() else { panic!("no response") };
    assert!(matches!(response, Response::Applied(CommandResponse::Renewed(_))), "{response:?}");
}

// ---- pending deletions

/// Returns the deletion of the generation of `key` that was created at revision `since`.
fn deletion(key: &str, since: u64) -> Command {
    let range = KeyRange::key(key.to_owned());
    let operator = CompareOperator::Equal;
    let target = CompareTarget::CreateRevision(Revision::new(since));
    let compares = vec![CompareCondition { range: range.clone(), operator, target }];
    let success = vec![OpCommand::Delete(DeleteCommand { range, prev: false })];
    Command::Txn(TxnCommand { compares, success, failure: Vec::new() })
}

/// The pending deletions of a node, and the holder that reports them.
struct Deletions {
    holder: ManagedLease,
    pending: PendingDeletions,
}

impl Deletions {
    fn new() -> Self {
        let holders = Arc::default();
        let id = ManagedLeaseId { lease: LeaseId::new(1), grant_index: Index::new(4), number: 9 };
        let holder = ManagedLease::new(id, Bytes::new(), Duration::ZERO, at(0), &holders);
        Self { holder, pending: PendingDeletions::new(&holders) }
    }

    fn report(&self, key: &str, since: u64, key_exists: bool) {
        let command = deletion(key, since);
        self.holder.holders.delete_later(PendingDeletion::new(command, key_exists));
    }

    /// Reports deletions of existing keys, and returns all that may be proposed now.
    fn add(&mut self, keys: impl IntoIterator<Item = String>) -> Vec<Bytes> {
        for key in keys {
            self.report(&key, 5, true);
        }
        self.pending.add_reported(1);
        std::iter::from_fn(|| self.pending.next_write(1)).collect()
    }
}

/// REC-12
#[test]
fn a_deletion_is_proposed_once_at_a_time_until_it_is_applied() {
    let mut deletions = Deletions::new();
    let key = || ["a".to_owned()];
    let mut proposed = deletions.add(["a", "a"].map(str::to_owned));
    for _ in 0..3 {
        assert_eq!(proposed.len(), 1);
        assert!(deletions.add(key()).is_empty(), "it is already proposed");
        deletions.pending.finish(proposed.remove(0), false);
        proposed.extend(deletions.pending.next_write(1));
    }
    deletions.pending.finish(proposed.remove(0), true);
    assert!(deletions.pending.next_write(1).is_none() && deletions.pending.is_empty());
    assert_eq!(deletions.add(key()).len(), 1, "the same deletion may be added again later");
}

/// Deletions of two generations differ, whether they are added together or not.
#[test]
fn each_generation_of_a_key_has_its_own_deletion() {
    let mut deletions = Deletions::new();
    deletions.report("a", 5, true);
    let mut proposed = Vec::new();
    for since in [7, 9] {
        deletions.report("a", since, true);
        proposed.extend(deletions.add([]));
    }
    let proposed: BTreeSet<Bytes> = proposed.into_iter().collect();
    assert_eq!(proposed, [5, 7, 9].map(|since| deletion("a", since).encode().freeze()).into());
}

/// REC-10
#[test]
fn the_number_of_proposed_deletions_is_limited() {
    let mut deletions = Deletions::new();
    let mut proposed = deletions.add((0..=MAX_PROPOSED).map(|key| key.to_string()));
    assert_eq!((proposed.len(), deletions.pending.proposed()), (MAX_PROPOSED, MAX_PROPOSED));
    deletions.pending.finish(proposed.remove(0), true);
    assert!(deletions.pending.next_write(1).is_some());
}

/// REC-10
#[test]
fn the_size_of_proposed_deletions_is_limited() {
    let mut deletions = Deletions::new();
    let mut first = deletions.add(["a".repeat(2 << 20)]);
    let others = ["b", "c", "d"].map(|key| key.repeat(200 << 10));
    assert!(deletions.add(others).is_empty(), "a deletion above the limit is proposed alone");
    deletions.pending.finish(first.remove(0), true);
    let mut proposed = deletions.add([]);
    assert_eq!(proposed.len(), 2, "each deletion contains its key twice");
    deletions.pending.finish(proposed.remove(0), true);
    assert!(deletions.pending.next_write(1).is_some());
}

/// REC-10: Write 2 creates the key and times out. The deletion waits for writes 1 and 3.
#[test]
fn a_deletion_waits_for_the_write_that_may_create_its_key() {
    let mut deletions = Deletions::new();
    let mut cx = context();
    let mut writes = PendingWrites::new();
    let any_write = || EncodedCommand::new(&Command::Compact { revision: Revision::new(1) });
    for deadline in [500, 100, 900] {
        writes.push(&mut cx, WriteOwner::Internal, any_write(), at(deadline)).unwrap();
    }
    cx.now = at(100);
    assert_eq!(writes.expire(&mut cx).len(), 1);
    deletions.report("a", 5, false);
    deletions.pending.add_reported(writes.next_sequence());
    // Writes that are accepted later do not delay the deletion.
    writes.push(&mut cx, WriteOwner::Internal, any_write(), at(9000)).unwrap();
    assert_eq!(deletions.pending.next_write(writes.oldest_sequence()), None, "1 and 3 are pending");
    cx.now = at(500);
    writes.expire(&mut cx);
    assert_eq!(deletions.pending.next_write(writes.oldest_sequence()), None, "3 is pending");
    cx.now = at(900);
    writes.expire(&mut cx);
    assert!(deletions.pending.next_write(writes.oldest_sequence()).is_some());
    assert!(writes.oldest_sequence() > 2, "the watermark of the deletion");
}

/// REC-10
#[test]
fn the_number_of_pending_deletions_is_limited() {
    let mut deletions = Deletions::new();
    for key in 0..MAX_PENDING_DELETIONS {
        assert!(deletions.holder.holders.check_pending_deletions().is_ok());
        deletions.report(&key.to_string(), 5, true);
    }
    let error = deletions.holder.holders.check_pending_deletions().unwrap_err().to_string();
    assert_eq!(error, "too many pending key deletions: 65536 (limit 65536)");
    let mut proposed = deletions.add([]);
    assert!(
        deletions.holder.holders.check_pending_deletions().is_err(),
        "reported, but not deleted"
    );
    // A duplicate counts toward the limit only until `add_reported` discards it.
    deletions.add(["7", "7"].map(str::to_owned));
    deletions.pending.finish(proposed.remove(0), true);
    assert!(deletions.holder.holders.check_pending_deletions().is_ok());
}

/// REC-10: A few deletions reach the size limit if their keys are as long as a request allows.
#[test]
fn the_size_of_pending_deletions_is_limited() {
    let mut deletions = Deletions::new();
    let long = "k".repeat(480 << 10);
    let key = |number| format!("{long}{number:02}");
    let bytes = deletion(&key(0), 5).encode().len();
    let most = MAX_PENDING_DELETION_BYTES.div_ceil(bytes);
    for number in 0..most {
        assert!(deletions.holder.holders.check_pending_deletions().is_ok(), "{number}");
        deletions.report(&key(number), 5, true);
    }
    let error = deletions.holder.holders.check_pending_deletions().unwrap_err();
    let text = format!("{} bytes (limit 67108864)", most * bytes);
    assert!(error.kind() == ErrorKind::Overloaded && error.to_string().ends_with(&text), "{error}");
    // A duplicate takes space only until `add_reported` discards it.
    let mut proposed = deletions.add([]);
    deletions.add([key(7)]);
    let error = deletions.holder.holders.check_pending_deletions().unwrap_err();
    assert!(error.to_string().ends_with(&text), "{error}");
    deletions.pending.finish(proposed.remove(0), false);
    assert!(deletions.holder.holders.check_pending_deletions().is_err(), "it is not deleted yet");
    let proposed = deletions.pending.next_write(1).unwrap();
    deletions.pending.finish(proposed, true);
    assert!(deletions.holder.holders.check_pending_deletions().is_ok());
}

#[test]
fn each_of_several_closes_learns_that_the_sessions_have_ended() {
    let mut leases = new_leases();
    let mut cx = context();
    for number in [1, 2] {
        leases.end_sessions(&mut cx, RequestId(number));
    }
    leases.respond_if_sessions_ended(&mut cx, false);
    assert_eq!(cx.responses.len(), 2);
}
