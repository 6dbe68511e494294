//! The reference model of the store: one object that executes one call at a time.
//!
//! The model is simple, not fast. It keeps every change forever, and a compaction only limits which
//! revisions can be read. So it is also the record of everything that has happened in a cluster:
//! the checkers compare all observations of clients with it.

mod txn;

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};

use bytes::Bytes;

use super::jobs::{is_queue_key, reserved_prefix};
use crate::history::{CallError, CallResponse, Kv, Operation, requested};
use quorate::internals::{
    DeleteCommand, PutCommand, Query, Record, RevisionBounds, StateMachine, TxnCommand, key_value,
};
use quorate::{KeyRange, LeaseId, Order, Revision, SortBy, WriteOutcome};

/// The whole store. A new store is at revision 1, empty and never compacted (`DM-3`, `INV-2`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    revision: Revision,
    compacted: Option<Revision>,
    /// All changes, in ascending order of their positions.
    changes: Vec<Change>,
    /// For each key, the indexes of its changes in `changes`.
    keys: BTreeMap<Bytes, Vec<usize>>,
    /// The existing leases, each with its scope: the prefix that its keys must have.
    leases: BTreeMap<LeaseId, Bytes>,
}

/// The position of a change (`DM-2`): its revision, then its number within the revision.
pub type Position = (Revision, u32);

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub at: Position,
    pub key: Bytes,
    /// The new record, or `None` if the key was deleted.
    pub kv: Option<Kv>,
}

impl From<&Record> for Change {
    fn from(record: &Record) -> Self {
        let live = !record.is_tombstone();
        let kv = live.then(|| Kv::from(&key_value(record.clone())));
        Self { at: record.position(), key: Bytes::copy_from_slice(record.key()), kv }
    }
}

/// Returns whether a read or a watcher whose range begins at `start` skips `key` by default
/// (`KV-20`). Both keys include their scope.
pub(super) fn is_skipped(start: &[u8], key: &[u8]) -> bool {
    reserved_prefix(key).is_some() && reserved_prefix(start).is_none()
}

impl Default for Model {
    fn default() -> Self {
        Self {
            revision: Revision::new(1),
            compacted: None,
            changes: Vec::new(),
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
        }
    }
}

