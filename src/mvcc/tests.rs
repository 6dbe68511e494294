//! Compares the store with its reference model, and reads it from concurrent threads.

pub mod fixtures;
pub mod model;
pub mod script;

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use proptest::prelude::*;

use self::model::{KEY_COUNT, MvccHarness, MvccOp, MvccRead, key};
use super::record::RecordFields;
use super::*;
use crate::base::ids::LeaseId;
use crate::error::ErrorKind;
use crate::mvcc::KeyRange;
use crate::testing::effort::{proptest_cases, repetitions};

fn op() -> impl Strategy<Value = MvccOp> {
    prop_oneof![
        6 => (0..KEY_COUNT, any::<u8>()).prop_map(|(key, value)| MvccOp::Put(key, value)),
        3 => (0..KEY_COUNT, 0..300_u16).prop_map(|(from, count)| MvccOp::PutMany(from, count)),
        3 => (0..KEY_COUNT, 0..KEY_COUNT).prop_map(|(from, to)| MvccOp::Delete(from, to)),
        2 => (0..=10_u64).prop_map(MvccOp::Compact),
        1 => Just(MvccOp::PinHistory),
        1 => Just(MvccOp::Restore),
        4 => (0..200_usize).prop_map(MvccOp::CollectGarbage),
        2 => (0..=10_u64).prop_map(MvccOp::BeginRead),
        1 => Just(MvccOp::EndRead),
    ]
}

proptest! {
    #![proptest_config(proptest_cases(96))]

    /// DM-1, DM-2, DM-5..DM-11, DM-16, DM-18, KV-1..KV-11, KV-13..KV-15, KV-18, KV-19,
    /// KV-50..KV-53, CMP-3..CMP-6, CMP-8, CMP-10, CMP-11, HSH-3: all reads, state snapshots and
    /// hashes match the model, regardless of the progress of garbage collection.
    #[test]
    fn the_store_matches_its_reference_model(
        steps in proptest::collection::vec(
            (op(), 0..KEY_COUNT, 0..KEY_COUNT, 0..=10_u64, 0..200_usize, any::<u32>()), 1..60,
        ),
    ) {
        let mut harness = MvccHarness::new();
        for (op, from, to, tenths, limit, options) in steps {
            harness.apply(&op);
            harness.compare(&MvccRead { from, to, tenths, limit, options });
            harness.compare_history(limit);
        }
        harness.finish();
    }
}

/// Collects all garbage.
fn collect_all_garbage(mvcc: &mut Mvcc) {
    while mvcc.collect_garbage(GcLimits {
        work: 100,
        max_pinned_revisions: 0,
        oldest_watched: None,
        defragments: true,
    }) {}
}

/// ALM-27
#[test]
fn the_search_for_reserved_keys_skips_the_leaves_without_them() {
    let reserved = |scope: u32| [format!("{scope:06}").as_bytes(), RESERVED_MARKER, b"k"].concat();
    let mut mvcc = Mvcc::new();
    let mut txn = mvcc.begin();
    for number in 0..100_000 {
        txn.put(format!("{number:06}").as_bytes(), b"", LeaseId::default());
    }
    for scope in [7, 30_000, 60_000, 99_999] {
        txn.put(&reserved(scope), b"", LeaseId::default());
    }
    mvcc.begin().delete(&KeyRange::key(reserved(30_000)));
    mvcc.publish();
    let pin = mvcc.reader().pin(None).unwrap();

    // The search does not see these changes.
    mvcc.begin().delete(&KeyRange::key(reserved(60_000)));
    mvcc.begin().put(&reserved(80_000), b"", LeaseId::default());
    mvcc.publish();

    let mut found = Vec::<Vec<u8>>::new();
    while let Some(kv) =
        pin.first_reserved(&KeyRange::all(), found.last().map(Vec::as_slice)).unwrap()
    {
        found.push(kv.key().to_vec());
    }
    assert_eq!(found, [7, 60_000, 99_999].map(reserved));
    let leaves = mvcc.reader().take_examined();
    assert!(leaves <= 12, "{leaves} leaves");
}

