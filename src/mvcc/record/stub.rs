//! Conversions between whole records and stubs, and the properties that both forms share.

use append_only_bytes::BytesSlice;
use twox_hash::XxHash3_64;

use super::{
    MAX_PINNED_JOB_BYTES, MAX_PINNED_VALUE_BYTES, NUMBERS_AT, Position, Record, RecordTag,
    STUB_FLAG, STUB_TAIL_BYTES, SUB, TAG_AT, decode_numbers,
};
use crate::base::codec::{checksum, put_len};
use crate::base::ids::Revision;
use crate::mvcc::reserved_keys::is_job_record;

impl Record {
    pub fn is_stub(&self) -> bool {
        Self::is_encoded_stub(self.as_bytes())
    }

    pub fn is_encoded_stub(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|first| first & STUB_FLAG != 0)
    }

    /// Reads only the position from an encoded record. Returns `None` if the header is unreadable.
    pub fn encoded_position(bytes: &[u8]) -> Option<Position> {
        let header = bytes.get(..usize::from(bytes.first()? & !STUB_FLAG))?;
        let tag = RecordTag(u64::from_le_bytes(*header.get(TAG_AT..)?.first_chunk()?));
        let sub = decode_numbers(&header[NUMBERS_AT..]).nth(SUB).unwrap_or(0);
        Some((Revision::new(tag.main()), u32::try_from(sub).ok()?))
    }

    /// Returns the length of the value, whether it is in memory or on disk.
    #[inline]
    pub fn value_len(&self) -> usize {
        match self.as_bytes().last_chunk::<STUB_TAIL_BYTES>() {
            Some(&[a, b, c, d, ..]) if self.is_stub() => u32::from_le_bytes([a, b, c, d]) as usize,
            _ => self.value().len(),
        }
    }

    /// Returns the record's encoded length with its value included, even if the record is a stub.
    #[inline]
    pub fn whole_bytes(&self) -> usize {
        if self.is_stub() { self.head().len() + self.value_len() } else { self.as_bytes().len() }
    }

    /// Returns the length of the value if it may leave the memory, or else 0.
    #[inline]
    pub fn large_value_bytes(&self) -> usize {
        let len = self.value_len();
        let is_pinned = len <= MAX_PINNED_VALUE_BYTES
            || (len <= MAX_PINNED_JOB_BYTES && is_job_record(self.key()));
        if is_pinned { 0 } else { len }
    }

    /// Returns the memory that an eviction of this record frees.
    pub fn evictable_bytes(&self) -> usize {
        if self.is_stub() { 0 } else { self.large_value_bytes() }
    }

    /// Returns a hash of the position, the metadata, the key and the value.
    pub fn digest(&self) -> u64 {
        XxHash3_64::oneshot_with_seed(u64::from_le_bytes(self.stub_tail()), &self.head()[TAG_AT..])
    }

    /// Appends a 32-bit length and the record to `out`. Writes a stub if the value is evictable.
    pub fn put_as_stub(&self, out: &mut Vec<u8>) {
        if self.evictable_bytes() == 0 {
            put_len(out, self.as_bytes().len());
            out.extend_from_slice(self.as_bytes());
            return;
        }
        let head = self.head();
        put_len(out, head.len() + STUB_TAIL_BYTES);
        out.push(head[0] | STUB_FLAG);
        out.extend_from_slice(&head[1..]);
        out.extend_from_slice(&self.stub_tail());
    }

    /// Copies the record to its own allocation. The copy is a stub if the value is evictable.
    pub fn to_stub(&self) -> Self {
        let mut item = Vec::new();
        self.put_as_stub(&mut item);
        Self(BytesSlice::from_bytes(&item[size_of::<u32>()..]))
    }

    /// Decodes `bytes`, which should be the same record as this stub, but with the value included.
    ///
    /// Returns `None` if this record is not a stub, or if `bytes` do not match it.
    pub fn with_value(&self, bytes: &[u8]) -> Option<Self> {
        let own_head = self.head();
        let (head, value) = bytes.split_at_checked(own_head.len())?;
        let is_whole_form = self.is_stub()
            && head[0] == own_head[0] & !STUB_FLAG
            && head[1..] == own_head[1..]
            && value.len() == self.value_len()
            && tail_of(value) == self.stub_tail();
        is_whole_form.then(|| Self(BytesSlice::from_bytes(bytes)))
    }

    /// Returns the length and the CRC of the value.
    pub(super) fn stub_tail(&self) -> [u8; STUB_TAIL_BYTES] {
        match self.as_bytes().last_chunk() {
            Some(tail) if self.is_stub() => *tail,
            _ => tail_of(self.value()),
        }
    }

    /// Returns whether the key is followed by exactly a length and a CRC, as in a valid stub.
    ///
    /// The length must be large enough for an evicted value.
    pub(super) fn has_valid_stub_tail(&self) -> bool {
        self.as_bytes().len() == self.head().len() + STUB_TAIL_BYTES && self.large_value_bytes() > 0
    }
}

fn tail_of(value: &[u8]) -> [u8; STUB_TAIL_BYTES] {
    (u64::from(checksum(0, value)) << 32 | value.len() as u64).to_le_bytes()
}
