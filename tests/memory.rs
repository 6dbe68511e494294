//! Checks that the memory in use follows what is stored, not what was written (`CMP-13`).
//!
//! These tests have their own program, because they count all allocations of the process. At any
//! effort, each one writes more than its limit.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test may panic, and uses threads, files and clocks"
)]

#[expect(dead_code, reason = "these tests need only a disk that does not wait for its device")]
#[path = "api/faults.rs"]
mod faults;

use std::alloc::System;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate::inspect::{InspectOptions, Inspector};
use quorate::internals::repetitions;
use quorate::{Config, LocalCluster, Op, Revision, Status, Store};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

use faults::FaultyDisk;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Each test holds this lock, so that its cluster is the only one in the process.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

const MINUTE: Duration = Duration::from_secs(60);
const LARGE_VALUE_BYTES: usize = 900 << 10;

fn used_bytes() -> u64 {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated.saturating_sub(stats.bytes_deallocated) as u64
}

fn open(members: usize, change: fn(Config) -> Config) -> (LocalCluster, Store) {
    let configure = move |config: Config| {
        change(config.request_timeout(MINUTE).retain_all(true).vfs(FaultyDisk::new().0))
    };
    let cluster = LocalCluster::open_with(members, configure).wait().unwrap();
    let store = cluster.store(0).unwrap();
    (cluster, store)
}

fn put(store: &Store, key: impl Into<String>, bytes: usize) -> Revision {
    store.put(key.into(), vec![7; bytes]).wait().unwrap().header.revision
}

/// Overwrites one key, and compacts its history.
fn overwrite_and_compact(store: &Store, puts: usize) {
    let last = (0..puts).map(|_| put(store, "key", LARGE_VALUE_BYTES)).max().unwrap();
    store.compact(last).physical().wait().unwrap();
}

