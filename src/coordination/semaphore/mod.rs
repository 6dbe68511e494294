//! Semaphores: a limited number of callers can hold a permit at a time.
//!
//! A semaphore with n permits is a wait queue (`wait_queue/`) in which the first n entries hold a
//! permit. Every other entry waits until fewer than n entries are before it.
//!
//! All callers must specify the same number of permits. The key of each entry ends with that
//! number. A caller fails, and leaves the queue again, if an earlier entry has a different number.
//! Until the failed caller's entry is deleted, other callers cannot tell that the entry is invalid.
//! A caller that enters in that short time therefore fails too, even if it specifies the correct
//! number.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::acquire::Acquire;
use super::guard::LockGuard;
use super::wait_queue::{ContenderQuery, Contenders, EntryRequest, Sharing};
use crate::api::call::Call;
use crate::api::{ReservedKind, Store};
use crate::coordination::name::ObjectName;
use crate::error::{Error, Result};

/// A distributed semaphore: a lock that a limited number of callers can hold at a time.
///
/// Created by [`Store::semaphore`](crate::Store::semaphore). A `Semaphore` is cheap to clone, and
/// does not hold a permit itself.
///
/// Callers receive permits in the order of the wait queue. All callers must specify the same number
/// of permits. A caller fails with [`is_invalid`](crate::Error::is_invalid) if an earlier caller
/// that holds a permit or waits for one has specified a different number. To change the number,
/// wait until no caller holds a permit or waits for one. While a call fails, others that are made
/// at the same time may fail too, and can retry.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let uploads = store.semaphore("uploads", 2);
/// let first = uploads.acquire().await?;
/// let _second = uploads.acquire().await?;
/// assert!(uploads.try_acquire().await?.is_none());
///
/// first.release().await?;
/// assert!(uploads.try_acquire().await?.is_some());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct Semaphore {
    store: Store,
    name: ObjectName,
    permits: usize,
}

impl Semaphore {
    pub(crate) fn new(store: &Store, name: Bytes, permits: usize) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::Semaphore, name), permits }
    }

    /// Acquires a permit, after waiting until one is free.
    ///
    /// If the call is dropped or times out, the caller leaves the wait queue in the background.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the number of permits is 0, or if an earlier
    /// caller has specified a different number. Otherwise the errors of [`Acquire`].
    pub fn acquire(&self) -> Acquire {
        Acquire::waiting(self.entry_request(), self.contender_query())
    }

    /// Acquires a permit if one is free, and otherwise returns `None`.
    ///
    /// Like [`Lock::try_acquire`](crate::lock::Lock::try_acquire), a failed attempt usually writes
    /// nothing. Errors and the effect of dropping the call are the same as for
    /// [`acquire`](Self::acquire).
    pub fn try_acquire(&self) -> Acquire<Option<LockGuard>> {
        Acquire::trying(self.entry_request(), self.contender_query())
    }

    /// Returns the holders of permits and the waiting callers, with the names of their members.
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
        ContenderQuery::new(&self.store, &self.name, Sharing::Permits(self.permits))
    }

    fn entry_request(&self) -> Result<EntryRequest> {
        let permits = self.permits;
        if permits == 0 {
            return Err(Error::invalid("the number of permits is 0: it must be at least 1"));
        }
        let mut request =
            EntryRequest::for_lock(&self.store, self.name.directory()?, Some(permits));
        request.options.suffix = format!("-{permits}");
        Ok(request)
    }
}
