//! The snapshots of etcd, and the directories that its restore makes.

use std::fs;
use std::io::{Cursor, ErrorKind};
use std::path::Path;
use std::time::Duration;

use prost::encoding::{bytes, uint64};
use quorate::backup::{BackupHead, BackupLease, BackupReader, BackupVersion};
use quorate::{Backup, Bytes, Index, LeaseId, Revision};
use quorate_etcd::database::{DatabaseContent, DatabaseReader};
use quorate_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};
use quorate_tcp::internals::ProcessSignal;
use tonic::transport::Channel;

use super::backups::download;
use super::directories::names_in;
use super::harness::{MemberAddresses, READY, connect, initial_cluster, keys, put, range, start};
use super::membership::assert_members;
use super::scenarios::{join_scenarios, spawn};

const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

#[test]
fn the_files_of_etcd_become_members() {
    join_scenarios([
        spawn(the_snapshots_of_etcd_keep_their_revisions_versions_and_leases),
        spawn(a_backup_of_the_library_and_an_alarm_are_restored),
        spawn(three_directories_of_the_restore_of_etcd_start_as_one_cluster_without_a_list),
        spawn(a_member_that_etcd_has_restored_alone_ignores_a_list_with_others),
        spawn(an_interrupted_conversion_starts_again_and_a_complete_one_does_not),
    ]);
}

/// Returns a file that a real etcd has written. `interop/snapshots.py --corpus` creates them.
pub fn sample(name: &str) -> Vec<u8> {
    let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/etcd_database");
    fs::read(Path::new(corpus).join(name)).unwrap()
}

fn load(file: &[u8]) -> std::io::Result<(BackupHead, Vec<BackupVersion>)> {
    let mut reader = DatabaseReader::open(Cursor::new(file))?;
    let versions = reader.versions()?.collect::<Result<_, _>>()?;
    Ok((reader.head, versions))
}

fn save(head: &BackupHead, versions: &[BackupVersion]) -> Vec<u8> {
    let content = DatabaseContent { head, members: Vec::new(), alarms: Vec::new() };
    let versions = versions.iter().cloned().map(Ok);
    let mut file = Vec::new();
    content.write(versions.clone(), content.measure(versions).unwrap(), &mut file).unwrap();
    file
}

/// Returns a store with one key for each value size.
fn content(sizes: impl Iterator<Item = usize>) -> (BackupHead, Vec<BackupVersion>) {
    let version = |(size, revision)| BackupVersion {
        key: format!("k{revision}").into(),
        value: vec![7; size].into(),
        create_revision: Revision::new(2),
        mod_revision: Revision::new(revision),
        version: revision,
        ..BackupVersion::default()
    };
    let versions: Vec<_> = sizes.zip(2..).map(version).collect();
    let mut head = BackupHead::new(Revision::new(versions.len() as u64 + 5));
    head.compacted = Some(head.revision);
    (head, versions)
}

#[test]
fn a_database_keeps_everything_at_each_height_of_its_tree() {
    // Each of these values fills a leaf, and a branch is full with 119 children.
    for leaves in [0, 1, 2, 119, 120, 121, 119 * 120 + 1] {
        let (head, versions) = content(std::iter::repeat_n(3_900, leaves));
        assert!(load(&save(&head, &versions)).unwrap() == (head, versions), "{leaves}");
    }
    let (mut head, versions) = content([0, 2_100, 2_100, 1 << 20, 1].into_iter().cycle().take(50));
    let ttl = Duration::from_millis(1_500);
    let remaining = Duration::from_millis(7);
    head.leases.insert(LeaseId::new(u64::MAX), BackupLease { ttl, remaining, scope: "s/".into() });
    head.attributes.insert("name".into(), "value".into());
    head.applied = Index::new(99);
    assert!(load(&save(&head, &versions)).unwrap() == (head, versions));
}

