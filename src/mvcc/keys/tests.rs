//! Unit tests of `keys.rs`.

use super::*;
use crate::testing::effort::proptest_cases;
use proptest::prelude::*;

/// SEL-1
#[test]
fn the_wire_form_is_a_key_an_interval_or_an_open_range() {
    assert_eq!(KeyRange::from_etcd("a", ""), KeyRange::key("a"));
    assert_eq!(KeyRange::from_etcd("a", "\0"), KeyRange::from("a"..));
    assert_eq!(KeyRange::from_etcd("a", "c"), KeyRange::from("a".."c"));
    assert_eq!(KeyRange::from_etcd("\0", "\0"), KeyRange::all(), "SEL-2");
    assert!(KeyRange::all().contains(b"\0"), "SEL-2: the byte 0 is a legal key");
}

/// SEL-3
#[test]
fn an_end_that_is_not_after_the_start_selects_nothing() {
    for range in ["b".."a", "b".."b", "b".."\0", "b".."", "\0".."\0", "\0".."", "\0\0".."\0"] {
        let range = KeyRange::from(range);
        range.check().unwrap();
        let (key, end) = range.to_wire();
        let range = KeyRange::from_wire(key, end);
        for key in [b"\0".as_slice(), b"\0\0", b"a", b"b", b"c", b"\xff"] {
            assert!(!range.contains(key), "{range:?} selects {key:?}");
        }
    }
    assert!(!KeyRange::from(.."\0").contains(b"\0"));
}

/// SEL-4
#[test]
fn the_empty_key_is_refused() {
    let empty = [KeyRange::key(""), ("".."b").into(), ("".."").into(), (""..).into()];
    let from_etcd = ["", "\0", "b"].map(|end| KeyRange::from_etcd("", end));
    for range in empty.iter().chain(&from_etcd) {
        assert!(range.check().unwrap_err().is_invalid(), "{range:?}");
    }
}

/// SEL-5
#[test]
fn the_end_of_a_prefix_has_its_last_byte_incremented() {
    let end = |prefix: &'static [u8]| KeyRange::prefix(prefix).to_wire().1;
    assert_eq!(end(b"a"), "b");
    assert_eq!(end(b"a\xff\xff"), "b");
    assert_eq!(end(b"a\xfe\xff"), b"a\xff".as_slice());
    assert_eq!(end(b"\xff\xff"), b"\0".as_slice());
    assert_eq!(KeyRange::prefix(""), KeyRange::all());
}

fn keys() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(0xfe), Just(0xff)], 1..4)
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// SEL-5
    #[test]
    fn a_prefix_range_contains_the_keys_with_that_prefix(
        prefix in keys(),
        key in keys(),
    ) {
        let range = KeyRange::prefix(prefix.clone());
        prop_assert_eq!(range.contains(&key), key.starts_with(&prefix));
    }

    /// HLP-1
    #[test]
    fn adding_a_prefix_selects_the_same_keys_under_it(
        prefix in keys(),
        start in keys(),
        end in keys(),
        key in proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(0xff)], 0..6),
    ) {
        let ranges = [
            KeyRange::key(start.clone()),
            KeyRange::from(start.clone()..end),
            KeyRange::prefix(start.clone()),
            KeyRange::from(start..),
            KeyRange::all(),
        ];
        for range in ranges {
            let under = range.add_prefix(&Bytes::from(prefix.clone()));
            // The prefix itself is not a key: without the prefix, it would be empty (SEL-4).
            let inside = key.strip_prefix(&prefix[..]).filter(|key| !key.is_empty());
            prop_assert_eq!(
                under.contains(&key),
                inside.is_some_and(|key| range.contains(key)),
                "{:?} under {:?}", range, prefix.escape_ascii().to_string()
            );
            prop_assert_eq!(under.strip_prefix(&prefix), range);
        }
    }

    /// SEL-1
    #[test]
    fn the_wire_form_selects_the_same_keys(
        start in keys(),
        end in keys(),
        key in keys(),
    ) {
        let range = KeyRange::from(start.clone()..end.clone());
        let (wire_key, wire_end) = range.to_wire();
        let read = KeyRange::from_wire(wire_key, wire_end);
        prop_assert_eq!(&read, &range);
        prop_assert_eq!(read.contains(&key), key >= start && key < end);
    }
}

#[test]
fn all_bounds_select_the_keys_that_they_select_in_the_standard_library() {
    use std::ops::RangeBounds;

    let keys: [&[u8]; 6] = [b"\0", b"\0\0", b"a", b"a\0", b"b", b"\xff"];
    let bounds = keys.iter().flat_map(|key| [Bound::Included(*key), Bound::Excluded(*key)]);
    let bounds = Vec::from_iter(bounds.chain([Bound::Unbounded]));
    for (start, end) in bounds.iter().flat_map(|start| bounds.iter().map(move |end| (*start, *end)))
    {
        let range = KeyRange::from((start, end));
        for key in keys {
            let is_selected = RangeBounds::<&[u8]>::contains(&(start, end), &key);
            assert_eq!(range.contains(key), is_selected, "{key:?} in {start:?} to {end:?}");
        }
    }
    assert_eq!(KeyRange::from("a"..="c"), KeyRange::from("a".."c\0"));
    assert_eq!(KeyRange::from(..="c"), KeyRange::from(.."c\0"));
    assert!(!KeyRange::from(..="").contains(b"\0"));
    KeyRange::from((Bound::Excluded(""), Bound::Unbounded)).check().unwrap_err();
}
