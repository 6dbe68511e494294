//! What the leader observes about each member.
//!
//! The [`Autopilot`] derives changes of the members from these observations. The leader also
//! reports them to all members, which need them to list the members, to continue as the next
//! leader, and to recognize an old copy of a data directory while the leader is down.

use std::time::Duration;

use super::super::consensus::Consensus;
use super::super::disk::{DiskRoom, DiskState, peer_room};
use super::super::envelope::EnvelopeBody;
use super::super::{Context, NodeState, Replica};
use super::admission::{Admission, ReplicaEnd};
use super::changes::ChangeCoordinator;
use super::upgrade::due_raise;
use crate::agent::PendingWrites;
use crate::autopilot::{Autopilot, AutopilotSettings, MemberObservation};
use crate::codec::impl_encode;
use crate::ids::{Index, NodeId, Term};
use crate::membership::{MAX_LISTED_MEMBERS, MemberInfo, MemberList, MemberRole, PromotionDelay};
use crate::state_machine::{Command, Member, MemberChange, Membership, StateMachine};
use crate::time::{Instant, nanos};
use crate::vec_map::VecMap;

/// The number of reports in each election timeout.
const REPORTS_PER_TIMEOUT: u32 = 4;

/// A learner that lacks at most this many entries has caught up.
const MAX_PROMOTION_LAG: u64 = 1_024;

/// The measurements of the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressReport {
    members: VecMap<NodeId, MemberProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct MemberProgress {
    /// The last committed entry that the member has acknowledged, to any leader.
    acknowledged: (Index, Term),
    lag: Option<u64>,
    /// The time since its last envelope, in nanoseconds.
    silence: Option<u64>,
    promotion_delay: Option<PromotionDelay>,
    /// See [`PeerInfo::absence`](super::super::peers::PeerInfo::absence). In nanoseconds.
    absence: u64,
    is_disk_full: bool,
}

impl_encode!(struct ProgressReport { members });
impl_encode!(struct MemberProgress {
    acknowledged, lag, silence, promotion_delay, absence, is_disk_full
});

impl ProgressReport {
    pub fn is_valid(&self) -> bool {
        self.members.len() <= MAX_LISTED_MEMBERS
    }
}

/// The health of the members, as far as this one knows it.
#[derive(Debug, Default)]
pub struct MemberHealth {
    /// The last report from a leader.
    received: ProgressReport,
    awaits_other_cluster: bool,
    next_report_at: Instant,
    learners: VecMap<NodeId, LearnerRound>,
    /// When this member first saw each unused invitation, by member and index.
    invitations: VecMap<(NodeId, Index), Instant>,
    /// The minimum number of voters that was last compared with the setting.
    compared_voters: usize,
}

/// The progress of a learner, in rounds (Ongaro's dissertation, section 4.2.1).
///
/// A round ends when the learner has nearly all entries that were committed at its start. The
/// learner keeps up if a round takes less than an election timeout. A fixed limit of its lag would
/// never be met under a high load.
#[derive(Debug)]
struct LearnerRound {
    target: Index,
    began: Instant,
    /// Since when all rounds have been short.
    keeps_up_since: Option<Instant>,
}

impl MemberHealth {
    pub fn on_leader_changed(&mut self) {
        self.learners.clear();
        self.next_report_at = Instant::default();
    }

