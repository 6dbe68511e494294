//! `Acquire`, the request that enters a wait queue and returns a guard.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::call_session::{CallSession, SessionKind, SessionOptions, repeat_after_timeout};
use super::guard::LockGuard;
use super::wait_queue::{ContenderQuery, Entered, EntryRequest, LockCaller};
use crate::api::call::{Call, CallContext, LazyCall, REMOVE_TIMEOUT, impl_call};
use crate::api::{
    GrantReads, LockRead, Op, OpResponse, QueueBusy, Session, TakeResponse, TxnCommandResponse,
};
use crate::base::lock_record::LockEvent;
use crate::error::Result;

/// A request for a lock, a permit, a leadership or a place in a double barrier.
///
/// Created by [`Lock::acquire`](crate::lock::Lock::acquire) and the similar methods of locks and
/// semaphores, by [`campaign`](crate::election::Election::campaign), and by
/// [`enter`](crate::barrier::DoubleBarrier::enter).
///
/// The caller enters the wait queue when the request is first polled, except under overload.
/// That costs one write. If the request is dropped or times out, the caller leaves the queue in the
/// background, even if its turn has come. To keep the position in a loop with `select!`, create the
/// request before the loop and poll it by `&mut`. Options have no effect after the first poll.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let guard = match store.lock("stock").acquire().timeout(Duration::from_secs(10)).await {
///     Ok(guard) => Some(guard),
///     // Another caller has held the lock for all that time.
///     Err(error) if error.is_contended() => None,
///     Err(error) => return Err(error),
/// };
/// assert!(guard.is_some());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// # Overload
///
/// Callers get a lock in the order of their arrival. But if more arrive than the lock can serve,
/// each of them would get its turn just as it gives up. A process detects such turns, and then lets
/// its callers wait in a *backlog*, from which the newest ones enter the queue. The lock keeps
/// serving about its capacity, and the other callers time out or are dropped. Callers that have
/// waited for twice the usual deadline get every second place, in their order.
///
/// A handler that is cancelled drops its guard, but so does a handler that returns early. To tell
/// them apart, a process occasionally delays one guard by up to the usual time of a hold, and sees
/// whether that caller gives up. That happens only after guards were dropped unusually early.
///
/// This applies to locks, semaphores and the writers of read-write locks. A lock with
/// [etcd's layout](crate::lock::Lock::etcd_layout), a try, and a request through the
/// [store](LockGuard::store) of a guard never wait in a backlog.
///
/// # The session
///
/// A guard belongs to a [session](Session), so that it is freed if its process dies. For locks and
/// permits, the node or the client keeps that session. It opens one at the first use and after a
/// loss, and closes it when it has had no guard and no waiter for about a minute.
/// Requests share a session if they have the same options, and their handles have the same scope
/// and access.
///
/// `campaign` and `enter` open a private session instead, which ends with the request or its guard.
///
/// If either kind of session is lost, its guards stay lost, and its waiters enter their queues
/// again with a new session.
///
/// # Errors
///
/// - [`Timeout`](crate::ErrorKind::Timeout) after a [`timeout`](Self::timeout).
///   [`is_contended`](crate::Error::is_contended) then says whether the lock was busy.
/// - [`Lost`](crate::ErrorKind::Lost) if another client deletes the key of the caller in the wait
///   queue, if the handle loses a fence, or if a [session of your own](Self::session) ends.
/// - [`Closed`](crate::ErrorKind::Closed) if the node or the client closes, or is about to.
/// - [`is_invalid`](crate::Error::is_invalid) if the name is empty, if the options do not fit
///   together, or if the request uses the [store](LockGuard::store) of a guard and would wait for
///   that guard.
/// - The errors of [`OpenSession`](crate::lease::OpenSession), and those of
///   [`Put`](crate::kv::Put) that do not concern keys.
///
/// The caller holds nothing after an error, so the [outcome](crate::Error::outcome) is never
/// unknown.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Acquire<R = LockGuard> {
    call: LazyCall<AcquireRequest, R>,
}

impl_call!(Acquire<R> -> R);

#[derive(Default)]
struct AcquireRequest {
    session: SessionOptions,
    /// The lock or the semaphore. `None` for other guards, whose requests carry no reads.
    lock: Option<(Result<EntryRequest>, ContenderQuery)>,
    is_try: bool,
}

