//! A file system in memory that simulates power failures, failed operations and corrupt data.
//!
//! # Overview
//!
//! A power failure can lose any data that [`Vfs`] does not guarantee to be durable. For each file,
//! the disk keeps the current bytes and the contents of the changed sectors since the last sync.
//! For each directory, it keeps the current names and the durable names. Each fault is a method
//! call:
//!
//! | fault | effect |
//! |---|---|
//! | `kill` | no data is lost, and no further data becomes durable |
//! | `crash` | a random part of the sectors, lengths and names that are not durable is lost |
//! | `lose` | everything that is not durable is lost |
//! | a failed sync | the data is readable but may be lost later, even if a later sync succeeds |
//! | `corrupt` | one bit of the durable data changes |
//! | `fail_byte` | every read of one byte of a file fails |
//!
//! `kill`, `crash` and `lose` also invalidate all open files and locks, because their process has
//! ended. The state of the disk depends only on the calls and on the random number generators that
//! are passed to them.
//!
//! # Invariants
//!
//! - Synced data that is not overwritten changes only by `corrupt` and `edit`.
//! - After a power failure, a sector has one of the contents that it had since its last sync. A
//!   file has its last synced length, its current length, or a length between them that is a
//!   multiple of the sector size.
//! - A new directory is durable immediately. Directories are never removed.
//! - The cost of an operation depends on the data that it touches, not on the size of the file. The
//!   operation log is written only on request. Otherwise the disk would slow down simulated
//!   clusters.
//!
//! # Not in this module
//!
//! Operations take no time: to model a slow disk, the simulator delays their results. There are no
//! links, permissions or sparse files, because quorate does not use them.

mod contents;
mod faults;
mod handle;
mod names;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::rng::{Seed, SimRng};
use crate::{OpenMode, Vfs, VfsFile, VfsLock};
use contents::SectorFile;
pub use faults::{DiskCounters, Plan};
use faults::{FaultEffect, PlannedFaults};
use handle::{FileLock, OpenFile};
use names::{FileId, Namespace};

/// A file system in memory for tests, which simulates power failures.
///
/// Synced data survives a [`power_failure`](Self::power_failure), and so does a random part of the
/// other data.
///
/// Clones share the same disk. The data remains when a node ends, so another node can be opened on
/// the same disk.
///
/// ```
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// # mod quorate_sim { pub use quorate::internals::{disk::MemoryDisk, rng::Seed}; }
/// use quorate_sim::{MemoryDisk, Seed};
/// use quorate::{Config, LocalNetwork, Node};
///
/// # fn main() -> quorate::Result<()> {
/// let disk = MemoryDisk::new();
/// let open = || {
///     let config = Config::new("solo", "data").bootstrap_if_all_empty(true);
///     Node::open(config.vfs(Arc::new(disk.clone())), LocalNetwork::new().endpoint()).wait()
/// };
/// let node = open()?;
/// node.store().put("color", "green").wait()?;
/// disk.power_failure(Seed::new(7));
/// let halted = node.store().put("color", "blue").wait();
/// assert!(halted.is_err_and(|error| error.kind() == quorate::ErrorKind::Halted));
/// drop(node);
///
/// let node = open()?;
/// let color = node.store().get("color").wait()?.kv;
/// assert_eq!(color.as_ref().map(|kv| kv.value()), Some(b"green".as_slice()));
/// node.close(Duration::from_secs(5)).wait()
/// # }
/// ```
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<MemoryDiskState>>,
}

#[derive(Default)]
struct MemoryDiskState {
    files: Vec<FileSlot>,
    names: Namespace,
    locks: BTreeSet<PathBuf>,
    faults: PlannedFaults,
    counters: DiskCounters,
    /// The operation log, or `None` if operations are not being recorded.
    log: Option<Vec<String>>,
    /// Increases whenever all open files and locks become invalid.
    generation: u64,
    /// A bit pattern that decides which calls of `try_read_at` succeed. Each call uses one bit,
    /// lowest first, and succeeds if the bit is set. The pattern repeats after 64 calls.
    cached_reads: u64,
}

/// A slot for a file. It becomes free when no name refers to the file and no handle is open.
#[derive(Clone, Default)]
struct FileSlot {
    contents: SectorFile,
    /// The number of valid open handles.
    handles: usize,
    is_used: bool,
    /// The offset of a byte that cannot be read.
    bad_byte: Option<u64>,
}

