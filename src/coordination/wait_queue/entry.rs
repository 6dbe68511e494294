//! One entry of a wait queue, from its creation until its holder leaves.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use super::view::{EntryQuery, ReadMode, WaitQueueReader, WaitQueueView};
use crate::api::call::CallContext;
use crate::api::{Fence, KeyAge, KeyDeletion, SessionRef, Store, TrackedTxn};
use crate::base::ids::Revision;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::coordination::guard::LockGuard;
use crate::error::Result;

/// A key in a wait queue, with what this process knows about it.
///
/// The owner key of a [`Shard`](crate::shards::Shard) is not in a wait queue, but also uses this
/// type. A worker holds and loses a shard in the same way as a lock.
#[derive(Debug)]
pub(in crate::coordination) struct WaitQueueEntry {
    fence: Arc<Fence>,
    /// Whether the deletion of the key was requested. Reset if the request fails.
    deletion_requested: AtomicBool,
    /// Whether the user's work in a `RoleLoop` has released the guard itself. The loop then does
    /// not treat the entry as lost.
    released_by_work: AtomicBool,
}

impl WaitQueueEntry {
    /// Creates the entry for an existing key. If this fails, the key is not deleted.
    pub(in crate::coordination) fn new(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        Fence::new(store, session_ref, key, create_revision).map(Self::from_fence)
    }

    pub(in crate::coordination) fn from_fence(fence: Fence) -> Self {
        Self {
            fence: Arc::new(fence),
            deletion_requested: AtomicBool::new(false),
            released_by_work: AtomicBool::new(false),
        }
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

    /// Records that the work in a `RoleLoop` is releasing this entry, unless the entry is already
    /// lost.
    pub(in crate::coordination) fn mark_released_by_work(&self) {
        if !self.is_lost() {
            self.released_by_work.store(true, Ordering::SeqCst);
        }
    }

    pub(in crate::coordination) fn is_released_by_work(&self) -> bool {
        self.released_by_work.load(Ordering::SeqCst)
    }

    /// Marks the entry as lost and deletes its key in the background.
    pub(in crate::coordination) fn leave_in_background(&self) {
        if let Some(deletion) = self.start_leaving() {
            deletion.run_in_background();
        }
    }

    /// Returns the `KeyDeletion` for the caller to run, or `None` if a deletion was already
    /// requested.
    fn start_leaving(&self) -> Option<KeyDeletion> {
        // Mark the entry as lost first: once the key is deleted, the next client can take its turn.
        self.mark_removed();
        let was_requested = self.deletion_requested.swap(true, Ordering::SeqCst);
        if was_requested {
            return None;
        }
        let lease = self.session_ref.lease();
        let age = KeyAge::CreatedAt(self.token());
        Some(KeyDeletion::new(&self.store, self.key.clone(), lease, age))
    }
}

impl Deref for WaitQueueEntry {
    type Target = Arc<Fence>;

    fn deref(&self) -> &Arc<Fence> {
        &self.fence
    }
}

/// Deletes the key of an entry. Returns whether the key still existed.
///
/// `guard` is the entry's guard, and this function drops it. It is `None` if the holder keeps the
/// guard, as a leader that resigns does. If the request fails or is dropped, the key is deleted in
/// the background.
pub(in crate::coordination) async fn leave(
    entry: Arc<WaitQueueEntry>,
    guard: Option<LockGuard>,
    context: &CallContext,
) -> Result<bool> {
    let deletion = entry.start_leaving();
    drop(guard);
    let Some(deletion) = deletion else { return Ok(false) };
    let tracked = TrackedTxn::new(deletion.txn(), move |result| {
        if result.is_err() {
            deletion.run_later();
            entry.deletion_requested.store(false, Ordering::SeqCst);
        }
    });
    Ok(tracked?.run(context).await?.succeeded())
}
