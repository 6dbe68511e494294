//! The components of one member, and the order in which they run.

use std::collections::VecDeque;
use std::time::Duration;

use super::apply::{ApplyHandler, ApplyQueue, CompletedWrite};
use super::client_responses::ClientResponses;
use super::context::{Context, DueWork};
use super::crashes::{CrashHandler, Crashes};
use super::disk::full_peers;
use super::inbound::{EnvelopeHandler, ReplicaMessage};
use super::leadership::{LeadershipHandler, LeadershipTransfer};
use super::lease_clock::LeaseTicker;
use super::log_cache::{KEPT_QUEUE_ITEMS, LogCache, LogCacheHandler};
use super::repair::{Repair, RepairHandler};
use super::serving_state::ServingState;
use super::snapshots::{SnapshotHandler, Snapshots};
use super::state_checks::{StateCheckHandler, StateChecks};
use super::value_reads::{ValueHandler, ValueOutcome};
use super::wall_time;
use super::writes::{Proposals, WriteHandler, note_logged_writes};
use crate::base::entry::{Entry, HardState, SnapshotMetadata};
use crate::base::time::Instant;
use crate::cluster::consensus::{
    Consensus, ConsensusEffect, ConsensusInit, ConsensusRole, RoleInfo,
};
use crate::cluster::envelope::{Envelope, EnvelopeBody};
use crate::cluster::io::{
    DiskInput, Output, ReplicaInput, Response, SnapshotFile, SnapshotInput, ValueRead,
};
use crate::cluster::members::{
    Admission, ChangeCoordinator, ChangeHandler, CloseDelay, HealthHandler, HelloHandler,
    MemberHealth, ReplicaEnd, ReportedMembers, SecretSeed,
};
use crate::config::TICKS_PER_HEARTBEAT;
use crate::error::Result;
use crate::requests::WriteOwner;

/// The maximum size of the entries that are applied in one batch, in bytes.
const MAX_APPLY_BYTES: u64 = 8 << 20;

/// How long the only voter waits before a lost value halts it. If the whole directory is being
/// deleted, the periodic check can notice that meanwhile, and the node keeps running.
const LOST_VALUE_DELAY: Duration = Duration::from_secs(10);

/// The Raft log and related data, as read from a member's data directory. The state machine is not
/// included.
#[derive(Debug, Default)]
pub struct StoredLog {
    pub hard_state: HardState,
    /// The log position and the Raft configuration of the stored state machine. Empty for a member
    /// that is joining (R12).
    pub metadata: SnapshotMetadata,
    /// The log entries after the position in `metadata`.
    pub entries: Vec<Entry>,
    pub snapshot: Option<SnapshotFile>,
    /// The size of the entries after `snapshot` that the state machine has already applied.
    pub applied_bytes: u64,
}

/// The state of one cluster member. See the module documentation.
pub struct RaftReplica {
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

impl RaftReplica {
    /// Creates the member with the identity in `serving`, and applies its committed entries.
    pub fn new(serving: &mut ServingState, log: StoredLog, seed: SecretSeed) -> Result<Box<Self>> {
        let Context { ref settings, identity, now, .. } = serving.cx;
        let mut consensus = Consensus::new(ConsensusInit {
            id: identity.node,
            boot_count: identity.boot.count,
            election_ticks: settings.election_ticks,
            heartbeat_ticks: TICKS_PER_HEARTBEAT as usize,
            max_append_bytes: settings.max_append_bytes,
            max_inflight: settings.max_inflight,
            max_inflight_bytes: settings.buffers.append_bytes(),
            max_uncommitted_bytes: settings.max_uncommitted_bytes,
            max_apply_bytes: MAX_APPLY_BYTES,
            hard_state: log.hard_state,
            applied: log.metadata.index,
            metadata: log.metadata,
            entries: log.entries,
        })?;
        let mut snapshots = Snapshots::new(identity.boot);
        snapshots.log_bytes = log.applied_bytes;
        if let Some(file) = log.snapshot {
            snapshots.set_saved(&mut consensus, file);
        }

        let mut replica = Box::new(Self {
            consensus,
            effects: VecDeque::new(),
            apply_queue: ApplyQueue::default(),
            client_responses: ClientResponses::new(settings.buffers),
            admission: Admission::new(now),
            health: MemberHealth::default(),
            crashes: Crashes::default(),
            changes: ChangeCoordinator::new(seed),
            proposals: Proposals::default(),
            lease_clock: LeaseTicker::new(now, settings.election),
            snapshots,
            repair: Repair::new(identity.boot, now, settings.election),
            checks: StateChecks::new(now.after(settings.state_check_interval)),
            log_cache: LogCache::default(),
            transfer: None,
        });

        serving.cx.role = replica.consensus.role();
        serving.machine.respond_only_to(identity.node, identity.boot);
        replica.replay(serving)?;
        replica.on_members_changed(serving);
        Ok(replica)
    }

