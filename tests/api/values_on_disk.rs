//! Stores whose values are on disk: every way to read them, corruption, catch-up and disk space.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_executor::block_on;
use quorate::alarm::AlarmKind;
use quorate::inspect::{StateQuery, StateRow};
use quorate::internals::repetitions;
use quorate::{
    Access, Backup, Compare, Config, ErrorKind, KeyRange, KeyValue, LocalCluster, Op, Order,
    Revision, SortBy, Store, WriteOutcome,
};

use super::administration::{admin, rows};
use super::alarms::wait_for_alarm;
use super::closing::begin;
use super::cluster::{ClusterChecks, SOON, TIMEOUT, assert_says, hasty, open_with, prepare, value};
use super::faults::FaultyDisk;
use super::jobs::take;
use super::log_events;
use super::replicas::{wait_for_halt, warnings};

const VALUE_BYTES: usize = 300;

/// The number of keys that one transaction writes.
const BATCH: usize = 100;

fn key(number: usize) -> String {
    format!("key/{number:05}")
}

/// Returns a value that shows its key. The values descend as the keys ascend.
fn value_of(number: usize) -> Vec<u8> {
    format!("value {:05} ", 99_999 - number).bytes().cycle().take(VALUE_BYTES).collect()
}

pub(crate) fn on_disk(config: Config) -> Config {
    config.value_memory_bytes(0).snapshot_count(1).snapshot_catchup_entries(0)
}

fn fill(store: &Store, keys: std::ops::Range<usize>) {
    for batch in keys.collect::<Vec<_>>().chunks(BATCH) {
        let puts: Vec<_> =
            batch.iter().map(|number| Op::put(key(*number), value_of(*number))).collect();
        store.txn().then(puts).wait().unwrap();
    }
}

/// Writes small values until snapshots have saved all large ones, and these are evicted.
#[track_caller]
pub(crate) fn evict(cluster: &LocalCluster, members: &[usize]) {
    for node in members.iter().map(|member| cluster.at(*member)) {
        cluster.wait_until("the eviction", || {
            node.store().put("filler", vec![0; 64]).wait().unwrap();
            node.status().store.value_bytes == 0
        });
    }
}

/// WAT-41
#[test]
fn a_cache_that_waits_for_values_on_disk_says_that_it_is_stale() {
    let cluster = open_with(1, |_, config| on_disk(config));
    let store = cluster.at(0).store();
    let cache = store.cache(KeyRange::prefix("key/")).wait().unwrap();
    fill(&store, 0..BATCH * 10);
    evict(&cluster, &[0]);
    cluster.wait_until("a current cache", || {
        let is_current = cache.stale_since().is_none();
        assert!(!is_current || cache.len().unwrap() == BATCH * 10);
        is_current
    });
}

fn cold_cluster(
    members: usize,
    keys: usize,
    change: impl Fn(Config) -> Config + Send + 'static,
) -> LocalCluster {
    let cluster = open_with(members, move |_, config| change(on_disk(config)));
    fill(&cluster.store_at(0), 0..keys);
    evict(&cluster, &cluster.running());
    cluster
}

fn history_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("snap")).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().unwrap() == "history").collect();
    paths.sort();
    paths
}

fn history_bytes(dir: &Path) -> u64 {
    history_files(dir)
        .iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|metadata| metadata.len())
        .sum()
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    let mut file = OpenOptions::new().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(offset as u64)).unwrap();
    file.write_all(bytes).unwrap();
}

/// Changes the value of a key in each history file that has it.
fn corrupt_value(dir: &Path, number: usize) {
    replace_in_history(dir, &value_of(number), b"V");
}

/// Overwrites the start of the last occurrence of `old` in each history file with `new`.
pub(crate) fn replace_in_history(dir: &Path, old: &[u8], new: &[u8]) {
    for path in history_files(dir) {
        let Ok(bytes) = fs::read(&path) else { continue };
        if let Some(at) = bytes.windows(old.len()).rposition(|window| window == old) {
            overwrite(&path, at, new);
        }
    }
}

