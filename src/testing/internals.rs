//! Internal items for the simulator `quorate-sim`, and the tools and benchmarks of this repository.
//!
//! They are not part of the API, and change in any release.

// The simulator is a package of its own, so that the published library contains only what a user's
// program runs. The simulator requires the exact version of the library. Unlike
// `tests/instrumented/`, it does not compile its own copy of the library's source, because the
// copy's types would differ from those in a user's program. Only the simulated disk is in the
// library, because the library's unit tests need it and cannot import `quorate-sim`.
//
// Items that are `pub` in a private module are simply re-exported here. A `pub(crate)` method or
// field of a public type cannot be re-exported, so this module wraps it in a function or a trait.

pub use crate::admin::live::AdminRequest;
pub use crate::admin::view::query_state;
pub use crate::base::codec::{ByteReader, Encode, byte_strings, checksum, decode_all, put_bytes};
pub use crate::base::entry::{
    ConfState, Entry, EntryKind, HardState, LogPosition, Section, SnapshotMetadata,
};
pub use crate::base::format::trial::{NEXT_RELEASE, TRIAL_FORMAT};
pub use crate::base::ids::{BootId, Incarnation};
pub use crate::base::members::{ClusterView, ViewMember};
pub use crate::base::role_records::RoleRecords;
pub use crate::base::time::{Instant, nanos};
pub use crate::client::backend::{Client, ClientHost};
pub use crate::client::frame::{
    ClientFrame, LinkIdentity, MemberFrame, MemberMessage, RelayedWrite, encode_lookup,
};
pub use crate::client::stream::{ACKNOWLEDGE_ALL, LinkStream, MAX_WINDOW_BYTES, whole_frame};
pub use crate::cluster::consensus::{Consensus, ConsensusInit, ConsensusRole, Ticket};
pub use crate::cluster::envelope::{
    Envelope, EnvelopeAddress, EnvelopeBody, HEADER_BYTES, TransferStage, decode_if_entries,
    decode_if_rare, is_about_members,
};
pub use crate::cluster::io::{DiskInput, Input, LogWrite, Output, ReplicaInput, SnapshotInput};
pub use crate::cluster::lifecycle::Core;
pub use crate::cluster::members::{
    AcknowledgedEntry, Answer, Contact, Hello, HelloReply, JoinRequest, MemberInput, MemberPlan,
    NodeReport, OldData, OldFiles, Probe, SearchInput, SearchMessage, SecretSeed, Verdict,
};
pub use crate::cluster::replication::inspect::{
    BoundedSize, RepairCounts, ReplicaView, RetainedLog,
};
pub use crate::cluster::replication::{CoreCounters, MemberIdentity};
pub use crate::config::{MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES, TICKS_PER_HEARTBEAT};
pub use crate::error::ErrorKind;
pub use crate::mvcc::watch::{
    CursorOutput, EventCursor, Notifier, NotifyBudget, ReadStep, WatchHub, WatchSource, WatchSpec,
};
pub use crate::mvcc::{
    EventFilter, GcLimits, LongRead, Mvcc, MvccReader, Position, Query, RangePage, RangeScan,
    RangeSet, Record, RevisionBounds, RevisionPin,
};
pub use crate::node::driver::{
    Driver, LogStorage, MAX_SNAPSHOT_JOBS, Mailbox, OpenedMember, SnapshotWorker, create,
    restore_backup, restore_snapshot, snapshot_head, stuck_worker_error,
};
pub use crate::requests::leases::managed::holds::SHARED_SESSION_IDLE_TIME;
pub use crate::requests::{
    Backend, BackendInfo, ChangeWait, ChunkQuery, Freshness, InitialData, Limits, LocalData,
    Lookup, Request, Response, Scheduler, Submission, SubmitMode, control, read, wait, write,
};
pub use crate::requests::{CallerState, ManagedLease, PendingDeletion, deadline};
pub use crate::state_machine::lease::{Lease, LeaseFilter, MAX_TTL_MS};
pub use crate::state_machine::queue::{
    ClaimCommand, ClaimRef, ClaimResponse, ClaimedJob, FailureRecord, JobAck, JobChange,
    JobCommand, JobEffect, JobEnding, JobRecord, JobResponse, KeyCondition, KeyTerms, NewJob,
    OutcomeRecord, RetryPolicy, SlotOffer, SlotsRecord, StartRecord, VALUE_LOST, WorkerRecord,
};
pub use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, ExtendedPutCommand, OpCommand,
    OpCommandResponse, PutCommand, TxnCommand, TxnCommandResponse,
};
pub use crate::state_machine::{
    AllowedSender, Announcement, Command, CommandResponse, EncodedCommand, Genesis, InviteCommand,
    MAX_CHANGES, Member, MemberChange, MemberRejection, Membership, Origin, StateMachine,
    StateSnapshot, decode_command, header_format, raised_format, set_header, set_origin,
};
pub use crate::state_machine::{
    Attempt, EntryRole, KeyAge, QueueSummary, QueuedKeys, Turn, TurnQuery,
};
pub use crate::state_machine::{
    COMMAND_HEADER_BYTES, ChosenOrigin, ClientStamp, KeyIdentity, MAX_ORIGINS, MachineLimits,
    Rejection, Restriction, decode_proposal, decode_request, decode_sections,
};
pub use crate::storage::{
    DirLock, InitialContents, InitialSnapshot, LogRoom, OpenedStorage, SnapshotFileId,
    SnapshotHeader, StorageOptions, WalStats, open_with_entries as open_storage,
};
pub use crate::testing::effort::{is_full_effort, repetitions, sample};
pub use crate::testing::reload::{empty_history, reload, save_records};
pub use crate::testing::{rng, simulated_disk as disk};

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::queue::{Enqueue, Queue};
use crate::{Backup, Call, Config, Error, KeyValue, NodeId, Result, Session, Store, Vfs};

