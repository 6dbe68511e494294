//! The buckets in the database of etcd. Numbers are big-endian, and messages are protobuf.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | the position of a version, with `t` after it for a deletion | [`StoredVersion`] |
//! | `lease` | id | [`StoredLease`] |
//! | `meta` | `consistent_index`; the two keys of the compaction | number; position |
//! | `alarm` | [`StoredAlarm`] | empty |
//! | `members` | id in hexadecimal | JSON |
//! | `auth` | `authEnabled`; `authRevision` | 1 byte; number |
//! | `authUsers`, `authRoles` | name | `User` and `Role` of `auth.proto` |
//! | `cluster` | `clusterVersion` | text |
//! | `quorate` | `applied`; `attribute/KEY`; `lease/ID` | number; value; [`LeaseDetails`] |
//!
//! The bucket `quorate` contains what etcd has no place for. etcd keeps this bucket, but does not
//! update it. etcd writes `clusterVersion` to every database that it serves, and this program never
//! does. So if that key exists, the bucket `quorate` is outdated.

use bytes::{Buf, Bytes};
use prost::Message;

pub(crate) const KEYS: &str = "key";
pub(super) const LEASES: &str = "lease";
pub(super) const META: &str = "meta";
pub(super) const ALARMS: &str = "alarm";
pub(super) const MEMBERS: &str = "members";
pub(super) const AUTH: &str = "auth";
pub(super) const USERS: &str = "authUsers";
pub(super) const ROLES: &str = "authRoles";
pub(super) const CLUSTER: &str = "cluster";
pub(super) const OWN: &str = "quorate";

pub(super) const INDEX: &str = "consistent_index";
pub(super) const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
pub(super) const AUTH_ENABLED: &str = "authEnabled";
pub(super) const AUTH_REVISION: &str = "authRevision";
pub(super) const CLUSTER_VERSION: &str = "clusterVersion";

/// The key under which the bucket `OWN` stores a copy of the applied index. The copy is needed
/// because etcd's restore resets the index in the bucket `meta`.
pub(super) const OWN_INDEX: &str = "applied";
pub(super) const OWN_ATTRIBUTE: &[u8] = b"attribute/";
pub(super) const OWN_LEASE: &[u8] = b"lease/";

pub(super) const DELETION_MARK: &[u8] = b"t";
pub(super) const NOSPACE: i32 = 1;

/// A version of a key. A deletion has only the key.
#[derive(Message)]
pub(super) struct StoredVersion {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(uint64, tag = "2")]
    pub(super) create_revision: u64,
    #[prost(uint64, tag = "3")]
    pub(super) mod_revision: u64,
    #[prost(uint64, tag = "4")]
    pub(super) version: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
    #[prost(uint64, tag = "6")]
    pub(super) lease: u64,
}

/// A lease in etcd's format. The field for the remaining time is omitted, because etcd could limit
/// every later renewal to that time.
#[derive(Message)]
pub(super) struct StoredLease {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(int64, tag = "2")]
    pub(super) ttl_seconds: i64,
}

#[derive(Message)]
pub(super) struct LeaseDetails {
    #[prost(uint64, tag = "1")]
    pub(super) ttl_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(super) remaining_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) scope: Bytes,
}

#[derive(Message)]
pub(super) struct StoredAlarm {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
}

/// Encodes the position of a change: `main` is its revision, and `sub` is its number within that
/// revision.
pub(super) fn encode_position(main: u64, sub: u32) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &u64::from(sub).to_be_bytes()].concat()
}

/// A position that was read from the start of some bytes.
pub(super) struct DecodedPosition<'a> {
    pub(super) main: u64,
    pub(super) sub: u32,
    /// The bytes after the position.
    pub(super) rest: &'a [u8],
}

/// Decodes the position at the start of `bytes`.
pub(super) fn decode_position(mut bytes: &[u8]) -> Option<DecodedPosition<'_>> {
    let main = bytes.try_get_u64().ok()?;
    let separator = bytes.try_get_u8().ok()?;
    let sub = u32::try_from(bytes.try_get_u64().ok()?).ok()?;
    (separator == b'_').then_some(DecodedPosition { main, sub, rest: bytes })
}
