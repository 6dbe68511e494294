//! Loads evicted values from disk into the results of reads.
//!
//! A read of the index can return *stubs*: records whose value is only on disk (`record.rs`). Stubs
//! never reach the application. After releasing the index's locks, the reader gets the
//! [`ValueFiles`] that cover its revision and *fills in* the stubs with their values.

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::{KeyValue, MvccReader, Position, RangePage, Record};
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};

/// The maximum size of the values that one response loads from the disk.
const MAX_LOADED_BYTES: usize = 1 << 30;

/// The target size of a batch, for operations that read many values from disk in batches.
pub const VALUE_BATCH_BYTES: usize = 4 << 20;

/// For one result, the caller's own thread reads at most this many values from the page cache.
/// `MAX_CACHED_BYTES` limits their total size.
const MAX_CACHED_READS: usize = 64;
const MAX_CACHED_BYTES: usize = 256 << 10;

/// The history files of one snapshot. No file is removed while this value exists.
pub trait ValueFiles: Any + fmt::Debug + Send + Sync {
    /// Returns the revision up to which every record of the history is saved in the files.
    fn revision(&self) -> Revision;

    /// Returns the total [size](Record::size) of the records in the intact files.
    ///
    /// This includes records that GC has freed in memory.
    fn record_bytes(&self) -> u64;

    /// Returns the size of the files.
    fn file_bytes(&self) -> u64;

    fn largest_file_bytes(&self) -> u64;

    /// Returns how many steps the scrub (the background check for corruption) needs for all files.
    fn scrub_steps(&self) -> u64;

    /// Returns the whole record for a stub, if that is possible without waiting for the disk.
    fn try_read(&self, stub: &Record) -> Option<Record>;

    /// Replaces each stub in `records` by the record with its value. Blocks on disk reads.
    ///
    /// `records` must be sorted by position. If some values cannot be read, the call still replaces
    /// the other stubs, and returns an error (see [`combine_reads`]).
    fn read(&self, records: &mut [Record], pattern: ReadPattern) -> Result<()>;

    /// Returns the corruption that any thread has found since the last call. Touches no file.
    fn take_corruption(&self) -> FileCorruption;

    /// Returns whether some file is known to be corrupt.
    fn is_corrupt(&self) -> bool;

    /// Returns whether the record at a position is in a block that is known to be corrupt.
    fn is_corrupt_at(&self, position: Position) -> bool;

    /// Returns whether the last snapshot has failed to rewrite a corrupt file.
    fn is_rewrite_overdue(&self) -> bool;
}

/// How values are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPattern {
    /// Reads that serve a request. They use files that stay open and may be memory-mapped.
    Random,
    /// Reads that scan the history. They never use a memory mapping.
    Sequential,
}

/// Corruption in history files.
#[derive(Debug, Default)]
pub struct FileCorruption {
    /// The positions whose values cannot be read.
    pub ranges: Vec<Range<Position>>,
    /// A description of newly found corruption, if there is any.
    pub new: Option<String>,
}

/// Combines the results of two reads of the same values.
///
/// An error that may pass takes precedence over corruption. So a result is corrupt only if the
/// bytes of all its missing values were read, and are wrong.
pub fn combine_reads(first: Result<()>, second: Result<()>) -> Result<()> {
    match (first, second) {
        (Err(first), Err(second)) if first.is_corrupt() && !second.is_corrupt() => Err(second),
        (first, second) => first.and(second),
    }
}

/// A result that contains keys and values.
pub trait KeyValues {
    /// Calls `visit` with each [`KeyValue`] of the result, always in the same order.
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue));

    /// Returns whether any key of the result lacks its value.
    fn has_stubs(&mut self) -> bool {
        let mut has_stubs = false;
        self.for_each_kv(&mut |kv| has_stubs |= kv.lacks_value());
        has_stubs
    }

    /// Returns an upper bound for the encoded size of all keys, once they have their values.
    fn whole_bytes(&mut self) -> usize {
        let mut bytes = 0;
        self.for_each_kv(&mut |kv| bytes += kv.encoded_bytes());
        bytes
    }

    /// Fills in the keys that lack their values. Each such key is replaced with the next item of
    /// `whole`.
    fn replace_stubs(&mut self, whole: Vec<KeyValue>) {
        let mut whole = whole.into_iter();
        self.for_each_kv(&mut |kv| {
            if kv.lacks_value() {
                *kv = whole.next().expect("each stub was read");
            }
        });
    }
}

impl KeyValues for KeyValue {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        visit(self);
    }
}

impl<T: KeyValues> KeyValues for Option<T> {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        if let Some(item) = self {
            item.for_each_kv(visit);
        }
    }
}

impl<T: KeyValues> KeyValues for Vec<T> {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        for item in self {
            item.for_each_kv(visit);
        }
    }
}

impl KeyValues for RangePage {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        self.kvs.for_each_kv(visit);
    }
}

/// Keys whose values need a blocking disk read, and the files that contain those values.
#[derive(Debug)]
pub struct MissingValues {
    pub files: Arc<dyn ValueFiles>,
    pub stubs: Vec<KeyValue>,
}

/// The history files for one result. They are looked up when its first stub is found.
enum FilesLookup {
    /// No stub was found so far.
    NotNeeded,
    Found(Arc<dyn ValueFiles>),
    /// The current files may lack values that the read has seen.
    Unavailable,
}

impl MvccReader {
    /// Returns the history files of the newest snapshot, if there is one.
    pub fn files(&self) -> Option<Arc<dyn ValueFiles>> {
        self.index.files.read().clone()
    }

