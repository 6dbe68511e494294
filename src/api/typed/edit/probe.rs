//! Probes: the type decodes a text, and its own encoding of the result shows what it has read.
//!
//! serde has no description of a type, so only a probe can find an alias or a set.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Recode;
use super::elements::leaves;
use super::text::{JsonText, TextId};

/// The total size of the probes of one search. A search that reaches it takes about a second.
const MAX_PROBE_BYTES: usize = 32 << 20;

/// The probes that a search may always use. They find one failing item among billions.
const MIN_PROBES: usize = 64;

/// How often a value is encoded to find its sets. A set of two keeps its order every other time.
const SET_PROBES: usize = 32;

/// Tests whether texts decode to the same value as a reference, within [`MAX_PROBE_BYTES`].
pub(super) struct Prober<'a> {
    recode: Recode,
    reference: &'a str,
    /// The type's own encoding of the reference. It differs if the type skips a field.
    expected: Option<String>,
    probes_left: usize,
}

impl<'a> Prober<'a> {
    /// `probe_bytes` is the size of the texts that each probe handles.
    pub(super) fn new(recode: Recode, reference: JsonText<'a>, probe_bytes: usize) -> Self {
        let probes_left = (MAX_PROBE_BYTES / probe_bytes.max(1)).max(MIN_PROBES);
        Self { recode, reference: reference.text, expected: None, probes_left }
    }

    /// Returns whether `text` decodes like the reference. Returns `false` after the last probe.
    pub(super) fn accepts(&mut self, text: &str) -> bool {
        let Some(probes_left) = self.probes_left.checked_sub(1) else { return false };
        self.probes_left = probes_left;
        let Ok(actual) = (self.recode)(text.as_bytes()) else { return false };
        if actual == self.reference {
            return true;
        }
        let recode = self.recode;
        let read_reference = || recode(self.reference.as_bytes()).unwrap_or_default();
        let expected = JsonText::new(self.expected.get_or_insert_with(read_reference));
        let actual = JsonText::new(&actual);
        if actual.sorted() == expected.sorted() {
            return true;
        }
        // A skipped field can have a time as its default. Then compare only the other fields.
        let again = read_reference();
        let again = leaves(JsonText::new(&again));
        let [mut actual, mut expected] = [actual, expected].map(leaves);
        let unstable = expected.iter().filter(|leaf| again.binary_search(leaf).is_err());
        let unstable = BTreeSet::from_iter(unstable.map(|leaf| leaf.path_hash));
        for leaves in [&mut actual, &mut expected] {
            leaves.retain(|leaf| !unstable.contains(&leaf.path_hash));
        }
        !unstable.is_empty() && actual == expected
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.probes_left == 0
    }

    /// Returns as many `items` as possible whose text the type [accepts](Self::accepts).
    ///
    /// The search halves the parts that fail. It tries the large parts first, so the last probe
    /// leaves few items untried.
    pub(super) fn accepted<T: Copy>(
        &mut self,
        items: &[T],
        text_with: impl Fn(&[T]) -> String,
    ) -> Vec<T> {
        let mut accepted = Vec::new();
        let mut parts = VecDeque::from([items]);
        while !self.is_exhausted()
            && let Some(part) = parts.pop_front().filter(|part| !part.is_empty())
        {
            let candidate = [&accepted, part].concat();
            if self.accepts(&text_with(&candidate)) {
                accepted = candidate;
            } else if part.len() > 1 {
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
        }
        accepted
    }
}

/// Returns whether two encodings differ at most in the order of their maps and hash sets.
pub(super) fn is_same_value(recode: Recode, old: JsonText<'_>, new: JsonText<'_>) -> bool {
    let mut reordered = BTreeSet::new();
    if !has_same_contents(new, old, &mut |array| _ = reordered.insert(array)) {
        return false;
    }
    // The order of an array has no meaning if decoding does not preserve it.
    for _ in 0..SET_PROBES {
        if reordered.is_empty() {
            break;
        }
        let Ok(again) = recode(new.text.as_bytes()) else { break };
        has_same_contents(new, JsonText::new(&again), &mut |array| _ = reordered.remove(&array));
    }
    reordered.is_empty()
}

/// Compares two encodings without their order, and reports the reordered arrays of `one`.
pub(super) fn has_same_contents(
    one: JsonText<'_>,
    other: JsonText<'_>,
    on_reordered: &mut dyn FnMut(TextId),
) -> bool {
    if one.text.len() != other.text.len() || one.text == other.text {
        return one.text == other.text;
    }
    if let (Some(ones), Some(others)) = (one.members(), other.members()) {
        let mut pairs = ones.values().zip(others.values());
        return ones.keys().eq(others.keys())
            && pairs.all(|(one, other)| has_same_contents(one.value, other.value, on_reordered));
    }
    let (Some(ones), Some(others)) = (one.elements(), other.elements()) else { return false };
    if ones.len() != others.len() {
        return false;
    }
    let different = ones.into_iter().zip(others).filter(|(one, other)| one.text != other.text);
    let (ones, others): (Vec<_>, Vec<_>) = different.unzip();
    let arrays = [ones, others];
    let [one_texts, other_texts] = arrays.each_ref().map(|array| {
        let mut texts = Vec::from_iter(array.iter().map(|element| element.text));
        texts.sort_unstable();
        texts
    });
    if one_texts == other_texts {
        on_reordered(one.id());
        return true;
    }

    // The elements differ inside too. Those that only their order tells apart cannot be paired.
    let count = one_texts.len();
    let [ones, others] = arrays.map(|array| {
        let places = array.into_iter().enumerate();
        BTreeMap::from_iter(places.map(|(place, element)| (element.sorted(), (place, element))))
    });
    if ones.len() != count || !ones.keys().eq(others.keys()) {
        return false;
    }
    ones.into_values().zip(others.into_values()).all(|((place, element), (other_place, other))| {
        if place != other_place {
            on_reordered(one.id());
        }
        has_same_contents(element, other, on_reordered)
    })
}
