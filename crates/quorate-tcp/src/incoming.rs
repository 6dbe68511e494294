//! Accepts connections, authenticates their nodes, and delivers what they send.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate::{ErrorKind, Escaped, Lane, NodeId, Peer};
use tokio::io::{AsyncWriteExt, copy, sink, split};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{interval, timeout};

use crate::address::{AddressPart, parts};
use crate::codec::{
    ABSENT_RECEIVER, Hello, MAX_HANDSHAKE_BYTES, MAX_SEARCH_MESSAGE_BYTES, OTHER_RECEIVER,
    SEARCH_MAGIC, SearchHello, invalid_data,
};
use crate::connection_limit::ConnectionLimit;
use crate::endpoint::{CheckedSender, Endpoint};
use crate::frames::{Connection, FrameReader, PendingPings, Reader, Writer, write_frame};
use crate::logging::{RecentReasons, log_event};
use crate::scoped_task::ScopedTask;
use crate::socket::Socket;
use crate::tls::{PeerCertificate, Tls, watch_accepted};
use crate::transport::PeerListener;

/// The time limit for a new connection to identify its node. A search connection then gets the same
/// time again to deliver its message.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of connections that have not identified their node yet. It allows four for
/// each member of the largest cluster: two lanes, a probe and an answer to a probe.
const MAX_HANDSHAKES: usize = 128;
/// The maximum number of connections from nodes that are not in the member list. It allows two
/// lanes for each member of the largest cluster.
const MAX_UNLISTED: usize = 64;
/// The maximum number of search connections that have sent their hello, but not yet their message.
const MAX_SEARCHES: usize = 64;
/// The pause after `accept` fails, for example because there are too many open files.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How often an open plain-text connection checks that this member still allows plain text. The
/// interval is short in unit tests, which wait for the check.
const PLAIN_CHECK_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1_000 });

/// The incoming connections of a node.
pub(crate) struct Incoming {
    endpoint: Arc<Endpoint>,
    /// Whether one of the listeners uses TLS.
    listens_with_tls: bool,
    logged_rejections: RecentReasons,
    /// The connections of nodes that are not in the list of the members.
    unlisted: ConnectionLimit,
    /// The connections that carry a search message. They have their own limit, so that once
    /// identified, they and the members' connections cannot displace each other.
    searches: ConnectionLimit,
    /// Whether the node has halted. All connections then close, because the member may be restarted
    /// elsewhere and the other members must not stay connected to the halted node.
    has_halted: watch::Sender<bool>,
}

/// The accepted sender of a connection.
enum IdentifiedSender {
    /// The sender sends the envelopes of a lane.
    Member(CheckedSender),
    /// The sender sends a single search message.
    Search(SearchHello),
}

/// A connection whose sender is accepted.
struct IdentifiedConnection {
    reader: Reader,
    writer: Writer,
    certificate: Option<PeerCertificate>,
    uses_tls: bool,
}

/// The reason why a connection is not accepted.
enum HandshakeFailure {
    /// The TLS handshake has failed. The other side was already informed by a TLS alert.
    Tls(io::Error),
    Rejected(io::Error),
    /// The sender wants to reach a member that is not at this address. That is normal, so only the
    /// sender logs it.
    AbsentReceiver(String),
}

impl From<io::Error> for HandshakeFailure {
    fn from(reason: io::Error) -> Self {
        Self::Rejected(reason)
    }
}

type RejectedConnection = (HandshakeFailure, Box<dyn Connection>);

impl Incoming {
    pub(crate) fn new(endpoint: Arc<Endpoint>, listens_with_tls: bool) -> Self {
        Self {
            endpoint,
            listens_with_tls,
            logged_rejections: RecentReasons::default(),
            unlisted: ConnectionLimit::new(MAX_UNLISTED),
            searches: ConnectionLimit::new(MAX_SEARCHES),
            has_halted: watch::Sender::new(false),
        }
    }

