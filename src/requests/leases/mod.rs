//! What the agent does for leases: keep-alives, managed leases, and cleaning up after holders.
//!
//! A *managed* lease is one that the agent renews in the background for its holder. `managed.rs`
//! contains the holder's side of such a lease, `renewals.rs` the agent's timers for it, and
//! `pending_deletions.rs` the keys that holders failed to delete.
//!
//! All renewals that are waiting at the same time share one log entry:
//!
//! ```text
//!   caller ─── keep 7 ────┐
//!   caller ─── keep 9 ────┤  waiting ──► renew 7, 9, 4 ──► one write of the agent
//!   managed lease 4 due ──┘                                 │
//!                                                           ▼ applied here: 5000, none, 3000
//!   one result for each: 5000, not found, 3000 ◄────────────┘
//! ```

pub mod holders;
pub mod leaving;
pub mod managed;
pub mod pending_deletions;
pub mod renewals;
pub mod shared;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::managed::LeaseSource;
use self::pending_deletions::{PendingDeletions, must_repeat_cleanup};
use self::renewals::{DueLease, MAX_MANAGED_LEASES, ManagedLeases};
use super::{AgentContext, AgentEvent, PendingWrites, RequestId, WriteOwner};
use crate::base::ids::{Index, LeaseId};
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind};
use crate::requests::{
    HolderState, LeaseOpening, ManagedLease, Response, UnclaimedLease, closing_error,
};
use crate::state_machine::lease::LeaseTerms;
use crate::state_machine::{Command, CommandResponse, EncodedCommand, MAX_RENEWALS, Rejection};

/// A write that the agent makes for leases.
#[derive(Debug)]
pub enum LeaseWrite {
    /// Renews leases. Contains their keys in `LeaseAgent::renewals`, in the order in which the
    /// command lists the leases.
    Renewals(Vec<u64>),
    /// Deletes a key that has no holder any more. Contains the encoded command.
    Deletion(Bytes),
    /// Makes the leader advance the lease clock, before this member closes.
    LastTick,
    /// Grants a new managed lease, or renews an adopted lease. The payload of `opening` is empty,
    /// because it was moved into the pending write.
    Opening { caller: RequestId, requested_at: Instant, opening: Box<LeaseOpening> },
}

/// The caller or the managed lease that receives the result of a renewal.
#[derive(Clone, Copy, Debug)]
enum RenewalOwner {
    Caller(RequestId),
    /// A managed lease, identified by `ManagedLeaseId::number`.
    Managed(u64),
}

/// A request to reset the remaining time of a lease to its TTL.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRenewal {
    lease: LeaseId,
    /// The log index at which the lease was granted, or 0 to renew any lease with this ID.
    grant_index: Index,
    owner: RenewalOwner,
    /// The time of the request, before any message for it left this backend.
    requested_at: Instant,
    deadline: Instant,
}

/// The part of the agent that renews leases, and deletes the keys that their holders abandoned.
#[derive(Debug)]
pub struct LeaseAgent {
    /// The renewals that still wait for a result, keyed by consecutive numbers.
    pub renewals: BTreeMap<u64, LeaseRenewal>,
    last_renewal: u64,
    /// The renewals from this number on are not part of a write yet.
    next_unsent: u64,
    pub managed: ManagedLeases,
    /// The reports from holders about released leases and failed deletions.
    pub holders: Arc<HolderState>,
    pub deletions: PendingDeletions,
    /// The deletions that pause after a failure, oldest first. They still count as proposed.
    failed_deletions: VecDeque<FailedDeletion>,
    /// The number of pending grants whose lease may have a key, which a close must delete.
    openings_with_key: usize,
    /// Whether a [`LeaseWrite::LastTick`] is pending.
    awaits_last_tick: bool,
    /// Whether the close has found a lease that it could not revoke immediately. The close must
    /// then also wait for the deletions that are reported later.
    has_unrevoked_lease: bool,
    /// The pending requests to end all sessions. Several callers can close a node at once.
    sessions_end: Vec<RequestId>,
}

/// An encoded deletion that has failed, and the earliest time of its next attempt.
#[derive(Debug)]
struct FailedDeletion {
    deletion: Bytes,
    retry_at: Instant,
}

impl LeaseAgent {
    pub fn new(heartbeat: Duration) -> Self {
        let holders = Arc::default();
        Self {
            renewals: BTreeMap::new(),
            last_renewal: 0,
            next_unsent: 1,
            managed: ManagedLeases::new(heartbeat),
            deletions: PendingDeletions::new(&holders),
            holders,
            failed_deletions: VecDeque::new(),
            openings_with_key: 0,
            awaits_last_tick: false,
            has_unrevoked_lease: false,
            sessions_end: Vec::new(),
        }
    }

