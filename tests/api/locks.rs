//! Locks with real members, threads and clocks.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use futures_executor::block_on;
use quorate::{KeyRange, Op, Session, Store};

use super::cluster::{ClusterChecks, TIMEOUT, value};
use super::via::{Via, test_both};

test_both! {
    a_lock_has_one_holder_and_increasing_tokens,
}

fn session(store: &Store) -> Session {
    store.session(Duration::from_secs(60)).wait().unwrap()
}

/// `REC-8`, `REC-14`: threads at all members never hold the lock at the same time, and each holder
/// has a greater token. The counter is written without a condition, because the lock protects it.
fn a_lock_has_one_holder_and_increasing_tokens(via: Via) {
    let (cluster, stores) = via.open(3);
    let inside = AtomicBool::new(false);
    let last = AtomicU64::new(0);
    thread::scope(|scope| {
        for member in [0, 1, 2, 0, 1, 2] {
            let store = stores[member].clone();
            let inside = &inside;
            let last = &last;
            scope.spawn(move || {
                let session = session(&store);
                let lock = store.lock("l");
                for round in 0..5 {
                    let guard = if round % 2 == 0 {
                        lock.acquire(&session).wait().unwrap()
                    } else {
                        block_on(lock.acquire(&session).timeout(TIMEOUT)).unwrap()
                    };
                    assert!(!inside.swap(true, Ordering::SeqCst), "two threads hold the lock");
                    let token = guard.token().get();
                    assert!(last.swap(token, Ordering::SeqCst) < token);
                    let read = store.get("count").wait().unwrap().kv;
                    let count: u64 =
                        read.map_or(0, |kv| String::from_utf8_lossy(kv.value()).parse().unwrap());
                    let put = Op::put("count", (count + 1).to_string());
                    guard.store().txn().then(put).wait().unwrap();
                    inside.store(false, Ordering::SeqCst);
                    match round {
                        0 => drop(guard),
                        _ => assert!(guard.release().wait().unwrap()),
                    }
                }
            });
        }
    });
    let store = stores[0].clone();
    assert_eq!(value(&store, "count").unwrap(), b"30");
    // Dropped guards are released in the background. Acquire the lock once more to wait for this.
    let last = session(&store);
    drop(store.lock("l").acquire(&last).wait().unwrap());
    last.close().wait().unwrap();
    assert_eq!(
        store.range(KeyRange::prefix(b"\xffquorate/lock/l/".to_vec())).wait().unwrap().count,
        0
    );
    cluster.assert_equal_hashes();
}
