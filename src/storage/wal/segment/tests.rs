//! Tests of segments.

use std::sync::Arc;

use super::super::LogStart;
use super::super::scan::{ScannedSegment, SegmentScanner};
use super::*;
use bytes::Bytes;
use proptest::prelude::*;

use crate::base::entry::{ConfState, EntryKind, HardState, SnapshotMetadata};
use crate::testing::effort::proptest_cases;
use crate::testing::simulated_disk::MemoryDisk;

const OWNER: Identity = Identity {
    cluster: ClusterId::new(1),
    node: NodeId::new(2),
    incarnation: Incarnation::new(3),
    boot: 4,
};
const SEGMENT_BYTES: u64 = 16 << 10;
const BEFORE: LogPosition = LogPosition { index: Index::new(1), term: Term::new(1) };

fn config(disk: &MemoryDisk) -> WalConfig {
    WalConfig {
        format: crate::storage::DirFormat::default(),
        vfs: Arc::new(disk.clone()),
        dir: PathBuf::new(),
        segment_bytes: SEGMENT_BYTES,
        owner: OWNER,
    }
}

fn create(disk: &MemoryDisk, spare: Option<&SpareFile>) -> Segment {
    let metadata =
        SnapshotMetadata { index: BEFORE.index, term: BEFORE.term, conf: ConfState::default() };
    let log_start = Arc::new(LogStart { metadata, is_genesis: true });
    let state = WalState { log_start, hard_state: HardState::default(), last: BEFORE };
    let config = config(disk);
    let created = ClosedSegment::create(&config, &state, 1, 0, spare, true).unwrap();
    disk.sync_dir(Path::new("")).unwrap();
    created.open(&config).unwrap()
}

fn sync(segment: &mut Segment) -> Result<()> {
    segment.put(|out, chain| record::put_hard_state(out, chain, &HardState::default()));
    segment.sync()
}

fn read_header(disk: &MemoryDisk, path: &Path) -> SegmentHeader {
    let file = disk.open(path, OpenMode::Read).unwrap();
    SegmentHeader::read_checked(&*file, path, 1, &OWNER).unwrap()
}

fn scan(disk: &MemoryDisk, path: &Path) -> Result<ScannedSegment> {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut scan = SegmentScanner::new(&*file, path, read_header(disk, path));
    while scan.next()?.is_some() {}
    scan.finish()
}

#[test]
fn recovered_records_survive_a_power_failure() {
    let disk = MemoryDisk::new();
    let mut segment = create(&disk, None);
    sync(&mut segment).unwrap();
    disk.fail_sync(0);
    assert!(sync(&mut segment).is_err());
    let scanned = scan(&disk, &segment.path).unwrap();
    assert!(scanned.segment.end > segment.synced_end());
    scanned.make_durable(&disk).unwrap();
    disk.lose();
    assert_eq!(scan(&disk, &segment.path).unwrap().segment.end, scanned.segment.end);
}

/// `DUR-12`: the empty sector after each batch proves that the previous batch was durable.
#[test]
fn a_zeroed_sector_with_synced_records_is_detected() {
    let disk = MemoryDisk::new();
    let mut segment = create(&disk, None);
    for _ in 0..3 {
        sync(&mut segment).unwrap();
    }
    assert!(segment.synced_end() < RECORDS_OFFSET + SECTOR_BYTES as u64, "all are in one sector");
    let from = usize::try_from(RECORDS_OFFSET).unwrap();
    disk.edit(&segment.path, |bytes| bytes[from..from + SECTOR_BYTES].fill(0)).unwrap();
    let error = scan(&disk, &segment.path).unwrap_err();
    assert!(error.to_string().contains("was synced"), "{error}");
}

/// A power failure destroys the end of a record, which consists of zeros. After a second power
/// failure, an empty sector is in that place. It must not complete the record.
#[test]
fn later_writes_do_not_complete_a_truncated_record() {
    let disk = MemoryDisk::new();
    let next = RECORDS_OFFSET + SECTOR_BYTES as u64;
    let mut segment = create(&disk, None);
    let entry = Entry {
        index: BEFORE.index.next(),
        term: BEFORE.term,
        kind: EntryKind::Normal,
        data: Bytes::from_static(&[1; 332]),
    };
    segment.put_entry(&entry);
    segment.sync().unwrap();
    let end = segment.synced_end();
    sync(&mut segment).unwrap();
    assert_eq!(
        segment.synced_end(),
        next + 8,
        "the last 8 zeros of the second record start a sector"
    );
    let write = |sector: Sector| {
        let from = usize::try_from(next).unwrap();
        disk.edit(&segment.path, |bytes| {
            bytes[from..from + SECTOR_BYTES].copy_from_slice(&sector);
        })
    };
    write([0; SECTOR_BYTES]).unwrap();
    let scanned = scan(&disk, &segment.path).unwrap();
    assert_eq!(scanned.segment.end, end);
    scanned.make_durable(&disk).unwrap();
    // Simulate that only the empty sector after the next batch was written, and not the batch.
    write(sector::encode(&[], end, segment.header.sector_owner(), next)).unwrap();
    assert_eq!(scan(&disk, &segment.path).unwrap().segment.end, end);
}

