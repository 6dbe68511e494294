//! What a client does with a lock, permit or leadership. `ask.rs` contains the requests for them.

use quorate::internals::SessionInternals;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::ask::{Acquisition, LockRequest};
use super::{Held, Holder, WOKEN_WITHIN};
use crate::check::lock::{HoldMode, QueueName};
use crate::held::{Guard, QueueGuard};
use crate::rare_paths::RarePath;
use crate::workload::waker::within;
use quorate::{Error, Op};

/// A guard, and the last observation of it.
pub(super) struct Guarded {
    name: QueueName,
    scope: &'static str,
    mode: HoldMode,
    guard: Arc<QueueGuard>,
    was_lost: bool,
}

impl Guarded {
    pub(super) fn new(
        name: QueueName,
        scope: &'static str,
        mode: HoldMode,
        guard: Arc<QueueGuard>,
    ) -> Self {
        Self { name, scope, mode, guard, was_lost: false }
    }
}

impl Holder {
    /// Acquires a lock, permit or leadership, uses it and releases it.
    pub(super) async fn lock(&mut self, held: &mut Held) {
        held.has_waited = true;
        let wanted = LockRequest::drawn(&mut self.rng, &held.place);
        let given = match self.ask_for(held, &wanted).await {
            Acquisition::Given(given) => given,
            Acquisition::Left => None,
            Acquisition::Refused(error) => {
                if error.is_invalid() {
                    self.cluster.reached(RarePath::PermitsDiffer);
                }
                self.refused(held, &error);
                None
            }
        };
        let Some(guard) = given else { return };
        let LockRequest { name, scope, mode, .. } = wanted;
        let key = [scope.as_bytes(), guard.key()].concat();
        let guard = Arc::new(guard);
        self.note(|| format!("holds {name:?} ({mode:?}) with token {}", guard.token()));
        let whose = held.holder();
        let relied: Arc<dyn Guard> = Arc::<QueueGuard>::clone(&guard);
        self.checks.acquired(&name, mode, &key, whose, &relied);
        drop(relied);
        let runs = matches!(*guard, QueueGuard::Lead(_)) && self.rng.chance(300_000);
        let guard = match if runs { Arc::try_unwrap(guard) } else { Err(guard) } {
            Ok(QueueGuard::Lead(leads)) => return self.run_work(held, name, leads).await,
            Ok(other) => Arc::new(other),
            Err(guard) => guard,
        };
        self.work(held, Guarded::new(name, scope, mode, guard)).await;
    }

    /// Checks the error of a request.
    ///
    /// A request may report a loss only if the session is lost, because no client deletes the keys
    /// of others.
    pub(super) fn refused(&self, held: &mut Held, error: &Error) {
        self.note(|| format!("receives an error: {error}"));
        let is_there = self.cluster.is_running(held.place.boot)
            && !self.checks.leases.lock().has_ended(held.session.lease());
        if error.is_lost() && is_there && !self.looks(held) {
            self.cluster.fail(format!("REC-9: {:?} is valid, but: {error}", held.session));
        }
        if error.is_lost() {
            self.cluster.reached(RarePath::WaiterLost);
        }
    }

    // ---- while it is held

    pub(super) async fn work(&mut self, held: &mut Held, mut guarded: Guarded) {
        let ttl = held.session.ttl();
        for _ in 0..self.rng.below(6) {
            if self.look_at(held, &mut guarded) && self.rng.chance(500_000) {
                break;
            }
            match self.rng.below(7) {
                0 | 1 => self.write(&guarded).await,
                6 => self.proclaim(&guarded).await,
                2 => self.stop(held, ttl).await,
                3 => {
                    let limit = self.rng.span(Duration::ZERO, ttl);
                    self.wait_for_guard(held, &mut guarded, limit).await;
                }
                _ => self.pause(ttl / 2).await,
            }
            if self.cluster.has_failed() {
                return;
            }
        }
        self.look_at(held, &mut guarded);
        self.let_go(held, guarded).await;
    }

