//! Records what producers and consumers request and observe, and compares it with the reference
//! model.
//!
//! Each job has a unique value. All times are on the simulation's clock, which is read when a call
//! begins.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::keys::{JobName, reserved_prefix};
use super::model::{ClaimEnding, ClaimHistory, JobHistory, ReferenceJobs, ReferenceOutcome};
use crate::check::model::Model;
use crate::checker::CheckOutcome;
use crate::coverage::RarePath;
use quorate::internals::JobEnding;
use quorate::queue::Outcome;
use quorate::{ErrorKind, LeaseId, Revision};

/// The keys to which a consumer writes its fencing token, relative to the queue's scope. The
/// consumer writes `RESULT_KEY` together with its ack, and `PROGRESS_KEY` through its fenced
/// handle.
pub const RESULT_KEY: &str = "result";
pub const PROGRESS_KEY: &str = "progress";

/// The prefix that marks a job's value as one that consumers cannot decode.
pub const UNDECODABLE: &str = "garbage";

/// The calls of all producers and consumers.
#[derive(Debug, Default)]
pub struct JobCalls {
    /// The enqueue calls, indexed by the job's unique value.
    enqueues: BTreeMap<Bytes, EnqueueCall>,
    /// The claims that consumers have received, by their tokens.
    deliveries: BTreeMap<Revision, ConsumerCalls>,
}

#[derive(Debug)]
struct EnqueueCall {
    queue: Bytes,
    not_before: Duration,
    labels: JobLabels,
    outcome: EnqueueOutcome,
}

/// What a consumer must receive as the producer has sent it, apart from the value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobLabels {
    pub ordering_key: Option<Bytes>,
    pub metadata: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub enum EnqueueOutcome {
    Unknown,
    /// The request was refused, or was a duplicate.
    NotAdded,
    /// The job was added at a revision, with this id if the producer knows it.
    Added(Revision, Option<String>),
}

/// A job as a consumer has received it.
#[derive(Debug)]
pub struct DeliveredJob {
    pub name: JobName,
    pub value: Bytes,
    pub labels: JobLabels,
    pub priority: i16,
    pub attempt: u32,
    pub token: Revision,
}

/// What a consumer has done with a claim.
#[derive(Debug, Default)]
struct ConsumerCalls {
    /// The ways in which the consumer has asked to end the claim. Each comes with the earliest time
    /// at which the job may then be delivered again.
    requested: Vec<(ClaimEnding, Duration)>,
    /// Whether the consumer has left the ack to its worker, which writes no result.
    has_no_result: bool,
    /// Whether the consumer's ack has failed without an effect.
    is_ack_refused: bool,
}

impl JobCalls {
    pub fn begin_enqueue(
        &mut self,
        queue: &Bytes,
        value: Bytes,
        labels: JobLabels,
        not_before: Duration,
    ) {
        let queue = queue.clone();
        let outcome = EnqueueOutcome::Unknown;
        self.enqueues.insert(value, EnqueueCall { queue, not_before, labels, outcome });
    }

    pub fn end_enqueue(&mut self, value: &Bytes, outcome: EnqueueOutcome) {
        self.enqueues.get_mut(value).expect("the call has begun").outcome = outcome;
    }

    /// Checks a job that a consumer has received at the time `now`.
    ///
    /// Returns the lease of the claim, and the revision of the job's first claim.
    pub fn check_delivered(
        &mut self,
        jobs: &ReferenceJobs,
        job: &DeliveredJob,
        now: Duration,
    ) -> Result<(LeaseId, Revision), String> {
        let found = find_claim(jobs, job.token).filter(|(history, claim)| {
            history.name == job.name
                && history.value == job.value
                && claim.priority == job.priority
                && u32::from(claim.attempts) + 1 == job.attempt
        });
        let (Some((history, claim)), Some(enqueue)) = (found, self.enqueues.get(&job.value)) else {
            return Err(format!("job invariant 3: {job:?} was delivered, but not claimed"));
        };
        if job.labels != enqueue.labels {
            return Err(format!("job invariant 3: {job:?} was delivered for {enqueue:?}"));
        }
        if self.deliveries.insert(job.token, ConsumerCalls::default()).is_some() {
            return Err(format!("job invariant 4: {job:?} was delivered twice"));
        }

        let earlier = history.claims.iter().filter(|claim| claim.token < job.token);
        let waits = earlier.filter_map(|claim| self.requested(claim)).chain([enqueue.not_before]);
        if let Some(due) = waits.max().filter(|due| now < *due && !history.may_run_early) {
            return Err(format!("job invariant 5: {job:?} was delivered {:?} early", due - now));
        }
        Ok((claim.lease, history.claims[0].token))
    }

