//! Decides which write of a caller is proposed next, so that no caller can hold up the others.
//!
//! The log is one queue for all members, and a renewal waits for everything before it. So a member
//! has only a [`SendWindow`] of writes in flight, and the others wait here. They leave in the order
//! of start-time fair queueing (Goyal, Vin and Cheng): all *flows* get equal shares of the
//! [cost](write_cost). Each client name and each other named share has its own flows. Renewals
//! never wait.
//!
//! A write that costs [`STEP_COST`] is *large*, and can postpone all changes while the members
//! apply it. A member has at most one large write in flight. After an unfinished command, large
//! writes wait as long as that command took.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::time::Duration;

use bytes::Bytes;

use super::mailbox::{MailboxLimits, PendingRequest};
use crate::agent::Deadlines;
use crate::backend::{Limits, Request, Response, quota};
use crate::error::{Error, ErrorKind, Result};
use crate::replication::Replica;
use crate::send_window::SendWindow;
use crate::state_machine::{
    COMMAND_HEADER_BYTES, Command, STEP_COST, StateMachine, decode_request, write_cost,
};
use crate::time::Instant;
use crate::vec_map::VecMap;

/// The cost up to which a write is small, like the release of a lock.
pub(super) const SMALL_WRITE_BYTES: usize = 4 << 10;

/// The size of the largest renewal that does not wait: more than that of the most leases.
const MAX_RENEWAL_BYTES: usize = 256 << 10;

/// The cost of the writes in flight after a quiet time, or with slow disks or links.
const MIN_WINDOW_COST: usize = 128 << 10;

/// The writes in flight cost at most the quota divided by this, so they leave its reserves.
const QUOTA_DIVISOR: u64 = 32;

/// A flow may have this many waiting writes, or bytes, for each one that the mailbox has left.
const WAITING_PER_FREE: usize = 7;

/// Flows without waiting writes are removed only above this number.
const MIN_FLOWS: usize = 64;

/// The longest pause after one command, which may have been unfinished for lack of a leader.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The writes that wait, and the cost of those in flight. See the module documentation.
pub(super) struct WriteQueue {
    window: SendWindow,
    /// The cost of the ordinary writes that the replica has, and whether it has a large one.
    sent_cost: usize,
    has_sent_large: bool,
    ordinary: BinaryHeap<Reverse<QueuedWrite>>,
    large: BinaryHeap<Reverse<QueuedWrite>>,
    /// The virtual times of ordinary and of large writes: the start of the last one that has left.
    clocks: [u64; 2],
    flows: VecMap<(Option<Bytes>, WriteClass), WriteFlow>,
    /// The size of all waiting writes.
    waiting_bytes: usize,
    /// The writes that were refused or have expired, with their errors.
    pub(super) failed: Vec<(PendingRequest, Error)>,
    last_number: u64,
    deadlines: Deadlines,
    /// Since when the state machine has had an unfinished command.
    unfinished_since: Option<Instant>,
    /// No large write leaves before this time.
    large_at: Instant,
}

#[derive(Default)]
struct WriteFlow {
    /// The virtual time at which its last write ends.
    end: u64,
    /// The number and the size of its waiting writes.
    waiting: [usize; 2],
}

/// Each class of a caller is a flow, so its releases do not wait for its own data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriteClass {
    Release,
    Small,
    Medium,
    Large,
}

impl WriteClass {
    fn clock(self) -> usize {
        usize::from(self == Self::Large)
    }
}

struct QueuedWrite {
    /// The virtual time of its start, and the number of its arrival.
    order: (u64, u64),
    class: WriteClass,
    request: PendingRequest,
}

impl WriteQueue {
    pub(super) fn new(quota_bytes: u64) -> Self {
        let max_cost = usize::try_from(quota_bytes / QUOTA_DIVISOR).unwrap_or(usize::MAX);
        Self {
            window: SendWindow::new(MIN_WINDOW_COST, max_cost.clamp(1, STEP_COST)),
            sent_cost: 0,
            has_sent_large: false,
            ordinary: BinaryHeap::new(),
            large: BinaryHeap::new(),
            clocks: [0; 2],
            flows: VecMap::default(),
            waiting_bytes: 0,
            failed: Vec::new(),
            last_number: 0,
            deadlines: Deadlines::default(),
            unfinished_since: None,
            large_at: Instant::default(),
        }
    }

