//! Nodes that look for their cluster at their seeds.

use futures_executor::block_on;
use quorate::members::MemberState;

use super::closing::begin;
use super::cluster::{TIMEOUT, value};
use super::directories::{assert_no_data, contents};
use super::founding::assert_unavailable;
use super::routed::{RoutedCluster, address, summary};

/// MEM-37
#[test]
fn one_seed_that_leads_to_any_member_is_enough() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    cluster.store("a").put("k", "v").wait().unwrap();
    let [_, follower, other] = cluster.roles();
    cluster.network.set_group("store", &["gone:1", "e:1", &address(other)]);
    for (name, seed) in [("d", &*address(follower)), ("e", "store")] {
        cluster.start(name, cluster.replica_config(name).seeds(["gone:1", seed]));
    }
    // Replicas beyond the minimum vote too.
    assert_eq!(cluster.settle(5).min_voters, 3);
    for name in ["d", "e"] {
        assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
        assert_eq!(cluster.node(name).status().healings, 0);
    }
    cluster.assert_equal_hashes();
}

/// MEM-37
#[test]
fn calls_that_start_during_the_search_complete_after_it() {
    let mut cluster = RoutedCluster::found(&["a"]);
    cluster.network.block("b:1");
    cluster.start_replica("b");
    assert_unavailable(&cluster, "b", "the seeds [\"a:1\"] have not answered");
    let (node, store) = (cluster.node("b"), cluster.store("b"));
    let (id, changes) = (node.id(), node.members().watch());
    let mut watcher = store.watch("k").start().unwrap();
    let early = cluster.store("a").put("k", "early").wait().unwrap().header;
    let put = begin(store.put("k", "late"));
    let read = begin(store.get("k"));
    let session = begin(store.session(TIMEOUT));
    let ready = begin(node.wait_ready(TIMEOUT));
    let list = begin(changes.next());
    assert_eq!(node.status().state, MemberState::Searching);

    cluster.network.unblock("b:1");
    let late = block_on(put).unwrap().header;
    assert_eq!((late.cluster, late.member), (early.cluster, id));
    assert!(block_on(read).unwrap().kv.is_some());
    let session = block_on(session).unwrap();
    drop(store.lock("l").acquire(&session).wait().unwrap());
    block_on(ready).unwrap();
    assert!(block_on(list).unwrap().named("a").is_some());
    let mut revisions = Vec::new();
    while revisions.len() < 2 {
        let batch = watcher.next_timeout(TIMEOUT).unwrap().unwrap();
        revisions.extend(batch.events().iter().map(|event| event.kv().mod_revision()));
    }
    assert_eq!(revisions, [early.revision, late.revision]);
}

/// `BST-24`, `CFG-41`
#[test]
fn an_empty_node_does_not_join_a_cluster_with_another_token() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let before = summary(&cluster.list());
    cluster.start("b", cluster.replica_config("b").cluster_token("other"));
    let reason = "the seeds lead to another cluster: \"a\" at \"a:1\" has the cluster_token \
                  \"quorate\", and this node has \"other\": correct seeds, cluster_token";
    assert_unavailable(&cluster, "b", reason);
    assert!(cluster.node("b").found().wait().unwrap_err().is_cluster_exists());
    assert_no_data(&cluster.path("b"));
    assert_eq!(summary(&cluster.list()), before);
}

/// `BST-24`, `MEM-4`: the other cluster even has the names and addresses of the members.
#[test]
fn a_member_does_not_join_a_cluster_with_another_id() {
    let mut cluster = RoutedCluster::found(&["a", "b"]);
    let own = cluster.store("b").put("k", "v").wait().unwrap().header.cluster;
    cluster.stop("b");
    cluster.wipe("a");
    cluster.start("a", cluster.config("a").address("a:1").found_if_all_empty(true));
    let (other, before) = (cluster.node("a").status().cluster, summary(&cluster.settle(1)));

    cluster.start_replica("b");
    let (id, files) = (cluster.id("b"), contents(&cluster.path("b")));
    let reason = format!("is in cluster {other}, and the data of this node is of cluster {own}");
    assert_unavailable(&cluster, "b", &reason);
    cluster.wait_for_warning("b", &reason);
    assert!(contents(&cluster.path("b")) == files, "a file was changed");
    assert_eq!((cluster.id("b"), summary(&cluster.list())), (id, before));
    assert!(cluster.node("a").status().dropped_envelopes > 0);
    assert_eq!(value(&cluster.store("a"), "k"), None);
}
