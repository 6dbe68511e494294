//! Unit tests of `lease_clock.rs`.

use std::ops::RangeInclusive;

use super::*;
use crate::state_machine::LeaseClock;
use crate::testing::values::at;

fn term() -> Term {
    Term::new(4)
}

/// Returns the clock of a new leader, whose election timeout is one second.
///
/// The last tick is from term 3, and its only lease exists until 5000.
fn leader_clock() -> (LeaseTicker, TickDemand) {
    let clock = LeaseClock { now: 1000, last_tick_term: Term::new(3) };
    let demand = TickDemand { clock, is_running: true, next_due: Some(5001) };
    let mut clock = LeaseTicker::new(at(0), Duration::from_secs(1));
    assert_eq!(clock.next_due(&demand), None, "no leader yet");
    assert_eq!(clock.advance_for_batch(at(9), &demand, true), None, "no leader yet");
    clock.start(at(9), term(), &demand);
    (clock, demand)
}

/// LSE-8, LSE-34
#[test]
fn a_rejected_tick_is_retried_after_a_pause() {
    let (mut clock, demand) = leader_clock();
    let advance = |clock: &LeaseTicker, ms| clock.advance_for_batch(at(ms), &demand, false);
    assert_eq!(advance(&clock, 10), Some(10), "the first tick of a term");
    clock.on_rejected(at(60));
    assert_eq!((advance(&clock, 59), clock.next_due(&demand)), (None, Some(at(60))));
    assert_eq!(advance(&clock, 60), Some(60), "the time before the retry is included");
}

/// LSE-8
#[test]
fn one_tick_is_in_flight_and_other_terms_do_not_count() {
    let (mut clock, demand) = leader_clock();
    clock.on_proposed(at(10), 10);
    assert_eq!(clock.next_due(&demand), None);
    clock.on_applied(at(11), Term::new(3));
    assert_eq!(clock.next_due(&demand), None);
    clock.on_applied(at(12), term());
    assert!(clock.next_due(&demand).is_some());
}

/// LSE-11
#[test]
fn the_rest_of_a_millisecond_counts_for_the_next_tick() {
    let (mut clock, demand) = leader_clock();
    let now = Instant::from_nanos(1_900_000);
    assert_eq!(clock.advance_for_batch(now, &demand, true), Some(1));
    clock.on_proposed(now, 1);
    assert_eq!(clock.advance_for_batch(at(3), &demand, true), Some(2));
}

/// LSE-33
#[test]
fn a_tick_adds_at_most_twenty_election_timeouts() {
    let (mut clock, demand) = leader_clock();
    let advance = |clock: &LeaseTicker, ms| clock.advance_for_batch(at(ms), &demand, true);
    assert_eq!(advance(&clock, 19_999), Some(19_999));
    assert_eq!(advance(&clock, 3_600_000), Some(20_000));
    clock.on_proposed(at(3_600_000), 20_000);
    assert_eq!(advance(&clock, 3_600_007), Some(7), "time above the maximum never counts");
}

/// Gives `clock` evidence of a quorum throughout the milliseconds in `period`.
fn confirm(clock: &mut LeaseTicker, period: RangeInclusive<u64>) {
    for ms in period.step_by(100) {
        clock.outages.confirm(at(ms), Duration::ZERO);
    }
}

/// Returns the first tick of a member that is elected at `ms`, if a lease with a grace had `left`
/// milliseconds at time 0.
fn first_tick(quorums: &[RangeInclusive<u64>], ms: u64, left: Option<u64>) -> u64 {
    let (_, demand) = leader_clock();
    let mut clock = LeaseTicker::new(at(0), Duration::from_secs(1));
    for period in quorums {
        confirm(&mut clock, period.clone());
    }
    clock.start(at(ms), term(), &demand);
    clock.omit_outage(at(ms), Index::new(1), || left.map(|left| demand.clock.now + left));
    clock.advance_for_batch(at(ms), &demand, false).unwrap()
}

/// LSE-35
#[test]
fn the_first_tick_after_an_outage_leaves_the_grace_or_what_was_left() {
    for (left, advance) in
        [(None, 15_000), (Some(30_000), 15_000), (Some(10_000), 4000), (Some(3000), 1000)]
    {
        assert_eq!(first_tick(&[0..=500, 600..=1000], 15_000, left), advance, "{left:?}");
    }
}

/// LSE-36
#[test]
fn only_a_gap_in_the_evidence_of_a_quorum_is_an_outage() {
    let left = Some(10_000);
    assert_eq!(first_tick(&[0..=2000, 4000..=7000], 9400, left), 9400, "an old tick");
    assert_eq!(first_tick(&[0..=2000, 4000..=7000], 9500, left), 7000, "a slow election");
    assert_eq!(first_tick(&[0..=1000, 9000..=9000], 11_000, left), 4000, "old messages");
    assert_eq!(first_tick(&[0..=1000, 9000..=10_000], 11_000, left), 6000, "a new failure");
    assert_eq!(first_tick(&[0..=1000, 9000..=10_000], 15_000, left), 4000, "two outages");
    assert_eq!(first_tick(&[], 2000, Some(3000)), 0, "a start");
}

/// LSE-35, LSE-36
#[test]
fn ticks_during_an_outage_leave_the_grace_and_scan_the_leases_once() {
    let (mut clock, demand) = leader_clock();
    let mut scans = 0;
    let mut counted = 0;
    for ms in (100..=30_000).step_by(100) {
        clock.omit_outage(at(ms), Index::new(1), || {
            scans += 1;
            Some(11_000)
        });
        let advance = clock.advance_for_batch(at(ms), &demand, true).unwrap();
        clock.on_proposed(at(ms), advance);
        counted += advance;
    }
    assert_eq!((counted, scans), (4000, 1));

    confirm(&mut clock, 30_000..=31_000);
    clock.omit_outage(at(31_000), Index::new(2), || Some(11_000));
    assert_eq!(clock.advance_for_batch(at(31_000), &demand, true), Some(1000));
}

/// LSE-36
#[test]
fn an_outage_causes_a_tick_only_if_a_lease_has_a_grace() {
    for graced_expiry in [None, Some(11_000)] {
        let (mut clock, mut demand) = leader_clock();
        demand.clock.last_tick_term = term();
        clock.on_proposed(at(9), 9);
        clock.on_applied(at(10), term());
        clock.omit_outage(at(3000), Index::new(1), || graced_expiry);
        let advance = clock.advance_for_batch(at(3000), &demand, false);
        assert_eq!(advance.is_some(), graced_expiry.is_some());
    }
}