    /// Accepts connections, and serves each in a task of its own. Never returns.
    ///
    /// Dropping the future closes the port and all connections, and so does a halt of the node.
    pub(crate) async fn accept(self: Arc<Self>, listener: PeerListener, runtime: Handle) {
        let PeerListener { socket: listener, uses_tls } = listener;
        let mut tasks: Vec<ScopedTask> = Vec::new();
        let handshakes = ConnectionLimit::new(MAX_HANDSHAKES);
        let mut is_failing = false;
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.wait_for_halt() => break,
            };
            tasks.retain(|task| !task.is_finished());
            match accepted {
                Ok((socket, remote)) => {
                    is_failing = false;
                    let (handshake, replaced) = oneshot::channel();
                    if let Some(oldest) = handshakes.add(remote, handshake) {
                        self.reject(oldest, "too many connections without a known member");
                    }
                    let incoming = Arc::clone(&self);
                    tasks.push(ScopedTask::spawn(&runtime, async move {
                        // `replaced` fires if a newer connection displaces this handshake. The
                        // `select!` drops it on completion, and the connection then no longer
                        // counts toward the handshake limit.
                        let identified = tokio::select! {
                            identified = incoming.identify(socket, remote, uses_tls) => identified,
                            _ = replaced => return,
                        };
                        match identified {
                            Some((IdentifiedSender::Member(sender), connection)) => {
                                incoming.serve(sender, connection, remote).await;
                            }
                            Some((IdentifiedSender::Search(sender), connection)) => {
                                incoming.serve_search(sender, connection, remote).await;
                            }
                            None => {}
                        }
                    }));
                }
                Err(error) => {
                    if !is_failing {
                        is_failing = true;
                        let cluster = self.endpoint.inbox.cluster();
                        let member = &*self.endpoint.name;
                        log_event(|| {
                            tracing::warn!(
                                %cluster, member, error = %Escaped(&error),
                                "cannot accept connections"
                            );
                        });
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        // Wait forever instead of returning, which would drop `tasks` and could deadlock (see
        // `ConnectionLimit`). The tasks end automatically.
        std::future::pending::<()>().await;
    }

    async fn wait_for_halt(&self) {
        // This fails only if `self.has_halted` is dropped.
        let _ = self.has_halted.subscribe().wait_for(|has_halted| *has_halted).await;
    }

    /// Finds out which node has connected, or rejects the connection.
    async fn identify(
        &self,
        socket: Socket,
        remote: SocketAddr,
        uses_tls: bool,
    ) -> Option<(IdentifiedSender, IdentifiedConnection)> {
        match timeout(HANDSHAKE_TIMEOUT, self.handshake(socket, uses_tls)).await {
            Ok(Ok(identified)) => return Some(identified),
            Ok(Err((failure, connection))) => self.close(connection, remote, failure).await,
            Err(_) => self.reject(remote, "the other side has not identified itself in time"),
        }
        None
    }

    async fn handshake(
        &self,
        socket: Socket,
        uses_tls: bool,
    ) -> Result<(IdentifiedSender, IdentifiedConnection), RejectedConnection> {
        let tls = self.endpoint.tls.as_ref().filter(|_| uses_tls);
        let (connection, certificate): (Box<dyn Connection>, _) = match tls {
            None => (Box::new(socket), None),
            Some(Tls(tls)) => match tls.accept(socket).await {
                Ok((stream, certificate)) => (Box::new(stream), certificate),
                Err((error, socket)) => {
                    return Err((HandshakeFailure::Tls(error), Box::new(socket)));
                }
            },
        };
        let (input, mut writer) = split(connection);
        let mut reader = FrameReader::new(input, MAX_HANDSHAKE_BYTES);
        match self.receive_hello(&mut reader, &mut writer, certificate.as_ref(), uses_tls).await {
            Ok(sender) => {
                Ok((sender, IdentifiedConnection { reader, writer, certificate, uses_tls }))
            }
            Err(reason) => Err((reason, reader.into_input().unsplit(writer))),
        }
    }

    /// Reads the first frame, and returns the node that has connected.
    async fn receive_hello(
        &self,
        reader: &mut Reader,
        writer: &mut Writer,
        certificate: Option<&PeerCertificate>,
        uses_tls: bool,
    ) -> Result<IdentifiedSender, HandshakeFailure> {
        if uses_tls {
            // Send an empty frame to confirm the other side's certificate. The other side waits for
            // it before sending its hello; otherwise it could miss a TLS alert that rejects the
            // certificate.
            write_frame(writer, &[]).await?;
            writer.flush().await?;
        }
        let first = reader.next().await?;
        if !uses_tls {
            self.check_plain()?;
        }

        if first.starts_with(SEARCH_MAGIC) {
            let sender = SearchHello::decode(&first)?;
            let claimed = Peer::new(NodeId::default(), &sender.name, &sender.address);
            if let Some(certificate) = certificate {
                certificate.check_names(&claimed)?;
            }
            return Ok(IdentifiedSender::Search(sender));
        }

        let hello = Hello::decode(&first)?;
        let sender = self.check(hello, certificate).await?;
        if sender.hello.to != sender.own.node {
            let text = self.describe_wrong_receiver(&sender.hello, sender.own.node);
            write_frame(writer, &encode_reason(OTHER_RECEIVER, &text)).await?;
        }
        Ok(IdentifiedSender::Member(sender))
    }

    /// Fails if this member must reject plain text: it listens with TLS, and its address has no
    /// `http` or `unix` URL.
    ///
    /// A plain-text connection is not authenticated, and can claim to be any member. Without this
    /// check, a plain-text listener left over from a migration to TLS would expose the whole
    /// cluster.
    fn check_plain(&self) -> io::Result<()> {
        if !self.listens_with_tls
            || parts(&self.endpoint.inbox.address()).any(AddressPart::is_plain)
        {
            return Ok(());
        }
        let reason = "this member accepts only TLS, because all URLs in its address demand it";
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
    }

    /// Waits until [`check_plain`](Self::check_plain) fails, and returns the reason.
    async fn wait_for_end_of_plain(&self) -> io::Error {
        let mut ticks = interval(PLAIN_CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            if let Err(error) = self.check_plain() {
                return error;
            }
        }
    }

    /// Checks the sender of `hello`. Fails with the reason for a rejection.
    async fn check(
        &self,
        hello: Hello,
        certificate: Option<&PeerCertificate>,
    ) -> Result<CheckedSender, HandshakeFailure> {
        let rejected = |reason| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason).into());
        let mut peers = self.endpoint.peers.subscribe();
        let peers = peers.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        let peers = peers.as_ref().ok_or_else(|| io::Error::other("the members are unknown"))?;
        let own = peers.own;

        if own.cluster.get() == 0 {
            return Err(HandshakeFailure::AbsentReceiver(format!(
                "the node there ({}) is still searching for its cluster",
                self.endpoint.name
            )));
        }
        if hello.cluster != own.cluster {
            return rejected(format!(
                "member {} is in cluster {}, and this member is in cluster {}: check the \
                 addresses, the seeds and the data directories of both",
                hello.from, hello.cluster, own.cluster
            ));
        }
        // Reject a hello that is addressed to another id, except on the urgent lane: a member that
        // was down may know only former ids. Even on that lane, reject a hello from this member
        // itself, which happens after it has taken over another member's address.
        if hello.to != own.node && (hello.lane == Lane::Bulk || hello.from == own.node) {
            let text = self.describe_wrong_receiver(&hello, own.node);
            return Err(HandshakeFailure::AbsentReceiver(text));
        }
        // Reject a sender with this member's own id. That id is not in `peers.known`, so the sender
        // would otherwise pass as an unlisted node.
        if hello.from == own.node {
            return rejected(format!("the other side has the id of this member: {}", hello.from));
        }

        let known = peers.known.get(&hello.from);
        if let Some((known, certificate)) = known.zip(certificate) {
            certificate.check_names(&known.peer)?;
        }
        Ok(CheckedSender { hello, own, known: known.cloned() })
    }

