//! Start-time fair queueing (Goyal, Vin and Cheng) for writes.
//!
//! A *flow* is a group of writes, such as those of one client. Each flow gets an equal share of the
//! throughput, measured in the cost of the writes.
//!
//! The writes of a flow leave in the order of their arrival, and those whose callers have gone are
//! discarded. If callers drop most of the oldest writes, in the queue or in flight, the next ones
//! are about to be dropped too. The newest writes then go first, and the oldest one after each
//! [`NEWEST_TURNS`] of them. Enqueues keep their order even then, because their jobs inherit it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use super::ResponseSender;
use super::key_queues::NEWEST_TURNS;
use crate::base::vec_map::VecMap;
use crate::state_machine::{CommandPurpose, EncodedCommand};

/// The queue removes idle flows only if it has more flows than this. A flow is idle if it has no
/// waiting writes.
const MIN_FLOWS: usize = 64;

/// What a [`FairQueue`] needs to know about a write.
pub trait QueuedWrite {
    /// Returns the command, or `None` if the backend encodes it later.
    fn command(&self) -> Option<&EncodedCommand>;
    fn response(&self) -> &ResponseSender;
    /// Returns the memory that the write takes.
    fn bytes(&self) -> usize;
    /// Returns the work that the write causes, which the flows share equally.
    fn cost(&self) -> usize;
    /// Notes whether the write leaves as the oldest one, whose response the queue must learn.
    fn set_was_oldest(&mut self, was_oldest: bool);
}

/// Identifies a flow. `share` names the caller, such as a client.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowId {
    pub share: Option<Bytes>,
    pub kind: FlowKind,
}

/// The releases of a caller, and the writes of its guards, do not wait for its other writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowKind {
    Plain,
    Holder,
    Release,
}

impl FlowKind {
    pub fn of(write: &impl QueuedWrite) -> Self {
        if write.command().is_some_and(EncodedCommand::is_small_release) {
            Self::Release
        } else if write.response().holder.is_some() {
            Self::Holder
        } else {
            Self::Plain
        }
    }
}

/// The number and the size of some waiting writes.
#[derive(Clone, Copy, Default)]
pub struct WriteBacklog {
    pub count: usize,
    pub bytes: usize,
}

/// Waiting writes, by flow.
pub struct FairQueue<W> {
    /// Has one entry for each flow with waiting writes.
    heap: BinaryHeap<Reverse<NextWrite>>,
    flows: VecMap<FlowId, WriteFlow<W>>,
    /// The current virtual time, which is the start time of the write that was popped last.
    clock: u64,
    /// The number of entries that `heap` has received.
    arrivals: u64,
    backlog: WriteBacklog,
}

impl<W> Default for FairQueue<W> {
    fn default() -> Self {
        let backlog = WriteBacklog::default();
        Self { heap: BinaryHeap::new(), flows: VecMap::default(), clock: 0, arrivals: 0, backlog }
    }
}

struct WriteFlow<W> {
    /// The virtual end time of the flow's last popped write: its start time plus its cost.
    end: u64,
    writes: VecDeque<W>,
    bytes: usize,
    /// How many of the next writes are the newest ones.
    newest_turns: u32,
    /// One bit for each of the latest oldest writes, which is set if its caller has dropped it.
    recent_drops: u8,
}

impl<W> Default for WriteFlow<W> {
    fn default() -> Self {
        Self { end: 0, writes: VecDeque::new(), bytes: 0, newest_turns: 0, recent_drops: 0 }
    }
}

impl<W: QueuedWrite> WriteFlow<W> {
    /// Records whether an oldest write was dropped.
    fn record(&mut self, is_dropped: bool) {
        self.recent_drops = (self.recent_drops << 1) | u8::from(is_dropped);
        self.end_turn_of_oldest();
    }

    /// Lets the newest writes go next, if the latest and most other oldest writes were dropped.
    fn end_turn_of_oldest(&mut self) {
        if self.recent_drops & 1 == 1 && self.recent_drops.count_ones() > u8::BITS / 2 {
            self.newest_turns = NEWEST_TURNS;
        }
    }

    /// Returns the position of the write that leaves next. The flow must have a write.
    fn next_position(&self) -> usize {
        let may_enqueue =
            |write: &W| write.command().is_some_and(|command| command.properties.may_enqueue);
        let newest = self.writes.len() - 1;
        if self.newest_turns == 0 {
            0
        } else if may_enqueue(&self.writes[newest]) {
            self.writes.iter().position(may_enqueue).unwrap_or(newest)
        } else {
            newest
        }
    }