#[track_caller]
fn assert_values<'a>(
    kvs: impl IntoIterator<Item = &'a KeyValue>,
    numbers: impl Iterator<Item = usize>,
) {
    let found: Vec<_> =
        kvs.into_iter().map(|kv| (kv.key().to_vec(), kv.value().to_vec())).collect();
    let expected: Vec<_> =
        numbers.map(|number| (key(number).into_bytes(), value_of(number))).collect();
    assert!(found == expected, "{} keys differ from the {} expected", found.len(), expected.len());
}

fn check_reads(store: &Store, keys: usize) {
    let all = || KeyRange::prefix("key/");
    assert_values(&block_on(store.get(key(7))).unwrap().kv, 7..8);
    assert_values(&store.range(all()).wait().unwrap().kvs, 0..keys);
    let by_value = store.range(all()).sort_by(SortBy::Value);
    assert_values(&by_value.limit(3).wait().unwrap().kvs, (keys - 3..keys).rev());
    let by_value = store.range(all()).sort_by(SortBy::Value).order(Order::Descending);
    assert_eq!(by_value.keys_only().wait().unwrap().kvs[0].key(), key(0).as_bytes());
    let chunks = store.chunks(all()).wait().unwrap().into_iter();
    assert_values(&chunks.flat_map(Result::unwrap).collect::<Vec<_>>(), 0..keys);
    let holds = |condition| store.txn().when(condition).wait().unwrap().succeeded();
    assert!(holds(Compare::value(key(3)).equals(value_of(3))));
    assert!(holds(Compare::value(all()).greater_than(value_of(keys))));
    assert!(!holds(Compare::value(all()).greater_than(value_of(keys - 1))));

    let mut watcher = store.watch(all()).from_revision(Revision::new(1)).start().unwrap();
    let mut events = Vec::new();
    while events.len() < keys {
        events.extend(watcher.next_timeout(TIMEOUT).unwrap().unwrap());
    }
    assert_values(events.iter().map(quorate::Event::kv), 0..keys);
}

/// `DUR-25`.
#[test]
fn every_read_returns_values_from_the_disk() {
    for is_mapped in [false, true] {
        // Only the default disk maps files.
        let configure = move |config| on_disk(config).map_history_files(is_mapped);
        let cluster =
            LocalCluster::open_with(1, move |config| configure(config).request_timeout(TIMEOUT));
        let cluster = cluster.wait().unwrap();
        fill(&cluster.store_at(0), 0..5000);
        evict(&cluster, &[0]);
        check_reads(&cluster.store_at(0), 5000);
        check_reads(&cluster.connect(&[0], "worker", Access::all()), 5000);
        let hash = cluster.store_at(0).hash().wait().unwrap().hash;
        cluster.stop(0).wait().unwrap();
        cluster.start_with(0, cluster.config(0).value_memory_bytes(1 << 30)).wait().unwrap();
        assert_eq!(cluster.at(0).status().store.value_bytes, 5000 * VALUE_BYTES as u64);
        assert_eq!(cluster.store_at(0).hash().wait().unwrap().hash, hash);
    }
}

/// `DUR-25`.
#[test]
fn every_write_that_needs_values_gets_them_on_all_members() {
    let cluster = cold_cluster(3, 200, |config| config);
    cluster.store_at(0).queue("jobs").enqueue(value_of(0)).wait().unwrap();
    cluster.store_at(0).queue("jobs").enqueue(value_of(0)).wait().unwrap();
    evict(&cluster, &[0, 1, 2]);
    let client = cluster.connect(&[2], "worker", Access::all());
    for (store, first) in [(cluster.store_at(1), 0), (client, 100)] {
        let mut watcher = store.watch(key(first)).prev_values().start().unwrap();
        let put = store.put(key(first), "new").prev_value().wait().unwrap();
        assert_values(&put.prev_kv, first..first + 1);
        let batch = watcher.next_timeout(TIMEOUT).unwrap().unwrap();
        assert_values(batch.events()[0].prev(), first..first + 1);

        store.put(key(first + 1), "").ignore_value().wait().unwrap();
        assert_eq!(value(&store, key(first + 1)).unwrap(), value_of(first + 1));
        for (expected, succeeds) in [(first + 3, false), (first + 2, true)] {
            let condition = Compare::value(key(first + 2)).equals(value_of(expected));
            let keep = Op::put(key(first + 3), "").ignore_value();
            assert_eq!(
                store.txn().when(condition).then(keep).wait().unwrap().succeeded(),
                succeeds
            );
        }
        let deleted = store.delete(key(first + 3)..key(first + 100)).prev_values().wait().unwrap();
        assert_values(&deleted.prev_kvs, first + 3..first + 100);
        assert_eq!(block_on(take(&store.queue("jobs"))).unwrap(), value_of(0));
    }
    cluster.assert_equal_hashes();
}

