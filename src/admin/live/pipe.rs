//! Lets a thread send and receive the frames of a link with blocking calls.
//!
//! An administrator sends a ping each second while it waits, and the node's end of the link answers
//! it. So a request can take long, and a node that hangs is still noticed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::MonotonicClock;
use crate::base::codec::{ByteReader, Encode, decode_all};
use crate::base::sync::Mutex;
use crate::base::sync::channel::{self, Receiver, Sender};
use crate::base::time::Instant;
use crate::client::{LinkEnd, LinkFailure, LinkStream, MAX_WINDOW_BYTES};
use crate::error::{Error, ErrorKind, Result};
use crate::node::BlockingCall;
use crate::transport::Lane;

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The election timeout that the link reports. A transport ends a link that has had no traffic for
/// ten of these periods.
const LINK_PERIOD: Duration = Duration::from_secs(6);

/// Which side of the link a pipe is on, and the timeout for its blocking calls.
#[derive(Clone, Copy)]
pub(super) enum PipeSide {
    /// The administrator's side. A call times out when the node has sent nothing for this long.
    Administrator(Duration),
    /// The node's side. A call times out after waiting this long for one frame, even if pings
    /// arrive.
    Node(Duration),
}

#[derive(Default)]
struct PipeState {
    stream: LinkStream,
    /// Wakes the task of the transport.
    waker: Option<Waker>,
    /// When the last bytes have arrived, or `None` if the other side has sent nothing yet.
    received_at: Option<Instant>,
    /// Whether the next output must contain a ping (from an administrator) or the answer to a ping
    /// (from a node).
    must_ping: bool,
    /// Whether the thread has dropped its [`Pipe`].
    is_finished: bool,
    /// Why the link has ended.
    failure: Option<Error>,
}

/// The blocking end of a pipe, which a thread uses. Dropping it ends the link once the queued
/// frames are sent.
pub(super) struct Pipe {
    state: Arc<Mutex<PipeState>>,
    changed: Receiver<()>,
    clock: MonotonicClock,
    side: PipeSide,
}

/// The other end of a `Pipe`, which the transport polls.
pub(super) struct PipeLink {
    state: Arc<Mutex<PipeState>>,
    changed: Sender<()>,
    clock: MonotonicClock,
    side: PipeSide,
    max_frame_bytes: usize,
    /// On a node, the function that the link calls once the whole request has arrived.
    pub(super) start: Option<StartWork>,
    /// On a node, the thread that runs the request.
    work: Option<BlockingCall<()>>,
}

/// Returns the work for a request, or `None` if it has refused the request.
type StartWork = Box<dyn FnOnce() -> Option<BlockingCall<()>> + Send>;

pub(super) fn pipe(stream: LinkStream, side: PipeSide, max_frame_bytes: usize) -> (Pipe, PipeLink) {
    let state = PipeState { stream, ..PipeState::default() };
    let state = Arc::new(Mutex::new(state));
    let clock = MonotonicClock::start();
    let (signal, changed) = channel::bounded(1);
    let thread = Pipe { state: Arc::clone(&state), changed, clock, side };
    (
        thread,
        PipeLink { state, changed: signal, clock, side, max_frame_bytes, start: None, work: None },
    )
}

impl Pipe {
    /// Queues a frame for sending. Blocks until the stream has room for it.
    pub(super) fn send(&self, frame: &impl Encode) -> Result<()> {
        self.wait(|state| {
            if state.failure.is_some() || !state.stream.has_room() {
                return None;
            }
            state.stream.send(Lane::Bulk, frame);
            Some(())
        })
    }

    pub(super) fn receive_bytes(&self) -> Result<Bytes> {
        self.wait(|state| state.stream.next_frame(Lane::Bulk))
    }

    pub(super) fn receive<T: Encode>(&self) -> Result<T> {
        decode_all(ByteReader::new(self.receive_bytes()?), "frame").map_err(|cause| {
            Error::invalid("the other side has sent an invalid frame").because(cause)
        })
    }

