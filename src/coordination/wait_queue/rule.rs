//! The rules of locks, and waiting for a turn.

use bytes::Bytes;

use super::view::{END_OF_QUEUE, EntryQuery, WaitQueueReader, WaitQueueView};
use super::{
    ContenderQuery, EnterOptions, ReadMode, Selection, WaitQueue, WaitQueueChanged, WaitQueueEntry,
    entry_suffix, key_range,
};
use crate::api::call::{Call, CallContext};
use crate::api::{KeyRange, KeyValue, Session, SessionRef, Store};
use crate::base::ids::Revision;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, Result};

/// With more permits than this, a waiting entry watches the whole queue instead of single keys.
pub(in crate::coordination) const MAX_WATCHED_KEYS: usize = 32;

/// The rule of a lock. It defines where a caller enters the wait queue, and which other entries the
/// caller must wait for.
pub(in crate::coordination) struct LockRule {
    queue: WaitQueue,
    options: EnterOptions,
    blockers: Blockers,
}

/// The entries that an entry must wait for. The entry's turn comes when none of them is left.
pub(in crate::coordination) enum Blockers {
    /// An entry waits for its closest predecessor in these directories.
    Predecessor(Vec<Bytes>),
    /// The number of permits. An entry waits for this many entries directly ahead of it. If fewer
    /// entries are ahead of it, it does not wait.
    Permits(usize),
}

impl LockRule {
    pub(in crate::coordination) fn new(
        store: &Store,
        directory: Bytes,
        blockers: Blockers,
    ) -> Self {
        let suffix = match blockers {
            Blockers::Predecessor(_) => String::new(),
            Blockers::Permits(permits) => format!("-{permits}"),
        };
        let options = EnterOptions { suffix, ..EnterOptions::default() };
        Self { queue: WaitQueue { store: store.clone(), directory }, options, blockers }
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
                match rule.wait_turn(guard.entry()).await {
                    Ok(()) => Ok(guard),
                    Err(error) => {
                        // Leave before returning, so that the next caller does not find this entry.
                        // If that fails, the node deletes the entry in the background.
                        let _ = guard.leave(&context).await;
                        Err(error)
                    }
                }
            };
            session_ref.run(steps).await
        };
        let call = Call::new(session.store(), acquire).waits_until("the lock was acquired");
        contenders.explain(call, session.lease())
    }

    /// Creates a call that acquires a lock only if it need not wait.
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
        let mode = ReadMode::Linearizable(context);
        let reader = WaitQueueReader { store: &self.queue.store, own_key: None, mode };
        let is_free =
            self.find_blockers(&reader.read(&self.queries(END_OF_QUEUE)).await?)?.is_empty();
        if !is_free {
            return Ok(None);
        }

        // Check again after entering, because another caller may have entered meanwhile.
        let guard = self.queue.enter(session_ref, &self.options, context).await?;
        let queries = self.queries(guard.token());
        let view = guard.entry().inspect(&queries, ReadMode::Serializable(context)).await;
        let found = view.and_then(|view| self.find_blockers(&view));
        if found.as_ref().is_ok_and(Vec::is_empty) {
            return Ok(Some(guard));
        }
        // If this fails, the node deletes the entry in the background.
        let _ = guard.leave(context).await;
        found?;
        Ok(None)
    }

    /// Waits for the turn of an entry. Fails if its key is gone.
    async fn wait_turn(&self, entry: &WaitQueueEntry) -> Result<()> {
        let queries = self.queries(entry.token());
        loop {
            let view = entry.inspect(&queries, ReadMode::Waiting).await?;
            let revision = view.revision;
            let blockers = self.find_blockers(&view)?;
            drop(view);
            if blockers.is_empty() {
                return Ok(());
            }
            let mut changed = WaitQueueChanged::new(entry, revision)?;
            for blocker in blockers {
                changed = changed.or_left(blocker)?;
            }
            changed.await?;
        }
    }

    /// Returns the queries that find an entry's blockers. `position` is the entry's create
    /// revision.
    fn queries(&self, position: Revision) -> Vec<EntryQuery<'_>> {
        match &self.blockers {
            Blockers::Predecessor(directories) => directories
                .iter()
                .map(|directory| (directory, Selection::Predecessor(position)))
                .collect(),
            Blockers::Permits(_) => vec![(&self.queue.directory, Selection::Older(position))],
        }
    }

    /// Returns the keys to watch. The entry must wait at least until one of these keys leaves the
    /// queue.
    fn find_blockers(&self, view: &WaitQueueView) -> Result<Vec<KeyRange>> {
        let older = view.entries.iter().flatten();
        let Blockers::Permits(permits) = self.blockers else {
            let predecessor = older.max_by_key(|kv| kv.create_revision());
            return Ok(predecessor.map(key_range).into_iter().collect());
        };

        let has_other_count = |kv: &&KeyValue| !kv.key().ends_with(self.options.suffix.as_bytes());
        if let Some(other) = older.clone().find(has_other_count) {
            let count = entry_suffix(other.key()).unwrap_or("an unknown number of");
            let text = format!(
                "earlier callers specified {count} permits, not {permits}: use the same number or \
                 another name"
            );
            return Err(Error::invalid(text));
        }
        if older.clone().count() < permits {
            return Ok(Vec::new());
        }
        if permits > MAX_WATCHED_KEYS {
            return Ok(vec![self.queue.range()]);
        }
        Ok(older.rev().take(permits).map(key_range).collect())
    }

    fn session_ref(&self, session: &Session) -> Result<SessionRef> {
        SessionRef::new(&self.queue.store, session)
    }
}
