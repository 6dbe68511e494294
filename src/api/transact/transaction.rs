//! The methods with which a function reads and writes in one attempt.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::attempt::AttemptState;
use super::range::TransactionRange;
use super::view::TransactionView;
use crate::api::Store;
use crate::api::txn::Op;
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::{Mutex, OnceLock};
use crate::error::Result;
use crate::mvcc::{IntoBytes, KeyRange};

/// Reads and buffers writes for a function of [`Store::transact`](crate::Store::transact).
///
/// All reads see one state of the store, with the function's own writes applied to it. On a node
/// they use the data of the member. On a client, the first read chooses that state, and each new
/// key or range is a request: [`prefetch`](Self::prefetch) reads several keys with one.
///
/// After a read has failed, the attempt never commits: the function runs again if the state was
/// compacted, and otherwise the request fails with the error of the read.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("new/color", "green").await?;
///
/// let publish = store.transact(async |tx| {
///     for (key, value) in tx.range(quorate::KeyRange::prefix("new/")).await? {
///         tx.put(key.slice(4..), value)?;
///         tx.delete(key)?;
///     }
///     // The function reads its own writes.
///     tx.get("color").await
/// });
/// assert_eq!(publish.await?.value.unwrap(), "green");
/// assert_eq!(store.get("new/color").await?.kv, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub struct Transaction {
    pub(super) store: Store,
    /// The timeout of each read. `None` for the `request_timeout`.
    pub(super) timeout: Option<Duration>,
    /// Whether the reads of ranges ask to skip reserved keys.
    pub(super) skips_reserved: bool,
    /// The revision at which all reads are done. A client knows only an old one, so its first read
    /// chooses the revision.
    pub(super) revision: OnceLock<Revision>,
    /// Several views can share the transaction. None holds the lock while it waits.
    pub(super) state: Mutex<AttemptState>,
}

impl Transaction {
    pub(super) fn new(store: &Store, timeout: Option<Duration>) -> Result<Self> {
        store.check_open()?;
        let info = store.info();
        Ok(Self {
            store: store.clone(),
            timeout,
            skips_reserved: true,
            revision: if store.has_remote_reads() { OnceLock::new() } else { info.revision.into() },
            state: Mutex::new(AttemptState::new(info.format)),
        })
    }

    /// Returns the revision at which all reads are done.
    ///
    /// On a client, call this after the first read. Before it, this call chooses the last revision
    /// that the client has seen, which can be old enough to cause a conflict.
    pub fn revision(&self) -> Revision {
        *self.revision.get_or_init(|| self.store.info().revision)
    }

    /// Reads keys with one request, so that the function's later reads of them need none.
    ///
    /// A key counts as read only when the function reads or writes it. This call has no effect on a
    /// node, whose reads need no request. A client remembers up to 16 MiB in each attempt, and
    /// sends one request for each `max_txn_ops` keys.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("left", "red").await?;
    ///
    /// let swap = store.transact(async |tx| {
    ///     tx.prefetch(["left", "right"]).await?;
    ///     let left = tx.get("left").await?.unwrap_or_default();
    ///     let right = tx.get("right").await?.unwrap_or_default();
    ///     tx.put("left", right)?;
    ///     tx.put("right", left)
    /// });
    /// swap.await?;
    /// assert_eq!(store.get("right").await?.kv.unwrap().value(), b"red");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn prefetch(
        &self,
        keys: impl IntoIterator<Item: IntoBytes>,
    ) -> impl Future<Output = Result<()>> + Send {
        // The future holds no iterator, whose closure could keep it from being `Send`.
        let scope = self.store.scope();
        let keys = keys.into_iter().map(|key| scope.full_key(key.into_bytes()));
        let keys: Result<Vec<_>> = keys.collect();
        async move { self.fetch(keys?).await }
    }

    /// Returns the value of a key, including the writes of this transaction.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Bytes>> {
        self.view().get(key.into_bytes()).await
    }

    /// Returns the revision of the last put to a key, without the writes of this transaction.
    ///
    /// The revision is 0 if the key does not exist.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn mod_revision(&self, key: impl IntoBytes) -> Result<Revision> {
        self.view().mod_revision(key.into_bytes()).await
    }

    /// Returns the lease of a key, including the writes of this transaction.
    ///
    /// Returns `None` if the key has no lease or does not exist.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn lease(&self, key: impl IntoBytes) -> Result<Option<LeaseId>> {
        self.view().lease(key.into_bytes()).await
    }

    /// Reads the keys and values of a range: see [`TransactionRange`].
    pub fn range(&self, range: impl Into<KeyRange>) -> TransactionRange<'_, (Bytes, Bytes)> {
        let range = range.into();
        TransactionRange::new(move |limit| Box::pin(self.view().range(range, limit)))
    }

    /// Writes a key when the transaction commits.
    ///
    /// Like every put, this detaches the key from its lease. To update a key that must end with its
    /// session, use [`put_keeping_lease`](Self::put_keeping_lease).
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<()> {
        self.put_leased(key, value, LeaseId::new(0))
    }

    /// Writes a key and attaches it to a lease when the transaction commits. Lease 0 means none.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key. If the lease does not exist, the
    /// commit fails with [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound).
    pub fn put_leased(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        lease: LeaseId,
    ) -> Result<()> {
        self.view().put(key.into_bytes(), value.into_bytes(), lease)
    }

    /// Like [`put`](Self::put), but the key keeps its [lease](Self::lease), if it has one.
    ///
    /// The key must exist, because a key that has just expired would otherwise return without a
    /// lease. The key counts as read.
    ///
    /// # Errors
    ///
    /// [`KeyNotFound`](crate::ErrorKind::KeyNotFound) if the key does not exist, and the errors of
    /// [`Get`](crate::kv::Get). The commit can fail like a put with
    /// [`ignore_lease`](crate::kv::Put::ignore_lease).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let lease = store.grant(std::time::Duration::from_secs(60)).await?.id;
    /// store.put("members/me", "idle").lease(lease).await?;
    ///
    /// store.transact(async |tx| tx.put_keeping_lease("members/me", "busy").await).await?;
    /// assert_eq!(store.get("members/me").await?.kv.unwrap().lease(), Some(lease));
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub async fn put_keeping_lease(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<()> {
        self.view().put_keeping_lease(key.into_bytes(), value.into_bytes()).await
    }

    /// Deletes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn delete(&self, key: impl IntoBytes) -> Result<()> {
        self.view().delete(key.into_bytes())
    }

    pub(crate) fn add_enqueue(&self, enqueue: &Op) -> Result<()> {
        let enqueue = enqueue.to_command(&self.store)?;
        self.state.lock().enqueues.push(enqueue);
        Ok(())
    }

    /// Discards all writes of this transaction. Its reads are still checked.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("closed", "for today").await?;
    ///
    /// let order = store.transact(async |tx| {
    ///     tx.put("order", "shoes")?;
    ///     if tx.get("closed").await?.is_some() {
    ///         tx.rollback();
    ///         return Ok(false);
    ///     }
    ///     Ok::<_, quorate::Error>(true)
    /// });
    /// assert!(!order.await?.value);
    /// assert_eq!(store.get("order").await?.kv, None);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn rollback(&self) {
        self.state.lock().discard_writes();
    }

    /// Returns the view that has the keys of the transaction's own handle.
    pub(in crate::api) fn view(&self) -> TransactionView<'_> {
        TransactionView::new(self, &self.store)
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let writes = self.state.lock().writes.len();
        f.debug_struct("Transaction")
            .field("revision", &self.revision.get())
            .field("writes", &writes)
            .finish_non_exhaustive()
    }
}
