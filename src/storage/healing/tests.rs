//! Interrupts the replacement of a member's files at each operation of the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use super::super::receiver::EntryCollector;
use super::super::tests::{entry, options, sections, test_header, test_initial_contents};
use super::super::{
    InitialContents, InitialSnapshot, OpenedStorage, StorageOptions, open_with_entries,
    read_in_turn,
};
use super::*;
use crate::base::ids::{Incarnation, Index};
use crate::error::ErrorKind;
use crate::testing::rng::{Seed, SimRng};
use crate::testing::simulated_disk::{MemoryDisk, Plan};

const CLUSTER: ClusterId = ClusterId::new(0xc1);
const OLD: NodeId = NodeId::new(7);
const NEW: NodeId = NodeId::new(8);

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

/// The directories of a member on a simulated disk.
struct TestDirs {
    disk: MemoryDisk,
    options: StorageOptions,
}

impl TestDirs {
    /// Returns an outdated member with a snapshot, several segments and a spare one.
    fn old_member(wal_dir: &str) -> Self {
        let options = StorageOptions { wal_dir: wal_dir.into(), ..options(Path::new("data")) };
        let dirs = Self { disk: MemoryDisk::new(), options };
        let vfs = Arc::new(dirs.disk.clone());
        let mut opened =
            open_with_entries(vfs, dirs.options.clone(), test_initial_contents()).unwrap();
        for index in 2..=12 {
            opened.wal.prepare(0).unwrap();
            opened.wal.append(&[entry(index, 1, 5_000)], None).unwrap();
            opened.wal.sync().unwrap();
        }
        opened.snapshots.write(&test_header(7, 1), sections(7)).unwrap();
        opened.wal.release(Index::new(7)).unwrap();
        drop(opened);
        dirs.lock().unwrap().mark_outdated(OLD).unwrap();
        assert!(!dirs.files(is_spare).is_empty() && dirs.data().len() >= 4);
        dirs
    }

    fn lock(&self) -> Result<LockedDirs> {
        LockedDirs::lock(Arc::new(self.disk.clone()), self.options.clone())
    }

    fn open(&self) -> Result<Option<OpenedStorage>> {
        self.lock()?.open("a", &mut EntryCollector::default(), read_in_turn)
    }

    /// Calls `prepare`, and creates the new member.
    fn replace(&self, prepare: impl FnOnce(&LockedDirs) -> Result<()>) -> Result<()> {
        let dirs = self.lock()?;
        prepare(&dirs)?;
        let snapshot =
            InitialSnapshot { header: test_header(1, 1), sections: Box::new(sections(1)) };
        let new = InitialContents {
            node: NEW,
            incarnation: Incarnation::new(2),
            initial_snapshot: Some(snapshot),
            ..test_initial_contents()
        };
        dirs.create(new, &mut EntryCollector::default())?;
        Ok(())
    }

    fn files(&self, is_selected: impl Fn(&str) -> bool) -> FileContents {
        let mut paths = self.disk.paths();
        paths.retain(|path| is_selected(path.file_name().unwrap().to_str().unwrap()));
        let read = |path: PathBuf| (path.clone(), self.disk.look(&path, <[u8]>::to_vec).unwrap());
        paths.into_iter().map(read).collect()
    }

    /// Returns the identity, the segments and the snapshots.
    fn data(&self) -> FileContents {
        self.files(|name| name == IDENTITY_FILE || is_data_file(name))
    }

    /// Returns the files that were set aside for a cluster, by their former paths.
    fn aside(&self, cluster: ClusterId) -> FileContents {
        let files = self.files(|name| name.ends_with(&format!(".aside-{cluster}")));
        files.into_iter().map(|(path, bytes)| (path.with_extension(""), bytes)).collect()
    }

    fn fork(&self) -> Self {
        Self { disk: self.disk.fork(), options: self.options.clone() }
    }

    /// Interrupts `change` at each operation and in several ways, and calls `check` each time.
    ///
    /// `check` receives the owner of the directory. Both members, and no owner, must occur.
    fn interrupt(
        &self,
        change: impl Fn(&Self) -> Result<()>,
        check: impl Fn(&Self, Option<NodeId>),
    ) {
        let complete = self.fork();
        let mut owners = BTreeSet::new();
        change(&complete).unwrap();
        let operations = complete.disk.counters().operations;
        for (stop, seed) in (0..=operations).flat_map(|stop| (0..16).map(move |seed| (stop, seed)))
        {
            let dirs = self.fork();
            let mut rng = SimRng::new(Seed::new(stop << 32 | seed));
            dirs.disk.plan(Plan::StopAt(stop));
            assert_eq!(change(&dirs).is_ok(), stop == operations);
            match seed {
                0 => dirs.disk.lose(),
                1..8 => dirs.disk.kill(),
                _ => dirs.disk.crash(&mut rng),
            }
            if seed % 8 > 1 {
                // The power also fails during the next start.
                dirs.disk.plan(Plan::StopAt(rng.below(12)));
                let _ = dirs.lock();
                dirs.disk.crash(&mut rng);
            }
            dirs.disk.plan(Plan::Nothing);
            let owner = dirs.lock().unwrap().identity().unwrap().map(|found| found.owner.node);
            assert!(stop < operations || owner == Some(NEW), "the new member is durable");
            check(&dirs, owner);
            owners.insert(owner);
        }
        assert_eq!(owners, [None, Some(OLD), Some(NEW)].into());
    }

