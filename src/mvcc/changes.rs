//! Queries for the changes of a key range, in order. Watchers use them to read events.
//!
//! A query runs on any thread, concurrently with the writer. For a single key, it reads the
//! versions in the index, and its cost depends on how often that key has changed. For a range, it
//! reads the history in chunks and skips the changes of other keys. If it has skipped most records,
//! and many more follow, it continues in the index, unless the range has too many keys
//! (`changes/merge.rs`). Both ways return the same records in the same order.
//!
//! If garbage collection has freed some of the requested changes, a query fails (`pins.rs`).

mod merge;
#[cfg(test)]
mod tests;

use std::fmt;

use self::merge::VersionMerge;
use super::history::HistoryChunk;
use super::index::KeyIndex;
use super::record::{Position, Record};
use super::{KeyValue, KeyValues, MvccReader};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::ids::Revision;
use crate::mvcc::{KeyRange, ReservedKeys};

/// The number of records to fetch from the history at a time.
const CHUNK_RECORDS: usize = 256;

/// A query of a range first considers the index after `max_records` divided by this number, and
/// again whenever the number of scanned records has doubled.
const FIRST_CHOICE_DIVISOR: usize = 16;

/// A cautious estimate of the cost of merging a record, counted in skipped records of the history.
const MERGE_COST: usize = 8;

/// The kind of change that an [`Event`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change of one key.
///
/// It is cheap to clone, because it refers to the store's memory.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// use quorate::EventKind;
///
/// let mut watcher = store.watch("color").prev_values().start()?;
/// let written = store.put("color", "green").wait()?.header.revision;
/// let batch = watcher.next().wait().unwrap()?;
/// let put = &batch.events()[0];
/// assert!(put.is_create());
/// assert_eq!(put.key(), b"color");
/// assert_eq!(put.kv().value(), b"green");
/// assert_eq!(put.revision(), written);
///
/// store.delete("color").wait()?;
/// let batch = watcher.next().wait().unwrap()?;
/// let delete = &batch.events()[0];
/// assert_eq!(delete.kind(), EventKind::Delete);
/// assert_eq!(delete.prev(), Some(put.kv()));
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Event {
    kv: KeyValue,
    prev: Option<KeyValue>,
}

impl Event {
    /// Returns whether the key was put or deleted.
    pub fn kind(&self) -> EventKind {
        if self.kv.version() == 0 { EventKind::Delete } else { EventKind::Put }
    }

    /// Returns whether the change created the key: a put on a key that did not exist.
    pub fn is_create(&self) -> bool {
        self.kv.version() == 1
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        self.kv.key()
    }

    /// Returns the key with its new value.
    ///
    /// For a deletion, only [`key`](KeyValue::key) and [`mod_revision`](KeyValue::mod_revision) are
    /// set. Everything else is empty or 0.
    pub fn kv(&self) -> &KeyValue {
        &self.kv
    }

    /// Returns the key as it was before the transaction, if the watcher requested previous values.
    ///
    /// Returns `None` if the key did not exist then, or if that version is compacted.
    pub fn prev(&self) -> Option<&KeyValue> {
        self.prev.as_ref()
    }

    /// Returns the revision of the transaction that made the change.
    pub fn revision(&self) -> Revision {
        self.kv.mod_revision()
    }

    /// Returns the position of the change in the history.
    pub(crate) fn position(&self) -> Position {
        self.kv.position()
    }

    /// Hides `prefix` at the start of the key. The key must start with `prefix`.
    pub(crate) fn without_prefix(self, prefix: &[u8]) -> Self {
        let hide = |kv: KeyValue| kv.without_prefix(prefix);
        Self { kv: hide(self.kv), prev: self.prev.map(hide) }
    }

    /// Returns the total size of the visible keys and values, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |kv: &KeyValue| kv.key().len() + kv.value_len();
        bytes(&self.kv) + self.prev.as_ref().map_or(0, bytes)
    }
}

impl KeyValues for Event {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        visit(&mut self.kv);
        self.prev.for_each_kv(visit);
    }
}

impl Encode for Event {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.kv.encode_to(out);
        self.prev.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let kv = KeyValue::decode_from(reader, what)?;
        let prev = Option::<KeyValue>::decode_from(reader, what)?;
        let is_valid =
            prev.as_ref().is_none_or(|prev| prev.key() == kv.key() && prev.version() > 0);
        if is_valid { Ok(Self { kv, prev }) } else { Err(Malformed { what }) }
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Event {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;

        let mut fields = serializer.serialize_struct("Event", 3)?;
        fields.serialize_field("kind", &self.kind())?;
        fields.serialize_field("kv", &self.kv())?;
        fields.serialize_field("prev", &self.prev())?;
        fields.end()
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kv)?;
        if let Some(prev) = &self.prev {
            write!(f, " was {prev:?}")?;
        }
        Ok(())
    }
}

/// The kinds of changes that a query leaves out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub no_puts: bool,
    pub no_deletes: bool,
    /// Whether the query asks to skip reserved keys. [`Self::reserved_keys`] has the decision.
    pub no_reserved: bool,
}

