//! The names of locks and similar types, and where their keys are.

use std::ops::Deref;

use bytes::Bytes;

use crate::api::ReservedKind;
use crate::error::Result;

/// The name that the user has given to a lock or a similar type. It dereferences to that name.
#[derive(Clone, Debug)]
pub(super) struct ObjectName {
    name: Bytes,
    kind: ReservedKind,
    /// Whether the object uses ordinary keys with the prefix `name/`, as etcd's clients expect.
    /// Otherwise it uses reserved keys.
    pub(super) has_etcd_layout: bool,
}

impl ObjectName {
    pub(super) fn new(kind: ReservedKind, name: Bytes) -> Self {
        Self { name, kind, has_etcd_layout: false }
    }

    /// Returns the prefix of the keys, which ends with "/". Fails if the name is empty.
    pub(super) fn directory(&self) -> Result<Bytes> {
        let reserved = self.kind.directory(&self.name)?;
        Ok(if self.has_etcd_layout { [&self.name[..], b"/"].concat().into() } else { reserved })
    }

    /// Returns the directory, followed by `rest`.
    pub(super) fn key(&self, rest: &str) -> Result<Bytes> {
        Ok([&self.directory()?[..], rest.as_bytes()].concat().into())
    }
}

impl Deref for ObjectName {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.name
    }
}
