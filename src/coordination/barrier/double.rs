//! Double barriers: a fixed number of participants enter together and leave together.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;

use crate::api::call::{Call, CallContext, SET_LONGER_TIMEOUT};
use crate::api::{Compare, KeyValue, Op, ReservedKind, SessionRef, Store, run_fenced, run_unless};
use crate::base::ids::Revision;
use crate::coordination::acquire::Acquire;
use crate::coordination::call_session::{CallSession, SessionKind, repeat_after_timeout};
use crate::coordination::guard::LockGuard;
use crate::coordination::name::ObjectName;
use crate::coordination::wait_queue::{
    EntryOptions, EntryRequest, ReadMode, Selection, WaitQueue, WaitQueueEntry, entry_suffix,
    is_entry_of_any_wait_queue,
};
use crate::error::{Error, ErrorKind, Result};

/// A barrier that a fixed number of participants enter together and leave together.
///
/// Created by [`Store::double_barrier`](crate::Store::double_barrier). A `DoubleBarrier` is cheap
/// to clone.
///
/// Callers of [`enter`](Self::enter) wait until `count` participants have entered, and then all
/// continue. Callers of [`leave`](BarrierGuard::leave) wait until all participants have left. A
/// participant whose session has ended counts as having left, so the others do not wait for it.
/// After all have left, the barrier can be entered again.
///
/// A participant is rejected if the barrier was already full at the revision at which it entered.
/// If this revision is compacted before the participant's member can read it, the member counts
/// only the participants that are still in the barrier. In this rare case, one participant too many
/// may continue.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let computation = store.double_barrier("computation", 3);
/// let entered = computation.enter().await?;
/// // All three participants have entered.
/// entered.leave().await?;
/// // All three participants have left.
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct DoubleBarrier {
    store: Store,
    name: ObjectName,
    count: usize,
}

impl DoubleBarrier {
    pub(crate) fn new(store: &Store, name: Bytes, count: usize) -> Self {
        Self {
            store: store.clone(),
            name: ObjectName::new(ReservedKind::DoubleBarrier, name),
            count,
        }
    }

    /// Enters the barrier, and waits until enough others have entered.
    ///
    /// The call opens a private session, which ends when the participant leaves. If that session is
    /// lost during the wait, the participant enters again with a new one. If the barrier has opened
    /// in the meantime, the participant is late: it is rejected, or waits for the next round. With
    /// a [session of your own](Acquire::session), the call fails instead.
    ///
    /// If the call fails or is dropped, the participant leaves again, but the barrier may have
    /// opened for the others. The entry of a rejected participant remains for a short time. Other
    /// participants that enter during this time may be rejected too.
    ///
    /// If the store is at its quota, the last participant cannot open the barrier. It fails with
    /// `NoSpace`, and the others keep waiting.
    ///
    /// # Errors
    ///
    /// - [`Conflict`](ErrorKind::Conflict) if the barrier is full. It stays full until all
    ///   its participants have left.
    /// - [`is_invalid`](crate::Error::is_invalid) if the count is 0, or if the participants in the
    ///   barrier have specified a different count.
    /// - [`TooLarge`](ErrorKind::TooLarge) if the count is above `max_txn_ops`, because
    ///   one transaction checks that all participants are there.
    /// - The errors of [`Acquire`] and of [`Txn`](crate::txn::Txn).
    pub fn enter(&self) -> Acquire<BarrierGuard> {
        let store = self.store.clone();
        let keys = self.keys();
        Acquire::new(move |options| {
            let enter = async move |context: CallContext| {
                let keys = &keys?;
                let context = &context;
                let session = CallSession::new(&context.store, SessionKind::Private, options)?;
                let attempt = |session_ref: SessionRef| async move {
                    let enter = repeat_after_timeout(|| keys.clone().enter(&session_ref, context));
                    let entered = run_fenced(&context.store, enter).await?;
                    Ok(BarrierGuard { guard: entered.guard.for_caller().await?, ..entered })
                };
                session
                    .wait(&context.clone().for_retries(), attempt)
                    .await
                    .map_err(Error::without_effect)
            };
            Call::new(&store, enter)
                .waits_until("all participants had entered")
                .refuse_zero_timeout(SET_LONGER_TIMEOUT)
        })
    }

    fn keys(&self) -> Result<DoubleBarrierKeys> {
        if self.count == 0 {
            return Err(Error::invalid("the count of the barrier is 0: it must be at least 1"));
        }
        let count = self.count;
        let limit = self.store.backend_limits().max_txn_ops;
        if count > limit {
            let text = format!("the barrier count is too large: {count} (max_txn_ops is {limit})");
            return Err(Error::new(ErrorKind::TooLarge, text));
        }
        let queue = WaitQueue { store: self.store.clone(), directory: self.name.key("waiters/")? };
        Ok(DoubleBarrierKeys { queue, ready_key: self.name.key("ready")?, count })
    }
}

