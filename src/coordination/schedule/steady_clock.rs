//! The clock of a runner, which does not trust a jump of the wall clock at once.
//!
//! One reading that is far ahead would move all cursors into the future, and silence the schedules
//! until that time. A reading that is too early only delays runs.

use std::time::Duration;

use crate::api::Store;
use crate::base::schedule::CLOCK_TOLERANCE_MS;
use crate::base::sync::Mutex;
use crate::base::time::{Instant, whole_millis};
use crate::base::wall_clock::{WallClock, to_system_time};

/// How long a jump must last before a runner trusts it.
const JUMP_PROBATION: Duration = Duration::from_secs(60);

/// Returns a clock that follows the monotonic clock of `store` for a minute after `clock` has
/// jumped forward. It trusts the time that `clock` shows now.
pub(crate) fn without_jumps(store: &Store, clock: WallClock) -> WallClock {
    let store = store.clone();
    let read = move || ClockReading { at: store.now(), wall_time: clock.now() };
    let filter = Mutex::new(JumpFilter { trusted: read(), jump: None });
    WallClock::new(move || {
        let reading = read();
        to_system_time(filter.lock().add(reading))
    })
}

struct JumpFilter {
    trusted: ClockReading,
    /// The first reading after a jump that is not trusted yet.
    jump: Option<ClockReading>,
}

impl JumpFilter {
    /// Returns the time on which the runner acts. It is never later than the wall clock.
    fn add(&mut self, reading: ClockReading) -> u64 {
        let ClockReading { at, wall_time } = reading;
        let expected = self.trusted.wall_time_at(at);
        // A jump back does not replace `trusted` at once either. Otherwise its correction would
        // count as a jump forward, and delay the runs.
        if wall_time.abs_diff(expected) > CLOCK_TOLERANCE_MS {
            // A further jump forward has its own probation.
            let continues = |jump: &ClockReading| {
                wall_time.saturating_sub(jump.wall_time_at(at)) <= CLOCK_TOLERANCE_MS
            };
            let jump = self.jump.filter(continues).unwrap_or(reading);
            if at.since(jump.at) < JUMP_PROBATION {
                self.jump = Some(jump);
                return wall_time.min(expected);
            }
        }
        *self = Self { trusted: reading, jump: None };
        wall_time
    }
}

/// What the monotonic clock and the wall clock show at one moment.
#[derive(Clone, Copy)]
struct ClockReading {
    at: Instant,
    wall_time: u64,
}

impl ClockReading {
    /// Returns what the wall clock shows at `now` if it has not jumped since this reading.
    fn wall_time_at(self, now: Instant) -> u64 {
        let elapsed_ms = whole_millis(now.since(self.at));
        self.wall_time.saturating_add(elapsed_ms)
    }
}
