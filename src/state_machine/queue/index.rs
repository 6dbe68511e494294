//! An index of the queues, the deadlines and the claims. It is derived from the records.

mod health;
mod ready;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smallvec::SmallVec;

pub use self::health::QueueCounts;
use self::health::StuckQueueSearch;
pub(super) use self::ready::{ReadyJobs, ReadyRetry};
use super::allowance::ErrorAllowance;
use super::hand_over::HAND_OVER_TAG;
use super::ordering::OrderingIndex;
use super::record::{
    FailureRecord, JobKey, JobPart, JobRecord, JobState, OutcomeRecord, SlotsRecord, StartRecord,
    worker_name,
};
use super::workers::{QueueWorkers, StreakLimits, Worker};
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyValue, Position};
use crate::state_machine::effect::{Effect, EffectLog};

/// How long an expired record may stay, so that one tick deletes many of them.
const EXPIRY_DELAY_MS: u64 = 1_000;

/// The id of a job. A generated id needs no allocation.
pub(super) type JobId = SmallVec<u8, 24>;

/// A time of the lease clock, and the position that orders the records with the same time.
type Deadline = (u64, Position);

/// The keys of records, by their deadlines. Jobs with equal deadlines keep their order.
type Deadlines = BTreeSet<(Deadline, Box<[u8]>)>;

/// Indexes the queues, the deadlines and the claims. Each index entry corresponds to a live key, so
/// the store's quota also bounds the size of the index.
#[derive(Debug, Default)]
pub struct JobIndex {
    /// The queues that have a record or a worker, or are paused, by their directories.
    queues: BTreeMap<Bytes, QueueIndex>,
    /// The directories of the queues that have dead letters.
    with_dead_letters: BTreeSet<Bytes>,
    /// The ends of delays and time limits, which let a job run.
    deadlines: Deadlines,
    /// The ends of id windows, outcomes and dead letters, which only delete keys.
    expiries: Deadlines,
    /// The start times of jobs. Unlike the other deadlines, they are times of the wall clock.
    starts: Deadlines,
    /// The keys of the claim records. A short key needs no allocation.
    claims: BTreeMap<ClaimOrder, SmallVec<u8, 64>>,
    allowance: ErrorAllowance,
    /// The sums of the counts of all queues.
    totals: QueueCounts,
    unclaimed: StuckQueueSearch,
    /// The queues with a free slot in which the current entry has made a job claimable.
    supplied: BTreeSet<Bytes>,
    pub(in crate::state_machine) effects: EffectLog,
    /// See [`StateMachine::set_reporting`](crate::state_machine::StateMachine::set_reporting).
    pub(in crate::state_machine) is_reporting: bool,
}

/// Sorts claims by the request that has made them.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimOrder {
    lease: LeaseId,
    tag: u64,
    written_at: Position,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct QueueIndex {
    ready: ReadyJobs,
    ordering: OrderingIndex,
    counts: QueueCounts,
    workers: QueueWorkers,
    is_paused: bool,
    /// Whether the next job is for a consumer that offers no slots.
    is_reserved: bool,
}

impl QueueIndex {
    fn is_unused(&self) -> bool {
        !self.is_paused
            && !self.is_reserved
            && self.counts == QueueCounts::default()
            && self.workers == QueueWorkers::default()
    }
}

/// The record of a job, with the properties of the key that holds it.
pub(super) struct StoredRecord<'a> {
    pub(super) key: &'a [u8],
    pub(super) record: &'a JobRecord,
    pub(super) lease: LeaseId,
    pub(super) written_at: Position,
}

impl<'a> StoredRecord<'a> {
    pub(super) fn new(kv: &'a KeyValue, record: &'a JobRecord) -> Self {
        Self {
            key: kv.key(),
            record,
            lease: kv.lease_or_zero(),
            written_at: kv.record().position(),
        }
    }

    fn deadline(&self, state: JobState) -> Option<Deadline> {
        Some((self.record.deadline(state)?, self.record.order.position))
    }

    fn claim(&self, state: JobState) -> Option<ClaimOrder> {
        let terms = self.record.claim.filter(|_| state == JobState::Claimed)?;
        Some(ClaimOrder { lease: self.lease, tag: terms.tag, written_at: self.written_at })
    }
}

