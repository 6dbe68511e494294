//! A worker whose work blocks: each job runs on an idle thread, and awaits its result.
//!
//! A thread cannot be stopped, so its work can outlive the claim, the session and the worker. The
//! threads therefore belong to the whole worker, and not to one of its tenures.
//!
//! # Invariants
//!
//! - The worker claims a job only for a thread that exists and is idle.
//! - No two threads of a worker run the same job, or jobs with the same ordering key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tracing::{Dispatch, Span, dispatcher};

use super::job::Job;
use super::{Queue, WorkerOptions};
use crate::api::retry::pause;
use crate::api::{Store, run_unless};
use crate::base::application_code::contain_panic;
use crate::base::log_limit::LogLimit;
use crate::base::sync::channel::{self, Sender};
use crate::base::sync::{Mutex, oneshot, thread};
use crate::base::waker_set::WakerSet;
use crate::coordination::role::{RoleLoop, panic_failure};
use crate::error::{Error, Result};

/// How long a job is postponed while an earlier closure of its series has not returned.
const OVERLAP_DELAY: Duration = Duration::from_secs(1);

/// How long a claimed job waits for a closure that has ended its own claim, but has not returned.
const MAX_OVERLAP_WAIT: Duration = Duration::from_secs(10);

impl<T: ?Sized + Send + Sync + 'static> Queue<T> {
    /// Runs a worker like [`work`](Self::work), for a plain closure that may block.
    ///
    /// The worker starts as many threads as its [`concurrency`](RoleLoop::concurrency), and claims
    /// a job only for an idle thread. The worker itself does not block: await it on any runtime, or
    /// call [`wait`](RoleLoop::wait). A simulation cannot control these threads.
    ///
    /// A thread cannot be stopped, so long work should check [`Job::is_stopping`] between its
    /// steps. If the claim or the session is lost, the closure keeps its thread until it returns,
    /// and its result is discarded. Until then, this worker [postpones](Job::postpone) a retry of
    /// that job and the next job of its ordering key, a second at a time. *Another* worker runs
    /// them. If a closure has ended its claim itself, the next job of its key starts as soon as the
    /// closure returns.
    ///
    /// After the [`grace`](RoleLoop::grace) period of a stop, or if it is dropped, the worker
    /// releases its jobs and ends without waiting for their closures. Each thread ends when its
    /// closure has returned.
    ///
    /// # Errors
    ///
    /// The errors of [`work`](Self::work). If the system cannot start a thread, the worker logs
    /// that and tries again, which costs no job an attempt.
    ///
    /// ```no_run
    /// # fn render(text: &str) -> anyhow::Result<Vec<u8>> { Ok(Vec::new()) }
    /// # fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let worker = store.queue("pdf").work_blocking(|job| {
    ///     job.ack_with(render(job.value_str()?)?).wait()?;
    ///     anyhow::Ok(())
    /// });
    /// worker.concurrency(4).wait()
    /// # }
    /// ```
    pub fn work_blocking<F, E>(
        &self,
        work: F,
    ) -> RoleLoop<impl Future<Output = Result<()>> + use<T, F, E>, WorkerOptions<E>>
    where
        F: Fn(Job<T>) -> Result<(), E> + Send + Sync + 'static,
        E: Display,
    {
        let work = Arc::new(work);
        let threads = Arc::new(WorkThreads::default());
        self.worker(Some(Arc::clone(&threads)), move |time_limit| {
            let thread = threads.reserve();
            let threads = Arc::clone(&threads);
            let work = Arc::clone(&work);
            async move |job: Job<T>| threads.run(thread, job, time_limit, work).await
        })
    }
}

/// The threads of a worker. When this is dropped, each thread ends as soon as it is idle.
#[derive(Default)]
pub(super) struct WorkThreads {
    state: Mutex<WorkThreadsState>,
    /// Woken whenever a thread becomes idle.
    pub(super) wakers: Arc<WakerSet>,
    overlap_log: LogLimit,
}

type ThreadTask = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct WorkThreadsState {
    started: usize,
    /// The channel to each idle thread.
    idle: Vec<Sender<ThreadTask>>,
    /// The jobs whose closures have not returned. A closure can outlive its attempt.
    running: BTreeMap<JobSeries, Weak<LiveAttempt>>,
}

/// Exists while the worker awaits the closure of a job. The worker drops it if the claim is lost.
struct LiveAttempt;

/// Identifies the attempts that must not overlap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum JobSeries {
    OrderingKey(Vec<u8>),
    Id(String),
}

