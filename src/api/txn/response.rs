//! The response to a transaction.

use super::TxnOp;
use super::ops::{Op, OpKind};
use crate::api::Store;
use crate::api::read::{get_response, range_response};
use crate::api::response::{
    DeleteResponse, EnqueueResponse, GetResponse, Header, PutResponse, RangeResponse,
};
use crate::error::{Error, Result};
use crate::state_machine::txn::{OpCommandResponse, TxnCommandResponse};

/// The response to a [`Txn`](crate::txn::Txn), or to a nested transaction.
///
/// [`put`](Self::put), [`get`](Self::get) and the like return the response to the operation at an
/// index of the branch that was taken. The first operation has the index 0.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::Op;
///
/// store.put("a", "1").await?;
///
/// let done = store.txn().then([Op::delete("a"), Op::get("b")]).await?;
/// assert_eq!(done.delete(0)?.deleted, 1);
/// assert_eq!(done.get(1)?.kv, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct TxnResponse {
    /// Identifies the member that responded. The header's revision is the revision of the
    /// transaction's changes, or the current revision if the transaction changed nothing.
    pub header: Header,
    /// One response for each operation of the branch that was taken, in order.
    pub responses: Vec<OpResponse>,
    succeeded: bool,
}

/// The response to an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum OpResponse {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a get.
    Get(GetResponse),
    /// The response to a range read.
    Range(RangeResponse),
    /// The response to a delete.
    Delete(DeleteResponse),
    /// The response to an enqueue.
    Enqueue(EnqueueResponse),
    /// The response to a nested transaction.
    Txn(TxnResponse),
}

macro_rules! response_getters {
    ($($name:ident: $variant:ident($response:ty), $text:literal;)+) => {$(
        #[doc = concat!("Returns the response to the ", $text, " at `index`.")]
        ///
        /// # Errors
        ///
        /// [`is_invalid`](Error::is_invalid) if the branch that was taken has no such operation at
        /// `index`. The transaction has been executed all the same.
        pub fn $name(&self, index: usize) -> Result<&$response> {
            match self.responses.get(index) {
                Some(OpResponse::$variant(response)) => Ok(response),
                _ => Err(self.missing_response_error($text, index)),
            }
        }
    )+};
}

impl TxnResponse {
    pub(super) fn new(txn: &TxnOp, store: &Store, response: TxnCommandResponse) -> Result<Self> {
        let TxnCommandResponse { revision, succeeded, responses } = response;
        let ops = if succeeded { &txn.then } else { &txn.or_else };
        if responses.len() < ops.len() {
            let text = "too few responses to the operations of a transaction";
            return Err(Error::corrupt(text).with_unknown_outcome());
        }

        // The caller receives no response for an operation that ends a job claim, such as an ack.
        let is_ack = |op: &Op| matches!(&op.kind, OpKind::Job(job) if job.new_job().is_none());
        let responses = ops.iter().zip(responses).filter(|(op, _)| !is_ack(op));
        let responses = responses.map(|(op, response)| OpResponse::new(op, store, response));
        let responses = responses.collect::<Result<_>>()?;
        Ok(Self { header: Header::new(store, revision), responses, succeeded })
    }

    /// Returns whether all conditions were true, so that the `then` branch was taken.
    pub fn succeeded(&self) -> bool {
        self.succeeded
    }

    response_getters! {
        put: Put(PutResponse), "put";
        get: Get(GetResponse), "get";
        range: Range(RangeResponse), "range read";
        delete: Delete(DeleteResponse), "delete";
        enqueue: Enqueue(EnqueueResponse), "enqueue";
        txn: Txn(TxnResponse), "nested transaction";
    }

    fn missing_response_error(&self, kind: &str, index: usize) -> Error {
        let branch = if self.succeeded { "then" } else { "or_else" };
        let len = self.responses.len();
        Error::invalid(format!(
            "no {kind} at index {index}: the transaction has executed the {len} operations of \
             {branch}"
        ))
    }
}

impl OpResponse {
    fn new(op: &Op, txn_store: &Store, response: OpCommandResponse) -> Result<Self> {
        let store = op.store.as_ref().unwrap_or(txn_store);
        Ok(match (&op.kind, response) {
            (OpKind::Put(_), OpCommandResponse::Put { revision, prev }) => {
                Self::Put(PutResponse::new(store, revision, prev))
            }
            // A put with a condition is a nested transaction. With `if_absent`, it reads a key that
            // exists.
            (OpKind::Put(_), OpCommandResponse::Txn(mut nested)) => {
                let prev = match nested.responses.pop() {
                    Some(OpCommandResponse::Range { mut page, .. }) => page.kvs.pop(),
                    Some(OpCommandResponse::Put { prev, .. }) => prev,
                    _ => None,
                };
                let put = PutResponse::new(store, nested.revision, prev);
                Self::Put(PutResponse { written: nested.succeeded, ..put })
            }
            (OpKind::Get(_), OpCommandResponse::Range { revision, page }) => {
                Self::Get(get_response(store, revision, page))
            }
            (OpKind::Range(asked), OpCommandResponse::Range { revision, page }) => {
                Self::Range(range_response(store, asked, revision, page))
            }
            (OpKind::Delete(_), OpCommandResponse::Deleted { revision, count, prev }) => {
                Self::Delete(DeleteResponse::new(store, revision, count, prev))
            }
            (OpKind::Txn(txn), OpCommandResponse::Txn(response)) => {
                Self::Txn(TxnResponse::new(txn, store, response)?)
            }
            (OpKind::Job(job), OpCommandResponse::Job(response)) => {
                let id = job.new_job().map_or(&[][..], |job| &job.id);
                Self::Enqueue(EnqueueResponse::new(store, id, response))
            }
            _ => return Err(mismatch_error()),
        })
    }
}

/// Returns the error for a response that does not match its operation, which is a bug.
///
/// The response can contain stored values, so the text omits it.
pub(crate) fn mismatch_error() -> Error {
    Error::corrupt("the response does not match the operation").with_unknown_outcome()
}
