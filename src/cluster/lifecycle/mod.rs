//! The core of a node: its life from the search for a cluster to its halt, without I/O.
//!
//! A [`Core`] starts no thread and reads no clock. The event loop (`src/node/driver`), or a
//! simulator in tests, calls `handle` for each queued [`Input`], and then `poll` for the
//! [`Output`]s. A hundred queued writes become one proposal, one append to each follower and one
//! sync (group commit). An error from either call means that the node must halt.
//!
//! The core is in one [`Stage`]; `docs/reference/life-of-a-member.md` has the diagram. It owns the
//! [`ServingState`] in all stages, and a [`RaftReplica`] while it is a member.
//!
//! | file | content |
//! |---|---|
//! | `search.rs` | this node asks its seeds and silent members |
//! | `pace.rs` | the targets of the search take turns |
//! | `view.rs` | this node chooses a cluster from their answers |
//! | `joining.rs` | a member answers, and the leader gives a searching node an id |
//! | `bootstrap.rs` | this node begins a new cluster |
//! | `creation.rs` | this node becomes a new member, with a new data directory |
//! | `healing.rs` | this node searches or halts after its replica has ended |
//! | `obstacle.rs` | why this node is not ready, in words |
//! | `stage.rs` | the stages, and the transitions between them |
//! | `status.rs` | the status of this node |
//! | `timekeeper.rs` | the clock of the Raft ticks |

mod bootstrap;
mod creation;
mod healing;
mod joining;
mod obstacle;
mod pace;
mod search;
mod stage;
mod status;
mod timekeeper;
mod view;

use std::sync::Arc;
use std::time::Duration;

use self::healing::Healing;
pub use self::healing::{DirectoryState, SearchCause, forked_error};
use self::obstacle::{ObstacleLog, close_obstacle, obstacle};
use self::search::{Search, SearchHandler};
use self::stage::{Stage, StageHandler};
use self::timekeeper::Timekeeper;
use self::view::LifecycleView;
use crate::base::entry::HardState;
use crate::base::format::Format;
use crate::base::ids::{ClusterId, LeaseId, NodeId, Term};
use crate::base::members::{ClusterView, MemberList};
use crate::base::time::Instant;
use crate::cluster::envelope::EnvelopeAddress;
use crate::cluster::io::{Input, Output};
use crate::cluster::members::{CloseDelay, HelloHandler, MemberInput, ReportedMembers, SecretSeed};
use crate::cluster::replication::disk::DiskRoom;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::{BoundedSize, CoreInspector, ReplicaView};
use crate::cluster::replication::{
    Context, DueWork, GarbageCollector, HistoryLimit, LaggingSnapshot, MemberIdentity, Peers,
    RaftReplica, ReplicationSettings, ServingState, StoredLog, successor,
};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::MvccReader;
use crate::mvcc::watch::WatchHub;
use crate::requests::{HolderState, LeaseInfo, ManagedLease, WaitStage};
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::queue::JobIndex;
use crate::state_machine::{MachineLimits, StateMachine};

/// What a node has recovered from its data directory.
pub struct RecoveredMember {
    /// The node's identity. If `log` is `None`, this is the identity with which the node will join
    /// or bootstrap a cluster.
    pub identity: MemberIdentity,
    pub cluster: ClusterId,
    pub machine: StateMachine,
    /// `None` if the directory is empty or corrupt.
    pub log: Option<StoredLog>,
    pub directory: DirectoryState,
    pub seed: SecretSeed,
}

/// A node as a state machine. See the module documentation.
pub struct Core {
    serving: ServingState,
    stage: Stage,
    search: Search,
    healing: Healing,
    obstacle_log: ObstacleLog,
    timekeeper: Timekeeper,
}

