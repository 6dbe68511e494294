//! The marker of reserved keys. `state_machine/reserved.rs` has their layout.

use super::KeyRange;

/// Follows the scope in every reserved key.
pub const RESERVED_MARKER: &[u8] = b"\xffquorate/";

/// Returns the length of the scope and the marker, or `None` if the key is not reserved.
pub fn reserved_prefix_len(key: &[u8]) -> Option<usize> {
    // Few keys have the first byte of the marker, and the search for one byte is fast.
    if !key.contains(&RESERVED_MARKER[0]) {
        return None;
    }
    let at = key.windows(RESERVED_MARKER.len()).position(|window| window == RESERVED_MARKER)?;
    Some(at + RESERVED_MARKER.len())
}

/// Returns whether a read of `range` that skips reserved keys skips `key`.
///
/// A range that starts at a reserved key is meant for such keys, and skips nothing.
pub fn is_skipped(range: &KeyRange, key: &[u8]) -> bool {
    reserved_prefix_len(key).is_some() && reserved_prefix_len(range.start()).is_none()
}