    /// Returns whether a read may have returned stubs. Call this after the read.
    pub fn may_have_stubs(&self) -> bool {
        self.index.has_stubs()
    }

    /// Fills in a few of `result`'s missing values from the page cache. Never blocks.
    ///
    /// Returns the keys that still lack their values.
    ///
    /// `oldest` is the oldest revision that the read has seen.
    ///
    /// # Errors
    ///
    /// Fails with `is_compacted` if the files may no longer have the values.
    pub fn fill_cached(
        &self,
        oldest: Revision,
        result: &mut dyn KeyValues,
    ) -> Result<Option<MissingValues>> {
        if !self.may_have_stubs() {
            return Ok(None);
        }

        let mut lookup = FilesLookup::NotNeeded;
        let mut stubs = Vec::new();
        let mut reads = 0;
        let mut bytes = 0;
        result.for_each_kv(&mut |kv| {
            if !kv.lacks_value() {
                return;
            }
            if matches!(lookup, FilesLookup::NotNeeded) {
                lookup = self.files_at(oldest).map_or(FilesLookup::Unavailable, FilesLookup::Found);
            }
            let FilesLookup::Found(files) = &lookup else { return };
            reads += 1;
            bytes += kv.value_len();
            let may_read =
                stubs.is_empty() && reads <= MAX_CACHED_READS && bytes <= MAX_CACHED_BYTES;
            let whole = if may_read { files.try_read(kv.record()) } else { None };
            match whole {
                Some(whole) => kv.set_record(whole),
                None => stubs.push(kv.clone()),
            }
        });

        match lookup {
            FilesLookup::Unavailable => {
                Err(Error::compacted(oldest, self.compacted().unwrap_or_default()))
            }
            FilesLookup::Found(files) if !stubs.is_empty() => {
                Ok(Some(MissingValues { files, stubs }))
            }
            FilesLookup::Found(_) | FilesLookup::NotNeeded => Ok(None),
        }
    }

    /// Returns the current files, unless they may lack values that a read at `at` has seen.
    fn files_at(&self, at: Revision) -> Option<Arc<dyn ValueFiles>> {
        // A snapshot's files lack only the records that GC had freed before the snapshot. GC marks
        // a revision as unavailable before it frees anything, so take the files first and check
        // `at` afterwards.
        let files = self.index.files.read().clone();
        files.filter(|_| self.index.pins.is_available(at))
    }

    /// Fills in all values that `result` lacks. Blocks on disk reads.
    ///
    /// Each value comes from `files`, or from memory if a repair has fetched it from another
    /// member.
    ///
    /// # Errors
    ///
    /// Fails with an error that names the keys if some stubs remain.
    pub fn fill(&self, files: &dyn ValueFiles, result: &mut dyn KeyValues) -> Result<()> {
        let mut records: Vec<Record> = Vec::new();
        result.for_each_kv(&mut |kv| {
            if kv.lacks_value() {
                records.push(kv.record().clone());
            }
        });
        records.sort_by_cached_key(Record::position);
        records.dedup_by_key(|record| record.position());
        let bytes: usize = records.iter().map(Record::value_len).sum();
        if bytes > MAX_LOADED_BYTES {
            let text = format!(
                "the response needs too many values from the disk: {bytes} bytes (limit \
                 {MAX_LOADED_BYTES}): set a limit, or read the range in chunks"
            );
            return Err(Error::new(ErrorKind::TooLarge, text));
        }

        let mut read = files.read(&mut records, ReadPattern::Random);
        // Look in memory for the values that could not be read. A repair may have restored them.
        for stub in records.iter_mut().filter(|record| record.is_stub()) {
            let restored = self.record_at(stub.position());
            if let Some(whole) = restored.and_then(|record| stub.with_value(record.as_bytes())) {
                *stub = whole;
            }
        }
        // A restored value may have been evicted again. That happens only after newer files have
        // saved it, so try the newest files too.
        let newest = self.index.files.read().clone();
        if let Some(newest) = newest
            && read.is_err()
            && !std::ptr::addr_eq(&*newest, files)
        {
            read = combine_reads(read, newest.read(&mut records, ReadPattern::Random));
        }

        result.for_each_kv(&mut |kv| {
            if kv.lacks_value() {
                let at = records.binary_search_by_key(&kv.position(), Record::position);
                kv.set_record(records[at.expect("each stub was collected")].clone());
            }
        });
        read.or_else(|cause| check_whole(&records, cause))
    }

    /// Returns the record at a position, unless it is freed or not written yet.
    pub fn record_at(&self, position: Position) -> Option<Record> {
        let history = self.index.history.read();
        history.iter_from(position).next().filter(|record| record.position() == position).cloned()
    }
}

/// Fails if any of `records` still lacks its value. The error names the keys and wraps `cause`.
pub(super) fn check_whole(records: &[Record], cause: Error) -> Result<()> {
    const MAX_KEYS: usize = 3;
    const MAX_KEY_BYTES: usize = 200;
    let stubs = records.iter().filter(|record| record.is_stub());
    let name = |stub: &Record| {
        let key = &stub.key()[..stub.key().len().min(MAX_KEY_BYTES)];
        format!("\"{}\" at revision {}", key.escape_ascii(), stub.main())
    };
    let names: Vec<String> = stubs.clone().take(MAX_KEYS).map(name).collect();
    let keys = match stubs.count() {
        0 => return Ok(()),
        count if count <= MAX_KEYS => names.join(", "),
        count => format!("{} and {} more", names.join(", "), count - MAX_KEYS),
    };
    Err(Error::new(cause.kind(), format!("cannot read the value of {keys}")).because(cause))
}
