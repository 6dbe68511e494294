//! The acks and the claims of a batch (`JOB-24`), and the standing claims of format 1.

use bytes::Bytes;

use super::{ClaimHistory, JobName, ReferenceClaim, ReferenceJob, ReferenceJobs};
use crate::coverage::RarePath;
use quorate::internals::{ClaimCommand, ClaimRef, ClaimedJob, JobAck, JobChange};
use quorate::queue::JobState;
use quorate::{LeaseId, Revision};

const MAX_BATCH_BYTES: usize = 1 << 20;
pub(super) const MAX_STANDING_BYTES: usize = 128 << 10;

/// A job that a claim must return.
#[derive(Debug)]
pub struct ExpectedClaim {
    pub name: JobName,
    pub job: ReferenceJob,
}

impl ReferenceJobs {
    pub fn spend_tag(&mut self, lease: LeaseId, tag: u64) {
        let spent = self.spent_tags.entry(lease).or_default();
        *spent = tag.max(*spent);
    }

    /// Acknowledges a job of a batch. Returns whether its claim was valid.
    pub fn ack(&mut self, command: &ClaimCommand, ack: &JobAck, at: Revision) -> bool {
        let claim = ClaimRef { id: ack.id.clone(), token: ack.token, lease: command.lease };
        let Some(name) = self.held(&command.queue, &claim) else { return false };
        self.change_claim(&name, &JobChange::Ack { claim, result: Bytes::new() }, at);
        true
    }

    /// Claims the first ready job, if `command` may take it after the `earlier` ones.
    pub fn claim(
        &mut self,
        command: &ClaimCommand,
        earlier: &[ExpectedClaim],
        token: Revision,
    ) -> Option<ExpectedClaim> {
        let worker = (command.queue.clone(), command.lease);
        let name = self.next_job_of(command)?;
        if command.offer.is_some() && !self.has_free_slot(&worker) {
            return None;
        }
        let next = ExpectedClaim { job: self.jobs[&name].clone(), name };
        let bytes: usize = earlier.iter().chain([&next]).map(ExpectedClaim::bytes).sum();
        let is_last = next.job.attempts + 1 >= command.policy.max_attempts;
        if command.is_standing && (bytes > MAX_STANDING_BYTES || is_last) {
            return None;
        }
        if !earlier.is_empty() {
            if bytes > MAX_BATCH_BYTES || command.max_bytes.is_some_and(|max| bytes > max) {
                return None;
            }
            self.rare_paths.insert(RarePath::JobsBatched);
        }
        if !command.acks.is_empty() {
            self.rare_paths.insert(RarePath::AckBatched);
        }
        Some(self.begin_claim(command, next.name, token))
    }

    pub(super) fn begin_claim(
        &mut self,
        command: &ClaimCommand,
        name: JobName,
        token: Revision,
    ) -> ExpectedClaim {
        let ClaimCommand { lease, tag, time_limit, policy, .. } = *command;
        let ReferenceJob { attempts, priority, since: ready_since, .. } = self.jobs[&name];
        self.reserved.remove(&name.queue);
        if let Some(history) = self.history(&name) {
            history.claims.push(ClaimHistory { token, lease, attempts, priority, end: None });
        }
        let job = self.enter(&name, JobState::Claimed, time_limit);
        job.claim = Some(ReferenceClaim { token, lease, tag, policy, ready_since });
        ExpectedClaim { job: job.clone(), name }
    }

    /// Returns the first ready job that the consumer of `command` may take.
    pub fn next_job_of(&self, command: &ClaimCommand) -> Option<JobName> {
        if command.offer.is_some() {
            return self.next_job(&(command.queue.clone(), command.lease), true);
        }
        let ready = self.claimable(&command.queue);
        let first = ready.min_by_key(|(_, job)| (job.priority, job.positions.in_queue));
        first.map(|(name, _)| name.clone())
    }

    /// Returns whether `command` is a standing claim that must not run.
    pub fn is_spent(&self, command: &ClaimCommand) -> bool {
        command.is_standing
            && command.tag <= self.spent_tags.get(&command.lease).copied().unwrap_or(0)
    }

    /// Returns the ready jobs of a queue, unless it is paused.
    pub fn claimable(&self, queue: &[u8]) -> impl Iterator<Item = (&JobName, &ReferenceJob)> {
        let is_paused = self.is_paused(queue);
        self.of_queue(queue).filter(move |(_, job)| job.state == JobState::Ready && !is_paused)
    }
}

impl ExpectedClaim {
    pub fn matches(&self, actual: &ClaimedJob) -> bool {
        let Self { name, job } = self;
        job.claim.is_some_and(|claim| claim.token == actual.token)
            && JobName::of_key(actual.value.key()).as_ref() == Some(name)
            && Some(actual.value.value_bytes()) == job.value
            && actual.metadata_bytes == job.metadata_bytes
            && actual.ordering_key == job.ordering_key
            && actual.priority == job.priority
            && actual.attempts == job.attempts
    }

    fn bytes(&self) -> usize {
        self.name.key("value").len() + self.job.value.as_ref().map_or(0, Bytes::len)
    }
}
