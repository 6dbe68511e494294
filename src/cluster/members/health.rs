//! What the leader observes about each member.
//!
//! The [`Autopilot`] derives membership changes from these observations. The leader also reports
//! the observations to all members. A member needs them to list the members, to take over as the
//! next leader, and to recognize an old copy of a data directory while the leader is down.

use std::time::Duration;

use super::admission::{Admission, ReplicaEnd};
use super::changes::ChangeCoordinator;
use super::echoes::Echoes;
use super::fitness::{Standing, Standings};
use super::lag::CommitHistory;
use super::links::Links;
use super::report::{MemberProgress, ProgressReport};
use super::served_time::ServedTime;
use super::stability::Stability;
use super::upgrade::due_raise;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, nanos};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::members::autopilot::{Autopilot, AutopilotSettings, MemberObservation};
use crate::cluster::replication::disk::{DiskRoom, DiskState, peer_room};
use crate::cluster::replication::snapshots::Snapshots;
use crate::cluster::replication::{Context, RaftReplica, ServingState};
use crate::requests::PendingWrites;
use crate::state_machine::{Command, Member, Membership, StateMachine, StopStage};

/// A learner that lacks at most this many entries has caught up.
const MAX_PROMOTION_LAG: u64 = 1_024;

/// For how long a failure of a member counts.
pub(super) const FAILURE_MEMORY: Duration = Duration::from_secs(3_600);

/// The maximum number of failures that are remembered for one member.
const MAX_FAILURES: usize = 16;

/// The health of the members, as far as this member knows it.
#[derive(Debug, Default)]
pub struct MemberHealth {
    /// The last report of any leader, including this member.
    last_report: ProgressReport,
    /// When this member last made or received a report that a quorum has stalled.
    pub stalled_at: Option<Instant>,
    pub links: Links,
    pub echoes: Echoes,
    pub standings: Standings,
    pub commits: CommitHistory,
    pub stability: Stability,
    pub served: ServedTime,
    /// See [`Autopilot::awaits_other_cluster`].
    awaits_other_cluster: bool,
    next_report_at: Instant,
    /// The version of the member list at the last tick of this leader.
    reported_version: Index,
    /// Until when other members may still believe that a vote can move.
    stale_views_until: Instant,
    /// When this member last applied a change of the member list, such as an announcement.
    pub members_changed_at: Instant,
    /// The voters at the last tick.
    voters: Vec<NodeId>,
    /// When each member has lost its vote because it was silent.
    failures: VecMap<NodeId, Failures>,
    /// The rounds of the learners, and of the voters that outrank this leader.
    learners: VecMap<NodeId, LearnerRound>,
    /// When this member first saw each unused invitation. The key is the invited member's id and
    /// the invitation's log index.
    invitations: VecMap<(NodeId, Index), Instant>,
    /// The cluster's target number of voters at the last check. This field ensures that a mismatch
    /// with `Config::voters` is logged only once.
    compared_voters: usize,
}

/// When a member has recently failed, the newest time first.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures(Vec<Instant>);

impl Failures {
    pub(super) fn record(&mut self, now: Instant) {
        self.0.insert(0, now);
        self.0.truncate(MAX_FAILURES);
    }

    pub(super) fn forget_newest(&mut self) {
        if !self.0.is_empty() {
            self.0.remove(0);
        }
    }

    pub(super) fn newest(&self) -> Option<Instant> {
        self.0.first().copied()
    }

    pub(super) fn count(&self, now: Instant) -> u32 {
        self.0.iter().map(|at| u32::from(now.since(*at) < FAILURE_MEMORY)).sum()
    }
}

