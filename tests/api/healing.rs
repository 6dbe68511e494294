//! Members that cannot use their data, and return from the others.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use quorate::internals::disk::MemoryDisk;
use quorate::members::MemberState;
use quorate::{Config, Error, ErrorKind, LocalCluster, Node, Outage};

use super::autopilot::remove_soon;
use super::cluster::{
    ClusterChecks, ELECTION_TIMEOUT, TIMEOUT, assert_says, hasty, value, wait_for_list,
};
use super::directories::contents;
use super::replicas::{
    add_voter, bare_config, bootstrap_with, summary, unbootstrapped, wait_for_obstacle, warnings,
};

/// Occurs in the log of each member that has joined before it was written.
const VALUE: &str = "the value in the log";

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

/// Returns settings with the log outside of the data directory.
fn config(cluster: &LocalCluster, member: usize) -> Config {
    hasty(cluster.config(member)).wal_dir(log_dir(cluster, member))
}

fn log_dir(cluster: &LocalCluster, member: usize) -> PathBuf {
    cluster.path(&format!("m{member}-log"))
}

fn files(cluster: &LocalCluster, member: usize) -> FileContents {
    contents(&cluster.dir(member)).into_iter().chain(contents(&log_dir(cluster, member))).collect()
}

fn bootstrap_with_log_dirs() -> LocalCluster {
    let cluster = unbootstrapped(3);
    for member in 0..3 {
        cluster.start_with(member, config(&cluster, member)).wait().unwrap();
    }
    cluster.at(0).bootstrap().wait().unwrap();
    cluster.settle(3);
    cluster
}

