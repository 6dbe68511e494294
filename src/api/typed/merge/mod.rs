//! Adds the unknown fields of a stored JSON value to the value that replaces it.
//!
//! The merge compares three texts: the *stored* value, the *read* value, which is the type's own
//! encoding of the stored one, and the *new* value. The first two reveal the unknown fields
//! (`unknown.rs`), and the last two reveal what the caller has changed or removed.
//!
//! serde has no description of a type, and hides what happens under `flatten` and in enums with a
//! tag. So where the texts do not suffice, a *probe* lets the type decode an edited text. A plain
//! struct with unknown fields costs one probe.

mod text;
mod unknown;

use std::collections::BTreeSet;
use std::fmt::{self, Write};

use self::text::{Coverage, Members, Parts, digest, is_same, member, replace, with_members};
use self::unknown::{Field, Step, candidates, unknown_fields};

/// The limit for the total size of the probes of one merge. They take about a second.
const MAX_PROBE_BYTES: usize = 128 << 20;

/// How often a value is encoded to find its sets. A set of two keeps its order every other time.
const SET_PROBES: usize = 32;

/// The limit for the path of a field in an error.
const MAX_PATH_CHARS: usize = 200;

/// A value that only a type which accepts everything can decode.
const NONSENSE: &str = "[[[]],0.5,{}]";

/// Decodes a text with the type, and encodes the result.
pub(super) type Recode = fn(&[u8]) -> serde_json::Result<String>;

/// Why a value cannot be merged.
pub(super) enum Refusal {
    Ambiguous { path: String, reason: &'static str },
    NotText,
    TooComplex,
}

/// Returns whether `stored` has a field that `read` lacks. That field may be unknown.
pub(super) fn has_other_fields(stored: &[u8], read: &str) -> bool {
    str::from_utf8(stored).map_or(true, |stored| !candidates(stored.trim(), read).is_empty())
}

/// Returns `new` with the unknown fields of `stored`, or `None` if there are none.
pub(super) fn merge(recode: Recode, stored: &[u8], new: &[u8]) -> Result<Option<String>, Refusal> {
    // A value of another type has replaced the one that the caller has read.
    let Ok(read) = recode(stored) else { return Ok(None) };
    let (Ok(stored), Ok(new)) = (str::from_utf8(stored), str::from_utf8(new)) else {
        return Err(Refusal::NotText);
    };
    let mut prober = Prober { recode, probed_bytes: 0 };
    let fields = unknown_fields(&mut prober, stored.trim(), &read)?;
    let Some(first) = fields.first() else { return Ok(None) };

    let mut merger =
        Merger { prober, read: &read, new, sets: None, plain_changes: BTreeSet::new() };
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

/// Runs probes, within [`MAX_PROBE_BYTES`].
struct Prober {
    recode: Recode,
    probed_bytes: usize,
}

impl Prober {
    fn recode(&mut self, json: &str) -> Result<serde_json::Result<String>, Refusal> {
        self.probed_bytes += json.len();
        if self.probed_bytes > MAX_PROBE_BYTES {
            return Err(Refusal::TooComplex);
        }
        Ok((self.recode)(json.as_bytes()))
    }

    /// Returns whether the type refuses `json` with an error that contains `text`.
    fn fails_with(&mut self, json: &str, text: &str) -> Result<bool, Refusal> {
        Ok(self.recode(json)?.is_err_and(|error| error.to_string().contains(text)))
    }
}

struct Merger<'a> {
    prober: Prober,
    read: &'a str,
    new: &'a str,
    /// The addresses of the arrays in `new` whose order is random. Found at their first use.
    sets: Option<BTreeSet<*const u8>>,
    /// The changes that have kept the variant, so that a large map needs only a few probes.
    plain_changes: BTreeSet<ObjectChange>,
}

/// The parts of the change of an object that can mean a change of its variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ObjectChange {
    depth: usize,
    names: Vec<String>,
    removed: Vec<String>,
    added: Vec<String>,
    changed_strings: Vec<String>,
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
        if new == "null" {
            return Ok(new.to_owned());
        }
        if let Step::Index(_) = first.path[depth] {
            // Elements have no identity, so only an unchanged array keeps their fields.
            return match (first.array, read) {
                (Some(stored), Some(read)) if self.is_unchanged(read, new, depth)? => {
                    Ok(stored.to_owned())
                }
                _ if new == "[]" => Ok(new.to_owned()),
                _ => Err(Refusal::new(first, "its array has changed")),
            };
        }

        let other_variant = || Refusal::new(first, "the variant of its enum has changed");
        let new_members = Parts::of(new, depth).into_members().ok_or_else(other_variant)?;
        let read_members = read.and_then(|read| Parts::of(read, depth).into_members());
        let read_members = read_members.unwrap_or_default();
        if let Some(read) = read
            && self.changes_variant(fields, depth, read, &read_members, &new_members)?
        {
            return Err(other_variant());
        }

