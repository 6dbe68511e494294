//! Logs events although the `tracing` subscriber may panic, and logs a repeated failure only once.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// How many reasons [`LoggedReasons`] remembers.
const MAX_REASONS: usize = 32;

/// Calls `event`, which logs an event, and ignores a panic.
///
/// The subscriber is code of the application. Its panic must not end a task of the transport.
pub(crate) fn log_event(event: impl FnOnce()) {
    drop(catch_unwind(AssertUnwindSafe(event)));
}

/// The logged reasons of a failure that continues. Attempts can alternate between several reasons.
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
