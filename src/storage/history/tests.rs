//! Tests of history files with a real store, on a disk that loses power, fills up and flips bits.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::super::tests::{names_and_contents, open_in, test_header};
use super::*;
use crate::base::ids::LeaseId;
use crate::error::Error;
use crate::mvcc::tests::fixtures::assert_fixture;
use crate::mvcc::{GcLimits, KeyRange, Position, ReadPattern};
use crate::storage::SnapshotReader;
use crate::testing::effort::proptest_cases;
use crate::testing::rng::{Seed, SimRng};
use crate::testing::simulated_disk::{MemoryDisk, Plan};

/// A store that takes snapshots, without a log or a state machine.
struct SavedStore {
    disk: MemoryDisk,
    snapshots: SnapshotStore,
    mvcc: Mvcc,
    index: u64,
}

/// The encoded records of a store, without garbage.
type Contents = Vec<Vec<u8>>;

fn key(number: usize) -> Vec<u8> {
    format!("key-{number:05}").into_bytes()
}

fn snapshots_in(disk: &MemoryDisk) -> SnapshotStore {
    let snapshots = SnapshotStore::new(Arc::new(disk.clone()), PathBuf::from("data/snap"), 2);
    snapshots.reset(test_header(1, 1).cluster);
    snapshots
}

fn contents(mvcc: &Mvcc) -> Result<Contents> {
    let history = mvcc.pin_history();
    history.whole(history.records()).map(|record| Ok(record?.as_bytes().to_vec())).collect()
}

fn history_paths(disk: &MemoryDisk) -> Vec<PathBuf> {
    let is_history =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == "history");
    disk.paths().into_iter().filter(is_history).collect()
}

fn history_bytes(disk: &MemoryDisk) -> usize {
    history_paths(disk).iter().map(|path| disk.look(path, <[u8]>::len).unwrap()).sum()
}

/// Restores the newest snapshot on a disk.
fn restore(disk: &MemoryDisk, budget: u64) -> Result<Mvcc> {
    let snapshots = snapshots_in(disk);
    let (header, mut sections) = snapshots.open_file(snapshots.file_keys()?.pop().unwrap())?;
    snapshots.history().load(&header, &listed(&header, &mut sections)?, budget)
}

/// Reads the lists of a snapshot. It has no state, so the revisions come from its header.
fn listed(header: &SnapshotHeader, sections: &mut SnapshotReader) -> Result<ListedHistory> {
    let compacted = Some(header.compacted).filter(|at| at.get() > 0);
    HistoryLists::read(sections)?.with_revisions(header.revision, compacted)
}

