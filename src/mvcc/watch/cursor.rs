//! The cursor of one watcher, which reads and returns the watcher's events.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::batch::{previous_revision, take_batch};
use super::event_loading::NoPage;
use super::group::{CachedRead, IdleOutcome, Notifier, SharedWatchGroup, WatchGroup, WatcherSlot};
use super::{EventCursor, MIN_PROGRESS_INTERVAL, ReadStep, WatchHub};
use crate::base::ids::Revision;
use crate::base::sync::atomic::{Ordering, fence};
use crate::base::time::Instant;
use crate::error::Error;
use crate::mvcc::{ChangesPage, ChangesQuery, Event, EventFilter, KeyRange, Position};

/// The maximum number of events that are cached for the other watchers of the same range.
const MAX_CACHED_EVENTS: usize = 256;

/// The range and the options of a watcher.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    pub range: KeyRange,
    /// The first revision to deliver. If `None`, the watcher starts after the current revision.
    pub from: Option<Revision>,
    pub filter: EventFilter,
    pub include_prev: bool,
    /// The interval between progress notifications. `None` disables them.
    pub progress_interval: Option<Duration>,
    /// The size limit of a batch. A revision whose events exceed it is delivered in fragments.
    pub fragment_bytes: Option<NonZeroUsize>,
    pub needs_leader: bool,
    /// Whether each batch contains all events that were read, even if they end within a revision.
    ///
    /// A member sets this when it watches on behalf of a client. The client forms the batches
    /// itself, so the member need not buffer any events.
    pub sends_pages: bool,
}

impl WatchSpec {
    /// Returns the defaults for a range: all events after the current revision, and no options.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            from: None,
            filter: EventFilter::default(),
            include_prev: false,
            progress_interval: None,
            fragment_bytes: None,
            needs_leader: false,
            sends_pages: false,
        }
    }
}

/// The result of polling a [`WatchCursor`].
#[derive(Debug)]
pub enum CursorOutput {
    /// All undelivered events up to and including revision `upto`. If `fragment` is true, `events`
    /// also contains some events of the next revision.
    Events {
        events: Vec<Event>,
        upto: Revision,
        fragment: bool,
    },
    /// The watcher has delivered all events up to this revision.
    Progress(Revision),
    /// There is nothing to deliver now. The waker is woken when there may be more.
    Pending,
    /// The watcher examined many changes and found none to deliver. Let other tasks run, then poll
    /// again.
    Yield,
    /// The watcher has ended, because it needs changes from before this compacted revision.
    Compacted(Revision),
    /// The watcher requires a leader, and there has been none for too long.
    NoLeader,
    Cancelled,
    /// The member has refused the watcher of a client, or cannot read the value of an event.
    Failed(Error),
    /// The node has shut down.
    ShutDown,
}

/// A watcher. The documentation of the parent module describes how it works.
pub struct WatchCursor {
    watch_hub: Arc<WatchHub>,
    group: SharedWatchGroup,
    slot: Arc<WatcherSlot>,
    /// The start revision that the caller requested, or 0 to start after `created_revision`.
    requested_start: Revision,
    filter: EventFilter,
    include_prev: bool,
    sends_pages: bool,
    /// Whether the caller has requested a progress notification.
    is_progress_requested: bool,
    /// The revision that was current when the watcher was created.
    created_revision: Revision,
    /// The position at which the next read starts. Earlier events were delivered or are in
    /// `buffer`.
    position: Position,
    /// Events that were read but not delivered yet. Either their revision is not read completely,
    /// or they did not fit into the previous batch.
    buffer: Vec<Event>,
    state: CursorState,
    /// Whether the next events are waiting for their values to be read from disk. The watcher is
    /// notified when the values have arrived.
    is_loading: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorState {
    Open,
    /// The first requested revision was already compacted when the watcher was created.
    StartsCompacted,
    /// The watcher has left its group.
    Left,
}

/// Whether a watcher has delivered all changes up to a given revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchProgress {
    /// The watcher has delivered all changes up to the revision.
    UpToDate,
    /// The watcher may have more to deliver. It has notified its consumer's queue, or will do so
    /// when a pending read completes.
    Behind,
    /// The watcher starts at a later revision.
    NotStarted,
}

