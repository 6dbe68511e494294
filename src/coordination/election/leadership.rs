//! The leadership of an elected candidate.

use std::ops::Deref;
use std::sync::Arc;

use crate::api::call::{Call, Notice};
use crate::api::response::PutResponse;
use crate::api::retry::LoopMonitor;
use crate::api::{
    EndCause, EntryRole, IntoBytes, RegisteredLeadership, Session, StopCause, register_leadership,
    run_unless,
};
use crate::coordination::guard::LockGuard;
use crate::coordination::wait_queue::WaitQueue;
use crate::error::{Error, ErrorKind};

/// The leadership of an elected candidate.
///
/// Returned by [`Election::campaign`](crate::election::Election::campaign).
///
/// A leadership has the methods of a [`LockGuard`], with the same guarantees and limits: no other
/// candidate leads before [`valid_until`](LockGuard::valid_until), and only
/// [`store`](LockGuard::store) and the [`token`](LockGuard::token) protect data from two leaders.
/// Dropping it resigns in the background.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let leadership = store.election("cron").campaign("node 3").await?;
/// leadership.store().put("last-job", "backup").await?;
///
/// leadership.resign().await?;
/// let error = leadership.store().put("last-job", "report").await.unwrap_err();
/// assert_eq!(error.kind(), quorate::ErrorKind::Lost);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "if unused, the leadership is resigned immediately"]
pub struct Leadership {
    pub(super) guard: LockGuard,
    session: Session,
    queue: WaitQueue,
    priority: u32,
    _registration: RegisteredLeadership,
}

impl Leadership {
    pub(super) fn new(guard: LockGuard, queue: WaitQueue, priority: u32) -> Self {
        let session = Session::of_fence(guard.entry());
        let registration = register_leadership(queue.directory.clone(), Arc::clone(guard.entry()));
        Self {
            guard: guard.with_role_reserve(),
            session,
            queue,
            priority,
            _registration: registration,
        }
    }

    /// Returns the session of this candidate.
    ///
    /// Use it for locks, claims and keys that the leader needs. They are lost together with the
    /// leadership when the session ends. A clone of this handle does not keep the session open.
    /// A guard or a job does, even after the leadership has ended.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let leadership = store.election("cron").campaign("node 3").await?;
    /// let guard = store.lock("report").acquire().session(leadership.session()).await?;
    ///
    /// // The lock ends together with the session of the leader.
    /// leadership.session().clone().close().await?;
    /// assert!(guard.is_lost());
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Changes the value of this leader without a new election.
    ///
    /// If the call is dropped after it was polled, the value may still change.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost) if the candidate no longer leads. The value is then
    /// unchanged. Otherwise the errors of [`Put`](crate::kv::Put).
    pub fn proclaim(&self, value: impl IntoBytes) -> Call<PutResponse> {
        let entry = self.guard.entry().clone();
        let put = self.store().put(entry.key.clone(), value).lease(entry.session_ref.lease());
        Call::new(&self.queue.store, async move |context| {
            match context.run(put).await {
                // A lease that has expired ends the leadership, even if its keys still exist.
                Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                    entry.mark_gone();
                    Err(entry.lost_error())
                }
                result => result,
            }
        })
    }

    /// Gives up the leadership, and returns whether the candidate was still the leader.
    ///
    /// Unlike the release of a lock, the call cannot commit a final write.
    ///
    /// The leadership is lost as soon as the call starts, even if it fails. After a successful
    /// call, further ones have no effect and return `false`. If the work of
    /// [`lead`](super::Election::lead) then returns `Ok`, its loop ends, unless the work was asked
    /// to stop. To campaign again, use [`RoleHandle::resign`](crate::role::RoleHandle::resign).
    ///
    /// # Errors
    ///
    /// The errors of [`Put`](crate::kv::Put) that do not concern keys. After an error, or if a
    /// pending call is dropped, the candidate resigns in the background.
    pub fn resign(&self) -> Call<bool> {
        let entry = self.guard.entry().clone();
        Call::new(&self.queue.store, async move |context| {
            entry.leave(EndCause::Resigned, &context).await
        })
    }

    /// Waits until the next candidate has a higher priority, or the leadership is lost.
    ///
    /// A priority counts after its [delay](super::Election::preempt_delay). The work of
    /// [`lead`](super::Election::lead) is then [stopping](LockGuard::is_stopping), so it runs again
    /// in a later term even if it returns `Ok`.
    pub fn outranked(&self) -> Notice {
        let entry = self.guard.entry().clone();
        let priority = self.priority;
        Notice::new(&self.queue.store, async move {
            let label = format!("leader {}", entry.key.escape_ascii());
            let mut retry = LoopMonitor::new(&entry.fenced_store(), label).retry();
            let outranked = async {
                while let Err(error) = entry.wait_turn(EntryRole::Leader(priority)).await {
                    retry.pause_after(error).await?;
                }
                Ok::<_, Error>(())
            };
            // Complete after an error that ends loops too. The leader could no longer detect a
            // candidate with a higher priority, so it must stop.
            let _ = run_unless(entry.lost(), outranked).await;
            if let Some(stop) = entry.stop_signal().filter(|_| !entry.is_lost()) {
                stop.raise(StopCause::Outranked);
            }
        })
    }
}

impl Deref for Leadership {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}
