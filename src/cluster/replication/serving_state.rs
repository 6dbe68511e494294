//! The data that callers read, and their pending requests. Both survive when the node drops its
//! replica, for example to become a new member.

use std::sync::Arc;

use super::context::{Context, DueWork};
use super::disk::DiskState;
use super::leadership::{LeaderHistory, refuse_transfer};
use super::reads::{PendingReads, ReadWaiter};
use super::retention::Retention;
use super::value_reads::{ReadFailure, ValueHandler, ValueReads};
use super::writes::accept_write;
use crate::base::sync::atomic::{Ordering, fence};
use crate::base::time::Instant;
use crate::base::time::phase::Phase;
use crate::cluster::consensus::Ticket;
use crate::cluster::io::{DiskInput, Output, ReplicaInput, RequestInput, Response, SnapshotInput};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::WatchHub;
use crate::requests::{HashResult, LeaseAgent, PendingWrites, WriteOwner};
use crate::state_machine::{Effect, Member, StateMachine};

/// The part of a node that exists with and without a [`RaftReplica`](super::RaftReplica).
pub struct ServingState {
    pub cx: Context,
    /// The published state. When this node becomes a new member, the old member's state stays here
    /// until a snapshot replaces it.
    pub machine: StateMachine,
    pub watch_hub: Arc<WatchHub>,
    pub retention: Retention,
    pub writes: PendingWrites,
    pub reads: PendingReads,
    pub leases: LeaseAgent,
    pub values: ValueReads,
    pub disk: DiskState,
    /// The ticket of the latest log write, or `None` once that write is durable.
    pub unsynced: Option<Ticket>,
    pub leader_history: LeaderHistory,
    /// The position of the wall clock.
    pub phase: Phase,
}

impl ServingState {
    pub fn new(cx: Context, machine: StateMachine) -> Self {
        Self {
            watch_hub: Arc::new(WatchHub::new(machine.reader())),
            retention: Retention::new(cx.settings.retention),
            writes: PendingWrites::new(),
            reads: PendingReads::default(),
            leases: LeaseAgent::new(cx.settings.heartbeat),
            values: ValueReads::default(),
            disk: DiskState::default(),
            unsynced: None,
            leader_history: LeaderHistory::default(),
            phase: Phase::default(),
            cx,
            machine,
        }
    }

    /// Handles the request of a caller.
    pub fn handle_request(&mut self, request: RequestInput) {
        let Self { cx, machine, writes, leases, .. } = self;
        match request {
            RequestInput::Write { request_id, command, deadline } => {
                accept_write(self, request_id, command, deadline);
            }
            RequestInput::Values { request_id, missing, deadline } => {
                ValueHandler::new(self).read_values(request_id, missing, deadline);
            }
            RequestInput::Read { request_id, deadline } => {
                self.reads.push(cx, ReadWaiter::Local { request_id, deadline });
            }
            RequestInput::AwaitJoin { request_id, deadline } => {
                self.reads.await_join(cx, request_id, deadline);
            }
            RequestInput::Pin { request_id } => {
                let history = Box::new(self.machine.mvcc().pin_history());
                cx.respond(request_id, Response::Hash(HashResult::Pinned(history)));
            }
            RequestInput::Inspect { request_id } => cx.respond(request_id, Response::Done),
            RequestInput::KeepAlive { request_id, lease, deadline } => {
                leases.keep_alive(cx, request_id, lease, deadline);
            }
            RequestInput::OpenLease { request_id, opening, deadline } => {
                leases.open(cx, writes, request_id, *opening, deadline);
            }
            RequestInput::SetServing { request_id, is_serving } => {
                cx.is_serving = is_serving;
                cx.respond(request_id, Response::Done);
            }
            RequestInput::BeginStop { request_id } => {
                cx.is_stopping = true;
                cx.respond(request_id, Response::Done);
            }
            RequestInput::EndSessions { request_id } => {
                cx.is_closing = true;
                leases.end_sessions(cx, request_id);
                if machine.tick_demand().is_running {
                    let deadline = cx.now.after(cx.settings.election);
                    leases.request_last_tick(cx, writes, deadline);
                }
            }
        }
    }

    /// Records a report about the disk.
    pub fn record_disk_report(&mut self, report: DiskInput) {
        match report {
            DiskInput::Persisted(ticket) => {
                self.unsynced = self.unsynced.filter(|last_write| *last_write > ticket);
                self.disk.syncs.on_synced(self.cx.now, self.unsynced.is_some());
            }
            DiskInput::Overdue(is_overdue) => self.disk.set_overdue(&self.cx, is_overdue),
            DiskInput::Full(is_full) => self.disk.set_full(&self.cx, is_full),
            DiskInput::FreeBytes(bytes) => self.disk.free_bytes = Some(bytes),
            DiskInput::DirectoryLost => self.disk.set_directory_lost(&self.cx),
        }
    }

    /// Returns whether the state lists this member as the only voter.
    pub fn is_only_voter(&self) -> bool {
        self.machine.conf().voters == [self.cx.identity.node]
    }

