//! `Acquire`, the request for a lock, a read-write lock or a permit, and the session that it uses.

use std::fmt;
use std::time::Duration;

use super::guard::LockGuard;
use super::role::DEFAULT_TTL;
use super::wait_queue::{ContenderQuery, LockRule};
use crate::api::call::{Call, CallContext, LazyCall, impl_call};
use crate::api::{Session, SessionHold, SessionRef, check_guards_allowed, run_fenced};
use crate::base::lock_record::LockEvent;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind, Result};

/// A request for a lock, created by [`Lock::acquire`](crate::lock::Lock::acquire) and the similar
/// methods of locks, read-write locks and semaphores.
///
/// The caller enters the wait queue when the request is first polled. That costs one write. If the
/// request is dropped or times out, the caller leaves the queue in the background, even if its turn
/// has come. To keep the position in a loop with `select!`, create the request before the loop and
/// poll it by `&mut`. Options have no effect after the first poll.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use std::time::Duration;
///
/// match store.lock("stock").acquire().timeout(Duration::from_secs(2)).await {
///     Ok(guard) => println!("holding the lock with the token {}", guard.token()),
///     Err(error) if error.is_contended() => println!("busy: {error}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
///
/// # The session
///
/// A lock belongs to a [session](Session), so that it is freed if its process dies. The node or the
/// client keeps that session. It opens one at the first use and after a loss, and closes it when it
/// has had no guard and no waiter for one to two thirds of its TTL. Requests share a session if
/// they have the same options, and their handles have the same scope and access.
///
/// If a shared session is lost, its guards stay lost, and its waiters enter their queues again.
///
/// # Errors
///
/// - [`Timeout`](ErrorKind::Timeout) after a [`timeout`](Self::timeout).
///   [`is_contended`](Error::is_contended) then says whether the lock was busy.
/// - [`Lost`](ErrorKind::Lost) if another client deletes the key of the caller in the wait queue,
///   if the handle loses a fence, or if a [session of your own](Self::session) ends.
/// - [`Closed`](ErrorKind::Closed) if the node or the client closes, or is about to.
/// - [`is_invalid`](Error::is_invalid) if the name is empty, if the options do not fit together, or
///   if the request uses the [store](LockGuard::store) of a guard and would wait for that guard.
/// - The errors of [`OpenSession`](crate::lease::OpenSession), and those of
///   [`Put`](crate::kv::Put) that do not concern keys.
///
/// The lock is not held after an error, so the [outcome](Error::outcome) is never unknown.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Acquire<R = LockGuard> {
    call: LazyCall<LockRequest, R>,
}

impl_call!(Acquire<R> -> R);

struct LockRequest {
    contenders: ContenderQuery,
    rule: Result<LockRule>,
    options: SessionOptions,
}

#[derive(Default)]
struct SessionOptions {
    ttl: Option<Duration>,
    ends_on_crash: bool,
    own: Option<Result<SessionHold>>,
}

impl Acquire {
    /// Creates a request that waits for its turn.
    pub(super) fn waiting(rule: Result<LockRule>, contenders: ContenderQuery) -> Self {
        Self::new(rule, contenders, |LockRequest { contenders, rule, options }| {
            let own_lease = options.own.as_ref().and_then(|own| Some(own.as_ref().ok()?.lease()));
            let call = Call::new(contenders.store(), async move |context| {
                let rule = rule?;
                if context.has_zero_timeout() {
                    let text = "the timeout is zero: to acquire a lock without waiting, call \
                                `try_acquire`, `try_read` or `try_write`";
                    return Err(Error::new(ErrorKind::Timeout, text));
                }
                let started_at = context.store.now();
                let sessions = SessionSource::new(options)?;
                let context = context.for_retries();
                loop {
                    // Like the write that enters the queue, the grant is repeated after a timeout.
                    let session = match sessions.next(&context).await {
                        Err(error) if error.kind() == ErrorKind::Timeout => continue,
                        session => session?,
                    };
                    let attempt = async {
                        hand_over(rule.acquire(&session, &context).await?, started_at).await
                    };
                    match session.run(attempt).await {
                        Ok(guard) => return Ok(guard),
                        Err(error) => sessions.check_retryable(&session, error, &context).await?,
                    }
                }
            });
            call.waits_until("the lock was acquired").explain_timeout(move |token| {
                contenders.store().count_lock_event(|| LockEvent::TimedOut);
                contenders.describe(own_lease, token)
            })
        })
    }
}

