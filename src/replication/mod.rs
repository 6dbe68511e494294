//! The replica: one member of the cluster as a state machine without I/O.
//!
//! A [`Replica`] owns the Raft state and the store's state, but starts no thread and reads no
//! clock. The event loop (`src/node/driver`), or a simulator in tests, passes events to it as
//! [`Input`]s and executes the [`Output`]s that it returns.
//!
//! ```text
//!            Write, Read, Deliver, Persisted, Time ...
//!                              │ handle(now, input)
//!  ┌───────────────────────────▼──────────────────────────────┐
//!  │ inbound     checks of the envelopes from other members   │
//!  │ members     admission of this node, changes of members   │
//!  │ writes      pending writes of this node                  │
//!  │ reads       read rounds for linearizable reads           │
//!  │ leases      lease clock, keep-alives, managed leases     │
//!  │ snapshots   taking snapshots, transfers between members  │
//!  │ values      reads of values that are not in memory       │
//!  │ repair      scrub, and repair of damaged history files   │
//!  │ checks      comparisons of the state with other members  │
//!  │ log_cache   how long applied entries stay in memory      │
//!  │ retention   automatic compaction                         │
//!  │ leadership  transfers of the leadership                  │
//!  │ disk        slow and full disks                          │
//!  │ consensus   the raft crate and its checks  ──► effects   │
//!  │ apply       applies committed entries      ◄──┘          │
//!  └───────────────────────────┬──────────────────────────────┘
//!                              │ poll()
//!            Send, Persist, Respond, TakeSnapshot ...
//! ```
//!
//! Each component owns its state. All of them write their outputs into the one queue of the shared
//! [`Context`], which also contains the settings, the time, the role and the peers. Work that spans
//! several components has a handler, which borrows only the ones that it needs. `Replica` passes
//! inputs and results from one component or handler to another.
//!
//! The caller calls `handle` for each queued input, then `poll` until it returns `None`. A hundred
//! queued writes become one proposal, one append to each follower and one sync (group commit).
//!
//! Invariants:
//! * `poll` returns the response to a write only after the entry was applied and published on this
//!   member. An entry is applied only when it is durable on this member and on a quorum.
//! * `poll` returns a message that promises durability (a vote or an acknowledgement) only after
//!   `Input::Persisted` has confirmed the log write on which the promise depends.
//! * An error from `handle` or `poll` means that this member must halt. Invalid envelopes cause no
//!   error: they are dropped and counted.

mod apply;
mod client_responses;
pub mod consensus;
mod context;
mod disk;

mod effects;
pub mod envelope;
mod inbound;
#[cfg(any(test, feature = "internals"))]
pub mod inspect;
pub mod io;
mod iteration;
mod leadership;
mod lease_clock;
mod leases;
mod log_cache;
pub mod members;
mod peers;
mod reads;
mod repair;
mod retention;
mod snapshots;
mod state_checks;
mod status;
mod value_reads;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;

use self::apply::{ApplyHandler, ApplyQueue};
use self::client_responses::ClientResponses;
use self::consensus::{Consensus, ConsensusEffect};
#[cfg(test)]
pub use self::context::tests::test_settings;
use self::context::{Context, Timekeeper};
pub use self::context::{NodeIdentity, ReplicaSettings, RestoredMember};
use self::disk::DiskState;
use self::envelope::{Envelope, EnvelopeAddress};
use self::inbound::{DroppedEnvelopes, EnvelopeHandler, ReplicaMessage};
use self::io::{Input, Output, Response};
use self::iteration::DueWork;
use self::leadership::{LeaderHistory, LeadershipHandler, LeadershipTransfer};
use self::lease_clock::LeaseTicker;
use self::log_cache::{LogCache, LogCacheHandler};
use self::members::{Admission, ChangeCoordinator, MemberHealth, Search};
use self::peers::Peers;
use self::reads::{PendingReads, ReadWaiter};
use self::repair::Repair;
pub use self::retention::RetentionPolicy;
use self::retention::{GarbageCollector, Retention};
use self::snapshots::Snapshots;
use self::state_checks::StateChecks;
pub use self::status::ReplicaStatus;
pub use self::value_reads::MAX_VALUE_READS;
use self::value_reads::ValueReads;
use self::writes::{ContinuedStep, ForwardedWrites};
use crate::agent::{LeaseAgent, PendingWrites};
use crate::entry::HardState;
use crate::error::Result;
use crate::format::Format;
use crate::ids::{NodeId, Term};
use crate::managed_lease::{LeaseReleases, ManagedLease};
use crate::membership::ClusterView;
use crate::mvcc::MvccReader;
use crate::state_machine::{MachineLimits, StateMachine};
use crate::time::Instant;
use crate::watch_hub::WatchHub;

