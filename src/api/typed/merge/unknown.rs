//! Finds the fields of a stored value that a type does not know.
//!
//! A stored field that the type does not write again is a *candidate*. It is either unknown, or has
//! an `alias`, `skip_serializing` or `skip_serializing_if`. A probe tells these apart: it repeats
//! the field with a nonsensical value, which only an unknown field can have without an effect.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::text::{Coverage, Members, Parts, digest, member, replace};
use super::{NONSENSE, Prober, Refusal};

/// After this many bytes of probes, all candidates with one name share one result. Otherwise a
/// renamed field in a map with `n` entries would cost `n` probes.
const EXACT_PROBE_BYTES: usize = 4 << 20;

/// One step from a value to a nested one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// The name that the type writes, which differs from the stored name after a renaming.
    Name(Rc<str>),
    Index(usize),
}

/// A field of the stored value that the type does not write again.
pub(super) struct Field<'a> {
    /// The last step is `name`.
    pub(super) path: Vec<Step>,
    pub(super) name: Rc<str>,
    pub(super) value: &'a str,
    /// The outermost stored array that contains the field.
    pub(super) array: Option<&'a str>,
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
                    let added = Rc::clone(&added);
                    found.push(Field { path: path.clone(), name, value, array, added });
                }
                path.pop();
            }
        }
        (Parts::Array(items), Parts::Array(read)) => {
            for (index, (item, read)) in items.into_iter().zip(read).enumerate() {
                path.push(Step::Index(index));
                collect(item, read, path, array.or(Some(stored)), found);
                path.pop();
            }
        }
        _ => {}
    }
}

/// Returns the unknown fields of `stored`, sorted by their paths.
pub(super) fn unknown_fields<'a>(
    prober: &mut Prober,
    stored: &'a str,
    read: &'a str,
) -> Result<Vec<Field<'a>>, Refusal> {
    let mut fields = candidates(stored, read);
    if fields.is_empty() {
        return Ok(fields);
    }
    let mut search = Search {
        prober,
        stored,
        names: digest(read, Coverage::Names, 0),
        unknown: Vec::new(),
        known: Vec::new(),
        roles: BTreeMap::new(),
    };
    while !fields.is_empty() {
        fields.sort_by(|one, other| one.name.cmp(&other.name));
        search.classify(fields)?;
        fields = search.candidates_in_known_fields()?;
    }
    search.unknown.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(search.unknown)
}

struct Search<'a, 'p> {
    prober: &'p mut Prober,
    stored: &'a str,
    /// The digest of the names that the type writes for `stored`. Values are left out, because a
    /// default can be a time or a random id.
    names: u64,
    unknown: Vec<Field<'a>>,
    /// The known candidates whose contents are not searched yet.
    known: Vec<Field<'a>>,
    /// The role of the known candidates with one depth and name.
    roles: BTreeMap<(usize, Rc<str>), Role>,
}

/// Why the type does not write a field that it knows.
#[derive(Clone)]
enum Role {
    RenamedTo(String),
    /// The type skips the field, for example while the part that it knows is empty.
    Skipped,
    /// The type accepts any value and discards it.
    Discarded,
}

impl<'a> Search<'a, '_> {
    /// Moves `fields`, which are sorted by name, to `known` and `unknown`.
    fn classify(&mut self, mut fields: Vec<Field<'a>>) -> Result<(), Refusal> {
        let repeated = fields.iter().map(|field| with_sibling(field, &field.name, NONSENSE));
        let result = self.prober.recode(&replace(self.stored, repeated.collect()))?;
        if result.is_ok_and(|read| digest(&read, Coverage::Names, 0) == self.names) {
            self.unknown.append(&mut fields);
            return Ok(());
        }
        let has_one_name = fields[0].name == fields[fields.len() - 1].name;
        if fields.len() == 1 || (has_one_name && self.prober.probed_bytes > EXACT_PROBE_BYTES) {
            self.known.append(&mut fields);
            return Ok(());
        }
        // Split between two names if possible, so that no name is probed in more parts than needed.
        let middle = fields.len() / 2;
        let starts = (1..fields.len()).filter(|at| fields[at - 1].name != fields[*at].name);
        let second =
            fields.split_off(starts.min_by_key(|at| at.abs_diff(middle)).unwrap_or(middle));
        self.classify(fields)?;
        self.classify(second)
    }

    /// Searches the contents of the known candidates, which can have unknown fields too.
    fn candidates_in_known_fields(&mut self) -> Result<Vec<Field<'a>>, Refusal> {
        let mut found = Vec::new();
        for mut field in std::mem::take(&mut self.known) {
            if !field.value.starts_with(['{', '[']) || !field.value.contains(':') {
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
            collect(field.value, read, &mut field.path, field.array, &mut found);
        }
        Ok(found)
    }

    fn role(&mut self, field: &Field<'a>) -> Result<Role, Refusal> {
        let key = (field.path.len(), Rc::clone(&field.name));
        if let Some(role) = self.roles.get(&key) {
            return Ok(role.clone());
        }
        let role = self.probe_role(field)?;
        self.roles.insert(key, role.clone());
        Ok(role)
    }

    fn probe_role(&mut self, field: &Field<'a>) -> Result<Role, Refusal> {
        for (name, value) in field.added.iter() {
            let both = replace(self.stored, vec![with_sibling(field, name, value)]);
            if self.prober.fails_with(&both, "duplicate field")? {
                return Ok(Role::RenamedTo(name.clone()));
            }
        }
        let nonsense = replace(self.stored, vec![(field.value, NONSENSE.to_owned())]);
        Ok(if self.prober.recode(&nonsense)?.is_ok() { Role::Discarded } else { Role::Skipped })
    }
}

/// Returns the edit that adds a member after `field`.
fn with_sibling<'a>(field: &Field<'a>, name: &str, value: &str) -> (&'a str, String) {
    (field.value, format!("{},{}", field.value, member(name, value)))
}
