//! The work of leaders, which ends with the leadership, and leaderships that outlive their session.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::ask::draw_election;
use super::lock::Guarded;
use super::{Held, Holder, WOKEN_WITHIN};
use crate::check::election::Observations;
use crate::check::lock::{HoldMode, QueueName};
use crate::cluster::Cluster;
use crate::held::{Boot, Guard, HolderChecks, Holding, QueueGuard};
use crate::rare_paths::RarePath;
use crate::rng::SimRng;
use crate::workload::waker::within;
use quorate::election::{Leadership, Observed, Observer};
use quorate::{LeaseId, Op, Revision};

/// A leadership that its client has left without ending the lease.
///
/// A client that adopts the lease can resume the leadership.
pub(super) struct AbandonedLeadership {
    pub(super) name: QueueName,
    pub(super) scope: &'static str,
    pub(super) key: Bytes,
    pub(super) token: Revision,
    pub(super) lease: LeaseId,
    /// The leadership was also released, so resuming it may fail.
    is_void: bool,
}

/// The work of a leader. When the leadership is lost, it is dropped without a notification.
struct Work {
    cluster: Cluster,
    checks: HolderChecks,
    rng: SimRng,
    name: QueueName,
    boot: Boot,
    lease: LeaseId,
    timeout: Duration,
    /// The values to write, in this order.
    values: Vec<Bytes>,
    /// Set when the work is complete or dropped.
    over: Arc<AtomicBool>,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

impl Work {
    /// Writes the values. Checks before and after each write that the client is the only leader.
    async fn run(mut self, leads: &Leadership) {
        let mode = HoldMode::Exclusive;
        for value in std::mem::take(&mut self.values) {
            self.look(leads);
            let token = leads.token();
            self.checks.record(|it| it.wait_queues.writes(&self.name, mode, token, value.clone()));
            let put = Op::put(self.name.fenced(), value.clone());
            let done = leads.txn().then(put).timeout(self.timeout).await;
            let told = match done {
                Ok(done) => Some(done.succeeded()),
                Err(error) => (!error.is_unknown()).then_some(false),
            };
            told.into_iter()
                .for_each(|told| self.checks.record(|it| it.wait_queues.wrote(&value, told)));
            self.look(leads);
            let span = self.rng.span(Duration::ZERO, self.timeout);
            self.cluster.clock().sleep(span).await;
        }
        self.look(leads);
    }

    fn look(&self, leads: &Leadership) {
        if leads.is_lost() {
            self.cluster.fail(format!("REC-25: work continues without leadership: {leads:?}"));
        }
        let whose = Holding { boot: self.boot, lease: self.lease };
        self.checks.check_alone(&self.name, whose, leads.valid_until());
    }
}

impl Holder {
    /// Works as a leader for up to a random time.
    pub(super) async fn run_work(&mut self, held: &mut Held, name: QueueName, leads: Leadership) {
        let token = leads.token();
        self.note(|| format!("works with token {token}"));
        let values = (0..self.rng.below(6)).map(|_| format!("{token} {}", self.value()).into());
        let work = Work {
            values: values.collect(),
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            rng: self.rng.fork(),
            name,
            boot: held.place.boot,
            lease: held.session.lease(),
            timeout: self.holders.timeout,
            over: Arc::default(),
        };
        let over = Arc::clone(&work.over);
        let limit = self.rng.span(Duration::ZERO, held.session.ttl() * 3);
        let run = leads.run(async move |leads: &Leadership| work.run(leads).await);
        let (mut run, boot) = (Box::pin(run), held.place.boot);
        match within(&self.cluster.clock(), limit, run.as_mut()).await {
            Some(Ok(())) => {}
            // If the session still exists, a candidate with a higher priority has taken over.
            Some(Err(error)) if error.is_lost() => {
                let is_there = !self.looks(held) && self.cluster.is_running(boot);
                if is_there && !self.checks.leases.lock().has_ended(held.session.lease()) {
                    self.cluster.reached(RarePath::LeaderOutranked);
                }
            }
            Some(Err(error)) if self.cluster.is_running(boot) => {
                self.cluster.fail(format!("REC-25: work fails with {error}"));
            }
            Some(Err(_)) => {}
            // After the end of the work, `run` may still delete the key, which takes time.
            None if !over.load(Ordering::Relaxed) && self.is_wake_late(held) => {
                let within = WOKEN_WITHIN;
                self.cluster
                    .fail(format!("REC-2: leader {token} still works {within:?} after its loss"));
            }
            None => {}
        }
    }

