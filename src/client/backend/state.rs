//! `ClientState`, which dispatches requests, received frames and clock ticks to a client's
//! components.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::balancer::ClientBalancer;
use super::connection::ClientConnection;
use super::lookups::{ClientLookups, LookupKind};
use super::watchers::ClientWatchers;
use super::writes::ClientWrites;
use crate::base::application_code::{contain_panics, log_event};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, ClusterId, Incarnation, NodeId};
use crate::base::time::phase::PhaseTracker;
use crate::base::time::{Instant, timeouts};
use crate::client::frame::{
    ClientFrame, FRAME_OVERHEAD_BYTES, MAX_WAIT_BYTES, MemberFrame, MemberMessage, encode_lookup,
};
use crate::client::link::LinkFailure;
use crate::client::stream::LinkStream;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::watch::RemoteEnd;
use crate::requests::{
    AgentContext, AgentSettings, BackendInfo, ChangeWait, ControlRequest, Deadlines, HolderReserve,
    Limits, ManagedLease, ReadRequest, Request, RequestId, RequestLoad, Response, ResponseSender,
    SlowCallLog, Submission, Timers, WaitRequest, WriteClass, WriteRequest, WriteTicket,
    with_reserve,
};
use crate::state_machine::{ChosenOrigin, Origin};
use crate::transport::Lane;

/// The maximum number of requests that wait for a response. The same limit applies separately to
/// timers.
const MAX_PENDING_REQUESTS: usize = 16_384;

/// The maximum total size of the requests that wait for a response. A single request may exceed
/// this limit.
const MAX_PENDING_BYTES: usize = 64 << 20;

/// The election timeout that the client assumes until a welcome contains the real one.
const ASSUMED_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The client skips rebalancing to a less loaded member while its pending writes exceed this size.
const MAX_MOVED_BYTES: usize = 256 << 10;

const INVALID_FRAME: &str = "the member has sent an invalid frame";

pub(super) struct ClientState {
    pub(super) cx: ClientContext,
    /// The `cluster_token` that a member must have.
    pub(super) token: String,
    pub(super) connection: ClientConnection,
    pub(super) balancer: ClientBalancer,
    pub(super) writes: ClientWrites,
    pub(super) lookups: ClientLookups,
    pub(super) watchers: ClientWatchers,
    timers: Timers,
    holder_reserve: Arc<HolderReserve>,
    slow_calls: SlowCallLog,
    closing: Option<ClientClosing>,
    phase_tracker: PhaseTracker,
    /// The time of the next periodic maintenance.
    upkeep_at: Instant,
    /// When the host will next call `tick` if it is not woken earlier.
    planned_tick: Instant,
}

/// Describes a link that the connector must open.
pub(super) struct NewLink {
    pub(super) number: u64,
    pub(super) position: usize,
    pub(super) is_probe: bool,
}

/// The state of a closing client. The client first ends its sessions, and then shuts down.
struct ClientClosing {
    deadline: Instant,
    /// The callers of `disconnect` that wait for the close to finish.
    responses: Vec<ResponseSender>,
}

/// The state that all components of a client share. They receive it as the parameter `cx`.
pub(super) struct ClientContext {
    pub(super) now: Instant,
    pub(super) info: BackendInfo,
    pub(super) limits: Limits,
    /// The number of the current link, once its member has welcomed the client. `None` while the
    /// client cannot send requests.
    pub(super) route: Option<u64>,
    /// Why no member serves the client: either why the last link ended, or why the current member
    /// cannot serve requests.
    pub(super) obstacle: Option<String>,
    pub(super) deadlines: Deadlines,
    /// Undelivered responses to writes and lease requests. `ClientWrites::take_responses` matches
    /// them with their callers.
    pub(super) completed: Vec<(RequestId, Response)>,
    pub(super) wakeups: ClientWakeups,
    /// Whether the link may have something to send.
    pub(super) has_output: bool,
    /// Whether the client has ever requested a tied lease, which ends when the client's process is
    /// gone.
    pub(super) has_tied_leases: bool,
    /// Whether the last welcome has allowed the client to choose the ids of its leases.
    pub(super) chooses_lease_ids: bool,
    /// Set this to end the client when the current `Client::update` finishes. All calls then fail
    /// with this error.
    pub(super) end: Option<Error>,
    last_id: u64,
}

