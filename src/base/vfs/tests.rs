//! Tests the requirements of [`Vfs`] on the real file system and on the simulated one in memory.
//!
//! Simulations test the storage on the file system in memory, so it must behave like the real one.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::*;
use crate::base::vfs::Disk;
use crate::testing::rng::{Seed, SimRng};
use crate::testing::simulated_disk::MemoryDisk;

#[test]
fn the_real_disk_meets_the_requirements() {
    let dir = tempfile::tempdir().unwrap();
    check_vfs(&Disk::new(), dir.path());
}

#[test]
fn a_disk_that_maps_files_meets_the_requirements() {
    let dir = tempfile::tempdir().unwrap();
    check_vfs(&Disk::with_mapping(true), dir.path());
}

/// The wrapper must forward both methods: their defaults would fail with `WouldBlock`.
#[test]
#[cfg(unix)]
fn a_mapped_file_is_readable_at_once_and_is_never_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let vfs = ContainedVfs(std::sync::Arc::new(Disk::with_mapping(true)));
    let path = dir.path().join("a");
    drop(create(&vfs, &path, &[7; 10_000]));
    let file = vfs.open_sealed(&path).unwrap();
    if cfg!(target_os = "linux") {
        assert!(is_mapped(&path));
    }
    vfs.discard(&path).unwrap();
    let mut bytes = [0; 4];
    assert_eq!((file.try_read_at(9_000, &mut bytes).unwrap(), bytes), (4, [7; 4]));
}

#[test]
#[cfg(target_os = "linux")]
fn by_default_a_sealed_file_is_not_mapped_and_a_partly_cached_read_is_never_short() {
    use rustix::fs::{Advice, fadvise};
    use rustix::io::{ReadWriteFlags, preadv2};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    create(&Disk::new(), &path, &[7; 16_384]).sync().unwrap();
    let file = Disk::new().open_sealed(&path).unwrap();
    assert!(!is_mapped(&path));
    let raw = rustix::fs::open(&path, rustix::fs::OFlags::RDONLY, 0.into()).unwrap();
    fadvise(&raw, 0, None, Advice::DontNeed).unwrap();
    let mut bytes = vec![0; 16_384];
    // This caches only the first page.
    file.read_at(0, &mut bytes[..1]).unwrap();
    match file.try_read_at(0, &mut bytes) {
        Ok(read) => assert_eq!(read, 16_384),
        Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
    }
    file.read_at(0, &mut bytes).unwrap();
    let slices = &mut [io::IoSliceMut::new(&mut bytes)];
    let is_supported = preadv2(&raw, slices, 0, ReadWriteFlags::NOWAIT).is_ok();
    assert_eq!(file.try_read_at(16_000, &mut bytes).ok(), is_supported.then_some(384));
}

/// Returns whether this process has mapped the file. It works only on Linux.
#[cfg(unix)]
fn is_mapped(path: &Path) -> bool {
    let mut maps = vec![0; 4 << 20];
    let file = Disk::new().open(Path::new("/proc/self/maps"), OpenMode::Read).unwrap();
    let len = file.read_at(0, &mut maps).unwrap();
    String::from_utf8_lossy(&maps[..len]).contains(path.to_str().unwrap())
}

#[test]
fn the_memory_disk_meets_the_requirements() {
    check_vfs(&MemoryDisk::new(), Path::new("here"));
    check_vfs(&MemoryDisk::new(), Path::new("/there/and/beyond"));
}

type VfsCheck = fn(&dyn Vfs, &Path);

/// Runs all checks in `dir`, which is empty or missing. None of them simulates a power failure.
fn check_vfs(vfs: &dyn Vfs, dir: &Path) {
    let checks: [(&str, VfsCheck); 11] = [
        ("directories", check_directories),
        ("modes", check_modes),
        ("bytes", check_bytes),
        ("handles", check_handles),
        ("sealed", check_sealed),
        ("rename", check_rename),
        ("remove", check_remove),
        ("discard", check_discard),
        ("syncs", check_syncs),
        ("locks", check_locks),
        ("model", check_against_model),
    ];
    for (name, check) in checks {
        let dir = dir.join(name);
        vfs.create_dir(&dir).unwrap();
        check(vfs, &dir);
    }
}