impl Core {
    /// Creates the core of a node, and applies the entries that are known to be committed.
    ///
    /// Read `now` after locking the data directory. Otherwise this node could count time that a
    /// previous process has already added to the lease clock, and leases would expire early.
    pub fn new(
        settings: ReplicationSettings,
        recovered: RecoveredMember,
        now: Instant,
    ) -> Result<Self> {
        let RecoveredMember { identity, cluster, mut machine, log, directory, seed } = recovered;
        let ReplicationSettings { max_changes, max_origins, formats, max_message_bytes, .. } =
            settings;
        machine.set_limits(MachineLimits { max_changes, max_origins, formats });
        let MemberIdentity { node, incarnation, boot } = identity;
        let format = Format::FIRST;
        let address =
            EnvelopeAddress { format, cluster, node, incarnation, boot, max_message_bytes };
        let peers = Peers::new(address, ClusterView::default());
        let healed_at = directory.has_healed.then_some(now);
        let mut core = Self {
            timekeeper: Timekeeper::new(now, settings.tick, settings.election_ticks),
            serving: ServingState::new(Context::new(settings, identity, peers, now), machine),
            stage: Stage::default(),
            search: Search::new(seed, now, directory.is_copy),
            healing: Healing { healed_at, ..Healing::default() },
            obstacle_log: ObstacleLog::default(),
        };

        core.serving.cx.counters.repairs.corruptions = directory.corruptions;
        match log {
            Some(log) => {
                core.stage = Stage::Member(RaftReplica::new(&mut core.serving, log, seed)?);
            }
            None => core.serving.on_members_changed(),
        }
        core.serving.check_joined();
        if let Some(cause) = directory.cause {
            StageHandler::new(&mut core).search(cause)?;
        } else if let Stage::Member(replica) = &mut core.stage {
            HelloHandler::new(&mut core.serving, replica).greet_all();
            replica.admission.admit_if_confirmed(&mut core.serving.cx, &mut replica.consensus);
        }
        core.advance_search()?;
        core.check_running()?;
        Ok(core)
    }

    /// Handles one input. [`poll`](Self::poll) returns the resulting outputs.
    ///
    /// Read `now` from the clock after taking the input from its queue. If `now` were earlier than
    /// a request to renew a lease, the lease could expire before its holder's deadline.
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<()> {
        let is_request = input.serves_requests() && self.stage.is_admitted();
        let cx = &mut self.serving.cx;
        cx.due = cx.due.max(if is_request { DueWork::Requests } else { DueWork::All });
        cx.now = cx.now.max(now);
        if input.is_message() {
            cx.received_at = Some(cx.now);
        }

        match input {
            // These three inputs do not reach the replica, so they return early, without the
            // check for an ended replica below.
            Input::Time => return Ok(()),
            Input::Phase(phase) => {
                self.serving.leases.managed.set_phase(phase);
                self.serving.phase = phase;
                return Ok(());
            }
            Input::Request(request) => {
                self.serving.handle_request(request);
                return Ok(());
            }
            Input::Disk(report) => {
                self.serving.record_disk_report(report);
                if let Stage::Member(replica) = &mut self.stage {
                    replica.on_disk_report(&mut self.serving, report);
                }
            }
            Input::Replica(input) => {
                if let Stage::Member(replica) = &mut self.stage {
                    replica.handle(&mut self.serving, input)?;
                } else {
                    self.serving.handle_without_replica(input);
                }
            }
            Input::Member(input) => self.handle_member_input(*input)?,
        }
        StageHandler::new(self).drop_ended_replica()
    }

    fn handle_member_input(&mut self, input: MemberInput) -> Result<()> {
        let outcome = match input {
            MemberInput::Search(input) => SearchHandler::new(self).handle(input),
            MemberInput::Bootstrap(request) => SearchHandler::new(self).start_bootstrap(request),
            MemberInput::Created(result) => return StageHandler::new(self).on_created(result),
            MemberInput::NoRoom(reason) => {
                StageHandler::new(self).on_no_room(reason);
                None
            }
            MemberInput::DirectoryReturned => {
                return StageHandler::new(self).on_directory_returned();
            }
            MemberInput::Marked => {
                self.healing.is_marking = false;
                None
            }
        };
        if let Some(outcome) = outcome {
            StageHandler::new(self).on_search_outcome(outcome)?;
        }
        Ok(())
    }

    /// Returns the next output, or `None` if there is none until the next input.
    pub fn poll(&mut self) -> Result<Option<Output>> {
        let output = self.serving.cx.next_output();
        if output.is_some() || self.serving.cx.due == DueWork::None {
            return Ok(output);
        }
        let settled = self.settle();
        self.serving.cx.due = DueWork::None;
        settled?;
        Ok(self.serving.cx.next_output())
    }

