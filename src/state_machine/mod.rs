//! The replicated state machine: what each log entry does to the state.
//!
//! Every member applies the same entries in the same order to its own [`StateMachine`]. `apply` is
//! a pure function of the state and the entry, so the states of all members stay equal. A member
//! that starts from a state snapshot and applies the remaining entries ends in the same state as a
//! member that applied every entry. `apply` reads no clock, no random number, and nothing else that
//! can differ between members. A condition that can change while a proposal is in flight (does the
//! lease exist? is the revision compacted?) is checked when the entry is applied, not when it is
//! proposed.
//!
//! # Example
//!
//! Three members start with an empty store at revision 1. Node 2 proposes a put, gets no response
//! for a while and sends the proposal again. Both copies reach the log.
//!
//! ```text
//!   index  entry                          response             store          dedup windows
//!     1    (the initial state)                                 revision 1
//!     2    empty: a new leader's first    empty                revision 1
//!     3    from 2, boot 1, #1: put a      put at revision 2    a  2/2 v1      2: #1 put at 2
//!     4    from 2, boot 1, #1: put a      put at revision 2    (unchanged)    (unchanged)
//!     5    from 3, boot 1, #1: compact 9  rejected: future     (unchanged)    3: #1 rejected
//!     6    from 2, boot 2, #1: put a      put at revision 3    a  2/3 v2      2: #1 put at 3
//!     7    from 2, boot 1, #2: delete a   superseded           (unchanged)    (unchanged)
//! ```
//!
//! `boot 1, #1` is the first proposal that a node made after its first start. `a  2/3 v2` is the
//! key `a` with create revision 2, modification revision 3 and version 2.
//!
//! - Entry 4 is a repeat. Its response comes from the dedup window of node 2, which records the
//!   responses to its latest proposals (`dedup.rs`). Nothing changes.
//! - Entry 5 is rejected on all members, because revision 9 does not exist yet. A rejected command
//!   creates no revision.
//! - Entry 6 is from boot 2, so node 2 has restarted. Entry 7 was proposed before the restart. It
//!   arrives too late and is never applied.
//!
//! The script `tests/scripts/state_machine/example` runs this example.
//!
//! # Invariants
//!
//! 1. Entries are applied in the order of their indexes, without gaps. Any other entry is an error.
//! 2. A proposal is applied at most once, and creates at most one revision. A claim instead creates
//!    one for each job. A tick advances the clock of the leases: it creates one revision for each
//!    expired lease that has keys, and one for the jobs whose deadlines have passed. Each job that
//!    an entry then hands to a worker has a revision of its own.
//! 3. A member is permanently bound to one data directory (`members/mod.rs`). A random id, the
//!    incarnation, identifies the directory. Proposals from another directory under the same member
//!    id are rejected.
//! 4. A dedup window exists only for a member, and only for the incarnation that it is bound to.
//! 5. If a live key names a lease, the lease exists and the key is attached to it (`lease.rs`).
//! 6. A state snapshot contains everything that a later `apply` depends on (`state_snapshot.rs`).
//! 7. An entry makes at most [`MAX_CHANGES`] changes to the store, plus the few changes needed to
//!    complete a job's state transition. An entry examines a limited number of keys.
//! 8. A write of a client is applied at most once, whichever members propose it
//!    (`client_origins.rs`). The exception is a renewal of leases.
//!
//! # Errors
//!
//! A result that is the same on every member is a [`CommandResponse`], rejections included. An
//! error concerns this member only: an entry is out of order, or a committed command cannot be
//! decoded, because a newer version wrote it or the disk corrupted it. If the member continued, its
//! state would diverge, so the node halts.
//!
//! # Limitations
//!
//! The quota is not replicated; `requests/quota.rs` explains why.

