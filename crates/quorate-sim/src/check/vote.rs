//! The term and vote of a member, which must survive every crash.

use std::fmt;

use quorate::internals::{HardState, ReplicaView};
use quorate::{NodeId, Term};

/// A term, and the vote of a member in this term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TermAndVote {
    pub(super) term: Term,
    /// `NodeId(0)` if the member has not voted in this term.
    pub(super) vote: NodeId,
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
    pub(super) fn violation_of(self, before: Self) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_votes_once_per_term() {
        let vote_state =
            |term, vote| TermAndVote { term: Term::new(term), vote: NodeId::new(vote) };
        let before = vote_state(4, 2);
        for valid in [vote_state(4, 2), vote_state(5, 0), vote_state(5, 3), vote_state(9, 2)] {
            assert_eq!(valid.violation_of(before), None);
        }
        assert_eq!(vote_state(4, 2).violation_of(vote_state(4, 0)), None, "it had not voted yet");
        let violation = |vote_state: TermAndVote| vote_state.violation_of(before).unwrap();
        assert_eq!(violation(vote_state(3, 2)), "its term decreased from 4 to 3");
        assert_eq!(violation(vote_state(4, 3)), "in term 4 it voted for 2 and then for 3");
        assert_eq!(violation(vote_state(4, 0)), "in term 4 it voted for 2 and then for no member");
    }
}
