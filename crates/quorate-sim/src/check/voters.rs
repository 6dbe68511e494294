//! Decides which members vote, and which members form a quorum.
//!
//! The library has methods for both. The simulator does not call them, so that it also finds a bug
//! in those methods.

use quorate::NodeId;
use quorate::internals::ConfState;

/// Returns whether `counts` holds for a majority of the voters, and of any outgoing voters.
pub fn is_quorum(conf: &ConfState, counts: impl Fn(NodeId) -> bool) -> bool {
    let is_majority = |ids: &[NodeId]| ids.iter().filter(|id| counts(**id)).count() * 2 > ids.len();
    let outgoing = &conf.voters_outgoing;
    is_majority(&conf.voters) && (outgoing.is_empty() || is_majority(outgoing))
}

/// Returns whether a member is among the voters or the outgoing voters.
pub fn is_voter(conf: &ConfState, id: NodeId) -> bool {
    conf.voters.iter().chain(&conf.voters_outgoing).any(|voter| *voter == id)
}
