//! Measures the memory of idle watchers: 100,000 watchers in one watch set, each with its own key.
//!
//! The result includes everything that a watcher needs: its key, its entry in the index of watched
//! ranges, its state in the node, and its state in the watch set. The test measures the resident
//! memory of the process. Nothing else runs in the process meanwhile, and the allocator returns no
//! memory to the system, so the result tends to overestimate the memory of a watcher.
#![allow(clippy::disallowed_methods, reason = "reads the memory usage from the system")]
#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test prints its result, and may panic"
)]

use quorate::watch::WatchUpdate;
use quorate::{Config, KeyRange, LocalNetwork, Node};

const WATCHERS: u64 = 100_000;

/// The maximum number of bytes for each watcher. All of them together may use 50 MB.
const MAX_BYTES_PER_WATCHER: u64 = 500;

fn key(number: u64) -> String {
    format!("tenant/{number:06}/config")
}

/// Returns the resident memory of this process in bytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/statm").unwrap();
    status.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads a file that only Linux has")]
fn a_hundred_thousand_idle_watchers_take_less_than_50_mb() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new("solo", dir.path()).found_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    let store = node.store();
    store.put("warm", "up").wait().unwrap();
    let mut set = store.watch_set();
    // Allocate everything that only the first watcher needs before the measurement.
    set.add(store.watch(KeyRange::prefix("warm"))).unwrap();
    assert!(set.try_next().unwrap().is_none());

    let before = resident();
    for number in 0..WATCHERS {
        set.add(store.watch(key(number))).unwrap();
    }
    assert!(set.try_next().unwrap().is_none(), "all watchers are idle");
    let bytes = (resident() - before) / WATCHERS;
    println!("{bytes} bytes for each idle watcher");

    let last = key(WATCHERS - 1);
    store.put(last.clone(), "now").wait().unwrap();
    let Some(WatchUpdate::Batch(_, batch)) = set.try_next().unwrap() else { panic!("no event") };
    assert_eq!(batch.events().first().unwrap().key(), last.as_bytes());
    assert!(
        bytes <= MAX_BYTES_PER_WATCHER,
        "{bytes} bytes for each watcher (limit {MAX_BYTES_PER_WATCHER})"
    );
}
