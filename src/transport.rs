//! The transport of messages between members, which the application implements.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;

use crate::base::alarm::{AlarmSource, AlarmSources};
use crate::base::ids::{ClusterId, NodeId};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::error::{Error, Result};

/// The priority of an envelope, which is a message from one member to another.
///
/// A transport keeps the lanes apart, for example with two sockets or two queues, so that a
/// heartbeat never waits for a megabyte of entries. Order within a lane improves performance but is
/// not required: the protocol tolerates lost, duplicate and reordered envelopes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Heartbeats, votes and read confirmations. They are small, and useless when they are late.
    Urgent,
    /// Log entries, their acknowledgements and snapshot chunks.
    Bulk,
}

/// A cluster member, as the transport sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Peer {
    /// The id that the node passes to [`Transport::send`].
    pub id: NodeId,
    /// The name of the member.
    pub name: String,
    /// The current address of the member. Only the transport interprets it.
    pub address: String,
}

impl Peer {
    /// Creates a member, to test a transport without a node.
    ///
    /// ```
    /// use quorate::{NodeId, Peer};
    ///
    /// let peer = Peer::new(NodeId::new(2), "b", "10.0.0.2:7000");
    /// assert_eq!(peer.name, "b");
    /// ```
    pub fn new(id: NodeId, name: impl Into<String>, address: impl Into<String>) -> Self {
        Self { id, name: name.into(), address: address.into() }
    }
}

/// A transport that moves envelopes between the members of a cluster.
///
/// Each [`Node`](crate::Node) gets one. Most services use the crate `quorate-tcp`. To use another
/// network, follow the [guide](crate::guides::your_own_transport), which names a complete example
/// and a test for these rules.
///
/// An envelope is an opaque byte string. It is not larger than the
/// [`max_message_bytes`](crate::Config::max_message_bytes) of its sender and of its receiver. The
/// receiving transport passes it to the [`Inbox`] of its node. Delivery is best effort: envelopes
/// may be lost, duplicated, delayed or reordered, and the cluster stays correct.
///
/// **A transport receives from [`Node::open`](crate::Node::open) until
/// [`Node::close`](crate::Node::close) returns.** The node needs its peers to become ready, to hand
/// over and to end its sessions. So if the envelopes arrive through a server of yours, start that
/// server before you wait for the node, and [stop it last](crate::guides::embedding#stop).
///
/// The close drops the transport after the last `send`. Implement `Drop` to close connections and
/// ports.
///
/// ```no_run
/// # use quorate::{Config, Result, Transport};
/// # fn example(config: Config, transport: impl Transport) -> Result<()> {
/// let node = quorate::Node::open(config, transport).wait()?;
/// # Ok(())
/// # }
/// ```
///
/// # Authentication
///
/// The node trusts the sender that its transport names, so envelopes must not be forged.
///
/// - Accept an id from the list of peers only from a node that has proved the name or the address
///   of that peer. Accept no id before the first list. A credential that all members share, and
///   no other program has, proves every name and needs no list.
/// - When the list changes, check the open connections again, and do not queue envelopes that were
///   accepted with the previous list.
/// - A node that looks for its cluster knows no ids, and uses [`send_to`](Self::send_to). **Every
///   node whose messages reach [`Inbox::deliver_from`] can become a member**, unless the
///   [autopilot](crate::Config::autopilot) is off.
///
/// # Members that were down
///
/// A member that was down has outdated knowledge. It catches up only if its messages pass:
///
/// - It does not know the members that have joined meanwhile. So deliver the envelopes of an
///   authenticated node even if its id is not in the list. The node checks such a sender itself.
/// - It can know a peer by an id that has been replaced. So deliver an urgent envelope even if it
///   was sent to another id at this address. Close such a connection soon, so that the sender
///   resolves the address again.
/// - If it has restarted with a lower `max_message_bytes`, the others send it larger envelopes
///   until they hear from it. Its transport can drop those.
pub trait Transport: Send + Sync + 'static {
    /// Starts to receive envelopes for the member with the id [`Inbox::id`].
    ///
    /// [`Node::open`](crate::Node::open) calls this once, before all other methods. If it panics,
    /// the node does not open.
    fn start(&self, inbox: Inbox);

    /// Replaces the list of the other members with `peers`.
    ///
    /// The node calls this once before the first `send`, and whenever the list changes. If the
    /// address of a peer has changed, later envelopes must go to the new address. While one member
    /// replaces another, two peers can have the same name and address. A node that is not a member
    /// can be in the list for a short time, so that this node can verify or reject it.
    fn members_changed(&self, peers: &[Peer]);

    /// Sends an envelope to the member `to` without blocking. Drops the envelope if the queue for
    /// that member is full.
    ///
    /// The node calls this on its own threads and on callers' threads, but never on two threads at
    /// once. `send` may call [`Inbox::deliver`] of another node in the same process, which may in
    /// turn call `send` of that node's transport. To avoid deadlocks, do not call `deliver` while
    /// you hold a lock that `send` needs, and do not wait in `send` for a request to the sending
    /// node.
    ///
    /// While `send` blocks, the node processes no requests and no envelopes. Only its status, its
    /// hash, backups and serializable reads remain available, and blocking calls with their own
    /// timeout still return in time. If `send` panics, the envelope is lost and the panic is
    /// logged.
    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes);

    /// Sends a message of at most 64 KiB to every node at `address`, without blocking.
    ///
    /// A node without a Raft leader sends such messages to its [seeds](crate::Config::seeds), a few
    /// in each election timeout. Members also send them to unreachable members, and every
    /// node answers. They can be lost like envelopes, and the rules of [`send`](Self::send) for
    /// threads and panics apply.
    ///
    /// Send [`Inbox::name`] and [`Inbox::address`] along. The receiver may be in any cluster or in
    /// none. Its transport checks that the sender has proved the name or the address, and then
    /// calls [`Inbox::deliver_from`]. If an address can lead to several nodes, resolve it each
    /// time, and call [`Inbox::report_nodes`] before you send.
    fn send_to(&self, address: &str, message: Bytes);
}

