//! The event loop: each iteration processes the queued input and executes the resulting outputs.
//!
//! An iteration never waits for a disk. The mailbox limits the input, and thus the duration, of an
//! iteration.

mod inputs;

use std::time::Duration;

use bytes::Bytes;
use slab::Slab;

use crate::base::status::Status;
use crate::base::time::Instant;
use crate::base::time::phase::PhaseTracker;
use crate::cluster::io::{Input, Output, ReplicaInput, RequestId, Response};
use crate::cluster::lifecycle::Core;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, Result};
use crate::mvcc::RangeSet;
use crate::requests::{Limits, StageTimes, Submission};
use crate::state_machine::Effect;

use super::held_requests::HeldRequests;
use super::holder_reports::HolderReports;
use super::job_reports::JobReports;
use super::mailbox::{Mailbox, MailboxBatch};
use super::member_gate::MemberGate;
use super::responses::Responses;
use super::schedule_reports::{ScheduleReports, ScheduleStall};
use super::slow_requests::SlowRequests;
use super::waiters::Waiters;
use crate::requests::PendingRequest;

/// The capacity to which the queues of the event loop shrink after an iteration. A burst of small
/// envelopes, of effects or of ended waits can make a queue very long.
pub(super) const KEPT_ITEMS: usize = 4_096;

/// The core and the requests that wait for its responses.
pub struct Driver {
    pub core: Core,
    /// The requests that wait for the core's response, indexed by request id. Their payloads have
    /// been moved to the core.
    pending_requests: Slab<PendingRequest>,
    batch: MailboxBatch,
    writes: MemberGate,
    held: HeldRequests,
    /// The effects of the entries of this iteration.
    effects: Vec<Effect>,
    waiters: Waiters,
    job_reports: JobReports,
    holder_reports: HolderReports,
    schedule_reports: ScheduleReports,
    slow: SlowRequests,
    phase_tracker: PhaseTracker,
    /// The responses of the current iteration. They are sent after the driver lock is released,
    /// because waking a caller can run the caller's code.
    responses: Responses,
}

impl Driver {
    pub fn new(core: Core, limits: Limits) -> Self {
        Self {
            writes: MemberGate::new(limits),
            core,
            pending_requests: Slab::new(),
            batch: MailboxBatch::default(),
            held: HeldRequests::default(),
            effects: Vec::new(),
            waiters: Waiters::new(limits.election_timeout),
            job_reports: JobReports::default(),
            holder_reports: HolderReports::new(),
            schedule_reports: ScheduleReports::new(),
            slow: SlowRequests::new(limits.slow_call_threshold),
            phase_tracker: PhaseTracker::default(),
            responses: Responses::default(),
        }
    }

    /// Runs one iteration of the event loop. An error halts the node.
    ///
    /// `execute` is called with the outputs of the core, in order. It must not block.
    /// `read_wall_clock` returns the time since the Unix epoch.
    ///
    /// The caller must publish the new state to local readers before it sends the output envelopes.
    /// The reason is that an envelope can cause another member to acknowledge a write. From then
    /// on, this node must not return values from before that write.
    pub fn run_once(
        &mut self,
        read_clock: impl FnOnce() -> Instant,
        read_wall_clock: impl Fn() -> Duration,
        mailbox: &Mailbox,
        mut execute: impl FnMut(Output) -> Result<()>,
    ) -> Result<Responses> {
        // Collect garbage for the previous iteration's writes. This happens now because, at the end
        // of that iteration, it would have delayed the responses.
        self.core.garbage_collector().assist();
        mailbox.take_all(&mut self.batch);
        // Read the clock after taking the input: `now` must not be earlier than any input (see
        // `Core::handle`).
        let now = read_clock();
        if let Some(phase) = self.phase_tracker.update(now, &read_wall_clock) {
            self.core.handle(now, Input::Phase(phase))?;
        }
        self.slow.clock.advance(now);

        // Process reports of durable writes first, then messages from peers, then new requests.
        let mut crashes = Vec::new();
        while let Some(report) = self.batch.reports.pop_front() {
            match report {
                // Handle a `Gone` report after the envelopes. Otherwise the crashed member's last
                // envelopes would make it look alive again.
                Input::Replica(ReplicaInput::Gone { .. }) => crashes.push(report),
                report => self.core.handle(now, report)?,
            }
        }
        while let Some(envelope) = self.batch.envelopes.pop_front() {
            self.core.handle(now, Input::Replica(ReplicaInput::Deliver(envelope)))?;
        }
        for report in crashes {
            self.core.handle(now, report)?;
        }
        self.batch.envelopes.shrink_to(KEPT_ITEMS);

        self.writes.begin_iteration(now, &self.core);
        while let Some(request) =
            self.next_request(mailbox).or_else(|| self.next_reservation(now, mailbox))
        {
            if let Some(input) = self.register_request(now, request, mailbox) {
                self.core.handle(now, input)?;
            }
        }
        for (request, error) in self.writes.gate.failed.drain(..) {
            self.responses.push(request, Response::Failed(error));
        }

        self.core.handle(now, Input::Time)?;
        while let Some(output) = self.core.poll()? {
            match output {
                Output::Respond { request_id, response } => {
                    self.waiters.key_queues.on_response(now, request_id.0, &response);
                    self.finish(request_id, response);
                }
                Output::Applied(mut effects) => self.effects.append(&mut effects),
                Output::LeaseLost(lease) => self.responses.lost_leases.push(lease),
                output => execute(output)?,
            }
        }

        self.writes.end_iteration(now, self.core.machine());
        let is_idle = self.pending_requests.is_empty() && self.writes.len() == 0;
        self.held.end_iteration(now, &mut self.core, is_idle, &mut self.responses);
        self.slow.end_iteration(now, &self.core, &mut self.responses.responses);
        self.pass_on_effects(now);
        self.waiters.end_iteration(now, &self.core, &mut self.responses);
        self.job_reports.end_iteration(now, &mut self.core);
        self.holder_reports.end_iteration(now, &self.core);
        self.schedule_reports.end_iteration(now, read_wall_clock, &self.core);
        Ok(std::mem::take(&mut self.responses))
    }