    /// Removes and returns the selected writes. The others keep their order.
    fn remove_where(&mut self, is_selected: impl Fn(&W) -> bool) -> VecDeque<W> {
        let (removed, kept): (VecDeque<_>, _) = self.writes.drain(..).partition(is_selected);
        self.writes = kept;
        self.bytes -= removed.iter().map(W::bytes).sum::<usize>();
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

impl<W: QueuedWrite> FairQueue<W> {
    pub fn push(&mut self, write: W, id: FlowId) {
        if self.flows.len() > 2 * self.len() + MIN_FLOWS {
            self.flows.retain(|_, flow| !flow.writes.is_empty());
        }
        self.backlog.count += 1;
        self.backlog.bytes += write.bytes();
        let flow = self.flows.get_or_default(id.clone());
        flow.bytes += write.bytes();
        flow.writes.push_back(write);
        if flow.writes.len() == 1 {
            flow.newest_turns = 0;
            flow.recent_drops = 0;
            let start = self.clock.max(flow.end);
            self.schedule(start, id);
        }
    }

    fn schedule(&mut self, start: u64, id: FlowId) {
        self.arrivals += 1;
        self.heap.push(Reverse(NextWrite { start, arrival: self.arrivals, id }));
    }

    /// Returns the oldest write of the flow that is next.
    pub fn peek(&self) -> Option<&W> {
        self.flows.get(&self.heap.peek()?.0.id)?.writes.front()
    }

    pub fn pop(&mut self) -> Option<(W, FlowId)> {
        let Reverse(NextWrite { start, id, .. }) = self.heap.pop()?;
        let flow = self.flows.get_or_default(id.clone());
        let is_oldest = flow.newest_turns == 0;
        let write = flow.writes.remove(flow.next_position());
        let mut write = write.expect("a flow in the heap has a write");
        let is_awaited = !write.response().is_closed();
        write.set_was_oldest(is_oldest && id.kind == FlowKind::Plain && is_awaited);
        if is_oldest {
            flow.end_turn_of_oldest();
        } else {
            flow.newest_turns -= 1;
        }
        flow.end = start.saturating_add(write.cost() as u64);
        flow.bytes -= write.bytes();
        self.clock = start;
        if !flow.writes.is_empty() {
            let start = flow.end;
            self.schedule(start, id.clone());
        }
        self.on_removed(&write);
        Some((write, id))
    }

    /// Records the response to a write that has left as the [oldest](QueuedWrite::set_was_oldest).
    pub fn on_oldest_ended(&mut self, share: Option<Bytes>, response: &ResponseSender) {
        if let Some(flow) = self.flows.get_mut(&FlowId { share, kind: FlowKind::Plain }) {
            flow.record(response.is_closed());
        }
    }

    /// If the next write is abandoned, removes and returns all abandoned writes of its flow.
    ///
    /// The writes of patient callers are then adjacent, and leave together.
    pub fn discard_abandoned(&mut self) -> VecDeque<W> {
        let Some(Reverse(NextWrite { id, .. })) = self.heap.peek() else { return VecDeque::new() };
        let flow = self.flows.get_mut(id).expect("each entry of the heap has a flow");
        if id.kind != FlowKind::Plain || !is_abandoned(&flow.writes[flow.next_position()]) {
            return VecDeque::new();
        }
        // These writes count once, because one caller can drop many without any overload.
        if flow.newest_turns == 0 {
            flow.record(true);
        }
        let removed = flow.remove_where(is_abandoned);
        if flow.writes.is_empty() {
            self.heap.pop();
        }
        for write in &removed {
            self.on_removed(write);
        }
        removed
    }

    /// Removes and returns the selected writes. The others keep their order.
    pub fn remove_where(&mut self, is_selected: impl Fn(&W) -> bool) -> Vec<W> {
        let mut removed = Vec::new();
        if self.iter().any(&is_selected) {
            for flow in self.flows.values_mut() {
                removed.extend(flow.remove_where(&is_selected));
            }
            self.heap.retain(|Reverse(next)| !self.flows[&next.id].writes.is_empty());
        }
        for write in &removed {
            self.on_removed(write);
        }
        removed
    }

    fn on_removed(&mut self, write: &W) {
        self.backlog.count -= 1;
        self.backlog.bytes -= write.bytes();
        // When no write waits, the queue forgets how much each flow has used.
        if self.backlog.count == 0 {
            *self = Self::default();
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &W> {
        self.flows.values().flat_map(|flow| &flow.writes)
    }

    /// Returns the waiting writes of a flow.
    pub fn backlog_of(&self, id: &FlowId) -> WriteBacklog {
        let backlog =
            |flow: &WriteFlow<W>| WriteBacklog { count: flow.writes.len(), bytes: flow.bytes };
        self.flows.get(id).map_or_default(backlog)
    }

    pub fn len(&self) -> usize {
        self.backlog.count
    }

    pub fn bytes(&self) -> usize {
        self.backlog.bytes
    }
}

/// Returns whether the caller of an [update](CommandPurpose::Update) has dropped it.
///
/// The link of a client waits for its writes whether or not their callers do.
fn is_abandoned(write: &impl QueuedWrite) -> bool {
    let Some(command) = write.command() else { return false };
    command.properties.purpose == CommandPurpose::Update
        && !command.is_relayed
        && write.response().is_closed()
}

#[cfg(test)]
mod tests;
