//! Watchers, which deliver every change in a key range exactly once and in order.
//!
//! A watcher is only a cursor: it has delivered exactly the events of its range that are before its
//! cursor, in whole revisions. The store (the parent module) keeps all changes, ordered by revision
//! and by key. The watcher continues reading from its cursor when its consumer requests the next
//! batch, on the consumer's thread. So no writer waits for a slow consumer.
//!
//! ```text
//!               cursor                       matched           published
//!   revisions ─────┼────────────────────────────┼──────────────────┼──►
//!        delivered │ the range of the next batch                   │ not readable
//!                  │ idle watchers are notified │ not notified yet │ yet
//! ```
//!
//! A watcher is idle when it has read everything and waits for a change. All watchers of one range
//! form a group, so each change costs one lookup for each *range* that contains the key, however
//! many watchers the range has. [`WatchHub::advance`] notifies the idle watchers of these groups.
//!
//! Garbage collection (GC) keeps the records that a watcher has yet to read
//! ([`WatchHub::oldest_unread`]), up to a configured distance from the current revision. A watcher
//! that lags by more than this distance ends. It never skips changes silently: GC announces which
//! revisions it will collect, and every read then checks whether it needed one of them.
//!
//! # Invariants
//!
//! - Every change up to the revision `matched` is recorded in each group whose range contains the
//!   changed key.
//! - A watcher is idle only if its group's newest change is before its cursor, or if the group is
//!   queued for notification. Becoming idle and recording a change both take the group's lock.
//! - A watcher is idle as soon as it has nothing to read, even if its consumer does not poll it.
//! - An idle watcher whose group is not queued has delivered everything up to `matched`, so it does
//!   not hold back GC. An idle watcher whose group is queued may be notified of later changes too,
//!   and then continues from its cursor. A watcher that has ended is in no group.
//! - A group's idle watchers are notified in rounds. A watcher that becomes idle again before the
//!   round is over waits for the next round, so that no watcher is skipped.

mod batch;
mod cursor;
mod event_loading;
mod group;
mod matcher;
mod remote;
mod schedule;
mod source;
#[cfg(test)]
mod tests;
mod watcher_list;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use self::event_loading::LoadingPages;
use self::group::{NotifyRound, SharedWatchGroup, WatcherSlot};
use self::matcher::Matcher;
use self::schedule::ProgressSchedule;

pub use self::cursor::{CursorOutput, WatchCanceller, WatchProgress, WatchSpec};
pub use self::event_loading::ValueLoader;
pub use self::group::{Notifier, NotifierQueue};
pub use self::remote::{RemoteEnd, RemoteWatcher};
pub use self::source::{EventCursor, WatchSource};
use crate::base::application_code::contain_panic;
use crate::base::ids::Revision;
use crate::base::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use crate::base::sync::{Mutex, OnceLock};
use crate::base::time::Instant;
use crate::error::Error;
use crate::mvcc::{ChangesQuery, Event, EventFilter, MvccReader, Position};

/// The shortest interval between two progress notifications.
pub const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of idle watchers of a group that are notified in one step.
const NOTIFY_STEP: usize = 64;

/// The approximate limits of the work that one call of [`WatchHub::advance`] does.
#[derive(Clone, Copy, Debug)]
pub struct NotifyBudget {
    /// The number of published records to compare with the watched ranges.
    pub records: usize,
    /// The number of watchers to notify. Watchers that are skipped do not count.
    pub watchers: usize,
}

/// The number of records that the hub compares with the watched ranges before it releases its lock.
const MATCH_STEP: usize = 256;

/// The maximum number of records that `skip_unrelated` examines to check whether a watcher that
/// holds back GC has anything to read. The check takes about 100 µs and runs at most once per tick.
const SKIP_STEP: usize = 4096;

