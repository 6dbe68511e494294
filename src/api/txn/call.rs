//! The execution of a transaction, as a read or as a write.

use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, mem};

use super::{TxnOp, TxnResponse};
use crate::api::Store;
use crate::api::call::{Method, MethodCall, Steps, SubmitContext, Submitted, yield_now};
use crate::api::encode::encode_attempt;
use crate::api::read_query::Read;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValues, STEP_KEYS};
use crate::requests::Freshness;
use crate::requests::command::{self, TypedCommand};
use crate::state_machine::Attempt;
use crate::state_machine::txn::{RangeReads, TxnCommand, TxnCommandResponse};

/// A transaction and its options. After the transaction is submitted, this also holds its request.
pub(crate) struct TxnCall {
    pub(super) store: Store,
    pub(super) op: TxnOp,
    pub(super) freshness: Freshness,
    pub(super) timeout: Option<Duration>,
    /// `None` until the first call of `wait` or `poll`.
    pub(super) request: Option<TxnRequest>,
}

/// The request for a transaction.
#[derive(Debug)]
pub(crate) enum TxnRequest {
    Read(MethodCall<Read<TxnCommand>>),
    Write(MethodCall<TxnMethod>),
}

/// The `Method` implementation for a transaction that writes.
#[derive(Debug)]
pub(crate) struct TxnMethod {
    /// The write's deadline, if the caller has set a timeout. It is computed when the write starts.
    deadline: Option<Instant>,
    /// The transaction, or the reason why it is invalid. `start` fails with that error.
    txn: Result<TxnCommand>,
    attempt: Option<Attempt>,
}

impl TxnRequest {
    /// Creates a read if the transaction only reads and has no fence, and otherwise a write.
    ///
    /// An invalid transaction becomes a write, which fails with the error when it starts.
    pub(crate) fn new(
        store: &Store,
        txn: Result<TxnCommand>,
        freshness: Freshness,
        timeout: Option<Duration>,
    ) -> Self {
        let max_ops = store.backend_limits().max_txn_ops;
        let txn = txn.and_then(|txn| txn.check(max_ops, store.scope().prefix_len()).map(|()| txn));
        match txn {
            Ok(txn) if txn.is_read_only() && store.scope().fence().is_none() => {
                Self::Read(call(store, Read { freshness, ..Read::new(txn) }, timeout))
            }
            Ok(_) if freshness != Freshness::default() => {
                let text = "serializable, at_least and max_staleness require a read-only \
                            transaction on a handle that is not fenced";
                let method =
                    TxnMethod { txn: Err(Error::invalid(text)), deadline: None, attempt: None };
                Self::Write(call(store, method, timeout))
            }
            txn => {
                Self::Write(call(store, TxnMethod { txn, deadline: None, attempt: None }, timeout))
            }
        }
    }

    /// Creates a write even if `txn` only reads, so that it runs after the writes before it.
    #[cfg(feature = "serde")]
    pub(in crate::api) fn logged(
        store: &Store,
        txn: TxnCommand,
        timeout: Option<Duration>,
    ) -> Self {
        let method = TxnMethod { txn: Ok(txn), deadline: None, attempt: None };
        Self::Write(call(store, method, timeout))
    }

    /// Marks a write as an attempt of a call of `transact`. A read does not call `attempt`.
    pub(in crate::api) fn set_attempt(&mut self, attempt: impl FnOnce() -> Attempt) {
        if let Self::Write(call) = self {
            call.method_mut().attempt = Some(attempt());
        }
    }

    pub(crate) fn wait(&mut self) -> Result<TxnCommandResponse> {
        match self {
            Self::Read(call) => call.wait(),
            Self::Write(call) => call.wait(),
        }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnCommandResponse>> {
        match self {
            Self::Read(call) => call.poll(context),
            Self::Write(call) => call.poll(context),
        }
    }
}

fn call<M: Method>(store: &Store, method: M, timeout: Option<Duration>) -> MethodCall<M> {
    let mut call = MethodCall::new(store, method);
    if let Some(timeout) = timeout {
        call.set_timeout(timeout);
    }
    call
}

impl TxnCall {
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
    }

