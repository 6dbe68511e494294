//! The calls that claim one job, and the options of all claims.

use std::time::Duration;

use futures_util::future::try_join;

use super::consumer::Consumer;
use super::job::Job;
use super::listing::is_paused;
use super::{Queue, short_millis, ttl_millis};
use crate::api::call::{Call, CallContext, LazyCall, REMOVE_TIMEOUT, impl_call};
use crate::api::{KeyRange, RangeRead, Session, SessionRef, run_fenced};
use crate::coordination::call_session::{
    CallSession, SessionKind, SessionOptions, repeat_after_timeout,
};
use crate::coordination::wait_queue::may_have_lost_reads;
use crate::error::{Error, Result};
use crate::state_machine::queue::{JobPart, JobState, RetryPolicy};

impl<T: ?Sized + Send + Sync + 'static> Queue<T> {
    /// Waits until a job is ready, and then claims the first ready job. See [`Claim`].
    ///
    /// Most programs use [`work`](Self::work) instead.
    pub fn claim(&self) -> Claim<Job<T>> {
        let remedy = "to claim a job without waiting, call `try_claim`";
        self.claim_call("a job was claimed", remedy, async |queue, context, session, options| {
            let context = context.for_retries();
            let attempt = |session_ref| {
                let claim = queue.claim_next(&context, session_ref, options);
                run_fenced(&queue.store, claim)
            };
            session.wait(&context, attempt).await
        })
    }

    /// Claims the first ready job, or returns `None` if there is none: see [`Claim`].
    ///
    /// The result is linearizable. The call writes nothing if no job is ready.
    pub fn try_claim(&self) -> Claim<Option<Job<T>>> {
        let goal = "the attempt completed";
        self.claim_call(goal, REMOVE_TIMEOUT, async |queue, context, mut session, options| {
            let store = &queue.store;
            // Look at the queue first, because opening a session is a write.
            while session.run(run_fenced(store, queue.has_job(&context))).await? {
                let (session_ref, _) = session.open(&context, None).await?;
                let attempt = async {
                    let consumer = queue.consumer(&context, session_ref.clone(), options)?;
                    run_fenced(store, queue.claim_first(&consumer)).await
                };
                match session_ref.run(attempt).await {
                    Ok(job) => return Ok(job),
                    Err(error) => session.recover(store, error).await?,
                }
            }
            Ok(None)
        })
    }

    fn claim_call<R: 'static, F: Future<Output = Result<R>> + Send + 'static>(
        &self,
        goal: &'static str,
        zero_timeout_remedy: &'static str,
        claim: impl FnOnce(Self, CallContext, CallSession, ClaimOptions) -> F + Send + 'static,
    ) -> Claim<R> {
        let queue = self.clone();
        let call = LazyCall::new(ClaimRequest::default(), move |request| {
            let ClaimRequest { options, session } = request;
            let store = queue.store.clone();
            let steps = async move |context: CallContext| {
                let session = CallSession::new(&queue.store, SessionKind::Shared, session)?;
                Consumer::check(&queue.store, queue.directory()?, options)?;
                claim(queue, context, session, options).await
            };
            Call::new(&store, steps).waits_until(goal).refuse_zero_timeout(zero_timeout_remedy)
        });
        Claim { call }
    }

    fn consumer(
        &self,
        context: &CallContext,
        session_ref: SessionRef,
        options: ClaimOptions,
    ) -> Result<Consumer> {
        Consumer::new(context.clone(), self.directory()?, session_ref, options, None)
    }

    /// Waits until a job is ready, and claims it.
    async fn claim_next(
        &self,
        context: &CallContext,
        session_ref: SessionRef,
        options: ClaimOptions,
    ) -> Result<Job<T>> {
        let consumer = self.consumer(context, session_ref, options)?;
        // Look at the local state only once. A paused queue's ready jobs cannot be claimed.
        if !self.has_local_job()? {
            consumer.wait_for_job().await?;
        }
        let mut may_repeat = true;
        loop {
            match repeat_after_timeout(|| self.claim_first(&consumer)).await {
                Ok(Some(job)) => return Ok(job),
                Ok(None) => consumer.wait_for_job().await?,
                // An outage can lose the response, and the backend then releases the job. Repeat
                // only once, because a job that cannot be delivered causes the same error.
                Err(error) if may_repeat && may_have_lost_reads(&error) => may_repeat = false,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether a job can be claimed. The result is linearizable.
    async fn has_job(&self, context: &CallContext) -> Result<bool> {
        let directory = self.scoped_directory()?;
        let ready = context.run(self.count_ready()?);
        let (ready, is_paused) = try_join(ready, is_paused(context, &directory)).await?;
        Ok(ready.count > 0 && !is_paused)
    }

    fn count_ready(&self) -> Result<RangeRead> {
        let ready = JobPart::State(JobState::Ready).prefix(&self.scoped_directory()?);
        Ok(self.store.range(KeyRange::prefix(ready)).count_only())
    }

    /// Returns whether this node's local state has a ready job. On a client, this is always false.
    fn has_local_job(&self) -> Result<bool> {
        let count = self.count_ready()?.serializable();
        let read = Call::new(&self.store, async move |context| context.run(count).await);
        Ok(self.store.read_now(read).is_some_and(|read| read.is_ok_and(|ready| ready.count > 0)))
    }

    /// Claims the first ready job that can be decoded, or returns `None` if there is none.
    async fn claim_first(&self, consumer: &Consumer) -> Result<Option<Job<T>>> {
        loop {
            let mut batch = consumer.claim(Vec::new(), 1, None).await?;
            if let Some(job) = batch.jobs.pop().and_then(|job| job.decode(self)) {
                job.claim.hold_for_caller().inspect_err(|_| job.claim.release_in_background())?;
                return Ok(Some(job));
            }
            if batch.ready == 0 {
                return Ok(None);
            }
        }
    }
}

/// A request that claims a job, created by [`Queue::claim`] and [`Queue::try_claim`].
///
/// The claim lasts until the [`Job`] ends it, at the latest with its session. The options become
/// part of the claim, so the cluster applies them even if this process dies.
///
/// Claims use the [shared session](crate::lock::Acquire#the-session) of locks. If it is lost, its
/// jobs stay lost, and a request that waits continues with a new session.
///
/// The request can be dropped at any time. A job that was being claimed is then released, which
/// costs no attempt. So a loop that always drops the request sooner than a write commits receives
/// no job: create the request before the loop, and poll it through `&mut`.
///
/// # Errors
///
/// - [`Lost`](crate::ErrorKind::Lost) if the handle loses a fence, or if a
///   [session of your own](Self::session) ends
/// - [`Timeout`](crate::ErrorKind::Timeout) after a [`timeout`](Self::timeout), which applies to
///   the whole wait, or if `try_claim` finds no quorum
/// - [`is_invalid`](Error::is_invalid) if an option is out of range, or if the options do not fit
///   together
/// - the errors of [`OpenSession`](crate::lease::OpenSession) and of [`Delete`](crate::kv::Delete)
///
/// No job stays claimed after an error.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let job = store.queue("jobs").claim().max_attempts(3).await?;
/// println!("attempt {} of {}", job.attempt(), job.value_str()?);
/// job.ack().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Claim<R> {
    call: LazyCall<ClaimRequest, R>,
}

impl_call!(Claim<R> -> R);

#[derive(Debug, Default)]
struct ClaimRequest {
    options: ClaimOptions,
    session: SessionOptions,
}

/// Defines the options of claims, for a type with the method `change_claims`.
macro_rules! claim_options {
    () => {
        /// Sets the number of failed attempts after which a job is dead. The default is 20.
        ///
        /// It must be from 1 to 65,535.
        pub fn max_attempts(self, attempts: u32) -> Self {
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
        /// The limit starts at the claim, so it includes the delivery of the job to the worker.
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

    /// Sets the TTL of the session: how long a job stays claimed after this process has died.
    ///
    /// The default is 10 s: see [`Acquire::ttl`](crate::lock::Acquire::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.call.change_options(|request| request.session.ttl = Some(ttl));
        self
    }

    /// Ends the claim as soon as the cluster sees that this process is gone, even before the TTL.
    ///
    /// See [`Acquire::end_on_crash`](crate::lock::Acquire::end_on_crash).
    pub fn end_on_crash(mut self) -> Self {
        self.call.change_options(|request| request.session.ends_on_crash = true);
        self
    }

    /// Uses a session of your own, so that the claim ends with the other keys of its lease.
    ///
    /// See [`Acquire::session`](crate::lock::Acquire::session).
    pub fn session(mut self, session: &Session) -> Self {
        self.call
            .change_options(|request| request.session.own = Some(session.session_ref().into()));
        self
    }

    fn change_claims(mut self, change: impl FnOnce(&mut ClaimOptions)) -> Self {
        self.call.change_options(|request| change(&mut request.options));
        self
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimOptions {
    pub(super) max_attempts: u32,
    pub(super) first_backoff: Duration,
    pub(super) max_backoff: Duration,
    pub(super) time_limit: Option<Duration>,
    pub(super) dead_letter_ttl: Option<Duration>,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        let RetryPolicy { max_attempts, first_backoff, max_backoff, .. } = RetryPolicy::default();
        Self {
            max_attempts: max_attempts.into(),
            first_backoff: Duration::from_millis(first_backoff.into()),
            max_backoff: Duration::from_millis(max_backoff.into()),
            time_limit: None,
            dead_letter_ttl: None,
        }
    }
}

impl ClaimOptions {
    pub(super) fn policy(&self) -> Result<RetryPolicy> {
        let Self { max_attempts, first_backoff: first, max_backoff: max, time_limit, .. } = *self;
        if max_attempts == 0 {
            return Err(Error::invalid("max_attempts is 0 (minimum 1)"));
        }
        // A job record stores the attempts in 16 bits.
        let max_attempts = u16::try_from(max_attempts).map_err(|_| {
            Error::invalid(format!("max_attempts is {max_attempts} (limit {})", u16::MAX))
        })?;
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
