//! The marker of reserved keys. `state_machine/reserved.rs` has their layout.

use super::KeyRange;

/// The bytes that mark a key as reserved. They follow the scope, which is the key's prefix.
pub const RESERVED_MARKER: &[u8] = b"\xffquorate/";

/// Returns the length of `key` up to the end of the marker, or `None` if the key is not reserved.
pub fn reserved_prefix_len(key: &[u8]) -> Option<usize> {
    // Most keys are text, which cannot contain the marker, and which is quick to recognize.
    if key.is_ascii() {
        return None;
    }
    let at = key.windows(RESERVED_MARKER.len()).position(|window| window == RESERVED_MARKER)?;
    Some(at + RESERVED_MARKER.len())
}

/// Returns whether to leave out `key` when reading `range` without reserved keys.
///
/// If `range` itself starts at a reserved key, the caller wants such keys, so none is left out.
pub fn is_skipped(range: &KeyRange, key: &[u8]) -> bool {
    reserved_prefix_len(key).is_some() && reserved_prefix_len(range.start()).is_none()
}

/// Returns whether `key` holds the state of a job, and not one of its values.
///
/// The state machine reads these records in each transition, and cannot wait for the disk then.
pub(super) fn is_job_record(key: &[u8]) -> bool {
    let Some(prefix_len) = reserved_prefix_len(key) else { return false };
    let Some(in_queues) = key[prefix_len..].strip_prefix(b"queue/") else { return false };
    let part = in_queues.split(|byte| *byte == b'/').nth(1);
    !matches!(part, Some(b"value" | b"error" | b"result"))
}
