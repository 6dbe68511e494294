//! Prepares and runs the measurements, each with several numbers of callers.

use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::{Duration, Instant};

use quorate::{KeyRange, Revision, Store};

use crate::BoxResult;
use crate::args::{Compaction, LoadOptions};
use crate::callers::{CallerResults, Callers, FILLERS, LoadCaller, LoadWorkload, Window};
use crate::callers::{create_callers, fill, merge_results};
use crate::cluster::LoadCluster;
use crate::compare_and_set::{ContendedKey, ContendedTransact, OwnKeys, OwnKeysTransact};
use crate::histogram::LatencyHistogram;
use crate::locks::cycles::CycleLoad;
use crate::pacer::Pacer;
use crate::report::{MeasurementSummary, Meter, ResultRecord};
use crate::requests::RequestLoad;
use crate::single_calls::SingleCall;
use crate::steals::{PeriodUnion, StealDetector};
use crate::waiting::WaitingLoad;
use crate::watching::WatchPlan;
use crate::workloads::{CountWorkload, Deletes, Gets, Puts, RANGE, Ranges, deletable_key, key};

/// The number of callers that overwrite keys in the workload `load`.
const WRITERS: usize = 16;
/// The number of callers that write the same key.
const CONTENDING_CALLERS: usize = 16;
/// The time from the end of the warm-up to the start of the compaction.
const COMPACTION_DELAY: Duration = Duration::from_millis(100);
/// The time limit for a compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of callers that read while puts are sent at a fixed rate.
const READERS: usize = 16;
/// The rates of the background puts in `get-under-writes`, in puts per second.
const PUT_RATES: [u32; 3] = [100, 1000, 5000];

const PUT_CALLERS: [usize; 5] = [1, 16, 64, 256, 1024];
const READ_CALLERS: [usize; 4] = [1, 16, 64, 256];
const CAS_CALLERS: [usize; 3] = [1, 16, 64];
const WATCHERS: [usize; 3] = [1, 100, 1000];
/// The numbers of writers during a measurement of watchers.
const WATCH_WRITERS: [usize; 2] = [1, 64];
/// The number of idle watchers.
const IDLE_WATCHERS: usize = 10_000;
/// The minimum number of comparisons of the put rate with and without idle watchers.
const MIN_COMPARISONS: usize = 3;

/// A cluster with its callers.
pub(crate) struct Bench {
    pub(crate) options: LoadOptions,
    pub(crate) cluster: LoadCluster,
    pub(crate) callers: Callers,
    filled: bool,
}

impl Bench {
    pub(crate) fn open(options: &LoadOptions) -> BoxResult<Self> {
        let callers = Callers::start(options.callers)?;
        let cluster = LoadCluster::open(options, &callers)?;
        Ok(Self { options: options.clone(), cluster, callers, filled: false })
    }

    pub(crate) fn close(self) -> BoxResult<()> {
        self.cluster.remove()
    }

    pub(crate) fn run(&mut self, workload: &str) -> BoxResult<()> {
        if let Some(load) = CycleLoad::named(workload) {
            return self.lock_cycles(workload, load);
        }
        if let Some(load) = RequestLoad::named(workload) {
            return self.requests(workload, load);
        }
        if let Some(call) = SingleCall::named(workload) {
            return self.single_calls(workload, call);
        }
        match workload {
            "put" => self.puts(),
            "get-ser" => self.gets(true),
            "get-lin" => self.gets(false),
            "get-under-writes" => self.gets_under_writes(),
            "range" => self.ranges(),
            "count" => self.counts(),
            "txn-cas" => self.compare_and_sets(),
            "transact" => self.transacts(),
            "delete" => self.deletes(),
            "long-delete" => self.long_deletes(),
            "records" => self.records(),
            "load" => self.load(),
            "watch-same" => self.watches("watch-same", true, None),
            "watch-distinct" => self.watches("watch-distinct", false, None),
            "watch-same-paced" => self.watches("watch-same-paced", true, Some(self.options.rate)),
            "watch-distinct-paced" => {
                self.watches("watch-distinct-paced", false, Some(self.options.rate))
            }
            "watch-idle" => self.puts_with_idle_watchers(),
            "watch-late" => self.late_watchers(),
            "cache-read" => self.cache_reads(),
            "group-join" | "group-join-kept" => self.group_joins(workload),
            "lease" => self.leases(),
            "lease-expiry" => self.expiry(),
            "idle-sessions" => self.idle_sessions(),
            "mutex" => self.mutexes(),
            "jobs" => self.jobs(),
            "idle-jobs" => self.idle_jobs(),
            "failover" => self.failovers(),
            "soak" => self.soak(),
            "join" => self.joins(),
            "member-changes" => self.member_changes(),
            "resize" => self.resizes(),
            _ => match WaitingLoad::named(workload) {
                Some(load) => self.waiting(workload, load),
                None => Err(format!("unknown workload {workload}").into()),
            },
        }
    }

