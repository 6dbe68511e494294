//! Transactions: conditions and two lists of operations, of which one is executed.
//!
//! If both branches contain only reads, the transaction is a read: it waits until the state of this
//! member is recent enough, and then reads on the caller's thread. Every other transaction is a
//! write, even if the branch that is taken changes nothing. A transaction on a fenced handle is
//! always a write, because only the state machine checks fences.

mod call;
mod compare;
mod grant_reads;
mod ops;
mod response;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use self::call::complete_reads;
pub(super) use self::call::{TxnCall, TxnConverter, TxnRequest};
pub use self::compare::{Compare, IntoOperand, Operand};
pub use self::grant_reads::LockRead;
pub(crate) use self::grant_reads::{GrantReads, TakeResponse};
pub(crate) use self::ops::check_handle;
pub use self::ops::{IntoOps, Op};
pub(super) use self::ops::{OpKind, PutOp, put_if_revision};
pub(crate) use self::response::mismatch_error;
pub use self::response::{OpResponse, TxnResponse};
use super::call::impl_call;
use crate::api::Store;
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::Freshness;
use crate::state_machine::txn::TxnCommand;

/// The number of keys that the error of a conflict names.
const MAX_NAMED_WRITE_BACKS: usize = 8;

/// A request that checks conditions and executes one of two lists of operations atomically.
///
/// Created by [`Store::txn`](crate::Store::txn). All conditions are checked before any operation is
/// executed. If all hold, the transaction executes the operations of [`then`](Self::then),
/// otherwise the operations of [`or_else`](Self::or_else). Without conditions it executes the
/// operations of `then`.
///
/// Each operation sees the changes of the operations before it. All changes have the same revision,
/// so no reader sees only some of them.
///
/// A transaction with only reads is itself a read. It is linearizable, like a
/// [`Get`](crate::kv::Get). Only such a transaction accepts the options
/// [`serializable`](Self::serializable), [`at_least`](Self::at_least) and
/// [`max_staleness`](Self::max_staleness). On a [fenced](crate::lock::LockGuard::store) handle,
/// every transaction is a write, with the errors of a write.
///
/// If the future is dropped before it is polled, the transaction is not submitted. If it is dropped
/// later, the transaction may still take effect, at most once.
///
/// # Errors
///
/// Errors that are detected before the transaction is submitted:
///
/// - [`is_invalid`](crate::Error::is_invalid) for an empty key, for options that contradict each
///   other, for a read option on a write, and for an operation whose fence the transaction lacks.
/// - [`TooLarge`](crate::ErrorKind::TooLarge) if there are more than `max_txn_ops` conditions
///   or operations in a branch, more than 16 levels of nesting, or too many bytes. A nested
///   transaction shares the limit with the transaction around it.
/// - [`DuplicateKey`](crate::ErrorKind::DuplicateKey) if a branch writes a key twice.
///
/// Errors that are detected when the transaction is executed. Only the branch that is taken can
/// cause them, and the transaction then changes nothing:
/// [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound),
/// [`KeyNotFound`](crate::ErrorKind::KeyNotFound),
/// [`is_compacted`](crate::Error::is_compacted) and
/// [`FutureRevision`](crate::ErrorKind::FutureRevision).
///
/// Otherwise the errors of [`Put`](crate::kv::Put), or the errors of [`Get`](crate::kv::Get) for a
/// read. [`Error::outcome`](crate::Error::outcome) returns whether the transaction may have taken
/// effect.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::{Compare, Op};
///
/// let take = |name| {
///     let if_free = store.txn().when(Compare::absent("owner"));
///     if_free.then(Op::put("owner", name)).or_else(Op::get("owner"))
/// };
/// assert!(take("ada").await?.succeeded());
///
/// let second = take("bob").await?;
/// assert!(!second.succeeded());
/// assert_eq!(second.get(0)?.kv.as_ref().unwrap().value(), b"ada");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
#[doc(alias("TxnRequest", "CAS"))]
pub struct Txn {
    pub(crate) call: TxnCall,
}

/// A transaction inside another transaction, created by [`Op::txn`].
///
/// It has the same methods as [`Txn`]. With more than 16 levels of nesting, the transaction fails.
#[derive(Clone, Debug, Default)]
#[must_use = "an operation does nothing unless it is part of a transaction"]
pub struct TxnOp {
    compares: Vec<Compare>,
    then: Vec<Op>,
    or_else: Vec<Op>,
}

