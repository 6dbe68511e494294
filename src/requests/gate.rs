//! Decides which write goes next, on a member and on a client.
//!
//! All members share one log, and a renewal waits for every entry before it. So only a
//! [`SendWindow`] of writes is in flight, or a flood would cost other callers their locks. Renewals
//! bypass the gate. All other writes wait in one queue if the window is full.
//!
//! A *flow* contains the writes of one share and one [class](WriteClass). A share is a named group
//! of callers, such as the clients with one name, and its holders form a share of their own. The
//! flows take turns, so that each gets an equal part of the cost. This is start-time fair queueing
//! (Goyal, Vin and Cheng). `gate/flow.rs` chooses the write within a flow.
//!
//! The alternatives are worse. A limit on the request size is not enough, because a transaction of
//! 300 bytes can copy 14 MB. A queue at the Raft leader would see all callers, but followers would
//! resend the writes that wait there, and a new leader would start with an empty queue. A rate
//! limit would have to be tuned to the machines, and would slow down a client even if it is the
//! only one.

mod flow;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

pub(super) use self::flow::NEWEST_TURNS;
use self::flow::{WriteFlow, has_ordering_key};
use super::{Deadlines, PendingRequest, Request, RequestLoad, Response, WriteRequest};
use crate::base::send_window::SendWindow;
use crate::base::time::Instant;
use crate::base::vec_map::VecMap;
use crate::error::Error;
use crate::state_machine::{EncodedCommand, SMALL_WRITE_BYTES, STEP_COST};

/// Renewals up to this size bypass the gate. It is enough to renew the maximum number of leases.
const MAX_RENEWAL_BYTES: usize = 256 << 10;

/// The size of the window after an idle period, or with slow disks or links.
pub const MIN_WINDOW_COST: usize = 64 << 10;

/// The gate forgets the flows without writes only if it has more flows than this.
const MIN_FLOWS: usize = 64;

/// Writes of different classes do not wait for each other in a flow, so they can pass each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteClass {
    /// A short write for a lease, a lock or a job that adds no data, such as a release or an ack.
    Urgent,
    #[default]
    Small,
    Medium,
    /// The write can delay all other changes while the members apply it.
    Large,
    /// The write waits for a snapshot of its member.
    Held,
}

impl WriteClass {
    const ALL: [Self; 5] = [Self::Urgent, Self::Small, Self::Medium, Self::Large, Self::Held];
}

/// What the gate knows about a write. The default is for a request that bypasses the gate.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteTicket {
    /// The work that the write causes, in bytes.
    pub cost: usize,
    pub class: WriteClass,
    /// Whether the write has left its flow as the oldest one, so that its end counts there.
    was_oldest: bool,
}

impl WriteTicket {
    pub fn new(request: &Request, cost: usize) -> Self {
        let class = match request.command() {
            _ if cost >= STEP_COST => WriteClass::Large,
            Some(command) if command.is_light && command.properties.changes_hold => {
                WriteClass::Urgent
            }
            // The other writes of a client open a session, or compact.
            None => WriteClass::Urgent,
            _ if cost <= SMALL_WRITE_BYTES => WriteClass::Small,
            _ => WriteClass::Medium,
        };
        Self { cost, class, was_oldest: false }
    }
}

/// A named group of callers, or the holders among them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share {
    name: Option<Bytes>,
    is_of_holders: bool,
}

