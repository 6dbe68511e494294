//! The transitions of jobs. Each transition changes up to three keys, in logarithmic time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::index::JobIndex;
use super::record::{ClaimTerms, JobKey, JobOrder, JobPart, JobRecord, JobState};
use super::{
    CLEARED_KEYS, ClaimCommand, ClaimRef, ClaimedJob, JobChange, JobCommand, JobOutcome, NewJob,
    generated_id,
};
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, KeyValue, MvccView, Query};
use crate::state_machine::Rejection;
use crate::state_machine::unfinished::ChangeStep;

const NO_LEASE: LeaseId = LeaseId::new(0);

/// The reasons for the failures that the state machine detects.
const TIME_LIMIT_PASSED: &[u8] = b"the time limit of the claim has passed";
const SESSION_EXPIRED: &[u8] = b"the session of the worker has expired";
const VALUE_MISSING: &[u8] = b"the job has no value";

/// Holds what a command needs to change jobs, apart from the store: the job index and the time.
pub(in crate::state_machine) struct JobContext<'a> {
    pub(in crate::state_machine) index: &'a mut JobIndex,
    /// The time of the lease clock when the command began.
    pub(in crate::state_machine) now: u64,
}

/// Changes the keys of jobs, and keeps the job index consistent with these keys.
pub(in crate::state_machine) struct JobStep<'s, 'a> {
    step: &'s mut ChangeStep<'a>,
    index: &'s mut JobIndex,
    now: u64,
}

impl<'s, 'a> JobStep<'s, 'a> {
    pub(in crate::state_machine) fn new(
        step: &'s mut ChangeStep<'a>,
        jobs: &'s mut JobContext<'_>,
    ) -> Self {
        Self { step, index: jobs.index, now: jobs.now }
    }

