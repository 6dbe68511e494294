//! A network for several nodes in one process, with functions that inject faults.
//!
//! A node's `send` calls the receiving node's `deliver` directly, on the same thread. Delayed
//! envelopes are delivered by the thread `local-delay`. The network uses real time and real thread
//! scheduling, so it is not a simulator.
//!
//! Invariants:
//!
//! - No lock is held while an inbox is called, so a node may send within `deliver`.
//! - Faults are not random: "one in `n`" counts envelopes, so the same sequence of sends has the
//!   same result.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use crate::base::clock::MonotonicClock;
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::base::vec_map::{VecMap, VecSet};
use crate::transport::{Inbox, Lane, Peer, Transport};

/// The maximum size of all delayed envelopes of a network in bytes.
///
/// This is enough for the traffic of a busy cluster during one second.
const MAX_DELAYED_BYTES: usize = 64 << 20;

/// The shortest time after which an envelope for an ended node repeats the report of its end.
///
/// A report makes nodes send envelopes, so without a pause two ended nodes would cause a loop.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// A network for nodes in one process. Clones refer to the same network.
///
/// It is meant for tests, examples and services that run all members in one process. Open each node
/// with an [`endpoint`](Self::endpoint) of the network. Initially nothing has a fault.
///
/// A node listens at its [address](crate::Config::address), which can be any text, and by default
/// is its name. A message reaches the node that was opened last at the address of the receiver. So
/// the network can show that a member has moved, or that a seed is wrong. When a node ends, the
/// network [reports](Inbox::report_gone) that on all links that are not cut. To imitate a machine
/// that vanishes, [isolate](Self::isolate) the node first.
///
/// ```no_run
/// use quorate::{Config, LocalNetwork, Node};
///
/// # fn main() -> quorate::Result<()> {
/// let network = LocalNetwork::new();
/// let names = ["a", "b", "c"];
/// let mut nodes = Vec::new();
/// for name in names {
///     let config = Config::new(name, format!("/tmp/demo/{name}")).seeds(names);
///     nodes.push(Node::open(config.bootstrap_if_all_empty(true), network.endpoint()).wait()?);
/// }
/// network.isolate(nodes[0].id());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct LocalNetwork {
    routes: Arc<Mutex<RouteTable>>,
    /// The queue of the delay thread, which is started with the first delayed envelope. The thread
    /// ends when the network and all its endpoints are dropped.
    delay_queue: Arc<OnceLock<Sender<DelayedEnvelope>>>,
}

/// The endpoint of a node in a [`LocalNetwork`]: the [`Transport`] to open the node with.
pub struct LocalEndpoint {
    network: LocalNetwork,
    /// Set when the node opens.
    inbox: OnceLock<Inbox>,
    addresses: Mutex<EndpointAddresses>,
}

/// The addresses that an endpoint uses, as indexes of [`RouteTable::listeners`].
#[derive(Default)]
struct EndpointAddresses {
    own: usize,
    peers: Vec<(NodeId, usize)>,
}

/// What a [`LocalNetwork`] drops for one address. Each kind includes the kinds before it.
///
/// ```
/// use quorate::{LocalNetwork, Outage};
///
/// let network = LocalNetwork::new();
/// network.set_outage("b", Outage::Incoming);
/// network.end_outage("b");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Outage {
    /// Drops the envelopes to the address. A node there still finds its cluster, but receives no
    /// data.
    Envelopes,
    /// Drops all messages to the address. A node there can still send.
    Incoming,
    /// Drops all messages to the address, and all messages from the node that has this address.
    Total,
}

/// The faults of the link from one node to another. By default there are none.
///
/// They apply to envelopes that are sent afterwards. `drop_every` and `duplicate_every` select
/// every n-th envelope, counted from the call of [`LocalNetwork::set_faults`]. 1 selects all
/// envelopes, 0 selects none.
///
/// ```
/// let slow = quorate::LinkFaults::default().delay(std::time::Duration::from_millis(50));
/// assert_eq!(slow.drop_every(3).drop_every, 3);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkFaults {
    /// Whether all envelopes are dropped, including delayed ones that are on their way.
    pub is_cut: bool,
    /// The time that each envelope takes.
    ///
    /// Delayed envelopes take up to 64 MiB of memory in the whole network. Envelopes over that
    /// limit are dropped. After the delay is reduced, later envelopes may overtake earlier ones.
    pub delay: Duration,
    /// Which envelopes are dropped.
    pub drop_every: u64,
    /// Delivers every n-th envelope twice, counting only the envelopes that are not dropped. 0
    /// duplicates none.
    pub duplicate_every: u64,
}

