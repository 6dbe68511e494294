//! The disks of all members are slow, so that no member is better than another.

use std::fmt;
use std::time::Duration;

use super::callers::{Callers, Progress, Workload};
use super::table::{Row, check_cases};
use super::testbed::Testbed;
use super::{GRACE, MS, Priority, Role, SECOND};
use quorate::internals::{Core, repetitions};
use quorate_sim::Failure;

/// The number of syncs that an election may take, with its repetitions and the first commit.
const ELECTION_SYNCS: u32 = 10;

/// From this duration of a sync, a member must say that its disk is slow.
const ALARMING_SYNC: Duration = Duration::from_millis(500);

/// A renewal can take three syncs and a few retries, and has two thirds of the TTL.
const MAX_SYNC_FOR_LOCKS: Duration = Duration::from_millis(1_500);

const WINDOW: Duration = Duration::from_secs(40);

struct SlowDisksCase {
    sync: Duration,
    /// Whether the Raft leader crashes while the disks are slow.
    has_crash: bool,
    seed: u64,
}

impl fmt::Display for SlowDisksCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = if self.has_crash { "crash" } else { "steady" };
        write!(f, "all-syncs={}ms/{event}/{}", self.sync.as_millis(), self.seed)
    }
}

/// Returns whether the text of the alarm and of the timeouts names the disk of this member.
fn names_disk(core: &Core) -> bool {
    core.slow_disks().is_some_and(|text| text.contains(&format!("{:?}", core.name())))
}

fn run(&SlowDisksCase { sync, has_crash, seed }: &SlowDisksCase) -> Result<Row, Failure> {
    let mut bed = Testbed::new(seed, Role::Leader, Priority::Equal)?;
    let workload = Workload { put_timeout: Some(SECOND * 100), ..Workload::default() };
    let mut callers = Callers::start(&bed, &bed.names(), workload);
    bed.run(SECOND)?;
    bed.set_all_syncs(sync);
    bed.run(GRACE)?;
    if has_crash {
        let leader = bed.leader().unwrap_or_else(|| bed.subject.clone());
        bed.crash(&leader).unwrap();
        callers.retain(|callers| callers.member != leader);
        bed.run(SECOND * 5 + sync * ELECTION_SYNCS)?;
    }

    Callers::take_progress(&callers);
    let mut has_leader = true;
    let mut is_named = false;
    bed.time_until(WINDOW, |bed| {
        has_leader &= bed.leader().is_some();
        is_named = is_named
            || callers.iter().any(|callers| bed.inspect(&callers.member, names_disk).unwrap());
        false
    })?;
    let Progress { puts, reads, lost_locks } = Callers::take_progress(&callers);
    let figures = format!(
        "puts {:>3}  reads {:>3}  failed reads {:>3}  slowest read {:>4} ms  leader changes {}",
        puts.succeeded,
        reads.succeeded,
        reads.failed,
        reads.slowest.as_millis(),
        bed.moves.leader
    );
    Ok(Row::new(figures)
        .require("leader", has_leader)
        .require("reads", reads.succeeded > 0 && reads.failed == 0)
        .require("puts", puts.succeeded > 0 && puts.failed == 0)
        .require("lock", has_crash || sync > MAX_SYNC_FOR_LOCKS || lost_locks == 0)
        .require("alarm", is_named || sync < ALARMING_SYNC)
        .require("moves", bed.moves.leader <= 1 + u32::from(has_crash)))
}

/// MEM-65
#[test]
fn a_cluster_with_only_slow_disks_has_a_leader_and_serves_reads() {
    let mut cases = Vec::new();
    for seed in 0..repetitions(3) {
        for ms in [1_500, 500, 5_000, 800, 1_000, 3_000, 1_200, 2_000, 4_000] {
            for has_crash in [false, true] {
                cases.push(SlowDisksCase { sync: MS * ms, has_crash, seed });
            }
        }
    }
    check_cases(5, cases, run);
}

/// MEM-64: The leader notices that it no longer reaches the standby before the voters report that.
#[test]
fn the_stop_of_a_standby_moves_no_role_among_equally_slow_voters() -> Result<(), Failure> {
    for seed in 0..repetitions(40) {
        let mut bed = Testbed::new(seed, Role::Standby, Priority::Equal)?;
        let workload = Workload { put_timeout: Some(SECOND * 100), ..Workload::default() };
        Callers::start(&bed, &bed.others(), workload);
        bed.set_all_syncs(SECOND * 3);
        bed.run(GRACE)?;
        bed.crash(&bed.subject).unwrap();
        bed.run(GRACE)?;
        assert_eq!((bed.moves.leader, bed.moves.voters), (0, 0), "seed {seed}");
    }
    Ok(())
}
