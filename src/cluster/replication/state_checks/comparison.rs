//! Compares the voters' state hashes, all taken after the same log entry.

use crate::base::codec::impl_encode;
use crate::base::entry::{ConfState, LogPosition};
use crate::base::ids::{Index, NodeId, Term};
use crate::base::vec_map::VecMap;

/// The hash of the sender's state, taken right after it applied a `CheckState` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashReport {
    pub index: Index,
    pub term: Term,
    pub hash: u64,
}

impl_encode!(struct HashReport { index, term, hash });

impl HashReport {
    pub fn new(LogPosition { index, term }: LogPosition, hash: u64) -> Self {
        Self { index, term, hash }
    }

    pub fn is_comparable(&self, other: &Self) -> bool {
        (self.index, self.term) == (other.index, other.term)
    }
}

/// The hashes that one member has collected for one check.
#[derive(Debug)]
pub struct HashComparison {
    pub own: HashReport,
    /// The Raft configuration when the check's log entry was applied.
    conf: ConfState,
    /// The hashes of the voters, including the hash of this member if it votes.
    hashes: VecMap<NodeId, u64>,
}

impl HashComparison {
    pub fn new(node: NodeId, own: HashReport, conf: ConfState) -> Self {
        let mut comparison = Self { own, conf, hashes: VecMap::new() };
        comparison.add(node, &own);
        comparison
    }

    /// Records a voter's hash. Ignores repeats, non-voters, and reports about another log entry.
    pub fn add(&mut self, from: NodeId, report: &HashReport) {
        if self.own.is_comparable(report) && self.conf.is_voter(from) {
            self.hashes.get_or_insert_with(from, || report.hash);
        }
    }

    /// Returns whether a majority of the voters has the hash of this member.
    pub fn is_confirmed(&self) -> bool {
        self.has_majority(self.own.hash)
    }

    /// Returns whether a majority of the voters agrees on another hash.
    ///
    /// At least two voters must agree. A sole voter alone would be a majority, but one faulty
    /// member must not make another member discard its data.
    pub fn is_outvoted(&self) -> bool {
        let count = |hash: u64| self.hashes.values().filter(|other| **other == hash).count();
        let mut others = self.hashes.values().filter(|hash| **hash != self.own.hash);
        others.any(|hash| count(*hash) > 1 && self.has_majority(*hash))
    }

    /// Returns whether a voter has another hash, and no majority confirms this member's hash.
    pub fn is_disputed(&self) -> bool {
        !self.differing().is_empty() && !self.is_confirmed()
    }

    /// Returns the voters whose hash differs from this member's hash.
    pub fn differing(&self) -> Vec<NodeId> {
        self.hashes.iter().filter(|(_, hash)| **hash != self.own.hash).map(|(id, _)| *id).collect()
    }

    /// Returns the voters whose hash has not arrived.
    pub fn missing(&self) -> Vec<NodeId> {
        let mut ids = [&*self.conf.voters, &*self.conf.voters_outgoing].concat();
        ids.retain(|id| !self.hashes.contains_key(id));
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    fn has_majority(&self, hash: u64) -> bool {
        is_majority(&self.conf, |id| self.hashes.get(&id) == Some(&hash))
    }
}

/// Returns whether `counts` is true for a majority of the voters.
///
/// In a joint configuration, it must also be true for a majority of the outgoing voters.
pub fn is_majority(conf: &ConfState, counts: impl Fn(NodeId) -> bool) -> bool {
    let holds = |ids: &[NodeId]| ids.iter().filter(|id| counts(**id)).count() > ids.len() / 2;
    holds(&conf.voters) && (conf.voters_outgoing.is_empty() || holds(&conf.voters_outgoing))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(hash: u64) -> HashReport {
        HashReport::new(LogPosition { index: Index::new(9), term: Term::new(2) }, hash)
    }

    /// Returns the comparison of member 1, whose hash is 7.
    fn compare(voters: &[u64], outgoing: &[u64], hashes: &[(u64, u64)]) -> HashComparison {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect();
        let conf =
            ConfState { voters: ids(voters), voters_outgoing: ids(outgoing), ..Default::default() };
        let mut comparison = HashComparison::new(NodeId::new(1), report(7), conf);
        for (id, hash) in hashes {
            comparison.add(NodeId::new(*id), &report(*hash));
        }
        comparison
    }

    /// HSH-8
    #[test]
    fn only_a_majority_of_at_least_two_voters_outvotes_a_member() {
        assert!(compare(&[1, 2, 3], &[], &[(2, 8), (3, 8)]).is_outvoted());
        assert!(compare(&[2, 3], &[], &[(2, 8), (3, 8)]).is_outvoted(), "a learner");
        for (disputed, what) in [
            (compare(&[1, 2, 3], &[], &[(2, 8), (2, 8)]), "a repeated report"),
            (compare(&[1, 2, 3], &[], &[(2, 8), (3, 9)]), "three hashes"),
            (compare(&[1, 2, 3], &[], &[(2, 8), (3, 9), (3, 8)]), "a changed report"),
            (compare(&[1, 2, 3], &[], &[(2, 8), (4, 8)]), "a learner as the second"),
            (compare(&[1, 2, 3, 4], &[], &[(2, 8), (3, 8), (4, 7)]), "half of the voters"),
            (compare(&[2], &[], &[(2, 8)]), "the only voter"),
            (compare(&[1, 2, 3], &[1, 2, 4], &[(2, 8), (3, 8)]), "only the new voters"),
        ] {
            assert!(disputed.is_disputed() && !disputed.is_outvoted(), "{what}");
        }
        let confirmed = compare(&[1, 2, 3], &[], &[(2, 8), (3, 7)]);
        assert!(confirmed.is_confirmed() && !confirmed.is_disputed() && !confirmed.is_outvoted());
    }

    #[test]
    fn a_hash_of_another_entry_does_not_count() {
        let mut comparison = compare(&[1, 2, 3], &[], &[]);
        for stale in [
            HashReport { index: Index::new(8), ..report(8) },
            HashReport { term: Term::new(3), ..report(8) },
        ] {
            comparison.add(NodeId::new(2), &stale);
        }
        assert_eq!(comparison.missing(), [2, 3].map(NodeId::new));
    }
}
