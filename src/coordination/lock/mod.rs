//! Locks: one holder at a time, in the order of the requests.

#[cfg(test)]
mod tests;

use std::future::Future;
use std::marker::PhantomData;

use bytes::Bytes;

use super::guard::LockGuard;
use super::role::{HolderOptions, RoleLoop, Tenure, TenureError, WorkError, keep_role};
use super::wait_queue::{
    ContenderQuery, Contenders, LeasedKey, LockRule, Sharing, wait_with_lease,
};
use crate::api::call::Call;
use crate::api::{ReservedKind, Session, Store};
use crate::base::ids::LeaseId;
use crate::coordination::name::ObjectName;
use crate::error::Result;

/// A distributed lock that has one holder at a time.
///
/// Created by [`Store::lock`](crate::Store::lock). A `Lock` is cheap to clone, and does not hold
/// the lock itself.
///
/// A caller [acquires](Self::acquire) the lock with a [session](crate::Session). It waits until all
/// earlier callers, on any member, have released the lock, and then receives a [`LockGuard`].
///
/// Locks with different names are independent. The keys of a lock are
/// [reserved](crate::guides::coordination_rules#names-and-keys), so data, an election or a queue
/// can have the same name.
///
/// **The lock is not re-entrant**, like [`std::sync::Mutex`]. A second acquire with the same
/// session blocks until the first guard is released. So two tasks of one process exclude each other
/// as two processes do, and a task that acquires the lock twice deadlocks.
///
/// To protect data, write it through [`LockGuard::store`], or send [`LockGuard::token`] to the
/// system that stores the data, which must reject older tokens. Holding the lock is not enough,
/// because a process can lose the lock without noticing it, for example while it is suspended. The
/// [guide](crate::guides::locks_and_elections) explains this with examples.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use std::time::Duration;
///
/// let session = store.session(Duration::from_secs(10)).await?;
/// let guard = store.lock("stock").acquire(&session).await?;
/// guard.store().put("shoes", "41").await?;
/// guard.release().await?;
/// # Ok(())
/// # }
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
    /// When `work` returns or panics, the lock is released, and the loop ends with that result. To
    /// run failed work again, use [`retry_on_failure`](RoleLoop::retry_on_failure). [`RoleLoop`]
    /// describes the options, the closure and the errors.
    ///
    /// The loop returns `Some` with the value of `work`, even if `work` returns within the grace
    /// period of a [stop](RoleLoop::until). The loop returns `None` if it stops while it waits for
    /// the lock, or before `work` returns a value. After a
    /// [resignation](crate::role::RoleHandle::resign), or after `work` was asked to stop because
    /// its session was about to expire, the value is discarded, and `work` runs again.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> anyhow::Result<()> {
    /// let migrate = store.lock("migration").hold(async |guard| {
    ///     let written = guard.store().put("schema", "7").await?;
    ///     anyhow::Ok(written.header.revision)
    /// });
    /// if let Some(revision) = migrate.await? {
    ///     println!("migrated at revision {revision}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn hold<T, E, K, F>(
        &self,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<Option<T>, E>> + use<T, E, K, F>, HolderOptions<T>>
    where
        E: WorkError<K>,
        F: AsyncFn(LockGuard) -> Result<T, E> + Clone,
    {
        let lock = self.clone();
        keep_role(&self.store, "lock", &self.name, HolderOptions(PhantomData), move |tenure| {
            lock.clone().hold_once(tenure, work.clone())
        })
    }

    async fn hold_once<T, E>(
        self,
        tenure: Tenure,
        work: impl AsyncFnOnce(LockGuard) -> Result<T, E>,
    ) -> Result<Option<T>, TenureError<E>> {
        let guard = self.acquire(&tenure.session).await?;
        tenure.run_work(&guard, |guard| work(guard)).await.map(Some)
    }

    /// Acquires the lock after all earlier callers have released it.
    ///
    /// The caller enters the wait queue when the call is first polled. That costs one write. No
    /// further write is needed to become the holder. If the call is dropped or times out, the
    /// caller leaves the wait queue in the background, even if its turn has come. To keep the
    /// position in a loop with `select!`, create the call before the loop and poll it by `&mut`.
    ///
    /// # Errors
    ///
    /// - [`Lost`](crate::ErrorKind::Lost) if the session ends, or if another client deletes the
    ///   key of the caller in the wait queue.
    /// - [`Timeout`](crate::ErrorKind::Timeout) after a [`timeout`](Call::timeout).
    /// - [`is_invalid`](crate::Error::is_invalid) if the name is empty, or if the session belongs
    ///   to another node or scope.
    /// - The errors of [`Put`](crate::kv::Put) that do not concern keys.
    ///
    /// The lock is not held after an error.
    #[doc(alias = "lock")]
    pub fn acquire(&self, session: &Session) -> Call<LockGuard> {
        LockRule::acquire(self.rule(), session, self.contender_query())
    }

    /// Acquires the lock if no other caller holds it or waits for it, and otherwise returns `None`.
    ///
    /// The call first reads the wait queue, with a linearizable read, and enters it with one write
    /// if the lock is free. So a failed attempt usually blocks no other caller. If another caller
    /// enters the queue between the read and the write, this caller leaves it again. It also leaves
    /// the queue if the call is dropped.
    ///
    /// # Errors
    ///
    /// The errors of [`acquire`](Self::acquire). Set a [`timeout`](Call::timeout) to limit how long
    /// the call may take if the cluster does not respond.
    #[doc(alias = "TryLock")]
    pub fn try_acquire(&self, session: &Session) -> Call<Option<LockGuard>> {
        LockRule::try_acquire(self.rule(), session)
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
        wait_with_lease(&self.store, &self.name, lease, None).waits_until("the lock was acquired")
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
    fn rule(&self) -> Result<LockRule> {
        Ok(LockRule::new(&self.store, self.name.directory()?))
    }
}
