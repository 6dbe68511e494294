//! Compares the tree with a map that holds every version of every key.
//!
//! There are enough keys for inner nodes to be split and merged too.

use std::collections::BTreeMap;
use std::sync::Barrier;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;

use super::*;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::history::MovedRecord;
use crate::mvcc::index::{KeyIndex, WalkRange};
use crate::mvcc::record::{Record, RecordFields, RecordPages};
use crate::mvcc::tests::StopOnDrop;
use crate::mvcc::{GcLimits, KeyRange, Mvcc, Query};
use crate::testing::effort::proptest_cases;

/// The number of different keys: enough for several inner nodes.
const KEYS: u32 = 12_000;

/// Returns the key with this number. The keys have the order of their numbers.
///
/// All keys start with the same bytes, the common prefix of most nodes is longer than eight bytes,
/// and some keys are prefixes of others.
fn key(number: u32) -> Vec<u8> {
    let text = format!("/registry/{:03}/{:05}", number / 700, number / 3);
    let tail: &[u8] = [b"".as_slice(), b"\0", b"\0\0behind the head"]
        .get(usize::try_from(number % 3).unwrap())
        .unwrap();
    [text.as_bytes(), tail].concat()
}

/// Returns a put with the create revision `create`, or a tombstone if that is `None`.
fn record(number: u32, main: u64, create: Option<u64>) -> Record {
    let key = key(number);
    let position = (Revision::new(main), number);
    let pages = &mut RecordPages::default();
    let Some(create) = create else { return Record::tombstone(pages, &key, position) };
    let create = Revision::new(create);
    let lease = LeaseId::new(0);
    Record::build(
        pages,
        &RecordFields { key: &key, value: b"", position, create, version: 1, lease },
    )
}

/// Returns the range between two key numbers.
fn range(from: u32, to: u32) -> KeyRange {
    KeyRange::from(key(from)..key(to))
}

/// Counts the live keys of a walk and the leaves that it visits.
struct WalkCounter {
    at: Revision,
    live: usize,
    leaves: usize,
}

impl Visitor for WalkCounter {
    fn visit_leaf(&mut self, leaf: &Leaf, slots: Range<usize>) -> ControlFlow<()> {
        self.leaves += 1;
        self.live += leaf.count_live(slots, self.at.into(), ReservedKeys::Included);
        ControlFlow::Continue(())
    }

    fn visit_node(&mut self, count: &LiveCount) -> bool {
        let Some(live) = count.live_at(self.at, ReservedKeys::Included) else { return false };
        self.live += live;
        true
    }
}

fn count_walk(index: &KeyIndex, range: &KeyRange, at: u64) -> WalkCounter {
    let mut counter = WalkCounter { at: Revision::new(at), live: 0, leaves: 0 };
    assert!(index.walk(&WalkRange::new(range), Revision::new(at), &mut counter).is_ok());
    counter
}

/// Returns the live keys of a range at revision `at`, in the given order.
fn keys(index: &KeyIndex, range: &KeyRange, order: Order, at: u64) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let span = WalkRange::ordered(range, order);
    let walked = index.walk(&span, Revision::new(at), &mut |leaf: &Leaf, slots: Range<usize>| {
        let from = keys.len();
        let live = leaf.live_records(slots, Revision::new(at));
        keys.extend(live.map(|record| record.key().to_vec()));
        if order == Order::Descending {
            keys[from..].reverse();
        }
        ControlFlow::Continue(())
    });
    assert!(walked.is_ok());
    keys
}

/// The index, and a map of all versions of each key, oldest first.
///
/// A version consists of its main revision and, unless it is a tombstone, its create revision.
#[derive(Default)]
struct TreeHarness {
    index: KeyIndex,
    versions: BTreeMap<u32, Vec<(u64, Option<u64>)>>,
    main: u64,
    compacted: u64,
}

#[derive(Clone, Debug)]
enum TreeOp {
    /// Puts several keys: the first key number, the number of keys, and the step between them.
    Put(u32, u32, u32),
    Delete(u32, u32, u32),
    /// Compacts this many tenths of the readable revisions.
    Compact(u64),
}

impl TreeHarness {
    fn new() -> Self {
        Self { main: 1, compacted: 1, ..Self::default() }
    }

