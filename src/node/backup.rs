//! Backups: the whole state of a member in one file, from which a new cluster can start.
//!
//! A backup has the format of a snapshot (`docs/on-disk.md`). A snapshot that is copied out of a
//! data directory is therefore a backup too.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::blocking_call::BlockingCall;
use crate::error::{Error, Result};
use crate::ids::{ClusterId, Incarnation, Index, Revision};
use crate::node::driver::{read_backup, snapshot_head};
use crate::state_machine::StateSnapshot;
use crate::storage;
use crate::storage::vfs::{Disk, Vfs, absolute};

/// A description of a backup file.
///
/// [`Node::backup`](crate::Node::backup) creates a backup, and
/// [`Node::found_from`](crate::Node::found_from) starts a new cluster from one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The cluster that the backup was taken from.
    pub cluster: ClusterId,
    /// The index of the last log entry that the backup contains.
    pub applied: Index,
    /// The revision of the store.
    pub revision: Revision,
    /// The oldest readable revision, if anything was compacted.
    pub compacted: Option<Revision>,
    /// The number of live keys.
    pub keys: u64,
    /// The size of the file in bytes.
    pub file_bytes: u64,
    /// A hash of the whole file. Equal files have equal hashes.
    pub hash: u64,
}

impl Backup {
    /// Reads a backup file and verifies that a cluster can start from it.
    ///
    /// The file is not modified. Reading needs as much time, and temporarily as much memory, as
    /// opening a member with the same data.
    ///
    /// The file must be in the file system of the operating system. For any other file system use
    /// [`read_in`](Self::read_in).
    ///
    /// ```
    /// use quorate::{Backup, Config, LocalNetwork, Node};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let temporary = tempfile::tempdir()?;
    /// # let dir = temporary.path();
    /// # let config = Config::new("a", dir.join("a")).found_if_all_empty(true);
    /// # let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
    /// let made = node.backup(dir.join("monday")).wait()?;
    /// assert_eq!(Backup::read(dir.join("monday")).wait()?, made);
    ///
    /// std::fs::write(dir.join("tuesday"), "not a backup")?;
    /// assert!(Backup::read(dir.join("tuesday")).wait().unwrap_err().is_corrupt());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`is_corrupt`](crate::Error::is_corrupt) if the file is not a complete and undamaged
    ///   backup.
    /// - [`is_newer_format`](crate::Error::is_newer_format) if a newer version of this library
    ///   wrote the file.
    /// - [`is_io`](crate::Error::is_io) if the operating system returns an error.
    pub fn read(path: impl AsRef<Path>) -> BlockingCall<Self> {
        Self::read_in(Arc::new(Disk::new()), path)
    }

    /// Reads a backup file from a custom file system.
    ///
    /// Members that use [`Config::vfs`](crate::Config::vfs) write their backups to that file
    /// system. Otherwise this is the same as [`read`](Self::read).
    ///
    /// # Errors
    ///
    /// The errors of [`read`](Self::read).
    pub fn read_in(files: Arc<dyn Vfs>, path: impl AsRef<Path>) -> BlockingCall<Self> {
        let path = absolute(path.as_ref());
        BlockingCall::new(move || {
            let (head, file, machine) = read_backup(&*files, &path?)?;
            Ok(Self::new(&head, machine.mvcc().stats().keys, file.file_bytes, file.hash))
        })
    }

    /// Writes a state snapshot to a file, which gets its name only when it is complete.
    ///
    /// The name of the temporary file contains `writer`, so calls with the same `writer` must not
    /// overlap. `pause` is called before each section.
    pub(crate) fn save(
        vfs: &dyn Vfs,
        path: &Path,
        writer: Incarnation,
        snapshot: &StateSnapshot,
        pause: impl Fn(),
    ) -> Result<Self> {
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(format!(".{:016x}.part", writer.get()));
        let (temp_path, head) = (PathBuf::from(temp_path), snapshot_head(snapshot));
        let sections = snapshot.sections().inspect(|_| pause()).map(Ok);
        let info = storage::save(vfs, &temp_path, path, &head, sections)?;
        Ok(Self::new(&head, snapshot.keys(), info.file_bytes, info.hash))
    }

    /// Writes a state snapshot to `writer`, and flushes it. `pause` is called before each section.
    pub(crate) fn stream(
        mut writer: impl Write,
        snapshot: &StateSnapshot,
        pause: impl Fn(),
    ) -> Result<Self> {
        let failed = |error| Error::io("cannot write the backup", error);
        let (head, sections) = (snapshot_head(snapshot), snapshot.sections().inspect(|_| pause()));
        let sink = |bytes: &[u8]| writer.write_all(bytes).map_err(failed);
        let digest = storage::encode_snapshot(&head, sections.map(Ok), sink)?;
        writer.flush().map_err(failed)?;
        Ok(Self::new(&head, snapshot.keys(), digest.file_bytes, digest.hash))
    }

    fn new(head: &storage::SnapshotHeader, keys: usize, file_bytes: u64, hash: u64) -> Self {
        Self {
            cluster: head.cluster,
            applied: head.metadata.index,
            revision: head.revision,
            compacted: head.compacted,
            keys: keys as u64,
            file_bytes,
            hash,
        }
    }
}
