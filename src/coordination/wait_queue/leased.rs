//! Entries on a lease that the caller renews itself, usually for a remote client.
//!
//! As in etcd, an entry's key is the directory followed by the lease id, so a lease has at most one
//! entry in each queue. This process keeps nothing after the call has returned: the holder leaves
//! by deleting the key.
//!
//! Several calls can share an entry, for example if a client repeats a call that it has cancelled.
//! A call that gives up must not delete the key after another call has returned it. Therefore:
//!
//! - Each call writes the key when it enters. A call that gives up deletes the key only if its own
//!   write is still the last one.
//! - When the entry is first in the queue, a call checks whether another call has written the key
//!   since. If so, it writes the key again before it returns, so that the other call cannot delete
//!   the key. Calls that enter after that do not wait, so they delete nothing.

use bytes::Bytes;

use super::view::WaitQueueReader;
use super::{ContenderQuery, ReadMode, Selection, Sharing, WaitQueue, is_wait_queue_entry};
use crate::api::call::{Call, CallContext};
use crate::api::{
    Compare, EntryRole, Header, KeyAge, KeyDeletion, KeyValue, Op, ReservedKey, Store, Turn,
    TxnResponse, check_not_lagging, check_not_own_lock, read_turn, run_fenced, run_tracked,
    turn_query, wait_for_turn,
};
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::call_session::repeat_after_timeout;
use crate::coordination::name::ObjectName;
use crate::error::{Error, ErrorKind, Result};

/// If a call finds that its key exists already, it reads up to this many of the queue's oldest
/// keys. An older entry among them proves that the call's key does not hold the lock yet. The key
/// can then be deleted safely if the call is dropped.
const MAX_OLDEST_KEYS: usize = 1024;

/// The key with which a lease holds a lock or leads an election.
///
/// [`Lock::acquire_with_lease`](crate::lock::Lock::acquire_with_lease) and
/// [`Election::campaign_with_lease`](crate::election::Election::campaign_with_lease) return it. It
/// is not a guard: the lock is held until the key is deleted or the lease ends.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::{Compare, Op};
///
/// let lease = store.grant(std::time::Duration::from_secs(60)).await?.id;
/// let held = store.lock("stock").acquire_with_lease(lease).await?;
/// let is_held = Compare::create_revision(held.key.clone()).equals(held.create_revision);
/// let write = || store.txn().when(is_held.clone()).then(Op::put("shoes", "41"));
/// assert!(write().await?.succeeded());
///
/// store.delete(held.key).await?;
/// assert!(!write().await?.succeeded());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LeasedKey {
    /// The member that has responded, and its revision at the time when the key was first in the
    /// queue.
    pub header: Header,
    /// The key. It ends with "/" and the lease in lower-case hexadecimal.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub key: Bytes,
    /// The create revision of the key, which is the fencing token.
    pub create_revision: Revision,
}

/// The queue entry of a waiting call. Dropping it deletes the key, unless the key was written
/// again.
struct LeasedEntry {
    queue: WaitQueue,
    lease: LeaseId,
    key: Bytes,
    create_revision: Revision,
    /// The revision at which this call wrote the key to enter the queue.
    entered_at: Revision,
    /// If true, dropping this entry does not delete the key. It is set when a caller may have
    /// received the key as its lock, or when the key is gone.
    is_settled: bool,
}

/// Creates a call that enters the queue `name` with a lease, and waits until its entry is first.
///
/// If the entry already exists, it keeps its position, and `value` replaces its value.
pub(in crate::coordination) fn wait_with_lease(
    store: &Store,
    name: &ObjectName,
    lease: LeaseId,
    value: Option<Bytes>,
) -> Call<LeasedKey> {
    let queue = WaitQueue::new(store, name);
    let call = Call::new(store, async move |context| {
        let entry = LeasedEntry::enter(queue?, lease, value, &context).await?;
        run_fenced(&context.store, entry.wait_turn(&context)).await
    });
    ContenderQuery::new(store, name, Sharing::Permits(1)).explain(call, Some(lease))
}

impl LeasedEntry {
    async fn enter(
        queue: WaitQueue,
        lease: LeaseId,
        value: Option<Bytes>,
        context: &CallContext,
    ) -> Result<Self> {
        if lease == LeaseId::new(0) {
            return Err(Error::invalid("the lease is 0: grant a lease first"));
        }
        let key = Bytes::from([&queue.directory[..], lease.to_string().as_bytes()].concat());
        queue.store.check_pending_deletions()?;
        check_not_own_lock(&queue.store, || key.clone())?;
        repeat_after_timeout(|| check_not_lagging(context, &queue.directory, Some(1))).await?;

        let create = Op::put(key.clone(), value.clone().unwrap_or_default()).lease(lease);
        // Update an existing key only if it is already attached to `lease`. Otherwise the update
        // would turn an unrelated key into an entry, and its old create revision would put it ahead
        // of waiting entries.
        let update = Op::txn().when(Compare::lease(key.clone()).equals(lease));
        let oldest = Selection::First.to_range(&queue.directory, MAX_OLDEST_KEYS).keys_only();
        let txn = queue.store.txn().when(Compare::absent(key.clone())).then(create);
        let txn = txn.or_else((update.then(put(&key, lease, value)), Op::get(key.clone()), oldest));

        let cleanup_queue = queue.clone();
        let cleanup_key = key.clone();
        let tracked = run_tracked(txn, context, move |result| {
            let Ok(done) = result else { return };
            // If the key existed before this write, another call may hold the lock with it. Delete
            // such a key only if an older entry proves that the key is still waiting.
            let waits = |(own, oldest)| waits(&cleanup_queue.directory, own, oldest);
            if !done.succeeded() && !existing_key(done).is_some_and(waits) {
                return;
            }
            let age = KeyAge::WrittenAt(done.header.revision);
            KeyDeletion::new(&cleanup_queue.store, cleanup_key, lease, age).run_in_background();
        });

        let done = tracked.await?;
        let entered_at = done.header.revision;
        let (create_revision, is_settled) = if done.succeeded() {
            (entered_at, false)
        } else {
            let existing = existing_key(&done).filter(|(own, _)| own.lease_or_zero() == lease);
            let (own, oldest) = existing.ok_or_else(|| lost_error(&key))?;
            (own.create_revision(), !waits(&queue.directory, own, oldest))
        };
        Ok(Self { queue, lease, key, create_revision, entered_at, is_settled })
    }