    fn apply(&mut self, op: &TreeOp) {
        let (from, count, step) = match *op {
            TreeOp::Put(from, count, step) | TreeOp::Delete(from, count, step) => {
                (from, count, step)
            }
            TreeOp::Compact(tenths) => {
                self.compact(tenths);
                return;
            }
        };
        let is_put = matches!(op, TreeOp::Put(..));
        self.main += 1;
        for number in (0..count).map(|nth| (from + nth * step) % KEYS) {
            let versions = self.versions.entry(number).or_default();
            // A revision changes each key at most once.
            if versions.last().is_some_and(|(main, _)| *main == self.main) {
                continue;
            }
            let create = versions.last().and_then(|(_, create)| *create);
            if is_put || create.is_some() {
                let create = is_put.then(|| create.unwrap_or(self.main));
                versions.push((self.main, create));
                self.index.insert(&record(number, self.main, create));
            }
        }
    }

    fn compact(&mut self, tenths: u64) {
        let at = self.compacted + (self.main - self.compacted) * tenths / 10;
        let touched: Vec<_> = self.versions.keys().copied().collect();
        for number in touched {
            let at = Revision::new(at);
            for record in self.index.versions(&key(number), (Revision::new(0), 0), at, usize::MAX) {
                self.index.compact(&[&record], at, &mut Vec::new());
            }
        }
        self.versions.retain(|_, versions| {
            let old = versions.iter().filter(|(main, _)| *main <= at).count();
            versions.drain(..old.saturating_sub(1));
            let gone = versions.first().is_some_and(|(main, live)| *main < at && live.is_none());
            versions.drain(..usize::from(gone));
            !versions.is_empty()
        });
        self.compacted = at;
    }

    fn compare(&self, from: u32, to: u32, at: u64) {
        let live = |versions: &Vec<(u64, Option<u64>)>| {
            versions.iter().rfind(|(main, _)| *main <= at).is_some_and(|(_, live)| live.is_some())
        };
        for (from, to) in [(from, to), (0, KEYS), (from, from + 1)] {
            let numbers = if from < to { from..to } else { 0..0 };
            let wanted = self.versions.range(numbers).filter(|(_, versions)| live(versions));
            let mut wanted: Vec<_> = wanted.map(|(number, _)| key(*number)).collect();
            let range = range(from, to);
            assert_eq!(count_walk(&self.index, &range, at).live, wanted.len(), "at {at}");
            assert_eq!(keys(&self.index, &range, Order::Ascending, at), wanted);
            wanted.reverse();
            assert_eq!(keys(&self.index, &range, Order::Descending, at), wanted);
        }
    }
}

fn op() -> impl Strategy<Value = TreeOp> {
    let numbers = || (0..KEYS, 0..5_000_u32, prop_oneof![Just(1), Just(KEYS - 1), 2..1000_u32]);
    prop_oneof![
        4 => numbers().prop_map(|(from, count, step)| TreeOp::Put(from, count, step)),
        3 => numbers().prop_map(|(from, count, step)| TreeOp::Delete(from, count, step)),
        2 => (0..=10_u64).prop_map(TreeOp::Compact),
    ]
}

proptest! {
    #![proptest_config(proptest_cases(24))]

    /// KV-5, KV-6, KV-10: counts and keys in both directions, at the newest and at older revisions.
    #[test]
    fn the_tree_matches_a_map(
        steps in proptest::collection::vec((op(), 0..KEYS, 0..KEYS, 0..=10_u64), 1..24),
    ) {
        let mut harness = TreeHarness::new();
        for (op, from, to, tenths) in &steps {
            harness.apply(op);
            harness.index.verify();
            let past = harness.main - harness.compacted;
            harness.compare(*from, *to, harness.compacted + past * tenths / 10);
            harness.compare(*from, *to, harness.main);
        }
    }
}

fn filled() -> Mvcc {
    let mut mvcc = Mvcc::new();
    for number in 0..KEYS {
        mvcc.begin().put(&key(number * 7 % KEYS), b"", LeaseId::new(0));
    }
    mvcc.publish();
    mvcc
}

