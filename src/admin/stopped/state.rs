//! The queries on a loaded state.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::options::ProgressMeter;
use super::{ContenderKind, InspectedFiles, StateQuery, StateRow, StoredStatus};
use crate::admin::view::{ROW_BYTES, StateView};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::Contender;
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue};
use crate::state_machine::{BackupVersion, StateMachine};

/// The size of the first batch of values. It is small, so that a caller can stop early.
const FIRST_BATCH_BYTES: usize = 64 << 10;

/// The size of the largest batch of values. Each batch costs a pass over a backup file.
const MAX_BATCH_BYTES: usize = 64 << 20;

/// How many times larger a batch of values is than the previous one.
const BATCH_GROWTH: usize = 8;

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
    pub(super) view: StateView,
    pub(super) status: StoredStatus,
    pub(super) salvages: bool,
    pub(super) meter: Arc<ProgressMeter>,
    pub(super) files: InspectedFiles,
}

/// A live key, with the size of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoredKey {
    /// The key.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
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
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum KeyDifference {
    /// Only the first state has the key.
    Removed(StoredKey),
    /// Only the second state has the key.
    Added(StoredKey),
    /// The key in the first and in the second state. If the two `StoredKey`s are equal, only the
    /// key's value has changed.
    Changed(StoredKey, StoredKey),
}

/// A holder or a waiter of a lock, a semaphore or an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LockEntry {
    /// The name of the lock, with the prefix of its scope.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub name: Bytes,
    /// What the caller holds or waits for.
    pub kind: ContenderKind,
    /// Whether it is the turn of the caller.
    pub is_holder: bool,
    /// Describes the caller: its member or client, its lease and its fencing token.
    pub contender: Contender,
    /// The address of the caller's member, or from which its client has opened the session.
    pub address: Option<String>,
    /// How long the caller has been a holder. `None` for a waiter, and in a stored state.
    pub held: Option<HoldTime>,
}

/// How long a [`LockEntry`] has been a holder, without the time for which it has waited.
///
/// Each node measures this independently, on the clock of the leases. If the node was down or
/// lagging when the hold began, the time can be up to ten election timeouts too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct HoldTime {
    /// The time since the hold began.
    pub duration: Duration,
    /// Whether the hold may be older than `duration`, because it began before an outage, before a
    /// change of the Raft leader, or before the snapshot that the node has loaded.
    pub is_lower_bound: bool,
}

/// The size of the keys with one prefix, as the quota counts it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PrefixUsage {
    /// The prefix. It is empty, or ends with `/`.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub prefix: Bytes,
    /// The number of live keys.
    pub keys: u64,
    /// The number of stored versions, including the versions of live keys and the deletions.
    pub versions: u64,
    /// The size of the live keys.
    pub live_bytes: u64,
    /// The size of the other versions.
    pub history_bytes: u64,
}

impl_encode!(struct StoredKey { key, create_revision, mod_revision, version, lease, value_bytes });
impl_encode!(struct LockEntry { name, kind, is_holder, contender, address, held });
impl_encode!(struct HoldTime { duration, is_lower_bound });
impl_encode!(struct PrefixUsage { prefix, keys, versions, live_bytes, history_bytes });

impl StoredState {
    /// Returns the summary of this state, including the corruption that was found during loading.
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

    /// Like [`keys`](Self::keys), but returns each key with its value.
    ///
    /// The iterator reads the values in growing batches of up to 64 MiB. For a backup, each batch
    /// reads the file up to the last of its values.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?;
    /// # let path = cluster.dir(0).with_file_name("backup");
    /// # let node = cluster.node(0)?; let store = node.store();
    /// store.put("tasks/1", "sweep").wait()?;
    /// node.backup(&path).wait()?;
    ///
    /// let state = quorate::inspect::Inspector::open(&path)?.state()?;
    /// let mut tasks = state.values(quorate::KeyRange::prefix("tasks/"), None)?;
    /// assert_eq!(tasks.next().unwrap()?.value, "sweep");
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`keys`](Self::keys). If a value cannot be read, an error that names the key
    /// takes its place, and the iterator continues. For a lost value, that error is
    /// [`is_corrupt`](crate::Error::is_corrupt).
    pub fn values(
        &self,
        range: impl Into<KeyRange>,
        at: Option<Revision>,
    ) -> Result<impl Iterator<Item = Result<BackupVersion>>> {
        let mut keys = self.live(range.into(), at)?;
        let mut batch_bytes = FIRST_BATCH_BYTES;
        let batches = std::iter::from_fn(move || {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < batch_bytes
                && let Some(kv) = keys.next()
            {
                bytes += kv.record().size() + ROW_BYTES;
                batch.push(kv);
            }
            batch_bytes = MAX_BATCH_BYTES.min(batch_bytes * BATCH_GROWTH);
            (!batch.is_empty()).then(|| self.read_batch(batch))
        });
        Ok(batches.flatten())
    }

    /// Reads the values of `batch` in the order of the files, and returns them ordered by key.
    fn read_batch(&self, mut batch: Vec<KeyValue>) -> Vec<Result<BackupVersion>> {
        batch.sort_by_key(|kv| kv.record().position());
        let records = batch.iter().map(|kv| kv.record().clone()).collect();
        let versions =
            self.view.with_values(records).map(|record| Ok(BackupVersion::of_record(&record?)));
        let by_key = BTreeMap::from_iter(batch.iter().map(KeyValue::key).zip(versions));
        by_key.into_values().collect()
    }

    /// Returns the holders and waiters of all locks, semaphores and elections, by name and token.
    ///
    /// # Errors
    ///
    /// [`is_corrupt`](crate::Error::is_corrupt) if the value of a candidate is lost.
    pub fn locks(&self) -> Result<Vec<LockEntry>> {
        self.view.locks(&self.machine)
    }

    /// Calls `visit` with each result of a query, until it breaks.
    ///
    /// [`Admin::query`](crate::admin::Admin::query) has the same results for a running node.
    ///
    /// # Errors
    ///
    /// The errors of [`keys`](Self::keys) and [`locks`](Self::locks), and
    /// [`is_corrupt`](crate::Error::is_corrupt) if the value for a [`Get`](StateQuery::Get) is
    /// lost.
    pub fn query(
        &self,
        query: &StateQuery,
        mut visit: impl FnMut(StateRow) -> ControlFlow<()>,
    ) -> Result<()> {
        self.view.query(query, &self.machine, &mut visit)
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
                        let left = StoredKey::new(&left);
                        let right = StoredKey::new(&right);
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
        Ok(self.view.live(range, at)?.map(|kv| kv.expect("nothing changes the store")))
    }
}

impl fmt::Debug for StoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredState").field("status", &self.status).finish_non_exhaustive()
    }
}

impl StoredKey {
    pub(in crate::admin) fn new(kv: &KeyValue) -> Self {
        Self {
            key: Bytes::copy_from_slice(kv.key()),
            create_revision: kv.create_revision(),
            mod_revision: kv.mod_revision(),
            version: kv.version(),
            lease: kv.lease_or_zero(),
            value_bytes: kv.value_len() as u64,
        }
    }
}
