//! The reference model of job queues: a map of jobs, without any index.
//!
//! The rules leave three things open: the jitter of a backoff, the text of a failure that the
//! cluster detects, and how many jobs one tick or one `Clear` handles. The model checks that the
//! state machine chooses within the limits, and then adopts its choices.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::keys::{JobName, StoredJobs};
use crate::checker::CheckOutcome;
use quorate::internals::{
    ClaimCommand, ClaimRef, JobChange, JobCommand, NewJob, Rejection, RetryPolicy, VALUE_LOST,
};
use quorate::queue::JobState;
use quorate::{LeaseId, Revision, Term};

/// The revision at which a job was enqueued, and its position in that transaction.
pub type EnqueuePosition = (Revision, u16);

/// The jobs of all queues.
#[derive(Debug, Default)]
pub struct ReferenceJobs {
    jobs: BTreeMap<JobName, ReferenceJob>,
    /// The clock of the jobs: the total time that tick entries have added, in milliseconds.
    clock: u64,
    last_tick_term: Term,
    /// The value of `clock` when the current command began. `clock` can advance during a large
    /// command that spans several entries.
    now: u64,
    /// The jobs that have changed since the last comparison.
    changed: BTreeMap<JobName, OpenChoices>,
    histories: BTreeMap<EnqueuePosition, JobHistory>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReferenceJob {
    pub state: JobState,
    pub value: Option<Bytes>,
    pub error: Option<Bytes>,
    pub priority: u16,
    pub enqueued: EnqueuePosition,
    pub attempts: u16,
    pub id_window: u64,
    pub since: u64,
    /// The last millisecond that the job spends in its current state, if that state has a deadline.
    pub until: Option<u64>,
    pub claim: Option<ReferenceClaim>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferenceClaim {
    pub token: Revision,
    pub lease: LeaseId,
    pub tag: u32,
    pub policy: RetryPolicy,
}

/// The job that a claim must return.
#[derive(Debug)]
pub struct ExpectedClaim {
    pub name: JobName,
    pub job: ReferenceJob,
    /// Whether another job is ready.
    pub has_more: bool,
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
    pub value: Bytes,
    pub priority: u16,
    pub claims: Vec<ClaimHistory>,
    /// Whether a call has made the job ready early, without waiting for its delay or backoff.
    pub was_retried: bool,
}

#[derive(Debug)]
pub struct ClaimHistory {
    pub token: Revision,
    pub lease: LeaseId,
    /// The number of failures before this claim.
    pub attempts: u16,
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
        names: BTreeSet<JobName>,
        clock: u64,
        last_tick_term: Term,
    ) -> Result<Self, String> {
        let mut model = Self { clock, last_tick_term, ..Self::default() };
        for name in names {
            model.jobs.extend(stored.get(&name)?.map(|job| (name, job)));
        }
        Ok(model)
    }

    // ---- time

    pub fn advance(&mut self, term: Term, millis: u64) {
        self.clock += millis;
        self.last_tick_term = term;
    }

    /// Begins a command. Its delays and time limits count from the current time.
    pub fn begin_command(&mut self) {
        self.now = self.clock;
    }

    /// Moves each job in `handled` out of its current state, if that state's deadline has passed.
    ///
    /// No other job may have an earlier deadline than the jobs in `handled`. Returns the first job
    /// that is due but not in `handled`.
    pub fn pass_deadlines(
        &mut self,
        handled: &BTreeSet<JobName>,
        at: Revision,
    ) -> Result<Option<JobName>, String> {
        let deadlines = self.jobs.iter().filter_map(|(name, job)| Some((job.until?, name)));
        let due = deadlines.filter(|(until, _)| *until < self.now);
        let due = due.map(|(until, name)| (until, name.clone()));
        let (handled, left): (Vec<_>, Vec<_>) = due.partition(|(_, name)| handled.contains(name));
        let first_left = left.into_iter().min();

        for (until, name) in handled {
            if let Some((_, skipped)) = first_left.as_ref().filter(|(first, _)| *first < until) {
                return Err(format!("job invariant 1: {name:?} has overtaken {skipped:?}"));
            }
            match self.jobs[&name].state {
                JobState::Delayed => self.wait(&name, 0),
                JobState::Claimed => self.lose_claim(&name, ClaimEnding::TimedOut, at),
                _ => self.remove(&name),
            }
        }
        Ok(first_left.map(|(_, name)| name))
    }

    /// Ends all claims that use `lease`. This costs the jobs an attempt only if the lease has
    /// expired.
    pub fn end_lease(&mut self, lease: LeaseId, has_expired: bool, at: Revision) {
        for name in self.find_claims(|_, claim| claim.lease == lease) {
            if has_expired {
                self.lose_claim(&name, ClaimEnding::Expired, at);
            } else {
                self.release(&name, ClaimEnding::Revoked, 0, at);
            }
        }
    }

    // ---- commands

    /// Returns the reason to reject the write that contains `commands`, if there is one. Uses the
    /// state before that write.
    pub fn find_rejection(&self, commands: &[&JobCommand]) -> Option<Rejection> {
        let mut added: Vec<JobName> = Vec::new();
        for command in commands {
            let queue = &command.queue;
            match &command.change {
                JobChange::Enqueue(NewJob { id, max_len, .. }) => {
                    let name = JobName::new(queue, id);
                    if !id.is_empty() && (self.jobs.contains_key(&name) || added.contains(&name)) {
                        continue;
                    }
                    let counts = |state| !matches!(state, JobState::Dead | JobState::Done);
                    let len = self.of_queue(queue).filter(|(_, job)| counts(job.state)).count();
                    let len =
                        (len + added.iter().filter(|name| name.queue == queue).count()) as u64;
                    added.push(name);
                    if let Some(limit) = *max_len
                        && len >= limit
                    {
                        return Some(Rejection::QueueFull { len, limit });
                    }
                }
                JobChange::Ack(claim)
                | JobChange::Fail { claim, .. }
                | JobChange::Extend { claim, .. }
                    if self.held(queue, claim).is_none() =>
                {
                    return Some(Rejection::FenceLost(claim.token));
                }
                _ => {}
            }
        }
        None
    }

    /// Executes a command that is not rejected. Returns whether it changes anything.
    ///
    /// `handled` contains the jobs that the state machine has changed. Only `Clear` uses it.
    pub fn execute(
        &mut self,
        command: &JobCommand,
        position: EnqueuePosition,
        handled: &BTreeSet<JobName>,
    ) -> bool {
        let queue = &command.queue;
        let at = position.0;
        let named = |id: &Bytes, is_in: fn(JobState) -> bool| {
            let name = JobName::new(queue, id);
            Vec::from_iter(self.jobs.get(&name).filter(|job| is_in(job.state)).map(|_| name))
        };
        let names = match &command.change {
            JobChange::Enqueue(job) => return self.enqueue(queue, job, position),
            JobChange::Ack(claim)
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. }
            | JobChange::Release { claim, .. } => Vec::from_iter(self.held(queue, claim)),
            JobChange::Unclaim { lease, tag } => self.find_claims(|name, claim| {
                name.queue == queue && (claim.lease, claim.tag) == (*lease, *tag)
            }),
            JobChange::Cancel { id } => named(id, |state| state != JobState::Done),
            JobChange::Retry { id } => {
                named(id, |state| matches!(state, JobState::Dead | JobState::Delayed))
            }
            JobChange::Clear => {
                let all: Vec<_> = self.of_queue(queue).map(|(name, _)| name.clone()).collect();
                // `Clear` must remove at least one job. If the state machine has removed none, the
                // model removes all, so that the comparison fails.
                let is_cleared = |name: &JobName| handled.is_empty() || handled.contains(name);
                all.into_iter().filter(is_cleared).collect()
            }
        };

        for name in &names {
            self.change(name, &command.change, at);
        }
        !names.is_empty()
    }

