//! Tracks the consumers, on this node or on its clients, that wait for a job to become ready.
//!
//! New jobs wake only as many consumers as can take them, in the order of their waits. To wake a
//! worker, the member proposes that worker's standing claim (`state_machine/queue/claim.rs`). If
//! the enqueue passes through this member, the claim follows it directly, and both share a commit.
//! A worker that is far ahead of others *yields* to them (`state_machine/queue/shares.rs`).
//!
//! A worker that should leave a retry to another one (`state_machine/queue/shares/retries.rs`) is
//! *held back* instead of woken, until the first ready jobs change. The member also lowers the
//! number of jobs in the claims that such a worker sends itself, so a client needs no code for it.
//!
//! A woken consumer may never claim the job, for example because its process is paused. So if a
//! queue has ready jobs at consecutive checks, each check wakes twice as many consumers as the one
//! before. It wakes none while this member has a claim of that queue in flight, because more claims
//! do not make a slow link faster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::base::ids::{Index, LeaseId};
use crate::base::time::{Instant, timeouts};
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{RequestId, Response, ResponseSender};
use crate::state_machine::queue::{ClaimCommand, MAX_BATCH_JOBS, RetryWaitEnd};
use crate::state_machine::{
    COMMAND_HEADER_BYTES, Command, CommandResponse, StateMachine, decode_request, decode_unstamped,
};

/// The maximum total size of all waiters. The last waiter that is accepted may take the total above
/// this limit.
const MAX_BYTES: usize = 64 << 20;

/// The bytes that each waiter counts toward `MAX_BYTES`, in addition to its queue and its claim.
const WAITER_BYTES: usize = 256;

/// The maximum number of workers that yield in one search for a waiter, which bounds its time.
const MAX_YIELDS: usize = 64;

/// The maximum number of workers of a queue that are held back, which bounds the time to examine
/// them again. Further workers wait for the next new job or check.
const MAX_HELD_BACK: usize = 64;

/// The waiting consumers of all queues. See the module documentation.
#[derive(Default)]
pub(super) struct JobWaiters {
    queues: BTreeMap<Bytes, WaitedQueue>,
    held_back: BTreeMap<Bytes, HeldBackWorkers>,
    /// The applied index at which `held_back` was last examined.
    examined_at: Index,
    /// The size of the waiters in `queues` and `held_back`.
    bytes: usize,
    woken: WokenWaiters,
    /// The claims that this member has proposed and not applied yet.
    claims_in_flight: BTreeMap<RequestId, ClaimCommand>,
    /// For each queue, the number of ready jobs that the current iteration enqueues.
    enqueued: BTreeMap<Bytes, usize>,
    check_interval: Duration,
    retry_wait: Duration,
    last_attempt_wait: Duration,
    next_check: Instant,
}

#[derive(Default)]
struct WaitedQueue {
    waiters: VecDeque<JobWaiter>,
    /// The number of consecutive checks that have found ready jobs, and no claim in flight.
    unserved_checks: u32,
    /// The id of the first ready job at the last check.
    first_ready: Option<Vec<u8>>,
    /// The number of checks until the workers yield again.
    checks_without_yielding: u32,
}

/// The workers that leave a ready retry of one queue to other workers.
#[derive(Default)]
struct HeldBackWorkers {
    waiters: Vec<JobWaiter>,
    /// `None` before the first examination.
    wait: Option<RetryWait>,
}

/// A wait for other workers.
struct RetryWait {
    /// When the workers have last had a chance to continue.
    since: Instant,
    /// The id of the first ready job.
    first_ready: Option<Vec<u8>>,
    first_since: Instant,
}

pub(super) enum JobWaiter {
    /// A consumer that sends its claim after it is woken.
    Plain {
        lease: LeaseId,
        response: ResponseSender,
    },
    Standing(Box<StandingClaim>),
}

pub(super) struct StandingClaim {
    pub(super) command: ClaimCommand,
    /// The encoded command, with its restriction.
    pub(super) body: Bytes,
    pub(super) share: Option<Bytes>,
    /// The timeout of the write, which begins when the claim is proposed.
    pub(super) timeout: Duration,
    pub(super) response: ResponseSender,
}

/// A number of jobs for which consumers are woken.
#[derive(Clone, Copy)]
enum NewJobs {
    Proposed(usize),
    Ready(usize),
}

#[derive(Default)]
struct WokenWaiters {
    consumers: Vec<ResponseSender>,
    claims: VecDeque<StandingClaim>,
}

