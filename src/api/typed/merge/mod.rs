//! Adds the unknown fields and variants of a stored JSON value to the value that replaces it.
//!
//! The merge compares three texts: the *stored* value, the *read* value, which is the type's own
//! encoding of the stored one, and the *new* value. The first two reveal the unknown fields
//! (`unknown.rs`), and the last two reveal what the caller has changed or removed.
//!
//! serde has no description of a type, and hides what happens under `flatten` and in enums with a
//! tag. So where the texts do not suffice, a *probe* lets the type decode an edited text. A plain
//! struct with unknown fields costs one probe.

mod probe;
mod text;
mod unknown;

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use self::probe::{Document, Excerpt, NONSENSE, Prober, TooComplex};
use self::text::{Coverage, Members, Parts, digest, is_same, member, replace, with_members};
use self::unknown::{Field, Step, candidates, unknown_fields};

/// How often a value is encoded to find its sets. A set of two keeps its order every other time.
const SET_PROBES: usize = 32;

/// The limit for the path of a field in an error.
const MAX_PATH_CHARS: usize = 200;

/// Decodes a text with the type, and encodes the result.
pub(super) type Recode = fn(&[u8]) -> serde_json::Result<String>;

/// What the type does not write again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A member of an object.
    Member,
    /// The name of a variant.
    Variant,
}

/// Why a value cannot be merged.
pub(super) enum Refusal {
    Ambiguous { kind: Kind, path: String, reason: &'static str },
    NotText,
    TooComplex { path: String },
}

/// Returns whether `stored` has a field or a variant that `read` lacks. It may be unknown.
pub(super) fn has_other_fields(stored: &[u8], read: &str) -> bool {
    str::from_utf8(stored).map_or(true, |stored| !candidates(stored.trim(), read).is_empty())
}

/// Returns whether two encodings differ at most in the order of their maps and sets.
pub(super) fn is_same_value(recode: Recode, old: &[u8], new: &[u8]) -> bool {
    let (Ok(old), Ok(new)) = (str::from_utf8(old), str::from_utf8(new)) else { return false };
    let read = Document::new(old, old);
    let mut merger = Merger { prober: Prober::new(recode), read, new, sets: None };
    merger.is_unchanged(old, new, 0).unwrap_or(false)
}

/// Returns `new` with the unknown fields of `stored`, or `None` if there are none.
pub(super) fn merge(recode: Recode, stored: &[u8], new: &[u8]) -> Result<Option<String>, Refusal> {
    // A value of another type has replaced the one that the caller has read.
    let Ok(read) = recode(stored) else { return Ok(None) };
    let (Ok(stored), Ok(new)) = (str::from_utf8(stored), str::from_utf8(new)) else {
        return Err(Refusal::NotText);
    };
    let mut prober = Prober::new(recode);
    let fields = unknown_fields(&mut prober, stored.trim(), &read)?;
    let Some(first) = fields.first() else { return Ok(None) };

    let mut merger = Merger { prober, read: Document::new(&read, &read), new, sets: None };
    let merged = merger.merge(&fields, 0, Some(&read), new)?;

    // The type must decode the same value as without the fields, unless it never does so twice.
    let meaning = |json: &str| {
        recode(json.as_bytes()).ok().map(|read| digest(&read, Coverage::NamesAndValues, 0))
    };
    let expected = meaning(new);
    let actual = meaning(&merged);
    if actual != expected && (actual.is_none() || meaning(new) == expected) {
        return Err(Refusal::new(first, "it does not fit the new value"));
    }
    Ok(Some(merged))
}

struct Merger<'a> {
    prober: Prober,
    read: Document<'a>,
    new: &'a str,
    /// The addresses of the arrays in `new` whose order is random. Found at their first use.
    sets: Option<BTreeSet<*const u8>>,
}

