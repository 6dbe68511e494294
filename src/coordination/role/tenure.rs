//! The tenures of a role (the passes of its loop), and the pauses between them.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::{Future, pending};
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};

use super::handle::{EndOnDrop, HeldRole, RoleControl, TenureStage};
use super::watchdog::{ProgressPromise, Watchdog, suspend_after_loss};
use super::{Contained, OnFailure, OuterStop, OverdueAction, RoleLog, RoleOptions, WorkFailure};
use crate::api::call::{BackgroundTask, CallContext};
use crate::api::retry::{LoopMonitor, Retry, contact_lost, has_lost_contact, is_fatal, pause};
use crate::api::{
    LeaseChoice, Session, SessionRef, SessionTerms, StopCause, StopSignal, StopSource, Store,
    run_unless,
};
use crate::base::time::{Instant, timeouts};
use crate::coordination::call_session::CallSession;
use crate::coordination::guard::LockGuard;
use crate::coordination::wait_queue::Entered;
use crate::error::{Error, ErrorKind, Result};

/// The lowest allowed timeout for stalls and for progress. With a shorter timeout, ordinary
/// scheduling delays would count as stalls.
const MIN_STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// How often a loop checks whether the release by its work has failed.
const RELEASE_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// One pass of the loop: a session with which a role is acquired and held.
pub(in crate::coordination) struct Tenure {
    pub(in crate::coordination) session_ref: SessionRef,
    /// The entry that was created together with the session, if any.
    entered: Option<Entered>,
    /// Raised when the work must finish.
    pub(in crate::coordination) stop: StopSignal,
    pub(in crate::coordination) grace: Duration,
    pub(in crate::coordination) log: RoleLog,
    watchdog: Arc<Watchdog>,
    control: Arc<RoleControl>,
}

/// Why a tenure has failed.
pub(in crate::coordination) enum TenureError<E> {
    /// The role could not be acquired, or it was lost.
    Role(Error),
    Work(WorkFailure<E>),
}

impl<E> From<Error> for TenureError<E> {
    fn from(error: Error) -> Self {
        Self::Role(error)
    }
}

impl Tenure {
    /// Returns the session with which the tenure enters its wait queue.
    pub(in crate::coordination) fn call_session(&mut self) -> CallSession {
        CallSession::outer(&self.session_ref, self.entered.take())
    }

    /// Records that the role is now held. Without a `guard`, it is held as long as the session
    /// lasts.
    pub(in crate::coordination) fn begin(&self, guard: Option<&LockGuard>) {
        let entry = guard.map(|guard| guard.entry().clone());
        if let Some(entry) = &entry {
            entry.set_stop(StopSource::Loop(self.stop.clone()));
        }
        let session_ref = self.session_ref.clone();
        let since = self.control.store.now();
        self.control.begin_role(HeldRole { session_ref, entry, since, log: self.log.clone() });
    }

    /// Begins the role of `guard`, and runs `work` with a guard of its own while the role is held.
    pub(in crate::coordination) async fn run_work<T, E, W: Future<Output = Result<T, E>>>(
        &self,
        guard: &LockGuard,
        work: impl FnOnce(LockGuard) -> W,
    ) -> Result<T, TenureError<E>> {
        self.begin(Some(guard));
        let _warning = self.stop_before_expiry();
        let promise = self.promise_progress();
        let own_guard = guard.share(promise.as_ref()).with_role_reserve();
        let work = Some(async move { work(own_guard).await });
        // Keep the work out of this future, which the application may have on its stack.
        let mut work = Box::pin(work);
        guard.run_while_held(Contained::new(work.as_mut())).await?.map_err(TenureError::Work)
    }

    /// Asks the work to stop if the session is about to expire, until the result is dropped.
    pub(in crate::coordination) fn stop_before_expiry(&self) -> BackgroundTask {
        let control = Arc::clone(&self.control);
        let needs_session = move || !control.stage().is_given_up();
        self.stop.before_expiry(&self.control.store, &self.session_ref, needs_session)
    }

    /// Returns the promise for one run of the work, if the loop has a timeout for progress.
    pub(in crate::coordination) fn promise_progress(&self) -> Option<ProgressPromise> {
        let timeout = self.control.options().progress_timeout?;
        Some(self.watchdog.promise(timeout, "the work has reported no progress"))
    }

