//! The tenures of a role (the passes of its loop), and the pauses between them.

use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

use super::handle::{HeldRole, RoleControl};
use super::{RoleOptions, StopSignal, WorkError, run_unless};
use crate::api::call::wait_for_timer;
use crate::api::{Session, SessionRef, Store};
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, Result};

/// The first pause after a failure, so that immediate errors cause no busy loop.
const MIN_PAUSE: Duration = Duration::from_millis(100);

/// The longest pause after a failure. If the work has run for at least this long, the next pause is
/// `MIN_PAUSE` again.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The minimum time between two log events of one [`LogLimit`].
const LOG_PAUSE: Duration = Duration::from_secs(60);

/// The lowest allowed stall timeout. With a shorter timeout, ordinary scheduling delays would count
/// as stalls.
const MIN_STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// One pass of the loop: a session with which a role is acquired and held.
pub(in crate::coordination) struct Tenure {
    /// A shared handle to the session. Only the loop keeps the session open.
    pub(in crate::coordination) session: Session,
    /// Raised when the work must finish. The work then has `grace` to return before it is dropped.
    pub(in crate::coordination) stop: StopSignal,
    pub(in crate::coordination) grace: Duration,
    control: Arc<RoleControl>,
}

impl Tenure {
    /// Records that the role is now held. Without a `guard`, it is held as long as the session
    /// lasts.
    pub(in crate::coordination) fn begin(&self, guard: Option<&LockGuard>) {
        let fence = guard.map(|guard| Arc::clone(&**guard.entry()));
        let session = self.session.clone();
        let since = self.control.store.now();
        self.control.set_held(Some(HeldRole { session, fence, since }));
    }

    /// Returns a future that completes when a stop was requested and any grace period has passed.
    fn overdue(&self) -> impl Future<Output = ()> + use<> {
        let control = Arc::clone(&self.control);
        let stop = self.stop.clone();
        let grace = self.grace;
        async move {
            stop.raised().await;
            if control.has_gained() {
                // If the timer fails, there is no grace period, and the work is dropped at once.
                let _ = wait_for_timer(&control.store, grace).await;
            }
        }
    }
}

/// How a tenure has ended. `E` is the error type of the work.
enum TenureEnd<E> {
    /// The work has returned `Ok` without being asked to stop. This ends the loop.
    Finished,
    /// After a stop or a resignation, the work has returned `Ok` or was dropped.
    Stopped,
    /// The attempt to acquire the role has returned an error, or the work has returned one.
    WorkFailed(E),
    /// The session could not be opened or was lost, or the timer of the stall timeout has failed.
    SessionFailed(Error),
}

impl<E> TenureEnd<E> {
    /// Classifies how the work has ended. `result` is `None` if the work was dropped after a stop.
    fn of_work(result: Option<Result<(), E>>, is_stopping: bool) -> Self {
        match result {
            Some(Ok(())) if !is_stopping => Self::Finished,
            Some(Ok(())) | None => Self::Stopped,
            Some(Err(failure)) => Self::WorkFailed(failure),
        }
    }
}

/// Runs one tenure after the other. Dropping it reports the end of the loop.
pub(super) struct TenureRunner {
    control: Arc<RoleControl>,
    backoff: RoleBackoff,
    log: LogLimit,
}

impl TenureRunner {
    pub(super) fn new(control: Arc<RoleControl>) -> Self {
        Self { control, backoff: RoleBackoff::default(), log: LogLimit::default() }
    }

