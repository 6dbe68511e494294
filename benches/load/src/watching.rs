//! Measures watchers during writes: the number of events and their latency.
//!
//! The value of each put contains its start time, from which the consumer of the event computes the
//! latency. The revisions must increase, and at the end the number of events must be correct.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use quorate::kv::{Put, PutResponse};
use quorate::watch::{WatchBatch, WatchCanceller, WatchEnd, WatchSet, WatchUpdate, Watcher};
use quorate::{Store, WatchId};

use crate::BoxResult;
use crate::args::WriterKind;
use crate::bench::Bench;
use crate::callers::Callers;
use crate::histogram::LatencyHistogram;
use crate::report::{MeasurementSummary, Meter, ResultRecord};
use crate::workloads::{numbered, watched_key};

/// The time limit for the last events after the writers have stopped.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(20);
/// The key that all watchers watch in the `watch-same` workloads.
const SHARED_KEY: &[u8] = b"watch/one";
/// A put of this key ends the tasks that read watch sets.
const STOP_KEY: &[u8] = b"watch/stop";
/// The id of the watcher of [`STOP_KEY`] in each set.
const STOP_ID: WatchId = WatchId::new(u64::MAX);
/// The size of the start time in a value.
const TIMESTAMP_BYTES: usize = 8;

/// The options of a measurement.
#[derive(Clone, Copy)]
pub(crate) struct WatchPlan {
    pub(crate) workload: &'static str,
    /// Whether all watchers watch the same key.
    pub(crate) is_same_key: bool,
    pub(crate) watchers: usize,
    /// The number of watch sets, each read by one task. If 0, each watcher has its own task.
    pub(crate) streams: usize,
    pub(crate) writers: usize,
    /// Puts per second of the only writer. `None` means a closed loop.
    pub(crate) rate: Option<f64>,
}

/// The state that all tasks share. Times are in nanoseconds since `epoch`.
struct MeasurementState {
    plan: WatchPlan,
    epoch: Instant,
    /// Puts that start before `from` are part of the warm-up. No put starts after `to`.
    from: u64,
    to: u64,
    /// The number of events that all watchers together have received.
    received: AtomicU64,
}

/// The watchers that one task reads.
enum EventSource {
    One(Watcher),
    /// The ids of the watchers are 0, 1, and so on.
    Many(WatchSet),
}

/// The time at which the response or the event of a revision arrived. Sorts by the revision.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RevisionTime {
    revision: u64,
    /// The nanoseconds since the epoch of the measurement.
    at: u64,
}

/// The events that one task has received.
struct ReceivedEvents {
    latencies: LatencyHistogram,
    /// The revisions and times of the events, without the warm-up. Empty in `watch-same`.
    times: Vec<RevisionTime>,
    /// The last revision of each watcher.
    last: Vec<u64>,
    error: Option<String>,
}

/// The puts of one writer.
struct WriterResults {
    latencies: LatencyHistogram,
    /// The revisions and times of the responses, without the warm-up.
    times: Vec<RevisionTime>,
    /// The number of puts, including the warm-up.
    puts: u64,
    error: Option<String>,
}

struct TimedWriter {
    store: Store,
    state: Arc<MeasurementState>,
    random: fastrand::Rng,
    value_bytes: usize,
    written: WriterResults,
}

impl MeasurementState {
    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl WatchPlan {
    fn key(&self, at: u64) -> Vec<u8> {
        if self.is_same_key { SHARED_KEY.to_vec() } else { watched_key(at) }
    }
}

impl EventSource {
    async fn next(&mut self) -> Option<Result<WatchUpdate, WatchEnd>> {
        match self {
            Self::One(watcher) => watcher.next().await.map(single_update),
            Self::Many(set) => set.next().await,
        }
    }

    /// Returns the canceller of a single watcher, or `None` for a watch set.
    ///
    /// The task that reads a watch set is stopped by a put of [`STOP_KEY`] instead.
    fn canceller(&self) -> Option<WatchCanceller> {
        match self {
            Self::One(watcher) => Some(watcher.canceller()),
            Self::Many(_) => None,
        }
    }

    fn wait(&mut self) -> Option<Result<WatchUpdate, WatchEnd>> {
        match self {
            Self::One(watcher) => watcher.next().wait().map(single_update),
            Self::Many(set) => set.next().wait(),
        }
    }
}

/// Converts a batch of a single watcher to the type that a watch set returns.
fn single_update(received: Result<WatchBatch, WatchEnd>) -> Result<WatchUpdate, WatchEnd> {
    received.map(|batch| WatchUpdate::Batch(WatchId::new(0), batch))
}

impl ReceivedEvents {
    fn new() -> Self {
        Self {
            latencies: LatencyHistogram::new(),
            times: Vec::new(),
            last: Vec::new(),
            error: None,
        }
    }

