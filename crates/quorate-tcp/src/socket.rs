//! Sockets that are either TCP or Unix sockets.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
#[cfg(unix)]
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
#[cfg(unix)]
use tokio::net::{UnixListener, UnixStream};

/// The placeholder address of either end of a Unix socket, for logs and connection limits. It
/// cannot clash with a TCP address, because no TCP connection has port 0.
#[cfg(unix)]
pub(crate) const UNIX_ADDRESS: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

/// A connection without TLS.
#[derive(Debug)]
pub enum Socket {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A connection within this machine.
    #[cfg(unix)]
    Unix(UnixStream),
}

/// Evaluates `$call` with `$stream` bound to the socket's TCP or Unix stream.
macro_rules! with_stream {
    ($socket:expr, $stream:ident => $call:expr) => {
        match $socket {
            Socket::Tcp($stream) => $call,
            #[cfg(unix)]
            Socket::Unix($stream) => $call,
        }
    };
}

impl Socket {
    /// Waits until a new connection has input or has ended.
    ///
    /// # Errors
    ///
    /// If the runtime shuts down.
    pub async fn readable(&self) -> io::Result<()> {
        with_stream!(self, stream => stream.readable().await)
    }

    /// Like [`readable`](Self::readable), but returns whether the other side has closed the socket.
    pub(crate) async fn has_ended(&self) -> bool {
        let ready = with_stream!(self, stream => stream.ready(Interest::READABLE).await);
        ready.map_or(true, tokio::io::Ready::is_read_closed)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), stream => Pin::new(stream).poll_read(cx, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        with_stream!(self.get_mut(), stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        with_stream!(self.get_mut(), stream => Pin::new(stream).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        with_stream!(self, stream => stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(cx))
    }
}

/// A socket that accepts connections.
#[derive(Debug)]
pub enum SocketListener {
    /// A TCP port.
    Tcp(TcpListener),
    /// A socket file.
    #[cfg(unix)]
    Unix(UnixListener),
}

impl SocketListener {
    /// Returns the next connection and its remote address, which is `127.0.0.1:0` for a file.
    ///
    /// # Errors
    ///
    /// The errors of the operating system, such as too many open files.
    pub async fn accept(&self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, mut remote) = listener.accept().await?;
                // Disable Nagle's algorithm, so that small messages are sent at once. This fails
                // only if the connection is already closed.
                let _ = stream.set_nodelay(true);
                // Convert to plain IPv4: a dual-stack socket reports IPv4 addresses in the form
                // `::ffff:10.0.0.1`.
                remote.set_ip(remote.ip().to_canonical());
                Ok((Socket::Tcp(stream), remote))
            }
            #[cfg(unix)]
            Self::Unix(listener) => Ok((Socket::Unix(listener.accept().await?.0), UNIX_ADDRESS)),
        }
    }

    /// Returns the bound address, which is `127.0.0.1:0` for a file.
    ///
    /// # Errors
    ///
    /// The errors of the operating system.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            #[cfg(unix)]
            Self::Unix(_) => Ok(UNIX_ADDRESS),
        }
    }
}

/// The other end of an outgoing connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SocketTarget {
    Tcp(SocketAddr),
    /// The path of a socket file.
    Unix(String),
}

impl SocketTarget {
    pub(crate) async fn connect(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(address) => connect_tcp(*address).await.map(Socket::Tcp),
            #[cfg(unix)]
            Self::Unix(path) => UnixStream::connect(path).await.map(Socket::Unix),
            #[cfg(not(unix))]
            Self::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl fmt::Display for SocketTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => path.fmt(f),
        }
    }
}

pub(crate) async fn connect_tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Treat a socket that is connected to itself as refused. This can happen if nothing listens on
    // a local port and the system picks that same port for the outgoing end.
    if stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}
