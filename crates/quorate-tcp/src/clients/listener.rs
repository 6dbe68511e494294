//! The side of a member: binds the port for clients, and returns its handle.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::{fmt, io};

use quorate::{Access, Node};
use tokio::net::{TcpListener, TcpSocket};

use super::admission::open_file_limit;
use super::port::{AccessPolicy, ClientPort};
#[cfg(feature = "metrics")]
use crate::metrics_publisher::ClientMetricsPublisher;
use crate::runtime::ChosenRuntime;
use crate::scoped_task::ScopedTask;
use crate::socket::SocketListener;
use crate::tls::{ClientPortTls, TlsContext};

/// The listen backlog: how many connections the operating system queues. It is large because all
/// clients of a failed member arrive together, and a client that finds the queue full retries only
/// after a second.
const BACKLOG: u32 = 4_096;

/// Lets [clients](crate::connect) use the store of `node`, until the result is dropped.
///
/// `address` must have another port than the transport. `access` receives the name of each client
/// that connects, and returns what that client may do, or `None` to refuse it. It must not block,
/// and should be the same on all members. The name is the common name in the certificate of the
/// client, or else its first DNS name or IP address. Several clients can have the same name. They
/// can then end each other's sessions.
///
/// The port starts two threads, unless [`with_runtime`](crate::with_runtime) passes it a runtime.
/// It closes when the node stops.
///
/// A TLS handshake may take 5 seconds. Up to 2,048 handshakes can be pending, or a quarter of the
/// limit of open files if that is less. A further one displaces the oldest handshake of the IP
/// address that has the most.
///
/// ```no_run
/// use quorate::{Access, KeyRange};
///
/// # fn example(node: quorate::Node, tls: quorate_tcp::Tls) -> std::io::Result<()> {
/// // `tls` is a clone of the one that the transport uses.
/// let tls = tls.for_clients("tls/clients-ca.pem")?;
/// let listener = quorate_tcp::serve_clients(&node, "0.0.0.0:7001", tls, |name| {
///     let access = Access::none().read(KeyRange::prefix("config/"));
///     (name == "worker").then(|| access.read_write(KeyRange::prefix("jobs/")))
/// })?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// If the port cannot be bound, or if the threads cannot be started.
pub fn serve_clients(
    node: &Node,
    address: impl ToSocketAddrs,
    tls: ClientPortTls,
    access: impl Fn(&str) -> Option<Access> + Send + Sync + 'static,
) -> io::Result<ClientListener> {
    ClientListener::new(node, address, Some(tls.context), Box::new(access), open_file_limit())
}

/// Lets clients use the store of `node` without encryption and without authentication.
///
/// **Every program that can reach the port has `access`.** All clients have the name `anonymous`.
/// Apart from this, it works like [`serve_clients`].
///
/// ```no_run
/// # fn example(node: quorate::Node) -> std::io::Result<()> {
/// let access = quorate::Access::all();
/// let listener = quorate_tcp::serve_clients_without_tls(&node, "127.0.0.1:7001", access)?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// The errors of [`serve_clients`].
pub fn serve_clients_without_tls(
    node: &Node,
    address: impl ToSocketAddrs,
    access: Access,
) -> io::Result<ClientListener> {
    let access: AccessPolicy = Box::new(move |_| Some(access.clone()));
    ClientListener::new(node, address, None, access, open_file_limit())
}

/// The port at which a member serves clients, created by [`serve_clients`].
///
/// Dropping it closes the port and all its connections. The clients continue at other members.
///
/// ```no_run
/// # fn example(listener: quorate_tcp::ClientListener) {
/// // The function `access` now returns another result for this name.
/// listener.close_connections(|name| name == "worker");
/// # }
/// ```
#[must_use = "if unused, the port is closed immediately"]
pub struct ClientListener {
    pub(crate) port: Arc<ClientPort>,
    /// The port's tasks. The drop order matters: the first task closes the sockets, the last task
    /// publishes the final metrics, and only then may `_runtime` be dropped.
    _tasks: Vec<ScopedTask>,
    _runtime: ChosenRuntime,
}

impl ClientListener {
    /// Binds the port. `open_files` is the number of files that the process may open.
    pub(crate) fn new(
        node: &Node,
        address: impl ToSocketAddrs,
        tls: Option<TlsContext>,
        access: AccessPolicy,
        open_files: usize,
    ) -> io::Result<Self> {
        let runtime = ChosenRuntime::new()?;
        let handle = runtime.handle.clone();
        let _context = handle.enter();
        let listener = SocketListener::Tcp(bind(address)?);
        let address = listener.local_addr()?;
        let port =
            Arc::new(ClientPort::new(node, &handle, address, tls.clone(), access, open_files));
        let accept = Arc::clone(&port).accept(listener, node.halted());
        let mut tasks = vec![ScopedTask::spawn(&handle, accept)];
        let monitor = tls.map(|tls| tls.monitor_with_alarms(node.alarm_source()));
        if let Some(monitor) = monitor {
            tasks.push(ScopedTask::spawn(&handle, monitor));
        }
        #[cfg(feature = "metrics")]
        tasks.push(ScopedTask::spawn(&handle, ClientMetricsPublisher::new(&port).run()));
        Ok(Self { port, _tasks: tasks, _runtime: runtime })
    }

    /// Closes the connections of the clients for whose names `is_selected` returns true.
    ///
    /// A connection keeps the access that it had at its start, so call this on each member after a
    /// change. The clients connect again, and keep their sessions if they still have access.
    /// Requests that the member has already received can still take effect.
    pub fn close_connections(&self, is_selected: impl FnMut(&str) -> bool) {
        self.port.admission.close(is_selected);
    }

    /// Limits the connections of all clients together. The default is 4,096.
    ///
    /// Clients also never get more than half of the files that the process could open when the port
    /// was bound (`ulimit -n`). One name gets at most seven eighths of what the others leave. The
    /// member closes a further connection and logs why, and its client tries the next member. A
    /// lower limit closes no open connection.
    pub fn set_max_connections(&self, max_connections: usize) {
        self.port.admission.set_max_connections(max_connections);
    }

    /// Returns the number of connected clients.
    pub fn connections(&self) -> usize {
        self.port.connections()
    }

    /// Returns the bound address. If the port was 0, it has the one that the system chose.
    pub fn local_addr(&self) -> SocketAddr {
        self.port.address
    }
}

impl fmt::Debug for ClientListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientListener")
            .field("address", &self.local_addr())
            .finish_non_exhaustive()
    }
}

/// Binds the first address that works, like [`std::net::TcpListener`], but with a longer backlog.
pub(crate) fn bind(addresses: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let listen = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Set `SO_REUSEADDR` only on Unix. On Windows, it would let another process take the port.
        socket.set_reuseaddr(cfg!(unix))?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in addresses.to_socket_addrs()? {
        match listen(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}