/// Responses, wake-ups and log events that are collected under the lock. They are delivered after
/// the lock is released, because delivery runs application code.
#[derive(Default)]
pub(super) struct ClientWakeups {
    pub(super) responses: Vec<(ResponseSender, Response)>,
    pub(super) wakers: Vec<Waker>,
    pub(super) lost_leases: Vec<Arc<ManagedLease>>,
    log_events: Vec<Box<dyn FnOnce() + Send>>,
}

impl ClientState {
    pub(super) fn new(now: Instant, id: u64, token: &str) -> Self {
        let election_timeout = ASSUMED_ELECTION_TIMEOUT;
        let cx = ClientContext {
            now,
            info: BackendInfo { client: Some(id), ..BackendInfo::default() },
            limits: Limits { election_timeout, ..Limits::default() },
            route: None,
            obstacle: None,
            deadlines: Deadlines::default(),
            completed: Vec::new(),
            wakeups: ClientWakeups::default(),
            has_output: false,
            has_tied_leases: false,
            chooses_lease_ids: false,
            end: None,
            last_id: 0,
        };
        Self {
            token: token.to_owned(),
            connection: ClientConnection::new(now, usize::try_from(id >> 48).unwrap_or(0)),
            balancer: ClientBalancer::default(),
            writes: ClientWrites::new(cx.heartbeat()),
            lookups: ClientLookups::default(),
            watchers: ClientWatchers::default(),
            timers: Timers::default(),
            holder_reserve: HolderReserve::new(RequestLoad {
                count: MAX_PENDING_REQUESTS,
                bytes: MAX_PENDING_BYTES,
            }),
            slow_calls: SlowCallLog::default(),
            closing: None,
            phase_tracker: PhaseTracker::default(),
            upkeep_at: now,
            planned_tick: now,
            cx,
        }
    }

    /// Takes the submission out of its `Option` and starts it. A rejected submission stays in the
    /// `Option`.
    pub(super) fn submit(&mut self, submission: &mut Option<Submission>) -> Result<()> {
        let checked = submission.as_mut().expect("a submission is taken once");
        let encoded_lookup = self.admit(checked)?;
        let mut submission = submission.take().expect("it was checked");
        submission.start(self.cx.now);

        let Submission { request, timeout, response, share } = submission;
        let deadline = self.cx.now.after(timeout);
        let cx = &mut self.cx;
        match request {
            Request::Write(_) => {
                self.writes.add(cx, Submission { request, timeout, share, response });
            }
            Request::Read(ReadRequest::Joined(_)) => {
                self.lookups.add(cx, None, LookupKind::Connect(deadline), response);
            }
            Request::Read(_) => {
                self.lookups.add(cx, encoded_lookup, LookupKind::Read(deadline), response);
            }
            Request::Wait(WaitRequest::Change(event)) => {
                let is_monitor = matches!(*event, ChangeWait::KeyGone(_));
                let kind = if is_monitor { LookupKind::Monitor } else { LookupKind::Wait };
                self.lookups.add(cx, encoded_lookup, kind, response);
            }
            Request::Wait(WaitRequest::Timer(_)) => {
                let ended = &mut cx.wakeups.responses;
                self.timers.add(deadline, response, MAX_PENDING_REQUESTS, ended);
            }
            Request::Wait(WaitRequest::Pause(_)) => self.timers.add_pause(deadline, response),
            Request::Wait(WaitRequest::ContactLoss(_)) => self.timers.add_contact_watcher(response),
            Request::Wait(WaitRequest::ContactCheck(_)) => {
                let has_lost_contact = self.connection.contact_ends_at(cx) <= cx.now;
                cx.wakeups.responses.push((response, Response::of_contact_check(has_lost_contact)));
            }
            Request::Control(ControlRequest::EndSessions(_)) => {
                self.begin_close(timeout).responses.push(response);
            }
            Request::Wait(WaitRequest::MembersChange(_) | WaitRequest::AttributesChange(_))
            | Request::Control(_) => cx.fail(response, node_only_error()),
        }
        Ok(())
    }

