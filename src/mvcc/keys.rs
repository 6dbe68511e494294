//! Key ranges: one key, an interval of keys, or all keys from a given key on.

use std::fmt;
use std::ops::{Bound, Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use bytes::Bytes;

use crate::error::{Error, Result};

/// The smallest valid key. As the end of a range, it means "no end".
pub(super) const MIN_KEY: &[u8] = &[0];

/// A range of keys: one key, a half-open interval, or all keys from a given key on.
///
/// Keys are byte strings in lexicographic order. A string or a byte vector converts into the range
/// of that single key. To select all keys that start with it, use [`prefix`](Self::prefix). Rust's
/// ranges convert too, and so does a pair of [`Bound`]s.
///
/// An interval whose end is not after its start is empty. As in etcd, a read or a deletion of it
/// succeeds and finds no key, but a watcher fails with [`is_invalid`](crate::Error::is_invalid),
/// because it would wait forever.
///
/// No key is empty. A request for a range that starts at an empty key fails with
/// [`is_invalid`](crate::Error::is_invalid). So if a key is empty by accident, `key..` does not
/// select all keys. To select all keys, use `..`.
///
/// ```
/// use quorate::KeyRange;
/// use std::ops::Bound;
///
/// assert!(KeyRange::key("a").contains(b"a"));
/// assert!(!KeyRange::key("a").contains(b"ab"));
/// assert!(KeyRange::prefix("a").contains(b"ab"));
/// assert!(KeyRange::from("a".."c").contains(b"b"));
/// assert!(!KeyRange::from("a".."c").contains(b"c"));
/// assert!(KeyRange::from("a"..="c").contains(b"c"));
/// assert!(!KeyRange::from((Bound::Excluded("a"), Bound::Unbounded)).contains(b"a"));
/// assert!(KeyRange::from("a"..).contains(b"zzz"));
/// assert!(KeyRange::from(..).contains(&[0]));
/// assert_eq!(KeyRange::from("a"), KeyRange::key("a"));
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// Empty only if the caller passed an empty key, which [`KeyRange::check`] rejects.
    start: Bytes,
    /// The end of the range, encoded as in etcd's requests. It is empty if the range is the single
    /// key `start`, and [`MIN_KEY`] if the range has no end. Otherwise it is the first key after
    /// the range.
    end: Bytes,
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    pub fn key(key: impl IntoBytes) -> Self {
        Self { start: key.into_bytes(), end: Bytes::new() }
    }

    /// Returns the range of all keys that start with `prefix`. An empty prefix selects all keys.
    ///
    /// ```
    /// # use quorate::KeyRange;
    /// assert_eq!(KeyRange::prefix("jobs/"), KeyRange::from("jobs/".."jobs0"));
    /// assert_eq!(KeyRange::prefix(""), KeyRange::all());
    /// ```
    pub fn prefix(prefix: impl IntoBytes) -> Self {
        let start = prefix.into_bytes();
        if start.is_empty() {
            return Self::all();
        }
        // To get the end of the range, increment the last byte that is not 0xff, and drop the rest.
        let end = match start.iter().rposition(|&byte| byte != 0xff) {
            Some(at) => [&start[..at], &[start[at] + 1]].concat().into(),
            None => Bytes::from_static(MIN_KEY),
        };
        Self { start, end }
    }

    /// Returns the range of all keys.
    pub fn all() -> Self {
        Self::from(Bytes::from_static(MIN_KEY)..)
    }

    /// Returns the range that the fields `key` and `range_end` of etcd's requests describe.
    ///
    /// - If `range_end` is empty, the range contains only `key`.
    /// - If `range_end` is a single zero byte, the range contains all keys from `key` on.
    /// - Otherwise `range_end` is the first key after the range.
    pub fn from_etcd(key: impl IntoBytes, range_end: impl IntoBytes) -> Self {
        Self { start: key.into_bytes(), end: range_end.into_bytes() }
    }

    /// Returns the interval from `start`, inclusive, to `end`, exclusive.
    fn between(start: Bytes, end: Bytes) -> Self {
        if end.as_ref() > MIN_KEY {
            return Self { start, end };
        }
        // No key is before `end`, so the range is empty. Store it as `start..start`, because `end`
        // has a special meaning here: an empty `end` means a single key, and `MIN_KEY` means no
        // end. If `start` is `MIN_KEY`, `start..start` would also have no end, so use a larger key.
        let start = if start == MIN_KEY { Bytes::from_static(&[0, 0]) } else { start };
        Self { end: start.clone(), start }
    }

    /// Returns the keys of this interval from `key` on. The interval must contain `key`.
    pub(crate) fn starting_at(&self, key: Bytes) -> Self {
        Self { start: key, end: self.end.clone() }
    }

    /// Returns the keys of this range before `key`, which must not be after its end.
    pub(crate) fn before(&self, key: Bytes) -> Self {
        Self::between(self.start.clone(), key)
    }

    /// See [`from_etcd`](Self::from_etcd).
    pub(crate) fn from_wire(key: Bytes, range_end: Bytes) -> Self {
        Self::from_etcd(key, range_end)
    }

    /// Returns the `key` and the `range_end` that describe this range in etcd's requests.
    pub(crate) fn to_wire(&self) -> (Bytes, Bytes) {
        (self.start.clone(), self.end.clone())
    }

    /// Returns the same range with `prefix` before each key.
    ///
    /// If this range has no end, the result ends after the last key that starts with `prefix`.
    pub(crate) fn add_prefix(&self, prefix: &Bytes) -> Self {
        let join = |key: &[u8]| Bytes::from([prefix.as_ref(), key].concat());
        let end = match self.end.as_ref() {
            [] => Bytes::new(),
            MIN_KEY => Self::prefix(prefix.clone()).end,
            end => join(end),
        };
        Self { start: join(&self.start), end }
    }

    /// Reverses [`add_prefix`](Self::add_prefix).
    pub(crate) fn strip_prefix(&self, prefix: &[u8]) -> Self {
        let strip = |key: &Bytes| key.slice(prefix.len().min(key.len())..);
        let end = match self.end.as_ref() {
            [] => Bytes::new(),
            end if end.starts_with(prefix) => strip(&self.end),
            _ => Bytes::from_static(MIN_KEY),
        };
        Self { start: strip(&self.start), end }
    }

    /// Returns an error if the range starts at the empty key, which no request may use.
    pub(crate) fn check(&self) -> Result<()> {
        Self::check_key(&self.start)
    }

    /// Returns an error if the key is empty.
    pub(crate) fn check_key(key: &[u8]) -> Result<()> {
        if key.is_empty() {
            return Err(Error::invalid("the key is empty: a key has at least one byte"));
        }
        Ok(())
    }

    /// Returns the first key that the range can contain.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// Returns the key if this is the range of a single key.
    pub fn single(&self) -> Option<&[u8]> {
        self.end.is_empty().then_some(self.start.as_ref())
    }

    /// Returns the exclusive end of an interval. `None` for a single key or a range without an end.
    pub fn end(&self) -> Option<&[u8]> {
        Some(self.end.as_ref()).filter(|end| *end > MIN_KEY)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end.as_ref() {
            [] => key == self.start,
            MIN_KEY => key >= self.start.as_ref(),
            end => key >= self.start.as_ref() && key < end,
        }
    }
}