    /// Claims the first ready job, if there is one.
    pub fn claim(&mut self, command: &ClaimCommand, token: Revision) -> Option<ExpectedClaim> {
        let ClaimCommand { ref queue, lease, tag, time_limit, policy } = *command;
        let mut ready: Vec<_> =
            self.of_queue(queue).filter(|(_, job)| job.state == JobState::Ready).collect();
        ready.sort_by_key(|(_, job)| (job.priority, job.enqueued));
        let name = ready.first()?.0.clone();
        let has_more = ready.len() > 1;

        let job = self.enter(&name, JobState::Claimed, time_limit);
        job.claim = Some(ReferenceClaim { token, lease, tag, policy });
        let job = job.clone();
        if let Some(history) = self.histories.get_mut(&job.enqueued) {
            history.claims.push(ClaimHistory { token, lease, attempts: job.attempts, end: None });
        }
        Some(ExpectedClaim { name, job, has_more })
    }

    fn enqueue(&mut self, queue: &[u8], new: &NewJob, enqueued: EnqueuePosition) -> bool {
        let (id, id_window) = match (enqueued.0.get(), enqueued.1) {
            _ if !new.id.is_empty() => (new.id.clone(), new.id_window.into()),
            (revision, 0) => (format!("~{revision:016x}").into(), 0),
            (revision, position) => (format!("~{revision:016x}-{position:04x}").into(), 0),
        };
        let name = JobName::new(queue, &id);
        let priority = new.priority;
        if self.jobs.contains_key(&name) {
            return false;
        }

        let job = ReferenceJob {
            state: JobState::Ready,
            value: Some(new.value.clone()),
            error: None,
            priority,
            enqueued,
            attempts: 0,
            id_window,
            since: self.now,
            until: None,
            claim: None,
        };
        self.jobs.insert(name.clone(), job);
        self.wait(&name, new.delay);
        let history = JobHistory {
            name,
            value: new.value.clone(),
            priority,
            claims: Vec::new(),
            was_retried: false,
        };
        self.histories.insert(enqueued, history);
        true
    }

