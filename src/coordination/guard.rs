//! `LockGuard`, the guard for locks and everything else that is acquired through a wait queue.

use std::fmt;
use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::role::{ProgressPromise, ProgressReporter, StopSignal, run_unless};
use super::wait_queue::{WaitQueueEntry, leave};
use crate::api::call::{Call, CallContext, Notice};
use crate::api::{KeyAge, KeyDeletion, SessionRef, Store};
use crate::base::ids::Revision;
use crate::error::Result;

/// The ownership of a [`Lock`](crate::lock::Lock), of an [`RwLock`](crate::lock::RwLock), or of a
/// permit of a [`Semaphore`](crate::lock::Semaphore).
///
/// A [`Leadership`](crate::election::Leadership), a [`BarrierGuard`](crate::barrier::BarrierGuard),
/// a [`Job`](crate::queue::Job) and a [`Shard`](crate::shards::Shard) offer the same checks.
///
/// No conflicting holder exists before [`valid_until`](Self::valid_until). That time advances while
/// the session is renewed. Check it, or [`is_lost`](Self::is_lost), before every step that requires
/// the lock.
///
/// There is one exception: another client can take the lock away, by revoking the lease or deleting
/// the key. Then only [`store`](Self::store) and the [`token`](Self::token) protect the data.
///
/// The guard does not borrow the session and can outlive it. The lock is lost when the session
/// ends. Dropping the guard releases the lock in the background.
///
/// ```no_run
/// # async fn example(store: quorate::Store, session: quorate::Session) -> quorate::Result<()> {
/// let guard = store.lock("stock").acquire(&session).await?;
/// while !guard.is_lost() {
///     guard.store().put("shoes", "41").await?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "if unused, the lock is released immediately"]
pub struct LockGuard {
    entry: Arc<WaitQueueEntry>,
    store: Store,
    /// The signal that asks the holder to finish. `None` if nothing supervises the holder's work.
    stop: Option<StopSignal>,
    /// Whether a `RoleLoop` has passed this guard to the user's work closure. The `RoleLoop` then
    /// owns the entry, and dropping this guard releases nothing.
    is_of_work: bool,
    /// `None` unless the loop of the work has a timeout for progress.
    progress: Option<ProgressReporter>,
}

impl LockGuard {
    pub(super) fn new(entry: WaitQueueEntry) -> Self {
        Self {
            store: entry.fenced_store(),
            entry: Arc::new(entry),
            stop: None,
            is_of_work: false,
            progress: None,
        }
    }

    /// Creates a guard for a key that the caller has just created.
    ///
    /// If the guard cannot be created, deletes the key.
    pub(super) fn created(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        revision: Revision,
    ) -> Result<Self> {
        let lease = session_ref.lease();
        let age = KeyAge::CreatedAt(revision);
        match WaitQueueEntry::new(store, session_ref, key.clone(), revision) {
            Ok(entry) => Ok(Self::new(entry)),
            Err(error) => {
                KeyDeletion::new(store, key, lease, age).run_in_background();
                Err(error)
            }
        }
    }

    /// Creates the guard that a `RoleLoop` passes to the user's work closure. Dropping this guard
    /// releases nothing.
    pub(super) fn for_work(entry: Arc<WaitQueueEntry>, stop: &StopSignal) -> Self {
        Self {
            store: entry.fenced_store(),
            entry,
            stop: Some(stop.clone()),
            is_of_work: true,
            progress: None,
        }
    }

    /// Returns a second guard for the same entry, of the kind that [`for_work`](Self::for_work)
    /// creates. Its reports of progress keep `promise`.
    pub(super) fn share(&self, stop: &StopSignal, promise: Option<&ProgressPromise>) -> Self {
        let mut guard = Self::for_work(Arc::clone(&self.entry), stop);
        guard.progress = promise.map(|promise| promise.reporter().clone());
        guard
    }

    /// Returns the signal that [`is_stopping`](Self::is_stopping) shows, and creates it if needed.
    pub(super) fn stop_signal(&mut self) -> StopSignal {
        self.stop.get_or_insert_default().clone()
    }

    /// Returns the signal that [`is_stopping`](Self::is_stopping) shows, if the guard has one.
    pub(super) fn stop(&self) -> Option<&StopSignal> {
        self.stop.as_ref()
    }

    pub(super) fn set_stop(&mut self, stop: &StopSignal) {
        self.stop = Some(stop.clone());
    }

