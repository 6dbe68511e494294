//! The requests of handles, and their responses.

use std::path::PathBuf;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::base::codec::{Encode, impl_encode};
use crate::base::ids::{Index, LeaseId, NodeId, Revision};
use crate::base::members::MemberList;
use crate::base::vec_map::VecMap;
use crate::error::{Error, ErrorKind};
use crate::mvcc::{KeyRange, KeyValue, KeyValues, MissingValues, PinnedHistory};
use crate::requests::{LeaseOpened, LeaseOpening, LeaseState};
use crate::state_machine::lease::{LeaseFilter, LeasePage};
use crate::state_machine::queue::HandedJobs;
use crate::state_machine::txn::{TxnCommand, TxnCommandResponse};
use crate::state_machine::{AttributeChanges, CommandResponse, KeyIdentity, Turn, TurnQuery};

/// What the store of a new cluster begins with. The default is an empty store at revision 1.
#[derive(Clone, Debug, Default)]
pub struct InitialData {
    /// The backup file from which to load the keys, leases and attributes, if any.
    pub backup: Option<PathBuf>,
    /// The revision of the store begins above this one.
    pub above_revision: Revision,
    /// The time of the call since the Unix epoch, from which a restore derives its first revision.
    /// It is `None` in a simulation.
    pub now: Option<Duration>,
    /// Changes to the attributes.
    pub attributes: AttributeChanges,
}

/// A request from a handle to its backend.
#[derive(Debug)]
pub enum Request {
    /// A write. The payload comes from `Command::encode`: free space for a header, then the
    /// command.
    Write(BytesMut),
    /// A compaction. The response is sent when the member has freed the compacted versions.
    Compact(BytesMut),
    /// Renews a lease, which then has its full TTL again.
    KeepAlive(LeaseId),
    /// Grants a lease or adopts an existing one. The lease is then renewed until its holder
    /// releases it.
    OpenLease(Box<LeaseOpening>),
    /// A linearizable read. The response is sent when the member's state is recent enough to read.
    Read,
    Lookup(Box<Lookup>),
    /// A timer. The response is sent when the timeout expires. Dropping the receiver cancels the
    /// timer.
    Timer,
    /// The timer of a loop (`api/retry.rs`). No limit applies to it, because a loop must be able to
    /// pause when the backend is overloaded. Each part of a loop has at most one pause at a time.
    Pause,
    /// Waits until the backend has had no contact with a quorum for about as long as a Raft
    /// election takes. This is at most three election timeouts after the backend was cut off. As
    /// for a pause, no limit applies.
    ContactLoss,
    /// Fails with `Unavailable` if a `ContactLoss` would complete now, and succeeds otherwise. No
    /// limit applies.
    ContactCheck,
    /// Ends the sessions of the backend before it closes. The response waits until the sessions'
    /// leases are revoked. It also waits until each other request has its response or has waited
    /// too long.
    EndSessions,

    // Only a node accepts the following requests.
    /// A `Read` that the library itself makes to check for a quorum. It is never logged as slow.
    Probe,
    /// Waits until the node [has joined](super::LocalData::has_joined), for a serializable read.
    AwaitJoin,
    /// Reads values from the disk. If `is_limited` is false, the node accepts the request even when
    /// it has too many pending requests.
    Values {
        missing: MissingValues,
        is_limited: bool,
    },
    /// Returns the members that this member knows.
    ListMembers,
    /// Waits until the member list's version is higher than the given index. Dropping the
    /// receiver cancels the request.
    MembersChanged(Index),
    /// Like `MembersChanged`, for the version of the attributes on this node.
    AttributesChanged(u64),
    /// Transfers leadership to another member. `is_explicit` is false for the transfer of a close.
    Transfer {
        to: NodeId,
        is_explicit: bool,
    },
    /// Bootstraps a cluster.
    Bootstrap(InitialData),
    /// Tells the other members that this process is finishing its work. The response is immediate.
    BeginStop,
    /// Removes the member of a closing node from its cluster.
    Leave,
}

impl Request {
    /// Returns whether the request should complete quickly. If such a request is slow, it is worth
    /// logging.
    pub fn is_timed(&self) -> bool {
        match self {
            Self::Lookup(lookup) => !lookup.waits(),
            Self::Write(_)
            | Self::KeepAlive(_)
            | Self::OpenLease(_)
            | Self::Read
            | Self::Values { .. } => true,
            _ => false,
        }
    }

