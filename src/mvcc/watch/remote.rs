//! The watcher of a client: it receives pages of events from a member, and forms the batches.
//!
//! After a reconnect, any member can resume the watcher from the watcher's position alone. Resuming
//! therefore works like starting a new watcher.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::batch::{count_fitting, previous_revision, take_batch};
use super::group::WatcherSlot;
use super::{
    CursorOutput, MIN_PROGRESS_INTERVAL, Notifier, WatchCanceller, WatchProgress, WatchSpec,
};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::Error;
use crate::mvcc::{Event, Position};

/// The state of one watcher of a client.
///
/// A method that returns a waker has notified the watcher. The caller must release its locks
/// and then call the waker.
pub struct RemoteWatcher {
    spec: WatchSpec,
    slot: Arc<WatcherSlot>,
    /// The position of the next event to receive. Earlier events were delivered or are in `buffer`.
    position: Position,
    buffer: Vec<Event>,
    /// Why the watcher has ended. The watcher delivers its buffered batches first, and then reports
    /// this reason.
    end: Option<RemoteEnd>,
    /// The revision that the watcher must reach before it delivers a pending progress notification.
    progress_goal: Option<Revision>,
    /// The revision that this watcher's watch set waits for. Reaching it notifies the set.
    set_goal: Option<Revision>,
    /// When the next periodic progress notification is due.
    next_progress: Instant,
}

/// Why the watcher of a client has ended.
#[derive(Clone, Debug)]
pub enum RemoteEnd {
    Compacted(Revision),
    NoLeader,
    Failed(Error),
}

impl RemoteWatcher {
    /// Creates a watcher. If `spec.from` is `None`, it starts after revision `current`.
    pub fn new(now: Instant, spec: &WatchSpec, notifier: Notifier, current: Revision) -> Self {
        let from = spec.from.unwrap_or_else(|| current.next());
        let mut spec = spec.clone();
        spec.progress_interval =
            spec.progress_interval.map(|interval| interval.max(MIN_PROGRESS_INTERVAL));
        Self {
            slot: Arc::new(WatcherSlot::new(0, notifier, from, &spec, 0)),
            position: (from, 0),
            buffer: Vec::new(),
            end: None,
            progress_goal: None,
            set_goal: None,
            next_progress: now.after(spec.progress_interval.unwrap_or(Duration::MAX)),
            spec,
        }
    }

    pub fn spec(&self) -> &WatchSpec {
        &self.spec
    }

    pub fn canceller(&self) -> WatchCanceller {
        WatchCanceller { slot: Arc::clone(&self.slot) }
    }

    /// Returns the revision from which a member must send events when it resumes this watcher.
    pub fn resume_at(&self) -> Revision {
        self.position.0
    }

    pub fn next_revision(&self) -> Revision {
        self.buffer.first().map_or(self.position.0, Event::revision)
    }

    pub fn has_ended(&self) -> bool {
        self.end.is_some() || self.slot.is_cancelled()
    }

    /// Returns whether the watcher needs another page before it can deliver a batch.
    pub fn wants_page(&self) -> bool {
        !self.has_ended() && !self.has_batch()
    }

    /// Returns whether the watcher needs a progress report from the member.
    ///
    /// It does if it has not yet reached `progress_goal` or `set_goal`.
    pub fn wants_progress(&self) -> bool {
        self.progress_goal.max(self.set_goal).is_some_and(|goal| self.position.0 <= goal)
    }

    fn has_batch(&self) -> bool {
        let is_cut = |bytes: std::num::NonZeroUsize| {
            count_fitting(&self.buffer, bytes.get()) < self.buffer.len()
        };
        self.next_revision() < self.position.0 || self.spec.fragment_bytes.is_some_and(is_cut)
    }

