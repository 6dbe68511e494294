//! The worker: a role that claims jobs, runs the work, and reports its results.

use std::fmt::Display;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, future};
use tracing::Instrument;

use super::Queue;
use super::blocking::WorkThreads;
use super::claim::{ClaimOptions, claim_options};
use super::consumer::Consumer;
use super::failure_log::FailureLog;
use super::job::{HeldClaim, Job};
use super::registration::register;
use super::supply::{JobSupply, PendingAck};
use crate::api::call::CallContext;
use crate::api::{ReservedKind, StopSource, run_fenced, run_unless};
use crate::base::escaped::Escaped;
use crate::base::sync::Mutex;
use crate::base::waker_set::WakerSlot;
use crate::coordination::name::ObjectName;
use crate::coordination::role::{
    Contained, OverdueAction, RoleLoop, Tenure, TenureError, keep_role,
};
use crate::error::{Error, Result};

/// The maximum number of jobs that a worker runs at a time. On a client, each running job can
/// keep a request pending. With this maximum, the client still has room for other calls.
const MAX_CONCURRENCY: usize = 4_096;

/// After running jobs for this long without a break, a worker sends their acks and yields.
const TIME_SLICE: Duration = Duration::from_millis(1);

impl<T: ?Sized + Send + Sync> Queue<T> {
    /// Claims one job after the other, and runs `work` for each one.
    ///
    /// If `work` returns `Ok`, the job is done. If it returns an error or panics, the job has
    /// [failed](Job::fail). The work can also end the claim itself, for example to
    /// [commit a result with the ack](super::Ack::then). If the claim is lost, because its time
    /// limit has passed or the job was cancelled, the future of `work` is dropped.
    ///
    /// The worker is a [`RoleLoop`]: it keeps a session open, survives every outage, and runs
    /// [`until`](RoleLoop::until) it is stopped. It then claims no further job. Running jobs can
    /// finish within the [`grace`](RoleLoop::grace) period, and the others are released without an
    /// attempt. So are all its jobs if the worker is dropped.
    ///
    /// Each job runs a clone of `work`. All jobs run in the task of the worker, which needs no
    /// async runtime. So work that blocks its thread holds up the other jobs of this worker while
    /// their time limits run. That includes the jobs that arrive for its idle slots meanwhile.
    /// Such work also cannot be dropped: use [`work_blocking`](Self::work_blocking).
    ///
    /// Each attempt runs in the `tracing` span `job`, at the level `info`, with the fields `queue`,
    /// `id` and `attempt`. The worker logs one failed attempt a minute, and counts the others.
    ///
    /// The error type of `work` is any error, such as `anyhow::Error`, or a `String`. The job
    /// keeps its `{:#}` text. A `Replica` of `quorate-tcp` gives the work the error type of
    /// `main`. Elsewhere, name the type: end the closure with `anyhow::Ok(())`.
    ///
    /// # Errors
    ///
    /// No result of `work` ends the worker. It ends with the errors of [`RoleLoop`], and with
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if it may not use the queue.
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
    ///
    /// The jobs share state through an atomic or a mutex. The work cannot change a captured
    /// variable, because each job would change its own clone:
    ///
    /// ```compile_fail,E0596
    /// # fn example(jobs: quorate::queue::Queue) {
    /// let mut count = 0;
    /// let worker = jobs.work(async move |_| {
    ///     count += 1;
    ///     anyhow::Ok(())
    /// });
    /// # }
    /// ```
    ///
    /// The [guide](crate::guides::jobs#your-own-loop) shows how a generic function
    /// spawns a worker.
    pub fn work<F, E>(
        &self,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<T, F, E>, WorkerOptions<E>>
    where
        F: AsyncFn(Job<T>) -> Result<(), E> + Clone,
        E: Display,
    {
        self.worker(None, move |_| work.clone())
    }

    /// Creates a worker. `new_work` returns the work for one job, and receives its time limit.
    ///
    /// `W` is the error type of the caller's closure, which `new_work` may have converted.
    pub(super) fn worker<S, F, E, W>(
        &self,
        threads: Option<Arc<WorkThreads>>,
        new_work: S,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<T, S, F, E, W>, WorkerOptions<W>>
    where
        S: Fn(Option<Duration>) -> F + Clone,
        F: AsyncFnOnce(Job<T>) -> Result<(), E>,
        E: Display,
    {
        let queue = self.clone();
        let settings = WorkerSettings { concurrency: 1, claims: ClaimOptions::default() };
        let settings = Arc::new(Mutex::new(settings));
        let options = WorkerOptions { settings: Arc::clone(&settings), work_error: PhantomData };
        let log = Arc::new(FailureLog::new(self.name.clone()));
        let name = ObjectName::new(ReservedKind::Queue, self.name.clone());
        let role = keep_role(&self.store, "worker", &name, options, move |tenure| {
            let worker = Worker {
                queue: queue.clone(),
                settings: *settings.lock(),
                tenure,
                failure_log: Arc::clone(&log),
                threads: threads.clone(),
            };
            worker.serve(new_work.clone())
        });
        // Wait for the acks beyond the grace period, because closing the session can overtake them.
        role.when_overdue(OverdueAction::AwaitTenure)
    }
}

/// A type parameter of the [`RoleLoop`] that [`Queue::work`] returns. It gives that loop the
/// options of a worker.
///
/// `E` is the error type of the work. It is part of the type so that the compiler can infer it from
/// the function that runs the loop.
#[derive(Debug)]
pub struct WorkerOptions<E> {
    settings: Arc<Mutex<WorkerSettings>>,
    work_error: PhantomData<fn() -> E>,
}

/// The values of [`WorkerOptions`]. The worker reads them at the start of each tenure (each run
/// with a new session).
#[derive(Clone, Copy, Debug)]
struct WorkerSettings {
    concurrency: usize,
    claims: ClaimOptions,
}

/// The options of a [worker](Queue::work).
impl<F, E> RoleLoop<F, WorkerOptions<E>> {
    /// Sets how many jobs the worker runs at a time, from 1 to 4,096. The default is 1.
    ///
    /// The worker claims a job only when it can start it.
    pub fn concurrency(self, jobs: usize) -> Self {
        self.own_options.settings.lock().concurrency = jobs;
        self
    }

    claim_options!();

    fn change_claims(self, change: impl FnOnce(&mut ClaimOptions)) -> Self {
        change(&mut self.own_options.settings.lock().claims);
        self
    }
}

/// A worker during one tenure.
struct Worker<T: ?Sized> {
    queue: Queue<T>,
    settings: WorkerSettings,
    tenure: Tenure,
    failure_log: Arc<FailureLog>,
    /// The threads that run the jobs, if the work blocks.
    threads: Option<Arc<WorkThreads>>,
}

impl<T: ?Sized> Worker<T> {
    async fn serve<F: AsyncFnOnce(Job<T>) -> Result<(), E>, E: Display>(
        self,
        new_work: impl Fn(Option<Duration>) -> F,
    ) -> Result<(), TenureError<Error>> {
        let Self { queue, tenure, failure_log, .. } = &self;
        let WorkerSettings { concurrency, claims } = self.settings;
        if !(1..=MAX_CONCURRENCY).contains(&concurrency) {
            let text = format!("the concurrency is {concurrency} (limit 1 to {MAX_CONCURRENCY})");
            return Err(Error::invalid(text).into());
        }
        let context = CallContext::new(queue.store.clone()).for_retries();
        let session_ref = tenure.session_ref.clone();
        let log = Some(Arc::clone(failure_log));
        let consumer = Consumer::new(context, queue.directory()?, session_ref, claims, log)?;

        tenure.begin(None);
        let _warning = tenure.stop_before_expiry();
        let upkeep = async {
            let registration = register(queue.untyped(), tenure.session_ref.lease(), concurrency);
            let summaries = failure_log.summarize(&queue.store);
            // The worker meets every lasting error of these in its own calls too.
            let _ = future::join3(registration, summaries, self.start_threads()).await;
            future::pending().await
        };
        let jobs = pin!(self.run_jobs(&consumer, || new_work(claims.time_limit)));
        // The upkeep ends only with the loss of a fence.
        let ended = run_unless(run_fenced(&queue.store, upkeep), jobs).await;
        Ok(ended.unwrap_or_else(|lost| lost)?)
    }

    async fn start_threads(&self) -> Result<()> {
        let Some(threads) = &self.threads else { return Ok(()) };
        let mut retry = self.tenure.monitor().retry();
        while let Err(error) = threads.start(self.settings.concurrency) {
            retry.pause_after(error).await?;
        }
        Ok(())
    }

    /// Runs jobs until the worker has stopped, and has reported all their results.
    async fn run_jobs<F: AsyncFnOnce(Job<T>) -> Result<(), E>, E: Display>(
        &self,
        consumer: &Consumer,
        new_work: impl Fn() -> F,
    ) -> Result<()> {
        let Self { queue, tenure, .. } = self;
        let mut supply =
            JobSupply::new(consumer, self.settings.concurrency, tenure.monitor().retry());
        let mut running = FuturesUnordered::new();
        let mut stopped = pin!(tenure.stop.raised().fuse());
        let mut overdue = Box::pin(tenure.overdue().fuse());
        let mut thread_waker = self.threads.as_ref().map(|threads| WakerSlot::new(&threads.wakers));
        poll_fn(move |context| {
            if stopped.as_mut().poll(context).is_ready() {
                supply.stop();
            }
            if overdue.as_mut().poll(context).is_ready() && !running.is_empty() {
                tenure.log.dropped_work(tenure.grace);
                running.clear();
            }
            while let Poll::Ready(received) = supply.poll_jobs(context) {
                let received = received.or_else(|error| {
                    supply.stop();
                    tenure.fail(error).map(|()| Vec::new())
                })?;
                for job in received {
                    // A hand-over can cross the end of a claim whose work still runs.
                    if self.idle_slots(running.len()) == 0 {
                        job.claim.release_in_background();
                        continue;
                    }
                    job.claim.fence.set_stop(StopSource::Loop(tenure.stop.clone()));
                    let Some(job) = job.decode(queue) else { continue };
                    running.push(self.run_job(UnstartedJob::new(job), new_work()));
                }
            }

            let slice_end = queue.store.now().after(TIME_SLICE);
            while let Poll::Ready(Some(ack)) = running.poll_next_unpin(context) {
                if let Some(ack) = ack {
                    supply.ack(ack);
                }
                if queue.store.now() >= slice_end {
                    context.waker().wake_by_ref();
                    break;
                }
            }

            // Set the waker first. Otherwise a thread could become idle unnoticed after the count.
            if let Some(waker) = &mut thread_waker {
                waker.set(context.waker());
            }
            if supply.request(self.idle_slots(running.len())) {
                context.waker().wake_by_ref();
            }
            let has_ended = tenure.stop.is_raised() && running.is_empty() && !supply.has_acks();
            if has_ended { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Returns how many jobs the worker can start, besides those that are `running`.
    fn idle_slots(&self, running: usize) -> usize {
        if self.tenure.stop.is_raised() {
            return 0;
        }
        let idle = self.settings.concurrency.saturating_sub(running);
        self.threads.as_ref().map_or(idle, |threads| idle.min(threads.idle_count()))
    }

    /// Runs the work of a job. Returns the ack to send, or else ends the claim.
    async fn run_job<E: Display>(
        &self,
        unstarted: UnstartedJob<T>,
        work: impl AsyncFnOnce(Job<T>) -> Result<(), E>,
    ) -> Option<PendingAck> {
        if unstarted.held.claim.fence.is_asked_to_stop() {
            return None;
        }
        let UnstartedJob { mut held, job } = unstarted;
        let queue = self.failure_log.queue.escape_ascii();
        let span = tracing::info_span!(
            "job", queue = %Escaped(&queue), id = job.id(), attempt = job.attempt()
        );
        let work = async move { work(job).await.map_err(|error| format!("{error:#}")) };
        let claim = &held.claim;
        let work = pin!(Some(work.instrument(span)));
        match run_unless_lost(claim, Contained::new(work)).await? {
            Ok(()) if claim.has_ended() => None,
            // The result may only be that of the stopped loop, so the job is not known to be done.
            Ok(()) if claim.fence.has_stopped_loop() => {
                claim.release_in_background();
                None
            }
            Ok(()) => {
                held.is_armed = false;
                Some(PendingAck::new(claim))
            }
            Err(reason) => {
                claim.log_failure(&reason);
                if !claim.has_ended() && claim.end(claim.failure(&reason, false)).await.is_err() {
                    claim.fail_in_background(&reason);
                }
                None
            }
        }
    }
}

/// A job whose work has not started. Dropping it releases the job.
struct UnstartedJob<T: ?Sized> {
    held: ReleaseOnDrop,
    job: Job<T>,
}

impl<T: ?Sized> UnstartedJob<T> {
    fn new(job: Job<T>) -> Self {
        Self { held: ReleaseOnDrop { claim: Arc::clone(&job.claim), is_armed: true }, job }
    }
}

/// Runs the work of a job. If the claim is lost first, drops `work` and returns `None`.
async fn run_unless_lost(
    claim: &HeldClaim,
    mut work: Contained<'_, impl Future<Output = Result<(), String>>>,
) -> Option<Result<(), String>> {
    let mut lost = None;
    poll_fn(|context| {
        // Stop if the claim is lost. If `work` has ended the claim itself, let it continue.
        if claim.is_taken_away() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(result) = Pin::new(&mut work).poll(context) {
            return Poll::Ready(Some(result.map_err(|failure| failure.text(String::clone))));
        }
        if claim.is_ending() {
            return Poll::Pending;
        }
        // Create the `lost` future only after `work` has returned `Pending`. It needs a
        // watcher, which would be wasted on a job that completes at its first poll.
        let lost = lost.get_or_insert_with(|| claim.lost().fuse());
        ready!(Pin::new(lost).poll(context));
        if claim.is_ending() { Poll::Pending } else { Poll::Ready(None) }
    })
    .await
}

/// Releases the claim on drop, unless the claim has ended. This works even if a spawned task still
/// holds the `Job`.
struct ReleaseOnDrop {
    claim: Arc<HeldClaim>,
    is_armed: bool,
}

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        if !self.is_armed {
            return;
        }
        // Log the loss here, because the end of a session drops all jobs without polling them.
        if self.claim.is_taken_away() {
            self.claim.log_loss();
        }
        self.claim.on_work_dropped();
    }
}
