//! Open files and file locks.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use super::faults::{FaultEffect, count_down};
use super::names::FileId;
use super::{MemoryDisk, MemoryDiskState, to_usize};
use crate::VfsFile;

/// The maximum size of a file. A write beyond this size fails, because it indicates a bug.
const MAX_FILE_BYTES: u64 = 1 << 32;

/// An open file.
pub(super) struct OpenFile {
    pub(super) disk: MemoryDisk,
    pub(super) slot: FileId,
    /// The disk's `generation` when the file was opened. Once the disk's generation has changed,
    /// all calls on this file fail.
    pub(super) generation: u64,
    pub(super) is_writable: bool,
}

impl OpenFile {
    fn with_disk<T>(
        &self,
        act: impl FnOnce(&mut MemoryDiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        if state.generation != self.generation {
            return Err(io::Error::other(
                "the file was opened before the last kill or power failure",
            ));
        }
        act(&mut state)
    }

    /// Returns the current path of the file for the operation log.
    fn name(&self, state: &MemoryDiskState) -> String {
        let name = state.names.name_of(self.slot);
        name.map_or_else(|| "removed".into(), |path| path.display().to_string())
    }
}

impl VfsFile for OpenFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.with_disk(|state| {
            let span = offset..offset.saturating_add(buf.len() as u64);
            let is_bad = state.file(self.slot)?.bad_byte.is_some_and(|at| span.contains(&at));
            let is_planned = count_down(&mut state.faults.reads_until_failure);
            if is_planned || is_bad || state.faults.is_unreadable {
                FaultEffect::Fails.result()?;
            }
            let bytes = state.file(self.slot)?.contents.bytes();
            let from = bytes.get(to_usize(offset)..).unwrap_or_default();
            let len = from.len().min(buf.len());
            buf[..len].copy_from_slice(&from[..len]);
            Ok(len)
        })
    }

    fn try_read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let is_cached = self.with_disk(|state| {
            state.cached_reads = state.cached_reads.rotate_right(1);
            Ok(state.cached_reads >> (u64::BITS - 1) == 1)
        })?;
        if is_cached { self.read_at(offset, buf) } else { Err(ErrorKind::WouldBlock.into()) }
    }

    /// Writes `bytes`. If the simulated power fails during the write, all bytes still reach the
    /// file, but none is durable. The crash that follows can then lose some of them, which models
    /// an interrupted write.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let text = |state: &MemoryDiskState| {
            format!("write {} {offset}+{}", self.name(state), bytes.len())
        };
        self.with_disk(|state| {
            if !self.is_writable {
                return Err(io::Error::new(ErrorKind::PermissionDenied, "opened for reading only"));
            }
            if offset.saturating_add(bytes.len() as u64) > MAX_FILE_BYTES {
                return Err(ErrorKind::FileTooLarge.into());
            }
            state.run_operation(text, |state, effect| {
                if matches!(effect, FaultEffect::Fails | FaultEffect::Off) {
                    return effect.result();
                }
                let offset = to_usize(offset);
                let free_bytes = to_usize(state.free_bytes());
                let contents = &mut state.file(self.slot)?.contents;
                let fitting = contents.bytes_that_fit(offset, bytes.len(), free_bytes);
                contents.write(offset, bytes.get(..fitting).unwrap_or(bytes));
                effect.result()?;
                if fitting < bytes.len() { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
            })
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with_disk(|state| {
            let text = |state: &MemoryDiskState| format!("sync {}", self.name(state));
            state.run_operation(text, |state, mut effect| {
                // Only a sync that would otherwise succeed counts toward `fail_sync`.
                if effect == FaultEffect::Passes {
                    let is_planned = count_down(&mut state.faults.syncs_until_failure);
                    if is_planned {
                        effect = FaultEffect::Fails;
                    }
                }
                let contents = &mut state.file(self.slot)?.contents;
                match effect {
                    FaultEffect::Passes => contents.sync(),
                    FaultEffect::Fails => contents.sync_failed(),
                    FaultEffect::Stops | FaultEffect::Off => {}
                }
                effect.result()
            })
        })
    }

    fn size(&self) -> io::Result<u64> {
        self.with_disk(|state| Ok(state.file(self.slot)?.contents.len() as u64))
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.generation != self.generation {
            return;
        }
        if let Ok(file) = state.file(self.slot) {
            file.handles = file.handles.saturating_sub(1);
            if file.handles == 0 {
                state.free_if_unreachable(self.slot);
            }
        }
    }
}

/// A file lock, which is released when this value is dropped.
pub(super) struct FileLock {
    pub(super) disk: MemoryDisk,
    pub(super) path: PathBuf,
    /// The disk's `generation` when the lock was acquired. Once the disk's generation has changed,
    /// the lock is no longer held.
    pub(super) generation: u64,
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.generation == self.generation {
            state.locks.remove(&self.path);
        }
    }
}
