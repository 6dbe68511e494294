//! Distinguishes a lost envelope from a large one that is still crossing a slow link.

use std::time::Duration;

use super::context::Context;
use crate::base::time::{Instant, timeouts};

/// The timeout of a transfer in which each step waits for a large envelope.
///
/// With a fixed timeout, a slow link would fill with copies. Each step would wait for the copies of
/// the step before it, and so cause even more of them. Like the retransmission timer of TCP
/// (RFC 6298), this timeout follows the duration of the steps, and doubles after each expiry.
#[derive(Debug)]
pub struct LossTimer {
    min: Duration,
    timeout: Duration,
    step_started_at: Instant,
    /// The start of the current timeout.
    since: Instant,
}

impl LossTimer {
    /// Creates a running timer whose timeout is at least `min`.
    pub fn new(now: Instant, min: Duration) -> Self {
        Self { min, timeout: min, step_started_at: now, since: now }
    }

    /// Records that the wait for an envelope begins.
    pub fn start_step(&mut self, now: Instant) {
        self.step_started_at = now;
        self.since = now;
    }

    /// Records that the envelope has arrived, and starts the next step.
    pub fn finish_step(&mut self, cx: &Context) {
        self.set_timeout(cx, cx.now.since(self.step_started_at) * 2);
        self.start_step(cx.now);
    }

    /// Restarts the timeout, because the envelope may still be queued after one that has arrived.
    pub fn postpone(&mut self, now: Instant) {
        self.since = now;
    }

    /// Returns whether the envelope counts as lost. If so, starts a timeout of twice the length.
    pub fn expire(&mut self, cx: &Context) -> bool {
        let is_lost = cx.now.since(self.since) >= self.timeout;
        if is_lost {
            self.set_timeout(cx, self.timeout * 2);
            self.since = cx.now;
        }
        is_lost
    }

    fn set_timeout(&mut self, cx: &Context, timeout: Duration) {
        self.timeout = timeout.min(timeouts::MAX_RESEND.of(cx.settings.election)).max(self.min);
    }
}
