//! Locks: one holder at a time, usually in the order of the requests.

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::future::Future;
use std::marker::PhantomData;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::acquire::Acquire;
use super::call_session::CallSession;
use super::guard::LockGuard;
use super::role::{HolderOptions, RoleLoop, Tenure, TenureError, keep_role};
use super::wait_queue::{
    ContenderQuery, Contenders, Entered, EntryRequest, LeasedKey, Sharing, wait_with_lease,
};
use crate::api::call::{Call, CallContext, SET_LONGER_TIMEOUT};
use crate::api::{ReservedKind, Store};
use crate::base::ids::LeaseId;
use crate::coordination::name::ObjectName;
use crate::error::{Error, Result};

/// A distributed lock that has one holder at a time.
///
/// Created by [`Store::lock`](crate::Store::lock). A `Lock` is cheap to clone, and does not hold
/// the lock itself.
///
/// A caller that [acquires](Self::acquire) the lock waits until all earlier callers, on any member,
/// have released it, and then receives a [`LockGuard`]. If its process dies, the lock is freed when
/// its [session](Acquire#the-session) expires.
///
/// Locks with different names are independent. The keys of a lock are
/// [reserved](crate::guides::locks#names-and-keys), so data, an election or a queue
/// can have the same name. A read-write lock or a semaphore with that name does not exclude it.
///
/// **The lock is not re-entrant**, like [`std::sync::Mutex`]. A second acquire blocks until the
/// first guard is released. So two tasks of one process exclude each other as two processes do, and
/// a task that acquires the lock twice deadlocks.
///
/// To protect data, write it through [`LockGuard::store`], or send [`LockGuard::token`] to the
/// system that stores the data, which must reject older tokens. Holding the lock is not enough,
/// because a process can lose the lock without noticing it, for example while it is suspended. The
/// [guide](crate::guides::locks) explains this with examples.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let stock = store.lock("stock");
/// let guard = stock.acquire().await?;
/// guard.store().put("shoes", "41").await?;
/// assert!(stock.try_acquire().await?.is_none());
///
/// guard.release().await?;
/// assert!(stock.try_acquire().await?.is_some());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "Mutex")]
pub struct Lock {
    store: Store,
    name: ObjectName,
}

