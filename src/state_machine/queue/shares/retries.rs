//! Which workers should get the retry of a job.
//!
//! A broken worker fails fast, so it is idle again first, and would get most of its own retries.
//! Each member therefore remembers which workers have failed a job, and keeps the claims of its own
//! workers from a retry that another worker should get (`node/driver/job_waiters.rs`). This is only
//! a hint: a claim that is in flight takes the first ready jobs, whatever they are by then.
//!
//! A worker leaves a retry to a worker with a better [`RetryRank`] in two cases:
//! - That worker has a free slot, and the queue has no backlog. In a backlog, retries that
//!   alternate between the workers would cut every batch short.
//! - The worker itself is *failing*, and the other one is not. Such a worker also waits for a busy
//!   worker, and in a backlog. Only a success shows that it works again, so after each wait it gets
//!   one job as a *trial*. That is the last attempt of a job only if the queue is long stuck.

use std::collections::BTreeMap;

use twox_hash::XxHash3_64;

use super::{QueueShares, WorkerShare, WorkerShares, free_slots};
use crate::base::ids::{LeaseId, NodeId};
use crate::state_machine::StateMachine;
use crate::state_machine::lease::LeaseTable;
use crate::state_machine::queue::{JobKey, JobRecord, MAX_BATCH_JOBS};

/// The number of jobs of a queue whose failures a member remembers.
const MAX_FAILED_JOBS: usize = 16_384;

/// The number of failures that a member remembers of one job.
const KEPT_FAILURES: usize = 4;

/// The number of other workers that one decision considers.
const MAX_CANDIDATES: usize = 64;

/// A queue with more ready jobs than this has a backlog.
const MAX_READY_JOBS: usize = 64;

/// A worker is failing after this many failures without a success.
const FAILING_STREAK: u8 = 3;

/// The workers that have failed the unfinished jobs of a queue, by a hash of the job's id.
#[derive(Debug, Default)]
pub(super) struct FailedJobs(BTreeMap<u64, FailedJob>);

#[derive(Debug, Default)]
struct FailedJob {
    by: FailedBy,
    /// Whether the next failure would make the job dead, under the policy of its last claim.
    is_at_last_attempt: bool,
}

/// The leases of the workers of the last failures, oldest first.
type FailedBy = [Option<LeaseId>; KEPT_FAILURES];

/// What the last attempts of a worker say about it.
#[derive(Debug, Default)]
pub(super) struct WorkerHealth {
    /// The time of the lease clock at the last ack.
    acked_at: u64,
    /// The number of failed attempts that have begun since the last ack.
    streak: u8,
    /// Whether a retry has waited for this worker in vain since its last claim or ack.
    is_absent: bool,
    trial: Trial,
}

/// Whether a worker may claim one job although it is failing.
#[derive(Clone, Copy, Debug, Default)]
enum Trial {
    #[default]
    None,
    ExceptLastAttempt,
    AnyAttempt,
}

/// Why the held-back workers of a queue have waited long enough.
#[derive(Clone, Copy, Debug)]
pub enum RetryWaitEnd {
    /// The other workers make progress. Each failing worker gets a trial.
    Progress,
    /// No worker takes the first job. So in addition, no retry waits for a worker with a free slot
    /// until that worker claims or acknowledges.
    Stuck,
    /// The queue has been stuck for so long that a trial may be the last attempt of a job.
    Overdue,
}

/// How recently a worker was involved in a failure of a job. The lowest rank is preferred.
///
/// Each field is a position in [`FailedBy`], or `None` without such a failure. The process comes
/// first, because its workers share their mounts and their connections.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RetryRank {
    process: Option<usize>,
    worker: Option<usize>,
}

/// Identifies the process of a worker. Clients with one name and one address count as one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerProcess<'a> {
    Member(NodeId),
    Client { name: &'a [u8], address: &'a [u8] },
}

/// A registered worker.
struct Candidate<'a> {
    lease: LeaseId,
    process: WorkerProcess<'a>,
    share: &'a WorkerShare,
}

fn hash(id: &[u8]) -> u64 {
    XxHash3_64::oneshot(id)
}

