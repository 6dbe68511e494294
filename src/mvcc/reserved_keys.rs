//! The marker of reserved keys. `state_machine/reserved.rs` has their layout.

use super::KeyRange;

/// The bytes that mark a key as reserved. They follow the scope, which is the key's prefix.
pub const RESERVED_MARKER: &[u8] = b"\xffquorate/";

/// Returns the length of `key` up to the end of the marker, or `None` if the key is not reserved.
pub fn reserved_prefix_len(key: &[u8]) -> Option<usize> {
    // Fast path: few keys contain the marker's first byte, and searching for one byte is cheap.
    if !key.contains(&RESERVED_MARKER[0]) {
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
