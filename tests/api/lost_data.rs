//! Members whose directories are empty or old copies.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use futures_executor::block_on;
use quorate::alarm::AlarmKind;
use quorate::members::MemberState;
use quorate::{Config, ErrorKind, LocalCluster, Node, Outage, WriteOutcome};
use tracing::Level;

use super::closing::begin;
use super::cluster::{ClusterChecks, TIMEOUT, assert_says, open_with, quick, value};
use super::directories::contents;
use super::faults::FaultyDisk;
use super::log_events::logged;
use super::replicas::{
    add_voter, address, bare_config, bootstrap, bootstrap_with, name, summary, wait_for_halt,
    wait_for_obstacle, warnings,
};

/// Stops a node, and puts an earlier copy of its files in the place of its directory.
fn restore(cluster: &LocalCluster, member: usize, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    cluster.wipe(member).wait().unwrap();
    write_files(copy);
}

fn write_files(copy: &BTreeMap<PathBuf, Vec<u8>>) {
    for (path, bytes) in copy {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
}

/// `MEM-38`
#[test]
fn a_wiped_member_returns_with_a_new_id() {
    let cluster = bootstrap(3);
    cluster.store_at(0).put("k", "v").wait().unwrap();
    let [_, _, member] = cluster.roles();
    let old = cluster.id(member);
    cluster.wipe(member).wait().unwrap();
    cluster.start(member).wait().unwrap();
    assert_eq!(value(&cluster.store_at(member), "k").unwrap(), b"v");
    let list = cluster.settle(3);
    let id = cluster.id(member);
    assert_eq!((list.get(old), list.named(&name(member)).map(|info| info.id)), (None, Some(id)));
    assert_eq!(cluster.at(member).status().healings, 1);
    assert_eq!(warnings(&cluster, member, "its data directory is empty"), 1);

    for config in [cluster.config(member), bare_config(&cluster, member)] {
        cluster.crash(member).wait().unwrap();
        cluster.start_with(member, config).wait().unwrap();
        assert_eq!(cluster.store_at(member).put("l", "w").wait().unwrap().header.member, id);
        assert_eq!(cluster.at(member).status().healings, 0);
    }
    cluster.assert_equal_hashes();
}

/// `BST-16`, `BST-22`
#[test]
fn a_copy_from_an_earlier_boot_is_recognized() {
    let cluster = bootstrap(3);
    let [_, _, member] = cluster.roles();
    cluster.crash(member).wait().unwrap();
    let copy = contents(&cluster.dir(member));
    cluster.start(member).wait().unwrap();
    cluster.store_at(member).put("k", "v").wait().unwrap();
    assert_heals(&cluster, member, &copy);
}

/// `BST-16`, `BST-23`, `ERR-66`: the boot count is new, but the log lacks acknowledged entries.
#[test]
fn a_copy_from_the_latest_boot_heals_once_and_then_halts() {
    let cluster = bootstrap(3);
    let [_, other, member] = cluster.roles();
    let copy = copy_before_a_write(&cluster, member, other);
    assert_heals(&cluster, member, &copy);

    let copy = copy_before_a_write(&cluster, member, other);
    let id = cluster.id(member);
    let before = summary(&cluster.list());
    restore(&cluster, member, &copy);
    cluster.start(member).wait().unwrap();
    let node = cluster.at(member);
    let store = node.store();
    let members = node.members();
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
        members.watch().next().wait().unwrap().unwrap_err().into(),
        members.remove(id).wait().unwrap_err(),
        node.backup(cluster.path("backup")).wait().unwrap_err(),
        node.close(TIMEOUT).wait().unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Halted, "{error:?}");
        assert!(error.is_data_lost() && error.outcome() == WriteOutcome::NotApplied, "{error:?}");
        assert_says(&error, "is an old copy, and it has already healed within the last hour");
    }
    let status = node.status();
    assert_eq!(status.state, MemberState::DataLost);
    assert!(status.halted.unwrap().contains("then move its files away"));
    cluster.wait_until("the halt is logged", || !logged(&node, Level::ERROR).is_empty());
    let errors = logged(&node, Level::ERROR);
    assert!(errors.len() == 1 && errors[0].contains("is an old copy"), "{errors:?}");
    cluster.crash(member).wait().unwrap();
    assert_eq!(summary(&cluster.list()), before);

    // The directory remembers this, so further starts cannot catch up with the boot count.
    assert!(cluster.dir(member).join(format!("outdated-{id}")).exists());
    let transport = cluster.network().endpoint();
    let error = Node::open(cluster.config(member), transport).wait().unwrap_err();
    assert!(error.is_data_lost(), "{error}");
}

