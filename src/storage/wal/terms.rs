//! Stores the term of every log entry compactly, by recording only where each term begins.

use crate::base::entry::LogPosition;
use crate::base::ids::{Index, Term};

/// The terms of consecutive entries.
#[derive(Clone, Debug, Default)]
pub(in crate::storage) struct EntryTerms {
    /// The position before the first entry.
    floor: LogPosition,
    /// The first entry of each term, ascending.
    first: Vec<LogPosition>,
    last: LogPosition,
}

impl EntryTerms {
    /// Creates an empty sequence, whose first entry follows `floor`.
    pub(super) fn new(floor: LogPosition) -> Self {
        Self { floor, first: Vec::new(), last: floor }
    }

    /// Returns the position before the first entry.
    pub(in crate::storage) fn floor(&self) -> LogPosition {
        self.floor
    }

    /// Returns the position of the last entry, or `floor` if there are no entries.
    pub(in crate::storage) fn last(&self) -> LogPosition {
        self.last
    }

    /// Returns the term at `index`, or `None` if the index is not in the log.
    pub(in crate::storage) fn get(&self, index: Index) -> Option<Term> {
        if !(self.floor.index..=self.last.index).contains(&index) {
            return None;
        }
        let terms = self.first.partition_point(|first| first.index <= index);
        let found = terms.checked_sub(1).and_then(|at| self.first.get(at));
        Some(found.map_or(self.floor.term, |first| first.term))
    }

    /// Adds the entry after the last one.
    pub(super) fn push(&mut self, entry: LogPosition) {
        assert_eq!(entry.index, self.last.index.next(), "the entries have no gap");
        if self.first.is_empty() || entry.term != self.last.term {
            self.first.push(entry);
        }
        self.last = entry;
    }

    /// Removes all entries from `index` on.
    pub(super) fn truncate(&mut self, index: Index) {
        if index > self.last.index {
            return;
        }
        self.first.truncate(self.first.partition_point(|first| first.index < index));
        let before = Index::new(index.get() - 1).max(self.floor.index);
        let term = self.first.last().map_or(self.floor.term, |first| first.term);
        self.last = LogPosition { index: before, term };
    }
}

#[cfg(test)]
mod tests;