    /// Processes all inputs since the last call, and a limited number of committed entries.
    fn settle(&mut self) -> Result<()> {
        self.check_running()?;
        if let Stage::Member(replica) = &mut self.stage {
            replica.start_iteration(&mut self.serving)?;
        }
        let ticks = self.timekeeper.take_due(self.serving.cx.now);
        if ticks > 0 {
            self.tick(ticks)?;
        }

        self.expire();
        let serving = &mut self.serving;
        if let Stage::Member(replica) = &mut self.stage {
            replica.advance(serving)?;
            StageHandler::new(self).drop_ended_replica()?;
        } else {
            serving.leases.maintain(&mut serving.cx, &mut serving.writes);
        }

        self.serving.finish_iteration();
        match &mut self.stage {
            Stage::Member(replica) => replica.finish_iteration(&mut self.serving),
            Stage::Creating(creation) => creation.advance(&mut self.serving),
            Stage::Searching(_) | Stage::Halted(..) => {}
        }
        Ok(())
    }

    fn tick(&mut self, ticks: u32) -> Result<()> {
        self.serving.cx.due = DueWork::All;
        let awaits_other_cluster = self.view().awaited_cluster().is_some();
        if let Stage::Member(replica) = &mut self.stage {
            replica.tick(&mut self.serving, ticks, awaits_other_cluster);
            StageHandler::new(self).drop_ended_replica()?;
        } else {
            // This node is not a member (any more), and its last messages as a member have been
            // sent. Clear the peer list to close the connections. Another node may run the same
            // member from a newer copy of the data directory, and these connections would compete
            // with that node's.
            self.serving.cx.peers.by_id.clear();
            self.serving.cx.publish_peers();
        }

        self.advance_search()?;
        let obstacle = obstacle(&self.view());
        self.obstacle_log.update(&self.serving.cx, obstacle);
        if self.stage.is_admitted() {
            self.healing.forget_if_old(&mut self.serving.cx);
        }
        Ok(())
    }

    fn advance_search(&mut self) -> Result<()> {
        if let Some(outcome) = SearchHandler::new(self).advance() {
            StageHandler::new(self).on_search_outcome(outcome)?;
        }
        Ok(())
    }

    /// Fails the requests and writes whose deadline has passed.
    fn expire(&mut self) {
        if !self.serving.cx.deadlines.start_expiry(self.serving.cx.now) {
            return;
        }
        self.serving.cx.obstacle = obstacle(&self.view());
        let now = self.serving.cx.now;
        let serving = &mut self.serving;
        serving.cx.due = DueWork::All;

        for (owner, response) in serving.writes.expire(&mut serving.cx) {
            match &mut self.stage {
                Stage::Member(replica) => replica.complete_write(serving, owner, response, now),
                _ => serving.complete_write(owner, response, now),
            }
        }
        serving.leases.expire(&mut serving.cx);
        serving.reads.expire(&mut serving.cx);
        serving.values.expire(&mut serving.cx);
        if let Stage::Member(replica) = &mut self.stage {
            replica.expire(serving);
        }
    }

