//! The work that a replica runs, and how each kind is asked to stop.
//!
//! `Replica::run` does not take any future, because it could only drop one. A role must learn of
//! the stop while the node still accepts its last writes.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::Error;
use quorate::role::{RoleHandle, RoleLoop};
use quorate::schedule::ScheduleRunner;

use super::Replica;
use crate::logging::log_event;
use crate::scoped_task::ScopedTask;

/// The default of [`Task::grace`].
const DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// The work that [`Replica::run`] accepts. Its errors convert to `E`, and its values are dropped.
///
/// - a [`RoleLoop`], such as the result of `lead`, `hold` or `work`
/// - a [`ScheduleRunner`]
/// - a [`Task`], for any other future
/// - a tuple of up to six of these, or a `Vec`, which run concurrently and can be nested
/// - `()`, for a replica that only serves its clients
///
/// ```no_run
/// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
/// let store = replica.store();
/// let worker = store.queue("reports").work(async |_job| anyhow::Ok(()));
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
    note = "pass a role, a runner of schedules, `Task::new(future)`, or a tuple of these"
)]
pub trait RunInReplica<E> {
    /// Runs the work until it has stopped. Its end stops the rest of `replica`.
    fn run_in(self, replica: &Replica) -> impl Future<Output = Result<(), E>>;
}

impl<F, O, T, R, E> RunInReplica<E> for RoleLoop<F, O>
where
    F: Future<Output = Result<T, R>>,
    R: From<Error>,
    E: From<R>,
{
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        run_loop(replica, self.handle(), self).await?;
        Ok(())
    }
}

impl<S: Future, E: From<Error>> RunInReplica<E> for ScheduleRunner<S> {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        Ok(run_loop(replica, self.handle(), self).await?)
    }
}

async fn run_loop<F: Future>(replica: &Replica, handle: RoleHandle, role: F) -> F::Output {
    let stopping = replica.stopping();
    // Another thread passes the stop on, because the work may block this one until it sees a stop.
    let _stop = ScopedTask::spawn(&replica.runtime.handle, async move {
        stopping.await;
        handle.stop();
    });
    let output = role.await;
    replica.is_stopping.send_replace(true);
    output
}

impl<E> RunInReplica<E> for () {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        replica.stopping().await;
        Ok(())
    }
}

impl<R: RunInReplica<E>, E> RunInReplica<E> for Vec<R> {
    async fn run_in(self, replica: &Replica) -> Result<(), E> {
        let results = join_all(self.into_iter().map(|role| role.run_in(replica))).await;
        // An empty list has no role whose end would stop the replica.
        replica.stopping().await;
        results.into_iter().collect()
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
/// The future returns a `Result`. It should end when [`Replica::stopping`] completes, and is
/// dropped if it still runs after its [grace period](Self::grace).
///
/// ```no_run
/// # async fn serve(_: impl Future<Output = ()>) -> std::io::Result<()> { Ok(()) }
/// # async fn example(replica: quorate_tcp::Replica) -> anyhow::Result<()> {
/// let server = quorate_tcp::Task::new(serve(replica.stopping()));
/// replica.run((server, replica.store().schedules().run([]))).await
/// # }
/// ```
#[must_use = "a task does nothing unless a replica runs it"]
pub struct Task<F> {
    future: F,
    grace: Duration,
}

impl<F: Future> Task<F> {
    /// Wraps a future.
    pub fn new(future: impl IntoFuture<IntoFuture = F>) -> Self {
        Self { future: future.into_future(), grace: DEFAULT_GRACE }
    }

    /// Sets how long the future can continue after the stop has begun. The default is 5 s.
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
            result = future => {
                replica.is_stopping.send_replace(true);
                result?;
            }
            () = overdue => log_event(|| {
                tracing::warn!(
                    member = replica.name(), ?grace,
                    "dropping a task that has not stopped"
                );
            }),
        }
        Ok(())
    }
}

impl<F> fmt::Debug for Task<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("grace", &self.grace).finish_non_exhaustive()
    }
}
