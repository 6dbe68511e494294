//! Compares the index of the store with the standard library's `BTreeMap`.
//!
//! Both data structures contain a million keys of 32 bytes with values of 256 bytes and the same
//! metadata ([`MapEntry`]), inserted in the same random order. The map has only one version of each
//! key, and supports only one thread.

use std::cell::{LazyCell, RefCell};
use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use quorate::KeyRange;
use quorate::internals::{Mvcc, Query};

use crate::{VALUE, compact, key, put, scramble};

const KEYS: u64 = 1_000_000;
/// The number of operations in a batch. The cleanup after each batch is not measured.
///
/// Each batch inserts different keys. The keys of earlier batches are still in the processor
/// caches, so inserting them again would be faster.
const BATCH_KEYS: u64 = 10_000;

/// The value of a key in the map, with the same metadata as a record of the store.
#[derive(Clone)]
#[allow(dead_code, reason = "some fields are only stored")]
struct MapEntry {
    create: u64,
    modified: u64,
    version: u64,
    lease: u64,
    value: Bytes,
}

/// A map with the same operations as the store, but without history.
#[derive(Default)]
struct VersionedMap {
    keys: BTreeMap<Bytes, MapEntry>,
    revision: u64,
}

impl VersionedMap {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.revision += 1;
        let value = Bytes::copy_from_slice(value);
        let entry = self.keys.entry(Bytes::copy_from_slice(key)).or_insert(MapEntry {
            create: self.revision,
            modified: 0,
            version: 0,
            lease: 0,
            value: Bytes::new(),
        });
        entry.modified = self.revision;
        entry.version += 1;
        entry.value = value;
    }
}

/// Returns a random existing key, which differs from call to call.
fn nth_key(nth: &mut u64) -> Vec<u8> {
    *nth += 1;
    key(scramble(*nth) % KEYS)
}

/// The data structures are filled at their first use, so that other benchmarks start at once.
type Lazy<T> = LazyCell<RefCell<T>>;

pub(crate) fn run(criterion: &mut Criterion) {
    let map: Lazy<VersionedMap> = LazyCell::new(|| {
        let mut map = VersionedMap::default();
        for number in 0..KEYS {
            map.put(&key(number), &VALUE);
        }
        RefCell::new(map)
    });
    let store: Lazy<Mvcc> = LazyCell::new(|| {
        let mut store = Mvcc::new();
        for number in 0..KEYS {
            put(&mut store, &key(number));
        }
        RefCell::new(store)
    });
    for benchmark in [get, range, count, insert, update] {
        benchmark(criterion, &map, &store);
    }
}

fn get(criterion: &mut Criterion, map: &Lazy<VersionedMap>, store: &Lazy<Mvcc>) {
    let mut group = criterion.benchmark_group("index/get");
    let mut nth = 0;
    group.bench_function("map", |bench| {
        let map = map.borrow();
        bench.iter_batched(
            || nth_key(&mut nth),
            |key| black_box(map.keys.get(key.as_slice()).cloned()),
            BatchSize::NumIterations(1000),
        );
    });
    group.bench_function("mvcc", |bench| {
        let reader = store.borrow().reader();
        bench.iter_batched(
            || nth_key(&mut nth),
            |key| black_box(reader.get(&key, None).unwrap()),
            BatchSize::NumIterations(1000),
        );
    });
}

fn range(criterion: &mut Criterion, map: &Lazy<VersionedMap>, store: &Lazy<Mvcc>) {
    let mut group = criterion.benchmark_group("index/range-1000");
    group.throughput(Throughput::Elements(1000));
    let mut nth = 0;
    group.bench_function("map", |bench| {
        let map = map.borrow();
        bench.iter_batched(
            || Bytes::from(nth_key(&mut nth)),
            |start| {
                let found = map.keys.range(start..).take(1000);
                black_box(found.map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>())
            },
            BatchSize::SmallInput,
        );
    });
    group.bench_function("mvcc", |bench| {
        let reader = store.borrow().reader();
        bench.iter_batched(
            || Query { limit: 1000, ..Query::of_data(KeyRange::from(nth_key(&mut nth)..)) },
            |query| black_box(reader.query(&query).unwrap()),
            BatchSize::SmallInput,
        );
    });
}

