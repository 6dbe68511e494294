//! Reads the content of a backup, from a file or from a running node.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::shared::NodeShared;
use super::snapshot_pace::SnapshotPace;
use crate::base::vfs::{Disk, absolute};
use crate::error::{Error, Result};
use crate::mvcc::Record;
use crate::state_machine::{BackupHead, BackupVersion, StateSnapshot, decode_sections};
use crate::storage;

/// When reading from a running node, the reader pauses each time it has returned this many bytes.
const PAUSE_BYTES: usize = 256 << 10;

/// Reads the content of a backup, one version at a time. Its calls block.
///
/// [`Node::backup_reader`](crate::Node::backup_reader) reads a node without creating a file.
///
/// ```no_run
/// # fn example() -> quorate::Result<()> {
/// let reader = quorate::backup::BackupReader::open("monday")?;
/// println!("{} leases", reader.head().leases.len());
/// for version in reader.versions() {
///     println!("{:?}", version?);
/// }
/// # Ok(())
/// # }
/// ```
pub struct BackupReader {
    head: BackupHead,
    source: BackupSource,
}

enum BackupSource {
    File(PathBuf),
    Node(Arc<NodeShared>, Box<StateSnapshot>),
}

impl BackupReader {
    /// Opens a backup file of the operating system, and reads its head.
    ///
    /// The reader verifies the checksums of what it reads. Only
    /// [`Backup::read`](crate::Backup::read) also checks that the parts are consistent.
    ///
    /// # Errors
    ///
    /// The errors of [`Backup::read`](crate::Backup::read).
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let path = absolute(path.as_ref())?;
        storage::check_is_backup(&Disk::new(), &path)?;
        let head = read_file(&path)?.0;
        Ok(Self { head, source: BackupSource::File(path) })
    }

    pub(super) fn of_node(snapshot: StateSnapshot, shared: Arc<NodeShared>) -> Result<Self> {
        let snapshot = Box::new(snapshot);
        Ok(Self { head: snapshot.backup_head()?, source: BackupSource::Node(shared, snapshot) })
    }

    /// Returns everything in the backup except the versions.
    pub fn head(&self) -> &BackupHead {
        &self.head
    }

    /// Returns every stored version, ordered by revision. Each call starts at the first one.
    ///
    /// A reader of a running node pauses while callers write, to delay their writes as little as
    /// possible. It fails if a value cannot be read from the disk.
    ///
    /// A reader of a file reopens the file for each call. The iterator ends after its first error,
    /// which is one of the errors of [`Backup::read`](crate::Backup::read). The versions are
    /// complete only if there is no error.
    pub fn versions(&self) -> impl Iterator<Item = Result<BackupVersion>> {
        let records: Box<dyn Iterator<Item = Result<Record>>> = match &self.source {
            BackupSource::File(path) => match read_file(path) {
                Ok((head, records)) if head == self.head => Box::new(records),
                Ok(_) => {
                    let text = format!("{} has changed since it was opened", path.display());
                    Box::new(std::iter::once(Err(Error::corrupt(text))))
                }
                Err(error) => Box::new(std::iter::once(Err(error))),
            },
            BackupSource::Node(shared, snapshot) => {
                let pace = SnapshotPace::for_backup(shared);
                let mut bytes = 0;
                Box::new(snapshot.records().inspect(move |record| {
                    bytes += record.as_ref().map_or(0, Record::whole_bytes);
                    if bytes >= PAUSE_BYTES {
                        bytes = 0;
                        pace.pause();
                    }
                }))
            }
        };
        records.map(|record| Ok(BackupVersion::of_record(&record?)))
    }
}

impl fmt::Debug for BackupReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupReader").field("applied", &self.head.applied).finish_non_exhaustive()
    }
}

fn read_file(path: &Path) -> Result<(BackupHead, impl Iterator<Item = Result<Record>> + use<>)> {
    decode_sections(storage::read(&Disk::new(), path)?.1)
}