    /// Fails once the node has halted and has recorded the reason on its disk.
    fn check_running(&self) -> Result<()> {
        match &self.stage {
            Stage::Halted(_, error) if !self.healing.is_marking => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn view(&self) -> LifecycleView<'_> {
        let Self { serving, search, stage, .. } = self;
        LifecycleView { cx: &serving.cx, members: serving.machine.members(), search, stage }
    }

    // ---- queries

    /// Returns the time by which the caller must pass [`Input::Time`].
    pub fn wake_at(&self) -> Instant {
        let ServingState { cx, machine, leases, values, .. } = &self.serving;
        if self.has_unapplied() && values.entry.is_none() {
            return cx.now;
        }
        let next = self.timekeeper.next_tick.min(cx.deadlines.earliest());
        let tick = self
            .stage
            .replica()
            .and_then(|replica| replica.lease_clock.next_due(&machine.tick_demand()));
        [tick, leases.managed.next_due()].into_iter().flatten().fold(next, Instant::min)
    }

    /// Returns this node's setting for the number of voters, unless the autopilot is off.
    pub fn wanted_voters(&self) -> Option<usize> {
        let settings = &self.serving.cx.settings;
        settings.autopilot.then_some(settings.voters)
    }

    /// Returns when no write could last commit, because only small messages reached a quorum.
    pub fn stalled_at(&self) -> Option<Instant> {
        self.stage.replica()?.health.stalled_at
    }

    /// Returns the member list from this node's state.
    pub fn member_list(&self) -> MemberList {
        ReportedMembers::new(&self.serving, self.stage.replica()).list()
    }

    /// See [`ReportedMembers::lagging_voters`].
    pub fn lagging_voters(&self) -> Vec<NodeId> {
        ReportedMembers::new(&self.serving, self.stage.replica()).lagging_voters()
    }

    /// Returns whether this closing node must keep running until its vote has been handed over.
    ///
    /// A member whose disk is too full for new entries does not wait, because it would never learn
    /// that the handover is done.
    pub fn delays_close(&self) -> bool {
        match self.close_delay() {
            _ if self.serving.disk.is_rejecting() => false,
            // The next election may need this member.
            Some(CloseDelay::VotesMove) => true,
            Some(_) => !self.is_leaderless(),
            None => false,
        }
    }

    /// Returns whether this node renews a lease, or has yet to revoke one.
    pub fn has_sessions(&self) -> bool {
        self.serving.leases.managed.len() > 0 || self.serving.leases.is_deleting()
    }

    /// Returns why this closing node has not ended its sessions, or `None` if it has.
    pub fn unended_sessions(&self) -> Option<String> {
        self.serving.leases.is_deleting().then(|| close_obstacle(&self.view()))
    }

    /// Fails if this closing member has a vote that could move, or if a move has not ended.
    pub fn check_handed_over(&self) -> Result<()> {
        let problem = match self.close_delay() {
            Some(CloseDelay::VoteCanMove) => "no standby has taken its vote",
            Some(CloseDelay::VotesMove) => "the move of the votes has not ended",
            Some(CloseDelay::Unannounced | CloseDelay::StaleViews | CloseDelay::OthersStop)
            | None => return Ok(()),
        };
        let cause = if self.serving.disk.is_rejecting() {
            "its disk is full"
        } else if self.has_leader() {
            "the timeout has passed"
        } else {
            "it has no Raft leader"
        };
        let text = format!(
            "the member has closed, but {problem} ({cause}): keep its data directory, and start it \
             again if the cluster has no quorum"
        );
        Err(Error::new(ErrorKind::Unavailable, text))
    }

    fn close_delay(&self) -> Option<CloseDelay> {
        self.stage.replica()?.close_delay(&self.serving)
    }

    /// Returns the address of a node that has recently rejected this member, although a quorum
    /// confirms it.
    pub fn disputed_by(&self) -> Option<&str> {
        self.stage.replica()?.admission.disputed_by(&self.serving.cx)
    }

    /// Returns whether the data directory has been deleted or replaced while this member ran.
    pub fn is_directory_lost(&self) -> bool {
        self.serving.disk.is_directory_lost
    }

    /// Returns the address at which the other nodes reach this one.
    pub fn own_address(&self) -> &str {
        self.serving.cx.own_address()
    }

    /// Returns the number of outputs that wait for [`poll`](Self::poll).
    pub fn output_count(&self) -> usize {
        self.serving.cx.output_count()
    }

    /// Returns a reader of the store's data. It can be used on any thread.
    pub fn reader(&self) -> MvccReader {
        self.serving.machine.reader()
    }

    /// Returns the watch hub. The caller advances it after every event-loop iteration.
    pub fn watch_hub(&self) -> &Arc<WatchHub> {
        &self.serving.watch_hub
    }

    /// Returns the state that the holders of leases share with this core.
    pub fn holders(&self) -> &Arc<HolderState> {
        &self.serving.leases.holders
    }

    pub fn machine(&self) -> &StateMachine {
        &self.serving.machine
    }

    pub fn address(&self) -> &EnvelopeAddress {
        &self.serving.cx.peers.address
    }

    /// Ends all managed leases when the node stops. The caller must wake the waiters of each one.
    pub fn end_managed_leases(&mut self) -> Vec<Arc<ManagedLease>> {
        self.serving.leases.holders.close();
        self.serving.leases.managed.end_where(self.serving.cx.now, |_| true)
    }

    pub fn garbage_collector(&mut self) -> GarbageCollector<'_> {
        GarbageCollector::new(&mut self.serving)
    }

