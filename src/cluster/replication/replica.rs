//! The components of one member, and the order in which they run.

use std::collections::VecDeque;

use super::apply::{ApplyHandler, ApplyQueue};
use super::client_responses::ClientResponses;
use super::context::{Context, DueWork};
use super::crashes::{CrashHandler, Crashes};
use super::disk::limit_repetitions;
use super::inbound::{EnvelopeHandler, ReplicaMessage};
use super::leadership::{LeadershipHandler, LeadershipTransfer, resign};
use super::lease_clock::LeaseTicker;
use super::log_cache::{KEPT_QUEUE_ITEMS, LogCache, LogCacheHandler};
use super::repair::{Repair, RepairHandler};
use super::serving_state::ServingState;
use super::snapshots::{SnapshotHandler, Snapshots};
use super::state_checks::{StateCheckHandler, StateChecks};
use super::value_reads::{ValueHandler, ValueOutcome};
use super::writes::{Proposals, WriteHandler};
use crate::base::entry::{Entry, HardState, SnapshotMetadata};
use crate::base::time::Instant;
use crate::cluster::consensus::{Consensus, ConsensusEffect, ConsensusInit, RoleInfo};
use crate::cluster::envelope::{Envelope, EnvelopeBody};
use crate::cluster::io::{Input, Output, Response, SnapshotFile, ValueRead};
use crate::cluster::members::{
    Admission, ChangeCoordinator, ChangeHandler, HealthHandler, HelloHandler, MemberHealth,
    ReplicaEnd, ReportedMembers, SecretSeed,
};
use crate::config::TICKS_PER_HEARTBEAT;
use crate::error::Result;
use crate::requests::WriteOwner;

/// The maximum size of the entries that are applied in one batch, in bytes.
const MAX_APPLY_BYTES: u64 = 8 << 20;

/// What the directory of a member contains in addition to its state.
#[derive(Debug, Default)]
pub struct StoredLog {
    pub hard_state: HardState,
    /// The position and the configuration of the state. Empty for a member that joins (R12).
    pub metadata: SnapshotMetadata,
    /// The entries after that position.
    pub entries: Vec<Entry>,
    pub snapshot: Option<SnapshotFile>,
    /// The size of the entries between the snapshot and the state.
    pub applied_bytes: u64,
}

/// The state of one cluster member. See the module documentation.
pub struct Replica {
    pub consensus: Consensus,
    /// The effects of consensus that are not executed yet.
    pub(super) effects: VecDeque<ConsensusEffect>,
    pub apply_queue: ApplyQueue,
    pub(super) client_responses: ClientResponses,
    pub admission: Admission,
    pub(in crate::cluster) health: MemberHealth,
    pub(super) crashes: Crashes,
    pub changes: ChangeCoordinator,
    pub(super) proposals: Proposals,
    pub lease_clock: LeaseTicker,
    pub snapshots: Snapshots,
    pub(super) repair: Repair,
    pub checks: StateChecks,
    pub(super) log_cache: LogCache,
    pub(super) transfer: Option<LeadershipTransfer>,
}

impl Replica {
    /// Creates the member with the identity of `node`, and applies its committed entries.
    pub fn new(node: &mut ServingState, log: StoredLog, seed: SecretSeed) -> Result<Box<Self>> {
        let Context { ref settings, identity, now, .. } = node.cx;
        let mut consensus = Consensus::new(ConsensusInit {
            id: identity.node,
            seed: identity.read_round_seed(),
            election_ticks: settings.election_ticks,
            heartbeat_ticks: TICKS_PER_HEARTBEAT as usize,
            max_append_bytes: settings.max_append_bytes,
            max_inflight: settings.max_inflight,
            max_uncommitted_bytes: settings.max_uncommitted_bytes,
            max_apply_bytes: MAX_APPLY_BYTES,
            hard_state: log.hard_state,
            applied: log.metadata.index,
            metadata: log.metadata,
            entries: log.entries,
        })?;
        let mut snapshots = Snapshots::new(identity.boot);
        snapshots.log_bytes = log.applied_bytes;
        log.snapshot.into_iter().for_each(|file| snapshots.set_saved(&mut consensus, file));
        let mut replica = Box::new(Self {
            consensus,
            effects: VecDeque::new(),
            apply_queue: ApplyQueue::default(),
            client_responses: ClientResponses::default(),
            admission: Admission::new(now),
            health: MemberHealth::default(),
            crashes: Crashes::default(),
            changes: ChangeCoordinator::new(seed),
            proposals: Proposals::default(),
            lease_clock: LeaseTicker::new(now, settings.election),
            snapshots,
            repair: Repair::new(identity.boot, now),
            checks: StateChecks::new(now.after(settings.state_check_interval)),
            log_cache: LogCache::default(),
            transfer: None,
        });
        node.cx.role = replica.consensus.role();
        node.machine.respond_only_to(identity.node, identity.boot);
        replica.replay(node)?;
        replica.on_members_changed(node);
        Ok(replica)
    }

