//! Decides which write of a caller is proposed next, so that no caller can hold up the others.
//!
//! The log is one queue for all members, and a renewal waits for everything before it. So a member
//! keeps writes for only [`STEP_COST`] on their way, and the others wait here. They leave in the
//! order of start-time fair queueing (Goyal, Vin and Cheng): all *flows* get equal shares of the
//! [cost](write_cost). The name of each client has its own flows, and so have the node's callers.
//!
//! A write that costs more by itself is *large*. A member has one of them on its way, beside the
//! others. It can postpone all changes while the members apply it, so after such a command, no
//! member proposes a large write until as much time has passed again.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::time::Duration;

use bytes::Bytes;

use super::mailbox::PendingRequest;
use crate::agent::Deadlines;
use crate::backend::Request;
use crate::state_machine::{Command, STEP_COST, StateMachine, write_cost};
use crate::time::Instant;
use crate::vec_map::VecMap;

/// The cost up to which a write is small, like the release of a lock.
pub(super) const SMALL_WRITE_BYTES: usize = 4 << 10;

/// The longest pause after one command, which may have been unfinished for lack of a leader.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The writes that wait, and the cost of those on their way. See the module documentation.
#[derive(Default)]
pub(super) struct WriteQueue {
    /// The cost of the ordinary writes that the replica has, and whether it has a large one.
    sent_cost: usize,
    has_sent_large: bool,
    ordinary: BinaryHeap<Reverse<QueuedWrite>>,
    large: BinaryHeap<Reverse<QueuedWrite>>,
    /// The virtual times of ordinary and of large writes: the start of the last one that has left.
    clocks: [u64; 2],
    /// The virtual time at which the last write of each flow ends.
    flows: VecMap<(Option<Bytes>, WriteClass), u64>,
    last_number: u64,
    deadlines: Deadlines,
    /// Since when the state machine has had an unfinished command.
    unfinished_since: Option<Instant>,
    /// No large write leaves before this time.
    large_at: Instant,
}

/// Each class of a caller is a flow, so its renewals and releases do not wait for its own data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriteClass {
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
    request: PendingRequest,
}

impl WriteQueue {
    /// Returns a request if the replica may have it at once, and otherwise queues it.
    pub(super) fn admit(
        &mut self,
        mut request: PendingRequest,
        machine: &StateMachine,
    ) -> Option<PendingRequest> {
        let Some(class) = estimate(&mut request, machine) else { return Some(request) };
        if class != WriteClass::Large && self.has_room() && self.ordinary.is_empty() {
            self.sent_cost += request.cost;
            return Some(request);
        }
        self.push(request, class);
        None
    }

    fn push(&mut self, request: PendingRequest, class: WriteClass) {
        let end = self.flows.get_or_default((request.client.clone(), class));
        let start = self.clocks[class.clock()].max(*end);
        *end = start.saturating_add(request.cost as u64);
        self.last_number += 1;
        self.deadlines.add(request.deadline());
        let heap = if class == WriteClass::Large { &mut self.large } else { &mut self.ordinary };
        heap.push(Reverse(QueuedWrite { order: (start, self.last_number), request }));
    }

    /// Returns the next write for the replica, if there is room for one.
    pub(super) fn pop(&mut self, now: Instant, machine: &StateMachine) -> Option<PendingRequest> {
        loop {
            let large = self.large.peek().filter(|_| self.large_due().is_some_and(|at| at <= now));
            let is_large = large.is_some();
            if !is_large && !self.has_room() {
                return None;
            }
            let heap = if is_large { &mut self.large } else { &mut self.ordinary };
            let Reverse(QueuedWrite { order: (start, _), mut request }) = heap.pop()?;
            // The shares begin anew when no write waits.
            let is_idle = heap.is_empty();
            self.clocks[usize::from(is_large)] = if is_idle { 0 } else { start };
            if is_idle {
                self.flows.retain(|(_, class), _| class.clock() != usize::from(is_large));
            }
            if is_large {
                self.has_sent_large = true;
                return Some(request);
            }
            // The state has changed while the write has waited.
            if estimate(&mut request, machine) != Some(WriteClass::Large) {
                self.sent_cost += request.cost;
                return Some(request);
            }
            self.push(request, WriteClass::Large);
        }
    }

    /// Records that the replica has responded to a request.
    pub(super) fn on_response(&mut self, request: &PendingRequest) {
        if request.cost >= STEP_COST {
            self.has_sent_large = false;
        } else {
            self.sent_cost -= request.cost;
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

    /// Removes and returns the writes whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<PendingRequest> {
        let mut expired = Vec::new();
        if self.deadlines.start_expiry(now) {
            for heap in [&mut self.ordinary, &mut self.large] {
                let mut writes = std::mem::take(heap).into_vec();
                let late = writes.extract_if(.., |write| write.0.request.deadline() <= now);
                expired.extend(late.map(|write| write.0.request));
                writes.iter().for_each(|write| self.deadlines.add(write.0.request.deadline()));
                *heap = writes.into();
            }
        }
        expired
    }

    /// Removes and returns all writes.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> + use<> {
        let Self { ordinary, large, .. } = std::mem::take(self);
        ordinary.into_iter().chain(large).map(|write| write.0.request)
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
        self.sent_cost < STEP_COST
    }

    /// Returns when the next large write may leave, if one waits and that is known.
    fn large_due(&self) -> Option<Instant> {
        let is_busy = self.has_sent_large || self.unfinished_since.is_some();
        let next = self.large.peek().filter(|_| !is_busy)?;
        Some(self.large_at.max(next.0.request.received_at))
    }
}

/// Sets the cost of a write, and returns its class. Returns `None` for any other request.
fn estimate(request: &mut PendingRequest, machine: &StateMachine) -> Option<WriteClass> {
    let Request::Write(payload) = &request.request else { return None };
    request.cost = write_cost(payload, machine.mvcc());
    Some(match request.cost {
        STEP_COST.. => WriteClass::Large,
        _ if Command::encoded_is_renewal(payload) => WriteClass::Small,
        ..=SMALL_WRITE_BYTES => WriteClass::Small,
        _ => WriteClass::Medium,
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
