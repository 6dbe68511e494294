//! The simulated clock of a node. It reads the time from `sync/time.rs`.

use crate::sync::time;
use crate::time::Instant;

/// Replaces the clock in `src/node/clock.rs`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeClock(());

impl NodeClock {
    pub(crate) fn start() -> Self {
        Self(())
    }

    #[expect(clippy::unused_self, reason = "has the same signature as the original")]
    pub(crate) fn now(&self) -> Instant {
        time::read()
    }

    /// Converts a simulated time to a system time. Only differences between results are meaningful.
    #[expect(clippy::unused_self, reason = "has the same signature as the original")]
    pub(crate) fn system_time(&self, at: Instant) -> std::time::Instant {
        static ZERO: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
        let zero = *ZERO.get_or_init(std::time::Instant::now);
        zero.checked_add(std::time::Duration::from_nanos(at.nanos())).unwrap_or(zero)
    }
}
