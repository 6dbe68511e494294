//! Binary encoding: checksums, headers and values.
//!
//! - The *headers* of files and messages have fixed offsets. They consist of little-endian integers
//!   and of byte strings with a 32-bit length in front.
//! - A *value* implements [`Encode`], usually by listing its fields once ([`impl_encode`]). The
//!   writer or reader determines the [`IntegerFormat`]: commands and state snapshots are compact,
//!   and the frequent messages between members have integers of a fixed width.
//!
//! Decoding never panics, and never allocates much more than the size of its input. Invalid input
//! is an error that names the value being read.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::base::entry::{ConfState, ConfStep, SnapshotMetadata};
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};
use crate::base::vec_map::VecMap;

/// The error for a value that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} is truncated or out of range")]
pub struct Malformed {
    pub what: &'static str,
}

/// How a value stores its integers and lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IntegerFormat {
    /// Each byte holds 7 bits of the number, starting with the lowest bits. A byte's highest bit is
    /// set if another byte follows.
    Compact,
    /// Little-endian: 8 bytes for an integer, and 4 for a length.
    FixedWidth,
}

/// A buffer that values are appended to. A plain [`BytesMut`] has the compact format.
pub trait ByteWriter {
    fn format(&self) -> IntegerFormat;

    fn buffer(&mut self) -> &mut BytesMut;

    /// Appends one byte. `BufMut::put_u8` does the same, but calls `memcpy` for it.
    #[inline]
    fn put_byte(&mut self, byte: u8) {
        self.buffer().extend_from_slice(&[byte]);
    }
}

impl ByteWriter for BytesMut {
    fn format(&self) -> IntegerFormat {
        IntegerFormat::Compact
    }

    fn buffer(&mut self) -> &mut BytesMut {
        self
    }
}

/// Appends values with integers of a fixed width. [`ByteReader::fixed_width`] reads them.
#[derive(Debug)]
pub struct FixedWidthWriter<'a>(pub &'a mut BytesMut);

impl ByteWriter for FixedWidthWriter<'_> {
    fn format(&self) -> IntegerFormat {
        IntegerFormat::FixedWidth
    }

    fn buffer(&mut self) -> &mut BytesMut {
        self.0
    }
}

/// Decodes values from the front of a buffer. Byte strings are slices of the buffer, not copies.
#[derive(Clone, Debug)]
pub struct ByteReader {
    rest: Bytes,
    format: IntegerFormat,
    /// The number of list items that may still be decoded, in all lists together.
    max_items: usize,
    /// The remaining nesting depth. Each call of `nested` uses one level while it runs.
    max_levels: usize,
}

impl ByteReader {
    /// Creates a reader of compact values.
    pub fn new(bytes: Bytes) -> Self {
        Self::with_limits(bytes, usize::MAX, 0)
    }

    /// Creates a reader of values with integers of a fixed width.
    pub fn fixed_width(bytes: Bytes) -> Self {
        Self { format: IntegerFormat::FixedWidth, ..Self::new(bytes) }
    }

    /// Creates a reader that limits the total number of list items and the nesting depth.
    ///
    /// The input's size alone does not limit memory use well, because an item can take a few bytes
    /// when encoded and hundreds of bytes in memory. `max_levels` applies to
    /// [`nested`](Self::nested).
    pub fn with_limits(bytes: Bytes, max_items: usize, max_levels: usize) -> Self {
        Self { rest: bytes, format: IntegerFormat::Compact, max_items, max_levels }
    }

    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub fn u8(&mut self, what: &'static str) -> Result<u8, Malformed> {
        self.rest.try_get_u8().map_err(|_| Malformed { what })
    }

    pub fn u32(&mut self, what: &'static str) -> Result<u32, Malformed> {
        self.rest.try_get_u32_le().map_err(|_| Malformed { what })
    }

    pub fn u64(&mut self, what: &'static str) -> Result<u64, Malformed> {
        self.rest.try_get_u64_le().map_err(|_| Malformed { what })
    }

    /// Takes exactly `len` bytes.
    pub fn take(&mut self, len: usize, what: &'static str) -> Result<Bytes, Malformed> {
        if len > self.rest.len() {
            return Err(Malformed { what });
        }
        Ok(self.rest.split_to(len))
    }

