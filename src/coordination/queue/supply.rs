//! The supply of a worker: it acknowledges the jobs that are done, and fills the free slots.
//!
//! Each command acknowledges jobs and claims the next ones. Its response tells how many jobs are
//! still ready. Nothing waits for a batch to fill: a command has what has accumulated since the
//! previous one.
//!
//! From format 2 on, each command also offers the worker's slots, and new jobs arrive without a
//! command (`state_machine/queue/hand_over.rs`). The member wakes the worker for the other jobs.
//!
//! # Invariants
//!
//! - The pending commands ask for no more jobs than the worker has free slots.
//! - If the cluster may know a lower capacity than the worker has, a command is pending or due.
//! - No wait for a hand-over is pending beside a command that returns jobs. The command could
//!   otherwise release a job that the worker has started.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::consumer::{Consumer, ReceivedBatch, ReceivedHandOver, ReceivedJob};
use super::job::{HeldClaim, PendingEnd};
use crate::api::retry::{Retry, pause};
use crate::api::{Store, run_unless};
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::MAX_URGENT_BYTES;
use crate::state_machine::queue::{ClaimRef, JobAck, MAX_BATCH_JOBS, SlotOffer};

/// The maximum number of commands in flight. Several keep the worker, the link and the disk busy at
/// the same time. Many would let one worker take a whole backlog.
const MAX_COMMANDS: usize = 4;

/// The encoded size of an ack without its id, at most.
const ACK_BYTES: usize = 12;

/// How often a worker checks whether the format has risen, or the quota has room for its slots.
const OFFER_CHECK: Duration = Duration::from_secs(1);

pub(super) struct JobSupply<'a> {
    consumer: &'a Consumer,
    slots: usize,
    /// The acks that are not sent yet. Their jobs still occupy slots, which bounds their number.
    acks: VecDeque<PendingAck>,
    /// The pending commands, oldest first.
    requests: Vec<SupplyRequest<'a>>,
    /// The number of ready jobs that no pending command asks for, as far as the worker knows.
    ready: usize,
    /// Completes when the worker should claim a job.
    wake_up: Option<BoxFuture<'a, Result<()>>>,
    /// `None` in format 1.
    offer: Option<OfferState<'a>>,
    state: SupplyState<'a>,
    retry: Retry,
}

#[derive(Default)]
struct OfferState<'a> {
    /// The capacity that the cluster has, or will have after the pending commands, if it is known.
    capacity: Option<usize>,
    /// The worker has received all hand-overs up to this revision.
    revision: Revision,
    next: Option<BoxFuture<'a, Result<ReceivedHandOver>>>,
    /// Whether the next offer must return the jobs after `revision`, which the worker has not read.
    must_return: bool,
    /// Whether a wait has just ended, and a pause delays the next one. The worker then withdraws.
    must_withdraw: bool,
    /// When the quota has refused the first offer. The worker then claims without one.
    refused_at: Option<Instant>,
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
    offer: Option<SlotOffer>,
}

impl SupplyRequest<'_> {
    fn returns_jobs(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.returns_after.is_some())
    }
}

