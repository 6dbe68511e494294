//! The lease clock: the replicated time by which leases expire and jobs become due.
//!
//! The clock advances only when a *tick* is applied: an entry in which the leader states how much
//! time has passed since the previous tick. No member's own clock decides anything. So a deadline
//! passes at the same log position on all members, a new leader continues from the current time,
//! and a deposed leader can expire nothing, since its ticks are never committed. Without a quorum,
//! the clock stands still.
//!
//! The clock counts whole milliseconds, but a span can start in the middle of one. So that no span
//! ends early, a deadline has passed only when the clock is beyond it.
//!
//! The leader puts a tick before each command that reads the clock, in the same batch. So a span
//! counts from the moment when the leader accepted the command, not from the previous tick. A new
//! leader cannot do this at first: it does not know the latest tick until it has applied all
//! entries of earlier terms. Until its first tick, the clock is not
//! [current](LeaseClock::is_current).

use crate::base::codec::impl_encode;
use crate::base::ids::Term;

/// The value at which the clock stops: about 146 million years. Adding a span cannot overflow.
pub(super) const MAX_CLOCK_MS: u64 = 1 << 62;

/// See the module documentation. Neither field ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseClock {
    /// In milliseconds, at most [`MAX_CLOCK_MS`].
    pub now: u64,
    pub last_tick_term: Term,
}

impl_encode!(struct LeaseClock { now, last_tick_term });

impl LeaseClock {
    pub(super) fn advance(&mut self, term: Term, millis: u64) {
        self.now = self.now.saturating_add(millis).min(MAX_CLOCK_MS);
        self.last_tick_term = self.last_tick_term.max(term);
    }

    /// Returns whether the leader of `term` has ticked, so that its commands follow their ticks.
    pub fn is_current(&self, term: Term) -> bool {
        term <= self.last_tick_term
    }
}

/// What a leader needs to know of the state to plan its ticks.
#[derive(Clone, Copy, Debug)]
pub struct TickDemand {
    pub clock: LeaseClock,
    /// Whether there is a lease, or a job with a deadline.
    pub is_running: bool,
    /// The time of the lease clock at which the next lease expires or the next job is due.
    pub next_due: Option<u64>,
}
