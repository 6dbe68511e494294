//! The steps that open a connection to another member. Each error names its step.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quorate::Peer;
use tokio::io::split;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::codec::MAX_HANDSHAKE_BYTES;
use crate::frames::{Connection, FrameReader, Reader, Writer};
use crate::tls::{PeerCertificate, Tls, names_of};

/// The time limit for connecting to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for each later step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// An outgoing connection on which both sides have accepted the certificates.
pub(crate) struct DialedConnection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    pub(crate) certificate: Option<PeerCertificate>,
}

/// Connects to `peer`, authenticates it, and waits until it has accepted this member's certificate.
pub(crate) async fn dial(
    address: SocketAddr,
    peer: &Peer,
    tls: Option<&Tls>,
) -> io::Result<DialedConnection> {
    let socket = connect_socket(address).await?;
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
        let (stream, certificate) =
            tls.connect(&names_of(peer).collect::<Vec<_>>(), socket).await?;
        let mut connection = open(Box::new(stream), certificate);
        check_accepted(&connection.reader.next().await.map_err(|error| tls.explain(error))?)?;
        Ok(connection)
    };
    run_step("TLS handshake with", address, handshake).await
}

pub(crate) async fn connect_socket(address: SocketAddr) -> io::Result<TcpStream> {
    let connect = async {
        let socket = TcpStream::connect(address).await?;
        // If no process listens on a local port, the system may choose the same port for the
        // outgoing end, which connects the socket to itself.
        if socket.local_addr()? == address {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        socket.set_nodelay(true)?;
        Ok(socket)
    };
    limit_step("connecting to", address, CONNECT_TIMEOUT, connect).await
}

/// Runs a step after the connection is open. Its error begins with `name` and `address`.
pub(crate) async fn run_step<T>(
    name: &str,
    address: SocketAddr,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    limit_step(name, address, STEP_TIMEOUT, step).await
}

async fn limit_step<T>(
    name: &str,
    address: SocketAddr,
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

/// Returns an error if the other member has sent the reason for a rejection.
pub(crate) fn check_accepted(frame: &Bytes) -> io::Result<()> {
    if frame.is_empty() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(frame).replace(char::is_control, " ");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason.trim_start()))
}
