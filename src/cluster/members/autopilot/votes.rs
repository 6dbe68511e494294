//! Chooses the voters of an open cluster, as dqlite assigns its roles.
//!
//! The first row that applies decides:
//!
//! | the cluster has | move |
//! |---|---|
//! | too many voters | the surplus become standbys |
//! | too few voters | learners fill up the number, or else the highest odd number |
//! | voters that are silent, failed, closing, or set never to vote | learners take their votes |
//! | a zone with two voters more than that of a stable learner | the learner takes one vote |
//! | a voter that is worse or outranked | the same, unless the zones become less even |
//!
//! A member that has repeatedly lost its vote by being silent must keep up with the log for some
//! time before it gets a vote again. Each further failure multiplies that time by four, so a
//! flapping replica causes ever fewer moves.
//!
//! Replicas beyond the target number of voters are standbys, because deployments add replicas
//! before they remove others. If each replica voted, a blue-green deployment would need four of six
//! votes, and then stop three replicas.
//!
//! Only the leader moves votes. A closing member writes into the log that it is closing, and waits.
//! If it chose its successor itself, as in dqlite, voters that close at the same time could choose
//! the same standby, or a standby that is closing too. A silent voter is demoted, not removed. It
//! keeps its data, so a mistaken demotion costs no snapshot, and the leader can act after a short
//! silence.

use std::cmp::Reverse;

use super::Autopilot;
use crate::base::ids::NodeId;
use crate::base::time::timeouts;
use crate::cluster::members::Standing;
use crate::state_machine::Member;

/// How many recent failures of a member do not delay a move that spreads the votes. While that move
/// waits, the loss of the crowded zone can stop the cluster.
const FORGIVEN_FAILURES: u32 = 3;

/// The learners that become voters, and the voters that become standbys, in ascending order.
#[derive(Debug)]
pub(super) struct VoteMove {
    pub promoted: Vec<NodeId>,
    pub demoted: Vec<NodeId>,
}

impl VoteMove {
    pub(super) fn new<'a>(
        promoted: impl IntoIterator<Item = &'a Member>,
        demoted: impl IntoIterator<Item = &'a Member>,
    ) -> Self {
        Self { promoted: sorted_ids(promoted), demoted: sorted_ids(demoted) }
    }
}

/// The voters, and the learners that could vote now.
pub(super) struct VotePlanner<'a> {
    policy: &'a Autopilot<'a>,
    voters: Vec<&'a Member>,
    candidates: Vec<&'a Member>,
}

impl<'a> VotePlanner<'a> {
    pub(super) fn new(policy: &'a Autopilot<'a>) -> Self {
        let can_vote = |member: &&Member| {
            let observed = policy.observed(member);
            member.is_candidate()
                && member.replaces.is_none()
                && observed.current_for.is_some()
                && !observed.is_disk_full
        };
        let voters = policy.members.iter().filter(|member| !member.learner).collect();
        Self { policy, voters, candidates: policy.members.iter().filter(can_vote).collect() }
    }

    pub(super) fn due_move(&self) -> Option<VoteMove> {
        let urgent = self.shrink().or_else(|| self.grow()).or_else(|| self.relieve());
        urgent.or_else(|| self.spread()).or_else(|| self.exchange())
    }

    /// Returns the learners that will be promoted, unless silent or unwilling voters recover first.
    pub(super) fn needed_learners(&self) -> Vec<NodeId> {
        let mut needed = self.additional_voters();
        for _ in self.voters.iter().filter(|voter| !self.stays(voter)) {
            needed.extend(self.best_candidate(&needed, |_| true));
        }
        sorted_ids(needed)
    }

    /// Demotes the voters that exceed the target number.
    fn shrink(&self) -> Option<VoteMove> {
        let mut kept = self.voters.clone();
        let mut demoted = Vec::new();
        while kept.len() > self.policy.members.target_voters().max(1) {
            let voter = self.least_useful(&kept)?;
            kept.retain(|other| other.id != voter.id);
            demoted.push(voter);
        }
        (!demoted.is_empty()).then(|| VoteMove::new([], demoted))
    }

