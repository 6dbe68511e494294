//! The loop that keeps a role, such as a leadership, a lock or a share of shards.
//!
//! ```text
//!   ┌─► open a session ─► acquire ─► work ─► close the session ─┬─► done, stopped, or failed
//!   └───────────────────────────── pause ◄──────────────────────┘   lost, resigned, or can retry
//! ```
//!
//! One pass through this loop is a *tenure*. Each kind of role provides a future that acquires the
//! role and runs the user's work. This module provides the rest: the session, the pauses, the
//! orderly stop and the options.
//!
//! The application shares its process with a voter, so a failure of the work must not end the loop
//! or the process unless the caller has asked for that.
//!
//! | file | content |
//! |---|---|
//! | `tenure.rs` | the loop, and what it does after each way in which a tenure can end |
//! | `handle.rs` | what the loop shares with other tasks |
//! | `watchdog.rs` | gives up the role of work that has stalled |
//! | `work.rs` | the panics and the errors of the work |
//! | `log.rs` | the events, and the numbers for the alarms and the metrics |

mod handle;
mod log;
mod tenure;
#[cfg(test)]
mod tests;
mod watchdog;
mod work;

use std::fmt;
use std::future::{Future, poll_fn};
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;

pub(super) use self::handle::{EndOnDrop, RoleControl};
pub use self::handle::{RoleHandle, RoleStatus};
pub(super) use self::log::RoleLog;
use self::tenure::run_tenures;
pub(super) use self::tenure::{Tenure, TenureError};
pub(super) use self::watchdog::{ProgressPromise, ProgressReporter};
pub(super) use self::work::{Contained, WorkFailure, panic_failure};
use crate::api::Store;
use crate::api::call::{Notice, PollMonitor, polled_after_completion};
use crate::coordination::name::ObjectName;
use crate::coordination::wait_queue::EntryRequest;
use crate::error::Error;

