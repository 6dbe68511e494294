//! Checks that no lease ends while its holder still relies on it.
//!
//! The checker inspects a member after each iteration of its event loop. A lease counts as ended as
//! soon as any member has expired or revoked it. The checker stores the readings of all clocks at
//! that moment, and compares every deadline with them, including deadlines that a holder receives
//! later. "True time" is the simulation's clock:
//!
//! ```text
//!   true time          ─────────────────────────┼─────────────►  the first member ends lease 7
//!   clock of holder 1  ──── deadline 9.003 ─────┤ 9.120          correct
//!   clock of holder 2  ─────────────────────────┤ 9.118 ─ 9.200  violation: a later deadline
//! ```
//!
//! The check requires that the clocks run at the specified rates. If they do not,
//! [`Leases::set_unreliable_clocks`] disables the check. `selftest/workload/` checks what a holder
//! observes of its session.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, is_open};
use quorate::internals::{Core, Instant, ManagedLease, deadline};
use quorate::{Index, LeaseId, NodeId, Term};

/// The leases of all clients, and the deadlines that their holders rely on.
#[derive(Debug, Default)]
pub struct Leases {
    /// Whether clocks may drift more than the safety margin of a deadline covers.
    unreliable_clocks: bool,
    leases: BTreeMap<LeaseId, LeaseRecord>,
    claims: Vec<LeaseClaim>,
    /// Maps a lease to the process that it is tied to. The lease may end as soon as that process
    /// stops.
    tied: BTreeMap<LeaseId, NodeId>,
    /// See [`expired_in_later_term`](Self::expired_in_later_term).
    expired_in_later_term: usize,
    /// The applied index of each member at its last check.
    applied: BTreeMap<NodeId, Index>,
}

/// A lease, from its grant to its end.
#[derive(Debug)]
struct LeaseRecord {
    ttl: Duration,
    /// A log index at or after the grant of the lease.
    from: Index,
    /// The term of the entry at `from`.
    term: Term,
    /// Whether a client has revoked the lease, or may have done so.
    revoked: bool,
    /// Whether the holder has given up the session. The library then revokes the lease as soon as
    /// no guard and no work relies on it.
    closed: bool,
    ended: Option<LeaseEnd>,
}

/// The moment at which the first member ended a lease.
#[derive(Clone, Debug)]
struct LeaseEnd {
    by: NodeId,
    /// The time on the simulation's clock.
    true_time: Instant,
    /// The readings of the clocks of all members.
    clocks: BTreeMap<NodeId, Instant>,
}

/// A holder that relies on a lease.
#[derive(Debug)]
struct LeaseClaim {
    node: NodeId,
    lease: LeaseId,
    /// The lease that is being renewed, or `None` once the deadline can no longer be extended.
    managed: Option<Weak<ManagedLease>>,
    /// The latest deadline that the holder received, on the clock of its member.
    latest: Instant,
}

/// How long a holder relies on a lease, measured on the clock of its member.
#[derive(Debug)]
pub enum Reliance {
    /// The holder relies on the lease as long as it is renewed.
    Renewed(Weak<ManagedLease>),
    Until(Instant),
}

impl LeaseClaim {
    fn new(node: NodeId, lease: LeaseId, until: Reliance) -> Self {
        let (managed, latest) = match until {
            Reliance::Renewed(managed) => (Some(managed), Instant::default()),
            Reliance::Until(latest) => (None, latest),
        };
        let mut claim = Self { node, lease, managed, latest };
        claim.record_deadline();
        claim
    }

    /// Raises `latest` to the lease's current deadline. `latest` never decreases: if a lease ends
    /// early, its deadline moves into the past, but the holder has already relied on the old
    /// deadline.
    fn record_deadline(&mut self) {
        let Some(managed) = &self.managed else { return };
        match managed.upgrade() {
            Some(managed) => self.latest = self.latest.max(managed.deadline()),
            None => self.managed = None,
        }
    }
}

