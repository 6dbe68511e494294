//! The transport, which owns the port and the connections.
//!
//! The transport is a crate and not a feature of the library, so that other users have neither
//! tokio nor a TLS library in their lock files and audits. It uses tokio, because with TLS a thread
//! cannot wait for received data and for data to send at the same time. QUIC has lanes and TLS in
//! one connection, but some networks block UDP.
//!
//! A connection carries envelopes in one direction. Two members that connect to each other at the
//! same time therefore need no rule for which connection to keep. Dropping the transport closes its
//! sockets without waiting for the runtime, so a member can open again at once.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate::{Inbox, Lane, NodeId, Peer, Transport};

use crate::endpoint::{Endpoint, KnownPeer, OwnIds, PeerTable};
use crate::incoming::Incoming;
#[cfg(feature = "metrics")]
use crate::metrics_publisher::MetricsPublisher;
use crate::outgoing::Outgoing;
use crate::queue::{QueueSender, queue};
use crate::runtime::{ChosenRuntime, with_runtime};
use crate::scoped_task::ScopedTask;
use crate::search::{MAX_SEARCH_MESSAGES, SearchSender};
use crate::socket::SocketListener;
use crate::tls::{CertificateHolder, Tls};

/// The capacities of the two send queues for each member. The urgent lane carries only small
/// envelopes. The bulk lane holds all that a node may send before it waits for replies, which is 64
/// MiB by default. A budget for the memory lowers only the capacity of the bulk lane.
const URGENT_QUEUE_BYTES: usize = 1 << 20;
const BULK_QUEUE_BYTES: usize = 72 << 20;

/// A transport over TCP, with mutual TLS.
///
/// Pass it to [`Node::open`](quorate::Node::open). The crate documentation has an example. Dropping
/// it, which the node does when it is closed, closes all connections and the port.
pub struct TcpTransport {
    address: SocketAddr,
    tls: Option<Tls>,
    /// See [`Endpoint::allows_plain`].
    allows_plain: bool,
    /// The bound listeners. `start_endpoint` takes them when the node starts the transport.
    listeners: Mutex<Vec<PeerListener>>,
    started: OnceLock<StartedTransport>,
    /// The runtime of the transport's tasks. This field is dropped last, because the sockets must
    /// be closed before the runtime ends.
    runtime: ChosenRuntime,
}

struct StartedTransport {
    endpoint: Arc<Endpoint>,
    links: RwLock<HashMap<NodeId, PeerLink>>,
    search: Arc<SearchSender>,
    /// One task for each search message (a probe or an answer) that is still being sent.
    search_tasks: Mutex<Vec<ScopedTask>>,
    _accept: Vec<ScopedTask>,
    _certificates: Option<ScopedTask>,
    /// The task that publishes the metrics. This field is dropped last, so that the final metrics
    /// show all connections as closed.
    #[cfg(feature = "metrics")]
    _metrics: ScopedTask,
}

/// The send queues for one member, and the tasks that write their envelopes to the network.
struct PeerLink {
    own: OwnIds,
    known: Arc<KnownPeer>,
    urgent: QueueSender,
    bulk: QueueSender,
    _tasks: [ScopedTask; 2],
}

impl TcpTransport {
    /// Binds a port for the connections of the other members.
    ///
    /// `address` is usually `0.0.0.0` or `[::]` with the port from the address of this member.
    /// Other members can connect as soon as the node is open.
    ///
    /// The transport starts two threads, unless [`with_runtime`] passes it a runtime.
    ///
    /// ```no_run
    /// use quorate_tcp::{TcpTransport, Tls};
    ///
    /// # fn main() -> std::io::Result<()> {
    /// let tls = Tls::from_pem_files("tls/ca.pem", "tls/a.pem", "tls/a.key")?;
    /// let transport = TcpTransport::bind("0.0.0.0:7000", tls)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If the port cannot be bound, if the threads cannot be started, or if `tls` has the
    /// [credentials](Tls::from_credentials) of a client.
    pub fn bind(address: impl ToSocketAddrs, tls: Tls) -> io::Result<Self> {
        tls.0.check_user(CertificateHolder::Member)?;
        Self::new(address, Some(tls))
    }

