//! Transactions: conditions and two lists of operations, of which one is executed.
//!
//! The types of the operations determine the type of the response (`ops.rs`), so a caller does not
//! have to match on an enum of responses.
//!
//! If both branches contain only reads, the transaction is a read: it waits until the state of this
//! member is recent enough, and then reads on the caller's thread. Every other transaction is a
//! write, even if the branch that is taken changes nothing. So is every transaction of a fenced
//! handle, because only the state machine checks fences.

mod call;
mod compare;
mod ops;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use self::call::complete_reads;
pub(super) use self::call::{TxnCall, TxnRequest};
pub use self::compare::{Compare, Operand};
pub(super) use self::ops::request_command;
pub(super) use self::ops::{BranchCommands, BranchOps, BranchResponses, impl_and_as_pair};
pub use self::ops::{Op, OpResponse, TxnOps};
pub(crate) use self::ops::{OpMethod, mismatch_error};
use super::call::impl_call;
use super::response::Header;
use crate::api::Store;
use crate::backend::Freshness;
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::state_machine::txn::{OpCommand, OpCommandResponse, TxnCommand, TxnCommandResponse};

/// A request that checks conditions and executes one of two lists of operations atomically.
///
/// Created by [`Store::txn`](crate::Store::txn). All conditions are checked before any operation is
/// executed. If all hold, the transaction executes the operations of [`then`](Self::then),
/// otherwise those of [`or_else`](Self::or_else). Without conditions it executes those of `then`.
///
/// Each operation sees the changes of the operations before it. All changes have the same revision,
/// so no reader sees only some of them.
///
/// A transaction with only reads and no conditions on attributes is itself a read. It is
/// linearizable, like a [`Get`](crate::kv::Get). Only such a transaction accepts the options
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
/// - [`is_too_large`](crate::Error::is_too_large) if there are more than `max_txn_ops` conditions
///   or operations in a branch, more than 16 levels of nesting, or too many bytes. A nested
///   transaction shares the limit with the transaction around it.
/// - [`is_duplicate_key`](crate::Error::is_duplicate_key) if a branch writes a key twice.
///
/// Errors that are detected when the transaction is executed. Only the branch that is taken can
/// cause them, and the transaction then changes nothing:
/// [`is_lease_not_found`](crate::Error::is_lease_not_found),
/// [`is_key_not_found`](crate::Error::is_key_not_found),
/// [`is_compacted`](crate::Error::is_compacted) and
/// [`is_future_revision`](crate::Error::is_future_revision).
///
/// Otherwise the errors of [`Put`](crate::kv::Put), or those of [`Get`](crate::kv::Get) for a read.
/// [`Error::outcome`](crate::Error::outcome) returns whether the transaction may have taken effect.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::{Compare, Op};
/// use quorate::txn::Branch;
///
/// let done = store
///     .txn()
///     .when(Compare::absent("lock"))
///     .then(Op::put("lock", "me"))
///     .or_else(Op::get("lock"))
///     .await?;
/// match done.branch {
///     Branch::Then(put) => println!("locked at revision {}", put.header.revision),
///     Branch::Else(got) => println!("already locked: {:?}", got.kv),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Txn<T: TxnOps = (), E: TxnOps = ()> {
    pub(crate) call: TxnCall<T, E>,
}

/// A transaction inside another transaction, created by [`Op::txn`].
///
/// Its methods are those of [`Txn`].
#[derive(Clone, Debug, Default)]
#[must_use = "an operation does nothing unless it is part of a transaction"]
pub struct TxnOp<T = (), E = ()> {
    compares: Vec<Compare>,
    then: T,
    or_else: E,
}

/// The branch that a transaction has taken, with the responses of its operations.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::{Compare, Op};
///
/// let read = store.txn().when(Compare::exists("a")).then(Op::get("a")).or_else(Op::get("b"));
/// // Both branches have the same response type, so `into_inner` returns either response.
/// let kv = read.await?.branch.into_inner().kv;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branch<T, E> {
    /// All conditions were true.
    Then(T),
    /// At least one condition was false.
    Else(E),
}

/// The response to a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResponse<T, E> {
    /// The member that has responded. The revision is that of the changes, or the current one if
    /// the transaction has changed nothing.
    pub header: Header,
    /// The branch that was taken, with the responses of its operations.
    pub branch: Branch<T, E>,
}

impl<T, E> TxnResponse<T, E> {
    /// Returns whether all conditions were true.
    pub fn succeeded(&self) -> bool {
        self.branch.succeeded()
    }
}

impl<T, E> Branch<T, E> {
    /// Returns whether this is `Then`: all conditions were true.
    pub fn succeeded(&self) -> bool {
        matches!(self, Self::Then(_))
    }

    /// Returns the responses of the `Then` branch, if it was taken.
    pub fn then(self) -> Option<T> {
        self.into_result().ok()
    }

    /// Returns the responses of the `Else` branch, if it was taken.
    pub fn or_else(self) -> Option<E> {
        self.into_result().err()
    }

