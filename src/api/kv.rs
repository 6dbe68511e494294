//! Puts and deletions.

mod parts;
#[cfg(test)]
mod tests;

use std::mem;
use std::time::Duration;

use bytes::Bytes;

use super::call::{Method, MethodCall, Steps, SubmitContext, Submitted, impl_call};
use super::lease::effective_ttl;
use super::response::{DeleteResponse, PutResponse};
use super::txn::{Op, OpKind, PutOp, put_if_revision};
use crate::api::Store;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::requests::command::{self, Deleted, Written};
use crate::state_machine::Command;
use crate::state_machine::txn::{DeleteCommand, ExtendedPutCommand, PutCommand};

/// Writes a value under a key. Created by [`Store::put`].
///
/// Every put creates a new revision, even if the value does not change. The request completes when
/// a majority of the voters has the put on disk. A put can also be an [`Op`] of a transaction.
///
/// # Errors
///
/// - [`is_invalid`](Error::is_invalid) for an empty key, or for options that contradict each other.
/// - [`TooLarge`](ErrorKind::TooLarge) if the key and the value exceed `max_request_bytes`.
/// - [`NoSpace`](ErrorKind::NoSpace) if the quota is reached or disks are full. The quota does
///   not apply to requests that add no data.
/// - [`LeaseNotFound`](ErrorKind::LeaseNotFound) or
///   [`KeyNotFound`](ErrorKind::KeyNotFound) if an option requires a lease or a key that does
///   not exist.
/// - [`Lost`](ErrorKind::Lost) if the handle is [fenced](crate::lock::LockGuard::store) by a
///   guard that is lost.
/// - [`Overloaded`](ErrorKind::Overloaded), [`Timeout`](ErrorKind::Timeout),
///   [`Unavailable`](ErrorKind::Unavailable), [`Closed`](ErrorKind::Closed) or
///   [`Halted`](ErrorKind::Halted) if the node cannot complete the request.
///
/// [`Error::outcome`] returns whether the put may have taken effect.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("color", "green").await?;
/// let response = store.put("color", "blue").prev_value().await?;
/// assert_eq!(response.prev_kv.unwrap().value(), b"green");
///
/// // Writes a new version with the same value and lease.
/// store.put("color", "").ignore_value().ignore_lease().await?;
/// let color = store.get("color").await?.kv.unwrap();
/// assert_eq!(color.value(), b"blue");
/// assert_eq!(color.version(), 3);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Put {
    call: MethodCall<PutMethod>,
}

impl_call!(Put -> PutResponse);

#[derive(Debug)]
struct PutMethod {
    put: PutCommand,
    ttl: Option<Duration>,
    if_absent: bool,
    /// The modification revision that the key must have.
    if_revision: Option<Revision>,
    /// Why a typed handle could not build the put. The put then fails with this error.
    error: Option<Error>,
}

impl Put {
    pub(super) fn new(store: &Store, key: Bytes, value: Bytes) -> Self {
        let put = PutCommand::new(key, value);
        let method = PutMethod { put, ttl: None, if_absent: false, if_revision: None, error: None };
        Self { call: MethodCall::new(store, method) }
    }

    /// Returns the previous value of the key.
    pub fn prev_value(mut self) -> Self {
        self.call.method_mut().put.prev = true;
        self
    }

    /// Attaches the key to a lease. When the lease ends, the key is deleted.
    ///
    /// A put without a lease, or with `None` or 0, detaches the key from its previous lease.
    ///
    /// The put fails with [`LeaseNotFound`](ErrorKind::LeaseNotFound) and changes nothing if
    /// the lease does not exist when the put is applied. The same happens if the lease was granted
    /// in a [scope](Store::scoped) that does not contain the key.
    pub fn lease(mut self, lease: impl Into<Option<LeaseId>>) -> Self {
        self.call.method_mut().put.lease = lease.into().unwrap_or_default();
        self
    }

