//! Backups of a real member, and clusters that start from a backup.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate::inspect::Inspector;
use quorate::members::MemberState;
use quorate::watch::WatchEnd;
use quorate::{Backup, Compare, Config, ErrorKind, Op, Revision, Store};

use super::cluster::{
    ClusterChecks, ELECTION_TIMEOUT, assert_says, open, open_restored, open_with, prepare,
    start_all, value, wait_for_bootstrap,
};
use super::directories::assert_no_data;
use super::values_on_disk::{evict, on_disk};

/// Longer than any test takes.
const TTL: Duration = Duration::from_secs(600);

/// `SNP-1`, `SNP-8`, `SNP-10`, `SNP-11`, `SNP-12`, `SNP-13`: all new members have the keys and
/// leases of the backup. Revisions and tokens are not reused, and a watcher with an old revision
/// fails.
#[test]
fn a_cluster_begins_with_a_backup() {
    let old = open(1);
    let store = old.store_at(0);
    let lease = store.grant(TTL).wait().unwrap().id;
    store.put("a", "1").wait().unwrap();
    store.put("a", "2").lease(lease).wait().unwrap();
    store.put("b", "3").wait().unwrap();
    store.delete("b").wait().unwrap();
    let session = store.session(TTL).wait().unwrap();
    let guard = store.lock("l").acquire().session(&session).wait().unwrap();
    let kept = store.range(..).include_reserved().wait().unwrap();
    let made = old.at(0).backup(old.path("backup")).wait().unwrap();
    assert_eq!((made.revision, made.keys), (kept.header.revision, 2));
    let late = store.put("a", "lost").wait().unwrap();
    let granted = |store: &Store| (0..20).map(|_| store.grant(TTL).wait().unwrap().id).collect();
    let theirs: Vec<_> = granted(&store);

    let new = open_restored(3, &old.path("backup"));
    for member in 0..3 {
        let store = new.store_at(member);
        let read = store.range(..).include_reserved().wait().unwrap();
        assert_eq!(read.kvs, kept.kvs, "the revisions, versions or leases differ");
        assert!(read.header.revision.get() - late.header.revision.get() > 999_999_000_000);
        let past = store.get("a").at(kept.header.revision).wait().unwrap_err();
        assert!(past.is_compacted(), "{past}");
    }
    let mut watcher =
        new.store_at(1).watch(..).from_revision(late.header.revision).start().unwrap();
    let ended = watcher.next().wait().unwrap().unwrap_err();
    assert!(matches!(ended, WatchEnd::Compacted(_)), "{ended:?}");

    // `SNP-9`: the two clusters never grant leases with the same id.
    let ours: Vec<_> = granted(&new.store_at(0));
    assert!(ours.iter().all(|id| !theirs.contains(id)));
    let left = new.store_at(2).time_to_live(lease).keys().wait().unwrap();
    assert_eq!((left.granted, left.keys.len()), (Some(TTL), 1));
    assert!(left.remaining.unwrap() <= TTL);
    new.store_at(0).revoke(lease).wait().unwrap();
    assert_eq!(value(&new.store_at(1), "a"), None);
    // The backup contains the lock. It is free after its lease is revoked.
    new.store_at(0).revoke(session.lease()).wait().unwrap();
    let session = new.store_at(0).session(TTL).wait().unwrap();
    let next = new.store_at(0).lock("l").acquire().session(&session).wait().unwrap();
    assert!(next.token() > guard.token() && next.token() > late.header.revision);
    new.assert_equal_hashes();

    // The same holds for a backup of the new cluster.
    new.at(0).backup(new.path("backup")).wait().unwrap();
    let late = new.store_at(0).put("a", "lost").wait().unwrap().header.revision;
    let third = open_restored(1, &new.path("backup"));
    assert!(third.store_at(0).get("a").wait().unwrap().header.revision > late);
}

