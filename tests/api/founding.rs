//! How a cluster begins, and when it must not.

use std::thread;

use futures_executor::block_on;
use quorate::Config;
use quorate::members::MemberState;

use super::closing::begin;
use super::cluster::{TIMEOUT, value};
use super::directories::{assert_no_data, contents};
use super::routed::{Name, Outage, RoutedCluster, SOON, address, assert_says, summary};

const NAMES: [Name; 3] = ["a", "b", "c"];

/// Asserts that a write and `wait_ready` time out with a reason, and that the write has no effect.
#[track_caller]
pub(crate) fn assert_unavailable(cluster: &RoutedCluster, name: Name, reason: &str) {
    cluster.wait_for_obstacle(name, reason);
    let put = begin(cluster.store(name).put("refused", "v").timeout(SOON));
    let ready = block_on(cluster.node(name).wait_ready(SOON));
    for error in [ready.unwrap_err(), block_on(put).unwrap_err()] {
        assert!(error.is_timeout() && !error.is_unknown(), "{error:?}");
        assert_says(&error, reason);
    }
    assert!(!cluster.node(name).status().is_ready);
}

/// BST-19
#[test]
fn empty_replicas_wait_for_one_call_of_found() {
    let mut cluster = RoutedCluster::new(&NAMES);
    NAMES.into_iter().for_each(|name| cluster.start_replica(name));
    let ids = NAMES.map(|name| cluster.id(name));
    assert_unavailable(&cluster, "a", "if the cluster is new, call found on one of them");
    for name in NAMES {
        let status = cluster.node(name).status();
        assert_eq!((status.state, status.cluster.get()), (MemberState::Searching, 0));
        assert_no_data(&cluster.path(name));
    }

    cluster.node("b").found().wait().unwrap();
    let before = summary(&cluster.settle(3));
    assert_eq!(NAMES.map(|name| cluster.id(name)), ids);
    assert_eq!(value(&cluster.store("a"), "refused"), None);
    for name in NAMES {
        let error = cluster.node(name).found().wait().unwrap_err();
        assert!(error.is_cluster_exists() && !error.is_unknown(), "{error:?}");
        let status = cluster.node(name).status();
        assert_says(&error, &format!("this node has the data of cluster {}", status.cluster));
        assert_eq!(
            (status.state, status.obstacle, status.healings),
            (MemberState::Active, None, 0)
        );
    }
    assert_eq!(summary(&cluster.list()), before);
}

/// BST-19: The member at the seed has no quorum, so the empty node cannot simply join.
#[test]
fn found_fails_if_a_seed_has_data() {
    let mut cluster = RoutedCluster::found(&["a", "b"]);
    let id = cluster.node("b").status().cluster;
    cluster.wipe("a");
    cluster.start_replica("a");
    let error = cluster.node("a").found().wait().unwrap_err();
    assert!(error.is_cluster_exists(), "{error:?}");
    assert_says(&error, &format!("\"b\" at \"b:1\" has the data of cluster {id}"));
    assert_eq!(cluster.node("a").status().state, MemberState::Searching);
    assert_no_data(&cluster.path("a"));
}

/// BST-19
#[test]
fn the_wiped_first_member_of_a_grown_cluster_founds_nothing() {
    let mut cluster = RoutedCluster::new(&["a"]);
    let first = cluster.config("a").address("a:1");
    cluster.start("a", first.clone());
    cluster.node("a").found().wait().unwrap();
    cluster.store("a").put("k", "v").wait().unwrap();
    for name in ["b", "c"] {
        cluster.add_voter(name);
    }
    cluster.stop("b");
    cluster.stop("c");
    cluster.wipe("a");
    cluster.start("a", first);
    assert_unavailable(&cluster, "a", "if the cluster is new, call found");
    assert_eq!(cluster.node("a").status().state, MemberState::Searching);
    assert_no_data(&cluster.path("a"));

    // It has no seeds, but the others probe it (MEM-37).
    cluster.start_replica("b");
    cluster.start_replica("c");
    cluster.settle(3);
    assert_eq!(value(&cluster.store("a"), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store("a"), "refused"), None);
}

/// BST-20
#[test]
fn a_cluster_opens_with_a_majority() {
    let mut cluster = RoutedCluster::new(&NAMES);
    cluster.start_replica("a");
    cluster.node("a").found().wait().unwrap();
    assert_unavailable(&cluster, "a", "has 1 of 3 voters, and opens with 2");
    assert_eq!(cluster.node("a").status().state, MemberState::Founding);
    assert!(cluster.store("a").get("k").wait_timeout(SOON).unwrap_err().is_timeout());

    // The founder keeps waiting after a restart.
    cluster.stop("a");
    cluster.start_replica("a");
    assert_eq!(cluster.node("a").status().state, MemberState::Founding);
    let put = begin(cluster.store("a").put("k", "v"));
    cluster.start_replica("b");
    block_on(put).unwrap();
    assert_eq!(cluster.settle(2).min_voters, 3);

    cluster.add_voter("c");
    assert_eq!(value(&cluster.store("c"), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store("c"), "refused"), None);
}

