//! Pinned revisions, which delay garbage collection (GC) up to a limit.
//!
//! A long read, such as a range in many chunks, *pins* its revision. A later compaction can make
//! that revision unreadable for all other reads, but this member keeps the records until the pin is
//! dropped. There is a limit: if the pin falls behind the newest revision by more than the
//! configured number of revisions, GC ignores it, and its reads fail like any read of a compacted
//! revision.
//!
//! A pinned read returns either exactly the state at its revision or an error. The *GC bound*
//! ensures this. It is the revision up to which compacted records may be freed. The writer raises
//! the bound before it frees anything, and a reader checks the bound after reading.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::index::{IndexReplaced, KeyIndex};
use crate::base::ids::Revision;
use crate::error::{Error, Result};

/// The pins of a store, and the bound up to which records may be freed.
#[derive(Default)]
pub(super) struct RevisionPins {
    /// The number of pins on each revision. A revision without pins has no entry.
    counts: Mutex<BTreeMap<Revision, usize>>,
    /// The GC bound plus one, or 0 if nothing may be freed. The writer updates it before it frees
    /// records. The bound never exceeds the compacted revision.
    gc_bound: AtomicU64,
}

impl RevisionPins {
    /// Raises the GC bound and returns it.
    ///
    /// The new bound is `compacted`, or an earlier revision that a pin or a watcher still needs.
    /// `watched` is the oldest revision that a watcher has yet to read. Pins and watchers before
    /// `min_protected` are ignored. From now on, all reads before the new bound fail, pinned or
    /// not.
    pub(super) fn advance_gc_bound(
        &self,
        compacted: Revision,
        min_protected: Revision,
        watched: Option<Revision>,
    ) -> Revision {
        let counts = self.counts.lock();
        let oldest_pin = counts.range(min_protected..).next().map(|(revision, _)| *revision);
        // Also keep the state before a watcher's first unread change, because the watcher can
        // request previous values.
        let before = |revision: Revision| Revision::new(revision.get().saturating_sub(1));
        let watched = watched.filter(|watched| *watched >= min_protected);
        let watched = watched.map(|watched| before(watched).max(min_protected));
        let goal = oldest_pin.into_iter().chain(watched).fold(compacted, Revision::min);
        // Store the bound while `counts` is locked, so that no pin is added in between. A later pin
        // is safe: it is at or after the compacted revision, and so at or after the bound.
        self.gc_bound.fetch_max(goal.get() + 1, Ordering::AcqRel);
        goal
    }

    /// Returns the GC bound: compacted records up to this revision may be freed already.
    ///
    /// After a snapshot has replaced the store's content, this is the new content's bound.
    pub(super) fn collected(&self) -> Revision {
        Revision::new(self.gc_bound.load(Ordering::Acquire).saturating_sub(1))
    }

    /// Sets the GC bound for a store that has no garbage at or before `compacted`.
    pub(super) fn set_gc_bound(&self, compacted: Option<Revision>) {
        let stored = compacted.map_or(0, |revision| revision.get() + 1);
        self.gc_bound.store(stored, Ordering::Release);
    }

    /// Swaps the GC bounds when two stores swap their contents. Each store keeps its own pins.
    pub(super) fn swap_gc_bounds(&self, other: &Self) {
        let ours = self.gc_bound.swap(other.gc_bound.load(Ordering::Acquire), Ordering::AcqRel);
        other.gc_bound.store(ours, Ordering::Release);
    }

    /// Returns whether the state at `at` and all later changes are still available.
    pub(super) fn is_available(&self, at: Revision) -> bool {
        self.gc_bound.load(Ordering::Acquire) <= at.get().saturating_add(1)
    }

    fn release(&self, revision: Revision) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&revision);
            }
        }
    }
}

/// Keeps a revision readable until the pin is dropped or falls too far behind.
pub struct RevisionPin {
    index: Arc<KeyIndex>,
    revision: Revision,
}

impl RevisionPin {
    /// Pins `at`. `None` or 0 stands for the newest revision.
    pub(super) fn new(index: &Arc<KeyIndex>, at: Option<Revision>) -> Result<Self> {
        let mut counts = index.pins.counts.lock();
        let revision = index.resolve_revision(at)?;
        *counts.entry(revision).or_default() += 1;
        drop(counts);
        Ok(Self { index: Arc::clone(index), revision })
    }

    /// Returns the pinned revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Fails if GC may have freed records that a read at `at` needs. Call this after the read.
    pub(super) fn check(&self, at: Revision) -> Result<()> {
        if self.index.pins.is_available(at) {
            return Ok(());
        }
        Err(Error::compacted(at, self.index.compacted().unwrap_or_default()))
    }

    /// Reads at the pinned revision, even if it has been compacted meanwhile.
    pub(super) fn read<T>(
        &self,
        read: impl Fn(&KeyIndex, Revision) -> Result<T, IndexReplaced>,
    ) -> Result<T> {
        loop {
            let found = read(&self.index, self.revision);
            self.check(self.revision)?;
            if let Ok(found) = found {
                return Ok(found);
            }
        }
    }
}

impl Clone for RevisionPin {
    fn clone(&self) -> Self {
        *self.index.pins.counts.lock().entry(self.revision).or_default() += 1;
        Self { index: Arc::clone(&self.index), revision: self.revision }
    }
}

/// Pins are equal if they pin the same revision, even if they belong to different stores.
impl PartialEq for RevisionPin {
    fn eq(&self, other: &Self) -> bool {
        self.revision == other.revision
    }
}

impl Eq for RevisionPin {}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        self.index.pins.release(self.revision);
    }
}

impl fmt::Debug for RevisionPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevisionPin").field("revision", &self.revision).finish_non_exhaustive()
    }
}
