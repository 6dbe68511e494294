//! The public API for watching keys.
//!
//! On a node, watching is local: no request is sent, and a watcher delivers every change that
//! becomes readable on this member after its start. `mvcc/watch/` contains the cursors that read
//! the store. On a client, a cursor receives its events from the member.
//!
//! [`Watch::list`] starts a watcher, then reads the range at revision R, then makes the watcher
//! skip everything up to R (`list.rs`). In this order no change can be missed or compacted in
//! between.
//!
//! # Invariants
//!
//! - The prefix of a scoped handle is added to a range once, when the builder is created. All later
//!   code uses ranges of the whole store.
//! - The last item of a watcher is the reason for its end. `next` and the stream return the reason
//!   once. `try_next` and `next_timeout` return it on every call.
//! - A progress notification of a set is valid for all its watchers.

mod batch;
mod end;
mod list;
mod pull;
mod reflector;
mod set;
#[cfg(test)]
mod tests;
mod watcher;

use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::time::Duration;

pub use self::batch::WatchBatch;
pub use self::end::{WatchCompacted, WatchEnd};
pub(super) use self::list::ListQuery;
pub use self::list::{ListAndWatch, Listing};
pub use self::pull::{Next, WatchIter};
pub(crate) use self::pull::{Pull, PullResult, WatchEndState, impl_stream};
pub(crate) use self::reflector::{RangeContents, RangeUpdate, Reflector, UnreadableKey};
pub use self::set::{WatchSet, WatchUpdate};
pub use self::watcher::Watcher;
pub(crate) use self::watcher::end_after_error;

use super::call::MethodCall;
use super::read_query::Read;
use crate::api::Store;
use crate::base::ids::{Revision, WatchId};
use crate::error::{Error, ErrorKind, Result};
pub use crate::mvcc::watch::WatchCanceller;
use crate::mvcc::watch::{EventCursor, Notifier, WatchSpec};
use crate::mvcc::{Event, EventFilter, KeyRange, ReservedKeys};

/// A builder for a [`Watcher`], created by [`Store::watch`].
///
/// It does nothing until [`start`](Self::start) or [`list`](Self::list) is called.
///
/// A watcher skips the keys of locks, queues and similar types: see
/// [`include_reserved`](Self::include_reserved).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("config/color", "green").await?;
/// let mut watcher = store.watch(quorate::KeyRange::prefix("config/")).prev_values().start()?;
/// store.put("config/color", "blue").await?;
///
/// let batch = watcher.next().await.unwrap()?;
/// let event = &batch.events()[0];
/// assert_eq!(event.kv().value(), b"blue");
/// assert_eq!(event.prev().unwrap().value(), b"green");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// With a first revision and a filter:
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let written = store.put("color", "green").await?.header.revision;
/// let deleted = store.delete("color").await?.header.revision;
///
/// let mut deletes = store.watch("color").from_revision(written).no_puts().start()?;
/// assert_eq!(deletes.next().await.unwrap()?.events()[0].revision(), deleted);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing unless it is started"]
pub struct Watch {
    store: Store,
    /// The range and the options. The range includes the prefix of a scoped handle. An invalid
    /// range is stored unchanged, so that `start` fails with the error.
    spec: WatchSpec,
    id: Option<WatchId>,
}

impl Watch {
    pub(crate) fn new(store: &Store, range: KeyRange) -> Self {
        let range = store.scope().full_range(range.clone()).unwrap_or(range);
        let filter = EventFilter { no_reserved: true, ..EventFilter::default() };
        Self::from_spec(store, WatchSpec { filter, ..WatchSpec::new(range) })
    }

    /// Creates a watch from `spec`, whose range must already include the handle's prefix.
    pub(crate) fn from_spec(store: &Store, spec: WatchSpec) -> Self {
        Self { store: store.clone(), spec, id: None }
    }

    /// Sets the first revision whose changes are delivered.
    ///
    /// With a past revision, the watcher delivers the history since then. With a future revision,
    /// it waits for that revision and leaves out all changes before it. By default, and with 0, it
    /// delivers every change after the highest revision that this member or client has seen.
    ///
    /// To receive exactly the changes after a write, a read or any page of a listing, pass
    /// `header.revision.next()` of its response. This works on any member. The option has no effect
    /// on [`list`](Self::list).
    pub fn from_revision(mut self, revision: Revision) -> Self {
        self.spec.from = Some(revision).filter(|revision| revision.get() > 0);
        self
    }

    /// Sets the ID of the watcher, which [`Watcher::id`] returns.
    ///
    /// In a [`WatchSet`] the ID must be unique within the set.
    pub fn id(mut self, id: WatchId) -> Self {
        self.id = Some(id);
        self
    }

