//! The command of a consumer: "acknowledge these jobs, and claim up to that many".
//!
//! Each ack and each claim has its own revision, as if it were a write of its own. So every claim
//! has its own token, and an ack whose claim was lost affects no other.
//!
//! The command of a worker also offers its slots, and then follows the rule of `workers.rs`.
//!
//! # Standing claims
//!
//! Format 1 has *standing* claims, which a member of the first release proposes for an idle worker.
//! Such a claim occupies no slot in the dedup window of a client. Instead, its lease records the
//! highest tag that is *spent*: that of a standing claim that has run, or of an
//! [`Unclaim`](JobChange::Unclaim). A standing claim with a spent tag is rejected.

use std::time::Duration;

use bytes::Bytes;

use super::record::{JobKey, JobPart, JobRecord, JobState, KeyBuffer, RetryPolicy};
use super::{
    ClaimRef, JobChange, JobCommand, MAX_ID_BYTES, SlotOffer, check_directory, check_len,
    check_span,
};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::base::time::whole_millis;
use crate::error::{Error, Result};
use crate::mvcc::{KeyValue, MvccView};
use crate::state_machine::unfinished::LOOKUP_COST;
use crate::state_machine::{Rejection, Restriction, StateMachine};

/// The maximum number of jobs that one command acknowledges, and that it claims.
pub const MAX_BATCH_JOBS: usize = 256;

/// The maximum size of the keys and values that one command claims. Its first job may exceed it.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

/// The same limit for a hand-over or a standing claim, without the exception. The worker may have
/// stopped reading.
pub(super) const MAX_STANDING_BYTES: usize = 128 << 10;

/// The maximum number of keys that the release of one job changes.
const RELEASE_CHANGES: usize = 4;

/// A request that acknowledges jobs, and then claims the first ready jobs of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimCommand {
    pub queue: Bytes,
    /// Never 0.
    pub lease: LeaseId,
    /// Distinguishes this request from others with the same lease. Later requests have higher tags.
    pub tag: u64,
    /// In milliseconds, or 0 for no limit.
    pub time_limit: u64,
    pub policy: RetryPolicy,
    /// The jobs that are done. They were claimed with `lease`.
    pub acks: Vec<JobAck>,
    pub max_jobs: usize,
    /// Lowers [`MAX_BATCH_BYTES`] for this command. A standing claim has its own limit instead.
    pub max_bytes: Option<usize>,
    /// See the module documentation.
    pub is_standing: bool,
    /// `Some` for the command of a worker, from format 2 on.
    pub offer: Option<SlotOffer>,
}

/// Names a claim whose job is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobAck {
    pub id: Bytes,
    pub token: Revision,
}

/// The response to a [`ClaimCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimResponse {
    /// For each ack that has run, whether its claim still existed. If the entry has reached its
    /// limit of changes, the last acks have not run, and are missing here.
    pub acks: Vec<bool>,
    pub jobs: Vec<ClaimedJob>,
    /// The number of jobs that can still be claimed. It is 0 if the worker may take none.
    pub ready: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimedJob {
    /// The revision of the claim.
    pub token: Revision,
    /// The job's value, under a key that ends with the job's id.
    pub value: KeyValue,
    /// See [`NewJob::value`](super::NewJob::value).
    pub metadata_bytes: u16,
    pub ordering_key: Option<Bytes>,
    pub priority: i16,
    /// The number of failed attempts before this one.
    pub attempts: u16,
}

impl_encode!(struct JobAck { id, token });
impl_encode!(struct ClaimResponse { acks, jobs, ready });
impl_encode!(struct ClaimedJob { token, value, metadata_bytes, ordering_key, priority, attempts });

/// The last field is a flag in format 1. Its third value says that an offer follows.
impl Encode for ClaimCommand {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.queue.encode_to(out);
        ((self.lease, self.tag), (self.time_limit, self.policy)).encode_to(out);
        self.acks.encode_to(out);
        (self.max_jobs, self.max_bytes).encode_to(out);
        out.put_byte(if self.offer.is_some() { 2 } else { self.is_standing.into() });
        if let Some(offer) = &self.offer {
            offer.encode_to(out);
        }
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        let what = "claim";
        let (queue, (lease, tag)) = Encode::decode_from(reader, what)?;
        let ((time_limit, policy), acks) = Encode::decode_from(reader, what)?;
        let (max_jobs, max_bytes) = Encode::decode_from(reader, what)?;
        let (is_standing, offer) = match reader.u8(what)? {
            flag @ (0 | 1) => (flag == 1, None),
            2 => (false, Some(Encode::decode_from(reader, what)?)),
            _ => return Err(Malformed { what }),
        };
        Ok(Self {
            queue,
            lease,
            tag,
            time_limit,
            policy,
            acks,
            max_jobs,
            max_bytes,
            is_standing,
            offer,
        })
    }
}

