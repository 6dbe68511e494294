//! Tests of `range_set.rs` against a reference model: the list of all short keys in a set.

use std::collections::BTreeSet;

use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::base::codec::decode_all;
use crate::testing::effort::proptest_cases;

/// Returns all keys of up to three bytes from 0 to 2.
///
/// The bounds of the ranges have up to two bytes, so every gap between ranges has such a key.
fn all_keys() -> Vec<Vec<u8>> {
    let key = |len: u32, number: u8| (0..len).map(|at| number / 3_u8.pow(at) % 3).collect();
    (1..=3).flat_map(|len| (0..3_u8.pow(len)).map(move |number| key(len, number))).collect()
}

fn range() -> impl Strategy<Value = KeyRange> {
    let bound = || proptest::collection::vec(0_u8..3, 0..3);
    (bound(), bound()).prop_map(|(start, end)| KeyRange::from_etcd(start, end))
}

fn ranges() -> impl Strategy<Value = Vec<KeyRange>> {
    proptest::collection::vec(range(), 0..6)
}

fn set_of<'a>(ranges: impl IntoIterator<Item = &'a KeyRange>) -> RangeSet {
    let mut set = RangeSet::default();
    ranges.into_iter().for_each(|range| set.insert(range));
    set
}

fn keys_where(condition: impl Fn(&[u8]) -> bool) -> BTreeSet<Box<[u8]>> {
    all_keys().into_iter().filter(|key| condition(key)).map(Box::from).collect()
}

fn model_of(ranges: &[KeyRange]) -> BTreeSet<Box<[u8]>> {
    keys_where(|key| ranges.iter().any(|range| range.contains(key)))
}

fn round_trip(set: &RangeSet) -> Result<RangeSet, Malformed> {
    let mut out = BytesMut::new();
    set.encode_to(&mut out);
    decode_all(ByteReader::new(out.freeze()), "set")
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn a_set_matches_the_reference_model(ranges in ranges(), others in ranges(), asked in range()) {
        let set = set_of(&ranges);
        let model = model_of(&ranges);
        prop_assert_eq!(&keys_where(|key| set.contains(key)), &model);
        prop_assert_eq!(set.is_all(), model.len() == all_keys().len());
        prop_assert_eq!(&set_of(ranges.iter().rev()), &set, "a set has one representation");
        prop_assert_eq!(round_trip(&set), Ok(set.clone()));

        let wanted = keys_where(|key| asked.contains(key));
        let has_start = model.contains(asked.start().max(MIN_KEY));
        prop_assert_eq!(set.covers(&asked), has_start && wanted.is_subset(&model));

        let other_keys = model_of(&others);
        let mut lookups = 0;
        let first_from = |start: &[u8]| {
            other_keys.iter().map(|key| &**key).find(|key| *key >= start)
        };
        prop_assert_eq!(set.contains_all(first_from, &mut lookups), other_keys.is_subset(&model));
        prop_assert!(lookups <= other_keys.len().min(set.intervals.len() + 1));

        let both = set.intersection(&set_of(&others));
        prop_assert_eq!(keys_where(|key| both.contains(key)), &model & &other_keys);
        prop_assert_eq!(round_trip(&both), Ok(both));
        prop_assert_eq!(set_of(&[KeyRange::all()]).intersection(&set), set);
    }
}

#[test]
fn only_the_one_representation_is_decoded() {
    let invalid: [&[(&str, Option<&str>)]; 6] = [
        &[("", None)],
        &[("b", Some("b"))],
        &[("b", Some("a"))],
        &[("a", Some("b")), ("b", None)],
        &[("a", None), ("b", None)],
        &[("c", Some("d")), ("a", Some("b"))],
    ];
    for bounds in invalid {
        let intervals = bounds
            .iter()
            .map(|&(start, end)| KeyInterval { start: start.into(), end: end.map(Bytes::from) });
        round_trip(&RangeSet { intervals: intervals.collect() }).unwrap_err();
    }
}
