//! Claimed items, and the request that acknowledges one.

use std::fmt;
use std::ops::Deref;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use crate::api::call::{Call, impl_call};
use crate::api::queue::{ItemClaim, SharedQueue};
use crate::api::{Compare, IntoOps, Op, QueueItem, SessionRef, Txn, TxnResponse};
use crate::coordination::guard::LockGuard;
use crate::error::Result;

/// A claimed item of a queue. No other consumer receives it while the claim is valid.
///
/// Returned by [`Queue::claim`](crate::queue::Queue::claim). It has the methods of a [`LockGuard`],
/// such as [`is_lost`](LockGuard::is_lost). Its [`token`](LockGuard::token) is the revision at
/// which the item was claimed.
///
/// [Acknowledge](Self::ack) the item after processing it. If the process was suspended for longer
/// than the TTL of its session, another consumer may have claimed the item meanwhile. The
/// acknowledgement then fails, and so do the operations that were added to it with
/// [`then`](Ack::then).
///
/// Dropping the claim releases the item in the background. [`release`](Self::release) waits until
/// it is released.
///
/// ```no_run
/// # async fn example(store: quorate::Store, session: quorate::Session) -> quorate::Result<()> {
/// use quorate::Op;
///
/// let job = store.queue("jobs").claim(&session).await?;
/// // The put and the deletion of the item commit together, so the put takes effect exactly once.
/// job.ack().then(Op::put("yard", "swept")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "if unused, the item is released immediately"]
pub struct ClaimedItem {
    /// Holds the key of the claim.
    guard: LockGuard,
    item: QueueItem,
    item_key: Bytes,
}

impl ClaimedItem {
    /// Takes over a claim. After an error, the item is released in the background.
    pub(super) fn new(
        queue: &SharedQueue,
        claim: ItemClaim,
        session_ref: SessionRef,
    ) -> Result<Self> {
        let ItemClaim { item, item_key, key, token } = claim;
        Ok(Self {
            guard: LockGuard::created(&queue.store, session_ref, key, token)?,
            item,
            item_key,
        })
    }

    /// Returns the value that was enqueued.
    pub fn value(&self) -> &Bytes {
        &self.item.value
    }

    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// The errors of [`QueueItem::value_str`].
    pub fn value_str(&self) -> Result<&str> {
        self.item.value_str()
    }

    /// Returns the item.
    pub fn item(&self) -> &QueueItem {
        &self.item
    }

    /// Deletes the item after it was processed: see [`Ack`].
    pub fn ack(self) -> Ack {
        let txn = self.guard.store().txn();
        let deletes = [&self.item_key, self.guard.key()].map(Op::delete);
        Ack { call: AckCall { txn: txn.then(deletes), claimed: self } }
    }

    /// Ends the claim without deleting the item, so that other consumers can take it.
    ///
    /// Returns whether the claim was still valid. If the call is dropped, the item is released in
    /// the background.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete). The item is then released in the background, at
    /// the latest when the session ends.
    pub fn release(self) -> Call<bool> {
        self.guard.release()
    }
}

impl Deref for ClaimedItem {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}

/// A request that deletes a claimed item, created by [`ClaimedItem::ack`].
///
/// If the request fails, or is dropped before it completes, the claim is released. If the item
/// still exists then, it is delivered again.
///
/// The response contains the responses to the operations that were added with [`then`](Self::then).
///
/// # Errors
///
/// [`is_lost`](crate::Error::is_lost) if the claim no longer exists, because its session has ended.
/// Another consumer may then have the item, and the operations that were added with
/// [`then`](Self::then) had no effect. Otherwise the errors of [`Txn`].
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Ack {
    call: AckCall,
}

struct AckCall {
    claimed: ClaimedItem,
    /// Its first two operations delete the item and the claim.
    txn: Txn,
}

impl Ack {
    /// Adds conditions to the transaction that deletes the item, like [`Txn::when`].
    ///
    /// If a condition does not hold, the request changes nothing, and the claim is released.
    /// [`TxnResponse::succeeded`] then returns `false`.
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.call.txn = self.call.txn.when(conditions);
        self
    }

    /// Adds operations to the transaction that deletes the item, like [`Txn::then`].
    ///
    /// They commit only together with the deletion. So the effects of an item on this store happen
    /// exactly once. To add an operation of a [fenced](LockGuard::store) handle, claim the item
    /// through that handle.
    pub fn then(mut self, ops: impl IntoOps) -> Self {
        self.call.txn = self.call.txn.then(ops);
        self
    }
}

impl AckCall {
    fn set_timeout(&mut self, timeout: Duration) {
        self.txn.call.set_timeout(timeout);
    }

    fn wait(&mut self) -> Result<TxnResponse> {
        self.txn.call.wait().map(|response| self.finish(response))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnResponse>> {
        self.txn.call.poll(context).map_ok(|response| self.finish(response))
    }

    fn finish(&self, mut response: TxnResponse) -> TxnResponse {
        if response.succeeded() {
            self.claimed.guard.entry().mark_deleted();
            response.responses.drain(..2);
        }
        response
    }
}

impl_call!(Ack -> TxnResponse);

impl fmt::Debug for Ack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ack").field(&self.call.claimed).finish()
    }
}
