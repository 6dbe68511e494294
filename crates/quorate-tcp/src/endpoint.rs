//! What all connections of a member share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::alarm::AlarmSource;
use quorate::{ClusterId, ErrorKind, Inbox, Lane, NodeId, Peer};
use tokio::sync::{oneshot, watch};

use crate::address::{AddressPart, parts};
use crate::codec::{Hello, SearchHello};
use crate::counters::Counters;
use crate::logging::LoggedReasons;
use crate::resolver::{HostResolver, NameLookup, ResolvedHost, system_lookup};
use crate::socket::SocketTarget;
use crate::tls::Tls;

/// The part of the node's interface that the transport uses. Tests substitute their own
/// implementation.
pub(crate) trait NodeInbox: Send + Sync {
    fn id(&self) -> NodeId;

    fn cluster(&self) -> ClusterId;

    fn address(&self) -> String;

    fn alarm_source(&self) -> AlarmSource;

    /// Returns false if the node has halted.
    fn deliver(&self, from: NodeId, envelope: Bytes) -> bool;

    fn report_unreachable(&self, peer: NodeId);

    fn report_gone(&self, peer: NodeId, ended_at: Instant);

    fn deliver_from(&self, sender: &SearchHello, message: Bytes) -> quorate::Result<()>;

    fn report_nodes(&self, address: &str, nodes: usize);

    fn report_rejection(&self, address: &str, reason: &str);
}

impl NodeInbox for Inbox {
    fn id(&self) -> NodeId {
        Self::id(self)
    }

    fn cluster(&self) -> ClusterId {
        Self::cluster(self)
    }

    fn address(&self) -> String {
        Self::address(self)
    }

    fn alarm_source(&self) -> AlarmSource {
        Self::alarm_source(self)
    }

    fn deliver(&self, from: NodeId, envelope: Bytes) -> bool {
        // Only a halt matters here. If the node rejects an envelope for another reason, it counts
        // that itself.
        !Self::deliver(self, from, envelope).is_err_and(|error| error.kind() == ErrorKind::Halted)
    }

    fn report_unreachable(&self, peer: NodeId) {
        Self::report_unreachable(self, peer);
    }

    fn report_gone(&self, peer: NodeId, ended_at: Instant) {
        Self::report_gone(self, peer, ended_at);
    }

    fn deliver_from(&self, sender: &SearchHello, message: Bytes) -> quorate::Result<()> {
        Self::deliver_from(self, &sender.name, &sender.address, message)
    }

    fn report_nodes(&self, address: &str, nodes: usize) {
        Self::report_nodes(self, address, nodes);
    }

    fn report_rejection(&self, address: &str, reason: &str) {
        Self::report_rejection(self, address, reason);
    }
}

/// Another member, and what its connections share.
#[derive(Debug)]
pub(crate) struct KnownPeer {
    pub(crate) peer: Peer,
    /// One resolver for each comma-separated entry of the member's address.
    pub(crate) hosts: Vec<Arc<HostResolver>>,
    pub(crate) outage: Mutex<PeerOutage>,
    /// A handle to each lane's current incoming connection. Dropping the `Sender` ends that
    /// connection.
    pub(crate) accepted: Mutex<BTreeMap<Lane, oneshot::Sender<()>>>,
    /// The IP address from which the member last connected. Every new incoming connection notifies
    /// the subscribers, because it shows that the member is running.
    pub(crate) has_connected: watch::Sender<Option<IpAddr>>,
}

impl KnownPeer {
    pub(crate) fn new(peer: Peer, lookup: &NameLookup) -> Self {
        let resolver = |host| Arc::new(HostResolver::with_lookup(host, Arc::clone(lookup)));
        let hosts = parts(&peer.address).map(|part| resolver(part.location)).collect();
        let outage = Mutex::default();
        let accepted = Mutex::default();
        Self { peer, hosts, outage, accepted, has_connected: watch::Sender::new(None) }
    }

    /// Returns whether the urgent connection from the member is open.
    pub(crate) fn is_connected(&self) -> bool {
        self.accepted.lock().get(&Lane::Urgent).is_some_and(|sender| !sender.is_closed())
    }

    /// Returns the entries of the address, each with its resolver.
    pub(crate) fn parts(&self) -> Vec<(AddressPart<'_>, &HostResolver)> {
        parts(&self.peer.address).zip(self.hosts.iter().map(Arc::as_ref)).collect()
    }

