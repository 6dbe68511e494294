//! A preferred member gets no role while it is sick, and gets its role back after it has recovered.

use std::fmt;
use std::time::Duration;

use super::callers::{Callers, Workload};
use super::table::{Row, check_cases};
use super::testbed::Testbed;
use super::{Activity, Direction, MS, Priority, Role, SECOND, Sickness};
use quorate::internals::repetitions;
use quorate_sim::Failure;

/// The duration of a sickness, in which a healthy member would get any role.
const SICK_TIME: Duration = Duration::from_secs(30);

/// The time within which a member gets its role back. It allows for a lengthened probation.
const RETURN: Duration = Duration::from_secs(60);

/// How much two takeovers may differ, because the runs draw different delays.
const SLACK: Duration = Duration::from_millis(100);

/// The seed of a run.
struct TakeoverCase(u64);

impl fmt::Display for TakeoverCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "takeover/{}", self.0)
    }
}

/// Returns how long a write takes after the crash of the only voter that the standby reaches.
fn time_takeover(seed: u64, priority: Priority) -> Result<Option<Duration>, Failure> {
    let mut bed = Testbed::new(seed, Role::Standby, priority)?;
    let leader = bed.other(Role::Leader);
    let mut followers = bed.others();
    followers.retain(|name| *name != leader);
    for follower in &followers {
        bed.cut(follower, &bed.subject).unwrap();
        bed.cut(&bed.subject, follower).unwrap();
    }
    bed.run(SICK_TIME)?;
    bed.crash(&leader).unwrap();
    let callers = Callers::start(&bed, &followers, Workload::default());
    bed.time_until(SECOND * 40, |_| Callers::take_progress(&callers).puts.succeeded > 0)
}

#[test]
fn a_preferred_standby_that_reaches_only_the_leader_does_not_delay_the_takeover() {
    check_cases(1, (0..repetitions(20)).map(TakeoverCase), |&TakeoverCase(seed)| {
        let preferred = time_takeover(seed, Priority::Preferred)?;
        let equal = time_takeover(seed, Priority::Equal)?;
        let is_as_fast = preferred.zip(equal).is_some_and(|(time, usual)| time <= usual + SLACK);
        let figures = format!("first write after {preferred:?}, without the priority {equal:?}");
        Ok(Row::new(figures).require("takeover", is_as_fast))
    });
}

struct RecoveryCase {
    sickness: Sickness,
    role: Role,
    /// Whether the callers continue after the recovery.
    activity: Activity,
}

impl fmt::Display for RecoveryCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "recovery/{}/{}/{}", self.sickness, self.role, self.activity)
    }
}

#[test]
fn a_preferred_member_leads_after_it_has_recovered() {
    let mut cases = Vec::new();
    for sickness in [
        Sickness::SlowSyncs(MS * 1_200),
        Sickness::SlowSyncs(MS * 350),
        Sickness::SlowSyncs(SECOND * 5),
        Sickness::Delay(MS * 500),
        Sickness::Loss { percent: 30 },
        Sickness::LargeLoss { max_bytes: 1_200 },
        Sickness::Cut(Role::Follower, Direction::Both),
    ] {
        for role in [Role::Leader, Role::Follower, Role::Standby] {
            for activity in [Activity::Idle, Activity::Busy] {
                cases.push(RecoveryCase { sickness, role, activity });
            }
        }
    }
    check_cases(11, cases, |&RecoveryCase { sickness, role, activity }| {
        let mut bed = Testbed::new(7, role, Priority::Preferred)?;
        let workload = Workload { value_bytes: sickness.value_bytes(), ..Workload::default() };
        Callers::start(&bed, &bed.others(), workload);
        bed.infect(sickness);
        bed.run(SICK_TIME)?;
        bed.cure();
        if activity == Activity::Idle {
            bed.shared.tasks.clear();
        }
        let leads = |bed: &Testbed| bed.role_of(&bed.subject) == Role::Leader;
        let took = bed.time_until(RETURN, leads)?;
        let lost_after = bed.time_until(SECOND * 15, |bed| !leads(bed))?;
        Ok(Row::new(format!("leads after {took:?}"))
            .require("return", took.is_some())
            .require("stay", took.is_none() || lost_after.is_none()))
    });
}
