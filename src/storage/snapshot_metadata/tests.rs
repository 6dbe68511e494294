//! Unit tests of `snapshot_metadata.rs`.

use super::*;
use crate::base::entry::ConfState;
use crate::base::ids::NodeId;
use crate::testing::effort::proptest_cases;
use bytes::Bytes;
use proptest::prelude::*;

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn reads_what_it_puts(lists: [Vec<u64>; 4], auto_leave: bool, index: u64, term: u64) {
        let [voters, learners, voters_outgoing, learners_next] =
            lists.map(|list| list.into_iter().map(NodeId::new).collect::<Vec<_>>());
        let conf = ConfState { voters, learners, voters_outgoing, learners_next, auto_leave };
        let metadata =
            SnapshotMetadata { index: Index::new(index), term: Term::new(term), conf };
        let mut out = BytesMut::new();
        put_metadata(&mut out, &metadata);
        let mut reader = ByteReader::new(out.freeze());
        prop_assert_eq!(read_metadata(&mut reader), Ok(metadata));
        prop_assert_eq!(reader.remaining(), 0);
    }

    #[test]
    fn survives_any_bytes(bytes: Vec<u8>) {
        let _ = read_metadata(&mut ByteReader::new(Bytes::from(bytes)));
    }
}
