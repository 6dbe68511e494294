//! Computes `Node::alarms`, the one list that the metrics, the dashboard and the CLI show.
//!
//! Each status computes the list anew, so a condition must be cheap: it uses counters and indexes,
//! and scans no keys. A new kind needs an entry in `base/alarm.rs`, a condition here, and a rule in
//! `deploy/prometheus/alerts.yaml`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::driver::{Driver, ScheduleStall, shown_name};
use super::shared::NodeShared;
use crate::base::alarm::{Alarm, AlarmKind, name_and_count, name_and_count_part};
use crate::base::cli_arguments::cli_arguments;
use crate::base::ids::NodeId;
use crate::base::members::{MemberInfo, MemberList, MemberRole, PromotionDelay, STALL_REMEDY};
use crate::base::status::Status;
use crate::base::time::{Instant, timeouts};
use crate::cluster::replication::HistoryLimit;
use crate::mvcc::RangeSet;
use crate::requests::{StageTimes, WaitStage};
use crate::state_machine::lease::MAX_IMPLICIT_OWNER_BYTES;
use crate::state_machine::queue::{JobState, QueueCounts};
use crate::state_machine::reserved::ReservedKey;

/// How long the alarm about a slow call, a missing confirmation or a stall stays raised.
const EVENT_AGE: Duration = Duration::from_secs(60);

/// The maximum number of queues without progress that the alarms examine. Writes wait meanwhile.
const MAX_IDLE_QUEUES: usize = 1_000;

/// With fewer zones, no placement of the voters survives the loss of each zone.
const MIN_ZONES: usize = 3;

/// What the alarms need from the driver, besides the status.
pub(super) struct AlarmInput {
    members: MemberList,
    lagging_voters: Vec<NodeId>,
    slow_disks: Option<String>,
    is_directory_lost: bool,
    has_unmerged_files: bool,
    disputed_by: Option<String>,
    stalled_at: Option<Instant>,
    current_as_of: Instant,
    key_memory_bytes: u64,
    stuck_members: Vec<String>,
    short_history: Option<HistoryLimit>,
    last_slow_call: Option<(Instant, StageTimes)>,
    object_alarms: Vec<Alarm>,
    /// This node's setting for the number of voters, if the autopilot moves the votes.
    wanted_voters: Option<usize>,
    role_alarms: Vec<Alarm>,
}

impl AlarmInput {
    /// Leaves out the queues, schedules and roles that are not `readable`.
    pub(super) fn new(node: &NodeShared, driver: &Driver, readable: &RangeSet) -> Self {
        let core = &driver.core;
        Self {
            members: core.member_list(),
            lagging_voters: core.lagging_voters(),
            slow_disks: core.slow_disks(),
            is_directory_lost: core.is_directory_lost(),
            has_unmerged_files: node.unmerged.is_set(),
            disputed_by: core.disputed_by().map(str::to_owned),
            stalled_at: core.stalled_at(),
            current_as_of: core.current_as_of(),
            key_memory_bytes: core.machine().mvcc().key_memory_bytes(),
            stuck_members: core.stuck_members(),
            short_history: core.short_history(),
            last_slow_call: driver.last_slow_call(),
            object_alarms: object_alarms(node, driver, readable),
            wanted_voters: core.wanted_voters(),
            role_alarms: node.roles.alarms(node.clock.now(), |key| readable.contains(key)),
        }
    }

    /// Returns all alarms, the most urgent first.
    pub(super) fn alarms(&self, node: &NodeShared, now: Instant, status: &Status) -> Vec<Alarm> {
        let mut alarms = node.alarm_sources.alarms();
        alarms.extend(self.own_alarms(status));
        alarms.extend(self.unconfirmed_alarm(node, now, status));
        alarms.extend(slow_call_alarm(now, self.last_slow_call));
        alarms.extend(member_alarms(
            &self.members,
            &self.lagging_voters,
            status,
            node.limits.election_timeout,
        ));
        alarms.extend(self.memory_alarm(node.memory_budget));
        alarms.extend(catch_up_alarm(&self.stuck_members, node.memory_budget));
        alarms.extend(self.short_history.map(short_history_alarm));
        alarms.extend(self.past_stall_alarm(now));
        alarms.extend(self.voters_alarm());
        alarms.extend(self.role_alarms.iter().chain(&self.object_alarms).cloned());
        alarms.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        // Two ports can report the same certificate.
        alarms.dedup();
        alarms
    }