    /// Applies a change to a job that is in a suitable state.
    fn change(&mut self, name: &JobName, change: &JobChange, at: Revision) {
        match change {
            JobChange::Enqueue(_) => unreachable!("`execute` handles new jobs"),
            JobChange::Ack(_) => {
                self.end_claim(name, ClaimEnding::Acked, at);
                let window = self.jobs[name].id_window;
                let job = self.enter(name, JobState::Done, window);
                job.value = None;
                job.error = None;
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
            JobChange::Release { delay: 0, .. } | JobChange::Unclaim { .. } => {
                self.release(name, ClaimEnding::Released, 0, at);
            }
            JobChange::Release { delay, .. } => {
                self.release(name, ClaimEnding::Postponed, *delay, at);
            }
            JobChange::Cancel { .. } | JobChange::Clear => {
                self.end_claim(name, ClaimEnding::Cancelled, at);
                self.remove(name);
            }
            JobChange::Retry { .. } => {
                let job = self.edit(name);
                if job.state == JobState::Dead {
                    job.attempts = 0;
                    job.error = None;
                }
                let enqueued = job.enqueued;
                if let Some(history) = self.histories.get_mut(&enqueued) {
                    history.was_retried = true;
                }
                self.wait(name, 0);
            }
        }
    }

    // ---- transitions

    fn release(&mut self, name: &JobName, ending: ClaimEnding, delay: u64, at: Revision) {
        self.end_claim(name, ending, at);
        self.wait(name, delay);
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
        job.error = Some(reason);

        let max = u64::from(policy.max_backoff);
        let first = u64::from(policy.first_backoff).min(max);
        let backoff = (1..job.attempts).fold(first, |backoff, _| (2 * backoff).min(max));
        let jitter = if is_permanent || job.attempts >= policy.max_attempts {
            self.enter(name, JobState::Dead, 0);
            0
        } else {
            self.wait(name, backoff);
            backoff / 2
        };

        let is_reason_partial = !matches!(ending, ClaimEnding::Failed | ClaimEnding::ValueLost);
        self.changed.insert(name.clone(), OpenChoices { jitter, is_reason_partial });
    }

    fn end_claim(
        &mut self,
        name: &JobName,
        ending: ClaimEnding,
        at: Revision,
    ) -> Option<ReferenceClaim> {
        let job = self.edit(name);
        let claim = job.claim.take()?;
        let enqueued = job.enqueued;
        if let Some(last) =
            self.histories.get_mut(&enqueued).and_then(|history| history.claims.last_mut())
        {
            last.end = Some((ending, at));
        }
        Some(claim)
    }

    fn wait(&mut self, name: &JobName, delay: u64) {
        self.enter(name, if delay == 0 { JobState::Ready } else { JobState::Delayed }, delay);
    }

    /// Moves a job to a state that lasts for `span` milliseconds, or without a limit if that is 0.
    fn enter(&mut self, name: &JobName, state: JobState, span: u64) -> &mut ReferenceJob {
        let now = self.now;
        let job = self.edit(name);
        job.state = state;
        job.since = now;
        job.until = (span > 0).then_some(now + span);
        job
    }

    fn remove(&mut self, name: &JobName) {
        self.edit(name);
        self.jobs.remove(name);
    }

    /// Returns a job, and marks it for the next comparison.
    fn edit(&mut self, name: &JobName) -> &mut ReferenceJob {
        self.changed.entry(name.clone()).or_default();
        self.jobs.get_mut(name).expect("the caller has found the job")
    }

    // ---- the comparison

    /// Compares the model with `stored`, for each job that either side has changed in one revision.
    /// `written` contains the jobs that the state machine has changed.
    pub fn compare(&mut self, stored: &StoredJobs, written: BTreeSet<JobName>) -> CheckOutcome {
        for name in written {
            self.changed.entry(name).or_default();
        }
        for (name, choices) in std::mem::take(&mut self.changed) {
            let actual = stored.get(&name)?;
            let mut expected = self.jobs.get_mut(&name);
            if let (Some(actual), Some(expected)) = (&actual, &mut expected) {
                choices.adopt(actual, expected);
            }
            if actual.as_ref() != expected.as_deref() {
                return Err(format!(
                    "job invariant 1: {name:?} is {actual:?}, expected {expected:?}"
                ));
            }
        }
        Ok(())
    }

    // ---- getters

    /// Returns whether a tick of `term` or a later term has advanced the clock.
    pub fn has_ticked_in(&self, term: Term) -> bool {
        self.last_tick_term >= term
    }

    /// Returns whether a claim with this token holds a job.
    pub fn is_claimed(&self, token: Revision) -> bool {
        !self.find_claims(|_, claim| claim.token == token).is_empty()
    }

    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the jobs of a queue in the order of their ids.
    pub fn of_queue(&self, queue: &[u8]) -> impl Iterator<Item = (&JobName, &ReferenceJob)> {
        self.jobs.iter().filter(move |(name, _)| name.queue == queue)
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
        let all = self.jobs.iter();
        let found = all.filter(|(name, job)| job.claim.is_some_and(|claim| matches(name, &claim)));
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
        if let (Some(reason), Some(part)) = (&actual.error, &expected.error)
            && self.is_reason_partial
            && reason.windows(part.len()).any(|window| window == part)
        {
            expected.error.clone_from(&actual.error);
        }
    }
}

pub fn is_enqueue(command: &JobCommand) -> bool {
    matches!(command.change, JobChange::Enqueue(_))
}
