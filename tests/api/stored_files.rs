//! Opens the data directory and the backup that the release of each format has written.
//!
//! They must never change. `UPDATE_GOLDENFILES=1` only writes the missing files of a new format.

use std::fs;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use futures_executor::block_on;
use quorate::inspect::{Inspector, StoredStatus};
use quorate::internals::{NEXT_RELEASE, with_formats};
use quorate::queue::JobState;
use quorate::schedule::Schedule;
use quorate::{
    Access, Bytes, Config, Format, FormatRange, KeyRange, LeaseId, LocalCluster, LocalNetwork,
    Node, Op, Revision, Store,
};
use tempfile::TempDir;

use super::cluster::{ClusterChecks, TIMEOUT};
use super::jobs::take;
use super::stored_jobs::{add_job_in_each_state, assert_job_in_each_state};

const TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The lease in the snapshot, and the one in the log after it.
const LEASES: [LeaseId; 2] = [LeaseId::new(7), LeaseId::new(8)];

/// The names of the data in the snapshot, and of the data in the log after it.
const PARTS: [&str; 2] = ["early", "late"];

/// A time in the year 2096, since the Unix epoch.
const START_TIME: Duration = Duration::from_secs(4_000_000_000);

/// More than all other writes together have, so only a write of this size causes a snapshot.
const SNAPSHOT_LOG_BYTES: u16 = 16 << 10;

fn fixture(format: Format) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/format-{format}/stored"))
}

fn all_formats() -> impl Iterator<Item = Format> {
    (1..=FormatRange::SUPPORTED.newest().get()).filter_map(Format::new)
}

fn config(dir: &Path) -> Config {
    Config::new("a", dir)
        .segment_bytes(64 << 10)
        .snapshot_log_bytes(SNAPSHOT_LOG_BYTES.into())
        .value_memory_bytes(0)
        .retain_all(true)
        .request_timeout(TIMEOUT)
}

fn open(config: Config) -> Node {
    Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap()
}

/// Returns a value that is too large to stay in memory.
fn large(word: &str) -> String {
    word.repeat(60)
}

fn write_before_the_snapshot(store: &Store) {
    store.put("compacted", "2").wait().unwrap();
    store.delete("compacted").wait().unwrap();
    let green = store.put("color", "green").wait().unwrap().header.revision;
    store.put("color", "blue").wait().unwrap();
    store.compact(green).wait().unwrap();
    store.put("deleted", "6").wait().unwrap();
    store.put("large/early", large("early")).wait().unwrap();
    store.grant(TTL).id(LEASES[0]).wait().unwrap();
    store.lock("lock").etcd_layout().acquire_with_lease(LEASES[0]).wait().unwrap();
    store.queue("queue").enqueue("early").wait().unwrap();
    fill_queue(store, "early", LEASES[0]);
    store.attributes().put("early", "1").wait().unwrap();
}

/// Adds a job in each state. The claim has `lease`.
#[expect(clippy::mem_forget, reason = "dropping the job would end its claim")]
fn fill_queue(store: &Store, name: &str, lease: LeaseId) {
    let session = store.session(TTL).lease(lease).wait().unwrap();
    std::mem::forget(add_job_in_each_state(&store.queue(name), &session));
    session.orphan();
}

/// Adds what the files of format 1 lack.
fn write_since_format_2(cluster: &LocalCluster, name: &'static str) {
    let store = cluster.store_at(0).scoped(format!("{name}/"));
    add_worker(cluster, &store);
    store.queue("timed").enqueue("").id("timed").at(UNIX_EPOCH + START_TIME).wait().unwrap();

    let schedules = store.schedules();
    let job = || store.queue("scheduled").enqueue(name);
    schedules.declare(Schedule::every("daily", TTL, job())).wait().unwrap();
    schedules.trigger("daily").wait().unwrap().unwrap();
    let weekly = Schedule::cron("weekly", "0 3 * * MON", job()).zone("Europe/Berlin");
    schedules.declare(weekly).wait().unwrap();
    schedules.pause("weekly").wait().unwrap();

    let client = cluster.connect(&[0], name, Access::all());
    let session = client.session(TTL).wait().unwrap();
    let guard = client.lock(name).acquire().session(&session).wait().unwrap();
    guard.store().put(format!("{name}/fenced"), guard.token().to_string()).wait().unwrap();
    #[expect(clippy::mem_forget, reason = "dropping the guard would release the lock")]
    std::mem::forget(guard);
    session.orphan();
}

/// Starts a worker with two slots, which has failed one job and never finishes another.
fn add_worker(cluster: &LocalCluster, store: &Store) {
    let queue = store.queue("work");
    let own = queue.clone();
    // The worker ends with its node.
    thread::spawn(move || {
        let worker = own.work(async |job| match job.id() {
            "failed" => Err("the reason"),
            _ => pending().await,
        });
        worker.concurrency(2).ttl(TTL).backoff(TTL, TTL).wait()
    });
    for (id, state) in [("failed", JobState::Delayed), ("running", JobState::Claimed)] {
        queue.enqueue(id).id(id).wait().unwrap();
        cluster.wait_until(id, || queue.info(id).wait().unwrap().unwrap().state == state);
    }
}

