//! A record: one version of a key, as shared bytes that never change.
//!
//! A new record is appended to a *page*, which it shares with the records before it. A page is
//! freed only when all of its records are freed. So where few records remain, garbage collection
//! copies them to new pages. The crate `append-only-bytes` provides the pages, and contains the
//! `unsafe` code that lets one owner extend a buffer while other threads read it.
//!
//! A separate allocation would cost about 32 bytes more per record. Also, after most keys are
//! deleted, the remaining allocations would keep almost all memory in use. With pages and a header
//! of variable length, a million keys with values of 256 bytes take 358 MiB instead of 413. A slice
//! of `Bytes` could share a page too, but takes four words instead of two.

mod stub;

use std::fmt;

use append_only_bytes::{AppendOnlyBytes, BytesSlice};
use bytes::{BufMut, BytesMut};

use crate::base::codec::Encode;
use crate::base::ids::{LeaseId, Revision};

/// The offset of the tag in a record.
const TAG_AT: usize = 1;

/// The offset at which the variable-length numbers start in a record's header.
const NUMBERS_AT: usize = 9;

/// This and the next four constants are the indexes of the header's variable-length numbers.
const KEY_LEN: usize = 0;
const AGE: usize = 1;
const UPDATES: usize = 2;
const SUB: usize = 3;
const LEASE: usize = 4;

/// The maximum size of a record's header. Each variable-length number takes up to 10 bytes.
const MAX_HEADER_BYTES: usize = NUMBERS_AT + 10 * (LEASE + 1);

/// The position of a change in the history: main revision and index within the transaction.
pub type Position = (Revision, u32);

/// Values of up to this size always stay in memory, so locks and counters never need the disk.
const MAX_PINNED_VALUE_BYTES: usize = 64;

/// The same limit for the records of jobs, which can contain an ordering key.
pub const MAX_PINNED_JOB_BYTES: usize = 512;

/// The bit that is set in a record's first byte if the record is a stub: its value is only on disk.
const STUB_FLAG: u8 = 0x80;

/// The size of a stub's *tail*. The tail replaces the value, and holds the value's length and CRC.
const STUB_TAIL_BYTES: usize = 8;

/// The size of a page.
///
/// Larger pages would cost much memory if a caller keeps a few records, because a reference to one
/// record keeps its whole page in memory. Smaller pages would waste more than 5 bytes per 300-byte
/// record on page headers and unused page ends.
const PAGE_BYTES: usize = 16 << 10;

/// The maximum size of a page that garbage collection fills with copies.
///
/// After GC, most memory around such a page is free. The allocator can return that memory to the
/// system, except for about 4 KiB next to each page. So smaller pages would waste more.
const MAX_PACKED_BYTES: usize = 64 << 10;

/// Records of at least this size have their own allocation.
const LARGE_BYTES: usize = 2 << 10;

/// The fixed overhead that the quota and the statistics add to each record's key and value.
///
/// The real overhead is larger, because the index and the history refer to the record, and it
/// varies with the header's length. With a fixed overhead, two versions with the same key and value
/// always count the same.
const OVERHEAD_BYTES: usize = 40;

/// One stored version of a key.
///
/// The index, the history, readers and watchers share the same bytes:
///
/// ```text
///   0        1       9                                                  key at
///   | key at | tag   | key len | age | updates | sub-revision | lease | key | value |
/// ```
///
/// - `key at` is the offset of the key, in one byte.
/// - `tag` is a [`RecordTag`], in 8 bytes, little-endian.
/// - The other numbers have a variable length ([`Encode`]). `age` is the main revision minus the
///   create revision, and `updates` is the version minus 1. Zeros at the end of this list are
///   omitted, so the first version of a short key takes 10 bytes more than its key and value.
///
/// A tombstone has no age, no updates, no lease and an empty value.
///
/// A record is *whole*, or a *stub*, whose value is in a history file (`value_files.rs`). In a
/// stub, the highest bit of `key at` is set, and the value is replaced by its length and its CRC,
/// in 4 bytes each. Both forms have the same [`size`](Self::size) and [`digest`](Self::digest).
///
/// Records are stored one after the other in [`RecordPages`], because separate allocations would
/// take some 30 bytes more each. A `Record` refers to its page, and takes two words.
#[derive(Clone)]
pub struct Record(BytesSlice);

/// The fields of a new record, see [`Record::build`].
pub struct RecordFields<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub position: Position,
    pub create: Revision,
    pub version: u64,
    pub lease: LeaseId,
}

