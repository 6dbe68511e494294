//! The log queue: collects log writes, writes them in batches, and reports when they are durable.
//!
//! The thread that writes the log takes everything that is queued, and makes it durable with one
//! sync. `docs/internals/threads.md` describes which thread that is.
//!
//! Invariant: only one thread uses the log at a time, because that thread takes the log out of
//! `LogQueueState` while it works. Batches therefore reach the disk in the order in which the core
//! requested them, and a report that a write is durable covers all earlier writes.
//!
//! If the disk has no room for a batch, the batch stays in the queue. To the core, this looks like
//! a slow disk. The node thread wakes the log thread to retry, at increasing intervals.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

#[cfg(feature = "metrics")]
use crate::base::duration_histogram::DurationHistogram;
use crate::base::escaped::Escaped;
use crate::base::ids::Index;
use crate::base::sync::channel::{self, Receiver, RecvTimeoutError, Sender};
use crate::base::sync::{Condvar, Mutex};
use crate::base::time::Instant;
use crate::cluster::io::{DiskInput, Input, LogWrite};
use crate::cluster::lifecycle::Core;
use crate::error::{Error, ErrorKind, Result};
use crate::node::driver::LogStorage;
use crate::storage::{LogRoom, WalStats};

use super::shared::{NodeShared, panic_error};

/// The approximate time to respond to a caller and to receive its next write.
///
/// `should_write_next_batch` uses it to estimate how long the disk would be idle if all callers
/// received their responses first.
const CALL_DURATION: Duration = Duration::from_micros(9);

/// The shortest and the longest pause between two checks of whether a full disk has room again.
const MIN_ROOM_PAUSE: Duration = Duration::from_millis(20);
const MAX_ROOM_PAUSE: Duration = Duration::from_secs(1);

/// The queue of log writes, and the log itself.
pub(super) struct LogQueue {
    state: Mutex<LogQueueState>,
    /// Notified when the log thread has work. While the node closes, it is also notified when a
    /// thread has finished using the log.
    changed: Condvar,
    /// A channel that carries no messages. It disconnects when the log is closed, so `close` waits
    /// on it.
    closed: Receiver<()>,
}

/// The log while it is open. Dropping this value closes the log.
struct OpenLog {
    /// Keeps the data directory locked.
    storage: LogStorage,
    must_check_directory: bool,
    /// The sender for [`LogQueue::closed`]. It is the last field, so it is dropped after the log.
    _open_signal: Sender<()>,
}

/// When to look for room on a full disk again.
#[derive(Clone, Copy, Default)]
struct RoomCheck {
    at: Instant,
    /// The pause before `at`. It doubles with each check, up to [`MAX_ROOM_PAUSE`].
    pause: Duration,
}

/// A request to release old log segments. It is carried out as soon as no write is waiting.
#[derive(Clone, Copy, Debug)]
struct PendingRelease {
    upto: Index,
    /// The number of batches that were written since the release was requested.
    batches: u32,
}

/// After this many batches, a pending release of log segments runs even if writes are waiting.
/// Otherwise the log could grow without limit on a disk that is always busy.
const MAX_BATCHES_BEFORE_RELEASE: u32 = 1_000;

/// How often the log checks that its directory still exists.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

struct LogQueueState {
    queue: Vec<LogWrite>,
    release: Option<PendingRelease>,
    /// `None` while a thread uses the log, and once it is closed.
    log: Option<Box<OpenLog>>,
    /// When a thread began to use the log, or `None` if the log is idle or closed.
    busy_since: Option<Instant>,
    /// Whether the disk had room for the log when the log was last used.
    room: LogRoom,
    /// When a batch first failed to fit on the disk. `None` unless the queued writes are waiting
    /// for room.
    blocked_since: Option<Instant>,
    next_check: RoomCheck,
    /// Whether the log thread must look for room on the disk, or check the directory, now.
    must_check: bool,
    /// When the log last checked its directory.
    directory_checked_at: Instant,
    /// See [`LogQueue::has_lost_directory`].
    is_directory_lost: bool,
    /// The time that the last batch took to write and sync.
    last_batch_duration: Duration,
    /// Whether the log thread must end.
    is_stopped: bool,
    /// Whether the node is closing. A thread that is using the log must then close the log after
    /// use.
    is_closing: bool,
    /// A copy of the log's statistics, updated after each batch, so that reading them never waits
    /// for the disk.
    stats: WalStats,
    /// The durations of the batches since the metrics were last published.
    #[cfg(feature = "metrics")]
    sync_durations: DurationHistogram,
}

