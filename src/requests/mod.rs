//! Requests on their way from a handle to the log, and their responses on the way back.
//!
//! Handles such as [`Store`](crate::Store) submit a [`Request`] to a [`Backend`], which is a node
//! or a client. The *agent* is the part of a backend that works for its callers until each request
//! has a [`Response`]. It is a state machine without I/O, and nodes and clients share it.
//! A client treats a member as a follower treats its leader. In both a node and a client, the agent
//! numbers each write once, and sends the write until its outcome is known. The agent also renews
//! the leases of sessions, and cleans up after dropped calls. Nodes and clients differ only in how
//! a write travels, and in how its response returns: see [`AgentContext`].
//!
//! The files, roughly in the order in which a request meets them:
//!
//! | file | contains |
//! |---|---|
//! | `request.rs` | the writes, reads, waits and controls, each with the type of its response |
//! | `backend.rs` | the traits through which a handle submits a request |
//! | `caller_state.rs` | what all handles of a backend share |
//! | `leaderships.rs` | the elections that a backend leads |
//! | `holder_reserve.rs` | the room for the requests of guards while a backend is overloaded |
//! | `quota.rs` | the check that rejects a write if the store is full |
//! | `pending_request.rs` | a request that a backend has accepted |
//! | `gate.rs` | which write goes next, on a member and on a client |
//! | `writes.rs` | the writes whose outcome is not known yet |
//! | `timers.rs` | the timers of callers, and the deadlines of requests |
//! | `lag.rs` | how late the responses arrive, which limits the entries into wait queues |
//! | `backlog.rs` | the callers that wait in their process while their lock is overloaded |
//! | `key_queues.rs` | the calls of `transact` that wait for their turn at a key |
//! | `waits.rs` | the callers that wait for a change of the state, such as their turn at a lock |
//! | `leases/mod.rs` | the writes that the agent makes for leases |
//! | `leases/holders.rs` | what the holders of all leases report to the agent |
//! | `leases/managed.rs` | what the holder of a lease shares with the agent that renews it |
//! | `leases/managed/holds.rs` | what keeps a session open, and what a close must not release |
//! | `leases/shared.rs` | the sessions that a backend keeps for locks and claims |
//! | `leases/leaving.rs` | the entries of wait queues whose deletion is on its way |
//! | `leases/renewals.rs` | when the agent renews each lease |
//! | `leases/pending_deletions.rs` | the abandoned keys that the agent deletes |
//! | `slow_calls.rs` | the warning that explains a slow call |

mod backend;
pub mod backlog;
mod caller_state;
mod gate;
mod holder_reserve;
mod key_queues;
mod lag;
mod leaderships;
pub mod leases;
mod pending_request;
pub mod quota;
mod request;
mod slow_calls;
#[cfg(test)]
mod tests;
mod timers;
mod waits;
mod writes;

use std::sync::Arc;
use std::time::Duration;