    fn memory_alarm(&self, budget: Option<u64>) -> Option<Alarm> {
        let budget = budget.filter(|budget| self.key_memory_bytes > *budget)?;
        let problem = format!(
            "the keys take about {} MiB of memory (memory_bytes is {} MiB)",
            self.key_memory_bytes >> 20,
            budget >> 20
        );
        let remedy = "give the process more memory and raise memory_bytes, or find the largest \
                      prefixes with `quorate usage` and delete keys";
        Some(Alarm::new(AlarmKind::Memory, problem, remedy))
    }

    fn own_alarms(&self, status: &Status) -> Vec<Alarm> {
        let Status { store, disk, checks, .. } = status;
        let mut alarms = Vec::new();
        let mut raise = |kind, problem: &str, remedy: &str| {
            alarms.push(Alarm::new(kind, problem, remedy));
        };
        if let Some(cause) = &status.halted {
            raise(AlarmKind::Halted, cause, "remove the cause, and restart the process");
        } else if let Some(obstacle) = &status.obstacle {
            raise(AlarmKind::NotReady, "this node is not ready", obstacle);
        }
        if self.is_directory_lost {
            raise(
                AlarmKind::DirectoryLost,
                "the data directory of this member was deleted or replaced",
                "put the directory back if it was moved by mistake; until this member heals, its \
                 memory may have the only copy, so run `quorate backup FILE` before you stop it",
            );
        }
        if let Some(address) = &self.disputed_by {
            raise(
                AlarmKind::Disputed,
                &format!("the node at {address:?} rejects this member, but a quorum confirms it"),
                "one of them runs from a copy: follow \"Two histories\" in the guide to recovery",
            );
        }
        if self.has_unmerged_files {
            raise(
                AlarmKind::UnmergedFiles,
                "the files `*.aside-*` of this node may have writes that the cluster lacks",
                "keep them, and follow \"Unmerged files\" in the guide to recovery",
            );
        }
        if checks.divergence_alarm {
            raise(
                AlarmKind::Diverged,
                "the state of this member differs from the state of a voter",
                "back up each member, and follow \"Diverged members\" in the guide to recovery",
            );
        }
        if disk.is_full {
            raise(
                AlarmKind::DiskFull,
                "the disk of this member has no room, so writes that add data fail",
                "free space on the disk or enlarge it, or delete keys",
            );
        } else if let Some(problem) = &self.slow_disks {
            raise(
                AlarmKind::DiskStalled,
                problem,
                "check these disks, and what else writes to them; if they cannot be faster, raise \
                 election_timeout",
            );
        }
        if store.is_at_quota || store.live_bytes >= store.quota_bytes / 4 * 3 {
            let percent = u128::from(store.live_bytes) * 100 / u128::from(store.quota_bytes.max(1));
            let problem = format!(
                "the live keys take {percent} % of the quota, beyond which writes and schedules \
                 fail"
            );
            let remedy = "find the largest prefixes with `quorate usage` and delete keys, or raise \
                          quota_bytes";
            raise(AlarmKind::Quota, &problem, remedy);
        }
        if disk.corruptions > 0 {
            raise(
                AlarmKind::DiskCorrupt,
                &format!(
                    "this member has found corruption in its files {} times",
                    disk.corruptions
                ),
                "the member repairs what it can: replace the disk",
            );
        }
        if status.healings > 0 {
            raise(
                AlarmKind::Healed,
                "this node has lost its data, and has returned as a new member",
                "check that its volume is mounted and intact; a restart clears this alarm",
            );
        }
        alarms
    }

    fn unconfirmed_alarm(&self, node: &NodeShared, now: Instant, status: &Status) -> Option<Alarm> {
        let failed_at = (*node.probe_failed_at.lock())?;
        let is_current = self.current_as_of < failed_at && now.since(failed_at) < EVENT_AGE;
        // A lagging voter has its own alarm, and the quorum is not at fault.
        let is_lagging = self.lagging_voters.contains(&status.id);
        (status.is_ready && is_current && !is_lagging).then(|| {
            let remedy = "check the other members, the network and the disks";
            Alarm::new(AlarmKind::Unconfirmed, "no quorum has confirmed this node in time", remedy)
        })
    }