    /// Checks that the client can accept a request. Returns its lookup, if it has one.
    fn admit(&mut self, submission: &mut Submission) -> Result<Option<Bytes>> {
        let request = &submission.request;
        let lookup = match request {
            Request::Wait(WaitRequest::Timer(_))
            | Request::Control(ControlRequest::EndSessions(_)) => return Ok(None),
            _ if request.is_wait_of_loop() => return Ok(None),
            _ if self.closing.is_some() => return Err(disconnected_error()),
            Request::Write(WriteRequest::Leave(_)) => return Err(node_only_error()),
            Request::Write(_) | Request::Read(ReadRequest::Barrier(_) | ReadRequest::Joined(_)) => {
                None
            }
            _ => Some(encode_lookup(request).ok_or_else(node_only_error)?),
        };
        self.connection.check_not_refused()?;
        let bytes = lookup.as_ref().map_or(request.payload_bytes(), Bytes::len);
        if lookup.is_some() {
            self.cx.check_frame_size(bytes)?;
        }
        if matches!(request, Request::Wait(_)) {
            self.check_wait_room()?;
            return Ok(lookup);
        }

        let count = self.writes.len() + self.lookups.reads();
        let total = bytes + self.writes.bytes() + self.lookups.read_bytes();
        // Urgent writes have a reserve, or a flood would keep workers and locks from running.
        let is_urgent = matches!(request, Request::Write(_))
            && WriteTicket::new(request, bytes).class == WriteClass::Urgent;
        let [max_count, max_bytes] = [MAX_PENDING_REQUESTS, MAX_PENDING_BYTES]
            .map(|limit| if is_urgent { with_reserve(limit) } else { limit });
        if count >= max_count || (count > 0 && total > max_bytes) {
            let text = format!(
                "too many pending requests: {count} with {total} bytes (limit {max_count} with \
                 {max_bytes} bytes)"
            );
            let overload = Error::new(ErrorKind::Overloaded, text);
            submission.response.use_reserve(&self.holder_reserve, bytes, overload)?;
        }
        Ok(lookup)
    }

