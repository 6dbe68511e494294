//! The work that a replica runs, and how each kind is asked to stop.
//!
//! `Replica::run` does not take any future, because it could only drop one. A role must learn of
//! the stop while the node still accepts its last writes.

use std::fmt;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate::Error;
use quorate::queue::WorkerOptions;
use quorate::role::{HolderOptions, RoleHandle, RoleLoop};
use quorate::schedule::ScheduleRunner;
use quorate::shards::ShardOptions;
use tokio::task::JoinSet;

use super::Replica;
use crate::logging::log_event;

/// The default of [`Task::grace`].
pub(super) const DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// The work that [`Replica::run`] accepts.
///
/// - a [`RoleLoop`], such as the result of `lead`, `hold` or `work`
/// - a [`ScheduleRunner`]
/// - a [`Task`], for any other future
/// - a tuple of up to six of these, or a `Vec`, which run concurrently and can be nested
/// - `()`, for a replica that only serves its clients
///
/// The closures of all loops return `Result<(), E>`, so the compiler can infer that type for them.
/// The errors of runners and tasks convert to `E`.
///
/// ```no_run
/// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
/// let store = replica.store();
/// let worker = store.queue("reports").work(async |_job| Ok(()));
/// replica.run((worker, store.schedules().run([]))).await
/// # }
/// ```
///
/// Other crates cannot implement this trait.
pub trait Roles<E>: RunInReplica<E> {}

impl<R: RunInReplica<E>, E> Roles<E> for R {}

/// The methods of [`Roles`]. The crate does not export this trait.
#[diagnostic::on_unimplemented(
    message = "a replica cannot run `{Self}`",
    note = "pass a role, a runner of schedules, a `Task`, or a tuple of these",
    note = "all closures must return `Result<(), {E}>`, as `run` does"
)]
pub trait RunInReplica<E> {
    /// Runs the work until it has ended. Its failure stops the rest of `replica`.
    fn run_in(self, replica: &Replica) -> impl Future<Output = Result<(), E>>;
}

impl<F, T, E> RunInReplica<E> for RoleLoop<F, HolderOptions>
where
    F: Future<Output = Result<T, E>>,
    E: From<Error>,
{
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        run_loop(replica, self.handle(), self.retry_by_default()).await
    }
}

/// Implements the trait for loops that never end with an error of their work.
macro_rules! impl_for_loops {
    ($($options:ty),+) => {$(
        impl<F, E> RunInReplica<E> for RoleLoop<F, $options>
        where
            F: Future<Output = Result<(), Error>>,
            E: From<Error>,
        {
            async fn run_in(self, replica: &Replica) -> Result<(), E> {
                Ok(run_loop(replica, self.handle(), self).await?)
            }
        }
    )+};
}

impl_for_loops!(WorkerOptions<E>, ShardOptions<E>, ());

impl<S: Future, E: From<Error>> RunInReplica<E> for ScheduleRunner<S> {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        Ok(run_loop(replica, self.handle(), self).await?)
    }
}

async fn run_loop<T, E>(
    replica: &Replica,
    handle: RoleHandle,
    role: impl Future<Output = Result<T, E>>,
) -> Result<(), E> {
    // Another thread passes the stop on, because the work may block this one until it sees a stop.
    replica.supervisor.add_loop(&handle);
    if let Some(Err(error)) = catch_panic(replica, role).await {
        replica.stop();
        return Err(error);
    }
    if !replica.supervisor.is_stopping() {
        log_event(|| {
            tracing::info!(
                member = replica.name(),
                name = handle.name(),
                "a loop has finished: the replica continues"
            );
        });
    }
    Ok(())
}

/// Runs a role. After a panic, stops the replica in order, and returns `None`.
async fn catch_panic<F: Future>(replica: &Replica, role: F) -> Option<F::Output> {
    match AssertUnwindSafe(role).catch_unwind().await {
        Ok(output) => Some(output),
        Err(panic) => {
            replica.supervisor.keep_panic(panic);
            replica.stop();
            None
        }
    }
}

impl<E> RunInReplica<E> for () {
    async fn run_in(self, _: &Replica) -> Result<(), E> {
        Ok(())
    }
}

impl<R: RunInReplica<E>, E> RunInReplica<E> for Vec<R> {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        join_all(self.into_iter().map(|role| role.run_in(replica))).await.into_iter().collect()
    }
}