/// All watchers of a node. See the module documentation.
pub struct WatchHub {
    reader: MvccReader,
    state: Mutex<WatchHubState>,
    /// The number of watchers. While it is 0, `advance` returns at once.
    ///
    /// `open_cursor` increments this count and then reads the published revision. The writer raises
    /// the published revision and then reads this count in `advance`. Each thread has a fence
    /// between its write and its read, so at least one of them sees the other's write. A new
    /// watcher therefore cannot miss a revision.
    watcher_count: AtomicUsize,
    /// The revision up to which all changes are *matched*: compared with the watched ranges, and
    /// recorded in the groups whose range contains the changed key.
    matched: AtomicU64,
    /// The latest time that was passed to [`advance`](Self::advance), in nanoseconds.
    now: AtomicU64,
    /// Whether the node has shut down. No watcher becomes idle after that.
    is_shut_down: AtomicBool,
    has_leader: AtomicBool,
    /// Whether there has been no leader for too long.
    is_leaderless: AtomicBool,
    /// Counts how often this member's data has diverged from the majority's or has been healed. The
    /// count is therefore odd while the data is wrong. It changes only while `state` is locked.
    /// Each change ends all watchers.
    epoch: AtomicU64,
    /// Overrides the default limits of a watcher's read. It is set at most once, before the first
    /// watcher is created.
    read_step: OnceLock<ReadStep>,
    /// The callback that asks the node for values that are on disk. A handle sets it before
    /// creating its first watcher.
    loader: OnceLock<ValueLoader>,
    loading: Mutex<LoadingPages>,
}

/// The limits of one step in which a watcher reads changes.
#[derive(Clone, Copy, Debug)]
pub struct ReadStep {
    /// The maximum number of records that one step examines.
    pub max_records: usize,
    /// The step ends as soon as its events total at least this many bytes.
    pub max_bytes: usize,
}

impl Default for ReadStep {
    /// Returns limits for a step of a few hundred microseconds and a batch of about 1 MiB.
    fn default() -> Self {
        Self { max_records: 4096, max_bytes: 1 << 20 }
    }
}

#[derive(Default)]
struct WatchHubState {
    matcher: Matcher<SharedWatchGroup>,
    /// The position of the next record to compare with the watched ranges.
    next_position: Position,
    /// The groups whose idle watchers must be notified. A group is in the queue at most once.
    notify_queue: VecDeque<QueuedGroup>,
    progress_schedule: ProgressSchedule,
    /// The queues of watch sets, by ID. A shutdown wakes the consumer of each queue, even if its
    /// set is empty.
    consumer_queues: BTreeMap<u64, Arc<NotifierQueue>>,
    /// Whether the watchers that require a leader were notified that there is none.
    leaderless_notified: bool,
    /// The wakers of the watchers that `set_diverged` has ended. The next `advance` calls them.
    ended: Vec<Waker>,
    /// The ID of the newest watcher or queue.
    last_id: u64,
}

/// A group with idle watchers to notify, and the progress of notifying them.
struct QueuedGroup {
    group: SharedWatchGroup,
    round: NotifyRound,
}

impl QueuedGroup {
    fn new(group: &SharedWatchGroup) -> Self {
        Self { group: SharedWatchGroup::clone(group), round: NotifyRound::default() }
    }
}

impl WatchHub {
    pub fn new(reader: MvccReader) -> Self {
        Self {
            reader,
            state: Mutex::default(),
            watcher_count: AtomicUsize::new(0),
            matched: AtomicU64::new(0),
            now: AtomicU64::new(0),
            is_shut_down: AtomicBool::new(false),
            has_leader: AtomicBool::new(false),
            is_leaderless: AtomicBool::new(false),
            epoch: AtomicU64::new(0),
            read_step: OnceLock::new(),
            loader: OnceLock::new(),
            loading: Mutex::default(),
        }
    }

    /// Sets the limits of a read step. Simulations use small steps, to test more interleavings.
    #[cfg(any(test, feature = "internals"))]
    pub fn set_read_step(&self, step: ReadStep) {
        let _ = self.read_step.set(step);
    }

