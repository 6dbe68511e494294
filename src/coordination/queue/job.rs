//! A claimed job, and the ways in which its claim ends.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::claim_watch::ClaimWatch;
use super::failure_log::FailureLog;
use super::metadata::JobMetadata;
use super::{change_jobs, millis};
use crate::api::call::{BackgroundTask, Call, CallContext, Notice, faulty_response, impl_call};
use crate::api::{
    Compare, EndCause, Fence, IntoBytes, IntoOps, KeyDeparture, Op, SessionRef, Store, Txn,
    TxnResponse, decode_text,
};
use crate::base::ids::Revision;
use crate::base::sync::OnceLock;
use crate::base::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::Command;
use crate::state_machine::queue::{
    ClaimRef, ClaimedJob, JobChange, JobCommand, JobKey, JobPart, JobState, MAX_REASON_BYTES,
    SHORT_REASON_BYTES,
};

/// A claimed job. No other worker receives it while the claim is valid.
///
/// [`Queue::work`](super::Queue::work) passes it to the work, and ends the claim according to the
/// result, unless the work has ended it. After [`Queue::claim`](super::Queue::claim), end the claim
/// with one of these calls:
///
/// | call | the job | attempts |
/// |---|---|---|
/// | [`ack`](Self::ack) | is done | |
/// | [`fail`](Self::fail), or dropping the job | is retried after its backoff, or dead | one |
/// | [`reject`](Self::reject) | is dead | one |
/// | [`release`](Self::release), [`postpone`](Self::postpone) | is ready now or later | none |
///
/// The claim is *lost* if its time limit passes, its session ends or the job is cancelled. Another
/// worker may then have the job. These calls and all writes through [`store`](Self::store) then
/// change nothing, and fail with [`Lost`](ErrorKind::Lost).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let worker = store.queue("orders").work(async |job| {
///     let Ok(order) = job.value_str() else { return job.reject("the order is not text").await };
///     // The put and the ack commit together, so the put takes effect exactly once.
///     job.ack().then(store.put(format!("shipped/{}", job.id()), order)).await?;
///     Ok(())
/// });
/// worker.await
/// # }
/// ```
///
/// # Taking the value
///
/// A worker keeps the claim until its work returns, so the work can call `into_value` at any time.
/// After `claim`, dropping the job is a failure, unless an [`Ack`] keeps the claim. So call `ack`
/// first, then take the value, and await the `Ack` when the job is done.
#[must_use = "if unused, the job fails immediately"]
pub struct Job<T: ?Sized = [u8]> {
    value: Box<T>,
    priority: i16,
    ordering_key: Option<Bytes>,
    metadata: JobMetadata,
    pub(super) claim: Arc<HeldClaim>,
}

impl Job {
    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](ErrorKind::Undecodable) if the value is not valid UTF-8.
    pub fn value_str(&self) -> Result<&str> {
        decode_text(&self.value, format_args!("the job \"{}\"", self.id()))
    }

    /// Returns the bytes of the value, and [drops](Job#taking-the-value) the job.
    pub fn into_value(self) -> Vec<u8> {
        self.value.into_vec()
    }
}

impl<T> Job<T> {
    /// Returns the typed value, and [drops](Job#taking-the-value) the job.
    pub fn into_value(self) -> T {
        *self.value
    }
}

impl<T: ?Sized> Job<T> {
    pub(super) fn new(
        value: Box<T>,
        metadata: JobMetadata,
        claim: Arc<HeldClaim>,
        claimed: &ClaimedJob,
    ) -> Self {
        Self {
            value,
            priority: claimed.priority,
            ordering_key: claimed.ordering_key.clone(),
            metadata,
            claim,
        }
    }

    /// Returns the value that was enqueued.
    pub fn value(&self) -> &T {
        &self.value
    }

    /// Returns the id, which is the same in all attempts with the same value.
    pub fn id(&self) -> &str {
        self.claim.id()
    }

    /// Returns the number of this attempt: 1, plus the number of failures so far.
    pub fn attempt(&self) -> u32 {
        self.claim.attempt
    }