/// CMP-7: compacts the same history at each of its revisions, and checks which versions are left.
#[test]
fn what_survives_a_compaction_in_one_step() {
    let table: [(u64, &[(u64, u32)]); 17] = [
        (1, &[]),
        (2, &[(2, 0)]),
        (3, &[(2, 0)]),
        (4, &[(4, 0)]),
        (5, &[(4, 0)]),
        (6, &[(6, 0)]),
        (7, &[]),
        (8, &[(8, 0)]),
        (9, &[(8, 0)]),
        (10, &[(10, 0)]),
        (11, &[(10, 0)]),
        (12, &[(12, 0)]),
        (13, &[]),
        (14, &[(14, 0)]),
        (15, &[(15, 1)]),
        (16, &[(16, 0)]),
        (17, &[]),
    ];
    for (at, kept) in table {
        let mut mvcc = Mvcc::new();
        for main in 2..=17 {
            let mut write = mvcc.begin();
            match main {
                6 | 12 | 16 => {
                    write.delete(&KeyRange::key("k"));
                }
                _ => {
                    if main % 2 == 1 {
                        write.put(b"other", b"", LeaseId::new(0));
                    }
                    if main % 2 == 0 || main == 15 {
                        write.put(b"k", b"", LeaseId::new(0));
                    }
                }
            }
        }
        mvcc.compact(Revision::new(at)).unwrap();
        collect_all_garbage(&mut mvcc);
        let pinned = mvcc.pin_history();
        let of_key = pinned.records().filter(|record| record.key() == b"k");
        let left = of_key.map(|record| (record.main().get(), record.position().1));
        let left: Vec<_> = left.filter(|(main, _)| *main <= at).collect();
        assert_eq!(left, kept, "compacted at {at}");
        assert_eq!(mvcc.index.newest(b"k").is_none(), at == 17, "CMP-6");
    }
}

/// DM-16: a restore rejects records that no store can have written.
#[test]
fn inconsistent_records_are_rejected() {
    let build = |key: &str, main, create, version| {
        let position = (Revision::new(main), 0);
        let lease = LeaseId::new(0);
        let create = Revision::new(create);
        let fields =
            RecordFields { key: key.as_bytes(), value: b"", position, create, version, lease };
        Record::build(&mut RecordPages::default(), &fields)
    };
    let tombstone =
        |main| Record::tombstone(&mut RecordPages::default(), b"a", (Revision::new(main), 0));
    let restore = |compacted: Option<u64>, revision, records: &[Record]| {
        let records = records.iter().cloned().map(Ok);
        Mvcc::restore(compacted.map(Revision::new), Revision::new(revision), records).map(drop)
    };
    restore(None, 3, &[build("a", 2, 2, 1), build("a", 3, 2, 2)]).unwrap();
    restore(Some(3), 4, &[build("a", 3, 2, 2), tombstone(4)]).unwrap();
    restore(Some(3), 3, &[tombstone(3)]).unwrap();

    let last_sub =
        Record::tombstone(&mut RecordPages::default(), b"a", (Revision::new(3), u32::MAX));
    let wrong: [(Option<u64>, u64, &[Record]); 15] = [
        (None, 1 << 62, &[]),
        (Some(3), 3, &[build("a", 3, 2, u64::MAX)]),
        (Some(3), 3, &[last_sub]),
        (None, 0, &[]),
        (None, 1 << 63, &[]),
        (Some(3), 2, &[]),
        (None, 2, &[build("a", 3, 3, 1)]),
        (None, 3, &[build("a", 3, 3, 1), build("b", 2, 2, 1)]),
        (None, 3, &[build("a", 3, 3, 1), build("b", 3, 3, 1)]),
        (None, 3, &[build("a", 2, 2, 1), build("a", 3, 2, 3)]),
        (None, 3, &[build("a", 2, 2, 1), build("a", 3, 3, 1)]),
        (None, 3, &[build("a", 3, 2, 2)]),
        (None, 3, &[tombstone(3)]),
        (Some(3), 3, &[build("a", 2, 2, 1), build("a", 3, 2, 2)]),
        (Some(3), 3, &[tombstone(2)]),
    ];
    for (compacted, revision, records) in wrong {
        let refused = restore(compacted, revision, records);
        assert!(refused.is_err_and(|error| error.is_corrupt()), "{records:?}");
    }
}

