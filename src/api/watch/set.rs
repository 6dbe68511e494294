//! A set of watchers with one consumer.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::pull::{Next, Pull, PullResult, WatchEndState, WatchIter, impl_stream};
use super::{Watch, WatchBatch, WatchEnd, watcher};
use crate::api::{Scope, Store};
use crate::base::ids::{Revision, WatchId};
use crate::error::Error;
use crate::mvcc::watch::{EventCursor, Notifier, NotifierQueue, WatchProgress};

/// The number of watchers that a call polls without finding an event before it yields to other
/// tasks.
const MAX_EMPTY_POLLS: usize = 256;

/// Many watchers with one consumer.
///
/// Created by [`Store::watch_set`](crate::Store::watch_set). Each watcher behaves like a single
/// [`Watcher`](crate::watch::Watcher) and is identified by its [`WatchId`]. The events of different
/// watchers arrive in no particular order, but one [progress](Self::request_progress) notification
/// covers all watchers. A busy watcher does not block the others. The consumer is woken once,
/// however many watchers have events. A hundred thousand idle watchers cost only memory, less than
/// 500 bytes each.
///
/// The set is a [`Stream`](futures_core::Stream), and [`into_iter`](IntoIterator::into_iter)
/// returns a blocking iterator. An empty set returns no items, but it does not end: a set ends only
/// when its node shuts down. Dropping the set ends all of its watchers.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::KeyRange;
/// use quorate::watch::WatchUpdate;
///
/// let mut set = store.watch_set();
/// set.add(store.watch(KeyRange::prefix("colors/")))?;
/// let sizes = set.add(store.watch(KeyRange::prefix("sizes/")))?;
///
/// let written = store.put("sizes/shoes", "41").await?.header.revision;
/// let update = set.next().await.unwrap()?;
/// assert!(matches!(update, WatchUpdate::Batch(id, _) if id == sizes));
///
/// // One notification covers both watchers.
/// set.request_progress();
/// let update = set.next().await.unwrap()?;
/// assert!(matches!(update, WatchUpdate::Progress(revision) if revision == written));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "the watchers of a set end when it is dropped"]
pub struct WatchSet {
    store: Store,
    /// The ID that the backend has assigned to `queue`.
    queue_id: u64,
    /// The IDs of the watchers that may have something to deliver.
    queue: Arc<NotifierQueue>,
    watchers: BTreeMap<WatchId, WatchSetEntry>,
    /// The first candidate for the next automatic ID.
    next_id: u64,
    progress: ProgressRequest,
    /// The lowest revision that the set may report as progress. Only a client uses this bound. It
    /// is updated whenever progress is requested, a batch is delivered, or a watcher is added.
    progress_goal: Revision,
    end_state: WatchEndState,
}

/// One watcher of a set.
struct WatchSetEntry {
    cursor: Box<dyn EventCursor>,
    /// The watcher's scope, which may differ from the set's scope.
    scope: Scope,
}

/// The state of a request for a progress notification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ProgressRequest {
    #[default]
    NotRequested,
    /// The notification is returned when no watcher has anything else to deliver.
    Requested,
    /// Progress was requested, but cannot be reported while this watcher waits for a future
    /// revision.
    BlockedBy(WatchId),
}

/// An item that a [`WatchSet`] returns.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WatchUpdate {
    /// The next batch of one of the watchers.
    Batch(WatchId, WatchBatch),
    /// One of the watchers has ended, and its ID is free. A watcher that was
    /// [cancelled](WatchSet::cancel) is not reported.
    Ended(WatchId, WatchEnd),
    /// All watchers have delivered everything up to this revision. Later batches contain only
    /// changes after it.
    Progress(Revision),
}

impl WatchSet {
    pub(crate) fn new(store: &Store) -> Self {
        let (queue_id, queue) = store.backend().watches().add_queue();
        Self {
            store: store.clone(),
            queue_id,
            queue,
            watchers: BTreeMap::new(),
            next_id: 0,
            progress: ProgressRequest::default(),
            progress_goal: Revision::default(),
            end_state: WatchEndState::default(),
        }
    }

