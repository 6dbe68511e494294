//! Tracks the workers on clients that wait for the end of one of their claims.
//!
//! A worker has one such request, however many jobs it runs (`coordination/queue/claim_watch.rs`).
//! The request names a revision, so that it can be repeated on any member. A member knows when a
//! claim of a lease has last ended only from its first request for that lease on. It assumes that
//! a claim has ended just before.

use std::collections::BTreeMap;

use crate::base::ids::{LeaseId, Revision};
use crate::base::sweep::SweepThreshold;
use crate::requests::ResponseSender;
use crate::state_machine::StateMachine;

/// The leases for which a worker has asked. There are at most twice as many as live leases.
#[derive(Default)]
pub(super) struct ClaimWaiters {
    leases: BTreeMap<LeaseId, WatchedLease>,
    sweep_threshold: SweepThreshold,
    woken: Vec<ResponseSender>,
}

struct WatchedLease {
    /// No claim of the lease has ended after this revision.
    last_end: Revision,
    /// The waiting request, and the revision after which an end counts for it.
    waiter: Option<(Revision, ResponseSender)>,
}

impl ClaimWaiters {
    /// Adds a request for a lease that exists.
    pub(super) fn add(
        &mut self,
        lease: LeaseId,
        after: Revision,
        response: ResponseSender,
        machine: &StateMachine,
    ) {
        if self.sweep_threshold.is_reached(self.leases.len()) {
            self.leases.retain(|lease, _| machine.leases().get(*lease).is_some());
            self.sweep_threshold.reset(self.leases.len());
        }
        // An unfinished command can have ended claims at the next revision.
        let revision = machine.mvcc().revision();
        let last_end = if machine.has_unfinished_command() { revision.next() } else { revision };
        let watched = self.leases.entry(lease).or_insert(WatchedLease { last_end, waiter: None });
        self.woken.extend(watched.waiter.replace((after, response)).map(|(_, earlier)| earlier));
        self.woken.extend(watched.take_woken());
    }

    pub(super) fn on_end(&mut self, lease: LeaseId, revision: Revision) {
        if let Some(watched) = self.leases.get_mut(&lease) {
            watched.last_end = watched.last_end.max(revision);
            self.woken.extend(watched.take_woken());
        }
    }

    pub(super) fn on_state_replaced(&mut self) {
        self.woken = self.take_all();
    }

    /// Returns the requests that are complete.
    pub(super) fn end_iteration(&mut self) -> Vec<ResponseSender> {
        std::mem::take(&mut self.woken)
    }

    pub(super) fn take_all(&mut self) -> Vec<ResponseSender> {
        let Self { leases, mut woken, .. } = std::mem::take(self);
        woken.extend(leases.into_values().filter_map(|watched| Some(watched.waiter?.1)));
        woken
    }
}

impl WatchedLease {
    fn take_woken(&mut self) -> Option<ResponseSender> {
        let (_, response) = self.waiter.take_if(|(after, _)| self.last_end > *after)?;
        Some(response)
    }
}
