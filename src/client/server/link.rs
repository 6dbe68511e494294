//! The member's side of a link. It reads the client's frames, runs the requests in them, and sends
//! the results.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::future::Either;

use super::ServedClient;
use super::connected::{ClientRegistration, ConnectedClient};
use super::frame_pool::ReservationStage;
use super::presence::FreezeDetector;
use super::tasks::LinkTasks;
use super::watchers::LinkWatchers;
use crate::base::codec::Malformed;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{ClusterId, Revision};
use crate::base::sync::atomic::{AtomicUsize, Ordering};
use crate::base::time::{Instant, timeouts};
use crate::base::waker_set::WakerSlot;
use crate::client::frame::{
    ClientFrame, FRAME_OVERHEAD_BYTES, MAX_FLIGHT_BYTES, MAX_READS, MAX_WAIT_BYTES, MemberFrame,
    MemberMessage, RelayedWrite, WAIT_OVERHEAD_BYTES, decode_lookup,
};
use crate::client::link::{LinkEnd, LinkFailure};
use crate::client::stream::{LinkStream, MAX_WINDOW_BYTES};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyValues;
use crate::mvcc::watch::WatchSpec;
use crate::requests::{BackendInfo, Limits, Response, read};
use crate::state_machine::{
    ChosenOrigin, Command, CommandPurpose, CommandResponse, Turn, decode_request,
};
use crate::transport::Lane;

/// The link stops processing frames while it has this many pending requests. A client that obeys
/// its own limits reaches this number only if requests that it has abandoned are still running.
pub(super) const MAX_REQUESTS: usize = 4 * MAX_READS;

/// A link may always have this many pending requests, even if other links keep the node busy.
const ASSURED_REQUESTS: usize = 2;

/// The bytes of requests that a link may always have pending, however many bytes the other links
/// have. So one client's blocked import does not delay the locks of another client.
const ASSURED_BYTES: usize = 8 << 10;

/// The link stops processing lease renewals while the pending ones total at least this many bytes.
const MAX_URGENT_BYTES: usize = 256 << 10;

/// How much unprocessed input the link buffers, in addition to one frame of the maximum size. It is
/// enough for the client's whole send window plus some renewals.
const INPUT_BYTES: usize = MAX_WINDOW_BYTES + (64 << 10);

/// One poll of the link processes at most this many frames, and this many tasks of each kind. Then
/// it yields to the thread's other tasks.
const MAX_STEPS: usize = 128;

pub(super) struct MemberLink {
    client: Arc<ServedClient>,
    limits: Limits,
    stage: LinkStage,
    /// The format that the client knows to be in use.
    format: Format,
    /// The newest format that the client supports.
    max_format: Format,
    stream: LinkStream,
    /// The pending writes and reads, with ids counted by `last_request`. The client cannot cancel
    /// them, because the node keeps running them in any case.
    requests: LinkTasks,
    /// The pending lease renewals, which arrive in the urgent lane.
    renewals: LinkTasks,
    last_request: u64,
    /// This link's current contribution to the totals of pending requests in
    /// [`ClientServerShared`](super::ClientServerShared).
    counted: PendingLoad,
    /// The sequence numbers of the writes whose responses have not been sent yet.
    writes: BTreeSet<u64>,
    /// The responses that are ready to send. They wait here so that the watch events caused by a
    /// write are sent before its response, unless the events must wait for room.
    completed: VecDeque<MemberMessage>,
    /// The lookups that wait for a change, keyed by the ids that the client chose.
    waits: LinkTasks,
    watchers: LinkWatchers,
    /// The number of the last ping, if it is not answered yet.
    ping: Option<u64>,
    /// Whether an election timeout or more passed between the last two pongs. If the client then
    /// closes the link, the cause may be this member's silence rather than a crash.
    was_silent: bool,
    freezes: FreezeDetector,
    /// Completes when a client with workers is silent.
    silence: Option<BoxFuture<'static, Result<()>>>,
    /// Wakes the link when one of its reservations changes.
    reservation_waker: WakerSlot,
    /// Whether bytes have arrived since the last output.
    has_received: bool,
    /// Whether a large page of events is among the `requests`, where it waits for room.
    is_page_waiting: bool,
    /// If the client is an administrator, the `LinkEnd` that takes over this link.
    successor: Option<Box<dyn LinkEnd>>,
    /// Lists the client as connected, from its welcome on.
    registration: Option<ClientRegistration>,
}

