//! The queries on a loaded state.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::options::ProgressMeter;
use super::{ContenderKind, InspectedFiles, StoredStatus};
use crate::coordination::{Contender, is_entry_of_any_wait_queue, list_contenders};
use crate::error::{Error, Result};
use crate::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, KeyValue, ReadPattern, Record};
use crate::state_machine::{BackupVersion, StateMachine, decode_sections};
use crate::storage;

/// The number of keys that an iterator takes from the index at a time.
const CHUNK_KEYS: usize = 1024;

/// The keys and the history of a stopped member or a backup: see [`super::Inspector::state`].
///
/// It reads values from the files when a call needs them. For a backup, each such call reads the
/// file up to the last of its values.
///
/// ```no_run
/// # fn example(state: quorate::inspect::StoredState) -> quorate::Result<()> {
/// for entry in state.locks()?.iter().filter(|entry| entry.is_holder) {
///     println!("{:?} is held by {}", entry.name, entry.contender);
/// }
/// # Ok(())
/// # }
/// ```
pub struct StoredState {
    pub(super) machine: StateMachine,
    pub(super) status: StoredStatus,
    pub(super) salvages: bool,
    pub(super) meter: Arc<ProgressMeter>,
    pub(super) files: InspectedFiles,
}

/// A live key, with the size of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredKey {
    /// The key.
    pub key: Bytes,
    /// The revision of the put that created the key.
    pub create_revision: Revision,
    /// The revision of the last put.
    pub mod_revision: Revision,
    /// The number of puts since the key was created.
    pub version: u64,
    /// The lease, or 0 for none.
    pub lease: LeaseId,
    /// The size of the value.
    pub value_bytes: u64,
}

/// A key that differs between two states: see [`StoredState::diff`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyDifference {
    /// Only the first state has the key.
    Removed(StoredKey),
    /// Only the second state has the key.
    Added(StoredKey),
    /// The key in the first and in the second state. If both are equal, the values differ.
    Changed(StoredKey, StoredKey),
}

/// A holder or a waiter of a lock, a semaphore or an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockEntry {
    /// The name of the lock, with the prefix of its scope.
    pub name: Bytes,
    /// What the caller holds or waits for.
    pub kind: ContenderKind,
    /// Whether it is the turn of the caller.
    pub is_holder: bool,
    /// The member, the lease and the fencing token of the caller.
    pub contender: Contender,
    /// The name of the client that granted the lease, unless a member did.
    pub client: Option<Bytes>,
}

/// The size of the keys with one prefix, as the quota counts it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixUsage {
    /// The prefix. It is empty, or ends with `/`.
    pub prefix: Bytes,
    /// The number of live keys.
    pub keys: u64,
    /// The number of stored versions, with those of the live keys and with deletions.
    pub versions: u64,
    /// The size of the live keys.
    pub live_bytes: u64,
    /// The size of the other versions.
    pub history_bytes: u64,
}

impl StoredState {
    /// Returns the summary of this state, with the damage that loading it has met.
    pub fn status(&self) -> &StoredStatus {
        &self.status
    }

    /// Returns the keys in a range that are live at a revision, by default the newest, in order.
    ///
    /// # Errors
    ///
    /// Fails if the range starts at an empty key, or if the revision is compacted or too new.
    pub fn keys(
        &self,
        range: impl Into<KeyRange>,
        at: Option<Revision>,
    ) -> Result<impl Iterator<Item = StoredKey>> {
        Ok(self.live(range.into(), at)?.map(|kv| StoredKey::new(&kv)))
    }

    /// Returns a key with its value, if it is live at a revision, by default the newest.
    ///
    /// # Errors
    ///
    /// Those of [`keys`](Self::keys), and [`is_corrupt`](Error::is_corrupt) if the value is lost.
    pub fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<BackupVersion>> {
        KeyRange::check_key(key)?;
        let found = self.machine.reader().get(key, at)?.1.map(|kv| kv.record().clone());
        let whole = self.with_values(found.into_iter().collect()).next().transpose()?;
        Ok(whole.as_ref().map(BackupVersion::of_record))
    }

    /// Returns the versions and deletions of a key that are not compacted, the oldest first.
    ///
    /// An error takes the place of a version whose value is lost, and the later ones follow.
    pub fn history(&self, key: &[u8]) -> impl Iterator<Item = Result<BackupVersion>> {
        let history = self.machine.mvcc().pin_history();
        let records = history.records().filter(|record| record.key() == key).cloned().collect();
        self.with_values(records).map(|record| Ok(BackupVersion::of_record(&record?)))
    }

    /// Returns the holders and waiters of all locks, semaphores and elections, by name and token.
    ///
    /// # Errors
    ///
    /// [`is_corrupt`](Error::is_corrupt) if the value of a candidate is lost.
    pub fn locks(&self) -> Result<Vec<LockEntry>> {
        let (machine, view) = (&self.machine, self.machine.mvcc().view());
        let entries = machine
            .leased_keys()
            .filter_map(|key| view.get(key))
            .filter(is_entry_of_any_wait_queue);
        let mut records: Vec<Record> = entries.map(|kv| kv.record().clone()).collect();
        records.sort_by_key(Record::position);
        records.dedup_by_key(|record| record.position());
        let entries = self.with_values(records).map(|record| record.map(KeyValue::new));
        let mut listed = Vec::new();
        list_contenders(
            entries.collect::<Result<_>>()?,
            &mut |name, kind, is_holder, mut contender| {
                let member = contender.member.and_then(|id| machine.members().get(id));
                contender.member_name = member.map(|member| member.name.clone());
                let client = machine.leases().get(contender.lease).map(|lease| lease.owner.clone());
                let client = client.filter(|name| !name.is_empty());
                listed.push(LockEntry { name: name.clone(), kind, is_holder, contender, client });
            },
        );
        Ok(listed)
    }

