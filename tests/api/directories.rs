//! Directories that cannot be opened: the error names the cause, and no file is changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs, thread};

use quorate::{Config, Error, ErrorKind, LocalCluster, LocalNetwork, Node};

use super::cluster::{ClusterChecks, TIMEOUT, hasty, open, open_with, prepare, value};
use super::faults::FaultyDisk;

/// Occurs only once in the log.
const VALUE: &str = "the value in the log";

/// Returns a cluster whose directory contains data and is closed.
fn closed_cluster() -> LocalCluster {
    let cluster = open(1);
    cluster.store_at(0).put("k", VALUE).wait().unwrap();
    cluster.stop(0).wait().unwrap();
    cluster
}

fn open_node(config: &Config) -> Result<Node, Error> {
    Node::open(config.clone(), LocalNetwork::new().endpoint()).wait()
}

/// Returns every file below `dir` with its content.
pub(crate) fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

/// Asserts that a directory contains no other files than locks.
#[track_caller]
pub(crate) fn assert_no_data(dir: &Path) {
    let files: Vec<_> = contents(dir).into_keys().filter(|path| !path.ends_with("lock")).collect();
    assert!(files.is_empty(), "{files:?}");
}

/// Asserts that opening fails with an error that contains `names`, and changes no file.
#[track_caller]
fn assert_rejected(cluster: &LocalCluster, config: &Config, names: &[&str]) -> Error {
    let before = contents(&cluster.dir(0));
    let error = open_node(config).map(drop).expect_err("the directory was opened");
    assert!(contents(&cluster.dir(0)) == before, "a file was changed: {error}");
    for name in names {
        assert!(error.to_string().contains(name), "{name:?} is not in {error}");
    }
    error
}

fn segment(cluster: &LocalCluster) -> PathBuf {
    let mut files = contents(&cluster.dir(0)).into_keys();
    files.rfind(|path| path.extension().is_some_and(|end| end == "wal")).unwrap()
}

/// `BST-1`: the cluster and its members come from the directory.
#[test]
fn directory_of_a_cluster_with_other_settings() {
    let cluster = closed_cluster();
    let config = cluster.config(0).seeds(["host:1", "host:2"]).voters(3).cluster_token("other");
    let node = open_node(&config).unwrap();
    assert_eq!(value(&node.store(), "k").unwrap(), VALUE.as_bytes());
    let members = node.members().list().wait().unwrap().members;
    let members: Vec<_> = members.iter().map(|member| (member.id, &*member.address)).collect();
    assert_eq!(members, [(cluster.id(0), "m0")]);
}

/// `BST-1`, `BST-13`, `CFG-41`: neither the address nor seeds make it the directory of this node.
#[test]
fn directory_of_another_member() {
    let cluster = closed_cluster();
    let config = Config::new("b", cluster.dir(0));
    let names = ["another member", "data of \"m0\"", "node is \"b\"", "correct name or data_dir"];
    for config in [config.clone(), config.clone().address("m0"), config.seeds(["m0", "b"])] {
        assert_eq!(assert_rejected(&cluster, &config, &names).kind(), ErrorKind::Foreign);
    }
}

/// `CFG-2`
#[test]
fn directory_with_other_files() {
    let cluster = prepare(1, |_, config| config);
    let dir = cluster.dir(0);
    let config = cluster.config(0);
    fs::create_dir_all(dir.join("lost+found")).unwrap();
    fs::write(dir.join(".hidden"), "").unwrap();
    fs::write(dir.join("letter"), "").unwrap();
    let names = [&*dir.display().to_string(), "letter", "use an empty directory"];
    assert_eq!(assert_rejected(&cluster, &config, &names).kind(), ErrorKind::Config);
    assert!(!dir.join("wal").exists());
    let file = Config::new("a", dir.join("letter"));
    let names = ["data_dir is", "letter: it is a file, not a directory"];
    assert_eq!(assert_rejected(&cluster, &file, &names).kind(), ErrorKind::Config);
    // The log directory may be inside, and the file system may have its own files.
    fs::rename(dir.join("letter"), dir.with_file_name("letter")).unwrap();
    fs::create_dir(dir.join("log")).unwrap();
    let config = config.wal_dir(dir.join("log"));
    open_node(&config).unwrap().close(TIMEOUT).wait().unwrap();
    // Other files may be added later.
    fs::write(dir.join("letter"), "").unwrap();
    open_node(&config).unwrap().close(TIMEOUT).wait().unwrap();
}

/// A separate log directory can belong to another member.
#[test]
fn log_of_another_member() {
    let cluster = open_with(3, |_, config| hasty(config));
    cluster.leader();
    for member in 0..3 {
        cluster.stop(member).wait().unwrap();
    }
    let log = cluster.dir(1).join("wal");
    let name = log.display().to_string();
    let config = cluster.config(0).wal_dir(log);
    let names = [&name, "another member of this cluster", "correct wal_dir"];
    assert_eq!(assert_rejected(&cluster, &config, &names).kind(), ErrorKind::Foreign);
}

/// `BST-12`
#[test]
fn directory_with_a_newer_format() {
    let cluster = closed_cluster();
    let path = cluster.dir(0).join("identity");
    let mut bytes = fs::read(&path).unwrap();
    // Change the version after the magic, and the checksum at the end of the sector.
    bytes[8..12].copy_from_slice(&99_u32.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[..508]);
    bytes[508..512].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, bytes).unwrap();
    let error = assert_rejected(&cluster, &cluster.config(0), &["identity", "99"]);
    assert!(error.is_unsupported_format(), "{error:?}");
}

