//! Passes each waiting caller to its registry, and responds when its wait has ended.
//!
//! A waiting caller causes no work in the core, and does not count as a pending request. A kind of
//! wait that needs a limit has its own.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::event_loop::KEPT_ITEMS;
use super::job_wake_ups::JobWakeUps;
use super::lookups::direct_only_error;
use super::responses::Responses;
use crate::base::time::{Instant, timeouts};
use crate::cluster::lifecycle::Core;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::requests::{
    ChangeWait, Condition, KeyQueues, PendingRequest, Request, Response, ResponseSender, Timers,
    Topic, WaitRequest, Waits, too_many_timers, wait,
};
use crate::state_machine::{StateMachine, TurnQuery};

/// The waiting callers of a node.
#[derive(Default)]
pub(super) struct Waiters {
    timers: Timers,
    pub(super) waits: Waits,
    /// The calls of `transact` that have lost. The driver shows them each new write.
    pub(super) key_queues: KeyQueues,
    /// Chooses the consumers of `waits` to wake. The driver passes its reservations to the core.
    pub(super) jobs: JobWakeUps,
    /// An upper bound of the number of callers that wait for the members, and for the attributes.
    watchers: BTreeMap<Topic, usize>,
    /// The last iteration in which the node had [contact](Core::has_contact).
    connected_at: Instant,
    /// How long a node may be disconnected before it has lost contact. It notices a missing Raft
    /// leader within two election timeouts, and an ordinary election ends soon after that.
    max_disconnection: Duration,
    /// Whether the node had been disconnected for `max_disconnection` in the last iteration.
    has_lost_contact: bool,
}

impl Waiters {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            max_disconnection: timeouts::DISCONNECTION.of(election_timeout),
            key_queues: KeyQueues::new(election_timeout),
            jobs: JobWakeUps::new(election_timeout),
            ..Self::default()
        }
    }

    /// Makes a caller wait. `limit` applies to the timers, and to each kind of watchers.
    pub(super) fn add(&mut self, pending: PendingRequest, machine: &StateMachine, limit: usize) {
        let deadline = pending.deadline();
        let PendingRequest { request: Request::Wait(request), response, .. } = pending else {
            unreachable!("the caller has matched the request")
        };
        let Self { timers, waits, .. } = self;
        match request {
            WaitRequest::Timer(_) => timers.add(deadline, response, limit, &mut waits.ended),
            WaitRequest::Pause(_) => timers.add_pause(deadline, response),
            WaitRequest::ContactLoss(_) => timers.add_contact_watcher(response),
            WaitRequest::ContactCheck(_) => {
                waits.ended.push((response, Response::of_contact_check(self.has_lost_contact)));
            }
            WaitRequest::MembersChange(wait) => {
                self.add_watcher(Condition::MembersChange(wait), response, machine, limit);
            }
            WaitRequest::AttributesChange(wait) => {
                self.add_watcher(Condition::AttributesChange(wait), response, machine, limit);
            }
            WaitRequest::Change(wait) => match *wait {
                ChangeWait::NextTurn(wait::NextTurn { query }) if query.token.is_some() => {
                    // Copy the key, so that the waiter does not keep a client's frame in memory.
                    let query = TurnQuery { key: Bytes::copy_from_slice(&query.key), ..query };
                    waits.add(Condition::NextTurn(query), response, machine);
                }
                ChangeWait::ClaimEnd(wait::ClaimEnd { lease, filter, after }) => {
                    if machine.leases().find(lease, &filter).is_none() {
                        return waits.ended.push((response, Response::Done));
                    }
                    waits.add(Condition::ClaimEnd { lease, after }, response, machine);
                }
                ChangeWait::HandOver(wait) => {
                    waits.add(Condition::HandOver(wait), response, machine);
                }
                ChangeWait::Job(wait) => self.jobs.add(&wait, response, machine, waits),
                ChangeWait::KeyTurn(wait::KeyTurn { client, call }) => {
                    self.key_queues.add_waiter(pending.received_at, &(client, call), response);
                }
                ChangeWait::NextTurn(_) | ChangeWait::Progress(_) | ChangeWait::KeyGone(_) => {
                    waits.ended.push((response, Response::Failed(direct_only_error())));
                }
            },
        }
    }

    fn add_watcher(
        &mut self,
        condition: Condition,
        response: ResponseSender,
        machine: &StateMachine,
        limit: usize,
    ) {
        let count = self.watchers.entry(condition.topic()).or_default();
        if *count >= limit {
            *count = self.waits.sweep(condition.topic()..=condition.topic());
        }
        if *count >= limit {
            return self.waits.ended.push((response, too_many_timers(limit)));
        }
        *count += 1;
        self.waits.add(condition, response, machine);
    }

    /// Responds to expired timers, and to the callers whose condition holds.
    pub(super) fn end_iteration(&mut self, now: Instant, core: &Core, responses: &mut Responses) {
        if core.has_contact() {
            self.connected_at = now;
        }
        self.has_lost_contact = now.since(self.connected_at) >= self.max_disconnection;
        self.timers.expire(now, self.has_lost_contact, &mut self.waits.ended);
        self.waits.resolve(core.machine(), core.watch_hub().check_not_diverged().is_err());
        self.jobs.end_iteration(now, core.estimate_clock(), core.machine(), &mut self.waits);
        for (waiter, response) in self.waits.ended.drain(..) {
            responses.end_wait(waiter, response);
        }
        self.waits.ended.shrink_to(KEPT_ITEMS);
        for (waiter, turn) in self.key_queues.end_iteration(now) {
            responses.end_wait(waiter, Response::Turn(turn));
        }
    }

    /// Returns when a waiting caller next needs an iteration, if no input arrives earlier.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.jobs.has_reservations() {
            return Some(Instant::default());
        }
        [self.timers.next_due(), self.key_queues.wake_at()].into_iter().flatten().min()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> {
        self.jobs = JobWakeUps::default();
        self.timers.take_all().chain(self.waits.take_all()).chain(self.key_queues.take_all())
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn sizes(&self, limit: usize) -> [BoundedSize; 3] {
        let watchers = self.watchers.values().copied().max().unwrap_or(0);
        [
            BoundedSize::new("pending timers", self.timers.len(), limit),
            BoundedSize::new("watchers of the members or the attributes", watchers, limit),
            self.jobs.size(),
        ]
    }
}
