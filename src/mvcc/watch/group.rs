//! Watch groups. A group holds all watchers of one key range, and tracks which of them are idle.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::WatchSpec;
use super::watcher_list::WatcherList;
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use crate::mvcc::{Event, EventFilter, KeyRange, Position};

/// All watchers of exactly one range.
pub(super) struct WatchGroup {
    range: GroupRange,
    /// The newest known revision that changed something in the range. Active watchers may already
    /// have read beyond it. Idle watchers have read up to this revision, unless `state.notify_from`
    /// is set. `newest` is written only while `state` is locked, but active watchers read it
    /// without the lock.
    newest: AtomicU64,
    state: Mutex<WatchGroupState>,
}

/// A shared [`WatchGroup`].
///
/// This `Arc` has no weak count, so that a group fits into a smaller allocator size class.
pub(super) type SharedWatchGroup = triomphe::Arc<WatchGroup>;

/// The range of a group. A single key, the most frequent case, takes the least memory.
enum GroupRange {
    Key(Bytes),
    Range(Box<KeyRange>),
}

#[derive(Default)]
struct WatchGroupState {
    /// The first revision that changed the range since the last time that all idle watchers were
    /// notified, or 0 if there is none. While it is not 0, every idle watcher whose cursor is at
    /// most `newest` must be notified.
    notify_from: Revision,
    /// All watchers of the group. The idle ones come first.
    watchers: WatcherList,
    idle_count: u32,
}

/// All events in a group's range between two positions, read with `filter` and `include_prev`.
pub(super) struct CachedRead {
    pub(super) filter: EventFilter,
    pub(super) include_prev: bool,
    pub(super) from: Position,
    pub(super) next: Position,
    pub(super) events: Box<[Event]>,
}

/// The progress of a *round*: one pass that notifies a group's idle watchers, in several steps.
///
/// A round notifies the watchers that were idle when it began. A watcher that becomes idle later is
/// placed after them and waits for the next round.
#[derive(Clone, Copy, Default)]
pub(super) struct NotifyRound {
    /// The revision of the range's newest change when the round began, or 0 before it begins.
    newest: Revision,
    /// The number of idle watchers left to examine. The round goes backwards through the group's
    /// list, so they are at `0..remaining`.
    remaining: usize,
}

/// The part of a watcher's state that is shared between its `WatchGroup` and its `WatchCursor`.
pub struct WatcherSlot {
    pub(super) id: u64,
    notifier: Notifier,
    /// The first revision that the watcher has yet to read. The watcher advances it while reading.
    /// The hub also advances it past changes outside the watched range, when it notifies the
    /// watcher and before GC (`WatchHub::skip_unrelated`).
    cursor: AtomicU64,
    /// The watcher's index in the list of its group. Only used under the group's lock.
    index: AtomicU32,
    /// Whether the watcher is idle: it has read everything and waits for a change. It is written
    /// only under the group's lock.
    is_idle: AtomicBool,
    /// Whether a progress notification is due.
    is_progress_due: AtomicBool,
    /// Whether events were delivered since a progress notification was last due.
    has_delivered: AtomicBool,
    is_cancelled: AtomicBool,
    /// Whether the watcher is in its [`NotifierQueue`] and has not been polled since it was added.
    is_queued: AtomicBool,
    pub(super) needs_leader: bool,
    /// The size limit of a batch. Only `WatchCursor` uses it, but storing it there would push that
    /// struct into a larger allocator size class.
    pub(super) fragment_bytes: Option<NonZeroUsize>,
    /// The interval between progress notifications, in milliseconds. 0 disables them.
    pub(super) progress_millis: u32,
    /// `WatchHub::epoch` when the watcher was created. The watcher ends when that epoch changes.
    pub(super) epoch: u16,
}

/// How a watcher is notified that there may be something to read.
pub enum Notifier {
    /// The waker of the watcher's own consumer.
    Own(Box<Mutex<Option<Waker>>>),
    /// A queue that the watcher shares with others, and the watcher's ID in it.
    Shared(Arc<NotifierQueue>, u64),
}

