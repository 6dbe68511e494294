//! Responses to applied commands.

use super::attributes::attributes_full_error;
use super::dedup::MAX_WINDOW;
use super::lease::{LeaseTerms, MAX_IMPLICIT_OWNER_BYTES, MAX_OWNER_BYTES};
use super::members::MemberRejection;
use super::queue::{ClaimResponse, JobResponse, OrderingKeyBusy};
use super::txn::{MAX_TXN_KEYS, TxnCommandResponse};
use crate::base::codec::impl_encode;
use crate::base::ids::{Incarnation, Index, LeaseId, NodeId, Revision};
use crate::error::{Error, ErrorKind};
use crate::mvcc::KeyValue;

/// The result of applying an entry.
///
/// All members compute the same result. However, only the node that proposed a transaction needs
/// the responses to its operations, so the other members can leave them out. For a client's
/// transaction, all members keep these responses, because the client can repeat the transaction on
/// any member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResponse {
    /// The entry was the empty first entry of a new leader, or there was no command to continue.
    Empty,
    Put {
        revision: Revision,
        /// The previous key-value pair, if it was requested and existed.
        prev: Option<KeyValue>,
    },
    ExtendedPut {
        /// The revision of the put, or the current revision if it was not written.
        revision: Revision,
        /// The key-value pair before the command, if it was requested and existed.
        prev: Option<KeyValue>,
        written: bool,
        /// The lease that the command has granted for its TTL.
        granted: Option<LeaseId>,
    },
    Deleted {
        /// The revision of the deletion, or the current revision if nothing was deleted.
        revision: Revision,
        count: u64,
        /// The previous key-value pairs in key order, if they were requested.
        prev: Vec<KeyValue>,
    },
    Txn(TxnCommandResponse),
    Job(JobResponse),
    Claimed(Box<ClaimResponse>),
    Compacted {
        /// The current revision, which a compaction does not change.
        revision: Revision,
    },
    Announced,
    /// Attributes were written or deleted.
    AttributeSet {
        existed: bool,
    },
    /// The requested change of this member is complete.
    MemberChanged(NodeId),
    /// The lease exists now. `ttl` is in milliseconds.
    Granted {
        lease: LeaseId,
        ttl: u64,
        /// The index of the entry that granted the lease.
        granted_at: Index,
    },
    Revoked {
        lease: LeaseId,
        /// The revision that deleted the keys of the lease, or the current revision if the lease
        /// had no keys.
        revision: Revision,
    },
    /// The renewed leases, in the order of the request. `None` for a lease that does not exist or
    /// has expired.
    Renewed(Vec<Option<LeaseTerms>>),
    /// A client has a new origin with this id.
    OriginOpened(Index),
    /// The entry changed nothing, because it repeats a write of a client. This is the recorded part
    /// of the first response: see [`Command::rebuild_response`](super::Command::rebuild_response).
    Repeated(Box<Self>),
    /// The lease clock advanced, and these leases expired, in this order.
    Ticked {
        expired: Vec<LeaseId>,
    },
    /// The command changed nothing, for this reason.
    Rejected(Rejection),
    /// The command needs more than one entry. A later entry returns its response.
    Unfinished,
    /// The entry changed nothing, because another command or a change of the members is
    /// unfinished, or the lease clock is not current.
    /// The proposing node must propose the command again when that condition has ended.
    Postponed,
    /// The entry changed nothing, because its origin no longer waits for the proposal or has
    /// restarted. The proposal will not be applied later, but an earlier copy of it may have been
    /// applied.
    Superseded,
}

