//! The interface through which handles, such as [`Store`](crate::Store), submit their requests.
//!
//! A [`Backend`] accepts requests, which are plain data (`request.rs`). A node is a backend, and so
//! is a client that is connected to a cluster (`client/`). The crate `quorate-sim` runs both
//! without threads. The same handles therefore work with every kind of backend.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{CallerState, HolderId, HolderReserve, Request, ReserveSlot, Response, quota};
use crate::base::codec::impl_encode;
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{ClusterId, Index, LeaseId, NodeId, Revision, Term};
use crate::base::role_records::RoleRecords;
use crate::base::sync::oneshot;
use crate::base::time::{Instant, timeouts};
use crate::config::BufferBudget;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::MvccReader;
use crate::mvcc::watch::WatchSource;
use crate::state_machine::{Command, QueueSummary};

/// A node or a client, which serves the requests of handles.
pub trait Backend: Scheduler {
    /// Submits a request without blocking. If this fails, the request was not accepted.
    fn submit(&self, submission: Submission, mode: SubmitMode) -> Result<()>;

    /// Returns the data that callers read on their own threads. `None` on a client.
    fn local(&self) -> Option<&dyn LocalData>;

    fn watches(&self) -> &dyn WatchSource;

    /// Returns the state that the callers share with the backend.
    fn caller_state(&self) -> &CallerState;

    /// Returns the records through which roles report to the alarms and the metrics.
    fn roles(&self) -> &RoleRecords;

    fn info(&self) -> BackendInfo;

    fn limits(&self) -> Limits;

    /// Returns whether the cluster accepts a grant with an id that this backend has chosen.
    fn chooses_lease_ids(&self) -> bool {
        true
    }

    /// Returns the timeout of a request whose caller has set none.
    fn default_timeout(&self) -> Duration {
        self.limits().request_timeout
    }

    /// Fails if the backend has shut down. All further requests get the same error.
    fn check_open(&self) -> Result<()>;

    /// Fails if the backend serves no reads. For a node, see [`LocalData::reader`].
    fn check_readable(&self) -> Result<()> {
        let Some(local) = self.local() else { return self.check_open() };
        local.reader()?;
        Ok(())
    }

    /// Fails if a command exceeds the quota. A client leaves this check to its member.
    fn check_quota(&self, command: &Command) -> Result<()> {
        let Some(local) = self.local() else { return Ok(()) };
        quota::check(&self.limits(), local.reader()?, command)
    }

    /// Returns whether callers should use another member, because only others have room for data.
    ///
    /// At the quota no member has room, whatever its disk has.
    fn has_room_only_elsewhere(&self) -> bool {
        self.local().is_some_and(|local| {
            local.is_in_full_minority()
                && local.reader().is_ok_and(|reader| !quota::is_at_quota(&self.limits(), reader))
        })
    }

    /// Returns whether the host has [begun to stop](crate::Node::begin_stop) the node.
    fn is_stopping(&self) -> bool {
        self.caller_state().stopping.is_set()
    }

    /// Returns whether a handle may [close](super::control::EndSessions) the backend.
    fn can_disconnect(&self) -> bool {
        false
    }

    /// Returns whether the backend is in contact with its cluster, and so sees new writes.
    fn connection_state(&self) -> ConnectionState {
        let Some((since, reason)) = self.local().and_then(LocalData::outage) else {
            return ConnectionState::Connected;
        };
        ConnectionState::Reconnecting { since: self.system_time(since), reason }
    }
}

/// Whether a handle is in contact with its cluster: see
/// [`Store::connection_state`](crate::Store::connection_state).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum ConnectionState {
    /// The node receives new writes. For a client, the member that serves it receives them.
    Connected,
    /// The node waits for a leader or for its disk. A client waits for a member that has a quorum.
    #[non_exhaustive]
    Reconnecting {
        /// When the contact ended.
        #[cfg_attr(feature = "serde", serde(skip))]
        since: std::time::Instant,
        /// Why the last attempts have failed.
        reason: String,
    },
    /// Most members have refused the client for several election timeouts, and none accepts it.
    ///
    /// Its name or its certificate is no longer allowed, its format is unsupported, or the cluster
    /// was replaced. All calls and watchers fail with [`Refused`](ErrorKind::Refused). The client
    /// keeps trying, and is connected again when the cause is gone.
    #[non_exhaustive]
    Refused {
        /// When the contact ended.
        #[cfg_attr(feature = "serde", serde(skip))]
        since: std::time::Instant,
        /// The last refusal.
        reason: String,
    },
}

