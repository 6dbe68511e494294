//! Healthy members move a role only to a preferred member, and add no syncs at rest.

use std::fmt;
use std::time::Duration;

use super::callers::{Callers, Workload};
use super::table::{Row, check_cases};
use super::testbed::{Moves, Testbed};
use super::{Activity, MS, Priority, Role, SECOND};
use quorate::internals::is_full_effort;
use quorate_sim::{Failure, Faults};

/// The time within which a preferred member gets a vote and the leadership.
const PROMOTION: Duration = Duration::from_secs(30);

/// Surroundings in which all members are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Surroundings {
    Plain,
    /// Each envelope takes from 1 to 30 ms.
    Jitter,
    /// The callers hardly pause, and write large values to disks with syncs of 10 ms.
    Load,
    /// All round trips take 80 ms.
    AllFar,
    /// The subject is 80 ms away from the others.
    SubjectFar,
    /// Another member is 80 ms away from the others.
    OtherFar,
}

impl Surroundings {
    fn apply(self, bed: &Testbed) {
        let move_away = |far: &str| {
            for other in bed.names().iter().filter(|other| *other != far) {
                bed.set_delay(far, other, MS * 39);
            }
        };
        match self {
            Self::Plain => {}
            Self::Jitter => bed.inject_faults(Faults::none().delay(MS..MS * 30)),
            Self::Load => bed.set_all_syncs(MS * 10),
            Self::AllFar => bed.inject_faults(Faults::none().delay(MS * 39..MS * 41)),
            Self::SubjectFar => move_away(&bed.subject),
            Self::OtherFar => move_away(&bed.other(Role::Follower)),
        }
    }

    fn workload(self) -> Workload {
        if self == Self::Load {
            return Workload { pause: MS, value_bytes: 16 << 10, put_timeout: None };
        }
        Workload::default()
    }
}

struct HealthyCase {
    surroundings: Surroundings,
    role: Role,
    priority: Priority,
    activity: Activity,
}

impl fmt::Display for HealthyCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { surroundings, role, priority, activity } = self;
        write!(f, "healthy={surroundings:?}/{role}/{priority}/{activity}")
    }
}

fn cases(all_surroundings: &[Surroundings], activity: Activity) -> Vec<HealthyCase> {
    let mut cases = Vec::new();
    for &surroundings in all_surroundings {
        for role in [Role::Leader, Role::Follower, Role::Standby] {
            for priority in [Priority::Equal, Priority::Preferred] {
                cases.push(HealthyCase { surroundings, role, priority, activity });
            }
        }
    }
    cases
}

fn count_syncs(bed: &Testbed) -> u64 {
    let world = bed.shared.world.lock();
    world.machines.iter().map(|node| node.running().unwrap().log.stats().syncs).sum()
}

fn run(case: &HealthyCase) -> Result<Row, Failure> {
    let &HealthyCase { surroundings, role, priority, activity } = case;
    let mut bed = Testbed::new(7, role, priority)?;
    surroundings.apply(&bed);
    let members = if activity == Activity::Busy { bed.names() } else { Vec::new() };
    let callers = Callers::start(&bed, &members, surroundings.workload());

    let mut expected = Moves::default();
    let mut is_promoted = true;
    if priority == Priority::Preferred {
        let leads = |bed: &Testbed| bed.role_of(&bed.subject) == Role::Leader;
        is_promoted = bed.time_until(PROMOTION, leads)?.is_some();
        expected.leader = (role != Role::Leader).into();
        expected.voters = (role == Role::Standby).into();
    }
    bed.run(SECOND * 5)?;
    let syncs_before = count_syncs(&bed);
    let is_costly = surroundings == Surroundings::Load || !is_full_effort();
    bed.run(SECOND * if activity == Activity::Busy && is_costly { 15 } else { 60 })?;
    let syncs = count_syncs(&bed) - syncs_before;

    // At rest, each member syncs one state check in a minute (`state_check_interval`).
    let is_at_rest = syncs <= bed.names().len() as u64;

    let progress = Callers::take_progress(&callers);
    let failed = progress.puts.merge(progress.reads).failed;
    let Moves { leader, voters } = bed.moves;
    let figures = format!(
        "syncs {syncs:>5}  failed {failed}  leader changes {leader}  voter changes {voters}"
    );
    Ok(Row::new(figures)
        .require("promotion", is_promoted)
        .require("moves", bed.moves == expected)
        .require("calls", failed == 0)
        .require("lock", progress.lost_locks == 0)
        .require("syncs", is_at_rest == (activity == Activity::Idle)))
}

#[test]
fn a_role_moves_only_to_a_preferred_member() {
    use Surroundings::{AllFar, Jitter, Load, OtherFar, Plain, SubjectFar};
    let surroundings = [SubjectFar, Load, Jitter, AllFar, OtherFar, Plain];
    check_cases(7, cases(&surroundings, Activity::Busy), run);
}

#[test]
fn a_cluster_at_rest_syncs_only_its_state_checks() {
    use Surroundings::{AllFar, Jitter, OtherFar, Plain, SubjectFar};
    let surroundings = [Plain, SubjectFar, Jitter, AllFar, OtherFar];
    check_cases(5, cases(&surroundings, Activity::Idle), run);
}