impl LinkFaults {
    /// Drops all envelopes.
    #[must_use]
    pub fn cut(self) -> Self {
        Self { is_cut: true, ..self }
    }

    /// Sets the time that each envelope takes.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    /// Drops every `n`-th envelope.
    #[must_use]
    pub fn drop_every(self, n: u64) -> Self {
        Self { drop_every: n, ..self }
    }

    /// Delivers every `n`-th envelope twice.
    #[must_use]
    pub fn duplicate_every(self, n: u64) -> Self {
        Self { duplicate_every: n, ..self }
    }
}

/// The numbers of envelopes sent and dropped on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LinkCounts {
    /// Envelopes delivered to the receiver's inbox. A duplicated envelope counts twice.
    pub sent: u64,
    /// Envelopes dropped: because of a fault, because no node listened at the address, because too
    /// many delayed envelopes were waiting, or because they were larger than the
    /// [`max_message_bytes`](crate::Config::max_message_bytes) of one of the two nodes.
    pub dropped: u64,
}

#[derive(Default)]
struct RouteTable {
    /// The ids of all nodes that were opened in this network.
    ids: VecSet<NodeId>,
    /// Maps each address to its index in `listeners`. Endpoints keep the index, so that sending an
    /// envelope needs no string comparison.
    addresses: VecMap<String, usize>,
    /// One listener for each address. Listeners are never removed, so their indexes stay valid.
    listeners: Vec<LocalListener>,
    /// Maps each seed that resolves to several addresses, as a DNS name can, to those addresses.
    groups: VecMap<String, Vec<String>>,
    /// All links by sender and receiver. They are never removed, so a node that is opened again
    /// keeps its links.
    links: VecMap<(NodeId, NodeId), LocalLink>,
    /// The nodes that have ended, except for those that were unreachable at that time.
    ended: VecMap<NodeId, EndedNode>,
    /// The size of all delayed envelopes. It never exceeds [`MAX_DELAYED_BYTES`].
    delayed_bytes: usize,
}

struct EndedNode {
    ended_at: std::time::Instant,
    reported_at: std::time::Instant,
    /// The nodes that could reach this node when it ended.
    witnesses: Vec<Inbox>,
}

/// The state of one address.
#[derive(Default)]
struct LocalListener {
    /// `None` while no node listens.
    inbox: Option<Inbox>,
    outage: Option<Outage>,
}

/// The link from one node to another, in one direction.
#[derive(Debug, Default)]
struct LocalLink {
    faults: LinkFaults,
    /// The number of envelopes that were submitted to this link since `faults` was last set.
    total: u64,
    /// The number of envelopes in `total` that were not dropped.
    undropped: u64,
    counts: LinkCounts,
}

struct DelayedEnvelope {
    delay: Duration,
    from: NodeId,
    to: NodeId,
    /// The index of the receiver's address.
    listener: usize,
    envelope: Bytes,
    /// How many times the envelope is delivered.
    copies: u64,
}

impl LocalNetwork {
    /// Creates a network without nodes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a transport with which to open one node.
    pub fn endpoint(&self) -> LocalEndpoint {
        LocalEndpoint { network: self.clone(), inbox: OnceLock::new(), addresses: Mutex::default() }
    }

    /// Makes the node that listens at `old` also listen at `new`, until the node is closed.
    ///
    /// Call this before [`set_address`](crate::members::Members::set_address) for a running member.
    /// If no node listens at `old`, none listens at `new` afterwards.
    pub fn add_address(&self, old: &str, new: &str) {
        let mut routes = self.routes.lock();
        routes.listener(new).inbox = routes.listener(old).inbox.clone();
    }