/// Starts a member from a copy. It needs no seeds, because it knows the other members.
#[track_caller]
fn assert_heals(cluster: &LocalCluster, member: usize, copy: &BTreeMap<PathBuf, Vec<u8>>) {
    let old = cluster.id(member);
    restore(cluster, member, copy);
    cluster.start_with(member, bare_config(cluster, member)).wait().unwrap();
    assert_ne!(cluster.store_at(member).put("l", "v").wait().unwrap().header.member, old);
    assert_eq!(value(&cluster.store_at(member), "k").unwrap(), b"v");
    assert_eq!(cluster.settle(3).get(old), None);
    let status = cluster.at(member).status();
    assert_eq!(status.healings, 1);
    assert!(warnings(cluster, member, "its data directory is an old copy") > 0);
    assert!(cluster.dir(member).join(format!("identity.aside-{}", status.cluster)).exists());
    cluster.assert_equal_hashes();
}

/// `BST-16`: the only voter needs no confirmation, so it is recognized only after its start.
#[test]
fn a_copy_from_before_the_cluster_grew_is_recognized() {
    let cluster = bootstrap(1);
    let copy = contents(&cluster.dir(0));
    for _ in 0..2 {
        add_voter(&cluster);
    }
    restore(&cluster, 0, &copy);
    cluster.start(0).wait().unwrap();
    let error = wait_for_halt(&cluster.at(0));
    assert!(error.is_data_lost(), "{error}");
    assert_says(&error, "as the only voter, it may have accepted writes");
}

