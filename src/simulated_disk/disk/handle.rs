//! Open files and file locks.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use super::faults::{Verdict, falls_due};
use super::names::Slot;
use super::{MemoryDisk, State, to_usize};
use crate::VfsFile;

/// The maximum size of a file. A write beyond it is rejected, because its offset must be wrong.
const MAX_FILE_BYTES: u64 = 1 << 32;

/// An open file.
pub(super) struct Handle {
    pub(super) disk: MemoryDisk,
    pub(super) slot: Slot,
    /// The `State::life` in which the file was opened. In any other, all calls fail.
    pub(super) life: u64,
    pub(super) writes: bool,
}

impl Handle {
    fn with<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        if state.life != self.life {
            return Err(io::Error::other(
                "the file was opened before the last kill or power failure",
            ));
        }
        act(&mut state)
    }

    /// Returns the current path of the file for the operation log.
    fn name(&self, state: &State) -> String {
        let name = state.names.name_of(self.slot);
        name.map_or_else(|| "removed".into(), |path| path.display().to_string())
    }
}

impl VfsFile for Handle {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.with(|state| {
            if falls_due(&mut state.faults.reads_until_failure) {
                Verdict::Fails.result()?;
            }
            let bytes = state.files.get(self.slot).map_or(&[][..], |file| file.contents.bytes());
            let from = bytes.get(to_usize(offset)..).unwrap_or_default();
            let len = from.len().min(buf.len());
            if let (Some(from), Some(to)) = (from.get(..len), buf.get_mut(..len)) {
                to.copy_from_slice(from);
            }
            Ok(len)
        })
    }

    /// Writes `bytes`. If the power fails during the write, the file contains all bytes, but none
    /// of them is durable. The power failure then loses a part of them, as in an interrupted write.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let text = |state: &State| format!("write {} {offset}+{}", self.name(state), bytes.len());
        self.with(|state| {
            if !self.writes {
                return Err(io::Error::new(ErrorKind::PermissionDenied, "opened for reading only"));
            }
            if offset.saturating_add(bytes.len() as u64) > MAX_FILE_BYTES {
                return Err(ErrorKind::FileTooLarge.into());
            }
            state.operate(text, |state, verdict| {
                if matches!(verdict, Verdict::Fails | Verdict::Off) {
                    return verdict.result();
                }
                let (offset, room) = (to_usize(offset), to_usize(state.room()));
                let contents = &mut state.file(self.slot)?.contents;
                let fitting = contents.fitting(offset, bytes.len(), room);
                contents.write(offset, bytes.get(..fitting).unwrap_or(bytes));
                verdict.result()?;
                if fitting < bytes.len() { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
            })
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state| {
            let text = |state: &State| format!("sync {}", self.name(state));
            state.operate(text, |state, verdict| {
                let is_planned =
                    verdict == Verdict::Passes && falls_due(&mut state.faults.syncs_until_failure);
                let verdict = if is_planned { Verdict::Fails } else { verdict };
                let contents = &mut state.file(self.slot)?.contents;
                match verdict {
                    Verdict::Passes => contents.sync(),
                    Verdict::Fails => contents.sync_failed(),
                    Verdict::Stops | Verdict::Off => {}
                }
                verdict.result()
            })
        })
    }

    fn size(&self) -> io::Result<u64> {
        self.with(|state| Ok(state.file(self.slot)?.contents.len() as u64))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.life != self.life {
            return;
        }
        if let Ok(file) = state.file(self.slot) {
            file.handles = file.handles.saturating_sub(1);
            if file.handles == 0 {
                state.sweep_one(self.slot);
            }
        }
    }
}

/// A file lock, which is released when this value is dropped.
pub(super) struct Held {
    pub(super) disk: MemoryDisk,
    pub(super) path: PathBuf,
    /// The `State::life` in which the lock was acquired. In any other, the lock has no effect.
    pub(super) life: u64,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.life == self.life {
            state.locks.remove(&self.path);
        }
    }
}