        let mut edits = Vec::new();
        let mut appended = Vec::new();
        for nested in fields.chunk_by(|one, other| one.path[depth] == other.path[depth]) {
            let Step::Name(name) = &nested[0].path[depth] else { unreachable!("it is an object") };
            let is_unknown = nested[0].path.len() == depth + 1;
            let value = match (read_members.get(&**name), new_members.get(&**name)) {
                (_, None) if is_unknown => nested[0].value.to_owned(),
                (None, None) => self.merge(nested, depth + 1, None, "{}")?,
                (read, Some(new)) if !is_unknown => {
                    edits.push((*new, self.merge(nested, depth + 1, read.copied(), new)?));
                    continue;
                }
                // The caller has removed or set the member.
                _ => continue,
            };
            appended.push((nested[0].value.as_ptr(), member(name, &value)));
        }
        // The addresses are in the stored order.
        appended.sort();
        let appended: Vec<_> = appended.into_iter().map(|(_, member)| member).collect();
        Ok(with_members(&replace(new, edits), &appended))
    }

    /// Returns whether the caller has left a value as it was. A `HashSet` may have another order.
    fn is_unchanged(&mut self, read: &str, new: &str, depth: usize) -> Result<bool, Refusal> {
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

    fn find_sets(&mut self) -> Result<BTreeSet<*const u8>, Refusal> {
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
    ) -> Result<bool, Refusal> {
        let only_in = |one: &Members<'_>, other: &Members<'_>| -> Vec<String> {
            one.keys().filter(|name| !other.contains_key(*name)).cloned().collect()
        };
        let changed_strings = read.iter().filter(|(name, value)| {
            value.starts_with('"') && new.get(*name).is_some_and(|new| new != *value)
        });
        let change = ObjectChange {
            depth,
            names: read.keys().cloned().collect(),
            removed: only_in(read, new),
            added: only_in(new, read),
            changed_strings: changed_strings.map(|(name, _)| name.clone()).collect(),
        };
        if self.plain_changes.contains(&change) {
            return Ok(false);
        }

        for name in &change.changed_strings {
            if self.is_tag(name, fields, depth, object, read)? {
                return Ok(true);
            }
        }
        // A struct or a map can have the removed and the added members together. An enum cannot.
        if !change.removed.is_empty() && !change.added.is_empty() {
            let added: Vec<_> = change.added.iter().map(|name| member(name, new[name])).collect();
            let both = replace(self.read, vec![(object, with_members(object, &added))]);
            let Ok(both) = self.prober.recode(&both)? else { return Ok(true) };
            let kept = members_at(&both, &fields[0].path[..depth]).unwrap_or_default();
            if !change.removed.iter().chain(&change.added).all(|name| kept.contains_key(name)) {
                return Ok(true);
            }
        }
        self.plain_changes.insert(change);
        Ok(false)
    }

    /// Returns whether the member `name` of `object` selects the variant of that object.
    fn is_tag(
        &mut self,
        name: &str,
        fields: &[Field<'_>],
        depth: usize,
        object: &'a str,
        read: &Members<'a>,
    ) -> Result<bool, Refusal> {
        // Only an internal tag is decoded as an identifier.
        let nonsense = replace(self.read, vec![(read[name], NONSENSE.to_owned())]);
        if self.prober.fails_with(&nonsense, "expected variant identifier")? {
            return Ok(true);
        }

        // Only an adjacent tag is decoded before a member that precedes it.
        let content = fields.iter().find(|field| field.path.len() > depth + 1);
        let Some(Step::Name(content)) = content.map(|field| &field.path[depth]) else {
            return Ok(false);
        };
        let reordered = with_members("{}", &[member(content, NONSENSE), member(name, "\"\"")]);
        let reordered = replace(self.read, vec![(object, reordered)]);
        Ok(read.len() == 2 && self.prober.fails_with(&reordered, "unknown variant")?)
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
        let mut path = String::new();
        for step in &field.path {
            let written = match step {
                Step::Name(name) if path.is_empty() => write!(path, "{name}"),
                Step::Name(name) => write!(path, ".{name}"),
                Step::Index(index) => write!(path, "[{index}]"),
            };
            written.expect("a string can grow");
        }
        Self::Ambiguous { path: path.chars().take(MAX_PATH_CHARS).collect(), reason }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ambiguous { path, reason } => {
                write!(f, "the type does not know the stored field {path:?}, and {reason}")
            }
            Self::NotText => f.write_str("a stored field that the type does not know is not UTF-8"),
            Self::TooComplex => f.write_str("too many stored fields differ from those of the type"),
        }
    }
}
