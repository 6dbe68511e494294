//! The one measure of how well a member could lead or vote, and how each compares with the leader.
//!
//! Each member derives its own [`Fitness`] from its disk (`sync_timer.rs`) and from its links
//! (`echoes.rs`). The leader compares each with its own, and the resulting [`Standing`] decides
//! about every role that could also stay where it is:
//!
//! | standing | consequence |
//! |---|---|
//! | better | the member takes the leadership |
//! | as good | it takes the vote of a worse voter, and after a probation what its priority claims |
//! | worse | it loses its vote, unless the zones would become less even |
//! | failed | it loses its vote |
//!
//! The comparison is relative, so a cluster that is slow everywhere moves nothing.
//!
//! A cluster at rest syncs nothing, and its echoes are small. So the probation of a preferred
//! member ends with a *trial*, in which the leader appends entries, and the echoes of that member
//! are large. The leader also appends an entry now and then while a disk is known to be slow,
//! because only a sync shows its recovery.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;

use super::echoes::{EchoReport, Echoes};
use super::health::MemberHealth;
use crate::base::codec::impl_encode;
use crate::base::entry::ConfState;
use crate::base::format::Format;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::replication::Context;
use crate::cluster::replication::disk::DiskState;
use crate::state_machine::{Command, Member, Membership};

/// The most standbys that are compared, because the echoes grow with the square of the members.
const MAX_COMPARED_STANDBYS: usize = 5;

/// How well a member could lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// The time in which the member makes an entry durable on itself and on one other voter.
    /// `None` if it reaches no voter.
    ///
    /// Among five voters, a commit needs one more. But that one is far away for every member of a
    /// small region, and such a distance is no sickness.
    pub write_time: Option<Duration>,
    /// The numbers of voters and of standbys that the member does not reach.
    pub unreached: (u32, u32),
    /// Whether a link is so bad that it keeps entering and leaving these numbers.
    pub has_weak_link: bool,
}

impl_encode!(struct Fitness { write_time, unreached, has_weak_link });

/// How the fitness of a member compares with that of the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// Worse, and of as little use as a dead member: a write takes an election timeout or longer.
    Failed,
    Worse,
    /// The evidence is missing, or the member is between worse and as good. That gap keeps a role
    /// from alternating.
    #[default]
    Unclear,
    AsGood,
    Better,
}

impl Fitness {
    fn compare(self, leader: Self, election: Duration) -> Standing {
        let [own, leaders] = [self, leader].map(|one| one.write_time.unwrap_or(Duration::MAX));
        let is_far_below = |short: Duration, long: Duration| {
            short.saturating_add(tolerance(short, election).saturating_mul(3) / 2) < long
        };
        if is_far_below(own, leaders) {
            Standing::Better
        } else if is_far_below(leaders, own) {
            if own < election { Standing::Worse } else { Standing::Failed }
        } else if self.unreached != leader.unreached && (self.has_weak_link || leader.has_weak_link)
        {
            Standing::Unclear
        } else if self.unreached.0 > leader.unreached.0 {
            Standing::Worse
        } else if self.unreached > leader.unreached
            || own > leaders.saturating_add(tolerance(leaders, election))
        {
            Standing::Unclear
        } else if self.unreached < leader.unreached {
            Standing::Better
        } else {
            Standing::AsGood
        }
    }
}

/// Returns by how much another time may exceed `time`, and still be as good.
fn tolerance(time: Duration, election: Duration) -> Duration {
    timeouts::FITNESS_TOLERANCE.of(election).max(time / 2)
}

/// Returns the members that measure their links: the voters, and the most preferred standbys.
fn compared_members(members: &Membership) -> Vec<&Member> {
    let can_vote = |member: &&Member| !member.learner || member.is_candidate();
    let mut compared = Vec::from_iter(members.iter().filter(can_vote));
    compared.sort_by_key(|member| (member.learner, Reverse(member.candidacy.priority)));
    compared.truncate(members.voter_count() + MAX_COMPARED_STANDBYS);
    compared
}

