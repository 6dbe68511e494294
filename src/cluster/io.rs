//! The inputs and outputs of the core of a node.
//!
//! The event loop may pass [`Input`]s in any order. It must execute [`Output`]s in the order in
//! which `poll` returns them, with one exception: a `Persist` may start before the `Send`s that
//! precede it. An output that starts background work contains ids, and the input with the result
//! repeats them. The event loop therefore keeps no state about that work.

use std::sync::Arc;

use bytes::Bytes;

pub use super::consensus::EntryBlocks;
use super::consensus::Ticket;
use super::envelope::{Envelope, FetchedRecords};
use super::members::{MemberInput, MemberPlan, SearchInput};
use crate::base::entry::{Entry, HardState, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{Index, LeaseId, NodeId};
use crate::base::time::Instant;
use crate::base::time::phase::Phase;
use crate::error::Result;
use crate::mvcc::{
    KeyValues, MissingValues, MvccReader, PinnedHistory, Position, PositionList, ValueFiles,
};
pub use crate::requests::RequestId;
pub use crate::requests::Response;
use crate::requests::{LeaseOpening, ManagedLease};
use crate::state_machine::{Effect, EncodedCommand, StateMachine, StateSnapshot};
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

/// An event that the core handles. The variants group the events by the component that handles
/// them.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Time,
    /// The wall clock has moved against the monotonic clock.
    Phase(Phase),
    Request(RequestInput),
    Disk(DiskInput),
    Replica(ReplicaInput),
    Member(Box<MemberInput>),
}

impl Input {
    /// Returns whether the input is a message that the transport has delivered.
    pub fn is_message(&self) -> bool {
        match self {
            Self::Replica(input) => matches!(input, ReplicaInput::Deliver(_)),
            Self::Member(input) => matches!(**input, MemberInput::Search(SearchInput::Message(..))),
            Self::Time | Self::Phase(_) | Self::Request(_) | Self::Disk(_) => false,
        }
    }

    /// Returns whether the input only advances a write, a read or the time.
    pub fn serves_requests(&self) -> bool {
        matches!(
            self,
            Self::Time
                | Self::Request(RequestInput::Write { .. } | RequestInput::Read { .. })
                | Self::Disk(DiskInput::Persisted(_))
        )
    }
}

/// The request of a caller. The `ServingState` handles it, whether or not the node is a member.
#[derive(Debug)]
pub enum RequestInput {
    /// A request to write.
    Write { request_id: RequestId, command: EncodedCommand, deadline: Instant },
    /// A request for a linearizable read.
    Read { request_id: RequestId, deadline: Instant },
    /// A serializable read, which waits until the node has joined its cluster.
    AwaitJoin { request_id: RequestId, deadline: Instant },
    /// A request to pin the current history, so that it stays readable.
    Pin { request_id: RequestId },
    /// A request for values that are not in memory.
    Values { request_id: RequestId, missing: MissingValues, deadline: Instant },
    /// A request to inspect the current state.
    Inspect { request_id: RequestId },
    /// A request to renew a lease.
    KeepAlive { request_id: RequestId, lease: LeaseId, deadline: Instant },
    /// A request to open a managed lease, which this node then renews automatically.
    OpenLease { request_id: RequestId, opening: Box<LeaseOpening>, deadline: Instant },
    /// A request to end all sessions and to open no new ones, because the node is closing.
    EndSessions { request_id: RequestId },
    /// States whether the application does its work.
    SetServing { request_id: RequestId, is_serving: bool },
    /// Announces that the application is finishing its work.
    BeginStop { request_id: RequestId },
}

/// A report about the disk. The `ServingState` records it, and then the replica reacts to it.
#[derive(Clone, Copy, Debug)]
pub enum DiskInput {
    /// The log writes up to and including this ticket are durable.
    Persisted(Ticket),
    /// The running log sync is overdue (true), or an overdue sync has completed (false).
    Overdue(bool),
    /// The disk has no room for the log's whole reserve of space (true), or has room again (false).
    Full(bool),
    /// The free space has changed. If the log and the snapshots are on different disks, this is the
    /// smaller of the two amounts.
    FreeBytes(u64),
    /// The data directory was deleted or replaced. Log writes still succeed, but are not durable.
    DirectoryLost,
}

