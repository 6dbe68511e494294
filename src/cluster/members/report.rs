//! The leader's progress report about all members, and what a member concludes from it.

use std::cell::OnceCell;
use std::time::Duration;

use super::MemberHealth;
use crate::base::codec::impl_encode;
use crate::base::ids::{Index, NodeId, Term};
use crate::base::members::{
    MAX_LISTED_MEMBERS, MemberInfo, MemberList, MemberRole, PromotionDelay,
};
use crate::base::time::timeouts;
use crate::base::vec_map::VecMap;
use crate::cluster::replication::disk::DiskRoom;
use crate::cluster::replication::{Context, RaftReplica, ServingState};
use crate::state_machine::{Member, MemberChange, Membership, StopStage, split_versions};

/// How long a voter that the quorum needs stays after the last announcement of any member. The
/// signals that stop a whole cluster arrive at different times, and the last member needs the
/// quorum to close too.
const STOP_SPREAD: Duration = Duration::from_millis(500);

/// The leader's measurements of each member's progress and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressReport {
    pub(super) members: VecMap<NodeId, MemberProgress>,
    /// The version of the member list that this report describes.
    pub(super) version: Index,
    /// See [`MemberList::is_stalled`].
    pub(super) is_stalled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberProgress {
    /// The last committed entry that the member has acknowledged, to any leader.
    pub(super) acknowledged: (Index, Term),
    /// The number of committed entries that the member has not acknowledged, if that is known.
    pub(super) lag: Option<u64>,
    /// The time since the leader last received an envelope from the member, in nanoseconds.
    pub(super) silence: Option<u64>,
    pub(super) promotion_delay: Option<PromotionDelay>,
    /// See [`Context::absence`]. In nanoseconds.
    pub(super) absence: u64,
    pub(super) is_disk_full: bool,
    /// See the fields of [`MemberInfo`] with the same names.
    pub(super) is_stalled: bool,
    pub(super) unheard_voter: Option<NodeId>,
}

impl_encode!(struct ProgressReport { members, version, is_stalled });
impl_encode!(struct MemberProgress {
    acknowledged, lag, silence, promotion_delay, absence, is_disk_full, is_stalled, unheard_voter
});

impl ProgressReport {
    pub fn is_valid(&self) -> bool {
        self.members.len() <= MAX_LISTED_MEMBERS
    }

    /// Returns the last committed entry that any member has acknowledged.
    pub(super) fn commit(&self) -> Index {
        self.members.values().map(|progress| progress.acknowledged.0).max().unwrap_or_default()
    }
}

/// Why the member of a closing node keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseDelay {
    /// The member votes, and the leader can give the vote to a standby or do without it.
    VoteCanMove,
    /// A move of votes has begun. Until it has ended, the quorum can need the old and the new
    /// voters.
    VotesMove,
    /// The other members do not know that the member is closing. They could still choose it as a
    /// voter, count on its vote, raise an alarm about it, or take its stop for a crash.
    Unannounced,
    /// The member votes, and another closing member may not yet know that no vote can move.
    StaleViews,
    /// The quorum needs the member, and other members are stopping too, or may soon be.
    OthersStop,
}

/// The member list from the local state machine, combined with the latest progress report.
pub struct ReportedMembers<'a> {
    cx: &'a Context,
    members: &'a Membership,
    serving: &'a ServingState,
    replica: Option<&'a RaftReplica>,
    /// Built on first use, because most ticks need no report.
    report: OnceCell<ProgressReport>,
}

impl<'a> ReportedMembers<'a> {
    pub fn new(serving: &'a ServingState, replica: Option<&'a RaftReplica>) -> Self {
        let members = serving.machine.members();
        Self { cx: &serving.cx, members, serving, replica, report: OnceCell::new() }
    }

    fn report(&self) -> &ProgressReport {
        let ServingState { cx, machine, disk, .. } = self.serving;
        let build =
            |replica: &RaftReplica| replica.health.report(cx, machine, &replica.consensus, disk);
        self.report.get_or_init(|| self.replica.map_or_default(build))
    }

    pub fn list(&self) -> MemberList {
        let Self { cx, members, .. } = self;
        MemberList {
            version: members.version(),
            leader: cx.role.leader,
            target_voters: members.target_voters(),
            is_stalled: self.report().is_stalled,
            members: members.iter().map(|member| self.info(member)).collect(),
        }
    }

