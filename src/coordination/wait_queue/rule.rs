//! Acquiring a lock: entering its queue, and waiting for the turn.

use std::sync::Arc;

use bytes::Bytes;

use super::{EnterOptions, Entered, FirstEntry, WaitQueue};
use crate::api::call::CallContext;
use crate::api::{
    EntryRole, GrantReads, QueueBusy, SessionRef, Store, Turn, check_not_lagging,
    member_checks_tries, read_turn, turn_query, wait_for_own_releases, wait_while_lagging,
};
use crate::base::ids::LeaseId;
use crate::error::{Error, Result};

/// Where a caller enters a wait queue. The key of its entry decides which entries it waits for.
pub(in crate::coordination) struct LockRule {
    pub(in crate::coordination) entry: FirstEntry,
    /// How many such callers can hold the lock together. `None` for any number.
    permits: Option<usize>,
}

impl LockRule {
    pub(in crate::coordination) fn new(store: &Store, directory: Bytes) -> Self {
        let queue = WaitQueue { store: store.clone(), directory };
        let options = EnterOptions { counts_entries: true, ..EnterOptions::default() };
        Self { entry: FirstEntry { queue, options }, permits: Some(1) }
    }

    /// Returns the rule of a semaphore with this number of permits.
    pub(in crate::coordination) fn with_permits(mut self, permits: usize) -> Self {
        self.entry.options.suffix = format!("-{permits}");
        self.permits = Some(permits);
        self
    }

    /// Returns the rule of readers, which do not wait for each other.
    pub(in crate::coordination) fn for_readers(self) -> Self {
        Self { permits: None, ..self }
    }

    /// Lets the write of the entry carry `reads`.
    pub(in crate::coordination) fn with_reads(mut self, reads: Arc<GrantReads>) -> Self {
        self.entry.options.reads = Some(reads);
        self
    }

    /// Enters the queue unless the caller has `entered` it, and waits for the turn.
    ///
    /// The caller must wrap this in [`SessionRef::run`].
    pub(in crate::coordination) async fn acquire(
        &self,
        session_ref: &SessionRef,
        entered: Option<Entered>,
        context: &CallContext,
    ) -> Result<Entered> {
        let entered = match entered {
            Some(entered) => entered,
            None => {
                self.entry.queue.check_not_own(&self.entry.options)?;
                wait_while_lagging(context, &self.entry.queue.directory, self.permits).await?;
                self.entry.queue.enter(session_ref, &self.entry.options, context).await?
            }
        };
        let guard = &entered.guard;
        if guard.entry().is_held() {
            return Ok(entered);
        }
        let turn = guard.entry().wait_turn(EntryRole::Waiter);
        let turn = context.while_queued(guard.token(), turn).await;
        if let Err(error) = turn.and_then(|turn| self.is_granted(turn)) {
            // Leave before returning, so that the next caller does not find this entry. If that
            // fails, the node deletes the entry in the background.
            let _ = Box::pin(entered.guard.leave(context)).await;
            return Err(error);
        }
        Ok(entered)
    }

    /// Returns whether a new entry might hold the lock immediately. `false` is linearizable.
    ///
    /// If the caller `has_session`, the member of a client can check that together with the write.
    pub(in crate::coordination) async fn looks_free(
        &self,
        context: &CallContext,
        has_session: impl FnOnce() -> bool,
    ) -> Result<bool> {
        let store = &self.entry.queue.store;
        let key = self.entry.queue.new_key(LeaseId::default(), &self.entry.options);
        let query = turn_query(store, key, None, EntryRole::Waiter)?;
        wait_for_own_releases(store, &query).await;
        if member_checks_tries(store) && has_session() {
            return Ok(true);
        }
        self.is_granted(read_turn(context, query).await?)
    }

    /// Enters the queue, and leaves it again unless the entry is a holder.
    pub(in crate::coordination) async fn try_acquire(
        &self,
        session_ref: &SessionRef,
        context: &CallContext,
    ) -> Result<Option<Entered>> {
        check_not_lagging(context, &self.entry.queue.directory, None).await?;
        let options = EnterOptions { is_try: true, ..self.entry.options.clone() };
        let entered = match self.entry.queue.enter(session_ref, &options, context).await {
            Err(error) if error.find_cause::<QueueBusy>().is_some() => return Ok(None),
            entered => entered?,
        };
        let entry = entered.guard.entry();
        if entry.is_held() {
            return Ok(Some(entered));
        }
        let is_granted = entry.turn(context).await.and_then(|turn| self.is_granted(turn));
        if matches!(is_granted, Ok(true)) {
            return Ok(Some(entered));
        }
        // If this fails, the node deletes the entry in the background.
        let _ = Box::pin(entered.guard.leave(context)).await;
        is_granted?;
        Ok(None)
    }

    /// Returns whether the turn has come. Fails if an earlier caller has other permits.
    fn is_granted(&self, turn: Turn) -> Result<bool> {
        let Turn::OtherPermits(count) = turn else { return Ok(turn == Turn::Granted) };
        let permits = self.entry.options.suffix.trim_start_matches('-');
        Err(Error::invalid(format!(
            "earlier callers specified {count} permits, not {permits}: use the same number or \
             another name"
        )))
    }
}