impl SavedStore {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        drop(open_in(&disk).unwrap());
        Self { snapshots: snapshots_in(&disk), disk, mvcc: Mvcc::new(), index: 1 }
    }

    /// Puts each of the keys in a revision of its own.
    fn put(&mut self, keys: impl IntoIterator<Item = usize>, len: usize) {
        for number in keys {
            let value = self.mvcc.revision().get().to_le_bytes().into_iter().cycle().take(len);
            self.mvcc.begin().put(&key(number), &value.collect::<Vec<_>>(), LeaseId::new(0));
        }
        self.mvcc.publish();
    }

    fn delete(&mut self, keys: std::ops::Range<usize>) {
        self.mvcc.begin().delete(&(key(keys.start)..key(keys.end)).into());
        self.mvcc.publish();
    }

    /// Compacts at the current revision, and runs up to `steps` small steps of GC.
    fn compact(&mut self, steps: usize) {
        // This fails if the revision is already compacted.
        let _ = self.mvcc.compact(self.mvcc.revision());
        let limits =
            GcLimits { work: 3, max_pinned_revisions: 0, oldest_watched: None, defragments: true };
        for _ in 0..steps {
            let has_more = self.mvcc.collect_garbage(limits);
            if !has_more {
                break;
            }
        }
    }

    fn header(&self) -> SnapshotHeader {
        SnapshotHeader {
            revision: self.mvcc.revision(),
            compacted: self.mvcc.compacted().unwrap_or_default(),
            ..test_header(self.index, 1)
        }
    }

    /// Takes a snapshot, evicts all values, and removes the files that are not needed any more.
    fn snapshot(&mut self) -> Result<()> {
        self.index += 1;
        let history = self.mvcc.pin_history();
        let list = RecordList::new(&history);
        let saved = self.snapshots.history().save(history, &|| Ok(())).and_then(|files| {
            self.snapshots.write(&self.header(), list.sections(&files)).map(|_| files)
        });
        let result = saved.map(|files| self.mvcc.set_files(Arc::new(files)));
        self.mvcc.evict(0, usize::MAX);
        self.snapshots.remove_unused(u64::MAX);
        result
    }

    fn files(&self) -> Arc<dyn ValueFiles> {
        self.mvcc.files().unwrap()
    }

    fn ids(&self) -> Vec<u64> {
        HistoryFiles::of(&*self.files()).files.iter().map(|file| file.entry.id).collect()
    }

    fn start_catch_up(&self, leader: &Self, earlier: Option<CatchUp>) -> CatchUp {
        let (header, mut sections) = leader.snapshots.open(leader.header().metadata.index).unwrap();
        let base = self.mvcc.pin_history();
        let listed = listed(&header, &mut sections).unwrap();
        self.snapshots.history().catch_up(header, listed, earlier, Some(&base)).unwrap()
    }

    /// Sends up to `responses` responses to a follower. Returns the number of their records.
    fn serve(&self, catch_up: &mut CatchUp, responses: usize) -> usize {
        let mut sent = 0;
        for _ in 0..responses {
            let wanted: Vec<Position> = catch_up.wanted(50).iter().collect();
            let records =
                encode_records(Some(&*self.files()), &self.mvcc.reader(), &wanted, 2000).unwrap().0;
            catch_up.add(&records).unwrap();
            let count = crate::base::codec::byte_strings(&records).count();
            if count == 0 {
                break;
            }
            sent += count;
        }
        sent
    }
}

/// A change of a store. Members that make the same ones have the same state.
#[derive(Clone, Debug)]
enum StoreChange {
    Put { first: usize, keys: usize, len: usize },
    Delete { first: usize, keys: usize },
    Compact,
}

fn store_change() -> impl Strategy<Value = StoreChange> {
    let len = prop_oneof![0..4_usize, 60..70_usize, 300..3000_usize];
    prop_oneof![
        3 => (0..20_usize, 1..8_usize, len)
            .prop_map(|(first, keys, len)| StoreChange::Put { first, keys, len }),
        1 => (0..20_usize, 1..6_usize)
            .prop_map(|(first, keys)| StoreChange::Delete { first, keys }),
        1 => Just(StoreChange::Compact),
    ]
}

/// Makes a change. The steps of GC and the snapshots differ between members, and come from `rng`.
fn change(store: &mut SavedStore, change: &StoreChange, rng: &mut SimRng) {
    match *change {
        StoreChange::Put { first, keys, len } => store.put(first..first + keys, len),
        StoreChange::Delete { first, keys } => store.delete(first..first + keys),
        StoreChange::Compact => store.compact([0, 1, 3, usize::MAX][rng.position(4)]),
    }
    if rng.below(3) == 0 {
        store.snapshot().unwrap();
    }
}