    /// Applies and publishes the committed entries of the recovered log.
    fn replay(&mut self, node: &mut ServingState) -> Result<()> {
        self.consensus.drain(&mut self.effects)?;
        self.execute_effects(node)?;
        while !self.apply_queue.is_empty() {
            self.apply_queue.start_iteration();
            if node.values.entry.is_some() {
                // No other thread runs yet, so this one reads the values.
                node.values.cancel_entry();
                let entry = self.apply_queue.next(node.cx.settings.max_changes);
                match node.machine.read_values(entry.expect("an entry waits")) {
                    // The other members may have the values.
                    Err(_) if node.machine.members().len() > 1 => break,
                    result => result?,
                }
            }
            self.apply_committed(node)?;
            node.machine.limit_memory(node.cx.settings.value_memory_bytes);
        }
        self.apply_queue.publish(&mut node.machine);
        Ok(())
    }

    /// Leaves consensus. Messages that are ready still leave, but no further entry is applied.
    pub fn end(mut self, node: &mut ServingState) -> Result<()> {
        // The `raft` crate holds back the messages of a follower, so take those of a leader first.
        self.consensus.drain(&mut self.effects)?;
        self.effects.retain(|effect| matches!(effect, ConsensusEffect::Send { .. }));
        self.execute_effects(node)?;
        self.consensus.step_down();
        self.on_role_changed(node, self.consensus.role());
        LeadershipHandler::new(node, &mut self).cancel();
        self.apply_queue.publish(&mut node.machine);
        node.values.on_replica_ended();
        node.disk.set_backlog(&node.cx, false, false);
        Ok(())
    }

    /// See [`ReportedMembers::delays_close`].
    pub fn delays_close(&self, node: &ServingState) -> bool {
        let cx = &node.cx;
        let members = node.machine.members();
        // A transport drops its queues when it closes, and the others may wait for the last commit.
        let owes_commit = cx.is_leader()
            && members.get(cx.identity.node).is_some_and(|own| own.candidacy.is_closing)
            && !self.health.has_reported(cx, members);
        self.admission.is_admitted()
            && (owes_commit || ReportedMembers::new(node, Some(self)).delays_close())
    }

    // ---- inputs

    /// Handles an input that [`ServingState::handle`] has returned.
    pub fn handle(&mut self, node: &mut ServingState, input: Input) -> Result<()> {
        match input {
            Input::Deliver(envelope) => self.deliver(node, envelope)?,
            Input::TransferLeadership { request_id, to, deadline } => {
                LeadershipHandler::new(node, self).start_transfer(request_id, to, deadline);
            }
            Input::Unreachable(peer) => self.consensus.report_unreachable(peer),
            Input::Gone { .. } if !self.admission.is_admitted() => {}
            Input::Gone { member, ended_at } => {
                CrashHandler::new(node, self).on_gone(member, ended_at);
            }
            Input::Persisted(ticket) => self.consensus.persisted(ticket),
            Input::DiskOverdue(_) => self.consensus.set_disk_overdue(node.disk.is_overdue()),
            Input::DiskFull(_) => SnapshotHandler::new(node, self).report_disk(),
            Input::FreeBytes(_) => SnapshotHandler::new(node, self).check_space(),
            Input::ValuesRead { read, result } => self.on_values_read(node, read, result),
            Input::Scrubbed => self.repair.on_scrubbed(node.cx.now),
            input => {
                if let Some((from, message)) = SnapshotHandler::new(node, self).on_report(input) {
                    EnvelopeHandler::new(node, self).step(from, message)?;
                }
            }
        }
        Ok(())
    }

