//! Identifies the elements of an array with the elements of an earlier form of that array.
//!
//! A wrong match gives one element the unknown fields of another, such as its token. So an element
//! that could have several origins has none.

use std::collections::{BTreeMap, BTreeSet};

use twox_hash::XxHash3_64;

use super::text::JsonText;

/// For each element of an array, the index of the same element in the earlier array.
pub(super) type Origins = Vec<Option<usize>>;

/// A value without parts, and the names that lead to it from its element.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JsonLeaf<'a> {
    path_hash: u64,
    text: &'a str,
}

/// The sorted leaves of an element.
pub(super) type Leaves<'a> = Vec<JsonLeaf<'a>>;

pub(super) fn leaves(element: JsonText<'_>) -> Leaves<'_> {
    let mut leaves = Vec::new();
    let mut pending = vec![(0, element)];
    while let Some((path_hash, value)) = pending.pop() {
        let hash = |name: &str| XxHash3_64::oneshot_with_seed(path_hash, name.as_bytes());
        if let Some(members) = value.members() {
            pending.extend(members.iter().map(|(name, member)| (hash(name), member.value)));
        } else if let Some(elements) = value.elements() {
            pending.extend(elements.into_iter().map(|element| (path_hash, element)));
        } else {
            leaves.push(JsonLeaf { path_hash, text: value.text });
        }
    }
    leaves.sort_unstable();
    leaves
}

/// Returns the stored element that each read element comes from. A set changes their order.
pub(super) fn stored_origins(stored: &[JsonText<'_>], read: &[JsonText<'_>]) -> Origins {
    let mut arrays = [stored, read].map(|array| Vec::from_iter(array.iter().copied().map(leaves)));
    // Leave out the unknown and the missing fields.
    let paths = arrays
        .each_ref()
        .map(|array| BTreeSet::from_iter(array.iter().flatten().map(|leaf| leaf.path_hash)));
    for element in arrays.iter_mut().flatten() {
        element.retain(|leaf| paths.iter().all(|paths| paths.contains(&leaf.path_hash)));
    }
    origins(&arrays[0], &arrays[1], |index| stored[index].text)
}

/// Identifies the unchanged elements, and then the elements that have changed in place.
///
/// Equal elements of `old` are interchangeable only if they have the same `stored_text`.
pub(super) fn origins<'a>(
    old: &[Leaves<'_>],
    new: &[Leaves<'_>],
    stored_text: impl Fn(usize) -> &'a str,
) -> Origins {
    let mut origins = unmoved(old, new);
    let mut is_taken = vec![false; old.len()];
    for &origin in origins.iter().flatten() {
        is_taken[origin] = true;
    }

    let mut equal = BTreeMap::<&Leaves<'_>, [Vec<usize>; 2]>::new();
    for index in (0..old.len()).filter(|&index| !is_taken[index]) {
        equal.entry(&old[index]).or_default()[0].push(index);
    }
    for index in (0..new.len()).filter(|&index| origins[index].is_none()) {
        equal.entry(&new[index]).or_default()[1].push(index);
    }
    for [olds, news] in equal.values() {
        let is_like_first = |&index: &usize| stored_text(index) == stored_text(olds[0]);
        if olds.len() <= news.len() || olds.iter().all(is_like_first) {
            for (&old_index, &new_index) in olds.iter().zip(news) {
                origins[new_index] = Some(old_index);
                is_taken[old_index] = true;
            }
        }
    }

    let links = ElementLinks::new(old, new);
    let mut start = 0;
    for run in origins.clone().chunk_by(|one, next| one.is_none() && next.is_none()) {
        let news = start..start + run.len();
        start = news.end;
        if run[0].is_some() {
            continue;
        }
        // The old elements between the same neighbors.
        let before = news.start.checked_sub(1).and_then(|index| origins[index]);
        let after = origins.get(news.end).copied().flatten();
        let olds = before.map_or(0, |index| index + 1)..after.unwrap_or(old.len());
        if olds.clone().any(|index| is_taken[index]) {
            continue;
        }
        let from_start = olds.clone().zip(news.clone());
        for (old_index, new_index) in from_start.chain(olds.clone().rev().zip(news.clone().rev())) {
            let is_same = if olds.len() == news.len() {
                links.allow(old_index, new_index)
            } else {
                links.prove(old_index, new_index)
            };
            if is_same {
                origins[new_index] = Some(old_index);
            }
        }
    }
    origins
}

/// Identifies the equal elements that have the same distance from the start or from the end.
fn unmoved(old: &[Leaves<'_>], new: &[Leaves<'_>]) -> Origins {
    if old.len() == new.len() {
        return (0..new.len()).map(|index| (old[index] == new[index]).then_some(index)).collect();
    }
    let is_equal = |(old, new): &(_, _)| old == new;
    let mut prefix = old.iter().zip(new).take_while(is_equal).count();
    let mut suffix = old.iter().rev().zip(new.iter().rev()).take_while(is_equal).count();
    // Among equal neighbors, an added element counts as the last. A removed element is unknown.
    let overlap = (prefix + suffix).saturating_sub(old.len().min(new.len()));
    suffix -= overlap;
    if new.len() < old.len() {
        prefix -= overlap;
    }
    let origin = |index: usize| match new.len() - index {
        _ if index < prefix => Some(index),
        from_end => (from_end <= suffix).then(|| old.len() - from_end),
    };
    (0..new.len()).map(origin).collect()
}

/// The pairs of an old and a new element that share a value like an id, which no others have.
struct ElementLinks {
    of_old: Vec<BTreeSet<usize>>,
    of_new: Vec<BTreeSet<usize>>,
}

impl ElementLinks {
    fn new(old: &[Leaves<'_>], new: &[Leaves<'_>]) -> Self {
        let mut owners = BTreeMap::<_, [Vec<usize>; 2]>::new();
        for (side, array) in [old, new].into_iter().enumerate() {
            for (index, element) in array.iter().enumerate() {
                for leaf in element.iter().filter(|leaf| !leaf.text.starts_with(['t', 'f', 'n'])) {
                    owners.entry(*leaf).or_default()[side].push(index);
                }
            }
        }
        let mut of_old = vec![BTreeSet::new(); old.len()];
        let mut of_new = vec![BTreeSet::new(); new.len()];
        for [olds, news] in owners.values() {
            if let (&[old_index], &[new_index]) = (&olds[..], &news[..]) {
                of_old[old_index].insert(new_index);
                of_new[new_index].insert(old_index);
            }
        }
        Self { of_old, of_new }
    }

    /// Returns whether two elements are linked to each other, or to no element.
    fn allow(&self, old: usize, new: usize) -> bool {
        self.of_old[old].contains(&new)
            || (self.of_old[old].is_empty() && self.of_new[new].is_empty())
    }

    /// Returns whether two elements are linked only to each other.
    fn prove(&self, old: usize, new: usize) -> bool {
        self.of_old[old].iter().eq([&new]) && self.of_new[new].iter().eq([&old])
    }
}
