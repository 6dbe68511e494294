//! The leader's part of the replicated lease clock, by which leases expire and jobs become due.
//!
//! Only the leader advances the clock, by ticks that it appends to its own log. A tick contains the
//! time since the previous tick, as measured by the leader's own clock. Ticks from other members
//! are rejected.
//!
//! ```text
//!   leader A    tick +300  grant 7     tick +4000  renew 7       fails
//!   follower B     applied here           applied here ──────────────── B leads ─ tick +2500
//!                                                   └ time since then ───────────┘
//! ```
//!
//! A new leader measures from the moment at which it applied the last tick. It never counts too
//! much time, because it applied that tick after the old leader had proposed it. It may count too
//! little, and leases then last longer than their TTL. Three periods are not counted:
//! - The time between the proposal of the last tick and its application on the new leader. It is
//!   usually short. If the old leader failed while the tick was in flight, it is the duration of
//!   the election. If the new leader was restarted or has installed a snapshot since that tick, it
//!   can be up to [`timeouts::LEASE_TICK`] plus the duration of the election.
//! - The part of a period without ticks that exceeds the maximum of one tick
//!   ([`timeouts::MAX_LEASE_ADVANCE`]). Without this maximum, a leader that continues after an
//!   hour's stop would end all leases at once.
//! - The part of an outage (`outage.rs`) that would leave a lease with a registration, a job or a
//!   key of the application less than [`timeouts::OUTAGE_GRACE`]. Its holder could not renew it,
//!   and needs that time to return. A leader that outlasts the outage omits this part too.
//!
//! Omitted time is never counted later, because that would shorten the leases that were renewed
//! meanwhile. An orderly change of the leader omits almost nothing, because a leader proposes a
//! tick before it hands over, and a member requests a tick before it closes.
//!
//! Between two ticks, each member estimates the clock for reads, such as the time to live of a
//! lease. It omits the same part of an outage as the leader will. No tick depends on the estimate.
//!
//! Invariants:
//! * A leader proposes ticks only after it has applied all entries from before its term. Otherwise
//!   it would count the time of an unapplied tick again.
//! * If a leader that proposes ticks proposes a command that reads the clock, the batch of entries
//!   starts with a tick.
//! * Without leases and without jobs, no periodic ticks are proposed.
//! * A periodic tick is proposed only when no other tick is in flight.

use std::time::Duration;

use super::outage::OutageDetector;
use crate::base::ids::{Index, Term};
use crate::base::time::{Instant, timeouts, whole_millis};
use crate::state_machine::{StateMachine, TickDemand};

/// The state that decides when to propose a tick. See the module documentation.
#[derive(Debug)]
pub struct LeaseTicker {
    election: Duration,
    /// When the last tick was applied on this member, or the state was opened or replaced.
    applied_at: Instant,
    /// How much of the time since `applied_at` the next tick is expected to count at most, or
    /// `None` if it is expected to omit no outage.
    expected_limit: Option<Duration>,
    /// The leader's view of the lease clock. `Some` only while this member leads and has applied an
    /// entry of its own term.
    leader_clock: Option<LeaderClock>,
    /// When periodic ticks may be proposed again, after the log has rejected a proposal.
    retry_at: Instant,
    graced_expiry: GracedExpiry,
    pub(super) outages: OutageDetector,
}

/// The lease clock of a leader, as it will be when all proposed ticks are applied.
#[derive(Clone, Copy, Debug)]
struct LeaderClock {
    term: Term,
    clock: u64,
    /// The local time at which the lease clock has the value `clock`.
    at: Instant,
    /// The number of ticks of this term that are not applied yet.
    in_flight: u32,
    /// The time up to which this leader has decided how much of an outage counts.
    decided_until: Instant,
    /// Whether a lease had a grace at that decision, and no tick was proposed since.
    owes_tick: bool,
}

/// The result of a scan of the leases, which a member would otherwise repeat in an outage.
#[derive(Clone, Copy, Debug, Default)]
struct GracedExpiry {
    /// The applied index of the scanned state.
    applied: Index,
    first: Option<u64>,
}

impl GracedExpiry {
    /// Returns the result of `scan` for the state at the index `applied`.
    fn get(&mut self, applied: Index, scan: impl FnOnce() -> Option<u64>) -> Option<u64> {
        if self.applied != applied {
            *self = Self { applied, first: scan() };
        }
        self.first
    }
}

/// Returns how far the lease clock can advance from `clock`, and leave its grace to a lease that
/// lasts `until` then.
fn countable_time(clock: u64, until: u64, election: Duration) -> Duration {
    let remaining = Duration::from_millis(until.saturating_sub(clock));
    remaining.saturating_sub(timeouts::OUTAGE_GRACE.of(election))
}

impl LeaseTicker {
    pub fn new(now: Instant, election: Duration) -> Self {
        Self {
            election,
            applied_at: now,
            expected_limit: None,
            leader_clock: None,
            retry_at: Instant::default(),
            graced_expiry: GracedExpiry::default(),
            outages: OutageDetector::new(now, election),
        }
    }

    /// Records that this member has applied a tick entry that was proposed in `term`.
    pub fn on_applied(&mut self, now: Instant, term: Term) {
        self.applied_at = now;
        self.expected_limit = None;
        self.outages.on_tick_applied(now);
        if let Some(leader_clock) = self.leader_clock.as_mut().filter(|clock| clock.term == term) {
            leader_clock.in_flight =
                leader_clock.in_flight.checked_sub(1).expect("this leader proposed the tick");
        }
    }

    /// Treats `now` as the time of the last tick, because a snapshot does not contain that time.
    pub fn on_state_replaced(&mut self, now: Instant) {
        self.applied_at = now;
        self.expected_limit = None;
    }