    /// Takes a byte string with a 32-bit length prefix.
    pub fn bytes(&mut self, what: &'static str) -> Result<Bytes, Malformed> {
        let len = self.u32(what)?;
        self.take(usize::try_from(len).map_err(|_| Malformed { what })?, what)
    }

    /// Reads a list's 32-bit item count. Each item must take at least `min_item_bytes` bytes.
    ///
    /// Fails if the remaining bytes cannot hold that many items, so callers can safely allocate
    /// memory for all of them.
    pub fn count(&mut self, min_item_bytes: usize, what: &'static str) -> Result<usize, Malformed> {
        let count = usize::try_from(self.u32(what)?).map_err(|_| Malformed { what })?;
        if count > self.rest.len() / min_item_bytes.max(1) {
            return Err(Malformed { what });
        }
        Ok(count)
    }

    /// Calls `decode` for one level of a recursive type. Fails if the nesting is too deep.
    pub fn nested<T>(
        &mut self,
        what: &'static str,
        decode: impl FnOnce(&mut Self) -> Result<T, Malformed>,
    ) -> Result<T, Malformed> {
        let max_levels = self.max_levels;
        self.max_levels = max_levels.checked_sub(1).ok_or(Malformed { what })?;
        let value = decode(self);
        self.max_levels = max_levels;
        value
    }

    /// Returns all remaining bytes.
    pub fn into_rest(self) -> Bytes {
        self.rest
    }

    /// Fails if any bytes are left.
    pub fn expect_end(self, what: &'static str) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { Err(Malformed { what }) }
    }
}

/// Writes a length in 32 bits.
pub fn put_len(out: &mut impl BufMut, len: usize) {
    out.put_u32_le(u32::try_from(len).expect("requests and messages are far smaller than 4 GiB"));
}

/// Writes a byte string with a 32-bit length prefix.
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put_slice(bytes);
}

/// Returns the byte strings that [`put_bytes`] has written, up to the first incomplete one.
pub fn byte_strings(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, after) = rest.split_first_chunk()?;
        let (item, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        rest = after;
        Some(item)
    })
}

/// Computes the CRC-32 of `bytes`, starting from `seed`.
///
/// The checksums of a file's records are chained: the first record uses seed 0, and each later
/// record uses the previous record's checksum. The check therefore detects stale records that
/// remain in the file after an incomplete write.
pub fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

/// A type with exactly one encoding for each value, in each [`IntegerFormat`].
///
/// Decoding accepts only that encoding. So encoding a decoded value always reproduces the original
/// bytes.
pub trait Encode: Sized {
    /// A lower bound for a value's size in the fixed-width format. A list's decoder uses it to
    /// reject an impossible item count before allocating memory.
    const MIN_BYTES: usize = 1;

    fn encode_to(&self, out: &mut impl ByteWriter);

    /// Decodes a value. `what` is its name for errors.
    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed>;
}

/// Decodes a value that takes all of the remaining bytes.
pub fn decode_all<T: Encode>(mut reader: ByteReader, what: &'static str) -> Result<T, Malformed> {
    let value = T::decode_from(&mut reader, what)?;
    reader.expect_end(what)?;
    Ok(value)
}