    /// Returns the voters that have lacked a committed entry for too long, for whatever reason.
    pub fn lagging_voters(&self) -> Vec<NodeId> {
        let Some(replica) = self.replica else { return Vec::new() };
        let is_lagging = |id: &NodeId| {
            let Some(progress) = self.report().members.get(id) else { return false };
            // A new leader can know less than its predecessor has reported.
            let earlier = self.cx.peers.by_id.get(id).map(|peer| peer.acknowledged);
            let (acknowledged, _) = progress.acknowledged.max(earlier.unwrap_or_default());
            replica.health.commits.is_lagging(acknowledged)
        };
        let voters = self.members.iter().filter(|member| !member.learner);
        voters.map(|member| member.id).filter(is_lagging).collect()
    }

    /// Returns whether this member refuses data for which a quorum is known to have room.
    ///
    /// A brief shortage does not count, because the writes wait for its end. Without a recent
    /// report the result is false, so that the members never all send their callers away.
    pub fn is_in_full_minority(&self) -> bool {
        let Self { cx, members, .. } = self;
        let disk = &self.serving.disk;
        let has_room = |voter: &&Member| {
            let progress = self.report().members.get(&voter.id);
            voter.id != cx.identity.node
                && self.is_heard_in_report(voter)
                && progress.is_some_and(|progress| !progress.is_disk_full)
        };
        let voters = members.iter().filter(|member| !member.learner);
        disk.is_full()
            && disk.room_without_failure() < DiskRoom::Data
            && disk.majority_room(cx) == DiskRoom::Data
            && cx.has_contact()
            && voters.filter(has_room).count() > members.voter_count() / 2
    }

    fn info(&self, member: &Member) -> MemberInfo {
        let progress = self.report().members.get(&member.id);
        let age = self.cx.leader_report_age().unwrap_or_default();
        let silence = progress.and_then(|progress| progress.silence).map(Duration::from_nanos);
        let (version, application_version) = split_versions(&member.version);
        MemberInfo {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            role: match member.incarnation {
                _ if !member.learner => MemberRole::Voter,
                _ if member.is_standby => MemberRole::Standby,
                Some(_) => MemberRole::Learner,
                None => MemberRole::Invited,
            },
            zone: member.candidacy.zone.clone(),
            voter_priority: member.candidacy.priority,
            has_final_role: self.has_final_role(member),
            version: Some(version.to_owned()).filter(|version| !version.is_empty()),
            application_version: application_version.map(str::to_owned),
            formats: member.formats,
            replaces: member.replaces,
            lag: progress.and_then(|progress| progress.lag),
            last_heard: silence.map(|silence| silence.saturating_add(age)),
            promotion_delay: self.promotion_delay(member),
            is_disk_full: progress.is_some_and(|progress| progress.is_disk_full),
            is_stalled: progress.is_some_and(|progress| progress.is_stalled),
            unheard_voter: progress.and_then(|progress| progress.unheard_voter),
        }
    }

    /// See [`MemberInfo::promotion_delay`].
    pub fn promotion_delay(&self, member: &Member) -> Option<PromotionDelay> {
        match self.reported_delay(member) {
            _ if !member.learner => None,
            _ if member.incarnation.is_none() => Some(PromotionDelay::NotStarted),
            _ if member.has_closed() => Some(PromotionDelay::Closed),
            _ if !self.cx.has_contact() => Some(PromotionDelay::Unreachable),
            // The report has no delay for `member`. It may be from before `member` became a
            // learner.
            None if member.stays_learner => Some(PromotionDelay::Manual),
            reported => reported.or(Some(PromotionDelay::Stabilizing)),
        }
    }

    /// See [`MemberInfo::has_final_role`].
    pub fn has_final_role(&self, member: &Member) -> bool {
        let is_spare = self.report().members.get(&member.id).is_some_and(|progress| {
            // `None` means that the report is from when `member` was still a voter. That counts as
            // spare too.
            use PromotionDelay::{NeverVotes, NotNeeded};
            matches!(progress.promotion_delay, None | Some(NotNeeded | NeverVotes))
        });
        self.members.has_final_role(member) && (is_spare || !member.is_standby)
    }