impl_encode!(struct EventFilter { no_puts, no_deletes, no_reserved });

impl EventFilter {
    /// Returns whether a watcher of `range` has reserved keys in its events and its listings.
    pub fn reserved_keys(self, range: &KeyRange) -> ReservedKeys {
        ReservedKeys::of_request(range, self.no_reserved)
    }

    fn matches(self, record: &Record) -> bool {
        if record.is_tombstone() { !self.no_deletes } else { !self.no_puts }
    }
}

/// A request for the changes of a key range.
#[derive(Clone, Copy, Debug)]
pub struct ChangesQuery<'a> {
    pub range: &'a KeyRange,
    /// The position at which the query starts.
    pub from: Position,
    pub filter: EventFilter,
    /// Whether to include the key as it was before each change.
    pub include_prev: bool,
    /// The maximum number of records to examine.
    pub max_records: usize,
    /// The query ends as soon as its events have at least this total size in bytes.
    pub max_bytes: usize,
}

/// The result of a [`ChangesQuery`].
#[derive(Debug)]
pub struct ChangesPage {
    /// Ascending by position.
    pub events: Vec<Event>,
    /// The position at which the next query should start. All requested changes before it are in
    /// `events`. If the query has reached the published revision, this is the start of the
    /// following revision.
    pub next: Position,
}

impl MvccReader {
    /// Returns the changes that `query` requests, starting at `query.from`.
    ///
    /// # Errors
    ///
    /// Fails with the compacted revision if some of the changes are no longer available.
    pub fn changes(&self, query: &ChangesQuery<'_>) -> Result<ChangesPage, Revision> {
        let mut collector = ChangeCollector::new(query, &self.index);
        let next = match query.range.single() {
            Some(key) => self.collect_key_changes(key, &mut collector)?,
            None => self.collect_range_changes(&mut collector)?,
        };
        Ok(ChangesPage { events: collector.events, next: next.max(query.from) })
    }

    /// Calls `visit` for up to `max_records` published records, starting at `from`.
    ///
    /// Reads a few records at a time. Returns the position to continue at. If the call has reached
    /// the published revision, that position is the start of the following revision.
    ///
    /// # Errors
    ///
    /// Fails with the newest revision if some of the records are no longer available.
    pub fn replay(
        &self,
        mut from: Position,
        mut max_records: usize,
        mut visit: impl FnMut(&Record),
    ) -> Result<Position, Revision> {
        while max_records > 0 {
            let step = max_records.min(CHUNK_RECORDS);
            let (chunk, published) = self.history_chunk(from, step).map_err(|_| self.revision())?;
            let Some(last) = chunk.records().next_back() else {
                return Ok(from.max((published.next(), 0)));
            };
            chunk.records().for_each(&mut visit);
            from = last.next_position();
            max_records -= chunk.records().count();
        }
        Ok(from)
    }

    /// Collects the changes of `key`, up to the query's limits. Returns the position to resume at.
    fn collect_key_changes(
        &self,
        key: &[u8],
        collector: &mut ChangeCollector<'_>,
    ) -> Result<Position, Revision> {
        let ChangesQuery { mut from, mut max_records, .. } = *collector.query;
        let published = self.revision();
        while max_records > 0 {
            let step = max_records.min(CHUNK_RECORDS);
            let versions = self.index.versions(key, from, published, step);
            if !self.is_available(from.0) {
                return Err(self.oldest_available());
            }
            if let Some(next) = collector.collect(&versions) {
                return Ok(next);
            }
            let Some(last) = versions.last().filter(|_| versions.len() == step) else {
                return Ok((published.next(), 0));
            };
            from = last.next_position();
            max_records -= step;
        }
        Ok(from)
    }

    /// Collects a range's changes, up to the query's limits. Returns the position to resume at.
    fn collect_range_changes(
        &self,
        collector: &mut ChangeCollector<'_>,
    ) -> Result<Position, Revision> {
        let ChangesQuery { mut from, max_records, .. } = *collector.query;
        let mut scanned = 0;
        let mut next_choice = max_records.div_ceil(FIRST_CHOICE_DIVISOR);
        loop {
            let step = (next_choice - scanned).min(CHUNK_RECORDS);
            let (chunk, published) = self.history_chunk(from, step)?;
            let Some(last) = chunk.records().next_back() else { return Ok((published.next(), 0)) };
            let records = chunk.records();
            #[cfg(test)]
            let records = records.inspect(|_| self.index.count_examined(1));
            if let Some(next) = collector.collect(records) {
                return Ok(next);
            }
            from = last.next_position();
            scanned += chunk.records().count();
            if scanned == max_records {
                return Ok(from);
            }
            if scanned == next_choice {
                if let Some(merge) = self.merge_if_cheaper(collector, from, scanned) {
                    return collector.collect_merged(merge, from, max_records - scanned);
                }
                next_choice = max_records.min(scanned * 2);
            }
        }
    }