    /// Checks the guard, and returns whether it is lost.
    ///
    /// A lost guard stays lost, and a guard is lost together with its session.
    fn look_at(&self, held: &mut Held, guarded: &mut Guarded) -> bool {
        let (over, lost) = (self.looks(held), guarded.guard.is_lost());
        if (over || guarded.was_lost) && !lost {
            self.cluster.fail(format!("REC-14: {:?} is valid after a loss", guarded.guard));
        }
        guarded.was_lost = lost;
        self.checks.check_conflicts();
        lost
    }

    /// Writes under the lock. The write must fail if the client knows that the lock is lost.
    async fn write(&mut self, guarded: &Guarded) {
        let token = guarded.guard.token();
        let value = Bytes::from(format!("{token} {}", self.value()));
        let knew = guarded.guard.is_lost();
        let Guarded { name, mode, .. } = guarded;
        self.checks.record(|it| it.wait_queues.writes(name, *mode, token, value.clone()));
        let put = Op::put(guarded.name.fenced(), value.clone());
        let call = guarded.guard.txn().then(put).timeout(self.holders.timeout);
        let (told, is_lost) = match call.await {
            Ok(done) => (Some(done.succeeded()), false),
            Err(error) => ((!error.is_unknown()).then_some(false), error.is_lost()),
        };
        if let Some(written) = told {
            self.checks.record(|it| it.wait_queues.wrote(&value, written));
        }
        if !knew && is_lost {
            self.cluster.reached(RarePath::GuardLostInTxn);
        }
        if knew && told != Some(false) {
            self.cluster.fail(format!("REC-14: the lost {:?} can write", guarded.guard));
        }
    }

    /// Proclaims another value if the guard is a leadership.
    async fn proclaim(&mut self, guarded: &Guarded) {
        let value = self.value();
        if let QueueGuard::Lead(leads) = &*guarded.guard {
            drop(leads.proclaim(value).timeout(self.holders.timeout).await);
        }
    }

    /// Waits for the loss of the guard for up to `limit`.
    async fn wait_for_guard(&mut self, held: &mut Held, guarded: &mut Guarded, limit: Duration) {
        let woken = within(&self.cluster.clock(), limit, guarded.guard.lost()).await;
        if woken.is_none() && self.is_wake_late(held) {
            self.cluster.fail(format!("REC-2: the loss of {:?} was not reported", guarded.guard));
        }
        if !self.look_at(held, guarded) && woken.is_some() {
            self.cluster.fail("REC-2: a guard was reported as lost, but is not");
        }
    }

    /// Returns whether a task that waits for a loss should have been woken already.
    pub(super) fn is_wake_late(&self, held: &Held) -> bool {
        let boot = held.place.boot;
        let over = held.session.managed_lease().deadline().after(WOKEN_WITHIN);
        let is_late =
            self.cluster.own_time(boot) > over && !self.cluster.was_paused(boot, WOKEN_WITHIN);
        is_late || !self.cluster.is_running(boot)
    }

    /// Releases the guard in a random way, or never.
    async fn let_go(&mut self, held: &mut Held, guarded: Guarded) {
        let Guarded { name, scope, guard, was_lost, .. } = guarded;
        self.note(|| format!("stops using {}", guard.token()));
        let Ok(guard) = Arc::try_unwrap(guard) else {
            return self.cluster.fail("a guard is still in use");
        };
        match self.rng.below(6) {
            0 if matches!(guard, QueueGuard::Lead(_)) && self.rng.chance(700_000) => {
                self.abandon(held, name, scope, guard);
            }
            0 => {
                // The key is deleted when the session ends, and not before.
                held.leaks = true;
                self.leaked.push(Arc::new(guard));
            }
            1 | 2 => drop(guard),
            _ => {
                let released = guard.release(self.holders.timeout).await;
                let is_excused = self.checks.leases.lock().is_excused(held.session.lease());
                let is_own = !held.resumes;
                let still_held = is_own && !is_excused && !self.looks(held) && !was_lost;
                if still_held && released.is_ok_and(|held| !held) {
                    self.cluster.fail("REC-12: the release of a held lock returned false");
                }
            }
        }
    }
}
