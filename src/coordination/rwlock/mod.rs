//! Read-write locks: several readers or one writer at a time.
//!
//! The readers have keys in the subdirectory `read/`, and the writers in `write/`. The two
//! subdirectories form one wait queue, whose entries are ordered by create revision. Readers and
//! writers differ only in the entries that they wait for, so neither kind can starve the other.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::acquire::Acquire;
use super::guard::LockGuard;
use super::wait_queue::{ContenderQuery, Contenders, EntryRequest, Sharing};
use crate::api::call::Call;
use crate::api::{ReservedKind, Store};
use crate::coordination::name::ObjectName;
use crate::error::Result;

/// A distributed lock that several readers, or one writer, can hold at a time.
///
/// Created by [`Store::rw_lock`](crate::Store::rw_lock). An `RwLock` is cheap to clone, and does
/// not hold the lock itself.
///
/// Readers and writers acquire the lock in the order of its wait queue. Consecutive readers hold it
/// together. The lock is not re-entrant, not even for readers: a reader that acquires it a second
/// time deadlocks if a writer has requested it in between.
///
/// A paused reader can lose the lock to a writer. To detect that, read with a `txn` of the guard's
/// store, which then fails. Plain reads are not fenced.
///
/// As with a [`Lock`](crate::lock::Lock), write the protected data through [`LockGuard::store`], or
/// send the token to the system that stores the data. [`Acquire`] describes the options and the
/// errors of all four requests.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let stock = store.rw_lock("stock");
/// let first_reader = stock.read().await?;
/// let second_reader = stock.read().await?;
/// assert!(stock.try_write().await?.is_none());
///
/// first_reader.release().await?;
/// second_reader.release().await?;
/// let writer = stock.write().await?;
/// writer.store().put("shoes", "41").await?;
/// assert!(stock.try_read().await?.is_none());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "RWMutex")]
pub struct RwLock {
    store: Store,
    name: ObjectName,
}

impl RwLock {
    pub(crate) fn new(store: &Store, name: Bytes) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::RwLock, name) }
    }

    /// Acquires the lock for reading, after all earlier writers.
    pub fn read(&self) -> Acquire {
        Acquire::waiting(self.read_request(), self.contender_query())
    }

    /// Acquires the lock for writing, after all earlier callers.
    pub fn write(&self) -> Acquire {
        Acquire::waiting(self.write_request(), self.contender_query())
    }

    /// Acquires the lock for reading if no writer holds it or waits for it, and otherwise returns
    /// `None`.
    pub fn try_read(&self) -> Acquire<Option<LockGuard>> {
        Acquire::trying(self.read_request(), self.contender_query())
    }

    /// Acquires the lock for writing if no caller holds it or waits for it, and otherwise returns
    /// `None`.
    pub fn try_write(&self) -> Acquire<Option<LockGuard>> {
        Acquire::trying(self.write_request(), self.contender_query())
    }

    /// Returns the holders and the waiting callers, with the names of their members.
    ///
    /// The read is linearizable. On a node, the timeout error of a call that waits names the
    /// holders too.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name is empty. Otherwise the errors of
    /// [`Get`](crate::kv::Get).
    pub fn contenders(&self) -> Call<Contenders> {
        self.contender_query().call()
    }

    fn contender_query(&self) -> ContenderQuery {
        ContenderQuery::new(&self.store, &self.name, Sharing::ReadWrite)
    }

    fn read_request(&self) -> Result<EntryRequest> {
        Ok(EntryRequest::for_lock(&self.store, self.name.key("read/")?, None))
    }

    fn write_request(&self) -> Result<EntryRequest> {
        Ok(EntryRequest::for_lock(&self.store, self.name.key("write/")?, Some(1)))
    }
}
