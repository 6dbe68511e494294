//! A view of a file system that rejects all changes, and counts the bytes that are read.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::base::vfs::{OpenMode, Vfs, VfsFile, VfsLock};

/// Receives the number of bytes of each read.
pub type ReadCounter = Arc<dyn Fn(usize) + Send + Sync>;

/// A file system that only reads.
#[derive(Clone)]
pub struct ReadOnlyVfs {
    pub(super) inner: Arc<dyn Vfs>,
    on_read: ReadCounter,
    /// The suffix of files that were set aside. If it is set, the view shows only the files with
    /// this suffix, under their original names.
    pub(super) aside_suffix: Option<String>,
    /// Whether setting the files aside was interrupted. The view then also shows the files that do
    /// not have the suffix yet.
    pub(super) is_partly_renamed: bool,
}

impl ReadOnlyVfs {
    pub fn new(inner: Arc<dyn Vfs>, on_read: ReadCounter) -> Self {
        Self { inner, on_read, aside_suffix: None, is_partly_renamed: false }
    }

    /// Maps a path in this view to the file's path in the underlying file system.
    pub(super) fn real_path(&self, path: &Path) -> PathBuf {
        let Some(suffix) = &self.aside_suffix else { return path.to_owned() };
        let mut aside = path.as_os_str().to_owned();
        aside.push(suffix);
        let is_plain = self.is_partly_renamed && self.inner.open(path, OpenMode::Read).is_ok();
        if is_plain { path.to_owned() } else { aside.into() }
    }
}

impl Vfs for ReadOnlyVfs {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = self.inner.list(dir)?;
        let Some(suffix) = &self.aside_suffix else { return Ok(names) };
        let original = |name: String| match name.strip_suffix(suffix) {
            Some(original) => Some(original.to_owned()),
            None => self.is_partly_renamed.then_some(name),
        };
        Ok(names.into_iter().filter_map(original).collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VfsFile>> {
        if mode != OpenMode::Read {
            return rejected();
        }
        let inner = self.inner.open(&self.real_path(path), mode)?;
        Ok(Box::new(ReadOnlyFile { inner, on_read: Arc::clone(&self.on_read) }))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        rejected()
    }

    fn lock(&self, _: &Path) -> io::Result<VfsLock> {
        rejected()
    }
}

struct ReadOnlyFile {
    inner: Box<dyn VfsFile>,
    on_read: ReadCounter,
}

impl VfsFile for ReadOnlyFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.inner.read_at(offset, buf).inspect(|read| (self.on_read)(*read))
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        rejected()
    }

    fn sync(&self) -> io::Result<()> {
        rejected()
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }
}

fn rejected<T>() -> io::Result<T> {
    Err(io::Error::new(ErrorKind::ReadOnlyFilesystem, "an inspection changes no file"))
}
