//! Creates an entry in a wait queue, and asks the member for its turn (`requests/waits.rs`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::call::{CallContext, faulty_response};
use super::cleanup::{KeyDeletion, TrackedWrite};
use super::encode::encode_command;
use super::lag::is_slow;
use super::retry::pause;
use super::{Fence, GrantReads, ReservedKey, Store};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result, WriteOutcome};
use crate::mvcc::{KeyRange, Query};
use crate::requests::command::Txn;
use crate::requests::{read, wait};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, OpCommandResponse,
    PutCommand, TxnCommand, TxnCommandResponse,
};
use crate::state_machine::{
    EntryRole, KeyAge, Sharing, Turn, TurnQuery, entry_suffix, is_reader, queue_directory,
};

/// The maximum number of keys that the entry of a semaphore lists. With more, its caller asks for
/// its turn, which costs a client a round trip.
const MAX_LISTED_KEYS: usize = 16;

/// The pause after a member had no room for the request of a waiter.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(100);

/// The content and the conditions of a new entry. Its keys lack the prefix of the handle.
#[derive(Default)]
pub(crate) struct EntryOptions {
    pub(crate) value: Bytes,
    /// The last part of the key's name.
    pub(crate) suffix: String,
    /// Another key that must not exist. If it exists, entering fails with `Conflict`.
    pub(crate) require_absent: Option<Bytes>,
    /// An older entry that the write deletes. If its key is gone, no entry is created.
    pub(crate) replaces: Option<Arc<Fence>>,
    /// The reads that the caller needs at the grant. They count if the entry is a holder
    /// immediately.
    pub(crate) reads: Option<Box<GrantReads>>,
    /// Whether the caller would leave again instead of waiting: see [`member_checks_tries`].
    pub(crate) is_try: bool,
}

/// An entry that [`EntryOptions::write`] has created.
pub(crate) struct CreatedEntry {
    pub(crate) token: Revision,
    /// Whether the write has found that the entry is a holder.
    pub(crate) is_holder: bool,
    /// The results of the reads, if the entry is a holder and the write has carried them.
    pub(crate) reads: Option<TxnCommandResponse>,
}

/// How the write of an entry finds out that no other entry is in its way.
#[derive(Clone, Copy)]
enum HolderTest {
    /// The queue has no other key. Counting takes logarithmic time, however many callers wait.
    Alone,
    /// All keys of the queue belong to readers.
    OnlyReaders,
    /// The queue has at most this many keys, all with the same number of permits.
    SamePermits(usize),
}

impl HolderTest {
    fn of(key: &[u8]) -> Self {
        match Sharing::of(key) {
            Some(Sharing::Permits(permits @ 2..)) => {
                Self::SamePermits(permits.min(MAX_LISTED_KEYS))
            }
            Some(Sharing::ReadWrite) if is_reader(key) => Self::OnlyReaders,
            _ => Self::Alone,
        }
    }

    fn add_reads(self, key: &[u8], queue: KeyRange, ops: &mut Vec<OpCommand>) {
        let count = |range| OpCommand::Range(Query { count_only: true, ..Query::new(range) });
        match self {
            Self::Alone => ops.push(count(queue)),
            Self::OnlyReaders => {
                let name_start = key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
                ops.extend([count(queue), count(KeyRange::prefix(&key[..name_start]))]);
            }
            Self::SamePermits(limit) => {
                ops.push(OpCommand::Range(Query { keys_only: true, limit, ..Query::new(queue) }));
            }
        }
    }

    /// Returns whether the responses to [`add_reads`](Self::add_reads) show that `key` is a holder.
    fn passes(self, key: &[u8], responses: &[OpCommandResponse]) -> bool {
        use OpCommandResponse::Range;

        match (self, responses) {
            (Self::Alone, [Range { page, .. }]) => page.count == 1,
            (Self::OnlyReaders, [Range { page: all, .. }, Range { page: readers, .. }]) => {
                all.count == readers.count
            }
            (Self::SamePermits(_), [Range { page, .. }]) => {
                !page.more && page.kvs.iter().all(|kv| entry_suffix(kv.key()) == entry_suffix(key))
            }
            _ => false,
        }
    }
}

