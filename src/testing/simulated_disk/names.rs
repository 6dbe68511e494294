//! The current file names, and the durable file names that survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::super::rng::SimRng;

/// The index of a file in `MemoryDiskState::files`.
pub(super) type FileId = usize;

/// The names of all files, and the directories.
#[derive(Clone, Default)]
pub(super) struct Namespace {
    /// The current names.
    current: BTreeMap<PathBuf, FileId>,
    /// The durable names.
    durable: BTreeMap<PathBuf, FileId>,
    /// The changes from `durable` to `current`, in order.
    unsynced: Vec<NameChange>,
    /// All created directories and their ancestors. They are durable at once.
    dirs: BTreeSet<PathBuf>,
}

#[derive(Clone)]
enum NameChange {
    Add(PathBuf, FileId),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf, FileId),
}

impl NameChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Add(path, _) | Self::Remove(path) | Self::Rename(path, _, _) => path.parent(),
        }
    }

    fn refers_to(&self, slot: FileId) -> bool {
        match self {
            Self::Add(_, file) | Self::Rename(_, _, file) => *file == slot,
            Self::Remove(_) => false,
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, FileId>) {
        match self {
            Self::Add(path, slot) => {
                names.insert(path.clone(), *slot);
            }
            Self::Remove(path) => {
                names.remove(path);
            }
            Self::Rename(from, to, slot) => {
                names.remove(from);
                names.insert(to.clone(), *slot);
            }
        }
    }
}

impl Namespace {
    pub(super) fn find(&self, path: &Path) -> io::Result<FileId> {
        self.current.get(path).copied().ok_or_else(|| not_found(path))
    }

    /// Returns every current name and its file.
    pub(super) fn current(&self) -> impl Iterator<Item = (&Path, FileId)> {
        self.current.iter().map(|(path, slot)| (path.as_path(), *slot))
    }

    /// Returns every durable name and its file.
    pub(super) fn durable(&self) -> impl Iterator<Item = (&Path, FileId)> {
        self.durable.iter().map(|(path, slot)| (path.as_path(), *slot))
    }

    /// Returns a current name of the file, if it has one.
    pub(super) fn name_of(&self, slot: FileId) -> Option<&Path> {
        self.current().find(|(_, file)| *file == slot).map(|(path, _)| path)
    }

    /// Returns whether a name refers to the file, or may do so after a power failure.
    pub(super) fn may_refer_to(&self, slot: FileId) -> bool {
        self.name_of(slot).is_some()
            || self.durable().any(|(_, file)| file == slot)
            || self.unsynced.iter().any(|change| change.refers_to(slot))
    }

    /// Returns whether a directory exists. The root and the working directory always exist.
    pub(super) fn has_dir(&self, dir: &Path) -> bool {
        let is_implicit =
            dir.as_os_str().is_empty() || dir == Path::new(".") || dir.parent().is_none();
        is_implicit || self.dirs.contains(dir)
    }

    /// Returns an error if the path, or one of its ancestors, is a file.
    pub(super) fn check_no_file(&self, dir: &Path) -> io::Result<()> {
        if let Some(file) = dir.ancestors().find(|path| self.current.contains_key(*path)) {
            let text = format!("{} is a file", file.display());
            return Err(io::Error::new(ErrorKind::NotADirectory, text));
        }
        Ok(())
    }

    /// Returns an error if no new file can be created at this path.
    pub(super) fn check_free(&self, path: &Path) -> io::Result<()> {
        if self.current.contains_key(path) || self.has_dir(path) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.check_dir(path.parent().unwrap_or(path))
    }

    pub(super) fn check_dir(&self, dir: &Path) -> io::Result<()> {
        if self.has_dir(dir) { Ok(()) } else { Err(not_found(dir)) }
    }

    /// Returns the file at `from`, or an error if it cannot be renamed to `to`.
    pub(super) fn check_rename(&self, from: &Path, to: &Path) -> io::Result<FileId> {
        let slot = self.find(from)?;
        if self.has_dir(to) {
            return Err(ErrorKind::IsADirectory.into());
        }
        if from.parent() != to.parent() {
            return Err(ErrorKind::CrossesDevices.into());
        }
        Ok(slot)
    }

    pub(super) fn create_dir(&mut self, dir: &Path) {
        let missing = dir.ancestors().take_while(|dir| !self.has_dir(dir));
        let missing: Vec<_> = missing.map(Path::to_path_buf).collect();
        self.dirs.extend(missing);
    }

    /// Returns the names in a directory: first the files, then the directories.
    pub(super) fn list(&self, dir: &Path) -> Vec<String> {
        let paths = self.current.keys().chain(&self.dirs);
        let within = paths.filter(|path| path.parent() == Some(dir));
        within.filter_map(|path| path.file_name()?.to_str()).map(String::from).collect()
    }

    pub(super) fn add(&mut self, path: &Path, slot: FileId) {
        self.change(NameChange::Add(path.to_path_buf(), slot));
    }

    pub(super) fn remove(&mut self, path: &Path) {
        self.change(NameChange::Remove(path.to_path_buf()));
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path, slot: FileId) {
        self.change(NameChange::Rename(from.to_path_buf(), to.to_path_buf(), slot));
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.current);
        self.unsynced.push(change);
    }

    /// Makes all changes in a directory durable.
    pub(super) fn sync(&mut self, dir: &Path) {
        let dir = if dir == Path::new(".") { Path::new("") } else { dir };
        let (synced, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.unsynced)
            .into_iter()
            .partition(|change| change.dir() == Some(dir));
        synced.iter().for_each(|change| change.apply(&mut self.durable));
        self.unsynced = kept;
    }

    /// Simulates a power failure in which each unsynced name change is randomly kept or lost.
    pub(super) fn lose_some(&mut self, rng: &mut SimRng) {
        for change in std::mem::take(&mut self.unsynced) {
            if rng.below(2) == 0 {
                change.apply(&mut self.durable);
            }
        }
        self.current.clone_from(&self.durable);
    }

    /// Simulates a power failure that loses all changes that are not durable.
    pub(super) fn lose_all(&mut self) {
        self.unsynced.clear();
        self.current.clone_from(&self.durable);
    }

    /// Removes a name directly. The removal is durable.
    pub(super) fn delete(&mut self, path: &Path) {
        self.current.remove(path);
        self.durable.remove(path);
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{} does not exist", path.display()))
}
