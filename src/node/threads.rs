//! Starts and joins the three threads of a node, and runs the node thread and the snapshot thread.
//!
//! `log_queue.rs` runs the log thread. All threads have names, catch panics, and are joined at
//! shutdown. The node thread also owns the threads that read values (`value_readers.rs`).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::base::entry::Entry;
use crate::base::sync::Parker;
use crate::base::sync::atomic::Ordering;
use crate::base::sync::channel::{self, Receiver, RecvTimeoutError, Sender};
use crate::base::sync::spawn_scoped;
use crate::base::sync::thread::{self, JoinHandle};
use crate::base::time::{Instant, nanos};
use crate::cluster::io::{DiskInput, EntryBlocks, Input, Output};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::NotifyBudget;
use crate::node::driver::{Driver, SnapshotWorker};
use crate::storage::{DirLock, ReadLog};

use super::log_queue;
#[cfg(feature = "metrics")]
use super::metrics_publisher::MetricsPublisher;
use super::shared::{NodeShared, panic_error};
use super::snapshot_pace::SnapshotPace;
use super::value_readers::ValueReaders;

/// How much work the node thread spends on notifying watchers before it runs the event loop again.
const NOTIFY_BUDGET: NotifyBudget = NotifyBudget { records: 4096, watchers: 4096 };

/// The target duration of a garbage collection (GC) step. A step always finishes its current batch.
const GC_STEP_DURATION: Duration = Duration::from_micros(200);

/// The approximate number of records in a GC batch. After each batch, the GC step ends if the
/// mailbox has input.
const GC_BATCH_RECORDS: usize = 16;

/// The pause after a GC step, if the step delayed other threads. It is a multiple of the step's
/// duration.
const BUSY_PAUSE_FACTOR: u32 = 4;

/// The shortest pause between two GC steps, in which other threads can take the driver lock.
const MIN_GC_PAUSE: Duration = Duration::from_micros(50);

/// The pause after one block of discarded log entries is freed.
///
/// Freeing all entries takes about 0.1 s. The pauses spread that work over 0.5 s, so that other
/// threads can use the CPU and the allocator in between.
const FREE_PAUSE: Duration = Duration::from_millis(1);

/// The number of batches of log entries that are read ahead. Each has about 1 MiB.
const READ_AHEAD_BATCHES: usize = 4;

/// The threads of a node.
pub(super) struct Threads {
    /// The values that the threads take over when they start. `None` once they have started.
    parts: Option<ThreadParts>,
    handles: Vec<JoinHandle<()>>,
    /// A channel that carries no messages. It disconnects when the last thread has ended.
    all_ended: Receiver<()>,
    /// The guard that each new thread gets a copy of. `join` drops it, so that `all_ended` can
    /// disconnect.
    guard: Option<ThreadGuard>,
}

/// The values that the node thread and the snapshot thread take over when they start.
pub(super) struct ThreadParts {
    pub(super) parker: Parker,
    pub(super) worker: SnapshotWorker,
    pub(super) jobs: Receiver<Option<Output>>,
}

/// Shows that a thread is still running, and keeps the data directory locked meanwhile.
///
/// Each thread holds a copy. The directory therefore stays locked until the last thread that could
/// write has ended, however long the disk blocks it.
#[derive(Clone)]
struct ThreadGuard {
    /// The sender for [`Threads::all_ended`]. It sends nothing, and is only dropped.
    _end_signal: Sender<()>,
    _dir_lock: Arc<DirLock>,
}

impl Threads {
    pub(super) fn new(lock: Arc<DirLock>, parts: ThreadParts) -> Self {
        let (end_signal, all_ended) = channel::bounded(0);
        let guard = Some(ThreadGuard { _end_signal: end_signal, _dir_lock: lock });
        Self { parts: Some(parts), handles: Vec::with_capacity(3), all_ended, guard }
    }

    pub(super) fn start(&mut self, shared: &Arc<NodeShared>) -> Result<()> {
        let ThreadParts { parker, mut worker, jobs } =
            self.parts.take().expect("a node starts once");
        self.spawn("quorate-node", shared, move |shared| {
            ValueReaders::beside(shared, |readers| run_node_thread(shared, &parker, readers));
        })?;
        self.spawn("quorate-log", shared, log_queue::run_log_thread)?;
        self.spawn("quorate-snapshot", shared, move |shared| {
            run_snapshot_thread(shared, &mut worker, &jobs);
        })
    }

