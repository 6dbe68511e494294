//! A sealed file that is mapped into memory. This file has the only `unsafe` code of the library.
//!
//! # Safety
//!
//! The code only copies bytes out of the mapping. It never creates a reference to the mapped
//! memory, and callers check their copy against a checksum. The library never changes a mapped
//! file:
//!
//! - Only the [`Disk`](super::Disk) of a node maps files. An application has no access to that
//!   `Disk`.
//! - Storage never writes a sealed file, and that `Disk` never truncates any file. A removed file
//!   keeps its content until it is unmapped.
//! - The data directory is private to its owner, and its lock excludes other nodes.
//!
//! If another program truncates the file, or if the device fails, the copy raises `SIGBUS` and the
//! process ends. [`Config::map_history_files`](crate::Config::map_history_files) warns of this.

use std::io::{self, ErrorKind};

use memmap2::{MmapAsRawDesc, MmapOptions, MmapRaw};

use super::VfsFile;

/// A read-only mapping of a whole file. It needs no file descriptor.
pub(super) struct MappedFile(MmapRaw);

impl MappedFile {
    /// Maps a file that never changes again.
    pub(super) fn new(file: impl MmapAsRawDesc) -> io::Result<Self> {
        let mapping = MmapOptions::new().map_raw_read_only(file)?;
        // Turn off reading ahead. Otherwise each page fault reads hundreds of KiB.
        #[cfg(unix)]
        mapping.advise(memmap2::Advice::Random)?;
        Ok(Self(mapping))
    }
}

impl VfsFile for MappedFile {
    #[expect(unsafe_code, reason = "no safe function reads a mapping")]
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(self.0.len());
        let len = buf.len().min(self.0.len() - start);
        // SAFETY: `start + len` is at most the length of the mapping, which lives as long as
        // `self`. `buf` has at least `len` bytes, and is not a part of the read-only mapping. The
        // documentation of this module explains why the file does not change.
        unsafe { self.0.as_ptr().add(start).copy_to_nonoverlapping(buf.as_mut_ptr(), len) };
        Ok(len)
    }

    /// Reads like `read_at`, and so can block on a page fault.
    ///
    /// Checking first whether the pages are in memory would take a system call.
    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.read_at(offset, buf)
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::PermissionDenied, "cannot write a sealed file"))
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::PermissionDenied, "cannot sync a sealed file"))
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }
}