proptest! {
    #![proptest_config(proptest_cases(128))]

    /// Deleted keys stay deleted, whichever files were rewritten and however far GC has come. The
    /// same holds for a follower that never saw the deletion, also if its transfer is interrupted.
    #[test]
    fn a_restore_and_a_catch_up_return_the_state_of_the_snapshot(
        changes in prop::collection::vec(store_change(), 1..40),
        missed in 0..40_usize,
        seed in any::<u64>(),
        budget in prop_oneof![Just(0), Just(u64::MAX)],
    ) {
        let mut leader = SavedStore::new();
        let mut follower = SavedStore::new();
        let mut model = SavedStore::new();
        let mut rng = SimRng::new(Seed::new(seed));
        let common = changes.len().saturating_sub(missed);
        let mut earlier = None;
        for (nth, next) in changes.iter().enumerate() {
            change(&mut leader, next, &mut rng);
            match *next {
                StoreChange::Put { first, keys, len } => model.put(first..first + keys, len),
                StoreChange::Delete { first, keys } => model.delete(first..first + keys),
                StoreChange::Compact => model.compact(usize::MAX),
            }
            if nth < common {
                change(&mut follower, next, &mut rng);
            } else if rng.below(8) == 0 {
                leader.snapshot().unwrap();
                let mut catch_up = follower.start_catch_up(&leader, earlier.take());
                leader.serve(&mut catch_up, rng.position(4));
                earlier = Some(catch_up);
            }
        }
        leader.snapshot().unwrap();
        let mut catch_up = follower.start_catch_up(&leader, earlier);
        leader.serve(&mut catch_up, usize::MAX);
        leader.disk.lose();
        let limits = GcLimits {
            work: 100,
            max_pinned_revisions: 0,
            oldest_watched: None,
            defragments: true,
        };
        let received = catch_up.finish(Some(&follower.mvcc.pin_history()), budget).unwrap();
        for mut mvcc in [restore(&leader.disk, budget).unwrap(), received] {
            prop_assert_eq!(contents(&mvcc).unwrap(), contents(&model.mvcc).unwrap());
            prop_assert_eq!(mvcc.live_hash(), model.mvcc.live_hash());
            prop_assert!(budget == 0 || !mvcc.may_have_stubs());
            while mvcc.collect_garbage(limits) {}
            prop_assert_eq!(mvcc.stats(), model.mvcc.stats());
        }
    }
}

/// DUR-27.
#[test]
fn a_follower_fetches_only_what_it_has_missed() {
    let mut leader = SavedStore::new();
    let mut follower = SavedStore::new();
    leader.put(0..1000, 200);
    // Half of the follower's records are only in its memory.
    follower.put(0..500, 200);
    follower.snapshot().unwrap();
    follower.put(500..1000, 200);
    leader.put(0..10, 200);
    leader.snapshot().unwrap();
    let mut catch_up = follower.start_catch_up(&leader, None);
    assert_eq!(leader.serve(&mut catch_up, usize::MAX), 10);
    assert_eq!(
        contents(&catch_up.finish(None, 0).unwrap()).unwrap(),
        contents(&leader.mvcc).unwrap()
    );
}

/// DUR-23
#[test]
fn a_follower_needs_no_room_for_unsaved_records_that_the_leader_has_freed() {
    let mut leader = SavedStore::new();
    let mut follower = SavedStore::new();
    leader.put(0..1000, 200);
    follower.put(0..1000, 200);
    follower.disk.set_capacity(Some(follower.disk.used() + 50_000));
    leader.delete(5..995);
    // A compaction keeps the tombstones of its own revision.
    leader.put([0], 200);
    leader.compact(usize::MAX);
    leader.snapshot().unwrap();
    let mut catch_up = follower.start_catch_up(&leader, None);
    leader.serve(&mut catch_up, usize::MAX);
    let restored = catch_up.finish(Some(&follower.mvcc.pin_history()), 0).unwrap();
    assert_eq!(contents(&restored).unwrap(), contents(&leader.mvcc).unwrap());
}

#[test]
fn a_key_whose_tombstone_only_the_follower_has_freed_stays_deleted() {
    let mut stores = [SavedStore::new(), SavedStore::new()];
    for (store, steps) in stores.iter_mut().zip([0, usize::MAX]) {
        store.put(0..5, 200);
        store.snapshot().unwrap();
        store.delete(0..1);
        store.put([9], 200);
        store.compact(steps);
    }
    let [mut leader, follower] = stores;
    leader.snapshot().unwrap();
    let restored = follower.start_catch_up(&leader, None).finish(None, 0).unwrap();
    assert_eq!(contents(&restored).unwrap(), contents(&leader.mvcc).unwrap());
}

