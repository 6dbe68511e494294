//! The rule that chooses the worker of a job, from format 2 on.
//!
//! A ready job goes to the worker with the smallest *share* of its slots in use. A broken worker
//! fails fast, and so looks idle. So a *slowed* worker gets a first attempt only if no other
//! worker has a free slot and the job has further attempts, or as a *trial*. Only a success shows
//! that it works again.
//!
//! A retry waits for a worker with a better [`RetryRank`], while other jobs pass:
//! - After [`RETRY_WAIT_MS`], any worker may take it. A *failing* worker takes no last attempt, and
//!   other attempts only one at a time, and that long after its last failure.
//! - Any attempt stops waiting for a worker that has begun no job for [`BUSY_WAIT_MS`].
//!
//! Like the rest of the index, all of this is derived from keys (`record.rs`).

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_64;

use super::index::{JobId, ReadyJobs, ReadyRetry};
use super::record::{FailureRecord, SlotsRecord};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::Position;

/// How long a retry waits for a preferred worker. It is also the first pause between trials.
const RETRY_WAIT_MS: u64 = 1_000;

/// How long any retry waits for a preferred worker that begins no job. It is also the longest
/// pause between trials.
const BUSY_WAIT_MS: u64 = 60_000;

/// A worker is failing after this many failures without a success.
const FAILING_STREAK: u8 = 3;

/// The number of workers, and of retries, that one decision examines.
const MAX_EXAMINED: usize = 64;

/// The parameters that differ between formats. Each is a number of failures without a success.
#[derive(Clone, Copy)]
pub(super) struct StreakLimits {
    /// Slows a worker. Bad jobs give healthy workers short streaks too.
    slowed: u8,
    /// Keeps a worker from a last attempt that prefers another worker.
    last_attempt: u8,
}

impl StreakLimits {
    /// Returns the limits of a format. Logs are replayed with them, so they never change.
    pub(super) fn of(format: Format) -> Self {
        match format.get() {
            ..=2 => Self { slowed: FAILING_STREAK, last_attempt: 0 },
            3.. => Self { slowed: 10, last_attempt: FAILING_STREAK },
        }
    }
}

/// The workers of one queue, and the failures of its jobs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct QueueWorkers {
    /// Each lease that has slots or a claim.
    leases: BTreeMap<LeaseId, LeaseLoad>,
    /// The workers that have not withdrawn.
    by_share: BTreeSet<WorkerOrder>,
    /// By [`JobRecord::error_name`](super::JobRecord::error_name).
    failures: BTreeMap<JobId, FailureRecord>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseLoad {
    /// The record, and the revision of its last change. `None` unless the lease has a worker.
    pub(super) slots: Option<(SlotsRecord, Revision)>,
    /// When each claim has begun, and the position of its record.
    pub(super) claims: BTreeSet<(u64, Position)>,
}

/// Sorts the workers with a free slot first, by their shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorkerOrder {
    is_full: bool,
    share: u64,
    lease: LeaseId,
}

#[derive(Clone, Copy)]
pub(super) struct Worker<'a> {
    pub(super) lease: LeaseId,
    pub(super) record: &'a SlotsRecord,
    pub(super) changed_at: Revision,
    load: &'a LeaseLoad,
}

/// How well a worker suits a retry. The lowest rank is preferred.
///
/// The last two fields are positions in a [`FailureRecord`], or `None` without such a failure. The
/// process comes first, because its workers share their program, mounts and connections.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RetryRank {
    is_failing: bool,
    process: Option<usize>,
    worker: Option<usize>,
}

impl QueueWorkers {
    pub(super) fn change(&mut self, lease: LeaseId, change: impl FnOnce(&mut LeaseLoad)) {
        let load = self.leases.entry(lease).or_default();
        if let Some(order) = load.order(lease) {
            self.by_share.remove(&order);
        }
        change(load);
        self.by_share.extend(load.order(lease));
        if *load == LeaseLoad::default() {
            self.leases.remove(&lease);
        }
    }

    /// Replaces the failures of the job with this error name.
    pub(super) fn set_failures(&mut self, name: &[u8], record: Option<FailureRecord>) {
        self.failures.remove(name);
        self.failures.extend(record.map(|record| (JobId::from(name), record)));
    }

    pub(super) fn failures(&self, name: &[u8]) -> Option<&FailureRecord> {
        self.failures.get(name)
    }

