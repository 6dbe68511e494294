//! Backups of a real member, and clusters that start from a backup.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate::members::MemberState;
use quorate::watch::WatchEnd;
use quorate::{Backup, Config, Store};

use super::cluster::{TestCluster, value};
use super::directories::assert_no_data;
use super::routed::assert_says;

/// Longer than any test takes.
const TTL: Duration = Duration::from_secs(600);

/// Returns the path of a file beside the directories of the members.
fn file(cluster: &TestCluster, name: &str) -> PathBuf {
    cluster.dir(0).with_file_name(name)
}

/// `SNP-1`, `SNP-8`, `SNP-10`, `SNP-11`, `SNP-12`, `SNP-13`: all new members have the keys and
/// leases of the backup. Revisions and tokens are not reused, and a watcher with an old revision
/// fails.
#[test]
fn a_cluster_begins_with_a_backup() {
    let old = TestCluster::open(1);
    let store = old.store(0);
    let lease = store.grant(TTL).wait().unwrap().id;
    store.put("a", "1").wait().unwrap();
    store.put("a", "2").lease(lease).wait().unwrap();
    store.put("b", "3").wait().unwrap();
    store.delete("b").wait().unwrap();
    let session = store.session(TTL).wait().unwrap();
    let guard = store.lock("l").acquire(&session).wait().unwrap();
    let kept = store.range(..).wait().unwrap();
    let made = old.node(0).backup(file(&old, "backup")).wait().unwrap();
    assert_eq!((made.revision, made.keys), (kept.header.revision, 2));
    let late = store.put("a", "lost").wait().unwrap();
    let granted = |store: &Store| (0..20).map(|_| store.grant(TTL).wait().unwrap().id).collect();
    let theirs: Vec<_> = granted(&store);

    let new = TestCluster::restore(3, &file(&old, "backup"));
    for member in 0..3 {
        let store = new.store(member);
        let read = store.range(..).wait().unwrap();
        assert_eq!(read.kvs, kept.kvs, "the revisions, versions or leases differ");
        assert!(read.header.revision.get() - late.header.revision.get() > 999_999_000_000);
        let past = store.get("a").at(kept.header.revision).wait().unwrap_err();
        assert!(past.is_compacted(), "{past}");
    }
    let mut watcher = new.store(1).watch(..).from_revision(late.header.revision).start().unwrap();
    let ended = watcher.next().wait().unwrap().unwrap_err();
    assert!(matches!(ended, WatchEnd::Compacted(_)), "{ended:?}");

    // `SNP-9`: the two clusters never grant leases with the same id.
    let ours: Vec<_> = granted(&new.store(0));
    assert!(ours.iter().all(|id| !theirs.contains(id)));
    let left = new.store(2).time_to_live(lease).keys().wait().unwrap();
    assert_eq!((left.granted, left.keys.len()), (Some(TTL), 1));
    assert!(left.remaining.unwrap() <= TTL);
    new.store(0).revoke(lease).wait().unwrap();
    assert_eq!(value(&new.store(1), "a"), None);
    // The backup contains the lock. It is free after its lease is revoked.
    new.store(0).revoke(session.lease()).wait().unwrap();
    let session = new.store(0).session(TTL).wait().unwrap();
    let next = new.store(0).lock("l").acquire(&session).wait().unwrap();
    assert!(next.token() > guard.token() && next.token() > late.header.revision);
    new.assert_equal_hashes();

    // The same holds for a backup of the new cluster.
    new.node(0).backup(file(&new, "backup")).wait().unwrap();
    let late = new.store(0).put("a", "lost").wait().unwrap().header.revision;
    let third = TestCluster::restore(1, &file(&new, "backup"));
    assert!(third.store(0).get("a").wait().unwrap().header.revision > late);
}

