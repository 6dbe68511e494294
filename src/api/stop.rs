//! Two ways to end running work: a signal that asks it to stop, and dropping its future.
//!
//! The stop of some work belongs to its [`Fence`]. So every guard and every loop that is made
//! through the fenced handle of that work sees the stop too.

use std::future::{Future, pending};
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Either, select, select_all};

use crate::api::call::{BackgroundTask, Notice};
use crate::api::retry::pause;
use crate::api::{Fence, SessionRef, Store, guards_stopping};
use crate::base::latch::Latch;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::error::Error;

/// Asks work to stop. All clones share the signal, and it is never reset.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopSignal(Arc<StopState>);

#[derive(Debug, Default)]
struct StopState {
    /// The first cause for which the work was asked to stop. Any other cause replaces an expiry,
    /// because a late renewal can still prevent that.
    cause: Mutex<Option<StopCause>>,
    asked: Latch,
    /// Whether the work has found out that it was asked to stop.
    is_noticed: AtomicBool,
    grace_started: Latch,
}

/// Why work is asked to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopCause {
    Stop,
    Resignation,
    Outranked,
    Reassigned,
    /// A part of the loop has failed with an error that it cannot survive.
    Error,
    Expiry,
}

impl StopCause {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Stop => "the loop was stopped",
            Self::Resignation => "the application has resigned",
            Self::Outranked => "a candidate with a higher priority waits",
            Self::Reassigned => "the shard moves to another worker",
            Self::Error => "the loop has failed",
            Self::Expiry => "the session was not renewed in time",
        }
    }
}

impl StopSignal {
    /// Asks the work to stop, and starts its grace period.
    ///
    /// The caller must hold no lock: see [`Latch::set`].
    pub(crate) fn raise(&self, cause: StopCause) {
        self.ask(cause);
        self.0.grace_started.set();
    }

    fn ask(&self, cause: StopCause) {
        let mut recorded = self.0.cause.lock();
        if matches!(*recorded, None | Some(StopCause::Expiry)) {
            *recorded = Some(cause);
        }
        drop(recorded);
        self.0.asked.set();
    }

    /// Asks the work to stop shortly before the session expires, so that it can clean up.
    ///
    /// The grace period does not start then, because a short one would drop the work while it may
    /// still run. It starts at the deadline, in case a late renewal has saved the session. Nothing
    /// happens unless the work still `needs_session`.
    pub(crate) fn before_expiry(
        &self,
        store: &Store,
        session_ref: &SessionRef,
        needs_session: impl FnOnce() -> bool + Send + 'static,
    ) -> BackgroundTask {
        let signal = self.clone();
        let session_ref = session_ref.clone();
        let timers = store.clone();
        let warn = async move {
            while !session_ref.until_warning().is_zero() {
                pause(&timers, session_ref.until_warning()).await?;
            }
            let until_deadline = session_ref.remaining();
            if !session_ref.is_lost() && needs_session() {
                signal.ask(StopCause::Expiry);
                pause(&timers, until_deadline).await?;
                signal.raise(StopCause::Expiry);
            }
            Ok::<_, Error>(())
        };
        // A pause fails only if the backend has ended, and the session is lost then.
        BackgroundTask::spawn(store, warn.map(drop))
    }

    /// Returns whether the work is asked to stop. If so, the signal counts as noticed.
    pub(crate) fn is_raised(&self) -> bool {
        let is_raised = self.0.asked.is_set();
        if is_raised {
            self.0.is_noticed.store(true, Ordering::SeqCst);
        }
        is_raised
    }

    /// Returns whether [`is_raised`](Self::is_raised) or [`raised`](Self::raised) has reported the
    /// signal.
    pub(crate) fn is_noticed(&self) -> bool {
        self.0.is_noticed.load(Ordering::SeqCst)
    }

    pub(crate) fn cause(&self) -> Option<StopCause> {
        *self.0.cause.lock()
    }

    /// Waits until the work is asked to stop. The signal then counts as noticed.
    pub(crate) async fn raised(&self) {
        self.0.asked.wait().await;
        self.0.is_noticed.store(true, Ordering::SeqCst);
    }