/// `DUR-26`.
#[test]
fn keys_counts_hashes_and_compactions_read_no_file() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = cold_cluster(1, 200, move |config| config.vfs(disk.clone()));
    let store = cluster.store_at(0);
    let all = || KeyRange::prefix("key/");
    faults.exhaust_files(true);
    assert_eq!(store.range(all()).keys_only().wait().unwrap().kvs.len(), 200);
    assert_eq!(store.range(all()).count_only().wait().unwrap().count, 200);
    let revision = store.delete(key(0)..key(100)).wait().unwrap().header.revision;
    store.compact(revision).physical().wait().unwrap();
    store.hash().wait().unwrap();
    // A lack of file descriptors delays a read, but is no corruption.
    let error = store.get(key(150)).timeout(SOON).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    faults.exhaust_files(false);
    assert_eq!(value(&store, key(150)).unwrap(), value_of(150));
    assert_eq!(cluster.at(0).status().disk.corruptions, 0);
}

/// `DUR-29`, `DUR-39`.
#[test]
fn on_a_single_member_only_the_corrupt_key_fails() {
    let cluster = cold_cluster(1, 200, |config| config);
    corrupt_value(&cluster.dir(0), 50);
    for _ in 0..2 {
        let store = cluster.store_at(0);
        let logged = cluster.at(0).status().store.revision;
        let condition = Compare::value(KeyRange::prefix("key/")).not_equals("other");
        for error in [
            store.get(key(50)).wait().unwrap_err(),
            store.put(key(50), "").ignore_value().wait().unwrap_err(),
            store.txn().when(condition).then(Op::put("k", "v")).wait().unwrap_err(),
            cluster.at(0).backup(cluster.dir(0).with_extension("backup")).wait().unwrap_err(),
        ] {
            assert!(error.is_corrupt() && error.to_string().contains("\"key/00050\""), "{error}");
            assert_ne!(error.outcome(), quorate::WriteOutcome::Unknown);
        }
        assert_eq!(cluster.at(0).status().store.revision, logged);
        assert_values(&store.range(key(51)..key(200)).wait().unwrap().kvs, 51..200);
        cluster.stop(0).wait().unwrap();
        cluster.start(0).wait().unwrap();
    }
    let error = cluster.store_at(0).put(key(50), "new").prev_value().wait().unwrap_err();
    assert!(error.to_string().starts_with("the write was applied: cannot read"), "{error}");
    assert!(error.is_corrupt() && error.outcome() == WriteOutcome::Unknown, "{error}");
    assert_eq!(value(&cluster.store_at(0), key(50)).unwrap(), b"new");
}

/// `DUR-28`.
#[test]
fn a_read_and_an_entry_wait_for_the_repair_of_their_value() {
    let cluster = cold_cluster(3, 200, |config| config);
    let [leader, follower, _] = cluster.roles();
    corrupt_value(&cluster.dir(follower), 10);
    assert_eq!(value(&cluster.store_at(follower), key(10)).unwrap(), value_of(10));
    for member in [leader, follower] {
        corrupt_value(&cluster.dir(member), 150);
    }
    let condition = Compare::value(key(150)).equals(value_of(150));
    let txn = cluster.store_at(3 - leader - follower).txn().when(condition).then(Op::put("k", "v"));
    assert!(txn.wait().unwrap().succeeded());
    cluster.assert_equal_hashes();
    let status = cluster.at(follower).status();
    assert!(status.disk.restored_values >= 2 && status.healings == 0, "{status:#?}");
}

