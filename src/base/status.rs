//! A node's `Status`, and the structs that group its fields, such as `RaftStatus`.
//!
//! These are plain types, so that each layer can fill in what it knows: the core creates the
//! structs, the driver adds its queued writes, and the node adds its files, threads and counters.

use std::time::Duration;

use super::format::{Format, FormatRise};
use super::ids::{ClusterId, Index, NodeId, Revision, Term};
use super::members::MemberState;

/// The Raft role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum RaftRole {
    /// Follows a Raft leader, or waits for one to be elected.
    Follower,
    /// Requests votes in an election.
    Candidate,
    /// Orders the writes of the cluster.
    Leader,
}

impl std::fmt::Display for RaftRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}

/// The status of a member at one moment. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Status {
    /// The name from the configuration.
    pub name: String,
    /// The id of the member.
    pub id: NodeId,
    /// The id of the cluster, or 0 while the node knows none.
    pub cluster: ClusterId,
    /// Whether the node takes part in the cluster.
    pub state: MemberState,
    /// Why the node is not ready, and what to do about it. It is set whenever `is_ready` is false.
    ///
    /// For example, the seeds do not answer or lead to another cluster, the node's name is in use,
    /// or the quorum is lost. The text is for people, and can change in any release.
    pub obstacle: Option<String>,
    /// How often this node has taken the place of its former member since it was opened.
    ///
    /// This happens if the node's directory is empty, corrupt or an old copy. It also happens if
    /// its state has diverged, or if the member was removed. A disk that is not mounted looks like
    /// an empty one, so alert on this.
    pub healings: u64,
    /// The format of the cluster, as far as this member has applied the log.
    pub format: Format,
    /// When the format will rise. `None` unless this release or a member has a newer format.
    pub format_rise: Option<FormatRise>,
    /// Whether the node is running, knows a Raft leader and counts for the quorum.
    ///
    /// Two kinds of members are ready without counting for the quorum: a standby whose vote is not
    /// needed, and a member that is meant to stay a learner.
    ///
    /// This field uses only the member's own knowledge.
    /// [`Node::wait_ready`](crate::Node::wait_ready) also asks a quorum.
    pub is_ready: bool,
    /// The reason why the node has halted, if it has.
    pub halted: Option<String>,
    /// The Raft leader and the log, as the member knows them.
    pub raft: RaftStatus,
    /// The revisions, keys and leases on the member.
    pub store: StoreStatus,
    /// The files of the member, and the room for them.
    pub disk: DiskStatus,
    /// The comparisons of the member's state with the states of the voters.
    pub checks: CheckStatus,
    /// The pending and failed writes of the node, and its dropped envelopes.
    pub traffic: TrafficStatus,
}

/// The Raft leader and the log, as a member knows them: see [`Status::raft`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RaftStatus {
    /// The Raft role of the member.
    pub role: RaftRole,
    /// The Raft leader, as far as this member knows; `None` if there is none.
    pub leader: Option<NodeId>,
    /// How many Raft leaders this member has seen since this node was opened.
    ///
    /// The same member counts again when it is elected in another term.
    pub leader_changes: u64,
    /// The current Raft term.
    pub term: Term,
    /// The highest log index that this member knows to be committed.
    pub commit: Index,
    /// The highest log index that this member has applied to its state.
    pub applied: Index,
    /// The index of the oldest log entry that this member can still send to followers.
    pub first_index: Index,
    /// The index of the newest entry in the log of this member.
    pub last_index: Index,
}