/// The TTL of the sessions of loops and locks, unless the caller chooses otherwise.
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// How long work can continue after it was asked to stop, unless the caller chooses otherwise.
const DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// A future that keeps a role: it acquires the role, runs work, and begins again after a loss.
///
/// Returned by [`Election::lead`](crate::election::Election::lead),
/// [`Lock::hold`](crate::lock::Lock::hold), [`Group::join`](crate::group::Group::join) and
/// [`Shards::run`](crate::shards::Shards::run). Set its options, then await it or call
/// [`wait`](Self::wait). Options have no effect after the first poll.
///
/// The loop opens a [session](crate::Store::session), acquires the role, and runs a clone of the
/// work. If the role is lost, the loop drops the future of the work, pauses, and begins again with
/// a new session. This continues even if the cluster has no majority for hours. The pause doubles
/// from 100 ms up to 5 s, and is 100 ms again after the role was held for 5 s.
///
/// If the session cannot be renewed, the work is [asked to stop](crate::lock::LockGuard::stopping)
/// when an eighth of the TTL is left, so that it can clean up before it is dropped.
///
/// The loop ends when the work returns `Ok` without being asked to stop, or after a
/// [stop](Self::until). It releases the role before it completes. If the loop is dropped or cut off
/// from the cluster, the role is released in the background.
///
/// Dropping the work does not stop a step that it has started on another thread. So if the loop
/// drops its work, or is dropped, the role lasts until the latest time that
/// [`valid_until`](crate::lock::LockGuard::valid_until) has returned to that work. The loop does
/// not wait for that. Work that returns, or has never asked, hands its role over immediately.
///
/// Each gain and each end of the role is a [log event](crate::guides::metrics).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let (shut_down, mut shutdown) = tokio::sync::mpsc::unbounded_channel();
/// let lead = store.election("cron").lead("node 3", async |leadership| {
///     // A signal handler would send this.
///     shut_down.send(())?;
///     leadership.stopping().await;
///     leadership.store().put("checkpoint", "7").await?;
///     anyhow::Ok(())
/// });
/// lead.until(shutdown.recv()).await?;
///
/// // The work could still write after it was asked to stop.
/// assert_eq!(store.get("checkpoint").await?.kv.unwrap().value(), b"7");
/// # anyhow::Ok(()) }).unwrap();
/// ```
///
/// # The work
///
/// The work is an async closure. It can borrow shared references, such as `&self`, also in a
/// spawned task. Each run has its own clone of the closure, so the closure cannot change or consume
/// what it has captured. To keep state across a loss, put it in the store or in a mutex. This count
/// would begin again after each loss, and does not compile:
///
/// ```compile_fail,E0596
/// # fn example(store: quorate::Store) {
/// let mut terms = 0;
/// let lead = store.election("cron").lead("node 3", async move |_| {
///     terms += 1;
///     anyhow::Ok(())
/// });
/// # }
/// ```
///
/// The work owns the guard that it receives, and can pass it to other tasks. That guard does not
/// keep the role, and dropping it does not release the role. Work that releases it, or resigns,
/// continues without the role, even if the session is lost. Only a stop of the loop drops it then.
/// Work of `hold` that has [released](crate::lock::LockGuard::release) its lock never runs again.
///
/// # Nested loops
///
/// A loop that is made through the [fenced handle](crate::lock::LockGuard::store) of a guard or a
/// job stops when that guard or job is asked to stop, as with [`until`](Self::until). So a leader
/// can simply await `leader.store().queue("pay").work(..)`. If the work of a job returns `Ok`
/// after such a loop was stopped, its worker releases the job instead of acknowledging it.
///
/// `hold` is the exception, because stopping work may need a lock for its last write. It still
/// waits for the lock and runs its work, which sees the stop. It then returns the result of that
/// run, or [`Lost`](crate::ErrorKind::Lost), instead of running the work again. `acquire` and
/// `claim` keep waiting too. To end such a wait with the stop, use `until` or select on
/// [`stopping`](crate::lock::LockGuard::stopping).
///
/// A spawned task can have three levels of loops. For more, add `#![recursion_limit = "256"]` to
/// your crate.
///
/// # Work that blocks
///
/// Work may block the thread of its own loop. But other loops in the same task cannot run
/// meanwhile, although they keep their roles and can win new ones. A loop that was woken, and is
/// not polled for 10 s, raises an [alarm](crate::alarm::AlarmKind::RoleStalled). So if loops share
/// a task, move blocking work to its own thread, and await the result.
///
/// That alarm misses work that awaits only a timer of a blocked single-threaded runtime, because
/// nothing wakes its loop. Set [`stall_timeout`](Self::stall_timeout) to detect that.
///
/// # Errors
///
/// The error type of `lead` and `hold` is the error type of the work. It must implement `Display`
/// and `From<quorate::Error>`, as `anyhow::Error` and `Box<dyn std::error::Error>` do. The compiler
/// infers it if the caller returns the result of the loop. Otherwise name it once, for example by
/// ending the closure with `anyhow::Ok(())`.
///
/// The work can simply use `?`. By default, `lead` runs failed work again, and `hold` returns the
/// error: see [`OnFailure`]. The [module](crate::role#errors) lists the errors that end a loop.
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct RoleLoop<F, O = ()> {
    /// The options and the status. They are shared with the future in `tenures`, because the caller
    /// sets the options after that future is created.
    control: Arc<RoleControl>,
    /// `None` after the loop has completed.
    tenures: Option<Pin<Box<F>>>,
    /// This is no part of `tenures`, because nested loops are close to the compiler's limit on the
    /// depth of a future.
    outer_stop: Notice,
    /// The options that only this kind of role has. They are shared with `tenures` too.
    pub(super) own_options: O,
}

/// The options of every role.
#[derive(Clone, Copy, Debug)]
struct RoleOptions {
    ttl: Duration,
    grace: Duration,
    stall_timeout: Option<Duration>,
    progress_timeout: Option<Duration>,
    ends_on_crash: bool,
    /// See [`RoleLoop::bridge_losses`].
    bridges_losses: bool,
    outer_stop: OuterStop,
    /// The choice of the caller, which overrides `default_on_failure`.
    on_failure: Option<OnFailure>,
    default_on_failure: OnFailure,
    overdue: OverdueAction,
}