    /// Warns if the cluster has another minimum number of voters than the setting of this node.
    pub fn compare_min_voters(&mut self, cx: &Context, members: &Membership) {
        let (voters, setting) = (members.min_voters(), cx.settings.voters);
        if std::mem::replace(&mut self.compared_voters, voters) != voters
            && ![0, setting].contains(&voters)
            && cx.settings.autopilot
        {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, voters, setting,
                    "ignored the setting voters: set_voters changes the value of the cluster"
                );
            });
        }
    }

    /// Returns the policy of this leader, with its current observations.
    fn autopilot<'a>(&self, cx: &Context, members: &'a Membership) -> Autopilot<'a> {
        let observe = |&Member { id, invited_at, .. }: &Member| {
            let current_since = self.learners.get(&id).and_then(|round| round.keeps_up_since);
            let observation = MemberObservation {
                is_responding: cx.is_responding(id),
                absence: cx.peers.by_id.get(&id).filter(|it| it.is_lost).map(|it| it.absence),
                current_for: current_since.map(|at| cx.now.since(at)),
                invited_for: self.invitations.get(&(id, invited_at)).map(|at| cx.now.since(*at)),
            };
            (id, observation)
        };
        Autopilot {
            settings: AutopilotSettings {
                evicts: cx.settings.autopilot,
                promotion_delay: cx.settings.promotion_delay,
                remove_after: cx.settings.remove_after,
                invitation_ttl: cx.settings.invitation_ttl,
            },
            members,
            observations: members.iter().map(observe).collect(),
            awaits_other_cluster: self.awaits_other_cluster,
        }
    }

    /// Returns the current measurements of this leader, or else the last report of a leader.
    pub fn report(
        &self,
        cx: &Context,
        members: &Membership,
        consensus: &Consensus,
        disk: &DiskState,
    ) -> ProgressReport {
        if !cx.is_leader() {
            return self.received.clone();
        }
        let (commit, autopilot) = (consensus.status().commit, self.autopilot(cx, members));
        let progress = |member: &Member| {
            let peer = cx.peers.by_id.get(&member.id)?;
            let acknowledged = peer.acknowledged.max(consensus.acknowledged(member.id));
            let is_known = acknowledged.0.get() > 0;
            let is_leader = member.id == cx.identity.node;
            let last_heard = if is_leader { Some(cx.now) } else { peer.last_heard };
            let progress = MemberProgress {
                acknowledged,
                lag: is_known.then(|| commit.get().saturating_sub(acknowledged.0.get())),
                silence: last_heard.map(|at| nanos(cx.now.since(at))),
                promotion_delay: autopilot.promotion_delay(member),
                absence: if is_leader { 0 } else { nanos(peer.absence) },
                is_disk_full: if is_leader {
                    disk.is_full()
                } else {
                    peer_room(cx, member.id) < DiskRoom::Data
                },
            };
            Some((member.id, progress))
        };
        ProgressReport { members: members.iter().filter_map(progress).collect() }
    }
}

/// Observes the members, and requests the changes that the policy finds due.
pub struct HealthHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    disk: &'a DiskState,
    writes: &'a mut PendingWrites,
    consensus: &'a Consensus,
    health: &'a mut MemberHealth,
    changes: &'a mut ChangeCoordinator,
    admission: &'a mut Admission,
}

impl<'a> HealthHandler<'a> {
    pub fn new(node: &'a mut NodeState, replica: &'a mut Replica) -> Self {
        let NodeState { cx, machine, disk, writes, .. } = node;
        let Replica { consensus, health, changes, admission, .. } = replica;
        Self { cx, machine, disk, writes, consensus, health, changes, admission }
    }

    /// Runs once per tick. See [`Autopilot::awaits_other_cluster`].
    pub fn tick(&mut self, awaits_other_cluster: bool) {
        self.health.awaits_other_cluster = awaits_other_cluster;
        if self.cx.is_leader() {
            self.watch_members();
        } else {
            self.cx.peers.clear_reports();
        }
        self.note_invitations();
    }

    /// Measures the members, acts on the result and reports it.
    fn watch_members(&mut self) {
        self.count_silent_ticks();
        self.measure_learners();
        self.request_due_change();
        if let Some(raise) = due_raise(self.cx, self.machine) {
            self.changes.request(self.cx, self.writes, &raise);
        }
        if self.cx.now >= self.health.next_report_at && self.machine.members().len() > 1 {
            let interval = self.cx.settings.election / REPORTS_PER_TIMEOUT;
            self.health.next_report_at = self.cx.now.after(interval);
            note_acknowledged(self.cx, self.consensus);
            let Self { cx, machine, consensus, disk, health, .. } = self;
            let report = health.report(cx, machine.members(), consensus, disk);
            let report = EnvelopeBody::Progress(report);
            self.cx.peers.others().into_iter().for_each(|id| self.cx.send(id, &report));
        }
    }

    /// Counts how long the other members have been silent, and reports changes.
    fn count_silent_ticks(&mut self) {
        let settings = &self.cx.settings;
        let ticks = settings.election.as_nanos() / settings.tick.as_nanos().max(1);
        let max_silent = u32::try_from(ticks).expect("consensus limits the ticks");
        let tick = settings.tick;
        for peer in self.consensus.status().peers {
            if let Some(known) = self.cx.peers.by_id.get_mut(&peer.id) {
                known.absence = known.absence.saturating_add(tick);
            }
            if !self.cx.peers.count_tick(peer.id, peer.is_active, max_silent) {
                continue;
            }
            let is_lost = self.cx.peers.is_lost(peer.id);
            let peer = self.cx.peers.name(peer.id);
            self.cx.report(move |cluster, member| {
                if is_lost {
                    tracing::info!(
                        %cluster, member, peer, "a member no longer responds to the leader"
                    );
                } else {
                    tracing::info!(%cluster, member, peer, "a member responds to the leader again");
                }
            });
        }
    }

