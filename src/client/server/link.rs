//! The member's end of a link: it reads frames, polls what they have started, and writes frames.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::ServedClient;
use super::tasks::LinkTasks;
use super::watchers::LinkWatchers;
use crate::base::codec::{ByteReader, Malformed, decode_all};
use crate::base::format::FormatRange;
use crate::base::ids::{ClusterId, Revision};
use crate::base::sync::atomic::Ordering;
use crate::base::time::Instant;
use crate::client::frame::{
    ClientFrame, FRAME_OVERHEAD_BYTES, MAX_FLIGHT_BYTES, MAX_READS, MAX_WAIT_BYTES, MemberFrame,
    MemberMessage, RelayedWrite, WAIT_OVERHEAD_BYTES,
};
use crate::client::link::{LinkEnd, LinkFailure};
use crate::client::stream::{LinkStream, MAX_WINDOW_BYTES};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::{NotifierQueue, WatchSpec};
use crate::requests::{BackendInfo, Limits, Lookup, Request, Response};
use crate::state_machine::txn::{MAX_DEPTH, MAX_ITEMS};
use crate::state_machine::{Command, CommandResponse};
use crate::transport::Lane;

/// At this number of pending requests, the link processes no further frames. A client that keeps
/// its own limits reaches it only with requests that it has given up.
const MAX_REQUESTS: usize = 4 * MAX_READS;

/// The number of pending requests that a link may have even if the node is busy with others.
const ASSURED_REQUESTS: usize = 2;

/// At this size of the pending renewals, the link processes no further ones.
const MAX_URGENT_BYTES: usize = 256 << 10;

/// What the link reads ahead in addition to its largest frame: the window, and some renewals.
const INPUT_BYTES: usize = MAX_WINDOW_BYTES + (64 << 10);

/// The maximum number of frames, and of polls of each kind, before other tasks of the thread run.
const MAX_STEPS: usize = 128;

pub(super) struct MemberLink {
    client: Arc<ServedClient>,
    limits: Limits,
    stage: LinkStage,
    stream: LinkStream,
    /// The writes and the reads, by numbers of this link. They cannot be cancelled, because they
    /// stay in the node until they end.
    requests: LinkTasks,
    /// The requests from the urgent lane.
    renewals: LinkTasks,
    last_request: u64,
    /// What the link has added to [`pending`](super::ClientServerShared::pending).
    counted: [usize; 2],
    /// The sequences of the writes whose responses are not sent yet.
    writes: BTreeSet<u64>,
    /// Completed requests. Their messages follow those of the watchers that they have concerned.
    completed: VecDeque<MemberMessage>,
    /// The waiting lookups, by the ids of the client.
    waits: LinkTasks,
    watchers: LinkWatchers,
    /// The number of the ping to answer.
    ping: Option<u64>,
    /// When the last pong was sent.
    ponged_at: Instant,
    /// Whether the client has waited so long for that pong that it may have left.
    was_silent: bool,
    /// The end that takes over, if the client is an administrator.
    successor: Option<Box<dyn LinkEnd>>,
}

#[derive(Clone, Copy)]
enum LinkStage {
    New,
    /// The member catches up with the revision that the client has seen.
    Greeted(Revision),
    /// With the state of the member at its last message.
    Welcomed(BackendInfo),
    Ended,
}

impl MemberLink {
    pub(super) fn new(client: ServedClient) -> Self {
        client.server.links.fetch_add(1, Ordering::Relaxed);
        Self {
            limits: client.store.limits(),
            ponged_at: client.store.now(),
            client: Arc::new(client),
            stage: LinkStage::New,
            stream: LinkStream::default(),
            requests: LinkTasks::default(),
            renewals: LinkTasks::default(),
            last_request: 0,
            counted: [0; 2],
            writes: BTreeSet::new(),
            completed: VecDeque::new(),
            waits: LinkTasks::default(),
            watchers: LinkWatchers::default(),
            ping: None,
            was_silent: false,
            successor: None,
        }
    }

