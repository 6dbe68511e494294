//! Rebalances clients across the members, for example after a rolling restart.
//!
//! A client whose member has many clients opens a second link from time to time. This *probe* asks
//! another member how many clients it has, and the client moves there if that member has clearly
//! fewer (Mitzenmacher's "power of two choices"). An answer also shows that the other member has a
//! quorum, so a client moves only to a member that works.
//!
//! A member with a full disk reports [`NO_ROOM`] in place of its number of clients. Its clients
//! then probe sooner. The member does not refuse them, because it may be the only one that they can
//! reach, and still serves reads, locks and deletions.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::Client;
use super::state::ClientContext;
use crate::base::format::FormatRange;
use crate::base::ids::{ClusterId, Revision};
use crate::base::time::{Instant, timeouts};
use crate::client::frame::{ClientFrame, LinkIdentity, MemberFrame, MemberMessage, NO_ROOM};
use crate::client::link::{LinkEnd, LinkFailure};
use crate::client::stream::LinkStream;
use crate::transport::Lane;

/// A client sends no probes if its member has fewer clients than this.
const MIN_CLIENTS: u64 = 4;

/// A client moves if the probed member has fewer clients than the current member, by a margin of at
/// least one eighth.
const TOLERANCE_DIVISOR: u64 = 8;

const MAX_DOUBLINGS: u32 = 5;

/// The maximum size of a member's answer to a probe, which is a welcome or a refusal.
const MAX_ANSWER_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(super) struct ClientBalancer {
    /// How many clients the current member has, according to its welcome or its last pong.
    clients: u64,
    /// Whether the current member is the first of this client, and no probe has ended yet.
    is_first_choice: bool,
    /// The number of probes since the current member has welcomed the client or run out of room.
    round: u32,
    /// When the client next decides whether to open a probe.
    probe_at: Instant,
    /// The number that identifies the latest probe.
    last_number: u64,
    /// The probe that is in progress, if any.
    probe: Option<OpenProbe>,
}

/// A probe that waits for its answer.
struct OpenProbe {
    /// When the client stops waiting for the answer.
    deadline: Instant,
    /// Wakes the transport task that waits for this probe to end, if there is one.
    waker: Option<Waker>,
}

/// The client's side of a probe link.
pub(super) struct ProbeLink {
    client: Arc<Client>,
    number: u64,
    stream: LinkStream,
}

impl ClientBalancer {
    pub(super) fn on_welcome(&mut self, cx: &mut ClientContext, clients: u64, is_first: bool) {
        self.restart(cx, clients);
        self.is_first_choice = is_first;
        // Only a new client skips the pause. Behind a load balancer, each move can lead back to the
        // full member.
        if !self.delays_connect() {
            self.plan_probe(cx);
        }
    }

    pub(super) fn on_pong(&mut self, cx: &mut ClientContext, clients: u64) {
        if clients == NO_ROOM && !self.is_member_full() {
            self.restart(cx, clients);
            // All clients of the member receive this pong together, but must not probe together.
            self.plan_probe(cx);
        }
        self.clients = clients;
    }

    /// Forgets the earlier probes, and makes the next one due.
    fn restart(&mut self, cx: &mut ClientContext, clients: u64) {
        self.end_probe(cx);
        self.clients = clients;
        self.round = 0;
        self.probe_at = cx.now;
    }

    /// Returns whether the current member refuses data that other members would accept.
    pub(super) fn is_member_full(&self) -> bool {
        self.clients == NO_ROOM
    }

    /// Returns whether `connect` waits for a probe, so that the first write finds room.
    pub(super) fn delays_connect(&self) -> bool {
        self.is_first_choice && self.is_member_full()
    }

    /// Returns the number of a new probe if one is due.
    pub(super) fn tick(&mut self, cx: &mut ClientContext) -> Option<u64> {
        if self.probe.as_ref().is_some_and(|probe| probe.deadline <= cx.now) {
            self.end_probe(cx);
        }
        if cx.now < self.probe_at || cx.route.is_none() || self.probe.is_some() {
            return None;
        }

        // Do not probe if the client has tied leases, which end when the client stays disconnected.
        // A slow move to another member could end them. Only failing writes are worth that risk.
        let is_worthwhile =
            self.is_member_full() || (self.clients >= MIN_CLIENTS && !cx.has_tied_leases);
        self.round = self.round.saturating_add(u32::from(is_worthwhile));
        self.plan_probe(cx);
        if !is_worthwhile {
            return None;
        }

        let deadline = cx.now.after(timeouts::WELCOME_WAIT.of(cx.limits.election_timeout));
        self.probe = Some(OpenProbe { deadline, waker: None });
        self.last_number += 1;
        Some(self.last_number)
    }

