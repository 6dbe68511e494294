//! The interface between the storage and the file system, with the guarantees that storage needs.
//!
//! All file access goes through [`Vfs`]. The same log and snapshot code therefore runs on a disk,
//! in memory, and in tests on a simulated disk that fails or loses power at a chosen operation.

mod contained;
#[cfg(target_os = "linux")]
mod direct;
pub(crate) mod disk;
mod mapped;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

pub(crate) use self::contained::ContainedVfs;
pub use disk::Disk;

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing, and keeps its content.
    Write,
    /// Creates a file and opens it for reading and writing. Fails if the file exists.
    Create,
}

/// A lock on a file, which is released when this value is dropped.
pub type VfsLock = Box<dyn Send + Sync>;

/// Returns the directory that contains `path`, or `.` if `path` is a bare name.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Returns the absolute form of `path`, resolved against the current working directory.
///
/// Every path that the application passes goes through this function once. Otherwise, the files of
/// a node would be spread over several directories if the process changed its working directory.
pub(crate) fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path)
        .map_err(|error| Error::io(format!("cannot make {path:?} an absolute path"), error))
}

/// Returns the free space for a directory, or `u64::MAX` if it is unknown.
pub(crate) fn free_bytes(vfs: &dyn Vfs, dir: &Path) -> u64 {
    vfs.free_bytes(dir).ok().flatten().unwrap_or(u64::MAX)
}

/// A file system in which a node keeps its log, its snapshots and its history files.
///
/// [`Disk`](crate::Disk) is the file system of the operating system. Implement this trait to keep
/// the data elsewhere (encrypted files, a raw device, memory) or to inject faults.
///
/// All paths that a node uses are absolute. Relative paths in the [`Config`](crate::Config) are
/// resolved against the working directory when the node is opened.
///
/// # Durability
///
/// The *bytes of a file* are durable after [`VfsFile::sync`]. The *names in a directory* are
/// durable after [`Vfs::sync_dir`]. Until then, a power failure may undo any of the changes, in any
/// combination, whatever their order was. Storage relies on these guarantees:
///
/// - An aligned sector of 512 bytes is written completely or not at all. After a power failure, a
///   file never ends in the middle of a sector that was written completely.
/// - A rename is atomic, and replaces an existing file with the new name.
/// - Synced data does not change. Storage verifies this with checksums, and rejects changed data.
///
/// # Failed calls
///
/// Storage tolerates a full disk ([`StorageFull`](io::ErrorKind::StorageFull)), a lack of file
/// descriptors, and most failed calls on snapshots and history files: it tries again later. A
/// failed read of a history file counts as corruption, which the node repairs. After any other
/// failed call, the node halts. A panic counts as a failed call.
///
/// An implementation may itself retry calls if this is harmless, for example interrupted ones. It
/// must never retry a failed sync of a file, because the second sync can succeed although the data
/// is lost.
///
/// # Examples
///
/// ```
/// use std::path::Path;
/// use quorate::{Disk, OpenMode, Vfs};
///
/// # fn main() -> std::io::Result<()> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path().join("data");
/// let vfs: &dyn Vfs = &Disk::new();
/// vfs.create_dir(&dir)?;
/// let file = vfs.open(&dir.join("a.tmp"), OpenMode::Create)?;
/// file.write_at(0, b"hello")?;
/// file.sync()?; // the bytes are durable, the name is not
/// vfs.rename(&dir.join("a.tmp"), &dir.join("a"))?;
/// vfs.sync_dir(&dir)?; // now the name is durable too
/// assert_eq!(vfs.list(&dir)?, ["a"]);
///
/// let held = vfs.lock(&dir.join("b"))?;
/// assert!(vfs.lock(&dir.join("b")).is_err());
/// vfs.remove(&dir.join("b"))?;
/// vfs.discard(&dir.join("a"))?; // like `remove`, for large files
/// assert!(vfs.list(&dir)?.is_empty());
/// # Ok(())
/// # }
/// ```
pub trait Vfs: Send + Sync + 'static {
    /// Creates a directory and its missing parents, accessible only by the owner (mode 0700).
    ///
    /// The names of all created directories are durable on return. An existing directory is not
    /// changed.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be created, for example because a file has the same name or a
    /// permission is missing.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the names in a directory, in any order.
    ///
    /// Names that are not UTF-8 may be left out, because storage creates none.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the directory does not exist.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens or creates a file.
    ///
    /// A created file is accessible only by the owner (mode 0600). Its name is durable after
    /// [`sync_dir`](Self::sync_dir).
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the file to open does not exist, and
    /// with [`AlreadyExists`](io::ErrorKind::AlreadyExists) if the file to create exists.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>>;

    /// Opens a *sealed* file, which never changes again, for small reads at random offsets.
    ///
    /// Storage never writes, truncates or [discards](Self::discard) such a file: it only
    /// [removes](Self::remove) it. An implementation can therefore cache the content, and should
    /// not read ahead. By default, this calls [`open`](Self::open) with [`OpenMode::Read`].
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the file does not exist.
    fn open_sealed(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        self.open(path, OpenMode::Read)
    }

    /// Opens a file for reads that come from the device, and neither use nor change a cache.
    ///
    /// The scrub uses this, because a cache hides corruption until the machine restarts. The reads
    /// have any offset and length. By default, this calls [`open`](Self::open) with
    /// [`OpenMode::Read`].
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the file does not exist.
    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        self.open(path, OpenMode::Read)
    }

    /// Renames a file within a directory, and replaces an existing file with the new name.
    ///
    /// The change is durable after [`sync_dir`](Self::sync_dir). Storage closes both files before.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if `from` does not exist. A failed call
    /// renames nothing.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// The change is durable after [`sync_dir`](Self::sync_dir). Storage closes a file before it
    /// removes it, except that an old snapshot may still be read. If this fails for that reason,
    /// storage tries again later.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the file does not exist. A failed
    /// call removes nothing.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a large file like [`remove`](Self::remove), without blocking others for long.
    ///
    /// Many file systems free the space of a removed file in one step, and delay other operations
    /// meanwhile. An implementation can free the space in small steps instead. By default, this
    /// calls [`remove`](Self::remove).
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the file does not exist. After any other
    /// error, the file may or may not be removed.
    fn discard(&self, path: &Path) -> io::Result<()> {
        self.remove(path)
    }

    /// Makes all changes to the names in a directory durable, including changes by other callers.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the directory does not exist. After any
    /// other error, each changed name may or may not be durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the number of bytes that new files in a directory can still take.
    ///
    /// A node uses this to stop taking data before its disk is full. It calls this after about 256
    /// KiB of its log, so the call must be fast. By default, it returns `None`, for unknown.
    ///
    /// # Errors
    ///
    /// Fails if the file system cannot be asked. The space then counts as unknown.
    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Locks the file at `path` without blocking, and creates the file if necessary.
    ///
    /// The lock is released when the returned value is dropped, or when the process ends, even if
    /// it crashes.
    ///
    /// # Errors
    ///
    /// Fails with [`WouldBlock`](io::ErrorKind::WouldBlock) if another process, or another node in
    /// this process, holds the lock.
    fn lock(&self, path: &Path) -> io::Result<VfsLock>;

    /// Locks the file at `path` for a reader of a stopped member, without blocking.
    ///
    /// The lock excludes [`lock`](Self::lock). An implementation should allow other shared locks,
    /// and should neither create the file nor need write access. By default, this calls `lock`.
    ///
    /// # Errors
    ///
    /// Fails with [`WouldBlock`](io::ErrorKind::WouldBlock) if a node holds the lock, and can fail
    /// with [`NotFound`](io::ErrorKind::NotFound) if the file does not exist.
    fn lock_shared(&self, path: &Path) -> io::Result<VfsLock> {
        self.lock(path)
    }
}

