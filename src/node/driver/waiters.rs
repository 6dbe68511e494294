//! The callers that wait for a time or an event, and cause no work in the core.
//!
//! They do not count as pending requests. A kind of wait that needs a limit has its own.

use std::time::Duration;

use super::claim_waiters::ClaimWaiters;
use super::hand_overs::HandOverWaiters;
use super::job_waiters::{JobWaiter, JobWaiters};
use super::lookups::direct_only_error;
use super::mailbox::Mailbox;
use super::responses::Responses;
use crate::base::time::{Instant, timeouts};
use crate::cluster::lifecycle::Core;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind};
use crate::requests::{
    ChangeWait, KeyQueues, Response, ResponseSender, Timers, TurnWaiters, WaitRequest, wait,
};
use crate::state_machine::{StateMachine, decode_standing_claim};

/// A caller that begins to wait.
pub(super) struct Waiter {
    pub(super) response: ResponseSender,
    pub(super) received_at: Instant,
    pub(super) deadline: Instant,
}

/// The waiting callers of a node, by what they wait for.
#[derive(Default)]
pub(super) struct Waiters {
    timers: Timers<Instant>,
    /// The timers of loops, which do not count toward the limit of `timers`.
    pauses: Timers<Instant>,
    /// The loops that wait for a loss of contact.
    contact_loss: Timers<()>,
    /// The last iteration in which the node had [contact](Core::has_contact).
    connected_at: Instant,
    /// How long a node may be disconnected before it has lost contact. It notices a missing Raft
    /// leader within two election timeouts, and an ordinary election ends soon after that.
    max_disconnection: Duration,
    /// Whether the node had been disconnected for `max_disconnection` in the last iteration.
    has_lost_contact: bool,
    /// Callers that wait for the member list to reach a version. The version takes the place of a
    /// timer's deadline.
    members: Timers<u64>,
    /// Callers that wait for the attributes to reach a version.
    attributes: Timers<u64>,
    pub(super) turns: TurnWaiters,
    /// The calls of `transact` that have lost. The driver shows them each new write.
    pub(super) key_queues: KeyQueues,
    pub(super) claims: ClaimWaiters,
    pub(super) hand_overs: HandOverWaiters,
    /// The consumers that wait for a job. The driver passes their reservations to the core.
    pub(super) jobs: JobWaiters,
}