    /// Applies and publishes the committed entries of the recovered log.
    fn replay(&mut self, serving: &mut ServingState) -> Result<()> {
        self.consensus.drain(&mut self.effects)?;
        self.execute_effects(serving)?;
        while !self.apply_queue.is_empty() {
            self.apply_queue.start_iteration();
            if serving.values.entry.is_some() {
                // The next entry needs values from the disk. No other thread runs yet, so read the
                // values on this thread.
                serving.values.cancel_entry();
                let entry = self.apply_queue.next(serving.cx.settings.max_changes);
                match serving.machine.read_values(entry.expect("an entry waits")) {
                    // The other members may have the values, so a repair can restore them later.
                    Err(_) if serving.machine.members().len() > 1 => break,
                    result => result?,
                }
            }
            self.apply_committed(serving)?;
            serving.machine.limit_memory(serving.cx.settings.value_memory_bytes);
        }
        self.apply_queue.publish(&mut serving.machine);
        Ok(())
    }

    /// Stops taking part in consensus. Sends the ready messages, but applies no further entry.
    pub fn end(mut self, serving: &mut ServingState) -> Result<()> {
        // Collect the outgoing messages before stepping down. Afterwards this member is a follower,
        // and the `raft` crate holds back a follower's messages.
        self.consensus.drain(&mut self.effects)?;
        self.effects.retain(|effect| {
            matches!(effect, ConsensusEffect::Send { .. } | ConsensusEffect::SendQuorum { .. })
        });
        self.execute_effects(serving)?;
        self.consensus.step_down();
        self.on_role_changed(serving, self.consensus.role());
        LeadershipHandler::new(serving, &mut self).cancel();
        self.apply_queue.publish(&mut serving.machine);
        serving.values.on_replica_ended();
        serving.disk.set_backlog(&serving.cx, false, false);
        Ok(())
    }

    /// Returns why this member must go on running, although its node is closing.
    pub fn close_delay(&self, serving: &ServingState) -> Option<CloseDelay> {
        if !self.admission.is_admitted() {
            return None;
        }
        // The cluster may lose its quorum when this voter closes. Another closing member that still
        // expects its vote to move would then wait in vain, and fail.
        let own = serving.machine.members().get(serving.cx.identity.node);
        let is_voter = own.is_some_and(|own| !own.learner);
        let is_needed = is_voter && self.health.expects_stale_views(&serving.cx);
        let members = ReportedMembers::new(serving, Some(self));
        let is_unannounced = members.must_announce_stop() && serving.cx.has_contact();
        members
            .vote_delay()
            .or(is_needed.then_some(CloseDelay::StaleViews))
            .or_else(|| members.stop_delay(&self.health))
            .or(is_unannounced.then_some(CloseDelay::Unannounced))
    }

    // ---- inputs

