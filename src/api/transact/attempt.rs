//! The state of one attempt, the requests for its keys, and the transaction that commits it.

use std::collections::BTreeMap;
use std::future::poll_fn;

use bytes::Bytes;

use super::read_set::ReadSet;
use super::{Isolation, Transaction};
use crate::api::txn::{TxnRequest, mismatch_error};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, KeyValue, Query};
use crate::requests::Freshness;
use crate::state_machine::txn::{
    DeleteCommand, OpCommand, OpCommandResponse, PutCommand, TxnCommand,
};

/// The maximum size of the keys that an attempt on a client remembers.
const MAX_FETCHED_BYTES: usize = 16 << 20;

/// The memory of a remembered key in addition to its data.
const FETCHED_OVERHEAD_BYTES: usize = 160;

/// The reads and the buffered writes of an attempt. All keys include the prefix of their scope.
pub(super) struct AttemptState {
    /// The keys that a client has received, so that it need not request them again.
    pub(super) fetched: FetchedKeys,
    pub(super) reads: ReadSet,
    pub(super) writes: BTreeMap<Bytes, BufferedWrite>,
    /// The keys that were read with a type, and their stored values. A value is `None` if the reads
    /// have only seen buffered writes.
    #[cfg(feature = "serde")]
    pub(super) typed_reads: BTreeMap<(Bytes, std::any::TypeId), Option<Bytes>>,
    /// The jobs to enqueue, in order.
    pub(super) enqueues: Vec<OpCommand>,
    /// The first read error. It is kept here because the caller's closure may have ignored it.
    failed_read: Option<Error>,
}

impl AttemptState {
    pub(super) fn new(format: Format) -> Self {
        Self {
            fetched: FetchedKeys::default(),
            reads: ReadSet::new(format),
            writes: BTreeMap::new(),
            #[cfg(feature = "serde")]
            typed_reads: BTreeMap::new(),
            enqueues: Vec::new(),
            failed_read: None,
        }
    }

    pub(super) fn discard_writes(&mut self) {
        self.writes.clear();
        self.enqueues.clear();
    }

    fn into_command(
        self,
        revision: Revision,
        isolation: Isolation,
        max_conditions: usize,
    ) -> TxnCommand {
        let compares = match isolation {
            Isolation::ReadCommitted => Vec::new(),
            _ => self.reads.into_conditions(revision, self.writes.keys(), max_conditions),
        };
        let success = self.writes.into_iter().map(|(key, write)| write.into_command(key));
        let success = success.chain(self.enqueues).collect();
        TxnCommand { compares, success, failure: Vec::new() }
    }
}

/// Keys at the revision of an attempt, up to [`MAX_FETCHED_BYTES`]. `None` if a key does not exist.
#[derive(Default)]
pub(super) struct FetchedKeys {
    pub(super) by_key: BTreeMap<Bytes, Option<KeyValue>>,
    bytes: usize,
}

impl FetchedKeys {
    pub(super) fn insert(&mut self, key: &Bytes, kv: Option<&KeyValue>) {
        let value_bytes = kv.map_or(0, KeyValue::value_len);
        let bytes = self.bytes + 2 * key.len() + value_bytes + FETCHED_OVERHEAD_BYTES;
        if bytes <= MAX_FETCHED_BYTES {
            self.bytes = bytes;
            self.by_key.insert(key.clone(), kv.cloned());
        }
    }
}

/// A write that is applied when the transaction commits.
#[derive(Clone)]
pub(super) enum BufferedWrite {
    Put(Bytes, LeaseId),
    /// A put that keeps the lease of the key. It does not name the lease, which may belong to
    /// another client, or be meant to end with its key.
    Update(Bytes),
    Delete,
}

impl BufferedWrite {
    /// Returns the value that the key has after this write.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put(value, _) | Self::Update(value) => Some(value),
            Self::Delete => None,
        }
    }

    pub(super) fn into_command(self, key: Bytes) -> OpCommand {
        match self {
            Self::Put(value, lease) => {
                OpCommand::Put(PutCommand { lease, ..PutCommand::new(key, value) })
            }
            Self::Update(value) => {
                OpCommand::Put(PutCommand { ignore_lease: true, ..PutCommand::new(key, value) })
            }
            Self::Delete => {
                OpCommand::Delete(DeleteCommand { range: KeyRange::key(key), prev: false })
            }
        }
    }
}

