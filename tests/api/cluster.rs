//! A cluster with temporary directories that communicates over a [`LocalNetwork`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::{ClientServer, LocalConnector, connect};
use quorate::{Access, Config, LocalNetwork, Node, NodeId, Role, StateHash, Store, Transport};
use tempfile::TempDir;

use super::routed::{finish_change, wait_for_voters};
use super::via::Via;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Longer than any operation in these tests takes, so that only a call that hangs times out.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct TestCluster {
    pub(crate) network: LocalNetwork,
    via: Via,
    /// The clients that [`store`](Self::store) has connected, by member.
    clients: Mutex<BTreeMap<usize, Store>>,
    /// The server of the last node that was opened for each member.
    servers: Arc<Mutex<BTreeMap<usize, ClientServer>>>,
    configs: Vec<Config>,
    nodes: Vec<Option<Node>>,
    /// The id with which each member was last opened.
    ids: Vec<NodeId>,
    // Declared after the nodes, so that the directories are deleted after the nodes are dropped.
    root: TempDir,
}

impl TestCluster {
    /// Opens a cluster with `members` members, and waits until all of them vote.
    pub(crate) fn open(members: usize) -> Self {
        Self::open_with(members, |_, config| config)
    }

    /// Opens a cluster, after `change` has modified the settings of each member.
    pub(crate) fn open_with(members: usize, change: impl Fn(usize, Config) -> Config) -> Self {
        let mut cluster = Self::closed(members, change);
        (0..members).for_each(|member| cluster.reopen(member));
        cluster.wait_ready();
        cluster
    }

    /// Opens a cluster that starts with the data of a backup.
    pub(crate) fn restore(members: usize, backup: &Path) -> Self {
        let mut cluster = Self::closed(members, |_, config| config.found_if_all_empty(false));
        (0..members).for_each(|member| cluster.reopen(member));
        cluster.node(0).found_from(backup).wait().unwrap();
        cluster.wait_ready();
        cluster
    }

    /// Returns a cluster of three in which only member 0 runs, and has never had a leader.
    pub(crate) fn without_quorum(change: impl Fn(usize, Config) -> Config) -> Self {
        let mut cluster = Self::open_with(3, change);
        (0..3).for_each(|member| drop(cluster.remove_node(member)));
        cluster.reopen(0);
        cluster
    }

    /// Creates the settings of the members. They found the cluster when all of them are open.
    pub(crate) fn closed(members: usize, change: impl Fn(usize, Config) -> Config) -> Self {
        let root = tempfile::tempdir().unwrap();
        let names = &NAMES[..members];
        let configs = names.iter().enumerate().map(|(member, name)| {
            let config = Config::new(*name, root.path().join(name))
                .seeds(names.iter().copied())
                .voters(members)
                .found_if_all_empty(true)
                .heartbeat_interval(Duration::from_millis(20))
                .election_timeout(Duration::from_millis(200))
                .request_timeout(TIMEOUT);
            change(member, config)
        });
        let configs = configs.collect();
        let nodes = names.iter().map(|_| None).collect();
        let ids = vec![NodeId::default(); members];
        let (via, (clients, servers)) = (Via::Node, Default::default());
        Self { network: LocalNetwork::new(), via, clients, servers, configs, nodes, ids, root }
    }

    pub(crate) fn via(self, via: Via) -> Self {
        Self { via, ..self }
    }

    /// Waits until all open members vote, and the log has all entries of their starts.
    pub(crate) fn wait_ready(&self) {
        for node in self.nodes.iter().flatten() {
            wait_for_voters(node, self.nodes.len());
        }
        if self.nodes.len() > 1 {
            finish_change(self.node(0));
        }
    }

    /// Runs a test through each member in turn, always with an empty store, and then checks that
    /// all members have the same data.
    pub(crate) fn test_through_each(&self, works: impl Fn(&Store)) {
        for member in 0..self.nodes.len() {
            let store = self.store(member);
            works(&store);
            store.delete(..).wait().unwrap();
        }
        self.assert_equal_hashes();
    }

    pub(crate) fn reopen(&mut self, member: usize) {
        assert!(self.nodes[member].is_none(), "the member is already open");
        let config = self.configs[member].clone();
        self.open_member(member, config, self.network.endpoint());
    }

    /// Opens a member with other settings or another transport.
    pub(crate) fn open_member(&mut self, member: usize, config: Config, transport: impl Transport) {
        let node = Node::open(config, transport).wait().unwrap();
        self.ids[member] = node.id();
        self.servers.lock().unwrap().insert(member, node.client_server());
        self.nodes[member] = Some(node);
    }

