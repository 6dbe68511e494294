//! Members whose directories are empty or old copies.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quorate::members::MemberState;
use quorate::{Config, Node};
use tracing::Level;

use super::cluster::{TIMEOUT, value};
use super::directories::contents;
use super::log_events::logged;
use super::routed::{
    ELECTION_TIMEOUT, Name, RoutedCluster, address, assert_says, summary, wait_for_halt,
};

const FOUNDERS: [Name; 3] = ["a", "b", "c"];

/// Stops a node, and puts an earlier copy of its files in the place of its directory.
fn restore(cluster: &mut RoutedCluster, name: Name, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    cluster.wipe(name);
    for (path, bytes) in copy {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// `MEM-38`
#[test]
fn a_wiped_member_returns_with_a_new_id() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    cluster.store("a").put("k", "v").wait().unwrap();
    let [_, _, name] = cluster.roles();
    let old = cluster.id(name);
    cluster.wipe(name);
    cluster.start_replica(name);
    assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
    let (list, id) = (cluster.settle(3), cluster.id(name));
    assert_eq!((list.get(old), list.named(name).map(|it| it.id)), (None, Some(id)));
    assert_eq!(cluster.node(name).status().healings, 1);
    assert_eq!(cluster.warnings(name, "its data directory is empty"), 1);

    for config in [cluster.replica_config(name), cluster.config(name)] {
        cluster.stop(name);
        cluster.start(name, config);
        assert_eq!(cluster.store(name).put("l", "w").wait().unwrap().header.member, id);
        assert_eq!(cluster.node(name).status().healings, 0);
    }
    cluster.assert_equal_hashes();
}

/// `BST-16`, `BST-22`
#[test]
fn a_copy_from_an_earlier_boot_is_recognized() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    let [_, _, name] = cluster.roles();
    cluster.stop(name);
    let copy = contents(&cluster.path(name));
    cluster.start_replica(name);
    cluster.store(name).put("k", "v").wait().unwrap();
    assert_heals(&mut cluster, name, &copy);
}

/// `BST-16`, `BST-23`, `ERR-66`: the boot count is new, but the log lacks acknowledged entries.
#[test]
fn a_copy_from_the_latest_boot_heals_once_and_then_halts() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    let [_, other, name] = cluster.roles();
    let copy = copy_before_a_write(&cluster, name, other);
    assert_heals(&mut cluster, name, &copy);

    let copy = copy_before_a_write(&cluster, name, other);
    let (id, before) = (cluster.id(name), summary(&cluster.list()));
    restore(&mut cluster, name, &copy);
    cluster.start_replica(name);
    let node = cluster.node(name);
    let (store, members) = (node.store(), node.members());
    for error in [
        node.wait_ready(TIMEOUT).wait().unwrap_err(),
        store.put("k", "w").wait().unwrap_err(),
        store.get("k").wait().unwrap_err(),
        store.get("k").serializable().wait().unwrap_err(),
        store.range(..).serializable().wait().unwrap_err(),
        store.watch("k").start().unwrap_err(),
        store.session(TIMEOUT).wait().unwrap_err(),
        store.hash().wait().unwrap_err(),
        members.list().wait().unwrap_err(),
        members.list_local().wait().unwrap_err(),
        members.watch().next().wait().unwrap_err(),
        members.remove(id).wait().unwrap_err(),
        node.backup(cluster.path("backup")).wait().unwrap_err(),
        node.close(TIMEOUT).wait().unwrap_err(),
    ] {
        assert!(error.is_halted() && error.is_data_lost() && !error.is_unknown(), "{error:?}");
        assert_says(&error, "is an old copy, and it has already healed within the last hour");
    }
    let status = node.status();
    assert_eq!(status.state, MemberState::DataLost);
    assert!(status.halted.unwrap().contains("then move its files away"));
    cluster.wait_until("the halt is logged", || !logged(node, Level::ERROR).is_empty());
    let errors = logged(node, Level::ERROR);
    assert!(errors.len() == 1 && errors[0].contains("is an old copy"), "{errors:?}");
    cluster.stop(name);
    assert_eq!(summary(&cluster.list()), before);

    // The directory remembers this, so further starts cannot catch up with the boot count.
    assert!(cluster.path(name).join(format!("outdated-{id}")).exists());
    let transport = cluster.network.endpoint(&address(name));
    let error = Node::open(cluster.replica_config(name), transport).wait().unwrap_err();
    assert!(error.is_data_lost(), "{error}");
}

/// Starts a member from a copy. It needs no seeds, because it knows the other members.
#[track_caller]
fn assert_heals(cluster: &mut RoutedCluster, name: Name, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    let old = cluster.id(name);
    restore(cluster, name, copy);
    cluster.start(name, cluster.config(name));
    assert_ne!(cluster.store(name).put("l", "v").wait().unwrap().header.member, old);
    assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
    assert_eq!(cluster.settle(3).get(old), None);
    let status = cluster.node(name).status();
    assert_eq!(status.healings, 1);
    assert!(cluster.warnings(name, "its data directory is an old copy") > 0);
    assert!(cluster.path(name).join(format!("identity.aside-{}", status.cluster)).exists());
    cluster.assert_equal_hashes();
}

/// `BST-16`: the only voter needs no confirmation, so it is recognized only after its start.
#[test]
fn a_copy_from_before_the_cluster_grew_is_recognized() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let copy = contents(&cluster.path("a"));
    for name in ["b", "c"] {
        cluster.add_voter(name);
    }
    restore(&mut cluster, "a", &copy);
    cluster.start_replica("a");
    let error = wait_for_halt(cluster.node("a"));
    assert!(error.is_data_lost(), "{error}");
    assert_says(&error, "as the only voter, it may have accepted writes");
}

/// `BST-16`, `MEM-28`, `MEM-38`
#[test]
fn a_stray_copy_at_another_address_does_not_push_out_the_member() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    let [_, other, name] = cluster.roles();
    for (path, bytes) in copy_before_a_write(&cluster, name, other) {
        let path = cluster.path("stray").join(path.strip_prefix(cluster.path(name)).unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    let before = summary(&cluster.list());
    // Only the leader is certain to know that the copy is old.
    cluster.network.block(&address(other));
    let config = Config::new(name, cluster.path("stray")).address("stray:1");
    let config = config.heartbeat_interval(ELECTION_TIMEOUT / 10);
    cluster.start_at("stray", "stray:1", config.election_timeout(ELECTION_TIMEOUT));
    cluster.wait_for_obstacle("stray", "its data directory is an old copy");
    cluster.network.unblock(&address(other));
    cluster.store(name).put("k", "w").wait().unwrap();
    cluster.wait_for_obstacle("stray", "and still responds");
    assert_eq!(summary(&cluster.list()), before);
}

/// Returns a copy of the files of `name`, and then lets that member acknowledge a write.
fn copy_before_a_write(
    cluster: &RoutedCluster,
    name: Name,
    other: Name,
) -> BTreeMap<PathBuf, Vec<u8>> {
    cluster.assert_equal_hashes();
    let copy = contents(&cluster.path(name));
    cluster.store(name).put("k", "v").wait().unwrap();
    // The other member may stop only if this one has acknowledged the write.
    let may_stop = || cluster.members(name).may_stop(cluster.id(other)).wait().unwrap();
    cluster.wait_until("the write is acknowledged", may_stop);
    copy
}
