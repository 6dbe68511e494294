//! Sends a client's writes. The *agent* (`PendingWrites` and `LeaseAgent`) numbers and retries
//! them.
//!
//! Each write names the client's origin (`origin.rs`), under which every member records the
//! responses to the client's last writes ([`client_window`]). So a write is applied only once,
//! even if the client sends it through several members. Lease renewals are harmless to repeat,
//! so they need no origin and overtake all other writes.
//!
//! A client has a [`Gate`] like a member, because its member cannot learn that a caller has gone.
//!
//! The cluster evicts unused origins. The client requests a new origin only after a member has
//! reported the eviction and all writes in flight have been answered. A write that only the
//! current member has seen is then resent with the new origin. A write that was also sent on an
//! earlier link fails with an unknown outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use super::origin::OriginKeeper;
use super::state::ClientContext;
use crate::base::escaped::Escaped;
use crate::base::format::Format;
use crate::base::ids::ClusterId;
use crate::base::time::Instant;
use crate::client::frame::{ClientFrame, MAX_FLIGHT_BYTES, RelayedWrite};
use crate::client::stream::{LinkStream, MAX_UNSENT_BYTES};
use crate::error::{Error, ErrorKind, WriteOutcome};
use crate::requests::{
    AgentContext, Gate, LeaseAgent, LeaseWrite, MIN_WINDOW_COST, PendingRequest, PendingWrite,
    PendingWrites, Request, RequestId, Response, ResponseValue, Submission, WriteClass, WriteOwner,
    WriteRequest, WriteTicket, must_repeat_cleanup, write,
};
use crate::state_machine::{
    CommandResponse, QueueBusy, Rejection, Turn, client_window, header_origin, without_header,
};
use crate::transport::Lane;

/// The request id reserved for ending the sessions. It cannot collide: callers' ids start at 1.
const END_SESSIONS: RequestId = RequestId(0);

/// The cost of a write is its size up to this limit, so that three writes always fit into the
/// window. With fewer, the links to the member, to the Raft leader and back would work in turns.
const MAX_WRITE_COST: usize = MIN_WINDOW_COST.div_ceil(3);

pub(super) struct ClientWrites {
    pending: PendingWrites,
    pub(super) leases: LeaseAgent,
    pub(super) origin: OriginKeeper,
    gate: Gate,
    /// The writes that have passed the gate. Their payloads have been moved to `pending`.
    callers: BTreeMap<RequestId, PendingRequest>,
    /// The size of the writes of `callers`.
    bytes: usize,
    /// Whether the last `send` has skipped a write, because the client had no origin, or because
    /// the link or the window was full.
    has_skipped: bool,
    have_sessions_ended: bool,
}

impl ClientWrites {
    pub(super) fn new(heartbeat: Duration) -> Self {
        Self {
            pending: PendingWrites::new(),
            leases: LeaseAgent::new(heartbeat),
            origin: OriginKeeper::new(),
            gate: Gate::new(MAX_FLIGHT_BYTES),
            callers: BTreeMap::new(),
            bytes: 0,
            has_skipped: false,
            have_sessions_ended: false,
        }
    }

    pub(super) fn add(&mut self, cx: &mut ClientContext, submission: Submission) {
        let mut write = PendingRequest::new(submission, cx.now);
        if let Request::Write(WriteRequest::OpenLease(open)) = &write.request {
            cx.has_tied_leases |= open.opening.is_tied;
        }
        cx.has_output = true;
        if Gate::is_bypassed_by(&write.request) {
            return self.start(cx, write);
        }
        write.ticket = WriteTicket::new(&write.request, write.bytes);
        write.ticket.cost = write.bytes.min(MAX_WRITE_COST);
        self.gate.advance(cx.now, cx.limits.election_timeout);
        let class = write.ticket.class;
        if self.gate.is_free_for(class) && self.open_classes(cx.info.format)(class) {
            self.start(cx, write);
        } else {
            cx.add_deadline(write.deadline());
            self.gate.push(write);
        }
    }

