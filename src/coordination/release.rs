//! `Release`, the request that releases a guard, optionally together with writes.

use super::guard::LockGuard;
use crate::api::call::{Call, LazyCall, impl_call};
use crate::api::{IntoOps, Op, TxnResponse};

/// A request that releases a lock, created by [`LockGuard::release`].
///
/// It returns whether the lock was still held. `false` means that the key was already gone, so
/// another client may have held the lock meanwhile. A loop then repeats its work. To make the
/// holder's last writes in the same log entry, add them with [`then`](Self::then).
///
/// If the request is dropped or fails, the lock is released in the background.
///
/// In the work of [`hold`](crate::lock::Lock::hold), a release says that the work is finished: it
/// never runs again, even if it was asked to stop. Lasting work saves its state through
/// [`LockGuard::store`] instead, and leaves the release to its loop.
///
/// # Errors
///
/// The errors of [`Put`](crate::kv::Put) that do not concern keys.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let guard = store.lock("stock").acquire().await?;
/// guard.release().then(store.put("shoes", "41")).await?;
///
/// assert_eq!(store.get("shoes").await?.kv.unwrap().value(), b"41");
/// assert!(store.lock("stock").try_acquire().await?.is_some());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Release<R = bool> {
    call: LazyCall<ReleaseRequest, R>,
}

impl_call!(Release<R> -> R);

#[derive(Debug)]
struct ReleaseRequest {
    guard: LockGuard,
    ops: Vec<Op>,
}

impl Release {
    pub(super) fn new(guard: LockGuard) -> Self {
        let request = ReleaseRequest { guard, ops: Vec::new() };
        let call = LazyCall::new(request, |ReleaseRequest { guard, .. }| {
            let store = guard.entry().store.clone();
            Call::new(&store, async move |context| guard.leave(&context).await)
        });
        Self { call }
    }
}

impl<R> Release<R> {
    /// Adds operations that commit together with the release, like [`Txn::then`](crate::txn::Txn).
    ///
    /// The operations commit only if the lock is still held, and the next holder sees them. They
    /// need the access and the quota of any write, and the release counts as one operation toward
    /// `max_txn_ops`. The request then returns the responses to the operations.
    ///
    /// It fails with [`Lost`](crate::ErrorKind::Lost) if the lock is no longer held, and the
    /// operations then have no effect. Otherwise it has the errors of a [`Txn`](crate::txn::Txn).
    /// Add the operations before the request is polled: it fails as invalid otherwise.
    pub fn then<Shape>(mut self, ops: impl IntoOps<Shape>) -> Release<TxnResponse> {
        self.call.change_options(|request| ops.append_to(&mut request.ops));
        let call = self.call.remake(|ReleaseRequest { guard, ops }| {
            let store = guard.entry().store.clone();
            Call::new(&store, async move |context| guard.leave_with(ops, &context).await)
        });
        Release { call }
    }
}