impl MemoryDisk {
    /// Creates an empty disk, on which only the root and the working directory exist.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure and the restart of the machine.
    ///
    /// The seed determines which unsynced sectors and file names are lost. All locks are released,
    /// and all calls on open files fail from then on.
    pub fn power_failure(&self, seed: Seed) {
        self.crash(&mut SimRng::new(seed));
    }

    /// Limits the total size of all files, in bytes. `None` removes the limit.
    ///
    /// A write beyond the limit writes only the part that fits, and fails with
    /// [`ErrorKind::StorageFull`]. While no space is free, no file or directory can be created.
    ///
    /// ```
    /// use std::io::ErrorKind;
    /// use std::path::Path;
    ///
    /// # mod quorate_sim { pub use quorate::internals::{disk::MemoryDisk, rng::Seed}; }
    /// use quorate_sim::MemoryDisk;
    /// use quorate::{OpenMode, Vfs};
    ///
    /// # fn main() -> std::io::Result<()> {
    /// let disk = MemoryDisk::new();
    /// disk.set_capacity(Some(1024));
    /// let file = disk.open(Path::new("a"), OpenMode::Create)?;
    /// let error = file.write_at(0, &[1; 2000]).unwrap_err();
    /// assert_eq!((error.kind(), disk.used()), (ErrorKind::StorageFull, 1024));
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().faults.capacity = bytes;
    }

    /// Returns the total size of all files in bytes. A removed file counts until it is closed.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.state.lock().used()
    }
}

/// The faults that simulations and the tests of this repository inject.
#[doc(hidden)]
#[allow(clippy::missing_errors_doc, clippy::must_use_candidate, reason = "for this repository")]
impl MemoryDisk {
    /// Sets which future operations fail. The next operation has the number 0.
    pub fn plan(&self, plan: Plan) {
        self.state.lock().faults.plan(plan);
    }

