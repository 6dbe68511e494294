//! Rebuilding a store from its records, after a restart or from another member's state snapshot.
//!
//! The records arrive in the order of their revisions. They are sorted by key, and the index is
//! then built from its first key to its last one.

use std::iter::Peekable;

use super::history::MvccHistory;
use super::index::KeyIndex;
use super::index::leaf::RestoredKey;
use super::index::tree::KeyTree;
use super::record::{Position, Record};
use super::sizes::RecordSizes;
use super::sort::KeySorter;
use super::{GcProgress, INITIAL_REVISION, Mvcc};
use crate::base::ids::{COUNTER_LIMIT, Revision};
use crate::error::{Error, Result};

impl Mvcc {
    /// Rebuilds a store from its records, in ascending order of position, and publishes it.
    ///
    /// All records are checked. After the compacted revision, every record must be consistent with
    /// the ones before it. At or before the compacted revision, each key has at most one record,
    /// and a tombstone is allowed only exactly at that revision.
    ///
    /// # Errors
    ///
    /// Fails with a corruption error if no store can have written these records.
    pub fn restore(
        compacted: Option<Revision>,
        revision: Revision,
        records: impl Iterator<Item = Result<Record>>,
    ) -> Result<Self> {
        Self::restore_with_garbage(compacted, compacted, revision, records)
    }

    /// Like [`restore`](Self::restore), but `records` can include garbage after `collected`.
    ///
    /// Between `collected` and `compacted`, GC may have freed any number of a key's oldest
    /// versions.
    pub fn restore_with_garbage(
        collected: Option<Revision>,
        compacted: Option<Revision>,
        revision: Revision,
        records: impl Iterator<Item = Result<Record>>,
    ) -> Result<Self> {
        Self::check_revisions(collected, compacted, revision)?;

        let mut sorter = KeySorter::default();
        let sizes = RecordSizes::default();
        let mut has_stubs = false;
        let mut first_evictable = None;
        let history = restore_history(revision, records, |record| {
            has_stubs |= record.is_stub();
            if first_evictable.is_none() && record.evictable_bytes() > 0 {
                first_evictable = Some(record.position());
            }
            sizes.add(record);
            sorter.push(record.clone());
        })?;

        let mut keys = KeyReader {
            records: sorter.into_sorted().peekable(),
            collected,
            compacted,
            sizes: &sizes,
            superseded: Vec::new(),
            live_keys: 0,
            live_hash: 0,
            error: None,
        };
        let tree = KeyTree::from_sorted(&mut keys);
        let KeyReader { mut superseded, live_keys, live_hash, error, .. } = keys;
        if let Some(error) = error {
            return Err(error);
        }

        let gc = GcProgress::complete(collected);
        let index = KeyIndex::restored(tree, history, sizes);
        let mut mvcc =
            Self { index: index.into(), revision, live_keys, live_hash, gc, ..Self::new() };
        superseded.sort_unstable();
        for (at, bytes) in superseded {
            mvcc.superseded.add(at, bytes);
        }
        if let Some(compacted) = compacted.filter(|_| collected != compacted) {
            mvcc.index.sizes.set_history(mvcc.superseded.after(compacted));
        }
        if has_stubs {
            mvcc.index.expect_stubs();
        }
        mvcc.eviction.next = first_evictable.unwrap_or((revision.next(), 0));
        mvcc.index.set_compacted(compacted);
        mvcc.index.pins.set_gc_bound(compacted);
        mvcc.publish();
        Ok(mvcc)
    }

    /// Fails with a corruption error if no store can have these revisions.
    pub fn check_revisions(
        collected: Option<Revision>,
        compacted: Option<Revision>,
        revision: Revision,
    ) -> Result<()> {
        let valid = INITIAL_REVISION..Revision::new(COUNTER_LIMIT);
        if valid.contains(&revision) && compacted <= Some(revision) && collected <= compacted {
            return Ok(());
        }
        let show = |at: Option<Revision>| at.map_or("none".to_owned(), |at| at.to_string());
        Err(Error::corrupt(format!(
            "invalid store revisions: current {revision}, compacted {}, collected {}",
            show(compacted),
            show(collected)
        )))
    }
}

