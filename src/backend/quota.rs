//! Rejects writes that add data when the live data has reached the quota.
//!
//! The quota is *soft*: each member compares its own live data with the quota before it proposes a
//! write, and not again when the write is applied. Members collect compacted versions at different
//! times. So if they checked while applying, one member could reject a write that the others apply,
//! and its data would then differ.
//!
//! A write that has waited for its turn is checked again, so concurrent writes exceed the quota
//! only by what is in flight (`node/driver/write_queue.rs`).
//!
//! A full store must let its users free space:
//!
//! | write | limit of the live data |
//! |---|---|
//! | adds nothing | none |
//! | a lease, a lock or a claim, which a client may need before it can delete | an eighth more |
//! | replaces or deletes at least as much as it adds | a sixteenth more |
//! | any other | the quota |
//!
//! The third kind is an estimate: concurrent writes can all count the same deleted key. Its limit
//! keeps them from taking the reserve of the second kind.

use super::Limits;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValue, MvccReader};
use crate::state_machine::queue::EnqueueCommand;
use crate::state_machine::{Command, txn};

/// The space that a version needs in addition to its key and value, as etcd estimates it.
const VERSION_BYTES: usize = 256;
const LEASE_BYTES: usize = 64;

/// The highest cost of a write that may use the reserve of leases, locks and claims.
const MAX_RESERVE_COST: usize = 16 << 10;

/// The number of keys of a deleted range that count as freed.
const MAX_FREED_KEYS: usize = 16;

/// Fails if the data that `command` adds does not fit into the quota.
pub fn check(limits: &Limits, reader: &MvccReader, command: &Command) -> Result<()> {
    let cost = match command {
        Command::Put(put) => put_cost(reader, put),
        Command::Txn(txn) => txn_cost(reader, txn),
        Command::Enqueue(enqueue) => enqueue_cost(enqueue),
        Command::Take(take) if take.claim.is_some() => VERSION_BYTES + take.hint.len(),
        Command::Grant { .. } => LEASE_BYTES,
        _ => return Ok(()),
    };

    let (quota, with_history) = (limits.quota_bytes, limits.quota_includes_history);
    let bytes = used_bytes(limits, reader);
    let fits = |reserve: u64| (bytes as u64 + cost as u64) < quota.saturating_add(reserve);
    if cost == 0
        || fits(0)
        || (fits(quota / 8) && cost <= MAX_RESERVE_COST && !command.adds_data())
        || (!with_history && fits(quota / 16) && frees_space(reader, command))
    {
        return Ok(());
    }
    let (data, remedy) = if with_history {
        ("live data and the history have", "delete keys, then compact")
    } else {
        ("live data has", "delete keys")
    };
    let message = format!(
        "no space for {cost} more bytes: the {data} {bytes} bytes (quota_bytes is {quota}); \
         {remedy}"
    );
    Err(Error::new(ErrorKind::NoSpace, message))
}

/// Returns whether the quota rejects even the smallest put: a key of one byte without a lease.
pub fn is_at_quota(limits: &Limits, reader: &MvccReader) -> bool {
    (used_bytes(limits, reader) + VERSION_BYTES + 1) as u64 >= limits.quota_bytes
}

fn used_bytes(limits: &Limits, reader: &MvccReader) -> usize {
    if limits.quota_includes_history { reader.readable_bytes() } else { reader.live_bytes() }
}

fn put_cost(reader: &MvccReader, put: &txn::PutCommand) -> usize {
    let mut value = put.value.len();
    if put.ignore_value {
        // The new version contains a copy of the current value.
        value = current(reader, &put.key).map_or(0, |kv| kv.value_len());
    }
    VERSION_BYTES + put.key.len() + value
}

fn enqueue_cost(enqueue: &EnqueueCommand) -> usize {
    VERSION_BYTES + enqueue.queue.len() + enqueue.value.len()
}

fn current(reader: &MvccReader, key: &[u8]) -> Option<KeyValue> {
    reader.get(key, None).ok().and_then(|(_, kv)| kv)
}

/// Returns whether a command would replace or delete at least as much as it adds, if it ran now.
fn frees_space(reader: &MvccReader, command: &Command) -> bool {
    match command {
        Command::Put(put) => put_growth(reader, put) <= 0,
        Command::Txn(txn) => txn_growth(reader, txn) <= 0,
        _ => false,
    }
}

fn version_bytes(kv: &KeyValue) -> usize {
    VERSION_BYTES + kv.key().len() + kv.value_len()
}

fn put_growth(reader: &MvccReader, put: &txn::PutCommand) -> i128 {
    let replaced = current(reader, &put.key).as_ref().map_or(0, version_bytes);
    put_cost(reader, put) as i128 - replaced as i128
}

/// Returns by how many bytes the live data grows, with the branch that lets it grow more.
fn txn_growth(reader: &MvccReader, txn: &txn::TxnCommand) -> i128 {
    let op_growth = |op: &txn::OpCommand| match op {
        txn::OpCommand::Put(put) => put_growth(reader, put),
        txn::OpCommand::Txn(txn) => txn_growth(reader, txn),
        txn::OpCommand::Enqueue(enqueue) => enqueue_cost(enqueue) as i128,
        txn::OpCommand::Delete(delete) => {
            let first =
                reader.pin(None).and_then(|at| at.chunk(&delete.range, None, MAX_FREED_KEYS));
            -(first.iter().flatten().map(version_bytes).sum::<usize>() as i128)
        }
        txn::OpCommand::Range(_) => 0,
    };
    let branch_growth = |ops: &[txn::OpCommand]| ops.iter().map(op_growth).sum::<i128>();
    branch_growth(&txn.success).max(branch_growth(&txn.failure))
}

/// Returns the cost of the more expensive branch.
fn txn_cost(reader: &MvccReader, txn: &txn::TxnCommand) -> usize {
    let op_cost = |op: &txn::OpCommand| match op {
        txn::OpCommand::Put(put) => put_cost(reader, put),
        txn::OpCommand::Txn(txn) => txn_cost(reader, txn),
        txn::OpCommand::Enqueue(enqueue) => enqueue_cost(enqueue),
        txn::OpCommand::Range(_) | txn::OpCommand::Delete(_) => 0,
    };
    let branch_cost = |ops: &[txn::OpCommand]| ops.iter().map(op_cost).sum::<usize>();
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}
