//! Members that need a snapshot at an awkward time.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate::internals::Replica;
use quorate::{Config, KeyRange, Op};

use super::{ELECTION, MemberScenario, with_snapshots};
use crate::{Builder, Seed};

const KEYS: u64 = 100;

/// Creates a cluster that `a` leads, in which an entry makes one change.
fn with_small_steps(change: fn(Config) -> Config) -> MemberScenario {
    let it = MemberScenario::build(Builder::new(Seed::new(7)).max_changes(1), change);
    it.lead("a");
    it
}

fn fill(it: &MemberScenario) {
    let store = it.store("a").unwrap();
    for key in 0..KEYS {
        it.block_on(store.put(format!("k/{key}"), vec![0; 4 << 10])).unwrap().unwrap();
    }
}

fn is_unfinished(replica: &Replica) -> bool {
    replica.machine().unfinished_since().is_some()
}

/// SEL-14. The leader has discarded old entries, and has no snapshot that covers them.
#[test]
fn a_large_delete_ends_if_the_quorum_depends_on_a_member_that_needs_a_new_snapshot() {
    let it = with_small_steps(|config| config.snapshot_log_bytes(1 << 20));
    it.crash("c").unwrap();
    fill(&it);
    it.advance(ELECTION * 40);
    let store = it.store("a").unwrap();
    let delete = store.delete(KeyRange::prefix("k/"));
    it.spawn(async move { drop(delete.await) });
    it.wait_until(|| it.satisfies("a", is_unfinished));
    it.crash("b").unwrap();
    it.start_and_wait("c");
    it.wait_until(|| !it.satisfies("a", is_unfinished));
    assert_eq!(it.block_on(store.range(KeyRange::prefix("k/"))).unwrap().unwrap().count, 0);
    it.settle_with_voters("a b c");
}

/// SEL-14. The member has skipped the first steps, in which the transaction has read.
#[test]
fn a_caller_gets_no_partial_response_if_its_member_installs_a_snapshot_during_its_command() {
    let it = with_small_steps(with_snapshots);
    fill(&it);
    it.advance(ELECTION);
    it.cut_and_drop("a", "c");
    let ops = (Op::get("k/0"), Op::delete(KeyRange::prefix("k/")));
    let (txn, result) = (it.store("c").unwrap().txn().then(ops), Arc::new(Mutex::new(None)));
    let slot = Arc::clone(&result);
    it.spawn(async move {
        let response = txn.timeout(ELECTION * 60).await;
        *slot.lock() = Some(response);
    });
    it.wait_until(|| it.satisfies("a", is_unfinished));
    let first_step = it.inspect("a", |replica| replica.machine().applied().0);
    // The put is postponed, but its entry makes a snapshot due.
    let put = it.store("a").unwrap().put("large", vec![0; 500 << 10]);
    it.spawn(async move { drop(put.await) });
    it.wait_until(|| {
        it.satisfies("a", |replica| replica.inspector().retained_log().snapshot_index > first_step)
    });
    it.crash("b").unwrap();
    it.heal();
    it.wait_until(|| it.satisfies("c", is_unfinished));
    it.wait_until(|| result.lock().is_some());
    let error = result.lock().take().unwrap().unwrap_err();
    assert!(error.to_string().contains("installed a snapshot"), "{error}");
    it.settle_with_voters("a b c");
}

#[test]
fn the_transfer_to_a_member_ends_when_the_member_is_removed() {
    let it = MemberScenario::with(3, with_snapshots);
    it.put("a", 20);
    it.invite("a", "d");
    let transfers =
        || it.inspect("a", |replica| replica.inspector().retained_log().outgoing_transfers);
    it.wait_until(|| transfers() == 1);
    it.cut_and_drop("a", "d");
    it.remove("a", "d");
    assert_eq!(transfers(), 0);
    it.settle_with_voters("a b c");
}