    /// Returns the [priority](super::Enqueue::priority).
    pub fn priority(&self) -> i16 {
        self.priority
    }

    /// Returns the [ordering key](super::Enqueue::ordering_key), if the job has one.
    pub fn ordering_key(&self) -> Option<&[u8]> {
        self.ordering_key.as_deref()
    }

    /// Returns the [metadata](super::Enqueue::metadata), by name.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.metadata
    }

    /// Returns the fencing token.
    ///
    /// Each later claim has a greater token, even if it uses the same session.
    pub fn token(&self) -> Revision {
        self.claim.fence.token()
    }

    /// Returns a [fenced](crate::lock::LockGuard::store) handle, whose writes commit only while the
    /// claim is held.
    ///
    /// If the job is tried again, the new attempt repeats these writes. To write exactly once, use
    /// [`Ack::then`].
    pub fn store(&self) -> &Store {
        self.claim.store()
    }

    /// Returns whether the claim has ended, as far as this process and its member know.
    pub fn is_lost(&self) -> bool {
        // Work that never yields has no other way to learn of a loss. If the client has no room for
        // the request now, the next call tries again.
        self.claim.watch();
        let _ = self.claim.fence.monitor();
        self.claim.fence.is_lost()
    }

    /// Waits until the claim has ended.
    pub fn lost(&self) -> Notice {
        self.claim.lost()
    }

    /// Returns the time until which the session of the claim is valid without another renewal.
    ///
    /// A time limit or a cancellation can end the claim earlier. If the session
    /// [ends on a crash](crate::lease::OpenSession::end_on_crash), the time is never in the future.
    /// After a machine was suspended or a virtual machine was paused, the time can be too late: see
    /// [`Session::valid_until`](crate::Session::valid_until).
    ///
    /// If a worker drops the work, the claim lasts until the latest time that this call has
    /// returned. If the process exits before that, the claim expires, which costs an attempt.
    pub fn valid_until(&self) -> Instant {
        self.claim.fence.valid_until()
    }

    /// Returns whether the work should end soon, because its worker or its replica is stopping or
    /// the claim has ended.
    ///
    /// Work that ends early must [`release`](Self::release) the job. Returning `Ok` without a
    /// release acknowledges the job, and returning an error costs an attempt.
    pub fn is_stopping(&self) -> bool {
        self.claim.fence.is_asked_to_stop() || self.is_lost()
    }

    /// Waits until the work [should end](Self::is_stopping).
    pub fn stopping(&self) -> Notice {
        self.claim.fence.stopping(self.lost())
    }

    /// Deletes the job, because it is done: see [`Ack`].
    pub fn ack(&self) -> Ack {
        self.ack_with(Bytes::new())
    }

    /// Like [`ack`](Self::ack), and stores `result` in the [outcome](super::Queue::outcome).
    ///
    /// The result is discarded if the producer has not asked for the outcome. It can be as large as
    /// a value. If the store is full, the ack fails with [`NoSpace`](ErrorKind::NoSpace) unless
    /// the result has at most 128 bytes, or is no larger than the job.
    pub fn ack_with(&self, result: impl IntoBytes) -> Ack {
        let claim = Arc::clone(&self.claim);
        let change = JobChange::Ack { claim: claim.to_ref(), result: result.into_bytes() };
        let txn = claim.store().txn().then(Op::of_job(claim.command(change)));
        Ack { call: AckCall { claim, txn, ending: None } }
    }

    /// Counts a failed attempt. The job is tried again after its backoff, or is dead.
    ///
    /// The queue keeps the first 1,024 bytes of the last `reason`, or the first 128 bytes if the
    /// store is full or the request would be too large.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost) if the claim has ended, and the errors of
    /// [`Put`](crate::kv::Put).
    pub fn fail(&self, reason: impl fmt::Display) -> Call<()> {
        self.claim.end(self.claim.failure(&reason.to_string(), false))
    }

    /// Makes the job a dead letter immediately, because no further attempt can succeed.
    ///
    /// # Errors
    ///
    /// The errors of [`fail`](Self::fail).
    pub fn reject(&self, reason: impl fmt::Display) -> Call<()> {
        self.claim.end(self.claim.failure(&reason.to_string(), true))
    }

    /// Makes the job ready again at its old position, without an attempt.
    ///
    /// # Errors
    ///
    /// The errors of [`fail`](Self::fail).
    pub fn release(&self) -> Call<()> {
        self.postpone(Duration::ZERO)
    }

    /// Makes the job ready again after `delay`, without an attempt and without a backoff.
    ///
    /// The job then goes to the end of the queue. A [replacement](super::Enqueue::coalesce) can end
    /// the delay of a job that has never failed. Only [`fail`](Self::fail) makes it wait in any
    /// case.
    ///
    /// # Errors
    ///
    /// The errors of [`fail`](Self::fail).
    pub fn postpone(&self, delay: Duration) -> Call<()> {
        self.claim.end(JobChange::Release { claim: self.claim.to_ref(), delay: millis(delay) })
    }

    /// Lets the time limit of the claim end `limit` from now, whether or not it had one.
    ///
    /// A long job can call this after each step, so that it fails only if it makes no progress.
    ///
    /// # Errors
    ///
    /// The errors of [`fail`](Self::fail).
    pub fn extend(&self, limit: Duration) -> Call<()> {
        let claim = Arc::clone(&self.claim);
        let time_limit = millis(limit).max(1);
        Call::new(self.store(), async move |context| {
            let change = JobChange::Extend { claim: claim.to_ref(), time_limit };
            change_jobs(&context, claim.queue.clone(), change).await?;
            Ok(())
        })
    }
}