    /// Ends a lease that the cluster no longer has, for all of its holders.
    pub fn on_lease_ended(&mut self, cx: &mut impl AgentContext, lease: LeaseId) {
        let lost = self.managed.end_lease(lease, cx.now());
        report_lost(cx, lost);
    }

    /// Ends the managed leases for which `is_gone` returns true.
    pub fn end_where(
        &mut self,
        cx: &mut impl AgentContext,
        is_gone: impl Fn(&ManagedLease) -> bool,
    ) {
        let lost = self.managed.end_where(cx.now(), is_gone);
        report_lost(cx, lost);
    }

    // ---- requests

    /// Queues a caller's keep-alive: it resets the remaining time of the lease to its TTL.
    pub fn keep_alive(
        &mut self,
        cx: &mut impl AgentContext,
        request_id: RequestId,
        lease: LeaseId,
        deadline: Instant,
    ) {
        self.renew(cx, RenewalOwner::Caller(request_id), lease, Index::default(), deadline);
    }

    fn renew(
        &mut self,
        cx: &mut impl AgentContext,
        owner: RenewalOwner,
        lease: LeaseId,
        grant_index: Index,
        deadline: Instant,
    ) {
        cx.add_deadline(deadline);
        self.last_renewal += 1;
        let renewal = LeaseRenewal { lease, grant_index, owner, requested_at: cx.now(), deadline };
        self.renewals.insert(self.last_renewal, renewal);
    }

    /// Opens a managed lease for a caller.
    pub fn open(
        &mut self,
        cx: &mut impl AgentContext,
        writes: &mut PendingWrites,
        request_id: RequestId,
        mut opening: LeaseOpening,
        deadline: Instant,
    ) {
        self.process_releases();
        if self.holders.is_closed() {
            cx.respond(request_id, Response::Failed(closing_error()));
            return;
        }
        if !self.managed.reserve_slot() {
            let text = format!(
                "too many managed leases on this node or client (limit {MAX_MANAGED_LEASES})"
            );
            cx.respond(request_id, Response::Failed(Error::new(ErrorKind::Overloaded, text)));
            return;
        }

        let command = opening.command.take();
        let may_have_key = opening.may_have_key;
        let opening = Box::new(opening);
        let write = LeaseWrite::Opening { caller: request_id, requested_at: cx.now(), opening };
        if let Err(error) = writes.push(cx, WriteOwner::Lease(write), command, deadline) {
            self.managed.free_slot();
            cx.respond(request_id, Response::Failed(error));
            return;
        }
        self.openings_with_key += usize::from(may_have_key);
    }

    /// Ends all sessions, because the backend closes. Revokes the leases that no work relies on.
    ///
    /// The revocations are retried until they commit, like the deletions of abandoned keys.
    pub fn end_sessions(&mut self, cx: &mut impl AgentContext, request_id: RequestId) {
        // The loop below revokes all managed leases. So first process the releases: a lease that
        // its holder released without revoking it must not be revoked, but left to expire.
        self.process_releases();
        self.holders.close();
        self.managed.iter().for_each(ManagedLease::begin_close);
        for lease in self.managed.end_where(cx.now(), |_| true) {
            self.has_unrevoked_lease |= lease.give_up();
            cx.report_lost(lease);
        }
        self.sessions_end.push(request_id);
    }

    /// Makes the log record the time that has passed since the last tick. If all members closed
    /// without this, the lease clock would lose that time.
    ///
    /// The write renews no lease, but the leader puts a tick before every renewal. The end of the
    /// sessions waits for the write until `deadline`.
    pub fn request_last_tick(
        &mut self,
        cx: &mut impl AgentContext,
        writes: &mut PendingWrites,
        deadline: Instant,
    ) {
        let command =
            EncodedCommand::new(&Command::Renew { leases: Vec::new(), scope: Bytes::new() });
        let pushed = writes.push(cx, WriteOwner::Lease(LeaseWrite::LastTick), command, deadline);
        self.awaits_last_tick = pushed.is_ok();
    }

    /// Responds to the requests to end all sessions once no key is left to delete.
    ///
    /// Without a leader, no deletion can commit, so the response is sent at once.
    pub fn respond_if_sessions_ended(&mut self, cx: &mut impl AgentContext, is_leaderless: bool) {
        if is_leaderless || !(self.is_deleting() || self.awaits_last_tick) {
            for request_id in self.sessions_end.drain(..) {
                cx.respond(request_id, Response::Done);
            }
        }
    }