    /// Records that a consumer is about to request `ending` for the claim with `token`. The job
    /// must then not be delivered again before `not_before`.
    pub fn begin_end(&mut self, token: Revision, ending: ClaimEnding, not_before: Duration) {
        self.deliveries.entry(token).or_default().requested.push((ending, not_before));
    }

    /// Records that the consumer's handler has returned without acking the job, so the worker acks
    /// it.
    pub fn leave_ack_to_worker(&mut self, token: Revision) {
        self.begin_end(token, ClaimEnding::Acked, Duration::ZERO);
        self.deliveries.entry(token).or_default().has_no_result = true;
    }

    /// Records that an ack has had no effect, and never will.
    pub fn record_refused_ack(&mut self, token: Revision) {
        self.deliveries.entry(token).or_default().is_ack_refused = true;
    }

    /// Checks that a successful call has ended its claim.
    pub fn check_ended(jobs: &ReferenceJobs, token: Revision, ending: ClaimEnding) -> CheckOutcome {
        match find_claim(jobs, token) {
            Some((_, claim)) if claim.ending() == Some(ending) => Ok(()),
            found => Err(format!("job invariant 4: a call reports {ending:?} for {found:?}")),
        }
    }

    /// Checks all calls at the end of the run. Returns the rare paths that the claims have taken.
    pub fn check_end(&self, jobs: &ReferenceJobs, model: &Model) -> Result<Vec<RarePath>, String> {
        let mut paths = Vec::from_iter(jobs.rare_paths());
        for (value, call) in &self.enqueues {
            let found: Vec<_> =
                jobs.histories().filter(|(_, history)| history.value == value).collect();
            let is_correct = match (&call.outcome, &found[..]) {
                (EnqueueOutcome::Unknown | EnqueueOutcome::NotAdded, []) => continue,
                (EnqueueOutcome::Unknown, [_]) => true,
                (EnqueueOutcome::Added(revision, id), [((at, _), history)]) => {
                    at == revision && id.as_ref().is_none_or(|id| history.name.id == id)
                }
                _ => false,
            };
            if !is_correct || found[0].1.name.queue != call.queue {
                return Err(format!("job invariant 3: {value:?} has {call:?}, but is {found:?}"));
            }

            let history = found[0].1;
            for claim in &history.claims {
                self.check_claim(model, history, claim)?;
                paths.extend(self.rare_path(history, claim));
            }
            if history.claims.len() > 1 {
                paths.push(RarePath::ClaimedAgain);
            }
        }
        Ok(paths)
    }

    /// Checks that no member has reported a job's value as lost. The check is valid only if all
    /// disks were intact.
    pub fn check_no_value_lost(jobs: &ReferenceJobs) -> CheckOutcome {
        let is_lost = |claim: &ClaimHistory| claim.ending() == Some(ClaimEnding::ValueLost);
        match jobs.histories().find(|(_, job)| job.claims.iter().any(is_lost)) {
            Some((_, job)) => Err(format!("job invariant 6: the value of {job:?} counts as lost")),
            None => Ok(()),
        }
    }

    /// Checks the ending of a claim, and the writes of its consumer.
    fn check_claim(&self, model: &Model, job: &JobHistory, claim: &ClaimHistory) -> CheckOutcome {
        let calls = self.deliveries.get(&claim.token);
        let ending = claim.ending();
        let was_requested = self.requested(claim).is_some();
        if ending == Some(ClaimEnding::Failed) && !was_requested && !is_undecodable(job) {
            return Err(format!("job invariant 6: {claim:?} of {job:?} has cost an attempt"));
        }
        let is_acked = ending == Some(ClaimEnding::Acked);
        if is_acked && (!was_requested || calls.is_some_and(|calls| calls.is_ack_refused)) {
            return Err(format!("job invariant 3: {claim:?} of {job:?} has {calls:?}"));
        }

        let has_result = is_acked && calls.is_some_and(|calls| !calls.has_no_result);
        let expected = match claim.end {
            Some((_, acked_at)) if has_result => vec![acked_at],
            _ => Vec::new(),
        };
        let results = writes(model, job, RESULT_KEY, claim.token);
        let progress = writes(model, job, PROGRESS_KEY, claim.token);
        let is_late = |at: &Revision| claim.end.is_some_and(|(_, end)| *at >= end);
        if results != expected || progress.iter().any(is_late) {
            return Err(format!(
                "job invariant 4: {claim:?} of {job:?} has written results at {results:?} and \
                 progress at {progress:?}"
            ));
        }
        Ok(())
    }

