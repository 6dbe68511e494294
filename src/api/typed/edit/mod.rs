//! Edits stored JSON: writes what the caller has changed, and leaves the rest as it is stored.
//!
//! An edit compares three texts: the *stored* value, the *read* value, which is the type's own
//! encoding of the stored value, and the *new* value. The last two show the caller's changes.
//!
//! A *remnant* is a place where the result follows the stored text instead of the new one, such as
//! an unknown field. The result must decode to the new value, so the remnants that prevent that are
//! dropped. Without any remnant, the result is the new text.

mod aliases;
#[cfg(feature = "test-util")]
mod check;
mod elements;
mod probe;
mod text;

use std::borrow::Cow;
use std::collections::BTreeSet;

use self::aliases::{Aliases, NameMismatch};
#[cfg(feature = "test-util")]
pub use self::check::check_type_change;
use self::elements::{ElementMatching, ElementPlaces, leaves, stored_origins};
use self::probe::{Prober, has_same_contents, is_same_value};
use self::text::{JsonMembers, JsonText, TextId, member_text, object_text};

/// Decodes a text with the type, and encodes the result.
pub(super) type Recode = fn(&[u8]) -> serde_json::Result<String>;

/// The result of [`edit`].
pub(super) struct EditedJson {
    /// The text to store, or `None` if the stored text needs no change.
    pub(super) text: Option<String>,
    /// Whether an unknown part is gone although the caller has not removed it.
    pub(super) has_dropped: bool,
}

/// Applies the differences between `read` and `new` to `stored`.
pub(super) fn edit(recode: Recode, stored: &str, read: &str, new: &str) -> EditedJson {
    let [stored, read, new] = [stored, read, new].map(JsonText::new);
    let new = if is_same_value(recode, read, new) { read } else { new };
    let probe_bytes = stored.text.len() + new.text.len();
    let pass = |shape: &TypeShape, kept: Option<&[TextId]>| {
        let kept = kept.map(|kept| kept.iter().copied().collect());
        let mut editor = JsonEditor { shape, kept, notes: EditNotes::default() };
        let text = editor.value(stored, read, new).into_owned();
        (text, editor.notes)
    };

    // Each finding can lead the next pass into further parts, such as a field with an alias.
    let mut shape = TypeShape::default();
    let mut prober = Prober::new(recode, read, probe_bytes);
    let (mut text, mut notes) = loop {
        let (text, notes) = pass(&shape, None);
        let known = shape.findings();
        shape.aliases.find(&mut prober, read, &notes.mismatches);
        // A set ignores an element that appears twice.
        let sets = prober.accepted(&notes.changed_arrays, |firsts| {
            read.splice(
                firsts.iter().map(|first| (first.text.split_at(0).0, format!("{},", first.text))),
            )
        });
        shape.sets.extend(sets.into_iter().map(JsonText::id));
        if shape.findings() == known {
            break (text, notes);
        }
    };

    let mut prober = Prober::new(recode, new, probe_bytes);
    if !notes.remnants.is_empty() && !prober.accepts(&text) {
        // Remnants with the same name usually fail together.
        notes.remnants.sort_unstable();
        let remnants = Vec::from_iter(notes.remnants.iter().map(|&(_, id)| id));
        let kept = prober.accepted(&remnants, |kept| pass(&shape, Some(kept)).0);
        text = pass(&shape, Some(&kept)).0;
        notes.has_dropped = true;
    }
    EditedJson { text: (text != stored.text).then_some(text), has_dropped: notes.has_dropped }
}

/// What probes have found out about the type.
#[derive(Default)]
struct TypeShape {
    aliases: Aliases,
    /// The first elements of the read arrays that are sets.
    sets: BTreeSet<TextId>,
}

impl TypeShape {
    fn findings(&self) -> usize {
        self.aliases.new_names.len() + self.aliases.map_entries.len() + self.sets.len()
    }
}