    /// Calls `attempt` under the lock until it returns a value, the link fails, or time runs out.
    fn wait<T>(&self, mut attempt: impl FnMut(&mut PipeState) -> Option<T>) -> Result<T> {
        let started_at = self.clock.now();
        let mut ping_at = started_at.after(PING_INTERVAL);
        loop {
            let mut state = self.state.lock();
            let now = self.clock.now();
            let result = attempt(&mut state);
            let (since, limit) = match self.side {
                PipeSide::Administrator(limit) => {
                    if now >= ping_at {
                        state.must_ping = true;
                        ping_at = now.after(PING_INTERVAL);
                    }
                    (started_at.max(state.received_at.unwrap_or_default()), limit)
                }
                PipeSide::Node(limit) => (started_at, limit),
            };
            let has_output = result.is_some() || state.must_ping;
            let waker = state.waker.take_if(|_| has_output);
            let failure = state.failure.clone();
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }

            match (result, failure) {
                (Some(result), _) => return Ok(result),
                (None, Some(error)) => return Err(error),
                (None, None) if now.since(since) >= limit => {
                    let text = format!("the other side has not responded for {limit:?}");
                    return Err(Error::new(ErrorKind::Timeout, text));
                }
                (None, None) => {
                    // Ignore the result: the loop checks the state again after a signal and after a
                    // timeout alike.
                    let _ = self.changed.recv_timeout(PING_INTERVAL.min(limit) / 4);
                }
            }
        }
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.is_finished = true;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl PipeLink {
    fn is_node(&self) -> bool {
        matches!(self.side, PipeSide::Node(_))
    }

    fn signal(&self) {
        // Ignore a failure: it means that a signal is already pending, or that the thread has
        // ended.
        let _ = self.changed.try_send(());
    }
}

impl LinkEnd for PipeLink {
    fn receive(&mut self, bytes: &[u8]) {
        let mut state = self.state.lock();
        state.received_at = Some(self.clock.now());
        state.stream.receive(bytes, self.max_frame_bytes);
        while state.stream.next_frame(Lane::Urgent).is_some() {
            state.must_ping |= self.is_node();
        }
        if let Err(cause) = state.stream.check() {
            let reason = format!("the peer is not the port of a member for clients: {cause}");
            state.failure.get_or_insert(Error::new(ErrorKind::Unavailable, reason));
        }
        drop(state);
        self.signal();
    }

    fn wants_input(&self) -> bool {
        self.state.lock().stream.unread_bytes() < self.max_frame_bytes + 2 * MAX_WINDOW_BYTES
    }

    fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let has_request = self.state.lock().stream.has_frame(Lane::Bulk);
        if let Some(start) = self.start.take_if(|_| has_request) {
            self.work = start();
        }
        // Polling `work` starts the request's thread. If the thread cannot start, its `Pipe` is
        // dropped, which ends the link.
        if let Some(work) = &mut self.work
            && Pin::new(work).poll(context).is_ready()
        {
            self.work = None;
        }

        let waker = context.waker().clone();
        let mut state = self.state.lock();
        // Send no ping before the node has responded. A ping overtakes the first frame, and the
        // node would refuse the link, because it does not know yet that the peer is an
        // administrator.
        if std::mem::take(&mut state.must_ping) && state.received_at.is_some() {
            state.stream.send(Lane::Urgent, &true);
        }
        let output = state.stream.take_output(self.clock.now(), LINK_PERIOD);
        let has_ended = state.is_finished && (state.stream.unsent_bytes() == 0 || !self.is_node());
        if output.is_none() && !has_ended && state.failure.is_none() {
            // Drop the previous waker after unlocking, because dropping a waker can run application
            // code.
            let _previous = state.waker.replace(waker);
            drop(state);
            return Poll::Pending;
        }
        drop(state);
        self.signal();
        Poll::Ready(output)
    }

    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let waker = context.waker().clone();
        let mut state = self.state.lock();
        // Only the administrator's side reports closure when its thread has finished. A node's last
        // frames carry the result, so the transport should still write them.
        if state.is_finished && !self.is_node() {
            return Poll::Ready(());
        }
        let _previous = state.waker.replace(waker);
        drop(state);
        Poll::Pending
    }

    fn election_timeout(&self) -> Duration {
        LINK_PERIOD
    }

    fn fail(&mut self, failure: LinkFailure) {
        let mut state = self.state.lock();
        // A denial promises that nothing has changed. Once the node has responded, it has accepted
        // the certificate, and the request may be running.
        let is_denied = failure.is_refusal && state.received_at.is_none();
        let kind = if is_denied { ErrorKind::PermissionDenied } else { ErrorKind::Unavailable };
        state.failure.get_or_insert(Error::new(kind, failure.reason));
        drop(state);
        self.signal();
    }
}

impl Drop for PipeLink {
    fn drop(&mut self) {
        self.fail(LinkFailure::temporary("the connection was closed"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_FRAME_BYTES: usize = 1024;

    /// Makes a ping due, and returns whether the next output of an administrator contains it.
    fn sends_ping(has_node_responded: bool) -> bool {
        let side = PipeSide::Administrator(LINK_PERIOD);
        let (administrator, mut link) = pipe(LinkStream::default(), side, MAX_FRAME_BYTES);
        administrator.send(&"the first frame".to_owned()).unwrap();
        let mut node = LinkStream::default();
        if has_node_responded {
            node.send(Lane::Bulk, &"accepted".to_owned());
            link.receive(&node.take_output(Instant::default(), LINK_PERIOD).unwrap());
        }

        administrator.state.lock().must_ping = true;
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(output)) = link.poll_output(&mut context) {
            node.receive(&output, MAX_FRAME_BYTES);
        }
        assert!(node.has_frame(Lane::Bulk));
        node.has_frame(Lane::Urgent)
    }

    /// A slow connection or TLS handshake takes longer than the interval of the pings.
    #[test]
    fn an_administrator_pings_only_after_the_node_has_responded() {
        assert!(!sends_ping(false));
        assert!(sends_ping(true));
    }
}