mod attempt;
mod attributes;
mod backup;
mod client_origins;
mod client_sessions;
mod clock;
mod command;
mod command_response;
mod cost;
mod dedup;
mod effect;
mod execute;
mod expired_holders;
mod fingerprint;
mod grace;
mod holder_keys;
pub mod lease;
mod lease_keys;
mod members;
mod needed_values;
mod processes;
pub mod queue;
pub mod reserved;
mod response_codec;
mod restore;
mod restriction;
mod schedules;
mod state_snapshot;
#[cfg(test)]
mod tests;
pub mod txn;
mod unfinished;
mod versions;
mod wait_queues;

use std::fmt;
use std::sync::Arc;

pub use attempt::{Attempt, AttemptOutcome, QueuedKeys, TransactAttempt};
pub use attributes::{
    AttributeChanges, AttributeTable, AttributesVersion, check_attribute_changes,
};
pub use backup::{BackupHead, BackupLease, BackupVersion};
pub use client_origins::{
    ChosenOrigin, ClientWrite, MAX_CLIENT_WINDOW, MAX_ORIGINS, client_window,
};
pub use client_sessions::{ClientIdentity, GrantingClient, join_address};
#[cfg(test)]
pub use clock::LeaseClock;
pub use clock::TickDemand;
pub(crate) use command::keyless_command;
pub use command::{
    AllowedSender, Command, CommandProperties, CommandPurpose, DecodedCommand, EncodedCommand,
    MAX_RENEWALS, MAX_URGENT_BYTES, Origin, decode_command, decode_entry, decode_proposal,
    decode_request, downgrade, header_format, header_origin, put_key_hint, raised_format,
    set_header, without_header,
};
#[cfg(any(test, feature = "internals"))]
pub use command::{COMMAND_HEADER_BYTES, set_origin};
pub use command_response::{CommandResponse, Rejection};
pub use cost::{SMALL_WRITE_BYTES, STEP_COST};
pub use dedup::MAX_WINDOW;
pub use effect::Effect;
use effect::EffectLog;
pub use expired_holders::ExpiredHolder;
pub use holder_keys::{KeyAge, SHARD_COUNT_KEY, entry_member, is_entry_name, is_holder_key};
pub use lease_keys::LeaseKeys;
pub use members::{
    Announcement, Candidacy, InviteCommand, Member, MemberChange, MemberRejection, Membership,
    PendingChange, StopStage, check_joining,
};
pub use needed_values::StubSearch;
pub use processes::LeaseProcess;
pub use restriction::{ClientStamp, KeyIdentity, Restriction};
pub use state_snapshot::{SnapshotHead, StateSnapshot, decode_sections, encode_sections};
pub use unfinished::{KEYS_PER_CHANGE, MAX_CHANGES};
pub use versions::{
    join_versions, served_minutes, split_versions, version_scope, with_served_minutes,
};
pub use wait_queues::{
    EntryChange, EntryRole, PRIORITY_MARKER, QueueBusy, QueueSummary, Sharing, Turn, TurnQuery,
    entry_priority, entry_suffix, is_reader, queue_directory,
};

use crate::base::codec::impl_encode;
use crate::base::entry::{ConfState, Entry, EntryKind, SnapshotMetadata};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, ClusterId, Index, NodeId, Revision, Term};
use crate::error::{Error, Result};
use crate::mvcc::{GcLimits, KeyValue, Mvcc, MvccReader, ValueFiles};
use client_origins::ClientOrigins;
use dedup::DedupWindows;
use execute::ProposalEntry;
use lease::LeaseTable;
use queue::JobIndex;
use schedules::ScheduleIndex;
use txn::StubValues;
use unfinished::{CommandProgress, UnfinishedCommand};

/// The initial state of a new cluster. The default is for a member that has no state yet.
#[derive(Clone, Debug, Default)]
pub struct Genesis {
    pub format: Format,
    pub cluster: ClusterId,
    pub members: Vec<Member>,
    /// Index 1, term 1, and a configuration that contains exactly `members`.
    pub metadata: SnapshotMetadata,
    pub target_voters: usize,
    /// The first [secret](crate::base::members::ClusterView::secrets).
    pub secret: u64,
}