/// KV-6: a count reads only the leaves at the ends of its range and those changed after `at`.
#[test]
fn a_count_does_not_visit_every_leaf() {
    let mut mvcc = filled();
    let all = KeyRange::all();
    let part = range(KEYS / 10, KEYS - KEYS / 10);
    let at = mvcc.revision().get();
    assert!(mvcc.index.verify() > 2 * INNER_CHILDREN, "there are inner nodes below the root");
    for _ in 0..2 {
        assert!(count_walk(&mvcc.index, &all, at).leaves <= 1);
        assert_eq!(count_walk(&mvcc.index, &all, at).live, 12_000);
        assert!(count_walk(&mvcc.index, &part, at).leaves <= 2);
        assert_eq!(count_walk(&mvcc.index, &part, at).live, 9_600);
        // A put on an existing key does not change the count.
        let mut write = mvcc.begin();
        for number in 0..KEYS {
            write.put(&key(number), b"again", LeaseId::new(0));
        }
    }
    mvcc.begin().delete(&KeyRange::key(key(5_000)));
    mvcc.begin().put(b"/registry/new", b"", LeaseId::new(0));
    // The count visits the two changed leaves, and the first leaf, which starts before the range.
    let then = count_walk(&mvcc.index, &all, at);
    let now = mvcc.revision().get();
    assert!(then.leaves <= 3 && then.live == 12_000);
    let now = count_walk(&mvcc.index, &all, now);
    assert!(now.leaves <= 1 && now.live == 12_000);
}

/// KV-5: in both directions, the count includes the keys beyond the limit.
#[test]
fn a_limit_ends_the_walk_from_either_end() {
    let mvcc = filled();
    for order in [Order::Ascending, Order::Descending] {
        let query = Query { limit: 3, order, ..Query::new(KeyRange::all()) };
        let page = mvcc.reader().query(&query).unwrap();
        let numbers =
            if order == Order::Ascending { [0, 1, 2] } else { [KEYS - 1, KEYS - 2, KEYS - 3] };
        let keys: Vec<_> = page.kvs.iter().map(|kv| kv.key().to_vec()).collect();
        assert_eq!(keys, numbers.map(key));
        assert_eq!((page.count, page.more), (12_000, true));
    }
}

/// DM-10: a walk skips leaves whose keys are all deleted, even if they are not compacted yet.
#[test]
fn a_walk_skips_leaves_without_live_keys() {
    let mut mvcc = filled();
    let before = mvcc.revision().get();
    mvcc.begin().delete(&range(KEYS / 10, KEYS - KEYS / 10));
    mvcc.publish();
    let leaves = |from, to, at| {
        let mut leaves = 0;
        let count = &mut |_: &Leaf, _: Range<usize>| {
            leaves += 1;
            ControlFlow::Continue(())
        };
        let range = range(from, to);
        assert!(mvcc.index.walk(&WalkRange::new(&range), Revision::new(at), count).is_ok());
        leaves
    };
    let now = mvcc.revision().get();
    assert_eq!(leaves(KEYS / 5, KEYS / 2, now), 0, "no key is live there");
    assert!(leaves(KEYS / 5, KEYS / 2, before) > INNER_CHILDREN, "keys were live there before");
    let last = |at| keys(&mvcc.index, &range(KEYS / 5, KEYS), Order::Ascending, at).len();
    assert_eq!((last(now), last(before)), (1_200, 9_600));
}

/// Collects all garbage.
fn collect_all_garbage(mvcc: &mut Mvcc) {
    while mvcc.collect_garbage(GcLimits {
        work: usize::MAX,
        max_pinned_revisions: 0,
        oldest_watched: None,
        defragments: true,
    }) {}
}

/// CMP-6: leaves and inner nodes that lose their keys are merged.
#[test]
fn sparse_nodes_are_merged() {
    let mut mvcc = filled();
    let before = mvcc.index.verify();
    // One in twenty keys stays.
    let mut write = mvcc.begin();
    for number in (0..KEYS).filter(|number| number % 20 > 0) {
        write.delete(&KeyRange::key(key(number)));
    }
    mvcc.compact(mvcc.revision()).unwrap();
    collect_all_garbage(&mut mvcc);
    mvcc.begin().put(&key(0), b"", LeaseId::new(0));
    mvcc.compact(mvcc.revision()).unwrap();
    collect_all_garbage(&mut mvcc);
    let after = mvcc.index.verify();
    assert!(before > 200 && after < 40, "{before} leaves, then {after}");
    mvcc.begin().delete(&KeyRange::all());
    mvcc.begin().put(b"last", b"", LeaseId::new(0));
    mvcc.compact(mvcc.revision()).unwrap();
    collect_all_garbage(&mut mvcc);
    assert!(mvcc.index.verify() < 3);
    assert_eq!(count_walk(&mvcc.index, &KeyRange::all(), mvcc.revision().get()).live, 1);
}

/// Returns the key numbers that a revision creates and deletes.
///
/// Each revision creates three keys and deletes two, so the live keys at any revision are known in
/// advance.
fn changed_keys(main: u64) -> ([u32; 3], [u32; 2]) {
    let nth = u32::try_from(main - 2).unwrap();
    let number = |nth: u32| nth * 7_001 % KEYS;
    (
        [number(nth * 3), number(nth * 3 + 1), number(nth * 3 + 2)],
        [number(nth * 2), number(nth * 2 + 1)],
    )
}