    /// Returns why a possible or pending move of votes delays a close of this member.
    pub fn vote_delay(&self) -> Option<CloseDelay> {
        let Self { cx, members, .. } = self;
        let own = members.get(cx.identity.node).filter(|_| cx.settings.autopilot && cx.is_open)?;
        let change = members.pending().map(|pending| &pending.change);
        let is_moved = |change: &MemberChange| {
            change.promoted().contains(&own.id) || change.demoted().contains(&own.id)
        };
        let is_needed = |change: &MemberChange| {
            matches!(change, MemberChange::MoveVotes { .. }) && (!own.learner || is_moved(change))
        };
        if change.is_some_and(is_needed) {
            return Some(CloseDelay::VotesMove);
        }
        if own.learner {
            let is_expected =
                own.is_candidate() || (own.candidacy.never_votes && !own.has_closed());
            return (is_expected && cx.has_contact()).then_some(CloseDelay::Unannounced);
        }
        let is_surplus = members.voter_count() > members.target_voters();
        let has_standby = members.iter().any(|other| self.can_take_vote(other));
        (is_surplus || has_standby).then_some(CloseDelay::VoteCanMove)
    }

    /// Returns whether the others prefer this member, and would count its next start as a crash.
    pub fn must_announce_stop(&self) -> bool {
        let Self { cx, members, .. } = self;
        let is_unannounced = |own: &Member| {
            own.boot != cx.identity.boot || own.candidacy.stop_stage == StopStage::Running
        };
        members.get(cx.identity.node).is_some_and(is_unannounced)
            && cx.settings.voter_priority > *members.priorities().start()
    }

    /// Returns why this voter must go on running for other members that stop at the same time.
    ///
    /// The log orders the announcements. So if several voters close together, each one knows of
    /// those before it, and they cannot all conclude that the others form a quorum.
    pub fn stop_delay(&self, health: &MemberHealth) -> Option<CloseDelay> {
        let Self { cx, members, .. } = self;
        let own = members.get(cx.identity.node).filter(|_| cx.is_stopping && cx.is_open)?;
        if !own.candidacy.is_closing() {
            return Some(CloseDelay::Unannounced);
        }
        let is_other = |member: &&Member| member.id != own.id && self.is_heard_in_report(member);
        let others = Vec::from_iter(members.iter().filter(is_other));
        // A voter that has just crashed still counts as heard, but acknowledges nothing.
        let stays = |other: &&&Member| {
            let progress = self.report().members.get(&other.id);
            let is_current =
                progress.is_some_and(|known| known.acknowledged.0 >= members.version());
            is_current && !other.learner && !other.candidacy.is_closing()
        };
        let staying = others.iter().filter(stays);
        // A leader that has found no successor would interrupt the others with an election.
        let is_needed = cx.is_leader() || staying.count() <= members.voter_count() / 2;
        if own.learner || !is_needed || others.is_empty() {
            return None;
        }
        let is_finishing = |other: &&Member| other.candidacy.stop_stage == StopStage::Finishing;
        let is_recent = cx.now.since(health.members_changed_at) < STOP_SPREAD;
        (is_recent || others.iter().any(is_finishing)).then_some(CloseDelay::OthersStop)
    }

    /// Returns whether the last report lists the member as heard, however old that report is.
    fn is_heard_in_report(&self, member: &Member) -> bool {
        let progress = self.report().members.get(&member.id);
        let absence = progress.map_or(0, |progress| progress.absence);
        member.incarnation.is_some() && Duration::from_nanos(absence) < self.cx.settings.election
    }

    fn can_take_vote(&self, member: &Member) -> bool {
        if !(member.is_standby && member.is_candidate()) {
            return false;
        }
        // A standby that has been silent only briefly can still take a vote. A rolling deployment
        // considers such a standby ready, and so continues to close voters.
        let max_absence = timeouts::BRIEF_ABSENCE.of(self.cx.settings.election);
        let is_fit = self.report().members.get(&member.id).is_some_and(|progress| {
            !progress.is_disk_full && Duration::from_nanos(progress.absence) < max_absence
        });
        let is_outdated = self.report().version < self.members.version();
        is_fit || is_outdated
    }

    fn reported_delay(&self, member: &Member) -> Option<PromotionDelay> {
        self.report().members.get(&member.id)?.promotion_delay
    }
}