    /// Returns an alarm about a stall that has just ended. If all links lose large messages, each
    /// new leader works until the next large write, so the cluster looks healthy most of the time.
    fn past_stall_alarm(&self, now: Instant) -> Option<Alarm> {
        let is_recent = now.since(self.stalled_at?) < EVENT_AGE;
        (is_recent && !self.members.is_stalled).then(|| {
            let problem = "within the last minute, only small messages reached a quorum of voters";
            Alarm::new(AlarmKind::MemberUnavailable, problem, STALL_REMEDY)
        })
    }

    /// Returns an alarm if a cluster has grown, but still has the voters of its bootstrap.
    fn voters_alarm(&self) -> Option<Alarm> {
        let target = self.members.target_voters;
        let setting = self.wanted_voters?;
        (target > 0 && target < setting.min(self.members.members.len())).then(|| {
            let problem = format!(
                "the cluster intends {target} voters, but this node's setting is {setting}"
            );
            let remedy = format!(
                "only the bootstrap uses the setting: run `quorate members set-voters {setting}`, \
                 or correct the setting"
            );
            Alarm::new(AlarmKind::TooFewVoters, problem, remedy)
        })
    }
}

/// Returns the alarms about the records, clients, schedules and queues that are `readable`.
fn object_alarms(node: &NodeShared, driver: &Driver, readable: &RangeSet) -> Vec<Alarm> {
    let machine = driver.core.machine();
    // An index notices a repair only in its next look-up, which may never come.
    let mut alarms = node.roles.undecodable_records.alarms(|record| {
        let stored = || machine.mvcc().view().get(&record.key);
        readable.contains(&record.key)
            && stored().is_some_and(|kv| kv.mod_revision() == record.mod_revision)
    });

    // The name of a client belongs to no range, so only a caller that reads everything sees it.
    let owners = machine.leases().large_owners().take_while(|_| readable.is_all());
    let remedy = "they appear here when these clients have fewer leases";
    alarms.extend(name_and_count(owners, large_owner_alarm, remedy));

    let remedy = "list all schedules with `quorate schedules`";
    let ahead = machine.schedules().ahead(node.wall_clock.now());
    let ahead = ahead.filter(|key| readable.contains(key));
    alarms.extend(name_and_count(ahead, schedule_ahead_alarm, remedy));
    let stalled = driver.stalled_schedules(readable);
    alarms.extend(name_and_count(stalled, |(key, stall)| schedule_alarm(key, stall), remedy));

    let remedy = "list all queues with `quorate queues`";
    let jobs = machine.jobs();
    let dead = jobs.queues_with_dead_jobs(readable);
    let describe = |queue: &Bytes| dead_jobs_alarm(queue, &jobs.counts(queue));
    alarms.extend(name_and_count(dead, describe, remedy));
    // Queues with and without claims have different kinds, and neither may displace the other.
    let examined = Vec::from_iter(jobs.unclaimed_queues(readable).take(MAX_IDLE_QUEUES));
    for has_claims in [false, true] {
        let idle = examined.iter().copied();
        let idle =
            idle.filter(|queue| (jobs.counts(queue).of(JobState::Claimed) > 0) == has_claims);
        let describe = |queue: &Bytes| idle_queue_alarm(queue, &jobs.counts(queue));
        alarms.extend(name_and_count_part(
            idle,
            examined.len() == MAX_IDLE_QUEUES,
            describe,
            remedy,
        ));
    }
    alarms
}

fn large_owner_alarm((owner, percent): (Bytes, usize)) -> Alarm {
    let problem = format!(
        "the leases of the client \"{}\" take {percent} % of the limit for its keys with a TTL \
         ({MAX_IMPLICIT_OWNER_BYTES} bytes)",
        owner.escape_ascii()
    );
    let remedy = "attach many keys to one lease, shorten their TTL, or use more client names";
    Alarm::new(AlarmKind::ClientLeases, problem, remedy)
}