    /// Ends the tenure because of an error that a part of it cannot survive.
    ///
    /// If the role is lost, this returns `error`, and the caller must drop its work. Otherwise the
    /// work is asked to stop, and the tenure ends with `error` after the work or the grace period.
    pub(in crate::coordination) fn fail(&self, error: Error) -> Result<()> {
        if error.kind() == ErrorKind::Lost {
            return Err(error);
        }
        self.control.set_tenure_error(error);
        self.stop.raise(StopCause::Error);
        Ok(())
    }

    pub(in crate::coordination) fn monitor(&self) -> &Arc<LoopMonitor> {
        &self.control.monitor
    }

    /// Returns a future that completes when a stop was requested and any grace period has passed.
    pub(in crate::coordination) fn overdue(&self) -> impl Future<Output = ()> + use<> {
        let control = Arc::clone(&self.control);
        let stop = self.stop.clone();
        let grace = self.grace;
        async move {
            stop.grace_started().await;
            if control.stage() != TenureStage::Waiting {
                wait_out_grace(&control, grace).await;
            }
        }
    }
}

/// Waits for the grace period of work that was asked to stop.
///
/// Work that has released its role blocks no other process, so only a stop of the whole loop
/// limits its time.
fn wait_out_grace(control: &RoleControl, grace: Duration) -> BoxFuture<'_, ()> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let loop_overdue = async {
            control.loop_stop.raised().await;
            pause(&control.store, grace).await
        };
        let role_overdue = async {
            pause(&control.store, grace).await?;
            wait_while_released(control).await
        };
        // A pause fails only if the backend has ended, and the role is lost then.
        let _ = run_unless(loop_overdue, role_overdue).await;
    })
}

/// Waits while the work has released its role. Fails if the backend ends.
async fn wait_while_released(control: &RoleControl) -> Result<()> {
    // Check repeatedly, because a pending release can still find that the role was lost.
    while control.stage().is_given_up() {
        pause(&control.store, RELEASE_CHECK_PAUSE).await?;
    }
    Ok(())
}

/// What keeps a loop from running its work again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastRun {
    /// The loop was stopped.
    Stopped,
    /// The work has released its lock, which may have committed writes.
    Released,
    /// The work that has made the loop is stopping, and waits for the result.
    OuterStop,
}

impl LastRun {
    /// Returns why a tenure that ends in `stage` is the last one, even without a stop of the loop.
    fn of(stage: TenureStage, control: &RoleControl) -> Option<Self> {
        let is_last_for_outer = || {
            control.options().outer_stop == OuterStop::AllowsLastRun
                && control.store.is_work_stopping()
        };
        match stage {
            TenureStage::Waiting => None,
            _ if is_last_for_outer() => Some(Self::OuterStop),
            TenureStage::Released => Some(Self::Released),
            TenureStage::Gained | TenureStage::Resigned => None,
        }
    }
}

/// What the end of a tenure means for the next one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EndKind {
    /// The work has finished, so no tenure follows.
    Finished,
    /// The work was stopped, or the role was never gained.
    Clean,
    /// The work has returned an error while it had its role. An outage can be the cause.
    WorkError,
    /// The role was gained, and the tenure has failed in another way.
    Failure,
}

impl EndKind {
    fn of<T, E>(end: &TenureEnd<T, E>, stage: TenureStage) -> Self {
        match (end, stage) {
            (TenureEnd::Finished(_), _) => Self::Finished,
            (TenureEnd::Stopped(..), _) | (_, TenureStage::Waiting) => Self::Clean,
            (TenureEnd::Failed(TenureError::Work(WorkFailure::Error(_))), TenureStage::Gained) => {
                Self::WorkError
            }
            (TenureEnd::Failed(_), _) => Self::Failure,
        }
    }
}

/// How a tenure has ended. The work returns a `Result<T, E>`.
enum TenureEnd<T, E> {
    /// The work has returned `Ok` without being asked to stop. This ends the loop.
    Finished(T),
    /// The work was asked to stop, and has returned `Ok` or was dropped.
    Stopped(StopCause, Option<T>),
    Failed(TenureError<E>),
}