/// What a [`RoleLoop`] does after its work has returned an error or has panicked.
///
/// In both cases, the loop first releases its role. Choose [`Retry`](Self::Retry) for lasting work,
/// which must survive a timeout or a full store.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::role::OnFailure;
///
/// let export = store.lock("export").hold(async |guard| {
///     let is_first = guard.store().put("started", "yes").if_absent().await?.written;
///     anyhow::ensure!(!is_first, "the first run fails");
///     Ok("exported")
/// });
/// assert_eq!(export.on_failure(OnFailure::Retry).await?, Some("exported"));
/// # anyhow::Ok(()) }).unwrap();
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnFailure {
    /// The loop logs a warning, pauses, and acquires the role again.
    ///
    /// The log shows the error as `{:#}` formats it, which includes the causes of an
    /// `anyhow::Error`. Three failures within five minutes are an
    /// [alarm](crate::alarm::AlarmKind::RoleFailing).
    ///
    /// If the work of `hold` fails after it has released its lock, the loop logs the failure and
    /// returns `None`, because another run would repeat the writes of the release. The work is
    /// retried only if those writes are known to have had no effect.
    Retry,
    /// The loop returns the error, whatever its kind is, or continues the panic.
    ///
    /// Unless the work has released its guard, it still runs again if that guard was lost, or after
    /// an error while the node or the client has lost contact with a quorum. That takes up to three
    /// election timeouts to notice, so a timeout during a short failover ends the loop.
    End,
}

/// A type parameter of the [`RoleLoop`] that `lead` and `hold` return. It gives that loop the
/// options for the failures and the progress of its work.
///
/// `T` is the value of the work. It is part of the type so that the compiler can infer it from the
/// function that runs the loop, even if the work is an endless `loop`.
#[derive(Debug)]
pub struct HolderOptions<T = ()>(pub(super) PhantomData<fn() -> T>);

/// What the loop does with a tenure that is [overdue](Tenure::overdue).
#[derive(Clone, Copy, Debug)]
pub(super) enum OverdueAction {
    DropTenure,
    /// The tenure drops the work automatically, and finishes its own writes before the session
    /// closes. The loop waits for that unless it has lost contact with the cluster.
    AwaitTenure,
}

/// What it means for a loop that the work which has made it, through a fenced handle, must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OuterStop {
    StopsLoop,
    /// The loop still acquires its role, but the next end of its work is final. Returning without a
    /// run would let the outer work take its task for done.
    AllowsLastRun,
}

impl Default for RoleOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_TTL,
            grace: DEFAULT_GRACE,
            stall_timeout: None,
            progress_timeout: None,
            ends_on_crash: false,
            bridges_losses: false,
            outer_stop: OuterStop::StopsLoop,
            on_failure: None,
            default_on_failure: OnFailure::End,
            overdue: OverdueAction::DropTenure,
        }
    }
}

/// Creates a loop that calls `serve` for each new session, and runs the returned future.
///
/// The future acquires the role, calls [`Tenure::begin`], and works. It is dropped when the session
/// is lost. A stop request also drops it: immediately if it has not called `begin`, and otherwise
/// after the grace period. `kind` and `name` describe the role in the log. A loop that is stopped
/// before the future has completed returns the default of `T`.
///
/// Pass a plain closure that calls an `async fn` with owned arguments, and call a clone of the
/// user's work through the bound `AsyncFnOnce`. With a borrowing call, the compiler cannot prove
/// that the loop is `Send` if the work captures a reference.
pub(super) fn keep_role<S, F, T, E, O>(
    store: &Store,
    kind: &'static str,
    name: &ObjectName,
    own_options: O,
    serve: S,
) -> RoleLoop<impl Future<Output = Result<T, E>> + use<S, F, T, E, O>, O>
where
    S: FnMut(Tenure) -> F,
    F: Future<Output = Result<T, TenureError<E>>>,
    T: Default,
    E: From<Error> + fmt::Display,
{
    let log = RoleLog::new(store, kind, name);
    // A loop with an invalid name fails in its first poll.
    let polls = PollMonitor::new(store, kind, name, &name.directory().unwrap_or_default());
    let control = Arc::new(RoleControl::new(store, log.name.to_string(), polls));
    let tenures = run_tenures(EndOnDrop(Arc::clone(&control)), log, serve);
    let outer_stop = follow_outer_stop(Arc::clone(&control));
    RoleLoop { control, tenures: Some(Box::pin(tenures)), outer_stop, own_options }
}

/// Stops the loop when the work that has made it is asked to stop.
fn follow_outer_stop(control: Arc<RoleControl>) -> Notice {
    Notice::new(&control.store.clone(), async move {
        if control.options().outer_stop == OuterStop::StopsLoop {
            control.store.until_loop_must_stop().await;
            control.stop();
        }
    })
}

