//! The reads and the buffered writes of one attempt.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::Isolation;
use crate::api::Store;
use crate::api::scope::Scope;
use crate::api::txn::request_command;
use crate::coordination::Enqueue;
use crate::error::Result;
use crate::ids::{LeaseId, Revision};
use crate::mvcc::{IntoBytes, KeyRange, KeyValue, MvccReader, Query};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, PutCommand,
    TxnCommand,
};

/// Reads and buffers writes for a function of [`Store::transact`](crate::Store::transact).
///
/// All reads see one state of the store, with the function's own writes applied to it.
///
/// ```no_run
/// # async fn example(store: quorate::Store, lease: quorate::LeaseId) -> quorate::Result<()> {
/// use quorate::KeyRange;
///
/// let transact = store.transact(|tx| {
///     if tx.get("closed")?.is_some() || tx.mod_revision("color")? == tx.revision() {
///         tx.delete("color")?;
///     }
///     for (key, value) in tx.range(KeyRange::prefix("new/"))? {
///         tx.put(key.slice(4..), value)?;
///     }
///     tx.put_leased("members/me", "here", lease)
/// });
/// transact.await?;
/// # Ok(())
/// # }
/// ```
pub struct Transaction<'a> {
    store: &'a Store,
    reader: &'a MvccReader,
    scope: &'a Scope,
    /// The revision at which all reads are done.
    revision: Revision,
    /// The keys that were read, with their modification revision. 0 if the key did not exist.
    reads: BTreeMap<Bytes, Revision>,
    ranges: Vec<KeyRange>,
    writes: BTreeMap<Bytes, BufferedWrite>,
    /// The items to add to queues, in order.
    enqueues: Vec<OpCommand>,
    /// Whether the revision was compacted, so that the function must run again.
    is_compacted: bool,
}

/// A write that is applied when the transaction commits.
enum BufferedWrite {
    Put(Bytes, LeaseId),
    Delete,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(store: &'a Store) -> Result<Self> {
        let reader = store.node().reader()?;
        Ok(Self {
            revision: reader.revision(),
            store,
            reader,
            scope: store.scope(),
            reads: BTreeMap::new(),
            ranges: Vec::new(),
            writes: BTreeMap::new(),
            enqueues: Vec::new(),
            is_compacted: false,
        })
    }