    /// Begins a merge at `from`, if that promises less work than the rest of the history.
    ///
    /// The query has `scanned` records so far. The merge may visit half as many keys, so even a
    /// query that ends with its next event wastes only a share of the work that it has done.
    fn merge_if_cheaper(
        &self,
        collector: &ChangeCollector<'_>,
        from: Position,
        scanned: usize,
    ) -> Option<VersionMerge<'_>> {
        if collector.in_range * MERGE_COST > scanned {
            return None;
        }
        let unread = from..(self.revision().next(), 0);
        if !self.index.history.read().has_at_least(&unread, scanned * 2) {
            return None;
        }
        VersionMerge::begin(self, collector.query.range, from, scanned / 2)
    }

    /// Returns the work of the queries of ranges since the last call: records, keys and leaves.
    #[cfg(test)]
    pub(crate) fn take_examined(&self) -> usize {
        self.index.take_examined()
    }

    /// Checks that all changes at or after revision `from` are still available.
    ///
    /// This is for callers that use a cached result instead of a new query.
    ///
    /// # Errors
    ///
    /// Fails with the compacted revision if some of the changes are no longer available.
    pub fn check_available(&self, from: Revision) -> Result<(), Revision> {
        if self.is_available(from) { Ok(()) } else { Err(self.oldest_available()) }
    }

    /// Returns up to `max` published records starting at `from`, and the published revision.
    ///
    /// Fails with the compacted revision if some of the records are no longer available.
    fn history_chunk(
        &self,
        from: Position,
        max: usize,
    ) -> Result<(HistoryChunk, Revision), Revision> {
        let history = self.index.history.read();
        if self.is_available(from.0) {
            let published = self.revision();
            return Ok((history.chunk(from, published, max), published));
        }
        Err(self.oldest_available())
    }

    /// Returns whether all changes at or after revision `from` are still available.
    ///
    /// Garbage collection marks revisions as unavailable (`pins.rs`) before it frees their records.
    /// So call this after reading the records, or while holding the history's lock.
    fn is_available(&self, from: Revision) -> bool {
        self.index.pins.is_available(from)
    }

    /// Returns the compacted revision to report when changes are no longer available.
    fn oldest_available(&self) -> Revision {
        // While a snapshot replaces the store's content, either of these two revisions may still
        // belong to the old content, so report the greater.
        self.compacted().unwrap_or_default().max(self.index.pins.collected())
    }
}

/// Collects the events of a query.
struct ChangeCollector<'a> {
    query: &'a ChangesQuery<'a>,
    reserved: ReservedKeys,
    index: &'a KeyIndex,
    events: Vec<Event>,
    bytes: usize,
    /// The number of examined records in the range, including those that the filter omits.
    in_range: usize,
}

impl<'a> ChangeCollector<'a> {
    fn new(query: &'a ChangesQuery<'a>, index: &'a KeyIndex) -> Self {
        let reserved = query.filter.reserved_keys(query.range);
        Self { query, reserved, index, events: Vec::new(), bytes: 0, in_range: 0 }
    }

    /// Collects up to `max_records` of a merge that begins at `from`. Returns where to continue.
    fn collect_merged(
        &mut self,
        mut merge: VersionMerge<'_>,
        mut from: Position,
        max_records: usize,
    ) -> Result<Position, Revision> {
        for _ in 0..max_records {
            let Some(record) = merge.pop()? else { return Ok(merge.end()) };
            if let Some(next) = self.collect([&record]) {
                return Ok(next);
            }
            from = record.next_position();
        }
        Ok(from)
    }

    /// Adds an event for each of the records that the query requests.
    ///
    /// Returns the position to continue at if the size limit was reached, otherwise `None`.
    fn collect<'r>(&mut self, records: impl IntoIterator<Item = &'r Record>) -> Option<Position> {
        for record in records {
            let ChangesQuery { range, filter, .. } = self.query;
            let key = record.key();
            if !range.contains(key) {
                continue;
            }
            self.in_range += 1;
            if filter.matches(record) && !self.reserved.skips(key) {
                let event = self.build_event(record);
                self.bytes += event.bytes();
                self.events.push(event);
                if self.bytes >= self.query.max_bytes {
                    return Some(record.next_position());
                }
            }
        }
        None
    }

    fn build_event(&self, record: &Record) -> Event {
        let needs_prev = self.query.include_prev && record.version() != 1;
        let prev = if needs_prev { self.prev_version(record) } else { None };
        Event { kv: KeyValue::new(record.clone()), prev }
    }

    /// Returns the version that the key had before `record`'s transaction, if still available.
    fn prev_version(&self, record: &Record) -> Option<KeyValue> {
        let before = Revision::new(record.main().get() - 1);
        let prev = self.index.get(record.key(), before)?;
        // Check availability after the read, because GC marks a revision as unavailable before it
        // frees the revision's records.
        self.index.pins.is_available(before).then(|| KeyValue::new(prev))
    }
}
