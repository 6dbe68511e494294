//! The operations of a transaction.
//!
//! All operations have the type [`Op`], because programs build transactions in loops, and from
//! lists that mix kinds of operations. If the types of the operations determined the type of the
//! response, each `then` would change the type of the transaction: a loop would not compile, and
//! errors would show nested tuples. The cost is that two mistakes fail only at run time, with
//! `is_invalid`: an option on the wrong kind of operation, and a getter for the wrong kind of
//! response.

use super::{Compare, Txn, TxnCall, TxnOp};
use crate::api::call::{Method, MethodCall};
use crate::api::cursor::PagedQuery;
use crate::api::read::GetQuery;
use crate::api::{Scope, Store};
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{IntoBytes, KeyRange, Order, Query, SortBy};
use crate::state_machine::Rejection;
use crate::state_machine::queue::JobCommand;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, MAX_DEPTH, OpCommand,
    PutCommand, TxnCommand,
};

/// An operation of a [`Txn`].
///
/// The functions of this type create operations in the scope of their transaction. Their options
/// are the same as for the request with the same name. If an operation gets an option of another
/// kind, such as a get with a lease, its transaction fails with [`is_invalid`](Error::is_invalid).
///
/// A request that was not polled yet converts to an operation too: a put, get, range or delete of a
/// store handle, which may be typed, an [`Enqueue`](crate::queue::Enqueue), or another
/// [`Txn`]. It keeps the scope and the access of its own handle, which must belong
/// to the same node as the transaction. The timeout and the freshness come from the transaction.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::Op;
///
/// let mut ops = vec![Op::put("owner", "me"), Op::delete("draft")];
/// ops.push(store.scoped("colors/").put("door", "green").into());
/// ops.push(store.queue("jobs").enqueue("paint the door").into());
/// assert_eq!(store.txn().then(ops).await?.responses.len(), 4);
/// assert_eq!(store.get("colors/door").await?.kv.unwrap().value(), b"green");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
#[must_use = "an operation does nothing unless it is part of a transaction"]
pub struct Op {
    pub(super) kind: OpKind,
    /// If this operation was converted from a request builder, the builder's handle. `None` if the
    /// operation was created directly, and so uses its transaction's handle.
    pub(super) store: Option<Store>,
}

/// What an operation does. Its keys lack the prefix of the scope, except in `Job`.
#[derive(Clone, Debug)]
pub(in crate::api) enum OpKind {
    Put(PutOp),
    Get(GetQuery),
    Range(PagedQuery),
    Delete(DeleteCommand),
    /// At most [`MAX_DEPTH`] levels: see [`OpKind::nested`].
    Txn(TxnOp),
    Job(JobCommand),
    /// The transaction fails with this error, and is not submitted.
    Failed(Error),
}

impl OpKind {
    /// Returns a nested transaction, or its error if it has too many levels.
    ///
    /// The check cannot wait for the submission, because converting, cloning, printing and dropping
    /// an operation take a stack frame for each level.
    fn nested(txn: TxnOp) -> Self {
        if txn.depth() <= MAX_DEPTH {
            return Self::Txn(txn);
        }
        let text = format!("transactions nested too deeply (limit {MAX_DEPTH})");
        Self::Failed(Error::new(ErrorKind::TooLarge, text))
    }
}

#[derive(Clone, Debug)]
pub(in crate::api) struct PutOp {
    pub(in crate::api) put: PutCommand,
    pub(in crate::api) if_absent: bool,
    /// The modification revision that the key must have. Otherwise the whole request fails.
    pub(in crate::api) if_revision: Option<Revision>,
}

impl PutOp {
    /// Returns a put command. With a condition, wraps it in a transaction that checks the key.
    fn to_command(&self, scope: &Scope) -> Result<OpCommand> {
        let put = PutCommand { key: scope.full_key(self.put.key.clone())?, ..self.put.clone() };
        if !self.if_absent {
            let Some(revision) = self.if_revision else { return Ok(OpCommand::Put(put)) };
            let at = Some(Rejection::conflict_marker(revision));
            let failure =
                vec![OpCommand::Range(Query { at, ..Query::new(KeyRange::key(&put.key)) })];
            return Ok(OpCommand::Txn(TxnCommand { failure, ..put_if_revision(put, revision) }));
        }
        put.check_keeps_nothing()?;
        let compares = vec![Compare::absent(&self.put.key).to_command(scope)?];
        let failure = if put.prev {
            vec![OpCommand::Range(Query::new(KeyRange::key(&put.key)))]
        } else {
            Vec::new()
        };
        let success = vec![OpCommand::Put(put)];
        Ok(OpCommand::Txn(TxnCommand { compares, success, failure }))
    }
}

