//! A reference model of the store, and random operations that run on the store and on the model.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use crate::base::ids::{LeaseId, Revision};
use crate::error::{ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::mvcc::record::{RecordFields, RecordPages};
use crate::mvcc::{
    GcLimits, KeyValue, LongRead, Mvcc, MvccReader, Order, PinnedHistory, Query, RangePage, Record,
    RevisionBounds, RevisionPin, SortBy,
};

/// Returns the key with this number.
///
/// The keys are difficult for the index: some have long common prefixes, some are short, some
/// differ only in trailing zero bytes, and some only after the eight bytes that a leaf compares as
/// a number. Some are reserved: one run that fills whole leaves, and single keys among the others.
pub(super) fn key(number: u16) -> Vec<u8> {
    let text = format!("{:03}", number / 5);
    match number % 5 {
        1 | 2 if number >= 500 => {
            [b"directory/of/\xffquorate/", &number.to_be_bytes()[..]].concat()
        }
        3 if number.is_multiple_of(3) => {
            [b"directory/", text.as_bytes(), b"/\xffquorate/"].concat()
        }
        0 => text.into_bytes(),
        1 => format!("directory/of/jobs/{text}").into_bytes(),
        2 => format!("directory/of/jobs/{text}\0\0").into_bytes(),
        3 => format!("directory/{text}/a long way behind").into_bytes(),
        _ => number.to_be_bytes().to_vec(),
    }
}

/// The number of different keys.
pub const KEY_COUNT: u16 = 900;

/// An operation on the store and on the model.
#[derive(Clone, Debug)]
pub enum MvccOp {
    Put(u16, u8),
    /// Many puts in one transaction, so that leaves split.
    PutMany(u16, u16),
    Delete(u16, u16),
    /// Compacts this many tenths of the readable revisions, so that leaves become empty and merge.
    Compact(u64),
    PinHistory,
    Restore,
    /// Runs a garbage collection step that examines up to this many records, plus one.
    CollectGarbage(usize),
    /// Begins a long read. Its revision is given in tenths of the readable revisions.
    BeginRead(u64),
    /// Ends the oldest of the long reads.
    EndRead,
}

/// The number of revisions that a pin can be behind. It is small, so that some pins exceed it.
const MAX_PINNED_REVISIONS: u64 = 12;

/// Returns the limits of a garbage collection step.
fn gc_limits(work: usize) -> GcLimits {
    GcLimits {
        work,
        max_pinned_revisions: MAX_PINNED_REVISIONS,
        oldest_watched: None,
        defragments: true,
    }
}

/// A read of the store and of the model.
#[derive(Clone, Copy, Debug)]
pub struct MvccRead {
    /// The first key number of the range.
    pub from: u16,
    pub to: u16,
    /// The revision, in tenths from the oldest readable revision to the newest.
    pub tenths: u64,
    pub limit: usize,
    /// All options of the query, encoded in one number. 0 stands for no options.
    pub options: u32,
}

impl MvccRead {
    /// Returns the query with the encoded options, for a store at revision `current`.
    fn query(self, range: KeyRange, at: Revision, current: Revision) -> Query {
        let mut rest = self.options;
        let mut next_option = |choices: u32| {
            let choice = rest % choices;
            rest /= choices;
            choice
        };
        let sorts = [
            SortBy::Key,
            SortBy::Version,
            SortBy::CreateRevision,
            SortBy::ModRevision,
            SortBy::Value,
        ];
        let sort = sorts[next_option(5) as usize];
        let order = [Order::Ascending, Order::Descending][next_option(2) as usize];
        let keys_only = next_option(2) == 1;
        let count_only = next_option(4) == 1;
        let mut bound = || Revision::new(current.get() * u64::from(next_option(3)) / 3);
        let mod_revision = RevisionBounds { min: bound(), max: bound() };
        let create_revision = RevisionBounds { min: bound(), max: bound() };
        Query {
            skips_reserved: next_option(2) == 1,
            at: Some(at),
            limit: self.limit,
            sort,
            order,
            mod_revision,
            create_revision,
            keys_only,
            count_only,
            ..Query::new(range)
        }
    }
}

/// Returns the value by which a key is sorted.
fn sort_value(sort: SortBy, kv: &KeyValue) -> (u64, Vec<u8>) {
    match sort {
        SortBy::Key => (0, kv.key().to_vec()),
        SortBy::Version => (kv.version(), Vec::new()),
        SortBy::CreateRevision => (kv.create_revision().get(), Vec::new()),
        SortBy::ModRevision => (kv.mod_revision().get(), Vec::new()),
        SortBy::Value => (0, kv.value().to_vec()),
    }
}

fn within(bounds: RevisionBounds, revision: Revision) -> bool {
    let min = bounds.min.get();
    let max = bounds.max.get();
    (min == 0 || revision.get() >= min) && (max == 0 || revision.get() <= max)
}

/// A reference model of the store: lists of records, and every read searches all of them.
#[derive(Default)]
struct MvccModel {
    versions: BTreeMap<Vec<u8>, Vec<Record>>,
}

impl MvccModel {
    fn live_at(versions: &[Record], at: u64) -> Option<&Record> {
        let seen = versions.iter().rfind(|record| record.main().get() <= at)?;
        (!seen.is_tombstone()).then_some(seen)
    }

    fn put(&mut self, key: &[u8], value: &[u8], main: u64, sub: u32) -> Option<KeyValue> {
        let versions = self.versions.entry(key.to_vec()).or_default();
        let before = Self::live_at(versions, main).cloned();
        let position = (Revision::new(main), sub);
        let (create, version) = match &before {
            Some(before) => (before.create_revision(), before.version() + 1),
            None => (position.0, 1),
        };
        let lease = LeaseId::new(u64::from(sub));
        let fields = RecordFields { key, value, position, create, version, lease };
        versions.push(Record::build(&mut RecordPages::default(), &fields));
        before.map(KeyValue::new)
    }

    fn delete(&mut self, range: &KeyRange, main: u64) -> Vec<KeyValue> {
        let mut deleted = Vec::new();
        for (key, versions) in self.versions.iter_mut().filter(|(key, _)| range.contains(key)) {
            let Some(before) = Self::live_at(versions, main).cloned() else { continue };
            let position = (Revision::new(main), u32::try_from(deleted.len()).unwrap());
            versions.push(Record::tombstone(&mut RecordPages::default(), key, position));
            deleted.push(KeyValue::new(before));
        }
        deleted
    }

    fn range(&self, range: &KeyRange, at: u64) -> Vec<KeyValue> {
        let versions = self.versions.iter().filter(|(key, _)| range.contains(key));
        versions.filter_map(|(_, all)| Self::live_at(all, at)).cloned().map(KeyValue::new).collect()
    }

    /// Implements `KV-4` to `KV-15`, one step after the other, in the order of `KV-9`.
    fn query(&self, query: &Query, at: Revision) -> RangePage {
        let mut selected = self.range(&query.range, at.get());
        let is_reserved = |key: &[u8]| key.windows(9).any(|part| part == b"\xffquorate/");
        if query.skips_reserved && !is_reserved(query.range.start()) {
            selected.retain(|kv| !is_reserved(kv.key()));
        }
        let count = selected.len() as u64;
        if query.count_only {
            return RangePage { revision: at, kvs: Vec::new(), more: false, count };
        }
        let admitted = |kv: &KeyValue| {
            within(query.mod_revision, kv.mod_revision())
                && within(query.create_revision, kv.create_revision())
        };
        let mut kvs: Vec<_> = selected.into_iter().filter(admitted).collect();
        // The keys are in ascending order, and the stable sort keeps this order for ties (KV-13).
        match query.order {
            Order::Ascending => kvs.sort_by_key(|kv| sort_value(query.sort, kv)),
            Order::Descending => kvs.sort_by_key(|kv| Reverse(sort_value(query.sort, kv))),
        }
        let more = query.limit > 0 && kvs.len() > query.limit;
        if more {
            kvs.truncate(query.limit);
        }
        if query.keys_only {
            kvs = kvs.into_iter().map(KeyValue::without_value).collect();
        }
        RangePage { revision: at, kvs, more, count }
    }

    /// Implements `CMP-4`, `CMP-5` and `CMP-6` literally.
    fn compact(&mut self, at: u64) {
        self.versions.retain(|_, versions| {
            let last = versions.iter().rfind(|record| record.main().get() <= at).cloned();
            versions.retain(|record| {
                let newest = last.as_ref().is_some_and(|last| last.position() == record.position());
                let main = record.main().get();
                main > at || (newest && (!record.is_tombstone() || main == at))
            });
            !versions.is_empty()
        });
    }

    fn history(&self) -> Vec<Record> {
        let mut all: Vec<_> = self.versions.values().flatten().cloned().collect();
        all.sort_by_key(Record::position);
        all
    }
}

fn assert_same<'a>(found: impl Iterator<Item = &'a Record>, wanted: &[Record]) {
    let found: Vec<_> = found.map(Record::as_bytes).collect();
    let wanted: Vec<_> = wanted.iter().map(Record::as_bytes).collect();
    assert_eq!(found, wanted);
}

