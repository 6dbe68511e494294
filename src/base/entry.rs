//! The types of the replicated log, which the core and the storage share.

use bytes::{Bytes, BytesMut};

use crate::base::ids::{Index, NodeId, Term};

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A command, or the empty entry with which a new leader begins its term.
    Normal,
    /// A change of the voters and learners.
    ConfChange,
}

/// The index and the term of an entry, which together identify it in the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub index: Index,
    pub term: Term,
}

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: Index,
    /// The term of the leader that created the entry. It never decreases along the log.
    pub term: Term,
    pub kind: EntryKind,
    pub data: Bytes,
}

impl Entry {
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }

    /// Returns the approximate size of the entry in the log.
    pub fn log_bytes(&self) -> u64 {
        Self::log_bytes_of(&self.data)
    }

    /// Returns [`log_bytes`](Self::log_bytes) for an entry with this data.
    pub fn log_bytes_of(data: &[u8]) -> u64 {
        data.len() as u64 + 64
    }
}

/// Memory pages that hold the data of many small log entries, to save one allocation per entry.
///
/// A page is freed when all copies in it are dropped, so the copies should have similar lifetimes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryPages {
    /// The free space of the current page. It has a capacity, but contains no data.
    free: BytesMut,
}

impl EntryPages {
    /// The size of a page.
    pub const PAGE_BYTES: usize = 64 << 10;

    /// Data of at least this length is not copied into a page, but has its own allocation.
    pub const LARGE_BYTES: usize = 4 << 10;

    /// Copies `data` into a page. Returns `None` if `data` is empty or has at least `LARGE_BYTES`.
    pub fn copy(&mut self, data: &[u8]) -> Option<BytesMut> {
        if data.is_empty() || data.len() >= Self::LARGE_BYTES {
            return None;
        }
        if self.free.capacity() < data.len() {
            self.free = BytesMut::with_capacity(Self::PAGE_BYTES);
        }
        self.free.extend_from_slice(data);
        Some(self.free.split())
    }

    /// Copies small `data` to its own allocation, so that it no longer keeps a page in memory.
    pub fn detach(data: &mut BytesMut) {
        if data.len() < Self::LARGE_BYTES {
            *data = BytesMut::from(&data[..]);
        }
    }
}

/// The Raft state that must survive a restart of the member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    /// The member that this member voted for in `term`, or `NodeId(0)` for none.
    pub vote: NodeId,
    /// The last index known to be committed. The value on disk may be older.
    pub commit: Index,
}

/// The voters and learners of a cluster at a log index. Each list is sorted and free of duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// The voters of the old configuration during a joint configuration, otherwise empty.
    pub voters_outgoing: Vec<NodeId>,
    /// Outgoing voters that become learners when the joint configuration ends.
    pub learners_next: Vec<NodeId>,
    pub auto_leave: bool,
}

impl ConfState {
    /// Returns the members in all roles. In a joint configuration, some appear twice.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).chain(&self.voters_outgoing).copied()
    }

    /// Returns whether `id` is a member in any role.
    pub fn contains(&self, id: NodeId) -> bool {
        self.members().any(|member| member == id)
    }

    /// Returns whether a member votes. The outgoing voters of a joint configuration still do.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Returns whether the members for which `counts` returns true form a quorum.
    ///
    /// A joint configuration requires a majority of both the old and the new voters.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let is_majority =
            |voters: &[NodeId]| voters.iter().filter(|id| counts(**id)).count() > voters.len() / 2;
        is_majority(&self.voters)
            && (self.voters_outgoing.is_empty() || is_majority(&self.voters_outgoing))
    }
}

/// One step of a configuration change. A change with several steps uses a joint configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfStep {
    /// Promotes a learner.
    Voter(NodeId),
    /// Adds a learner, or demotes a voter.
    Learner(NodeId),
    Remove(NodeId),
}

/// The position of a snapshot in the log. The snapshot covers all entries up to `index`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMetadata {
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The configuration as of `index`.
    pub conf: ConfState,
}

impl SnapshotMetadata {
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }
}

/// A part of a snapshot. The state machine or the history files define its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The type of the content.
    pub kind: u8,
    pub bytes: Bytes,
}

impl HardState {
    /// Returns the state of a new member whose log starts after `metadata`.
    pub fn after(metadata: &SnapshotMetadata) -> Self {
        Self { term: metadata.term, commit: metadata.index, ..Self::default() }
    }
}
