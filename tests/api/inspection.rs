//! Reading the directories of members that have crashed, lost their quorum or suffered corruption.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_executor::block_on;
use quorate::alarm::AlarmKind;
use quorate::inspect::{Corruption, InspectOptions, Inspector, StoredState};
use quorate::{ErrorKind, LocalCluster, Op, Store, WriteOutcome};

use super::alarms::{wait_for_alarm, wait_for_no_alarm};
use super::closing::begin;
use super::cluster::{ClusterChecks, open, open_restored, open_with, value};
use super::contenders::enter;
use super::faults::FaultyDisk;

const TTL: Duration = Duration::from_secs(600);

fn segments(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("wal")).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect();
    paths.sort();
    paths
}

fn keys(state: &StoredState) -> Vec<String> {
    let keys = state.keys(.., None).unwrap();
    keys.map(|key| String::from_utf8(key.key.to_vec()).unwrap()).collect()
}

fn corruption(inspector: &Inspector) -> Vec<Corruption> {
    let mut found = Vec::new();
    inspector.verify(|corruption| found.push(corruption)).unwrap();
    found
}

/// Returns a closed cluster and the directory of its leader, whose last entry only that member has.
///
/// The write must contain the text "uncommitted".
fn cut_off_leader<T, F: Future<Output = quorate::Result<T>> + Unpin>(
    prepare: impl FnOnce(&Store),
    write: impl FnOnce(&Store) -> F,
) -> (LocalCluster, PathBuf) {
    // The leader must not step down before it has appended the entry.
    let cluster = open_with(3, |_, config| config.election_timeout(Duration::from_secs(4)));
    let [leader, followers @ ..] = cluster.roles();
    prepare(&cluster.store_at(leader));
    for follower in followers {
        cluster.crash(follower).wait().unwrap();
    }
    let dir = cluster.dir(leader);
    let write = begin(write(&cluster.store_at(leader)));
    cluster.wait_until("the entry is in the log", || {
        let mut files = segments(&dir).into_iter().filter_map(|path| fs::read(path).ok());
        files.any(|bytes| {
            // The text can span two sectors, each of which ends with a footer.
            let content = bytes.as_chunks::<512>().0.iter().map(|sector| &sector[..496]);
            String::from_utf8_lossy(&Vec::from_iter(content).concat()).contains("uncommitted")
        })
    });
    cluster.crash(leader).wait().unwrap();
    assert_eq!(block_on(write).map(drop).unwrap_err().outcome(), WriteOutcome::Unknown);
    (cluster, dir)
}

/// Returns a closed member with the keys `100` to `299`, and a snapshot of about half of them.
fn member_with_snapshot(segment_bytes: u64) -> LocalCluster {
    let cluster =
        open_with(1, move |_, config| config.snapshot_count(120).segment_bytes(segment_bytes));
    for key in 100..225 {
        put_numbered(&cluster.store_at(0), key);
    }
    cluster.wait_until("a snapshot", || cluster.at(0).status().disk.snapshot_index.get() >= 100);
    for key in 225..300 {
        put_numbered(&cluster.store_at(0), key);
    }
    cluster.stop(0).wait().unwrap();
    cluster
}

fn put_numbered(store: &Store, key: usize) {
    store.put(key.to_string(), format!("<{key}>").repeat(100)).wait().unwrap();
}

/// Changes the segment that has the value of a key. `change` also receives the offset of the value.
fn edit_log(dir: &Path, key: usize, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let text = format!("<{key}>");
    let found = segments(dir).into_iter().find_map(|path| {
        let bytes = fs::read(&path).unwrap();
        let at = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
        Some((path, bytes, at))
    });
    let (path, mut bytes, at) = found.unwrap();
    change(&mut bytes, at);
    fs::write(path, bytes).unwrap();
}

fn salvage(dir: &Path) -> StoredState {
    InspectOptions::new().salvage(true).open(dir).unwrap().state().unwrap()
}

#[test]
fn a_salvage_loses_nothing_to_corruption_that_a_snapshot_covers() {
    let changes: [fn(&mut Vec<u8>, usize); 3] = [
        |bytes, at| bytes[at] ^= 1,
        |bytes, at| bytes[at / 512 * 512..][..2048].fill(0),
        // The preamble, and a second place.
        |bytes, at| [4100, at].into_iter().for_each(|at| bytes[at] ^= 1),
    ];
    // With the smaller size, another segment follows the corrupt one.
    for segment_bytes in [1 << 20, 96 << 10] {
        for (number, change) in changes.into_iter().enumerate() {
            let cluster = member_with_snapshot(segment_bytes);
            edit_log(&cluster.dir(0), 150, change);
            let state = salvage(&cluster.dir(0));
            assert_eq!(keys(&state).len(), 200, "change {number} with {segment_bytes}");
            assert!(!state.status().corruption.is_empty());
            assert!(!state.status().directory.as_ref().unwrap().is_log_cut);
        }
    }
}