#[test]
fn a_value_that_the_sender_has_lost_is_corruption_on_the_receiver() {
    let mut leader = SavedStore::new();
    let follower = SavedStore::new();
    leader.put(0..12, 300);
    leader.snapshot().unwrap();
    leader.disk.edit(&history_paths(&leader.disk)[0], |bytes| bytes[200] ^= 1).unwrap();
    let mut catch_up = follower.start_catch_up(&leader, None);
    leader.serve(&mut catch_up, usize::MAX);
    assert_eq!(
        catch_up.finish(None, 0).unwrap().files().unwrap().take_corruption().ranges.len(),
        1
    );
}

#[test]
fn a_follower_with_other_records_is_noticed() {
    let mut leader = SavedStore::new();
    let mut follower = SavedStore::new();
    leader.put(0..5, 200);
    follower.put(0..4, 201);
    leader.snapshot().unwrap();
    let mut catch_up = follower.start_catch_up(&leader, None);
    leader.serve(&mut catch_up, usize::MAX);
    assert!(matches!(catch_up.finish(None, 0), Err(super::LoadError::Mismatch(_))));
}

/// BST-32
#[test]
fn received_records_that_contradict_each_other_are_no_evidence_against_the_follower() {
    let [leader, other, follower] = [&[0, 1, 2][..], &[0, 2], &[0]].map(|keys| {
        let mut store = SavedStore::new();
        store.put(keys.iter().copied(), 200);
        store.snapshot().unwrap();
        store
    });
    // The follower receives two records that both create key 2.
    let mut catch_up = follower.start_catch_up(&leader, None);
    for sender in [other, leader] {
        let wanted = Vec::from_iter(catch_up.wanted(1).iter());
        let records = encode_records(Some(&*sender.files()), &sender.mvcc.reader(), &wanted, 2000);
        catch_up.add(&records.unwrap().0).unwrap();
    }
    let error = catch_up.finish(Some(&follower.mvcc.pin_history()), 0).err().unwrap();
    assert!(matches!(&error, LoadError::Failed(cause) if cause.is_corrupt()), "{error:?}");
}

/// Returns a store whose next snapshot appends a file, rewrites one, and drops one.
fn store_before_a_rewrite() -> SavedStore {
    let mut store = SavedStore::new();
    for keys in [0..100, 100..120, 120..140] {
        store.put(keys, 300);
        store.snapshot().unwrap();
    }
    store.delete(40..120);
    store.put(200..210, 300);
    store.compact(usize::MAX);
    store
}

#[test]
fn a_failure_at_any_operation_of_a_rewrite_loses_nothing() {
    let mut store = store_before_a_rewrite();
    let old = contents(&restore(&store.disk, 0).unwrap()).unwrap();
    let new = contents(&store.mvcc).unwrap();
    let before = store.disk.counters().operations;
    for _ in 0..2 {
        store.snapshot().unwrap();
    }
    assert_eq!((store.ids(), history_paths(&store.disk).len()), (vec![5, 3, 4], 3));
    for at in 0..store.disk.counters().operations - before {
        for (plan, seed) in [(Plan::FailAt(at), 0), (Plan::StopAt(at), 1), (Plan::StopAt(at), 2)] {
            let mut store = store_before_a_rewrite();
            store.disk.plan(plan);
            let is_saved = [store.snapshot(), store.snapshot()].iter().any(Result::is_ok);
            assert_eq!(contents(&store.mvcc).unwrap(), new, "{plan:?}");
            store.disk.crash(&mut SimRng::new(Seed::new(at * 3 + seed)));
            let found = contents(&restore(&store.disk, 0).unwrap()).unwrap();
            assert!(found == new || (found == old && !is_saved), "{plan:?}");
        }
    }
}