impl Model {
    /// Returns the model of a store with the content of this state machine.
    pub fn of_state(machine: &StateMachine) -> Self {
        let mut model = Self::default();
        for (id, lease) in machine.leases().iter() {
            model.grant(id, &lease.scope);
        }
        for record in machine.snapshot().records().flatten() {
            model.add(Change::from(&record));
        }
        model.revision = machine.mvcc().revision();
        model.compacted = machine.mvcc().compacted();
        model
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn compacted(&self) -> Option<Revision> {
        self.compacted
    }

    // ---- calls

    /// Executes a call, and returns the expected response.
    pub fn apply(&mut self, op: &Operation) -> CallResponse {
        let result = match op {
            Operation::Put(put) => {
                self.check_put(put).map(|()| self.put(put, self.revision.next()))
            }
            Operation::Delete(delete) => Ok(self.delete(delete, self.revision.next())),
            Operation::Txn { txn, .. } => self.transact(txn),
            Operation::Compact { revision } => self.compact(*revision),
            Operation::Get { at, .. } | Operation::Range { query: Query { at, .. }, .. } => {
                self.check_readable(*at).map(|()| self.read(op, self.revision))
            }
        };
        result.unwrap_or_else(|error| CallResponse::Failed {
            outcome: WriteOutcome::NotApplied,
            error,
        })
    }

    /// Checks the lease of a put, which must exist and allow the key (`KV-31`, `HLP-21`). If the
    /// put keeps the value or lease of its key, the key must exist (`KV-34`, `KV-35`, `KV-38`).
    fn check_put(&self, put: &PutCommand) -> Result<(), CallError> {
        let is_in_scope = |scope: &Bytes| put.key.starts_with(scope) && put.key != *scope;
        if is_queue_key(&put.key) {
            return Err(CallError::Other);
        }
        if put.lease.get() > 0 && !self.leases.get(&put.lease).is_some_and(is_in_scope) {
            return Err(CallError::Other);
        }
        let PutCommand { ref key, value: _, lease: _, prev: _, ignore_value, ignore_lease } = *put;
        let is_missing = (ignore_value || ignore_lease) && self.get(key, self.revision).is_none();
        if is_missing { Err(CallError::KeyNotFound) } else { Ok(()) }
    }

    /// Puts a key. A put always counts as a change (`KV-30`). It continues the generation of an
    /// existing key, or starts a new generation (`DM-7`).
    fn put(&mut self, put: &PutCommand, at: Revision) -> CallResponse {
        let prev = self.get(&put.key, self.revision).cloned();
        let kept = prev.as_ref();
        let kv = Kv {
            key: put.key.clone(),
            value: kept.filter(|_| put.ignore_value).map_or(&put.value, |kept| &kept.value).clone(),
            create: kept.map_or(at, |kept| kept.create),
            modified: at,
            version: kept.map_or(1, |kept| kept.version.saturating_add(1)),
            lease: kept.filter(|_| put.ignore_lease).map_or(put.lease, |kept| kept.lease),
        };
        self.record_change(at, put.key.clone(), Some(kv));
        CallResponse::Put { revision: self.revision, prev: prev.filter(|_| put.prev) }
    }

    /// Deletes all keys of a range at one revision (`KV-51`). An empty range changes nothing
    /// (`KV-52`). Reserved keys are deleted only if the range starts inside their reserved prefix.
    /// The keys of job queues are never deleted.
    fn delete(&mut self, delete: &DeleteCommand, at: Revision) -> CallResponse {
        let is_meant = |key: &[u8]| {
            reserved_prefix(key).is_none_or(|prefix| delete.range.start().starts_with(prefix))
        };
        let live = self.live(&delete.range, self.revision);
        let mut prev: Vec<Kv> =
            live.filter(|kv| is_meant(&kv.key) && !is_queue_key(&kv.key)).cloned().collect();
        for kv in &prev {
            self.record_change(at, kv.key.clone(), None);
        }
        let deleted = prev.len() as u64;
        if !delete.prev {
            prev.clear();
        }
        CallResponse::Deleted { revision: self.revision, deleted, prev }
    }

    /// Compacts the store. This creates no revision (`CMP-2`). The compacted revision must increase
    /// each time (`CMP-1`).
    fn compact(&mut self, at: Revision) -> Result<CallResponse, CallError> {
        if let Some(compacted) = self.compacted.filter(|compacted| at <= *compacted) {
            return Err(CallError::Compacted(compacted));
        }
        if at > self.revision {
            return Err(CallError::FutureRevision(self.revision));
        }
        self.compacted = Some(at);
        Ok(CallResponse::Compacted { revision: self.revision })
    }

    /// Checks that the requested revision exists and is not compacted (`KV-2`).
    fn check_readable(&self, at: Option<Revision>) -> Result<(), CallError> {
        let at = requested(at).unwrap_or(self.revision);
        match self.compacted.filter(|compacted| at < *compacted) {
            Some(compacted) => Err(CallError::Compacted(compacted)),
            None if at > self.revision => Err(CallError::FutureRevision(self.revision)),
            None => Ok(()),
        }
    }

    /// Returns the response to a read that executes at revision `now`, even if `now` is compacted.
    ///
    /// The response contains `now`, even if the read requests an older revision (`SEL-7`).
    pub fn read(&self, op: &Operation, now: Revision) -> CallResponse {
        match op {
            Operation::Get { key, at, .. } => {
                let kv = self.get(key, requested(*at).unwrap_or(now)).cloned();
                CallResponse::Get { revision: now, kv }
            }
            Operation::Range { query, .. } => self.read_range(query, now),
            Operation::Txn { txn, .. } => self.read_txn(txn, now),
            Operation::Put(_) | Operation::Delete(_) | Operation::Compact { .. } => {
                CallResponse::Failed { outcome: WriteOutcome::NotApplied, error: CallError::Other }
            }
        }
    }

    /// Executes a range read. It selects, filters, sorts and limits the keys, and then omits values
    /// (`KV-9`).
    ///
    /// The count includes all keys of the range, regardless of filters and limit (`KV-5`), but not
    /// the skipped ones (`KV-20`). A read that only counts returns no keys (`KV-6`).
    fn read_range(&self, query: &Query, now: Revision) -> CallResponse {
        let at = requested(query.at).unwrap_or(now);
        let mut kvs: Vec<Kv> = self.live(&query.range, at).cloned().collect();
        if query.skips_reserved {
            kvs.retain(|kv| !is_skipped(query.range.start(), &kv.key));
        }
        let count = kvs.len() as u64;
        if query.count_only {
            return CallResponse::Range { revision: now, kvs: Vec::new(), more: false, count };
        }

        kvs.retain(|kv| {
            is_within(kv.modified, query.mod_revision)
                && is_within(kv.create, query.create_revision)
        });
        // The sort is stable, so keys with equal sort values stay in ascending order (`KV-13`).
        kvs.sort_by(|a, b| {
            let by = match query.sort {
                SortBy::Key => a.key.cmp(&b.key),
                SortBy::Version => a.version.cmp(&b.version),
                SortBy::CreateRevision => a.create.cmp(&b.create),
                SortBy::ModRevision => a.modified.cmp(&b.modified),
                SortBy::Value => a.value.cmp(&b.value),
                other => unreachable!("the model cannot sort by {other:?}"),
            };
            if query.order == Order::Descending { by.reverse() } else { by }
        });

        let more = query.limit > 0 && kvs.len() > query.limit;
        if more {
            kvs.truncate(query.limit);
        }
        if query.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        CallResponse::Range { revision: now, kvs, more, count }
    }

    // ---- leases, which exist from their grant until they are revoked

    /// Grants a lease for the keys below the prefix `scope` (`HLP-21`), unless the id is in use
    /// (`LSE-2`).
    pub fn grant(&mut self, lease: LeaseId, scope: &Bytes) {
        self.leases.entry(lease).or_insert_with(|| scope.clone());
    }

    /// Revokes a lease if its scope begins with `scope`. Deletes all keys of the lease at one
    /// revision (`LSE-6`).
    pub fn revoke(&mut self, lease: LeaseId, scope: &Bytes) {
        if self.leases.get(&lease).is_some_and(|own| own.starts_with(scope)) {
            let at = self.revision.next();
            for key in self.attached_keys(lease) {
                self.record_change(at, key, None);
            }
            self.leases.remove(&lease);
        }
    }

    pub fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Returns all leases in the order of their ids, with their scopes and their keys.
    pub fn leases(&self) -> Vec<(LeaseId, Bytes, Vec<Bytes>)> {
        let all = self.leases.iter();
        all.map(|(lease, scope)| (*lease, scope.clone(), self.attached_keys(*lease))).collect()
    }

    /// Returns the keys that are attached to the lease, in order (`LSE-7`).
    fn attached_keys(&self, lease: LeaseId) -> Vec<Bytes> {
        let all = KeyRange::all();
        let attached = self.live(&all, self.revision).filter(|kv| kv.lease == lease);
        attached.map(|kv| kv.key.clone()).collect()
    }

    // ---- changes

    fn record_change(&mut self, revision: Revision, key: Bytes, kv: Option<Kv>) {
        let last = self.changes.last().filter(|last| last.at.0 == revision);
        let number = last.map_or(0, |last| last.at.1.saturating_add(1));
        self.add(Change { at: (revision, number), key, kv });
    }

    /// Appends a change, which must be newer than all recorded changes.
    pub fn add(&mut self, change: Change) {
        self.revision = change.at.0;
        self.keys.entry(change.key.clone()).or_default().push(self.changes.len());
        self.changes.push(change);
    }

    /// Replaces the changes of revision `at` with `changes`, and returns the old changes. `at` must
    /// be the newest or the next revision.
    pub fn replace_revision(&mut self, at: Revision, changes: Vec<Change>) -> Vec<Change> {
        let replaced =
            self.changes.split_off(self.changes.partition_point(|change| change.at.0 < at));
        for change in &replaced {
            if let Some(indexes) = self.keys.get_mut(&change.key) {
                indexes.pop();
            }
        }
        for change in changes {
            self.add(change);
        }
        replaced
    }

    /// Returns the changes in the range `revisions`, in order.
    pub fn between(&self, revisions: RangeInclusive<Revision>) -> &[Change] {
        let begin = self.changes.partition_point(|change| change.at.0 < *revisions.start());
        let end = self.changes.partition_point(|change| change.at.0 <= *revisions.end());
        self.changes.get(begin..end).unwrap_or_default()
    }

    /// Returns the last change of a key at or before a revision.
    pub fn last(&self, key: &[u8], revision: Revision) -> Option<&Change> {
        self.last_change_among(self.keys.get(key)?, revision)
    }

    fn last_change_among(&self, indexes: &[usize], revision: Revision) -> Option<&Change> {
        let mut changes = indexes.iter().rev().filter_map(|index| self.changes.get(*index));
        changes.find(|change| change.at.0 <= revision)
    }

    /// Returns the changes of a key at exactly this revision. Only a key of a queue has several.
    pub fn find(&self, key: &[u8], revision: Revision) -> impl Iterator<Item = &Change> {
        self.between(revision..=revision).iter().filter(move |change| change.key == key)
    }

    /// Returns a key as it was at revision `at`, even if `at` is compacted (`DM-10`).
    pub fn get(&self, key: &[u8], at: Revision) -> Option<&Kv> {
        self.last(key, at)?.kv.as_ref()
    }

    /// Returns the keys of a range that existed at a revision, in order (`KV-1`).
    pub fn live(&self, range: &KeyRange, at: Revision) -> impl Iterator<Item = &Kv> {
        let from = (Bound::Included(range.start()), Bound::Unbounded);
        let keys = self.keys.range::<[u8], _>(from).take_while(|(key, _)| range.contains(key));
        keys.filter_map(move |(_, indexes)| self.last_change_among(indexes, at)?.kv.as_ref())
    }

    /// Returns all changes of a key, in order.
    pub fn changes_of(&self, key: &[u8]) -> impl Iterator<Item = &Change> {
        let indexes = self.keys.get(key).into_iter().flatten();
        indexes.filter_map(|index| self.changes.get(*index))
    }

    /// Returns every generation of the keys with this prefix: the change that created the key, and
    /// the revision of its deletion.
    pub fn generations(&self, prefix: Bytes) -> impl Iterator<Item = (&Change, Option<Revision>)> {
        let from = self.keys.range(prefix.clone()..);
        let keys = from.take_while(move |(key, _)| key.starts_with(&prefix));
        keys.flat_map(|(key, _)| {
            let mut generations: Vec<(&Change, Option<Revision>)> = Vec::new();
            for change in self.changes_of(key) {
                match generations.last_mut().filter(|(_, deleted)| deleted.is_none()) {
                    Some((_, deleted)) if change.kv.is_none() => *deleted = Some(change.at.0),
                    None if change.kv.is_some() => generations.push((change, None)),
                    _ => {}
                }
            }
            generations
        })
    }

    /// Returns the changes that the store contains after garbage collection, in order.
    ///
    /// These are all changes after the compacted revision, and each key's last change up to that
    /// revision. A deletion before the compacted revision is not kept (`CMP-4`, `CMP-5`).
    pub fn retained_changes(&self) -> Vec<Change> {
        let is_kept = |change: &&Change| {
            let Some(compacted) = self.compacted.filter(|at| change.at.0 <= *at) else {
                return true;
            };
            let last = self.last(&change.key, compacted);
            last.is_some_and(|last| last.at == change.at)
                && (change.kv.is_some() || change.at.0 == compacted)
        };
        self.changes.iter().filter(is_kept).cloned().collect()
    }
}

/// Returns whether a revision is within inclusive bounds. A bound of 0 has no effect (`KV-8`).
fn is_within(revision: Revision, bounds: RevisionBounds) -> bool {
    let min = bounds.min.get();
    let max = bounds.max.get();
    (min == 0 || revision.get() >= min) && (max == 0 || revision.get() <= max)
}
