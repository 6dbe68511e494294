//! The operations of a transaction, and the conversion of their results to matching responses.

use std::{fmt, vec};

use super::{Branch, TxnOp};
use crate::api::Store;
use crate::api::call::Method;
use crate::api::kv::{Delete, DeleteMethod, Put, PutMethod};
use crate::api::operation::{Operation, Read};
use crate::api::read::{Get, GetQuery, RangeRead};
use crate::api::response::{DeleteResponse, GetResponse, PutResponse, RangeResponse};
use crate::api::scope::Scope;
use crate::error::{Error, Result};
use crate::mvcc::{IntoBytes, KeyRange, Query};
use crate::state_machine::txn::{OpCommand, OpCommandResponse};

/// An operation of a [`Txn`](crate::txn::Txn), and the functions that create operations.
///
/// Each function returns a different type, which determines the type of the response. The options
/// are those of the request with the same name. If the operations are known only at run time,
/// convert them to `Op` and use a `Vec<Op>`.
///
/// ```no_run
/// # async fn example(store: quorate::Store, keys: Vec<String>) -> quorate::Result<()> {
/// use quorate::Op;
/// use quorate::txn::OpResponse;
///
/// let ops: Vec<Op> = keys.into_iter().map(|key| Op::delete(key).into()).collect();
/// for response in store.txn().then(ops).await?.branch.into_result().unwrap_or_default() {
///     if let OpResponse::Delete(deletion) = response {
///         println!("{} keys deleted", deletion.deleted);
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "an operation does nothing unless it is part of a transaction"]
#[non_exhaustive]
pub enum Op {
    /// Writes a key.
    Put(Put<()>),
    /// Reads a key.
    Get(Get<()>),
    /// Reads a range.
    Range(RangeRead<()>),
    /// Deletes a key or a range.
    Delete(Delete<()>),
    /// Executes a nested transaction.
    Txn(Box<TxnOp<Vec<Op>, Vec<Op>>>),
}

/// The response to an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResponse {
    /// The response to an [`Op::Put`].
    Put(PutResponse),
    /// The response to an [`Op::Get`].
    Get(GetResponse),
    /// The response to an [`Op::Range`].
    Range(RangeResponse),
    /// The response to an [`Op::Delete`].
    Delete(DeleteResponse),
    /// The response to an [`Op::Txn`].
    Txn(Box<Branch<Vec<OpResponse>, Vec<OpResponse>>>),
}

impl Op {
    /// Writes `value` under `key`, like [`Store::put`](crate::Store::put).
    pub fn put(key: impl IntoBytes, value: impl IntoBytes) -> Put<()> {
        Operation::part(PutMethod::new(key.into_bytes(), value.into_bytes()))
    }

    /// Reads `key`, like [`Store::get`](crate::Store::get).
    pub fn get(key: impl IntoBytes) -> Get<()> {
        Operation::part(Read::new(GetQuery::new(key.into_bytes())))
    }

    /// Reads the keys of `range`, like [`Store::range`](crate::Store::range).
    pub fn range(range: impl Into<KeyRange>) -> RangeRead<()> {
        Operation::part(Read::new(Query::new(range.into())))
    }

    /// Deletes a key or the keys of a range, like [`Store::delete`](crate::Store::delete).
    pub fn delete(range: impl Into<KeyRange>) -> Delete<()> {
        Operation::part(DeleteMethod::new(range.into()))
    }

    /// Creates a nested transaction.
    ///
    /// Its conditions are checked together with those of the outer transaction, before any
    /// operation is executed.
    pub fn txn() -> TxnOp<(), ()> {
        TxnOp::default()
    }
}

macro_rules! impl_into_op {
    ($($op:ident => $variant:ident),+) => {$(
        impl From<$op<()>> for Op {
            fn from(op: $op<()>) -> Self {
                Self::$variant(op)
            }
        }
    )+};
}

impl_into_op!(Put => Put, Get => Get, RangeRead => Range, Delete => Delete);

impl From<TxnOp<Vec<Op>, Vec<Op>>> for Op {
    fn from(op: TxnOp<Vec<Op>, Vec<Op>>) -> Self {
        Self::Txn(Box::new(op))
    }
}

