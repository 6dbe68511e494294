//! Entering a wait queue.

use std::sync::Arc;

use bytes::Bytes;

use super::{ReadMode, WaitQueue, WaitQueueEntry};
use crate::api::call::CallContext;
use crate::api::{
    CreatedEntry, EndCause, EntryWrite, GrantReads, SessionRef, TxnCommandResponse, WaiterKey,
    check_not_own_lock, map_missing_lease,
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
    pub(in crate::coordination) replaces: Option<WaitQueueEntry>,
    /// Whether the write also finds out if the entry is a holder.
    pub(in crate::coordination) counts_entries: bool,
    /// The reads that the caller needs at the grant.
    pub(in crate::coordination) reads: Option<Arc<GrantReads>>,
    /// Whether the caller would leave again instead of waiting. A failed write is then not
    /// repeated, because the second entry could have to wait for the first one.
    pub(in crate::coordination) is_try: bool,
}

/// A new entry.
pub(in crate::coordination) struct Entered {
    pub(in crate::coordination) guard: LockGuard,
    pub(in crate::coordination) value: Bytes,
    /// The results of [`EnterOptions::reads`], if they have run at the grant already.
    pub(in crate::coordination) reads: Option<TxnCommandResponse>,
}

impl EnterOptions {
    /// Returns whether the write can be repeated after a timeout.
    ///
    /// The write that timed out may have created an entry. Usually this does no harm: the second
    /// entry waits until the node has deleted the first. With `require_absent` or `replaces`,
    /// however, the first write can make the condition of the second one fail.
    fn can_repeat(&self) -> bool {
        self.require_absent.is_none() && self.replaces.is_none() && !self.is_try
    }

    pub(super) fn write<'a>(&'a self, key: &'a Bytes) -> EntryWrite<'a> {
        EntryWrite {
            key,
            value: &self.value,
            require_absent: self.require_absent.as_ref(),
            replaces: self.replaces.as_ref().map(|entry| (&entry.key, entry.token())),
            counts_entries: self.counts_entries,
            reads: self.reads.as_ref().map_or(&[], |reads| reads.ops()),
            is_try: self.is_try,
        }
    }
}

impl WaitQueue {
    /// Creates an entry at the end of the queue. Later reads through this handle see the entry.
    ///
    /// Each write has the timeout of `context`. A write that times out is repeated if that is
    /// [safe](EnterOptions::can_repeat). If the call fails or is dropped, any key that it has
    /// created is deleted in the background. The caller must wrap this in [`SessionRef::run`],
    /// which cancels it when the session ends.
    pub(in crate::coordination) async fn enter(
        &self,
        session_ref: &SessionRef,
        options: &EnterOptions,
        context: &CallContext,
    ) -> Result<Entered> {
        let mut names_taken = 0;
        let mut counts_entries = options.counts_entries;
        while names_taken < MAX_NAME_ATTEMPTS {
            match self.create_entry(session_ref, options, counts_entries, context).await {
                Ok(Some(entered)) => return Ok(entered),
                Ok(None) if options.require_absent.is_some() => {
                    return Err(Error::new(ErrorKind::Conflict, "the wait queue is closed"));
                }
                Ok(None) => names_taken += 1,
                Err(error) if error.kind() == ErrorKind::Timeout && options.can_repeat() => {}
                // Perhaps only the results of its reads were lost, so repeat the write without
                // them. A try must not find the entry of its first write.
                Err(error)
                    if counts_entries
                        && may_have_lost_reads(&error)
                        && (options.can_repeat() || options.reads.is_some()) =>
                {
                    if options.is_try {
                        Box::pin(self.store.wait_for_deletions(&self.directory)).await?;
                    }
                    counts_entries = false;
                }
                // The write may have deleted the old entry, and no cleanup restores that entry.
                Err(error) if options.replaces.is_some() => return Err(map_missing_lease(error)),
                Err(error) => return Err(map_missing_lease(error).without_effect()),
            }
            if let Some(entry) = &options.replaces {
                // This fails if the key of the old entry is gone.
                Box::pin(entry.inspect(&[], ReadMode::Waiting)).await?;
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
        counts_entries: bool,
        context: &CallContext,
    ) -> Result<Option<Entered>> {
        self.store.check_open()?;
        self.store.check_pending_deletions()?;
        let key = self.new_key(session_ref.lease(), options);
        let waiter = session_ref.waiter_key(&self.store, key.clone(), self.store.info().revision);
        let write = EntryWrite { counts_entries, ..options.write(&key) };
        let Some(created) = write.run(&self.store, session_ref.lease(), context).await? else {
            return Ok(None);
        };
        if let Some(replaced) = &options.replaces {
            // The write has deleted the old key already.
            drop(replaced.begin_leaving(EndCause::Abandoned));
        }
        self.entered(session_ref, key, options, created, waiter).map(Some)
    }

    /// Creates the guard for a key that the caller has just created. A failure deletes the key.
    pub(super) fn entered(
        &self,
        session_ref: &SessionRef,
        key: Bytes,
        options: &EnterOptions,
        CreatedEntry { token, is_holder, reads }: CreatedEntry,
        waiter: WaiterKey,
    ) -> Result<Entered> {
        let waiter = (!is_holder).then_some(waiter);
        let entry = WaitQueueEntry::created(&self.store, session_ref.clone(), key, token, waiter)?;
        Ok(Entered { guard: LockGuard::new(entry), value: options.value.clone(), reads })
    }

    /// Fails if the handle belongs to a guard, and a new entry would wait for that guard.
    pub(in crate::coordination) fn check_not_own(&self, options: &EnterOptions) -> Result<()> {
        check_not_own_lock(&self.store, || self.new_key(LeaseId::default(), options))
    }

    /// Returns a key for an entry that this member or client has not used yet.
    pub(super) fn new_key(&self, lease: LeaseId, options: &EnterOptions) -> Bytes {
        self.store.unique_key(&self.directory, lease, &options.suffix)
    }
}

/// Returns whether a write may have failed only because the results of its reads are lost.
///
/// That happens if a member installs a snapshot in place of the entry, or if a client repeats the
/// write on a member that no longer has its response.
pub(in crate::coordination) fn may_have_lost_reads(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && error.outcome() == WriteOutcome::Unknown
}
