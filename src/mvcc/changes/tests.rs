//! Compares the changes from the index with those from the history, and counts the work.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::base::ids::LeaseId;
use crate::mvcc::watch::{CursorOutput, EventCursor, Notifier, WatchHub, WatchSpec};
use crate::mvcc::{GcLimits, Mvcc, RESERVED_MARKER, RecordPages};
use crate::testing::effort::{proptest_cases, repetitions};

const KEYS: usize = 400;

/// Returns a key. Every seventh one is reserved.
fn key(number: usize) -> Vec<u8> {
    let suffix = if number % 7 == 6 { RESERVED_MARKER } else { b"" };
    [format!("{number:05}").as_bytes(), suffix].concat()
}

fn key_range(first: usize, count: usize) -> KeyRange {
    KeyRange::from(key(first)..key(first + count))
}

/// Returns a store with one put for each of `keys`, and `per_revision` puts in each revision.
fn store_with(keys: impl Iterator<Item = usize>, per_revision: usize) -> Mvcc {
    let mut mvcc = Mvcc::new();
    for numbers in keys.collect::<Vec<_>>().chunks(per_revision) {
        let mut write = mvcc.begin();
        for number in numbers {
            write.put(&key(*number), b"", LeaseId::new(0));
        }
    }
    mvcc.publish();
    mvcc
}

fn all_changes(range: &KeyRange) -> ChangesQuery<'_> {
    ChangesQuery {
        range,
        from: Position::default(),
        filter: EventFilter::default(),
        include_prev: false,
        max_records: 4096,
        max_bytes: usize::MAX,
    }
}

/// Repeats a query up to the published revision, and checks the limits of each page.
fn read_pages(reader: &MvccReader, mut query: ChangesQuery<'_>) -> Result<Vec<Event>, Revision> {
    let mut events = Vec::new();
    while query.from.0 <= reader.revision() {
        let page = reader.changes(&query)?;
        assert!(query.from < page.next && page.next <= (reader.revision().next(), 0));
        assert!(page.events.len() <= query.max_records);
        let before_last: usize = page.events.iter().rev().skip(1).map(Event::bytes).sum();
        assert!(before_last < query.max_bytes);
        events.extend(page.events);
        query.from = page.next;
    }
    Ok(events)
}

/// Returns the published records of a range from the history alone.
fn scan_history(mvcc: &Mvcc, range: &KeyRange, from: Position) -> Vec<Record> {
    let mut records = mvcc.records_in(&(from..(mvcc.reader().revision().next(), 0)), usize::MAX);
    records.retain(|record| range.contains(record.key()));
    records
}

#[derive(Clone, Debug)]
enum HistoryStep {
    /// Puts keys in one transaction, in any order and also repeatedly.
    Put(Vec<usize>),
    Delete {
        first: usize,
        count: usize,
    },
    Publish,
    Compact {
        retained: u64,
    },
    CollectGarbage {
        work: usize,
    },
    Evict,
    InstallSnapshot,
}

impl HistoryStep {
    fn strategy() -> impl Strategy<Value = Self> {
        prop_oneof![
            6 => proptest::collection::vec(0..KEYS, 1..150).prop_map(Self::Put),
            2 => proptest::collection::vec(0..4_usize, 1..40).prop_map(Self::Put),
            3 => (0..KEYS, 1..KEYS).prop_map(|(first, count)| Self::Delete { first, count }),
            5 => Just(Self::Publish),
            2 => (0..8_u64).prop_map(|retained| Self::Compact { retained }),
            3 => (1..400_usize).prop_map(|work| Self::CollectGarbage { work }),
            1 => Just(Self::Evict),
            1 => Just(Self::InstallSnapshot),
        ]
    }

    fn apply(&self, mvcc: &mut Mvcc) {
        match *self {
            Self::Put(ref numbers) => {
                let mut write = mvcc.begin();
                for number in numbers {
                    write.put(&key(*number), &[7; 300], LeaseId::new(0));
                }
            }
            Self::Delete { first, count } => {
                mvcc.begin().delete(&key_range(first, count));
            }
            Self::Publish => mvcc.publish(),
            Self::Compact { retained } => {
                let at = Revision::new(mvcc.revision().get().saturating_sub(retained));
                if mvcc.compacted() < Some(at) {
                    mvcc.compact(at).unwrap();
                }
            }
            Self::CollectGarbage { work } => {
                mvcc.collect_garbage(GcLimits {
                    work,
                    max_pinned_revisions: 0,
                    oldest_watched: None,
                    defragments: true,
                });
            }
            Self::Evict => {
                let index = &mvcc.index;
                let mut pages = RecordPages::default();
                let evict = |old: &Record| Some(index.replace(old, pages.copy_as_stub(old)));
                let all = Position::default()..(mvcc.revision(), 0);
                index.history.write().replace(all, usize::MAX, evict);
            }
            Self::InstallSnapshot => {
                let pinned = mvcc.pin_history();
                let records = pinned.records().cloned().map(Ok);
                mvcc.replace(
                    Mvcc::restore(pinned.compacted(), pinned.revision(), records).unwrap(),
                );
            }
        }
    }
}