/// The progress of a learner, in rounds (Ongaro's dissertation, section 4.2.1).
///
/// A round ends when the learner has nearly all entries that were committed when the round began.
/// The learner keeps up if a round takes less than an election timeout. Rounds are used because,
/// under a high load, a learner would never get within a fixed number of entries of the leader.
#[derive(Debug)]
struct LearnerRound {
    /// The commit index at the start of the round.
    target: Index,
    began: Instant,
    /// The time since which every round has taken less than an election timeout.
    keeps_up_since: Option<Instant>,
    /// What the learner had acknowledged at the start of the round.
    acknowledged: Index,
    /// When the first round began.
    measured_since: Instant,
}

impl LearnerRound {
    fn new(target: Index, now: Instant) -> Self {
        let acknowledged = Index::default();
        Self { target, began: now, keeps_up_since: None, acknowledged, measured_since: now }
    }

    fn update(&mut self, cx: &Context, id: NodeId, acknowledged: Index, commit: Index) {
        let is_short = cx.is_heard_directly(id) && cx.now.since(self.began) < cx.settings.election;
        if !is_short {
            self.keeps_up_since = None;
        }
        // Tolerate a lag only if the learner has made progress in this round. A learner that is
        // waiting for a snapshot, or whose disk hangs, still responds but acknowledges no entries.
        let max_lag = if acknowledged > self.acknowledged { MAX_PROMOTION_LAG } else { 0 };
        if self.target.get().saturating_sub(acknowledged.get()) <= max_lag {
            self.target = commit;
            self.began = cx.now;
            self.acknowledged = acknowledged;
            if is_short {
                self.keeps_up_since.get_or_insert(cx.now);
            }
        }
    }
}

impl MemberHealth {
    pub fn on_leader_changed(&mut self, cx: &Context) {
        self.learners.clear();
        self.standings = Standings::default();
        self.links.on_leader_changed();
        self.stability.on_leader_changed(cx);
        self.next_report_at = Instant::default();
        // The next leader may have an old member list, and needs a quorum to commit the new one.
        if self.expects_stale_views(cx) {
            self.restart_wait_for_stale_views(cx);
        }
    }

    fn set_report(&mut self, cx: &Context, report: ProgressReport) {
        if report.is_stalled {
            self.stalled_at = Some(cx.now);
        }
        self.commits.record(cx.now, report.commit(), cx.settings.election);
        self.last_report = report;
    }

    /// Restarts the time for which other members may believe that a vote can move.
    pub fn restart_wait_for_stale_views(&mut self, cx: &Context) {
        self.stale_views_until = cx.now.after(cx.settings.election);
    }

    /// Returns whether another member may still believe that a vote can move.
    pub fn expects_stale_views(&self, cx: &Context) -> bool {
        cx.now < self.stale_views_until
    }