impl WatchHub {
    /// Creates a watcher and adds it to the group of its range.
    pub fn open_cursor(self: &Arc<Self>, spec: &WatchSpec, notifier: Notifier) -> WatchCursor {
        let mut state = self.state.lock();
        let is_first = self.watcher_count.fetch_add(1, Ordering::SeqCst) == 0;
        // The documentation of `watcher_count` explains this fence.
        fence(Ordering::SeqCst);
        let created_revision = self.reader.revision();
        if is_first {
            state.next_position = (created_revision.next(), 0);
            self.matched.store(created_revision.get(), Ordering::Release);
        }

        let from = spec.from.unwrap_or_else(|| created_revision.next());
        let interval = spec
            .progress_interval
            .map_or(0, |interval| interval.max(MIN_PROGRESS_INTERVAL).as_millis());
        let interval = u32::try_from(interval).unwrap_or(u32::MAX);
        let mut slot = WatcherSlot::new(state.next_id(), notifier, from, spec, interval);
        slot.epoch = self.epoch();
        let slot = Arc::new(slot);

        let group = state
            .matcher
            .entry(&spec.range, || SharedWatchGroup::new(WatchGroup::new(&spec.range)));
        let group = SharedWatchGroup::clone(group);
        group.join(&slot);
        if from > created_revision {
            // The watcher has nothing to read yet.
            group.try_idle(&slot, from, self.matched());
        }
        if interval > 0 {
            let now = Instant::from_nanos(self.now.load(Ordering::Relaxed));
            state.progress_schedule.add(now, &slot, millis(interval));
        }
        drop(state);

        // Now that the watcher is registered, GC keeps the records that it needs. But `from` may
        // have been compacted earlier, so check that now.
        let starts_compacted = self.reader.compacted().is_some_and(|compacted| from < compacted);
        WatchCursor {
            watch_hub: Arc::clone(self),
            group,
            slot,
            requested_start: spec.from.unwrap_or_default(),
            filter: spec.filter,
            include_prev: spec.include_prev,
            sends_pages: spec.sends_pages,
            is_progress_requested: false,
            created_revision,
            position: (from, 0),
            buffer: Vec::new(),
            state: if starts_compacted { CursorState::StartsCompacted } else { CursorState::Open },
            is_loading: false,
        }
    }
}

impl EventCursor for WatchCursor {
    fn spec(&self) -> WatchSpec {
        WatchSpec {
            range: self.group.range(),
            from: None,
            filter: self.filter,
            include_prev: self.include_prev,
            progress_interval: (self.slot.progress_millis > 0)
                .then(|| millis(self.slot.progress_millis)),
            fragment_bytes: self.slot.fragment_bytes,
            needs_leader: self.slot.needs_leader,
            sends_pages: self.sends_pages,
        }
    }

    fn created_revision(&self) -> Revision {
        self.created_revision
    }

    fn next_revision(&self) -> Revision {
        self.buffer.first().map_or(self.position.0, Event::revision)
    }

    fn skip_to(&mut self, revision: Revision) {
        self.position = self.position.max((revision, 0));
        self.slot.set_cursor(self.position.0);
        self.buffer.retain(|event| event.revision() >= revision);
    }

    fn request_progress(&mut self) {
        self.is_progress_requested = true;
    }

    fn canceller(&self) -> WatchCanceller {
        WatchCanceller { slot: Arc::clone(&self.slot) }
    }

    fn notify(&self) {
        self.slot.notify_and_wake();
    }

    fn idle_or_notify(&mut self, matched: Revision) -> WatchProgress {
        if self.is_loading {
            return WatchProgress::Behind;
        }
        let is_read = self.buffer.is_empty() && self.may_idle();
        let outcome = if is_read && self.end_reason().is_none() {
            Some(self.group.try_idle(&self.slot, self.position.0, matched))
        } else {
            None
        };
        let Some(IdleOutcome::Idle(from)) = outcome else {
            self.notify();
            return WatchProgress::Behind;
        };
        self.advance_to(from);
        if self.requested_start > matched {
            WatchProgress::NotStarted
        } else {
            WatchProgress::UpToDate
        }
    }

    fn requeue(&mut self) {
        let matched = self.watch_hub.matched();
        self.idle_or_notify(matched);
    }

    fn poll(&mut self, waker: Option<&Waker>) -> CursorOutput {
        self.poll_within(waker, usize::MAX)
    }

    fn poll_page(&mut self, max_bytes: usize) -> CursorOutput {
        self.poll_within(None, max_bytes)
    }

    fn next_index(&self) -> u32 {
        self.position.1
    }
}

impl WatchCursor {
    fn poll_within(&mut self, waker: Option<&Waker>, page_bytes: usize) -> CursorOutput {
        let output = self.next_output(waker, page_bytes);
        // Remove an ended watcher from its group, and mark a watcher idle if it has nothing to
        // read. Otherwise it would hold back GC until its owner polls or drops it.
        match output {
            CursorOutput::Compacted(_)
            | CursorOutput::NoLeader
            | CursorOutput::Cancelled
            | CursorOutput::Failed(_)
            | CursorOutput::ShutDown => self.leave(),
            CursorOutput::Events { .. } | CursorOutput::Yield => self.idle_if_read(),
            CursorOutput::Progress(_) | CursorOutput::Pending => {}
        }
        output
    }

