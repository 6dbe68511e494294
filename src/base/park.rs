//! Blocks a caller's thread until it is woken or its deadline has passed.
//!
//! This code is not in `clock.rs`, because the thread tests replace that file and keep this one.

use std::time::Duration;

use super::clock::MonotonicClock;
use crate::base::sync::thread;
use crate::base::time::Instant;

impl MonotonicClock {
    /// Implements [`Scheduler::park`](crate::requests::Scheduler::park).
    pub(crate) fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        while !is_woken() {
            match deadline.map(|deadline| deadline.since(self.now())) {
                None => thread::park(),
                Some(Duration::ZERO) => return false,
                Some(span) => thread::park_timeout(span),
            }
        }
        true
    }
}