    /// Returns the Raft term and vote, with the last applied entry as the commit index.
    ///
    /// A closing node writes this to disk, so that it shows the same state when it opens again.
    /// Raft's own commit index cannot be used: below that index, the log on disk may still contain
    /// old entries that a new leader has replaced.
    ///
    /// Returns `None` if the log and the state may belong to different members.
    pub fn final_hard_state(&self) -> Option<HardState> {
        let replica = self.stage.replica().filter(|_| self.view().has_own_state())?;
        Some(HardState { commit: self.machine().applied().0, ..replica.consensus.hard_state() })
    }

    /// Returns and resets the histogram of how long callers waited for their writes to be applied.
    #[cfg(feature = "metrics")]
    pub fn take_write_durations(&mut self) -> crate::base::duration_histogram::DurationHistogram {
        std::mem::take(&mut self.serving.writes.durations)
    }

    pub fn format(&self) -> Format {
        self.serving.cx.format
    }

    /// Returns the term for response headers.
    pub fn term(&self) -> Term {
        self.serving.cx.role.term
    }

    /// Returns whether the local state is known to contain every acknowledged write.
    ///
    /// This is true if this member is the leader and the only voter, and has committed an entry in
    /// its term. No other member can then have committed a write that is missing here. If there are
    /// learners, this member must also have applied all committed entries, because a learner can
    /// acknowledge a write to its caller before this member has applied it.
    pub fn leads_alone(&self) -> bool {
        let is_current = || self.serving.machine.members().len() == 1 || !self.has_unapplied();
        self.stage.replica().is_some_and(|replica| replica.consensus.leads_alone())
            && self.serving.cx.is_open
            && is_current()
    }

    /// See [`LocalData::has_joined`](crate::requests::LocalData::has_joined).
    pub fn has_joined(&self) -> bool {
        self.serving.reads.has_joined
    }

    /// Returns how recent the published state is: it has every write acknowledged before this time.
    ///
    /// Zero if no such time is known. The writes may have been acknowledged by any member.
    pub fn current_as_of(&self) -> Instant {
        self.serving.reads.current_as_of
    }

    /// Returns the best member to transfer the leadership to. `None` if this member does not lead.
    pub fn successor(&self) -> Option<NodeId> {
        let replica = self.stage.replica()?;
        successor(&self.serving.cx, self.machine(), &replica.consensus, &replica.health.standings)
    }

    /// Returns what the next entry waits for. All pending writes wait for that entry.
    pub fn wait_stage(&self) -> WaitStage {
        let machine = &self.serving.machine;
        let replica = self.stage.replica();
        let next = machine.applied().0.next();
        if self.has_unapplied() || machine.unfinished_since().is_some() {
            WaitStage::Apply
        } else if self.awaits_disk_room()
            || replica.is_some_and(|replica| replica.consensus.is_syncing(next))
        {
            WaitStage::Disk
        } else if self.has_leader()
            && !self.serving.cx.is_leader()
            && replica.is_some_and(|replica| replica.health.commits.is_committed(next))
        {
            WaitStage::Lag
        } else {
            WaitStage::Quorum
        }
    }

    /// Returns whether writes wait for room on the disks.
    fn awaits_disk_room(&self) -> bool {
        self.serving.disk.room_without_wait() < DiskRoom::Data
    }

    pub fn lagging_snapshot(&self) -> Option<LaggingSnapshot> {
        let ServingState { cx, machine, disk, .. } = &self.serving;
        self.stage.replica()?.snapshots.lagging(cx, machine.mvcc(), disk)
    }