    /// Fails if the client has too many watchers and waiting lookups.
    pub(super) fn check_wait_room(&mut self) -> Result<()> {
        let bytes = |state: &Self| state.lookups.wait_bytes() + state.watchers.bytes();
        if bytes(self) >= MAX_WAIT_BYTES {
            self.lookups.cancel_dropped(&mut self.cx);
        }
        let bytes = bytes(self);
        if bytes < MAX_WAIT_BYTES {
            return Ok(());
        }
        let text = format!(
            "the watchers, guards and waiting calls of the client take {bytes} bytes (limit \
             {MAX_WAIT_BYTES}, 1 KiB and the keys for each): watch fewer and larger ranges, or \
             lower the concurrency of workers"
        );
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    /// Starts closing the client by ending its sessions, unless it is closing already.
    ///
    /// `settle` later completes the close.
    fn begin_close(&mut self, timeout: Duration) -> &mut ClientClosing {
        if self.closing.is_none() {
            self.writes.end_sessions(&mut self.cx);
            self.upkeep_at = self.cx.now;
        }
        let deadline = self.cx.now.after(timeout);
        self.closing.get_or_insert(ClientClosing { deadline, responses: Vec::new() })
    }

    /// Closes the client in the background, because it has no handles left.
    pub(super) fn on_unused(&mut self) {
        self.begin_close(self.cx.limits.request_timeout);
    }

    /// Does the work that is due. Returns a link to open, and when to call again.
    pub(super) fn tick(
        &mut self,
        read_wall_clock: impl FnOnce() -> Duration,
    ) -> (Option<NewLink>, Instant) {
        if let Some(phase) = self.phase_tracker.update(self.cx.now, read_wall_clock) {
            self.writes.leases.managed.set_phase(phase);
        }
        let link = self.next_link();

        let cx = &mut self.cx;

        let has_lost_contact = self.connection.contact_ends_at(cx) <= cx.now;
        self.timers.expire(cx.now, has_lost_contact, &mut cx.wakeups.responses);
        if cx.deadlines.start_expiry(cx.now) {
            self.writes.expire(cx);
            self.lookups.expire(cx);
        }
        self.lookups.start_monitors(cx);
        if self.upkeep_at <= cx.now {
            // The upkeep shares its wake-up with the ping.
            let interval = timeouts::PING.of(cx.limits.election_timeout);
            self.upkeep_at = self.phase_tracker.phase().next_due(cx.now, interval, interval);
            self.lookups.cancel_dropped(cx);
            if self.connection.is_leaderless(cx) {
                self.watchers.end_where(cx, &RemoteEnd::NoLeader, |spec| spec.needs_leader);
            }
        }

        self.settle();
        self.cx.has_output = true;
        self.planned_tick = self.wake_at();
        (link, self.planned_tick)
    }

    /// Returns the link to open now, if the connection or the balancer needs one.
    fn next_link(&mut self) -> Option<NewLink> {
        if let Some(number) = self.connection.tick(&mut self.cx) {
            return Some(NewLink { number, position: self.connection.position, is_probe: false });
        }
        let number = self.balancer.tick(&mut self.cx)?;
        let position = self.connection.position + self.balancer.distance();
        Some(NewLink { number, position, is_probe: true })
    }

    /// Advances the pending writes and lease work. Ends a closing client when it is idle or its
    /// deadline has passed.
    fn settle(&mut self) {
        let cx = &mut self.cx;
        self.writes.maintain(cx);
        let is_idle = self.writes.is_closed(cx) && self.lookups.reads() == 0;
        let Some(closing) = &mut self.closing else { return };
        if !is_idle && cx.now < closing.deadline {
            return;
        }

        for response in closing.responses.drain(..) {
            if is_idle {
                cx.wakeups.responses.push((response, Response::Done));
            } else {
                let text =
                    "the deadline passed before the sessions were closed: they expire instead";
                cx.fail(response, Error::new(ErrorKind::Timeout, text));
            }
        }
        cx.end = Some(disconnected_error());
    }

    fn wake_at(&self) -> Instant {
        let cx = &self.cx;
        let optional = [
            self.timers.next_due(),
            self.lookups.next_monitor_at(),
            self.balancer.wake_at(cx.now),
            self.timers.has_contact_watchers().then(|| self.connection.contact_ends_at(cx)),
            self.writes.leases.managed.next_due(),
            self.closing.as_ref().map(|closing| closing.deadline),
            // A ping that is already due needs no tick: the next `poll_output` sends it.
            self.ping_at().filter(|at| *at > cx.now),
        ];
        let at = self.upkeep_at.min(self.connection.wake_at(cx)).min(cx.deadlines.earliest());
        optional.into_iter().flatten().fold(at, Instant::min)
    }

    fn ping_at(&self) -> Option<Instant> {
        let interval =
            self.watchers.ping_interval(timeouts::PING.of(self.cx.limits.election_timeout));
        self.connection.ping_at(&self.cx, self.phase_tracker.phase(), interval)
    }

    /// Returns whether work is due before the host's next tick. The caller then wakes the host.
    pub(super) fn must_wake_host(&mut self) -> bool {
        let wake_at = self.wake_at();
        let is_earlier = wake_at < self.planned_tick;
        self.planned_tick = self.planned_tick.min(wake_at);
        is_earlier
    }

    pub(super) fn receive(&mut self, link: u64, frames: Vec<(Lane, MemberFrame)>) {
        if !self.connection.on_received(self.cx.now, link) {
            return;
        }
        for (lane, frame) in frames {
            match (lane, frame) {
                _ if !self.connection.is_current(link) || self.cx.end.is_some() => break,
                (Lane::Bulk, frame) => self.process(link, frame),
                // The urgent lane carries only the responses to lease renewals. Ignore the revision
                // in an urgent frame, because the frame may have overtaken bulk frames with lower
                // revisions.
                (_, MemberFrame { message: MemberMessage::Written { sequence, response }, .. }) => {
                    self.writes.on_written(&mut self.cx, sequence, response);
                }
                _ => self.fail_link(link, LinkFailure::temporary(INVALID_FRAME)),
            }
        }
        self.settle();
        self.cx.has_output = true;
    }

    fn process(&mut self, link: u64, MemberFrame { term, revision, message }: MemberFrame) {
        let is_welcomed = self.cx.route.is_some();
        let cx = &mut self.cx;
        let accepts_cluster = |cluster| !cx.was_served() || cluster == cx.info.cluster;
        match message {
            MemberMessage::Refused(error) => {
                // A refusal before any member has served the client means that the client is
                // misconfigured. End the client at once, so that `connect` fails with the reason.
                let is_misconfigured =
                    error.kind() == ErrorKind::PermissionDenied || error.is_unsupported_format();
                // Only this address may lead to another cluster, so the client tries the others.
                let is_refusal = is_misconfigured || error.kind() == ErrorKind::Foreign;
                if is_misconfigured && !cx.was_served() {
                    cx.end = Some(error);
                } else {
                    self.fail_link(link, LinkFailure { reason: error.to_string(), is_refusal });
                }
                return;
            }
            MemberMessage::Welcome { format, cluster, member, limits, clients, shortcuts }
                if !is_welcomed
                    && FormatRange::SUPPORTED.contains(format)
                    && accepts_cluster(cluster)
                    && !limits.election_timeout.is_zero() =>
            {
                cx.info.format = format;
                cx.chooses_lease_ids = false;
                if let Some((client, shortcuts)) = cx.info.client.zip(shortcuts.0) {
                    cx.chooses_lease_ids = shortcuts.chooses_lease_ids;
                    let origin = ChosenOrigin { client, since: shortcuts.applied };
                    self.writes.origin.offer(origin, &shortcuts.name);
                }
                self.on_welcome(cluster, member, limits, clients);
            }
            _ if !is_welcomed || revision < cx.info.revision => {
                self.fail_link(link, LinkFailure::temporary(INVALID_FRAME));
                return;
            }
            MemberMessage::Welcome { .. } => {}
            MemberMessage::FormatRisen(format) if FormatRange::SUPPORTED.contains(format) => {
                cx.info.format = format;
            }
            MemberMessage::FormatRisen(_) => {
                self.fail_link(link, LinkFailure::temporary(INVALID_FRAME));
                return;
            }
            MemberMessage::Pong { number, is_current, has_leader, watched, clients } => {
                self.balancer.on_pong(cx, clients);
                self.watchers.on_pong(cx, number, watched);
                self.connection.on_pong(cx, number, is_current, has_leader);
            }
            MemberMessage::Origin(response) => self.writes.on_origin(cx, response),
            MemberMessage::Written { sequence, response } => {
                self.writes.on_written(cx, sequence, response);
            }
            MemberMessage::Reply { id, response: Response::Failed(error) }
                if self.watchers.contains(id) =>
            {
                self.watchers.on_failed(cx, id, error);
            }
            MemberMessage::Reply { id, response } => self.lookups.on_reply(cx, id, response),
            MemberMessage::Page { id, events, next } => self.watchers.on_page(cx, id, events, next),
            MemberMessage::SharedPage { ids, events, next } => {
                for id in ids {
                    self.watchers.on_page(cx, id, events.iter().cloned(), next);
                }
            }
        }

        // It is not too late to update the revision here: the responses above reach their callers
        // only after the lock is released.
        self.cx.info.term = term;
        self.cx.info.revision = revision.max(self.cx.info.revision);
    }

    /// Ends a link. If the client then counts as refused, this fails all calls and watchers.
    pub(super) fn fail_link(&mut self, link: u64, failure: LinkFailure) {
        let cx = &mut self.cx;
        self.connection.on_broken(cx, link, failure);
        if let Err(refusal) = self.connection.check_not_refused() {
            self.writes.fail_callers(cx, &refusal);
            self.lookups.fail_all(cx, &refusal);
            self.watchers.end_where(cx, &RemoteEnd::Failed(refusal), |_| true);
        }
    }

    fn on_welcome(&mut self, cluster: ClusterId, member: NodeId, limits: Limits, clients: u64) {
        let cx = &mut self.cx;
        let is_first = !cx.was_served();
        let min_ttl = timeouts::CLIENT_SESSION.of(limits.election_timeout);
        cx.limits = Limits { min_session_ttl: limits.min_session_ttl.max(min_ttl), ..limits };
        cx.info.cluster = cluster;
        cx.info.member = member;
        self.upkeep_at =
            self.upkeep_at.min(cx.now.after(timeouts::PING.of(limits.election_timeout)));

        self.connection.on_welcome(cx);
        self.balancer.on_welcome(cx, clients, is_first);
        if self.balancer.delays_connect() {
            self.upkeep_at = cx.now;
        }
        self.writes.on_new_link(cx.now);
        self.lookups.on_new_link();
        self.watchers.on_new_link();
    }

    /// Ends a probe, and moves to the probed member if it is better than the current one.
    pub(super) fn on_probe_answer(&mut self, number: u64, answer: Option<&MemberMessage>) {
        let is_better = self.balancer.on_answer(&mut self.cx, number, answer);
        if !is_better || self.closing.is_some() {
            return;
        }
        let reason = if self.balancer.is_member_full() {
            "the disk of the member is full"
        } else if !self.cx.has_tied_leases && self.writes.bytes() <= MAX_MOVED_BYTES {
            "another member has fewer clients"
        } else {
            return;
        };
        self.connection.move_by(&mut self.cx, self.balancer.distance(), reason);
    }

    /// Returns the next bytes of a link. If there are none, registers `waker` for further output.
    pub(super) fn poll_output(
        &mut self,
        link: u64,
        stream: &mut LinkStream,
        waker: &mut Option<Waker>,
    ) -> Poll<Option<Bytes>> {
        if !self.connection.is_current(link) {
            return Poll::Ready(None);
        }
        self.settle();

        if let Some(hello) = self.connection.take_hello(&self.cx, &self.token) {
            stream.send(Lane::Bulk, &hello);
        }
        if self.cx.route.is_some() {
            let has_room = stream.has_room();
            if has_room {
                // Send cancellations first: they free room on the member for new watchers and
                // lookups.
                self.lookups.send_cancellations(stream);
                self.watchers.send(self.connection.pings(), stream);
                if self.ping_at().is_some_and(|at| at <= self.cx.now) {
                    let number = self.connection.next_ping(self.cx.now);
                    self.watchers.on_ping();
                    stream.send(Lane::Bulk, &ClientFrame::Ping { number });
                }
            }
            self.writes.send(&mut self.cx, stream);
            if has_room && !self.balancer.delays_connect() {
                self.lookups.send(&mut self.cx, stream);
            }
        }

        self.cx.has_output = false;
        let output = stream.take_output(self.cx.now, self.cx.limits.election_timeout);
        if output.is_none() {
            self.connection.wait_for_output(link, waker);
            return Poll::Pending;
        }
        Poll::Ready(output)
    }

    /// Fails all requests, and ends all sessions and watchers.
    pub(super) fn shut_down(&mut self, end: &Error) {
        let cx = &mut self.cx;
        self.writes.shut_down(cx, end);
        self.lookups.fail_all(cx, end);
        self.watchers.shut_down(cx);
        let closers = self.closing.take().into_iter().flat_map(|closing| closing.responses);
        for response in self.timers.take_all().chain(closers) {
            cx.fail(response, end.clone());
        }
        cx.wakeups.wakers.extend(self.connection.close());
        self.balancer.end_probe(cx);
    }

    pub(super) fn take_wakeups(&mut self) -> ClientWakeups {
        self.writes.take_responses(&mut self.cx);

        // Count every slow call, but log at most the first one.
        let now = self.cx.now;
        let threshold = self.cx.limits.slow_call_threshold;
        let mut first_slow_call = None;
        for (sender, _) in &mut self.cx.wakeups.responses {
            if SlowCallLog::is_slow(now, threshold, sender) {
                let slow_call = self.slow_calls.record(now, sender);
                first_slow_call = first_slow_call.or(slow_call);
            }
        }
        if let Some(call) = first_slow_call {
            self.cx.log(move |cluster| call.log(cluster, None));
        }

        if std::mem::take(&mut self.cx.has_output) {
            self.cx.wakeups.wakers.extend(self.connection.take_output_waker());
        }
        std::mem::take(&mut self.cx.wakeups)
    }
}

fn node_only_error() -> Error {
    Error::invalid("only a node accepts this request")
}

fn disconnected_error() -> Error {
    Error::new(ErrorKind::Closed, "the client is disconnected")
}

impl ClientContext {
    /// Returns whether a member has ever welcomed the client.
    pub(super) fn was_served(&self) -> bool {
        self.info.cluster.get() != 0
    }

