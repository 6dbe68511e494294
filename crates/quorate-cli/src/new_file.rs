//! Creates the output file of a command. It never replaces a file, and never leaves half of one.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;

use crate::arguments::Source;

/// A file that gets its name only when it is complete.
pub(crate) struct NewFile {
    pub(crate) temporary: NamedTempFile,
    path: PathBuf,
    dir: PathBuf,
}

impl NewFile {
    /// Creates the temporary file. Fails if `path` exists, or is inside the command's input.
    pub(crate) fn create(path: &Path, source: &Source) -> Result<Self> {
        let path = std::path::absolute(path)?;
        let failed = || format!("cannot create {}", path.display());
        ensure!(path.symlink_metadata().is_err(), "{} exists: choose a new name", path.display());
        let dir = path.parent().unwrap_or(Path::new(".")).canonicalize().with_context(failed)?;
        for input in source.path.iter().chain(&source.directory.wal_dir) {
            let is_inside = input.canonicalize().is_ok_and(|input| dir.starts_with(input));
            ensure!(!is_inside, "{} is inside the input: choose another directory", path.display());
        }

        // Start the temporary file's name with the output's name, so that the user recognizes the
        // file if a signal ends the program and leaves it behind.
        let name = path.file_name().unwrap_or_default();
        let temporary = tempfile::Builder::new().prefix(name).suffix(".part").tempfile_in(&dir);
        Ok(Self { temporary: temporary.with_context(failed)?, path, dir })
    }

    /// Returns the context for an error of a write to the file.
    pub(crate) fn failure(&self) -> String {
        format!("cannot create {}", self.path.display())
    }

    /// Makes the file durable, and gives it its name.
    pub(crate) fn finish(self) -> Result<()> {
        let failure = self.failure();
        let Self { temporary, path, dir } = self;
        temporary.as_file().sync_all().context(failure.clone())?;
        temporary.persist_noclobber(&path).map_err(|failure| failure.error).context(failure)?;
        if cfg!(unix) {
            std::fs::File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| {
                format!("{} exists, but the sync of its directory has failed", path.display())
            })?;
        }
        Ok(())
    }
}