    /// Checks that the new member opens, and that nothing of the old one is in use.
    fn assert_new_member(&self) {
        assert_eq!(self.files(is_spare), FileContents::new());
        let opened = self.open().unwrap().unwrap();
        assert_eq!((opened.identity.node, opened.metadata.index), (NEW, Index::new(1)));
        assert_eq!((opened.entries.len(), opened.snapshots.list().len()), (0, 1));
    }
}

fn heal(dirs: &TestDirs) -> Result<()> {
    dirs.replace(|dirs| dirs.set_aside(CLUSTER).and_then(|()| dirs.set_healed(true)))
}

/// BST-22.
#[test]
fn an_interrupted_healing_leaves_one_member_or_none_and_loses_no_file() {
    for wal_dir in ["data/wal", "fast/log"] {
        let old = TestDirs::old_member(wal_dir);
        let data = old.data();
        old.interrupt(heal, |dirs, owner| {
            assert_eq!(dirs.lock().unwrap().is_outdated(OLD).unwrap(), owner == Some(OLD));
            match owner {
                Some(OLD) => {
                    assert!(dirs.data() == data && !dirs.lock().unwrap().has_healed().unwrap());
                    heal(dirs).unwrap();
                }
                Some(_) => assert!(dirs.lock().unwrap().has_healed().unwrap(), "BST-23"),
                None => dirs.replace(|_| Ok(())).unwrap(),
            }
            assert!(dirs.aside(CLUSTER) == data, "an old file is lost");
            dirs.assert_new_member();
        });
    }
}

#[test]
fn an_interrupted_discarding_leaves_one_member_or_none() {
    for wal_dir in ["data/wal", "fast/log"] {
        let old = TestDirs::old_member(wal_dir);
        let data = old.data();
        let discard = |dirs: &TestDirs| dirs.replace(LockedDirs::discard);
        old.interrupt(discard, |dirs, owner| {
            match owner {
                Some(OLD) => {
                    assert!(dirs.data() == data, "the old member has changed");
                    assert_eq!(dirs.open().unwrap().unwrap().metadata.index, Index::new(7));
                    discard(dirs).unwrap();
                }
                Some(_) => {}
                None => dirs.replace(|_| Ok(())).unwrap(),
            }
            assert!(dirs.aside(CLUSTER).is_empty());
            dirs.assert_new_member();
        });
    }
}

/// BST-22.
#[test]
fn a_second_set_replaces_only_the_first_one_of_the_same_cluster() {
    let dirs = TestDirs::old_member("fast/log");
    let other = ClusterId::new(0x1c1);
    let mut sets = Vec::new();
    for cluster in [CLUSTER, other, CLUSTER] {
        sets.push(dirs.data());
        dirs.replace(|dirs| dirs.set_aside(cluster)).unwrap();
        // Each check opens the member, so each set gets an identity with another boot count.
        for _ in 0..sets.len() {
            dirs.assert_new_member();
        }
        let kept = if sets.len() < 3 { &sets[0] } else { &sets[2] };
        assert!(dirs.aside(CLUSTER) == *kept, "after {} sets", sets.len());
    }
    assert!(dirs.aside(other) == sets[1] && sets[1] != sets[2]);
}

/// BST-22.
#[test]
fn a_directory_with_missing_or_corrupt_files_is_set_aside() {
    let old = TestDirs::old_member("data/wal");
    let first_segment = old.data().into_keys().find(|path| path.starts_with("data/wal")).unwrap();
    let snapshot = old.data().into_keys().find(|path| path.starts_with("data/snap")).unwrap();
    for path in [PathBuf::from("data/identity"), first_segment, snapshot] {
        for is_missing in [false, true] {
            let dirs = old.fork();
            dirs.disk.edit(&path, |bytes| bytes[20] ^= 1).unwrap();
            if is_missing {
                dirs.disk.delete(&path);
            }
            assert!(dirs.open().is_err_and(|error| error.is_corrupt()), "{}", path.display());
            let data = dirs.data();
            heal(&dirs).unwrap();
            assert!(dirs.aside(CLUSTER) == data, "{}", path.display());
            dirs.assert_new_member();
        }
    }
}

#[test]
fn a_new_member_is_not_created_beside_data() {
    let dirs = TestDirs::old_member("data/wal");
    let files = dirs.files(|_| true);
    assert_eq!(dirs.replace(|_| Ok(())).unwrap_err().kind(), ErrorKind::Foreign);
    assert!(dirs.files(|_| true) == files);
}

/// BST-23.
#[test]
fn marks_are_durable_and_can_be_set_twice() {
    let dirs = TestDirs::old_member("data/wal");
    for has_healed in [true, true, false, false] {
        dirs.lock().unwrap().set_healed(has_healed).unwrap();
        dirs.disk.lose();
        let locked = dirs.lock().unwrap();
        assert_eq!(locked.has_healed().unwrap(), has_healed);
        assert!(locked.is_outdated(OLD).unwrap() && !locked.is_outdated(NEW).unwrap());
        locked.mark_outdated(OLD).unwrap();
    }
}