/// `SNP-9`, `SNP-10`: each restore begins above what the earlier ones could have issued.
#[test]
fn no_restore_repeats_the_tokens_or_ids_of_an_earlier_one() {
    let old = open(1);
    old.at(0).backup(old.path("original")).wait().unwrap();
    let restored = open_restored(1, &old.path("original"));
    restored.at(0).backup(old.path("just restored")).wait().unwrap();

    let mut earlier: Vec<(Instant, u64)> = Vec::new();
    let mut leases = Vec::new();
    let mut jobs = Vec::new();
    for name in ["original", "original", "just restored", "just restored", "original"] {
        let began_at = Instant::now();
        let new = open_restored(1, &old.path(name));
        let store = new.store_at(0);
        let token = store.lock("l").acquire().wait().unwrap().token().get();
        for (issued_at, issued) in &earlier {
            let writes = (began_at - *issued_at).as_micros() / 10;
            assert!(u128::from(token) > u128::from(*issued) + writes, "{name}: {token}, {issued}");
        }
        assert!(token < 1 << 53);
        earlier.push((Instant::now(), token));

        let lease = store.grant(TTL).wait().unwrap().id;
        let job = store.queue("q").enqueue("").wait().unwrap().id;
        assert!(!leases.contains(&lease) && !jobs.contains(&job), "{name}: {lease}, {job}");
        leases.push(lease);
        jobs.push(job);
    }
}

/// `SNP-12`: the backup is from a cluster that was restored later than the time of this clock.
#[test]
fn a_clock_that_is_behind_the_backup_needs_a_revision_to_begin_above() {
    let new = prepare(1, |_, config| config.bootstrap_if_all_empty(false));
    let path = &new.path("backup");
    let future = 400_000_000_000_000;
    let mut head = quorate::backup::BackupHead::new(Revision::new(future));
    head.applied = quorate::Index::new(future);
    Backup::write(path, &head, []).unwrap();
    new.start(0).wait().unwrap();

    let error = new.at(0).bootstrap_from(path).wait().unwrap_err();
    assert!(error.is_invalid(), "{error}");
    assert_says(&error, "correct the clock");
    assert_no_data(&new.dir(0));
    new.at(0).bootstrap_from(path).above_revision(head.revision).wait().unwrap();
    assert!(new.store_at(0).get("a").wait().unwrap().header.revision > head.revision);
}

/// `SNP-5`, `BST-1`: the new cluster has another id, and needs the file only once.
#[test]
fn only_an_empty_directory_uses_the_backup() {
    let old = open(1);
    old.store_at(0).put("a", "old").wait().unwrap();
    let path = old.path("backup");
    old.at(0).backup(&path).wait().unwrap();
    let content = fs::read(&path).unwrap();

    let new = open_restored(1, &path);
    assert_eq!(value(&new.store_at(0), "a").unwrap(), b"old");
    new.store_at(0).put("a", "new").wait().unwrap();
    let cluster = new.at(0).status().cluster;
    assert_ne!(cluster, old.at(0).status().cluster, "the new cluster has the old id");
    assert_eq!(
        new.at(0).bootstrap_from(&path).wait().unwrap_err().kind(),
        ErrorKind::ClusterExists
    );
    new.stop(0).wait().unwrap();
    assert_eq!(fs::read(&path).unwrap(), content);
    // `SNP-6`: a snapshot in a data directory has no records.
    let files = fs::read_dir(new.dir(0).join("snap")).unwrap();
    let read = files.map(|entry| Backup::read(entry.unwrap().path()).wait().unwrap_err());
    assert_eq!(read.map(|error| error.is_invalid()).collect::<Vec<_>>(), [true, true]);
    fs::remove_file(&path).unwrap();
    new.start(0).wait().unwrap();
    assert_eq!(value(&new.store_at(0), "a").unwrap(), b"new");
    assert_eq!(new.at(0).status().cluster, cluster);
}

/// `SNP-7`, `SNP-13`: the first backup counts, and the other members receive it from the bootstrap
/// node.
#[test]
fn a_second_backup_changes_nothing() {
    let old = open(1);
    for name in ["first", "second"] {
        old.store_at(0).put("a", name).wait().unwrap();
        old.at(0).backup(old.path(name)).wait().unwrap();
    }
    let new = prepare(3, |_, config| config.bootstrap_if_all_empty(false));
    for member in 0..3 {
        new.start(member).wait().unwrap();
    }
    new.at(0).bootstrap_from(old.path("first")).wait().unwrap();
    let error = new.at(2).bootstrap_from(old.path("second")).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ClusterExists, "{error}");
    wait_for_bootstrap(&new);
    assert_eq!(value(&new.store_at(2), "a").unwrap(), b"first");
    new.assert_equal_hashes();
}