#[test]
fn a_salvage_ends_before_corruption_that_follows_the_snapshot() {
    let changes: [fn(&mut Vec<u8>, usize); 2] = [|bytes, at| bytes[at] ^= 1, Vec::truncate];
    for change in changes {
        let cluster = member_with_snapshot(1 << 20);
        edit_log(&cluster.dir(0), 280, change);
        assert!(Inspector::open(cluster.dir(0)).unwrap().state().unwrap_err().is_corrupt());
        // The corrupt sector can have the end of the previous entry.
        let count = keys(&salvage(&cluster.dir(0))).len();
        assert!((179..=180).contains(&count), "{count} keys");
    }
}

#[test]
fn a_snapshot_after_the_end_of_the_log_is_reported_and_used() {
    let cluster = member_with_snapshot(1 << 20);
    edit_log(&cluster.dir(0), 150, |bytes, at| bytes[at / 512 * 512..].fill(0));
    let inspector = Inspector::open(cluster.dir(0)).unwrap();
    let state = inspector.state().unwrap();
    assert!(keys(&state).len() > 100);
    assert_eq!(corruption(&inspector), state.status().corruption);
    assert!(state.status().corruption[0].cause.contains("the newest snapshot"));
}

#[test]
fn a_corrupt_snapshot_counts_as_corruption_after_the_open() {
    let cluster = member_with_snapshot(1 << 20);
    let paths =
        fs::read_dir(cluster.dir(0).join("snap")).unwrap().map(|entry| entry.unwrap().path());
    let snapshot = paths.filter(|path| path.extension().unwrap() == "snapshot").max().unwrap();
    fs::write(snapshot, "corrupt").unwrap();
    assert_eq!(keys(&Inspector::open(cluster.dir(0)).unwrap().state().unwrap()).len(), 200);
    cluster.start(0).wait().unwrap();
    assert_eq!(cluster.at(0).status().disk.corruptions, 1);
    wait_for_alarm(&cluster, 0, AlarmKind::DiskCorrupt);
    cluster.restart(0).wait().unwrap();
    wait_for_no_alarm(&cluster, 0, AlarmKind::DiskCorrupt);
}

#[test]
fn a_rescue_has_a_write_whose_outcome_is_unknown() {
    let (_cluster, dir) = cut_off_leader(
        |store| {
            store.put("committed", "1").wait().unwrap();
        },
        |store| store.put("uncommitted", "2"),
    );
    let mut last = None;
    let visit = |entry| {
        last = Some(entry);
        ControlFlow::Continue(())
    };
    assert_eq!(Inspector::open(&dir).unwrap().log(.., visit).unwrap(), []);
    let last = last.unwrap();
    assert!(!last.is_committed && last.description.contains("uncommitted"), "{last:?}");

    let state = Inspector::open(&dir).unwrap().state().unwrap();
    let backup = dir.with_file_name("backup");
    state.write_backup(fs::File::create_new(&backup).unwrap()).unwrap();
    let restored = open_restored(1, &backup);
    assert!(value(&restored.store_at(0), "committed").is_some());
    assert!(value(&restored.store_at(0), "uncommitted").is_some());
}

#[test]
fn a_lock_is_held_until_the_last_step_of_its_deletion() {
    let fill = |store: &Store| {
        let lease = store.grant(TTL).wait().unwrap().id;
        store.lock("key/0").etcd_layout().acquire_with_lease(lease).wait().unwrap();
        // One log entry makes up to 5,000 changes.
        for batch in 1..=60 {
            let puts: Vec<_> =
                (0..100).map(|key| Op::put(format!("key/{batch}/{key}"), "")).collect();
            store.txn().then(puts).wait().unwrap();
        }
    };
    let (_cluster, dir) = cut_off_leader(fill, |store| store.delete("key/".."uncommitted"));
    let state = Inspector::open(dir).unwrap().state().unwrap();
    let status = state.status();
    assert_eq!(
        status.state.as_ref().unwrap().applied,
        status.directory.as_ref().unwrap().last_index
    );
    assert_eq!(keys(&state).len(), 6_001);
    assert_eq!(state.locks().unwrap().len(), 1);
}