    pub(super) fn get(&self, lease: LeaseId) -> Option<Worker<'_>> {
        let load = self.leases.get(&lease)?;
        let (record, changed_at) = load.slots.as_ref()?;
        Some(Worker { lease, record, changed_at: *changed_at, load })
    }

    pub(super) fn has_free_slot(&self) -> bool {
        self.by_share.first().is_some_and(|order| !order.is_full)
    }

    /// Returns the workers that have not withdrawn.
    pub(super) fn present(&self) -> impl Iterator<Item = Worker<'_>> {
        self.by_share.iter().map(|order| self.get(order.lease).expect("only a worker has a share"))
    }

    /// Returns the workers that one decision examines.
    fn examined(&self) -> impl Iterator<Item = Worker<'_>> {
        self.present().take(MAX_EXAMINED)
    }

    /// Returns the workers with a free slot, by their shares. `seed` shuffles equal ones.
    pub(super) fn candidates(&self, seed: Revision) -> Vec<Worker<'_>> {
        let mut free = Vec::from_iter(self.examined().take_while(Worker::has_free_slot));
        free.sort_by_cached_key(|worker| {
            let lease = worker.lease.get().to_le_bytes();
            (worker.share(), XxHash3_64::oneshot_with_seed(seed.get(), &lease))
        });
        free
    }

    /// Returns the id of the first job that `worker` may take, among the jobs without a failure and
    /// the retries that pass `filter`.
    pub(super) fn next_job<'a>(
        &self,
        now: u64,
        worker: Worker<'_>,
        ready: &'a ReadyJobs,
        limits: StreakLimits,
        filter: impl Fn(&ReadyRetry) -> bool,
    ) -> Option<&'a [u8]> {
        let fresh = ready.fresh.first().filter(|_| self.may_begin(now, worker, limits));
        let earlier = ready.retries.iter().take_while(|(key, _)| fresh.is_none_or(|at| *key < at));
        let retry = earlier
            .take(MAX_EXAMINED)
            .find(|(_, retry)| filter(retry) && self.may_retry(now, worker, retry, limits));
        retry.map(|(key, _)| key).or(fresh).map(|(_, id)| &**id)
    }

    /// Returns whether `worker` may take a first attempt.
    fn may_begin(&self, now: u64, worker: Worker<'_>, limits: StreakLimits) -> bool {
        let Some(failed_trials) = worker.record.streak.checked_sub(limits.slowed) else {
            return true;
        };
        // A trial can cost a job its only attempt, so the pause doubles.
        let pause = RETRY_WAIT_MS.saturating_mul(2_u64.saturating_pow(failed_trials.into()));
        let is_trial = worker.claim_count() == 0
            && now.saturating_sub(worker.record.failed_at) >= pause.min(BUSY_WAIT_MS);
        let is_only_attempt = worker.record.policy.is_last_attempt(0);
        let mut rivals =
            self.examined().take_while(|other| is_only_attempt || other.has_free_slot());
        is_trial || rivals.all(|other| other.record.streak >= limits.slowed)
    }

    fn may_retry(
        &self,
        now: u64,
        worker: Worker<'_>,
        retry: &ReadyRetry,
        limits: StreakLimits,
    ) -> bool {
        let Some(failures) = self.failures(&retry.error_name) else { return true };
        let rank = worker.rank(failures);
        let has_waited = |since: u64, span| now.saturating_sub(since.max(retry.since)) >= span;
        let may_try = if rank.is_failing {
            worker.claim_count() == 0 && has_waited(worker.record.failed_at, RETRY_WAIT_MS)
        } else {
            has_waited(0, RETRY_WAIT_MS)
        };
        let may_kill = worker.record.streak >= limits.last_attempt
            && worker.record.policy.is_last_attempt(retry.attempts);
        let mut preferred = self.examined().filter(|other| other.rank(failures) < rank);
        rank == RetryRank::default()
            || (may_try && !may_kill)
            || preferred.all(|other| has_waited(other.last_claim_at(), BUSY_WAIT_MS))
    }
}

impl LeaseLoad {
    fn order(&self, lease: LeaseId) -> Option<WorkerOrder> {
        let (record, changed_at) = self.slots.as_ref().filter(|(record, _)| record.slots > 0)?;
        let worker = Worker { lease, record, changed_at: *changed_at, load: self };
        Some(WorkerOrder { is_full: !worker.has_free_slot(), share: worker.share(), lease })
    }
}

impl Worker<'_> {
    pub(super) fn claim_count(&self) -> usize {
        self.load.claims.len()
    }

    pub(super) fn has_free_slot(&self) -> bool {
        self.claim_count() < self.record.capacity.into()
    }

    /// Returns the share as a fixed-point number. A slot that the worker has not opened is in use.
    pub(super) fn share(&self) -> u64 {
        let closed = usize::from(self.record.slots.saturating_sub(self.record.capacity));
        let used = self.claim_count() + closed;
        ((used as u64) << u16::BITS) / u64::from(self.record.slots.max(1))
    }

    fn last_claim_at(&self) -> u64 {
        self.load.claims.last().map_or(0, |(since, _)| *since)
    }

    fn rank(&self, failures: &FailureRecord) -> RetryRank {
        RetryRank {
            is_failing: self.record.streak >= FAILING_STREAK,
            process: failures.by.iter().rposition(|(_, process)| *process == self.record.process),
            worker: failures.by.iter().rposition(|(lease, _)| *lease == self.lease),
        }
    }
}