/// The limits of a state machine. They must be equal on all members. Only tests lower them.
#[derive(Clone, Copy, Debug)]
pub struct MachineLimits {
    /// The maximum number of changes that one entry makes.
    pub max_changes: usize,
    /// The maximum number of client origins (dedup windows of clients), at least 2.
    pub max_origins: usize,
    /// The formats that the program supports. This member halts if the cluster raises its format
    /// beyond them.
    ///
    /// Unlike the other limits, this range can differ between members.
    pub formats: FormatRange,
}

#[cfg(any(test, feature = "internals"))]
impl MachineLimits {
    pub fn with_max_changes(max_changes: usize) -> Self {
        Self { max_changes, ..Self::default() }
    }
}

impl Default for MachineLimits {
    fn default() -> Self {
        Self { max_changes: MAX_CHANGES, max_origins: MAX_ORIGINS, formats: FormatRange::READABLE }
    }
}

/// The replicated state of one member. See the module documentation.
pub struct StateMachine {
    state: MachineState,
    mvcc: Mvcc,
    jobs: JobIndex,
    schedules: ScheduleIndex,
    /// This node's id and boot.
    ///
    /// If set, `apply` skips the reads and the response of a transaction that another member or
    /// boot made for itself. No caller on this node waits for such a transaction. Nothing is
    /// skipped for clients' transactions. This affects only what `apply` returns.
    respond_to: Option<(NodeId, BootId)>,
    /// A command with too many changes for one entry. The next entries continue it.
    unfinished: Option<UnfinishedCommand>,
    limits: MachineLimits,
    /// Old key versions that a finished multi-step command no longer needs. GC steps free them
    /// gradually, because freeing all at once would delay other entries.
    discarded: Vec<KeyValue>,
    /// The number of keys that the current entry has examined on this member.
    examined: usize,
    /// The number of small entries that have changed the store, since this member has started.
    small_writes: u64,
    attributes_version: AttributesVersion,
    /// Tracks which values the next entry needs from disk, and the comparison results for the
    /// values that have been read so far.
    values: StubValues,
    /// Whether values were read from disk for the next entry. If so, no value is evicted from
    /// memory until that entry is applied.
    keeps_values: bool,
    /// The effects of the current entry, apart from those on wait queues and jobs.
    effects: EffectLog,
    /// See [`StateMachine::set_reporting`].
    is_reporting: bool,
}

/// The replicated state except the store.
struct MachineState {
    /// The cluster's format. It determines how the other fields are encoded, so it is stored first.
    format: Format,
    cluster: ClusterId,
    /// The position of the last applied entry, and the configuration as of that entry.
    metadata: SnapshotMetadata,
    /// The member list. It includes every member of the configuration in `metadata`.
    members: Membership,
    windows: DedupWindows,
    leases: LeaseTable,
    attributes: AttributeTable,
    clients: ClientOrigins,
}

impl_encode!(struct MachineState {
    cluster, metadata, members, windows, leases, attributes, clients; skip format
});

/// The result of applying one entry.
#[derive(Debug)]
pub struct AppliedEntry {
    /// The proposal that `response` belongs to. This is the entry's own proposal, or an earlier
    /// proposal that the entry has completed. `None` if no member waits for a response.
    pub origin: Option<Origin>,
    /// The client write that `response` belongs to, if the client's dedup window accepted the
    /// write.
    pub client: Option<ClientWrite>,
    pub response: CommandResponse,
    /// Whether the members compare their states at this entry.
    pub starts_state_check: bool,
    /// The number of keys that the entry has examined on this member.
    pub examined_keys: usize,
    pub effects: Vec<Effect>,
}

