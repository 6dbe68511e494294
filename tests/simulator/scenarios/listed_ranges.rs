//! Functions of `transact` that read ranges, while other callers change them.

use std::time::Duration;

use futures_util::future::join_all;

use super::Scenario;
use super::roles::{HOSTS, Host, builder};
use quorate::internals::repetitions;
use quorate::{KeyRange, Op, Result, Store};

const SEATS: usize = 200;

/// Takes a seat if one is free, and otherwise frees the first one. Returns the seats that it saw.
async fn take_or_free(store: Store, name: String) -> Result<(u64, usize)> {
    let call = store.transact(async move |tx| -> Result<usize> {
        let seats = tx.range(KeyRange::prefix("seats/")).await?;
        if seats.len() < SEATS {
            tx.put(format!("seats/{name}"), "")?;
        } else {
            tx.delete(&seats[0].0)?;
        }
        Ok(seats.len())
    });
    call.await.map(|done| (done.header.revision.get(), done.value))
}

/// TXN-32. The checker also evaluates each condition with its model.
#[test]
fn concurrent_insertions_and_deletions_in_a_range_are_serializable() {
    for seed in 0..repetitions(20_u64).max(2) {
        let scenario = Scenario::of(builder(seed));
        let stores = HOSTS.map(|host| host.store(&scenario));
        for seats in Vec::from_iter(1..SEATS).chunks(100) {
            let puts =
                Vec::from_iter(seats.iter().map(|seat| Op::put(format!("seats/{seat}"), "")));
            scenario.wait(stores[0].txn().then(puts)).unwrap();
        }
        let callers = stores.iter().cycle().zip(0..12);
        let calls = Vec::from_iter(
            callers.map(|(store, number)| take_or_free(store.clone(), format!("new-{number}"))),
        );
        let mut seen =
            Vec::from_iter(scenario.wait(join_all(calls)).into_iter().map(Result::unwrap));
        seen.sort_unstable();
        let counts = Vec::from_iter(seen.into_iter().map(|(_, seats)| seats));
        assert_eq!(counts, [SEATS - 1, SEATS].repeat(6), "seed {seed}");
    }
}

/// REC-31. On a client, both reads ask for the newest state, and a write can fall between them.
#[test]
fn concurrent_first_reads_see_one_state() {
    let scenario = Scenario::of(builder(7));
    let client = Host::Client.store(&scenario);
    let writer = scenario.store(&scenario.leader);
    let clock = scenario.cluster.clock();
    scenario.start(async move {
        for value in 0..2_000 {
            let puts = ["a", "b"].map(|key| Op::put(key, value.to_string()));
            writer.txn().then(puts).await.unwrap();
        }
    });
    for micros in (0..4_000).step_by(200) {
        let clock = clock.clone();
        let read = client.transact(async move |tx| -> Result<()> {
            let later = async {
                clock.sleep(Duration::from_micros(micros)).await;
                tx.get("b").await
            };
            let (a, b) = futures_util::future::try_join(tx.get("a"), later).await?;
            assert_eq!(a, b);
            Ok(())
        });
        scenario.wait(read).unwrap();
    }
}

/// TXN-32, TXN-25
#[test]
fn a_slow_reader_of_a_small_range_gets_its_turn_among_busy_writers() {
    let scenario = Scenario::of(builder(7));
    let stores = HOSTS.map(|host| host.store(&scenario));
    for (store, account) in stores.iter().zip(["accounts/a", "accounts/b", "accounts/c"]) {
        let accounts = store.typed::<u32>();
        scenario.wait(accounts.put(account, 0)).unwrap();
        let clock = scenario.cluster.clock();
        scenario.start(async move {
            while clock.now() < Duration::from_secs(6) {
                accounts.update(account, |balance| *balance += 1).await.unwrap();
            }
        });
    }
    let clock = scenario.cluster.clock();
    let count = stores[1].transact(async move |tx| {
        let accounts = tx.range(KeyRange::prefix("accounts/")).await?;
        clock.sleep(Duration::from_millis(50)).await;
        tx.put("count", accounts.len().to_string())
    });
    scenario.wait(count.max_attempts(5)).unwrap();
}
