//! The supply of a worker: it acknowledges the jobs that are done, and fills the free slots.
//!
//! Each response tells how many jobs are still ready. While some are, the acks and the next claims
//! share a command. Otherwise a standing claim waits at the member. Nothing waits for a batch to
//! fill: a command has what has accumulated since the previous one.
//!
//! # Invariants
//!
//! - The pending requests ask for no more jobs than the worker has free slots.
//! - At most one standing claim is pending, because a lease records only one spent tag.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::consumer::{Consumer, ReceivedBatch, ReceivedJob};
use super::job::{HeldClaim, PendingEnd};
use crate::api::retry::{Retry, pause};
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::queue::{ClaimRef, JobAck, MAX_BATCH_JOBS, SMALL_CLAIM_BYTES};

/// The maximum number of commands in flight, besides a standing claim. Several keep the worker, the
/// link and the disk busy at the same time. Many would let one worker take a whole backlog.
const MAX_COMMANDS: usize = 4;

/// The encoded size of an ack without its id, at most.
const ACK_BYTES: usize = 12;

pub(super) struct JobSupply<'a> {
    consumer: &'a Consumer,
    /// The acks that are not sent yet. Their jobs still occupy slots, which bounds their number.
    acks: VecDeque<PendingAck>,
    /// The pending requests, oldest first.
    requests: Vec<SupplyRequest<'a>>,
    /// The number of ready jobs that no pending command asks for, as far as the worker knows.
    ready: usize,
    state: SupplyState<'a>,
    retry: Retry,
}

/// Whether the worker claims jobs. It sends acks in every state.
enum SupplyState<'a> {
    Claiming,
    /// A request has failed, and the future completes when the worker may try again.
    Pausing(BoxFuture<'a, Result<()>>),
    Stopping,
}

struct SupplyRequest<'a> {
    response: BoxFuture<'a, Result<ReceivedBatch>>,
    acks: Vec<PendingAck>,
    max_jobs: usize,
    is_standing: bool,
}

impl<'a> JobSupply<'a> {
    pub(super) fn new(consumer: &'a Consumer, retry: Retry) -> Self {
        let state = SupplyState::Claiming;
        Self { consumer, acks: VecDeque::new(), requests: Vec::new(), ready: 0, state, retry }
    }

    pub(super) fn ack(&mut self, ack: PendingAck) {
        self.acks.push_back(ack);
    }

    pub(super) fn has_acks(&self) -> bool {
        !self.acks.is_empty() || self.requests.iter().any(|request| !request.acks.is_empty())
    }

    /// Claims no further jobs, and releases those that are on their way.
    pub(super) fn stop(&mut self) {
        self.state = SupplyState::Stopping;
        self.requests.retain(|request| !request.acks.is_empty());
    }

