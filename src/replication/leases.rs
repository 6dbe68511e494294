//! How the replicated leases concern this member: its lease clock, and the leases of its sessions.
//!
//! `lease_clock.rs` advances the lease clock, and `agent/leases.rs` renews the managed leases. The
//! leases themselves are part of the state machine.

use std::time::Duration;

use super::Replica;
use super::apply::ApplyHandler;
use crate::ids::{LeaseId, Term};
use crate::managed_lease::{LeaseInfo, ManagedLease};
use crate::state_machine::CommandResponse;
use crate::state_machine::lease::LeaseFilter;

impl Replica {
    /// Returns the state of a lease, or `None` if the filter lets no such lease pass.
    pub fn lease_info(&self, id: LeaseId, filter: &LeaseFilter) -> Option<LeaseInfo> {
        let leases = self.machine.leases();
        let lease = leases.find(id, filter)?;
        let elapsed = lease.until.map_or(0, |_| self.lease_clock.millis_since_applied(self.cx.now));
        Some(LeaseInfo {
            granted_ttl: Duration::from_millis(lease.ttl),
            remaining_ttl: Duration::from_millis(leases.remaining(lease).saturating_sub(elapsed)),
        })
    }

    /// Starts the lease clock of a new leader once it has applied an entry of its own term.
    pub(super) fn start_lease_clock(&mut self) {
        let Self { cx, machine, .. } = self;
        if cx.is_leader() && cx.is_open && machine.applied().1 == cx.role.term {
            self.lease_clock.start(cx.role.term, machine.leases());
        }
    }

    /// Updates the lease clock and the managed leases after a snapshot was installed.
    pub(super) fn on_leases_replaced(&mut self) {
        self.lease_clock.on_state_replaced(self.cx.now);
        // A lease with the same id but another grant index is a different lease.
        let grant_index = |lease| self.machine.leases().get(lease).map(|it| it.granted_at);
        let is_gone =
            |lease: &ManagedLease| grant_index(lease.lease()) != Some(lease.id().grant_index);
        self.leases.end_where(&mut self.cx, is_gone);
    }
}

impl ApplyHandler<'_> {
    /// Updates the lease clock and the managed leases after an entry of `term` was applied.
    pub(super) fn update_leases(&mut self, term: Term, response: &CommandResponse) {
        let ended = match response {
            CommandResponse::Ticked { expired } => {
                self.lease_clock.on_applied(self.cx.now, term);
                &expired[..]
            }
            CommandResponse::Revoked { lease, .. } => std::slice::from_ref(lease),
            _ => return,
        };
        // A repeated revocation returns the response of the first one. Since then, the id may have
        // been granted to another lease, which must not end.
        let is_gone = |id: &&LeaseId| self.machine.leases().get(**id).is_none();
        for id in ended.iter().filter(is_gone) {
            self.leases.on_lease_ended(self.cx, *id);
        }
    }
}
