//! Measures the calls of a control plane on `--keys` typed records, one call at a time.
//!
//! A record has about 100 bytes, and ten records have the same worker. Each call is repeated for
//! `--seconds`, and at least three times. A takeover is a campaign and the first call of a
//! controller for each record, on a cache that is open already.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_executor::block_on;
use quorate::typed::{TypedCache, TypedStore};
use quorate::{Error, Store};
use serde::{Deserialize, Serialize};

use crate::BoxResult;
use crate::bench::Bench;
use crate::report::ResultRecord;

const TIMEOUT: Duration = Duration::from_secs(120);
const PAGE_RECORDS: usize = 500;

#[derive(Serialize, Deserialize)]
struct Task {
    command: String,
    worker: String,
    tries: u32,
}

fn key(number: usize) -> String {
    format!("task-{number:07}")
}

fn worker(number: usize) -> String {
    format!("worker-{}", number / 10)
}

fn expect_count(found: usize, expected: usize) -> BoxResult<()> {
    if found == expected {
        Ok(())
    } else {
        Err(format!("found {found} of {expected} records").into())
    }
}

impl Bench {
    pub(crate) fn records(&self) -> BoxResult<()> {
        let count = usize::try_from(self.options.keys)?;
        if count < 2 * PAGE_RECORDS {
            return Err(format!("records needs --keys {} or more", 2 * PAGE_RECORDS).into());
        }
        let tasks = self.cluster.stores()?[0].scoped("tasks/").typed::<Task>();
        let command = "backup --source /srv/data --target archive";
        for numbers in Vec::from_iter(0..count).chunks(100) {
            let task = |number| Task { command: command.into(), worker: worker(number), tries: 0 };
            let puts = numbers.iter().map(|&number| tasks.put(key(number), task(number)));
            tasks.store().txn().then(Vec::from_iter(puts)).wait()?;
        }
        self.with_chosen_stores(|stores| {
            let store = &stores[0];
            let tasks = store.scoped("tasks/").typed::<Task>();
            self.time_record_calls(store, &tasks, count)?;
            self.time_cache_calls(store, &tasks, count)
        })
    }

    fn time_record_calls(
        &self,
        store: &Store,
        tasks: &TypedStore<Task>,
        count: usize,
    ) -> BoxResult<()> {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut any_key = || key(rng.usize(..count));
        self.time("update", || {
            Ok(tasks.update(any_key(), |task| task.tries += 1).wait().map(drop)?)
        })?;
        self.time("update without a change", || {
            Ok(tasks.update(any_key(), |_| ()).wait().map(drop)?)
        })?;

        let sums = store.scoped("sums/").typed::<usize>();
        for (name, limit) in [("transact, first record", 1), ("transact, all records", count)] {
            self.time(name, || {
                let sum = store.transact(async |tx| {
                    let found = tasks.within(tx).range(..).limit(limit).await?.len();
                    sums.within(tx).put("tasks", found).map(|()| found)
                });
                expect_count(sum.timeout(TIMEOUT).wait()?.value, limit)
            })?;
        }

        let page = || tasks.range(..).limit(PAGE_RECORDS);
        let cursor = page().wait()?.next;
        self.time("next page", || {
            expect_count(page().after(cursor.clone()).wait()?.kvs.len(), PAGE_RECORDS)
        })?;
        self.time("chunks, all records", || {
            let chunks = tasks.chunks(..).wait()?.into_iter();
            expect_count(chunks.map(|chunk| Ok(chunk?.len())).sum::<BoxResult<_>>()?, count)
        })?;
        self.time("wait_for_version", || {
            Ok(store.wait_for_version(env!("CARGO_PKG_VERSION")).wait()?)
        })
    }

    fn time_cache_calls(
        &self,
        store: &Store,
        tasks: &TypedStore<Task>,
        count: usize,
    ) -> BoxResult<()> {
        let open_cache = || tasks.cache(..).timeout(TIMEOUT).wait();
        self.time("open a cache", || expect_count(open_cache()?.len()?, count))?;
        let cache = open_cache()?;
        let new_index = || cache.index(|task| [task.worker.clone()]).wait();
        self.time("create an index", || expect_count(new_index()?.count(&worker(0))?, 10))?;

        let by_worker = new_index()?;
        let mut rng = fastrand::Rng::with_seed(7);
        let mut any_worker = || worker(rng.usize(..count / 10 * 10));
        self.time("look up ten records", || expect_count(by_worker.get(&any_worker())?.len(), 10))?;
        self.time("find ten records without an index", || {
            let wanted = any_worker();
            let all = cache.range(..)?.into_iter().flatten();
            expect_count(all.filter(|task| task.value.worker == wanted).count(), 10)
        })?;
        self.time("put elsewhere", || Ok(store.put("other", "").wait().map(drop)?))?;
        self.time("put elsewhere, and catch up", || {
            store.put("other", "").wait()?;
            Ok(cache.catch_up().wait().map(drop)?)
        })?;
        self.time("takeover", || take_over(store, &cache, count))
    }

    /// Repeats a call, and prints its median time and its log entries.
    fn time(&self, name: &str, mut call: impl FnMut() -> BoxResult<()>) -> BoxResult<()> {
        let leader = self.cluster.node(self.cluster.leader()?)?;
        let last_index = || leader.status().raft.last_index.get();
        let first_index = last_index();
        let end = Instant::now() + self.options.span;
        let mut times = Vec::new();
        while times.len() < 3 || Instant::now() < end {
            let began = Instant::now();
            call().map_err(|error| format!("{name}: {error}"))?;
            times.push(began.elapsed());
        }
        times.sort();

        let mut record = ResultRecord::new();
        record.set("workload", "records");
        record.set("call", name);
        record.set("keys", self.options.keys);
        record.set_arrangement(&self.options);
        record.set("median_us", times[times.len() / 2].as_secs_f64() * 1e6);
        record.set("entries_per_call", (last_index() - first_index) as f64 / times.len() as f64);
        record.print();
        Ok(())
    }
}

/// Wins a new election, and reconciles all records once. The leadership ends in the background.
fn take_over(store: &Store, cache: &TypedCache<Task>, count: usize) -> BoxResult<()> {
    let leadership =
        store.election(format!("scheduler-{}", store.header()?.revision)).campaign("").wait()?;
    let calls = AtomicUsize::new(0);
    let (done, mut is_done) = tokio::sync::mpsc::unbounded_channel();
    let controller = cache.reconcile(leadership.store(), async |task| {
        if task.value().is_some() && calls.fetch_add(1, Ordering::Relaxed) + 1 == count {
            // The receiver outlives the controller.
            let _ = done.send(());
        }
        Ok::<_, Error>(())
    });
    block_on(async {
        tokio::select! {
            ended = controller => Err(format!("the controller has ended: {ended:?}").into()),
            _ = is_done.recv() => Ok(()),
        }
    })
}