/// `BST-16`, `MEM-28`, `MEM-38`
#[test]
fn a_stray_copy_at_another_address_does_not_push_out_the_member() {
    let cluster = bootstrap(3);
    let [_, other, member] = cluster.roles();
    let stray = 3;
    for (path, bytes) in copy_before_a_write(&cluster, member, other) {
        let path = cluster.dir(stray).join(path.strip_prefix(cluster.dir(member)).unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    let before = summary(&cluster.list());
    // Only the leader is certain to know that the copy is old.
    cluster.network().set_outage(&address(other), Outage::Incoming);
    let config = quick(Config::new(name(member), cluster.dir(stray))).address("stray:1");
    cluster.start_with(stray, config).wait().unwrap();
    wait_for_obstacle(&cluster, stray, "its data directory is an old copy");
    cluster.network().end_outage(&address(other));
    cluster.store_at(member).put("k", "w").wait().unwrap();
    wait_for_obstacle(&cluster, stray, "and still responds");
    assert_eq!(summary(&cluster.list()), before);
}

/// Deletes the directory of a running node in one step.
fn delete_directory(dir: &Path) {
    let deleted = dir.with_extension("deleted");
    fs::rename(dir, &deleted).unwrap();
    fs::remove_dir_all(deleted).unwrap();
}

fn wait_for_lost_directory(cluster: &LocalCluster, member: usize) {
    let node = cluster.at(member);
    cluster.wait_until("the alarm is raised", || {
        node.alarms().iter().any(|alarm| alarm.kind == AlarmKind::DirectoryLost)
    });
}

/// `BST-30`: In the second case, a copy from the same boot takes the place of the directory.
#[test]
fn a_single_member_that_loses_its_directory_refuses_writes_and_keeps_its_data() {
    for is_replaced in [false, true] {
        let cluster = bootstrap(1);
        let store = cluster.store_at(0);
        let copy = contents(&cluster.dir(0));
        store.put("k", "v").wait().unwrap();
        delete_directory(&cluster.dir(0));
        if is_replaced {
            write_files(&copy);
        }
        wait_for_lost_directory(&cluster, 0);

        let error = store.put("k", "w").wait().unwrap_err();
        assert_eq!(
            (error.kind(), error.outcome()),
            (ErrorKind::DataLost, WriteOutcome::NotApplied)
        );
        assert_says(&error, "back up the member");
        assert_eq!(value(&store, "k").unwrap(), b"v");
        assert_eq!(cluster.at(0).backup(cluster.path("backup")).wait().unwrap().keys, 1);
        assert!(cluster.at(0).close(TIMEOUT).wait().unwrap_err().is_data_lost());
        assert_eq!(cluster.dir(0).exists(), is_replaced);
        assert!(!is_replaced || contents(&cluster.dir(0)) == copy);
    }
}

/// `BST-30`: The log would otherwise fail to create its next segment, and halt the node.
#[test]
fn a_busy_member_notices_the_loss_of_its_directory_and_does_not_halt() {
    let cluster = bootstrap_with(1, |config| config.segment_bytes(64 << 10));
    delete_directory(&cluster.dir(0));
    let put = |_| cluster.store_at(0).put("k", vec![0; 20 << 10]).wait().err();
    assert_says(&(0..100).find_map(put).unwrap(), "deleted or replaced");
    assert_eq!(cluster.at(0).status().halted, None);
}

/// `BST-30`: A deletion removes one file after the other. Here it has not reached the identity and
/// the current segment, which the check of the directory reads.
#[test]
fn a_busy_member_does_not_halt_while_its_files_are_deleted() {
    for extension in ["spare", "wal"] {
        let cluster = bootstrap_with(1, |config| config.segment_bytes(64 << 10).snapshot_count(20));
        let node = cluster.at(0);
        let log = cluster.dir(0).join("wal");
        let mut deleted = 0;
        cluster.wait_until("the member has missed its files", || {
            let mut paths: Vec<_> =
                fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path()).collect();
            paths.retain(|path| path.extension().is_some_and(|found| found == extension));
            paths.sort();
            if extension == "spare" || paths.len() > 2 {
                deleted +=
                    usize::from(paths.first().is_some_and(|old| fs::remove_file(old).is_ok()));
            }
            let is_refused = node.store().put("k", vec![0; 20 << 10]).wait().is_err();
            is_refused || (extension == "spare" && deleted > 4)
        });
        assert_eq!(node.status().halted, None);
        delete_directory(&cluster.dir(0));
        wait_for_lost_directory(&cluster, 0);
        assert_eq!(node.backup(cluster.path("backup")).wait().unwrap().keys, 1);
    }
}

/// `BST-34`
#[test]
fn members_whose_directories_return_halt_and_a_restart_cures_them() {
    for (members, missing) in [(1, 1), (3, 2), (3, 3)] {
        let cluster = bootstrap(members);
        let away = |member| cluster.dir(member).with_extension("away");
        cluster.store_at(0).put("k", "v").wait().unwrap();
        // Otherwise the first member that notices its loss could heal with the votes of the others.
        for member in 0..missing {
            cluster.network().set_outage(&address(member), Outage::Incoming);
            fs::rename(cluster.dir(member), away(member)).unwrap();
        }
        for member in 0..missing {
            wait_for_lost_directory(&cluster, member);
        }
        for member in 0..missing {
            cluster.network().end_outage(&address(member));
            fs::rename(away(member), cluster.dir(member)).unwrap();
        }
        for member in 0..missing {
            let error = cluster.at(member).halted().wait_timeout(TIMEOUT).expect("it halts");
            assert_says(&error, "has returned with all its data: start the node again");
            assert!(!error.is_data_lost(), "{error}");
        }
        for member in 0..missing {
            cluster.crash(member).wait().unwrap();
            cluster.start(member).wait().unwrap();
        }
        cluster.settle(members);
        assert_eq!(value(&cluster.store_at(0), "k").unwrap(), b"v");
        assert!((0..members).all(|member| cluster.at(member).status().healings == 0));
    }
}

/// `BST-34`: The log has created its next segment, but continues in the current one.
#[test]
fn a_directory_that_vanishes_during_a_rotation_opens_with_all_writes() {
    for has_stopped in [true, false] {
        let (disk, faults) = FaultyDisk::new();
        let cluster =
            open_with(1, move |_, config| config.segment_bytes(64 << 10).vfs(disk.clone()));
        faults.block_rotation();
        block_on(cluster.store_at(0).put("first", vec![1; 64 << 10])).unwrap();
        let before = cluster.at(0).status().raft.last_index;
        let second = begin(cluster.store_at(0).put("second", "v"));
        cluster.wait_until("the entry", || cluster.at(0).status().raft.last_index > before);
        faults.wait_for_a_sync();
        fs::rename(cluster.dir(0), cluster.path("away")).unwrap();
        faults.unblock_syncs();
        block_on(second).unwrap();
        wait_for_lost_directory(&cluster, 0);

        if has_stopped {
            cluster.crash(0).wait().unwrap();
        }
        fs::rename(cluster.path("away"), cluster.dir(0)).unwrap();
        if !has_stopped {
            assert_says(&wait_for_halt(&cluster.at(0)), "has returned");
        }
        for _ in 0..2 {
            cluster.restart(0).wait().unwrap();
            assert!(value(&cluster.store_at(0), "second").is_some());
        }
    }
}

/// `BST-34`: The empty next segment is the only evidence that synced records are missing.
#[test]
fn an_empty_last_segment_is_not_ignored_if_its_predecessor_has_lost_records() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| config.segment_bytes(64 << 10).vfs(disk.clone()));
    let segment = |sequence: u64| cluster.dir(0).join(format!("wal/{sequence:016x}.wal"));
    cluster.store_at(0).put("first", "").wait().unwrap();
    let earlier = fs::read(segment(1)).unwrap();
    faults.block_rotation();
    block_on(cluster.store_at(0).put("second", vec![1; 64 << 10])).unwrap();
    faults.wait_for_a_sync();
    let empty = fs::read(segment(2)).unwrap();
    faults.unblock_syncs();
    cluster.crash(0).wait().unwrap();

    fs::write(segment(1), earlier).unwrap();
    fs::write(segment(2), empty).unwrap();
    assert_says(&cluster.start(0).wait().unwrap_err(), "0000000000000002.wal");
}

