//! Random use of elections: clients work as leaders and observe elections.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};

use super::request::draw_election;
use super::{HeldSession, Holder, MAX_WAKE_DELAY};
use crate::check::election::ObserverHistory;
use crate::check::lock::{HoldMode, QueueName};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Grant, HolderChecks};
use crate::selftest::workload::waker::with_timeout;
use quorate::election::{Leadership, Observed, Observer};
use quorate::{Op, WriteOutcome};

/// The work of a leader.
struct LeaderWork {
    cluster: Cluster,
    checks: HolderChecks,
    rng: SimRng,
    grant: Grant,
    timeout: Duration,
    /// The values to write, in this order.
    values: Vec<Bytes>,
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
    }

    fn check(&self, leadership: &Leadership) {
        if leadership.is_lost() {
            self.cluster.fail(format!("REC-25: work continues without leadership: {leadership:?}"));
        }
        self.checks.check_work(&self.grant, leadership.valid_until());
    }
}

impl Holder {
    /// Works as a leader until the work ends, the leader is outranked, or a time limit expires.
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
        };

        let grant = work.grant.clone();
        let limit = self.rng.duration(Duration::ZERO, held.session.ttl() * 3);
        // After a freeze, the work can be woken first. So each poll begins with the notice.
        let run = select(leadership.outranked(), Box::pin(work.run(&leadership)));
        let ended = with_timeout(&self.cluster.clock(), limit, run).await;
        let is_outranked = ended.map(|ended| matches!(ended, Either::Left(_)));
        self.checks.end_work(&grant);
        let Some(is_outranked) = is_outranked else {
            if self.is_wake_late(held) {
                let max_delay = MAX_WAKE_DELAY;
                self.cluster.fail(format!(
                    "REC-2: leader {token} still works {max_delay:?} after its loss"
                ));
            }
            return;
        };
        if leadership.is_lost() {
            return;
        }
        if is_outranked {
            self.cluster.record_rare_path(RarePath::LeaderOutranked);
        }
        // After an error, the leader resigns in the background.
        let _ = leadership.resign().timeout(self.workload.timeout).await;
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
