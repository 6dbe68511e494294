//! Calls that are dropped while their write is pending, or before they have seen its response.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::Scenario;
use quorate::KeyRange;

/// Enough time to commit a write and a second write that undoes it.
pub(super) const CLEANUP: Duration = Duration::from_secs(1);

pub(super) fn poll_once<F: Future + Unpin>(call: &mut F) -> Poll<F::Output> {
    Pin::new(call).poll(&mut Context::from_waker(Waker::noop()))
}

/// REC-37
#[test]
fn a_dropped_set_is_undone() {
    let scenario = Scenario::new();
    let store = scenario.store(&scenario.others[0]);
    let before = scenario.wait(store.get("b")).unwrap().header.revision;
    assert!(poll_once(&mut store.barrier("b").set()).is_pending());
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
    let own_session = scenario.session(one);
    let other_session = scenario.session(other);
    let _guard = scenario.lock(other, &other_session);
    let store = scenario.store(one);
    let acquire = || store.lock("l").acquire_with_lease(own_session.lease());
    let count_keys = || {
        scenario.wait(store.range(KeyRange::prefix(b"\xffquorate/lock/l/".to_vec()))).unwrap().count
    };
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
