//! Clients that leave their sessions to the library: they use the shared sessions, or run loops.
//!
//! They compete for the same locks and elections as the clients with their own sessions.

use std::sync::Arc;
use std::time::Duration;

use super::nested::NestedStep;
use super::request::{
    Acquisition, GuardRequest, MAX_WAIT, RequestSession, draw_election, draw_lock,
};
use super::{Endpoint, Holder};
use crate::check::lock::{HoldMode, QueueName};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Grant, Guard, HolderChecks, ProcessId, QueueGuard};
use crate::selftest::workload::waker::with_timeout;
use quorate::lock::LockGuard;
use quorate::role::{HolderOptions, RoleLoop};
use quorate::{ErrorKind, Result};

/// The longer one of the two TTLs of shared sessions, in election timeouts.
///
/// There are only two, so that the clients on one process often share a session.
pub(crate) const SHARED_TTL_ELECTIONS: u32 = 6;

impl Holder {
    /// Acquires one lock or permit after the other through the shared sessions.
    pub(super) async fn run_shared(mut self) {
        while self.cluster.clock().now() < self.workload.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            for _ in 0..=self.rng.below(3) {
                self.lock_shared(&member).await;
            }
        }
    }

    async fn lock_shared(&mut self, member: &Endpoint) {
        let longer_ttl = self.workload.election * SHARED_TTL_ELECTIONS;
        let ttl = if self.rng.chance(300_000) { Duration::ZERO } else { longer_ttl };
        let is_tied = self.rng.chance(150_000);
        let session = RequestSession::Shared { ttl, is_tied };
        let request = GuardRequest::draw_without_elections(&mut self.rng, member);
        let guard = match self.request_guard(session, &request).await {
            Acquisition::Granted(Some(guard)) => Arc::new(guard),
            // No client deletes the key of another one, so only the session can have been lost.
            Acquisition::Failed(error) if error.kind() == ErrorKind::Lost => {
                let name = &member.name;
                self.cluster.fail(format!("no shared session: {name} cannot lock: {error}"));
                return;
            }
            Acquisition::Granted(None) | Acquisition::Failed(_) | Acquisition::GaveUp => return,
        };

        let GuardRequest { name, scope, mode, .. } = request;
        let token = guard.token();
        let key = [scope.as_bytes(), guard.key()].concat();
        let holder = self.checks.holder_of(&key, token, member.process);
        let lease = holder.lease;
        self.note(|| format!("holds {name:?} ({mode:?}) with token {token} and shared {lease}"));
        if is_tied {
            self.checks.record_tied(member.process, lease);
        }
        let shared_guard: Arc<dyn Guard> = Arc::<QueueGuard>::clone(&guard);
        self.checks.check_acquired(&name, mode, &key, holder, &shared_guard);
        drop(shared_guard);

        for _ in 0..self.rng.below(3) {
            match self.rng.below(20) {
                0 => self.revoke(member, lease).await,
                1 => self.pause_with(member, longer_ttl).await,
                2..4 => self.stop_while_holding(member, &guard).await,
                4..12 => self.write(&name, mode, &guard).await,
                12..14 => self.draw_nested_step(member).run(&guard, scope, is_tied).await,
                _ => self.pause(self.workload.min_ttl / 2).await,
            }
            self.checks.check_conflicts();
        }
        if guard.is_lost() {
            self.cluster.record_rare_path(RarePath::SharedSessionLost);
        }

        let guard = Arc::into_inner(guard).expect("the checkers keep no guard alive");
        match (self.rng.below(4), guard) {
            (0, guard) => drop(guard),
            (1 | 2, QueueGuard::Lock(guard)) => self.release_with_write(&name, mode, guard).await,
            (_, guard) => {
                // After an error, the lock is released in the background.
                let _ = guard.release(self.workload.timeout).await;
            }
        }
    }

    // ---- loops

    /// Runs one loop of `hold` or `lead` after the other. Each one is stopped or dropped.
    pub(super) async fn run_roles(mut self) {
        while self.cluster.clock().now() < self.workload.until && !self.cluster.has_failed() {
            self.pause(Duration::from_millis(400)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            if self.rng.chance(500_000) {
                let (name, scope, lock) = draw_lock(&mut self.rng, &member);
                let work = self.draw_work(&member, name, scope);
                let hold = lock.hold(async move |guard| work.clone().run(&guard).await);
                self.run_role(&member, hold).await;
            } else {
                let (name, scope, election) = draw_election(&mut self.rng, &member);
                let work = self.draw_work(&member, name, scope);
                let value = self.value();
                let lead = election.lead(value, async move |lead| work.clone().run(&lead).await);
                self.run_role(&member, lead).await;
            }
        }
    }

    fn draw_work(&mut self, member: &Endpoint, name: QueueName, scope: &'static str) -> RoleWork {
        RoleWork {
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            rng: self.rng.fork(),
            name,
            scope,
            process: member.process,
            longest_step: self.workload.max_ttl / 2,
            nested_step: self.draw_nested_step(member),
        }
    }

    async fn run_role<T, F>(&mut self, member: &Endpoint, role: RoleLoop<F, HolderOptions>)
    where
        F: Future<Output = Result<T>>,
    {
        let clock = self.cluster.clock();
        let lifetime = self.rng.duration(Duration::ZERO, self.workload.max_ttl);
        let grace = self.rng.duration(Duration::ZERO, self.workload.min_ttl);
        let limit = if self.rng.chance(300_000) { lifetime / 2 } else { MAX_WAIT };
        let role = role.ttl(self.ttl()).grace(grace).until(clock.sleep(lifetime));
        self.note(|| format!("runs a loop at {} for {:?}", member.name, lifetime.min(limit)));
        if with_timeout(&clock, limit, role).await.is_none() && limit == MAX_WAIT {
            self.cluster.fail("REC-60: a loop does not stop");
        }
        // The close must not release what the loop has kept for its dropped work.
        if self.rng.chance(100_000) {
            self.begin_stop(member);
        }
    }
}

/// The work of a loop. It asks for its deadline before each step, and ignores the signal to stop.
#[derive(Clone)]
struct RoleWork {
    cluster: Cluster,
    checks: HolderChecks,
    rng: SimRng,
    name: QueueName,
    scope: &'static str,
    process: ProcessId,
    longest_step: Duration,
    nested_step: NestedStep,
}

impl RoleWork {
    async fn run(mut self, guard: &LockGuard) -> Result<()> {
        let token = guard.token();
        let key = [self.scope.as_bytes(), guard.key()].concat();
        let holder = self.checks.holder_of(&key, token, self.process);
        self.cluster.note(format!("a loop holds {:?} with token {token}", self.name));
        let grant = Grant { name: self.name, mode: HoldMode::Exclusive, token, holder };
        if self.rng.chance(300_000) {
            self.nested_step.run(guard, self.scope, false).await;
        }
        for _ in 0..=self.rng.below(3) {
            self.checks.check_work(&grant, guard.valid_until());
            self.cluster.clock().sleep(self.rng.duration(Duration::ZERO, self.longest_step)).await;
            if guard.is_lost() {
                self.cluster.fail(format!("REC-44: work continues without its role: {guard:?}"));
            }
        }
        self.checks.end_work(&grant);
        Ok(())
    }
}