    /// Deletes the key when `ttl` has passed, unless the key is written again before.
    ///
    /// The put [grants](crate::lease::Grant) a new lease and attaches the key to it, in one write.
    /// The TTL has the limits of a grant. [`PutResponse::lease`] is the id of the lease. A put that
    /// writes nothing grants no lease.
    ///
    /// The key never expires early, but an outage of the cluster extends its TTL, by up to the
    /// length of the outage. A change of the Raft leader can extend it too. If the key must not be
    /// used after a certain time, store that time in its value.
    ///
    /// The lease ends with its key: when the key is deleted, or a later put detaches it. Once a
    /// call has [renewed](Store::keep_alive) the lease, or a write has named it, the lease remains
    /// until it expires, like any other lease.
    ///
    /// The put fails with [`is_invalid`](Error::is_invalid) if [`lease`](Self::lease),
    /// [`ignore_lease`](Self::ignore_lease) or [`ignore_value`](Self::ignore_value) is set too. It
    /// cannot be part of a transaction: see [`ExpiringPut`].
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// // Only the first alert in an hour is written.
    /// let hour = std::time::Duration::from_secs(3600);
    /// assert!(store.put("alerts/disk", "sent").if_absent().ttl(hour).await?.written);
    /// assert!(!store.put("alerts/disk", "sent").if_absent().ttl(hour).await?.written);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> ExpiringPut {
        self.call.method_mut().ttl = Some(ttl);
        ExpiringPut { call: self.call }
    }

    /// Writes the key only if it does not exist. [`PutResponse::written`] tells whether the key was
    /// written.
    ///
    /// If the key exists, the put succeeds and changes nothing, and
    /// [`prev_value`](Self::prev_value) returns the existing key. The handle needs the
    /// [access](crate::Access) to read the key. In a transaction, the put counts as a nested
    /// transaction towards the transaction's limits, and does not affect the other operations.
    ///
    /// The put fails with [`is_invalid`](Error::is_invalid) if [`ignore_value`](Self::ignore_value)
    /// or [`ignore_lease`](Self::ignore_lease) is set too.
    pub fn if_absent(mut self) -> Self {
        self.call.method_mut().if_absent = true;
        self
    }

    /// Keeps the current value of the key. The value of the put must be empty.
    ///
    /// The key still gets a new version. It is detached from its lease, unless
    /// [`ignore_lease`](Self::ignore_lease) is set too. If the key does not exist, the put fails
    /// with [`KeyNotFound`](ErrorKind::KeyNotFound).
    pub fn ignore_value(mut self) -> Self {
        self.call.method_mut().put.ignore_value = true;
        self
    }

    /// Keeps the current lease of the key, if it has one. No other lease may be set.
    ///
    /// If the key does not exist, the put fails with [`KeyNotFound`](ErrorKind::KeyNotFound).
    pub fn ignore_lease(mut self) -> Self {
        self.call.method_mut().put.ignore_lease = true;
        self
    }

    #[cfg(feature = "serde")]
    pub(super) fn failing_with(mut self, error: Error) -> Self {
        self.call.method_mut().error = Some(error);
        self
    }

    /// Fails with [`Conflict`](ErrorKind::Conflict) unless the key was last written at `revision`.
    ///
    /// The put must keep the lease, which rules out `ttl` and `if_absent`.
    #[cfg(feature = "serde")]
    pub(super) fn if_revision(mut self, revision: Revision) -> Self {
        self.call.method_mut().if_revision = Some(revision);
        self
    }
}

impl Method for PutMethod {
    type BackendResponse = Written;
    type Response = PutResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        // Move the key and the value instead of cloning them, because the first clone of a `Bytes`
        // can allocate.
        let mut put = mem::replace(&mut self.put, PutCommand::new(Bytes::new(), Bytes::new()));
        put.key = context.store.scope().full_key(put.key)?;
        put.check()?;
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        let write = |put| context.write(command::Put(put));
        if self.ttl.is_none() && !self.if_absent {
            let Some(revision) = self.if_revision else { return write(Command::Put(put)) };
            // The error of a conflict names the key.
            self.put.key = context.store.scope().strip_key(&put.key);
            return write(Command::Txn(put_if_revision(put, revision)));
        }