    /// Returns whether the end of the sessions still has a lease to revoke or a key to delete.
    pub fn is_deleting(&self) -> bool {
        !self.deletions.is_empty()
            || self.openings_with_key > 0
            || (self.has_unrevoked_lease && self.holders.is_deleting())
    }

    // ---- regular work

    /// Handles the managed leases that are due, and submits the waiting renewals and deletions.
    pub fn maintain(&mut self, cx: &mut impl AgentContext, writes: &mut PendingWrites) {
        self.process_releases();
        while let Some(due) = self.managed.take_due(cx.now()) {
            match due {
                DueLease::Renew(id, deadline) => {
                    let owner = RenewalOwner::Managed(id.number);
                    self.renew(cx, owner, id.lease, id.grant_index, deadline);
                }
                DueLease::Stalled => {}
                DueLease::Lost(lease) => cx.report_lost(lease),
            }
        }
        self.deletions.add_reported(writes.next_sequence());
        // Submit writes only while there is a route (a known leader, or a link to a member).
        // Otherwise they could not be sent, and would fill the window of pending writes. The
        // renewals that accumulate in the meantime later share one write.
        if cx.route().is_some() {
            self.write_deletions(cx, writes);
            self.write_renewals(cx, writes);
        }
    }

    /// Stops managing the leases that their holders have released.
    fn process_releases(&mut self) {
        for id in self.holders.take_releases() {
            self.managed.remove(id.lease, id.number);
        }
    }

    /// Deletes keys that holders failed to delete.
    fn write_deletions(&mut self, cx: &mut impl AgentContext, writes: &mut PendingWrites) {
        while self.failed_deletions.front().is_some_and(|failed| failed.retry_at <= cx.now()) {
            let failed = self.failed_deletions.pop_front().expect("the queue is not empty");
            self.deletions.finish(failed.deletion, false);
        }
        while let Some(deletion) = self.deletions.next_write(writes.oldest_sequence()) {
            let owner = WriteOwner::Lease(LeaseWrite::Deletion(deletion.clone()));
            let command = EncodedCommand::repeated(&deletion, self.deletions.known[&deletion]);
            let is_accepted = writes.push_internal(cx, owner, command);
            if !is_accepted {
                // Too many writes are pending. Put the deletion back in the queue, to retry it
                // later.
                self.deletions.finish(deletion, false);
                return;
            }
        }
    }

    fn write_renewals(&mut self, cx: &mut impl AgentContext, writes: &mut PendingWrites) {
        // A lease takes at most 20 bytes in the command, so allowing 32 bytes for each keeps the
        // request below `max_request_bytes`.
        let max_leases = (cx.agent_settings().max_request_bytes / 32).clamp(1, MAX_RENEWALS);
        loop {
            let unsent = self.renewals.range(self.next_unsent..).take(max_leases);
            let (numbers, batch): (Vec<u64>, Vec<LeaseRenewal>) = unsent.unzip();
            let Some(deadline) = batch.iter().map(|renewal| renewal.deadline).max() else { return };
            self.next_unsent = numbers.last().expect("the batch is not empty") + 1;

            let leases = batch.iter().map(|renewal| (renewal.lease, renewal.grant_index)).collect();
            let command = EncodedCommand::new(&Command::Renew { leases, scope: Bytes::new() });
            let owner = WriteOwner::Lease(LeaseWrite::Renewals(numbers.clone()));
            if let Err(error) = writes.push(cx, owner, command, deadline) {
                self.complete_renewals(cx, numbers, &Response::Failed(error));
            }
        }
    }

    /// Fails the keep-alives whose deadline has passed.
    pub fn expire(&mut self, cx: &mut impl AgentContext) {
        let mut expired = Vec::new();
        for (number, renewal) in &self.renewals {
            if cx.has_passed(renewal.deadline) {
                expired.push(*number);
            }
        }
        for number in expired {
            let text = "the deadline passed before the lease was renewed";
            let error = Error::new(ErrorKind::Timeout, text);
            let is_sent = number < self.next_unsent;
            let error = if is_sent { error.with_unknown_outcome() } else { error };
            self.complete_renewals(cx, vec![number], &Response::Failed(error));
        }
    }

    // ---- results