/// `BST-5`
#[test]
fn directory_with_missing_files() {
    let cluster = closed_cluster();
    fs::remove_file(cluster.dir(0).join("identity")).unwrap();
    assert!(assert_rejected(&cluster, &cluster.config(0), &["identity", "missing"]).is_corrupt());

    let cluster = closed_cluster();
    fs::remove_dir_all(cluster.dir(0).join("wal")).unwrap();
    // Opening creates the log directory and its lock file before it fails. Create both here,
    // because `assert_rejected` allows no changes.
    fs::create_dir(cluster.dir(0).join("wal")).unwrap();
    fs::write(cluster.dir(0).join("wal/lock"), "").unwrap();
    assert!(assert_rejected(&cluster, &cluster.config(0), &["wal", "no log segment"]).is_corrupt());
}

/// `DUR-12`: a corrupt log is an error. It is not truncated at the corruption.
#[test]
fn directory_with_a_corrupt_log() {
    let cluster = closed_cluster();
    let path = segment(&cluster);
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(VALUE.len()).position(|window| window == VALUE.as_bytes());
    bytes[at.expect("the value is not in the log")] ^= 1;
    fs::write(&path, bytes).unwrap();
    let name = path.file_name().unwrap().to_str().unwrap();
    assert!(assert_rejected(&cluster, &cluster.config(0), &[name, "byte"]).is_corrupt());
}

/// `BST-7`, `DUR-22`
#[test]
fn directory_that_is_already_open() {
    let cluster = closed_cluster();
    cluster.start(0).wait().unwrap();
    let name = cluster.dir(0).display().to_string();
    let error = open_node(&cluster.config(0)).unwrap_err();
    assert!(error.kind() == ErrorKind::Locked && error.to_string().contains(&name), "{error}");
    cluster.store_at(0).put("k", "w").wait().unwrap();
    cluster.stop(0).wait().unwrap();
    open_node(&cluster.config(0)).unwrap().close(TIMEOUT).wait().unwrap();
}

/// `BST-7`: a child process has copies of all descriptors until it runs its program.
#[cfg(unix)]
#[test]
fn a_child_process_does_not_keep_a_lock() {
    use quorate::{Disk, Vfs};
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("lock");
    thread::scope(|scope| {
        let children = scope.spawn(|| {
            for _ in 0..50 {
                assert!(std::process::Command::new("true").status().unwrap().success());
            }
        });
        while !children.is_finished() {
            drop(Disk::new().lock(&path).unwrap());
        }
    });
}

/// `CFG-2`
#[test]
fn directory_without_permission() {
    let cluster = closed_cluster();
    let (disk, switch) = FaultyDisk::new();
    switch.deny_access();
    let name = cluster.dir(0).display().to_string();
    let error =
        assert_rejected(&cluster, &cluster.config(0).vfs(disk), &[&name, "injected denial"]);
    assert_eq!(error.kind(), ErrorKind::Io, "{error:?}");
}

/// `CFG-2`, `CFG-3`: only the owner has access, and the log can be in another directory.
#[cfg(unix)]
#[test]
fn directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let cluster = prepare(1, |_, config| config);
    let log = cluster.path("log");
    let config = cluster.config(0).wal_dir(&log);
    for round in ["one", "two"] {
        cluster.start_with(0, config.clone()).wait().unwrap();
        cluster.store_at(0).put(round, "v").wait().unwrap();
        cluster.stop(0).wait().unwrap();
    }
    assert_eq!((mode(&cluster.dir(0)), mode(&log)), (0o700, 0o700));
    for path in contents(&cluster.dir(0)).keys().chain(contents(&log).keys()) {
        assert_eq!(mode(path), 0o600, "{}", path.display());
    }
    cluster.start_with(0, config).wait().unwrap();
    for key in ["one", "two"] {
        assert!(value(&cluster.store_at(0), key).is_some(), "{key}");
    }
}

/// Relative paths start at the working directory at the time of the call, even if the process
/// changes it before the node creates its next file.
#[test]
fn a_change_of_the_working_directory_moves_no_file() {
    let root = tempfile::tempdir().unwrap();
    let one = root.path().join("one");
    let other = root.path().join("other");
    let before = env::current_dir().unwrap();
    for dir in [&one, &other] {
        fs::create_dir(dir).unwrap();
    }
    let (disk, switch) = FaultyDisk::new();
    let config = Config::new("a", "data").wal_dir("log").segment_bytes(64 << 10).vfs(disk);
    let config = config.bootstrap_if_all_empty(true);

    env::set_current_dir(&one).unwrap();
    let node = open_node(&config).unwrap();
    env::set_current_dir(&other).unwrap();
    for key in ["a", "b", "c"] {
        node.store().put(key, vec![1; 60 << 10]).wait().unwrap();
    }
    assert!(node.status().disk.segments > 1, "no segment was created after the change");

    // Change the working directory during a backup.
    env::set_current_dir(&one).unwrap();
    switch.block_syncs();
    // Resolve the path on this thread: a sync of the log can end the wait before the other runs.
    let backup = node.backup("backup");
    thread::scope(|scope| {
        let backup = scope.spawn(|| backup.wait().unwrap());
        switch.wait_for_a_sync();
        env::set_current_dir(&other).unwrap();
        switch.unblock_syncs();
        backup.join().unwrap();
    });
    node.close(TIMEOUT).wait().unwrap();
    assert_eq!(contents(&other), BTreeMap::new());
    assert!(one.join("backup").exists());

    env::set_current_dir(&one).unwrap();
    let node = open_node(&config).unwrap();
    assert_eq!(node.store().range(..).wait().unwrap().kvs.len(), 3);
    node.close(TIMEOUT).wait().unwrap();
    env::set_current_dir(before).unwrap();
}