impl AppliedEntry {
    fn new(origin: Option<Origin>, response: CommandResponse) -> Self {
        Self {
            origin,
            client: None,
            response,
            starts_state_check: false,
            examined_keys: 0,
            effects: Vec::new(),
        }
    }
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

impl StateMachine {
    /// Creates the initial state: an empty store at revision 1.
    pub fn new(genesis: Genesis) -> Self {
        let members = Membership::from_genesis(&genesis);
        let Genesis { format, cluster, metadata, .. } = genesis;
        let state = MachineState {
            format,
            cluster,
            metadata,
            members,
            windows: DedupWindows::default(),
            leases: LeaseTable::default(),
            attributes: AttributeTable::default(),
            clients: ClientOrigins::default(),
        };
        Self::from_parts(state, Mvcc::new())
    }

    fn from_parts(state: MachineState, mvcc: Mvcc) -> Self {
        Self {
            state,
            mvcc,
            jobs: JobIndex::default(),
            schedules: ScheduleIndex::default(),
            respond_to: None,
            unfinished: None,
            limits: MachineLimits::default(),
            discarded: Vec::new(),
            examined: 0,
            small_writes: 0,
            attributes_version: AttributesVersion::default(),
            values: StubValues::default(),
            keeps_values: false,
            effects: EffectLog::default(),
            is_reporting: false,
        }
    }

    pub fn set_limits(&mut self, limits: MachineLimits) {
        self.limits = limits;
    }

    /// Makes `apply` skip a transaction's reads and its response, unless the transaction comes from
    /// this `node` and `boot`.
    ///
    /// Nothing is skipped for the transactions of clients.
    pub fn respond_only_to(&mut self, node: NodeId, boot: BootId) {
        self.respond_to = Some((node, boot));
    }

    /// Sets the history files, after a snapshot of this state has become durable.
    pub fn set_files(&mut self, files: Arc<dyn ValueFiles>) {
        self.mvcc.set_files(files);
    }

    /// Raises the revision of a new cluster above `revision`, unless it is already higher.
    pub fn begin_above(&mut self, revision: Revision) -> Result<()> {
        match revision.get().checked_sub(self.mvcc.revision().get()) {
            Some(distance) => self.mvcc.skip_revisions(distance + 1),
            None => Ok(()),
        }
    }

    /// Applies a committed entry. Readers see its changes after [`StateMachine::publish`].
    ///
    /// The caller must first provide all [values](Self::missing_values) that the entry needs.
    ///
    /// # Errors
    ///
    /// Fails if this member cannot apply the entry, for example because it cannot decode the
    /// command. The node must then halt, and not use the state machine again: see the module
    /// documentation.
    pub fn apply(&mut self, entry: &Entry) -> Result<AppliedEntry> {
        self.check_order(entry, EntryKind::Normal)?;
        self.examined = 0;
        self.effect_logs().into_iter().for_each(EffectLog::begin);
        let mut applied = if entry.data.is_empty() {
            AppliedEntry::new(None, CommandResponse::Empty)
        } else {
            let (origin, DecodedCommand { command, properties, restriction }) =
                decode_committed(entry, self.state.format)?;
            match command {
                Command::Continue => self.continue_command(entry.index)?,
                Command::WallTime { time } => self.reach_wall_time(time),
                Command::CheckState => AppliedEntry {
                    starts_state_check: true,
                    ..AppliedEntry::new(None, CommandResponse::Empty)
                },
                Command::Padding { .. } => AppliedEntry::new(None, CommandResponse::Empty),
                Command::FinishChange { requested_at, refusal, secret } => self.finish_change(
                    requested_at,
                    refusal.map(|refusal| *refusal),
                    secret,
                    entry.index,
                ),
                command => self.execute_once(
                    &ProposalEntry { entry, origin, properties, restriction },
                    command,
                )?,
            }
        };
        self.state.leases.remove_abandoned();
        self.publish_allowance();
        if std::mem::take(&mut self.keeps_values) {
            self.values = StubValues::default();
        }
        self.set_applied(entry.index, entry.term);
        applied.examined_keys = self.examined;
        for log in self.effect_logs() {
            log.end(&mut applied.effects);
        }
        Ok(applied)
    }

