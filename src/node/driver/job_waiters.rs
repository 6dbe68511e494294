//! Tracks the consumers, on this node or on its clients, that wait for a job to become ready.
//!
//! Most jobs reach their worker without this (`state_machine/queue/hand_over.rs`). The others wake
//! the workers that the same rule chooses. *Plain* consumers offer no slots: the callers of
//! `claim`, and workers in format 1 or of the first release. New jobs wake as many of them as there
//! are jobs, in the order of their waits. If a hand-over passes them over, the member reserves the
//! next job for them.
//!
//! A woken consumer may never claim the job, for example because its process is paused. So if a
//! queue has ready jobs at consecutive checks, each check wakes twice as many consumers as the one
//! before. It wakes none while this member has a claim of that queue in flight, because more claims
//! do not make a slow link faster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::base::ids::LeaseId;
use crate::base::sync::oneshot::Receiver;
use crate::base::time::{Instant, timeouts};
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{RequestId, Response, ResponseSender, Submission};
use crate::state_machine::queue::{JobChange, JobCommand};
use crate::state_machine::{Command, EncodedCommand, StateMachine};

/// The maximum total size of all waiters. The last waiter that is accepted may take the total above
/// this limit.
const MAX_BYTES: usize = 64 << 20;

/// The bytes that each waiter counts toward `MAX_BYTES`, in addition to its queue.
const WAITER_BYTES: usize = 256;

/// The waiting consumers of all queues. See the module documentation.
#[derive(Default)]
pub(super) struct JobWaiters {
    queues: BTreeMap<Bytes, WaitedQueue>,
    /// The number of jobs that have become ready in this iteration, for the queues with waiters.
    arrivals: BTreeMap<Bytes, usize>,
    /// The size of the waiters at the last check, and of those that were added since.
    bytes: usize,
    woken: Vec<ResponseSender>,
    /// The queues of the claims that this member has proposed and not applied yet.
    claims_in_flight: BTreeMap<RequestId, Bytes>,
    /// The reservations that this member has yet to propose.
    reservations: Vec<Submission>,
    election_timeout: Duration,
    next_check: Instant,
}

#[derive(Default)]
struct WaitedQueue {
    plain: VecDeque<JobWaiter>,
    workers: BTreeMap<LeaseId, ResponseSender>,
    /// The number of consecutive checks that have found ready jobs, and no claim in flight.
    unserved_checks: u32,
    /// Receives the response to the last reservation.
    reservation: Option<Receiver<Result<Response>>>,
}

pub(super) struct JobWaiter {
    pub(super) lease: LeaseId,
    /// The tag of the consumer's standing claim, if it has one.
    pub(super) tag: Option<u64>,
    pub(super) response: ResponseSender,
}

impl JobWaiters {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    /// Adds a waiter, and wakes it if a job is ready for it. Returns it if there is no room.
    pub(super) fn add(
        &mut self,
        name: &[u8],
        waiter: JobWaiter,
        machine: &StateMachine,
    ) -> Result<(), (ResponseSender, Error)> {
        let ready = machine.jobs().claimable_count(name);
        let is_worker = machine.jobs().has_slots(name, waiter.lease);
        let now = machine.leases().clock().now;
        let is_chosen = || machine.chosen_workers(now, name, ready).contains(&waiter.lease);
        if ready > 0 && (!is_worker || is_chosen()) {
            self.woken.push(waiter.response);
            return Ok(());
        }
        if self.bytes >= MAX_BYTES {
            let bytes = self.bytes;
            let text =
                format!("too many consumers wait for jobs: {bytes} bytes (limit {MAX_BYTES})");
            return Err((waiter.response, Error::new(ErrorKind::Overloaded, text)));
        }
        self.bytes += WAITER_BYTES + name.len();
        let queue = self.queues.entry(Bytes::copy_from_slice(name)).or_default();
        if is_worker {
            self.woken.extend(queue.workers.insert(waiter.lease, waiter.response));
        } else {
            queue.plain.push_back(waiter);
        }
        Ok(())
    }

    /// Notes a write that the core receives now.
    pub(super) fn on_write(&mut self, id: RequestId, command: &EncodedCommand) {
        if let Some(queue) = command.workload.claimed_queue() {
            self.claims_in_flight.insert(id, queue.clone());
        }
    }

    pub(super) fn on_response(&mut self, id: RequestId) {
        self.claims_in_flight.remove(&id);
    }

