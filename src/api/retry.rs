//! What a loop does after an error. Every loop of the library decides here.
//!
//! A *loop* is anything that runs until it is stopped: a role, a worker, the runner of schedules, a
//! cache. It ends only for the causes that [`is_fatal`] lists, or if its own handle has lost its
//! fence. After any other error it logs a warning, shows the cause in its status, pauses, and tries
//! again. A needless retry costs a request every few seconds, whereas a needless end stops a
//! service until a person restarts it.
//!
//! A loop has one [`LoopMonitor`], and one [`Retry`] for each part that can fail independently.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::Store;
use super::read_completion::submit_deferred;
use crate::base::escaped::Escaped;
use crate::base::log_limit::LogLimit;
use crate::base::sync::Mutex;
use crate::base::waker_set::WakerSet;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::wait;

/// The first pause after a failure, so that immediate errors cause no busy loop.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(100);

/// The longest pause after a failure. If an attempt has run for at least this long, the next pause
/// is `MIN_PAUSE` again.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The maximum number of characters that a status keeps of a cause.
const MAX_CAUSE_CHARS: usize = 1024;

/// Returns whether an error of this kind ends a loop.
pub(crate) fn is_fatal(kind: ErrorKind) -> bool {
    match kind {
        // The node or the client has ended, or the members refuse the client.
        ErrorKind::Closed | ErrorKind::Halted | ErrorKind::Refused => true,

        // The arguments or the rights are wrong, so every retry fails in the same way.
        ErrorKind::Invalid
        | ErrorKind::TooLarge
        | ErrorKind::Config
        | ErrorKind::DuplicateKey
        | ErrorKind::PermissionDenied => true,

        // These errors depend on the load, the data or the members, all of which can change. If one
        // of them halts the node, the next request of the loop fails with `Halted`.
        ErrorKind::Compacted(_)
        | ErrorKind::FutureRevision(_)
        | ErrorKind::LeaseNotFound
        | ErrorKind::LeaseExists
        | ErrorKind::KeyNotFound
        | ErrorKind::Conflict
        | ErrorKind::Lost
        | ErrorKind::NoSpace
        | ErrorKind::Overloaded
        | ErrorKind::Timeout
        | ErrorKind::Unavailable
        | ErrorKind::MemberNotFound
        | ErrorKind::MemberExists
        | ErrorKind::ClusterExists
        | ErrorKind::NoQuorum
        | ErrorKind::Removed
        | ErrorKind::DataLost
        | ErrorKind::Locked
        | ErrorKind::Foreign
        | ErrorKind::UnsupportedFormat
        | ErrorKind::Corrupt
        | ErrorKind::Undecodable
        | ErrorKind::Io => false,
    }
}

/// Waits for `span`. No limit of the backend applies, so this fails only if the backend ends.
pub(crate) async fn pause(store: &Store, span: Duration) -> Result<()> {
    // Do not run the event loop on this thread, because a cache holds its lock during this call.
    submit_deferred(&**store.backend(), wait::Pause, span)?.await
}

/// Waits until the backend has lost contact with its cluster, or has ended.
pub(crate) async fn contact_lost(store: &Store) {
    // An error means that the backend has ended, and so has no contact either.
    if let Ok(lost) = submit_deferred(&**store.backend(), wait::ContactLoss, Duration::MAX) {
        let _ = lost.await;
    }
}

/// Returns whether the backend has lost contact with its cluster. False if it has ended.
pub(crate) fn has_lost_contact(store: &Store) -> BoxFuture<'_, bool> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        let check = submit_deferred(&**store.backend(), wait::ContactCheck, Duration::MAX);
        let Ok(check) = check else { return false };
        check.await.is_err_and(|error| error.kind() == ErrorKind::Unavailable)
    })
}

/// Collects the errors of one loop, for its status and for the log.
pub(crate) struct LoopMonitor {
    store: Store,
    /// The kind and the name of the loop, such as "election cron".
    pub(crate) label: String,
    /// The tasks that wait for a change of the loop's status.
    pub(crate) wakers: Arc<WakerSet>,
    state: Mutex<MonitorState>,
    log: LogLimit,
}

#[derive(Default)]
struct MonitorState {
    errors: u64,
    /// The latest error of each [`Retry`] that is failing, by the number of that error.
    obstacles: BTreeMap<u64, String>,
}

