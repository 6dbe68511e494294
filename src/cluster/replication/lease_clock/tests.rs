//! Unit tests of `lease_clock.rs`.

use super::*;
use crate::state_machine::LeaseClock;

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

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
    clock.start(at(9), term(), &demand, || None);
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

/// LSE-35
#[test]
fn the_first_tick_leaves_a_worker_two_election_timeouts() {
    let (_, demand) = leader_clock();
    for (outage, until, advance) in
        [(1500, 9000, 1500), (15_000, 9000, 6000), (15_000, 2500, 0), (15_000, 0, 0)]
    {
        let mut clock = LeaseTicker::new(at(0), Duration::from_secs(1));
        clock.start(at(outage), term(), &demand, || Some(until));
        assert_eq!(clock.advance_for_batch(at(outage), &demand, false), Some(advance));
    }
}