    /// Promotes learners while there are fewer voters than the target number.
    fn grow(&self) -> Option<VoteMove> {
        let promoted = self.additional_voters();
        (!promoted.is_empty()).then(|| VoteMove::new(promoted, []))
    }

    fn additional_voters(&self) -> Vec<&'a Member> {
        let target = self.policy.members.target_voters();
        let mut promoted = Vec::new();
        while self.voters.len() + promoted.len() < target
            && let Some(learner) =
                self.best_candidate(&promoted, |learner| self.is_reliable(learner))
        {
            promoted.push(learner);
        }
        // If the target cannot be reached, stop at an odd number of voters. An even number
        // tolerates no more failures than the odd number below it, and has more voters that can
        // fail.
        let count = self.voters.len() + promoted.len();
        if count < target && count.is_multiple_of(2) {
            promoted.pop();
        }
        promoted
    }

    /// Replaces voters that are closing, have `never_votes` set, have failed, or are long silent.
    ///
    /// All votes move in one change. Each change takes four commits, and on slow disks the closing
    /// voters cannot wait for several changes.
    fn relieve(&self) -> Option<VoteMove> {
        let min_absence = timeouts::VOTE_LOSS.of(self.policy.settings.election);
        let absence = |voter: &Member| self.policy.observed(voter).absence;
        let is_lost =
            |voter: &Member| !voter.candidacy.is_willing() || absence(voter) >= Some(min_absence);
        let is_due = |voter: &&Member| is_lost(voter) || self.standing(voter) == Standing::Failed;
        // The leader may have to give up its own vote too. If the learners are too few, replace
        // the leader first if some voter stays and can succeed it, and otherwise last.
        let has_successor = self.voters.iter().any(|voter| self.stays(voter));
        let urgency =
            |voter: &&Member| (absence(voter), (voter.id == self.policy.leader) == has_successor);
        let mut due: Vec<_> = self.voters.iter().copied().filter(is_due).collect();
        due.sort_by_key(|voter| Reverse(urgency(voter)));

        let mut promoted = Vec::new();
        let mut demoted = Vec::new();
        for voter in due {
            // If the voter is unlikely to return, accept even a learner that has failed recently.
            let is_gone = voter.candidacy.is_closing()
                || absence(voter)
                    >= Some(timeouts::BRIEF_ABSENCE.of(self.policy.settings.election));
            // Any learner is better than a lost voter, but not than a failed one.
            let is_eligible = |learner: &Member| {
                (is_lost(voter) || self.standing(learner) > Standing::Worse)
                    && (is_gone || self.is_reliable(learner))
            };
            if let Some(learner) = self.best_candidate(&promoted, is_eligible) {
                promoted.push(learner);
                demoted.push(voter);
            }
        }
        (!promoted.is_empty()).then(|| VoteMove::new(promoted, demoted))
    }

    /// Moves a vote from a crowded zone to a stable learner in a zone with fewer voters.
    fn spread(&self) -> Option<VoteMove> {
        let voter = self.least_useful(&self.voters).filter(|voter| self.stays(voter))?;
        let learner = self.best_candidate(&[], |learner| self.is_stable(learner))?;
        let is_better =
            count_in_zone(&self.voters, learner) + 1 < count_in_zone(&self.voters, voter);
        is_better.then(|| VoteMove::new([learner], [voter]))
    }

    /// Moves a vote to a better learner, or a preferred one as good, if the zones stay as even.
    fn exchange(&self) -> Option<VoteMove> {
        // A voter that is failing may need the learner more.
        if !self.voters.iter().all(|voter| self.stays(voter)) {
            return None;
        }
        let policy = self.policy;
        let is_worse = |voter: &Member| self.standing(voter) <= Standing::Worse;
        let exchange = |learner: &'a Member| {
            let is_replaceable = |voter: &&Member| {
                let keeps_spread = voter.candidacy.zone == learner.candidacy.zone
                    || count_in_zone(&self.voters, learner) < count_in_zone(&self.voters, voter);
                let is_better = is_worse(voter) && self.is_reliable(learner);
                let is_preferred = policy.rank(voter) < policy.rank(learner)
                    && policy.has_earned_priority(learner);
                keeps_spread && (is_better || is_preferred)
            };
            let voters = self.voters.iter().copied().filter(is_replaceable);
            let voter = voters.min_by_key(|voter| {
                (!is_worse(voter), policy.rank(voter), voter.id == policy.leader)
            });
            Some((learner, voter?))
        };
        let is_as_good = |learner: &&Member| self.standing(learner) >= Standing::AsGood;
        let exchanges = self.candidates.iter().copied().filter(is_as_good).filter_map(exchange);
        let (learner, voter) = exchanges.max_by_key(|(learner, _)| policy.rank(learner))?;
        Some(VoteMove::new([learner], [voter]))
    }

    /// Returns the next learner to promote after the `chosen` ones.
    fn best_candidate(
        &self,
        chosen: &[&Member],
        is_eligible: impl Fn(&Member) -> bool,
    ) -> Option<&'a Member> {
        let staying = self.voters.iter().filter(|voter| self.stays(voter));
        let voters: Vec<_> = staying.chain(chosen).copied().collect();
        let is_free = |learner: &&Member| {
            is_eligible(learner) && chosen.iter().all(|other| other.id != learner.id)
        };
        self.candidates.iter().copied().filter(is_free).min_by_key(|learner| {
            let observed = self.policy.observed(learner);
            let may_be_down = observed.silence
                > Some(timeouts::LEARNER_SUSPECT.of(self.policy.settings.election));
            (
                may_be_down,
                observed.standing == Standing::Failed,
                count_in_zone(&voters, learner),
                observed.standing == Standing::Worse,
                Reverse(self.policy.rank_for_free_vote(learner)),
                observed.failures,
                Reverse(observed.current_for),
            )
        })
    }

    /// Returns the voter to demote first.
    fn least_useful(&self, voters: &[&'a Member]) -> Option<&'a Member> {
        voters.iter().copied().min_by_key(|voter| {
            let crowd = Reverse(count_in_zone(voters, voter));
            let rank = self.policy.rank(voter);
            (self.stays(voter), crowd, rank, voter.promoted_at, voter.id == self.policy.leader)
        })
    }

    /// Returns whether a voter wants to keep its vote, and the leader has not observed it as
    /// absent.
    fn stays(&self, voter: &Member) -> bool {
        voter.candidacy.is_willing() && self.policy.observed(voter).absence.is_none()
    }

    /// Returns whether `learner` is reliable enough to fill a missing or failing voter's place.
    ///
    /// A learner with at most one recent failure qualifies at once. With more failures, it must
    /// first keep up with the log for a probation period, which stops growing at the fourth
    /// failure.
    fn is_reliable(&self, learner: &Member) -> bool {
        let repeats = self.policy.observed(learner).failures.checked_sub(2);
        repeats.is_none_or(|repeats| self.has_passed_probation(learner, repeats.min(2)))
    }

    /// Returns whether `learner` has kept up long enough to take the vote of a healthy voter.
    fn is_stable(&self, learner: &Member) -> bool {
        let failures = self.policy.observed(learner).failures;
        self.standing(learner) > Standing::Failed
            && self.has_passed_probation(learner, failures.saturating_sub(FORGIVEN_FAILURES))
    }

    fn standing(&self, member: &Member) -> Standing {
        self.policy.observed(member).standing
    }

    fn has_passed_probation(&self, learner: &Member, failures: u32) -> bool {
        self.policy.observed(learner).current_for >= Some(self.policy.probation(failures))
    }
}

/// Returns the number of `voters` in the zone of `member`.
fn count_in_zone(voters: &[&Member], member: &Member) -> usize {
    voters.iter().filter(|voter| voter.candidacy.zone == member.candidacy.zone).count()
}

fn sorted_ids<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<NodeId> {
    let mut ids: Vec<_> = members.into_iter().map(|member| member.id).collect();
    ids.sort_unstable();
    ids
}