fn schedule_ahead_alarm(key: &Bytes) -> Alarm {
    let problem = format!("the schedule {:?} has its cursor in the future", shown_name(key));
    let remedy = format!(
        "it enqueues no job until then: correct the clocks of the runners and of this member, and \
         run `quorate schedules reset {}`",
        arguments_for(key)
    );
    Alarm::new(AlarmKind::ScheduleAhead, problem, remedy)
}

fn dead_jobs_alarm(queue: &Bytes, counts: &QueueCounts) -> Alarm {
    let jobs = counts.of(JobState::Dead);
    let problem = format!("the queue {:?} has dead jobs: {jobs}", shown_name(queue));
    let remedy = format!(
        "read their errors with `quorate queues list {}`, and retry or cancel them",
        arguments_for(queue)
    );
    Alarm::new(AlarmKind::DeadJobs, problem, remedy)
}

/// Returns an alarm if members do not catch up with the entries that fit into the `budget`.
fn catch_up_alarm(stuck: &[String], budget: Option<u64>) -> Option<Alarm> {
    let problem = format!(
        "the member {:?} does not catch up: the writes during each of its snapshots exceed what \
         the Raft leader can keep (memory_bytes is {} MiB)",
        stuck.first()?,
        budget? >> 20
    );
    let remedy = "write less for a while, make the link and the disk of that member twice as fast \
                  as the writes, or raise memory_bytes on all members";
    Some(Alarm::new(AlarmKind::Memory, problem, remedy))
}

fn short_history_alarm(limit: HistoryLimit) -> Alarm {
    let problem = format!(
        "the history is shorter than retain_time or retain_revisions, because it exceeds {limit}"
    );
    let more_room = match limit {
        HistoryLimit::Memory => "give the members more memory and raise memory_bytes",
        HistoryLimit::Quota => "raise quota_bytes",
        HistoryLimit::Disk => "enlarge the disk of this member",
    };
    let remedy = format!("{more_room}, retain less, or accept a size with retain_bytes");
    Alarm::new(AlarmKind::ShortHistory, problem, remedy)
}

/// Returns the alarm for a schedule that makes no jobs.
fn schedule_alarm(key: &Bytes, stall: &ScheduleStall) -> Alarm {
    let problem = format!("the schedule {:?} makes no jobs: {stall}", shown_name(key));
    let remedy = match stall {
        ScheduleStall::JobRunning { queue } => format!(
            "find the job with `quorate queues list {} --state claimed`; if it hangs, restart its \
             worker and set a time_limit, and otherwise lengthen the interval or allow overlap",
            arguments_for(queue)
        ),
        ScheduleStall::JobWaiting { queue } => format!(
            "check that the queue {:?} has a worker, is not paused, and that the job does not \
             keep failing",
            shown_name(queue)
        ),
        ScheduleStall::Unhandled => {
            "start a runner for its scope, or pause or delete the schedule; if a runner is \
             running, check its clock, and look for \"a schedule cannot run\" in its log"
                .to_owned()
        }
        ScheduleStall::Skipping => {
            "look for \"a schedule cannot run\" in the logs of its runners, and check how long its \
             jobs take; the alarm ends with the next job, which `Schedules::trigger` can enqueue"
                .to_owned()
        }
        ScheduleStall::Unreadable => {
            "upgrade this member if a newer release has written the record; otherwise replace it \
             with `Schedules::declare`, or delete the schedule"
                .to_owned()
        }
    };
    Alarm::new(AlarmKind::ScheduleStalled, problem, remedy)
}

/// Returns the alarm for a queue whose ready jobs no worker takes.
fn idle_queue_alarm(queue: &Bytes, counts: &QueueCounts) -> Alarm {
    let name = shown_name(queue);
    let ready = counts.of(JobState::Ready);
    let arguments = arguments_for(queue);
    if counts.of(JobState::Claimed) > 0 {
        let problem =
            format!("the queue {name:?} has {ready} ready jobs, but its running jobs do not end");
        let remedy = format!(
            "find the jobs with `quorate queues list {arguments} --state claimed`, and restart \
             their workers if they hang; with a time_limit, slow jobs raise no alarm"
        );
        return Alarm::new(AlarmKind::StuckJobs, problem, remedy);
    }
    let problem = format!("the queue {name:?} has ready jobs that no worker takes: {ready}");
    let remedy = format!(
        "start a worker, check its queue and scope with `quorate queues workers`, or run \
         `quorate queues pause {arguments}`"
    );
    Alarm::new(AlarmKind::UnclaimedJobs, problem, remedy)
}