/// `SNP-5`, `BST-1`: the new cluster has another id, and needs the file only once.
#[test]
fn only_an_empty_directory_uses_the_backup() {
    let old = TestCluster::open(1);
    old.store(0).put("a", "old").wait().unwrap();
    let path = file(&old, "backup");
    old.node(0).backup(&path).wait().unwrap();
    let content = fs::read(&path).unwrap();

    let mut new = TestCluster::restore(1, &path);
    assert_eq!(value(&new.store(0), "a").unwrap(), b"old");
    new.store(0).put("a", "new").wait().unwrap();
    let cluster = new.node(0).status().cluster;
    assert_ne!(cluster, old.node(0).status().cluster, "the new cluster has the old id");
    assert!(new.node(0).found_from(&path).wait().unwrap_err().is_cluster_exists());
    new.close(0);
    assert_eq!(fs::read(&path).unwrap(), content);
    // `SNP-6`: a snapshot in a data directory has no records.
    let files = fs::read_dir(new.dir(0).join("snap")).unwrap();
    let read = files.map(|entry| Backup::read(entry.unwrap().path()).wait().unwrap_err());
    assert_eq!(read.map(|error| error.is_corrupt()).collect::<Vec<_>>(), [true, true]);
    fs::remove_file(&path).unwrap();
    new.reopen(0);
    assert_eq!(value(&new.store(0), "a").unwrap(), b"new");
    assert_eq!(new.node(0).status().cluster, cluster);
}

/// `SNP-7`, `SNP-13`: the first backup counts, and the other members receive it from the founder.
#[test]
fn a_second_backup_changes_nothing() {
    let old = TestCluster::open(1);
    for name in ["first", "second"] {
        old.store(0).put("a", name).wait().unwrap();
        old.node(0).backup(file(&old, name)).wait().unwrap();
    }
    let mut new = TestCluster::closed(3, |_, config| config.found_if_all_empty(false));
    (0..3).for_each(|member| new.reopen(member));
    new.node(0).found_from(file(&old, "first")).wait().unwrap();
    let error = new.node(2).found_from(file(&old, "second")).wait().unwrap_err();
    assert!(error.is_cluster_exists(), "{error}");
    new.wait_ready();
    assert_eq!(value(&new.store(2), "a").unwrap(), b"first");
    new.assert_equal_hashes();
}

/// `BST-19`, `SNP-4`
#[test]
fn an_unreadable_backup_founds_nothing() {
    let old = TestCluster::open(1);
    old.node(0).backup(file(&old, "damaged")).wait().unwrap();
    let content = fs::read(file(&old, "damaged")).unwrap();
    fs::write(file(&old, "damaged"), &content[..content.len() - 1]).unwrap();

    let mut new = TestCluster::closed(1, |_, config| config.found_if_all_empty(false));
    new.reopen(0);
    let node = new.node(0);
    let errors = ["missing", "damaged"].map(|name| {
        let error = node.found_from(file(&old, name)).wait().unwrap_err();
        assert_says(&error, &file(&old, name).display().to_string());
        assert_eq!(node.status().state, MemberState::Searching);
        assert_no_data(&new.dir(0));
        error
    });
    assert!(errors[0].is_io() && errors[1].is_corrupt(), "{errors:?}");
    assert!(node.backup(file(&new, "backup")).wait().unwrap_err().is_unavailable());
    node.found().wait().unwrap();
    node.store().put("k", "v").wait().unwrap();
}