/// CMP-4, CMP-11, CMP-13: history blocks can lose records at their ends and in the middle.
#[test]
fn history_blocks_can_lose_records_anywhere() {
    let mut mvcc = Mvcc::new();
    for round in 0..4_u8 {
        for number in 0..KEY_COUNT {
            mvcc.begin().put(&key(number), &[round], LeaseId::new(0));
        }
    }
    let pinned = mvcc.pin_history();
    let before = pinned.len();
    for at in [5, 1000, 1001, 2700, mvcc.revision().get()] {
        mvcc.compact(Revision::new(at)).unwrap();
        collect_all_garbage(&mut mvcc);
        let stats = mvcc.stats();
        let now = mvcc.pin_history();
        assert!(now.records().map(Record::position).is_sorted());
        assert_eq!(now.len(), stats.versions);
    }
    assert_eq!(mvcc.stats().versions, usize::from(KEY_COUNT));
    assert_eq!(pinned.records().count(), before, "a compaction does not change a pinned history");
}

/// Writes one round: in one revision, every key gets the number of the round as its value.
fn write_round(mvcc: &mut Mvcc, round: u64, keys: u16) {
    let mut write = mvcc.begin();
    for number in 0..keys {
        write.put(&key(number), &round.to_be_bytes(), LeaseId::new(0));
    }
    // One key is created and deleted in alternate rounds, and each round adds a new key, so that
    // keys move within and between leaves.
    if write.delete(&KeyRange::key("000/volatile")).is_empty() {
        write.put(b"000/volatile", &round.to_be_bytes(), LeaseId::new(0));
    }
    write.put(&[b"directory/", &round.to_be_bytes()[..]].concat(), b"", LeaseId::new(0));
}

/// Checks that a read of all keys returned the complete state at revision `at`.
fn check_snapshot(kvs: &[KeyValue], at: Revision, keys: u16) {
    assert!(kvs.windows(2).all(|pair| pair[0].key() < pair[1].key()), "each key once, in order");
    let fixed: Vec<_> = kvs.iter().filter(|kv| kv.value().len() == 8).collect();
    for kv in &fixed {
        let round = u64::from_be_bytes(kv.value().try_into().unwrap());
        assert_eq!(round + 1, kv.mod_revision().get());
        let volatile = kv.key() == b"000/volatile";
        assert!(volatile || kv.mod_revision() == at, "{kv:?} at {at}");
    }
    let volatile = fixed.iter().filter(|kv| kv.key() == b"000/volatile").count();
    assert_eq!(volatile, usize::from(at.get().is_multiple_of(2)), "live at every second revision");
    assert_eq!(fixed.len() - volatile, usize::from(keys), "no key is missing");
    let new = u64::try_from(kvs.len() - fixed.len()).unwrap();
    assert_eq!(new, at.get() - 1, "one new key per revision");
}

