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
//!  │ members     admission of this node, changes of members   │
//!  │ writes      pending writes of this node                  │
//!  │ reads       read rounds for linearizable reads           │
//!  │ leases      lease clock, keep-alives, managed leases     │
//!  │ snapshots   taking snapshots, transfers between members  │
//!  │ log_cache   how long applied entries stay in memory      │
//!  │ retention   automatic compaction                         │
//!  │ disk        slow and full disks                          │
//!  │ consensus   the raft crate and its checks  ──► effects   │
//!  │ machine     applies committed entries      ◄──┘          │
//!  └───────────────────────────┬──────────────────────────────┘
//!                              │ poll()
//!            Send, Persist, Respond, TakeSnapshot ...
//! ```
//!
//! Each component owns its state. All of them write their outputs into the one queue of the shared
//! [`Context`], which also contains the settings, the time, the role and the peers. `Replica` only
//! passes inputs and results from one component to another.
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
pub mod consensus;
mod context;
mod disk;
#[cfg(feature = "metrics")]
pub(crate) mod duration_histogram;
pub mod envelope;
#[cfg(any(test, feature = "internals"))]
pub mod inspect;
pub mod io;
mod lease_clock;
mod leases;
mod log_cache;
mod managed_leases;
pub mod members;
mod peers;
mod pending_deletions;
mod reads;
mod retention;
mod snapshots;
mod status;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;

use self::apply::{ApplyQueue, LeaderHistory};
use self::consensus::{Consensus, ConsensusEffect, StepError};
#[cfg(test)]
pub use self::context::tests::test_settings;
use self::context::{Context, Timekeeper};
pub use self::context::{NodeIdentity, ReplicaSettings, RestoredMember};
use self::disk::DiskState;
use self::envelope::{Envelope, EnvelopeAddress, EnvelopeBody};
use self::io::{Input, Output, RequestId, Response};
use self::leases::NodeLeases;
use self::log_cache::LogCache;
use self::members::{Admission, ChangeCoordinator, MemberHealth};
use self::peers::Peers;
use self::reads::{PendingReads, ReadWaiter};
use self::retention::Retention;
pub use self::retention::RetentionPolicy;
use self::snapshots::Snapshots;
use self::status::DroppedEnvelopes;
use self::writes::{PendingWrites, WriteOwner};
use crate::application_code::log_event;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{LeaseId, NodeId, Revision};
use crate::managed_lease::{LeaseInfo, LeaseReleases, ManagedLease};
use crate::mvcc::MvccReader;
use crate::state_machine::StateMachine;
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
    admission: Admission,
    health: MemberHealth,
    changes: ChangeCoordinator,
    writes: PendingWrites,
    reads: PendingReads,
    leases: NodeLeases,
    snapshots: Snapshots,
    log_cache: LogCache,
    disk: DiskState,
    retention: Retention,
    timekeeper: Timekeeper,
    watch_hub: Arc<WatchHub>,
    leader_history: LeaderHistory,
    leadership_transfer: Option<LeadershipTransfer>,
    dropped: DroppedEnvelopes,
    /// An input was handled since the last `settle`.
    dirty: bool,
}