fn take_snapshot(cluster: &LocalCluster) {
    let node = cluster.at(0);
    let applied = node.status().raft.applied;
    let attributes = node.store().attributes();
    attributes.put("padding", vec![0_u8; SNAPSHOT_LOG_BYTES.into()]).wait().unwrap();
    cluster.wait_until("a snapshot", || node.status().disk.snapshot_index > applied);
    attributes.delete("padding").wait().unwrap();
}

fn write_after_the_snapshot(store: &Store) {
    store.put("color", "red").wait().unwrap();
    let txn = store.txn().then(Op::put("large/late", large("late")));
    txn.then(Op::delete("deleted")).wait().unwrap();
    store.grant(TTL).id(LEASES[1]).wait().unwrap();
    store.put("leased", "").lease(LEASES[1]).wait().unwrap();
    store.queue("queue").enqueue("late").wait().unwrap();
    fill_queue(store, "late", LEASES[1]);
    store.attributes().put("late", "2").wait().unwrap();
}

pub(super) fn hash_text(store: &Store) -> String {
    let hash = store.hash().wait().unwrap();
    format!("{:08x} at revision {}", hash.hash, hash.revision)
}

fn make_fixture() {
    let fixture = fixture(FormatRange::SUPPORTED.newest());
    if fixture.exists() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let config = config(&root.path().join("directory")).bootstrap_if_all_empty(true);
    let cluster = LocalCluster::open_with(1, move |_| config.clone()).wait().unwrap();
    let node = cluster.at(0);
    write_before_the_snapshot(&node.store());
    write_since_format_2(&cluster, PARTS[0]);
    take_snapshot(&cluster);
    write_after_the_snapshot(&node.store());
    write_since_format_2(&cluster, PARTS[1]);
    fs::write(root.path().join("hash"), hash_text(&node.store())).unwrap();
    node.backup(root.path().join("backup")).wait().unwrap();
    // An orderly close would end the sessions of the workers.
    cluster.crash(0).wait().unwrap();
    copy_dir(root.path(), &fixture);
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// A copy of the fixture, because a node changes its directory.
struct FixtureCopy(TempDir, Format);

impl FixtureCopy {
    fn new(format: Format) -> Self {
        static UPDATE: Once = Once::new();
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            UPDATE.call_once(make_fixture);
        }
        let copy = Self(tempfile::tempdir().unwrap(), format);
        copy_dir(&fixture(format), copy.0.path());
        copy
    }
}

impl Drop for FixtureCopy {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("format {} is frozen, so a changed encoding needs a new format", self.1);
        }
    }
}

fn verify(path: &Path, format: Format) -> StoredStatus {
    let inspector = Inspector::open(path).unwrap();
    let unchecked = inspector.verify(|corruption| panic!("{corruption}")).unwrap();
    assert!(unchecked.is_empty(), "{unchecked:?}");
    let status = inspector.status().unwrap();
    assert!(status.corruption.is_empty(), "{status:?}");
    assert_eq!(status.state.as_ref().unwrap().format, format);
    status
}

/// Checks what both the directory and the backup contain. Empties the queue.
fn check_live_data(store: &Store, format: Format) {
    let get = |key: &str| store.get(key).wait().unwrap().kv;
    let color = get("color").unwrap();
    assert_eq!(color.value(), b"red");
    assert_eq!((color.version(), color.create_revision().get()), (3, 4));
    assert_eq!((get("compacted"), get("deleted")), (None, None));
    assert_eq!(get("large/early").unwrap().value(), large("early").as_bytes());
    assert_eq!(get("large/late").unwrap().value(), large("late").as_bytes());

    let mut expected = LEASES.to_vec();
    if format > Format::FIRST {
        for name in PARTS {
            let scoped = store.scoped(format!("{name}/"));
            check_times(&scoped, name);
            expected.extend([check_client_lock(store, name), check_worker(&scoped)]);
        }
    }
    let mut leases = store.leases().wait().unwrap().leases;
    leases.sort_unstable();
    expected.sort_unstable();
    assert_eq!(leases, expected);
    let lease = store.time_to_live(LEASES[1]).keys().wait().unwrap();
    // The other key is that of a claim.
    assert_eq!((lease.granted, lease.keys.len()), (Some(TTL), 2));
    assert_eq!(lease.keys[0], "leased");
    let holders = store.lock("lock").etcd_layout().contenders().wait().unwrap().holders;
    assert_eq!(holders.iter().map(|holder| holder.lease).collect::<Vec<_>>(), [LEASES[0]]);

    let attributes = [("early", "1"), ("late", "2")].map(|(a, b)| (Bytes::from(a), Bytes::from(b)));
    assert_eq!(store.attributes().list("").wait().unwrap(), attributes);
    for name in PARTS {
        assert_job_in_each_state(&store.queue(name));
        assert_eq!(block_on(take(&store.queue("queue"))).unwrap(), name.as_bytes());
    }
    assert!(store.queue("queue").counts().wait().unwrap().is_empty());
}

