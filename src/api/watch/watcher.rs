//! A single watcher.

use std::fmt;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::pull::{Next, Pull, PullResult, WatchEndState, WatchIter, impl_stream};
use super::{Watch, WatchBatch, WatchCompacted, WatchEnd};
use crate::api::{Scope, Store};
use crate::base::ids::{Revision, WatchId};
use crate::error::{Error, ErrorKind};
use crate::mvcc::watch::{CursorOutput, EventCursor, WatchCanceller};
use crate::mvcc::{Event, KeyValue, Query, RangePage};

/// Delivers every change in a key range exactly once and in order.
///
/// Created by [`Watch::start`](crate::watch::Watch::start). It is a
/// [`Stream`](futures_core::Stream), but [`next`](Self::next) needs no other crate.
/// [`into_iter`](IntoIterator::into_iter) returns a blocking iterator. The last item is an error
/// that states why the watcher has ended.
///
/// The [guide](crate::guides::watch) shows its use. A watcher has these guarantees:
///
/// - *Ordered, unique, reliable*: events arrive ordered by revision, each exactly once.
/// - *Atomic*: all changes of one transaction in the range arrive in one batch.
/// - *Resumable*: a watcher that starts at revision R delivers exactly the changes from R on.
/// - *Bookmarkable*: everything up to [`WatchBatch::revision`] has been delivered.
///
/// A slow watcher receives larger batches. It needs little memory: its position, and at most 1 MB
/// for the last events in its range, which all watchers of the range share. After a compaction, the
/// changes that it has not delivered yet stay available, up to `max_watch_history_bytes` and
/// `max_pinned_revisions`. A watcher that lags further ends with [`WatchEnd::Compacted`].
/// A slow watcher of a range reads all changes of the store since its position, in steps, on the
/// consumer's thread. A watcher of a single key reads only the changes of that key.
///
/// A thread that writes to the store can also wake the consumer, so the waker must not block.
///
/// A watcher covers only keys, not leases or the Raft leader. To follow the members of the cluster,
/// use `Members::watch`.
///
/// Dropping the watcher ends it.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let watcher = store.watch("color").start()?;
/// store.put("color", "green").wait()?;
/// store.put("color", "blue").wait()?;
///
/// let mut colors = Vec::new();
/// for batch in watcher {
///     colors.extend(batch?.events().iter().map(|event| event.kv().value_bytes()));
///     if colors.len() == 2 {
///         break;
///     }
/// }
/// assert_eq!(colors, ["green", "blue"]);
/// # Ok::<(), quorate::Error>(())
/// ```
#[must_use = "a watcher ends when it is dropped"]
#[doc(alias("WatchChan", "WatchStream"))]
pub struct Watcher {
    store: Store,
    id: WatchId,
    cursor: Box<dyn EventCursor>,
    pub(in crate::api) end_state: WatchEndState,
}

impl Watcher {
    pub(super) fn new(watch: &Watch, cursor: Box<dyn EventCursor>) -> Self {
        let store = watch.store.clone();
        let id = watch.id.unwrap_or_default();
        Self { store, id, cursor, end_state: WatchEndState::default() }
    }

