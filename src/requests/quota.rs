//! Rejects writes that add data when the live data has reached the quota.
//!
//! The quota is *soft*: each member compares its own live data with the quota before it proposes a
//! write, and not again when the write is applied. Members collect compacted versions at different
//! times. So if they checked while applying, one member could reject a write that the others apply,
//! and its data would then differ.
//!
//! A write that has waited in the node's queue is checked again when it leaves the queue, so
//! concurrent writes exceed the quota only by what is in flight (`node/driver/member_gate.rs`).
//!
//! A full store must let its users free space, so some writes may exceed the quota:
//!
//! | write | limit of the live data |
//! |---|---|
//! | adds nothing, grants a lease, or only changes the state of a job | none |
//! | a lock, a shard or a worker, which a client may need before it can delete | an eighth more |
//! | replaces or deletes at least as much as it adds, or pauses a queue | a sixteenth more |
//! | any other | the quota |
//!
//! The first row includes the failure of a job with a short reason. That failure adds no live data,
//! because the live data includes an allowance for it (`state_machine/queue/allowance.rs`). The
//! rest of a longer reason is data like any other.
//!
//! The third row rests on an estimate: concurrent writes can all count the same deleted key as
//! freed. The third row's limit is lower than the second row's, which keeps these writes from using
//! up the reserve of the second row.

use super::{Limits, PendingRequest};
use crate::base::vec_map::VecSet;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValue, MvccReader};
use crate::state_machine::queue::{
    ClaimCommand, JobChange, JobCommand, JobKey, JobPart, JobState, SHORT_REASON_BYTES, slots_key,
};
use crate::state_machine::reserved::protected_prefix;
use crate::state_machine::{
    Command, EncodedCommand, STEP_COST, StateMachine, is_holder_key, keyless_command, txn,
};

/// The space that a version needs in addition to its key and value, as etcd estimates it.
const VERSION_BYTES: usize = 256;
const LEASE_BYTES: usize = 64;

/// Some space above the quota is reserved for locks. A write may use that space only if it adds at
/// most this many bytes.
const MAX_RESERVE_BYTES: usize = 16 << 10;

/// When estimating the space that a range deletion frees, count at most this many keys.
const MAX_FREED_KEYS: usize = 16;

/// Fails if the data that `command` adds does not fit into the quota.
pub fn check(limits: &Limits, reader: &MvccReader, command: &Command) -> Result<()> {
    let added = added_bytes(reader, command);
    if added == 0 {
        return Ok(());
    }

    let quota = limits.quota_bytes;
    let with_history = limits.quota_includes_history;
    let bytes = used_bytes(limits, reader);
    let fits = |reserve: u64| (bytes as u64 + added as u64) < quota.saturating_add(reserve);
    let is_pause = matches!(command, Command::Job(job) if job.change == JobChange::SetPaused(true));
    if fits(0)
        || (fits(quota / 8) && added <= MAX_RESERVE_BYTES && !command.adds_data())
        || (fits(quota / 16) && is_pause)
        || (!with_history && fits(quota / 16) && frees_space(reader, command, 0))
    {
        return Ok(());
    }

    let (data, remedy) = if with_history {
        ("live data and the history have", "delete keys, then compact")
    } else {
        ("live data has", "delete keys")
    };
    let message = format!(
        "no space for {added} more bytes: the {data} {bytes} bytes (quota_bytes is {quota}); \
         {remedy}"
    );
    Err(Error::new(ErrorKind::NoSpace, message))
}

/// Checks a write that has waited, because earlier writes may have used up the space.
pub fn check_again(limits: &Limits, machine: &StateMachine, write: &PendingRequest) -> Result<()> {
    let mvcc = machine.mvcc();
    // If the store is far below its quota, the write fits in any case, so skip decoding it.
    let free = limits.quota_bytes.saturating_sub(mvcc.live_bytes() + mvcc.history_bytes());
    if free <= write.ticket.cost.saturating_add(STEP_COST) as u64
        && let Some(Ok((command, _))) = write.request.command().map(EncodedCommand::decode)
    {
        return check(limits, &machine.reader(), &command);
    }
    Ok(())
}