    fn deliver(&mut self, node: &mut ServingState, mut envelope: Envelope) -> Result<()> {
        let Some(message) = EnvelopeHandler::new(node, self).handle(&mut envelope)? else {
            return Ok(());
        };
        let from = envelope.from;
        match message {
            ReplicaMessage::Hello(hello) => {
                HelloHandler::new(node, self).on_hello(&envelope, *hello);
            }
            ReplicaMessage::Progress(report) => {
                HealthHandler::new(node, self).on_progress(from, report);
            }
            ReplicaMessage::Crash(report) => CrashHandler::new(node, self).on_report(from, report),
            ReplicaMessage::Hash { report, wants_reply } => {
                StateCheckHandler::new(node, self).on_hash(from, &report, wants_reply);
            }
            ReplicaMessage::Forward(writes) => {
                WriteHandler::new(node, self).accept_forwarded(&envelope, writes);
            }
            // The state of a former member may be the reason why it was replaced.
            ReplicaMessage::FetchRecords { .. } if !node.cx.owns(&node.machine) => {}
            ReplicaMessage::FetchRecords { request, positions } => {
                let mvcc = node.machine.mvcc();
                self.snapshots.on_fetch(&mut node.cx, mvcc, (from, request), positions);
            }
            ReplicaMessage::Records { request, records } => {
                self.snapshots.on_records(&mut node.cx, from, request, &records);
                RepairHandler::new(node, self).on_records(from, request, &records);
            }
        }
        Ok(())
    }

    fn on_values_read(
        &mut self,
        node: &mut ServingState,
        read: Box<ValueRead>,
        result: Result<()>,
    ) {
        let failure = result.as_ref().err();
        let repair = failure.map(|error| RepairHandler::new(node, self).on_read_failed(error));
        match ValueHandler::new(node).on_read(read, result, repair) {
            Some(ValueOutcome::Lost(error)) => {
                let reason = format!("a committed entry cannot be applied: {error}");
                self.admission.end(ReplicaEnd::Damaged(reason));
            }
            Some(ValueOutcome::KeptResponse(write, response)) => {
                self.client_responses.replace(&write, response);
            }
            None => {}
        }
    }

    // ---- an iteration

    /// Applies the entries that the last iteration has left.
    pub fn start_iteration(&mut self, node: &mut ServingState) -> Result<()> {
        self.apply_queue.start_iteration();
        self.apply_committed(node)
    }

    /// Passes `ticks` to consensus, retries lost messages, and checks for stalled work.
    pub fn tick(&mut self, node: &mut ServingState, ticks: u32, awaits_other_cluster: bool) {
        if self.admission.is_admitted() {
            (0..ticks).for_each(|_| self.consensus.tick());
            CrashHandler::new(node, self).tick();
        }
        HealthHandler::new(node, self).tick(awaits_other_cluster);
        if !node.cx.is_leader() {
            node.writes.expire_attempts(&node.cx);
            node.reads.retry_request(&mut node.cx);
        } else if node.disk.is_stalled(&node.cx) {
            // A leader with a hanging disk applies nothing, but its heartbeats prevent an election.
            resign(&node.cx, &node.machine, &mut self.consensus);
        }
        if node.cx.peers.expire_routes(node.cx.now) {
            node.cx.publish_peers();
        }
        HelloHandler::new(node, self).tick();
        RepairHandler::new(node, self).tick();
        SnapshotHandler::new(node, self).tick();
        StateCheckHandler::new(node, self).tick();
        SnapshotHandler::new(node, self).report_disk();
        self.snapshots.tick(&mut node.cx);
        self.client_responses.expire(node.cx.now);
        if LogCacheHandler::new(node, self).discard_old() {
            self.effects.shrink_to(KEPT_QUEUE_ITEMS);
            self.apply_queue.shrink();
            node.writes.shrink(KEPT_QUEUE_ITEMS);
            node.cx.shrink_outputs();
        }
        let ServingState { cx, machine, retention, writes, disk, .. } = node;
        cx.peers.expire_pieces(cx.now, cx.settings.stall_timeout());
        let needs_room = disk.needs_compaction(cx);
        retention.compact_if_due(cx, machine.mvcc(), needs_room, writes);
        retention.report_quota(cx, machine.mvcc());
    }

