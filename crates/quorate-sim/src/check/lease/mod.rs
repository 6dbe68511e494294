//! Checks leases in true time: no lease may end while its holder still relies on it.
//!
//! Members are checked after each of their event-loop iterations. The first member that no longer
//! has a lease has ended it. The readings of all clocks at that moment are stored. All deadlines
//! are compared with them, also those that a holder receives later:
//!
//! ```text
//!   true time          ─────────────────────────┼─────────────►  the first member ends lease 7
//!   clock of holder 1  ──── deadline 9.003 ─────┤ 9.120          correct
//!   clock of holder 2  ─────────────────────────┤ 9.118 ─ 9.200  violation: a later deadline
//! ```
//!
//! This requires that the clocks run at the specified rates. [`Leases::loose`]
//! disables it if they do not. `workload/hold/` checks what a holder observes of its session.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::seen::{CheckResult, Checker, Clocks, MemberEvent};
use quorate::internals::{Instant, ManagedLease, Replica, deadline};
use quorate::{Index, LeaseId, NodeId, Term};

/// The leases of all clients, and the deadlines that their holders rely on.
#[derive(Debug, Default)]
pub struct Leases {
    /// Whether clocks may deviate further than deadlines allow for.
    loose: bool,
    leases: BTreeMap<LeaseId, LeaseRecord>,
    claims: Vec<Claim>,
    /// See [`outlived`](Self::outlived).
    outlived: usize,
    /// The applied index of each member at its last check.
    applied: BTreeMap<NodeId, Index>,
}

/// A lease, from its grant to its end.
#[derive(Debug)]
struct LeaseRecord {
    ttl: Duration,
    /// Every member that has applied this index has had the lease.
    from: Index,
    /// The term at this index.
    term: Term,
    /// Whether a client has revoked the lease, or may have done so.
    revoked: bool,
    ended: Option<Ended>,
}

/// The moment at which the first member ended a lease.
#[derive(Clone, Debug)]
struct Ended {
    by: NodeId,
    /// The true time.
    truth: Instant,
    /// The readings of the clocks of all members.
    clocks: BTreeMap<NodeId, Instant>,
}

/// A holder that relies on a lease.
#[derive(Debug)]
struct Claim {
    node: NodeId,
    lease: LeaseId,
    /// Set as long as the holder may receive a later deadline.
    managed: Option<Weak<ManagedLease>>,
    /// The latest deadline that the holder received, by the clock of its member.
    latest: Instant,
}

/// How long a holder relies on a lease, by the clock of its member.
#[derive(Debug)]
pub enum Until {
    /// As long as this lease is renewed.
    Kept(Weak<ManagedLease>),
    Fixed(Instant),
}

impl Claim {
    fn new(node: NodeId, lease: LeaseId, until: Until) -> Self {
        let (managed, latest) = match until {
            Until::Kept(managed) => (Some(managed), Instant::default()),
            Until::Fixed(latest) => (None, latest),
        };
        let mut claim = Self { node, lease, managed, latest };
        claim.look();
        claim
    }

    /// Updates the latest deadline. If a lease ends early, its deadline changes to a time in the
    /// past. The later deadline that the holder received before still counts.
    fn look(&mut self) {
        let Some(managed) = &self.managed else { return };
        match managed.upgrade() {
            Some(managed) => self.latest = self.latest.max(managed.deadline()),
            None => self.managed = None,
        }
    }
}

impl Leases {
    /// Sets whether clocks may deviate further than deadlines allow for. When they no longer may,
    /// the deadlines up to now are not checked.
    pub fn loose(&mut self, loose: bool) {
        self.loose = loose;
        if !loose {
            self.claims.clear();
        }
    }

    pub fn is_loose(&self) -> bool {
        self.loose
    }

    /// Records the grant of a lease, which every member that has applied `from` has had. If an
    /// ended lease had the same id, the new one replaces it.
    pub fn begin(&mut self, lease: LeaseId, ttl: Duration, from: Index, term: Term) {
        if self.leases.get(&lease).is_none_or(|it| it.ended.is_some()) {
            self.claims.retain(|claim| claim.lease != lease);
            let record = LeaseRecord { ttl, from, term, revoked: false, ended: None };
            self.leases.insert(lease, record);
        }
    }

    /// Records that a client is about to revoke the lease, or may be.
    pub fn revoking(&mut self, lease: LeaseId) {
        if let Some(record) = self.leases.get_mut(&lease).filter(|it| it.ended.is_none()) {
            record.revoked = true;
        }
    }