/// The store, its reference model, and everything pinned so far.
pub struct MvccHarness {
    mvcc: Mvcc,
    reader: MvccReader,
    model: MvccModel,
    /// Pinned histories, each with the records that it must contain.
    pins: Vec<(PinnedHistory, Vec<Record>)>,
    /// Long reads, each with the keys that it must return.
    reads: VecDeque<(RevisionPin, Vec<KeyValue>)>,
}

impl MvccHarness {
    pub fn new() -> Self {
        let mvcc = Mvcc::new();
        Self {
            reader: mvcc.reader(),
            mvcc,
            model: MvccModel::default(),
            pins: Vec::new(),
            reads: VecDeque::new(),
        }
    }

    pub fn apply(&mut self, op: &MvccOp) {
        let main = self.mvcc.revision().get() + 1;
        match *op {
            MvccOp::Put(number, value) => {
                let found = self.mvcc.begin().put(&key(number), &[value], LeaseId::new(0));
                assert_eq!(found, self.model.put(&key(number), &[value], main, 0));
            }
            MvccOp::PutMany(from, count) => {
                let mut write = self.mvcc.begin();
                for sub in 0..u32::from(count) {
                    let key = key((from + u16::try_from(sub).unwrap() * 7) % KEY_COUNT);
                    let found = write.put(&key, b"many", LeaseId::new(u64::from(sub)));
                    assert_eq!(found, self.model.put(&key, b"many", main, sub));
                }
                let changed = u64::from(count > 0);
                assert_eq!(write.finish().get(), main - 1 + changed, "DM-4");
            }
            MvccOp::Delete(from, to) => {
                let range = KeyRange::from(key(from)..key(to));
                let mut write = self.mvcc.begin();
                let found = write.delete(&range);
                assert_eq!(found, self.model.delete(&range, main));
                assert_eq!(write.finish().get(), main - u64::from(found.is_empty()), "KV-52");
            }
            MvccOp::Compact(tenths) => {
                // Only the first compaction can be at 0, which is not a readable revision.
                let is_at_zero = tenths == 0 && self.mvcc.compacted().is_none();
                let at = if is_at_zero { 0 } else { self.readable(tenths) };
                let is_repeated =
                    self.mvcc.compacted().is_some_and(|compacted| compacted.get() == at);
                assert_eq!(self.mvcc.compact(Revision::new(at)).is_err(), is_repeated, "CMP-1");
                self.model.compact(at);
            }
            MvccOp::PinHistory => self.pins.push((self.mvcc.pin_history(), self.model.history())),
            MvccOp::Restore => {
                let pinned = self.mvcc.pin_history();
                let stored: Vec<_> =
                    pinned.records().map(|record| record.as_bytes().to_vec()).collect();
                let mut pages = RecordPages::default();
                let records =
                    stored.iter().map(|bytes| Ok(Record::from_bytes(&mut pages, bytes).unwrap()));
                let restored = Mvcc::restore(pinned.compacted(), pinned.revision(), records);
                let old = self.mvcc.replace(restored.unwrap());
                let stats = self.mvcc.stats();
                let before = old.stats();
                assert_eq!((stats.keys, stats.versions), (before.keys, pinned.len()), "DM-18");
                // Long reads before the compacted revision now fail: their records are gone.
                let compacted = self.mvcc.compacted().unwrap_or_default();
                self.reads.retain(|(pin, _)| pin.revision() >= compacted);
            }
            MvccOp::CollectGarbage(work) => {
                self.mvcc.collect_garbage(gc_limits(work + 1));
            }
            MvccOp::BeginRead(tenths) => {
                let at = self.readable(tenths);
                let pin = self.reader.pin(Some(Revision::new(at))).unwrap();
                self.reads.push_back((pin, self.model.range(&KeyRange::all(), at)));
            }
            MvccOp::EndRead => {
                self.reads.pop_front();
            }
        }
        self.mvcc.publish();
    }