    /// Records a result of a watcher. Returns whether to continue.
    fn record_result(
        &mut self,
        state: &MeasurementState,
        received: Option<Result<WatchUpdate, WatchEnd>>,
    ) -> bool {
        match received {
            Some(Ok(WatchUpdate::Batch(STOP_ID, _)) | Err(WatchEnd::Cancelled)) | None => false,
            Some(Ok(WatchUpdate::Batch(id, batch))) => {
                self.record_batch(state, id, &batch);
                true
            }
            Some(other) => {
                self.error.get_or_insert(format!("{other:?}"));
                false
            }
        }
    }

    fn record_batch(&mut self, state: &MeasurementState, id: WatchId, batch: &WatchBatch) {
        let now = state.now();
        let id = usize::try_from(id.get()).unwrap_or(usize::MAX);
        if self.last.len() <= id {
            self.last.resize(id + 1, 0);
        }
        let Some(last) = self.last.get_mut(id) else { return };
        for event in batch {
            let revision = event.revision().get();
            let timestamp = event.kv().value().first_chunk::<TIMESTAMP_BYTES>();
            let begun = timestamp.map_or(0, |timestamp| u64::from_be_bytes(*timestamp));
            if revision <= *last || begun > now || timestamp.is_none() {
                let text = format!("received an event of revision {revision} after {last}");
                self.error.get_or_insert(text);
            }
            *last = revision;
            if begun >= state.from {
                self.latencies.add(Duration::from_nanos(now.saturating_sub(begun)));
                if !state.plan.is_same_key {
                    self.times.push(RevisionTime { revision, at: now });
                }
            }
        }
        state.received.fetch_add(batch.events().len() as u64, Ordering::Relaxed);
    }
}

impl TimedWriter {
    fn new(store: Store, state: &Arc<MeasurementState>, number: u64, value_bytes: usize) -> Self {
        let state = Arc::clone(state);
        let random = fastrand::Rng::with_seed(number + 1);
        Self { store, state, random, value_bytes, written: WriterResults::none() }
    }

    /// Returns the next put with its start time, or `None` at the end of the measurement.
    fn next(&mut self) -> Option<(u64, Put)> {
        let key = self.state.plan.key(self.random.u64(..self.state.plan.watchers as u64));
        let begun = self.state.now();
        if begun > self.state.to || self.written.error.is_some() {
            return None;
        }
        let mut value = begun.to_be_bytes().to_vec();
        value.resize(self.value_bytes.max(TIMESTAMP_BYTES), 0);
        Some((begun, self.store.put(key, value)))
    }

    fn record(&mut self, begun: u64, result: quorate::Result<PutResponse>) {
        let now = self.state.now();
        match result {
            Ok(response) => {
                self.written.puts += 1;
                if begun >= self.state.from {
                    self.written.latencies.add(Duration::from_nanos(now.saturating_sub(begun)));
                    let revision = response.header.revision.get();
                    self.written.times.push(RevisionTime { revision, at: now });
                }
            }
            Err(error) => self.written.error = Some(error.to_string()),
        }
    }

    fn run_blocking(mut self) -> WriterResults {
        while let Some((begun, put)) = self.next() {
            let result = put.wait();
            self.record(begun, result);
        }
        self.written
    }

    async fn run(mut self) -> WriterResults {
        while let Some((begun, put)) = self.next() {
            let result = put.await;
            self.record(begun, result);
        }
        self.written
    }