/// Fails unless the memory of the process falls to the sum of the members' limits.
#[track_caller]
fn wait_for_limit(cluster: &LocalCluster) {
    let limit = |status: &Status| {
        status.store.data_bytes * 3 / 2 + status.store.versions * 130 + (32 << 20)
    };
    let deadline = Instant::now() + MINUTE;
    loop {
        let nodes = cluster.running().into_iter().map(|member| cluster.node(member).unwrap());
        let statuses: Vec<Status> = nodes.map(|node| node.status()).collect();
        let used = used_bytes();
        let limit = statuses.iter().map(limit).sum::<u64>();
        if used <= limit
            && statuses.iter().all(|status| status.store.collected == status.store.compacted)
        {
            return;
        }
        assert!(Instant::now() < deadline, "{used} bytes are in use (limit {limit})");
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

/// CMP-13
#[test]
fn no_member_keeps_large_entries_that_all_have() {
    let _exclusive = EXCLUSIVE.lock();
    let (cluster, store) = open(3, |config| config);
    overwrite_and_compact(&store, repetitions(240).max(130));
    cluster.wait_ready(MINUTE).wait().unwrap();
    wait_for_limit(&cluster);
}

/// CMP-13
#[test]
fn entries_for_a_member_that_is_down_are_released() {
    let _exclusive = EXCLUSIVE.lock();
    let (cluster, store) = open(3, |config| {
        // The entries stay for up to 30 election timeouts.
        config
            .heartbeat_interval(Duration::from_millis(8))
            .election_timeout(Duration::from_millis(40))
    });
    let puts = repetitions(100).max(90);
    put(&store, "first", 1);
    cluster.stop(2).wait().unwrap();
    overwrite_and_compact(&store, puts);
    // The renewals of a session keep the log growing.
    let _session = store.session(Duration::ZERO).wait().unwrap();
    wait_for_limit(&cluster);

    cluster.start(2).wait().unwrap();
    let read = cluster.store(2).unwrap().get("key").wait().unwrap();
    assert_eq!(read.kv.unwrap().version(), puts as u64);
}

/// CMP-13: Each small key that stays shares its page with versions that the next compaction
/// discards.
#[test]
fn frequent_compactions_leave_no_sparse_pages() {
    let _exclusive = EXCLUSIVE.lock();
    let (cluster, store) =
        open(1, |config| config.max_txn_ops(450).heartbeat_interval(Duration::from_millis(4)));
    for round in 0..repetitions(100).max(60) {
        let ops = (0..50).flat_map(|number| {
            let kept = Op::put(format!("kept/{round}/{number}"), "");
            let put = move |part| Op::put(format!("busy/{number}/{part}"), vec![7; 1_900]);
            (0..8).map(put).chain([kept])
        });
        store.txn().then(ops.collect::<Vec<Op>>()).wait().unwrap();
        store.delete("busy/".."busy0").wait().unwrap();
        store.compact(put(&store, "last", 0)).physical().wait().unwrap();
    }
    wait_for_limit(&cluster);
}

/// The log has a few kilobytes, and its entries copy 300 MB.
#[test]
fn a_replay_frees_the_values_that_short_entries_have_copied() {
    let _exclusive = EXCLUSIVE.lock();
    let (cluster, store) = open(1, |config| {
        config.retain_all(false).quota_bytes(32 << 20).snapshot_log_bytes(1 << 30)
    });
    put(&store, "key", LARGE_VALUE_BYTES);
    for _ in 0..330 {
        store.put("key", "").ignore_value().wait().unwrap();
    }
    drop(store);
    cluster.crash(0).wait().unwrap();
    let before = used_bytes();
    std::thread::scope(|scope| {
        let replays = scope.spawn(|| {
            Inspector::open(cluster.dir(0)).unwrap().status().unwrap();
            cluster.start(0).wait().unwrap();
        });
        while !replays.is_finished() {
            assert!(used_bytes() < before + (128 << 20), "{} bytes after {before}", used_bytes());
            std::thread::park_timeout(Duration::from_millis(1));
        }
    });
    assert_eq!(cluster.store(0).unwrap().get("key").wait().unwrap().kv.unwrap().version(), 331);
}

#[test]
fn verify_holds_no_saved_values_and_a_replay_changes_the_members() {
    let _exclusive = EXCLUSIVE.lock();
    let (cluster, store) = open(1, |config| config.snapshot_log_bytes(4 << 20));
    for key in 0..100 {
        put(&store, key.to_string(), 256 << 10);
    }
    let added = cluster.add().wait().unwrap();
    put(&cluster.store(added).unwrap(), "last", 0);
    cluster.stop(0).wait().unwrap();
    cluster.crash(added).wait().unwrap();

    let before = used_bytes();
    let peak = Arc::new(AtomicU64::new(0));
    let sampled = Arc::clone(&peak);
    let options = InspectOptions::new().progress(move |_| {
        sampled.fetch_max(used_bytes(), Ordering::Relaxed);
    });
    options.open(cluster.dir(0)).unwrap().verify(|corruption| panic!("{corruption}")).unwrap();
    let peak = peak.load(Ordering::Relaxed);
    assert!(peak > 0 && peak < before + (16 << 20), "{peak} bytes after {before}");

    let state = Inspector::open(cluster.dir(0)).unwrap().status().unwrap().state.unwrap();
    assert_eq!((state.members.len(), state.keys >= 100), (2, true));
}

/// REC-83: An error that read the queue would allocate for each waiter.
#[test]
fn the_timeout_of_a_lock_costs_the_same_however_many_callers_wait() {
    let _exclusive = EXCLUSIVE.lock();
    let (_cluster, store) = open(1, |config| config);
    let _guard = store.lock("l").acquire().wait().unwrap();
    let leases = Vec::from_iter((0..2_000).map(|_| store.grant(MINUTE * 10).wait().unwrap().id));
    let time_out = || {
        let before = ALLOCATOR.stats().allocations;
        let request = store.lock("l").acquire().timeout(Duration::from_millis(1));
        let error = request.wait().unwrap_err().to_string();
        (ALLOCATOR.stats().allocations - before, error)
    };
    // Other threads allocate too, so take the cheapest of some attempts.
    let cheapest = || (0..10).map(|_| time_out()).min().unwrap();
    let (alone, _) = cheapest();

    for lease in leases {
        let key = [&b"\xffquorate/lock/l/"[..], lease.to_string().as_bytes()].concat();
        store.put(key, "").lease(lease).wait().unwrap();
    }
    let (crowded, error) = cheapest();
    assert!(error.contains("waiting callers: 20"), "{error}");
    assert!(crowded < alone + 500, "{crowded} allocations instead of {alone}");
}

#[test]
fn a_ttl_adds_at_most_150_bytes_to_a_key() {
    const KEYS: u64 = 20_000;
    let _exclusive = EXCLUSIVE.lock();
    let bytes_per_key = |ttl: Option<Duration>| {
        let (cluster, store) = open(1, |config| config);
        for batch in 0..KEYS / 500 {
            let puts = (0..500).map(|number| {
                let put = store.put(format!("keys/{batch:05}/{number:05}"), "value");
                async move {
                    match ttl {
                        Some(ttl) => put.ttl(ttl).await.unwrap(),
                        None => put.await.unwrap(),
                    }
                }
            });
            futures_executor::block_on(futures_util::future::join_all(puts));
        }
        let used = used_bytes();
        drop((store, cluster));
        used.saturating_sub(used_bytes()) / KEYS
    };
    let plain = bytes_per_key(None);
    let expiring = bytes_per_key(Some(MINUTE * 60));
    println!("a key takes {plain} bytes, and {expiring} with a TTL");
    assert!(expiring > plain && expiring <= plain + 150, "{expiring} bytes instead of {plain}");
}
