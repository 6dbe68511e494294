//! Selects the files of an inspection, and opens them.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{InspectedFiles, Inspector};
use crate::base::ids::ClusterId;
use crate::base::sync::Mutex;
use crate::base::vfs::{ContainedVfs, Disk, Vfs, absolute};
use crate::error::Result;
use crate::storage::check_is_backup;
use crate::storage::io_error;
use crate::storage::stopped::{ReadOnlyVfs, StoppedDirs};

type ProgressCallback = Arc<dyn Fn(InspectProgress) + Send + Sync>;

/// The options with which an [`Inspector`] reads. Only `vfs` and `progress` concern a backup.
///
/// ```no_run
/// # fn example() -> quorate::Result<()> {
/// use quorate::inspect::InspectOptions;
///
/// let inspector = InspectOptions::new().wal_dir("/fast/log").salvage(true).open("data")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct InspectOptions {
    wal_dir: Option<PathBuf>,
    aside: Option<ClusterId>,
    pub(super) salvages: bool,
    vfs: Option<Arc<dyn Vfs>>,
    progress: Option<ProgressCallback>,
}

/// How much a call has read so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct InspectProgress {
    /// The bytes that the call has read from files.
    pub read_bytes: u64,
    /// An estimate of the total bytes that the call will read, if available.
    pub total_bytes: Option<u64>,
}

impl InspectOptions {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory of the log. Use this if the member has a [separate log
    /// directory](crate::Config::wal_dir).
    pub fn wal_dir(self, dir: impl Into<PathBuf>) -> Self {
        Self { wal_dir: Some(dir.into()), ..self }
    }

    /// Reads the files that healing has set aside (`*.aside-<cluster>`), instead of the regular
    /// files.
    pub fn aside(self, cluster: ClusterId) -> Self {
        Self { aside: Some(cluster), ..self }
    }

    /// Sets whether to use the readable parts of a corrupt directory. Default: false.
    ///
    /// The result depends on where the corruption is:
    ///
    /// - **In the log, before the newest snapshot:** usually nothing is lost. The state ends at the
    ///   snapshot if the later entries cannot be found, as after corruption of their segment's
    ///   header, or if that segment is also corrupt after the snapshot.
    /// - **In the log, after that snapshot:** the state ends before the corruption. The later
    ///   writes are not listed as lost keys. If the log ends among the entries of a large deletion,
    ///   its keys are not deleted.
    /// - **In the newest snapshot:** the state begins at an older one.
    /// - **In a value:** a [backup](super::StoredState::write_backup) has no history, and leaves
    ///   out the keys whose values are lost.
    /// - **In both copies of a key, or if a history file is missing:** no snapshot that lists the
    ///   file is usable, because old versions would take the place of lost ones.
    ///
    /// A copy with hard links (`cp -al`) of a running member can also need this option, because the
    /// member keeps writing to its newest log segment. Such a copy of a stopped member stays
    /// unchanged when the member starts.
    pub fn salvage(self, salvages: bool) -> Self {
        Self { salvages, ..self }
    }

    /// Sets the file system. Use this if the member runs on a [custom file
    /// system](crate::Config::vfs).
    pub fn vfs(self, vfs: Arc<dyn Vfs>) -> Self {
        Self { vfs: Some(Arc::new(ContainedVfs(vfs))), ..self }
    }

    /// Sets a function that is called after each read, on the thread that reads.
    pub fn progress(self, report: impl Fn(InspectProgress) + Send + Sync + 'static) -> Self {
        Self { progress: Some(Arc::new(report)), ..self }
    }

    /// Opens a data directory or a backup file. Corrupt files do not prevent that.
    ///
    /// # Errors
    ///
    /// - [`Locked`](crate::ErrorKind::Locked) if a node has the directory open.
    /// - [`is_invalid`](crate::Error::is_invalid) if the directory has no data of a member, or the
    ///   file is of another kind.
    /// - [`Io`](crate::ErrorKind::Io) if the path does not exist, or may not be read.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Inspector> {
        let path = absolute(path.as_ref())?;
        let meter =
            Arc::new(ProgressMeter { report: self.progress.clone(), progress: Mutex::default() });
        let counted = Arc::clone(&meter);
        let inner = self.vfs.clone().unwrap_or_else(|| Arc::new(Disk::new()));
        let vfs = ReadOnlyVfs::new(inner, Arc::new(move |bytes| counted.add(bytes)));

        let files = match vfs.list(&path) {
            Ok(_) => {
                let wal_dir = absolute(&self.wal_dir.clone().unwrap_or_else(|| path.join("wal")))?;
                // Fail if an explicit `wal_dir` cannot be listed. Otherwise a mistyped path would
                // look like a lost log.
                if self.wal_dir.is_some() {
                    vfs.list(&wal_dir).map_err(|error| io_error("list", &wal_dir, error))?;
                }
                let dirs = StoppedDirs::open(vfs, path, wal_dir, self.aside)?;
                InspectedFiles::Directory(Arc::new(dirs))
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound) =>
            {
                check_is_backup(&vfs, &path)?;
                InspectedFiles::Backup(Arc::new(vfs), path)
            }
            Err(error) => return Err(io_error("list", &path, error)),
        };
        Ok(Inspector { files, options: self, meter })
    }
}

impl fmt::Debug for InspectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("InspectOptions");
        out.field("wal_dir", &self.wal_dir).field("aside", &self.aside).finish_non_exhaustive()
    }
}

/// Counts the bytes that the current call has read.
pub(super) struct ProgressMeter {
    report: Option<ProgressCallback>,
    progress: Mutex<InspectProgress>,
}

impl ProgressMeter {
    pub(super) fn begin(&self, total_bytes: Option<u64>) {
        *self.progress.lock() = InspectProgress { read_bytes: 0, total_bytes };
    }

    fn add(&self, bytes: usize) {
        let Some(report) = &self.report else { return };
        let mut locked = self.progress.lock();
        locked.read_bytes += bytes as u64;
        let progress = *locked;
        drop(locked);
        report(progress);
    }
}
