//! Calls: what a caller awaits or blocks on.
//!
//! ```text
//!   Put, Get, Txn ..    a builder with options    one request        call/method_call.rs
//!   Call<T>             no options                an async function that makes one or several
//!                                                 requests
//! ```
//!
//! Both kinds have the same methods. [`impl_call`] adds them to a builder.

mod background;
mod deadline;
mod lazy;
mod method_call;
mod notice;
mod poll_monitor;
mod response;
mod steps;
mod task;

use std::fmt;
use std::future::Future;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

pub(crate) use self::background::{on_response, run_after};
use self::deadline::{CallTimeout, Obstacle, enforce_timeout};
pub(crate) use self::lazy::LazyCall;
pub(crate) use self::method_call::{Method, MethodCall, PlainCall, SubmitContext, Submitted};
pub use self::notice::Notice;
pub(crate) use self::poll_monitor::PollMonitor;
pub(crate) use self::response::PendingResponse;
pub(crate) use self::steps::{Steps, StepsLeft, yield_now};
pub(crate) use self::task::BackgroundTask;
use super::encode::encode_command;
use crate::api::Store;
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::base::sync::thread::{self, Thread};
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::TypedCommand;
use crate::requests::{Scheduler, TypedRequest};

/// The extra time that a blocking call waits after its timeout, so that the node's own timeout
/// error can arrive.
///
/// The call prefers the error of the node, because that error says whether a write can still be
/// applied. The error usually arrives within a millisecond.
const MAX_RESPONSE_DELAY: Duration = Duration::from_millis(25);

/// The remedy for a timeout of zero, if the call has no variant that does not wait.
pub(crate) const SET_LONGER_TIMEOUT: &str = "set a longer timeout";

/// The remedy for a timeout of zero in a `try_` method.
pub(crate) const REMOVE_TIMEOUT: &str = "remove the timeout; an attempt never waits for others";

/// A request that does nothing until the caller awaits it or calls [`wait`](Self::wait).
///
/// Most methods that have no options return a `Call`, for example
/// [`Store::revoke`](crate::Store::revoke). Their documentation lists the errors. Requests
/// with options, such as [`Put`](crate::kv::Put), have their own types with the same methods.
///
/// A call works on every async runtime, and also without one. It can be dropped at any time:
///
/// - Before it is polled, it has had no effect. There is one exception: a call that has consumed a
///   guard or a session releases it in the background.
/// - Later, a write that was submitted may still take effect, at most once. A call that waits for
///   other clients, for example for a lock, stops waiting and leaves nothing behind.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let lease = store.grant(Duration::from_secs(60)).await?.id;
/// let revoke = store.revoke(lease).timeout(Duration::from_secs(10));
/// // The call has had no effect yet.
/// assert_eq!(store.leases().await?.leases, [lease]);
/// revoke.await?;
/// assert!(store.leases().await?.leases.is_empty());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "calls do nothing unless you `.await` them or call `wait`"]
pub struct Call<T> {
    store: Store,
    timeout: Option<Duration>,
    /// With a goal, `timeout` applies to the whole call. Without one, it applies to each request.
    goal: Option<CallGoal<T>>,
    obstacle: Option<Obstacle>,
    /// What to do instead of a timeout of zero, if the call refuses one.
    zero_timeout_remedy: Option<&'static str>,
    state: CallState<T>,
}

struct CallGoal<T> {
    /// What the call waits for, as in the error "the deadline passed before {text}".
    text: &'static str,
    /// Always [`enforce_timeout`]. Storing the function saves `Call` the bound `T: 'static`.
    enforce_timeout: fn(StepFuture<T>, Arc<CallTimeout>) -> Result<StepFuture<T>>,
}

enum CallState<T> {
    New(Box<dyn FnOnce(CallContext) -> StepFuture<T> + Send>),
    Running { steps: StepFuture<T>, limit: Option<Arc<CallTimeout>> },
    Ended,
}

type StepFuture<T> = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

/// The store handle and the settings that a [`Call`] uses for its requests.
#[derive(Clone)]
pub(crate) struct CallContext {
    pub(crate) store: Store,
    /// The timeout of each request. `None` for the `request_timeout` of the node.
    timeout: Option<Duration>,
    /// A lower bound for the timeout of each request.
    min_timeout: Duration,
    /// Whether the calling thread writes the node's log while it waits. This is true only for a
    /// blocking call without a timeout.
    runs_log_io: bool,
    /// The timeout of the whole call, if it has one.
    limit: Option<Arc<CallTimeout>>,
}