    /// Runs a [valid](JobValidator) command. `position` is the number of earlier enqueues in the
    /// same transaction.
    pub(in crate::state_machine) fn run(
        &mut self,
        command: &JobCommand,
        position: u16,
    ) -> JobOutcome {
        let queue = &command.queue[..];
        let has_changed = match &command.change {
            JobChange::Enqueue(job) => self.enqueue(queue, job, position),
            JobChange::Cancel { id } => self.cancel(JobKey { queue, id }),
            JobChange::Retry { id } => self.retry(JobKey { queue, id }),
            JobChange::Clear => self.clear(queue),
            JobChange::Unclaim { lease, tag } => self.unclaim(queue, *lease, *tag),
            JobChange::Ack(claim)
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. }
            | JobChange::Release { claim, .. } => match claim.find(queue, &self.step.view()) {
                Some(found) => {
                    self.change_claim(claim.job(queue), &found, &command.change);
                    true
                }
                None => false,
            },
        };
        JobOutcome { revision: self.step.revision(), position, has_changed }
    }

    /// Claims the first ready job, if there is one.
    pub(in crate::state_machine) fn claim(
        &mut self,
        command: &ClaimCommand,
    ) -> Result<Option<ClaimedJob>, Rejection> {
        let ClaimCommand { ref queue, lease, tag, time_limit, policy } = *command;
        self.step.check_lease(&JobPart::State(JobState::Claimed).prefix(queue), lease)?;
        let Some(id) = self.index.first_ready(queue).map(Vec::from) else { return Ok(None) };
        let job = JobKey { queue, id: &id };
        let record = self.take(job, JobState::Ready).expect("the index has only live records");
        let Some(value) = self.step.view().get(&job.of(JobPart::Value)) else {
            self.fail(job, record, VALUE_MISSING, true);
            return Ok(None);
        };

        let until = if time_limit == 0 { 0 } else { self.now + time_limit };
        let claim = Some(ClaimTerms { tag, policy });
        let claimed = JobRecord { since: self.now, until, claim, ..record };
        self.put_record(&job.of(JobPart::State(JobState::Claimed)), &claimed, lease);
        Ok(Some(ClaimedJob {
            value,
            priority: record.order.priority,
            attempts: record.attempts,
            has_more: self.index.ready_count(queue) > 0,
        }))
    }

    /// Handles the jobs whose deadline has passed, until the step is full.
    pub(in crate::state_machine) fn handle_deadlines(&mut self) {
        while !self.step.is_full()
            && let Some((_, key)) = self.index.first_deadline().filter(|(at, _)| *at < self.now)
        {
            let key = Vec::from(key);
            let record = self.delete(key.clone().into()).expect("the index has only live records");
            match JobKey::parse(&key).expect("the index has only the keys of jobs") {
                (job, JobPart::State(JobState::Delayed)) => self.put_waiting(job, record, 0),
                (job, JobPart::State(JobState::Claimed)) => {
                    self.fail(job, record, TIME_LIMIT_PASSED, false);
                }
                _ => {}
            }
        }
    }

    /// Deletes a key whose lease ends.
    ///
    /// If the key is a job's claim, this releases the job, or records a failed attempt if
    /// `has_expired` is set.
    pub(in crate::state_machine) fn end_with_lease(&mut self, key: &[u8], has_expired: bool) {
        let Some(record) = self.delete(Bytes::copy_from_slice(key)) else { return };
        match JobKey::parse(key) {
            Some((job, _)) if has_expired => self.fail(job, record, SESSION_EXPIRED, false),
            Some((job, _)) => self.put_waiting(job, record, 0),
            None => unreachable!("only the keys of jobs have records"),
        }
    }

    /// Adds a job. Returns false if its id is in use.
    fn enqueue(&mut self, queue: &[u8], new: &NewJob, position: u16) -> bool {
        if new.is_duplicate(queue, &self.step.view()) {
            return false;
        }
        let revision = self.step.change_revision();
        let generated = new.id.is_empty().then(|| generated_id(revision, position));
        let job = JobKey { queue, id: generated.as_ref().map_or(&new.id, String::as_bytes) };
        let order = JobOrder { priority: new.priority, revision, position };
        // A generated id need not stay in use, because no caller can enqueue it again.
        let id_window = if generated.is_some() { 0 } else { new.id_window };
        self.put_data(job, JobPart::Value, &new.value);
        self.put_waiting(job, JobRecord { order, id_window, ..JobRecord::default() }, new.delay);
        true
    }

    /// Releases the claim created by the request with `lease` and `tag`, if the claim still exists.
    fn unclaim(&mut self, queue: &[u8], lease: LeaseId, tag: u32) -> bool {
        let found = self.index.find_claim(lease, tag).filter(|key| key.starts_with(queue));
        let Some(key) = found.map(Vec::from) else { return false };
        self.end_with_lease(&key, false);
        true
    }

    /// Acknowledges, fails, extends or releases a claim. `claim` is the claim's stored record.
    fn change_claim(&mut self, job: JobKey<'_>, claim: &KeyValue, change: &JobChange) {
        if let JobChange::Extend { time_limit, .. } = change {
            let record = JobRecord { until: self.now + time_limit, ..JobRecord::of(claim) };
            self.put_record(claim.key(), &record, claim.lease());
            return;
        }
        let record = self.take(job, JobState::Claimed).expect("the caller has found the claim");
        match change {
            JobChange::Fail { reason, is_permanent, .. } => {
                self.fail(job, record, reason, *is_permanent);
            }
            JobChange::Release { delay, .. } => self.put_waiting(job, record, *delay),
            _ => self.finish(job, record),
        }
    }

    /// Deletes a job's remaining keys, after `take` has deleted its state record. The job's id
    /// stays in use for `id_window` milliseconds.
    fn finish(&mut self, job: JobKey<'_>, record: JobRecord) {
        self.delete(job.of(JobPart::Value));
        if record.attempts > 0 {
            self.delete(job.of(JobPart::Error));
        }
        if record.id_window > 0 {
            self.put_state(job, JobState::Done, record, self.now + u64::from(record.id_window));
        }
    }

    /// Counts a failed attempt, after the job's state record was deleted. The job then waits for a
    /// retry, or becomes a dead letter.
    fn fail(&mut self, job: JobKey<'_>, record: JobRecord, reason: &[u8], is_permanent: bool) {
        let record = JobRecord { attempts: record.attempts.saturating_add(1), ..record };
        let policy = record.claim.unwrap_or_default().policy;
        self.put_data(job, JobPart::Error, reason);
        if is_permanent || record.attempts >= policy.max_attempts {
            self.put_state(job, JobState::Dead, record, 0);
        } else {
            self.put_waiting(job, record, policy.backoff(&record));
        }
    }

    /// Deletes a job that is not done. Returns false if there is no such job.
    fn cancel(&mut self, job: JobKey<'_>) -> bool {
        for state in JobState::ALL.into_iter().filter(|state| *state != JobState::Done) {
            if let Some(record) = self.take(job, state) {
                self.finish(job, JobRecord { id_window: 0, ..record });
                return true;
            }
        }
        false
    }

    /// Makes a dead or delayed job ready. Returns false if there is no such job.
    fn retry(&mut self, job: JobKey<'_>) -> bool {
        let record = if let Some(dead) = self.take(job, JobState::Dead) {
            self.delete(job.of(JobPart::Error));
            JobRecord { attempts: 0, ..dead }
        } else if let Some(delayed) = self.take(job, JobState::Delayed) {
            delayed
        } else {
            return false;
        };
        self.put_waiting(job, record, 0);
        true
    }

    /// Deletes the jobs that own the first `CLEARED_KEYS` keys of a queue.
    ///
    /// Returns false if the queue has no keys.
    fn clear(&mut self, queue: &[u8]) -> bool {
        let query = Query { limit: CLEARED_KEYS, ..Query::new(KeyRange::prefix(queue)) };
        let first = self.step.view().query(&query).expect("the newest state is readable").kvs;
        for kv in &first {
            if let Some((job, _)) = JobKey::parse(kv.key()) {
                self.cancel(job);
            }
            self.delete(Bytes::copy_from_slice(kv.key()));
            if self.step.is_full() {
                break;
            }
        }
        !first.is_empty()
    }

    /// Makes a job ready after `delay` milliseconds.
    fn put_waiting(&mut self, job: JobKey<'_>, record: JobRecord, delay: u64) {
        match delay {
            0 => self.put_state(job, JobState::Ready, record, 0),
            _ => self.put_state(job, JobState::Delayed, record, self.now + delay),
        }
    }

    /// Writes the value or the error of a job.
    fn put_data(&mut self, job: JobKey<'_>, part: JobPart, value: &[u8]) {
        let key = job.of(part);
        if let Some(before) = self.step.put(&key, value, NO_LEASE) {
            self.index.remove(&before);
        }
        self.index.allowance.add(part, &key, value.len());
    }

    fn put_state(&mut self, job: JobKey<'_>, state: JobState, record: JobRecord, until: u64) {
        let record = JobRecord { since: self.now, until, claim: None, ..record };
        self.put_record(&job.of(JobPart::State(state)), &record, NO_LEASE);
    }

    fn put_record(&mut self, key: &[u8], record: &JobRecord, lease: LeaseId) {
        if let Some(before) = self.step.put(key, &record.encode(), lease) {
            self.index.remove(&before);
        }
        self.index.insert(key, record, lease);
    }

    /// Deletes and returns the record of a job, if the job is in this state.
    fn take(&mut self, job: JobKey<'_>, state: JobState) -> Option<JobRecord> {
        self.delete(job.of(JobPart::State(state)))
    }

    /// Deletes a key. If the key held a job's state record, returns that record.
    fn delete(&mut self, key: Bytes) -> Option<JobRecord> {
        let before = self.step.delete(&KeyRange::key(key)).before.pop()?;
        self.index.remove(&before)
    }
}

