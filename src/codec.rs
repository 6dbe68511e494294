//! Binary encoding: checksums, and two kinds of formats.
//!
//! - The *headers* of files and messages have fixed offsets. They consist of little-endian integers
//!   and of byte strings with a 32-bit length in front.
//! - *Values*, such as commands and state snapshots, are compact. A type implements [`Encode`],
//!   usually by listing its fields once ([`impl_encode`]).
//!
//! Decoding never panics, and never allocates much more than the size of its input. Invalid input
//! is an error that names the value being read.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::entry::{ConfState, ConfStep, SnapshotMetadata};
use crate::ids::{BootId, ClusterId, Incarnation, Index, LeaseId, NodeId, Revision, Term};

/// The error for a value that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} is truncated or out of range")]
pub struct Malformed {
    pub what: &'static str,
}

/// Decodes values from the front of a buffer. Byte strings are slices of the buffer, not copies.
#[derive(Clone, Debug)]
pub struct ByteReader {
    rest: Bytes,
    /// The number of list items that may still be decoded, in all lists together.
    max_items: usize,
    /// The number of levels that may still be nested in the current value.
    max_levels: usize,
}

impl ByteReader {
    pub fn new(bytes: Bytes) -> Self {
        Self::with_limits(bytes, usize::MAX, 0)
    }

