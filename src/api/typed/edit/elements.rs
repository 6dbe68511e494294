//! Identifies the elements of an array with the elements of an earlier form of that array.
//!
//! A wrong match gives one element the unknown fields of another, such as its token. So an element
//! that could have several origins has none.
//!
//! The *key* of an element is its first string or number whose field differs in all elements, such
//! as an id. A changed element has an origin if it keeps its key or its place, and nothing else
//! points to another element.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use twox_hash::XxHash3_64;

use super::text::JsonText;

/// For each element of an array, the index of the same element in the earlier array.
pub(super) type Origins = Vec<Option<usize>>;

/// What the place of an element in its array means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementPlaces {
    /// The caller has chosen the places, so a changed element stays between its neighbors.
    List,
    /// The type has decoded the elements, and may have kept their places.
    Decoded,
}

/// A value without parts, and the names that lead to it from its element.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JsonLeaf<'a> {
    pub(super) path_hash: u64,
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
    let mut matching = ElementMatching::new(stored.len(), read.len());
    matching.pair_equal(&arrays[0], &arrays[1], &|index| stored[index].text);
    matching.pair_changed(&arrays[0], &arrays[1], ElementPlaces::Decoded);
    matching.origins
}

/// The pairs of old and new elements that are identified so far.
pub(super) struct ElementMatching {
    pub(super) origins: Origins,
    /// Whether each old element is an origin.
    pub(super) is_taken: Vec<bool>,
}

impl ElementMatching {
    pub(super) fn new(old_len: usize, new_len: usize) -> Self {
        Self { origins: vec![None; new_len], is_taken: vec![false; old_len] }
    }

    /// Returns whether both arrays have an element without a partner.
    pub(super) fn is_incomplete(&self) -> bool {
        self.origins.contains(&None) && self.is_taken.contains(&false)
    }

    fn pair(&mut self, old: usize, new: usize) {
        if self.origins[new].is_none() && !self.is_taken[old] {
            self.origins[new] = Some(old);
            self.is_taken[old] = true;
        }
    }