/// Returns the fitness of this member.
fn measure(cx: &Context, members: &Membership, echoes: &Echoes, sync_time: Duration) -> Fitness {
    let voters = members.iter().filter(|member| !member.learner);
    let lowest_priority = voters.map(|voter| voter.candidacy.priority).min();
    // The only voter needs no other one.
    let mut times = Vec::from_iter((members.voter_count() == 1).then_some(Duration::ZERO));
    let mut unreached = (0, 0);
    for other in compared_members(members).into_iter().filter(|one| one.id != cx.identity.node) {
        // Standbys that are due to vote count as voters. Otherwise the first member of a
        // preferred region would be worse than the distant voters, and could never begin.
        let may_vote = !other.learner || Some(other.candidacy.priority) > lowest_priority;
        match echoes.confirmation_time(cx, other.id) {
            Some(time) => times.extend(may_vote.then_some(time)),
            None if other.learner => unreached.1 += 1,
            None => unreached.0 += 1,
        }
    }
    let write_time = times.into_iter().min().map(|time| sync_time.max(time));
    Fitness { write_time, unreached, has_weak_link: echoes.has_weak_link(cx) }
}

/// What this leader concludes about the fitness of the other members.
#[derive(Debug, Default)]
pub struct Standings {
    members: VecMap<NodeId, StandingRecord>,
    /// The sync time of this leader at the last tick.
    own_sync_time: Duration,
    hands_over_since: Option<Instant>,
    /// The last index of the log, and since when it has been the last one.
    last_entry: (Index, Instant),
}

#[derive(Debug, Default)]
struct StandingRecord {
    /// The standing at the last tick.
    current: Standing,
    /// Since when the member has been better, or has been worse, without interruption.
    differs_since: Instant,
    /// Since when it has been at least as good.
    as_good_since: Option<Instant>,
    trial_began_at: Option<Instant>,
}

impl Standings {
    /// Returns the standing of a member. A difference counts only once it has lasted.
    pub fn of(&self, cx: &Context, id: NodeId) -> Standing {
        let Some(record) = self.members.get(&id) else { return Standing::Unclear };
        let lasted = cx.now.since(record.differs_since);
        let min_time = timeouts::FITNESS_DIFFERENCE.of(cx.settings.election);
        // A slow sync of this leader is evidence already, but the reports of the others come later.
        let min_lead = min_time.saturating_sub(self.own_sync_time);
        match record.current {
            Standing::Better if lasted < min_lead.max(cx.settings.election) => Standing::AsGood,
            Standing::Failed | Standing::Worse if lasted < min_time => Standing::Unclear,
            current => current,
        }
    }

    /// Notes whether this leader tries to hand over. Returns whether it has tried for too long.
    ///
    /// In format 1 the successor is only assumed to be better, so the leader never stops trying.
    pub fn note_hand_over(&mut self, cx: &Context, is_trying: bool) -> bool {
        self.hands_over_since = is_trying.then_some(self.hands_over_since.unwrap_or(cx.now));
        let is_overdue = |since| cx.now.since(since) >= cx.settings.election;
        self.hands_over_since.is_some_and(is_overdue) && cx.format >= Format::SECOND
    }

    pub fn has_better_member(&self, cx: &Context) -> bool {
        self.members.keys().any(|id| self.of(cx, *id) == Standing::Better)
    }

    /// Returns for how long a member has been at least as good as this leader.
    pub(super) fn as_good_for(&self, cx: &Context, id: NodeId) -> Option<Duration> {
        self.members.get(&id)?.as_good_since.map(|since| cx.now.since(since))
    }

    /// Returns how long ago the trial of a member began, if it has been as good ever since.
    pub(super) fn tried_for(&self, cx: &Context, id: NodeId) -> Option<Duration> {
        self.members.get(&id)?.trial_began_at.map(|since| cx.now.since(since))
    }

    /// Begins the trial of a member unless it has begun, or else cancels it.
    pub(super) fn set_trial(&mut self, cx: &Context, id: NodeId, is_due: bool) {
        if let Some(record) = self.members.get_mut(&id) {
            record.trial_began_at = is_due.then_some(record.trial_began_at.unwrap_or(cx.now));
        }
    }

    fn on_trial(&self, cx: &Context) -> Vec<NodeId> {
        let duration = timeouts::TRIAL.of(cx.settings.election);
        let is_running = |id: &NodeId| self.tried_for(cx, *id).is_some_and(|span| span < duration);
        self.members.keys().copied().filter(is_running).collect()
    }

    fn record(&mut self, now: Instant, id: NodeId, standing: Standing) {
        let record = self.members.get_or_default(id);
        if record.current.max(Standing::Worse) != standing.max(Standing::Worse) {
            record.differs_since = now;
        }
        record.current = standing;
        if standing >= Standing::AsGood {
            record.as_good_since.get_or_insert(now);
        } else {
            record.as_good_since = None;
            record.trial_began_at = None;
        }
    }
}

