//! Checks the memory of `verify`, and the replay of changes of the members.

use std::alloc::System;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::inspect::{InspectOptions, Inspector};
use quorate::{Config, LocalNetwork, Node};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

fn used_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated.saturating_sub(stats.bytes_deallocated)
}

/// This is one test, because it counts all allocations of the process.
#[test]
fn verify_holds_no_values_and_a_replay_changes_the_members() {
    let (root, network, minute) =
        (tempfile::tempdir().unwrap(), LocalNetwork::new(), Duration::from_secs(60));
    let config =
        |name| Config::new(name, root.path().join(name)).voters(1).snapshot_log_bytes(8 << 20);
    let a = Node::open(config("a").found_if_all_empty(true), network.endpoint()).wait().unwrap();
    for key in 0..100 {
        a.store().put(key.to_string(), vec![7; 256 << 10]).wait().unwrap();
    }
    let b =
        Node::open(config("b").seeds(["a"]).promotion_delay(Duration::ZERO), network.endpoint());
    let b = b.wait().unwrap();
    b.store().put("last", "").timeout(minute).wait().unwrap();
    a.close(minute).wait().unwrap();
    drop((a, b));

    let (before, peak) = (used_bytes(), Arc::new(AtomicUsize::new(0)));
    let sampled = Arc::clone(&peak);
    let options = InspectOptions::new().progress(move |_| {
        sampled.fetch_max(used_bytes(), Ordering::Relaxed);
    });
    options.open(root.path().join("a")).unwrap().verify(|it| panic!("{it}")).unwrap();
    let peak = peak.load(Ordering::Relaxed);
    assert!(peak > 0 && peak < before + (4 << 20), "{peak} bytes after {before}");

    let state = Inspector::open(root.path().join("a")).unwrap().status().unwrap().state.unwrap();
    assert_eq!((state.members.len(), state.keys >= 100), (2, true));
}
