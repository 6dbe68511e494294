//! The queries that a stopped member, a backup and a running node share.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::locks::{LockSource, list_locks};
use super::stopped::{LockEntry, PrefixUsage, StoredKey};
use crate::api::Store;
use crate::base::codec::impl_encode;
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{
    KeyRange, KeyValue, MvccReader, PinnedHistory, RangeSet, ReadPattern, Record, RevisionPin,
};
use crate::state_machine::{BackupVersion, StateMachine, decode_sections};
use crate::storage;
use crate::storage::stopped::ReadOnlyVfs;

/// The number of keys that a query takes from the index at a time.
const CHUNK_KEYS: usize = 1024;

/// A query as a value, for [`StoredState::query`](crate::inspect::StoredState::query) and
/// [`Admin::query`](crate::admin::Admin::query).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StateQuery {
    /// Lists the live keys of a range, at a revision or at the newest one.
    Keys(KeyRange, Option<Revision>),
    /// Returns a key with its value, at a revision or at the newest one.
    Get(Bytes, Option<Revision>),
    /// Lists the uncompacted versions and deletions of a key, the oldest first.
    History(Bytes),
    /// Lists all holders and waiters.
    Locks,
    /// Sums up the sizes in a range by key prefix. The number is the maximum number of slashes in a
    /// prefix.
    Usage(KeyRange, usize),
}

/// A result of a [`StateQuery`].
#[derive(Debug)]
pub enum StateRow {
    /// A result of [`StateQuery::Keys`].
    Key(StoredKey),
    /// A result of [`StateQuery::Get`] or [`StateQuery::History`].
    Version(BackupVersion),
    /// Takes the place of a history version whose value is corrupt.
    Lost(Error),
    /// A result of [`StateQuery::Locks`].
    Lock(LockEntry),
    /// A result of [`StateQuery::Usage`].
    Usage(PrefixUsage),
}

impl_encode!(enum StateQuery {
    1: Keys(range, at), 2: Get(key, at), 3: History(key), 4: Locks, 5: Usage(range, depth)
});
impl_encode!(enum StateRow {
    1: Key(key), 2: Version(version), 3: Lost(error), 4: Lock(entry), 5: Usage(usage)
});

/// The estimated memory overhead of one result row, in addition to its key and its value.
pub(super) const ROW_BYTES: usize = 200;

/// A state at one revision. Queries need no lock, and a running node continues meanwhile.
pub(super) struct StateView {
    reader: MvccReader,
    pub(super) pin: RevisionPin,
    history: PinnedHistory,
    /// The key ranges in which a query may look for locks. By default, all keys.
    pub(super) readable: RangeSet,
    /// The maximum total size of the result rows that a query holds in memory. Unlimited by
    /// default.
    pub(super) max_bytes: usize,
    /// The backup file from which values are read, if the state was loaded from a backup.
    pub(super) backup: Option<(Arc<ReadOnlyVfs>, PathBuf)>,
    /// The store of a running node, if a value that cannot be read should wait for its repair.
    pub(super) repairing: Option<Store>,
}

impl StateView {
    /// Pins the current state of `machine`, which must have published all its changes.
    pub(super) fn new(machine: &StateMachine) -> Result<Self> {
        let reader = machine.reader();
        let history = machine.mvcc().pin_history();
        let pin = reader.pin(None)?;
        let readable = RangeSet::of(&KeyRange::all());
        Ok(Self {
            reader,
            pin,
            history,
            readable,
            max_bytes: usize::MAX,
            backup: None,
            repairing: None,
        })
    }