    /// Returns the revision at which all reads are done.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the value of a key, including the writes of this transaction.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn get(&mut self, key: impl IntoBytes) -> Result<Option<Bytes>> {
        let key = self.scope.full_key(key.into_bytes())?;
        match self.writes.get(&key) {
            Some(BufferedWrite::Put(value, _)) => Ok(Some(value.clone())),
            Some(BufferedWrite::Delete) => Ok(None),
            None => Ok(self.read_key(key)?.map(|kv| kv.value_bytes())),
        }
    }

    /// Returns the revision of the last put to a key, without the writes of this transaction.
    ///
    /// The revision is 0 if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn mod_revision(&mut self, key: impl IntoBytes) -> Result<Revision> {
        let key = self.scope.full_key(key.into_bytes())?;
        Ok(self.read_key(key)?.map(|kv| kv.mod_revision()).unwrap_or_default())
    }

    /// Returns the keys and values of a range, in order, including the writes of this transaction.
    ///
    /// All these keys count as read. A key that another client creates in the range is also a
    /// conflict. The number of keys and ranges that the function reads or writes must be within
    /// `max_txn_ops`.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn range(&mut self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Bytes)>> {
        let range = self.scope.full_range(range.into())?;
        let query = Query { at: Some(self.revision), ..Query::new(range.clone()) };
        let page = self.reader.query(&query);
        let page = page.inspect_err(|error| self.is_compacted |= error.is_compacted())?;
        let mut result = BTreeMap::new();
        for kv in page.kvs {
            let key = Bytes::copy_from_slice(kv.key());
            self.reads.insert(key.clone(), kv.mod_revision());
            result.insert(key, kv.value_bytes());
        }
        for (key, write) in self.writes.iter().filter(|(key, _)| range.contains(key)) {
            match write {
                BufferedWrite::Put(value, _) => drop(result.insert(key.clone(), value.clone())),
                BufferedWrite::Delete => drop(result.remove(key)),
            }
        }
        self.ranges.push(range);
        Ok(result.into_iter().map(|(key, value)| (self.scope.strip_key(&key), value)).collect())
    }

    /// Writes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn put(&mut self, key: impl IntoBytes, value: impl IntoBytes) -> Result<()> {
        self.put_leased(key, value, LeaseId::new(0))
    }

    /// Writes a key and attaches it to a lease when the transaction commits. Lease 0 means none.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key. If the lease does not exist, the
    /// commit fails with [`is_lease_not_found`](crate::Error::is_lease_not_found).
    pub fn put_leased(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        lease: LeaseId,
    ) -> Result<()> {
        let key = self.scope.full_key(key.into_bytes())?;
        self.writes.insert(key, BufferedWrite::Put(value.into_bytes(), lease));
        Ok(())
    }

    /// Deletes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn delete(&mut self, key: impl IntoBytes) -> Result<()> {
        let key = self.scope.full_key(key.into_bytes())?;
        self.writes.insert(key, BufferedWrite::Delete);
        Ok(())
    }

    /// Adds an item to a queue when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the queue belongs to another node or has an
    /// empty name, and [`is_lost`](crate::Error::is_lost) if the session of the item has ended.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let jobs = store.queue("jobs");
    /// let scheduled = store.transact(|tx| match tx.get("due")? {
    ///     Some(job) => tx.delete("due").and_then(|()| tx.enqueue(jobs.enqueue(job))),
    ///     None => Ok(()),
    /// });
    /// scheduled.await?;
    /// # Ok(())
    /// # }
    /// ```
    #[expect(clippy::needless_pass_by_value, reason = "the request must not be awaited too")]
    pub fn enqueue(&mut self, request: Enqueue) -> Result<()> {
        self.enqueues.push(request_command(&request, self.store)?);
        Ok(())
    }

    /// Discards all writes of this transaction. Its reads are still checked.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let taken = store
    ///     .transact(|tx| {
    ///         tx.put("lock", "me")?;
    ///         if tx.get("closed")?.is_some() {
    ///             tx.rollback();
    ///             return Ok(false);
    ///         }
    ///         Ok::<_, quorate::Error>(true)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn rollback(&mut self) {
        self.writes.clear();
        self.enqueues.clear();
    }

    fn read_key(&mut self, key: Bytes) -> Result<Option<KeyValue>> {
        let result = self.reader.get(&key, Some(self.revision));
        let (_, kv) = result.inspect_err(|error| self.is_compacted |= error.is_compacted())?;
        let mod_revision = kv.as_ref().map(KeyValue::mod_revision).unwrap_or_default();
        self.reads.insert(key, mod_revision);
        Ok(kv)
    }

    /// Returns the transaction to commit, or `None` if the revision was compacted.
    pub(super) fn into_txn(mut self, isolation: Isolation) -> Option<TxnCommand> {
        if isolation == Isolation::SerializableSnapshot {
            // Also read the keys that are only written, to compare their exact modification
            // revisions. The condition "no put since the attempt started" would not detect a
            // deletion, because the modification revision of a missing key is 0.
            let unread = self.writes.keys().filter(|key| !self.reads.contains_key(*key));
            for key in unread.cloned().collect::<Vec<_>>() {
                self.read_key(key).ok();
            }
        }
        if self.is_compacted {
            return None;
        }
        let mut compares = Vec::new();
        let mut add_compare = |range: KeyRange, operator, revision| {
            compares.push(CompareCondition {
                range,
                operator,
                target: CompareTarget::ModRevision(revision),
            });
        };
        if isolation != Isolation::ReadCommitted {
            // Detects puts in the range. The comparisons of single keys detect deletions.
            for range in self.ranges {
                add_compare(range, CompareOperator::Less, self.revision.next());
            }
            for (key, mod_revision) in self.reads {
                add_compare(KeyRange::key(key), CompareOperator::Equal, mod_revision);
            }
        }
        let success = self.writes.into_iter().map(|(key, write)| match write {
            BufferedWrite::Put(value, lease) => {
                OpCommand::Put(PutCommand { lease, ..PutCommand::new(key, value) })
            }
            BufferedWrite::Delete => {
                OpCommand::Delete(DeleteCommand { range: KeyRange::key(key), prev: false })
            }
        });
        Some(TxnCommand {
            compares,
            success: success.chain(self.enqueues).collect(),
            failure: Vec::new(),
        })
    }
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("revision", &self.revision)
            .field("reads", &self.reads.len())
            .field("writes", &self.writes.len())
            .finish_non_exhaustive()
    }
}
