//! Converts the values that several services use. etcd's numbers are signed, and the library's
//! numbers are unsigned.

use bytes::Bytes;
use quorate::kv::RangeResponse;
use quorate::{Header, KeyRange, KeyValue, LeaseId, Revision};

use super::error::EtcdError;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::proto::mvccpb;

#[expect(clippy::unnecessary_wraps, reason = "the field of every response is optional")]
pub(super) fn header(header: Header) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: header.cluster.get(),
        member_id: header.member.get(),
        revision: signed(header.revision.get()),
        raft_term: header.term.get(),
    })
}

/// Returns the header of a range. In etcd, it has the current revision, also for an older state.
pub(super) fn range_header(response: &RangeResponse) -> Option<ResponseHeader> {
    let mut current = response.header;
    current.revision = response.current_revision;
    header(current)
}

pub(super) fn key_value(kv: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(kv.key()),
        create_revision: signed(kv.create_revision().get()),
        mod_revision: signed(kv.mod_revision().get()),
        version: signed(kv.version()),
        value: kv.value_bytes(),
        lease: kv.lease().unwrap_or_default().get().cast_signed(),
    }
}

/// Converts a count or a revision.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Converts a revision. A negative number becomes 0, which means "the newest revision" or "not
/// set", depending on the field.
pub(super) fn revision(number: i64) -> Revision {
    Revision::new(u64::try_from(number).unwrap_or(0))
}

/// Converts the id of a lease, which may be negative.
pub(super) fn lease(id: i64) -> LeaseId {
    LeaseId::new(id.cast_unsigned())
}

pub(super) fn key_range(key: Bytes, range_end: Bytes) -> Result<KeyRange, EtcdError> {
    if key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    Ok(KeyRange::from_etcd(key, range_end))
}
