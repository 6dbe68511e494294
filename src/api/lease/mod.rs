//! Leases: the keys that are attached to a lease are deleted unless it is renewed in time.
//!
//! The state machine defines what a lease is and when it expires (`state_machine/lease.rs`).
//! `requests/leases/managed.rs` computes how long the holder of a lease can rely on it. This module
//! contains only the requests. `api/session.rs` contains sessions, whose leases the backend renews.
//!
//! # Invariants
//!
//! - A TTL is rounded up to whole milliseconds and raised to the minimum before it is proposed.
//!   Every member uses the proposed TTL unchanged.
//! - A request through a scoped handle reaches only the leases of its scope. The state machine
//!   checks this when it applies a write, and the member when it executes a read. Lease ids are
//!   unique in the whole store, not only in a scope.

mod lease_queries;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::lease_queries::TimeToLive;
pub(super) use self::lease_queries::TimeToLiveMethod;
pub(crate) use self::lease_queries::leases;
use super::call::{Call, Method, MethodCall, Steps, SubmitContext, Submitted, impl_call};
use super::response::{GrantResponse, Header, KeepAliveResponse, RevokeResponse};
use crate::api::{Scope, Store};
use crate::base::ids::{Index, LeaseId};
use crate::error::{Error, Result};
use crate::requests::command::{self, Granted, Renew, Renewed, Revoke, Revoked};
use crate::requests::write;
use crate::state_machine::Rejection;
use crate::state_machine::lease::MAX_TTL_MS;

/// A request for a new lease, created by [`Store::grant`](crate::Store::grant).
///
/// [`Put::lease`](crate::kv::Put::lease) attaches keys to the lease. They are deleted when the
/// lease is [revoked](crate::Store::revoke) or expires. It expires when its TTL has passed since
/// the grant or the last [renewal](crate::Store::keep_alive), never earlier. A grant does not
/// create a revision.
///
/// The TTL is rounded up to whole milliseconds, and raised to the minimum of one and a half
/// [election timeouts](crate::Config::election_timeout). The response contains the effective TTL.
///
/// For a lease that lasts as long as the process, use a [session](crate::Store::session), which the
/// node renews.
///
/// A lease belongs to the [scope](crate::Store::scoped) of the handle that it is granted through.
/// Only keys in that scope can be attached to it.
///
/// # Errors
///
/// [`is_invalid`](Error::is_invalid) for a TTL of more than 9,000,000,000 seconds,
/// [`LeaseExists`](crate::ErrorKind::LeaseExists) if there is a lease with the given
/// [`id`](Grant::id), and the errors of [`Put`](crate::kv::Put) that do not concern keys.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use std::time::Duration;
///
/// let lease = store.grant(Duration::from_secs(60)).await?;
/// store.put("workers/7", "here").lease(lease.id).await?;
///
/// store.revoke(lease.id).await?;
/// assert_eq!(store.get("workers/7").await?.kv, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Grant {
    pub(in crate::api) call: MethodCall<GrantMethod>,
}

impl_call!(Grant -> GrantResponse);

#[derive(Debug)]
pub(crate) struct GrantMethod {
    lease: LeaseId,
    ttl: Duration,
}

impl GrantMethod {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { lease: LeaseId::default(), ttl }
    }
}

impl Grant {
    /// Sets the id of the lease. By default, or with id 0, an unused id is chosen.
    ///
    /// An id can be used again after its lease is gone. Ids belong to the whole store, so a lease
    /// of another scope may already use the id.
    pub fn id(mut self, id: LeaseId) -> Self {
        self.call.method_mut().lease = id;
        self
    }
}

impl Method for GrantMethod {
    type BackendResponse = Granted;
    type Response = GrantResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let ttl = effective_ttl(self.ttl, context.store.backend_limits().min_ttl)?;
        let scope = context.store.scope().lease_scope();
        context.write(command::Grant { lease: self.lease, ttl, scope, process: None })
    }

    fn finish(&mut self, store: &Store, granted: Granted) -> Result<Steps<GrantResponse>> {
        let header = Header::new(store, store.info().revision);
        let ttl = Duration::from_millis(granted.ttl);
        Ok(Steps::Done(GrantResponse { header, id: granted.lease, ttl }))
    }
}

/// Creates a call that ends a lease and deletes its keys.
pub(crate) fn revoke(store: &Store, lease: LeaseId) -> Call<RevokeResponse> {
    Call::new(store, async move |context| {
        let scope = context.store.scope().lease_scope();
        let revocation = Revoke { lease, granted_at: Index::default(), scope };
        let Revoked { revision } = context.write(revocation).await?;
        Ok(RevokeResponse { header: Header::new(&context.store, revision) })
    })
}

/// Creates a call that renews a lease once.
pub(crate) fn keep_alive(store: &Store, lease: LeaseId) -> Call<KeepAliveResponse> {
    Call::new(store, async move |context| {
        let is_plain_handle =
            context.store.scope().with_fence(None).with_holder(None) == Scope::default();
        let Renewed(mut renewed) = if is_plain_handle {
            context.submit(write::KeepAlive { lease }).await?
        } else {
            // This handle is scoped or restricted, so its renewal needs a separate log entry. The
            // backend combines `KeepAlive` requests into one entry, and that entry is not checked
            // for scope or access.
            context.write(renew_command(&context.store, lease)).await?
        };
        let terms = renewed.pop().flatten().ok_or(Rejection::LeaseNotFound(lease))?;
        let header = Header::new(&context.store, context.store.info().revision);
        Ok(KeepAliveResponse { header, ttl: Duration::from_millis(terms.ttl) })
    })
}

/// Returns a command that renews `lease` for its full TTL, if the lease is in the handle's scope.
pub(crate) fn renew_command(store: &Store, lease: LeaseId) -> Renew {
    Renew { leases: vec![(lease, Index::default())], scope: store.scope().lease_scope() }
}

/// Returns a TTL in milliseconds, rounded up and raised to the minimum. Fails if it is too long.
pub(crate) fn effective_ttl(ttl: Duration, min: Duration) -> Result<u64> {
    let millis =
        |span: Duration| u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    let effective = millis(ttl.max(min));
    if effective > MAX_TTL_MS {
        let longest = Duration::from_millis(MAX_TTL_MS);
        let text = format!("lease TTL too long: {ttl:?} (limit {longest:?})");
        return Err(Error::invalid(text));
    }
    Ok(effective)
}