/// The reason why a command changed nothing. It is the same on all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The lease does not exist, has expired, or is not in the scope of the request.
    LeaseNotFound(LeaseId),
    /// A lease with the requested id already exists.
    LeaseExists(LeaseId),
    /// The put asks to keep its key's current value or lease, but the key does not exist.
    KeyNotFound,
    /// A read below the compacted revision, or a compaction at or below it.
    Compacted { requested: Revision, compacted: Revision },
    /// A read or a compaction at a revision that does not exist yet.
    FutureRevision { requested: Revision, current: Revision },
    /// No member has this id.
    NotMember(NodeId),
    /// The member is already bound to another data directory. It may have lost that directory
    /// together with its disk.
    IncarnationMismatch { node: NodeId, bound: Incarnation },
    /// The node has too many proposals in flight: the state machine cannot record a response for
    /// each of them.
    WindowFull(NodeId),
    /// The member has used this boot count before, so its data directory went back in time.
    BootRepeated(NodeId),
    /// A change of the members was refused.
    Members(Box<MemberRejection>),
    /// All attributes together would have this size, which is above their limit.
    AttributesFull(usize),
    /// The conditions of a transaction cover more than [`MAX_TXN_KEYS`] keys.
    TooManyCompared,
    /// An attribute does not have the value that the restriction of the command requires.
    AttributeChanged,
    /// The lease has a key that the restriction of the command does not allow.
    LeaseDenied(LeaseId),
    /// The origin of a client was evicted or belongs to another name, or the name is invalid.
    OriginUnknown,
    /// The client has too many writes in flight: its window cannot record a response for each of
    /// them.
    ClientWindowFull,
    /// The leases granted under one client name would have this total size, which is more than one
    /// name may have.
    OwnerFull(usize),
    /// The write is fenced with this token, and the key behind the token was deleted or no longer
    /// has its lease.
    FenceLost(Revision),
    /// The queue has `len` jobs, and the request allows it to have `limit`.
    QueueFull { len: u64, limit: u64 },
    /// The ordering key of a new job does not meet the condition of the request.
    OrderingKeyBusy,
    /// Another copy of the standing claim has run, or its worker has given it up.
    ClaimSpent,
}

impl_encode!(enum Rejection {
    1: LeaseNotFound(lease),
    2: LeaseExists(lease),
    3: KeyNotFound,
    4: Compacted { requested, compacted },
    5: FutureRevision { requested, current },
    6: NotMember(node),
    7: IncarnationMismatch { node, bound },
    8: WindowFull(node),
    9: BootRepeated(node),
    10: Members(rejection),
    11: AttributesFull(bytes),
    12: TooManyCompared,
    13: AttributeChanged,
    14: LeaseDenied(lease),
    15: OriginUnknown,
    16: ClientWindowFull,
    17: OwnerFull(bytes),
    18: FenceLost(token),
    19: QueueFull { len, limit },
    20: OrderingKeyBusy,
    21: ClaimSpent,
});

/// The highest byte of a [`Rejection::conflict_marker`]. Real revisions are below 2^63.
const CONFLICT_TAG: u64 = 0xc0;

impl Rejection {
    /// Returns a revision whose read rejects a transaction as a conflict with `expected`.
    ///
    /// No operation exists only to reject a transaction, but a read of the future does so in every
    /// format.
    pub fn conflict_marker(expected: Revision) -> Revision {
        Revision::new((CONFLICT_TAG << 56) | expected.get())
    }

    /// Returns whether it is certain that no other copy of the proposal succeeds.
    ///
    /// After `NotMember`, `WindowFull` or `ClientWindowFull`, a later copy can succeed, because the
    /// state machine may not have recorded the rejection. After `OriginUnknown` or `ClaimSpent`, an
    /// earlier copy may have succeeded. In all these cases, the outcome of the write is unknown.
    fn is_final(&self) -> bool {
        !matches!(
            self,
            Self::NotMember(_)
                | Self::WindowFull(_)
                | Self::ClientWindowFull
                | Self::OriginUnknown
                | Self::ClaimSpent
        )
    }
}

