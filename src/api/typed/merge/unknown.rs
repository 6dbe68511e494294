//! Finds the fields and the variants of a stored value that a type does not know.
//!
//! A stored field that the type does not write again is a *candidate*. It is either unknown, or has
//! an `alias`, `skip_serializing` or `skip_serializing_if`. A probe tells these apart: it repeats
//! the field with a nonsensical value, which only an unknown field can have without an effect.
//!
//! A stored string that the type writes as another one is a candidate too. It is either a variant
//! that `#[serde(other)]` has caught, or has an `alias` or a normal form. Only in the first case
//! can a nonsensical name take its place without an effect.

use std::rc::Rc;

use super::probe::{Document, NO_NAME, NONSENSE, Prober, TooComplex};
use super::text::{Coverage, Edit, Members, Parts, digest, member, name_of, sorted};
use super::{Kind, Refusal};

/// One step from a value to a nested one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// A key of a map that is an unknown variant. It sorts first, as it decides for the whole map.
    Key(Rc<str>),
    /// The name that the type writes, which differs from the stored name after a renaming.
    Name(Rc<str>),
    Index(usize),
}

/// A part of the stored value that the type does not write again.
pub(super) struct Field<'a> {
    pub(super) kind: Kind,
    pub(super) path: Vec<Step>,
    /// The last step of a member. Empty for the value of a variant.
    name: Rc<str>,
    pub(super) value: &'a str,
    /// The outermost stored array that contains the field, or else the map of a [`Step::Key`].
    pub(super) collection: Option<&'a str>,
    /// The stored object that has the member.
    object: &'a str,
    /// The fields that the type adds to the same object. One of them may be the field's new name.
    added: Rc<Members<'a>>,
}

/// Returns the candidates in `stored`. `read` is the type's own encoding of it.
pub(super) fn candidates<'a>(stored: &'a str, read: &'a str) -> Vec<Field<'a>> {
    let mut found = Vec::new();
    collect(stored, read, &mut Vec::new(), None, &mut found);
    found
}

fn collect<'a>(
    stored: &'a str,
    read: &'a str,
    path: &mut Vec<Step>,
    array: Option<&'a str>,
    found: &mut Vec<Field<'a>>,
) {
    if stored == read {
        return;
    }
    match (Parts::of(stored, path.len()), Parts::of(read, path.len())) {
        (Parts::Object(members), Parts::Object(mut added)) => {
            let pairs = members.into_iter().map(|(name, value)| (added.remove(&name), name, value));
            let pairs: Vec<_> = pairs.collect();
            let added = Rc::new(added);
            for (read, name, value) in pairs {
                let name = Rc::<str>::from(name);
                path.push(Step::Name(Rc::clone(&name)));
                if let Some(read) = read {
                    collect(value, read, path, array, found);
                } else {
                    found.push(Field {
                        kind: Kind::Member,
                        path: path.clone(),
                        name,
                        value,
                        collection: array,
                        object: stored,
                        added: Rc::clone(&added),
                    });
                }
                path.pop();
            }
        }
        (Parts::Array(items), Parts::Array(read)) if sorted(&items) != sorted(&read) => {
            // A set is shorter than the stored array if several variants decode to the same one.
            for (index, (item, read)) in items.into_iter().zip(read.iter().cycle()).enumerate() {
                path.push(Step::Index(index));
                collect(item, read, path, array.or(Some(stored)), found);
                path.pop();
            }
        }
        _ if may_be_other_variant(stored, read) => found.push(Field {
            kind: Kind::Variant,
            path: path.clone(),
            name: Rc::default(),
            value: stored,
            collection: array,
            object: "",
            added: Rc::default(),
        }),
        _ => {}
    }
}

/// Returns whether `read` is a string, and `stored` is another string or `{"name":null}`.
fn may_be_other_variant(stored: &str, read: &str) -> bool {
    let text = |json| serde_json::from_str::<String>(json).ok();
    read.starts_with('"') && stored.starts_with(['"', '{']) && text(stored) != text(read)
}

/// Returns the unknown fields of `stored`, sorted by their paths.
pub(super) fn unknown_fields<'a>(
    prober: &mut Prober,
    stored: &'a str,
    read: &'a str,
) -> Result<Vec<Field<'a>>, Refusal> {
    let mut fields = candidates(stored, read);
    let Some(first) = fields.first() else { return Ok(fields) };
    let too_complex = Refusal::too_complex(first);
    let document = Document::new(stored, read);
    let mut search = Search { prober, stored, document, unknown: Vec::new(), known: Vec::new() };
    while !fields.is_empty() {
        match search.examine(fields) {
            Ok(nested) => fields = nested,
            Err(TooComplex) => return Err(too_complex),
        }
    }
    search.unknown.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(search.unknown)
}

struct Search<'a, 'p> {
    prober: &'p mut Prober,
    stored: &'a str,
    document: Document<'a>,
    unknown: Vec<Field<'a>>,
    /// The known candidates whose contents are not searched yet.
    known: Vec<Field<'a>>,
}

/// Why the type does not write a field that it knows.
enum Role {
    RenamedTo(String),
    /// The type skips the field, for example while the part that it knows is empty.
    Skipped,
    /// The type accepts any value and discards it.
    Discarded,
}

