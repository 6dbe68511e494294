//! Random use of elections: clients work as leaders, resume leaderships and observe elections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::lock::HeldGuard;
use super::request::draw_election;
use super::{HeldSession, Holder, MAX_WAKE_DELAY};
use crate::check::election::ObserverHistory;
use crate::check::lock::{HoldMode, QueueName};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Grant, Guard, HolderChecks, QueueGuard};
use crate::selftest::workload::waker::with_timeout;
use quorate::election::{Leadership, Observed, Observer};
use quorate::{ErrorKind, LeaseId, Op, Revision, WriteOutcome};

/// A leadership that its client has stopped using, while the lease still exists.
///
/// A client that adopts the lease can resume the leadership.
pub(super) struct AbandonedLeadership {
    pub(super) name: QueueName,
    pub(super) scope: &'static str,
    pub(super) key: Bytes,
    pub(super) token: Revision,
    pub(super) lease: LeaseId,
    /// Whether the client also dropped the guard, in which case resuming may fail.
    is_released: bool,
}

/// The work of a leader. `Leadership::run` drops the work when the leadership is lost.
struct LeaderWork {
    cluster: Cluster,
    checks: HolderChecks,
    rng: SimRng,
    grant: Grant,
    timeout: Duration,
    /// The values to write, in this order.
    values: Vec<Bytes>,
    /// Set when the work is complete or dropped.
    is_finished: Arc<AtomicBool>,
}

impl Drop for LeaderWork {
    fn drop(&mut self) {
        self.is_finished.store(true, Ordering::Relaxed);
    }
}

impl LeaderWork {
    /// Writes the values. Checks before and after each write that the client is the only leader.
    async fn run(mut self, leadership: &Leadership) {
        let mode = HoldMode::Exclusive;
        for value in std::mem::take(&mut self.values) {
            self.check(leadership);
            let token = leadership.token();
            self.checks.record(|records| {
                records.wait_queues.begin_write(&self.grant.name, mode, token, value.clone());
            });
            let put = Op::put(self.grant.name.fenced_key(), value.clone());
            let done = leadership.store().txn().then(put).timeout(self.timeout).await;
            let outcome = match done {
                Ok(done) => Some(done.succeeded()),
                Err(error) => (error.outcome() == WriteOutcome::NotApplied).then_some(false),
            };
            if let Some(written) = outcome {
                self.checks.record(|records| records.wait_queues.end_write(&value, written));
            }
            self.check(leadership);
            let duration = self.rng.duration(Duration::ZERO, self.timeout);
            self.cluster.clock().sleep(duration).await;
        }
        self.check(leadership);
        self.checks.end_work(&self.grant);
    }

    fn check(&self, leadership: &Leadership) {
        if leadership.is_lost() {
            self.cluster.fail(format!("REC-25: work continues without leadership: {leadership:?}"));
        }
        self.checks.check_work(&self.grant, leadership.valid_until());
    }
}

impl Holder {
    /// Works as a leader until the work ends or a random time limit expires.
    pub(super) async fn run_work(
        &mut self,
        held: &mut HeldSession,
        name: QueueName,
        leadership: Leadership,
    ) {
        let token = leadership.token();
        self.note(|| format!("works with token {token}"));
        let values = (0..self.rng.below(6)).map(|_| format!("{token} {}", self.value()).into());
        let work = LeaderWork {
            values: values.collect(),
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            rng: self.rng.fork(),
            grant: Grant { name, mode: HoldMode::Exclusive, token, holder: held.holder() },
            timeout: self.workload.timeout,
            is_finished: Arc::default(),
        };

        let is_finished = Arc::clone(&work.is_finished);
        let limit = self.rng.duration(Duration::ZERO, held.session.ttl() * 3);
        let run = leadership.run(async move |leadership: &Leadership| work.run(leadership).await);
        let mut run = Box::pin(run);
        let process = held.member.process;
        match with_timeout(&self.cluster.clock(), limit, run.as_mut()).await {
            Some(Ok(())) => {}
            // The leadership is lost. If the session still exists, the cause must be that a
            // candidate with a higher priority has taken over.
            Some(Err(error)) if error.kind() == ErrorKind::Lost => {
                let is_alive = !self.check_session(held) && self.cluster.is_serving(process);
                if is_alive && !self.checks.leases.lock().has_ended(held.session.lease()) {
                    self.cluster.record_rare_path(RarePath::LeaderOutranked);
                }
            }
            Some(Err(error)) if self.cluster.is_serving(process) => {
                self.cluster.fail(format!("REC-25: work fails with {error}"));
            }
            Some(Err(_)) => {}
            // Fail only if the work itself is still running. After the work has ended, `run` may
            // still need time to delete the key.
            None if !is_finished.load(Ordering::Relaxed) && self.is_wake_late(held) => {
                let max_delay = MAX_WAKE_DELAY;
                self.cluster.fail(format!(
                    "REC-2: leader {token} still works {max_delay:?} after its loss"
                ));
            }
            None => {}
        }
    }