impl From<MemberRejection> for CommandResponse {
    fn from(rejection: MemberRejection) -> Self {
        Self::Rejected(Rejection::Members(Box::new(rejection)))
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        let is_final = rejection.is_final();
        let error = match rejection {
            Rejection::LeaseNotFound(lease) => {
                Self::new(ErrorKind::LeaseNotFound, format!("lease {lease} does not exist"))
            }
            Rejection::LeaseExists(lease) => {
                Self::new(ErrorKind::LeaseExists, format!("lease {lease} already exists"))
            }
            Rejection::KeyNotFound => Self::new(
                ErrorKind::KeyNotFound,
                "cannot keep the value or lease of a key that does not exist",
            ),
            Rejection::Compacted { requested, compacted } => Self::compacted(requested, compacted),
            Rejection::FutureRevision { requested, .. }
                if requested.get() >> 56 == CONFLICT_TAG =>
            {
                let revision = requested.get() ^ (CONFLICT_TAG << 56);
                let text = format!(
                    "the record of revision {revision} has changed since it was read: read it again"
                );
                Self::new(ErrorKind::Conflict, text)
            }
            Rejection::FutureRevision { requested, current } => {
                Self::future_revision(requested, current)
            }
            Rejection::NotMember(node) => {
                Self::new(ErrorKind::Foreign, format!("node {node} is not a member of the cluster"))
            }
            Rejection::IncarnationMismatch { node, bound } => Self::new(
                ErrorKind::Foreign,
                format!(
                    "member {node} is bound to another data directory, with incarnation {bound}: \
                     replace the member",
                ),
            ),
            Rejection::WindowFull(node) => Self::new(
                ErrorKind::Overloaded,
                format!("too many proposals in flight from node {node} (limit {MAX_WINDOW})"),
            ),
            Rejection::BootRepeated(node) => Self::new(
                ErrorKind::DataLost,
                format!("the data directory of member {node} is an old copy: replace the member"),
            ),
            Rejection::Members(rejection) => Self::from(*rejection),
            Rejection::TooManyCompared => Self::new(
                ErrorKind::TooLarge,
                format!(
                    "the conditions of a transaction cover more than {MAX_TXN_KEYS} keys in \
                     total: compare smaller or fewer ranges"
                ),
            ),
            Rejection::OwnerFull(bytes) => Self::new(
                ErrorKind::NoSpace,
                format!(
                    "the leases of the clients with this name would take {bytes} bytes (limit \
                     {MAX_OWNER_BYTES}, or {MAX_IMPLICIT_OWNER_BYTES} for a put with a TTL): \
                     revoke some first"
                ),
            ),
            Rejection::FenceLost(token) => Self::new(
                ErrorKind::Lost,
                format!("the key with token {token} is gone: acquire it again"),
            ),
            Rejection::OrderingKeyBusy => {
                Self::new(ErrorKind::Conflict, "cannot enqueue the job").because(OrderingKeyBusy)
            }
            Rejection::QueueFull { len, limit } => Self::new(
                ErrorKind::Overloaded,
                format!("the queue is full: {len} jobs (max_len is {limit}): retry later"),
            ),
            Rejection::ClaimSpent => Self::new(ErrorKind::Conflict, "the standing claim is spent"),
            Rejection::AttributesFull(bytes) => attributes_full_error(bytes),
            Rejection::AttributeChanged => Self::new(
                ErrorKind::Conflict,
                "an attribute that the request depends on has changed: retry",
            ),
            Rejection::LeaseDenied(lease) => Self::new(
                ErrorKind::PermissionDenied,
                format!("lease {lease} has a key that the caller may not write"),
            ),
            Rejection::OriginUnknown => Self::new(
                ErrorKind::Unavailable,
                "the cluster has no record of the earlier writes of this client",
            ),
            Rejection::ClientWindowFull => Self::new(
                ErrorKind::Overloaded,
                "too many writes in flight from this client for its dedup window",
            ),
        };
        if is_final { error } else { error.with_unknown_outcome() }
    }
}

#[cfg(test)]
mod tests;
