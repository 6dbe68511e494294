//! The requests that wait for a time or an event. Dropping the receiver cancels them.

use bytes::Bytes;

use super::{Request, requests};
use crate::base::codec::impl_encode;
use crate::base::ids::{Index, LeaseId, Revision};
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::queue::HandedJobs;
use crate::state_machine::{KeyIdentity, Turn, TurnQuery};

requests! {
    /// A request that causes no work while it waits.
    enum WaitRequest derives (Debug) => Request::Wait;

    /// Waits until the timeout expires.
    Timer -> ();
    /// The timer of a loop (`api/retry.rs`). No limit applies to it, because a loop must be able to
    /// pause when the backend is overloaded. Each part of a loop has at most one pause at a time.
    Pause -> ();
    /// Waits until the backend has had no contact with a quorum for about as long as a Raft
    /// election takes. This is at most three election timeouts after the backend was cut off. As
    /// for a pause, no limit applies.
    ContactLoss -> ();
    /// Fails with `Unavailable` if a [`ContactLoss`] would complete now. No limit applies.
    ContactCheck -> ();
    /// Waits until the member list has a higher version. Only a node accepts it.
    MembersChange { after: Index } -> ();
    /// Like [`MembersChange`], for the version of the attributes on this node.
    AttributesChange { after: u64 } -> ();
    .. Change(Box<ChangeWait>)
}

requests! {
    /// A wait for a change that another caller makes. It has no timeout. A client sends it to its
    /// member, and can repeat it on another one.
    ///
    /// All keys include the prefix of the handle's scope.
    enum ChangeWait derives (Clone, Debug, PartialEq, Eq)
        => |event| Request::Wait(WaitRequest::Change(Box::new(event)));

    /// Waits until the member has reached a revision. On a node, the caller's task waits
    /// (`api/direct_reads.rs`).
    Progress { revision: Revision } -> ();
    /// Waits until no key has this identity. On a node, the caller's task waits too.
    KeyGone { key: KeyIdentity } -> ();
    /// Waits until the turn of an existing entry is not [`Turn::Waiting`], and returns it.
    NextTurn { query: TurnQuery } -> Turn;
    /// Waits until a call of `transact` has its turn (`key_queues.rs`). Returns [`Turn::Granted`],
    /// or [`Turn::Gone`] if the call is in no queue.
    ///
    /// `client` is empty on a node. The member of a client puts the client's name there.
    KeyTurn { client: Bytes, call: u64 } -> Turn;
    /// Waits until a claim of a lease may have ended after a revision. A second request for the
    /// same lease completes the first.
    ClaimEnd { lease: LeaseId, filter: LeaseFilter, after: Revision } -> ();
    /// Waits until the queue with this directory has a ready job for the consumer with this lease.
    Job { queue: Bytes, lease: LeaseId } -> ();
    /// Waits until the worker with `lease` has received jobs after a revision, or its slots have
    /// changed. A second request for the same worker completes the first with `None`. From format 2
    /// on.
    HandOver { queue: Bytes, lease: LeaseId, after: Revision } -> Option<Box<HandedJobs>>;
}

// The missing tags belong to `Lookup`, except 13, which only unsupported clients send.
impl_encode!(enum ChangeWait {
    8: Progress(request),
    9: KeyGone(request),
    10: Job(request),
    15: NextTurn(request),
    16: ClaimEnd(request),
    17: KeyTurn(request),
    18: HandOver(request),
});
impl_encode!(struct Progress { revision });
impl_encode!(struct KeyGone { key });
impl_encode!(struct Job { queue, lease });
impl_encode!(struct NextTurn { query });
impl_encode!(struct ClaimEnd { lease, filter, after });
impl_encode!(struct KeyTurn { client, call });
impl_encode!(struct HandOver { queue, lease, after });
