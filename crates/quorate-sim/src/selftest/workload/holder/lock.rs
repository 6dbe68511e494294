//! What a client does with a lock, permit or leadership. `request.rs` acquires them.

use quorate::internals::SessionInternals;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::request::{Acquisition, GuardRequest, RequestSession};
use super::{HeldSession, Holder, MAX_WAKE_DELAY};
use crate::check::lock::{HoldMode, QueueName};
use crate::coverage::RarePath;
use crate::selftest::holder_checks::{Guard, QueueGuard};
use crate::selftest::workload::waker::with_timeout;
use quorate::lock::LockGuard;
use quorate::{Error, ErrorKind, Op, Result, WriteOutcome};

/// A guard that a client holds, and whether the guard was lost at the last check.
struct HeldGuard {
    name: QueueName,
    scope: &'static str,
    mode: HoldMode,
    guard: Arc<QueueGuard>,
    was_lost: bool,
}

impl HeldGuard {
    fn new(name: QueueName, scope: &'static str, mode: HoldMode, guard: Arc<QueueGuard>) -> Self {
        Self { name, scope, mode, guard, was_lost: false }
    }
}

impl Holder {
    /// Acquires a lock, permit or leadership, uses it and releases it.
    pub(super) async fn lock(&mut self, held: &mut HeldSession) {
        held.has_waited = true;
        let request = GuardRequest::draw(&mut self.rng, &held.member);
        let granted = match self.request_guard(RequestSession::Own(&held.session), &request).await {
            Acquisition::Granted(granted) => granted,
            Acquisition::GaveUp => None,
            Acquisition::Failed(error) => {
                if error.is_invalid() {
                    self.cluster.record_rare_path(RarePath::PermitsDiffer);
                }
                self.check_error(held, &error);
                None
            }
        };
        let Some(guard) = granted else { return };

        let GuardRequest { name, scope, mode, .. } = request;
        let key = [scope.as_bytes(), guard.key()].concat();
        let mut guard = Arc::new(guard);
        self.note(|| format!("holds {name:?} ({mode:?}) with token {}", guard.token()));
        let holder = held.holder();
        let shared_guard: Arc<dyn Guard> = Arc::<QueueGuard>::clone(&guard);
        self.checks.check_acquired(&name, mode, &key, holder, &shared_guard);
        drop(shared_guard);

        let runs_work = matches!(*guard, QueueGuard::Lead(_)) && self.rng.chance(300_000);
        if runs_work {
            match Arc::try_unwrap(guard) {
                Ok(QueueGuard::Lead(leadership)) => {
                    self.run_work(held, name, leadership).await;
                    return;
                }
                Ok(other) => guard = Arc::new(other),
                Err(shared) => guard = shared,
            }
        }
        self.use_guard(held, HeldGuard::new(name, scope, mode, guard)).await;
    }

    /// Checks the error of a request.
    ///
    /// A request may report that it was lost only if its session is lost, because no client deletes
    /// another client's keys.
    pub(super) fn check_error(&self, held: &mut HeldSession, error: &Error) {
        self.note(|| format!("receives an error: {error}"));
        let is_alive = self.cluster.is_serving(held.member.process)
            && !self.checks.leases.lock().has_ended(held.session.lease());
        if error.kind() == ErrorKind::Lost && is_alive && !self.check_session(held) {
            self.cluster.fail(format!("REC-9: {:?} is valid, but: {error}", held.session));
        }
        if error.kind() == ErrorKind::Lost {
            self.cluster.record_rare_path(RarePath::WaiterLost);
        }
    }

    // ---- using a guard

    async fn use_guard(&mut self, held: &mut HeldSession, mut guarded: HeldGuard) {
        let ttl = held.session.ttl();
        for _ in 0..self.rng.below(6) {
            let is_lost = self.check_guard(held, &mut guarded);
            if is_lost && self.rng.chance(500_000) {
                break;
            }
            match self.rng.below(7) {
                0 | 1 => self.write(&guarded.name, guarded.mode, &guarded.guard).await,
                6 => self.proclaim(&guarded).await,
                2 => self.pause_process(held, ttl).await,
                3 => {
                    let limit = self.rng.duration(Duration::ZERO, ttl);
                    self.wait_for_guard(held, &mut guarded, limit).await;
                }
                4 if self.rng.chance(300_000) => {
                    self.stop_while_holding(&held.member, &guarded.guard).await;
                }
                5 if self.rng.chance(500_000) => {
                    let is_tied = held.session.managed_lease().is_tied;
                    let step = self.draw_nested_step(&held.member);
                    step.run(&guarded.guard, guarded.scope, is_tied).await;
                }
                _ => self.pause(ttl / 2).await,
            }
            if self.cluster.has_failed() {
                return;
            }
        }
        self.check_guard(held, &mut guarded);
        self.release_guard(held, guarded).await;
    }

    /// Checks the guard, and returns whether it is lost.
    ///
    /// A lost guard stays lost, and a guard is lost together with its session.
    fn check_guard(&self, held: &mut HeldSession, guarded: &mut HeldGuard) -> bool {
        let is_session_lost = self.check_session(held);
        let lost = guarded.guard.is_lost();
        if (is_session_lost || guarded.was_lost) && !lost {
            self.cluster.fail(format!("REC-14: {:?} is valid after a loss", guarded.guard));
        }
        guarded.was_lost = lost;
        self.checks.check_conflicts();
        lost
    }

