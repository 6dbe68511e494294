//! Claiming a job: waiting until one is ready, claiming it, and releasing it if the call is
//! dropped.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::failure_log::FailureLog;
use super::job::{HeldClaim, Job, panic_reason};
use super::listing::is_paused;
use super::{Queue, metadata, millis, short_millis, ttl_millis};
use crate::api::call::{
    Call, CallContext, FromResponse, LazyCall, MethodCall, PlainMethod, impl_call, on_response,
};
use crate::api::kv::{encode_command, write_error};
use crate::api::{KeyRange, RangeRead, Session, SessionRef, Store, map_missing_lease, run_fenced};
use crate::coordination::role::StopSignal;
use crate::error::{Error, Result};
use crate::requests::{Lookup, Request};
use crate::state_machine::queue::{
    ClaimCommand, JobChange, JobCommand, JobPart, JobState, RetryPolicy,
};
use crate::state_machine::{Command, CommandResponse};

impl<T: ?Sized + Send + Sync + 'static> Queue<T> {
    /// Waits until a job is ready, and then claims the first ready job. See [`Claim`].
    ///
    /// Most programs use [`work`](Self::work) instead, which also keeps a session open.
    pub fn claim(&self, session: &Session) -> Claim<Job<T>> {
        self.claim_call(session, "a job was ready", async |mut consumer, context| {
            consumer.next(&context).await
        })
    }

    /// Claims the first ready job, or returns `None` if there is none: see [`Claim`].
    ///
    /// The result is linearizable. The call writes nothing if no job is ready.
    pub fn try_claim(&self, session: &Session) -> Claim<Option<Job<T>>> {
        self.claim_call(session, "the attempt completed", async |mut consumer, context| {
            consumer.try_next(&context).await
        })
    }

    fn claim_call<R, F: Future<Output = Result<R>> + Send + 'static>(
        &self,
        session: &Session,
        goal: &'static str,
        claim: impl FnOnce(Consumer<T>, CallContext) -> F + Send + 'static,
    ) -> Claim<R> {
        let queue = self.clone();
        let session_ref = SessionRef::new(&self.store, session);
        let call = LazyCall::new(ClaimOptions::default(), move |options| {
            let store = queue.store.clone();
            let steps = async move |context: CallContext| {
                let session_ref = session_ref?;
                let store = context.store.clone();
                let consumer = Consumer::new(queue, session_ref.clone(), options, None)?;
                session_ref.run(run_fenced(&store, claim(consumer, context))).await
            };
            Call::new(&store, steps).waits_until(goal)
        });
        Claim { call }
    }
}

/// A request that claims a job, created by [`Queue::claim`] and [`Queue::try_claim`].
///
/// The claim lasts until the [`Job`] ends it, at the latest with the session. The options become
/// part of the claim, so the cluster applies them even if this process dies.
///
/// The request can be dropped at any time. A job that was being claimed is then released, which
/// costs no attempt. So a loop that always drops the request sooner than a write commits receives
/// no job: create the request before the loop, and poll it through `&mut`.
///
/// # Errors
///
/// - [`is_lost`](Error::is_lost) if the session ends
/// - [`is_timeout`](Error::is_timeout) after a [`timeout`](Self::timeout), which applies to the
///   whole wait
/// - [`is_invalid`](Error::is_invalid) if an option is out of range, or if the session belongs to
///   another node or scope
/// - the errors of [`Delete`](crate::kv::Delete)
///
/// No job stays claimed after an error.
///
/// ```no_run
/// # async fn example(store: quorate::Store, session: quorate::Session) -> quorate::Result<()> {
/// let job = store.queue("jobs").claim(&session).max_attempts(3).await?;
/// println!("attempt {} of {}", job.attempt(), job.value_str()?);
/// job.ack().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Claim<R> {
    call: LazyCall<ClaimOptions, R>,
}

impl_call!(Claim<R> -> R);

/// Defines the options of claims, for a type with the method `change_claims`.
macro_rules! claim_options {
    () => {
        /// Sets the number of failed attempts after which a job is dead. The default is 20.
        ///
        /// It must be at least 1.
        pub fn max_attempts(self, attempts: u16) -> Self {
            self.change_claims(|options| options.max_attempts = attempts)
        }

        /// Sets the delay before a failed job is retried. The delay starts at `first`, and doubles
        /// with each further failure up to `max`.
        ///
        /// The defaults are one second and one hour. Neither value may exceed 49 days. Jitter
        /// shortens each delay by up to a half.
        pub fn backoff(self, first: Duration, max: Duration) -> Self {
            self.change_claims(|options| {
                options.first_backoff = first;
                options.max_backoff = max;
            })
        }

        /// Counts a job as failed if its claim has not ended after `limit`. `limit` must be above
        /// zero.
        ///
        /// By default there is no limit, so a job that hangs is held as long as its process runs. A
        /// long job can [extend](crate::queue::Job::extend) its limit.
        pub fn time_limit(self, limit: Duration) -> Self {
            self.change_claims(|options| options.time_limit = Some(limit))
        }

        /// Deletes a job that has become a dead letter after `ttl`, from 1 ms to 49 days.
        ///
        /// By default a dead letter stays until a call retries or deletes it. Dead letters count
        /// towards the quota, but not towards [`max_len`](crate::queue::Enqueue::max_len).
        pub fn dead_letter_ttl(self, ttl: Duration) -> Self {
            self.change_claims(|options| options.dead_letter_ttl = Some(ttl))
        }
    };
}

