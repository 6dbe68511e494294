//! The directory lock, which allows only one node per directory.

use std::io;
use std::path::Path;

use parking_lot::Mutex;

use crate::base::vfs::{Vfs, VfsLock};
use crate::error::{Error, ErrorKind, Result};

/// The name of the lock file. The file stays after the lock is released.
pub(super) const LOCK_FILE: &str = "lock";

/// An exclusive lock on the directories of a node, held until this value is dropped.
#[derive(Default)]
pub struct DirLock {
    held: Mutex<Option<[VfsLock; 2]>>,
}

impl std::fmt::Debug for DirLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DirLock")
    }
}

impl DirLock {
    /// Locks the data directory and the log directory, which are always different.
    ///
    /// Releases the previous locks first, because they may still be on the same files.
    pub(super) fn acquire(&self, vfs: &dyn Vfs, data_dir: &Path, wal_dir: &Path) -> Result<()> {
        let mut held = self.held.lock();
        *held = None;
        *held = Some([acquire_one(vfs, data_dir)?, acquire_one(vfs, wal_dir)?]);
        Ok(())
    }
}

fn acquire_one(vfs: &dyn Vfs, dir: &Path) -> Result<VfsLock> {
    let path = dir.join(LOCK_FILE);
    vfs.lock(&path).map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            let text = format!(
                "{} is locked by another node or process: close it first, or use another directory",
                dir.display()
            );
            Error::new(ErrorKind::Locked, text)
        } else {
            Error::io(format!("cannot lock {}", path.display()), error)
        }
    })
}
