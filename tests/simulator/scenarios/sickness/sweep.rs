//! Compares each sickness of each role with the same run in which the member is dead.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::time::Duration;

use super::callers::{Callers, Progress, Tally, Workload};
use super::table::{Row, check_cases};
use super::testbed::{Moves, Testbed};
use super::{Activity, Direction, GRACE, MS, Priority, Role, SECOND, Sickness};
use quorate::internals::{is_full_effort, repetitions};
use quorate_sim::Failure;

/// The share of the rate beside a dead member that the callers must reach beside a sick one.
const MIN_RATIO: f64 = 0.8;

/// One move takes a role from the sick member. Another one may be needed, and more are flapping.
const MAX_MOVES: u32 = 2;

/// The time from the onset until the callers of an idle cluster begin.
const IDLE_TIME: Duration = Duration::from_secs(20);

/// A measurement this long sees a role that returns to the sick member after a longer probation.
const LONG_WINDOW: Duration = Duration::from_secs(70);
const SHORT_WINDOW: Duration = Duration::from_secs(20);

/// Has no common factor with the number of situations, so that a sample has different ones.
const STRIDE: usize = 29;

/// All that a case has in common with the run in which the member is dead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Situation {
    role: Role,
    priority: Priority,
    activity: Activity,
    value_bytes: usize,
    seed: u64,
}

struct SweepCase {
    sickness: Sickness,
    situation: Situation,
}

impl SweepCase {
    fn new(sickness: Sickness, role: Role, priority: Priority, activity: Activity) -> Self {
        let value_bytes = sickness.value_bytes();
        Self { sickness, situation: Situation { role, priority, activity, value_bytes, seed: 0 } }
    }
}

impl fmt::Display for SweepCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Situation { role, priority, activity, seed, .. } = self.situation;
        write!(f, "{}/{role}/{priority}/{activity}/{seed}", self.sickness)
    }
}

#[derive(Clone, Copy)]
struct Measurement {
    progress: Progress,
    moves: Moves,
}

/// Measures the callers on the other members for `window`, after the `onset` and the grace.
fn measure(
    situation: Situation,
    window: Duration,
    onset: impl FnOnce(&Testbed),
) -> Result<Measurement, Failure> {
    let Situation { role, priority, activity, value_bytes, seed } = situation;
    let mut bed = Testbed::new(seed, role, priority)?;
    let workload = Workload { value_bytes, ..Workload::default() };
    let callers = match activity {
        Activity::Busy => {
            let callers = Callers::start(&bed, &bed.others(), workload);
            bed.run(SECOND)?;
            assert_eq!(bed.role_of(&bed.subject), role, "the role has moved before the onset");
            onset(&bed);
            bed.run(GRACE)?;
            callers
        }
        Activity::Idle => {
            onset(&bed);
            bed.run(IDLE_TIME)?;
            let callers = Callers::start(&bed, &bed.others(), workload);
            // A cluster at rest writes nothing, so only the first calls can reveal a sick leader.
            // Any other sick member must not have got a role meanwhile.
            if role == Role::Leader {
                bed.run(GRACE)?;
            }
            callers
        }
    };
    Callers::take_progress(&callers);
    tracing::info!("the measurement begins");
    bed.run(window)?;
    Ok(Measurement { progress: Callers::take_progress(&callers), moves: bed.moves })
}

fn compare(sick: Measurement, dead: Measurement, keeps_locks: bool) -> Row {
    let Measurement { progress: Progress { puts, reads, lost_locks }, moves } = sick;
    let ratio = |sick: Tally, dead: Tally| f64::from(sick.succeeded) / f64::from(dead.succeeded);
    let put_ratio = ratio(puts, dead.progress.puts);
    let read_ratio = ratio(reads, dead.progress.reads);
    let Tally { failed, slowest, .. } = puts.merge(reads);
    let figures = format!(
        "puts {put_ratio:.2}  reads {read_ratio:.2}  failed {failed:>3}  slowest {:>4} ms  \
         leader changes {:>2}  voter changes {}",
        slowest.as_millis(),
        moves.leader,
        moves.voters
    );
    let baseline = dead.progress.puts.merge(dead.progress.reads);
    Row::new(figures)
        .require("dead case", baseline.failed == 0 && dead.progress.lost_locks == 0)
        .require("rate", put_ratio >= MIN_RATIO && read_ratio >= MIN_RATIO)
        .require("calls", failed == 0)
        .require("lock", lost_locks == 0 || !keeps_locks)
        .require("moves", moves.leader <= MAX_MOVES && moves.voters <= MAX_MOVES)
}