    /// Removes all planned faults and the capacity limit.
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.faults.clear_faults();
        state.files.iter_mut().for_each(|file| file.bad_byte = None);
    }

    /// Makes all reads of one byte of a file fail, like a bad sector, until the faults are cleared.
    pub fn fail_byte(&self, path: &Path, offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let slot = state.names.find(path)?;
        state.file(slot)?.bad_byte = Some(offset);
        Ok(())
    }

    /// Sets which reads find their bytes in the page cache. Each read uses the next bit of
    /// `pattern`, and the pattern repeats.
    pub fn set_cached_reads(&self, pattern: u64) {
        self.state.lock().cached_reads = pattern;
    }

    /// Makes one read fail, after `after` successful reads.
    pub fn fail_read(&self, after: u64) {
        self.state.lock().faults.reads_until_failure = Some(after);
    }

    /// Makes all reads fail, or ends that fault.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.state.lock().faults.is_unreadable = is_unreadable;
    }

    /// Simulates the end of the process: no data is lost, and no further data becomes durable.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.invalidate_handles();
        state.free_unreachable_files();
    }

    /// Simulates a power failure that loses a random part of the data that is not durable.
    pub fn crash(&self, rng: &mut SimRng) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.invalidate_handles();
        for file in &mut state.files {
            file.contents.lose_some(rng);
        }
        state.names.lose_some(rng);
        state.free_unreachable_files();
    }

    /// Flips a random bit of the durable data, and returns the file and the offset of the byte.
    ///
    /// Returns `None` if there is no durable data.
    pub fn corrupt(&self, rng: &mut SimRng) -> Option<(PathBuf, u64)> {
        self.corrupt_among(rng, |_| true)
    }

    /// Works like [`corrupt`](Self::corrupt), but only in the files that `filter` selects.
    pub fn corrupt_among(
        &self,
        rng: &mut SimRng,
        filter: impl Fn(&Path) -> bool,
    ) -> Option<(PathBuf, u64)> {
        let mut state = self.state.lock();
        let durable: BTreeSet<FileId> = state.names.durable().map(|(_, slot)| slot).collect();
        let current = state.names.current().filter(|(_, slot)| durable.contains(slot));
        let mut files: Vec<_> = current.map(|(path, slot)| (path.to_path_buf(), slot)).collect();
        files.retain(|(path, _)| filter(path));
        while !files.is_empty() {
            let (path, slot) = files.swap_remove(rng.position(files.len()));
            if let Some(offset) = state.files.get_mut(slot)?.contents.corrupt(rng) {
                return Some((path, offset as u64));
            }
        }
        None
    }

    /// Makes one sync of a file fail, after `after` successful syncs.
    ///
    /// The data since the last sync of that file stays readable, but a power failure may lose it.
    /// As on Linux, later syncs succeed, but only cover data that is *written* again. A caller that
    /// retries the sync therefore assumes wrongly that the data is durable.
    pub fn fail_sync(&self, after: u64) {
        self.state.lock().faults.syncs_until_failure = Some(after);
    }

    /// Simulates a power failure that loses everything that is not durable.
    pub fn lose(&self) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.invalidate_handles();
        state.files.iter_mut().for_each(|file| file.contents.lose_all());
        state.names.lose_all();
        state.free_unreachable_files();
    }

    /// Returns an independent copy of the disk, without open files, locks and planned faults.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state.lock();
        let mut copy = MemoryDiskState {
            files: state.files.clone(),
            names: state.names.clone(),
            ..MemoryDiskState::default()
        };
        copy.invalidate_handles();
        copy.free_unreachable_files();
        Self { state: Arc::new(Mutex::new(copy)) }
    }

    /// Returns the counters of all operations and faults so far.
    pub fn counters(&self) -> DiskCounters {
        self.state.lock().counters
    }

    /// Starts to record the operations as text, for [`take_log`](Self::take_log).
    pub fn record(&self) {
        self.state.lock().log.get_or_insert_default();
    }

    /// Returns the operations that were recorded since the last call.
    pub fn take_log(&self) -> Vec<String> {
        self.state.lock().log.as_mut().map_or_default(std::mem::take)
    }

    // ---- direct access to files, which bypasses `Vfs`

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.state.lock().names.current().map(|(path, _)| path.to_path_buf()).collect()
    }

    /// Calls `inspect` with the bytes of a file, and returns its result.
    pub fn look<T>(&self, path: &Path, inspect: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
        let mut state = self.state.lock();
        let slot = state.names.find(path)?;
        Ok(inspect(state.file(slot)?.contents.bytes()))
    }

    /// Changes the bytes of a file directly, without a write. The whole file becomes durable.
    pub fn edit<T>(&self, path: &Path, edit: impl FnOnce(&mut Vec<u8>) -> T) -> io::Result<T> {
        let mut state = self.state.lock();
        let slot = state.names.find(path)?;
        Ok(state.file(slot)?.contents.edit(edit))
    }

    /// Creates or replaces a file directly. The result is durable.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state.lock();
        let dir = path.parent().unwrap_or(path);
        state.names.create_dir(dir);
        let slot = match state.names.find(path) {
            Ok(slot) => slot,
            Err(_) => state.create(path),
        };
        state.names.sync(dir);
        if let Ok(file) = state.file(slot) {
            file.contents.edit(|content| *content = bytes.to_vec());
        }
    }

    /// Removes a file directly. The removal is durable.
    pub fn delete(&self, path: &Path) {
        let mut state = self.state.lock();
        state.names.delete(path);
        state.free_unreachable_files();
    }
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        let files = state.names.current().count();
        f.debug_struct("MemoryDisk").field("files", &files).field("used", &state.used()).finish()
    }
}

impl MemoryDiskState {
    /// Runs an operation that changes the disk: counts it, applies planned faults and records it.
    fn run_operation<T>(
        &mut self,
        text: impl FnOnce(&Self) -> String,
        act: impl FnOnce(&mut Self, FaultEffect) -> io::Result<T>,
    ) -> io::Result<T> {
        let text = self.log.is_some().then(|| text(self));
        self.counters.operations += 1;
        let effect = self.faults.next_effect();
        let result = act(self, effect);
        let failed = result.is_err();
        self.counters.failed_operations += u64::from(effect != FaultEffect::Passes);
        if let (Some(log), Some(text)) = (&mut self.log, text) {
            log.push(if failed { format!("{text}: failed") } else { text });
        }
        result
    }