    /// Fails the requests to this member whose deadline has passed.
    pub fn expire(&mut self, node: &mut ServingState) {
        LeadershipHandler::new(node, self).expire();
    }

    /// Passes the pending requests to consensus, and executes its effects until none is left.
    pub fn advance(&mut self, node: &mut ServingState) -> Result<()> {
        if node.cx.due == DueWork::All {
            LogCacheHandler::new(node, self).discard_replicated();
        }
        while !self.admission.has_ended() {
            if node.cx.due == DueWork::All {
                self.advance_cluster(node);
            }
            node.leases.maintain(&mut node.cx, &mut node.writes);
            WriteHandler::new(node, self).continue_command();
            for (owner, response) in WriteHandler::new(node, self).take_refused() {
                self.complete_write(node, owner, response, node.cx.now);
            }
            WriteHandler::new(node, self).send();
            node.reads.start_round(&mut node.cx, &mut self.consensus);
            self.consensus.drain(&mut self.effects)?;
            if self.effects.is_empty() && !self.snapshots.is_proposed() {
                break;
            }
            self.execute_effects(node)?;
            self.snapshots.finish_ignored(&mut node.cx);
        }
        self.apply_queue.publish(&mut node.machine);
        Ok(())
    }

    /// Continues the transfers of snapshots, the changes of the members, and the lease clock.
    fn advance_cluster(&mut self, node: &mut ServingState) {
        for (to, sent) in self.snapshots.results.drain(..) {
            self.consensus.report_snapshot(to, sent);
        }
        let own = node.machine.members().get(node.cx.identity.node);
        let is_close_unannounced =
            node.cx.is_closing && own.is_some_and(|own| !own.candidacy.is_closing);
        if !node.cx.is_announced || (is_close_unannounced && self.delays_close(node)) {
            self.admission.announce(&mut node.cx, &mut node.writes);
        }
        self.admission.admit_if_confirmed(&node.cx, &mut self.consensus);
        ChangeHandler::new(node, self).advance();
        CrashHandler::new(node, self).end_tied_leases();
        WriteHandler::new(node, self).start_lease_clock();
    }

    /// Takes a snapshot of the published state if one is due.
    pub fn finish_iteration(&mut self, node: &mut ServingState) {
        if node.cx.due == DueWork::All && node.cx.owns(&node.machine) {
            self.snapshots.take_if_due(&mut node.cx, &node.machine);
        }
    }

    // ---- the effects of consensus

    fn execute_effects(&mut self, node: &mut ServingState) -> Result<()> {
        while let Some(effect) = self.effects.pop_front() {
            let cx = &mut node.cx;
            if !effect.serves_requests() {
                cx.due = DueWork::All;
            }
            match effect {
                ConsensusEffect::Send { to, mut message } => {
                    limit_repetitions(cx, to, &mut message);
                    cx.send(to, &EnvelopeBody::Raft(message));
                }
                ConsensusEffect::Persist(log_write) => {
                    if log_write.install_snapshot.is_some() {
                        self.snapshots.on_accepted();
                    }
                    node.unsynced = Some(log_write.ticket);
                    cx.push(Output::Persist(log_write));
                }
                ConsensusEffect::Committed { entries } => {
                    self.apply_queue.extend(entries);
                    self.apply_committed(node)?;
                }
                ConsensusEffect::ReadReady { round, index } => {
                    node.reads.on_round_confirmed(cx, round, index);
                }
                ConsensusEffect::SendSnapshot { to, term, metadata } => {
                    if StateCheckHandler::new(node, self).may_send_snapshot(to, metadata.index) {
                        self.snapshots.send(&mut node.cx, node.machine.mvcc(), to, term, &metadata);
                    } else {
                        self.snapshots.results.push((to, false));
                    }
                }
                ConsensusEffect::CreateSnapshot => self.snapshots.is_requested = true,
                ConsensusEffect::DiscardEntries { entries } => {
                    cx.push(Output::DiscardEntries(entries));
                }
                ConsensusEffect::InstallSnapshot { metadata } => {
                    self.install_snapshot(node, &metadata)?;
                }
                ConsensusEffect::RoleChanged(role) => self.on_role_changed(node, role),
            }
        }
        Ok(())
    }

