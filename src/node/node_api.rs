//! The interface between handles and their node.
//!
//! Handles ([`Store`](crate::Store) and the types built on it) access their node only through
//! [`NodeApi`]. `node/` implements this trait with threads, and the crate `quorate-sim` without
//! threads, for simulations. The same handles therefore work in both.

use bytes::{Bytes, BytesMut};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::ids::{ClusterId, Index, LeaseId, NodeId, Revision, Term};
use crate::managed_lease::{LeaseOpened, LeaseOpening, LeaseReleases, LeaseState};
use crate::membership::MemberList;
use crate::mvcc::{KeyRange, MvccReader, PinnedHistory};
use crate::state_machine::CommandResponse;
use crate::state_machine::lease::LeasePage;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::oneshot;
use crate::time::Instant;
use crate::watch_hub::WatchHub;

/// The sender of a response. If it is dropped unused, the call fails with `is_closed`.
pub type ResponseSender<T> = oneshot::Sender<Result<T>>;

/// A request from a handle to its node.
///
/// Each request gets exactly one response, at the latest when its timeout expires.
#[derive(Debug)]
pub enum Request {
    /// A write. `payload` comes from `Command::encode`: free space for a header, then the command.
    Write { payload: BytesMut, timeout: Duration, response: ResponseSender<CommandResponse> },
    /// A linearizable read. The response is sent when the local state is recent enough to read.
    Read { timeout: Duration, response: ResponseSender<()> },
    /// A compaction. The response is sent when this member has freed the compacted versions.
    Compact { payload: BytesMut, timeout: Duration, response: ResponseSender<CommandResponse> },
    /// Pins the local history, so that the caller can read it on its own thread.
    Pin { response: ResponseSender<PinnedHistory> },
    /// Renews a lease, which then has its full TTL again.
    KeepAlive { lease: LeaseId, timeout: Duration, response: ResponseSender<CommandResponse> },
    /// Grants a lease or adopts an existing one, and renews it until its holder releases it.
    OpenLease { opening: LeaseOpening, timeout: Duration, response: ResponseSender<LeaseOpened> },
    /// Returns information about a lease and the store's revision at that time.
    ///
    /// The result is linearizable. `scope` is the key prefix of the handle (see
    /// [`Store::scoped`](crate::Store::scoped)). The lease is `None` if it does not exist or
    /// belongs to another scope. The attached keys are included only if `with_keys` is set.
    LeaseInfo {
        lease: LeaseId,
        scope: Bytes,
        with_keys: bool,
        timeout: Duration,
        response: ResponseSender<LeaseState>,
    },
    /// Returns a page of the leases in `scope` (a key prefix) that this member knows.
    ListLeases { scope: Bytes, after: LeaseId, response: ResponseSender<(Revision, LeasePage)> },
    /// Returns the keys and values of the attributes in a range, as this member knows them.
    ListAttributes { range: KeyRange, response: ResponseSender<Vec<(Bytes, Bytes)>> },
    /// Returns the members that this member knows.
    ListMembers { response: ResponseSender<MemberList> },
    /// The response is sent when the version of the members is higher than `after`. Dropping the
    /// receiver cancels the request.
    MembersChanged { after: Index, response: ResponseSender<()> },
    /// A timer. The response is sent when the timeout expires. Dropping the receiver cancels it.
    Timer { timeout: Duration, response: ResponseSender<()> },
    /// Ends the sessions of this node before it closes. The response is sent when their leases are
    /// revoked, and all other requests have their responses or have waited too long for a leader.
    EndSessions { response: ResponseSender<()> },
    /// Transfers leadership to another member.
    Transfer { to: NodeId, timeout: Duration, response: ResponseSender<()> },
    /// Founds a cluster, which is empty or has the data of a backup.
    Found { backup: Option<PathBuf>, response: ResponseSender<()> },
    /// Removes the member of a closing node from its cluster.
    Leave { timeout: Duration, response: ResponseSender<CommandResponse> },
}

/// What the calling thread does after submitting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitMode {
    /// The caller only runs the event loop. The node's own threads write the log.
    Async,
    /// The caller calls [`NodeApi::process_submitted`] soon. Until then, other callers can add
    /// requests to the same batch.
    Batched,
    /// The caller runs the event loop, and then writes the log itself ([`NodeApi::run_log_io`]).
    /// This saves waking the log thread.
    Blocking,
}