    /// Returns the next update, or `None` after the node has shut down.
    ///
    /// Await it, or call [`wait`](Next::wait) to block. Dropping the future loses no update.
    #[expect(clippy::should_implement_trait, reason = "returns a future")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }

    /// Blocks until the next update arrives. Returns `None` if the timeout expires before.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the node has shut down.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<WatchUpdate>, WatchEnd> {
        self.pull_timeout(timeout)
    }

    /// Returns the next update if one is available now: see
    /// [`Watcher::try_next`](crate::watch::Watcher::try_next).
    ///
    /// # Errors
    ///
    /// Fails with the reason if the node has shut down.
    pub fn try_next(&mut self) -> Result<Option<WatchUpdate>, WatchEnd> {
        self.pull()
    }

    /// Starts a watcher in this set and returns its ID.
    ///
    /// The ID is the one that was set with [`Watch::id`], or else the next free one, counting up
    /// from 0. In etcd, 0 requests an automatic ID; here 0 is an ID like any other.
    ///
    /// The watch may come from any handle to the node, scoped or not.
    ///
    /// # Errors
    ///
    /// The errors of [`Watch::start`], and [`is_invalid`](crate::Error::is_invalid) if the ID is in
    /// use in this set, or if the watch belongs to another node. The set stays usable.
    #[expect(clippy::needless_pass_by_value, reason = "allows `add(store.watch(..))`")]
    pub fn add(&mut self, watch: Watch) -> crate::Result<WatchId> {
        if !watch.store.shares_backend_with(&self.store) {
            return Err(Error::invalid("the watch and the set belong to different nodes"));
        }
        let id = match watch.id {
            Some(id) if self.watchers.contains_key(&id) => {
                return Err(Error::invalid(format!("watch id already in use in this set: {id}")));
            }
            Some(id) => id,
            None => self.unused_id(),
        };

        let notifier = Notifier::Shared(Arc::clone(&self.queue), id.get());
        let mut cursor = watch.open_cursor(notifier)?;
        // If the new watcher has something to deliver, add it to `queue`. Otherwise mark it as
        // idle.
        cursor.idle_or_notify(cursor.created_revision());
        self.progress_goal = self.progress_goal.max(cursor.created_revision());

        if watch.id.is_none() {
            self.next_id = id.get() + 1;
        }
        let scope = watch.store.scope().clone();
        self.watchers.insert(id, WatchSetEntry { cursor, scope });
        Ok(id)
    }

    /// Ends a watcher and discards its updates. Returns whether it existed.
    pub fn cancel(&mut self, id: WatchId) -> bool {
        self.watchers.remove(&id).is_some()
    }

    /// Requests a progress notification for all watchers.
    ///
    /// The set returns one [`WatchUpdate::Progress`] as soon as no watcher has anything else to
    /// deliver. Several requests cause only one notification. The cost grows with the number of
    /// watchers.
    ///
    /// While a watcher waits for a future revision, there is no notification, because that watcher
    /// has delivered nothing. etcd drops the request in this case; here it stays pending. A request
    /// to an empty set has no effect.
    pub fn request_progress(&mut self) {
        if !self.watchers.is_empty() {
            self.progress_goal = self.store.info().revision;
            self.progress = ProgressRequest::Requested;
        }
    }

    /// Returns the revision of this member when a watcher was added. `None` for an unknown ID.
    ///
    /// A watcher without a start revision delivers exactly the changes after this revision.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let written = store.put("color", "green").wait()?.header.revision;
    ///
    /// let mut set = store.watch_set();
    /// let id = set.add(store.watch("color"))?;
    /// assert_eq!(set.created_revision(id), Some(written));
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn created_revision(&self, id: WatchId) -> Option<Revision> {
        self.watchers.get(&id).map(|entry| entry.cursor.created_revision())
    }

    /// Returns the number of watchers.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns whether the set has no watchers.
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    fn unused_id(&self) -> WatchId {
        let mut id = self.next_id;
        // Terminates, because there are fewer watchers than IDs.
        while self.watchers.contains_key(&WatchId::new(id)) {
            id += 1;
        }
        WatchId::new(id)
    }

    /// Polls a watcher that was in the queue. Returns `Pending` if it has nothing to deliver.
    fn poll_watcher(&mut self, id: WatchId, waker: Option<&Waker>) -> PullResult<WatchUpdate> {
        // The watcher may have been cancelled after its notification.
        let Some(entry) = self.watchers.get_mut(&id) else { return PullResult::Pending };
        let output = entry.cursor.poll(waker);
        match watcher::convert_output(&self.store, &entry.scope, output, &*entry.cursor) {
            PullResult::Item(batch) => {
                // If the watcher has more to deliver, it goes to the end of the queue.
                entry.cursor.requeue();
                self.progress_goal = self.progress_goal.max(batch.revision());
                PullResult::Item(WatchUpdate::Batch(id, batch))
            }
            PullResult::Pending => PullResult::Pending,
            PullResult::Yield => {
                entry.cursor.notify();
                PullResult::Yield
            }
            PullResult::End(end) => {
                self.watchers.remove(&id);
                PullResult::Item(WatchUpdate::Ended(id, end))
            }
        }
    }

    /// Returns a progress notification if one is requested and all watchers are up to date.
    ///
    /// The queue must be empty when this is called.
    fn take_progress(&mut self) -> Option<WatchUpdate> {
        if self.watchers.is_empty() {
            self.progress = ProgressRequest::NotRequested;
        }
        if self.progress == ProgressRequest::NotRequested {
            return None;
        }

        let watches = self.store.backend().watches();
        // `matched` is the revision to report as progress. No watcher has delivered a later event.
        let matched = match self.progress {
            ProgressRequest::Requested => watches.progress_revision(self.progress_goal),
            _ => watches.catch_up(),
        };
        self.progress_goal = matched;

        // If a watcher blocked the request last time, check that watcher first. If it still blocks,
        // the other watchers need not be checked.
        if let ProgressRequest::BlockedBy(id) = self.progress {
            if let Some(entry) = self.watchers.get_mut(&id) {
                let progress = entry.cursor.idle_or_notify(matched);
                if progress == WatchProgress::NotStarted {
                    return None;
                }
            }
            self.progress = ProgressRequest::Requested;
        }

        let mut all_up_to_date = true;
        for (id, entry) in &mut self.watchers {
            match entry.cursor.idle_or_notify(matched) {
                WatchProgress::UpToDate => {}
                WatchProgress::Behind => all_up_to_date = false,
                WatchProgress::NotStarted => {
                    self.progress = ProgressRequest::BlockedBy(*id);
                    return None;
                }
            }
        }
        if !all_up_to_date {
            return None;
        }
        self.progress = ProgressRequest::NotRequested;
        Some(WatchUpdate::Progress(matched))
    }
}

impl Pull for WatchSet {
    type Item = WatchUpdate;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<WatchUpdate> {
        for _ in 0..MAX_EMPTY_POLLS {
            if self.store.backend().watches().is_shut_down() {
                return PullResult::End(watcher::end_after_shutdown(&self.store));
            }
            if let Some(id) = self.queue.next(waker) {
                match self.poll_watcher(WatchId::new(id), waker) {
                    PullResult::Pending => continue,
                    found => return found,
                }
            }
            if let Some(progress) = self.take_progress() {
                return PullResult::Item(progress);
            }
            // Wait only if nothing has happened in the meantime. If a watcher has more to deliver,
            // or the node has shut down, try again.
            if self.queue.is_quiet() && !self.store.backend().watches().is_shut_down() {
                return PullResult::Pending;
            }
        }
        PullResult::Yield
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl_stream!(WatchSet, WatchUpdate);

impl Drop for WatchSet {
    fn drop(&mut self) {
        self.store.backend().watches().remove_queue(self.queue_id);
    }
}

impl fmt::Debug for WatchSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchSet")
            .field("watchers", &self.watchers.len())
            .field("progress", &self.progress)
            .field("end_state", &self.end_state)
            .finish_non_exhaustive()
    }
}