/// `DUR-28`.
#[test]
fn the_queries_of_an_administrator_wait_for_a_repair() {
    let cluster = cold_cluster(3, 200, |config| config);
    let admin = admin(&cluster.at(1), Access::all());
    let queries =
        [(10, StateQuery::Get(key(10).into(), None)), (150, StateQuery::History(key(150).into()))];
    for (number, query) in queries {
        corrupt_value(&cluster.dir(1), number);
        let found = rows(&admin, &query).unwrap();
        let [StateRow::Version(version)] = &found[..] else { panic!("{found:?}") };
        assert_eq!(version.value, value_of(number));
    }
}

/// `BST-30`.
#[test]
fn a_running_member_salvages_the_keys_whose_values_are_not_lost() {
    let cluster = cold_cluster(1, 3, |config| config);
    let store = cluster.store_at(0);
    store.put("small", "v").wait().unwrap();
    store.delete(key(0)).wait().unwrap();
    let admin = admin(&cluster.at(0), Access::all().administration());
    assert!(!admin.salvage(Vec::new()).unwrap().is_history_lost);

    for file in history_files(&cluster.dir(0)) {
        fs::remove_file(file).unwrap();
    }
    assert!(admin.backup(Vec::new()).unwrap_err().is_corrupt());
    let rescue = admin.salvage(fs::File::create(cluster.path("saved")).unwrap()).unwrap();
    let lost = Vec::from_iter(rescue.lost_keys.iter().map(|lost| lost.key.clone()));
    assert_eq!(lost, [key(1), key(2)]);
    assert_eq!(Backup::read(cluster.path("saved")).wait().unwrap(), rescue.backup);
    assert_eq!(rescue.backup.keys, 2, "the small key, and the filler of the eviction");
}

/// Returns a single member whose next committed entry needs a lost value.
fn member_with_waiting_entry() -> LocalCluster {
    log_events::record();
    let (disk, faults) = FaultyDisk::new();
    let cluster = cold_cluster(1, 1, move |config| config.vfs(disk.clone()));
    // No further snapshot may copy the value.
    cluster.stop(0).wait().unwrap();
    cluster.start_with(0, cluster.config(0).snapshot_count(10_000)).wait().unwrap();
    evict(&cluster, &[0]);
    let node = cluster.at(0);
    node.store().put("filler", "").wait().unwrap();
    let before = node.status().raft.last_index;
    faults.block_syncs();
    let txn = node.store().txn().when([Compare::value(key(0)).equals(value_of(0))]);
    let _write = begin(txn.then([Op::put("k", "v")]));
    cluster.wait_until("the entry", || node.status().raft.last_index > before);
    // A deletion would not affect this file, because the member still has it open.
    corrupt_value(&cluster.dir(0), 0);
    faults.unblock_syncs();
    cluster.wait_until("the entry waits", || {
        assert_eq!(node.status().halted, None);
        warnings(&cluster, 0, "a committed entry waits for a value") > 0
    });
    cluster
}

/// `DUR-30`: The value is lost first, and the member notices the loss of the directory later.
#[test]
fn the_only_voter_can_be_salvaged_if_an_entry_needs_a_value_of_its_deleted_directory() {
    let cluster = member_with_waiting_entry();
    let node = cluster.at(0);
    fs::rename(cluster.dir(0), cluster.path("away")).unwrap();
    wait_for_alarm(&cluster, 0, AlarmKind::DirectoryLost);
    // This member keeps its directory. When it halts, the delay of the first one has passed too.
    let with_directory = member_with_waiting_entry();
    assert_says(&wait_for_halt(&with_directory.at(0)), "a committed entry cannot be applied");

    let rescue = admin(&node, Access::all().administration()).salvage(Vec::new()).unwrap();
    assert_eq!((rescue.backup.keys, rescue.lost_keys.len()), (1, 1));
}

/// Corrupts a file in a way that depends on `number`. Returns false if the file is gone.
fn corrupt_file(path: &Path, number: usize, rng: &mut fastrand::Rng) -> bool {
    let Ok(bytes) = fs::read(path) else { return false };
    let Ok(mut file) = OpenOptions::new().write(true).open(path) else { return false };
    let at = rng.usize(..bytes.len().max(1));
    let changed: Vec<u8> = match number % 250 {
        _ if bytes.is_empty() => return false,
        120 => return fs::remove_file(path).is_ok(),
        240 => return file.set_len(at as u64).is_ok(),
        0..25 => bytes[at..].iter().take(512).map(|byte| u8::from(*byte == 0)).collect(),
        25..50 => {
            bytes[at..].iter().take(rng.usize(1..4096)).map(|byte| byte ^ rng.u8(1..)).collect()
        }
        _ => vec![bytes[at] ^ 1 << rng.u32(..8)],
    };
    file.seek(SeekFrom::Start(at as u64)).and_then(|_| file.write_all(&changed)).is_ok()
}

