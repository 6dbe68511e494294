//! Entering a wait queue. [`EntryRequest::acquire`] does that for all entries of sessions.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{EntryOptions, ReadMode, WaitQueue, WaitQueueEntry};
use crate::api::call::CallContext;
use crate::api::{
    CreatedEntry, EndCause, SessionRef, TxnCommandResponse, WaiterKey, check_not_lagging,
    check_not_own_lock, map_missing_lease,
};
use crate::base::ids::LeaseId;
use crate::coordination::call_session::CallSession;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, ErrorKind, Result, WriteOutcome};

/// The maximum number of key names to try for an entry.
///
/// The first name is usually free. After a restart, however, the counter in the names starts again
/// at the current revision. So this member can generate a name that it has already used with the
/// same lease.
const MAX_NAME_ATTEMPTS: usize = 8;

/// Where and how a caller enters a wait queue. The key decides which entries the caller waits for.
pub(in crate::coordination) struct EntryRequest {
    pub(in crate::coordination) queue: WaitQueue,
    pub(in crate::coordination) options: EntryOptions,
    /// Whether the caller begins to compete for a lock or a leadership. It must then be admitted,
    /// and its write finds out whether the entry is a holder.
    pub(in crate::coordination) is_new_contender: bool,
    /// How many such contenders can hold the lock together. `None` for any number.
    pub(super) permits: Option<usize>,
}

/// A new entry.
pub(in crate::coordination) struct Entered {
    pub(in crate::coordination) guard: LockGuard,
    pub(in crate::coordination) value: Bytes,
    /// The results of [`EntryOptions::reads`], if they have run at the grant already.
    pub(in crate::coordination) reads: Option<TxnCommandResponse>,
}

/// What a call has learned from the writes with its current session.
#[derive(Default)]
struct PastWrites {
    has_begun: bool,
    has_lost_reads: bool,
    names_taken: usize,
}

impl EntryRequest {
    pub(in crate::coordination) fn new(queue: WaitQueue, options: EntryOptions) -> Self {
        Self { queue, options, is_new_contender: false, permits: Some(1) }
    }

    /// Creates an entry at the end of the queue, and passes it to `take_turn`.
    ///
    /// Begins again if the session is lost, and the call can replace it. Each request has the
    /// timeout of `context`. If the call fails or is dropped, any key that it has created is
    /// deleted in the background. Later reads through the handle of the queue see the entry.
    pub(in crate::coordination) async fn acquire<T, F: Future<Output = Result<T>>>(
        &self,
        mut session: CallSession,
        context: &CallContext,
        take_turn: impl Fn(Entered) -> F,
    ) -> Result<T> {
        let waits = !self.options.is_try;
        let mut past = PastWrites::default();
        loop {
            // A try looks at the queue first, because opening a session is a write.
            if !waits && !past.has_begun {
                session.run(self.check_free(&session, context)).await?;
            }
            let (session_ref, first) = match session.open(context, waits.then_some(self)).await {
                Err(error) if waits && error.kind() == ErrorKind::Timeout => continue,
                opened => opened?,
            };
            let attempt = async {
                let entered = match first {
                    Some(first) => Some(first),
                    None => self.write(session_ref, &mut past, context).await?,
                };
                let Some(entered) = entered else { return Ok(None) };
                take_turn(entered).await.map(Some)
            };
            match session_ref.run(attempt).await {
                Ok(Some(output)) => return Ok(output),
                // Repeat the write with the same session.
                Ok(None) => {}
                Err(error) => {
                    session.recover(&context.store, error).await?;
                    past = PastWrites::default();
                }
            }
        }
    }

