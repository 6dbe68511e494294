//! The wall clock. Its time is a number of milliseconds since the Unix epoch.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The latest supported time: the start of the year 9999. Every platform and the calendar can
/// represent it.
pub(crate) const MAX_TIME: u64 = 253_370_764_800_000;

#[derive(Clone)]
pub(crate) struct WallClock(Arc<dyn Fn() -> SystemTime + Send + Sync>);

impl WallClock {
    pub(crate) fn new(now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    pub(crate) fn system() -> Self {
        Self::new(wall_time)
    }

    /// Returns the time, which is at most [`MAX_TIME`].
    pub(crate) fn now(&self) -> u64 {
        let since_epoch = self.0().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(MAX_TIME).min(MAX_TIME)
    }
}

#[expect(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
pub(crate) fn wall_time() -> SystemTime {
    SystemTime::now()
}

/// Returns the time of the system's wall clock, or zero if it is before the Unix epoch.
pub(crate) fn since_epoch() -> Duration {
    wall_time().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

pub(crate) fn to_system_time(time: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time.min(MAX_TIME))
}