/// Checks the lock of the client `name`, and returns its lease.
fn check_client_lock(store: &Store, name: &str) -> LeaseId {
    let holder = store.lock(name).contenders().wait().unwrap().holders.remove(0);
    let fenced = store.get(format!("{name}/fenced")).wait().unwrap().kv.unwrap();
    assert_eq!(fenced.value(), holder.token.to_string().as_bytes());
    assert_eq!(holder.client.as_deref(), Some(name));
    holder.lease
}

/// Checks the job with a start time, and the schedules.
fn check_times(store: &Store, name: &str) {
    let timed = store.queue("timed").info("timed").wait().unwrap().unwrap();
    assert_eq!(timed.state, JobState::Delayed);
    assert_one_queue_key(store, "timed/start/");

    let [daily, weekly] = store.schedules().list().wait().unwrap().try_into().unwrap();
    assert_eq!((daily.runs, daily.is_paused, daily.error), (1, false, None));
    let run = store.queue("scheduled").value(daily.last_job.unwrap()).wait().unwrap();
    assert_eq!(run.unwrap(), name.as_bytes());
    assert_eq!((weekly.runs, weekly.is_paused, weekly.error), (0, true, None));
    assert!(weekly.timing.contains("0 3 * * MON") && weekly.timing.contains("Europe/Berlin"));
}

/// Asserts that a record exists which no call shows.
fn assert_one_queue_key(store: &Store, prefix: &str) {
    let range = KeyRange::prefix([b"\xffquorate/queue/", prefix.as_bytes()].concat());
    assert_eq!(store.range(range).wait().unwrap().kvs.len(), 1, "{prefix}");
}

/// Checks the jobs of [`add_worker`], and fills the free slot. Returns the lease of the worker.
fn check_worker(store: &Store) -> LeaseId {
    let queue = store.queue("work");
    let info = |id: &str| queue.info(id).wait().unwrap().unwrap();
    let failed = info("failed");
    assert_eq!((failed.state, failed.failures), (JobState::Delayed, 1));
    assert_eq!(failed.last_error.unwrap(), "the reason");
    assert_one_queue_key(store, "work/failed/");
    let lease = info("running").lease;
    for (id, expected) in [("handed", lease), ("waiting", None)] {
        queue.enqueue(id).id(id).wait().unwrap();
        assert_eq!(info(id).lease, expected, "{id}");
    }
    lease.unwrap()
}

#[test]
fn the_stored_directory_opens_with_all_its_data() {
    all_formats().for_each(|format| open_stored_directory(format, FormatRange::SUPPORTED));
}

/// BST-27
#[test]
fn a_later_release_opens_the_stored_directory_too() {
    all_formats().for_each(|format| open_stored_directory(format, NEXT_RELEASE));
}

fn open_stored_directory(format: Format, release: FormatRange) {
    let copy = FixtureCopy::new(format);
    let dir = copy.0.path().join("directory");
    let files = verify(&dir, format).directory.unwrap();
    let snapshot = files.snapshots.iter().max().unwrap().get();
    assert!(files.history_file_bytes > 0 && files.committed.get() > snapshot + 6, "{files:?}");

    let config = with_formats(config(&dir), release);
    let cluster = LocalCluster::open_with(1, move |_| config.clone()).wait().unwrap();
    let node = cluster.at(0);
    let store = node.store();
    let hash = fs::read_to_string(copy.0.path().join("hash")).unwrap();
    assert_eq!((hash_text(&store), node.status().format), (hash.clone(), format));
    node.raise_format(release.newest()).wait().unwrap();
    assert_eq!(hash_text(&store), hash);
    let at = |key: &str, revision| store.get(key).at(Revision::new(revision)).wait();
    assert!(at("color", 3).unwrap_err().is_compacted());
    assert_eq!(at("color", 4).unwrap().kv.unwrap().value(), b"green");
    assert_eq!(at("color", 5).unwrap().kv.unwrap().value(), b"blue");
    assert_eq!(at("deleted", 6).unwrap().kv.unwrap().value(), b"6");
    check_live_data(&store, format);
    // In the files of format 2, these sessions name no origin.
    let clients = node.monitor().overview().wait().unwrap().node.client_versions;
    let names = Vec::from_iter(clients.iter().map(|client| &*client.name));
    assert_eq!(names, if format > Format::FIRST { &PARTS[..] } else { &[] });
    node.close(TIMEOUT).wait().unwrap();
}

#[test]
fn a_cluster_starts_from_the_stored_backup() {
    all_formats().for_each(restore_stored_backup);
}

fn restore_stored_backup(format: Format) {
    let copy = FixtureCopy::new(format);
    let backup = copy.0.path().join("backup");
    verify(&backup, format);
    let node = open(config(&copy.0.path().join("new")));
    node.bootstrap_from(&backup).wait().unwrap();
    node.wait_ready(TIMEOUT).wait().unwrap();
    assert_eq!(node.status().format, FormatRange::SUPPORTED.newest());
    check_live_data(&node.store(), format);
    node.close(TIMEOUT).wait().unwrap();
}