    /// Returns why the disks have no room for a write that adds data, or `None` if they have.
    pub fn disk_refusal(&self) -> Option<&'static str> {
        self.serving.disk.refusal(&self.serving.cx)
    }

    /// Describes the slow disks, if this member has one or needs one for a quorum.
    pub fn slow_disks(&self) -> Option<String> {
        let ServingState { cx, machine, disk, .. } = &self.serving;
        self.stage.replica()?.health.describe_slow_disks(cx, machine.conf(), disk)
    }

    /// Returns the names of the members that do not catch up despite repeated snapshots.
    pub fn stuck_members(&self) -> Vec<String> {
        let Some(replica) = self.stage.replica() else { return Vec::new() };
        let stuck = replica.snapshots.catch_ups.stuck_members();
        stuck.map(|id| self.serving.cx.peers.name(id)).collect()
    }

    /// Returns what has made this member compact history that the settings still retain.
    pub fn short_history(&self) -> Option<HistoryLimit> {
        self.serving.retention.short_history()
    }

    pub fn name(&self) -> &str {
        &self.serving.cx.settings.name
    }

    /// Returns whether committed entries are left for a later iteration.
    pub fn has_unapplied(&self) -> bool {
        self.stage.replica().is_some_and(|replica| !replica.apply_queue.is_empty())
    }

    pub fn has_leader(&self) -> bool {
        self.serving.cx.role.leader.is_some()
    }

    /// Returns whether there has been no leader for three election timeouts.
    pub fn is_leaderless(&self) -> bool {
        self.serving.leader_history.is_missing
    }

    /// Returns whether this member receives new writes: it has a leader, an open cluster and a
    /// working disk.
    pub fn is_connected(&self) -> bool {
        self.has_leader() && self.serving.cx.is_open && self.serving.disk.outage().is_none()
    }

    /// Returns whether this member follows the cluster. Unlike for
    /// [`is_connected`](Self::is_connected), a slow or full disk counts only once the member lags.
    pub fn has_contact(&self) -> bool {
        let lags =
            || self.member_list().get(self.address().node).is_none_or(|own| own.lag > Some(0));
        self.is_connected() || (self.has_leader() && self.serving.cx.is_open && !lags())
    }

    /// Returns when this member stopped being [connected](Self::is_connected), and why. Returns
    /// `None` if it is connected.
    pub fn outage(&self) -> Option<(Instant, String)> {
        if self.has_leader() && self.serving.cx.is_open {
            return self.serving.disk.outage().map(|(since, reason)| (since, reason.to_owned()));
        }
        let reason =
            obstacle(&self.view()).unwrap_or_else(|| "the member has no Raft leader".to_owned());
        Some((self.serving.leader_history.last_known_at.unwrap_or(self.serving.cx.now), reason))
    }

    /// Returns the state of a lease, or `None` if it does not exist or fails the filter.
    pub fn lease_info(&self, id: LeaseId, filter: &LeaseFilter) -> Option<LeaseInfo> {
        let leases = self.serving.machine.leases();
        let lease = leases.find(id, filter)?;
        let replica = lease.until.and(self.stage.replica());
        let elapsed = replica
            .map_or(0, |replica| replica.lease_clock.millis_since_applied(self.serving.cx.now));
        Some(LeaseInfo {
            granted_ttl: Duration::from_millis(lease.ttl),
            remaining_ttl: Duration::from_millis(leases.remaining(lease).saturating_sub(elapsed)),
        })
    }

    /// Estimates the current lease clock: its last applied value plus the time elapsed since then.
    pub fn estimate_clock(&self) -> u64 {
        let now = self.serving.cx.now;
        let elapsed =
            self.stage.replica().map_or(0, |replica| replica.lease_clock.millis_since_applied(now));
        self.serving.machine.leases().clock().now + elapsed
    }

    pub fn jobs_mut(&mut self) -> &mut JobIndex {
        self.serving.machine.jobs_mut()
    }

    /// Writes a key to this member's state only, to simulate a bug that makes the states diverge.
    #[cfg(any(test, feature = "internals"))]
    pub fn corrupt_state(&mut self, key: &[u8], value: &[u8]) {
        self.serving.machine.corrupt(key, value);
    }

    /// Returns the log of this member, or `None` if the node is not a member.
    #[cfg(any(test, feature = "internals"))]
    pub fn inspect(&self) -> Option<ReplicaView<'_>> {
        self.stage.replica().map(|replica| ReplicaView::of(&self.serving, replica))
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn inspector(&self) -> CoreInspector<'_> {
        CoreInspector { serving: &self.serving, replica: self.stage.replica() }
    }

    /// Appends the sizes of all bounded collections. Call this only between event-loop iterations.
    ///
    /// The requests of this node's callers are not included: the mailbox limits them.
    #[cfg(any(test, feature = "internals"))]
    pub fn sizes(&self, out: &mut Vec<BoundedSize>) {
        self.inspector().sizes(out);
        let reports = self.search.reports.len();
        out.push(BoundedSize::new("reports of the search", reports, search::MAX_REPORTS));
    }
}
