//! The requests that return a part of the state, or wait until it may be read.

use std::time::Duration;

use bytes::Bytes;

use super::{Request, requests};
use crate::base::application_version::ApplicationVersion;
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::base::members::MemberList;
use crate::base::vec_map::VecMap;
use crate::mvcc::{KeyRange, KeyValue, KeyValues, MissingValues, PinnedHistory};
use crate::requests::LeaseState;
use crate::state_machine::lease::{LeaseFilter, LeasePage};
use crate::state_machine::txn::{TxnCommand, TxnCommandResponse};
use crate::state_machine::{ClientIdentity, Turn, TurnQuery};

/// The maximum number of leases for which a member looks up client names in one step.
pub const MAX_NAMED_LEASES: usize = 1_000;

requests! {
    /// A request that changes nothing, and has a deadline. A client accepts only a [`Barrier`],
    /// [`Joined`] and a [`Lookup`].
    enum ReadRequest derives (Debug) => Request::Read;

    /// Waits until the member's state is recent enough for a linearizable read.
    Barrier -> ();
    /// A [`Barrier`] with which the library itself checks for a quorum. It is never logged as slow.
    Probe -> ();
    /// Waits until the node [has joined](crate::requests::LocalData::has_joined), or until a
    /// member with a quorum has welcomed the new client.
    Joined -> ();
    /// Reads values from the disk. If `is_limited` is false, the node accepts the request even when
    /// it has too many pending requests.
    Values { missing: MissingValues, is_limited: bool } -> Vec<KeyValue>;
    /// Returns the members that this member knows.
    Members -> Box<MemberList>;
    .. Lookup(Box<Lookup>)
}

requests! {
    /// A read that a client sends to its member, and can repeat on another one.
    ///
    /// All keys include the prefix of the handle's scope.
    enum Lookup derives (Clone, Debug, PartialEq, Eq)
        => |lookup| Request::Read(ReadRequest::Lookup(Box::new(lookup)));

    /// Runs a read-only transaction. On a node, the caller's task runs it (`api/direct_reads.rs`).
    Keys { txn: TxnCommand, freshness: Freshness } -> TxnCommandResponse;
    /// Reads a part of a range. On a node, the caller's task runs it too.
    Chunk { query: ChunkQuery, freshness: Freshness } -> ChunkPage;
    /// Returns the state of a lease, and the revision at that time. The result is linearizable.
    Lease { lease: LeaseId, filter: LeaseFilter, with_keys: bool } -> LeaseState;
    /// Returns a page of the leases that the member knows.
    Leases { filter: LeaseFilter, after: LeaseId } -> (Revision, LeasePage);
    /// Returns the keys and values of the attributes in a range, as the member knows them.
    Attributes { range: KeyRange } -> Vec<(Bytes, Bytes)>;
    /// Hashes the keys up to a revision, by default the current one.
    Hash { at: Option<Revision> } -> HashResult;
    MemberNames -> VecMap<NodeId, String>;
    /// Returns the time of the lease clock in milliseconds, as the member estimates it.
    Clock -> u64;
    /// Returns the names of the clients that granted the leases of up to [`MAX_NAMED_LEASES`] keys.
    ///
    /// The request names keys instead of leases, because a client could guess the ID of a lease.
    /// The member checks that the client may read the keys.
    ClientNames { keys: Vec<Bytes> } -> Vec<(LeaseId, String)>;
    /// Returns the turn of an entry in its wait queue. For an entry that does not exist yet, every
    /// result but `Granted` is linearizable.
    CurrentTurn { query: TurnQuery } -> Turn;
    /// Describes the members and the clients whose application is older than `version`. The result
    /// is linearizable. A client sends it from format 2 on, and its member fills in `caller`.
    Outdated {
        version: ApplicationVersion, names_clients: bool, caller: Option<ClientIdentity>
    } -> Vec<String>;
}

// The missing tags belong to `ChangeWait`.
impl_encode!(enum Lookup {
    1: Lease(request),
    2: Leases(request),
    3: Attributes(request),
    4: Keys(request),
    5: Chunk(request),
    6: Hash(request),
    7: MemberNames(request),
    11: Clock(request),
    12: ClientNames(request),
    14: CurrentTurn(request),
    19: Outdated(request),
});
impl_encode!(struct Lease { lease, filter, with_keys });
impl_encode!(struct Leases { filter, after });
impl_encode!(struct Attributes { range });
impl_encode!(struct Keys { txn, freshness });
impl_encode!(struct Chunk { query, freshness });
impl_encode!(struct Hash { at });
impl_encode!(struct MemberNames);
impl_encode!(struct Clock);
impl_encode!(struct ClientNames { keys });
impl_encode!(struct CurrentTurn { query });
impl_encode!(struct Outdated { version, names_clients; skip caller });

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

impl KeyValues for ChunkPage {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        self.kvs.for_each_kv(visit);
    }
}

/// The response to [`Hash`](struct@Hash).
#[derive(Debug)]
pub enum HashResult {
    /// The history of a node, which the caller hashes on its own thread.
    Pinned(Box<PinnedHistory>),
    /// The hash that the member of a client has computed.
    Done(KeyHash),
}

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
