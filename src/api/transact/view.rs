//! Reads and writes in an attempt, with the scope and the access of one handle.

#[cfg(feature = "serde")]
use std::any::TypeId;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::Transaction;
use super::attempt::BufferedWrite;
use crate::api::Store;
use crate::api::call::BuiltRequest;
use crate::api::txn::check_handle;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, KeyValue, Query, ReservedKeys, key_after};
use crate::state_machine::txn::OpCommand;

/// A transaction as one handle sees it. Keys lack the prefix of that handle, unless they are full.
///
/// If the handle is not that of the transaction, it has the rules of an operation in a `Txn`.
#[derive(Clone, Copy, Debug)]
pub(in crate::api) struct TransactionView<'t> {
    tx: &'t Transaction,
    pub(in crate::api) store: &'t Store,
}

impl<'t> TransactionView<'t> {
    pub(in crate::api) fn new(tx: &'t Transaction, store: &'t Store) -> Self {
        Self { tx, store }
    }

    pub(in crate::api) async fn get(self, key: Bytes) -> Result<Option<Bytes>> {
        let full_key = self.readable_key(key)?;
        match self.buffered(&full_key) {
            Some(write) => Ok(write.value().cloned()),
            None => Ok(self.read_key(full_key).await?.map(|kv| kv.value_bytes())),
        }
    }

    pub(super) async fn mod_revision(self, key: Bytes) -> Result<Revision> {
        Ok(self.read_key(self.readable_key(key)?).await?.map_or_default(|kv| kv.mod_revision()))
    }

    pub(super) async fn lease(self, key: Bytes) -> Result<Option<LeaseId>> {
        let full_key = self.readable_key(key)?;
        let lease = match self.buffered(&full_key) {
            Some(BufferedWrite::Put(_, lease)) => Some(lease),
            Some(BufferedWrite::Delete) => None,
            Some(BufferedWrite::Update(_)) | None => {
                self.read_key(full_key).await?.and_then(|kv| kv.lease())
            }
        };
        Ok(lease.filter(|lease| lease.get() != 0))
    }

    /// Returns the keys and values of a range. A `limit` of 0 means none.
    pub(in crate::api) async fn range(
        self,
        range: KeyRange,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let scope = self.store.scope();
        let mut full_range = scope.full_range(range.clone())?;
        self.check_read(&full_range)?;
        let reserved = ReservedKeys::of_request(&full_range, self.tx.skips_reserved);
        let is_selected = |key: &[u8]| full_range.contains(key) && !reserved.skips(key);
        let writes = self.buffered_writes(is_selected);
        // Each buffered write can hide one stored key.
        let stored_limit = if limit == 0 { 0 } else { limit.saturating_add(writes.len()) };
        let read = self.tx.read_at_revision(|at| self.read_range(&range, stored_limit, at));
        let stored = self.tx.note_failure(read.await)?;

        let full_keys = stored.iter().map(|kv| Bytes::copy_from_slice(kv.record().key()));
        let full_keys = Vec::from_iter(full_keys);
        let pairs = full_keys.iter().cloned().zip(stored.iter().map(KeyValue::value_bytes));
        let mut pairs = apply_writes(pairs, writes);
        if let Some((last, _)) = limit.checked_sub(1).and_then(|index| pairs.get(index)) {
            full_range = full_range.before(key_after(last));
            pairs.truncate(limit);
        }

        let mut state = self.tx.state.lock();
        if self.store.has_remote_reads() {
            for (key, kv) in full_keys.iter().zip(&stored) {
                state.fetched.insert(key, Some(kv));
            }
        }
        let found = full_keys.into_iter().zip(stored.iter().map(KeyValue::mod_revision));
        let found = found.take_while(|(key, _)| full_range.contains(key));
        state.reads.add_range(scope, &full_range, reserved, found);
        Ok(pairs.into_iter().map(|(key, value)| (scope.strip_key(&key), value)).collect())
    }

    pub(in crate::api) fn put(self, key: Bytes, value: Bytes, lease: LeaseId) -> Result<()> {
        self.write(self.store.scope().full_key(key)?, BufferedWrite::Put(value, lease))
    }

    pub(in crate::api) async fn put_keeping_lease(self, key: Bytes, value: Bytes) -> Result<()> {
        if self.get(key.clone()).await?.is_none() {
            let key = key.escape_ascii();
            let text = format!("cannot keep the lease of \"{key}\": the key does not exist");
            return Err(Error::new(ErrorKind::KeyNotFound, text));
        }
        let full_key = self.store.scope().full_key(key)?;
        let write = match self.buffered(&full_key) {
            Some(BufferedWrite::Put(_, lease)) => BufferedWrite::Put(value, lease),
            _ => BufferedWrite::Update(value),
        };
        self.write(full_key, write)
    }

    pub(in crate::api) fn delete(self, key: Bytes) -> Result<()> {
        self.write(self.store.scope().full_key(key)?, BufferedWrite::Delete)
    }

    fn write(self, full_key: Bytes, write: BufferedWrite) -> Result<()> {
        self.check(|| write.clone().into_command(full_key.clone()))?;
        self.tx.state.lock().writes.insert(full_key, write);
        Ok(())
    }