    /// Matches newly published records and notifies watchers. Returns whether work remains.
    ///
    /// Must be called after every event-loop iteration, with no lock held that a waker could take.
    /// If `may_block` is false, the call sends no progress notifications and no notifications about
    /// a lost leader. Such a call also returns early if another thread holds the hub's lock.
    pub fn advance(&self, now: Instant, budget: NotifyBudget, may_block: bool) -> bool {
        self.now.fetch_max(now.nanos(), Ordering::Relaxed);
        // The documentation of `watcher_count` explains this fence.
        fence(Ordering::SeqCst);
        if self.watcher_count.load(Ordering::SeqCst) == 0 {
            return false;
        }

        let NotifyBudget { mut records, mut watchers } = budget;
        let mut wakers = Vec::new();
        loop {
            // If another thread holds the lock, a later call does the remaining work.
            let state = if may_block { Some(self.state.lock()) } else { self.state.try_lock() };
            let Some(mut state) = state else { return true };
            wakers.append(&mut state.ended);
            if may_block {
                let notified = state.notify_progress(now, watchers, &mut wakers);
                watchers = watchers.saturating_sub(notified);
                self.notify_leaderless(&mut state, &mut wakers);
            }
            let examined = self.match_records(&mut state, records.min(MATCH_STEP));
            records = records.saturating_sub(examined);
            let queued = if watchers > 0 { state.notify_queue.pop_front() } else { None };
            drop(state);

            // The work is done only if both matching and notifying had budget left and found
            // nothing to do.
            let is_done = records > 0 && examined == 0 && watchers > 0 && queued.is_none();
            if let Some(QueuedGroup { group, round }) = queued {
                let notified = self.notify_group(&group, round, watchers, &mut wakers);
                watchers = watchers.saturating_sub(notified);
            }
            wake_all(&mut wakers);
            if is_done || records == 0 || watchers == 0 {
                return !is_done;
            }
        }
    }

    /// Returns the oldest revision, at or after `min_protected`, that a watcher has yet to read.
    ///
    /// GC must keep everything from this revision on. Watchers behind `min_protected` are ignored.
    pub fn oldest_unread(&self, min_protected: Revision) -> Option<Revision> {
        // The documentation of `watcher_count` explains this fence.
        fence(Ordering::SeqCst);
        if self.watcher_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let state = self.state.lock();
        // Also keep the records that were not yet compared with the watched ranges, because idle
        // watchers may need them.
        let unmatched = state.next_position.0.max(min_protected);
        let unread = state.matcher.values().filter_map(|group| group.oldest_unread(min_protected));
        let oldest = unread.chain(Some(unmatched)).min();
        if let Some(oldest) = oldest.filter(|oldest| *oldest < unmatched) {
            self.skip_unrelated(&state, oldest);
        }
        oldest
    }

    /// Finds an active watcher whose cursor is at `cursor`, and advances that cursor to the next
    /// change in the watcher's range.
    ///
    /// A watcher that starts in the past may have nothing to read. If its cursor were not advanced
    /// here, the watcher would hold back GC until its consumer polls it.
    fn skip_unrelated(&self, state: &WatchHubState, cursor: Revision) {
        let find =
            |group: &SharedWatchGroup| group.active_at(cursor).map(|slot| (group.range(), slot));
        let Some((range, slot)) = state.matcher.values().find_map(find) else { return };
        let query = ChangesQuery {
            range: &range,
            from: (cursor, 0),
            filter: EventFilter::default(),
            include_prev: false,
            max_records: SKIP_STEP,
            max_bytes: 0,
        };
        if let Ok(page) = self.reader.changes(&query) {
            slot.set_cursor(page.events.first().map_or(page.next.0, Event::revision));
        }
    }

