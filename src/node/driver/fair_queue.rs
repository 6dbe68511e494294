//! Start-time fair queueing (Goyal, Vin and Cheng) for writes.
//!
//! A *flow* is a group of writes, such as those of one client. Each flow gets an equal share of the
//! throughput, measured in the cost of the writes.
//!
//! The writes of a flow leave in the order of their arrival, unless callers drop them while they
//! wait. The oldest write is then always about to be dropped, so the newest go first. As in the
//! queues of `transact`, the oldest one follows after [`NEWEST_TURNS`] others.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use super::mailbox::PendingRequest;
use crate::base::vec_map::VecMap;
use crate::requests::{NEWEST_TURNS, Request};
use crate::state_machine::{COMMAND_HEADER_BYTES, Command, decode_request};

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
    /// Whether a write was discarded since the oldest write has last had its turn.
    has_discarded: bool,
    /// How many of the next writes are the newest ones.
    newest_turns: u32,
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

    pub(super) fn pop(&mut self) -> Option<PoppedWrite> {
        let Reverse(NextWrite { start, id, .. }) = self.heap.pop()?;
        let flow = self.flows.get_or_default(id.clone());
        let is_oldest = flow.newest_turns == 0;
        let request = if is_oldest { flow.writes.pop_front() } else { flow.writes.pop_back() };
        let request = request.expect("a flow in the heap has a write");
        let is_discarded = id.kind == FlowKind::Plain && is_abandoned(&request);
        flow.end = start;
        if is_discarded {
            flow.has_discarded |= is_oldest;
        } else {
            flow.end = start.saturating_add(request.cost.bytes as u64);
            flow.newest_turns = flow.newest_turns.saturating_sub(1);
            if flow.has_discarded {
                flow.has_discarded = false;
                flow.newest_turns = NEWEST_TURNS;
            }
        }
        flow.bytes -= request.bytes;
        self.backlog.count -= 1;
        self.backlog.bytes -= request.bytes;
        self.clock = start;
        if !flow.writes.is_empty() {
            let start = flow.end;
            self.schedule(start, id.clone());
        } else if self.heap.is_empty() {
            // When no write waits, the queue forgets how much each flow has used.
            *self = Self::default();
        } else {
            *flow = WriteFlow { end: flow.end, ..WriteFlow::default() };
        }
        Some(PoppedWrite { request, flow: id, is_discarded })
    }

    /// Removes and returns the selected writes. Their cost no longer counts against their flows.
    pub(super) fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let mut removed = Vec::new();
        if self.iter().any(&is_selected) {
            let mut old = std::mem::take(self);
            while let Some(PoppedWrite { request, flow: id, .. }) = old.pop() {
                if is_selected(&request) {
                    removed.push(request);
                } else {
                    self.push(request, id);
                }
            }
        }
        removed
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PendingRequest> {
        self.flows.values().flat_map(|flow| &flow.writes)
    }

    /// Returns the waiting writes of a flow.
    pub(super) fn backlog_of(&self, id: &FlowId) -> WriteBacklog {
        let backlog =
            |flow: &WriteFlow| WriteBacklog { count: flow.writes.len(), bytes: flow.bytes };
        self.flows.get(id).map(backlog).unwrap_or_default()
    }

    pub(super) fn len(&self) -> usize {
        self.backlog.count
    }

    pub(super) fn bytes(&self) -> usize {
        self.backlog.bytes
    }
}

pub(super) struct PoppedWrite {
    pub(super) request: PendingRequest,
    pub(super) flow: FlowId,
    /// Whether the write need not be proposed. Its flow has not paid for it.
    pub(super) is_discarded: bool,
}

/// Returns whether the caller of a put or a transaction has dropped it.
///
/// Other commands can be sent without a wait for their response, and so can the entry that passes
/// on the turn of a call of `transact`. The link of a client waits for its writes
/// whether or not their callers do.
fn is_abandoned(pending: &PendingRequest) -> bool {
    let Request::Write(payload) = &pending.request else { return false };
    if !pending.response.is_closed() {
        return false;
    }
    match decode_request(Bytes::copy_from_slice(&payload[COMMAND_HEADER_BYTES..])) {
        Ok((Command::Put(_), restriction)) => restriction.client.is_none(),
        Ok((Command::Txn(txn), restriction)) => restriction.client.is_none() && !txn.is_read_only(),
        _ => false,
    }
}
