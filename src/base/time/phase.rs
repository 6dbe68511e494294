//! The common instants on which all nodes and clients put their periodic work.
//!
//! Renewals that arrive together share a sync, and pings that arrive together share a wake-up of
//! their member. The monotonic clocks of two processes have no common origin, so the instants are
//! round times of the wall clock. The wall clock only makes work due earlier in its interval. All
//! timers and deadlines use the monotonic clock, so a wrong wall clock delays nothing.

use std::time::Duration;

use super::{Instant, nanos};

/// The least time between two readings of the wall clock.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// Smaller changes of the phase are ignored. The two clocks are never read at exactly the same
/// time, and each change can cause one additional ping.
const TOLERANCE: Duration = Duration::from_millis(1);

/// How far the wall clock is ahead of a monotonic clock, in nanoseconds. The number wraps around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Phase(u64);

impl Phase {
    /// Returns when work that last ran at `last` is due: after half of `interval` to all of it.
    ///
    /// The result is the latest such time at which the wall clock shows a multiple of `step`. If
    /// there is none, the result is the earliest time, from which the next round reaches one.
    pub fn next_due(self, last: Instant, interval: Duration, step: Duration) -> Instant {
        let wall_time = last.after(interval).nanos().wrapping_add(self.0);
        let excess = Duration::from_nanos(wall_time % nanos(step).max(1));
        last.after(interval.saturating_sub(excess).max(interval / 2))
    }

    /// Returns what the wall clock shows at `now`, as the time since the Unix epoch.
    pub fn wall_time(self, now: Instant) -> Duration {
        Duration::from_nanos(now.nanos().wrapping_add(self.0))
    }
}

/// Follows the [`Phase`] of a node or a client while its wall clock drifts or jumps.
#[derive(Debug, Default)]
pub struct PhaseTracker {
    phase: Phase,
    read_at: Instant,
}

impl PhaseTracker {
    /// Returns the phase if it has changed.
    ///
    /// `read_wall_clock` returns the time since the Unix epoch.
    pub fn update(
        &mut self,
        now: Instant,
        read_wall_clock: impl FnOnce() -> Duration,
    ) -> Option<Phase> {
        if now < self.read_at {
            return None;
        }
        self.read_at = now.after(READ_INTERVAL);
        let phase = Phase(nanos(read_wall_clock()).wrapping_sub(now.nanos()));
        let change = phase.0.wrapping_sub(self.phase.0).cast_signed();
        if change.unsigned_abs() < nanos(TOLERANCE) {
            return None;
        }
        self.phase = phase;
        Some(phase)
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::effort::proptest_cases;

    /// Draws numbers of all magnitudes.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..64_u32).prop_map(|(number, shift)| number >> shift)
    }

    proptest! {
        #![proptest_config(proptest_cases(20_000))]

        /// LSE-40
        #[test]
        fn no_wall_clock_delays_work_or_more_than_halves_its_interval(
            phase in number(), last in number(), interval in number(), step in number(),
        ) {
            let last = Instant::from_nanos(last);
            let interval = Duration::from_nanos(interval);
            let due = Phase(phase).next_due(last, interval, Duration::from_nanos(step));
            assert!(last.after(interval / 2) <= due && due <= last.after(interval));
        }

        /// LSE-39, SEL-26
        #[test]
        fn work_is_on_a_common_instant_from_its_second_round_on(
            start in 0..1_u64 << 60,
            wall_time in 0..1_u64 << 61,
            step_ms in 1..2_000_u64,
            steps in 1..4_u32,
        ) {
            let start = Instant::from_nanos(start);
            let step = Duration::from_millis(step_ms);
            let mut tracker = PhaseTracker::default();
            tracker.update(start, || Duration::from_nanos(wall_time));
            let next = |last| tracker.phase().next_due(last, step * steps, step);
            let second = next(next(start));
            assert_eq!((wall_time + nanos(second.since(start))) % nanos(step), 0);
            assert_eq!(next(second), second.after(step * steps));
        }
    }

    #[test]
    fn the_phase_follows_a_jump_but_not_the_noise_of_the_readings() {
        let mut tracker = PhaseTracker::default();
        let mut has_changed = |now_ms: u64, wall_micros| {
            let now = Instant::from_nanos(now_ms * 1_000_000);
            tracker.update(now, || Duration::from_micros(wall_micros)).is_some()
        };
        assert!(has_changed(0, 7_000_000));
        assert!(!has_changed(1_000, 8_000_050));
        assert!(!has_changed(2_000, 8_999_950));
        assert!(!has_changed(2_999, 0), "the wall clock is read once a second");
        assert!(has_changed(3_000, 0));
    }
}