/// Returns a transaction that runs `put` only if its key has the modification revision `revision`.
pub(in crate::api) fn put_if_revision(put: PutCommand, revision: Revision) -> TxnCommand {
    let is_unchanged = CompareCondition {
        range: KeyRange::key(&put.key),
        operator: CompareOperator::Equal,
        target: CompareTarget::ModRevision(revision),
    };
    TxnCommand {
        compares: vec![is_unchanged],
        success: vec![OpCommand::Put(put)],
        failure: Vec::new(),
    }
}

impl Op {
    /// Writes `value` under `key`, like [`Store::put`].
    pub fn put(key: impl IntoBytes, value: impl IntoBytes) -> Self {
        let put = PutCommand::new(key.into_bytes(), value.into_bytes());
        Self::new(OpKind::Put(PutOp { put, if_absent: false, if_revision: None }))
    }

    /// Reads `key`, like [`Store::get`].
    pub fn get(key: impl IntoBytes) -> Self {
        Self::new(OpKind::Get(GetQuery::new(key.into_bytes())))
    }

    /// Reads the keys of `range`, like [`Store::range`].
    pub fn range(range: impl Into<KeyRange>) -> Self {
        Self::new(OpKind::Range(PagedQuery::new(range.into())))
    }

    /// Deletes a key or the keys of a range, like [`Store::delete`].
    pub fn delete(range: impl Into<KeyRange>) -> Self {
        Self::new(OpKind::Delete(DeleteCommand { range: range.into(), prev: false }))
    }

    /// Creates a nested transaction, in the scope of the transaction around it.
    ///
    /// Its conditions are checked together with the conditions of the outer transaction, before any
    /// operation is executed.
    pub fn txn() -> TxnOp {
        TxnOp::default()
    }

    fn new(kind: OpKind) -> Self {
        Self { kind, store: None }
    }

    /// Returns an operation that changes a job.
    ///
    /// Among job operations, only an enqueue has an entry in the transaction's responses.
    pub(crate) fn of_job(command: JobCommand) -> Self {
        Self::new(OpKind::Job(command))
    }

    /// Converts a job queue request to an operation. If `command` fails, the transaction fails with
    /// its error.
    pub(crate) fn of_job_request<M: Method>(
        request: &MethodCall<M>,
        command: impl FnOnce(&M) -> Result<JobCommand>,
    ) -> Self {
        Self::of_request(request, |method| command(method).map(OpKind::Job))
    }

    /// Converts a request to an operation. If the request has started or `kind` fails, the
    /// transaction fails.
    pub(in crate::api) fn of_request<M: Method>(
        request: &MethodCall<M>,
        kind: impl FnOnce(&M) -> Result<OpKind>,
    ) -> Self {
        let kind = if request.is_new() { kind(request.method()) } else { Err(polled_error()) };
        Self { kind: kind.unwrap_or_else(OpKind::Failed), store: Some(request.store().clone()) }
    }

    /// Reads the state at `revision`, like [`Get::at`](crate::kv::Get::at). Applies only to a get
    /// or a range.
    pub fn at(mut self, revision: Revision) -> Self {
        let (OpKind::Get(GetQuery { at, .. })
        | OpKind::Range(PagedQuery { query: Query { at, .. }, .. })) = &mut self.kind
        else {
            return self.refuse_option("at", "a get or a range");
        };
        *at = Some(revision).filter(|revision| revision.get() > 0);
        self
    }

    /// Makes the transaction fail, because `option` applies only to `kinds` of operations.
    ///
    /// An earlier error of the operation is kept.
    fn refuse_option(mut self, option: &str, kinds: &str) -> Self {
        if !matches!(self.kind, OpKind::Failed(_)) {
            let text = format!("the option {option} is only for {kinds}: remove the option");
            self.kind = OpKind::Failed(Error::invalid(text));
        }
        self
    }