impl<F, O, T, E> RoleLoop<F, O>
where
    F: Future<Output = Result<T, E>>,
    E: From<Error>,
{
    pub(super) fn when_overdue(self, action: OverdueAction) -> Self {
        self.control.change_options(|options| options.overdue = action);
        self
    }

    /// Lets each tenure create its entry in the commit that grants its session.
    pub(super) fn entering(
        self,
        entry: impl Fn() -> crate::error::Result<EntryRequest> + Send + Sync + 'static,
    ) -> Self {
        *self.control.first_entry.lock() = Some(Arc::new(entry));
        self
    }

    /// Lets stopping work run this loop once, through its fenced handle.
    pub(super) fn allow_last_run(self) -> Self {
        self.control.change_options(|options| options.outer_stop = OuterStop::AllowsLastRun);
        self
    }

    /// Makes the loop try to regain a lost role before the key of that role expires.
    ///
    /// The loop leaves the lease of a lost role to expire, and does not back off while it has no
    /// session. This suits only a role whose old key blocks no other process.
    pub(super) fn bridge_losses(self) -> Self {
        self.control.change_options(|options| options.bridges_losses = true);
        self
    }

    /// Sets the TTL of the sessions: how long others wait for the role after this process has died.
    ///
    /// The default is 10 s. A TTL below the [minimum](crate::lease::OpenSession) is raised to the
    /// minimum.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.control.change_options(|options| options.ttl = ttl);
        self
    }

    /// Frees the role as soon as the cluster sees that this process is gone, before the TTL passes.
    ///
    /// Fenced writes and tokens stay safe, but `valid_until` promises nothing: see
    /// [`OpenSession::end_on_crash`](crate::lease::OpenSession::end_on_crash).
    pub fn end_on_crash(self) -> Self {
        self.control.change_options(|options| options.ends_on_crash = true);
        self
    }

    /// Stops the loop gracefully when `stop` completes. The output of `stop` is ignored.
    ///
    /// The work [learns of the stop](crate::lock::LockGuard::stopping), and can finish within the
    /// [`grace`](Self::grace) period. After that period, the work is dropped. The loop then
    /// releases the role and closes its session. It returns `Ok`, unless it has met an error that
    /// [ends it](crate::role#errors). A loop that does not hold the role has no grace period. If
    /// the cluster has no majority, the loop waits at most three election timeouts for the release,
    /// which then continues in the background.
    ///
    /// The loop polls `stop` in its own task. To stop work that blocks its thread, use
    /// [`RoleHandle::stop`].
    pub fn until<S: Future>(
        self,
        stop: S,
    ) -> RoleLoop<impl Future<Output = Result<T, E>> + use<F, O, T, E, S>, O> {
        let Self { control, tenures, outer_stop, own_options } = self;
        let tenures =
            tenures.map(|tenures| Box::pin(run_and_stop(tenures, stop, Arc::clone(&control))));
        RoleLoop { control, tenures, outer_stop, own_options }
    }

    /// Sets how long the work can continue after it was asked to stop. The default is 5 s.
    ///
    /// The period applies whenever the loop gives up its role: after a stop or a resignation, if a
    /// leader is outranked, if a shard moves, and before a worker ends with an error. It also
    /// applies if a late renewal saves a session whose work was asked to stop. Work whose role is
    /// lost is dropped immediately.
    pub fn grace(self, grace: Duration) -> Self {
        self.control.change_options(|options| options.grace = grace);
        self
    }

    /// Gives up the role if the loop is not polled for `timeout`. The minimum is 100 ms.
    ///
    /// By default, the node renews the session as long as the process runs, even if the thread of
    /// the work is deadlocked. With this option, the node suspends the renewals after `timeout`.
    /// Unless the loop is polled again in time, the session expires at most one TTL later.
    ///
    /// A stall is a log event and an [alarm](crate::alarm::AlarmKind::RoleStalled).
    ///
    /// Work that blocks must yield at an `await` at least once per `timeout`. Work that is idle at
    /// an `await` keeps the role, because a timer wakes the loop. To detect a future that never
    /// completes, use `progress_timeout`.
    pub fn stall_timeout(self, timeout: Duration) -> Self {
        self.control.change_options(|options| options.stall_timeout = Some(timeout));
        self
    }

    /// Returns a handle with which other tasks observe the role, resign, or stop the loop.
    pub fn handle(&self) -> RoleHandle {
        RoleHandle::new(Arc::clone(&self.control))
    }

    /// Runs the loop on this thread, and blocks until it ends.
    ///
    /// The work of a leader or of a lock can block too. A thread cannot be stopped from outside, so
    /// such work must check [`is_stopping`](crate::lock::LockGuard::is_stopping) before each step.
    ///
    /// Do not use this on a thread of an async runtime: await the loop there.
    ///
    /// # Errors
    ///
    /// The errors that [end a loop](crate::role#errors).
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let lead = store.election("cron").lead("node 3", async |leadership| {
    ///     for job in ["backup", "report"] {
    ///         if leadership.is_stopping() {
    ///             break;
    ///         }
    ///         leadership.store().put("last-job", job).wait()?;
    ///     }
    ///     Ok::<_, quorate::Error>(())
    /// });
    /// lead.wait()?;
    /// assert_eq!(store.get("last-job").wait()?.kv.unwrap().value(), b"report");
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn wait(mut self) -> Result<T, E> {
        self.control.store.clone().block_until_done(Pin::new(&mut self))
    }
}

/// The options of [`lead`](crate::election::Election::lead) and [`hold`](crate::lock::Lock::hold).
impl<F, T> RoleLoop<F, HolderOptions<T>> {
    /// Sets whether failed work runs again or ends the loop.
    ///
    /// The default is [`End`](OnFailure::End) for `hold`. It is [`Retry`](OnFailure::Retry) for
    /// `lead`, and for every role that a `Replica` of `quorate-tcp` runs.
    pub fn on_failure(self, action: OnFailure) -> Self {
        self.control.change_options(|options| options.on_failure = Some(action));
        self
    }

    /// Runs failed work again, unless the caller chooses otherwise before or after this call.
    ///
    /// This is unstable: it exists for `quorate-tcp`.
    #[doc(hidden)]
    pub fn retry_by_default(self) -> Self {
        self.control.change_options(|options| options.default_on_failure = OnFailure::Retry);
        self
    }

    /// Gives up the role if the work reports no progress for `timeout`. The minimum is 100 ms.
    ///
    /// By default, work that awaits something that never completes keeps its role for ever. With
    /// this option, the work promises to call
    /// [`report_progress`](crate::lock::LockGuard::report_progress) at least once per `timeout`.
    /// Otherwise the session is no longer renewed, as after a
    /// [`stall_timeout`](Self::stall_timeout). It is not revoked, so
    /// [`valid_until`](crate::lock::LockGuard::valid_until) stays true.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let lead = store.election("import").lead("node 3", async |leadership| {
    ///     for batch in ["1", "2", "3"] {
    ///         leadership.store().put("imported", batch).await?;
    ///         leadership.report_progress();
    ///     }
    ///     anyhow::Ok(())
    /// });
    /// lead.progress_timeout(std::time::Duration::from_secs(60)).await?;
    /// assert_eq!(store.get("imported").await?.kv.unwrap().value(), b"3");
    /// # anyhow::Ok(()) }).unwrap();
    /// ```
    pub fn progress_timeout(self, timeout: Duration) -> Self {
        self.set_progress_timeout(timeout)
    }
}

impl<F, O> RoleLoop<F, O> {
    pub(super) fn set_progress_timeout(self, timeout: Duration) -> Self {
        self.control.change_options(|options| options.progress_timeout = Some(timeout));
        self
    }
}

/// Runs the loop `tenures`, and asks it to stop when `stop` completes.
async fn run_and_stop<F: Future>(
    mut tenures: Pin<Box<F>>,
    stop: impl Future,
    control: Arc<RoleControl>,
) -> F::Output {
    let mut stop = pin!(stop.fuse());
    poll_fn(|context| {
        if stop.as_mut().poll(context).is_ready() {
            control.stop();
        }
        tenures.as_mut().poll(context)
    })
    .await
}

/// `Unpin` is correct because the future is pinned in its own box, and the options are never
/// pinned.
impl<F, O> Unpin for RoleLoop<F, O> {}

impl<F, O, T, E> Future for RoleLoop<F, O>
where
    F: Future<Output = Result<T, E>>,
    E: From<Error>,
{
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { control, tenures: Some(tenures), outer_stop, .. } = &mut *self else {
            return Poll::Ready(Err(polled_after_completion().into()));
        };
        let result = ready!(control.polls.poll(context, |context| {
            // The loop learns the result through its stop signal.
            let _ = Pin::new(&mut *outer_stop).poll(context);
            tenures.as_mut().poll(context)
        }));
        self.tenures = None;
        Poll::Ready(result)
    }
}

impl<F, O> fmt::Debug for RoleLoop<F, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoleLoop")
            .field("role", &self.control.monitor.label)
            .finish_non_exhaustive()
    }
}
