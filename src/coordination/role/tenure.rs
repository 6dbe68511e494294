//! The tenures of a role (the passes of its loop), and the pauses between them.

use std::future::{Future, pending};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::handle::{EndOnDrop, HeldRole, RoleControl};
use super::work_error::find_store_error;
use super::{OverdueAction, RoleOptions, StopSignal, WorkError, run_unless};
use crate::api::retry::{LoopMonitor, Retry, ends_loops, pause};
use crate::api::{Session, SessionRef, Store};
use crate::coordination::guard::LockGuard;
use crate::error::{Error, ErrorKind, Result};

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

    /// Ends the tenure because of an error that a part of it cannot outlast.
    ///
    /// If the role is lost, this returns `error`, and the caller must drop its work. Otherwise the
    /// work is asked to stop, and the tenure ends with `error` after the work or the grace period.
    pub(in crate::coordination) fn fail(&self, error: Error) -> Result<()> {
        if error.kind() == ErrorKind::Lost {
            return Err(error);
        }
        self.control.set_tenure_error(error);
        self.stop.raise();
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
            stop.raised().await;
            if control.has_gained() {
                // The pause fails only if the backend has ended, and the role is lost then.
                let _ = pause(&control.store, grace).await;
            }
        }
    }
}

/// How a tenure has ended. The work returns a `Result<T, E>`.
enum TenureEnd<T, E> {
    /// The work has returned `Ok` without being asked to stop. This ends the loop.
    Finished(T),
    /// After a stop or a resignation, the work has returned `Ok` or was dropped.
    Stopped(Option<T>),
    /// The attempt to acquire the role has returned an error, or the work has returned one.
    WorkFailed(E),
    /// The session could not be opened or was lost, or the backend has ended.
    SessionFailed(Error),
}

impl<T, E> TenureEnd<T, E> {
    /// Classifies how the work has ended. `result` is `None` if the work was dropped after a stop.
    fn of_work(result: Option<Result<T, E>>, is_stopping: bool) -> Self {
        match result {
            Some(Ok(value)) if !is_stopping => Self::Finished(value),
            Some(Ok(value)) => Self::Stopped(Some(value)),
            None => Self::Stopped(None),
            Some(Err(failure)) => Self::WorkFailed(failure),
        }
    }
}

/// Runs one tenure after the other.
pub(super) async fn run_tenures<S, F, T, E, K>(running: EndOnDrop, mut serve: S) -> Result<T, E>
where
    S: FnMut(Tenure) -> F,
    F: Future<Output = Result<T, E>>,
    T: Default,
    E: WorkError<K>,
{
    let control = &running.0;
    let mut retry = control.monitor.retry();
    let store = control.store.clone();
    let options = control.options();
    check_options(&options)?;

    while let Some(stop) = control.start_tenure() {
        let open = store.session(options.ttl);
        let open = if options.ends_on_crash { open.end_on_crash() } else { open };
        let Ok(opened) = run_unless(stop.raised(), open).await else { break };

        let mut held_for = Duration::ZERO;
        let end = match &opened {
            Err(error) => TenureEnd::SessionFailed(error.clone()),
            Ok(session) => {
                retry.clear_obstacle();
                let session_ref = SessionRef::new(&store, session)?;
                let tenure = Tenure {
                    session: Session::shared(&session_ref),
                    stop: stop.clone(),
                    grace: options.grace,
                    control: Arc::clone(control),
                };
                let cutoff = match options.overdue {
                    OverdueAction::DropTenure => tenure.overdue().left_future(),
                    OverdueAction::AwaitTenure => pending().right_future(),
                };
                let served = Box::pin(run_unless(cutoff, serve(tenure)));
                let watched = run_unless(report_polls(&store, &session_ref, &options), served);
                // Read `stop` now, before closing the session. Otherwise a resignation during
                // the close would turn `Finished` into `Stopped`, and the loop would run the
                // finished work again.
                let end = match session_ref.run(watched).await {
                    Ok(served) => TenureEnd::of_work(served.ok(), stop.is_raised()),
                    Err(error) => TenureEnd::SessionFailed(error),
                };

                if let Some(held) = control.set_held(None) {
                    held_for = store.now().since(held.since);
                }
                end
            }
        };

        // Decide first, so that the status shows an error while the session is still closing.
        let next = decide_after(end, control, &mut retry);
        if let Ok(session) = opened {
            // Closing the session releases the role. If closing fails, the backend revokes the
            // lease later.
            let _ = session.close().await;
        }
        if let ControlFlow::Break(result) = next {
            return result;
        }

        let pause = pause(&store, retry.next_pause(held_for));
        run_unless(control.loop_stop.raised(), pause).await.unwrap_or(Ok(()))?;
    }
    Ok(T::default())
}

/// Returns the result of the loop if it must end after this tenure. Otherwise reports any error.
fn decide_after<T: Default, E: WorkError<K>, K>(
    end: TenureEnd<T, E>,
    control: &RoleControl,
    retry: &mut Retry,
) -> ControlFlow<Result<T, E>> {
    let mut returned = None;
    let error = match end {
        TenureEnd::Finished(value) => return ControlFlow::Break(Ok(value)),
        TenureEnd::Stopped(value) => {
            returned = value;
            None
        }
        TenureEnd::WorkFailed(failure) => match find_store_error(failure.as_error()) {
            Some(error) if !ends_loops(error.kind()) => Some(error),
            _ => return ControlFlow::Break(Err(failure)),
        },
        TenureEnd::SessionFailed(error) => Some(error),
    };
    let error = control.take_tenure_error().or(error);
    if error.is_none() {
        retry.reset();
    }
    let is_fatal = error.as_ref().is_some_and(|error| ends_loops(error.kind()));
    if control.loop_stop.is_raised() && !is_fatal {
        return ControlFlow::Break(Ok(returned.unwrap_or_default()));
    }
    let Some(error) = error else { return ControlFlow::Continue(()) };
    match retry.check(error) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => ControlFlow::Break(Err(error.into())),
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
        if let Err(error) = pause(store, interval).await {
            return error;
        }
    }
}