impl JobIndex {
    /// Adds a live key, if it belongs to a queue.
    pub(in crate::state_machine) fn insert(&mut self, kv: &KeyValue) {
        let Some((job, part)) = JobKey::parse(kv.key()) else { return };
        self.insert_data(part, kv.key(), kv.value_len());
        match part {
            JobPart::State(state) => {
                self.insert_record(job, state, &StoredRecord::new(kv, &JobRecord::of(kv)));
            }
            JobPart::Outcome => {
                if let Some(deadline) = outcome_deadline(kv) {
                    self.expiries.insert((deadline, kv.key().into()));
                }
            }
            JobPart::Start => {
                self.starts.insert((start_deadline(kv), kv.key().into()));
            }
            JobPart::Pause => {
                entry(&mut self.queues, job.queue).is_paused = true;
                self.unclaimed.forget(job.queue);
            }
            JobPart::Worker => {
                entry(&mut self.queues, job.queue).counts.workers += 1;
                self.totals.workers += 1;
            }
            JobPart::Slots if is_named_after_lease(job, kv) => {
                let slots = Some((SlotsRecord::of(kv), kv.mod_revision()));
                let workers = &mut entry(&mut self.queues, job.queue).workers;
                workers.change(kv.lease_or_zero(), |load| load.slots = slots);
            }
            JobPart::Failures => {
                let workers = &mut entry(&mut self.queues, job.queue).workers;
                workers.set_failures(job.id, Some(FailureRecord::of(kv)));
            }
            JobPart::Reservation if kv.lease().is_some() => {
                entry(&mut self.queues, job.queue).is_reserved = true;
            }
            JobPart::Value
            | JobPart::Error
            | JobPart::Result
            | JobPart::Slots
            | JobPart::Reservation => {}
        }
    }

    /// Like [`insert`](Self::insert), for a key whose value means nothing to the index.
    pub(super) fn insert_data(&mut self, part: JobPart, key: &[u8], value_len: usize) {
        self.allowance.add(part, key, value_len);
    }

    /// Like [`insert`](Self::insert), for the decoded record of a job.
    pub(super) fn insert_record(
        &mut self,
        job: JobKey<'_>,
        state: JobState,
        stored: &StoredRecord<'_>,
    ) {
        if let Some(deadline) = stored.deadline(state) {
            self.deadlines_of(state).insert((deadline, stored.key.into()));
        }
        if let Some(claim) = stored.claim(state) {
            self.claims.insert(claim, SmallVec::from(stored.key));
        }
        let queue = entry(&mut self.queues, job.queue);
        queue.counts.add(state, stored.record);
        self.totals.add(state, stored.record);
        if state == JobState::Claimed {
            queue.workers.change(stored.lease, |load| {
                load.claims.insert((stored.record.since, stored.written_at));
            });
            self.unclaimed.forget(job.queue);
        }
        if state == JobState::Dead {
            self.with_dead_letters.insert(Bytes::copy_from_slice(job.queue));
        }
        queue.ordering.insert(job.id, state, stored.record, stored.written_at);
        if state == JobState::Ready {
            queue.ready.insert(job.id, stored.record);
            if queue.workers.has_free_slot() && !self.supplied.contains(job.queue) {
                self.supplied.insert(self.shared_directory(job.queue));
            }
            self.note_ready_jobs(job.queue, 1);
        }
    }