    fn effect_logs(&mut self) -> [&mut EffectLog; 3] {
        [&mut self.effects, &mut self.state.leases.wait_queues.effects, &mut self.jobs.effects]
    }

    /// Sets the time since the last tick, for the next entries. It affects only `wait_queues.rs`.
    pub fn set_time_since_tick(&mut self, elapsed_ms: u64) {
        let leases = &mut self.state.leases;
        leases.wait_queues.set_clock(leases.clock().now.saturating_add(elapsed_ms));
    }

    pub fn small_writes(&self) -> u64 {
        self.small_writes
    }

    /// Makes everything applied so far visible to readers. Called once per batch of entries.
    pub fn publish(&mut self) {
        self.mvcc.publish();
    }

    fn publish_allowance(&mut self) {
        self.mvcc.set_allowance(self.jobs.unused_allowance());
    }

    /// Removes some compacted records from memory. Returns whether more can be removed now.
    ///
    /// This does not affect the replicated state: responses, state snapshots and hashes do not
    /// depend on when or whether it is called.
    pub fn collect_garbage(&mut self, pace: GcLimits) -> bool {
        if !self.discarded.is_empty() {
            self.discarded.truncate(self.discarded.len().saturating_sub(pace.work));
            if self.discarded.is_empty() {
                self.discarded.shrink_to_fit();
            }
            return true;
        }
        self.mvcc.collect_garbage(pace)
    }

    /// Returns the number of records written since the last call.
    pub fn take_written_records(&mut self) -> usize {
        self.mvcc.take_written()
    }

    /// Replaces the state with one restored from the leader's snapshot, and returns the old state.
    ///
    /// Existing readers stay valid. Each read sees the old state or the new one, never a mix.
    /// Freeing the old state takes time, so drop it on a thread that no request waits for.
    pub fn replace(&mut self, other: Self) -> Self {
        self.attributes_version.increase();
        self.values = StubValues::default();
        self.keeps_values = false;
        let state = std::mem::replace(&mut self.state, other.state);
        Self {
            jobs: std::mem::replace(&mut self.jobs, other.jobs),
            schedules: std::mem::replace(&mut self.schedules, other.schedules),
            unfinished: std::mem::replace(&mut self.unfinished, other.unfinished),
            discarded: std::mem::take(&mut self.discarded),
            ..Self::from_parts(state, self.mvcc.replace(other.mvcc))
        }
    }

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (Index, Term) {
        (self.state.metadata.index, self.state.metadata.term)
    }

    fn set_applied(&mut self, index: Index, term: Term) {
        self.state.metadata.index = index;
        self.state.metadata.term = term;
    }

    pub fn format(&self) -> Format {
        self.state.format
    }

    pub fn conf(&self) -> &ConfState {
        &self.state.metadata.conf
    }

    pub fn members(&self) -> &Membership {
        &self.state.members
    }

    pub fn leases(&self) -> &LeaseTable {
        &self.state.leases
    }

    pub fn jobs(&self) -> &JobIndex {
        &self.jobs
    }

    pub(crate) fn schedules(&self) -> &ScheduleIndex {
        &self.schedules
    }

    pub fn jobs_mut(&mut self) -> &mut JobIndex {
        &mut self.jobs
    }

