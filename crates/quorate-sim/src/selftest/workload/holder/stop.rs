//! Graceful stops of members and clients, while their holders still rely on locks.

use std::time::Duration;

use super::{Endpoint, Holder};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::selftest::holder_checks::HolderChecks;
use crate::selftest::workload::waker::with_timeout;
use quorate::internals::{StoreInternals, drain, stop_guards};
use quorate::lock::LockGuard;

/// The timeout of a close, in election timeouts.
const CLOSE_ELECTIONS: u32 = 4;

impl Holder {
    /// Stops the process of a guard. The holder then heeds the signal, or continues for a while.
    pub(super) async fn stop_while_holding(&mut self, member: &Endpoint, guard: &LockGuard) {
        if guard.is_lost() || !self.begin_stop(member) {
            return;
        }
        let limit = self.rng.duration(Duration::ZERO, self.workload.max_ttl);
        let clock = self.cluster.clock();
        if self.rng.chance(300_000) {
            with_timeout(&clock, limit, guard.stopping()).await;
            return;
        }
        clock.sleep(limit).await;
        if !self.cluster.is_running(member.process) {
            self.cluster.record_rare_path(RarePath::GuardOutlivesClose);
        }
    }

    /// Starts a task that stops a member or a client. Returns false if the run does not allow that.
    pub(super) fn begin_stop(&mut self, member: &Endpoint) -> bool {
        let stop = Stop {
            cluster: self.cluster.clone(),
            checks: self.checks.clone(),
            member: member.clone(),
            grace: self.rng.duration(Duration::ZERO, self.workload.min_ttl),
            timeout: self.workload.election * CLOSE_ELECTIONS,
            downtime: self.rng.duration(Duration::ZERO, self.workload.min_ttl),
        };
        // A stop is an outage, so it must be over when the faults end.
        let ends = self.cluster.clock().now() + stop.grace + stop.timeout + stop.downtime;
        let is_bootstrapping = self.cluster.shared.world.lock().faults.is_bootstrapping;
        let is_client = self.cluster.is_client(member.process);
        let is_allowed = self.workload.has_stops
            && (is_client || !(self.workload.changes_members || is_bootstrapping))
            && ends < self.workload.until
            && self.cluster.is_serving(member.process);
        if is_allowed {
            self.note(|| format!("stops {} with a grace period of {:?}", member.name, stop.grace));
            self.cluster.mark_stopping(member.process);
            self.cluster.spawn(stop.run());
        }
        is_allowed
    }
}

/// The stop of one process.
struct Stop {
    cluster: Cluster,
    checks: HolderChecks,
    member: Endpoint,
    grace: Duration,
    timeout: Duration,
    /// The time after which a member starts again. A new client replaces a client.
    downtime: Duration,
}

impl Stop {
    async fn run(self) {
        let process = self.member.process;
        // The process is killed in the end, as a supervisor does if it is paused or slow.
        with_timeout(&self.cluster.clock(), self.grace + self.timeout, self.close()).await;
        self.cluster.end_process(process, self.downtime);
    }

    async fn close(&self) {
        let Endpoint { name, process, store } = &self.member;
        let backend = store.to_backend();
        // A replica also closes if its guards outlive the grace period.
        let _ = stop_guards(&backend, self.grace).await;
        if !self.cluster.is_running(*process) {
            return;
        }
        self.cluster.note(format!("{name} closes"));
        self.checks.record_close_of(*process);
        if self.cluster.is_client(*process) {
            // After an error, the sessions expire.
            let _ = store.disconnect().timeout(self.timeout).await;
        } else {
            let successor = self.cluster.with_machine(name, |node| node.core()?.successor());
            drain(backend, successor.ok().flatten(), self.timeout).await;
        }
    }
}
