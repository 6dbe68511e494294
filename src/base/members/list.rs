//! The public types that describe the cluster's members and the local member's state.

use std::fmt;
use std::time::Duration;

use crate::base::codec::impl_encode;
use crate::base::format::FormatRange;
use crate::base::ids::{Index, NodeId};

/// The members of a cluster at one moment: see [`Members::list`](crate::members::Members::list).
///
/// ```no_run
/// # fn example(node: quorate::Node) -> quorate::Result<()> {
/// for member in node.members().list().wait()?.members {
///     println!("{} at {}: {}, lag {:?}", member.name, member.address, member.role, member.lag);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MemberList {
    /// The index of the last log entry that changed the members, their roles, their addresses or
    /// their versions. A list with a higher version is newer.
    pub version: Index,
    /// The Raft leader, as far as this member knows; `None` if there is none.
    pub leader: Option<NodeId>,
    /// The intended number of voters: see [`Config::voters`](crate::Config::voters).
    pub target_voters: usize,
    /// Whether no write can commit, because too many voters are [stalled](MemberInfo::is_stalled).
    pub is_stalled: bool,
    /// The members, in the order of their ids.
    pub members: Vec<MemberInfo>,
}

impl MemberList {
    /// Returns the member with this id.
    pub fn get(&self, id: NodeId) -> Option<&MemberInfo> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the member with this name.
    ///
    /// While a replacement with the same name catches up, this returns the old member.
    pub fn named(&self, name: &str) -> Option<&MemberInfo> {
        let named = self.members.iter().filter(|member| member.name == name && !name.is_empty());
        named.min_by_key(|member| member.replaces.is_some())
    }

    /// Returns why the member `id` is not ready, if it or a quorum is stalled.
    pub(crate) fn stall_obstacle(&self, id: NodeId) -> Option<String> {
        let problem = if self.is_stalled {
            "no write can commit, because only small messages reach a quorum of the voters"
        } else {
            self.get(id).filter(|member| member.is_stalled)?;
            "only small messages reach this member"
        };
        Some(format!("{problem}: {STALL_REMEDY}"))
    }
}

/// What to do about a [stalled](MemberInfo::is_stalled) member.
pub(crate) const STALL_REMEDY: &str =
    "check the MTU of the network, and the size limits of the transport and of proxies";

/// A member in a [`MemberList`].
///
/// The Raft leader measures `lag`, `last_heard` and `promotion_delay`, and reports them to the
/// other members four times in each election timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MemberInfo {
    /// The id. No other member of the cluster ever gets it.
    pub id: NodeId,
    /// The name. A member that was invited without a name has an empty name until it starts.
    pub name: String,
    /// The address, which only the [`Transport`](crate::Transport) interprets.
    pub address: String,
    /// Whether the member votes.
    pub role: MemberRole,
    /// The [zone](crate::Config::zone) that the member has last started with.
    pub zone: Option<String>,
    /// The [priority](crate::Config::voter_priority) that the member has last started with.
    pub voter_priority: u8,
    /// Whether the member has its final role: either it counts for the quorum, or the cluster does
    /// not need its vote.
    ///
    /// This is false while the member joins, replaces another one or is removed. For a standby, it
    /// is also false while the member is down, lags, has a full disk, or is about to get a vote.
    pub has_final_role: bool,
    /// The version of this library that the member last started with; `None` before its first
    /// start.
    pub version: Option<String>,
    /// The [version of the application](crate::Config::application_version) that the member last
    /// started with.
    pub application_version: Option<String>,
    /// The formats that the member's version supports, up to the member's
    /// [`max_format`](crate::Config::max_format). The cluster upgrades to a format that all members
    /// support.
    pub formats: Option<FormatRange>,
    /// The member that leaves the cluster when this one becomes a voter.
    pub replaces: Option<NodeId>,
    /// How many committed entries the member lacks; `None` if the Raft leader does not know.
    pub lag: Option<u64>,
    /// The time since the Raft leader last heard from the member; `None` if it never has.
    pub last_heard: Option<Duration>,
    /// Why the member is not a voter; `None` for a voter.
    pub promotion_delay: Option<PromotionDelay>,
    /// Whether the member has told the Raft leader that its disk has no room for data.
    pub is_disk_full: bool,
    /// Whether the member answers the heartbeats of the Raft leader, but has received none of the
    /// entries that it lacks for seven election timeouts. Its link probably loses large messages.
    pub is_stalled: bool,
    /// A voter that the Raft leader hears, but this voter does not. Their link is cut.
    pub unheard_voter: Option<NodeId>,
}

