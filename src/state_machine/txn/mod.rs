//! Transactions: evaluate conditions, then run one of two lists of operations.
//!
//! ```text
//!   compare   version("lock") = 0
//!   success   put lock=me, range jobs/..        runs if all conditions hold
//!   failure   range lock                        runs otherwise
//! ```
//!
//! A transaction is applied in three steps. Only the last one changes the state:
//!
//! 1. *Decide*. All conditions are evaluated on the state before the transaction, including those
//!    of nested transactions in the chosen branches. This fixes the branches to run. If the
//!    conditions cover too many keys for one log entry, later entries continue (`unfinished.rs`).
//! 2. *Validate*. Every operation in these branches that can fail is checked, also on the state
//!    before the transaction: leases, keys that must exist, revisions to read. Any failure rejects
//!    the whole transaction.
//! 3. *Run*. The operations run in order. Each one sees the changes of those before it. All changes
//!    get the same revision. This step cannot fail. If it makes too many changes for one log entry,
//!    later entries continue it. Only the caller's member runs the reads. If the caller is a
//!    client, every member runs them. Reads of too many keys are left to the caller's thread
//!    (`read.rs`).
//!
//! `check.rs` checks a transaction before it is proposed: its number of operations, its nesting
//! depth, and that it writes no key twice. When the transaction is decoded from the log, only
//! [`MAX_DEPTH`] and [`MAX_ITEMS`] are checked again. If it does write a key twice, the writes run
//! in order, and the last one wins.
//!
//! A read-only transaction is not proposed. It runs on the caller's thread, on any state that is
//! recent enough.

mod check;
mod decide;
mod encoding;
mod extended_put;
mod read;
mod run;
mod stub_values;
#[cfg(test)]
mod tests;

pub use self::extended_put::ExtendedPutCommand;
pub use self::read::RangeReads;
pub(super) use self::run::{DeleteProgress, TxnRun};
pub(super) use self::stub_values::StubValues;

use bytes::Bytes;

use super::queue::{JobCommand, JobEffect, JobKey, JobResponse};
use super::restriction::KeyIdentity;
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{DeferredRange, KeyRange, KeyValue, Query, RangePage, ReservedKeys};

/// The maximum nesting depth of transactions. Each level takes a stack frame on every member.
pub const MAX_DEPTH: usize = 16;

/// The maximum number of conditions and operations in a transaction, nested ones included.
///
/// This limits the memory for decoding: a transaction can take 100 times more space in memory than
/// in the log.
pub const MAX_ITEMS: usize = 65_536;

/// The maximum number of keys that a transaction may compare. The same limit applies separately to
/// the keys that it returns.
///
/// Comparisons are limited because other writes wait for them. At this limit, the wait is about a
/// second. Results are limited because each returned key takes memory, and overlapping ranges can
/// return a key many times.
pub const MAX_TXN_KEYS: usize = 10_000_000;

/// A request that writes a new version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutCommand {
    /// Never empty.
    pub key: Bytes,
    /// Empty if `ignore_value` is set.
    pub value: Bytes,
    /// 0 for no lease. Also 0 if `ignore_lease` is set.
    pub lease: LeaseId,
    /// Whether to return the previous key-value pair.
    pub prev: bool,
    /// Whether to keep the current value of the key.
    pub ignore_value: bool,
    /// Whether to keep the current lease of the key.
    pub ignore_lease: bool,
}

/// A request that deletes all live keys in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteCommand {
    /// Never starts at the empty key.
    pub range: KeyRange,
    /// Whether to return the previous key-value pairs.
    pub prev: bool,
}

/// A transaction. See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnCommand {
    /// `success` runs if all conditions hold, or if there are none. Otherwise `failure` runs.
    pub compares: Vec<CompareCondition>,
    pub success: Vec<OpCommand>,
    pub failure: Vec<OpCommand>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpCommand {
    Range(Query),
    Put(PutCommand),
    Delete(DeleteCommand),
    /// Nested up to [`MAX_DEPTH`] levels.
    Txn(TxnCommand),
    Job(JobCommand),
}

/// A condition on a key, or on every key in a range.
///
/// The stored value is the left operand, the target the right one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareCondition {
    /// Never starts at the empty key.
    pub range: KeyRange,
    pub operator: CompareOperator,
    pub target: CompareTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareOperator {
    Equal,
    NotEqual,
    Greater,
    Less,
}