/// The notified watchers of one consumer, such as a watch set.
///
/// A watcher is in the queue at most once, even if it is notified repeatedly, and watchers leave
/// the queue in the order of their notification. The consumer is woken once, however many watchers
/// are notified before it polls.
#[derive(Default)]
pub struct NotifierQueue {
    state: Mutex<NotifierQueueState>,
}

#[derive(Default)]
struct NotifierQueueState {
    /// The waker of the consumer, if it waits.
    waker: Option<Waker>,
    ids: VecDeque<u64>,
    /// Whether there was a notification since the queue was last found empty.
    was_notified: bool,
}

/// The result of [`WatchGroup::try_idle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IdleOutcome {
    /// The watcher is active, because there may be changes at or after this revision.
    Unread(Revision),
    /// The watcher is idle, and has read everything before this revision.
    Idle(Revision),
}

impl WatcherSlot {
    pub(super) fn new(
        id: u64,
        notifier: Notifier,
        cursor: Revision,
        spec: &WatchSpec,
        progress_millis: u32,
    ) -> Self {
        Self {
            id,
            notifier,
            cursor: AtomicU64::new(cursor.get()),
            index: AtomicU32::new(0),
            is_idle: AtomicBool::new(false),
            is_progress_due: AtomicBool::new(false),
            has_delivered: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
            is_queued: AtomicBool::new(false),
            epoch: 0,
            needs_leader: spec.needs_leader,
            fragment_bytes: spec.fragment_bytes,
            progress_millis,
        }
    }

    pub(super) fn cursor(&self) -> Revision {
        Revision::new(self.cursor.load(Ordering::Acquire))
    }

    /// Records that the watcher needs nothing before `cursor`. The cursor never moves back.
    pub(super) fn set_cursor(&self, cursor: Revision) {
        self.cursor.fetch_max(cursor.get(), Ordering::AcqRel);
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::SeqCst)
    }

    pub(super) fn set_progress_due(&self, due: bool) {
        self.is_progress_due.store(due, Ordering::SeqCst);
    }

    pub(super) fn is_progress_due(&self) -> bool {
        self.is_progress_due.load(Ordering::SeqCst)
    }

    /// Records a delivery of events. The watcher then needs no progress notification.
    pub(super) fn record_delivery(&self) {
        self.set_progress_due(false);
        self.has_delivered.store(true, Ordering::SeqCst);
    }

    pub(super) fn take_delivered(&self) -> bool {
        self.has_delivered.swap(false, Ordering::SeqCst)
    }

    /// Allows the watcher to enter its shared queue again. Must be called before it is polled.
    pub(super) fn clear_queued(&self) {
        if let Notifier::Shared(..) = self.notifier {
            self.is_queued.store(false, Ordering::SeqCst);
        }
    }

    /// Sets the task to wake at the next notification.
    ///
    /// Must be called before the watcher becomes idle. Does nothing for a watcher with a shared
    /// queue, because the queue has the waker.
    pub(super) fn set_waker(&self, waker: &Waker) {
        let Notifier::Own(own) = &self.notifier else { return };
        let waker = waker.clone();
        let previous = own.lock().replace(waker);
        // Drop the old waker after the lock is released, because its `Drop` code may take locks.
        drop(previous);
    }

    /// Notifies the watcher. Returns the waker, which the caller must call without holding a lock.
    pub(super) fn notify(&self) -> Option<Waker> {
        match &self.notifier {
            Notifier::Own(own) => own.lock().take(),
            Notifier::Shared(..) if self.is_queued.swap(true, Ordering::SeqCst) => None,
            Notifier::Shared(queue, id) => queue.push(*id),
        }
    }

    /// Notifies the watcher and wakes its consumer. The caller must hold no lock.
    pub(super) fn notify_and_wake(&self) {
        if let Some(waker) = self.notify() {
            super::wake(waker);
        }
    }

    fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Acquire)
    }

    fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, Ordering::Release);
    }

    fn index(&self) -> usize {
        self.index.load(Ordering::Relaxed) as usize
    }

    fn set_index(&self, index: usize) {
        let index = u32::try_from(index).expect("four billion watchers do not fit into memory");
        self.index.store(index, Ordering::Relaxed);
    }
}