/// Compares the pages of a query with the events of all its records in the history.
fn compare_pages(mvcc: &Mvcc, query: ChangesQuery<'_>) {
    let reader = mvcc.reader();
    let unlimited = ChangesQuery { max_bytes: usize::MAX, ..query };
    let mut collector = ChangeCollector::new(&unlimited, &mvcc.index);
    collector.collect(&scan_history(mvcc, query.range, query.from));
    let expected = reader.check_available(query.from.0).map(|()| collector.events);
    let describe_kv = |kv: &KeyValue| (kv.position(), kv.lacks_value());
    let describe = |events: Vec<Event>| -> Vec<_> {
        events
            .iter()
            .map(|event| (describe_kv(event.kv()), event.prev().map(describe_kv)))
            .collect()
    };
    assert_eq!(read_pages(&reader, query).map(describe), expected.map(describe), "{query:?}");
}

/// Compares a merge with the history. The writer takes `step` after the merge has begun.
fn compare_merge(mvcc: &mut Mvcc, range: &KeyRange, from: Position, step: &HistoryStep) {
    let reader = mvcc.reader();
    let expected = scan_history(mvcc, range, from);
    let merge = VersionMerge::begin(&reader, range, from, usize::MAX);
    assert_eq!(merge.is_some(), reader.is_available(from.0));
    step.apply(mvcc);
    let Some(mut merge) = merge else { return };
    let merged: Result<Vec<_>, _> = std::iter::from_fn(|| merge.pop().transpose()).collect();
    let Ok(merged) = merged else {
        assert!(!reader.is_available(from.0));
        return;
    };
    // WAT-10: of a key's changes in the compacted revision, only the last one is certain.
    let is_certain = |record: &&Record| {
        let replaces = |later: &Record| {
            later.main() == record.main()
                && later.position() > record.position()
                && later.key() == record.key()
        };
        record.main() != mvcc.index.pins.collected() || !expected.iter().any(replaces)
    };
    let positions = |records: &[Record]| -> Vec<_> {
        records.iter().filter(is_certain).map(Record::position).collect()
    };
    assert_eq!(positions(&merged), positions(&expected));
}

proptest! {
    #![proptest_config(proptest_cases(96))]

    /// WAT-12, WAT-15, WAT-19, WAT-20, WAT-44
    #[test]
    fn the_index_and_the_history_return_the_same_changes(
        steps in proptest::collection::vec((HistoryStep::strategy(), any::<u64>()), 1..60),
    ) {
        let mut mvcc = store_with(0..KEYS, 100);
        for (step, seed) in steps {
            let mut rng = fastrand::Rng::with_seed(seed);
            let first = if rng.bool() { 0 } else { rng.usize(..KEYS) };
            let range = key_range(first, rng.choice([2, 10, 40, KEYS]).unwrap());
            let oldest = mvcc.index.pins.collected().get().saturating_sub(1);
            let main = Revision::new(rng.u64(oldest..=mvcc.reader().revision().get()));
            let from = (main, rng.choice([0, 0, 1, 30]).unwrap());
            compare_pages(&mvcc, ChangesQuery {
                range: &range,
                from,
                filter: EventFilter {
                    no_puts: rng.u8(..4) == 0,
                    no_deletes: rng.u8(..4) == 0,
                    no_reserved: rng.bool(),
                },
                include_prev: rng.bool(),
                max_records: rng.choice([1, 9, 40, 300, 4096]).unwrap(),
                max_bytes: rng.choice([1, 2000, usize::MAX]).unwrap(),
            });
            compare_merge(&mut mvcc, &range, from, &step);
        }
    }
}

/// WAT-10: a restored leaf can have only tombstones, without the versions that they have deleted.
#[test]
fn a_merge_finds_the_deletions_at_the_compacted_revision_of_a_snapshot() {
    let mut mvcc = store_with(0..2_000, 100);
    mvcc.begin().delete(&KeyRange::all());
    mvcc.compact(mvcc.revision()).unwrap();
    HistoryStep::InstallSnapshot.apply(&mut mvcc);
    let range = key_range(1_500, 10);
    let query = ChangesQuery { from: (mvcc.revision(), 0), ..all_changes(&range) };
    assert_eq!(read_pages(&mvcc.reader(), query).unwrap().len(), 10);
}