    /// Includes the previous value of each key: see [`Event::prev`](crate::Event::prev).
    pub fn prev_values(mut self) -> Self {
        self.spec.include_prev = true;
        self
    }

    /// Leaves out puts.
    pub fn no_puts(mut self) -> Self {
        self.spec.filter.no_puts = true;
        self
    }

    /// Leaves out deletions.
    pub fn no_deletes(mut self) -> Self {
        self.spec.filter.no_deletes = true;
        self
    }

    /// Includes the reserved keys in the events and in the listing, like
    /// [`RangeRead::include_reserved`](crate::kv::RangeRead::include_reserved).
    pub fn include_reserved(mut self) -> Self {
        self.spec.filter.no_reserved = false;
        self
    }

    /// Requests a progress notification after each interval without events.
    ///
    /// A progress notification is a batch without events. The interval is approximate. It is
    /// rounded down to milliseconds, and limited to between 100 ms and 49 days.
    ///
    /// Use this if the program stores the revision from which to resume. Without notifications, the
    /// program receives no newer revision while the range does not change, and the stored revision
    /// may be compacted.
    pub fn progress_every(mut self, every: Duration) -> Self {
        self.spec.progress_interval = Some(every);
        self
    }

    /// Splits a revision of more than `bytes` bytes into several batches.
    ///
    /// [`WatchBatch::is_fragment`] returns true for all batches of the revision except the last
    /// one. By default a revision arrives in one batch, however large it is. 0 counts as 1 byte.
    pub fn fragment_bytes(mut self, bytes: usize) -> Self {
        self.spec.fragment_bytes = NonZeroUsize::new(bytes.max(1));
        self
    }

    /// Requires a Raft leader.
    ///
    /// The watcher does not start if the member knows no Raft leader. It ends with
    /// [`WatchEnd::NoLeader`] when the member has had no leader for three election timeouts.
    /// Without this option, a watcher of an isolated member delivers nothing and does not end.
    pub fn require_leader(mut self) -> Self {
        self.spec.needs_leader = true;
        self
    }

    /// Starts the watcher.
    ///
    /// This does not wait: the watcher shows the state of this member. On a client, it begins after
    /// the highest revision that the client has seen, and ends with [`WatchEnd::Failed`] if the
    /// member refuses it.
    ///
    /// The watcher misses no later write, but it may begin with earlier writes of other processes,
    /// which may even be compacted. To exclude them, use [`list`](Self::list), or make a
    /// linearizable read first.
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](crate::Error::is_invalid) if the key is empty or the range contains no key.
    /// - [`Unavailable`](ErrorKind::Unavailable) if a Raft leader is required and this member
    ///   knows none.
    /// - [`Closed`](ErrorKind::Closed) or [`Halted`](ErrorKind::Halted) if the
    ///   node has shut down.
    ///
    /// If the first revision is compacted, the call succeeds, and the watcher ends with
    /// [`WatchEnd::Compacted`].
    pub fn start(&self) -> Result<Watcher> {
        let cursor = self.open_cursor(Notifier::Own(Box::default()))?;
        Ok(Watcher::new(self, cursor))
    }

    /// Reads the range, and then watches it for later changes, without a gap: see [`ListAndWatch`].
    pub fn list(mut self) -> ListAndWatch {
        self.spec.from = None;
        let store = self.store.clone();
        ListAndWatch { call: MethodCall::new(&store, Read::new(ListQuery::new(self))) }
    }

    /// Starts a watcher at `from`, and waits for an event like [`Watcher::poll_event`].
    pub(crate) async fn wait_for_event(
        self,
        from: Revision,
        is_relevant: fn(&Event) -> bool,
    ) -> Result<()> {
        let mut watcher = self.from_revision(from).start()?;
        poll_fn(|context| watcher.poll_event(context, &is_relevant)).await
    }

    pub(super) fn reserved_keys(&self) -> ReservedKeys {
        self.spec.filter.reserved_keys(&self.spec.range)
    }

    pub(crate) fn open_cursor(&self, notifier: Notifier) -> Result<Box<dyn EventCursor>> {
        self.store.check_open()?;
        let range = &self.spec.range;
        range.check()?;
        if range.end().is_some_and(|end| end <= range.start()) {
            let range = self.store.scope().strip_range(range);
            let text = format!("cannot watch an empty range: {range:?}");
            return Err(Error::invalid(text));
        }
        self.store.scope().check_read(range)?;

        let watches = self.store.backend().watches();
        if self.spec.needs_leader && !watches.has_leader() {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "no Raft leader is known to this member",
            ));
        }
        watches.set_loader(&|| self.store.value_loader());
        watches.watch(&self.spec, notifier)
    }
}