    /// Returns a function that tells whether the limits of the member leave room for a class.
    fn open_classes(&self, format: Format) -> impl Fn(WriteClass) -> bool + use<> {
        let has_slot = self.pending.len() < client_window(format);
        let has_bytes = self.bytes < MAX_FLIGHT_BYTES;
        move |class| has_slot && (has_bytes || class <= WriteClass::Small)
    }

    /// Passes a caller's write to the agent.
    fn start(&mut self, cx: &mut ClientContext, mut write: PendingRequest) {
        let id = RequestId(cx.next_id());
        let deadline = write.deadline();
        self.gate.start(write.ticket);
        self.bytes += write.bytes;
        match &mut write.request {
            Request::Write(WriteRequest::KeepAlive(write::KeepAlive { lease })) => {
                self.leases.keep_alive(cx, id, *lease, deadline);
            }
            Request::Write(WriteRequest::OpenLease(write::OpenLease { opening })) => {
                self.leases.open(cx, &mut self.pending, id, opening.take(), deadline);
            }
            Request::Write(
                WriteRequest::Command(command) | WriteRequest::Compact(write::Compact { command }),
            ) => {
                let owner = WriteOwner::Caller(id);
                if let Err(error) = self.pending.push(cx, owner, command.take(), deadline) {
                    cx.respond(id, Response::Failed(error));
                }
            }
            request => unreachable!("a client admits no {request:?} as a write"),
        }
        self.callers.insert(id, write);
    }

    /// Starts the writes for which the gate and the dedup window have room.
    ///
    /// Then `leases` adds its own writes, such as renewals and cleanup.
    pub(super) fn maintain(&mut self, cx: &mut ClientContext) {
        self.gate.advance(cx.now, cx.limits.election_timeout);
        self.take_responses(cx);
        while let Some(write) = self.gate.pop(self.open_classes(cx.info.format)) {
            self.start(cx, write);
        }
        for (write, error) in self.gate.failed.drain(..) {
            cx.fail(write.response, error);
        }
        self.leases.maintain(cx, &mut self.pending);
    }

    pub(super) fn on_new_link(&mut self, now: Instant) {
        self.leases.managed.renew_tied(now);
        self.pending.rewind();
        self.origin.on_new_link();
    }

    pub(super) fn send(&mut self, cx: &mut ClientContext, out: &mut LinkStream) {
        self.request_origin(cx, out);
        let origin = self.origin.id();
        if std::mem::take(&mut self.has_skipped) {
            self.pending.rewind();
        }

        // Hold writes back while the link's output buffer is full. If a write then times out
        // without having been sent, its caller can be told for certain that it was not applied.
        let mut unsent = out.unsent_bytes();
        let window = client_window(cx.info.format);
        let batch = self.pending.next_batch(cx, usize::MAX, |position, write| {
            if write.is_renewal() {
                return true;
            }
            let may_send = origin.is_some() && position < window && unsent < MAX_UNSENT_BYTES;
            unsent += write.payload.len();
            self.has_skipped |= !may_send;
            may_send
        });

        for payload in batch {
            let sequence = header_origin(&payload).expect("a pending write has a header").sequence;
            let command = without_header(&payload);
            // Check the size again: the client may have moved to a member with a lower limit since
            // the call was made.
            if let Err(error) = cx.check_frame_size(command.len()) {
                self.on_refused(cx, sequence, error);
                continue;
            }
            let write = self.pending.get(sequence).expect("the write is pending");
            let request = match write.owner {
                WriteOwner::Caller(id) => Some(&self.callers[&id].request),
                _ => None,
            };
            let is_physical = matches!(request, Some(Request::Write(WriteRequest::Compact(_))));
            // A later attempt could find the queue busy with the entry of an earlier one.
            let is_try = request.and_then(Request::command).is_some_and(|command| command.is_try)
                && write.attempts == 1
                && cx.info.format >= Format::SECOND;
            let watermark = self.pending.oldest_sequence();
            let timeout = write.deadline.since(cx.now);
            let origin = origin.unwrap_or_default();
            let lane = if write.is_renewal() { Lane::Urgent } else { Lane::Bulk };
            let write = RelayedWrite { origin, sequence, watermark, timeout, is_physical, command };
            let frame = if is_try { ClientFrame::TryWrite } else { ClientFrame::Write };
            out.send(lane, &frame(write));
        }
    }