pub(super) use claim_options;

impl<R> Claim<R> {
    claim_options!();

    fn change_claims(mut self, change: impl FnOnce(&mut ClaimOptions)) -> Self {
        self.call.change_options(change);
        self
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimOptions {
    pub(super) max_attempts: u16,
    pub(super) first_backoff: Duration,
    pub(super) max_backoff: Duration,
    pub(super) time_limit: Option<Duration>,
    pub(super) dead_letter_ttl: Option<Duration>,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        let RetryPolicy { max_attempts, first_backoff, max_backoff, .. } = RetryPolicy::default();
        Self {
            max_attempts,
            first_backoff: Duration::from_millis(first_backoff.into()),
            max_backoff: Duration::from_millis(max_backoff.into()),
            time_limit: None,
            dead_letter_ttl: None,
        }
    }
}

impl ClaimOptions {
    fn policy(&self) -> Result<RetryPolicy> {
        let Self { max_attempts, first_backoff: first, max_backoff: max, time_limit, .. } = *self;
        if max_attempts == 0 {
            return Err(Error::invalid("max_attempts is 0 (minimum 1)"));
        }
        if first > max {
            let text = format!("the first backoff is {first:?}, above its maximum of {max:?}");
            return Err(Error::invalid(text));
        }
        if time_limit == Some(Duration::ZERO) {
            let text = "the time limit is zero: for no limit, leave the option out";
            return Err(Error::invalid(text));
        }
        let max_backoff = short_millis("backoff", max)?;
        let first_backoff = short_millis("backoff", first)?;
        let dead_letter_ttl =
            self.dead_letter_ttl.map_or(Ok(0), |ttl| ttl_millis("dead letters", ttl))?;
        Ok(RetryPolicy { max_attempts, first_backoff, max_backoff, dead_letter_ttl })
    }
}

/// Claims jobs one at a time, and attaches each claim to a session's lease.
pub(super) struct Consumer<T: ?Sized> {
    queue: Queue<T>,
    session_ref: SessionRef,
    /// The template for every claim command. `PendingClaim` adds a unique tag to each copy.
    command: ClaimCommand,
    /// `None` unless this consumer belongs to a worker.
    worker: Option<WorkerLink>,
    /// Whether more jobs were ready after the last claim. If so, the next claim skips waiting for a
    /// job.
    expects_job: bool,
}

/// What a worker passes on to each of its jobs.
#[derive(Clone)]
pub(super) struct WorkerLink {
    pub(super) stop: StopSignal,
    pub(super) failure_log: Arc<FailureLog>,
}

impl<T: ?Sized> Consumer<T> {
    /// Creates a consumer. Checks the options and the access rights at once, so that the caller
    /// receives any error even if no job is ever ready.
    pub(super) fn new(
        queue: Queue<T>,
        session_ref: SessionRef,
        options: ClaimOptions,
        worker: Option<WorkerLink>,
    ) -> Result<Self> {
        let command = ClaimCommand {
            queue: queue.directory()?,
            lease: session_ref.lease(),
            tag: 0,
            time_limit: options.time_limit.map_or(0, millis),
            policy: options.policy()?,
        };
        command.check()?;
        queue.store.scope().check_command(&Command::Claim(command.clone()))?;
        Ok(Self { queue, session_ref, command, worker, expects_job: false })
    }

    /// Waits for a job, and claims it.
    pub(super) async fn next(&mut self, context: &CallContext) -> Result<Job<T>> {
        // Look at the local state only once. The ready jobs of a paused queue cannot be claimed.
        self.expects_job = self.expects_job || self.has_local_job();
        loop {
            if !self.expects_job {
                let wait = Request::lookup(Lookup::AwaitJob(self.command.queue.clone()));
                context.store.start(wait, Duration::MAX)?.await?;
            }
            if let Some(job) = self.claim(context).await? {
                return Ok(job);
            }
        }
    }

    fn count_ready(&self) -> RangeRead {
        let store = &self.queue.store;
        let ready = JobPart::State(JobState::Ready);
        let ready = store.scope().strip_key(&ready.prefix(&self.command.queue));
        store.range(KeyRange::prefix(ready)).count_only()
    }

