//! The founding of a cluster, and members whose directories are empty or old copies.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quorate::members::{Invitation, MemberState};
use quorate::{Config, InitialState, Node};
use tracing::Level;

use super::cluster::{TIMEOUT, value};
use super::directories::contents;
use super::log_events::logged;
use super::routed::{
    ELECTION_TIMEOUT, Name, RoutedCluster, SOON, address, assert_says, summary, wait_for_halt,
};

const FOUNDERS: [Name; 3] = ["a", "b", "c"];

/// Returns how many warnings of a node contain the text.
fn warnings(node: &Node, text: &str) -> usize {
    logged(node, Level::WARN).iter().filter(|event| event.contains(text)).count()
}

fn waits_for(cluster: &RoutedCluster, name: Name, missing: &[&str]) -> bool {
    let state = cluster.node(name).status().state;
    matches!(state, MemberState::Founding { waiting_for } if waiting_for == missing)
}

/// Stops a node, and puts an earlier copy of its files in the place of its directory.
fn restore(cluster: &mut RoutedCluster, name: Name, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    cluster.wipe(name);
    for (path, bytes) in copy {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// `BST-14`
#[test]
fn founding_waits_for_every_member_and_names_it() {
    let mut cluster = RoutedCluster::new(&FOUNDERS);
    cluster.start_founder("a");
    assert!(waits_for(&cluster, "a", &["b", "c"]));
    cluster.start_founder("b");
    cluster.wait_until("a reports c", || warnings(cluster.node("a"), "waiting_for=\"c\"") == 1);
    for name in ["a", "b"] {
        cluster.wait_until("only c is missing", || waits_for(&cluster, name, &["c"]));
        let (node, store) = (cluster.node(name), cluster.store(name));
        assert_eq!(node.status().state.to_string(), "founding, waits for c");
        let ready = futures_executor::block_on(node.wait_ready(SOON));
        let put = futures_executor::block_on(store.put("early", "v").timeout(SOON));
        for error in [ready.unwrap_err(), put.unwrap_err()] {
            assert!(error.is_timeout() && !error.is_unknown(), "{error:?}");
            assert_says(&error, "needs all of its members once, and waits for c");
        }
    }
    cluster.start_founder("c");
    cluster.settle(3);
    assert_eq!(cluster.node("a").status().state, MemberState::Active);
    assert_eq!(value(&cluster.store("a"), "early"), None);

    // From now on, a majority is enough.
    FOUNDERS.into_iter().for_each(|name| cluster.stop(name));
    ["a", "b"].into_iter().for_each(|name| cluster.start_founder(name));
    cluster.store("a").put("k", "v").wait().unwrap();
}

/// `BST-14`
#[test]
fn a_majority_without_data_founds_no_second_cluster() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    cluster.store("a").put("k", "v").wait().unwrap();
    cluster.node("a").close(TIMEOUT).wait().unwrap();
    cluster.stop("a");
    ["b", "c"].into_iter().for_each(|name| cluster.wipe(name));
    ["b", "c"].into_iter().for_each(|name| cluster.start_founder(name));
    cluster.wait_until("b reports a", || warnings(cluster.node("b"), "waiting_for=\"a\"") == 1);
    assert_eq!(cluster.node("b").status().leader, None);

    cluster.start_founder("a");
    for name in ["b", "c"] {
        assert!(wait_for_halt(cluster.node(name)).is_data_lost());
    }
    assert_eq!(cluster.node("a").backup(cluster.path("backup")).wait().unwrap().keys, 1);
}

/// `BST-15`, `ERR-66`
#[test]
fn a_wiped_member_halts_and_says_why() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    cluster.store("a").put("k", "v").wait().unwrap();
    let [leader, other, wiped] = cluster.roles();
    let (id, before) = (cluster.id(wiped), summary(&cluster.list()));
    cluster.wipe(wiped);
    for starts in 1..=2 {
        cluster.start_founder(wiped);
        let node = cluster.node(wiped);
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
            assert_says(&error, "has lost its data: the cluster knows it with another data dir");
            assert_says(&error, "replace the member");
        }
        let status = node.status();
        assert_eq!(status.state, MemberState::DataLost);
        assert!(status.halted.unwrap().contains("has lost its data"));
        cluster.wait_until("the halt is logged", || logged(node, Level::ERROR).len() >= starts);
        let errors = logged(node, Level::ERROR);
        assert!(errors.len() == starts && errors[0].contains("has lost its data"), "{errors:?}");
        cluster.stop(wiped);
    }
    for peer in [leader, other] {
        cluster.wait_until("the list shows the loss", || {
            cluster.members(peer).list().wait().unwrap().get(id).unwrap().has_lost_data
        });
        assert_eq!(warnings(cluster.node(peer), "another member has lost its data"), 1);
    }
    assert_eq!(summary(&cluster.list()), before);
}

