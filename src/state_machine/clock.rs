//! The lease clock: the replicated time by which leases expire and jobs become due.
//!
//! The clock advances only when a *tick* is applied: an entry in which the leader states how much
//! time has passed since the previous tick. No member's own clock decides anything. So a deadline
//! passes at the same log position on all members, a new leader continues from the current time,
//! and a deposed leader can expire nothing, since its ticks are never committed. Without a quorum,
//! no deadline passes, but the first tick afterwards counts a limited part of the outage
//! (`cluster/replication/lease_clock.rs`).
//!
//! The clock counts whole milliseconds, but a TTL or a delay can start in the middle of a
//! millisecond. To keep it from ending early, a deadline counts as passed only when the clock is
//! greater than the deadline.
//!
//! The leader puts a tick before each command that reads the clock, in the same batch. So a TTL or
//! a delay counts from the moment when the leader accepted the command, not from the previous tick.
//! A new leader cannot do this at first: it does not know the latest tick until it has applied all
//! entries of earlier terms. Until its first tick, the clock is not
//! [current](LeaseClock::is_current).

use crate::base::codec::impl_encode;
use crate::base::ids::Term;

/// The value at which the clock stops: about 146 million years. Adding a TTL or a delay to it
/// cannot overflow.
pub(super) const MAX_CLOCK_MS: u64 = 1 << 62;

/// The replicated time by which leases expire and jobs become due. Neither field ever decreases.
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

    /// Returns whether a tick from the leader of `term` has been applied. From then on, the leader
    /// puts a tick before each command that reads the clock, so the clock is up to date.
    pub fn is_current(&self, term: Term) -> bool {
        term <= self.last_tick_term
    }
}

/// The part of the state from which the leader decides when to propose the next tick.
#[derive(Clone, Copy, Debug)]
pub struct TickDemand {
    pub clock: LeaseClock,
    /// Whether there is a lease or a job. A job needs the clock even without a deadline, for its
    /// age.
    pub is_running: bool,
    /// The time of the lease clock at which the next lease expires or the next job is due.
    pub next_due: Option<u64>,
}
