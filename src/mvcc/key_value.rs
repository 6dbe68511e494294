//! [`KeyValue`], the public type for one version of a key.

use std::fmt;

use bytes::{BufMut, Bytes};

use super::record::{Position, Record, fmt_version};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, encode_len};
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};

/// A key and its value at some revision.
///
/// It never changes, and it is cheap to clone. A `KeyValue` shares its allocation with up to 64 KiB
/// of other keys and values, and keeps them in memory. If you keep many `KeyValue`s for a long
/// time, copy their keys and values instead.
#[derive(Clone)]
pub struct KeyValue {
    record: Record,
    /// The length of the key prefix that a scoped store hides. Never longer than the key.
    hidden_prefix_len: u32,
    /// Whether the value is hidden because the caller requested only keys.
    hides_value: bool,
}

impl KeyValue {
    /// Wraps a record. The record may be a tombstone only in an event that reports a deletion.
    pub(crate) fn new(record: Record) -> Self {
        Self { record, hidden_prefix_len: 0, hides_value: false }
    }

    /// Returns a copy with its own allocation, so that caching it keeps no shared page in memory.
    pub(crate) fn detached(&self) -> Self {
        // Leave a large hidden value out of the copy. `value_len` reports 0 for a hidden value, so
        // a cache would hold the bytes without counting them.
        let record = if self.hides_value { self.record.to_stub() } else { self.record.detached() };
        Self { record, ..*self }
    }

    /// Hides the value.
    pub(crate) fn without_value(mut self) -> Self {
        self.hides_value = true;
        self
    }

    /// Hides `prefix` at the start of the key.
    ///
    /// A key that does not start with `prefix` is left unchanged. Only a faulty member sends such a
    /// key to a client.
    pub(crate) fn without_prefix(mut self, prefix: &[u8]) -> Self {
        let len = if self.record.key().starts_with(prefix) { prefix.len() } else { 0 };
        self.hidden_prefix_len = u32::try_from(len).expect("a key is shorter than 4 GiB");
        self
    }

    /// Returns an upper bound for the encoded size. The length prefix takes up to 5 bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let hidden = if self.hides_value { self.record.value_len() } else { 0 };
        5 + self.record.whole_bytes() - hidden - self.hidden_prefix_len as usize
    }

    /// Returns whether the value is requested, but must still be read from the disk.
    pub(crate) fn lacks_value(&self) -> bool {
        !self.hides_value && self.record.is_stub()
    }

    /// Returns the length of [`value`](Self::value), even if the value is still on disk.
    pub(crate) fn value_len(&self) -> usize {
        if self.hides_value { 0 } else { self.record.value_len() }
    }

    pub(crate) fn record(&self) -> &Record {
        &self.record
    }

    /// Replaces the record by an equivalent one, for example after its value was read from disk.
    pub(super) fn set_record(&mut self, record: Record) {
        self.record = record;
    }

    /// Returns the position of the change that wrote this version.
    pub(crate) fn position(&self) -> Position {
        self.record.position()
    }

    /// Returns the key.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().key(), b"color");
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn key(&self) -> &[u8] {
        &self.record.key()[self.hidden_prefix_len as usize..]
    }

    /// Returns the value. Empty for a deletion, and if the read requested only keys.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().value(), b"green");
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn value(&self) -> &[u8] {
        if self.hides_value { &[] } else { self.record.value() }
    }

    /// Returns the key as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](ErrorKind::Undecodable) if the key is not valid UTF-8.
    pub fn key_str(&self) -> Result<&str> {
        decode_text(self.key(), format_args!("the key \"{}\"", self.key().escape_ascii()))
    }

    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](ErrorKind::Undecodable) if the value is not valid UTF-8.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("port", "8080").wait()?;
    /// let port: u16 = store.get("port").wait()?.kv.unwrap().value_str()?.parse()?;
    /// assert_eq!(port, 8080);
    /// # anyhow::Ok(())
    /// ```
    pub fn value_str(&self) -> Result<&str> {
        decode_text(self.value(), format_args!("the value of \"{}\"", self.key().escape_ascii()))
    }

    /// Returns the value as [`Bytes`], without copying it.
    ///
    /// Like a [`KeyValue`], the `Bytes` keep up to 64 KiB of other data in memory. Copy the value
    /// if you keep it for a long time.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// let kept: quorate::Bytes = store.get("color").wait()?.kv.unwrap().value_bytes();
    /// assert_eq!(kept, "green");
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn value_bytes(&self) -> Bytes {
        if self.value().is_empty() {
            return Bytes::new();
        }
        Bytes::from_owner(ValueOwner(self.record.clone()))
    }

    /// Returns the revision of the put that created the key.
    ///
    /// A put on a deleted key creates the key again, with a new create revision.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let created = store.put("color", "green").wait()?.header.revision;
    /// store.put("color", "blue").wait()?;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().create_revision(), created);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn create_revision(&self) -> Revision {
        self.record.create_revision()
    }

    /// Returns the revision of the put that wrote this version.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// let modified = store.put("color", "blue").wait()?.header.revision;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().mod_revision(), modified);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn mod_revision(&self) -> Revision {
        self.record.main()
    }

    /// Returns the version: 1 for the put that created the key, and 1 more for each later put.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// store.put("color", "blue").wait()?;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().version(), 2);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn version(&self) -> u64 {
        self.record.version()
    }

    /// Returns the lease that the key is attached to, or `None` if it has none.
    ///
    /// The key is deleted when the lease ends.
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// store.put("color", "green").wait()?;
    /// assert_eq!(store.get("color").wait()?.kv.unwrap().lease(), None);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn lease(&self) -> Option<LeaseId> {
        Some(self.lease_or_zero()).filter(|lease| lease.get() != 0)
    }

    /// Returns the lease as commands and records store it, with 0 for none.
    pub(crate) fn lease_or_zero(&self) -> LeaseId {
        self.record.lease()
    }

    /// Returns whether the key is reserved: it belongs to a lock, a queue or a similar type.
    ///
    /// Such a key contains the bytes `\xffquorate/`. Ranges, watchers and caches skip it by
    /// default: see [`RangeRead::include_reserved`](crate::kv::RangeRead::include_reserved).
    ///
    /// ```
    /// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
    /// let guard = store.lock("stock").acquire().wait()?;
    /// assert!(store.get(guard.key()).wait()?.kv.unwrap().is_reserved());
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn is_reserved(&self) -> bool {
        super::reserved_prefix_len(self.record.key()).is_some()
    }
}