    fn max_frame_bytes(&self) -> usize {
        let is_welcomed = matches!(self.stage, LinkStage::Welcomed(_));
        FRAME_OVERHEAD_BYTES + if is_welcomed { self.limits.max_request_bytes } else { 0 }
    }

    /// Returns whether the next frame of a lane has arrived and may be processed.
    fn can_process(&self, lane: Lane) -> bool {
        let is_urgent = lane == Lane::Urgent;
        let (tasks, completed) =
            if is_urgent { (&self.renewals, 0) } else { (&self.requests, self.completed.len()) };
        matches!(self.stage, LinkStage::New | LinkStage::Welcomed(_))
            && self.stream.has_frame(lane)
            && (is_urgent || self.stream.has_room())
            && tasks.len() + completed < MAX_REQUESTS
            && tasks.bytes() < if is_urgent { MAX_URGENT_BYTES } else { 3 * MAX_FLIGHT_BYTES }
            && (tasks.len() < ASSURED_REQUESTS || !self.is_node_busy(lane))
    }

    /// Returns whether the clients have half of the requests that the node accepts.
    ///
    /// Busy clients then wait, and leave the rest to the others and to the callers on the node.
    fn is_node_busy(&self, lane: Lane) -> bool {
        let [requests, bytes] = &self.client.server.pending;
        requests.load(Ordering::Relaxed) >= self.limits.max_pending_requests / 2
            || (lane == Lane::Bulk
                && bytes.load(Ordering::Relaxed) >= self.limits.max_pending_bytes / 2)
    }

    /// Returns the number and the size of the requests that the link has in the node.
    fn pending(&self) -> [usize; 2] {
        [self.requests.len() + self.renewals.len(), self.requests.bytes() + self.renewals.bytes()]
    }

    /// Sets the number and the size of the requests that the link has in the node.
    fn count_pending(&mut self, pending: [usize; 2]) {
        let counted = std::mem::replace(&mut self.counted, pending);
        for ((total, old), new) in self.client.server.pending.iter().zip(counted).zip(pending) {
            if new != old {
                total.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
            }
        }
    }

    fn process_frames(&mut self, lane: Lane) -> Result<(), Malformed> {
        for _ in 0..MAX_STEPS {
            if !self.can_process(lane) {
                break;
            }
            let frame = self.stream.next_frame(lane).expect("the frame is complete");
            let bytes = frame.len();
            match (self.stage, ClientFrame::decode(frame)?) {
                (LinkStage::Welcomed(_), ClientFrame::Write(write)) if lane == Lane::Urgent => {
                    self.relay(lane, write, bytes)?;
                }
                _ if lane == Lane::Urgent => return Err(Malformed { what: "urgent frame" }),
                (LinkStage::New, ClientFrame::Hello { formats, cluster, seen, link }) => {
                    self.client.presence.lock().on_hello(link);
                    self.greet(formats, cluster, seen);
                }
                (LinkStage::New, ClientFrame::Administer { formats }) => {
                    match self.client.accept_administrator(formats, &mut self.stream) {
                        Ok(end) => self.successor = Some(end),
                        Err(error) => self.send(MemberMessage::Refused(error)),
                    }
                }
                (LinkStage::Welcomed(_), frame) => self.process(frame, bytes)?,
                _ => return Err(Malformed { what: "first frame" }),
            }
        }
        self.stream.check()
    }

    fn relay(&mut self, lane: Lane, write: RelayedWrite, bytes: usize) -> Result<(), Malformed> {
        // Each duplicate of a small write could cause a large response.
        if !self.writes.insert(write.sequence) {
            return Err(Malformed { what: "sequence of a write" });
        }
        if lane == Lane::Urgent && !Command::is_renewal_without_header(&write.command) {
            return Err(Malformed { what: "urgent write" });
        }
        let client = Arc::clone(&self.client);
        let sequence = write.sequence;
        self.spawn(lane, bytes, async move {
            MemberMessage::Written { sequence, response: applied(client.relay(write).await) }
        });
        Ok(())
    }

