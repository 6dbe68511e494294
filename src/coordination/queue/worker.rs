//! The worker: a role that claims jobs, runs the work, and reports its results.

use std::error::Error as StdError;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, TryStreamExt, future};

use super::Queue;
use super::claim::{ClaimOptions, Consumer, claim_options};
use super::job::{HeldClaim, Job, panic_reason};
use crate::api::call::{CallContext, wait_for_timer};
use crate::api::{SessionRef, Store, run_fenced};
use crate::coordination::role::{RoleBackoff, RoleLoop, StopSignal, Tenure, keep_role, run_unless};
use crate::error::{Error, Result};
use crate::state_machine::queue::JobChange;
use crate::sync::Mutex;

const MAX_CONCURRENCY: usize = 16_384;

type WorkFailure = Box<dyn StdError + Send + Sync>;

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
    /// Each job runs a clone of `work`. All jobs run in the task of the worker, which needs no async
    /// runtime. So work that blocks its thread holds up the other jobs of this worker, and cannot be
    /// dropped: run one worker on each thread, or await the blocking part on another thread.
    ///
    /// The error type of `work` is any error, such as `anyhow::Error`, or a `String`. The compiler
    /// cannot infer it from `?` alone: end the closure with `anyhow::Ok(())`.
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
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let (queue, options) = (self.clone(), WorkerOptions::default());
        keep_role(&self.store, "worker", &self.name, options.clone(), move |tenure| {
            serve(queue.clone(), *options.0.lock(), tenure, work.clone())
        })
    }
}

/// Marks the [`RoleLoop`] of [`Queue::work`], which has further options.
#[derive(Clone, Debug)]
pub struct WorkerOptions(Arc<Mutex<(usize, ClaimOptions)>>);

impl Default for WorkerOptions {
    fn default() -> Self {
        Self(Arc::new(Mutex::new((1, ClaimOptions::default()))))
    }
}

/// The options of a [worker](Queue::work).
impl<F> RoleLoop<F, WorkerOptions> {
    /// Sets how many jobs the worker runs at a time, from 1 to 16,384. The default is 1.
    ///
    /// The worker claims a job only when it can start it.
    pub fn concurrency(self, jobs: usize) -> Self {
        self.own_options.0.lock().0 = jobs;
        self
    }

    claim_options!();

    fn change_claims(self, change: impl FnOnce(&mut ClaimOptions)) -> Self {
        change(&mut self.own_options.0.lock().1);
        self
    }
}

/// Runs the slots of a worker with one session.
async fn serve<T: ?Sized, E: Into<WorkFailure>>(
    queue: Queue<T>,
    (concurrency, options): (usize, ClaimOptions),
    tenure: Tenure,
    work: impl AsyncFnOnce(Job<T>) -> Result<(), E> + Clone,
) -> Result<()> {
    if !(1..=MAX_CONCURRENCY).contains(&concurrency) {
        let text = format!("the concurrency is {concurrency} (limit 1 to {MAX_CONCURRENCY})");
        return Err(Error::invalid(text));
    }
    let (store, stop) = (&queue.store, &tenure.stop);
    let session_ref = SessionRef::new(store, &tenure.session)?;
    let slots = FuturesUnordered::new();
    for _ in 0..concurrency {
        let consumer =
            Consumer::new(queue.clone(), session_ref.clone(), options, Some(stop.clone()))?;
        slots.push(run_slot(consumer, store.clone(), stop.clone(), work.clone()));
    }
    tenure.begin(None);
    run_fenced(store, slots.try_collect()).await
}

/// Runs one job after the other, until the worker stops.
async fn run_slot<T: ?Sized, E: Into<WorkFailure>>(
    mut consumer: Consumer<T>,
    store: Store,
    stop: StopSignal,
    work: impl AsyncFnOnce(Job<T>) -> Result<(), E> + Clone,
) -> Result<()> {
    let (context, mut finished) = (CallContext::new(store), None);
    loop {
        // Neither write waits for the other, so both share a commit.
        let report = report(&context.store, finished.take());
        let next = run_unless(stop.raised(), next_job(&mut consumer, &context));
        let Ok(job) = future::join(report, next).await.1 else { return Ok(()) };
        let job = job?;
        let held = ReleaseOnDrop(Arc::clone(&job.claim));
        if stop.is_raised() {
            return Ok(());
        }
        let work = work.clone();
        let outcome =
            run_unless_lost(&held.0, async move { work(job).await.map_err(describe) }).await;
        finished = outcome.filter(|_| !held.0.has_ended()).map(|outcome| (held, outcome));
    }
}

/// Claims a job. A failed request must not end the session, which the other slots need.
async fn next_job<T: ?Sized>(consumer: &mut Consumer<T>, context: &CallContext) -> Result<Job<T>> {
    let mut backoff = RoleBackoff::default();
    loop {
        match consumer.next(context).await {
            Err(error) if error.is_transient() && !error.is_lost() => {}
            result => return result,
        }
        wait_for_timer(&context.store, backoff.next_pause(Duration::ZERO)).await?;
    }
}

/// Runs the work of a job. Returns `None` if the claim was lost, and the work was dropped.
async fn run_unless_lost(
    claim: &HeldClaim,
    work: impl Future<Output = Result<(), String>>,
) -> Option<Result<(), String>> {
    let (mut work, mut lost) = (pin!(AssertUnwindSafe(work).catch_unwind()), None);
    poll_fn(|context| {
        // Work that ends the claim itself continues after that.
        let is_lost = || !claim.is_ending() && claim.fence.is_lost();
        if is_lost() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(result) = work.as_mut().poll(context) {
            return Poll::Ready(Some(result.unwrap_or_else(|panic| Err(panic_reason(&*panic)))));
        }
        // Waiting for the loss costs a watcher, which a short job does not need.
        let lost = (!claim.is_ending()).then(|| lost.get_or_insert_with(|| claim.fence.lost()));
        lost.map_or(Poll::Pending, |lost| Pin::new(lost).poll(context).map(|()| None))
    })
    .await
}

/// Acknowledges or fails a job, and repeats that as long as the claim lasts.
async fn report(store: &Store, finished: Option<(ReleaseOnDrop, Result<(), String>)>) {
    let Some((ReleaseOnDrop(claim), outcome)) = &finished else { return };
    let mut backoff = RoleBackoff::default();
    loop {
        let change = match outcome {
            Ok(()) => JobChange::Ack(claim.to_ref()),
            Err(reason) => claim.failure(reason, false),
        };
        let error = match (claim.end(change).await, outcome) {
            (Ok(()), _) => return,
            (Err(_), Err(reason)) => return claim.fail_in_background(reason),
            (Err(error), Ok(())) => error,
        };
        let pause = wait_for_timer(store, backoff.next_pause(Duration::ZERO));
        if error.is_lost() || !error.is_transient() || pause.await.is_err() {
            return;
        }
    }
}

/// Returns the text of an error, with the causes that the text lacks.
fn describe(error: impl Into<WorkFailure>) -> String {
    let error: WorkFailure = error.into();
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.map(ToString::to_string).fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

/// Releases a claim that has not ended, even if a task that the work has spawned keeps the job.
struct ReleaseOnDrop(Arc<HeldClaim>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        self.0.end_in_background(|| JobChange::Release { claim: self.0.to_ref(), delay: 0 });
    }
}
