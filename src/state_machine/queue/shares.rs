//! How many jobs each registered worker has claimed lately.
//!
//! The workers of a producer's member would otherwise take every job, because their claims follow
//! the enqueues. So a member leaves new jobs to workers with fewer claims, if these have the
//! slots for them (`node/driver/job_waiters.rs`). All members count the same claims, and so agree
//! without a message. The counts are not part of the state, and affect no command.
//!
//! A worker's lag grows only while it has a free slot. Otherwise a slow worker would receive all
//! jobs after a burst, until it had as many as the fast ones.

mod retries;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

pub use self::retries::RetryWaitEnd;
use self::retries::{FailedJobs, WorkerHealth};
use super::{MAX_BATCH_JOBS, WorkerRecord};
use crate::base::ids::{LeaseId, NodeId};
use crate::state_machine::StateMachine;
use crate::state_machine::lease::LeaseTable;

/// A worker leaves jobs to another one if it leads by more than this many claims.
const MAX_LEAD: u64 = 64;

/// A worker makes up for at most this many jobs, however long it has been busy.
const MAX_LAG: u64 = 1_024;

/// The number of workers whose free slots one decision counts.
const MAX_EXAMINED: usize = 16;

/// The workers of all queues, by the directories of the queues.
#[derive(Debug, Default)]
pub(super) struct WorkerShares(BTreeMap<Bytes, QueueShares>);

#[derive(Debug, Default)]
struct QueueShares {
    workers: BTreeMap<LeaseId, WorkerShare>,
    by_claimed: BTreeSet<(u64, LeaseId)>,
    /// The highest count so far. A new worker starts with it.
    most_claimed: u64,
    failed_jobs: FailedJobs,
}

#[derive(Debug)]
struct WorkerShare {
    /// See [`WorkerRecord::member`].
    member: NodeId,
    slots: usize,
    claimed: u64,
    health: WorkerHealth,
}

impl WorkerShares {
    pub(super) fn add(&mut self, queue: &[u8], lease: LeaseId, record: WorkerRecord) {
        // Only a converted backup can have two registrations with one lease.
        self.remove(queue, lease);
        let shares = self.0.entry(Bytes::copy_from_slice(queue)).or_default();
        let worker = WorkerShare {
            member: record.member,
            slots: record.concurrency.into(),
            claimed: shares.most_claimed,
            health: WorkerHealth::default(),
        };
        shares.workers.insert(lease, worker);
        shares.by_claimed.insert((shares.most_claimed, lease));
    }

    pub(super) fn remove(&mut self, queue: &[u8], lease: LeaseId) {
        let Some(shares) = self.0.get_mut(queue) else { return };
        let Some(worker) = shares.workers.remove(&lease) else { return };
        shares.by_claimed.remove(&(worker.claimed, lease));
        if shares.workers.is_empty() {
            self.0.remove(queue);
        }
    }

    pub(super) fn count_claims(
        &mut self,
        queue: &[u8],
        lease: LeaseId,
        jobs: usize,
        leases: &LeaseTable,
    ) {
        let Some(shares) = self.0.get_mut(queue) else { return };
        let Some(worker) = shares.workers.get_mut(&lease) else { return };
        worker.health.on_claim(jobs);
        shares.by_claimed.remove(&(worker.claimed, lease));
        let least = shares.most_claimed.saturating_sub(MAX_LAG);
        let claimed = worker.claimed.max(least) + jobs as u64;
        worker.claimed = claimed;
        shares.by_claimed.insert((claimed, lease));
        shares.most_claimed = shares.most_claimed.max(claimed);

        let behind = shares.by_claimed.range(..(claimed, LeaseId::new(0))).take(MAX_EXAMINED);
        let is_busy = |(_, other): &(u64, LeaseId)| {
            free_slots(leases, *other, shares.workers[other].slots) == 0
        };
        for (before, other) in Vec::from_iter(behind.copied().filter(is_busy)) {
            shares.by_claimed.remove(&(before, other));
            shares.by_claimed.insert((claimed, other));
            shares.workers.get_mut(&other).expect("both maps have each worker").claimed = claimed;
        }
    }

    /// Returns the leases and slots of some workers that `lease` leads by more than `MAX_LEAD`.
    fn lagging(&self, queue: &[u8], lease: LeaseId) -> impl Iterator<Item = (LeaseId, usize)> {
        self.0.get(queue).into_iter().flat_map(move |shares| {
            let own = shares.workers.get(&lease).map_or(0, |worker| worker.claimed);
            let lagging =
                shares.by_claimed.iter().take_while(move |(claimed, _)| claimed + MAX_LEAD < own);
            lagging.take(MAX_EXAMINED).map(|(_, other)| (*other, shares.workers[other].slots))
        })
    }
}

/// Returns how many of its `slots` the worker with `lease` has free.
fn free_slots(leases: &LeaseTable, lease: LeaseId, slots: usize) -> usize {
    // The keys of a worker's lease are its registration and its claims.
    leases.get(lease).map_or(0, |lease| (slots + 1).saturating_sub(lease.keys().len()))
}

impl StateMachine {
    /// Returns the free slots of the workers that have claimed far fewer jobs than `lease`.
    pub fn slots_of_lagging_workers(&self, queue: &[u8], lease: LeaseId) -> usize {
        let lagging = self.jobs.shares.lagging(queue, lease);
        lagging.map(|(other, slots)| free_slots(self.leases(), other, slots)).sum()
    }

    /// Returns whether a worker with slots for several batches has far fewer claims than `lease`.
    pub fn leads_large_worker(&self, queue: &[u8], lease: LeaseId) -> bool {
        self.jobs.shares.lagging(queue, lease).any(|(_, slots)| slots > MAX_BATCH_JOBS)
    }
}