    fn greet(&mut self, formats: FormatRange, cluster: ClusterId, seen: Revision) {
        self.stage = LinkStage::Greeted(seen);
        let client = Arc::clone(&self.client);
        self.spawn(Lane::Bulk, 0, async move {
            client.welcome(formats, cluster, seen).await.unwrap_or_else(MemberMessage::Refused)
        });
    }

    fn process(&mut self, frame: ClientFrame, bytes: usize) -> Result<(), Malformed> {
        let client = Arc::clone(&self.client);
        match frame {
            ClientFrame::Hello { .. } | ClientFrame::Administer { .. } => {
                return Err(Malformed { what: "second hello" });
            }
            ClientFrame::Write(write) => self.relay(Lane::Bulk, write, bytes)?,
            ClientFrame::Ping { number } => self.ping = Some(number),
            ClientFrame::OpenOrigin => {
                self.spawn(Lane::Bulk, bytes, async move {
                    MemberMessage::Origin(applied(client.open_origin().await))
                });
            }
            ClientFrame::Lookup { id, timeout, lookup } => {
                self.look_up(id, lookup, timeout, bytes)?;
            }
            ClientFrame::Watch { id, range, from, filter, include_prev } => {
                let from = Some(from.max(Revision::new(1)));
                let spec = WatchSpec { from, filter, include_prev, ..WatchSpec::new(range) };
                let started = (self.check_wait_room(bytes))
                    .and_then(|bytes| self.watchers.start(&client.store, id, spec, bytes));
                started.unwrap_or_else(|error| self.reply_with(id, error));
            }
            ClientFrame::Pull { id } => self.watchers.pull(id),
            ClientFrame::Cancel { id } => {
                self.watchers.cancel(id);
                self.waits.cancel(id);
            }
        }
        Ok(())
    }

    fn look_up(
        &mut self,
        id: u64,
        lookup: Option<Bytes>,
        timeout: Duration,
        bytes: usize,
    ) -> Result<(), Malformed> {
        let decode =
            |bytes| decode_all(ByteReader::with_limits(bytes, MAX_ITEMS, MAX_DEPTH + 1), "lookup");
        let lookup: Option<Lookup> = lookup.map(decode).transpose()?;
        let waits = lookup.as_ref().is_some_and(Lookup::waits);
        // The request outlives a link that ends. A client with a later deadline repeats it.
        let client = Arc::clone(&self.client);
        let timeout = timeout.min(self.limits.request_timeout);
        let task = async move {
            let result = match lookup {
                Some(lookup) => client.look_up(lookup, timeout).await,
                None => client.store.submit(Request::Read, timeout).await,
            };
            MemberMessage::Reply { id, response: result.unwrap_or_else(Response::Failed) }
        };
        if !waits {
            self.spawn(Lane::Bulk, bytes, task);
            return Ok(());
        }
        match self.check_wait_room(bytes) {
            Ok(bytes) => self.waits.spawn(id, bytes, task),
            Err(error) => self.reply_with(id, error),
        }
        Ok(())
    }

