//! The hand-over: the entry that makes a job ready also claims it for a worker (`workers.rs`).
//!
//! Each claim of a worker *offers* its slots, and the offer stays until the next one. The worker
//! learns of handed jobs by a read, which it can repeat on any member.
//!
//! The worker may have frozen unnoticed, or have a slow link. So it must claim a last attempt and a
//! large job itself. Its member wakes it for these (`node/driver/job_wake_ups.rs`).

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::claim::{MAX_STANDING_BYTES, batch_bytes};
use super::index::ReadyRetry;
use super::record::{JobKey, JobPart, JobRecord, SlotsRecord};
use super::workers::{StreakLimits, Worker};
use super::{ClaimCommand, ClaimedJob};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::state_machine::unfinished::LOOKUP_COST;
use crate::state_machine::{Restriction, StateMachine};

/// The tag of the claims of a hand-over. No request has it.
pub const HAND_OVER_TAG: u64 = 0;

/// What a worker says about its slots, with each of its claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotOffer {
    /// The concurrency, or 0 if the worker withdraws.
    pub slots: u16,
    /// The number of claims that the worker can hold. It lacks the slots whose work has outlived
    /// its claim.
    pub capacity: u16,
    pub accepts_hand_over: bool,
    /// The worker returns the jobs that were handed to it after this revision. The command releases
    /// them before it claims, as far as one entry can.
    pub returns_after: Option<Revision>,
}

/// What has happened to a worker after a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandedJobs {
    /// The worker has now learned of all hand-overs up to this revision.
    pub revision: Revision,
    /// See [`SlotsRecord::capacity`].
    pub capacity: u16,
    pub jobs: Vec<ClaimedJob>,
    /// Whether the response lacks the next job, for example because this member has its value only
    /// on disk. The worker then returns the job, and claims it: a claim can wait for a disk.
    pub has_unread: bool,
}

impl_encode!(struct SlotOffer { slots, capacity, accepts_hand_over, returns_after });
impl_encode!(struct HandedJobs { revision, capacity, jobs, has_unread });

impl HandedJobs {
    /// Leaves all jobs of the response unread. `after` is the revision of the request.
    pub fn shorten(&mut self, after: Revision) {
        if !self.jobs.is_empty() {
            *self = Self { revision: after, jobs: Vec::new(), has_unread: true, ..*self };
        }
    }
}

impl StateMachine {
    /// Stores the offer of a command that `member` has proposed.
    pub(super) fn store_offer(
        &mut self,
        member: NodeId,
        command: &ClaimCommand,
        offer: &SlotOffer,
        restriction: &Restriction,
        has_acked: bool,
    ) {
        let ClaimCommand { ref queue, lease, time_limit, policy, .. } = *command;
        let stored = self.jobs.worker(queue, lease).map(|worker| worker.record);
        let record = match stored {
            None if offer.slots == 0 => return,
            Some(stored) if offer.slots == 0 => {
                SlotsRecord { slots: 0, capacity: 0, ..stored.clone() }
            }
            _ => {
                let failed = stored.filter(|_| !has_acked);
                // Each reader of the queue can read the record, so it must not contain attributes.
                let accepts = offer.accepts_hand_over && restriction.attributes.is_empty();
                SlotsRecord {
                    slots: offer.slots,
                    capacity: offer.capacity.min(offer.slots),
                    process: self.process_of(member, lease),
                    streak: failed.map_or(0, |record| record.streak),
                    failed_at: failed.map_or(0, |record| record.failed_at),
                    time_limit,
                    policy,
                    fences: accepts.then(|| restriction.fences.clone()),
                }
                .pinned()
            }
        };
        if stored != Some(&record) {
            self.change_jobs(0, |step| step.put_slots(queue, lease, &record));
        }
    }

    /// Releases the jobs that were handed to the worker of `command` after a revision, each at a
    /// revision of its own, until the store has `max_written` records.
    pub(super) fn take_back(
        &mut self,
        command: &ClaimCommand,
        after: Revision,
        max_written: usize,
    ) {
        let view = self.mvcc.view();
        let mut unread = Vec::new();
        for key in self.jobs.handed_claims(command.lease, after) {
            self.examined += LOOKUP_COST;
            let token = view.get(key).expect("the index has only live keys").create_revision();
            // An extension writes the record of an earlier claim again.
            if token > after && key.starts_with(&command.queue) {
                unread.push((token, Vec::from(key)));
            }
        }
        unread.sort_unstable();
        for (_, key) in unread {
            if self.mvcc.written() >= max_written {
                break;
            }
            self.change_jobs(0, |step| step.end_with_lease(&key, false));
        }
        // Another hand-over could leave them unread again, so the workers must claim them.
        self.jobs.take_supplied_queues();
    }

    /// Identifies the process of a worker. Clients with one name and stored address count as one.
    fn process_of(&self, member: NodeId, lease: LeaseId) -> u32 {
        let lease = self.leases().get(lease).expect("the claim has checked its lease");
        let seed = if lease.owner.is_empty() { member.get() } else { 0 };
        let name = XxHash3_64::oneshot_with_seed(seed, &lease.owner);
        (XxHash3_64::oneshot_with_seed(name, &lease.stored_address) >> u32::BITS) as u32
    }

    /// Returns the commands that withdraw the workers that run in the process of `member`.
    pub fn withdrawals(&self, member: NodeId) -> impl Iterator<Item = ClaimCommand> {
        let workers = self.jobs.all_workers().filter(move |(_, worker)| {
            let is_of_member =
                self.leases().get(worker.lease).is_some_and(|at| at.owner.is_empty());
            is_of_member && worker.record.process == self.process_of(member, worker.lease)
        });
        workers.map(|(queue, worker)| ClaimCommand::withdrawal(queue.clone(), worker.lease))
    }

