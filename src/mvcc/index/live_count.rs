//! The number of live keys below a node of the tree.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use super::leaf::LivenessChange;
use crate::base::ids::Revision;
use crate::mvcc::ReservedKeys;

/// The number of live keys below a node, and the revision that last changed this number.
///
/// The writer updates the count while readers load it, and both hold only the tree's read lock.
/// This is safe because a reader at revision `at` uses the count only if it includes no change
/// after `at`:
///
/// - The writer stores `last_change` and then one of the numbers with release ordering. A reader
///   loads both numbers with acquire ordering and then `last_change`. A reader that sees a change
///   in a number therefore also sees the revision of that change or a later one. If the revision is
///   after `at`, the reader visits the leaves instead.
/// - A reader at `at` has seen a published revision of `at` or later. The writer stored every
///   change at or before `at` before it published that revision, so the count includes all of them.
#[derive(Default)]
pub(in crate::mvcc) struct LiveCount {
    /// The number of keys that are not reserved, and whose newest version is not a tombstone.
    data: AtomicUsize,
    /// The same number for the reserved keys.
    reserved: AtomicUsize,
    /// An upper bound for the last main revision that created or deleted a key below the node.
    /// Overwriting a live key does not change it. It decreases only when nodes are split or merged,
    /// under the exclusive tree lock.
    last_change: AtomicU64,
}

impl LiveCount {
    pub(in crate::mvcc) fn new(live: LiveKeys, last_change: u64) -> Self {
        Self {
            data: AtomicUsize::new(live.data),
            reserved: AtomicUsize::new(live.reserved),
            last_change: AtomicU64::new(last_change),
        }
    }

    /// Returns the sum of several counts. No writer may change them meanwhile.
    pub(in crate::mvcc) fn sum<'a>(counts: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut live = LiveKeys::default();
        let mut last_change = 0;
        for count in counts {
            let count = count.load();
            live.data += count.live.data;
            live.reserved += count.live.reserved;
            last_change = last_change.max(count.last_change);
        }
        Self::new(live, last_change)
    }

    pub(in crate::mvcc) fn load(&self) -> LoadedCount {
        // The order matters: see the documentation of the type.
        let live =
            LiveKeys { data: self.data.load(Acquire), reserved: self.reserved.load(Acquire) };
        let last_change = self.last_change.load(Acquire);
        LoadedCount { live, last_change }
    }

    /// Returns the number of live keys that a read at `at` selects, or `None` if the count includes
    /// later changes.
    pub(in crate::mvcc) fn live_at(&self, at: Revision, reserved: ReservedKeys) -> Option<usize> {
        let LoadedCount { live, last_change } = self.load();
        (last_change <= at.get()).then_some(match reserved {
            ReservedKeys::Included => live.data + live.reserved,
            ReservedKeys::Skipped => live.data,
        })
    }

    /// Returns whether the count shows that no reserved key is live at `at`.
    pub(in crate::mvcc) fn lacks_reserved_at(&self, at: Revision) -> bool {
        let LoadedCount { live, last_change } = self.load();
        last_change <= at.get() && live.reserved == 0
    }

    /// Updates the count for a created or deleted key.
    ///
    /// Only the single writer calls this, so the separate load and store cannot lose an update.
    pub(in crate::mvcc) fn apply(&self, change: LivenessChange) {
        let number = if change.is_reserved { &self.reserved } else { &self.data };
        let live = number.load(Relaxed);
        let live = if change.is_live {
            live + 1
        } else {
            live.checked_sub(1).expect("the deleted key was counted")
        };
        self.last_change.store(change.revision.get(), Relaxed);
        number.store(live, Release);
    }
}

/// The fields of a [`LiveCount`], as plain numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::mvcc) struct LoadedCount {
    pub(in crate::mvcc) live: LiveKeys,
    pub(super) last_change: u64,
}

/// The numbers of the live keys that are data of the application, and of those that are reserved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::mvcc) struct LiveKeys {
    pub(super) data: usize,
    pub(super) reserved: usize,
}

#[cfg(test)]
mod tests;
