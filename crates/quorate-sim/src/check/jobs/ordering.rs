//! Checks what ordering keys promise: invariants 8 to 10.
//!
//! This checker does not use the reference model. It follows only the commands, their responses and
//! the stored jobs, so it also finds a rule that the model and the state machine both get wrong.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::keys::{JobName, QueueChanges, StoredJobs};
use super::model::ExpectedClaim;
use super::model::new_job_name;
use crate::checker::CheckOutcome;
use quorate::Revision;
use quorate::internals::{JobChange, JobCommand, JobResponse};
use quorate::queue::JobState;

/// The history of each ordering key, by the directory of its queue and the key.
#[derive(Debug, Default)]
pub struct OrderingChecker(BTreeMap<(Bytes, Bytes), OrderingKeyHistory>);

impl OrderingChecker {
    /// Records a command that has run. `before` contains the jobs before its revision.
    pub fn record(
        &mut self,
        command: &JobCommand,
        response: &JobResponse,
        written: &QueueChanges,
        before: &StoredJobs,
    ) -> CheckOutcome {
        let queue = &command.queue;
        match &command.change {
            _ if !response.has_changed() => {}
            JobChange::Enqueue(new) => {
                let Some(terms) = &new.ordering else { return Ok(()) };
                let name = new_job_name(queue, new, (response.revision, response.position));
                let job =
                    OrderedJob { name, value: new.value.clone(), may_be_skipped: terms.coalesces };
                self.history(queue, &terms.key).enqueue(job);
            }
            JobChange::Retry { id } => {
                let name = JobName::new(queue, id);
                if let Some(dead) = before.get(&name)?.filter(|job| job.state == JobState::Dead)
                    && let (Some(key), Some(value)) = (dead.ordering_key, dead.value)
                {
                    self.history(queue, &key).revive(name, value, dead.coalesces);
                }
            }
            JobChange::Cancel { id } => self.cancel(&JobName::new(queue, id), before)?,
            JobChange::Clear => {
                written.jobs.iter().try_for_each(|name| self.cancel(name, before))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn cancel(&mut self, name: &JobName, before: &StoredJobs) -> CheckOutcome {
        if let Some(job) = before.get(name)?
            && job.is_unfinished()
            && let Some(key) = job.ordering_key
        {
            self.history(&name.queue, &key).cancel(name);
        }
        Ok(())
    }

    /// Checks a claim. `before` contains the jobs before its revision.
    pub fn check_claim(&mut self, claimed: &ExpectedClaim, before: &StoredJobs) -> CheckOutcome {
        let ExpectedClaim { name, job } = claimed;
        let (Some(key), Some(claim)) = (&job.ordering_key, job.claim) else { return Ok(()) };
        let history = self.history(&name.queue, key);
        let value = job.value.clone().unwrap_or_default();
        let claim = OrderedClaim { name: name.clone(), value, token: claim.token };
        history.check_claim(claim, |last| before.token(&last.name) == Some(last.token))
    }

    /// Checks that the last value of each key is the last one claimed, or can still become that.
    pub fn check_last_values(&self, stored: &StoredJobs) -> CheckOutcome {
        self.0.values().try_for_each(|history| history.check_last_value(|name| stored.state(name)))
    }

    fn history(&mut self, queue: &Bytes, key: &Bytes) -> &mut OrderingKeyHistory {
        self.0.entry((queue.clone(), key.clone())).or_default()
    }
}

#[derive(Debug, Default)]
pub struct OrderingKeyHistory {
    /// The jobs in the order of their enqueues. A retried dead letter is added again.
    turns: Vec<OrderedJob>,
    /// The number of `turns` up to and including the one that was claimed last.
    reached: usize,
    last_claim: Option<OrderedClaim>,
    /// The last enqueue, unless a call has since asked for another job to run last.
    last_enqueue: Option<OrderedJob>,
}

#[derive(Clone, Debug)]
pub struct OrderedJob {
    pub name: JobName,
    pub value: Bytes,
    /// Whether the job coalesces or was cancelled, so that it may never be claimed.
    pub may_be_skipped: bool,
}

#[derive(Debug)]
pub struct OrderedClaim {
    pub name: JobName,
    pub value: Bytes,
    pub token: Revision,
}

impl OrderingKeyHistory {
    pub fn enqueue(&mut self, job: OrderedJob) {
        self.turns.push(job.clone());
        self.last_enqueue = Some(job);
    }

    fn revive(&mut self, name: JobName, value: Bytes, coalesces: bool) {
        self.turns.push(OrderedJob { name, value, may_be_skipped: coalesces });
        if !coalesces {
            self.last_enqueue = None;
        }
    }

    fn cancel(&mut self, name: &JobName) {
        if let Some(job) = self.turns.iter_mut().rfind(|job| job.name == *name) {
            job.may_be_skipped = true;
        }
        self.last_enqueue.take_if(|job| job.name == *name);
    }

    pub fn check_claim(
        &mut self,
        claim: OrderedClaim,
        is_valid: impl Fn(&OrderedClaim) -> bool,
    ) -> CheckOutcome {
        if let Some(last) = &self.last_claim
            && (last.token >= claim.token || is_valid(last))
        {
            return Err(format!("job invariant 8: {claim:?} overlaps with {last:?}"));
        }

        // A job with which the cluster has begun has no turn, and comes before all others.
        let position = self.turns.iter().rposition(|job| job.name == claim.name);
        let reached = position.map_or(0, |position| position + 1);
        if reached < self.reached {
            return Err(format!("job invariant 9: {claim:?} follows {:?}", self.last_claim));
        }
        let mut skipped = self.turns.iter().take(position.unwrap_or(0)).skip(self.reached);
        if let Some(earlier) = skipped.find(|job| !job.may_be_skipped) {
            return Err(format!("job invariant 9: {claim:?} overtakes {earlier:?}"));
        }
        self.reached = reached;
        self.last_claim = Some(claim);
        Ok(())
    }

    pub fn check_last_value(
        &self,
        state_of: impl Fn(&JobName) -> Option<JobState>,
    ) -> CheckOutcome {
        use JobState::{Blocked, Delayed, Ready};
        let Some(last) = &self.last_enqueue else { return Ok(()) };
        if self.last_claim.as_ref().is_some_and(|claim| claim.value == last.value)
            || matches!(state_of(&last.name), Some(Blocked | Delayed | Ready))
        {
            return Ok(());
        }
        Err(format!(
            "job invariant 10: {last:?} is the last job, but {:?} ran last",
            self.last_claim
        ))
    }
}