impl<'a> Merger<'a> {
    /// Returns `new` with `fields`, whose paths lead to `new` in their first `depth` steps.
    ///
    /// `read` is `None` if the type has skipped this value when it encoded the stored one.
    fn merge(
        &mut self,
        fields: &[Field<'_>],
        depth: usize,
        read: Option<&'a str>,
        new: &str,
    ) -> Result<String, Refusal> {
        let first = &fields[0];
        let too_complex = |TooComplex| Refusal::too_complex(first);
        if new == "null" {
            return Ok(new.to_owned());
        }
        match first.path.get(depth) {
            // An unknown variant stays until the caller sets another one.
            None => return Ok(if read == Some(new) { first.value } else { new }.to_owned()),
            Some(Step::Index(_) | Step::Key(_)) => {
                return self.merge_collection(first, depth, read, new);
            }
            Some(Step::Name(_)) => {}
        }

        let other_variant = |field| Refusal::new(field, "the variant of its enum has changed");
        let new_members = Parts::of(new, depth).into_members();
        let new_members = new_members.ok_or_else(|| other_variant(first))?;
        let read_members = read.and_then(|read| Parts::of(read, depth).into_members());
        let read_members = read_members.unwrap_or_default();
        // An unknown variant is kept only where the caller has left the fallback, so it is not
        // ambiguous if this object has become another variant.
        let ambiguous =
            fields.iter().find(|field| field.kind == Kind::Member || field.path.len() > depth + 1);
        if let (Some(field), Some(read)) = (ambiguous, read)
            && self
                .changes_variant(fields, depth, read, &read_members, &new_members)
                .map_err(too_complex)?
        {
            return Err(other_variant(field));
        }

        let mut edits = Vec::new();
        let mut appended = Vec::new();
        for nested in fields.chunk_by(|one, other| one.path[depth] == other.path[depth]) {
            let Step::Name(name) = &nested[0].path[depth] else { unreachable!("it is an object") };
            let is_unknown = nested[0].kind == Kind::Member && nested[0].path.len() == depth + 1;
            let value = match (read_members.get(&**name), new_members.get(&**name)) {
                (_, None) if is_unknown => nested[0].value.to_owned(),
                (None, None) => self.merge(nested, depth + 1, None, "{}")?,
                (Some(&read), None) => {
                    if !self.is_omitted(&nested[0].path[..=depth], read).map_err(too_complex)? {
                        continue;
                    }
                    let unknown = self.merge(nested, depth + 1, Some(read), "{}")?;
                    if unknown == "{}" {
                        continue;
                    }
                    unknown
                }
                (read, Some(new)) if !is_unknown => {
                    edits.push((*new, self.merge(nested, depth + 1, read.copied(), new)?));
                    continue;
                }
                // The caller has set the member.
                _ => continue,
            };
            appended.push((nested[0].value.as_ptr(), member(name, &value)));
        }
        // The addresses are in the stored order.
        appended.sort();
        let appended: Vec<_> = appended.into_iter().map(|(_, member)| member).collect();
        Ok(with_members(&replace(new, edits), &appended))
    }

    /// Merges an array, or a map with unknown variants as keys.
    ///
    /// Their entries have no identity, so only an unchanged collection keeps what is unknown.
    fn merge_collection(
        &mut self,
        field: &Field<'_>,
        depth: usize,
        read: Option<&str>,
        new: &str,
    ) -> Result<String, Refusal> {
        let too_complex = |TooComplex| Refusal::too_complex(field);
        if let (Some(stored), Some(read)) = (field.collection, read)
            && self.is_unchanged(read, new, depth).map_err(too_complex)?
        {
            return Ok(stored.to_owned());
        }
        match (&field.path[depth], new) {
            (Step::Index(_), "[]") | (Step::Key(_), "{}") => Ok(new.to_owned()),
            (Step::Key(_), _) => Err(Refusal::new(field, "its map has changed")),
            _ => Err(Refusal::new(field, "its array has changed")),
        }
    }

    /// Returns whether the type omits the member at `path` while it is an empty object.
    ///
    /// The absence of such a member means that it has become empty, not that it was removed.
    fn is_omitted(&mut self, path: &[Step], value: &'a str) -> Result<bool, TooComplex> {
        let (Some((Step::Name(name), parent)), true) = (path.split_last(), value.starts_with('{'))
        else {
            return Ok(false);
        };
        let excerpt = self.prober.excerpt(&self.read, value)?;
        // A type that hides its errors omits the member whatever it contains.
        if self.prober.run(&excerpt, vec![(value, NONSENSE.to_owned())])?.is_ok() {
            return Ok(false);
        }
        let emptied = self.prober.run(&excerpt, vec![(value, "{}".to_owned())])?;
        Ok(emptied.is_ok_and(|emptied| {
            members_at(&emptied, parent).is_none_or(|members| !members.contains_key(&**name))
        }))
    }

    /// Returns whether the caller has left a value as it was. A `HashSet` may have another order.
    fn is_unchanged(&mut self, read: &str, new: &str, depth: usize) -> Result<bool, TooComplex> {
        let mut reordered = Vec::new();
        let has_same_contents =
            is_same(new, read, depth, &mut |array| reordered.push(array.as_ptr()));
        if !has_same_contents || reordered.is_empty() {
            return Ok(has_same_contents);
        }
        let sets = match self.sets.take() {
            Some(sets) => sets,
            None => self.find_sets()?,
        };
        let sets = self.sets.insert(sets);
        Ok(reordered.iter().all(|array| sets.contains(array)))
    }

    fn find_sets(&mut self) -> Result<BTreeSet<*const u8>, TooComplex> {
        let mut sets = BTreeSet::new();
        for _ in 0..SET_PROBES {
            let Ok(again) = self.prober.recode(self.new)? else { break };
            is_same(self.new, &again, 0, &mut |array| {
                sets.insert(array.as_ptr());
            });
        }
        Ok(sets)
    }

    /// Returns whether `object`, which has the members `read`, is another variant than `new`.
    fn changes_variant(
        &mut self,
        fields: &[Field<'_>],
        depth: usize,
        object: &'a str,
        read: &Members<'a>,
        new: &Members<'_>,
    ) -> Result<bool, TooComplex> {
        let changed_strings = read.iter().filter(|(name, value)| {
            value.starts_with('"') && new.get(*name).is_some_and(|new| new != *value)
        });
        let changed_strings: Vec<_> = changed_strings.map(|(name, _)| name).collect();
        let removed: Vec<_> = read.keys().filter(|name| !new.contains_key(*name)).collect();
        let added: Vec<_> = new.keys().filter(|name| !read.contains_key(*name)).collect();
        let has_other_names = !removed.is_empty() && !added.is_empty();
        if changed_strings.is_empty() && !has_other_names {
            return Ok(false);
        }

        let excerpt = self.prober.excerpt(&self.read, object)?;
        let contents = fields.iter().filter_map(|field| match &field.path[depth..] {
            [Step::Name(name), _, ..] => Some(&**name),
            _ => None,
        });
        let contents: BTreeSet<_> = contents.collect();
        for name in changed_strings {
            if self.is_tag(&excerpt, object, read, name, &contents)? {
                return Ok(true);
            }
        }
        if !has_other_names {
            return Ok(false);
        }

        // A struct or a map can have the removed and the added members together. An enum cannot.
        let members: Vec<_> = added.iter().map(|name| member(name, new[*name])).collect();
        let both = vec![(object, with_members(object, &members))];
        let Ok(both) = self.prober.run(&excerpt, both)? else { return Ok(true) };
        let kept = members_at(&both, &fields[0].path[..depth]).unwrap_or_default();
        Ok(!removed.iter().chain(&added).all(|name| kept.contains_key(*name)))
    }

    /// Returns whether the member `tag` selects the variant of `object`, or of one of `contents`.
    fn is_tag(
        &mut self,
        excerpt: &Excerpt<'a>,
        object: &'a str,
        read: &Members<'a>,
        tag: &str,
        contents: &BTreeSet<&str>,
    ) -> Result<bool, TooComplex> {
        let mut fails_with = |edit, text| self.prober.fails_with(excerpt, edit, text);
        // Only an internal tag is decoded as an identifier.
        if fails_with((read[tag], NONSENSE.to_owned()), "expected variant identifier")? {
            return Ok(true);
        }

        // Only an adjacent tag lets its enum buffer the content. The enum then notices an invalid
        // tag before an invalid content, and a second content before both. With
        // `#[serde(other)]`, an invalid tag selects a unit variant.
        for content in contents {
            let reordered = |copies| {
                let mut members = vec![member(content, NONSENSE); copies];
                members.push(member(tag, "\"\""));
                let others =
                    read.iter().filter(|(name, _)| ![tag, content].contains(&name.as_str()));
                members.extend(others.map(|(name, value)| member(name, value)));
                (object, with_members("{}", &members))
            };
            if (fails_with(reordered(1), "unknown variant")?
                || fails_with(reordered(1), "expected unit variant")?)
                && fails_with(reordered(2), "duplicate field")?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the members of the object at `path`.
fn members_at<'a>(json: &'a str, path: &[Step]) -> Option<Members<'a>> {
    let mut members = Parts::of(json, 0).into_members()?;
    for step in path {
        let Step::Name(name) = step else { return None };
        members = Parts::of(members.get(&**name)?, 0).into_members()?;
    }
    Some(members)
}

impl Refusal {
    fn new(field: &Field<'_>, reason: &'static str) -> Self {
        Self::Ambiguous { kind: field.kind, path: path_text(field), reason }
    }

    fn too_complex(field: &Field<'_>) -> Self {
        Self::TooComplex { path: path_text(field) }
    }
}

fn path_text(field: &Field<'_>) -> String {
    let mut path = String::new();
    for step in &field.path {
        let written = match step {
            Step::Name(name) | Step::Key(name) if path.is_empty() => write!(path, "{name}"),
            Step::Name(name) | Step::Key(name) => write!(path, ".{name}"),
            Step::Index(index) => write!(path, "[{index}]"),
        };
        written.expect("a string can grow");
    }
    path.chars().take(MAX_PATH_CHARS).collect()
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ambiguous { kind: Kind::Member, path, reason } => {
                write!(f, "the type does not know the stored field {path:?}, and {reason}")
            }
            Self::Ambiguous { kind: Kind::Variant, path, reason } => {
                write!(f, "the type does not know the stored variant at {path:?}, and {reason}")
            }
            Self::NotText => f.write_str("a stored field that the type does not know is not UTF-8"),
            Self::TooComplex { path } => {
                write!(f, "too many stored fields differ from those of the type, such as {path:?}")
            }
        }
    }
}
