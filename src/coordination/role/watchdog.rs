//! Suspends the renewals of a session while its work makes no progress.
//!
//! Stalled work may block the task of its loop, so the node or the client runs the watchdog.
//! Revoking the session would hand the role over sooner, but the stalled work may wake up and still
//! rely on `valid_until`.

use std::collections::BTreeMap;
use std::future::pending;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::RoleLog;
use crate::api::call::BackgroundTask;
use crate::api::retry::pause;
use crate::api::{SessionRef, Store, run_unless};
use crate::base::latch::Latch;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::error::Result;

/// The promises of the parts of one tenure to report their progress.
pub(super) struct Watchdog {
    store: Store,
    state: Mutex<WatchdogState>,
}

#[derive(Default)]
struct WatchdogState {
    deadlines: BTreeMap<u64, ProgressDeadline>,
    last_number: u64,
    /// Set when the watchdog must look again before its timer expires.
    changed: Arc<Latch>,
}

#[derive(Clone, Copy)]
struct ProgressDeadline {
    timeout: Duration,
    at: Instant,
    /// What has gone wrong if the deadline passes.
    problem: &'static str,
}

/// The promise of some work to report its progress. It ends when this value is dropped.
pub(in crate::coordination) struct ProgressPromise(ProgressReporter);

/// Reports the progress for a promise. It has no effect after the promise has ended.
#[derive(Clone)]
pub(in crate::coordination) struct ProgressReporter {
    watchdog: Arc<Watchdog>,
    number: u64,
}

impl Watchdog {
    pub(super) fn new(store: &Store) -> Arc<Self> {
        Arc::new(Self { store: store.clone(), state: Mutex::default() })
    }

    /// Watches the promises until the returned task is dropped.
    pub(super) fn start(
        self: &Arc<Self>,
        session_ref: &SessionRef,
        log: &RoleLog,
    ) -> BackgroundTask {
        let run = Arc::clone(self).run(session_ref.clone(), log.clone());
        // The watchdog fails only if the backend has ended, and the session is lost then.
        BackgroundTask::spawn(&self.store, run.map(drop))
    }

    async fn run(self: Arc<Self>, session_ref: SessionRef, log: RoleLog) -> Result<()> {
        let mut stall = None;
        loop {
            let changed = Arc::<Latch>::default();
            // Read the clock first. A report that follows the look at the deadlines then finds its
            // deadline passed too, and sets `changed`.
            let now = self.store.now();
            let first = {
                let mut state = self.state.lock();
                state.changed = Arc::clone(&changed);
                state.deadlines.values().min_by_key(|deadline| deadline.at).copied()
            };
            if let Some(missed) = first.filter(|deadline| deadline.at <= now) {
                stall.get_or_insert_with(|| {
                    session_ref.begin_stall();
                    log.stall(missed.problem)
                });
                changed.wait().await;
                continue;
            }

            if let Some(stall) = stall.take() {
                session_ref.end_stall();
                stall.recover();
            }
            let span = first.map_or(Duration::MAX, |deadline| deadline.at.since(now));
            run_unless(changed.wait(), pause(&self.store, span)).await.unwrap_or(Ok(()))?;
        }
    }

    /// Expects a report at least once per `timeout`, from now on.
    pub(super) fn promise(
        self: &Arc<Self>,
        timeout: Duration,
        problem: &'static str,
    ) -> ProgressPromise {
        let at = self.store.now().after(timeout);
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.deadlines.insert(number, ProgressDeadline { timeout, at, problem });
        let changed = Arc::clone(&state.changed);
        drop(state);
        changed.set();
        ProgressPromise(ProgressReporter { watchdog: Arc::clone(self), number })
    }
}

impl ProgressPromise {
    pub(in crate::coordination) fn reporter(&self) -> &ProgressReporter {
        &self.0
    }
}

impl Drop for ProgressPromise {
    fn drop(&mut self) {
        let mut state = self.0.watchdog.state.lock();
        state.deadlines.remove(&self.0.number);
        let changed = Arc::clone(&state.changed);
        drop(state);
        changed.set();
    }
}

impl ProgressReporter {
    pub(in crate::coordination) fn report(&self) {
        let mut state = self.watchdog.state.lock();
        let now = self.watchdog.store.now();
        let Some(deadline) = state.deadlines.get_mut(&self.number) else { return };
        let was_missed = deadline.at <= now;
        deadline.at = now.after(deadline.timeout);
        if was_missed {
            let changed = Arc::clone(&state.changed);
            drop(state);
            changed.set();
        }
    }
}

/// Suspends the renewals of a session once the fence of `store` is lost, while the task exists.
pub(super) fn suspend_after_loss(
    store: &Store,
    session_ref: &SessionRef,
) -> Option<BackgroundTask> {
    Some(store.scope().fence()?.after_loss(suspend_renewals(session_ref.clone())))
}

/// Suspends the renewals of a session until the future is dropped.
async fn suspend_renewals(session_ref: SessionRef) {
    session_ref.begin_stall();
    let _suspension = DropGuard::new(session_ref, |session_ref| session_ref.end_stall());
    pending::<()>().await;
}
