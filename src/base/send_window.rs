//! A send window: a limit on the work in flight. The limit adapts to the receiver's speed.

use std::time::Duration;

use crate::base::time::{Instant, timeouts};

/// The number of periods whose work counts. With few long periods, the window would open and close
/// in bursts, and each burst would empty a queue of writes that are too old for their callers.
const PERIODS: usize = 8;

/// Limits the work in flight to about the amount that was both sent and delivered recently.
///
/// "Recently" means within about the last third of an election timeout.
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
    /// The work sent in each period. The current period is first.
    sent: [usize; PERIODS],
    /// The start of the current period.
    since: Instant,
}

impl SendWindow {
    pub fn new(min: usize, max: usize) -> Self {
        Self { min, max, in_flight: 0, sent: [0; PERIODS], since: Instant::default() }
    }

    /// Returns how much more work may be sent now.
    pub fn room(&self) -> usize {
        // Estimate how much recently sent work was delivered. Delivery is roughly in order, so the
        // work in flight is the newest.
        let sent = self.sent.into_iter().fold(0, usize::saturating_add);
        let delivered = sent.saturating_sub(self.in_flight);
        self.min.saturating_add(delivered).min(self.max).saturating_sub(self.in_flight)
    }

    pub fn on_sent(&mut self, amount: usize) {
        self.sent[0] = self.sent[0].saturating_add(amount);
        self.in_flight = self.in_flight.saturating_add(amount);
    }

    pub fn on_delivered(&mut self, amount: usize) {
        self.in_flight = self.in_flight.saturating_sub(amount);
    }

    /// Removes failed work from the window. Unlike a delivery, it does not enlarge the window.
    pub fn on_failed(&mut self, amount: usize) {
        self.on_delivered(amount);
        // Work ends roughly in order, so the work in flight is newer than the failed work. Work
        // that is older than all periods no longer counts anyway.
        let mut newer = self.in_flight;
        let mut rest = amount;
        for sent in &mut self.sent {
            let skipped = newer.min(*sent);
            let failed = rest.min(*sent - skipped);
            newer -= skipped;
            rest -= failed;
            *sent -= failed;
        }
    }

    /// Ends the periods that are over, so that older work no longer counts.
    pub fn advance(&mut self, now: Instant, election_timeout: Duration) {
        let period = timeouts::SEND_PERIOD.of(election_timeout);
        for _ in 0..PERIODS {
            if now.since(self.since) < period {
                return;
            }
            self.sent.rotate_right(1);
            self.sent[0] = 0;
            self.since = self.since.after(period);
        }
        self.since = now;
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

    #[test]
    fn failures_let_the_window_shrink_to_its_minimum() {
        let mut window = SendWindow::new(10, usize::MAX);
        window.on_sent(1_000);
        window.on_delivered(1_000);
        for millis in (50..=500).step_by(50) {
            let now = Instant::default().after(Duration::from_millis(millis));
            window.advance(now, Duration::from_secs(1));
            window.on_sent(1_000);
            window.on_failed(1_000);
        }
        assert_eq!(window.room(), 10);
    }

    #[test]
    fn a_steady_stream_keeps_the_window_steady() {
        let mut window = SendWindow::new(0, usize::MAX);
        let rooms = Vec::from_iter((0..2_000).map(|millis| {
            let now = Instant::default().after(Duration::from_millis(millis));
            window.advance(now, Duration::from_secs(1));
            window.on_sent(1);
            window.on_delivered(1);
            window.room()
        }));
        assert!(rooms[400..].iter().all(|room| (318..=364).contains(room)));
    }
}