    fn next_output(&mut self, waker: Option<&Waker>, page_bytes: usize) -> CursorOutput {
        self.slot.clear_queued();
        let mut has_read = false;
        loop {
            if let Some(output) = self.end_reason() {
                return output;
            }
            if let Some(output) = self.take_batch() {
                return output;
            }
            if !self.is_loading
                && self.may_idle()
                && let Some(output) = self.try_idle(waker)
            {
                return output;
            }

            if has_read {
                return CursorOutput::Yield;
            }
            has_read = true;
            let result = self.read_changes(waker, page_bytes);
            self.is_loading = matches!(result, Err(NoPage::Loading));
            match result {
                Ok(()) | Err(NoPage::Again) => {}
                Err(NoPage::Loading) => return self.end_reason().unwrap_or(CursorOutput::Pending),
                Err(NoPage::Failed(error)) => {
                    return self.end_reason().unwrap_or(CursorOutput::Failed(error));
                }
                Err(NoPage::Compacted(compacted)) => {
                    // GC may have advanced the cursor in `slot` past changes outside the watched
                    // range. If so, the watcher has missed nothing and continues from there.
                    let from = self.slot.cursor();
                    if from <= self.position.0 {
                        return CursorOutput::Compacted(compacted);
                    }
                    self.position = (from, 0);
                }
            }
        }
    }

    /// Makes the watcher idle if it has nothing to deliver.
    ///
    /// An active watcher would hold back GC until the next poll, and its consumer might not poll
    /// soon.
    fn idle_if_read(&self) {
        let cursor = self.position.0;
        if self.buffer.is_empty()
            && !self.is_loading
            && self.may_idle()
            && !self.group.is_unread(cursor)
        {
            self.group.try_idle(&self.slot, cursor, self.watch_hub.matched());
        }
    }

    /// Returns whether the watcher may become idle.
    ///
    /// It must not be in the middle of a revision. It must also have read everything that was
    /// published before its creation, because it is not notified of those changes.
    fn may_idle(&self) -> bool {
        self.position.1 == 0 && self.position.0 > self.created_revision
    }

    /// Makes the watcher idle if there is nothing to read, and returns what `poll` should report.
    ///
    /// Otherwise moves the watcher to the revision at which it must continue reading, and returns
    /// `None`.
    fn try_idle(&mut self, waker: Option<&Waker>) -> Option<CursorOutput> {
        if let Some(from) = self.group.unread_from(&self.slot, self.position.0) {
            self.advance_to(from);
            return None;
        }
        if let Some(waker) = waker {
            // Set the waker before the watcher becomes idle, because any later change must wake it.
            self.slot.set_waker(waker);
        }
        match self.group.try_idle(&self.slot, self.position.0, self.watch_hub.matched()) {
            IdleOutcome::Unread(from) => {
                if waker.is_none() {
                    // A task may still be waiting on the waker from an earlier poll. The group
                    // wakes only idle watchers, and `try_idle` may just have made this watcher
                    // active, so wake the task here.
                    self.slot.notify_and_wake();
                }
                self.advance_to(from);
                None
            }
            IdleOutcome::Idle(from) => {
                self.advance_to(from);
                // The watcher may have ended since the last check of `end_reason`.
                self.end_reason().or_else(|| Some(self.idle_output()))
            }
        }
    }

    /// Moves the watcher to `from`, because no earlier change concerns it.
    fn advance_to(&mut self, from: Revision) {
        self.position = self.position.max((from, 0));
    }

    fn end_reason(&self) -> Option<CursorOutput> {
        if self.slot.is_cancelled() {
            return Some(CursorOutput::Cancelled);
        }
        // The epoch changes whenever this member's state diverges from the majority or heals, and
        // is odd while it is diverged. Fail if the epoch has changed since the watcher's creation,
        // or was odd then.
        if self.slot.epoch != self.watch_hub.epoch() || !self.slot.epoch.is_multiple_of(2) {
            return Some(CursorOutput::Failed(Error::diverged()));
        }
        if self.state == CursorState::Left || self.watch_hub.is_shut_down.load(Ordering::SeqCst) {
            return Some(CursorOutput::ShutDown);
        }
        if self.state == CursorState::StartsCompacted {
            let compacted = self.watch_hub.reader.compacted();
            return Some(CursorOutput::Compacted(compacted.unwrap_or_default()));
        }
        let leaderless = || self.watch_hub.is_leaderless.load(Ordering::SeqCst);
        (self.slot.needs_leader && leaderless()).then_some(CursorOutput::NoLeader)
    }