/// The number and the total size of a link's pending requests.
#[derive(Clone, Copy, Default)]
struct PendingLoad {
    requests: usize,
    bytes: usize,
}

#[derive(Clone, Copy)]
enum LinkStage {
    New,
    /// The client's hello has arrived. The member is catching up to this revision, which the client
    /// has already seen.
    Greeted(Revision),
    /// The member serves the client. The value holds the member's ids and revision as of the last
    /// message that it sent.
    Welcomed(BackendInfo),
    Ended,
}

impl MemberLink {
    pub(super) fn new(client: ServedClient) -> Self {
        client.server.links.fetch_add(1, Ordering::Relaxed);
        Self {
            limits: client.store.backend_limits(),
            reservation_waker: WakerSlot::new(&client.large_response.changed),
            has_received: false,
            is_page_waiting: false,
            client: Arc::new(client),
            stage: LinkStage::New,
            format: Format::FIRST,
            max_format: Format::FIRST,
            stream: LinkStream::default(),
            requests: LinkTasks::default(),
            renewals: LinkTasks::default(),
            last_request: 0,
            counted: PendingLoad::default(),
            writes: BTreeSet::new(),
            completed: VecDeque::new(),
            waits: LinkTasks::default(),
            watchers: LinkWatchers::default(),
            ping: None,
            was_silent: false,
            freezes: FreezeDetector::default(),
            silence: None,
            successor: None,
            registration: None,
        }
    }

    fn max_frame_bytes(&self) -> usize {
        let is_welcomed = matches!(self.stage, LinkStage::Welcomed(_));
        FRAME_OVERHEAD_BYTES + if is_welcomed { self.limits.max_request_bytes } else { 0 }
    }

    /// Returns whether the next frame of a lane has arrived and may be processed.
    fn can_process(&self, lane: Lane) -> bool {
        if !matches!(self.stage, LinkStage::New | LinkStage::Welcomed(_))
            || !self.stream.has_frame(lane)
        {
            return false;
        }
        let tasks = if lane == Lane::Urgent { &self.renewals } else { &self.requests };
        let has_room = match lane {
            Lane::Urgent => tasks.len() < MAX_REQUESTS && tasks.bytes() < MAX_URGENT_BYTES,
            Lane::Bulk => {
                self.stream.has_room()
                    && tasks.len() + self.completed.len() < MAX_REQUESTS
                    && tasks.bytes() < 3 * MAX_FLIGHT_BYTES
            }
        };
        has_room && (tasks.len() < ASSURED_REQUESTS || !self.is_node_busy(lane))
    }

    /// Returns whether all clients together use at least half of the node's capacity for requests.
    ///
    /// Links with many pending requests then wait, which leaves the other half to quiet clients and
    /// to local callers.
    fn is_node_busy(&self, lane: Lane) -> bool {
        let server = &self.client.server;
        let own_bytes = self.requests.bytes() + self.stream.next_frame_bytes(lane).unwrap_or(0);
        server.pending_requests.load(Ordering::Relaxed) >= self.limits.max_pending_requests / 2
            || (lane == Lane::Bulk
                && own_bytes > ASSURED_BYTES
                && server.pending_bytes.load(Ordering::Relaxed)
                    >= self.limits.max_pending_bytes / 2)
    }

    fn pending(&self) -> PendingLoad {
        PendingLoad {
            requests: self.requests.len() + self.renewals.len(),
            bytes: self.requests.bytes() + self.renewals.bytes(),
        }
    }

    /// Updates the server-wide totals, so that they include `pending` as this link's load.
    fn count_pending(&mut self, pending: PendingLoad) {
        let adjust = |total: &AtomicUsize, old: usize, new: usize| {
            if new != old {
                // The addition wraps around, so it subtracts if `new` is less than `old`.
                total.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
            }
        };
        let server = &self.client.server;
        adjust(&server.pending_requests, self.counted.requests, pending.requests);
        adjust(&server.pending_bytes, self.counted.bytes, pending.bytes);
        self.counted = pending;
    }