impl<T: ?Sized> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut job = f.debug_struct("Job");
        job.field("id", &self.id()).field("attempt", &self.attempt()).field("token", &self.token());
        job.finish_non_exhaustive()
    }
}

/// A job claim that this process holds. If this value is dropped before the claim has ended, the
/// job fails.
pub(super) struct HeldClaim {
    pub(super) fence: Arc<Fence>,
    /// A handle whose writes commit only while the claim is held. Most jobs never need it.
    fenced_store: OnceLock<Store>,
    /// The directory of the queue, with the prefix of the scope.
    queue: Bytes,
    pub(super) id: Bytes,
    attempt: u32,
    /// `None` unless a worker holds the claim.
    worker: Option<Arc<ClaimOwner>>,
    /// Whether the claim was added to the watch of its worker.
    is_watched: AtomicBool,
    has_logged: AtomicBool,
    /// Whether the claim counts in [`ClaimOwner::held`].
    is_counted: AtomicBool,
    /// The number of pending requests that end the claim.
    ending: AtomicUsize,
    /// Releases the job of a direct call after the loss of an outer fence.
    cleanup: OnceLock<BackgroundTask>,
}

/// What the claims of one worker share.
pub(super) struct ClaimOwner {
    pub(super) failure_log: Arc<FailureLog>,
    /// `None` on a node, where a fence reads its key directly.
    pub(super) watch: Option<ClaimWatch>,
    /// The number of claims that this process has not begun to end, and whose work has not ended.
    held: AtomicUsize,
}

impl ClaimOwner {
    pub(super) fn new(failure_log: Arc<FailureLog>, watch: Option<ClaimWatch>) -> Self {
        Self { failure_log, watch, held: AtomicUsize::new(0) }
    }

    pub(super) fn held(&self) -> usize {
        self.held.load(Ordering::SeqCst)
    }
}

/// A guard that keeps `HeldClaim::ending` incremented while a request to end the claim is pending.
pub(super) struct PendingEnd(pub(super) Arc<HeldClaim>);