/// Returns how many holder keys one transaction can put if the store is full. Each key has
/// `put_bytes` together with its value.
pub fn max_holder_puts(put_bytes: usize) -> usize {
    MAX_RESERVE_BYTES / (VERSION_BYTES + put_bytes)
}

/// Returns whether a command helps to free space, and so may run on a disk that is almost full.
///
/// Overwriting a key frees no disk space at once, because the old version stays in the history. A
/// command that writes data therefore counts as cleanup only if it frees at least [`VERSION_BYTES`]
/// more than it adds. Otherwise a caller could repeat it until the disk is full.
pub fn is_cleanup(reader: &MvccReader, command: &Command) -> bool {
    added_bytes(reader, command) <= MAX_RESERVE_BYTES
        && (!command.adds_data() || frees_space(reader, command, VERSION_BYTES))
}

fn added_bytes(reader: &MvccReader, command: &Command) -> usize {
    match command {
        Command::Put(put) => put_bytes(reader, put),
        Command::Txn(txn) => txn_bytes(reader, txn),
        Command::Job(job) => job_bytes(job),
        Command::ExtendedPut(extended) => put_bytes(reader, &extended.put) + lease_bytes(extended),
        Command::Claim(claim) => offer_bytes(reader, claim),
        Command::Delete(_) | Command::Revoke { .. } | Command::Renew { .. } => 0,
        keyless_command!() => 0,
    }
}

/// The first offer of a worker creates a key, like its registration.
fn offer_bytes(reader: &MvccReader, claim: &ClaimCommand) -> usize {
    let has_slots = claim.offer.as_ref().is_some_and(|offer| offer.slots > 0);
    let is_first = has_slots && current(reader, &slots_key(&claim.queue, claim.lease)).is_none();
    if is_first { VERSION_BYTES + claim.queue.len() } else { 0 }
}

fn lease_bytes(put: &txn::ExtendedPutCommand) -> usize {
    if put.ttl > 0 { LEASE_BYTES } else { 0 }
}

/// Returns whether the quota rejects even the smallest put: a key of one byte without a lease.
pub fn is_at_quota(limits: &Limits, reader: &MvccReader) -> bool {
    (used_bytes(limits, reader) + VERSION_BYTES + 1) as u64 >= limits.quota_bytes
}

fn used_bytes(limits: &Limits, reader: &MvccReader) -> usize {
    if limits.quota_includes_history { reader.readable_bytes() } else { reader.live_bytes() }
}

fn put_bytes(reader: &MvccReader, put: &txn::PutCommand) -> usize {
    let value_bytes = if put.ignore_value {
        // The new version contains a copy of the current value.
        current(reader, &put.key).map_or(0, |kv| kv.value_len())
    } else {
        put.value.len()
    };
    VERSION_BYTES + put.key.len() + value_bytes
}

/// Returns the bytes that a change of a job adds.
///
/// Changing a job's state only replaces one record with another. It counts as 0 bytes, so that
/// consumers can drain a full store.
fn job_bytes(command: &JobCommand) -> usize {
    let key_bytes = |id: &[u8]| VERSION_BYTES + command.queue.len() + id.len();
    match &command.change {
        JobChange::Enqueue(job) => {
            let keys =
                2 + usize::from(job.outcome_ttl.is_some()) + usize::from(job.start_time.is_some());
            let ordering_key = job.ordering.as_ref().map_or(0, |terms| terms.key.len());
            keys * key_bytes(&job.id) + ordering_key + job.value.len()
        }
        JobChange::Fail { reason: text, .. } | JobChange::Ack { result: text, .. } => {
            text.len().saturating_sub(SHORT_REASON_BYTES)
        }
        JobChange::SetPaused(true) | JobChange::Register { .. } => key_bytes(b""),
        _ => 0,
    }
}

fn current(reader: &MvccReader, key: &[u8]) -> Option<KeyValue> {
    reader.get(key, None).ok().and_then(|(_, kv)| kv)
}