    /// Applies committed entries in order, until this iteration has done enough work.
    fn apply_committed(&mut self, node: &mut ServingState) -> Result<()> {
        while let Some(next) = self.apply_queue.next(node.cx.settings.max_changes)
            && ValueHandler::new(node).prepare_entry(next)
            && let Some(outcome) = ApplyHandler::new(node, self).apply_next()?
        {
            node.cx.due = DueWork::All;
            if outcome.has_changed_members {
                self.on_members_changed(node);
            }
            if let Some(((owner, response), deadline)) = outcome.completed {
                self.complete_write(node, owner, response, deadline);
            }
            if let Some(write) = outcome.incomplete {
                ValueHandler::new(node).complete_kept_response(write, &self.client_responses);
            }
            if outcome.starts_state_check {
                self.checks.on_applied(&mut node.cx, &node.machine);
            }
            if outcome.has_ended_restored_command {
                self.complete_recorded_writes(node);
            }
        }
        Ok(())
    }

    /// Replaces the state machine after consensus has installed a received snapshot.
    fn install_snapshot(
        &mut self,
        node: &mut ServingState,
        metadata: &SnapshotMetadata,
    ) -> Result<()> {
        let machine = self.snapshots.install(&mut node.cx, &mut self.consensus, metadata)?;
        node.values.cancel_entry();
        ApplyHandler::new(node, self).replace_state(machine);
        self.checks.on_state_replaced();
        node.end_divergence();
        self.on_members_changed(node);
        self.complete_recorded_writes(node);
        ApplyHandler::new(node, self).on_leases_replaced();
        Ok(())
    }

    fn complete_recorded_writes(&mut self, node: &mut ServingState) {
        for (owner, response) in ApplyHandler::new(node, self).take_recorded_writes() {
            self.complete_write(node, owner, response, node.cx.now);
        }
    }

    /// Like [`ServingState::complete_write`], but also for the writes of this replica itself.
    pub fn complete_write(
        &mut self,
        node: &mut ServingState,
        owner: WriteOwner,
        response: Response,
        deadline: Instant,
    ) {
        match owner {
            WriteOwner::Announcement => self.admission.on_announced(&mut node.cx, &response),
            WriteOwner::MemberChange => self.changes.on_response(&node.cx, &response),
            owner => node.complete_write(owner, response, deadline),
        }
    }

    fn on_members_changed(&mut self, node: &mut ServingState) {
        let previous = node.cx.format;
        node.on_members_changed();
        let format = node.cx.format;
        if format > previous && self.admission.is_admitted() {
            node.cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, %format, "the cluster format has risen");
            });
        }
        self.snapshots.outgoing.retain(|id, _| node.cx.peers.is_member(*id));
        self.crashes.on_members_changed(node.cx.now, node.machine.members());
        self.health.compare_target_voters(&node.cx, node.machine.members());
    }

    fn on_role_changed(&mut self, node: &mut ServingState, role: RoleInfo) {
        let previous = std::mem::replace(&mut node.cx.role, role);
        assert!(role.term >= previous.term, "the term went back from {previous:?} to {role:?}");
        node.leader_history.on_role_changed(&node.cx);
        if (previous.leader, previous.term) != (role.leader, role.term) {
            node.writes.rewind();
            node.reads.requeue_round(&mut node.cx);
            self.lease_clock.stop();
            self.health.on_leader_changed();
            self.changes.end_attempt(&mut node.cx);
        }
        if !node.cx.is_leader() {
            node.reads.drop_peer_requests();
            // Consensus needs no report of these transfers.
            self.snapshots.outgoing.clear();
        }
        LeadershipHandler::new(node, self).on_role_changed(previous.term);
    }
}
