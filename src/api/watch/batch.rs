//! The batches that a watcher delivers.

use crate::base::ids::Revision;
use crate::mvcc::Event;

/// The events of one or more whole revisions, in order.
///
/// A batch without events is a progress notification.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::Op;
///
/// let mut watcher = store.watch(..).start()?;
/// store.txn().then([Op::put("color", "green"), Op::put("size", "41")]).await?;
/// let batch = watcher.next().await.unwrap()?;
/// assert_eq!(batch.events().len(), 2);
/// assert_eq!(batch.revisions().count(), 1);
///
/// // Resume after the batch, for example in another process.
/// store.put("weight", "7").await?;
/// let mut resumed = store.watch(..).from_revision(batch.revision().next()).start()?;
/// assert_eq!(resumed.next().await.unwrap()?.events()[0].key(), b"weight");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct WatchBatch {
    events: Vec<Event>,
    revision: Revision,
    is_fragment: bool,
}

impl WatchBatch {
    pub(super) fn new(events: Vec<Event>, revision: Revision, is_fragment: bool) -> Self {
        Self { events, revision, is_fragment }
    }

    /// Returns the events in the order in which they happened.
    ///
    /// They are ordered by revision, and within a revision by their order in the transaction.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the revision up to which the watcher has delivered everything.
    ///
    /// After a [fragment](Self::is_fragment), the watcher has also delivered some events of the
    /// next revision. To resume, start a watcher at the next revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns whether this is a progress notification.
    ///
    /// It contains no events. It reports that all events up to [`revision`](Self::revision) were
    /// delivered. A watcher returns it only if progress notifications were requested.
    pub fn is_progress(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns whether the batch ends within a revision, which the next batch continues.
    ///
    /// Always false unless [`Watch::fragment_bytes`](crate::watch::Watch::fragment_bytes) was set.
    pub fn is_fragment(&self) -> bool {
        self.is_fragment
    }

    /// Returns the events of each revision separately.
    pub fn revisions(&self) -> impl Iterator<Item = &[Event]> {
        self.events.chunk_by(|one, other| one.revision() == other.revision())
    }
}

impl IntoIterator for WatchBatch {
    type Item = Event;
    type IntoIter = std::vec::IntoIter<Event>;

    fn into_iter(self) -> Self::IntoIter {
        self.events.into_iter()
    }
}

impl<'a> IntoIterator for &'a WatchBatch {
    type Item = &'a Event;
    type IntoIter = std::slice::Iter<'a, Event>;

    fn into_iter(self) -> Self::IntoIter {
        self.events.iter()
    }
}
