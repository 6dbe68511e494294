//! Tracks a client's pending lookups.
//!
//! A lookup is either a *read*, which has a deadline, or a *wait* for a change, which has none.
//! Lookups change nothing, so after a reconnect all pending ones are simply sent again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::state::ClientContext;
use crate::base::time::{Instant, nanos};
use crate::client::frame::{ClientFrame, MAX_FLIGHT_BYTES, MAX_READS, WAIT_OVERHEAD_BYTES};
use crate::client::stream::LinkStream;
use crate::error::{Error, ErrorKind};
use crate::requests::{AgentContext, Response, ResponseSender};
use crate::transport::Lane;

#[derive(Default)]
pub(super) struct ClientLookups {
    pending: BTreeMap<u64, PendingLookup>,
    /// The reads that the link has not sent, because too many are in flight.
    unsent_reads: BTreeSet<u64>,
    /// The ids of the lookups that wait for a change and have not been sent on the current link.
    unsent_waits: BTreeSet<u64>,
    /// The ids of the [monitors](LookupKind::Monitor) that are held back, and until when.
    delayed_monitors: BTreeMap<u64, Instant>,
    /// The ids of the lookups for which a `Cancel` frame must be sent.
    cancelled: Vec<u64>,
    /// The id of the [first read](LookupKind::Connect), until a member has welcomed the client.
    connect: Option<u64>,
    /// The number of pending reads, sent or not.
    reads: usize,
    /// The size of the pending reads.
    read_bytes: usize,
    /// The size of the reads in flight.
    sent_bytes: usize,
    /// The total size of the lookups that wait for a change. `MAX_WAIT_BYTES` limits it.
    wait_bytes: usize,
}

/// When a lookup is sent, and when it ends.
#[derive(Clone, Copy)]
pub(super) enum LookupKind {
    /// A read with this deadline.
    Read(Instant),
    /// The read with which a new client waits for its first member.
    Connect(Instant),
    Wait,
    /// A wait for the loss of a guard's key. It is sent after up to a heartbeat interval, because
    /// most guards are released sooner, and each monitor costs the member a watcher.
    Monitor,
}

struct PendingLookup {
    /// The encoded lookup, or `None` for a linearizable read that returns no data.
    lookup: Option<Bytes>,
    /// The deadline of a read. A lookup that waits for a change has none.
    deadline: Option<Instant>,
    response: ResponseSender,
}

impl PendingLookup {
    fn bytes(&self) -> usize {
        self.lookup.as_ref().map_or(0, Bytes::len)
    }
}

impl ClientLookups {
    pub(super) fn add(
        &mut self,
        cx: &mut ClientContext,
        lookup: Option<Bytes>,
        kind: LookupKind,
        response: ResponseSender,
    ) {
        let id = cx.next_id();
        let deadline = match kind {
            LookupKind::Read(deadline) => Some(deadline),
            LookupKind::Connect(deadline) => {
                self.connect = Some(id);
                Some(deadline)
            }
            LookupKind::Wait | LookupKind::Monitor => None,
        };
        let pending = PendingLookup { lookup, deadline, response };
        match kind {
            LookupKind::Read(deadline) | LookupKind::Connect(deadline) => {
                cx.add_deadline(deadline);
                self.reads += 1;
                self.read_bytes += pending.bytes();
                self.unsent_reads.insert(id);
                cx.has_output = true;
            }
            LookupKind::Wait => {
                self.unsent_waits.insert(id);
                cx.has_output = true;
            }
            LookupKind::Monitor => {
                // Round the time, so that one tick serves many monitors.
                let step = nanos(cx.heartbeat() / 2).max(1);
                let at = (cx.now.nanos() / step + 2).saturating_mul(step);
                self.delayed_monitors.insert(id, Instant::from_nanos(at));
            }
        }
        if deadline.is_none() {
            self.wait_bytes += WAIT_OVERHEAD_BYTES + pending.bytes();
        }
        self.pending.insert(id, pending);
    }

    /// Lets the link send the monitors that are due, unless their guards are gone.
    pub(super) fn start_monitors(&mut self, cx: &mut ClientContext) {
        while let Some(due) =
            self.delayed_monitors.first_entry().filter(|first| *first.get() <= cx.now)
        {
            let (id, _) = due.remove_entry();
            if self.pending[&id].response.is_closed() {
                self.complete(cx, id, Response::Done);
            } else {
                self.unsent_waits.insert(id);
            }
        }
    }

    pub(super) fn next_monitor_at(&self) -> Option<Instant> {
        self.delayed_monitors.first_key_value().map(|(_, at)| *at)
    }

    pub(super) fn on_new_link(&mut self) {
        self.sent_bytes = 0;
        self.cancelled = Vec::new();
        for (id, pending) in &self.pending {
            if pending.deadline.is_some() {
                self.unsent_reads.insert(*id);
            } else if !self.delayed_monitors.contains_key(id) {
                self.unsent_waits.insert(*id);
            }
        }
    }