/// One pass over the three texts.
struct JsonEditor<'a, 'p> {
    shape: &'p TypeShape,
    /// The remnants to keep, or `None` for all.
    kept: Option<BTreeSet<TextId>>,
    notes: EditNotes<'a>,
}

/// What a pass has found.
#[derive(Default)]
struct EditNotes<'a> {
    /// The remnants, with their names if they are members.
    remnants: Vec<(&'a str, TextId)>,
    mismatches: Vec<NameMismatch<'a>>,
    /// The first elements of the read arrays in which an element may have changed.
    changed_arrays: Vec<JsonText<'a>>,
    has_dropped: bool,
}

impl<'a> JsonEditor<'a, '_> {
    /// Notes a remnant, and returns whether the result keeps it.
    fn keeps(&mut self, name: &'a str, remnant: JsonText<'_>) -> bool {
        self.notes.remnants.push((name, remnant.id()));
        self.kept.as_ref().is_none_or(|kept| kept.contains(&remnant.id()))
    }

    fn value(
        &mut self,
        stored: JsonText<'a>,
        read: JsonText<'a>,
        new: JsonText<'a>,
    ) -> Cow<'a, str> {
        if has_same_contents(stored, read, &mut |_| ()) {
            // The type knows everything here, but can have another order.
            return if read.text == new.text { stored.text } else { new.text }.into();
        }
        let parts = [stored, read, new];
        let edited = if let [Some(stored), Some(read), Some(new)] = parts.map(JsonText::members) {
            self.object(stored, &read, &new)
        } else if let [Some(old), Some(read), Some(new)] = parts.map(JsonText::elements) {
            self.array(stored, &old, &read, &new)
        } else if read.text == new.text && self.keeps("", stored) {
            None
        } else {
            return new.text.into();
        };
        edited.map_or(stored.text.into(), Cow::Owned)
    }

    /// Returns the edited object, or `None` if the stored object needs no change.
    fn object(
        &mut self,
        mut stored: JsonMembers<'a>,
        read: &JsonMembers<'a>,
        new: &JsonMembers<'a>,
    ) -> Option<String> {
        let mut is_changed = false;
        for (_, member) in Vec::from_iter(stored.extract_if(.., |_, member| {
            self.shape.aliases.new_names.contains_key(&member.value.id())
        })) {
            stored.insert(self.shape.aliases.new_names[&member.value.id()].clone(), member);
            is_changed = true;
        }
        self.note_mismatch(&stored, read, new);

        // The new members in their order, and then the remnants in theirs.
        let mut members = Vec::new();
        for (name, member) in new {
            let read = read.get(name).map(|read| read.value);
            let value = if let Some(old) = stored.remove(name) {
                // A type can omit a struct while the fields that it knows are empty.
                let value =
                    self.value(old.value, read.unwrap_or(JsonText::new("{}")), member.value);
                is_changed |= value != old.value.text;
                value
            } else if let Some(read) = read
                && read.text == member.value.text
                && (read.text == "null" || self.shape.aliases.map_entries.contains(&read.id()))
                && self.keeps("", read)
            {
                continue;
            } else {
                is_changed = true;
                member.value.text.into()
            };
            members.push((false, member.value.id(), member_text(member.name, &value)));
        }
        for (name, old) in stored {
            if !read.contains_key(&name) && self.keeps(old.name, old.value) {
                members.push((true, old.value.id(), member_text(old.name, old.value.text)));
            } else {
                is_changed = true;
            }
        }
        members.sort_unstable();
        is_changed.then(|| object_text(members.into_iter().map(|(_, _, text)| text)))
    }

    fn note_mismatch(
        &mut self,
        stored: &JsonMembers<'a>,
        read: &JsonMembers<'a>,
        new: &JsonMembers<'a>,
    ) {
        let without = |members: &JsonMembers<'a>, others: &JsonMembers<'a>| {
            let own = members.iter().filter(|(name, _)| !others.contains_key(*name));
            JsonMembers::from_iter(own.map(|(name, member)| (name.clone(), *member)))
        };
        let mut missing = without(read, stored);
        // A field that stays `null` is not written, so its stored name does not matter.
        let is_null = |members: &JsonMembers<'_>, name: &String| {
            members.get(name).is_some_and(|member| member.value.text == "null")
        };
        missing.retain(|name, _| !is_null(read, name) || !is_null(new, name));
        if missing.is_empty() {
            return;
        }
        let extra = without(stored, read);
        if !extra.is_empty() {
            self.notes.mismatches.push(NameMismatch { extra, missing });
        }
    }

    /// Returns the edited array, or `None` if the stored `array` needs no change.
    fn array(
        &mut self,
        array: JsonText<'a>,
        stored: &[JsonText<'a>],
        read: &[JsonText<'a>],
        new: &[JsonText<'a>],
    ) -> Option<String> {
        let sources = stored_origins(stored, read);
        let source = |index: usize| sources[index].map(|source| stored[source]);
        let [read_leaves, new_leaves] =
            [read, new].map(|array| Vec::from_iter(array.iter().copied().map(leaves)));
        let stored_text = |index| source(index).map_or("", |source| source.text);
        let mut matching = ElementMatching::new(read.len(), new.len());
        let [read_texts, new_texts] =
            [read, new].map(|array| Vec::from_iter(array.iter().map(|element| element.text)));
        matching.pair_equal(&read_texts, &new_texts, &stored_text);
        // The maps and sets in an element can have a new order.
        matching.pair_equal(&read_leaves, &new_leaves, &stored_text);
        // A set has no places, and its elements never change.
        if matching.is_incomplete() && !self.shape.sets.contains(&read[0].id()) {
            self.notes.changed_arrays.push(read[0]);
            matching.pair_changed(&read_leaves, &new_leaves, ElementPlaces::List);
        }
        let ElementMatching { origins, is_taken } = matching;

        // Some stored elements are not read one by one, such as the unknown variants in a set. They
        // stand for all read elements without a source, so they stay while all of those do.
        let used = BTreeSet::from_iter(sources.iter().flatten().copied());
        let unused = Vec::from_iter((0..stored.len()).filter(|index| !used.contains(index)));
        let unchanged = origins.iter().zip(&new_leaves).filter(|(origin, new)| {
            origin.is_some_and(|index| sources[index].is_none() && read_leaves[index] == **new)
        });
        let is_cleared = new.is_empty() && !read.is_empty();
        let has_unused = !unused.is_empty() && !is_cleared;
        let keeps_unused =
            has_unused && unchanged.count() == read.len() - used.len() && self.keeps("", array);

        // An element without an origin may be a changed form of any element that is gone.
        let has_unknown_parts = |index: usize| {
            let is_read = |leaf: &_| read_leaves[index].binary_search(leaf).is_ok();
            source(index).is_some_and(|source| !leaves(source).iter().all(is_read))
        };
        let mut gone = (0..read.len()).filter(|&index| !is_taken[index]);
        self.notes.has_dropped |= origins.contains(&None) && gone.any(has_unknown_parts);
        self.notes.has_dropped |= has_unused && !keeps_unused;

        let mut elements = Vec::new();
        for (&new, &origin) in new.iter().zip(&origins) {
            match origin.map(|index| (index, sources[index])) {
                Some((index, Some(source))) => {
                    elements.push((Some(source), self.value(stored[source], read[index], new)));
                }
                Some((_, None)) if keeps_unused => {}
                _ => elements.push((None, new.text.into())),
            }
        }
        if keeps_unused {
            elements.extend(unused.iter().map(|&index| (Some(index), stored[index].text.into())));
        }
        if origins.into_iter().eq((0..read.len()).map(Some))
            && elements.iter().all(|(source, _)| source.is_some())
        {
            // The caller has kept the order, which in a set differs from the stored order.
            elements.sort_unstable();
        }
        let elements = Vec::from_iter(elements.into_iter().map(|(_, text)| text));
        let is_same = elements.iter().eq(stored.iter().map(|element| element.text));
        (!is_same).then(|| format!("[{}]", elements.join(",")))
    }
}
