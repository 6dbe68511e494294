//! The monotonic clock, which nodes and clients alike use for their timeouts and deadlines.
//!
//! Each node and each client starts its own clock, so an [`Instant`] is meaningful only to the node
//! or client that created it. No other code reads the system's monotonic clock.

use std::time::Duration;

use crate::base::time::{Instant, nanos};

/// A monotonic clock that counts from its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MonotonicClock(std::time::Instant);

impl MonotonicClock {
    #[expect(clippy::disallowed_methods, reason = "the only place that reads the clock")]
    pub(crate) fn start() -> Self {
        Self(std::time::Instant::now())
    }

    pub(crate) fn now(&self) -> Instant {
        self.local_time(Self::start().0)
    }

    /// Converts a `std::time::Instant` to this clock's `Instant`.
    pub(crate) fn local_time(&self, at: std::time::Instant) -> Instant {
        Instant::from_nanos(nanos(at.saturating_duration_since(self.0)))
    }

    /// Converts this clock's `Instant` to a `std::time::Instant`.
    ///
    /// Returns the time of this clock's creation if the system cannot represent the result.
    pub(crate) fn system_time(&self, at: Instant) -> std::time::Instant {
        self.0.checked_add(Duration::from_nanos(at.nanos())).unwrap_or(self.0)
    }
}