impl<'a> JobSupply<'a> {
    pub(super) fn new(consumer: &'a Consumer, slots: usize, retry: Retry) -> Self {
        Self {
            consumer,
            slots,
            acks: VecDeque::new(),
            requests: Vec::new(),
            ready: 0,
            wake_up: None,
            offer: None,
            state: SupplyState::Claiming,
            retry,
        }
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
        self.wake_up = None;
        if let Some(offer) = &mut self.offer {
            *offer =
                OfferState { revision: offer.revision, must_return: true, ..Default::default() };
        }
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
                Err(error) => self.on_failed_command(&request, error).map(|()| Vec::new()),
            });
        }
        if let Some(offer) = &mut self.offer
            && let Some(result) = poll_once(&mut offer.next, context)
        {
            return Poll::Ready(match result {
                Ok(handed) => {
                    offer.revision = handed.revision;
                    offer.capacity = Some(handed.capacity.into());
                    offer.must_return = handed.has_unread;
                    offer.must_withdraw = matches!(self.state, SupplyState::Pausing(_));
                    offer.refused_at = None;
                    Ok(self.accept(handed.jobs))
                }
                Err(error) => {
                    offer.must_return = true;
                    offer.must_withdraw = true;
                    self.on_error(error).map(|()| Vec::new())
                }
            });
        }
        match poll_once(&mut self.wake_up, context) {
            Some(Ok(())) => self.ready = self.ready.max(1),
            Some(Err(error)) => return Poll::Ready(self.on_error(error).map(|()| Vec::new())),
            None => {}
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
        self.ready = batch.ready.saturating_sub(self.requested_jobs());
        self.accept(batch.jobs)
    }

    fn accept(&mut self, jobs: Vec<ReceivedJob>) -> Vec<ReceivedJob> {
        match self.state {
            SupplyState::Claiming if !jobs.is_empty() => self.retry.reset(),
            SupplyState::Claiming | SupplyState::Pausing(_) => {}
            SupplyState::Stopping => {
                jobs.iter().for_each(|job| job.claim.release_in_background());
                return Vec::new();
            }
        }
        jobs
    }

    fn on_failed_command(&mut self, request: &SupplyRequest<'_>, error: Error) -> Result<()> {
        if let Some(offer) = &mut self.offer {
            offer.capacity = None;
            offer.must_return |= request.returns_jobs();
            let has_slots = request.offer.as_ref().is_some_and(|sent| sent.slots > 0);
            if has_slots
                && offer.revision == Revision::default()
                && error.kind() == ErrorKind::NoSpace
            {
                offer.refused_at = Some(self.consumer.context.store.now());
                self.ready = self.ready.max(1);
                return Ok(());
            }
        }
        self.on_error(error)
    }

    fn on_error(&mut self, error: Error) -> Result<()> {
        match self.state {
            // Leave the rest to the backend, so that a stop waits for one timeout at most.
            SupplyState::Stopping => {
                self.acks.clear();
                if let Some(offer) = self.offer.take() {
                    self.consumer.withdraw_in_background(offer.revision);
                }
            }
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
        let consumer = self.consumer;
        let store = &consumer.context.store;
        if self.offer.is_none() && matches!(self.state, SupplyState::Claiming) && has_offers(store)
        {
            self.offer = Some(OfferState::default());
            self.wake_up = None;
            self.ready = self.ready.max(1);
        }
        let mut has_requests = false;
        while self.requests.len() < MAX_COMMANDS
            && let Some(request) = self.next_command(idle_slots)
        {
            self.requests.push(request);
            has_requests = true;
        }

        if let Some(offer) = self.offer.as_mut().filter(|offer| offer.next.is_none())
            && !offer.must_return
            && !self.requests.iter().any(SupplyRequest::returns_jobs)
            && !matches!(self.state, SupplyState::Pausing(_))
        {
            offer.next = Some(consumer.wait_for_hand_over(offer.revision).boxed());
            has_requests = true;
        }
        let is_idle = self.ready == 0 && self.requested_jobs() == 0;
        if is_idle && self.wake_up.is_none() && self.free_slots(idle_slots) > 0 {
            self.wake_up = Some(match self.offer {
                Some(_) => consumer.wait_for_job().boxed(),
                None => run_unless(format_rise(store), consumer.wait_for_job())
                    .map(|woken| woken.unwrap_or_else(|risen| risen))
                    .boxed(),
            });
            has_requests = true;
        }
        has_requests
    }

    /// Creates the next command, if one is due.
    fn next_command(&mut self, idle_slots: usize) -> Option<SupplyRequest<'a>> {
        let store = &self.consumer.context.store;
        let acks = self.take_acks();
        let is_pausing = matches!(self.state, SupplyState::Pausing(_));
        let is_stopping = matches!(self.state, SupplyState::Stopping);
        // An offer that the quota refuses must not make the acks fail with it.
        let may_repeat =
            |refused_at| acks.is_empty() && store.now().since(refused_at) >= OFFER_CHECK;
        let offer = self.offer.as_ref().filter(|offer| offer.refused_at.is_none_or(may_repeat));
        // A worker reads no further hand-overs during a pause.
        let is_absent =
            is_stopping || (is_pausing && offer.is_some_and(|offer| offer.next.is_none()));
        let slots = if is_absent { 0 } else { self.slots };
        let capacity = (idle_slots + self.consumer.held_jobs()).min(slots);
        // After an error, only acks and one withdrawal are due until the pause has ended.
        let is_outdated = offer.is_some_and(|offer| {
            let is_too_low = offer.capacity.is_none_or(|known| known < capacity);
            offer.must_withdraw || (!is_pausing && (is_too_low || offer.must_return))
        });
        let offer = offer.map(|offer| SlotOffer {
            slots: slots.try_into().expect("the worker has checked its concurrency"),
            capacity: capacity.try_into().expect("it is at most the concurrency"),
            accepts_hand_over: self.consumer.accepts_hand_over(),
            returns_after: offer.must_return.then_some(offer.revision),
        });

        // An ack can unblock the next job of its ordering key, so it claims even if none is ready.
        let wanted = if self.ready > 0 || is_outdated { usize::MAX } else { acks.len() };
        // A claim that the backend refuses must not make the acks fail with it.
        let may_claim = acks.is_empty() || store.check_pending_deletions().is_ok();
        let max_jobs = if may_claim { self.free_slots(idle_slots).min(wanted) } else { 0 };
        if acks.is_empty() && max_jobs == 0 && !is_outdated {
            return None;
        }

        self.ready = self.ready.saturating_sub(max_jobs);
        if let Some(state) = self.offer.as_mut().filter(|_| offer.is_some()) {
            state.capacity = Some(capacity);
            state.must_return = false;
            state.must_withdraw = false;
        }
        let named = acks.iter().map(PendingAck::to_ack).collect();
        let response = self.consumer.claim(named, max_jobs, offer.clone()).boxed();
        Some(SupplyRequest { response, acks, max_jobs, offer })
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

    /// Removes and returns the acks for the next command.
    fn take_acks(&mut self) -> Vec<PendingAck> {
        let mut acks = Vec::with_capacity(self.acks.len().min(MAX_BATCH_JOBS));
        // Leave most of a small request to the name of the queue and to the fences.
        let max_request_bytes = self.consumer.context.store.backend_limits().max_request_bytes;
        let mut room = (max_request_bytes / 8).min(MAX_URGENT_BYTES * 3 / 4);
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

fn has_offers(store: &Store) -> bool {
    store.info().format >= Format::SECOND
}

/// Waits until the cluster accepts offers.
async fn format_rise(store: &Store) -> Result<()> {
    while !has_offers(store) {
        pause(store, OFFER_CHECK).await?;
    }
    Ok(())
}

/// Polls the future in `slot`. If it is complete, removes it and returns its result.
fn poll_once<T>(slot: &mut Option<BoxFuture<'_, T>>, context: &mut Context<'_>) -> Option<T> {
    let Poll::Ready(result) = slot.as_mut()?.poll_unpin(context) else { return None };
    *slot = None;
    Some(result)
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
