//! The term and vote of a member, which must survive every crash.

use std::fmt;

use quorate::internals::{HardState, ReplicaView};
use quorate::{NodeId, Term};

/// A term, and the vote of a member in this term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TermAndVote {
    pub term: Term,
    /// `NodeId(0)` if the member has not voted in this term.
    pub vote: NodeId,
}

impl TermAndVote {
    /// Returns the term and vote in the memory of a member.
    pub(super) fn of(view: &ReplicaView<'_>) -> Self {
        Self { term: view.log.term, vote: view.log.vote }
    }

    /// Returns the term and vote of a hard state that is on disk or being written.
    pub(super) fn written(state: &HardState) -> Self {
        Self { term: state.term, vote: state.vote }
    }

    /// Returns an error message if the change from `before` to `self` is illegal.
    ///
    /// A member never lowers its term, and never changes its vote within a term.
    pub fn violation_of(self, before: Self) -> Option<String> {
        let no_vote = NodeId::default();
        if self.term < before.term {
            return Some(format!("its term decreased from {} to {}", before.term, self.term));
        }
        let has_changed =
            self.term == before.term && self.vote != before.vote && before.vote != no_vote;
        has_changed.then(|| {
            let vote =
                if self.vote == no_vote { "no member".into() } else { self.vote.to_string() };
            format!("in term {} it voted for {} and then for {vote}", self.term, before.vote)
        })
    }
}

impl fmt::Display for TermAndVote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vote.get() {
            0 => write!(f, "no vote in term {}", self.term),
            vote => write!(f, "a vote for {vote} in term {}", self.term),
        }
    }
}