#[test]
fn a_full_disk_postpones_a_rewrite_but_not_its_snapshot() {
    let mut rewritten = BTreeSet::new();
    for room in (0..40_000).step_by(1000) {
        let mut store = store_before_a_rewrite();
        let expected = contents(&store.mvcc).unwrap();
        let used = store.disk.used();
        store.disk.set_capacity(Some(used + room));
        match store.snapshot() {
            Ok(()) => {
                rewritten.insert(!store.ids().contains(&1));
            }
            Err(error) => assert!(error.is_exhausted() && store.disk.used() == used, "{error}"),
        }
        store.disk.set_capacity(None);
        store.snapshot().unwrap();
        assert!(!store.ids().contains(&1));
        assert_eq!(contents(&restore(&store.disk, 0).unwrap()).unwrap(), expected);
    }
    assert_eq!(rewritten.len(), 2, "some snapshots had room for the rewrite, and some had not");
}

#[test]
fn a_file_stays_while_a_reader_or_a_snapshot_needs_it() {
    let mut store = store_before_a_rewrite();
    let pinned = store.mvcc.pin_history();
    let first = history_paths(&store.disk).remove(0);
    for _ in 0..3 {
        store.snapshot().unwrap();
    }
    assert!(history_paths(&store.disk).contains(&first) && !store.ids().contains(&1));
    assert!(pinned.whole(pinned.records()).all(|record| record.is_ok()));
    drop(pinned);
    store.snapshots.remove_unused(u64::MAX);
    assert!(!history_paths(&store.disk).contains(&first));
}

/// CFG-7.
#[test]
fn older_snapshots_do_not_keep_most_of_the_disk() {
    let mut store = store_before_a_rewrite();
    store.delete(5..140);
    store.put([300], 1);
    store.compact(usize::MAX);
    store.snapshot().unwrap();
    let before = history_bytes(&store.disk);
    store.snapshots.remove_unused(0);
    assert_eq!(store.snapshots.list().len(), 1);
    assert!(history_bytes(&store.disk) < before / 4);
    // A rewrite that frees nothing is not repeated.
    let ids = store.ids();
    store.snapshot().unwrap();
    assert_eq!(store.ids(), ids);
}

#[test]
fn small_files_are_merged_and_few_stay_open() {
    let mut store = SavedStore::new();
    for number in 0..300 {
        store.put([number], 100);
        store.snapshot().unwrap();
        assert!(store.ids().len() <= 66, "{} files", store.ids().len());
    }
    assert_eq!(contents(&store.mvcc).unwrap().len(), 300);

    let dir = &store.snapshots.history().dir;
    let claims: Vec<_> = (0..200).map(|_| dir.create().unwrap().0).collect();
    for claim in &claims {
        claim.open_sealed().unwrap();
    }
    assert_eq!(claims.iter().filter_map(|claim| claim.open_handle()).count(), 128);
}

#[test]
fn a_restore_keeps_the_newest_values_within_the_budget() {
    let mut store = SavedStore::new();
    store.put(0..500, 10_000);
    store.snapshot().unwrap();
    let mvcc = restore(&store.disk, 2_500_000).unwrap();
    assert!((1_400_000..=2_500_000).contains(&mvcc.value_bytes()), "{}", mvcc.value_bytes());
    let is_stub = |number| mvcc.view().get(&key(number)).unwrap().lacks_value();
    assert_eq!((is_stub(0), is_stub(499)), (true, false));
}

/// Reads each value alone, and returns the number of keys for which that fails.
fn unreadable_keys(mvcc: &Mvcc, expected: &Contents) -> usize {
    let history = mvcc.pin_history();
    let files = mvcc.files().unwrap();
    let fails = |(record, expected): &(&Record, &Vec<u8>)| {
        let mut records = [Record::clone(record)];
        let is_read = files.read(&mut records, ReadPattern::Random).is_ok();
        assert!(!is_read || records[0].as_bytes() == &expected[..], "a wrong value was returned");
        !is_read
    };
    history.records().zip(expected).filter(fails).count()
}