    /// Returns a future for the next batch. The future yields `None` after the watcher has ended.
    ///
    /// Await the future, or call [`wait`](Next::wait) to block. Dropping the future loses no batch.
    #[expect(clippy::should_implement_trait, reason = "returns a future")]
    pub fn next(&mut self) -> Next<'_, Self> {
        Next::new(self)
    }

    /// Blocks until the next batch arrives. Returns `None` if the timeout expires before.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the watcher has ended.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<WatchBatch>, WatchEnd> {
        self.pull_timeout(timeout)
    }

    /// Returns the next batch if one is available now.
    ///
    /// A change is available as soon as it is readable on this member. If its value is only on
    /// disk, it may be available only after the node has read that value.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the watcher has ended.
    pub fn try_next(&mut self) -> Result<Option<WatchBatch>, WatchEnd> {
        self.pull()
    }

    /// Returns the ID that was set with [`Watch::id`](crate::watch::Watch::id), or 0.
    pub fn id(&self) -> WatchId {
        self.id
    }

    /// Returns the highest revision that the member or client had seen when the watcher started.
    ///
    /// The watcher delivers all later changes, unless [`Watch::from_revision`] was set.
    pub fn created_revision(&self) -> Revision {
        self.cursor.created_revision()
    }

    /// Returns the first revision that is not delivered completely.
    ///
    /// Everything before it has been delivered. With [fragments](WatchBatch::is_fragment), some
    /// changes at this revision may have been delivered too. A new watcher that starts at this
    /// revision continues without a gap.
    pub fn next_revision(&self) -> Revision {
        self.cursor.next_revision()
    }

    /// Requests a progress notification, which is a batch without events.
    ///
    /// The watcher returns it as soon as there are no events left to deliver. A watcher that waits
    /// for a future revision returns it only when that revision is reached.
    #[doc(alias = "RequestProgress")]
    pub fn request_progress(&mut self) {
        self.cursor.request_progress();
    }

    /// Returns a handle that can end the watcher from another thread, even during a blocking call.
    pub fn canceller(&self) -> WatchCanceller {
        self.cursor.canceller()
    }

    /// Returns the query for the keys of the range at the current revision.
    pub(crate) fn list_query(&self) -> Query {
        let spec = self.cursor.spec();
        Query { skips_reserved: spec.filter.no_reserved, ..Query::new(spec.range) }
    }

    /// Advances the watcher past the revision of `page`, and returns the keys in `page`. `page` is
    /// the result of `list_query`.
    ///
    /// No change is lost: the page was read after the watcher started, so it includes all changes
    /// that the watcher skips.
    pub(crate) fn continue_after(&mut self, page: RangePage) -> (Revision, Vec<KeyValue>) {
        self.skip_past(page.revision);
        (page.revision, self.store.scope().strip_kvs(page.kvs))
    }

    /// Skips the changes up to and including `revision`.
    pub(super) fn skip_past(&mut self, revision: Revision) {
        self.cursor.skip_to(revision.next());
    }

    /// Returns the range and the options of this watcher, for a new watcher.
    pub(super) fn to_watch(&self) -> Watch {
        Watch::from_spec(&self.store, self.cursor.spec())
    }

    /// Waits for an event that satisfies `is_relevant`.
    ///
    /// Also completes if a compaction ends the watcher, because the compaction may have removed
    /// such an event. The caller must therefore read the state again.
    pub(crate) fn poll_event(
        &mut self,
        context: &mut Context<'_>,
        is_relevant: &dyn Fn(&Event) -> bool,
    ) -> Poll<crate::Result<()>> {
        loop {
            match ready!(self.poll_item(context)) {
                Ok(batch) if !batch.events().iter().any(is_relevant) => {}
                Ok(_) | Err(WatchEnd::Compacted(_)) => return Poll::Ready(Ok(())),
                Err(end) => return Poll::Ready(Err(end.into())),
            }
        }
    }
}

impl Pull for Watcher {
    type Item = WatchBatch;

    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<WatchBatch> {
        let output = self.cursor.poll(waker);
        convert_output(&self.store, self.store.scope(), output, &*self.cursor)
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn end_state(&mut self) -> &mut WatchEndState {
        &mut self.end_state
    }
}

impl_stream!(Watcher, WatchBatch);

/// Converts the output of a cursor, and removes the scope's prefix from keys.
pub(super) fn convert_output(
    store: &Store,
    scope: &Scope,
    output: CursorOutput,
    cursor: &dyn EventCursor,
) -> PullResult<WatchBatch> {
    match output {
        CursorOutput::Events { events, upto, fragment } => {
            PullResult::Item(WatchBatch::new(scope.strip_events(events), upto, fragment))
        }
        CursorOutput::Progress(upto) => PullResult::Item(WatchBatch::new(Vec::new(), upto, false)),
        CursorOutput::Pending => PullResult::Pending,
        CursorOutput::Yield => PullResult::Yield,
        CursorOutput::Compacted(revision) => {
            let needed = cursor.next_revision();
            let watch = Box::new(Watch::from_spec(&store.with_scope(scope.clone()), cursor.spec()));
            PullResult::End(WatchEnd::Compacted(WatchCompacted { needed, revision, watch }))
        }
        CursorOutput::NoLeader => PullResult::End(WatchEnd::NoLeader),
        CursorOutput::Cancelled => PullResult::End(WatchEnd::Cancelled),
        CursorOutput::Failed(error) => PullResult::End(WatchEnd::Failed(error)),
        CursorOutput::ShutDown => PullResult::End(end_after_shutdown(store)),
    }
}

/// Returns the `WatchEnd` that a watcher reports after its backend has shut down.
pub(super) fn end_after_shutdown(store: &Store) -> WatchEnd {
    let error = store.shutdown_error();
    if error.kind() == ErrorKind::Halted { WatchEnd::Halted(error) } else { WatchEnd::Closed }
}

/// Returns the `WatchEnd` that a stream reports after an error that ends loops.
pub(crate) fn end_after_error(store: &Store, error: Error) -> WatchEnd {
    if store.check_open().is_ok() { WatchEnd::Failed(error) } else { end_after_shutdown(store) }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher")
            .field("watch", &self.to_watch())
            .field("id", &self.id)
            .field("next_revision", &self.next_revision())
            .field("end_state", &self.end_state)
            .finish_non_exhaustive()
    }
}
