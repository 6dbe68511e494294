//! The checker of terms and votes.

use quorate::{NodeId, Term};
use quorate_sim::check::vote::TermAndVote;

#[test]
fn a_member_votes_once_per_term() {
    let vote_state = |term, vote| TermAndVote { term: Term::new(term), vote: NodeId::new(vote) };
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