/// Converts a guard and the results of its reads to the output of a request.
type Finish<T, R> = fn(Result<(LockGuard, T)>) -> Result<R>;

impl AcquireRequest {
    /// Creates the call that acquires the lock, and runs `reads` at the grant.
    fn into_call<T: Send + 'static, R: 'static>(
        self,
        reads: Vec<Op>,
        take: TakeResponse<T>,
        finish: Finish<T, R>,
    ) -> Call<R> {
        let Self { session, lock, is_try } = self;
        let (request, contenders) = lock.expect("only the request for a lock makes this call");
        let own_lease = session.own_lease();
        let is_strict = contenders.has_etcd_layout();
        let call = Call::new(contenders.store(), async move |context| {
            let context = &if is_try { context } else { context.for_retries() };
            let mut request = request?;
            request.options.is_try = is_try;
            if !reads.is_empty() {
                request.options.reads = Some(Box::new(GrantReads::new(&context.store, reads)?));
            }
            let started_at = context.store.now();
            let session = CallSession::new(&context.store, SessionKind::Shared, session)?;
            let caller = &LockCaller::arrive(&mut request, is_strict, &session, context).await?;
            let request = &request;
            let take = &take;
            let take_turn = |Entered { guard, reads: carried, .. }| async move {
                let mut guard =
                    caller.take_turn(request, guard, context).await?.for_caller().await?;
                guard.count_grant(started_at);
                let responses = match &request.options.reads {
                    Some(reads) => read_at_grant(reads, &guard, carried, context).await,
                    None => Ok(Vec::new()),
                };
                match responses.and_then(|responses| take(&mut responses.into_iter())) {
                    Ok(results) => Ok((guard, results)),
                    Err(error) => {
                        // If this fails, the node deletes the entry in the background.
                        let _ = Box::pin(guard.leave(context)).await;
                        Err(error.without_effect())
                    }
                }
            };
            finish(caller.finish(request.acquire(session, context, take_turn).await))
        });
        if is_try {
            return call.waits_until("the attempt completed").refuse_zero_timeout(REMOVE_TIMEOUT);
        }
        let remedy = "to acquire a lock without waiting, call `try_acquire`, `try_read` or \
                      `try_write`";
        let call = call.waits_until("the lock was acquired").refuse_zero_timeout(remedy);
        call.explain_timeout(move |token| {
            contenders.store().count_lock_event(|| LockEvent::TimedOut);
            contenders.describe(own_lease, token)
        })
    }

    fn without_reads<R: 'static>(self, finish: Finish<(), R>) -> Call<R> {
        self.into_call(Vec::new(), Box::new(|_| Ok(())), finish)
    }
}

impl fmt::Debug for AcquireRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.session.fmt(f)
    }
}

impl Acquire {
    /// Creates a request that waits for its turn.
    pub(super) fn waiting(entry: Result<EntryRequest>, contenders: ContenderQuery) -> Self {
        let request =
            AcquireRequest { lock: Some((entry, contenders)), ..AcquireRequest::default() };
        let make = |request: AcquireRequest| request.without_reads(|granted| Ok(granted?.0));
        Self { call: LazyCall::new(request, make) }
    }

    /// Adds reads that run at the grant. The request then returns the guard and their results.
    ///
    /// The reads see one state of the store, in which the caller holds the lock. They are
    /// linearizable, but need no round trip of their own. A client needs one, to its member, if it
    /// has waited for the lock, if a semaphore has more than 16 entries, or if the reads take
    /// nearly all of `max_txn_ops`. Pass several reads as a tuple or a `Vec`: see [`LockRead`].
    ///
    /// The request also has the errors of the reads, and then releases the lock. It fails with
    /// [`is_invalid`](crate::Error::is_invalid) if it was polled before this call.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("shoes", "41").await?;
    ///
    /// let (guard, shoes) = store.lock("stock").acquire().then(store.get("shoes")).await?;
    /// assert_eq!(shoes.kv.unwrap().value(), b"41");
    /// guard.release().then(store.put("shoes", "40")).await?;
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn then<R: LockRead>(self, reads: R) -> Acquire<(LockGuard, R::Response)> {
        self.with_reads(reads, |granted| granted)
    }
}