    /// Sends puts at a fixed rate, one after the other.
    fn run_at_rate(mut self, rate: f64) -> WriterResults {
        let step = Duration::from_secs_f64(1.0 / rate);
        let mut next = Instant::now();
        loop {
            next += step;
            thread::sleep(next.saturating_duration_since(Instant::now()));
            let Some((begun, put)) = self.next() else { return self.written };
            let result = put.wait();
            self.record(begun, result);
        }
    }
}

/// Starts a task or a thread for each source. Each sends its results when it ends.
fn start_consumers(
    callers: &Callers,
    sources: Vec<EventSource>,
    state: &Arc<MeasurementState>,
) -> Receiver<ReceivedEvents> {
    let (done, seen) = channel();
    for mut source in sources {
        let state = Arc::clone(state);
        let done = done.clone();
        // Ignore send errors, which occur only if the benchmark has already failed.
        if callers.are_threads() {
            thread::spawn(move || {
                let mut seen = ReceivedEvents::new();
                while seen.record_result(&state, source.wait()) {}
                // Sending fails only if the benchmark has already failed.
                let _ = done.send(seen);
            });
        } else {
            callers.spawn(async move {
                let mut seen = ReceivedEvents::new();
                while seen.record_result(&state, source.next().await) {}
                let _ = done.send(seen);
            });
        }
    }
    seen
}

/// Starts the writers as tasks or threads. Each sends its results when it ends.
fn start_writers(
    callers: &Callers,
    writers: Vec<TimedWriter>,
    threads: bool,
) -> Receiver<WriterResults> {
    let (done, written) = channel();
    for writer in writers {
        let done = done.clone();
        // Sending fails only if the benchmark has already failed.
        if let Some(rate) = writer.state.plan.rate {
            thread::spawn(move || {
                let _ = done.send(writer.run_at_rate(rate));
            });
        } else if threads {
            thread::spawn(move || {
                let _ = done.send(writer.run_blocking());
            });
        } else {
            callers.spawn(async move {
                let _ = done.send(writer.run().await);
            });
        }
    }
    written
}

/// Returns the latencies from the response of each put to its event.
///
/// The latency is 0 if the event arrived before the response. The second result is the number of
/// such events.
fn latencies_after_response(
    mut acked: Vec<RevisionTime>,
    mut received: Vec<RevisionTime>,
) -> (LatencyHistogram, u64) {
    acked.sort_unstable();
    received.sort_unstable();
    let mut latencies = LatencyHistogram::new();
    let mut before = 0;
    let mut acked = acked.into_iter().peekable();
    for RevisionTime { revision, at } in received {
        // Skip the responses to earlier revisions.
        while acked.next_if(|response| response.revision < revision).is_some() {}
        if let Some(response) = acked.next_if(|response| response.revision == revision) {
            before += u64::from(at < response.at);
            latencies.add(Duration::from_nanos(at.saturating_sub(response.at)));
        }
    }
    (latencies, before)
}

/// Starts all watchers.
fn start_watchers(plan: &WatchPlan, stores: &[Store]) -> BoxResult<Vec<EventSource>> {
    let store = |position: usize| stores.get(position % stores.len().max(1)).ok_or("no member");
    if plan.streams == 0 {
        let one = |at| -> BoxResult<EventSource> {
            Ok(EventSource::One(store(at)?.watch(plan.key(at as u64)).start()?))
        };
        return (0..plan.watchers).map(one).collect();
    }
    let many = |position| -> BoxResult<EventSource> {
        let mut set = store(position)?.watch_set();
        set.add(store(position)?.watch(STOP_KEY).id(STOP_ID))?;
        for at in (position..plan.watchers).step_by(plan.streams) {
            // All watchers of a set must belong to the same member.
            set.add(store(position)?.watch(plan.key(at as u64)))?;
        }
        Ok(EventSource::Many(set))
    };
    (0..plan.streams).map(many).collect()
}

impl Bench {
    /// Runs one measurement of watchers during writes, and prints its results.
    pub(crate) fn watch(&self, plan: WatchPlan, stores: &[Store]) -> BoxResult<()> {
        // Without this read, a watcher could begin with the writes of an earlier measurement.
        for store in stores {
            store.get(SHARED_KEY).wait()?;
        }
        let store = |position: usize| stores.get(position % stores.len().max(1)).ok_or("no member");
        let epoch = Instant::now();
        // Allow 200 ms for the watchers to start. Even 1,000 watchers need much less time.
        let lead_time = Duration::from_millis(200) + self.options.warm;
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        let from = nanos(lead_time);
        let to = nanos(lead_time + self.options.span);
        let state =
            Arc::new(MeasurementState { plan, epoch, from, to, received: AtomicU64::new(0) });
        let sources = start_watchers(&plan, stores)?;
        let cancellers: Vec<_> = sources.iter().filter_map(EventSource::canceller).collect();
        let seen = start_consumers(&self.callers, sources, &state);
        let writer = |at: usize| -> BoxResult<TimedWriter> {
            Ok(TimedWriter::new(store(at)?.clone(), &state, at as u64, self.options.value_bytes))
        };
        let writers = (0..plan.writers).map(writer).collect::<BoxResult<Vec<_>>>()?;
        let threads = self.callers.are_threads() || self.options.writers == WriterKind::Threads;
        let written = start_writers(&self.callers, writers, threads);

        thread::sleep((epoch + lead_time).saturating_duration_since(Instant::now()));
        let meter = Meter::start(&self.cluster);
        let before = state.received.load(Ordering::Relaxed);
        let written = written.iter().fold(WriterResults::none(), WriterResults::merge);
        let ops = state.received.load(Ordering::Relaxed) - before;
        let elapsed = Duration::from_nanos(state.now() - from);

        let wanted = written.puts * if plan.is_same_key { plan.watchers as u64 } else { 1 };
        let stopped = Instant::now();
        while state.received.load(Ordering::Relaxed) < wanted
            && stopped.elapsed() < LAST_EVENTS_TIMEOUT
        {
            thread::sleep(Duration::from_millis(1));
        }
        let drain = stopped.elapsed();
        cancellers.iter().for_each(WatchCanceller::cancel);
        if plan.streams > 0 {
            store(0)?.put(STOP_KEY, "").wait()?;
        }
        let seen = seen.iter().fold(ReceivedEvents::new(), ReceivedEvents::merge);
        let missing = wanted.abs_diff(state.received.load(Ordering::Relaxed));

        let mut extra_fields = ResultRecord::new();
        extra_fields.set("watchers", plan.watchers);
        extra_fields.set("streams", plan.streams);
        extra_fields
            .set("writers", (self.options.writers == WriterKind::Threads).then_some("threads"));
        extra_fields.set("puts_per_s", written.latencies.total() as f64 / elapsed.as_secs_f64());
        extra_fields.set("put_p50_us", written.latencies.quantile_us(0.5));
        extra_fields.set("put_p99_us", written.latencies.quantile_us(0.99));
        extra_fields.set("events_missing", missing);
        extra_fields.set("drain_ms", drain.as_secs_f64() * 1e3);
        if !plan.is_same_key {
            let (late, early) = latencies_after_response(written.times, seen.times);
            extra_fields.set("ack_p50_us", late.quantile_us(0.5));
            extra_fields.set("ack_p99_us", late.quantile_us(0.99));
            extra_fields.set("ack_max_us", late.max_us());
            extra_fields.set("before_ack", early as f64 / late.total().max(1) as f64);
        }
        let first_error = written.error.or(seen.error);
        let first_error = first_error.or((missing > 0).then(|| "wrong number of events".into()));
        if let Some(first_error) = first_error {
            extra_fields.set("errors", missing.max(1));
            extra_fields.set("first_error", first_error);
        }
        let workload = plan.workload;
        let concurrency = plan.writers;
        let latencies = Some(&seen.latencies);
        let summary = MeasurementSummary { workload, concurrency, ops, elapsed, latencies };
        meter.emit(&self.cluster, &self.options, &summary, extra_fields);
        Ok(())
    }