/// BST-20
#[test]
fn several_founders_end_in_one_cluster() {
    let mut cluster = RoutedCluster::new(&NAMES);
    for name in NAMES {
        cluster.network.set_outage(&address(name), Outage::Total);
        cluster.start_replica(name);
    }
    thread::scope(|scope| {
        for node in NAMES.map(|name| cluster.node(name)) {
            scope.spawn(|| node.found().wait().unwrap());
        }
    });
    let [a, b, c] = NAMES.map(|name| cluster.node(name).status().cluster);
    assert!(a != b && b != c && a != c);
    let puts = NAMES.map(|name| begin(cluster.store(name).put(name, "v")));

    NAMES.into_iter().for_each(|name| cluster.network.unblock(&address(name)));
    let [a, b, c] = puts.map(|put| block_on(put).unwrap().header.cluster);
    assert!(a == b && b == c);
    cluster.settle(3);
    assert_eq!(cluster.store("a").range(..).wait().unwrap().count, 3);
    cluster.assert_equal_hashes();
}

/// BST-21
#[test]
fn replicas_found_by_themselves_only_if_all_are_empty() {
    let mut cluster = RoutedCluster::new(&NAMES);
    cluster.network.set_group("store", &["a:1", "b:1", "c:1"]);
    // Two voters would be enough, but the seed leads to three nodes.
    let start = |cluster: &mut RoutedCluster, name| {
        let config: Config = cluster.replica_config(name).seeds(["store"]).voters(2);
        cluster.start(name, config.found_if_all_empty(true));
    };
    ["a", "b"].into_iter().for_each(|name| start(&mut cluster, name));
    let reason = "needs all of its replicas once, and the seeds [\"store\"] have not answered";
    ["a", "b"].into_iter().for_each(|name| assert_unavailable(&cluster, name, reason));
    start(&mut cluster, "c");
    let id = cluster.store("c").put("k", "v").wait().unwrap().header.cluster;
    cluster.settle(3);

    ["a", "b"].into_iter().for_each(|name| cluster.wipe(name));
    ["a", "b"].into_iter().for_each(|name| start(&mut cluster, name));
    assert_unavailable(&cluster, "a", &format!("cluster {id} has no leader"));
    ["a", "b"].into_iter().for_each(|name| assert_no_data(&cluster.path(name)));
}

/// `BST-25`, `BST-8`
#[test]
fn two_wiped_members_leave_no_quorum_until_an_operator_founds_anew() {
    const REMEDY: &str = "back up the member that has applied the most before you stop it, empty \
                          all directories, and found a new cluster from the backup";
    let mut cluster = RoutedCluster::found(&NAMES);
    let old = cluster.store("c").put("k", "v").wait().unwrap().header.cluster;
    cluster.node("c").close(TIMEOUT).wait().unwrap();
    cluster.stop("c");
    ["a", "b"].into_iter().for_each(|name| cluster.wipe(name));
    ["a", "b"].into_iter().for_each(|name| cluster.start_replica(name));
    assert_unavailable(&cluster, "a", "no replica that has answered has data");

    cluster.start_replica("c");
    let files = contents(&cluster.path("c"));
    let no_leader = format!("cluster {old} has no leader");
    let no_quorum = "have lost their data, so the cluster has no quorum";
    for (name, reason) in [("a", &*no_leader), ("b", &no_leader), ("c", no_quorum)] {
        cluster.wait_for_warning(name, reason);
        assert!(cluster.warnings(name, REMEDY) > 0);
        assert!(cluster.wait_for_obstacle(name, reason).contains(REMEDY));
        assert_unavailable(&cluster, name, reason);
    }
    ["a", "b"].into_iter().for_each(|name| assert_no_data(&cluster.path(name)));
    assert!(contents(&cluster.path("c")) == files, "a file of the last member was changed");

    let backup = cluster.path("backup");
    cluster.node("c").backup(&backup).wait().unwrap();
    assert!(cluster.node("a").found_from(&backup).wait().unwrap_err().is_cluster_exists());
    cluster.wipe("c");
    cluster.start_replica("c");
    cluster.wait_until("a has heard that c is empty", || {
        let result = cluster.node("a").found_from(&backup).wait();
        result.inspect_err(|error| assert!(error.is_cluster_exists(), "{error:?}")).is_ok()
    });
    cluster.settle(3);
    assert_eq!(value(&cluster.store("b"), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store("b"), "refused"), None);
    assert_ne!(cluster.store("c").put("k", "w").wait().unwrap().header.cluster, old);
}
