//! The reasons why a change of the members is refused.

use super::change::MAX_JOINING;
use crate::base::codec::impl_encode;
use crate::base::ids::NodeId;
use crate::error::{Error, ErrorKind};

/// The reason why a change of the members was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberRejection {
    #[error("no member has the id {0}: list the members to find their ids")]
    NotFound(NodeId),
    #[error(
        "member {id} has the name {name:?} already: use another, or replace or remove that member"
    )]
    NameInUse { id: NodeId, name: String },
    #[error("member {name:?} has the address {address:?} already: use another address")]
    AddressInUse { name: String, address: String },
    #[error("member {0:?} is the last voter: add another voter first")]
    LastVoter(String),
    #[error("too many members (limit {0}): remove one first")]
    TooManyMembers(usize),
    #[error(
        "too many members are joining: {} (limit {MAX_JOINING}): wait until one has joined, or \
         remove it",
        .0.join(", ")
    )]
    TooManyJoining(Vec<String>),
    #[error(
        "the voters that respond would have no quorum, because it would lack {}: start or replace \
         the members that are down first",
        .0.join(", ")
    )]
    NoQuorum(Vec<String>),
    #[error("the other voters have no quorum without member {0:?}: add a voter first")]
    Indispensable(String),
    #[error("learner {0:?} has not caught up with the Raft leader: start it, and retry later")]
    NotCaughtUp(String),
    #[error("member {name:?} has not responded at the address {address:?}: start it there first")]
    NoResponse { name: String, address: String },
    #[error("the Raft leader could not carry out the change in time: retry")]
    TimedOut,
    #[error("member {0:?} is set never to vote: restart it with may_vote(true) first")]
    NeverVotes(String),
}

impl_encode!(enum MemberRejection {
    1: NotFound(id),
    2: NameInUse { id, name },
    3: AddressInUse { name, address },
    4: LastVoter(name),
    5: TooManyMembers(limit),
    6: TooManyJoining(names),
    7: NoQuorum(missing),
    8: NotCaughtUp(name),
    9: NoResponse { name, address },
    10: TimedOut,
    11: Indispensable(name),
    12: NeverVotes(name),
});

impl From<MemberRejection> for Error {
    fn from(rejection: MemberRejection) -> Self {
        let kind = match rejection {
            MemberRejection::NotFound(_) => ErrorKind::MemberNotFound,
            MemberRejection::NameInUse { .. } | MemberRejection::AddressInUse { .. } => {
                ErrorKind::MemberExists
            }
            MemberRejection::LastVoter(_)
            | MemberRejection::Indispensable(_)
            | MemberRejection::NoQuorum(_) => ErrorKind::NoQuorum,
            MemberRejection::NeverVotes(_) => ErrorKind::Invalid,
            MemberRejection::TooManyMembers(_) => ErrorKind::TooLarge,
            MemberRejection::TooManyJoining(_) => ErrorKind::Overloaded,
            MemberRejection::NotCaughtUp(_)
            | MemberRejection::NoResponse { .. }
            | MemberRejection::TimedOut => ErrorKind::Unavailable,
        };
        Self::new(kind, rejection.to_string())
    }
}
