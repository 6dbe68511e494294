//! `LockGuard`, the guard for locks and everything else that is acquired through a wait queue.

use std::fmt;
use std::future::{Future, pending};
use std::mem::DropGuard;

use bytes::Bytes;

use super::release::Release;
use super::role::{ProgressPromise, ProgressReporter};
use super::wait_queue::WaitQueueEntry;
use crate::api::call::{BackgroundTask, CallContext, Notice};
use crate::api::{BacklogTicket, EndCause, Op, Store, TxnResponse, run_unless};
use crate::base::ids::Revision;
use crate::base::lock_record::LockEvent;
use crate::base::time::Instant;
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
/// The guard keeps its session open until it is released, dropped or found to be lost. The lock is
/// lost when the session ends. Dropping the guard releases the lock in the background. If the node
/// or the client closes while the guard is held, the lock stays until its session expires.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let guard = store.lock("stock").acquire().await?;
/// guard.store().put("shoes", "41").await?;
///
/// // After the loss of the lock, the writes of the guard fail.
/// store.delete(guard.key()).await?;
/// let error = guard.store().put("shoes", "40").await.unwrap_err();
/// assert_eq!(error.kind(), quorate::ErrorKind::Lost);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "if unused, the lock is released immediately"]
pub struct LockGuard {
    entry: WaitQueueEntry,
    store: Store,
    /// When the caller received the guard. `None` if the metrics ignore the guard, or have counted
    /// its end.
    granted_at: Option<Instant>,
    owner: EntryOwner,
    /// Tells the backlog of a contended lock how the turn has ended.
    ticket: Option<Box<BacklogTicket>>,
}

/// What releases the entry of a guard.
enum EntryOwner {
    /// Dropping the guard releases the entry.
    Guard {
        /// Deletes the key after the loss of an outer fence, even if the holder hangs.
        cleanup: Option<BackgroundTask>,
    },
    /// A `RoleLoop` has passed the guard to its work, and releases the entry itself.
    Loop {
        /// `None` unless the loop has a timeout for progress.
        progress: Option<ProgressReporter>,
    },
}

impl LockGuard {
    pub(super) fn new(entry: WaitQueueEntry) -> Self {
        let cleanup = entry.outer().map(|outer| {
            let entry = entry.clone();
            outer.release_after_loss(entry.session_ref.clone(), move || entry.leave_again())
        });
        Self {
            store: entry.fenced_store(),
            entry,
            granted_at: None,
            ticket: None,
            owner: EntryOwner::Guard { cleanup },
        }
    }

    /// Prepares the guard to be returned by a direct call. It then keeps its session open, and the
    /// stop of its node waits for it. If this fails, the key is deleted.
    pub(super) async fn for_caller(self) -> Result<Self> {
        // After an outage, the turn can come before the renewal. The caller could then lose the
        // guard during its first steps.
        self.entry.session_ref.wait_for_renewal().await?;
        self.entry.mark_holder();
        self.entry.hold_for_caller()?;
        Ok(self)
    }

    /// Counts the guard in the metrics of locks. `started_at` is the time of the request.
    pub(super) fn count_grant(&mut self, started_at: Instant) {
        self.store.count_lock_event(|| {
            let now = *self.granted_at.insert(self.store.now());
            LockEvent::Granted { waited: now.since(started_at) }
        });
    }

    fn count_end(&mut self) {
        let Some(granted_at) = self.granted_at.take() else { return };
        self.store.count_lock_event(|| LockEvent::Ended {
            held: self.store.now().since(granted_at),
            was_lost: self.is_lost(),
        });
    }

    /// Creates the guard that a `RoleLoop` passes to the user's work closure. Dropping this guard
    /// releases nothing.
    pub(super) fn for_work(entry: WaitQueueEntry) -> Self {
        Self {
            store: entry.fenced_store(),
            entry,
            granted_at: None,
            ticket: None,
            owner: EntryOwner::Loop { progress: None },
        }
    }

    /// Returns a second guard for the same entry, of the kind that [`for_work`](Self::for_work)
    /// creates. Its reports of progress keep `promise`.
    pub(super) fn share(&self, promise: Option<&ProgressPromise>) -> Self {
        let mut guard = Self::for_work(self.entry.clone());
        let progress = promise.map(|promise| promise.reporter().clone());
        guard.owner = EntryOwner::Loop { progress };
        guard
    }

    /// Lets the calls of the guard use the reserve of roles, which no number of jobs can use up.
    pub(super) fn with_role_reserve(mut self) -> Self {
        self.store = self.store.for_role(self.token());
        self
    }

    /// Runs `work`. Fails if the guard is lost before `work` has completed.
    ///
    /// If `work` releases the guard itself, the guard does not count as lost, and `work` runs to
    /// its end. Reporting a loss would make the `RoleLoop` run `work` again.
    ///
    /// If `work` is dropped, the key stays until the latest time that `valid_until` has returned.
    pub(super) async fn run_while_held<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        let mut is_running = DropGuard::new(true, |is_running| {
            if is_running {
                self.entry.on_work_dropped();
            }
        });
        let work = async {
            let output = work.await;
            *is_running = false;
            output
        };
        let is_released = || self.entry.is_released();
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

