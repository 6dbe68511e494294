//! Acquiring a lock: entering its queue, and waiting for the turn.

use bytes::Bytes;

use super::{ContenderQuery, EnterOptions, WaitQueue};
use crate::api::call::{Call, CallContext};
use crate::api::{EntryRole, Session, SessionRef, Store, Turn, read_turn, turn_query};
use crate::coordination::guard::LockGuard;
use crate::error::{Error, Result};

/// Where a caller enters a wait queue. The key of its entry decides which entries it waits for.
pub(in crate::coordination) struct LockRule {
    queue: WaitQueue,
    options: EnterOptions,
}

impl LockRule {
    pub(in crate::coordination) fn new(store: &Store, directory: Bytes) -> Self {
        Self {
            queue: WaitQueue { store: store.clone(), directory },
            options: EnterOptions::default(),
        }
    }

    /// Returns the rule of a semaphore with this number of permits.
    pub(in crate::coordination) fn with_permits(mut self, permits: usize) -> Self {
        self.options.suffix = format!("-{permits}");
        self
    }

    /// Creates a call that enters the queue and waits for its turn.
    pub(in crate::coordination) fn acquire(
        rule: Result<Self>,
        session: &Session,
        contenders: ContenderQuery,
    ) -> Call<LockGuard> {
        let prepared = rule.and_then(|rule| Ok((rule.session_ref(session)?, rule)));
        let acquire = async move |context: CallContext| {
            let (session_ref, rule) = prepared?;
            let steps = async {
                let guard = rule.queue.enter(&session_ref, &rule.options, &context).await?;
                let turn = guard.entry().wait_turn(EntryRole::Waiter).await;
                if let Err(error) = turn.and_then(|turn| rule.is_granted(turn)) {
                    // Leave before returning, so that the next caller does not find this entry. If
                    // that fails, the node deletes the entry in the background.
                    let _ = guard.leave(&context).await;
                    return Err(error);
                }
                Ok(guard)
            };
            session_ref.run(steps).await
        };
        let call = Call::new(session.store(), acquire).waits_until("the lock was acquired");
        contenders.explain(call, session.lease())
    }

    /// Creates a call that acquires a lock only if it need not wait.
    ///
    /// The call asks for the turn first, so a failed attempt usually creates no entry. If another
    /// client enters the queue before the write, the new entry is deleted again.
    pub(in crate::coordination) fn try_acquire(
        rule: Result<Self>,
        session: &Session,
    ) -> Call<Option<LockGuard>> {
        let prepared = rule.and_then(|rule| Ok((rule.session_ref(session)?, rule)));
        let acquire = async move |context: CallContext| {
            let (session_ref, rule) = prepared?;
            session_ref.run(rule.enter_if_free(&session_ref, &context)).await
        };
        Call::new(session.store(), acquire).waits_until("the attempt completed")
    }

    async fn enter_if_free(
        &self,
        session_ref: &SessionRef,
        context: &CallContext,
    ) -> Result<Option<LockGuard>> {
        let key = self.queue.new_key(session_ref.lease(), &self.options);
        let query = turn_query(&self.queue.store, key, None, EntryRole::Waiter)?;
        if !self.is_granted(read_turn(context, query).await?)? {
            return Ok(None);
        }

        // Check again after entering, because another caller may have entered meanwhile.
        let guard = self.queue.enter(session_ref, &self.options, context).await?;
        let is_granted = guard.entry().turn(context).await.and_then(|turn| self.is_granted(turn));
        if matches!(is_granted, Ok(true)) {
            return Ok(Some(guard));
        }
        // If this fails, the node deletes the entry in the background.
        let _ = guard.leave(context).await;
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

    fn session_ref(&self, session: &Session) -> Result<SessionRef> {
        SessionRef::new(&self.queue.store, session)
    }
}