/// WAT-44: a member sends pages for the watchers of its clients.
#[test]
fn late_watchers_examine_few_changes_of_other_keys() {
    for (per_revision, sends_pages) in [(1, false), (10_000, true)] {
        let mvcc = store_with((0..30_000).map(|nth| nth * 7_919 % 10_000), per_revision);
        let hub = Arc::new(WatchHub::new(mvcc.reader()));
        for first in (0..10_000).step_by(10) {
            let from = Some(Revision::new(1));
            let spec = WatchSpec { from, sends_pages, ..WatchSpec::new(key_range(first, 10)) };
            let output = hub.open_cursor(&spec, Notifier::Own(Box::default())).poll(None);
            let examined = mvcc.reader().take_examined();
            assert!(examined < 320, "{examined}");
            let CursorOutput::Events { events, upto, .. } = output else { panic!("{output:?}") };
            assert_eq!((events.len(), upto), (30, mvcc.revision()));
        }
    }
}

/// WAT-17, WAT-44: no shape of a range or of its pages makes the work quadratic.
#[test]
fn the_work_is_bounded_for_large_ranges_and_results() {
    const RECORDS: usize = 100_000;
    // The keys of the range, the size of a page, and the most work in percent of the history.
    for (keys, max_bytes, percent) in [
        (10, usize::MAX, 15),
        (10, 1_000, 35),
        (1_000, usize::MAX, 35),
        (1_000, 1_500, 150),
        (1_000, 1, 100),
        (10_000, usize::MAX, 102),
        (10_000, 200, 102),
    ] {
        let number = |nth: usize| if nth.is_multiple_of(10) { nth / 10 % keys } else { 99_999 };
        let reader = store_with((0..RECORDS).map(number), 1).reader();
        let range = key_range(0, keys);
        let query = ChangesQuery { max_bytes, ..all_changes(&range) };
        assert_eq!(read_pages(&reader, query).unwrap().len(), RECORDS / 10);
        let examined = reader.take_examined();
        assert!(examined <= RECORDS / 100 * percent, "{keys} keys, {max_bytes} bytes: {examined}");

        // A step also ends if its filter omits every event.
        let filter = EventFilter { no_puts: true, ..query.filter };
        reader.changes(&ChangesQuery { filter, ..query }).unwrap();
        assert!(reader.take_examined() < 2 * query.max_records);
    }
}

/// WAT-44
#[test]
fn a_short_or_dense_history_is_read_without_the_index() {
    for (records, keys) in [(700, 100), (10_000, 20)] {
        let reader = store_with((0..records).map(|nth| nth % keys), 1).reader();
        read_pages(&reader, all_changes(&key_range(0, 10))).unwrap();
        assert_eq!(reader.take_examined(), records);
    }
}

/// WAT-44: A merge returns whole revisions while the writer splits leaves, collects garbage and
/// installs snapshots.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs a writer on another thread")]
fn a_merge_beside_the_writer_misses_no_change() {
    let mut mvcc = store_with(0..KEYS, KEYS);
    let reader = mvcc.reader();
    let first = reader.revision();
    let writer = std::thread::spawn(move || {
        for round in 1..=repetitions(2_000) {
            HistoryStep::Delete { first: 0, count: KEYS }.apply(&mut mvcc);
            mvcc.publish();
            HistoryStep::Compact { retained: u64::from(round % 2 == 0) }.apply(&mut mvcc);
            HistoryStep::CollectGarbage { work: KEYS * 10 }.apply(&mut mvcc);
            HistoryStep::Put((0..KEYS).rev().collect()).apply(&mut mvcc);
            mvcc.publish();
            if round % 7 == 0 {
                HistoryStep::InstallSnapshot.apply(&mut mvcc);
            }
        }
    });
    let range = key_range(0, KEYS);
    while !writer.is_finished() {
        let from = first.max(Revision::new(reader.revision().get() - 1));
        let merge = VersionMerge::begin(&reader, &range, (from, 0), usize::MAX);
        let Some(mut merge) = merge else { continue };
        let merged: Result<Vec<_>, _> = std::iter::from_fn(|| merge.pop().transpose()).collect();
        let Ok(merged) = merged else { continue };
        assert!(merged.is_sorted_by(|earlier, later| earlier.position() < later.position()));
        assert_eq!(merged.len() as u64, (merge.end().0.get() - from.get()) * KEYS as u64);
    }
    writer.join().unwrap();
}