    fn measure_learners(&mut self) {
        let (now, learners) = (self.cx.now, &self.machine.conf().learners);
        self.health.learners.retain(|id, _| learners.contains(id));
        for &id in learners {
            let (commit, (acknowledged, _)) =
                (self.machine.applied().0, self.consensus.acknowledged(id));
            let is_responding = self.cx.is_responding(id);
            let first = LearnerRound { target: commit, began: now, keeps_up_since: None };
            let round = self.health.learners.get_or_insert_with(id, || first);
            let is_short = is_responding && now.since(round.began) < self.cx.settings.election;
            round.keeps_up_since = round.keeps_up_since.filter(|_| is_short);
            // A learner without a snapshot has acknowledged nothing.
            if acknowledged.get() > 0
                && round.target.get().saturating_sub(acknowledged.get()) <= MAX_PROMOTION_LAG
            {
                (round.target, round.began) = (commit, now);
                round.keeps_up_since = round.keeps_up_since.or(is_short.then_some(now));
            }
        }
    }

    fn request_due_change(&mut self) {
        let change = self.health.autopilot(self.cx, self.machine.members()).next_change();
        let Some(change) = change.filter(|_| !self.changes.is_requesting) else { return };
        if let MemberChange::Promote { id, .. } = &change {
            // If the promotion is refused, the learner must prove itself again.
            self.health.learners.remove(id);
        }
        if let MemberChange::Promote { evicts: Some(id), .. } | MemberChange::Evict { id } = change
        {
            let peer = self.cx.peers.name(id);
            self.cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, peer, %id, "removing a member that stays silent");
            });
        }
        self.changes.request(self.cx, self.writes, &Command::ChangeMembers(Box::new(change)));
    }

    /// Starts the clock of new invitations. All members do, so that a new leader continues it.
    fn note_invitations(&mut self) {
        // The invitations of a founder never expire, because a late replica cannot ask for another.
        let is_unused = |it: &&Member| it.incarnation.is_none() && it.invited_at.get() > 0;
        let unused = self.machine.members().iter().filter(is_unused);
        let seen = |member: &Member| {
            let key = (member.id, member.invited_at);
            (key, self.health.invitations.get(&key).copied().unwrap_or(self.cx.now))
        };
        self.health.invitations = unused.map(seen).collect();
    }

    pub fn on_progress(&mut self, from: NodeId, report: ProgressReport) {
        if self.cx.role.leader != Some(from) {
            return;
        }
        for (id, progress) in report.members.iter() {
            if let Some(peer) = self.cx.peers.by_id.get_mut(id) {
                peer.acknowledged = peer.acknowledged.max(progress.acknowledged);
                peer.absence = Duration::from_nanos(progress.absence);
            }
        }
        let own = report.members.get(&self.cx.identity.node).map(|own| own.acknowledged);
        if own.is_some_and(|(index, term)| !self.consensus.reaches(index, term)) {
            self.admission.end(ReplicaEnd::Outdated);
        }
        (self.health.received, self.cx.leader_heard_at) = (report, Some(self.cx.now));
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

/// Returns the members with the last measurements of the leader.
pub fn member_list(cx: &Context, members: &Membership, report: &ProgressReport) -> MemberList {
    let received_at = cx.leader_heard_at.filter(|_| !cx.is_leader());
    let age = received_at.map(|at| cx.now.since(at)).unwrap_or_default();
    let info = |member: &Member| {
        let progress = report.members.get(&member.id);
        let role = match member.incarnation {
            _ if !member.learner => MemberRole::Voter,
            Some(_) => MemberRole::Learner,
            None => MemberRole::Invited,
        };
        let reported = progress.and_then(|it| it.promotion_delay);
        let promotion_delay = match role {
            MemberRole::Voter => None,
            MemberRole::Invited => Some(PromotionDelay::NotStarted),
            _ if !cx.has_contact() => Some(PromotionDelay::Unreachable),
            // The report may be older than the role.
            _ if member.stays_learner => reported.or(Some(PromotionDelay::Manual)),
            _ => reported.or(Some(PromotionDelay::Stabilizing)),
        };
        let silence = progress.and_then(|it| it.silence).map(Duration::from_nanos);
        MemberInfo {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            role,
            has_final_role: member.has_final_role(),
            version: Some(member.version.clone()).filter(|version| !version.is_empty()),
            formats: member.formats,
            replaces: member.replaces,
            lag: progress.and_then(|it| it.lag),
            last_heard: silence.map(|silence| silence.saturating_add(age)),
            promotion_delay,
            is_disk_full: progress.is_some_and(|it| it.is_disk_full),
        }
    };
    let (version, leader) = (members.version(), cx.role.leader);
    let min_voters = members.min_voters();
    MemberList { version, leader, min_voters, members: members.iter().map(info).collect() }
}