    /// Resolves `part`, one entry of the member's address. If the lookup fails or is slow, adds the
    /// IP address from which the member last connected.
    ///
    /// That fallback is the only address that this node knows if it restarted while the name server
    /// was down.
    pub(crate) async fn targets(
        &self,
        part: AddressPart<'_>,
        host: &HostResolver,
    ) -> Vec<SocketTarget> {
        if part.is_unix() {
            return vec![SocketTarget::Unix(part.location.to_owned())];
        }
        let ResolvedHost { mut addresses, is_stale } = host.resolve().await;
        let port = host.host().rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let source = self.has_connected.borrow().zip(port).map(SocketAddr::from);
        if let Some(source) = source.filter(|source| is_stale && !addresses.contains(source)) {
            addresses.push(source);
        }
        addresses.into_iter().map(SocketTarget::Tcp).collect()
    }
}

/// The lanes that cannot reach a member, and the reasons that were logged since the first failure.
#[derive(Debug, Default)]
pub(crate) struct PeerOutage {
    pub(crate) lanes: BTreeSet<Lane>,
    pub(crate) logged: LoggedReasons,
}

/// The ids with which this node introduces itself. They change when it creates or joins a cluster,
/// or replaces its corrupt data (heals).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnIds {
    /// 0 while the node knows no cluster.
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
}

/// The members, as the node has last announced them.
#[derive(Debug)]
pub(crate) struct PeerTable {
    /// This node's own ids. If they change, all entries of `known` are replaced.
    pub(crate) own: OwnIds,
    /// The other members. An entry is replaced if the name or the address of its member changes.
    pub(crate) known: BTreeMap<NodeId, Arc<KnownPeer>>,
}

/// The sender of an incoming connection, and the member list entry against which it was checked.
pub(crate) struct CheckedSender {
    pub(crate) hello: Hello,
    /// The ids of this member at the time of the check.
    pub(crate) own: OwnIds,
    /// `None` if the sender was not in the list of the members.
    pub(crate) known: Option<Arc<KnownPeer>>,
}

impl CheckedSender {
    /// Returns whether the sender's check is still valid: neither this node's ids nor the sender's
    /// entry in `peers` have changed since.
    pub(crate) fn is_current(&self, peers: Option<&PeerTable>) -> bool {
        peers.is_some_and(|peers| {
            let current = peers.known.get(&self.hello.from).map(Arc::as_ptr);
            peers.own == self.own && current == self.known.as_ref().map(Arc::as_ptr)
        })
    }
}

pub(crate) struct Endpoint {
    pub(crate) name: String,
    pub(crate) max_message_bytes: usize,
    pub(crate) max_queue_bytes: usize,
    pub(crate) inbox: Box<dyn NodeInbox>,
    pub(crate) lookup: NameLookup,
    pub(crate) tls: Option<Tls>,
    /// Whether connections to `http` and `unix` URLs use plain text even if `tls` is set.
    pub(crate) allows_plain: bool,
    /// `None` until the node has announced the members.
    pub(crate) peers: watch::Sender<Option<PeerTable>>,
    pub(crate) counters: Counters,
}

impl Endpoint {
    pub(crate) fn new(inbox: Inbox, tls: Option<Tls>) -> Self {
        Self {
            name: inbox.name().to_owned(),
            max_message_bytes: inbox.max_message_bytes(),
            max_queue_bytes: inbox.max_queue_bytes(),
            inbox: Box::new(inbox),
            lookup: system_lookup(),
            tls,
            allows_plain: false,
            peers: watch::Sender::new(None),
            counters: Counters::default(),
        }
    }

    /// Returns this node's current cluster id and node id. They are read separately, so they are
    /// only certain to match while the node is calling the transport.
    pub(crate) fn own_ids(&self) -> OwnIds {
        OwnIds { cluster: self.inbox.cluster(), node: self.inbox.id() }
    }

    /// Waits until the sender has joined or left the cluster, or has another name or address, or
    /// until this member has another id or cluster.
    pub(crate) async fn wait_for_change_of(&self, sender: &CheckedSender) {
        // This fails only if `self.peers` is dropped.
        let _ = self.peers.subscribe().wait_for(|peers| !sender.is_current(peers.as_ref())).await;
    }
}