/// One word that holds a record's main revision, and a bit that says whether the record is a put or
/// a deletion.
///
/// The 63 bits of the revision last for 290,000 years at one change per microsecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordTag(u64);

impl RecordTag {
    fn new(main: Revision, is_live: bool) -> Self {
        Self(main.get() << 1 | u64::from(is_live))
    }

    pub(super) fn main(self) -> u64 {
        self.0 >> 1
    }

    pub(super) fn is_live(self) -> bool {
        self.0 & 1 == 1
    }
}

/// An allocator for records. It fills one memory page after the other.
///
/// A page is freed when all of its records are dropped. After dropping many records, the caller
/// should therefore [copy](Self::copy) the remaining ones.
pub struct RecordPages {
    /// The size of the next page.
    page_bytes: usize,
    page: AppendOnlyBytes,
    /// A reusable buffer for the header of a record.
    header: BytesMut,
}

impl Default for RecordPages {
    fn default() -> Self {
        Self { page_bytes: PAGE_BYTES, page: AppendOnlyBytes::new(), header: BytesMut::new() }
    }
}

impl RecordPages {
    /// Sets the size of the next pages so that copies of `records` fill them with little waste.
    pub(super) fn expect_copies_of<'r>(&mut self, records: impl Iterator<Item = &'r Record>) {
        let bytes: usize = records.map(Record::page_bytes).sum();
        let pages = bytes.div_ceil(MAX_PACKED_BYTES).max(1);
        // Add some slack, because a page's end stays unused if the next record does not fit.
        let unused = if pages > 1 { LARGE_BYTES } else { 0 };
        self.page_bytes = bytes / pages + unused;
    }

    /// Stores the concatenation of `parts` as a record. The total must be far less than 4 GiB.
    fn store(&mut self, parts: &[&[u8]]) -> Record {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let mut own;
        let page = if len < LARGE_BYTES {
            if self.page.capacity() - self.page.len() < len {
                self.page = AppendOnlyBytes::with_capacity(self.page_bytes);
            }
            &mut self.page
        } else {
            own = AppendOnlyBytes::with_capacity(len);
            &mut own
        };
        let start = page.len();
        parts.iter().for_each(|part| page.push_slice(part));
        Record(page.slice(start..))
    }

    /// Copies a record like [`copy`](Self::copy), but as a stub if its value can be evicted.
    pub fn copy_as_stub(&mut self, record: &Record) -> Record {
        if record.evictable_bytes() == 0 {
            return self.copy(record);
        }
        let head = record.head();
        let tail = record.stub_tail();
        self.store(&[&[head[0] | STUB_FLAG], &head[1..], &tail])
    }

    /// Copies a record to the current page. A large record is shared instead of copied.
    pub(super) fn copy(&mut self, record: &Record) -> Record {
        let bytes = record.as_bytes();
        if bytes.len() < LARGE_BYTES { self.store(&[bytes]) } else { record.clone() }
    }
}

/// Decodes variable-length numbers without validation. [`Record::checked`] rejects overlong ones.
fn decode_numbers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let mut bytes = bytes.iter();
    std::iter::from_fn(move || {
        let mut number = 0;
        let mut shift = 0;
        loop {
            let byte = *bytes.next()?;
            number |= u64::from(byte & 0x7f).wrapping_shl(shift);
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
    })
}

/// Writes the header of a record to `out`, which is cleared first.
fn write_header(out: &mut BytesMut, tag: RecordTag, numbers: [u64; LEASE + 1]) {
    out.clear();
    out.put_u8(0);
    out.put_u64_le(tag.0);
    let last = numbers.iter().rposition(|number| *number > 0);
    let used = last.map_or(0, |last| last + 1);
    numbers.iter().take(used).for_each(|number| number.encode_to(out));
    out[0] = u8::try_from(out.len()).expect("the numbers take at most 50 bytes");
}

impl Record {
    /// Builds a record from its fields.
    ///
    /// The caller limits the key and the value together to far less than 4 GiB.
    pub fn build(pages: &mut RecordPages, fields: &RecordFields<'_>) -> Self {
        let (main, sub) = fields.position;
        let numbers = [
            fields.key.len() as u64,
            main.get().wrapping_sub(fields.create.get()),
            fields.version.wrapping_sub(1),
            u64::from(sub),
            fields.lease.get(),
        ];
        Self::store(pages, RecordTag::new(main, true), numbers, fields.key, fields.value)
    }

    /// Builds a tombstone: the record that marks a key as deleted.
    pub fn tombstone(pages: &mut RecordPages, key: &[u8], position: Position) -> Self {
        let (main, sub) = position;
        let numbers = [key.len() as u64, 0, 0, u64::from(sub), 0];
        Self::store(pages, RecordTag::new(main, false), numbers, key, &[])
    }

