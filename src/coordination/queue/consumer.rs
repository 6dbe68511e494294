//! The requests with which calls and workers claim jobs. A request that fails or is dropped
//! releases the jobs that it may have claimed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::batch_limit::BatchLimit;
use super::claim::ClaimOptions;
use super::claim_watch::ClaimWatch;
use super::failure_log::FailureLog;
use super::job::{ClaimOwner, HeldClaim, Job};
use super::{Queue, metadata, millis};
use crate::api::call::{CallContext, faulty_response};
use crate::api::encode::encode_command;
use crate::api::{SessionRef, Store, TrackedWrite, map_missing_lease};
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::Mutex;
use crate::error::{Result, WriteOutcome};
use crate::requests::command::Claimed;
use crate::requests::wait;
use crate::state_machine::Command;
use crate::state_machine::queue::{ClaimCommand, ClaimResponse, ClaimedJob, JobAck, SlotOffer};

/// Claims the jobs of one queue, and attaches each claim to a session's lease.
pub(super) struct Consumer {
    pub(super) context: CallContext,
    session_ref: SessionRef,
    /// The fields that all its commands share.
    template: ClaimCommand,
    batch_limit: Mutex<BatchLimit>,
    /// `None` unless this consumer belongs to a worker.
    worker: Option<Arc<ClaimOwner>>,
}

/// A [`ClaimResponse`] whose claims this process holds.
pub(super) struct ReceivedBatch {
    pub(super) acks: Vec<bool>,
    pub(super) jobs: Vec<ReceivedJob>,
    pub(super) ready: usize,
}

/// [`HandedJobs`](crate::state_machine::queue::HandedJobs) whose claims this process holds.
pub(super) struct ReceivedHandOver {
    pub(super) revision: Revision,
    pub(super) capacity: u16,
    pub(super) jobs: Vec<ReceivedJob>,
    pub(super) has_unread: bool,
}

/// A job that is not decoded yet. Dropping it counts as a failed attempt.
pub(super) struct ReceivedJob {
    pub(super) claim: Arc<HeldClaim>,
    claimed: ClaimedJob,
}

impl Consumer {
    /// Creates a consumer. Checks the options and the access rights at once, so that the caller
    /// receives any error even if no job is ever ready.
    pub(super) fn new(
        context: CallContext,
        directory: Bytes,
        session_ref: SessionRef,
        options: ClaimOptions,
        failure_log: Option<Arc<FailureLog>>,
    ) -> Result<Self> {
        let template = Self::template(&context.store, directory, session_ref.lease(), options)?;
        let batch_limit = Mutex::new(BatchLimit::new(options.time_limit));
        let worker = failure_log.map(|failure_log| {
            let store = &context.store;
            let watch = store.needs_key_monitor().then(|| ClaimWatch::start(store, template.lease));
            Arc::new(ClaimOwner::new(failure_log, watch))
        });
        Ok(Self { context, session_ref, template, batch_limit, worker })
    }

    /// Fails like [`new`](Self::new), for a caller that has no session yet.
    pub(super) fn check(store: &Store, directory: Bytes, options: ClaimOptions) -> Result<()> {
        // A claim needs a lease, but no check depends on its id.
        Self::template(store, directory, LeaseId::new(1), options).map(drop)
    }

    fn template(
        store: &Store,
        directory: Bytes,
        lease: LeaseId,
        options: ClaimOptions,
    ) -> Result<ClaimCommand> {
        let template = ClaimCommand {
            queue: directory,
            lease,
            time_limit: options.time_limit.map_or(0, millis),
            policy: options.policy()?,
            ..ClaimCommand::default()
        };
        template.check()?;
        store.scope().check_command(&Command::Claim(template.clone()))?;
        Ok(template)
    }

    /// Waits until it is this consumer's turn to claim a ready job.
    pub(super) async fn wait_for_job(&self) -> Result<()> {
        let request = wait::Job { queue: self.template.queue.clone(), lease: self.template.lease };
        self.context.store.start(request, Duration::MAX)?.await
    }

    /// Acknowledges `acks`, and claims up to `max_jobs` of the jobs that are ready now.
    pub(super) async fn claim(
        &self,
        acks: Vec<JobAck>,
        max_jobs: usize,
        offer: Option<SlotOffer>,
    ) -> Result<ReceivedBatch> {
        let store = &self.context.store;
        let max_bytes = Some(self.batch_limit.lock().bytes());
        let command = ClaimCommand { acks, max_bytes, offer, ..self.new_command(max_jobs)? };
        // The caller may hang before it has seen the response. A worker's session expires then.
        let _cleanup = store.scope().fence().filter(|_| self.worker.is_none()).map(|outer| {
            let store = store.clone();
            let unclaim = Command::Job(command.unclaim());
            outer.after_loss(async move { store.write_after_pending(unclaim) })
        });
        let tag = command.tag;
        let unclaim = (max_jobs > 0).then(|| Command::Job(command.unclaim()));
        let write = TrackedWrite::new(store, encode_command(store, command), |store, result| {
            if let Some(unclaim) = unclaim {
                release(store, unclaim, result);
            }
        })?;
        let sent_at = store.now();
        let result = write.run(&self.context).await;
        let elapsed = store.now().since(sent_at);
        match &result {
            Ok(Claimed(claimed)) => self.batch_limit.lock().on_batch(claimed.job_bytes(), elapsed),
            Err(_) => self.batch_limit.lock().on_failure(),
        }
        self.receive(result.map_err(map_missing_lease)?, max_jobs).inspect_err(|_| {
            let command = ClaimCommand { tag, ..self.template.clone() };
            store.write_in_background(Command::Job(command.unclaim()));
        })
    }