/// Implements [`Encode`] from the fields of a struct, or the variants of an enum and their tags.
///
/// The order of the fields and the tags define the format. Fields after `skip` are not encoded. A
/// variant with `if check` is decoded only if that function accepts the input after the tag.
macro_rules! impl_encode {
    (struct $name:ident) => {
        impl $crate::base::codec::Encode for $name {
            fn encode_to(&self, _: &mut impl $crate::base::codec::ByteWriter) {}

            fn decode_from(
                _: &mut $crate::base::codec::ByteReader,
                _what: &'static str,
            ) -> ::std::result::Result<Self, $crate::base::codec::Malformed> {
                Ok(Self)
            }
        }
    };
    (struct $name:ident { $($field:ident),+ $(; skip $($skipped:ident),+)? }) => {
        impl $crate::base::codec::Encode for $name {
            fn encode_to(&self, out: &mut impl $crate::base::codec::ByteWriter) {
                $($crate::base::codec::Encode::encode_to(&self.$field, out);)+
            }

            fn decode_from(
                reader: &mut $crate::base::codec::ByteReader,
                _what: &'static str,
            ) -> ::std::result::Result<Self, $crate::base::codec::Malformed> {
                $(let $field = $crate::base::codec::Encode::decode_from(
                    reader,
                    concat!(stringify!($name), ".", stringify!($field)),
                )?;)+
                Ok(Self { $($field,)+ $($($skipped: Default::default(),)+)? })
            }
        }
    };
    (enum $name:ident {
        $(
            $tag:literal: $variant:ident $(($($item:ident),+))? $({ $($field:ident),+ })?
            $(if $check:ident)?
        ),+ $(,)?
    }) => {
        impl $crate::base::codec::Encode for $name {
            fn encode_to(&self, out: &mut impl $crate::base::codec::ByteWriter) {
                match self {
                    $(Self::$variant $(($($item),+))? $({ $($field),+ })? => {
                        out.put_byte($tag);
                        $($($crate::base::codec::Encode::encode_to($item, out);)+)?
                        $($($crate::base::codec::Encode::encode_to($field, out);)+)?
                    })+
                }
            }

            fn decode_from(
                reader: &mut $crate::base::codec::ByteReader,
                what: &'static str,
            ) -> ::std::result::Result<Self, $crate::base::codec::Malformed> {
                match reader.u8(what)? {
                    $($tag $(if $check(reader))? => {
                        $($(let $item = $crate::base::codec::Encode::decode_from(
                            reader,
                            concat!(stringify!($name), "::", stringify!($variant)),
                        )?;)+)?
                        $($(let $field = $crate::base::codec::Encode::decode_from(
                            reader,
                            concat!(stringify!($variant), ".", stringify!($field)),
                        )?;)+)?
                        Ok(Self::$variant $(($($item),+))? $({ $($field),+ })?)
                    })+
                    _ => Err($crate::base::codec::Malformed { what }),
                }
            }
        }
    };
}

/// Writes a tag and the fields of its variant, for an enum that [`impl_encode`] does not fit.
macro_rules! put_variant {
    ($out:ident, $tag:expr $(, $field:ident)*) => {{
        $out.put_byte($tag);
        $($field.encode_to($out);)*
    }};
}

pub(crate) use {impl_encode, put_variant};

impl Encode for u64 {
    #[inline]
    fn encode_to(&self, out: &mut impl ByteWriter) {
        if out.format() == IntegerFormat::FixedWidth {
            out.buffer().put_u64_le(*self);
            return;
        }
        let mut rest = *self;
        while rest > 0x7f {
            out.put_byte(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        out.put_byte(rest.to_le_bytes()[0]);
    }

    #[inline]
    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        if reader.format == IntegerFormat::FixedWidth {
            return reader.u64(what);
        }
        let mut number = 0;
        for (at, &byte) in reader.rest.iter().take(10).enumerate() {
            let shift = 7 * at;
            let bits = Self::from(byte & 0x7f);
            number |= bits << shift;
            if byte < 0x80 {
                // Reject a redundant trailing zero byte, and bits beyond the 64th. Otherwise a
                // number would have several encodings.
                let is_valid = (byte > 0 || shift == 0) && bits << shift >> shift == bits;
                reader.rest.advance(at + 1);
                return if is_valid { Ok(number) } else { Err(Malformed { what }) };
            }
        }
        Err(Malformed { what })
    }
}

/// Implements [`Encode`] for types that are encoded as another type.
///
/// The syntax is `Other: Type: value => to, from;`. The expression `to` converts `value` from
/// `Type` to `Other`. The expression `from` converts it back, and yields `None` if it is invalid.
macro_rules! impl_encode_as {
    ($as:ty: $($type:ty: $value:ident => $to:expr, $from:expr;)+) => {$(
        impl Encode for $type {
            fn encode_to(&self, out: &mut impl ByteWriter) {
                let $value = self;
                <$as>::encode_to(&$to, out);
            }

            fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
                let $value = <$as>::decode_from(reader, what)?;
                $from.ok_or(Malformed { what })
            }
        }
    )+};
}