/// Private methods of public types. Import the traits to call them.
pub trait ErrorInternals {
    fn io(message: impl Into<String>, cause: std::io::Error) -> Error {
        Error::io(message, cause)
    }

    fn halted(cause: &Arc<Error>) -> Error {
        Error::halted(cause)
    }
}

impl ErrorInternals for Error {}

pub fn key_value(record: Record) -> KeyValue {
    KeyValue::new(record)
}

pub fn save_backup(
    vfs: &dyn Vfs,
    path: &Path,
    incarnation: Incarnation,
    snapshot: &StateSnapshot,
) -> Result<Backup> {
    Backup::save(vfs, path, incarnation, snapshot, || {})
}

pub trait StoreInternals {
    fn new(backend: Arc<dyn Backend>) -> Store {
        Store::new(backend)
    }

    fn to_backend(&self) -> Arc<dyn Backend>;
}

impl StoreInternals for Store {
    fn to_backend(&self) -> Arc<dyn Backend> {
        self.clone_backend()
    }
}

pub trait SessionInternals {
    fn managed_lease(&self) -> &Arc<ManagedLease>;
}

impl SessionInternals for Session {
    fn managed_lease(&self) -> &Arc<ManagedLease> {
        Self::managed_lease(self)
    }
}

pub fn transfer_leader(backend: &Arc<dyn Backend>, to: NodeId) -> Call<()> {
    crate::api::transfer_leader(&Store::new(Arc::clone(backend)), to)
}

pub fn bootstrap(backend: &Arc<dyn Backend>, backup: Option<PathBuf>) -> Call<()> {
    let data = InitialData { backup, ..InitialData::default() };
    crate::api::bootstrap(&Store::new(Arc::clone(backend)), Ok(data))
}

/// Puts a key on one member only, as a bug would.
pub fn corrupt_state(node: &crate::Node, key: &[u8], value: &[u8]) {
    node.corrupt_state(key, value);
}

/// Returns a queue that passes its values through `decode`, as a typed queue does. `decode` can
/// reject a value.
pub fn with_decoder(queue: &Queue, decode: fn(&[u8]) -> Result<Box<[u8]>>) -> Queue {
    queue.with_decoder(decode)
}

/// Makes an enqueue depend on the other jobs of its ordering key, as a schedule does.
pub fn with_key_terms(enqueue: Enqueue, terms: KeyTerms) -> Enqueue {
    enqueue.with_key_terms(terms)
}

/// Like `Enqueue::at`, for a process whose wall clock shows `now`.
pub fn starting_at(
    enqueue: Enqueue,
    time: std::time::SystemTime,
    now: std::time::SystemTime,
) -> Enqueue {
    enqueue.starting_at(time, now)
}

/// Returns the clock that a runner of schedules on `store` derives from a wall clock. Both clocks
/// return milliseconds since the Unix epoch.
pub fn runner_clock<F: Fn() -> u64 + Send + Sync + 'static>(
    store: &crate::Store,
    wall_clock: F,
) -> impl Fn() -> u64 + Send + Sync + use<F> {
    use crate::base::wall_clock::{WallClock, to_system_time};

    let wall_clock = WallClock::new(move || to_system_time(wall_clock()));
    let clock = crate::coordination::without_jumps(store, wall_clock);
    move || clock.now()
}

/// Decodes a schedule's stored record. The result lacks the schedule's name.
pub fn decode_schedule(record: bytes::Bytes) -> Option<crate::schedule::ScheduleInfo> {
    crate::schedule::ScheduleInfo::decode(record)
}

pub fn client_server(backend: &Arc<dyn Backend>) -> crate::client::ClientServer {
    let token = crate::config::ANY_TOKEN;
    crate::client::ClientServer::new(Arc::clone(backend), token, None, Arc::default())
}

pub fn members(backend: &Arc<dyn Backend>) -> crate::members::Members {
    crate::members::Members::new(Store::new(Arc::clone(backend)))
}

/// Announces a stop, as [`Node::begin_stop`](crate::Node::begin_stop) does.
pub fn begin_stop(backend: &Arc<dyn Backend>) {
    crate::api::begin_stop(&Store::new(Arc::clone(backend)));
}