    /// Removes a key that is no longer live. Returns the record of a job, if the key had one.
    pub(super) fn remove(&mut self, kv: &KeyValue) -> Option<JobRecord> {
        let (job, part) = JobKey::parse(kv.key())?;
        self.allowance.remove(part, kv.key(), kv.value_len());
        match part {
            JobPart::State(state) => {
                let record = JobRecord::of(kv);
                self.remove_record(job, state, &StoredRecord::new(kv, &record));
                return Some(record);
            }
            JobPart::Outcome => {
                if let Some(deadline) = outcome_deadline(kv) {
                    self.expiries.remove(&(deadline, kv.key().into()));
                }
            }
            JobPart::Start => {
                self.starts.remove(&(start_deadline(kv), kv.key().into()));
            }
            JobPart::Pause => self.resume(job.queue, |queue| queue.is_paused = false),
            JobPart::Worker => {
                self.totals.workers -= 1;
                self.shrink_queue(job.queue, |queue| queue.counts.workers -= 1);
            }
            JobPart::Slots if is_named_after_lease(job, kv) => {
                self.shrink_queue(job.queue, |queue| {
                    queue.workers.change(kv.lease_or_zero(), |load| load.slots = None);
                });
            }
            JobPart::Failures => {
                self.shrink_queue(job.queue, |queue| queue.workers.set_failures(job.id, None));
            }
            JobPart::Reservation if kv.lease().is_some() => {
                self.resume(job.queue, |queue| queue.is_reserved = false);
            }
            JobPart::Value
            | JobPart::Error
            | JobPart::Result
            | JobPart::Slots
            | JobPart::Reservation => {}
        }
        None
    }

    /// Reverses [`insert_record`](Self::insert_record).
    pub(super) fn remove_record(
        &mut self,
        job: JobKey<'_>,
        state: JobState,
        stored: &StoredRecord<'_>,
    ) {
        if let Some(deadline) = stored.deadline(state) {
            self.deadlines_of(state).remove(&(deadline, stored.key.into()));
        }
        if let Some(claim) = stored.claim(state) {
            self.claims.remove(&claim);
        }
        let queue = self.queues.get_mut(job.queue).expect("the record is in the index");
        queue.counts.remove(state, stored.record);
        self.totals.remove(state, stored.record);
        if state == JobState::Claimed {
            queue.workers.change(stored.lease, |load| {
                load.claims.remove(&(stored.record.since, stored.written_at));
            });
            self.unclaimed.forget(job.queue);
        }
        if state == JobState::Dead && queue.counts.of(state) == 0 {
            self.with_dead_letters.remove(job.queue);
        }
        queue.ordering.remove(state, stored.record, stored.written_at);
        if state == JobState::Ready {
            queue.ready.remove(job.id, stored.record);
            if queue.ready.is_empty() {
                self.unclaimed.forget(job.queue);
            }
        }
        if queue.is_unused() {
            self.queues.remove(job.queue);
        }
    }

    fn deadlines_of(&mut self, state: JobState) -> &mut Deadlines {
        if state.is_unfinished() { &mut self.deadlines } else { &mut self.expiries }
    }

    /// Removes something from a queue, and then the queue if it is unused.
    fn shrink_queue(&mut self, directory: &[u8], remove: impl FnOnce(&mut QueueIndex)) {
        let queue = self.queues.get_mut(directory).expect("the key is in the index");
        remove(queue);
        if queue.is_unused() {
            self.queues.remove(directory);
        }
    }

    /// Removes what has kept the workers from the ready jobs of a queue. These count as new jobs.
    fn resume(&mut self, directory: &[u8], remove: impl FnOnce(&mut QueueIndex)) {
        let queue = self.queues.get_mut(directory).expect("the key is in the index");
        remove(queue);
        let ready = queue.ready.len();
        if queue.is_unused() {
            self.queues.remove(directory);
        } else if ready > 0 {
            self.note_ready_jobs(directory, ready);
            self.supplied.insert(self.shared_directory(directory));
        }
    }

    /// Returns a copy of a directory, which needs no allocation while its queue is in use.
    pub(super) fn shared_directory(&self, directory: &[u8]) -> Bytes {
        let known = self.queues.get_key_value(directory);
        known.map_or_else(|| Bytes::copy_from_slice(directory), |(known, _)| known.clone())
    }

    fn note_ready_jobs(&mut self, directory: &[u8], added: usize) {
        match self.effects.last_mut() {
            Some(Effect::JobsReady { queue, count }) if queue == directory => *count += added,
            _ => {
                let queue = self.shared_directory(directory);
                self.effects.push(|| Effect::JobsReady { queue, count: added });
            }
        }
    }

