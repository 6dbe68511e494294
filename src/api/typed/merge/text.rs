//! Takes valid JSON apart and edits it as text, so that numbers and the order of fields survive.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::de::IgnoredAny;
use twox_hash::XxHash3_64;

/// The depth up to which `serde_json` decodes. It skips deeper values, which stay opaque here.
pub(super) const MAX_DEPTH: usize = 128;

/// The members of an object. Each value is a slice of the object's text.
pub(super) type Members<'a> = BTreeMap<String, &'a str>;

/// A slice of a text, and its replacement.
pub(super) type Edit<'a> = (&'a str, String);

/// The outermost level of a value.
pub(super) enum Parts<'a> {
    Object(Members<'a>),
    Array(Vec<&'a str>),
    Opaque,
}

impl<'a> Parts<'a> {
    /// Splits `json`, which is nested in `depth` other values.
    pub(super) fn of(json: &'a str, depth: usize) -> Self {
        let parts = match json.split_at_checked(1) {
            Some(("{", contents)) if depth < MAX_DEPTH => split(contents).and_then(|items| {
                let (pairs, _) = items.as_chunks();
                let members =
                    pairs.iter().map(|[key, value]| Ok((serde_json::from_str(key)?, *value)));
                Ok(Self::Object(members.collect::<serde_json::Result<_>>()?))
            }),
            Some(("[", contents)) if depth < MAX_DEPTH => split(contents).map(Self::Array),
            _ => return Self::Opaque,
        };
        parts.unwrap_or(Self::Opaque)
    }

    pub(super) fn into_members(self) -> Option<Members<'a>> {
        match self {
            Self::Object(members) => Some(members),
            Self::Array(_) | Self::Opaque => None,
        }
    }
}

/// Returns the texts of the names and values up to the closing bracket.
pub(super) fn split(mut contents: &str) -> serde_json::Result<Vec<&str>> {
    let mut items = Vec::new();
    loop {
        contents = contents.trim_start_matches([',', ':', ' ', '\t', '\n', '\r']);
        if contents.is_empty() || contents.starts_with([']', '}']) {
            return Ok(items);
        }
        let mut values = serde_json::Deserializer::from_str(contents).into_iter::<IgnoredAny>();
        values.next().transpose()?;
        let (item, rest) = contents.split_at(values.byte_offset());
        items.push(item);
        contents = rest;
    }
}

/// Returns `"name":value`.
pub(super) fn member(name: &str, value: &str) -> String {
    format!("{}:{value}", serde_json::Value::from(name))
}

/// Returns the text of the name of the member of `json` whose value is the slice `value`.
pub(super) fn name_of<'a>(json: &'a str, value: &str) -> &'a str {
    let (before, _) = json.split_at(value.as_ptr().addr() - json.as_ptr().addr());
    let before = before.trim_end_matches([':', ' ', '\t', '\n', '\r']);
    // The first quote is the closing one, and those inside the name are escaped.
    let mut quotes = before.rmatch_indices('"').skip(1).map(|(at, _)| before.split_at(at));
    quotes.find(|(before, _)| !before.ends_with('\\')).expect("a member has a name").1
}

/// Returns `object` with `members` at its end.
pub(super) fn with_members(object: &str, members: &[String]) -> String {
    let start = object.strip_suffix('}').expect("it is an object").trim_end();
    let comma = if start == "{" || members.is_empty() { "" } else { "," };
    format!("{start}{comma}{}}}", members.join(","))
}

/// Replaces slices of `json`, which do not overlap.
pub(super) fn replace(json: &str, mut edits: Vec<Edit<'_>>) -> String {
    edits.sort_by_key(|(slice, _)| (slice.as_ptr(), slice.len()));
    let part = |range: Range<usize>| json.get(range).expect("an edit replaces a slice of the text");
    let mut edited = String::with_capacity(json.len());
    let mut copied = 0;
    for (slice, replacement) in edits {
        let start = slice.as_ptr().addr() - json.as_ptr().addr();
        edited.push_str(part(copied..start));
        edited.push_str(&replacement);
        copied = start + slice.len();
    }
    edited.push_str(part(copied..json.len()));
    edited
}

/// Returns whether two values of one encoder differ at most in the order of members and elements.
///
/// Calls `on_reordered` with each array of `one` whose elements have another order in `other`.
pub(super) fn is_same(
    one: &str,
    other: &str,
    depth: usize,
    on_reordered: &mut dyn FnMut(&str),
) -> bool {
    if one == other {
        return true;
    }
    let pairs: Vec<_> = match (Parts::of(one, depth), Parts::of(other, depth)) {
        (Parts::Object(one), Parts::Object(other)) if one.keys().eq(other.keys()) => {
            one.into_values().zip(other.into_values()).collect()
        }
        (Parts::Array(items), Parts::Array(others)) if items.len() == others.len() => {
            if sorted(&items) == sorted(&others) {
                on_reordered(one);
                return true;
            }
            items.into_iter().zip(others).collect()
        }
        _ => return false,
    };
    let mut are_same = true;
    for (one, other) in pairs {
        are_same &= is_same(one, other, depth + 1, on_reordered);
    }
    are_same
}

pub(super) fn sorted<'a>(items: &[&'a str]) -> Vec<&'a str> {
    let mut items = items.to_vec();
    items.sort_unstable();
    items
}

/// What a [`digest`] covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    Names,
    NamesAndValues,
}

/// Returns a hash that ignores all order, because a `HashSet` is encoded in any order.
pub(super) fn digest(json: &str, coverage: Coverage, depth: usize) -> u64 {
    let part = |name: &str, value| {
        XxHash3_64::oneshot_with_seed(digest(value, coverage, depth + 1), name.as_bytes())
    };
    match Parts::of(json, depth) {
        Parts::Object(members) => {
            members.iter().map(|(name, value)| part(name, value)).fold(1, u64::wrapping_add)
        }
        Parts::Array(items) => items.iter().map(|item| part("", item)).fold(2, u64::wrapping_add),
        Parts::Opaque if coverage == Coverage::Names => 0,
        Parts::Opaque => XxHash3_64::oneshot(json.as_bytes()),
    }
}