    fn buffered(self, full_key: &Bytes) -> Option<BufferedWrite> {
        self.tx.state.lock().writes.get(full_key).cloned()
    }

    fn buffered_writes(self, is_selected: impl Fn(&[u8]) -> bool) -> Vec<(Bytes, BufferedWrite)> {
        let state = self.tx.state.lock();
        let selected = state.writes.iter().filter(|(key, _)| is_selected(key));
        selected.map(|(key, write)| (key.clone(), write.clone())).collect()
    }

    /// Returns the stored version of a key, which then counts as read.
    async fn read_key(self, full_key: Bytes) -> Result<Option<KeyValue>> {
        let fetched = self.tx.state.lock().fetched.by_key.get(&full_key).cloned();
        let kv = match fetched {
            Some(kv) => kv,
            None => self.request_key(&full_key).await?,
        };
        let mod_revision = kv.as_ref().map_or_default(KeyValue::mod_revision);
        self.tx.state.lock().reads.add_key(full_key, mod_revision);
        Ok(kv)
    }

    async fn request_key(self, full_key: &Bytes) -> Result<Option<KeyValue>> {
        let read = |at| async move {
            let get = self.store.get(self.store.scope().strip_key(full_key));
            let response = self.with_timeout(get.at(at).serializable()).await?;
            Ok((response.header.revision, response.kv))
        };
        let kv = self.tx.note_failure(self.tx.read_at_revision(read).await)?;
        if self.store.has_remote_reads() {
            self.tx.state.lock().fetched.insert(full_key, kv.as_ref());
        }
        Ok(kv)
    }

    /// Reads up to `limit` keys at the revision `at`. Also returns the revision of the response.
    async fn read_range(
        self,
        range: &KeyRange,
        limit: usize,
        at: Revision,
    ) -> Result<(Revision, Vec<KeyValue>)> {
        let read = self.store.range(range.clone()).limit(limit).at(at).serializable();
        let read = if self.tx.skips_reserved { read } else { read.include_reserved() };
        match self.with_timeout(read).await {
            Ok(response) => return Ok((response.header.revision, response.kvs)),
            // One response to a client has a limit.
            Err(error) if error.kind() == ErrorKind::TooLarge && self.store.has_remote_reads() => {}
            Err(error) => return Err(error),
        }
        let read = self.store.chunks(range.clone()).at(at).serializable();
        let read = if self.tx.skips_reserved { read } else { read.include_reserved() };
        let mut chunks = self.with_timeout(read).await?;
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut kvs = Vec::new();
        while kvs.len() < limit
            && let Some(chunk) = chunks.next().await
        {
            kvs.extend(chunk?.into_iter().take(limit - kvs.len()));
        }
        Ok((chunks.revision(), kvs))
    }

    fn with_timeout<R: BuiltRequest>(self, request: R) -> R {
        match self.tx.timeout {
            Some(timeout) => request.with_timeout(timeout),
            None => request,
        }
    }

    /// Returns the full form of a key, unless this view may not read it.
    fn readable_key(self, key: Bytes) -> Result<Bytes> {
        let full_key = self.store.scope().full_key(key)?;
        self.check_read(&KeyRange::key(&full_key))?;
        Ok(full_key)
    }

    fn check_read(self, full_range: &KeyRange) -> Result<()> {
        self.tx.note_failure(self.check(|| OpCommand::Range(Query::new(full_range.clone()))))
    }

    /// Checks an operation of another handle. The commit checks only the transaction's own handle.
    fn check(self, op: impl FnOnce() -> OpCommand) -> Result<()> {
        if std::ptr::eq(self.store, &self.tx.store) {
            return Ok(());
        }
        check_handle(self.store, &self.tx.store, &op())
    }
}

/// What makes a typed put an edit.
#[cfg(feature = "serde")]
impl TransactionView<'_> {
    /// Records that the attempt has decoded `value` with a type.
    pub(in crate::api) fn note_read_as(self, type_id: TypeId, key: Bytes, value: Bytes) {
        let full_key = self.store.scope().add_prefix(key);
        let mut state = self.tx.state.lock();
        let is_stored = !state.writes.contains_key(&full_key);
        let stored = state.typed_reads.entry((full_key, type_id)).or_default();
        if is_stored {
            *stored = Some(value);
        }
    }

    /// Returns the current value of a key, if the attempt has read the key with the type.
    pub(in crate::api) fn value_if_read_as(self, type_id: TypeId, key: Bytes) -> Option<Bytes> {
        let full_key = self.store.scope().add_prefix(key);
        let stored = self.tx.state.lock().typed_reads.get(&(full_key.clone(), type_id))?.clone();
        self.buffered(&full_key).map_or(stored, |write| write.value().cloned())
    }
}

/// Returns the `stored` pairs after `writes`. Both are in ascending order, like the result.
fn apply_writes(
    stored: impl Iterator<Item = (Bytes, Bytes)>,
    writes: Vec<(Bytes, BufferedWrite)>,
) -> Vec<(Bytes, Bytes)> {
    if writes.is_empty() {
        return stored.collect();
    }
    let mut pairs = BTreeMap::from_iter(stored);
    for (key, write) in writes {
        match write.value() {
            Some(value) => pairs.insert(key, value.clone()),
            None => pairs.remove(&key),
        };
    }
    pairs.into_iter().collect()
}