impl WorkerShares {
    /// Notes that an attempt has failed, whose claim had `lease` and the record `claimed`.
    pub(in crate::state_machine::queue) fn note_failure(
        &mut self,
        job: JobKey<'_>,
        lease: LeaseId,
        claimed: &JobRecord,
    ) {
        let Some(shares) = self.0.get_mut(job.queue) else { return };
        let Some(WorkerShare { health, .. }) = shares.workers.get_mut(&lease) else { return };
        // The failures of a batch can follow its acks, and must not look like a streak.
        if claimed.since >= health.acked_at {
            health.streak = health.streak.saturating_add(1);
        }
        let failed = &mut shares.failed_jobs.0;
        let mut failed_job = failed.remove(&hash(job.id)).unwrap_or_default();
        failed_job.by.rotate_left(1);
        failed_job.by[KEPT_FAILURES - 1] = Some(lease);
        let failures = claimed.attempts.saturating_add(1);
        let max_attempts = claimed.claim.as_ref().map_or(0, |claim| claim.policy.max_attempts);
        failed_job.is_at_last_attempt = failures.saturating_add(1) >= max_attempts;
        if failed.len() >= MAX_FAILED_JOBS {
            failed.pop_first();
        }
        failed.insert(hash(job.id), failed_job);
    }

    pub(in crate::state_machine::queue) fn note_ack(
        &mut self,
        queue: &[u8],
        lease: LeaseId,
        now: u64,
    ) {
        if let Some(worker) = self.0.get_mut(queue).and_then(|all| all.workers.get_mut(&lease)) {
            worker.health = WorkerHealth { acked_at: now, ..WorkerHealth::default() };
        }
    }

    /// Forgets the failures of a job that will not run again.
    pub(in crate::state_machine::queue) fn forget_failures(&mut self, job: JobKey<'_>) {
        if let Some(shares) = self.0.get_mut(job.queue) {
            shares.failed_jobs.0.remove(&hash(job.id));
        }
    }

    /// Passes the failures of a coalescing job to the job that replaces it.
    pub(in crate::state_machine::queue) fn move_failures(&mut self, job: JobKey<'_>, to: &[u8]) {
        if let Some(shares) = self.0.get_mut(job.queue)
            && let Some(failed_job) = shares.failed_jobs.0.remove(&hash(job.id))
        {
            shares.failed_jobs.0.insert(hash(to), failed_job);
        }
    }

    /// Lets the held-back workers of `queue` continue.
    pub(in crate::state_machine::queue) fn end_retry_wait(
        &mut self,
        queue: &[u8],
        end: RetryWaitEnd,
    ) {
        for worker in self.0.get_mut(queue).into_iter().flat_map(|all| all.workers.values_mut()) {
            let health = &mut worker.health;
            health.is_absent |= !matches!(end, RetryWaitEnd::Progress);
            health.trial = match end {
                _ if !health.is_failing() => Trial::None,
                RetryWaitEnd::Progress | RetryWaitEnd::Stuck => Trial::ExceptLastAttempt,
                RetryWaitEnd::Overdue => Trial::AnyAttempt,
            };
        }
    }

    fn with_failed_jobs(&self, queue: &[u8]) -> Option<&QueueShares> {
        self.0.get(queue).filter(|shares| !shares.failed_jobs.0.is_empty())
    }
}

impl WorkerHealth {
    pub(super) fn on_claim(&mut self, jobs: usize) {
        self.is_absent = false;
        if jobs > 0 {
            self.trial = Trial::None;
        }
    }

    fn is_failing(&self) -> bool {
        self.streak >= FAILING_STREAK
    }
}