#[test]
fn a_changed_or_cut_database_is_read_or_rejected_with_its_page() {
    let (head, versions) = content([10, 3_900, 10].into_iter());
    // Change the first `used` bytes of each page. The sample needs more of them, because etcd keeps
    // small buckets inside the page that lists them.
    for (mut file, used) in [(sample("3.4"), 1_024), (save(&head, &versions), 64)] {
        let whole = load(&file).unwrap();
        let mut rejected = 0;
        // The small byte values are valid page ids, so they create cycles.
        for at in (0..file.len()).filter(|at| at % 4_096 < used) {
            for byte in [0, 2, 4, file[at] ^ 1, 0xff] {
                let original = std::mem::replace(&mut file[at], byte);
                if let Err(error) = load(&file) {
                    let text = error.to_string();
                    assert_eq!(error.kind(), ErrorKind::InvalidData, "{at}: {text}");
                    assert!(text.starts_with("page ") || text.contains("buckets"), "{at}: {text}");
                    rejected += 1;
                }
                file[at] = original;
            }
        }
        assert!(rejected > 500, "{rejected}");
        for end in (0..file.len()).step_by(509) {
            match load(&file[..end]) {
                Ok(read) => assert!(read == whole, "{end}"),
                Err(error) => assert!(error.to_string().contains("the file ends"), "{error}"),
            }
        }
    }
}

#[test]
fn a_branch_that_contains_itself_is_rejected() {
    let (head, versions) = content([3_900, 3_900].into_iter());
    let mut file = save(&head, &versions);
    // The two leaves are pages 2 and 3.
    file[4 * 4_096 + 24] = 4;
    assert_eq!(load(&file).unwrap_err().to_string(), "page 4 is corrupt: the tree uses it twice");
}

/// Checks the data of the samples. Returns the revision of the store.
async fn assert_sample(channel: &Channel) -> i64 {
    let response = range(channel, 0).await.unwrap();
    let kvs = response.kvs.iter();
    let kvs =
        kvs.map(|kv| (&kv.key[..], kv.create_revision, kv.mod_revision, kv.version, kv.lease));
    let lease = response.kvs[1].lease;
    let expected =
        [(&b"a"[..], 2, 3, 2, 0), (&b"leased"[..], 6, 6, 1, lease), (&b"z"[..], 7, 7, 1, 0)];
    assert_eq!(kvs.collect::<Vec<_>>(), expected);
    let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
    let lease = LeaseClient::new(channel.clone()).lease_time_to_live(request).await.unwrap();
    assert_eq!((lease.get_ref().granted_ttl, lease.get_ref().keys.len()), (600, 1));
    assert!(range(channel, 7).await.unwrap_err().message().contains("compacted"));
    let revision = response.header.unwrap().revision;
    assert!((1_000_000_000_000..1 << 53).contains(&revision), "{revision}");
    revision
}

async fn the_snapshots_of_etcd_keep_their_revisions_versions_and_leases() {
    let mut earlier = 0;
    for (name, flags) in [
        ("3.4", ""),
        ("3.5", ""),
        ("3.5-bumped", "--skip-hash-check"),
        ("3.5-auth", "--discard-auth"),
        ("3.5", "--bump-revision=5000000000000000"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let member = MemberAddresses::new("a", "http");
        fs::write(dir.path().join("snapshot"), sample(name)).unwrap();
        let restore = format!("restore snapshot {}", member.member_flags());
        if flags == "--skip-hash-check" {
            start(dir.path(), &restore).fails_with(flags);
        }
        start(dir.path(), &format!("{restore} {flags}")).succeeds();
        let (_program, channel) = member.start_ready(dir.path(), "");
        // A restore takes more than 100 ms, in which the earlier cluster could write 10,000 times.
        let revision = assert_sample(&channel).await;
        assert!(revision > earlier + 10_000, "{name}: {revision} after {earlier}");
        earlier = revision;
    }
    assert!(earlier >= 5_000_000_000_000_007);
}

#[test]
fn a_converted_snapshot_is_a_backup_with_the_keys_and_leases_but_no_users() {
    for name in ["3.4", "3.5", "3.5-auth"] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("etcd.db"), sample(name)).unwrap();
        let output = start(dir.path(), "convert etcd.db store.backup").succeeds();
        assert_eq!(output.contains("omits the users"), name == "3.5-auth", "{output}");

        let (head, versions) = load(&sample(name)).unwrap();
        let backup = BackupReader::open(dir.path().join("store.backup")).unwrap();
        assert_eq!(backup.versions().collect::<Result<Vec<_>, _>>().unwrap(), versions);
        assert_eq!((backup.head().revision, &backup.head().leases), (head.revision, &head.leases));
        assert!(backup.head().attributes.is_empty());

        start(dir.path(), "convert etcd.db store.backup").fails_with("store.backup exists");
        start(dir.path(), "convert store.backup other").fails_with("is not a file of `etcdctl");
        let mut changed = sample(name);
        *changed.last_mut().unwrap() ^= 1;
        fs::write(dir.path().join("etcd.db"), changed).unwrap();
        start(dir.path(), "convert etcd.db other").fails_with("digest does not match");
        assert_eq!(names_in(dir.path()), ["etcd.db", "store.backup"]);
    }
}