/// Returns how many jobs one command may claim, so that one entry can release all of them.
pub(super) fn max_claimed_jobs(max_changes: usize) -> usize {
    (max_changes / RELEASE_CHANGES).clamp(1, MAX_BATCH_JOBS)
}

impl StateMachine {
    /// Runs a command that `member` has proposed.
    pub(in crate::state_machine) fn run_claim(
        &mut self,
        member: NodeId,
        command: &ClaimCommand,
        restriction: &Restriction,
    ) -> Result<ClaimResponse, Rejection> {
        let ClaimCommand { ref queue, lease, tag, .. } = *command;
        let leases = &mut self.state.leases;
        leases.check_attachable(&JobPart::State(JobState::Claimed).prefix(queue), lease)?;
        if command.offer.is_some() {
            leases.check_attachable(queue, lease)?;
        }
        if command.is_standing {
            if leases.is_claim_spent(lease, tag) {
                return Err(Rejection::ClaimSpent);
            }
            leases.spend_claim(lease, tag);
        }

        let max_changes = self.limits.max_changes;
        let max_written = self.mvcc.written() + max_changes;
        let mut acks = Vec::with_capacity(command.acks.len());
        while self.mvcc.written() < max_written
            && let Some(JobAck { id, token }) = command.acks.get(acks.len())
        {
            let job = JobKey { queue, id };
            acks.push(self.change_jobs(0, |step| step.ack_if_held(job, *token, lease)));
            self.examined += LOOKUP_COST;
        }

        if let Some(offer) = &command.offer {
            if let Some(after) = offer.returns_after {
                self.take_back(command, after, max_written);
            }
            self.store_offer(member, command, offer, restriction, acks.contains(&true));
        }

        let max_jobs = command.max_jobs.min(max_claimed_jobs(max_changes));
        let mut jobs = Vec::with_capacity(max_jobs.min(self.jobs.claimable_count(queue)));
        let mut bytes = 0;
        while jobs.len() < max_jobs
            && self.mvcc.written() < max_written
            && (command.offer.is_none()
                || self.jobs.worker(queue, lease).is_some_and(|worker| worker.has_free_slot()))
            && let Some(id) = self.next_job_of(command).map(KeyBuffer::from)
            && let Some(job) = self.change_jobs(0, |step| step.claim(command, &id, bytes))
        {
            bytes += batch_bytes(&job.value);
            jobs.push(job);
        }
        let ready = self.next_job_of(command).map_or(0, |_| self.jobs.claimable_count(queue));
        Ok(ClaimResponse { acks, jobs, ready })
    }

    /// Returns the id of the first ready job that the consumer of `command` may take.
    fn next_job_of(&self, command: &ClaimCommand) -> Option<&[u8]> {
        let ClaimCommand { ref queue, lease, .. } = *command;
        if command.offer.is_none() {
            return self.jobs.first_claimable(queue);
        }
        let worker = self.jobs.worker(queue, lease)?;
        self.next_job_for(self.leases().clock().now, queue, worker)
    }
}

pub(super) fn batch_bytes(value: &KeyValue) -> usize {
    value.key().len() + value.value_len()
}

impl ClaimCommand {
    /// Returns the command that withdraws the slots of a worker. A live worker offers them again.
    pub fn withdrawal(queue: Bytes, lease: LeaseId) -> Self {
        Self { queue, lease, offer: Some(SlotOffer::default()), ..Self::default() }
    }

    pub fn check(&self) -> Result<()> {
        if self.lease == LeaseId::new(0) {
            return Err(Error::invalid("a claim needs a lease"));
        }
        let jobs = self.acks.len().max(self.max_jobs);
        if jobs > MAX_BATCH_JOBS {
            let text = format!("too many jobs in one claim: {jobs} (limit {MAX_BATCH_JOBS})");
            return Err(Error::invalid(text));
        }
        if self.is_standing && (self.max_jobs == 0 || !self.acks.is_empty()) {
            return Err(Error::invalid("a standing claim needs room for a job, and has no acks"));
        }
        for ack in &self.acks {
            check_len("id of a job", &ack.id, MAX_ID_BYTES)?;
        }
        check_directory(&self.queue)?;
        check_span("time limit", self.time_limit)
    }