    /// Returns the output of an idle watcher: a progress notification if one is due or requested.
    ///
    /// A watcher that waits for a future revision gets no progress notifications.
    fn idle_output(&mut self) -> CursorOutput {
        let upto = previous_revision(self.position.0);
        let has_begun = self.requested_start <= upto;
        if has_begun && (self.slot.is_progress_due() || self.is_progress_requested) {
            self.slot.set_progress_due(false);
            self.is_progress_requested = false;
            return CursorOutput::Progress(upto);
        }
        CursorOutput::Pending
    }

    /// Reads the next events, or reuses the events that another watcher of the range has cached.
    fn read_changes(&mut self, waker: Option<&Waker>, page_bytes: usize) -> Result<(), NoPage> {
        let from = self.position;
        let filter = self.filter;
        let include_prev = self.include_prev;
        if !self.is_loading
            && let Some(read) = self.group.cached_read(from, filter, include_prev)
        {
            // Fail if this position is compacted, as a read without the cache would.
            self.watch_hub.reader.check_available(from.0).map_err(NoPage::Compacted)?;
            let known = read.events.partition_point(|event| event.position() < from);
            self.buffer.extend(read.events.iter().skip(known).cloned());
            self.position = read.next;
        } else {
            let ReadStep { max_records, max_bytes } =
                self.watch_hub.read_step.get().copied().unwrap_or_default();
            let max_bytes = max_bytes.min(page_bytes);
            let range = self.group.range();
            let changes =
                ChangesQuery { range: &range, from, filter, include_prev, max_records, max_bytes };
            let ChangesPage { events, next } =
                self.watch_hub.read_page(&self.slot, &changes, self.is_loading, waker)?;
            if (1..=MAX_CACHED_EVENTS).contains(&events.len()) && self.group.has_several() {
                let events = events.iter().cloned().collect();
                self.group.cache_read(CachedRead { filter, include_prev, from, next, events });
            }
            self.buffer.extend(events);
            self.position = next;
        }
        self.slot.set_cursor(self.position.0);
        Ok(())
    }

    /// Takes the next batch out of the buffer.
    fn take_batch(&mut self) -> Option<CursorOutput> {
        let batch = if self.sends_pages && !self.buffer.is_empty() {
            let upto = previous_revision(self.position.0);
            let fragment = self.position.1 > 0;
            CursorOutput::Events { events: std::mem::take(&mut self.buffer), upto, fragment }
        } else {
            take_batch(&mut self.buffer, self.position.0, self.slot.fragment_bytes)?
        };
        self.slot.record_delivery();
        Some(batch)
    }

    /// Removes the watcher from its group, unless it has left already.
    fn leave(&mut self) {
        if self.state == CursorState::Left {
            return;
        }
        self.state = CursorState::Left;
        if self.is_loading {
            let page = self.watch_hub.loading.lock().remove(&self.slot.id);
            // The page owns a pending request for values. Drop it only after `loading` is unlocked.
            drop(page);
        }

        let mut state = self.watch_hub.state.lock();
        let remaining = self.group.leave(&self.slot);
        // Remove the group if it is empty, but only if the epoch is unchanged. A new epoch discards
        // all groups, so the matcher's entry for this range would be another group.
        if remaining == 0 && self.slot.epoch == self.watch_hub.epoch() {
            state.matcher.remove(&self.group.range());
        }
        if self.slot.progress_millis > 0 {
            state.progress_schedule.remove(self.slot.id);
        }
        drop(state);
        self.watch_hub.watcher_count.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for WatchCursor {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A handle that ends a watcher from any thread.
///
/// Created by [`Watcher::canceller`](crate::watch::Watcher::canceller).
#[derive(Clone)]
pub struct WatchCanceller {
    pub(super) slot: Arc<WatcherSlot>,
}

impl WatchCanceller {
    /// Ends the watcher, which then returns only
    /// [`WatchEnd::Cancelled`](crate::watch::WatchEnd::Cancelled).
    ///
    /// Does nothing if the watcher has ended already.
    pub fn cancel(&self) {
        self.slot.cancel();
        self.slot.notify_and_wake();
    }
}

impl fmt::Debug for WatchCanceller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchCanceller").finish_non_exhaustive()
    }
}

fn millis(interval: u32) -> Duration {
    Duration::from_millis(u64::from(interval))
}