    /// Stops the ticks after this member has lost the leadership, or the term has changed.
    pub fn stop(&mut self) {
        self.leader_clock = None;
    }

    /// Starts the ticks of a leader that has applied everything from before its term.
    pub fn start(&mut self, now: Instant, term: Term, demand: &TickDemand) {
        if self.leader_clock.is_some() {
            return;
        }
        self.outages.on_elected(now);
        self.leader_clock = Some(LeaderClock {
            term,
            clock: demand.clock.now,
            at: self.applied_at,
            in_flight: 0,
            decided_until: self.applied_at,
            owes_tick: false,
        });
    }

    /// Omits as much of the latest outage as the grace needs. Call this before each proposal: a
    /// tick that is proposed during an outage can commit after it.
    ///
    /// `first_graced_expiry` returns the last millisecond of the first lease that has a grace, in
    /// the state at the index `applied`.
    pub fn omit_outage(
        &mut self,
        now: Instant,
        applied: Index,
        first_graced_expiry: impl FnOnce() -> Option<u64>,
    ) {
        let Some(leader_clock) = &mut self.leader_clock else { return };
        self.outages.check(now);
        let outage = self.outages.latest();
        let undecided = outage.until.since(outage.since.max(leader_clock.decided_until));
        if undecided.is_zero() {
            return;
        }
        leader_clock.decided_until = outage.until;

        let first = self.graced_expiry.get(applied, first_graced_expiry);
        // An outage needs its own tick only if a lease has a grace. Only one tick is in flight,
        // so a needless one would delay the tick that ends the leases.
        leader_clock.owes_tick = first.is_some();
        let Some(until) = first else { return };
        let countable = countable_time(leader_clock.clock, until, self.election);
        let excess = outage.until.since(leader_clock.at).saturating_sub(countable);
        leader_clock.at = leader_clock.at.after(excess.min(undecided));
    }

    /// Predicts how much of the latest outage the next tick of the leader of `term` omits.
    ///
    /// That tick follows an outage immediately. If a quorum works for a while without it, only this
    /// member was cut off or frozen, and the leader omits nothing.
    pub fn predict_omission(&mut self, term: Term, machine: &StateMachine) {
        self.expected_limit = None;
        let clock = machine.leases().clock();
        let is_tick_due = self.outages.awaits_tick() || !clock.is_current(term);
        if !is_tick_due || self.outages.has_stable_quorum() {
            return;
        }
        let first = self.graced_expiry.get(machine.applied().0, || machine.first_graced_expiry());
        let Some(until) = first else { return };
        let before_outage = self.outages.latest().since.since(self.applied_at);
        self.expected_limit =
            Some(countable_time(clock.now, until, self.election).max(before_outage));
    }

    /// Returns how many milliseconds to advance the lease clock before the next batch of entries.
    ///
    /// `None` if no tick is due and the batch does not read the clock, or if this member
    /// may not propose ticks.
    pub fn advance_for_batch(
        &self,
        now: Instant,
        demand: &TickDemand,
        reads_clock: bool,
    ) -> Option<u64> {
        let leader_clock = self.leader_clock?;
        if !reads_clock && self.next_due(demand).is_none_or(|due| now < due) {
            return None;
        }
        Some(whole_millis(now.since(leader_clock.at).min(self.max_advance())))
    }

    /// Returns when the next periodic tick is due, if nothing changes before.
    pub fn next_due(&self, demand: &TickDemand) -> Option<Instant> {
        let leader_clock = self
            .leader_clock
            .filter(|leader_clock| leader_clock.in_flight == 0 && demand.is_running)?;
        let at = if demand.clock.is_current(leader_clock.term) && !leader_clock.owes_tick {
            let periodic = leader_clock.at.after(timeouts::LEASE_TICK.of(self.election));
            demand.next_due.map_or(periodic, |due| {
                let remaining = Duration::from_millis(due.saturating_sub(leader_clock.clock));
                leader_clock.at.after(remaining).min(periodic)
            })
        } else {
            // The first tick of a term is due at once. Leases may already have been granted or
            // renewed in this term, and this tick starts their TTL. The first tick after an outage
            // is due too, because it tells the other members how much of the outage counts. Its
            // commit also shows whether the cluster is fast again.
            leader_clock.at
        };
        Some(at.max(self.retry_at))
    }

    fn max_advance(&self) -> Duration {
        timeouts::MAX_LEASE_ADVANCE.of(self.election)
    }

    /// Records that the log accepted a tick.
    pub fn on_proposed(&mut self, now: Instant, advance: u64) {
        let max_advance = self.max_advance();
        let Some(leader_clock) = &mut self.leader_clock else { return };
        // Advance `at` by whole milliseconds, so that the remaining fraction goes into the next
        // tick. If the advance was capped, skip to `now`, so that the excess time is never counted.
        let is_capped = now.since(leader_clock.at) > max_advance;
        leader_clock.at =
            if is_capped { now } else { leader_clock.at.after(Duration::from_millis(advance)) };
        leader_clock.clock =
            leader_clock.clock.checked_add(advance).expect("the state machine limits the clock");
        leader_clock.in_flight += 1;
        leader_clock.owes_tick = false;
    }

    /// Records that the log rejected a batch. Periodic ticks continue at `retry_at`.
    pub fn on_rejected(&mut self, retry_at: Instant) {
        self.retry_at = retry_at;
    }

    /// Returns how many milliseconds since the last applied tick the next tick should count.
    pub fn millis_since_applied(&self, now: Instant) -> u64 {
        let elapsed = now.since(self.applied_at).min(self.max_advance());
        whole_millis(self.expected_limit.map_or(elapsed, |limit| elapsed.min(limit)))
    }
}

#[cfg(test)]
mod tests;