    /// Reserves the next job of a queue whose workers are active, if plain consumers wait for it.
    pub(super) fn on_worker_change(&mut self, name: &Bytes, machine: &StateMachine) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        if queue.plain.back().is_some_and(|waiter| !waiter.response.is_closed())
            && queue.reservation.as_ref().is_none_or(Receiver::has_message)
            && !machine.jobs().is_reserved(name)
        {
            let command = JobCommand { queue: name.clone(), change: JobChange::ReserveNext };
            let request = EncodedCommand::new(&Command::Job(command));
            let (submission, receiver) = Submission::new(request, self.election_timeout);
            self.reservations.push(submission);
            queue.reservation = Some(receiver);
        }
    }

    pub(super) fn next_reservation(&mut self) -> Option<Submission> {
        self.reservations.pop()
    }

    pub(super) fn has_reservations(&self) -> bool {
        !self.reservations.is_empty()
    }

    pub(super) fn on_ready(&mut self, queue: Bytes, count: usize) {
        if self.queues.contains_key(&queue) {
            let arrivals = self.arrivals.entry(queue).or_default();
            *arrivals = arrivals.saturating_add(count);
        }
    }

    pub(super) fn on_state_replaced(&mut self) {
        self.arrivals.extend(self.queues.keys().map(|queue| (queue.clone(), usize::MAX)));
    }

    /// Wakes waiters for the jobs that have become ready, and returns those that should claim.
    ///
    /// `lease_time` is the time that a tick would bring the lease clock to.
    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        lease_time: u64,
        machine: &StateMachine,
    ) -> Vec<ResponseSender> {
        for (name, jobs) in std::mem::take(&mut self.arrivals) {
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            let jobs = jobs.min(machine.jobs().claimable_count(&name));
            queue.wake_plain(jobs, &mut self.woken);
            let chosen = machine.chosen_workers(lease_time, &name, jobs);
            let waiting = chosen.iter().filter_map(|lease| queue.workers.remove(lease));
            self.woken.extend(waiting.take(jobs));
        }
        if now >= self.next_check {
            self.next_check = now.after(timeouts::JOB_CHECK.of(self.election_timeout));
            self.check(lease_time, machine);
        }
        std::mem::take(&mut self.woken)
    }

    /// Wakes consumers of each unserved queue, and removes the waiters that need not wait any more.
    fn check(&mut self, lease_time: u64, machine: &StateMachine) {
        let Self { queues, bytes, woken, claims_in_flight, .. } = self;
        let claimed: BTreeSet<_> = claims_in_flight.values().collect();
        *bytes = 0;
        queues.retain(|name, queue| {
            queue.workers.retain(|_, response| !response.is_closed());
            for waiter in std::mem::take(&mut queue.plain) {
                // The previous member of the consumer may have run its standing claim. When the
                // consumer receives no jobs from here, it releases those.
                let is_spent = |tag| machine.leases().is_claim_spent(waiter.lease, tag);
                if waiter.tag.is_some_and(is_spent) {
                    woken.push(waiter.response);
                } else if !waiter.response.is_closed() {
                    queue.plain.push_back(waiter);
                }
            }

            let is_unserved = machine.jobs().claimable_count(name) > 0 && !claimed.contains(name);
            let count = queue.observe(is_unserved);
            let left = queue.wake_plain(count, woken);
            let has_job = |lease: &LeaseId| machine.has_job_for(lease_time, name, *lease);
            let due = Vec::from_iter(queue.workers.keys().copied().filter(has_job).take(left));
            woken.extend(due.iter().filter_map(|lease| queue.workers.remove(lease)));

            let waiters = queue.plain.len() + queue.workers.len();
            *bytes += waiters * (WAITER_BYTES + name.len());
            waiters > 0
        });
    }

    pub(super) fn take_all(&mut self) -> Vec<ResponseSender> {
        let Self { queues, mut woken, .. } =
            std::mem::replace(self, Self::new(self.election_timeout));
        for queue in queues.into_values() {
            woken.extend(queue.plain.into_iter().map(|waiter| waiter.response));
            woken.extend(queue.workers.into_values());
        }
        woken
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn size(&self) -> BoundedSize {
        BoundedSize::new("bytes of waiting consumers", self.bytes, 2 * MAX_BYTES)
    }
}

impl WaitedQueue {
    /// Wakes up to `count` plain consumers. Returns how many of that count are left.
    fn wake_plain(&mut self, mut count: usize, woken: &mut Vec<ResponseSender>) -> usize {
        while count > 0
            && let Some(waiter) = self.plain.pop_front()
        {
            count -= usize::from(!waiter.response.is_closed());
            woken.push(waiter.response);
        }
        count
    }

    /// Records a check. Returns the number of consumers to wake.
    fn observe(&mut self, is_unserved: bool) -> usize {
        self.unserved_checks = if is_unserved { self.unserved_checks.saturating_add(1) } else { 0 };
        if self.unserved_checks > 1 { 2_usize.saturating_pow(self.unserved_checks - 1) } else { 0 }
    }
}
