//! Tests of the storage interface.

mod script;

use std::path::Path;

use bytes::Bytes;

use super::open_with_entries as open;
use super::*;
use crate::base::entry::{ConfState, EntryKind, Section};
use crate::base::format::Format;
use crate::base::ids::{Revision, Term};
use crate::base::vfs::Disk;
use crate::error::ErrorKind;
use crate::mvcc::tests::fixtures::assert_fixture;
use crate::testing::simulated_disk::MemoryDisk;

pub(super) fn options(data_dir: &Path) -> StorageOptions {
    StorageOptions {
        data_dir: data_dir.to_path_buf(),
        wal_dir: data_dir.join("wal"),
        segment_bytes: 16 << 10,
        max_snapshots: 2,
    }
}

pub(super) fn genesis_metadata() -> SnapshotMetadata {
    let conf = ConfState { voters: vec![NodeId::new(7)], ..ConfState::default() };
    SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf }
}

pub(super) fn test_initial_contents() -> InitialContents<'static> {
    InitialContents {
        cluster: ClusterId::new(0xc1),
        node: NodeId::new(7),
        name: "a".to_owned(),
        incarnation: Incarnation::new(0x1abe1),
        metadata: genesis_metadata(),
        hard_state: HardState { term: Term::new(1), vote: NodeId::new(0), commit: Index::new(1) },
        initial_snapshot: None,
    }
}

pub(super) fn entry(index: u64, term: u64, len: usize) -> Entry {
    let fill = (index as u8).wrapping_mul(31).wrapping_add(term as u8);
    Entry {
        index: Index::new(index),
        term: Term::new(term),
        kind: if index.is_multiple_of(5) { EntryKind::ConfChange } else { EntryKind::Normal },
        data: Bytes::from(vec![fill; len]),
    }
}

pub(super) fn test_metadata(index: u64, term: u64) -> SnapshotMetadata {
    SnapshotMetadata {
        index: Index::new(index),
        term: Term::new(term),
        conf: genesis_metadata().conf,
    }
}

pub(super) fn test_header(index: u64, term: u64) -> SnapshotHeader {
    SnapshotHeader {
        format: Format::FIRST,
        cluster: ClusterId::new(0xc1),
        metadata: test_metadata(index, term),
        revision: Revision::new(index),
        compacted: Revision::default(),
    }
}

pub(super) fn sections(index: u64) -> impl Iterator<Item = Result<Section>> {
    (0..3).map(move |kind| Ok(Section { kind, bytes: Bytes::from(vec![index as u8; 400]) }))
}

pub(super) fn open_in(memory: &MemoryDisk) -> Result<OpenedStorage> {
    open(Arc::new(memory.clone()), options(Path::new("data")), test_initial_contents())
}

fn real_disk(dir: &Path) -> (Arc<dyn Vfs>, StorageOptions) {
    (Arc::new(Disk::new()), options(&dir.join("data")))
}

#[test]
fn a_log_and_its_snapshots_come_back_from_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    let mut opened = open(Arc::clone(&vfs), options.clone(), test_initial_contents()).unwrap();
    assert_eq!((opened.identity.boot, &opened.metadata), (1, &genesis_metadata()));
    let entries: Vec<Entry> = (2..200).map(|index| entry(index, 1, 300)).collect();
    for batch in entries.chunks(7) {
        opened.wal.prepare(0).unwrap();
        opened.wal.append(batch, None).unwrap();
        opened.wal.sync().unwrap();
    }
    opened.snapshots.write(&test_header(40, 1), sections(40)).unwrap();
    opened.wal.release(Index::new(40)).unwrap();
    drop(opened);
    let opened = open(Arc::clone(&vfs), options, test_initial_contents()).unwrap();
    assert_eq!(opened.identity.boot, 2);
    assert_eq!(opened.metadata, test_metadata(40, 1));
    assert_eq!(opened.entries, entries[39..]);
    assert_eq!(opened.truncated, None);
    let (found, read) = opened.snapshots.open(Index::new(40)).unwrap();
    assert_eq!(found, test_header(40, 1));
    let read: Vec<Section> = read.map(Result::unwrap).collect();
    assert_eq!(read, sections(40).map(Result::unwrap).collect::<Vec<_>>());
    assert_eq!(opened.snapshots.list(), [opened.snapshot.unwrap()]);
}

/// DUR-22, BST-7: only one node can open a directory, even within one process.
#[test]
fn a_second_node_cannot_open_the_same_directories() {
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    let first = open(Arc::clone(&vfs), options.clone(), test_initial_contents()).unwrap();
    assert_eq!(
        open(Arc::clone(&vfs), options.clone(), test_initial_contents()).err().unwrap().kind(),
        ErrorKind::Locked
    );
    // A node with another data directory cannot open a log directory that is in use.
    let other = StorageOptions { data_dir: dir.path().join("other"), ..options.clone() };
    assert_eq!(
        open(Arc::clone(&vfs), other, test_initial_contents()).err().unwrap().kind(),
        ErrorKind::Locked
    );
    drop(first);
    assert!(open(vfs, options, test_initial_contents()).is_ok());
}