    /// Warns if the cluster's target number of voters differs from this node's `Config::voters`.
    pub fn compare_target_voters(&mut self, cx: &Context, members: &Membership) {
        let voters = members.target_voters();
        let setting = cx.settings.voters;
        let is_changed = self.compared_voters != voters;
        self.compared_voters = voters;
        if is_changed && voters != 0 && voters != setting && cx.settings.autopilot {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, voters, setting,
                    "ignored the setting voters: set_voters changes the value of the cluster"
                );
            });
        }
    }

    /// Returns the voter that should lead instead of this leader, because of its priority.
    pub fn due_transfer(&self, cx: &Context, members: &Membership) -> Option<NodeId> {
        if !self.stability.has_reports() || self.stability.is_transferring(cx) {
            return None;
        }
        self.autopilot(cx, members).due_transfer()
    }

    /// Returns whether a caller's choice or a lengthened probation can delay the priorities.
    #[cfg(any(test, feature = "internals"))]
    pub fn may_delay_priorities(&self, cx: &Context, members: &Membership) -> bool {
        let autopilot = self.autopilot(cx, members);
        let is_on_probation =
            |observed: &MemberObservation| observed.failures.max(observed.setbacks) > 1;
        autopilot.is_leader_chosen || autopilot.observations.values().any(is_on_probation)
    }

    /// Builds the `Autopilot` from this leader's settings and current observations.
    fn autopilot<'a>(&self, cx: &Context, members: &'a Membership) -> Autopilot<'a> {
        let age = |at| cx.now.since(at);
        let election = cx.settings.election;
        let observe = |&Member { id, invited_at, .. }: &Member| {
            let absence = cx.absence(id)?;
            let round = self.learners.get(&id);
            let observation = MemberObservation {
                silence: cx.heard_at(id).map(age).filter(|age| *age < election),
                absence: cx.unanswered_for(id),
                current_for: round.and_then(|round| round.keeps_up_since).map(age),
                is_unmeasured: round.is_none_or(|round| age(round.measured_since) < election)
                    && absence < election,
                is_disk_full: peer_room(cx, id) < DiskRoom::Data,
                failures: self.failures.get(&id).map_or(0, |failures| failures.count(cx.now)),
                setbacks: self.stability.setbacks(cx, id),
                standing: self.standings.of(cx, id),
                stable_for: self
                    .stability
                    .stable_for(cx, id)
                    .min(self.standings.as_good_for(cx, id)),
                tried_for: self.standings.tried_for(cx, id),
                invited_for: self.invitations.get(&(id, invited_at)).copied().map(age),
            };
            Some((id, observation))
        };
        Autopilot {
            settings: AutopilotSettings {
                is_enabled: cx.settings.autopilot,
                election,
                promotion_delay: cx.settings.promotion_delay,
                remove_after: cx.settings.remove_after,
                invitation_ttl: cx.settings.invitation_ttl,
            },
            members,
            leader: cx.identity.node,
            is_leader_chosen: self.stability.chosen_term == Some(cx.role.term),
            observations: members.iter().filter_map(observe).collect(),
            awaits_other_cluster: self.awaits_other_cluster,
        }
    }

    /// Returns a fresh progress report if this member leads, and otherwise the last known report.
    pub fn report(
        &self,
        cx: &Context,
        machine: &StateMachine,
        consensus: &Consensus,
        disk: &DiskState,
    ) -> ProgressReport {
        if !cx.is_leader() {
            return self.last_report.clone();
        }
        let members = machine.members();
        let commit = consensus.status().commit;
        let delays = self.autopilot(cx, members).promotion_delays();
        let progress = |member: &Member| {
            let peer = cx.peers.by_id.get(&member.id)?;
            let acknowledged = peer.acknowledged.max(consensus.acknowledged(member.id));
            let is_known = acknowledged.0.get() > 0;
            let is_leader = member.id == cx.identity.node;
            let last_heard = if is_leader { Some(cx.now) } else { cx.heard_at(member.id) };
            let progress = MemberProgress {
                acknowledged,
                lag: is_known.then(|| commit.get().saturating_sub(acknowledged.0.get())),
                silence: last_heard.map(|at| nanos(cx.now.since(at))),
                promotion_delay: delays.get(&member.id).copied(),
                absence: if is_leader { 0 } else { nanos(peer.liveness.absence()) },
                is_disk_full: if is_leader {
                    disk.is_full()
                } else {
                    peer_room(cx, member.id) < DiskRoom::Data
                },
                is_stalled: self.links.is_stalled(cx, member.id),
                unheard_voter: self.links.unheard_by(member.id, machine.conf()),
            };
            Some((member.id, progress))
        };
        ProgressReport {
            version: members.version(),
            members: members.iter().filter_map(progress).collect(),
            is_stalled: self.is_stalled(cx, machine, consensus),
        }
    }

    /// Returns whether this leader cannot commit. A new leader assumes that of itself if the last
    /// one could not, so that the members do not become ready after each futile election.
    fn is_stalled(&self, cx: &Context, machine: &StateMachine, consensus: &Consensus) -> bool {
        self.links.is_quorum_stalled(cx, machine.conf())
            || (self.last_report.is_stalled && !consensus.has_committed_in_term())
    }
}