/// The errors that a loop has survived.
pub(crate) struct LoopErrors {
    pub(crate) count: u64,
    /// The newest error from which the loop has not recovered yet.
    pub(crate) obstacle: Option<String>,
}

impl LoopMonitor {
    /// Creates a monitor. The fence of `store`, if it has one, limits the life of the loop.
    pub(crate) fn new(store: &Store, label: String) -> Arc<Self> {
        Arc::new(Self {
            store: store.clone(),
            label,
            wakers: Arc::default(),
            state: Mutex::default(),
            log: LogLimit::default(),
        })
    }

    /// Creates a monitor for a loop that only reads. Fences do not apply to reads.
    pub(crate) fn of_reader(store: &Store, label: String) -> Arc<Self> {
        Self::new(&store.unfenced(), label)
    }

    pub(crate) fn retry(self: &Arc<Self>) -> Retry {
        Retry { monitor: Arc::clone(self), last_pause: Duration::ZERO, obstacle: None }
    }

    pub(crate) fn errors(&self) -> LoopErrors {
        let state = self.state.lock();
        LoopErrors { count: state.errors, obstacle: state.obstacles.values().next_back().cloned() }
    }
}

/// The retries of one part of a loop, with an exponential backoff.
pub(crate) struct Retry {
    monitor: Arc<LoopMonitor>,
    last_pause: Duration,
    /// The key of this part in `MonitorState::obstacles`, while the part is failing.
    obstacle: Option<u64>,
}

impl Retry {
    /// Fails if the loop must end. Otherwise reports `error`, and waits until the next attempt.
    pub(crate) async fn pause_after(&mut self, error: Error) -> Result<()> {
        self.check(error)?;
        let span = self.next_pause(Duration::ZERO);
        pause(&self.monitor.store, span).await
    }

    /// Fails if the loop must end. Otherwise reports `error`.
    pub(crate) fn check(&mut self, error: Error) -> Result<()> {
        if is_fatal(error.kind()) {
            return Err(error);
        }
        self.continue_after(&error)
    }

    /// Reports `error`, whatever its kind is. Fails only if the loop has lost its fence.
    pub(crate) fn continue_after(&mut self, error: &dyn fmt::Display) -> Result<()> {
        self.monitor.store.scope().check_fences()?;
        self.report(error);
        Ok(())
    }

    /// Shows `error` in the status of the loop, and logs it unless the loop has logged recently.
    pub(crate) fn report(&mut self, error: &dyn fmt::Display) {
        let LoopMonitor { store, label: name, log, .. } = &*self.monitor;
        if log.allows(store.now()) {
            tracing::warn!(
                name = %Escaped(&name), error = %Escaped(&error), "a loop continues after an error"
            );
        }
        self.set_obstacle(error);
    }

    /// Shows `error` in the status of the loop, until this part recovers or is dropped.
    pub(crate) fn set_obstacle(&mut self, error: &dyn fmt::Display) {
        let text = error.to_string().chars().take(MAX_CAUSE_CHARS).collect();
        let mut state = self.monitor.state.lock();
        state.errors += 1;
        let number = state.errors;
        state.obstacles.insert(number, text);
        if let Some(previous) = self.obstacle.replace(number) {
            state.obstacles.remove(&previous);
        }
        drop(state);
        WakerSet::wake(&self.monitor.wakers);
    }

    /// Removes the error of this part from the status. The pauses keep their length.
    pub(crate) fn clear_obstacle(&mut self) {
        let Some(number) = self.obstacle.take() else { return };
        self.monitor.state.lock().obstacles.remove(&number);
        WakerSet::wake(&self.monitor.wakers);
    }

    /// Records a success, after which the pauses are short again.
    pub(crate) fn reset(&mut self) {
        self.reset_pause();
        self.clear_obstacle();
    }

    /// Makes the pauses short again. The error of this part stays in the status.
    pub(crate) fn reset_pause(&mut self) {
        self.last_pause = Duration::ZERO;
    }

    /// Returns the pause before the next attempt. `ran_for` is how long the last attempt ran.
    pub(crate) fn next_pause(&mut self, ran_for: Duration) -> Duration {
        let doubled = if ran_for < MAX_PAUSE { self.last_pause * 2 } else { Duration::ZERO };
        self.last_pause = doubled.clamp(MIN_PAUSE, MAX_PAUSE);
        self.last_pause
    }
}

impl Drop for Retry {
    fn drop(&mut self) {
        self.clear_obstacle();
    }
}