    /// Returns a request if the replica may have it at once, and otherwise queues it.
    pub(super) fn admit(
        &mut self,
        mut request: PendingRequest,
        machine: &StateMachine,
        limits: &MailboxLimits,
    ) -> Option<PendingRequest> {
        let Some(class) = estimate(&mut request, machine) else { return Some(request) };
        if class != WriteClass::Large && self.has_room() && self.ordinary.is_empty() {
            self.sent_cost += request.cost;
            return Some(request);
        }
        let class = if is_release(&request, class) { WriteClass::Release } else { class };
        let flow = self.flows.get(&(request.share.clone(), class));
        let [count, bytes] = flow.map_or([0; 2], |flow| flow.waiting);
        let is_greedy = |own, all, max: usize| own > WAITING_PER_FREE * max.saturating_sub(all);
        if is_greedy(count, self.len(), limits.max_requests)
            || is_greedy(bytes, self.waiting_bytes, limits.max_request_bytes)
        {
            let text = format!(
                "too many waiting writes of this caller: {count} with {bytes} bytes (limit: seven \
                 eighths of what others leave of max_pending_requests and max_pending_bytes)"
            );
            self.failed.push((request, Error::new(ErrorKind::Overloaded, text)));
        } else {
            self.push(request, class);
        }
        None
    }

    fn push(&mut self, request: PendingRequest, class: WriteClass) {
        if self.flows.len() > 2 * self.len() + MIN_FLOWS {
            self.flows.retain(|_, flow| flow.waiting[0] > 0);
        }
        let flow = self.flows.get_or_default((request.share.clone(), class));
        let start = self.clocks[class.clock()].max(flow.end);
        flow.end = start.saturating_add(request.cost as u64);
        flow.waiting = [flow.waiting[0] + 1, flow.waiting[1] + request.bytes];
        self.waiting_bytes += request.bytes;
        self.last_number += 1;
        self.deadlines.add(request.deadline());
        let heap = if class == WriteClass::Large { &mut self.large } else { &mut self.ordinary };
        heap.push(Reverse(QueuedWrite { order: (start, self.last_number), class, request }));
    }

    /// Returns the next write for the replica, if there is room for one.
    pub(super) fn pop(&mut self, now: Instant, replica: &Replica) -> Option<PendingRequest> {
        loop {
            let large = self.large.peek().filter(|_| self.large_due().is_some_and(|at| at <= now));
            let is_large = large.is_some();
            if !is_large && !self.has_room() {
                return None;
            }
            let heap = if is_large { &mut self.large } else { &mut self.ordinary };
            let Reverse(QueuedWrite { order: (start, _), class, mut request }) = heap.pop()?;
            let flow = self.flows.get_or_default((request.share.clone(), class));
            flow.waiting = [flow.waiting[0] - 1, flow.waiting[1] - request.bytes];
            self.waiting_bytes -= request.bytes;
            // The shares begin anew when no write waits.
            let is_idle = heap.is_empty();
            self.clocks[usize::from(is_large)] = if is_idle { 0 } else { start };
            if is_idle {
                self.flows.retain(|(_, class), _| class.clock() != usize::from(is_large));
            }
            if let Err(error) = check_quota(&request, replica) {
                self.failed.push((request, error));
                continue;
            }
            if is_large {
                self.has_sent_large = true;
                return Some(request);
            }
            // The state has changed while the write has waited.
            if estimate(&mut request, replica.machine()) != Some(WriteClass::Large) {
                self.sent_cost += request.cost;
                return Some(request);
            }
            self.push(request, WriteClass::Large);
        }
    }

    /// Records that the replica has responded to a request.
    pub(super) fn on_response(&mut self, request: &PendingRequest, response: &Response) {
        if request.cost >= STEP_COST {
            self.has_sent_large = false;
        } else {
            self.sent_cost -= request.cost;
            if matches!(response, Response::Applied(_)) {
                self.window.on_delivered(request.cost);
            }
        }
    }

    /// Measures how long unfinished commands take. Runs after each iteration.
    pub(super) fn observe(&mut self, now: Instant, machine: &StateMachine) {
        if machine.unfinished_since().is_some() {
            self.unfinished_since.get_or_insert(now);
        } else if let Some(since) = self.unfinished_since.take() {
            self.large_at = self.large_at.max(now).after(now.since(since).min(MAX_PAUSE));
        }
    }