/// An open file. Offsets are in bytes from the start of the file.
///
/// ```
/// use quorate::{Disk, OpenMode, Vfs, VfsFile};
///
/// # fn main() -> std::io::Result<()> {
/// # let temporary = tempfile::tempdir()?;
/// # let path = temporary.path().join("a");
/// let file: Box<dyn VfsFile> = Disk::new().open(&path, OpenMode::Create)?;
/// file.write_at(2, b"cd")?;
/// file.sync()?;
/// let mut bytes = [1; 8];
/// assert_eq!(file.read_at(0, &mut bytes)?, 4);
/// assert_eq!(bytes, *b"\0\0cd\x01\x01\x01\x01");
/// assert_eq!(file.size()?, 4);
/// # Ok(())
/// # }
/// ```
pub trait VfsFile: Send + Sync {
    /// Reads into `buf` and returns the number of bytes read.
    ///
    /// Fills the whole buffer unless the file ends first. Returns 0 if `offset` is at or after the
    /// end of the file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read. The content of `buf` is then unspecified.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Reads like [`read_at`](Self::read_at), but only if that need not wait for a device.
    ///
    /// A future calls this on the thread of its executor. After `WouldBlock`, another thread calls
    /// `read_at`. By default, this always fails with `WouldBlock`.
    ///
    /// # Errors
    ///
    /// Fails with [`WouldBlock`](io::ErrorKind::WouldBlock) if any of the bytes are not in memory,
    /// or if the file system cannot tell. After an error, the content of `buf` is unspecified.
    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let _ = (offset, buf);
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Writes all of `bytes` and extends the file if necessary.
    ///
    /// A gap between the old end of the file and `offset` reads as zeros. The bytes are durable
    /// after [`sync`](Self::sync).
    ///
    /// # Errors
    ///
    /// Fails if the bytes cannot all be written, for example because the disk is full. Any part of
    /// `bytes` may then have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all written bytes and the length of the file durable, like `fdatasync`.
    ///
    /// This includes bytes that were written through other handles. Storage calls this only on
    /// files that it has opened for writing.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be made durable. Each byte written since the last successful sync
    /// may then be lost, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;

    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the file system cannot read the length.
    fn size(&self) -> io::Result<u64>;
}
