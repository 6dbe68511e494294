//! Requests that examine many keys run in steps, or fail at a limit.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use futures_executor::block_on;
use quorate::{Access, Compare, ErrorKind, KeyRange, LeaseId, LocalCluster, Op, SortBy, Store};

use super::cluster::{ClusterChecks, TIMEOUT, open, open_with};

/// More keys than one log entry examines.
const KEYS: usize = 100_000;

/// A step on the caller's thread examines about 4,096 keys.
const MIN_POLLS: usize = KEYS / 5000;

fn jobs() -> KeyRange {
    KeyRange::prefix("jobs/")
}

/// Opens a cluster with [`KEYS`] keys of one lease. The values descend.
fn filled(members: usize) -> (LocalCluster, LeaseId) {
    let cluster = open_with(members, move |_, config| {
        // A client leaves a member that takes an election timeout to encode a large response.
        let config = if members == 1 { config.election_timeout(TIMEOUT) } else { config };
        config.max_txn_ops(5000)
    });
    let store = cluster.store_at(0);
    let lease = store.grant(Duration::from_secs(3600)).wait().unwrap().id;
    for first in (0..KEYS).step_by(5000) {
        let put = |key| Op::put(format!("jobs/{key:06}"), format!("{:06}", KEYS - key));
        let puts: Vec<_> = (first..first + 5000).map(|key| put(key).lease(lease)).collect();
        store.txn().then(puts).wait().unwrap();
    }
    (cluster, lease)
}

/// Completes a call, and asserts that it lets other tasks run. Calls `between` before each poll.
fn in_steps_with<T>(
    call: impl Future<Output = quorate::Result<T>>,
    mut between: impl FnMut(),
) -> T {
    let mut call = pin!(call);
    let mut polls = 0;
    let result = block_on(poll_fn(|context| {
        between();
        polls += 1;
        call.as_mut().poll(context)
    }));
    let response = result.unwrap();
    assert!(polls >= MIN_POLLS, "{polls} polls");
    response
}

fn in_steps<T>(call: impl Future<Output = quorate::Result<T>>) -> T {
    in_steps_with(call, || ())
}

fn compare_all(store: &Store, count: usize) -> quorate::txn::Txn {
    (0..count).fold(store.txn(), |txn, _| txn.when(Compare::version(jobs()).equals(1)))
}

/// SEL-16
#[test]
fn every_large_read_lets_other_tasks_run() {
    let (cluster, lease) = filled(1);
    let store = cluster.store_at(0);
    assert_eq!(in_steps(store.range(jobs())).kvs.len(), KEYS);
    let first = in_steps(store.range(jobs()).sort_by(SortBy::Value).limit(1));
    assert_eq!((first.kvs[0].key(), first.more), (&b"jobs/099999"[..], true));
    let after = first.header.revision.next();
    assert!(in_steps(store.range(jobs()).min_mod_revision(after)).kvs.is_empty());
    assert!(in_steps(compare_all(&store, 2)).succeeded());
    in_steps(store.txn().then(Op::range(jobs())));
    assert_eq!(in_steps(store.watch(jobs()).list()).kvs.len(), KEYS);
    let mut polls = 0;
    assert_eq!(in_steps_with(store.cache(jobs()), || polls += 1).len().unwrap(), KEYS);
    assert!(polls >= 2 * MIN_POLLS, "a cache lists the keys and then indexes them");
    assert_eq!(in_steps(store.hash()).hash, store.hash().wait().unwrap().hash);
    store.put("jobs/other", "").wait().unwrap();
    let keys = in_steps(store.time_to_live(lease).keys()).keys;
    assert!(keys.len() == KEYS && keys.is_sorted());
    let client = cluster.connect(&[0], "worker", Access::all());
    assert!(client.time_to_live(lease).keys().wait().unwrap().keys == keys);
    assert_eq!(client.range(jobs()).count_only().wait().unwrap().count, KEYS as u64 + 1);
}

/// SEL-16
#[test]
fn a_large_read_is_a_snapshot_despite_writes_and_compactions() {
    let (cluster, _) = filled(1);
    let store = cluster.store_at(0);
    let mut polls = 0;
    let read = in_steps_with(store.range(jobs()), || {
        if polls > 0 {
            let deleted = store.delete(format!("jobs/{:06}", KEYS - polls)).wait().unwrap();
            store.compact(deleted.header.revision).wait().unwrap();
        }
        polls += 1;
    });
    assert_eq!((read.kvs.len(), read.count), (KEYS, KEYS as u64));
}

/// TXN-22
#[test]
fn large_reads_of_a_write_see_the_state_at_their_place() {
    let (cluster, _) = filled(3);
    let store = cluster.store_at(1);
    let ops = (Op::delete("jobs/000000"), Op::range(jobs()), Op::delete(jobs()), Op::range(jobs()));
    let done = in_steps(compare_all(&store, 3).then(ops));
    let before = done.range(1).unwrap();
    let after = done.range(3).unwrap();
    assert_eq!((before.kvs.len(), before.kvs[0].key()), (KEYS - 1, &b"jobs/000001"[..]));
    assert_eq!(after.count, 0);
    cluster.assert_equal_hashes();
}

/// TXN-23
#[test]
#[ignore = "it is slow"]
fn slow_a_transaction_compares_and_returns_at_most_ten_million_keys() {
    let (cluster, _) = filled(1);
    let store = cluster.store_at(0);
    let minute = Duration::from_secs(60);
    let error = compare_all(&store, 101).then(Op::put("k", "")).timeout(minute).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    assert!(error.to_string().contains("10000000"), "{error}");
    assert!(store.get("k").wait().unwrap().kv.is_none());
    assert_eq!(compare_all(&store, 101).wait().unwrap_err().kind(), ErrorKind::TooLarge);
    let reads: Vec<Op> = (0..101).map(|_| Op::range(jobs())).collect();
    assert_eq!(store.txn().then(reads.clone()).wait().unwrap_err().kind(), ErrorKind::TooLarge);
    let error = store.txn().then((Op::put("k", ""), reads)).wait().unwrap_err();
    assert!(error.to_string().contains("was applied at revision"), "{error}");
    assert_eq!(error.outcome(), quorate::WriteOutcome::Unknown);
}

/// SEL-16
#[test]
fn leases_are_listed_in_pages() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    // The first lease expires last.
    let grant = |nth: u64| store.grant(Duration::from_secs(1_000_000 - nth * 100));
    let mut granted: Vec<_> = (0..5000).map(|nth| grant(nth).wait().unwrap().id).collect();
    granted.reverse();
    assert_eq!(store.leases().wait().unwrap().leases, granted);
    let client = cluster.connect(&[0], "worker", Access::all());
    assert_eq!(client.leases().wait().unwrap().leases, granted);
}

/// SEL-17
#[test]
fn only_the_listing_of_a_lock_in_etcds_layout_reads_the_keys_below_its_name() {
    let (cluster, _) = filled(1);
    for store in [cluster.store_at(0), cluster.connect(&[0], "worker", Access::all())] {
        let session = store.session(Duration::from_secs(3600)).wait().unwrap();
        let lock = store.lock("jobs").etcd_layout();
        let error = lock.contenders().wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
        assert!(error.to_string().contains("65536"), "{error}");
        let election = store.election("jobs").etcd_layout();
        assert_eq!(election.leader().wait().unwrap_err().kind(), ErrorKind::TooLarge);
        drop(election.campaign("a").session(&session).wait().unwrap());
        drop(lock.acquire().session(&session).wait().unwrap());
    }
}
