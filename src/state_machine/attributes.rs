//! Attributes: replicated data of the application, beside the keys of the store.
//!
//! An attribute has no revision, history, lease or event. All attributes are part of the head of a
//! state snapshot, which is encoded while the node waits, so their total size is limited. The
//! limits are constants, because all members must reject the same commands.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::{CommandResponse, Rejection};
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;

/// The maximum length of the key of an attribute.
const MAX_KEY_BYTES: usize = 1 << 10;

/// The maximum length of the value of an attribute.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// The maximum size of all attributes together.
pub(super) const MAX_ATTRIBUTES_BYTES: usize = 4 << 20;

/// The bytes that count toward the size of an attribute in addition to its key and its value.
const OVERHEAD_BYTES: usize = 64;

/// The maximum number of changes in one command. It equals the maximum number of attributes that
/// can exist.
const MAX_CHANGED_ATTRIBUTES: usize = MAX_ATTRIBUTES_BYTES / OVERHEAD_BYTES;

/// The new values of attributes. `None` deletes the attribute.
pub type AttributeChanges = BTreeMap<Bytes, Option<Bytes>>;

/// The attributes, in the order of their keys.
#[derive(Debug, Default)]
pub struct AttributeTable {
    by_key: BTreeMap<Bytes, Bytes>,
    /// The size of all attributes together.
    bytes: usize,
}

impl Encode for AttributeTable {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.by_key.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let by_key: BTreeMap<Bytes, Bytes> = Encode::decode_from(reader, what)?;
        let bytes = by_key.iter().map(|(key, value)| size_of_attribute(key, value)).sum();
        Ok(Self { by_key, bytes })
    }
}

impl AttributeTable {
    /// Makes all changes, or none if the result would be too large.
    pub(super) fn apply(&mut self, changes: &AttributeChanges) -> CommandResponse {
        let mut bytes = self.bytes;
        let mut existed = false;
        for (key, value) in changes {
            let old = self.by_key.get(key);
            existed |= old.is_some();
            bytes -= old.map_or(0, |old| size_of_attribute(key, old));
            bytes += value.as_ref().map_or(0, |value| size_of_attribute(key, value));
        }
        if bytes > MAX_ATTRIBUTES_BYTES {
            return CommandResponse::Rejected(Rejection::AttributesFull(bytes));
        }
        self.bytes = bytes;
        for (key, value) in changes {
            // Copy the key and the value. A slice would keep the command's whole message in memory.
            let copy = Bytes::copy_from_slice;
            match value {
                Some(value) => self.by_key.insert(copy(key), copy(value)),
                None => self.by_key.remove(key),
            };
        }
        CommandResponse::AttributeSet { existed }
    }

    /// Returns the keys and values of the attributes in a range.
    pub fn list(&self, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        self.range(range).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.by_key.get(key)
    }

    /// Returns the value of the first attribute in a range.
    pub(super) fn first_value(&self, range: &KeyRange) -> Option<&Bytes> {
        self.range(range).next().map(|(_, value)| value)
    }

    /// Returns whether a table from a snapshot is within the limits.
    pub(super) fn is_valid(&self) -> bool {
        self.by_key.iter().all(|(key, value)| check_attribute(key, value).is_ok())
            && self.bytes <= MAX_ATTRIBUTES_BYTES
    }

    fn range(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let from_start = self.by_key.range::<[u8], _>((Included(range.start()), Unbounded));
        from_start.take_while(|(key, _)| range.contains(key))
    }
}

/// Counts the changes of the attributes on this node, for readers on other threads.
///
/// The counter is not replicated. It increases before the node publishes any revision that follows
/// the attribute change.
#[derive(Clone, Debug, Default)]
pub struct AttributesVersion(Arc<AtomicU64>);

impl AttributesVersion {
    pub(super) fn increase(&self) {
        self.0.fetch_add(1, Ordering::Release);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }
}

/// Returns the error for a write that would raise the total size of the attributes to `bytes`.
pub(super) fn attributes_full_error(bytes: usize) -> Error {
    let text = format!(
        "the attributes would have {bytes} bytes (limit {MAX_ATTRIBUTES_BYTES}): delete some first"
    );
    Error::new(ErrorKind::TooLarge, text)
}

fn size_of_attribute(key: &[u8], value: &[u8]) -> usize {
    OVERHEAD_BYTES + key.len() + value.len()
}

/// Checks the number of the changes, and the lengths of their keys and values.
pub fn check_attribute_changes(changes: &AttributeChanges) -> Result<()> {
    if changes.len() > MAX_CHANGED_ATTRIBUTES {
        let count = changes.len();
        let text =
            format!("too many attributes in one write: {count} (limit {MAX_CHANGED_ATTRIBUTES})");
        return Err(Error::new(ErrorKind::TooLarge, text));
    }
    for (key, value) in changes {
        check_attribute(key, value.as_deref().unwrap_or(&[]))?;
    }
    Ok(())
}

fn check_attribute(key: &Bytes, value: &[u8]) -> Result<()> {
    KeyRange::key(key.clone()).check()?;
    let lengths = [("key", key.len(), MAX_KEY_BYTES), ("value", value.len(), MAX_VALUE_BYTES)];
    for (part, len, limit) in lengths {
        if len > limit {
            let text =
                format!("the {part} of an attribute is too long: {len} bytes (limit {limit})");
            return Err(Error::new(ErrorKind::TooLarge, text));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::state_machine::{Genesis, StateMachine};

    #[test]
    fn a_snapshot_increases_the_version_that_readers_have() {
        let mut machine = StateMachine::new(Genesis::default());
        let version = machine.attributes_version().clone();
        for expected in 1..=2 {
            machine.replace(StateMachine::new(Genesis::default()));
            assert_eq!(version.get(), expected);
        }
    }
}