    /// Returns the random time of the next probe. If the probe waited for another tick, the
    /// handshakes of many clients would fall on the instant of their pings.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        (self.probe_at > now).then_some(self.probe_at)
    }

    fn plan_probe(&mut self, cx: &ClientContext) {
        let first =
            if self.is_member_full() { timeouts::ROOM_PAUSE } else { timeouts::BALANCE_PAUSE };
        let factor = first.times(1 << self.round.min(MAX_DOUBLINGS));
        let max = factor.of(cx.limits.election_timeout);
        self.probe_at = cx.now.after(cx.jitter(max));
    }

    /// Returns the distance, in positions, from the current member forward to the member that was
    /// probed last.
    pub(super) fn distance(&self) -> usize {
        self.round as usize
    }

    /// Ends probe `number`. Returns whether the client should move to the member that answered.
    pub(super) fn on_answer(
        &mut self,
        cx: &mut ClientContext,
        number: u64,
        answer: Option<&MemberMessage>,
    ) -> bool {
        if number != self.last_number || self.probe.is_none() {
            return false;
        }
        self.end_probe(cx);
        let Some(&MemberMessage::Welcome { cluster, member, clients, .. }) = answer else {
            return false;
        };
        // The two counts are comparable, because both members count this client.
        (cluster == cx.info.cluster && member != cx.info.member)
            && clients < self.clients - self.clients / TOLERANCE_DIVISOR
    }

    pub(super) fn end_probe(&mut self, cx: &mut ClientContext) {
        cx.has_output |= self.delays_connect();
        self.is_first_choice = false;
        cx.wakeups.wakers.extend(self.probe.take().and_then(|probe| probe.waker));
    }

    /// Registers `waker` for the end of a probe. Returns false if the probe has already ended.
    ///
    /// This swaps `waker` with the previously registered waker, so that the caller can drop the old
    /// one after releasing the lock.
    fn wait_closed(&mut self, number: u64, waker: &mut Option<Waker>) -> bool {
        match &mut self.probe {
            Some(probe) if number == self.last_number => {
                std::mem::swap(&mut probe.waker, waker);
                true
            }
            _ => false,
        }
    }
}

impl ProbeLink {
    pub(super) fn new(client: Arc<Client>, number: u64) -> Self {
        // The hello names no cluster, so the member performs a linearizable read before it answers.
        // A welcome therefore shows that the member has a quorum.
        let hello = ClientFrame::Hello {
            formats: FormatRange::SUPPORTED,
            cluster: ClusterId::default(),
            seen: Revision::default(),
            link: LinkIdentity::default(),
            token: client.update(|state| state.token.clone()).unwrap_or_default(),
        };
        let mut stream = LinkStream::default();
        stream.send(Lane::Bulk, &hello);
        Self { client, number, stream }
    }

    fn finish(&self, answer: Option<&MemberMessage>) {
        self.client.update(|state| state.on_probe_answer(self.number, answer));
    }
}

impl LinkEnd for ProbeLink {
    fn receive(&mut self, bytes: &[u8]) {
        self.stream.receive(bytes, MAX_ANSWER_BYTES);
        if let Some(frame) = self.stream.next_frame(Lane::Bulk) {
            self.finish(MemberFrame::decode(frame).ok().as_ref().map(|frame| &frame.message));
        }
    }

    fn wants_input(&self) -> bool {
        self.stream.unread_bytes() < MAX_ANSWER_BYTES
    }

    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        match self.stream.take_output(Instant::default(), Duration::ZERO) {
            None => self.poll_closed(context).map(|()| None),
            hello => Poll::Ready(hello),
        }
    }

    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut waker = Some(context.waker().clone());
        let is_open =
            self.client.update(|state| state.balancer.wait_closed(self.number, &mut waker));
        if is_open == Some(true) { Poll::Pending } else { Poll::Ready(()) }
    }

    fn election_timeout(&self) -> Duration {
        self.client.election_timeout()
    }

    fn fail(&mut self, _: LinkFailure) {}
}

impl Drop for ProbeLink {
    fn drop(&mut self) {
        self.finish(None);
    }
}
