//! The guard of everything that is acquired through a wait queue.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::wait_queue::{WaitQueueEntry, leave};
use crate::api::call::{Call, CallContext, Notice};
use crate::api::txn::Txn;
use crate::api::{
    KeyAge, KeyDeletion, SessionRef, Store, Transact, TransactResponse, Transaction, transact,
};
use crate::error::{Error, Result};
use crate::ids::Revision;

/// The ownership of a [`Lock`](crate::lock::Lock), of an [`RwLock`](crate::lock::RwLock), or of a
/// permit of a [`Semaphore`](crate::lock::Semaphore).
///
/// A [`Leadership`](crate::election::Leadership), a [`BarrierGuard`](crate::barrier::BarrierGuard)
/// and a [`ClaimedItem`](crate::queue::ClaimedItem) have the same methods.
///
/// No conflicting holder exists before [`valid_until`](Self::valid_until). That time advances while
/// the session is renewed. Check it, or [`is_lost`](Self::is_lost), before every step that requires
/// the lock.
///
/// There is one exception: another client can take the lock away, by revoking the lease or deleting
/// the key. Then only [`txn`](Self::txn) and the [`token`](Self::token) protect the data.
///
/// The guard does not borrow the session and can outlive it. The lock is lost when the session
/// ends. Dropping the guard releases the lock in the background.
///
/// ```no_run
/// # async fn example(store: quorate::Store, session: quorate::Session) -> quorate::Result<()> {
/// use quorate::Op;
///
/// let guard = store.lock("stock").acquire(&session).await?;
/// while !guard.is_lost() {
///     guard.txn().then(Op::put("shoes", "41")).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "if unused, the lock is released immediately"]
pub struct LockGuard {
    entry: Arc<WaitQueueEntry>,
}

impl LockGuard {
    pub(super) fn new(entry: WaitQueueEntry) -> Self {
        Self { entry: Arc::new(entry) }
    }

    /// Guards a key that the caller has just created. After an error, the key is deleted.
    pub(super) fn created(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        revision: Revision,
    ) -> Result<Self> {
        let (lease, age) = (session_ref.lease(), KeyAge::CreatedAt(revision));
        WaitQueueEntry::new(store, session_ref, key.clone(), revision)
            .map(Self::new)
            .inspect_err(|_| KeyDeletion::new(store, key, lease, age).run_in_background())
    }

    pub(super) fn entry(&self) -> &Arc<WaitQueueEntry> {
        &self.entry
    }

    /// Returns the fencing token: the revision at which this holder entered the wait queue.
    ///
    /// Later holders have greater tokens. Send the token with each request to an external system.
    /// That system stores the greatest token that it has received, and rejects requests with a
    /// smaller one.
    pub fn token(&self) -> Revision {
        self.entry.token()
    }

    /// Returns the key of this holder in the wait queue, without the prefix of the store handle.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// Creates a transaction that commits only while the lock is held.
    ///
    /// The cluster checks this when it applies the transaction. So if a process loses the lock
    /// while it is suspended, its transaction writes nothing and fails with
    /// [`is_lost`](crate::Error::is_lost). If only a condition of the transaction itself does not
    /// hold, the lock is still held, and the operations of [`or_else`](Txn::or_else) are executed.
    ///
    /// The check counts as two operations and one nesting level towards the limits of a
    /// transaction.
    pub fn txn(&self) -> Txn {
        self.entry.txn()
    }

    /// Runs a function as a transaction that commits only while the lock is held.
    ///
    /// This is [`Store::transact`] with the check of [`txn`](Self::txn). If the lock is lost, the
    /// request fails with [`is_lost`](crate::Error::is_lost) and writes nothing.
    ///
    /// ```no_run
    /// # async fn example(guard: quorate::lock::LockGuard) -> anyhow::Result<()> {
    /// let sold = guard.transact(async |tx| {
    ///     let text = tx.get("shoes").await?.unwrap_or_default();
    ///     let shoes: u32 = serde_json::from_slice(&text)?;
    ///     anyhow::ensure!(shoes > 0, "sold out");
    ///     Ok(tx.put("shoes", (shoes - 1).to_string())?)
    /// });
    /// sold.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transact<F, T, E>(
        &self,
        body: F,
    ) -> Transact<impl Future<Output = Result<TransactResponse<T>, E>> + use<F, T, E>>
    where
        F: AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
        E: From<Error>,
    {
        transact(&self.entry.store, Some(Arc::clone(&**self.entry)), body)
    }

    /// Returns the store handle through which the lock was created.
    ///
    /// Its requests do not check that the lock is held.
    pub fn store(&self) -> &Store {
        &self.entry.store
    }

    /// Returns the time until which the guard is valid if its session is not renewed again.
    ///
    /// The time is computed without I/O, from the clock of this process: see
    /// [`Session::valid_until`](crate::Session::valid_until). After the guard is lost, the time is
    /// never in the future.
    pub fn valid_until(&self) -> Instant {
        self.entry.valid_until()
    }

    /// Returns whether the guard is lost, as far as this process and its member know.
    ///
    /// A guard that is lost never becomes valid again.
    pub fn is_lost(&self) -> bool {
        self.entry.is_lost()
    }

    /// Waits until the guard is lost.
    ///
    /// This is when the deadline of the session passes, when the node or the client learns that
    /// the lease or the key is gone, when the guard is released, or when the node ends.
    pub fn lost(&self) -> Notice {
        self.entry.lost()
    }

    /// Releases the lock, and returns whether it was still held.
    ///
    /// `false` means that the key was already gone, so another client may have held the lock
    /// meanwhile. That is not an error. If the call is dropped, the lock is released in the
    /// background.
    ///
    /// # Errors
    ///
    /// The errors of [`Put`](crate::kv::Put) that do not concern keys. After an error, the lock is
    /// released in the background.
    pub fn release(self) -> Call<bool> {
        let store = self.entry.store.clone();
        Call::new(&store, async move |context| self.leave(&context).await)
    }

    /// See [`release`](Self::release).
    pub(super) async fn leave(self, context: &CallContext) -> Result<bool> {
        leave(Arc::clone(&self.entry), Some(self), context).await
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.entry.leave_in_background();
    }
}