    /// Passes an input to the component that it concerns.
    pub fn handle(&mut self, serving: &mut ServingState, input: ReplicaInput) -> Result<()> {
        match input {
            ReplicaInput::Deliver(envelope) => self.deliver(serving, envelope)?,
            ReplicaInput::TransferLeadership { request_id, to, is_explicit, deadline } => {
                WriteHandler::new(serving, self).propose_tick();
                LeadershipHandler::new(serving, self).start_transfer(
                    request_id,
                    to,
                    is_explicit,
                    deadline,
                );
            }
            ReplicaInput::Unreachable(peer) => self.consensus.report_unreachable(peer),
            ReplicaInput::Gone { member, ended_at } => {
                if self.admission.is_admitted() {
                    CrashHandler::new(serving, self).on_gone(member, ended_at);
                }
            }
            ReplicaInput::Snapshot(report) => {
                // A new snapshot replaces the corrupt files, and with them the only record of their
                // corruption.
                if matches!(report, SnapshotInput::Taken { .. }) {
                    RepairHandler::new(serving, self).collect_corruption();
                }
                if let Some((from, message)) = SnapshotHandler::new(serving, self).on_report(report)
                {
                    EnvelopeHandler::new(serving, self).step(from, message)?;
                }
            }
            ReplicaInput::ValuesRead { read, result } => self.on_values_read(serving, read, result),
            ReplicaInput::Scrubbed => self.repair.on_scrubbed(serving.cx.now),
        }
        Ok(())
    }

    /// Reacts to a report about the disk, after the [`ServingState`] has recorded it.
    pub fn on_disk_report(&mut self, serving: &mut ServingState, report: DiskInput) {
        match report {
            DiskInput::Persisted(ticket) => self.consensus.persisted(ticket),
            DiskInput::Overdue(_) => self.consensus.set_disk_overdue(serving.disk.is_overdue()),
            DiskInput::Full(_) => SnapshotHandler::new(serving, self).report_disk(),
            DiskInput::FreeBytes(_) => {
                SnapshotHandler::new(serving, self).check_space();
                // Fast writes can fill a small disk within a few ticks.
                let ServingState { cx, machine, retention, writes, disk, .. } = serving;
                if disk.spare_margins(cx).is_some() && self.snapshots.has_own_files(cx, machine) {
                    retention.compact_if_due(cx, machine.mvcc(), disk, writes);
                }
            }
            DiskInput::DirectoryLost => self.check_directory(serving),
        }
    }

    /// Ends this replica if its directory is lost, because it must not vote or acknowledge then.
    ///
    /// The only voter cannot heal. It goes on serving reads, and proposes nothing. A change of the
    /// voters that is already in its log can end that exception.
    fn check_directory(&mut self, serving: &ServingState) {
        let is_alone = serving.is_only_voter() && serving.machine.conf().voters_outgoing.is_empty();
        if serving.disk.is_directory_lost && !is_alone {
            self.admission.end(ReplicaEnd::DirectoryLost);
        }
    }

    fn deliver(&mut self, serving: &mut ServingState, mut envelope: Envelope) -> Result<()> {
        let Some(message) = EnvelopeHandler::new(serving, self).handle(&mut envelope)? else {
            return Ok(());
        };
        let from = envelope.from;
        match message {
            ReplicaMessage::Hello(hello) => {
                HelloHandler::new(serving, self).on_hello(&envelope, *hello);
            }
            ReplicaMessage::UnknownBoot => HelloHandler::new(serving, self).ask_for_hello(from),
            ReplicaMessage::Progress(report) => {
                HealthHandler::new(serving, self).on_progress(from, report);
            }
            ReplicaMessage::Links(report) => {
                self.health.links.on_report(&mut serving.cx, from, report);
            }
            ReplicaMessage::Echo(echo) => self.health.echoes.on_echo(&serving.cx, from, *echo),
            ReplicaMessage::Stability(report) => {
                self.health.stability.on_report(&serving.cx, from, report);
            }
            ReplicaMessage::ExplicitTransfer(message) => {
                let term = self.consensus.role().term;
                EnvelopeHandler::new(serving, self).step(from, message)?;
                LeadershipHandler::new(serving, self).on_chosen(term);
            }
            ReplicaMessage::Crash(report) => {
                CrashHandler::new(serving, self).on_report(from, report);
            }
            ReplicaMessage::WallTime(time) => wall_time::confirm(serving, self, time),
            ReplicaMessage::Hash { report, wants_reply } => {
                StateCheckHandler::new(serving, self).on_hash(from, &report, wants_reply);
            }
            ReplicaMessage::Forward(writes) => {
                serving.cx.peers.note_bulk_arrival(from);
                WriteHandler::new(serving, self).accept_forwarded(&envelope, writes);
            }
            // Ignore the request if the state still belongs to this node's earlier member identity.
            // That member may have been replaced because its state was wrong.
            ReplicaMessage::FetchRecords { .. } if !serving.cx.owns(&serving.machine) => {}
            ReplicaMessage::FetchRecords { request, positions } => {
                let mvcc = serving.machine.mvcc();
                self.snapshots.on_fetch(&mut serving.cx, mvcc, from, request, positions);
            }
            ReplicaMessage::Records { request, records } if Repair::is_own_request(request) => {
                RepairHandler::new(serving, self).on_records(from, request, &records);
            }
            ReplicaMessage::Records { request, records } => {
                self.snapshots.on_records(&mut serving.cx, from, request, &records.items);
            }
            ReplicaMessage::RecordsPiece => {
                self.snapshots.postpone_request(&mut serving.cx, from);
                self.repair.postpone_request(serving.cx.now, from);
            }
        }
        Ok(())
    }