    /// Returns the jobs of the next response. An error ends the worker's tenure.
    pub(super) fn poll_jobs(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Vec<ReceivedJob>>> {
        if let SupplyState::Pausing(pause) = &mut self.state
            && let Poll::Ready(result) = pause.poll_unpin(context)
        {
            self.state = SupplyState::Claiming;
            // Clear the error now, because on an empty queue the next attempt may never complete.
            self.retry.clear_obstacle();
            result?;
        }
        for at in 0..self.requests.len() {
            let Poll::Ready(result) = self.requests[at].response.poll_unpin(context) else {
                continue;
            };
            let request = self.requests.remove(at);
            return Poll::Ready(match result {
                Ok(batch) => Ok(self.on_response(request, batch)),
                Err(error) => self.on_error(error).map(|()| Vec::new()),
            });
        }
        Poll::Pending
    }

    fn on_response(
        &mut self,
        request: SupplyRequest<'_>,
        batch: ReceivedBatch,
    ) -> Vec<ReceivedJob> {
        let mut acks = request.acks.into_iter();
        for (was_held, ack) in batch.acks.into_iter().zip(&mut acks) {
            ack.complete(was_held);
        }
        self.acks.extend(acks);
        self.ready = batch.ready.saturating_sub(self.commands().map(|other| other.max_jobs).sum());
        match self.state {
            SupplyState::Claiming if !batch.jobs.is_empty() => self.retry.reset(),
            SupplyState::Claiming | SupplyState::Pausing(_) => {}
            SupplyState::Stopping => {
                batch.jobs.iter().for_each(|job| job.claim.release_in_background());
                return Vec::new();
            }
        }
        batch.jobs
    }

    fn on_error(&mut self, error: Error) -> Result<()> {
        match self.state {
            // Leave the other acks to the backend, so that a stop waits for one timeout at most.
            SupplyState::Stopping => self.acks.clear(),
            _ if error.kind() == ErrorKind::Lost => return Err(error),
            SupplyState::Pausing(_) => self.retry.check(error)?,
            SupplyState::Claiming => {
                self.retry.check(error)?;
                let span = self.retry.next_pause(Duration::ZERO);
                self.state =
                    SupplyState::Pausing(pause(&self.consumer.context.store, span).boxed());
            }
        }
        Ok(())
    }

    /// Creates the requests that are due if `idle_slots` run no job. Returns whether there are any.
    ///
    /// The next call of [`poll_jobs`](Self::poll_jobs) submits them.
    pub(super) fn request(&mut self, idle_slots: usize) -> bool {
        let store = &self.consumer.context.store;
        let before = self.requests.len();
        while self.commands().count() < MAX_COMMANDS {
            let acks = self.take_acks();
            // A claim that the backend refuses must not make the acks fail with it.
            let may_claim = acks.is_empty() || store.check_pending_deletions().is_ok();
            let max_jobs =
                if self.ready > 0 && may_claim { self.free_slots(idle_slots) } else { 0 };
            if acks.is_empty() && max_jobs == 0 {
                break;
            }
            self.ready = self.ready.saturating_sub(max_jobs);
            let named = acks.iter().map(PendingAck::to_ack).collect();
            let response = self.consumer.claim(named, max_jobs).boxed();
            self.requests.push(SupplyRequest { response, acks, max_jobs, is_standing: false });
        }

        let max_jobs = self.free_slots(idle_slots);
        if max_jobs > 0 && self.ready == 0 && self.requested_jobs() == 0 {
            let response = self.consumer.claim_on_arrival(max_jobs).boxed();
            let acks = Vec::new();
            self.requests.push(SupplyRequest { response, acks, max_jobs, is_standing: true });
        }
        self.requests.len() > before
    }

    /// Returns how many jobs the next request may claim.
    fn free_slots(&self, idle_slots: usize) -> usize {
        if !matches!(self.state, SupplyState::Claiming) {
            return 0;
        }
        idle_slots.saturating_sub(self.acks.len() + self.requested_jobs()).min(MAX_BATCH_JOBS)
    }

    fn requested_jobs(&self) -> usize {
        self.requests.iter().map(|request| request.max_jobs).sum()
    }

    fn commands(&self) -> impl Iterator<Item = &SupplyRequest<'a>> {
        self.requests.iter().filter(|request| !request.is_standing)
    }

    /// Removes and returns the acks for the next command.
    fn take_acks(&mut self) -> Vec<PendingAck> {
        let mut acks = Vec::with_capacity(self.acks.len().min(MAX_BATCH_JOBS));
        // Leave most of a small request to the name of the queue and to the fences.
        let max_request_bytes = self.consumer.context.store.backend_limits().max_request_bytes;
        let mut room = (max_request_bytes / 8).min(SMALL_CLAIM_BYTES * 3 / 4);
        while acks.len() < MAX_BATCH_JOBS
            && room > 0
            && let Some(ack) = self.acks.pop_front()
        {
            room = room.saturating_sub(ACK_BYTES + ack.claim().id.len());
            acks.push(ack);
        }
        acks
    }
}

/// A job whose work has succeeded. If its command fails or is dropped, the backend acknowledges the
/// job in the background.
pub(super) struct PendingAck(PendingEnd);

impl PendingAck {
    pub(super) fn new(claim: &Arc<HeldClaim>) -> Self {
        Self(PendingEnd::new(claim))
    }

    fn claim(&self) -> &HeldClaim {
        &self.0.0
    }

    fn to_ack(&self) -> JobAck {
        let ClaimRef { id, token, .. } = self.claim().to_ref();
        JobAck { id, token }
    }

    fn complete(self, was_held: bool) {
        let claim = self.claim();
        if !was_held && !claim.has_ended() {
            claim.fence.mark_gone();
            claim.log_loss();
        }
        claim.mark_ended();
    }
}

impl Drop for PendingAck {
    fn drop(&mut self) {
        let claim = self.claim();
        if claim.has_ended() {
            return;
        }
        if claim.fence.session_ref.is_lost() {
            claim.log_loss();
        }
        claim.ack_in_background();
    }
}