    /// Returns whether a loop waits with this request. Such a request does not count toward
    /// `max_pending_requests`, so idle loops cannot cause `Overloaded` for other callers.
    pub fn is_wait_of_loop(&self) -> bool {
        matches!(self, Self::Pause | Self::ContactLoss | Self::ContactCheck)
    }

    pub fn lookup(lookup: Lookup) -> Self {
        Self::Lookup(Box::new(lookup))
    }

    /// Returns whether the request changes the store. The change may happen even if no response
    /// arrives.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Compact(_) | Self::KeepAlive(_) | Self::OpenLease(_))
    }

    /// Returns the size of the encoded command, or 0 if there is none.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Write(payload) | Self::Compact(payload) => payload.len(),
            Self::OpenLease(opening) => opening.payload.len(),
            _ => 0,
        }
    }
}

/// A request that a client can repeat on another member without a dedup window.
///
/// All keys include the prefix of the handle's scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Returns the state of a lease, and the revision at that time. The result is linearizable.
    Lease {
        lease: LeaseId,
        filter: LeaseFilter,
        with_keys: bool,
    },
    /// Returns a page of the leases that the member knows.
    Leases {
        filter: LeaseFilter,
        after: LeaseId,
    },
    /// Returns the keys and values of the attributes in a range, as the member knows them.
    Attributes(KeyRange),
    /// Hashes the keys up to a revision, by default the current one. A node responds with its
    /// pinned history, which the caller hashes on its own thread.
    Hash(Option<Revision>),
    MemberNames,
    /// Returns the time of the lease clock, as the member estimates it.
    Clock,
    /// Takes up to [`MAX_NAMED_LEASES`] keys. Returns the names of the clients that granted the
    /// leases of these keys.
    ///
    /// The request names keys instead of leases, because a client could guess the ID of a lease.
    /// The member checks that the client may read the keys.
    ClientNames(Vec<Bytes>),
    /// Returns the turn of an entry in its wait queue. For an entry that does not exist yet, every
    /// result but `Granted` is linearizable.
    Turn(TurnQuery),

    // On a node, the caller's task runs the following lookups: see `Store::look_up`.
    /// Runs a read-only transaction.
    Keys {
        txn: TxnCommand,
        freshness: Freshness,
    },
    Chunk {
        query: ChunkQuery,
        freshness: Freshness,
    },

    // The following lookups have no timeout. Dropping the receiver cancels them.
    /// Waits until the member has reached a revision.
    AwaitRevision(Revision),
    /// Waits until no key has this identity.
    AwaitKeyGone(KeyIdentity),
    /// Waits until the turn of an existing entry is not [`Turn::Waiting`], and returns it.
    AwaitTurn(TurnQuery),
    /// Waits until a call of `transact` has its turn (`key_queues.rs`). Returns [`Turn::Granted`],
    /// or [`Turn::Gone`] if the call is in no queue.
    AwaitKeyTurn {
        /// Empty on a node. The member of a client puts the client's name here.
        client: Bytes,
        call: u64,
    },
    /// Waits until a claim of a lease may have ended after a revision. A second request for the
    /// same lease completes the first.
    AwaitClaimEnd {
        lease: LeaseId,
        filter: LeaseFilter,
        after: Revision,
    },
    /// Waits until the queue with this directory (key prefix) has a ready job for the consumer
    /// with this lease.
    AwaitJob(Bytes, LeaseId),
    /// How the worker of a client of the first release waits. The member responds with `Done`, as
    /// for `AwaitJob`, and also if the claim is spent (`state_machine/queue/claim.rs`).
    ///
    /// The bytes are a command and its restriction, without a header.
    StandingClaim(Bytes),
    /// Waits until the worker with `lease` has received jobs after a revision, or its slots have
    /// changed. A second request for the same worker completes the first with `Done`. From format 2
    /// on.
    AwaitHandOver {
        queue: Bytes,
        lease: LeaseId,
        after: Revision,
    },
}

impl_encode!(enum Lookup {
    1: Lease { lease, filter, with_keys },
    2: Leases { filter, after },
    3: Attributes(range),
    4: Keys { txn, freshness },
    5: Chunk { query, freshness },
    6: Hash(at),
    7: MemberNames,
    8: AwaitRevision(revision),
    9: AwaitKeyGone(key),
    10: AwaitJob(queue, lease),
    11: Clock,
    12: ClientNames(keys),
    13: StandingClaim(command),
    14: Turn(query),
    15: AwaitTurn(query),
    16: AwaitClaimEnd { lease, filter, after },
    17: AwaitKeyTurn { client, call },
    18: AwaitHandOver { queue, lease, after },
});

