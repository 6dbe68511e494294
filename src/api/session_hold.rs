//! Holds, which keep a session open, and the sessions that calls open for their callers.
//!
//! `requests/leases/managed/holds.rs` counts the holds.

use std::ops::Deref;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use twox_hash::XxHash3_64;

use super::lag::is_slow;
use super::retry::pause;
use super::{Session, SessionRef, Store};
use crate::base::ids::LeaseId;
use crate::base::latch::Latch;
use crate::base::sync::OnceLock;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{HoldKind, SessionKey, SharedLease, stopping_error};

/// Keeps a session open. Dropping the last hold closes it in the background, unless it is shared.
pub(crate) struct SessionHold {
    session_ref: SessionRef,
    kind: HoldKind,
}

impl SessionHold {
    pub(super) fn of(session_ref: SessionRef, kind: HoldKind) -> Self {
        session_ref.managed_lease.add_hold(kind);
        Self { session_ref, kind }
    }

    /// Returns a hold on the shared session for the scope and the access of `store`.
    ///
    /// Opens that session if there is none, with the errors of [`Store::session`].
    pub(crate) async fn shared(
        store: &Store,
        terms: SessionTerms,
        choice: Option<&LeaseChoice>,
    ) -> Result<Self> {
        let SessionTerms { ttl, is_tied, timeout } = terms;
        let key = shared_key(store, ttl, is_tied);
        let sessions = &store.backend().caller_state().sessions;
        loop {
            let open = || {
                // Other callers wait for this request too, so a very long timeout does not apply.
                let longest =
                    store.backend_limits().retry_timeout().max(store.backend().default_timeout());
                let chosen = choice.and_then(|choice| choice.choose(store));
                open_shared(store.unfenced(), key.clone(), timeout.min(longest), chosen).boxed()
            };
            match sessions.get(store.now(), &key, open) {
                SharedLease::Opening(opening) => opening.await?,
                SharedLease::Open(managed_lease) => {
                    let session_ref = SessionRef { store: store.unfenced(), managed_lease };
                    return Ok(Self::of(session_ref, HoldKind::Handle));
                }
            }
        }
    }

    /// Returns whether [`shared`](Self::shared) would need no write.
    pub(crate) fn is_shared_open(store: &Store, ttl: Duration, is_tied: bool) -> bool {
        store
            .backend()
            .caller_state()
            .sessions
            .is_open(store.now(), &shared_key(store, ttl, is_tied))
    }
}

/// The options of a session that a call opens for its caller.
#[derive(Clone, Copy)]
pub(crate) struct SessionTerms {
    pub(crate) ttl: Duration,
    pub(crate) is_tied: bool,
    /// The timeout of the grant.
    pub(crate) timeout: Duration,
}

impl SessionTerms {
    /// Opens a session. Fails like [`Store::session`].
    pub(crate) async fn open(self, store: &Store, choice: Option<&LeaseChoice>) -> Result<Session> {
        self.open_with(store, choice.and_then(|choice| choice.choose(store))).await
    }

    async fn open_with(self, store: &Store, mut chosen: Option<LeaseId>) -> Result<Session> {
        loop {
            let open = store.session(self.ttl).timeout(self.timeout);
            let open = if self.is_tied { open.end_on_crash() } else { open };
            let result = match chosen {
                Some(id) => open.with_chosen_lease(id).await,
                None => open.await,
            };
            let is_id_refused = result.as_ref().is_err_and(|error| {
                matches!(error.kind(), ErrorKind::LeaseExists | ErrorKind::PermissionDenied)
            });
            if !is_id_refused || chosen.take().is_none() {
                // A lease that is granted after the error keeps no key, and expires.
                return result.map_err(Error::without_effect);
            }
        }
    }
}

/// Tells a caller the id of its session's lease as soon as the grant is submitted.
///
/// The caller can then attach a key to the lease, and both writes share one commit.
#[derive(Default)]
pub(crate) struct LeaseChoice(OnceLock<LeaseId>);

impl LeaseChoice {
    /// Returns a new id, unless this choice is used up or the backend may not use it.
    fn choose(&self, store: &Store) -> Option<LeaseId> {
        // A slow backend must be admitted before it enters a queue.
        if !store.backend().chooses_lease_ids() || is_slow(store) {
            return None;
        }
        let info = store.info();
        let process = info.client.unwrap_or(info.member.get());
        let unique = [process, store.unique_tag(), store.now().nanos()].map(u64::to_le_bytes);
        // Like a generated id, it is far from small numbers, and positive as a signed integer.
        let id = LeaseId::new((XxHash3_64::oneshot(unique.as_flattened()) >> 2) | (1 << 62));
        self.0.set(id).is_ok().then_some(id)
    }

    pub(crate) fn chosen(&self) -> Option<LeaseId> {
        self.0.get().copied()
    }
}

fn shared_key(store: &Store, ttl: Duration, is_tied: bool) -> SessionKey {
    let scope = store.scope();
    SessionKey { scope: scope.lease_scope(), access: scope.encoded_access(), ttl, is_tied }
}

async fn open_shared(
    store: Store,
    key: SessionKey,
    timeout: Duration,
    chosen: Option<LeaseId>,
) -> Result<()> {
    let terms = SessionTerms { ttl: key.ttl, is_tied: key.is_tied, timeout };
    let opened = terms.open_with(&store, chosen).await;
    let lease = opened.as_ref().ok().map(|session| &session.session_ref().managed_lease);
    store.backend().caller_state().sessions.insert(key, lease);
    opened.map(drop)
}

impl From<&SessionRef> for SessionHold {
    fn from(session_ref: &SessionRef) -> Self {
        Self::of(session_ref.clone(), HoldKind::Handle)
    }
}

impl Clone for SessionHold {
    fn clone(&self) -> Self {
        Self::of(self.session_ref.clone(), self.kind)
    }
}

impl Deref for SessionHold {
    type Target = SessionRef;

    fn deref(&self) -> &SessionRef {
        &self.session_ref
    }
}

impl Drop for SessionHold {
    fn drop(&mut self) {
        let SessionRef { store, managed_lease } = &self.session_ref;
        let must_close = managed_lease.remove_hold(self.kind);
        // If the session ended earlier, leave the lease alone: another session may have adopted it.
        if must_close && self.session_ref.end() {
            store.write_in_background(managed_lease.id().revocation().into());
        }
    }
}

/// Returns the flag that asks the guards of direct calls to finish.
pub(crate) fn guards_stopping(store: &Store) -> &Latch {
    &store.backend().caller_state().holders.guards.stop
}

/// Fails if a call of `store` must not return a guard, because the guards were asked to finish.
///
/// The backend would close before a new holder could finish, which would block the lock for a TTL.
/// A call through a fenced handle is part of work that is finishing, so it may continue.
pub(crate) fn check_guards_allowed(store: &Store) -> Result<()> {
    let is_refused = guards_stopping(store).is_set() && store.scope().fence().is_none();
    if is_refused { Err(stopping_error()) } else { Ok(()) }
}

/// Asks the guards of a stopping node to finish, and waits up to `grace` until none is left.
pub(crate) async fn finish_guards(store: &Store, grace: Duration) {
    let guards = &store.backend().caller_state().holders.guards;
    // The pause fails only if the backend has ended, and all guards are lost then.
    select(pin!(guards.stop_all()), pin!(pause(store, grace))).await;
}