impl NotifierQueue {
    /// Removes and returns the next notified watcher.
    ///
    /// If there is none, the next notification wakes `waker`. A call without a waker does not
    /// replace the waker of a waiting task.
    pub fn next(&self, waker: Option<&Waker>) -> Option<u64> {
        let mut state = self.state.lock();
        let next = state.ids.pop_front();
        let mut previous = None;
        if next.is_none() {
            state.was_notified = false;
            if let Some(waker) = waker {
                previous = state.waker.replace(waker.clone());
            }
        }
        // Release the lock first, because the old waker's `Drop` code may take locks.
        drop(state);
        drop(previous);
        next
    }

    /// Adds an ID. Returns the waker, which the caller must call without holding a lock.
    pub fn push(&self, id: u64) -> Option<Waker> {
        let mut state = self.state.lock();
        state.ids.push_back(id);
        state.was_notified = true;
        state.waker.take()
    }

    /// Returns whether the queue is empty. If so, the next notification wakes `waker`.
    pub fn wait(&self, waker: &Waker) -> bool {
        let waker = waker.clone();
        let mut state = self.state.lock();
        let is_empty = state.ids.is_empty();
        let previous = state.waker.replace(waker);
        // Release the lock first, because the old waker's `Drop` code may take locks.
        drop(state);
        drop(previous);
        is_empty
    }

    /// Returns the number of IDs in the queue.
    pub fn queued(&self) -> usize {
        self.state.lock().ids.len()
    }

    /// Returns whether there was no notification since [`next`](Self::next) last returned `None`.
    pub fn is_quiet(&self) -> bool {
        !self.state.lock().was_notified
    }

    /// Notifies the consumer of an event that concerns the whole queue, such as a shutdown.
    ///
    /// Returns the waker, which the caller must call without holding a lock.
    pub fn notify(&self) -> Option<Waker> {
        let mut state = self.state.lock();
        state.was_notified = true;
        state.waker.take()
    }
}

