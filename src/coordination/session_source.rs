//! The session of a direct call: where it comes from, and how the call continues after its loss.
//!
//! Locks and claims use a shared session. A campaign and a participant of a double barrier open a
//! private one, which ends with their guard.

use std::fmt;
use std::time::Duration;

use super::role::DEFAULT_TTL;
use super::wait_queue::{Entered, FirstEntry};
use crate::api::call::CallContext;
use crate::api::{
    LeaseChoice, SessionHold, SessionRef, SessionTerms, Store, check_guards_allowed, run_fenced,
};
use crate::base::ids::LeaseId;
use crate::error::{Error, ErrorKind, Result};

/// Where a call gets its session.
pub(super) enum SessionSource {
    Opened { kind: SessionKind, ttl: Duration, ends_on_crash: bool },
    Own(SessionHold),
}

/// The session that a call uses unless the caller passes its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionKind {
    /// The backend keeps the session for all calls with the same options.
    Shared,
    /// The session ends with the call, or with the guard that the call returns.
    Private,
}

impl SessionSource {
    /// Checks the options of a call of `store`.
    pub(super) fn new(store: &Store, kind: SessionKind, options: SessionOptions) -> Result<Self> {
        let SessionOptions { ttl, ends_on_crash, own } = options;
        match own {
            None => Ok(Self::Opened { kind, ttl: ttl.unwrap_or(DEFAULT_TTL), ends_on_crash }),
            Some(_) if ttl.is_some() || ends_on_crash => Err(Error::invalid(
                "`ttl` and `end_on_crash` do not apply to a session of your own: set them when you \
                 open that session",
            )),
            Some(own) => own.check_usable_by(store).map(|()| Self::Own(own)),
        }
    }

    /// Runs `attempt`, which waits for other clients. Repeats it after the loss of its session,
    /// unless the session is the caller's own.
    pub(super) async fn wait<T, F: Future<Output = Result<T>>>(
        &self,
        context: &CallContext,
        attempt: impl Fn(SessionRef) -> F,
    ) -> Result<T> {
        self.wait_in_queue(context, None, |session_ref, _| attempt(session_ref)).await
    }

    /// Like [`wait`](Self::wait). If that opens a session, `attempt` may receive the `first` entry.
    pub(super) async fn wait_in_queue<T, F: Future<Output = Result<T>>>(
        &self,
        context: &CallContext,
        first: Option<&FirstEntry>,
        attempt: impl Fn(SessionRef, Option<Entered>) -> F,
    ) -> Result<T> {
        let store = &context.store;
        loop {
            // The grant is repeated after a timeout, so it needs the time of a repeated request.
            let timeout = context.request_timeout().max(store.backend_limits().retry_timeout());
            let next = || self.next(context, timeout, first);
            let (session, entered) = repeat_after_timeout(next).await?;
            match session.run(attempt(SessionRef::clone(&session), entered)).await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => self.recover(store, &session, error).await?,
            }
        }
    }

    /// Like [`wait`](Self::wait), for an `attempt` that waits for no other client.
    ///
    /// Returns `None` without an attempt unless `looks_possible`, because opening a session is a
    /// write.
    pub(super) async fn try_now<T, L, F>(
        &self,
        context: &CallContext,
        looks_possible: impl Fn() -> L,
        attempt: impl Fn(SessionRef) -> F,
    ) -> Result<Option<T>>
    where
        L: Future<Output = Result<bool>>,
        F: Future<Output = Result<Option<T>>>,
    {
        let store = &context.store;
        loop {
            let is_possible = match self {
                Self::Opened { .. } => looks_possible().await?,
                Self::Own(session) => session.run(looks_possible()).await?,
            };
            if !is_possible {
                return Ok(None);
            }
            let (session, _) = self.next(context, context.request_timeout(), None).await?;
            match session.run(attempt(SessionRef::clone(&session))).await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => self.recover(store, &session, error).await?,
            }
        }
    }

    /// Returns whether the next attempt needs no grant.
    pub(super) fn is_open(&self, store: &Store) -> bool {
        match *self {
            Self::Opened { kind, ttl, ends_on_crash } => {
                kind == SessionKind::Shared
                    && SessionHold::is_shared_open(store, ttl, ends_on_crash)
            }
            Self::Own(_) => true,
        }
    }

    /// Returns the session for the next attempt. `timeout` applies to its grant.
    async fn next(
        &self,
        context: &CallContext,
        timeout: Duration,
        first: Option<&FirstEntry>,
    ) -> Result<(SessionHold, Option<Entered>)> {
        let store = &context.store;
        check_guards_allowed(store)?;
        let (kind, terms) = match *self {
            Self::Opened { kind, ttl, ends_on_crash } => {
                (kind, SessionTerms { ttl, is_tied: ends_on_crash, timeout })
            }
            Self::Own(ref session) => return Ok((session.clone(), None)),
        };
        let choice = LeaseChoice::default();
        let open = async {
            let choice = first.map(|_| &choice);
            match kind {
                SessionKind::Shared => SessionHold::shared(store, terms, choice).await,
                SessionKind::Private => {
                    let session = Box::pin(terms.open(&store.unfenced(), choice)).await?;
                    Ok(SessionHold::from(&session))
                }
            }
        };
        let open = async {
            match first {
                Some(first) => first.enter_with(context, &choice, open, |hold| hold).await,
                None => Ok((open.await?, None)),
            }
        };
        run_fenced(store, open).await
    }

    /// Prepares the next attempt. Fails with `error`, unless its cause is the loss of a session
    /// that the call can replace.
    async fn recover(&self, store: &Store, session_ref: &SessionRef, error: Error) -> Result<()> {
        let Self::Opened { kind, .. } = self else { return Err(error) };
        if error.kind() != ErrorKind::Lost {
            return Err(error);
        }
        store.scope().check_fences()?;
        // The key is gone. Only the cluster knows whether it has gone together with the lease.
        let checked = Box::pin(session_ref.check_lease()).await;
        if !session_ref.is_lost() {
            return checked.and(Err(error));
        }
        if *kind == SessionKind::Private {
            session_ref.revoke_if_lost();
        }
        Ok(())
    }
}

/// Repeats `step` while its requests time out, so that a call waits through an outage.
pub(super) async fn repeat_after_timeout<T, F: Future<Output = Result<T>>>(
    step: impl Fn() -> F,
) -> Result<T> {
    loop {
        match step().await {
            Err(error) if error.kind() == ErrorKind::Timeout => {}
            result => return result,
        }
    }
}

/// The options `ttl`, `end_on_crash` and `session` of a call.
#[derive(Default)]
pub(super) struct SessionOptions {
    pub(super) ttl: Option<Duration>,
    pub(super) ends_on_crash: bool,
    pub(super) own: Option<SessionHold>,
}

impl SessionOptions {
    pub(super) fn own_lease(&self) -> Option<LeaseId> {
        self.own.as_ref().map(|own| own.lease())
    }
}

impl fmt::Debug for SessionOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionOptions")
            .field("ttl", &self.ttl)
            .field("ends_on_crash", &self.ends_on_crash)
            .field("own", &self.own_lease())
            .finish()
    }
}
