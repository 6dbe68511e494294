//! The drift and the jumps of the clock of a member.

use std::time::Duration;

use quorate::internals::Instant;
use quorate_sim::local_clock::LocalClock;

#[test]
fn a_clock_converts_between_true_and_local_time() {
    let mut clock = LocalClock::default();
    assert_eq!(clock.at(7), Instant::from_nanos(7));
    clock.set_rate(1_000, 500_000);
    assert_eq!(clock.at(1_000), Instant::from_nanos(1_000));
    assert_eq!(clock.at(3_000), Instant::from_nanos(4_000));
    clock.jump(3_000, Duration::from_nanos(96_000));
    assert_eq!(clock.at(3_000), Instant::from_nanos(100_000));
    clock.set_rate(3_000, -333_333);
    for local in [100_000, 100_001, 100_002, 123_456] {
        let true_time = clock.simulation_time_at(Instant::from_nanos(local));
        assert!(clock.at(true_time).nanos() >= local, "shows less than {local} at {true_time}");
        assert!(true_time == 3_000 || clock.at(true_time - 1).nanos() < local);
    }
    assert_eq!(
        clock.simulation_time_at(Instant::from_nanos(5)),
        3_000,
        "the time of the last change"
    );
}
