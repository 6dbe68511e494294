//! The parts of reserved keys that the store recognizes, and the rule by which reads skip them.
//!
//! `state_machine/reserved.rs` has the layout of these keys, and builds them from these constants.

use bytes::Bytes;

use super::KeyRange;

/// The bytes that mark a key as reserved. They follow the scope, which is the key's prefix.
pub const RESERVED_MARKER: &[u8] = b"\xffquorate/";

/// The kind in the keys of a queue. It follows the marker.
pub const QUEUE_KIND: &[u8] = b"queue";

/// What follows the directory of a queue in the key of a job's value.
pub const VALUE_PART: &[u8] = b"value/";

/// What follows the directory of a queue in the key of a job's last error.
pub const ERROR_PART: &[u8] = b"error/";

/// What follows the directory of a queue in the key of a job's result.
pub const RESULT_PART: &[u8] = b"result/";

/// Returns the length of `key` up to the end of the marker, or `None` if the key is not reserved.
pub fn reserved_prefix_len(key: &[u8]) -> Option<usize> {
    // Most keys are text, which cannot contain the marker, and which is quick to recognize.
    if key.is_ascii() {
        return None;
    }
    let at = key.windows(RESERVED_MARKER.len()).position(|window| window == RESERVED_MARKER)?;
    Some(at + RESERVED_MARKER.len())
}

/// Whether a read or a watcher returns the reserved keys of its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservedKeys {
    Included,
    Skipped,
}

impl ReservedKeys {
    /// Decides for a request for `range`, which asks to skip reserved keys if `asks_to_skip`.
    ///
    /// If the range itself starts at a reserved key, the caller wants such keys.
    pub fn of_request(range: &KeyRange, asks_to_skip: bool) -> Self {
        if asks_to_skip && reserved_prefix_len(range.start()).is_none() {
            Self::Skipped
        } else {
            Self::Included
        }
    }

    /// Returns whether the read leaves out `key`, which includes the prefix of its scope.
    pub fn skips(self, key: &[u8]) -> bool {
        self == Self::Skipped && reserved_prefix_len(key).is_some()
    }

    /// Returns the key after which an ascending read continues once it has examined `key`.
    ///
    /// After a skipped key, the read jumps over the reserved keys of that scope, because a queue
    /// can have millions of them.
    pub fn resume_after(self, key: &[u8]) -> Bytes {
        match reserved_prefix_len(key) {
            // The kinds are text, so all keys that the library writes are before this bound.
            Some(len) if self == Self::Skipped => {
                [&key[..len], &[u8::MAX]].concat().max(key.to_vec()).into()
            }
            _ => Bytes::copy_from_slice(key),
        }
    }
}

/// Returns whether `key` holds the state of a job, and not one of its values.
///
/// The state machine reads these records in each transition, and cannot wait for the disk then.
pub(super) fn is_job_record(key: &[u8]) -> bool {
    let strip_kind = |len: usize| key[len..].strip_prefix(QUEUE_KIND)?.strip_prefix(b"/");
    let Some(named) = reserved_prefix_len(key).and_then(strip_kind) else { return false };
    let part = named.splitn(2, |byte| *byte == b'/').nth(1).unwrap_or_default();
    ![VALUE_PART, ERROR_PART, RESULT_PART].iter().any(|data| part.starts_with(data))
}