/// Runs one tenure after the other.
pub(super) async fn run_tenures<S, F, T, E>(
    running: EndOnDrop,
    log: RoleLog,
    mut serve: S,
) -> Result<T, E>
where
    S: FnMut(Tenure) -> F,
    F: Future<Output = Result<T, TenureError<E>>>,
    T: Default,
    E: From<Error> + Display,
{
    let control = &running.0;
    let mut retry = control.monitor.retry();
    let store = control.store.clone();
    let options = control.options();
    check_options(&options)?;
    let context = CallContext::new(store.clone()).for_retries();

    while let Some(stop) = control.start_tenure() {
        let started_at = store.now();
        let Some(opened) = open_session(control, &context, &stop).await else { break };
        let (opened, entered) = match opened {
            Ok((session, entered)) => (Ok(session), entered),
            Err(error) => (Err(error), None),
        };

        let end = match &opened {
            Err(error) => TenureEnd::Failed(error.clone().into()),
            Ok(session) => {
                retry.clear_obstacle();
                let tenure = Tenure {
                    session_ref: session.session_ref().clone(),
                    entered,
                    stop,
                    grace: options.grace,
                    log: log.clone(),
                    watchdog: Watchdog::new(&store),
                    control: Arc::clone(control),
                };
                supervise(tenure, &mut serve).await
            }
        };
        let stage = control.stage();
        let end_kind = EndKind::of(&end, stage);
        let last_run = match end_kind {
            // Looking at an outer stop counts as seeing it, so the outer work would run again.
            EndKind::Finished => None,
            _ => LastRun::of(stage, control),
        };
        let rejoin_at = match &opened {
            Ok(session) if !session.is_lost() => None,
            _ => options.bridges_losses.then(|| rejoin_time(&store, started_at)),
        };
        let held_for = control.end_role(&end.reason());

        let on_failure = match (end_kind, options.on_failure.unwrap_or(options.default_on_failure))
        {
            // The requests of the work fail during an outage, which must not end all loops. But a
            // release may have committed writes, which another run would repeat.
            (EndKind::WorkError, OnFailure::End) if has_lost_contact(&store).await => {
                OnFailure::Retry
            }
            (_, chosen) => chosen,
        };
        // Decide first, so that the status shows an error while the session is still closing.
        let next = decide_after(end, on_failure, last_run, control, &log, &mut retry);
        match (opened, end_kind) {
            (Ok(session), EndKind::WorkError | EndKind::Failure)
                if options.bridges_losses && next.is_continue() =>
            {
                session.orphan();
            }
            (Ok(session), _) => release(&store, session).await,
            (Err(_), _) => {}
        }
        match next {
            ControlFlow::Continue(()) => {}
            ControlFlow::Break(Ok(value)) => return Ok(value),
            ControlFlow::Break(Err(WorkFailure::Error(error))) => return Err(error),
            ControlFlow::Break(Err(WorkFailure::Panic(panic))) => resume_unwind(panic),
        }

        let span = match rejoin_at {
            Some(at) => {
                retry.reset_pause();
                at.since(store.now())
            }
            None => retry.next_pause(held_for),
        };
        pause_unless_stopped(control, span).await?;
    }
    Ok(T::default())
}

/// A new session, and its entry if the same commit has created it.
type Opened = (Session, Option<Entered>);

/// Opens the session of a tenure, if possible together with its entry. Returns `None` after a stop.
fn open_session<'a>(
    control: &'a RoleControl,
    context: &'a CallContext,
    stop: &'a StopSignal,
) -> BoxFuture<'a, Option<Result<Opened>>> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let store = &control.store;
        let RoleOptions { ttl, ends_on_crash, .. } = control.options();
        let terms =
            SessionTerms { ttl, is_tied: ends_on_crash, timeout: context.request_timeout() };
        let choice = LeaseChoice::default();
        let mut open = pin!(async {
            let describe = control.first_entry.lock().clone();
            // The tenure itself reports an invalid name.
            let Some(Ok(first)) = describe.map(|describe| describe()) else {
                return Ok((terms.open(store, None).await?, None));
            };
            let open = terms.open(store, Some(&choice));
            first.enter_with_grant(context, &choice, open, Session::session_ref).await
        });
        if let Ok(opened) = run_unless(stop.raised(), open.as_mut()).await {
            return Some(opened);
        }
        // The entry may hold the role already, which the loop must release before it ends.
        if choice.chosen().is_some()
            && let Ok(Ok((session, entered))) = run_unless(contact_lost(store), open).await
        {
            drop(entered);
            release(store, session).await;
        }
        None
    })
}

/// Returns when a loop that bridges losses tries again, after a tenure without a session.
///
/// The interval counts from the start of the tenure. So during an outage, a request is always
/// waiting for the quorum, and only immediate errors cause a pause.
fn rejoin_time(store: &Store, started_at: Instant) -> Instant {
    started_at.after(timeouts::REJOIN.of(store.backend_limits().election_timeout))
}

