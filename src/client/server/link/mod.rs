//! The member's side of a link. It reads the client's frames, runs the requests in them, and sends
//! the results. This file has the state of a link, and the order of the steps in one poll.

mod input;
mod large_frames;
mod limits;
mod liveness;
mod output;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use self::limits::PendingLoad;
use super::ServedClient;
use super::connected::ClientRegistration;
use super::frame_pool::Reservation;
use super::presence::FreezeDetector;
use super::tasks::LinkTasks;
use super::watchers::LinkWatchers;
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::base::sync::atomic::Ordering;
use crate::base::waker_set::WakerSlot;
use crate::client::frame::{FRAME_OVERHEAD_BYTES, MemberMessage};
use crate::client::link::{LinkEnd, LinkFailure};
use crate::client::stream::{LinkStream, MAX_WINDOW_BYTES};
use crate::error::{Error, Result};
use crate::requests::{BackendInfo, Limits};
use crate::transport::Lane;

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
    large_request: Arc<Reservation>,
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
        let changed = &client.large_response.changed;
        Self {
            limits: client.store.backend_limits(),
            large_request: Reservation::new(
                &client.server.request_pool,
                changed,
                client.ponged_at(),
            ),
            reservation_waker: WakerSlot::new(changed),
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
        FRAME_OVERHEAD_BYTES + if self.is_welcomed() { self.limits.max_request_bytes } else { 0 }
    }

    fn is_welcomed(&self) -> bool {
        matches!(self.stage, LinkStage::Welcomed(_))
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
        self.report_crash();
    }
}

impl Drop for MemberLink {
    fn drop(&mut self) {
        self.client.withdraw_workers();
        self.count_pending(PendingLoad::default());
        self.large_request.release();
        self.client.large_response.release();
        self.client.server.links.fetch_sub(1, Ordering::Relaxed);
    }
}
