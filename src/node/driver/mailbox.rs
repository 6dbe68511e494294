//! The bounded input queues of a node, which the event loop empties in one operation.
//!
//! Requests from callers are limited in number and in bytes; a full mailbox rejects them with an
//! error. Envelopes from peers have a limit of their own, so that neither kind can crowd out the
//! other. Envelopes over that limit are dropped, which the protocol treats as message loss. Reports
//! from the node's own threads are always accepted, because their number is limited by the work
//! that these threads have in progress.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::entry::EntryPages;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use crate::base::time::Instant;
use crate::cluster::envelope::Envelope;
use crate::cluster::io::Input;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{
    ControlRequest, Gate, HolderReserve, PendingRequest, ReadRequest, Request, RequestLoad,
    Submission, WriteRequest, with_reserve,
};
use crate::state_machine::{EncodedCommand, SMALL_WRITE_BYTES};

/// After a request, the node still counts as busy for this many calls of [`Mailbox::is_busy`].
///
/// This bridges short gaps: a few active callers often have no request pending for a moment.
const BUSY_CALLS: u32 = 32;

/// While this many reports are queued, new hints (see [`Mailbox::push_hint`]) are dropped.
const MAX_HINTS: usize = 1024;

/// The limits of a mailbox.
#[derive(Clone, Copy, Debug)]
pub struct MailboxLimits {
    pub max_requests: usize,
    pub max_request_bytes: usize,
    pub max_envelope_bytes: usize,
}

/// The contents of the mailbox, which the event loop takes all at once.
#[derive(Debug, Default)]
pub struct MailboxBatch {
    pub reports: VecDeque<Input>,
    pub envelopes: VecDeque<Envelope>,
    pub requests: VecDeque<PendingRequest>,
    envelope_bytes: usize,
    /// Shared buffers for small writes. When several writes are pending, they are copied here. The
    /// caller's thread can then free its own buffer, so that no other thread has to free it.
    ///
    /// A page contains consecutive writes. A write that must wait in the write queue is copied out
    /// of its page again ([`EntryPages::detach`]). So only writes in flight keep pages alive, and
    /// the write queue limits those writes.
    pages: EntryPages,
}

impl MailboxBatch {
    fn is_empty(&self) -> bool {
        self.reports.is_empty() && self.envelopes.is_empty() && self.requests.is_empty()
    }
}

/// The input queues of a node. See the module documentation.
#[derive(Debug)]
pub struct Mailbox {
    limits: MailboxLimits,
    pub(super) holder_reserve: Arc<HolderReserve>,
    queues: Mutex<MailboxBatch>,
    /// Whether the queues contain anything. This can be read without the lock on the queues.
    has_input: AtomicBool,
    /// The number of envelopes that were dropped because too many were queued.
    dropped_envelopes: AtomicU64,
    /// The number of requests without a response, whether they are still queued or not.
    /// `max_requests` limits it, so a blocked cluster cannot accumulate requests.
    pending: AtomicU64,
    /// The size of all requests without a response, in bytes.
    pending_bytes: AtomicUsize,
    /// The highest value to which a request without a limit has raised `pending`.
    #[cfg(any(test, feature = "internals"))]
    unlimited_peak: AtomicUsize,
    /// How many more times [`Mailbox::is_busy`] will return true although no request is pending.
    busy_calls: AtomicU32,
    /// Whether new requests that need other members are rejected.
    is_draining: AtomicBool,
    /// Whether new requests and envelopes are rejected.
    closed: AtomicBool,
}

impl Mailbox {
    pub fn new(limits: MailboxLimits) -> Self {
        Self {
            limits,
            holder_reserve: HolderReserve::new(RequestLoad {
                count: limits.max_requests,
                bytes: limits.max_request_bytes,
            }),
            queues: Mutex::default(),
            has_input: AtomicBool::new(false),
            dropped_envelopes: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            pending_bytes: AtomicUsize::new(0),
            #[cfg(any(test, feature = "internals"))]
            unlimited_peak: AtomicUsize::new(0),
            busy_calls: AtomicU32::new(0),
            is_draining: AtomicBool::new(false),
            closed: AtomicBool::new(false),
        }
    }

