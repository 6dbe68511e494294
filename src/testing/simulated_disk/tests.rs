//! Tests the faults. `src/base/vfs/tests.rs` compares the fault-free disk with a real disk.

use std::collections::BTreeMap;

use super::contents::SECTOR;
use super::*;

fn create(disk: &MemoryDisk, name: &str) -> Box<dyn VfsFile> {
    disk.open(Path::new(name), OpenMode::Create).unwrap()
}

fn bytes(disk: &MemoryDisk, name: &str) -> Vec<u8> {
    disk.look(Path::new(name), <[u8]>::to_vec).unwrap()
}

/// Returns a disk with one durable file of three sectors, and the open file.
fn disk_with_file() -> (MemoryDisk, Box<dyn VfsFile>) {
    let disk = MemoryDisk::new();
    let file = create(&disk, "a");
    file.write_at(0, &[1; 3 * SECTOR]).unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new("")).unwrap();
    (disk, file)
}

#[test]
fn a_kill_loses_nothing_and_makes_nothing_durable() {
    let (disk, file) = disk_with_file();
    file.write_at(0, &[2]).unwrap();
    disk.kill();
    assert_eq!(bytes(&disk, "a")[0], 2);
    disk.lose();
    assert_eq!(bytes(&disk, "a"), [1; 3 * SECTOR]);
}

#[test]
fn open_files_and_locks_end_with_their_process() {
    let end: [fn(&MemoryDisk); 3] =
        [MemoryDisk::kill, MemoryDisk::lose, |disk| disk.power_failure(Seed::new(1))];
    for end in end {
        let (disk, file) = disk_with_file();
        let lock = disk.lock(Path::new("lock")).unwrap();
        end(&disk);
        assert!(file.write_at(0, &[1]).is_err());
        assert!(file.read_at(0, &mut [0]).is_err());
        assert!(file.sync().is_err() && file.size().is_err());
        let again = disk.lock(Path::new("lock")).unwrap();
        // The lock and the handle of the old process are dropped late. The drop must not affect the
        // new lock and handle.
        let opened = disk.open(Path::new("a"), OpenMode::Read).unwrap();
        disk.remove(Path::new("a")).unwrap();
        drop((lock, file));
        disk.sync_dir(Path::new("")).unwrap();
        assert!(disk.lock(Path::new("lock")).is_err());
        assert_eq!(opened.size().unwrap(), 3 * SECTOR as u64);
        drop(again);
    }
}

#[test]
fn a_plan_fails_one_operation_and_nothing_else() {
    let (disk, file) = disk_with_file();
    disk.plan(Plan::FailAt(1));
    file.write_at(0, &[2]).unwrap();
    assert!(file.write_at(0, &[3]).is_err());
    file.write_at(1, &[4]).unwrap();
    file.sync().unwrap();
    assert_eq!(bytes(&disk, "a")[..3], [2, 4, 1]);
    assert_eq!(disk.counters().failed_operations, 1);
}

#[test]
fn a_planned_power_failure_fails_all_later_operations() {
    let (disk, file) = disk_with_file();
    disk.plan(Plan::StopAt(1));
    file.write_at(0, &[2]).unwrap();
    assert!(file.write_at(1, &[3]).is_err());
    assert!(file.sync().is_err());
    assert!(disk.rename(Path::new("a"), Path::new("b")).is_err());
    // The interrupted write may be on the disk, but later writes must not be.
    assert!(file.write_at(2, &[4]).is_err());
    assert_eq!(bytes(&disk, "a")[..3], [2, 3, 1]);
    disk.lose();
    assert_eq!(bytes(&disk, "a")[..3], [1; 3]);
    create(&disk, "b").sync().unwrap();
}