        let ttl = match self.ttl {
            Some(ttl) => effective_ttl(ttl, context.store.backend_limits().min_ttl)?,
            None => 0,
        };
        let scope = context.store.scope().lease_scope();
        let extended = ExtendedPutCommand { ttl, scope, if_absent: self.if_absent, put };
        extended.check()?;
        write(Command::ExtendedPut(Box::new(extended)))
    }

    fn finish(&mut self, store: &Store, response: Written) -> Result<Steps<PutResponse>> {
        let Written { revision, prev, written, granted } = response;
        if !written && self.if_revision.is_some() {
            let key = self.put.key.escape_ascii();
            let text = format!("\"{key}\" has changed since it was read: read it again");
            return Err(Error::new(ErrorKind::Conflict, text));
        }
        let response = PutResponse::new(store, revision, prev);
        Ok(Steps::Done(PutResponse { written, lease: granted, ..response }))
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Self::of_request(&put.call, |method| match &method.error {
            Some(error) => Err(error.clone()),
            None => Ok(OpKind::Put(PutOp {
                put: method.put.clone(),
                if_absent: method.if_absent,
                if_revision: method.if_revision,
            })),
        })
    }
}

/// A put that also grants the lease of its key. Created by [`Put::ttl`].
///
/// A transaction cannot grant a lease, so this request is no [`Op`]:
///
/// ```compile_fail,E0277
/// # async fn example(store: quorate::Store, ttl: std::time::Duration) -> quorate::Result<()> {
/// store.txn().then(store.put("color", "green").ttl(ttl)).await?;
/// # Ok(())
/// # }
/// ```
///
/// Grant the lease first. For the result of a job, use an [outcome](crate::queue::Queue::outcome).
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let lease = store.grant(std::time::Duration::from_secs(60)).await?.id;
/// store.txn().then(store.put("color", "green").lease(lease)).await?;
/// assert_eq!(store.get("color").await?.kv.unwrap().lease(), Some(lease));
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
///
/// # Errors
///
/// The errors of [`Put`] and of [`Grant`](crate::lease::Grant).
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct ExpiringPut {
    call: MethodCall<PutMethod>,
}

impl_call!(ExpiringPut -> PutResponse);

impl ExpiringPut {
    /// Returns the previous value of the key.
    pub fn prev_value(mut self) -> Self {
        self.call.method_mut().put.prev = true;
        self
    }

    /// Writes the key only if it does not exist, like [`Put::if_absent`].
    pub fn if_absent(mut self) -> Self {
        self.call.method_mut().if_absent = true;
        self
    }
}

/// Deletes the keys of a range. Created by [`Store::delete`].
///
/// All keys are deleted at one revision. If the range contains no keys, the request succeeds and
/// creates no revision.
///
/// A range skips [reserved](crate::KeyValue::is_reserved) keys, unless it starts among them. The
/// keys of queues are always skipped.
///
/// # Large ranges
///
/// A delete of more than 5,000 keys takes several steps, and a million keys take some seconds.
/// Reads and renewals of leases continue meanwhile, and do not see the deletion before it is
/// complete. **All other writes wait for it.** Set a longer [`timeout`](Self::timeout) for
/// them and for the delete. The same applies to a transaction with that many changes, and to the
/// end of a lease with that many keys. The next such request waits as long again, up to 3 s.
///
/// If the keys need not disappear at the same revision, delete them [in parts](Self::in_parts).
///
/// # Errors
///
/// The errors of [`Put`], except those that concern its value, its options or the quota.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Delete {
    pub(in crate::api) call: MethodCall<DeleteMethod>,
}

impl_call!(Delete -> DeleteResponse);

#[derive(Debug)]
pub(crate) struct DeleteMethod {
    delete: DeleteCommand,
}

impl DeleteMethod {
    pub(crate) fn new(range: KeyRange) -> Self {
        Self { delete: DeleteCommand { range, prev: false } }
    }
}

impl Delete {
    /// Returns the deleted keys with their values.
    pub fn prev_values(mut self) -> Self {
        self.call.method_mut().delete.prev = true;
        self
    }
}

impl Method for DeleteMethod {
    type BackendResponse = Deleted;
    type Response = DeleteResponse;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let range = context.store.scope().full_range(self.delete.range.clone())?;
        context.write(DeleteCommand { range, ..self.delete })
    }

    fn finish(&mut self, store: &Store, response: Deleted) -> Result<Steps<DeleteResponse>> {
        let Deleted { revision, count, prev } = response;
        Ok(Steps::Done(DeleteResponse::new(store, revision, count, prev)))
    }
}

impl From<Delete> for Op {
    fn from(delete: Delete) -> Self {
        Self::of_request(&delete.call, |method| Ok(OpKind::Delete(method.delete.clone())))
    }
}