    // ---- resuming a leadership

    /// Leaves the leadership to a client that adopts the lease.
    ///
    /// The guard is kept while other clients rely on the leadership. In some cases it is released
    /// at once, and there may be nothing to resume.
    pub(super) fn abandon(
        &mut self,
        held: &mut Held,
        name: QueueName,
        scope: &'static str,
        guard: QueueGuard,
    ) {
        let lease = held.session.lease();
        let (key, token) = (guard.key().clone(), guard.token());
        self.note(|| format!("leaves the leadership {token} to another client"));
        let is_void = self.rng.chance(200_000);
        self.shared.abandoned.lock().push(AbandonedLeadership {
            name,
            scope,
            key,
            token,
            lease,
            is_void,
        });
        if is_void {
            drop(guard);
        } else {
            self.shared.kept.lock().push(Arc::new(guard));
        }
        held.leaks = true;
        held.is_abandoned = true;
    }

    /// Resumes a leadership with a session that has adopted its lease (`REC-24`).
    pub(super) async fn resume(&mut self, held: &mut Held, abandoned: AbandonedLeadership) {
        let AbandonedLeadership { name, scope, key, token, is_void, .. } = abandoned;
        let store = held.place.store.clone();
        let inner = name.0.slice(scope.len()..);
        let election = store.scoped(scope).election(inner);
        let whole = Bytes::from([scope.as_bytes(), &key[..]].concat());
        let since = self.checks.newest();
        let resume = election.resume(&held.session, key, token).timeout(self.holders.timeout);
        let whose = held.holder();
        match resume.await {
            Ok(leads) => {
                self.note(|| format!("resumes {name:?} with token {token}"));
                self.cluster.reached(RarePath::LeadershipResumed);
                let guard = Arc::new(QueueGuard::Lead(leads));
                let relied: Arc<dyn Guard> = Arc::<QueueGuard>::clone(&guard);
                self.checks.resumed(&name, &whole, whose, since, &relied);
                drop(relied);
                self.work(held, Guarded::new(name, scope, HoldMode::Exclusive, guard)).await;
            }
            Err(_) if is_void => {}
            Err(error) => self.refused(held, &error),
        }
    }

    // ---- observing elections

    /// Observes one election after the other, each through a random member.
    ///
    /// After the last fault, the client continues with the same observer until the run ends.
    pub(super) async fn observe(mut self) {
        while !self.cluster.has_failed() {
            self.pause(Duration::from_millis(200)).await;
            let Some(place) = self.place() else { continue };
            let (name, scope, election) = draw_election(&mut self.rng, &place);
            let since = self.checks.newest();
            let observe = election.observe().timeout(self.holders.timeout);
            let Ok(observer) = observe.await else { continue };
            let directory = [scope.as_bytes(), name.as_bytes(), b"/"].concat();
            let (client, seen) = (self.number, Observations::new(directory.into(), since));
            self.checks.record(|records| records.observers.insert(client, seen));
            self.receive_leaders(observer).await;
            self.checks.check(|records, model| {
                records.observers.remove(&client).map_or(Ok(()), |seen| seen.check(model))
            });
        }
    }

    /// Receives events for a while, or until the member ends.
    async fn receive_leaders(&mut self, mut observer: Observer) {
        let clock = self.cluster.clock();
        let until = clock.now() + self.rng.span(Duration::ZERO, self.holders.kept);
        let until = if until < self.holders.until { until } else { Duration::MAX };
        loop {
            let left = until.saturating_sub(clock.now());
            let seen = match within(&clock, left, observer.next()).await {
                Some(Some(Ok(Observed::Vacant))) => Some(None),
                Some(Some(Ok(Observed::Elected(leader)))) => {
                    Some(Some((leader.token, leader.value)))
                }
                Some(Some(Ok(Observed::Skipped))) => {
                    self.cluster.reached(RarePath::ObserverSkips);
                    None
                }
                Some(Some(Ok(_))) => {
                    return self.cluster.fail("an observer returns an unknown event");
                }
                Some(Some(Err(_)) | None) | None => return,
            };
            self.checks.record(|records| {
                if let Some(observations) = records.observers.get_mut(&self.number) {
                    observations.see(seen);
                }
            });
            if self.rng.chance(100_000) {
                // Observers are slow only while faults occur.
                let left = self.holders.until.saturating_sub(clock.now());
                self.pause(left.min(Duration::from_secs(1))).await;
            }
        }
    }
}
