//! A disk whose syncs can be blocked, and whose operations can fail.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use quorate::internals::disk::MemoryDisk;
use quorate::{Disk, OpenMode, Vfs, VfsFile, VfsLock};

/// How long a test waits for a sync before it fails.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// A real disk with fault injection. [`DiskFaults`] controls the faults.
///
/// Its syncs do not reach the device, which would only take time: no test here cuts the power.
pub(crate) struct FaultyDisk {
    disk: Disk,
    faults: Arc<DiskFaults>,
}

/// Controls the faults of a [`FaultyDisk`].
#[derive(Default)]
pub(crate) struct DiskFaults {
    state: Mutex<DiskFaultsState>,
    changed: Condvar,
}

#[derive(Default)]
struct DiskFaultsState {
    is_blocking: bool,
    /// Whether the syncs of the log pass nevertheless.
    spares_log: bool,
    /// Whether the blocking begins when the next log segment has its name.
    blocks_rotation: bool,
    /// The number of blocked syncs.
    blocked_syncs: usize,
    /// The text of the error with which every sync fails.
    failure: Option<&'static str>,
    /// Whether opening a file or creating a directory fails.
    is_denied: bool,
    /// Whether the process has no more file descriptors.
    has_no_files: bool,
    /// No file can grow as long as this one exists.
    filler: Option<PathBuf>,
    /// The file whose first block is corrupt on the device, but not in the cache.
    rotten: Option<PathBuf>,
}

impl FaultyDisk {
    pub(crate) fn new() -> (Arc<Self>, Arc<DiskFaults>) {
        let switch = Arc::new(DiskFaults::default());
        (Arc::new(Self { disk: Disk::new(), faults: Arc::clone(&switch) }), switch)
    }
}

impl DiskFaults {
    /// Blocks all syncs until [`unblock_syncs`](Self::unblock_syncs).
    pub(crate) fn block_syncs(&self) {
        self.state.lock().is_blocking = true;
    }

    /// Like [`block_syncs`](Self::block_syncs), but only for snapshots and history files.
    pub(crate) fn block_snapshots(&self) {
        self.state.lock().spares_log = true;
        self.block_syncs();
    }

    /// Like [`block_syncs`](Self::block_syncs), from the middle of the next rotation of the log.
    pub(crate) fn block_rotation(&self) {
        self.state.lock().blocks_rotation = true;
    }

    /// Unblocks all syncs.
    pub(crate) fn unblock_syncs(&self) {
        self.state.lock().is_blocking = false;
        self.changed.notify_all();
    }

    /// Waits until a sync is blocked.
    pub(crate) fn wait_for_a_sync(&self) {
        let mut state = self.state.lock();
        while state.blocked_syncs == 0 {
            let waited = self.changed.wait_for(&mut state, SYNC_TIMEOUT);
            assert!(!waited.timed_out(), "timeout while waiting for a sync");
        }
    }

    /// Makes every sync fail until [`stop_failing`](Self::stop_failing) is called.
    pub(crate) fn fail_syncs(&self, text: &'static str) {
        self.state.lock().failure = Some(text);
    }

    /// Ends the failures. Data of the failed syncs may be lost.
    pub(crate) fn stop_failing(&self) {
        self.state.lock().failure = None;
    }

    /// Makes every attempt to open a file fail.
    pub(crate) fn deny_access(&self) {
        self.state.lock().is_denied = true;
    }

    /// Makes every attempt to open a file fail as if the process had too many open files.
    pub(crate) fn exhaust_files(&self, has_no_files: bool) {
        self.state.lock().has_no_files = has_no_files;
    }

    /// Makes the disk full until the file at `filler` is removed.
    pub(crate) fn fill_while_exists(&self, filler: &Path) {
        self.state.lock().filler = Some(filler.to_owned());
    }

    /// Changes a byte of a file for all reads that bypass the cache.
    pub(crate) fn rot(&self, path: &Path) {
        self.state.lock().rotten = Some(path.to_owned());
    }

    fn check_open(&self) -> io::Result<()> {
        const EMFILE: i32 = 24;
        let state = self.state.lock();
        if state.is_denied {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "injected denial"));
        }
        if state.has_no_files { Err(io::Error::from_raw_os_error(EMFILE)) } else { Ok(()) }
    }

    fn before_sync(&self, is_log: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        while state.is_blocking && !(is_log && state.spares_log) {
            state.blocked_syncs += 1;
            self.changed.notify_all();
            self.changed.wait(&mut state);
            state.blocked_syncs -= 1;
        }
        state.failure.map_or(Ok(()), |text| Err(io::Error::other(text)))
    }
}

impl Vfs for FaultyDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.check_open()?;
        self.disk.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        self.faults.check_open()?;
        let file = self.disk.open(path, mode)?;
        let is_log = path.parent().is_some_and(|dir| dir.ends_with("wal"));
        Ok(Box::new(FaultyFile { file, is_log, faults: Arc::clone(&self.faults) }))
    }

    fn open_sealed(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        self.faults.check_open()?;
        self.disk.open_sealed(path)
    }

    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        self.faults.check_open()?;
        if self.faults.state.lock().rotten.as_deref() != Some(path) {
            return self.disk.open(path, OpenMode::Read);
        }
        let mut bytes = std::fs::read(path)?;
        let device = MemoryDisk::new();
        bytes[100] ^= 1;
        device.create_dir(path.parent().unwrap())?;
        device.put(path, &bytes);
        device.open(path, OpenMode::Read)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)?;
        if to.extension().is_some_and(|extension| extension == "wal") {
            let must_block = std::mem::take(&mut self.faults.state.lock().blocks_rotation);
            if must_block {
                self.faults.block_syncs();
                self.faults.before_sync(true)?;
            }
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.faults.check_open()
    }

    fn lock(&self, path: &Path) -> io::Result<VfsLock> {
        self.disk.lock(path)
    }
}

struct FaultyFile {
    file: Box<dyn VfsFile>,
    is_log: bool,
    faults: Arc<DiskFaults>,
}

impl VfsFile for FaultyFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, buf)
    }

    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file.try_read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let is_full = self.faults.state.lock().filler.as_deref().is_some_and(Path::exists);
        if is_full && offset + bytes.len() as u64 > self.file.size()? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.before_sync(self.is_log)
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
}
