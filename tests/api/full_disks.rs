//! Full disks and missing file descriptors, on real file systems.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate::{Disk, ErrorKind, LocalCluster, Store};

use super::cluster::{ClusterChecks, TIMEOUT, open_with, prepare, value, wait_for_bootstrap};
use super::faults::FaultyDisk;
use super::log_events;

const SEGMENT_BYTES: u64 = 64 << 10;

/// Small file systems in memory, one for each member. Unmounted when dropped.
struct SmallDisks(Vec<PathBuf>);

impl SmallDisks {
    /// Mounts a file system at the directory of each member.
    fn mount(cluster: &LocalCluster, members: usize) -> Self {
        let mut disks = Self(Vec::new());
        for member in 0..members {
            let dir = cluster.dir(member);
            fs::create_dir(&dir).unwrap();
            let mount = Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"])
                .arg(&dir)
                .status();
            assert!(mount.unwrap().success(), "cannot mount: run `.ci/full mounts`");
            disks.0.push(dir);
        }
        disks
    }

    /// Fills the disk of a member, as far as it has room now.
    fn fill(&self, member: usize) {
        let path = self.file(member);
        let mut file = fs::OpenOptions::new().append(true).create(true).open(path).unwrap();
        let chunk = vec![1; 64 << 10];
        // The last successful write is incomplete.
        while file.write(&chunk).is_ok() {}
    }

    fn free(&self, member: usize) {
        fs::remove_file(self.file(member)).unwrap();
    }

    fn file(&self, member: usize) -> PathBuf {
        self.0[member].join("filler")
    }
}

impl Drop for SmallDisks {
    fn drop(&mut self) {
        for dir in &self.0 {
            let _ = Command::new("umount").arg("-l").arg(dir).output();
        }
    }
}

/// Puts values until `is_done`, and returns the results.
#[track_caller]
fn put_until(store: &Store, is_done: impl Fn() -> bool) -> Vec<quorate::Result<()>> {
    let started = Instant::now();
    let mut results = Vec::new();
    while !is_done() {
        assert!(started.elapsed() < TIMEOUT, "timeout after {} puts", results.len());
        results.push(store.put("k", vec![1; 4 << 10]).wait().map(drop));
    }
    results
}

fn is_ok_or_full(result: &quorate::Result<()>) -> bool {
    result.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::NoSpace)
}

/// `DUR-33`
#[test]
#[ignore = "it mounts file systems"]
fn a_member_warns_once_that_its_disk_shortens_the_history() {
    log_events::record();
    // The default disk of these tests does not know its free space.
    let cluster = prepare(1, |_, config| config.vfs(Arc::new(Disk::new())).segment_bytes(1 << 20));
    let _disks = SmallDisks::mount(&cluster, 1);
    cluster.start(0).wait().unwrap();
    wait_for_bootstrap(&cluster);
    for _ in 0..200 {
        cluster.store_at(0).put("k", vec![1; 250_000]).wait().unwrap();
    }
    let warnings = log_events::logged(&cluster.at(0), tracing::Level::WARN);
    let count = warnings.iter().filter(|warning| warning.contains("short of space")).count();
    assert_eq!(count, 1, "{warnings:?}");
}

