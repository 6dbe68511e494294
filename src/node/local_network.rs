//! A network for several nodes in one process, with functions that inject faults.
//!
//! `send` of one node calls `deliver` of the other on the same thread, or on the thread
//! `local-delay` after a delay. It uses the real time and the real scheduling of threads, so it is
//! not a simulator.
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

use super::clock::NodeClock;
use crate::ids::NodeId;
use crate::time::Instant;
use crate::transport::{Inbox, Lane, Peer, Transport};

/// The maximum size of all delayed envelopes of a network in bytes.
///
/// This is enough for the traffic of a busy cluster during one second.
const MAX_DELAYED_BYTES: usize = 64 << 20;

/// A network for nodes in one process. Clones refer to the same network.
///
/// It is meant for tests, examples and services that run all members in one process. Open each node
/// with an [`endpoint`](Self::endpoint) of the network. Addresses can be any texts, and by default
/// are the names. Initially no link has a fault.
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
///     nodes.push(Node::open(config.found_if_all_empty(true), network.endpoint()).wait()?);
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
}

/// The faults of the link from one node to another. By default there are none.
///
/// They apply to envelopes that are sent afterwards. `drop_every` and `duplicate_every` select
/// every n-th envelope, counted from the call of [`LocalNetwork::set_faults`]. 1 selects all
/// envelopes, 0 selects none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
    /// Which of the other envelopes are delivered twice.
    pub duplicate_every: u64,
}

/// The numbers of envelopes sent and dropped on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkCounts {
    /// Envelopes delivered to the receiver's inbox. A duplicated envelope counts twice.
    pub sent: u64,
    /// Envelopes dropped: because of a fault, because the receiver was never opened, because too
    /// many delayed envelopes were waiting, or because they were larger than the
    /// [`max_message_bytes`](crate::Config::max_message_bytes) of one of the two nodes.
    pub dropped: u64,
}

#[derive(Default)]
struct RouteTable {
    /// The last inbox of each node that was opened in this network.
    inboxes: BTreeMap<NodeId, Inbox>,
    /// The inbox of the last node that was opened with each address.
    addresses: BTreeMap<String, Inbox>,
    /// All links by sender and receiver. They are never removed, so a node that is opened again
    /// keeps its links.
    links: BTreeMap<(NodeId, NodeId), LocalLink>,
    /// The size of all delayed envelopes. It never exceeds [`MAX_DELAYED_BYTES`].
    delayed_bytes: usize,
}

/// The link from one node to another, in one direction.
#[derive(Debug, Default)]
struct LocalLink {
    faults: LinkFaults,
    /// The number of envelopes since the faults were set.
    total: u64,
    /// The number of those that were not dropped.
    undropped: u64,
    counts: LinkCounts,
}

struct DelayedEnvelope {
    delay: Duration,
    from: NodeId,
    to: NodeId,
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
        LocalEndpoint { network: self.clone(), inbox: OnceLock::new() }
    }

    /// Sets the faults of the link from `from` to `to`. Those of the opposite link do not change.
    pub fn set_faults(&self, from: NodeId, to: NodeId, faults: LinkFaults) {
        self.routes.lock().links.entry((from, to)).or_default().set_faults(faults);
    }

    /// Cuts all links from and to `id`, for all nodes that were opened so far.
    pub fn isolate(&self, id: NodeId) {
        let mut routes = self.routes.lock();
        let opened: Vec<NodeId> = routes.inboxes.keys().copied().collect();
        for other in opened.into_iter().filter(|&other| other != id) {
            for link in [(id, other), (other, id)] {
                routes.links.entry(link).or_default().faults.is_cut = true;
            }
        }
    }

    /// Removes all faults from all links.
    pub fn heal_all(&self) {
        let mut routes = self.routes.lock();
        routes.links.values_mut().for_each(|link| link.set_faults(LinkFaults::default()));
    }

    /// Returns how many envelopes from `from` to `to` were sent and dropped so far.
    pub fn counts(&self, from: NodeId, to: NodeId) -> LinkCounts {
        self.routes.lock().links.get(&(from, to)).map_or(LinkCounts::default(), |link| link.counts)
    }

    /// Queues an envelope for the delay thread, or drops it if too many are waiting.
    fn deliver_later(&self, delayed: DelayedEnvelope) {
        let queue = self.delay_queue.get_or_init(|| start_delay_thread(Arc::clone(&self.routes)));
        let (link, copies, bytes) = ((delayed.from, delayed.to), delayed.copies, delayed.bytes());
        let mut routes = self.routes.lock();
        let total = routes.delayed_bytes + bytes;
        // Sending fails if the thread could not be started.
        if total <= MAX_DELAYED_BYTES && queue.send(delayed).is_ok() {
            routes.delayed_bytes = total;
        } else {
            routes.links.entry(link).or_default().counts.dropped += copies;
        }
    }
}

