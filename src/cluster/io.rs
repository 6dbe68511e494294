//! The inputs and outputs of the core of a node.
//!
//! The event loop may pass [`Input`]s in any order. It must execute [`Output`]s in the order in
//! which `poll` returns them, with one exception: a `Persist` may start before the `Send`s that
//! precede it. An output that starts background work contains ids, and the input with the result
//! repeats them. The event loop therefore keeps no state about that work.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

pub use super::consensus::EntryBlocks;
use super::consensus::Ticket;
use super::envelope::Envelope;
use super::members::{MemberInput, MemberPlan};
use crate::base::entry::{Entry, HardState, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{Index, LeaseId, NodeId};
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{MissingValues, MvccReader, PinnedHistory, PositionList, ValueFiles};
pub use crate::requests::RequestId;
pub use crate::requests::Response;
use crate::requests::{LeaseOpening, ManagedLease};
use crate::state_machine::{StateMachine, StateSnapshot};
use crate::transport::{Lane, Peer};

/// A snapshot file, as a sender offers it and a receiver verifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    pub format: Format,
    pub metadata: SnapshotMetadata,
    pub file_bytes: u64,
    /// The hash of the whole file. Two files with the same hash are treated as the same file.
    pub hash: u64,
}

/// An event that the core handles.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Time,
    /// An envelope with a valid header ([`Envelope::open`]).
    Deliver(Envelope),
    /// A request to write.
    Write { request_id: RequestId, payload: BytesMut, deadline: Instant },
    /// A request for a linearizable read.
    Read { request_id: RequestId, deadline: Instant },
    /// A request to transfer the leadership to member `to`.
    TransferLeadership { request_id: RequestId, to: NodeId, deadline: Instant },
    /// A request to pin the current history, so that it stays readable.
    Pin { request_id: RequestId },
    /// A request for values that are not in memory.
    Values { request_id: RequestId, missing: MissingValues, deadline: Instant },
    /// A request to inspect the current state.
    Inspect { request_id: RequestId },
    /// A request to renew a lease.
    KeepAlive { request_id: RequestId, lease: LeaseId, deadline: Instant },
    /// A request to open a managed lease, which this node then renews automatically.
    OpenLease { request_id: RequestId, opening: LeaseOpening, deadline: Instant },
    /// A request to end all sessions and to open no new ones, because the node is closing.
    EndSessions { request_id: RequestId },
    /// The transport lost its connection to a member.
    Unreachable(NodeId),
    /// The connection to a member has ended at `ended_at`, and a new one was refused.
    Gone { member: NodeId, ended_at: Instant },
    /// The log writes up to and including this ticket are durable.
    Persisted(Ticket),
    /// The running log sync is overdue (true), or an overdue sync has completed (false).
    DiskOverdue(bool),
    /// The disk has no room for the whole reserve of the log (true), or has room again (false).
    DiskFull(bool),
    /// The free space of the fuller one of the disks of the log and of the snapshots has changed.
    FreeBytes(u64),
    /// The snapshot of a `TakeSnapshot` is durable. `oldest_retained` is the index of the oldest
    /// snapshot on disk.
    SnapshotTaken { file: Box<SnapshotFile>, files: Arc<dyn ValueFiles>, oldest_retained: Index },
    /// The disk could not store the snapshot of a `TakeSnapshot`, or the received snapshot with the
    /// hash `received`. The log is not affected.
    SnapshotFailed { received: Option<u64>, reason: String },
    /// The bytes that a `ReadChunk` requested.
    ChunkRead { to: NodeId, transfer: u64, offset: u64, bytes: Bytes },
    /// The file of a `ReadChunk` no longer exists.
    ChunkLost { to: NodeId, transfer: u64 },
    /// The staging file is open and has the first `stored_bytes` bytes of the incoming snapshot.
    Staged { hash: u64, stored_bytes: u64 },
    /// The staged snapshot lacks records. These are the positions of the next ones.
    RecordsWanted { hash: u64, positions: PositionList },
    /// A staged snapshot is complete, verified and decoded. `file` is this member's form of it.
    StageReady { hash: u64, file: Box<SnapshotFile>, machine: Box<StateMachine> },
    /// A staged snapshot is invalid.
    StageFailed { hash: u64, reason: String },
    /// The records that a `ReadRecords` requested, or `None` if they cannot be read for now.
    RecordsRead { to: NodeId, request: u64, records: Option<Bytes> },
    /// A `ReadValues` has ended. After an error, some values are still missing.
    ValuesRead { read: Box<ValueRead>, result: Result<()> },
    /// A `Scrub` has ended.
    Scrubbed,
    /// An event that concerns the membership of this node.
    Member(Box<MemberInput>),
}

impl Input {
    /// Returns whether the input only moves a write or a read along, or passes the time.
    pub fn serves_requests(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Read { .. } | Self::Persisted(_) | Self::Time)
    }
}

