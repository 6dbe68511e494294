//! Requests that examine many keys. The tests count log entries and polls, not time.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::Scenario;
use quorate::{Compare, KeyRange, Op, Result, Store};
use quorate_sim::{Builder, Seed};

fn jobs() -> KeyRange {
    KeyRange::prefix("jobs/")
}

/// Creates a cluster with `keys` keys, in which a log entry examines up to `16 * max_changes` keys.
fn filled(max_changes: usize, keys: usize, value: &[u8]) -> (Scenario, Store) {
    let scenario = Scenario::of(Builder::new(Seed::new(7)).max_changes(max_changes));
    let store = scenario.store(&scenario.leader);
    for key in 0..keys {
        scenario.wait(store.put(format!("jobs/{key}"), value.to_vec())).unwrap();
    }
    (scenario, store)
}

/// Runs a put guarded by `condition`, which must hold, and returns how many log entries it takes.
fn count_entries(scenario: &Scenario, store: &Store, condition: Compare) -> u64 {
    let applied = || {
        let index = scenario
            .cluster
            .with_machine(&scenario.leader, |node| node.core().unwrap().machine().applied().0);
        index.unwrap().get()
    };
    let before = applied();
    let txn = store.txn().when(condition).then(Op::put("k", ""));
    assert!(scenario.wait(txn).unwrap().succeeded());
    applied() - before
}

/// Returns the number of polls that a call needs after its node has responded.
fn count_polls<T>(scenario: &Scenario, call: impl Future<Output = Result<T>>) -> usize {
    let mut call = pin!(call);
    let mut context = Context::from_waker(Waker::noop());
    assert!(call.as_mut().poll(&mut context).is_pending());
    scenario.run(Duration::from_secs(1));
    for polls in 1..100 {
        if let Poll::Ready(result) = call.as_mut().poll(&mut context) {
            result.unwrap();
            return polls;
        }
    }
    panic!("the call is not complete after 100 polls");
}

/// Returns 100 reads of all keys.
///
/// If the store has 100 keys, the caller's thread runs the reads in three parts, and yields between
/// them.
fn many_reads() -> Vec<Op> {
    (0..100).map(|_| Op::range(jobs())).collect()
}

/// SEL-15
#[test]
fn a_condition_on_many_keys_takes_several_entries() {
    let (scenario, store) = filled(1, 100, b"");
    let entries = count_entries(&scenario, &store, Compare::version(jobs()).equals(1));
    assert!(entries >= 100 / 16, "{entries} entries");
}

/// SEL-15
#[test]
fn a_condition_on_large_values_takes_several_entries() {
    let value = vec![7_u8; 16 << 10];
    let (scenario, store) = filled(1, 8, &value);
    let entries = count_entries(&scenario, &store, Compare::value(jobs()).equals(value));
    assert!(entries >= 8, "{entries} entries");
}

/// SEL-16
#[test]
fn large_reads_let_other_tasks_run() {
    let (scenario, store) = filled(10, 100, b"");
    assert!(count_polls(&scenario, store.txn().then(many_reads())) > 1);
}

/// TXN-22
#[test]
fn the_caller_runs_the_large_reads_of_a_write() {
    let (scenario, store) = filled(10, 100, b"");
    assert!(count_polls(&scenario, store.txn().then((Op::put("k", ""), many_reads()))) > 1);
}