    /// Skips the events before `revision`. Returns whether the member must restart at `revision`.
    pub fn skip_to(&mut self, revision: Revision) -> bool {
        self.buffer.retain(|event| event.revision() >= revision);
        let has_moved = self.position.0 < revision;
        if has_moved {
            self.position = (revision, 0);
            self.end.take_if(|end| matches!(end, RemoteEnd::Compacted(_)));
        }
        has_moved
    }

    /// Requests a progress notification for `current` or a later revision.
    pub fn request_progress(&mut self, current: Revision) {
        self.progress_goal = Some(current);
    }

    /// Buffers a page of events from the member. `next` is the position after the page.
    ///
    /// Skips the events that the watcher has already received. Such events can arrive because a
    /// member resumes a watcher at the beginning of a revision.
    pub fn on_page(
        &mut self,
        events: impl IntoIterator<Item = Event>,
        next: Position,
    ) -> Option<Waker> {
        let is_new = |event: &Event| event.position() >= self.position;
        self.buffer.extend(events.into_iter().filter(is_new));
        self.position = self.position.max(next);
        self.slot.notify()
    }

    /// Records that the member has no further events up to `revision`.
    pub fn on_idle(&mut self, now: Instant, revision: Revision) -> Option<Waker> {
        self.position = self.position.max((revision.next(), 0));
        if let Some(interval) = self.spec.progress_interval
            && self.next_progress <= now
        {
            self.next_progress = now.after(interval);
            if !self.slot.take_delivered() {
                self.progress_goal.get_or_insert(revision);
            }
        }
        let is_awaited = self.progress_goal.is_some() || self.set_goal.is_some();
        self.set_goal.take_if(|goal| *goal <= revision);
        if is_awaited || self.has_batch() { self.slot.notify() } else { None }
    }

    pub fn end(&mut self, end: RemoteEnd) -> Option<Waker> {
        self.end.get_or_insert(end);
        self.slot.notify()
    }

    pub fn notify(&self) -> Option<Waker> {
        self.slot.notify()
    }

    /// Notifies the watcher if it has something to return.
    pub fn requeue(&self) -> Option<Waker> {
        if self.has_batch() || self.has_ended() { self.slot.notify() } else { None }
    }

    /// Returns whether the watcher has delivered everything up to `revision`.
    ///
    /// A watcher that lags is notified when it has more to deliver, or reaches the revision.
    pub fn progress(&mut self, revision: Revision) -> WatchProgress {
        if self.spec.from > Some(revision) {
            return WatchProgress::NotStarted;
        }
        if self.next_revision() > revision && !self.has_ended() {
            return WatchProgress::UpToDate;
        }
        self.set_goal = Some(revision);
        WatchProgress::Behind
    }

    /// Prepares a [`poll`](Self::poll). This clones and drops wakers, so call it without a lock.
    pub fn register(canceller: &WatchCanceller, waker: Option<&Waker>) {
        canceller.slot.clear_queued();
        if let Some(waker) = waker {
            canceller.slot.set_waker(waker);
        }
    }

    pub fn poll(&mut self) -> CursorOutput {
        if self.slot.is_cancelled() {
            return CursorOutput::Cancelled;
        }
        if let Some(batch) = take_batch(&mut self.buffer, self.position.0, self.spec.fragment_bytes)
        {
            self.slot.record_delivery();
            return batch;
        }
        match self.end.clone() {
            Some(RemoteEnd::Compacted(revision)) => return CursorOutput::Compacted(revision),
            Some(RemoteEnd::NoLeader) => return CursorOutput::NoLeader,
            Some(RemoteEnd::Failed(error)) => return CursorOutput::Failed(error),
            None => {}
        }

        let upto = previous_revision(self.position.0);
        let is_complete = self.position.1 == 0 && self.spec.from <= Some(upto);
        match self.progress_goal.take_if(|goal| is_complete && *goal <= upto) {
            Some(_) => CursorOutput::Progress(upto),
            None => CursorOutput::Pending,
        }
    }
}