fn create(vfs: &dyn Vfs, path: &Path, bytes: &[u8]) -> Box<dyn VfsFile> {
    let file = vfs.open(path, OpenMode::Create).unwrap();
    file.write_at(0, bytes).unwrap();
    file
}

fn read_all(file: &dyn VfsFile) -> Vec<u8> {
    let size = usize::try_from(file.size().unwrap()).unwrap();
    // The buffer is longer than the reported size, to detect that the file is longer too.
    let mut bytes = vec![0xee; size + 9];
    assert_eq!(file.read_at(0, &mut bytes).unwrap(), size);
    assert_eq!(bytes.split_off(size), [0xee; 9], "bytes after the end are not changed");
    bytes
}

fn read(vfs: &dyn Vfs, path: &Path) -> Vec<u8> {
    read_all(&*vfs.open(path, OpenMode::Read).unwrap())
}

fn sorted_names(vfs: &dyn Vfs, dir: &Path) -> Vec<String> {
    let mut names = vfs.list(dir).unwrap();
    names.sort_unstable();
    names
}

#[track_caller]
fn assert_error_kind<T>(result: io::Result<T>, kind: ErrorKind) {
    assert_eq!(result.err().map(|error| error.kind()), Some(kind));
}

fn check_directories(vfs: &dyn Vfs, dir: &Path) {
    assert_eq!(sorted_names(vfs, dir), [""; 0]);
    assert_error_kind(vfs.list(&dir.join("missing")), ErrorKind::NotFound);
    let deep = dir.join("a/b/c");
    vfs.create_dir(&deep).unwrap();
    vfs.create_dir(&deep).unwrap();
    vfs.create_dir(&dir.join("a")).unwrap();
    assert_eq!(sorted_names(vfs, &deep), [""; 0]);
    assert_eq!(
        (sorted_names(vfs, dir), sorted_names(vfs, &dir.join("a/b"))),
        (vec!["a".into()], vec!["c".into()])
    );
    create(vfs, &deep.join("file"), b"x");
    vfs.create_dir(&deep).unwrap();
    assert_eq!(sorted_names(vfs, &deep), ["file"], "an existing directory is not changed");
    assert_eq!(sorted_names(vfs, dir), ["a"], "the list contains no names of subdirectories");
    // Directory operations fail on a file, and a directory cannot be opened as a file.
    let file = deep.join("file");
    assert!(vfs.create_dir(&file).is_err() && vfs.create_dir(&file.join("below")).is_err());
    assert!(vfs.list(&file).is_err());
    assert_error_kind(vfs.open(&deep, OpenMode::Create), ErrorKind::AlreadyExists);
    assert!(vfs.open(&deep, OpenMode::Write).is_err());
    assert!(vfs.remove(&deep).is_err() && vfs.rename(&file, &deep.join("../c")).is_err());
    assert_eq!(read(vfs, &file), b"x");
}

fn check_modes(vfs: &dyn Vfs, dir: &Path) {
    let path = dir.join("a");
    for mode in [OpenMode::Read, OpenMode::Write] {
        assert_error_kind(vfs.open(&path, mode), ErrorKind::NotFound);
        assert_error_kind(vfs.open(&dir.join("missing/a"), mode), ErrorKind::NotFound);
    }
    assert_error_kind(vfs.open(&dir.join("missing/a"), OpenMode::Create), ErrorKind::NotFound);
    let created = create(vfs, &path, b"abc");
    assert_eq!(read_all(&*created), b"abc", "a created file is readable");
    assert_error_kind(vfs.open(&path, OpenMode::Create), ErrorKind::AlreadyExists);
    vfs.open(&path, OpenMode::Write).unwrap().write_at(1, b"x").unwrap();
    let reader = vfs.open(&path, OpenMode::Read).unwrap();
    assert!(reader.write_at(0, b"y").is_err());
    assert_eq!(read_all(&*reader), b"axc");
}