impl Share {
    pub fn of(write: &PendingRequest) -> Self {
        let is_of_holders = write.response.holder.is_some()
            || write.request.command().is_some_and(EncodedCommand::is_small_release);
        Self { name: write.share.clone(), is_of_holders }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FlowId {
    share: Share,
    class: WriteClass,
}

impl FlowId {
    fn of(write: &PendingRequest) -> Self {
        Self { share: Share::of(write), class: write.ticket.class }
    }
}

/// The place of a flow in the queue. The class comes first, so a search can skip a whole class.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct FlowTurn {
    class: WriteClass,
    /// The virtual time at which the flow may send its next write.
    start: u64,
    number: u64,
}

/// The writes that wait, and the cost of those in flight. See the module documentation.
///
/// Several methods take `is_open`, with which the backend can stop a class.
pub struct Gate {
    flows: VecMap<FlowId, WriteFlow>,
    /// Has one entry for each flow with writes.
    turns: BTreeMap<FlowTurn, FlowId>,
    last_number: u64,
    /// The virtual time: the latest start of any write that has left the queue.
    clock: u64,
    /// The waiting writes of each class.
    waiting: [RequestLoad; WriteClass::ALL.len()],
    deadlines: Deadlines,
    window: SendWindow,
    /// The cost that each class has in flight.
    in_flight: [usize; WriteClass::ALL.len()],
    /// A class may have this cost in flight even if the window is full. Otherwise one slow or lost
    /// write of a megabyte would stop all releases and small writes.
    assured_cost: usize,
    /// The writes that have ended here, with their errors. The backend responds to them.
    pub failed: Vec<(PendingRequest, Error)>,
}

impl Gate {
    /// Creates a gate whose window grows up to `max_cost`.
    pub fn new(max_cost: usize) -> Self {
        Self {
            flows: VecMap::default(),
            turns: BTreeMap::new(),
            last_number: 0,
            clock: 0,
            waiting: Default::default(),
            deadlines: Deadlines::default(),
            window: SendWindow::new(MIN_WINDOW_COST, max_cost),
            in_flight: Default::default(),
            assured_cost: MIN_WINDOW_COST.min(max_cost),
            failed: Vec::new(),
        }
    }

    /// Returns whether `request` keeps leases alive, and so must not wait for other writes.
    pub fn is_bypassed_by(request: &Request) -> bool {
        let Some(command) = request.command() else {
            return matches!(request, Request::Write(WriteRequest::KeepAlive(_)));
        };
        command.properties.keeps_leases() && command.payload.len() <= MAX_RENEWAL_BYTES
    }

    /// Returns whether a new write of `class` need not enter the queue.
    pub fn is_free_for(&self, class: WriteClass) -> bool {
        self.turns.is_empty() && self.has_room(class)
    }

    fn has_room(&self, class: WriteClass) -> bool {
        self.in_flight(class) < self.assured_cost || self.window.room() > 0
    }

    /// Adds a write to the queue.
    pub fn push(&mut self, mut write: PendingRequest) {
        if has_ordering_key(&write) && write.ticket.class != WriteClass::Held {
            write.ticket.class = self.class_of_earlier_jobs(&write).unwrap_or(write.ticket.class);
        }
        if self.flows.len() > 2 * self.turns.len() + MIN_FLOWS {
            self.flows.retain(|_, flow| !flow.is_empty());
        }
        self.deadlines.add(write.deadline());
        self.waiting[write.ticket.class as usize].add(write.bytes);
        let id = FlowId::of(&write);
        let flow = self.flows.get_or_default(id.clone());
        let start = flow.is_empty().then_some(self.clock.max(flow.end));
        flow.push(write);
        if let Some(start) = start {
            self.schedule(id, start);
        }
    }

    /// Returns the class in which the share of `write` has the latest jobs with ordering keys.
    ///
    /// A further one joins them whatever its size, because such jobs run in the order of the log.
    fn class_of_earlier_jobs(&self, write: &PendingRequest) -> Option<WriteClass> {
        WriteClass::ALL.into_iter().rfind(|&class| {
            let flow = self.flows.get(&FlowId { class, ..FlowId::of(write) });
            flow.is_some_and(|flow| flow.ordered > 0)
        })
    }

    fn schedule(&mut self, id: FlowId, start: u64) {
        self.last_number += 1;
        self.turns.insert(FlowTurn { class: id.class, start, number: self.last_number }, id);
    }

    fn next_turn(&self, is_open: impl Fn(WriteClass) -> bool) -> Option<FlowTurn> {
        if self.turns.is_empty() {
            return None;
        }
        WriteClass::ALL
            .into_iter()
            .filter(|class| self.waiting(*class).count > 0)
            .filter(|class| is_open(*class) && self.has_room(*class))
            .filter_map(|class| {
                self.turns.range(FlowTurn { class, ..FlowTurn::default() }..).next()
            })
            .map(|(turn, _)| *turn)
            .min_by_key(|turn| (turn.start, turn.number))
    }