/// The role of a member. [`MemberList::leader`] tells which voter is the Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum MemberRole {
    /// Has an invitation, but has not started yet.
    Invited,
    /// Receives all data and serves all calls, but does not count for the quorum.
    ///
    /// The member is still joining, or a caller has made it a learner.
    Learner,
    /// A learner that the [autopilot](crate::Config::autopilot) keeps in reserve.
    Standby,
    /// Counts for the quorum, and can become the Raft leader.
    Voter,
}

impl_encode!(enum MemberRole { 1: Invited, 2: Learner, 3: Standby, 4: Voter });

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Invited => "invited",
            Self::Learner => "learner",
            Self::Standby => "standby",
            Self::Voter => "voter",
        })
    }
}

/// The reason why a member is not a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum PromotionDelay {
    /// It has not used its invitation.
    NotStarted,
    /// It stays a learner until a caller [promotes](crate::members::Members::promote) it.
    Manual,
    /// It has closed or has been unreachable for an election timeout, or there is no Raft leader.
    Unreachable,
    /// It is receiving a snapshot, or lacks many entries.
    CatchingUp,
    /// It has caught up, but less than [`promotion_delay`](crate::Config::promotion_delay) ago.
    ///
    /// The Raft leader also reports this while it waits for an unreachable voter to return, and
    /// while a new cluster waits for an existing cluster to elect a leader.
    Stabilizing,
    /// The cluster has enough [voters](crate::Config::voters), or needs more standbys before it
    /// adds voters.
    NotNeeded,
    /// It is configured [never to vote](crate::Config::may_vote).
    NeverVotes,
    /// Its disk has no room for data.
    DiskFull,
    /// It is configured never to vote, and has closed. The other members raise no alarm about it.
    Closed,
}

impl_encode!(enum PromotionDelay {
    1: NotStarted, 2: Manual, 3: Unreachable, 4: CatchingUp, 5: Stabilizing, 6: NotNeeded,
    7: NeverVotes, 8: DiskFull, 9: Closed
});

impl fmt::Display for PromotionDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NotStarted => "has not started",
            Self::Manual => "waits for a call to promote",
            Self::Unreachable => "does not respond to the Raft leader",
            Self::CatchingUp => "is catching up",
            Self::Stabilizing => "has caught up, and waits for its vote",
            Self::NotNeeded => "is not needed as a voter",
            Self::NeverVotes => "is set never to vote",
            Self::DiskFull => "has no room on its disk",
            Self::Closed => "has closed",
        })
    }
}

/// Whether a node takes part in its cluster: see [`Status::state`](crate::Status::state).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum MemberState {
    /// The directory is empty, and the node looks for a cluster at its seeds.
    Searching,
    /// The cluster is new, and accepts no requests until a majority of its voters have joined.
    Bootstrapping,
    /// The node has opened its data, and waits until other members confirm that the data is
    /// current.
    Starting,
    /// The node has no data yet, and waits for a snapshot from the Raft leader.
    Joining,
    /// The node takes part in the cluster.
    Active,
    /// The node cannot use its data, and waits until the cluster accepts it as a new member.
    ///
    /// The directory is corrupt or an old copy, its state differs from the state of a majority, or
    /// the member was removed while it was away.
    Healing,
    /// The directory is an old copy, and the node has halted: see
    /// [`is_data_lost`](crate::Error::is_data_lost).
    DataLost,
    /// The member was removed from the cluster, and the node has halted.
    Removed,
}

impl_encode!(enum MemberState {
    1: Searching, 2: Bootstrapping, 3: Starting, 4: Joining, 5: Active, 6: Healing, 7: DataLost,
    8: Removed
});

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Searching => "searching",
            Self::Bootstrapping => "bootstrapping",
            Self::Starting => "starting",
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Healing => "healing",
            Self::DataLost => "data lost",
            Self::Removed => "removed",
        })
    }
}
