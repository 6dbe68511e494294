//! A rate limit for log events that can repeat.

use std::time::Duration;

use super::sync::Mutex;
use super::time::Instant;

/// The minimum time between two log events of one [`LogLimit`].
pub(crate) const LOG_PAUSE: Duration = Duration::from_secs(60);

/// Allows one log event a minute.
#[derive(Debug, Default)]
pub(crate) struct LogLimit(Mutex<LogLimitState>);

#[derive(Debug, Default)]
struct LogLimitState {
    last: Option<Instant>,
    hidden: u64,
}

impl LogLimit {
    pub(crate) fn allows(&self, now: Instant) -> bool {
        self.admit(now).is_some()
    }

    /// If an event may be logged now, returns the number of events hidden since the last one.
    pub(crate) fn admit(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        if state.last.is_some_and(|last| now.since(last) < LOG_PAUSE) {
            state.hidden += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.hidden))
    }

    /// Returns the number of hidden events that are not reported yet, if there are any.
    ///
    /// After the end of a burst, no further event reports them.
    pub(crate) fn take_hidden(&self) -> Option<u64> {
        Some(std::mem::take(&mut self.0.lock().hidden)).filter(|hidden| *hidden > 0)
    }
}