    pub(crate) fn wait(&mut self) -> Result<TxnResponse> {
        let result = self.request_mut().wait();
        self.convert(result)
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnResponse>> {
        let result = self.request_mut().poll(context);
        result.map(|result| self.convert(result))
    }

    fn convert(&self, result: Result<TxnCommandResponse>) -> Result<TxnResponse> {
        let response = result.map_err(|error| self.op.explain_conflict(error))?;
        TxnResponse::new(&self.op, &self.store, response)
    }

    pub(in crate::api) fn to_command(&self) -> Result<TxnCommand> {
        self.op.to_command(&self.store)
    }

    /// Returns the converter for the result of [`to_command`](Self::to_command).
    pub(in crate::api) fn into_converter(self) -> TxnConverter {
        TxnConverter { store: self.store, op: self.op }
    }

    fn request_mut(&mut self) -> &mut TxnRequest {
        if self.request.is_none() {
            let txn = self.to_command();
            self.request = Some(TxnRequest::new(&self.store, txn, self.freshness, self.timeout));
        }
        self.request.as_mut().expect("the request was just created")
    }
}

/// Converts the result of a transaction that was submitted without its builder.
pub(in crate::api) struct TxnConverter {
    pub(in crate::api) store: Store,
    op: TxnOp,
}

impl TxnConverter {
    /// Runs the remaining reads of the transaction, and returns its whole response.
    pub(in crate::api) async fn convert(
        &self,
        response: TxnCommandResponse,
    ) -> Result<TxnResponse> {
        self.response(complete_reads(&self.store, response, None)?.complete().await?)
    }

    pub(in crate::api) fn explain_conflict(&self, error: Error) -> Error {
        self.op.explain_conflict(error)
    }

    /// Converts a response whose reads are complete.
    pub(super) fn response(&self, response: TxnCommandResponse) -> Result<TxnResponse> {
        TxnResponse::new(&self.op, &self.store, response)
    }

    /// Like [`convert`](Self::convert), but never yields and never waits for the disk. So the keys
    /// in the result have no values.
    pub(in crate::api) fn convert_now(
        &self,
        mut response: TxnCommandResponse,
    ) -> Result<TxnResponse> {
        let mut reads = RangeReads::default();
        let revision = response.revision;
        let failed = |cause| read_failed(revision, cause);
        while !run_read_step(&mut reads, &mut response).map_err(failed)? {}
        response.for_each_kv(&mut |kv| *kv = kv.clone().without_value());
        TxnResponse::new(&self.op, &self.store, response)
    }
}

impl Method for TxnMethod {
    type BackendResponse = command::Txn;
    type Response = TxnCommandResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let txn = mem::replace(&mut self.txn, Ok(TxnCommand::default()))?;
        self.deadline = context.deadline();
        context.submit(txn.encode_with(|txn| encode_attempt(context.store, txn, self.attempt))?)
    }

    fn finish(
        &mut self,
        store: &Store,
        response: command::Txn,
    ) -> Result<Steps<TxnCommandResponse>> {
        complete_reads(store, response.0, self.deadline)
    }
}

/// Starts the range reads of an applied transaction. The state machine leaves these reads to the
/// caller.
///
/// Returns the remaining steps.
pub(crate) fn complete_reads(
    store: &Store,
    mut response: TxnCommandResponse,
    deadline: Option<Instant>,
) -> Result<Steps<TxnCommandResponse>> {
    let mut reads = RangeReads::default();
    let revision = response.revision;
    let failed = move |cause| read_failed(revision, cause);
    let mut is_complete = run_read_step(&mut reads, &mut response).map_err(failed)?;
    let Some(mut oldest) = reads.oldest_revision() else { return Ok(Steps::Done(response)) };

    let store = store.clone();
    let steps = async move {
        while !is_complete {
            yield_now().await;
            store.provide_values(&mut reads, oldest, deadline).await?;
            is_complete = run_read_step(&mut reads, &mut response)?;
            oldest = reads.oldest_revision().unwrap_or(oldest);
        }
        let missing = store.response_reader()?.fill_cached(oldest, &mut response)?;
        store.load_values(response, missing, deadline).await
    };
    Ok(Steps::of(async move { steps.await.map_err(failed) }))
}

/// Runs one step of the deferred reads. Returns whether all of them are complete.
fn run_read_step(reads: &mut RangeReads, response: &mut TxnCommandResponse) -> Result<bool> {
    let mut budget = STEP_KEYS;
    reads.complete(response, &mut budget)
}

/// Returns the error for a deferred read that has failed.
fn read_failed(revision: Revision, cause: Error) -> Error {
    // Do not keep the kind of `cause`. A kind such as `Compacted` would wrongly tell the caller
    // that nothing was written.
    let text = format!("the transaction was applied at revision {revision}, but a read failed");
    Error::new(ErrorKind::Unavailable, text).because(cause).with_unknown_outcome()
}

impl fmt::Debug for TxnCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TxnCall")
            .field("op", &self.op)
            .field("timeout", &self.timeout)
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}