    /// Sets whether there is a leader, and whether there has been none for too long.
    ///
    /// The next [`advance`](Self::advance) notifies the watchers that require a leader.
    pub fn set_leader(&self, has_leader: bool, leaderless: bool) {
        // Update `is_leaderless` first: a watcher is created only if `has_leader` is true, and must
        // not end right away for lack of a leader.
        self.is_leaderless.store(leaderless, Ordering::SeqCst);
        self.has_leader.store(has_leader, Ordering::SeqCst);
    }

    /// Sets whether this member's data differs from the majority's. A change ends all watchers.
    ///
    /// The next [`advance`](Self::advance) wakes the watchers. All groups are discarded, because
    /// they refer to events and revisions that may not exist in the correct data.
    pub fn set_diverged(&self, is_diverged: bool) {
        let mut state = self.state.lock();
        let was_diverged = self.check_not_diverged().is_err();
        if was_diverged == is_diverged {
            return;
        }

        self.epoch.fetch_add(1, Ordering::SeqCst);
        let mut wakers = std::mem::take(&mut state.ended);
        state.notify_where(|_| true, &mut wakers);
        state.ended = wakers;

        state.matcher = Matcher::default();
        state.notify_queue.clear();
        let published = self.reader.revision();
        state.next_position = (published.next(), 0);
        self.matched.store(published.get(), Ordering::Release);
    }

    /// Fails while this member's data differs from the majority's. Both reads and watchers use this
    /// check.
    pub fn check_not_diverged(&self) -> crate::Result<()> {
        if self.epoch().is_multiple_of(2) { Ok(()) } else { Err(Error::diverged()) }
    }

    /// Returns the epoch's low 16 bits. It is truncated to fit into a [`WatcherSlot`]'s padding.
    fn epoch(&self) -> u16 {
        (self.epoch.load(Ordering::SeqCst) & 0xffff) as u16
    }

    /// Wakes all watchers and their consumers, because the node has shut down.
    pub fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::SeqCst);
        let mut state = self.state.lock();
        let mut wakers = std::mem::take(&mut state.ended);
        state.notify_where(|_| true, &mut wakers);
        wakers.extend(state.consumer_queues.values().filter_map(|queue| queue.notify()));
        drop(state);
        wake_all(&mut wakers);
    }

    /// Returns the number of watchers that have not ended.
    pub fn watcher_count(&self) -> usize {
        self.watcher_count.load(Ordering::Relaxed)
    }

    /// Compares all published changes with the watched ranges. Returns the published revision.
    ///
    /// A watcher that is polled afterwards misses no change up to this revision, even if the event
    /// loop has acknowledged a write but not yet called `advance` for it. The caller must hold no
    /// lock that a waker could take.
    pub fn catch_up(&self) -> Revision {
        let published = self.reader.revision();
        let budget = NotifyBudget { records: MATCH_STEP, watchers: MATCH_STEP };
        while self.matched() < published {
            let has_more = self.advance(Instant::default(), budget, true);
            if !has_more {
                break;
            }
        }
        published
    }

    /// Reports up to `max` new changes to the groups that watch their keys.
    ///
    /// Returns the number of changes examined.
    fn match_records(&self, state: &mut WatchHubState, max: usize) -> usize {
        let WatchHubState { matcher, next_position, notify_queue, .. } = state;
        let from = *next_position;
        let mut examined = 0;
        let replayed = self.reader.replay(from, max, |record| {
            examined += 1;
            matcher.for_each_match(record.key(), &mut |group: &SharedWatchGroup| {
                if group.record_change(record.main()) {
                    notify_queue.push_back(QueuedGroup::new(group));
                }
            });
        });
        *next_position = match replayed {
            Ok(next) => next,
            Err(published) => {
                // Some records are no longer available, so every watcher must check its range.
                for group in matcher.values() {
                    if group.record_changes(from.0, published) {
                        notify_queue.push_back(QueuedGroup::new(group));
                    }
                }
                (published.next(), 0)
            }
        };
        let matched = next_position.0.get() - 1;
        self.matched.store(matched, Ordering::Release);
        examined
    }

    /// Notifies up to `max` idle watchers of a group, and adds their wakers to `wakers`. Returns
    /// the number of notified watchers.
    fn notify_group(
        &self,
        group: &SharedWatchGroup,
        mut round: NotifyRound,
        max: usize,
        wakers: &mut Vec<Waker>,
    ) -> usize {
        let mut taken = Vec::new();
        if group.take_idle(&mut round, max.min(NOTIFY_STEP), &mut taken) {
            // Queue the group at the end: a range with many watchers must not delay the others.
            let queued = QueuedGroup { group: SharedWatchGroup::clone(group), round };
            self.state.lock().notify_queue.push_back(queued);
        }
        wakers.extend(taken.iter().filter_map(|slot| slot.notify()));
        taken.len()
    }

    /// Notifies the watchers that require a leader, once each time the node becomes leaderless.
    fn notify_leaderless(&self, state: &mut WatchHubState, wakers: &mut Vec<Waker>) {
        let leaderless = self.is_leaderless.load(Ordering::SeqCst);
        let was_notified = std::mem::replace(&mut state.leaderless_notified, leaderless);
        if leaderless && !was_notified {
            state.notify_where(|slot| slot.needs_leader, wakers);
        }
    }

    fn matched(&self) -> Revision {
        Revision::new(self.matched.load(Ordering::Acquire))
    }
}