impl LogQueue {
    /// Creates the queue. If `release` is set, the log thread first releases the segments that
    /// have no entry after that index.
    pub(super) fn new(storage: LogStorage, release: Option<Index>) -> Self {
        let (open_signal, closed) = channel::bounded(0);
        let state = LogQueueState {
            queue: Vec::new(),
            release: release.map(|upto| PendingRelease { upto, batches: 0 }),
            stats: storage.stats(),
            log: Some(Box::new(OpenLog {
                storage,
                must_check_directory: false,
                _open_signal: open_signal,
            })),
            busy_since: None,
            room: LogRoom::Enough,
            blocked_since: None,
            next_check: RoomCheck::default(),
            must_check: false,
            directory_checked_at: Instant::default(),
            is_directory_lost: false,
            last_batch_duration: Duration::ZERO,
            is_stopped: false,
            is_closing: false,
            #[cfg(feature = "metrics")]
            sync_durations: DurationHistogram::default(),
        };
        Self { state: Mutex::new(state), changed: Condvar::new(), closed }
    }

    /// Queues a write, but wakes no thread.
    ///
    /// The thread that runs the event loop must then write the log itself or wake the log thread.
    pub(super) fn push(&self, persist: LogWrite) {
        self.state.lock().queue.push(persist);
    }

    /// Asks the log thread to release the segments that have no entry after `upto`.
    pub(super) fn release(&self, upto: Index) {
        let mut state = self.state.lock();
        let batches = state.release.map_or(0, |pending| pending.batches);
        state.release = Some(PendingRelease { upto, batches });
        drop(state);
        self.changed.notify_one();
    }

    /// Wakes the log thread if writes are queued and no thread uses the log.
    pub(super) fn wake_log_thread(&self) {
        let state = self.state.lock();
        let has_work = state.can_write() && state.log.is_some();
        // Unlock before notifying, so that the woken thread does not contend for the lock.
        drop(state);
        if has_work {
            self.changed.notify_one();
        }
    }

    /// Returns whether to write the next batch before responding to the previous batch's callers.
    ///
    /// `pending` is the number of pending requests. If it is small, responding first is better. The
    /// callers immediately submit new writes, which would otherwise miss the next batch and have to
    /// wait for two syncs.
    fn should_write_next_batch(&self, pending: u32) -> bool {
        let state = self.state.lock();
        state.can_write()
            && !state.is_release_overdue()
            && CALL_DURATION.saturating_mul(pending) >= state.last_batch_duration
    }

