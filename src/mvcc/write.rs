//! Write transactions.

use super::index::{KeyUpdate, WalkRange};
use super::record::{Position, Record, RecordFields};
use super::scan::ReadPoint;
use super::{DeferredRange, KeyValue, MAX_REVISION, Mvcc, MvccView, Query, RevisionPin};
use crate::base::ids::{LeaseId, Revision};
use crate::error::Result;
use crate::mvcc::KeyRange;

/// A write transaction: any number of changes that share one main revision.
///
/// It cannot be rolled back, so the caller must check all conditions before the first change.
/// Readers see the changes after [`Mvcc::publish`]. Dropping the transaction also finishes it.
///
/// A transaction with very many changes can be [suspended](Self::suspend), so that the thread can
/// do other work before it continues. Until the transaction ends, readers see none of its changes.
pub struct WriteTxn<'a> {
    mvcc: &'a mut Mvcc,
    /// The main revision of all changes in this transaction.
    main: Revision,
    /// The sub-revision of the next change. Sub-revisions count from 0.
    sub: u32,
    /// The number of live keys before the transaction, and their hash.
    live_keys_before: usize,
    live_hash_before: u64,
}

/// The saved state of a suspended `WriteTxn`, from which `Mvcc::begin` continues it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuspendedTxn {
    main: Revision,
    sub: u32,
    pub(super) live_keys_before: usize,
    pub(super) live_hash_before: u64,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn new(mvcc: &'a mut Mvcc) -> Self {
        if let Some(suspended) = mvcc.suspended.take() {
            let SuspendedTxn { main, sub, live_keys_before, live_hash_before } = suspended;
            mvcc.revision = main;
            return Self { mvcc, main, sub, live_keys_before, live_hash_before };
        }
        let main = mvcc.revision.next();
        let live_keys_before = mvcc.live_keys;
        let live_hash_before = mvcc.live_hash;
        assert!(main <= MAX_REVISION, "a revision fits into the 63 bits of a record");
        Self { mvcc, main, sub: 0, live_keys_before, live_hash_before }
    }

    /// Puts a key and returns its previous version. Creates a version even if the value is the
    /// same.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: LeaseId) -> Option<KeyValue> {
        let position = (self.main, self.sub);
        let pages = &mut self.mvcc.pages;
        let KeyUpdate { record, before } = self.mvcc.index.update(key, |before| {
            // A put on a live key adds a version. Any other put creates the key, at version 1.
            let (create, version) = match before {
                Some(before) => (before.create_revision(), before.version() + 1),
                None => (position.0, 1),
            };
            Record::build(pages, &RecordFields { key, value, position, create, version, lease })
        });
        self.mvcc.supersede(self.main, before.as_ref());
        self.push_change(record);
        if before.is_none() {
            self.mvcc.live_keys += 1;
        }
        before.map(KeyValue::new)
    }

    /// Deletes the live keys of `range` in key order and returns their previous versions.
    ///
    /// If there are none, the revision stays the same.
    pub fn delete(&mut self, range: &KeyRange) -> Vec<KeyValue> {
        self.delete_first(range, usize::MAX)
    }

    /// Deletes the first `max` live keys of `range`, like [`delete`](Self::delete).
    pub fn delete_first(&mut self, range: &KeyRange, max: usize) -> Vec<KeyValue> {
        if let Some(key) = range.single() {
            return Vec::from_iter(self.delete_key_if(key, |_| max > 0));
        }
        let live = self.mvcc.index.live_records(&WalkRange::new(range), self.main, max);
        let live = live.expect("only the writer replaces the tree");
        let delete = |found: Record| self.delete_key_if(found.key(), |_| true).expect("it is live");
        live.into_iter().map(delete).collect()
    }

    /// Deletes a key and returns its previous version, if it is live and `accepts` returns true.
    pub fn delete_key_if(
        &mut self,
        key: &[u8],
        accepts: impl FnOnce(&KeyValue) -> bool,
    ) -> Option<KeyValue> {
        let position = (self.main, self.sub);
        let pages = &mut self.mvcc.pages;
        let (before, tombstone) = self.mvcc.index.delete(key, |before| {
            accepts(before).then(|| Record::tombstone(pages, key, position))
        })?;
        self.mvcc.supersede(self.main, [before.record(), &tombstone]);
        self.push_change(tombstone);
        self.mvcc.live_keys = self.mvcc.live_keys.checked_sub(1).expect("the key was counted");
        Some(before)
    }

    /// Returns the newest revision that is visible inside the transaction.
    ///
    /// The first change of the transaction raises it by one.
    pub fn revision(&self) -> Revision {
        self.mvcc.revision
    }

    /// Returns the position that the next change of this transaction will have.
    pub fn next_position(&self) -> Position {
        (self.main, self.sub)
    }

    /// Returns a view of the state that includes the changes of this transaction.
    pub fn view(&self) -> MvccView<'_> {
        self.mvcc.view()
    }

    /// Prepares `query` so that another thread can run it later and still see the current state.
    ///
    /// Fails if the query requests a revision that cannot be read.
    pub fn defer(&self, query: Query) -> Result<DeferredRange> {
        let at = match self.view().resolve_revision(query.at)? {
            // The read sees only the changes that this transaction has made so far.
            at if at == self.main => {
                ReadPoint { revision: Revision::new(at.get() - 1), changes: self.sub }
            }
            at => at.into(),
        };
        let index = &self.mvcc.index;
        let pin = RevisionPin::new(index, Some(at.revision.min(index.published())))?;
        Ok(DeferredRange { query, at, pin })
    }

    /// Ends the transaction and returns its revision.
    ///
    /// If the transaction changed nothing, returns the previous revision.
    pub fn finish(self) -> Revision {
        self.mvcc.revision
    }

    /// Stops the transaction for now. The next call of [`Mvcc::begin`] continues it.
    pub fn suspend(self) {
        let Self { mvcc, main, sub, live_keys_before, live_hash_before } = self;
        if sub > 0 {
            mvcc.revision = Revision::new(main.get() - 1);
            mvcc.suspended = Some(SuspendedTxn { main, sub, live_keys_before, live_hash_before });
        }
    }

    fn push_change(&mut self, record: Record) {
        self.mvcc.push(record);
        self.mvcc.revision = self.main;
        self.sub = self.sub.checked_add(1).expect("four billion changes do not fit into memory");
    }
}