    /// Requests an origin if a write needs one.
    ///
    /// After an eviction, this first waits until no write that uses the old origin is in flight.
    fn request_origin(&mut self, cx: &mut ClientContext, out: &mut LinkStream) {
        let route = cx.route;
        if self.origin.is_evicted() && !self.pending.iter().any(|write| is_in_flight(write, route))
        {
            self.origin.request_again(cx.now);
            self.fail_where(cx, |write| {
                (write.attempts > 0 && !write.is_renewal()).then(evicted_error)
            });
        }
        let is_waiting = || !self.pending.iter().all(PendingWrite::is_renewal);
        if let Some(frame) = self.origin.request(cx.now, cx.info.format, is_waiting) {
            out.send(Lane::Bulk, &frame);
        }
    }

    pub(super) fn on_origin(&mut self, cx: &mut ClientContext, response: Response) {
        if !self.origin.is_requested() {
            return;
        }
        let retry_at = cx.now.after(cx.heartbeat());
        self.origin.request_again(retry_at);
        match response {
            Response::Applied(CommandResponse::OriginOpened(id)) => self.origin.on_opened(id),
            Response::Applied(CommandResponse::Rejected(Rejection::OriginUnknown)) => {
                self.origin.on_request_rejected(retry_at);
            }
            // The member has refused to open an origin. Fail the callers' waiting writes too,
            // because it would refuse them for the same reason.
            Response::Failed(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NoSpace | ErrorKind::Overloaded | ErrorKind::DataLost
                ) =>
            {
                let refusal = || Error::new(error.kind(), error.to_string());
                let route = cx.route;
                self.fail_where(cx, |write| {
                    let is_waiting = !write.is_renewal() && !is_in_flight(write, route);
                    (write.owner.is_caller() && is_waiting).then(refusal)
                });
            }
            _ => {}
        }
    }

    pub(super) fn on_written(&mut self, cx: &mut ClientContext, sequence: u64, response: Response) {
        let is_sent = |write: &&PendingWrite| cx.route.is_some_and(|route| write.is_sent_on(route));
        let Some(write) = self.pending.get(sequence).filter(is_sent) else { return };
        let result = response.into_result().and_then(|response| match response {
            Response::Turn(Turn::Waiting) => {
                Err(Error::new(ErrorKind::Conflict, "cannot enter the queue").because(QueueBusy))
            }
            _ => CommandResponse::from_response(response),
        });
        match result {
            Ok(CommandResponse::Rejected(Rejection::OriginUnknown)) => {
                self.origin.on_write_rejected();
                self.pending.retry(sequence, false);
            }
            Ok(response) => {
                // Conclude that the lease has ended only if the revocation was sent once. If it was
                // resent, the response may be about an earlier lease with the same id.
                if let CommandResponse::Revoked { lease, .. } = &response
                    && write.attempts == 1
                {
                    self.leases.on_lease_ended(cx, *lease);
                }
                if let Some((owner, response)) = self.pending.on_applied(cx.now, sequence, response)
                {
                    self.complete(cx, owner, response);
                }
            }
            // The member's own request timeout has expired, but the write's deadline has not. So
            // send the write again.
            Err(error) if error.kind() == ErrorKind::Timeout && cx.now < write.deadline => {
                self.pending.retry(sequence, error.outcome() == WriteOutcome::Unknown);
            }
            Err(error) => self.on_refused(cx, sequence, error),
        }
    }

    fn on_refused(&mut self, cx: &mut ClientContext, sequence: u64, error: Error) {
        let (owner, response) =
            self.pending.on_refused(sequence, error).expect("the write is pending");
        if let Response::Failed(error) = &response
            && is_cleanup(&owner)
            && !must_repeat_cleanup(&response)
        {
            let error = error.clone();
            cx.log(move |cluster| report_lost_cleanup(cluster, &error));
        }
        self.complete(cx, owner, response);
    }

