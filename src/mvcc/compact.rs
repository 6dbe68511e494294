//! Compaction, which takes effect at once, and garbage collection (GC), which runs in steps.
//!
//! ```text
//!            collected          goal       compacted         published
//!   records ─────┼────────────────┼────────────┼─────────────────┼──►  by position
//!        one per │ not examined   │ kept for   │ readable        │
//!        key     │ yet            │ a pin      │ history         │
//! ```
//!
//! [`Mvcc::compact`] only raises the compacted revision, which is the oldest readable one.
//! [`Mvcc::collect_garbage`] frees the records later, a few per call. Each GC step continues
//! through the history where the previous one stopped. For each record, the step removes the key's
//! previous version. It also removes the record itself if that is a tombstone that the compaction
//! discards. So the history has no garbage before the position that GC has reached, and is
//! unchanged after that position.
//!
//! Records share memory pages, and a page is freed only when all of its records are freed. GC
//! therefore also *repacks* records: it copies a page's remaining records to a new page.
//!
//! The progress of GC is local to each member. Reads do not depend on it, because reads before the
//! compacted revision fail. Backups and hashes leave out the records that are still to be
//! freed (`pinned.rs`).

use std::collections::VecDeque;

use super::index::prefetch::Batch;
use super::record::{Position, Record};
use super::{Mvcc, PREFETCH_KEYS, Revision};
use crate::base::ids::COUNTER_LIMIT;
use crate::error::{Error, Result};

/// The cost of copying a history block, counted in examined records. GC must copy a block before
/// changing it if a state snapshot still uses the block.
const BLOCK_COPY_WORK: usize = 32;

/// The number of sparse history blocks that may wait for repacking while GC is still freeing
/// records.
///
/// GC removes more records from a block while the block waits, so a later repacking has fewer
/// records to copy. The pages of one block take at most 2 MiB.
const MAX_WAITING_BLOCKS: usize = 48;

/// The limits of a GC step.
#[derive(Clone, Copy, Debug)]
pub struct GcLimits {
    /// The number of records to examine. A step can exceed it a little, because records are
    /// repacked in groups. Each record takes one to three microseconds.
    pub work: usize,
    /// The maximum number of revisions that a pinned read or a watcher can be behind.
    ///
    /// GC keeps no records for reads and watchers that are further behind.
    pub max_pinned_revisions: u64,
    /// The oldest revision that a watcher still has to receive. Watchers before
    /// [`Mvcc::min_protected_revision`] are ignored.
    pub oldest_watched: Option<Revision>,
    /// Whether GC, after freeing all garbage, also repacks blocks that lost only a few records.
    pub defragments: bool,
}

/// The progress of garbage collection.
#[derive(Debug, Default)]
pub(super) struct GcProgress {
    /// The revision that GC works towards: it frees the records that a compaction at this revision
    /// discards. The goal never exceeds the compacted revision, and never decreases.
    goal: Option<Revision>,
    /// The position at which GC continues. Before it, all garbage for `goal` is already freed.
    next: Position,
    /// The queue of history blocks to repack, by id. A queued block may no longer exist, because it
    /// can be merged with a neighbor.
    sparse_blocks: VecDeque<Position>,
    /// The position at which repacking continues in the first block of `sparse_blocks`.
    next_repacked: Position,
    /// Where the search for fragmented blocks continues, or `None` if no search is running.
    next_fragmented: Option<Position>,
}

impl GcProgress {
    /// Returns the state of a finished GC: the store has no garbage at or before `compacted`.
    pub(super) fn complete(compacted: Option<Revision>) -> Self {
        Self {
            goal: compacted,
            next: (compacted.map_or(Revision::default(), Revision::next), 0),
            ..Self::default()
        }
    }

    /// Returns whether no garbage is left.
    pub(super) fn is_complete(&self, compacted: Option<Revision>) -> bool {
        self.goal == compacted && self.has_reached_goal()
    }

    fn has_reached_goal(&self) -> bool {
        self.goal.is_none_or(|goal| goal < self.next.0)
    }

