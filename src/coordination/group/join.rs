//! The loop of a member: it keeps a registration, and publishes the latest value.

use std::sync::Arc;

use bytes::Bytes;

use super::{Group, registrations};
use crate::api::call::CallContext;
use crate::api::retry::Retry;
use crate::api::{Compare, IntoBytes, Op, map_missing_lease, run_unless};
use crate::base::sync::Mutex;
use crate::base::waker_set::WakerSet;
use crate::coordination::guard::LockGuard;
use crate::coordination::role::Tenure;
use crate::coordination::wait_queue::{Entered, EntryOptions, EntryRequest};
use crate::error::{ErrorKind, Result};

/// The value of a member of a group, which can change while the member stays in the list.
///
/// Pass a clone to [`Group::join`]. All clones share one value, which exists in this process only.
///
/// ```no_run
/// # async fn example(store: quorate::Store) {
/// let state = quorate::group::GroupValue::new("ready");
/// tokio::spawn(store.group("workers").join("worker-7", state.clone()));
/// state.set("draining");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct GroupValue {
    latest: Arc<Mutex<Bytes>>,
    /// The loops that wait for a change.
    wakers: Arc<WakerSet>,
}

impl GroupValue {
    /// Creates the value with which a member begins.
    pub fn new(value: impl IntoBytes) -> Self {
        Self { latest: Arc::new(Mutex::new(value.into_bytes())), wakers: Arc::default() }
    }

    /// Replaces the value, and returns immediately.
    ///
    /// The loop of the member publishes the latest value as soon as it can, also after an outage.
    /// It may skip earlier values. To learn when the group has the value, [watch](Group::watch) it.
    ///
    /// If the write fails, for example in a full store, the member keeps its previous value while
    /// the loop retries. A value that is too large for a request [ends](crate::role#errors) the
    /// loop.
    pub fn set(&self, value: impl IntoBytes) {
        *self.latest.lock() = value.into_bytes();
        self.wakers.wake();
    }

    fn latest(&self) -> Bytes {
        self.latest.lock().clone()
    }
}

impl<V: IntoBytes> From<V> for GroupValue {
    fn from(value: V) -> Self {
        Self::new(value)
    }
}

/// What the tenures of one member share. It is dropped when the loop ends.
pub(super) struct JoinLoop {
    group: Group,
    name: String,
    value: GroupValue,
    /// The newest registration. It stays here after its loss, because dropping it deletes the key,
    /// and that key keeps the member in the list until the next one exists.
    registration: Mutex<Option<Arc<LockGuard>>>,
}

impl JoinLoop {
    pub(super) fn new(group: Group, name: String, value: GroupValue) -> Arc<Self> {
        Arc::new(Self { group, name, value, registration: Mutex::default() })
    }

    /// Describes the registration, with the latest value.
    pub(super) fn first_entry(&self) -> Result<EntryRequest> {
        let queue = registrations(&self.group.store, &self.group.name.directory()?, &self.name)?;
        let options = EntryOptions { value: self.value.latest(), ..EntryOptions::default() };
        Ok(EntryRequest::new(queue, options))
    }

    /// Runs the member with one session. Returns `Ok` only after it was asked to stop.
    pub(super) async fn serve(self: Arc<Self>, mut tenure: Tenure) -> Result<()> {
        let request = self.first_entry()?;
        let context = CallContext::new(self.group.store.clone()).for_retries();
        let Entered { guard, value, .. } = request.enter(tenure.call_session(), &context).await?;
        let guard = Arc::new(guard);
        self.replace_registration(Some(Arc::clone(&guard)));
        tenure.begin(Some(&*guard));

        let publish = Box::pin(self.publish_changes(&guard, value, tenure.monitor().retry()));
        guard.run_while_held(run_unless(tenure.stop.raised(), publish)).await?.unwrap_or(Ok(()))?;
        self.replace_registration(None);
        Ok(())
    }

    fn replace_registration(&self, guard: Option<Arc<LockGuard>>) {
        let previous = std::mem::replace(&mut *self.registration.lock(), guard);
        // Drop the guard without the lock, because its deletion can wake tasks.
        drop(previous);
    }

    /// Writes each new value to the key of `guard`. Completes only with an error.
    async fn publish_changes(
        &self,
        guard: &LockGuard,
        registered: Bytes,
        mut retry: Retry,
    ) -> Result<()> {
        let context = CallContext::new(guard.store().clone()).for_retries();
        // `None` while the value of the key is unknown.
        let mut published = Some(registered);
        let mut seen = guard.token();
        loop {
            self.value.wakers.wait_until(|| published != Some(self.value.latest())).await;
            let value = self.value.latest();
            // A write that has timed out can still commit. This condition keeps it from
            // overwriting a later value.
            let is_unchanged = Compare::mod_revision(guard.key().clone()).less_than(seen.next());
            let lease = guard.entry().session_ref.lease();
            let put = Op::put(guard.key().clone(), value.clone()).lease(lease);
            let txn = guard.store().txn().when(is_unchanged).then(put);
            match context.run(txn).await.map_err(map_missing_lease) {
                Ok(done) => {
                    published = done.succeeded().then_some(value);
                    seen = done.header.revision;
                    retry.reset();
                }
                Err(error) if error.kind() == ErrorKind::Lost => return Err(error),
                Err(error) => {
                    published = None;
                    retry.pause_after(error).await?;
                }
            }
        }
    }
}