/// Turns the file of a segment into a spare file.
#[expect(clippy::needless_pass_by_value, reason = "the segment must not be used afterwards")]
fn release(disk: &MemoryDisk, segment: Segment) -> PathBuf {
    let path = segment.path.with_extension("spare");
    disk.rename(&segment.path, &path).unwrap();
    path
}

#[test]
fn a_spare_is_as_long_as_its_header_says() {
    let disk = MemoryDisk::new();
    let segment = create(&disk, None);
    segment.file.write_at(99_999, &[0]).unwrap();
    disk.fail_sync(0);
    assert!(segment.file.sync().is_err());
    let spare = SpareFile::read(&disk, release(&disk, segment)).unwrap().unwrap();
    let segment = create(&disk, Some(&spare));
    disk.lose();
    assert_eq!(read_header(&disk, &segment.path).synced_length, 100_000);
}

#[test]
fn a_spare_keeps_its_id_and_a_corrupt_one_is_not_reused() {
    let disk = MemoryDisk::new();
    let first = create(&disk, None);
    let id = first.header.file_id;
    let header = SegmentHeader { sequence: 2, ..first.header };
    let spare = SpareFile::read(&disk, release(&disk, first)).unwrap().unwrap();
    let second = create(&disk, Some(&spare));
    assert_eq!(second.header.file_id, id);
    assert_ne!(header.with_seed(None).file_id, id, "another file has another id");
    let path = release(&disk, second);
    disk.edit(&path, |bytes| bytes[9] ^= 1).unwrap();
    assert!(SpareFile::read(&disk, path.clone()).unwrap().is_none());
    assert!(disk.open(&path, OpenMode::Read).is_err(), "the corrupt file was kept");
}

#[test]
fn the_header_gets_a_new_length_only_after_it_is_durable() {
    let disk = MemoryDisk::new();
    let mut segment = create(&disk, None);
    let lengths = |segment: &Segment| {
        (segment.allocated_end, read_header(&disk, &segment.path).synced_length)
    };
    let initial = 2 * SEGMENT_BYTES;
    assert_eq!(lengths(&segment), (initial, initial));
    assert_eq!(segment.allocate(SEGMENT_BYTES).unwrap(), LogRoom::Enough);
    sync(&mut segment).unwrap();
    assert_eq!(lengths(&segment), (3 * SEGMENT_BYTES, initial));
    sync(&mut segment).unwrap();
    assert_eq!(lengths(&segment), (3 * SEGMENT_BYTES, 3 * SEGMENT_BYTES));
}

/// `DUR-23`
#[test]
fn a_full_disk_is_noticed_before_a_write_fails() {
    let disk = MemoryDisk::new();
    let mut segment = create(&disk, None);
    disk.set_capacity(Some(disk.used()));
    assert_eq!(segment.allocate(0).unwrap(), LogRoom::Enough);
    assert_eq!(segment.allocate(SEGMENT_BYTES).unwrap(), LogRoom::Reserve);
    assert_eq!(segment.allocate(0).unwrap(), LogRoom::Reserve, "the disk has no more room now");
    assert_eq!(segment.allocate(2 * SEGMENT_BYTES).unwrap(), LogRoom::None);
    sync(&mut segment).unwrap();
    disk.set_capacity(None);
    assert_eq!(segment.allocate(2 * SEGMENT_BYTES).unwrap(), LogRoom::Enough);
    sync(&mut segment).unwrap();
}

#[test]
fn names_are_sixteen_digits() {
    assert_eq!(parse_name(&file_name(0x1f)), Some(0x1f));
    for name in ["1.wal", "000000000000001F.wal", "+000000000000001.wal", "0000000000000001"] {
        assert_eq!(parse_name(name), None, "{name}");
    }
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn decodes_the_encoded_header(numbers: [u64; 8], previous_chain: u32, reused: Option<u32>) {
        let [cluster, node, incarnation, boot, sequence, index, term, synced_length] = numbers;
        let owner = Identity {
            cluster: ClusterId::new(cluster),
            node: NodeId::new(node),
            incarnation: Incarnation::new(incarnation),
            boot,
        };
        let last_before = LogPosition { index: Index::new(index), term: Term::new(term) };
        let header = SegmentHeader {
            format: Format::FIRST,
            owner,
            sequence,
            last_before,
            previous_chain,
            seed: 0,
            file_id: 0,
            synced_length,
        };
        let header = header.with_seed(reused);
        let disk = MemoryDisk::new();
        let file = disk.open(Path::new("a"), OpenMode::Create).unwrap();
        file.write_at(0, &header.encode()).unwrap();
        prop_assert_eq!(SegmentHeader::read(&*file, Path::new("a")).unwrap(), header);
    }

    #[test]
    fn survives_any_bytes(bytes: Vec<u8>) {
        let _ = SegmentHeader::decode(Format::FIRST, ByteReader::new(bytes.into()));
    }
}