/// The state of one cluster member. See the module documentation.
pub struct Replica {
    cx: Context,
    consensus: Consensus,
    /// The effects of consensus that are not executed yet.
    effects: VecDeque<ConsensusEffect>,
    machine: StateMachine,
    apply_queue: ApplyQueue,
    client_responses: ClientResponses,
    admission: Admission,
    search: Search,
    health: MemberHealth,
    changes: ChangeCoordinator,
    writes: PendingWrites,
    forwarded: ForwardedWrites,
    continued: ContinuedStep,
    reads: PendingReads,
    leases: LeaseAgent,
    lease_clock: LeaseTicker,
    snapshots: Snapshots,
    values: ValueReads,
    repair: Repair,
    checks: StateChecks,
    log_cache: LogCache,
    disk: DiskState,
    retention: Retention,
    timekeeper: Timekeeper,
    watch_hub: Arc<WatchHub>,
    leader_history: LeaderHistory,
    leadership_transfer: Option<LeadershipTransfer>,
    dropped: DroppedEnvelopes,
    /// The work that the next iteration must do.
    due: DueWork,
}

impl Replica {
    /// Creates a member from its restored state, and applies the entries known to be committed.
    ///
    /// Read `now` after locking the data directory. Otherwise this node could count time that a
    /// previous process has already added to the lease clock, and leases would expire early.
    pub fn new(settings: ReplicaSettings, restored: RestoredMember, now: Instant) -> Result<Self> {
        let RestoredMember { identity, cluster, consensus_init, mut machine, .. } = restored;
        let saved_snapshot = restored.saved_snapshot;
        machine.respond_only_to(identity.node, identity.boot);
        let ReplicaSettings { max_changes, max_origins, formats, .. } = settings;
        machine.set_limits(MachineLimits { max_changes, max_origins, formats });
        let election_ticks = consensus_init.election_ticks;
        let mut consensus = Consensus::new(consensus_init)?;
        saved_snapshot.iter().for_each(|it| consensus.snapshot_saved(it.metadata.clone()));
        let NodeIdentity { node, incarnation, boot } = identity;
        let (format, max_message_bytes) = (formats.oldest(), settings.max_message_bytes);
        let address = EnvelopeAddress { format, cluster, node, incarnation, max_message_bytes };
        let peers = Peers::new(address, ClusterView::default());
        let role = consensus.role();
        let mut replica = Self {
            effects: VecDeque::new(),
            apply_queue: ApplyQueue::default(),
            client_responses: ClientResponses::default(),
            admission: Admission::new(now),
            search: Search::new(restored.seed, now),
            health: MemberHealth::default(),
            changes: ChangeCoordinator::default(),
            writes: PendingWrites::new(),
            forwarded: ForwardedWrites::default(),
            continued: None,
            reads: PendingReads::new(boot),
            leases: LeaseAgent::new(settings.heartbeat),
            lease_clock: LeaseTicker::new(now, settings.election),
            snapshots: Snapshots::new(boot),
            values: ValueReads::default(),
            repair: Repair::new(boot, now),
            checks: StateChecks::new(now.after(settings.state_check_interval)),
            log_cache: LogCache::default(),
            disk: DiskState::default(),
            retention: Retention::new(settings.retention),
            timekeeper: Timekeeper::new(now, settings.tick, election_ticks),
            watch_hub: Arc::new(WatchHub::new(machine.reader())),
            leader_history: LeaderHistory::default(),
            leadership_transfer: None,
            dropped: DroppedEnvelopes::default(),
            due: DueWork::All,
            cx: Context::new(settings, identity, peers, now, role),
            consensus,
            machine,
        };
        replica.snapshots.saved = saved_snapshot;
        replica.snapshots.log_bytes = restored.applied_bytes;
        replica.replay()?;
        replica.start_admission(restored.directory)?;
        Ok(replica)
    }