/// The part of a response header that does not depend on the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    pub cluster: ClusterId,
    pub member: NodeId,
    pub term: Term,
}

/// The limits that are checked on the caller's thread, before a request is submitted.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Writes that need memory are rejected once the live data has this size, in bytes.
    pub quota_bytes: u64,
    /// Whether the history counts as live data ([`Config::retain_all`](crate::Config::retain_all)).
    pub quota_includes_history: bool,
    pub request_timeout: Duration,
    /// The shortest TTL of a lease.
    pub min_ttl: Duration,
    /// The shortest TTL of a lease that is granted for a session.
    pub min_session_ttl: Duration,
}

/// The interface through which handles use their node.
pub trait NodeApi: Send + Sync + 'static {
    /// Submits a request without blocking. If this fails, the node has not accepted the request.
    fn submit(&self, request: Request, mode: SubmitMode) -> Result<()>;

    /// Returns whether several callers are active, so that batching their requests is worthwhile.
    fn is_busy(&self) -> bool;

    /// Processes the submitted requests, unless another thread already does.
    fn process_submitted(&self);

    /// Writes the log on the calling thread until `is_done` returns true or no write is queued.
    ///
    /// Callers that would block anyway use this, because it saves waking another thread.
    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool);

    /// Runs `task` later on a thread of the node. The task may submit requests.
    ///
    /// Code that runs while the node delivers a response must not submit requests itself, and uses
    /// this instead. After the node has shut down, `task` is dropped without being run.
    fn defer(&self, task: Box<dyn FnOnce() + Send>);

    /// Returns the current time of the node's clock.
    fn now(&self) -> Instant;

    /// Converts a time of the node's clock to a time of the system's clock.
    fn system_time(&self, at: Instant) -> std::time::Instant;

    /// Blocks the calling thread until `is_woken` returns true or the `deadline` is reached.
    ///
    /// Returns false on a timeout. The code that makes `is_woken` true must also unpark the thread.
    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool;

    /// Returns a reader of the newest published revision. It can be used on any thread.
    ///
    /// Fails after the node has shut down.
    fn reader(&self) -> Result<&MvccReader>;

    /// Returns a reader, also after a disk failure has halted the node.
    ///
    /// The state is still intact then. After any other failure, this fails like
    /// [`reader`](Self::reader).
    fn intact_reader(&self) -> Result<&MvccReader> {
        self.reader()
    }

    /// Returns a reader for a request that has its response, also if the node has closed since.
    fn response_reader(&self) -> Result<&MvccReader> {
        self.intact_reader()
    }

    /// Returns the hub that manages the watchers of this node.
    fn watch_hub(&self) -> &Arc<WatchHub>;

    /// Returns where callers report the keys that the node must delete for them.
    fn lease_releases(&self) -> &LeaseReleases;

    /// Returns the error for requests to a node that is closed or halted.
    fn shutdown_error(&self) -> Error;

    /// Returns whether this node is the leader and the only voter.
    ///
    /// In that case, no other member can have acknowledged a write. The published state is
    /// therefore the newest one, and a linearizable read needs no quorum round.
    fn leads_alone(&self) -> bool;

    /// Returns whether the published state contains all writes acknowledged more than `age` ago.
    ///
    /// This includes writes that other members acknowledged, because a quorum has confirmed how
    /// recent the state is. `age` is measured with this node's clock.
    fn is_current_within(&self, age: Duration) -> bool;

    fn node_info(&self) -> NodeInfo;

    /// Returns the name of a member, as far as this member knows.
    fn member_name(&self, member: NodeId) -> Option<String>;

    fn limits(&self) -> Limits;

    /// Returns a number of at least `least` that this node has not returned since it was opened.
    ///
    /// Callers use it to build unique names.
    fn unique_number(&self, least: u64) -> u64;
}

/// Implements [`NodeApi::unique_number`]. `last` is the number that was returned last.
pub fn next_unique_number(last: &AtomicU64, least: u64) -> u64 {
    let next = |last: u64| last.saturating_add(1).max(least);
    let last = last.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
    next(last.unwrap_or_else(|last| last))
}

#[cfg(test)]
mod tests;
