//! `BackupReader` and `Backup::write`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate::backup::{BackupHead, BackupLease, BackupReader, BackupVersion};
use quorate::{
    Backup, Bytes, Config, Error, ErrorKind, Index, LeaseId, LocalNetwork, Node, Op, Revision,
};

const TTL: Duration = Duration::from_secs(600);

fn open(dir: &Path, name: &str) -> Node {
    let config = Config::new("a", dir.join(name)).bootstrap_if_all_empty(name == "old");
    Node::open(config.retain_all(true), LocalNetwork::new().endpoint()).wait().unwrap()
}

fn versions(reader: &BackupReader) -> Vec<BackupVersion> {
    reader.versions().map(Result::unwrap).collect()
}

#[test]
fn a_node_its_backup_and_a_written_copy_have_the_same_content() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let node = open(temporary.path(), "old");
    let store = node.store();
    let lease = store.scoped("s/").grant(TTL).wait().unwrap().id;
    store.attributes().put("name", "value").wait().unwrap();
    store.put("a", "compacted").wait().unwrap();
    store.put("a", "v".repeat(600_000)).wait().unwrap();
    store.txn().then((Op::put("z", ""), Op::put("b", ""))).wait().unwrap();
    store.delete("z").wait().unwrap();
    store.put("s/k", "").lease(lease).wait().unwrap();
    store.compact(Revision::new(3)).wait().unwrap();
    let live = node.backup_reader().wait().unwrap();
    node.backup(dir.join("backup")).wait().unwrap();
    store.put("later", "").wait().unwrap();

    let head = live.head();
    let all = versions(&live);
    let show = |stored: &BackupVersion| {
        let BackupVersion { key, create_revision, mod_revision, sub_revision, version, .. } =
            stored;
        format!("{} {create_revision} {mod_revision}.{sub_revision} {version}", key.escape_ascii())
    };
    let expected = ["a 2 3.0 2", "z 4 4.0 1", "b 4 4.1 1", "z 0 5.0 0", "s/k 6 6.0 1"];
    assert_eq!(all.iter().map(show).collect::<Vec<_>>(), expected);
    assert_eq!((head.revision.get(), head.compacted), (6, Some(Revision::new(3))));
    assert_eq!((head.leases[&lease].ttl, &*head.leases[&lease].scope), (TTL, &b"s/"[..]));
    assert_eq!(versions(&BackupReader::open(dir.join("backup")).unwrap()), all);

    let mut head = head.clone();
    head.leases.get_mut(&lease).unwrap().remaining = TTL / 2;
    let written = Backup::write(dir.join("copy"), &head, live.versions()).unwrap();
    assert_eq!(Backup::read(dir.join("copy")).wait().unwrap(), written);
    let copy = BackupReader::open(dir.join("copy")).unwrap();
    assert_eq!((copy.head(), versions(&copy)), (&head, all));

    let new = open(dir, "new");
    new.bootstrap_from(dir.join("copy")).wait().unwrap();
    assert_eq!(new.store().get("a").wait().unwrap().kv, store.get("a").wait().unwrap().kv);
    assert_eq!(new.store().attributes().get("name").wait().unwrap().unwrap(), "value");
    assert!(new.backup_reader().wait().unwrap().head().leases[&lease].remaining <= TTL / 2);
    new.store().revoke(lease).wait().unwrap();
    assert_eq!(new.store().get("s/k").wait().unwrap().kv, None);

    // The corruption is in the trailer, after the last version.
    let mut bytes = fs::read(dir.join("copy")).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(dir.join("copy"), bytes).unwrap();
    assert!(copy.versions().last().unwrap().unwrap_err().is_corrupt());
    fs::rename(dir.join("backup"), dir.join("copy")).unwrap();
    assert!(copy.versions().next().unwrap().unwrap_err().to_string().contains("has changed"));
}

/// Returns two puts of one key, the second of which has a lease.
fn valid_content() -> (BackupHead, [BackupVersion; 2]) {
    let mut head = BackupHead::new(Revision::new(3));
    let lease = LeaseId::new(7);
    head.leases.insert(lease, BackupLease { ttl: TTL, remaining: TTL, scope: Bytes::new() });
    let put = |version: u64, lease| BackupVersion {
        key: "k".into(),
        create_revision: Revision::new(2),
        mod_revision: Revision::new(version + 1),
        version,
        lease,
        ..BackupVersion::default()
    };
    (head, [put(1, LeaseId::new(0)), put(2, lease)])
}

#[test]
fn content_that_no_store_can_have_is_rejected_and_changes_no_file() {
    fn lease(head: &mut BackupHead) -> &mut BackupLease {
        head.leases.values_mut().next().unwrap()
    }
    let changes: [fn(&mut BackupHead, &mut [BackupVersion; 2]); 21] = [
        |head, _| head.applied = Index::new((1 << 62) - 1),
        |head, _| head.revision = Revision::new((1 << 62) - 1),
        |head, _| head.revision = Revision::new(2),
        |head, _| head.compacted = Some(Revision::new(4)),
        |head, _| head.compacted = Some(Revision::new(3)),
        |head, _| head.leases.clear(),
        |head, _| lease(head).ttl = Duration::MAX,
        |head, _| lease(head).remaining = TTL * 2,
        |head, _| lease(head).scope = "other/".into(),
        |head, _| {
            head.attributes.insert(Bytes::new(), Bytes::new());
        },
        |head, _| head.attributes.extend((0..70).map(|n| (vec![n].into(), vec![0; 65_000].into()))),
        |_, versions| versions.reverse(),
        |_, versions| versions[0].key.clear(),
        |_, versions| versions[0].value = vec![0; 64 << 20].into(),
        |_, versions| versions[0].create_revision = Revision::new(u64::MAX),
        |_, versions| versions[1].mod_revision = Revision::new((1 << 63) + 3),
        |_, versions| versions[1].mod_revision = Revision::new(2),
        |_, versions| versions[1].sub_revision = u32::MAX,
        |_, versions| versions[1].version = 0,
        |_, versions| versions[1].version = 3,
        |_, versions| versions[1].version = u64::MAX,
    ];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let (head, versions) = valid_content();
    let valid = Backup::write(&path, &head, versions.clone().map(Ok)).unwrap();
    for (number, change) in changes.iter().enumerate() {
        let (mut head, mut versions) = valid_content();
        change(&mut head, &mut versions);
        let error = Backup::write(&path, &head, versions.map(Ok)).unwrap_err();
        assert!(error.is_invalid() || error.kind() == ErrorKind::TooLarge, "{number}: {error}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "{number}");
    }
    let failing = [Ok(versions[0].clone()), Err(Error::new(ErrorKind::Timeout, "the source"))];
    assert_eq!(Backup::write(&path, &head, failing).unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    assert_eq!(Backup::read(&path).wait().unwrap(), valid);
}

#[test]
fn a_cluster_starts_from_the_highest_counters() {
    let dir = tempfile::tempdir().unwrap();
    let (mut head, [_, mut put]) = valid_content();
    head.applied = Index::new(1 << 61);
    head.revision = Revision::new(1 << 61);
    head.compacted = Some(head.revision);
    put.version = 1 << 61;
    Backup::write(dir.path().join("backup"), &head, [Ok(put)]).unwrap();
    let node = open(dir.path(), "new");
    node.bootstrap_from(dir.path().join("backup")).wait().unwrap();
    node.store().put("k", "").wait().unwrap();
    node.backup(dir.path().join("backup")).wait().unwrap();
    assert_eq!(Backup::read(dir.path().join("backup")).wait().unwrap().keys, 1);
}
