//! Checks that the next holder never undercuts a deadline that `valid_until` has returned.
//!
//! The deadline binds until the holder gives the guard up, or until its work returns. It still
//! binds after the node or the client has closed, and after a loop has dropped the work:
//!
//! ```text
//!   work with token 8   ──── is given 9.4 ──── is dropped at 5.0 ┄┄┄┄┄┄┄┄┄┤ 9.4
//!   token 12                                             holds at 5.1: violation
//! ```
//!
//! A revoked lease and unreliable clocks are exceptions.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Instant;

use super::{Guard, HolderChecks, LeaseHolder, ProcessId};
use crate::check::lock::{HoldMode, QueueName};
use crate::local_clock::system_time;
use quorate::{LeaseId, Revision};

/// One grant of a lock, a permit, a leadership, a shard or a job.
#[derive(Clone)]
pub(crate) struct Grant {
    pub(crate) name: QueueName,
    pub(crate) mode: HoldMode,
    pub(crate) token: Revision,
    pub(crate) holder: LeaseHolder,
}

/// The deadlines on which holders rely, by the name and the token of their grants.
#[derive(Default)]
pub(super) struct Promises(BTreeMap<(QueueName, Revision), Promise>);

struct Promise {
    grant: Grant,
    /// The latest deadline, on the clock of the holder's process.
    until: Instant,
    /// The guard with which the promise ends, or `None` if it ends only when the work returns.
    guard: Option<Weak<dyn Guard>>,
}

impl Promises {
    pub(super) fn record(&mut self, grant: &Grant, until: Instant, guard: Option<Weak<dyn Guard>>) {
        let is_owned_by_loop = guard.is_none();
        let promise = self.0.entry((grant.name.clone(), grant.token));
        let promise = promise.or_insert_with(|| Promise { grant: grant.clone(), until, guard });
        promise.until = promise.until.max(until);
        if is_owned_by_loop {
            promise.guard = None;
        }
    }
}

impl HolderChecks {
    /// Returns the holder of the key that was created at `token`, whose session is not visible.
    pub(crate) fn holder_of(&self, key: &[u8], token: Revision, process: ProcessId) -> LeaseHolder {
        let lease = self.check(|_, model| match model.get(key, token) {
            Some(kv) => Ok(kv.lease),
            None => Err(format!("REC-5: {} was not created at {token}", key.escape_ascii())),
        });
        self.record_hidden_lease(lease);
        LeaseHolder { process, lease }
    }

    /// Records a lease that the library has opened for a loop or as a shared session.
    pub(super) fn record_hidden_lease(&self, lease: LeaseId) {
        let (applied, term) = self.replay.lock().applied();
        self.leases.lock().begin_if_unknown(lease, applied, term);
    }

    /// Returns the grant of a guard that the checks know.
    pub(crate) fn grant_of(&self, token: Revision) -> Option<Grant> {
        self.record(|records| {
            let mut grants = records.guards.iter().map(|record| &record.grant);
            grants.find(|grant| grant.token == token).cloned()
        })
    }

    /// Records that work relies on `grant` until its deadline, even if the work is dropped. Checks
    /// that the work conflicts with no other holder.
    pub(crate) fn check_work(&self, grant: &Grant, until: Instant) {
        self.record(|records| records.promises.record(grant, until, None));
        self.check_conflicts();
    }

    /// Records that work relies on `grant` no longer, because it returns or ends its claim.
    pub(crate) fn end_work(&self, grant: &Grant) {
        self.record(|records| records.promises.0.remove(&(grant.name.clone(), grant.token)));
    }

    /// Checks that the deadlines of conflicting grants do not overlap.
    pub(super) fn check_promises(&self) {
        let mut records = self.records.lock();
        records.promises.0.retain(|_, Promise { grant, until, guard }| {
            guard.as_ref().is_none_or(|guard| guard.strong_count() > 0)
                && *until > system_time(self.cluster.local_time(grant.holder.process))
                && !self.leases.lock().may_end_early(grant.holder.lease)
        });
        let mut binding: BTreeMap<&QueueName, Vec<&Promise>> = BTreeMap::new();
        for promise in records.promises.0.values() {
            binding.entry(&promise.grant.name).or_default().push(promise);
        }
        for (name, promises) in binding {
            let modes = Vec::from_iter(promises.iter().map(|promise| promise.grant.mode));
            if !HoldMode::may_all_hold(&modes) {
                let all = Vec::from_iter(promises.iter().map(|promise| self.describe(promise)));
                self.cluster.fail(format!("REC-7: a deadline of {name:?} is undercut: {all:?}"));
            }
        }
    }

    fn describe(&self, Promise { grant, until, guard }: &Promise) -> String {
        let Grant { token, holder: LeaseHolder { process, lease }, .. } = grant;
        let left = until.duration_since(system_time(self.cluster.local_time(*process)));
        let kind = if guard.is_some() { "the guard" } else { "the work" };
        format!("{kind} with token {token} and lease {lease} has {left:?} left")
    }
}