    /// Like [`acquire`](Self::acquire), but returns the entry before its turn.
    pub(in crate::coordination) fn enter<'a>(
        &'a self,
        session: CallSession,
        context: &'a CallContext,
    ) -> BoxFuture<'a, Result<Entered>> {
        // The box keeps the code out of the host's crate.
        Box::pin(self.acquire(session, context, |entered| ready(Ok(entered))))
    }

    /// Writes an entry with a new name. Returns `None` if the caller must repeat the write.
    async fn write(
        &self,
        session_ref: &SessionRef,
        past: &mut PastWrites,
        context: &CallContext,
    ) -> Result<Option<Entered>> {
        let Self { queue: WaitQueue { store, directory }, options, .. } = self;
        if self.is_new_contender && !past.has_begun {
            match self.wait_for_admission(context).await {
                Err(error) if error.kind() == ErrorKind::Timeout && self.can_repeat() => {
                    return Ok(None);
                }
                admitted => admitted?,
            }
        }
        past.has_begun = true;

        let lease = session_ref.lease();
        let key = self.new_key(lease);
        let waiter = session_ref.waiter_key(store, key.clone(), store.info().revision);
        let counts_entries = self.is_new_contender && !past.has_lost_reads;
        match options.write(store, &key, lease, counts_entries, context).await {
            Ok(Some(created)) => return self.adopt(session_ref, key, created, waiter).map(Some),
            Ok(None) => Box::pin(self.check_conflict(past)).await?,
            Err(error) if error.kind() == ErrorKind::Timeout && self.can_repeat() => {}
            // Perhaps only the results of its reads were lost, so repeat the write without them. A
            // try must not find the entry of its first write.
            Err(error)
                if counts_entries
                    && may_have_lost_reads(&error)
                    && (self.can_repeat() || options.reads.is_some()) =>
            {
                if options.is_try {
                    Box::pin(store.wait_for_deletions(directory)).await?;
                }
                past.has_lost_reads = true;
            }
            // The write may have deleted the old entry, and no cleanup restores that entry.
            Err(error) if options.replaces.is_some() => return Err(map_missing_lease(error)),
            Err(error) => return Err(map_missing_lease(error).without_effect()),
        }
        Ok(None)
    }

    /// Waits until a contender may enter the queue, for up to the timeout of one request.
    async fn wait_for_admission(&self, context: &CallContext) -> Result<()> {
        if self.options.is_try {
            return check_not_lagging(context, &self.queue.directory, None).await;
        }
        self.check_not_own()?;
        check_not_lagging(context, &self.queue.directory, self.permits).await
    }

    /// Fails after a write whose conditions did not hold, unless another name may succeed.
    async fn check_conflict(&self, past: &mut PastWrites) -> Result<()> {
        if self.options.require_absent.is_some() {
            return Err(Error::new(ErrorKind::Conflict, "the wait queue is closed"));
        }
        if let Some(old) = &self.options.replaces {
            // This fails if the key of the old entry is gone.
            WaitQueueEntry { fence: Arc::clone(old) }.inspect(&[], ReadMode::Waiting).await?;
        }
        past.names_taken += 1;
        if past.names_taken == MAX_NAME_ATTEMPTS {
            let text = format!("no free name for a wait queue entry: tried {MAX_NAME_ATTEMPTS}");
            return Err(Error::invalid(text));
        }
        Ok(())
    }

    /// Returns whether the write can be repeated after a timeout.
    ///
    /// The write that timed out may have created an entry. Usually this does no harm: the second
    /// entry waits until the node has deleted the first. But a try cannot wait for that. And with
    /// `require_absent` or `replaces`, the first write can make the condition of the second fail.
    fn can_repeat(&self) -> bool {
        let EntryOptions { require_absent, replaces, is_try, .. } = &self.options;
        require_absent.is_none() && replaces.is_none() && !is_try
    }

    /// Creates the guard for a key that the caller has just created. A failure deletes the key.
    pub(super) fn adopt(
        &self,
        session_ref: &SessionRef,
        key: Bytes,
        CreatedEntry { token, is_holder, reads }: CreatedEntry,
        waiter: WaiterKey,
    ) -> Result<Entered> {
        if let Some(old) = &self.options.replaces {
            // The write has deleted the old key already.
            drop(old.begin_leaving(EndCause::Abandoned));
        }
        let waiter = (!is_holder).then_some(waiter);
        let entry =
            WaitQueueEntry::created(&self.queue.store, session_ref.clone(), key, token, waiter)?;
        Ok(Entered { guard: LockGuard::new(entry), value: self.options.value.clone(), reads })
    }

    /// Fails if the handle belongs to a guard, and a new entry would wait for that guard.
    pub(super) fn check_not_own(&self) -> Result<()> {
        check_not_own_lock(&self.queue.store, || self.new_key(LeaseId::default()))
    }

    /// Returns a key for an entry that this member or client has not used yet.
    pub(super) fn new_key(&self, lease: LeaseId) -> Bytes {
        self.queue.store.unique_key(&self.queue.directory, lease, &self.options.suffix)
    }
}

/// Returns whether a write may have failed only because the results of its reads are lost.
///
/// That happens if a member installs a snapshot in place of the entry, or if a client repeats the
/// write on a member that no longer has its response.
pub(in crate::coordination) fn may_have_lost_reads(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable && error.outcome() == WriteOutcome::Unknown
}
