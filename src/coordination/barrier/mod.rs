//! Barriers: several clients wait for the same event.
//!
//! ```text
//!   Barrier          held                     exists: set     deleted: all waiting callers pass
//!   DoubleBarrier    waiters/..               an entry for each participant (`wait_queue/`)
//!                    ready                    exists: enough participants have entered
//! ```
//!
//! # Invariants
//!
//! - If a barrier is released while a caller waits for it, the caller passes, even if the barrier
//!   is set again immediately.
//! - A participant is rejected if the double barrier was already full at the revision at which it
//!   entered. All members make the same decision, because the state at a revision never changes.
//!   The transaction that opens the barrier commits only if all participants are still in the
//!   barrier.

mod double;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;

pub use self::double::{BarrierGuard, DoubleBarrier};
use super::wait_queue::set_barrier_key;
use crate::api::call::{Call, SET_LONGER_TIMEOUT};
use crate::api::{KeyValue, ReservedKind, Session, Store, map_missing_lease, session_lease};
use crate::base::ids::LeaseId;
use crate::coordination::name::ObjectName;
use crate::error::Result;

/// A barrier that one client sets, and at which others wait until it is released.
///
/// Created by [`Store::barrier`](crate::Store::barrier). A `Barrier` is cheap to clone.
///
/// A barrier is a single key. It is set while the key exists, whichever client has created it. All
/// waiting callers continue when the barrier is released. If it is not set, callers do not wait.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let migrated = store.barrier("migrated");
/// migrated.set().await?;
/// // On another member, meanwhile: store.barrier("migrated").pass().await?;
/// migrated.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Barrier {
    store: Store,
    name: ObjectName,
}

impl Barrier {
    pub(crate) fn new(store: &Store, name: Bytes) -> Self {
        Self { store: store.clone(), name: ObjectName::new(ReservedKind::Barrier, name) }
    }

    /// Uses the name itself as the key, to share the barrier with clients of etcd.
    ///
    /// Without this option, the barrier uses a reserved key. So the same name refers to different
    /// barriers with and without this option.
    #[must_use]
    pub fn etcd_layout(mut self) -> Self {
        self.name.has_etcd_layout = true;
        self
    }

    fn key(&self) -> Result<Bytes> {
        if self.name.has_etcd_layout {
            return Ok(Bytes::copy_from_slice(&self.name));
        }
        self.name.key("held")
    }

    /// Sets the barrier, so that callers of [`pass`](Self::pass) wait.
    ///
    /// Returns `false` if the barrier was already set. That is not an error. The barrier stays set
    /// until a client releases it, even if this process ends: see [`set_with`](Self::set_with).
    ///
    /// If the call is dropped, its effect is undone in the background. However, the barrier stays
    /// set if another call has found it set meanwhile, because that caller relies on it.
    ///
    /// # Errors
    ///
    /// The errors of [`Put`](crate::kv::Put). After an error with the outcome
    /// [`Unknown`](crate::WriteOutcome::Unknown), the barrier may be set. Another call then
    /// returns `false`, even if this caller has set the barrier.
    pub fn set(&self) -> Call<bool> {
        self.set_with_lease(Ok(LeaseId::default()))
    }

    /// Like [`set`](Self::set), but the barrier is also released when the session ends.
    ///
    /// So it is released even if the caller crashes.
    ///
    /// # Errors
    ///
    /// [`Lost`](crate::ErrorKind::Lost) if the session has ended, and
    /// [`is_invalid`](crate::Error::is_invalid) if it belongs to another node or scope. Otherwise
    /// the errors of [`set`](Self::set).
    pub fn set_with(&self, session: &Session) -> Call<bool> {
        self.set_with_lease(session_lease(&self.store, session))
    }

    fn set_with_lease(&self, lease: Result<LeaseId>) -> Call<bool> {
        let key = self.key();
        Call::new(&self.store, async move |context| {
            set_barrier_key(&context, key?, lease?).await.map_err(map_missing_lease)
        })
    }

    /// Releases the barrier, so that all waiting callers continue.
    ///
    /// Returns whether the barrier was set. Any client can release it. If the call is dropped
    /// after it was polled, the barrier may still be released.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete).
    pub fn release(&self) -> Call<bool> {
        let deletion = self.key().map(|key| self.store.delete(key));
        Call::new(&self.store, async move |context| Ok(context.run(deletion?).await?.deleted > 0))
    }

    /// Waits until the barrier is not set.
    ///
    /// The first check is linearizable. If the barrier is released and set again while the call
    /// waits, the call completes. The call writes nothing, so dropping it has no effect.
    ///
    /// # Errors
    ///
    /// [`Timeout`](crate::ErrorKind::Timeout) after a [`timeout`](Call::timeout). Otherwise the
    /// errors of [`Get`](crate::kv::Get).
    pub fn pass(&self) -> Call<()> {
        let store = self.store.clone();
        let key = self.key();
        Call::new(&self.store, async move |_| pass(store, key?).await)
            .waits_until("this caller had passed the barrier")
            .refuse_zero_timeout(SET_LONGER_TIMEOUT)
    }
}

async fn pass(store: Store, key: Bytes) -> Result<()> {
    // Remember the create revision: if it changes, the barrier was released and set again. The
    // first read is linearizable, so the reads below see the same state or a newer one.
    let mut got = store.get(key.clone()).await?;
    let Some(set_at) = got.kv.as_ref().map(KeyValue::create_revision) else { return Ok(()) };
    while got.kv.is_some_and(|kv| kv.create_revision() == set_at) {
        let deletions = store.watch(key.clone()).no_puts();
        deletions.wait_for_event(got.header.revision.next(), |_| true).await?;
        got = store.get(key.clone()).serializable().timeout(Duration::MAX).await?;
    }
    Ok(())
}