    fn process_frames(&mut self, lane: Lane) -> Result<(), Malformed> {
        for _ in 0..MAX_STEPS {
            if !self.can_process(lane) {
                break;
            }
            let frame = self.stream.next_frame(lane).expect("the frame is complete");
            let bytes = frame.len();
            if lane == Lane::Bulk && self.limits.buffers.is_set() {
                self.client.large_request.release();
            }
            match (self.stage, ClientFrame::decode(frame)?) {
                (LinkStage::Welcomed(_), ClientFrame::Write(write)) if lane == Lane::Urgent => {
                    self.relay(lane, write, bytes, false)?;
                }
                (_, ClientFrame::Goodbye) => {
                    // Discard the unsent output, which the client would never acknowledge.
                    self.stream = LinkStream::default();
                    self.stage = LinkStage::Ended;
                }
                _ if lane == Lane::Urgent => return Err(Malformed { what: "urgent frame" }),
                (LinkStage::New, ClientFrame::Hello { formats, cluster, seen, link, token }) => {
                    self.client.presence.lock().on_hello(link);
                    self.greet(formats, cluster, seen, token);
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

    fn relay(
        &mut self,
        lane: Lane,
        write: RelayedWrite,
        bytes: usize,
        is_try: bool,
    ) -> Result<(), Malformed> {
        // Reject a duplicate of a pending write. Otherwise a client could send many small
        // duplicates, and each could cause a large response.
        if !self.writes.insert(write.sequence) {
            return Err(Malformed { what: "sequence of a write" });
        }
        let is_renewal =
            |(command, _): (Command, _)| command.properties().purpose == CommandPurpose::Renewal;
        if lane == Lane::Urgent && !decode_request(write.command.clone()).is_ok_and(is_renewal) {
            return Err(Malformed { what: "urgent write" });
        }
        let client = Arc::clone(&self.client);
        let sequence = write.sequence;
        self.spawn(lane, bytes, async move {
            let response = if is_try && Box::pin(client.is_queue_busy(&write)).await {
                Response::Turn(Turn::Waiting)
            } else {
                applied(client.relay(write).await)
            };
            MemberMessage::Written { sequence, response }
        });
        Ok(())
    }

    fn greet(&mut self, formats: FormatRange, cluster: ClusterId, seen: Revision, token: String) {
        self.stage = LinkStage::Greeted(seen);
        self.max_format = formats.newest();
        let client = Arc::clone(&self.client);
        self.spawn(Lane::Bulk, 0, async move {
            client
                .welcome(formats, cluster, seen, &token)
                .await
                .unwrap_or_else(MemberMessage::Refused)
        });
    }

    fn process(&mut self, frame: ClientFrame, bytes: usize) -> Result<(), Malformed> {
        match frame {
            ClientFrame::Hello { .. } | ClientFrame::Administer { .. } | ClientFrame::Goodbye => {
                return Err(Malformed { what: "second hello" });
            }
            ClientFrame::OpenChosenOrigin(_) | ClientFrame::TryWrite(_)
                if self.format < Format::SECOND =>
            {
                return Err(Malformed { what: "format of a frame" });
            }
            ClientFrame::Write(write) => self.relay(Lane::Bulk, write, bytes, false)?,
            ClientFrame::TryWrite(write) => self.relay(Lane::Bulk, write, bytes, true)?,
            ClientFrame::Ping { number } => self.ping = Some(number),
            ClientFrame::OpenOrigin => self.open_origin(None, bytes),
            ClientFrame::OpenChosenOrigin(origin) => self.open_origin(Some(origin), bytes),
            ClientFrame::Lookup { id, timeout, lookup } => {
                self.look_up(id, lookup.as_ref(), timeout, bytes)?;
            }
            ClientFrame::Watch { id, range, from, filter, include_prev } => {
                let from = Some(from.max(Revision::new(1)));
                let spec = WatchSpec { from, filter, include_prev, ..WatchSpec::new(range) };
                let started = match self.check_wait_room(bytes) {
                    Ok(bytes) => self.watchers.start(&self.client.store, id, spec, bytes),
                    Err(error) => Err(error),
                };
                if let Err(error) = started {
                    self.reply_with(id, error);
                }
            }
            ClientFrame::Pull { id } => self.watchers.pull(id),
            ClientFrame::Cancel { id } => {
                self.watchers.cancel(id);
                self.waits.cancel(id);
            }
        }
        Ok(())
    }

    fn open_origin(&mut self, chosen: Option<ChosenOrigin>, bytes: usize) {
        let client = Arc::clone(&self.client);
        self.spawn(Lane::Bulk, bytes, async move {
            MemberMessage::Origin(applied(client.open_origin(chosen).await))
        });
    }

    fn look_up(
        &mut self,
        id: u64,
        lookup: Option<&Bytes>,
        timeout: Duration,
        bytes: usize,
    ) -> Result<(), Malformed> {
        let client = Arc::clone(&self.client);
        let reply = move |result: Result<Response>| MemberMessage::Reply {
            id,
            response: result.unwrap_or_else(Response::Failed),
        };
        let lookup = match lookup.map(decode_lookup).transpose()? {
            None => None,
            Some(Either::Left(lookup)) => Some(lookup),
            Some(Either::Right(event)) => {
                self.wait(id, bytes, async move { reply(client.wait_for(event).await) });
                return Ok(());
            }
        };
        // Cap the timeout, because the request keeps running in the node even if the link ends. If
        // the client's deadline is later, the client resends the request.
        let timeout = timeout.min(self.limits.retry_timeout());
        self.spawn(Lane::Bulk, bytes, async move {
            reply(match lookup {
                Some(lookup) => client.look_up(lookup, timeout).await,
                None => client.forward(read::Barrier, timeout).await,
            })
        });
        Ok(())
    }

    fn wait(
        &mut self,
        id: u64,
        bytes: usize,
        task: impl Future<Output = MemberMessage> + Send + 'static,
    ) {
        match self.check_wait_room(bytes) {
            Ok(bytes) => self.waits.spawn(id, bytes, task),
            Err(error) => self.reply_with(id, error),
        }
    }

    /// Checks that the link has room for another watcher or waiting lookup.
    ///
    /// Returns the number of bytes to count for the new watcher or lookup. Fails if the existing
    /// ones already take too many bytes.
    fn check_wait_room(&self, frame_bytes: usize) -> Result<usize> {
        // Allow more than the client's own limit. The client does not count frame headers, and it
        // must reach its own limit before it reaches the member's.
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
        // The reservation is released only when `completed` is empty, so add no responses now.
        if self.is_sending_large_response() {
            return;
        }
        // Poll twice, because a new request yields at its first poll so that other requests can be
        // batched with it.
        for _ in 0..2 {
            for _ in 0..self.requests.ready().queued().min(MAX_STEPS) {
                if self.completed.len() >= MAX_STEPS {
                    break;
                }
                match self.requests.poll_next() {
                    Some(page @ MemberMessage::Page { .. }) => self.completed.push_front(page),
                    response => self.completed.extend(response),
                }
            }
        }
        self.count_pending(self.pending());
    }

    fn poll_renewals(&mut self) {
        for _ in 0..self.renewals.ready().queued().min(MAX_STEPS) {
            if let Some(message) = self.renewals.poll_next() {
                self.send_in(Lane::Urgent, message);
            }
        }
    }

    /// Polls the bulk lane's requests, waiting lookups and watchers, and sends their results.
    fn poll_bulk(&mut self) {
        self.poll_requests();
        let has_written =
            self.completed.iter().any(|message| matches!(message, MemberMessage::Written { .. }));
        if has_written && self.waits.bytes() + self.watchers.bytes() > 0 {
            self.client.server.backend.watches().catch_up();
        }
        self.poll_waits();
        self.poll_watchers();

        // Send at least one response even if the output is full, so that busy watchers cannot
        // starve the requests.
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
            if let Some(message) = self.waits.poll_next() {
                self.send(message);
            }
        }
    }

    fn poll_watchers(&mut self) {
        for _ in 0..self.watchers.ready().queued().min(MAX_STEPS) {
            if !self.stream.has_room() || self.is_page_waiting {
                break;
            }
            let server = &self.client.server;
            let Some(mut message) = self.watchers.poll_next(server.part_bytes()) else { continue };
            let bytes = match &mut message {
                MemberMessage::Page { events, .. } if server.buffers().is_set() => {
                    events.whole_bytes()
                }
                _ => 0,
            };
            if bytes <= server.share_bytes() {
                self.send(message);
                continue;
            }
            self.is_page_waiting = true;
            let client = Arc::clone(&self.client);
            self.spawn(Lane::Bulk, 0, async move {
                client.respond_with_reservation(bytes, std::future::ready(message)).await
            });
            self.poll_requests();
        }
    }

    fn is_sending_large_response(&self) -> bool {
        self.limits.buffers.is_set()
            && self.client.large_response.stage() == ReservationStage::Sending
    }

    /// Returns the next bytes for the transport, and keeps the reservations up to date.
    fn take_output(&mut self, context: &Context<'_>) -> Option<Bytes> {
        let now = self.client.store.now();
        let timeout = self.limits.election_timeout;
        if !self.limits.buffers.is_set() {
            return self.stream.take_output(now, timeout);
        }

        self.client.expire_pins(now, timeout);
        // Set the waker first, so that no grant passes unnoticed.
        self.reservation_waker.set(context.waker());
        let ServedClient { large_request, large_response, server, .. } = &*self.client;
        // The client sends nothing while this link withholds its acknowledgements.
        let is_held_back = self.stream.is_input_paused || self.stream.has_frame(Lane::Bulk);
        let is_client_active = std::mem::take(&mut self.has_received) || is_held_back;
        if self.stream.arriving_bytes() > server.share_bytes() {
            large_request.request(self.max_frame_bytes());
        }
        self.stream.is_input_paused = large_request.stage() == ReservationStage::Waiting;

        let unsent_bytes = self.stream.unsent_bytes();
        let output = self.stream.take_output(now, timeout);
        if is_client_active && (self.stream.has_room() || self.stream.unsent_bytes() < unsent_bytes)
        {
            large_request.note_progress(now);
            large_response.note_progress(now);
        }
        output
    }

    /// Completes when the link must end, because its client holds up other clients.
    fn poll_revoked(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if !self.limits.buffers.is_set() {
            return Poll::Pending;
        }
        self.reservation_waker.set(context.waker());
        let ServedClient { large_request, large_response, server, .. } = &*self.client;
        let timeout = self.limits.election_timeout;
        for reservation in [large_request, large_response] {
            match reservation.stage() {
                ReservationStage::Revoked => return Poll::Ready(()),
                ReservationStage::Waiting => {
                    // The timer repeats this check, and lets the link send its pongs.
                    self.freezes.poll(&server.store, context, timeout);
                    let max_idle = timeouts::HOLD_UP.of(timeout);
                    reservation.pool().revoke_idle(server.store.now(), max_idle);
                }
                ReservationStage::Unused
                | ReservationStage::Granted
                | ReservationStage::Sending => {}
            }
        }
        Poll::Pending
    }

    /// Sends a pong if a ping is waiting.
    ///
    /// While input arrives slowly or is held back, this also sends pongs with the number 0.
    /// Otherwise the client would conclude that the member is unreachable.
    fn pong(&mut self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let is_arriving = self.stream.unread_bytes() > 0
            && now.since(self.client.ponged_at()) >= timeouts::EXTRA_PONG.of(timeout);
        let number = match self.ping.take() {
            Some(number) => number,
            None if is_arriving => 0,
            None => return,
        };

        self.was_silent = now.since(self.client.ponged_at()) >= timeout;
        *self.client.ponged_at.lock() = now;
        self.client.presence.lock().report_connection();
        self.confirm_state();

        let watches = server.backend.watches();
        let matched = if self.watchers.bytes() > 0 { watches.catch_up() } else { Revision::new(0) };
        let are_idle = !self.is_page_waiting && self.watchers.are_idle(matched);
        let watched = if are_idle { matched } else { Revision::new(0) };
        let is_current = self.is_current_within(timeout);
        let has_leader = watches.has_leader();
        let clients = server.reported_clients();
        self.send(MemberMessage::Pong { number, is_current, has_leader, watched, clients });

        let format = self.client.store.info().format.min(self.max_format);
        if format > self.format {
            self.send(MemberMessage::FormatRisen(format));
        }
    }

    /// Withdraws the slots of the client's workers if it is silent.
    fn poll_workers(&mut self, context: &mut Context<'_>) {
        if self.silence.is_none() && self.client.workers.lock().is_empty() {
            return;
        }
        let silence = self.silence.get_or_insert_with(|| {
            let client = Arc::clone(&self.client);
            async move { client.silence().await }.boxed()
        });
        if silence.poll_unpin(context).is_ready() {
            self.silence = None;
            self.client.withdraw_workers();
        }
    }

    /// Makes the link run regularly while it must detect freezes, or send pongs without a ping.
    fn poll_timer(&mut self, context: &mut Context<'_>) {
        // A ping can be among the frames that wait, and then only this timer causes a pong.
        let has_waiting_frames = self.stream.has_frame(Lane::Bulk) && !self.can_process(Lane::Bulk);
        if !has_waiting_frames && !self.client.presence.lock().is_tied() {
            return;
        }
        let store = &self.client.server.store;
        let timeout = self.limits.election_timeout;
        // The timer must not keep an idle link awake forever.
        if store.now().since(self.client.ponged_at()) < timeouts::IDLE_LINK.of(timeout) {
            self.freezes.poll(store, context, timeout);
        }
    }

    fn is_current_within(&self, age: Duration) -> bool {
        let local = self.client.local_data();
        local.leads_alone() || local.is_current_within(age)
    }

    /// Asks a quorum to confirm the state of this member in time for the next pong.
    ///
    /// Does nothing if a confirmation has arrived or was requested within a quarter of an election
    /// timeout.
    fn confirm_state(&self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let since = Instant::from_nanos(server.confirming_since.load(Ordering::Relaxed));
        let interval = timeouts::RECONFIRM.of(timeout);
        if now.since(since) >= interval && !self.is_current_within(interval) {
            server.confirming_since.store(now.nanos(), Ordering::Relaxed);
            // Ignore the result. The next pong gets the outcome from `is_current_within`.
            let _ = server.store.start(read::Probe, timeout);
        }
    }

    fn send(&mut self, message: MemberMessage) {
        self.send_in(Lane::Bulk, message);
    }

    /// Adds a message to the output, or ends the link if this member no longer serves the client.
    fn send_in(&mut self, lane: Lane, message: MemberMessage) {
        if let MemberMessage::Written { sequence, .. } = &message {
            self.writes.remove(sequence);
        } else if let MemberMessage::Page { .. } = &message {
            self.is_page_waiting = false;
        } else if let MemberMessage::Welcome { format, .. } | MemberMessage::FormatRisen(format) =
            &message
        {
            self.format = *format;
        }
        let info = self.client.store.info();
        self.stage = match (self.stage, &message) {
            (LinkStage::Ended, _) => return,
            (_, MemberMessage::Refused(_)) => LinkStage::Ended,
            (LinkStage::Greeted(seen), _) if info.revision >= seen => {
                let ServedClient { name, address, version, server, .. } = &*self.client;
                let client = ConnectedClient { name: name.clone(), address: address.clone() };
                self.registration = Some(server.connected.register(client, Arc::clone(version)));
                LinkStage::Welcomed(info)
            }
            // Keep serving only if the member's ids are unchanged and its revision has not
            // decreased. A node that heals replaces its data and becomes a new member, which can
            // have an older state.
            (LinkStage::Welcomed(last), message)
                if info.revision >= last.revision
                    && (info.cluster, info.member) == (last.cluster, last.member)
                    && !reports_shutdown(message)
                    && self.client.store.check_open().is_ok()
                    && self.client.server.backend.check_readable().is_ok() =>
            {
                LinkStage::Welcomed(info)
            }
            _ => {
                self.stage = LinkStage::Ended;
                return;
            }
        };
        self.stream.send(lane, &MemberFrame { term: info.term, revision: info.revision, message });
    }
}

fn applied(result: Result<CommandResponse>) -> Response {
    result.map_or_else(Response::Failed, Response::Applied)
}

/// Returns whether `message` reports a request that failed because this node is shutting down.
///
/// The link then ends instead of sending it, so the client retries on another member.
fn reports_shutdown(message: &MemberMessage) -> bool {
    let (MemberMessage::Origin(Response::Failed(error))
    | MemberMessage::Written { response: Response::Failed(error), .. }
    | MemberMessage::Reply { response: Response::Failed(error), .. }) = message
    else {
        return false;
    };
    matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted)
}

impl LinkEnd for MemberLink {
    fn receive(&mut self, bytes: &[u8]) {
        self.has_received = true;
        self.stream.receive(bytes, self.max_frame_bytes());
    }

    fn wants_input(&self) -> bool {
        // The stream discards all that follows invalid bytes, so its buffer would never fill.
        self.stream.check().is_ok()
            && self.stream.unread_bytes() < self.max_frame_bytes() + INPUT_BYTES
    }

    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.poll_timer(context);
        if self.completed.is_empty() && self.stream.has_room() && self.is_sending_large_response() {
            self.client.large_response.release();
        }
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
            // The output is full, so no pong can be sent now. On a slow link, that can last for
            // seconds. Keep asking a quorum to confirm this member's state, so that the next pong
            // can report it as current.
            self.confirm_state();
        }
        self.poll_workers(context);

        let output = self.take_output(context);
        if self.poll_revoked(context).is_ready() {
            return Poll::Ready(None);
        }
        let has_ended = matches!(self.stage, LinkStage::Ended) && self.stream.unsent_bytes() == 0;
        if output.is_some() || has_ended {
            return Poll::Ready(output);
        }

        if self.stream.has_frame(Lane::Bulk) {
            // This call may have blocked the bulk lane. A ping that waits there needs the timer.
            self.poll_timer(context);
        }
        self.completed.shrink_to_fit();
        // `wait` registers the waker, and returns whether the queue is empty.
        let waker = context.waker();
        let has_no_renewals = self.renewals.ready().wait(waker);
        let is_idle = has_no_renewals && !lanes.into_iter().any(|lane| self.can_process(lane));
        if is_idle && !self.stream.has_room() {
            // The send window is full. Until the client acknowledges some bytes, behave as if the
            // transport were blocked in a write.
            return self.poll_closed(context).map(|()| None);
        }
        let watchers = (!self.is_page_waiting).then(|| self.watchers.ready());
        let mut queues = [self.requests.ready(), self.waits.ready()].into_iter().chain(watchers);
        if !is_idle || !queues.all(|queue| queue.wait(waker)) {
            waker.wake_by_ref();
        }
        Poll::Pending
    }