    /// Makes a [seed](crate::Config::seeds) resolve to several addresses, as a DNS name can.
    pub fn set_group(&self, seed: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|address| (*address).to_owned()).collect();
        self.routes.lock().groups.insert(seed.to_owned(), addresses);
    }

    /// Starts an outage, which drops the messages of an address.
    ///
    /// The outage also applies to nodes that are opened at that address later.
    pub fn set_outage(&self, address: &str, outage: Outage) {
        self.routes.lock().listener(address).outage = Some(outage);
    }

    /// Ends the outage of an address, if it has one.
    pub fn end_outage(&self, address: &str) {
        self.routes.lock().listener(address).outage = None;
    }

    /// Sets the faults of the link from `from` to `to`. The faults of the opposite link do not
    /// change.
    pub fn set_faults(&self, from: NodeId, to: NodeId, faults: LinkFaults) {
        self.routes.lock().links.get_or_default((from, to)).set_faults(faults);
    }

    /// Cuts the links in both directions between `id` and every other node that was opened so far.
    pub fn isolate(&self, id: NodeId) {
        let mut routes = self.routes.lock();
        let opened: Vec<NodeId> = routes.ids.iter().copied().collect();
        for other in opened.into_iter().filter(|&other| other != id) {
            for link in [(id, other), (other, id)] {
                routes.links.get_or_default(link).faults.is_cut = true;
            }
        }
    }

    /// Removes all faults from all links, and ends all outages.
    pub fn heal_all(&self) {
        let mut routes = self.routes.lock();
        for link in routes.links.values_mut() {
            link.set_faults(LinkFaults::default());
        }
        for listener in &mut routes.listeners {
            listener.outage = None;
        }
    }

    /// Returns how many envelopes from `from` to `to` were sent and dropped so far.
    pub fn counts(&self, from: NodeId, to: NodeId) -> LinkCounts {
        self.routes.lock().links.get(&(from, to)).map_or(LinkCounts::default(), |link| link.counts)
    }

    /// Queues an envelope for the delay thread, or drops it if too many are waiting.
    fn deliver_later(&self, delayed: DelayedEnvelope) {
        let queue = self.delay_queue.get_or_init(|| start_delay_thread(Arc::clone(&self.routes)));
        let link = (delayed.from, delayed.to);
        let copies = delayed.copies;
        let bytes = delayed.bytes();
        let mut routes = self.routes.lock();
        let total = routes.delayed_bytes + bytes;
        // `queue.send` fails if the delay thread could not be started.
        if total <= MAX_DELAYED_BYTES && queue.send(delayed).is_ok() {
            routes.delayed_bytes = total;
        } else {
            routes.links.get_or_default(link).counts.dropped += copies;
        }
    }
}

impl fmt::Debug for LocalNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let routes = self.routes.lock();
        f.debug_struct("LocalNetwork")
            .field("nodes", &routes.ids)
            .field("links", &routes.links)
            .finish()
    }
}

impl fmt::Debug for LocalEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalEndpoint").field("inbox", &self.inbox.get()).finish_non_exhaustive()
    }
}