/// `SNP-17`
#[test]
fn a_new_cluster_begins_above_a_given_revision() {
    const HIGH: u64 = 1 << 52;
    const LIMIT: u64 = 2_000_000_000_000_000_000;
    let old = open(1);
    old.store_at(0).put("a", "old").wait().unwrap();
    old.at(0).backup(old.path("backup")).wait().unwrap();

    for (has_backup, above, expected) in [
        (false, 0, 1..=1),
        (false, 1, 2..=2),
        (false, LIMIT, LIMIT + 1..=LIMIT + 1),
        (true, 7, 1_000_000_000_000..=HIGH),
        (true, HIGH, HIGH + 1..=HIGH + 1),
        (true, LIMIT, LIMIT + 1..=LIMIT + 1),
    ] {
        let new = prepare(2, |_, config| config.bootstrap_if_all_empty(false));
        start_all(&new, 2);
        let bootstrap = |above| {
            let node = new.at(0);
            let call =
                if has_backup { node.bootstrap_from(old.path("backup")) } else { node.bootstrap() };
            call.above_revision(Revision::new(above)).wait()
        };
        for too_high in [LIMIT + 1, u64::MAX] {
            let error = bootstrap(too_high).unwrap_err();
            assert!(error.is_invalid(), "{error}");
            assert_says(&error, &format!("{too_high} (limit {LIMIT})"));
            assert_no_data(&new.dir(0));
        }
        bootstrap(above).unwrap();
        wait_for_bootstrap(&new);
        let first = new.store_at(0).get("a").wait().unwrap().header.revision.get();
        assert!(expected.contains(&first), "{first} above {above}");

        // The revision is durable, and the member that has joined has it too.
        new.stop(0).wait().unwrap();
        new.start(0).wait().unwrap();
        for store in [new.store_at(0), new.store_at(1)] {
            let read = store.get("a").wait().unwrap();
            assert_eq!(read.header.revision.get(), first, "above {above}");
            assert_eq!(read.kv.map(|kv| kv.mod_revision().get()), has_backup.then_some(2));
        }
        let guard = new.store_at(1).lock("l").acquire().wait().unwrap();
        assert_eq!(guard.token().get(), first + 1);
        new.at(0).backup(new.path("later")).wait().unwrap();
        Backup::read(new.path("later")).wait().unwrap();
    }
}

/// `SNP-6`
#[test]
fn no_file_of_another_kind_is_called_corrupt() {
    let old = open_with(1, |_, config| config.snapshot_count(1).value_memory_bytes(0));
    old.store_at(0).put("a", vec![7; 1_000]).wait().unwrap();
    let files_in = |dir: &str| {
        let entries = fs::read_dir(old.dir(0).join(dir)).unwrap();
        Vec::from_iter(entries.map(|entry| entry.unwrap().path()))
    };
    let has_extension =
        |path: &PathBuf, wanted: &str| path.extension().is_some_and(|own| own == wanted);
    old.wait_until("a history file", || {
        files_in("snap").iter().any(|path| has_extension(path, "history"))
    });
    old.stop(0).wait().unwrap();

    let mut cases = vec![(old.dir(0).join("identity"), "quorate backup DIRECTORY FILE")];
    for (dir, extension) in [("snap", "snapshot"), ("snap", "history"), ("wal", "wal")] {
        let path = files_in(dir).into_iter().find(|path| has_extension(path, extension));
        cases.push((path.unwrap(), "quorate backup DIRECTORY FILE"));
    }
    let etcd = include_bytes!("../../fuzz/corpus/etcd_database/3.5");
    for (name, content, advice) in [
        ("etcd.db", &etcd[..], "`quorate-etcd convert SNAPSHOT store.backup`, and then `quorate"),
        ("short", b"hi\n", "is not a backup of quorate"),
        ("backup.gz", b"\x1f\x8b\x08\0\0\0\0\0\0\x03", "is not a backup of quorate"),
    ] {
        fs::write(old.path(name), content).unwrap();
        cases.push((old.path(name), advice));
    }

    let new = prepare(1, |_, config| config.bootstrap_if_all_empty(false));
    new.start(0).wait().unwrap();
    for (path, advice) in cases {
        for error in [
            new.at(0).bootstrap_from(&path).wait().unwrap_err(),
            Backup::read(&path).wait().unwrap_err(),
            quorate::backup::BackupReader::open(&path).unwrap_err(),
            quorate::inspect::InspectOptions::new().open(&path).unwrap_err(),
        ] {
            assert!(error.is_invalid() && !error.to_string().contains("corrupt"), "{error}");
            assert_says(&error, advice);
        }
    }
    assert_no_data(&new.dir(0));
}