/// Returns whether a command would free `surplus` bytes more than it adds, if it ran now.
fn frees_space(reader: &MvccReader, command: &Command, surplus: usize) -> bool {
    let frees = |growth: i128| growth + surplus as i128 <= 0;
    match command {
        Command::Put(put) => frees(put_growth(reader, put)),
        Command::ExtendedPut(extended) => {
            frees(put_growth(reader, &extended.put) + lease_bytes(extended) as i128)
        }
        Command::Txn(txn) => [&txn.success, &txn.failure].into_iter().all(|ops| {
            branch_bytes(reader, ops) == 0 || frees(branch_growth(reader, ops, &mut VecSet::new()))
        }),
        Command::Delete(_)
        | Command::Job(_)
        | Command::Claim(_)
        | Command::Revoke { .. }
        | Command::Renew { .. } => false,
        keyless_command!() => false,
    }
}

fn version_bytes(kv: &KeyValue) -> usize {
    VERSION_BYTES + kv.key().len() + kv.value_len()
}

fn put_growth(reader: &MvccReader, put: &txn::PutCommand) -> i128 {
    let replaced = current(reader, &put.key).as_ref().map_or(0, version_bytes);
    put_bytes(reader, put) as i128 - replaced as i128
}

fn job_growth(reader: &MvccReader, command: &JobCommand) -> i128 {
    let added = job_bytes(command) as i128;
    let JobChange::Ack { claim, .. } = &command.change else { return added };
    let job = JobKey { queue: &command.queue, id: &claim.id };
    let freed = [JobPart::Value, JobPart::State(JobState::Claimed)]
        .map(|part| current(reader, &job.of(part)).as_ref().map_or(0, version_bytes));
    added - freed.iter().sum::<usize>() as i128
}

/// Returns an upper bound on the growth of the live data, in bytes, if `ops` run.
///
/// Deletions can overlap, so `freed` collects the keys that are counted already.
fn branch_growth(reader: &MvccReader, ops: &[txn::OpCommand], freed: &mut VecSet<Vec<u8>>) -> i128 {
    let mut growth = 0;
    for op in ops {
        growth += match op {
            txn::OpCommand::Put(put) => put_growth(reader, put),
            txn::OpCommand::Txn(txn) if txn.compares.is_empty() => {
                branch_growth(reader, &txn.success, freed)
            }
            txn::OpCommand::Txn(txn) => {
                let on_success = branch_growth(reader, &txn.success, freed);
                let on_failure = branch_growth(reader, &txn.failure, freed);
                on_success.max(on_failure)
            }
            txn::OpCommand::Job(job) => job_growth(reader, job),
            txn::OpCommand::Delete(delete) => -(freed_bytes(reader, delete, freed) as i128),
            txn::OpCommand::Range(_) => 0,
        };
    }
    growth
}

/// Returns the size of the first keys that `delete` removes, and adds these keys to `freed`.
///
/// Keys that are in `freed` already do not count.
fn freed_bytes(
    reader: &MvccReader,
    delete: &txn::DeleteCommand,
    freed: &mut VecSet<Vec<u8>>,
) -> usize {
    let first_keys =
        reader.pin(None).and_then(|view| view.chunk(&delete.range, None, MAX_FREED_KEYS));
    let mut bytes = 0;
    for kv in first_keys.iter().flatten() {
        // Holder keys use a reserve beyond the quota. If deleting one counted as freed space, each
        // release of a lock could add data to a full store.
        let is_kept = protected_prefix(delete.range.start(), kv.key()).is_some();
        if is_kept || is_holder_key(kv.key(), kv.lease_or_zero()) {
            continue;
        }
        let is_new = freed.insert(kv.key().to_vec());
        if is_new {
            bytes += version_bytes(kv);
        }
    }
    bytes
}

/// Returns the bytes that the transaction adds, assuming that its larger branch runs.
fn txn_bytes(reader: &MvccReader, txn: &txn::TxnCommand) -> usize {
    branch_bytes(reader, &txn.success).max(branch_bytes(reader, &txn.failure))
}

fn branch_bytes(reader: &MvccReader, ops: &[txn::OpCommand]) -> usize {
    let op_bytes = |op: &txn::OpCommand| match op {
        txn::OpCommand::Put(put) => put_bytes(reader, put),
        txn::OpCommand::Txn(txn) => txn_bytes(reader, txn),
        txn::OpCommand::Job(job) => job_bytes(job),
        txn::OpCommand::Range(_) | txn::OpCommand::Delete(_) => 0,
    };
    ops.iter().map(op_bytes).sum()
}