macro_rules! impl_for_tuples {
    ($($($role:ident $index:tt),+;)+) => {$(
        impl<$($role: RunInReplica<E>,)+ E> RunInReplica<E> for ($($role,)+) {
            async fn run_in(self, replica: &Replica) -> Result<(), E> {
                let results = tokio::join!($(self.$index.run_in(replica)),+);
                $(results.$index?;)+
                Ok(())
            }
        }
    )+};
}

impl_for_tuples! {
    R0 0, R1 1;
    R0 0, R1 1, R2 2;
    R0 0, R1 1, R2 2, R3 3;
    R0 0, R1 1, R2 2, R3 3, R4 4;
    R0 0, R1 1, R2 2, R3 3, R4 4, R5 5;
}

/// A future of the application, such as its web server, as one of the [`Roles`] of a replica.
///
/// The future returns a `Result`, and its end stops the replica. It should end when
/// [`Replica::stopping`] completes, and is dropped if it still runs after its
/// [grace period](Self::grace). Its error only has to convert to the error of the replica, so an
/// `async` block must name it, for example by ending in `anyhow::Ok(())`.
///
/// ```no_run
/// # async fn serve(_: impl Future<Output = ()>) -> std::io::Result<()> { Ok(()) }
/// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
/// let server = quorate_tcp::Task::spawn(serve(replica.stopping()));
/// replica.run((server, replica.store().schedules().run([]))).await
/// # }
/// ```
#[must_use = "a task does nothing, or is aborted, unless a replica runs it"]
pub struct Task<F> {
    future: F,
    grace: Duration,
}

impl Task<()> {
    /// Starts a future as a task of the current tokio runtime, so that no role can delay it.
    ///
    /// Use this for a server. It needs a runtime with several threads, as `#[tokio::main]` has by
    /// default. Dropping the result aborts the task.
    ///
    /// ```no_run
    /// # async fn example(replica: quorate_tcp::Replica, app: axum::Router) -> anyhow::Result<()> {
    /// let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
    /// let server = axum::serve(listener, app).with_graceful_shutdown(replica.stopping());
    /// replica.run(quorate_tcp::Task::spawn(server)).await
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime, like `tokio::spawn`.
    pub fn spawn<F>(future: F) -> Task<impl Future<Output = F::Output> + Send + use<F>>
    where
        F: IntoFuture<IntoFuture: Send + 'static, Output: Send + 'static>,
    {
        // A set aborts its tasks when it is dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn(future.into_future());
        Task::new(async move {
            match tasks.join_next().await.expect("the set has a task") {
                Ok(output) => output,
                // Only the end of its runtime can cancel the task, which counts as a panic too.
                Err(error) => {
                    resume_unwind(error.try_into_panic().unwrap_or_else(|error| Box::new(error)))
                }
            }
        })
    }
}

impl<F: Future> Task<F> {
    /// Wraps a future, which can borrow from its caller.
    ///
    /// It shares one task with all roles, so it waits while their work blocks the thread. For a
    /// server, use [`spawn`](Task::spawn) instead.
    pub fn new(future: impl IntoFuture<IntoFuture = F>) -> Self {
        Self { future: future.into_future(), grace: DEFAULT_GRACE }
    }

    /// Sets how long the future can continue after [`Replica::stopping`]. The default is 5 s.
    ///
    /// Use zero for a future that never ends on its own, such as `Cache::run`. The replica
    /// then drops it without a warning.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }
}

impl<F: Future<Output = Result<T, R>>, T, R, E: From<R>> RunInReplica<E> for Task<F> {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        let Self { future, grace } = self;
        let overdue = async {
            replica.stopping().await;
            let timer = {
                // The executor of the caller may have no timers.
                let _context = replica.runtime.handle.enter();
                tokio::time::sleep(grace)
            };
            timer.await;
        };
        tokio::select! {
            biased;
            result = catch_panic(replica, future) => {
                replica.stop();
                result.transpose()?;
            }
            () = overdue => if !grace.is_zero() {
                log_event(|| {
                    tracing::warn!(
                        member = replica.name(), ?grace,
                        "dropping a task that has not stopped"
                    );
                });
            },
        }
        Ok(())
    }
}

impl<F> fmt::Debug for Task<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("grace", &self.grace).finish_non_exhaustive()
    }
}