/// An event that the `RaftReplica` handles. A node that is not a member discards most of them.
#[derive(Debug)]
pub enum ReplicaInput {
    /// An envelope with a valid header ([`Envelope::open`]).
    Deliver(Envelope),
    /// A request to transfer the leadership to member `to`.
    TransferLeadership { request_id: RequestId, to: NodeId, is_explicit: bool, deadline: Instant },
    /// The transport lost its connection to a member.
    Unreachable(NodeId),
    /// The connection to a member has ended at `ended_at`, and a new one was refused.
    Gone { member: NodeId, ended_at: Instant },
    /// The result of a job that concerns a snapshot.
    Snapshot(SnapshotInput),
    /// An `Output::ReadValues` job has finished. If `result` is an error, some values are still
    /// missing.
    ValuesRead { read: Box<ValueRead>, result: Result<()> },
    /// An `Output::Scrub` job has finished.
    Scrubbed,
}

/// The result of a job that takes, sends or receives a snapshot. The `SnapshotHandler` handles it.
#[derive(Debug)]
pub enum SnapshotInput {
    /// The snapshot of a `TakeSnapshot` is durable. `oldest_retained` is the index of the oldest
    /// snapshot on disk.
    Taken { file: Box<SnapshotFile>, files: Arc<dyn ValueFiles>, oldest_retained: Index },
    /// The disk could not store a snapshot. `received` is the hash of the incoming snapshot that
    /// failed, or `None` if a `TakeSnapshot` failed. The log is not affected.
    Failed { received: Option<u64>, reason: String },
    /// The bytes that a `ReadChunk` requested.
    ChunkRead { to: NodeId, transfer: u64, offset: u64, bytes: Bytes },
    /// The file of a `ReadChunk` no longer exists.
    ChunkLost { to: NodeId, transfer: u64 },
    /// The staging file is open and has the first `stored_bytes` bytes of the incoming snapshot.
    Staged { hash: u64, stored_bytes: u64 },
    /// The staged snapshot lacks records. `positions` lists the next records to fetch.
    RecordsWanted { hash: u64, positions: PositionList },
    /// A staged snapshot is complete, verified and decoded. `file` describes the snapshot after it
    /// was rewritten to list the history files of this member.
    StageReady { hash: u64, file: Box<SnapshotFile>, machine: Box<StateMachine> },
    /// A staged snapshot is invalid.
    StageFailed { hash: u64, reason: String },
    /// The records of this member contradict a staged snapshot, so it must not replace them.
    Contradicted { reason: String },
    /// The records that a `ReadRecords` requested, or `None` if they currently cannot be read.
    RecordsRead { to: NodeId, request: u64, records: Option<FetchedRecords> },
}

impl From<SnapshotInput> for Input {
    fn from(input: SnapshotInput) -> Self {
        Self::Replica(ReplicaInput::Snapshot(input))
    }
}

