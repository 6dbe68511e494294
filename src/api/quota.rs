//! Rejects writes that add data when the live data has reached the quota.
//!
//! The quota is *soft*: each member compares its own live data with the quota before it proposes a
//! write, and not again when the write is applied. Members collect compacted versions at different
//! times. So if they checked while applying, one member could reject a write that the others apply,
//! and its data would then differ.
//!
//! Operations that add no data are never rejected. To free space, a client may first need a lock
//! or a claim on a queue item. Leases and keys that are attached to a lease may therefore exceed
//! the quota by an eighth.

#[cfg(test)]
mod tests;

use crate::backend::Limits;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::MvccReader;
use crate::state_machine::queue::EnqueueCommand;
use crate::state_machine::{Command, txn};

/// The space that a version needs in addition to its key and value, as etcd estimates it.
const VERSION_BYTES: usize = 256;
const LEASE_BYTES: usize = 64;

/// The space that a command needs.
#[derive(Clone, Copy, Default)]
struct WriteCost {
    bytes: usize,
    /// Whether the command writes a key without a lease.
    is_permanent: bool,
}

/// Fails if the data that `command` adds does not fit into the quota.
pub(super) fn check(limits: &Limits, reader: &MvccReader, command: &Command) -> Result<()> {
    let WriteCost { bytes: cost, is_permanent } = match command {
        Command::Put(put) => put_cost(reader, put),
        Command::Txn(txn) => txn_cost(reader, txn),
        Command::Enqueue(enqueue) => enqueue_cost(enqueue),
        // A claim is a small key with a lease.
        Command::Take(take) if take.claim.is_some() => {
            WriteCost { bytes: VERSION_BYTES + take.hint.len(), is_permanent: false }
        }
        Command::Grant { .. } => WriteCost { bytes: LEASE_BYTES, is_permanent: false },
        _ => return Ok(()),
    };

    let (quota, with_history) = (limits.quota_bytes, limits.quota_includes_history);
    let bytes = used_bytes(limits, reader);
    let limit = if is_permanent { quota } else { quota.saturating_add(quota / 8) };
    if cost == 0 || (bytes as u64 + cost as u64) < limit {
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
pub(crate) fn is_at_quota(limits: &Limits, reader: &MvccReader) -> bool {
    (used_bytes(limits, reader) + VERSION_BYTES + 1) as u64 >= limits.quota_bytes
}

fn used_bytes(limits: &Limits, reader: &MvccReader) -> usize {
    if limits.quota_includes_history { reader.readable_bytes() } else { reader.live_bytes() }
}

fn put_cost(reader: &MvccReader, put: &txn::PutCommand) -> WriteCost {
    let mut value = put.value.len();
    if put.ignore_value {
        // The new version contains a copy of the current value.
        let current = reader.get(&put.key, None).ok().and_then(|(_, kv)| kv);
        value = current.map_or(0, |kv| kv.value_len());
    }
    let bytes = VERSION_BYTES + put.key.len() + value;
    WriteCost { bytes, is_permanent: put.lease.get() == 0 }
}

fn enqueue_cost(enqueue: &EnqueueCommand) -> WriteCost {
    let bytes = VERSION_BYTES + enqueue.queue.len() + enqueue.value.len();
    WriteCost { bytes, is_permanent: enqueue.lease.get() == 0 }
}

/// Returns the cost of the more expensive branch.
fn txn_cost(reader: &MvccReader, txn: &txn::TxnCommand) -> WriteCost {
    let op_cost = |op: &txn::OpCommand| match op {
        txn::OpCommand::Put(put) => put_cost(reader, put),
        txn::OpCommand::Txn(txn) => txn_cost(reader, txn),
        txn::OpCommand::Enqueue(enqueue) => enqueue_cost(enqueue),
        txn::OpCommand::Range(_) | txn::OpCommand::Delete(_) => WriteCost::default(),
    };
    let branch_cost = |ops: &[txn::OpCommand]| {
        ops.iter().map(op_cost).fold(WriteCost::default(), |sum, cost| WriteCost {
            bytes: sum.bytes + cost.bytes,
            is_permanent: sum.is_permanent || cost.is_permanent,
        })
    };
    let (success, failure) = (branch_cost(&txn.success), branch_cost(&txn.failure));
    WriteCost {
        bytes: success.bytes.max(failure.bytes),
        is_permanent: success.is_permanent || failure.is_permanent,
    }
}
