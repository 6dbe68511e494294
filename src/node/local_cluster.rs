//! A throwaway cluster for the tests of an application.

use std::time::Duration;

use tempfile::TempDir;

use super::{BlockingCall, LocalNetwork, Node};
use crate::api::Store;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::membership::MAX_MEMBERS;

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
        Ok(Self { store, nodes, network, _dir: dir })
    }

    /// Returns the store of the first member. Its clones work until the cluster is dropped.
    pub fn store(&self) -> &Store {
        &self.store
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