impl<T> Call<T> {
    /// Creates a call that runs `steps`. Its timeout applies to each request that `steps` makes.
    pub(crate) fn new<F>(
        store: &Store,
        steps: impl FnOnce(CallContext) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Self {
            store: store.clone(),
            timeout: None,
            goal: None,
            obstacle: None,
            zero_timeout_remedy: None,
            state: CallState::New(Box::new(|context| Box::pin(steps(context)))),
        }
    }

    /// Applies the timeout to the whole call instead of each request. This suits calls that wait
    /// for other clients.
    ///
    /// `goal` is the end of the timeout error: "the deadline passed before {goal}".
    pub(crate) fn waits_until(mut self, goal: &'static str) -> Self
    where
        T: 'static,
    {
        self.goal = Some(CallGoal { text: goal, enforce_timeout });
        self
    }

    /// Makes the call fail before its first step if its timeout is zero. The error has `remedy`.
    ///
    /// Callers set such a timeout to avoid a wait for others. But no response of the cluster can
    /// arrive in that time, so the usual error would wrongly blame the cluster or another caller.
    pub(crate) fn refuse_zero_timeout(mut self, remedy: &'static str) -> Self {
        self.zero_timeout_remedy = Some(remedy);
        self
    }

    /// Makes the timeout error say why the call was waiting. The error runs `obstacle` once, with
    /// the token of the caller if it is [in a wait queue](CallContext::while_queued).
    pub(crate) fn explain_timeout(
        mut self,
        obstacle: impl Fn(Option<Revision>) -> String + Send + Sync + 'static,
    ) -> Self {
        self.obstacle = Some(Box::new(obstacle));
        self
    }

    /// Sets the time after which the call fails with [`Timeout`](ErrorKind::Timeout).
    ///
    /// The node runs the timer, so no async runtime is needed. Setting the timeout has no effect
    /// after the call was polled. The default depends on the call:
    ///
    /// - A single request has the [`request_timeout`](crate::Config::request_timeout) of the node.
    ///   With [`Duration::MAX`], it waits as long as possible. A write still times out after at
    ///   most one hour, because a write that stays pending can block later ones. After a timeout,
    ///   the write may have taken effect.
    /// - A call that waits for other clients has no timeout, but each of its requests has one. A
    ///   request that times out is repeated if that is safe. If it is not, for example in `try_`
    ///   methods, the call fails with `Timeout` too. With a timeout, no request gives up before the
    ///   deadline of the call. The call then stops waiting even if it is not polled, and returns
    ///   `Timeout`. If the call needs a response from the cluster, a timeout of zero fails
    ///   immediately, even if a lock is free or a job is ready: use a `try_` method instead.
    ///
    /// A blocking call with a timeout returns at most 50 ms after the timeout, even if the disk
    /// hangs. A blocking call without a timeout may write the log on the caller's thread, and then
    /// waits for the disk.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Blocks the thread until the call completes.
    ///
    /// Do not use this on a thread of an async runtime: await the call there.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of the method that has created the call.
    pub fn wait(mut self) -> Result<T> {
        self.start(true)?;
        let store = self.store.clone();
        let delay = if self.goal.is_some() { Duration::ZERO } else { MAX_RESPONSE_DELAY };
        let limit = self.timeout.map(|timeout| timeout.saturating_add(delay));
        store
            .block_on(limit, |context| Pin::new(&mut self).poll(context))
            .unwrap_or_else(|| Err(self.no_result_error()))
    }

    /// Creates the future that runs the call's steps, unless the call has started already.
    fn start(&mut self, is_blocking: bool) -> Result<()> {
        let steps = match std::mem::replace(&mut self.state, CallState::Ended) {
            CallState::New(steps) => steps,
            started => {
                self.state = started;
                return Ok(());
            }
        };

        if let Some(remedy) = self.zero_timeout_remedy
            && self.timeout == Some(Duration::ZERO)
        {
            let text = format!(
                "the timeout is zero, but the call needs a response from the cluster: {remedy}"
            );
            return Err(Error::new(ErrorKind::Timeout, text));
        }

        let limit = self.goal.as_ref().zip(self.timeout).map(|(goal, timeout)| {
            Arc::new(CallTimeout {
                store: self.store.clone(),
                timeout,
                deadline: self.store.now().after(timeout),
                goal: goal.text,
                obstacle: self.obstacle.take(),
                queued_token: Mutex::default(),
                noted_obstacle: Mutex::default(),
            })
        });
        let mut steps = steps(CallContext {
            store: self.store.clone(),
            timeout: self.timeout.filter(|_| self.goal.is_none()),
            min_timeout: Duration::ZERO,
            // A call with a timeout must not write the log, because the disk could block its thread
            // beyond the timeout.
            runs_log_io: is_blocking && self.timeout.is_none(),
            limit: limit.clone(),
        });
        // A blocking call does not need a timer, because its thread wakes at the deadline.
        if !is_blocking && let (Some(goal), Some(limit)) = (&self.goal, &limit) {
            steps = (goal.enforce_timeout)(steps, Arc::clone(limit))?;
        }
        self.state = CallState::Running { steps, limit };
        Ok(())
    }

    /// Returns the error for a call that has stopped waiting before its steps have completed.
    fn no_result_error(&self) -> Error {
        if let Err(error) = self.store.backend().check_running() {
            return error.with_unknown_outcome();
        }
        if let CallState::Running { limit: Some(limit), .. } = &self.state {
            return limit.error();
        }
        if self.timeout.is_none() {
            return self.store.shutdown_error();
        }
        // The pending request may be a write that the cluster still applies.
        Error::new(ErrorKind::Timeout, "the deadline passed before the node responded")
            .with_unknown_outcome()
    }
}

impl<T> Future for Call<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let this = self.get_mut();
        this.start(false)?;
        let CallState::Running { steps, .. } = &mut this.state else {
            return Poll::Ready(Err(polled_after_completion()));
        };
        let result = steps.as_mut().poll(context);
        if result.is_ready() {
            this.state = CallState::Ended;
        }
        result
    }
}

