//! The session of a call: where it comes from, and how the call continues after its loss.
//!
//! Locks and claims use a shared session. A campaign and a participant of a double barrier open a
//! private one, which ends with their guard.

use std::fmt;
use std::time::Duration;

use super::role::DEFAULT_TTL;
use super::wait_queue::{Entered, EntryRequest};
use crate::api::call::CallContext;
use crate::api::{
    LeaseChoice, SessionHold, SessionRef, SessionTerms, Store, check_guards_allowed, run_fenced,
};
use crate::base::ids::LeaseId;
use crate::error::{Error, ErrorKind, Result};

/// The session of one call. It is opened at the first attempt, and again after a loss.
pub(super) struct CallSession {
    kind: SessionKind,
    ttl: Duration,
    ends_on_crash: bool,
    /// The entry that was created together with the session of a loop, until the call takes it.
    /// The box keeps the futures of all other calls small.
    entered: Option<Box<Entered>>,
    /// `None` until the call has opened a session.
    hold: Option<SessionHold>,
}

/// Where a call gets its session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionKind {
    /// The backend keeps the session for all calls with the same options.
    Shared,
    /// The session ends with the call, or with the guard that the call returns.
    Private,
    /// The application has passed the session.
    Own,
    /// The call is a step of a loop or of another call, which replaces the session after a loss.
    Outer,
}

impl CallSession {
    /// Checks the options of a call of `store`. `kind` applies unless they contain a session.
    pub(super) fn new(store: &Store, kind: SessionKind, options: SessionOptions) -> Result<Self> {
        let SessionOptions { ttl, ends_on_crash, own } = options;
        if let Some(own) = &own {
            if ttl.is_some() || ends_on_crash {
                return Err(Error::invalid(
                    "`ttl` and `end_on_crash` do not apply to a session of your own: set them when \
                     you open that session",
                ));
            }
            own.check_usable_by(store)?;
        }
        let kind = if own.is_some() { SessionKind::Own } else { kind };
        Ok(Self { kind, ttl: ttl.unwrap_or(DEFAULT_TTL), ends_on_crash, entered: None, hold: own })
    }

    /// Uses the session of an outer loop or call, which may have `entered` the queue already.
    pub(super) fn outer(session_ref: &SessionRef, entered: Option<Entered>) -> Self {
        let hold = Some(session_ref.into());
        let entered = entered.map(Box::new);
        Self { kind: SessionKind::Outer, ttl: DEFAULT_TTL, ends_on_crash: false, entered, hold }
    }

    /// Returns whether [`open`](Self::open) needs no grant.
    pub(super) fn is_open(&self, store: &Store) -> bool {
        self.hold.is_some()
            || self.kind == SessionKind::Shared
                && SessionHold::is_shared_open(store, self.ttl, self.ends_on_crash)
    }

    /// Runs `steps`, which need no session. Fails if the call has a session, and that ends first.
    pub(super) async fn run<T>(&self, steps: impl Future<Output = Result<T>>) -> Result<T> {
        match &self.hold {
            Some(hold) => hold.run(steps).await,
            None => steps.await,
        }
    }

    /// Returns the session. Also returns the `first` entry, if the grant has shared its commit.
    pub(super) async fn open(
        &mut self,
        context: &CallContext,
        first: Option<&EntryRequest>,
    ) -> Result<(&SessionRef, Option<Entered>)> {
        let store = &context.store;
        if self.kind != SessionKind::Outer {
            check_guards_allowed(store)?;
        }
        let (hold, entered) = match self.hold.take() {
            Some(hold) => (hold, self.entered.take().map(|entered| *entered)),
            None => run_fenced(store, self.open_new(context, first)).await?,
        };
        Ok((self.hold.insert(hold), entered))
    }

    async fn open_new(
        &self,
        context: &CallContext,
        first: Option<&EntryRequest>,
    ) -> Result<(SessionHold, Option<Entered>)> {
        let timeout = context.request_timeout();
        let terms = SessionTerms { ttl: self.ttl, is_tied: self.ends_on_crash, timeout };
        let choice = LeaseChoice::default();
        let open = async {
            let choice = first.map(|_| &choice);
            if self.kind == SessionKind::Shared {
                return SessionHold::shared(&context.store, terms, choice).await;
            }
            let session = Box::pin(terms.open(&context.store.unfenced(), choice)).await?;
            Ok(session.session_ref().into())
        };
        match first {
            Some(first) => first.enter_with_grant(context, &choice, open, |hold| hold).await,
            None => Ok((open.await?, None)),
        }
    }

    /// Gives up the session after an attempt has failed. Fails with `error`, unless its cause is
    /// the loss of a session that the call can replace.
    pub(super) async fn recover(&mut self, store: &Store, error: Error) -> Result<()> {
        let is_replaceable = matches!(self.kind, SessionKind::Shared | SessionKind::Private);
        let Some(session) = self.hold.take().filter(|_| is_replaceable) else { return Err(error) };
        if error.kind() != ErrorKind::Lost {
            return Err(error);
        }
        store.scope().check_fences()?;
        // The key is gone. Only the cluster knows whether it has gone together with the lease.
        let checked = Box::pin(session.check_lease()).await;
        if !session.is_lost() {
            return checked.and(Err(error));
        }
        if self.kind == SessionKind::Private {
            session.revoke_if_lost();
        }
        Ok(())
    }

    /// Runs `attempt`, which waits for other clients, and repeats it after the loss of its session.
    ///
    /// A call that only waits in a wait queue uses [`EntryRequest::acquire`] instead.
    pub(super) async fn wait<T, F: Future<Output = Result<T>>>(
        mut self,
        context: &CallContext,
        attempt: impl Fn(SessionRef) -> F,
    ) -> Result<T> {
        loop {
            let (session_ref, _) = match self.open(context, None).await {
                Err(error) if error.kind() == ErrorKind::Timeout => continue,
                opened => opened?,
            };
            match session_ref.run(attempt(session_ref.clone())).await {
                Ok(output) => return Ok(output),
                Err(error) => self.recover(&context.store, error).await?,
            }
        }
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
