//! The checkers' copies of logs: the term of each entry, and a fingerprint of its content.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use crate::checker::CheckOutcome;
use quorate::internals::{Entry, EntryKind, LogPosition, ReplicaView, checksum};
use quorate::{Index, NodeId, Term};

/// The terms of the entries of a log. Entries with the same index and term are the same entry,
/// which [`EntryRegistry`] verifies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermLog {
    /// The position of the entry before the first one.
    pub base: LogPosition,
    pub terms: VecDeque<Term>,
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

    pub fn last(&self) -> LogPosition {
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
    pub fn contains(&self, LogPosition { index, term }: LogPosition) -> bool {
        index < self.base.index || self.term(index) == Some(term)
    }

    /// Writes an entry, which replaces the entry at its index and all later ones.
    ///
    /// Returns false and changes nothing if the entry would leave a gap or is covered by a
    /// snapshot.
    pub fn put(&mut self, LogPosition { index, term }: LogPosition) -> bool {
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
    pub fn start_after(&mut self, base: LogPosition) {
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
    pub fn last_common_index(&self, other: &Self, upto: Index) -> Option<Index> {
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
