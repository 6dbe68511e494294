//! Unit tests of `record.rs`.

use super::super::super::sector::SectorOwner;
use super::*;
use crate::testing::effort::proptest_cases;
use proptest::prelude::*;

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// The data of the entry fits into one sector, so the bytes of the record are contiguous.
    #[test]
    fn a_record_is_valid_only_after_the_same_record(
        chain: u32, other: u32, index: u64, term: u64, conf: bool,
        data in prop::collection::vec(any::<u8>(), 0..400),
    ) {
        let kind = if conf { EntryKind::ConfChange } else { EntryKind::Normal };
        let index = Index::new(index);
        let term = Term::new(term);
        let entry = Entry { index, term, kind, data: data.into() };
        let mut writer = SectorWriter::new(0, SectorOwner::default(), &[]);
        let own = put_entry(&mut writer, chain, &entry);
        let length = usize::try_from(writer.position()).unwrap();
        prop_assert_eq!(length % 8, 0);
        let bytes = Bytes::copy_from_slice(writer.finish().1);
        prop_assert_eq!(record_bytes(&bytes), Some(length));
        prop_assert_eq!(decode(bytes.clone(), chain), Ok(Some((WalRecord::Entry(entry), own))));
        if other != chain {
            prop_assert_eq!(decode(bytes, other), Ok(None));
        }
    }

    /// The checksum is correct, so that every kind of record is decoded.
    #[test]
    fn survives_any_bytes(
        payload in prop::collection::vec(any::<u8>(), 0..100),
        kind in 0..9u8,
    ) {
        let mut writer = SectorWriter::new(0, SectorOwner::default(), &[]);
        put_record(&mut writer, 5, kind, Index::default(), Term::default(), &payload);
        let _ = decode(Bytes::copy_from_slice(writer.finish().1), 5);
        let _ = decode(payload.into(), 5);
    }
}