/// The keys of a double barrier, and the steps to enter and leave it.
///
/// The ready key is created when the barrier opens, and deleted after all participants have left.
#[derive(Clone, Debug)]
struct DoubleBarrierKeys {
    queue: WaitQueue,
    ready_key: Bytes,
    /// The number of participants that must enter before the barrier opens. At least 1.
    count: usize,
}

impl DoubleBarrierKeys {
    async fn enter(self, session_ref: &SessionRef, context: &CallContext) -> Result<BarrierGuard> {
        // An entry that an earlier attempt has abandoned would count as another participant.
        self.queue.store.wait_for_deletions(&self.queue.directory).await?;
        // A write that has timed out can still let the others continue without this participant.
        // So the writes that enter and open the barrier wait as long as possible.
        let unlimited = CallContext::without_timeout(context.store.clone());
        // Put `count` into the entry's key, so that later participants can check that they use the
        // same count.
        let options = EntryOptions {
            suffix: self.suffix(),
            require_absent: Some(self.ready_key.clone()),
            ..EntryOptions::default()
        };
        let request = EntryRequest::new(self.queue.clone(), options);
        let guard = loop {
            match request.enter(CallSession::outer(session_ref, None), &unlimited).await {
                // The ready key exists. Delete it if it is left over from an earlier round.
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    if !self.delete_ready_key().await? {
                        return Err(self.full_error());
                    }
                }
                result => break result?.guard,
            }
        };

        if let Some(error) = self.rejection(guard.entry(), guard.token()).await? {
            // If this fails, the node deletes the entry in the background.
            let _ = guard.leave(context).await;
            return Err(error);
        }