/// Closes a member, and flips a bit in each of its files whose name ends with `suffix`.
fn corrupt(cluster: &LocalCluster, member: usize, suffix: &str) {
    cluster.store_at(member).put("k", VALUE).wait().unwrap();
    cluster.stop(member).wait().unwrap();
    let mut selected = files(cluster, member);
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
fn fail_to_open(cluster: &LocalCluster, member: usize, config: Config) -> Error {
    let before = files(cluster, member);
    let error = Node::open(config, cluster.network().endpoint()).wait().unwrap_err();
    assert!(files(cluster, member) == before, "a file was changed: {error}");
    error
}

/// BST-22
#[test]
fn a_corrupt_log_or_snapshot_or_identity_is_set_aside() {
    let cluster = bootstrap_with_log_dirs();
    for (member, suffix) in (0..3).zip([".wal", ".snapshot", "identity"]) {
        let old = cluster.id(member);
        corrupt(&cluster, member, suffix);
        let before = files(&cluster, member);

        // Without seeds, the node could find no cluster.
        let alone = bare_config(&cluster, member).wal_dir(log_dir(&cluster, member));
        let error = fail_to_open(&cluster, member, alone);
        assert!(error.is_corrupt(), "{error:?}");
        assert_says(&error, &format!("{suffix} is corrupt"));

        cluster.start_with(member, config(&cluster, member)).wait().unwrap();
        assert_eq!(value(&cluster.store_at(member), "k").unwrap(), VALUE.as_bytes());
        assert_eq!(cluster.settle(3).get(old), None);
        assert_eq!(cluster.at(member).status().healings, 1);
        assert_eq!(warnings(&cluster, member, "healed: continues as a new member"), 1);
        assert!(warnings(&cluster, member, &format!("{suffix} is corrupt")) > 0);
        assert_set_aside(&before, &files(&cluster, member));
    }
    cluster.assert_equal_hashes();
}

/// CFG-3: All members get a new directory, and their files stay in the old one.
#[test]
fn a_directory_without_its_files_is_named_before_any_other_advice() {
    let cluster = bootstrap_with_log_dirs();
    cluster.store_at(0).put("k", VALUE).wait().unwrap();
    let stop_all = || (0..3).for_each(|member| cluster.crash(member).wait().unwrap());
    let assert_named = |member, setting| {
        let obstacle = wait_for_obstacle(&cluster, member, "bootstrap a new cluster");
        assert!(obstacle.starts_with(&format!("check {setting} first")), "{obstacle}");
        assert!(!obstacle.contains("corrupt"), "{obstacle}");
    };
    let new_dir = |member| cluster.path(&format!("m{member}-new"));

    stop_all();
    for member in 0..3 {
        let moved = config(&cluster, member).wal_dir(new_dir(member));
        cluster.start_with(member, moved).wait().unwrap();
    }
    (0..3).for_each(|member| assert_named(member, "wal_dir"));

    stop_all();
    let alone = bare_config(&cluster, 0).wal_dir(new_dir(0));
    assert_says(&fail_to_open(&cluster, 0, alone), "check wal_dir first");
    let old_dir = |member| cluster.path(&format!("m{member}-old"));
    for member in 0..3 {
        fs::rename(cluster.dir(member), old_dir(member)).unwrap();
        cluster.start_with(member, config(&cluster, member)).wait().unwrap();
    }
    (0..3).for_each(|member| assert_named(member, "data_dir"));

    stop_all();
    for member in 0..3 {
        fs::remove_dir_all(cluster.dir(member)).unwrap();
        fs::rename(old_dir(member), cluster.dir(member)).unwrap();
        fs::remove_dir_all(new_dir(member)).unwrap();
        fs::rename(log_dir(&cluster, member), new_dir(member)).unwrap();
        let moved = config(&cluster, member).wal_dir(new_dir(member));
        cluster.start_with(member, moved).wait().unwrap();
    }
    cluster.settle(3);
    assert_eq!(value(&cluster.store_at(0), "k").unwrap(), VALUE.as_bytes());
    assert!((0..3).all(|member| cluster.at(member).status().healings == 0));
}

/// BST-22
#[test]
fn corrupt_files_stay_until_a_quorum_has_agreed() {
    let cluster = bootstrap_with_log_dirs();
    let [_, down, member] = cluster.roles();
    corrupt(&cluster, member, ".wal");
    cluster.crash(down).wait().unwrap();
    let before = files(&cluster, member);
    cluster.start_with(member, config(&cluster, member)).wait().unwrap();
    let obstacle =
        wait_for_obstacle(&cluster, member, "has no Raft leader: start the missing members");
    assert!(obstacle.contains(".wal is corrupt"), "{obstacle}");
    // `BST-19`
    assert_eq!(cluster.at(member).bootstrap().wait().unwrap_err().kind(), ErrorKind::ClusterExists);
    let status = cluster.at(member).status();
    assert_eq!((status.state, status.healings), (MemberState::Healing, 0));
    assert!(files(&cluster, member) == before, "a file was changed");

    cluster.start_with(down, config(&cluster, down)).wait().unwrap();
    cluster.settle(3);
    assert_set_aside(&before, &files(&cluster, member));
}

/// BST-23
#[test]
fn a_member_that_is_corrupt_again_does_not_open() {
    let cluster = bootstrap_with_log_dirs();
    let [_, _, member] = cluster.roles();
    corrupt(&cluster, member, ".wal");
    cluster.start_with(member, config(&cluster, member)).wait().unwrap();
    cluster.settle(3);

    corrupt(&cluster, member, ".wal");
    let error = fail_to_open(&cluster, member, config(&cluster, member));
    assert!(error.is_corrupt(), "{error:?}");
    for text in [
        ".wal is corrupt",
        "it has already healed within the last hour",
        "then move its files away",
    ] {
        assert_says(&error, text);
    }
}

/// `BST-22`, `MEM-40`: the member is removed while its node runs.
#[test]
fn handles_stay_valid_across_a_healing() {
    let cluster = bootstrap_with(2, remove_soon);
    let old = add_voter(&cluster);
    let store = cluster.store_at(2);
    let members = cluster.at(2).members();
    let mut watcher = store.watch("k").start().unwrap();
    let mut changes = members.watch();
    let session = store.session(TIMEOUT * 10).wait().unwrap();
    let mut written = vec![store.put("k", "before").wait().unwrap().header.revision];
    changes.next().wait().unwrap().unwrap();

    cluster.network().set_outage("m2:1", Outage::Total);
    cluster.wait_until("member 2 is silent", || {
        cluster.list().get(old).unwrap().last_heard > Some(ELECTION_TIMEOUT * 3)
    });
    cluster.at(0).members().set_voters(2).wait().unwrap();
    wait_for_list(&cluster.at(0), |list| list.get(old).is_none());
    written.push(cluster.store_at(0).put("k", "meanwhile").wait().unwrap().header.revision);
    cluster.at(0).members().set_voters(3).wait().unwrap();
    cluster.network().end_outage("m2:1");
    cluster.wait_until("member 2 has healed", || cluster.at(2).status().healings == 1);

    let after = store.put("k", "after").wait().unwrap().header;
    written.push(after.revision);
    let list = cluster.settle(3);
    assert_eq!((list.get(old), list.named("m2").unwrap().id), (None, after.member));
    assert_eq!(summary(&members.list().wait().unwrap()), summary(&list));
    assert_eq!(summary(&changes.next().wait().unwrap().unwrap()), summary(&list));
    let mut seen = Vec::new();
    while seen.len() < written.len() {
        let batch = watcher.next_timeout(TIMEOUT).unwrap().unwrap();
        seen.extend(batch.events().iter().map(|event| event.kv().mod_revision()));
    }
    assert_eq!(seen, written);
    drop(store.lock("l").acquire().session(&session).wait().unwrap());
    cluster.assert_equal_hashes();
}

/// BST-22
#[test]
fn a_member_without_room_beside_its_old_files_names_them_and_waits() {
    let cluster = bootstrap_with(3, hasty);
    let disk = MemoryDisk::new();
    let start = || cluster.start_with(2, cluster.config(2).vfs(Arc::new(disk.clone())));
    cluster.wipe(2).wait().unwrap();
    start().wait().unwrap();
    cluster.settle(3);
    for key in 0..8 {
        cluster.store_at(2).put(key.to_string(), vec![7; 500_000]).wait().unwrap();
    }
    cluster.stop(2).wait().unwrap();
    disk.edit(&cluster.dir(2).join("identity"), |bytes| bytes[20] ^= 1).unwrap();
    let used = disk.used();
    disk.set_capacity(Some(0));
    start().wait().unwrap();
    wait_for_obstacle(&cluster, 2, "cannot create its files");
    disk.set_capacity(Some(used + 1));
    wait_for_obstacle(&cluster, 2, "the files of a former member take");

    disk.set_capacity(Some(used + 2_000_000));
    let obstacle = wait_for_obstacle(&cluster, 2, "cannot store its snapshot");
    for text in [&cluster.dir(2).display().to_string(), "needs about 400", "*.aside-*"] {
        assert!(obstacle.contains(text), "{obstacle}");
    }
    let aside = disk.paths().into_iter().filter(|path| path.to_str().unwrap().contains(".aside-"));
    for path in aside {
        disk.delete(&path);
    }
    cluster.settle(3);
    assert!(value(&cluster.store_at(2), "7").is_some());
}