impl<T> fmt::Debug for Call<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            CallState::New(_) => "new",
            CallState::Running { .. } => "waiting",
            CallState::Ended => "ended",
        };
        f.debug_struct("Call")
            .field("timeout", &self.timeout)
            .field("state", &format_args!("{state}"))
            .finish_non_exhaustive()
    }
}

impl CallContext {
    /// Returns the context for requests that a future makes outside of a [`Call`].
    pub(crate) fn new(store: Store) -> Self {
        Self { store, timeout: None, min_timeout: Duration::ZERO, runs_log_io: false, limit: None }
    }

    /// Like [`new`](Self::new), but each request waits as long as possible.
    pub(crate) fn without_timeout(store: Store) -> Self {
        Self { timeout: Some(Duration::MAX), ..Self::new(store) }
    }

    /// Returns the context for requests that are repeated after a timeout, as all loops do.
    pub(crate) fn for_retries(self) -> Self {
        Self { min_timeout: self.store.backend_limits().retry_timeout(), ..self }
    }

    /// Gives each request `timeout`, unless the call has its own. The whole call can take longer.
    pub(crate) fn with_request_timeout(self, timeout: Option<Duration>) -> Self {
        let timeout = self.timeout.or(timeout);
        Self { timeout, runs_log_io: self.runs_log_io && timeout.is_none(), ..self }
    }

    /// Returns the context for requests that run together.
    ///
    /// A thread that writes the log blocks in each request, so it would run them one at a time.
    pub(crate) fn concurrent(&self) -> Self {
        Self { runs_log_io: false, ..self.clone() }
    }

    /// Returns the timeout of each request.
    pub(crate) fn request_timeout(&self) -> Duration {
        let timeout = self.timeout.unwrap_or_else(|| self.store.backend().default_timeout());
        let timeout = timeout.max(self.min_timeout);
        if self.limit.is_none() {
            return timeout;
        }
        // No single request gives up before the call, whose error says more.
        timeout.max(self.remaining().saturating_add(MAX_RESPONSE_DELAY))
    }

    /// Returns the time that is left of the timeout of the whole call.
    pub(super) fn remaining(&self) -> Duration {
        self.limit.as_ref().map_or(Duration::MAX, |limit| limit.deadline.since(self.store.now()))
    }

    /// Runs `wait`, in which the entry with `token` waits for its turn. If the call times out
    /// during that wait, its error is [contended](Error::is_contended).
    pub(crate) async fn while_queued<T>(
        &self,
        token: Revision,
        wait: impl Future<Output = T>,
    ) -> T {
        let _queued = self.limit.as_ref().map(|limit| {
            let before = limit.queued_token.lock().replace(token);
            DropGuard::new(&limit.queued_token, move |token| *token.lock() = before)
        });
        wait.await
    }

    /// Records that other callers have used up the time of this call, whatever its next steps are.
    pub(crate) fn note_contention(&self, token: Revision) {
        if let Some(limit) = &self.limit {
            *limit.queued_token.lock() = Some(token);
        }
    }

