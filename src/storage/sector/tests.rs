//! Unit tests of `sector.rs`.

use super::*;
use crate::testing::effort::proptest_cases;
use proptest::prelude::*;

#[test]
fn tells_torn_from_corrupt() {
    let owner = SectorOwner { file: 5, tag: 7 };
    let at = 4096;
    let sector = encode(b"content", 9, owner, at);
    assert_eq!((synced_end(&sector), content(&sector).len()), (9, CONTENT_BYTES));
    assert_eq!(status(&sector, owner, at), SectorStatus::Valid);
    assert_eq!(status(&sector, SectorOwner { tag: 8, ..owner }, at), SectorStatus::Stale);
    assert_eq!(status(&[0; SECTOR_BYTES], owner, at), SectorStatus::Zeroed);
    assert_eq!(status(&sector, owner, at + 512), SectorStatus::Corrupt, "another position");
    let other_file = SectorOwner { file: 6, ..owner };
    assert_eq!(status(&sector, other_file, at), SectorStatus::Corrupt, "another file");
    for bit in 0..SECTOR_BYTES * 8 {
        let mut corrupt = sector;
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(status(&corrupt, owner, at), SectorStatus::Corrupt, "bit {bit}");
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// The file content does not depend on how the stream is split into puts and batches.
    #[test]
    fn lays_out_the_stream(
        pieces in prop::collection::vec(
            (prop::collection::vec(any::<u8>(), 0..1500), any::<bool>()), 1..8,
        ),
    ) {
        let owner = SectorOwner { file: 3, tag: 9 };
        let mut writer = SectorWriter::new(4096, owner, &[]);
        let mut file = vec![0; 4096];
        let mut stream = Vec::new();
        let mut durable = 4096;
        for (piece, sync) in &pieces {
            writer.put(piece);
            stream.extend_from_slice(piece);
            let logical = stream.len();
            let at = 4096 + logical / CONTENT_BYTES * SECTOR_BYTES + logical % CONTENT_BYTES;
            prop_assert_eq!(writer.position(), at as u64);
            if *sync {
                let (offset, bytes) = writer.finish();
                file.truncate(usize::try_from(offset).unwrap());
                file.extend_from_slice(bytes);
                for sector in bytes.chunks(SECTOR_BYTES) {
                    prop_assert_eq!(synced_end(sector.first_chunk().unwrap()), durable);
                }
                writer.mark_synced();
                durable = writer.position();
            }
        }
        let end = writer.position();
        let (offset, bytes) = writer.finish();
        file.truncate(usize::try_from(offset).unwrap());
        file.extend_from_slice(bytes);
        let mut read = Vec::new();
        prop_assert_eq!(file.len() as u64, end.next_multiple_of(SECTOR_BYTES as u64) + 512);
        for (sector, offset) in file[4096..].chunks(SECTOR_BYTES).zip((4096..).step_by(512)) {
            let sector = sector.first_chunk().unwrap();
            prop_assert_eq!(status(sector, owner, offset), SectorStatus::Valid);
            read.extend_from_slice(content(sector));
        }
        let empty = read.split_off(stream.len());
        prop_assert!(empty.iter().all(|&byte| byte == 0));
        prop_assert_eq!(read, stream);
    }
}
