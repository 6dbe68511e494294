//! Matches a put against idle watchers of distinct ranges, and delivers it to the one that matches.
//!
//! The time includes the put, but not the compactions between the batches.

use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::{Bencher, BenchmarkId, Criterion};
use quorate::KeyRange;
use quorate::internals::{
    self, CursorOutput, EventCursor, Mvcc, Notifier, NotifyBudget, WatchHub, WatchSpec,
};

use crate::{compact, key, put};

const PUTS_PER_COMPACTION: u64 = 10_000;

pub(crate) fn run(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("watch");
    for watchers in [1, 1_000, 100_000] {
        group.bench_function(BenchmarkId::new("keys", watchers), |bench| {
            deliver(bench, watchers, KeyRange::key);
        });
        group.bench_function(BenchmarkId::new("prefixes", watchers), |bench| {
            deliver(bench, watchers, KeyRange::prefix);
        });
    }
}

fn deliver(bench: &mut Bencher<'_>, watchers: u64, range: fn(Vec<u8>) -> KeyRange) {
    let mut store = Mvcc::new();
    let hub = Arc::new(WatchHub::new(store.reader()));
    let watch = |key: Vec<u8>| {
        let spec = WatchSpec::new(range(key.clone()));
        let mut cursor = hub.open_cursor(&spec, Notifier::Own(Box::default()));
        // A watcher is idle after it has found nothing to read.
        cursor.poll(None);
        (key, cursor)
    };
    let mut watchers: Vec<_> = (0..watchers).map(key).map(watch).collect();
    let mut rng = fastrand::Rng::with_seed(0);
    bench.iter_custom(|iterations| {
        let mut spent = Duration::ZERO;
        for iteration in 1..=iterations {
            let chosen = rng.usize(..watchers.len());
            let (key, cursor) = &mut watchers[chosen];
            let begun = Instant::now();
            put(&mut store, key);
            let budget = NotifyBudget { records: usize::MAX, watchers: usize::MAX };
            hub.advance(internals::Instant::default(), budget, true);
            assert!(matches!(cursor.poll(None), CursorOutput::Events { .. }), "no event");
            cursor.poll(None);
            spent += begun.elapsed();
            if iteration % PUTS_PER_COMPACTION == 0 {
                compact(&mut store);
            }
        }
        spent
    });
}
