//! The cost of a write: an estimate of the work that it causes on every member, in bytes.
//!
//! A short command can copy large values or examine many keys. The estimate uses one member's local
//! state, so it may only influence the time at which a write is proposed, never the write's result.

use bytes::Bytes;

use super::txn::{CompareCondition, CompareTarget, OpCommand, PutCommand, TxnCommand};
use super::{Command, KEYS_PER_CHANGE, MAX_CHANGES, StateMachine, keyless_command};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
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

/// The work of a command beyond copying its bytes. It contains no value of the command.
#[derive(Clone, Debug, Default)]
pub struct Workload {
    fixed_cost: usize,
    variable: Vec<Work>,
}

/// Work whose cost depends on the state.
#[derive(Clone, Debug)]
enum Work {
    /// Visits each key of a range.
    Scan {
        range: KeyRange,
        key_cost: usize,
    },
    /// Visits the first key of a range, or each key in format 1.
    FirstKey(KeyRange),
    /// Compares the values in a range.
    Compare(KeyRange),
    /// Copies the value of a key.
    Keep(Bytes),
    /// Deletes the keys of a lease.
    Revoke(LeaseId),
    Claim {
        queue: Bytes,
        lease: LeaseId,
        max_jobs: usize,
        returns_after: Option<Revision>,
    },
    /// The branches of a transaction, of which the more expensive one counts.
    Branches(Box<[Workload; 2]>),
}

impl Workload {
    pub(super) fn of(command: &Command) -> Self {
        let mut workload = Self::default();
        match command {
            Command::Put(put) => workload.add_put(put),
            Command::ExtendedPut(extended) => workload.add_put(&extended.put),
            Command::Delete(delete) => workload.add_scan(&delete.range, CHANGE_COST),
            Command::Txn(txn) => workload.add_txn(txn),
            Command::Job(job) => workload.fixed_cost = job.new_job().map_or(0, |_| NEW_JOB_COST),
            Command::Claim(claim) => {
                workload.fixed_cost = claim.acks.len() * BATCHED_JOB_COST;
                workload.variable = vec![Work::Claim {
                    queue: claim.queue.clone(),
                    lease: claim.lease,
                    max_jobs: claim.max_jobs,
                    returns_after: claim.offer.as_ref().and_then(|offer| offer.returns_after),
                }];
            }
            Command::Revoke { lease, .. } => workload.variable = vec![Work::Revoke(*lease)],
            Command::Renew { .. } => {}
            keyless_command!() => {}
        }
        workload
    }

    /// Returns the cost in bytes, if `machine` applied the command now.
    pub fn cost(&self, machine: &StateMachine) -> usize {
        let costs = self.variable.iter().map(|work| work.cost(machine));
        costs.fold(self.fixed_cost, usize::saturating_add)
    }

    /// Returns the keys whose values the command can need, whichever branches it takes.
    pub fn needed_values(&self) -> Vec<KeyRange> {
        let mut ranges = Vec::new();
        for work in &self.variable {
            match work {
                Work::Compare(range) => ranges.push(range.clone()),
                Work::Keep(key) => ranges.push(KeyRange::key(key)),
                Work::Branches(both) => ranges.extend(both.iter().flat_map(Self::needed_values)),
                Work::Scan { .. } | Work::FirstKey(_) | Work::Revoke(_) | Work::Claim { .. } => {}
            }
        }
        ranges
    }

    /// Returns the directory of the queue, if the command is a claim.
    pub fn claimed_queue(&self) -> Option<&Bytes> {
        let [Work::Claim { queue, .. }] = &self.variable[..] else { return None };
        Some(queue)
    }

    fn add_put(&mut self, put: &PutCommand) {
        if put.needs_stored_value() {
            self.variable.push(Work::Keep(put.key.clone()));
        }
    }

    fn add_scan(&mut self, range: &KeyRange, key_cost: usize) {
        match range.single() {
            Some(_) => self.fixed_cost += key_cost,
            None => self.variable.push(Work::Scan { range: range.clone(), key_cost }),
        }
    }

    fn add_txn(&mut self, txn: &TxnCommand) {
        for compare @ CompareCondition { range, target, .. } in &txn.compares {
            match target {
                _ if range.single().is_none() && compare.holds_for_every_live_key() => {
                    self.variable.push(Work::FirstKey(range.clone()));
                }
                // Only the first attribute of the range is compared.
                CompareTarget::Attribute(_) => self.fixed_cost += KEY_COST,
                CompareTarget::Value(_) => self.variable.push(Work::Compare(range.clone())),
                CompareTarget::Version(_)
                | CompareTarget::CreateRevision(_)
                | CompareTarget::ModRevision(_)
                | CompareTarget::Lease(_)
                | CompareTarget::Listing(_) => self.add_scan(range, KEY_COST),
            }
        }
        let success = Self::of_branch(&txn.success);
        let failure = Self::of_branch(&txn.failure);
        if success.variable.is_empty() && failure.variable.is_empty() {
            self.fixed_cost += success.fixed_cost.max(failure.fixed_cost);
        } else {
            self.variable.push(Work::Branches(Box::new([success, failure])));
        }
    }

    fn of_branch(ops: &[OpCommand]) -> Self {
        let mut workload = Self::default();
        for op in ops {
            match op {
                OpCommand::Put(put) => {
                    workload.fixed_cost += CHANGE_COST;
                    workload.add_put(put);
                }
                OpCommand::Job(_) => workload.fixed_cost += 3 * CHANGE_COST,
                OpCommand::Delete(delete) => workload.add_scan(&delete.range, CHANGE_COST),
                OpCommand::Txn(nested) => workload.add_txn(nested),
                // A large read runs later on the caller's thread, not while the entry is applied.
                OpCommand::Range(_) => {}
            }
        }
        workload
    }
}

impl Work {
    fn cost(&self, machine: &StateMachine) -> usize {
        let mvcc = machine.mvcc();
        match self {
            Self::Scan { range, key_cost } => range_cost(range, *key_cost, mvcc),
            Self::FirstKey(_) if machine.format() >= Format::SECOND => KEY_COST,
            Self::FirstKey(range) => range_cost(range, KEY_COST, mvcc),
            Self::Compare(range) => match range.single() {
                Some(key) => value_len(key, mvcc) / COMPARED_BYTES_PER_COST,
                None => range_cost(range, UNKNOWN_COST, mvcc),
            },
            Self::Keep(key) => value_len(key, mvcc).max(UNKNOWN_COST),
            Self::Revoke(lease) => {
                let keys = machine.leases().get(*lease).map_or(0, |lease| lease.keys().len());
                keys.saturating_mul(CHANGE_COST)
            }
            Self::Claim { queue, lease, max_jobs, returns_after } => {
                let jobs = machine.jobs();
                let claimed = jobs.claimable_count(queue).min(*max_jobs);
                let returned =
                    returns_after.map_or(0, |after| jobs.handed_claims(*lease, after).count());
                (returned + claimed) * BATCHED_JOB_COST
            }
            Self::Branches(both) => both[0].cost(machine).max(both[1].cost(machine)),
        }
    }
}

fn range_cost(range: &KeyRange, key_cost: usize, mvcc: &Mvcc) -> usize {
    mvcc.count_newest(range).saturating_mul(key_cost).max(UNKNOWN_COST)
}

fn value_len(key: &[u8], mvcc: &Mvcc) -> usize {
    mvcc.view().get(key).map_or(0, |kv| kv.value_len())
}