impl TxnOp {
    /// Adds conditions: see [`Txn::when`].
    #[doc(alias = "If")]
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.compares.extend(conditions);
        self
    }

    /// Adds operations to execute if all conditions hold: see [`Txn::then`].
    pub fn then<Shape>(mut self, ops: impl IntoOps<Shape>) -> Self {
        ops.append_to(&mut self.then);
        self
    }

    /// Adds operations to execute if a condition does not hold: see [`Txn::or_else`].
    #[doc(alias = "Else")]
    pub fn or_else<Shape>(mut self, ops: impl IntoOps<Shape>) -> Self {
        ops.append_to(&mut self.or_else);
        self
    }

    /// Returns the number of levels, including this one.
    fn depth(&self) -> usize {
        let nested = self.then.iter().chain(&self.or_else).map(|op| match &op.kind {
            OpKind::Txn(nested) => nested.depth(),
            _ => 0,
        });
        1 + nested.max().unwrap_or(0)
    }

    /// Adds the keys of the write-backs to a conflict, whose rejection has only a revision.
    fn explain_conflict(&self, mut error: Error) -> Error {
        if error.kind() == ErrorKind::Conflict {
            let mut records = Vec::new();
            self.list_write_backs(&mut records);
            if !records.is_empty() {
                records.truncate(MAX_NAMED_WRITE_BACKS);
                error.add_note(format_args!("the request writes back {}", records.join(", ")));
            }
        }
        error
    }

    fn list_write_backs(&self, records: &mut Vec<String>) {
        for op in self.then.iter().chain(&self.or_else) {
            match &op.kind {
                OpKind::Put(PutOp { put, if_revision: Some(revision), .. }) => {
                    records.push(format!("\"{}\" of revision {revision}", put.key.escape_ascii()));
                }
                OpKind::Txn(nested) => nested.list_write_backs(records),
                _ => {}
            }
        }
    }

    fn to_command(&self, store: &Store) -> Result<TxnCommand> {
        let commands =
            |ops: &[Op]| ops.iter().map(|op| op.to_command(store)).collect::<Result<_>>();
        let success = commands(&self.then)?;
        let failure = commands(&self.or_else)?;
        let compares = self.compares.iter().map(|compare| compare.to_command(store.scope()));
        Ok(TxnCommand { compares: compares.collect::<Result<_>>()?, success, failure })
    }
}

impl Txn {
    pub(crate) fn new(store: &Store) -> Self {
        let call = TxnCall {
            store: store.clone(),
            op: TxnOp::default(),
            freshness: Freshness::default(),
            timeout: None,
            request: None,
        };
        Self { call }
    }

    /// Adds one condition, or a list of conditions such as an array, a `Vec` or an `Option`.
    ///
    /// The transaction takes the `then` branch only if all conditions hold.
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.call.op.compares.extend(conditions);
        self
    }

    /// Adds operations to execute if all conditions hold.
    ///
    /// `ops` is an operation, or a tuple, collection or iterator of operations: see [`IntoOps`].
    /// Repeated calls add operations: `.then(a).then(b)` is the same as `.then((a, b))`.
    pub fn then<Shape>(mut self, ops: impl IntoOps<Shape>) -> Self {
        ops.append_to(&mut self.call.op.then);
        self
    }

    /// Adds operations to execute if a condition does not hold. It takes `ops` in the same way as
    /// [`then`](Self::then).
    pub fn or_else<Shape>(mut self, ops: impl IntoOps<Shape>) -> Self {
        ops.append_to(&mut self.call.op.or_else);
        self
    }

    /// Reads the state of this member as it is, without a request to the Raft leader.
    ///
    /// This option, `at_least` and `max_staleness` are only for a transaction without writes. All
    /// three have the same meaning as for [other reads](crate::kv::Get::serializable).
    pub fn serializable(mut self) -> Self {
        self.call.freshness.serializable = true;
        self
    }

    /// Accepts the state of this member if it has reached `revision`.
    pub fn at_least(mut self, revision: Revision) -> Self {
        self.call.freshness.at_least = revision;
        self
    }

    /// Accepts the state of this member if it is at most `age` old.
    pub fn max_staleness(mut self, age: Duration) -> Self {
        self.call.freshness.max_staleness = Some(age);
        self
    }
}

impl_call!(Txn -> TxnResponse);