/// `DUR-21`: After a failed sync, another sync succeeds but does not make the data durable.
#[test]
fn a_retried_sync_does_not_make_data_durable() {
    let (disk, file) = disk_with_file();
    disk.fail_sync(1);
    file.sync().unwrap();
    for sector in 0..4 {
        file.write_at(sector * SECTOR as u64, &[2; SECTOR]).unwrap();
    }
    assert!(file.sync().is_err());
    // Sector 1 is written again before the next sync, so that sync makes it durable.
    file.write_at(SECTOR as u64, &[3]).unwrap();
    file.sync().unwrap();
    file.sync().unwrap();
    let read = bytes(&disk, "a");
    assert_eq!((read[0], read[SECTOR], read[SECTOR + 1], read[3 * SECTOR]), (2, 3, 2, 2));

    let copy = disk.fork();
    copy.lose();
    let left = bytes(&copy, "a");
    let durable = [[1; SECTOR], [2; SECTOR], [1; SECTOR]].concat();
    assert_eq!((&left[..SECTOR], left[SECTOR]), (&durable[..SECTOR], 3));
    assert_eq!(left[SECTOR + 1..], durable[SECTOR + 1..], "the file ends before sector 3");

    // A sync by a new process does not make the other sectors durable either.
    disk.kill();
    disk.open(Path::new("a"), OpenMode::Write).unwrap().sync().unwrap();
    let outcomes = (0..64).map(|seed| {
        let copy = disk.fork();
        copy.power_failure(Seed::new(seed));
        let left = bytes(&copy, "a");
        assert_eq!((left[SECTOR], left[SECTOR + 1]), (3, 2));
        (left[0], left[2 * SECTOR], left.get(3 * SECTOR).copied())
    });
    let outcomes: BTreeSet<_> = outcomes.collect();
    let all = [1, 2].iter().flat_map(|a| [1, 2].map(|b| (*a, b)));
    let ends = [None, Some(0), Some(2)];
    assert_eq!(outcomes, all.flat_map(|(a, b)| ends.map(|end| (a, b, end))).collect());
}

#[test]
fn a_full_disk_writes_only_what_fits() {
    let (disk, file) = disk_with_file();
    let is_full = |result: io::Result<()>| {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
    };
    disk.set_capacity(Some(3 * SECTOR as u64 + 700));
    is_full(file.write_at(2 * SECTOR as u64, &[2; 3 * SECTOR]));
    assert_eq!(bytes(&disk, "a"), [vec![1; 2 * SECTOR], vec![2; 2 * SECTOR]].concat());
    is_full(file.write_at(9 * SECTOR as u64, &[3]));
    file.write_at(0, &[3; 4 * SECTOR]).unwrap();
    // Some space is free, so a file can be created. Then the disk becomes full.
    let other = create(&disk, "b");
    disk.set_capacity(Some(0));
    is_full(other.write_at(0, &[1]));
    is_full(file.write_at(4 * SECTOR as u64 - 1, &[4; 2]));
    assert_eq!((disk.used(), bytes(&disk, "a")[4 * SECTOR - 1]), (4 * SECTOR as u64, 4));
    is_full(disk.open(Path::new("c"), OpenMode::Create).map(drop));
    is_full(disk.create_dir(Path::new("d")));

    disk.rename(Path::new("b"), Path::new("a")).unwrap();
    assert_eq!(disk.used(), 4 * SECTOR as u64, "the replaced file is still open");
    drop(file);
    assert_eq!(disk.used(), 0);
    // The rename is not durable, so a power failure restores the replaced file.
    disk.lose();
    assert_eq!(disk.used(), 3 * SECTOR as u64);
}

#[test]
fn one_read_fails() {
    let (disk, file) = disk_with_file();
    disk.fail_read(1);
    let reads = [(); 3].map(|()| file.read_at(0, &mut [0; 5]).is_ok());
    assert_eq!(reads, [true, false, true]);
}

#[test]
fn bit_rot_affects_only_synced_data() {
    let (disk, file) = disk_with_file();
    create(&disk, "unnamed").write_at(0, &[7; SECTOR]).unwrap();
    file.write_at(SECTOR as u64, &[2; 10]).unwrap();
    // This write leaves a gap before it, which is not durable either.
    file.write_at(5 * SECTOR as u64, &[2; SECTOR]).unwrap();
    let before = bytes(&disk, "a");
    let mut sectors = BTreeSet::new();
    for seed in 0..64 {
        let disk = disk.fork();
        let mut rng = SimRng::new(Seed::new(seed));
        let current = bytes(&disk, "unnamed");
        let (path, offset) = disk.corrupt(&mut rng).unwrap();
        assert_eq!((path.as_path(), current), (Path::new("a"), bytes(&disk, "unnamed")));
        let after = bytes(&disk, "a");
        let differ: Vec<_> = (0..after.len()).filter(|at| before[*at] != after[*at]).collect();
        assert_eq!(differ, [to_usize(offset)]);
        assert_eq!((before[differ[0]] ^ after[differ[0]]).count_ones(), 1);
        disk.lose();
        assert_eq!(bytes(&disk, "a")[differ[0]], after[differ[0]], "the corruption is durable");
        sectors.insert(differ[0] / SECTOR);
    }
    assert_eq!(sectors, BTreeSet::from([0, 2]));
}