impl JobWaiters {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            check_interval: timeouts::JOB_CHECK.of(election_timeout),
            retry_wait: timeouts::RETRY_WAIT.of(election_timeout),
            last_attempt_wait: timeouts::LAST_ATTEMPT_WAIT.of(election_timeout),
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, queue: &[u8], waiter: JobWaiter) {
        self.bytes += waiter.bytes(queue);
        self.queues.entry(Bytes::copy_from_slice(queue)).or_default().waiters.push_back(waiter);
    }

    /// Returns whether a new waiter should be [woken](Self::wake) at once.
    pub(super) fn has_job_for(
        &self,
        name: &[u8],
        waiter: &JobWaiter,
        machine: &StateMachine,
    ) -> bool {
        let ready = machine.jobs().claimable_count(name);
        let new = WaitedQueue::default();
        ready > self.queues.get(name).unwrap_or(&new).yielded_jobs(name, waiter, machine)
    }

    /// Wakes a waiter, or holds it back. Returns the number of jobs that it will claim at most.
    pub(super) fn wake(&mut self, name: &[u8], waiter: JobWaiter, machine: &StateMachine) -> usize {
        let limit = machine.claim_limit(name, waiter.lease(), waiter.max_jobs());
        if limit > 0 || waiter.is_spent(machine) {
            self.woken.push(waiter);
            return limit;
        }
        let held = self.held_back.entry(Bytes::copy_from_slice(name)).or_default();
        if held.waiters.len() < MAX_HELD_BACK && self.bytes < MAX_BYTES {
            self.bytes += waiter.bytes(name);
            held.waiters.push(waiter);
        } else if self.bytes < MAX_BYTES {
            self.add(name, waiter);
        } else {
            self.woken.push(waiter);
        }
        0
    }

    /// Notes a write that the core receives now. Keeps a claim from the retries of other workers.
    pub(super) fn on_write(
        &mut self,
        id: RequestId,
        payload: &mut BytesMut,
        machine: &StateMachine,
    ) {
        if Command::encoded_claim_source(payload).is_some()
            && let Ok((Command::Claim(mut claim), restriction)) =
                decode_request(Bytes::copy_from_slice(&payload[COMMAND_HEADER_BYTES..]))
        {
            // A standing claim for no job would be malformed.
            let least = usize::from(claim.is_standing);
            let limit = machine.claim_limit(&claim.queue, claim.lease, claim.max_jobs).max(least);
            if limit < claim.max_jobs {
                claim.max_jobs = limit;
                *payload = Command::Claim(claim.clone()).encode_with(&restriction);
            }
            self.claims_in_flight.insert(id, ClaimCommand { acks: Vec::new(), ..claim });
        }
        let Some(queue) = Command::encoded_enqueue_target(payload) else { return };
        // Only the first ready job is examined. If later ones are not ready, a claim finds no job.
        if let Some(count) = self.enqueued.get_mut(queue) {
            *count += 1;
        } else if self.queues.get(queue).is_some_and(|queue| !queue.waiters.is_empty())
            && let Some(Command::Job(command)) = decode_unstamped(payload)
            && machine.adds_ready_job(&command)
        {
            self.enqueued.insert(Bytes::copy_from_slice(queue), 1);
        }
    }

    /// Notes the response to a request, and reports fewer ready jobs to a worker that should wait.
    pub(super) fn on_response(
        &mut self,
        id: RequestId,
        response: &mut Response,
        machine: &StateMachine,
    ) {
        let Some(claim) = self.claims_in_flight.remove(&id) else { return };
        let Response::Applied(CommandResponse::Claimed(claimed)) = response else { return };
        if machine.claim_limit(&claim.queue, claim.lease, claimed.ready.min(1)) == 0 {
            // The worker then waits here, instead of sending one empty claim after another.
            claimed.ready = 0;
        } else if machine.leads_large_worker(&claim.queue, claim.lease) {
            // The worker then has one batch in flight instead of several.
            claimed.ready = claimed.ready.min(MAX_BATCH_JOBS);
        }
    }

    /// Returns the next claim to propose. Call this after the other writes of the iteration.
    pub(super) fn next_claim(&mut self, machine: &StateMachine) -> Option<StandingClaim> {
        while let Some((name, jobs)) = self.enqueued.pop_first() {
            self.wake_for(&name, NewJobs::Proposed(jobs), machine);
        }
        self.woken.claims.pop_front()
    }

    pub(super) fn has_claims(&self) -> bool {
        !self.woken.claims.is_empty()
    }

    /// Returns the queues whose held-back workers have waited too long for the other workers.
    pub(super) fn end_retry_waits(
        &mut self,
        now: Instant,
        machine: &StateMachine,
    ) -> Vec<(Bytes, RetryWaitEnd)> {
        let mut ended = Vec::new();
        for (name, held) in &mut self.held_back {
            let first = machine.jobs().first_claimable(name);
            let new = || RetryWait { since: now, first_ready: None, first_since: now };
            let wait = held.wait.get_or_insert_with(new);
            if first != wait.first_ready.as_deref() {
                wait.first_ready = first.map(Vec::from);
                wait.first_since = now;
            }
            if first.is_none() || now.since(wait.since) < self.retry_wait {
                continue;
            }
            wait.since = now;
            let end = match now.since(wait.first_since) {
                stuck_for if stuck_for >= self.last_attempt_wait => RetryWaitEnd::Overdue,
                stuck_for if stuck_for >= self.retry_wait => RetryWaitEnd::Stuck,
                _ => RetryWaitEnd::Progress,
            };
            ended.push((name.clone(), end));
        }
        ended
    }

    /// Wakes waiters for the jobs in `arrivals`, and returns the consumers that should claim now.
    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        arrivals: BTreeMap<Bytes, usize>,
        machine: &StateMachine,
    ) -> Vec<ResponseSender> {
        if now >= self.next_check || machine.applied().0 != self.examined_at {
            self.examine_held_back(machine);
        }
        for (name, jobs) in arrivals {
            self.wake_for(&name, NewJobs::Ready(jobs), machine);
        }
        if now >= self.next_check {
            self.next_check = now.after(self.check_interval);
            self.check(machine);
        }
        std::mem::take(&mut self.woken.consumers)
    }

    /// Wakes the held-back workers that may claim now. Those without a ready job wait as usual.
    fn examine_held_back(&mut self, machine: &StateMachine) {
        self.examined_at = machine.applied().0;
        for (name, held) in std::mem::take(&mut self.held_back) {
            let mut jobs = machine.jobs().claimable_count(&name);
            for waiter in held.waiters {
                self.bytes -= waiter.bytes(&name);
                if jobs == 0 || waiter.is_closed() {
                    self.add(&name, waiter);
                } else {
                    jobs -= self.wake(&name, waiter, machine).min(jobs);
                }
            }
            if let Some(still_held) = self.held_back.get_mut(&name) {
                still_held.wait = held.wait;
            }
        }
    }

    /// Wakes the first waiters of a queue until they can take the `new` jobs.
    fn wake_for(&mut self, name: &[u8], new: NewJobs, machine: &StateMachine) {
        let Some(queue) = self.queues.get(name) else { return };
        let ready = machine.jobs().claimable_count(name);
        let (mut jobs, all_jobs) = match new {
            NewJobs::Proposed(jobs) => (jobs, ready + jobs),
            NewJobs::Ready(jobs) => (jobs.min(ready), ready),
        };
        let mut yields_left = queue.waiters.len().min(MAX_YIELDS);
        while jobs > 0
            && yields_left > 0
            && let Some(queue) = self.queues.get_mut(name)
            && let Some(first) = queue.waiters.front()
        {
            if all_jobs <= queue.yielded_jobs(name, first, machine) {
                queue.waiters.rotate_left(1);
                yields_left -= 1;
                continue;
            }
            if matches!((new, first), (NewJobs::Proposed(_), JobWaiter::Plain { .. })) {
                // This consumer keeps its turn, but can claim only when the job exists.
                return;
            }
            let waiter = queue.waiters.pop_front().expect("the queue has a waiter");
            self.bytes -= waiter.bytes(name);
            if !waiter.is_closed() {
                let taken = self.wake(name, waiter, machine);
                jobs = jobs.saturating_sub(taken);
                yields_left -= usize::from(taken == 0);
            }
        }
    }

    /// Wakes consumers of each unserved queue, and removes the waiters that need not wait any more.
    fn check(&mut self, machine: &StateMachine) {
        let claimed: BTreeSet<_> =
            self.claims_in_flight.values().map(|claim| &claim.queue).collect();
        self.bytes = 0;
        for (name, held) in &self.held_back {
            self.bytes += held.waiters.iter().map(|waiter| waiter.bytes(name)).sum::<usize>();
        }
        let mut due = Vec::new();
        self.queues.retain(|name, queue| {
            let mut to_wake =
                queue.observe(machine.jobs().first_claimable(name), claimed.contains(name));
            for waiter in std::mem::take(&mut queue.waiters) {
                if waiter.is_closed() {
                    continue;
                }
                if waiter.is_spent(machine) {
                    // The worker's previous member may have claimed jobs for it. When the worker
                    // receives no jobs from here, it releases those.
                    self.woken.consumers.push(waiter.into_response());
                } else if to_wake > 0 {
                    to_wake -= 1;
                    due.push((name.clone(), waiter));
                } else {
                    self.bytes += waiter.bytes(name);
                    queue.waiters.push_back(waiter);
                }
            }
            if queue.checks_without_yielding > 0 {
                self.bytes += WAITER_BYTES + name.len();
            }
            !queue.waiters.is_empty() || queue.checks_without_yielding > 0
        });
        for (name, waiter) in due {
            self.wake(&name, waiter, machine);
        }
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        self.bytes = 0;
        let WokenWaiters { consumers, claims } = std::mem::take(&mut self.woken);
        let waiting =
            std::mem::take(&mut self.queues).into_values().flat_map(|queue| queue.waiters);
        let woken = claims.into_iter().map(|claim| claim.response).chain(consumers);
        let held = std::mem::take(&mut self.held_back).into_values().flat_map(|held| held.waiters);
        waiting.chain(held).map(JobWaiter::into_response).chain(woken)
    }

    /// Fails if no further consumer can wait.
    pub(super) fn check_room(&self) -> Result<()> {
        if self.bytes < MAX_BYTES {
            return Ok(());
        }
        let bytes = self.bytes;
        let text = format!("too many consumers wait for jobs: {bytes} bytes (limit {MAX_BYTES})");
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn size(&self) -> BoundedSize {
        BoundedSize::new("bytes of waiting consumers", self.bytes, 2 * MAX_BYTES)
    }
}

