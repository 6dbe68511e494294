//! The clock of a member, which deviates from the simulation's global time (the "true time").

use std::sync::OnceLock;
use std::time::Duration;

use quorate::internals::{Instant, nanos};

/// The clock of a member. It never goes back, has its own rate, and can jump forward.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalClock {
    /// The true time of the last jump or change of rate, in nanoseconds.
    true_time: u64,
    /// The reading of this clock at `true_time`, in nanoseconds.
    local: u64,
    /// The drift in parts per million: positive for a fast clock, negative for a slow clock.
    rate: i64,
    /// How far the wall clock of the process is ahead of the true time. It does not drift.
    pub wall_lead: Duration,
}

const MILLION: i128 = 1_000_000;

impl LocalClock {
    /// Creates a clock that is ahead by `lead`, for a process whose wall clock is right.
    pub(super) fn ahead_by(lead: Duration) -> Self {
        Self { local: nanos(lead), ..Self::default() }
    }

    /// Returns the reading of the wall clock, as the time since the Unix epoch.
    pub(super) fn wall_time(&self, true_time: u64) -> Duration {
        Duration::from_nanos(true_time).saturating_add(self.wall_lead)
    }

    /// Converts a time on the simulation's clock to the reading of this clock.
    pub fn at(&self, true_time: u64) -> Instant {
        let passed = i128::from(true_time.saturating_sub(self.true_time));
        let local = passed * (MILLION + i128::from(self.rate)) / MILLION;
        Instant::from_nanos(self.local.saturating_add(u64::try_from(local).unwrap_or(u64::MAX)))
    }

    /// Returns the earliest simulation time at which this clock reaches `local`.
    ///
    /// The result is never earlier than the last jump or change of rate.
    pub fn simulation_time_at(&self, local: Instant) -> u64 {
        let ahead = i128::from(local.nanos().saturating_sub(self.local));
        let rate = MILLION + i128::from(self.rate);
        let passed = (ahead * MILLION + rate - 1) / rate;
        self.true_time.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Sets the drift to `rate` parts per million, starting at `true_time`.
    pub fn set_rate(&mut self, true_time: u64, rate: i64) {
        self.local = self.at(true_time).nanos();
        self.true_time = true_time;
        self.rate = rate;
    }

    /// Moves the clock and the wall clock forward by `duration`.
    pub fn jump(&mut self, true_time: u64, duration: Duration) {
        self.local = self.at(true_time).after(duration).nanos();
        self.wall_lead = self.wall_lead.saturating_add(duration);
        self.true_time = true_time;
    }
}

/// Converts a reading of a simulated clock to a `std::time::Instant`.
///
/// Only the difference between two results is meaningful. The absolute value differs between
/// processes, so a simulation must not depend on it.
#[expect(
    clippy::disallowed_methods,
    reason = "reads the clock once, as an arbitrary origin of the simulated time"
)]
pub(super) fn system_time(at: Instant) -> std::time::Instant {
    static ZERO: OnceLock<std::time::Instant> = OnceLock::new();
    let zero = *ZERO.get_or_init(std::time::Instant::now);
    zero.checked_add(Duration::from_nanos(at.nanos())).unwrap_or(zero)
}
