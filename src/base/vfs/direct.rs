//! A file that is opened with `O_DIRECT`, and read at any offset.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::{pread, retry_on_intr};

use super::VfsFile;

/// The alignment of each read's offset, length and buffer. It is the largest common sector size.
const ALIGNMENT: usize = 4096;

pub(super) struct DirectFile(OwnedFd);

impl DirectFile {
    /// Opens a file. Fails with `InvalidInput` if its file system does not support `O_DIRECT`.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = Self(rustix::fs::open(path, flags, Mode::empty())?);
        // Try one read, because some file systems accept `O_DIRECT` but need a different alignment.
        match file.read_at(0, &mut [0]) {
            Err(error) if error.kind() == ErrorKind::InvalidInput => Err(error),
            _ => Ok(file),
        }
    }
}

impl VfsFile for DirectFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let start = offset - offset % ALIGNMENT as u64;
        let skipped = usize::try_from(offset - start).expect("it is below the alignment");
        let len = (skipped + buf.len()).next_multiple_of(ALIGNMENT);
        let mut memory = vec![0; len + ALIGNMENT];
        let padding = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let aligned = &mut memory[padding..][..len];

        let mut done = 0;
        // Stop if `done` is unaligned: a read ends within a sector only at the end of the file.
        while done < len && done.is_multiple_of(ALIGNMENT) {
            match retry_on_intr(|| pread(&self.0, &mut aligned[done..], start + done as u64))? {
                0 => break,
                read => done += read,
            }
        }

        let read = done.saturating_sub(skipped).min(buf.len());
        buf[..read].copy_from_slice(&aligned[skipped..][..read]);
        Ok(read)
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::PermissionDenied, "cannot write a file opened for reading"))
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::Error::new(ErrorKind::PermissionDenied, "cannot sync a file opened for reading"))
    }

    fn size(&self) -> io::Result<u64> {
        u64::try_from(rustix::fs::fstat(&self.0)?.st_size).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use crate::base::vfs::{Disk, OpenMode, Vfs};

    #[test]
    fn reads_of_any_offset_and_length_return_the_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let disk = Disk::new();
        let content: Vec<u8> = (0..=250).cycle().take(9_000).collect();
        disk.open(&path, OpenMode::Create).unwrap().write_at(0, &content).unwrap();
        let file = disk.open_direct(&path).unwrap();
        assert_eq!(file.size().unwrap(), 9_000);
        for offset in [0, 1, 4_095, 4_096, 8_999, 9_000, 20_000] {
            for len in [0, 1, 4_096, 4_097, 20_000] {
                let mut buf = vec![0; len];
                let read = file.read_at(offset as u64, &mut buf).unwrap();
                assert_eq!(buf[..read], content[offset.min(9_000)..(offset + len).min(9_000)]);
            }
        }
    }
}
