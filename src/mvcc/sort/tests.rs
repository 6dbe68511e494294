//! Unit tests of `sort.rs`.

use proptest::prelude::*;

use super::*;
use crate::base::ids::Revision;
use crate::mvcc::record::RecordPages;
use crate::testing::effort::proptest_cases;

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// The keys have long common prefixes, and some of them are prefixes of others.
    #[test]
    fn records_are_sorted_by_key_and_then_by_position(
        parts in prop::collection::vec(prop::collection::vec(0_usize..5, 1..5), 0..60),
    ) {
        let words = ["", "\0", "a", "application/", "application/\0\0\0\0\0\0\0\0"];
        let records = (1_u64..).zip(&parts).map(|(main, parts)| {
            let key: String = parts.iter().map(|part| words[*part]).collect();
            Record::tombstone(&mut RecordPages::default(), key.as_bytes(), (Revision::new(main), 0))
        });
        let mut expected: Vec<Record> = records.collect();
        let mut sorter = KeySorter::default();
        expected.iter().cloned().for_each(|record| sorter.push(record));
        expected.sort_by(|a, b| a.key().cmp(b.key()));
        let sorted = sorter.into_sorted().map(|record| record.main());
        prop_assert!(sorted.eq(expected.iter().map(Record::main)));
    }
}