    fn store(
        pages: &mut RecordPages,
        tag: RecordTag,
        numbers: [u64; LEASE + 1],
        key: &[u8],
        value: &[u8],
    ) -> Self {
        let mut header = std::mem::take(&mut pages.header);
        write_header(&mut header, tag, numbers);
        let record = pages.store(&[&header, key, value]);
        pages.header = header;
        record
    }

    /// Returns the encoded record, as it is stored: whole or as a stub.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes a whole record and checks that its fields are consistent with each other.
    ///
    /// [`super::Mvcc::restore`] checks that a record is consistent with the records before it.
    pub fn from_bytes(pages: &mut RecordPages, bytes: &[u8]) -> Result<Self, &'static str> {
        Self::from_stored(pages, bytes)?.checked_whole()
    }

    /// Like [`from_bytes`](Self::from_bytes), but also accepts a stub.
    pub fn from_stored(pages: &mut RecordPages, bytes: &[u8]) -> Result<Self, &'static str> {
        Self::check_length(bytes)?;
        pages.store(&[bytes]).checked(&mut pages.header)
    }

    /// Like [`from_bytes`](Self::from_bytes), but the record has its own allocation.
    pub(super) fn detached_from_bytes(bytes: &[u8]) -> Result<Self, &'static str> {
        Self::check_length(bytes)?;
        let header = &mut BytesMut::with_capacity(MAX_HEADER_BYTES);
        Self(BytesSlice::from_bytes(bytes)).checked(header)?.checked_whole()
    }

    fn checked_whole(self) -> Result<Self, &'static str> {
        if self.is_stub() { Err("header of a record is malformed") } else { Ok(self) }
    }

    fn check_length(bytes: &[u8]) -> Result<(), &'static str> {
        if bytes.len() <= NUMBERS_AT {
            return Err("record is shorter than its header");
        }
        if u32::try_from(bytes.len()).is_err() {
            return Err("record is longer than 4 GiB");
        }
        Ok(())
    }

    /// Returns the record if its bytes are valid. `header` is a buffer to reuse.
    fn checked(self, header: &mut BytesMut) -> Result<Self, &'static str> {
        let bytes = self.as_bytes();
        let malformed = "header of a record is malformed";
        let key_at = self.key_at();
        if !(NUMBERS_AT..=bytes.len()).contains(&key_at) {
            return Err(malformed);
        }

        // Encode the header again and compare it, so that every record has only one valid encoding.
        let numbers = self.all_numbers();
        write_header(header, self.tag(), numbers);
        if header[TAG_AT..] != bytes[TAG_AT..key_at] || u32::try_from(numbers[SUB]).is_err() {
            return Err(malformed);
        }
        if numbers[KEY_LEN] > (bytes.len() - key_at) as u64 {
            return Err("key of a record is longer than the record");
        }
        if self.key().is_empty() {
            return Err("key of a record is empty");
        }
        if self.is_stub() && !self.has_valid_stub_tail() {
            return Err("stub of a record is malformed");
        }

        let (main, _) = self.position();
        let is_consistent = if self.is_tombstone() {
            let [_, age, updates, _, lease] = numbers;
            age == 0 && updates == 0 && lease == 0 && self.value_len() == 0
        } else {
            self.create_revision().get() > 1 && self.create_revision() <= main && self.version() > 0
        };
        if main.get() < 2 || !is_consistent {
            return Err("revisions of a record are inconsistent");
        }
        Ok(self)
    }

    /// Returns the header that the record would have with a key of this length.
    pub(super) fn header_for_key(&self, key_len: usize) -> BytesMut {
        let mut header = BytesMut::new();
        let mut numbers = self.all_numbers();
        numbers[KEY_LEN] = key_len as u64;
        write_header(&mut header, self.tag(), numbers);
        header
    }

    /// Returns the size that counts toward the quota, in bytes.
    pub fn size(&self) -> usize {
        self.whole_bytes() - self.key_at() + OVERHEAD_BYTES
    }

    /// Returns the [size](Self::size) of a record with a key and a value of these lengths.
    pub fn size_of(key_len: usize, value_len: usize) -> usize {
        key_len + value_len + OVERHEAD_BYTES
    }

    /// Returns the size that the record takes in a shared page, or 0 if it has its own allocation.
    pub(super) fn page_bytes(&self) -> usize {
        let len = self.as_bytes().len();
        if len < LARGE_BYTES { len } else { 0 }
    }

    fn key_at(&self) -> usize {
        usize::from(self.as_bytes()[0] & !STUB_FLAG)
    }

    /// Returns the variable-length numbers in the header. The header does not store trailing zeros.
    #[inline]
    fn numbers(&self) -> impl Iterator<Item = u64> {
        decode_numbers(&self.as_bytes()[NUMBERS_AT..self.key_at()])
    }

    fn all_numbers(&self) -> [u64; LEASE + 1] {
        let mut numbers = [0; LEASE + 1];
        for (target, number) in numbers.iter_mut().zip(self.numbers()) {
            *target = number;
        }
        numbers
    }

    /// Returns the header's `nth` variable-length number, or 0 if the header omits it.
    #[inline(always)]
    fn number(&self, nth: usize) -> u64 {
        self.numbers().nth(nth).unwrap_or(0)
    }

    pub(super) fn tag(&self) -> RecordTag {
        let field = self.as_bytes()[TAG_AT..].first_chunk().expect("a record has a header");
        RecordTag(u64::from_le_bytes(*field))
    }

    #[inline]
    fn key_len(&self) -> usize {
        match self.as_bytes()[NUMBERS_AT..self.key_at()] {
            // Every search needs this length, which is the first number, and nearly always one
            // byte.
            [len @ ..0x80, ..] => len.into(),
            _ => self.long_key_len(),
        }
    }

    #[cold]
    fn long_key_len(&self) -> usize {
        usize::try_from(self.number(KEY_LEN)).expect("the key is inside the record")
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.as_bytes()[self.key_at()..][..self.key_len()]
    }

    /// Returns the header and the key.
    #[inline]
    fn head(&self) -> &[u8] {
        &self.as_bytes()[..self.key_at() + self.key_len()]
    }

    /// Returns the value. Panics if the record is a stub, whose value is only on disk.
    #[inline]
    pub fn value(&self) -> &[u8] {
        assert!(!self.is_stub(), "a stub is filled in before its value is used");
        &self.as_bytes()[self.key_at() + self.key_len()..]
    }

    pub fn main(&self) -> Revision {
        Revision::new(self.tag().main())
    }

    #[inline]
    pub fn position(&self) -> Position {
        (self.main(), u32::try_from(self.number(SUB)).expect("a sub-revision has 32 bits"))
    }

    /// Returns the first position after this record.
    pub fn next_position(&self) -> Position {
        let (main, sub) = self.position();
        (main, sub.checked_add(1).expect("no record of a store has the last sub-revision"))
    }

    /// Returns the revision that created the key, or 0 for a tombstone.
    pub fn create_revision(&self) -> Revision {
        let create = self.main().get().wrapping_sub(self.number(AGE));
        Revision::new(if self.is_tombstone() { 0 } else { create })
    }

    /// Returns the number of puts since the key was created, or 0 for a tombstone.
    pub fn version(&self) -> u64 {
        if self.is_tombstone() { 0 } else { self.number(UPDATES).wrapping_add(1) }
    }

    #[inline]
    pub fn lease(&self) -> LeaseId {
        LeaseId::new(self.number(LEASE))
    }

    pub fn is_tombstone(&self) -> bool {
        !self.tag().is_live()
    }

    /// Copies a small record to its own allocation, so that it does not keep a page in memory.
    pub fn detached(&self) -> Self {
        let bytes = self.as_bytes();
        if bytes.len() < LARGE_BYTES { Self(BytesSlice::from_bytes(bytes)) } else { self.clone() }
    }

    /// Returns whether both are the same record in memory. Does not read the record's bytes.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) && self.0.start() == other.0.start()
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_version(f, self, self.key(), (!self.is_stub()).then(|| self.value()))
    }
}

/// Formats a record for test output and debugging, with the given key and value.
///
/// `None` stands for a value that is not in memory.
pub(super) fn fmt_version(
    f: &mut fmt::Formatter<'_>,
    record: &Record,
    key: &[u8],
    value: Option<&[u8]>,
) -> fmt::Result {
    let (main, sub) = record.position();
    write!(f, "({main},{sub}) {}", key.escape_ascii())?;
    if record.is_tombstone() {
        return f.write_str(" deleted");
    }
    match value {
        Some(value) => write!(f, "={}", value.escape_ascii())?,
        None => write!(f, " with {} bytes on disk", record.value_len())?,
    }
    write!(f, " create {} version {}", record.create_revision(), record.version())?;
    let lease = record.lease();
    if lease.get() == 0 { Ok(()) } else { write!(f, " lease {lease}") }
}

#[cfg(test)]
mod tests;
