//! Takes valid JSON apart as text, so that every number and every unchanged part survives.
//!
//! The libraries for JSON patches work on `serde_json::Value`, which rounds large numbers. A merge
//! patch also cannot write `null`, or change an element of an array.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::de::IgnoredAny;

/// The depth up to which `serde_json` decodes. It skips deeper values, which stay opaque here.
const MAX_DEPTH: usize = 128;

/// Identifies a [`JsonText`] among the parts of all texts that exist at the same time.
pub(super) type TextId = usize;

/// A value in a JSON text.
#[derive(Clone, Copy)]
pub(super) struct JsonText<'a> {
    pub(super) text: &'a str,
    /// The number of values around this value.
    depth: usize,
}

/// A member of an object.
#[derive(Clone, Copy)]
pub(super) struct JsonMember<'a> {
    /// The name as it is written, with its quotes.
    pub(super) name: &'a str,
    pub(super) value: JsonText<'a>,
}

/// The members of an object, by their decoded names.
pub(super) type JsonMembers<'a> = BTreeMap<String, JsonMember<'a>>;

impl<'a> JsonText<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text: text.trim(), depth: 0 }
    }

    pub(super) fn id(self) -> TextId {
        self.text.as_ptr().addr()
    }

    /// Returns the members of an object, or `None` for any other value.
    pub(super) fn members(self) -> Option<JsonMembers<'a>> {
        let member = |&[name, value]: &[Self; 2]| {
            Some((serde_json::from_str(name.text).ok()?, JsonMember { name: name.text, value }))
        };
        self.split('{')?.as_chunks().0.iter().map(member).collect()
    }

    /// Returns the elements of an array, or `None` for any other value.
    pub(super) fn elements(self) -> Option<Vec<Self>> {
        self.split('[')
    }

    /// Returns the names and the values between the brackets.
    fn split(self, bracket: char) -> Option<Vec<Self>> {
        let mut rest = self.text.strip_prefix(bracket).filter(|_| self.depth < MAX_DEPTH)?;
        let mut items = Vec::new();
        loop {
            rest = rest.trim_start_matches([',', ':', ' ', '\t', '\n', '\r']);
            if rest.starts_with([']', '}']) {
                return Some(items);
            }
            let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
            values.next()?.ok()?;
            let (text, after) = rest.split_at(values.byte_offset());
            items.push(Self { text, depth: self.depth + 1 });
            rest = after;
        }
    }

    /// Returns the text with all members and elements sorted, because a `HashSet` has any order.
    pub(super) fn sorted(self) -> Cow<'a, str> {
        if let Some(members) = self.members() {
            let sorted = |member: &JsonMember<'_>| member_text(member.name, &member.value.sorted());
            return object_text(members.values().map(sorted)).into();
        }
        let Some(elements) = self.elements() else { return self.text.into() };
        let mut elements = Vec::from_iter(elements.into_iter().map(Self::sorted));
        elements.sort_unstable();
        format!("[{}]", elements.join(",")).into()
    }

    /// Returns the text with other texts in the place of its slices, which must not overlap.
    pub(super) fn splice(self, edits: impl IntoIterator<Item = (&'a str, String)>) -> String {
        let mut edits = Vec::from_iter(edits);
        edits.sort_by_key(|(slice, _)| slice.as_ptr());
        let mut spliced = String::new();
        let mut rest = self.text;
        for (slice, replacement) in edits {
            let (before, after) = rest.split_at(slice.as_ptr().addr() - rest.as_ptr().addr());
            spliced.extend([before, &replacement]);
            rest = after.split_at(slice.len()).1;
        }
        spliced.push_str(rest);
        spliced
    }
}

pub(super) fn member_text(quoted_name: &str, value: &str) -> String {
    format!("{quoted_name}:{value}")
}

pub(super) fn object_text(members: impl Iterator<Item = String>) -> String {
    format!("{{{}}}", Vec::from_iter(members).join(","))
}