    /// Removes the next write from the queue, if there is room for it. The backend then
    /// [starts](Self::start) it.
    pub fn pop(&mut self, is_open: impl Fn(WriteClass) -> bool) -> Option<PendingRequest> {
        loop {
            let turn = self.next_turn(&is_open)?;
            let id = self.turns.remove(&turn).expect("the turn was just found");
            let flow = self.flows.get_mut(&id).expect("each turn has a flow");
            let abandoned = flow.discard_abandoned();
            let write = flow.pop();
            // A flow whose class had to wait does not catch up afterwards.
            self.clock = self.clock.max(turn.start);
            let cost = write.as_ref().map_or(0, |write| write.ticket.cost);
            flow.end = self.clock.saturating_add(cost as u64);
            if !flow.is_empty() {
                let start = flow.end;
                self.schedule(id, start);
            }
            self.on_removed(abandoned.iter().chain(&write));
            self.failed.extend(abandoned.into_iter().map(|write| (write, Error::dropped_write())));
            if write.is_some() {
                return write;
            }
        }
    }

    /// Counts a write as in flight, until [`on_response`](Self::on_response).
    pub fn start(&mut self, WriteTicket { cost, class, .. }: WriteTicket) {
        self.window.on_sent(cost);
        self.in_flight[class as usize] += cost;
    }

    /// Records the response to a request that was started, or that has bypassed the gate.
    pub fn on_response(&mut self, request: &PendingRequest, response: &Response) {
        let WriteTicket { cost, class, was_oldest } = request.ticket;
        let is_dropped = request.response.is_closed();
        if was_oldest && let Some(flow) = self.flows.get_mut(&FlowId::of(request)) {
            flow.record_oldest(is_dropped);
        }
        self.in_flight[class as usize] -= cost;
        // A write that was too late for its caller must not make later ones wait longer.
        if is_dropped || matches!(response, Response::Failed(_)) {
            self.window.on_failed(cost);
        } else {
            self.window.on_delivered(cost);
        }
    }

    /// Lets the window forget old deliveries.
    pub fn advance(&mut self, now: Instant, election_timeout: Duration) {
        self.window.advance(now, election_timeout);
    }

    /// Removes and returns the writes whose deadline has passed.
    pub fn expire(&mut self, now: Instant) -> Vec<PendingRequest> {
        if !self.deadlines.start_expiry(now) {
            return Vec::new();
        }
        let expired = self.remove_where(|write| write.deadline() <= now);
        for write in self.flows.values().flat_map(WriteFlow::iter) {
            self.deadlines.add(write.deadline());
        }
        expired
    }

    /// Removes and returns the selected writes, in the order of their flows.
    pub fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let flows = self.flows.values_mut();
        let removed = Vec::from_iter(flows.flat_map(|flow| flow.remove_where(&is_selected)));
        self.turns.retain(|_, id| !self.flows[id].is_empty());
        self.on_removed(&removed);
        removed
    }

    fn on_removed<'a>(&mut self, writes: impl IntoIterator<Item = &'a PendingRequest>) {
        for write in writes {
            self.waiting[write.ticket.class as usize].remove(write.bytes);
        }
        // When no write waits, the queue forgets how much each flow has used.
        if self.turns.is_empty() {
            self.flows = VecMap::default();
            self.clock = 0;
        }
    }

    /// Returns a time at or before the next deadline of a waiting write.
    pub fn next_deadline(&self) -> Instant {
        self.deadlines.earliest()
    }

    /// Returns since when the write that [`pop`](Self::pop) would consider has waited.
    pub fn due_since(&self, is_open: impl Fn(WriteClass) -> bool) -> Option<Instant> {
        let flow = &self.flows[&self.turns[&self.next_turn(is_open)?]];
        flow.iter().next().map(|write| write.received_at)
    }

    pub fn in_flight(&self, class: WriteClass) -> usize {
        self.in_flight[class as usize]
    }

    pub fn waiting(&self, class: WriteClass) -> RequestLoad {
        self.waiting[class as usize]
    }

    /// Returns the waiting writes of the flow to which `write` belongs.
    pub fn waiting_with(&self, write: &PendingRequest) -> RequestLoad {
        self.flows.get(&FlowId::of(write)).map_or_default(WriteFlow::load)
    }

    /// Returns all waiting writes.
    pub fn load(&self) -> RequestLoad {
        RequestLoad {
            count: self.waiting.iter().map(|load| load.count).sum(),
            bytes: self.waiting.iter().map(|load| load.bytes).sum(),
        }
    }
}

#[cfg(test)]
mod tests;