/// `DUR-23`: members without room wait, and the cluster continues as long as a majority has room.
/// Nothing halts, and everything resumes.
#[test]
#[ignore = "it mounts file systems"]
fn a_full_disk_halts_nothing() {
    let cluster = prepare(3, |_, config| {
        config.segment_bytes(SEGMENT_BYTES).snapshot_count(20).retain_revisions(10)
    });
    let disks = SmallDisks::mount(&cluster, 3);
    for member in 0..3 {
        cluster.start(member).wait().unwrap();
    }
    wait_for_bootstrap(&cluster);
    let is_full = |member: usize| cluster.at(member).status().disk.is_full;

    // The leader has no room: another member takes over, and no write fails.
    let first = cluster.leader();
    let store = cluster.store_at((first + 1) % 3);
    let session = store.session(Duration::from_secs(5)).wait().unwrap();
    disks.fill(first);
    let results = put_until(&store, || is_full(first));
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let mut second = first;
    cluster.wait_until("another member leads", || {
        second = cluster.leader();
        second != first
    });
    // The member frees some space itself when it deletes old files, so fill the disk again.
    let results = put_until(&cluster.store_at(first), || {
        disks.fill(first);
        cluster.store_at(first).put("k", "v").wait().is_err()
    });
    assert!(results.iter().all(is_ok_or_full), "{results:?}");
    for _ in 0..100 {
        store.put("k", vec![2; 4 << 10]).wait().unwrap();
    }

    // No majority has room: writes fail, reads and lease renewals continue.
    disks.fill(second);
    let results = put_until(&store, || {
        let error = store.put("l", "v").wait().err();
        error.is_some_and(|error| error.kind() == ErrorKind::NoSpace)
    });
    assert!(results.iter().all(is_ok_or_full), "{results:?}");
    cluster.wait_until("the third member lists the full ones", || {
        let list = cluster.at(3 - first - second).members().list_local().wait().unwrap();
        [first, second].map(|member| list.get(cluster.id(member)).unwrap().is_disk_full)
            == [true; 2]
    });
    assert!(value(&store, "k").is_some());
    let lease = session.lease();
    store.keep_alive(lease).wait().unwrap();
    let client = cluster.connect(&[(first + 1) % 3], "worker", quorate::Access::all());
    client.keep_alive(lease).wait().unwrap();

    // There is room again.
    for member in [first, second] {
        disks.free(member);
    }
    put_until(&store, || !is_full(first) && !is_full(second));
    put_until(&store, || store.put("l", "v").wait().is_ok());
    assert!(!session.is_lost());
    assert!((0..3).all(|member| cluster.at(member).status().halted.is_none()));
    cluster.assert_equal_hashes();
    for member in 0..3 {
        cluster.stop(member).wait().unwrap();
    }
}

/// Without file descriptors, the log continues in its open file, and snapshots are taken later.
#[test]
fn missing_file_descriptors_halt_nothing() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| {
        config.vfs(disk.clone()).segment_bytes(SEGMENT_BYTES).snapshot_count(10)
    });
    let store = cluster.store_at(0);
    store.put("k", "v").wait().unwrap();
    let status = || cluster.at(0).status();
    let before = status();

    faults.exhaust_files(true);
    for _ in 0..100 {
        store.put("k", vec![1; 4 << 10]).wait().unwrap();
    }
    assert_eq!(
        (status().disk.segments, status().disk.snapshot_index),
        (before.disk.segments, before.disk.snapshot_index)
    );
    assert_eq!(status().halted, None);

    faults.exhaust_files(false);
    put_until(&store, || {
        status().disk.segments > before.disk.segments
            && status().disk.snapshot_index > before.disk.snapshot_index
    });
}

/// The directory of a member that is closed on a full disk can be opened when there is room.
#[test]
#[ignore = "it mounts file systems"]
fn a_member_opens_again_after_its_disk_was_full() {
    let cluster = prepare(1, |_, config| config.segment_bytes(SEGMENT_BYTES));
    let disks = SmallDisks::mount(&cluster, 1);
    cluster.start(0).wait().unwrap();
    let store = cluster.store_at(0);
    store.put("l", "v").wait().unwrap();
    let results = put_until(&store, || {
        disks.fill(0);
        store.put("k", "v").wait().is_err()
    });
    assert!(results.iter().all(is_ok_or_full), "{results:?}");
    assert!(cluster.at(0).status().disk.is_full);
    cluster.stop(0).wait().unwrap();
    disks.free(0);
    cluster.start(0).wait().unwrap();
    assert!(value(&cluster.store_at(0), "l").is_some());
    cluster.store_at(0).put("k", "v").wait().unwrap();
}