/// The revisions, keys and leases on a member: see [`Status::store`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoreStatus {
    /// The revision of the store on this member.
    pub revision: Revision,
    /// The oldest readable revision, if anything was compacted.
    pub compacted: Option<Revision>,
    /// The revision up to which this member has freed the memory of compacted versions. Equal to
    /// `compacted` when nothing is left to free.
    pub collected: Option<Revision>,
    /// The duration of the longest garbage collection step since this node was opened.
    ///
    /// A write that arrives during a step waits for about a quarter of a millisecond, unless all
    /// processors are busy.
    pub longest_gc_step: Duration,
    /// The number of live keys.
    pub keys: u64,
    /// The number of key versions, deletions included. Compacted versions count until
    /// they are collected.
    pub versions: u64,
    /// The size of the keys and values of all versions, in memory or on disk.
    pub data_bytes: u64,
    /// The part of `data_bytes` that belongs to the current versions of live keys.
    /// [`quota_bytes`](crate::Config::quota_bytes) limits it.
    ///
    /// Both sizes include about 200 bytes for each job, which are set aside for its error.
    pub live_bytes: u64,
    /// The size of the values in memory that count toward
    /// [`value_memory_bytes`](crate::Config::value_memory_bytes).
    pub value_bytes: u64,
    /// The setting [`quota_bytes`](crate::Config::quota_bytes) of this member.
    pub quota_bytes: u64,
    /// Whether this member has reached its quota, and so rejects even the smallest put without a
    /// lease.
    ///
    /// A larger put can fail with [`NoSpace`](crate::ErrorKind::NoSpace) while this is still
    /// false.
    pub is_at_quota: bool,
    /// The number of leases in the cluster.
    pub leases: u64,
    /// The number of watchers of this node. Caches and observers of elections use watchers too.
    pub watchers: u64,
}

/// The files of a member, and the room for them: see [`Status::disk`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct DiskStatus {
    /// Whether a disk of this member has no room for more data.
    ///
    /// A member reserves room for its next snapshot, plus [a margin](crate::Config::segment_bytes).
    /// While the disk is full, writes that add data fail with
    /// [`NoSpace`](crate::ErrorKind::NoSpace). They succeed again after a deletion, a
    /// compaction or the operator has freed space.
    ///
    /// This field is also true while too many new values wait for a snapshot that fails or is slow.
    pub is_full: bool,
    /// The number of log segments on disk.
    pub segments: u64,
    /// The size of the log segments on disk.
    pub log_bytes: u64,
    /// The number of log syncs since this node was opened.
    pub syncs: u64,
    /// The number of snapshots on disk.
    pub snapshots: u64,
    /// The log index of the newest snapshot.
    pub snapshot_index: Index,
    /// The size of the newest snapshot file without its history files, or 0 if there is none.
    pub snapshot_bytes: u64,
    /// The size of the history files of the newest snapshot, which contain the keys and values.
    pub history_file_bytes: u64,
    /// How often this node has found new corruption in its snapshot or history files since it
    /// opened.
    ///
    /// The node repairs the corruption if it can. Corruption usually means that the disk is
    /// failing, so alert on this.
    pub corruptions: u64,
    /// The number of corrupt values that were restored from other members since this node was
    /// opened.
    pub restored_values: u64,
}

/// The comparisons of a member's state with the states of the voters: see [`Status::checks`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct CheckStatus {
    /// Whether this member's state differs from a voter's state, and no majority confirms this
    /// member's state.
    ///
    /// If a majority agrees on another state, this member rejects reads with
    /// [`Unavailable`](crate::ErrorKind::Unavailable) until it has healed. Otherwise it continues
    /// to serve but sends no snapshots, and an operator must decide which state is right. The alarm
    /// ends when a [check](crate::Config::state_check_interval) finds that a majority agrees with
    /// this member.
    pub divergence_alarm: bool,
    /// The log index of the last [state check](crate::Config::state_check_interval) in which all
    /// voters had the same state as this member. It is 0 if no such check has happened since this
    /// node was opened.
    pub checked_index: Index,
    /// The number of state checks that lacked the hash of a voter, since this node was opened.
    ///
    /// That voter was down or lagging. A check waits for up to ten election timeouts.
    pub incomplete: u64,
}

/// The pending and failed writes of a node, and its dropped envelopes: see [`Status::traffic`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TrafficStatus {
    /// The number of writes through this node whose outcome is not known yet.
    pub pending_writes: u64,
    /// The number of writes that were pending and then failed, since this node was opened.
    ///
    /// Such a write has timed out or found the disks full, or its response was lost. A write that
    /// the store rejects, for example because its lease does not exist, does not count.
    pub failed_writes: u64,
    /// The number of envelopes dropped because they were corrupt, invalid or for another member.
    pub dropped_envelopes: u64,
    /// The number of envelopes dropped because too many were waiting
    /// ([`max_pending_bytes`](crate::Config::max_pending_bytes)).
    pub dropped_overload: u64,
    /// The number of envelopes dropped because of an unexpected sender or
    /// incarnation, which is the random id of a data directory.
    ///
    /// This happens if the sender or this member has lost its disk, and shortly after a change of
    /// the members.
    pub dropped_identities: u64,
}