    /// Fails the writes whose deadline has passed. Runs before each iteration.
    pub(super) fn expire(&mut self, now: Instant, replica: &Replica) {
        self.window.advance(now, replica.settings().election);
        if !self.deadlines.start_expiry(now) || self.len() == 0 {
            return;
        }
        let reason = if replica.has_leader() {
            "while it waited for other writes".to_owned()
        } else {
            format!("in an outage: {}", replica.outage().1)
        };
        let text = format!("the write was not applied: its deadline passed {reason}");
        // The flows begin anew, so that none is charged for writes that have not run.
        for QueuedWrite { class, request, .. } in self.take_waiting() {
            if now < request.deadline() {
                self.push(request, class);
            } else {
                self.failed.push((request, Error::new(ErrorKind::Timeout, &*text)));
            }
        }
    }

    fn take_waiting(&mut self) -> Vec<QueuedWrite> {
        (self.flows, self.waiting_bytes) = Default::default();
        let mut all: Vec<_> =
            self.ordinary.drain().chain(self.large.drain()).map(|it| it.0).collect();
        all.sort_unstable();
        all
    }

    /// Removes and returns all writes.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> + use<> {
        self.take_waiting().into_iter().map(|write| write.request)
    }

    /// Returns when a write can leave or expires, unless a response arrives before.
    pub(super) fn wake_at(&self) -> Instant {
        let ordinary = self.ordinary.peek().filter(|_| self.has_room());
        let due = ordinary.map(|write| write.0.request.received_at).or(self.large_due());
        due.into_iter().fold(self.deadlines.earliest(), Instant::min)
    }

    pub(super) fn len(&self) -> usize {
        self.ordinary.len() + self.large.len()
    }

    fn has_room(&self) -> bool {
        self.sent_cost < self.window.size()
    }

    /// Returns when the next large write may leave, if one waits and that is known.
    fn large_due(&self) -> Option<Instant> {
        let is_busy = self.has_sent_large || self.unfinished_since.is_some();
        let next = self.large.peek().filter(|_| !is_busy)?;
        Some(self.large_at.max(next.0.request.received_at))
    }
}

/// Sets the cost of a write, and returns its class. Returns `None` if a request never waits.
fn estimate(request: &mut PendingRequest, machine: &StateMachine) -> Option<WriteClass> {
    let Request::Write(payload) = &request.request else { return None };
    if Command::encoded_is_renewal(payload) && payload.len() <= MAX_RENEWAL_BYTES {
        return None;
    }
    request.cost = write_cost(payload, machine.mvcc());
    Some(match request.cost {
        STEP_COST.. => WriteClass::Large,
        ..=SMALL_WRITE_BYTES => WriteClass::Small,
        _ => WriteClass::Medium,
    })
}

/// Fails if earlier writes have taken the space of a write that has waited.
fn check_quota(request: &PendingRequest, replica: &Replica) -> Result<()> {
    let (settings, Request::Write(payload)) = (replica.settings(), &request.request) else {
        return Ok(());
    };
    let (quota_bytes, mvcc) = (settings.quota_bytes, replica.machine().mvcc());
    // Far below the quota, the write need not be decoded.
    let free = quota_bytes.saturating_sub(mvcc.live_bytes() + mvcc.history_bytes());
    if free > request.cost.saturating_add(STEP_COST) as u64 {
        return Ok(());
    }
    let quota_includes_history = settings.retention.retains_all();
    let limits = Limits { quota_bytes, quota_includes_history, ..Limits::default() };
    decode(payload).map_or(Ok(()), |command| quota::check(&limits, &replica.reader(), &command))
}

fn decode(payload: &[u8]) -> Option<Command> {
    Some(decode_request(Bytes::copy_from_slice(&payload[COMMAND_HEADER_BYTES..])).ok()?.0)
}

/// Returns whether a write only gives up a lease, a lock or a claim.
fn is_release(request: &PendingRequest, class: WriteClass) -> bool {
    let (Request::Write(payload), WriteClass::Small) = (&request.request, class) else {
        return false;
    };
    Command::encoded_put_key(payload).is_none()
        && decode(payload).is_some_and(|command| {
            matches!(command, Command::Revoke { .. }) || command.released_lease().is_some()
        })
}

impl Ord for QueuedWrite {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order.cmp(&other.order)
    }
}

impl PartialOrd for QueuedWrite {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for QueuedWrite {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for QueuedWrite {}
