//! Chooses which of the consumers that wait for a job (`requests/waits.rs`) to wake.
//!
//! Most jobs reach their worker without this (`state_machine/queue/hand_over.rs`). The others wake
//! the workers that the same rule chooses. *Plain* consumers offer no slots: the callers of
//! `claim`, and workers in format 1. New jobs wake as many of them as there are jobs, in the order
//! of their waits. If a hand-over passes them over, the member reserves the next job for them.
//!
//! A woken consumer may never claim the job, for example because its process is paused. So if a
//! queue has ready jobs at consecutive checks, each check wakes twice as many consumers as the one
//! before. It wakes none while this member has a claim of that queue in flight, because more claims
//! do not make a slow link faster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::base::ids::LeaseId;
use crate::base::sync::oneshot::Receiver;
use crate::base::time::{Instant, timeouts};
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{
    Condition, RequestId, Response, ResponseSender, Submission, Topic, Waits, wait,
};
use crate::state_machine::queue::{JobChange, JobCommand};
use crate::state_machine::{Command, EncodedCommand, StateMachine};

/// The maximum total size of all waiters. The last waiter that is accepted may take the total above
/// this limit.
const MAX_BYTES: usize = 64 << 20;

/// The bytes that each waiter counts toward `MAX_BYTES`, in addition to its queue.
const WAITER_BYTES: usize = 256;

/// The queues for which consumers wait. See the module documentation.
#[derive(Default)]
pub(super) struct JobWakeUps {
    queues: BTreeMap<Bytes, WaitedQueue>,
    /// The number of jobs that have become ready in this iteration, for the queues with waiters.
    arrivals: BTreeMap<Bytes, usize>,
    /// The size of the waiters at the last check, and of those that were added since.
    bytes: usize,
    /// The queues of the claims that this member has proposed and not applied yet.
    claims_in_flight: BTreeMap<RequestId, Bytes>,
    /// The reservations that this member has yet to propose.
    reservations: Vec<Submission>,
    election_timeout: Duration,
    next_check: Instant,
}

#[derive(Default)]
struct WaitedQueue {
    /// The number of consecutive checks that have found ready jobs, and no claim in flight.
    unserved_checks: u32,
    /// Receives the response to the last reservation.
    reservation: Option<Receiver<Result<Response>>>,
}

impl JobWakeUps {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    /// Adds a waiter, unless a job is ready for it or there is no room.
    pub(super) fn add(
        &mut self,
        wait::Job { queue: name, lease }: &wait::Job,
        response: ResponseSender,
        machine: &StateMachine,
        waits: &mut Waits,
    ) {
        let ready = machine.jobs().claimable_count(name);
        let worker = machine.jobs().has_slots(name, *lease).then_some(*lease);
        let now = machine.leases().clock().now;
        let is_chosen = |lease| machine.chosen_workers(now, name, ready).contains(&lease);
        if ready > 0 && worker.is_none_or(is_chosen) {
            return waits.ended.push((response, Response::Done));
        }
        if self.bytes >= MAX_BYTES {
            let bytes = self.bytes;
            let text =
                format!("too many consumers wait for jobs: {bytes} bytes (limit {MAX_BYTES})");
            let error = Error::new(ErrorKind::Overloaded, text);
            return waits.ended.push((response, Response::Failed(error)));
        }
        self.bytes += WAITER_BYTES + name.len();
        // Copy the name, so that the waiter does not keep a client's frame in memory.
        let known = self.queues.entry(Bytes::copy_from_slice(name));
        waits.add(Condition::Job { queue: known.key().clone(), worker }, response, machine);
        known.or_default();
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
    pub(super) fn on_worker_change(&mut self, name: &Bytes, machine: &StateMachine, waits: &Waits) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        if waits.is_awaited(Topic::Jobs(name.clone(), None))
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

    /// Wakes waiters for the jobs that have become ready.
    ///
    /// `lease_time` is the time that a tick would bring the lease clock to.
    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        lease_time: u64,
        machine: &StateMachine,
        waits: &mut Waits,
    ) {
        for (name, jobs) in std::mem::take(&mut self.arrivals) {
            let mut jobs = jobs.min(machine.jobs().claimable_count(&name));
            if jobs == 0 {
                continue;
            }
            let mut wake = |worker, count| {
                let topic = Topic::Jobs(name.clone(), worker);
                waits.wake(topic.clone()..=topic, count, |_| true)
            };
            wake(None, jobs);
            for lease in machine.chosen_workers(lease_time, &name, jobs) {
                jobs -= wake(Some(lease), jobs);
            }
        }
        if now >= self.next_check {
            self.next_check = now.after(timeouts::JOB_CHECK.of(self.election_timeout));
            self.check(lease_time, machine, waits);
        }
    }

    /// Wakes consumers of each unserved queue, and removes the waiters that need not wait any more.
    fn check(&mut self, lease_time: u64, machine: &StateMachine, waits: &mut Waits) {
        let claimed: BTreeSet<_> = self.claims_in_flight.values().collect();
        self.bytes = 0;
        self.queues.retain(|name, queue| {
            let is_unserved = machine.jobs().claimable_count(name) > 0 && !claimed.contains(name);
            let last = Topic::Jobs(name.clone(), Some(LeaseId::new(u64::MAX)));
            let consumers = Topic::Jobs(name.clone(), None)..=last;
            waits.wake(consumers.clone(), queue.observe(is_unserved), |topic| match topic {
                Topic::Jobs(_, Some(lease)) => machine.has_job_for(lease_time, name, *lease),
                _ => true,
            });
            let waiters = waits.sweep(consumers);
            self.bytes += waiters * (WAITER_BYTES + name.len());
            waiters > 0
        });
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn size(&self) -> BoundedSize {
        BoundedSize::new("bytes of waiting consumers", self.bytes, 2 * MAX_BYTES)
    }
}

impl WaitedQueue {
    /// Records a check. Returns the number of consumers to wake.
    fn observe(&mut self, is_unserved: bool) -> usize {
        self.unserved_checks = if is_unserved { self.unserved_checks.saturating_add(1) } else { 0 };
        if self.unserved_checks > 1 { 2_usize.saturating_pow(self.unserved_checks - 1) } else { 0 }
    }
}