    /// Binds a port for connections without encryption and without authentication.
    ///
    /// **Every program that can reach the port can change all data.** Use this only for trials on
    /// one machine, and in networks that encrypt and authenticate all connections themselves, such
    /// as a VPN. Apart from this, it works like [`bind`](Self::bind).
    ///
    /// ```
    /// # fn main() -> std::io::Result<()> {
    /// let transport = quorate_tcp::TcpTransport::bind_without_tls("127.0.0.1:0")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`bind`](Self::bind).
    pub fn bind_without_tls(address: impl ToSocketAddrs) -> io::Result<Self> {
        Self::new(address, None)
    }

    fn new(address: impl ToSocketAddrs, tls: Option<Tls>) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let uses_tls = tls.is_some();
        Self::with_listeners(tls, || {
            let socket = SocketListener::Tcp(tokio::net::TcpListener::from_std(listener)?);
            Ok(vec![PeerListener { socket, uses_tls }])
        })
    }

    /// Creates a transport with the listeners that `listen` returns. `listen` is called in the
    /// context of the transport's runtime.
    fn with_listeners(
        tls: Option<Tls>,
        listen: impl FnOnce() -> io::Result<Vec<PeerListener>>,
    ) -> io::Result<Self> {
        let runtime = ChosenRuntime::new()?;
        let _context = runtime.handle.enter();
        let listeners = listen()?;
        let first = listeners.first().ok_or_else(|| io::Error::other("there is no listener"))?;
        Ok(Self {
            address: first.socket.local_addr()?,
            tls,
            allows_plain: false,
            listeners: Mutex::new(listeners),
            started: OnceLock::new(),
            runtime: runtime.clone(),
        })
    }

    /// Returns the address to which the transport is bound.
    ///
    /// If the port was 0, this has the port that the operating system chose.
    ///
    /// ```
    /// # fn main() -> std::io::Result<()> {
    /// let transport = quorate_tcp::TcpTransport::bind_without_tls("127.0.0.1:0")?;
    /// assert_ne!(transport.local_addr().port(), 0);
    /// # Ok(())
    /// # }
    /// ```
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Implements [`Transport::start`].
    pub(crate) fn start_endpoint(&self, endpoint: Endpoint) {
        let listeners = std::mem::take(&mut *self.listeners.lock());
        if listeners.is_empty() {
            return;
        }
        let endpoint = Arc::new(Endpoint { allows_plain: self.allows_plain, ..endpoint });
        let listens_with_tls = listeners.iter().any(|listener| listener.uses_tls);
        let incoming = Arc::new(Incoming::new(Arc::clone(&endpoint), listens_with_tls));
        let accept = |listener| {
            let task = Arc::clone(&incoming).accept(listener, self.runtime.handle.clone());
            ScopedTask::spawn(&self.runtime.handle, task)
        };
        #[cfg(feature = "metrics")]
        let metrics = MetricsPublisher::new(Arc::clone(&endpoint)).run();
        let monitor = endpoint
            .tls
            .clone()
            .map(|tls| tls.0.monitor_with_alarms(endpoint.inbox.alarm_source()));
        let started = StartedTransport {
            search: Arc::new(SearchSender::new(Arc::clone(&endpoint))),
            endpoint,
            links: RwLock::default(),
            search_tasks: Mutex::default(),
            _accept: listeners.into_iter().map(accept).collect(),
            _certificates: monitor.map(|monitor| ScopedTask::spawn(&self.runtime.handle, monitor)),
            #[cfg(feature = "metrics")]
            _metrics: ScopedTask::spawn(&self.runtime.handle, metrics),
        };
        // `set` cannot fail: later calls find `listeners` empty and return early.
        let _ = self.started.set(started);
    }

    #[cfg(test)]
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.started.get().unwrap().endpoint
    }

    fn connect_to(&self, endpoint: &Arc<Endpoint>, own: OwnIds, peer: &Peer) -> PeerLink {
        let known = Arc::new(KnownPeer::new(peer.clone(), &endpoint.lookup));
        let bulk_bytes =
            BULK_QUEUE_BYTES.max(endpoint.max_message_bytes * 4).min(endpoint.max_queue_bytes);
        let counters = |lane| endpoint.counters.lane(&peer.name, lane);
        let (urgent, urgent_receiver) = queue(URGENT_QUEUE_BYTES, &counters(Lane::Urgent));
        let (bulk, bulk_receiver) = queue(bulk_bytes, &counters(Lane::Bulk));
        let lanes = [(Lane::Urgent, urgent_receiver), (Lane::Bulk, bulk_receiver)];
        let tasks = lanes.map(|(lane, queue)| {
            let endpoint = Arc::clone(endpoint);
            let known = Arc::clone(&known);
            let outgoing = Outgoing { endpoint, own, known, lane, queue };
            ScopedTask::spawn(&self.runtime.handle, outgoing.run())
        });
        PeerLink { own, known, urgent, bulk, _tasks: tasks }
    }
}

