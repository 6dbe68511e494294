//! Tests that corrupt and invalid snapshot files cause an error, never a panic or wrong content.

use bytes::BytesMut;
use proptest::prelude::*;

use super::super::tests::{open_in, sections, test_header};
use super::*;
use crate::testing::effort::proptest_cases;
use crate::testing::rng::{Seed, SimRng};
use crate::testing::simulated_disk::{MemoryDisk, Plan};

/// Reads a file with these bytes as a snapshot, to its end.
fn read(bytes: &[u8]) -> Result<(SnapshotHeader, Vec<Section>)> {
    let memory = MemoryDisk::new();
    let path = Path::new("file");
    let file = memory.open(path, OpenMode::Create).unwrap();
    file.write_at(0, bytes).unwrap();
    let (header, sections) = file::open(file, path)?;
    Ok((header, sections.collect::<Result<_>>()?))
}

fn snapshot_file() -> Vec<u8> {
    let memory = MemoryDisk::new();
    let snapshots = open_in(&memory).unwrap().snapshots;
    snapshots.write(&test_header(5, 1), sections(5)).unwrap();
    snapshots.read_at(Index::new(5), 0, usize::MAX).unwrap().to_vec()
}

#[test]
fn changed_bits_and_truncation_are_detected() {
    let bytes = snapshot_file();
    let expected = sections(5).collect::<Result<Vec<_>>>().unwrap();
    assert_eq!(read(&bytes).unwrap(), (test_header(5, 1), expected));
    for at in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 1 << (at % 8);
        assert!(read(&corrupt).unwrap_err().is_corrupt(), "byte {at}");
        assert!(read(&bytes[..at]).unwrap_err().is_corrupt(), "{at} bytes");
    }
    let longer = [&bytes[..], &[0]].concat();
    assert!(read(&longer).unwrap_err().is_corrupt());
}

/// `SNP-3`: if the power or the disk fails at any operation, the file with the final name is
/// complete, and the next save succeeds.
#[test]
fn save_replaces_the_file_completely_or_not_at_all() {
    let path = Path::new("backup");
    let temp = Path::new("backup.part");
    let save = |memory: &MemoryDisk, index| {
        super::save(memory, temp, path, &test_header(index, 1), sections(index))
    };
    let found = |memory: &MemoryDisk| {
        let (header, read) = super::read(memory, path).unwrap();
        let index = header.metadata.index.get();
        assert!(read.map(Result::unwrap).eq(sections(index).map(Result::unwrap)));
        index
    };
    let saved = MemoryDisk::new();
    save(&saved, 5).unwrap();
    let before = saved.counters().operations;
    save(&saved, 6).unwrap();
    for at in 0..saved.counters().operations - before {
        for (plan, seed) in
            (0..8).flat_map(|seed| [(Plan::StopAt(at), seed), (Plan::FailAt(at), seed)])
        {
            let memory = MemoryDisk::new();
            save(&memory, 5).unwrap();
            memory.plan(plan);
            let interrupted = save(&memory, 6);
            if matches!(plan, Plan::StopAt(_)) {
                memory.crash(&mut SimRng::new(Seed::new(seed << 32 | at)));
            }
            memory.plan(Plan::Nothing);
            let index = found(&memory);
            assert!(index == 6 || (index == 5 && interrupted.is_err()), "{plan:?}: {index}");
            save(&memory, 7).unwrap();
            assert_eq!(found(&memory), 7);
        }
    }
}

#[test]
fn sections_beyond_the_bounds_are_refused_before_they_are_written() {
    let snapshots = open_in(&MemoryDisk::new()).unwrap().snapshots;
    let section = |kind, len| Section { kind, bytes: BytesMut::zeroed(len).freeze() };
    for section in [section(255, 0), section(1, file::MAX_SECTION_BYTES + 1)] {
        let error = snapshots.write(&test_header(5, 1), [Ok(section)].into_iter()).unwrap_err();
        assert!(error.is_invalid(), "{error}");
    }
    assert!(snapshots.list().is_empty());
}

/// Otherwise, a member that receives a snapshot slowly would begin again and again.
#[test]
fn a_snapshot_that_is_being_sent_is_kept() {
    let snapshots = open_in(&MemoryDisk::new()).unwrap().snapshots;
    let write = |index| {
        snapshots.write(&test_header(index, 1), sections(index)).unwrap();
        let kept = snapshots.list();
        kept.iter().map(|info| info.metadata.index.get()).collect::<Vec<_>>()
    };
    write(5);
    write(6);
    snapshots.read_at(Index::new(5), 0, 1).unwrap();
    assert_eq!(write(7), [7, 6, 5]);
    assert_eq!(write(8), [8, 7]);
}

#[test]
fn pieces_out_of_range_are_rejected() {
    let snapshots = open_in(&MemoryDisk::new()).unwrap().snapshots;
    let id = SnapshotFileId { index: Index::new(9), term: Term::new(1), file_bytes: 100, hash: 0 };
    let mut incoming = snapshots.receive(id).unwrap();
    incoming.write(0, &[1; 40]).unwrap();
    assert!(incoming.write(41, &[1; 10]).unwrap_err().is_invalid());
    assert!(incoming.write(40, &[1; 61]).unwrap_err().is_invalid());
    incoming.write(10, &[1; 20]).unwrap();
    incoming.write(30, &[1; 20]).unwrap();
    assert_eq!(incoming.received_bytes(), 50);
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn survives_any_bytes(bytes: Vec<u8>) {
        prop_assert!(read(&bytes).is_err());
    }

    #[test]
    fn survives_any_change(at in 0..1300usize, junk: Vec<u8>) {
        let mut bytes = snapshot_file();
        let end = bytes.len().min(at + junk.len());
        bytes.splice(at..end, junk.iter().copied());
        if bytes != snapshot_file() {
            prop_assert!(read(&bytes).is_err());
        }
    }
}