/// Returns the smallest key after `key`.
pub(crate) fn key_after(key: &[u8]) -> Bytes {
    [key, MIN_KEY].concat().into()
}

/// A key, a value or a name: text or bytes, borrowed or owned.
///
/// Borrowed text and bytes are copied, and owned ones are not. A `&Bytes` is shared without a copy.
///
/// ```
/// use quorate::{IntoBytes, KeyRange};
///
/// let key = format!("jobs/{}", 7);
/// assert_eq!(KeyRange::key(&key), KeyRange::key(key.as_bytes()));
/// assert_eq!((&key).into_bytes(), key.into_bytes());
/// ```
pub trait IntoBytes {
    /// Converts the text or the bytes.
    fn into_bytes(self) -> Bytes;
}

/// Implements [`IntoBytes`] and the conversion into the range of a single key.
///
/// The macro is called with an explicit list of types, because an implementation for every
/// `Into<Bytes>` would conflict with the conversions of `Range`, `RangeFrom`, `RangeTo` and
/// `RangeFull`.
macro_rules! impl_into_bytes {
    ($($key:ty: $value:ident => $bytes:expr),+ $(,)?) => {$(
        impl IntoBytes for $key {
            fn into_bytes(self) -> Bytes {
                let $value = self;
                $bytes
            }
        }

        impl From<$key> for KeyRange {
            fn from(key: $key) -> Self {
                Self::key(key)
            }
        }
    )+};
}