    pub(in crate::state_machine) fn take_supplied_queues(&mut self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.supplied)
    }

    pub(super) fn note_worker_change(&mut self, queue: &[u8], lease: LeaseId) {
        let queue = self.shared_directory(queue);
        self.effects.push(|| Effect::WorkerChanged { queue, lease });
    }

    /// Notes that a key was deleted at `revision`. A key with a lease counts as a claim, because
    /// any other one is deleted here only when its lease ends.
    pub(super) fn note_deletion(&mut self, before: &KeyValue, revision: Revision) {
        if let Some(lease) = before.lease() {
            self.effects.push(|| Effect::ClaimEnded { lease, revision });
        }
    }

    /// Returns whether any queue has a job that is not done, or keeps an outcome.
    pub(in crate::state_machine) fn has_jobs(&self) -> bool {
        self.allowance.has_jobs()
    }

    /// Returns the bytes that are set aside for future errors of the jobs.
    pub(in crate::state_machine) fn unused_allowance(&self) -> isize {
        self.allowance.unused()
    }

    /// Returns the number of ready jobs, or 0 if the queue is paused.
    pub fn claimable_count(&self, queue: &[u8]) -> usize {
        self.claimable(queue).map_or(0, ReadyJobs::len)
    }

    /// Returns the id of the job that the next claim without an offer receives.
    pub fn first_claimable(&self, queue: &[u8]) -> Option<&[u8]> {
        self.claimable(queue)?.first().map(|(_, id)| &**id)
    }

    /// Returns the id of the next job for a worker: see [`QueueWorkers::next_job`].
    pub(super) fn next_job(
        &self,
        now: u64,
        queue: &[u8],
        worker: Worker<'_>,
        limits: StreakLimits,
        filter: impl Fn(&ReadyRetry) -> bool,
    ) -> Option<&[u8]> {
        let queue = self.queues.get(queue).filter(|queue| !queue.is_paused)?;
        queue.workers.next_job(now, worker, &queue.ready, limits, filter)
    }

    /// Returns the workers for the next job: see [`QueueWorkers::candidates`].
    pub(super) fn candidates(&self, queue: &[u8], seed: Revision) -> Vec<Worker<'_>> {
        let queue = self.queues.get(queue);
        let queue = queue.filter(|queue| !queue.is_reserved && !queue.ready.is_empty());
        queue.map_or_else(Vec::new, |queue| queue.workers.candidates(seed))
    }

    pub(super) fn worker(&self, queue: &[u8], lease: LeaseId) -> Option<Worker<'_>> {
        self.queues.get(queue)?.workers.get(lease)
    }

    pub(super) fn any_worker(&self, queue: &[u8]) -> Option<LeaseId> {
        self.queues.get(queue)?.workers.present().next().map(|worker| worker.lease)
    }

    /// Returns the workers that have not withdrawn, with their queues. It visits all queues.
    pub(super) fn all_workers(&self) -> impl Iterator<Item = (&Bytes, Worker<'_>)> {
        self.queues.iter().flat_map(|(name, queue)| queue.workers.present().map(move |w| (name, w)))
    }

    /// Returns whether a worker with `lease` has ever offered its slots to `queue`.
    pub fn has_slots(&self, queue: &[u8], lease: LeaseId) -> bool {
        self.worker(queue, lease).is_some()
    }

    pub fn is_reserved(&self, queue: &[u8]) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.is_reserved)
    }

    pub(super) fn failures(&self, queue: &[u8], error_name: &[u8]) -> FailureRecord {
        let found = self.queues.get(queue).and_then(|queue| queue.workers.failures(error_name));
        found.cloned().unwrap_or_default()
    }

    /// Returns the keys of the hand-overs to `lease` that were written after a revision, in order.
    pub(in crate::state_machine) fn handed_claims(
        &self,
        lease: LeaseId,
        after: Revision,
    ) -> impl Iterator<Item = &[u8]> {
        let bound = |at| ClaimOrder { lease, tag: HAND_OVER_TAG, written_at: (at, u32::MAX) };
        self.claims.range(bound(after)..=bound(Revision::new(u64::MAX))).map(|(_, key)| &key[..])
    }

    fn claimable(&self, queue: &[u8]) -> Option<&ReadyJobs> {
        self.queues.get(queue).filter(|queue| !queue.is_paused).map(|queue| &queue.ready)
    }

    /// Returns the number of jobs that are neither dead nor done.
    pub(super) fn len_of(&self, queue: &[u8]) -> u64 {
        let Some(queue) = self.queues.get(queue) else { return 0 };
        let states = JobState::ALL.into_iter().filter(|state| state.is_unfinished());
        states.map(|state| queue.counts.of(state)).sum()
    }

    /// Returns the state of the oldest unfinished job with this ordering key.
    pub fn state_of_oldest(&self, queue: &[u8], ordering_key: &Bytes) -> Option<JobState> {
        self.ordering(queue).first(ordering_key).map(|job| job.state)
    }

    pub(super) fn ordering(&self, queue: &[u8]) -> &OrderingIndex {
        self.queues.get(queue).map_or(OrderingIndex::EMPTY, |queue| &queue.ordering)
    }

    /// Returns the earliest deadline, and the key of its record.
    pub(in crate::state_machine) fn first_deadline(&self) -> Option<(u64, &[u8])> {
        let first = self.deadlines.first().into_iter().chain(self.expiries.first()).min();
        first.map(|((deadline, _), key)| (*deadline, &**key))
    }

    /// Returns the earliest start time, and the key that has it.
    pub fn first_start(&self) -> Option<(u64, &[u8])> {
        self.starts.first().map(|((time, _), key)| (*time, &**key))
    }

    /// Returns when the deadlines need a tick, if the last tick was at `now`.
    ///
    /// Delaying the expiries does not extend an id window, because a tick precedes each enqueue.
    pub(in crate::state_machine) fn next_due(&self, now: u64) -> Option<u64> {
        let first_of = |deadlines: &Deadlines| deadlines.first().map(|((at, _), _)| *at);
        // Records that have not fitted into the last tick do not wait again.
        let delay = |at: u64| if at < now { at } else { at.saturating_add(EXPIRY_DELAY_MS) };
        let expiry = first_of(&self.expiries).map(delay);
        first_of(&self.deadlines).into_iter().chain(expiry).min().map(|at| at.saturating_add(1))
    }

    /// Returns each lease that holds a claim, without visiting all claims.
    pub(in crate::state_machine) fn claim_leases(&self) -> impl Iterator<Item = LeaseId> {
        let lease_of = |(claim, _): (&ClaimOrder, _)| claim.lease;
        std::iter::successors(self.claims.last_key_value().map(lease_of), move |lease| {
            let first = ClaimOrder { lease: *lease, tag: 0, written_at: Position::default() };
            self.claims.range(..first).next_back().map(lease_of)
        })
    }

    /// Returns the key of a claim record that was created by the request with `lease` and `tag`.
    pub(super) fn find_claim(&self, lease: LeaseId, tag: u64) -> Option<&[u8]> {
        let first = ClaimOrder { lease, tag, written_at: Position::default() };
        let (found, key) = self.claims.range(first..).next()?;
        (found.lease == lease && found.tag == tag).then_some(&key[..])
    }
}

