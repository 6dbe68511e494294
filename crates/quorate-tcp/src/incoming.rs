//! Accepts connections, authenticates their members, and delivers what they send.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::{Lane, NodeId};
use tokio::io::{AsyncWriteExt, copy, sink, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::codec::{Hello, INVITATION_REQUEST, MAX_HANDSHAKE_BYTES, OTHER_RECEIVER};
use crate::endpoint::{CheckedSender, Endpoint};
use crate::frames::{Connection, FrameReader, PendingPings, Reader, Writer, write_frame};
use crate::join::send_invitation;
use crate::logging::{LogRateLimit, log_event};
use crate::scoped_task::ScopedTask;
use crate::tls::{CREATE_CERTIFICATE, PeerCertificate, Tls, names_of, wait_for_distrust};

/// The time limit for a new connection to identify its member.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of connections that have not identified their member yet. A new one replaces
/// the oldest, because idle connections must not lock out the members.
const MAX_HANDSHAKES: usize = 64;
/// The maximum number of connections from nodes that are not in the list of the members: both lanes
/// of the largest cluster. A new one replaces the oldest.
const MAX_UNLISTED: usize = 64;
/// How many ids of wrong receivers are remembered, so that each is logged only once.
const MAX_WRONG_RECEIVERS: usize = 32;
/// The pause after an error of the operating system, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The incoming connections of a member.
pub(crate) struct Incoming {
    endpoint: Arc<Endpoint>,
    rejection_log: LogRateLimit,
    /// The connections of nodes that are not in the list of the members.
    unlisted: Mutex<ConnectionLimit>,
    /// The last ids that connections have asked for, although this member has another one.
    wrong_receivers: Mutex<VecDeque<NodeId>>,
    /// Whether the node has halted. Its member may then start elsewhere, so the other members must
    /// not stay connected to this one.
    has_halted: watch::Sender<bool>,
}

/// A limited number of connections with their remote addresses, the oldest first.
///
/// Dropping a sender ends the connection. Dropping its task instead could wait for a thread that
/// drops the transport, and so waits for the current task.
struct ConnectionLimit {
    open: VecDeque<(SocketAddr, oneshot::Sender<()>)>,
    max_count: usize,
}

impl ConnectionLimit {
    fn new(max_count: usize) -> Self {
        Self { open: VecDeque::new(), max_count }
    }

    /// Adds a connection, which counts until the receiver of `end` is dropped.
    ///
    /// If there are too many, this ends the oldest one, and returns its address.
    fn add(&mut self, remote: SocketAddr, end: oneshot::Sender<()>) -> Option<SocketAddr> {
        self.open.retain(|(_, end)| !end.is_closed());
        self.open.push_back((remote, end));
        let is_full = self.open.len() > self.max_count;
        is_full.then(|| self.open.pop_front()).flatten().map(|(oldest, _)| oldest)
    }
}

/// A connection whose sender is accepted.
struct IdentifiedConnection {
    sender: CheckedSender,
    reader: Reader,
    writer: Writer,
    certificate: Option<PeerCertificate>,
}

/// The reason why a connection is not accepted.
struct HandshakeFailure {
    reason: io::Error,
    /// Whether the same failure has been logged already.
    is_repeated: bool,
    /// Whether the reason is sent to the other side. A failure of TLS sends only its alert.
    is_sent: bool,
}

impl From<io::Error> for HandshakeFailure {
    fn from(reason: io::Error) -> Self {
        Self { reason, is_repeated: false, is_sent: true }
    }
}

type RejectedConnection = (HandshakeFailure, Box<dyn Connection>);

impl Incoming {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            rejection_log: LogRateLimit::default(),
            unlisted: Mutex::new(ConnectionLimit::new(MAX_UNLISTED)),
            wrong_receivers: Mutex::default(),
            has_halted: watch::Sender::new(false),
        }
    }

    /// Accepts connections, and serves each in a task of its own. Never returns.
    ///
    /// Dropping the future closes the port and all connections, and so does a halt of the node.
    pub(crate) async fn accept(self: Arc<Self>, listener: TcpListener, runtime: Handle) {
        let mut tasks: Vec<ScopedTask> = Vec::new();
        let mut handshakes = ConnectionLimit::new(MAX_HANDSHAKES);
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
                        // This also drops `replaced`, which shows that the handshake has ended.
                        let identified = tokio::select! {
                            identified = incoming.identify(socket, remote) => identified,
                            _ = replaced => return,
                        };
                        if let Some(connection) = identified {
                            incoming.serve(connection, remote).await;
                        }
                    }));
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        let (cluster, member) = (self.endpoint.cluster, &*self.endpoint.name);
                        log_event(|| {
                            tracing::warn!(%cluster, member, %error, "cannot accept connections");
                        });
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        // The tasks end by themselves. Dropping them could deadlock: see `ConnectionLimit`.
        std::future::pending::<()>().await;
    }

    async fn wait_for_halt(&self) {
        // This fails only if `self.has_halted` is dropped.
        let _ = self.has_halted.subscribe().wait_for(|has_halted| *has_halted).await;
    }

    /// Finds out which node has connected. Rejects the connection if it is not of this cluster.
    async fn identify(
        &self,
        socket: TcpStream,
        remote: SocketAddr,
    ) -> Option<IdentifiedConnection> {
        match timeout(HANDSHAKE_TIMEOUT, self.handshake(socket)).await {
            Ok(Ok(connection)) => return connection,
            Ok(Err((HandshakeFailure { reason, is_repeated, is_sent }, connection))) => {
                if is_repeated {
                    self.endpoint.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
                } else if !is_disconnect(&reason) {
                    // Port scanners and health checks only connect and disconnect.
                    self.reject(remote, &reason.to_string());
                }
                close(connection, is_sent.then_some(&reason)).await;
            }
            Err(_) => self.reject(remote, "the other side has not identified itself in time"),
        }
        None
    }

    /// Returns `None` if the other side has only requested its invitation.
    async fn handshake(
        &self,
        socket: TcpStream,
    ) -> Result<Option<IdentifiedConnection>, RejectedConnection> {
        // Without this option, small envelopes wait for others.
        let _ = socket.set_nodelay(true);
        let (connection, certificate): (Box<dyn Connection>, _) = match &self.endpoint.tls {
            None => (Box::new(socket), None),
            Some(Tls(tls)) => match tls.accept(socket).await {
                Ok((stream, certificate)) => (Box::new(stream), certificate),
                Err((reason, socket)) => {
                    let failure = HandshakeFailure { is_sent: false, ..reason.into() };
                    return Err((failure, Box::new(socket)));
                }
            },
        };
        let (input, mut writer) = split(connection);
        let mut reader = FrameReader::new(input, MAX_HANDSHAKE_BYTES);
        match self.receive_hello(&mut reader, &mut writer, certificate.as_ref()).await {
            Ok(sender) => {
                reader.max_frame_bytes = self.endpoint.max_message_bytes;
                Ok(sender.map(|sender| IdentifiedConnection {
                    sender,
                    reader,
                    writer,
                    certificate,
                }))
            }
            Err(reason) => Err((reason, reader.into_input().unsplit(writer))),
        }
    }

    /// Returns the node that has connected, or responds to its request for an invitation.
    async fn receive_hello(
        &self,
        reader: &mut Reader,
        writer: &mut Writer,
        certificate: Option<&PeerCertificate>,
    ) -> Result<Option<CheckedSender>, HandshakeFailure> {
        if self.endpoint.tls.is_some() {
            // The other side waits for this. If it sent the hello at once, it could miss the alert
            // that its certificate is invalid.
            write_frame(writer, &[]).await?;
            writer.flush().await?;
        }
        let first = reader.next().await?;
        if first == INVITATION_REQUEST {
            send_invitation(&self.endpoint, reader, writer, certificate).await?;
            return Ok(None);
        }
        let sender = self.check(Hello::decode(&first)?, certificate).await?;
        if sender.hello.to != sender.own_id {
            let text = self.describe_wrong_receiver(&sender.hello, sender.own_id);
            let text = truncate(&text, MAX_HANDSHAKE_BYTES - OTHER_RECEIVER.len());
            write_frame(writer, &[OTHER_RECEIVER, text].concat()).await?;
        }
        Ok(Some(sender))
    }

    /// Checks the sender of `hello`. Fails with the reason for a rejection.
    async fn check(
        &self,
        hello: Hello,
        certificate: Option<&PeerCertificate>,
    ) -> Result<CheckedSender, HandshakeFailure> {
        let endpoint = &self.endpoint;
        let denied = |reason: String| io::Error::new(io::ErrorKind::PermissionDenied, reason);
        let rejected = |reason: String| Err(denied(reason).into());
        if hello.cluster != endpoint.cluster {
            return rejected(format!(
                "member {} is in cluster {}, and this member is in cluster {}: compare \
                 initial_cluster, cluster_token and initial_backup",
                hello.from, hello.cluster, endpoint.cluster
            ));
        }
        let mut peers = endpoint.peers.subscribe();
        let peers = peers.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        let peers = peers.as_ref().ok_or_else(|| io::Error::other("the members are unknown"))?;
        // A node that has lost its data knows only former ids, and greets them on the urgent lane.
        if hello.to != peers.own_id && hello.lane == Lane::Bulk {
            let reason = denied(self.describe_wrong_receiver(&hello, peers.own_id));
            let is_repeated = !self.is_new_receiver(hello.to);
            return Err(HandshakeFailure { is_repeated, ..reason.into() });
        }
        // This member is not in its own list, but it is not a stranger either.
        if hello.from == peers.own_id {
            return rejected(format!("the other side has the id of this member: {}", hello.from));
        }
        let known = peers.known.get(&hello.from);
        if let Some((known, certificate)) = known.zip(certificate)
            && !certificate.contains_any(names_of(&known.peer))
        {
            return rejected(format!(
                "the certificate contains neither the name {:?} nor the address {:?} of the member \
                 (a name counts only if it is a valid DNS name): {CREATE_CERTIFICATE}",
                known.peer.name, known.peer.address
            ));
        }
        Ok(CheckedSender { hello, own_id: peers.own_id, known: known.cloned() })
    }

    fn describe_wrong_receiver(&self, hello: &Hello, own_id: NodeId) -> String {
        format!(
            "member {} wants to reach member {}, and this is member {own_id} ({}): check the \
             addresses, unless one of the two replaces the other",
            hello.from, hello.to, self.endpoint.name
        )
    }

    /// Remembers a wrong receiver, and returns whether it was unknown.
    ///
    /// While this member replaces another one at the same address, all members ask for the old id
    /// several times a second.
    fn is_new_receiver(&self, id: NodeId) -> bool {
        let mut receivers = self.wrong_receivers.lock();
        if receivers.contains(&id) {
            return false;
        }
        receivers.truncate(MAX_WRONG_RECEIVERS - 1);
        receivers.push_front(id);
        true
    }

    /// Delivers the envelopes of a node until the connection ends.
    ///
    /// This also ends if the check of the sender no longer applies, so that it is checked again
    /// when it reconnects, and if a member opens another connection for the same lane.
    async fn serve(&self, connection: IdentifiedConnection, remote: SocketAddr) {
        let IdentifiedConnection { sender, mut reader, mut writer, certificate } = connection;
        let (current, replaced) = oneshot::channel();
        if let Some(known) = sender.known.as_ref().filter(|_| sender.own_id == sender.hello.to) {
            // A member uses one connection for each lane, so it has lost the previous one.
            known.accepted.lock().insert(sender.hello.lane, current);
            known.has_connected.send_replace(Some(remote.ip().to_canonical()));
        } else {
            let oldest = self.unlisted.lock().add(remote, current);
            if let Some(oldest) = oldest {
                self.reject(oldest, "too many connections of nodes that are not members");
            }
        }
        let name = sender.known.as_ref().map_or("", |known| &known.peer.name);
        let counters = self.endpoint.counters.lane(name, sender.hello.lane);
        let pings = PendingPings::default();
        let deliver = async {
            loop {
                let envelope = reader.next().await?;
                // One read can contain many envelopes, and each of them can change the members.
                if !sender.is_current(self.endpoint.peers.borrow().as_ref()) {
                    return Ok(());
                }
                if envelope.is_empty() {
                    // In the bulk lane, a pong can wait for the chunks of a snapshot.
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
            error = wait_for_distrust(certificate) => {
                return self.reject(remote, &error.to_string());
            }
            () = self.endpoint.wait_for_change_of(&sender) => return,
            () = self.wait_for_halt() => return,
            _ = replaced => return,
        };
        if let Err(error) = ended
            && error.kind() == io::ErrorKind::InvalidData
        {
            self.reject(remote, &error.to_string());
            close(reader.into_input().unsplit(writer), Some(&error)).await;
        }
    }

    /// Counts a rejected connection, and logs it unless there were too many recently.
    fn reject(&self, remote: SocketAddr, reason: &str) {
        self.endpoint.counters.rejected_connections.fetch_add(1, Ordering::Relaxed);
        if self.rejection_log.allows_event() {
            let (cluster, member) = (self.endpoint.cluster, &*self.endpoint.name);
            log_event(|| {
                tracing::warn!(%cluster, member, %remote, %reason, "rejected a connection");
            });
        }
    }
}

/// Returns whether the other side has closed the connection without an error.
fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}

/// Closes a connection. First tells the other side the reason, so that its log contains it too.
async fn close(mut connection: Box<dyn Connection>, reason: Option<&io::Error>) {
    let closed = async {
        if let Some(reason) = reason.map(ToString::to_string) {
            write_frame(&mut connection, truncate(&reason, MAX_HANDSHAKE_BYTES)).await?;
        }
        connection.shutdown().await?;
        // If there were unread data, the operating system would discard what was sent last.
        copy(&mut connection, &mut sink()).await
    };
    // If this fails, the other side sees only a closed connection.
    let _ = timeout(HANDSHAKE_TIMEOUT, closed).await;
}

fn truncate(text: &str, max_bytes: usize) -> &[u8] {
    &text.as_bytes()[..text.len().min(max_bytes)]
}
