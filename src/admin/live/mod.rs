//! Shows and manages a running node: the [`Monitor`], and both ends of the link of an operator.
//!
//! Each operator request opens its own link to one node, on the client port. An ordinary client
//! would not do: it needs a quorum to connect, and retries a request on another member. But
//! `status`, `backup` and `bootstrap` matter most when there is no quorum, and a retried
//! `bootstrap` could create a second cluster. HTTP is not used either, because it would need its
//! own login and TLS, which the client port already has.

mod client;
mod clients;
mod dashboard;
mod frame;
mod groups;
mod overview;
mod pipe;
mod queues;
mod server;
mod summary;
mod unusual;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use self::client::Admin;
pub use self::clients::{ClientSummary, ClientVersion, ConnectionVersion};
#[cfg(any(test, feature = "internals"))]
pub use self::frame::AdminRequest;
pub use self::groups::{GroupMemberSummary, GroupSummary};
pub use self::overview::{ContenderSummary, LockSummary, Overview, OverviewList, ShardsSummary};
use self::overview::{ScanLimits, scan};
pub use self::queues::{QueueSummary, WorkerSummary};
use self::server::AdminServer;
pub use self::summary::{MemberSummary, NodeSummary};
use crate::admin::locks::{ContenderKeys, LockSource, describe_owners};
use crate::admin::stopped::LockEntry;
use crate::admin::view::StateView;
use crate::api::{Call, Store, check_readiness};
use crate::base::status::Status;
use crate::client::ClientServer;
pub use crate::coordination::ScheduleSummary;
use crate::error::Result;
use crate::mvcc::RangeSet;
use crate::node::{BlockingCall, Node, NodeRef};
use crate::requests::MAX_NAMED_LEASES;

/// The maximum size of the results that one [`Admin`] request may hold in the node's memory.
const MAX_RESULT_BYTES: usize = 32 << 20;

/// Describes a node of this process. Created by [`Node::monitor`].
///
/// It is cheap to clone. Unlike a clone of the node, it does not keep the member running.
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// for queue in node.monitor().overview().await?.queues {
///     println!("{} has {} dead jobs", queue.name, queue.dead);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Monitor {
    node: NodeRef,
}

impl Monitor {
    /// Returns what [`Node::status`] returns.
    pub fn status(&self) -> Status {
        self.node.status()
    }

    /// Works like [`Node::check_readiness`], and fails with the same errors.
    pub fn check_readiness(&self, timeout: Duration) -> Call<()> {
        check_readiness(&self.node.store(), timeout)
    }

    /// Returns what runs in the cluster, as this node knows it, and the clients of this node.
    ///
    /// The call waits up to half an election timeout for a quorum, and otherwise returns older
    /// data. It examines no ordinary key, and at most 50,000 keys of queues, schedules, groups and
    /// shards. It copies about 8 MiB, and [`Overview::omitted`] says what it has left out. It lists
    /// up to 20 members of each group and 20 connections of each client name, those with the rarest
    /// values and versions first. Writes continue meanwhile.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed) or [`Halted`](crate::ErrorKind::Halted) if the
    /// node has ended, unless a disk failure is the cause.
    pub fn overview(&self) -> BlockingCall<Overview> {
        let monitor = self.clone();
        BlockingCall::new(move || scan(&monitor, ScanLimits::BRIEF, &monitor.node.store()))
    }

    /// Returns the time with which the node compares due times, in milliseconds since 1970.
    ///
    /// ```no_run
    /// # fn example(node: quorate::Node) {
    /// println!("{}", node.monitor().wall_time_ms());
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn wall_time_ms(&self) -> u64 {
        self.node.wall_time_ms()
    }

    /// Pins the current state. Queries on the view show only the locks that `store` may read.
    fn view(&self, store: &Store) -> Result<StateView> {
        let mut view = self.node.with_state(|core| StateView::new(core.machine()))??;
        view.readable = store.scope().readable();
        view.max_bytes = MAX_RESULT_BYTES.min(store.backend_limits().buffers.buffer_bytes());
        Ok(view)
    }
}

impl LockSource for Monitor {
    fn find_contenders(&self, readable: &RangeSet, max_bytes: usize) -> Result<ContenderKeys> {
        self.node.with_state(|core| ContenderKeys::find(core.machine(), readable, max_bytes))?
    }

    fn describe_owners(&self, entries: &mut [LockEntry]) {
        // Reading the state blocks writes, so describe only a few entries at a time.
        for chunk in entries.chunks_mut(MAX_NAMED_LEASES) {
            // If the node has ended meanwhile, the entries stay without these details.
            let _ = self.node.with_state(|core| {
                describe_owners(core.machine(), Some(core.estimate_clock()), chunk);
                // The gap of an outage is only recorded with the tick that follows it.
                let has_ticked = core.machine().leases().clock().is_current(core.term());
                let is_in_gap = !has_ticked || core.outage().is_some();
                for held in chunk.iter_mut().filter_map(|entry| entry.held.as_mut()) {
                    held.is_lower_bound |= is_in_gap;
                }
            });
        }
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Monitor").field(&self.node.store()).finish()
    }
}

impl Node {
    /// Returns a handle that describes this node and its cluster to an operator.
    #[doc(hidden)]
    pub fn monitor(&self) -> Monitor {
        Monitor { node: NodeRef::new(self) }
    }

    /// Returns a server for [clients](crate::client) and for the CLI `quorate`.
    ///
    /// Create one server for a node, and clone it: its limits apply to all its clients together.
    pub fn client_server(&self) -> ClientServer {
        let admin = AdminServer::new(self.monitor());
        let node = NodeRef::new(self);
        let connected = Arc::clone(node.connected_clients());
        ClientServer::new(node.backend(), node.cluster_token(), Some(Box::new(admin)), connected)
    }
}
