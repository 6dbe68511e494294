//! Two ways to end running work: a signal that asks it to stop, and dropping its future.

use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt;

use crate::api::call::{BackgroundTask, Notice};
use crate::api::retry::pause;
use crate::api::{SessionRef, Store, guards_stopping};
use crate::base::latch::Latch;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::error::Error;

/// Asks work to stop. All clones share the signal, and it is never reset.
#[derive(Clone, Debug, Default)]
pub(in crate::coordination) struct StopSignal(Arc<StopState>);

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
pub(in crate::coordination) enum StopCause {
    Stop,
    Resignation,
    Outranked,
    Reassigned,
    /// A part of the loop has failed with an error that it cannot survive.
    Error,
    Expiry,
}

impl StopCause {
    pub(in crate::coordination) fn describe(self) -> &'static str {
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
    pub(in crate::coordination) fn raise(&self, cause: StopCause) {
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
    /// still run. It starts at the deadline, in case a late renewal has saved the session. Each of
    /// the two steps happens only if the work still `needs_session`.
    pub(in crate::coordination) fn before_expiry(
        &self,
        store: &Store,
        session_ref: &SessionRef,
        needs_session: impl Fn() -> bool + Send + 'static,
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
                if needs_session() {
                    signal.raise(StopCause::Expiry);
                }
            }
            Ok::<_, Error>(())
        };
        // A pause fails only if the backend has ended, and the session is lost then.
        BackgroundTask::spawn(store, warn.map(drop))
    }

    /// Returns whether the work is asked to stop. If so, the signal counts as noticed.
    pub(in crate::coordination) fn is_raised(&self) -> bool {
        let is_raised = self.0.asked.is_set();
        if is_raised {
            self.0.is_noticed.store(true, Ordering::SeqCst);
        }
        is_raised
    }

    /// Returns whether [`is_raised`](Self::is_raised) or [`raised`](Self::raised) has reported the
    /// signal.
    pub(super) fn is_noticed(&self) -> bool {
        self.0.is_noticed.load(Ordering::SeqCst)
    }

    pub(in crate::coordination) fn cause(&self) -> Option<StopCause> {
        *self.0.cause.lock()
    }

    /// Waits until the work is asked to stop. The signal then counts as noticed.
    pub(in crate::coordination) async fn raised(&self) {
        self.0.asked.wait().await;
        self.0.is_noticed.store(true, Ordering::SeqCst);
    }

    /// Waits until the grace period of the work starts.
    pub(in crate::coordination) async fn grace_started(&self) {
        self.0.grace_started.wait().await;
    }
}

/// What can ask the holder of a guard or of a job to finish.
#[derive(Clone, Debug, Default)]
pub(in crate::coordination) struct StopRequest {
    /// The signal of the loop that supervises the holder's work, if there is one.
    pub(in crate::coordination) signal: Option<StopSignal>,
    /// Whether the holder comes from a direct call, and so must finish when its node stops.
    pub(in crate::coordination) is_direct: bool,
}

impl StopRequest {
    pub(in crate::coordination) fn is_raised(&self, store: &Store) -> bool {
        self.signal.as_ref().is_some_and(StopSignal::is_raised)
            || (self.is_direct && guards_stopping(store).is_set())
    }

    /// Waits until the holder is asked to finish, or until `lost` completes.
    pub(in crate::coordination) fn raised_or(&self, store: &Store, lost: Notice) -> Notice {
        let Self { signal, is_direct } = self.clone();
        let handle = store.clone();
        Notice::new(store, async move {
            let signal = signal.unwrap_or_default();
            let node_stop = async {
                if is_direct { guards_stopping(&handle).wait().await } else { pending().await }
            };
            // The result only says which of the three has happened.
            let _ = run_unless(run_unless(signal.raised(), node_stop), lost).await;
        })
    }
}

/// Runs `steps`. If `event` completes first, drops `steps` and returns the event's output as `Err`.
pub(in crate::coordination) async fn run_unless<T, U>(
    event: impl Future<Output = U>,
    steps: impl Future<Output = T>,
) -> Result<T, U> {
    let mut event = pin!(event);
    let mut steps = pin!(steps);
    poll_fn(|context| {
        // Poll `event` first, so that `steps` never runs after the event has happened. The event
        // can be the loss of a lock, for example.
        if let Poll::Ready(output) = event.as_mut().poll(context) {
            return Poll::Ready(Err(output));
        }
        steps.as_mut().poll(context).map(Ok)
    })
    .await
}
