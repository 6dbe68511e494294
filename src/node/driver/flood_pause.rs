//! Shares the time of the log between expensive writes and the small writes of all members.
//!
//! The gate lets a small write enter the log immediately. But the write then waits there for a
//! large command, or for megabytes of earlier entries. A caller in a loop would complete only one
//! write for each window of a flood. Therefore a member sends expensive writes in rounds, and
//! pauses after each round for as long as the round took.
//!
//! A round is a large command of any member, or a window of a flood if a small write is applied
//! beside it. A *flood* is a backlog of medium writes that together cost as much as a large one.
//! Only the class of the round pauses, or large commands would leave no time for a flood.

use std::time::Duration;

use crate::base::time::Instant;
use crate::requests::{Gate, WriteClass};
use crate::state_machine::{SMALL_WRITE_BYTES, STEP_COST, StateMachine};

/// The pause of a flood ends early if this part of it passes without a small write. Otherwise rare
/// small writes would take half of the capacity.
const IDLE_DIVISOR: u32 = 8;

/// The longest pause. A round can include a long wait for a Raft leader.
const MAX_PAUSE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct FloodPause {
    phase: FloodPhase,
    /// When `phase` began.
    since: Instant,
    is_flooded: bool,
    /// The number of small writes that this member has applied, and when it last changed.
    small_writes: u64,
    small_write_at: Instant,
}

#[derive(Clone, Copy, Default)]
enum FloodPhase {
    #[default]
    Sending,
    /// The writes of a class wait for the end of their round.
    Draining(WriteClass),
    /// The writes of a class wait for up to this long.
    Paused(WriteClass, Duration),
}

/// The state of a member at the end of an iteration.
#[derive(Clone, Copy, Default)]
struct FloodState {
    is_flooded: bool,
    has_medium_in_flight: bool,
    has_large_in_flight: bool,
    small_writes: u64,
}

impl FloodPause {
    pub(super) fn is_open(&self, class: WriteClass) -> bool {
        let is_stopped = match self.phase {
            FloodPhase::Sending => false,
            FloodPhase::Draining(stopped) | FloodPhase::Paused(stopped, _) => {
                stopped == class && (class == WriteClass::Large || self.is_flooded)
            }
        };
        !is_stopped && class != WriteClass::Held
    }

    pub(super) fn observe(&mut self, now: Instant, gate: &Gate, machine: &StateMachine) {
        let medium = gate.waiting(WriteClass::Medium);
        let state = FloodState {
            // Entries that are small themselves must not pause for each other.
            is_flooded: medium.bytes >= STEP_COST.max(medium.count * 2 * SMALL_WRITE_BYTES),
            has_medium_in_flight: gate.in_flight(WriteClass::Medium) > 0,
            has_large_in_flight: gate.in_flight(WriteClass::Large) > 0
                || machine.unfinished_since().is_some(),
            small_writes: machine.small_writes(),
        };
        self.update(now, state);
    }

    fn update(&mut self, now: Instant, state: FloodState) {
        let has_small_write = self.small_writes != state.small_writes;
        if has_small_write {
            self.small_writes = state.small_writes;
            self.small_write_at = now;
        }
        self.is_flooded = state.is_flooded;
        self.phase = match self.phase {
            FloodPhase::Draining(WriteClass::Large) if state.has_large_in_flight => return,
            _ if state.has_large_in_flight => FloodPhase::Draining(WriteClass::Large),
            FloodPhase::Sending if state.is_flooded && has_small_write => {
                FloodPhase::Draining(WriteClass::Medium)
            }
            FloodPhase::Draining(class)
                if class == WriteClass::Large
                    || !(state.is_flooded && state.has_medium_in_flight) =>
            {
                FloodPhase::Paused(class, now.since(self.since).min(MAX_PAUSE))
            }
            _ => return,
        };
        self.since = now;
    }

    /// Ends the pause if its time is over.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.ends_at().is_some_and(|end| end <= now) {
            self.phase = FloodPhase::Sending;
        }
    }

    /// Returns when the pause ends unless a small write extends it, or `None` outside a pause.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        let FloodPhase::Paused(class, length) = self.phase else { return None };
        // A large command postpones small writes, which then need time to arrive again.
        let max_idle = if class == WriteClass::Large { length } else { length / IDLE_DIVISOR };
        Some(self.small_write_at.max(self.since).after(max_idle).min(self.since.after(length)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default().after(Duration::from_millis(millis))
    }

    fn drained(small_writes: u64) -> FloodState {
        FloodState { is_flooded: true, small_writes, ..FloodState::default() }
    }

    fn flood(small_writes: u64) -> FloodState {
        FloodState { has_medium_in_flight: true, ..drained(small_writes) }
    }

    /// Returns the state after a round of 80 ms.
    fn paused() -> FloodPause {
        let mut pause = FloodPause::default();
        pause.update(at(0), flood(1));
        pause.update(at(80), drained(1));
        pause
    }

    /// SEL-23
    #[test]
    fn a_pause_needs_both_a_flood_and_small_writes() {
        let mut alone = FloodPause::default();
        let mut calm = paused();
        for millis in 81..90 {
            alone.update(at(millis), drained(0));
            calm.update(at(millis), FloodState { is_flooded: false, ..drained(millis) });
            assert!(alone.is_open(WriteClass::Medium) && calm.is_open(WriteClass::Medium));
        }
    }

    /// SEL-23
    #[test]
    fn a_pause_lasts_as_long_as_its_round() {
        let mut pause = paused();
        for millis in 81..=160 {
            pause.expire(at(millis));
            assert_eq!(pause.is_open(WriteClass::Medium), millis == 160, "at {millis} ms");
            pause.update(at(millis), drained(millis));
        }
    }

    /// SEL-23
    #[test]
    fn a_pause_ends_early_without_small_writes() {
        let mut pause = paused();
        assert_eq!(pause.ends_at(), Some(at(90)));
        for millis in [90, 91] {
            pause.expire(at(millis));
            pause.update(at(millis), drained(1));
            assert!(pause.is_open(WriteClass::Medium));
        }
    }

    /// SEL-22: A flood neither pauses with a large command nor lengthens its round.
    #[test]
    fn a_large_command_has_its_whole_pause_of_up_to_three_seconds() {
        for (took, end) in [(80, 160), (10_000, 13_000)] {
            let medium = flood(0);
            let mut pause = FloodPause::default();
            pause.update(at(0), FloodState { has_large_in_flight: true, ..medium });
            pause.update(at(took), medium);
            assert_eq!(pause.ends_at(), Some(at(end)));
            assert!(pause.is_open(WriteClass::Medium) && !pause.is_open(WriteClass::Large));
        }
    }
}