impl_encode_as! {
    u64:
    i16: number => u64::from(number.cast_unsigned()),
        u16::try_from(number).ok().map(u16::cast_signed);
    u8: number => u64::from(*number), Self::try_from(number).ok();
    u16: number => u64::from(*number), Self::try_from(number).ok();
    u32: number => u64::from(*number), Self::try_from(number).ok();
    Duration: span => crate::base::time::nanos(*span), Some(Self::from_nanos(span));
    usize: number => *number as u64, Self::try_from(number).ok();
    BootId: id => id.get(), Some(Self::new(id));
    ClusterId: id => id.get(), Some(Self::new(id));
    Incarnation: id => id.get(), Some(Self::new(id));
    Index: id => id.get(), Some(Self::new(id));
    LeaseId: id => id.get(), Some(Self::new(id));
    NodeId: id => id.get(), Some(Self::new(id));
    Revision: id => id.get(), Some(Self::new(id));
    Term: id => id.get(), Some(Self::new(id));
}

impl_encode_as! {
    Bytes:
    String: text => Bytes::copy_from_slice(text.as_bytes()), Self::from_utf8(text.to_vec()).ok();
}

impl Encode for bool {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        out.put_byte(u8::from(*self));
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        match reader.u8(what)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed { what }),
        }
    }
}

/// Writes the length of a byte string or of a list.
pub fn encode_len(len: usize, out: &mut impl ByteWriter) {
    match out.format() {
        IntegerFormat::Compact => len.encode_to(out),
        IntegerFormat::FixedWidth => put_len(out.buffer(), len),
    }
}

impl Encode for Bytes {
    const MIN_BYTES: usize = 4;

    fn encode_to(&self, out: &mut impl ByteWriter) {
        encode_len(self.len(), out);
        out.buffer().extend_from_slice(self);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        if reader.format == IntegerFormat::FixedWidth {
            return reader.bytes(what);
        }
        let len = usize::decode_from(reader, what)?;
        reader.take(len, what)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.is_some().encode_to(out);
        if let Some(value) = self {
            value.encode_to(out);
        }
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let is_some = bool::decode_from(reader, what)?;
        if is_some { T::decode_from(reader, what).map(Some) } else { Ok(None) }
    }
}

impl<T: Encode> Encode for Box<T> {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        T::encode_to(self, out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        T::decode_from(reader, what).map(Self::new)
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.0.encode_to(out);
        self.1.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Ok((A::decode_from(reader, what)?, B::decode_from(reader, what)?))
    }
}

/// Writes the number of items in a list, and then the items.
pub fn encode_items<'a, T: Encode + 'a>(
    items: impl ExactSizeIterator<Item = &'a T>,
    out: &mut impl ByteWriter,
) {
    encode_len(items.len(), out);
    items.for_each(|item| item.encode_to(out));
}

/// Decodes the number of items in a list, and then the items.
fn decode_items<T: Encode>(
    reader: &mut ByteReader,
    what: &'static str,
) -> Result<Vec<T>, Malformed> {
    let (count, capacity) = match reader.format {
        // Do not preallocate: the count is unchecked, and an item can be far larger in memory than
        // in its compact encoding.
        IntegerFormat::Compact => (usize::decode_from(reader, what)?, 0),
        IntegerFormat::FixedWidth => {
            let count = reader.count(T::MIN_BYTES, what)?;
            (count, count)
        }
    };
    reader.max_items = reader.max_items.checked_sub(count).ok_or(Malformed { what })?;
    let mut items = Vec::with_capacity(capacity);
    for _ in 0..count {
        items.push(T::decode_from(reader, what)?);
    }
    Ok(items)
}

/// Implements [`Encode`] for lists: the number of items, then the items.
macro_rules! impl_encode_list {
    ($($list:ident),+) => {$(
        impl<T: Encode> Encode for $list<T> {
            fn encode_to(&self, out: &mut impl ByteWriter) {
                encode_items(self.iter(), out);
            }

            fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
                decode_items(reader, what).map(Self::from)
            }
        }
    )+};
}

impl_encode_list!(Vec, VecDeque);