    /// Converts the operation to a command, for a transaction that runs on `txn_store`.
    pub(in crate::api) fn to_command(&self, txn_store: &Store) -> Result<OpCommand> {
        let store = self.store.as_ref().unwrap_or(txn_store);
        let scope = store.scope();
        let command = match &self.kind {
            OpKind::Put(put) => put.to_command(scope)?,
            OpKind::Get(GetQuery { key, at }) => {
                let range = KeyRange::key(scope.full_key(key.clone())?);
                OpCommand::Range(Query { at: *at, ..Query::new(range) })
            }
            OpKind::Range(asked) => OpCommand::Range(asked.to_query(store)?),
            OpKind::Delete(delete) => {
                let range = scope.full_range(delete.range.clone())?;
                OpCommand::Delete(DeleteCommand { range, ..delete.clone() })
            }
            OpKind::Txn(txn) => OpCommand::Txn(txn.to_command(store)?),
            OpKind::Job(job) => OpCommand::Job(job.clone()),
            OpKind::Failed(error) => return Err(error.clone()),
        };
        if let Some(store) = &self.store {
            check_handle(store, txn_store, &command)?;
        }
        Ok(command)
    }
}

fn polled_error() -> Error {
    Error::invalid("an operation was polled before it became part of a transaction")
}

/// Checks that a request built from `store` may be used in a transaction on `txn_store`.
pub(crate) fn check_handle(store: &Store, txn_store: &Store, op: &OpCommand) -> Result<()> {
    if !store.shares_backend_with(txn_store) {
        return Err(Error::invalid(
            "an operation belongs to a different node than its transaction",
        ));
    }
    if !txn_store.scope().has_fences_of(store.scope()) {
        return Err(Error::invalid(
            "an operation has a fence that its transaction lacks: create both through \
             the store of the same guard",
        ));
    }
    let txn_access = txn_store.scope().access().map(AsRef::as_ref);
    store.scope().access().map_or(Ok(()), |access| access.check_foreign_op(op, txn_access))
}

/// Defines the options of one kind of operation.
macro_rules! impl_op_options {
    (
        $request:ident, $text:literal, $kind:ident($state:ident):
        $($name:ident($($argument:ident: $type:ty)?) => $change:expr;)+
    ) => {
        impl Op {$(
            #[doc = concat!(
                "Sets the option [`", stringify!($name), "`](crate::kv::", stringify!($request),
                "::", stringify!($name), ") of ", $text, "."
            )]
            pub fn $name(mut self $(, $argument: $type)?) -> Self {
                let OpKind::$kind($state) = &mut self.kind else {
                    return self.refuse_option(stringify!($name), $text);
                };
                $change;
                self
            }
        )+}
    };
}

impl_op_options! {
    Put, "a put", Put(op):
    if_absent() => op.if_absent = true;
    prev_value() => op.put.prev = true;
    lease(lease: impl Into<Option<LeaseId>>) => op.put.lease = lease.into().unwrap_or_default();
    ignore_value() => op.put.ignore_value = true;
    ignore_lease() => op.put.ignore_lease = true;
}

impl_op_options! {
    Delete, "a delete", Delete(delete):
    prev_values() => delete.prev = true;
}

impl_op_options! {
    RangeRead, "a range", Range(asked):
    limit(keys: usize) => asked.query.limit = keys;
    sort_by(by: SortBy) => asked.query.sort = by;
    order(order: Order) => asked.query.order = order;
    min_mod_revision(revision: Revision) => asked.query.mod_revision.min = revision;
    max_mod_revision(revision: Revision) => asked.query.mod_revision.max = revision;
    min_create_revision(revision: Revision) => asked.query.create_revision.min = revision;
    max_create_revision(revision: Revision) => asked.query.create_revision.max = revision;
    keys_only() => asked.query.keys_only = true;
    include_reserved() => asked.query.skips_reserved = false;
    count_only() => asked.query.count_only = true;
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Self {
        let TxnCall { store, op, request, .. } = txn.call;
        let kind =
            if request.is_none() { OpKind::nested(op) } else { OpKind::Failed(polled_error()) };
        Self { kind, store: Some(store) }
    }
}