    /// Limits the number of items in all lists together, and the depth of [`nested`](Self::nested).
    ///
    /// An item can take a few bytes when encoded and hundreds of bytes in memory.
    pub fn with_limits(bytes: Bytes, max_items: usize, max_levels: usize) -> Self {
        Self { rest: bytes, max_items, max_levels }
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

    /// Takes the number of the items that follow. Each item has at least `min_item_bytes` bytes.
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

    /// Decodes a value that can contain values of its own type.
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

/// Writes a byte string with a 32-bit length prefix. Callers pass much less than 4 GiB.
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    out.put_slice(bytes);
}

/// Computes the CRC-32 of `bytes`, starting from `seed`, which is 0 for the first record.
///
/// Each later record uses the checksum of the previous record as its seed. The check therefore
/// detects stale records that remain in the file after an incomplete write.
pub fn checksum(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

/// Writes a cluster configuration: four lists of members, each with a length prefix, and a flag.
pub fn put_conf(out: &mut BytesMut, conf: &ConfState) {
    for list in [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next] {
        out.put_u32_le(u32::try_from(list.len()).unwrap_or(u32::MAX));
        for id in list {
            out.put_u64_le(id.get());
        }
    }
    out.put_u8(u8::from(conf.auto_leave));
}

/// Reads a cluster configuration. The consensus module checks whether it is valid.
pub fn read_conf(reader: &mut ByteReader) -> Result<ConfState, Malformed> {
    let mut list = || -> Result<Vec<NodeId>, Malformed> {
        let count = reader.count(8, "member list")?;
        (0..count).map(|_| Ok(NodeId::new(reader.u64("member id")?))).collect()
    };
    let (voters, learners, voters_outgoing, learners_next) = (list()?, list()?, list()?, list()?);
    let auto_leave = match reader.u8("auto leave")? {
        0 => false,
        1 => true,
        _ => return Err(Malformed { what: "auto leave" }),
    };
    Ok(ConfState { voters, learners, voters_outgoing, learners_next, auto_leave })
}

/// A type with exactly one encoding for each value.
///
/// Decoding accepts nothing else, so a decoded value always has its original bytes when it is
/// encoded again.
pub trait Encode: Sized {
    fn encode_to(&self, out: &mut BytesMut);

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
/// The order of the fields and the tags define the format. Fields after `skip` are not encoded.
macro_rules! impl_encode {
    (struct $name:ident { $($field:ident),+ $(; skip $($skipped:ident),+)? }) => {
        impl $crate::codec::Encode for $name {
            fn encode_to(&self, out: &mut ::bytes::BytesMut) {
                $($crate::codec::Encode::encode_to(&self.$field, out);)+
            }

            fn decode_from(
                reader: &mut $crate::codec::ByteReader,
                _what: &'static str,
            ) -> ::std::result::Result<Self, $crate::codec::Malformed> {
                $(let $field = $crate::codec::Encode::decode_from(
                    reader,
                    concat!(stringify!($name), ".", stringify!($field)),
                )?;)+
                Ok(Self { $($field,)+ $($($skipped: Default::default(),)+)? })
            }
        }
    };
    (enum $name:ident {
        $($tag:literal: $variant:ident $(($item:ident))? $({ $($field:ident),+ })?),+ $(,)?
    }) => {
        impl $crate::codec::Encode for $name {
            fn encode_to(&self, out: &mut ::bytes::BytesMut) {
                match self {
                    $(Self::$variant $(($item))? $({ $($field),+ })? => {
                        ::bytes::BufMut::put_u8(out, $tag);
                        $($crate::codec::Encode::encode_to($item, out);)?
                        $($($crate::codec::Encode::encode_to($field, out);)+)?
                    })+
                }
            }

            fn decode_from(
                reader: &mut $crate::codec::ByteReader,
                what: &'static str,
            ) -> ::std::result::Result<Self, $crate::codec::Malformed> {
                match reader.u8(what)? {
                    $($tag => {
                        $(let $item = $crate::codec::Encode::decode_from(
                            reader,
                            concat!(stringify!($name), "::", stringify!($variant)),
                        )?;)?
                        $($(let $field = $crate::codec::Encode::decode_from(
                            reader,
                            concat!(stringify!($variant), ".", stringify!($field)),
                        )?;)+)?
                        Ok(Self::$variant $(($item))? $({ $($field),+ })?)
                    })+
                    _ => Err($crate::codec::Malformed { what }),
                }
            }
        }
    };
}

pub(crate) use impl_encode;

/// An integer takes 7 bits for each byte, the lowest first. The highest bit of a byte is set if
/// another byte follows.
impl Encode for u64 {
    fn encode_to(&self, out: &mut BytesMut) {
        let mut rest = *self;
        while rest > 0x7f {
            out.put_u8(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        out.put_u8(rest.to_le_bytes()[0]);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = reader.u8(what)?;
            let bits = Self::from(byte & 0x7f);
            number |= bits << shift;
            if byte < 0x80 {
                // The last byte is 0 only if it is also the first, and no bit is beyond the 64th.
                let is_valid = (byte > 0 || shift == 0) && bits << shift >> shift == bits;
                return if is_valid { Ok(number) } else { Err(Malformed { what }) };
            }
        }
        Err(Malformed { what })
    }
}

/// Implements [`Encode`] for types that are encoded as another type.
macro_rules! impl_encode_as {
    ($as:ty: $($type:ty: $value:ident => $to:expr, $from:expr;)+) => {$(
        impl Encode for $type {
            fn encode_to(&self, out: &mut BytesMut) {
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
    u16: number => u64::from(*number), Self::try_from(number).ok();
    usize: number => u64::try_from(*number).unwrap_or(u64::MAX), Self::try_from(number).ok();
    bool: flag => u64::from(*flag), (flag < 2).then_some(flag == 1);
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

impl Encode for Bytes {
    fn encode_to(&self, out: &mut BytesMut) {
        self.len().encode_to(out);
        out.put_slice(self);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let len = usize::decode_from(reader, what)?;
        reader.take(len, what)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode_to(&self, out: &mut BytesMut) {
        self.is_some().encode_to(out);
        self.iter().for_each(|value| value.encode_to(out));
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        bool::decode_from(reader, what)?.then(|| T::decode_from(reader, what)).transpose()
    }
}

impl<T: Encode> Encode for Box<T> {
    fn encode_to(&self, out: &mut BytesMut) {
        T::encode_to(self, out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        T::decode_from(reader, what).map(Self::new)
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode_to(&self, out: &mut BytesMut) {
        self.0.encode_to(out);
        self.1.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Ok((A::decode_from(reader, what)?, B::decode_from(reader, what)?))
    }
}

/// Decodes the number of items in a list, and then the items.
fn decode_items<T: Encode, L: FromIterator<T>>(
    reader: &mut ByteReader,
    what: &'static str,
) -> Result<L, Malformed> {
    let count = usize::decode_from(reader, what)?;
    reader.max_items = reader.max_items.checked_sub(count).ok_or(Malformed { what })?;
    (0..count).map(|_| T::decode_from(reader, what)).collect()
}

/// Implements [`Encode`] for lists: the number of items, then the items.
macro_rules! impl_encode_list {
    ($($list:ident),+) => {$(
        impl<T: Encode> Encode for $list<T> {
            fn encode_to(&self, out: &mut BytesMut) {
                self.len().encode_to(out);
                self.iter().for_each(|item| item.encode_to(out));
            }

            fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
                decode_items(reader, what)
            }
        }
    )+};
}

impl_encode_list!(Vec, VecDeque);

impl<K: Encode + Ord, V: Encode> Encode for BTreeMap<K, V> {
    fn encode_to(&self, out: &mut BytesMut) {
        self.len().encode_to(out);
        for (key, value) in self {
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

/// A configuration has the same format as in file headers.
impl Encode for ConfState {
    fn encode_to(&self, out: &mut BytesMut) {
        put_conf(out, self);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        read_conf(reader)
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
}