    /// Returns whether this node's local state has a ready job. If so, the caller can skip the
    /// `AwaitJob` request. On a client, this is always false.
    fn has_local_job(&self) -> bool {
        let store = &self.queue.store;
        let count = self.count_ready().serializable();
        let read = Call::new(store, async move |context| context.run(count).await);
        store.read_now(read).is_some_and(|read| read.is_ok_and(|ready| ready.count > 0))
    }

    async fn try_next(&mut self, context: &CallContext) -> Result<Option<Job<T>>> {
        self.expects_job = context.run(self.count_ready()).await?.count > 0
            && !is_paused(context, &self.queue.scoped_directory()?).await?;
        while self.expects_job {
            if let Some(job) = self.claim(context).await? {
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    /// Proposes one claim. Returns `None` if no job was ready, or if the job was undecodable.
    async fn claim(&mut self, context: &CallContext) -> Result<Option<Job<T>>> {
        self.expects_job = false;
        let mut pending = PendingClaim::new(&context.store, &self.command)?;
        let (token, claimed) = match pending.complete(context).await? {
            CommandResponse::Claimed { job: None, .. } => return Ok(None),
            CommandResponse::Claimed { revision, job: Some(job) } => (revision, job),
            other => return Err(map_missing_lease(write_error("claim", other))),
        };
        let log = self.worker.as_ref().map(|worker| Arc::clone(&worker.failure_log));
        let claim = HeldClaim::new(&context.store, self.session_ref.clone(), &claimed, token, log)?;
        // Disarm `pending`. From here on, dropping the `HeldClaim` ends the claim.
        pending.unclaim = None;
        self.expects_job = claimed.has_more;

        let decode = AssertUnwindSafe(|| -> Result<_> {
            let (metadata, value) = metadata::split(claimed.value.value(), claimed.metadata_bytes)?;
            Ok(((self.queue.decode)(value)?, metadata))
        });
        let reason = match catch_unwind(decode) {
            Ok(Ok((value, metadata))) => {
                let stop = self.worker.as_ref().map(|worker| worker.stop.clone());
                return Ok(Some(Job::new(value, metadata, Arc::new(claim), &claimed, stop)));
            }
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic_reason(&*panic),
        };
        claim.log_failure(&reason);
        claim.fail_in_background(&reason);
        Ok(None)
    }
}

/// The write that claims a job. Dropping this value releases the job, unless the caller has cleared
/// `unclaim`.
struct PendingClaim {
    call: MethodCall<PlainMethod<CommandResponse, true>>,
    /// The command that releases the claim, or `None` if there is no claim to release.
    unclaim: Option<Command>,
    /// Whether the response has arrived, and contains a job.
    has_claimed: bool,
}

impl PendingClaim {
    fn new(store: &Store, command: &ClaimCommand) -> Result<Self> {
        store.check_pending_deletions()?;
        let queue = command.queue.clone();
        let lease = command.lease;
        let tag = store.unique_tag();
        let payload =
            encode_command(store, &Command::Claim(ClaimCommand { tag, ..command.clone() }))?;
        let unclaim = Command::Job(JobCommand { queue, change: JobChange::Unclaim { lease, tag } });
        let call = MethodCall::new(store, PlainMethod::new(Request::Write(payload)));
        Ok(Self { call, unclaim: Some(unclaim), has_claimed: false })
    }

    async fn complete(&mut self, context: &CallContext) -> Result<CommandResponse> {
        let result = self.call.complete(context).await;
        self.has_claimed = has_claimed(&result);
        if !self.has_claimed
            && let Some(unclaim) = self.unclaim.take()
        {
            release(self.call.store(), unclaim, &result);
        }
        result
    }
}

impl Drop for PendingClaim {
    fn drop(&mut self) {
        let Some(unclaim) = self.unclaim.take() else { return };
        let store = self.call.store().clone();
        if self.has_claimed {
            store.write_in_background(unclaim);
        } else if let Some(receiver) = self.call.take_receiver() {
            on_response(self.call.store(), receiver, move |result| {
                // A backend that has ended no longer renews the lease, so the claim expires.
                let Ok(result) = result else { return };
                release(&store, unclaim, &result.and_then(CommandResponse::from_response));
            });
        }
    }
}

fn has_claimed(result: &Result<CommandResponse>) -> bool {
    matches!(result, Ok(CommandResponse::Claimed { job: Some(_), .. }))
}

/// Releases the claim that a write has made, or may still make.
fn release(store: &Store, unclaim: Command, result: &Result<CommandResponse>) {
    match result {
        _ if has_claimed(result) => store.write_in_background(unclaim),
        Ok(CommandResponse::Claimed { .. }) => {}
        Err(error) if !error.is_unknown() => {}
        // The claim may still be applied, so submit the release only after the claim can no longer
        // take effect.
        _ => store.write_after_pending(unclaim),
    }
}