/// DM-14, KV-6: a count concurrent with the writer is correct for its revision, regardless of later
/// changes, published or not.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs readers on other threads")]
fn every_concurrent_count_is_of_one_revision() {
    const LAST: u64 = 3_900;
    let part = range(KEYS / 4, KEYS / 2);
    // The number of live keys at each revision, in the whole store and in `part`.
    let mut wanted = vec![(0_u64, 0_u64); 2];
    for main in 2..=LAST {
        let (mut all, mut in_part) = wanted[wanted.len() - 1];
        let (created, deleted) = changed_keys(main);
        let within = |number: &u32| part.contains(&key(*number));
        all += 1;
        in_part += created.iter().filter(|number| within(number)).count() as u64;
        in_part -= deleted.iter().filter(|number| within(number)).count() as u64;
        wanted.push((all, in_part));
    }
    let mut mvcc = Mvcc::new();
    let stop = AtomicBool::new(false);
    let start = Barrier::new(3);
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let reader = mvcc.reader();
            let stop = &stop;
            let start = &start;
            let wanted = &wanted;
            let part = &part;
            scope.spawn(move || {
                start.wait();
                let mut reads = thread;
                while !stop.load(Relaxed) || reads < 50 {
                    reads += 1;
                    let newest = reader.revision().get();
                    let past = Revision::new(newest.saturating_sub(reads % 40).max(1));
                    let at = (!reads.is_multiple_of(3)).then_some(past);
                    // An older revision may have been compacted meanwhile.
                    if let Ok((at, count)) = reader.count(&KeyRange::all(), at) {
                        assert_eq!(count, wanted[usize::try_from(at.get()).unwrap()].0, "at {at}");
                    }
                    if let Ok((at, count)) = reader.count(part, at) {
                        assert_eq!(count, wanted[usize::try_from(at.get()).unwrap()].1, "at {at}");
                    }
                }
            });
        }
        let _stop = StopOnDrop(&stop);
        start.wait();
        for main in 2..=LAST {
            let (created, deleted) = changed_keys(main);
            let mut write = mvcc.begin();
            for number in created {
                write.put(&key(number), b"", LeaseId::new(0));
            }
            for number in deleted {
                write.delete(&KeyRange::key(key(number)));
            }
            if main % 3 > 0 {
                mvcc.publish();
            }
            if main % 500 == 0 {
                mvcc.compact(Revision::new(main - 60)).unwrap();
            }
        }
        mvcc.publish();
    });
    mvcc.index.verify();
}

/// A copy can replace any version of a key, the newest or an older one.
#[test]
fn a_copy_replaces_its_record() {
    let mut mvcc = filled();
    for number in 0..50 {
        mvcc.begin().put(&key(number), b"again", LeaseId::new(0));
        mvcc.begin().put(&key(number), b"and again", LeaseId::new(0));
    }
    mvcc.publish();
    let pinned = mvcc.pin_history();
    let old: Vec<_> = pinned.records().cloned().collect();
    let mut pages = RecordPages::default();
    for old in &old {
        mvcc.index.relocate(&[MovedRecord { original: old.clone(), copy: pages.copy(old) }]);
    }
    mvcc.index.verify();
    for record in &old {
        let (_, found) = mvcc
            .index
            .read(Some(record.main()), |at| Ok(mvcc.index.get(record.key(), at)))
            .unwrap();
        let found = found.unwrap();
        assert_eq!(found.as_bytes(), record.as_bytes());
        assert!(!found.ptr_eq(record));
    }
}

/// A leaf that is full gives keys to its neighbors before it is split.
#[test]
fn leaves_are_mostly_full() {
    let ascending = (0..KEYS).collect();
    // 7,919 and the number of keys have no common factor, so this visits each key once.
    let mixed = (0..KEYS).map(|nth| nth * 7_919 % KEYS).collect();
    for (name, numbers, percent) in [("ascending", ascending, 90), ("mixed", mixed, 75)] {
        let index = KeyIndex::default();
        let numbers: Vec<u32> = numbers;
        for number in numbers {
            index.insert(&record(number, 2, Some(2)));
        }
        let leaves = index.verify();
        let full = KEYS as usize * 100 / (leaves * LEAF_SLOTS);
        assert!(full >= percent, "{name}: {leaves} leaves are {full} % full");
    }
}