impl MemberHealth {
    /// Runs once per tick, and sends the echoes of this member if they are due.
    pub(super) fn send_echoes(&mut self, cx: &mut Context, members: &Membership, disk: &DiskState) {
        if cx.format < Format::SECOND || !self.echoes.is_due(cx) {
            return;
        }
        let own = cx.identity.node;
        let mut others = Vec::from_iter(compared_members(members).iter().map(|member| member.id));
        let is_compared = others.contains(&own);
        others.retain(|id| is_compared && *id != own);
        let sync_time = disk.sync_time(cx);
        let fitness = measure(cx, members, &self.echoes, sync_time);
        let report = EchoReport { sync_time, fitness, on_trial: self.standings.on_trial(cx) };
        self.echoes.send(cx, &others, &report);
    }

    /// Runs once per tick on the leader, and compares the other members with it.
    pub(super) fn compare_members(
        &mut self,
        cx: &Context,
        members: &Membership,
        consensus: &Consensus,
        disk: &DiskState,
    ) {
        let sync_time = disk.sync_time(cx);
        self.standings.own_sync_time = sync_time;
        self.standings.members.retain(|id, _| members.get(*id).is_some());
        let election = cx.settings.election;
        let has_echoes = cx.format >= Format::SECOND;
        let own = if has_echoes {
            measure(cx, members, &self.echoes, sync_time)
        } else {
            Fitness { write_time: Some(sync_time), ..Fitness::default() }
        };
        for id in members.iter().map(|member| member.id).filter(|id| *id != cx.identity.node) {
            let fitness = if has_echoes {
                self.echoes.report_of(cx, id).map(|report| report.fitness)
            } else {
                // Assume a disk like that of this leader, but without the sync that hangs.
                let assumed = Fitness { write_time: Some(disk.syncs.sync_time()), ..own };
                (cx.is_heard_directly(id) && !self.links.has_cut_link(id)).then_some(assumed)
            };
            let standing = match fitness.map(|fitness| fitness.compare(own, election)) {
                // Small echoes show neither of these two.
                _ if self.links.is_stalled(cx, id) => Standing::Failed,
                Some(standing) if self.commits.is_lagging(consensus.acknowledged(id).0) => {
                    standing.min(Standing::Unclear)
                }
                standing => standing.unwrap_or_default(),
            };
            self.standings.record(cx.now, id, standing);
        }
    }

    /// Names the slow disks, if this member has one or needs one for a quorum.
    pub fn describe_slow_disks(
        &self,
        cx: &Context,
        conf: &ConfState,
        disk: &DiskState,
    ) -> Option<String> {
        let own = cx.identity.node;
        let limit = timeouts::SLOW_DISK.of(cx.settings.election);
        let times = self.echoes.sync_times(cx).chain([(own, disk.sync_time(cx))]);
        let slow = Vec::from_iter(times.filter(|(_, time)| *time >= limit).map(|(id, _)| id));
        if slow.is_empty() || (!slow.contains(&own) && conf.is_quorum(|id| !slow.contains(&id))) {
            return None;
        }
        let mut names = Vec::from_iter(slow.into_iter().map(|id| cx.peers.name(id)));
        names.sort_unstable();
        Some(format!(
            "the disks of the members {names:?} need more than {limit:?} for a sync (half of \
             election_timeout)"
        ))
    }

    /// Runs once per tick on the leader, and appends an empty entry if the disks need a test.
    pub fn test_disks(&mut self, cx: &Context, consensus: &mut Consensus, disk: &DiskState) {
        let standings = &mut self.standings;
        if standings.last_entry.0 != consensus.last_index() {
            standings.last_entry = (consensus.last_index(), cx.now);
        }
        let election = cx.settings.election;
        let idle_for = cx.now.since(standings.last_entry.1);
        if idle_for < election {
            return;
        }
        let own = standings.own_sync_time;
        let (fastest, slowest) = (self.echoes.sync_times(cx))
            .fold((own, own), |(min, max), (_, time)| (min.min(time), max.max(time)));
        let has_slow_disk = slowest >= timeouts::SLOW_DISK.of(election)
            || slowest - fastest > tolerance(fastest, election);
        let is_retest_due = has_slow_disk && idle_for >= timeouts::DISK_RETEST.of(election);
        if (is_retest_due || !standings.on_trial(cx).is_empty()) && disk.refusal(cx).is_none() {
            // If the log rejects the entry, the next tick tries again.
            let _ =
                consensus.propose(vec![cx.encode_once(&Command::Padding { bytes: Bytes::new() })]);
        }
    }
}

#[cfg(test)]
mod tests;