impl Leases {
    /// Sets whether clocks may drift more than the safety margin of a deadline covers. Passing
    /// `false` discards all deadlines recorded so far.
    pub fn set_unreliable_clocks(&mut self, unreliable_clocks: bool) {
        self.unreliable_clocks = unreliable_clocks;
        if !unreliable_clocks {
            self.claims.clear();
        }
    }

    pub fn has_unreliable_clocks(&self) -> bool {
        self.unreliable_clocks
    }

    /// Records a lease that was granted at or before the log index `from`. The lease replaces an
    /// ended lease with the same id.
    pub fn begin(&mut self, lease: LeaseId, ttl: Duration, from: Index, term: Term) {
        if self.leases.get(&lease).is_none_or(|record| record.ended.is_some()) {
            self.claims.retain(|claim| claim.lease != lease);
            let record =
                LeaseRecord { ttl, from, term, revoked: false, closed: false, ended: None };
            self.leases.insert(lease, record);
            // Check every member again, because the lease may have ended while its grant was on the
            // way to a client.
            self.applied.clear();
        }
    }

    /// Records `lease`, unless it is already recorded. Used for leases whose session no client can
    /// observe.
    pub fn begin_if_unknown(&mut self, lease: LeaseId, from: Index, term: Term) {
        if !self.leases.contains_key(&lease) {
            self.begin(lease, Duration::ZERO, from, term);
        }
    }

    /// Records that a client may revoke the lease from now on.
    pub fn record_revoke(&mut self, lease: LeaseId) {
        if let Some(record) = self.leases.get_mut(&lease).filter(|record| record.ended.is_none()) {
            record.revoked = true;
        }
    }

    /// Records that the holder has given up the session of the lease, but not its guards.
    pub fn record_close(&mut self, lease: LeaseId) {
        if let Some(record) = self.leases.get_mut(&lease).filter(|record| record.ended.is_none()) {
            record.closed = true;
        }
    }

    /// Records that `process` closes, and so gives up all of its sessions.
    pub fn record_close_of(&mut self, process: NodeId) {
        self.on_member_ended(process);
        let own = self.claims.iter().filter(|claim| claim.node == process);
        let sessions = own.filter(|claim| claim.managed.is_some()).map(|claim| claim.lease);
        for lease in Vec::from_iter(sessions) {
            self.record_close(lease);
        }
    }

    /// Records that `lease` may end early once `process` has stopped.
    pub fn tie(&mut self, lease: LeaseId, process: NodeId) {
        self.tied.insert(lease, process);
    }

    pub fn is_tied(&self, lease: LeaseId) -> bool {
        self.tied.contains_key(&lease)
    }

    fn on_member_ended(&mut self, node: NodeId) {
        let ended = self.tied.iter().filter(|(_, process)| **process == node);
        for lease in ended.map(|(lease, _)| *lease).collect::<Vec<_>>() {
            self.record_revoke(lease);
        }
    }

    /// Returns whether the lease may end before the deadline of a guard.
    pub fn may_end_early(&self, lease: LeaseId) -> bool {
        self.unreliable_clocks || self.leases.get(&lease).is_none_or(|record| record.revoked)
    }

    /// Records that a holder at member `node` relies on the lease.
    pub fn claim(&mut self, node: NodeId, lease: LeaseId, until: Reliance) {
        self.claims.push(LeaseClaim::new(node, lease, until));
    }

    /// Returns whether any member has ended the lease. An unknown lease counts as ended.
    pub fn has_ended(&self, lease: LeaseId) -> bool {
        self.leases.get(&lease).is_none_or(|record| record.ended.is_some())
    }

    /// Returns whether a member ended the lease before `at`, measured on the simulation's clock.
    pub fn had_ended_before(&self, lease: LeaseId, at: Instant) -> bool {
        let ended = self.leases.get(&lease).and_then(|record| record.ended.as_ref());
        ended.is_some_and(|ended| ended.true_time < at)
    }

