//! Records the disk calls of the logs, to exclude their time from latencies. Extends the
//! syncs of the logs to `--sync-ms`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate::{Disk, OpenMode, Vfs, VfsFile, VfsLock};

use crate::delays::sleep_until;
use crate::steals::Period;

/// Records the disk calls of the logs of all members.
#[derive(Clone, Default)]
pub(crate) struct LogCallRecorder(Arc<Mutex<Option<Vec<Period>>>>);

impl LogCallRecorder {
    /// Starts to record calls.
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(Vec::new());
    }

    /// Stops recording, and returns the start and end times of the completed calls.
    pub(crate) fn end(&self) -> Vec<Period> {
        self.0.lock().take().unwrap_or_default()
    }

    fn record<T>(&self, is_log: bool, call: impl FnOnce() -> T) -> T {
        if !is_log {
            return call();
        }
        let begun = Instant::now();
        let done = call();
        if let Some(calls) = &mut *self.0.lock() {
            calls.push((begun, Instant::now()));
        }
        done
    }
}

/// A disk that records the calls for files of the log.
#[derive(Clone)]
pub(crate) struct RecordingDisk {
    pub(crate) log: LogCallRecorder,
    /// The minimum duration of a sync of such a file. It can change while the member runs.
    pub(crate) sync_time: Arc<Mutex<Duration>>,
}

impl RecordingDisk {
    pub(crate) fn new(log: LogCallRecorder, sync_time: Duration) -> Self {
        Self { log, sync_time: Arc::new(Mutex::new(sync_time)) }
    }
}

fn is_log(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "wal")
}

impl Vfs for RecordingDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        Disk::new().create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        Disk::new().list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        let file = self.log.record(is_log(path), || Disk::new().open(path, mode))?;
        if is_log(path) {
            Ok(Box::new(RecordingFile { disk: self.clone(), file }))
        } else {
            Ok(file)
        }
    }

    fn open_sealed(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        Disk::new().open_sealed(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.log.record(is_log(from), || Disk::new().rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.log.record(is_log(path), || Disk::new().remove(path))
    }

    fn discard(&self, path: &Path) -> io::Result<()> {
        self.log.record(is_log(path), || Disk::new().discard(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.log.record(is_log(dir), || Disk::new().sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<VfsLock> {
        Disk::new().lock(path)
    }
}

struct RecordingFile {
    disk: RecordingDisk,
    file: Box<dyn VfsFile>,
}

impl VfsFile for RecordingFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.disk.log.record(true, || self.file.read_at(offset, buf))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.log.record(true, || self.file.write_at(offset, bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.log.record(true, || {
            let due = Instant::now() + *self.disk.sync_time.lock();
            self.file.sync()?;
            sleep_until(due);
            Ok(())
        })
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
}