impl WorkThreads {
    /// Starts threads until there are `count` of them.
    #[expect(clippy::disallowed_methods, reason = "not joined, because the work may never return")]
    pub(super) fn start(&self, count: usize) -> Result<()> {
        let mut state = self.state.lock();
        while state.started < count {
            let (sender, tasks) = channel::bounded::<ThreadTask>(1);
            let spawned = thread::Builder::new().name("quorate-work".to_owned()).spawn(move || {
                while let Ok(task) = tasks.recv() {
                    contain_panic("the thread of a job", task);
                }
            });
            spawned.map_err(|error| Error::io("cannot start a thread", error))?;
            state.started += 1;
            state.idle.push(sender);
        }
        Ok(())
    }

    pub(super) fn idle_count(&self) -> usize {
        self.state.lock().idle.len()
    }

    fn reserve(self: &Arc<Self>) -> BusyThread {
        let sender = self.state.lock().idle.pop().expect("a job is claimed for an idle thread");
        BusyThread { threads: Arc::downgrade(self), sender, series: None }
    }

    /// Records that a closure of `series` runs. Returns false if an earlier one is in the way.
    ///
    /// Waits up to `max_wait` for an earlier closure that has ended its claim itself, because such
    /// a closure is usually about to return.
    async fn begin_series(
        &self,
        series: &JobSeries,
        attempt: &Arc<LiveAttempt>,
        store: &Store,
        max_wait: Duration,
    ) -> bool {
        let try_begin = || match self.state.lock().running.entry(series.clone()) {
            Entry::Vacant(entry) => {
                entry.insert(Arc::downgrade(attempt));
                Some(true)
            }
            Entry::Occupied(earlier) if earlier.get().strong_count() == 0 => Some(false),
            Entry::Occupied(_) => None,
        };
        if let Some(has_begun) = try_begin() {
            return has_begun;
        }
        let wait = self.wakers.wait_for(try_begin);
        run_unless(pause(store, max_wait), wait).await.unwrap_or(false)
    }

    /// Runs `work` on a thread, in the current span.
    async fn run<T: ?Sized + Send + Sync + 'static, E: Display>(
        self: Arc<Self>,
        mut busy: BusyThread,
        job: Job<T>,
        time_limit: Option<Duration>,
        work: Arc<impl Fn(Job<T>) -> Result<(), E> + Send + Sync + 'static>,
    ) -> Result<(), String> {
        let series = match job.ordering_key() {
            Some(key) => JobSeries::OrderingKey(key.to_vec()),
            None => JobSeries::Id(job.id().to_owned()),
        };
        let live_attempt = Arc::new(LiveAttempt);
        // The wait is short, because the time limit would otherwise use up attempts that never ran.
        let max_wait = time_limit.map_or(MAX_OVERLAP_WAIT, |limit| MAX_OVERLAP_WAIT.min(limit / 8));
        let store = job.store().clone();
        if !self.begin_series(&series, &live_attempt, &store, max_wait).await {
            if self.overlap_log.allows(store.now()) {
                tracing::warn!(job = job.id(), "a job waits for a closure whose claim has ended");
            }
            return job.postpone(OVERLAP_DELAY).await.map_err(|error| error.to_string());
        }
        busy.series = Some(series);
        let thread = busy.sender.clone();

        let subscriber = dispatcher::get_default(Dispatch::clone);
        let span = Span::current();
        let (sender, result) = oneshot::channel();
        let task = move || {
            let attempt = || {
                let _entered = span.entered();
                work(job).map_err(|error| format!("{error:#}"))
            };
            let ended =
                dispatcher::with_default(&subscriber, || catch_unwind(AssertUnwindSafe(attempt)));
            // Free the thread first, so that the next claim shares a command with this job's ack.
            drop(busy);
            // Sending fails only if the claim has ended, and the result does not matter then.
            let _ = sender.send(ended.unwrap_or_else(|panic| Err(panic_failure(&*panic))));
        };
        // The channel of an idle thread has room. A task that was not sent would close `result`.
        let _ = thread.try_send(Box::new(task));
        result.await.unwrap_or_else(|_| Err("the thread of the job has panicked".to_owned()))
    }
}

/// A thread that belongs to one job. It becomes idle when this value is dropped.
struct BusyThread {
    /// A closure that never returns must not keep the other threads alive.
    threads: Weak<WorkThreads>,
    sender: Sender<ThreadTask>,
    /// `None` until the closure is sent to the thread.
    series: Option<JobSeries>,
}

impl Drop for BusyThread {
    fn drop(&mut self) {
        let Some(threads) = self.threads.upgrade() else { return };
        let mut state = threads.state.lock();
        state.idle.push(self.sender.clone());
        if let Some(series) = &self.series {
            state.running.remove(series);
        }
        drop(state);
        threads.wakers.wake();
    }
}
