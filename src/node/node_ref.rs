//! A reference through which the module `admin` uses a node without owning it.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::backup::Backup;
use super::handle::Node;
use super::opaque::OpaqueShared;
use super::snapshot_pace::SnapshotPace;
use crate::api::Store;
use crate::base::alarm::Alarm;
use crate::base::status::Status;
use crate::base::sync::MutexGuard;
use crate::base::sync::atomic::Ordering;
use crate::base::time::Instant;
use crate::base::vfs::{OpenMode, Vfs, VfsFile};
use crate::client::ConnectedClients;
use crate::cluster::lifecycle::Core;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::RangeSet;
use crate::requests::Backend;
use crate::state_machine::StateSnapshot;
use crate::storage::UPLOAD_FILE;

/// An uploaded backup needs this many times its size in free disk space. The space is for the
/// uploaded file and for the member's files that are created from it.
const UPLOAD_SPACE_FACTOR: u64 = 3;

/// A reference to a node. Dropping it does not close the node.
#[derive(Clone)]
pub(crate) struct NodeRef(OpaqueShared);

impl NodeRef {
    pub(crate) fn new(node: &Node) -> Self {
        Self(node.shared.clone())
    }

    pub(crate) fn backend(&self) -> Arc<dyn Backend> {
        Arc::clone(&*self.0) as Arc<dyn Backend>
    }

    pub(crate) fn store(&self) -> Store {
        Store::new(self.backend())
    }

    pub(crate) fn status(&self) -> Status {
        self.0.status()
    }

    /// Returns the status and its alarms, which name only the queues and schedules in `readable`.
    pub(crate) fn status_and_alarms(&self, readable: &RangeSet) -> (Status, Vec<Alarm>) {
        self.0.status_and_alarms(readable)
    }

    /// Calls `read` under the driver lock, unless the state may be inconsistent after a panic.
    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&Core) -> T) -> Result<T> {
        self.0.with_core(|core| {
            if !self.0.halted.get().is_some_and(|cause| cause.kind() == ErrorKind::Io) {
                self.0.check_open()?;
            }
            Ok(read(core))
        })
    }

    /// Returns how long this node has been without a leader and without confirmation from a quorum.
    pub(crate) fn unconfirmed_for(&self) -> Duration {
        let confirmed_at = Instant::from_nanos(self.0.current_as_of.load(Ordering::Acquire));
        let outage = self.0.with_core(Core::outage).map(|(since, _)| since);
        self.0.clock.now().since(confirmed_at.max(outage.unwrap_or_default()))
    }

    /// Records whether a quorum has just confirmed this node in time for a summary.
    pub(crate) fn record_probe(&self, is_confirmed: bool) {
        *self.0.probe_failed_at.lock() = (!is_confirmed).then(|| self.0.clock.now());
    }

    pub(crate) fn backup_to(&self, writer: impl Write) -> Result<Backup> {
        let snapshot = self.0.backup_state()?;
        let pace = SnapshotPace::for_backup(&self.0);
        Backup::stream(writer, &snapshot, || pace.pause())
    }

    /// Returns the state that a backup would contain now, or only the applied state if the later
    /// entries need a value that is lost.
    pub(crate) fn intact_snapshot(&self) -> Result<StateSnapshot> {
        match self.0.backup_state() {
            Err(error) if error.is_corrupt() => self.0.applied_state(),
            result => result,
        }
    }

    pub(crate) fn wall_time_ms(&self) -> u64 {
        self.0.wall_clock.now()
    }

    pub(crate) fn cluster_token(&self) -> &str {
        &self.0.cluster_token
    }

    pub(crate) fn connected_clients(&self) -> &Arc<ConnectedClients> {
        &self.0.connected_clients
    }

    pub(crate) fn dashboard_url(&self) -> MutexGuard<'_, Weak<String>> {
        self.0.dashboard_url.lock()
    }

    pub(crate) fn vfs(&self) -> &dyn Vfs {
        self.0.snapshots.vfs()
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.0.data_dir
    }

    /// Creates the file for a backup of `bytes` bytes that an administrator uploads.
    pub(crate) fn start_upload(&self, bytes: u64) -> Result<BackupUpload<'_>> {
        self.0.check_open()?;
        let Some(lock) = self.0.backup_lock.try_lock() else {
            let text = "another call bootstraps a cluster or writes a backup on this node: check \
                        the status before a retry";
            return Err(Error::new(ErrorKind::Overloaded, text));
        };

        let vfs = self.vfs();
        let dir = self.data_dir();
        let needed = bytes.saturating_mul(UPLOAD_SPACE_FACTOR);
        if let Some(free) = vfs.free_bytes(dir).ok().flatten().filter(|free| *free < needed) {
            let text = format!("the backup needs {needed} bytes on this node, but {free} are free");
            return Err(Error::new(ErrorKind::NoSpace, text));
        }

        let path = dir.join(UPLOAD_FILE);
        let file = vfs.open(&path, OpenMode::Create).map_err(|error| upload_error(&path, error))?;
        Ok(BackupUpload { vfs, path, file, written: 0, bytes, _lock: lock })
    }
}

/// The file that receives an uploaded backup. Dropping this value removes the file.
pub(crate) struct BackupUpload<'a> {
    vfs: &'a dyn Vfs,
    path: PathBuf,
    file: Box<dyn VfsFile>,
    written: u64,
    /// The size that the administrator has announced.
    bytes: u64,
    _lock: MutexGuard<'a, ()>,
}

impl BackupUpload<'_> {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.written == self.bytes
    }

    pub(crate) fn append(&mut self, data: &[u8]) -> Result<()> {
        if data.is_empty() || data.len() as u64 > self.bytes - self.written {
            let text = format!("the upload does not have the announced {} bytes", self.bytes);
            return Err(Error::invalid(text));
        }
        self.file.write_at(self.written, data).map_err(|error| upload_error(&self.path, error))?;
        self.written += data.len() as u64;
        Ok(())
    }
}

impl Drop for BackupUpload<'_> {
    fn drop(&mut self) {
        // If the removal fails, the next open of the member removes the file.
        let _ = self.vfs.remove(&self.path);
    }
}

fn upload_error(path: &Path, error: std::io::Error) -> Error {
    Error::io(format!("cannot write the upload to {}", path.display()), error)
}