    fn file(&mut self, slot: FileId) -> io::Result<&mut FileSlot> {
        self.files.get_mut(slot).ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Returns the total size of all files that have a name or an open handle. A removed and closed
    /// file does not count, even if a power failure could bring it back.
    fn used(&self) -> u64 {
        let mut used = 0;
        for (slot, file) in self.files.iter().enumerate() {
            if file.handles > 0 || self.names.name_of(slot).is_some() {
                used += file.contents.len() as u64;
            }
        }
        used
    }

    fn free_bytes(&self) -> u64 {
        self.faults.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used()))
    }

    fn check_space_for_name(&self) -> io::Result<()> {
        if self.free_bytes() == 0 { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn create(&mut self, path: &Path) -> FileId {
        let free = self.files.iter().position(|file| !file.is_used);
        let slot = free.unwrap_or(self.files.len());
        let file = FileSlot { is_used: true, ..FileSlot::default() };
        match self.files.get_mut(slot) {
            Some(target) => *target = file,
            None => self.files.push(file),
        }
        self.names.add(path, slot);
        slot
    }

    /// Invalidates all open files and locks, and restores the power.
    fn invalidate_handles(&mut self) {
        self.generation += 1;
        self.locks.clear();
        self.faults.power_on();
        self.files.iter_mut().for_each(|file| file.handles = 0);
    }

    /// Frees the files that are no longer reachable, so that a long run does not fill the memory.
    fn free_unreachable_files(&mut self) {
        for slot in 0..self.files.len() {
            self.free_if_unreachable(slot);
        }
    }

    fn free_if_unreachable(&mut self, slot: FileId) {
        let Some(file) = self.files.get_mut(slot) else { return };
        if file.is_used && file.handles == 0 && !self.names.may_refer_to(slot) {
            *file = FileSlot::default();
        }
    }
}

impl Vfs for MemoryDisk {
    fn free_bytes(&self, _: &Path) -> io::Result<Option<u64>> {
        let state = self.state.lock();
        Ok(state.faults.capacity.map(|capacity| capacity.saturating_sub(state.used())))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.names.has_dir(dir) {
            return Ok(());
        }
        state.names.check_no_file(dir)?;
        let text = |_: &_| format!("create_dir {}", dir.display());
        state.run_operation(text, |state, effect| {
            effect.result()?;
            state.check_space_for_name()?;
            state.names.create_dir(dir);
            Ok(())
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.names.check_dir(dir)?;
        Ok(state.names.list(dir))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        let mut state = self.state.lock();
        let slot = if mode == OpenMode::Create {
            state.names.check_free(path)?;
            let text = |_: &_| format!("create {}", path.display());
            state.run_operation(text, |state, effect| {
                effect.result()?;
                state.check_space_for_name()?;
                Ok(state.create(path))
            })?
        } else {
            state.names.find(path)?
        };
        state.file(slot)?.handles += 1;
        Ok(Box::new(OpenFile {
            disk: self.clone(),
            slot,
            generation: state.generation,
            is_writable: mode != OpenMode::Read,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let slot = state.names.check_rename(from, to)?;
        let name = to.file_name().unwrap_or_default().display();
        let text = |_: &_| format!("rename {} to {name}", from.display());
        state.run_operation(text, |state, effect| {
            effect.result()?;
            state.names.rename(from, to, slot);
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.names.find(path)?;
        let text = |_: &_| format!("remove {}", path.display());
        state.run_operation(text, |state, effect| {
            effect.result()?;
            state.names.remove(path);
            Ok(())
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.names.check_dir(dir)?;
        let text = |_: &_| format!("sync_dir {}", dir.display());
        state.run_operation(text, |state, effect| {
            effect.result()?;
            state.names.sync(dir);
            state.free_unreachable_files();
            Ok(())
        })
    }

    fn lock(&self, path: &Path) -> io::Result<VfsLock> {
        let mut state = self.state.lock();
        let dir = path.parent().unwrap_or(path);
        state.names.check_dir(dir)?;
        let is_acquired = state.locks.insert(path.to_path_buf());
        if !is_acquired {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(FileLock {
            disk: self.clone(),
            path: path.to_path_buf(),
            generation: state.generation,
        }))
    }
}

/// Converts an offset. If it is too large for `usize`, the result is after the end of every file.
fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
