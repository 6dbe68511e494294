//! Steps that acquire a lock through the fenced handle of a guard, and may then hang for ever.

use std::sync::Arc;
use std::time::Duration;

use super::request::draw_lock;
use super::{Endpoint, Holder, SHARED_TTL_ELECTIONS};
use crate::check::lock::HoldMode;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Guard, HolderChecks, QueueGuard};
use quorate::lock::LockGuard;

/// One step of a holder that needs a second lock.
#[derive(Clone)]
pub(super) struct NestedStep {
    cluster: Cluster,
    checks: HolderChecks,
    rng: SimRng,
    member: Endpoint,
    election: Duration,
}

impl Holder {
    pub(super) fn draw_nested_step(&mut self, member: &Endpoint) -> NestedStep {
        NestedStep {
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            rng: self.rng.fork(),
            member: member.clone(),
            election: self.workload.election,
        }
    }
}

impl NestedStep {
    /// Runs the step under `outer`, whose handle has the prefix `scope`.
    pub(super) async fn run(mut self, outer: &LockGuard, scope: &'static str, is_tied: bool) {
        let (name, ..) = draw_lock(&mut self.rng, &self.member);
        let lock = outer.store().lock(name.0.slice(scope.len()..)).etcd_layout();
        // Holders nest their locks in any order, so only the timeout prevents a deadlock.
        let ttl = self.election * SHARED_TTL_ELECTIONS;
        let Ok(guard) = lock.acquire().ttl(ttl).timeout(ttl).await else { return };

        let token = guard.token();
        self.cluster
            .note(format!("a step holds {name:?} with token {token} under {}", outer.token()));
        let key = [scope.as_bytes(), guard.key()].concat();
        let holder = self.checks.holder_of(&key, token, self.member.process);
        let guard: Arc<dyn Guard> = Arc::new(QueueGuard::Lock(guard));
        // The checks call the guard, which lets it notice its loss. So they ignore some guards,
        // including those without a deadline.
        if !is_tied && self.rng.chance(600_000) {
            self.checks.check_acquired(&name, HoldMode::Exclusive, &key, holder, &guard);
        }

        if self.rng.chance(500_000) {
            self.cluster.record_rare_path(RarePath::NestedHolderHangs);
            self.checks.record(|records| records.hanging.entry(name).or_default().push(guard));
        } else {
            self.cluster.clock().sleep(self.rng.duration(Duration::ZERO, self.election)).await;
        }
    }
}