    /// Returns whether a command that takes several log entries has begun, and has not ended.
    pub fn has_unfinished_command(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns the state from which the leader decides when to propose the next tick.
    pub fn tick_demand(&self) -> TickDemand {
        let leases = &self.state.leases;
        let deadline = self.jobs.next_due(leases.clock().now);
        // Ignore job deadlines while a command is unfinished, because a tick changes no job then.
        let job_due = deadline.filter(|_| self.unfinished.is_none());
        TickDemand {
            clock: leases.clock(),
            is_running: !leases.is_empty() || deadline.is_some() || self.jobs.has_jobs(),
            next_due: leases.next_expiry().into_iter().chain(job_due).min(),
        }
    }

    pub fn attributes(&self) -> &AttributeTable {
        &self.state.attributes
    }

    pub fn attributes_version(&self) -> &AttributesVersion {
        &self.attributes_version
    }

    /// Returns the index of the entry that ran the unfinished command's latest step.
    ///
    /// Returns `None` if no command is unfinished. While a command is unfinished, the leader must
    /// propose [`Command::Continue`].
    pub fn unfinished_since(&self) -> Option<Index> {
        self.unfinished.as_ref().map(|command| command.progress.last_step)
    }

    pub fn mvcc(&self) -> &Mvcc {
        &self.mvcc
    }

    pub fn reader(&self) -> MvccReader {
        self.mvcc.reader()
    }

    /// Returns the recorded response to a proposal, or `None` if the proposal can still be applied.
    ///
    /// A node calls this for its pending proposals when it installs a snapshot, because the
    /// snapshot replaces the log entries that may contain them.
    pub fn recorded_response(
        &self,
        node: NodeId,
        boot: BootId,
        sequence: u64,
    ) -> Option<CommandResponse> {
        self.state.windows.recorded_response(node, boot, sequence)
    }

    /// Takes a snapshot of the whole state as it is now.
    ///
    /// This is cheap: the records and the leases stay shared with this state. They are serialized
    /// when the snapshot is read, on the thread that reads it.
    pub fn snapshot(&self) -> StateSnapshot {
        StateSnapshot::new(self)
    }

    /// Returns a checksum of the whole state, equal on members that applied the same entries.
    ///
    /// This reads the whole state, so a node calls [`StateSnapshot::hash`] on another thread
    /// instead.
    #[cfg(any(test, feature = "internals"))]
    pub fn hash(&self) -> u32 {
        self.snapshot().hash()
    }

    /// Returns the number of dedup windows and the length of the longest one.
    #[cfg(any(test, feature = "internals"))]
    pub fn dedup_stats(&self) -> (usize, usize) {
        let lengths = self.state.windows.iter().map(|(_, window)| window.responses.slots.len());
        (self.state.windows.iter().len(), lengths.max().unwrap_or(0))
    }

    /// Returns the number of client origins and the length of their longest window.
    #[cfg(any(test, feature = "internals"))]
    pub fn client_stats(&self) -> (usize, usize) {
        let lengths = self.state.clients.iter().map(|(_, origin)| origin.responses.slots.len());
        (self.state.clients.iter().len(), lengths.max().unwrap_or(0))
    }

    /// Checks that `entry` has the next index and the given `kind`, and that the term has not
    /// decreased.
    fn check_order(&self, entry: &Entry, kind: EntryKind) -> Result<()> {
        let (index, term) = self.applied();
        if entry.index != index.next() {
            return Err(Error::corrupt(format!(
                "unexpected log entry {}: the last applied entry is {index}, the next one is {}",
                entry.index,
                index.next()
            )));
        }
        if entry.term < term {
            return Err(Error::corrupt(format!(
                "log entry {} has term {}, but the entry before it has term {term}",
                entry.index, entry.term
            )));
        }
        if entry.kind != kind {
            return Err(Error::corrupt(format!(
                "log entry {} has kind {:?} instead of {kind:?}",
                entry.index, entry.kind
            )));
        }
        Ok(())
    }
}

/// Decodes the command of an entry, and fails if its format is newer than that of the cluster.
///
/// An older format is valid, because the command may have been proposed before the cluster's format
/// was raised.
fn decode_committed(entry: &Entry, format: Format) -> Result<(Origin, DecodedCommand)> {
    if let Some(found) = header_format(&entry.data).filter(|found| *found > format) {
        let text = format!("the command in log entry {} has format {found}", entry.index);
        return Err(Error::corrupt(format!("{text}, but the cluster has format {format}")));
    }
    decode_entry(entry.data.clone()).map_err(|cause| {
        let text = format!("cannot decode the command in log entry {}", entry.index);
        Error::corrupt(text).because(cause)
    })
}
