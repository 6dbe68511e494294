//! Connects to another member, and sends it the envelopes of one lane.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::{Lane, NodeId, Peer};
use tokio::io::{AsyncWriteExt, split};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::codec::{Hello, MAX_HANDSHAKE_BYTES};
use crate::endpoint::{Endpoint, KnownPeer};
use crate::frames::{
    Connection, FrameReader, MAX_PENDING_PINGS, Reader, Writer, send_queue, write_frame,
};
use crate::logging::log_event;
use crate::queue::QueueReceiver;
use crate::tls::Tls;

/// The time limit for connecting to one of the addresses of a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for finding the addresses, and for the handshake.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before connecting again. It doubles with each attempt, up to `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Sends the envelopes of one lane to one member.
pub(crate) struct Outgoing {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) own_id: NodeId,
    pub(crate) known: Arc<KnownPeer>,
    pub(crate) lane: Lane,
    pub(crate) queue: QueueReceiver,
}

impl Outgoing {
    /// Connects and sends, and reconnects after each loss, until the queue is closed.
    pub(crate) async fn run(mut self) {
        let mut pause = MIN_PAUSE;
        let mut is_lost = false;
        let mut has_connected = self.known.has_connected.subscribe();
        loop {
            has_connected.mark_unchanged();
            match self.connect().await {
                Ok((reader, writer)) => {
                    is_lost = false;
                    self.log_connection();
                    let counted = self.queue.counters.count_connection();
                    let lost = self.send(reader, writer).await;
                    drop(counted);
                    has_connected.mark_unchanged();
                    match lost {
                        Ok(()) => return,
                        Err(error) if is_rejection(&error) => self.log_failure(&error),
                        // The other member has restarted, or the network has failed. The next
                        // attempt shows whether this is worth an event.
                        Err(_) => pause = MIN_PAUSE,
                    }
                }
                Err(error) => self.log_failure(&error),
            }
            // The log entries are in the bulk lane, so only its loss matters to the node.
            if !is_lost && self.lane == Lane::Bulk {
                self.endpoint.inbox.report_unreachable(self.known.peer.id);
            }
            is_lost = true;
            tokio::select! {
                biased;
                // The member has started. The reply to its first envelope must not be discarded.
                _ = has_connected.changed() => {}
                // Envelopes from before the next attempt would be outdated.
                is_open = self.queue.discard_for(pause) => {
                    if !is_open {
                        return;
                    }
                }
            }
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Finds the addresses of the member anew, because it may have moved, and connects to one.
    async fn connect(&self) -> io::Result<(Reader, Writer)> {
        let (endpoint, known) = (Arc::clone(&self.endpoint), Arc::clone(&self.known));
        let socket = connect_socket(move || (endpoint.resolve)(&known.peer.address)).await?;
        timeout(STEP_TIMEOUT, self.handshake(socket)).await?
    }

    /// Authenticates the other member, and tells it which member and lane this is.
    async fn handshake(&self, socket: TcpStream) -> io::Result<(Reader, Writer)> {
        let tls = self.endpoint.tls.as_ref();
        let (mut reader, mut writer) = authenticate(socket, &self.known.peer, tls).await?;
        let hello = Hello {
            cluster: self.endpoint.cluster,
            from: self.own_id,
            to: self.known.peer.id,
            lane: self.lane,
        };
        write_frame(&mut writer, &hello.encode()).await?;
        writer.flush().await?;
        check_accepted(&reader.next().await?)?;
        Ok((reader, writer))
    }

    /// Sends the queue. Returns `Ok` after the queue was closed, and an error after a loss.
    async fn send(&mut self, mut reader: Reader, writer: Writer) -> io::Result<()> {
        let (ping, pings) = mpsc::channel(MAX_PENDING_PINGS);
        let watch = async {
            loop {
                // The frame that has ended the handshake is the first ping.
                let _ = ping.try_send(());
                check_accepted(&reader.next().await?)?;
            }
        };
        tokio::select! {
            lost = watch => lost,
            sent = send_queue(&mut self.queue, pings, writer) => sent,
        }
    }

    /// Logs why the member cannot be reached, unless this was the last event about it.
    fn log_failure(&self, error: &io::Error) {
        let reason = error.to_string();
        let mut logged = self.known.logged_failure.lock();
        if logged.as_ref() == Some(&reason) {
            return;
        }
        *logged = Some(reason.clone());
        drop(logged);
        let (cluster, member) = (self.endpoint.cluster, &*self.endpoint.name);
        let Peer { name: peer, address, .. } = &self.known.peer;
        log_event(|| {
            if is_rejection(error) {
                tracing::warn!(
                    %cluster, member, peer, address, %reason,
                    "the connection to a member was rejected"
                );
            } else {
                tracing::info!(
                    %cluster, member, peer, address, %reason,
                    "cannot connect to a member"
                );
            }
        });
    }

    /// Logs the connection if the last event was a failure.
    ///
    /// Only the bulk lane proves that the right member has accepted it.
    fn log_connection(&self) {
        if self.lane == Lane::Bulk && self.known.logged_failure.lock().take().is_some() {
            let (cluster, member) = (self.endpoint.cluster, &*self.endpoint.name);
            let peer = &*self.known.peer.name;
            log_event(|| tracing::info!(%cluster, member, peer, "connected to a member"));
        }
    }
}

/// Connects to the first reachable address that `resolve` returns. `resolve` may block.
pub(crate) async fn connect_socket(
    resolve: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in timeout(STEP_TIMEOUT, spawn_blocking(resolve)).await??? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            // If no process listens on a local port, the system may choose the same port for the
            // outgoing end, which connects the socket to itself.
            Ok(Ok(socket)) if socket.local_addr()? == address => {}
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => last = error,
            Err(elapsed) => last = elapsed.into(),
        }
    }
    Err(last)
}