    /// Waits until this worker has received jobs after a revision, or its slots have changed.
    pub(super) async fn wait_for_hand_over(&self, after: Revision) -> Result<ReceivedHandOver> {
        let ClaimCommand { ref queue, lease, .. } = self.template;
        loop {
            let request = wait::HandOver { queue: queue.clone(), lease, after };
            // `None` means that a copy of the request from an earlier link has replaced this one.
            if let Some(handed) = self.context.store.start(request, Duration::MAX)?.await? {
                return Ok(ReceivedHandOver {
                    revision: handed.revision,
                    capacity: handed.capacity,
                    jobs: self.hold(handed.jobs)?,
                    has_unread: handed.has_unread,
                });
            }
        }
    }

    /// Withdraws the slots, and returns the jobs after a revision. The backend repeats the write.
    pub(super) fn withdraw_in_background(&self, after: Revision) {
        let store = &self.context.store;
        let offer = Some(SlotOffer { returns_after: Some(after), ..SlotOffer::default() });
        let command = ClaimCommand { tag: store.unique_tag(), offer, ..self.template.clone() };
        store.write_in_background(Command::Claim(command));
    }

    /// Returns the number of this worker's jobs whose work has a claim.
    pub(super) fn held_jobs(&self) -> usize {
        self.worker.as_ref().map_or(0, |worker| worker.held())
    }

    /// Returns whether a job reaches this worker within its time limit, even if a link fails.
    pub(super) fn accepts_hand_over(&self) -> bool {
        let time_limit = self.template.time_limit;
        // A response can be lost unnoticed for almost the TTL, and the time limit runs meanwhile.
        time_limit == 0 || time_limit >= millis(self.session_ref.ttl())
    }

    fn new_command(&self, max_jobs: usize) -> Result<ClaimCommand> {
        let store = &self.context.store;
        if max_jobs > 0 {
            store.check_pending_deletions()?;
        }
        Ok(ClaimCommand { tag: store.unique_tag(), max_jobs, ..self.template.clone() })
    }

    fn receive(&self, Claimed(response): Claimed, max_jobs: usize) -> Result<ReceivedBatch> {
        let ClaimResponse { acks, jobs: claimed_jobs, ready } = *response;
        if claimed_jobs.len() > max_jobs {
            return Err(faulty_response("more jobs than the claim has asked for"));
        }
        Ok(ReceivedBatch { acks, jobs: self.hold(claimed_jobs)?, ready })
    }

    /// Takes over the claims in a response. From then on, each `HeldClaim` ends its own claim.
    fn hold(&self, claimed_jobs: Vec<ClaimedJob>) -> Result<Vec<ReceivedJob>> {
        let mut jobs = Vec::with_capacity(claimed_jobs.len());
        for claimed in claimed_jobs {
            let session_ref = self.session_ref.clone();
            let claim =
                HeldClaim::new(&self.context.store, session_ref, &claimed, self.worker.clone())?;
            jobs.push(ReceivedJob { claim: Arc::new(claim), claimed });
        }
        Ok(jobs)
    }
}

impl ReceivedJob {
    /// Decodes the job. If that fails, counts a failed attempt and returns `None`.
    pub(super) fn decode<T: ?Sized>(self, queue: &Queue<T>) -> Option<Job<T>> {
        let Self { claim, claimed } = self;
        let decode = AssertUnwindSafe(|| -> Result<_> {
            let (metadata, value) = metadata::split(claimed.value.value(), claimed.metadata_bytes)?;
            Ok(((queue.decode)(value)?, metadata))
        });
        let reason = match catch_unwind(decode) {
            Ok(Ok((value, metadata))) => {
                return Some(Job::new(value, metadata, claim, &claimed));
            }
            Ok(Err(error)) => error.to_string(),
            // The text of the panic can quote the value.
            Err(_) => "cannot decode the job: the codec has panicked".to_owned(),
        };
        claim.log_failure(&reason);
        claim.fail_in_background(&reason);
        None
    }
}

/// Releases the claim that a write has made, or may still make.
fn release(store: &Store, unclaim: Command, result: Result<Claimed>) {
    match result {
        Ok(Claimed(claimed)) if !claimed.jobs.is_empty() => store.write_in_background(unclaim),
        // The claim may still be applied, so submit the release only after the claim can no longer
        // take effect.
        Err(error) if error.outcome() != WriteOutcome::NotApplied => {
            store.write_after_pending(unclaim);
        }
        Ok(_) | Err(_) => {}
    }
}