/// Implements [`Encode`] for maps: the number of entries, then the entries, ascending by key.
macro_rules! impl_encode_map {
    ($($map:ident),+) => {$(
        impl<K: Encode + Ord, V: Encode> Encode for $map<K, V> {
            fn encode_to(&self, out: &mut impl ByteWriter) {
                encode_len(self.len(), out);
                for (key, value) in self.iter() {
                    key.encode_to(out);
                    value.encode_to(out);
                }
            }

            fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
                let items: Vec<(K, V)> = decode_items(reader, what)?;
                if !items.is_sorted_by(|(a, _), (b, _)| a < b) {
                    return Err(Malformed { what });
                }
                Ok(items.into_iter().collect())
            }
        }
    )+};
}

impl_encode_map!(BTreeMap, VecMap);

/// A configuration has four lists of members and a flag, with integers of a fixed width in every
/// `IntegerFormat`. The consensus module checks whether a decoded configuration is valid.
impl Encode for ConfState {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        for list in [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next] {
            list.encode_to(&mut FixedWidthWriter(out.buffer()));
        }
        self.auto_leave.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        let mut list = || -> Result<Vec<NodeId>, Malformed> {
            let count = reader.count(8, "member list")?;
            (0..count).map(|_| Ok(NodeId::new(reader.u64("member id")?))).collect()
        };
        let voters = list()?;
        let learners = list()?;
        let voters_outgoing = list()?;
        let learners_next = list()?;
        let auto_leave = bool::decode_from(reader, "auto leave")?;
        Ok(Self { voters, learners, voters_outgoing, learners_next, auto_leave })
    }
}

impl_encode!(struct SnapshotMetadata { index, term, conf });
impl_encode!(enum ConfStep { 1: Voter(id), 2: Learner(id), 3: Remove(id) });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_what_was_written() {
        let mut out = BytesMut::new();
        out.put_u32_le(7);
        put_bytes(&mut out, b"key");
        out.put_u64_le(9);
        let mut reader = ByteReader::new(out.freeze());
        assert_eq!(reader.u32("n"), Ok(7));
        assert_eq!(reader.bytes("key").as_deref(), Ok(b"key".as_slice()));
        assert_eq!(reader.u64("m"), Ok(9));
        assert_eq!(reader.expect_end("end"), Ok(()));
    }

    #[test]
    fn a_length_beyond_the_end_is_an_error_and_allocates_nothing() {
        let mut out = BytesMut::new();
        out.put_u32_le(u32::MAX);
        out.put_u8(1);
        let mut reader = ByteReader::new(out.clone().freeze());
        assert_eq!(reader.bytes("value"), Err(Malformed { what: "value" }));
        let mut reader = ByteReader::new(out.freeze());
        assert_eq!(reader.count(4, "entries"), Err(Malformed { what: "entries" }));
    }

    #[test]
    fn each_number_has_one_encoding() {
        let encoded = |number: u64| {
            let mut out = BytesMut::new();
            number.encode_to(&mut out);
            out.freeze()
        };
        let decoded = |bytes: Bytes| decode_all::<u64>(ByteReader::new(bytes), "n").ok();
        let numbers = (0..64).flat_map(|bits| [1_u64 << bits, (1 << bits) - 1]).chain([u64::MAX]);
        for number in numbers {
            let bytes = encoded(number);
            assert_eq!(decoded(bytes.clone()), Some(number));
            let last = bytes.len() - 1;
            assert_eq!(decoded(bytes.slice(..last)), None, "truncated");
            let longer = [&bytes[..last], &[bytes[last] | 0x80, 0]].concat();
            assert_eq!(decoded(longer.into()), None, "one byte too many");
        }
        let too_large = [&[0xff; 9][..], &[2]].concat();
        assert_eq!(decoded(too_large.into()), None);
    }

    #[test]
    fn the_writer_determines_the_format() {
        let value = (Index::new(300), (true, vec![Bytes::from("k")]));
        let mut compact = BytesMut::new();
        let mut fixed = BytesMut::new();
        value.encode_to(&mut compact);
        value.encode_to(&mut FixedWidthWriter(&mut fixed));
        assert_eq!(compact[..], [0xac, 2, 1, 1, 1, b'k']);
        assert_eq!(fixed[..], [44, 1, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 0, 1, 0, 0, 0, b'k']);
        assert_eq!(decode_all(ByteReader::new(compact.freeze()), "value"), Ok(value.clone()));
        assert_eq!(decode_all(ByteReader::fixed_width(fixed.freeze()), "value"), Ok(value));
    }
}
