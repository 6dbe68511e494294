//! The watchers of one group, in a list that does not allocate for a single watcher.
//!
//! Most groups have one watcher, and there may be a hundred thousand groups.

use std::sync::Arc;
use std::{mem, slice};

use super::group::{CachedRead, WatcherSlot};

#[derive(Default)]
pub(super) enum WatcherList {
    #[default]
    None,
    One(Arc<WatcherSlot>),
    Several(Box<SeveralWatchers>),
}

/// The list of a group with at least two watchers.
pub(super) struct SeveralWatchers {
    slots: Vec<Arc<WatcherSlot>>,
    /// The events of the most recent read by any watcher. Other watchers of the group reuse these
    /// events if they are notified of the same change. `None` while all watchers are idle.
    cached_read: Option<Arc<CachedRead>>,
}

impl WatcherList {
    pub(super) fn as_slice(&self) -> &[Arc<WatcherSlot>] {
        match self {
            Self::None => &[],
            Self::One(slot) => slice::from_ref(slot),
            Self::Several(several) => &several.slots,
        }
    }

    pub(super) fn push(&mut self, slot: Arc<WatcherSlot>) {
        *self = match mem::take(self) {
            Self::None => Self::One(slot),
            Self::One(first) => Self::Several(Box::new(SeveralWatchers {
                slots: vec![first, slot],
                cached_read: None,
            })),
            Self::Several(mut several) => {
                several.slots.push(slot);
                Self::Several(several)
            }
        };
    }

    /// Removes and returns the last watcher.
    pub(super) fn pop(&mut self) -> Option<Arc<WatcherSlot>> {
        match mem::take(self) {
            Self::None => None,
            Self::One(slot) => Some(slot),
            Self::Several(mut several) => {
                let last = several.slots.pop();
                *self = if several.slots.len() > 1 {
                    Self::Several(several)
                } else {
                    several.slots.pop().map_or(Self::None, Self::One)
                };
                last
            }
        }
    }

    /// Swaps two watchers. Ignores an invalid index, because `Drop` calls this and must not panic.
    pub(super) fn swap(&mut self, one: usize, other: usize) {
        if let Self::Several(several) = self
            && one.max(other) < several.slots.len()
        {
            several.slots.swap(one, other);
        }
    }

    /// Returns the cached read, if there is one.
    pub(super) fn cached_read(&self) -> Option<&Arc<CachedRead>> {
        match self {
            Self::Several(several) => several.cached_read.as_ref(),
            Self::None | Self::One(_) => None,
        }
    }

    /// Replaces the cached read, if there are several watchers.
    ///
    /// Returns the previously cached read, or `read` itself if there is only one watcher.
    pub(super) fn replace_cached_read(
        &mut self,
        read: Option<Arc<CachedRead>>,
    ) -> Option<Arc<CachedRead>> {
        match self {
            Self::Several(several) => mem::replace(&mut several.cached_read, read),
            Self::None | Self::One(_) => read,
        }
    }
}
