use futures_executor::block_on;

use crate::api::tests::fake::stepping::{notify_and_poll, open_session, reserved, responding_node};
use crate::api::{Op, Store};
use crate::base::sync::wake_signal::WakeSignal;
use crate::base::time::Instant;
use crate::mvcc::KeyRange;

fn count(store: &Store) -> u64 {
    block_on(store.range(KeyRange::prefix(reserved("#semaphore/s/")))).unwrap().count
}

#[test]
fn a_released_permit_goes_to_the_next_caller() {
    let (node, store) = responding_node();
    let semaphore = store.semaphore("s", 2);
    let session = open_session(&store);
    let first = block_on(semaphore.acquire().session(&session)).unwrap();
    let second = block_on(semaphore.acquire().session(&session)).unwrap();
    assert!(second.token() > first.token());
    assert!(block_on(semaphore.try_acquire().session(&session)).unwrap().is_none());
    assert_eq!(count(&store), 2, "a failed attempt leaves no key");
    let mut third = semaphore.acquire().session(&session);
    assert!(notify_and_poll(&node, &mut third).is_none());
    assert!(block_on(first.release()).unwrap());
    let third = notify_and_poll(&node, &mut third).unwrap().unwrap();
    block_on(third.store().txn().then(Op::put("k", "v"))).unwrap();
    drop(second);
    assert!(block_on(semaphore.try_acquire().session(&session)).unwrap().is_some());
    block_on(session.close()).unwrap();
    assert!(third.is_lost() && count(&store) == 0);
}

#[test]
fn a_different_number_of_permits_is_rejected() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let permit = block_on(store.semaphore("s", 2).acquire().session(&session)).unwrap();
    for permits in [0, 1, 3, 12] {
        let other = store.semaphore("s", permits);
        assert!(block_on(other.acquire().session(&session)).unwrap_err().is_invalid());
        assert!(block_on(other.try_acquire().session(&session)).unwrap_err().is_invalid());
    }
    let error = block_on(store.semaphore("s", 3).acquire().session(&session)).unwrap_err();
    assert!(error.to_string().contains("specified 2 permits, not 3"), "{error}");
    assert_eq!(count(&store), 1, "a rejected caller leaves no key");
    // An empty queue accepts any number of permits. A semaphore with a longer name is independent.
    drop(block_on(store.semaphore("s2", 9).acquire().session(&session)).unwrap());
    drop(permit);
    let mut other = store.semaphore("s", 3).acquire().session(&session);
    drop(notify_and_poll(&node, &mut other).unwrap().unwrap());
}

/// REC-8
#[test]
fn a_release_wakes_only_the_next_caller() {
    for permits in [2, 64] {
        let (node, store) = responding_node();
        let semaphore = store.semaphore("s", permits);
        let session = open_session(&store);
        let acquire = || semaphore.acquire().session(&session);
        let mut holders = Vec::from_iter((0..permits).map(|_| block_on(acquire()).unwrap()));
        let mut waiting = Vec::from([(); 6].map(|()| (acquire(), WakeSignal::new())));
        for (call, signal) in &mut waiting {
            assert!(signal.poll(call).is_none());
        }
        for at in [1, 0, 1, 0] {
            drop(holders.remove(at));
            node.notify_watchers(Instant::default());
            let was_woken = waiting.iter().map(|(_, signal)| signal.take_count() > 0);
            assert!(was_woken.enumerate().all(|(at, was_woken)| was_woken == (at == 0)));
            let (mut next, signal) = waiting.remove(0);
            holders.push(signal.poll(&mut next).expect("a permit is free").unwrap());
        }
    }
}