    // ---- resuming a leadership

    /// Leaves the leadership to a client that adopts the lease.
    ///
    /// The guard is normally kept alive, so that another client can resume the leadership. In 20%
    /// of the cases the guard is dropped at once, so resuming may fail.
    pub(super) fn abandon(
        &mut self,
        held: &mut HeldSession,
        name: QueueName,
        scope: &'static str,
        guard: QueueGuard,
    ) {
        let lease = held.session.lease();
        let key = guard.key().clone();
        let token = guard.token();
        self.note(|| format!("leaves the leadership {token} to another client"));

        self.checks.forget_promises(lease);
        let is_released = self.rng.chance(200_000);
        self.shared.abandoned.lock().push(AbandonedLeadership {
            name,
            scope,
            key,
            token,
            lease,
            is_released,
        });
        if is_released {
            drop(guard);
        } else {
            self.shared.abandoned_guards.lock().push(Arc::new(guard));
        }
        held.has_leaked_key = true;
        held.is_abandoned = true;
    }

    /// Resumes a leadership with a session that has adopted its lease (`REC-24`).
    pub(super) async fn resume(&mut self, held: &mut HeldSession, abandoned: AbandonedLeadership) {
        let AbandonedLeadership { name, scope, key, token, is_released, .. } = abandoned;
        let store = held.member.store.clone();
        let inner = name.0.slice(scope.len()..);
        let election = store.scoped(scope).election(inner).etcd_layout();
        let full_key = Bytes::from([scope.as_bytes(), &key[..]].concat());
        let since = self.checks.newest();
        let resume = election.resume(&held.session, key, token).timeout(self.workload.timeout);
        let holder = held.holder();
        match resume.await {
            Ok(leadership) => {
                self.note(|| format!("resumes {name:?} with token {token}"));
                self.cluster.record_rare_path(RarePath::LeadershipResumed);
                let guard = Arc::new(QueueGuard::Lead(leadership));
                let shared_guard: Arc<dyn Guard> = Arc::<QueueGuard>::clone(&guard);
                if is_released {
                    // The deletion of the key may still be pending, and acts like a revocation.
                    self.checks.leases.lock().record_revoke(holder.lease);
                }
                self.checks.check_resumed(&name, &full_key, holder, since, &shared_guard);
                drop(shared_guard);
                self.use_guard(held, HeldGuard::new(name, scope, HoldMode::Exclusive, guard)).await;
            }
            Err(_) if is_released => {}
            Err(error) => self.check_error(held, &error),
        }
    }

    // ---- observing elections

    /// Observes one election after the other, each through a random member.
    ///
    /// After the last fault, the client continues with the same observer until the run ends.
    pub(super) async fn observe(mut self) {
        while !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(member) = self.draw_endpoint() else { continue };
            let (name, _, election) = draw_election(&mut self.rng, &member);
            let since = self.checks.newest();
            let observe = election.observe().timeout(self.workload.timeout);
            let Ok(observer) = observe.await else { continue };

            let client = self.number;
            let seen = ObserverHistory::new(name.directory(), since);
            self.checks.record(|records| records.observers.insert(client, seen));
            self.receive_leaders(observer).await;
            self.checks.check(|records, model| {
                records.observers.remove(&client).map_or(Ok(()), |seen| seen.check(model))
            });
        }
    }

    /// Receives events for a random time, or until the member stops.
    async fn receive_leaders(&mut self, mut observer: Observer) {
        let clock = self.cluster.clock();
        let until = clock.now() + self.rng.duration(Duration::ZERO, self.workload.max_session_time);
        let until = if until < self.workload.until { until } else { Duration::MAX };
        loop {
            let left = until.saturating_sub(clock.now());
            let seen = match with_timeout(&clock, left, observer.next()).await {
                Some(Some(Ok(Observed::Vacant))) => Some(None),
                Some(Some(Ok(Observed::Elected(leader)))) => {
                    Some(Some((leader.token, leader.value)))
                }
                Some(Some(Ok(Observed::Unknown))) => {
                    self.cluster.record_rare_path(RarePath::ObserverSkips);
                    None
                }
                Some(Some(Ok(_))) => {
                    self.cluster.fail("an observer returns an unknown event");
                    return;
                }
                Some(Some(Err(_)) | None) | None => return,
            };
            self.checks.record(|records| {
                if let Some(observations) = records.observers.get_mut(&self.number) {
                    observations.push(seen);
                }
            });
            if self.rng.chance(100_000) {
                // Pause to simulate a slow observer, but only until the faults end.
                let left = self.workload.until.saturating_sub(clock.now());
                self.pause(left.min(Duration::from_secs(1))).await;
            }
        }
    }
}
