//! The reads that a caller makes at the grant of a lock.

use std::future::poll_fn;

use super::{Op, TxnConverter, TxnRequest, TxnResponse};
use crate::api::Store;
use crate::api::call::CallContext;
use crate::error::{Error, Result};
use crate::requests::Freshness;
use crate::state_machine::txn::{OpCommand, TxnCommand, TxnCommandResponse};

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
            return Err(Error::invalid(
                "only gets and ranges can run at the grant of a lock: write through the store of \
                 the guard, or together with its release",
            ));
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

    /// Runs the reads for an entry that has become a holder.
    ///
    /// They need no quorum. The member has applied the entry, so its state is from the time of this
    /// call. It has also applied the release of the last holder, which has caused the grant.
    pub(crate) async fn run(&self, context: &CallContext) -> Result<TxnResponse> {
        let freshness = Freshness { serializable: true, ..Freshness::default() };
        let store = self.converter.store.unfenced();
        let timeout = Some(context.request_timeout());
        let mut request = TxnRequest::new(&store, Ok(self.txn.clone()), freshness, timeout);
        self.converter.response(poll_fn(|context| request.poll(context)).await?)
    }
}