fn check_bytes(vfs: &dyn Vfs, dir: &Path) {
    let file = vfs.open(&dir.join("a"), OpenMode::Create).unwrap();
    assert_eq!((file.size().unwrap(), read_all(&*file)), (0, Vec::new()));
    assert_eq!(file.read_at(0, &mut [0]).unwrap(), 0);
    file.write_at(700, b"abcdef").unwrap();
    assert_eq!(read_all(&*file), [&[0; 700][..], b"abcdef"].concat(), "a gap reads as zeros");
    file.write_at(702, b"CDEFGH").unwrap();
    file.write_at(0, b"start").unwrap();
    assert_eq!(read_all(&*file)[..6], *b"start\0");
    assert_eq!(read_all(&*file)[700..], *b"abCDEFGH");
    let mut some = [9; 4];
    assert_eq!((file.read_at(701, &mut some).unwrap(), some), (4, *b"bCDE"));
    assert_eq!((file.read_at(706, &mut some).unwrap(), some), (2, *b"GHDE"), "end of the file");
    assert_eq!(file.read_at(708, &mut some).unwrap(), 0);
    assert_eq!(file.read_at(1 << 40, &mut some).unwrap(), 0);
    assert_eq!(file.read_at(0, &mut []).unwrap(), 0);
    // An empty write does not extend the file.
    file.write_at(5000, b"").unwrap();
    assert_eq!(file.size().unwrap(), 708);
    let large: Vec<u8> = (0..300_000_u32).map(|number| number.to_le_bytes()[0]).collect();
    file.write_at(100, &large).unwrap();
    assert_eq!(read_all(&*file)[100..], large);
}

fn check_handles(vfs: &dyn Vfs, dir: &Path) {
    let path = dir.join("a");
    let one = create(vfs, &path, b"abc");
    let other = vfs.open(&path, OpenMode::Write).unwrap();
    other.write_at(3, b"def").unwrap();
    assert_eq!((read_all(&*one), one.size().unwrap()), (b"abcdef".to_vec(), 6));
    drop(one);
    assert_eq!(read_all(&*other), b"abcdef");
}

fn check_sealed(vfs: &dyn Vfs, dir: &Path) {
    assert_error_kind(vfs.open_sealed(&dir.join("missing")), ErrorKind::NotFound);
    for size in [0, 1, 4_096, 10_000] {
        let path = dir.join(size.to_string());
        let content: Vec<u8> = (0..251).cycle().take(size).collect();
        drop(create(vfs, &path, &content));
        let file = vfs.open_sealed(&path).unwrap();
        assert!(file.write_at(0, b"x").is_err());
        assert_eq!(read_all(&*file), content);
        for offset in [0, 1, 4_090, 4_096, 9_999, 10_000, 1 << 30] {
            for len in [0, 1, 5_000] {
                let expected = &content[offset.min(size)..(offset + len).min(size)];
                let mut bytes = vec![0xee; len];
                let read = file.read_at(offset as u64, &mut bytes).unwrap();
                assert_eq!(&bytes[..read], expected);
                bytes.fill(0xee);
                match file.try_read_at(offset as u64, &mut bytes) {
                    Ok(read) => assert_eq!(&bytes[..read], expected),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
                }
            }
        }
        assert_eq!(file.try_read_at(u64::MAX, &mut [0]).unwrap_or(0), 0);
        drop(file);
        vfs.remove(&path).unwrap();
    }
}

fn check_rename(vfs: &dyn Vfs, dir: &Path) {
    let [a, b, missing] = ["a", "b", "missing"].map(|name| dir.join(name));
    drop((create(vfs, &a, b"a"), create(vfs, &b, b"b")));
    assert_error_kind(vfs.rename(&missing, &b), ErrorKind::NotFound);
    assert_eq!(read(vfs, &b), b"b", "a failed rename changes nothing");
    vfs.rename(&a, &b).unwrap();
    assert_eq!((sorted_names(vfs, dir), read(vfs, &b)), (vec!["b".into()], b"a".to_vec()));
    assert_error_kind(vfs.open(&a, OpenMode::Read), ErrorKind::NotFound);
    vfs.rename(&b, &b).unwrap();
    vfs.rename(&b, &a).unwrap();
    assert_eq!((sorted_names(vfs, dir), read(vfs, &a)), (vec!["a".into()], b"a".to_vec()));
}