    /// Handles a `ReplicaInput` while the node has no replica.
    ///
    /// If a former replica started I/O, its results are discarded.
    pub fn handle_without_replica(&mut self, input: ReplicaInput) {
        match input {
            ReplicaInput::Deliver(_) => self.cx.counters.dropped.identity += 1,
            ReplicaInput::TransferLeadership { request_id, .. } => {
                refuse_transfer(&mut self.cx, request_id);
            }
            ReplicaInput::ValuesRead { read, result } => {
                // Only a replica can ask other members, so a failed read waits for the next one.
                let failure = ReadFailure::Passing { awaited_repairs: 0 };
                let result = result.map_err(|error| (error, failure));
                let outcome = ValueHandler::new(self).on_read(read, result);
                assert!(outcome.is_none(), "the reads of a replica end with it");
            }
            ReplicaInput::Snapshot(report) => {
                // Dropping a large state is too slow for the event loop.
                if let SnapshotInput::StageReady { machine, .. } = report {
                    self.cx.push(Output::DropState(machine));
                }
            }
            ReplicaInput::Unreachable(_) | ReplicaInput::Gone { .. } | ReplicaInput::Scrubbed => {}
        }
    }

    /// Passes a write's response to `owner`.
    ///
    /// If the response lacks values, they are first read from the disk, at most until `deadline`.
    pub fn complete_write(&mut self, owner: WriteOwner, response: Response, deadline: Instant) {
        if owner.is_caller() && matches!(response, Response::Failed(_)) {
            self.writes.failed += 1;
        }
        match owner {
            WriteOwner::Internal | WriteOwner::Announcement | WriteOwner::MemberChange => {}
            WriteOwner::Caller(request_id) => {
                ValueHandler::new(self).respond_with_values(request_id, response, deadline);
            }
            WriteOwner::Lease(write) => self.leases.complete_write(&mut self.cx, write, response),
        }
    }

    /// Completes the requests that waited for changes to be published. Starts the queued disk
    /// reads.
    pub fn finish_iteration(&mut self) {
        let Self { cx, leader_history, .. } = self;
        self.leases.respond_if_sessions_ended(cx, leader_history.is_missing);
        if !is_version_overstated(cx, &self.machine) {
            self.reads.on_applied(cx, self.machine.applied().0);
        }
        if cx.due == DueWork::All {
            // Some watchers end after three election timeouts without a leader.
            let is_leaderless = leader_history.update(cx);
            self.watch_hub.set_leader(cx.role.leader.is_some() && cx.is_open, is_leaderless);
        }
        self.values.start(cx);
        self.check_joined();
    }

    /// Lets serializable reads proceed once the state, which must be published, knows this member.
    ///
    /// A new member catches up from an older snapshot, which may list it only as invited.
    pub fn check_joined(&mut self) {
        if self.reads.has_joined {
            return;
        }
        let members = self.machine.members();
        let id = self.cx.identity.node;
        if members.get(id).is_some_and(|own| own.incarnation.is_some()) || members.is_removed(id) {
            self.reads.on_joined(&mut self.cx);
        }
    }

    /// Copies the cluster format and the member list from the state machine into the context.
    pub fn on_members_changed(&mut self) {
        let Self { cx, machine, .. } = self;
        cx.format = machine.format();
        cx.peers.address.format = cx.peers.address.format.max(cx.format);
        cx.update_peers(machine.members());
        if cx.is_open != machine.members().is_open() {
            cx.is_open = !cx.is_open;
            self.writes.rewind();
        }
    }

    /// Returns whether the state in memory is known to be wrong. It stays so until a snapshot
    /// replaces it.
    pub fn is_diverged(&self) -> bool {
        self.watch_hub.check_not_diverged().is_err()
    }

    /// Resumes serving requests after an installed snapshot has replaced a diverged state.
    pub fn end_divergence(&mut self) {
        if self.is_diverged() {
            // Reset the retention state, because it may refer to revisions of the diverged state
            // that the new state has not reached.
            self.retention = Retention::new(self.cx.settings.retention);
            self.watch_hub.set_diverged(false);
        }
    }

    /// Replaces the state with the state of another cluster.
    pub fn change_cluster(&mut self, machine: StateMachine) -> Result<()> {
        let goes_back = machine.mvcc().revision() < self.machine.mvcc().revision();
        self.cx.counters.installed_snapshots += 1;
        self.cx.push(Output::DropState(Box::new(self.machine.replace(machine))));
        self.cx.push(Output::Applied(vec![Effect::StateReplaced]));
        self.machine.publish();
        self.retention = Retention::new(self.cx.settings.retention);
        // The fence ensures that a new watcher is either counted below, or sees the new state.
        fence(Ordering::SeqCst);
        if goes_back && self.watch_hub.watcher_count() > 0 {
            let text = "the node has joined another cluster with a lower revision, where its \
                        watchers cannot continue: open it again";
            return Err(Error::new(ErrorKind::Halted, text));
        }
        Ok(())
    }
}

/// Returns whether this member was rolled back, and the state still has its newer version.
///
/// A gate could open for that version, so the member completes no linearizable read, and is not
/// ready, until its announcement is applied.
fn is_version_overstated(cx: &Context, machine: &StateMachine) -> bool {
    if cx.is_announced {
        return false;
    }
    let stated = machine.members().get(cx.identity.node).and_then(Member::application_version);
    let running = cx.settings.application_version.as_ref();
    stated.is_some_and(|stated| running.is_none_or(|running| running.is_older_than(&stated)))
}
