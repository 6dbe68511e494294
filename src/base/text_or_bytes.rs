//! Serializes keys and values, which are usually text (feature `serde`).
//!
//! Plain bytes would be a list of numbers in JSON, and escaped or lossy text would not be the key.
//! So valid UTF-8 is a string in the formats that people read, and all else stays bytes.

use bytes::Bytes;
use serde::{Serialize, Serializer};

pub(crate) struct TextOrBytes<'a>(pub(crate) &'a [u8]);

impl Serialize for TextOrBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(self.0) {
            Ok(text) if serializer.is_human_readable() => serializer.serialize_str(text),
            _ => serializer.serialize_bytes(self.0),
        }
    }
}

/// Serializes a field with the attribute `serde(with = "crate::base::text_or_bytes")`.
pub(crate) fn serialize<S: Serializer>(
    field: &impl BytesField,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    field.wrap().serialize(serializer)
}

/// The type of a field that contains keys or values.
pub(crate) trait BytesField {
    fn wrap(&self) -> impl Serialize;
}

impl BytesField for Bytes {
    fn wrap(&self) -> impl Serialize {
        TextOrBytes(self)
    }
}

impl<T: BytesField> BytesField for Option<T> {
    fn wrap(&self) -> impl Serialize {
        self.as_ref().map(T::wrap)
    }
}

impl<T: BytesField> BytesField for Vec<T> {
    fn wrap(&self) -> impl Serialize {
        Vec::from_iter(self.iter().map(T::wrap))
    }
}

impl<T: Serialize> BytesField for (Bytes, T) {
    fn wrap(&self) -> impl Serialize {
        (self.0.wrap(), &self.1)
    }
}