impl<'a> Search<'a, '_> {
    /// Moves the unknown `candidates` to `unknown`. Returns the candidates inside the others.
    fn examine(&mut self, candidates: Vec<Field<'a>>) -> Result<Vec<Field<'a>>, TooComplex> {
        let (variants, mut members): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|field| field.kind == Kind::Variant);
        for variant in variants {
            if self.is_unknown_variant(variant.value)? {
                self.unknown.push(variant);
            }
        }
        members.sort_by(|one, other| one.name.cmp(&other.name));
        self.classify(members)?;
        self.candidates_in_known_fields()
    }

    fn is_unknown_variant(&mut self, value: &'a str) -> Result<bool, TooComplex> {
        let excerpt = self.prober.excerpt(&self.document, value)?;
        let mut meaning = |edits| {
            let read = self.prober.run(&excerpt, edits)?.ok();
            let read = read.filter(|read| !read.contains(&quoted(NO_NAME)));
            Ok(read.map(|read| digest(&read, Coverage::NamesAndValues, 0)))
        };
        let Some(renamed) = meaning(vec![(value, quoted(NO_NAME))])? else { return Ok(false) };
        // A default that is a time or a random id gives each run another meaning.
        let expected = meaning(Vec::new())?;
        Ok(expected == Some(renamed) || meaning(Vec::new())? != expected)
    }

    /// Returns whether the name of `field` is an unknown variant, as the key of a map.
    fn is_unknown_key(&mut self, field: &Field<'a>) -> Result<bool, TooComplex> {
        let excerpt = self.prober.excerpt(&self.document, field.value)?;
        let mut ignores = |edit| self.prober.ignores(&excerpt, vec![edit]);
        // A struct ignores the value of an unknown name too, but a map decodes it.
        Ok(!ignores(with_sibling(field, NO_NAME, NONSENSE))?
            && ignores((name_of(self.stored, field.value), quoted(NO_NAME)))?)
    }

    /// Moves `fields`, which are sorted by name, to `known` and `unknown`.
    fn classify(&mut self, mut fields: Vec<Field<'a>>) -> Result<(), TooComplex> {
        if fields.is_empty()
            || self.prober.ignores(&self.document.whole(), fields.iter().map(repeat).collect())?
        {
            self.unknown.append(&mut fields);
            return Ok(());
        }
        if fields.len() == 1 {
            self.known.append(&mut fields);
            return Ok(());
        }
        if fields[0].name == fields[fields.len() - 1].name && self.remove_known(&mut fields)? {
            return self.classify(fields);
        }
        // Split between two names if possible, so that no name is probed in more parts than needed.
        let middle = fields.len() / 2;
        let starts = (1..fields.len()).filter(|at| fields[at - 1].name != fields[*at].name);
        let second =
            fields.split_off(starts.min_by_key(|at| at.abs_diff(middle)).unwrap_or(middle));
        self.classify(fields)?;
        self.classify(second)
    }

    /// Moves the fields that the type refuses in an excerpt to `known`. Returns whether any were.
    ///
    /// A field that is renamed in each entry of a map would otherwise need a probe of the whole map
    /// for each entry.
    fn remove_known(&mut self, fields: &mut Vec<Field<'a>>) -> Result<bool, TooComplex> {
        let count = fields.len();
        for field in std::mem::take(fields) {
            let excerpt = self.prober.excerpt(&self.document, field.value)?;
            if !excerpt.is_whole() && self.prober.run(&excerpt, vec![repeat(&field)])?.is_err() {
                self.known.push(field);
            } else {
                fields.push(field);
            }
        }
        Ok(fields.len() < count)
    }

    /// Searches the contents of the known candidates, which can have unknown fields too.
    fn candidates_in_known_fields(&mut self) -> Result<Vec<Field<'a>>, TooComplex> {
        let mut found = Vec::new();
        for mut field in std::mem::take(&mut self.known) {
            if self.is_unknown_key(&field)? {
                field.path.pop();
                field.path.push(Step::Key(Rc::clone(&field.name)));
                field.kind = Kind::Variant;
                field.collection.get_or_insert(field.object);
                self.unknown.push(field);
                continue;
            }
            if !field.may_contain_candidates() {
                continue;
            }
            let read = match self.role(&field)? {
                Role::RenamedTo(name) => {
                    field.path.pop();
                    field.path.push(Step::Name(name.as_str().into()));
                    field.added.get(&name).copied().unwrap_or("{}")
                }
                Role::Skipped => "{}",
                Role::Discarded => continue,
            };
            collect(field.value, read, &mut field.path, field.collection, &mut found);
        }
        Ok(found)
    }

    fn role(&mut self, field: &Field<'a>) -> Result<Role, TooComplex> {
        let excerpt = self.prober.excerpt(&self.document, field.value)?;
        let mut ignores = |edit| self.prober.ignores(&excerpt, vec![edit]);
        for (name, value) in field.added.iter() {
            // The type accepts the new name instead of the old one, but not both.
            if ignores((name_of(self.stored, field.value), quoted(name)))?
                && !ignores(with_sibling(field, name, value))?
            {
                return Ok(Role::RenamedTo(name.clone()));
            }
        }
        let is_discarded = ignores((field.value, NONSENSE.to_owned()))?;
        Ok(if is_discarded { Role::Discarded } else { Role::Skipped })
    }
}

impl Field<'_> {
    /// Returns whether the value has members, or a string that the type may write differently.
    fn may_contain_candidates(&self) -> bool {
        let has_members = self.value.starts_with(['{', '[']) && self.value.contains(':');
        let may_be_rewritten =
            || !self.added.is_empty() && self.added.values().all(|added| *added != self.value);
        has_members || (self.value.contains('"') && may_be_rewritten())
    }
}

fn quoted(name: &str) -> String {
    serde_json::Value::from(name).to_string()
}

/// Returns the edit that repeats `field` with a nonsensical value.
fn repeat<'a>(field: &Field<'a>) -> Edit<'a> {
    with_sibling(field, &field.name, NONSENSE)
}

/// Returns the edit that adds a member after `field`.
fn with_sibling<'a>(field: &Field<'a>, name: &str, value: &str) -> Edit<'a> {
    (field.value, format!("{},{}", field.value, member(name, value)))
}