    pub(in crate::state_machine) fn format(&self) -> Format {
        if self.offer.is_some() { Format::SECOND } else { Format::FIRST }
    }

    /// Returns whether `value` fits into the response, after `claimed_bytes` of other jobs.
    pub(super) fn has_room_for(&self, value: &KeyValue, claimed_bytes: usize) -> bool {
        let bytes = claimed_bytes + batch_bytes(value);
        if self.is_standing {
            bytes <= MAX_STANDING_BYTES
        } else {
            let max_bytes = self.max_bytes.unwrap_or(usize::MAX).min(MAX_BATCH_BYTES);
            bytes <= max_bytes || claimed_bytes == 0
        }
    }

    /// Returns whether the command may begin the next attempt of the job with the record `ready`.
    ///
    /// The worker of a standing claim may have died unnoticed. That must not make a job dead
    /// without its last attempt.
    pub(super) fn may_attempt(&self, ready: &KeyValue) -> bool {
        !self.is_standing || !self.policy.is_last_attempt(JobRecord::of(ready).attempts)
    }

    /// Returns the command that releases the jobs of this one.
    pub fn unclaim(&self) -> JobCommand {
        let change = JobChange::Unclaim { lease: self.lease, tag: self.tag };
        JobCommand { queue: self.queue.clone(), change }
    }
}

impl ClaimResponse {
    /// Returns the size of the jobs, as [`ClaimCommand::max_bytes`] counts it.
    pub fn job_bytes(&self) -> usize {
        self.jobs.iter().map(|job| batch_bytes(&job.value)).sum()
    }

    /// Returns whether the response has neither acks nor jobs.
    pub fn is_empty(&self) -> bool {
        self.acks.is_empty() && self.jobs.is_empty()
    }
}

impl ClaimedJob {
    pub(super) fn new(token: Revision, value: KeyValue, record: &JobRecord) -> Self {
        Self {
            token,
            value,
            metadata_bytes: record.options.metadata_bytes,
            ordering_key: record.ordering_key().map(|key| Bytes::copy_from_slice(key)),
            priority: record.order.priority,
            attempts: record.attempts,
        }
    }

    /// Returns the command with which a member fails a job that it cannot pass to its consumer.
    pub fn failure(&self, reason: Bytes, view: &MvccView<'_>) -> Option<JobCommand> {
        self.end_claim(view, |claim, _| JobChange::Fail { claim, reason, is_permanent: false })
    }

    /// Like [`failure`](Self::failure), without an attempt.
    ///
    /// The job waits for as long as after a failure, but at least for `min_delay`.
    pub fn postponement(&self, min_delay: Duration, view: &MvccView<'_>) -> Option<JobCommand> {
        self.end_claim(view, |claim, record| {
            let failed = JobRecord { attempts: record.attempts.saturating_add(1), ..record };
            let backoff = failed.claim.unwrap_or_default().policy.backoff(&failed);
            let min_delay = whole_millis(min_delay);
            JobChange::Release { claim, delay: backoff.max(min_delay) }
        })
    }

    /// Returns whether the claim of this job exists, and has a time limit.
    pub fn has_time_limit(&self, view: &MvccView<'_>) -> bool {
        self.stored_claim(view).is_some_and(|(_, stored)| JobRecord::of(&stored).until != 0)
    }

    fn stored_claim(&self, view: &MvccView<'_>) -> Option<(JobKey<'_>, KeyValue)> {
        let (job, _) = JobKey::parse(self.value.key())?;
        Some((job, view.get(&job.of(JobPart::State(JobState::Claimed)))?))
    }

    fn end_claim(
        &self,
        view: &MvccView<'_>,
        change: impl FnOnce(ClaimRef, JobRecord) -> JobChange,
    ) -> Option<JobCommand> {
        let (job, stored) = self.stored_claim(view)?;
        let id = Bytes::copy_from_slice(job.id);
        let claim = ClaimRef { id, token: self.token, lease: stored.lease_or_zero() };
        let change = change(claim, JobRecord::of(&stored));
        Some(JobCommand { queue: Bytes::copy_from_slice(job.queue), change })
    }
}
