//! Acquiring a lock: entering its queue, and waiting for the turn.

use bytes::Bytes;

use super::{EnterOptions, WaitQueue};
use crate::api::call::CallContext;
use crate::api::{
    EntryRole, SessionRef, Store, Turn, check_not_lagging, read_turn, turn_query,
    wait_for_own_releases, wait_while_lagging,
};
use crate::base::ids::LeaseId;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, Result};

/// Where a caller enters a wait queue. The key of its entry decides which entries it waits for.
pub(in crate::coordination) struct LockRule {
    queue: WaitQueue,
    options: EnterOptions,
    /// How many such callers can hold the lock together. `None` for any number.
    permits: Option<usize>,
}

impl LockRule {
    pub(in crate::coordination) fn new(store: &Store, directory: Bytes) -> Self {
        Self {
            queue: WaitQueue { store: store.clone(), directory },
            options: EnterOptions { counts_entries: true, ..EnterOptions::default() },
            permits: Some(1),
        }
    }

    /// Returns the rule of a semaphore with this number of permits.
    pub(in crate::coordination) fn with_permits(mut self, permits: usize) -> Self {
        self.options.suffix = format!("-{permits}");
        self.permits = Some(permits);
        self
    }

    /// Returns the rule of readers, which do not wait for each other.
    pub(in crate::coordination) fn for_readers(self) -> Self {
        Self { permits: None, ..self }
    }

    /// Enters the queue, and waits for the turn. The caller must wrap this in [`SessionRef::run`].
    pub(in crate::coordination) async fn acquire(
        &self,
        session_ref: &SessionRef,
        context: &CallContext,
    ) -> Result<LockGuard> {
        self.queue.check_not_own(&self.options)?;
        wait_while_lagging(context, &self.queue.directory, self.permits).await?;
        let guard = self.queue.enter(session_ref, &self.options, context).await?;
        if guard.entry().is_held() {
            return Ok(guard);
        }
        let turn = guard.entry().wait_turn(EntryRole::Waiter);
        let turn = context.while_queued(guard.token(), turn).await;
        if let Err(error) = turn.and_then(|turn| self.is_granted(turn)) {
            // Leave before returning, so that the next caller does not find this entry. If that
            // fails, the node deletes the entry in the background.
            let _ = Box::pin(guard.leave(context)).await;
            return Err(error);
        }
        Ok(guard)
    }

    /// Returns whether a new entry might hold the lock immediately. `false` is linearizable.
    pub(in crate::coordination) async fn looks_free(&self, context: &CallContext) -> Result<bool> {
        let store = &self.queue.store;
        let key = self.queue.new_key(LeaseId::default(), &self.options);
        let query = turn_query(store, key, None, EntryRole::Waiter)?;
        wait_for_own_releases(store, &query).await;
        self.is_granted(read_turn(context, query).await?)
    }

    /// Enters the queue, and leaves it again unless the entry is a holder.
    pub(in crate::coordination) async fn try_acquire(
        &self,
        session_ref: &SessionRef,
        context: &CallContext,
    ) -> Result<Option<LockGuard>> {
        check_not_lagging(context, &self.queue.directory, None).await?;
        let options = EnterOptions { is_single_attempt: true, ..self.options.clone() };
        let guard = self.queue.enter(session_ref, &options, context).await?;
        if guard.entry().is_held() {
            return Ok(Some(guard));
        }
        let is_granted = guard.entry().turn(context).await.and_then(|turn| self.is_granted(turn));
        if matches!(is_granted, Ok(true)) {
            return Ok(Some(guard));
        }
        // If this fails, the node deletes the entry in the background.
        let _ = Box::pin(guard.leave(context)).await;
        is_granted?;
        Ok(None)
    }

    /// Returns whether the turn has come. Fails if an earlier caller has other permits.
    fn is_granted(&self, turn: Turn) -> Result<bool> {
        let Turn::OtherPermits(count) = turn else { return Ok(turn == Turn::Granted) };
        let permits = self.options.suffix.trim_start_matches('-');
        Err(Error::invalid(format!(
            "earlier callers specified {count} permits, not {permits}: use the same number or \
             another name"
        )))
    }
}
