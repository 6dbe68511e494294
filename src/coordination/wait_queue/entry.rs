//! One entry of a wait queue, from its creation until its holder leaves.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use super::view::{EntryQuery, ReadMode, WaitQueueReader, WaitQueueView};
use crate::api::call::CallContext;
use crate::api::{
    CreatedEntry, Fence, KeyAge, KeyDeletion, Op, ReleaseTxn, SessionHold, SessionRef, Store,
    TxnResponse, WaiterKey,
};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::error::{ErrorKind, Result};

/// A key in a wait queue, with what this process knows about it.
///
/// The owner key of a [`Shard`](crate::shards::Shard) is not in a wait queue, but also uses this
/// type. A worker holds and loses a shard in the same way as a lock.
#[derive(Debug)]
pub(in crate::coordination) struct WaitQueueEntry {
    fence: Arc<Fence>,
    /// Whether the deletion of the key was requested. Reset if the request fails.
    deletion_requested: AtomicBool,
    /// Whether the holder has released the entry while it was held. A `RoleLoop` then does not
    /// treat the entry as lost.
    is_released: AtomicBool,
    /// Registers the key for deletion if the backend closes. `None` after the turn of the entry has
    /// come.
    waiter_key: Mutex<Option<WaiterKey>>,
    /// Whether the key stays until a deadline that was promised to dropped work.
    is_promised: AtomicBool,
}

/// An entry that has begun to leave. It keeps the session open until this value is dropped.
struct LeavingEntry {
    deletion: KeyDeletion,
    hold: Option<SessionHold>,
}

impl WaitQueueEntry {
    /// Creates the entry for a key that the caller has just created. A failure deletes the key.
    pub(super) fn created(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        CreatedEntry { token, is_alone, waiter_key }: CreatedEntry,
    ) -> Result<Self> {
        let lease = session_ref.lease();
        let fence = Fence::new(store, session_ref, key.clone(), token).inspect_err(|_| {
            KeyDeletion::new(store, key, lease, KeyAge::CreatedAt(token)).run_in_background();
        })?;
        let waiter_key = Mutex::new((!is_alone).then_some(waiter_key));
        Ok(Self { waiter_key, ..Self::from_fence(fence) })
    }

    pub(in crate::coordination) fn from_fence(fence: Fence) -> Self {
        Self {
            fence: Arc::new(fence),
            deletion_requested: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            waiter_key: Mutex::default(),
            is_promised: AtomicBool::new(false),
        }
    }

    /// Returns whether the turn of the entry is known to have come.
    pub(super) fn is_holder(&self) -> bool {
        self.waiter_key.lock().is_none()
    }

    /// Records that the turn of the entry has come.
    pub(in crate::coordination) fn mark_holder(&self) {
        *self.waiter_key.lock() = None;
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
            self.mark_removed();
        }
        if self.is_lost() { Err(self.lost_error()) } else { Ok(view) }
    }

    /// Records that a transaction of the holder has deleted the key.
    pub(in crate::coordination) fn mark_deleted(&self) {
        self.mark_removed();
        self.deletion_requested.store(true, Ordering::SeqCst);
    }

    /// Records that the holder releases this entry. Returns `false` if it was lost or released.
    fn mark_released(&self) -> bool {
        !self.is_lost() && !self.is_released.swap(true, Ordering::SeqCst)
    }

    pub(in crate::coordination) fn is_released(&self) -> bool {
        self.is_released.load(Ordering::SeqCst)
    }

    /// Marks the entry as lost, because its work is dropped.
    ///
    /// If a deadline that `valid_until` has returned is still in the future, the key is deleted
    /// only then, and leaving earlier has no effect.
    pub(in crate::coordination) fn on_work_dropped(&self) {
        let Some(promised) = self.fence.on_work_dropped() else { return };
        if let Some(leaving) = self.start_leaving() {
            self.is_promised.store(true, Ordering::SeqCst);
            promised.release_at_deadline(|| leaving.deletion.run_in_background());
        }
    }

    /// Returns whether [`on_work_dropped`](Self::on_work_dropped) has delayed the deletion.
    pub(in crate::coordination) fn is_promised(&self) -> bool {
        self.is_promised.load(Ordering::SeqCst)
    }

    /// Marks the entry as lost and deletes its key in the background.
    pub(in crate::coordination) fn leave_in_background(&self) {
        if let Some(LeavingEntry { deletion, hold: _hold }) = self.start_leaving() {
            deletion.run_in_background();
        }
    }

    /// Deletes the key in the background, even if the holder has requested that already.
    ///
    /// That request may have failed, and a holder that hangs never repeats it.
    pub(in crate::coordination) fn leave_again(&self) {
        self.deletion_requested.store(false, Ordering::SeqCst);
        self.leave_in_background();
    }

    /// Deletes the key. Returns whether it still existed.
    ///
    /// The caller must poll the result. If the request then fails or is dropped, the key is deleted
    /// in the background.
    pub(in crate::coordination) fn leave<'a>(
        self: &Arc<Self>,
        context: &'a CallContext,
    ) -> impl Future<Output = Result<bool>> + use<'a> {
        let seemed_held = self.mark_released();
        let leaving = self.start_leaving();
        let entry = Arc::clone(self);
        let failed = Arc::clone(self);
        let on_failure = move || failed.deletion_requested.store(false, Ordering::SeqCst);
        async move {
            let Some(LeavingEntry { deletion, hold: _hold }) = leaving else { return Ok(false) };
            let was_held = deletion.run(context, on_failure).await?;
            // A repeated release finds no key either, but that is no loss.
            if seemed_held && !was_held {
                entry.is_released.store(false, Ordering::SeqCst);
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
        self.mark_released();
        let txn = ReleaseTxn::new(store, ops, self.key.clone());
        let txn = txn.inspect_err(|_| self.leave_in_background())?;
        let Some(LeavingEntry { deletion, hold: _hold }) = self.start_leaving() else {
            return Err(self.lost_error());
        };
        let result = txn.run(deletion, context).await;
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Lost) {
            // The entry was lost before the release, so a `RoleLoop` must run its work again.
            self.is_released.store(false, Ordering::SeqCst);
        }
        result
    }

    /// Returns the deletion for the caller to run, or `None` if one was already requested.
    fn start_leaving(&self) -> Option<LeavingEntry> {
        let hold = self.take_hold();
        // Mark the entry as lost first: once the key is deleted, the next client can take its turn.
        self.mark_removed();
        let was_requested = self.deletion_requested.swap(true, Ordering::SeqCst);
        if was_requested {
            return None;
        }
        let lease = self.session_ref.lease();
        let age = KeyAge::CreatedAt(self.token());
        let deletion = KeyDeletion::new(&self.store, self.key.clone(), lease, age);
        Some(LeavingEntry { deletion, hold })
    }
}

impl Deref for WaitQueueEntry {
    type Target = Arc<Fence>;

    fn deref(&self) -> &Arc<Fence> {
        &self.fence
    }
}