/// The operations of a branch: a single operation or a collection of operations.
///
/// A single operation is the result of a function of [`Op`](crate::Op), or an `Op` itself.
/// Collections are tuples of up to eight elements, arrays, `Vec`, `Option`, and `()` for no
/// operation. The response has the same shape as the operations.
///
/// A request that was not polled yet is an operation too: a put, get, range or delete of a store
/// handle, which may be typed, or an [`Enqueue`](crate::queue::Enqueue). It keeps the scope of its
/// own handle, which must belong to the same node as the transaction. The timeout and the freshness
/// are those of the transaction.
///
/// This trait is sealed and cannot be implemented outside of this crate.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::Op;
///
/// let done = store.txn().then((Op::put("a", "1"), Op::get("b"))).await?;
/// if let Some((put, got)) = done.branch.then() {
///     println!("a was written at revision {}, b is {:?}", put.header.revision, got.kv);
/// }
/// # Ok(())
/// # }
/// ```
pub trait TxnOps: BranchOps {}

impl<P: BranchOps> TxnOps for P {}

/// The private part of [`TxnOps`].
pub trait BranchOps: Sized + Unpin + Send {
    /// The response to the operations, with the same shape.
    type Response;

    /// These operations, followed by `P`.
    type And<P: BranchOps>: BranchOps;

    fn and<P: BranchOps>(self, next: P) -> Self::And<P>;

    /// Adds the commands of the operations.
    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()>;

    /// Takes the responses to the commands that [`add_commands`](Self::add_commands) has added.
    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response>;
}

/// A method that can also be an operation of a transaction.
pub(crate) trait OpMethod: Method + Send {
    /// Returns the command for the operation. Adds the prefix of the scope to its keys.
    fn to_command(&self, scope: &Scope) -> Result<OpCommand>;

    /// Converts the response to the command.
    fn convert_response(store: &Store, response: OpCommandResponse) -> Result<Self::Response>;
}

/// The commands of one branch.
pub struct BranchCommands<'a> {
    /// The handle of the transaction.
    pub(super) store: &'a Store,
    pub(super) ops: Vec<OpCommand>,
}

impl fmt::Debug for BranchCommands<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BranchCommands").field(&self.ops).finish()
    }
}

/// The responses to the commands of one branch, in order, and the data to convert them.
pub struct BranchResponses<'a> {
    pub(super) remaining: vec::IntoIter<OpCommandResponse>,
    pub(super) store: &'a Store,
}

impl BranchResponses<'_> {
    pub(super) fn next(&mut self) -> Result<OpCommandResponse> {
        self.remaining.next().ok_or_else(|| {
            Error::corrupt("too few responses to the operations of a transaction")
                .with_unknown_outcome()
        })
    }
}

impl fmt::Debug for BranchResponses<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BranchResponses").field(&self.remaining.as_slice()).finish()
    }
}

/// Returns the error for a response that does not match its operation, which is a bug.
pub(crate) fn mismatch_error(response: &OpCommandResponse) -> Error {
    let text = format!("the response does not match the operation: {response:?}");
    Error::corrupt(text).with_unknown_outcome()
}

/// Implements `and` for operations that are not a tuple, or a tuple of the maximum length.
macro_rules! impl_and_as_pair {
    () => {
        type And<Next: BranchOps> = (Self, Next);

        fn and<Next: BranchOps>(self, next: Next) -> (Self, Next) {
            (self, next)
        }
    };
}

pub(in crate::api) use impl_and_as_pair;

impl<R, M: OpMethod<Response = R>> BranchOps for Operation<R, M, ()> {
    type Response = R;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        commands.ops.push(self.method().to_command(commands.store.scope())?);
        Ok(())
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<R> {
        M::convert_response(responses.store, responses.next()?)
    }
}

impl<R, M: OpMethod<Response = R, NodeResponse: Send>> BranchOps for Operation<R, M> {
    type Response = R;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        commands.ops.push(request_command(self, commands.store)?);
        Ok(())
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<R> {
        M::convert_response(self.store(), responses.next()?)
    }
}

