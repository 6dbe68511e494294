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
//! through the history where the previous one stopped. For every record that it finds there, it
//! removes the version that the record supersedes, and the record itself if it is a discarded
//! tombstone. Before the position that the step reaches, only records that the compaction keeps are
//! left. After it, nothing has changed yet.
//!
//! Records share pages, and a page is freed when all of its records are. GC therefore also
//! *repacks* records: it copies the remaining ones of a page to a new page.
//!
//! The progress of GC is local to each member. Reads do not depend on it, because reads before the
//! compacted revision fail. Backups and hashes leave out the records that are still to be
//! freed (`pinned.rs`).

use std::collections::BTreeMap;

use super::history::{REPACK_RECORDS, RepackStep};
use super::record::{Position, Record};
use super::{Mvcc, PREFETCH_KEYS, Revision};
use crate::error::{Error, Result};
use crate::ids::COUNTER_LIMIT;

/// Copying a block that a state snapshot still uses costs as much as examining this many records.
const BLOCK_COPY_WORK: usize = 32;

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
    /// Whether to repack the blocks that have lost only a few records, once all garbage is freed.
    pub defragments: bool,
}

/// The progress of garbage collection.
#[derive(Debug, Default)]
pub(super) struct GcProgress {
    /// GC has freed, or is freeing, the records that a compaction at this revision discards. Never
    /// after the compacted revision, and never decreases.
    goal: Option<Revision>,
    /// GC has freed all records before this position that a compaction at `goal` discards.
    next: Position,
    /// Blocks of the history to repack, because at least half of their pages is unused.
    ///
    /// Maps the id of each block to the position at which repacking continues.
    sparse_blocks: BTreeMap<Position, Position>,
    /// Where the search for fragmented blocks continues, or `None` if no search is running.
    next_fragmented: Option<Position>,
    /// The id of the fragmented block that is being repacked, and the position to continue at.
    repacking: Option<(Position, Position)>,
}

impl GcProgress {
    /// Creates the progress of a store that has no garbage at or before `compacted`.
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
            // A tombstone exactly at the previous goal was kept. Go back to it, to discard it now.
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
    /// Discards all versions that no read at `at` or later can see.
    ///
    /// The records stay in memory until [`collect_garbage`](Self::collect_garbage) frees them. Also
    /// publishes everything written so far, so that readers always have a readable revision.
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

    /// Returns the oldest revision for which GC keeps records that a pin or a watcher needs.
    ///
    /// Pins and watchers at older revisions are too far behind, or their records are freed already.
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
        let mut left = self.repack_sparse_blocks(limits.work);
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
            // A first version supersedes at most a tombstone, and a tombstone before the goal was
            // removed when GC reached it.
            let superseding = || batch.iter().filter(|it| it.version() != 1 || it.main() == goal);
            self.index.prefetch_versions(superseding().map(Record::key));
            superseding().for_each(|record| self.index.compact(record, goal, &mut dropped));
            left = left.saturating_sub(batch.len() + self.remove_from_history(&mut dropped));
            self.gc.next = batch[batch.len() - 1].next_position();
            if left == 0 {
                return true;
            }
        }
        self.gc.mark_goal_reached();
        if self.gc.is_complete(Some(compacted)) {
            self.index.sizes.mark_clean();
        }
        let defragments = limits.defragments && self.gc.is_complete(Some(compacted));
        !self.gc.sparse_blocks.is_empty() || (defragments && self.repack_fragmented_blocks(left))
    }

    /// Repacks blocks that use at most half of their pages, a few records at a time.
    ///
    /// Returns the part of `work` that is left.
    fn repack_sparse_blocks(&mut self, work: usize) -> usize {
        let mut left = work;
        while left > 0 {
            let Some((block, from)) = self.gc.sparse_blocks.pop_first() else { break };
            let step = self.repack_block(block, from);
            left = left.saturating_sub(step.examined.max(1));
            match step.next {
                Some(next) => drop(self.gc.sparse_blocks.insert(block, next)),
                None => drop(self.index.history.write().merge_with_neighbor(block)),
            }
        }
        left
    }

    /// Repacks fragmented blocks after all garbage is freed.
    ///
    /// While there is garbage, only blocks that use at most half of their pages are repacked.
    /// After that, no block loses more records, so it is enough to repack the other blocks once.
    /// Returns whether there are more blocks to examine.
    fn repack_fragmented_blocks(&mut self, work: usize) -> bool {
        let mut left = work;
        while left > 0 {
            if let Some((block, from)) = self.gc.repacking.take() {
                let step = self.repack_block(block, from);
                left = left.saturating_sub(step.examined.max(1));
                self.gc.repacking = step.next.map(|next| (block, next));
            } else if let Some(from) = self.gc.next_fragmented {
                let scan = self.index.history.read().find_fragmented(from, left);
                left = left.saturating_sub(scan.examined);
                self.gc.next_fragmented = scan.next;
                self.gc.repacking = scan.found.map(|block| (block, Position::default()));
            } else {
                return false;
            }
        }
        self.gc.repacking.is_some() || self.gc.next_fragmented.is_some()
    }

    fn repack_block(&mut self, block: Position, from: Position) -> RepackStep {
        let (index, pages) = (&self.index, &mut self.packed_pages);
        let history = index.history.read();
        let keys = history.iter_from(from.max(block)).take(REPACK_RECORDS).map(Record::key);
        index.prefetch_versions(keys);
        drop(history);
        index.history.write().repack(block, from, pages, |old, new| index.relocate(old, new))
    }

    /// Removes the `dropped` records from the history. They are no longer in the index.
    ///
    /// Returns the cost of all copied blocks: [`BLOCK_COPY_WORK`] for each.
    fn remove_from_history(&mut self, dropped: &mut Vec<Record>) -> usize {
        let (mut history, mut cost) = (self.index.history.write(), 0);
        history.prefetch(dropped);
        for record in dropped.drain(..) {
            let removed = history.remove(&record);
            self.index.sizes.remove(&record);
            cost += if removed.copied { BLOCK_COPY_WORK } else { 0 };
            if let Some(block) = removed.sparse_block {
                // If the block is being repacked already, keep the position to continue at.
                self.gc.sparse_blocks.entry(block).or_default();
            }
        }
        cost
    }

    /// Returns the revision up to which all compacted records are freed.
    ///
    /// It equals the compacted revision when GC is complete.
    pub fn collected(&self) -> Option<Revision> {
        let (goal, (next, _)) = (self.gc.goal, self.gc.next);
        goal.map(|goal| goal.min(Revision::new(next.get().saturating_sub(1))))
    }
}