/// `DUR-28`.
#[test]
fn many_corruptions_are_repaired_and_no_wrong_value_is_returned() {
    const KEYS: usize = 2000;
    let cluster = cold_cluster(3, KEYS, |config| {
        config.scrub_interval(Duration::from_millis(10)).max_snapshots(1)
    });
    let mut rng = fastrand::Rng::with_seed(36);
    let mut corruptions = 0;
    while corruptions < repetitions(10_000) {
        // One member always has each value.
        let spared = rng.usize(..3);
        let mut corrupt = Vec::new();
        let mut originals = BTreeMap::new();
        for member in (0..3).filter(|member| *member != spared) {
            let files = history_files(&cluster.dir(member));
            for _ in 0..rng.usize(1..200) {
                let path = &files[rng.usize(..files.len())];
                originals.entry(path.clone()).or_insert_with(|| fs::read(path).ok());
                if corrupt_file(path, corruptions + corrupt.len(), &mut rng) {
                    corrupt.push((member, path.clone()));
                }
            }
        }
        corruptions += corrupt.len();
        // A second change of the same bit undoes the first one, and such a file needs no rewrite.
        corrupt.retain(|(_, path)| fs::read(path).ok() != originals[path]);
        // Sometimes a reader finds the corruption, and otherwise the scrub.
        let read_all = |member| {
            let read = cluster.store_at(member).range(KeyRange::prefix("key/")).serializable();
            assert_values(&read.wait().unwrap().kvs, 0..KEYS);
        };
        for member in 0..3 {
            if rng.bool() {
                read_all(member);
            }
        }
        for (member, path) in &corrupt {
            let node = cluster.at(*member);
            let dir = cluster.dir(*member);
            let is_whole = || node.status().disk.history_file_bytes == history_bytes(&dir);
            cluster.wait_until("the rewrite", || !path.exists() && is_whole());
        }
    }
    cluster.assert_equal_hashes();
    for member in 0..3 {
        check_reads(&cluster.store_at(member), KEYS);
        assert_eq!(cluster.at(member).status().healings, 0);
    }
}

/// `DUR-28`.
#[test]
fn corruption_below_the_cache_is_found_and_repaired_from_the_cache() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = cold_cluster(1, BATCH, move |config| {
        config.vfs(disk.clone()).scrub_interval(Duration::from_millis(10)).max_snapshots(1)
    });
    let files = history_files(&cluster.dir(0));
    let largest = files
        .iter()
        .max_by_key(|path| fs::metadata(path).map_or(0, |metadata| metadata.len()))
        .unwrap();
    faults.rot(largest);
    cluster.wait_until("the rewrite", || !largest.exists());
    assert!(cluster.at(0).status().disk.corruptions > 0);
    let read = cluster.store_at(0).range(KeyRange::prefix("key/")).wait().unwrap();
    assert_values(&read.kvs, 0..BATCH);
}

/// The values cannot be read, so any other error shows that the member has tried.
#[test]
fn a_response_that_is_too_large_for_a_client_reads_no_value() {
    let cluster = cold_cluster(1, 0, |config| config);
    for number in 0..6 {
        cluster.store_at(0).put(key(number), vec![7; 900_000]).wait().unwrap();
    }
    evict(&cluster, &[0]);
    for path in history_files(&cluster.dir(0)) {
        let _ = fs::remove_file(path);
    }
    let client = cluster.connect(&[0], "worker", Access::all());
    let all = KeyRange::prefix("key/");
    let errors = [
        client.range(all.clone()).wait().unwrap_err(),
        client.txn().then((Op::put("k", ""), Op::range(all.clone()))).wait().unwrap_err(),
        client.delete(all).prev_values().wait().unwrap_err(),
    ];
    for error in errors {
        assert!(error.to_string().contains("too large for a client"), "{error}");
    }
}

