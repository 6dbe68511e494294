//! Decides when `voter_priority` lets a member take something from a healthy member.
//!
//! The vote and the leadership have the same condition: the member must have been stable
//! (`../stability.rs`) and as good as this leader (`../fitness.rs`) for a probation, which ends
//! with a trial. Its first failure within an hour is free, and each further one multiplies the
//! probation by four.
//!
//! Only a failure or a loss of fitness undoes such a transfer. Either lengthens the next probation,
//! so the leadership cannot alternate for long.

use std::time::Duration;

use super::Autopilot;
use crate::base::ids::NodeId;
use crate::base::time::timeouts;
use crate::state_machine::{Member, StopStage};

impl Autopilot<'_> {
    /// Returns the voter to which the leader transfers its leadership now.
    ///
    /// The votes move first, because a new leader would have to measure the learners again.
    pub fn due_transfer(&self) -> Option<NodeId> {
        let own_rank = self.rank(self.members.get(self.leader)?);
        let is_better = |member: &&Member| {
            !member.learner
                && member.candidacy.is_willing()
                && member.candidacy.priority > own_rank
                && self.has_earned_priority(member)
        };
        let best = self.members.iter().filter(is_better).max_by_key(|voter| self.rank(voter))?;
        let is_calm = self.members.is_open() && self.members.pending().is_none();
        (is_calm && self.next_change().is_none()).then_some(best.id)
    }

    /// Returns the priority of a member. No member outranks a leader that a caller has chosen.
    pub(super) fn rank(&self, member: &Member) -> u8 {
        if self.is_leader_chosen && member.id == self.leader {
            *self.members.priorities().end()
        } else {
            member.candidacy.priority
        }
    }

    /// Returns the priority of a learner for a vote that must move anyway.
    ///
    /// That needs no probation, unless the learner has failed repeatedly.
    pub(super) fn rank_for_free_vote(&self, learner: &Member) -> u8 {
        let is_trusted = self.repeated_failures(learner) == 0
            || self.observed(learner).current_for >= Some(self.priority_probation(learner));
        if is_trusted { learner.candidacy.priority } else { *self.members.priorities().start() }
    }

    /// Returns whether a member may take the vote or the leadership of a lower priority.
    pub(super) fn has_earned_priority(&self, member: &Member) -> bool {
        let observed = self.observed(member);
        member.candidacy.stop_stage == StopStage::Running
            && !observed.is_disk_full
            && observed.current_for.min(observed.stable_for)
                >= Some(self.priority_probation(member))
            && observed.tried_for >= Some(timeouts::TRIAL.of(self.settings.election))
    }

    /// Returns for each member on probation whether it has reached its trial.
    pub fn trials(&self) -> impl Iterator<Item = (NodeId, bool)> {
        let trial = timeouts::TRIAL.of(self.settings.election);
        self.members.iter().filter_map(move |member| {
            let observed = self.observed(member);
            let served = observed.current_for.min(observed.stable_for)?;
            Some((member.id, served.saturating_add(trial) >= self.priority_probation(member)))
        })
    }

    fn priority_probation(&self, member: &Member) -> Duration {
        self.probation(self.repeated_failures(member))
    }

    fn repeated_failures(&self, member: &Member) -> u32 {
        let observed = self.observed(member);
        // One crash can count in both numbers.
        observed.failures.max(observed.setbacks).saturating_sub(1)
    }
}
