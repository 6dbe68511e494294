//! Descriptions of the members of a cluster, for callers and for other members.
//!
//! These are plain values. The replicated list of the members is in `state_machine/members/mod.rs`,
//! and the protocols that use it are in `cluster/members/`.

mod list;

pub(crate) use self::list::STALL_REMEDY;
pub use self::list::{MemberInfo, MemberList, MemberRole, MemberState, PromotionDelay};
use crate::base::codec::impl_encode;
use crate::base::ids::{Incarnation, Index, NodeId};

/// The maximum number of members. More voters slow down every write and do not add safety.
pub const MAX_MEMBERS: usize = 32;

/// The maximum length of the member list, including replacement members that are still catching up.
///
/// A [`ClusterView`] of this size fits into the smallest envelope.
pub const MAX_LISTED_MEMBERS: usize = MAX_MEMBERS + 8;

/// The number of [secrets](ClusterView::secrets) that a cluster keeps.
pub const MAX_SECRETS: usize = MAX_MEMBERS;

/// The maximum length of names and tokens, in bytes.
pub const MAX_NAME_BYTES: usize = 255;

/// The maximum length of an address, in bytes.
pub const MAX_ADDRESS_BYTES: usize = 1_024;

/// The ids, addresses and incarnations of all members, as of one log index.
///
/// A member that has missed changes, or has no data yet, takes a newer view from another member.
/// It can then talk to a leader that its own log does not mention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The index of the last entry that changed the members.
    pub version: Index,
    /// Random numbers, oldest first. The cluster adds a number when it is bootstrapped, and
    /// whenever it removes a member. It keeps only the newest numbers. A removed member never
    /// learns the number that its own removal has added.
    pub secrets: Vec<u64>,
    pub members: Vec<ViewMember>,
}

/// A member in a [`ClusterView`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ViewMember {
    pub id: NodeId,
    pub name: String,
    pub address: String,
    pub incarnation: Option<Incarnation>,
    pub is_voter: bool,
    /// Whether this member has replaced an earlier member with the same name.
    pub has_predecessor: bool,
}

impl_encode!(struct ClusterView { version, secrets, members });
impl_encode!(struct ViewMember { id, name, address, incarnation, is_voter, has_predecessor });

impl ClusterView {
    pub(crate) fn get(&self, id: NodeId) -> Option<&ViewMember> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns whether this view, which comes from untrusted input, is well-formed and within
    /// limits.
    pub(crate) fn is_valid(&self) -> bool {
        self.secrets.len() <= MAX_SECRETS
            && self.members.len() <= MAX_LISTED_MEMBERS
            && self.members.is_sorted_by(|a, b| a.id < b.id)
            && self
                .members
                .iter()
                .all(|member| member.id.get() != 0 && fits(&member.name, &member.address))
    }
}

/// Returns whether a name and an address are within their limits.
pub fn fits(name: &str, address: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && address.len() <= MAX_ADDRESS_BYTES
}