    fn puts(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        let workload = Arc::new(Puts { keys: self.options.keys });
        for concurrency in self.options.concurrency(&PUT_CALLERS) {
            for _ in 0..self.options.repeat {
                if self.options.compact == Compaction::Before {
                    self.compact()?;
                }
                self.measure("put", concurrency, &workload, || Ok(ResultRecord::new()))?;
            }
        }
        Ok(())
    }

    fn gets(&mut self, serializable: bool) -> BoxResult<()> {
        self.fill_once()?;
        let name = if serializable { "get-ser" } else { "get-lin" };
        for concurrency in self.options.concurrency(&READ_CALLERS) {
            self.repeat(name, concurrency, &self.reads(serializable))?;
        }
        Ok(())
    }

    fn reads(&self, serializable: bool) -> Arc<Gets> {
        let LoadOptions { keys, value_bytes, .. } = self.options;
        Arc::new(Gets { keys: 0..keys, serializable, value_bytes })
    }

    fn gets_under_writes(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        let stores = self.cluster.stores()?;
        let store = stores.first().ok_or("there is no member to write to")?;
        for (serializable, name) in
            [(true, "get-ser-under-writes"), (false, "get-lin-under-writes")]
        {
            let rates = PUT_RATES.iter().flat_map(|rate| repeat_n(*rate, self.options.repeat));
            for rate in rates {
                let pace = Arc::new(Pacer::default());
                let LoadOptions { keys, value_bytes, .. } = self.options;
                thread::scope(|scope| {
                    scope.spawn(|| pace.run(rate, &self.callers, store, keys, value_bytes));
                    let begun = Instant::now();
                    let reads = self.reads(serializable);
                    let result = self.measure(name, READERS, &reads, || {
                        let mut extra_fields = ResultRecord::new();
                        let span = begun.elapsed().as_secs_f64();
                        extra_fields.set("offered_puts_per_s", rate);
                        extra_fields.set("puts_per_s", pace.done() as f64 / span);
                        extra_fields.set("failed_puts", pace.failed());
                        Ok(extra_fields)
                    });
                    pace.stop();
                    result
                })?;
            }
        }
        Ok(())
    }

    fn ranges(&mut self) -> BoxResult<()> {
        let keys = self.options.keys;
        if keys < 2 * RANGE {
            return Err("the workload range requires --keys 2000 or more".into());
        }
        self.fill_once()?;
        for concurrency in [1, 16] {
            for (serializable, name) in [(true, "range1000-ser"), (false, "range1000-lin")] {
                let workload = Arc::new(Ranges { keys, serializable, open_end: false });
                self.repeat(name, concurrency, &workload)?;
            }
        }
        let workload = Arc::new(Ranges { keys, serializable: true, open_end: true });
        self.repeat("range1000-limit-openend-ser", 1, &workload)
    }

    fn counts(&mut self) -> BoxResult<()> {
        let keys = self.options.keys;
        if keys < 2 * RANGE {
            return Err("the workload count requires --keys 2000 or more".into());
        }
        self.fill_once()?;
        let all = format!("count-prefix-{keys}");
        for (name, counts_subrange) in [(all.as_str(), false), ("count-range-1000", true)] {
            let workload = Arc::new(CountWorkload { keys, counts_subrange });
            self.repeat(name, 1, &workload)?;
        }
        Ok(())
    }

    fn compare_and_sets(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        for concurrency in self.options.concurrency(&CAS_CALLERS) {
            self.repeat("txn-cas", concurrency, &Arc::new(OwnKeys))?;
        }
        for _ in 0..self.options.repeat {
            let workload = Arc::new(ContendedKey::default());
            self.measure("txn-cas-contended", CONTENDING_CALLERS, &workload, || {
                Ok(attempts_record(&workload))
            })?;
        }
        for _ in 0..self.options.repeat {
            let workload = Arc::new(ContendedTransact::default());
            self.measure("transact-contended", CONTENDING_CALLERS, &workload, || {
                Ok(attempts_record(&workload.0))
            })?;
        }
        Ok(())
    }

    fn transacts(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        for concurrency in self.options.concurrency(&CAS_CALLERS) {
            self.repeat("transact", concurrency, &Arc::new(OwnKeysTransact))?;
        }
        Ok(())
    }