/// `BST-19`, `SNP-4`
#[test]
fn an_unreadable_backup_bootstraps_nothing() {
    let old = open(1);
    old.at(0).backup(old.path("corrupt")).wait().unwrap();
    let content = fs::read(old.path("corrupt")).unwrap();
    fs::write(old.path("corrupt"), &content[..content.len() - 1]).unwrap();

    let new = prepare(1, |_, config| config.bootstrap_if_all_empty(false));
    new.start(0).wait().unwrap();
    let node = new.at(0);
    let errors = ["missing", "corrupt"].map(|name| {
        let error = node.bootstrap_from(old.path(name)).wait().unwrap_err();
        assert_says(&error, &old.path(name).display().to_string());
        assert_eq!(node.status().state, MemberState::Searching);
        assert_no_data(&new.dir(0));
        error
    });
    assert!(errors[0].kind() == ErrorKind::Io && errors[1].is_corrupt(), "{errors:?}");
    assert_eq!(node.backup(new.path("backup")).wait().unwrap_err().kind(), ErrorKind::Unavailable);
    node.bootstrap().wait().unwrap();
    node.store().put("k", "v").wait().unwrap();
}

/// `SNP-2`, `SNP-3`, `SNP-4`: a backup file is created atomically, only its owner can read it, and
/// every change of its content is detected.
#[test]
fn a_file_is_checked_as_a_whole() {
    let cluster = open(1);
    let path = cluster.path("backup");
    let node = cluster.at(0);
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
    let corrupt = cluster.path("corrupt");
    for at in (0..content.len()).step_by(97) {
        let mut changed = content.clone();
        changed[at] ^= 1;
        fs::write(&corrupt, changed).unwrap();
        let error = Backup::read(&corrupt).wait().unwrap_err();
        assert!(error.is_corrupt() || error.is_unsupported_format(), "byte {at}: {error}");
        fs::write(&corrupt, &content[..at]).unwrap();
        assert!(Backup::read(&corrupt).wait().unwrap_err().is_corrupt(), "{at} bytes");
    }
    assert_eq!(
        node.backup(cluster.path("no/such/folder")).wait().unwrap_err().kind(),
        ErrorKind::Io
    );
    let directory = node.backup(cluster.dir(0)).wait().unwrap_err();
    assert_eq!(directory.kind(), ErrorKind::Io, "{directory}");
    let beside = fs::read_dir(cluster.path("")).unwrap();
    let parts = beside.filter(|entry| entry.as_ref().unwrap().path().extension().is_some());
    assert_eq!(parts.count(), 0, "a temporary file was left");
}

/// `MNT-1`, `SNP-1`: the last member of a cluster without a majority can be backed up.
#[test]
fn a_member_without_a_quorum_can_be_backed_up() {
    let old = open(3);
    old.store_at(0).put("a", "1").wait().unwrap();
    old.catch_up(2);
    for member in 0..2 {
        old.crash(member).wait().unwrap();
    }
    let made = old.at(2).backup(old.path("backup")).wait().unwrap();
    assert_eq!(made.keys, 1);
    let new = open_restored(1, &old.path("backup"));
    assert_eq!(value(&new.store_at(0), "a").unwrap(), b"1");
    new.store_at(0).put("a", "2").wait().unwrap();
}

