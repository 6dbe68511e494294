//! Unit tests of `record.rs`.

use super::super::super::sector::SectorOwner;
use super::*;
use crate::base::entry::ConfState;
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

    #[test]
    fn a_log_start_is_read_back(
        lists: [Vec<u64>; 4], auto_leave: bool, index: u64, term: u64, is_genesis: bool,
    ) {
        let [voters, learners, voters_outgoing, learners_next] =
            lists.map(|list| list.into_iter().map(NodeId::new).collect::<Vec<_>>());
        let conf = ConfState { voters, learners, voters_outgoing, learners_next, auto_leave };
        let metadata = SnapshotMetadata { index: Index::new(index), term: Term::new(term), conf };
        let log_start = LogStart { metadata, is_genesis };
        let mut payload = BytesMut::new();
        log_start.encode_to(&mut FixedWidthWriter(&mut payload));
        prop_assert_eq!(decode_log_start(payload.freeze()), Ok(log_start));
    }

    #[test]
    fn the_metadata_of_a_log_start_survives_any_bytes(bytes: Vec<u8>) {
        let _ = decode_log_start([&[0], &bytes[..]].concat().into());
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
