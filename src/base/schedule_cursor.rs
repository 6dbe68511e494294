//! The cursor of a schedule: the only part of its record that members read, for an alarm.
//!
//! A record starts with its version and its cursor, in milliseconds since the Unix epoch.

use bytes::Bytes;

use super::codec::{ByteReader, Encode};

/// The format version, which is the first byte of a record. Records with an unknown version are
/// skipped.
pub(crate) const RECORD_VERSION: u64 = 1;

/// How far a cursor can be in the future before it is reported as ahead. The clocks of different
/// machines always differ a little.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// The maximum size of the version and the cursor.
const HEAD_BYTES: usize = 20;

/// Returns the cursor in a record, or `None` if this release cannot read it.
pub(crate) fn cursor_of(record: &[u8]) -> Option<u64> {
    let head = Bytes::copy_from_slice(&record[..record.len().min(HEAD_BYTES)]);
    let (version, cursor) = <(u64, u64)>::decode_from(&mut ByteReader::new(head), "cursor").ok()?;
    (version == RECORD_VERSION).then_some(cursor)
}

pub(crate) fn is_ahead(cursor: u64, now: u64) -> bool {
    cursor.saturating_sub(now) > CLOCK_TOLERANCE_MS
}
