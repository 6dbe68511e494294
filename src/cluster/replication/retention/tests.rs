//! Unit tests of `retention.rs`.

use super::*;

const HOUR: u64 = 3600;

fn retention(revisions: u64, seconds: u64) -> Retention {
    let set = |value: u64| (value > 0).then_some(value);
    let time = set(seconds).map(Duration::from_secs);
    Retention::new(RetentionPolicy { revisions: set(revisions), time, ..Default::default() })
}

/// Returns the state of the store `seconds` after the start.
fn stats(seconds: u64, revision: u64, compacted: u64) -> HistoryStats {
    HistoryStats {
        now: Instant::from_nanos(seconds * 1_000_000_000),
        revision: Revision::new(revision),
        compacted: Revision::new(compacted),
        oversized: None,
    }
}

fn leader_compaction(retention: &mut Retention, stats: HistoryStats) -> Option<u64> {
    retention.next_compaction(stats, true).map(Revision::get)
}

/// CMP-14
#[test]
fn compacts_by_time() {
    let mut retention = retention(0, HOUR);
    for minute in 0..60 {
        let found = leader_compaction(&mut retention, stats(minute * 60, 100 + minute, 0));
        assert_eq!(found, None, "no sample is an hour old");
    }
    assert_eq!(leader_compaction(&mut retention, stats(HOUR, 160, 0)), Some(100));
    // Later compactions are due every tenth of the retention time, and never twice at one
    // revision.
    assert_eq!(leader_compaction(&mut retention, stats(HOUR + 60, 161, 100)), None);
    assert_eq!(leader_compaction(&mut retention, stats(HOUR + 360, 166, 100)), Some(106));
    let later = stats(9 * HOUR, 166, 106);
    assert_eq!(
        leader_compaction(&mut retention, later),
        Some(166),
        "the newest sample that is old enough"
    );
    assert!(retention.time_samples.len() <= 12);
}

/// CMP-15
#[test]
fn compacts_by_revision_count() {
    let mut retention = retention(100, 0);
    assert_eq!(leader_compaction(&mut retention, stats(1, 50, 0)), None);
    assert_eq!(
        leader_compaction(&mut retention, stats(2, 109, 0)),
        None,
        "less than a tenth above the limit"
    );
    assert_eq!(leader_compaction(&mut retention, stats(3, 110, 0)), Some(10));
    assert_eq!(
        leader_compaction(&mut retention, stats(3, 400, 0)),
        None,
        "at most one check a second"
    );
    assert_eq!(leader_compaction(&mut retention, stats(4, 119, 10)), None);
    assert_eq!(leader_compaction(&mut retention, stats(5, 400, 10)), Some(300));
}

#[test]
fn of_count_and_time_the_lower_revision_applies() {
    let mut retention = retention(100, HOUR);
    assert_eq!(leader_compaction(&mut retention, stats(0, 500, 0)), None, "no hour has passed");
    assert_eq!(leader_compaction(&mut retention, stats(HOUR, 550, 0)), Some(450));
    assert_eq!(leader_compaction(&mut retention, stats(HOUR + 2, 5_000, 450)), Some(500));
}

/// CMP-15
#[test]
fn the_limit_on_bytes_overrides_the_others_at_any_time() {
    let mut retention = retention(1_000, HOUR);
    assert_eq!(leader_compaction(&mut retention, stats(1, 50, 0)), None);
    let oversized = HistoryStats { oversized: Some(Revision::new(40)), ..stats(1, 50, 0) };
    assert_eq!(leader_compaction(&mut retention, oversized), Some(40));
    let compacted = HistoryStats { compacted: Revision::new(40), ..oversized };
    assert_eq!(leader_compaction(&mut retention, compacted), None);
}

/// ALM-30
#[test]
fn a_forced_compaction_is_an_alarm_until_the_time_would_have_compacted_as_far() {
    let mut retention = retention(0, HOUR);
    leader_compaction(&mut retention, stats(0, 100, 0));
    let now = stats(600, 200, 0);
    assert_eq!([100, 101].map(|at| retention.is_early(Revision::new(at), now)), [false, true]);
    let limit = HistoryLimit::Memory;
    retention.forced = Some(ForcedCompaction { revision: Revision::new(150), limit });
    let alarms = [600, HOUR + 599, HOUR + 600].map(|seconds| {
        leader_compaction(&mut retention, stats(seconds, 200, 150));
        retention.short_history()
    });
    assert_eq!(alarms, [Some(limit), Some(limit), None]);
}

/// CMP-16
#[test]
fn only_the_leader_acts_and_a_new_one_has_the_samples() {
    let mut retention = retention(0, HOUR);
    assert!(retention.next_compaction(stats(0, 100, 0), false).is_none());
    assert!(retention.next_compaction(stats(HOUR, 200, 0), false).is_none());
    assert_eq!(leader_compaction(&mut retention, stats(HOUR + 1, 201, 0)), Some(100));
}

/// CMP-14
#[test]
fn a_failed_attempt_is_made_again() {
    let mut retention = retention(10, 0);
    assert_eq!(leader_compaction(&mut retention, stats(1, 50, 0)), Some(40));
    let until = Instant::from_nanos(10_000_000_000);
    retention.proposed = Some(ProposedCompaction { revision: Revision::new(40), deadline: until });
    assert_eq!(leader_compaction(&mut retention, stats(5, 70, 0)), None, "an attempt is pending");
    assert_eq!(leader_compaction(&mut retention, stats(10, 70, 0)), Some(60));
    retention.proposed = Some(ProposedCompaction {
        revision: Revision::new(60),
        deadline: until.after(CHECK_INTERVAL * 60),
    });
    assert_eq!(
        leader_compaction(&mut retention, stats(12, 90, 60)),
        Some(80),
        "the attempt succeeded"
    );
}

#[test]
fn frequent_compactions_delay_defragmentation_but_do_not_prevent_it() {
    let at = |seconds| Instant::default().after(Duration::from_secs(seconds));
    assert!(super::may_defragment(at(13), at(10)));
    let seconds = (1..120).filter(|&second| super::may_defragment(at(second), at(second - 1)));
    assert_eq!(Vec::from_iter(seconds), [57, 58, 59, 117, 118, 119]);
}