    /// Returns the sizes of the keys in a range, by prefix, in order.
    ///
    /// The prefix of a key ends with its `depth`-th `/`, or with its last one if it has fewer.
    pub fn usage(&self, range: impl Into<KeyRange>, depth: usize) -> Vec<PrefixUsage> {
        let (range, history) = (range.into(), self.machine.mvcc().pin_history());
        let mut by_prefix: BTreeMap<&[u8], PrefixUsage> = BTreeMap::new();
        for record in history.records().filter(|record| range.contains(record.key())) {
            let ends = record.key().iter().zip(1..).filter(|(byte, _)| **byte == b'/');
            let end = ends.take(depth).last().map_or(0, |(_, end)| end);
            let usage = by_prefix.entry(&record.key()[..end]).or_default();
            usage.versions += 1;
            if self.is_live(record) {
                usage.keys += 1;
                usage.live_bytes += record.size() as u64;
            } else {
                usage.history_bytes += record.size() as u64;
            }
        }
        let named =
            |(prefix, usage)| PrefixUsage { prefix: Bytes::copy_from_slice(prefix), ..usage };
        by_prefix.into_iter().map(named).collect()
    }

    /// Returns the live keys in a range that differ in `other`, in order, at a revision of both.
    ///
    /// It compares revisions, versions, leases, and the sizes and checksums of the values, so it
    /// reads no file. By default, each state is at its newest revision.
    ///
    /// # Errors
    ///
    /// The errors of [`keys`](Self::keys), for either state.
    pub fn diff(
        &self,
        other: &Self,
        range: impl Into<KeyRange>,
        at: Option<Revision>,
    ) -> Result<impl Iterator<Item = KeyDifference>> {
        let range = range.into();
        let mut left = self.live(range.clone(), at)?.peekable();
        let mut right = other.live(range, at)?.peekable();
        Ok(std::iter::from_fn(move || {
            loop {
                let order = match (left.peek(), right.peek()) {
                    (Some(left), Some(right)) => left.key().cmp(right.key()),
                    (Some(_), None) => Ordering::Less,
                    (None, _) => Ordering::Greater,
                };
                match (left.next_if(|_| order.is_le()), right.next_if(|_| order.is_ge())) {
                    (Some(left), Some(right)) if left == right => {}
                    (Some(left), Some(right)) => {
                        let (left, right) = (StoredKey::new(&left), StoredKey::new(&right));
                        return Some(KeyDifference::Changed(left, right));
                    }
                    (Some(left), None) => {
                        return Some(KeyDifference::Removed(StoredKey::new(&left)));
                    }
                    (None, right) => return Some(KeyDifference::Added(StoredKey::new(&right?))),
                }
            }
        }))
    }

    fn live(
        &self,
        range: KeyRange,
        at: Option<Revision>,
    ) -> Result<impl Iterator<Item = KeyValue> + use<>> {
        range.check()?;
        let (pin, mut last) = (self.machine.reader().pin(at)?, None::<KeyValue>);
        let chunks = std::iter::from_fn(move || {
            let chunk = pin.chunk(&range, last.as_ref().map(KeyValue::key), CHUNK_KEYS);
            let chunk = chunk.expect("nothing changes the store");
            last = Some(chunk.last()?.clone());
            Some(chunk)
        });
        Ok(chunks.flatten())
    }

    /// Returns whether a record is the newest version of a live key.
    pub(super) fn is_live(&self, record: &Record) -> bool {
        let newest = self.machine.mvcc().view().get(record.key());
        newest.is_some_and(|kv| kv.position() == record.position())
    }

    /// Returns the whole form of each record, or an error for it. The records must ascend.
    pub(super) fn with_values(
        &self,
        records: Vec<Record>,
    ) -> impl Iterator<Item = Result<Record>> + use<> {
        let (files, history) = (self.files.clone(), self.machine.mvcc().files());
        let mut in_backup = None;
        let mut read = move |stub: &Record| -> Result<Option<Record>> {
            let InspectedFiles::Backup(vfs, path) = &files else {
                let (Some(history), mut records) = (&history, [stub.clone()]) else {
                    return Ok(None);
                };
                history.read(&mut records, ReadPattern::Sequential)?;
                return Ok(records.into_iter().next());
            };
            if in_backup.is_none() {
                in_backup = Some(decode_sections(storage::read(&**vfs, path)?.1)?.1);
            }
            let is_before =
                |it: &Result<Record>| it.as_ref().is_ok_and(|it| it.position() < stub.position());
            let found = in_backup.iter_mut().flatten().find(|it| !is_before(it)).transpose()?;
            Ok(found.and_then(|record| stub.with_value(record.as_bytes())))
        };
        records.into_iter().map(move |record| {
            if !record.is_stub() {
                return Ok(record);
            }
            let missing = || Error::corrupt("the files do not have it");
            read(&record).and_then(|whole| whole.ok_or_else(missing)).map_err(|cause| {
                let (key, revision) = (record.key().escape_ascii(), record.main());
                let text = format!("cannot read the value of \"{key}\" at revision {revision}");
                Error::new(cause.kind(), text).because(cause)
            })
        })
    }
}

impl fmt::Debug for StoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredState").field("status", &self.status).finish_non_exhaustive()
    }
}

impl StoredKey {
    pub(super) fn new(kv: &KeyValue) -> Self {
        Self {
            key: Bytes::copy_from_slice(kv.key()),
            create_revision: kv.create_revision(),
            mod_revision: kv.mod_revision(),
            version: kv.version(),
            lease: kv.lease(),
            value_bytes: kv.value_len() as u64,
        }
    }
}
