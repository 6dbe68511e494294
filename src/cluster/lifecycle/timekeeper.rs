//! The clock of the Raft ticks.

use std::time::Duration;

use crate::base::time::{Instant, timeouts};

/// A clock that counts the Raft ticks that are due: two per heartbeat interval.
///
/// After a pause (the process was stopped, or the machine slept), most of the missed ticks are
/// skipped. Otherwise this node could start an election only because of its own pause, before it
/// has processed the heartbeats that arrived meanwhile.
#[derive(Debug)]
pub struct Timekeeper {
    tick: Duration,
    /// When the next tick is due.
    pub next_tick: Instant,
    /// The maximum number of ticks that `take_due` returns at once. Together they are shorter than
    /// an election timeout.
    max_burst: u32,
}

impl Timekeeper {
    pub fn new(now: Instant, tick: Duration, election_ticks: usize) -> Self {
        let ticks = timeouts::TICK_BURST.of_ticks(election_ticks);
        let max_burst = u32::try_from(ticks).expect("consensus limits the ticks").max(1);
        Self { tick, next_tick: now.after(tick), max_burst }
    }

    /// Returns the number of ticks that became due since the last call.
    pub fn take_due(&mut self, now: Instant) -> u32 {
        let mut ticks = 0;
        while self.next_tick <= now {
            if ticks == self.max_burst {
                self.next_tick = now.after(self.tick);
                return ticks;
            }
            self.next_tick = self.next_tick.after(self.tick);
            ticks += 1;
        }
        ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_regular_and_few_after_a_long_pause() {
        let tick = Duration::from_nanos(10);
        let mut time = Timekeeper::new(Instant::default(), tick, 20);
        assert_eq!(time.take_due(Instant::from_nanos(9)), 0);
        assert_eq!(time.take_due(Instant::from_nanos(10)), 1);
        assert_eq!(time.take_due(Instant::from_nanos(35)), 2);
        let ticks = time.take_due(Instant::from_nanos(1_000_000));
        assert_eq!(ticks, 5, "a quarter of an election timeout");
        assert_eq!(time.next_tick, Instant::from_nanos(1_000_010));
    }
}