#[tokio::test]
async fn locks_lists_the_holders_and_waiters_of_each_kind() -> anyhow::Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let mut sessions = Vec::new();
    for turn in 0..3 {
        let session = store.session(TTL).await?;
        enter(&cluster, store.lock("lock").acquire().session(&session)).await;
        enter(&cluster, store.semaphore("pool", 2).acquire().session(&session)).await;
        enter(&cluster, store.election("boss").campaign("host").session(&session)).await;
        enter(&cluster, store.scoped("lo").election("ck").campaign("").session(&session)).await;
        enter(&cluster, store.lock("a/%2F").acquire().session(&session)).await;
        if turn < 2 {
            enter(&cluster, store.rw_lock("table").read().session(&session)).await;
        } else {
            enter(&cluster, store.rw_lock("table").write().session(&session)).await;
        }
        sessions.push(session);
    }
    cluster.crash(0).wait().unwrap();

    let locks = Inspector::open(cluster.dir(0))?.state()?.locks()?;
    let listed: Vec<_> = locks
        .iter()
        .map(|lock| {
            let turn = sessions.iter().position(|session| session.lease() == lock.contender.lease);
            let role = if lock.is_holder { "holds" } else { "waits" };
            format!("{} {} {} {role}", lock.name.escape_ascii(), lock.kind, turn.unwrap())
        })
        .collect();
    let expected = [
        "a/%2F lock 0 holds, a/%2F lock 1 waits, a/%2F lock 2 waits",
        "boss election 0 holds, boss election 1 waits, boss election 2 waits",
        "lock election 0 holds, lock election 1 waits, lock election 2 waits",
        "lock lock 0 holds, lock lock 1 waits, lock lock 2 waits",
        "pool semaphore 0 holds, pool semaphore 1 holds, pool semaphore 2 waits",
        "table reader 0 holds, table reader 1 holds, table writer 2 waits",
    ];
    assert_eq!(listed.join(", "), expected.join(", "));
    assert!(locks.iter().all(|lock| lock.contender.member_name.as_deref() == Some("m0")));
    Ok(())
}

#[test]
fn a_torn_write_is_not_corruption() {
    let cluster = open(1);
    cluster.store_at(0).put("whole", "1").wait().unwrap();
    cluster.store_at(0).put("torn", vec![b'T'; 20_000]).wait().unwrap();
    let segment = segments(&cluster.dir(0)).pop().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    cluster.stop(0).wait().unwrap();
    // The second half of the value has not reached the disk.
    let start = bytes.windows(8).position(|window| window == b"TTTTTTTT").unwrap();
    bytes[(start + 10_000).next_multiple_of(4096)..].fill(0);
    fs::write(&segment, bytes).unwrap();

    let inspector = Inspector::open(cluster.dir(0)).unwrap();
    assert_eq!(corruption(&inspector), []);
    assert_eq!(keys(&inspector.state().unwrap()), ["whole"]);
}

#[cfg(unix)]
#[test]
fn a_segment_that_cannot_be_opened_ends_the_salvaged_state() {
    let cluster = open_with(1, |_, config| config.segment_bytes(64 << 10));
    for key in 10..40 {
        cluster.store_at(0).put(key.to_string(), vec![0; 10_000]).wait().unwrap();
    }
    cluster.stop(0).wait().unwrap();
    let segment = &segments(&cluster.dir(0))[2];
    fs::remove_file(segment).unwrap();
    std::os::unix::fs::symlink("nowhere", segment).unwrap();

    let inspector = Inspector::open(cluster.dir(0)).unwrap();
    assert!(corruption(&inspector).iter().any(|corruption| corruption.path == *segment));
    assert!(inspector.state().unwrap_err().is_corrupt());
    let state = salvage(&cluster.dir(0));
    let keys = keys(&state);
    assert!((1..30).contains(&keys.len()) && keys[0] == "10", "{keys:?}");
}

#[test]
fn a_salvage_gives_up_no_value_after_a_temporary_error() {
    let cluster = open_with(1, |_, config| config.snapshot_count(1));
    let node = cluster.at(0);
    node.store().put("key", vec![7; 10_000]).wait().unwrap();
    let applied = node.status().raft.applied;
    cluster.wait_until("a snapshot", || {
        node.store().put("filler", vec![0; 10_000]).wait().unwrap();
        node.status().disk.snapshot_index >= applied
    });
    cluster.stop(0).wait().unwrap();

    let (disk, faults) = FaultyDisk::new();
    let inspector = InspectOptions::new().vfs(disk).salvage(true).open(cluster.dir(0)).unwrap();
    let state = inspector.state().unwrap();
    faults.exhaust_files(true);
    assert_eq!(state.write_backup(std::io::sink()).unwrap_err().kind(), ErrorKind::Io);
    faults.exhaust_files(false);
    let rescue = state.write_backup(std::io::sink()).unwrap();
    assert_eq!((rescue.lost_keys, rescue.backup.compacted), (Vec::new(), None));
}

