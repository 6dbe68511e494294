//! Unit tests of `record.rs`.

use proptest::prelude::*;

use super::*;
use crate::testing::effort::proptest_cases;

fn record(create: u64, main: u64, version: u64) -> Record {
    let position = (Revision::new(main), 7);
    let create = Revision::new(create);
    let lease = LeaseId::new(9);
    let fields = RecordFields { key: b"key", value: b"value", position, create, version, lease };
    Record::build(&mut RecordPages::default(), &fields)
}

fn decode(bytes: &[u8]) -> Result<Record, &'static str> {
    Record::from_bytes(&mut RecordPages::default(), bytes)
}

/// DM-8
#[test]
fn a_tombstone_has_a_key_and_a_revision_only() {
    let position = (Revision::new(4), 3);
    let record = Record::tombstone(&mut RecordPages::default(), b"key", position);
    assert!(record.is_tombstone());
    assert_eq!((record.key(), record.value()), (b"key".as_slice(), b"".as_slice()));
    assert_eq!((record.create_revision().get(), record.version()), (0, 0));
    assert_eq!((record.position(), record.lease().get()), (position, 0));
    decode(record.as_bytes()).unwrap();
}

#[test]
fn inconsistent_bytes_are_rejected() {
    for (create, main, version) in [(0, 5, 1), (1, 5, 1), (6, 5, 1), (1, 1, 1), (2, 5, 0)] {
        decode(record(create, main, version).as_bytes()).unwrap_err();
    }
    let whole = record(2, 5, 3);
    for cut in 0..whole.key_at() + 3 {
        decode(&whole.as_bytes()[..cut]).unwrap_err();
    }
    let mut empty_key = whole.as_bytes().to_vec();
    empty_key[NUMBERS_AT] = 0;
    decode(&empty_key).unwrap_err();
    // The key length 3 in two bytes instead of one.
    let mut longer = whole.as_bytes().to_vec();
    longer[0] += 1;
    longer.splice(NUMBERS_AT..=NUMBERS_AT, [0x83, 0]);
    decode(&longer).unwrap_err();
}

#[test]
fn a_first_version_has_a_header_of_ten_bytes() {
    assert_eq!(size_of::<Record>(), 16, "a record handle takes two words");
    let position = (Revision::new(1 << 50), 0);
    let lease = LeaseId::new(0);
    let create = position.0;
    let fields = RecordFields { key: b"k", value: b"v", position, create, version: 1, lease };
    let record = Record::build(&mut RecordPages::default(), &fields);
    assert_eq!(record.as_bytes().len(), 12);
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// DM-6
    #[test]
    fn a_record_carries_its_fields(
        (main, age, sub) in (3..u64::MAX >> 1, any::<u64>(), any::<u32>()),
        (version, lease) in (1..u64::MAX, any::<u64>()),
        key in prop::collection::vec(any::<u8>(), 1..300),
        value in prop::collection::vec(any::<u8>(), 0..9),
    ) {
        let create = Revision::new(main - age % (main - 1));
        let main = Revision::new(main);
        let position = (main, sub);
        let lease = LeaseId::new(lease);
        let fields =
            RecordFields { key: &key, value: &value, position, create, version, lease };
        let record = Record::build(&mut RecordPages::default(), &fields);
        let decoded = decode(record.as_bytes());
        prop_assert!(decoded.is_ok(), "{decoded:?}");
        for record in [&record, &decoded.unwrap()] {
            prop_assert_eq!((record.key(), record.value()), (key.as_slice(), value.as_slice()));
            prop_assert_eq!((record.position(), record.create_revision()), (position, create));
            prop_assert_eq!((record.version(), record.lease()), (version, lease));
        }
    }
}

#[test]
fn records_share_pages() {
    let position = (Revision::new(5), 0);
    let lease = LeaseId::new(0);
    // Small and large records, enough of them to fill several pages.
    let lengths = (0..300).map(|nth| if nth % 50 == 7 { LARGE_BYTES } else { nth * 5 });
    let mut pages = RecordPages::default();
    let records: Vec<_> = lengths
        .map(|len| {
            let key = len.to_string();
            let value = vec![b'v'; len];
            let key = key.as_bytes();
            let value = value.as_slice();
            let fields =
                RecordFields { key, value, position, create: position.0, version: 1, lease };
            (Record::build(&mut pages, &fields), value.to_vec())
        })
        .collect();
    for (record, value) in &records {
        assert_eq!(record.value(), value);
        let copy = pages.copy(record);
        assert_eq!(copy.as_bytes(), record.as_bytes());
        assert_eq!(copy.ptr_eq(record), record.as_bytes().len() >= LARGE_BYTES);
    }
    let is_small = |record: &&Record| record.as_bytes().len() < LARGE_BYTES;
    let small: Vec<_> = records.iter().map(|(record, _)| record).filter(is_small).collect();
    let changes = small.windows(2).filter(|pair| !pair[0].0.ptr_eq(&pair[1].0)).count();
    assert_eq!(changes, 14, "pages for 219 KiB of small records");
}

#[test]
fn copies_fit_into_few_pages() {
    let record = |len: usize| {
        let position = (Revision::new(5), 0);
        let lease = LeaseId::new(0);
        let fields = RecordFields {
            key: b"key",
            value: &vec![b'v'; len],
            position,
            create: position.0,
            version: 1,
            lease,
        };
        Record::build(&mut RecordPages::default(), &fields)
    };
    for (count, len, expected) in [(1, 10, 1), (200, 300, 1), (1_000, 300, 5), (64, 2_000, 2)] {
        let records = vec![record(len); count];
        let mut pages = RecordPages::default();
        pages.expect_copies_of(records.iter());
        let copies: Vec<_> = records.iter().map(|record| pages.copy(record)).collect();
        let changes = copies.windows(2).filter(|pair| !pair[0].0.ptr_eq(&pair[1].0)).count();
        assert_eq!(changes + 1, expected, "pages for {count} records with values of {len} bytes");
    }
}