    /// Handles one input. [`poll`](Self::poll) returns the resulting outputs.
    ///
    /// Read `now` from the clock after taking the input from its queue. If `now` were earlier than
    /// a request to renew a lease, the lease could expire before its holder's deadline.
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<()> {
        let is_request = input.serves_requests() && self.admission.is_admitted();
        self.due = self.due.max(if is_request { DueWork::Requests } else { DueWork::All });
        let Self { cx, writes, leases, .. } = self;
        cx.now = cx.now.max(now);
        match input {
            Input::Time => {}
            Input::Deliver(envelope) => self.deliver(envelope)?,
            Input::Write { request_id, payload, deadline } => {
                self.accept_write(request_id, payload, deadline);
            }
            Input::Values { request_id, missing, deadline } => {
                self.read_values(request_id, missing, deadline);
            }
            Input::Read { request_id, deadline } => {
                self.reads.push(cx, ReadWaiter::Local { request_id, deadline });
            }
            Input::TransferLeadership { request_id, to, deadline } => {
                self.leadership_handler().start_transfer(request_id, to, deadline);
            }
            Input::Pin { request_id } => {
                cx.respond(request_id, Response::Pinned(self.machine.mvcc().pin_history()));
            }
            Input::Inspect { request_id } => cx.respond(request_id, Response::Done),
            Input::KeepAlive { request_id, lease, deadline } => {
                leases.keep_alive(cx, request_id, lease, deadline);
            }
            Input::OpenLease { request_id, opening, deadline } => {
                leases.open(cx, writes, request_id, opening, deadline);
            }
            Input::EndSessions { request_id } => {
                self.admission.is_closing = true;
                leases.end_sessions(cx, writes, request_id);
            }
            Input::Member(input) => self.handle_member_input(*input)?,
            Input::Unreachable(peer) => self.consensus.report_unreachable(peer),
            Input::Persisted(ticket) => self.consensus.persisted(ticket),
            Input::DiskOverdue(is_overdue) => {
                self.disk.set_overdue(cx, is_overdue);
                self.consensus.set_disk_overdue(self.disk.is_overdue());
            }
            Input::DiskFull(is_full) => {
                self.disk.set_full(cx, is_full);
                self.report_disk();
            }
            Input::FreeBytes(bytes) => {
                self.disk.free_bytes = Some(bytes);
                self.check_space();
            }
            Input::ValuesRead { read, result } => self.on_values_read(read, result),
            Input::Scrubbed => self.repair.on_scrubbed(cx.now),
            input => self.handle_snapshot_input(input)?,
        }
        Ok(())
    }

    /// Returns the next output, or `None` if there is none until the next input.
    pub fn poll(&mut self) -> Result<Option<Output>> {
        let output = self.cx.next_output();
        if output.is_some() || self.due == DueWork::None {
            return Ok(output);
        }
        let settled = self.settle();
        self.due = DueWork::None;
        settled.map(|()| self.cx.next_output())
    }

    /// Returns the number of outputs that wait for [`poll`](Self::poll).
    pub fn output_count(&self) -> usize {
        self.cx.output_count()
    }

    /// Returns the time by which the caller must pass [`Input::Time`].
    pub fn wake_at(&self) -> Instant {
        if self.has_unapplied() && self.values.entry.is_none() {
            return self.cx.now;
        }
        let next = self.timekeeper.next_tick.min(self.cx.deadlines.earliest());
        let due =
            [self.lease_clock.next_due(self.machine.leases()), self.leases.managed.next_due()];
        due.into_iter().flatten().fold(next, Instant::min)
    }