/// The clock of a backend, and the work that a caller's thread can do for it.
pub trait Scheduler: Send + Sync + 'static {
    /// Returns the current time of the backend's clock.
    fn now(&self) -> Instant;

    /// Converts a time of the backend's clock to a time of the system's clock.
    fn system_time(&self, at: Instant) -> std::time::Instant;

    /// Blocks the calling thread until `is_woken` returns true or the `deadline` is reached.
    ///
    /// Returns false on a timeout. The code that makes `is_woken` true must also unpark the thread.
    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool;

    /// Runs `task` later on a thread of the backend. The task may submit requests.
    ///
    /// Code that runs while a response is delivered must not submit requests directly, so it calls
    /// `defer` instead. After the backend has shut down, `task` is dropped without being run.
    fn defer(&self, task: Box<dyn FnOnce() + Send>);

    /// Returns whether several callers are active, so that batching their requests is worthwhile.
    fn is_busy(&self) -> bool {
        false
    }

    /// Processes the submitted requests, unless another thread already does.
    fn process_submitted(&self) {}

    /// Writes the log on the calling thread until `is_done` returns true or no write is queued.
    ///
    /// Callers that would block anyway use this, because it saves waking another thread.
    fn run_log_io(&self, _is_done: &mut dyn FnMut() -> bool) {}

    /// Fails if time has stopped for good, so that no response can arrive. Only a simulation stops.
    fn check_running(&self) -> Result<()> {
        Ok(())
    }
}

/// The published state of a member, which any thread can read.
pub trait LocalData {
    /// Returns a reader of the newest published revision.
    ///
    /// Fails while the member has diverged from a majority, and after the node has shut down. A
    /// halt after a disk failure is an exception, because it leaves the state in memory intact.
    fn reader(&self) -> Result<&MvccReader>;

    /// Returns a reader for the reads that remain after the node has responded to a request.
    ///
    /// Unlike [`reader`](Self::reader), this succeeds even if the node has closed after its
    /// response.
    fn response_reader(&self) -> Result<&MvccReader> {
        self.reader()
    }

    /// Returns whether this node is the leader and the only voter.
    ///
    /// In that case, no other member can have acknowledged a write. The published state is
    /// therefore the newest one, and a linearizable read needs no quorum round.
    fn leads_alone(&self) -> bool;

    /// Returns whether the node has applied the bootstrap, or the entry that made it a member.
    ///
    /// Until then, its state may lack data that is older than the node. Once true, this stays true.
    fn has_joined(&self) -> bool;

    /// Returns whether the published state contains all writes acknowledged more than `age` ago.
    ///
    /// This includes writes that other members acknowledged, because a quorum has confirmed how
    /// recent the state is. `age` is measured with this node's clock.
    fn is_current_within(&self, age: Duration) -> bool;

    /// Returns when this member stopped receiving new writes, and why. `None` if it receives them.
    fn outage(&self) -> Option<(Instant, String)>;

    /// Returns whether this member refuses data for which the disks of a quorum have room.
    fn is_in_full_minority(&self) -> bool;

    /// Returns the index of an entry that this member has applied, usually the last one.
    fn applied(&self) -> Index;

    /// Returns the name of a member, as far as this member knows.
    fn member_name(&self, member: NodeId) -> Option<String>;

    /// Describes the wait queue in `directory`, with up to `max_holders` of its holders.
    fn queue_summary(&self, directory: &[u8], max_holders: usize) -> QueueSummary;

    /// Maps each of `leases` to the name of the client that granted it. Omits leases without a
    /// client.
    fn clients_of(&self, leases: &[LeaseId]) -> BTreeMap<LeaseId, String>;

    /// Returns the version that the client `name` states with one of `leases`.
    ///
    /// Only operators see the result, so a backend that has no operators need not look.
    fn stated_version(&self, _name: &[u8], _leases: &[LeaseId]) -> Option<String> {
        None
    }
}

/// The sender of a response. If it is dropped unused, the call fails with `Closed`.
#[derive(Debug)]
pub struct ResponseSender {
    sender: oneshot::Sender<Result<Response>>,
    /// The caller's current tracing span, if there is one and the request is
    /// [timed](Request::is_timed).
    pub span: Option<Box<tracing::Span>>,
    /// The time at which the backend accepted the request. If the request is not timed, this is in
    /// the far future, so the request never counts as slow.
    pub started_at: Instant,
    /// The guard, the role or the job to which the request belongs, if any.
    pub holder: Option<HolderId>,
    /// The place of the request in the reserve, if the usual limits had no room for it.
    pub reserve_slot: Option<Box<ReserveSlot>>,
}

impl ResponseSender {
    /// Sends the response, unless the caller has dropped its call.
    pub fn send(self, response: Result<Response>) {
        let _ = self.sender.send(response);
    }