    fn describe_wrong_receiver(&self, hello: &Hello, own_id: NodeId) -> String {
        format!(
            "member {} wants to reach member {}, and this is member {own_id} ({}): check the \
             addresses, unless a member has just moved or was replaced",
            hello.from, hello.to, self.endpoint.name
        )
    }

    /// Delivers the envelopes of a node until the connection ends.
    ///
    /// The connection also ends if the member opens a new connection for the same lane, or if the
    /// member list changes so that the sender's check is outdated. The sender then reconnects, and
    /// is checked again.
    async fn serve(
        &self,
        sender: CheckedSender,
        connection: IdentifiedConnection,
        remote: SocketAddr,
    ) {
        let IdentifiedConnection { mut reader, mut writer, certificate, uses_tls } = connection;
        reader.max_frame_bytes = self.endpoint.max_message_bytes;
        let (current, replaced) = oneshot::channel();
        if let Some(known) = sender.known.as_ref().filter(|_| sender.own.node == sender.hello.to) {
            // Replace the lane's previous connection, which ends it. A member uses only one
            // connection per lane, so it has already lost the old connection.
            known.accepted.lock().insert(sender.hello.lane, current);
            known.has_connected.send_replace(Some(remote.ip()));
        } else if let Some(oldest) = self.unlisted.add(remote, current) {
            self.reject(oldest, "too many connections of nodes that are not members");
        }

        let name = sender.known.as_ref().map_or("", |known| &known.peer.name);
        let counters = self.endpoint.counters.lane(name, sender.hello.lane);
        let pings = PendingPings::default();
        let deliver = async {
            loop {
                let envelope = reader.next().await?;
                // Recheck the sender before each envelope. One read can contain many envelopes, and
                // delivering any of them can change the member list.
                if !sender.is_current(self.endpoint.peers.borrow().as_ref()) {
                    return Ok(());
                }
                if envelope.is_empty() {
                    // An empty frame is a pong. Measure the round trip only on the urgent lane,
                    // because on the bulk lane a pong can queue behind snapshot chunks.
                    let is_urgent = sender.hello.lane == Lane::Urgent;
                    counters.add_round_trip(pings.on_pong().filter(|_| is_urgent));
                } else {
                    counters.received_bytes.fetch_add(envelope.len() as u64, Ordering::Relaxed);
                    if !self.endpoint.inbox.deliver(sender.hello.from, envelope) {
                        self.has_halted.send_replace(true);
                        return Ok(());
                    }
                }
            }
        };

        let ended: io::Result<()> = tokio::select! {
            ended = deliver => ended,
            error = pings.send(&mut writer) => Err(error),
            error = watch_accepted(certificate, || format!("member {name:?} at {remote}")) => {
                self.reject(remote, &error.to_string());
                return;
            }
            error = self.wait_for_end_of_plain(), if self.listens_with_tls && !uses_tls => {
                self.reject(remote, &error.to_string());
                return;
            }
            () = self.endpoint.wait_for_change_of(&sender) => return,
            () = self.wait_for_halt() => return,
            _ = replaced => return,
        };
        if let Err(error) = ended
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.close(reader.into_input().unsplit(writer), remote, error.into()).await;
        }
    }

    /// Serves a search connection: delivers its single message, and confirms or rejects that
    /// message.
    async fn serve_search(
        &self,
        sender: SearchHello,
        connection: IdentifiedConnection,
        remote: SocketAddr,
    ) {
        let IdentifiedConnection { mut reader, mut writer, .. } = connection;
        reader.max_frame_bytes = MAX_SEARCH_MESSAGE_BYTES;
        let (current, replaced) = oneshot::channel();
        if let Some(oldest) = self.searches.add(remote, current) {
            self.reject(oldest, "too many connections of nodes that search");
        }
        let serve = async {
            let received = self.receive_message(&sender, &mut reader, &mut writer);
            match timeout(HANDSHAKE_TIMEOUT, received).await {
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    self.close(reader.into_input().unsplit(writer), remote, error.into()).await;
                }
                // Other failures need no report: the sender soon sends its next message.
                _ => {}
            }
        };
        tokio::select! {
            () = serve => {}
            _ = replaced => {}
        }
    }

    async fn receive_message(
        &self,
        sender: &SearchHello,
        reader: &mut Reader,
        writer: &mut Writer,
    ) -> io::Result<()> {
        match self.endpoint.inbox.deliver_from(sender, reader.next().await?) {
            Ok(()) => write_frame(writer, &[]).await?,
            Err(error) if error.kind() == ErrorKind::Halted => {
                self.has_halted.send_replace(true);
            }
            Err(error) if error.kind() == ErrorKind::Closed => {}
            Err(error) => return Err(invalid_data(error.to_string())),
        }
        writer.flush().await
    }

    /// Closes a connection. First tells the other side the reason, so that its log contains it too.
    async fn close(
        &self,
        mut connection: Box<dyn Connection>,
        remote: SocketAddr,
        failure: HandshakeFailure,
    ) {
        let (error, frame) = match &failure {
            HandshakeFailure::Tls(error) => (Some(error), None),
            HandshakeFailure::Rejected(error) => {
                (Some(error), Some(encode_reason(b"", &error.to_string())))
            }
            HandshakeFailure::AbsentReceiver(text) => {
                (None, Some(encode_reason(ABSENT_RECEIVER, text)))
            }
        };
        // Do not log a plain disconnect, which port scanners and health checks cause.
        if let Some(error) = error.filter(|error| !is_disconnect(error)) {
            self.reject(remote, &error.to_string());
        }
        let closed = async {
            if let Some(frame) = frame {
                write_frame(&mut connection, &frame).await?;
            }
            connection.shutdown().await?;
            // Read the connection to its end. Closing it with unread input would make the operating
            // system discard the data that was just sent.
            copy(&mut connection, &mut sink()).await
        };
        // If this fails, the other side sees only a closed connection.
        let _ = timeout(HANDSHAKE_TIMEOUT, closed).await;
    }

    /// Counts a rejected connection. Logs each reason once for each machine, within a rate limit.
    fn reject(&self, remote: SocketAddr, reason: &str) {
        self.endpoint.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
        if self.logged_rejections.allows_event(&format!("{} {reason}", remote.ip())) {
            let cluster = self.endpoint.inbox.cluster();
            let member = &*self.endpoint.name;
            log_event(|| {
                tracing::warn!(
                    %cluster, member, %remote, reason = %Escaped(&reason), "rejected a connection"
                );
            });
        }
    }
}

/// Returns whether the other side has closed the connection without an error.
pub(crate) fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}

/// Encodes `prefix` and a rejection `reason` as a frame payload, truncated to the size limit.
fn encode_reason(prefix: &[u8], reason: &str) -> Vec<u8> {
    prefix.iter().copied().chain(reason.bytes()).take(MAX_HANDSHAKE_BYTES).collect()
}
