//! Start-time fair queueing (Goyal, Vin and Cheng) for writes.
//!
//! A *flow* is a group of writes, such as those of one client. Each flow gets an equal share of the
//! throughput, measured in the cost of the writes.
//!
//! The writes of a flow leave in the order of their arrival, unless callers drop the oldest one,
//! in the queue or in flight. The next ones are then about to be dropped too, so the newest go
//! first. As in the queues of `transact`, the oldest is first again after [`NEWEST_TURNS`] others.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use super::mailbox::PendingRequest;
use crate::base::vec_map::VecMap;
use crate::requests::NEWEST_TURNS;
use crate::state_machine::CommandPurpose;

/// The queue removes idle flows only if it has more flows than this. A flow is idle if it has no
/// waiting writes.
const MIN_FLOWS: usize = 64;

/// Identifies a flow. `share` names the caller, such as a client.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowId {
    pub(super) share: Option<Bytes>,
    pub(super) kind: FlowKind,
}

/// The releases of a caller, and the writes of its guards, do not wait for its other writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FlowKind {
    Plain,
    Holder,
    Release,
}

/// The number and the size of some waiting writes.
#[derive(Clone, Copy, Default)]
pub(super) struct WriteBacklog {
    pub(super) count: usize,
    pub(super) bytes: usize,
}

/// Waiting writes, by flow.
#[derive(Default)]
pub(super) struct FairQueue {
    /// Has one entry for each flow with waiting writes.
    heap: BinaryHeap<Reverse<NextWrite>>,
    flows: VecMap<FlowId, WriteFlow>,
    /// The current virtual time, which is the start time of the write that was popped last.
    clock: u64,
    /// The number of entries that `heap` has received.
    arrivals: u64,
    backlog: WriteBacklog,
}

#[derive(Default)]
struct WriteFlow {
    /// The virtual end time of the flow's last popped write: its start time plus its cost.
    end: u64,
    writes: VecDeque<PendingRequest>,
    bytes: usize,
    /// How many of the next writes are the newest ones.
    newest_turns: u32,
}

impl WriteFlow {
    /// Removes and returns the selected writes. The others keep their order.
    fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> VecDeque<PendingRequest> {
        let (removed, kept): (VecDeque<_>, _) = self.writes.drain(..).partition(is_selected);
        self.writes = kept;
        self.bytes -= removed.iter().map(|request| request.bytes).sum::<usize>();
        removed
    }
}

/// The virtual time at which a flow may send its next write.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NextWrite {
    start: u64,
    arrival: u64,
    id: FlowId,
}

impl FairQueue {
    pub(super) fn push(&mut self, request: PendingRequest, id: FlowId) {
        if self.flows.len() > 2 * self.len() + MIN_FLOWS {
            self.flows.retain(|_, flow| !flow.writes.is_empty());
        }
        self.backlog.count += 1;
        self.backlog.bytes += request.bytes;
        let flow = self.flows.get_or_default(id.clone());
        flow.bytes += request.bytes;
        flow.writes.push_back(request);
        if flow.writes.len() == 1 {
            flow.newest_turns = 0;
            let start = self.clock.max(flow.end);
            self.schedule(start, id);
        }
    }

    fn schedule(&mut self, start: u64, id: FlowId) {
        self.arrivals += 1;
        self.heap.push(Reverse(NextWrite { start, arrival: self.arrivals, id }));
    }

    /// Returns the oldest write of the flow that is next.
    pub(super) fn peek(&self) -> Option<&PendingRequest> {
        self.flows.get(&self.heap.peek()?.0.id)?.writes.front()
    }

    pub(super) fn pop(&mut self) -> Option<(PendingRequest, FlowId)> {
        let Reverse(NextWrite { start, id, .. }) = self.heap.pop()?;
        let flow = self.flows.get_or_default(id.clone());
        let is_oldest = flow.newest_turns == 0;
        let request = if is_oldest { flow.writes.pop_front() } else { flow.writes.pop_back() };
        let mut request = request.expect("a flow in the heap has a write");
        request.was_oldest =
            is_oldest && id.kind == FlowKind::Plain && !request.response.is_closed();
        flow.newest_turns = flow.newest_turns.saturating_sub(1);
        flow.end = start.saturating_add(request.cost.bytes as u64);
        flow.bytes -= request.bytes;
        self.clock = start;
        if !flow.writes.is_empty() {
            let start = flow.end;
            self.schedule(start, id.clone());
        }
        self.on_removed(&request);
        Some((request, id))
    }

    /// Lets the newest writes of a flow go first if its oldest one was dropped in flight.
    pub(super) fn on_response(&mut self, request: &PendingRequest) {
        if request.was_oldest && request.response.is_closed() {
            let id = FlowId { share: request.share.clone(), kind: FlowKind::Plain };
            if let Some(flow) = self.flows.get_mut(&id) {
                flow.newest_turns = NEWEST_TURNS;
            }
        }
    }

    /// If the next write is abandoned, removes and returns all abandoned writes of its flow.
    ///
    /// The writes of patient callers are then adjacent, and leave together.
    pub(super) fn discard_abandoned(&mut self) -> VecDeque<PendingRequest> {
        let Some(Reverse(NextWrite { id, .. })) = self.heap.peek() else { return VecDeque::new() };
        let flow = self.flows.get_mut(id).expect("each entry of the heap has a flow");
        let is_oldest = flow.newest_turns == 0;
        let next = if is_oldest { flow.writes.front() } else { flow.writes.back() };
        if id.kind != FlowKind::Plain || !next.is_some_and(is_abandoned) {
            return VecDeque::new();
        }
        if is_oldest {
            flow.newest_turns = NEWEST_TURNS;
        }
        let removed = flow.remove_where(is_abandoned);
        if flow.writes.is_empty() {
            self.heap.pop();
        }
        for request in &removed {
            self.on_removed(request);
        }
        removed
    }

    /// Removes and returns the selected writes. The others keep their order.
    pub(super) fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let mut removed = Vec::new();
        if self.iter().any(&is_selected) {
            for flow in self.flows.values_mut() {
                removed.extend(flow.remove_where(&is_selected));
            }
            self.heap.retain(|Reverse(next)| !self.flows[&next.id].writes.is_empty());
        }
        for request in &removed {
            self.on_removed(request);
        }
        removed
    }

    fn on_removed(&mut self, request: &PendingRequest) {
        self.backlog.count -= 1;
        self.backlog.bytes -= request.bytes;
        // When no write waits, the queue forgets how much each flow has used.
        if self.backlog.count == 0 {
            *self = Self::default();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PendingRequest> {
        self.flows.values().flat_map(|flow| &flow.writes)
    }

    /// Returns the waiting writes of a flow.
    pub(super) fn backlog_of(&self, id: &FlowId) -> WriteBacklog {
        let backlog =
            |flow: &WriteFlow| WriteBacklog { count: flow.writes.len(), bytes: flow.bytes };
        self.flows.get(id).map_or_default(backlog)
    }

    pub(super) fn len(&self) -> usize {
        self.backlog.count
    }

    pub(super) fn bytes(&self) -> usize {
        self.backlog.bytes
    }
}

/// Returns whether the caller of an [update](CommandPurpose::Update) has dropped it.
///
/// The link of a client waits for its writes whether or not their callers do.
fn is_abandoned(pending: &PendingRequest) -> bool {
    let Some(command) = pending.request.command() else { return false };
    command.properties.purpose == CommandPurpose::Update
        && !command.is_relayed
        && pending.response.is_closed()
}

#[cfg(test)]
mod tests;