pub use self::backend::{
    Backend, BackendInfo, ConnectionState, Limits, LocalData, MAX_RESPONSE_BYTES, ResponseSender,
    Scheduler, Submission, SubmitMode, check_response_size, max_response_bytes, response_lost,
    shutdown_error, stopping_error,
};
pub use self::caller_state::CallerState;
pub use self::gate::{Gate, MIN_WINDOW_COST, Share, WriteClass, WriteTicket};
pub use self::holder_reserve::{HolderId, HolderReserve, RequestLoad, ReserveSlot, with_reserve};
pub use self::key_queues::KeyQueues;
pub use self::leaderships::RegisteredLeadership;
#[cfg(any(test, feature = "internals"))]
pub use self::leases::holders::MAX_PENDING_DELETIONS;
pub use self::leases::holders::{HolderState, ManagedLeaseId, PendingDeletion, closing_error};
pub use self::leases::leaving::LeavingKey;
#[cfg(test)]
pub use self::leases::managed::LeaseSource;
pub use self::leases::managed::holds::{HoldKind, WaiterKey};
pub use self::leases::managed::{
    LeaseInfo, LeaseOpening, LeaseState, ManagedLease, UnclaimedLease, deadline, renewal_advance,
    warning_time,
};
pub use self::leases::pending_deletions::must_repeat_cleanup;
pub use self::leases::shared::{SessionKey, SharedLease};
pub use self::leases::{LeaseAgent, LeaseWrite};
pub use self::pending_request::PendingRequest;
pub use self::request::control::{ControlRequest, InitialData};
pub use self::request::read::{
    ChunkPage, ChunkQuery, Freshness, HashResult, KeyHash, Lookup, MAX_NAMED_LEASES, ReadRequest,
};
pub use self::request::wait::{ChangeWait, WaitRequest};
pub use self::request::write::WriteRequest;
pub use self::request::{
    Request, Response, ResponseValue, TypedRequest, command, control, read, wait, write,
};
pub use self::slow_calls::{SlowCallLog, StageClock, StageMark, StageTimes, WaitStage};
pub use self::timers::{Deadlines, Timers, too_many_timers};
pub use self::waits::{Condition, Topic, Waits};
pub use self::writes::{MAX_RESEND_INTERVALS, PendingWrite, PendingWrites, WriteOwner};
use crate::base::format::Format;
use crate::base::time::Instant;
use crate::state_machine::Origin;

/// Identifies a pending request. The node or client chooses the id, and the agent only passes it
/// back with the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// What an agent needs from its node or its client. The agent's methods take it as `cx`.
pub trait AgentContext {
    /// Returns the time, which never decreases.
    fn now(&self) -> Instant;

    fn agent_settings(&self) -> AgentSettings;

    /// Returns the format in which writes are sent.
    fn format(&self) -> Format;

    /// Returns the stamp that identifies a write of this backend in the state machine.
    fn origin(&self, sequence: u64, watermark: u64) -> Origin;

    /// Returns a number that identifies where writes are sent now, or `None` if they must wait.
    ///
    /// On a node, the number is the current leader's term. On a client, it is the number of the
    /// current link. When the number changes, the agent sends its pending writes again.
    fn route(&self) -> Option<u64>;

    /// Returns why writes make no progress, or `None` if the route is known to work.
    ///
    /// The text is appended to the words "its deadline passed" in an error message.
    fn unavailability(&self) -> Option<String>;

    fn deadlines(&mut self) -> &mut Deadlines;

    fn respond(&mut self, request_id: RequestId, response: Response);

    /// Wakes the waiters of a managed lease that has ended. They are woken only after all locks are
    /// released.
    fn report_lost(&mut self, lease: Arc<ManagedLease>);

    /// Counts an event for the statistics of the simulator.
    fn count(&mut self, _event: AgentEvent) {}

    /// Registers the deadline of a new request or write.
    fn add_deadline(&mut self, deadline: Instant) {
        self.deadlines().add(deadline);
    }

    /// Returns whether a deadline has passed.
    ///
    /// If not, registers the deadline again, because [`Deadlines::start_expiry`] has forgotten it.
    fn has_passed(&mut self, deadline: Instant) -> bool {
        let has_passed = deadline <= self.now();
        if !has_passed {
            self.add_deadline(deadline);
        }
        has_passed
    }
}

/// The settings that an agent uses.
#[derive(Clone, Copy, Debug)]
pub struct AgentSettings {
    /// The time after which a failed renewal or an unanswered write is sent again.
    pub retry_interval: Duration,
    /// The timeout of the agent's own writes.
    pub write_timeout: Duration,
    pub max_request_bytes: usize,
}

/// A rare event, which a replica counts for the simulator.
#[derive(Clone, Copy, Debug)]
pub enum AgentEvent {
    RetryAfterTimeout,
    RetryOnNewRoute,
    /// A write that deletes an abandoned key has ended, possibly with an error.
    Deletion,
}