impl HeldClaim {
    /// Takes ownership of the claim on `claimed`.
    ///
    /// If this fails, the caller must still release the claim.
    pub(super) fn new(
        store: &Store,
        session_ref: SessionRef,
        claimed: &ClaimedJob,
        worker: Option<Arc<ClaimOwner>>,
    ) -> Result<Self> {
        let (job, _) = JobKey::parse(claimed.value.key())
            .ok_or_else(|| faulty_response("a job with a malformed key"))?;
        // The key, the directory and the id share one allocation.
        let full_key = job.shared(JobPart::State(JobState::Claimed));
        let key = store.scope().strip_key(&full_key);
        let fence = if let Some(watch) = worker.as_ref().and_then(|worker| worker.watch.as_ref()) {
            let fence = Fence::watched_by_holder(store, session_ref, key, claimed.token)?;
            watch.end_earlier(&fence);
            fence
        } else {
            Fence::unmonitored(store, session_ref, key, claimed.token)?
        };
        if let Some(worker) = &worker {
            worker.held.fetch_add(1, Ordering::SeqCst);
        }
        Ok(Self {
            fence: Arc::new(fence),
            fenced_store: OnceLock::new(),
            queue: full_key.slice(..job.queue.len()),
            id: full_key.slice(full_key.len() - job.id.len()..),
            attempt: u32::from(claimed.attempts) + 1,
            worker,
            is_watched: AtomicBool::new(false),
            has_logged: AtomicBool::new(false),
            is_counted: AtomicBool::new(true),
            ending: AtomicUsize::new(0),
            cleanup: OnceLock::new(),
        })
    }

    /// Prepares the claim to be returned by a direct call: see [`Fence::hold_for_caller`].
    pub(super) fn hold_for_caller(self: &Arc<Self>) -> Result<()> {
        self.fence.monitor()?;
        if let Some(outer) = self.fence.outer() {
            let claim = Arc::downgrade(self);
            let cleanup = outer.release_after_loss(self.fence.session_ref.clone(), move || {
                if let Some(claim) = claim.upgrade() {
                    claim.release_in_background();
                }
            });
            self.cleanup.get_or_init(|| cleanup);
        }
        self.fence.hold_for_caller()
    }

    fn store(&self) -> &Store {
        self.fenced_store.get_or_init(|| self.fence.fenced_store())
    }

    fn id(&self) -> &str {
        // Only a converted backup can have an id that is not text.
        str::from_utf8(&self.id).unwrap_or("\u{fffd}")
    }

    fn claim_watch(&self) -> Option<&ClaimWatch> {
        self.worker.as_ref()?.watch.as_ref()
    }

    /// Lets the worker of a client watch this claim. Jobs that end at once never need that.
    fn watch(&self) {
        let Some(watch) = self.claim_watch() else { return };
        let was_watched = self.is_watched.swap(true, Ordering::SeqCst);
        if !was_watched {
            watch.add(&self.fence);
            // Another thread may have ended the claim just before it was added.
            if self.has_ended() {
                watch.remove(&self.fence);
            }
        }
    }

    /// Returns a future that completes when the claim has ended.
    pub(super) fn lost(&self) -> Notice {
        self.watch();
        self.fence.lost()
    }