/// An action that the event loop executes for the core.
#[derive(Debug)]
pub enum Output {
    /// Pass an envelope to the transport.
    Send { to: NodeId, lane: Lane, envelope: Bytes },
    /// Pass a probe or its answer to the transport. Nodes exchange these by address to find a
    /// cluster.
    SendTo { address: String, message: Bytes },
    /// Write to the log, in the order of tickets.
    Persist(LogWrite),
    /// Return the response to a request.
    Respond { request_id: RequestId, response: Response },
    /// Wake the callers that wait for these effects, once the state is published.
    Applied(Vec<Effect>),
    /// Wake the waiters of a managed lease that has ended.
    LeaseLost(Arc<ManagedLease>),
    /// Write a snapshot in the background, then pass [`SnapshotInput::Taken`] or
    /// [`SnapshotInput::Failed`].
    TakeSnapshot(Box<StateSnapshot>),
    /// Read part of a snapshot file, then pass [`SnapshotInput::ChunkRead`] or
    /// [`SnapshotInput::ChunkLost`].
    ReadChunk { to: NodeId, transfer: u64, index: Index, offset: u64, len: u32 },
    /// Open or create the staging file of a received snapshot, then pass [`SnapshotInput::Staged`].
    Stage(Box<SnapshotFile>),
    /// Write a chunk to the staging file, then pass [`SnapshotInput::Staged`].
    StageChunk { hash: u64, offset: u64, bytes: Bytes },
    /// Verify the staging file, and find the snapshot's records that `base` lacks. `base` is this
    /// member's own history. Then pass [`SnapshotInput::RecordsWanted`],
    /// [`SnapshotInput::StageReady`], [`SnapshotInput::Contradicted`] or
    /// [`SnapshotInput::StageFailed`].
    StageFinish { hash: u64, base: Option<Box<PinnedHistory>> },
    /// Store the next records of the staged snapshot. Then pass one of the inputs that are listed
    /// at `StageFinish`.
    StageRecords { hash: u64, records: Bytes },
    /// Read records for another member, then pass [`SnapshotInput::RecordsRead`].
    ReadRecords(Box<RecordsRead>),
    /// Run [`ValueRead::run`], and pass its result. The read must not wait for the other jobs.
    ReadValues(Box<ValueRead>),
    /// Check one part of the history files, then pass [`ReplicaInput::Scrubbed`].
    Scrub { files: Arc<dyn ValueFiles>, step: u64 },
    /// Remove the history files that no current state or snapshot needs any more.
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
    /// Record on disk that this member's data directory is an old copy, then pass
    /// `MemberInput::Marked`.
    MarkOutdated(NodeId),
    /// Record that the directory is a copy of a member that runs elsewhere. No input follows.
    MarkCopy,
    /// Record that the state of this member has diverged, then pass `MemberInput::Marked`.
    MarkDiverged(NodeId),
    /// Record that the log of this member has diverged, then pass `MemberInput::Marked`.
    MarkForked(NodeId),
    /// Remove the directory's "recently healed" marker, so that the node may heal again. To heal is
    /// to rejoin as a new member after a fault.
    ForgetHealing,
    /// Replace the data directory's files with those of a new member, then pass
    /// [`MemberInput::Created`].
    CreateMember(Box<MemberPlan>),
    /// Pass the list of the other members to the transport.
    Members(Vec<Peer>),
}

// Keep `Input` and `Output` small. Each request is moved through them several times, and moving a
// larger value would need a call of `memcpy`.
const _: () = assert!(size_of::<Input>() <= 128 && size_of::<Output>() <= 128);

/// A write to the log. The log must always be synced after it.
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

/// A response that lacks values, together with the files that contain those values.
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

    /// Returns the positions of the values that are not read yet.
    pub fn missing(&mut self) -> Vec<Position> {
        let mut missing = Vec::new();
        self.response.for_each_kv(&mut |kv| {
            if kv.lacks_value() {
                missing.push(kv.record().position());
            }
        });
        missing
    }

    /// Reads the values, and returns the report for the replica. Blocks.
    pub fn run(mut self: Box<Self>) -> Input {
        let result = self.reader.fill(&*self.files, &mut self.response);
        Input::Replica(ReplicaInput::ValuesRead { read: self, result })
    }
}

/// Another member's request for records. It includes the history files and the store from which the
/// records are read.
#[derive(Debug)]
pub struct RecordsRead {
    pub to: NodeId,
    pub request: u64,
    pub positions: PositionList,
    pub files: Option<Arc<dyn ValueFiles>>,
    pub reader: MvccReader,
    /// The maximum size of the response. Only the first record may exceed this size.
    pub max_bytes: usize,
}