#[derive(Debug)]
struct LeadershipTransfer {
    request_id: RequestId,
    to: NodeId,
    deadline: Instant,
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
        machine.limit_changes(settings.max_changes);
        let timekeeper = Timekeeper::new(now, settings.tick, consensus_init.election_ticks);
        let mut consensus = Consensus::new(consensus_init)?;
        saved_snapshot.iter().for_each(|it| consensus.snapshot_saved(it.metadata.clone()));
        let NodeIdentity { node, incarnation, boot } = identity;
        let max_message_bytes = settings.max_message_bytes;
        let address = EnvelopeAddress { cluster, node, incarnation, max_message_bytes };
        let peers = Peers::new(address, restored.view);
        let role = consensus.role();
        let mut replica = Self {
            effects: VecDeque::new(),
            apply_queue: ApplyQueue::default(),
            admission: Admission::new(now),
            health: MemberHealth::default(),
            changes: ChangeCoordinator::new(restored.secret_seed),
            writes: PendingWrites::new(),
            reads: PendingReads::new(boot),
            leases: NodeLeases::new(now, settings.election, settings.heartbeat),
            snapshots: Snapshots::new(boot),
            log_cache: LogCache::default(),
            disk: DiskState::default(),
            retention: Retention::new(settings.retention),
            timekeeper,
            watch_hub: Arc::new(WatchHub::new(machine.reader())),
            leader_history: LeaderHistory::default(),
            leadership_transfer: None,
            dropped: DroppedEnvelopes::default(),
            dirty: true,
            cx: Context::new(settings, identity, peers, (now, role)),
            consensus,
            machine,
        };
        replica.snapshots.saved = saved_snapshot;
        replica.snapshots.log_bytes = restored.applied_bytes;
        if replica.is_founding() {
            replica.consensus.commit_first_entry();
        }
        replica.replay()?;
        replica.start_admission(restored.is_outdated)?;
        Ok(replica)
    }

    /// Handles one input. [`poll`](Self::poll) returns the resulting outputs.
    ///
    /// Read `now` from the clock after taking the input from its queue. If `now` were earlier than
    /// a request to renew a lease, the lease could expire before its holder's deadline.
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<()> {
        self.dirty = true;
        let Self { cx, writes, leases, snapshots, .. } = self;
        cx.now = cx.now.max(now);
        match input {
            Input::Time => {}
            Input::Deliver(envelope) => self.deliver(envelope)?,
            Input::Write { request_id, payload, deadline } => {
                let owner = WriteOwner::Caller(request_id);
                if let Err(error) = writes.push(cx, owner, payload, deadline) {
                    cx.respond(request_id, Response::Failed(error));
                }
            }
            Input::Read { request_id, deadline } => {
                self.reads.push(cx, ReadWaiter::Local { request_id, deadline });
            }
            Input::TransferLeadership { request_id, to, deadline } => {
                self.transfer_leadership(request_id, to, deadline);
            }
            Input::Pin { request_id } => {
                cx.respond(request_id, Response::Pinned(self.machine.mvcc().pin_history()));
            }
            Input::Inspect { request_id } => cx.respond(request_id, Response::Done),
            Input::KeepAlive { request_id, lease, deadline } => {
                leases.keep_alive(cx, request_id, lease, deadline);
            }
            Input::OpenLease { request_id, opening, deadline } => {
                leases.open(cx, writes, request_id, (opening, deadline));
            }
            Input::EndSessions { request_id } => leases.end_sessions(cx, writes, request_id),
            Input::MarkedOutdated => self.admission.is_marking = false,
            Input::Unreachable(peer) => self.consensus.report_unreachable(peer),
            Input::Persisted(ticket) => self.consensus.persisted(ticket),
            Input::DiskOverdue(is_overdue) => {
                self.disk.set_overdue(cx, is_overdue);
                self.consensus.set_disk_overdue(is_overdue);
            }
            Input::DiskFull(is_full) => {
                self.disk.set_full(cx, is_full);
                self.report_disk();
            }
            Input::SnapshotFailed { received, reason } => snapshots.on_failed(cx, received, reason),
            Input::SnapshotTaken { file, oldest_retained } => {
                snapshots.on_taken(cx, &mut self.consensus, file);
                cx.push(Output::ReleaseLog(oldest_retained));
            }
            Input::ChunkRead { to, transfer, offset, bytes } => {
                snapshots.on_chunk_read(cx, (to, transfer), Some((offset, bytes)));
            }
            Input::ChunkLost { to, transfer } => {
                snapshots.on_chunk_read(cx, (to, transfer), None);
            }
            Input::Staged { hash, stored_bytes } => snapshots.on_staged(cx, hash, stored_bytes),
            Input::StageReady { hash, machine } => {
                if let Some((from, message)) = snapshots.on_stage_ready(hash, machine)
                    && self.admission.is_admitted()
                {
                    self.step(from, message)?;
                }
            }
            Input::StageFailed { hash, reason } => snapshots.on_stage_failed(cx, hash, reason),
        }
        Ok(())
    }

    /// Returns the next output, or `None` if there is none until the next input.
    pub fn poll(&mut self) -> Result<Option<Output>> {
        let output = self.cx.next_output();
        if output.is_some() || !self.dirty {
            return Ok(output);
        }
        self.settle()?;
        Ok(self.cx.next_output())
    }

    /// Returns the time by which the caller must pass [`Input::Time`].
    pub fn wake_at(&self) -> Instant {
        if self.has_unapplied() {
            return self.cx.now;
        }
        let next = self.timekeeper.next_tick.min(self.cx.earliest_deadline());
        self.leases.next_due(self.machine.leases()).map_or(next, |due| due.min(next))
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

    /// Returns the state of a lease.
    ///
    /// `None` if there is no such lease in `scope`, the key prefix of the caller's store handle.
    pub fn lease_info(&self, id: LeaseId, scope: &[u8]) -> Option<LeaseInfo> {
        self.leases.info(&self.machine, id, scope, self.cx.now)
    }

    /// Ends all managed leases when the node stops. The caller must wake the waiters of each one.
    pub fn end_managed_leases(&mut self) -> Vec<Arc<ManagedLease>> {
        self.leases.managed.end_where(self.cx.now, |_| true)
    }

    /// Runs one GC step, which inspects about `work` records. Returns whether more are left.
    ///
    /// The event loop calls this between two rounds of `handle` and `poll`, when it has time.
    pub fn collect_garbage(&mut self, work: usize) -> bool {
        let mvcc = self.machine.mvcc();
        let limits = self.retention.gc_limits(&self.cx, mvcc, &self.watch_hub, work);
        self.machine.collect_garbage(limits)
    }

    /// Returns the revision up to which a physical compaction is complete on this member.
    pub fn physically_compacted(&self) -> Option<Revision> {
        self.retention.collected_or_watched(self.machine.mvcc())
    }

    /// Frees garbage faster than writes create it, if too much of it has accumulated.
    ///
    /// The event loop calls this after each iteration.
    pub fn assist_gc(&mut self) {
        let written = self.machine.take_written_records();
        let work = self.retention.assist_work(&self.cx, self.machine.mvcc(), written);
        if work > 0 {
            self.collect_garbage(work);
        }
    }

    /// Processes all inputs since the last call, and a limited number of committed entries.
    fn settle(&mut self) -> Result<()> {
        self.dirty = false;
        self.admission.check_running()?;
        self.apply_queue.start_iteration();
        self.apply_committed()?;
        let ticks = self.timekeeper.take_due(self.cx.now);
        if self.admission.is_admitted() {
            (0..ticks).for_each(|_| self.consensus.tick());
        }
        if ticks > 0 {
            self.on_tick();
        }
        self.expire();
        self.discard_replicated_entries();
        loop {
            for (to, sent) in self.snapshots.results.drain(..) {
                self.consensus.report_snapshot(to, sent);
            }
            self.advance_admission()?;
            self.advance_change();
            self.leases.start_clock(&self.cx, &self.machine);
            self.leases.maintain(&mut self.cx, &mut self.writes);
            self.continue_command();
            self.send_writes();
            self.reads.start_round(&mut self.cx, &mut self.consensus);
            self.consensus.drain(&mut self.effects)?;
            if self.effects.is_empty() && !self.snapshots.is_proposed() {
                break;
            }
            self.execute_effects()?;
            self.snapshots.finish_ignored(&mut self.cx);
        }
        self.publish();
        let is_leaderless = self.is_leaderless();
        self.leases.respond_if_sessions_ended(&mut self.cx, is_leaderless);
        self.reads.on_applied(&mut self.cx, self.machine.applied().0);
        self.snapshots.take_if_due(&mut self.cx, &self.machine);
        self.update_watch_hub();
        Ok(())
    }

    /// Updates the watch hub: some watchers end after three election timeouts without a leader.
    fn update_watch_hub(&mut self) {
        let is_leaderless = self.leader_history.update(&self.cx);
        self.watch_hub.set_leader(self.cx.role.leader.is_some(), is_leaderless);
    }

    /// Retries lost messages and checks for stalled work. Runs once per tick.
    fn on_tick(&mut self) {
        if self.cx.is_leader() {
            self.watch_members();
            // A leader with a hanging disk applies nothing, but its heartbeats prevent an election.
            if self.disk.is_stalled(&self.cx) {
                self.hand_over();
            }
        } else {
            self.cx.peers.clear_reports();
            self.writes.expire_attempts(&self.cx);
            self.reads.retry_request(&mut self.cx);
        }
        self.keep_contact();
        self.report_disk();
        self.snapshots.tick(&mut self.cx);
        self.release_old_memory();
        self.cx.peers.expire_pieces(self.cx.now, self.cx.settings.stall_timeout());
        self.retention.compact_if_due(&mut self.cx, self.machine.mvcc(), &mut self.writes);
        self.retention.report_quota(&self.cx, self.machine.mvcc());
    }

    /// Reports full disks, and transfers the leadership if only this leader has no room.
    fn report_disk(&mut self) {
        if self.disk.report(&mut self.cx, &self.machine.conf().voters) {
            self.hand_over();
        }
    }

    /// Transfers the leadership to the best other member, if there is one.
    fn hand_over(&mut self) {
        if let Some(to) = self.successor() {
            drop(self.consensus.transfer_leadership(to));
        }
    }

    /// Fails the requests and writes whose deadline has passed.
    fn expire(&mut self) {
        if !self.cx.start_expiry() {
            return;
        }
        self.cx.obstacle = self.obstacle();
        for (owner, response) in self.writes.expire(&mut self.cx) {
            self.complete_write(owner, response);
        }
        self.leases.expire(&mut self.cx);
        self.reads.expire(&mut self.cx);
        let cx = &mut self.cx;
        if let Some(transfer) = self.leadership_transfer.take_if(|it| cx.has_passed(it.deadline)) {
            let text = format!("the leadership transfer to member {} timed out", transfer.to);
            cx.fail(transfer.request_id, ErrorKind::Timeout, text);
        }
    }

    fn deliver(&mut self, mut envelope: Envelope) -> Result<()> {
        // This node may have rejoined with another id since the envelope arrived.
        let is_expected = if envelope.is_hello() {
            let peers = &self.cx.peers;
            envelope.from != self.cx.identity.node
                && (!peers.is_member(envelope.from) || peers.is_verified(envelope.from))
        } else {
            envelope.to == self.cx.identity.node
                && self.cx.peers.check_sender(&envelope, self.cx.now)
        };
        if !is_expected {
            self.dropped.identity += 1;
            return Ok(());
        }
        let Ok(body) = envelope.take_body() else {
            self.dropped.malformed += 1;
            return Ok(());
        };
        let Self { cx, snapshots, .. } = self;
        let from = envelope.from;
        match body {
            EnvelopeBody::Hello(hello) => self.on_hello(&envelope, *hello),
            _ if !self.admission.is_admitted() => {}
            EnvelopeBody::Progress(report) => self.on_progress(from, report),
            // Drop appends that the disk cannot store now. Their entries would accumulate in
            // memory, and the leader sends them again.
            EnvelopeBody::Raft(message)
                if message.is_append() && !self.disk.accepts(cx, &message) => {}
            EnvelopeBody::Raft(message) => self.step(from, message)?,
            EnvelopeBody::Forward(writes) => self.accept_forwarded(&envelope, writes),
            EnvelopeBody::ReadIndex { request } => {
                if cx.is_leader() {
                    self.reads.push(cx, ReadWaiter::Peer { id: from, request });
                }
            }
            EnvelopeBody::ReadIndexResponse { request, index } => {
                if !cx.is_leader() {
                    self.reads.on_round_confirmed(cx, request, index);
                }
            }
            EnvelopeBody::DiskFull => self.disk.on_report(cx, from),
            EnvelopeBody::SnapshotOffer { transfer, term, file }
                if consensus::validate_conf(&file.metadata.conf).is_ok() =>
            {
                let (applied, _) = self.machine.applied();
                snapshots.on_offer(cx, applied, (from, transfer, term), file);
            }
            EnvelopeBody::Chunk { transfer, offset, bytes } => {
                snapshots.on_chunk(cx, (from, transfer), (offset, bytes));
            }
            EnvelopeBody::ChunkAck { transfer, stored_bytes, stage } => {
                snapshots.on_ack(cx, (from, transfer), (stored_bytes, stage));
            }
            EnvelopeBody::Piece(piece) => {
                if let Some((kind, body)) = cx.peers.add_piece(from, piece, cx.now) {
                    return self.deliver(envelope.with_body(kind, body));
                }
            }
            EnvelopeBody::SnapshotOffer { .. } => self.dropped.malformed += 1,
        }
        Ok(())
    }

    fn step(&mut self, from: NodeId, message: consensus::Message) -> Result<()> {
        match self.consensus.step(from, message) {
            Ok(()) => Ok(()),
            Err(StepError::Invalid(reason)) => {
                log_event(
                    move || tracing::debug!(%from, reason, "dropped an invalid Raft message"),
                );
                self.dropped.invalid += 1;
                Ok(())
            }
            Err(StepError::EntriesLost(_)) => {
                self.on_outdated();
                Ok(())
            }
            Err(StepError::Fatal(reason)) => Err(Error::new(ErrorKind::Halted, reason)),
        }
    }

    /// Starts a leadership transfer for a caller.
    fn transfer_leadership(&mut self, request_id: RequestId, to: NodeId, deadline: Instant) {
        let cx = &mut self.cx;
        if !cx.is_leader() {
            let leader = cx.role.leader.map_or("none".to_owned(), |id| id.to_string());
            let text = format!("only the leader can transfer the leadership (leader: {leader})");
            cx.fail(request_id, ErrorKind::Unavailable, text);
        } else if !self.machine.conf().voters.contains(&to) {
            let text = format!("member {to} cannot become leader: it is not a voter");
            cx.respond(request_id, Response::Failed(Error::invalid(text)));
        } else if to == cx.identity.node {
            cx.respond(request_id, Response::Done);
        } else if self.leadership_transfer.is_some() {
            let text = "another leadership transfer is in progress";
            cx.fail(request_id, ErrorKind::Unavailable, text);
        } else if let Err(error) = self.consensus.transfer_leadership(to) {
            cx.respond(request_id, Response::Failed(error));
        } else {
            // Consensus cancels the transfer after one election timeout. An election that the
            // target has started by then needs a little more time.
            let deadline = deadline.min(cx.now.after(cx.settings.election * 2));
            cx.add_deadline(deadline);
            self.leadership_transfer = Some(LeadershipTransfer { request_id, to, deadline });
        }
    }
}
