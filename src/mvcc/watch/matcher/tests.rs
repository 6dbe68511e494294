//! Compares the matcher with a reference model that checks every range in a list.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::testing::effort::proptest_cases;

/// Generates keys from a small set, so that starts, ends and keys often coincide.
fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(prop_oneof![Just(0), Just(1), Just(2), Just(0xff)], 0..3)
}

/// Generates single keys and all forms of intervals, including empty ones.
fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        2 => key().prop_map(KeyRange::key),
        4 => (key(), key()).prop_map(|(start, end)| KeyRange::from(start..end)),
        1 => key().prop_map(KeyRange::prefix),
        1 => key().prop_map(|start| KeyRange::from(start..)),
        1 => Just(KeyRange::all()),
    ]
}

#[derive(Debug, Clone)]
enum MatcherOp {
    Insert(KeyRange),
    Remove(KeyRange),
    /// Removes one of the existing ranges, chosen by this number.
    RemoveAt(usize),
    Match(Vec<u8>),
}

fn op() -> impl Strategy<Value = MatcherOp> {
    prop_oneof![
        5 => range().prop_map(MatcherOp::Insert),
        1 => range().prop_map(MatcherOp::Remove),
        2 => any::<usize>().prop_map(MatcherOp::RemoveAt),
        4 => key().prop_map(MatcherOp::Match),
    ]
}

/// The reference model: a list of ranges and their values.
#[derive(Default)]
struct MatcherModel(Vec<(KeyRange, usize)>);

impl MatcherModel {
    fn get(&self, range: &KeyRange) -> Option<&usize> {
        self.0.iter().find(|(other, _)| other == range).map(|(_, value)| value)
    }

    fn remove(&mut self, range: &KeyRange) -> Option<usize> {
        let at = self.0.iter().position(|(other, _)| other == range)?;
        Some(self.0.remove(at).1)
    }

    fn matching(&self, key: &[u8]) -> Vec<usize> {
        self.sorted(|range| range.contains(key))
    }

    /// Returns values in the order of the matcher: single keys come first.
    fn sorted(&self, chosen: impl Fn(&KeyRange) -> bool) -> Vec<usize> {
        let mut chosen: Vec<_> = self.0.iter().filter(|(range, _)| chosen(range)).collect();
        let open = |range: &KeyRange| range.single().is_none() && range.end().is_none();
        chosen.sort_by(|(a, _), (b, _)| {
            let order = |range| (KeyRange::single(range).is_none(), range.start(), open(range));
            order(a).cmp(&order(b)).then(a.end().cmp(&b.end()))
        });
        chosen.into_iter().map(|(_, value)| *value).collect()
    }
}

fn matching<T: Clone>(matcher: &Matcher<T>, key: &[u8]) -> Vec<T> {
    let mut found = Vec::new();
    matcher.for_each_match(key, &mut |value| found.push(value.clone()));
    found
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// WAT-22, SEL-1, SEL-3: the matcher agrees with the model after any insertions and removals.
    #[test]
    fn a_key_is_in_the_ranges_that_contain_it(ops in vec(op(), 1..160)) {
        let mut matcher = Matcher::default();
        let mut model = MatcherModel::default();
        for (number, op) in ops.into_iter().enumerate() {
            match op {
                MatcherOp::Insert(range) => {
                    prop_assert_eq!(matcher.get(&range), model.get(&range));
                    let existing = model.get(&range).copied();
                    let entry = *matcher.entry(&range, || {
                        assert!(existing.is_none(), "created although the entry exists");
                        number
                    });
                    prop_assert_eq!(entry, existing.unwrap_or(number));
                    if existing.is_none() {
                        model.0.push((range, number));
                    }
                }
                MatcherOp::Remove(range) => {
                    prop_assert_eq!(matcher.remove(&range), model.remove(&range));
                    prop_assert_eq!(matcher.get(&range), None);
                }
                MatcherOp::RemoveAt(at) => {
                    let existing = at.checked_rem(model.0.len()).map(|at| model.0[at].0.clone());
                    if let Some(range) = existing {
                        prop_assert_eq!(matcher.remove(&range), model.remove(&range));
                    }
                }
                MatcherOp::Match(key) => prop_assert_eq!(
                    matching(&matcher, &key),
                    model.matching(&key)
                ),
            }
            matcher.ranges.verify();
            prop_assert_eq!(matcher.len(), model.0.len());
            prop_assert_eq!(matcher.is_empty(), model.0.is_empty());
        }
        prop_assert_eq!(matcher.values().copied().collect::<Vec<_>>(), model.sorted(|_| true));
        for (range, value) in &model.0 {
            prop_assert_eq!(matcher.get(range), Some(value));
        }
    }
}

/// Returns a key that contains `number`. The keys are ordered by their numbers.
fn numbered_key(number: usize) -> String {
    format!("/jobs/{number:05}")
}

/// Returns the range of all keys that start with `numbered_key(number)`.
fn numbered_prefix(number: usize) -> KeyRange {
    KeyRange::prefix(numbered_key(number))
}

const RANGE_COUNT: usize = 10_000;

/// The maximum number of levels of an AVL tree with `RANGE_COUNT` nodes.
const MAX_LEVELS: usize = 18;

