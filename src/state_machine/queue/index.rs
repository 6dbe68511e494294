//! An index of the ready jobs, the deadlines and the claims. It is derived from the job records.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::allowance::ErrorAllowance;
use super::record::{JobKey, JobOrder, JobPart, JobRecord, JobState};
use crate::base::ids::LeaseId;
use crate::mvcc::KeyValue;

/// A set of job ids or keys, sorted by an associated value of type `K`.
type SortedBy<K> = BTreeSet<(K, Box<[u8]>)>;

/// Indexes the ready jobs, the deadlines and the claims. Each index entry corresponds to a live
/// key, so the store's quota also bounds the size of the index.
#[derive(Debug, Default)]
pub struct JobIndex {
    /// The ids of the ready jobs of each queue. No set is empty.
    ready: BTreeMap<Bytes, SortedBy<JobOrder>>,
    /// The keys of the records that have a deadline.
    deadlines: SortedBy<u64>,
    /// The keys of the claim records, sorted by the lease and the tag of the claim request.
    claims: SortedBy<(LeaseId, u32)>,
    /// The number of dead jobs of each queue that has any.
    dead: BTreeMap<Bytes, u64>,
    pub(super) allowance: ErrorAllowance,
    /// The number of jobs that have become ready since [`take_arrivals`](Self::take_arrivals), for
    /// the queues in `ready`. It is local to this member, and affects no command.
    arrivals: BTreeMap<Bytes, usize>,
}

impl JobIndex {
    /// Adds a live key, if it belongs to a job.
    pub(in crate::state_machine) fn add_restored(&mut self, kv: &KeyValue) {
        match JobKey::parse(kv.key()) {
            Some((_, JobPart::State(_))) => self.insert(kv.key(), &JobRecord::of(kv), kv.lease()),
            Some((_, part)) => self.allowance.add(part, kv.key(), kv.value_len()),
            None => {}
        }
    }

    pub(super) fn insert(&mut self, key: &[u8], record: &JobRecord, lease: LeaseId) {
        let Some((job, JobPart::State(state))) = JobKey::parse(key) else { return };
        if let Some(deadline) = record.deadline(state) {
            self.deadlines.insert((deadline, key.into()));
        }
        if let Some(tag) = claim_tag(state, record) {
            self.claims.insert(((lease, tag), key.into()));
        }
        if state == JobState::Dead {
            *self.dead.entry(Bytes::copy_from_slice(job.queue)).or_default() += 1;
        }
        if state == JobState::Ready {
            let known = self.ready.get_key_value(job.queue).map(|(queue, _)| queue.clone());
            let queue = known.unwrap_or_else(|| Bytes::copy_from_slice(job.queue));
            *self.arrivals.entry(queue.clone()).or_default() += 1;
            self.ready.entry(queue).or_default().insert((record.order, job.id.into()));
        }
    }

    /// Removes a key that is no longer live. Returns its record, if it had one.
    pub(super) fn remove(&mut self, kv: &KeyValue) -> Option<JobRecord> {
        let key = kv.key();
        let (job, part) = JobKey::parse(key)?;
        let JobPart::State(state) = part else {
            self.allowance.remove(part, key, kv.value_len());
            return None;
        };
        let record = JobRecord::of(kv);
        if let Some(deadline) = record.deadline(state) {
            self.deadlines.remove(&(deadline, key.into()));
        }
        if let Some(tag) = claim_tag(state, &record) {
            self.claims.remove(&((kv.lease(), tag), key.into()));
        }
        if state == JobState::Ready {
            let ready = self.ready.get_mut(job.queue).expect("a ready job is in the index");
            ready.remove(&(record.order, job.id.into()));
            if ready.is_empty() {
                self.ready.remove(job.queue);
                self.arrivals.remove(job.queue);
            }
        }
        if state == JobState::Dead {
            let dead = self.dead.get_mut(job.queue).expect("a dead job is in the index");
            *dead -= 1;
            if *dead == 0 {
                self.dead.remove(job.queue);
            }
        }
        Some(record)
    }

    /// Returns the queues in which jobs have become ready since the last call, and how many jobs.
    pub fn take_arrivals(&mut self) -> BTreeMap<Bytes, usize> {
        std::mem::take(&mut self.arrivals)
    }

    /// Returns whether any queue has a job that is not done.
    pub(in crate::state_machine) fn has_jobs(&self) -> bool {
        self.allowance.has_jobs()
    }

    /// Returns the bytes that are set aside for future errors of the jobs.
    pub(in crate::state_machine) fn unused_allowance(&self) -> usize {
        self.allowance.unused()
    }

    /// Returns the directory of each queue that has dead jobs, and their number.
    pub fn dead_counts(&self) -> impl Iterator<Item = (&Bytes, u64)> {
        self.dead.iter().map(|(queue, count)| (queue, *count))
    }

    pub fn ready_count(&self, queue: &[u8]) -> usize {
        self.ready.get(queue).map_or(0, BTreeSet::len)
    }

    /// Returns the id of the job that the next claim receives.
    pub fn first_ready(&self, queue: &[u8]) -> Option<&[u8]> {
        self.ready.get(queue)?.first().map(|(_, id)| &**id)
    }

    /// Returns the earliest deadline, and the key of its record.
    pub(in crate::state_machine) fn first_deadline(&self) -> Option<(u64, &[u8])> {
        self.deadlines.first().map(|(deadline, key)| (*deadline, &**key))
    }

    /// Returns the key of the claim record that was created by the request with `lease` and `tag`.
    pub(super) fn find_claim(&self, lease: LeaseId, tag: u32) -> Option<&[u8]> {
        let next = self.claims.range(((lease, tag), Box::default())..).next();
        next.filter(|(found, _)| *found == (lease, tag)).map(|(_, key)| &**key)
    }
}

impl PartialEq for JobIndex {
    fn eq(&self, other: &Self) -> bool {
        let Self { ready, deadlines, claims, dead, allowance, arrivals: _ } = self;
        (ready, deadlines, claims) == (&other.ready, &other.deadlines, &other.claims)
            && *dead == other.dead
            && *allowance == other.allowance
    }
}

fn claim_tag(state: JobState, record: &JobRecord) -> Option<u32> {
    record.claim.filter(|_| state == JobState::Claimed).map(|claim| claim.tag)
}
