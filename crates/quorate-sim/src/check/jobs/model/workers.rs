//! The slots of workers, and the rule that chooses among them (`JOB-25`, `JOB-26`, `JOB-33` to
//! `JOB-36`). The rule leaves open which of two workers with equal shares gets a job.

use bytes::Bytes;

use super::claims::{ExpectedClaim, MAX_STANDING_BYTES};
use super::{JobName, ReferenceJob, ReferenceJobs};
use crate::coverage::RarePath;
use quorate::internals::{
    ClaimCommand, ClaimRef, JobChange, KeyIdentity, Restriction, SlotsRecord,
};
use quorate::queue::JobState;
use quorate::{LeaseId, Revision};

const RETRY_WAIT_MS: u64 = 1_000;
const BUSY_WAIT_MS: u64 = 60_000;
const FAILING_STREAK: u8 = 3;
const SLOWED_STREAK: u8 = 10;
const KEPT_FAILURES: usize = 4;
const EXAMINED_RETRIES: usize = 64;

/// A queue, and the lease of one of its workers.
pub type WorkerName = (Bytes, LeaseId);

impl ReferenceJobs {
    /// Releases the next job that `command` returns. Returns false if there is none.
    pub fn take_back(&mut self, command: &ClaimCommand, at: Revision) -> bool {
        let Some(after) = command.offer.as_ref().and_then(|offer| offer.returns_after) else {
            return false;
        };
        let claims =
            self.of_queue(&command.queue).filter_map(|(name, job)| Some((name, job.claim?)));
        let unread = claims.filter(|(_, claim)| {
            claim.lease == command.lease && claim.tag == 0 && claim.token > after
        });
        let Some((name, claim)) = unread.min_by_key(|(_, claim)| claim.token) else { return false };
        let name = name.clone();
        let claim = ClaimRef { id: name.id.clone(), token: claim.token, lease: command.lease };
        self.change_claim(&name, &JobChange::Release { claim, delay: 0 }, at);
        true
    }

    /// Stores the offer of `command`. Returns whether that changes anything.
    ///
    /// `process` is what the state machine has stored. Only the first offer can set it.
    pub fn offer(
        &mut self,
        command: &ClaimCommand,
        restriction: &Restriction,
        process: Option<u32>,
        has_acked: bool,
    ) -> bool {
        let Some(offer) = &command.offer else { return false };
        let worker = (command.queue.clone(), command.lease);
        let old = self.slots.get(&worker).cloned();
        if offer.slots == 0 {
            self.withdraw(&worker);
            return self.slots.get(&worker) != old.as_ref();
        }
        let failed = old.clone().filter(|_| !has_acked).unwrap_or_default();
        let accepts = offer.accepts_hand_over && restriction.attributes.is_empty();
        let new = SlotsRecord {
            slots: offer.slots,
            capacity: offer.capacity.min(offer.slots),
            process: old.as_ref().map(|old| old.process).or(process).unwrap_or_default(),
            time_limit: command.time_limit,
            policy: command.policy,
            fences: accepts.then(|| restriction.fences.clone()),
            ..failed
        };
        let has_changed = old.as_ref() != Some(&new);
        self.slots.insert(worker, new);
        has_changed
    }

    pub fn withdraw(&mut self, worker: &WorkerName) {
        if let Some(record) = self.slots.get_mut(worker) {
            record.slots = 0;
            record.capacity = 0;
        }
    }

    /// Closes the slot of a claim that is about to end. `has_failed` is `None` if the end says
    /// nothing about the worker.
    pub(super) fn close_slot(&mut self, name: &JobName, has_failed: Option<bool>) {
        let Some(claim) = self.jobs[name].claim else { return };
        let Some(record) = self.slots.get_mut(&(name.queue.clone(), claim.lease)) else { return };
        record.capacity = record.capacity.saturating_sub(1);
        if has_failed == Some(false) {
            record.streak = 0;
            record.failed_at = 0;
        } else if has_failed == Some(true) {
            record.streak = record.streak.saturating_add(1);
            record.failed_at = self.now;
            let failed_by = &mut self.jobs.get_mut(name).expect("the job exists").failed_by;
            failed_by.push((claim.lease, record.process));
            if failed_by.len() > KEPT_FAILURES {
                failed_by.remove(0);
            }
        }
    }

    /// Reserves the next job with the lease that the state machine has chosen.
    pub(super) fn reserve_next(&mut self, queue: &Bytes, chosen: Option<LeaseId>) -> bool {
        let leases = Vec::from_iter(self.workers_of(queue).map(|(worker, _)| worker.1));
        if leases.is_empty() || self.reserved.contains_key(queue) {
            return false;
        }
        self.rare_paths.insert(RarePath::JobReserved);
        let lease = chosen.filter(|lease| leases.contains(lease)).unwrap_or(leases[0]);
        self.reserved.insert(queue.clone(), lease);
        true
    }