    /// Queues a request from a caller, or fails if the mailbox is full or closed.
    pub fn push_request(&self, mut submission: Submission, received_at: Instant) -> Result<()> {
        submission.start(received_at);
        let Submission { request, response, .. } = &mut submission;
        let bytes = request.payload_bytes();

        let mut queues = self.queues.lock();
        let is_late = self.is_draining.load(Ordering::Relaxed)
            && (request.needs_quorum() || matches!(request, Request::Read(ReadRequest::Joined(_))));
        if is_late || self.closed.load(Ordering::Relaxed) {
            return Err(Error::closed());
        }

        let pending = usize::try_from(self.pending.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        // The requests listed here may exceed the limits, because they are rare: the node submits
        // them only when it begins or ends its work, or one at a time per watcher, loop or waiting
        // `transact`.
        let is_limited = match &*request {
            Request::Write(write) => !matches!(write, WriteRequest::Leave(_)),
            Request::Read(ReadRequest::Values(values)) => values.is_limited,
            Request::Read(_) => true,
            Request::Wait(_) => !request.is_wait_of_loop(),
            Request::Control(control) => {
                matches!(control, ControlRequest::Bootstrap(_) | ControlRequest::Transfer(_))
            }
        };
        if is_limited && let Err(overload) = self.check_room(request, pending) {
            response.use_reserve(&self.holder_reserve, bytes, overload)?;
        }

        // Copy the write to a shared page, with two exceptions. If no other request is pending, a
        // page is not worth allocating. And lease renewals bypass the write queue's limit on writes
        // in flight, so they could keep any number of pages alive.
        if let Some(command) = request.command_mut()
            && pending > 0
            && !command.properties.keeps_leases()
            && let Some(copy) = queues.pages.copy(&command.payload)
        {
            command.payload = copy;
        }

        if !request.is_wait_of_loop() {
            self.pending.fetch_add(1, Ordering::Relaxed);
            #[cfg(any(test, feature = "internals"))]
            if !is_limited {
                self.unlimited_peak.fetch_max(pending + 1, Ordering::Relaxed);
            }
        }
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        queues.requests.push_back(PendingRequest::new(submission, received_at));
        self.has_input.store(true, Ordering::Release);
        Ok(())
    }

    /// Fails if `request` would exceed a limit, while `pending` others have no response.
    ///
    /// Renewals, releases and acks have a reserve above the limit on the number, or a burst would
    /// cost locks and jobs. Small requests have one above the limit on the size, or large values
    /// would shut them out. The reserve of holders takes nothing from either.
    fn check_room(&self, request: &Request, pending: usize) -> Result<()> {
        let MailboxLimits { max_requests, max_request_bytes, .. } = self.limits;
        let has_reserve = || {
            Gate::is_bypassed_by(request)
                || request.command().is_some_and(EncodedCommand::is_small_release)
        };
        if pending >= max_requests && (!has_reserve() || pending >= self.max_requests()) {
            let text = format!(
                "too many pending requests: {pending} (max_pending_requests is {max_requests})"
            );
            return Err(Error::new(ErrorKind::Overloaded, text));
        }

        let bytes = request.payload_bytes();
        let total = self.pending_bytes.load(Ordering::Relaxed) + bytes;
        if total > max_request_bytes
            && pending > 0
            && (bytes > SMALL_WRITE_BYTES || total > self.max_bytes())
        {
            let text = format!(
                "pending requests too large: {total} bytes (max_pending_bytes is \
                 {max_request_bytes})"
            );
            return Err(Error::new(ErrorKind::Overloaded, text));
        }
        Ok(())
    }

    /// Rejects further writes and linearizable reads, so that the node can finish all pending
    /// requests.
    pub fn start_drain(&self) {
        let _queues = self.queues.lock();
        self.is_draining.store(true, Ordering::Relaxed);
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Rejects all further requests and envelopes. Queued input can still be taken.
    pub fn close(&self) {
        let _queues = self.queues.lock();
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Counts a request that the event loop makes for a caller. Returns false if there is no room.
    ///
    /// Only a quarter of each limit applies, because the limits of a link do not cover the request.
    pub(super) fn try_reserve(&self, bytes: usize) -> bool {
        let _queues = self.queues.lock();
        let has_room = !self.is_draining()
            && self.pending.load(Ordering::Relaxed) <= self.limits.max_requests as u64 / 4
            && self.pending_bytes.load(Ordering::Relaxed) + bytes
                <= self.limits.max_request_bytes / 4;
        if has_room {
            self.pending.fetch_add(1, Ordering::Relaxed);
            self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        has_room
    }

    /// Records that `count` requests of `bytes` bytes in total have received their responses.
    pub fn mark_completed(&self, count: usize, bytes: usize) {
        self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.pending.fetch_sub(count as u64, Ordering::Relaxed);
    }

    /// Returns the number of requests without a response.
    pub fn pending(&self) -> u32 {
        u32::try_from(self.pending.load(Ordering::Relaxed)).unwrap_or(u32::MAX)
    }

    /// Returns whether a request is pending, or was pending in one of the last `BUSY_CALLS` calls.
    ///
    /// The result is only a hint, because concurrent calls may count as one call.
    pub fn is_busy(&self) -> bool {
        let calls =
            if self.pending() > 0 { BUSY_CALLS } else { self.busy_calls.load(Ordering::Relaxed) };
        self.busy_calls.store(calls.saturating_sub(1), Ordering::Relaxed);
        calls > 0
    }

    /// Queues an envelope of `bytes` bytes from a peer. Drops it if other envelopes are queued and
    /// the total would exceed `max_envelope_bytes`.
    pub fn push_envelope(&self, envelope: Envelope, bytes: usize) {
        let mut queues = self.queues.lock();
        if self.closed.load(Ordering::Relaxed) {
            return;
        }
        let total = queues.envelope_bytes + bytes;
        if total > self.max_envelope_bytes(bytes) && !queues.envelopes.is_empty() {
            self.dropped_envelopes.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queues.envelope_bytes = total;
        queues.envelopes.push_back(envelope);
        self.has_input.store(true, Ordering::Release);
    }

    /// Returns the limit that applies to an envelope of `bytes`. Small envelopes, such as
    /// heartbeats, have a reserve.
    fn max_envelope_bytes(&self, bytes: usize) -> usize {
        let limit = self.limits.max_envelope_bytes;
        if bytes <= SMALL_WRITE_BYTES { with_reserve(limit) } else { limit }
    }

    /// Queues a report from one of the node's own threads.
    pub fn push_report(&self, input: Input) {
        self.queues.lock().reports.push_back(input);
        self.has_input.store(true, Ordering::Release);
    }

    /// Queues a hint. A hint is either a report from the transport or a message used to search for
    /// a cluster.
    ///
    /// The protocol tolerates losing a hint, so `input` is dropped if many reports are queued.
    pub fn push_hint(&self, input: Input) {
        let mut queues = self.queues.lock();
        if queues.reports.len() < MAX_HINTS {
            queues.reports.push_back(input);
            self.has_input.store(true, Ordering::Release);
        }
    }

    /// Moves the contents of the queues into `batch`, which must be empty.
    pub fn take_all(&self, batch: &mut MailboxBatch) {
        let mut queues = self.queues.lock();
        std::mem::swap(&mut *queues, batch);
        queues.envelope_bytes = 0;
        debug_assert!(queues.is_empty(), "the previous batch was not processed");
        self.has_input.store(false, Ordering::Release);
    }

    /// Returns whether anything is queued.
    ///
    /// Call this after releasing the event-loop lock. It issues a memory fence, which
    /// [`barrier`](Self::barrier) explains.
    pub fn has_input(&self) -> bool {
        fence(Ordering::SeqCst);
        self.has_input.load(Ordering::Acquire)
    }

    /// Issues the memory fence between queueing input and trying to take the event-loop lock.
    ///
    /// Together with the fence in [`has_input`](Self::has_input) it guarantees one of two outcomes:
    /// the thread that queues input gets the lock, or the thread that releases the lock sees the
    /// input. Without the fences both threads could miss each other, and the input would wait for
    /// the next tick.
    pub fn barrier() {
        fence(Ordering::SeqCst);
    }

    pub(super) fn max_timers(&self) -> usize {
        self.limits.max_requests
    }

    /// Returns the maximum number of pending requests, including the reserve for renewals and
    /// releases, and the requests in the reserve of holders.
    fn max_requests(&self) -> usize {
        with_reserve(self.limits.max_requests) + self.holder_reserve.used().count
    }

    /// Returns the maximum total size of pending requests, including the reserve for small
    /// requests, and the requests in the reserve of holders.
    fn max_bytes(&self) -> usize {
        with_reserve(self.limits.max_request_bytes) + self.holder_reserve.used().bytes
    }

    /// Returns how many requests can have been pending at a time, including those without a limit.
    #[cfg(any(test, feature = "internals"))]
    pub(super) fn request_bound(&self) -> usize {
        let without_holders = with_reserve(self.limits.max_requests);
        let holder_slots = 2 * (without_holders - self.limits.max_requests);
        without_holders.max(self.unlimited_peak.load(Ordering::Relaxed)) + holder_slots
    }

    /// Appends the size and the limit of each queue.
    #[cfg(any(test, feature = "internals"))]
    pub fn sizes(&self, out: &mut Vec<BoundedSize>) {
        let max_requests = self.request_bound();
        let max_request_bytes = self.max_bytes();
        let max_envelope_bytes = self.max_envelope_bytes(0);
        let pending = self.pending.load(Ordering::Relaxed);
        out.push(BoundedSize {
            name: "pending requests",
            value: pending,
            limit: max_requests as u64,
        });
        // A single request or envelope may exceed the limit in bytes.
        let bytes = self.pending_bytes.load(Ordering::Relaxed);
        let limit = if pending > 1 { max_request_bytes } else { usize::MAX };
        out.push(BoundedSize::new("bytes of pending requests", bytes, limit));
        let queues = self.queues.lock();
        let limit = if queues.envelopes.len() > 1 { max_envelope_bytes } else { usize::MAX };
        out.push(BoundedSize::new("bytes of queued envelopes", queues.envelope_bytes, limit));
        // Only hints have an enforced limit. Reports of completed work are bounded by the work in
        // progress, so the limit here leaves some room for them.
        out.push(BoundedSize::new("queued reports", queues.reports.len(), 2 * MAX_HINTS));
    }

    pub fn dropped_envelopes(&self) -> u64 {
        self.dropped_envelopes.load(Ordering::Relaxed)
    }
}
