//! Reserved keys: the keys of locks, queues and the other types that coordinate processes.
//!
//! ```text
//!   tenant/  \xffquorate/  lock/  users%2F7/  1f-a-7
//!   scope    marker        kind   name        chosen by the kind
//! ```
//!
//! So data, a lock and a queue can have one name, and the lock `a` is apart from the lock `a/b`. No
//! text contains the byte 255, so reserved keys sort after all text keys of their scope.

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::{Error, Result};
use crate::mvcc::RESERVED_MARKER;
pub use crate::mvcc::reserved_prefix_len;

/// What a reserved key belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservedKind {
    Queue,
}

impl ReservedKind {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Queue => b"queue",
        }
    }

    /// Returns the prefix of all keys of this kind, without a scope. It ends with "/".
    pub fn prefix(self) -> Bytes {
        [RESERVED_MARKER, self.name(), b"/"].concat().into()
    }

    /// Returns the prefix of all keys of `name`, without a scope. It ends with "/".
    ///
    /// Fails if the name is empty.
    pub fn directory(self, name: &[u8]) -> Result<Bytes> {
        if name.is_empty() {
            return Err(Error::invalid("the name is empty: a name has at least one byte"));
        }
        let mut directory = BytesMut::from(self.prefix());
        for byte in name {
            match byte {
                b'%' => directory.put_slice(b"%25"),
                b'/' => directory.put_slice(b"%2F"),
                byte => directory.put_u8(*byte),
            }
        }
        directory.put_u8(b'/');
        Ok(directory.freeze())
    }

    /// Splits a key of this kind into its directory, which includes its scope, and the rest.
    pub fn split(self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let named =
            key[reserved_prefix_len(key)?..].strip_prefix(self.name())?.strip_prefix(b"/")?;
        let name_len = named.iter().position(|byte| *byte == b'/')?;
        Some(key.split_at(key.len() - named.len() + name_len + 1))
    }
}

/// Returns the prefix of the keys that a range deletion skips, if `key` is one of them.
///
/// A range that starts among reserved keys is meant for them, and skips only those of queues.
pub(super) fn protected_prefix<'k>(range_start: &[u8], key: &'k [u8]) -> Option<&'k [u8]> {
    let prefix = &key[..reserved_prefix_len(key)?];
    if range_start.starts_with(prefix) {
        return ReservedKind::Queue.split(key).map(|(directory, _)| directory);
    }
    Some(prefix)
}