    /// Hands its next job to `worker`. Fails if the rule does not allow that.
    pub fn hand_over(
        &mut self,
        worker: &WorkerName,
        token: Revision,
    ) -> Result<ExpectedClaim, &'static str> {
        let (queue, lease) = worker.clone();
        let record = self.slots.get(worker).ok_or("it has offered no slots")?;
        let job_of = |worker| self.next_job(worker, false).filter(|_| self.has_free_slot(worker));
        let name = job_of(worker).ok_or("it has no free slot, or may take no job")?;
        let is_better = |other| self.share(other) < self.share(worker) && job_of(other).is_some();
        if self.workers_of(&queue).any(|(other, _)| is_better(other)) {
            return Err("another worker has a smaller share");
        }
        let job = &self.jobs[&name];
        if job.attempts + 1 >= record.policy.max_attempts {
            return Err("it is the last attempt");
        }
        let bytes = name.key("value").len() + job.value.as_ref().map_or(0, Bytes::len);
        if bytes * (self.claims_of(worker).count() + 1) > MAX_STANDING_BYTES {
            return Err("the job is too large");
        }
        if record.fences.is_none() || self.reserved.contains_key(&queue) {
            return Err("the worker must claim the job itself");
        }
        let SlotsRecord { time_limit, policy, .. } = *record;
        let command = ClaimCommand { queue, lease, time_limit, policy, ..ClaimCommand::default() };
        self.rare_paths.insert(RarePath::JobHandedOver);
        Ok(self.begin_claim(&command, name, token))
    }

    pub fn fences_of(&self, worker: &WorkerName) -> Vec<KeyIdentity> {
        self.slots.get(worker).and_then(|record| record.fences.clone()).unwrap_or_default()
    }

    pub(super) fn has_free_slot(&self, worker: &WorkerName) -> bool {
        let capacity = self.slots.get(worker).map_or(0, |record| record.capacity);
        self.claims_of(worker).count() < capacity.into()
    }

    /// Returns the first job that `worker` may take. Only a claim may take a retry's last attempt.
    pub(super) fn next_job(&self, worker: &WorkerName, is_claim: bool) -> Option<JobName> {
        let record = self.slots.get(worker)?;
        let mut ready = Vec::from_iter(self.claimable(&worker.0));
        let may_begin = self.may_begin(worker);
        ready.retain(|(_, job)| may_begin || job.attempts > 0);
        ready.sort_by_key(|(_, job)| (job.priority, job.positions.in_queue));
        let may_take = |(position, (_, job)): &(usize, (_, &ReferenceJob))| {
            let is_last = job.attempts + 1 >= record.policy.max_attempts;
            job.attempts == 0
                || (*position < EXAMINED_RETRIES
                    && (is_claim || !is_last)
                    && self.may_retry(worker, job, is_last))
        };
        ready.into_iter().enumerate().find(may_take).map(|(_, (name, _))| name.clone())
    }

    fn may_begin(&self, worker: &WorkerName) -> bool {
        let SlotsRecord { streak, failed_at, policy, .. } = self.slots[worker];
        let slowed = if self.format.get() < 3 { FAILING_STREAK } else { SLOWED_STREAK };
        let double = |pause: u64, _| (2 * pause).min(BUSY_WAIT_MS);
        let pause = (slowed..streak).fold(RETRY_WAIT_MS, double);
        let is_preferred = |(other, record): (_, &SlotsRecord)| {
            record.streak < slowed && (policy.max_attempts <= 1 || self.has_free_slot(other))
        };
        streak < slowed
            || (self.now >= failed_at + pause && self.claims_of(worker).count() == 0)
            || !self.workers_of(&worker.0).any(is_preferred)
    }

    fn may_retry(&self, worker: &WorkerName, job: &ReferenceJob, is_last: bool) -> bool {
        let rank = |worker: &WorkerName| {
            let SlotsRecord { streak, process, .. } = self.slots[worker];
            let by_process = job.failed_by.iter().rposition(|failure| failure.1 == process);
            let by_lease = job.failed_by.iter().rposition(|failure| failure.0 == worker.1);
            (streak >= FAILING_STREAK, by_process, by_lease)
        };
        let waited = |since: u64| self.now.saturating_sub(since.max(job.since));
        let is_awaited = |other| {
            let last_claim = self.claims_of(other).map(|claimed| claimed.since).max();
            rank(other) < rank(worker) && waited(last_claim.unwrap_or(0)) < BUSY_WAIT_MS
        };
        let may_try = match &self.slots[worker] {
            record if record.streak < FAILING_STREAK => waited(0) >= RETRY_WAIT_MS,
            record => {
                waited(record.failed_at) >= RETRY_WAIT_MS && self.claims_of(worker).count() == 0
            }
        };
        let may_take_last = self.format.get() >= 3 && self.slots[worker].streak < FAILING_STREAK;
        job.failed_by.is_empty()
            || (may_try && (!is_last || may_take_last))
            || !self.workers_of(&worker.0).any(|(other, _)| is_awaited(other))
    }

    fn share(&self, worker: &WorkerName) -> usize {
        let SlotsRecord { slots, capacity, .. } = self.slots[worker];
        let used = self.claims_of(worker).count() + usize::from(slots - capacity);
        (used << u16::BITS) / usize::from(slots)
    }

    fn claims_of(&self, (queue, lease): &WorkerName) -> impl Iterator<Item = &ReferenceJob> {
        let claimed = self.of_queue(queue).filter(|(_, job)| job.state == JobState::Claimed);
        claimed.map(|(_, job)| job).filter(|job| job.claim.is_some_and(|at| at.lease == *lease))
    }

    /// Returns the workers of a queue that have not withdrawn.
    fn workers_of(&self, queue: &[u8]) -> impl Iterator<Item = (&WorkerName, &SlotsRecord)> {
        self.slots.iter().filter(move |(worker, record)| worker.0 == queue && record.slots > 0)
    }
}
