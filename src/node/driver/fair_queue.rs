//! Start-time fair queueing (Goyal, Vin and Cheng) for writes.
//!
//! A *flow* is a group of writes, such as those of one client. Each flow gets an equal share of the
//! throughput, measured in the cost of the writes.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use bytes::Bytes;

use super::mailbox::PendingRequest;
use crate::base::vec_map::VecMap;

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

/// Waiting writes, in the order of their virtual start times.
#[derive(Default)]
pub(super) struct FairQueue {
    heap: BinaryHeap<Reverse<QueuedWrite>>,
    flows: VecMap<FlowId, WriteFlow>,
    /// The current virtual time, which is the start time of the write that was popped last.
    clock: u64,
    /// The number of writes pushed so far. It orders the writes with equal start times.
    arrivals: u64,
    bytes: usize,
}

#[derive(Default)]
struct WriteFlow {
    /// The virtual end time of the flow's last write: its start time plus its cost.
    end: u64,
    backlog: WriteBacklog,
}

struct QueuedWrite {
    start: u64,
    arrival: u64,
    id: FlowId,
    request: PendingRequest,
}

impl FairQueue {
    pub(super) fn push(&mut self, request: PendingRequest, id: FlowId) {
        if self.flows.len() > 2 * self.len() + MIN_FLOWS {
            self.flows.retain(|_, flow| flow.backlog.count > 0);
        }
        let flow = self.flows.get_or_default(id.clone());
        let start = self.clock.max(flow.end);
        flow.end = start.saturating_add(request.cost.bytes as u64);
        flow.backlog.count += 1;
        flow.backlog.bytes += request.bytes;
        self.bytes += request.bytes;
        self.arrivals += 1;
        self.heap.push(Reverse(QueuedWrite { start, arrival: self.arrivals, id, request }));
    }

    pub(super) fn peek(&self) -> Option<&PendingRequest> {
        self.heap.peek().map(|Reverse(write)| &write.request)
    }

    pub(super) fn pop(&mut self) -> Option<(PendingRequest, FlowId)> {
        let Reverse(QueuedWrite { start, id, request, .. }) = self.heap.pop()?;
        let flow = self.flows.get_or_default(id.clone());
        flow.backlog.count -= 1;
        flow.backlog.bytes -= request.bytes;
        self.bytes -= request.bytes;
        self.clock = start;
        // When no write waits, the queue forgets how much each flow has used.
        if self.heap.is_empty() {
            *self = Self::default();
        }
        Some((request, id))
    }

    /// Removes and returns the selected writes. Their cost no longer counts against their flows.
    pub(super) fn remove_where(
        &mut self,
        is_selected: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let mut removed = Vec::new();
        if self.iter().any(&is_selected) {
            let mut old = std::mem::take(self);
            while let Some((request, id)) = old.pop() {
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
        self.heap.iter().map(|Reverse(write)| &write.request)
    }

    /// Returns the waiting writes of a flow.
    pub(super) fn backlog_of(&self, id: &FlowId) -> WriteBacklog {
        self.flows.get(id).map(|flow| flow.backlog).unwrap_or_default()
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Ord for QueuedWrite {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.start, self.arrival).cmp(&(other.start, other.arrival))
    }
}

impl PartialOrd for QueuedWrite {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for QueuedWrite {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for QueuedWrite {}