impl Waiters {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            max_disconnection: timeouts::DISCONNECTION.of(election_timeout),
            key_queues: KeyQueues::new(election_timeout),
            jobs: JobWaiters::new(election_timeout),
            ..Self::default()
        }
    }

    /// Makes a caller wait, or refuses it if too many of its kind are waiting.
    pub(super) fn add(
        &mut self,
        request: WaitRequest,
        Waiter { response, received_at, deadline }: Waiter,
        machine: &StateMachine,
        mailbox: &Mailbox,
        responses: &mut Responses,
    ) {
        let limit = mailbox.max_timers();
        let added = match request {
            WaitRequest::Change(event) => {
                return self.add_event(received_at, *event, response, machine, responses);
            }
            WaitRequest::Pause(_) => return self.pauses.add_unlimited(deadline, response),
            WaitRequest::ContactLoss(_) => return self.contact_loss.add_unlimited((), response),
            WaitRequest::ContactCheck(_) => {
                let result = Response::of_contact_check(self.has_lost_contact);
                return responses.end_wait(response, result);
            }
            WaitRequest::Timer(_) => self.timers.add(deadline, response, limit),
            WaitRequest::MembersChange(wait::MembersChange { after }) => {
                // Saturate, because the caller can pass `u64::MAX`. No member list ever reaches
                // that version.
                self.members.add(after.get().saturating_add(1), response, limit)
            }
            WaitRequest::AttributesChange(wait::AttributesChange { after }) => {
                self.attributes.add(after.saturating_add(1), response, limit)
            }
        };
        if let Err(waiter) = added {
            let text = format!("too many pending timers (limit {limit})");
            responses.end_wait(waiter, Response::Failed(Error::new(ErrorKind::Overloaded, text)));
        }
    }

    /// Makes a caller wait for a turn, for the end of a claim, or for a ready job.
    fn add_event(
        &mut self,
        received_at: Instant,
        event: ChangeWait,
        response: ResponseSender,
        machine: &StateMachine,
        responses: &mut Responses,
    ) {
        let mut wait_for_job = |queue: &[u8], waiter: JobWaiter| {
            if let Err((waiter, error)) = self.jobs.add(queue, waiter, machine) {
                responses.end_wait(waiter, Response::Failed(error));
            }
        };
        match event {
            ChangeWait::NextTurn(wait::NextTurn { query }) if query.token.is_some() => {
                self.turns.add(query, response);
            }
            ChangeWait::KeyTurn(wait::KeyTurn { client, call }) => {
                self.key_queues.add_waiter(received_at, &(client, call), response);
            }
            ChangeWait::ClaimEnd(wait::ClaimEnd { lease, filter, after }) => {
                match machine.leases().find(lease, &filter) {
                    Some(_) => self.claims.add(lease, after, response, machine),
                    None => responses.end_wait(response, Response::Done),
                }
            }
            ChangeWait::Job(wait::Job { queue, lease }) => {
                wait_for_job(&queue, JobWaiter { lease, tag: None, response });
            }
            ChangeWait::HandOver(wait::HandOver { queue, lease, after }) => {
                if let Some(earlier) = self.hand_overs.add((queue, lease), after, response) {
                    responses.end_wait(earlier, Response::Done);
                }
            }
            ChangeWait::StandingClaim(request) => match decode_standing_claim(request.claim) {
                Ok((claim, _)) => {
                    let tag = Some(claim.tag);
                    wait_for_job(&claim.queue, JobWaiter { lease: claim.lease, tag, response });
                }
                Err(error) => responses.end_wait(response, Response::Failed(error)),
            },
            ChangeWait::NextTurn(_) | ChangeWait::Progress(_) | ChangeWait::KeyGone(_) => {
                responses.end_wait(response, Response::Failed(direct_only_error()));
            }
        }
    }

    /// Examines all waiters again, because a snapshot can contain any event.
    pub(super) fn on_state_replaced(&mut self, now: Instant) {
        self.turns.on_state_replaced();
        self.key_queues.on_state_replaced(now);
        self.claims.on_state_replaced();
        self.hand_overs.on_state_replaced();
        self.jobs.on_state_replaced();
    }

    /// Responds to expired timers, and to the callers whose event has happened.
    pub(super) fn end_iteration(&mut self, now: Instant, core: &Core, responses: &mut Responses) {
        let version = core.machine().members().version();
        let attributes_version = core.machine().attributes_version().get();
        while let Some(timer) = self
            .timers
            .take_expired(now)
            .or_else(|| self.pauses.take_expired(now))
            .or_else(|| self.members.take_expired(version.get()))
            .or_else(|| self.attributes.take_expired(attributes_version))
        {
            responses.end_wait(timer, Response::Done);
        }
        if core.has_contact() {
            self.connected_at = now;
        }
        self.has_lost_contact = now.since(self.connected_at) >= self.max_disconnection;
        if self.has_lost_contact {
            for watcher in self.contact_loss.take_all() {
                responses.end_wait(watcher, Response::Done);
            }
        }

        // A diverged state must grant no lock or job. Its waiters are examined when it is replaced.
        if core.watch_hub().check_not_diverged().is_ok() {
            self.turns.resolve(core.machine(), |waiter, turn| {
                responses.end_wait(waiter, turn);
            });
            self.hand_overs.resolve(core.machine(), |waiter, jobs| {
                responses.end_wait(waiter, jobs);
            });
        }
        for (waiter, turn) in self.key_queues.end_iteration(now) {
            responses.end_wait(waiter, Response::Turn(turn));
        }
        for waiter in self.claims.end_iteration() {
            responses.end_wait(waiter, Response::Done);
        }
        for waiter in self.jobs.end_iteration(now, core.estimate_clock(), core.machine()) {
            responses.end_wait(waiter, Response::Done);
        }
    }

    /// Returns when a waiting caller next needs an iteration, if no input arrives earlier.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.jobs.has_reservations() {
            return Some(Instant::default());
        }
        let due = [self.timers.next_due(), self.pauses.next_due(), self.key_queues.wake_at()];
        due.into_iter().flatten().min()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> {
        self.timers
            .take_all()
            .chain(self.pauses.take_all())
            .chain(self.contact_loss.take_all())
            .chain(self.members.take_all())
            .chain(self.attributes.take_all())
            .chain(self.turns.take_all())
            .chain(self.key_queues.take_all())
            .chain(self.claims.take_all())
            .chain(self.hand_overs.take_all())
            .chain(self.jobs.take_all())
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn sizes(&self, limit: usize) -> [BoundedSize; 4] {
        [
            BoundedSize::new("pending timers", self.timers.len(), limit),
            BoundedSize::new("watchers of the members", self.members.len(), limit),
            BoundedSize::new("watchers of the attributes", self.attributes.len(), limit),
            self.jobs.size(),
        ]
    }
}