/// Returns bytes as text. `what` names them in the error.
pub(crate) fn decode_text<'a>(bytes: &'a [u8], what: fmt::Arguments<'_>) -> Result<&'a str> {
    std::str::from_utf8(bytes).map_err(|cause| {
        Error::new(ErrorKind::Undecodable, format!("{what} is not text")).because(cause)
    })
}

/// A `KeyValue` is encoded as a byte string that holds a record. Hidden parts are left out.
impl Encode for KeyValue {
    const MIN_BYTES: usize = 14;

    fn encode_to(&self, out: &mut impl ByteWriter) {
        let header;
        let parts: [&[u8]; 3] = if self.hidden_prefix_len == 0 && !self.record.is_stub() {
            let bytes = self.record.as_bytes();
            let hidden = self.record.value_len() - self.value_len();
            [&bytes[..bytes.len() - hidden], &[], &[]]
        } else {
            header = self.record.header_for_key(self.key().len());
            [&header, self.key(), self.value()]
        };
        encode_len(parts.iter().map(|part| part.len()).sum(), out);
        parts.iter().for_each(|part| out.buffer().put_slice(part));
    }

    /// Copies the record, so that it does not keep the whole input in memory.
    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let record = Record::detached_from_bytes(&Bytes::decode_from(reader, what)?).ok();
        // Reject the greatest sub-revision, because `Record::next_position` would overflow.
        let record = record.filter(|record| record.position().1 < u32::MAX);
        record.map(Self::new).ok_or(Malformed { what })
    }
}

impl PartialEq for KeyValue {
    fn eq(&self, other: &Self) -> bool {
        let metadata =
            |kv: &Self| (kv.create_revision(), kv.mod_revision(), kv.version(), kv.lease());
        let is_identical = self.record.ptr_eq(&other.record)
            && self.hidden_prefix_len == other.hidden_prefix_len
            && self.hides_value == other.hides_value;
        let is_value_equal = || {
            if self.lacks_value() || other.lacks_value() {
                return self.value_len() == other.value_len()
                    && self.record.digest() == other.record.digest();
            }
            self.value() == other.value()
        };
        is_identical
            || (metadata(self) == metadata(other) && self.key() == other.key() && is_value_equal())
    }
}

impl Eq for KeyValue {}

#[cfg(feature = "serde")]
impl serde::Serialize for KeyValue {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;

        use crate::base::text_or_bytes::TextOrBytes;

        let mut fields = serializer.serialize_struct("KeyValue", 6)?;
        fields.serialize_field("key", &TextOrBytes(self.key()))?;
        fields.serialize_field("value", &TextOrBytes(self.value()))?;
        fields.serialize_field("create_revision", &self.create_revision())?;
        fields.serialize_field("mod_revision", &self.mod_revision())?;
        fields.serialize_field("version", &self.version())?;
        fields.serialize_field("lease", &self.lease())?;
        fields.end()
    }
}

impl fmt::Debug for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_version(f, &self.record, self.key(), (!self.lacks_value()).then(|| self.value()))
    }
}

/// Keeps a record in memory while [`Bytes`] refer to its value.
struct ValueOwner(Record);

impl AsRef<[u8]> for ValueOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

#[cfg(test)]
mod tests;