/// Collects the records, and checks their positions. Calls `visit` with each of them.
fn restore_history(
    revision: Revision,
    records: impl Iterator<Item = Result<Record>>,
    mut visit: impl FnMut(&Record),
) -> Result<MvccHistory> {
    let mut history = MvccHistory::default();
    let mut last: Option<Position> = None;
    for record in records {
        let record = record?;
        let position = record.position();
        if last.is_some_and(|last| position <= last) || position.0 > revision {
            let (main, sub) = position;
            let message =
                format!("record ({main},{sub}) is out of order or after revision {revision}");
            return Err(Error::corrupt(message));
        }
        if position.1 == u32::MAX || record.version() >= COUNTER_LIMIT {
            let (main, sub) = position;
            let message = format!("record ({main},{sub}) has a counter that no store reaches");
            return Err(Error::corrupt(message));
        }
        last = Some(position);
        visit(&record);
        history.push(record);
    }
    Ok(history)
}

/// Groups sorted records by key, and computes the totals of the store.
///
/// At the first inconsistent record, the iterator sets `error` and ends.
struct KeyReader<'a, I: Iterator<Item = Record>> {
    /// Ascending by key, then by position.
    records: Peekable<I>,
    collected: Option<Revision>,
    compacted: Option<Revision>,
    sizes: &'a RecordSizes,
    /// The sizes of the records that were overwritten or deleted, each with the revision at which
    /// that happened.
    superseded: Vec<(Revision, usize)>,
    live_keys: usize,
    live_hash: u64,
    error: Option<Error>,
}

impl<I: Iterator<Item = Record>> Iterator for KeyReader<'_, I> {
    type Item = RestoredKey;

    fn next(&mut self) -> Option<RestoredKey> {
        let first = self.records.next()?;
        self.add_record(None, &first)?;
        let mut key = RestoredKey::new(first);
        while let Some(record) = self.records.next_if(|record| record.key() == key.newest().key()) {
            self.add_record(Some(key.newest()), &record)?;
            key.push(record);
        }
        if !key.newest().is_tombstone() {
            self.live_keys += 1;
            self.live_hash = self.live_hash.wrapping_add(key.newest().digest());
        }
        Some(key)
    }
}

impl<I: Iterator<Item = Record>> KeyReader<'_, I> {
    /// Checks and counts a record. `previous` is the same key's preceding record.
    ///
    /// Returns `None` and sets `error` if the record contradicts the previous one.
    fn add_record(&mut self, previous: Option<&Record>, record: &Record) -> Option<()> {
        let live = previous.filter(|previous| !previous.is_tombstone());
        let is_consistent = match live {
            // GC is complete up to `collected`, so a key has at most one record at or before that
            // revision. That record can be a tombstone only if its revision equals `collected`.
            _ if Some(record.main()) <= self.collected => {
                previous.is_none()
                    && (!record.is_tombstone() || Some(record.main()) == self.collected)
            }
            // A key's first record can be any version if it is at or before `compacted`, because GC
            // may have freed the earlier versions.
            None if previous.is_none() && Some(record.main()) <= self.compacted => true,
            // A put on a live key keeps the create revision and increments the version.
            Some(live) if !record.is_tombstone() => {
                record.create_revision() == live.create_revision()
                    && live.version().checked_add(1) == Some(record.version())
            }
            // A live key can be deleted.
            Some(_) => true,
            // A key that is not live can only be created.
            None => record.version() == 1 && record.create_revision() == record.main(),
        };
        if !is_consistent {
            let (main, sub) = record.position();
            let key = record.key().escape_ascii();
            let message = format!("record ({main},{sub}) of \"{key}\" contradicts earlier records");
            self.error = Some(Error::corrupt(message));
            return None;
        }

        if let Some(live) = live {
            self.sizes.supersede(live);
        }
        let tombstone = Some(record).filter(|record| record.is_tombstone());
        let superseded = live.into_iter().chain(tombstone);
        self.superseded.extend(superseded.map(|version| (record.main(), version.size())));
        Some(())
    }
}