impl WaitedQueue {
    /// Returns up to how many jobs `waiter` leaves to other workers.
    fn yielded_jobs(&self, name: &[u8], waiter: &JobWaiter, machine: &StateMachine) -> usize {
        // A lagging worker may be held back from a retry, and both would wait for each other.
        if self.checks_without_yielding > 0 || machine.has_ready_retry(name) {
            return 0;
        }
        machine.slots_of_lagging_workers(name, waiter.lease())
    }

    /// Records a check that finds the job `first`. Returns the number of consumers to wake.
    fn observe(&mut self, first: Option<&[u8]>, has_claim_in_flight: bool) -> usize {
        // A job that no consumer waits for does not count as unserved.
        let first = first.filter(|_| !self.waiters.is_empty());
        let is_stuck = first.is_some() && first == self.first_ready.as_deref();
        self.checks_without_yielding = if is_stuck {
            timeouts::NO_YIELDING.count_of(timeouts::JOB_CHECK)
        } else {
            self.checks_without_yielding.saturating_sub(1)
        };
        self.first_ready = first.map(Vec::from);

        let is_unserved = first.is_some() && !has_claim_in_flight;
        self.unserved_checks = if is_unserved { self.unserved_checks.saturating_add(1) } else { 0 };
        if self.unserved_checks > 1 { 2_usize.saturating_pow(self.unserved_checks - 1) } else { 0 }
    }
}