    /// Returns the number of leases that were granted in one term and expired in a later term.
    pub fn expired_in_later_term(&self) -> usize {
        self.expired_in_later_term
    }

    /// Checks a member that has applied the log up to `applied`. `exists` returns whether the
    /// member has the given lease.
    fn observe(
        &mut self,
        node: NodeId,
        applied: Index,
        term: Term,
        exists: impl Fn(LeaseId) -> bool,
        clocks: impl Fn() -> (Instant, BTreeMap<NodeId, Instant>),
    ) -> CheckOutcome {
        if self.applied.insert(node, applied) != Some(applied) {
            let running = self.leases.iter_mut().filter(|(_, record)| record.ended.is_none());
            for (lease, record) in running {
                if record.from <= applied && !exists(*lease) {
                    let (true_time, clocks) = clocks();
                    if !record.revoked && !record.closed && record.term < term {
                        self.expired_in_later_term += 1;
                    }
                    record.ended = Some(LeaseEnd { by: node, true_time, clocks });
                }
            }
        }
        self.check_deadlines()
    }

    /// Checks that no lease ended before a deadline that its holder received.
    fn check_deadlines(&mut self) -> CheckOutcome {
        for claim in &mut self.claims {
            claim.record_deadline();
        }
        for claim in &self.claims {
            let Some(record) = self.leases.get(&claim.lease) else { continue };
            let Some(ended) = &record.ended else { continue };
            let Some(at) = ended.clocks.get(&claim.node).copied() else { continue };
            let LeaseClaim { node, lease, latest, .. } = claim;
            let LeaseEnd { by, true_time, .. } = ended;
            let latest = *latest;
            let true_time = Duration::from_nanos(true_time.nanos());
            let over = latest.since(at);
            if latest > at && !record.revoked && !record.closed && !self.unreliable_clocks {
                return Err(format!(
                    "LSE-11: lease {lease} was ended by member {by} at {true_time:?}, {over:?} \
                     before the deadline of its holder at member {node}"
                ));
            }
            if latest > deadline(at, record.ttl) {
                return Err(format!(
                    "LSE-13: lease {lease} was ended by member {by} at {true_time:?}, but renewed \
                     after that for its holder at member {node}, for {over:?}"
                ));
            }
        }

        // Keep a claim only while it can still fail the check: its deadline can be extended, or its
        // lease has not ended yet.
        let leases = &self.leases;
        let may_change = |claim: &LeaseClaim| {
            claim.managed.is_some()
                || leases.get(&claim.lease).is_some_and(|lease| lease.ended.is_none())
        };
        self.claims.retain(may_change);
        Ok(())
    }
}

/// The checker that observes when members end leases.
pub struct LeaseChecker(pub Arc<Mutex<Leases>>);

impl LeaseChecker {
    fn on_iteration(&self, node: NodeId, core: &Core, clocks: Clocks<'_>) -> CheckOutcome {
        let leases = core.machine().leases();
        let (applied, term) = core.machine().applied();
        let all = || (clocks.true_time(), clocks.all().collect());
        // Treat an expired lease as ended: it is unusable even if it is not deleted yet.
        let exists = |lease| leases.get(lease).is_some_and(|lease| leases.is_alive(lease));
        self.0.lock().observe(node, applied, term, exists, all)
    }
}

impl Checker for LeaseChecker {
    fn name(&self) -> &'static str {
        "leases"
    }

    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome {
        if let MemberEvent::Ended { node } = event {
            self.0.lock().on_member_ended(*node);
        }
        // Skip clusters that are not open: their log indexes are unrelated to the recorded leases.
        let shown = event.core().filter(|(_, core)| is_open(core));
        shown.map_or(Ok(()), |(node, core)| self.on_iteration(node, core, clocks))
    }
}
