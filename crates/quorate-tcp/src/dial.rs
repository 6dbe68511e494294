//! The steps that open a connection to another node. Each error names its step.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quorate::Peer;
use tokio::io::{AsyncWriteExt, split};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::codec::{ABSENT_RECEIVER, Hello, MAX_HANDSHAKE_BYTES, OTHER_RECEIVER};
use crate::frames::{Connection, FrameReader, Reader, Writer, write_frame};
use crate::socket::{Socket, SocketTarget, connect_tcp};
use crate::tls::{PeerCertificate, Tls, names_of};

/// The time limit for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for each step after the socket is connected, such as the TLS handshake.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// An outgoing connection on which both sides have accepted the certificates.
pub(crate) struct DialedConnection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    pub(crate) certificate: Option<PeerCertificate>,
}

/// Which node an outgoing connection expects, and so which certificates it accepts.
#[derive(Clone, Copy)]
pub(crate) enum ExpectedNode<'a> {
    Member(&'a Peer),
    /// Any node with a trusted certificate. `host` is sent as the TLS server name, which proxies
    /// may need.
    Any {
        host: &'a str,
    },
}

/// Connects to a member, and sends it the hello.
///
/// If a node with a different id accepts the connection, the call fails, but stores the open
/// connection in `other_receiver`.
pub(crate) async fn greet(
    target: &SocketTarget,
    tls: Option<&Tls>,
    peer: &Peer,
    hello: Hello,
    other_receiver: &mut Option<DialedConnection>,
) -> io::Result<DialedConnection> {
    let socket = connect_target(target).await?;
    let mut connection = authenticate(socket, target, ExpectedNode::Member(peer), tls).await?;
    let exchange = async {
        write_frame(&mut connection.writer, &hello.encode()).await?;
        connection.writer.flush().await?;
        let response = connection.reader.next().await?;
        let Err(error) = check_accepted(&response) else { return Ok(connection) };
        if response.starts_with(OTHER_RECEIVER) {
            check_accepted(&connection.reader.next().await?)?;
            *other_receiver = Some(connection);
        }
        Err(error)
    };
    run_step("hello to", target, exchange).await
}

pub(crate) async fn connect_target(address: &SocketTarget) -> io::Result<Socket> {
    limit_step("connecting to", address, CONNECT_TIMEOUT, address.connect()).await
}

/// Authenticates a node, and waits until it has accepted this node's certificate.
pub(crate) async fn authenticate(
    socket: Socket,
    address: &SocketTarget,
    expected: ExpectedNode<'_>,
    tls: Option<&Tls>,
) -> io::Result<DialedConnection> {
    let open = |connection: Box<dyn Connection>, certificate| {
        let (input, writer) = split(connection);
        DialedConnection {
            reader: FrameReader::new(input, MAX_HANDSHAKE_BYTES),
            writer,
            certificate,
        }
    };
    let Some(Tls(tls)) = tls else { return Ok(open(Box::new(socket), None)) };
    let handshake = async {
        let (stream, certificate) = match expected {
            ExpectedNode::Member(peer) => {
                tls.connect(&names_of(peer).collect::<Vec<_>>(), socket).await?
            }
            ExpectedNode::Any { host } => tls.connect_to_any(host, socket).await?,
        };
        let mut connection = open(Box::new(stream), certificate);
        check_accepted(&connection.reader.next().await.map_err(|error| tls.explain(error))?)?;
        Ok(connection)
    };
    run_step("TLS handshake with", address, handshake).await
}

pub(crate) async fn connect_socket(address: SocketAddr) -> io::Result<TcpStream> {
    limit_step("connecting to", address, CONNECT_TIMEOUT, connect_tcp(address)).await
}

/// Runs a step after the connection is open. Its error begins with `name` and `address`.
pub(crate) async fn run_step<T>(
    name: &str,
    address: &SocketTarget,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    limit_step(name, address, STEP_TIMEOUT, step).await
}

async fn limit_step<T>(
    name: &str,
    address: impl Display,
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let error = match timeout(limit, step).await {
        Ok(Ok(result)) => return Ok(result),
        Ok(Err(error)) if error.kind() != io::ErrorKind::TimedOut => error,
        _ => io::Error::new(io::ErrorKind::TimedOut, format!("no response within {limit:?}")),
    };
    Err(io::Error::new(error.kind(), format!("{name} {address}: {error}")))
}

/// Checks a frame from the receiving node. An empty frame means acceptance; any other frame holds a
/// rejection reason, which is returned as an error.
pub(crate) fn check_accepted(frame: &Bytes) -> io::Result<()> {
    if frame.is_empty() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(frame).replace(char::is_control, " ");
    let is_absent = frame.starts_with(ABSENT_RECEIVER) || frame.starts_with(OTHER_RECEIVER);
    let kind = if is_absent { io::ErrorKind::NotFound } else { io::ErrorKind::PermissionDenied };
    Err(io::Error::new(kind, reason.trim_start()))
}

/// Returns whether an attempt has shown that no process listens at the address.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Returns whether one node has rejected the other, which an operator must resolve.
///
/// A firewall rule can count as a rejection too, because the system reports it as
/// `PermissionDenied`.
pub(crate) fn is_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)
}
