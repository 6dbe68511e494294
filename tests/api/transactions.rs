//! Concurrent transactions and [`Store::transact`] through three members.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use quorate::internals::repetitions;
use quorate::{Compare, ErrorKind, KeyValue, Op, Store};

use super::cluster::value;
use super::via::{Via, test_both};

test_both! {
    one_of_several_equal_compares_succeeds,
    concurrent_increments_are_not_lost,
    reads_never_see_a_part_of_a_transaction,
}

/// INV-5
fn one_of_several_equal_compares_succeeds(via: Via) {
    let (_cluster, stores) = via.open(3);
    stores[0].put("k", "0").wait().unwrap();
    for round in 1..=20 {
        let seen = stores[0].get("k").wait().unwrap().kv.unwrap().mod_revision();
        let winners = AtomicU64::new(0);
        thread::scope(|scope| {
            for (member, store) in stores.iter().enumerate() {
                let winners = &winners;
                scope.spawn(move || {
                    let unchanged = Compare::mod_revision("k").equals(seen);
                    let put = Op::put("k", format!("{round} by {member}"));
                    let done = store.txn().when(unchanged).then(put).wait().unwrap();
                    winners.fetch_add(u64::from(done.succeeded()), Ordering::Relaxed);
                });
            }
        });
        assert_eq!(winners.into_inner(), 1);
    }
}

/// REC-29
fn concurrent_increments_are_not_lost(via: Via) {
    let each = repetitions(40_u64).max(10);
    let (_cluster, stores) = via.open(3);
    thread::scope(|scope| {
        for member in 0..6 {
            let store = stores[member % 3].clone();
            scope.spawn(move || {
                for _ in 0..each {
                    let done = store.transact(async |tx| -> quorate::Result<_> {
                        let text = tx.get("count").await?.unwrap_or_default();
                        let count: u64 = String::from_utf8_lossy(&text).parse().unwrap_or(0);
                        tx.put("count", (count + 1).to_string())?;
                        Ok(count)
                    });
                    done.wait().unwrap();
                }
            });
        }
    });
    assert_eq!(value(&stores[1], "count").as_deref(), Some((6 * each).to_string().as_bytes()));
    let kv = stores[2].get("count").wait().unwrap().kv.unwrap();
    assert_eq!(kv.version(), 6 * each);
}

/// `TXN-14`: both keys are written in one transaction, so every reader sees the same value in both.
fn reads_never_see_a_part_of_a_transaction(via: Via) {
    let (_cluster, stores) = via.open(3);
    let done = AtomicBool::new(false);
    let read = |store: &Store| {
        let range = store.range("pair/".."pair0").serializable().wait().unwrap();
        let values: Vec<&[u8]> = range.kvs.iter().map(KeyValue::value).collect();
        assert!(values.is_empty() || (values.len() == 2 && values[0] == values[1]), "{values:?}");
    };
    thread::scope(|scope| {
        for store in &stores {
            let done = &done;
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    read(store);
                }
            });
        }
        let store = stores[0].clone();
        for round in 0..repetitions(200_u32).max(40) {
            let value = round.to_string();
            let put = |key| Op::put(key, value.clone());
            let pair = (put("pair/a"), put("pair/b"));
            store.txn().then(pair).wait().unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn deep_nesting_is_an_error_and_overflows_no_stack() {
    let (_cluster, store) = Via::Node.open_single();
    let nestings: [&dyn Fn(Op) -> Op; 3] = [
        &|inner| Op::txn().or_else(inner).into(),
        &|inner| Op::txn().then(inner).into(),
        &|inner| store.txn().or_else(inner).into(),
    ];
    for nest in nestings {
        let nested = |depth| (0..depth).fold(Op::put("k", ""), |inner, _| nest(inner));
        store.txn().then(nested(16)).wait().unwrap();
        for depth in [17, 18, 19, 1_000, 1_000_000] {
            let op = nested(depth);
            let error = store.txn().then(op.clone()).wait().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TooLarge);
            assert_eq!(error.to_string(), "transactions nested too deeply (limit 16)");
            assert!(format!("{op:?}").len() < 10_000);
        }
    }
}
