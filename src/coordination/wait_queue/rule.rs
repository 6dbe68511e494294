//! The rule of locks, read-write locks and semaphores: when an entry holds the lock.

use bytes::Bytes;

use super::{EntryOptions, EntryRequest, WaitQueue};
use crate::api::call::CallContext;
use crate::api::{
    EntryRole, QueueBusy, Store, Turn, member_checks_tries, read_turn, turn_query,
    wait_for_own_releases,
};
use crate::base::ids::LeaseId;
use crate::coordination::call_session::CallSession;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, ErrorKind, Result};

impl EntryRequest {
    /// Returns the request for a lock that `permits` such callers can hold, or any number.
    pub(in crate::coordination) fn for_lock(
        store: &Store,
        directory: Bytes,
        permits: Option<usize>,
    ) -> Self {
        let queue = WaitQueue { store: store.clone(), directory };
        Self { queue, options: EntryOptions::default(), is_new_contender: true, permits }
    }

    /// Waits until `guard` holds the lock. A try fails with [`QueueBusy`] instead of waiting.
    pub(in crate::coordination) async fn take_turn(
        &self,
        guard: LockGuard,
        context: &CallContext,
    ) -> Result<LockGuard> {
        let entry = guard.entry();
        if entry.is_held() {
            return Ok(guard);
        }
        let turn = if self.options.is_try {
            entry.turn(context).await
        } else {
            context.while_queued(entry.token(), entry.wait_turn(EntryRole::Waiter)).await
        };
        if let Err(error) = turn.and_then(|turn| self.check_granted(turn)) {
            // Leave before returning, so that the next caller does not find this entry. If that
            // fails, the node deletes the entry in the background.
            let _ = Box::pin(guard.leave(context)).await;
            return Err(error);
        }
        Ok(guard)
    }

    /// Fails with [`QueueBusy`] if a new entry would wait. That error is linearizable.
    ///
    /// If the session is open, the member of a client can check that together with the write.
    pub(super) async fn check_free(
        &self,
        session: &CallSession,
        context: &CallContext,
    ) -> Result<()> {
        let store = &self.queue.store;
        let query = turn_query(store, self.new_key(LeaseId::default()), None, EntryRole::Waiter)?;
        wait_for_own_releases(store, &query).await;
        if member_checks_tries(store) && session.is_open(store) {
            return Ok(());
        }
        self.check_granted(read_turn(context, query).await?)
    }

    fn check_granted(&self, turn: Turn) -> Result<()> {
        match turn {
            Turn::Granted => Ok(()),
            Turn::OtherPermits(count) => Err(Error::invalid(format!(
                "earlier callers specified {count} permits, not {}: use the same number or another \
                 name",
                self.options.suffix.trim_start_matches('-')
            ))),
            Turn::Waiting | Turn::Outranked | Turn::Gone => {
                Err(Error::new(ErrorKind::Conflict, "cannot acquire the lock").because(QueueBusy))
            }
        }
    }
}