    fn deletes(&mut self) -> BoxResult<()> {
        let seconds = (self.options.span + self.options.warm).as_secs() + 1;
        for concurrency in self.options.concurrency(&READ_CALLERS) {
            for _ in 0..self.options.repeat {
                // Create more keys than can be deleted during the measurement.
                let count = seconds * if concurrency < 16 { 12_000 } else { 200_000 };
                self.fill(count, deletable_key)?;
                let workload = Arc::new(Deletes { count, next: AtomicU64::new(0) });
                self.measure("delete", concurrency, &workload, || Ok(ResultRecord::new()))?;
                if let Some(store) = self.cluster.stores()?.first() {
                    store.delete(KeyRange::prefix("del/")).wait()?;
                }
                self.compact()?;
            }
        }
        Ok(())
    }

    /// Writes many keys and measures memory, disk, puts, compactions, a count and a restart.
    fn load(&mut self) -> BoxResult<()> {
        let count = self.options.load;
        let meter = Meter::start(&self.cluster);
        let (results, elapsed) = self.fill(count, key)?;
        let mut extra_fields = ResultRecord::new();
        extra_fields.set("puts_per_txn", 1);
        extra_fields.seconds("load_s", elapsed);
        let latencies = Some(&results.latencies);
        let mut summary = MeasurementSummary {
            workload: "load",
            concurrency: FILLERS,
            ops: count,
            elapsed,
            latencies,
        };
        meter.emit(&self.cluster, &self.options, &summary, extra_fields);

        thread::sleep(Duration::from_secs(2));
        let meter = Meter::start(&self.cluster);
        summary = MeasurementSummary { workload: "after-load", concurrency: 0, ops: 0, ..summary };
        summary.latencies = None;
        meter.emit(&self.cluster, &self.options, &summary, self.cluster.disk());

        self.options.keys = count;
        self.filled = true;
        let puts = Arc::new(Puts { keys: count });
        for _ in 0..self.options.repeat {
            self.measure_puts_without_disk("put-at-load", &puts, || Ok(ResultRecord::new()))?;
        }
        for _ in 0..self.options.repeat {
            self.put_during_compaction("put-during-compaction", &puts)?;
        }
        // Repeat the measurement with as many old versions as there are keys.
        let full = format!("put-during-compaction-{count}");
        for _ in 0..self.options.repeat {
            self.fill(count, key)?;
            self.put_during_compaction(&full, &puts)?;
        }
        let all = Arc::new(CountWorkload { keys: count, counts_subrange: false });
        self.repeat("count-prefix-load", 1, &all)?;
        self.reopen()
    }

    /// Measures puts during a compaction of all old versions, which starts after the warm-up.
    fn put_during_compaction(&self, name: &str, puts: &Arc<Puts>) -> BoxResult<()> {
        let stores = self.cluster.stores()?;
        let store = stores.first().ok_or("there is no member to compact")?;
        let old = self.cluster.old_versions();
        thread::scope(|scope| {
            let compaction = scope.spawn(|| -> quorate::Result<(Revision, Duration)> {
                thread::sleep(self.options.warm + COMPACTION_DELAY);
                let begun = Instant::now();
                Ok((compact(store)?, begun.elapsed()))
            });
            let rate = self.measure_puts_without_disk(name, puts, || {
                let ended = compaction.join().map_err(|_| "the compaction panicked")?;
                let (revision, elapsed) = ended?;
                let mut extra_fields = ResultRecord::new();
                extra_fields.set("old_versions", old);
                extra_fields.set("compacted_to", revision.get());
                extra_fields.seconds("compaction_s", elapsed);
                let pause = self.cluster.longest_gc_step();
                extra_fields.set("removal_pause_us", pause.as_secs_f64() * 1e6);
                Ok(extra_fields)
            });
            rate?;
            Ok(())
        })
    }

    fn reopen(&mut self) -> BoxResult<()> {
        for _ in 0..self.options.repeat {
            let meter = Meter::start(&self.cluster);
            let begun = Instant::now();
            self.cluster.stop()?;
            let mut extra_fields = ResultRecord::new();
            extra_fields.seconds("stop_s", begun.elapsed());
            let begun = Instant::now();
            extra_fields.seconds("start_returned_s", self.cluster.start()?);
            extra_fields.seconds("ready_s", begun.elapsed());
            let stores = self.cluster.stores()?;
            let store = stores.first().ok_or("there is no member to read from")?;
            let kv = store.get(key(1)).serializable().wait()?.kv;
            extra_fields.seconds("first_serializable_s", begun.elapsed());
            if kv.is_none() {
                return Err("a key is missing after the restart".into());
            }
            store.get(key(1)).wait()?;
            extra_fields.seconds("first_linearizable_s", begun.elapsed());
            let elapsed = begun.elapsed();
            store.put(key(1), "x").wait()?;
            extra_fields.seconds("first_put_s", begun.elapsed());
            let summary = MeasurementSummary {
                workload: "reopen",
                concurrency: 1,
                ops: 1,
                elapsed,
                latencies: None,
            };
            meter.emit(&self.cluster, &self.options, &summary, extra_fields);
        }
        Ok(())
    }

