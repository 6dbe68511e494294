//! What a `RoleLoop` shares with its handles: the options, the status, and the requests to stop.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::{RoleLog, RoleOptions};
use crate::api::call::{Notice, PollMonitor};
use crate::api::retry::{LoopErrors, LoopMonitor};
use crate::api::{EndCause, SessionRef, StopCause, StopSignal, Store};
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::base::waker_set::WakerSlot;
use crate::coordination::wait_queue::EntryRequest;
use crate::coordination::wait_queue::WaitQueueEntry;
use crate::error::Error;

/// Observes and controls a [`RoleLoop`](super::RoleLoop) from other tasks or threads.
///
/// Returned by [`RoleLoop::handle`](super::RoleLoop::handle), and by
/// [`ScheduleRunner::handle`](crate::schedule::ScheduleRunner::handle). A handle is cheap to clone,
/// and does not keep the loop or the role.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let lead = store.election("cron").lead("node 3", async |leadership| {
///     leadership.stopping().await;
///     Ok::<_, quorate::Error>(())
/// });
/// let handle = lead.handle();
/// let thread = std::thread::spawn(move || lead.wait());
///
/// let mut status = handle.status();
/// while !status.is_held {
///     handle.changed(status).wait();
///     status = handle.status();
/// }
/// handle.stop();
/// thread.join().unwrap()?;
/// assert!(handle.status().has_ended);
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone)]
pub struct RoleHandle {
    control: Arc<RoleControl>,
}

/// The state of a [`RoleLoop`](super::RoleLoop), returned by [`RoleHandle::status`].
///
/// A slow observer can miss statuses, but can tell from `gains` and `errors` what has happened
/// meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RoleStatus {
    /// Whether the role is held, as far as this process knows.
    ///
    /// For a worker, this means that it is ready for jobs or shards, even if it has none.
    pub is_held: bool,
    /// How often the role has been gained.
    pub gains: u64,
    /// Whether the loop has completed or was dropped.
    pub has_ended: bool,
    /// The number of errors that the loop has [survived](crate::role#errors).
    ///
    /// The failures of jobs do not count, because their queue records them.
    pub errors: u64,
    /// The error after which the loop, or a part of it, is waiting to try again.
    ///
    /// If several parts are failing, such as several shards, this is the newest error. The text has
    /// up to 1,024 characters.
    pub obstacle: Option<String>,
}

impl RoleHandle {
    pub(in crate::coordination) fn new(control: Arc<RoleControl>) -> Self {
        Self { control }
    }

    /// Returns the kind and the name of the loop as the log shows them, such as "election cron".
    pub fn name(&self) -> &str {
        &self.control.monitor.label
    }

    /// Returns the current status, without I/O. It shows a loss even while the work blocks.
    pub fn status(&self) -> RoleStatus {
        let (status, _) = self.control.status();
        status
    }

    /// Waits until the status differs from `seen`.
    pub fn changed(&self, seen: RoleStatus) -> Notice {
        let control = Arc::clone(&self.control);
        Notice::new(&self.control.store, async move {
            let mut waker = WakerSlot::new(&control.monitor.wakers);
            let mut lost = None;
            poll_fn(|context| {
                waker.set(context.waker());
                let (status, held) = control.status();
                if status != seen {
                    return Poll::Ready(());
                }
                // Also wait for the role to be lost. The loop cannot report that itself while the
                // user's work blocks its thread.
                let Some(held) = held else { return Poll::Pending };
                Pin::new(lost.get_or_insert_with(|| held.lost())).poll(context)
            })
            .await;
        })
    }

    /// Asks the loop to give up the role gracefully, and then to acquire it again.
    ///
    /// The work is stopped in the same way as by [`until`](super::RoleLoop::until). If the work
    /// then returns `Ok`, the loop continues. Processes that are already waiting for the role get
    /// it first. The call returns immediately, and has no effect if the role is not held, for
    /// example because the work has released it.
    pub fn resign(&self) {
        let state = self.control.state.lock();
        if state.held.as_ref().is_none_or(HeldRole::is_released) {
            return;
        }
        let stop = state.tenure_stop.clone();
        drop(state);
        stop.raise(StopCause::Resignation);
    }

    /// Asks the loop to stop gracefully, as [`until`](super::RoleLoop::until) does.
    ///
    /// The call returns immediately.
    pub fn stop(&self) {
        self.control.stop();
    }
}

impl fmt::Debug for RoleHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoleHandle")
            .field("role", &self.control.monitor.label)
            .finish_non_exhaustive()
    }
}

/// The state that a loop shares with its builder and its handles.
pub(in crate::coordination) struct RoleControl {
    pub(super) store: Store,
    pub(in crate::coordination) monitor: Arc<LoopMonitor>,
    /// Every poll of the loop goes through this monitor.
    pub(in crate::coordination) polls: Arc<PollMonitor>,
    /// Raised when the whole loop must stop.
    pub(in crate::coordination) loop_stop: StopSignal,
    /// Describes the entry with which each tenure begins, if its role has one. It is dropped at the
    /// end of the loop, so that a [`RoleHandle`] keeps nothing alive that the function refers to.
    pub(super) first_entry: Mutex<Option<Arc<DescribeEntry>>>,
    state: Mutex<RoleState>,
}

