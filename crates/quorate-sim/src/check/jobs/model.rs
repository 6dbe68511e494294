//! The reference model of job queues: a map of jobs, without any index.
//!
//! The rules leave three things open: the jitter of a backoff, the text of a failure that the
//! cluster detects, and how many jobs one tick or one `Clear` handles. The model checks that the
//! state machine chooses within the limits, and then adopts its choices.

mod claims;
mod ordering;
mod start_times;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;

pub use self::claims::ExpectedClaim;
pub use self::workers::WorkerName;
use super::keys::{JobName, QueueChanges, StoredJobs};
use crate::check::model::Position;
use crate::checker::CheckOutcome;
use crate::coverage::RarePath;
use quorate::internals::{
    ClaimRef, JobChange, JobCommand, JobEffect, JobEnding, NewJob, Rejection, RetryPolicy,
    SlotsRecord, StartRecord, VALUE_LOST, WorkerRecord,
};
use quorate::queue::JobState;
use quorate::{Format, LeaseId, Revision, Term};

/// The revision at which a job was enqueued, and its position in that transaction.
pub type EnqueuePosition = (Revision, u16);

/// The jobs of all queues.
#[derive(Debug, Default)]
pub struct ReferenceJobs {
    jobs: BTreeMap<JobName, ReferenceJob>,
    outcomes: BTreeMap<JobName, ReferenceOutcome>,
    /// The directories of the paused queues.
    paused: BTreeSet<Bytes>,
    /// The registered workers, by the directories of their queues.
    workers: BTreeMap<Bytes, BTreeMap<LeaseId, WorkerRecord>>,
    slots: BTreeMap<WorkerName, SlotsRecord>,
    /// The queues whose next job is reserved, each with the lease of the reservation.
    reserved: BTreeMap<Bytes, LeaseId>,
    /// For each lease, the highest tag with which no standing claim may run.
    spent_tags: BTreeMap<LeaseId, u64>,
    /// The number of positions that the model has assigned.
    position_count: u32,
    /// The clock of the jobs: the total time that tick entries have added, in milliseconds.
    clock: u64,
    last_tick_term: Term,
    /// The value of `clock` when the current command began. `clock` can advance during a large
    /// command that spans several entries.
    now: u64,
    /// The format of the cluster when the current command began.
    format: Format,
    /// What has changed since the last comparison.
    changed: QueueChanges,
    choices: BTreeMap<JobName, OpenChoices>,
    histories: BTreeMap<EnqueuePosition, JobHistory>,
    /// All versions of each outcome. `None` is its deletion.
    outcome_histories: BTreeMap<JobName, Vec<Option<ReferenceOutcome>>>,
    rare_paths: BTreeSet<RarePath>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReferenceJob {
    pub state: JobState,
    /// The metadata, followed by the value.
    pub value: Option<Bytes>,
    pub metadata_bytes: u16,
    pub error: Option<Bytes>,
    pub priority: i16,
    pub ordering_key: Option<Bytes>,
    pub coalesces: bool,
    /// Whether the job is a dead letter that cannot be retried.
    pub is_superseded: bool,
    /// The revision of the enqueue, if the job keeps its outcome.
    pub kept_since: Option<Revision>,
    pub outcome_ttl: u64,
    pub positions: JobPositions,
    pub attempts: u16,
    /// The leases and the processes of the last workers that have failed the job.
    pub failed_by: Vec<(LeaseId, u32)>,
    pub id_window: u64,
    pub since: u64,
    /// The last millisecond that the job spends in its current state, if that state has a deadline.
    /// For a blocked job, it is the last millisecond of the delay.
    pub until: Option<u64>,
    pub start: Option<StartRecord>,
    pub claim: Option<ReferenceClaim>,
}

impl ReferenceJob {
    pub fn is_unfinished(&self) -> bool {
        !matches!(self.state, JobState::Dead | JobState::Done)
    }
}

/// The positions of a job. They are the model's own numbers, so they are not compared with the
/// stored ones: a wrong order shows in the job that is claimed or unblocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobPositions {
    /// `None` for a job with which the cluster has begun.
    pub enqueue: Option<EnqueuePosition>,
    pub in_queue: Position,
    pub in_key: Position,
    /// The order among the jobs with the same start time.
    pub at_start: Position,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReferenceOutcome {
    /// `None` until the job has ended.
    pub ending: Option<JobEnding>,
    pub result: Bytes,
    /// The last millisecond in which the outcome of an ended job is kept.
    pub until: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferenceClaim {
    pub token: Revision,
    pub lease: LeaseId,
    pub tag: u64,
    pub policy: RetryPolicy,
    /// When the job had become ready.
    pub ready_since: u64,
}

/// The ways in which a failed job in the state machine may differ from the job in the model.
#[derive(Clone, Copy, Debug, Default)]
struct OpenChoices {
    /// The stored deadline may be up to this many milliseconds earlier than the model's deadline.
    jitter: u64,
    /// The model knows only a part of the error text, which the stored text must contain.
    is_reason_partial: bool,
}

/// All that has happened to a job.
#[derive(Debug)]
pub struct JobHistory {
    pub name: JobName,
    /// The value without the metadata.
    pub value: Bytes,
    pub claims: Vec<ClaimHistory>,
    /// Whether a retry or a replacement may have shortened the wait of the job.
    pub may_run_early: bool,
}

#[derive(Debug)]
pub struct ClaimHistory {
    pub token: Revision,
    pub lease: LeaseId,
    /// The number of failures before this claim.
    pub attempts: u16,
    pub priority: i16,
    pub end: Option<(ClaimEnding, Revision)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimEnding {
    Acked,
    Failed,
    /// A member has failed the job, because it could not read the value.
    ValueLost,
    Released,
    Postponed,
    Cancelled,
    TimedOut,
    Expired,
    Revoked,
}

impl ReferenceJobs {
    /// Returns the model of a store that begins with these jobs and this clock.
    pub fn of_state(
        stored: &StoredJobs,
        content: QueueChanges,
        clock: u64,
        last_tick_term: Term,
    ) -> Result<Self, String> {
        let mut model = Self { clock, last_tick_term, ..Self::default() };
        for name in content.jobs {
            model.jobs.extend(stored.get(&name)?.map(|job| (name, job)));
        }
        for name in content.outcomes {
            model.outcomes.extend(stored.outcome(&name)?.map(|outcome| (name, outcome)));
        }
        model
            .workers
            .extend(content.queues.iter().map(|queue| (queue.clone(), stored.workers(queue))));
        for queue in &content.queues {
            model.slots.extend(stored.slots(queue));
            model.reserved.extend(stored.reservation(queue).map(|lease| (queue.clone(), lease)));
        }
        model.paused.extend(content.queues.into_iter().filter(|queue| stored.is_paused(queue)));
        Ok(model)
    }

    // ---- time

    pub fn advance(&mut self, term: Term, millis: u64) {
        self.clock += millis;
        self.last_tick_term = term;
    }

    /// Begins a command. Its delays and time limits count from the current time.
    pub fn begin_command(&mut self, format: Format) {
        self.format = format;
        self.now = self.clock;
    }

    /// Handles the deadlines that have passed, in their order, as far as the state machine has
    /// `handled` them. Returns the first job or outcome that is still due.
    pub fn pass_deadlines(&mut self, handled: &QueueChanges, at: Revision) -> Option<JobName> {
        let now = self.now;
        let is_due = |until: Option<u64>| until.is_some_and(|until| until < now);
        let outcomes = self.outcomes.iter().filter(|(_, outcome)| is_due(outcome.until));
        let (expired, left): (Vec<_>, Vec<_>) = outcomes
            .map(|(name, _)| name.clone())
            .partition(|name| handled.outcomes.contains(name));
        for name in expired {
            self.rare_paths.insert(RarePath::OutcomeExpired);
            self.remove_outcome(name);
        }

        let mut due = self.find(|_, job| job.state != JobState::Blocked && is_due(job.until));
        due.sort_by_key(|name| (self.jobs[name].until, self.jobs[name].positions.in_queue));
        for name in due {
            // A newer dead letter of its key can have replaced the job in this tick.
            let Some(job) = self.jobs.get(&name) else { continue };
            if !handled.jobs.contains(&name) {
                return Some(name);
            }
            match job.state {
                JobState::Delayed => self.wait(&name, None, at),
                JobState::Claimed => {
                    self.close_slot(&name, Some(true));
                    self.lose_claim(&name, ClaimEnding::TimedOut, at);
                }
                JobState::Dead => {
                    self.rare_paths.insert(RarePath::DeadLetterExpired);
                    self.remove(&name);
                }
                JobState::Done => self.remove(&name),
                _ => unreachable!("{job:?} has no deadline"),
            }
        }
        left.into_iter().next()
    }

    /// Ends all claims that use `lease`. This costs the jobs an attempt only if the lease has
    /// expired.
    pub fn end_lease(&mut self, lease: LeaseId, has_expired: bool, at: Revision) {
        self.spent_tags.remove(&lease);
        self.slots.retain(|(_, other), _| *other != lease);
        self.reserved.retain(|_, other| *other != lease);
        for (queue, workers) in &mut self.workers {
            let removed = workers.remove(&lease);
            if removed.is_some() {
                self.changed.queues.insert(queue.clone());
            }
        }
        for name in self.find_claims(|_, claim| claim.lease == lease) {
            if has_expired {
                self.lose_claim(&name, ClaimEnding::Expired, at);
            } else {
                self.release(&name, ClaimEnding::Revoked, 0, at);
            }
        }
    }

    // ---- commands

    /// Returns the reason to reject the write that contains `commands`, if there is one.
    ///
    /// Each command sees the earlier ones (`JOB-11`), so they are tried on a copy of the jobs.
    pub fn find_rejection(&self, commands: &[&JobCommand], at: Revision) -> Option<Rejection> {
        if commands.len() < 2 {
            return self.rejection_of(commands.first()?);
        }
        let mut copy = Self { jobs: self.jobs.clone(), now: self.now, ..Self::default() };
        for (position, command) in (0..).zip(commands) {
            if let Some(rejection) = copy.rejection_of(command) {
                return Some(rejection);
            }
            copy.execute(command, (at, position), &QueueChanges::default());
        }
        None
    }

    fn rejection_of(&self, command: &JobCommand) -> Option<Rejection> {
        let queue = &command.queue;
        match &command.change {
            JobChange::Enqueue(new) if self.jobs.contains_key(&JobName::new(queue, &new.id)) => {
                None
            }
            JobChange::Enqueue(new) if !self.meets_key_condition(queue, new) => {
                Some(Rejection::OrderingKeyBusy)
            }
            JobChange::Enqueue(new) if self.replaced_by(queue, new).is_none() => {
                let limit = new.max_len?;
                let len =
                    self.of_queue(queue).filter(|(_, job)| job.is_unfinished()).count() as u64;
                (len >= limit).then_some(Rejection::QueueFull { len, limit })
            }
            JobChange::Ack { claim, .. }
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. } => {
                self.held(queue, claim).is_none().then_some(Rejection::FenceLost(claim.token))
            }
            _ => None,
        }
    }

    /// Executes a command that is not rejected.
    ///
    /// `handled` contains what the state machine has changed. It settles the open choices.
    pub fn execute(
        &mut self,
        command: &JobCommand,
        position: EnqueuePosition,
        handled: &QueueChanges,
    ) -> JobEffect {
        let queue = &command.queue;
        let at = position.0;
        let has_changed = match &command.change {
            JobChange::Enqueue(job) => return self.enqueue(queue, job, position),
            JobChange::Ack { claim, .. }
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. }
            | JobChange::Release { claim, .. } => {
                let Some(name) = self.held(queue, claim) else { return JobEffect::Unchanged };
                match command.change {
                    JobChange::Extend { .. } => {}
                    JobChange::Ack { .. } => self.close_slot(&name, Some(false)),
                    JobChange::Fail { is_permanent: false, .. } => {
                        self.close_slot(&name, Some(true));
                    }
                    _ => self.close_slot(&name, None),
                }
                self.change_claim(&name, &command.change, at);
                true
            }
            JobChange::Unclaim { lease, tag } => {
                let names = self.find_claims(|name, claim| {
                    name.queue == queue && (claim.lease, claim.tag) == (*lease, *tag)
                });
                for name in &names {
                    self.release(name, ClaimEnding::Released, 0, at);
                }
                !names.is_empty()
            }
            JobChange::Cancel { id } => {
                let name = JobName::new(queue, id);
                let exists = self.jobs.get(&name).is_some_and(|job| job.state != JobState::Done);
                if exists {
                    self.cancel(&name, at);
                }
                exists
            }
            JobChange::Register { lease, worker } => {
                self.workers.entry(queue.clone()).or_default().insert(*lease, *worker);
                true
            }
            JobChange::ReserveNext => self.reserve_next(queue, handled.lease),
            JobChange::Retry { id } => self.retry(&JobName::new(queue, id), at),
            JobChange::Clear => self.clear(queue, handled, at),
            JobChange::ClearOutcomes { receipts } => self.clear_outcomes(queue, receipts, handled),
            JobChange::SetPaused(true) => self.paused.insert(queue.clone()),
            JobChange::SetPaused(false) => self.resume(queue),
        };
        if !has_changed {
            return JobEffect::Unchanged;
        }
        self.changed.queues.insert(queue.clone());
        JobEffect::Changed
    }

    fn enqueue(&mut self, queue: &[u8], new: &NewJob, enqueued: EnqueuePosition) -> JobEffect {
        let at = enqueued.0;
        let name = new_job_name(queue, new, enqueued);
        if let Some(job) = self.jobs.get(&name) {
            return JobEffect::Duplicate { state: job.state, kept_since: job.kept_since };
        }
        let replaced = self.replaced_by(queue, new);

        // Every job begins blocked, and `unblock` finds out whether it has to stay so.
        let position = self.next_position(at);
        let job = ReferenceJob {
            state: JobState::Blocked,
            value: Some(new.value.clone()),
            metadata_bytes: new.metadata_bytes,
            error: None,
            priority: new.priority,
            ordering_key: new.ordering.as_ref().map(|terms| terms.key.clone()),
            coalesces: new.ordering.as_ref().is_some_and(|terms| terms.coalesces),
            is_superseded: false,
            kept_since: new.outcome_ttl.map(|_| at),
            outcome_ttl: new.outcome_ttl.map_or(0, u64::from),
            positions: JobPositions {
                enqueue: Some(enqueued),
                in_queue: position,
                in_key: position,
                at_start: position,
            },
            attempts: 0,
            failed_by: Vec::new(),
            id_window: if new.id.is_empty() { 0 } else { new.id_window.into() },
            since: self.now,
            until: self.end_of(new.delay),
            start: new
                .start_time
                .filter(|_| new.delay > 0)
                .map(|time| StartRecord { time, backoff_until: 0 }),
            claim: None,
        };
        self.jobs.insert(name.clone(), job);
        self.edit(&name);
        let value = new.value.slice(usize::from(new.metadata_bytes)..);
        let history =
            JobHistory { name: name.clone(), value, claims: Vec::new(), may_run_early: false };
        self.histories.insert(enqueued, history);
        self.set_outcome(&name, None, Bytes::new());
        for dead in self.coalescing_dead_letters(&name) {
            self.edit(&dead).is_superseded = true;
        }

        let Some(replaced) = replaced else {
            self.unblock(&name, at);
            return JobEffect::Changed;
        };
        self.rare_paths.insert(RarePath::JobReplaced);
        self.replace(&replaced, &name, at);
        JobEffect::Replaced
    }

    /// Applies the change of a consumer to its claimed job.
    fn change_claim(&mut self, name: &JobName, change: &JobChange, at: Revision) {
        match change {
            JobChange::Ack { result, .. } => {
                self.end_claim(name, ClaimEnding::Acked, at);
                let window = self.jobs[name].id_window;
                let job = self.enter(name, JobState::Done, window);
                job.value = None;
                job.error = None;
                self.finish(name, JobEnding::Done, result.clone(), at);
                if window == 0 {
                    self.remove(name);
                }
            }
            JobChange::Fail { reason, is_permanent, .. } => {
                let ending =
                    if reason == VALUE_LOST { ClaimEnding::ValueLost } else { ClaimEnding::Failed };
                self.fail(name, ending, reason.clone(), *is_permanent, at);
            }
            JobChange::Extend { time_limit, .. } => {
                let until = self.now + time_limit;
                self.edit(name).until = Some(until);
            }
            JobChange::Release { delay: 0, .. } => {
                self.release(name, ClaimEnding::Released, 0, at);
            }
            JobChange::Release { delay, .. } => {
                self.release(name, ClaimEnding::Postponed, *delay, at);
            }
            _ => unreachable!("no other change names a claim"),
        }
    }

    fn cancel(&mut self, name: &JobName, at: Revision) {
        if self.jobs[name].is_unfinished() {
            self.close_slot(name, None);
            self.end_claim(name, ClaimEnding::Cancelled, at);
            self.enter(name, JobState::Done, 0);
            self.finish(name, JobEnding::Cancelled, Bytes::new(), at);
        }
        self.remove(name);
    }

    /// Ends a delay, or puts a dead letter at the end of its key. Returns whether it has done so.
    fn retry(&mut self, name: &JobName, at: Revision) -> bool {
        let Some(job) = self.jobs.get(name) else { return false };
        match job.state {
            JobState::Delayed => self.wait(name, None, at),
            JobState::Dead if job.is_superseded => {
                self.rare_paths.insert(RarePath::StaleRetryRefused);
                return false;
            }
            JobState::Dead => {
                let position = self.next_position(at);
                let job = self.enter(name, JobState::Blocked, 0);
                job.attempts = 0;
                job.error = None;
                job.positions.in_key = position;
                self.set_outcome(name, None, Bytes::new());
                self.unblock(name, at);
                if self.jobs[name].state == JobState::Blocked {
                    self.rare_paths.insert(RarePath::RetryBlocked);
                }
            }
            _ => return false,
        }
        self.allow_early_run(name);
        true
    }

    fn resume(&mut self, queue: &[u8]) -> bool {
        let was_paused = self.paused.remove(queue);
        if was_paused && self.of_queue(queue).any(|(_, job)| job.state == JobState::Ready) {
            self.rare_paths.insert(RarePath::QueueResumed);
        }
        was_paused
    }

    /// Removes what the state machine has `handled`. Returns whether there was anything to remove.
    fn clear(&mut self, queue: &[u8], handled: &QueueChanges, at: Revision) -> bool {
        // `Clear` must remove something. If the state machine has removed nothing, the model
        // removes everything, so that the comparison fails.
        let is_idle = handled.jobs.is_empty() && handled.outcomes.is_empty();
        let jobs =
            self.find(|name, _| name.queue == queue && (is_idle || handled.jobs.contains(name)));
        for name in &jobs {
            self.cancel(name, at);
        }

        // The outcome of a job that can still run must stay (`JOB-19`).
        let ended = self
            .outcomes
            .iter()
            .filter(|(name, outcome)| name.queue == queue && outcome.ending.is_some());
        let outcomes: Vec<_> = ended
            .map(|(name, _)| name.clone())
            .filter(|name| is_idle || handled.deleted_outcomes.contains(name))
            .collect();
        let has_changed = !jobs.is_empty() || !outcomes.is_empty();
        for name in outcomes {
            self.remove_outcome(name);
        }
        has_changed
    }

    /// Removes the named outcomes that have ended, as far as the state machine has got.
    fn clear_outcomes(&mut self, queue: &[u8], receipts: &[Bytes], handled: &QueueChanges) -> bool {
        let mut has_changed = false;
        for name in receipts.iter().map(|receipt| JobName::new(queue, receipt)) {
            let has_ended = self.outcomes.get(&name).is_some_and(|kept| kept.ending.is_some());
            if has_ended && (!has_changed || handled.deleted_outcomes.contains(&name)) {
                self.remove_outcome(name);
                has_changed = true;
            }
        }
        has_changed
    }

    // ---- transitions

    fn release(&mut self, name: &JobName, ending: ClaimEnding, delay: u64, at: Revision) {
        let ready_since = self.jobs[name].claim.expect("the job is claimed").ready_since;
        self.end_claim(name, ending, at);
        if delay == 0 {
            self.enter(name, JobState::Ready, 0);
            self.jobs.get_mut(name).expect("the job exists").since = ready_since;
        } else {
            self.wait(name, self.end_of(delay), at);
        }
        self.yield_to_next(name, at);
    }

    /// Counts a failure that the cluster has detected.
    fn lose_claim(&mut self, name: &JobName, ending: ClaimEnding, at: Revision) {
        let reason = if ending == ClaimEnding::TimedOut { "time limit" } else { "session" };
        self.fail(name, ending, reason.into(), false, at);
    }

    fn fail(
        &mut self,
        name: &JobName,
        ending: ClaimEnding,
        reason: Bytes,
        is_permanent: bool,
        at: Revision,
    ) {
        let policy = self.end_claim(name, ending, at).expect("the job is claimed").policy;
        let job = self.edit(name);
        job.attempts += 1;
        job.error = Some(reason.clone());

        let max = u64::from(policy.max_backoff);
        let first = u64::from(policy.first_backoff).min(max);
        let backoff = (1..job.attempts).fold(first, |backoff, _| (2 * backoff).min(max));
        let is_reason_partial = !matches!(ending, ClaimEnding::Failed | ClaimEnding::ValueLost);
        if is_permanent || job.attempts >= policy.max_attempts {
            self.supersede_at_death(name);
            self.enter(name, JobState::Dead, policy.dead_letter_ttl.into());
            self.finish(name, JobEnding::Dead, reason, at);
            self.choices.insert(name.clone(), OpenChoices { jitter: 0, is_reason_partial });
        } else {
            self.wait(name, self.end_of(backoff), at);
            let waiting = self.yield_to_next(name, at);
            self.choices.insert(waiting, OpenChoices { jitter: backoff / 2, is_reason_partial });
        }
    }

    /// Sets the outcome of a job that has just ended, and lets the next job of its key continue.
    fn finish(&mut self, name: &JobName, ending: JobEnding, result: Bytes, at: Revision) {
        self.edit(name).failed_by.clear();
        self.set_outcome(name, Some(ending), result);
        if let Some(next) = self.sharing_key(name).first()
            && self.jobs[next].state == JobState::Blocked
        {
            self.rare_paths.insert(RarePath::JobUnblocked);
            self.unblock(next, at);
        }
    }

    fn end_claim(
        &mut self,
        name: &JobName,
        ending: ClaimEnding,
        at: Revision,
    ) -> Option<ReferenceClaim> {
        let claim = self.edit(name).claim.take()?;
        if let Some(last) = self.history(name).and_then(|history| history.claims.last_mut()) {
            last.end = Some((ending, at));
        }
        Some(claim)
    }

    /// Puts a job at the end of its queue (`JOB-2`), or delays it if `until` has not passed.
    fn wait(&mut self, name: &JobName, until: Option<u64>, at: Revision) {
        let until = until.filter(|until| *until >= self.now);
        let state = if until.is_some() { JobState::Delayed } else { JobState::Ready };
        let position = self.next_position(at);
        let job = self.enter(name, state, 0);
        job.until = until;
        job.start = job.start.filter(|_| until.is_some());
        job.positions.in_queue = position;
    }

    fn next_position(&mut self, at: Revision) -> Position {
        self.position_count += 1;
        (at, self.position_count)
    }

    /// Returns the last millisecond of a span that begins now, unless the span is 0.
    fn end_of(&self, span: u64) -> Option<u64> {
        (span > 0).then_some(self.now + span)
    }

    /// Moves a job to a state that lasts for `span` milliseconds, or without a limit if that is 0.
    fn enter(&mut self, name: &JobName, state: JobState, span: u64) -> &mut ReferenceJob {
        let now = self.now;
        let until = self.end_of(span);
        let job = self.edit(name);
        job.state = state;
        job.since = now;
        job.until = until;
        job
    }

    fn remove(&mut self, name: &JobName) {
        self.edit(name);
        self.jobs.remove(name);
    }

    /// Returns a job, and marks it for the next comparison.
    fn edit(&mut self, name: &JobName) -> &mut ReferenceJob {
        self.changed.queues.insert(name.queue.clone());
        self.changed.jobs.insert(name.clone());
        self.jobs.get_mut(name).expect("the caller has found the job")
    }

    fn history(&mut self, name: &JobName) -> Option<&mut JobHistory> {
        self.histories.get_mut(&self.jobs[name].positions.enqueue?)
    }

    fn allow_early_run(&mut self, name: &JobName) {
        if let Some(history) = self.history(name) {
            history.may_run_early = true;
        }
    }

    // ---- outcomes (`JOB-19`)

    fn set_outcome(&mut self, name: &JobName, ending: Option<JobEnding>, result: Bytes) {
        let job = &self.jobs[name];
        let Some(receipt) = job.kept_since.map(|at| name.receipt(at)) else { return };
        let until = ending.map(|_| self.now + job.outcome_ttl);
        self.outcomes.insert(receipt.clone(), ReferenceOutcome { ending, result, until });
        self.changed.outcomes.insert(receipt);
    }

    fn remove_outcome(&mut self, receipt: JobName) {
        self.outcomes.remove(&receipt);
        self.changed.queues.insert(receipt.queue.clone());
        self.changed.outcomes.insert(receipt);
    }

    // ---- the comparison

    /// Compares the model with `stored`, for all that either side has changed in one revision.
    /// `written` contains the changes of the state machine.
    pub fn compare(&mut self, stored: &StoredJobs, written: &QueueChanges) -> CheckOutcome {
        let changed = std::mem::take(&mut self.changed);
        for name in changed.jobs.union(&written.jobs) {
            self.compare_job(name, stored.get(name)?)?;
        }
        for name in changed.outcomes.union(&written.outcomes) {
            let expected = self.outcomes.get(name).cloned();
            expect_equal("the outcome", name, &stored.outcome(name)?, &expected)?;
            self.outcome_histories.entry(name.clone()).or_default().push(expected);
        }
        for queue in changed.queues.union(&written.queues) {
            expect_equal("the pause of", queue, &stored.is_paused(queue), &self.is_paused(queue))?;
            let workers = self.workers.get(queue).cloned().unwrap_or_default();
            expect_equal("the workers of", queue, &stored.workers(queue), &workers)?;
            let slots = self.slots.iter().filter(|(worker, _)| worker.0 == queue);
            let slots = slots.map(|(worker, record)| (worker.clone(), record.clone())).collect();
            expect_equal("the slots of", queue, &stored.slots(queue), &slots)?;
            let reserved = self.reserved.get(queue).copied();
            expect_equal("the reservation of", queue, &stored.reservation(queue), &reserved)?;
            let failed = self.of_queue(queue).filter(|(_, job)| !job.failed_by.is_empty()).count();
            expect_equal("the failed jobs of", queue, &stored.count(queue, "failed/"), &failed)?;
            let errors = self.of_queue(queue).filter(|(_, job)| job.error.is_some()).count();
            expect_equal(
                "the number of errors in",
                queue,
                &stored.count(queue, "error/"),
                &errors,
            )?;
        }
        Ok(())
    }

    fn compare_job(&mut self, name: &JobName, mut actual: Option<ReferenceJob>) -> CheckOutcome {
        let choices = self.choices.remove(name).unwrap_or_default();
        if let (Some(actual), Some(expected)) = (&mut actual, self.jobs.get_mut(name)) {
            actual.positions = expected.positions;
            choices.adopt(actual, expected);
            if choices.is_reason_partial
                && expected.state == JobState::Dead
                && let Some(outcome) =
                    expected.kept_since.and_then(|at| self.outcomes.get_mut(&name.receipt(at)))
            {
                outcome.result = expected.error.clone().unwrap_or_default();
            }
        }
        expect_equal("the job", name, &actual.as_ref(), &self.jobs.get(name))
    }

    // ---- getters

    /// Returns whether a tick of `term` or a later term has advanced the clock.
    pub fn has_ticked_in(&self, term: Term) -> bool {
        self.last_tick_term >= term
    }

    /// Returns whether a claim with this token holds a job.
    pub fn is_claimed(&self, token: Revision, is_alive: impl Fn(LeaseId) -> bool) -> bool {
        !self.find_claims(|_, claim| claim.token == token && is_alive(claim.lease)).is_empty()
    }

    pub fn has_changed(&self) -> bool {
        !self.changed.queues.is_empty()
    }

    pub fn is_paused(&self, queue: &[u8]) -> bool {
        self.paused.contains(queue)
    }

    pub fn rare_paths(&self) -> impl Iterator<Item = RarePath> {
        self.rare_paths.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty() && self.outcomes.is_empty() && self.paused.is_empty()
    }

    /// Returns the jobs of a queue in the order of their ids.
    pub fn of_queue(&self, queue: &[u8]) -> impl Iterator<Item = (&JobName, &ReferenceJob)> {
        self.jobs.iter().filter(move |(name, _)| name.queue == queue)
    }

    /// Returns the number of outcomes that a queue keeps.
    pub fn outcome_count(&self, queue: &[u8]) -> usize {
        self.outcomes.keys().filter(|receipt| receipt.queue == queue).count()
    }

    /// Returns all versions of an outcome. `None` means that it does not exist.
    pub(super) fn outcome_history(&self, receipt: &JobName) -> &[Option<ReferenceOutcome>] {
        self.outcome_histories.get(receipt).map_or(&[None], Vec::as_slice)
    }

    /// Returns the histories of all jobs that were ever enqueued, in enqueue order.
    pub fn histories(&self) -> impl Iterator<Item = (EnqueuePosition, &JobHistory)> {
        self.histories.iter().map(|(enqueued, history)| (*enqueued, history))
    }

    /// Returns the job of `claim`, if that claim is still valid.
    fn held(&self, queue: &[u8], claim: &ClaimRef) -> Option<JobName> {
        let name = JobName::new(queue, &claim.id);
        let current = self.jobs.get(&name)?.claim?;
        (current.token == claim.token && current.lease == claim.lease).then_some(name)
    }

    fn find_claims(&self, matches: impl Fn(&JobName, &ReferenceClaim) -> bool) -> Vec<JobName> {
        self.find(|name, job| job.claim.is_some_and(|claim| matches(name, &claim)))
    }

    fn find(&self, matches: impl Fn(&JobName, &ReferenceJob) -> bool) -> Vec<JobName> {
        let found = self.jobs.iter().filter(|(name, job)| matches(name, job));
        found.map(|(name, _)| name.clone()).collect()
    }
}

impl OpenChoices {
    /// Copies the values that the state machine was free to choose from `actual` to `expected`, if
    /// they are within the allowed limits.
    fn adopt(self, actual: &ReferenceJob, expected: &mut ReferenceJob) {
        if let (Some(chosen), Some(latest)) = (actual.until, expected.until)
            && (latest - self.jitter..=latest).contains(&chosen)
        {
            expected.until = actual.until;
        }
        if let (Some(chosen), Some(latest)) = (actual.start, &mut expected.start)
            && (latest.backoff_until - self.jitter..=latest.backoff_until)
                .contains(&chosen.backoff_until)
        {
            latest.backoff_until = chosen.backoff_until;
        }
        if let (Some(reason), Some(part)) = (&actual.error, &expected.error)
            && self.is_reason_partial
            && reason.windows(part.len()).any(|window| window == part)
        {
            expected.error.clone_from(&actual.error);
        }
    }
}

fn expect_equal<T: Debug + PartialEq>(
    what: &str,
    name: &dyn Debug,
    actual: &T,
    expected: &T,
) -> CheckOutcome {
    if actual == expected {
        return Ok(());
    }
    Err(format!("job invariant 1: {what} {name:?} is {actual:?}, expected {expected:?}"))
}

/// Returns the name that an enqueue gives its job.
pub(super) fn new_job_name(queue: &[u8], new: &NewJob, enqueued: EnqueuePosition) -> JobName {
    let id = match (enqueued.0.get(), enqueued.1) {
        _ if !new.id.is_empty() => new.id.clone(),
        (revision, 0) => format!("~{revision:016x}").into(),
        (revision, position) => format!("~{revision:016x}-{position:04x}").into(),
    };
    JobName::new(queue, &id)
}

pub fn is_enqueue(command: &JobCommand) -> bool {
    matches!(command.change, JobChange::Enqueue(_))
}
