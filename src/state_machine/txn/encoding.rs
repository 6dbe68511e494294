//! The encoding of transactions, and of their conditions and operations.

use super::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, ListedRange, OpCommand,
    PutCommand, TxnCommand,
};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::mvcc::{KeyRange, Order, Query, ReservedKeys, RevisionBounds, SortBy};

impl_encode!(struct PutCommand { key, value, lease, prev, ignore_value, ignore_lease });
impl_encode!(struct DeleteCommand { range, prev });
impl_encode!(enum OpCommand {
    1: Range(query),
    2: Put(put),
    3: Delete(delete),
    4: Txn(txn),
    5: Job(job),
});
impl_encode!(struct CompareCondition { range, operator, target });
impl_encode!(enum CompareOperator { 1: Equal, 2: NotEqual, 3: Greater, 4: Less });
impl_encode!(enum CompareTarget {
    1: Version(version),
    2: CreateRevision(revision),
    3: ModRevision(revision),
    4: Value(value),
    5: Lease(lease),
    6: Attribute(value),
    7: Listing(listed),
});
impl_encode!(struct ListedRange { revision, keys, reserved });
impl_encode!(enum ReservedKeys { 1: Included, 2: Skipped });
impl_encode!(struct Query {
    range, at, limit, sort, order, mod_revision, create_revision, keys_only, count_only,
    skips_reserved
});
impl_encode!(enum SortBy {
    1: Key, 2: Version, 3: CreateRevision, 4: ModRevision, 5: Value
});
impl_encode!(enum Order { 1: Ascending, 2: Descending });
impl_encode!(struct RevisionBounds { min, max });

impl Encode for TxnCommand {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.compares.encode_to(out);
        self.success.encode_to(out);
        self.failure.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        reader.nested("nesting depth of a transaction", |reader| {
            Ok(Self {
                compares: Vec::decode_from(reader, "conditions of a transaction")?,
                success: Vec::decode_from(reader, "operations of a transaction")?,
                failure: Vec::decode_from(reader, "operations of a transaction")?,
            })
        })
    }
}

/// As in etcd's requests, a range consists of a key and the end of the range.
impl Encode for KeyRange {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.to_wire().encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let (key, end) = Encode::decode_from(reader, what)?;
        Ok(Self::from_wire(key, end))
    }
}