impl_into_bytes! {
    Bytes: bytes => bytes,
    &Bytes: bytes => bytes.clone(),
    String: text => text.into(),
    &String: text => Bytes::copy_from_slice(text.as_bytes()),
    &str: text => Bytes::copy_from_slice(text.as_bytes()),
    &&str: text => Bytes::copy_from_slice(text.as_bytes()),
    Vec<u8>: bytes => bytes.into(),
    &Vec<u8>: bytes => Bytes::copy_from_slice(bytes),
    &[u8]: bytes => Bytes::copy_from_slice(bytes),
    &&[u8]: bytes => Bytes::copy_from_slice(bytes),
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<const N: usize> From<[u8; N]> for KeyRange {
    fn from(key: [u8; N]) -> Self {
        Self::key(key)
    }
}

impl<const N: usize> From<&[u8; N]> for KeyRange {
    fn from(key: &[u8; N]) -> Self {
        Self::key(key)
    }
}

impl<K: IntoBytes> From<Range<K>> for KeyRange {
    fn from(range: Range<K>) -> Self {
        Self::between(range.start.into_bytes(), range.end.into_bytes())
    }
}

impl<K: IntoBytes> From<RangeFrom<K>> for KeyRange {
    fn from(range: RangeFrom<K>) -> Self {
        Self { start: range.start.into_bytes(), end: Bytes::from_static(MIN_KEY) }
    }
}

impl<K: IntoBytes> From<RangeTo<K>> for KeyRange {
    fn from(range: RangeTo<K>) -> Self {
        Self::between(Bytes::from_static(MIN_KEY), range.end.into_bytes())
    }
}

impl<K: IntoBytes> From<RangeInclusive<K>> for KeyRange {
    fn from(range: RangeInclusive<K>) -> Self {
        let (first, last) = range.into_inner();
        Self::from((Bound::Included(first), Bound::Included(last)))
    }
}

impl<K: IntoBytes> From<RangeToInclusive<K>> for KeyRange {
    fn from(range: RangeToInclusive<K>) -> Self {
        Self::from((Bound::Unbounded, Bound::Included(range.end)))
    }
}

impl<K: IntoBytes> From<(Bound<K>, Bound<K>)> for KeyRange {
    fn from((start, end): (Bound<K>, Bound<K>)) -> Self {
        let start = match start.map(K::into_bytes) {
            Bound::Unbounded => Bytes::from_static(MIN_KEY),
            Bound::Excluded(key) if !key.is_empty() => key_after(&key),
            // An empty key stays empty, so that the request fails instead of selecting all keys.
            Bound::Included(key) | Bound::Excluded(key) => key,
        };
        match end.map(K::into_bytes) {
            Bound::Unbounded => Self::from(start..),
            Bound::Included(key) => Self::between(start, key_after(&key)),
            Bound::Excluded(key) => Self::between(start, key),
        }
    }
}

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> Self {
        Self::all()
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.start.escape_ascii())?;
        match self.end.as_ref() {
            [] => Ok(()),
            MIN_KEY => f.write_str(".."),
            end => write!(f, "..\"{}\"", end.escape_ascii()),
        }
    }
}

#[cfg(test)]
mod tests;