    /// Passes each effect to the callers that wait for it, or to the log and the metrics.
    fn pass_on_effects(&mut self, now: Instant) {
        let Self { core, waiters, .. } = self;
        for effect in self.effects.drain(..) {
            waiters.waits.on_effect(&effect);
            match effect {
                Effect::WaitQueue(_) | Effect::ClaimEnded { .. } => {}
                Effect::Transact(attempt) => waiters.key_queues.on_attempt(now, attempt),
                Effect::JobsReady { queue, count } => waiters.jobs.on_ready(queue, count),
                Effect::WorkerChanged { queue, .. } => {
                    waiters.jobs.on_worker_change(&queue, core.machine(), &waiters.waits);
                }
                Effect::JobAttemptEnded(attempt) => self.job_reports.on_attempt(now, core, attempt),
                Effect::HolderExpired(holder) => self.holder_reports.on_expiry(now, core, *holder),
                Effect::StateReplaced => {
                    waiters.key_queues.on_state_replaced(now);
                    waiters.jobs.on_state_replaced();
                }
            }
        }
        self.effects.shrink_to(KEPT_ITEMS);
    }

    /// Returns the state of the queues, and their attempts since the last call.
    #[cfg(feature = "metrics")]
    pub(in crate::node) fn sample_queues(&mut self) -> super::queue_samples::QueueSamples {
        self.job_reports.sampler.take(&self.core)
    }

