//! The interface through which the storage hands over the recovered state while it opens.

use super::{SnapshotHeader, SnapshotReader};
use crate::base::entry::Entry;
use crate::error::Result;

/// Receives the state of a member while [`open`](super::LockedDirs::open) reads it from the disk.
pub trait StateReceiver {
    /// Restores the state of a snapshot. Without a snapshot, this is the initial state (genesis).
    ///
    /// This may be called again if the snapshot turns out to be corrupt or not to fit the log. The
    /// new call replaces the earlier state.
    fn restore(&mut self, snapshot: Option<(&SnapshotHeader, &mut SnapshotReader)>) -> Result<()>;

    /// Applies committed entries. The first one follows the snapshot, and there are no gaps.
    fn apply(&mut self, entries: Vec<Entry>) -> Result<()>;
}

/// Reads the log, and passes its committed entries to the given function.
pub type ReadLog<'a> = dyn FnMut(&mut dyn FnMut(Vec<Entry>)) + Send + 'a;

/// A function that runs a [`ReadLog`], and passes each batch of entries to its second argument.
///
/// It may run the reader on another thread, so that reading the log overlaps with restoring the
/// snapshot and applying earlier entries.
pub type ReadAhead = fn(&mut ReadLog<'_>, &mut dyn FnMut(Vec<Entry>));

/// Reads the log on the calling thread.
#[cfg(any(test, feature = "internals"))]
pub fn read_in_turn(read: &mut ReadLog<'_>, receive: &mut dyn FnMut(Vec<Entry>)) {
    read(receive);
}

/// Collects all entries after the snapshot, for tests of the storage.
#[cfg(any(test, feature = "internals"))]
#[derive(Default)]
pub(super) struct EntryCollector(pub(super) Vec<Entry>);

#[cfg(any(test, feature = "internals"))]
impl StateReceiver for EntryCollector {
    fn restore(&mut self, _: Option<(&SnapshotHeader, &mut SnapshotReader)>) -> Result<()> {
        self.0.clear();
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        self.0.extend(entries);
        Ok(())
    }
}