#[test]
fn the_log_may_live_in_a_directory_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    let options = StorageOptions { wal_dir: dir.path().join("fast/log"), ..options };
    let mut opened = open(Arc::clone(&vfs), options.clone(), test_initial_contents()).unwrap();
    opened.wal.append(&[entry(2, 1, 9)], None).unwrap();
    opened.wal.sync().unwrap();
    drop(opened);
    assert_eq!(open(vfs, options, test_initial_contents()).unwrap().entries, [entry(2, 1, 9)]);
}

#[cfg(unix)]
#[test]
fn files_are_for_the_owner_only() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    let opened = open(vfs, options.clone(), test_initial_contents()).unwrap();
    opened.snapshots.write(&test_header(1, 1), sections(1)).unwrap();
    let mut left = vec![options.data_dir];
    while let Some(path) = left.pop() {
        let found = std::fs::metadata(&path).unwrap();
        let expected = if found.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(found.permissions().mode() & 0o777, expected, "{}", path.display());
        if found.is_dir() {
            left.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
}

#[test]
fn a_file_in_place_of_the_directory_is_a_config_error() {
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    std::fs::write(dir.path().join("data"), b"a file where a directory should be").unwrap();
    assert_eq!(
        open(vfs, options, test_initial_contents()).err().unwrap().kind(),
        ErrorKind::Config
    );
}

#[cfg(unix)]
#[test]
#[ignore = "it fails as root"]
fn a_missing_permission_is_an_io_error() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let (vfs, options) = real_disk(dir.path());
    drop(open(Arc::clone(&vfs), options.clone(), test_initial_contents()).unwrap());
    let forbidden = std::fs::Permissions::from_mode(0o500);
    std::fs::set_permissions(&options.data_dir, forbidden).unwrap();
    let opened = open(vfs, options.clone(), test_initial_contents());
    let error = opened.err().expect("permissions do not restrict root: run `.ci/full permissions`");
    assert_eq!(error.kind(), ErrorKind::Io, "{error}");
    assert_eq!(error.io_error().unwrap().kind(), std::io::ErrorKind::PermissionDenied);
    std::fs::set_permissions(&options.data_dir, std::fs::Permissions::from_mode(0o700)).unwrap();
}

/// `BST-12`: the first sector has the same layout (magic, version, footer) in every version.
#[test]
fn a_newer_format_is_refused_as_such() {
    let memory = MemoryDisk::new();
    let mut opened = open_in(&memory).unwrap();
    opened.wal.append(&[entry(2, 1, 9)], None).unwrap();
    opened.wal.sync().unwrap();
    opened.snapshots.write(&test_header(2, 1), sections(2)).unwrap();
    drop(opened);
    for path in memory.paths() {
        let memory = memory.fork();
        let edited = memory.edit(&path, |bytes| {
            bytes[8..12].copy_from_slice(&99_u32.to_le_bytes());
            if path.extension().is_some_and(|kind| kind == "snapshot") {
                let crc = crate::base::codec::checksum(0, &bytes[..20]);
                bytes[20..24].copy_from_slice(&crc.to_le_bytes());
            } else {
                let content = &bytes[..sector::CONTENT_BYTES];
                let owner = sector::SectorOwner::default();
                let sector = sector::encode(content, 0, owner, 0);
                bytes[..sector::SECTOR_BYTES].copy_from_slice(&sector);
            }
        });
        edited.unwrap();
        let error = open_in(&memory).err().unwrap();
        assert!(error.is_unsupported_format(), "{}: {error}", path.display());
        let name = path.display().to_string();
        assert!(error.to_string().contains(&name), "{error}");
    }
}

#[test]
fn another_incarnation_of_a_member_is_foreign() {
    let memory = MemoryDisk::new();
    let other = MemoryDisk::new();
    drop(open_in(&memory).unwrap());
    let initial_contents =
        InitialContents { incarnation: Incarnation::new(9), ..test_initial_contents() };
    drop(open(Arc::new(other.clone()), options(Path::new("data")), initial_contents).unwrap());
    let path = Path::new("data/identity");
    let identity = other.look(path, <[u8]>::to_vec).unwrap();
    memory.edit(path, |bytes| *bytes = identity).unwrap();
    let error = open_in(&memory).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Foreign, "{error}");
}

/// Returns the name and the content of each file in a directory and below it.
pub(super) fn names_and_contents(disk: &MemoryDisk, dir: &str) -> Vec<Vec<u8>> {
    let mut paths = disk.paths();
    paths.sort();
    let name_and_content = |path: &PathBuf| {
        let name = path.file_name().unwrap().as_encoded_bytes().to_vec();
        [name, disk.look(path, <[u8]>::to_vec).unwrap()]
    };
    paths.iter().filter(|path| path.starts_with(dir)).flat_map(name_and_content).collect()
}

#[test]
fn the_identity_and_the_log_match_their_fixture() {
    let memory = MemoryDisk::new();
    let mut opened = open_in(&memory).unwrap();
    let entries: Vec<Entry> = (2..7).map(|index| entry(index, 3, 101)).collect();
    let state = HardState { term: Term::new(3), vote: NodeId::new(7), commit: Index::new(4) };
    opened.wal.append(&entries, Some(&state)).unwrap();
    opened.wal.sync().unwrap();
    drop(opened);
    // The second open seals the first segment.
    drop(open_in(&memory).unwrap());
    assert_fixture("identity-and-log", names_and_contents(&memory, "data"));
}