    /// Handles the response to a write that the agent made for leases.
    pub fn complete_write(
        &mut self,
        cx: &mut impl AgentContext,
        write: LeaseWrite,
        response: Response,
    ) {
        match write {
            LeaseWrite::Renewals(numbers) => self.complete_renewals(cx, numbers, &response),
            LeaseWrite::Deletion(deletion) => {
                cx.count(AgentEvent::Deletion);
                if must_repeat_cleanup(&response) {
                    let retry_at = cx.now().after(cx.agent_settings().retry_interval);
                    self.failed_deletions.push_back(FailedDeletion { deletion, retry_at });
                } else {
                    self.deletions.finish(deletion, true);
                }
            }
            LeaseWrite::LastTick => self.awaits_last_tick = false,
            LeaseWrite::Opening { caller, requested_at, opening } => {
                self.managed.free_slot();
                self.openings_with_key -= usize::from(opening.may_have_key);
                let response = match response {
                    // The backend is closing, so the caller gets no lease. A lease without a key is
                    // left to expire.
                    Response::Applied(response) if self.holders.is_closed() => {
                        if opening.may_have_key {
                            // Dropping the lease revokes it, and the close waits for that.
                            drop(self.manage(response, *opening, requested_at));
                            self.has_unrevoked_lease = true;
                        }
                        Response::Failed(closing_error().with_unknown_outcome())
                    }
                    Response::Applied(response) => self.manage(response, *opening, requested_at),
                    other => other,
                };
                cx.respond(caller, response);
            }
        }
    }

    /// Starts to manage a lease after it was granted, or after the lease `adopted` was renewed.
    fn manage(
        &mut self,
        response: CommandResponse,
        LeaseOpening { adopted, scope, is_tied, may_have_key, renewal_advance, .. }: LeaseOpening,
        requested_at: Instant,
    ) -> Response {
        let (id, terms) = match (response, adopted) {
            (CommandResponse::Granted { lease, ttl, granted_at }, None) => {
                (lease, Some(LeaseTerms { ttl, granted_at, scope, is_tied }))
            }
            (CommandResponse::Renewed(mut renewed), Some(lease)) => {
                (lease, renewed.pop().flatten())
            }
            (response, _) => return Response::Applied(response),
        };
        let Some(terms) = terms else {
            return Response::Applied(CommandResponse::Rejected(Rejection::LeaseNotFound(id)));
        };
        let managed = self.managed.add(id, terms, requested_at, renewal_advance, &self.holders);
        let source = match adopted {
            Some(_) => LeaseSource::Adopted,
            None if may_have_key => LeaseSource::GrantedWithKey,
            None => LeaseSource::Granted,
        };
        Response::Opened(UnclaimedLease::new(managed, source))
    }

    /// Completes each renewal of a batched write with its own result. Skips renewals that have
    /// timed out.
    fn complete_renewals(
        &mut self,
        cx: &mut impl AgentContext,
        numbers: Vec<u64>,
        response: &Response,
    ) {
        for (at, number) in numbers.into_iter().enumerate() {
            let Some(renewal) = self.renewals.remove(&number) else { continue };
            let response = match response {
                Response::Applied(CommandResponse::Renewed(renewed)) => {
                    Response::Applied(match renewed.get(at) {
                        Some(terms @ Some(_)) => CommandResponse::Renewed(vec![terms.clone()]),
                        _ => CommandResponse::Rejected(Rejection::LeaseNotFound(renewal.lease)),
                    })
                }
                Response::Applied(other) => Response::Applied(other.clone()),
                Response::Failed(error) => Response::Failed(error.clone()),
                other => unreachable!("a write is applied or fails: {other:?}"),
            };
            match renewal.owner {
                RenewalOwner::Caller(request_id) => cx.respond(request_id, response),
                RenewalOwner::Managed(number) => {
                    self.complete_managed(cx, number, renewal, &response);
                }
            }
        }
    }

    fn complete_managed(
        &mut self,
        cx: &mut impl AgentContext,
        number: u64,
        LeaseRenewal { lease, requested_at, .. }: LeaseRenewal,
        response: &Response,
    ) {
        let lost = match response {
            Response::Applied(CommandResponse::Renewed(_)) => {
                self.managed.on_renewed(lease, number, requested_at, cx.now())
            }
            Response::Applied(CommandResponse::Rejected(Rejection::LeaseNotFound(_))) => {
                self.managed.end(lease, number, cx.now())
            }
            _ => {
                let retry_at = cx.now().after(cx.agent_settings().retry_interval);
                self.managed.on_renewal_failed(lease, number, retry_at);
                None
            }
        };
        report_lost(cx, lost);
    }
}

fn report_lost(cx: &mut impl AgentContext, lost: impl IntoIterator<Item = Arc<ManagedLease>>) {
    for lease in lost {
        cx.report_lost(lease);
    }
}

#[cfg(test)]
mod tests;
