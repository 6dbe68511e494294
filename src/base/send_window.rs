//! A limit on the work in flight that follows the speed of the receiver.

use std::time::Duration;

use crate::base::time::Instant;

/// Allows as much work in flight as was sent and delivered in the last half election timeout.
///
/// Urgent work therefore waits less than that for earlier work, even on a slow link or disk. On a
/// fast one, the window doubles with each round trip, like the slow start of TCP.
///
/// The delivery of older work does not count. Acknowledgements that have waited in a queue arrive
/// together, and would make a slow link look fast.
#[derive(Debug)]
pub struct SendWindow {
    min: usize,
    max: usize,
    in_flight: usize,
    /// What was sent in the current and in the previous quarter of an election timeout.
    sent: [usize; 2],
    since: Instant,
}

impl SendWindow {
    pub fn new(min: usize, max: usize) -> Self {
        Self { min, max, in_flight: 0, sent: [0; 2], since: Instant::default() }
    }

    /// Returns how much more work may be sent now.
    pub fn room(&self) -> usize {
        // Work is delivered in about the order in which it was sent.
        let delivered = self.sent[0].saturating_add(self.sent[1]).saturating_sub(self.in_flight);
        self.min.saturating_add(delivered).min(self.max).saturating_sub(self.in_flight)
    }

    pub fn on_sent(&mut self, amount: usize) {
        self.sent[0] = self.sent[0].saturating_add(amount);
        self.in_flight = self.in_flight.saturating_add(amount);
    }

    pub fn on_delivered(&mut self, amount: usize) {
        self.in_flight = self.in_flight.saturating_sub(amount);
    }

    /// Ends work that says nothing about the speed of the receiver.
    pub fn on_failed(&mut self, amount: usize) {
        self.on_delivered(amount);
        self.sent = self.sent.map(|sent| sent.saturating_sub(amount));
    }

    /// Forgets the work that was sent too long ago.
    pub fn advance(&mut self, now: Instant, election_timeout: Duration) {
        let age = now.since(self.since);
        if age >= election_timeout / 4 {
            let previous = if age < election_timeout / 2 { self.sent[0] } else { 0 };
            self.sent = [0, previous];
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