    #[expect(clippy::disallowed_methods, reason = "the only place that starts a node's threads")]
    fn spawn(
        &mut self,
        name: &'static str,
        shared: &Arc<NodeShared>,
        thread_main: impl FnOnce(&NodeShared) + Send + 'static,
    ) -> Result<()> {
        let shared = Arc::clone(shared);
        let guard = self.guard.clone();
        let spawned = thread::Builder::new().name(name.to_owned()).spawn(move || {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| thread_main(&shared))) {
                shared.halt(panic_error(name, &*panic));
            }
            drop(guard);
        });
        self.handles.push(spawned.map_err(|error| Error::io("cannot start a thread", error))?);
        Ok(())
    }

    /// Returns whether [`join`](Self::join) was called.
    pub(super) fn are_joining(&self) -> bool {
        self.guard.is_none()
    }

    /// Joins all threads, or fails if they do not end in time.
    ///
    /// After a timeout, the call can be repeated.
    pub(super) fn join(&mut self, timeout: Duration) -> Result<()> {
        self.guard = None;
        if let Err(RecvTimeoutError::Timeout) = self.all_ended.recv_timeout(timeout) {
            let text = format!("the node's threads are still running after {timeout:?}");
            return Err(Error::new(ErrorKind::Timeout, text));
        }
        for handle in self.handles.drain(..) {
            // Ignore the result: each thread catches its own panic and halts the node.
            let _ = handle.join();
        }
        Ok(())
    }
}

/// Reads the log on another thread, while the calling thread restores the state.
///
/// If the operating system refuses the thread, the calling thread reads the log too.
#[expect(clippy::disallowed_methods, reason = "the thread ends before the member is open")]
pub(super) fn read_ahead(read: &mut ReadLog<'_>, receive: &mut dyn FnMut(Vec<Entry>)) {
    let (sender, receiver) = channel::bounded(READ_AHEAD_BATCHES);
    let has_started = {
        let read = &mut *read;
        let receive = &mut *receive;
        // If `receive` panics, `receiver` is dropped. That closes the channel, so the reading
        // thread does not block forever.
        thread::scope(move |scope| {
            let read = move || {
                read(&mut |entries| {
                    // Sending fails only after a panic of `receive`.
                    let _ = sender.send(entries);
                });
            };
            let started = spawn_scoped(scope, "quorate-read", read);
            while let Ok(entries) = receiver.recv() {
                receive(entries);
            }
            started.is_ok()
        })
    };
    if !has_started {
        read(receive);
    }
}

/// Runs the node thread.
///
/// It keeps time, runs the event loop when no other thread does, runs deferred tasks, notifies
/// watchers and collects garbage.
fn run_node_thread(shared: &NodeShared, parker: &Parker, readers: &mut ValueReaders<'_, '_>) {
    let mut is_overdue = false;
    // The earliest time of the next GC step. It must be remembered, because this thread may be
    // woken earlier for other work.
    let mut next_gc = None;
    #[cfg(feature = "metrics")]
    let mut metrics = MetricsPublisher::new(shared);
    while !shared.has_ended() {
        shared.check_disk(&mut is_overdue);
        shared.run_event_loop_blocking();
        readers.start_if_needed();
        shared.deferred_tasks.run();
        #[cfg(feature = "metrics")]
        metrics.publish_if_due();

        if shared.watch_hub.advance(shared.clock.now(), NOTIFY_BUDGET, true) {
            // Notifying watchers takes precedence over garbage collection.
            continue;
        }
        if next_gc.is_none_or(|next_gc| next_gc <= shared.clock.now()) {
            next_gc = shared.run_gc();
        }

        if let Some(max_sleep) = shared.sleep_duration() {
            let until_gc = next_gc.map(|next_gc| next_gc.since(shared.clock.now()));
            parker.park_timeout(until_gc.map_or(max_sleep, |until_gc| until_gc.min(max_sleep)));
        }
        shared.parked_until.store(0, Ordering::SeqCst);
    }
}

/// The work of the node thread.
impl NodeShared {
    /// Reports to the core when a log sync exceeds `slow_disk_timeout`, and again when that sync
    /// ends.
    ///
    /// This also asks the log thread to check its directory, and a full disk for room.
    fn check_disk(&self, is_overdue: &mut bool) {
        let now = self.clock.now();
        self.log.check_room(now);
        self.log.check_directory(now);
        let busy_since = self.log.busy_since();
        let is_late = busy_since.is_some_and(|since| now.since(since) >= self.slow_disk_timeout);
        if is_late != *is_overdue {
            *is_overdue = is_late;
            self.mailbox.push_report(Input::Disk(DiskInput::Overdue(is_late)));
        }
    }