    /// Returns the keys of the readable schedules that make no jobs, with the causes.
    pub(in crate::node) fn stalled_schedules<'a>(
        &'a self,
        readable: &'a RangeSet,
    ) -> impl Iterator<Item = (&'a Bytes, &'a ScheduleStall)> {
        self.schedule_reports.stalled(readable)
    }

    /// Returns when the last slow request ended, and how long it waited in each stage.
    pub fn last_slow_call(&self) -> Option<(Instant, StageTimes)> {
        self.slow.last
    }

    /// Returns the next request for the core. Writes go through `writes`, which may hold them
    /// back.
    fn next_request(&mut self, mailbox: &Mailbox) -> Option<PendingRequest> {
        let machine = self.core.machine();
        while let Some(request) = self.batch.requests.pop_front() {
            if let Some(admitted) = self.writes.admit(request, machine, mailbox) {
                return Some(admitted);
            }
        }
        self.writes.pop(machine)
    }

    /// Returns the next reservation of a job for the core, as a write of this member.
    fn next_reservation(&mut self, now: Instant, mailbox: &Mailbox) -> Option<PendingRequest> {
        loop {
            let Submission { request, timeout, response, .. } =
                self.waiters.jobs.next_reservation()?;
            let waiter = PendingRequest::timer(response);
            let bytes = request.payload_bytes();
            if !mailbox.try_reserve(bytes) {
                // The next hand-over causes another attempt.
                self.responses.push(waiter, Response::Done);
                continue;
            }
            let write = PendingRequest { request, timeout, received_at: now, bytes, ..waiter };
            if let Some(admitted) = self.writes.admit(write, self.core.machine(), mailbox) {
                return Some(admitted);
            }
        }
    }

    /// Returns the core's status, with the writes of `writes` added to the counters.
    pub fn status(&self) -> Status {
        let mut status = self.core.status();
        status.traffic.pending_writes += self.writes.len() as u64;
        status.traffic.failed_writes += self.writes.expired;
        status
    }

    /// Returns the latest time at which the next iteration may start.
    pub fn wake_at(&self) -> Instant {
        let at = self.held.wake_at().unwrap_or_else(|| self.core.wake_at());
        let at = at.min(self.writes.wake_at());
        self.waiters.wake_at().map_or(at, |due| due.min(at))
    }

    /// Collects some garbage. Examines about `record_count` records, in about 2 µs each.
    ///
    /// Returns whether to call this again. Every few calls, the caller must release the driver lock
    /// for other threads, and run an iteration.
    pub fn collect_garbage(&mut self, record_count: usize) -> bool {
        let mut gc = self.core.garbage_collector();
        let before = gc.physically_compacted();
        let has_more = gc.collect(record_count);
        // Also return true if garbage collection has progressed and compaction requests are waiting
        // for it. The caller then runs another iteration, which can respond to these requests.
        has_more || (self.held.has_compactions() && gc.physically_compacted() != before)
    }

    /// Removes and returns all unanswered requests and all managed leases when the node shuts down.
    ///
    /// The requests fail with the error from `make_error`. If the core has received a write, the
    /// error reports the outcome as unknown, because the write may still be applied.
    pub fn take_unanswered(
        &mut self,
        mailbox: &Mailbox,
        make_error: impl Fn() -> Error,
    ) -> Responses {
        let Responses { responses, mut lost_leases } = std::mem::take(&mut self.responses);
        let admitted = self
            .pending_requests
            .drain()
            .chain(self.held.take_all())
            .chain(responses.into_iter().map(|(request, _)| request))
            .chain(self.waiters.take_all().map(PendingRequest::timer));
        let mut unanswered = Responses::default();
        for request in admitted {
            let error = make_error();
            let error =
                if request.request.has_effect() { error.with_unknown_outcome() } else { error };
            unanswered.push(request, Response::Failed(error));
        }

        // The core has not seen these requests, so they have no effect.
        let mut queued = std::mem::take(&mut self.batch).requests;
        queued.extend(self.writes.take_all());
        mailbox.take_all(&mut self.batch);
        queued.append(&mut self.batch.requests);
        self.batch = MailboxBatch::default();
        for request in queued {
            unanswered.push(request, Response::Failed(make_error()));
        }
        lost_leases.extend(self.core.end_managed_leases());
        Responses { lost_leases, ..unanswered }
    }

    /// Appends the size and the limit of each queue outside the core to `out`.
    ///
    /// Call this between iterations.
    #[cfg(any(test, feature = "internals"))]
    pub fn sizes(&self, mailbox: &Mailbox, out: &mut Vec<BoundedSize>) {
        mailbox.sizes(out);
        let limit = mailbox.request_bound();
        out.extend([
            BoundedSize::new("registered requests", self.pending_requests.len(), limit),
            BoundedSize::new("queued writes", self.writes.len(), limit),
            BoundedSize::new("unsent responses", self.responses.responses.len(), 0),
        ]);
        out.extend(self.held.sizes(limit));
        out.extend(self.waiters.sizes(limit));
    }

    /// Handles the response of the core to a request.
    fn finish(&mut self, request_id: RequestId, response: Response) {
        let index = usize::try_from(request_id.0).expect("a request id is the index of a slot");
        let pending = self.pending_requests.try_remove(index).expect("a request has one response");
        self.waiters.jobs.on_response(request_id);
        self.writes.gate.on_response(&pending, &response);
        // After a large batch, most of the core's remaining outputs are responses. Reserve room for
        // all of them now, so that the vector is not reallocated repeatedly.
        self.responses.responses.reserve(self.core.output_count() + 1);
        self.held.on_response(pending, response, &self.core, &mut self.responses);
    }
}

#[cfg(test)]
mod tests;