    /// Starts watchers of keys that never change, and waits until all of them are idle.
    pub(crate) fn start_idle_watchers(&self, count: usize) -> BoxResult<IdleWatchers> {
        let stores = self.cluster.stores()?;
        let store = stores.first().ok_or("there is no member to watch")?;
        let idle_count = Arc::new(AtomicU64::new(0));
        let count = count as u64;
        let mut cancellers = Vec::new();
        let (done, ended) = channel();
        for at in 0..count {
            let mut watcher = store.watch(numbered(b"idle/", at)).start()?;
            cancellers.push(watcher.canceller());
            let idle_count = Arc::clone(&idle_count);
            let done = done.clone();
            self.callers.spawn(async move {
                // The first poll registers the waker, and then the watcher is idle.
                let mut next = watcher.next();
                let first = std::future::poll_fn(|context| {
                    let polled = std::pin::Pin::new(&mut next).poll(context);
                    idle_count.fetch_add(1, Ordering::Relaxed);
                    polled
                });
                let woken = first.await;
                // Sending fails only if the benchmark has already failed.
                let _ = done.send(matches!(woken, Some(Err(WatchEnd::Cancelled))));
            });
        }
        while idle_count.load(Ordering::Relaxed) < count {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(IdleWatchers { cancellers, ended })
    }
}

/// Idle watchers, which run until [`end`](Self::end).
pub(crate) struct IdleWatchers {
    cancellers: Vec<WatchCanceller>,
    ended: Receiver<bool>,
}

impl IdleWatchers {
    /// Cancels the watchers. Returns an error if any of them received an event or ended early.
    pub(crate) fn end(self) -> BoxResult<()> {
        self.cancellers.iter().for_each(WatchCanceller::cancel);
        if self.ended.iter().all(|stayed_idle| stayed_idle) {
            return Ok(());
        }
        Err("a watcher of a key that never changes received an event".into())
    }
}

impl ReceivedEvents {
    fn merge(mut self, other: Self) -> Self {
        self.latencies.merge(&other.latencies);
        self.times.extend(other.times);
        self.error = self.error.or(other.error);
        self
    }
}

impl WriterResults {
    fn none() -> Self {
        Self { latencies: LatencyHistogram::new(), times: Vec::new(), puts: 0, error: None }
    }

    fn merge(mut self, other: Self) -> Self {
        self.latencies.merge(&other.latencies);
        self.times.extend(other.times);
        self.puts += other.puts;
        self.error = self.error.or(other.error);
        self
    }
}