    /// Returns when the log operation in progress began, or when the queued writes began to wait
    /// for room on the disk.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        state.blocked_since.or(state.busy_since)
    }

    /// If the disk is full and a check is due, wakes the log thread to check for room again.
    pub(super) fn check_room(&self, now: Instant) {
        let mut state = self.state.lock();
        let RoomCheck { at, pause } = state.next_check;
        let is_full = state.room != LogRoom::Enough || state.blocked_since.is_some();
        if !is_full || now < at || state.busy_since.is_some() {
            return;
        }
        let pause = (pause * 2).clamp(MIN_ROOM_PAUSE, MAX_ROOM_PAUSE);
        state.next_check = RoomCheck { at: now.after(pause), pause };
        state.must_check = true;
        drop(state);
        self.changed.notify_one();
    }

    /// Wakes the log thread if the check of the directory is due. A busy thread needs no wake-up.
    pub(super) fn check_directory(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.is_directory_check_due(now) && state.log.is_some() {
            state.must_check = true;
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Returns whether the directory was deleted or replaced when the log closed.
    pub(super) fn has_lost_directory(&self) -> bool {
        self.state.lock().is_directory_lost
    }

    /// Signals the log thread to end.
    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
    }

    /// Closes the log, waiting up to `timeout` if another thread is using it.
    ///
    /// After a timeout, that thread closes the log when it is done.
    pub(super) fn close(&self, timeout: Duration) -> Result<()> {
        let log = {
            let mut state = self.state.lock();
            state.is_closing = true;
            state.log.take()
        };
        drop(log);
        if let Err(RecvTimeoutError::Timeout) = self.closed.recv_timeout(timeout) {
            let text = format!("a write to the log is still running after {timeout:?}");
            return Err(Error::new(ErrorKind::Timeout, text));
        }
        Ok(())
    }

    /// Records the last hard state of the node, and closes the log.
    fn finish(&self, shared: &NodeShared) {
        let hard_state = shared.with_core(Core::final_hard_state);
        let mut state = self.state.lock();
        while state.busy_since.is_some() {
            self.changed.wait(&mut state);
        }
        let log = state.log.take();
        drop(state);

        let Some(mut log) = log else { return };
        if log.storage.check_directory() {
            self.state.lock().is_directory_lost = true;
            return;
        }
        let Some(hard_state) = hard_state else { return };
        let written = log.storage.write_hard_state(&hard_state);
        drop(log);
        if let Err(error) = written {
            // No data is lost, but the commit index in the log may be out of date. After the next
            // open, this member may therefore show an older state until it hears from a leader.
            let cluster = shared.ids.cluster();
            let member = &*shared.name;
            tracing::warn!(
                %cluster, member, error = %Escaped(&error), "cannot record the last applied entry"
            );
        }
    }

    pub(super) fn stats(&self) -> WalStats {
        self.state.lock().stats
    }

    /// Returns the durations of the batches since the last call.
    #[cfg(feature = "metrics")]
    pub(super) fn take_sync_durations(&self) -> DurationHistogram {
        std::mem::take(&mut self.state.lock().sync_durations)
    }

    /// Waits for work. Returns false when the log thread must end.
    fn wait_for_work(&self) -> bool {
        let mut state = self.state.lock();
        loop {
            if state.is_stopped {
                return false;
            }
            let has_work = state.can_write() || state.release.is_some() || state.must_check;
            if has_work && state.log.is_some() {
                return true;
            }
            self.changed.wait(&mut state);
        }
    }

    /// Releases old segments and prepares the next write, unless writes are waiting.
    fn housekeep(&self, shared: &NodeShared) -> Result<()> {
        let mut state = self.state.lock();
        if shared.has_ended() || (state.can_write() && !state.is_release_overdue()) {
            return Ok(());
        }
        let Some(mut log) = state.take_log(shared.clock.now()) else { return Ok(()) };
        let release = state.release.take().map(|pending| pending.upto);
        drop(state);
        let room = log.run(|storage| storage.housekeep(release));
        self.return_log(shared, log, room, |_, _| ())?;
        Ok(())
    }

    /// Writes a batch, unless nothing is queued, the disk is full, or another thread uses the log.
    ///
    /// Returns whether a batch was written.
    pub(super) fn write_batch(&self, shared: &NodeShared) -> Result<bool> {
        let mut state = self.state.lock();
        // If the node has shut down, no caller waits for these writes.
        if shared.has_ended() || !state.can_write() {
            return Ok(false);
        }
        let started = shared.clock.now();
        let Some(mut log) = state.take_log(started) else { return Ok(false) };
        if let Some(pending) = &mut state.release {
            pending.batches = pending.batches.saturating_add(1);
        }
        let batch = std::mem::take(&mut state.queue);
        drop(state);

        let room = log.run(|storage| storage.write(&batch));
        let duration = shared.clock.now().since(started);
        let ticket = batch.last().expect("`can_write` requires a queued write").ticket;
        let room = self.return_log(shared, log, room, |state, room| {
            if room == LogRoom::None {
                state.block(started, batch);
            } else {
                state.blocked_since = None;
            }
            state.last_batch_duration = duration;
            #[cfg(feature = "metrics")]
            state.sync_durations.record(duration);
        })?;
        if room == LogRoom::None {
            return Ok(false);
        }
        shared.mailbox.push_report(Input::Disk(DiskInput::Persisted(ticket)));
        Ok(true)
    }

    /// Gives `log` back to the queue after this thread has used it, and records `result`.
    ///
    /// If `result` is `Ok`, `update` runs while the queue is locked. If it is an error, or if the
    /// node is closing, the log is closed instead of given back, so nothing more is written.
    fn return_log(
        &self,
        shared: &NodeShared,
        mut log: Box<OpenLog>,
        result: Result<LogRoom>,
        update: impl FnOnce(&mut LogQueueState, LogRoom),
    ) -> Result<LogRoom> {
        let mut state = self.state.lock();
        assert!(state.busy_since.is_some() && state.log.is_none(), "this thread has the log");
        state.busy_since = None;
        // `Some(is_full)` if the disk has just become full or has just stopped being full.
        let mut full_change = None;
        if let Ok(room) = result {
            state.stats = log.storage.stats();
            update(&mut state, room);
            full_change = state.set_room(room);
            // Push the report before unlocking. Otherwise another thread could use the log and push
            // a newer report first.
            while let Some(report) = log.storage.take_report() {
                shared.mailbox.push_report(report);
            }
            if let Some(is_full) = full_change {
                shared.mailbox.push_report(Input::Disk(DiskInput::Full(is_full)));
            }
        }

        let is_closed = state.is_closing || result.is_err();
        let closed = if is_closed { Some(log) } else { state.log.replace(log) };
        let has_waiter = state.is_stopped || state.release.is_some();
        drop(state);
        drop(closed);

        if full_change.is_some() {
            shared.node_thread.unpark();
        }
        if has_waiter {
            self.changed.notify_all();
        }
        result
    }
}