impl EntryOptions {
    /// Creates the entry. Returns `None` if one of the conditions did not hold.
    ///
    /// If the write `counts_entries`, it also examines the queue, which can save asking for the
    /// turn. If it fails or is dropped, any key that it has created is deleted in the background.
    pub(crate) async fn write(
        &self,
        store: &Store,
        key: &Bytes,
        lease: LeaseId,
        counts_entries: bool,
        context: &CallContext,
    ) -> Result<Option<CreatedEntry>> {
        store.check_open()?;
        store.check_pending_deletions()?;
        let key = store.scope().full_key(key.clone())?;
        let seen = store.info().revision;
        let mut txn = self.to_txn(store, &key, lease)?;
        let writes = txn.success.len();
        let mut test = counts_entries.then(|| HolderTest::of(&key));
        let max_ops = store.backend_limits().max_txn_ops;
        if let Some(test) = test {
            test.add_reads(&key, readable_queue(store, &key)?, &mut txn.success);
        }
        if txn.success.len() > max_ops {
            txn.success.truncate(writes);
            test = None;
        }
        let reads = self.reads.as_ref().map_or(&[][..], |reads| reads.ops());
        let reads_start = txn.success.len();
        let has_reads =
            test.is_some() && (1..=max_ops.saturating_sub(reads_start)).contains(&reads.len());
        if has_reads {
            txn.success.extend_from_slice(reads);
        }
        let mut command = encode_command(store, txn);
        if let Ok(encoded) = &mut command {
            encoded.command.is_try = self.is_try;
        }
        // The caller may hang before it has seen the response.
        let _cleanup = store.scope().fence().map(|outer| {
            let age = KeyAge::CreatedAfter(seen);
            let deletion = KeyDeletion::of_full_key(store, key.clone(), lease, age);
            outer.after_loss(async move { deletion.run_later() })
        });

        let created = key.clone();
        let tracked = TrackedWrite::new(store, command, move |store, result| {
            let deletion = |age| KeyDeletion::of_full_key(store, created, lease, age);
            match result {
                Ok(Txn(done)) if done.succeeded => {
                    deletion(KeyAge::CreatedAt(done.revision)).run_in_background();
                }
                // The write may have created the key, or may still create it. Delete the key later,
                // but only if it was created after `seen`. An older key is not from this write.
                Err(error) if error.outcome() == WriteOutcome::Unknown => {
                    deletion(KeyAge::CreatedAfter(seen)).run_later();
                }
                _ => {}
            }
        });
        let Txn(mut done) = tracked?.of_wait_queue(Some(key.clone())).run(context).await?;
        if !done.succeeded {
            return Ok(None);
        }
        let found = done.responses.get(writes..reads_start).unwrap_or_default();
        let is_holder = test.is_some_and(|test| test.passes(&key, found));
        let token = done.revision;
        done.responses.drain(..reads_start.min(done.responses.len()));
        let reads = (is_holder && has_reads).then_some(done);
        Ok(Some(CreatedEntry { token, is_holder, reads }))
    }

    fn to_txn(&self, store: &Store, key: &Bytes, lease: LeaseId) -> Result<TxnCommand> {
        let range_of = |key: &Bytes| store.scope().full_key(key.clone()).map(KeyRange::key);
        let equals =
            |range, target| CompareCondition { range, operator: CompareOperator::Equal, target };
        let mut compares = vec![equals(KeyRange::key(key.clone()), CompareTarget::Version(0))];
        let put = PutCommand::new(key.clone(), self.value.clone());
        let mut success = Vec::with_capacity(2);
        success.push(OpCommand::Put(PutCommand { lease, ..put }));

        if let Some(key) = &self.require_absent {
            compares.push(equals(range_of(key)?, CompareTarget::Version(0)));
        }
        if let Some(old) = &self.replaces {
            let range = range_of(&old.key)?;
            compares.push(equals(range.clone(), CompareTarget::CreateRevision(old.token())));
            success.push(OpCommand::Delete(DeleteCommand { range, prev: false }));
        }
        Ok(TxnCommand { compares, success, failure: Vec::new() })
    }
}

