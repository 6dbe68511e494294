//! The reads and the buffered writes of one attempt.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;

use super::Isolation;
use crate::api::Store;
use crate::api::call::BuiltRequest;
use crate::api::txn::{Op, TxnRequest, mismatch_error};
use crate::api::write_back::{Merge, UnmergedPut, merge_values};
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::OnceLock;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{IntoBytes, KeyRange, KeyValue, Query, RESERVED_MARKER, RangeSet, ReservedKeys};
use crate::requests::Freshness;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, OpCommandResponse,
    PutCommand, TxnCommand,
};

/// The maximum size of the keys that an attempt on a client remembers.
const MAX_FETCHED_BYTES: usize = 16 << 20;

/// The memory of a remembered key in addition to its data.
const FETCHED_OVERHEAD_BYTES: usize = 160;

/// Reads and buffers writes for a function of [`Store::transact`](crate::Store::transact).
///
/// All reads see one state of the store, with the function's own writes applied to it. On a node
/// they use the data of the member. On a client, the first read chooses that state, and each new
/// key or range is a request: [`prefetch`](Self::prefetch) reads several keys with one.
///
/// After a read has failed, the attempt never commits: the function runs again if the state was
/// compacted, and otherwise the request fails with the error of the read.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("new/color", "green").await?;
///
/// let publish = store.transact(async |tx| {
///     for (key, value) in tx.range(quorate::KeyRange::prefix("new/")).await? {
///         tx.put(key.slice(4..), value)?;
///         tx.delete(key)?;
///     }
///     // The function reads its own writes.
///     tx.get("color").await
/// });
/// assert_eq!(publish.await?.value.unwrap(), "green");
/// assert_eq!(store.get("new/color").await?.kv, None);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
pub struct Transaction {
    store: Store,
    /// The timeout of each read. `None` for the `request_timeout`.
    timeout: Option<Duration>,
    /// Whether the reads of ranges ask to skip reserved keys.
    pub(super) skips_reserved: bool,
    /// The revision at which all reads are done. A client knows only an old one, so its first read
    /// chooses the revision.
    revision: OnceLock<Revision>,
    /// The keys that a client has received, so that it need not request them again.
    fetched: FetchedKeys,
    /// The keys that were read, each with its modification revision, or with 0 if the key did not
    /// exist.
    reads: BTreeMap<Bytes, Revision>,
    /// The union of the ranges that were read. Like all keys here, they include the prefix of the
    /// scope.
    ranges: RangeSet,
    writes: BTreeMap<Bytes, BufferedWrite>,
    /// The puts of `writes` that must still be merged with the stored value, because the typed read
    /// of their key was outside of this attempt.
    unmerged: BTreeMap<Bytes, Merge>,
    /// The stored values in which a typed read of this attempt has found unknown fields.
    #[cfg(feature = "serde")]
    partly_read: BTreeMap<Bytes, Bytes>,
    /// The jobs to enqueue, in order.
    enqueues: Vec<OpCommand>,
    /// The first read error. It is kept here because the caller's closure may have ignored it.
    failed_read: Option<Error>,
}

/// Keys at the revision of an attempt, up to [`MAX_FETCHED_BYTES`]. `None` if a key does not exist.
#[derive(Default)]
struct FetchedKeys {
    by_key: BTreeMap<Bytes, Option<KeyValue>>,
    bytes: usize,
}

impl FetchedKeys {
    fn insert(&mut self, key: Bytes, kv: Option<KeyValue>) {
        let value_bytes = kv.as_ref().map_or(0, KeyValue::value_len);
        let bytes = self.bytes + 2 * key.len() + value_bytes + FETCHED_OVERHEAD_BYTES;
        if bytes <= MAX_FETCHED_BYTES {
            self.bytes = bytes;
            self.by_key.insert(key, kv);
        }
    }
}

/// A write that is applied when the transaction commits.
enum BufferedWrite {
    Put(Bytes, LeaseId),
    /// A put that keeps the lease of the key. It does not name the lease, which may belong to
    /// another client, or be meant to end with its key.
    Update(Bytes),
    Delete,
}

