//! The rules of locks, and waiting for a turn.

use std::sync::Arc;

use bytes::Bytes;

use super::{ContenderQuery, EnterOptions, WaitQueue, WaitQueueEntry, WaitQueueView};
use crate::api::Store;
use crate::api::call::{Call, CallContext};
use crate::coordination::guard::LockGuard;
use crate::coordination::{Session, SessionRef};
use crate::error::Result;
use crate::mvcc::KeyRange;

/// The rule of a lock: where a caller enters, and for which other entries its own entry waits.
pub(in crate::coordination) struct LockRule {
    queue: WaitQueue,
    options: EnterOptions,
    find_blockers: Box<FindBlockers>,
}

/// Returns the keys for which an entry waits. Its turn comes when there are none.
///
/// It is called again when one of these keys leaves the wait queue, and possibly more often.
type FindBlockers = dyn Fn(&WaitQueueView<'_>) -> Result<Vec<KeyRange>> + Send + Sync;

impl LockRule {
    pub(in crate::coordination) fn new(
        store: &Store,
        directory: Bytes,
        find_blockers: impl Fn(&WaitQueueView<'_>) -> Result<Vec<KeyRange>> + Send + Sync + 'static,
    ) -> Self {
        let queue = WaitQueue { store: store.clone(), directory };
        Self { queue, options: EnterOptions::default(), find_blockers: Box::new(find_blockers) }
    }

    /// Sets the last part of the entry's name.
    pub(in crate::coordination) fn with_suffix(mut self, suffix: String) -> Self {
        self.options.suffix = suffix;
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
                match guard.entry().wait_turn(&*rule.find_blockers).await {
                    Ok(()) => Ok(guard),
                    Err(error) => {
                        // Leave first, so that the next caller does not find this entry.
                        drop(guard.leave(&context).await);
                        Err(error)
                    }
                }
            };
            session_ref.run(steps).await
        };
        let call = Call::new(session.store(), acquire).waits_until("the lock was acquired");
        contenders.explain(call, session.lease())
    }

    /// Creates a call that acquires a lock only if its turn comes at once.
    ///
    /// The queue is read first, so a failed attempt usually creates no entry. If another client
    /// enters the queue between the read and the write, the new entry is deleted again.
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
        self.queue.catch_up(context).await?;
        if !self.queue.inspect(&self.find_blockers)?.1.is_empty() {
            return Ok(None);
        }
        let guard = self.queue.enter(session_ref, &self.options, context).await?;
        let found = guard.entry().inspect(&self.find_blockers);
        if matches!(&found, Ok((_, blockers)) if blockers.is_empty()) {
            return Ok(Some(guard));
        }
        // If this fails, the node deletes the entry in the background.
        drop(guard.leave(context).await);
        found.map(|_| None)
    }

    fn session_ref(&self, session: &Session) -> Result<SessionRef> {
        SessionRef::new(&self.queue.store, session)
    }
}

impl WaitQueueEntry {
    /// Waits for the turn of this entry. Fails if its key is gone.
    async fn wait_turn(self: &Arc<Self>, find_blockers: &FindBlockers) -> Result<()> {
        loop {
            let (revision, blockers) = self.inspect(find_blockers)?;
            if blockers.is_empty() {
                return Ok(());
            }
            let mut changed = self.changed_after(revision)?;
            for blocker in blockers {
                changed = changed.or_left(blocker)?;
            }
            changed.await?;
        }
    }
}
