//! Compaction and hashes with real members.

use quorate::inspect::InspectOptions;
use quorate::watch::WatchEnd;
use quorate::{Backup, ErrorKind, KeyRange, LocalCluster, Revision, Store, WriteOutcome};

use super::cluster::{ClusterChecks, open_restored, open_with, value};
use super::via::{Via, test_both};

test_both! {
    a_full_store_accepts_writes_after_a_delete,
    hashes_do_not_depend_on_garbage_collection,
}

/// Writes `keys` keys, each of them `times` times.
fn fill(store: &Store, keys: usize, times: usize) -> Revision {
    let mut last = Revision::new(1);
    for number in 0..keys * times {
        let key = format!("key/{:05}", number % keys);
        last = store.put(key, number.to_string()).wait().unwrap().header.revision;
    }
    last
}

fn wait_for_data_below(cluster: &LocalCluster, bytes: u64) {
    cluster.wait_until("compacted versions are freed", || {
        cluster.at(0).status().store.data_bytes <= bytes
    });
}

/// `ALM-1`: history is discarded to make room for new data, even if there are idle watchers.
/// Readers that are too far behind fail, and all writes succeed.
#[test]
fn history_and_slow_readers_do_not_fill_the_store() {
    const QUOTA: u64 = 1 << 20;
    let configure = |_, config: quorate::Config| config.quota_bytes(QUOTA).retain_revisions(100);
    let cluster = open_with(3, configure);
    let store = cluster.store_at(0);
    let put = |key: &'static str| store.put(key, vec![7; 10_000]).wait().unwrap();
    put("config/a");
    let cache = store.cache(KeyRange::prefix("config/")).wait().unwrap();
    let mut slow = store.watch("key").start().unwrap();
    let mut chunks = store.chunks(..).chunk_keys(1).wait().unwrap().into_iter();
    chunks.next().unwrap().unwrap();
    for _ in 0..500 {
        put("key");
    }
    for member in 0..3 {
        cluster.catch_up(member);
        let fits = || cluster.at(member).status().store.data_bytes <= QUOTA * 17 / 16;
        cluster.wait_until("the history fits", fits);
    }
    assert_eq!(cache.len().unwrap(), 1);
    assert!(matches!(slow.try_next(), Err(WatchEnd::Compacted(_))));
    assert!(chunks.next().unwrap().unwrap_err().is_compacted());
}

/// `CMP-9`, `CMP-12`: a watcher that is not read delays no compaction, and keeps a limited history.
#[test]
fn a_paused_watcher_keeps_a_limited_history() {
    const LIMIT: u64 = 1 << 20;
    let cluster = open_with(1, |_, config| config.max_watch_history_bytes(LIMIT));
    let store = cluster.store_at(0);
    let write_and_compact = |puts: usize| {
        let put = |_| store.put("key", vec![7; 100_000]).wait().unwrap().header.revision;
        store.compact((0..puts).map(put).max().unwrap()).physical().wait().unwrap();
    };
    let mut slow = store.watch("key").start().unwrap();
    write_and_compact(8);
    assert_eq!(slow.try_next().unwrap().unwrap().events().len(), 8, "within the limit");
    let mut paused = store.watch("key").start().unwrap();
    write_and_compact(40);
    assert!(matches!(paused.try_next(), Err(WatchEnd::Compacted(_))));
    wait_for_data_below(&cluster, LIMIT);
}

/// `CMP-12`: the previous values of a single revision count towards the limit too.
#[test]
fn a_paused_watcher_does_not_keep_the_values_of_a_large_delete() {
    const LIMIT: u64 = 1 << 20;
    let cluster = open_with(1, |_, config| config.max_watch_history_bytes(LIMIT));
    let store = cluster.store_at(0);
    for number in 0..40 {
        store.put(format!("{number}"), vec![7; 100_000]).wait().unwrap();
    }
    let mut paused = store.watch(..).start().unwrap();
    store.delete(..).wait().unwrap();
    let last = store.put("last", "").wait().unwrap().header.revision;
    store.compact(last).physical().wait().unwrap();
    wait_for_data_below(&cluster, LIMIT);
    assert_eq!(paused.try_next().unwrap().unwrap().events().len(), 41);
}