/// Lets a program choose its transport at run time.
///
/// ```no_run
/// use quorate::{Config, LocalNetwork, Node, Transport};
///
/// # fn example(config: Config) -> quorate::Result<()> {
/// let transport: Box<dyn Transport> = Box::new(LocalNetwork::new().endpoint());
/// let node = Node::open(config, transport).wait()?;
/// # Ok(())
/// # }
/// ```
impl<T: Transport + ?Sized> Transport for Box<T> {
    fn start(&self, inbox: Inbox) {
        (**self).start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        (**self).members_changed(peers);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        (**self).send(to, lane, envelope);
    }

    fn send_to(&self, address: &str, message: Bytes) {
        (**self).send_to(address, message);
    }
}

/// The node to which an [`Inbox`] forwards its calls. The methods of `Inbox` document these calls.
pub(crate) trait EnvelopeReceiver: Send + Sync {
    fn deliver(&self, from: NodeId, envelope: Bytes) -> Result<()>;

    fn report_unreachable(&self, peer: NodeId);

    fn report_gone(&self, peer: NodeId, ended_at: Instant);

    fn deliver_from(&self, name: &str, address: &str, message: Bytes) -> Result<()>;

    fn report_nodes(&self, address: &str, nodes: usize);

    fn report_rejection(&self, address: &str, reason: &str);

    fn address(&self) -> String;
}

/// A node's id and its cluster's id, shared by all of the node's `Inbox` handles.
#[derive(Debug, Default)]
pub(crate) struct SharedIds {
    cluster: AtomicU64,
    node: AtomicU64,
}

impl SharedIds {
    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId::new(self.cluster.load(Ordering::Acquire))
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId::new(self.node.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, cluster: ClusterId, node: NodeId) {
        // The event loop calls this in every iteration. Write only after a change, because each
        // write invalidates the cache line in all threads that read the ids.
        if self.cluster() != cluster || self.node() != node {
            self.cluster.store(cluster.get(), Ordering::Release);
            self.node.store(node.get(), Ordering::Release);
        }
    }
}