    fn readable(&self, tenths: u64) -> u64 {
        let oldest = self.mvcc.compacted().unwrap_or_default().get().max(1);
        oldest + (self.mvcc.revision().get() - oldest) * tenths / 10
    }

    /// Compares reads of the store with those of the model.
    pub fn compare(&self, read: &MvccRead) {
        let MvccRead { from, to, tenths, limit, .. } = *read;
        let current = self.mvcc.revision();
        let at = Revision::new(self.readable(tenths));
        for range in [KeyRange::all(), KeyRange::from(key(from)..key(to)), KeyRange::key(key(to))] {
            for read in [MvccRead { options: 0, ..*read }, *read] {
                let query = read.query(range.clone(), at, current);
                let page = self.reader.query(&query).unwrap();
                assert_eq!(page, self.model.query(&query, at), "{query:?}");
                let mut read = LongRead::default();
                let mut steps = std::iter::repeat_with(|| read.step(&query, &self.reader, 20));
                assert_eq!(steps.find_map(Result::unwrap), Some(page), "SEL-16: {query:?}");
            }
            let wanted = self.model.range(&range, at.get());
            let count = self.reader.count(&range, Some(at)).unwrap().1;
            assert_eq!(count, wanted.len() as u64, "KV-6");
            let pin = self.reader.pin(Some(at)).unwrap();
            assert_eq!(read_chunks(&pin, &range, limit + 1).unwrap(), wanted, "KV-18");
        }
        let wanted = self.model.range(&KeyRange::key(key(to)), at.get()).pop();
        assert_eq!(self.reader.get(&key(to), Some(at)).unwrap().1, wanted);
    }