/// ALM-3, ALM-5: a full store accepts writes again after a delete. In etcd, a client must also
/// disarm an alarm.
fn a_full_store_accepts_writes_after_a_delete(via: Via) {
    const QUOTA: u64 = 1 << 20;
    let (cluster, stores) = via.open_with(1, |_, config| config.quota_bytes(QUOTA));
    let store = stores[0].clone();
    let put = |store: &Store, number: u64| store.put(format!("{number}"), vec![7; 10_000]).wait();
    let error = (0..=QUOTA / 10_000).find_map(|number| put(&store, number).err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    let full = cluster.at(0).status().store.live_bytes;
    assert!((QUOTA - 10_300..QUOTA).contains(&full), "{full}");
    via.stop(&cluster, &store);
    cluster.start(0).wait().unwrap();
    let store = via.store(&cluster, 0);
    // The node knows its size after it has applied its log. A linearizable read waits for that.
    store.get("0").wait().unwrap();
    assert_eq!(put(&store, QUOTA).unwrap_err().kind(), ErrorKind::NoSpace);
    store.delete("1").wait().unwrap();
    put(&store, QUOTA).unwrap();
}

/// HSH-4
fn hashes_do_not_depend_on_garbage_collection(via: Via) {
    let (_cluster, stores) = via.open(3);
    let store = stores[0].clone();
    let last = fill(&store, 20, 10);
    store.compact(Revision::new(last.get() - 100)).wait().unwrap();
    let hashes: Vec<_> = (0..3)
        .map(|member| {
            let store = stores[member].clone();
            // This read waits until the member has applied all writes.
            store.get("key/00000").wait().unwrap();
            store.hash().at(last).wait().unwrap()
        })
        .collect();
    for hash in &hashes {
        assert_eq!((hash.hash, hash.compacted), (hashes[0].hash, hashes[0].compacted), "HSH-4");
        assert_eq!(hash.revision, last, "HSH-1");
    }
    store.put("one", "more").wait().unwrap();
    let newest = store.hash().wait().unwrap();
    assert_eq!(newest.revision, newest.header.revision, "HSH-2");
    assert_ne!(newest.hash, hashes[0].hash);
    assert_eq!(store.hash().at(last).wait().unwrap().hash, hashes[0].hash, "HSH-1");
    let compacted = hashes[0].compacted.unwrap();
    assert!(store.hash().at(compacted).wait().is_ok(), "HSH-2");
    let below = store.hash().at(Revision::new(compacted.get() - 1)).wait().unwrap_err();
    assert!(below.is_compacted(), "HSH-2: {below}");
    let above = store.hash().at(Revision::new(u64::MAX)).wait().unwrap_err();
    assert!(matches!(above.kind(), ErrorKind::FutureRevision(_)), "HSH-2: {above}");
}

/// The header of a snapshot file cannot tell this compacted revision from none.
const ZERO: Revision = Revision::new(0);

/// Returns a cluster whose snapshots are all from after a compaction at revision 0.
fn compacted_at_zero(members: usize) -> LocalCluster {
    let cluster =
        open_with(members, |_, config| config.snapshot_count(10).snapshot_catchup_entries(0));
    cluster.store_at(0).compact(ZERO).wait().unwrap();
    replace_snapshots(&cluster);
    cluster
}

/// Writes until each running member has taken two more snapshots.
fn replace_snapshots(cluster: &LocalCluster) {
    let nodes = Vec::from_iter(cluster.running().into_iter().map(|member| cluster.at(member)));
    for _ in 0..2 {
        let applied = nodes.iter().map(|node| node.status().raft.applied).max().unwrap();
        cluster.wait_until("a snapshot", || {
            nodes[0].store().put("key", "value").wait().unwrap();
            nodes.iter().all(|node| node.status().disk.snapshot_index > applied)
        });
    }
}

/// CMP-1
#[test]
fn all_members_restart_after_a_compaction_at_zero() {
    let cluster = compacted_at_zero(3);
    for member in 0..3 {
        cluster.crash(member).wait().unwrap();
    }
    for member in 0..3 {
        cluster.start(member).wait().unwrap();
        assert_eq!(cluster.at(member).status().store.compacted, Some(ZERO));
    }
    assert!(cluster.store_at(0).compact(ZERO).wait().unwrap_err().is_compacted());
    cluster.assert_equal_hashes();
}

/// CMP-1, BST-32
#[test]
fn members_catch_up_and_join_after_a_compaction_at_zero() {
    let cluster = open_with(3, |_, config| config.snapshot_count(10).snapshot_catchup_entries(0));
    replace_snapshots(&cluster);
    let [leader, lagging, _] = cluster.roles();
    let id = cluster.id(lagging);
    cluster.crash(lagging).wait().unwrap();
    cluster.store_at(leader).compact(ZERO).wait().unwrap();
    replace_snapshots(&cluster);

    cluster.start(lagging).wait().unwrap();
    cluster.catch_up(lagging);
    assert_eq!(cluster.id(lagging), id, "the member has healed");
    cluster.add().wait().unwrap();
    cluster.assert_equal_hashes();
}

/// CMP-1
#[test]
fn a_member_is_verified_and_rescued_after_a_compaction_at_zero() {
    let cluster = compacted_at_zero(1);
    cluster.stop(0).wait().unwrap();
    let inspector = InspectOptions::new().salvage(true).open(cluster.dir(0)).unwrap();
    inspector.verify(|corruption| panic!("{corruption}")).unwrap();
    let path = cluster.path("backup");
    let file = std::fs::File::create_new(&path).unwrap();
    let written = inspector.state().unwrap().write_backup(file).unwrap().backup;
    assert_eq!(written.compacted, Some(ZERO));
    assert_eq!(Backup::read(&path).wait().unwrap(), written);
    assert!(value(&open_restored(1, &path).store_at(0), "key").is_some());
}