/// `BST-34`: `close` runs the same check as the running node.
#[test]
fn a_directory_has_not_returned_while_a_file_is_incomplete() {
    let extensions = ["wal", "snapshot", "history", "none"];
    let clusters = extensions.map(|_| {
        let cluster = bootstrap_with(1, |config| config.snapshot_count(20));
        cluster.wait_until("a snapshot has the key", || {
            cluster.store_at(0).put("k", "v").wait().unwrap();
            cluster.at(0).status().disk.snapshot_index.get() > 1
        });
        fs::rename(cluster.dir(0), cluster.path("away")).unwrap();
        cluster
    });
    for (cluster, extension) in clusters.iter().zip(extensions) {
        wait_for_lost_directory(cluster, 0);
        for (path, bytes) in contents(&cluster.path("away")) {
            if path.extension().is_some_and(|found| found == extension) {
                fs::remove_file(&path).unwrap();
                fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
            }
        }
        fs::rename(cluster.path("away"), cluster.dir(0)).unwrap();
        let closed = cluster.at(0).close(TIMEOUT).wait();
        let is_lost = closed.is_err_and(|error| error.is_data_lost());
        assert_eq!(is_lost, extension != "none", "{extension}");
    }
}

/// `BST-30`
#[test]
fn close_fails_right_after_the_loss_of_the_directory() {
    let cluster = bootstrap(1);
    delete_directory(&cluster.dir(0));
    assert_says(&cluster.at(0).close(TIMEOUT).wait().unwrap_err(), "deleted or replaced");
}

/// `BST-30`
#[test]
fn a_member_that_loses_its_directory_heals_once_the_others_have_a_quorum() {
    let cluster = bootstrap(3);
    let [_, other, member] = cluster.roles();
    let old = cluster.id(member);
    cluster.store_at(member).put("k", "v").wait().unwrap();
    cluster.crash(other).wait().unwrap();
    delete_directory(&cluster.dir(member));
    wait_for_lost_directory(&cluster, member);
    wait_for_obstacle(&cluster, member, "deleted or replaced");
    let read = cluster.store_at(member).get("k").serializable().wait().unwrap();
    assert_eq!(read.kv.unwrap().value(), b"v");
    assert_eq!(cluster.at(member).backup(cluster.path("backup")).wait().unwrap().keys, 1);

    cluster.start(other).wait().unwrap();
    cluster.wait_until("the member has healed", || cluster.id(member) != old);
    cluster.settle(3);
    let alarms = cluster.at(member).alarms();
    assert!(alarms.iter().all(|alarm| alarm.kind != AlarmKind::DirectoryLost), "{alarms:?}");
    cluster.at(member).close(TIMEOUT).wait().unwrap();
    assert!(cluster.dir(member).join("identity").exists());
}

/// Returns a copy of the files of `name`, and then lets that member acknowledge a write.
fn copy_before_a_write(
    cluster: &LocalCluster,
    member: usize,
    other: usize,
) -> BTreeMap<PathBuf, Vec<u8>> {
    cluster.assert_equal_hashes();
    let copy = contents(&cluster.dir(member));
    cluster.store_at(member).put("k", "v").wait().unwrap();
    // The other member may stop only if this one has acknowledged the write.
    let may_stop = || cluster.at(member).members().may_stop(cluster.id(other)).wait().unwrap();
    cluster.wait_until("the write is acknowledged", may_stop);
    copy
}