#[test]
fn a_conversion_warns_of_a_value_that_the_service_may_be_unable_to_write_again() {
    for (size, is_large) in [(1_500 << 10, false), ((1_536 << 10) - 30, true), (3 << 20, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (head, versions) = content([1, size, 2].into_iter());
        fs::write(dir.path().join("etcd.db"), save(&head, &versions)).unwrap();
        let output = start(dir.path(), "convert etcd.db store.backup --skip-hash-check").succeeds();
        assert_eq!(output.contains("max_request_bytes"), is_large, "{output}");
    }
}

async fn a_backup_of_the_library_and_an_alarm_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let (mut head, versions) = content([1].into_iter());
    head.attributes.extend([quorate_etcd::grpc::alarm_attribute(quorate::NodeId::new(7))]);
    Backup::write(dir.path().join("backup"), &head, versions.into_iter().map(Ok)).unwrap();
    start(dir.path(), &format!("restore backup {}", a.member_flags())).succeeds();
    let (_first, channel) = a.start_ready(dir.path(), "");
    let file = download(channel).await;
    assert_eq!(DatabaseReader::open(Cursor::new(&file)).unwrap().alarms, [7]);
    fs::write(dir.path().join("snapshot"), file).unwrap();
    start(dir.path(), &format!("restore snapshot {}", b.member_flags())).succeeds();
    let (_second, channel) = b.start_ready(dir.path(), "");
    assert_eq!(keys(&channel).await, ["k2"]);
    let alarms = MaintenanceClient::new(channel).alarm(pb::AlarmRequest::default()).await;
    assert_eq!(alarms.unwrap().get_ref().alarms[0].member_id, 7);
}

#[test]
fn a_failed_restore_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let file = sample("3.5");
    let (head, mut versions) = content([1].into_iter());
    versions[0].version = u64::MAX;
    for (bytes, flags, text) in [
        (&file[..10_000], "", "ends at byte 10000"),
        (&file[..10_000], "--skip-hash-check", "page 2 is corrupt"),
        (&save(&head, &versions)[..], "--skip-hash-check", "too high"),
        (&b"text"[..], "", "as a snapshot of etcd or a backup"),
    ] {
        fs::write(dir.path().join("snapshot"), bytes).unwrap();
        let flags = format!("restore snapshot --data-dir new/data --wal-dir log {flags}");
        start(dir.path(), &flags).fails_with(text);
        assert_eq!(names_in(dir.path()), ["snapshot"]);
    }
    // A restore that was killed.
    fs::create_dir_all(dir.path().join("default.etcd/member/.restore")).unwrap();
    start(dir.path(), "").fails_with("is incomplete");
}

/// Encodes a message with a number and bytes.
fn message(number: (u32, u64), tag: u32, data: Vec<u8>) -> Vec<u8> {
    let mut out = Vec::new();
    uint64::encode(number.0, &number.1, &mut out);
    bytes::encode(tag, &Bytes::from(data), &mut out);
    out
}