impl Transport for LocalEndpoint {
    fn start(&self, inbox: Inbox) {
        let address = inbox.address();
        // Remove any node that listens at this address, so that the new node replaces it.
        self.network.routes.lock().listener(&address).inbox = None;
        self.listen(&inbox, &address);
        // `set` cannot fail: only the node that owns this endpoint starts it, and only once.
        let _ = self.inbox.set(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        let Some(inbox) = self.inbox.get() else { return };
        self.listen(inbox, &inbox.address());
        let mut routes = self.network.routes.lock();
        let peers = peers.iter().map(|peer| (peer.id, routes.index(&peer.address))).collect();
        drop(routes);
        self.addresses.lock().peers = peers;
    }

    /// Sends an envelope. The lane is ignored, because envelopes do not wait in a queue.
    fn send(&self, to: NodeId, _lane: Lane, envelope: Bytes) {
        let Some(sender) = self.inbox.get() else { return };
        let from = sender.id();
        let addresses = self.addresses.lock();
        let own = addresses.own;
        let listener = addresses.peers.iter().find(|(id, _)| *id == to).map(|(_, index)| *index);
        drop(addresses);

        let mut routes = self.network.routes.lock();
        let receiver = listener.and_then(|index| routes.listeners[index].inbox.as_ref());
        let fits = |inbox: &Inbox| envelope.len() <= inbox.max_message_bytes();
        let can_pass =
            fits(sender) && receiver.is_none_or(fits) && routes.listeners[own].can_send();
        let link = routes.links.get_or_default((from, to));
        link.total += 1;
        let is_lost = !can_pass || link.faults.is_cut || is_nth(link.total, link.faults.drop_every);
        let Some(listener) = listener.filter(|_| !is_lost) else {
            link.counts.dropped += 1;
            return;
        };

        link.undropped += 1;
        let copies = if is_nth(link.undropped, link.faults.duplicate_every) { 2 } else { 1 };
        let delay = link.faults.delay;
        let delayed = DelayedEnvelope { delay, from, to, listener, envelope, copies };
        if delay.is_zero() {
            delayed.deliver(routes);
            return;
        }
        drop(routes);
        self.network.deliver_later(delayed);
    }

    /// Delivers `message` without delay.
    ///
    /// Cut links and outages are the only faults that apply. `LinkCounts` does not count the
    /// message.
    fn send_to(&self, address: &str, message: Bytes) {
        let Some(sender) = self.inbox.get() else { return };
        let own_address = sender.address();
        let own = self.listen(sender, &own_address);
        let group = self.network.routes.lock().groups.get(address).cloned();
        if let Some(group) = &group {
            sender.report_nodes(address, group.len());
        }
        for address in group.unwrap_or_else(|| vec![address.to_owned()]) {
            let routes = self.network.routes.lock();
            let listener = routes.addresses.get(&address).map(|index| &routes.listeners[*index]);
            let Some(receiver) = listener.and_then(|listener| listener.receiver(Outage::Incoming))
            else {
                continue;
            };
            let link = routes.links.get(&(sender.id(), receiver.id()));
            let is_cut = link.is_some_and(|link| link.faults.is_cut);
            let can_pass = !is_cut && routes.listeners[own].can_send();
            drop(routes);
            if can_pass {
                // Ignore errors: the node counts the messages that it rejects.
                let _ = receiver.deliver_from(sender.name(), &own_address, message.clone());
            }
        }
    }
}

impl LocalEndpoint {
    /// Registers `inbox` at `address`, unless another node listens there. Returns the index of the
    /// address.
    ///
    /// This is called repeatedly, because a node's id and address can change. That happens when the
    /// node learns what its cluster has recorded about it.
    fn listen(&self, inbox: &Inbox, address: &str) -> usize {
        let mut routes = self.network.routes.lock();
        routes.ids.insert(inbox.id());
        routes.ended.remove(&inbox.id());
        let own = routes.index(address);
        routes.listeners[own].inbox.get_or_insert_with(|| inbox.clone());
        drop(routes);
        self.addresses.lock().own = own;
        own
    }
}

/// Frees the node's addresses, and reports its end to every node that could reach it.
impl Drop for LocalEndpoint {
    fn drop(&mut self) {
        let Some(own) = self.inbox.get() else { return };
        let mut routes = self.network.routes.lock();
        let mut was_reachable = false;
        for listener in &mut routes.listeners {
            let freed = listener.inbox.take_if(|inbox| Arc::ptr_eq(&inbox.ids, &own.ids));
            was_reachable |= freed.is_some() && listener.outage < Some(Outage::Incoming);
        }

        let is_cut = |link| routes.links.get(&link).is_some_and(|link| link.faults.is_cut);
        let is_linked = |other: &Inbox| {
            let links = [(own.id(), other.id()), (other.id(), own.id())];
            was_reachable && other.cluster() == own.cluster() && !links.into_iter().any(is_cut)
        };
        let others =
            routes.listeners.iter().filter_map(|listener| listener.receiver(Outage::Incoming));
        let witnesses: Vec<_> = others.filter(is_linked).collect();
        let now = system_now();
        if was_reachable {
            let ended = EndedNode { ended_at: now, reported_at: now, witnesses: witnesses.clone() };
            routes.ended.insert(own.id(), ended);
        }
        drop(routes);
        for inbox in &witnesses {
            inbox.report_gone(own.id(), now);
        }
    }
}

impl RouteTable {
    /// Returns the index of an address in `listeners`, and adds the address if it is new.
    fn index(&mut self, address: &str) -> usize {
        *self.addresses.get_or_insert_with(address.to_owned(), || {
            self.listeners.push(LocalListener::default());
            self.listeners.len() - 1
        })
    }

    fn listener(&mut self, address: &str) -> &mut LocalListener {
        let index = self.index(address);
        &mut self.listeners[index]
    }
}

impl LocalListener {
    /// Returns the inbox at this address, or `None` during an outage at least as severe as
    /// `outage`.
    fn receiver(&self, outage: Outage) -> Option<Inbox> {
        self.inbox.as_ref().filter(|_| self.outage < Some(outage)).cloned()
    }

