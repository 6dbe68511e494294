//! The checkers' copies of logs: the term of each entry, and a fingerprint of its content.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use crate::checker::CheckOutcome;
use quorate::internals::{Entry, EntryKind, LogPosition, ReplicaView, checksum};
use quorate::{Index, NodeId, Term};

/// The terms of the entries of a log. Entries with the same index and term are the same entry,
/// which [`EntryRegistry`] verifies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TermLog {
    /// The position of the entry before the first one.
    base: LogPosition,
    terms: VecDeque<Term>,
}

impl TermLog {
    pub(super) fn new(base: LogPosition) -> Self {
        Self { base, terms: VecDeque::new() }
    }

    /// Returns the log that a member has in memory.
    pub(super) fn of(view: &ReplicaView<'_>) -> Self {
        let terms = view.log.entries.iter().map(|entry| entry.term).collect();
        Self { base: view.log.base, terms }
    }

    pub(super) fn base(&self) -> LogPosition {
        self.base
    }

    pub(super) fn last(&self) -> LogPosition {
        let index = self.base.index.get().saturating_add(self.terms.len() as u64);
        let term = self.terms.back().copied().unwrap_or(self.base.term);
        LogPosition { index: Index::new(index), term }
    }

    pub(super) fn term(&self, index: Index) -> Option<Term> {
        let Some(at) = index.get().checked_sub(self.base.index.next().get()) else {
            return (index == self.base.index).then_some(self.base.term);
        };
        self.terms.get(usize::try_from(at).ok()?).copied()
    }

    /// Returns whether an entry is in the log, or is covered by the snapshot before the log.
    pub(super) fn contains(&self, LogPosition { index, term }: LogPosition) -> bool {
        index < self.base.index || self.term(index) == Some(term)
    }

    /// Writes an entry, which replaces the entry at its index and all later ones.
    ///
    /// Returns false and changes nothing if the entry would leave a gap or is covered by a
    /// snapshot.
    pub(super) fn put(&mut self, LogPosition { index, term }: LogPosition) -> bool {
        let Some(at) = index.get().checked_sub(self.base.index.next().get()) else { return false };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        if at > self.terms.len() {
            return false;
        }
        self.terms.truncate(at);
        self.terms.push_back(term);
        true
    }

    /// Replaces everything up to `base` by a snapshot. Later entries remain only if the log
    /// contains the entry at `base`.
    pub(super) fn start_after(&mut self, base: LogPosition) {
        if self.term(base.index) != Some(base.term) {
            self.terms.clear();
        }
        let covered = base.index.get().saturating_sub(self.base.index.get());
        let covered = usize::try_from(covered).unwrap_or(usize::MAX).min(self.terms.len());
        self.terms.drain(..covered);
        self.base = base;
    }

    /// Returns the first index at which the log in `view` differs from `self`, an older copy.
    ///
    /// A log changes only at its end, so the search goes backward and stops at the first equal
    /// entry.
    pub(super) fn first_new(&self, view: &ReplicaView<'_>) -> Index {
        let mut new = view.last().index.next();
        while new > view.log.base.index.next() {
            let below = Index::new(new.get().saturating_sub(1));
            if self.term(below) == view.term(below) {
                break;
            }
            new = below;
        }
        new
    }

    /// Returns the highest index up to `upto` at which both logs have the same entry.
    pub(super) fn last_common_index(&self, other: &Self, upto: Index) -> Option<Index> {
        let mut at = upto.min(self.last().index).min(other.last().index);
        while at >= self.base.index && at >= other.base.index {
            if self.term(at) == other.term(at) {
                return Some(at);
            }
            at = Index::new(at.get().checked_sub(1)?);
        }
        None
    }
}

/// Every entry that was ever seen.
#[derive(Debug, Default)]
pub(super) struct EntryRegistry(BTreeMap<LogPosition, EntryFingerprint>);

/// The properties of an entry that are compared.
#[derive(Clone, Copy, Debug)]
struct EntryFingerprint {
    /// The term of the preceding entry.
    before: Option<Term>,
    content: EntryDigest,
    /// The member on which the entry was seen first.
    owner: NodeId,
}

/// The kind of an entry, and the length and checksum of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntryDigest {
    kind: EntryKind,
    bytes: usize,
    sum: u32,
}

impl EntryDigest {
    fn of(entry: &Entry) -> Self {
        Self { kind: entry.kind, bytes: entry.data.len(), sum: checksum(0, &entry.data) }
    }
}

impl fmt::Display for EntryDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == EntryKind::Normal { "" } else { " of a conf change" };
        write!(f, "{} bytes{kind} with checksum {:08x}", self.bytes, self.sum)
    }
}

impl EntryRegistry {
    /// Records an entry, and compares it with any known entry of the same index and term. `before`
    /// is the term of the preceding entry.
    pub(super) fn record_entry(
        &mut self,
        owner: NodeId,
        before: Option<Term>,
        entry: &Entry,
    ) -> CheckOutcome {
        let content = EntryDigest::of(entry);
        let new = EntryFingerprint { before, content, owner };
        let old = self.0.entry(entry.position()).or_insert(new);
        let Entry { index, term, .. } = entry;
        if old.content != content {
            return Err(format!(
                "entry {index} of term {term} has two contents: {} on member {}, and {} on member \
                 {owner}",
                old.content, old.owner, content
            ));
        }
        if let (Some(one), Some(other)) = (old.before, before)
            && one != other
        {
            return Err(format!(
                "entry {index} of term {term} follows an entry of term {one} on member {}, and \
                 one of term {other} on member {owner}",
                old.owner
            ));
        }
        old.before = old.before.or(before);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index: Index::new(index), term: Term::new(term) }
    }

    fn term_log(index: u64, term: u64, terms: &[u64]) -> TermLog {
        let terms = terms.iter().copied().map(Term::new).collect();
        TermLog { base: at(index, term), terms }
    }

    #[test]
    fn entries_are_overwritten_at_the_end_and_compacted_at_the_front() {
        let mut log = term_log(4, 1, &[1, 2, 2]);
        assert_eq!(log.last(), at(7, 2));
        assert!(!log.put(at(9, 2)) && !log.put(at(4, 2)), "a gap, and a compacted entry");
        assert!(log.put(at(6, 3)));
        assert_eq!(log, term_log(4, 1, &[1, 3]));
        assert!(log.contains(at(3, 9)) && log.contains(at(4, 1)) && log.contains(at(6, 3)));
        assert!(!log.contains(at(6, 2)) && !log.contains(at(7, 3)));
        log.start_after(at(5, 1));
        assert_eq!(log, term_log(5, 1, &[3]));
        log.start_after(at(6, 4));
        assert_eq!(log, term_log(6, 4, &[]), "the snapshot has another entry at index 6");
        log.start_after(at(9, 5));
        assert_eq!(log.last(), at(9, 5));
    }

    #[test]
    fn two_logs_agree_up_to_their_first_difference() {
        let one = term_log(1, 1, &[1, 2, 2, 2]);
        let other = term_log(2, 1, &[2, 3, 3]);
        let agree = |upto| one.last_common_index(&other, Index::new(upto)).map(Index::get);
        assert_eq!((agree(9), agree(2), agree(1)), (Some(3), Some(2), None));
    }
}