/// Returns the command with which a request becomes part of a transaction of `store`.
pub(in crate::api) fn request_command<R, M: OpMethod<Response = R>>(
    request: &Operation<R, M>,
    store: &Store,
) -> Result<OpCommand> {
    if !request.store().is_on_node_of(store) {
        return Err(Error::invalid(
            "an operation belongs to a different node than its transaction",
        ));
    }
    if let Some(fence) = request.store().scope().fence()
        && !store.scope().fences().any(|it| it == fence)
    {
        return Err(Error::invalid(
            "an operation has a fence that its transaction lacks: create the transaction through \
             the store of the same guard",
        ));
    }
    let text = "an operation was polled before it became part of a transaction";
    let method = request.unsent_method().ok_or_else(|| Error::invalid(text))?;
    method.to_command(request.store().scope())
}

impl BranchOps for Op {
    type Response = OpResponse;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        match self {
            Self::Put(op) => op.add_commands(commands),
            Self::Get(op) => op.add_commands(commands),
            Self::Range(op) => op.add_commands(commands),
            Self::Delete(op) => op.add_commands(commands),
            Self::Txn(op) => op.add_commands(commands),
        }
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<OpResponse> {
        Ok(match self {
            Self::Put(op) => OpResponse::Put(op.take_response(responses)?),
            Self::Get(op) => OpResponse::Get(op.take_response(responses)?),
            Self::Range(op) => OpResponse::Range(op.take_response(responses)?),
            Self::Delete(op) => OpResponse::Delete(op.take_response(responses)?),
            Self::Txn(op) => OpResponse::Txn(Box::new(op.take_response(responses)?)),
        })
    }
}

impl BranchOps for () {
    type Response = ();
    type And<P: BranchOps> = P;

    fn and<P: BranchOps>(self, next: P) -> P {
        next
    }

    fn add_commands(&self, _commands: &mut BranchCommands<'_>) -> Result<()> {
        Ok(())
    }

    fn take_response(&self, _responses: &mut BranchResponses<'_>) -> Result<()> {
        Ok(())
    }
}

impl<P: BranchOps> BranchOps for Option<P> {
    type Response = Option<P::Response>;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        self.iter().try_for_each(|part| part.add_commands(commands))
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response> {
        self.as_ref().map(|part| part.take_response(responses)).transpose()
    }
}

impl<P: BranchOps> BranchOps for Vec<P> {
    type Response = Vec<P::Response>;

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        self.iter().try_for_each(|part| part.add_commands(commands))
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response> {
        self.iter().map(|part| part.take_response(responses)).collect()
    }
}

impl<P: BranchOps, const N: usize> BranchOps for [P; N] {
    type Response = [P::Response; N];

    impl_and_as_pair!();

    fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
        self.iter().try_for_each(|part| part.add_commands(commands))
    }

    fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response> {
        let all: Vec<P::Response> =
            self.iter().map(|part| part.take_response(responses)).collect::<Result<_>>()?;
        Ok(all.try_into().unwrap_or_else(|_| unreachable!("each operation has one response")))
    }
}

macro_rules! impl_branch_ops_for_tuple {
    ($($part:ident $at:tt),+; $($and:tt)+) => {
        impl<$($part: BranchOps),+> BranchOps for ($($part,)+) {
            type Response = ($($part::Response,)+);

            $($and)+

            fn add_commands(&self, commands: &mut BranchCommands<'_>) -> Result<()> {
                $(self.$at.add_commands(commands)?;)+
                Ok(())
            }

            fn take_response(&self, responses: &mut BranchResponses<'_>) -> Result<Self::Response> {
                Ok(($(self.$at.take_response(responses)?,)+))
            }
        }
    };
    ($($part:ident $at:tt),+) => {
        impl_branch_ops_for_tuple!(
            $($part $at),+;

            type And<Next: BranchOps> = ($($part,)+ Next);

            fn and<Next: BranchOps>(self, next: Next) -> Self::And<Next> {
                ($(self.$at,)+ next)
            }
        );
    };
}

impl_branch_ops_for_tuple!(A 0);
impl_branch_ops_for_tuple!(A 0, B 1);
impl_branch_ops_for_tuple!(A 0, B 1, C 2);
impl_branch_ops_for_tuple!(A 0, B 1, C 2, D 3);
impl_branch_ops_for_tuple!(A 0, B 1, C 2, D 3, E 4);
impl_branch_ops_for_tuple!(A 0, B 1, C 2, D 3, E 4, F 5);
impl_branch_ops_for_tuple!(A 0, B 1, C 2, D 3, E 4, F 5, G 6);
impl_branch_ops_for_tuple!(A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7; impl_and_as_pair!(););