impl Acquire<Option<LockGuard>> {
    /// Creates a request that acquires a lock only if it need not wait.
    pub(super) fn trying(rule: Result<LockRule>, contenders: ContenderQuery) -> Self {
        Self::new(rule, contenders, |LockRequest { contenders, rule, options }| {
            let call = Call::new(contenders.store(), async move |context| {
                let rule = rule?;
                if context.has_zero_timeout() {
                    let text = "the timeout is zero, but the attempt needs a response from the \
                                cluster: remove the timeout; an attempt never waits for a holder";
                    return Err(Error::new(ErrorKind::Timeout, text));
                }
                let started_at = context.store.now();
                let sessions = SessionSource::new(options)?;
                loop {
                    // Look first, because opening a session is a write too.
                    if !rule.looks_free(&context).await? {
                        return Ok(None);
                    }
                    let session = sessions.next(&context).await?;
                    let attempt = async {
                        match rule.try_acquire(&session, &context).await? {
                            Some(guard) => hand_over(guard, started_at).await.map(Some),
                            None => Ok(None),
                        }
                    };
                    match session.run(attempt).await {
                        Ok(guard) => return Ok(guard),
                        Err(error) => sessions.check_retryable(&session, error, &context).await?,
                    }
                }
            });
            call.waits_until("the attempt completed")
        })
    }
}

impl<R> Acquire<R> {
    fn new(
        rule: Result<LockRule>,
        contenders: ContenderQuery,
        make: impl FnOnce(LockRequest) -> Call<R> + Send + 'static,
    ) -> Self {
        let request = LockRequest { contenders, rule, options: SessionOptions::default() };
        Self { call: LazyCall::new(request, make) }
    }

    /// Sets the TTL of the session: how long others wait for the lock after this process has died.
    ///
    /// The default is 10 s. A TTL below the [minimum](crate::lease::OpenSession) is raised to the
    /// minimum. The TTL does not limit how long a living process holds the lock. Each distinct TTL
    /// needs a session of its own, so do not compute one for each request.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.call.change_options(|request| request.options.ttl = Some(ttl));
        self
    }

    /// Frees the lock as soon as the cluster sees that this process is gone, before the TTL passes.
    ///
    /// Fenced writes and tokens stay safe, but `valid_until` promises nothing: see
    /// [`OpenSession::end_on_crash`](crate::lease::OpenSession::end_on_crash).
    pub fn end_on_crash(mut self) -> Self {
        self.call.change_options(|request| request.options.ends_on_crash = true);
        self
    }

    /// Uses a session of your own, so that the lock ends together with the other keys of its lease.
    ///
    /// The request and its guard keep the session open. If the session ends, the request fails with
    /// [`Lost`](ErrorKind::Lost). It fails with [`is_invalid`](Error::is_invalid) if the session
    /// belongs to another node or scope, or if [`ttl`](Self::ttl) or
    /// [`end_on_crash`](Self::end_on_crash) is set too.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let session = store.session(std::time::Duration::from_secs(30)).await?;
    /// let guard = store.lock("import").acquire().session(&session).await?;
    /// guard.store().put("import/running-on", "node 3").lease(session.lease()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn session(mut self, session: &Session) -> Self {
        self.call.change_options(|request| {
            request.options.own = Some(SessionHold::new(request.contenders.store(), session));
        });
        self
    }
}

impl fmt::Debug for LockRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SessionOptions { ttl, ends_on_crash, .. } = &self.options;
        let mut request = f.debug_struct("LockRequest");
        request.field("ttl", ttl).field("ends_on_crash", ends_on_crash).finish_non_exhaustive()
    }
}

/// Makes `guard` the guard of a direct call, and counts it in the metrics.
async fn hand_over(guard: LockGuard, started_at: Instant) -> Result<LockGuard> {
    let mut guard = guard.for_caller().await?;
    guard.count_grant(started_at);
    Ok(guard)
}

/// Where a request gets its session.
enum SessionSource {
    Shared { ttl: Duration, ends_on_crash: bool },
    Own(SessionHold),
}

impl SessionSource {
    fn new(SessionOptions { ttl, ends_on_crash, own }: SessionOptions) -> Result<Self> {
        match own {
            None => Ok(Self::Shared { ttl: ttl.unwrap_or(DEFAULT_TTL), ends_on_crash }),
            Some(_) if ttl.is_some() || ends_on_crash => Err(Error::invalid(
                "`ttl` and `end_on_crash` do not apply to a session of your own: set them when you \
                 open that session",
            )),
            Some(own) => own.map(Self::Own),
        }
    }

    /// Returns the session for the next attempt.
    async fn next(&self, context: &CallContext) -> Result<SessionHold> {
        let store = &context.store;
        check_guards_allowed(store)?;
        match self {
            Self::Shared { ttl, ends_on_crash } => {
                run_fenced(store, SessionHold::shared(context, *ttl, *ends_on_crash)).await
            }
            Self::Own(session) => Ok(session.clone()),
        }
    }

    /// Fails with `error`, unless its cause is the loss of a shared session.
    async fn check_retryable(
        &self,
        session_ref: &SessionRef,
        error: Error,
        context: &CallContext,
    ) -> Result<()> {
        if matches!(self, Self::Own(_)) || error.kind() != ErrorKind::Lost {
            return Err(error);
        }
        context.store.scope().check_fences()?;
        // The key is gone. Only the cluster knows whether it has gone together with the lease.
        let checked = Box::pin(session_ref.check_lease()).await;
        if session_ref.is_lost() { Ok(()) } else { checked.and(Err(error)) }
    }
}