    /// Calls `visit` with each result of a query, until `visit` returns `Break`.
    pub(super) fn query(
        &self,
        query: &StateQuery,
        locks: &dyn LockSource,
        visit: &mut dyn FnMut(StateRow) -> ControlFlow<()>,
    ) -> Result<()> {
        let rows: Box<dyn Iterator<Item = Result<StateRow>>> = match query {
            StateQuery::Keys(range, at) => Box::new(
                self.live(range.clone(), *at)?.map(|kv| Ok(StateRow::Key(StoredKey::new(&kv?)))),
            ),
            StateQuery::Get(key, at) => {
                Box::new(self.get(key, *at)?.into_iter().map(StateRow::Version).map(Ok))
            }
            StateQuery::History(key) => Box::new(self.history(key).map(|version| match version {
                Err(error) if error.is_corrupt() => Ok(StateRow::Lost(error)),
                version => version.map(StateRow::Version),
            })),
            StateQuery::Locks => {
                Box::new(self.locks(locks)?.into_iter().map(StateRow::Lock).map(Ok))
            }
            StateQuery::Usage(range, depth) => {
                Box::new(self.usage(range, *depth)?.into_iter().map(StateRow::Usage).map(Ok))
            }
        };
        for row in rows {
            if visit(row?).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the live keys of a range in order.
    ///
    /// On a running node, the iterator ends with an error if its revision is compacted and has also
    /// fallen too far behind.
    pub(super) fn live(
        &self,
        range: KeyRange,
        at: Option<Revision>,
    ) -> Result<impl Iterator<Item = Result<KeyValue>> + use<>> {
        range.check()?;
        let mut pin = Some(if at.is_some() { self.reader.pin(at)? } else { self.pin.clone() });
        let mut chunk = Vec::new().into_iter();
        let mut last = None::<KeyValue>;
        Ok(std::iter::from_fn(move || {
            if chunk.len() == 0 {
                match pin.as_ref()?.chunk(&range, last.as_ref().map(KeyValue::key), CHUNK_KEYS) {
                    Ok(next) => {
                        last = Some(next.last()?.clone());
                        chunk = next.into_iter();
                    }
                    Err(error) => {
                        // Drop the pin, so that the next call returns `None` and the iterator ends.
                        pin = None;
                        return Some(Err(error));
                    }
                }
            }
            chunk.next().map(Ok)
        }))
    }

    fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<BackupVersion>> {
        let found = self.live(KeyRange::key(key), at)?.next().transpose()?;
        let records = found.iter().map(|kv| kv.record().clone()).collect();
        let whole = self.with_values(records).next().transpose()?;
        Ok(whole.as_ref().map(BackupVersion::of_record))
    }

    fn history(&self, key: &[u8]) -> impl Iterator<Item = Result<BackupVersion>> + use<> {
        let records =
            self.history.records().filter(|record| record.key() == key).cloned().collect();
        self.with_values(records).map(|record| Ok(BackupVersion::of_record(&record?)))
    }

    pub(super) fn locks(&self, source: &dyn LockSource) -> Result<Vec<LockEntry>> {
        let found = source.find_contenders(&self.readable, self.max_bytes)?;
        let entries = found.read()?;
        let value_bytes: usize = entries.iter().map(KeyValue::value_len).sum();
        if found.is_cut || found.bytes + value_bytes > self.max_bytes {
            return Err(self.too_large("list the contenders of one lock"));
        }
        Ok(list_locks(self.load_values(entries)?, source))
    }

    fn too_large(&self, remedy: &str) -> Error {
        let limit = self.max_bytes;
        let text = format!("the result has more than {limit} bytes: {remedy}, or query a backup");
        Error::new(ErrorKind::TooLarge, text)
    }

    fn usage(&self, range: &KeyRange, depth: usize) -> Result<Vec<PrefixUsage>> {
        let prefix_len = |key: &[u8]| {
            let ends = key.iter().zip(1..).filter(|(byte, _)| **byte == b'/');
            ends.take(depth).last().map_or(0, |(_, end)| end)
        };
        let mut by_prefix: BTreeMap<&[u8], PrefixUsage> = BTreeMap::new();
        let mut bytes = 0;
        for record in self.history.records().filter(|record| range.contains(record.key())) {
            let usage = by_prefix.entry(&record.key()[..prefix_len(record.key())]).or_default();
            if usage.versions == 0 {
                bytes += ROW_BYTES;
                if bytes > self.max_bytes {
                    return Err(self.too_large("use a smaller depth or range"));
                }
            }
            usage.versions += 1;
            usage.history_bytes += record.size() as u64;
        }

        // The pass above counted every version as history. Move each live key's size from
        // `history_bytes` to `live_bytes`.
        for kv in self.live(range.clone(), None)? {
            let kv = kv?;
            let usage = by_prefix.get_mut(&kv.key()[..prefix_len(kv.key())]);
            let usage = usage.expect("the history has it");
            let size = kv.record().size() as u64;
            usage.keys += 1;
            usage.live_bytes += size;
            usage.history_bytes -= size;
        }
        let named =
            |(prefix, usage)| PrefixUsage { prefix: Bytes::copy_from_slice(prefix), ..usage };
        Ok(by_prefix.into_iter().map(named).collect())
    }

    /// Returns the keys with their values, in the order of their revisions.
    pub(super) fn load_values(&self, kvs: Vec<KeyValue>) -> Result<Vec<KeyValue>> {
        let mut records: Vec<Record> = kvs.into_iter().map(|kv| kv.record().clone()).collect();
        records.sort_by_key(Record::position);
        self.with_values(records).map(|record| record.map(KeyValue::new)).collect()
    }

    /// Returns each record with its value, or the error of reading that value.
    ///
    /// The records must be sorted by position, because a backup file is read in a single pass.
    pub(super) fn with_values(
        &self,
        records: Vec<Record>,
    ) -> impl Iterator<Item = Result<Record>> + use<> {
        let backup = self.backup.clone();
        let repairing = self.repairing.clone();
        let compacted = self.history.compacted().unwrap_or_default();
        let mut in_backup = None;
        // Look in the pinned files first, and then in the node's current files. A running node may
        // have evicted more values since the state was pinned, and those are only in the current
        // files.
        let files = [self.history.files().cloned(), self.reader.files()];
        let mut read = move |stub: &Record| -> Result<Option<Record>> {
            let Some((vfs, path)) = &backup else {
                let files = files.iter().flatten().find(|files| files.revision() >= stub.main());
                let Some(files) = files else { return Ok(None) };
                let mut records = [stub.clone()];
                files.read(&mut records, ReadPattern::Sequential)?;
                return Ok(records.into_iter().next());
            };
            if in_backup.is_none() {
                let (_, sections) = storage::read(&**vfs, path)?;
                let (_, records) = decode_sections(sections)?;
                in_backup = Some(records);
            }
            let is_before = |record: &Result<Record>| {
                record.as_ref().is_ok_and(|record| record.position() < stub.position())
            };
            let found =
                in_backup.iter_mut().flatten().find(|record| !is_before(record)).transpose()?;
            Ok(found.and_then(|record| stub.with_value(record.as_bytes())))
        };
        records.into_iter().map(move |record| {
            if !record.is_stub() {
                return Ok(record);
            }
            let missing = || Error::corrupt("the files do not have it");
            let whole = read(&record).or_else(|error| match &repairing {
                Some(store) => read_repaired(store, &record, compacted),
                None => Err(error),
            });
            whole.and_then(|whole| whole.ok_or_else(missing)).map_err(|cause| {
                let key = record.key().escape_ascii();
                let revision = record.main();
                let text = format!("cannot read the value of \"{key}\" at revision {revision}");
                Error::new(cause.kind(), text).because(cause)
            })
        })
    }
}

/// Reads the value of `stub` as a caller of the store does, which waits for a repair.
fn read_repaired(store: &Store, stub: &Record, compacted: Revision) -> Result<Option<Record>> {
    // A version that has survived a compaction is readable at the compacted revision.
    let get = store.get(Bytes::copy_from_slice(stub.key())).at(stub.main().max(compacted));
    let found = get.serializable().timeout(store.backend_limits().request_timeout).wait()?.kv;
    Ok(found.and_then(|kv| stub.with_value(kv.record().as_bytes())))
}

/// Returns the results of a query in a state machine without files.
#[cfg(any(test, feature = "internals"))]
pub fn query_state(machine: &StateMachine, query: &StateQuery) -> Result<Vec<StateRow>> {
    let mut rows = Vec::new();
    StateView::new(machine)?.query(query, machine, &mut |row| {
        rows.push(row);
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}