/// Authenticates `peer`, and waits until it has accepted the certificate of this member.
pub(crate) async fn authenticate(
    socket: TcpStream,
    peer: &Peer,
    tls: Option<&Tls>,
) -> io::Result<(Reader, Writer)> {
    socket.set_nodelay(true)?;
    let connection: Box<dyn Connection> = match tls {
        None => Box::new(socket),
        Some(tls) => Box::new(tls.connect(peer, socket).await?),
    };
    let (input, writer) = split(connection);
    let mut reader = FrameReader::new(input, MAX_HANDSHAKE_BYTES);
    if tls.is_some() {
        check_accepted(&reader.next().await?)?;
    }
    Ok((reader, writer))
}

/// Returns an error if the other member has sent the reason for a rejection.
pub(crate) fn check_accepted(frame: &Bytes) -> io::Result<()> {
    if frame.is_empty() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(frame).replace(char::is_control, " ");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
}

/// Returns whether one of the two members has rejected the other one, which a person must resolve.
fn is_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
    use tokio::time::Instant;

    use super::*;
    use crate::endpoint::Resolver;
    use crate::frames::PendingPings;
    use crate::queue::{QueueSender, queue};
    use crate::tests::{endpoint, peer};

    /// Starts to connect to a member that is unreachable. Returns the times of the attempts.
    fn connect_in_vain(known: &Arc<KnownPeer>) -> (UnboundedReceiver<Instant>, QueueSender) {
        let (attempted, attempts) = unbounded_channel();
        let resolve: Resolver = Box::new(move |_: &str| {
            let _ = attempted.send(Instant::now());
            Err(io::ErrorKind::NotFound.into())
        });
        let (own_id, known) = (NodeId::new(1), Arc::clone(known));
        let endpoint = Arc::new(Endpoint { resolve, ..endpoint(own_id) });
        let (sender, queue) = queue(1_000, &Arc::default());
        tokio::spawn(Outgoing { endpoint, own_id, known, lane: Lane::Urgent, queue }.run());
        (attempts, sender)
    }

    #[tokio::test(start_paused = true)]
    async fn the_pauses_between_attempts_grow_up_to_a_limit() {
        let known = Arc::new(KnownPeer::new(peer(2, "b.example:7000")));
        let (mut attempts, _sender) = connect_in_vain(&known);
        let mut last = attempts.recv().await.unwrap();
        for pause in [10, 20, 40, 80, 160, 320, 500, 500] {
            let next = attempts.recv().await.unwrap();
            assert_eq!((next - last).as_millis(), pause);
            last = next;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_stays_open() {
        let [(input, writer), (other_input, mut other_output)] =
            <[_; 2]>::from(tokio::io::duplex(100))
                .map(|it| split(Box::new(it) as Box<dyn Connection>));
        let (own_id, (_sender, queue)) = (NodeId::new(1), queue(1_000, &Arc::default()));
        let (endpoint, known) = (Arc::new(endpoint(own_id)), Arc::new(KnownPeer::new(peer(2, ""))));
        let mut outgoing = Outgoing { endpoint, own_id, known, lane: Lane::Urgent, queue };
        let (pings, mut pongs) = (PendingPings::default(), FrameReader::new(other_input, 100));
        let read_pongs = async {
            for _ in 0..100 {
                assert_eq!(pongs.next().await.unwrap(), Bytes::new());
            }
        };
        tokio::select! {
            ended = outgoing.send(FrameReader::new(input, 100), writer) => panic!("{ended:?}"),
            error = pings.send(&mut other_output) => panic!("{error}"),
            () = read_pongs => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_from_the_member_ends_one_pause() {
        let known = Arc::new(KnownPeer::new(peer(2, "b.example:7000")));
        let (mut attempts, _sender) = connect_in_vain(&known);
        let first = attempts.recv().await.unwrap();
        known.has_connected.send_replace(());
        assert_eq!(attempts.recv().await.unwrap(), first);
        assert_eq!((attempts.recv().await.unwrap() - first).as_millis(), 20);
    }
}
