//! The encoding of responses, which a member keeps for its clients and sends to them.

use bytes::BytesMut;

use super::command_response::{CommandResponse, Rejection};
use super::txn::{OpCommandResponse, TxnCommandResponse};
use crate::base::codec::{
    ByteReader, ByteWriter, Encode, FixedWidthWriter, Malformed, impl_encode, put_variant,
};
use crate::mvcc::KeyValue;

/// An upper bound for the tag, the numbers and the lengths of one response.
const FIXED_BYTES: usize = 48;

/// The maximum size of an encoded number.
const NUMBER_BYTES: usize = 10;

const REPEATED_TAG: u8 = 18;

impl CommandResponse {
    /// Returns an upper bound for the encoded size, or `usize::MAX` if a read is deferred.
    pub fn data_bytes(&self) -> usize {
        FIXED_BYTES.saturating_add(match self {
            Self::Put { prev, .. } => sum_bytes(prev.as_slice()),
            Self::Claimed(claimed) => {
                let jobs = claimed.jobs.iter().map(|job| {
                    let key_bytes = job.ordering_key.as_ref().map_or(0, bytes::Bytes::len);
                    FIXED_BYTES + key_bytes + job.value.encoded_bytes()
                });
                claimed.acks.len() + jobs.sum::<usize>()
            }
            Self::Deleted { prev, .. } => sum_bytes(prev),
            Self::Txn(txn) => txn.data_bytes(),
            Self::Repeated(recorded) => recorded.data_bytes(),
            Self::ExtendedPut { prev, .. } => sum_bytes(prev.as_slice()),
            Self::Renewed(leases) => {
                let scopes = leases.iter().flatten().map(|terms| terms.scope.len());
                leases.len() * FIXED_BYTES + scopes.sum::<usize>()
            }
            Self::Ticked { expired } => expired.len() * NUMBER_BYTES,
            Self::Rejected(Rejection::Members(rejection)) => {
                let mut encoded = BytesMut::new();
                rejection.encode_to(&mut FixedWidthWriter(&mut encoded));
                encoded.len()
            }
            Self::Empty
            | Self::Job(_)
            | Self::Rejected(_)
            | Self::Compacted { .. }
            | Self::Announced
            | Self::AttributeSet { .. }
            | Self::MemberChanged(_)
            | Self::Granted { .. }
            | Self::Revoked { .. }
            | Self::OriginOpened(_)
            | Self::Unfinished
            | Self::Postponed
            | Self::Superseded => 0,
        })
    }
}

impl TxnCommandResponse {
    /// Returns an upper bound for the encoded size, or `usize::MAX` if a read is deferred.
    pub fn data_bytes(&self) -> usize {
        let sizes = self.responses.iter().map(|response| match response {
            OpCommandResponse::Range { page, .. } => FIXED_BYTES + sum_bytes(&page.kvs),
            OpCommandResponse::Deferred { .. } => usize::MAX,
            OpCommandResponse::Put { prev, .. } => FIXED_BYTES + sum_bytes(prev.as_slice()),
            OpCommandResponse::Deleted { prev, .. } => FIXED_BYTES + sum_bytes(prev),
            OpCommandResponse::Job(_) => FIXED_BYTES,
            OpCommandResponse::Txn(nested) => nested.data_bytes(),
        });
        sizes.fold(FIXED_BYTES, usize::saturating_add)
    }
}

fn sum_bytes(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(KeyValue::encoded_bytes).sum()
}

/// Decodes a field.
fn field<T: Encode>(reader: &mut ByteReader) -> Result<T, Malformed> {
    T::decode_from(reader, "field of a response")
}

// The reader must allow `MAX_DEPTH + 1` levels for the response to a transaction.
impl_encode!(enum CommandResponse {
    1: Empty,
    2: Put { revision, prev },
    3: Deleted { revision, count, prev },
    4: Txn(txn),
    5: Claimed(claimed),
    6: Compacted { revision },
    7: Announced,
    8: AttributeSet { existed },
    9: MemberChanged(id),
    10: Granted { lease, ttl, granted_at },
    11: Revoked { lease, revision },
    12: Renewed(leases),
    13: Ticked { expired },
    14: Rejected(rejection),
    15: Unfinished,
    16: Postponed,
    17: Superseded,
    18: Repeated(recorded) if is_not_repeated,
    19: OriginOpened(origin),
    20: ExtendedPut { revision, prev, written, granted },
    21: Job(outcome),
});

/// Keeps `Repeated` from being nested in `Repeated`, so malicious input cannot exhaust the stack.
fn is_not_repeated(reader: &ByteReader) -> bool {
    reader.clone().u8("tag of a response") != Ok(REPEATED_TAG)
}

impl Encode for TxnCommandResponse {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.revision.encode_to(out);
        self.succeeded.encode_to(out);
        self.responses.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        reader.nested("nesting depth of a response", |from| {
            Ok(Self { revision: field(from)?, succeeded: field(from)?, responses: field(from)? })
        })
    }
}

/// The caller must complete the deferred reads before encoding. A deferred read refers to the
/// memory of this member, so it cannot be sent. If one remains, it is encoded with a tag that
/// decoding rejects.
impl Encode for OpCommandResponse {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        match self {
            Self::Deferred { .. } => put_variant!(out, 0),
            Self::Range { revision, page } => put_variant!(out, 1, revision, page),
            Self::Put { revision, prev } => put_variant!(out, 2, revision, prev),
            Self::Deleted { revision, count, prev } => put_variant!(out, 3, revision, count, prev),
            Self::Txn(txn) => put_variant!(out, 4, txn),
            Self::Job(outcome) => put_variant!(out, 5, outcome),
        }
    }

    fn decode_from(from: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Ok(match from.u8(what)? {
            1 => Self::Range { revision: field(from)?, page: field(from)? },
            2 => Self::Put { revision: field(from)?, prev: field(from)? },
            3 => Self::Deleted { revision: field(from)?, count: field(from)?, prev: field(from)? },
            4 => Self::Txn(field(from)?),
            5 => Self::Job(field(from)?),
            _ => return Err(Malformed { what }),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::base::codec::decode_all;
    use crate::base::ids::Revision;
    use crate::state_machine::txn::MAX_DEPTH;

    fn round_trip(response: &CommandResponse) -> Result<CommandResponse, Malformed> {
        let mut out = BytesMut::new();
        response.encode_to(&mut out);
        assert!(out.len() <= response.data_bytes(), "{response:?}");
        decode_all(ByteReader::with_limits(out.freeze(), usize::MAX, MAX_DEPTH + 1), "response")
    }

    /// Checks the encoding of a response. The scripts call this for every entry.
    pub(in crate::state_machine) fn check_encoding(response: &CommandResponse) {
        let is_deferred = response.data_bytes() == usize::MAX;
        assert_eq!(round_trip(response).ok().as_ref(), (!is_deferred).then_some(response));
    }

    #[test]
    fn the_nesting_of_responses_is_limited() {
        let revision = Revision::new(u64::MAX);
        let txn = |responses| TxnCommandResponse { revision, succeeded: true, responses };
        let nest = |inner| txn(vec![OpCommandResponse::Txn(inner)]);
        let deepest = (0..MAX_DEPTH).fold(txn(Vec::new()), |inner, _| nest(inner));
        let repeated = CommandResponse::Repeated(Box::new(CommandResponse::Txn(deepest.clone())));
        check_encoding(&repeated);
        round_trip(&CommandResponse::Repeated(Box::new(repeated))).unwrap_err();
        round_trip(&CommandResponse::Txn(nest(deepest))).unwrap_err();
    }
}