    /// Collects some garbage.
    ///
    /// Normally only the node thread collects garbage. Other threads help only if too much has
    /// accumulated (`GarbageCollector::assist`).
    ///
    /// If garbage is left, returns when to run the next step. The pause until then lets other
    /// threads take the driver lock. The pause is as long as this step took, or four times as long
    /// if this step made another thread wait.
    fn run_gc(&self) -> Option<Instant> {
        let mut driver = self.driver.lock();
        if self.has_ended() {
            return None;
        }

        let started = self.clock.now();
        let result = match catch_unwind(AssertUnwindSafe(|| self.gc_step(&mut driver, started))) {
            Ok(has_more) => Ok(has_more),
            Err(panic) => Err(self.begin_halt(panic_error("garbage collection", &*panic))),
        };
        let ended = self.clock.now();
        let duration = ended.since(started);
        self.longest_gc_step.fetch_max(nanos(duration), Ordering::Relaxed);
        // Input in the mailbox means that another thread is waiting for the driver lock, or is
        // about to, so this step has delayed it.
        let has_delayed = self.mailbox.has_input();
        drop(driver);

        match result {
            Ok(has_more) => has_more.then(|| {
                let duration = duration.max(MIN_GC_PAUSE);
                ended.after(if has_delayed { duration * BUSY_PAUSE_FACTOR } else { duration })
            }),
            Err(halt) => {
                self.finish_halt(halt);
                None
            }
        }
    }

    /// Runs one GC step, which ends early if the mailbox has input. Returns whether garbage
    /// remains.
    fn gc_step(&self, driver: &mut Driver, started: Instant) -> bool {
        let deadline = started.after(GC_STEP_DURATION);
        let mut has_more = false;
        loop {
            let again = driver.collect_garbage(GC_BATCH_RECORDS);
            has_more |= again;
            if !again || self.mailbox.has_input() || self.clock.now() >= deadline {
                return has_more;
            }
        }
    }

    /// Returns how long the node thread may sleep, or `None` if there is work to do.
    ///
    /// Another thread that runs the event loop can make `wake_at` earlier, and must then wake the
    /// node thread. This function stores `parked_until` and then loads `wake_at`, while
    /// `process_mailbox` stores `wake_at` and then loads `parked_until`. So at least one of the two
    /// threads sees the other's new value.
    fn sleep_duration(&self) -> Option<Duration> {
        self.parked_until.store(u64::MAX, Ordering::SeqCst);
        let deadline = self.wake_at.load(Ordering::SeqCst);
        self.parked_until.store(deadline, Ordering::SeqCst);
        let duration = Instant::from_nanos(deadline).since(self.clock.now());
        let is_idle = !self.mailbox.has_input() && self.deferred_tasks.is_empty();
        (!duration.is_zero() && is_idle).then_some(duration)
    }
}

/// Runs the jobs of the snapshot thread, one after the other, until the node closes.
fn run_snapshot_thread(
    shared: &NodeShared,
    worker: &mut SnapshotWorker,
    jobs: &Receiver<Option<Output>>,
) {
    let is_closing = || shared.is_closing.load(Ordering::Acquire);
    let mut discarded = EntryBlocks::default();
    while let Some(job) = next_snapshot_job(jobs, &mut discarded) {
        if is_closing() {
            return;
        }
        if let Output::DiscardEntries(entries) = job {
            // The entries are freed gradually, between jobs. If entries of the previous
            // `DiscardEntries` job are left, this assignment frees them at once. Usually none are
            // left, because a whole snapshot was written between the two jobs.
            discarded = entries;
            continue;
        }

        let pace = SnapshotPace::for_snapshot(shared);
        let pause_and_check = || {
            // Do not pause while jobs are queued: other members may wait for a chunk of a snapshot.
            if jobs.is_empty() {
                pace.pause();
            } else {
                thread::yield_now();
            }
            is_closing()
        };
        match worker.run_job(job, pause_and_check) {
            Ok(Some(report)) => {
                shared.mailbox.push_report(report);
                shared.run_event_loop();
            }
            Ok(None) => {}
            Err(error) => {
                shared.halt(error);
                return;
            }
        }
    }
}

/// Waits for the next job. While waiting, frees the log entries in `discarded`, block by block.
fn next_snapshot_job(
    jobs: &Receiver<Option<Output>>,
    discarded: &mut EntryBlocks,
) -> Option<Output> {
    while discarded.free_block() {
        match jobs.recv_timeout(FREE_PAUSE) {
            Ok(job) => return job,
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
    jobs.recv().ok().flatten()
}
