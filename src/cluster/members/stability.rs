//! How stable the members are that `voter_priority` prefers.
//!
//! The autopilot decides what such a member gets (`autopilot/priority.rs`). This file collects the
//! evidence. No single member has all of it:
//!
//! | evidence | kept by | why there |
//! |---|---|---|
//! | a stop, a full or slow disk, a lack of contact | the member | Only it knows them in time. |
//! | a leadership that it has lost | the member | Only it knows whether it has handed over. |
//! | a crash | all other members | The member itself forgets it. |
//! | a transfer to it that has failed | the leader that has tried | No other member learns of it. |
//!
//! A member sends its own evidence in a [`StabilityReport`], and only while it is stable and
//! outranks the leader or a voter. So a cluster with equal priorities sends none.

use std::time::Duration;

use super::health::{FAILURE_MEMORY, Failures};
use crate::base::codec::impl_encode;
use crate::base::ids::{BootId, NodeId, Term};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::replication::Context;
use crate::cluster::replication::disk::DiskState;
use crate::cluster::replication::snapshots::Snapshots;
use crate::state_machine::{Member, Membership, StopStage};

/// The maximum number of records of former members.
const MAX_FORMER_MEMBERS: usize = 64;

/// The message in which a member tells the leader that it could vote or lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StabilityReport {
    /// For how long the member has been stable without interruption.
    pub stable_for: Duration,
    /// How often the member has recently lost the leadership without handing it over.
    pub lost_terms: u32,
}

impl_encode!(struct StabilityReport { stable_for, lost_terms });

/// What this member knows about its own stability, and about that of the others.
#[derive(Debug, Default)]
pub struct Stability {
    /// The term that this member has begun because a caller chose it as the leader.
    pub chosen_term: Option<Term>,
    stable_since: Option<Instant>,
    lost_terms: Failures,
    next_report_at: Instant,
    records: VecMap<NodeId, StabilityRecord>,
    /// On the leader: the last report of each member.
    reports: VecMap<NodeId, ReceivedStability>,
    /// The last transfer for a priority that this member has started, until its result is known.
    attempt: Option<TransferAttempt>,
}

#[derive(Clone, Debug, Default)]
struct StabilityRecord {
    name: String,
    /// When the member was removed. A replica that crashes in a loop can return after its eviction.
    removed_at: Option<Instant>,
    /// The last boot that the member has announced, unless it has also announced its stop.
    running_boot: Option<BootId>,
    /// The crashes of the member, and the failed transfers to it.
    setbacks: Failures,
}

#[derive(Debug)]
struct ReceivedStability {
    report: StabilityReport,
    received_at: Instant,
}

#[derive(Debug)]
struct TransferAttempt {
    to: NodeId,
    deadline: Instant,
}

impl Stability {
    /// Counts a crash for each member that has started again without announcing its stop.
    pub fn on_members_changed(&mut self, cx: &Context, members: &Membership) {
        let update = |member: &Member| {
            // A replica that has lost its data returns as a new member, and keeps its record.
            let former = || self.records.values().find(|record| record.name == member.name);
            let known = self.records.get(&member.id).or_else(former).cloned().unwrap_or_default();
            let mut record =
                StabilityRecord { name: member.name.clone(), removed_at: None, ..known };
            // Before its own announcement, this member applies entries of an unknown age.
            if record.running_boot.is_some_and(|boot| boot != member.boot) && cx.is_announced {
                record.setbacks.record(cx.now);
            }
            let has_announced = member.formats.is_some();
            let is_running = has_announced && member.candidacy.stop_stage == StopStage::Running;
            record.running_boot = is_running.then_some(member.boot);
            (member.id, record)
        };
        let current = members.iter().map(update).collect();
        let mut former = std::mem::replace(&mut self.records, current);
        former.retain(|_, record| {
            members.iter().all(|member| member.name != record.name)
                && cx.now.since(*record.removed_at.get_or_insert(cx.now)) < FAILURE_MEMORY
        });
        self.records.extend(former.into_iter().take(MAX_FORMER_MEMBERS));
    }

    /// Forgets the boots, because a snapshot does not show whether a member has announced its stop.
    pub fn on_state_replaced(&mut self) {
        self.records.values_mut().for_each(|record| record.running_boot = None);
    }