/// Stops the readers when the writer ends, even if it panics.
pub(super) struct StopOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// DM-14, KV-18, INV-4, LIN-4: while the writer writes, compacts and replaces the content, each
/// read returns one complete revision, and no reader sees an older revision than before.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs readers on other threads")]
fn every_concurrent_read_is_one_snapshot() {
    const ROUNDS: u64 = 120;
    const KEYS: u16 = 150;
    let mut mvcc = Mvcc::new();
    write_round(&mut mvcc, 1, KEYS);
    mvcc.publish();
    let stop = AtomicBool::new(false);
    let start = Barrier::new(3);
    let replaced = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let reader = mvcc.reader();
            let stop = &stop;
            let start = &start;
            let replaced = &replaced;
            scope.spawn(move || {
                start.wait();
                let mut reads = 0_u64;
                let mut newest = Revision::default();
                while !stop.load(Ordering::Relaxed) || reads < 20 {
                    reads += 1;
                    let in_chunks = (reads + thread).is_multiple_of(3);
                    let at = read_all_keys(&reader, in_chunks, KEYS, replaced);
                    assert!(at >= newest, "a reader saw revision {newest} first and then {at}");
                    newest = at;
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        start.wait();
        for round in 2..=ROUNDS {
            write_round(&mut mvcc, round, KEYS);
            mvcc.publish();
            if round % 7 == 0 {
                mvcc.compact(Revision::new(round - 2)).unwrap();
            }
            mvcc.collect_garbage(GcLimits {
                work: 60,
                max_pinned_revisions: 10,
                oldest_watched: None,
                defragments: true,
            });
            if round % 20 == 0 {
                let pinned = mvcc.pin_history();
                let revision = pinned.revision();
                let records = pinned.records().cloned().map(Ok);
                let restored = Mvcc::restore(pinned.compacted(), revision, records).unwrap();
                replaced.store(revision.get(), Ordering::SeqCst);
                mvcc.replace(restored);
            }
        }
    });
    assert!(mvcc.index.verify() > 3, "the index has several leaves");
}

/// DM-14: a read sees all keys that one transaction creates in several leaves, or none of them.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs readers on other threads")]
fn a_read_sees_all_keys_of_a_transaction_or_none() {
    const KEYS: usize = 300;
    let mut mvcc = Mvcc::new();
    let stop = AtomicBool::new(false);
    let start = Barrier::new(3);
    std::thread::scope(|scope| {
        for sort in [SortBy::Key, SortBy::CreateRevision] {
            let reader = mvcc.reader();
            let stop = &stop;
            let start = &start;
            let query = Query { sort, ..Query::new(KeyRange::prefix("d/")) };
            scope.spawn(move || {
                start.wait();
                while !stop.load(Ordering::Relaxed) {
                    let page = reader.query(&query).unwrap();
                    let exists = page.revision.get().is_multiple_of(2);
                    let wanted = if exists { KEYS } else { 0 };
                    assert_eq!(page.kvs.len(), wanted, "at {}", page.revision);
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        start.wait();
        for _ in 0..repetitions(400).max(80) {
            let mut write = mvcc.begin();
            for key in 0..KEYS {
                write.put(format!("d/{key:03}").as_bytes(), b"", LeaseId::new(0));
            }
            mvcc.publish();
            mvcc.begin().delete(&KeyRange::prefix("d/"));
            mvcc.publish();
        }
    });
}

/// Reads all keys, at once or in chunks, and checks them. Returns the revision that was read.
///
/// `replaced` is the revision of the store at its last replacement.
fn read_all_keys(
    reader: &MvccReader,
    in_chunks: bool,
    keys: u16,
    replaced: &AtomicU64,
) -> Revision {
    let all = KeyRange::all();
    if !in_chunks {
        let page = reader.query(&Query::new(all.clone())).unwrap();
        assert_eq!(page.count, page.kvs.len() as u64);
        check_snapshot(&page.kvs, page.revision, keys);
        return page.revision;
    }
    let pin = reader.pin(None).unwrap();
    let at = pin.revision();
    let mut kvs: Vec<KeyValue> = Vec::new();
    loop {
        let after = kvs.last().map(|kv| kv.key().to_vec());
        match pin.chunk(&all, after.as_deref(), 40) {
            Ok(chunk) if chunk.is_empty() => {
                check_snapshot(&kvs, at, keys);
                return at;
            }
            Ok(chunk) => kvs.extend(chunk),
            // The revision was compacted. Either the pin was too many revisions behind to delay
            // garbage collection, or the store was replaced by content that never had the revision
            // (DUR-20).
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::Compacted(compacted) if compacted > at));
                let is_far_behind = reader.revision().get() > at.get() + 10;
                assert!(is_far_behind || replaced.load(Ordering::SeqCst) >= at.get());
                return at;
            }
        }
    }
}

/// DM-14: a read during a replacement sees the old content or the new, never both.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs readers on other threads")]
fn a_read_during_a_replacement_sees_one_content() {
    let store = |value: &[u8], keys: u16| {
        let mut mvcc = Mvcc::new();
        let mut write = mvcc.begin();
        for number in 0..keys {
            write.put(&key(number), value, LeaseId::new(0));
        }
        mvcc.publish();
        mvcc
    };
    let mut mvcc = store(b"old", 900);
    let mut other = store(b"new", 600);
    let reads = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let reader = mvcc.reader();
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let page = reader.query(&Query::new(KeyRange::all())).unwrap();
                let value = page.kvs[0].value();
                let keys = page.kvs.len();
                assert!(page.kvs.iter().all(|kv| kv.value() == value), "a read of both contents");
                assert_eq!(keys, if value == b"old" { 900 } else { 600 });
                reads.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = StopOnDrop(&stop);
        for _ in 0..repetitions(500).max(100) {
            // Let a read complete before each replacement. A read starts again after a replacement,
            // so it might otherwise never complete.
            let before = reads.load(Ordering::Relaxed);
            while reads.load(Ordering::Relaxed) == before && !reading.is_finished() {
                std::thread::yield_now();
            }
            other = mvcc.replace(other);
        }
    });
}

