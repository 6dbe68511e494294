//! A limit on the work in flight that follows the speed of the receiver.

use std::time::Duration;

use crate::time::Instant;

/// Allows as much work in flight as was delivered in the last half of an election timeout.
///
/// Urgent work therefore waits about half an election timeout for earlier work, even on a slow link
/// or disk. On a fast one, the window doubles with each round trip, like the slow start of TCP.
#[derive(Debug)]
pub struct SendWindow {
    min: usize,
    max: usize,
    /// What was delivered in the current and in the previous quarter of an election timeout.
    delivered: [usize; 2],
    since: Instant,
}

impl SendWindow {
    pub fn new(min: usize, max: usize) -> Self {
        Self { min, max, delivered: [0; 2], since: Instant::default() }
    }

    pub fn size(&self) -> usize {
        self.delivered.into_iter().fold(self.min, usize::saturating_add).min(self.max)
    }

    pub fn on_delivered(&mut self, amount: usize) {
        self.delivered[0] = self.delivered[0].saturating_add(amount);
    }

    /// Forgets the deliveries that are too old.
    pub fn advance(&mut self, now: Instant, election_timeout: Duration) {
        let age = now.since(self.since);
        if age >= election_timeout / 4 {
            let previous = if age < election_timeout / 2 { self.delivered[0] } else { 0 };
            (self.delivered, self.since) = ([0, previous], now);
        }
    }
}