/// Returns the log that the restore of etcd writes for `members[own]`, with a state in `term`.
fn etcd_log(members: &[MemberAddresses], own: u64, term: u64) -> Vec<u8> {
    let number = |number| message((1, number), 9, Vec::new());
    let mut records = vec![(1, number(own + 1)), (5, number(0))];
    for (member, id) in members.iter().zip(1..) {
        let json = format!(r#"{{"peerURLs":["{}"],"name":"{}"}}"#, member.peer_url(), member.name);
        records.push((2, message((2, 1), 4, message((3, id), 4, json.into()))));
    }
    records.extend([(5, number(members.len() as u64)), (3, number(term))]);
    let mut log = Vec::new();
    for (kind, data) in records {
        let record = message((1, kind), 3, data);
        let padding = record.len().next_multiple_of(8) - record.len();
        log.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
        log.extend(record.into_iter().chain(vec![0; padding]));
    }
    log
}

fn make_etcd_directory(dir: &Path, name: &str, database: &str, log: &[u8]) {
    let member = dir.join(format!("{name}.etcd/member"));
    for (folder, file, bytes) in [
        ("snap", "db", &sample(database)[..]),
        ("snap", "0000000000000001-0000000000000001.snap", &b"members"[..]),
        ("wal", SEGMENT, log),
    ] {
        fs::create_dir_all(member.join(folder)).unwrap();
        fs::write(member.join(folder).join(file), bytes).unwrap();
    }
}

async fn three_directories_of_the_restore_of_etcd_start_as_one_cluster_without_a_list() {
    let dir = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    for (member, own) in members.iter().zip(0..) {
        make_etcd_directory(dir.path(), member.name, "3.5", &etcd_log(&members, own, 1));
    }
    members[1].start(dir.path(), "--data-dir a.etcd").fails_with("another restored member");
    let mut programs = members.each_ref().map(|member| member.start(dir.path(), ""));
    for (program, member) in programs.iter_mut().zip(&members) {
        program.wait_for(READY);
        assert_sample(&connect(&member.client)).await;
    }
    assert_members(&members).await;
}

async fn a_member_that_etcd_has_restored_alone_ignores_a_list_with_others() {
    let dir = tempfile::tempdir().unwrap();
    let members = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    make_etcd_directory(dir.path(), "a", "3.5-empty", &etcd_log(&members[..1], 0, 1));
    let (mut program, channel) = members[0].start_ready(dir.path(), &initial_cluster(&members));
    assert_eq!(program.count_lines("ignores initial-cluster"), 1);
    assert!(put(&channel, "a", 0).await > 1_000_000_000_002);
}

async fn an_interrupted_conversion_starts_again_and_a_complete_one_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let members = [MemberAddresses::new("a", "http")];
    let member = &members[0];
    let log = etcd_log(&members, 0, 1);
    let path = |name: &str| dir.path().join("a.etcd/member").join(name);
    make_etcd_directory(dir.path(), "a", "3.4", &log);
    // The state after a crash in step 1.
    fs::create_dir(path(".restore")).unwrap();
    let (program, channel) = member.start_ready(dir.path(), "");
    put(&channel, "marks the first result", 0).await;
    program.stop_with(ProcessSignal::Terminate);
    assert_eq!(fs::read(path("snap/db.converted")).unwrap(), sample("3.4"));

    fs::rename(path("snap/db.converted"), path("snap/db")).unwrap();
    member.start(dir.path(), "").fails_with("both a member and snap/db");
    // The state after a crash at the end of step 3.
    fs::write(path("wal/etcd-log.converting"), &log).unwrap();
    let (program, channel) = member.start_ready(dir.path(), "");
    assert_sample(&channel).await;
    put(&channel, "kept", 0).await;
    program.stop_with(ProcessSignal::Terminate);

    // The state after a crash in step 4.
    fs::write(path("wal/etcd-log.converting"), &log).unwrap();
    let (_program, channel) = member.start_ready(dir.path(), "");
    assert_eq!(keys(&channel).await, ["a", "kept", "leased", "z"]);
    assert!(!path("wal/etcd-log.converting").exists());
}

#[test]
fn a_directory_that_cannot_be_converted_stays_as_it_is() {
    let members = [MemberAddresses::new("a", "http")];
    let new = etcd_log(&members, 0, 1);
    let used = etcd_log(&members, 0, 2);
    for (database, log, flags, text) in [
        ("3.5", &used[..], "", "an etcd has used"),
        ("3.5", &new[..20], "", "the record at byte"),
        ("3.5", &new[..], "--data-dir other --wal-dir a.etcd/member/wal", "the log of an etcd"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        make_etcd_directory(dir.path(), "a", database, log);
        let list = |name: &str| names_in(&dir.path().join("a.etcd/member").join(name));
        let before = ["", "snap", "wal"].map(list);
        members[0].start(dir.path(), flags).fails_with(text);
        assert_eq!(["", "snap", "wal"].map(list), before);
    }
}
