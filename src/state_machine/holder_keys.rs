//! Holder keys: the keys through which a lease holds a lock or a similar resource, such as the
//! entries of wait queues.
//!
//! They differ from other keys of a lease in two ways. They may use the space that the quota and
//! the disk keep in reserve, and the lease's owner may always delete them.

use bytes::Bytes;

use super::Command;
use super::keyless_command;
use super::reserved::ReservedKind;
use super::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand,
};
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::mvcc::KeyRange;

/// The maximum size of a holder key plus its value. A larger put counts as ordinary data, and may
/// not use the reserved space.
const MAX_HOLDER_BYTES: usize = 4 << 10;

/// The name of the key that has the number of shards, in the directory of these shards.
pub const SHARD_COUNT_KEY: &str = "count";

/// The number of shards has at most this many decimal digits.
const MAX_SHARD_COUNT_DIGITS: usize = 5;

/// Returns whether `name`, the last part of a key, names a wait queue entry of `lease`.
///
/// Such a name begins with the lease id in hexadecimal. For etcd clients, that is the whole name.
/// This library appends a member or client id, a number and an optional suffix such as a priority,
/// separated by "-".
pub fn is_entry_name(name: &[u8], lease: LeaseId) -> bool {
    let is_hex = |part: &[u8]| {
        !part.is_empty() && part.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    let mut parts = name.split(|byte| *byte == b'-');
    let is_lease = |part: &[u8]| is_hex(part) && is_hex_of(part, lease);
    if lease == LeaseId::new(0) || !parts.next().is_some_and(is_lease) {
        return false;
    }
    match (parts.next(), parts.next(), parts.next(), parts.next()) {
        (None, ..) => true,
        (Some(member), Some(number), suffix, None) => {
            let is_plain = |part: &[u8]| part.iter().all(u8::is_ascii_alphanumeric);
            is_hex(member) && is_hex(number) && suffix.is_none_or(is_plain)
        }
        _ => false,
    }
}

/// Returns the member that has created the wait queue entry with this key, unless a client has.
pub fn entry_member(key: &[u8]) -> Option<NodeId> {
    let name = str::from_utf8(key.rsplit(|byte| *byte == b'/').next()?).ok()?;
    // An id that begins with "0" belongs to a client.
    name.split('-').nth(1).filter(|id| !id.starts_with('0'))?.parse().ok()
}

/// Returns whether hexadecimal digits are the id of `lease`, without padding.
fn is_hex_of(digits: &[u8], lease: LeaseId) -> bool {
    let number = str::from_utf8(digits).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    number == Some(lease.get()) && !digits.starts_with(b"0")
}

/// Returns whether `key`, attached to `lease`, is a wait queue entry or marks a shard's owner.
pub fn is_holder_key(key: &[u8], lease: LeaseId) -> bool {
    let name = || key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    lease != LeaseId::new(0)
        && (is_entry_name(name(), lease) || ReservedKind::Shards.split(key).is_some())
}

impl PutCommand {
    /// Returns whether the put writes anything other than a small holder key.
    fn is_data(&self) -> bool {
        self.key.len() + self.value.len() > MAX_HOLDER_BYTES
            || !(is_holder_key(&self.key, self.lease) || self.is_shard_count())
    }

    /// Returns whether the put stores a number of shards. That key has no lease, but no shard can
    /// have an owner without it.
    fn is_shard_count(&self) -> bool {
        let name = ReservedKind::Shards.split(&self.key).map(|(_, name)| name);
        name == Some(SHARD_COUNT_KEY.as_bytes()) && self.value.len() <= MAX_SHARD_COUNT_DIGITS
    }
}

fn txn_adds_data(txn: &TxnCommand) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        OpCommand::Put(put) => put.is_data(),
        OpCommand::Txn(nested) => txn_adds_data(nested),
        OpCommand::Job(job) => job.adds_data(),
        OpCommand::Range(_) | OpCommand::Delete(_) => false,
    })
}

impl Command {
    /// Returns whether the command can write application data, as opposed to only holder keys and
    /// job states.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::ExtendedPut(extended) => extended.put.is_data(),
            Self::Put(put) => put.is_data(),
            Self::Txn(txn) => txn_adds_data(txn),
            Self::Job(job) => job.adds_data(),
            Self::Delete(_) | Self::Claim(_) | Self::Revoke { .. } | Self::Renew { .. } => false,
            keyless_command!() => false,
        }
    }

    /// Returns the affected lease if the command only deletes a holder key or gives up a job claim.
    ///
    /// Such a command reveals only keys that are attached to this lease. The owner of the lease may
    /// therefore run it without access to the key.
    pub fn released_lease(&self) -> Option<LeaseId> {
        match self {
            Self::Job(job) => job.released_lease(),
            Self::Txn(txn) => txn.released_lease(),
            _ => None,
        }
    }
}

/// Identifies the version of a key that a [release](TxnCommand::release) may delete.
#[derive(Clone, Copy, Debug)]
pub enum KeyAge {
    /// The key was created at this revision.
    CreatedAt(Revision),
    /// The last write of the key has this revision.
    WrittenAt(Revision),
    /// A write with an unknown outcome may have created the key after this revision.
    CreatedAfter(Revision),
}

impl TxnCommand {
    /// Returns the transaction that deletes a key which its holder no longer needs.
    ///
    /// The deletion is conditional, which makes it safe to repeat: it never deletes a key that was
    /// created again, or that is attached to another lease.
    pub fn release(key: Bytes, lease: LeaseId, age: KeyAge) -> Self {
        use CompareOperator::{Equal, Greater};

        let range = KeyRange::key(key);
        let compare =
            |operator, target| CompareCondition { range: range.clone(), operator, target };
        let age = match age {
            KeyAge::CreatedAt(at) => compare(Equal, CompareTarget::CreateRevision(at)),
            KeyAge::WrittenAt(at) => compare(Equal, CompareTarget::ModRevision(at)),
            KeyAge::CreatedAfter(at) => compare(Greater, CompareTarget::CreateRevision(at)),
        };
        Self {
            compares: vec![compare(Equal, CompareTarget::Lease(lease)), age],
            success: vec![OpCommand::Delete(DeleteCommand { range, prev: false })],
            failure: Vec::new(),
        }
    }

    /// Returns the lease if this transaction only deletes one holder key, on the condition that the
    /// key's lease and revision match.
    pub(super) fn released_lease(&self) -> Option<LeaseId> {
        use CompareTarget::{CreateRevision, Lease, ModRevision};

        let (
            [attached @ CompareCondition { target: Lease(lease), .. }, age],
            [OpCommand::Delete(DeleteCommand { range, prev: false })],
            [],
        ) = (&self.compares[..], &self.success[..], &self.failure[..])
        else {
            return None;
        };
        let is_release = attached.operator == CompareOperator::Equal
            && matches!(age.target, CreateRevision(_) | ModRevision(_))
            && (&attached.range, &age.range) == (range, range)
            && is_holder_key(range.single()?, *lease);
        is_release.then_some(*lease)
    }
}