/// Waits between two tenures, unless the loop is asked to stop.
fn pause_unless_stopped(control: &RoleControl, span: Duration) -> BoxFuture<'_, Result<()>> {
    let paused = run_unless(control.loop_stop.raised(), pause(&control.store, span));
    // The box keeps the code out of the host's crate.
    Box::pin(async { paused.await.unwrap_or(Ok(())) })
}

/// Runs a tenure until it returns, is overdue or loses its session.
async fn supervise<F, T, E>(tenure: Tenure, serve: impl FnOnce(Tenure) -> F) -> TenureEnd<T, E>
where
    F: Future<Output = Result<T, TenureError<E>>>,
{
    let control = Arc::clone(&tenure.control);
    let session_ref = tenure.session_ref.clone();
    let watchdog = Arc::clone(&tenure.watchdog);
    let stop = tenure.stop.clone();
    let log = tenure.log.clone();
    let store = &control.store;
    let options = control.options();

    let is_watched = options.stall_timeout.or(options.progress_timeout).is_some();
    let _watchdog = is_watched.then(|| watchdog.start(&session_ref, &log));
    // A loop that has lost its fence ends at its next poll. If it hangs, its session must expire.
    let _expiry = suspend_after_loss(store, &session_ref);
    let overdue = tenure.overdue();
    let cutoff = async {
        overdue.await;
        match options.overdue {
            OverdueAction::DropTenure if control.stage() != TenureStage::Waiting => {
                log.dropped_work(options.grace);
            }
            OverdueAction::DropTenure => {}
            OverdueAction::AwaitTenure => contact_lost(store).await,
        }
    };
    let watched = run_unless(report_polls(store, &watchdog, options.stall_timeout), cutoff);
    let interruption = run_unless(session_lost(&control, &session_ref), watched);
    // Wrap the work only once. The compiler limits the depth of a future that must be `Send`, and
    // nested loops add up.
    let served = pin!(serve(tenure));
    // Read `stop` when the work ends, before the session closes. Otherwise a resignation during the
    // close would turn `Finished` into `Stopped`, and the loop would run the finished work again.
    match run_unless(interruption, served).await.map_err(Result::flatten) {
        Ok(result) => TenureEnd::of_work(Some(result), &stop),
        Err(Ok(())) => TenureEnd::of_work(None, &stop),
        Err(Err(error)) => TenureEnd::Failed(error.into()),
    }
}

/// Waits until the session is lost. For work that has released its role, waits until the backend
/// ends instead, because dropping that work would repeat what it has committed.
fn session_lost<'a>(control: &'a RoleControl, session_ref: &'a SessionRef) -> BoxFuture<'a, Error> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let Err(lost) = session_ref.run(pending::<Result<Infallible>>()).await;
        if lost.kind() == ErrorKind::Lost
            && let Err(ended) = wait_while_released(control).await
        {
            return ended;
        }
        lost
    })
}

impl<T, E> TenureEnd<T, E> {
    /// Classifies how the work has ended. `result` is `None` if the work was dropped after a stop.
    fn of_work(result: Option<Result<T, TenureError<E>>>, stop: &StopSignal) -> Self {
        match (result, stop.cause()) {
            (Some(Err(error)), _) => Self::Failed(error),
            (Some(Ok(value)), None) => Self::Finished(value),
            // A late renewal has saved the session, and the warning has not cut the work short.
            (Some(Ok(value)), Some(StopCause::Expiry)) if !stop.is_noticed() => {
                Self::Finished(value)
            }
            (Some(Ok(value)), Some(cause)) => Self::Stopped(cause, Some(value)),
            (None, cause) => Self::Stopped(cause.expect("only a stop drops the work"), None),
        }
    }

    /// Returns why the role has ended, for the log.
    fn reason(&self) -> String
    where
        E: Display,
    {
        match self {
            Self::Finished(_) => "the work has returned".to_owned(),
            Self::Stopped(cause, _) => cause.describe().to_owned(),
            Self::Failed(TenureError::Role(error)) => error.to_string(),
            Self::Failed(TenureError::Work(failure)) => {
                format!("the work has failed: {}", describe_failure(failure))
            }
        }
    }
}

fn describe_failure<E: Display>(failure: &WorkFailure<E>) -> String {
    // The alternate form of an `anyhow::Error` includes its causes.
    failure.text(|error| format!("{error:#}"))
}