impl OpenLog {
    /// Uses the storage, after any due check of its directory. Converts a panic to an error.
    fn run(&mut self, use_log: impl FnOnce(&mut LogStorage) -> Result<LogRoom>) -> Result<LogRoom> {
        let run = || {
            if self.must_check_directory {
                self.storage.check_directory();
            }
            use_log(&mut self.storage)
        };
        catch_unwind(AssertUnwindSafe(run))
            .unwrap_or_else(|panic| Err(panic_error("a log write", &*panic)))
    }
}

impl LogQueueState {
    /// Takes the log for the calling thread, unless another thread uses it or it is closed.
    fn take_log(&mut self, now: Instant) -> Option<Box<OpenLog>> {
        let mut log = self.log.take()?;
        log.must_check_directory = self.is_directory_check_due(now);
        if log.must_check_directory {
            self.directory_checked_at = now;
        }
        assert!(self.busy_since.is_none(), "one thread uses the log at a time");
        self.busy_since = Some(now);
        self.must_check = false;
        Some(log)
    }

    /// Returns whether a write is queued and may be tried now. On a full disk, a write may be tried
    /// only if `must_check` is set.
    fn can_write(&self) -> bool {
        !self.queue.is_empty() && (self.blocked_since.is_none() || self.must_check)
    }

    fn is_directory_check_due(&self, now: Instant) -> bool {
        now.since(self.directory_checked_at) >= DIRECTORY_CHECK_INTERVAL
    }

    fn is_release_overdue(&self) -> bool {
        self.release.is_some_and(|pending| pending.batches >= MAX_BATCHES_BEFORE_RELEASE)
    }

    /// Puts `batch` back at the front of the queue, because it does not fit on the disk.
    ///
    /// `since` is when the attempt to write it began.
    fn block(&mut self, since: Instant, mut batch: Vec<LogWrite>) {
        batch.append(&mut self.queue);
        self.queue = batch;
        self.blocked_since.get_or_insert(since);
    }

    /// Records `room`. Returns `Some(is_full)` if the disk became full or stopped being full.
    fn set_room(&mut self, room: LogRoom) -> Option<bool> {
        let is_full = room != LogRoom::Enough;
        if self.blocked_since.is_some() && room != LogRoom::None {
            // A batch waits for room. The disk counts as full until that batch is written.
            return None;
        }
        let was_full = std::mem::replace(&mut self.room, room) != LogRoom::Enough;
        if !is_full {
            self.next_check = RoomCheck::default();
        }
        (is_full != was_full).then_some(is_full)
    }
}

/// Runs the log thread. On a clean shutdown, the thread records this member's applied index before
/// it ends.
pub(super) fn run_log_thread(shared: &NodeShared) {
    while shared.log.wait_for_work() && !shared.has_ended() {
        if let Err(error) = write_and_process(shared) {
            shared.halt(error);
            return;
        }
    }
    if shared.halted.get().is_some() {
        return;
    }
    // The node has shut down and applies no more entries, so its hard state is final.
    shared.log.finish(shared);
}

/// Writes one batch on the log thread. Then decides which thread reports the durable batch to the
/// core.
fn write_and_process(shared: &NodeShared) -> Result<()> {
    shared.log.write_batch(shared)?;
    if shared.log.should_write_next_batch(shared.mailbox.pending()) {
        // Start the next batch at once. The node thread runs the event loop to process this batch's
        // report.
        shared.node_thread.unpark();
        return Ok(());
    }
    // Under light load, run the event loop here to process the report. That saves waking another
    // thread.
    shared.run_event_loop();
    shared.log.housekeep(shared)
}