/// An action that the event loop executes for the core.
#[derive(Debug)]
pub enum Output {
    /// Pass an envelope to the transport.
    Send { to: NodeId, lane: Lane, envelope: Bytes },
    /// Pass a message of the search to the transport.
    SendTo { address: String, message: Bytes },
    /// Write to the log, in the order of tickets.
    Persist(LogWrite),
    /// Return the response to a request.
    Respond { request_id: RequestId, response: Response },
    /// Wake the waiters of a managed lease that has ended.
    LeaseLost(Arc<ManagedLease>),
    /// Write a snapshot in the background, then pass [`Input::SnapshotTaken`] or
    /// [`Input::SnapshotFailed`].
    TakeSnapshot(Box<StateSnapshot>),
    /// Read part of a snapshot file, then pass [`Input::ChunkRead`] or [`Input::ChunkLost`].
    ReadChunk { to: NodeId, transfer: u64, index: Index, offset: u64, len: u32 },
    /// Open or create the staging file of an incoming snapshot, then pass [`Input::Staged`].
    Stage(Box<SnapshotFile>),
    /// Write a chunk to the staging file, then pass [`Input::Staged`].
    StageChunk { hash: u64, offset: u64, bytes: Bytes },
    /// Verify the staging file, and find the records that the history `base` lacks. Then pass
    /// [`Input::RecordsWanted`], [`Input::StageReady`] or [`Input::StageFailed`].
    StageFinish { hash: u64, base: Option<Box<PinnedHistory>> },
    /// Store the next records of the staged snapshot, then pass one of the same inputs.
    StageRecords { hash: u64, records: Bytes },
    /// Read records for another member, then pass [`Input::RecordsRead`].
    ReadRecords(Box<RecordsRead>),
    /// Run [`ValueRead::run`], and pass its result. It must not wait for the other jobs.
    ReadValues(Box<ValueRead>),
    /// Check one part of the files, then pass [`Input::Scrubbed`].
    Scrub { files: Arc<dyn ValueFiles>, step: u64 },
    /// Remove the history files that only replaced states and snapshots have needed.
    RemoveUnused,
    /// Delete a staged snapshot that will not be installed.
    Unstage { hash: u64 },
    /// Drop a state that is no longer needed. This is slow for a large state.
    DropState(Box<StateMachine>),
    /// Drop log entries that are no longer needed. This is slow for many entries.
    DiscardEntries(EntryBlocks),
    /// Release the log segments that have only entries up to this index. Every retained snapshot
    /// covers these entries.
    ReleaseLog(Index),
    /// Record that the data of this member is an old copy, then pass `MemberInput::Marked`.
    MarkOutdated(NodeId),
    /// Record that the state of this member has diverged, then pass `MemberInput::Marked`.
    MarkDiverged(NodeId),
    /// Record that the last healing is no longer recent.
    ForgetHealing,
    /// Replace the files with those of a new member, then pass [`MemberInput::Created`].
    CreateMember(Box<MemberPlan>),
    /// Pass the list of the other members to the transport.
    Members(Vec<Peer>),
}

// Each request moves through both types several times, and a larger value would need `memcpy`.
const _: () = assert!(size_of::<Input>() <= 128 && size_of::<Output>() <= 128);

/// A write to the log, which must be synced in every case.
#[derive(Clone, Debug, PartialEq)]
pub struct LogWrite {
    pub ticket: Ticket,
    /// The entries to append. The first one replaces all existing entries from its index on.
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    /// If set, first replace the log with the staged snapshot that has this metadata. The log then
    /// continues after the snapshot.
    pub install_snapshot: Option<Box<SnapshotMetadata>>,
}

/// A response that lacks values, and where they are.
#[derive(Debug)]
pub struct ValueRead {
    pub(super) id: u64,
    files: Arc<dyn ValueFiles>,
    reader: MvccReader,
    pub(super) response: Response,
}

impl ValueRead {
    pub(super) fn new(
        files: Arc<dyn ValueFiles>,
        reader: MvccReader,
        response: Response,
    ) -> Box<Self> {
        Box::new(Self { id: 0, files, reader, response })
    }

    /// Reads the values, and returns the report for the replica. Blocks.
    pub fn run(mut self: Box<Self>) -> Input {
        let result = self.reader.fill(&*self.files, &mut self.response);
        Input::ValuesRead { read: self, result }
    }
}

/// The request of another member for records, and where this member has them.
#[derive(Debug)]
pub struct RecordsRead {
    pub to: NodeId,
    pub request: u64,
    pub positions: PositionList,
    pub files: Option<Arc<dyn ValueFiles>>,
    pub reader: MvccReader,
    /// The size of the response, unless its first record is larger.
    pub max_bytes: usize,
}