/// Observes the members, and requests the membership changes that the autopilot chooses.
pub struct HealthHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    disk: &'a DiskState,
    writes: &'a mut PendingWrites,
    consensus: &'a Consensus,
    snapshots: &'a Snapshots,
    health: &'a mut MemberHealth,
    changes: &'a mut ChangeCoordinator,
    admission: &'a mut Admission,
}

impl<'a> HealthHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, writes, .. } = serving;
        let RaftReplica { consensus, snapshots, health, changes, admission, .. } = replica;
        Self { cx, machine, disk, writes, consensus, snapshots, health, changes, admission }
    }

    /// Runs once per tick. See [`Autopilot::awaits_other_cluster`] for the meaning of the argument.
    pub fn tick(&mut self, awaits_other_cluster: bool) {
        self.health.awaits_other_cluster = awaits_other_cluster;
        if self.cx.is_leader() {
            self.watch_members();
        } else {
            self.cx.peers.clear_reports();
            if self.admission.is_admitted() {
                let Self { cx, machine, consensus, disk, snapshots, writes, health, .. } = self;
                health.links.report(cx, machine.conf(), consensus, disk, snapshots, writes);
            }
        }
        self.health.stability.report(self.cx, self.machine.members(), self.disk, self.snapshots);
        if self.admission.is_admitted() {
            self.health.send_echoes(self.cx, self.machine.members(), self.disk);
        }
        self.health.served.tick(self.cx, self.machine);
        self.note_invitations();
        self.count_failures();
    }

    /// Measures the members' health, requests any due change, and sends a progress report if due.
    fn watch_members(&mut self) {
        self.count_unanswered_ticks();
        self.health.links.watch_followers(self.cx, self.consensus, self.snapshots);
        self.measure_learners();
        let members = self.machine.members();
        self.health.compare_members(self.cx, members, self.consensus, self.disk);
        let autopilot = self.health.autopilot(self.cx, members);
        for (id, is_due) in autopilot.trials() {
            self.health.standings.set_trial(self.cx, id, is_due);
        }
        if let Some(change) = autopilot.next_change() {
            self.changes.request(self.cx, self.writes, &Command::ChangeMembers(Box::new(change)));
        }
        if let Some(raise) = due_raise(self.cx, self.machine) {
            self.changes.request(self.cx, self.writes, &raise);
        }

        // New standbys and closing voters wait for a report about the current member list. So if
        // there are any, report a change of the list immediately.
        let is_new = self.health.reported_version != members.version();
        self.health.reported_version = members.version();
        let waits =
            |member: &Member| member.is_standby || member.candidacy.stop_stage > StopStage::Running;
        let is_awaited = is_new && members.iter().any(waits);
        // A leader whose quorum has stalled may give way in this tick.
        let is_stalled = self.health.is_stalled(self.cx, self.machine, self.consensus);
        let is_urgent = is_awaited || is_stalled != self.health.last_report.is_stalled;
        if (is_urgent || self.cx.now >= self.health.next_report_at) && members.len() > 1 {
            self.health.next_report_at = self.cx.now.after(self.cx.settings.progress_interval());
            note_acknowledged(self.cx, self.consensus);
            let Self { cx, machine, consensus, disk, health, .. } = self;
            health.set_report(cx, health.report(cx, machine, consensus, disk));
            let report = EnvelopeBody::Progress(health.last_report.clone());
            for id in self.cx.peers.others() {
                self.cx.send(id, &report);
            }
        }
    }

    /// Counts how long the other members have been silent, and logs each loss and return.
    fn count_unanswered_ticks(&mut self) {
        for peer in self.consensus.status().peers {
            let Some(known) = self.cx.peers.by_id.get_mut(&peer.id) else { continue };
            let has_changed = known.liveness.count_tick(peer.is_active, &self.cx.settings);
            if !has_changed {
                continue;
            }
            let has_stopped = self.cx.has_stopped_answering(peer.id);
            let peer = self.cx.peers.name(peer.id);
            self.cx.report(move |cluster, member| {
                if has_stopped {
                    tracing::info!(
                        %cluster, member, peer, "a member no longer responds to the Raft leader"
                    );
                } else {
                    tracing::info!(
                        %cluster, member, peer, "a member responds to the Raft leader again"
                    );
                }
            });
        }
    }

    fn measure_learners(&mut self) {
        let conf = self.machine.conf();
        let members = self.machine.members();
        let own_priority = members.priority(self.cx.identity.node);
        let preferred = conf.voters.iter().filter(|id| members.priority(**id) > own_priority);
        let learners = Vec::from_iter(conf.learners.iter().chain(preferred).copied());
        let commit = self.machine.applied().0;
        self.health.learners.retain(|id, _| learners.contains(id));
        for id in learners {
            let first = || LearnerRound::new(commit, self.cx.now);
            let round = self.health.learners.get_or_insert_with(id, first);
            round.update(self.cx, id, self.consensus.acknowledged(id).0, commit);
        }
    }

    /// Counts a failure for each voter that has become a standby while it was silent or failed.
    ///
    /// Every member keeps these counts, so that a new leader knows which replicas fail repeatedly.
    fn count_failures(&mut self) {
        let Self { cx, health, machine, .. } = self;
        let members = machine.members();
        health.failures.retain(|id, _| members.get(*id).is_some());
        for member in health.voters.iter().filter_map(|id| members.get(*id)) {
            let has_failed = cx.has_stopped_answering(member.id)
                || cx.absence(member.id) >= Some(cx.settings.election)
                || health.standings.of(cx, member.id) == Standing::Failed;
            if member.is_standby && member.candidacy.is_willing() && has_failed {
                health.failures.get_or_default(member.id).record(cx.now);
            }
        }
        health.voters =
            members.iter().filter(|member| !member.learner).map(|member| member.id).collect();
    }

    /// Records when each unused invitation was first seen.
    ///
    /// All members do this, so that a new leader knows the age of the invitations.
    fn note_invitations(&mut self) {
        // Skip the invitations that were created with the cluster (`invited_at` is 0). They never
        // expire, because a replica that starts late cannot ask for a new invitation.
        let is_unused =
            |member: &&Member| member.incarnation.is_none() && member.invited_at.get() > 0;
        let unused = self.machine.members().iter().filter(is_unused);
        let seen = |member: &Member| {
            let key = (member.id, member.invited_at);
            (key, self.health.invitations.get(&key).copied().unwrap_or(self.cx.now))
        };
        self.health.invitations = unused.map(seen).collect();
    }

    /// Adopts the leader's progress report.
    ///
    /// Ends the replica if the local log lacks an entry that this member acknowledged earlier. A
    /// missing entry means that the data directory is an old copy, or has another history.
    pub fn on_progress(&mut self, from: NodeId, report: ProgressReport) {
        if self.cx.role.leader != Some(from) {
            return;
        }
        for (id, progress) in report.members.iter() {
            if let Some(peer) = self.cx.peers.by_id.get_mut(id) {
                peer.acknowledged = peer.acknowledged.max(progress.acknowledged);
                peer.liveness.set_absence(Duration::from_nanos(progress.absence));
            }
        }
        let own = report.members.get(&self.cx.identity.node).map(|own| own.acknowledged);
        if let Some((index, term)) = own
            && !self.consensus.reaches(index, term)
        {
            self.admission.end(ReplicaEnd::for_missing_entry(self.consensus, index, term));
        }
        self.health.set_report(self.cx, report);
        self.cx.note_leader_report();
    }
}

/// Records how far each member has acknowledged committed entries, if this member leads.
pub(super) fn note_acknowledged(cx: &mut Context, consensus: &Consensus) {
    if cx.is_leader() {
        for (id, peer) in cx.peers.by_id.iter_mut() {
            peer.acknowledged = peer.acknowledged.max(consensus.acknowledged(*id));
        }
    }
}