        loop {
            let (revision, others) = self.all_others(guard.entry()).await?;
            if let Some(kv) = self.read_ready_key().await? {
                return Ok(BarrierGuard { guard, keys: self, opened_at: kv.create_revision() });
            }
            let Some(others) = others else {
                let entry_changed = guard.entry().changed_after(revision)?;
                let ready_key = self.queue.store.watch(self.ready_key.clone()).no_deletes();
                let opened = ready_key.wait_for_event(revision.next(), |_| true);
                let (Ok(result) | Err(result)) = run_unless(entry_changed, opened).await;
                result?;
                continue;
            };
            // `open` returns `None` if a participant has left. Then check again: the next read sees
            // that the participant's entry is deleted.
            if let Some(opened_at) = self.open(&guard, &others).await? {
                return Ok(BarrierGuard { guard, keys: self, opened_at });
            }
        }
    }

    /// Returns an error if the participant that entered at `create_revision` must be rejected.
    ///
    /// The decision depends only on the participants that were in the barrier just before that
    /// revision. All members read the same entries, so no more than `count` participants can
    /// continue.
    async fn rejection(
        &self,
        own: &WaitQueueEntry,
        create_revision: Revision,
    ) -> Result<Option<Error>> {
        let older_then = [(&self.queue.directory, Selection::OlderAt(create_revision))];
        let older_now = [(&self.queue.directory, Selection::Older(create_revision))];
        let before = match own.inspect(&older_then, ReadMode::Waiting).await {
            Err(error) if error.is_compacted() => own.inspect(&older_now, ReadMode::Waiting).await,
            result => result,
        };
        let before = before?.into_entries();

        let suffix = self.suffix();
        if let Some(other) = before.iter().find(|kv| !kv.key().ends_with(suffix.as_bytes())) {
            let count = entry_suffix(other.key()).unwrap_or("an unknown number");
            let text = format!(
                "earlier participants specified the count {count}, not {}: use the same count or \
                 another name",
                self.count
            );
            return Ok(Some(Error::invalid(text)));
        }
        Ok((before.len() >= self.count).then(|| self.full_error()))
    }

    /// Returns the revision of the read, and the other participants if the barrier is full.
    ///
    /// The caller's entry `own` counts toward filling the barrier. Participants that will be
    /// rejected do not count.
    async fn all_others(&self, own: &WaitQueueEntry) -> Result<(Revision, Option<Vec<KeyValue>>)> {
        let older = [(&self.queue.directory, Selection::Older(own.token()))];
        let view = own.inspect(&older, ReadMode::Waiting).await?;
        let needed = self.count - 1;
        let revision = view.revision;
        let older = view.into_entries();
        if older.len() < needed {
            return Ok((revision, None));
        }

        let mut others = Vec::with_capacity(older.len());
        for kv in older {
            if self.rejection(own, kv.create_revision()).await?.is_none() {
                others.push(kv);
            }
        }
        Ok((revision, (others.len() == needed).then_some(others)))
    }

    async fn read_ready_key(&self) -> Result<Option<KeyValue>> {
        let get = self.queue.store.get(self.ready_key.clone());
        Ok(get.serializable().timeout(Duration::MAX).await?.kv)
    }

    fn suffix(&self) -> String {
        format!("-{}", self.count)
    }

    fn full_error(&self) -> Error {
        let text = format!("the barrier is full: its {} participants must leave first", self.count);
        Error::new(ErrorKind::Conflict, text)
    }

    /// Opens the barrier and returns the revision. Returns `None` if a participant has left.
    async fn open(&self, guard: &LockGuard, others: &[KeyValue]) -> Result<Option<Revision>> {
        let mut txn = self.queue.store.txn();
        let others =
            others.iter().map(|kv| (Bytes::copy_from_slice(kv.key()), kv.create_revision()));
        for (key, create_revision) in others.chain([(guard.key().clone(), guard.token())]) {
            txn = txn.when(Compare::create_revision(key).equals(create_revision));
        }
        let done = txn.then(Op::put(self.ready_key.clone(), "")).timeout(Duration::MAX).await?;
        Ok(done.succeeded().then_some(done.header.revision))
    }

    /// Closes the barrier by deleting the ready key. Returns `false` instead if a participant is
    /// still in the barrier.
    async fn delete_ready_key(&self) -> Result<bool> {
        let Some(ready) = self.read_ready_key().await? else { return Ok(true) };
        // If the barrier is empty now, it stays empty until the ready key is deleted, because that
        // key prevents participants from entering.
        let (_, first) = self.queue.first(ReadMode::Waiting).await?;
        if first.is_some() {
            return Ok(false);
        }
        let same = Compare::create_revision(self.ready_key.clone()).equals(ready.create_revision());
        let store = self.queue.store.unfenced();
        store.txn().when(same).then(Op::delete(self.ready_key.clone())).await?;
        Ok(true)
    }

    /// Waits until all participants that entered up to the revision `opened_at` have left.
    async fn wait_until_all_left(&self, opened_at: Revision) -> Result<()> {
        let mut is_last = true;
        loop {
            let (revision, first) = self.queue.first(ReadMode::Waiting).await?;
            let Some(other) = first.filter(|kv| kv.create_revision() <= opened_at) else { break };
            is_last = false;
            let other = self.queue.store.watch(other.key());
            other
                .wait_for_event(revision.next(), |event| !is_entry_of_any_wait_queue(event.kv()))
                .await?;
        }
        if is_last {
            // If this fails, the next call of `enter` deletes the ready key.
            let _ = self.delete_ready_key().await;
        }
        Ok(())
    }
}

/// The guard of a participant in a [`DoubleBarrier`], returned by [`DoubleBarrier::enter`].
///
/// It has the methods of a [`LockGuard`]. While it is valid, the other participants wait for this
/// one to leave. Dropping the guard leaves the barrier in the background, without waiting for the
/// others.
///
/// ```no_run
/// # async fn example(entered: quorate::barrier::BarrierGuard) -> quorate::Result<()> {
/// // The work of this participant.
/// entered.leave().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "if unused, the participant leaves immediately"]
pub struct BarrierGuard {
    guard: LockGuard,
    keys: DoubleBarrierKeys,
    /// The revision at which the barrier opened. All participants entered before it.
    opened_at: Revision,
}

impl BarrierGuard {
    /// Leaves the barrier, and waits until all others have left.
    ///
    /// Returns `true`, or `false` if the session of this participant had already ended. The others
    /// may then have continued without it. If the call is dropped or times out, the participant
    /// still leaves, but does not wait for the others.
    ///
    /// # Errors
    ///
    /// [`Timeout`](ErrorKind::Timeout) after a [`timeout`](Call::timeout). Otherwise the
    /// errors of [`Delete`](crate::kv::Delete).
    pub fn leave(self) -> Call<bool> {
        let Self { guard, keys, opened_at } = self;
        let store = keys.queue.store.clone();
        let leave = async move |context| {
            let was_in = guard.leave(&context).await?;
            keys.wait_until_all_left(opened_at).await?;
            Ok(was_in)
        };
        Call::new(&store, leave)
            .waits_until("all participants had left")
            .refuse_zero_timeout(SET_LONGER_TIMEOUT)
    }
}

impl Deref for BarrierGuard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}