impl From<TxnOp> for Op {
    fn from(txn: TxnOp) -> Self {
        Self::new(OpKind::nested(txn))
    }
}

/// One operation or several, for [`Txn::then`].
///
/// One operation is anything that converts to an [`Op`]. Several are an iterator, a collection such
/// as an array, a `Vec` or an `Option`, or a tuple of up to eight elements. These can be nested,
/// and a tuple can mix types.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::Op;
///
/// let job = store.queue("jobs").enqueue("paint the door");
/// let drafts = ["draft/1", "draft/2"];
/// let ops = (Op::put("door", "green"), job, drafts.iter().map(Op::delete));
/// assert_eq!(store.txn().then(ops).await?.responses.len(), 4);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// `Shape` only tells these cases apart, and the compiler infers it. A function of your own can
/// take `impl IntoIterator<Item = Op>`, or pass the shape on:
///
/// ```
/// use quorate::txn::{IntoOps, Txn};
/// use quorate::{Compare, Store};
///
/// fn if_open<Shape>(store: &Store, ops: impl IntoOps<Shape>) -> Txn {
///     store.txn().when(Compare::exists("open")).then(ops)
/// }
/// ```
///
/// A `Result` is refused, with the message "type annotations needed". Handle its error first,
/// because the transaction would otherwise commit without that operation:
///
/// ```compile_fail,E0283
/// # fn example(store: quorate::Store, op: quorate::Result<quorate::Op>) {
/// let txn = store.txn().then(op);
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an operation of a transaction",
    note = "pass an `Op`, a request without `.await`, or a tuple, collection or iterator of them"
)]
pub trait IntoOps<Shape> {
    /// Appends the operations to `ops`, in order.
    fn append_to(self, ops: &mut Vec<Op>);
}

impl<T: Into<Op>> IntoOps<Op> for T {
    fn append_to(self, ops: &mut Vec<Op>) {
        ops.push(self.into());
    }
}

impl<I: IntoIterator<Item: IntoOps<Shape>>, Shape> IntoOps<Vec<Shape>> for I {
    fn append_to(self, ops: &mut Vec<Op>) {
        let parts = self.into_iter();
        ops.reserve(parts.size_hint().0);
        for part in parts {
            part.append_to(ops);
        }
    }
}

impl IntoOps<()> for () {
    fn append_to(self, _: &mut Vec<Op>) {}
}

macro_rules! impl_into_ops_for_tuples {
    ($(($($part:ident $shape:ident $at:tt),+))+) => {$(
        impl<$($part: IntoOps<$shape>, $shape),+> IntoOps<($($shape,)+)> for ($($part,)+) {
            fn append_to(self, ops: &mut Vec<Op>) {
                $(self.$at.append_to(ops);)+
            }
        }
    )+};
}

impl_into_ops_for_tuples! {
    (A SA 0)
    (A SA 0, B SB 1)
    (A SA 0, B SB 1, C SC 2)
    (A SA 0, B SB 1, C SC 2, D SD 3)
    (A SA 0, B SB 1, C SC 2, D SD 3, E SE 4)
    (A SA 0, B SB 1, C SC 2, D SD 3, E SE 4, F SF 5)
    (A SA 0, B SB 1, C SC 2, D SD 3, E SE 4, F SF 5, G SG 6)
    (A SA 0, B SB 1, C SC 2, D SD 3, E SE 4, F SF 5, G SG 6, H SH 7)
}

/// A shape that callers cannot name. Its name appears in the message of the compiler.
#[derive(Debug)]
pub enum HandleTheErrorFirst {}

// A `Result` is a collection that is empty after an error. This second implementation makes its
// shape ambiguous, so that a forgotten `?` does not compile.
#[doc(hidden)]
impl<T, E> IntoOps<HandleTheErrorFirst> for Result<T, E> {
    fn append_to(self, ops: &mut Vec<Op>) {
        let error = Error::invalid("a `Result` is not an operation: handle its error first");
        ops.push(Op::new(OpKind::Failed(error)));
    }
}