fn count(criterion: &mut Criterion, map: &Lazy<VersionedMap>, store: &Lazy<Mvcc>) {
    let mut group = criterion.benchmark_group("index/count-100000");
    group.bench_function("mvcc", |bench| {
        let reader = store.borrow().reader();
        let query = Query { count_only: true, ..Query::of_data(KeyRange::prefix("dir3/")) };
        let count = || reader.query(black_box(&query)).unwrap().count;
        assert_eq!(count(), KEYS / 10, "the prefix must contain a tenth of the keys");
        bench.iter(count);
    });
    group.sample_size(10).bench_function("map", |bench| {
        let map = map.borrow();
        let start = Bytes::from_static(b"dir3/");
        let end = Bytes::from_static(b"dir30");
        bench.iter(|| map.keys.range(start.clone()..end.clone()).count());
    });
}

/// Measures inserts of new keys. Deletes them again with `clear`, which is not measured.
fn time_inserts(
    iterations: u64,
    mut insert: impl FnMut(&[u8]),
    mut clear: impl FnMut(&[Vec<u8>]),
) -> Duration {
    static NEXT: AtomicU64 = AtomicU64::new(KEYS);
    let mut spent = Duration::ZERO;
    let mut left = iterations;
    while left > 0 {
        let now = left.min(BATCH_KEYS);
        let first = NEXT.fetch_add(now, Relaxed);
        let fresh: Vec<_> = (first..first + now).map(key).collect();
        let begun = Instant::now();
        for key in &fresh {
            insert(key);
        }
        spent += begun.elapsed();
        clear(&fresh);
        left -= now;
    }
    spent
}

fn insert(criterion: &mut Criterion, map: &Lazy<VersionedMap>, store: &Lazy<Mvcc>) {
    let mut group = criterion.benchmark_group("index/insert");
    group.bench_function("map", |bench| {
        let map = LazyCell::force(map);
        bench.iter_custom(|iterations| {
            time_inserts(
                iterations,
                |key| map.borrow_mut().put(key, &VALUE),
                |fresh| {
                    for key in fresh {
                        map.borrow_mut().keys.remove(&key[..]);
                    }
                },
            )
        });
    });
    group.bench_function("mvcc", |bench| {
        let store = LazyCell::force(store);
        let clear = |fresh: &[Vec<u8>]| {
            let mut store = store.borrow_mut();
            for key in fresh {
                store.begin().delete(&KeyRange::key(key.clone()));
            }
            // A compaction keeps the tombstones at its own revision.
            put(&mut store, b"last");
            compact(&mut store);
        };
        bench.iter_custom(|iterations| {
            time_inserts(iterations, |key| put(&mut store.borrow_mut(), key), clear)
        });
    });
}

fn update(criterion: &mut Criterion, map: &Lazy<VersionedMap>, store: &Lazy<Mvcc>) {
    let mut group = criterion.benchmark_group("index/update");
    let mut nth = 0;
    group.bench_function("map", |bench| {
        let mut map = map.borrow_mut();
        bench.iter_batched(
            || nth_key(&mut nth),
            |key| map.put(&key, &VALUE),
            BatchSize::NumIterations(1000),
        );
    });
    // Between the batches, the history is compacted, which is not measured.
    group.bench_function("mvcc", |bench| {
        let mut store = store.borrow_mut();
        bench.iter_custom(|iterations| {
            let mut spent = Duration::ZERO;
            let mut left = iterations;
            while left > 0 {
                let now = left.min(BATCH_KEYS);
                let keys: Vec<_> = (0..now).map(|_| nth_key(&mut nth)).collect();
                let begun = Instant::now();
                for key in &keys {
                    put(&mut store, key);
                }
                spent += begun.elapsed();
                compact(&mut store);
                left -= now;
            }
            spent
        });
    });
}