impl fmt::Debug for LocalNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let routes = self.routes.lock();
        f.debug_struct("LocalNetwork")
            .field("nodes", &routes.inboxes.keys())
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
        let (address, mut routes) = (inbox.address(), self.network.routes.lock());
        routes.inboxes.insert(inbox.id(), inbox.clone());
        routes.addresses.insert(address, inbox.clone());
        // An endpoint is started only once, because its node owns it.
        let _ = self.inbox.set(inbox);
    }

    /// Registers the node again, because its id may have changed. Envelopes need no addresses.
    fn members_changed(&self, _peers: &[Peer]) {
        if let Some(inbox) = self.inbox.get() {
            self.network.routes.lock().inboxes.insert(inbox.id(), inbox.clone());
        }
    }

    /// Sends an envelope. The lane is ignored, because envelopes do not wait in a queue.
    fn send(&self, to: NodeId, _lane: Lane, envelope: Bytes) {
        let Some(sender) = self.inbox.get() else { return };
        let from = sender.id();
        let mut routes = self.network.routes.lock();
        let is_too_large = [Some(sender), routes.inboxes.get(&to)]
            .into_iter()
            .flatten()
            .any(|inbox| envelope.len() > inbox.max_message_bytes());
        let link = routes.links.entry((from, to)).or_default();
        link.total += 1;
        if link.faults.is_cut || is_too_large || is_nth(link.total, link.faults.drop_every) {
            link.counts.dropped += 1;
            return;
        }
        link.undropped += 1;
        let copies = if is_nth(link.undropped, link.faults.duplicate_every) { 2 } else { 1 };
        let delayed = DelayedEnvelope { delay: link.faults.delay, from, to, envelope, copies };
        if delayed.delay.is_zero() {
            return delayed.deliver(routes);
        }
        drop(routes);
        self.network.deliver_later(delayed);
    }

    /// Sends a message at once, unless the link is cut. It has no other fault, and no count.
    fn send_to(&self, address: &str, message: Bytes) {
        let Some(sender) = self.inbox.get() else { return };
        let (own_address, mut routes) = (sender.address(), self.network.routes.lock());
        // The cluster may have recorded another address, to which the answer then goes.
        routes.addresses.entry(own_address.clone()).or_insert_with(|| sender.clone());
        let Some(receiver) = routes.addresses.get(address).cloned() else { return };
        let link = routes.links.get(&(sender.id(), receiver.id()));
        let is_cut = link.is_some_and(|link| link.faults.is_cut);
        drop(routes);
        if !is_cut {
            // Ignore errors: the node counts the messages that it rejects.
            drop(receiver.deliver_from(sender.name(), &own_address, message));
        }
    }
}

impl LocalLink {
    fn set_faults(&mut self, faults: LinkFaults) {
        *self = Self { faults, total: 0, undropped: 0, counts: self.counts };
    }
}

/// Returns whether the envelope with this number is an n-th one. For 0, none is.
fn is_nth(number: u64, n: u64) -> bool {
    n > 0 && number.is_multiple_of(n)
}

impl DelayedEnvelope {
    /// Returns the memory that the envelope takes in the delay queue, in bytes.
    fn bytes(&self) -> usize {
        self.envelope.len() + size_of::<Self>()
    }

    /// Delivers the envelope, unless the link was cut meanwhile.
    fn deliver(self, mut routes: MutexGuard<'_, RouteTable>) {
        let Self { from, to, envelope, copies, .. } = self;
        let inbox = routes.inboxes.get(&to).cloned();
        let link = routes.links.entry((from, to)).or_default();
        let Some(inbox) = inbox.filter(|_| !link.faults.is_cut) else {
            link.counts.dropped += copies;
            return;
        };
        link.counts.sent += copies;
        drop(routes);
        // Ignore errors: the node counts the envelopes that it rejects.
        for _ in 1..copies {
            drop(inbox.deliver(from, envelope.clone()));
        }
        drop(inbox.deliver(from, envelope));
    }
}

#[expect(clippy::disallowed_methods, reason = "it ends when the network is dropped")]
fn start_delay_thread(routes: Arc<Mutex<RouteTable>>) -> Sender<DelayedEnvelope> {
    let (queue, arrivals) = mpsc::channel();
    let thread = thread::Builder::new().name("local-delay".to_owned());
    // If the thread cannot be started, the queue is closed, and delayed envelopes are dropped.
    drop(thread.spawn(move || deliver_delayed(&arrivals, &routes)));
    queue
}

/// Delivers each delayed envelope when it is due, until the queue is closed.
fn deliver_delayed(arrivals: &Receiver<DelayedEnvelope>, routes: &Mutex<RouteTable>) {
    let clock = NodeClock::start();
    // By due time and number, so that envelopes with equal due times keep their order.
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
