//! Calls that are dropped while their write is pending, or before they have seen its response.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::Scenario;
use quorate::{KeyRange, Store};

/// Enough time to commit a write and a second write that undoes it.
const CLEANUP: Duration = Duration::from_secs(1);

const ITEMS: [&str; 3] = ["a", "b", "c"];

fn poll_once<F: Future + Unpin>(call: &mut F) -> Poll<F::Output> {
    Pin::new(call).poll(&mut Context::from_waker(Waker::noop()))
}

/// Creates a cluster whose queue `q` contains [`ITEMS`]. Returns the store of a follower.
fn with_items() -> (Scenario, Store) {
    let scenario = Scenario::new();
    let store = scenario.store(&scenario.others[0]);
    for value in ITEMS {
        scenario.wait(store.queue("q").enqueue(value)).unwrap();
    }
    (scenario, store)
}

/// REC-48
#[test]
fn the_item_of_a_dropped_dequeue_returns_to_its_position() {
    for dropped_after in [Duration::ZERO, CLEANUP] {
        let (scenario, store) = with_items();
        let mut dequeue = store.queue("q").dequeue();
        assert!(poll_once(&mut dequeue).is_pending());
        scenario.run(dropped_after);
        drop(dequeue);
        scenario.run(CLEANUP);
        let queue = scenario.store(&scenario.others[1]).queue("q");
        for value in ITEMS {
            let item = scenario.wait(queue.try_dequeue()).unwrap().expect("an item is lost");
            assert_eq!(item.value, value, "dropped after {dropped_after:?}");
        }
    }
}

/// REC-48: The loop behaves like a `select!` that races a dequeue on a new handle against a 1 ms
/// timer.
#[test]
fn a_loop_that_drops_each_pending_dequeue_receives_all_items() {
    let (scenario, store) = with_items();
    let mut values = Vec::new();
    for _ in 0..500 {
        if let Poll::Ready(item) = poll_once(&mut store.queue("q").dequeue()) {
            values.push(item.unwrap().value);
        }
        scenario.run(Duration::from_millis(1));
    }
    assert_eq!(values, ITEMS);
}

/// REC-37
#[test]
fn a_dropped_hold_is_undone() {
    let scenario = Scenario::new();
    let store = scenario.store(&scenario.others[0]);
    let before = scenario.wait(store.get("b")).unwrap().header.revision;
    assert!(poll_once(&mut store.barrier("b").hold()).is_pending());
    scenario.run(CLEANUP);
    let after = scenario.wait(store.get("b")).unwrap();
    assert!(after.kv.is_none(), "the barrier is held");
    assert_eq!(after.header.revision, before.next().next(), "the key is created and deleted");
}

/// REC-46: The later call writes the key again, so the earlier call can no longer delete it.
#[test]
fn two_dropped_calls_of_one_lease_leave_no_key() {
    let scenario = Scenario::new();
    let [one, other] = &scenario.others;
    let (own_session, other_session) = (scenario.session(one), scenario.session(other));
    let _guard = scenario.lock(other, &other_session);
    let store = scenario.store(one);
    let acquire = || store.lock("l").acquire_with_lease(own_session.lease());
    let count_keys = || scenario.wait(store.range(KeyRange::prefix("l/"))).unwrap().count;
    let mut earlier = acquire();
    for _ in 0..2 {
        assert!(poll_once(&mut earlier).is_pending());
        scenario.run(CLEANUP);
    }
    assert_eq!(count_keys(), 2);
    assert!(poll_once(&mut acquire()).is_pending());
    scenario.run(CLEANUP);
    drop(earlier);
    scenario.run(CLEANUP);
    assert_eq!(count_keys(), 1);
}
