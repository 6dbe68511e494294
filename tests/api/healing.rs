//! Members that cannot use their data, and return from the others.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quorate::members::MemberState;
use quorate::{Config, Error, Node};

use super::autopilot::remove_soon;
use super::cluster::{TIMEOUT, value};
use super::directories::contents;
use super::routed::{Name, Outage, RoutedCluster, address, assert_says, summary, wait_for_list};

const NAMES: [Name; 3] = ["a", "b", "c"];

/// Occurs in the log of each member that has joined before it was written.
const VALUE: &str = "the value in the log";

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

/// Returns settings with the log outside of the data directory.
fn config(cluster: &RoutedCluster, name: Name) -> Config {
    cluster.replica_config(name).wal_dir(log_dir(cluster, name))
}

fn log_dir(cluster: &RoutedCluster, name: Name) -> PathBuf {
    cluster.path(&format!("{name}-log"))
}

fn files(cluster: &RoutedCluster, name: Name) -> FileContents {
    contents(&cluster.path(name)).into_iter().chain(contents(&log_dir(cluster, name))).collect()
}

fn found() -> RoutedCluster {
    let mut cluster = RoutedCluster::new(&NAMES);
    NAMES.into_iter().for_each(|name| cluster.start(name, config(&cluster, name)));
    cluster.node("a").found().wait().unwrap();
    cluster.settle(3);
    cluster
}

/// Closes a member, and flips a bit in each of its files whose name ends with `suffix`.
fn damage(cluster: &mut RoutedCluster, name: Name, suffix: &str) {
    cluster.store(name).put("k", VALUE).wait().unwrap();
    cluster.node(name).close(TIMEOUT).wait().unwrap();
    cluster.stop(name);
    let mut selected = files(cluster, name);
    selected.retain(|path, _| path.to_str().unwrap().ends_with(suffix));
    assert!(!selected.is_empty(), "no file ends with {suffix}");
    for (path, mut bytes) in selected {
        let in_value = bytes.windows(VALUE.len()).position(|window| window == VALUE.as_bytes());
        // Without the value, the bit is in the header.
        bytes[in_value.unwrap_or(20)] ^= 1;
        fs::write(&path, bytes).unwrap();
    }
}

/// Asserts that the files of a former member are in their directories, under other names.
#[track_caller]
fn assert_set_aside(before: &FileContents, after: &FileContents) {
    for (path, bytes) in before.iter().filter(|(path, _)| !path.ends_with("lock")) {
        let prefix = format!("{}.aside-", path.display());
        let aside = after.iter().find(|(path, _)| path.to_str().unwrap().starts_with(&prefix));
        assert!(aside.is_some_and(|(_, kept)| kept == bytes), "{prefix} in {:#?}", after.keys());
    }
}

/// Returns the error of opening a member, which must change no file.
#[track_caller]
fn fail_to_open(cluster: &RoutedCluster, name: Name, config: Config) -> Error {
    let before = files(cluster, name);
    let error = Node::open(config, cluster.network.endpoint(&address(name))).wait().unwrap_err();
    assert!(files(cluster, name) == before, "a file was changed: {error}");
    error
}

/// BST-22
#[test]
fn a_damaged_log_or_snapshot_or_identity_is_set_aside() {
    let mut cluster = found();
    for (name, suffix) in NAMES.into_iter().zip([".wal", ".snapshot", "identity"]) {
        let old = cluster.id(name);
        damage(&mut cluster, name, suffix);
        let before = files(&cluster, name);

        // Without seeds, the node could find no cluster.
        let alone = cluster.config(name).wal_dir(log_dir(&cluster, name));
        let error = fail_to_open(&cluster, name, alone);
        assert!(error.is_corrupt(), "{error:?}");
        assert_says(&error, &format!("{suffix} is damaged"));

        cluster.start(name, config(&cluster, name));
        assert_eq!(value(&cluster.store(name), "k").unwrap(), VALUE.as_bytes());
        assert_eq!(cluster.settle(3).get(old), None);
        assert_eq!(cluster.node(name).status().healings, 1);
        assert_eq!(cluster.warnings(name, "healed: continues as a new member"), 1);
        assert!(cluster.warnings(name, &format!("{suffix} is damaged")) > 0);
        assert_set_aside(&before, &files(&cluster, name));
    }
    cluster.assert_equal_hashes();
}

/// BST-22
#[test]
fn damaged_files_stay_until_a_quorum_has_agreed() {
    let mut cluster = found();
    let [_, down, name] = cluster.roles();
    damage(&mut cluster, name, ".wal");
    cluster.stop(down);
    let before = files(&cluster, name);
    cluster.start(name, config(&cluster, name));
    let obstacle = cluster.wait_for_obstacle(name, "has no leader: start the missing members");
    assert!(obstacle.contains(".wal is damaged"), "{obstacle}");
    // `BST-19`
    assert!(cluster.node(name).found().wait().unwrap_err().is_cluster_exists());
    let status = cluster.node(name).status();
    assert_eq!((status.state, status.healings), (MemberState::Healing, 0));
    assert!(files(&cluster, name) == before, "a file was changed");

    cluster.start(down, config(&cluster, down));
    cluster.settle(3);
    assert_set_aside(&before, &files(&cluster, name));
}

/// BST-23
#[test]
fn a_member_that_is_damaged_again_does_not_open() {
    let mut cluster = found();
    let [_, _, name] = cluster.roles();
    damage(&mut cluster, name, ".wal");
    cluster.start(name, config(&cluster, name));
    cluster.settle(3);

    damage(&mut cluster, name, ".wal");
    let error = fail_to_open(&cluster, name, config(&cluster, name));
    assert!(error.is_corrupt(), "{error:?}");
    for text in [
        ".wal is damaged",
        "it has already healed within the last hour",
        "then move its files away",
    ] {
        assert_says(&error, text);
    }
}

/// `BST-22`, `MEM-40`: the member is removed while its node runs.
#[test]
fn handles_stay_valid_across_a_healing() {
    let mut cluster = RoutedCluster::found_with(&["a", "b"], remove_soon);
    let old = cluster.add_voter("c");
    let (store, members) = (cluster.store("c"), cluster.members("c"));
    let (mut watcher, changes) = (store.watch("k").start().unwrap(), members.watch());
    let session = store.session(TIMEOUT * 10).wait().unwrap();
    let mut written = vec![store.put("k", "before").wait().unwrap().header.revision];
    changes.next().wait().unwrap();

    cluster.network.set_outage("c:1", Outage::Total);
    wait_for_list(cluster.node("a"), |list| list.get(old).is_none());
    written.push(cluster.store("a").put("k", "meanwhile").wait().unwrap().header.revision);
    cluster.network.unblock("c:1");
    cluster.wait_until("c has healed", || cluster.node("c").status().healings == 1);

    let after = store.put("k", "after").wait().unwrap().header;
    written.push(after.revision);
    let list = cluster.settle(3);
    assert_eq!((list.get(old), list.named("c").unwrap().id), (None, after.member));
    assert_eq!(summary(&members.list().wait().unwrap()), summary(&list));
    assert_eq!(summary(&changes.next().wait().unwrap()), summary(&list));
    let mut seen = Vec::new();
    while seen.len() < written.len() {
        let batch = watcher.next_timeout(TIMEOUT).unwrap().unwrap();
        seen.extend(batch.events().iter().map(|event| event.kv().mod_revision()));
    }
    assert_eq!(seen, written);
    drop(store.lock("l").acquire(&session).wait().unwrap());
    cluster.assert_equal_hashes();
}
