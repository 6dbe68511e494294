//! Running work while a candidate leads.

use std::future::{Future, pending};
use std::marker::PhantomData;
use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::{Election, Leadership};
use crate::api::call::{BackgroundTask, CallContext};
use crate::api::retry::pause;
use crate::api::{IntoBytes, SessionRef};
use crate::coordination::guard::LockGuard;
use crate::coordination::role::{
    DEFAULT_GRACE, HolderOptions, RoleLoop, StopCause, Tenure, TenureError, WorkError, keep_role,
    run_unless,
};
use crate::coordination::wait_queue::WaitQueue;
use crate::error::{Error, ErrorKind, Result};

impl Election {
    /// Campaigns with `value`, and runs `work` whenever this candidate leads.
    ///
    /// If the leadership is lost, the future of `work` is dropped, and the candidate campaigns
    /// again. If the leader is [outranked](Leadership::outranked), `work` is asked to
    /// [stop](crate::lock::LockGuard::is_stopping), and can finish within the
    /// [`grace`](RoleLoop::grace) period. The candidate then resigns, and campaigns again.
    ///
    /// If `work` returns an error or panics, the candidate resigns, logs a warning, pauses and
    /// campaigns again, unless you set [`end_on_failure`](RoleLoop::end_on_failure). If `work`
    /// returns `Ok` without being asked to stop, the candidate resigns, and the loop ends.
    /// [`RoleLoop`] describes the options, the closure and the errors.
    ///
    /// `work` must be able to continue what an earlier leader has begun. Write shared data through
    /// [`store`](crate::lock::LockGuard::store).
    ///
    /// ```no_run
    /// struct Service {
    ///     store: quorate::Store,
    ///     name: String,
    /// }
    ///
    /// impl Service {
    ///     async fn run(&self) -> anyhow::Result<()> {
    ///         let lead = self.store.election("import").lead(&self.name, async |leadership| {
    ///             leadership.store().put("imported-by", &self.name).await?;
    ///             anyhow::Ok(())
    ///         });
    ///         lead.await
    ///     }
    /// }
    ///
    /// # fn example(service: Service) {
    /// tokio::spawn(async move { service.run().await });
    /// # }
    /// ```
    #[doc(alias("RunOrDie", "OnStartedLeading", "Campaign"))]
    pub fn lead<E, K, V, F>(
        &self,
        value: V,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<(), E>> + use<E, K, V, F>, HolderOptions>
    where
        E: WorkError<K>,
        V: IntoBytes,
        F: AsyncFn(Leadership) -> Result<(), E> + Clone,
    {
        let election = self.clone();
        let value = value.into_bytes();
        let role = keep_role(
            &self.store,
            "election",
            &self.name,
            HolderOptions(PhantomData),
            move |tenure| election.clone().lead_once(value.clone(), tenure, work.clone()),
        );
        role.retry_on_failure()
    }

    async fn lead_once<E>(
        self,
        value: Bytes,
        tenure: Tenure,
        work: impl AsyncFnOnce(Leadership) -> Result<(), E>,
    ) -> Result<(), TenureError<E>> {
        let (queue, session) = self.prepare(&tenure.session)?;
        let mut guard = self.win_tenure(&queue, &session, value).await?;
        guard.set_stop(&tenure.stop);
        let leadership = Leadership::new(guard, queue.clone(), self.priority);
        let _task = leadership.stop_when_outranked();
        tenure
            .run_work(&leadership, |guard| work(Leadership::new(guard, queue, self.priority)))
            .await
    }

    /// Waits until this candidate leads. The box keeps the code out of the host's crate.
    fn win_tenure<'a>(
        &'a self,
        queue: &'a WaitQueue,
        session_ref: &'a SessionRef,
        value: Bytes,
    ) -> BoxFuture<'a, Result<LockGuard>> {
        let context = CallContext::new(self.store.clone()).for_retries();
        async move { self.win(queue, session_ref, value, &context).await }.boxed()
    }
}

impl Leadership {
    /// Runs `work` while this candidate leads, then resigns.
    ///
    /// To campaign again after a loss, use [`Election::lead`] instead.
    ///
    /// If the leadership is lost, the future of `work` is dropped and `run` returns immediately.
    /// Any remaining key is deleted in the background. If the leader is
    /// [outranked](Self::outranked), `work` is asked to
    /// [stop](crate::lock::LockGuard::is_stopping), and its future is dropped if it has not
    /// completed after 5 s. It is also asked to stop shortly before its session expires.
    ///
    /// A future can only be dropped at an `await`, so the code up to the next `await` still runs,
    /// even if another candidate leads by then. Therefore write shared data through
    /// [`store`](crate::lock::LockGuard::store).
    ///
    /// If the future of `run` is dropped, the leader resigns in the background. Dropped work keeps
    /// the leadership until the latest time that `valid_until` has returned to it.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost) if the future of `work` was dropped, or if the leadership
    /// was lost by the time `work` completed. The result of `work` is then discarded, even if it is
    /// an error that the loss caused.
    ///
    /// If the leadership was lost because the node has ended, the error is
    /// [`Closed`](ErrorKind::Closed) or [`Halted`](ErrorKind::Halted) instead.
    ///
    /// ```no_run
    /// # async fn example(leadership: quorate::election::Leadership) -> quorate::Result<()> {
    /// let done = leadership
    ///     .run(async |lead| lead.store().put("last-job", "backup").await)
    ///     .await?;
    /// println!("written at revision {}", done?.header.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<T>(mut self, work: impl AsyncFnOnce(&Self) -> T) -> Result<T> {
        let stop = self.guard.stop_signal();
        let _task = self.stop_when_outranked();
        let _warning = stop.before_expiry(&self.queue.store, self.session.session_ref());
        let overdue = async {
            // In the work of `lead`, the loop has its own grace period.
            if self.guard.is_owned_by_loop() {
                pending::<()>().await;
            }
            stop.grace_started().await;
            pause(&self.queue.store, DEFAULT_GRACE).await?;
            Err(Error::new(ErrorKind::Lost, stop.cause().map_or("", StopCause::describe)))
        };
        let ended = run_unless(overdue, self.guard.run_while_held(work(&self))).await;
        let is_overdue = ended.is_err();
        let (Ok(output) | Err(output)) = ended;
        if is_overdue || !self.is_lost() {
            // If this fails, the node deletes the key in the background.
            let _ = self.resign().await;
        }
        output
    }

    /// Like [`run`](Self::run), but blocks and runs `work` on this thread.
    ///
    /// A thread cannot be stopped from outside. So `work` must check
    /// [`is_stopping`](crate::lock::LockGuard::is_stopping) before each step.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost) if the leadership was lost before `work` ended. Another
    /// leader may then have done the same work, except for writes through the fenced store.
    pub fn run_blocking<T>(self, work: impl FnOnce(&Self) -> T) -> Result<T> {
        let store = self.queue.store.clone();
        let run = pin!(self.run(async |lead: &Self| work(lead)));
        store.block_until_done(run)
    }

    /// Asks the work of this guard to stop when a candidate with a higher priority is ready.
    ///
    /// The check runs in the background, because the work may block the task of the caller.
    fn stop_when_outranked(&self) -> BackgroundTask {
        BackgroundTask::spawn(&self.queue.store, self.outranked())
    }
}
