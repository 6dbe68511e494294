//! Checks that the memory in use follows what is stored, not what was written (`CMP-13`).
//!
//! These tests have their own program, because they count all allocations of the process.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a test may panic, and uses threads, files and clocks"
)]

use std::alloc::System;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate::{Config, LocalNetwork, Node, Op, Revision};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tempfile::TempDir;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const MINUTE: Duration = Duration::from_secs(60);
const NAMES: [&str; 3] = ["a", "b", "c"];
const LARGE_VALUE_BYTES: usize = 900 << 10;

/// The only cluster in this process.
struct MeasuredCluster {
    nodes: Vec<Node>,
    configs: Vec<Config>,
    network: LocalNetwork,
    _root: TempDir,
    _exclusive: MutexGuard<'static, ()>,
}

impl MeasuredCluster {
    fn open(members: usize) -> Self {
        static EXCLUSIVE: Mutex<()> = Mutex::new(());
        let exclusive = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
        let (root, network) = (tempfile::tempdir().unwrap(), LocalNetwork::new());
        let names = NAMES.into_iter().take(members);
        let config = |name| {
            Config::new(name, root.path().join(name))
                .seeds(names.clone())
                .voters(members)
                .found_if_all_empty(true)
                .election_timeout(Duration::from_millis(500))
                .request_timeout(MINUTE)
                .retain_all(true)
        };
        let configs: Vec<Config> = names.clone().map(config).collect();
        let open = |config: &Config| Node::open(config.clone(), network.endpoint()).wait().unwrap();
        let nodes: Vec<Node> = configs.iter().map(open).collect();
        nodes.iter().for_each(|node| node.wait_ready(MINUTE).wait().unwrap());
        Self { nodes, configs, network, _root: root, _exclusive: exclusive }
    }

    fn put(&self, key: impl Into<String>, bytes: usize) -> Revision {
        let store = self.nodes.first().unwrap().store();
        store.put(key.into(), vec![7; bytes]).wait().unwrap().header.revision
    }

    /// Overwrites one key, and compacts its history.
    fn overwrite_and_compact(&self, puts: usize) {
        let last = (0..puts).map(|_| self.put("key", LARGE_VALUE_BYTES)).max().unwrap();
        self.nodes.first().unwrap().store().compact(last).physical().wait().unwrap();
    }

    /// Fails unless the memory of the process falls to the sum of the members' limits.
    #[track_caller]
    fn wait_for_limit(&self) {
        let limit = |node: &Node| {
            let status = node.status();
            status.data_bytes * 3 / 2 + status.versions * 130 + (32 << 20)
        };
        let deadline = Instant::now() + MINUTE;
        loop {
            let stats = ALLOCATOR.stats();
            let used = stats.bytes_allocated.saturating_sub(stats.bytes_deallocated) as u64;
            let limit: u64 = self.nodes.iter().map(limit).sum();
            let is_collected = |node: &Node| node.status().collected == node.status().compacted;
            if used <= limit && self.nodes.iter().all(is_collected) {
                return;
            }
            assert!(Instant::now() < deadline, "{used} bytes are in use (limit {limit})");
            std::thread::park_timeout(Duration::from_millis(50));
        }
    }
}

/// CMP-13
#[test]
fn no_member_keeps_large_entries_that_all_have() {
    let cluster = MeasuredCluster::open(3);
    cluster.overwrite_and_compact(240);
    for node in &cluster.nodes {
        node.store().get("key").wait().unwrap();
    }
    cluster.wait_for_limit();
}

/// CMP-13
#[test]
fn entries_for_a_member_that_is_down_are_released() {
    let mut cluster = MeasuredCluster::open(3);
    cluster.put("first", 1);
    cluster.nodes.pop().unwrap().close(MINUTE).wait().unwrap();
    cluster.overwrite_and_compact(100);
    // The renewals of a session keep the log growing.
    let _session =
        cluster.nodes.first().unwrap().store().session(Duration::from_secs(5)).wait().unwrap();
    cluster.wait_for_limit();

    let config = cluster.configs.pop().unwrap();
    let returned = Node::open(config, cluster.network.endpoint()).wait().unwrap();
    assert_eq!(returned.store().get("key").wait().unwrap().kv.unwrap().version(), 100);
}

/// CMP-13: Each small key that stays shares its page with versions that the next compaction
/// discards.
#[test]
fn frequent_compactions_leave_no_sparse_pages() {
    let cluster = MeasuredCluster::open(1);
    let store = cluster.nodes.first().unwrap().store();
    for round in 0..100 {
        let ops = (0..50).flat_map(|number| {
            let kept = Op::put(format!("kept/{round}/{number}"), "");
            let put = move |part| Op::put(format!("busy/{number}/{part}"), vec![7; 1_900]);
            (0..8).map(put).chain([kept]).map(Op::from)
        });
        let ops: Vec<Op> = ops.collect();
        for part in ops.chunks(90) {
            store.txn().then(part.to_vec()).wait().unwrap();
        }
        store.delete("busy/".."busy0").wait().unwrap();
        store.compact(cluster.put("last", 0)).physical().wait().unwrap();
    }
    cluster.wait_for_limit();
}