    /// Returns what a new watcher or waiting lookup counts. Fails if the link has too many.
    fn check_wait_room(&self, frame_bytes: usize) -> Result<usize> {
        // The client counts no headers of frames, and must fail first.
        let limit = MAX_WAIT_BYTES + MAX_WAIT_BYTES / 4;
        let bytes = self.waits.bytes() + self.watchers.bytes();
        if bytes < limit {
            return Ok(WAIT_OVERHEAD_BYTES + frame_bytes);
        }
        let text = format!("the watchers and waiting calls take {bytes} bytes (limit {limit})");
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    fn reply_with(&mut self, id: u64, error: Error) {
        self.send(MemberMessage::Reply { id, response: Response::Failed(error) });
    }

    fn spawn(
        &mut self,
        lane: Lane,
        bytes: usize,
        task: impl Future<Output = MemberMessage> + Send + 'static,
    ) {
        self.last_request += 1;
        let tasks = if lane == Lane::Urgent { &mut self.renewals } else { &mut self.requests };
        tasks.spawn(self.last_request, bytes, task);
        self.count_pending(self.pending());
    }

    fn poll_requests(&mut self) {
        // A new request first lets others join its batch, and needs a second poll.
        for _ in 0..2 {
            for _ in 0..self.requests.ready().queued().min(MAX_STEPS) {
                if self.completed.len() < MAX_STEPS {
                    self.completed.extend(self.requests.poll_next());
                }
            }
        }
        self.count_pending(self.pending());
    }

    fn poll_renewals(&mut self) {
        for _ in 0..self.renewals.ready().queued().min(MAX_STEPS) {
            self.renewals.poll_next().into_iter().for_each(|it| self.send_in(Lane::Urgent, it));
        }
    }

    /// Sends the results of the requests from the bulk lane, and the events that they have caused.
    fn poll_bulk(&mut self) {
        self.poll_requests();
        let has_written =
            self.completed.iter().any(|it| matches!(it, MemberMessage::Written { .. }));
        if has_written && self.waits.bytes() + self.watchers.bytes() > 0 {
            self.client.server.backend.watches().catch_up();
        }
        self.poll_waits();
        self.poll_watchers();
        // One message in any case, so that busy watchers do not hold back the requests.
        while let Some(message) = self.completed.pop_front() {
            self.send(message);
            if !self.stream.has_room() {
                break;
            }
        }
        if matches!(self.stage, LinkStage::Welcomed(_)) {
            self.pong();
        }
    }

    fn poll_waits(&mut self) {
        for _ in 0..self.waits.ready().queued().min(MAX_STEPS) {
            self.waits.poll_next().into_iter().for_each(|message| self.send(message));
        }
    }

    fn poll_watchers(&mut self) {
        for _ in 0..self.watchers.ready().queued().min(MAX_STEPS) {
            if self.stream.has_room() {
                self.watchers.poll_next().into_iter().for_each(|message| self.send(message));
            }
        }
    }

    /// Answers a ping, or shows a client that its large frame is arriving.
    fn pong(&mut self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let is_arriving =
            self.stream.unread_bytes() > 0 && now.since(self.ponged_at) >= timeout / 2;
        let Some(number) = self.ping.take().or(is_arriving.then_some(0)) else { return };
        self.was_silent = now.since(self.ponged_at) >= timeout;
        self.ponged_at = now;
        self.client.presence.lock().report_connection();
        self.confirm_state();
        let watches = server.backend.watches();
        let matched = if self.watchers.bytes() > 0 { watches.catch_up() } else { Revision::new(0) };
        let watched = if self.watchers.are_idle(matched) { matched } else { Revision::new(0) };
        let is_current = self.is_current_within(timeout);
        let has_leader = watches.has_leader();
        let clients = server.links.load(Ordering::Relaxed);
        self.send(MemberMessage::Pong { number, is_current, has_leader, watched, clients });
    }

    fn is_current_within(&self, age: Duration) -> bool {
        let local = self.client.server.backend.local().expect("a node serves clients");
        local.leads_alone() || local.is_current_within(age)
    }

    /// Lets a quorum confirm the state of this member for the next pong, unless it just has.
    fn confirm_state(&self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let since = Instant::from_nanos(server.confirming_since.load(Ordering::Relaxed));
        if now.since(since) >= timeout / 4 && !self.is_current_within(timeout / 4) {
            server.confirming_since.store(now.nanos(), Ordering::Relaxed);
            drop(server.store.start(Request::Probe, timeout));
        }
    }

    fn send(&mut self, message: MemberMessage) {
        self.send_in(Lane::Bulk, message);
    }

    /// Adds a message to the output, or ends the link if this member no longer serves the client.
    fn send_in(&mut self, lane: Lane, message: MemberMessage) {
        if let MemberMessage::Written { sequence, .. } = &message {
            self.writes.remove(sequence);
        }
        let info = self.client.store.info();
        self.stage = match (self.stage, &message) {
            (LinkStage::Ended, _) => return,
            (_, MemberMessage::Refused(_)) => LinkStage::Ended,
            (LinkStage::Greeted(seen), _) if info.revision >= seen => LinkStage::Welcomed(info),
            // A node that heals becomes another member, and its state can go back.
            (LinkStage::Welcomed(last), message)
                if info.revision >= last.revision
                    && (info.cluster, info.member) == (last.cluster, last.member)
                    && !reports_shutdown(message)
                    && self.client.store.check_open().is_ok()
                    && self.client.server.backend.check_readable().is_ok() =>
            {
                LinkStage::Welcomed(info)
            }
            _ => return self.stage = LinkStage::Ended,
        };
        self.stream.send(lane, &MemberFrame { term: info.term, revision: info.revision, message });
    }
}

fn applied(result: Result<CommandResponse>) -> Response {
    result.map_or_else(Response::Failed, Response::Applied)
}

/// Returns whether a request has failed because the node ends. The client repeats it elsewhere.
fn reports_shutdown(message: &MemberMessage) -> bool {
    let (MemberMessage::Origin(Response::Failed(error))
    | MemberMessage::Written { response: Response::Failed(error), .. }
    | MemberMessage::Reply { response: Response::Failed(error), .. }) = message
    else {
        return false;
    };
    error.is_closed() || error.is_halted()
}

impl LinkEnd for MemberLink {
    fn receive(&mut self, bytes: &[u8]) {
        self.stream.receive(bytes, self.max_frame_bytes());
    }