/// Returns the result of the loop if it must end after this tenure. Otherwise reports any error.
fn decide_after<T: Default, E: From<Error> + Display>(
    end: TenureEnd<T, E>,
    on_failure: OnFailure,
    last_run: Option<LastRun>,
    control: &RoleControl,
    log: &RoleLog,
    retry: &mut Retry,
) -> ControlFlow<Result<T, WorkFailure<E>>> {
    let fail = |error: Error| ControlFlow::Break(Err(WorkFailure::Error(error.into())));
    let last_run = if control.loop_stop.is_raised() { Some(LastRun::Stopped) } else { last_run };
    let mut returned = None;
    let error = match end {
        TenureEnd::Finished(value) => return ControlFlow::Break(Ok(value)),
        TenureEnd::Stopped(_, value) => {
            returned = value;
            None
        }
        TenureEnd::Failed(TenureError::Role(error)) => Some(error),
        TenureEnd::Failed(TenureError::Work(failure)) => {
            if on_failure == OnFailure::End {
                return ControlFlow::Break(Err(failure));
            }
            let text = describe_failure(&failure);
            match last_run {
                Some(LastRun::OuterStop) => return ControlFlow::Break(Err(failure)),
                Some(LastRun::Stopped) => log.failed_to_stop(&text),
                Some(LastRun::Released) => log.failed_after_release(&text),
                None => {
                    log.count_failure();
                    return retry.continue_after(&text).map_or_else(fail, ControlFlow::Continue);
                }
            }
            return ControlFlow::Break(Ok(T::default()));
        }
    };
    let error = control.take_tenure_error().or(error);
    if error.is_none() {
        retry.reset();
    }
    // A host that stops a loop may close its node before the loop has seen the stop.
    let must_report = |error: &Error| is_fatal(error.kind()) && error.kind() != ErrorKind::Closed;
    match last_run {
        Some(LastRun::Stopped) if !error.as_ref().is_some_and(must_report) => {
            return ControlFlow::Break(Ok(returned.unwrap_or_default()));
        }
        Some(LastRun::Released | LastRun::OuterStop) => {
            return match returned {
                Some(value) => ControlFlow::Break(Ok(value)),
                None => fail(error.unwrap_or_else(dropped_work_error)),
            };
        }
        Some(LastRun::Stopped) | None => {}
    }
    let Some(error) = error else { return ControlFlow::Continue(()) };
    retry.check(error).map_or_else(fail, ControlFlow::Continue)
}

fn dropped_work_error() -> Error {
    Error::new(ErrorKind::Lost, "the work was dropped, because its grace period has passed")
}

/// Releases the role by closing its session. Waits only while the cluster can respond.
fn release(store: &Store, session: Session) -> BoxFuture<'_, ()> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let session_ref = session.session_ref().clone();
        if session_ref.is_relied_on() {
            // Dropped work may still run. The session closes when its deadline has passed, and the
            // guards that it has acquired with this session are gone.
            return;
        }
        // `select` polls the close first, which ends the session. If closing fails, the backend
        // revokes the lease later.
        if let Either::Right(_) = select(session.close(), pin!(contact_lost(store))).await {
            session_ref.revoke_if_lost();
        }
    })
}

fn check_options(options: &RoleOptions) -> Result<()> {
    let timeouts = [("stall", options.stall_timeout), ("progress", options.progress_timeout)];
    for (name, timeout) in timeouts {
        if let Some(timeout) = timeout.filter(|timeout| *timeout < MIN_STALL_TIMEOUT) {
            return Err(Error::invalid(format!(
                "the {name} timeout is too short: {timeout:?} (minimum {MIN_STALL_TIMEOUT:?})"
            )));
        }
    }
    Ok(())
}

/// Tells the watchdog that the loop is being polled. Completes only with an error.
fn report_polls<'a>(
    store: &'a Store,
    watchdog: &'a Arc<Watchdog>,
    timeout: Option<Duration>,
) -> BoxFuture<'a, Error> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let Some(timeout) = timeout else { return pending().await };
        // Allow one interval more than the timeout, because a stall can begin just before the next
        // report is due.
        let interval = timeout / 4;
        let promise = watchdog.promise(timeout.saturating_add(interval), "the loop is not polled");
        loop {
            if let Err(error) = pause(store, interval).await {
                return error;
            }
            promise.reporter().report();
        }
    })
}
