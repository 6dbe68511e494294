//! The worker: a role that claims jobs, runs the work, and reports its results.

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, future};
use tracing::Instrument;

use super::Queue;
use super::blocking::WorkThreads;
use super::claim::{ClaimOptions, Consumer, WorkerLink, claim_options};
use super::failure_log::FailureLog;
use super::job::{HeldClaim, Job, panic_reason};
use super::registration::register;
use crate::api::call::CallContext;
use crate::api::retry::Retry;
use crate::api::{SessionRef, run_fenced};
use crate::base::sync::Mutex;
use crate::coordination::role::{RoleLoop, Tenure, keep_role, run_unless};
use crate::error::{Error, Result};
use crate::state_machine::queue::JobChange;

/// The maximum number of jobs that a worker runs at a time. Each idle slot keeps one request
/// pending while it waits for a job. With this maximum, a client still has room for its other
/// pending calls and its watchers.
const MAX_CONCURRENCY: usize = 4_096;

impl<T: ?Sized + Send + Sync> Queue<T> {
    /// Claims one job after the other, and runs `work` for each one.
    ///
    /// If `work` returns `Ok`, the job is done. If it returns an error or panics, the job has
    /// [failed](Job::fail). The work can also end the claim itself, for example to
    /// [commit a result with the ack](super::Ack::then). If the claim is lost, because its time
    /// limit has passed or the job was cancelled, the future of `work` is dropped.
    ///
    /// The worker is a [`RoleLoop`]: it keeps a session open, outlasts every outage, and runs
    /// [`until`](RoleLoop::until) it is stopped. It then claims no further job. Running jobs can
    /// finish within the [`grace`](RoleLoop::grace) period, and the others are released without an
    /// attempt. So are all its jobs if the worker is dropped.
    ///
    /// Each job runs a clone of `work`. All jobs run in the task of the worker, which needs no
    /// async runtime. So work that blocks its thread holds up the other jobs of this worker while
    /// their time limits run, and cannot be dropped: use [`work_blocking`](Self::work_blocking).
    ///
    /// Each attempt runs in the `tracing` span `job`, at the level `info`, with the fields `queue`,
    /// `id` and `attempt`. The worker logs one failed attempt a minute, and counts the others.
    ///
    /// The error type of `work` is any error, such as `anyhow::Error`, or a `String`. The job
    /// keeps its `{:#}` text. The compiler cannot infer the type from `?` alone: end the closure
    /// with `anyhow::Ok(())`.
    ///
    /// # Errors
    ///
    /// No result of `work` ends the worker. It ends with the errors of [`RoleLoop`], and with
    /// [`is_permission_denied`](Error::is_permission_denied) if it may not use the queue.
    ///
    /// ```no_run
    /// # async fn send(address: &str) -> anyhow::Result<()> { Ok(()) }
    /// # async fn example(
    /// #     store: quorate::Store, shutdown: tokio::sync::oneshot::Receiver<()>,
    /// # ) -> quorate::Result<()> {
    /// use std::time::Duration;
    ///
    /// let worker = store.queue("mail").work(async |job| send(job.value_str()?).await);
    /// worker.concurrency(8).time_limit(Duration::from_secs(30)).until(shutdown).await
    /// # }
    /// ```
    pub fn work<F, E>(
        &self,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<T, F, E>, WorkerOptions>
    where
        F: AsyncFnOnce(Job<T>) -> Result<(), E> + Clone,
        E: Display,
    {
        self.worker(None, move |_| work.clone())
    }

    /// Creates a worker. `work_of_slot` returns the work for the slot with a given number.
    pub(super) fn worker<S, F, E>(
        &self,
        threads: Option<Arc<WorkThreads>>,
        work_of_slot: S,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<T, S, F, E>, WorkerOptions>
    where
        S: Fn(usize) -> F + Clone,
        F: AsyncFnOnce(Job<T>) -> Result<(), E> + Clone,
        E: Display,
    {
        let queue = self.clone();
        let options = WorkerOptions::default();
        let log = Arc::new(FailureLog::new(self.name.clone()));
        keep_role(&self.store, "worker", &self.name, options.clone(), move |tenure| {
            let worker = Worker {
                context: CallContext::new(queue.store.clone()),
                link: WorkerLink { stop: tenure.stop.clone(), failure_log: Arc::clone(&log) },
                threads: threads.clone(),
            };
            serve(queue.clone(), worker, *options.0.lock(), tenure, work_of_slot.clone())
        })
    }
}

/// A type parameter of the [`RoleLoop`] that [`Queue::work`] returns. It gives that loop the
/// options of a worker.
#[derive(Clone, Debug)]
pub struct WorkerOptions(Arc<Mutex<WorkerSettings>>);

/// The values of [`WorkerOptions`]. The worker reads them at the start of each tenure (each run
/// with a new session).
#[derive(Clone, Copy, Debug)]
struct WorkerSettings {
    concurrency: usize,
    claims: ClaimOptions,
}

impl Default for WorkerOptions {
    fn default() -> Self {
        let settings = WorkerSettings { concurrency: 1, claims: ClaimOptions::default() };
        Self(Arc::new(Mutex::new(settings)))
    }
}

/// The options of a [worker](Queue::work).
impl<F> RoleLoop<F, WorkerOptions> {
    /// Sets how many jobs the worker runs at a time, from 1 to 4,096. The default is 1.
    ///
    /// The worker claims a job only when it can start it.
    pub fn concurrency(self, jobs: usize) -> Self {
        self.own_options.0.lock().concurrency = jobs;
        self
    }

    claim_options!();

    fn change_claims(self, change: impl FnOnce(&mut ClaimOptions)) -> Self {
        change(&mut self.own_options.0.lock().claims);
        self
    }
}

/// Runs a worker for one tenure. Each of its `concurrency` slots runs one job at a time.
async fn serve<T: ?Sized, F: AsyncFnOnce(Job<T>) -> Result<(), E> + Clone, E: Display>(
    queue: Queue<T>,
    worker: Worker,
    WorkerSettings { concurrency, claims }: WorkerSettings,
    tenure: Tenure,
    work_of_slot: impl Fn(usize) -> F,
) -> Result<()> {
    if !(1..=MAX_CONCURRENCY).contains(&concurrency) {
        let text = format!("the concurrency is {concurrency} (limit 1 to {MAX_CONCURRENCY})");
        return Err(Error::invalid(text));
    }

    let session_ref = SessionRef::new(&queue.store, &tenure.session)?;
    let mut slots = FuturesUnordered::new();
    for slot in 0..concurrency {
        let link = Some(worker.link.clone());
        let consumer = Consumer::new(queue.clone(), session_ref.clone(), claims, link)?;
        slots.push(worker.run_slot(slot, consumer, tenure.monitor().retry(), work_of_slot(slot)));
    }

    tenure.begin(None);
    let run_slots = async {
        while let Some(ended) = slots.next().await {
            if let Err(error) = ended {
                tenure.fail(error)?;
            }
        }
        Ok(())
    };
    let reports = async {
        let registration = register(queue.untyped(), session_ref.lease(), concurrency);
        // The worker needs no registration. It meets every lasting error in its own calls too.
        let _ = future::join(registration, worker.link.failure_log.summarize(&queue.store)).await;
        future::pending().await
    };
    let run = async { future::select(pin!(reports), pin!(run_slots)).await.factor_first().0 };
    run_fenced(&queue.store, run).await
}

/// What the slots of a worker share.
struct Worker {
    context: CallContext,
    link: WorkerLink,
    /// The threads of the slots, if the work blocks.
    threads: Option<Arc<WorkThreads>>,
}

/// A job whose work has returned, and whose outcome is not reported yet.
struct FinishedJob {
    held: ReleaseOnDrop,
    /// The result of the work. `Err` contains the reason why the job failed.
    outcome: Result<(), String>,
}

impl Worker {
    /// Runs one job after the other, until the worker stops.
    async fn run_slot<T: ?Sized, E: Display>(
        &self,
        slot: usize,
        mut consumer: Consumer<T>,
        mut retry: Retry,
        work: impl AsyncFnOnce(Job<T>) -> Result<(), E> + Clone,
    ) -> Result<()> {
        let mut finished = None;
        loop {
            // Report the previous job and claim the next one concurrently, so that both writes
            // share a commit.
            let next =
                run_unless(self.link.stop.raised(), self.next_job(slot, &mut consumer, &mut retry));
            let ((), next) = future::join(self.report(finished.take()), next).await;
            let Ok(next) = next else { return Ok(()) };
            let (held, job) = next?;
            if self.link.stop.is_raised() {
                // Drop `held` first, to release the job. Dropping `job` first would count as a
                // failed attempt.
                drop(held);
                return Ok(());
            }

            let queue = self.link.failure_log.queue.escape_ascii();
            let span = tracing::info_span!("job", %queue, id = job.id(), attempt = job.attempt());
            let work = work.clone();
            let work = async move { work(job).await.map_err(|error| format!("{error:#}")) };
            let outcome = run_unless_lost(&held.0, work.instrument(span)).await;
            finished = outcome.map(|outcome| FinishedJob { held, outcome });
        }
    }

    /// Claims a job, and retries after errors. Returning an error would end the session,
    /// and the worker's other slots still use that session.
    ///
    /// `ReleaseOnDrop` comes first in the returned tuple, so that it is dropped first and releases
    /// the job. Dropping the `Job` first would count as a failure.
    async fn next_job<T: ?Sized>(
        &self,
        slot: usize,
        consumer: &mut Consumer<T>,
        retry: &mut Retry,
    ) -> Result<(ReleaseOnDrop, Job<T>)> {
        if let Some(threads) = &self.threads {
            threads.wait_until_free(slot, retry).await?;
        }
        loop {
            match consumer.next(&self.context).await {
                Ok(job) => {
                    retry.reset();
                    return Ok((ReleaseOnDrop(Arc::clone(&job.claim)), job));
                }
                Err(error) if error.is_lost() => return Err(error),
                Err(error) => retry.pause_after(error).await?,
            }
            // Clear the error now, because on an empty queue the next attempt may never complete.
            retry.clear_obstacle();
        }
    }

    /// Acknowledges or fails a job, unless its work has done so.
    ///
    /// If the write fails, the backend repeats it in the background, so that the next job can
    /// start.
    async fn report(&self, finished: Option<FinishedJob>) {
        let Some(FinishedJob { held: ReleaseOnDrop(claim), outcome }) = &finished else { return };
        let store = &self.context.store;
        if let Err(reason) = outcome {
            claim.log_failure(reason);
        }

        let change = || match outcome {
            Ok(()) => JobChange::Ack { claim: claim.to_ref(), result: Bytes::new() },
            Err(reason) => claim.failure(reason, false),
        };
        if claim.has_ended() {
            return;
        }
        let Err(error) = claim.end(change()).await else { return };
        if error.is_lost() {
            claim.log_failure(&error.to_string());
        }
        match outcome {
            Err(reason) => claim.fail_in_background(reason),
            // An acknowledgement in the background would bypass the handle's fence, so let
            // `ReleaseOnDrop` release the job instead.
            Ok(()) if store.is_fenced() => {}
            Ok(()) => claim.end_in_background(change),
        }
    }
}

/// Runs the work of a job. If the claim is lost first, drops `work` and returns `None`.
async fn run_unless_lost(
    claim: &HeldClaim,
    work: impl Future<Output = Result<(), String>>,
) -> Option<Result<(), String>> {
    let mut work = Box::pin(AssertUnwindSafe(work).catch_unwind());
    let mut lost = None;
    let outcome = poll_fn(|context| {
        // Stop if the claim is lost. If `work` has ended the claim itself, let it continue.
        if claim.is_taken_away() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(result) = work.as_mut().poll(context) {
            return Poll::Ready(Some(result.unwrap_or_else(|panic| Err(panic_reason(&*panic)))));
        }
        if claim.is_ending() {
            return Poll::Pending;
        }
        // Create the `lost` future only after `work` has returned `Pending`. On a node it needs a
        // watcher, which would be wasted on a job that completes at its first poll.
        let lost = lost.get_or_insert_with(|| claim.fence.lost().fuse());
        ready!(Pin::new(lost).poll(context));
        if claim.is_ending() { Poll::Pending } else { Poll::Ready(None) }
    })
    .await;
    // Catch panics from dropping `work` too, so that they do not end the worker's other jobs.
    let _ = catch_unwind(AssertUnwindSafe(|| drop(work)));
    outcome
}

/// Releases the claim on drop, unless the claim has ended. This works even if a spawned task still
/// holds the `Job`.
struct ReleaseOnDrop(Arc<HeldClaim>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        // Log the loss here, because the end of a session drops all slots without polling them.
        if self.0.is_taken_away() {
            self.0.log_failure(&self.0.fence.lost_error().to_string());
        }
        self.0.end_in_background(|| JobChange::Release { claim: self.0.to_ref(), delay: 0 });
    }
}
