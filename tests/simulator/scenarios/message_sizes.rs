//! Clusters whose members have different limits on the sizes of writes and envelopes.

use std::time::Duration;

use quorate::Config;
use quorate::internals::Settings;
use quorate::internals::{MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES};
use quorate_sim::{Builder, Cluster, Faults, Seed};

const MIB: usize = 1 << 20;

/// Builds three members, after `change` has modified the settings of the member `a`.
fn build_cluster(change: fn(Config) -> Config) -> Cluster {
    let change = move |config: Config| {
        if Settings::new(&config).name == "a" { change(config) } else { config }
    };
    Builder::new(Seed::new(7)).config(change).build().unwrap()
}

fn make_leader(cluster: &Cluster, member: &str) {
    let leader = cluster.wait_for_leader().unwrap();
    cluster.run_for(Duration::from_secs(1)).unwrap();
    if leader != member {
        cluster.transfer_leader(&leader, member).unwrap().wait().unwrap();
    }
}

/// Puts `count` values of `bytes` bytes through `member` at the same time. Every put must succeed.
fn put(cluster: &Cluster, member: &str, count: u64, bytes: usize) {
    for number in 0..count {
        let call = cluster.store(member).unwrap().put(format!("{member}{number}"), vec![7; bytes]);
        let cluster = cluster.clone();
        cluster.clone().spawn(async move {
            if let Err(error) = call.await {
                cluster.fail(format!("put {number} failed: {error}"));
            }
        });
    }
    let is_done = cluster.run_until(Duration::from_secs(60), |cluster| cluster.tasks() == 0);
    assert!(is_done.unwrap());
}

#[test]
fn a_write_that_only_the_leader_allows_reaches_all_members() {
    let raise = |config: Config| config.max_message_bytes(4 * MIB).max_request_bytes(3 * MIB);
    let cluster = build_cluster(raise);
    make_leader(&cluster, "a");
    put(&cluster, "a", 1, 2 * MIB);
    for member in cluster.names() {
        put(&cluster, &member, 8, 1_000);
    }
    cluster.settle().unwrap();
}

#[test]
fn many_large_writes_through_a_leader_with_larger_envelopes() {
    let cluster = build_cluster(|config| config.max_message_bytes(64 * MIB));
    make_leader(&cluster, "a");
    put(&cluster, "a", 32, 100 << 10);
    cluster.settle().unwrap();
}

/// The leader has the lowest limits, and must propose and send what the others accept.
#[test]
fn a_leader_with_low_limits_accepts_large_writes_of_the_others() {
    let lower = |config: Config| {
        let config = config.max_message_bytes(MIN_MESSAGE_BYTES).max_request_bytes(1 << 10);
        config.max_pending_bytes(1 << 10)
    };
    let cluster = build_cluster(lower);
    make_leader(&cluster, "a");
    put(&cluster, "b", 32, 900 << 10);
    cluster.settle().unwrap();
}

/// A snapshot is sent in chunks, which the receiver must accept too.
#[test]
fn a_member_with_smaller_envelopes_receives_a_snapshot() {
    let lower = |config: Config| config.max_message_bytes(MIN_MESSAGE_BYTES);
    let retain = |config: Config| config.snapshot_count(5).snapshot_catchup_entries(0);
    let change = move |config: Config| {
        retain(if Settings::new(&config).name == "a" {
            lower(config)
        } else {
            config.max_message_bytes(64 * MIB)
        })
    };
    let cluster = Builder::new(Seed::new(7)).config(change).build().unwrap();
    make_leader(&cluster, "b");
    cluster.crash("a").unwrap();
    put(&cluster, "b", 32, 500 << 10);
    put(&cluster, "b", 32, 1 << 10);
    cluster.settle().unwrap();
}

/// One in ten envelopes is lost. Each attempt to send this write consists of 65 envelopes.
#[test]
fn a_large_write_passes_a_link_that_loses_envelopes() {
    let change = |config: Config| {
        // One of the thousand pieces often needs five attempts, and the pauses between them double.
        let config = config.request_timeout(Duration::from_secs(50));
        config.max_message_bytes(MIN_MESSAGE_BYTES).max_request_bytes(MAX_REQUEST_BYTES)
    };
    let faults = Faults::none().loss(100_000).duplicates(50_000);
    let cluster = Builder::new(Seed::new(7)).faults(faults).config(change).build().unwrap();
    make_leader(&cluster, "a");
    for member in cluster.names() {
        put(&cluster, &member, 1, 4 * MIB);
    }
}
