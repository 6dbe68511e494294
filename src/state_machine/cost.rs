//! The cost of a write: an estimate of the work that it causes on every member, in bytes.
//!
//! A short command can copy large values or examine many keys. The estimate uses one member's local
//! state, so it may only influence the time at which a write is proposed, never the write's result.

use super::txn::{CompareCondition, CompareTarget, OpCommand, PutCommand, TxnCommand};
use super::{Command, KEYS_PER_CHANGE, MAX_CHANGES, StateMachine, decode_unstamped};
use crate::mvcc::{KeyRange, Mvcc};

/// The costs of examining one key, and of changing it.
const KEY_COST: usize = 50;
const CHANGE_COST: usize = KEY_COST * KEYS_PER_CHANGE;

/// The cost of the work of one log entry: about 4 MB. A command that costs more is *large*.
pub const STEP_COST: usize = MAX_CHANGES * KEYS_PER_CHANGE * KEY_COST;

/// A write that costs at most this much counts as small. The release of a lock is an example.
pub const SMALL_WRITE_BYTES: usize = 4 << 10;

/// The minimum cost of a key range, or of a put that keeps the current value. The range or the
/// value can grow between the estimate and the time when the write is applied.
const UNKNOWN_COST: usize = 64 << 10;

/// Comparing this many bytes costs as much as copying one.
const COMPARED_BYTES_PER_COST: usize = 20;

/// The space that a new job takes beyond its request, for its record and its allowance. It is part
/// of the cost, because the cost in flight limits how far writes can overshoot the quota.
const NEW_JOB_COST: usize = 256;

/// The cost of each ack and each claim in a batch: about the size of a separate write for it.
const BATCHED_JOB_COST: usize = 128;

/// The result of [`estimate_write`].
pub struct WriteEstimate {
    pub cost: usize,
    /// Whether the cost is the same in every state.
    pub is_fixed: bool,
    /// The command, if the estimate had to decode it.
    pub command: Option<Command>,
}

/// Returns the cost of a payload from [`Command::encode`], if `machine` applied it now.
pub fn estimate_write(payload: &[u8], machine: &StateMachine) -> WriteEstimate {
    let fixed = |cost| WriteEstimate { cost, is_fixed: true, command: None };
    if Command::encoded_enqueue_target(payload).is_some() {
        return fixed(payload.len() + NEW_JOB_COST);
    }
    if !Command::encoded_may_need_values(payload)
        && !Command::encoded_may_scan(payload)
        && Command::encoded_claim_source(payload).is_none()
    {
        return fixed(payload.len());
    }
    let mvcc = machine.mvcc();
    let command = decode_unstamped(payload);
    let work = match &command {
        Some(Command::Put(put)) => put_cost(put, mvcc),
        Some(Command::Delete(delete)) => range_cost(&delete.range, CHANGE_COST, mvcc),
        Some(Command::Txn(txn)) => txn_cost(txn, mvcc),
        Some(Command::Claim(claim)) => {
            let claimed = claim.max_jobs.min(machine.jobs().claimable_count(&claim.queue));
            let after = claim.offer.as_ref().and_then(|offer| offer.returns_after);
            let returned =
                after.map_or(0, |after| machine.jobs().handed_claims(claim.lease, after).count());
            (claim.acks.len() + returned + claimed) * BATCHED_JOB_COST
        }
        Some(Command::Revoke { lease, .. }) => {
            let keys = machine.leases().get(*lease).map_or(0, |lease| lease.keys().len());
            keys.saturating_mul(CHANGE_COST)
        }
        _ => 0,
    };
    let is_fixed = matches!(&command, Some(Command::Txn(txn)) if has_fixed_cost(txn));
    WriteEstimate { cost: work.saturating_add(payload.len()), is_fixed, command }
}

/// Returns whether [`txn_cost`] depends on no stored value and no number of keys.
fn has_fixed_cost(txn: &TxnCommand) -> bool {
    let is_fixed_compare = |compare: &CompareCondition| {
        compare.range.single().is_some() && !matches!(compare.target, CompareTarget::Value(_))
    };
    let is_fixed_op = |op: &OpCommand| match op {
        OpCommand::Put(put) => !put.ignore_value,
        OpCommand::Delete(delete) => delete.range.single().is_some(),
        OpCommand::Txn(nested) => has_fixed_cost(nested),
        OpCommand::Job(_) | OpCommand::Range(_) => true,
    };
    txn.compares.iter().all(is_fixed_compare)
        && txn.success.iter().chain(&txn.failure).all(is_fixed_op)
}

/// Returns the cost of the conditions, and of the more expensive branch.
///
/// Reads do not count, because large reads run later on the caller's thread, not while the entry is
/// applied.
fn txn_cost(txn: &TxnCommand, mvcc: &Mvcc) -> usize {
    let op_cost = |op: &OpCommand| match op {
        OpCommand::Put(put) => CHANGE_COST + put_cost(put, mvcc),
        OpCommand::Job(_) => 3 * CHANGE_COST,
        OpCommand::Delete(delete) => range_cost(&delete.range, CHANGE_COST, mvcc),
        OpCommand::Txn(nested) => txn_cost(nested, mvcc),
        OpCommand::Range(_) => 0,
    };
    let branch_cost = |ops: &[OpCommand]| ops.iter().map(op_cost).fold(0, usize::saturating_add);
    let branch = branch_cost(&txn.success).max(branch_cost(&txn.failure));
    txn.compares
        .iter()
        .map(|compare| compare_cost(compare, mvcc))
        .fold(branch, usize::saturating_add)
}

fn put_cost(put: &PutCommand, mvcc: &Mvcc) -> usize {
    if put.ignore_value { value_len(&put.key, mvcc).max(UNKNOWN_COST) } else { 0 }
}

fn compare_cost(compare: &CompareCondition, mvcc: &Mvcc) -> usize {
    match (&compare.target, compare.range.single()) {
        // Only the first attribute of the range is compared.
        (CompareTarget::Attribute(_), _) => KEY_COST,
        (CompareTarget::Value(_), Some(key)) => value_len(key, mvcc) / COMPARED_BYTES_PER_COST,
        (CompareTarget::Value(_), None) => range_cost(&compare.range, UNKNOWN_COST, mvcc),
        _ => range_cost(&compare.range, KEY_COST, mvcc),
    }
}

fn range_cost(range: &KeyRange, key_cost: usize, mvcc: &Mvcc) -> usize {
    if range.single().is_some() {
        return key_cost;
    }
    mvcc.count_newest(range).saturating_mul(key_cost).max(UNKNOWN_COST)
}

fn value_len(key: &[u8], mvcc: &Mvcc) -> usize {
    mvcc.view().get(key).map_or(0, |kv| kv.value_len())
}