impl WatchSource for Arc<WatchHub> {
    fn watch(&self, spec: &WatchSpec, notifier: Notifier) -> crate::Result<Box<dyn EventCursor>> {
        self.check_not_diverged()?;
        Ok(Box::new(self.open_cursor(spec, notifier)))
    }

    fn set_loader(&self, create: &dyn Fn() -> ValueLoader) {
        if self.loader.get().is_none() {
            // Another thread may have set an equivalent loader meanwhile.
            let _ = self.loader.set(create());
        }
    }

    fn catch_up(&self) -> Revision {
        WatchHub::catch_up(self)
    }

    fn has_leader(&self) -> bool {
        self.has_leader.load(Ordering::SeqCst)
    }

    fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::SeqCst)
    }

    fn add_queue(&self) -> (u64, Arc<NotifierQueue>) {
        let queue = Arc::new(NotifierQueue::default());
        let mut state = self.state.lock();
        let id = state.next_id();
        state.consumer_queues.insert(id, Arc::clone(&queue));
        (id, queue)
    }

    fn remove_queue(&self, id: u64) {
        self.state.lock().consumer_queues.remove(&id);
    }
}

impl WatchHubState {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Notifies watchers whose progress notification is due. Returns how many were due.
    fn notify_progress(&mut self, now: Instant, max: usize, wakers: &mut Vec<Waker>) -> usize {
        let mut notified = 0;
        while notified < max
            && let Some(slot) = self.progress_schedule.take_due(now)
        {
            notified += 1;
            // A watcher that has delivered events in the meantime needs no progress notification.
            if !slot.take_delivered() {
                slot.set_progress_due(true);
                wakers.extend(slot.notify());
            }
        }
        notified
    }

    fn notify_where(&self, filter: impl Fn(&WatcherSlot) -> bool, wakers: &mut Vec<Waker>) {
        for group in self.matcher.values() {
            group.notify_where(&filter, wakers);
        }
    }
}

/// Calls all wakers. The caller must hold no lock: a woken task may run at once, on this thread.
fn wake_all(wakers: &mut Vec<Waker>) {
    wakers.drain(..).for_each(wake);
}

/// Calls the waker of a consumer. If the waker panics, the panic does not reach the caller.
fn wake(waker: Waker) {
    contain_panic("the waker of a watcher", || waker.wake());
}