/// `BST-17`, `BST-3`
#[test]
fn a_wiped_member_rejoins_with_a_new_id() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    cluster.store("a").put("k", "v").wait().unwrap();
    let [_, _, name] = cluster.roles();
    let mut ids = vec![cluster.id(name)];
    for state in [InitialState::New, InitialState::New, InitialState::Existing] {
        cluster.wipe(name);
        cluster.network.block(&address(name));
        cluster.start(name, cluster.founder_config(name).initial_state(state).rejoin(true));
        let (store, members) = (cluster.store(name), cluster.members(name));
        let changes = members.watch();
        assert_eq!(cluster.id(name), ids[0]);
        cluster.network.unblock(&address(name));

        assert_eq!(value(&store, "k").unwrap(), b"v");
        let (list, id) = (cluster.settle(3), cluster.id(name));
        assert!(!ids.contains(&id), "the id {id} was used before");
        ids.push(id);
        assert_eq!(list.named(name).map(|it| (it.id, it.has_lost_data)), Some((id, false)));
        assert_eq!(store.put("l", "v").wait().unwrap().header.member, id);
        assert_eq!(summary(&members.list().wait().unwrap()), summary(&list));
        assert_eq!(summary(&changes.next().wait().unwrap()), summary(&list));
        assert_eq!(logged(cluster.node(name), Level::ERROR).len(), ids.len() - 1);
    }
    for config in [cluster.founder_config(name).rejoin(true), cluster.config(name)] {
        cluster.stop(name);
        cluster.start(name, config);
        assert_eq!(Some(&cluster.id(name)), ids.last());
        cluster.store(name).put("l", "w").wait().unwrap();
    }
    cluster.assert_equal_hashes();
}

/// `BST-16`
#[test]
fn a_copy_from_an_earlier_boot_is_recognized() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    let [_, _, name] = cluster.roles();
    cluster.stop(name);
    let copy = contents(&cluster.path(name));
    cluster.start_founder(name);
    cluster.store(name).put("k", "v").wait().unwrap();
    assert_recognized(cluster, name, &copy);
}

/// `BST-16`: the boot count is new, but the log lacks entries that the member has acknowledged.
#[test]
fn a_copy_from_the_latest_boot_is_recognized() {
    let cluster = RoutedCluster::found(&FOUNDERS);
    let [_, other, name] = cluster.roles();
    cluster.assert_equal_hashes();
    let copy = contents(&cluster.path(name));
    put_acknowledged(&cluster, name, other);
    assert_recognized(cluster, name, &copy);
}

#[track_caller]
fn assert_recognized(mut cluster: RoutedCluster, name: Name, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    let old = cluster.id(name);
    restore(&mut cluster, name, copy);
    cluster.start_founder(name);
    let error = cluster.store(name).put("k", "lost").wait().unwrap_err();
    assert!(error.is_data_lost(), "{error:?}");
    assert_says(&error, "is an old copy");
    assert_eq!(cluster.node(name).status().state, MemberState::DataLost);
    cluster.stop(name);

    // The directory remembers this, so further starts cannot catch up with the boot count.
    assert!(cluster.path(name).join(format!("outdated-{old}")).exists());
    let transport = cluster.network.endpoint(&address(name));
    let error = Node::open(cluster.founder_config(name), transport).wait().unwrap_err();
    assert!(error.is_data_lost(), "{error}");

    // `BST-17`
    cluster.start(name, cluster.config(name).rejoin(true));
    assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
    assert_eq!(cluster.settle(3).get(old), None);
    cluster.stop(name);
    cluster.start(name, cluster.config(name));
    cluster.store(name).put("k", "w").wait().unwrap();
    cluster.assert_equal_hashes();
}

/// Returns a cluster of one founder and two more voters, and the invitation of `b`.
fn grown_cluster() -> (RoutedCluster, Invitation) {
    let mut cluster = RoutedCluster::found(&["a"]);
    cluster.store("a").put("k", "v").wait().unwrap();
    let invitation = cluster.add_voter("b");
    cluster.add_voter("c");
    (cluster, invitation)
}

/// `BST-15`: the list of founders does not show that other members have joined.
#[test]
fn the_only_founder_of_a_grown_cluster_is_wiped() {
    let (mut cluster, _) = grown_cluster();
    cluster.wipe("a");
    let existing = cluster.founder_config("a").initial_state(InitialState::Existing);
    let error = Node::open(existing, cluster.network.endpoint("a:1")).wait().unwrap_err();
    assert!(error.is_config(), "{error}");

    cluster.start_founder("a");
    let error = wait_for_halt(cluster.node("a"));
    assert!(error.is_data_lost(), "{error}");
    assert_says(&error, "it has founded its cluster again");
    assert_eq!(value(&cluster.store("b"), "k").unwrap(), b"v");
}