impl Lock {
    pub(crate) fn new(store: &Store, name: Bytes) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::Lock, name) }
    }

    /// Uses etcd's key layout for locks, `name/lease`, so that etcd clients can share the lock.
    ///
    /// The same name with and without this option refers to two different locks. With this option,
    /// the lock's keys are stored among the ordinary data: typed ranges fail on them, and range
    /// deletes remove them. The lock shares its wait queue with an election that has the same name
    /// and layout. An [`Access`](crate::Access) must allow reading and writing the prefix `name/`.
    #[must_use]
    pub fn etcd_layout(mut self) -> Self {
        self.name.has_etcd_layout = true;
        self
    }

    /// Acquires the lock with a session of its own, and runs `work` while the lock is held.
    ///
    /// If the lock is lost, the future of `work` is dropped, and the loop acquires the lock again.
    /// When `work` returns or panics, the lock is released, and the loop ends with that result. An
    /// error during an outage is the exception: see [`OnFailure`](crate::role::OnFailure). To run
    /// all failed work again, use [`on_failure`](RoleLoop::on_failure). [`RoleLoop`] describes the
    /// options, the closure and the errors.
    ///
    /// The loop returns `Some` with the value of `work`, even if `work` returns within the grace
    /// period of a [stop](RoleLoop::until). The loop returns `None` if it stops while it waits for
    /// the lock, or before `work` returns a value. After a
    /// [resignation](crate::role::RoleHandle::resign), or after `work` has seen that it must stop
    /// because its session was about to expire, the value is discarded, and `work` runs again.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let migrate = store.lock("migration").hold(async |guard| {
    ///     let written = guard.store().put("schema", "7").await?;
    ///     anyhow::Ok(written.header.revision)
    /// });
    /// let revision = migrate.await?;
    /// assert_eq!(revision, store.get("schema").await?.kv.map(|kv| kv.mod_revision()));
    /// # anyhow::Ok(()) }).unwrap();
    /// ```
    pub fn hold<T, E, F>(
        &self,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<Option<T>, E>> + use<T, E, F>, HolderOptions<T>>
    where
        E: From<Error> + Display,
        F: AsyncFn(LockGuard) -> Result<T, E> + Clone,
    {
        let lock = self.clone();
        let options = HolderOptions(PhantomData);
        let role = keep_role(&self.store, "lock", &self.name, options, move |tenure| {
            lock.clone().hold_once(tenure, work.clone())
        });
        let lock = self.clone();
        role.allow_last_run().entering(move || lock.entry_request())
    }

    async fn hold_once<T, E>(
        self,
        mut tenure: Tenure,
        work: impl AsyncFnOnce(LockGuard) -> Result<T, E>,
    ) -> Result<Option<T>, TenureError<E>> {
        let guard = self.acquire_tenure(tenure.call_session()).await?;
        tenure.run_work(&guard, |guard| work(guard)).await.map(Some)
    }

    /// Waits for the lock. The box keeps the code out of the host's crate.
    fn acquire_tenure(&self, session: CallSession) -> BoxFuture<'_, Result<LockGuard>> {
        let context = CallContext::new(self.store.clone()).for_retries();
        Box::pin(async move {
            let request = self.entry_request()?;
            let take_turn = |entered: Entered| request.take_turn(entered.guard, &context);
            request.acquire(session, &context, take_turn).await
        })
    }

    /// Acquires the lock after all earlier callers have released it.
    ///
    /// [`Acquire`] describes the options and the errors. Set a [`timeout`](Acquire::timeout) to
    /// limit the wait.
    #[doc(alias = "lock")]
    pub fn acquire(&self) -> Acquire {
        Acquire::waiting(self.entry_request(), self.contender_query())
    }

    /// Acquires the lock if no other caller holds it or waits for it, and otherwise returns `None`.
    ///
    /// If the member knows that the lock is held, the call confirms that with a linearizable read,
    /// and writes nothing. Otherwise it enters the wait queue with one write, and leaves it again
    /// if another caller was faster. A guard that this process has just dropped does not count.
    ///
    /// [`Acquire`] describes the options and the errors. Without a [`timeout`](Acquire::timeout),
    /// the call fails if the cluster does not respond to a request in time.
    #[doc(alias = "TryLock")]
    pub fn try_acquire(&self) -> Acquire<Option<LockGuard>> {
        Acquire::trying(self.entry_request(), self.contender_query())
    }

    /// Acquires the lock for a lease that the caller renews itself, without a session.
    ///
    /// Use this in a service that acquires locks for remote clients. The caller waits in the same
    /// queue as those with sessions. It holds the lock until the key is deleted or the lease ends.
    /// [`LeasedKey`] has an example.
    ///
    /// A lease has one key for each lock. Another call with the same lease finds that key: it
    /// returns immediately if the lease holds the lock, and otherwise waits at the same position.
    ///
    /// If the call is dropped or times out while it waits, the key is deleted in the background.
    /// Earlier calls with the lease that still wait then fail, but a key that a call has returned
    /// is never deleted. So if the call is dropped during its write and finds that the lease holds
    /// the lock already, the key stays. After a cancelled call that has overlapped with another
    /// one, either repeat it, or delete the key or revoke the lease.
    ///
    /// # Errors
    ///
    /// - [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound) if the lease does not exist.
    /// - [`Lost`](crate::ErrorKind::Lost) if the lease ends or the key is deleted meanwhile, or
    ///   if the key exists without the lease.
    /// - [`is_invalid`](crate::Error::is_invalid) if the name is empty or the lease is 0.
    /// - The errors of [`Put`](crate::kv::Put). If the outcome is unknown, the key may exist:
    ///   repeat the call, or revoke the lease.
    pub fn acquire_with_lease(&self, lease: LeaseId) -> Call<LeasedKey> {
        wait_with_lease(&self.store, &self.name, lease, None)
            .waits_until("the lock was acquired")
            .refuse_zero_timeout(SET_LONGER_TIMEOUT)
    }

    /// Returns the holder and the waiting callers, with the names of their members.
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
        ContenderQuery::new(&self.store, &self.name, Sharing::Permits(1))
    }

    /// Returns the rule of a lock: each caller waits for all earlier entries.
    fn entry_request(&self) -> Result<EntryRequest> {
        Ok(EntryRequest::for_lock(&self.store, self.name.directory()?, Some(1)))
    }
}