#[track_caller]
fn check(stride: usize, window: Duration, cases: impl IntoIterator<Item = SweepCase>) {
    let mut dead_runs = BTreeMap::new();
    check_cases(stride, cases, |&SweepCase { sickness, situation }| {
        let sick = measure(situation, window, |bed| bed.infect(sickness))?;
        let dead = match dead_runs.entry(situation) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                *unknown.insert(measure(situation, window, |bed| bed.crash(&bed.subject).unwrap())?)
            }
        };
        // A leader that loses large envelopes looks like one on a slow link for seven election
        // timeouts (MEM-51), which is longer than a session lasts without a renewal.
        let stalls =
            situation.role == Role::Leader && matches!(sickness, Sickness::LargeLoss { .. });
        Ok(compare(sick, dead, !stalls))
    });
}

/// Checks each sickness in each situation. Each 100 % of effort adds a seed.
#[track_caller]
fn sweep(sicknesses: &[Sickness]) {
    let mut situations = Vec::new();
    for role in [Role::Leader, Role::Follower, Role::Standby] {
        for priority in [Priority::Equal, Priority::Preferred] {
            for activity in [Activity::Busy, Activity::Idle] {
                situations.push((role, priority, activity));
            }
        }
    }
    let mut cases = Vec::new();
    for round in 0..repetitions(1_u64) {
        for &sickness in sicknesses {
            for (seed, &(role, priority, activity)) in (round * 100..).zip(&situations) {
                // There is no second Raft leader.
                if role != Role::Leader || !matches!(sickness, Sickness::Cut(Role::Leader, _)) {
                    let mut case = SweepCase::new(sickness, role, priority, activity);
                    case.situation.seed = seed;
                    cases.push(case);
                }
            }
        }
    }
    check(STRIDE, if is_full_effort() { LONG_WINDOW } else { SHORT_WINDOW }, cases);
}

/// MEM-63, MEM-64
#[test]
fn slow_syncs() {
    let times = [200, 350, 500, 650, 800, 1_000, 1_200, 1_500, 1_800, 2_000, 3_000, 5_000];
    sweep(&times.map(|ms| Sickness::SlowSyncs(MS * ms)));
}

#[test]
fn delayed_links() {
    let times = [100, 200, 350, 500, 800, 1_000, 1_500, 2_000, 3_000, 5_000];
    sweep(&times.map(|ms| Sickness::Delay(MS * ms)));
}

#[test]
fn random_loss() {
    sweep(&[5, 10, 20, 30, 40, 50, 70].map(|percent| Sickness::Loss { percent }));
}

#[test]
fn loss_of_large_envelopes() {
    sweep(&[500, 1_200, 1_500, 4_000, 9_000].map(|max_bytes| Sickness::LargeLoss { max_bytes }));
}

#[test]
fn one_cut_link() {
    let directions = [Direction::Both, Direction::Outgoing, Direction::Incoming];
    let cuts = |peer| directions.map(|direction| Sickness::Cut(peer, direction));
    sweep([Role::Follower, Role::Leader].map(cuts).as_flattened());
}

#[test]
fn a_leader_with_a_slow_disk_gives_way() {
    let sickness = Sickness::SlowSyncs(MS * 1_200);
    let case = SweepCase::new(sickness, Role::Leader, Priority::Equal, Activity::Busy);
    check(1, LONG_WINDOW, [case]);
}

/// Without writes, the member keeps up with the log.
#[test]
fn a_preferred_member_with_a_slow_disk_does_not_take_over_an_idle_cluster() {
    let sickness = Sickness::SlowSyncs(MS * 1_200);
    let case = SweepCase::new(sickness, Role::Follower, Priority::Preferred, Activity::Idle);
    check(1, LONG_WINDOW, [case]);
}

#[test]
fn a_preferred_member_that_loses_large_envelopes_does_not_keep_taking_the_leadership() {
    let sickness = Sickness::LargeLoss { max_bytes: 1_200 };
    let cases = [(Role::Leader, Activity::Busy), (Role::Follower, Activity::Idle)]
        .map(|(role, activity)| SweepCase::new(sickness, role, Priority::Preferred, activity));
    check(1, LONG_WINDOW, cases);
}
