//! A cluster whose members come and go, on a network that routes envelopes by address.
//!
//! [`quorate::LocalNetwork`] routes by id, so it cannot show that a member has moved.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use quorate::members::{MemberInfo, MemberList, MemberRole, Members};
use quorate::{Call, Config, Error, Inbox, Lane, Node, NodeId, Peer, Role, Store, Transport};
use tempfile::TempDir;
use tracing::Level;

use super::cluster::TIMEOUT;
use super::log_events;

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout of a call that cannot complete.
pub(crate) const SOON: Duration = Duration::from_millis(50);

/// The name of a machine, and usually of its member.
pub(crate) type Name = &'static str;

pub(crate) struct RoutedCluster {
    pub(crate) network: Arc<RoutedNetwork>,
    founders: Vec<Name>,
    /// Changes the settings of all nodes.
    change: fn(Config) -> Config,
    nodes: BTreeMap<Name, Node>,
    // Declared after the nodes, so that the directories are deleted after the nodes are dropped.
    root: TempDir,
}

impl RoutedCluster {
    /// Creates a cluster without starting a node. The founders are the seeds of all replicas.
    pub(crate) fn new(founders: &[Name]) -> Self {
        Self::new_with(founders, |config| config)
    }

    pub(crate) fn new_with(founders: &[Name], change: fn(Config) -> Config) -> Self {
        log_events::record();
        Self {
            network: Arc::default(),
            founders: founders.to_vec(),
            change,
            nodes: BTreeMap::new(),
            root: tempfile::tempdir().unwrap(),
        }
    }

    /// Founds a cluster on the first founder, and waits until all have announced their boots.
    pub(crate) fn found(founders: &[Name]) -> Self {
        Self::found_with(founders, |config| config)
    }

    pub(crate) fn found_with(founders: &[Name], change: fn(Config) -> Config) -> Self {
        let mut cluster = Self::new_with(founders, change);
        founders.iter().for_each(|name| cluster.start_replica(name));
        cluster.node(founders[0]).found().wait().unwrap();
        cluster.settle(founders.len());
        cluster
    }

    /// Returns settings with short timers, and without an address and seeds.
    pub(crate) fn config(&self, name: Name) -> Config {
        let config = Config::new(name, self.path(name))
            .heartbeat_interval(ELECTION_TIMEOUT / 10)
            .election_timeout(ELECTION_TIMEOUT)
            .promotion_delay(Duration::ZERO)
            .request_timeout(TIMEOUT);
        (self.change)(config)
    }

    /// Returns the settings that all replicas have for their whole life.
    pub(crate) fn replica_config(&self, name: Name) -> Config {
        let seeds = self.founders.iter().map(|name| address(name));
        self.config(name).address(address(name)).seeds(seeds).voters(self.founders.len())
    }