    fn can_send(&self) -> bool {
        self.outage != Some(Outage::Total)
    }
}

impl LocalLink {
    fn set_faults(&mut self, faults: LinkFaults) {
        *self = Self { faults, total: 0, undropped: 0, counts: self.counts };
    }
}

/// Returns whether `number` is a multiple of `n`. Always returns false if `n` is 0.
fn is_nth(number: u64, n: u64) -> bool {
    n > 0 && number.is_multiple_of(n)
}

impl DelayedEnvelope {
    /// Returns the memory that the envelope takes in the delay queue, in bytes.
    fn bytes(&self) -> usize {
        self.envelope.len() + size_of::<Self>()
    }

    /// Delivers the envelope, unless the link was cut or the address has an outage.
    fn deliver(self, mut routes: MutexGuard<'_, RouteTable>) {
        let Self { delay, from, to, listener, envelope, copies } = self;
        let inbox = routes.listeners[listener].receiver(Outage::Envelopes);
        let link = routes.links.get_or_default((from, to));
        let Some(inbox) = inbox.filter(|_| !link.faults.is_cut) else {
            link.counts.dropped += copies;
            repeat_report(routes, to);
            return;
        };
        link.counts.sent += copies;
        let ended_at =
            routes.ended.get(&from).filter(|_| !delay.is_zero()).map(|node| node.ended_at);
        drop(routes);

        // Ignore errors: the node counts the envelopes that it rejects.
        for _ in 1..copies {
            let _ = inbox.deliver(from, envelope.clone());
        }
        let _ = inbox.deliver(from, envelope);
        // If the sender ended while this envelope was delayed, the envelope makes the sender look
        // alive again. So report its end once more.
        if let Some(at) = ended_at {
            inbox.report_gone(from, at);
        }
    }
}

/// Reports the end of `node` again, as a real transport does after each refused connection.
///
/// One report is not enough, because it expires if the election of a new leader takes long.
fn repeat_report(mut routes: MutexGuard<'_, RouteTable>, node: NodeId) {
    let Some(ended) = routes.ended.get_mut(&node) else { return };
    let now = system_now();
    if now.duration_since(ended.reported_at) < REPORT_INTERVAL {
        return;
    }
    ended.reported_at = now;
    let ended_at = ended.ended_at;
    let witnesses = ended.witnesses.clone();
    drop(routes);
    for inbox in &witnesses {
        inbox.report_gone(node, ended_at);
    }
}

fn system_now() -> std::time::Instant {
    MonotonicClock::start().system_time(Instant::default())
}

#[expect(clippy::disallowed_methods, reason = "it ends when the network is dropped")]
fn start_delay_thread(routes: Arc<Mutex<RouteTable>>) -> Sender<DelayedEnvelope> {
    let (queue, arrivals) = mpsc::channel();
    let thread = thread::Builder::new().name("local-delay".to_owned());
    // If the thread cannot be started, the queue is closed, and delayed envelopes are dropped.
    let _ = thread.spawn(move || deliver_delayed(&arrivals, &routes));
    queue
}

/// Delivers each delayed envelope when it is due, until the queue is closed.
fn deliver_delayed(arrivals: &Receiver<DelayedEnvelope>, routes: &Mutex<RouteTable>) {
    let clock = MonotonicClock::start();
    // The key is the due time plus a sequence number, so that envelopes with equal due times keep
    // their order of arrival.
    let mut waiting: BTreeMap<(Instant, u64), DelayedEnvelope> = BTreeMap::new();
    for number in 0.. {
        let arrival = loop {
            let Some(next) = waiting.first_entry() else {
                break arrivals.recv().map_err(|_| RecvTimeoutError::Disconnected);
            };
            let pause = next.key().0.since(clock.now());
            if !pause.is_zero() {
                break arrivals.recv_timeout(pause);
            }
            let delayed = next.remove();
            let mut routes = routes.lock();
            let remaining = routes.delayed_bytes.checked_sub(delayed.bytes());
            routes.delayed_bytes = remaining.expect("each delayed envelope is counted");
            delayed.deliver(routes);
        };
        match arrival {
            Ok(delayed) => {
                waiting.insert((clock.now().after(delayed.delay), number), delayed);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