    fn raise_goal(&mut self, goal: Revision) {
        if self.goal.is_none_or(|before| before < goal) {
            // GC has kept the tombstones exactly at the previous goal. The new goal discards them,
            // so rewind to the previous goal.
            self.next = self.next.min((self.goal.unwrap_or_default(), 0));
            self.goal = Some(goal);
        }
    }

    fn mark_goal_reached(&mut self) {
        self.next = (self.goal.map_or(Revision::default(), Revision::next), 0);
        self.next_fragmented = Some(Position::default());
    }
}

impl Mvcc {
    /// Discards the versions that are invisible to every read at `at` or later.
    ///
    /// The records stay in memory until [`collect_garbage`](Self::collect_garbage) frees them. This
    /// method also publishes everything written so far, so that readers always have a readable
    /// revision.
    pub fn compact(&mut self, at: Revision) -> Result<()> {
        if let Some(compacted) = self.compacted().filter(|compacted| at <= *compacted) {
            return Err(Error::compacted(at, compacted));
        }
        if at > self.revision {
            return Err(Error::future_revision(at, self.revision));
        }
        self.publish();
        self.index.set_compacted(Some(at));
        self.index.sizes.set_history(self.superseded.after(at));
        self.superseded.forget_before(self.collected().unwrap_or_default());
        Ok(())
    }

    /// Raises the revision by `revisions` without a write, and compacts at the new revision.
    ///
    /// A restored backup uses this, so that it never reuses a revision of the original store.
    pub fn skip_revisions(&mut self, revisions: u64) -> Result<()> {
        let target = self.revision.get().checked_add(revisions).map(Revision::new);
        let Some(target) = target.filter(|target| target.get() < COUNTER_LIMIT) else {
            let message =
                format!("revision overflow: {revisions} revisions after {}", self.revision);
            return Err(Error::corrupt(message));
        };
        self.revision = target;
        self.compact(target)
    }

    /// Returns the oldest revision that a pin or a watcher can protect from GC.
    ///
    /// GC ignores pins and watchers at older revisions: either they lag by more than
    /// `max_pinned_revisions`, or their records are already freed.
    pub fn min_protected_revision(&self, max_pinned_revisions: u64) -> Revision {
        let oldest = Revision::new(self.revision.get().saturating_sub(max_pinned_revisions));
        oldest.max(self.index.pins.collected())
    }

    /// Returns whether all compacted records are freed.
    pub fn is_gc_complete(&self) -> bool {
        self.compacted().is_none_or(|compacted| self.gc.is_complete(Some(compacted)))
    }

    /// Runs one GC step. Returns whether there is more garbage that can be freed now.
    pub fn collect_garbage(&mut self, limits: GcLimits) -> bool {
        let Some(compacted) = self.compacted() else { return false };
        let waiting = if self.gc.has_reached_goal() { 0 } else { MAX_WAITING_BLOCKS };
        let mut left = self.repack_sparse_blocks(limits.work, waiting);
        if left == 0 {
            return true;
        }
        if self.gc.is_complete(Some(compacted)) {
            return limits.defragments && self.repack_fragmented_blocks(left);
        }

        let min_protected = self.min_protected_revision(limits.max_pinned_revisions);
        let goal =
            self.index.pins.advance_gc_bound(compacted, min_protected, limits.oldest_watched);
        assert!(goal <= compacted, "GC frees only compacted records");
        self.gc.raise_goal(goal);

        let history = self.index.history.read();
        let candidates = history.iter_from(self.gc.next);
        let candidates = candidates.take_while(|record| record.main() <= goal).take(left);
        let candidates: Vec<Record> = candidates.cloned().collect();
        drop(history);

        let mut dropped = Vec::new();
        for batch in candidates.chunks(PREFETCH_KEYS) {
            // Skip a record that created its key (version 1) before `goal`. Only a tombstone can
            // precede such a record, and GC has already removed that tombstone.
            let superseding =
                batch.iter().filter(|record| record.version() != 1 || record.main() == goal);
            self.index.compact(&superseding.collect::<Batch<_>>(), goal, &mut dropped);
            let copy_work = self.remove_from_history(&mut dropped);
            left = left.saturating_sub(batch.len() + copy_work);
            self.gc.next = batch[batch.len() - 1].next_position();
            if left == 0 {
                return true;
            }
        }

        self.gc.mark_goal_reached();
        let is_complete = self.gc.is_complete(Some(compacted));
        if is_complete {
            self.index.sizes.mark_clean();
        }
        if !self.gc.sparse_blocks.is_empty() {
            return true;
        }
        limits.defragments && is_complete && self.repack_fragmented_blocks(left)
    }