/// Validates one log entry's job commands against the state before the entry, so that they cannot
/// fail when they run.
#[derive(Default)]
pub(in crate::state_machine) struct JobValidator<'c> {
    /// The jobs that the commands validated so far will add, by queue directory.
    added: BTreeMap<&'c [u8], AddedJobs<'c>>,
}

/// The jobs that one entry adds to one queue.
#[derive(Default)]
struct AddedJobs<'c> {
    count: u64,
    /// The ids that callers have chosen.
    ids: BTreeSet<&'c [u8]>,
}

impl<'c> JobValidator<'c> {
    pub(in crate::state_machine) fn validate(
        &mut self,
        command: &'c JobCommand,
        view: &MvccView<'_>,
    ) -> Result<(), Rejection> {
        let queue = &command.queue[..];
        match &command.change {
            JobChange::Enqueue(job) => self.add(queue, job, view),
            JobChange::Ack(claim)
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. } => match claim.find(queue, view) {
                Some(_) => Ok(()),
                None => Err(Rejection::FenceLost(claim.token)),
            },
            _ => Ok(()),
        }
    }

    fn add(
        &mut self,
        queue: &'c [u8],
        job: &'c NewJob,
        view: &MvccView<'_>,
    ) -> Result<(), Rejection> {
        let added = self.added.entry(queue).or_default();
        if !job.id.is_empty() {
            let is_first_use = added.ids.insert(&job.id);
            if !is_first_use || job.is_duplicate(queue, view) {
                // A duplicate adds no job, so the maximum length does not apply to it.
                return Ok(());
            }
        }
        if let Some(limit) = job.max_len {
            let count = |part: JobPart| {
                let all = Query::new(KeyRange::prefix(part.prefix(queue)));
                let page = view.query(&Query { count_only: true, ..all });
                page.expect("the newest state is readable").count
            };
            let len = count(JobPart::Value).saturating_sub(count(JobPart::State(JobState::Dead)));
            if len + added.count >= limit {
                return Err(Rejection::QueueFull { len: len + added.count, limit });
            }
        }
        added.count += 1;
        Ok(())
    }
}