impl WatchGroup {
    pub(super) fn new(range: &KeyRange) -> Self {
        let range = match range.single() {
            Some(_) => GroupRange::Key(range.to_wire().0),
            None => GroupRange::Range(Box::new(range.clone())),
        };
        Self { range, newest: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Returns the watched range.
    pub(super) fn range(&self) -> KeyRange {
        match &self.range {
            GroupRange::Key(key) => KeyRange::key(key.clone()),
            GroupRange::Range(range) => KeyRange::clone(range),
        }
    }

    fn newest(&self) -> Revision {
        Revision::new(self.newest.load(Ordering::Acquire))
    }

    /// Returns whether a change at or after `cursor` is known. Takes no lock.
    pub(super) fn is_unread(&self, cursor: Revision) -> bool {
        cursor <= self.newest()
    }

    /// Returns the revision at which an active watcher should continue, if it has unread changes.
    ///
    /// `cursor` is the first revision that the watcher has yet to read. Takes no lock. If this
    /// returns `None`, call [`try_idle`](Self::try_idle), which checks again under the lock.
    pub(super) fn unread_from(&self, slot: &WatcherSlot, cursor: Revision) -> Option<Revision> {
        if slot.is_idle() || cursor > self.newest() {
            return None;
        }
        Some(cursor.max(slot.cursor()))
    }

    /// Adds an active watcher.
    pub(super) fn join(&self, slot: &Arc<WatcherSlot>) {
        let mut state = self.state.lock();
        slot.set_index(state.watchers.as_slice().len());
        state.watchers.push(Arc::clone(slot));
    }

    /// Removes a watcher. Returns the number of remaining watchers.
    pub(super) fn leave(&self, slot: &WatcherSlot) -> usize {
        let mut state = self.state.lock();
        state.activate(slot);
        let last = state.watchers.as_slice().len() - 1;
        state.swap(slot.index(), last);
        let cached_read = state.watchers.replace_cached_read(None);
        let removed = state.watchers.pop();
        let remaining = state.watchers.as_slice().len();
        // Release the lock before anything is freed.
        drop(state);
        drop(cached_read);
        drop(removed);
        remaining
    }

    /// Records a change in the range at `revision`.
    ///
    /// Returns whether the caller must add the group to the hub's `notify_queue`. That is the case
    /// if the group has idle watchers and is not queued yet.
    pub(super) fn record_change(&self, revision: Revision) -> bool {
        self.record_changes(revision, revision)
    }

    /// Records that the range may have changed at any revision from `first` to `last`.
    ///
    /// Returns the same as [`record_change`](Self::record_change).
    pub(super) fn record_changes(&self, first: Revision, last: Revision) -> bool {
        let mut state = self.state.lock();
        self.newest.fetch_max(last.get(), Ordering::AcqRel);
        let must_queue = state.notify_from().is_none() && state.idle_count > 0;
        if must_queue {
            state.notify_from = first;
        }
        must_queue
    }

    /// Activates up to `max` idle watchers that must be notified, and adds them to `taken`.
    ///
    /// Returns whether there may be more such watchers.
    pub(super) fn take_idle(
        &self,
        round: &mut NotifyRound,
        max: usize,
        taken: &mut Vec<Arc<WatcherSlot>>,
    ) -> bool {
        let mut state = self.state.lock();
        let Some(notify_from) = state.notify_from() else { return false };
        if round.newest == Revision::new(0) {
            *round = NotifyRound { newest: self.newest(), remaining: state.idle_count() };
        }
        let newest = round.newest;
        while taken.len() < max {
            let Some(index) = round.remaining.min(state.idle_count()).checked_sub(1) else {
                // The round is complete. The watchers that are still idle have read everything up
                // to `newest`, or start at a later revision.
                *round = NotifyRound::default();
                let more = self.newest() > newest;
                state.notify_from = if more { newest.next() } else { Revision::new(0) };
                return more;
            };
            round.remaining = index;
            let slot = Arc::clone(&state.watchers.as_slice()[index]);
            debug_assert!(slot.is_idle(), "the idle watchers come first");
            if slot.cursor() <= newest {
                slot.set_cursor(slot.cursor().max(notify_from));
                state.activate(&slot);
                taken.push(slot);
            }
        }
        true
    }

    /// Returns the cached events if they cover `position` and were read with the same options.
    pub(super) fn cached_read(
        &self,
        position: Position,
        filter: EventFilter,
        include_prev: bool,
    ) -> Option<Arc<CachedRead>> {
        let state = self.state.lock();
        let read = state
            .watchers
            .cached_read()
            .filter(|read| read.from <= position && position < read.next)?;
        let is_usable = (filter, include_prev) == (read.filter, read.include_prev);
        is_usable.then(|| Arc::clone(read))
    }

    pub(super) fn has_several(&self) -> bool {
        self.state.lock().watchers.as_slice().len() > 1
    }

    /// Caches the events that one watcher has read, if the group has other watchers to use them.
    pub(super) fn cache_read(&self, read: CachedRead) {
        let mut state = self.state.lock();
        let previous = state.watchers.replace_cached_read(Some(Arc::new(read)));
        // Release the lock before the old events are freed.
        drop(state);
        drop(previous);
    }

    /// Makes a watcher idle, unless there is more to read.
    ///
    /// The watcher must have read everything before `cursor`, and every change up to `matched` must
    /// have been passed to `record_change`.
    pub(super) fn try_idle(
        &self,
        slot: &Arc<WatcherSlot>,
        cursor: Revision,
        matched: Revision,
    ) -> IdleOutcome {
        let mut state = self.state.lock();
        debug_assert!(
            Arc::ptr_eq(&state.watchers.as_slice()[slot.index()], slot),
            "a watcher knows its index in its group"
        );
        if slot.index() < state.idle_count() {
            let cursor = slot.cursor();
            if cursor <= self.newest() {
                // The range has changed, but this idle watcher was polled before it was notified.
                // Activate it now.
                let cursor = cursor.max(state.notify_from);
                slot.set_cursor(cursor);
                state.activate(slot);
                return IdleOutcome::Unread(cursor);
            }
        } else if cursor <= self.newest() {
            return IdleOutcome::Unread(cursor.max(slot.cursor()));
        } else {
            let index = slot.index();
            let idle_count = state.idle_count();
            state.swap(index, idle_count);
            state.idle_count += 1;
            slot.set_idle(true);
        }

        // The range has no change from `cursor` to `matched`, so skip these revisions.
        let cursor = cursor.max(slot.cursor()).max(matched.next());
        slot.set_cursor(cursor);
        let all_idle = state.idle_count() == state.watchers.as_slice().len();
        let read = if all_idle { state.watchers.replace_cached_read(None) } else { None };
        // Release the lock before the cached events are freed.
        drop(state);
        drop(read);
        IdleOutcome::Idle(cursor)
    }

    /// Returns the oldest revision, at or after `min_protected`, that a watcher may need.
    pub(super) fn oldest_unread(&self, min_protected: Revision) -> Option<Revision> {
        let mut state = self.state.lock();
        // Discard old cached events. Otherwise they would keep records in memory even after GC has
        // collected those records.
        if state.watchers.cached_read().is_some_and(|read| read.from.0 < min_protected) {
            state.watchers.replace_cached_read(None);
        }

        let (idle, active) = state.watchers.as_slice().split_at(state.idle_count());
        // While the group is queued for notification (`notify_from` is set), a change can activate
        // any idle watcher, which then continues from its cursor. So in that case include all idle
        // watchers, even those that have read everything.
        let to_notify = state
            .notify_from()
            .map(|notify_from| idle.iter().map(move |slot| slot.cursor().max(notify_from)));
        let active = active.iter().map(|slot| slot.cursor());
        active
            .chain(to_notify.into_iter().flatten())
            .filter(|cursor| *cursor >= min_protected)
            .min()
    }

    /// Returns an active watcher whose next unread revision is `cursor`.
    pub(super) fn active_at(&self, cursor: Revision) -> Option<Arc<WatcherSlot>> {
        let state = self.state.lock();
        let active = &state.watchers.as_slice()[state.idle_count()..];
        active.iter().find(|slot| slot.cursor() == cursor).map(Arc::clone)
    }

    /// Notifies all watchers for which `filter` returns true. Idle watchers stay idle.
    pub(super) fn notify_where(
        &self,
        filter: impl Fn(&WatcherSlot) -> bool,
        wakers: &mut Vec<Waker>,
    ) {
        let state = self.state.lock();
        let watchers = state.watchers.as_slice().iter().filter(|slot| filter(slot));
        wakers.extend(watchers.filter_map(|slot| slot.notify()));
    }
}

impl WatchGroupState {
    fn idle_count(&self) -> usize {
        self.idle_count as usize
    }

    fn notify_from(&self) -> Option<Revision> {
        (self.notify_from.get() > 0).then_some(self.notify_from)
    }

    fn swap(&mut self, one: usize, other: usize) {
        self.watchers.swap(one, other);
        for index in [one, other] {
            if let Some(slot) = self.watchers.as_slice().get(index) {
                slot.set_index(index);
            }
        }
    }

    /// Makes a watcher active if it is idle.
    fn activate(&mut self, slot: &WatcherSlot) {
        let index = slot.index();
        if index < self.idle_count() {
            self.idle_count -= 1;
            let last = self.idle_count();
            self.swap(index, last);
            // The caller must have updated the watcher's cursor already. Once `is_idle` is false,
            // the watcher reads its cursor without the lock.
            slot.set_idle(false);
        }
    }
}

#[cfg(test)]
mod tests;