    pub(super) fn send_cancellations(&mut self, out: &mut LinkStream) {
        for id in self.cancelled.drain(..) {
            out.send(Lane::Bulk, &ClientFrame::Cancel { id });
        }
    }

    pub(super) fn send(&mut self, cx: &mut ClientContext, out: &mut LinkStream) {
        // A member of a cluster makes a linearizable read before it welcomes a new client.
        if let Some(id) = self.connect.take()
            && cx.was_served()
            && self.pending.contains_key(&id)
        {
            self.complete(cx, id, Response::Done);
        }
        while let Some(id) = self.unsent_waits.pop_first().or_else(|| self.next_read()) {
            let pending = &self.pending[&id];
            // Check the size again: the client may have moved to a member with a lower limit since
            // the call was made.
            if let Err(error) = cx.check_frame_size(pending.bytes()) {
                self.complete(cx, id, Response::Failed(error));
                continue;
            }
            let timeout = pending.deadline.map_or(Duration::MAX, |deadline| deadline.since(cx.now));
            let frame = ClientFrame::Lookup { id, timeout, lookup: pending.lookup.clone() };
            out.send(Lane::Bulk, &frame);
        }
    }

    /// Takes the next unsent read and counts it as in flight, if the limits allow another one.
    fn next_read(&mut self) -> Option<u64> {
        let in_flight = self.reads - self.unsent_reads.len();
        if in_flight >= MAX_READS || self.sent_bytes >= MAX_FLIGHT_BYTES {
            return None;
        }
        let id = self.unsent_reads.pop_first()?;
        self.sent_bytes += self.pending[&id].bytes();
        Some(id)
    }

    pub(super) fn on_reply(&mut self, cx: &mut ClientContext, id: u64, response: Response) {
        let Some(pending) = self.pending.get(&id) else { return };
        let has_time = pending.deadline.is_some_and(|deadline| cx.now < deadline);
        if has_time
            && matches!(&response, Response::Failed(error) if error.kind() == ErrorKind::Timeout)
        {
            // The member's own request timeout has expired, but the caller's deadline has not. So
            // send the read again.
            if self.unsent_reads.insert(id) {
                self.sent_bytes -= pending.bytes();
            }
            return;
        }
        self.complete(cx, id, response);
    }

    pub(super) fn expire(&mut self, cx: &mut ClientContext) {
        let reason =
            cx.unavailability().unwrap_or_else(|| "before the member responded".to_owned());
        for id in self.ids_where(|pending| pending.deadline.is_some_and(|at| cx.has_passed(at))) {
            let error = Error::new(ErrorKind::Timeout, format!("the deadline passed {reason}"));
            self.complete(cx, id, Response::Failed(error));
        }
    }

    /// Removes the lookups whose callers have stopped waiting. Reads in flight stay until their
    /// reply.
    pub(super) fn cancel_dropped(&mut self, cx: &mut ClientContext) {
        for id in self.ids_where(|pending| pending.response.is_closed()) {
            let is_sent = !self.unsent_waits.contains(&id)
                && !self.unsent_reads.contains(&id)
                && !self.delayed_monitors.contains_key(&id);
            if is_sent && cx.route.is_some() {
                if self.pending[&id].deadline.is_some() {
                    continue;
                }
                self.cancelled.push(id);
                cx.has_output = true;
            }
            self.complete(cx, id, Response::Done);
        }
    }

    pub(super) fn fail_all(&mut self, cx: &mut ClientContext, error: &Error) {
        for pending in std::mem::take(self).pending.into_values() {
            cx.fail(pending.response, error.clone());
        }
    }

    fn ids_where(&self, mut selects: impl FnMut(&PendingLookup) -> bool) -> Vec<u64> {
        self.pending.iter().filter(|(_, pending)| selects(pending)).map(|(id, _)| *id).collect()
    }

    fn complete(&mut self, cx: &mut ClientContext, id: u64, response: Response) {
        let pending = self.pending.remove(&id).expect("the lookup is pending");
        if pending.deadline.is_some() {
            self.reads -= 1;
            self.read_bytes -= pending.bytes();
            if !self.unsent_reads.remove(&id) {
                self.sent_bytes -= pending.bytes();
            }
        } else {
            self.wait_bytes -= WAIT_OVERHEAD_BYTES + pending.bytes();
            self.unsent_waits.remove(&id);
            self.delayed_monitors.remove(&id);
        }
        cx.wakeups.responses.push((pending.response, response));
    }

    pub(super) fn reads(&self) -> usize {
        self.reads
    }

    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    pub(super) fn wait_bytes(&self) -> usize {
        self.wait_bytes
    }
}
