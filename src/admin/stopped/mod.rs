//! Reads the directory of a stopped member, or a backup file: the public module `inspect`.

mod log;
mod options;
mod replay;
mod rescue;
mod state;
mod status;
mod words;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::log::LogEntry;
use self::options::ProgressMeter;
pub use self::options::{InspectOptions, InspectProgress};
pub use self::rescue::Rescue;
pub(super) use self::rescue::salvage;
pub use self::state::{HoldTime, KeyDifference, LockEntry, PrefixUsage, StoredKey, StoredState};
pub use self::status::{DirectoryStatus, StateStatus, StoredMember, StoredStatus};
pub use super::view::{StateQuery, StateRow};
pub use crate::coordination::ContenderKind;
use crate::error::{Error, Result};
use crate::storage;
pub use crate::storage::stopped::Corruption;
use crate::storage::stopped::{CorruptionSink, ReadOnlyVfs, StoppedDirs, file_bytes};

/// The directory of a stopped member, or a backup file, open for reading.
///
/// No node can open the directory until this value and its states are dropped.
///
/// ```no_run
/// # fn example() -> quorate::Result<()> {
/// let status = quorate::inspect::Inspector::open("monday")?.status()?;
/// println!("revision {:?}", status.state.map(|state| state.revision));
/// # Ok(())
/// # }
/// ```
pub struct Inspector {
    files: InspectedFiles,
    options: InspectOptions,
    meter: Arc<ProgressMeter>,
}

#[derive(Clone)]
enum InspectedFiles {
    Directory(Arc<StoppedDirs>),
    Backup(Arc<ReadOnlyVfs>, PathBuf),
}

impl Inspector {
    /// Opens a data directory or a backup file with the default [`InspectOptions`].
    ///
    /// # Errors
    ///
    /// The errors of [`InspectOptions::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        InspectOptions::new().open(path)
    }

    /// Checks every checksum, loads the state, and calls `found` with each corrupt place.
    ///
    /// It reports each fault in the files for which a node would refuse them. It does not report a
    /// torn write at the end of the log, because a node discards that write. The call needs the
    /// memory of [`state`](Self::state).
    ///
    /// Returns the history files that it cannot check, because no readable snapshot lists them.
    ///
    /// # Errors
    ///
    /// Fails if a file belongs to another member, has an unsupported format, or may not be read.
    pub fn verify(&self, mut found: impl FnMut(Corruption)) -> Result<Vec<PathBuf>> {
        let mut paths = BTreeSet::new();
        let mut causes = BTreeSet::new();
        let unlisted = self.check_files(&mut |corruption| {
            paths.insert(corruption.path.clone());
            causes.insert(corruption.cause.clone());
            found(corruption);
        })?;

        // Bytes with the right checksums can still contradict each other. The load finds that, but
        // also meets some of the places above again.
        for corruption in self.load()?.status.corruption {
            let is_reported = match corruption.offset {
                Some(_) => paths.contains(&corruption.path),
                None => causes.contains(&corruption.cause),
            };
            if !is_reported {
                found(corruption);
            }
        }
        Ok(unlisted)
    }

    /// Checks each file alone. Returns the history files that no readable snapshot lists.
    fn check_files(&self, found: &mut dyn FnMut(Corruption)) -> Result<Vec<PathBuf>> {
        match &self.files {
            InspectedFiles::Directory(dirs) => {
                let sizes = dirs.sizes()?;
                // The total includes the load, which reads only a small part of the history files.
                self.meter.begin(Some(4 * sizes.log + 3 * sizes.snapshots + sizes.history));
                dirs.verify(&mut CorruptionSink { vfs: &dirs.vfs, found })
            }
            InspectedFiles::Backup(vfs, path) => {
                self.meter.begin(Some(2 * file_bytes(&**vfs, path)?));
                let mut sink = CorruptionSink { vfs, found };
                let checked = storage::read(&**vfs, path).and_then(|(_, file)| {
                    file.find_corruption(&mut |error| sink.report(path, error))
                });
                if let Err(error) = checked {
                    sink.report(path, error)?;
                }
                Ok(Vec::new())
            }
        }
    }
}

impl InspectedFiles {
    /// Returns the member's directories, or an error if a backup is being inspected. `need` is the
    /// part of the error text that says why a directory is required.
    fn directories(&self, need: &str) -> Result<&StoppedDirs> {
        match self {
            Self::Directory(dirs) => Ok(dirs),
            Self::Backup(_, path) => {
                Err(Error::invalid(format!("{} is a file: {need}", path.display())))
            }
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Directory(dirs) => &dirs.data_dir,
            Self::Backup(_, path) => path,
        }
    }
}

impl fmt::Debug for Inspector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inspector").field("path", &self.files.path()).finish_non_exhaustive()
    }
}
