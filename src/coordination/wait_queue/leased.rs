//! Entries on a lease that the caller renews itself, usually for a remote client.
//!
//! The key is the directory and the lease, as in etcd, so a lease has one entry in each queue. This
//! process keeps nothing after the call has returned: the holder leaves by deleting the key.
//!
//! Several calls can share an entry, for example if a client repeats a call that it has cancelled.
//! A call that gives up must not delete the key after another one has returned it. Therefore:
//!
//! - Each call writes the key when it enters, and deletes it only if this is still the last write.
//! - When the key is first, a call checks whether another call has written it since. If so, it
//!   writes the key again before it returns. Later calls do not wait, so they delete nothing.

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;

use super::leave::{TrackedTxn, run_deletion};
use super::{ContenderQuery, Sharing, WaitQueue, is_entry_of_any_wait_queue, view};
use crate::api::call::{Call, CallContext};
use crate::api::{Header, Store};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{LeaseId, Revision};
use crate::mvcc::{Event, KeyRange, KeyValue};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand, TxnCommandResponse,
};

/// The key with which a lease holds a lock or leads an election.
///
/// [`Lock::acquire_with_lease`](crate::lock::Lock::acquire_with_lease) and
/// [`Election::campaign_with_lease`](crate::election::Election::campaign_with_lease) return it. It
/// is not a guard: the lock is held until the key is deleted or the lease ends.
///
/// ```no_run
/// # async fn example(store: quorate::Store, lease: quorate::LeaseId) -> quorate::Result<()> {
/// use quorate::{Compare, Op};
///
/// let held = store.lock("stock").acquire_with_lease(lease).await?;
/// let is_held = Compare::create_revision(held.key.clone()).equals(held.create_revision);
/// store.txn().when(is_held).then(Op::put("shoes", "41")).await?;
/// store.delete(held.key).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeasedKey {
    /// The member that has responded, and its revision when the key was first.
    pub header: Header,
    /// The name, "/", and the lease in lower-case hexadecimal.
    pub key: Bytes,
    /// The create revision of the key, which is the fencing token.
    pub create_revision: Revision,
}

/// The entry of a call that waits. Dropping it deletes the key, unless it was written again.
struct LeasedEntry {
    queue: WaitQueue,
    lease: LeaseId,
    /// With the prefix of the store handle.
    full_key: Bytes,
    create_revision: Revision,
    /// The revision of the write with which this call has entered.
    entered_at: Revision,
    /// Whether the caller has received the key, or the key is gone.
    is_settled: bool,
}

/// Creates a call that enters the queue `name` with a lease, and waits until its entry is first.
///
/// If the entry exists already, the call keeps its position. `value` then replaces its value.
pub(in crate::coordination) fn wait_with_lease(
    store: &Store,
    name: &Bytes,
    lease: LeaseId,
    value: Option<Bytes>,
) -> Call<LeasedKey> {
    let queue = WaitQueue::new(store, name);
    let call = Call::new(store, async move |context| {
        LeasedEntry::enter(queue?, lease, value, &context).await?.wait_turn(&context).await
    });
    ContenderQuery::new(store, name, Sharing::Permits(1)).explain(call, lease)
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
        let key = [&queue.directory[..], lease.to_string().as_bytes()].concat();
        let full_key = queue.store.scope().full_key(key.into())?;
        queue.store.node().lease_releases().check_pending_deletions()?;
        let txn = enter_txn(&full_key, lease, value);
        let (left, abandoned) = (queue.clone(), full_key.clone());
        // A key that this write has not created may belong to a holder, unless it still waits.
        let undo = move |result: Result<&TxnCommandResponse, &Error>| {
            if let Some(done) = result.ok().filter(|it| it.succeeded || waits(&left, &abandoned)) {
                delete_abandoned(&left.store, &abandoned, done.revision);
            }
        };
        let done = TrackedTxn::new(&context.store, txn, undo)?.run(context).await?;
        let create_revision = if done.succeeded {
            done.revision
        } else {
            let (_, found) = queue.store.node().reader()?.get(&full_key, None)?;
            let own = found.filter(|kv| kv.lease() == lease);
            own.ok_or_else(|| lost_error(&queue.store, &full_key))?.create_revision()
        };
        Ok(Self {
            queue,
            lease,
            full_key,
            create_revision,
            entered_at: done.revision,
            is_settled: false,
        })
    }

    /// Waits until no entry is older. Fails if the key is gone.
    async fn wait_turn(mut self, context: &CallContext) -> Result<LeasedKey> {
        let (store, create_revision) = (self.queue.store.clone(), self.create_revision);
        let (key, directories) =
            (store.scope().strip_key(&self.full_key), [self.queue.directory.clone()]);
        loop {
            let (revision, mut blockers) =
                view::inspect(&store, create_revision, |view| view.predecessor(&directories))?;
            // After the query: if the key exists now, it existed when no entry was older.
            let (current, own) = store.node().reader()?.get(&self.full_key, None)?;
            let Some(own) = own.filter(|kv| self.matches(kv)) else {
                self.is_settled = true;
                return Err(lost_error(&store, &self.full_key));
            };
            let Some(blocker) = blockers.pop() else {
                self.is_settled = true;
                if own.mod_revision() != self.entered_at {
                    self.write_again(context).await?;
                }
                return Ok(LeasedKey {
                    header: Header::new(&store, current),
                    key,
                    create_revision,
                });
            };
            let watch = |range: KeyRange| store.watch(range).from_revision(revision.next()).start();
            let (mut own, mut blocker) = (watch(KeyRange::key(key.clone()))?, watch(blocker)?);
            let is_lost = |event: &Event| !self.matches(event.kv());
            let has_left = |event: &Event| !is_entry_of_any_wait_queue(event.kv());
            poll_fn(|context| match own.poll_event(context, &is_lost) {
                Poll::Pending => blocker.poll_event(context, &has_left),
                ready @ Poll::Ready(_) => ready,
            })
            .await?;
        }
    }

    /// Writes the key, so that no other call can delete it. Fails if it is deleted already.
    async fn write_again(&self, context: &CallContext) -> Result<()> {
        let targets =
            [CompareTarget::CreateRevision(self.create_revision), CompareTarget::Lease(self.lease)];
        let txn = guarded(&self.full_key, targets, put(&self.full_key, self.lease, None));
        let done = TrackedTxn::new(&context.store, txn, |_| ())?.run(context).await?;
        if done.succeeded { Ok(()) } else { Err(lost_error(&self.queue.store, &self.full_key)) }
    }

    fn matches(&self, kv: &KeyValue) -> bool {
        (kv.create_revision(), kv.lease()) == (self.create_revision, self.lease)
    }
}

