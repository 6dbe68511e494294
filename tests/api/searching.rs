//! Nodes that look for their cluster at their seeds.

use futures_executor::block_on;
use quorate::members::MemberState;
use quorate::{ErrorKind, Outage};

use super::bootstrap::assert_unavailable;
use super::closing::begin;
use super::cluster::{ClusterChecks, TIMEOUT, value};
use super::directories::{assert_no_data, contents};
use super::replicas::{address, bare_config, bootstrap, summary, wait_for_warning};

/// MEM-37
#[test]
fn one_seed_that_leads_to_any_member_is_enough() {
    let cluster = bootstrap(3);
    cluster.store_at(0).put("k", "v").wait().unwrap();
    let [_, follower, other] = cluster.roles();
    cluster.network().set_group("store", &["gone:1", "m4:1", &address(other)]);
    for (member, seed) in [(3, &*address(follower)), (4, "store")] {
        cluster.start_with(member, cluster.config(member).seeds(["gone:1", seed])).wait().unwrap();
    }
    for member in [3, 4] {
        assert_eq!(value(&cluster.store_at(member), "k").unwrap(), b"v");
        assert_eq!(cluster.at(member).status().healings, 0);
    }
    cluster.assert_equal_hashes();
}

/// MEM-37
#[test]
fn calls_that_start_during_the_search_complete_after_it() {
    let cluster = bootstrap(1);
    cluster.network().set_outage("m1:1", Outage::Incoming);
    cluster.start(1).wait().unwrap();
    assert_unavailable(&cluster, 1, "the seeds [\"m0:1\"] have not answered");
    let node = cluster.at(1);
    let store = cluster.store_at(1);
    let id = node.id();
    let mut changes = node.members().watch();
    let mut watcher = store.watch("k").start().unwrap();
    let early = cluster.store_at(0).put("k", "early").wait().unwrap().header;
    let put = begin(store.put("k", "late"));
    let read = begin(store.get("k"));
    let session = begin(store.session(TIMEOUT));
    let ready = begin(node.wait_ready(TIMEOUT));
    let list = begin(changes.next());
    assert_eq!(node.status().state, MemberState::Searching);

    cluster.network().end_outage("m1:1");
    let late = block_on(put).unwrap().header;
    assert_eq!((late.cluster, late.member), (early.cluster, id));
    assert!(block_on(read).unwrap().kv.is_some());
    let session = block_on(session).unwrap();
    drop(store.lock("l").acquire().session(&session).wait().unwrap());
    block_on(ready).unwrap();
    assert!(block_on(list).unwrap().unwrap().named("m0").is_some());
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
    let cluster = bootstrap(1);
    let before = summary(&cluster.list());
    cluster.start_with(1, cluster.config(1).cluster_token("other")).wait().unwrap();
    let reason = "the seeds lead to another cluster: \"m0\" at \"m0:1\" has the cluster_token \
                  \"quorate\", and this node has \"other\": correct seeds, cluster_token";
    assert_unavailable(&cluster, 1, reason);
    assert_eq!(cluster.at(1).bootstrap().wait().unwrap_err().kind(), ErrorKind::ClusterExists);
    assert_no_data(&cluster.dir(1));
    assert_eq!(summary(&cluster.list()), before);
}

/// CFG-68
#[test]
fn an_empty_node_learns_how_to_join_a_cluster_with_a_mistyped_token() {
    let cluster = bootstrap(1);
    cluster.store_at(0).put("k", "v").wait().unwrap();
    let start =
        |member, token| cluster.start_with(member, cluster.config(member).cluster_token(token));
    cluster.crash(0).wait().unwrap();
    start(0, "prod\n").wait().unwrap();
    let error = start(1, "prod\n").wait().map(drop).unwrap_err().to_string();
    assert!(error.contains(r"'\n'") && error.contains("start this member with *"), "{error}");
    start(1, "*").wait().unwrap();
    assert_eq!(value(&cluster.store_at(1), "k").unwrap(), b"v");
    cluster.crash(1).wait().unwrap();
    start(1, "prod\n").wait().unwrap();
    assert_eq!(value(&cluster.store_at(1), "k").unwrap(), b"v");
}

/// `BST-24`, `MEM-4`: the other cluster even has the names and addresses of the members.
#[test]
fn a_member_does_not_join_a_cluster_with_another_id() {
    let cluster = bootstrap(2);
    let own = cluster.store_at(1).put("k", "v").wait().unwrap().header.cluster;
    cluster.crash(1).wait().unwrap();
    cluster.wipe(0).wait().unwrap();
    cluster
        .start_with(0, bare_config(&cluster, 0).address("m0:1").bootstrap_if_all_empty(true))
        .wait()
        .unwrap();
    let other = cluster.at(0).status().cluster;
    let before = summary(&cluster.settle(1));

    cluster.start(1).wait().unwrap();
    let id = cluster.id(1);
    let files = contents(&cluster.dir(1));
    let reason = format!("is in cluster {other}, and the data of this node is of cluster {own}");
    assert_unavailable(&cluster, 1, &reason);
    wait_for_warning(&cluster, 1, &reason);
    assert!(contents(&cluster.dir(1)) == files, "a file was changed");
    assert_eq!((cluster.id(1), summary(&cluster.list())), (id, before));
    assert!(cluster.at(0).status().traffic.dropped_envelopes > 0);
    assert_eq!(value(&cluster.store_at(0), "k"), None);
}