    /// Records what the call waits for. The error of a timeout has the last text after the goal.
    pub(crate) fn note_obstacle(&self, text: String) {
        if let Some(limit) = &self.limit {
            *limit.noted_obstacle.lock() = Some(text);
        }
    }

    /// Runs a request builder, such as a [`Get`](crate::kv::Get).
    pub(crate) async fn run<R: BuiltRequest>(&self, request: R) -> Result<R::Response> {
        // A request with a timeout of its own would not write the log on this thread.
        if self.runs_log_io {
            return request.block();
        }
        if self.timeout.is_none() && self.limit.is_none() && self.min_timeout.is_zero() {
            return request.await;
        }
        request.with_timeout(self.request_timeout()).await
    }

    /// Proposes a command.
    pub(crate) async fn write<C: TypedCommand>(&self, command: C) -> Result<C::Response> {
        self.submit(encode_command(&self.store, command)?).await
    }

    pub(crate) async fn submit<R: TypedRequest>(&self, request: R) -> Result<R::Response> {
        MethodCall::plain(&self.store, request).complete(self).await
    }
}

/// A request builder that [`CallContext::run`] can run. [`impl_call`] implements this trait.
pub(crate) trait BuiltRequest: Future<Output = Result<Self::Response>> + Sized {
    type Response;

    fn with_timeout(self, timeout: Duration) -> Self;

    fn block(self) -> Result<Self::Response>;
}

/// Returns the error for a response that has the right type, but contradicts its request.
pub(crate) fn faulty_response(content: &str) -> Error {
    Error::corrupt(format!("the member has responded with {content}: see its log"))
}

pub(crate) fn polled_after_completion() -> Error {
    Error::invalid("future polled after completion")
}

/// Blocks the thread until `poll` is ready.
///
/// Returns `None` after `timeout`, or if the backend has shut down.
pub(crate) fn block_on<T>(
    scheduler: &dyn Scheduler,
    timeout: Option<Duration>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    struct ThreadWaker {
        thread: Thread,
        woken: AtomicBool,
    }

    impl Wake for ThreadWaker {
        fn wake(self: Arc<Self>) {
            self.woken.store(true, Ordering::SeqCst);
            self.thread.unpark();
        }
    }

    let deadline = timeout.map(|timeout| scheduler.now().after(timeout));
    let thread_waker =
        Arc::new(ThreadWaker { thread: thread::current(), woken: AtomicBool::new(false) });
    let waker = Waker::from(Arc::clone(&thread_waker));
    loop {
        if let Poll::Ready(value) = poll(&mut Context::from_waker(&waker)) {
            return Some(value);
        }
        // Check the deadline here as well as in `park`. If the future wakes itself on every poll,
        // `park` always returns at once and never reports the timeout.
        if deadline.is_some_and(|deadline| deadline <= scheduler.now()) {
            return None;
        }
        if !scheduler.park(&|| thread_waker.woken.load(Ordering::SeqCst), deadline) {
            return None;
        }
        thread_waker.woken.store(false, Ordering::SeqCst);
    }
}

/// Implements the timeout, the blocking methods and the future of a builder.
///
/// The builder must have a field `call` with the methods `set_timeout`, `wait` and `poll`.
macro_rules! impl_call {
    ($builder:ident $(<$param:ident>)? -> $response:ty) => {
        impl $(<$param>)? $builder $(<$param>)? {
            /// Sets the timeout of the request: see [`Call::timeout`](crate::Call::timeout).
            pub fn timeout(mut self, timeout: ::std::time::Duration) -> Self {
                self.call.set_timeout(timeout);
                self
            }

            /// Blocks the thread until the request completes.
            ///
            /// Do not use this on a thread of an async runtime: await the request there.
            ///
            /// # Errors
            ///
            /// The errors that are listed in the documentation of this type.
            pub fn wait(mut self) -> crate::Result<$response> {
                self.call.wait()
            }
        }

        impl $(<$param>)? $crate::api::call::BuiltRequest for $builder $(<$param>)? {
            type Response = $response;

            fn with_timeout(self, timeout: ::std::time::Duration) -> Self {
                self.timeout(timeout)
            }

            fn block(self) -> crate::Result<$response> {
                self.wait()
            }
        }

        impl $(<$param>)? ::std::future::Future for $builder $(<$param>)? {
            type Output = crate::Result<$response>;

            fn poll(
                mut self: ::std::pin::Pin<&mut Self>,
                context: &mut ::std::task::Context<'_>,
            ) -> ::std::task::Poll<Self::Output> {
                self.call.poll(context)
            }
        }
    };
}

pub(crate) use impl_call;