    pub(super) fn with_ticket(mut self, ticket: Box<BacklogTicket>) -> Self {
        self.ticket = Some(ticket);
        self
    }

    pub(super) fn entry(&self) -> &WaitQueueEntry {
        &self.entry
    }

    /// Returns the fencing token: the revision at which this holder entered the wait queue.
    ///
    /// Later holders have greater tokens. Send the token with each request to an external system.
    /// That system stores the greatest token that it has received, and rejects requests with a
    /// smaller one. `i64::from(token)` converts it for a parameter of SQL.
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
    /// | every write of keys, and `compact` | `get`, `range`, watches, other reads |
    /// | `txn` and `transact`, even if they only read | granting and renewing a lease |
    /// | acquiring a lock, claiming a job, and `revoke` | releasing a guard, closing a session |
    ///
    /// A guard that is acquired through a fenced handle has both fences, and is lost when either
    /// is. After the outer guard is lost, the inner lock comes free within its TTL, even if its
    /// holder hangs. Up to 16 guards can be nested this way. Inner guards, jobs and
    /// [loops](crate::role::RoleLoop#nested-loops) are asked to stop together with this guard.
    ///
    /// If a burst of other calls overloads the node or the client, the calls of this handle have a
    /// [reserve](crate::Config::max_pending_requests).
    ///
    /// A fenced transaction costs a log entry even if it only reads. It fails with
    /// [`is_invalid`](crate::Error::is_invalid) if it is `serializable`. So does a transaction that
    /// lacks the fence of one of its operations.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let guard = store.lock("stock").acquire().await?;
    /// guard.store().put("shoes", "41").await?;
    ///
    /// let orders = guard.store().queue("orders");
    /// guard.release().await?;
    /// let error = orders.enqueue("more shoes").await.unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::Lost);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the time until which the guard is valid if its session is not renewed again.
    ///
    /// The time is computed without I/O, from the clock of this process: see
    /// [`Session::valid_until`](crate::Session::valid_until). That clock can miss the time for
    /// which a machine is suspended or a virtual machine is paused. After the guard is lost, or if
    /// the session [ends on a crash](crate::lease::OpenSession::end_on_crash), the time is never in
    /// the future.
    ///
    /// The key stays at least until the latest time that this call has returned, even if the node
    /// closes, an [outer guard](Self::store) is lost, or a loop drops the work to which it has
    /// passed this guard. But dropping a guard that you have acquired yourself releases it. So move
    /// such a guard into a step that runs on another thread.
    pub fn valid_until(&self) -> std::time::Instant {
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

    /// Returns whether the holder should finish, because it was asked to stop or the guard is lost.
    ///
    /// The work of a [`RoleLoop`](crate::role::RoleLoop) still holds its role during the
    /// [`grace`](crate::role::RoleLoop::grace) period, so it can save its state. Any other guard is
    /// asked to stop when its replica stops, after the roles and tasks have ended. A guard that was
    /// acquired through a [fenced handle](Self::store) also sees the stop of that handle's work.
    ///
    /// The work of a loop is also asked to stop if its session cannot be renewed, when an eighth of
    /// the TTL is left. It can then clean up elsewhere, but its writes to the store will probably
    /// fail.
    pub fn is_stopping(&self) -> bool {
        self.entry.is_asked_to_stop() || self.is_lost()
    }

    /// Waits until the holder [should finish](Self::is_stopping).
    pub fn stopping(&self) -> Notice {
        self.entry.stopping(self.lost())
    }

    /// Reports that the work is not stuck, to a loop with a `progress_timeout`.
    ///
    /// The call is cheap and needs no I/O. It has no effect without that
    /// [option](crate::role::RoleLoop#method.progress_timeout), or after the work has ended.
    pub fn report_progress(&self) {
        if let EntryOwner::Loop { progress: Some(progress) } = &self.owner {
            progress.report();
        }
    }

    /// Releases the lock, optionally together with the last writes of the holder: see [`Release`].
    #[doc(alias = "Unlock")]
    pub fn release(self) -> Release {
        Release::new(self)
    }

    /// See [`release`](Self::release).
    pub(super) async fn leave(mut self, context: &CallContext) -> Result<bool> {
        self.count_end();
        let leave = self.entry.leave(EndCause::Released, context);
        let _cleanup = match &mut self.owner {
            EntryOwner::Guard { cleanup } => cleanup.take(),
            EntryOwner::Loop { .. } => None,
        };
        let ticket = self.ticket.take();
        // Drop the guard now. After a failed request, dropping it would start a second deletion.
        drop(self);
        let result = leave.await;
        if let Some(ticket) = ticket {
            ticket.on_released();
        }
        result
    }

    /// See [`Release::then`].
    pub(super) async fn leave_with(
        mut self,
        ops: Vec<Op>,
        context: &CallContext,
    ) -> Result<TxnResponse> {
        self.count_end();
        let result = self.entry.leave_with(&self.store, ops, context).await;
        if let Some(ticket) = self.ticket.take() {
            ticket.on_released();
        }
        result
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("entry", &self.entry).finish_non_exhaustive()
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.count_end();
        if matches!(self.owner, EntryOwner::Guard { .. }) {
            self.entry.leave_in_background();
        }
    }
}