    /// Returns a reader of the store's data. It can be used on any thread.
    pub fn reader(&self) -> MvccReader {
        self.machine.reader()
    }

    /// Returns the watch hub. The caller advances it after every event-loop iteration.
    pub fn watch_hub(&self) -> &Arc<WatchHub> {
        &self.watch_hub
    }

    pub fn lease_releases(&self) -> Arc<LeaseReleases> {
        Arc::clone(&self.leases.releases)
    }

    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    pub fn address(&self) -> &EnvelopeAddress {
        &self.cx.peers.address
    }

    /// Ends all managed leases when the node stops. The caller must wake the waiters of each one.
    pub fn end_managed_leases(&mut self) -> Vec<Arc<ManagedLease>> {
        self.leases.managed.end_where(self.cx.now, |_| true)
    }

    pub fn garbage_collector(&mut self) -> GarbageCollector<'_> {
        let Self { cx, retention, machine, watch_hub, .. } = self;
        GarbageCollector { cx, retention, machine, watch_hub }
    }

    pub fn status(&self) -> ReplicaStatus {
        ReplicaStatus::of(self)
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn inspect(&self) -> inspect::ReplicaView<'_> {
        inspect::ReplicaView::of(self)
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn inspector(&self) -> inspect::ReplicaInspector<'_> {
        inspect::ReplicaInspector { replica: self }
    }

    /// Returns the term and the vote, with the last applied entry as the commit index.
    ///
    /// A closing node writes this to disk, so that it shows the same state when it opens again. The
    /// commit index of consensus would be wrong here: up to that index, the log on disk may still
    /// contain old entries that a new leader has replaced.
    ///
    /// `None` if the log may belong to another member than the state.
    pub fn final_hard_state(&self) -> Option<HardState> {
        let state = HardState { commit: self.machine.applied().0, ..self.consensus.hard_state() };
        self.has_own_state().then_some(state)
    }

    /// Returns how long callers waited for the writes that were applied since the last call.
    #[cfg(feature = "metrics")]
    pub fn take_write_durations(&mut self) -> crate::agent::duration_histogram::DurationHistogram {
        std::mem::take(&mut self.writes.durations)
    }

    pub fn format(&self) -> Format {
        self.cx.format
    }

    /// Returns the term for response headers.
    pub fn term(&self) -> Term {
        self.cx.role.term
    }

    /// Returns whether the local state is known to contain every acknowledged write.
    ///
    /// True if this member leads, has committed an entry in its term and is the only voter: no
    /// other member can then have committed a write that is missing here. A learner can acknowledge
    /// a write before this member has applied it.
    pub fn leads_alone(&self) -> bool {
        let is_current = || self.machine.members().len() == 1 || !self.has_unapplied();
        self.consensus.leads_alone() && self.cx.is_open && is_current()
    }

    /// Returns how recent the published state is: it has every write acknowledged before this time.
    ///
    /// Zero if no such time is known. The writes may have been acknowledged by any member.
    pub fn current_as_of(&self) -> Instant {
        self.reads.current_as_of
    }

    /// Returns the best member to transfer the leadership to. `None` if this member does not lead.
    pub fn successor(&self) -> Option<NodeId> {
        leadership::successor(&self.cx, &self.consensus, &self.machine.conf().voters)
    }

    /// Returns whether committed entries are left for a later iteration.
    pub fn has_unapplied(&self) -> bool {
        !self.apply_queue.is_empty()
    }

    pub fn has_leader(&self) -> bool {
        self.cx.role.leader.is_some()
    }

    /// Returns whether there has been no leader for three election timeouts.
    pub fn is_leaderless(&self) -> bool {
        self.leader_history.is_missing
    }

    /// Returns whether this member learns of new writes.
    pub fn is_connected(&self) -> bool {
        self.has_leader() && self.cx.is_open && self.disk.outage().is_none()
    }

    /// Returns since when, and why, this member is not [connected](Self::is_connected).
    pub fn outage(&self) -> Option<(Instant, String)> {
        if self.has_leader() && self.cx.is_open {
            return self.disk.outage().map(|(since, reason)| (since, reason.to_owned()));
        }
        let reason = self.obstacle().unwrap_or_else(|| "the member has no leader".to_owned());
        Some((self.leader_history.last_known_at.unwrap_or(self.cx.now), reason))
    }

    /// Applies and publishes the committed entries of the recovered log.
    fn replay(&mut self) -> Result<()> {
        self.consensus.drain(&mut self.effects)?;
        self.execute_effects()?;
        while self.has_unapplied() {
            self.apply_queue.start_iteration();
            if self.values.entry.is_some() && !self.read_before_open()? {
                break;
            }
            self.apply_committed()?;
            self.machine.limit_memory(self.cx.settings.value_memory_bytes);
        }
        self.apply_queue.publish(&mut self.machine);
        Ok(())
    }

    /// Reads the values that the next entry waits for on this thread. Nothing else runs yet.
    ///
    /// Returns false if that fails and other members may help.
    fn read_before_open(&mut self) -> Result<bool> {
        self.values.cancel_entry();
        let entry = self.apply_queue.next(self.cx.settings.max_changes).expect("an entry waits");
        match self.machine.read_values(entry) {
            Err(_) if self.machine.members().len() > 1 => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn deliver(&mut self, mut envelope: Envelope) -> Result<()> {
        match self.envelope_handler().handle(&mut envelope)? {
            Some(ReplicaMessage::Hello(hello)) => self.on_hello(&envelope, *hello),
            Some(ReplicaMessage::Progress(report)) => self.on_progress(envelope.from, report),
            Some(ReplicaMessage::Hash { report, wants_reply }) => {
                self.on_hash(envelope.from, &report, wants_reply);
            }
            Some(ReplicaMessage::EntriesLost) => self.on_outdated(),
            Some(ReplicaMessage::Forward(writes)) => self.accept_forwarded(&envelope, writes),
            // The state of a former member may be the reason why it was replaced.
            Some(ReplicaMessage::FetchRecords { .. }) if !self.has_own_state() => {}
            Some(ReplicaMessage::FetchRecords { request, positions }) => {
                let (mvcc, from) = (self.machine.mvcc(), (envelope.from, request));
                self.snapshots.on_fetch(&mut self.cx, mvcc, from, positions);
            }
            Some(ReplicaMessage::Records { request, records }) => {
                self.snapshots.on_records(&mut self.cx, envelope.from, request, &records);
                self.on_repair_records(envelope.from, request, &records);
            }
            None => {}
        }
        Ok(())
    }

    fn apply_handler(&mut self) -> ApplyHandler<'_> {
        let Self {
            cx,
            apply_queue,
            machine,
            snapshots,
            client_responses,
            writes,
            leases,
            lease_clock,
            ..
        } = self;
        ApplyHandler {
            cx,
            apply_queue,
            machine,
            snapshots,
            client_responses,
            writes,
            leases,
            lease_clock,
        }
    }

    fn envelope_handler(&mut self) -> EnvelopeHandler<'_> {
        let (applied, is_admitted) = (self.machine.applied().0, self.admission.is_admitted());
        let Self { cx, consensus, disk, reads, snapshots, dropped, .. } = self;
        EnvelopeHandler { cx, consensus, disk, reads, snapshots, dropped, applied, is_admitted }
    }

    fn leadership_handler(&mut self) -> LeadershipHandler<'_> {
        let Self { cx, consensus, machine, leadership_transfer: transfer, .. } = self;
        LeadershipHandler { cx, consensus, voters: &machine.conf().voters, transfer }
    }

    fn log_cache_handler(&mut self) -> LogCacheHandler<'_> {
        let Self { cx, log_cache, consensus, machine, snapshots, .. } = self;
        LogCacheHandler { cx, log_cache, consensus, machine, snapshots }
    }
}