    fn watches(
        &self,
        workload: &'static str,
        is_same_key: bool,
        rate: Option<f64>,
    ) -> BoxResult<()> {
        let writing = match rate {
            Some(_) => vec![1],
            None => self.options.concurrency(&WATCH_WRITERS),
        };
        for watchers in self.options.watchers(&WATCHERS) {
            for writers in writing.iter().copied() {
                for _ in 0..self.options.repeat {
                    for streams in self.options.streams.iter().copied() {
                        let plan =
                            WatchPlan { workload, is_same_key, watchers, streams, writers, rate };
                        self.with_chosen_stores(|stores| self.watch(plan, stores))?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Compares the rates of puts with and without many idle watchers.
    ///
    /// The two measurements alternate, so that other load on the machine affects both.
    fn puts_with_idle_watchers(&mut self) -> BoxResult<()> {
        self.fill_once()?;
        let puts = Arc::new(Puts { keys: self.options.keys });
        for watchers in self.options.watchers(&[IDLE_WATCHERS]) {
            for concurrency in self.options.concurrency(&WATCH_WRITERS) {
                let mut ratios = Vec::new();
                for pair in 0..self.options.repeat.max(MIN_COMPARISONS) {
                    let mut rates = [0.0; 2];
                    // Alternate which measurement of the pair runs first.
                    for turn in 0..2 {
                        let with_watchers = (turn + pair) % 2;
                        let idle = self.start_idle_watchers(watchers * with_watchers)?;
                        let mut extra_fields = ResultRecord::new();
                        extra_fields.set("watchers", watchers * with_watchers);
                        let rate =
                            self.measure("watch-idle", concurrency, &puts, || Ok(extra_fields))?;
                        idle.end()?;
                        if let Some(position) = rates.get_mut(with_watchers) {
                            *position = rate;
                        }
                    }
                    let [without, with] = rates;
                    ratios.push(with / without);
                }
                ratios.sort_unstable_by(f64::total_cmp);
                let mut record = ResultRecord::new();
                record.set("peer", "quorate");
                record.set("members", self.cluster.members());
                record.set("workload", "watch-idle-ratio");
                record.set("concurrency", concurrency);
                record.set("watchers", watchers);
                record.set("ratio_min", ratios.first().copied());
                record.set("ratio", ratios.get(ratios.len() / 2).copied());
                record.set("ratio_max", ratios.last().copied());
                record.print();
            }
        }
        Ok(())
    }

    /// Writes the keys that the workloads read and overwrite, unless they exist already.
    pub(crate) fn fill_once(&mut self) -> BoxResult<()> {
        if !self.filled {
            self.fill(self.options.keys, key)?;
            self.filled = true;
        }
        Ok(())
    }

    pub(crate) fn fill(
        &self,
        count: u64,
        name: fn(u64) -> Vec<u8>,
    ) -> BoxResult<(CallerResults, Duration)> {
        fill(&self.callers, self.create_callers(FILLERS)?, count, name)
    }

    /// Compacts the store at the current revision.
    pub(crate) fn compact(&self) -> BoxResult<()> {
        if let Some(store) = self.cluster.stores()?.first() {
            compact(store)?;
        }
        Ok(())
    }

    pub(crate) fn create_callers(&self, concurrency: usize) -> BoxResult<Vec<LoadCaller>> {
        Ok(create_callers(&self.cluster.stores()?, concurrency, self.options.value_bytes))
    }

    /// Runs a measurement `--repeat` times.
    pub(crate) fn repeat<W: LoadWorkload>(
        &self,
        name: &str,
        concurrency: usize,
        workload: &Arc<W>,
    ) -> BoxResult<()> {
        for _ in 0..self.options.repeat {
            self.measure(name, concurrency, workload, || Ok(ResultRecord::new()))?;
        }
        Ok(())
    }

    /// Runs one measurement: callers in a closed loop, after a warm-up.
    ///
    /// Prints its JSON line, and returns the number of operations per second.
    pub(crate) fn measure<W: LoadWorkload>(
        &self,
        name: &str,
        concurrency: usize,
        workload: &Arc<W>,
        extra_fields: impl FnOnce() -> BoxResult<ResultRecord>,
    ) -> BoxResult<f64> {
        self.measure_in(self.window(), name, self.create_callers(concurrency)?, workload, |_| {
            extra_fields()
        })
    }

    fn window(&self) -> Window {
        let LoadOptions { warm, span, rest, .. } = self.options;
        Window::new(Instant::now() + warm, span).with_pause(rest)
    }

    /// Measures puts like `measure`, and also reports latencies without disk and hypervisor time.
    ///
    /// - The `apart_` fields exclude the time that the logs of the members spend in disk calls.
    /// - `log_max_us` is the longest disk call of a log.
    /// - `away_s` is the total time during which the hypervisor had taken a processor away.
    /// - `own_max_us` is the highest put latency after subtracting both kinds of time.
    fn measure_puts_without_disk(
        &self,
        name: &str,
        puts: &Arc<Puts>,
        extra_fields: impl FnOnce() -> BoxResult<ResultRecord>,
    ) -> BoxResult<f64> {
        let log = self.cluster.log();
        log.begin();
        let steal_detector = StealDetector::start();
        let window = self.window().with_periods();
        let start = window.start;
        let writers = self.options.concurrency(&[WRITERS]).first().copied().unwrap_or(WRITERS);
        self.measure_in(window, name, self.create_callers(writers)?, puts, |results| {
            let steals = steal_detector.end();
            let calls = log.end();
            let counted = calls.iter().filter(|(begun, _)| *begun >= start);
            let slowest = counted.map(|(begun, ended)| *ended - *begun).max().unwrap_or_default();
            let steals_and_calls = PeriodUnion::new([steals.as_slice(), &calls].concat());
            let steals = PeriodUnion::new(steals);
            let calls = PeriodUnion::new(calls);
            let mut without_disk = LatencyHistogram::new();
            for span in &results.periods {
                without_disk.add(calls.uncovered(*span));
            }
            let own = results
                .periods
                .iter()
                .map(|span| steals_and_calls.uncovered(*span))
                .max()
                .unwrap_or_default();
            let mut extra_fields = extra_fields()?;
            extra_fields.set("apart_p50_us", without_disk.quantile_us(0.5));
            extra_fields.set("apart_p99_us", without_disk.quantile_us(0.99));
            extra_fields.set("apart_p999_us", without_disk.quantile_us(0.999));
            extra_fields.set("apart_max_us", without_disk.max_us());
            extra_fields.set("own_max_us", own.as_secs_f64() * 1e6);
            extra_fields.seconds("away_s", steals.total());
            extra_fields.set("log_max_us", slowest.as_secs_f64() * 1e6);
            Ok(extra_fields)
        })
    }

    pub(crate) fn measure_in<W: LoadWorkload>(
        &self,
        window: Window,
        name: &str,
        load_callers: Vec<LoadCaller>,
        workload: &Arc<W>,
        extra_fields: impl FnOnce(&CallerResults) -> BoxResult<ResultRecord>,
    ) -> BoxResult<f64> {
        let start = window.start;
        let concurrency = load_callers.len();
        let window = Arc::new(window);
        let receiver = self.callers.run(load_callers, &window, workload);
        thread::sleep(start.saturating_duration_since(Instant::now()));
        let meter = Meter::start(&self.cluster);
        let results = merge_results(receiver.iter());
        let mut extra_fields = extra_fields(&results)?;
        if results.errors > 0 {
            extra_fields.set("errors", results.errors);
            extra_fields.set("first_error", results.first_error.clone());
        }
        let elapsed = results.last.map_or(self.options.span, |last| last - start);
        let ops = results.latencies.total();
        let latencies = Some(&results.latencies);
        let summary = MeasurementSummary { workload: name, concurrency, ops, elapsed, latencies };
        meter.emit(&self.cluster, &self.options, &summary, extra_fields);
        Ok(ops as f64 / elapsed.as_secs_f64())
    }
}

/// Compacts the store at the current revision, and waits until garbage collection is complete.
pub(crate) fn compact(store: &Store) -> quorate::Result<Revision> {
    let revision = store.get(key(0)).wait()?.header.revision;
    match store.compact(revision).physical().timeout(COMPACTION_TIMEOUT).wait() {
        // Ignore a "compacted" error: after a large delete, automatic compaction may run first.
        Err(error) if !error.is_compacted() => Err(error),
        _ => Ok(revision),
    }
}

fn attempts_record(workload: &ContendedKey) -> ResultRecord {
    let mut extra_fields = ResultRecord::new();
    extra_fields.set("tries_per_success", workload.tries_per_success());
    extra_fields
}