/// Returns the arguments with which the CLI selects a queue or a schedule.
fn arguments_for(directory: &[u8]) -> String {
    ReservedKey::parse(directory)
        .map_or_else(|| "NAME".to_owned(), |key| cli_arguments(key.scope, &key.name))
}

fn slow_call_alarm(now: Instant, last: Option<(Instant, StageTimes)>) -> Option<Alarm> {
    let (ended_at, stages) = last.filter(|(ended_at, _)| now.since(*ended_at) < EVENT_AGE)?;
    let stage = stages.longest();
    let remedy = match stage {
        WaitStage::Queue => {
            "send fewer or smaller concurrent writes, or give the process more cores"
        }
        WaitStage::Disk => "check the disk of this member, and what else writes to it",
        WaitStage::Quorum => "check the network, and the disks and processes of the other members",
        WaitStage::Lag => "check this member's disk and its link from the Raft leader",
        WaitStage::Snapshot => "write more slowly, raise memory_bytes, or use a better disk",
        WaitStage::Apply => "look for large transactions and deletions, and for a lack of cores",
    };
    let age = now.since(ended_at).as_secs();
    let total = stages.total().as_millis();
    let problem = format!("{age} s ago, a call took {total} ms, mostly for {stage}");
    Some(Alarm::new(AlarmKind::SlowCall, problem, remedy))
}

/// Returns the alarms about the other members, their number and their zones.
fn member_alarms(
    list: &MemberList,
    lagging: &[NodeId],
    own: &Status,
    election_timeout: Duration,
) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    // Only a leader knows how the members are doing.
    if list.leader.is_none() {
        return alarms;
    }
    let mut working = Vec::new();
    for member in &list.members {
        // A rolling update waits for this alarm, so no other problem of the voter may replace it.
        let is_lagging =
            lagging.contains(&member.id) && is_heard_in_list(member, list, own, election_timeout);
        if is_lagging {
            alarms.push(lag_alarm(member));
        }
        match obstacle_of(member, list, own, election_timeout) {
            None if is_lagging => {}
            None => working.push(member),
            Some(_) if member.id == own.id => {}
            Some(_) if member.promotion_delay == Some(PromotionDelay::Closed) => {}
            Some(obstacle) => {
                let problem = format!("the member {:?} {obstacle}", member.name);
                let remedy = if member.is_stalled {
                    STALL_REMEDY
                } else {
                    "stop no other member meanwhile; if this lasts, check that its process runs, \
                     and read its log"
                };
                alarms.push(Alarm::new(AlarmKind::MemberUnavailable, problem, remedy));
            }
        }
    }
    alarms.extend(link_alarms(list));
    if own.is_ready {
        let count = list.members.len();
        let wanted = list.target_voters;
        if count < wanted {
            let problem = format!("the cluster has {count} members for {wanted} voters");
            let remedy = "start more replicas, or run `quorate members set-voters`";
            alarms.push(Alarm::new(AlarmKind::TooFewMembers, problem, remedy));
        }
        alarms.extend(zone_alarms(&list.members, &working));
    }
    alarms
}

/// Returns the alarm about a lagging voter. The text has no measurement, so that `quorate status`
/// can merge the alarms of all members.
fn lag_alarm(member: &MemberInfo) -> Alarm {
    let limit = timeouts::LAG.count();
    let problem =
        format!("the voter {:?} lags by more than {limit} election timeouts", member.name);
    let remedy = "stop no other voter meanwhile, because writes may then wait until it has caught \
                  up; check its disk, its cores and its link from the Raft leader, or write less";
    Alarm::new(AlarmKind::VoterLagging, problem, remedy)
}

/// Returns an alarm for each voter that does not hear another one.
fn link_alarms(list: &MemberList) -> impl Iterator<Item = Alarm> {
    list.members.iter().filter_map(|member| {
        let mut ends = [&member.name, &list.get(member.unheard_voter?)?.name];
        // Both ends then give the same alarm, which is listed once.
        ends.sort_unstable();
        let [one, other] = ends;
        let problem = format!("the link between the voters {one:?} and {other:?} is cut");
        let remedy = "do not stop the Raft leader meanwhile, because they need this link to elect \
                      another one; check the firewalls and the routes between them";
        Some(Alarm::new(AlarmKind::LinkCut, problem, remedy))
    })
}

