//! Runs a test twice: with the stores of nodes, and with clients of these nodes.

use std::process::{ExitCode, Termination};

use quorate::watch::Cache;
use quorate::{Config, Revision};

use super::cluster::{TIMEOUT, TestCluster};

/// What [`TestCluster::store`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Node,
    /// A client with access to everything, which knows only the address of that member.
    Client,
}

impl Via {
    pub(crate) fn open(self, members: usize) -> TestCluster {
        TestCluster::open(members).via(self)
    }

    pub(crate) fn open_with(
        self,
        members: usize,
        change: impl Fn(usize, Config) -> Config,
    ) -> TestCluster {
        TestCluster::open_with(members, change).via(self)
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
                super::$name($crate::via::Via::Node);
            }

            #[test]
            fn client() {
                super::$name($crate::via::Via::Client);
            }
        }
    )+};
}

pub(crate) use test_both;

/// Checks the result of a test that may return one. A failed test prints its error.
pub(crate) fn assert_success(result: impl Termination) {
    assert_eq!(result.report(), ExitCode::SUCCESS);
}