    fn wants_input(&self) -> bool {
        self.stream.unread_bytes() < self.max_frame_bytes() + INPUT_BYTES
    }

    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let has_room = self.stream.has_room();
        let lanes = [Lane::Urgent, Lane::Bulk];
        if let Err(cause) = lanes.into_iter().try_for_each(|lane| self.process_frames(lane)) {
            self.send(MemberMessage::Refused(
                Error::invalid("the client has sent an invalid frame").because(cause),
            ));
        }
        self.poll_renewals();
        if has_room {
            self.poll_bulk();
        } else {
            // On a slow link, seconds can pass between two pongs.
            self.confirm_state();
        }
        let output = self.stream.take_output(self.client.store.now(), self.election_timeout());
        let has_ended = matches!(self.stage, LinkStage::Ended) && self.stream.unsent_bytes() == 0;
        if output.is_some() || has_ended {
            return Poll::Ready(output);
        }
        self.completed.shrink_to_fit();
        let waits_for = |queue: &NotifierQueue| queue.wait(context.waker());
        let is_idle = waits_for(self.renewals.ready())
            && !lanes.into_iter().any(|lane| self.can_process(lane));
        if is_idle && !self.stream.has_room() {
            // A full window is like a write that is blocked.
            return self.poll_closed(context).map(|()| None);
        }
        let queues = [self.requests.ready(), self.waits.ready(), self.watchers.ready()];
        if !is_idle || !queues.into_iter().all(waits_for) {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Consumers wait for a queue in turns, so a client that does not read must not keep its turn.
    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // Its requests end in the node without the link.
        self.count_pending([0; 2]);
        self.poll_waits();
        if !self.waits.ready().wait(context.waker()) {
            Waker::wake_by_ref(context.waker());
        }
        // The last bytes may be a refusal, which the transport should still write.
        Poll::Pending
    }

    fn election_timeout(&self) -> Duration {
        self.limits.election_timeout
    }

    fn fail(&mut self, _: LinkFailure) {}

    fn take_successor(&mut self) -> Option<Box<dyn LinkEnd>> {
        self.successor.take()
    }

    fn report_closed(&mut self) {
        let timeout = self.limits.election_timeout;
        let is_overdue = self.client.store.now().since(self.ponged_at) >= timeout;
        let may_have_left = if is_overdue {
            // Without a ping, the client was stalled, not this member. That often precedes a kill.
            self.ping.is_some() || self.stream.unread_bytes() > 0
        } else {
            self.was_silent || !self.is_current_within(timeout)
        };
        if matches!(self.stage, LinkStage::Welcomed(_)) && !may_have_left {
            self.client.presence.lock().report_gone();
        }
    }
}

impl Drop for MemberLink {
    fn drop(&mut self) {
        self.count_pending([0; 2]);
        self.client.server.links.fetch_sub(1, Ordering::Relaxed);
    }
}