    /// Closes a member, after its client has disconnected.
    pub(crate) fn close(&mut self, member: usize) {
        if let Some(client) = self.clients.get_mut().unwrap().remove(&member) {
            client.disconnect().wait().unwrap();
        }
        self.remove_node(member).close(TIMEOUT).wait().unwrap();
    }

    /// Removes a node from the cluster. Dropping it does not transfer the leadership, closing it
    /// does.
    pub(crate) fn remove_node(&mut self, member: usize) -> Node {
        self.nodes[member].take().expect("the member is not open")
    }

    pub(crate) fn node(&self, member: usize) -> &Node {
        self.nodes[member].as_ref().expect("the member is not open")
    }

    /// Returns the store of a member, or always the same client of it: see [`Via`].
    pub(crate) fn store(&self, member: usize) -> Store {
        if self.via == Via::Node {
            return self.node(member).store();
        }
        let connect = || self.connect(&[member], NAMES[member], Access::all());
        self.clients.lock().unwrap().entry(member).or_insert_with(connect).clone()
    }

    /// Returns the server that the clients of a member share.
    pub(crate) fn server(&self, member: usize) -> ClientServer {
        self.servers.lock().unwrap()[&member].clone()
    }

    /// Connects a new client to one of `members`.
    pub(crate) fn connect(&self, members: &[usize], name: &str, access: Access) -> Store {
        connect(self.connector(members, name, access)).wait_timeout(TIMEOUT).unwrap()
    }

    /// Returns a connector that opens links to `members` in turn.
    pub(crate) fn connector(
        &self,
        members: &[usize],
        name: &str,
        access: Access,
    ) -> LocalConnector {
        let (servers, members, name) =
            (Arc::clone(&self.servers), members.to_vec(), name.to_owned());
        let links = AtomicUsize::new(0);
        LocalConnector::new(move || {
            let member = members[links.fetch_add(1, Ordering::Relaxed) % members.len()];
            servers.lock().unwrap()[&member].accept(&name, access.clone())
        })
    }

    pub(crate) fn id(&self, member: usize) -> NodeId {
        self.ids[member]
    }

    pub(crate) fn config(&self, member: usize) -> Config {
        self.configs[member].clone()
    }

    /// Changes the settings with which a member is opened the next time.
    pub(crate) fn change_config(&mut self, member: usize, change: impl Fn(Config) -> Config) {
        self.configs[member] = change(self.config(member));
    }

    pub(crate) fn dir(&self, member: usize) -> PathBuf {
        self.root.path().join(NAMES[member])
    }

    pub(crate) fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|member| self.nodes[*member].is_some()).collect()
    }

    /// Waits until a member has applied every write that was acknowledged before this call, which
    /// is what a linearizable read does.
    pub(crate) fn catch_up(&self, member: usize) {
        self.node(member).store().get("any").wait().unwrap();
    }

    /// Returns the leader, and waits for one if necessary.
    pub(crate) fn leader(&self) -> usize {
        self.leader_among(&self.members())
    }

    /// Returns the leader among `members`. The other members may be isolated.
    pub(crate) fn leader_among(&self, members: &[usize]) -> usize {
        let leads = |member: &usize| self.node(*member).status().role == Role::Leader;
        // Each round waits for a leader. Another round is needed if the leader has changed
        // meanwhile.
        for _ in 0..100 {
            members.iter().for_each(|member| self.catch_up(*member));
            if let Some(leader) = members.iter().copied().find(leads) {
                return leader;
            }
        }
        panic!("no leader stays: {:#?}", members.iter().map(|member| self.node(*member).status()));
    }

    /// Returns a member that is not the leader.
    pub(crate) fn follower(&self) -> usize {
        let leader = self.leader();
        self.members().into_iter().find(|member| *member != leader).expect("there is no follower")
    }

    /// Returns the hashes of all members at the same log index (`INV-11`).
    pub(crate) fn hashes(&self) -> Vec<StateHash> {
        for _ in 0..100 {
            self.members().into_iter().for_each(|member| self.catch_up(member));
            let hashes: Vec<_> =
                self.members().iter().map(|m| self.node(*m).hash().wait().unwrap()).collect();
            if hashes.iter().all(|hash| hash.applied == hashes[0].applied) {
                return hashes;
            }
        }
        panic!("the members did not reach the same log index");
    }

    #[track_caller]
    pub(crate) fn assert_equal_hashes(&self) {
        let hashes = self.hashes();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:#?}");
    }
}

/// Returns the value of a key with a linearizable read.
pub(crate) fn value(store: &Store, key: impl Into<String>) -> Option<Vec<u8>> {
    store.get(key.into()).wait().unwrap().kv.map(|kv| kv.value().to_vec())
}
