//! The autopilot: the policy that decides which membership change the leader requests
//! automatically.
//!
//! The policy is a function of the members and of what the leader has observed about them. It has
//! no state, and returns the first of these changes that is due:
//!
//! 1. the removal of a replaced member that has no vote left to pass on;
//! 2. the promotion of a replacement, or of any learner while `votes.rs` does not apply;
//! 3. a move of votes (`votes.rs`), with the autopilot in an open cluster;
//! 4. the end of a join: the learner becomes a standby;
//! 5. the eviction of a learner that stays unreachable;
//! 6. the expiry of an unused invitation.
//!
//! If no change is due, the leadership can move to a voter with a higher priority (`priority.rs`).
//!
//! `../health.rs` observes the members. `../changes.rs` refuses a change that would lose the
//! quorum.

mod priority;
mod votes;

use std::time::Duration;

use self::votes::{VoteMove, VotePlanner};
use super::Standing;
use crate::base::ids::NodeId;
use crate::base::members::PromotionDelay;
use crate::base::vec_map::VecMap;
use crate::state_machine::{Member, MemberChange, Membership};

/// The leader's settings, as far as the policy needs them. See [`Config`](crate::Config).
#[derive(Clone, Copy, Debug)]
pub struct AutopilotSettings {
    /// Whether the leader chooses the voters and removes silent members.
    pub is_enabled: bool,
    pub election: Duration,
    pub promotion_delay: Duration,
    pub remove_after: Duration,
    pub invitation_ttl: Duration,
}

/// What the leader has observed about one member.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberObservation {
    /// The time since the member's last envelope, or `None` if none arrived within an election
    /// timeout.
    pub silence: Option<Duration>,
    /// How long the member has not responded to any leader. Set only if this leader counts the
    /// member as lost.
    pub absence: Option<Duration>,
    /// For how long a learner, or a voter that outranks the leader, has kept up with the log.
    pub current_for: Option<Duration>,
    /// Whether the leader needs more time to tell if this learner lags or is silent.
    pub is_unmeasured: bool,
    pub is_disk_full: bool,
    /// How often the member has recently lost its vote because it was silent.
    pub failures: u32,
    /// How often the member has recently crashed, lost the leadership, or failed to take it over.
    pub setbacks: u32,
    pub standing: Standing,
    /// For how long the member has been stable by its own report, has been as good as the leader,
    /// and has had no setback.
    pub stable_for: Option<Duration>,
    /// How long ago the trial of the member began.
    pub tried_for: Option<Duration>,
    /// How long ago the member was invited, if its invitation is unused and can expire.
    pub invited_for: Option<Duration>,
}

/// The input of the policy at one moment. See the module documentation.
#[derive(Debug)]
pub struct Autopilot<'a> {
    pub settings: AutopilotSettings,
    pub members: &'a Membership,
    pub leader: NodeId,
    /// Whether a caller has transferred the leadership to `leader`.
    pub is_leader_chosen: bool,
    pub observations: VecMap<NodeId, MemberObservation>,
    /// Whether this newly bootstrapped cluster must not open yet, because another open cluster has
    /// been seen. The other cluster takes precedence if it elects a leader.
    pub awaits_other_cluster: bool,
}