impl Drop for LeasedEntry {
    fn drop(&mut self) {
        if !self.is_settled {
            delete_abandoned(&self.queue.store, &self.full_key, self.entered_at);
        }
    }
}

/// Returns whether the queue has an entry that is older than this key.
fn waits(queue: &WaitQueue, full_key: &Bytes) -> bool {
    let found = queue.store.node().reader().and_then(|reader| reader.get(full_key, None));
    let Ok((_, Some(own))) = found else { return false };
    let first = queue.inspect(|view| view.first(&queue.directory));
    matches!(first, Ok((_, Some(first))) if first.create_revision() < own.create_revision())
}

/// Creates the key of a barrier. Returns `false` if it exists.
///
/// If the call is dropped, a key that it has created is deleted. Another call that finds the key
/// writes it again, and so prevents that deletion.
pub(in crate::coordination) async fn hold_key(
    context: &CallContext,
    key: Bytes,
    lease: LeaseId,
) -> Result<bool> {
    let store = context.store.clone();
    let full_key = store.scope().full_key(key)?;
    store.node().lease_releases().check_pending_deletions()?;
    let empty = PutCommand::new(full_key.clone(), Bytes::new());
    let keep = PutCommand { ignore_value: true, ignore_lease: true, ..empty };
    let create = put(&full_key, lease, Some(Bytes::new()));
    let failure = vec![OpCommand::Put(keep)];
    let txn = TxnCommand { failure, ..guarded(&full_key, [CompareTarget::Version(0)], create) };
    let undo = move |result: Result<&TxnCommandResponse, &Error>| {
        if let Some(done) = result.ok().filter(|done| done.succeeded) {
            delete_abandoned(&store, &full_key, done.revision);
        }
    };
    Ok(TrackedTxn::new(&context.store, txn, undo)?.run(context).await?.succeeded)
}

/// Returns a transaction that succeeds if it creates the key, and otherwise writes it again.
///
/// An existing key without the lease is not changed. With the lease, it would overtake all entries
/// that are newer than its create revision.
fn enter_txn(full_key: &Bytes, lease: LeaseId, value: Option<Bytes>) -> TxnCommand {
    let create = put(full_key, lease, Some(value.clone().unwrap_or_default()));
    let update = guarded(full_key, [CompareTarget::Lease(lease)], put(full_key, lease, value));
    let failure = vec![OpCommand::Txn(update)];
    TxnCommand { failure, ..guarded(full_key, [CompareTarget::Version(0)], create) }
}

/// Returns a put with a lease. Without a value, the key keeps the one that it has.
fn put(full_key: &Bytes, lease: LeaseId, value: Option<Bytes>) -> OpCommand {
    let ignore_value = value.is_none();
    let plain = PutCommand::new(full_key.clone(), value.unwrap_or_default());
    OpCommand::Put(PutCommand { lease, ignore_value, ..plain })
}

/// Returns a transaction that runs `operation` if the key equals all `targets`.
fn guarded(
    full_key: &Bytes,
    targets: impl IntoIterator<Item = CompareTarget>,
    operation: OpCommand,
) -> TxnCommand {
    let (range, operator) = (KeyRange::key(full_key.clone()), CompareOperator::Equal);
    let condition = |target| CompareCondition { range: range.clone(), operator, target };
    let compares = targets.into_iter().map(condition).collect();
    TxnCommand { compares, success: vec![operation], failure: Vec::new() }
}

/// Deletes the key if its last write is the one at `revision`, without waiting for the result.
///
/// If the deletion is rejected or fails, the node retries it.
fn delete_abandoned(store: &Store, full_key: &Bytes, revision: Revision) {
    let delete = DeleteCommand { range: KeyRange::key(full_key.clone()), prev: false };
    let txn = guarded(full_key, [CompareTarget::ModRevision(revision)], OpCommand::Delete(delete));
    run_deletion(store, txn);
}

fn lost_error(store: &Store, full_key: &Bytes) -> Error {
    let key = store.scope().strip_key(full_key);
    let text = format!(
        "the key \"{}\" is gone or no longer attached to its lease: check the lease, and retry",
        key.escape_ascii()
    );
    Error::new(ErrorKind::Lost, text)
}