    fn on_values_read(
        &mut self,
        serving: &mut ServingState,
        mut read: Box<ValueRead>,
        result: Result<()>,
    ) {
        let result = result.map_err(|error| {
            // The only voter cannot heal. If its directory is lost, its memory has the only copy,
            // which a halt would discard. So the entry keeps waiting, and its values are not
            // reported as lost.
            let entry = serving.values.entry.filter(|entry| entry.read_id == read.id);
            let may_be_deleted = entry.is_some_and(|entry| {
                serving.disk.is_directory_lost
                    || serving.cx.now.since(entry.since) < LOST_VALUE_DELAY
            });
            let must_wait = may_be_deleted && serving.is_only_voter();
            let missing = if must_wait { Vec::new() } else { read.missing() };
            let failure = RepairHandler::new(serving, self).on_read_failed(missing, &error);
            (error, failure)
        });
        match ValueHandler::new(serving).on_read(read, result) {
            Some(ValueOutcome::Lost(error)) => {
                let reason = format!("a committed entry cannot be applied: {error}");
                self.admission.end(ReplicaEnd::Corrupt(reason));
            }
            Some(ValueOutcome::KeptResponse(write, response)) => {
                self.client_responses.replace(&write, response);
            }
            None => {}
        }
    }

    // ---- an iteration

    /// Applies the committed entries that the previous iteration left unapplied.
    pub fn start_iteration(&mut self, serving: &mut ServingState) -> Result<()> {
        self.apply_queue.start_iteration();
        self.apply_committed(serving)
    }

    /// Passes `ticks` to consensus, retries lost messages, and checks the timeouts.
    pub fn tick(&mut self, serving: &mut ServingState, ticks: u32, awaits_other_cluster: bool) {
        self.consensus.set_full_followers(full_peers(&serving.cx));
        if self.admission.is_admitted() {
            for _ in 0..ticks {
                self.consensus.tick();
            }
            CrashHandler::new(serving, self).tick();
        }
        self.check_directory(serving);
        self.admission.tick(&serving.cx, serving.machine.conf());
        if ReportedMembers::new(serving, Some(self)).vote_delay().is_some() {
            self.health.restart_wait_for_stale_views(&serving.cx);
        }
        HealthHandler::new(serving, self).tick(awaits_other_cluster);
        serving.reads.repeat_if_overdue(&mut serving.cx, &mut self.consensus);
        if serving.cx.is_leader() {
            self.review_leadership(serving);
        } else {
            serving.writes.expire_attempts(&serving.cx);
        }

        let has_new_routes =
            serving.cx.peers.update_routes(serving.cx.now, serving.cx.settings.election);
        if has_new_routes {
            serving.cx.publish_peers();
        }
        HelloHandler::new(serving, self).tick();
        // The path of a lost directory can lead to the files of another node.
        if !serving.disk.is_directory_lost {
            RepairHandler::new(serving, self).tick();
            SnapshotHandler::new(serving, self).tick();
        }
        StateCheckHandler::new(serving, self).tick();
        wall_time::report_overdue_job(serving, self);
        SnapshotHandler::new(serving, self).report_disk();

        self.snapshots.tick(&mut serving.cx, serving.machine.mvcc());
        self.client_responses.expire(serving.cx.now);

        let has_period_ended = LogCacheHandler::new(serving, self).discard_old();
        if has_period_ended {
            self.effects.shrink_to(KEPT_QUEUE_ITEMS);
            self.apply_queue.shrink();
            serving.writes.shrink(KEPT_QUEUE_ITEMS);
            serving.cx.shrink_outputs();
        }

        let ServingState { cx, machine, retention, writes, disk, .. } = serving;
        cx.peers.expire_pieces(cx.now, cx.settings.piece_timeout());
        retention.compact_if_due(cx, machine.mvcc(), disk, writes);
        retention.report_quota(cx, machine.mvcc());
    }

