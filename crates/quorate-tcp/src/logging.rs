//! Logging that survives a panic of the `tracing` subscriber, and rate limits for repeated events.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How many reasons [`LoggedReasons`] remembers.
const MAX_REASONS: usize = 32;

/// How many reasons [`RecentReasons`] remembers.
const MAX_RECENT_REASONS: usize = 128;

/// How many events a [`LogRateLimit`] allows in each [`LOG_INTERVAL`].
const MAX_EVENTS: u32 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Calls `event`, which logs an event, and ignores a panic.
///
/// The subscriber is code of the application. Its panic must not end a task of the transport.
pub(crate) fn log_event(event: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(event));
}

/// A rate limit of ten log events a minute, for events that unauthenticated peers can trigger. It
/// keeps them from flooding the log.
#[derive(Debug, Default)]
pub struct LogRateLimit(Mutex<LogInterval>);

#[derive(Debug, Default)]
struct LogInterval {
    /// `None` before the first event.
    ends_at: Option<Instant>,
    events: u32,
}

impl LogRateLimit {
    /// Counts an event, and returns whether it may be logged.
    pub fn allows_event(&self) -> bool {
        let now = Instant::now();
        let mut interval = self.0.lock();
        if interval.ends_at.is_none_or(|ends_at| ends_at <= now) {
            *interval = LogInterval { ends_at: Some(now + LOG_INTERVAL), events: 0 };
        }
        interval.events = interval.events.saturating_add(1);
        interval.events <= MAX_EVENTS
    }
}

/// The reasons that were already logged for an ongoing failure. Several are kept, because repeated
/// attempts can alternate between reasons.
#[derive(Debug, Default)]
pub(crate) struct LoggedReasons(VecDeque<String>);

impl LoggedReasons {
    /// Remembers a reason, and returns whether it is new.
    pub(crate) fn insert(&mut self, reason: &str) -> bool {
        if self.0.iter().any(|logged| logged == reason) {
            return false;
        }
        self.0.truncate(MAX_REASONS - 1);
        self.0.push_front(reason.to_owned());
        true
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Suppresses repeated log events for failures that unknown peers can cause. No success marks the
/// end of such a failure, so the reasons expire by time.
///
/// A reason is logged once, and again only after it has not occurred for [`LOG_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct RecentReasons {
    /// The logged reasons, the most recent occurrence first.
    logged: Mutex<VecDeque<RecentReason>>,
    limit: LogRateLimit,
}

#[derive(Debug)]
struct RecentReason {
    text: String,
    occurred_at: Instant,
}

impl RecentReasons {
    /// Records a failure. Returns true if its reason is new and the [`LogRateLimit`] allows it.
    pub(crate) fn allows_event(&self, reason: &str) -> bool {
        let now = Instant::now();
        let mut logged = self.logged.lock();
        logged.retain(|recent| now < recent.occurred_at + LOG_INTERVAL);
        let known = logged.iter().position(|recent| recent.text == reason);
        if let Some(position) = known {
            logged.remove(position);
        }
        let is_new = known.is_none();
        if is_new && !self.limit.allows_event() {
            return false;
        }
        logged.truncate(MAX_RECENT_REASONS - 1);
        logged.push_front(RecentReason { text: reason.to_owned(), occurred_at: now });
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ten_events_are_logged_in_a_minute() {
        let limit = LogRateLimit::default();
        let count_allowed = || (0..100).filter(|_| limit.allows_event()).count();
        assert_eq!(count_allowed(), 10);
        tokio::time::advance(Duration::from_secs(59)).await;
        assert_eq!(count_allowed(), 0);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(count_allowed(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn each_reason_is_logged_once_while_it_lasts_even_if_it_exceeds_the_limit_at_first() {
        let reasons = RecentReasons::default();
        let mut counts = Vec::new();
        for pause in [40, 40, 40, 60, 0] {
            counts.push((0..12).filter(|number| reasons.allows_event(&number.to_string())).count());
            tokio::time::advance(Duration::from_secs(pause)).await;
        }
        assert_eq!(counts, [10, 0, 2, 0, 10]);
    }
}
