//! Entering a wait queue.

use std::sync::Arc;

use bytes::Bytes;

use super::{ReadMode, WaitQueue, WaitQueueEntry};
use crate::api::call::CallContext;
use crate::api::{
    Compare, KeyAge, KeyDeletion, Op, SessionRef, TrackedTxn, Txn, map_missing_lease,
};
use crate::base::ids::LeaseId;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, ErrorKind, Result, WriteOutcome};

/// The maximum number of key names to try for an entry.
///
/// The first name is usually free. After a restart, however, the counter in the names starts again
/// at the current revision. So this member can generate a name that it has already used with the
/// same lease.
const MAX_NAME_ATTEMPTS: usize = 8;

/// The options for entering a wait queue.
#[derive(Clone, Default)]
pub(in crate::coordination) struct EnterOptions {
    pub(in crate::coordination) value: Bytes,
    /// The last part of the key's name.
    pub(in crate::coordination) suffix: String,
    /// A key that must not exist. If it exists, `enter` fails with `Conflict`.
    pub(in crate::coordination) require_absent: Option<Bytes>,
    /// An older entry to replace with the new entry. If the older entry's key is gone, no entry is
    /// created.
    pub(in crate::coordination) replaces: Option<Arc<WaitQueueEntry>>,
}

impl EnterOptions {
    /// Returns whether the write can be repeated after a timeout.
    ///
    /// The write that timed out may have created an entry. Usually this does no harm: the second
    /// entry waits until the node has deleted the first. With `require_absent` or `replaces`,
    /// however, the first write can make the condition of the second one fail.
    fn can_repeat(&self) -> bool {
        self.require_absent.is_none() && self.replaces.is_none()
    }
}

impl WaitQueue {
    /// Creates an entry at the end of the queue. Later reads through this handle see the entry.
    ///
    /// Each write has the usual request timeout. A write that times out is repeated if that is
    /// [safe](EnterOptions::can_repeat). If the call fails or is dropped, any key that it has
    /// created is deleted in the background. The caller must wrap this in [`SessionRef::run`],
    /// which cancels it when the session ends.
    pub(in crate::coordination) async fn enter(
        &self,
        session_ref: &SessionRef,
        options: &EnterOptions,
        context: &CallContext,
    ) -> Result<LockGuard> {
        let mut names_taken = 0;
        while names_taken < MAX_NAME_ATTEMPTS {
            match self.create_entry(session_ref, options, context).await {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) if options.require_absent.is_some() => {
                    return Err(Error::new(ErrorKind::Conflict, "the wait queue is closed"));
                }
                Ok(None) => names_taken += 1,
                Err(error) if error.kind() == ErrorKind::Timeout && options.can_repeat() => {}
                Err(error) => return Err(map_missing_lease(error)),
            }
            if let Some(entry) = &options.replaces {
                // This fails if the key of the old entry is gone.
                entry.inspect(&[], ReadMode::Waiting).await?;
            }
        }
        Err(Error::invalid(format!(
            "no free name for a wait queue entry: tried {MAX_NAME_ATTEMPTS}"
        )))
    }

    /// Creates an entry with a new name. Returns `None` if a condition of the write did not hold.
    async fn create_entry(
        &self,
        session_ref: &SessionRef,
        options: &EnterOptions,
        context: &CallContext,
    ) -> Result<Option<LockGuard>> {
        self.store.check_open()?;
        self.store.check_pending_deletions()?;
        let lease = session_ref.lease();
        let seen_revision = self.store.info().revision;
        let key = self.new_key(lease, options);

        // If the write fails or the call is dropped, delete any key that the write has created.
        let store = self.store.clone();
        let created = key.clone();
        let txn = self.build_txn(&key, lease, options);
        let tracked = TrackedTxn::new(txn, move |result| match result {
            Ok(done) if done.succeeded() => {
                let age = KeyAge::CreatedAt(done.header.revision);
                KeyDeletion::new(&store, created, lease, age).run_in_background();
            }
            // The write may have created the key, or may still create it. Delete the key later, but
            // only if it was created after `seen_revision`. An older key is not from this write.
            Err(error) if error.outcome() == WriteOutcome::Unknown => {
                KeyDeletion::new(&store, created, lease, KeyAge::CreatedAfter(seen_revision))
                    .run_later();
            }
            _ => {}
        });

        let done = tracked?.run(context).await?;
        if !done.succeeded() {
            return Ok(None);
        }
        if let Some(replaced) = &options.replaces {
            replaced.mark_deleted();
        }
        LockGuard::created(&self.store, session_ref.clone(), key, done.header.revision).map(Some)
    }

    /// Returns a key for an entry that this member or client has not used yet.
    pub(super) fn new_key(&self, lease: LeaseId, options: &EnterOptions) -> Bytes {
        let name = format!("{lease}-{}{}", self.store.unique_name(), options.suffix);
        [&self.directory[..], name.as_bytes()].concat().into()
    }

    fn build_txn(&self, key: &Bytes, lease: LeaseId, options: &EnterOptions) -> Txn {
        let mut txn = self.store.txn().when(Compare::absent(key.clone()));
        if let Some(key) = &options.require_absent {
            txn = txn.when(Compare::absent(key.clone()));
        }
        if let Some(entry) = &options.replaces {
            txn = txn.when(Compare::create_revision(entry.key.clone()).equals(entry.token()));
        }
        let deletion = options.replaces.as_ref().map(|entry| Op::delete(entry.key.clone()));
        txn.then((Op::put(key.clone(), options.value.clone()).lease(lease), deletion))
    }
}