/// Returns whether a [try](EntryOptions::is_try) that would wait costs no write. The caller then
/// need not ask its member first.
pub(crate) fn member_checks_tries(store: &Store) -> bool {
    let info = store.info();
    info.client.is_some() && info.format >= Format::SECOND && !is_slow(store)
}

/// Fails if `store` belongs to a guard, and an entry with this key would wait for that guard.
///
/// Such a wait could never end with a guard: the waiter fails as soon as that guard is released.
pub(crate) fn check_not_own_lock(store: &Store, key: impl FnOnce() -> Bytes) -> Result<()> {
    let scope = store.scope();
    if scope.fence().is_none() {
        return Ok(());
    }
    scope.check_fences()?;
    let key = scope.full_key(key())?;
    let directory = queue_directory(&key);
    let held = scope.fences().map(|fence| &fence.identity.key);
    let held = Vec::from_iter(held.filter(|held| queue_directory(held) == directory));
    let keys = held.iter().copied().chain([&key]).map(|key| &key[..]);
    if Sharing::of(&key).is_none_or(|sharing| sharing.holders(keys) > held.len()) {
        return Ok(());
    }
    let name = ReservedKey::parse(&key).map_or_default(|parsed| parsed.name);
    Err(Error::invalid(format!(
        "this call uses the store of a guard of \"{}\", and would wait for that guard: a lock is \
         not re-entrant, so pass the guard on instead",
        name.escape_ascii()
    )))
}

/// Waits until the entries that this process is giving up have left the queue of `query`.
pub(crate) async fn wait_for_own_releases(store: &Store, query: &TurnQuery) {
    let leaving = &store.backend().caller_state().holders.leaving;
    leaving.wait_for(&queue_directory(&query.key)).await;
}

/// Returns the query for an entry of `store`. Fails unless the handle may read the entry's queue.
pub(crate) fn turn_query(
    store: &Store,
    key: Bytes,
    token: Option<Revision>,
    role: EntryRole,
) -> Result<TurnQuery> {
    let key = store.scope().full_key(key)?;
    readable_queue(store, &key)?;
    Ok(TurnQuery { key, token, role })
}

/// Returns the keys of the queue of an entry. Fails unless the handle may read them.
fn readable_queue(store: &Store, full_key: &Bytes) -> Result<KeyRange> {
    let directory = queue_directory(full_key);
    // The scope is inside the directory of another queue, so the entry would join that queue.
    if directory.len() <= store.scope().prefix_len() {
        return Err(Error::invalid("the scope is among the reserved keys: use another prefix"));
    }
    let range = KeyRange::prefix(directory);
    store.scope().check_read(&range)?;
    Ok(range)
}

/// Returns the current turn of an entry.
pub(crate) async fn read_turn(context: &CallContext, query: TurnQuery) -> Result<Turn> {
    context.submit(read::CurrentTurn { query }).await
}

/// Waits until an entry need not wait any longer. Never returns [`Turn::Waiting`].
pub(crate) async fn wait_for_turn(store: &Store, query: TurnQuery) -> Result<Turn> {
    let turn = loop {
        let request = wait::NextTurn { query: query.clone() };
        let result = match store.start(request, Duration::MAX) {
            Ok(response) => response.await,
            // A retry would not help: the client stays at its limit until another wait ends.
            Err(error) if store.limits_waits() => return Err(error),
            Err(error) => Err(error),
        };
        match result {
            // The member is busy, but the caller has its place in the queue already.
            Err(error) if error.kind() == ErrorKind::Overloaded => {
                pause(store, OVERLOAD_PAUSE).await?;
            }
            result => break result?,
        }
    };
    match (turn, query.role) {
        (Turn::Waiting, _) | (Turn::Outranked, EntryRole::Waiter) => {
            Err(faulty_response("a turn that does not end the wait"))
        }
        (turn, _) => Ok(turn),
    }
}