    /// Returns a call that ends the claim with `change`.
    pub(super) fn end(self: &Arc<Self>, change: JobChange) -> Call<()> {
        let claim = Arc::clone(self);
        // A release without a delay ignores all fences. A process may have claimed the job while it
        // held a lock or led an election. It must be able to give the job back after it has lost
        // the lock or the leadership.
        let is_release = matches!(change, JobChange::Release { delay: 0, .. });
        let store = if is_release { self.fence.holder_store() } else { self.store().clone() };
        Call::new(&store, async move |context: CallContext| {
            let _ending = PendingEnd::new(&claim);
            if let JobChange::Fail { reason, .. } = &change {
                claim.log_failure(&String::from_utf8_lossy(reason));
            }
            let shortened = with_short_reason(&change);
            let mut result = change_jobs(&context, claim.queue.clone(), change).await;
            if let Some(change) = shortened
                && result.as_ref().is_err_and(|error| {
                    matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::TooLarge)
                })
            {
                result = change_jobs(&context, claim.queue.clone(), change).await;
            }
            let has_changed = result?;
            if !has_changed {
                claim.fence.mark_gone();
                return Err(claim.fence.lost_error());
            }
            claim.mark_ended();
            Ok(())
        })
    }

    /// Ends the claim without waiting, unless this process has ended it already.
    fn end_in_background(&self, change: impl FnOnce() -> JobChange) {
        // The session stays open until the write is submitted, because its end releases the job.
        if let Some(_departure) = self.begin_leaving() {
            self.fence.store.write_in_background(Command::Job(self.command(change())));
        }
    }

    /// Releases the job because its work is dropped, but not before a promised deadline.
    pub(super) fn on_work_dropped(&self) {
        self.stop_counting();
        if self.has_ended() {
            return;
        }
        let store = self.fence.store.clone();
        let release = self.command(JobChange::Release { claim: self.to_ref(), delay: 0 });
        self.fence.on_work_dropped(move || store.write_in_background(Command::Job(release)));
        self.release_in_background();
    }

    /// Acknowledges the job without waiting, unless this process has ended the claim already.
    ///
    /// The ack has the fences and the conditions of the worker's handle. If one is lost, the
    /// worker ends its session, which releases the job.
    pub(super) fn ack_in_background(&self) {
        if let Some(_departure) = self.begin_leaving() {
            let ack = JobChange::Ack { claim: self.to_ref(), result: Bytes::new() };
            self.fence.store.write_restricted_in_background(Command::Job(self.command(ack)));
        }
    }

    pub(super) fn release_in_background(&self) {
        self.end_in_background(|| JobChange::Release { claim: self.to_ref(), delay: 0 });
    }

    /// Reports the job as failed, without waiting. Shortens `reason`, so that the write is accepted
    /// even if the store is full.
    pub(super) fn fail_in_background(&self, reason: &str) {
        self.end_in_background(|| self.failure(truncate(reason, SHORT_REASON_BYTES), false));
    }

    /// Logs that this attempt of a worker has failed. Only the first call has an effect.
    pub(super) fn log_failure(&self, reason: &str) {
        let Some(worker) = &self.worker else { return };
        let had_logged = self.has_logged.swap(true, Ordering::SeqCst);
        if !had_logged {
            worker.failure_log.record(self.fence.store.now(), self.id(), self.attempt, reason);
        }
    }

    pub(super) fn log_loss(&self) {
        self.log_failure(&self.fence.lost_error().to_string());
    }

    /// Returns whether the claim has ended without a request of this process.
    pub(super) fn is_taken_away(&self) -> bool {
        // Check again at the end, because work on another thread can end the claim meanwhile.
        !self.is_ending() && self.fence.is_lost() && !self.is_ending()
    }

    /// Records that this process ends the claim: see [`Fence::begin_leaving`].
    fn begin_leaving(&self) -> Option<KeyDeparture> {
        self.stop_counting();
        let departure = self.fence.begin_leaving(EndCause::Released);
        if let Some(watch) = self.claim_watch()
            && self.is_watched.load(Ordering::SeqCst)
        {
            watch.remove(&self.fence);
        }
        departure
    }

    fn stop_counting(&self) {
        let was_counted = self.is_counted.swap(false, Ordering::SeqCst);
        if let Some(worker) = self.worker.as_ref().filter(|_| was_counted) {
            worker.held.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Records that a write of this process has ended the claim.
    pub(super) fn mark_ended(&self) {
        drop(self.begin_leaving());
    }

    /// Returns whether this process has ended the claim, or has left that to its backend.
    pub(super) fn has_ended(&self) -> bool {
        self.fence.is_departing()
    }

    /// Returns whether this process has ended the claim, or is about to.
    pub(super) fn is_ending(&self) -> bool {
        self.ending.load(Ordering::SeqCst) > 0 || self.has_ended()
    }

    pub(super) fn to_ref(&self) -> ClaimRef {
        let token = self.fence.token();
        let lease = self.fence.session_ref.lease();
        ClaimRef { id: self.id.clone(), token, lease }
    }

    pub(super) fn failure(&self, reason: &str, is_permanent: bool) -> JobChange {
        let reason = Bytes::copy_from_slice(truncate(reason, MAX_REASON_BYTES).as_bytes());
        JobChange::Fail { claim: self.to_ref(), reason, is_permanent }
    }

    fn command(&self, change: JobChange) -> JobCommand {
        JobCommand { queue: self.queue.clone(), change }
    }
}

impl Drop for HeldClaim {
    fn drop(&mut self) {
        self.fail_in_background("the job was dropped before it was acknowledged");
    }
}

impl PendingEnd {
    pub(super) fn new(claim: &Arc<HeldClaim>) -> Self {
        claim.ending.fetch_add(1, Ordering::SeqCst);
        claim.stop_counting();
        Self(Arc::clone(claim))
    }
}

impl Drop for PendingEnd {
    fn drop(&mut self) {
        self.0.ending.fetch_sub(1, Ordering::SeqCst);
    }
}

/// If `change` is a failure with a long reason, returns the failure that a full store accepts.
fn with_short_reason(change: &JobChange) -> Option<JobChange> {
    let JobChange::Fail { claim, reason, is_permanent } = change else { return None };
    if reason.len() <= SHORT_REASON_BYTES {
        return None;
    }
    let short_len = truncate(str::from_utf8(reason).ok()?, SHORT_REASON_BYTES).len();
    let reason = reason.slice(..short_len);
    Some(JobChange::Fail { claim: claim.clone(), reason, is_permanent: *is_permanent })
}

/// Returns the longest prefix of `text` that fits in `max_bytes`.
fn truncate(text: &str, max_bytes: usize) -> &str {
    text.get(..text.floor_char_boundary(max_bytes)).unwrap_or_default()
}

/// A request that deletes a finished job, created by [`Job::ack`].
///
/// The response contains the responses to the operations that were added with [`then`](Self::then).
///
/// # Errors
///
/// [`Lost`](ErrorKind::Lost) if the claim has ended. Another worker may then have the job, and
/// the added operations had no effect. Otherwise the errors of [`Txn`], after which the claim
/// continues.
///
/// ```no_run
/// # async fn example(job: quorate::queue::Job) -> quorate::Result<()> {
/// use quorate::{Compare, Op};
///
/// let ack = job.ack().when(Compare::exists("orders/7")).then(Op::put("shipped/7", "yes"));
/// if !ack.await?.succeeded() {
///     job.reject("the order no longer exists").await?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Ack {
    call: AckCall,
}

