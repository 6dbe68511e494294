//! One entry of a wait queue, from its creation until its holder leaves.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use super::view::{EntryQuery, ReadMode, WaitQueueReader, WaitQueueView};
use crate::api::call::CallContext;
use crate::api::{
    EndCause, Fence, KeyAge, KeyDeletion, Op, ReleaseTxn, SessionRef, Store, TxnResponse, WaiterKey,
};
use crate::base::ids::Revision;
use crate::error::{ErrorKind, Result, WriteOutcome};

/// A key in a wait queue, and the writes with which it leaves.
///
/// The owner key of a [`Shard`](crate::shards::Shard) is not in a wait queue, but also uses this
/// type. A worker holds and loses a shard in the same way as a lock.
#[derive(Clone, Debug)]
pub(in crate::coordination) struct WaitQueueEntry {
    pub(super) fence: Arc<Fence>,
}

impl WaitQueueEntry {
    /// Creates the entry for a key that the caller has just created. A failure deletes the key.
    pub(super) fn created(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        token: Revision,
        waiter: Option<WaiterKey>,
    ) -> Result<Self> {
        let lease = session_ref.lease();
        let fence = Fence::new(store, session_ref, key.clone(), token).inspect_err(|_| {
            KeyDeletion::new(store, key, lease, KeyAge::CreatedAt(token)).run_in_background();
        })?;
        Ok(Self::from_fence(match waiter {
            Some(waiter) => fence.waiting(waiter),
            None => fence,
        }))
    }

    pub(in crate::coordination) fn from_fence(fence: Fence) -> Self {
        Self { fence: Arc::new(fence) }
    }

    /// Runs `queries` and checks this entry's own key in the same read. Fails if the entry is lost.
    pub(in crate::coordination) async fn inspect(
        &self,
        queries: &[EntryQuery<'_>],
        mode: ReadMode<'_>,
    ) -> Result<WaitQueueView> {
        let reader = WaitQueueReader { store: &self.store, own_key: Some(&self.key), mode };
        let view = reader.read(queries).await?;
        // The entry is lost if its key is gone, or no longer has its lease. Other callers do not
        // wait for a key without the lease.
        if !view.own.as_ref().is_some_and(|kv| self.matches(kv)) {
            self.mark_gone();
        }
        if self.is_lost() { Err(self.lost_error()) } else { Ok(view) }
    }

    /// Returns whether the holder has released the entry while it was held. A `RoleLoop` then does
    /// not treat the entry as lost.
    pub(in crate::coordination) fn is_released(&self) -> bool {
        matches!(self.end_cause(), Some(EndCause::Released | EndCause::Resigned))
    }

    /// Ends the entry, because its work is dropped: see [`Fence::on_work_dropped`].
    pub(in crate::coordination) fn on_work_dropped(&self) {
        let deletion = self.deletion();
        self.fence.on_work_dropped(|| deletion.run_in_background());
    }

    /// Marks the entry as lost and deletes its key in the background.
    pub(in crate::coordination) fn leave_in_background(&self) {
        if let Some(_departure) = self.begin_leaving(EndCause::Abandoned) {
            self.deletion().run_in_background();
        }
    }

    /// Deletes the key in the background, even if the holder has requested that already.
    ///
    /// That request may have failed, and a holder that hangs never repeats it.
    pub(in crate::coordination) fn leave_again(&self) {
        self.on_deletion_failed();
        self.leave_in_background();
    }

    /// Deletes the key. Returns whether it still existed.
    ///
    /// The caller must poll the result. If the request then fails or is dropped, the key is deleted
    /// in the background.
    pub(in crate::coordination) fn leave<'a>(
        &self,
        cause: EndCause,
        context: &'a CallContext,
    ) -> impl Future<Output = Result<bool>> + use<'a> {
        let seemed_held = !self.is_lost();
        let departure = self.begin_leaving(if seemed_held { cause } else { EndCause::Abandoned });
        let entry = self.clone();
        async move {
            let Some(_departure) = departure else { return Ok(false) };
            let failed = entry.clone();
            let on_failure = move || failed.on_deletion_failed();
            let was_held = entry.deletion().run(context, on_failure).await?;
            // A repeated release finds no key either, but that is no loss.
            if seemed_held && !was_held {
                entry.correct_cause(entry.cause_of_absence());
            }
            Ok(was_held)
        }
    }

    /// Runs `ops` and deletes the key, in one transaction of the entry's fenced `store`.
    ///
    /// If the request fails or is dropped, the key is deleted in the background.
    pub(in crate::coordination) async fn leave_with(
        &self,
        store: &Store,
        ops: Vec<Op>,
        context: &CallContext,
    ) -> Result<TxnResponse> {
        let txn = ReleaseTxn::new(store, ops, self.key.clone());
        let cause = if self.is_lost() { EndCause::Abandoned } else { EndCause::Released };
        let Some(_departure) = self.begin_leaving(cause) else {
            return txn.and_then(|_| Err(self.lost_error()));
        };
        // A loss that was recorded meanwhile lets the work run again, so nothing may commit then.
        let txn =
            txn.and_then(|txn| self.is_released().then_some(txn).ok_or_else(|| self.lost_error()));
        let result = match txn {
            Ok(txn) => txn.run(self.deletion(), context).await,
            Err(error) => {
                self.deletion().run_in_background();
                Err(error)
            }
        };
        match result {
            Err(error) if self.is_released() && error.kind() == ErrorKind::Lost => {
                // The entry was lost before the release, so a `RoleLoop` must run its work again.
                self.correct_cause(self.cause_of_absence());
                Err(self.lost_error())
            }
            Err(error) if self.is_released() && error.outcome() == WriteOutcome::NotApplied => {
                self.correct_cause(EndCause::Resigned);
                Err(error)
            }
            result => result,
        }
    }

    fn deletion(&self) -> KeyDeletion {
        let age = KeyAge::CreatedAt(self.token());
        KeyDeletion::new(&self.holder_store(), self.key.clone(), self.session_ref.lease(), age)
    }
}

impl Deref for WaitQueueEntry {
    type Target = Arc<Fence>;

    fn deref(&self) -> &Arc<Fence> {
        &self.fence
    }
}
