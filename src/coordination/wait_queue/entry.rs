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
/// The ownership of a [`Shard`](crate::shards::Shard) is held and lost like a lock, so its key uses
/// this type too, although it is in no wait queue.
#[derive(Debug)]
pub(in crate::coordination) struct WaitQueueEntry {
    fence: Arc<Fence>,
    /// Whether the deletion of the key was requested. Reset if the request fails.
    deletion_requested: AtomicBool,
    /// Whether the work of a role has released its guard, which is not a loss.
    released_by_work: AtomicBool,
}

impl WaitQueueEntry {
    /// Takes over an existing key. After an error, the key is unchanged.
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

    /// Reads wait queues as this entry sees them. Fails if the entry is lost.
    pub(in crate::coordination) async fn inspect(
        &self,
        queries: &[EntryQuery<'_>],
        mode: ReadMode<'_>,
    ) -> Result<WaitQueueView> {
        let reader = WaitQueueReader { store: &self.store, own_key: Some(&self.key), mode };
        let view = reader.read(queries).await?;
        // Other entries ignore a key without its lease, so the holder must not rely on such a key.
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

    /// Records that the work of a role is about to leave, unless it has lost the entry before.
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

    /// Returns the deletion of the key, unless it was requested already.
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
/// `guard` is the guard of the entry, which this drops. It is `None` if the holder keeps the guard,
/// as a leader that resigns does. If the request fails or is dropped, the key is deleted in the
/// background.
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