    /// Returns a new id for a request or a watcher.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn fail(&mut self, response: ResponseSender, error: Error) {
        self.wakeups.responses.push((response, Response::Failed(error)));
    }

    pub(super) fn log(&mut self, event: impl FnOnce(ClusterId) + Send + 'static) {
        let cluster = self.info.cluster;
        self.wakeups.log_events.push(Box::new(move || event(cluster)));
    }

    /// Returns a random duration from `max / 2` to `max`, so that clients do not act in step.
    pub(super) fn jitter(&self, max: Duration) -> Duration {
        let random =
            (self.info.client.unwrap_or(0) ^ self.now.nanos()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        max / 512 * (256 + u32::from(random.to_be_bytes()[0]))
    }

    /// Returns the default interval between the heartbeats of a member.
    pub(super) fn heartbeat(&self) -> Duration {
        timeouts::HEARTBEAT.of(self.limits.election_timeout)
    }

    /// Fails if `bytes` of content are too large for one frame. Such a frame would make the member
    /// close the link.
    pub(super) fn check_frame_size(&self, bytes: usize) -> Result<()> {
        let max = self.limits.max_request_bytes;
        if bytes <= max.saturating_add(FRAME_OVERHEAD_BYTES / 2) {
            return Ok(());
        }
        Err(Error::request_too_large(bytes, max))
    }
}

impl AgentContext for ClientContext {
    fn now(&self) -> Instant {
        self.now
    }