impl Transaction {
    /// Remembers keys on a client, so that later reads of them need no request.
    pub(super) async fn fetch(&self, mut keys: Vec<Bytes>) -> Result<()> {
        // A node must refuse the same keys as a client.
        keys.iter().try_for_each(|key| self.store.scope().check_read_key(key))?;
        if !self.store.has_remote_reads() {
            return Ok(());
        }
        keys.retain(|key| !self.state.lock().fetched.by_key.contains_key(key));
        for keys in keys.chunks(self.store.backend_limits().max_txn_ops) {
            let kvs = match self.read_keys(keys, false).await {
                // The values fit only into separate responses.
                Err(error) if error.kind() == ErrorKind::TooLarge => continue,
                result => self.note_failure(result)?,
            };
            let mut state = self.state.lock();
            for (key, kv) in keys.iter().zip(kvs) {
                state.fetched.insert(key, kv.as_ref());
            }
        }
        Ok(())
    }

    /// Returns the revision for a read, or 0 if the read chooses the newest one.
    fn read_revision(&self) -> Revision {
        self.revision.get().copied().unwrap_or_default()
    }

    /// Runs `read` at the revision of the attempt.
    ///
    /// `read` receives that revision, or 0. It returns the revision of its response, and a result.
    /// If first reads run concurrently, the first response chooses the state, and the reads of
    /// other states are repeated.
    pub(super) async fn read_at_revision<T, R: Future<Output = Result<(Revision, T)>>>(
        &self,
        read: impl Fn(Revision) -> R,
    ) -> Result<T> {
        loop {
            let at = self.read_revision();
            let (newest, result) = read(at).await?;
            if at.get() > 0 || *self.revision.get_or_init(|| newest) == newest {
                return Ok(result);
            }
        }
    }

    /// Returns the result of a read for the caller's closure, and keeps the first error.
    pub(super) fn note_failure<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.state.lock().failed_read.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Reads keys in one request. Like them, the results have the prefix of the scope.
    async fn read_keys(&self, keys: &[Bytes], keys_only: bool) -> Result<Vec<Option<KeyValue>>> {
        let read = |at: Revision| async move {
            let at = Some(at).filter(|at| at.get() > 0);
            let query = |key| Query { at, keys_only, ..Query::new(KeyRange::key(key)) };
            let success = keys.iter().cloned().map(query).map(OpCommand::Range).collect();
            let txn = TxnCommand { success, ..TxnCommand::default() };
            let freshness = Freshness { serializable: true, ..Freshness::default() };
            let mut request =
                TxnRequest::new(&self.store.unfenced(), Ok(txn), freshness, self.timeout);
            let response = poll_fn(|context| request.poll(context)).await?;
            Ok((response.revision, response))
        };
        let response = self.read_at_revision(read).await?;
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
    ///
    /// After a conflict, the call queues for the keys of its ranges too, if they are few enough.
    pub(super) async fn into_txn(
        mut self,
        isolation: Isolation,
        has_conflicted: bool,
    ) -> Result<Option<(Revision, TxnCommand)>> {
        let reads = match self.state.get_mut().failed_read.take() {
            Some(error) => Err(error),
            None if isolation == Isolation::SerializableSnapshot => self.read_written_keys().await,
            None => Ok(()),
        };
        match reads {
            Ok(()) => {
                let revision = self.revision();
                let max_ops = self.store.backend_limits().max_txn_ops;
                let max_conditions = if has_conflicted { max_ops } else { 0 };
                let txn = self.state.into_inner().into_command(revision, isolation, max_conditions);
                Ok(Some((revision, txn)))
            }
            Err(error) if error.is_compacted() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes all written keys count as read, so that the commit can compare their exact
    /// modification revisions.
    ///
    /// The simpler condition "no put since the attempt started" would not detect a deletion,
    /// because the modification revision of a missing key is 0.
    async fn read_written_keys(&mut self) -> Result<()> {
        let mod_revision =
            |kv: &Option<KeyValue>| kv.as_ref().map_or_default(KeyValue::mod_revision);
        let AttemptState { fetched, reads, writes, .. } = self.state.get_mut();
        let mut unread = Vec::new();
        for key in writes.keys() {
            match reads.mod_revision(key).or_else(|| fetched.by_key.get(key).map(mod_revision)) {
                Some(revision) => reads.add_key(key.clone(), revision),
                None => unread.push(key.clone()),
            }
        }
        if unread.is_empty() {
            return Ok(());
        }
        let kvs = self.read_keys(&unread, true).await?;
        for (key, kv) in unread.into_iter().zip(kvs) {
            self.state.get_mut().reads.add_key(key, mod_revision(&kv));
        }
        Ok(())
    }
}
