//! Reading wait queues in the state of this member.

use bytes::Bytes;

use super::is_wait_queue_entry;
use crate::api::Store;
use crate::api::scope::Scope;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::Revision;
use crate::mvcc::{KeyRange, KeyValue, MvccReader, Order, Query, RevisionBounds, SortBy};

/// The factor by which the page size grows while a read finds no entry. The first page has
/// one key, which is enough if the directory contains only entries.
const PAGE_GROWTH: usize = 16;

/// The maximum number of keys in the directory of a queue, because a read sorts them in one step.
const MAX_KEYS: u64 = 65_536;

/// The wait queues in the state of this member, as one entry sees them.
///
/// The methods take the directory of a wait queue, and ignore keys that are not entries.
pub(in crate::coordination) struct WaitQueueView<'a> {
    scope: &'a Scope,
    reader: &'a MvccReader,
    /// The create revision of the entry.
    position: Revision,
}

/// See [`WaitQueue::inspect`](super::WaitQueue::inspect).
pub(super) fn inspect<T>(
    store: &Store,
    position: Revision,
    query: impl FnOnce(&WaitQueueView<'_>) -> Result<T>,
) -> Result<(Revision, T)> {
    let reader = store.node().reader()?;
    // Read the revision before the query, which then sees this revision or a newer one. So a watch
    // that starts after this revision misses no change.
    let revision = reader.revision();
    Ok((revision, query(&WaitQueueView { scope: store.scope(), reader, position })?))
}

impl WaitQueueView<'_> {
    /// Returns the key of the newest entry in these directories that is older than this one.
    ///
    /// The result is empty if there is none.
    pub(in crate::coordination) fn predecessor(
        &self,
        directories: &[Bytes],
    ) -> Result<Vec<KeyRange>> {
        let mut newest: Option<KeyValue> = None;
        for directory in directories {
            let found = self.find(directory, older_than(self.position), Order::Descending)?;
            let revision = newest.as_ref().map(KeyValue::create_revision);
            newest = found.filter(|kv| Some(kv.create_revision()) > revision).or(newest);
        }
        Ok(newest.iter().map(key_range).collect())
    }

    /// Returns the oldest entry, whatever the position of this one is.
    pub(in crate::coordination) fn first(&self, directory: &Bytes) -> Result<Option<KeyValue>> {
        self.find(directory, RevisionBounds::default(), Order::Ascending)
    }

    /// Returns the entries that are older than this one, oldest first.
    pub(in crate::coordination) fn older(&self, directory: &Bytes) -> Result<Vec<KeyValue>> {
        self.entries(directory, &self.query(directory, older_than(self.position))?)
    }

    /// Returns the entries that were in the queue just before `create_revision`.
    ///
    /// If that revision is compacted, the result contains only those that still exist.
    pub(in crate::coordination) fn entries_before(
        &self,
        directory: &Bytes,
        create_revision: Revision,
    ) -> Result<Vec<KeyValue>> {
        let mut query = self.query(directory, older_than(create_revision))?;
        query.at = Some(create_revision);
        match self.entries(directory, &query) {
            Err(error) if error.is_compacted() => {
                query.at = None;
                self.entries(directory, &query)
            }
            result => result,
        }
    }

    /// Returns the entries that are newer than this one, oldest first.
    pub(in crate::coordination) fn newer(&self, directory: &Bytes) -> Result<Vec<KeyValue>> {
        let bounds = RevisionBounds { min: self.position.next(), max: Revision::default() };
        self.entries(directory, &self.query(directory, bounds)?)
    }

    fn find(
        &self,
        directory: &Bytes,
        bounds: RevisionBounds,
        order: Order,
    ) -> Result<Option<KeyValue>> {
        let mut query = self.query(directory, bounds)?;
        (query.order, query.limit) = (order, 1);
        loop {
            let page = self.reader.query(&query)?;
            let kvs = self.scope.strip_kvs(page.kvs);
            let found = kvs.into_iter().find(|kv| is_wait_queue_entry(directory, kv));
            if found.is_some() || !page.more {
                return Ok(found);
            }
            query.limit *= PAGE_GROWTH;
        }
    }

    fn entries(&self, directory: &Bytes, query: &Query) -> Result<Vec<KeyValue>> {
        let mut kvs = self.scope.strip_kvs(self.reader.query(query)?.kvs);
        kvs.retain(|kv| is_wait_queue_entry(directory, kv));
        Ok(kvs)
    }

    fn query(&self, directory: &Bytes, bounds: RevisionBounds) -> Result<Query> {
        let mut query = Query::new(self.scope.full_range(KeyRange::prefix(directory.clone()))?);
        let count = self.reader.query(&Query { count_only: true, ..query.clone() })?.count;
        if count > MAX_KEYS {
            let name = directory.escape_ascii();
            let text = format!(
                "too many keys below \"{name}\": {count} (limit {MAX_KEYS}): give the lock or \
                 election a name that is not a prefix of other keys"
            );
            return Err(Error::new(ErrorKind::TooLarge, text));
        }
        (query.create_revision, query.sort) = (bounds, SortBy::CreateRevision);
        Ok(query)
    }
}

fn older_than(create_revision: Revision) -> RevisionBounds {
    let max = Revision::new(create_revision.get().saturating_sub(1));
    RevisionBounds { min: Revision::default(), max }
}

/// Returns the range that contains only the key of `kv`.
pub(in crate::coordination) fn key_range(kv: &KeyValue) -> KeyRange {
    KeyRange::key(Bytes::copy_from_slice(kv.key()))
}