/// CMP-6: leaves that lose their keys are merged.
#[test]
fn empty_leaves_are_merged() {
    let mut mvcc = Mvcc::new();
    for number in 0..KEY_COUNT {
        mvcc.begin().put(&key(number), b"", LeaseId::new(0));
    }
    let before = mvcc.index.verify();
    mvcc.begin().delete(&KeyRange::all());
    mvcc.begin().put(b"last", b"", LeaseId::new(0));
    mvcc.compact(mvcc.revision()).unwrap();
    collect_all_garbage(&mut mvcc);
    let after = mvcc.index.verify();
    assert!(before > 10 && after < 3, "{before} leaves, then {after}");
}

/// CMP-8: After a replacement, a pin whose revision is gone fails to read and does not delay GC.
#[test]
fn a_pin_without_its_revision_does_not_delay_gc() {
    let mut mvcc = Mvcc::new();
    let put = |mvcc: &mut Mvcc, times| {
        for _ in 0..times {
            mvcc.begin().put(b"k", b"v", LeaseId::new(0));
        }
        mvcc.publish();
    };
    put(&mut mvcc, 9);
    let pin = mvcc.reader().pin(Some(Revision::new(5))).unwrap();

    let mut newer = Mvcc::new();
    put(&mut newer, 49);
    newer.compact(Revision::new(40)).unwrap();
    while newer.collect_garbage(GcLimits {
        work: usize::MAX,
        max_pinned_revisions: 0,
        oldest_watched: None,
        defragments: true,
    }) {}
    mvcc.replace(newer);
    assert!(pin.chunk(&KeyRange::all(), None, 9).unwrap_err().is_compacted());
    mvcc.compact(Revision::new(50)).unwrap();
    while mvcc.collect_garbage(GcLimits {
        work: usize::MAX,
        max_pinned_revisions: u64::MAX,
        oldest_watched: None,
        defragments: true,
    }) {}
    assert_eq!(mvcc.collected(), Some(Revision::new(50)));

    // A pin whose revision still exists delays garbage collection.
    let pin = mvcc.reader().pin(None).unwrap();
    put(&mut mvcc, 3);
    mvcc.compact(Revision::new(53)).unwrap();
    while mvcc.collect_garbage(GcLimits {
        work: usize::MAX,
        max_pinned_revisions: u64::MAX,
        oldest_watched: None,
        defragments: true,
    }) {}
    assert_eq!(mvcc.collected(), Some(Revision::new(50)));
    assert_eq!(pin.chunk(&KeyRange::all(), None, 9).unwrap()[0].mod_revision().get(), 50);
}