    /// Returns the path of a data directory, or of a file beside them.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn start(&mut self, name: Name, config: Config) {
        self.start_at(name, &address(name), config);
    }

    pub(crate) fn start_at(&mut self, name: Name, address: &str, config: Config) {
        self.insert(name, Node::open(config, self.network.endpoint(address)).wait().unwrap());
    }

    /// Starts a replica at its usual address.
    pub(crate) fn start_replica(&mut self, name: Name) {
        self.start(name, self.replica_config(name));
    }

    pub(crate) fn start_replica_at(&mut self, name: Name, address: &str) {
        self.start_at(name, address, self.replica_config(name).address(address));
    }

    /// Starts another replica, waits until it votes, and returns its id.
    pub(crate) fn add_voter(&mut self, name: Name) -> NodeId {
        self.start_replica(name);
        self.settle(self.nodes.len());
        self.id(name)
    }

    /// Adds a node that the test has opened.
    pub(crate) fn insert(&mut self, name: Name, node: Node) {
        assert!(self.nodes.insert(name, node).is_none(), "{name} is running already");
    }

    /// Stops a node without a transfer of its leadership, like a crash.
    pub(crate) fn stop(&mut self, name: Name) {
        drop(self.nodes.remove(name).expect("the node is not running"));
    }

    /// Stops a node, and deletes its directory.
    pub(crate) fn wipe(&mut self, name: Name) {
        self.stop(name);
        fs::remove_dir_all(self.path(name)).unwrap();
    }

    pub(crate) fn node(&self, name: Name) -> &Node {
        self.nodes.get(name).expect("the node is not running")
    }

    pub(crate) fn store(&self, name: Name) -> Store {
        self.node(name).store()
    }

    pub(crate) fn members(&self, name: Name) -> Members {
        self.node(name).members()
    }

    pub(crate) fn id(&self, name: Name) -> NodeId {
        self.node(name).id()
    }

    /// Returns the leader, and waits for one if necessary.
    pub(crate) fn leader(&self) -> Name {
        let leads = |(_, node): &(&Name, &Node)| {
            let status = node.status();
            status.role == Role::Leader && status.halted.is_none()
        };
        let mut leader = None;
        self.wait_until("there is a leader", || {
            leader = self.nodes.iter().find(leads).map(|(name, _)| *name);
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Returns the leader and the two followers of a cluster with three running nodes.
    pub(crate) fn roles(&self) -> [Name; 3] {
        let leader = self.leader();
        let mut names: Vec<_> = self.nodes.keys().copied().collect();
        names.sort_by_key(|name| *name != leader);
        names.try_into().unwrap()
    }

    pub(crate) fn list(&self) -> MemberList {
        self.members(self.leader()).list().wait().unwrap()
    }

    /// Waits until every running node lists `voters` members, all of them voters that have
    /// announced a boot, and until it is one of them.
    pub(crate) fn settle(&self, voters: usize) -> MemberList {
        self.nodes.values().for_each(|node| wait_for_voters(node, voters));
        finish_change(self.node(self.leader()));
        self.list()
    }

    /// Waits until the obstacle in the status of a node contains a text, and returns the obstacle.
    #[track_caller]
    pub(crate) fn wait_for_obstacle(&self, name: Name, text: &str) -> String {
        let mut obstacle = String::new();
        self.wait_until(&format!("{name} reports {text:?}"), || {
            obstacle = self.node(name).status().obstacle.unwrap_or_default();
            obstacle.contains(text)
        });
        obstacle
    }

    /// Waits until a node has logged a warning that contains a text.
    #[track_caller]
    pub(crate) fn wait_for_warning(&self, name: Name, text: &str) {
        self.wait_until(&format!("{name} logs {text:?}"), || self.warnings(name, text) > 0);
    }

    /// Returns how many warnings of a node contain a text.
    ///
    /// Nodes that know no cluster share their events with their namesakes in other tests.
    pub(crate) fn warnings(&self, name: Name, text: &str) -> usize {
        let events = log_events::logged(self.node(name), Level::WARN);
        events.iter().filter(|event| event.contains(text)).count()
    }

    /// Checks a condition after each envelope, for a state that no call waits for.
    #[track_caller]
    pub(crate) fn wait_until(&self, goal: &str, mut is_reached: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_reached() {
            let statuses = || self.nodes.values().map(Node::status).collect::<Vec<_>>();
            assert!(Instant::now() < deadline, "timeout before {goal}: {:#?}", statuses());
            // A lone member sends nothing.
            self.network.has_sent.wait_for(&mut self.network.routes.lock(), SOON);
        }
    }

    /// Waits until all running nodes are at the same index, and compares their states.
    #[track_caller]
    pub(crate) fn assert_equal_hashes(&self) {
        let mut hashes = Vec::new();
        self.wait_until("all members have applied the same entries", || {
            hashes = self.nodes.values().map(|node| node.hash().wait().unwrap()).collect();
            hashes.iter().all(|hash| hash.applied == hashes[0].applied)
        });
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:#?}");
    }
}

/// Returns the usual address of a machine.
pub(crate) fn address(name: &str) -> String {
    format!("{name}:1")
}

/// Returns the result of a change. On a busy machine, members can respond so late that the leader
/// refuses a valid change, so this tries up to three times.
#[track_caller]
pub(crate) fn succeed<T>(call: impl Fn() -> Call<T>) -> T {
    for _ in 0..2 {
        match call().wait() {
            Err(error) if error.is_unavailable() || error.is_no_quorum() => {}
            result => return result.unwrap(),
        }
    }
    call().wait().unwrap()
}

/// Waits until the list of a node meets a condition, and returns it.
#[track_caller]
pub(crate) fn wait_for_list(node: &Node, is_wanted: impl Fn(&MemberList) -> bool) -> MemberList {
    let (changes, mut last) = (node.members().watch(), None);
    loop {
        match changes.next().wait_timeout(TIMEOUT) {
            Ok(list) if is_wanted(&list) => return list,
            Ok(list) => last = Some(list),
            Err(error) => panic!("{error}: {last:#?} {:#?}", node.status()),
        }
    }
}

/// Waits until a node lists `voters` members that all vote and have announced a boot, itself too.
#[track_caller]
pub(crate) fn wait_for_voters(node: &Node, voters: usize) {
    let is_settled = |it: &MemberInfo| it.role == MemberRole::Voter && it.version.is_some();
    wait_for_list(node, |list| {
        list.members.len() == voters
            && list.members.iter().all(is_settled)
            && list.get(node.id()).is_some()
    });
}

/// Waits for the last entry of the pending change of the members. The node must be a voter.
#[track_caller]
pub(crate) fn finish_change(node: &Node) {
    // This changes nothing, but waits for the change before it.
    succeed(|| node.members().promote(node.id()));
}

/// Waits until a node halts, and returns the error of its calls.
#[track_caller]
pub(crate) fn wait_for_halt(node: &Node) -> Error {
    let changes = node.members().watch();
    loop {
        if let Err(error) = changes.next().wait_timeout(TIMEOUT) {
            assert!(error.is_halted(), "{error}: {:#?}", node.status());
            return error;
        }
    }
}

/// Returns the replicated part of a list, without the measurements of the leader.
pub(crate) fn summary(list: &MemberList) -> String {
    let line = |it: &MemberInfo| {
        format!(
            "{} {} at {}: {}, replaces {:?}\n",
            it.id, it.name, it.address, it.role, it.replaces
        )
    };
    format!("{}version {}", list.members.iter().map(line).collect::<String>(), list.version)
}

#[track_caller]
pub(crate) fn assert_says(error: &Error, text: &str) {
    assert!(error.to_string().contains(text), "{text:?} is not in {error:?}");
}

#[derive(Default)]
pub(crate) struct RoutedNetwork {
    routes: Mutex<Routes>,
    has_sent: Condvar,
}

#[derive(Default)]
struct Routes {
    /// The node that was started last at each address.
    inboxes: BTreeMap<String, Inbox>,
    /// The seeds that lead to several addresses, like DNS names.
    groups: BTreeMap<String, Vec<String>>,
    outages: BTreeMap<String, Outage>,
}

/// What the network drops for one address. Each kind includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outage {
    /// The envelopes to it, but not the messages of the search.
    Envelopes,
    /// Everything to it.
    Incoming,
    /// Everything to it and from it.
    Total,
}

impl Routes {
    /// Returns the inbox at `to`, unless it has an outage of this kind or `from` has a total one.
    fn receiver(&self, from: &str, to: &str, kind: Outage) -> Option<Inbox> {
        let has = |address: &str, kind| self.outages.get(address).is_some_and(|it| *it >= kind);
        self.inboxes.get(to).filter(|_| !has(to, kind) && !has(from, Outage::Total)).cloned()
    }
}

impl RoutedNetwork {
    /// Returns the transport of a node that listens at `address`.
    pub(crate) fn endpoint(self: &Arc<Self>, address: &str) -> RoutedEndpoint {
        let (inbox, peers) = Default::default();
        RoutedEndpoint { network: Arc::clone(self), address: address.to_owned(), inbox, peers }
    }

    /// Lets the node at `old` listen at `new` too.
    pub(crate) fn add_address(&self, old: &str, new: &str) {
        let mut routes = self.routes.lock();
        let inbox = routes.inboxes[old].clone();
        routes.inboxes.insert(new.to_owned(), inbox);
    }

    /// Lets a seed lead to several addresses.
    pub(crate) fn set_group(&self, seed: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        self.routes.lock().groups.insert(seed.to_owned(), addresses);
    }

    /// Drops all messages to an address. The node there can still send.
    pub(crate) fn block(&self, address: &str) {
        self.set_outage(address, Outage::Incoming);
    }

    pub(crate) fn set_outage(&self, address: &str, outage: Outage) {
        self.routes.lock().outages.insert(address.to_owned(), outage);
    }

    /// Ends the outage of an address.
    pub(crate) fn unblock(&self, address: &str) {
        self.routes.lock().outages.remove(address);
    }
}

pub(crate) struct RoutedEndpoint {
    network: Arc<RoutedNetwork>,
    address: String,
    inbox: OnceLock<Inbox>,
    peers: Mutex<Vec<Peer>>,
}

impl Transport for RoutedEndpoint {
    fn start(&self, inbox: Inbox) {
        self.inbox.set(inbox.clone()).unwrap();
        self.network.routes.lock().inboxes.insert(self.address.clone(), inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        *self.peers.lock() = peers.to_vec();
    }

    fn send(&self, to: NodeId, _: Lane, envelope: Bytes) {
        let address = self.peers.lock().iter().find(|it| it.id == to).map(|it| it.address.clone());
        let receiver = address.and_then(|address| {
            self.network.routes.lock().receiver(&self.address, &address, Outage::Envelopes)
        });
        if let Some(receiver) = receiver {
            // The node at the address rejects an envelope for another member.
            drop(receiver.deliver(self.inbox.get().unwrap().id(), envelope));
        }
        self.network.has_sent.notify_all();
    }

    fn send_to(&self, address: &str, message: Bytes) {
        let own = self.inbox.get().unwrap();
        let group = self.network.routes.lock().groups.get(address).cloned();
        if let Some(group) = &group {
            own.report_nodes(address, group.len());
        }
        for to in group.unwrap_or_else(|| vec![address.to_owned()]) {
            let receiver =
                self.network.routes.lock().receiver(&self.address, &to, Outage::Incoming);
            if let Some(receiver) = receiver {
                // The node may be closed.
                drop(receiver.deliver_from(own.name(), &own.address(), message.clone()));
            }
        }
        self.network.has_sent.notify_all();
    }
}
