//! The batches that a watcher delivers.

use crate::base::ids::Revision;
use crate::mvcc::Event;

/// The events of one or more whole revisions, in order.
///
/// A batch without events is a progress notification.
///
/// ```no_run
/// # fn example(batch: quorate::watch::WatchBatch) {
/// if batch.is_progress() || batch.is_fragment() {
///     println!("no complete revision: {} events", batch.events().len());
/// }
/// for events in batch.revisions() {
///     println!("{} changes in one revision", events.len());
/// }
/// // To resume here, in another process or after a restart of this one:
/// let resume_from = batch.revision().next();
/// # }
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
