//! The reads that a caller makes at the grant of a lock.

use std::future::poll_fn;

use super::{Compare, Op, OpResponse, TxnConverter, TxnRequest, TxnResponse, mismatch_error};
use crate::api::call::CallContext;
use crate::api::{Fence, Get, GetResponse, RangeRead, RangeResponse, Store};
use crate::error::{Error, Result};
use crate::requests::Freshness;
use crate::state_machine::txn::{OpCommand, TxnCommand, TxnCommandResponse};

/// A read that can run [at the grant](crate::lock::Acquire::then) of a lock.
///
/// That is a get or a range, typed or not, and a tuple or a `Vec` of such reads. Their options for
/// timeouts and freshness have no effect.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("orders/1", "shoes").await?;
///
/// let reads = (store.get("closed"), store.range(quorate::KeyRange::prefix("orders/")));
/// let (_guard, (closed, orders)) = store.lock("shop").acquire().then(reads).await?;
/// assert_eq!((closed.kv, orders.count), (None, 1));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[diagnostic::on_unimplemented(note = "only gets and ranges can run at the grant of a lock")]
pub trait LockRead {
    /// What the read returns when it runs alone.
    type Response: Send + 'static;

    /// Adds the operations of the read, and returns the function that takes their responses.
    #[doc(hidden)]
    fn split(self, ops: &mut Vec<Op>) -> TakeResponse<Self::Response>;
}

pub(crate) type TakeResponse<T> =
    Box<dyn Fn(&mut std::vec::IntoIter<OpResponse>) -> Result<T> + Send + Sync>;

macro_rules! impl_single_read {
    ($($request:ty: $variant:ident($response:ty);)+) => {$(
        impl LockRead for $request {
            type Response = $response;

            fn split(self, ops: &mut Vec<Op>) -> TakeResponse<$response> {
                ops.push(self.into());
                Box::new(|responses| match responses.next() {
                    Some(OpResponse::$variant(response)) => Ok(response),
                    _ => Err(mismatch_error()),
                })
            }
        }
    )+};
}

impl_single_read! {
    Get: Get(GetResponse);
    RangeRead: Range(RangeResponse);
}

impl<R: LockRead> LockRead for Vec<R> {
    type Response = Vec<R::Response>;

    fn split(self, ops: &mut Vec<Op>) -> TakeResponse<Self::Response> {
        let parts = Vec::from_iter(self.into_iter().map(|read| read.split(ops)));
        Box::new(move |responses| parts.iter().map(|take| take(responses)).collect())
    }
}

macro_rules! impl_tuple_read {
    ($(($($part:ident $index:tt),+))+) => {$(
        impl<$($part: LockRead),+> LockRead for ($($part,)+) {
            type Response = ($($part::Response,)+);

            fn split(self, ops: &mut Vec<Op>) -> TakeResponse<Self::Response> {
                let parts = ($(self.$index.split(ops),)+);
                Box::new(move |responses| Ok(($((parts.$index)(responses)?,)+)))
            }
        }
    )+};
}

impl_tuple_read!((A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3));

/// Checked reads. The write of a wait queue entry can carry them, or they run after the wait.
pub(crate) struct GrantReads {
    converter: TxnConverter,
    txn: TxnCommand,
}

impl GrantReads {
    /// Fails unless all of `ops` are reads that `store` may make in one transaction.
    pub(crate) fn new(store: &Store, ops: Vec<Op>) -> Result<Self> {
        let call = store.txn().then(ops).call;
        let txn = call.to_command()?;
        if !txn.is_read_only() {
            return Err(Error::invalid("only gets and ranges can run at the grant of a lock"));
        }
        txn.check(store.backend_limits().max_txn_ops, store.scope().prefix_len())?;
        store.scope().check_txn(&txn)?;
        Ok(Self { converter: call.into_converter(), txn })
    }

    pub(crate) fn ops(&self) -> &[OpCommand] {
        &self.txn.success
    }

    /// Completes the results that the write of a holder's entry has returned.
    pub(crate) async fn convert(&self, results: TxnCommandResponse) -> Result<TxnResponse> {
        self.converter.convert(results).await
    }

    /// Runs the reads for an entry that has become a holder. The response has not `succeeded` if
    /// that entry is gone, because the reads could then see the writes of the next holder.
    ///
    /// They need no quorum. The member has applied the entry, so its state is from the time of this
    /// call. It has also applied the release of the last holder, which has caused the grant.
    pub(crate) async fn run(&self, entry: &Fence, context: &CallContext) -> Result<TxnResponse> {
        let freshness = Freshness { serializable: true, ..Freshness::default() };
        let store = self.converter.store.unfenced();
        let timeout = Some(context.request_timeout());
        let compares = [
            Compare::create_revision(entry.key.clone()).equals(entry.token()),
            Compare::lease(entry.key.clone()).equals(entry.session_ref.lease()),
        ];
        let txn = store.txn().when(compares).call.to_command();
        let txn = txn.map(|txn| TxnCommand { success: self.txn.success.clone(), ..txn });
        let mut request = TxnRequest::new(&store, txn, freshness, timeout);
        self.converter.response(poll_fn(|context| request.poll(context)).await?)
    }
}