impl WokenWaiters {
    fn push(&mut self, waiter: JobWaiter) {
        match waiter {
            JobWaiter::Plain { response, .. } => self.consumers.push(response),
            JobWaiter::Standing(claim) => self.claims.push_back(*claim),
        }
    }
}

impl JobWaiter {
    fn claim(&self) -> Option<&StandingClaim> {
        if let Self::Standing(claim) = self { Some(claim) } else { None }
    }

    fn lease(&self) -> LeaseId {
        match self {
            Self::Plain { lease, .. } => *lease,
            Self::Standing(claim) => claim.command.lease,
        }
    }

    fn max_jobs(&self) -> usize {
        self.claim().map_or(1, |claim| claim.command.max_jobs)
    }

    fn bytes(&self, queue: &[u8]) -> usize {
        WAITER_BYTES + queue.len() + self.claim().map_or(0, |claim| claim.body.len())
    }

    fn is_spent(&self, machine: &StateMachine) -> bool {
        let Some(StandingClaim { command, .. }) = self.claim() else { return false };
        machine.leases().is_claim_spent(command.lease, command.tag)
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Plain { response, .. } => response.is_closed(),
            Self::Standing(claim) => claim.response.is_closed(),
        }
    }

    pub(super) fn into_response(self) -> ResponseSender {
        match self {
            Self::Plain { response, .. } => response,
            Self::Standing(claim) => claim.response,
        }
    }
}

impl StandingClaim {
    /// Returns the claim as the payload of a write.
    pub(super) fn payload(&self) -> BytesMut {
        let mut payload = BytesMut::zeroed(COMMAND_HEADER_BYTES);
        payload.extend_from_slice(&self.body);
        payload
    }
}
