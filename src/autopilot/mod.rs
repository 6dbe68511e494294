//! The policy of the leader: which change of the members it requests by itself.
//!
//! The policy is a function of the members and of what the leader has observed about them. It has
//! no state, and returns the first of these changes that is due:
//!
//! 1. the removal of a member whose replacement votes;
//! 2. the promotion of a learner that has caught up, in place of a silent voter if there is one;
//! 3. the eviction of a member that stays silent;
//! 4. the expiry of an unused invitation.
//!
//! `replication/members/health.rs` observes the members. `replication/members/changes.rs` refuses
//! a change that would lose the quorum.

use std::time::Duration;

use crate::ids::NodeId;
use crate::membership::PromotionDelay;
use crate::state_machine::{Member, MemberChange, Membership};
use crate::vec_map::VecMap;

/// The settings of the leader that the policy uses. See [`Config`](crate::Config).
#[derive(Clone, Copy, Debug)]
pub struct AutopilotSettings {
    /// Whether the leader removes silent members.
    pub evicts: bool,
    pub promotion_delay: Duration,
    pub remove_after: Duration,
    pub invitation_ttl: Duration,
}

/// What the leader has observed about one member.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberObservation {
    /// Whether an envelope of the member has arrived within an election timeout.
    pub is_responding: bool,
    /// For how long leaders have not heard from the member, if this leader counts it as lost.
    pub absence: Option<Duration>,
    /// For how long a learner has kept up with the log.
    pub current_for: Option<Duration>,
    /// The age of an unused invitation that can expire.
    pub invited_for: Option<Duration>,
}

/// The input of the policy at one moment. See the module documentation.
#[derive(Debug)]
pub struct Autopilot<'a> {
    pub settings: AutopilotSettings,
    pub members: &'a Membership,
    pub observations: VecMap<NodeId, MemberObservation>,
    /// Whether this cluster is new, and must give way if an open one elects a leader.
    pub awaits_other_cluster: bool,
}

impl Autopilot<'_> {
    /// Returns the next change that the leader requests.
    pub fn next_change(&self) -> Option<MemberChange> {
        let members = self.members;
        if members.pending().is_some() {
            return None;
        }
        if let Some(id) = members.iter().find_map(|it| it.replaces.filter(|_| !it.learner)) {
            return Some(MemberChange::Remove { id });
        }
        let is_ready = |member: &&Member| member.learner && self.promotion_delay(member).is_none();
        if let Some(learner) = members.iter().find(is_ready) {
            let evicts = self.voter_to_displace(learner).map(|(_, id)| id);
            return Some(MemberChange::Promote { id: learner.id, is_automatic: true, evicts });
        }
        if let Some(id) = self.member_to_evict() {
            return Some(MemberChange::Evict { id });
        }
        let ttl = Some(self.settings.invitation_ttl);
        let expired = members.iter().find(|member| self.observed(member).invited_for >= ttl)?;
        Some(MemberChange::Expire { id: expired.id, invited_at: expired.invited_at })
    }

    /// Returns why a member is not a voter yet. `None` for a voter, and if its promotion is due.
    pub fn promotion_delay(&self, member: &Member) -> Option<PromotionDelay> {
        let (observed, delay) = (self.observed(member), self.settings.promotion_delay);
        Some(match observed.current_for {
            _ if !member.learner => return None,
            _ if member.incarnation.is_none() => PromotionDelay::NotStarted,
            _ if !observed.is_responding => PromotionDelay::Unreachable,
            None => PromotionDelay::CatchingUp,
            Some(_) if member.stays_learner => PromotionDelay::Manual,
            Some(_) if self.awaits_other_cluster => PromotionDelay::Stabilizing,
            // Below the minimum, the cluster needs the voter at once.
            Some(_) if self.working_voters(member) < self.members.min_voters() => return None,
            Some(span) if span < delay => PromotionDelay::Stabilizing,
            // The silent voter may only be restarting.
            Some(_)
                if self.voter_to_displace(member).is_some_and(|(absence, _)| absence < delay) =>
            {
                PromotionDelay::Stabilizing
            }
            Some(_) => return None,
        })
    }

    /// Returns the silent voter whose place a new replica takes, and for how long it is absent.
    ///
    /// If both voted, a rolling replacement with new names would lose the quorum, although it
    /// waits until each new replica is ready.
    fn voter_to_displace(&self, learner: &Member) -> Option<(Duration, NodeId)> {
        let members = self.members;
        let may_displace = self.settings.evicts
            && learner.has_joined_itself
            && learner.replaces.is_none()
            && members.voter_count() >= members.min_voters();
        let is_replaced = |id| members.iter().any(|member| member.replaces == Some(id));
        let voters = members.iter().filter(|it| may_displace && !it.learner && !is_replaced(it.id));
        voters.filter_map(|voter| Some((self.observed(voter).absence?, voter.id))).max()
    }

    /// Returns the number of voters, without the former member of a replica that has healed.
    fn working_voters(&self, learner: &Member) -> usize {
        let former = learner.replaces.filter(|_| learner.has_joined_itself);
        let is_gone = |it: &Member| former == Some(it.id) && self.observed(it).absence.is_some();
        self.members.iter().filter(|member| !member.learner && !is_gone(member)).count()
    }

    /// Returns a member that has been silent for `remove_after`, and that the cluster can spare.
    fn member_to_evict(&self) -> Option<NodeId> {
        let Self { members, settings, .. } = self;
        let has_spare_voter = members.voter_count() > members.min_voters();
        let is_due = |member: &&Member| {
            // A permanent learner is never removed, because it would return as a voter.
            member.incarnation.is_some()
                && !member.stays_learner
                && (member.learner || has_spare_voter)
                && self.observed(member).absence >= Some(settings.remove_after)
        };
        members.iter().find(is_due).filter(|_| settings.evicts).map(|member| member.id)
    }

    fn observed(&self, member: &Member) -> MemberObservation {
        self.observations.get(&member.id).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