#[derive(Default)]
struct RoleState {
    options: RoleOptions,
    /// Raised when the current tenure (one attempt to gain the role and run its work) must stop.
    tenure_stop: StopSignal,
    /// The error that is stopping the current tenure.
    tenure_error: Option<Error>,
    held: Option<HeldRole>,
    gains: u64,
    has_ended: bool,
}

/// A role that the loop has gained, and has not released yet. It may be lost already.
#[derive(Clone)]
pub(super) struct HeldRole {
    pub(super) session_ref: SessionRef,
    /// The key that represents the role. `None` if the role has no key and lasts as long as the
    /// session.
    pub(super) entry: Option<WaitQueueEntry>,
    pub(super) since: Instant,
    pub(super) log: RoleLog,
}

/// How far the current tenure has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TenureStage {
    Waiting,
    /// The role was gained. It may have been lost since.
    Gained,
    /// The work has given up its role, and can run again.
    Resigned,
    /// The work has released its lock, which may have committed writes.
    Released,
}

impl TenureStage {
    /// Returns whether the work has given up its role, and so blocks no other process.
    pub(super) fn is_given_up(self) -> bool {
        matches!(self, Self::Resigned | Self::Released)
    }
}

impl HeldRole {
    fn token(&self) -> Option<Revision> {
        self.entry.as_ref().map(|entry| entry.token())
    }

    fn is_released(&self) -> bool {
        self.entry.as_ref().is_some_and(WaitQueueEntry::is_released)
    }

    fn is_lost(&self) -> bool {
        self.entry.as_ref().map_or_else(|| self.session_ref.is_lost(), |entry| entry.is_lost())
    }

    fn lost(&self) -> Notice {
        self.entry.as_ref().map_or_else(|| self.session_ref.lost(), |entry| entry.lost())
    }
}

impl RoleControl {
    pub(in crate::coordination) fn new(
        store: &Store,
        label: String,
        polls: Arc<PollMonitor>,
    ) -> Self {
        Self {
            store: store.clone(),
            monitor: LoopMonitor::new(store, label),
            polls,
            loop_stop: StopSignal::default(),
            first_entry: Mutex::default(),
            state: Mutex::default(),
        }
    }

    pub(super) fn change_options(&self, change: impl FnOnce(&mut RoleOptions)) {
        change(&mut self.state.lock().options);
    }

    pub(super) fn stop(&self) {
        self.loop_stop.raise(StopCause::Stop);
        let tenure_stop = self.state.lock().tenure_stop.clone();
        tenure_stop.raise(StopCause::Stop);
    }

    /// Creates the stop signal for the next attempt to gain the role. Returns it, or `None` if the
    /// loop must stop.
    pub(super) fn start_tenure(&self) -> Option<StopSignal> {
        let stop = StopSignal::default();
        // Store the signal before checking `loop_stop`. Then a concurrent stop request either
        // raises the new signal, or is seen by the check.
        self.state.lock().tenure_stop = stop.clone();
        (!self.loop_stop.is_raised()).then_some(stop)
    }

    pub(super) fn begin_role(&self, held: HeldRole) {
        held.log.gained(held.token());
        let mut state = self.state.lock();
        state.gains += 1;
        state.held = Some(held);
        drop(state);
        self.monitor.wakers.wake();
    }

    /// Records that the role has ended, if it was held. Returns for how long it was held.
    pub(super) fn end_role(&self, reason: &str) -> Duration {
        let held = self.state.lock().held.take();
        self.monitor.wakers.wake();
        let Some(held) = held else { return Duration::ZERO };
        held.log.ended(held.token(), reason);
        self.store.now().since(held.since)
    }

    /// Records why the current tenure is stopping, unless an earlier error has done so.
    pub(super) fn set_tenure_error(&self, error: Error) {
        self.state.lock().tenure_error.get_or_insert(error);
    }

    pub(super) fn take_tenure_error(&self) -> Option<Error> {
        self.state.lock().tenure_error.take()
    }

    pub(super) fn options(&self) -> RoleOptions {
        self.state.lock().options
    }

    pub(super) fn stage(&self) -> TenureStage {
        let state = self.state.lock();
        let Some(held) = &state.held else { return TenureStage::Waiting };
        match held.entry.as_ref().and_then(|entry| entry.end_cause()) {
            Some(EndCause::Released) => TenureStage::Released,
            Some(EndCause::Resigned) => TenureStage::Resigned,
            _ => TenureStage::Gained,
        }
    }

    /// Returns the status, and the role if it is held.
    fn status(&self) -> (RoleStatus, Option<HeldRole>) {
        let state = self.state.lock();
        let held = state.held.clone();
        let gains = state.gains;
        let has_ended = state.has_ended;
        // Unlock first, because checking a fence can wake tasks.
        drop(state);
        let held = held.filter(|held| !has_ended && !held.is_lost());
        let LoopErrors { count: errors, obstacle } = self.monitor.errors();
        (RoleStatus { is_held: held.is_some(), gains, has_ended, errors, obstacle }, held)
    }
}

/// Reports the end of a loop to its handles, when the future of the loop drops this value.
pub(in crate::coordination) struct EndOnDrop(pub(in crate::coordination) Arc<RoleControl>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        // Drop the function without the lock, because that can wake tasks.
        let first_entry = self.0.first_entry.lock().take();
        drop(first_entry);
        self.0.state.lock().has_ended = true;
        self.0.polls.end();
        self.0.end_role("the loop was dropped");
    }
}

type DescribeEntry = dyn Fn() -> crate::error::Result<EntryRequest> + Send + Sync;