    pub(super) fn expire(&mut self, cx: &mut ClientContext) {
        for (owner, mut response) in self.pending.expire(cx) {
            if let Response::Failed(error) = &mut response {
                match cx.unavailability() {
                    None => error.add_note("the client was waiting for its member: see its log"),
                    // The error of a write that was never sent has the reason already.
                    Some(reason) if error.outcome() == WriteOutcome::Unknown => {
                        error.add_note(format_args!("the deadline passed {reason}"));
                    }
                    Some(_) => {}
                }
            }
            self.complete(cx, owner, response);
        }
        self.leases.expire(cx);

        let reason =
            cx.unavailability().unwrap_or_else(|| "while earlier writes were pending".to_owned());
        for write in self.gate.expire(cx.now) {
            let text = format!("the write was not applied: its deadline passed {reason}");
            cx.fail(write.response, Error::new(ErrorKind::Timeout, text));
        }
        cx.add_deadline(self.gate.next_deadline());
    }

    /// Fails all callers' writes. Internal writes, such as cleanup, stay pending for the next link.
    pub(super) fn fail_callers(&mut self, cx: &mut ClientContext, error: &Error) {
        self.fail_where(cx, |write| write.owner.is_caller().then(|| error.clone()));
        self.fail_waiting(cx, error);
    }

    fn fail_waiting(&mut self, cx: &mut ClientContext, error: &Error) {
        for write in self.gate.remove_where(|_| true) {
            cx.fail(write.response, error.clone());
        }
    }

    fn fail_where(
        &mut self,
        cx: &mut ClientContext,
        error: impl FnMut(&PendingWrite) -> Option<Error>,
    ) {
        for (owner, response) in self.pending.fail(error) {
            self.complete(cx, owner, response);
        }
    }

    fn complete(&mut self, cx: &mut ClientContext, owner: WriteOwner, response: Response) {
        match owner {
            WriteOwner::Caller(id) => cx.respond(id, response),
            WriteOwner::Lease(write) => self.leases.complete_write(cx, write, response),
            WriteOwner::Internal | WriteOwner::Announcement | WriteOwner::MemberChange => {}
        }
    }

    /// Matches the responses in `cx.completed` with their callers, and queues them for delivery.
    pub(super) fn take_responses(&mut self, cx: &mut ClientContext) {
        for (id, response) in cx.completed.drain(..) {
            self.have_sessions_ended |= id == END_SESSIONS;
            if let Some(caller) = self.callers.remove(&id) {
                self.bytes -= caller.bytes;
                self.gate.on_response(&caller, &response);
                cx.wakeups.responses.push((caller.response, response));
            }
        }
    }

    pub(super) fn end_sessions(&mut self, cx: &mut ClientContext) {
        self.leases.end_sessions(cx, END_SESSIONS);
    }

    /// Returns whether the sessions have ended and no write is left.
    pub(super) fn is_closed(&mut self, cx: &mut ClientContext) -> bool {
        self.leases.respond_if_sessions_ended(cx, false);
        self.take_responses(cx);
        self.have_sessions_ended
            && self.len() == 0
            && self.pending.iter().all(PendingWrite::is_renewal)
    }

    pub(super) fn shut_down(&mut self, cx: &mut ClientContext, end: &Error) {
        self.take_responses(cx);
        self.leases.holders.close();
        self.leases.end_where(cx, |_| true);
        self.fail_waiting(cx, end);
        for caller in std::mem::take(&mut self.callers).into_values() {
            cx.fail(caller.response, end.clone().with_unknown_outcome());
        }
    }

    /// Returns the number of callers that wait.
    pub(super) fn len(&self) -> usize {
        self.callers.len() + self.gate.load().count
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.gate.load().bytes
    }
}

fn report_lost_cleanup(cluster: ClusterId, error: &Error) {
    tracing::warn!(
        %cluster, error = %Escaped(&error), "a client cannot clean up after a dropped call"
    );
}

/// Returns whether a write with an origin waits for its response on the link `route`.
fn is_in_flight(write: &PendingWrite, route: Option<u64>) -> bool {
    !write.is_renewal() && route.is_some_and(|route| write.is_sent_on(route))
}

fn is_cleanup(owner: &WriteOwner) -> bool {
    matches!(owner, WriteOwner::Lease(LeaseWrite::Deletion(_)))
}

fn evicted_error() -> Error {
    let text = "the cluster has forgotten the writes of this client, because too many \
                others have connected";
    Error::new(ErrorKind::Unavailable, text)
}