    /// Keeps polling the waiting lookups, even though the client is not reading.
    ///
    /// Consumers of a job queue are woken one at a time. If this client's lookup were not polled,
    /// the client would keep its turn and block the other consumers.
    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.poll_timer(context);
        self.client.expire_pins(self.client.store.now(), self.limits.election_timeout);
        // Remove this link's requests from the server-wide totals. The node completes them even
        // though the link no longer polls them.
        self.count_pending(PendingLoad::default());
        self.poll_waits();
        self.poll_workers(context);
        if !self.waits.ready().wait(context.waker()) {
            context.waker().wake_by_ref();
        }
        // Do not report a link as closed only because it has ended. Its remaining output may be a
        // refusal, which the transport should still write.
        self.poll_revoked(context)
    }

    fn election_timeout(&self) -> Duration {
        self.limits.election_timeout
    }

    fn fail(&mut self, _: LinkFailure) {}

    fn take_successor(&mut self) -> Option<Box<dyn LinkEnd>> {
        self.successor.take()
    }

    fn report_closed(&mut self) {
        let has_unread_input = self.stream.unread_bytes() > 0;
        // The goodbye may have arrived together with the end of the link.
        while let Some(frame) = self.stream.next_frame(Lane::Urgent) {
            if matches!(ClientFrame::decode(frame), Ok(ClientFrame::Goodbye)) {
                return;
            }
        }

        let timeout = self.limits.election_timeout;
        let now = self.client.store.now();
        let is_overdue = now.since(self.client.ponged_at()) >= timeout;
        let may_have_left = if is_overdue {
            // No pong was sent for an election timeout. If this member was frozen, or has left a
            // ping or other input waiting, the client may have moved to another member. Otherwise
            // the client itself was frozen, which often happens just before its process is killed.
            let was_frozen = self.freezes.was_frozen(now, self.client.ponged_at(), timeout);
            was_frozen || self.ping.is_some() || has_unread_input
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
        self.client.withdraw_workers();
        self.count_pending(PendingLoad::default());
        self.client.large_request.release();
        self.client.large_response.release();
        self.client.server.links.fetch_sub(1, Ordering::Relaxed);
    }
}
