//! Unit tests of `duration_histogram.rs`.

use super::*;

#[test]
fn a_recorded_duration_is_off_by_at_most_seven_percent() {
    let mut nanos = 1_024_u64;
    while nanos < 1 << 42 {
        let mut histogram = DurationHistogram::default();
        histogram.record(Duration::from_nanos(nanos));
        let [(middle, 1)] = histogram.counts().collect::<Vec<_>>()[..] else { panic!("{nanos}") };
        let middle = u64::try_from(middle.as_nanos()).unwrap();
        assert!(middle.abs_diff(nanos) * 100 <= nanos * 7, "{nanos} ns became {middle} ns");
        nanos += nanos / 50;
    }
}

#[test]
fn durations_outside_the_range_count_as_its_ends() {
    let mut histogram = DurationHistogram::default();
    histogram.record(Duration::ZERO);
    histogram.record(Duration::from_nanos(1_024));
    histogram.record(Duration::MAX);
    let counts: Vec<(u128, u64)> =
        histogram.counts().map(|(middle, count)| (middle.as_secs().into(), count)).collect();
    assert_eq!(counts, [(0, 2), (4_260, 1)]);
}