    /// Runs `work`. Fails if the guard is lost before `work` has completed.
    ///
    /// If `work` releases the guard itself, the guard does not count as lost, and `work` runs to
    /// its end. Reporting a loss would make the `RoleLoop` run `work` again.
    pub(super) async fn run_while_held<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let is_released = || self.entry.is_released_by_work();
        let lost = async {
            self.lost().await;
            if is_released() {
                pending::<()>().await;
            }
        };
        match run_unless(lost, work).await {
            Ok(output) if is_released() || !self.is_lost() => Ok(output),
            _ => Err(self.entry.lost_error()),
        }
    }

    /// Returns whether this guard was created by [`for_work`](Self::for_work), for a `RoleLoop`.
    pub(super) fn is_of_work(&self) -> bool {
        self.is_of_work
    }

    pub(super) fn entry(&self) -> &Arc<WaitQueueEntry> {
        &self.entry
    }

    /// Returns the fencing token: the revision at which this holder entered the wait queue.
    ///
    /// Later holders have greater tokens. Send the token with each request to an external system.
    /// That system stores the greatest token that it has received, and rejects requests with a
    /// smaller one.
    #[doc(alias = "fencing token")]
    pub fn token(&self) -> Revision {
        self.entry.token()
    }

    /// Returns the key of this holder in the wait queue, without the prefix of the store handle.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// Returns a *fenced* handle, whose writes commit only while the lock is held.
    ///
    /// The cluster checks the fence when it applies a write. So if a process loses the lock while
    /// it is suspended, its write changes nothing and fails with
    /// [`Lost`](crate::ErrorKind::Lost). A transaction then runs neither branch.
    ///
    /// The handle has the scope and the access of the handle through which the lock was created.
    /// Its clones have the fence too, and so do its scoped and typed handles, queues and locks.
    /// They do not keep the lock: after the guard is dropped, their writes fail.
    ///
    /// | fenced | not fenced |
    /// |---|---|
    /// | every write of keys or attributes, and `compact` | `get`, `range`, watches, other reads |
    /// | `txn` and `transact`, even if they only read | granting and renewing a lease |
    /// | acquiring a lock, claiming a job, and `revoke` | releasing a guard, closing a session |
    ///
    /// A guard that is acquired through a fenced handle has both fences, and is lost when either
    /// is. Up to 16 guards can be nested this way.
    ///
    /// A fenced transaction costs a log entry even if it only reads. It fails with
    /// [`is_invalid`](crate::Error::is_invalid) if it is `serializable`. So does a transaction that
    /// lacks the fence of one of its operations.
    ///
    /// ```no_run
    /// # async fn example(guard: quorate::lock::LockGuard) -> quorate::Result<()> {
    /// guard.store().put("shoes", "41").await?;
    ///
    /// let orders = guard.store().queue("orders");
    /// guard.release().await?;
    /// let error = orders.enqueue("more shoes").await.unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::Lost);
    /// # Ok(())
    /// # }
    /// ```
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the time until which the guard is valid if its session is not renewed again.
    ///
    /// The time is computed without I/O, from the clock of this process: see
    /// [`Session::valid_until`](crate::Session::valid_until). After the guard is lost, or if the
    /// session [ends on a crash](crate::lease::OpenSession::end_on_crash), the time is never in the
    /// future.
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
    /// The guard is lost in these cases:
    ///
    /// - The deadline of the session passes.
    /// - The node or the client learns that the lease or the key is gone.
    /// - The guard is released.
    /// - The node ends.
    pub fn lost(&self) -> Notice {
        self.entry.lost()
    }

    /// Returns whether the holder should finish, because its loop has asked it to stop or the guard
    /// is lost.
    ///
    /// Only the work of a [`RoleLoop`](crate::role::RoleLoop) or of
    /// [`Leadership::run`](crate::election::Leadership::run) is asked to stop. The work still holds
    /// its role during the [`grace`](crate::role::RoleLoop::grace) period, so it can save its
    /// state.
    ///
    /// The work is also asked to stop if its session cannot be renewed, when an eighth of the TTL
    /// is left. It can then clean up elsewhere, but its writes to the store will probably fail.
    pub fn is_stopping(&self) -> bool {
        self.stop.as_ref().is_some_and(StopSignal::is_raised) || self.is_lost()
    }

    /// Waits until the holder [should finish](Self::is_stopping).
    pub fn stopping(&self) -> Notice {
        let stop = self.stop.clone().unwrap_or_default();
        let lost = self.lost();
        Notice::new(&self.store, async move { run_unless(stop.raised(), lost).await.unwrap_or(()) })
    }

    /// Reports that the work is not stuck, to a loop with a `progress_timeout`.
    ///
    /// The call is cheap and needs no I/O. It has no effect without that
    /// [option](crate::role::RoleLoop#method.progress_timeout), or after the work has ended.
    pub fn report_progress(&self) {
        if let Some(progress) = &self.progress {
            progress.report();
        }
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
    #[doc(alias = "Unlock")]
    pub fn release(self) -> Call<bool> {
        let store = self.entry.store.clone();
        Call::new(&store, async move |context| self.leave(&context).await)
    }

    /// See [`release`](Self::release).
    pub(super) async fn leave(self, context: &CallContext) -> Result<bool> {
        if self.is_of_work() {
            self.entry.mark_released_by_work();
        }
        leave(Arc::clone(&self.entry), Some(self), context).await
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("entry", &self.entry).finish_non_exhaustive()
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !self.is_of_work {
            self.entry.leave_in_background();
        }
    }
}