#[test]
fn files_are_readable_after_a_crash_while_they_are_set_aside() {
    let cluster = open(1);
    cluster.store_at(0).put("key", "1").wait().unwrap();
    let dir = cluster.dir(0);
    let id = cluster.at(0).status().cluster;
    cluster.stop(0).wait().unwrap();
    fs::write(dir.join(format!("setting-aside-{id}")), "").unwrap();
    for path in segments(&dir) {
        fs::rename(&path, format!("{}.aside-{id}", path.display())).unwrap();
    }

    let inspector = Inspector::open(&dir).unwrap();
    assert_eq!(corruption(&inspector), []);
    assert_eq!(keys(&inspector.state().unwrap()), ["key"]);
}

/// Copies the directory of member 0 as `cp -al` does. Returns each new file with its content.
#[cfg(unix)]
fn link_files(cluster: &LocalCluster) -> Vec<(PathBuf, Vec<u8>)> {
    let mut linked = Vec::new();
    for folder in ["", "wal", "snap"] {
        let copy = cluster.path("copy").join(folder);
        fs::create_dir(&copy).unwrap();
        for entry in fs::read_dir(cluster.dir(0).join(folder)).unwrap().map(Result::unwrap) {
            if entry.path().is_file() {
                let link = copy.join(entry.file_name());
                fs::hard_link(entry.path(), &link).unwrap();
                linked.push((link, fs::read(entry.path()).unwrap()));
            }
        }
    }
    linked
}

/// The member seals its last segment, and reuses the released segments.
#[cfg(unix)]
#[test]
fn a_member_changes_no_file_of_a_copy_with_hard_links() {
    let cluster = open_with(1, |_, config| config.segment_bytes(64 << 10).snapshot_count(5));
    let has_linked_files = |linked: &[(PathBuf, Vec<u8>)]| {
        let mut paths = linked.iter().map(|(path, _)| path);
        paths.any(|path| {
            let original = cluster.dir(0).join(path.strip_prefix(cluster.path("copy")).unwrap());
            let kind = path.extension().unwrap_or_default();
            (kind == "wal" || kind == "snapshot") && original.exists()
        })
    };
    let write = |key: &str| drop(cluster.store_at(0).put(key, vec![7; 20_000]).wait().unwrap());
    cluster.wait_until("a snapshot", || {
        write("before");
        cluster.at(0).status().disk.snapshot_index.get() > 20
    });
    cluster.stop(0).wait().unwrap();
    let linked = link_files(&cluster);

    cluster.start(0).wait().unwrap();
    cluster.wait_until("the member has replaced its files", || {
        write("after");
        !has_linked_files(&linked)
    });
    (0..20).for_each(|_| write("after"));
    cluster.stop(0).wait().unwrap();

    let changed = linked.iter().filter(|(path, content)| fs::read(path).unwrap() != *content);
    assert_eq!(Vec::from_iter(changed.map(|(path, _)| path)), [] as [&PathBuf; 0]);
    for (dir, expected) in
        [(cluster.path("copy"), &["before"][..]), (cluster.dir(0), &["after", "before"])]
    {
        let inspector = Inspector::open(dir).unwrap();
        assert_eq!(corruption(&inspector), []);
        assert_eq!(keys(&inspector.state().unwrap()), expected);
    }
}

#[cfg(unix)]
#[test]
fn a_discarded_file_keeps_its_content_under_another_name() {
    use quorate::{Disk, Vfs};

    let dir = tempfile::tempdir().unwrap();
    let [copy, hard, soft] = ["copy", "hard", "soft"].map(|name| dir.path().join(name));
    fs::write(&copy, "a snapshot").unwrap();
    fs::hard_link(&copy, &hard).unwrap();
    std::os::unix::fs::symlink(&copy, &soft).unwrap();
    for link in [hard, soft] {
        Disk::new().discard(&link).unwrap();
        assert!(!link.exists());
        assert_eq!(fs::read_to_string(&copy).unwrap(), "a snapshot");
    }
}