fn filled(numbers: impl Iterator<Item = usize>) -> Matcher<usize> {
    let mut matcher = Matcher::default();
    for number in numbers {
        matcher.entry(&numbered_prefix(number), || number);
    }
    matcher
}

#[test]
fn the_tree_stays_balanced_for_every_order_of_changes() {
    let inwards =
        |nth: usize| if nth.is_multiple_of(2) { nth / 2 } else { RANGE_COUNT - 1 - nth / 2 };
    let scattered = |nth: usize| nth * 7919 % RANGE_COUNT;
    let orders: [&dyn Fn(usize) -> usize; 4] =
        [&|nth| nth, &|nth| RANGE_COUNT - 1 - nth, &inwards, &scattered];
    for order in orders {
        let mut matcher = filled((0..RANGE_COUNT).map(order));
        assert!(matcher.ranges.verify() <= MAX_LEVELS);
        assert!(matcher.values().copied().eq(0..RANGE_COUNT));
        // Remove all ranges except every 64th, in ascending order.
        for number in (0..RANGE_COUNT).filter(|number| number % 64 != 0) {
            assert_eq!(matcher.remove(&numbered_prefix(number)), Some(number));
            if number % 512 == 1 {
                matcher.ranges.verify();
            }
        }
        assert!(matcher.ranges.verify() <= 10);
        assert!(matcher.values().copied().eq((0..RANGE_COUNT).step_by(64)));
    }
}

/// WAT-22: ranges that do not contain the key are not visited.
#[test]
fn other_ranges_cost_nothing() {
    let mut matcher = filled(0..RANGE_COUNT);
    let visited = |matcher: &Matcher<usize>, number| {
        let key = format!("{}/state", numbered_key(number));
        let found = matching(matcher, key.as_bytes()).len();
        (matcher.ranges.count_visited(key.as_bytes()), found)
    };
    for number in [0, 1, RANGE_COUNT / 3, RANGE_COUNT / 2, RANGE_COUNT - 1] {
        let (visited, found) = visited(&matcher, number);
        assert_eq!(found, 1);
        assert!(visited <= 2 * MAX_LEVELS, "{visited} for {number}");
    }
    assert!(matcher.ranges.count_visited(b"/a") <= MAX_LEVELS, "every range starts after the key");
    assert_eq!(matcher.ranges.count_visited(b"/k"), 0, "every range ends before the key");
    // An entry for a wide range must not cause visits to the ranges within it.
    matcher.entry(&KeyRange::all(), || RANGE_COUNT);
    matcher.entry(&KeyRange::from(numbered_key(10)..), || RANGE_COUNT + 1);
    matcher.entry(&KeyRange::prefix("/jobs/"), || RANGE_COUNT + 2);
    for number in [5, RANGE_COUNT / 2, RANGE_COUNT - 1] {
        let (visited, found) = visited(&matcher, number);
        assert_eq!(found, if number < 10 { 3 } else { 4 });
        assert!(visited <= (found + 1) * MAX_LEVELS, "{visited} for {number}");
    }
}

/// SEL-3
#[test]
fn an_empty_range_is_an_entry_that_no_key_matches() {
    let mut matcher = Matcher::default();
    let ranges = [KeyRange::from("b".."a"), KeyRange::from("b".."b"), KeyRange::from(.."\0")];
    for (number, range) in ranges.iter().enumerate() {
        assert_eq!(*matcher.entry(range, || number), number);
    }
    for key in ["", "\0", "\0\0", "a", "aa", "b", "b\0", "c"] {
        assert!(matching(&matcher, key.as_bytes()).is_empty(), "{key:?}");
    }
    for (number, range) in ranges.iter().enumerate() {
        assert_eq!(matcher.remove(range), Some(number));
    }
    assert!(matcher.is_empty());
}

/// SEL-1
#[test]
fn a_key_and_an_interval_of_that_key_alone_are_two_entries() {
    let mut matcher = Matcher::default();
    let single = KeyRange::key("a");
    let interval = KeyRange::from("a".."a\0");
    matcher.entry(&interval, || "interval");
    matcher.entry(&single, || "single");
    assert_eq!(matching(&matcher, b"a"), ["single", "interval"]);
    assert_eq!(matcher.remove(&single), Some("single"));
    assert_eq!(matching(&matcher, b"a"), ["interval"]);
}

#[test]
fn entries_share_the_bytes_of_their_ranges() {
    let mut matcher = Matcher::default();
    let single = KeyRange::key("a".repeat(99));
    let interval = KeyRange::prefix("b".repeat(99));
    matcher.entry(&single, Arc::<()>::default);
    matcher.entry(&interval, Arc::<()>::default);
    let (key, _) = matcher.keys.first_key_value().unwrap();
    assert_eq!(key.as_ptr(), single.start().as_ptr());
    let bytes = |(start, end): (&[u8], Option<&[u8]>)| (start.as_ptr(), end.map(<[u8]>::as_ptr));
    let root = matcher.ranges.root().unwrap();
    assert_eq!(bytes(root), bytes((interval.start(), interval.end())));
    const { assert!(IntervalTree::<Arc<()>>::NODE_BYTES <= 128) };
}
