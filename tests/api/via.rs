//! Runs a test twice: with the stores of nodes, and with clients of these nodes.

use std::process::{ExitCode, Termination};

use quorate::watch::Cache;
use quorate::{Access, Config, LocalCluster, Revision, Store};

use super::cluster::{ClusterChecks, TIMEOUT, open_with};

/// How a test reaches the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Node,
    /// A client with access to everything, which knows only the address of one member.
    Client,
}

impl Via {
    /// Opens a cluster, and returns it with a store for each member.
    pub(crate) fn open(self, members: usize) -> (LocalCluster, Vec<Store>) {
        self.open_with(members, |_, config| config)
    }

    pub(crate) fn open_with(
        self,
        members: usize,
        change: fn(usize, Config) -> Config,
    ) -> (LocalCluster, Vec<Store>) {
        let cluster = open_with(members, change);
        let stores = (0..members).map(|member| self.store(&cluster, member)).collect();
        (cluster, stores)
    }

    pub(crate) fn open_single(self) -> (LocalCluster, Store) {
        let (cluster, mut stores) = self.open(1);
        (cluster, stores.remove(0))
    }

    /// Returns the store of a member, or a new client of it.
    pub(crate) fn store(self, cluster: &LocalCluster, member: usize) -> Store {
        match self {
            Self::Node => cluster.store_at(member),
            Self::Client => cluster.connect(
                &[member],
                &format!("client-{member}"),
                Access::all().administration(),
            ),
        }
    }

    /// Stops the only member of a cluster, after its client has disconnected.
    pub(crate) fn stop(self, cluster: &LocalCluster, store: &Store) {
        if self == Self::Client {
            store.disconnect().wait().unwrap();
        }
        cluster.stop(0).wait().unwrap();
    }

    /// Waits until a cache has a write of its own store. On a node, it has it at once.
    pub(crate) async fn wait_for_cache(self, cache: &Cache, written: Revision) {
        if self == Self::Client {
            cache.wait_for(written).timeout(TIMEOUT).await.unwrap();
        }
    }
}

/// Defines the tests `NAME::node` and `NAME::client` for each function that takes a [`Via`].
///
/// The compiler reports a function that is missing from the list as unused.
macro_rules! test_both {
    (async: $($name:ident),+ $(,)?) => {$(
        mod $name {
            #[tokio::test]
            async fn node() {
                $crate::via::assert_success(super::$name($crate::via::Via::Node).await);
            }

            #[tokio::test]
            async fn client() {
                $crate::via::assert_success(super::$name($crate::via::Via::Client).await);
            }
        }
    )+};
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            fn node() {
                $crate::via::assert_success(super::$name($crate::via::Via::Node));
            }

            #[test]
            fn client() {
                $crate::via::assert_success(super::$name($crate::via::Via::Client));
            }
        }
    )+};
}

pub(crate) use test_both;

/// Checks the result of a test that may return one. A failed test prints its error.
pub(crate) fn assert_success(result: impl Termination) {
    assert_eq!(result.report(), ExitCode::SUCCESS);
}