/// The handle with which a transport delivers envelopes to its node.
///
/// The node passes it to [`Transport::start`]. It is cheap to clone and does not keep the node
/// open.
#[derive(Clone)]
pub struct Inbox {
    pub(crate) ids: Arc<SharedIds>,
    pub(crate) name: Arc<str>,
    pub(crate) max_message_bytes: usize,
    pub(crate) max_queue_bytes: usize,
    pub(crate) alarm_sources: Arc<AlarmSources>,
    pub(crate) receiver: Weak<dyn EnvelopeReceiver>,
}

impl Inbox {
    /// Returns the id of the member that receives the envelopes.
    ///
    /// The id can change when the node joins a cluster or heals. The node then calls
    /// [`Transport::members_changed`] before it sends as the new member.
    pub fn id(&self) -> NodeId {
        self.ids.node()
    }

    /// Returns the id of the cluster, or 0 while the node knows none.
    ///
    /// It changes at the same moments as [`id`](Self::id). A transport can reject connections from
    /// members of other clusters, but not the messages of [`Transport::send_to`].
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox, cluster: quorate::ClusterId) {
    /// if cluster != inbox.cluster() {
    ///     println!("the other side is a member of another cluster");
    /// }
    /// # }
    /// ```
    pub fn cluster(&self) -> ClusterId {
        self.ids.cluster()
    }

    /// Returns the name of the member that receives the envelopes, for log events and metrics.
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox) {
    /// println!("listening for member {}", inbox.name());
    /// # }
    /// ```
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the address at which other nodes reach this one. It is empty if the node is closed.
    ///
    /// This waits for at most one iteration of the event loop.
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox) {
    /// println!("{} claims the address {}", inbox.name(), inbox.address());
    /// # }
    /// ```
    pub fn address(&self) -> String {
        self.receiver.upgrade().map_or_default(|receiver| receiver.address())
    }

    /// Returns the size of the largest envelope that the transport must carry, in bytes.
    ///
    /// This is [`Config::max_message_bytes`](crate::Config::max_message_bytes). A transport can
    /// reject larger ones.
    pub fn max_message_bytes(&self) -> usize {
        self.max_message_bytes
    }

    /// Returns how many bytes of bulk envelopes the transport should queue for one member at most.
    ///
    /// The limit follows [`Config::memory_bytes`](crate::Config::memory_bytes), and holds the
    /// largest write. Without that budget it is `usize::MAX`, so a transport needs its own limit
    /// too.
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox) {
    /// let capacity = inbox.max_queue_bytes().min(72 << 20);
    /// # }
    /// ```
    pub fn max_queue_bytes(&self) -> usize {
        self.max_queue_bytes
    }

    /// Returns a new source of alarms, for example about the certificates of the transport.
    pub fn alarm_source(&self) -> AlarmSource {
        self.alarm_sources.add()
    }

    /// Delivers an envelope that arrived from the member `from`.
    ///
    /// Usually the node has processed the envelope when this returns, because the calling thread
    /// runs the node's event loop if no other thread does. `deliver` never waits for the disk, but
    /// it may call [`Transport::send`]. If too many envelopes are queued, the envelope is dropped.
    ///
    /// # Errors
    ///
    /// - [`is_unsupported_format`](Error::is_unsupported_format) if a newer version of this library
    ///   sent the envelope, [`is_corrupt`](Error::is_corrupt) if its bytes have changed,
    ///   [`Foreign`](crate::ErrorKind::Foreign) if it belongs to another cluster, and
    ///   [`is_invalid`](Error::is_invalid) if it is invalid for another reason. The transport can
    ///   ignore these errors: the envelope was dropped and counted.
    /// - [`Closed`](crate::ErrorKind::Closed) or [`Halted`](crate::ErrorKind::Halted) if the node
    ///   accepts no more envelopes.
    pub fn deliver(&self, from: NodeId, envelope: impl Into<Bytes>) -> Result<()> {
        match self.receiver.upgrade() {
            Some(receiver) => receiver.deliver(from, envelope.into()),
            None => Err(Error::closed()),
        }
    }

    /// Reports that the connection to a peer broke, so that lost messages are sent again sooner.
    ///
    /// Call it once for each broken connection, not for each lost envelope.
    pub fn report_unreachable(&self, peer: NodeId) {
        if let Some(receiver) = self.receiver.upgrade() {
            receiver.report_unreachable(peer);
        }
    }

    /// Reports that a peer is gone: its connection has ended, and a new one was refused.
    ///
    /// The kernel does both when a process dies. The members then replace a dead Raft leader at
    /// once, and end the sessions that [end on a crash](crate::lease::OpenSession::end_on_crash).
    /// Without these reports, they wait for their timeouts. A proxy accepts connections for a dead
    /// process, so behind a proxy, replacing a crashed Raft leader takes the election timeout.
    ///
    /// `ended_at` is when the connection ended. With it, the node does not blame a later process of
    /// the peer. Call this for each refused attempt until the peer is connected again. A timeout, a
    /// single reset, and a peer that was never connected are no such evidence. A false report
    /// endangers no data, and deposes no Raft leader that a majority can hear.
    ///
    /// ```no_run
    /// # use std::{io, net::TcpStream, time::Instant};
    /// # fn example(inbox: quorate::Inbox, peer: quorate::Peer) {
    /// let ended_at = Instant::now(); // the connection has just ended
    /// let attempt = TcpStream::connect(&peer.address);
    /// if attempt.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
    ///     inbox.report_gone(peer.id, ended_at);
    /// }
    /// # }
    /// ```
    pub fn report_gone(&self, peer: NodeId, ended_at: Instant) {
        if let Some(receiver) = self.receiver.upgrade() {
            receiver.report_gone(peer, ended_at);
        }
    }

    /// Delivers a message of [`Transport::send_to`] from the node with this name and address.
    ///
    /// The transport must have verified the name or the address. Like [`deliver`](Self::deliver),
    /// this may run the event loop and call the transport.
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox, message: Vec<u8>) -> quorate::Result<()> {
    /// inbox.deliver_from("b", "10.0.0.2:7000", message)
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`deliver`](Self::deliver), except `Foreign`.
    pub fn deliver_from(&self, name: &str, address: &str, message: impl Into<Bytes>) -> Result<()> {
        match self.receiver.upgrade() {
            Some(receiver) => receiver.deliver_from(name, address, message.into()),
            None => Err(Error::closed()),
        }
    }

    /// Reports that an address of [`Transport::send_to`] leads to this number of nodes.
    ///
    /// Without a report, the node assumes one. It needs the number to know when all nodes have
    /// answered: see [`bootstrap_if_all_empty`](crate::Config::bootstrap_if_all_empty).
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox) {
    /// inbox.report_nodes("store.internal:7000", 3);
    /// # }
    /// ```
    pub fn report_nodes(&self, address: &str, nodes: usize) {
        if let Some(receiver) = self.receiver.upgrade() {
            receiver.report_nodes(address, nodes);
        }
    }

    /// Reports that a message of [`Transport::send_to`] has failed for a reason that a person must
    /// resolve, such as an invalid certificate.
    ///
    /// The reason appears in [`Status::obstacle`](crate::Status::obstacle) and in timeout errors.
    ///
    /// ```no_run
    /// # fn example(inbox: quorate::Inbox) {
    /// inbox.report_rejection("store.internal:7000", "the certificate has expired");
    /// # }
    /// ```
    pub fn report_rejection(&self, address: &str, reason: &str) {
        if let Some(receiver) = self.receiver.upgrade() {
            receiver.report_rejection(address, reason);
        }
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("id", &self.id()).finish_non_exhaustive()
    }
}