/// Every snapshot is a new file, so the disk must free the removed ones during a long run.
#[test]
fn unreachable_files_are_freed() {
    let disk = MemoryDisk::new();
    for round in 0..100_u64 {
        // The file exists if a power failure undid the rename.
        let _ = disk.remove(Path::new("a.tmp"));
        let file = create(&disk, "a.tmp");
        file.write_at(0, &[1; 100]).unwrap();
        file.sync().unwrap();
        disk.rename(Path::new("a.tmp"), Path::new("a")).unwrap();
        match round % 3 {
            0 => disk.sync_dir(Path::new("")).unwrap(),
            1 => disk.power_failure(Seed::new(round)),
            _ => disk.kill(),
        }
    }
    disk.sync_dir(Path::new("")).unwrap();
    let taken = disk.state.lock().files.iter().filter(|file| file.is_used).count();
    assert_eq!(taken, disk.paths().len());
    assert!(disk.state.lock().files.len() < 10, "{}", disk.state.lock().files.len());
}

#[test]
fn a_sync_frees_the_saved_sectors() {
    let (disk, file) = disk_with_file();
    for _ in 0..10_000 {
        file.write_at(100, &[2; 300]).unwrap();
        file.sync().unwrap();
    }
    assert!(disk.state.lock().files[0].contents.saved_image_bytes() <= SECTOR);
}

fn read_all_files(disk: &MemoryDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| {
        let file = disk.open(&path, OpenMode::Read).unwrap();
        let mut bytes = vec![9; 20_000];
        let len = file.read_at(0, &mut bytes).unwrap();
        assert_eq!(file.size().unwrap(), len as u64);
        bytes.truncate(len);
        (path, bytes)
    };
    disk.paths().into_iter().map(read).collect()
}

/// Power failures lead to all permitted states and to no others.
///
/// The permitted states are the combinations of 2 names, an optional second file, 3 contents of the
/// first sector and 7 possible ends of the file.
#[test]
fn power_failures_reach_exactly_the_permitted_states() {
    let disk = MemoryDisk::new();
    let file = disk.open(Path::new("a"), OpenMode::Create).unwrap();
    file.write_at(0, &[1; SECTOR]).unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new("")).unwrap();
    file.write_at(0, &[2; SECTOR]).unwrap();
    file.write_at(0, &[3; 3 * SECTOR]).unwrap();
    disk.rename(Path::new("a"), Path::new("b")).unwrap();
    disk.open(Path::new("c"), OpenMode::Create).unwrap();

    let mut expected = BTreeSet::new();
    for (name, other) in [("a", false), ("a", true), ("b", false), ("b", true)] {
        for first in [1, 2, 3] {
            let ends: [&[u8]; 7] = [&[], &[0], &[3], &[0, 0], &[0, 3], &[3, 0], &[3, 3]];
            for end in ends {
                expected.insert((name, other, [&[first], end].concat()));
            }
        }
    }
    let outcome = |seed| {
        let disk = disk.fork();
        disk.power_failure(Seed::new(seed));
        let left = read_all_files(&disk);
        let name = ["a", "b"].into_iter().find(|name| left.contains_key(Path::new(name))).unwrap();
        let bytes = &left[Path::new(name)];
        let sectors: Vec<_> = bytes.chunks(SECTOR).map(|sector| sector[0]).collect();
        for (sector, first) in bytes.chunks(SECTOR).zip(&sectors) {
            assert_eq!(sector, [*first; SECTOR], "a sector is incomplete");
        }
        (name, left.contains_key(Path::new("c")), sectors)
    };
    let reached: BTreeSet<_> = (0..4000).map(outcome).collect();
    assert_eq!(reached, expected);
}
