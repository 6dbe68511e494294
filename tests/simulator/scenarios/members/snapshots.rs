//! Members that need a snapshot during a multi-step command, or while they are being removed.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate::internals::Core;
use quorate::{Config, KeyRange, Op};

use super::{ELECTION, MemberScenario, with_snapshots};
use quorate_sim::{Builder, Seed};

const KEYS: u64 = 100;

/// Creates a cluster that `a` leads, in which each log entry changes at most one key.
fn with_small_steps(change: fn(Config) -> Config) -> MemberScenario {
    let scenario = MemberScenario::build(Builder::new(Seed::new(7)).max_changes(1), change);
    scenario.lead("a");
    scenario
}

fn put_keys(scenario: &MemberScenario) {
    let store = scenario.store("a").unwrap();
    for key in 0..KEYS {
        scenario.block_on(store.put(format!("k/{key}"), vec![0; 4 << 10])).unwrap().unwrap();
    }
}

fn has_unfinished_command(core: &Core) -> bool {
    core.machine().unfinished_since().is_some()
}

/// SEL-14. The leader has discarded old entries, and has no snapshot that covers them.
#[test]
fn a_large_delete_ends_if_the_quorum_depends_on_a_member_that_needs_a_new_snapshot() {
    let scenario = with_small_steps(|config| config.snapshot_log_bytes(1 << 20));
    scenario.crash("c").unwrap();
    put_keys(&scenario);
    scenario.advance(ELECTION * 40);
    let store = scenario.store("a").unwrap();
    let delete = store.delete(KeyRange::prefix("k/"));
    scenario.spawn(async move {
        let _ = delete.await;
    });
    scenario.wait_until(|| scenario.satisfies("a", has_unfinished_command));
    scenario.crash("b").unwrap();
    scenario.start_and_wait("c");
    scenario.wait_until(|| !scenario.satisfies("a", has_unfinished_command));
    assert_eq!(scenario.block_on(store.range(KeyRange::prefix("k/"))).unwrap().unwrap().count, 0);
    scenario.settle_with_voters("a b c");
}

/// SEL-14. The caller's member installs a snapshot, so it never executes the transaction's read.
#[test]
fn a_caller_gets_no_partial_response_if_its_member_installs_a_snapshot_during_its_command() {
    let scenario = with_small_steps(with_snapshots);
    put_keys(&scenario);
    scenario.advance(ELECTION);
    scenario.cut_and_drop("a", "c");
    let ops = (Op::get("k/0"), Op::delete(KeyRange::prefix("k/")));
    let txn = scenario.store("c").unwrap().txn().then(ops);
    let result = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&result);
    scenario.spawn(async move {
        let response = txn.timeout(ELECTION * 60).await;
        *slot.lock() = Some(response);
    });
    scenario.wait_until(|| scenario.satisfies("a", has_unfinished_command));
    let first_step = scenario.inspect("a", |core| core.machine().applied().0);
    // This put waits for the transaction, but its log entry is large enough to trigger a snapshot.
    let put = scenario.store("a").unwrap().put("large", vec![0; 500 << 10]);
    scenario.spawn(async move {
        let _ = put.await;
    });
    scenario.wait_until(|| {
        scenario.satisfies("a", |core| {
            core.inspector().retained_log().unwrap().snapshot_index > first_step
        })
    });
    scenario.crash("b").unwrap();
    scenario.heal();
    scenario.wait_until(|| scenario.satisfies("c", has_unfinished_command));
    scenario.wait_until(|| result.lock().is_some());
    let error = result.lock().take().unwrap().unwrap_err();
    assert!(error.to_string().contains("installed a snapshot"), "{error}");
    scenario.settle_with_voters("a b c");
}

#[test]
fn the_transfer_to_a_member_ends_when_the_member_is_removed() {
    let scenario = MemberScenario::with(3, with_snapshots);
    scenario.put("a", 20);
    scenario.invite("a", "d");
    let transfers = || {
        scenario.inspect("a", |core| core.inspector().retained_log().unwrap().outgoing_transfers)
    };
    scenario.wait_until(|| transfers() == 1);
    scenario.cut_and_drop("a", "d");
    scenario.remove("a", "d");
    assert_eq!(transfers(), 0);
    scenario.settle_with_voters("a b c");
}