    /// Waits until the grace period of the work starts.
    pub(crate) async fn grace_started(&self) {
        self.0.grace_started.wait().await;
    }
}

/// What asks the holder of a guard or of a job to finish.
pub(crate) enum StopSource {
    /// The signal of the loop that runs the holder's work.
    Loop(StopSignal),
    /// The holder comes from a direct call, and must finish when its node or client stops.
    Backend,
}

impl Fence {
    /// Sets what asks the holder to finish. Only the first call has an effect.
    pub(crate) fn set_stop(&self, source: StopSource) {
        self.stop.get_or_init(|| source);
    }

    /// Returns the signal of the loop that runs the holder's work, if there is one.
    pub(crate) fn stop_signal(&self) -> Option<&StopSignal> {
        match self.stop.get()? {
            StopSource::Loop(signal) => Some(signal),
            StopSource::Backend => None,
        }
    }

    /// Returns whether the holder of this fence or of an outer one is asked to finish.
    ///
    /// Each of those requests then counts as noticed, because the outer work may return for it.
    pub(crate) fn is_asked_to_stop(&self) -> bool {
        let is_outer_asked = self.outer().is_some_and(|outer| outer.is_asked_to_stop());
        let is_asked = self.stop.get().is_some_and(|source| match source {
            StopSource::Loop(signal) => signal.is_raised(),
            StopSource::Backend => guards_stopping(&self.store).is_set(),
        });
        is_asked || is_outer_asked
    }

    /// Waits until the holder [is asked to stop](Self::is_asked_to_stop).
    async fn asked_to_stop(&self) {
        let fences = std::iter::successors(Some(self), |fence| fence.outer().map(Arc::as_ref));
        let requests = Vec::from_iter(fences.filter_map(|fence| {
            let latch = match fence.stop.get()? {
                StopSource::Loop(signal) => &signal.0.asked,
                StopSource::Backend => guards_stopping(&fence.store),
            };
            Some(Box::pin(latch.wait()))
        }));
        if requests.is_empty() {
            return pending().await;
        }
        select_all(requests).await;
        let is_asked = self.is_asked_to_stop();
        debug_assert!(is_asked, "a request to stop is never withdrawn");
    }

    /// Returns whether a stop has ended a loop of the holder, which then returned `Ok` too early.
    pub(crate) fn has_stopped_loop(&self) -> bool {
        self.has_stopped_loop.load(Ordering::SeqCst)
    }

    /// Waits until the holder is asked to stop, or until `lost` completes.
    pub(crate) fn stopping(self: &Arc<Self>, lost: Notice) -> Notice {
        let fence = Arc::clone(self);
        Notice::new(&self.store, async move {
            // The result only says which of the two has happened.
            let _ = run_unless(fence.asked_to_stop(), lost).await;
        })
    }
}

impl Store {
    /// Returns whether this handle is fenced, and the work that it belongs to is asked to stop.
    pub(crate) fn is_work_stopping(&self) -> bool {
        self.scope().fence().is_some_and(|fence| fence.is_asked_to_stop())
    }

    /// Waits until [`is_work_stopping`](Self::is_work_stopping). The caller then stops its loop.
    pub(crate) async fn until_loop_must_stop(&self) {
        let Some(innermost) = self.scope().fence() else { return pending().await };
        innermost.asked_to_stop().await;
        for fence in self.scope().fences() {
            fence.has_stopped_loop.store(true, Ordering::SeqCst);
        }
    }
}

/// Runs `steps`. If `event` completes first, drops `steps` and returns the event's output as `Err`.
pub(crate) async fn run_unless<T, U>(
    event: impl Future<Output = U>,
    steps: impl Future<Output = T>,
) -> Result<T, U> {
    // Poll `event` first, so that `steps` never runs after the event has happened. The event can be
    // the loss of a lock, for example.
    match select(pin!(event), pin!(steps)).await {
        Either::Left((output, _)) => Err(output),
        Either::Right((output, _)) => Ok(output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library and the simulator rely on this order of `select`, which its documentation omits.
    #[test]
    fn steps_never_run_after_the_event() {
        let steps = async { unreachable!("the event has happened") };
        assert_eq!(run_unless::<(), _>(async { 7 }, steps).now_or_never(), Some(Err(7)));
    }
}
