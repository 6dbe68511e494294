//! Reserved keys: the keys of locks, queues and the other types that coordinate processes.
//!
//! ```text
//!   tenant/  \xffquorate/  lock/  users%2F7/  1f-a-7
//!   scope    marker        kind   name        chosen by the kind
//! ```
//!
//! With this layout, a data key, a lock and a queue can share a name, and the keys of the lock `a`
//! do not overlap those of the lock `a/b`. No text contains the byte 255, so reserved keys sort
//! after all text keys of their scope.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::{Error, Result};
pub use crate::mvcc::reserved_prefix_len;
use crate::mvcc::{QUEUE_KIND, RESERVED_MARKER};

/// The kind of coordination primitive that a reserved key belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservedKind {
    Barrier,
    DoubleBarrier,
    Election,
    Group,
    Lock,
    Queue,
    RwLock,
    Schedule,
    Semaphore,
    Shards,
}

impl ReservedKind {
    const ALL: &[Self] = &[
        Self::Barrier,
        Self::DoubleBarrier,
        Self::Election,
        Self::Group,
        Self::Lock,
        Self::Queue,
        Self::RwLock,
        Self::Schedule,
        Self::Semaphore,
        Self::Shards,
    ];

    fn name(self) -> &'static [u8] {
        match self {
            Self::Barrier => b"barrier",
            Self::DoubleBarrier => b"double-barrier",
            Self::Election => b"election",
            Self::Group => b"group",
            Self::Lock => b"lock",
            Self::Queue => QUEUE_KIND,
            Self::RwLock => b"rw-lock",
            Self::Schedule => b"schedule",
            Self::Semaphore => b"semaphore",
            Self::Shards => b"shards",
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
        Ok([RESERVED_MARKER, self.name(), b"/", &escape_name(name), b"/"].concat().into())
    }

    /// Splits a key of this kind into its directory and the rest. The directory includes the scope.
    pub fn split(self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let named =
            key[reserved_prefix_len(key)?..].strip_prefix(self.name())?.strip_prefix(b"/")?;
        let name_len = named.iter().position(|byte| *byte == b'/')?;
        Some(key.split_at(key.len() - named.len() + name_len + 1))
    }
}

/// Returns the prefix of the keys that a range deletion must skip along with `key`. Returns `None`
/// if `key` need not be skipped.
///
/// A range deletion normally skips all reserved keys. If `range_start` is itself among the reserved
/// keys, the caller means to delete them, so only the keys of queues are skipped.
pub fn protected_prefix<'k>(range_start: &[u8], key: &'k [u8]) -> Option<&'k [u8]> {
    let prefix = &key[..reserved_prefix_len(key)?];
    if range_start.starts_with(prefix) {
        return ReservedKind::Queue.split(key).map(|(directory, _)| directory);
    }
    Some(prefix)
}

/// Escapes "/" and "%" in a name, so that the name forms a single segment of a key.
pub fn escape_name(name: &[u8]) -> Vec<u8> {
    let special = name.iter().filter(|byte| matches!(byte, b'%' | b'/')).count();
    let mut escaped = Vec::with_capacity(name.len() + 2 * special);
    for byte in name {
        match byte {
            b'%' => escaped.put_slice(b"%25"),
            b'/' => escaped.put_slice(b"%2F"),
            byte => escaped.put_u8(*byte),
        }
    }
    escaped
}

/// Reverses [`escape_name`].
pub fn unescape_name(mut escaped: &[u8]) -> Bytes {
    let mut name = BytesMut::with_capacity(escaped.len());
    loop {
        let (byte, rest) = match escaped {
            [] => return name.freeze(),
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'2', b'F', rest @ ..] => (b'/', rest),
            [byte, rest @ ..] => (*byte, rest),
        };
        name.put_u8(byte);
        escaped = rest;
    }
}

/// The parts of a reserved key. `Display` shows it in the user's terms: `the lock "users/7"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservedKey<'a> {
    pub scope: &'a [u8],
    pub kind: ReservedKind,
    /// The name without escapes.
    pub name: Bytes,
    /// What follows the directory.
    pub rest: &'a [u8],
}

impl<'a> ReservedKey<'a> {
    /// Parses a reserved key. Returns `None` unless it has a known kind and a name followed by "/".
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let ReservedParts { scope, kind, escaped_name, rest } = ReservedParts::parse(key)?;
        Some(Self { scope, kind, name: unescape_name(escaped_name), rest })
    }
}

/// Like [`ReservedKey`], but without the allocation for the name.
pub(super) struct ReservedParts<'a> {
    scope: &'a [u8],
    pub(super) kind: ReservedKind,
    escaped_name: &'a [u8],
    pub(super) rest: &'a [u8],
}

impl<'a> ReservedParts<'a> {
    pub(super) fn parse(key: &'a [u8]) -> Option<Self> {
        let prefix_len = reserved_prefix_len(key)?;
        let mut parts = key[prefix_len..].splitn(3, |byte| *byte == b'/');
        let kind = parts.next()?;
        let escaped_name = parts.next()?;
        let rest = parts.next()?;
        let kind = *ReservedKind::ALL.iter().find(|known| known.name() == kind)?;
        Some(Self { scope: &key[..prefix_len - RESERVED_MARKER.len()], kind, escaped_name, rest })
    }
}

impl fmt::Display for ReservedKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} \"{}\"", self.kind.name().escape_ascii(), self.name.escape_ascii())?;
        if !self.scope.is_empty() {
            write!(f, " in the scope \"{}\"", self.scope.escape_ascii())?;
        }
        Ok(())
    }
}