    /// Accepts a request of `bytes` that the usual limits refuse with `overload`, if it belongs to
    /// a holder and the reserve has room.
    pub fn use_reserve(
        &mut self,
        reserve: &Arc<HolderReserve>,
        bytes: usize,
        overload: Error,
    ) -> Result<()> {
        if self.reserve_slot.is_none() {
            let slot = self.holder.and_then(|holder| reserve.take(holder, bytes));
            self.reserve_slot = Some(Box::new(slot.ok_or(overload)?));
        }
        Ok(())
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// A request on its way to a backend. It gets exactly one response.
#[derive(Debug)]
pub struct Submission {
    pub request: Request,
    /// After this time, a request that waits for other members fails.
    pub timeout: Duration,
    /// See [`Store::with_share`](crate::Store::with_share).
    pub share: Option<Bytes>,
    pub response: ResponseSender,
}

impl Submission {
    /// Returns a submission, and the receiver of its response.
    pub fn new(
        request: impl Into<Request>,
        timeout: Duration,
    ) -> (Self, oneshot::Receiver<Result<Response>>) {
        let request = request.into();
        let (sender, receiver) = oneshot::channel();
        let span = request.is_timed().then(tracing::Span::current).filter(|span| !span.is_none());
        let span = span.map(Box::new);
        let started_at = Instant::from_nanos(u64::MAX);
        let response =
            ResponseSender { sender, span, started_at, holder: None, reserve_slot: None };
        (Self { request, timeout, share: None, response }, receiver)
    }

    /// Records when the backend accepted the request, if it is [timed](Request::is_timed).
    pub fn start(&mut self, now: Instant) {
        if self.request.is_timed() {
            self.response.started_at = now;
        }
    }
}

/// What the calling thread does after submitting a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitMode {
    /// The caller only runs the event loop. The node's own threads write the log.
    Async,
    /// The caller calls [`Scheduler::process_submitted`] soon. Until then, other callers can add
    /// requests to the same batch.
    Batched,
    /// The caller runs the event loop, and then writes the log itself ([`Scheduler::run_log_io`]).
    /// This saves waking the log thread.
    Blocking,
    /// The caller does nothing. A thread of the backend runs the event loop.
    Deferred,
}

/// Describes the member that serves a handle, and the newest revision that the backend has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendInfo {
    /// On a node, the cluster's format. On a client, the format of the link to its member.
    pub format: Format,
    pub cluster: ClusterId,
    pub member: NodeId,
    pub term: Term,
    /// A lower bound on the revision that later reads see. This revision includes all of the
    /// backend's acknowledged writes.
    pub revision: Revision,
    /// The random id of a client, or `None` on a node.
    pub client: Option<u64>,
}

/// The settings of a member that concern its callers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Writes that add data are rejected once the live data has this size, in bytes.
    pub quota_bytes: u64,
    /// Whether the history counts as live data ([`Config::retain_all`](crate::Config::retain_all)).
    pub quota_includes_history: bool,
    pub max_pending_requests: usize,
    pub max_pending_bytes: usize,
    pub buffers: BufferBudget,
    pub request_timeout: Duration,
    pub election_timeout: Duration,
    /// The shortest TTL of a lease.
    pub min_ttl: Duration,
    /// The shortest TTL of a lease that is granted for a session.
    pub min_session_ttl: Duration,
    /// See [`Config::end_sessions_with_boot`](crate::Config::end_sessions_with_boot).
    pub ends_sessions_with_boot: bool,
    pub slow_call_threshold: Duration,
    /// The formats that the program of the member supports.
    pub formats: FormatRange,
}

impl Limits {
    /// Returns the timeout of a request that the library repeats after a timeout.
    ///
    /// If the cluster is slower than a short `request_timeout`, every repetition would fail too.
    pub fn retry_timeout(&self) -> Duration {
        self.request_timeout.max(timeouts::GIVE_UP.of(self.election_timeout))
    }
}

impl_encode!(struct Limits {
    max_request_bytes, max_txn_ops, request_timeout, election_timeout, min_ttl, min_session_ttl,
    slow_call_threshold;
    skip quota_bytes, quota_includes_history, max_pending_requests, max_pending_bytes, formats,
    ends_sessions_with_boot, buffers
});

/// Returns why a backend has shut down, for a call that has ended without a response.
pub fn shutdown_error(backend: &dyn Backend) -> Error {
    backend.check_running().and_then(|()| backend.check_open()).err().unwrap_or_else(Error::closed)
}

/// Returns why a node that has [begun to stop](crate::Node::begin_stop) is not ready.
pub fn stopping_error() -> Error {
    Error::new(ErrorKind::Closed, "the node is stopping")
}

/// The maximum size of a response to a client. `check_response_size` allows more if the member
/// accepts very large values.
pub const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Returns the size of the largest response to a client.
///
/// The limit grows with the member's `max_request_bytes`, so that every stored value fits.
pub fn max_response_bytes(max_request_bytes: usize) -> usize {
    MAX_RESPONSE_BYTES.max(2 * max_request_bytes)
}

/// Fails if a response of `bytes` is too large to send to a client.
pub fn check_response_size(bytes: usize, max_request_bytes: usize) -> Result<()> {
    let limit = max_response_bytes(max_request_bytes);
    if bytes <= limit {
        return Ok(());
    }
    let text = format!(
        "the response is too large for a client: {bytes} bytes (limit {limit}): set a limit, or \
         read the range in chunks"
    );
    Err(Error::new(ErrorKind::TooLarge, text))
}

/// Returns the error for a write that was applied, but whose response cannot be sent.
///
/// The error has an unknown outcome, because `cause` alone would imply that nothing was written.
pub fn response_lost(cause: Error) -> Error {
    let text = "the write was applied, but its response cannot be sent";
    Error::new(ErrorKind::Unavailable, text).because(cause).with_unknown_outcome()
}
