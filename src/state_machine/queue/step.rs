//! The transitions of jobs. Each transition changes a few keys, in logarithmic time.
//!
//! A transition first *takes* the record of its job, which removes the job from the index. It ends
//! with `wait` if the job will run again, and otherwise with `unblock_next`.

mod slots;
mod start_times;

use bytes::{Bytes, BytesMut};

use self::slots::WorkerVerdict;
use super::attempts::AttemptResult;
use super::claim::max_claimed_jobs;
use super::index::{JobIndex, StoredRecord};
use super::ordering::{KeyState, KeyedJob};
use super::record::{
    ClaimTerms, JobEnding, JobKey, JobOptions, JobOrder, JobPart, JobRecord, JobState, KeyOrdering,
    OutcomeRecord, OutcomeTerms, StartRecord, WorkerRecord, all_jobs, receipt, worker_name,
};
use super::{
    CLEARED_KEYS, ClaimCommand, ClaimRef, ClaimedJob, JobChange, JobCommand, JobEffect,
    JobResponse, NewJob, generated_id,
};
use crate::base::codec::Encode;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, KeyValue, MvccView, Query};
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

    /// Runs a [valid](super::JobValidator) command. `position` is the number of earlier enqueues in
    /// the same transaction.
    pub(in crate::state_machine) fn run(
        &mut self,
        command: &JobCommand,
        position: u16,
    ) -> JobResponse {
        let queue = &command.queue[..];
        let has_changed = match &command.change {
            JobChange::Enqueue(job) => {
                let effect = self.enqueue(queue, job, position);
                return JobResponse { revision: self.step.revision(), position, effect };
            }
            JobChange::Cancel { id } => self.cancel(JobKey { queue, id }),
            JobChange::Retry { id } => self.retry(JobKey { queue, id }),
            JobChange::Clear => self.clear(queue),
            JobChange::ClearOutcomes { receipts } => self.clear_outcomes(queue, receipts),
            JobChange::SetPaused(is_paused) => self.set_paused(queue, *is_paused),
            JobChange::Register { lease, worker } => self.register(queue, *lease, *worker),
            JobChange::ReserveNext => self.reserve_next(queue),
            JobChange::Unclaim { lease, tag } => self.unclaim(queue, *lease, *tag),
            JobChange::Ack { claim, .. }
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
        let effect = if has_changed { JobEffect::Changed } else { JobEffect::Unchanged };
        JobResponse { revision: self.step.revision(), position, effect }
    }

    /// Acknowledges a job. Returns false if its claim has ended.
    pub(super) fn ack_if_held(&mut self, job: JobKey<'_>, token: Revision, lease: LeaseId) -> bool {
        let Some(record) = self.take_claim(job, token, lease) else { return false };
        self.ack(job, record, b"");
        true
    }

    /// Claims the ready job `id`, if `command` accepts it after `claimed_bytes` of other jobs.
    pub(super) fn claim(
        &mut self,
        command: &ClaimCommand,
        id: &[u8],
        claimed_bytes: usize,
    ) -> Option<ClaimedJob> {
        let ClaimCommand { ref queue, lease, tag, time_limit, policy, .. } = *command;
        let job = JobKey { queue, id };
        let Some(value) = self.step.view().get(&job.buffered(JobPart::Value)) else {
            let record = self.take(job, JobState::Ready).expect("the index has only live records");
            self.fail(job, record, VALUE_MISSING, true);
            return None;
        };
        if !command.has_room_for(&value, claimed_bytes) {
            return None;
        }
        let record = self.take_if(job, JobState::Ready, |ready| command.may_attempt(ready))?;

        let until = self.end_of(time_limit);
        let waited = self.now.saturating_sub(record.since);
        let claim = Some(ClaimTerms { tag, policy, waited });
        let record = JobRecord { since: self.now, until, claim, ..record };
        self.put_record(job, JobState::Claimed, &record, lease);
        if self.index.is_reserved(queue) {
            self.delete(&JobPart::Reservation.prefix(queue));
        }
        Some(ClaimedJob::new(self.step.revision(), value, &record))
    }

    /// Handles the records whose deadline has passed, until the step is full.
    pub(in crate::state_machine) fn handle_deadlines(&mut self) {
        while !self.step.is_full()
            && let Some((_, key)) = self.index.first_deadline().filter(|(at, _)| *at < self.now)
        {
            let key = Vec::from(key);
            let (job, part) = JobKey::parse(&key).expect("the index has only the keys of jobs");
            let JobPart::State(state) = part else {
                self.delete(&job.buffered(JobPart::Outcome));
                self.delete(&job.buffered(JobPart::Result));
                continue;
            };
            if state == JobState::Claimed {
                self.close_slot(job, WorkerVerdict::Failed);
            }
            let record = self.take(job, state).expect("the index has only live records");
            match state {
                JobState::Delayed => self.wait(job, record),
                JobState::Claimed => self.fail(job, record, TIME_LIMIT_PASSED, false),
                JobState::Dead => self.delete_data(job, &record),
                JobState::Blocked | JobState::Ready | JobState::Done => {}
            }
        }
    }

    /// Deletes a key whose lease ends.
    ///
    /// If the key is a job's claim, this releases the job, or records a failed attempt if
    /// `has_expired` is set.
    pub(in crate::state_machine) fn end_with_lease(&mut self, key: &[u8], has_expired: bool) {
        let Some(record) = self.delete(key) else { return };
        match JobKey::parse(key) {
            Some((job, _)) if has_expired => self.fail(job, record, SESSION_EXPIRED, false),
            Some((job, _)) => self.release(job, record, 0),
            None => unreachable!("only the keys of jobs have records"),
        }
    }

    // ---- producers

    fn enqueue(&mut self, queue: &[u8], new: &NewJob, position: u16) -> JobEffect {
        if new.is_duplicate(queue, &self.step.view()) {
            // Only a converted backup can have a value without a record.
            let original = self.find(JobKey { queue, id: &new.id });
            let (state, record) = original.unwrap_or((JobState::Dead, JobRecord::default()));
            let kept_since = record.options.outcome.map(|terms| terms.enqueued_at);
            return JobEffect::Duplicate { state, kept_since };
        }
        let record = self.new_record(new);
        let (revision, _) = record.order.position;
        let generated = new.id.is_empty().then(|| generated_id(revision, position));
        let job = JobKey { queue, id: generated.as_ref().map_or(&new.id, String::as_bytes) };
        self.put_data(JobPart::Value, &job.buffered(JobPart::Value), &new.value);
        self.put_outcome(job, &record, None, b"");
        if let Some(time) = new.start_time.filter(|_| new.delay > 0) {
            self.put_start(job, StartRecord { time, backoff_until: 0 });
        }

        let Some(terms) = &new.ordering else {
            self.wait(job, record);
            return JobEffect::Changed;
        };
        self.supersede_dead_letter(queue, &terms.key);
        let key = self.index.ordering(queue).state_of(&terms.key);
        if let Some(replaced) = key.replaced_by(terms) {
            self.replace(replaced, job, &record);
            return JobEffect::Replaced;
        }
        self.join_key(job, record, &key);
        JobEffect::Changed
    }

    fn new_record(&self, new: &NewJob) -> JobRecord {
        let position = self.step.next_position();
        let (enqueued_at, _) = position;
        let ordering = new.ordering.as_ref().map(|terms| KeyOrdering {
            key: terms.key.clone(),
            joined_at: position,
            coalesces: terms.coalesces,
            is_superseded: false,
        });
        let outcome = new.outcome_ttl.map(|ttl| OutcomeTerms { enqueued_at, ttl });
        JobRecord {
            order: JobOrder { priority: new.priority, position },
            // A generated id need not stay in use, because no caller can enqueue it again.
            id_window: if new.id.is_empty() { 0 } else { new.id_window },
            until: self.end_of(new.delay),
            options: JobOptions { metadata_bytes: new.metadata_bytes, ordering, outcome },
            ..JobRecord::default()
        }
    }

    /// Puts a job at the end of its ordering key, which has the state `key`.
    fn join_key(&mut self, job: JobKey<'_>, record: JobRecord, key: &KeyState) {
        if key.is_free() {
            self.wait(job, record);
        } else {
            self.enter(job, JobState::Blocked, record);
        }
    }

    /// Lets a new job take the place of a coalescing one that waits.
    fn replace(&mut self, replaced: &KeyedJob, job: JobKey<'_>, new: &JobRecord) {
        let old = JobKey { id: &replaced.id, ..job };
        let mut record = self.get(old, replaced.state).expect("the index has only live records");
        self.coalesce(old, &mut record, job.id, new);
        let changes_state = match replaced.state {
            JobState::Delayed => record.until == 0,
            JobState::Ready => record.until > 0,
            _ => false,
        };
        if changes_state {
            self.wait(job, record);
        } else {
            self.put_record(job, replaced.state, &record, NO_LEASE);
        }
        // Delete the old job last. A moment without a ready job would restart the time until the
        // alarm about unclaimed jobs.
        self.take(old, replaced.state);
        self.delete(&old.buffered(JobPart::Value));
    }

    /// Prevents a retry of the key's coalescing dead letter, whose stale value would run last.
    fn supersede_dead_letter(&mut self, queue: &[u8], key: &Bytes) {
        let Some(dead) = self.index.ordering(queue).dead_letter(key).cloned() else { return };
        let job = JobKey { queue, id: &dead.id };
        let mut record = self.get(job, JobState::Dead).expect("the index has only live records");
        if let Some(terms) = record.options.ordering.as_mut().filter(|terms| !terms.is_superseded) {
            terms.is_superseded = true;
            self.put_record(job, JobState::Dead, &record, NO_LEASE);
        }
    }

    // ---- consumers

    fn register(&mut self, queue: &[u8], lease: LeaseId, worker: WorkerRecord) -> bool {
        let name = worker_name(lease);
        let key = JobKey { queue, id: name.as_bytes() }.buffered(JobPart::Worker);
        if self.step.check_lease(&key, lease).is_err() {
            return false;
        }
        let mut bytes = BytesMut::new();
        worker.encode_to(&mut bytes);
        self.put_indexed(&key, &bytes, lease);
        true
    }

    /// Releases the claims that the request with `lease` and `tag` has made, if they still exist.
    fn unclaim(&mut self, queue: &[u8], lease: LeaseId, tag: u64) -> bool {
        self.step.spend_claim(lease, tag);
        // Only a faulty consumer uses a tag twice, and so has more claims than this limit.
        let limit = max_claimed_jobs(self.step.changes_left());
        let mut released = 0;
        while released < limit
            && let Some(key) = self.index.find_claim(lease, tag)
            && key.starts_with(queue)
        {
            self.end_with_lease(&Vec::from(key), false);
            released += 1;
        }
        released > 0
    }

    /// Acknowledges, fails, extends or releases a claim. `claim` is the claim's stored record.
    fn change_claim(&mut self, job: JobKey<'_>, claim: &KeyValue, change: &JobChange) {
        if let JobChange::Extend { time_limit, .. } = change {
            let record = JobRecord { until: self.now + time_limit, ..JobRecord::of(claim) };
            self.put_record(job, JobState::Claimed, &record, claim.lease_or_zero());
            return;
        }
        let verdict = match change {
            JobChange::Ack { .. } => WorkerVerdict::Succeeded,
            // A rejection blames the job, and not the worker.
            JobChange::Fail { is_permanent: false, .. } => WorkerVerdict::Failed,
            _ => WorkerVerdict::None,
        };
        self.close_slot(job, verdict);
        let record = self.take(job, JobState::Claimed).expect("the caller has found the claim");
        match change {
            JobChange::Ack { result, .. } => self.ack(job, record, result),
            JobChange::Fail { reason, is_permanent, .. } => {
                self.fail(job, record, reason, *is_permanent);
            }
            JobChange::Release { delay, .. } => self.release(job, record, *delay),
            _ => unreachable!("no other change names a claim"),
        }
    }

    fn ack(&mut self, job: JobKey<'_>, record: JobRecord, result: &[u8]) {
        self.index.note_attempt(self.now, job, &record, AttemptResult::Done);
        self.index.record_duration(job.queue, self.now.saturating_sub(record.since));
        self.delete_data(job, &record);
        self.put_outcome(job, &record, Some(JobEnding::Done), result);
        self.unblock_next(job.queue, &record);
        if record.id_window > 0 {
            let until = self.end_of(record.id_window.into());
            self.enter(job, JobState::Done, JobRecord { until, ..record });
        }
    }

    /// Ends a claim without counting an attempt. Without a delay, the job keeps its position
    /// and its age.
    fn release(&mut self, job: JobKey<'_>, mut record: JobRecord, delay: u64) {
        self.index.note_attempt(self.now, job, &record, AttemptResult::Released);
        record.until = self.end_of(delay);
        let newer = self.merge_with_next(job, &mut record);
        let job = JobKey { id: newer.as_deref().unwrap_or(job.id), ..job };
        if delay == 0 && record.until == 0 {
            let waited = record.claim.take().unwrap_or_default().waited;
            record.since = record.since.saturating_sub(waited);
            self.put_record(job, JobState::Ready, &record, NO_LEASE);
        } else {
            self.wait(job, record);
        }
    }

    /// Counts a failed attempt. The job then waits for a retry, or becomes a dead letter.
    fn fail(&mut self, job: JobKey<'_>, mut record: JobRecord, reason: &[u8], is_permanent: bool) {
        record.attempts = record.attempts.saturating_add(1);
        let policy = record.claim.unwrap_or_default().policy;
        self.put_data(JobPart::Error, &record.error_key(job), reason);
        if is_permanent || record.attempts >= policy.max_attempts {
            let result = AttemptResult::Dead { id: job.id.into(), reason: reason.into() };
            self.index.note_attempt(self.now, job, &record, result);
            record.until = self.end_of(policy.dead_letter_ttl.into());
            self.put_outcome(job, &record, Some(JobEnding::Dead), reason);
            self.delete_failures(job, &record);
            self.put_dead_letter(job, record);
        } else {
            self.index.note_attempt(self.now, job, &record, AttemptResult::Failed);
            record.until = self.end_of(policy.backoff(&record));
            let newer = self.merge_with_next(job, &mut record);
            self.wait(JobKey { id: newer.as_deref().unwrap_or(job.id), ..job }, record);
        }
    }

    /// Replaces a coalescing job that would wait again, if the next job of its key coalesces too.
    ///
    /// Returns the id of that next job, to which `record` then belongs.
    fn merge_with_next(&mut self, job: JobKey<'_>, record: &mut JobRecord) -> Option<Box<[u8]>> {
        let key = record.ordering_key().filter(|_| record.coalesces())?;
        let next = self.index.ordering(job.queue).first(key).filter(|next| next.coalesces)?.clone();
        let newer = self.take(JobKey { id: &next.id, ..job }, next.state);
        self.coalesce(job, record, &next.id, &newer.expect("the index has only live records"));
        self.delete(&job.buffered(JobPart::Value));
        Some(next.id)
    }

    fn put_dead_letter(&mut self, job: JobKey<'_>, mut record: JobRecord) {
        if let Some(terms) = record.options.ordering.as_mut().filter(|terms| terms.coalesces) {
            let ordering = self.index.ordering(job.queue);
            terms.is_superseded = ordering.first(&terms.key).is_some();
            if let Some(older) = ordering.dead_letter(&terms.key).cloned() {
                self.cancel(JobKey { id: &older.id, ..job });
            }
        }
        self.unblock_next(job.queue, &record);
        self.enter(job, JobState::Dead, record);
    }

    // ---- operators

    /// Deletes a job that is not done. Returns false if there is no such job.
    fn cancel(&mut self, job: JobKey<'_>) -> bool {
        let found = self.find(job).filter(|(state, _)| *state != JobState::Done);
        let Some((state, record)) = found else { return false };
        if state == JobState::Claimed {
            self.index.note_attempt(self.now, job, &record, AttemptResult::Cancelled);
            self.close_slot(job, WorkerVerdict::None);
        }
        self.take(job, state);
        self.take_start(job);
        self.delete_data(job, &record);
        // A dead letter has its outcome already, and holds up no other job.
        if state.is_unfinished() {
            self.put_outcome(job, &record, Some(JobEnding::Cancelled), b"");
            self.unblock_next(job.queue, &record);
        }
        true
    }

    /// Ends the delay of a job, or revives a dead letter. Returns false if it can do neither.
    fn retry(&mut self, job: JobKey<'_>) -> bool {
        match self.find(job) {
            Some((JobState::Delayed, record)) => {
                self.take(job, JobState::Delayed);
                self.take_start(job);
                self.wait(job, JobRecord { until: 0, ..record });
            }
            Some((JobState::Dead, record)) if !record.is_superseded() => {
                self.take(job, JobState::Dead);
                self.revive(job, record);
            }
            _ => return false,
        }
        true
    }

    /// Gives a dead letter all its attempts again, at the end of its ordering key.
    fn revive(&mut self, job: JobKey<'_>, dead: JobRecord) {
        self.delete(&dead.error_key(job));
        self.put_outcome(job, &dead, None, b"");
        let mut record = JobRecord { attempts: 0, until: 0, ..dead };
        let mut key = KeyState::default();
        if let Some(terms) = &mut record.options.ordering {
            terms.joined_at = self.step.next_position();
            key = self.index.ordering(job.queue).state_of(&terms.key);
        }
        self.join_key(job, record, &key);
    }

    /// Deletes up to `CLEARED_KEYS` jobs and outcomes. Returns false if the queue has none.
    fn clear(&mut self, queue: &[u8]) -> bool {
        // The records come first, so that a job that stays keeps its error and its outcome.
        let records =
            JobState::ALL.map(|state| KeyRange::prefix(JobPart::State(state).prefix(queue)));
        let mut cleared = 0;
        for range in records.into_iter().chain([all_jobs(queue)]) {
            let query = Query { limit: CLEARED_KEYS - cleared, ..Query::new(range) };
            let first = self.step.view().query(&query).expect("the newest state is readable").kvs;
            for kv in &first {
                self.clear_key(kv.key());
                cleared += 1;
                if cleared == CLEARED_KEYS || self.step.is_full() {
                    return true;
                }
            }
        }
        cleared > 0
    }

    /// Deletes the outcomes of jobs that have ended. Returns false if there is none.
    fn clear_outcomes(&mut self, queue: &[u8], receipts: &[Bytes]) -> bool {
        let mut has_changed = false;
        for receipt in receipts {
            if has_changed && self.step.is_full() {
                break;
            }
            let key = JobKey { queue, id: receipt }.buffered(JobPart::Outcome);
            let stored = self.step.view().get(&key);
            if stored.is_some_and(|kv| OutcomeRecord::of(&kv).ending.is_some()) {
                self.clear_key(&key);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Deletes a key, and the other keys of its job or its outcome.
    fn clear_key(&mut self, key: &[u8]) {
        match JobKey::parse(key) {
            Some((outcome, JobPart::Outcome)) => {
                self.delete(&outcome.buffered(JobPart::Result));
            }
            Some((job, JobPart::State(_))) => {
                self.cancel(job);
            }
            _ => {}
        }
        self.delete(key);
    }

    /// Pauses or resumes a queue. Returns false if that changes nothing.
    fn set_paused(&mut self, queue: &[u8], is_paused: bool) -> bool {
        let key = JobPart::Pause.prefix(queue);
        if self.step.view().get(&key).is_some() == is_paused {
            return false;
        }
        if is_paused {
            self.put_indexed(&key, b"", NO_LEASE);
        } else {
            self.delete(&key);
        }
        true
    }

    // ---- the parts of transitions

    /// Puts a job at the end of the queue, or delays it until the time in its record.
    fn wait(&mut self, job: JobKey<'_>, mut record: JobRecord) {
        record.order.position = self.step.next_position();
        if record.until == 0 {
            self.enter(job, JobState::Ready, record);
        } else if record.until < self.now {
            self.take_start(job);
            self.enter(job, JobState::Ready, JobRecord { until: 0, ..record });
        } else {
            self.enter(job, JobState::Delayed, record);
        }
    }

    /// Unblocks the next job with the ordering key of a job that has `ended`, if it is first now.
    fn unblock_next(&mut self, queue: &[u8], ended: &JobRecord) {
        let first = ended.ordering_key().and_then(|key| self.index.ordering(queue).first(key));
        let Some(next) = first.filter(|next| next.state == JobState::Blocked).cloned() else {
            return;
        };
        let job = JobKey { queue, id: &next.id };
        let record = self.take(job, JobState::Blocked).expect("the index has only live records");
        self.wait(job, record);
    }

    /// Records how a job has ended, or that it has not, if its producer has asked for the outcome.
    fn put_outcome(
        &mut self,
        job: JobKey<'_>,
        record: &JobRecord,
        ending: Option<JobEnding>,
        result: &[u8],
    ) {
        let Some(OutcomeTerms { enqueued_at, ttl }) = record.options.outcome else { return };
        let receipt = receipt(job.id, enqueued_at);
        let outcome = JobKey { id: receipt.as_bytes(), ..job };
        let until = ending.map_or(0, |_| self.now + u64::from(ttl));
        let mut bytes = BytesMut::new();
        OutcomeRecord { ending, until }.encode_to(&mut bytes);
        self.put_indexed(&outcome.buffered(JobPart::Outcome), &bytes, NO_LEASE);
        if result.is_empty() {
            self.delete(&outcome.buffered(JobPart::Result));
        } else {
            self.put_data(JobPart::Result, &outcome.buffered(JobPart::Result), result);
        }
    }

    /// Deletes the value and the error of a job.
    fn delete_data(&mut self, job: JobKey<'_>, record: &JobRecord) {
        self.delete(&job.buffered(JobPart::Value));
        if record.attempts > 0 {
            self.delete(&record.error_key(job));
            self.delete_failures(job, record);
        }
    }

    /// Returns the last millisecond of a span that begins now, or 0 if the span is 0.
    fn end_of(&self, span: u64) -> u64 {
        if span == 0 { 0 } else { self.now + span }
    }

    // ---- keys

    /// Writes the record of a job that enters a state without a claim.
    fn enter(&mut self, job: JobKey<'_>, state: JobState, record: JobRecord) {
        let record = JobRecord { since: self.now, claim: None, ..record };
        self.put_record(job, state, &record, NO_LEASE);
    }

    fn put_record(&mut self, job: JobKey<'_>, state: JobState, record: &JobRecord, lease: LeaseId) {
        let key = &job.buffered(JobPart::State(state));
        let written_at = self.step.next_position();
        self.put(key, &record.encode(), lease);
        self.index.insert_record(job, state, &StoredRecord { key, record, lease, written_at });
    }

    /// Writes a value, an error or a result.
    fn put_data(&mut self, part: JobPart, key: &[u8], value: &[u8]) {
        self.put(key, value, NO_LEASE);
        self.index.insert_data(part, key, value.len());
    }

    /// Writes a key of any kind. It costs one lookup more than `put_record` and `put_data`.
    fn put_indexed(&mut self, key: &[u8], value: &[u8], lease: LeaseId) {
        self.put(key, value, lease);
        self.index.insert(&self.step.view().get(key).expect("the key was just written"));
    }

    /// Writes a key, and removes its previous version from the index.
    fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseId) {
        if let Some(before) = self.step.put(key, value, lease) {
            self.index.remove(&before);
        }
    }

    /// Deletes and returns the record of a job, if the job is in this state.
    fn take(&mut self, job: JobKey<'_>, state: JobState) -> Option<JobRecord> {
        self.take_if(job, state, |_| true)
    }

    /// Like [`take`](Self::take), for the claim with this token and this lease.
    fn take_claim(
        &mut self,
        job: JobKey<'_>,
        token: Revision,
        lease: LeaseId,
    ) -> Option<JobRecord> {
        self.take_if(job, JobState::Claimed, |claim| is_claim(claim, token, lease))
    }

    /// Like [`take`](Self::take), if `accepts` returns true for the key of the record.
    fn take_if(
        &mut self,
        job: JobKey<'_>,
        state: JobState,
        accepts: impl FnOnce(&KeyValue) -> bool,
    ) -> Option<JobRecord> {
        let before = self.step.delete_key_if(&job.buffered(JobPart::State(state)), accepts)?;
        self.index.note_deletion(&before, self.step.revision());
        let record = JobRecord::of(&before);
        self.index.remove_record(job, state, &StoredRecord::new(&before, &record));
        Some(record)
    }

    /// Deletes a key. If the key held a job's state record, returns that record.
    fn delete(&mut self, key: &[u8]) -> Option<JobRecord> {
        let before = self.step.delete_key_if(key, |_| true)?;
        self.index.note_deletion(&before, self.step.revision());
        self.index.remove(&before)
    }

    fn get(&self, job: JobKey<'_>, state: JobState) -> Option<JobRecord> {
        self.step.view().get(&job.buffered(JobPart::State(state))).as_ref().map(JobRecord::of)
    }

    fn find(&self, job: JobKey<'_>) -> Option<(JobState, JobRecord)> {
        JobState::ALL.into_iter().find_map(|state| Some((state, self.get(job, state)?)))
    }
}

impl NewJob {
    pub(super) fn is_duplicate(&self, queue: &[u8], view: &MvccView<'_>) -> bool {
        let exists = |part| view.get(&JobKey { queue, id: &self.id }.of(part)).is_some();
        !self.id.is_empty() && (exists(JobPart::Value) || exists(JobPart::State(JobState::Done)))
    }
}

impl ClaimRef {
    fn job<'k>(&'k self, queue: &'k [u8]) -> JobKey<'k> {
        JobKey { queue, id: &self.id }
    }

    /// Returns the key of the claim, unless the claim has ended.
    pub(super) fn find(&self, queue: &[u8], view: &MvccView<'_>) -> Option<KeyValue> {
        let found = view.get(&self.job(queue).buffered(JobPart::State(JobState::Claimed)));
        found.filter(|kv| is_claim(kv, self.token, self.lease))
    }
}

fn is_claim(claimed: &KeyValue, token: Revision, lease: LeaseId) -> bool {
    claimed.create_revision() == token && claimed.lease_or_zero() == lease
}
