//! The directory lock, which allows only one node per directory.

use std::io;
use std::path::Path;

use crate::base::vfs::{Vfs, VfsLock};
use crate::error::{Error, ErrorKind, Result};

/// The name of the lock file. The file stays after the lock is released.
pub(super) const LOCK_FILE: &str = "lock";

/// An exclusive lock on the directories of a node, held until this value is dropped.
pub struct DirLock {
    _held: [VfsLock; 2],
}

impl std::fmt::Debug for DirLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DirLock")
    }
}

/// Locks the data directory and the log directory, which are always different.
pub(super) fn acquire(vfs: &dyn Vfs, data_dir: &Path, wal_dir: &Path) -> Result<DirLock> {
    Ok(DirLock { _held: [acquire_one(vfs, data_dir)?, acquire_one(vfs, wal_dir)?] })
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