impl NewJob {
    fn is_duplicate(&self, queue: &[u8], view: &MvccView<'_>) -> bool {
        let exists = |part| view.get(&JobKey { queue, id: &self.id }.of(part)).is_some();
        !self.id.is_empty() && (exists(JobPart::Value) || exists(JobPart::State(JobState::Done)))
    }
}

impl ClaimedJob {
    /// Returns the command with which a member fails a job that it cannot pass to its consumer.
    pub fn failure(
        &self,
        token: Revision,
        reason: Bytes,
        view: &MvccView<'_>,
    ) -> Option<JobCommand> {
        let (job, _) = JobKey::parse(self.value.key())?;
        let lease = view.get(&job.of(JobPart::State(JobState::Claimed)))?.lease();
        let claim = ClaimRef { id: Bytes::copy_from_slice(job.id), token, lease };
        let change = JobChange::Fail { claim, reason, is_permanent: false };
        Some(JobCommand { queue: Bytes::copy_from_slice(job.queue), change })
    }
}

impl ClaimRef {
    fn job<'k>(&'k self, queue: &'k [u8]) -> JobKey<'k> {
        JobKey { queue, id: &self.id }
    }

    /// Returns the key of the claim, unless the claim has ended.
    fn find(&self, queue: &[u8], view: &MvccView<'_>) -> Option<KeyValue> {
        let found = view.get(&self.job(queue).of(JobPart::State(JobState::Claimed)));
        found.filter(|kv| (kv.create_revision(), kv.lease()) == (self.token, self.lease))
    }
}