/// The field to compare, and the value to compare it with.
///
/// For a missing key, the version, both revisions and the lease count as 0. A missing key has no
/// value, so every comparison with a value is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(u64),
    CreateRevision(Revision),
    ModRevision(Revision),
    Value(Bytes),
    Lease(LeaseId),
    /// The value of the first attribute in the range, or `None` if the range has no attribute.
    Attribute(Option<Bytes>),
    /// The whole range, which is equal to the target if it has not changed, and else greater.
    Listing(ListedRange),
}

/// What a read of a range has found. It needs format 2.
///
/// The range is unchanged if no key is newer than `revision`, and the number of keys is the same.
/// So the condition needs no history, and a compaction cannot hide a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedRange {
    pub revision: Revision,
    pub keys: u64,
    pub reserved: ReservedKeys,
}

impl CompareCondition {
    /// Makes the condition false in every state.
    pub fn falsify(&mut self) {
        self.operator = CompareOperator::Less;
        self.target = CompareTarget::ModRevision(Revision::default());
    }

    /// Returns the oldest format that has this condition.
    fn format(&self) -> Format {
        match self.target {
            CompareTarget::Listing(_) => Format::SECOND,
            CompareTarget::Version(_)
            | CompareTarget::CreateRevision(_)
            | CompareTarget::ModRevision(_)
            | CompareTarget::Value(_)
            | CompareTarget::Lease(_)
            | CompareTarget::Attribute(_) => Format::FIRST,
        }
    }
}

/// The response to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnCommandResponse {
    /// The revision of the transaction's changes, or the current revision if it changed nothing.
    /// For a nested transaction, this is the revision right after it ran.
    pub revision: Revision,
    /// Whether the `success` branch ran.
    pub succeeded: bool,
    /// One response per operation of the branch. Empty if no caller on this member waits for them.
    pub responses: Vec<OpCommandResponse>,
}

/// The response to an operation of a transaction. It includes the revision right after the
/// operation ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpCommandResponse {
    Range {
        revision: Revision,
        page: RangePage,
    },
    /// A read that covers too many keys to run while the log entry is applied. [`RangeReads`] turns
    /// it into `Range`.
    Deferred {
        revision: Revision,
        range: Box<DeferredRange>,
    },
    Put {
        revision: Revision,
        prev: Option<KeyValue>,
    },
    Deleted {
        revision: Revision,
        count: u64,
        prev: Vec<KeyValue>,
    },
    Txn(TxnCommandResponse),
    Job(JobResponse),
}

impl TxnCommand {
    /// Rebuilds the full response from `recorded`. A dedup window records only the revision and the
    /// branch.
    ///
    /// Returns `None` unless the branch contains only [plain](OpCommand::is_plain) operations, and
    /// possibly a release after them.
    pub(super) fn rebuild_response(
        &self,
        fences: &[KeyIdentity],
        recorded: &TxnCommandResponse,
    ) -> Option<TxnCommandResponse> {
        let TxnCommandResponse { revision, succeeded, .. } = *recorded;
        let mut position = 0_u16;
        let rebuild = |op: &OpCommand| match op {
            _ if !op.is_plain() => None,
            OpCommand::Job(job) => {
                let response = JobResponse { revision, position, effect: JobEffect::Changed };
                position = position.wrapping_add(job.new_job().is_some().into());
                Some(OpCommandResponse::Job(response))
            }
            _ => Some(OpCommandResponse::Put { revision, prev: None }),
        };
        let ops = self.branch(succeeded);
        let releases = succeeded && self.ends_with_release(fences);
        let other_ops = &ops[..ops.len() - usize::from(releases)];
        let mut responses = other_ops.iter().map(rebuild).collect::<Option<Vec<_>>>()?;
        if releases {
            responses.push(OpCommandResponse::Deleted { revision, count: 1, prev: Vec::new() });
        }
        Some(TxnCommandResponse { revision, succeeded, responses })
    }

    /// Returns whether the last operation of `success` deletes one key that is certain to exist.
    fn ends_with_release(&self, fences: &[KeyIdentity]) -> bool {
        let Some(OpCommand::Delete(DeleteCommand { range, prev: false })) = self.success.last()
        else {
            return false;
        };
        // An earlier operation may have deleted the key of a job.
        let is_fence = |key: &[u8]| {
            fences.iter().any(|fence| fence.key == key) && JobKey::parse(key).is_none()
        };
        self.released_lease().is_some() || range.single().is_some_and(is_fence)
    }
}

