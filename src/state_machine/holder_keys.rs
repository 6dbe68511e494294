//! The keys with which a lease holds something: the entries of wait queues.
//!
//! They differ from other keys of a lease in two ways. They may use the reserves of the quota and
//! of the disk, and the owner of the lease may always delete them.

use super::Command;
use super::reserved::ReservedKind;
use super::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand,
};
use crate::base::ids::LeaseId;

/// The largest key and value of an entry that may use the reserves.
const MAX_HOLDER_BYTES: usize = 4 << 10;

/// Returns whether `name` is that of an entry of `lease` in the directory of a wait queue.
///
/// It begins with the hexadecimal id of the lease. For etcd clients, that is the whole name. This
/// library appends a member or a client, a number and an optional suffix such as a priority,
/// separated by "-".
pub fn is_entry_name(name: &[u8], lease: LeaseId) -> bool {
    let mut parts = name.split(|byte| *byte == b'-');
    if lease == LeaseId::new(0) || parts.next() != Some(lease.to_string().as_bytes()) {
        return false;
    }
    let is_hex = |part: &[u8]| {
        !part.is_empty() && part.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    match (parts.next(), parts.next(), parts.next(), parts.next()) {
        (None, ..) => true,
        (Some(member), Some(number), suffix, None) => {
            let is_plain = |part: &[u8]| part.iter().all(u8::is_ascii_alphanumeric);
            is_hex(member) && is_hex(number) && suffix.is_none_or(is_plain)
        }
        _ => false,
    }
}

/// Returns whether a key that is attached to `lease` is an entry or owns a shard.
fn is_holder_key(key: &[u8], lease: LeaseId) -> bool {
    let name = key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    is_entry_name(name, lease)
        || (lease != LeaseId::new(0) && ReservedKind::Shards.split(key).is_some())
}

impl PutCommand {
    /// Returns whether the put writes anything other than a small holder key.
    fn is_data(&self) -> bool {
        self.key.len() + self.value.len() > MAX_HOLDER_BYTES
            || !is_holder_key(&self.key, self.lease)
    }
}

fn txn_adds_data(txn: &TxnCommand) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        OpCommand::Put(put) => put.is_data(),
        OpCommand::Txn(nested) => txn_adds_data(nested),
        OpCommand::Job(job) => job.new_job().is_some(),
        OpCommand::Range(_) | OpCommand::Delete(_) => false,
    })
}

impl Command {
    /// Returns whether the command can write keys other than those of locks and of the states of
    /// jobs.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::ExtendedPut(extended) => extended.put.is_data(),
            Self::Put(put) => put.is_data(),
            Self::Txn(txn) => txn_adds_data(txn),
            Self::Job(job) => job.new_job().is_some(),
            _ => false,
        }
    }

    /// Returns a lease if the command can only delete a holder key, or end a claim, of that lease.
    ///
    /// Such a command reveals nothing about a key that is not attached to the lease.
    pub fn released_lease(&self) -> Option<LeaseId> {
        match self {
            Self::Job(job) => job.released_lease(),
            Self::Txn(txn) => txn.released_lease(),
            _ => None,
        }
    }
}

impl TxnCommand {
    /// Recognizes the transaction that deletes one holder key if its lease and revision match.
    fn released_lease(&self) -> Option<LeaseId> {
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