impl Acquire<Option<LockGuard>> {
    /// Creates a request that acquires a lock only if it need not wait.
    pub(super) fn trying(entry: Result<EntryRequest>, contenders: ContenderQuery) -> Self {
        let lock = Some((entry, contenders));
        let request = AcquireRequest { lock, is_try: true, ..AcquireRequest::default() };
        let make = |request: AcquireRequest| {
            request.without_reads(|granted| none_if_busy(granted.map(|(guard, ())| guard)))
        };
        Self { call: LazyCall::new(request, make) }
    }

    /// Adds reads that run if the lock is granted, as for a request that waits.
    pub fn then<R: LockRead>(self, reads: R) -> Acquire<Option<(LockGuard, R::Response)>> {
        self.with_reads(reads, none_if_busy)
    }
}

impl<R> Acquire<R> {
    pub(super) fn new(make: impl FnOnce(SessionOptions) -> Call<R> + Send + 'static) -> Self {
        let make = |request: AcquireRequest| make(request.session);
        Self { call: LazyCall::new(AcquireRequest::default(), make) }
    }

    fn with_reads<L: LockRead, U: 'static>(
        self,
        reads: L,
        finish: Finish<L::Response, U>,
    ) -> Acquire<U> {
        let mut ops = Vec::new();
        let take = reads.split(&mut ops);
        Acquire { call: self.call.remake(move |request| request.into_call(ops, take, finish)) }
    }

    /// Sets the TTL of the session: how long others wait after this process has died.
    ///
    /// The default is 10 s. A TTL below the [minimum](crate::lease::OpenSession) is raised to the
    /// minimum. The TTL does not limit how long a living process holds the guard. Each distinct TTL
    /// needs another shared session, so do not compute one for each request.
    ///
    /// A caller that dies while it waits keeps its position, so it also delays the later callers
    /// for up to one TTL.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.call.change_options(|request| request.session.ttl = Some(ttl));
        self
    }

    /// Frees the guard as soon as the cluster sees that this process is gone, even before the TTL.
    ///
    /// Fenced writes and tokens stay safe, but `valid_until` promises nothing: see
    /// [`OpenSession::end_on_crash`](crate::lease::OpenSession::end_on_crash).
    pub fn end_on_crash(mut self) -> Self {
        self.call.change_options(|request| request.session.ends_on_crash = true);
        self
    }

    /// Uses a session of your own, so that the guard ends with the other keys of its lease.
    ///
    /// The request and its guard keep the session open. If the session ends, the request fails with
    /// [`Lost`](crate::ErrorKind::Lost). It fails with [`is_invalid`](crate::Error::is_invalid) if
    /// the session belongs to another node or scope, or if [`ttl`](Self::ttl) or
    /// [`end_on_crash`](Self::end_on_crash) is set too.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let session = store.session(std::time::Duration::from_secs(30)).await?;
    /// let guard = store.lock("import").acquire().session(&session).await?;
    /// guard.store().put("import/running-on", "node 3").lease(session.lease()).await?;
    ///
    /// // The lock and the key end together.
    /// session.close().await?;
    /// assert!(guard.is_lost());
    /// assert_eq!(store.get("import/running-on").await?.kv, None);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn session(mut self, session: &Session) -> Self {
        self.call
            .change_options(|request| request.session.own = Some(session.session_ref().into()));
        self
    }
}

/// Returns the results that the entry has `carried`, or runs the reads now.
fn read_at_grant<'a>(
    reads: &'a GrantReads,
    guard: &'a LockGuard,
    carried: Option<TxnCommandResponse>,
    context: &'a CallContext,
) -> BoxFuture<'a, Result<Vec<OpResponse>>> {
    // The box keeps the code out of the host's crate.
    Box::pin(async move {
        // Carried reads can fail because of a compaction, which later ones survive.
        if let Some(carried) = carried
            && let Ok(response) = reads.convert(carried).await
        {
            return Ok(response.responses);
        }
        let response = repeat_after_timeout(|| reads.run(guard.entry(), context)).await?;
        if !response.succeeded() {
            guard.entry().mark_gone();
            return Err(guard.entry().lost_error());
        }
        Ok(response.responses)
    })
}

/// Returns `None` for a try that would have had to wait.
fn none_if_busy<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.find_cause::<QueueBusy>().is_some() => Ok(None),
        result => result.map(Some),
    }
}