#[test]
fn any_changed_byte_is_found_and_costs_at_most_one_block() {
    let mut store = SavedStore::new();
    store.put(0..12, 300);
    store.snapshot().unwrap();
    let expected = contents(&store.mvcc).unwrap();
    let path = history_paths(&store.disk).remove(0);
    for at in (0..history_bytes(&store.disk)).step_by(3) {
        let disk = store.disk.fork();
        disk.edit(&path, |bytes| bytes[at] ^= 1 << (at % 8)).unwrap();
        let mvcc = restore(&disk, if at % 2 == 0 { 0 } else { u64::MAX }).unwrap();
        let files = mvcc.files().unwrap();
        HistoryFiles::of(&*files).scrub(0);
        assert!(files.take_corruption().new.is_some(), "byte {at}");
        assert!(unreadable_keys(&mvcc, &expected) <= 4, "byte {at}");
    }
}

#[test]
fn a_missing_or_truncated_file_is_corruption_and_not_an_empty_range() {
    let mut store = SavedStore::new();
    store.put(0..12, 300);
    store.snapshot().unwrap();
    let expected = contents(&store.mvcc).unwrap();
    let path = history_paths(&store.disk).remove(0);
    let restore_after = |corruption: &dyn Fn(&MemoryDisk, &Path)| {
        let disk = store.disk.fork();
        corruption(&disk, &path);
        restore(&disk, 0).and_then(|mvcc| contents(&mvcc))
    };
    let truncate =
        |len| restore_after(&|disk, path| disk.edit(path, |bytes| bytes.truncate(len)).unwrap());
    assert_eq!(truncate(4200).unwrap(), expected, "the blocks take the place of the stubs");
    assert!(truncate(2000).is_err_and(|error| error.is_corrupt()));
    let missing: Error = restore_after(&MemoryDisk::delete).unwrap_err();
    assert!(
        missing.is_corrupt() && missing.to_string().contains(".history is missing"),
        "{missing}"
    );
}

#[test]
fn a_corrupt_block_is_kept_until_its_values_are_restored_or_freed() {
    for is_restored in [false, true] {
        let mut store = store_before_a_rewrite();
        let expected = contents(&store.mvcc).unwrap();
        store.disk.edit(&history_paths(&store.disk)[0], |bytes| bytes[200] ^= 1).unwrap();
        store.snapshot().unwrap();
        assert!(store.ids().contains(&1));
        assert_eq!(unreadable_keys(&store.mvcc, &expected), 1);
        if is_restored {
            let mut forged = expected[0].clone();
            forged[100] ^= 1;
            assert!(!store.mvcc.reload(&forged));
            assert!(expected[..4].iter().all(|record| store.mvcc.reload(record)));
            // Memory has the only good copy until the file is rewritten.
            store.mvcc.evict(0, usize::MAX);
            assert_eq!(store.mvcc.value_bytes(), 4 * 300);
        } else {
            store.mvcc.begin().delete(&KeyRange::from(key(0)..key(4)));
            store.put([300], 1);
            store.compact(usize::MAX);
        }
        store.snapshot().unwrap();
        assert!(!store.ids().contains(&1) && store.mvcc.value_bytes() == 0);
        assert!(contents(&store.mvcc).is_ok_and(|found| !is_restored || found == expected));
    }
}

#[test]
fn a_file_of_another_member_with_the_same_name_is_corruption() {
    let [store, other] = [0..12, 12..24].map(|keys| {
        let mut store = SavedStore::new();
        store.put(keys, 300);
        store.snapshot().unwrap();
        store
    });
    let path = history_paths(&store.disk).remove(0);
    let foreign = other.disk.look(&path, <[u8]>::to_vec).unwrap();
    store.disk.edit(&path, |bytes| *bytes = foreign).unwrap();
    store.snapshots.scrub(&*store.files(), 0);
    assert_eq!(store.files().take_corruption().ranges.len(), 1);
}

#[test]
fn snapshot_files_and_history_files_match_their_fixture() {
    let mut store = SavedStore::new();
    store.put(0..3, 8);
    store.compact(0);
    // These values take two blocks, and have stubs.
    store.put(1..9, 200);
    store.delete(0..2);
    store.snapshot().unwrap();
    assert_eq!(history_paths(&store.disk).len(), 1);
    assert_fixture("snapshot-and-history", names_and_contents(&store.disk, "data/snap"));
}