impl PartialEq for JobIndex {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            queues,
            with_dead_letters,
            deadlines,
            expiries,
            starts,
            claims,
            allowance,
            totals,
            unclaimed: _,
            supplied: _,
            effects: _,
            is_reporting: _,
        } = self;
        (queues, deadlines, claims) == (&other.queues, &other.deadlines, &other.claims)
            && *with_dead_letters == other.with_dead_letters
            && *expiries == other.expiries
            && *starts == other.starts
            && *allowance == other.allowance
            && *totals == other.totals
    }
}

/// Only a converted backup can have a key of slots with another name.
fn is_named_after_lease(key: JobKey<'_>, kv: &KeyValue) -> bool {
    kv.lease().is_some_and(|lease| key.id == worker_name(lease).as_bytes())
}

fn start_deadline(kv: &KeyValue) -> Deadline {
    (StartRecord::of(kv).time, kv.record().position())
}

fn outcome_deadline(kv: &KeyValue) -> Option<Deadline> {
    Some((OutcomeRecord::of(kv).deadline()?, Position::default()))
}

/// Returns the value for a queue, which starts as the default. Copies the directory only then.
fn entry<'a, V: Default>(map: &'a mut BTreeMap<Bytes, V>, queue: &[u8]) -> &'a mut V {
    if !map.contains_key(queue) {
        map.insert(Bytes::copy_from_slice(queue), V::default());
    }
    map.get_mut(queue).expect("the map has the queue")
}