    /// Repacks the queued blocks a few records at a time, until only `waiting` blocks are left.
    ///
    /// `work` is the budget, in records. Returns the unused budget.
    fn repack_sparse_blocks(&mut self, work: usize, waiting: usize) -> usize {
        let gc = &mut self.gc;
        let mut left = work;
        while left > 0 && gc.sparse_blocks.len() > waiting {
            let block = gc.sparse_blocks[0];
            let pages = &mut self.packed_pages;
            let step = self.index.history.write().repack(block, gc.next_repacked, pages);
            self.index.relocate(&step.moved);
            left = left.saturating_sub(step.moved.len().max(1));
            gc.next_repacked = step.next.unwrap_or_default();
            if step.next.is_none() {
                gc.sparse_blocks.pop_front();
                self.index.history.write().merge_with_neighbor(block);
            }
        }
        left
    }

    /// Repacks fragmented blocks after all garbage is freed.
    ///
    /// While there is garbage, GC repacks only the blocks whose pages are at least half unused.
    /// Once all garbage is freed, no block loses more records, so one pass over the other blocks is
    /// enough. Returns whether there are more blocks to examine.
    fn repack_fragmented_blocks(&mut self, work: usize) -> bool {
        let mut left = work;
        while left > 0
            && let Some(from) = self.gc.next_fragmented
        {
            let scan = self.index.history.read().find_fragmented(from, left);
            self.gc.next_fragmented = scan.next;
            self.gc.sparse_blocks.extend(scan.found);
            left = self.repack_sparse_blocks(left.saturating_sub(scan.examined), 0);
        }
        !self.gc.sparse_blocks.is_empty() || self.gc.next_fragmented.is_some()
    }

    /// Removes the `dropped` records from the history. They must already be out of the index.
    ///
    /// A removal can require copying a block. Returns the cost of these copies: [`BLOCK_COPY_WORK`]
    /// for each.
    fn remove_from_history(&mut self, dropped: &mut Vec<Record>) -> usize {
        if dropped.is_empty() {
            return 0;
        }
        let mut history = self.index.history.write();
        let mut cost = 0;
        history.prefetch(dropped);
        for record in dropped.drain(..) {
            let removed = history.remove(&record);
            self.index.sizes.remove(&record);
            if removed.copied {
                cost += BLOCK_COPY_WORK;
            }
            self.gc.sparse_blocks.extend(removed.sparse_block);
        }
        cost
    }

    /// Returns the revision up to which all compacted records are freed.
    ///
    /// It equals the compacted revision when GC is complete.
    pub fn collected(&self) -> Option<Revision> {
        let (next, _) = self.gc.next;
        self.gc.goal.map(|goal| goal.min(Revision::new(next.get().saturating_sub(1))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::LeaseId;

    /// CMP-8: this holds without defragmentation, which waits for a pause in the compactions.
    #[test]
    fn few_sparse_blocks_wait_during_gc_and_none_after_it() {
        let mut mvcc = Mvcc::new();
        let keys = 120_000_u32;
        for key in (0..keys).chain((0..keys).filter(|key| key % 16 > 6)) {
            mvcc.begin().put(&key.to_be_bytes(), b"", LeaseId::new(0));
        }
        mvcc.compact(mvcc.revision()).unwrap();
        let limits = GcLimits {
            work: 500,
            max_pinned_revisions: 0,
            oldest_watched: None,
            defragments: false,
        };
        let mut most = 0;
        let count = |mvcc: &Mvcc| mvcc.index.history.read().count_sparse_blocks();
        while mvcc.collect_garbage(limits) {
            most = most.max(count(&mvcc));
        }
        assert!((MAX_WAITING_BLOCKS..MAX_WAITING_BLOCKS + 3).contains(&most), "{most}");
        assert_eq!(count(&mvcc), 0);
    }
}