/// The maximum number of leases for which a member looks up client names in one step.
pub const MAX_NAMED_LEASES: usize = 1_000;

impl Lookup {
    /// Returns whether the lookup waits for a change that another caller makes. Such a lookup has
    /// no timeout.
    pub fn waits(&self) -> bool {
        matches!(
            self,
            Self::AwaitRevision(_)
                | Self::AwaitKeyGone(_)
                | Self::AwaitTurn(_)
                | Self::AwaitKeyTurn { .. }
                | Self::AwaitClaimEnd { .. }
                | Self::AwaitJob(..)
                | Self::StandingClaim(_)
                | Self::AwaitHandOver { .. }
        )
    }

    pub fn encode(&self) -> Bytes {
        let mut encoded = BytesMut::with_capacity(128);
        self.encode_to(&mut encoded);
        encoded.freeze()
    }
}

/// The response to a request.
#[derive(Debug)]
pub enum Response {
    /// The write was applied, with this response.
    Applied(CommandResponse),
    /// The request has succeeded. After a read request, the member's state may be read.
    Done,
    /// The result of opening a managed lease.
    Opened(LeaseOpened),
    /// The history of the published state, pinned so that it stays readable.
    Pinned(Box<PinnedHistory>),
    Members(Box<MemberList>),
    /// The requested keys with their values.
    Values(Vec<KeyValue>),
    /// The request has failed. `into_result` turns this variant into the `Err` that the caller
    /// sees.
    Failed(Error),

    // The results of lookups.
    Lease(LeaseState),
    Leases((Revision, LeasePage)),
    Attributes(Vec<(Bytes, Bytes)>),
    Keys(TxnCommandResponse),
    Chunk(ChunkPage),
    Hash(KeyHash),
    MemberNames(VecMap<NodeId, String>),
    /// In milliseconds.
    Clock(u64),
    ClientNames(Vec<(LeaseId, String)>),
    Turn(Turn),
    Handed(Box<HandedJobs>),
}

impl Response {
    /// Returns the response to [`Request::ContactCheck`].
    pub fn of_contact_check(has_lost_contact: bool) -> Self {
        if !has_lost_contact {
            return Self::Done;
        }
        Self::Failed(Error::new(ErrorKind::Unavailable, "there is no contact with a quorum"))
    }

    pub fn into_result(self) -> Result<Self, Error> {
        if let Self::Failed(error) = self { Err(error) } else { Ok(self) }
    }
}

impl KeyValues for Response {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        match self {
            Self::Applied(response) => response.for_each_kv(visit),
            Self::Values(kvs) => kvs.for_each_kv(visit),
            Self::Keys(response) => response.for_each_kv(visit),
            Self::Chunk(page) => page.for_each_kv(visit),
            Self::Handed(handed) => handed.jobs.iter_mut().for_each(|job| visit(&mut job.value)),
            _ => {}
        }
    }
}

impl KeyValues for ChunkPage {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        self.kvs.for_each_kv(visit);
    }
}

/// How recent the state of a member must be for a read. By default, the read is linearizable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// Whether a state of any age is accepted. Ignored if one of the two bounds below is set.
    pub serializable: bool,
    /// The revision that the state must have reached, or 0 for no bound.
    pub at_least: Revision,
    pub max_staleness: Option<Duration>,
}

impl_encode!(struct Freshness { serializable, at_least, max_staleness });

/// A read of the next keys of a range. Unlike a range read, it does not count the remaining keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkQuery {
    pub range: KeyRange,
    /// `None` for the newest revision.
    pub at: Option<Revision>,
    /// The last key of the previous chunk.
    pub after: Option<Bytes>,
    /// At least 1.
    pub max_keys: usize,
    /// The maximum size of the keys and values. The first key may exceed it.
    pub max_bytes: usize,
    pub keys_only: bool,
}

impl_encode!(struct ChunkQuery { range, at, after, max_keys, max_bytes, keys_only });

/// The result of a [`ChunkQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkPage {
    /// The revision that was read.
    pub revision: Revision,
    pub kvs: Vec<KeyValue>,
    /// Whether the range may have further keys.
    pub more: bool,
}

impl_encode!(struct ChunkPage { revision, kvs, more });

/// A hash of the readable versions of all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHash {
    /// The revision of the member when it began to hash.
    pub current: Revision,
    pub value: u32,
    /// The last revision that the hash covers.
    pub revision: Revision,
    pub compacted: Option<Revision>,
}

impl_encode!(struct KeyHash { current, value, revision, compacted });