fn check_remove(vfs: &dyn Vfs, dir: &Path) {
    let path = dir.join("a");
    assert_error_kind(vfs.remove(&path), ErrorKind::NotFound);
    drop(create(vfs, &path, b"old"));
    vfs.remove(&path).unwrap();
    assert_eq!(sorted_names(vfs, dir), [""; 0]);
    assert_error_kind(vfs.remove(&path), ErrorKind::NotFound);
    assert_error_kind(vfs.rename(&path, &dir.join("b")), ErrorKind::NotFound);
    drop(create(vfs, &path, b"new"));
    assert_eq!(read(vfs, &path), b"new");
}

fn check_discard(vfs: &dyn Vfs, dir: &Path) {
    let path = dir.join("a");
    assert_error_kind(vfs.discard(&path), ErrorKind::NotFound);
    // The file is larger than one step of `discard`.
    drop(create(vfs, &path, &vec![1; 9 << 20]));
    drop(create(vfs, &dir.join("b"), b"other"));
    vfs.discard(&path).unwrap();
    assert_eq!(sorted_names(vfs, dir), ["b"]);
    assert_eq!(read(vfs, &dir.join("b")), b"other");
}

/// Checks only that syncs succeed. Only a power failure can show whether the data is durable.
fn check_syncs(vfs: &dyn Vfs, dir: &Path) {
    let path = dir.join("a");
    let file = create(vfs, &path, b"abc");
    file.sync().unwrap();
    file.sync().unwrap();
    vfs.open(&path, OpenMode::Write).unwrap().sync().unwrap();
    vfs.sync_dir(dir).unwrap();
    vfs.sync_dir(dir).unwrap();
    assert_error_kind(vfs.sync_dir(&dir.join("missing")), ErrorKind::NotFound);
    assert_eq!((sorted_names(vfs, dir), read_all(&*file)), (vec!["a".into()], b"abc".to_vec()));
}

fn check_locks(vfs: &dyn Vfs, dir: &Path) {
    let [a, b] = ["a", "b"].map(|name| dir.join(name));
    let held = vfs.lock(&a).unwrap();
    assert_error_kind(vfs.lock(&a), ErrorKind::WouldBlock);
    let other = vfs.lock(&b).unwrap();
    drop(held);
    let held = vfs.lock(&a).unwrap();
    assert_error_kind(vfs.lock(&b), ErrorKind::WouldBlock);
    drop((held, other));
    drop(vfs.lock(&a).unwrap());
    assert_error_kind(vfs.lock(&dir.join("missing/a")), ErrorKind::NotFound);
}

/// Compares random operations on the file system with the same operations on a map.
fn check_against_model(vfs: &dyn Vfs, dir: &Path) {
    let mut rng = SimRng::new(Seed::new(7));
    let mut map: BTreeMap<PathBuf, Vec<u8>> = BTreeMap::new();
    let paths: Vec<_> = ["a", "b", "c"].iter().map(|name| dir.join(name)).collect();
    for step in 0..600 {
        let path = rng.pick(&paths).unwrap().clone();
        match rng.below(8) {
            0 | 1 => {
                let opened = vfs.open(&path, OpenMode::Create);
                assert_eq!(opened.is_ok(), !map.contains_key(&path), "step {step}");
                map.entry(path).or_default();
            }
            2 => assert_eq!(vfs.remove(&path).is_ok(), map.remove(&path).is_some(), "step {step}"),
            3 => {
                let to = rng.pick(&paths).unwrap();
                let bytes = map.remove(&path);
                assert_eq!(vfs.rename(&path, to).is_ok(), bytes.is_some(), "step {step}");
                map.extend(bytes.map(|bytes| (to.clone(), bytes)));
            }
            _ => {
                let Some(bytes) = map.get_mut(&path) else { continue };
                let offset = rng.position(3000);
                let len = rng.position(1500);
                let data = vec![rng.number().to_le_bytes()[0]; len];
                let file = vfs.open(&path, OpenMode::Write).unwrap();
                file.write_at(offset as u64, &data).unwrap();
                if len > 0 {
                    bytes.resize(bytes.len().max(offset + len), 0);
                    bytes[offset..offset + len].copy_from_slice(&data);
                }
            }
        }
        let found = vfs.list(dir).unwrap().into_iter().map(|name| dir.join(name));
        let found: BTreeMap<_, _> = found.map(|path| (path.clone(), read(vfs, &path))).collect();
        assert!(found == map, "step {step}");
    }
}
