//! Shares the time of the log between a flood of large values and the small writes beside it.
//!
//! A window of its own lets a small write enter the log at once. But it then waits there for
//! megabytes of earlier entries, so a caller in a loop completes one write for each window of the
//! flood. Therefore a member sends a flood in rounds. After each round it pauses for as long as the
//! round took, but only while small writes keep arriving, from any member.

use std::time::Duration;

use crate::base::time::Instant;

/// A pause ends early if this part of it passes without a small write.
const IDLE_DIVISOR: u32 = 8;

/// A round that takes longer has no pause. It may wait for a lost write, or for a leader.
const MAX_ROUND: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct FloodPause {
    phase: FloodPhase,
    /// When the current round or pause began.
    since: Instant,
    /// The number of small writes that this member has applied, and when it last changed.
    small_writes: u64,
    small_write_at: Instant,
}

#[derive(Clone, Copy, Default)]
enum FloodPhase {
    #[default]
    Sending,
    /// The member waits for the writes of the round that are in flight.
    Draining,
    /// The member waits for up to this long.
    Paused(Duration),
}

/// The state of a member at the end of an iteration.
#[derive(Clone, Copy)]
pub(super) struct FloodState {
    pub(super) is_flooded: bool,
    pub(super) is_window_empty: bool,
    pub(super) small_writes: u64,
}

impl FloodPause {
    pub(super) fn observe(&mut self, now: Instant, state: FloodState) {
        if self.small_writes != state.small_writes {
            self.small_writes = state.small_writes;
            self.small_write_at = now;
        }
        if !state.is_flooded || self.ends_at().is_some_and(|end| end <= now) {
            self.phase = FloodPhase::Sending;
            self.since = now;
            return;
        }
        match self.phase {
            FloodPhase::Sending if self.small_write_at > self.since => {
                self.phase = FloodPhase::Draining;
            }
            FloodPhase::Draining if state.is_window_empty => {
                self.phase = FloodPhase::Paused(now.since(self.since));
                self.since = now;
            }
            _ => {}
        }
    }

    /// Returns when the flood continues unless something happens, or `None` if it may be sent now.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        match self.phase {
            FloodPhase::Sending => None,
            FloodPhase::Draining => Some(self.since.after(MAX_ROUND)),
            FloodPhase::Paused(length) => {
                let idle_at = self.small_write_at.max(self.since).after(length / IDLE_DIVISOR);
                Some(idle_at.min(self.since.after(length)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default().after(Duration::from_millis(millis))
    }

    fn flood(small_writes: u64) -> FloodState {
        FloodState { is_flooded: true, is_window_empty: false, small_writes }
    }

    fn drained(small_writes: u64) -> FloodState {
        FloodState { is_window_empty: true, ..flood(small_writes) }
    }

    /// Returns the state after a round of 80 ms.
    fn paused() -> FloodPause {
        let mut pause = FloodPause::default();
        pause.observe(at(1), flood(1));
        pause.observe(at(80), drained(1));
        pause
    }

    /// SEL-23
    #[test]
    fn a_pause_needs_both_a_flood_and_small_writes() {
        let mut alone = FloodPause::default();
        let mut calm = paused();
        for millis in 81..90 {
            alone.observe(at(millis), drained(0));
            calm.observe(at(millis), FloodState { is_flooded: false, ..drained(millis) });
            assert_eq!([alone.ends_at(), calm.ends_at()], [None; 2]);
        }
    }

    /// SEL-23
    #[test]
    fn a_pause_lasts_as_long_as_its_round() {
        let mut pause = paused();
        for millis in 81..=160 {
            pause.observe(at(millis), drained(millis));
            assert_eq!(pause.ends_at().is_some(), millis < 160, "at {millis} ms");
        }
    }

    /// SEL-23
    #[test]
    fn a_pause_ends_early_without_small_writes() {
        let mut pause = paused();
        assert_eq!(pause.ends_at(), Some(at(90)));
        for millis in [90, 91] {
            pause.observe(at(millis), drained(1));
            assert_eq!(pause.ends_at(), None);
        }
    }

    #[test]
    fn a_lost_write_does_not_stop_a_flood() {
        let mut pause = FloodPause::default();
        for (millis, end) in [(1, Some(500)), (499, Some(500)), (500, None)] {
            pause.observe(at(millis), flood(millis));
            assert_eq!(pause.ends_at(), end.map(at));
        }
    }
}