impl Transport for TcpTransport {
    fn start(&self, inbox: Inbox) {
        self.start_endpoint(Endpoint::new(inbox, self.tls.clone()));
    }

    fn members_changed(&self, peers: &[Peer]) {
        let Some(StartedTransport { endpoint, links, .. }) = self.started.get() else { return };
        let own = endpoint.own_ids();
        let mut links = links.write();
        let mut previous = std::mem::take(&mut *links);
        let mut replaced = Vec::new();
        for peer in peers {
            let link = match previous.remove(&peer.id) {
                Some(link) if link.own == own && link.known.peer == *peer => link,
                changed => {
                    replaced.extend(changed);
                    self.connect_to(endpoint, own, peer)
                }
            };
            links.insert(peer.id, link);
        }
        let known: BTreeMap<_, _> =
            links.iter().map(|(id, link)| (*id, Arc::clone(&link.known))).collect();
        drop(links);
        endpoint.peers.send_replace(Some(PeerTable { own, known }));

        // Drop the old links only now, with no lock held. Dropping a link waits until its tasks'
        // current polls end, and such a poll may call the node, which may call back into this
        // transport. The wait ends, because the node never makes a poll wait for this call.
        // `ScopedTask` handles the case in which this thread is itself polling one of the tasks.
        drop(replaced);
        drop(previous);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        let Some(started) = self.started.get() else { return };
        if let Some(link) = started.links.read().get(&to) {
            match lane {
                Lane::Urgent => link.urgent.push(envelope),
                Lane::Bulk => link.bulk.push(envelope),
            }
        }
    }

    fn send_to(&self, address: &str, message: Bytes) {
        let Some(started) = self.started.get() else { return };
        let mut tasks = started.search_tasks.lock();
        tasks.retain(|task| !task.is_finished());
        if tasks.len() < MAX_SEARCH_MESSAGES {
            let send = Arc::clone(&started.search).send(address.to_owned(), message);
            tasks.push(ScopedTask::spawn(&self.runtime.handle, send));
        }
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport")
            .field("address", &self.address)
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}

/// A socket at which a member accepts the other members.
#[derive(Debug)]
pub struct PeerListener {
    /// It must belong to the runtime that calls [`mixed_transport`], which the transport then uses.
    pub socket: SocketListener,
    /// Whether all of its connections use TLS, or none.
    pub uses_tls: bool,
}

/// Creates a transport with several listeners, for which the scheme of each URL decides on TLS.
///
/// It connects to `http` and `unix` URLs in plain text. **While the address of a member has such a
/// URL, every program that can reach it can change all data.** A member that also listens with TLS
/// rejects plain text as soon as its address has no such URL.
///
/// # Errors
///
/// If there is no listener, or if a listener uses TLS and `tls` is `None`.
pub fn mixed_transport(listeners: Vec<PeerListener>, tls: Option<Tls>) -> io::Result<TcpTransport> {
    if tls.is_none() && listeners.iter().any(|listener| listener.uses_tls) {
        return Err(io::Error::other("a listener uses TLS, but there is no certificate"));
    }
    let create = || TcpTransport::with_listeners(tls, || Ok(listeners));
    let mut transport = with_runtime(&tokio::runtime::Handle::current(), create)?;
    transport.allows_plain = true;
    Ok(transport)
}
