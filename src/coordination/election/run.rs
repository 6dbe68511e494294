//! Running work while a candidate leads.

use std::fmt::Display;
use std::future::Future;
use std::marker::PhantomData;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Election, Leadership};
use crate::api::call::{BackgroundTask, CallContext};
use crate::api::{IntoBytes, StopSource};
use crate::coordination::call_session::CallSession;
use crate::coordination::guard::LockGuard;
use crate::coordination::role::{HolderOptions, RoleLoop, Tenure, TenureError, keep_role};
use crate::coordination::wait_queue::EntryRequest;
use crate::error::{Error, Result};

impl Election {
    /// Campaigns with `value`, and runs `work` whenever this candidate leads.
    ///
    /// If the leadership is lost, the future of `work` is dropped, and the candidate campaigns
    /// again. If the leader is [outranked](Leadership::outranked), `work` is asked to
    /// [stop](crate::lock::LockGuard::is_stopping), and can finish within the
    /// [`grace`](RoleLoop::grace) period. The candidate then resigns, and campaigns again.
    ///
    /// If `work` returns an error or panics, the candidate resigns, logs a warning, pauses and
    /// campaigns again, unless you change [`on_failure`](RoleLoop::on_failure). If `work` returns
    /// `Ok` without being asked to stop, the candidate resigns, and the loop ends. [`RoleLoop`]
    /// describes the options, the closure and the errors.
    ///
    /// `work` must be able to continue what an earlier leader has begun. Write shared data through
    /// [`store`](crate::lock::LockGuard::store).
    ///
    /// ```
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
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
    /// let service = Service { store: store.clone(), name: "node 3".into() };
    /// tokio::spawn(async move { service.run().await }).await??;
    /// assert_eq!(store.get("imported-by").await?.kv.unwrap().value(), b"node 3");
    /// # anyhow::Ok(()) }).unwrap();
    /// ```
    #[doc(alias("RunOrDie", "OnStartedLeading", "Campaign"))]
    pub fn lead<E, V, F>(
        &self,
        value: V,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<(), E>> + use<E, V, F>, HolderOptions>
    where
        E: From<Error> + Display,
        V: IntoBytes,
        F: AsyncFn(Leadership) -> Result<(), E> + Clone,
    {
        let election = self.clone();
        let value = value.into_bytes();
        let first_entry = {
            let election = self.clone();
            let value = value.clone();
            move || election.first_entry(value.clone())
        };
        let role = keep_role(
            &self.store,
            "election",
            &self.name,
            HolderOptions(PhantomData),
            move |tenure| election.clone().lead_once(value.clone(), tenure, work.clone()),
        );
        role.retry_by_default().entering(first_entry)
    }

    async fn lead_once<E>(
        self,
        value: Bytes,
        mut tenure: Tenure,
        work: impl AsyncFnOnce(Leadership) -> Result<(), E>,
    ) -> Result<(), TenureError<E>> {
        let first = self.first_entry(value)?;
        let guard = self.win_tenure(&first, tenure.call_session()).await?;
        let queue = first.queue;
        guard.entry().set_stop(StopSource::Loop(tenure.stop.clone()));
        let leadership = Leadership::new(guard, queue.clone(), self.priority);
        // This check asks the work to stop. It runs in the background, because the work may block
        // the task of the loop.
        let _task = BackgroundTask::spawn(&queue.store, leadership.outranked());
        tenure
            .run_work(&leadership, |guard| work(Leadership::new(guard, queue, self.priority)))
            .await
    }

    /// Waits until this candidate leads. The box keeps the code out of the host's crate.
    pub(super) fn win_tenure<'a>(
        &'a self,
        first: &'a EntryRequest,
        session: CallSession,
    ) -> BoxFuture<'a, Result<LockGuard>> {
        let context = CallContext::new(self.store.clone()).for_retries();
        Box::pin(async move {
            first.acquire(session, &context, |entered| self.win(entered, &context)).await
        })
    }
}