impl Transaction {
    pub(super) fn new(store: &Store, timeout: Option<Duration>) -> Result<Self> {
        store.check_open()?;
        Ok(Self {
            store: store.clone(),
            timeout,
            skips_reserved: true,
            revision: if store.has_remote_reads() {
                OnceLock::new()
            } else {
                store.info().revision.into()
            },
            fetched: FetchedKeys::default(),
            reads: BTreeMap::new(),
            ranges: RangeSet::default(),
            writes: BTreeMap::new(),
            unmerged: BTreeMap::new(),
            #[cfg(feature = "serde")]
            partly_read: BTreeMap::new(),
            enqueues: Vec::new(),
            failed_read: None,
        })
    }

    /// Returns the revision at which all reads are done.
    ///
    /// On a client, call this after the first read. Before it, this call chooses the last revision
    /// that the client has seen, which can be old enough to cause a conflict.
    pub fn revision(&self) -> Revision {
        *self.revision.get_or_init(|| self.store.info().revision)
    }

    /// Reads keys with one request, so that the function's later reads of them need none.
    ///
    /// A key counts as read only when the function reads or writes it. This call has no effect on a
    /// node, whose reads need no request. A client remembers up to 16 MiB in each attempt, and
    /// sends one request for each `max_txn_ops` keys.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("left", "red").await?;
    ///
    /// let swap = store.transact(async |tx| {
    ///     tx.prefetch(["left", "right"]).await?;
    ///     let left = tx.get("left").await?.unwrap_or_default();
    ///     let right = tx.get("right").await?.unwrap_or_default();
    ///     tx.put("left", right)?;
    ///     tx.put("right", left)
    /// });
    /// swap.await?;
    /// assert_eq!(store.get("right").await?.kv.unwrap().value(), b"red");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn prefetch(
        &mut self,
        keys: impl IntoIterator<Item: IntoBytes>,
    ) -> impl Future<Output = Result<()>> + Send {
        // The future holds no iterator, whose closure could keep it from being `Send`.
        let scope = self.store.scope();
        let keys = keys.into_iter().map(|key| scope.full_key(key.into_bytes()));
        let keys: Result<Vec<_>> = keys.collect();
        async move { self.fetch(keys?).await }
    }

    async fn fetch(&mut self, mut keys: Vec<Bytes>) -> Result<()> {
        // A node must refuse the same keys as a client.
        keys.iter().try_for_each(|key| self.store.scope().check_read_key(key))?;
        if !self.store.has_remote_reads() {
            return Ok(());
        }
        keys.retain(|key| !self.fetched.by_key.contains_key(key));
        for keys in keys.chunks(self.store.backend_limits().max_txn_ops) {
            let kvs = match self.read_keys(keys, false).await {
                Ok(kvs) => kvs,
                // The values fit only into separate responses.
                Err(error) if error.kind() == ErrorKind::TooLarge => continue,
                Err(error) => {
                    self.failed_read.get_or_insert_with(|| error.clone());
                    return Err(error);
                }
            };
            for (key, kv) in keys.iter().zip(kvs) {
                self.fetched.insert(key.clone(), kv.map(|kv| self.store.scope().strip_kv(kv)));
            }
        }
        Ok(())
    }

    /// Returns the value of a key, including the writes of this transaction.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn get(&mut self, key: impl IntoBytes) -> Result<Option<Bytes>> {
        let key = self.store.scope().full_key(key.into_bytes())?;
        self.merge_at_revision(&key).await?;
        match self.writes.get(&key) {
            Some(BufferedWrite::Put(value, _) | BufferedWrite::Update(value)) => {
                Ok(Some(value.clone()))
            }
            Some(BufferedWrite::Delete) => Ok(None),
            None => Ok(self.read_key(key).await?.map(|kv| kv.value_bytes())),
        }
    }

    /// Returns the revision of the last put to a key, without the writes of this transaction.
    ///
    /// The revision is 0 if the key does not exist.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn mod_revision(&mut self, key: impl IntoBytes) -> Result<Revision> {
        let key = self.store.scope().full_key(key.into_bytes())?;
        Ok(self.read_key(key).await?.map_or_default(|kv| kv.mod_revision()))
    }

    /// Returns the lease of a key, including the writes of this transaction.
    ///
    /// Returns `None` if the key has no lease or does not exist.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn lease(&mut self, key: impl IntoBytes) -> Result<Option<LeaseId>> {
        let key = self.store.scope().full_key(key.into_bytes())?;
        let lease = match self.writes.get(&key) {
            Some(BufferedWrite::Put(_, lease)) => Some(*lease),
            Some(BufferedWrite::Delete) => None,
            Some(BufferedWrite::Update(_)) | None => {
                self.read_key(key).await?.and_then(|kv| kv.lease())
            }
        };
        Ok(lease.filter(|lease| lease.get() != 0))
    }

    /// Returns the keys and values of a range, in order, including the writes of this transaction.
    ///
    /// All these keys count as read. A key that another client creates in the range is also a
    /// conflict. The number of keys and ranges that the function reads or writes must be within
    /// `max_txn_ops`. Ranges that overlap count as one, and a range that spans the reserved keys of
    /// the scope as two.
    ///
    /// The read [skips](super::Transact::include_reserved) reserved keys. A change of a lock or a
    /// queue of this handle's scope is then no conflict. In a nested scope it can be one.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub async fn range(&mut self, range: impl Into<KeyRange>) -> Result<Vec<(Bytes, Bytes)>> {
        let range = range.into();
        let request = self.store.range(range.clone()).at(self.read_revision()).serializable();
        let request = if self.skips_reserved { request } else { request.include_reserved() };
        let range = self.store.scope().full_range(range)?;
        let reserved = ReservedKeys::of_request(&range, self.skips_reserved);
        let mut result = BTreeMap::new();
        let response = self.read(request).await?;
        self.revision.get_or_init(|| response.header.revision);
        for kv in response.kvs {
            let key = self.store.scope().full_key(Bytes::copy_from_slice(kv.key()))?;
            self.reads.insert(key.clone(), kv.mod_revision());
            self.remember(&key, Some(&kv));
            self.merge_with(&key, Some(&kv))?;
            result.insert(key, kv.value_bytes());
        }

        // Apply the buffered writes to the result.
        let is_selected = |key: &[u8]| range.contains(key) && !reserved.skips(key);
        for (key, write) in self.writes.iter().filter(|(key, _)| is_selected(key)) {
            match write {
                BufferedWrite::Put(value, _) | BufferedWrite::Update(value) => {
                    result.insert(key.clone(), value.clone());
                }
                BufferedWrite::Delete => {
                    result.remove(key);
                }
            }
        }

        // Record the range, so that the commit can check it for conflicts. If the read has skipped
        // the reserved keys, record only the parts before and after the reserved keys.
        let scope = self.store.scope();
        let gap = scope.full_range(KeyRange::prefix(RESERVED_MARKER))?;
        if reserved == ReservedKeys::Skipped && range.contains(gap.start()) {
            let (start, end) = range.to_wire();
            let (gap_start, gap_end) = gap.to_wire();
            self.ranges.insert(&KeyRange::from_wire(start, gap_start));
            if range.contains(&gap_end) {
                self.ranges.insert(&KeyRange::from_wire(gap_end, end));
            }
        } else {
            self.ranges.insert(&range);
        }
        Ok(result.into_iter().map(|(key, value)| (scope.strip_key(&key), value)).collect())
    }

    /// Writes a key when the transaction commits.
    ///
    /// Like every put, this detaches the key from its lease. To update a key that must end with its
    /// session, use [`put_keeping_lease`](Self::put_keeping_lease).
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
    /// commit fails with [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound).
    pub fn put_leased(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        lease: LeaseId,
    ) -> Result<()> {
        let key = self.store.scope().full_key(key.into_bytes())?;
        self.write(key, BufferedWrite::Put(value.into_bytes(), lease));
        Ok(())
    }

    /// Like [`put`](Self::put), but the key keeps its [lease](Self::lease), if it has one.
    ///
    /// The key must exist, because a key that has just expired would otherwise return without a
    /// lease. The key counts as read.
    ///
    /// # Errors
    ///
    /// [`KeyNotFound`](ErrorKind::KeyNotFound) if the key does not exist, and the errors of
    /// [`Get`](crate::kv::Get). The commit can fail like a put with
    /// [`ignore_lease`](crate::kv::Put::ignore_lease).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let lease = store.grant(std::time::Duration::from_secs(60)).await?.id;
    /// store.put("members/me", "idle").lease(lease).await?;
    ///
    /// store.transact(async |tx| tx.put_keeping_lease("members/me", "busy").await).await?;
    /// assert_eq!(store.get("members/me").await?.kv.unwrap().lease(), Some(lease));
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub async fn put_keeping_lease(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<()> {
        let key = key.into_bytes();
        let value = value.into_bytes();
        if self.get(key.clone()).await?.is_none() {
            let key = key.escape_ascii();
            let text = format!("cannot keep the lease of \"{key}\": the key does not exist");
            return Err(Error::new(ErrorKind::KeyNotFound, text));
        }
        let key = self.store.scope().full_key(key)?;
        let write = match self.writes.get(&key) {
            Some(BufferedWrite::Put(_, lease)) => BufferedWrite::Put(value, *lease),
            _ => BufferedWrite::Update(value),
        };
        self.write(key, write);
        Ok(())
    }

    /// Deletes a key when the transaction commits.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) for an empty key.
    pub fn delete(&mut self, key: impl IntoBytes) -> Result<()> {
        let key = self.store.scope().full_key(key.into_bytes())?;
        self.write(key, BufferedWrite::Delete);
        Ok(())
    }

    pub(crate) fn add_enqueue(&mut self, enqueue: &Op) -> Result<()> {
        self.enqueues.push(enqueue.to_command(&self.store)?);
        Ok(())
    }

    /// Discards all writes of this transaction. Its reads are still checked.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// store.put("closed", "for today").await?;
    ///
    /// let order = store.transact(async |tx| {
    ///     tx.put("order", "shoes")?;
    ///     if tx.get("closed").await?.is_some() {
    ///         tx.rollback();
    ///         return Ok(false);
    ///     }
    ///     Ok::<_, quorate::Error>(true)
    /// });
    /// assert!(!order.await?.value);
    /// assert_eq!(store.get("order").await?.kv, None);
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn rollback(&mut self) {
        self.writes.clear();
        self.unmerged.clear();
        self.enqueues.clear();
    }

    fn write(&mut self, key: Bytes, write: BufferedWrite) {
        self.unmerged.remove(&key);
        self.writes.insert(key, write);
    }

    /// Merges all `unmerged` puts before the commit.
    ///
    /// A key that the closure has only written must not count as read, because that could cause a
    /// conflict, and the handle may lack the access. So it is merged like a plain put.
    pub(super) async fn merge_values(&mut self) -> Result<()> {
        let mut keys = Vec::new();
        let mut puts = Vec::new();
        for (key, merge) in self.unmerged.clone() {
            if self.reads.contains_key(&key) {
                self.merge_at_revision(&key).await?;
                continue;
            }
            let value = self.unmerged_value(&key).clone();
            let short_key = self.store.scope().strip_key(&key);
            puts.push(UnmergedPut { store: self.store.clone(), key: short_key, value, merge });
            keys.push(key);
        }
        if puts.is_empty() {
            return Ok(());
        }
        let mut merging = merge_values(puts, self.timeout);
        for (key, value) in keys.iter().zip(poll_fn(|context| merging.poll(context)).await?) {
            *self.unmerged_value(key) = value?;
            self.unmerged.remove(key);
        }
        Ok(())
    }

    /// Reads `key` and merges its put, if that is one of the `unmerged` puts.
    async fn merge_at_revision(&mut self, key: &Bytes) -> Result<()> {
        if !self.unmerged.contains_key(key) {
            return Ok(());
        }
        let stored = self.read_key(key.clone()).await?;
        self.merge_with(key, stored.as_ref())
    }

    fn merge_with(&mut self, key: &Bytes, stored: Option<&KeyValue>) -> Result<()> {
        if let (Some(&merge), Some(stored)) = (self.unmerged.get(key), stored) {
            let value = self.unmerged_value(key);
            *value = merge(stored.key(), stored.value(), value.clone())?;
        }
        self.unmerged.remove(key);
        Ok(())
    }

    fn unmerged_value(&mut self, key: &Bytes) -> &mut Bytes {
        match self.writes.get_mut(key) {
            Some(BufferedWrite::Put(value, _)) => value,
            _ => unreachable!("each later write removes the key from `unmerged`"),
        }
    }

    /// Reads `key`, which must already include the scope's prefix.
    async fn read_key(&mut self, key: Bytes) -> Result<Option<KeyValue>> {
        let kv = match self.fetched.by_key.get(&key) {
            Some(kv) => kv.clone(),
            None => {
                let request = self.store.get(self.store.scope().strip_key(&key));
                let response = self.read(request.at(self.read_revision()).serializable()).await?;
                self.revision.get_or_init(|| response.header.revision);
                self.remember(&key, response.kv.as_ref());
                response.kv
            }
        };
        self.reads.insert(key, kv.as_ref().map_or_default(KeyValue::mod_revision));
        Ok(kv)
    }

    /// Returns the revision for a read, or 0 if the read chooses the newest one.
    fn read_revision(&self) -> Revision {
        self.revision.get().copied().unwrap_or_default()
    }

    fn remember(&mut self, key: &Bytes, kv: Option<&KeyValue>) {
        if self.store.has_remote_reads() {
            self.fetched.insert(key.clone(), kv.cloned());
        }
    }

    /// Runs a read for the caller's closure. Records the first error in `failed_read`.
    async fn read<R: BuiltRequest>(&mut self, request: R) -> Result<R::Response> {
        let request = match self.timeout {
            Some(timeout) => request.with_timeout(timeout),
            None => request,
        };
        let result = request.await;
        if let Err(error) = &result {
            self.failed_read.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Reads the keys that the attempt has written but not read, so that the commit can compare
    /// their exact modification revisions.
    ///
    /// The simpler condition "no put since the attempt started" would not detect a deletion,
    /// because the modification revision of a missing key is 0.
    async fn read_written_keys(&mut self) -> Result<()> {
        let unread = self.writes.keys().filter(|key| !self.reads.contains_key(*key));
        let (fetched, unread): (Vec<_>, Vec<_>) =
            unread.cloned().partition(|key| self.fetched.by_key.contains_key(key));
        for key in fetched {
            self.read_key(key).await?;
        }
        if unread.is_empty() {
            return Ok(());
        }
        let kvs = self.read_keys(&unread, true).await?;
        for (key, kv) in unread.into_iter().zip(kvs) {
            self.reads.insert(key, kv.as_ref().map_or_default(KeyValue::mod_revision));
        }
        Ok(())
    }

    /// Reads keys in one request. Like them, the results have the prefix of the scope.
    async fn read_keys(&self, keys: &[Bytes], keys_only: bool) -> Result<Vec<Option<KeyValue>>> {
        let at = self.revision.get().copied();
        let success = keys.iter().map(|key| {
            OpCommand::Range(Query { at, keys_only, ..Query::new(KeyRange::key(key.clone())) })
        });
        let txn = TxnCommand { success: success.collect(), ..TxnCommand::default() };
        let freshness = Freshness { serializable: true, ..Freshness::default() };
        let mut request = TxnRequest::new(&self.store.unfenced(), Ok(txn), freshness, self.timeout);
        let response = poll_fn(|context| request.poll(context)).await?;
        self.revision.get_or_init(|| response.revision);
        if response.responses.len() != keys.len() {
            return Err(mismatch_error());
        }
        let kvs = response.responses.into_iter().map(|response| match response {
            OpCommandResponse::Range { mut page, .. } => Ok(page.kvs.pop()),
            _ => Err(mismatch_error()),
        });
        kvs.collect()
    }

    /// Returns the revision of the reads and the transaction to commit, or `None` if that revision
    /// was compacted.
    pub(super) async fn into_txn(
        mut self,
        isolation: Isolation,
    ) -> Result<Option<(Revision, TxnCommand)>> {
        let reads = match self.failed_read.take() {
            Some(error) => Err(error),
            None if isolation == Isolation::SerializableSnapshot => self.read_written_keys().await,
            None => Ok(()),
        };
        match reads {
            Ok(()) => Ok(Some((self.revision(), self.into_command(isolation)))),
            Err(error) if error.is_compacted() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn into_command(self, isolation: Isolation) -> TxnCommand {
        let revision = self.revision();
        let mut compares = Vec::new();
        let mut add_compare = |range: KeyRange, operator, revision| {
            compares.push(CompareCondition {
                range,
                operator,
                target: CompareTarget::ModRevision(revision),
            });
        };
        if isolation != Isolation::ReadCommitted {
            // A range condition detects only puts. Deletions are detected by the conditions on the
            // individual keys that were read.
            for range in self.ranges.ranges() {
                add_compare(range, CompareOperator::Less, revision.next());
            }
            for (key, mod_revision) in self.reads {
                add_compare(KeyRange::key(key), CompareOperator::Equal, mod_revision);
            }
        }

        let success = self.writes.into_iter().map(|(key, write)| match write {
            BufferedWrite::Put(value, lease) => {
                OpCommand::Put(PutCommand { lease, ..PutCommand::new(key, value) })
            }
            BufferedWrite::Update(value) => {
                OpCommand::Put(PutCommand { ignore_lease: true, ..PutCommand::new(key, value) })
            }
            BufferedWrite::Delete => {
                OpCommand::Delete(DeleteCommand { range: KeyRange::key(key), prev: false })
            }
        });
        let success = success.chain(self.enqueues).collect();
        TxnCommand { compares, success, failure: Vec::new() }
    }
}

/// What typed values need to keep their unknown fields. Keys lack the prefix of the scope.
#[cfg(feature = "serde")]
impl Transaction {
    pub(in crate::api) fn store(&self) -> &Store {
        &self.store
    }

    /// Records that a typed read has found unknown fields in `value`.
    pub(in crate::api) fn note_partial_read(&mut self, key: Bytes, value: Bytes) {
        let key = self.store.scope().add_prefix(key);
        self.store.backend().caller_state().partial_reads.insert(&key);
        if !self.writes.contains_key(&key) {
            self.partly_read.insert(key, value);
        }
    }

    /// Like [`put_leased`](Self::put_leased), but merges `value` with the one that it replaces.
    pub(in crate::api) fn put_merged(
        &mut self,
        key: &Bytes,
        value: Bytes,
        lease: LeaseId,
        merge: Merge,
    ) -> Result<()> {
        let full_key = self.store.scope().full_key(key.clone())?;
        let buffered =
            self.writes.get(&full_key).filter(|_| !self.unmerged.contains_key(&full_key));
        let value = match (buffered, self.partly_read.get(&full_key)) {
            (Some(BufferedWrite::Delete), _) => value,
            (Some(BufferedWrite::Put(old, _) | BufferedWrite::Update(old)), _)
            | (None, Some(old)) => merge(key, old, value)?,
            (None, None) => {
                self.write(full_key.clone(), BufferedWrite::Put(value, lease));
                self.unmerged.insert(full_key, merge);
                return Ok(());
            }
        };
        self.write(full_key, BufferedWrite::Put(value, lease));
        Ok(())
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("revision", &self.revision.get())
            .field("reads", &self.reads.len())
            .field("writes", &self.writes.len())
            .finish_non_exhaustive()
    }
}
