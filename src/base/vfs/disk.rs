//! The file system of the operating system. Only this file uses `std::fs`.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "all other code accesses files through `Vfs`, which this file implements"
)]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::base::vfs::mapped::MappedFile;
use crate::base::vfs::{OpenMode, Vfs, VfsFile, VfsLock, parent_dir};

/// The number of bytes that [`Disk::discard`] frees in one step.
const TRUNCATE_STEP_BYTES: u64 = 8 << 20;

/// The file system of the operating system.
///
/// On Unix, it neither truncates a file that has other hard links, nor opens one for writing: it
/// writes to a copy. So a node that starts after `cp -al` leaves the linked files as they are.
///
/// ```
/// # fn main() -> std::io::Result<()> {
/// use quorate::{Disk, Vfs};
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
///
/// let held = Disk::new().lock(&dir.join("lock"))?;
/// assert!(Disk::new().lock(&dir.join("lock")).is_err());
/// drop(held);
/// assert!(Disk::new().lock(&dir.join("lock")).is_ok());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Disk {
    /// Whether sealed files (files that never change again) are mapped into memory. If so, this
    /// `Disk` never truncates any file.
    maps_sealed_files: bool,
}

impl Disk {
    /// Returns the file system of the operating system.
    ///
    /// ```
    /// use quorate::{Disk, Vfs};
    ///
    /// let files: Box<dyn Vfs> = Box::new(Disk::new());
    /// ```
    pub const fn new() -> Self {
        Self::with_mapping(false)
    }

    /// Returns a disk that maps sealed files into memory if `maps_sealed_files` is true.
    ///
    /// This is not public, because the caller must never write a mapped file.
    pub(crate) const fn with_mapping(maps_sealed_files: bool) -> Self {
        Self { maps_sealed_files }
    }
}

