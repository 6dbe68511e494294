//! The acks and the claims of a batch (`JOB-24`), and standing claims (`JOB-25`, `JOB-32`).

use bytes::Bytes;

use super::{ClaimHistory, JobName, ReferenceClaim, ReferenceJob, ReferenceJobs};
use crate::coverage::RarePath;
use quorate::internals::{ClaimCommand, ClaimRef, ClaimedJob, JobAck, JobChange};
use quorate::queue::JobState;
use quorate::{LeaseId, Revision};

const MAX_BATCH_BYTES: usize = 1 << 20;
const MAX_STANDING_BYTES: usize = 128 << 10;

/// A job that a claim must return.
#[derive(Debug)]
pub struct ExpectedClaim {
    name: JobName,
    job: ReferenceJob,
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
        let ClaimCommand { ref queue, lease, tag, time_limit, policy, .. } = *command;
        let claimable = self.claimable(queue);
        let (name, job) =
            claimable.min_by_key(|(_, job)| (job.priority, job.positions.in_queue))?;
        let mut next = ExpectedClaim { name: name.clone(), job: job.clone() };
        let ReferenceJob { attempts, priority, since: ready_since, .. } = next.job;
        let bytes: usize = earlier.iter().chain([&next]).map(ExpectedClaim::bytes).sum();
        if command.is_standing {
            if bytes > MAX_STANDING_BYTES || attempts + 1 >= policy.max_attempts {
                self.rare_paths.insert(RarePath::StandingClaimDeclined);
                return None;
            }
            self.rare_paths.insert(RarePath::JobHandedOver);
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

        let job = self.enter(&next.name, JobState::Claimed, time_limit);
        job.claim = Some(ReferenceClaim { token, lease, tag, policy, ready_since });
        next.job = job.clone();
        if let Some(history) = self.history(&next.name) {
            history.claims.push(ClaimHistory { token, lease, attempts, priority, end: None });
        }
        Some(next)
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
