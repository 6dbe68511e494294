//! Time as the core sees it: a number that the node or the simulator passes in.

pub mod phase;
pub mod timeouts;

use std::time::Duration;

/// A point in time, in nanoseconds since an arbitrary start.
///
/// The core never reads a clock. The node reads its clock once for each batch of inputs, and the
/// simulator computes the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(u64);

impl Instant {
    /// Creates the instant `nanos` nanoseconds after the start.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the start.
    pub const fn nanos(self) -> u64 {
        self.0
    }

    /// Returns this instant plus `span`, or the last possible instant if the sum overflows.
    pub fn after(self, span: Duration) -> Self {
        Self(self.0.saturating_add(nanos(span)))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later than this instant.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Converts a duration to nanoseconds. The result saturates at `u64::MAX`, which is about 584
/// years.
pub fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a duration to milliseconds. The result is rounded down, and saturates at `u64::MAX`.
pub fn whole_millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saturates_at_both_ends() {
        let end = Instant::from_nanos(u64::MAX);
        assert_eq!(end.after(Duration::MAX), end);
        assert_eq!(Instant::default().since(end), Duration::ZERO);
        assert_eq!(end.since(Instant::from_nanos(u64::MAX - 5)), Duration::from_nanos(5));
    }
}