impl StateMachine {
    /// Returns how many jobs the worker with `lease` should claim now, of up to `max_jobs`.
    ///
    /// The result is less than `max_jobs` only if the worker should leave a retry to another one.
    pub fn claim_limit(&self, queue: &[u8], lease: LeaseId, max_jobs: usize) -> usize {
        let Some(shares) = self.jobs.shares.with_failed_jobs(queue) else { return max_jobs };
        let leases = self.leases();
        let Some(own) = shares.candidate(lease, leases) else { return max_jobs };
        let is_failing = own.share.health.is_failing();
        let has_backlog = self.jobs.claimable_count(queue) > MAX_READY_JOBS;
        if max_jobs == 0 || (!is_failing && (has_backlog || !self.has_ready_retry(queue))) {
            return max_jobs;
        }
        // Returns the position of the first of `count` ready jobs that prefers one of `others`.
        let find_retry = |count: usize, others: &[Candidate<'_>]| {
            self.jobs.claimable_ids(queue).take(count).position(|id| {
                let Some(failed_job) = shares.failed_jobs.0.get(&hash(id)) else { return false };
                let failed_by = failed_job.by.map(|lease| shares.candidate(lease?, leases));
                let own_rank = own.rank(&failed_by);
                others.iter().any(|other| other.rank(&failed_by) < own_rank)
            })
        };

        let is_busy =
            |other: &Candidate<'_>| free_slots(leases, other.lease, other.share.slots) == 0;
        let others = shares.by_claimed.iter().map(|(_, other)| *other);
        let others = others.filter(|other| *other != lease).take(MAX_CANDIDATES);
        let (failing, mut preferred): (Vec<_>, Vec<_>) = others
            .filter_map(|other| shares.candidate(other, leases))
            // A busy worker could not have taken the retry, so the wait says nothing about it.
            .filter(|other| !other.share.health.is_absent || is_busy(other))
            .partition(|other| other.share.health.is_failing());
        if is_failing {
            // Claims of the others can commit first, and so move later jobs to the front.
            let overtaken: usize = preferred.iter().map(|other| other.share.slots).sum();
            // The result must not depend on `max_jobs`. Otherwise a worker could learn of ready
            // jobs that its claim may not take, and would claim again and again.
            let reach = own.share.slots.min(MAX_BATCH_JOBS) + overtaken.min(MAX_BATCH_JOBS);
            if find_retry(reach, &preferred).is_some() {
                let mut reached =
                    self.jobs.claimable_ids(queue).take(1 + overtaken.min(MAX_BATCH_JOBS));
                let is_at_last_attempt = |id| {
                    shares.failed_jobs.0.get(&hash(id)).is_some_and(|job| job.is_at_last_attempt)
                };
                return match own.share.health.trial {
                    Trial::None => 0,
                    Trial::ExceptLastAttempt => usize::from(!reached.any(is_at_last_attempt)),
                    Trial::AnyAttempt => 1,
                };
            }
            preferred = failing;
        }
        preferred.retain(|other| !is_busy(other));
        find_retry(if has_backlog { 0 } else { max_jobs }, &preferred).unwrap_or(max_jobs)
    }

    /// Returns whether one of the first ready jobs of `queue` is known as a retry.
    pub fn has_ready_retry(&self, queue: &[u8]) -> bool {
        self.jobs.shares.with_failed_jobs(queue).is_some_and(|shares| {
            let mut first = self.jobs.claimable_ids(queue).take(MAX_READY_JOBS);
            first.any(|id| shares.failed_jobs.0.contains_key(&hash(id)))
        })
    }
}

impl QueueShares {
    fn candidate<'a>(&'a self, lease: LeaseId, leases: &'a LeaseTable) -> Option<Candidate<'a>> {
        let share = self.workers.get(&lease)?;
        let stored = leases.get(lease)?;
        let process = if stored.owner.is_empty() {
            WorkerProcess::Member(share.member)
        } else {
            WorkerProcess::Client { name: &stored.owner, address: &stored.address }
        };
        Some(Candidate { lease, process, share })
    }
}

impl Candidate<'_> {
    fn rank(&self, failed_by: &[Option<Self>]) -> RetryRank {
        let mut rank = RetryRank::default();
        for (position, failed) in failed_by.iter().enumerate() {
            let Some(failed) = failed else { continue };
            if failed.process == self.process {
                rank.process = Some(position);
            }
            if failed.lease == self.lease {
                rank.worker = Some(position);
            }
        }
        rank
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::queue::WorkerRecord;

    /// JOB-35
    #[test]
    fn the_failures_of_a_queue_are_bounded_and_end_with_its_last_worker() {
        let queue = b"q";
        let lease = LeaseId::new(1);
        let mut shares = WorkerShares::default();
        shares.add(queue, lease, WorkerRecord::default());
        for number in 0..MAX_FAILED_JOBS + 10 {
            shares.note_failure(
                JobKey { queue, id: &number.to_le_bytes() },
                lease,
                &JobRecord::default(),
            );
        }
        assert_eq!(shares.with_failed_jobs(queue).unwrap().failed_jobs.0.len(), MAX_FAILED_JOBS);
        shares.remove(queue, lease);
        assert!(shares.0.is_empty());
    }
}