/// SNP-1: another member can have acknowledged an entry that this member has not seen committed.
#[test]
fn the_backup_of_a_member_without_a_leader_has_its_whole_log() {
    let old = open_with(3, |_, config| on_disk(config));
    let [survivor, lost @ ..] = old.roles();
    let large = vec![7; 4096];
    old.store_at(survivor).put("large", large.clone()).wait().unwrap();
    evict(&old, &[survivor]);

    // The last entry needs a value from the disk, and never commits.
    old.network().isolate(old.id(survivor));
    let is_large = Compare::value("large").equals(large.clone());
    let write = old.store_at(survivor).txn().when(is_large).then(Op::put("last", "1"));
    write.timeout(ELECTION_TIMEOUT).wait().unwrap_err();
    for member in lost {
        old.crash(member).wait().unwrap();
    }
    old.wait_until("the loss of the leader", || old.at(survivor).status().raft.leader.is_none());
    let revision = old.at(survivor).status().store.revision;
    let running = old.at(survivor).backup_to(std::io::sink()).wait().unwrap();
    assert!(running.revision > revision, "{running:?}");
    assert_eq!(old.at(survivor).status().store.revision, revision);

    old.stop(survivor).wait().unwrap();
    let state = Inspector::open(old.dir(survivor)).unwrap().state().unwrap();
    assert_eq!(running, state.write_backup(std::io::sink()).unwrap().backup);
    drop(state);
    old.start(survivor).wait().unwrap();
    assert_eq!(old.at(survivor).backup(old.path("backup")).wait().unwrap(), running);

    let new = open_restored(1, &old.path("backup"));
    assert_eq!(value(&new.store_at(0), "large").unwrap(), large);
    assert_eq!(value(&new.store_at(0), "last").unwrap(), b"1");
}

/// SNP-15
#[test]
fn a_writer_receives_the_bytes_of_the_file() {
    let cluster = open(1);
    cluster.store_at(0).put("large", vec![7; 1 << 19]).wait().unwrap();
    let node = cluster.at(0);
    let path = cluster.path("streamed");
    let made = node.backup_to(fs::File::create(&path).unwrap()).wait().unwrap();
    assert_eq!(Backup::read(&path).wait().unwrap(), made);
    assert_eq!((made.keys, made.file_bytes), (1, fs::metadata(&path).unwrap().len()));

    let too_short = std::io::Cursor::new([0; 100]);
    assert_eq!(node.backup_to(too_short).wait().unwrap_err().kind(), ErrorKind::Io);
    cluster.store_at(0).put("after", "the error").wait().unwrap();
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
    let cluster = open(1);
    let node = cluster.at(0);
    let store = cluster.store_at(0);
    let blocking = WriterWithHook(move || {
        store.put("during", "backup").wait().unwrap();
    });
    assert_eq!(node.backup_to(blocking).wait().unwrap().keys, 0);

    let error = node.backup_to(WriterWithHook(|| panic!("a bug"))).wait().unwrap_err();
    assert!(error.kind() == ErrorKind::Io && error.to_string().contains("a bug"), "{error}");
    assert_eq!(value(&cluster.store_at(0), "during").unwrap(), b"backup");
}

/// SNP-16
#[test]
fn a_restored_directory_opens_without_the_backup() {
    let old = open(1);
    old.store_at(0).put("key", "value").wait().unwrap();
    let backup = old.path("backup");
    old.at(0).backup(&backup).wait().unwrap();

    // The bootstrap node is closed before the cluster opens.
    let new = prepare(2, |_, config| config.bootstrap_if_all_empty(false));
    new.start_with(0, new.config(0).seeds(["m0"])).wait().unwrap();
    new.at(0).bootstrap_from(&backup).wait().unwrap();
    new.stop(0).wait().unwrap();
    fs::remove_file(&backup).unwrap();
    new.start_with(0, Config::new("m0", new.dir(0))).wait().unwrap();
    new.start(1).wait().unwrap();
    assert_eq!(value(&new.store_at(1), "key").unwrap(), b"value");
}