    /// Notes that this member no longer leads. `is_requested` is true if it has handed over.
    pub fn on_leadership_ended(&mut self, cx: &Context, is_requested: bool) {
        self.stable_since = None;
        if !is_requested && !self.is_transferring(cx) {
            self.lost_terms.record(cx.now);
        }
    }

    pub(super) fn on_leader_changed(&mut self, cx: &Context) {
        self.reports.clear();
        if let Some(leader) = cx.role.leader
            && let Some(attempt) = self.attempt.take()
            && attempt.to == leader
            && cx.now < attempt.deadline
            && let Some(record) = self.records.get_mut(&leader)
        {
            record.setbacks.forget_newest();
        }
    }

    /// Notes a transfer for a priority. It counts as a setback of `to`, unless `to` leads next.
    ///
    /// A failed transfer blocks the writes for an election timeout, so it must not recur soon.
    pub fn on_transfer_started(&mut self, cx: &Context, to: NodeId) {
        let deadline = cx.now.after(timeouts::LEADER_TRANSFER.of(cx.settings.election));
        self.attempt = Some(TransferAttempt { to, deadline });
        self.records.get_or_default(to).setbacks.record(cx.now);
    }

    pub fn on_report(&mut self, cx: &Context, from: NodeId, report: StabilityReport) {
        if cx.is_leader() && self.records.contains_key(&from) {
            self.reports.insert(from, ReceivedStability { report, received_at: cx.now });
        }
    }

    /// Runs once per tick, and sends the report of this member if that is due.
    pub(super) fn report(
        &mut self,
        cx: &mut Context,
        members: &Membership,
        disk: &DiskState,
        snapshots: &Snapshots,
    ) {
        let max_age = timeouts::LEADER_MISSING.of(cx.settings.election);
        let has_working_disk = !disk.is_full() && !disk.is_overdue() && snapshots.failure.is_none();
        let is_stable = has_working_disk
            && cx.is_announced
            && cx.stop_stage() == StopStage::Running
            && cx.leader_report_age().is_some_and(|age| age < max_age);
        self.stable_since = is_stable.then_some(self.stable_since.unwrap_or(cx.now));

        let (Some(stable_since), Some(leader)) = (self.stable_since, cx.role.leader) else {
            return;
        };
        let Some(own) = members.get(cx.identity.node) else { return };
        let is_outranked = |other: &Member| {
            let is_rival = if own.learner { !other.learner } else { other.id == leader };
            is_rival && other.candidacy.priority < own.candidacy.priority
        };
        let is_wanted = (!own.learner || own.is_candidate()) && members.iter().any(is_outranked);
        if is_wanted && cx.now >= self.next_report_at {
            self.next_report_at = cx.now.after(cx.settings.progress_interval());
            let stable_for = cx.now.since(stable_since);
            let report = StabilityReport { stable_for, lost_terms: self.lost_terms.count(cx.now) };
            cx.send(leader, &EnvelopeBody::Stability(report));
        }
    }

    pub fn is_transferring(&self, cx: &Context) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| cx.now < attempt.deadline)
    }

    /// Returns whether any member has reported its stability to this leader.
    pub(super) fn has_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Returns for how long a member has been stable and without a setback, if it is stable now.
    pub(super) fn stable_for(&self, cx: &Context, id: NodeId) -> Option<Duration> {
        let ReceivedStability { report, received_at } = self.reports.get(&id)?;
        let is_current = cx.now.since(*received_at) <= cx.settings.progress_interval();
        let setback_at = self.records.get(&id)?.setbacks.newest();
        let calm_for = setback_at.map_or(Duration::MAX, |at| cx.now.since(at));
        is_current.then_some(report.stable_for.min(calm_for))
    }

    /// Returns the number of a member's recent crashes, lost terms and failed transfers.
    pub(super) fn setbacks(&self, cx: &Context, id: NodeId) -> u32 {
        let observed = self.records.get(&id).map_or(0, |record| record.setbacks.count(cx.now));
        let reported = self.reports.get(&id).map_or(0, |received| received.report.lost_terms);
        observed.saturating_add(reported)
    }
}
