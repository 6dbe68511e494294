//! A throwaway cluster for the tests of an application.

use std::time::Duration;

use tempfile::TempDir;

use super::{BlockingCall, LocalConnector, LocalNetwork, Node, connect};
use crate::api::{Access, Call, Store};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::membership::MAX_MEMBERS;
use crate::remote::ClientServer;
use crate::sync::atomic::{AtomicUsize, Ordering};

/// How long the members may take to elect their first leader.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster in this process and in a temporary directory, for tests (feature `test-util`).
///
/// The members are named "m0", "m1" and so on. They write and sync real logs. Their election
/// timeout is 300 ms, so that a test of a failover is short. Dropping the cluster stops the members
/// and deletes their data.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> quorate::Result<()> {
/// let cluster = quorate::LocalCluster::open(3).await?;
///
/// cluster.store().put("color", "green").await?;
///
/// // The other members continue without the first one.
/// cluster.network().isolate(cluster.nodes()[0].id());
/// let color = cluster.nodes()[1].store().get("color").await?;
/// assert_eq!(color.kv.unwrap().value(), b"green");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct LocalCluster {
    store: Store,
    servers: Vec<ClientServer>,
    /// The number of clients so far.
    clients: AtomicUsize,
    nodes: Vec<Node>,
    network: LocalNetwork,
    /// The last field, so that it is deleted after the nodes have stopped.
    _dir: TempDir,
}

impl LocalCluster {
    /// Starts a cluster with 1 to 32 members, and waits until all of them are ready.
    ///
    /// # Errors
    ///
    /// - [`is_config`](Error::is_config) for another number of members.
    /// - [`is_io`](Error::is_io) if the temporary directory cannot be written.
    /// - [`is_timeout`](Error::is_timeout) if there is no leader after a minute.
    pub fn open(members: usize) -> BlockingCall<Self> {
        Self::open_with(members, |config| config)
    }

    /// Like [`open`](Self::open), but `configure` changes the settings of each member first.
    ///
    /// ```
    /// use quorate::LocalCluster;
    ///
    /// let cluster = LocalCluster::open_with(1, |config| config.retain_all(true)).wait()?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`open`](Self::open) and of [`Node::open`].
    pub fn open_with(
        members: usize,
        configure: impl Fn(Config) -> Config + Send + 'static,
    ) -> BlockingCall<Self> {
        BlockingCall::new(move || Self::start(members, &configure))
    }

    fn start(members: usize, configure: &dyn Fn(Config) -> Config) -> Result<Self> {
        let wrong_size = || {
            Error::config(format!("a cluster cannot have {members} members (1 to {MAX_MEMBERS})"))
        };
        if members > MAX_MEMBERS {
            return Err(wrong_size());
        }
        let dir = tempfile::tempdir()
            .map_err(|error| Error::io("cannot create a temporary directory", error))?;
        let (network, names) = (LocalNetwork::new(), (0..members).map(|nth| format!("m{nth}")));
        let open = |name: String| {
            let config = Config::new(&name, dir.path().join(&name))
                .seeds(names.clone())
                .voters(members)
                .found_if_all_empty(true)
                .heartbeat_interval(Duration::from_millis(30))
                .election_timeout(Duration::from_millis(300));
            Node::open(configure(config), network.endpoint()).wait()
        };
        let nodes = names.clone().map(open).collect::<Result<Vec<_>>>()?;
        nodes.iter().try_for_each(|node| node.wait_ready(READY_TIMEOUT).wait())?;
        let store = nodes.first().ok_or_else(wrong_size)?.store();
        let servers = nodes.iter().map(Node::client_server).collect();
        Ok(Self { store, servers, clients: AtomicUsize::new(0), nodes, network, _dir: dir })
    }

    /// Returns the store of the first member. Its clones work until the cluster is dropped.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Connects a [client](crate::client) with a name and an access.
    ///
    /// The first client begins at the first member, the second one at the second, and so on. A
    /// client continues with the next member when its own is closed or isolated.
    ///
    /// ```
    /// use quorate::{Access, KeyRange, LocalCluster};
    ///
    /// let cluster = LocalCluster::open(1).wait()?;
    /// let access = Access::none().read_write(KeyRange::prefix("jobs/"));
    /// let worker = cluster.client("worker", access).wait()?;
    /// worker.queue("jobs").enqueue("resize").wait()?;
    /// assert!(worker.get("secret").wait().unwrap_err().is_permission_denied());
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`connect`].
    pub fn client(&self, name: &str, access: Access) -> Call<Store> {
        let (servers, name) = (self.servers.clone(), name.to_owned());
        let links = AtomicUsize::new(self.clients.fetch_add(1, Ordering::Relaxed));
        connect(LocalConnector::new(move || {
            let server = &servers[links.fetch_add(1, Ordering::Relaxed) % servers.len()];
            server.accept(&name, access.clone())
        }))
    }

    /// Returns the members. [Close](Node::close) one to test how the others continue.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the network of the members, which can delay and drop their messages.
    pub fn network(&self) -> &LocalNetwork {
        &self.network
    }
}