    /// Passes the leadership on if another member should have it, and else tests disks and links.
    fn review_leadership(&mut self, serving: &mut ServingState) {
        let better = LeadershipHandler::new(serving, self).better_leader();
        // A transfer waits until its target has the whole log, which a bad link can prevent.
        let is_overdue = self.health.standings.note_hand_over(&serving.cx, better.is_some());
        if is_overdue || self.health.links.must_give_way(&serving.cx, serving.machine.conf()) {
            self.consensus.give_way();
            serving.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, "giving up the Raft leadership: no entry commits");
            });
        } else if let Some(to) = better {
            // After an error, the next tick tries again.
            let _ = self.consensus.transfer_to_current_voter(to);
        } else {
            self.health.links.test_own_links(&serving.cx, &mut self.consensus, &serving.disk);
            self.health.test_disks(&serving.cx, &mut self.consensus, &serving.disk);
            if let Some(to) = LeadershipHandler::new(serving, self).preferred_leader() {
                WriteHandler::new(serving, self).propose_tick();
                LeadershipHandler::new(serving, self).yield_to(to);
            }
        }
    }

    /// Fails the pending leadership transfer if its deadline has passed.
    pub fn expire(&mut self, serving: &mut ServingState) {
        LeadershipHandler::new(serving, self).expire();
    }

    /// Passes the pending requests to consensus, and executes the resulting effects until none is
    /// left.
    pub fn advance(&mut self, serving: &mut ServingState) -> Result<()> {
        if serving.cx.due == DueWork::All {
            LogCacheHandler::new(serving, self).discard_replicated();
        }
        while !self.admission.has_ended() {
            if serving.cx.due == DueWork::All {
                self.advance_cluster(serving);
            }

            serving.leases.maintain(&mut serving.cx, &mut serving.writes);
            let is_idle = self.apply_queue.is_empty();
            WriteHandler::new(serving, self).continue_command(is_idle);
            let has_wait_ended = serving.disk.update_shortage(&serving.cx);
            if has_wait_ended {
                WriteHandler::new(serving, self).resume_after_shortage();
            }
            for (owner, response) in WriteHandler::new(serving, self).take_refused() {
                self.complete_write(serving, owner, response, serving.cx.now);
            }
            WriteHandler::new(serving, self).send();
            serving.reads.start_round(&mut serving.cx, &mut self.consensus);

            self.consensus.drain(&mut self.effects)?;
            if self.effects.is_empty() && !self.snapshots.is_proposed() {
                break;
            }
            self.execute_effects(serving)?;
            self.snapshots.finish_ignored(&mut serving.cx);
        }
        self.apply_queue.publish(&mut serving.machine);
        Ok(())
    }

    /// Advances snapshot transfers, admission, membership changes and the lease clock.
    fn advance_cluster(&mut self, serving: &mut ServingState) {
        self.snapshots.report_results(&mut self.consensus);
        let own = serving.machine.members().get(serving.cx.identity.node);
        let has_advanced =
            own.is_some_and(|own| own.candidacy.stop_stage < serving.cx.stop_stage());
        let is_awaited = || {
            let members = ReportedMembers::new(serving, Some(self));
            serving.cx.is_stopping || members.must_announce_stop() || members.vote_delay().is_some()
        };
        let served = &self.health.served;
        let has_news = own.is_some_and(|own| served.is_unannounced(&serving.cx, own))
            || (has_advanced && is_awaited());
        if !serving.cx.is_announced || self.admission.wants_entry || has_news {
            self.admission.announce(&mut serving.cx, &mut serving.writes, served.minutes());
        }
        self.admission.admit_if_confirmed(&mut serving.cx, &mut self.consensus);
        ChangeHandler::new(serving, self).advance();
        CrashHandler::new(serving, self).clean_up();
        WriteHandler::new(serving, self).start_lease_clock();
        let last_index = self.consensus.last_index();
        self.lease_clock.outages.observe(serving, last_index, self.health.stalled_at);
        self.lease_clock.predict_omission(serving.cx.role.term, &serving.machine);
    }

    /// Takes a snapshot of the published state if one is due.
    pub fn finish_iteration(&mut self, serving: &mut ServingState) {
        let has_files = serving.cx.owns(&serving.machine) && !serving.disk.is_directory_lost;
        if serving.cx.due == DueWork::All && has_files {
            self.snapshots.take_if_due(&mut serving.cx, &serving.machine);
        }
    }

    // ---- the effects of consensus

    fn execute_effects(&mut self, serving: &mut ServingState) -> Result<()> {
        while let Some(effect) = self.effects.pop_front() {
            let cx = &mut serving.cx;
            if !effect.serves_requests() {
                cx.due = DueWork::All;
            }
            match effect {
                ConsensusEffect::Send { to, message } if message.is_leadership_transfer() => {
                    LeadershipHandler::new(serving, self).hand_over(to, message);
                }
                ConsensusEffect::Send { to, message } => cx.send(to, &EnvelopeBody::Raft(message)),
                ConsensusEffect::SendQuorum { to, message } => {
                    cx.send(to, &EnvelopeBody::Quorum(message));
                }
                ConsensusEffect::Persist(log_write) => {
                    if log_write.install_snapshot.is_some() {
                        self.snapshots.on_accepted();
                    }
                    note_logged_writes(cx, &mut serving.writes, &log_write.entries);
                    serving.unsynced = Some(log_write.ticket);
                    let sizes = log_write.entries.iter().map(|entry| entry.data.len() as u64);
                    serving.disk.syncs.on_write(cx.now, sizes.sum());
                    cx.push(Output::Persist(log_write));
                }
                ConsensusEffect::Committed { entries } => {
                    self.apply_queue.extend(entries);
                    self.apply_committed(serving)?;
                }
                ConsensusEffect::ReadReady { round, index } => {
                    serving.reads.on_round_complete(cx, round, index);
                }
                ConsensusEffect::SendSnapshot { to, term, metadata } => {
                    if StateCheckHandler::new(serving, self).may_send_snapshot(to, metadata.index) {
                        self.snapshots.send(
                            &mut serving.cx,
                            serving.machine.mvcc(),
                            to,
                            term,
                            &metadata,
                        );
                    } else {
                        self.snapshots.refuse_transfer(to);
                    }
                }
                ConsensusEffect::CreateSnapshot => self.snapshots.is_requested = true,
                ConsensusEffect::DiscardEntries { entries } => {
                    cx.push(Output::DiscardEntries(entries));
                }
                ConsensusEffect::InstallSnapshot { metadata } => {
                    self.install_snapshot(serving, &metadata)?;
                }
                ConsensusEffect::RoleChanged(role) => self.on_role_changed(serving, role),
            }
        }
        Ok(())
    }

    /// Applies committed entries in order, until this iteration has done enough work.
    fn apply_committed(&mut self, serving: &mut ServingState) -> Result<()> {
        while let Some(next) = self.apply_queue.next(serving.cx.settings.max_changes)
            && ValueHandler::new(serving).prepare_entry(next)
            && let Some(outcome) = ApplyHandler::new(serving, self).apply_next()?
        {
            serving.cx.due = DueWork::All;
            if outcome.has_changed_members {
                self.on_members_changed(serving);
            }
            if let Some(CompletedWrite { owner, response, deadline }) = outcome.completed {
                self.complete_write(serving, owner, response, deadline);
            }
            if let Some(write) = outcome.incomplete {
                ValueHandler::new(serving).complete_kept_response(write, &self.client_responses);
            }
            if outcome.starts_state_check {
                self.checks.on_applied(&mut serving.cx, &serving.machine);
            }
            if outcome.has_ended_restored_command {
                self.complete_recorded_writes(serving);
            }
        }
        Ok(())
    }

    /// Replaces the state machine after consensus has installed a received snapshot.
    fn install_snapshot(
        &mut self,
        serving: &mut ServingState,
        metadata: &SnapshotMetadata,
    ) -> Result<()> {
        // Replacing the state discards the old files, which hold the only record of their
        // corruption.
        RepairHandler::new(serving, self).collect_corruption();
        let machine = self.snapshots.install(&mut serving.cx, &mut self.consensus, metadata)?;
        serving.values.cancel_entry();
        ApplyHandler::new(serving, self).replace_state(machine);
        self.checks.on_state_replaced();
        self.health.stability.on_state_replaced();
        serving.end_divergence();
        self.on_members_changed(serving);
        self.complete_recorded_writes(serving);
        ApplyHandler::new(serving, self).on_leases_replaced();
        Ok(())
    }

    fn complete_recorded_writes(&mut self, serving: &mut ServingState) {
        for (owner, response) in ApplyHandler::new(serving, self).take_recorded_writes() {
            self.complete_write(serving, owner, response, serving.cx.now);
        }
    }

    /// Like [`ServingState::complete_write`], but also handles the writes that this replica starts
    /// itself: its announcement and membership changes.
    pub fn complete_write(
        &mut self,
        serving: &mut ServingState,
        owner: WriteOwner,
        response: Response,
        deadline: Instant,
    ) {
        match owner {
            WriteOwner::Announcement => self.admission.on_announced(&mut serving.cx, &response),
            WriteOwner::MemberChange => self.changes.on_response(&serving.cx, &response),
            owner => serving.complete_write(owner, response, deadline),
        }
    }

    fn on_members_changed(&mut self, serving: &mut ServingState) {
        let previous = serving.cx.format;
        serving.on_members_changed();
        let format = serving.cx.format;
        if format > previous && self.admission.is_admitted() {
            serving.cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, %format, "the cluster format has risen");
            });
        }
        self.snapshots.outgoing.retain(|id, _| serving.cx.peers.is_member(*id));
        self.crashes.on_members_changed(serving.cx.now, serving.machine.members());
        self.health.stability.on_members_changed(&serving.cx, serving.machine.members());
        self.health.served.on_members_changed(&serving.cx, &serving.machine);
        self.health.members_changed_at = serving.cx.now;
        self.health.compare_target_voters(&serving.cx, serving.machine.members());
    }

    fn on_role_changed(&mut self, serving: &mut ServingState, role: RoleInfo) {
        let previous = std::mem::replace(&mut serving.cx.role, role);
        assert!(role.term >= previous.term, "the term went back from {previous:?} to {role:?}");
        serving.leader_history.on_role_changed(&serving.cx);
        if previous.role == ConsensusRole::Leader && !serving.cx.is_leader() {
            let is_requested =
                self.transfer.is_some() || serving.machine.members().pending().is_some();
            self.health.stability.on_leadership_ended(&serving.cx, is_requested);
        }
        if (previous.leader, previous.term) != (role.leader, role.term) {
            serving.writes.rewind();
            serving.reads.requeue_rounds(&mut serving.cx);
            self.lease_clock.stop();
            self.health.on_leader_changed(&serving.cx);
            self.changes.end_attempt(&mut serving.cx);
        }
        if !serving.cx.is_leader() {
            serving.reads.drop_peer_requests();
            // Only a leader sends snapshots, so cancel the transfers. Consensus does not need to be
            // told.
            self.snapshots.outgoing.clear();
        }
        LeadershipHandler::new(serving, self).on_role_changed(previous.term);
    }
}