    fn agent_settings(&self) -> AgentSettings {
        AgentSettings {
            retry_interval: self.heartbeat().saturating_mul(2),
            write_timeout: timeouts::GIVE_UP.of(self.limits.election_timeout),
            max_request_bytes: self.limits.max_request_bytes,
        }
    }

    fn format(&self) -> Format {
        self.info.format
    }

    /// Returns a placeholder origin. Only its `sequence` is used: `ClientWrites::send` fills in the
    /// current origin and watermark when it builds each frame.
    fn origin(&self, sequence: u64, watermark: u64) -> Origin {
        Origin {
            node: NodeId::default(),
            incarnation: Incarnation::default(),
            boot: BootId::default(),
            sequence,
            watermark,
        }
    }

    fn route(&self) -> Option<u64> {
        self.route
    }

    fn unavailability(&self) -> Option<String> {
        match (&self.obstacle, self.route) {
            (Some(obstacle), _) => Some(format!("while no member served the client: {obstacle}")),
            (None, None) => Some("before the client was connected to a member".to_owned()),
            (None, Some(_)) => None,
        }
    }

    fn deadlines(&mut self) -> &mut Deadlines {
        &mut self.deadlines
    }

    fn respond(&mut self, request_id: RequestId, response: Response) {
        self.completed.push((request_id, response));
    }

    fn report_lost(&mut self, lease: Arc<ManagedLease>) {
        self.wakeups.lost_leases.push(lease);
    }
}

impl ClientWakeups {
    pub(super) fn send(self) {
        // Wake the sessions and watchers first, so that the caller of a write finds them up to
        // date.
        for lease in &self.lost_leases {
            lease.announce_end();
        }
        contain_panics("a waker", self.wakers, Waker::wake);
        contain_panics("the waker of a call", self.responses, |(sender, response)| {
            sender.send(response.into_result());
        });
        self.log_events.into_iter().for_each(log_event);
    }
}