/// `DUR-27`.
#[test]
fn a_follower_beyond_the_log_keeps_its_files_and_loses_deleted_keys() {
    let cluster = cold_cluster(3, 2000, |config| config.autopilot(false));
    let [leader, follower, _] = cluster.roles();
    let applied = cluster.at(follower).status().raft.applied;
    let dir = cluster.dir(follower);
    cluster.stop(follower).wait().unwrap();
    let store = cluster.store_at(leader);
    let before = history_bytes(&dir);
    store.delete(key(1990)..key(2000)).wait().unwrap();
    fill(&store, 0..20);
    store.compact(store.header().unwrap().revision).physical().wait().unwrap();
    evict(&cluster, &[leader]);
    assert!(cluster.at(leader).status().raft.first_index > applied.next());

    cluster.start(follower).wait().unwrap();
    let all = cluster.store_at(follower).range(KeyRange::prefix("key/")).wait().unwrap();
    assert_values(&all.kvs, 0..1990);
    assert!(history_bytes(&dir) < before + before / 10, "{before} {}", history_bytes(&dir));
    cluster.stop(follower).wait().unwrap();
    cluster.start(follower).wait().unwrap();
    cluster.assert_equal_hashes();
}

/// `DUR-24`.
#[test]
fn the_directory_shrinks_after_a_compaction_without_further_writes() {
    let config = |config: Config| hasty(config).snapshot_count(1000).snapshot_log_bytes(256 << 10);
    let cluster = open_with(1, move |_, base| config(base));
    let store = cluster.store_at(0);
    let dir = cluster.dir(0);
    fill(&store, 0..20_000);
    store.delete(key(1000)..key(19_000)).wait().unwrap();
    let revision = store.put("k", "v").wait().unwrap().header.revision;
    store.compact(revision).wait().unwrap();
    let live_bytes = cluster.at(0).status().store.live_bytes;
    cluster.wait_until("the cleanup", || {
        let status = cluster.at(0).status();
        status.disk.snapshot_index == status.raft.applied && history_bytes(&dir) < 2 * live_bytes
    });
}

#[test]
fn a_backup_has_the_values_on_disk_and_a_new_cluster_leaves_them_there() {
    let cluster = cold_cluster(1, 1000, |config| config);
    let path = cluster.dir(0).with_extension("backup");
    cluster.at(0).backup(&path).wait().unwrap();
    let restored = prepare(1, |_, config| on_disk(config).bootstrap_if_all_empty(false));
    restored.start(0).wait().unwrap();
    restored.at(0).bootstrap_from(&path).wait().unwrap();
    assert_values(
        &restored.store_at(0).range(KeyRange::prefix("key/")).wait().unwrap().kvs,
        0..1000,
    );
    assert_eq!(restored.at(0).status().store.value_bytes, 0);
}

/// DUR-29: This is the remedy in `docs/guides/recovery.md`.
#[test]
fn a_member_opens_again_after_the_values_of_a_lost_file_are_compacted() {
    let cluster = cold_cluster(1, 200, hasty);
    cluster.stop(0).wait().unwrap();
    cluster.start_with(0, cluster.config(0).snapshot_count(1_000)).wait().unwrap();
    let store = cluster.store_at(0);
    let path = history_files(&cluster.dir(0)).remove(0);
    fs::write(&path, "").unwrap();
    assert!(store.get(key(0)).wait().unwrap_err().is_corrupt());
    let saved = cluster.at(0).status().raft.applied;
    cluster.wait_until("a snapshot", || cluster.at(0).status().disk.snapshot_index >= saved);
    let revision = store.delete(KeyRange::prefix("key/")).wait().unwrap().header.revision;
    store.compact(revision).wait().unwrap();
    let compacted = cluster.at(0).status().raft.applied;
    let is_saved = || cluster.at(0).status().disk.snapshot_index >= compacted;
    cluster.wait_until("the cleanup", is_saved);
    cluster.stop(0).wait().unwrap();
    cluster.start(0).wait().unwrap();
    assert_eq!(value(&cluster.store_at(0), key(0)), None);
}

