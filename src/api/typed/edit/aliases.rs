//! Finds the stored names that the type reads under other names.
//!
//! If the type writes a name that a stored object lacks, and omits another name, the omitted name
//! is usually unknown. But it can be an `alias`, or a key of a map that the type writes
//! differently, such as an unknown variant.

use std::collections::{BTreeMap, BTreeSet};

use super::probe::Prober;
use super::text::{JsonMember, JsonMembers, JsonText, TextId, member_text};

/// An object whose stored and read members have different names.
pub(super) struct NameMismatch<'a> {
    /// The members that are stored, but not read. Never empty.
    pub(super) extra: JsonMembers<'a>,
    /// The members that are read, but not stored. Never empty.
    pub(super) missing: JsonMembers<'a>,
}

/// What the probes have found out about the members of mismatches.
#[derive(Default)]
pub(super) struct Aliases {
    /// The name that the type writes for a stored value.
    pub(super) new_names: BTreeMap<TextId, String>,
    /// The read values that are entries of a map, and so no fields with a default.
    pub(super) map_entries: BTreeSet<TextId>,
}

impl Aliases {
    /// Examines mismatches in the text `read`, which is the reference of `prober`.
    ///
    /// Objects with the same missing names share their probes, so a large map costs few of them.
    pub(super) fn find<'a>(
        &mut self,
        prober: &mut Prober<'_>,
        read: JsonText<'a>,
        mismatches: &[NameMismatch<'a>],
    ) {
        let mut groups = BTreeMap::<Vec<&String>, Vec<_>>::new();
        for mismatch in mismatches {
            groups.entry(mismatch.missing.keys().collect()).or_default().push(mismatch);
        }

        // A struct refuses a field that appears twice, also under an alias. A map does not.
        let maps = prober.accepted(&Vec::from_iter(groups.values()), |groups| {
            let missing =
                groups.iter().copied().flatten().flat_map(|object| object.missing.values());
            read.splice(missing.map(|member| insert(member, member)))
        });
        let entries = maps.into_iter().flatten().flat_map(|map| map.missing.values());
        self.map_entries.extend(entries.map(|entry| entry.value.id()));

        for (missing_names, objects) in groups {
            if self.map_entries.contains(&objects[0].missing[missing_names[0]].value.id()) {
                continue;
            }
            let mut extra = BTreeMap::<&String, Vec<_>>::new();
            for object in objects {
                for (name, member) in &object.extra {
                    extra.entry(name).or_default().push((member, &object.missing));
                }
            }
            let unknown = prober.accepted(&Vec::from_iter(extra.keys().copied()), |names| {
                let uses = names.iter().flat_map(|name| &extra[name]);
                read.splice(uses.map(|(old, missing)| insert(old, &missing[missing_names[0]])))
            });
            for name in unknown {
                extra.remove(name);
            }

            for uses in extra.values() {
                if prober.is_exhausted() {
                    return;
                }
                let new_name = missing_names.iter().find(|&&name| {
                    let rename = |(old, missing): &(&JsonMember<'a>, &JsonMembers<'a>)| {
                        (missing[name].name, old.name.to_owned())
                    };
                    !prober.is_exhausted() && prober.accepts(&read.splice(uses.iter().map(rename)))
                });
                let Some(&new_name) = new_name else { continue };
                self.new_names
                    .extend(uses.iter().map(|(old, _)| (old.value.id(), new_name.clone())));
            }
        }
    }
}

/// Returns the splice that inserts `member` before the member `next`.
fn insert<'a>(member: &JsonMember<'_>, next: &JsonMember<'a>) -> (&'a str, String) {
    (next.name.split_at(0).0, format!("{},", member_text(member.name, member.value.text)))
}
