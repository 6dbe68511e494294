//! Converts panics in the application's [`Vfs`] to errors.
//!
//! Storage then handles a panic like any other failed call. Every method must be forwarded, even if
//! it has a default implementation.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use super::{OpenMode, Vfs, VfsFile, VfsLock};
use crate::base::application_code::panic_text;

/// Wraps the application's file system, and converts its panics to errors.
pub(crate) struct ContainedVfs(pub(crate) Arc<dyn Vfs>);

struct ContainedFile(Box<dyn VfsFile>);

/// Runs `call`, and converts a panic in it to an error.
fn contain<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        Err(io::Error::other(format!("panic in the file system: {}", panic_text(&*panic))))
    })
}

/// Like [`contain`], for a read into a buffer of `len` bytes. Fails if the read reports more bytes.
fn contain_read(len: usize, call: impl FnOnce() -> io::Result<usize>) -> io::Result<usize> {
    let read = contain(call)?;
    if read > len {
        return Err(io::Error::other(format!("the file system read {read} of {len} bytes")));
    }
    Ok(read)
}

impl Vfs for ContainedVfs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        contain(|| self.0.create_dir(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        contain(|| self.0.list(dir))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        let file = contain(|| self.0.open(path, mode))?;
        Ok(Box::new(ContainedFile(file)))
    }

    fn open_sealed(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let file = contain(|| self.0.open_sealed(path))?;
        Ok(Box::new(ContainedFile(file)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let file = contain(|| self.0.open_direct(path))?;
        Ok(Box::new(ContainedFile(file)))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        contain(|| self.0.free_bytes(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        contain(|| self.0.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        contain(|| self.0.remove(path))
    }

    fn discard(&self, path: &Path) -> io::Result<()> {
        contain(|| self.0.discard(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        contain(|| self.0.sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<VfsLock> {
        contain(|| self.0.lock(path))
    }

    fn lock_shared(&self, path: &Path) -> io::Result<VfsLock> {
        contain(|| self.0.lock_shared(path))
    }
}

impl VfsFile for ContainedFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        contain_read(buf.len(), || self.0.read_at(offset, buf))
    }

    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        contain_read(buf.len(), || self.0.try_read_at(offset, buf))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        contain(|| self.0.write_at(offset, bytes))
    }

    fn sync(&self) -> io::Result<()> {
        contain(|| self.0.sync())
    }

    fn size(&self) -> io::Result<u64> {
        contain(|| self.0.size())
    }
}