/// JOB-10
#[test]
fn a_job_whose_value_is_lost_fails_and_does_not_block_its_queue() {
    for is_client in [false, true] {
        let cluster = open_with(1, |_, config| hasty(on_disk(config)));
        let client = cluster.connect(&[0], "worker", Access::all());
        let store = if is_client { client } else { cluster.store_at(0) };
        let queue = store.queue("q");
        let session = store.session(TIMEOUT).wait().unwrap();
        for number in 0..2 {
            // Corruption affects a whole block, so each value has a snapshot of its own.
            queue.enqueue(value_of(number)).wait().unwrap();
            evict(&cluster, &[0]);
        }
        corrupt_value(&cluster.dir(0), 0);
        assert_eq!(
            queue.try_claim().session(&session).max_attempts(1).wait().unwrap_err().outcome(),
            WriteOutcome::Unknown
        );
        assert_eq!(block_on(take(&queue)).unwrap(), value_of(1));
        assert_eq!(queue.counts().wait().unwrap().dead, 1);
    }
}

/// JOB-10, JOB-24
#[test]
fn a_lost_value_costs_the_other_jobs_of_its_batch_no_attempt() {
    for is_client in [false, true] {
        let cluster = open_with(1, |_, config| hasty(on_disk(config)));
        let client = cluster.connect(&[0], "worker", Access::all());
        let queue = if is_client { client } else { cluster.store_at(0) }.queue("q");
        for number in 0..3 {
            queue.enqueue(value_of(number)).id(key(number)).wait().unwrap();
            // Corruption affects a whole block, so keep the values apart.
            queue.store().put(key(number), vec![0; 100_000]).wait().unwrap();
        }
        evict(&cluster, &[0]);
        corrupt_value(&cluster.dir(0), 1);
        let worker = queue.work(async |_| anyhow::Ok(())).concurrency(3).max_attempts(2);
        let worker = worker.backoff(Duration::ZERO, Duration::ZERO);
        let handle = worker.handle();
        let thread = std::thread::spawn(move || worker.wait());
        cluster.wait_until("the end of all jobs", || queue.counts().wait().unwrap().is_empty());
        handle.stop();
        thread.join().unwrap().unwrap();
        let failures = |number| queue.info(key(number)).wait().unwrap().unwrap().failures;
        assert_eq!([0, 1, 2].map(failures), [0, 2, 0]);
    }
}

/// JOB-10
#[test]
fn a_lack_of_file_descriptors_costs_no_job_an_attempt() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| hasty(on_disk(config)).vfs(disk.clone()));
    let queue = cluster.store_at(0).queue("q");
    for number in 0..5 {
        queue.enqueue(value_of(number)).wait().unwrap();
    }
    evict(&cluster, &[0]);
    faults.exhaust_files(true);
    let worker = queue.work(async |_| anyhow::Ok(())).concurrency(5).max_attempts(1);
    let handle = worker.handle();
    let thread = std::thread::spawn(move || worker.wait());
    let counts = || queue.counts().wait().unwrap();
    cluster.wait_until("the end of a claim", || counts().delayed + counts().dead > 0);
    faults.exhaust_files(false);
    cluster.wait_until("the end of all jobs", || counts().is_empty());
    handle.stop();
    thread.join().unwrap().unwrap();
    assert_eq!(counts().dead, 0);
}

/// JOB-10
#[test]
fn a_lost_reason_hides_no_job_of_a_list() {
    let cluster = open_with(1, |_, config| hasty(on_disk(config)));
    let store = cluster.store_at(0);
    let queue = store.queue("q");
    let session = store.session(TIMEOUT).wait().unwrap();
    let reason = |number| String::from_utf8(value_of(number)).unwrap();
    for number in 0..2 {
        queue.enqueue("").wait().unwrap();
        queue.claim().session(&session).wait().unwrap().reject(reason(number)).wait().unwrap();
        evict(&cluster, &[0]);
    }
    corrupt_value(&cluster.dir(0), 0);
    let dead = queue.list(quorate::queue::JobState::Dead).wait().unwrap();
    assert!(dead[0].last_error.as_ref().unwrap().contains("cannot be read"), "{dead:?}");
    assert_eq!(dead[1].last_error, Some(reason(1)));
}