struct AckCall {
    claim: Arc<HeldClaim>,
    txn: Txn,
    ending: Option<PendingEnd>,
}

impl Ack {
    /// Adds conditions, like [`Txn::when`].
    ///
    /// If a condition does not hold, the request changes nothing, and the claim continues.
    /// [`TxnResponse::succeeded`] then returns `false`. The work of a worker must check this
    /// result. If the work returns `Ok` anyway, the job is acknowledged without the operations.
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.call.txn = self.call.txn.when(conditions);
        self
    }

    /// Adds operations that commit only together with the ack, like [`Txn::then`].
    ///
    /// The operations therefore take effect exactly once, however often the job is delivered.
    ///
    /// The id of this job stays in use for its [window](super::Enqueue::id_window), so an enqueue
    /// with that id is a duplicate unless the window is zero. To run the job again later,
    /// [`postpone`](Job::postpone) it instead.
    pub fn then<Shape>(mut self, ops: impl IntoOps<Shape>) -> Self {
        self.call.txn = self.call.txn.then(ops);
        self
    }
}

impl AckCall {
    fn set_timeout(&mut self, timeout: Duration) {
        self.txn.call.set_timeout(timeout);
    }

    fn wait(&mut self) -> Result<TxnResponse> {
        self.ending = Some(PendingEnd::new(&self.claim));
        let result = self.txn.call.wait();
        self.finish(result)
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnResponse>> {
        if self.ending.is_none() {
            self.ending = Some(PendingEnd::new(&self.claim));
        }
        let result = ready!(self.txn.call.poll(context));
        Poll::Ready(self.finish(result))
    }

    fn finish(&mut self, result: Result<TxnResponse, Error>) -> Result<TxnResponse> {
        if result.as_ref().is_ok_and(TxnResponse::succeeded) {
            self.claim.mark_ended();
        }
        self.ending = None;
        result
    }
}

impl_call!(Ack -> TxnResponse);

impl fmt::Debug for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ack").field(&self.call.claim.id).finish()
    }
}