/// Returns how long [`Node::close`](crate::Node::close) waits for guards, or `None` if it does not.
pub fn guard_grace(backend: &Arc<dyn Backend>, timeout: Duration) -> Option<Duration> {
    crate::node::closing::guard_grace(&**backend, timeout)
}

/// Asks the guards of a node to finish, as the close of a stopping node does.
pub fn stop_guards(backend: &Arc<dyn Backend>, grace: Duration) -> Call<()> {
    Call::new(&Store::new(Arc::clone(backend)), async move |context| {
        crate::api::finish_guards(&context.store, grace).await;
        Ok(())
    })
}

/// Ends the sessions of a node, as [`Node::close`](crate::Node::close) does, without waiting.
pub fn end_sessions(backend: &Arc<dyn Backend>) -> Result<()> {
    Store::new(Arc::clone(backend)).start(control::EndSessions, Duration::MAX)?;
    Ok(())
}

/// Performs the part of [`Node::close`](crate::Node::close) that affects the other members:
/// transfers the leadership to `successor`, if given, and ends the node's sessions.
pub async fn drain(backend: Arc<dyn Backend>, successor: Option<NodeId>, timeout: Duration) {
    let store = Store::new(Arc::clone(&backend));
    for (request, deadline) in crate::node::closing::drain_steps(&*backend, successor, timeout) {
        let timeout = deadline.since(backend.now());
        let call =
            Call::new(&store, async move |context| context.store.start(request, timeout)?.await);
        // As in `Node::close`, the next step follows even if this one fails.
        let _ = call.waits_until("the node was drained").timeout(timeout).await;
    }
}

/// Removes the member of a node, as [`Node::leave`](crate::Node::leave) does, but leaves the node
/// open.
pub async fn leave(backend: Arc<dyn Backend>, timeout: Duration) -> Result<()> {
    end_sessions(&backend)?;
    match Store::new(backend).start(write::Leave, timeout)?.await {
        Err(error) if error.is_removed() => Ok(()),
        result => result.map(drop),
    }
}

/// The settings of a [`Config`], and the values that the library derives from them.
pub struct Settings {
    pub name: String,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub address: Option<String>,
    pub seeds: Vec<String>,
    pub voters: usize,
    pub may_vote: bool,
    pub autopilot: bool,
    pub bootstrap_if_all_empty: bool,
    pub formats: crate::FormatRange,
    pub max_format: Option<u8>,
    pub agreed_formats: crate::FormatRange,
    pub tick: Duration,
    pub election_ticks: usize,
    pub election_timeout: Duration,
    pub request_timeout: Duration,
    pub max_append_bytes: usize,
    pub max_message_bytes: usize,
    pub max_request_bytes: usize,
    pub max_received_bytes: usize,
}

impl Settings {
    pub fn new(config: &Config) -> Self {
        Self {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            wal_dir: config.effective_wal_dir(),
            address: config.address.clone(),
            seeds: config.seeds.clone(),
            voters: config.effective_voters(),
            may_vote: config.may_vote,
            autopilot: config.autopilot,
            bootstrap_if_all_empty: config.bootstrap_if_all_empty,
            formats: config.formats,
            max_format: config.max_format,
            agreed_formats: config.agreed_formats(),
            tick: config.tick(),
            election_ticks: config.election_ticks(),
            election_timeout: config.election_timeout,
            request_timeout: config.effective_request_timeout(),
            max_append_bytes: config.max_append_bytes(),
            max_message_bytes: config.max_message_bytes,
            max_request_bytes: config.effective_max_request_bytes(),
            max_received_bytes: config.max_received_bytes(),
        }
    }
}

/// Opens a member without threads.
pub fn open_with_limits(
    config: &Config,
    now: Instant,
    limits: MachineLimits,
    seed: SecretSeed,
) -> Result<OpenedMember> {
    crate::node::driver::open(config, now, limits, crate::storage::read_in_turn, seed)
}

pub fn with_name(config: Config, name: String) -> Config {
    Config { name, ..config }
}

pub fn with_data_dir(config: Config, data_dir: PathBuf) -> Config {
    Config { data_dir, ..config }
}

/// Returns a configuration whose node behaves like a release that supports only `formats`.
pub fn with_formats(config: crate::Config, formats: crate::FormatRange) -> crate::Config {
    crate::Config { formats, ..config }
}

/// Returns a configuration in which each minute before the rise of the format takes `minute`.
pub fn with_rise_minute(config: crate::Config, minute: Duration) -> crate::Config {
    crate::Config { rise_minute: minute, ..config }
}

/// Returns whether a member has announced the whole hour before the rise of the format.
pub fn has_served(member: &Member) -> bool {
    member.served_minutes() >= crate::cluster::members::RISE_MINUTES
}

/// Returns a configuration whose buffers follow a budget below the least `memory_bytes`.
pub fn with_buffer_budget(config: crate::Config, bytes: u64) -> crate::Config {
    crate::Config { test_buffer_bytes: Some(bytes), ..config }
}