impl Vfs for Disk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent = parent_dir(dir);
        self.create_dir(parent)?;
        let is_new = match private_dir_builder().create(dir) {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::AlreadyExists && dir.is_dir() => false,
            Err(error) => return Err(error),
        };
        let Err(cause) = self.sync_dir(parent) else { return Ok(()) };
        if is_new {
            // Remove the directory, or the next call would assume that it is durable. If the
            // removal fails too, the error of the sync is the one to report.
            let _ = fs::remove_dir(dir);
        }
        Err(io::Error::new(cause.kind(), UnsyncedDir { dir: dir.to_owned(), cause }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        let mut options = private_open_options();
        options.read(true);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Create => options.write(true).create_new(true),
        };
        let mut file = options.open(path)?;
        if mode == OpenMode::Write && link_count(&file)? > 1 {
            file = replace_with_copy(file, path)?;
        }
        Ok(Box::new(DiskFile(file)))
    }

    /// Opens the file, and on Linux turns off reading ahead.
    fn open_sealed(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let file = File::open(path)?;
        // Mapping can fail, for example if the address space is full. Then use ordinary reads.
        if self.maps_sealed_files
            && let Ok(mapped) = MappedFile::new(&file)
        {
            return Ok(Box::new(mapped));
        }
        // Ignore an error, because `fadvise` only affects the speed.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
        Ok(Box::new(DiskFile(file)))
    }

    /// Opens the file with `O_DIRECT`, if its file system supports that.
    #[cfg(target_os = "linux")]
    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        match super::direct::DirectFile::open(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => self.open(path, OpenMode::Read),
            file => Ok(Box::new(file?)),
        }
    }

    /// Returns the space that `df` shows as available.
    #[cfg(target_os = "linux")]
    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        let stats = rustix::fs::statvfs(dir)?;
        // A file system without a size, such as `ramfs`, reports only zeros.
        Ok((stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    /// Removes the name, then truncates the file in steps of 8 MiB and syncs after each step.
    ///
    /// A journaling file system delays other syncs while it frees the blocks of a large file. The
    /// name is removed first, so that no reader opens a partly truncated file. On Windows, an open
    /// file may keep its name, so this removes the file in one step. A file that has another name
    /// keeps its content.
    fn discard(&self, path: &Path) -> io::Result<()> {
        // Do not truncate a file that may be mapped: reading the mapping would kill the process.
        if cfg!(windows) || self.maps_sealed_files {
            return fs::remove_file(path);
        }
        let file = OpenOptions::new().write(true).open(path)?;
        fs::remove_file(path)?;
        self.sync_dir(parent_dir(path))?;
        // Count the names after the removal, because a file without a name cannot get a new one.
        if link_count(&file)? > 0 {
            return Ok(());
        }
        let mut left = file.metadata()?.len();
        while left > 0 {
            left = left.saturating_sub(TRUNCATE_STEP_BYTES);
            file.set_len(left)?;
            file.sync_data()?;
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        open_dir(dir)?.sync_all()
    }

    /// Locks the file with `flock`, or with `LockFileEx` on Windows.
    ///
    /// These locks belong to an open file, not to a process. Two nodes in one process therefore
    /// exclude each other, as two processes do.
    fn lock(&self, path: &Path) -> io::Result<VfsLock> {
        let mut options = private_open_options();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        file.try_lock()?;
        Ok(Box::new(LockedFile(file)))
    }

    fn lock_shared(&self, path: &Path) -> io::Result<VfsLock> {
        let file = File::open(path)?;
        file.try_lock_shared()?;
        Ok(Box::new(LockedFile(file)))
    }
}

/// Gives the name `path` to a durable copy of `original`, and returns the copy.
fn replace_with_copy(mut original: File, path: &Path) -> io::Result<File> {
    // Open the directory first, so that a lack of descriptors cannot leave the new name unsynced.
    let dir = open_dir(parent_dir(path))?;
    // After a crash, the next start of the node removes the files with this suffix.
    let mut temp = path.as_os_str().to_owned();
    temp.push(".tmp");
    let mut copy = private_open_options().read(true).write(true).create_new(true).open(&temp)?;
    let replaced = io::copy(&mut original, &mut copy)
        .and_then(|_| copy.sync_data())
        .and_then(|()| fs::rename(&temp, path));
    if replaced.is_err() {
        // If the removal fails too, the first error is the one to report.
        let _ = fs::remove_file(&temp);
    }
    replaced?;
    dir.sync_all()?;
    Ok(copy)
}

/// Returns the number of names that a file has.
#[cfg(unix)]
fn link_count(file: &File) -> io::Result<u64> {
    Ok(std::os::unix::fs::MetadataExt::nlink(&file.metadata()?))
}

/// Returns 1, because the standard library cannot count the names of a file on Windows.
#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "the call can fail on Unix")]
fn link_count(_: &File) -> io::Result<u64> {
    Ok(1)
}

/// A locked file, which is unlocked when it is dropped.
///
/// Closing the file would not reliably release the lock: while the application starts a child
/// process, the child has a copy of the descriptor, which would keep the lock.
struct LockedFile(File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // If this fails, the lock ends when the last copy of the descriptor is closed.
        let _ = self.0.unlock();
    }
}

/// The error of [`Disk::create_dir`] if the name of a new directory cannot be made durable.
#[derive(Debug, thiserror::Error)]
#[error("cannot sync the parent of {}: {cause}", dir.display())]
pub(crate) struct UnsyncedDir {
    pub(crate) dir: PathBuf,
    pub(crate) cause: io::Error,
}

/// Returns whether a call failed only because the disk is full or no file descriptor is free.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    is_full(error) || error.raw_os_error().is_some_and(|code| NO_HANDLE_ERRORS.contains(&code))
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The error codes for "too many open files". These are `EMFILE` and `ENFILE`, which have the same
/// numbers on all Unix systems, or `ERROR_TOO_MANY_OPEN_FILES` on Windows.
const NO_HANDLE_ERRORS: &[i32] = if cfg!(windows) { &[4] } else { &[24, 23] };

/// Returns a builder for directories that only their owner can access.
#[cfg(unix)]
fn private_dir_builder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

#[cfg(unix)]
fn private_open_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Returns a default builder. On Windows, new entries inherit their directory's permissions.
#[cfg(not(unix))]
fn private_dir_builder() -> DirBuilder {
    DirBuilder::new()
}

#[cfg(not(unix))]
fn private_open_options() -> OpenOptions {
    OpenOptions::new()
}

/// Opens a directory, so that the caller can sync its entries.
#[cfg(not(windows))]
fn open_dir(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

#[cfg(windows)]
fn open_dir(dir: &Path) -> io::Result<File> {
    use std::os::windows::fs::OpenOptionsExt;

    /// Without this flag, Windows opens no directories.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    /// Flushing needs some kind of write access. Users have this right even in directories where
    /// they lack other write access, such as the root of a drive.
    const FILE_ADD_SUBDIRECTORY: u32 = 0x4;
    let mut options = OpenOptions::new();
    options.access_mode(FILE_ADD_SUBDIRECTORY).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)
}

#[cfg(unix)]
fn read_part(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    std::os::unix::fs::FileExt::read_at(file, buf, offset)
}

#[cfg(windows)]
fn read_part(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_read(file, buf, offset)
}

#[cfg(unix)]
fn write_part(file: &File, offset: u64, bytes: &[u8]) -> io::Result<usize> {
    std::os::unix::fs::FileExt::write_at(file, bytes, offset)
}

#[cfg(windows)]
fn write_part(file: &File, offset: u64, bytes: &[u8]) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_write(file, bytes, offset)
}

struct DiskFile(File);

impl VfsFile for DiskFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut done: usize = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match read_part(&self.0, offset.saturating_add(done as u64), rest) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    /// Reads from the page cache with `RWF_NOWAIT`.
    ///
    /// Every error becomes `WouldBlock`: kernels, file systems and sandboxes reject the flag with
    /// different errors, and the caller's fallback to `read_at` reports any real I/O error.
    #[cfg(target_os = "linux")]
    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        use rustix::io::{ReadWriteFlags, preadv2};

        // `preadv2` would interpret this offset as "the descriptor's current position". No file is
        // that long, so report the end of the file.
        if offset == u64::MAX {
            return Ok(0);
        }
        let len = buf.len();
        match preadv2(&self.0, &mut [io::IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) {
            // A short read does not always mean the end of the file: the read stops at the first
            // page that is not cached, and Linux 5.10 can then even return 0. So accept a short
            // read only at the end of the file.
            Ok(read) if read == len || offset + read as u64 >= self.size()? => Ok(read),
            _ => Err(ErrorKind::WouldBlock.into()),
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut rest = bytes;
        let mut offset = offset;
        while !rest.is_empty() {
            match write_part(&self.0, offset, rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    rest = &rest[written..];
                    offset += written as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// On macOS, the standard library also flushes the cache of the drive (`F_FULLFSYNC`).
    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}
