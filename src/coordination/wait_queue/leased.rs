//! Entries on a lease that the caller renews itself, usually for a remote client.
//!
//! The key is the directory and the lease, as in etcd, so a lease has one entry in each queue. This
//! process keeps nothing after the call has returned: the holder leaves by deleting the key.

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;

use super::leave::{KeyGeneration, TrackedTxn, delete_txn};
use super::{WaitQueue, is_entry_of_any_queue, view};
use crate::api::call::{Call, CallContext};
use crate::api::{Header, Store};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{LeaseId, Revision};
use crate::mvcc::{Event, KeyRange, KeyValue};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, PutCommand, TxnCommand,
    TxnCommandResponse,
};

/// How often the deletion of an abandoned key is tried. After that, the key ends with its lease.
const DELETE_ATTEMPTS: u32 = 8;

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
    /// The member that has responded, and its revision when the turn of the key had come.
    pub header: Header,
    /// The name, "/", and the lease in lower-case hexadecimal.
    pub key: Bytes,
    /// The create revision of the key, which is the fencing token.
    pub create_revision: Revision,
}

/// The entry of a call that waits. Dropping it deletes the key.
struct LeasedEntry {
    queue: WaitQueue,
    lease: LeaseId,
    /// With the prefix of the store handle.
    full_key: Bytes,
    create_revision: Revision,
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
    Call::new(store, async move |context| {
        LeasedEntry::enter(queue?, lease, value, &context).await?.wait_turn().await
    })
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
        let key = [&queue.directory[..], format!("{:x}", lease.get()).as_bytes()].concat();
        let full_key = queue.store.scope().full_key(key.into())?;
        let txn = enter_txn(&full_key, lease, value);
        let (store, abandoned) = (queue.store.clone(), full_key.clone());
        // A key that this write has not created may belong to a holder, so it stays.
        let undo = move |result: Result<&TxnCommandResponse, &Error>| {
            if let Some(done) = result.ok().filter(|done| done.succeeded) {
                delete_abandoned(&store, &abandoned, done.revision, DELETE_ATTEMPTS);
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
        Ok(Self { queue, lease, full_key, create_revision, is_settled: false })
    }

    /// Waits until no entry is older. Fails if the key is gone.
    async fn wait_turn(mut self) -> Result<LeasedKey> {
        let (store, create_revision) = (self.queue.store.clone(), self.create_revision);
        let (key, directories) =
            (store.scope().strip_key(&self.full_key), [self.queue.directory.clone()]);
        loop {
            let (revision, mut blockers) =
                view::inspect(&store, create_revision, |view| view.predecessor(&directories))?;
            // After the query: if the key exists now, it existed when no entry was older.
            let (current, own) = store.node().reader()?.get(&self.full_key, None)?;
            if !own.is_some_and(|kv| self.matches(&kv)) {
                self.is_settled = true;
                return Err(lost_error(&store, &self.full_key));
            }
            let Some(blocker) = blockers.pop() else {
                self.is_settled = true;
                return Ok(LeasedKey {
                    header: Header::new(&store, current),
                    key,
                    create_revision,
                });
            };
            let watch = |range: KeyRange| store.watch(range).from_revision(revision.next()).start();
            let (mut own, mut blocker) = (watch(KeyRange::key(key.clone()))?, watch(blocker)?);
            let is_lost = |event: &Event| !self.matches(event.kv());
            let has_left = |event: &Event| !is_entry_of_any_queue(event.kv());
            poll_fn(|context| match own.poll_event(context, &is_lost) {
                Poll::Pending => blocker.poll_event(context, &has_left),
                ready @ Poll::Ready(_) => ready,
            })
            .await?;
        }
    }

    fn matches(&self, kv: &KeyValue) -> bool {
        (kv.create_revision(), kv.lease()) == (self.create_revision, self.lease)
    }
}

impl Drop for LeasedEntry {
    fn drop(&mut self) {
        if !self.is_settled {
            let store = &self.queue.store;
            delete_abandoned(store, &self.full_key, self.create_revision, DELETE_ATTEMPTS);
        }
    }
}

/// Returns a transaction that succeeds if it creates the key, and otherwise updates its value.
///
/// An existing key without the lease is not changed. With the lease, it would overtake all entries
/// that are newer than its create revision.
fn enter_txn(full_key: &Bytes, lease: LeaseId, value: Option<Bytes>) -> TxnCommand {
    let range = KeyRange::key(full_key.clone());
    let condition = |operator, target| CompareCondition { range: range.clone(), operator, target };
    let put = |value| {
        vec![OpCommand::Put(PutCommand { lease, ..PutCommand::new(full_key.clone(), value) })]
    };
    let update = value.clone().map(|value| {
        let compares = vec![
            condition(CompareOperator::Equal, CompareTarget::Lease(lease)),
            condition(CompareOperator::NotEqual, CompareTarget::Value(value.clone())),
        ];
        OpCommand::Txn(TxnCommand { compares, success: put(value), failure: Vec::new() })
    });
    TxnCommand {
        compares: vec![condition(CompareOperator::Equal, CompareTarget::Version(0))],
        success: put(value.unwrap_or_default()),
        failure: update.into_iter().collect(),
    }
}

/// Deletes the key that was created at `create_revision`, without waiting for the result.
fn delete_abandoned(store: &Store, full_key: &Bytes, create_revision: Revision, attempts: u32) {
    let (retry_store, key) = (store.clone(), full_key.clone());
    let retry = move |result: Result<&TxnCommandResponse, &Error>| {
        if result.is_err() && attempts > 1 {
            delete_abandoned(&retry_store, &key, create_revision, attempts - 1);
        }
    };
    let deletion = delete_txn(full_key, KeyGeneration::CreatedAt(create_revision));
    if let Ok(deletion) = TrackedTxn::new(store, deletion, retry) {
        deletion.run_in_background();
    }
}

fn lost_error(store: &Store, full_key: &Bytes) -> Error {
    let key = store.scope().strip_key(full_key);
    let text = format!(
        "the key \"{}\" is gone or no longer attached to its lease: check the lease, and retry",
        key.escape_ascii()
    );
    Error::new(ErrorKind::Lost, text)
}