    /// Writes under the lock.
    pub(super) async fn write(&mut self, name: &QueueName, mode: HoldMode, guard: &LockGuard) {
        let value = self.begin_write(name, mode, guard);
        let was_known_lost = guard.is_lost();
        let put = guard.store().put(name.fenced_key(), value.clone());
        let result = put.timeout(self.workload.timeout).await.map(drop);
        self.end_write(&value, was_known_lost, &result, RarePath::GuardLostInTxn);
    }

    /// Releases the lock, and writes in the same transaction.
    pub(super) async fn release_with_write(
        &mut self,
        name: &QueueName,
        mode: HoldMode,
        guard: LockGuard,
    ) {
        let value = self.begin_write(name, mode, &guard);
        self.checks.record(|records| records.wait_queues.mark_release(&value));
        let was_known_lost = guard.is_lost();
        let release = guard.release().then(Op::put(name.fenced_key(), value.clone()));
        let result = release.timeout(self.workload.timeout).await.map(drop);
        self.end_write(&value, was_known_lost, &result, RarePath::ReleaseRefused);
    }

    /// Returns a new value, and records that the guard is about to write it.
    fn begin_write(&mut self, name: &QueueName, mode: HoldMode, guard: &LockGuard) -> Bytes {
        let token = guard.token();
        let value = Bytes::from(format!("{token} {}", self.value()));
        self.checks
            .record(|records| records.wait_queues.begin_write(name, mode, token, value.clone()));
        value
    }

    /// Records the result of a write, which must fail if the client knew that the lock was lost.
    ///
    /// `if_lost` is the path of a write that finds out about the loss.
    fn end_write(
        &self,
        value: &Bytes,
        was_known_lost: bool,
        result: &Result<()>,
        if_lost: RarePath,
    ) {
        let outcome = match result {
            Ok(()) => Some(true),
            Err(error) => (error.outcome() == WriteOutcome::NotApplied).then_some(false),
        };
        if let Some(written) = outcome {
            self.checks.record(|records| records.wait_queues.end_write(value, written));
        }

        if !was_known_lost && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Lost) {
            self.cluster.record_rare_path(if_lost);
        }
        if was_known_lost && outcome != Some(false) {
            self.cluster.fail(format!("REC-14: a lost guard can write {value:?}"));
        }
    }

    /// Proclaims another value if the guard is a leadership.
    async fn proclaim(&mut self, guarded: &HeldGuard) {
        let value = self.value();
        if let QueueGuard::Lead(leadership) = &*guarded.guard {
            let _ = leadership.proclaim(value).timeout(self.workload.timeout).await;
        }
    }

    /// Waits for the loss of the guard for up to `limit`.
    async fn wait_for_guard(
        &mut self,
        held: &mut HeldSession,
        guarded: &mut HeldGuard,
        limit: Duration,
    ) {
        let woken = with_timeout(&self.cluster.clock(), limit, guarded.guard.lost()).await;
        if woken.is_none() && self.is_wake_late(held) {
            self.cluster.fail(format!("REC-2: the loss of {:?} was not reported", guarded.guard));
        }
        let is_lost = self.check_guard(held, guarded);
        if woken.is_some() && !is_lost {
            self.cluster.fail("REC-2: a guard was reported as lost, but is not");
        }
    }

    /// Returns whether a task that waits for the loss of `held`'s session should have been woken by
    /// now.
    pub(super) fn is_wake_late(&self, held: &HeldSession) -> bool {
        let process = held.member.process;
        let latest_wake = held.session.managed_lease().deadline().after(MAX_WAKE_DELAY);
        let is_late = self.cluster.local_time(process) > latest_wake
            && !self.cluster.was_paused(process, MAX_WAKE_DELAY);
        is_late || !self.cluster.is_running(process)
    }

    /// Releases, drops or leaks the guard, at random.
    async fn release_guard(&mut self, held: &mut HeldSession, guarded: HeldGuard) {
        let HeldGuard { name, mode, guard, was_lost, .. } = guarded;
        self.note(|| format!("stops using {}", guard.token()));
        let choice = self.rng.below(6);
        if choice == 0 && (matches!(*guard, QueueGuard::Lock(_)) || self.rng.chance(300_000)) {
            // Leak the guard, so that its key stays until the session ends.
            held.has_leaked_key = true;
            self.leaked.push(guard);
            return;
        }
        let Ok(guard) = Arc::try_unwrap(guard) else {
            self.cluster.fail("a guard is still in use");
            return;
        };
        match (choice, guard) {
            (0..=2, guard) => drop(guard),
            (3, QueueGuard::Lock(guard)) => self.release_with_write(&name, mode, guard).await,
            (_, guard) => {
                let released = guard.release(self.workload.timeout).await;
                let may_end_early = self.checks.leases.lock().may_end_early(held.session.lease());
                let still_held = !may_end_early && !self.check_session(held) && !was_lost;
                if still_held && released.is_ok_and(|was_held| !was_held) {
                    self.cluster.fail("REC-12: the release of a held lock returned false");
                }
            }
        }
    }
}