    /// Hands over the jobs of the queues in which this entry has made a job ready.
    ///
    /// `written_before` is the number of written records before the entry.
    pub(in crate::state_machine) fn hand_over_jobs(&mut self, written_before: usize) {
        let max_written = written_before + self.limits.max_changes;
        for queue in self.jobs.take_supplied_queues() {
            while self.unfinished.is_none() && self.mvcc.written() < max_written {
                let has_changed = self.hand_over_next(&queue);
                if !has_changed {
                    break;
                }
            }
        }
    }

    /// Hands over one job, or closes the slots of a worker that may claim no more. Returns false if
    /// it does neither.
    fn hand_over_next(&mut self, queue: &Bytes) -> bool {
        let now = self.leases().clock().now;
        let limits = StreakLimits::of(self.format());
        // A last attempt must not hold up the jobs after it.
        let job_of = |worker: Worker<'_>| {
            let filter = |retry: &ReadyRetry| !worker.record.policy.is_last_attempt(retry.attempts);
            Some((worker.lease, self.jobs.next_job(now, queue, worker, limits, filter)?))
        };
        let candidates = self.jobs.candidates(queue, self.mvcc.revision());
        let Some((lease, id)) = candidates.into_iter().find_map(job_of) else { return false };
        let worker = self.jobs.worker(queue, lease).expect("it is a candidate");
        let SlotsRecord { time_limit, policy, fences: Some(ref fences), .. } = *worker.record
        else {
            return false;
        };

        let view = self.mvcc.view();
        self.examined += (1 + fences.len()) * LOOKUP_COST;
        let value_key = JobKey { queue, id }.buffered(JobPart::Value);
        // The more jobs a worker has, the more of them can still be on their way to it.
        let max_bytes = MAX_STANDING_BYTES / (worker.claim_count() + 1);
        let is_small = view.get(&value_key).is_some_and(|value| batch_bytes(&value) <= max_bytes);
        if !is_small || policy.is_last_attempt(0) {
            return false;
        }
        let may_claim = self.state.leases.check_attachable(&value_key, lease).is_ok()
            && fences.iter().all(|fence| view.get(&fence.key).is_some_and(|kv| fence.matches(&kv)));
        if !may_claim {
            // The worker then offers its slots again, and learns the error from that command.
            let record = SlotsRecord { slots: 0, capacity: 0, ..worker.record.clone() };
            self.change_jobs(0, |step| step.put_slots(queue, lease, &record));
            return true;
        }

        let id = Vec::from(id);
        let queue = queue.clone();
        let tag = HAND_OVER_TAG;
        let command = ClaimCommand { queue, lease, tag, time_limit, policy, ..Default::default() };
        self.jobs.note_worker_change(&command.queue, lease);
        self.change_jobs(0, |step| step.claim(&command, &id, 0)).is_some()
    }

    /// Returns what has happened to a worker after a revision, or `None` if nothing has.
    pub fn handed_jobs(&self, queue: &[u8], lease: LeaseId, after: Revision) -> Option<HandedJobs> {
        let worker = self.jobs.worker(queue, lease)?;
        let capacity = worker.record.capacity;
        let mut handed = HandedJobs { revision: after, capacity, ..HandedJobs::default() };
        let view = self.mvcc.view();
        let mut bytes = 0;
        for key in self.jobs.handed_claims(lease, after).filter(|key| key.starts_with(queue)) {
            let claim = view.get(key).expect("the index has only live keys");
            let (job, _) = JobKey::parse(key).expect("the index has only the keys of jobs");
            let token = claim.create_revision();
            // An extension writes the record of an earlier claim again.
            let value = view.get(&job.buffered(JobPart::Value)).filter(|_| token > after);
            let Some(value) = value else { continue };
            bytes += batch_bytes(&value);
            if bytes > MAX_STANDING_BYTES && handed.revision > after {
                return Some(handed);
            }
            // Only a faulty request has the tag of a hand-over, and so a larger job.
            if value.lacks_value() || bytes > MAX_STANDING_BYTES {
                return Some(HandedJobs { has_unread: true, ..handed });
            }
            handed.revision = token;
            handed.jobs.push(ClaimedJob::new(token, value, &JobRecord::of(&claim)));
        }
        handed.revision = handed.revision.max(worker.changed_at);
        (handed.revision > after).then_some(handed)
    }

    /// Returns the id of the next job that `worker` may claim.
    pub(super) fn next_job_for(&self, now: u64, queue: &[u8], worker: Worker<'_>) -> Option<&[u8]> {
        self.jobs.next_job(now, queue, worker, StreakLimits::of(self.format()), |_| true)
    }

    /// Returns whether the worker with `lease` has a free slot, and may take a ready job.
    pub fn has_job_for(&self, now: u64, queue: &[u8], lease: LeaseId) -> bool {
        let worker = self.jobs.worker(queue, lease).filter(Worker::has_free_slot);
        worker.is_some_and(|worker| self.next_job_for(now, queue, worker).is_some())
    }

    /// Returns the workers that should claim the next `jobs` ready jobs, the best one first.
    ///
    /// The list includes all workers with the same share as the last one, because any of them may
    /// have died unnoticed.
    pub fn chosen_workers(&self, now: u64, queue: &[u8], jobs: usize) -> Vec<LeaseId> {
        let mut workers = self.jobs.candidates(queue, self.mvcc.revision());
        workers.retain(|worker| self.next_job_for(now, queue, *worker).is_some());
        let last_share = workers.iter().take(jobs).next_back().map(Worker::share);
        let chosen = workers.iter().take_while(|worker| Some(worker.share()) <= last_share);
        chosen.map(|worker| worker.lease).collect()
    }
}