    /// Returns the earliest time at which the job may be delivered again after `claim`. Returns
    /// `None` unless the claim ended in a way that its consumer requested.
    fn requested(&self, claim: &ClaimHistory) -> Option<Duration> {
        let mut requested = self.deliveries.get(&claim.token)?.requested.iter();
        requested.find(|(ending, _)| Some(*ending) == claim.ending()).map(|(_, due)| *due)
    }

    fn rare_path(&self, job: &JobHistory, claim: &ClaimHistory) -> Option<RarePath> {
        let is_delivered = self.deliveries.contains_key(&claim.token);
        Some(match claim.ending()? {
            ClaimEnding::Released if !is_delivered => RarePath::ClaimUndelivered,
            ClaimEnding::Failed if is_undecodable(job) => RarePath::JobUndecodable,
            ClaimEnding::Cancelled => RarePath::ClaimCancelled,
            ClaimEnding::TimedOut => RarePath::ClaimTimedOut,
            ClaimEnding::Expired => RarePath::ClaimExpired,
            _ => return None,
        })
    }
}

/// A call that reads or waits for the outcome of an enqueue.
#[derive(Debug)]
pub struct OutcomeRead {
    receipt: JobName,
    /// The index of the version that was current when the call began.
    first_version: usize,
}

impl OutcomeRead {
    /// Begins a call for the job that had this name at revision `at`.
    pub fn begin(jobs: &ReferenceJobs, name: &JobName, at: Revision) -> Result<Self, String> {
        let named = jobs.histories().filter(|(_, job)| job.name == *name);
        let enqueued =
            named.map(|((revision, _), _)| revision).filter(|revision| *revision <= at).max();
        let enqueued = enqueued.ok_or_else(|| format!("job invariant 3: {name:?} is unknown"))?;
        let receipt = name.receipt(enqueued);
        Ok(Self { first_version: jobs.outcome_history(&receipt).len() - 1, receipt })
    }

    /// Checks that the call has returned a version that was current while it ran.
    pub fn check(
        &self,
        jobs: &ReferenceJobs,
        result: &quorate::Result<Option<Outcome>>,
    ) -> CheckOutcome {
        let versions = &jobs.outcome_history(&self.receipt)[self.first_version..];
        let is_correct = match result {
            Ok(actual) => versions.iter().flatten().any(|version| version.matches(actual.as_ref())),
            Err(error) => error.kind() != ErrorKind::KeyNotFound || versions.contains(&None),
        };
        if is_correct {
            return Ok(());
        }
        Err(format!("job invariant 3: {self:?} returns {result:?}, expected one of {versions:?}"))
    }
}

impl ReferenceOutcome {
    fn matches(&self, actual: Option<&Outcome>) -> bool {
        match (self.ending, actual) {
            (Some(JobEnding::Done), Some(Outcome::Done { result, .. })) => *result == self.result,
            (Some(JobEnding::Dead), Some(Outcome::Dead { reason, .. })) => {
                *reason == String::from_utf8_lossy(&self.result)
            }
            (Some(JobEnding::Cancelled), Some(Outcome::Cancelled)) | (None, None) => true,
            _ => false,
        }
    }
}

impl ClaimHistory {
    fn ending(&self) -> Option<ClaimEnding> {
        self.end.map(|(ending, _)| ending)
    }
}

fn find_claim(jobs: &ReferenceJobs, token: Revision) -> Option<(&JobHistory, &ClaimHistory)> {
    let mut histories = jobs.histories().map(|(_, history)| history);
    histories.find_map(|job| Some((job, job.claims.iter().find(|claim| claim.token == token)?)))
}

fn is_undecodable(job: &JobHistory) -> bool {
    job.value.starts_with(UNDECODABLE.as_bytes())
}

/// Returns the revisions at which `token` was written to `key` as its value. `key` is relative to
/// the scope (the key prefix) that contains `job`'s queue.
fn writes(model: &Model, job: &JobHistory, key: &str, token: Revision) -> Vec<Revision> {
    let prefix = reserved_prefix(&job.name.queue).expect("the directory of a queue is reserved");
    let scope = prefix.split(|byte| *byte == 0xff).next().unwrap_or_default();
    let key = [scope, key.as_bytes()].concat();
    let token = token.to_string();
    let own = model
        .changes_of(&key)
        .filter(|change| change.kv.as_ref().is_some_and(|kv| kv.value == token));
    own.map(|change| change.at.0).collect()
}