    /// Returns whether the lease may end before the deadline of its holder.
    pub fn is_excused(&self, lease: LeaseId) -> bool {
        self.loose || self.leases.get(&lease).is_none_or(|record| record.revoked)
    }

    /// Records that a holder at member `node` relies on the lease.
    pub fn claim(&mut self, node: NodeId, lease: LeaseId, until: Until) {
        self.claims.push(Claim::new(node, lease, until));
    }

    /// Returns whether any member has ended the lease. This includes unknown leases.
    pub fn has_ended(&self, lease: LeaseId) -> bool {
        self.leases.get(&lease).is_none_or(|record| record.ended.is_some())
    }

    /// Returns whether a member had ended the lease before this true time.
    pub fn had_ended(&self, lease: LeaseId, at: Instant) -> bool {
        let ended = self.leases.get(&lease).and_then(|record| record.ended.as_ref());
        ended.is_some_and(|ended| ended.truth < at)
    }

    /// Returns how many leases expired in a later term than that of their grant.
    pub fn outlived(&self) -> usize {
        self.outlived
    }

    /// Checks a member that has applied the log up to `applied`. `is_there` returns whether it has
    /// a lease.
    fn look(
        &mut self,
        node: NodeId,
        applied: Index,
        term: Term,
        is_there: impl Fn(LeaseId) -> bool,
        clocks: impl Fn() -> (Instant, BTreeMap<NodeId, Instant>),
    ) -> CheckResult {
        if self.applied.insert(node, applied) != Some(applied) {
            let running = self.leases.iter_mut().filter(|(_, it)| it.ended.is_none());
            for (lease, record) in running {
                if record.from <= applied && !is_there(*lease) {
                    let (truth, clocks) = clocks();
                    self.outlived += usize::from(!record.revoked && record.term < term);
                    record.ended = Some(Ended { by: node, truth, clocks });
                }
            }
        }
        self.check_deadlines()
    }

    /// Compares all deadlines with the ends of their leases.
    fn check_deadlines(&mut self) -> CheckResult {
        self.claims.iter_mut().for_each(Claim::look);
        for claim in &self.claims {
            let Some(record) = self.leases.get(&claim.lease) else { continue };
            let Some(ended) = &record.ended else { continue };
            let Some(at) = ended.clocks.get(&claim.node).copied() else { continue };
            let (Claim { node, lease, latest, .. }, Ended { by, truth, .. }) = (claim, ended);
            let (latest, truth) = (*latest, Duration::from_nanos(truth.nanos()));
            let over = latest.since(at);
            if latest > at && !record.revoked && !self.loose {
                return Err(format!(
                    "LSE-11: lease {lease} was ended by member {by} at {truth:?}, {over:?} before \
                     the deadline of its holder at member {node}"
                ));
            }
            if latest > deadline(at, record.ttl) {
                return Err(format!(
                    "LSE-13: lease {lease} was ended by member {by} at {truth:?}, but renewed \
                     after that for its holder at member {node}, for {over:?}"
                ));
            }
        }
        // Keep only the claims whose result can still change.
        let leases = &self.leases;
        let may_change = |it: &Claim| {
            it.managed.is_some() || leases.get(&it.lease).is_some_and(|lease| lease.ended.is_none())
        };
        self.claims.retain(may_change);
        Ok(())
    }
}

/// The checker that observes when members end leases.
pub struct LeaseChecker(pub Arc<Mutex<Leases>>);

impl LeaseChecker {
    fn turned(&self, node: NodeId, replica: &Replica, clocks: Clocks<'_>) -> CheckResult {
        let leases = replica.machine().leases();
        let (applied, term) = replica.machine().applied();
        let all = || (clocks.truth(), clocks.all().collect());
        // An expired lease may be deleted later, but can no longer be used.
        let is_there = |lease| leases.get(lease).is_some_and(|lease| leases.is_alive(lease));
        self.0.lock().look(node, applied, term, is_there, all)
    }
}

impl Checker for LeaseChecker {
    fn name(&self) -> &'static str {
        "leases"
    }

    fn see(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckResult {
        match event {
            MemberEvent::Opened { node, replica } | MemberEvent::Turned { node, replica } => {
                self.turned(*node, replica, clocks)
            }
            MemberEvent::Durable { .. } | MemberEvent::Ended { .. } => Ok(()),
        }
    }
}