/// `BST-17`: after the first round, no id in the settings of the wiped node is that of a member.
#[test]
fn the_only_founder_and_an_invited_member_rejoin() {
    let (mut cluster, invitation) = grown_cluster();
    // The founder listens for four of its timeouts, which must suffice on a busy machine.
    let founder = cluster.founder_config("a").election_timeout(ELECTION_TIMEOUT * 4);
    let invited = cluster.config("b").invitation(invitation);
    for state in [InitialState::Existing, InitialState::New] {
        for (name, config) in [("a", founder.clone().initial_state(state)), ("b", invited.clone())]
        {
            let old = cluster.id(name);
            cluster.wipe(name);
            cluster.store("c").put("l", "v").wait().unwrap();
            cluster.start(name, config.rejoin(true));
            assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
            assert_eq!(cluster.settle(3).get(old), None);
        }
    }
    cluster.assert_equal_hashes();

    // Without `rejoin`, the founder halts, although the cluster knows it by another id.
    cluster.wipe("a");
    cluster.start_founder("a");
    assert!(wait_for_halt(cluster.node("a")).is_data_lost());
}

/// `BST-16`: the only voter needs no confirmation, so it is recognized only after its start.
#[test]
fn a_copy_from_before_the_cluster_grew_is_recognized() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let copy = contents(&cluster.path("a"));
    ["b", "c"].into_iter().for_each(|name| drop(cluster.add_voter(name)));
    restore(&mut cluster, "a", &copy);
    cluster.start("a", cluster.founder_config("a").rejoin(true));
    let error = wait_for_halt(cluster.node("a"));
    assert!(error.is_data_lost(), "{error}");
    assert_says(&error, "delete the data directory");
}

/// `BST-17`: in the end, no id from the list of founders is in use any more.
#[test]
fn a_founder_rejoins_after_all_founders_have_got_new_ids() {
    let mut cluster = RoutedCluster::found(&FOUNDERS);
    cluster.store("a").put("k", "v").wait().unwrap();
    for name in ["a", "b", "c", "a"] {
        cluster.wipe(name);
        cluster.start(name, cluster.founder_config(name).rejoin(true));
        assert_eq!(value(&cluster.store(name), "k").unwrap(), b"v");
        cluster.settle(3);
    }
    cluster.assert_equal_hashes();
}

/// `BST-16`, `MEM-28`
#[test]
fn a_stray_copy_at_another_address_does_not_cut_off_the_member() {
    let cluster = RoutedCluster::found(&FOUNDERS);
    let [_, other, name] = cluster.roles();
    cluster.assert_equal_hashes();
    let (dir, copy) = (tempfile::tempdir().unwrap(), contents(&cluster.path(name)));
    for (path, bytes) in &copy {
        let path = dir.path().join(path.strip_prefix(cluster.path(name)).unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    put_acknowledged(&cluster, name, other);
    // Only the leader is certain to know that the copy is old.
    cluster.network.block(&address(other));
    let config = Config::new(name, dir.path()).address("stray:1");
    let stray = Node::open(config, cluster.network.endpoint("stray:1")).wait().unwrap();
    assert!(wait_for_halt(&stray).is_data_lost());
    cluster.network.unblock(&address(other));
    cluster.store(name).put("k", "w").wait_timeout(TIMEOUT).unwrap();
    assert_eq!(cluster.list().named(name).unwrap().address, address(name));
}

/// `BST-15`
#[test]
fn a_stray_node_that_keeps_running_causes_one_warning() {
    let cluster = RoutedCluster::found(&FOUNDERS);
    let [leader, _, name] = cluster.roles();
    let dir = tempfile::tempdir().unwrap();
    let founders = FOUNDERS.map(|name| (name, address(name)));
    let config = Config::new(name, dir.path()).initial_cluster(founders).address("stray:1");
    let config = config.cluster_token(&cluster.token);
    let config = config.heartbeat_interval(std::time::Duration::from_millis(2)).rejoin(true);
    let _stray = Node::open(config, cluster.network.endpoint("stray:1")).wait().unwrap();
    let count = || warnings(cluster.node(leader), "another member has lost its data");
    cluster.wait_until("the leader has warned", || count() > 0);
    for _ in 0..100 {
        cluster.store(name).put("k", "v").wait().unwrap();
    }
    assert_eq!(count(), 1);
}

/// `BST-1`
#[test]
fn a_member_that_has_joined_ignores_the_list_of_founders() {
    let mut cluster = RoutedCluster::found(&["a"]);
    cluster.add_voter("b");
    cluster.stop("b");
    cluster.start("b", cluster.config("b").initial_cluster([("a", address("a"))]));
    cluster.store("b").put("k", "v").wait().unwrap();
}

/// Writes through `name`, and waits until that member has acknowledged the write.
fn put_acknowledged(cluster: &RoutedCluster, name: Name, other: Name) {
    cluster.store(name).put("k", "v").wait().unwrap();
    // The other member may stop only if this one has acknowledged the write.
    let may_stop = || cluster.members(name).may_stop(cluster.id(other)).wait().unwrap();
    cluster.wait_until("the write is acknowledged", may_stop);
}