    /// Compares the data of state snapshots and hashes, and the results of long reads (`HSH-3`).
    pub fn compare_history(&self, size: usize) {
        let pinned = self.mvcc.pin_history();
        let history = self.model.history();
        assert_same(pinned.records(), &history);
        assert_eq!(pinned.len(), history.len());
        for (pin, wanted) in &self.reads {
            let behind = self.mvcc.revision().get() - pin.revision().get();
            match read_chunks(pin, &KeyRange::all(), size + 1) {
                Ok(found) => assert_eq!(found, *wanted, "a pinned read is complete"),
                Err(error) => {
                    assert!(
                        behind > MAX_PINNED_REVISIONS,
                        "the pin at {} was ignored",
                        pin.revision()
                    );
                    assert_eq!(Some(error.kind()), self.mvcc.compacted().map(ErrorKind::Compacted));
                }
            }
        }
    }

    /// Compares all data, including everything pinned so far.
    ///
    /// Then collects all garbage and checks that it is gone.
    pub fn finish(&mut self) {
        self.compare_history(100);
        for (pinned, history) in &self.pins {
            assert_same(pinned.records(), history);
        }

        self.reads.clear();
        let hash = self.mvcc.pin_history().hash(None).unwrap();
        while self.mvcc.collect_garbage(gc_limits(50)) {}
        assert_eq!(self.mvcc.collected(), self.mvcc.compacted());
        assert_eq!(self.mvcc.pin_history().hash(None).unwrap(), hash, "HSH-3");
        let history = self.model.history();
        assert_same(self.mvcc.pin_history().records(), &history);
        let stats = self.mvcc.stats();
        let bytes: usize = history.iter().map(Record::size).sum();
        assert_eq!((stats.versions, stats.bytes), (history.len(), bytes));

        self.mvcc.index.verify();
        let live = self.model.range(&KeyRange::all(), u64::MAX).len();
        assert_eq!(stats.keys, live);
        let newest = self.model.versions.values().filter_map(|versions| versions.last());
        let newest = newest.filter(|record| !record.is_tombstone());
        let live: usize = newest.map(Record::size).sum();
        assert_eq!(self.mvcc.history_bytes(), (bytes - live) as u64);
    }
}

fn read_chunks(pin: &RevisionPin, range: &KeyRange, size: usize) -> Result<Vec<KeyValue>> {
    let mut all: Vec<KeyValue> = Vec::new();
    loop {
        let after = all.last().map(|kv| kv.key().to_vec());
        let chunk = pin.chunk(range, after.as_deref(), size)?;
        let done = chunk.len() < size;
        all.extend(chunk);
        if done {
            return Ok(all);
        }
    }
}