    /// Converts `Then` to `Ok` and `Else` to `Err`.
    ///
    /// # Errors
    ///
    /// Returns the responses of the `Else` branch if it was taken.
    pub fn into_result(self) -> std::result::Result<T, E> {
        match self {
            Self::Then(then) => Ok(then),
            Self::Else(or_else) => Err(or_else),
        }
    }
}

impl<T> Branch<T, ()> {
    /// Returns the responses of a transaction without conditions, which always takes `Then`.
    pub(crate) fn unconditional(self) -> Result<T> {
        self.then().ok_or_else(|| {
            let text = "a transaction without conditions did not execute its operations";
            Error::corrupt(text).with_unknown_outcome()
        })
    }
}

impl<T> Branch<T, T> {
    /// Returns the responses of the branch that was taken, if both branches have the same type.
    pub fn into_inner(self) -> T {
        match self {
            Self::Then(taken) | Self::Else(taken) => taken,
        }
    }
}

impl<T: TxnOps, E: TxnOps> TxnOp<T, E> {
    /// Adds a condition: see [`Txn::when`].
    pub fn when(mut self, condition: Compare) -> Self {
        self.compares.push(condition);
        self
    }

    /// Adds operations to execute if all conditions hold: see [`Txn::then`].
    pub fn then<P: TxnOps>(self, ops: P) -> TxnOp<T::And<P>, E> {
        let Self { compares, then, or_else } = self;
        TxnOp { compares, then: then.and(ops), or_else }
    }

    /// Adds operations to execute if a condition does not hold: see [`Txn::or_else`].
    pub fn or_else<P: TxnOps>(self, ops: P) -> TxnOp<T, E::And<P>> {
        let Self { compares, then, or_else } = self;
        TxnOp { compares, then, or_else: or_else.and(ops) }
    }

    fn to_command(&self, store: &Store) -> Result<TxnCommand> {
        let mut success = BranchCommands { store, ops: Vec::new() };
        let mut failure = BranchCommands { store, ops: Vec::new() };
        self.then.add_commands(&mut success)?;
        self.or_else.add_commands(&mut failure)?;
        let compares = self.compares.iter().map(|compare| compare.to_command(store.scope()));
        let compares = compares.collect::<Result<_>>()?;
        Ok(TxnCommand { compares, success: success.ops, failure: failure.ops })
    }

    fn convert_response(
        &self,
        response: TxnCommandResponse,
        store: &Store,
    ) -> Result<Branch<T::Response, E::Response>> {
        let mut responses = BranchResponses { remaining: response.responses.into_iter(), store };
        if response.succeeded {
            self.then.take_response(&mut responses).map(Branch::Then)
        } else {
            self.or_else.take_response(&mut responses).map(Branch::Else)
        }
    }
}

impl<T: TxnOps, E: TxnOps> BranchOps for TxnOp<T, E> {
    type Response = Branch<T::Response, E::Response>;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        commands.ops.push(OpCommand::Txn(self.to_command(commands.store)?));
        Ok(())
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response> {
        match responses.next()? {
            OpCommandResponse::Txn(response) => self.convert_response(response, responses.store),
            other => Err(mismatch_error(&other)),
        }
    }
}

impl Txn {
    pub(crate) fn new(store: &Store) -> Self {
        let (op, freshness) = (TxnOp::default(), Freshness::default());
        let (timeout, request) = (None, None);
        Self { call: TxnCall { store: store.clone(), op, freshness, timeout, request } }
    }
}

impl<T: TxnOps, E: TxnOps> Txn<T, E> {
    /// Adds a condition. The transaction takes the `then` branch only if all conditions hold.
    pub fn when(mut self, condition: Compare) -> Self {
        self.call.op.compares.push(condition);
        self
    }

    /// Adds operations to execute if all conditions hold.
    ///
    /// `ops` is an operation or a collection of operations: see [`TxnOps`]. Repeated calls add
    /// operations: `.then(a).then(b)` is the same as `.then((a, b))`.
    pub fn then<P: TxnOps>(self, ops: P) -> Txn<T::And<P>, E> {
        self.map_op(|op| op.then(ops))
    }

    /// Adds operations to execute if a condition does not hold, like [`then`](Self::then).
    pub fn or_else<P: TxnOps>(self, ops: P) -> Txn<T, E::And<P>> {
        self.map_op(|op| op.or_else(ops))
    }

    /// Changes the operations. Keeps the options.
    fn map_op<T2: TxnOps, E2: TxnOps>(
        self,
        change: impl FnOnce(TxnOp<T, E>) -> TxnOp<T2, E2>,
    ) -> Txn<T2, E2> {
        let TxnCall { store, op, freshness, timeout, request: _ } = self.call;
        let (op, request) = (change(op), None);
        Txn { call: TxnCall { store, op, freshness, timeout, request } }
    }

    /// Reads the state of this member as it is, without a request to the leader.
    ///
    /// Like the following two options, this is only for a transaction without writes. They have the
    /// same meaning as for [other reads](crate::kv::Operation::serializable).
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

impl_call!(
    Txn<T: TxnOps, E: TxnOps> -> TxnResponse<T::Response, E::Response>);