impl OpCommand {
    /// Returns whether the operation attaches a key to a lease, at any depth.
    pub fn names_lease(&self) -> bool {
        let mut is_named = false;
        self.for_each_lease(&mut |lease| is_named |= lease.get() != 0);
        is_named
    }

    /// Visits the lease of each put, at any depth. 0 is no lease.
    fn for_each_lease(&self, visit: &mut dyn FnMut(LeaseId)) {
        match self {
            Self::Put(put) => visit(put.lease),
            Self::Txn(nested) => nested.for_each_lease(visit),
            Self::Range(_) | Self::Delete(_) | Self::Job(_) => {}
        }
    }

    /// Returns whether the response to the operation can be rebuilt from the revision alone.
    pub(super) fn is_plain(&self) -> bool {
        match self {
            Self::Put(put) => !put.prev,
            Self::Job(job) => job.always_changes(),
            _ => false,
        }
    }
}

impl PutCommand {
    /// Creates a put without a lease and without options.
    pub fn new(key: Bytes, value: Bytes) -> Self {
        let lease = LeaseId::new(0);
        Self { key, value, lease, prev: false, ignore_value: false, ignore_lease: false }
    }

    /// Returns whether the put reads the value that it replaces, which may be on the disk.
    ///
    /// `is_put_with_value` must be false for each such put.
    pub(super) fn needs_stored_value(&self) -> bool {
        let Self { key: _, value: _, lease: _, prev: _, ignore_value, ignore_lease: _ } = self;
        *ignore_value
    }

    /// Returns the oldest format that has all options of this put.
    pub(super) fn format(&self) -> Format {
        // List every field, so that a new option fails to compile here. `downgrade` must remove it.
        let Self { key: _, value: _, lease: _, prev: _, ignore_value: _, ignore_lease: _ } = self;
        Format::FIRST
    }
}

impl TxnCommand {
    /// Returns whether both branches contain only reads, and all conditions concern keys.
    ///
    /// Attributes are not published to readers, so a condition on them needs a log entry.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| matches!(op, OpCommand::Range(_)))
            && !self
                .compares
                .iter()
                .any(|compare| matches!(compare.target, CompareTarget::Attribute(_)))
    }

    /// Visits the lease of each put in both branches, at any depth. 0 is no lease.
    pub(super) fn for_each_lease(&self, visit: &mut dyn FnMut(LeaseId)) {
        for op in self.success.iter().chain(&self.failure) {
            op.for_each_lease(visit);
        }
    }

    /// Returns whether `is_selected` accepts a change of a job, in any branch and at any depth.
    pub(super) fn has_job(&self, is_selected: fn(&JobCommand) -> bool) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            OpCommand::Txn(nested) => nested.has_job(is_selected),
            other => matches!(other, OpCommand::Job(job) if is_selected(job)),
        })
    }

    /// Returns the oldest format that has all conditions, and all operations with their options.
    pub(super) fn format(&self) -> Format {
        let formats = self.success.iter().chain(&self.failure).map(|op| match op {
            OpCommand::Put(put) => put.format(),
            OpCommand::Txn(nested) => nested.format(),
            OpCommand::Job(job) => job.format(),
            OpCommand::Range(_) | OpCommand::Delete(_) => Format::FIRST,
        });
        formats.chain(self.compares.iter().map(CompareCondition::format)).max().unwrap_or_default()
    }

    /// Removes the options that `format` lacks.
    ///
    /// A condition that it lacks becomes false, so `transact` makes another attempt in that format.
    pub(super) fn downgrade(&mut self, format: Format) {
        for compare in self.compares.iter_mut().filter(|compare| compare.format() > format) {
            compare.falsify();
        }
        for op in self.success.iter_mut().chain(&mut self.failure) {
            match op {
                OpCommand::Txn(nested) => nested.downgrade(format),
                OpCommand::Job(job) => job.downgrade(format),
                OpCommand::Put(_) | OpCommand::Range(_) | OpCommand::Delete(_) => {}
            }
        }
    }

    fn branch(&self, succeeded: bool) -> &[OpCommand] {
        if succeeded { &self.success } else { &self.failure }
    }
}
