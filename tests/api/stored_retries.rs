//! Replays a log of the release of format 2, in which format 3 would choose other workers.
//!
//! The files must never change. The library of that release has run `make_fixture`.

use std::fs;
use std::future::pending;
use std::path::Path;
use std::thread;
use std::time::Duration;

use quorate::inspect::Inspector;
use quorate::queue::JobState;
use quorate::{Config, KeyRange, LocalCluster, Store};

use super::cluster::{ClusterChecks, TIMEOUT};
use super::stored_files::{copy_dir, hash_text};

const TTL: Duration = Duration::from_secs(24 * 60 * 60);

fn open(root: &Path) -> LocalCluster {
    let config = Config::new("a", root.join("directory")).bootstrap_if_all_empty(true);
    let config = config.segment_bytes(64 << 10).max_format(2).request_timeout(TIMEOUT);
    LocalCluster::open_with(1, move |_| config.clone()).wait().unwrap()
}

/// Starts a worker, and waits for its offer. A job's id says whether it fails, or never ends.
fn add_worker(cluster: &LocalCluster, name: &str, slots: usize, backoff: Duration) {
    let store = cluster.store_at(0);
    let prefix = [b"\xffquorate/queue/", name.as_bytes(), b"/~slots/"].concat();
    let offers = || store.range(KeyRange::prefix(prefix.clone())).wait().unwrap().kvs.len();
    let before = offers();
    let queue = store.queue(name);
    // The worker ends with its node.
    thread::spawn(move || {
        let worker = queue.work(async |job| match job.id() {
            id if id.starts_with("bad") => Err("the reason"),
            id if id.starts_with("endless") => pending().await,
            _ => Ok(()),
        });
        worker.concurrency(slots).max_attempts(2).ttl(TTL).backoff(backoff, backoff).wait()
    });
    cluster.wait_until("the offer", || offers() > before);
}

fn make_fixture(fixture: &Path) {
    let root = tempfile::tempdir().unwrap();
    let cluster = open(root.path());
    let store = cluster.store_at(0);
    let run = |name: &str, id: &str, delay, state| {
        let queue = store.queue(name);
        queue.enqueue("").id(id).delay(delay).wait().unwrap();
        cluster.wait_until(id, || {
            let job = queue.info(id).wait().unwrap();
            job.is_some_and(|job| job.state == state && (job.failures > 0) == id.starts_with("bad"))
        });
    };

    // The worker with the smaller share has failed three times, so it does not get the last job.
    add_worker(&cluster, "streak", 2, TTL);
    run("streak", "endless 1", Duration::ZERO, JobState::Claimed);
    add_worker(&cluster, "streak", 16, TTL);
    run("streak", "endless 2", Duration::ZERO, JobState::Claimed);
    for id in ["bad 1", "bad 2", "bad 3"] {
        run("streak", id, Duration::ZERO, JobState::Delayed);
    }
    run("streak", "endless 3", Duration::ZERO, JobState::Claimed);

    // The last attempt waits for the busy worker, although the other one claims after two seconds.
    add_worker(&cluster, "last", 1, Duration::ZERO);
    run("last", "endless", Duration::ZERO, JobState::Claimed);
    add_worker(&cluster, "last", 4, Duration::ZERO);
    run("last", "bad", Duration::ZERO, JobState::Ready);
    let queue = store.queue("last");
    queue.enqueue("").delay(Duration::from_secs(2)).wait().unwrap();
    cluster.wait_until("the ack", || {
        let counts = queue.counts().wait().unwrap();
        (counts.delayed, counts.ready, counts.claimed) == (0, 1, 1)
    });

    check_jobs(&store);
    fs::write(root.path().join("hash"), hash_text(&store)).unwrap();
    // An orderly close would end the sessions of the workers.
    cluster.crash(0).wait().unwrap();
    copy_dir(root.path(), fixture);
}

fn check_jobs(store: &Store) {
    let info = |name: &str, id: &str| store.queue(name).info(id).wait().unwrap().unwrap();
    let [first, second, third] = [1, 2, 3].map(|n| info("streak", &format!("endless {n}")).lease);
    assert!(first != second && first == third, "{first:?}, {second:?}, {third:?}");
    let last = info("last", "bad");
    assert_eq!((last.state, last.failures), (JobState::Ready, 1));
}

/// JOB-34, JOB-36
#[test]
fn a_log_of_format_2_chooses_the_same_workers_as_in_its_release() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/format-2/retries");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() && !fixture.exists() {
        make_fixture(&fixture);
    }
    let root = tempfile::tempdir().unwrap();
    copy_dir(&fixture, root.path());
    let status = Inspector::open(root.path().join("directory")).unwrap().status().unwrap();
    let snapshots = status.directory.unwrap().snapshots;
    assert!(snapshots.iter().all(|index| index.get() == 1), "the log must have all decisions");

    let cluster = open(root.path());
    let store = cluster.store_at(0);
    check_jobs(&store);
    assert_eq!(hash_text(&store), fs::read_to_string(root.path().join("hash")).unwrap());
}