    pub(super) async fn run<S, F, E, K>(mut self, mut serve: S) -> Result<(), E>
    where
        S: FnMut(Tenure) -> F,
        F: Future<Output = Result<(), E>>,
        E: WorkError<K>,
    {
        let store = self.control.store.clone();
        let options = self.control.options();
        check_options(&options)?;

        while let Some(stop) = self.control.start_tenure() {
            let open = store.session(options.ttl);
            let open = if options.ends_on_crash { open.end_on_crash() } else { open };
            let Ok(opened) = run_unless(stop.raised(), open).await else { break };

            let mut held_for = Duration::ZERO;
            let end = match opened {
                Err(error) => TenureEnd::SessionFailed(error),
                Ok(session) => {
                    let session_ref = SessionRef::new(&store, &session)?;
                    let tenure = Tenure {
                        session: Session::shared(&session_ref),
                        stop: stop.clone(),
                        grace: options.grace,
                        control: Arc::clone(&self.control),
                    };
                    let overdue = tenure.overdue();
                    let served = Box::pin(run_unless(overdue, serve(tenure)));
                    let watched = run_unless(report_polls(&store, &session_ref, &options), served);
                    // Read `stop` now, before closing the session. Otherwise a resignation during
                    // the close would turn `Finished` into `Stopped`, and the loop would run the
                    // finished work again.
                    let end = match session_ref.run(watched).await {
                        Ok(served) => TenureEnd::of_work(served.ok(), stop.is_raised()),
                        Err(error) => TenureEnd::SessionFailed(error),
                    };

                    if let Some(held) = self.control.set_held(None) {
                        held_for = store.now().since(held.since);
                    }
                    // Closing the session releases the role. If closing fails, the node revokes the
                    // lease later.
                    let _ = session.close().await;
                    end
                }
            };

            match end {
                TenureEnd::Finished => break,
                TenureEnd::Stopped => self.backoff = RoleBackoff::default(),
                TenureEnd::WorkFailed(failure) => match failure.store_error() {
                    Some(error) if error.is_transient() => self.log_error(error),
                    _ => return Err(failure),
                },
                TenureEnd::SessionFailed(error) if error.is_transient() => self.log_error(&error),
                TenureEnd::SessionFailed(error) => return Err(error.into()),
            }
            self.pause(held_for).await?;
        }
        Ok(())
    }

    /// Waits before the next tenure, unless the loop must stop.
    async fn pause(&mut self, held_for: Duration) -> Result<()> {
        let RoleControl { store, loop_stop, .. } = &*self.control;
        let pause = async {
            // If the handle is fenced by a guard that is lost, no further tenure can succeed.
            store.scope().check_fences()?;
            wait_for_timer(store, self.backoff.next_pause(held_for)).await
        };
        run_unless(loop_stop.raised(), pause).await.unwrap_or(Ok(()))
    }

    fn log_error(&self, error: &Error) {
        if self.log.allows(self.control.store.now()) {
            let role = &self.control.label;
            tracing::warn!(%role, %error, "a role continues after an error");
        }
    }
}

impl Drop for TenureRunner {
    fn drop(&mut self) {
        self.control.end();
    }
}

fn check_options(options: &RoleOptions) -> Result<()> {
    match options.stall_timeout {
        Some(timeout) if timeout < MIN_STALL_TIMEOUT => Err(Error::invalid(format!(
            "the stall timeout is too short: {timeout:?} (minimum {MIN_STALL_TIMEOUT:?})"
        ))),
        _ => Ok(()),
    }
}

/// Lets the node renew the session only while this future is polled. Completes only with an error.
async fn report_polls(store: &Store, session_ref: &SessionRef, options: &RoleOptions) -> Error {
    let Some(timeout) = options.stall_timeout else { return pending().await };
    // Allow one interval more than the timeout, because a stall can begin just before the next
    // report is due.
    let interval = timeout / 4;
    loop {
        session_ref.renew_for(timeout.saturating_add(interval));
        if let Err(error) = wait_for_timer(store, interval).await {
            return error;
        }
    }
}

/// Allows one log event a minute.
#[derive(Debug, Default)]
pub(in crate::coordination) struct LogLimit(Mutex<Option<Instant>>);

impl LogLimit {
    pub(in crate::coordination) fn allows(&self, now: Instant) -> bool {
        let mut last = self.0.lock();
        let is_allowed = last.is_none_or(|last| now.since(last) >= LOG_PAUSE);
        if is_allowed {
            *last = Some(now);
        }
        is_allowed
    }
}

/// Exponential backoff for retrying failed work.
#[derive(Debug, Default)]
pub(in crate::coordination) struct RoleBackoff {
    last_pause: Duration,
}

impl RoleBackoff {
    /// Returns the pause before the next attempt. `ran_for` is how long the last attempt ran.
    pub(in crate::coordination) fn next_pause(&mut self, ran_for: Duration) -> Duration {
        let doubled = if ran_for < MAX_PAUSE { self.last_pause * 2 } else { Duration::ZERO };
        self.last_pause = doubled.clamp(MIN_PAUSE, MAX_PAUSE);
        self.last_pause
    }
}