    /// Waits until this entry is the oldest in the queue. Fails if its key is gone.
    async fn wait_turn(mut self, context: &CallContext) -> Result<LeasedKey> {
        let store = self.queue.store.clone();
        let key = self.key.clone();
        let create_revision = self.create_revision;
        let query = turn_query(&store, key.clone(), Some(create_revision), EntryRole::Waiter)?;
        if self.is_settled {
            let unlimited = CallContext::without_timeout(store.clone());
            self.is_settled = read_turn(&unlimited, query.clone()).await? != Turn::Waiting;
        }
        let turn = context.while_queued(create_revision, wait_for_turn(&store, query)).await?;

        let reader =
            WaitQueueReader { store: &store, own_key: Some(&key), mode: ReadMode::Waiting };
        let view = reader.read(&[]).await?;
        self.is_settled = true;
        let own = view.own.filter(|kv| turn == Turn::Granted && self.matches(kv));
        if own.ok_or_else(|| lost_error(&key))?.mod_revision() != self.entered_at {
            self.write_again(context).await?;
        }
        Ok(LeasedKey { header: Header::new(&store, view.revision), key, create_revision })
    }

    /// Writes the key again. Fails if the key is already gone.
    ///
    /// Another call has written the key after this call did. The new write prevents that call from
    /// deleting the key if it gives up.
    async fn write_again(&self, context: &CallContext) -> Result<()> {
        let txn = self
            .queue
            .store
            .txn()
            .when(Compare::create_revision(self.key.clone()).equals(self.create_revision))
            .when(Compare::lease(self.key.clone()).equals(self.lease))
            .then(put(&self.key, self.lease, None));
        let done = run_tracked(txn, context, |_| ()).await?;
        if done.succeeded() { Ok(()) } else { Err(lost_error(&self.key)) }
    }

    fn matches(&self, kv: &KeyValue) -> bool {
        kv.create_revision() == self.create_revision && kv.lease_or_zero() == self.lease
    }
}

impl Drop for LeasedEntry {
    fn drop(&mut self) {
        if !self.is_settled {
            let key = self.key.clone();
            let age = KeyAge::WrittenAt(self.entered_at);
            KeyDeletion::new(&self.queue.store, key, self.lease, age).run_in_background();
        }
    }
}

/// Extracts the existing key and the queue's oldest keys from the response in
/// [`LeasedEntry::enter`].
fn existing_key(done: &TxnResponse) -> Option<(&KeyValue, &[KeyValue])> {
    Some((done.get(1).ok()?.kv.as_ref()?, &done.range(2).ok()?.kvs))
}

/// Returns whether one of `others` is an entry that is older than `own`.
fn waits(directory: &[u8], own: &KeyValue, others: &[KeyValue]) -> bool {
    let is_older = |kv: &KeyValue| kv.create_revision() < own.create_revision();
    others.iter().any(|kv| is_older(kv) && is_wait_queue_entry(directory, kv))
}

/// Creates the key of a barrier. Returns `false` if the key already exists.
///
/// If this call creates the key and is then dropped, the key is deleted. Another call that finds
/// the key writes it again, which prevents that deletion.
pub(in crate::coordination) async fn set_barrier_key(
    context: &CallContext,
    key: Bytes,
    lease: LeaseId,
) -> Result<bool> {
    let store = context.store.clone();
    store.check_pending_deletions()?;
    let txn = store.txn().when(Compare::absent(key.clone()));
    let txn = txn.then(Op::put(key.clone(), "").lease(lease));
    let txn = txn.or_else(Op::put(key.clone(), "").ignore_value().ignore_lease());
    let tracked = run_tracked(txn, context, move |result| {
        if let Some(done) = result.ok().filter(|done| done.succeeded()) {
            let age = KeyAge::WrittenAt(done.header.revision);
            KeyDeletion::new(&store, key, lease, age).run_in_background();
        }
    });
    Ok(tracked.await?.succeeded())
}

/// Returns a put with a lease. If `value` is `None`, the key keeps its current value.
fn put(key: &Bytes, lease: LeaseId, value: Option<Bytes>) -> Op {
    match value {
        Some(value) => Op::put(key.clone(), value).lease(lease),
        None => Op::put(key.clone(), "").lease(lease).ignore_value(),
    }
}

fn lost_error(key: &Bytes) -> Error {
    let key = match ReservedKey::parse(key) {
        Some(reserved) => format!("for {reserved}"),
        None => format!("\"{}\"", key.escape_ascii()),
    };
    let text = format!(
        "the key {key} is gone or no longer attached to its lease: check the lease, and retry"
    );
    Error::new(ErrorKind::Lost, text)
}