/// `SNP-2`, `SNP-3`, `SNP-4`: a backup file is created atomically, only its owner can read it, and
/// every change of its content is detected.
#[test]
fn a_file_is_checked_as_a_whole() {
    let cluster = TestCluster::open(1);
    let path = file(&cluster, "backup");
    let node = cluster.node(0);
    let empty = node.backup(&path).wait().unwrap();
    assert_eq!((empty.revision.get(), empty.keys, empty.compacted), (1, 0, None));
    node.store().put("a", vec![7; 10_000]).wait().unwrap();
    let made = node.backup(&path).wait().unwrap();
    assert_eq!(Backup::read(&path).wait().unwrap(), made);
    assert_eq!((made.keys, made.file_bytes), (1, fs::metadata(&path).unwrap().len()));
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    let content = fs::read(&path).unwrap();
    let damaged = file(&cluster, "damaged");
    for at in (0..content.len()).step_by(97) {
        let mut changed = content.clone();
        changed[at] ^= 1;
        fs::write(&damaged, changed).unwrap();
        let error = Backup::read(&damaged).wait().unwrap_err();
        assert!(error.is_corrupt() || error.is_unsupported_format(), "byte {at}: {error}");
        fs::write(&damaged, &content[..at]).unwrap();
        assert!(Backup::read(&damaged).wait().unwrap_err().is_corrupt(), "{at} bytes");
    }
    assert!(node.backup(file(&cluster, "no/such/folder")).wait().unwrap_err().is_io());
    let directory = node.backup(cluster.dir(0)).wait().unwrap_err();
    assert!(directory.is_io(), "{directory}");
    let beside = fs::read_dir(file(&cluster, "")).unwrap();
    let parts = beside.filter(|it| it.as_ref().unwrap().path().extension().is_some());
    assert_eq!(parts.count(), 0, "a temporary file was left");
}

/// `MNT-1`, `SNP-1`: the last member of a cluster without a majority can be backed up.
#[test]
fn a_member_without_a_quorum_can_be_backed_up() {
    let mut old = TestCluster::open(3);
    old.store(0).put("a", "1").wait().unwrap();
    old.catch_up(2);
    drop((old.remove_node(0), old.remove_node(1)));
    let made = old.node(2).backup(file(&old, "backup")).wait().unwrap();
    assert_eq!(made.keys, 1);
    let new = TestCluster::restore(1, &file(&old, "backup"));
    assert_eq!(value(&new.store(0), "a").unwrap(), b"1");
    new.store(0).put("a", "2").wait().unwrap();
}

/// SNP-15
#[test]
fn a_writer_receives_the_bytes_of_the_file() {
    let cluster = TestCluster::open(1);
    cluster.store(0).put("large", vec![7; 1 << 19]).wait().unwrap();
    let (node, path) = (cluster.node(0), file(&cluster, "streamed"));
    let made = node.backup_to(fs::File::create(&path).unwrap()).wait().unwrap();
    assert_eq!(Backup::read(&path).wait().unwrap(), made);
    assert_eq!((made.keys, made.file_bytes), (1, fs::metadata(&path).unwrap().len()));

    let too_short = std::io::Cursor::new([0; 100]);
    assert!(node.backup_to(too_short).wait().unwrap_err().is_io());
    cluster.store(0).put("after", "the error").wait().unwrap();
}

/// Calls a function before each write, and discards the bytes.
struct WriterWithHook<F>(F);

impl<F: FnMut()> std::io::Write for WriterWithHook<F> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// SNP-15
#[test]
fn a_writer_that_blocks_or_panics_does_not_stop_the_node() {
    let cluster = TestCluster::open(1);
    let (node, store) = (cluster.node(0), cluster.store(0));
    let blocking = WriterWithHook(move || drop(store.put("during", "backup").wait().unwrap()));
    assert_eq!(node.backup_to(blocking).wait().unwrap().keys, 0);

    let error = node.backup_to(WriterWithHook(|| panic!("a bug"))).wait().unwrap_err();
    assert!(error.is_io() && error.to_string().contains("a bug"), "{error}");
    assert_eq!(value(&cluster.store(0), "during").unwrap(), b"backup");
}

/// SNP-16
#[test]
fn a_restored_directory_opens_without_the_backup() {
    let old = TestCluster::open(1);
    old.store(0).put("key", "value").wait().unwrap();
    let backup = file(&old, "backup");
    old.node(0).backup(&backup).wait().unwrap();

    // The founder is closed before the cluster opens.
    let mut new = TestCluster::closed(2, |_, config| config.found_if_all_empty(false));
    new.open_member(0, new.config(0).seeds(["a"]), new.network.endpoint());
    new.node(0).found_from(&backup).wait().unwrap();
    new.close(0);
    fs::remove_file(&backup).unwrap();
    new.open_member(0, Config::new("a", new.dir(0)), new.network.endpoint());
    new.reopen(1);
    assert_eq!(value(&new.store(1), "key").unwrap(), b"value");
}
