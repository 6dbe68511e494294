//! A send window: a limit on the work in flight. The limit adapts to the receiver's speed.

use std::time::Duration;

use crate::base::time::{Instant, timeouts};

/// Limits the work in flight to about the amount that was both sent and delivered recently.
///
/// "Recently" means within the last half of an election timeout.
///
/// Urgent work therefore waits less than half an election timeout for earlier work, even on a slow
/// link or disk. With a fast receiver, the window doubles with each round trip, like the slow start
/// of TCP.
///
/// A delivery enlarges the window only if the work was sent recently. Acknowledgements can wait in
/// a queue and then arrive together. Counting them all would make a slow link look fast.
#[derive(Debug)]
pub struct SendWindow {
    min: usize,
    max: usize,
    in_flight: usize,
    /// The work sent in the current period, which lasts a quarter of an election timeout.
    sent_now: usize,
    /// The work sent in the previous period.
    sent_before: usize,
    /// The start of the current period.
    since: Instant,
}

impl SendWindow {
    pub fn new(min: usize, max: usize) -> Self {
        Self { min, max, in_flight: 0, sent_now: 0, sent_before: 0, since: Instant::default() }
    }

    /// Returns how much more work may be sent now.
    pub fn room(&self) -> usize {
        // Estimate how much recently sent work was delivered. Delivery is roughly in order, so the
        // work in flight is the newest.
        let delivered =
            self.sent_now.saturating_add(self.sent_before).saturating_sub(self.in_flight);
        self.min.saturating_add(delivered).min(self.max).saturating_sub(self.in_flight)
    }

    pub fn on_sent(&mut self, amount: usize) {
        self.sent_now = self.sent_now.saturating_add(amount);
        self.in_flight = self.in_flight.saturating_add(amount);
    }

    pub fn on_delivered(&mut self, amount: usize) {
        self.in_flight = self.in_flight.saturating_sub(amount);
    }

    /// Removes failed work from the window. Unlike a delivery, it does not enlarge the window.
    pub fn on_failed(&mut self, amount: usize) {
        self.on_delivered(amount);
        self.sent_now = self.sent_now.saturating_sub(amount);
        self.sent_before = self.sent_before.saturating_sub(amount);
    }

    /// Starts a new period if the current one is over, so that older work no longer counts.
    pub fn advance(&mut self, now: Instant, election_timeout: Duration) {
        let age = now.since(self.since);
        if age >= timeouts::SEND_PERIOD.of(election_timeout) {
            let is_recent = age < timeouts::SEND_PERIOD.times(2).of(election_timeout);
            self.sent_before = if is_recent { self.sent_now } else { 0 };
            self.sent_now = 0;
            self.since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prompt_deliveries_enlarge_the_window() {
        for (round_trip_millis, expected) in [(1, [20, 40, 80, 99]), (600, [10; 4])] {
            let mut window = SendWindow::new(10, 99);
            let mut now = Instant::default();
            let sizes = [(); 4].map(|()| {
                let amount = window.room();
                window.on_sent(amount);
                now = now.after(Duration::from_millis(round_trip_millis));
                window.advance(now, Duration::from_secs(1));
                window.on_delivered(amount);
                window.room()
            });
            assert_eq!(sizes, expected);
        }
    }
}