    /// Pairs equal elements. Old ones are interchangeable only if they have the same `stored_text`.
    pub(super) fn pair_equal<'a, T: Ord>(
        &mut self,
        old: &[T],
        new: &[T],
        stored_text: &dyn Fn(usize) -> &'a str,
    ) {
        let mut equal = BTreeMap::<&T, [Vec<usize>; 2]>::new();
        for index in (0..old.len()).filter(|&index| !self.is_taken[index]) {
            equal.entry(&old[index]).or_default()[0].push(index);
        }
        for index in (0..new.len()).filter(|&index| self.origins[index].is_none()) {
            equal.entry(&new[index]).or_default()[1].push(index);
        }
        let unmoved = unmoved(old, new);
        for [mut olds, mut news] in equal.into_values() {
            if olds.len() != news.len() {
                for &index in &news {
                    if let Some(origin) = unmoved[index] {
                        self.pair(origin, index);
                    }
                }
                olds.retain(|&index| !self.is_taken[index]);
                news.retain(|&index| self.origins[index].is_none());
            }
            let is_like_first = |&index: &usize| stored_text(index) == stored_text(olds[0]);
            if olds.len() <= news.len() || olds.iter().all(is_like_first) {
                for (&old, &new) in olds.iter().zip(&news) {
                    self.pair(old, new);
                }
            }
        }
    }

    /// Pairs the remaining elements by their keys and their places.
    pub(super) fn pair_changed(
        &mut self,
        old: &[Leaves<'_>],
        new: &[Leaves<'_>],
        places: ElementPlaces,
    ) {
        if !self.is_incomplete() {
            return;
        }
        let links = ElementLinks::new(old, new);
        // An element with several values that keeps none of them is another element.
        let is_replaced = |old_index: usize, new_index: usize| {
            let [old, new] = [&old[old_index], &new[new_index]];
            places == ElementPlaces::List
                && old.len().min(new.len()) > 1
                && old.iter().all(|leaf| new.binary_search(leaf).is_err())
        };
        let gaps = self.gaps();
        if places == ElementPlaces::Decoded {
            for (old, new) in
                links.by_key.iter().enumerate().filter_map(|(old, new)| Some((old, (*new)?)))
            {
                if links.are_exclusive(old, new) {
                    self.pair(old, new);
                }
            }
        }
        for [olds, news] in gaps {
            for old in olds.clone() {
                let in_place = news.start + (old - olds.start);
                if let Some(new) = links.by_key[old] {
                    // A counter can take the value of a neighbor, which key and place outweigh.
                    let has_stayed = new == in_place && olds.len() <= news.len();
                    if news.contains(&new) && (has_stayed || links.are_exclusive(old, new)) {
                        self.pair(old, new);
                    }
                } else if olds.len() == news.len()
                    && links.are_exclusive(old, in_place)
                    && !is_replaced(old, in_place)
                {
                    self.pair(old, in_place);
                }
            }
        }
    }

    /// Returns the runs of old and of new elements without a partner between the same neighbors.
    fn gaps(&self) -> Vec<[Range<usize>; 2]> {
        let mut gaps = Vec::new();
        let mut start = 0;
        for run in self.origins.chunk_by(|one, next| one.is_none() && next.is_none()) {
            let news = start..start + run.len();
            start = news.end;
            let before = news.start.checked_sub(1).and_then(|index| self.origins[index]);
            let after = self.origins.get(news.end).copied().flatten();
            let olds = before.map_or(0, |index| index + 1)..after.unwrap_or(self.is_taken.len());
            if run[0].is_none() && !olds.clone().any(|index| self.is_taken[index]) {
                gaps.push([olds, news]);
            }
        }
        gaps
    }
}

/// Identifies the equal elements that have the same distance from the start or from the end.
fn unmoved<T: Eq>(old: &[T], new: &[T]) -> Origins {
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

/// The pairs of an old and a new element that have the same value in a field that could be a key.
struct ElementLinks {
    of_old: Vec<BTreeSet<usize>>,
    of_new: Vec<BTreeSet<usize>>,
    /// For each old element, the new element with its key.
    by_key: Vec<Option<usize>>,
}

impl ElementLinks {
    fn new<'a>(old: &[Leaves<'a>], new: &[Leaves<'a>]) -> Self {
        let mut repeating = BTreeSet::new();
        let [old_owners, new_owners] = [old, new].map(|array: &[Leaves<'a>]| {
            let mut owners = BTreeMap::new();
            for (index, element) in array.iter().enumerate() {
                for leaf in element.iter().filter(|leaf| !leaf.text.starts_with(['t', 'f', 'n'])) {
                    if owners.insert(*leaf, index).is_some() {
                        repeating.insert(leaf.path_hash);
                    }
                }
            }
            owners
        });
        let mut distinct = Vec::from_iter(old_owners);
        distinct.retain(|(leaf, _)| !repeating.contains(&leaf.path_hash));
        // The first field of each element comes last, and so decides.
        distinct.sort_by_key(|(leaf, _)| Reverse(leaf.text.as_ptr()));

        let mut of_old = vec![BTreeSet::new(); old.len()];
        let mut of_new = vec![BTreeSet::new(); new.len()];
        let mut by_key = vec![None; old.len()];
        for (leaf, old_index) in distinct {
            by_key[old_index] = new_owners.get(&leaf).copied();
            if let Some(new_index) = by_key[old_index] {
                of_old[old_index].insert(new_index);
                of_new[new_index].insert(old_index);
            }
        }
        Self { of_old, of_new, by_key }
    }

    /// Returns whether neither element is linked to a third one.
    fn are_exclusive(&self, old: usize, new: usize) -> bool {
        self.of_old[old].iter().all(|&index| index == new)
            && self.of_new[new].iter().all(|&index| index == old)
    }
}