impl Autopilot<'_> {
    /// Returns the next change that the leader requests.
    pub fn next_change(&self) -> Option<MemberChange> {
        let members = self.members;
        if members.pending().is_some() {
            return None;
        }
        if let Some(id) = members.iter().find_map(|member| self.member_replaced_by(member)) {
            return Some(MemberChange::Remove { id });
        }

        let learner = members.iter().find(|member| self.is_promoted_alone(member));
        let votes = learner
            .map(|learner| VoteMove::new([learner], []))
            .or_else(|| self.planner()?.due_move());
        if let Some(VoteMove { promoted, demoted }) = votes {
            return Some(MemberChange::MoveVotes { version: members.version(), promoted, demoted });
        }

        if let Some(&Member { id, .. }) = members.iter().find(|member| self.has_joined(member)) {
            return Some(MemberChange::MarkStandby { id });
        }
        if let Some(&Member { id, .. }) = members.iter().find(|member| self.is_gone(member)) {
            return Some(MemberChange::Evict { id });
        }
        let ttl = Some(self.settings.invitation_ttl);
        let expired = members.iter().find(|member| self.observed(member).invited_for >= ttl)?;
        Some(MemberChange::Expire { id: expired.id, invited_at: expired.invited_at })
    }

    /// Returns why each learner is not a voter.
    pub fn promotion_delays(&self) -> VecMap<NodeId, PromotionDelay> {
        let needed = self.planner().map_or_default(|planner| planner.needed_learners());
        let delay = |member: &Member| {
            let observed = self.observed(member);
            // Assume that a standby is healthy until this leader has observed it long enough.
            // Otherwise every leader change would make all standbys unready.
            let is_measured = !(member.is_standby && observed.is_unmeasured);
            match observed.current_for {
                _ if member.incarnation.is_none() => PromotionDelay::NotStarted,
                _ if member.candidacy.is_closing() => PromotionDelay::Unreachable,
                _ if is_measured && observed.silence.is_none() => PromotionDelay::Unreachable,
                None if is_measured => PromotionDelay::CatchingUp,
                _ if member.stays_learner => PromotionDelay::Manual,
                _ if member.candidacy.never_votes => PromotionDelay::NeverVotes,
                _ if member.is_standby && observed.is_disk_full => PromotionDelay::DiskFull,
                _ if member.is_standby && !needed.contains(&member.id) => PromotionDelay::NotNeeded,
                _ => PromotionDelay::Stabilizing,
            }
        };
        self.members
            .iter()
            .filter(|member| member.learner)
            .map(|member| (member.id, delay(member)))
            .collect()
    }

    fn chooses_voters(&self) -> bool {
        self.settings.is_enabled && self.members.is_open()
    }

    fn planner(&self) -> Option<VotePlanner<'_>> {
        self.chooses_voters().then(|| VotePlanner::new(self))
    }

    /// Returns the member that `new` replaces, if that member can be removed now.
    ///
    /// The old member's vote must first have moved to `new` or to a standby.
    fn member_replaced_by(&self, new: &Member) -> Option<NodeId> {
        let old = self.members.get(new.replaces?)?;
        // If a caller requested the replacement, the old member may still be running, and `new` may
        // never start. So wait until `new` has caught up.
        let has_arrived = new.has_joined_itself || self.observed(new).current_for.is_some();
        (!new.learner || (old.learner && has_arrived && self.chooses_voters())).then_some(old.id)
    }

    /// Returns whether `member` is due for a promotion that does not involve the `VotePlanner`.
    fn is_promoted_alone(&self, member: &Member) -> bool {
        let Some(current_for) = self.observed(member).current_for else { return false };
        let former = member.replaces.filter(|_| member.has_joined_itself);
        let is_dead =
            |voter: &Member| former == Some(voter.id) && self.observed(voter).absence.is_some();
        let working = self.members.iter().filter(|voter| !voter.learner && !is_dead(voter)).count();
        let is_urgent = working < self.members.target_voters();
        member.is_candidate()
            && (member.replaces.is_some() || !self.chooses_voters())
            && !self.awaits_other_cluster
            && (is_urgent || current_for >= self.settings.promotion_delay)
    }

    /// Returns whether a learner has caught up and the cluster is known not to need its vote.
    ///
    /// The learner then reports that it is ready, so a rolling deployment may stop the next voter.
    /// But the deployment may have stopped another voter a moment ago, and this learner would have
    /// to take over that vote. To rule that out, every voter must have responded since the learner
    /// caught up.
    fn has_joined(&self, member: &Member) -> bool {
        let Some(current_for) = self.observed(member).current_for else { return false };
        let heard_since = |voter: &Member| {
            let MemberObservation { silence, absence, .. } = self.observed(voter);
            absence.is_none() && silence.is_some_and(|span| span < current_for)
        };
        let mut voters =
            self.members.iter().filter(|voter| !voter.learner && voter.id != self.leader);
        let has_announced = member.formats.is_some();
        member.is_joining()
            && has_announced
            && (member.candidacy.never_votes || (self.chooses_voters() && voters.all(heard_since)))
    }

    /// Returns whether a learner has been silent for `remove_after`.
    fn is_gone(&self, member: &Member) -> bool {
        self.settings.is_enabled
            && member.is_evictable()
            && self.observed(member).absence >= Some(self.settings.remove_after)
    }

    /// Returns for how long a member must keep up with the log after this number of failures.
    fn probation(&self, failures: u32) -> Duration {
        let delay = self.settings.promotion_delay.max(self.settings.election);
        delay.saturating_mul(4_u32.saturating_pow(failures))
    }

    fn observed(&self, member: &Member) -> MemberObservation {
        self.observations.get(&member.id).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