/// Returns an alarm for each zone without which the `working` members have no quorum.
fn zone_alarms(members: &[MemberInfo], working: &[&MemberInfo]) -> Vec<Alarm> {
    let zones = BTreeSet::from_iter(members.iter().filter_map(|member| member.zone.as_ref()));
    if zones.len() < MIN_ZONES {
        return Vec::new();
    }
    let votes = |member: &MemberInfo| member.role == MemberRole::Voter;
    let quorum = members.iter().filter(|member| votes(member)).count() / 2 + 1;
    let is_needed = |zone: &&String| {
        let elsewhere = working.iter().filter(|member| member.zone.as_ref() != Some(*zone));
        elsewhere.filter(|member| votes(member)).count() < quorum
    };
    let describe = |zone| {
        let problem = format!("the loss of the zone {zone:?} would stop the cluster");
        let remedy = "stop no member in that zone; if this lasts, check that three zones have a \
                      running replica that may vote, and that there are at least three voters";
        Alarm::new(AlarmKind::ZoneAtRisk, problem, remedy)
    };
    zones.into_iter().filter(is_needed).map(describe).collect()
}

/// Describes what keeps `member` from working normally. The text is a phrase that follows the
/// member's name, such as "is not ready".
pub(crate) fn obstacle_of(
    member: &MemberInfo,
    list: &MemberList,
    own: &Status,
    election_timeout: Duration,
) -> Option<String> {
    if member.id == own.id && !own.is_ready {
        return Some("is not ready".to_owned());
    }
    if list.leader.is_none() {
        return Some("unknown, because there is no Raft leader".to_owned());
    }
    if member.is_stalled {
        return Some("gets no entries: only small messages arrive".to_owned());
    }
    let responds = |member: &MemberInfo| is_heard_in_list(member, list, own, election_timeout);
    let is_successor = |other: &MemberInfo| {
        other.replaces == Some(member.id) && other.name == member.name && responds(other)
    };
    if !responds(member) && list.members.iter().any(is_successor) {
        return Some("is rejoining with a new id".to_owned());
    }
    let delay = match member.promotion_delay {
        _ if member.is_disk_full => PromotionDelay::DiskFull,
        Some(delay) if !member.has_final_role || delay == PromotionDelay::Closed => delay,
        _ if responds(member) => return None,
        _ => PromotionDelay::Unreachable,
    };
    Some(delay.to_string())
}

fn is_heard_in_list(
    member: &MemberInfo,
    list: &MemberList,
    own: &Status,
    election_timeout: Duration,
) -> bool {
    member.last_heard.is_some_and(|age| age < election_timeout)
        || [list.leader, Some(own.id)].contains(&Some(member.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_has_the_scope_and_quotes_its_names() {
        assert_eq!(arguments_for(b"\xffquorate/queue/a%2Fb/"), "a/b");
        assert_eq!(arguments_for(b"eu/\xffquorate/schedule/daily/"), "daily --scope eu/");
        assert_eq!(arguments_for(b"x\xffquorate/queue/two words/"), "'two words' --scope x");
    }

    /// CFG-61
    #[test]
    fn a_member_that_does_not_catch_up_within_the_budget_is_named() {
        let alarm = catch_up_alarm(&["c".to_owned()], Some(40 << 20)).unwrap();
        assert!(alarm.problem.contains("\"c\"") && alarm.problem.contains("40 MiB"), "{alarm:?}");
        assert_eq!(catch_up_alarm(&[], Some(40 << 20)), None);
    }

    #[test]
    fn a_slow_call_is_an_alarm_for_a_minute() {
        let ended_at = Instant::default();
        let kind_after = |seconds| {
            let now = ended_at.after(Duration::from_secs(seconds));
            slow_call_alarm(now, Some((ended_at, StageTimes::default()))).map(|alarm| alarm.kind)
        };
        assert_eq!([59, 60].map(kind_after), [Some(AlarmKind::SlowCall), None]);
    }
}
